//! Large values that are wrong, lost or rewritten once they are blobs, and blobs whose space is not freed.

use super::*;
use crate::store::key::{ElementKey, ElementRange, Generation};
use crate::store::row::{Body, Version};
use crate::store::testing::{TestStore, compact, compact_range, frozen, slot_of};
use crate::store::tx::Subs;
use crate::store::{
    Cached, Compacted, DeadElements, Erased, Ingested, Inspected, Probed, RangeCopy, Repairs, Row, Step,
    Surveyor, SystemRows, View,
};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const GENERATIONS: [Generation; 2] = [Generation(1), Generation(2)];
const KEYS: usize = 100;
const VALUE_BYTES: usize = 12_000;
/// Each value is both a row and a piece.
const ALL_BYTES: u64 = (2 * KEYS * VALUE_BYTES) as u64;

fn random(len: usize) -> Vec<u8> {
    std::iter::repeat_with(|| fastrand::u8(..)).take(len).collect()
}

fn place(key: usize) -> (Generation, Vec<u8>, ElementKey) {
    let of = GENERATIONS[key * GENERATIONS.len() / KEYS];
    (
        of,
        format!("key:{key:03}").into(),
        ElementKey::new(of, b"long", Version(1), &(key as u32).to_be_bytes()),
    )
}

fn long() -> Row {
    Row { body: Body::Pieces { version: Version(1), len: 1 }, ..Row::string(Vec::new()) }
}

#[track_caller]
fn check(view: &View<'_>, all: &[Vec<u8>]) {
    let (mut rows, mut elements) = (Vec::new(), Vec::new());
    for of in GENERATIONS {
        let mut scan = view.rows_with_prefix(of, b"key", None);
        while let Step::Item(item) = scan.next().unwrap() {
            rows.push(item.row().unwrap());
        }
        let range = ElementRange::new(of, b"long", Version(1), &Subs::of(&[0]));
        let ended = view.elements(&range, &mut |_, value| {
            elements.push(value.to_vec());
            Ok(true)
        });
        assert_eq!(ended.unwrap(), Step::End);
    }
    assert!(elements == all && rows.into_iter().eq(all.iter().cloned().map(Row::string)));
    for (key, value) in all.iter().enumerate() {
        let (of, name, piece) = place(key);
        assert!(view.row(of, &name).unwrap() == Cached::Found(Row::string(value.clone())), "row {key}");
        assert!(view.element(&piece).unwrap() == Cached::Found(value.clone().into()), "piece {key}");
    }
}

struct Values {
    test: TestStore,
    all: Vec<Vec<u8>>,
}

impl Values {
    /// The first flush only shows that blobs are useful.
    fn in_blobs(dir: &Path) -> Values {
        let mut values = Values { test: TestStore::open_for_patches(dir), all: vec![Vec::new(); KEYS] };
        values.test.slots = GENERATIONS.map(slot_of).into();
        values.test.store.allow_blobs(true);
        GENERATIONS.into_iter().for_each(|of| values.test.put(of, b"long", long()));
        for _ in 0..2 {
            values.overwrite(0..KEYS);
            values.test.flush(1);
        }
        compact(&values.test.store);
        assert!(values.bytes(Family::Blob) > ALL_BYTES && values.other_bytes() < ALL_BYTES / 50);
        values
    }

    fn overwrite(&mut self, keys: impl Iterator<Item = usize>) {
        keys.for_each(|key| self.set(key, random(VALUE_BYTES)));
    }

    fn set(&mut self, key: usize, value: Vec<u8>) {
        let (of, name, piece) = place(key);
        self.test.put(of, &name, Row::string(value.clone()));
        self.test.element(&piece, &value);
        self.all[key] = value;
    }

    fn change(&mut self, key: usize, at: usize, bytes: &[u8]) {
        let ((of, name, piece), value) = (place(key), &mut self.all[key]);
        value[at..at + bytes.len()].copy_from_slice(bytes);
        self.test.change(of, &name, Row::string(value.clone()));
        self.test.change_element(&piece, value);
    }

    fn change_all(&mut self) {
        (0..KEYS).for_each(|key| self.change(key, fastrand::usize(..VALUE_BYTES - 5), &random(5)));
        self.test.flush(1);
    }

    fn bytes(&self, family: Family) -> u64 {
        self.test.store.files().open.file_bytes(family).unwrap()
    }

    fn other_bytes(&self) -> u64 {
        self.test.store.file_bytes().unwrap() - self.bytes(Family::Blob)
    }

    fn blob_files(&self) -> Vec<(u64, PathBuf)> {
        let open = self.test.store.files().open;
        let of = |file: &rocksdb::LiveFile| {
            (file.name[1..7].parse().unwrap(), open.db.path().join(&file.name[1..]))
        };
        sizes::files(&open.db).unwrap().iter().map(of).collect()
    }

    #[track_caller]
    fn check(&self) {
        check(&self.test.store.reader().view(), &self.all);
    }

    /// Zeroes a part of the newest file of blobs, and goes on with the repaired store.
    fn damage(&mut self, offset: u64, bytes: usize) {
        let (number, path) = self.blob_files().pop().unwrap();
        std::fs::File::options()
            .write(true)
            .open(path)
            .unwrap()
            .write_all_at(&vec![0; bytes], offset)
            .unwrap();
        self.test.store = Repairs::of(&self.test.store).repair(vec![number]).unwrap();
    }

    /// All that is not lost must be right.
    fn lost(&self) -> usize {
        let (reader, mut lost) = (self.test.store.reader(), 0);
        for (value, (of, name, piece)) in self.all.iter().zip((0..KEYS).map(place)) {
            match reader.view().row(of, &name) {
                Err(StoreError::Lost) => lost += 1,
                found => assert!(found.unwrap() == Cached::Found(Row::string(value.clone()))),
            }
            match reader.view().element(&piece) {
                Err(StoreError::Lost) => lost += 1,
                found => assert!(found.unwrap() == Cached::Found(value.clone().into())),
            }
        }
        lost
    }
}

#[test]
fn no_compaction_of_rows_rewrites_a_blob_and_every_reader_finds_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut values = Values::in_blobs(dir.path());
    let mut files = values.blob_files();
    for _ in 0..10 {
        values.overwrite((0..KEYS).step_by(2));
        values.test.flush(1);
        files.extend(values.blob_files().pop());
    }
    values.test.store.files().compact_fully(GENERATIONS[0], GENERATIONS[1]);
    values.test.store.files().open.db.wait_for_compact(&Default::default()).unwrap();
    assert_eq!(values.blob_files(), files);
    values.check();
    values.overwrite((0..KEYS).step_by(3));
    values.test.reader().with_snapshot(|view| check(view, &values.all));
    values.test.flush(2);
    let Values { test, all } = values;
    drop(test);
    let content = Inspected::open(dir.path()).unwrap().content().unwrap();
    assert!(content.values().map(|of| of.bytes).sum::<u64>() > ALL_BYTES);
    Values { test: TestStore::open(dir.path()), all }.check();
}

#[test]
fn a_survey_finds_the_garbage_and_leaves_new_blobs_alone() {
    let dir = tempfile::tempdir().unwrap();
    let mut values = Values::in_blobs(dir.path());
    let files = Surveyor(values.test.store.files());
    let survey = || files.survey(100, 1 << 20).unwrap().pop().unwrap();
    let is_garbage = |probed: &Probed| *probed == Probed::Garbage;
    let percent = || survey().probes().filter(|probed| is_garbage(probed)).count();
    assert_eq!((percent(), survey().parts(is_garbage).len()), (0, 0));
    values.overwrite(0..KEYS);
    values.test.flush(2);
    assert!((45..55).contains(&percent()), "{}", percent());
    survey().parts(is_garbage).iter().for_each(|part| files.compact_part(part));
    assert!(values.bytes(Family::Blob) < ALL_BYTES + ALL_BYTES / 20);
    values.check();

    // The references of dead elements are still there.
    values.test.delete(GENERATIONS[0], b"long");
    values.test.flush(3);
    assert!((20..30).contains(&percent()), "{}", percent());
    values.test.slots[1].incarnation = Generation(3);
    values.test.flush(4);
    assert_eq!(values.test.store.erase_job(vec![GENERATIONS[1]]).run().unwrap(), Erased::Done);
    compact_range(&values.test.store, Family::Blob, None);
    assert!((ALL_BYTES / 4..ALL_BYTES / 3).contains(&values.bytes(Family::Blob)));
}

#[test]
fn files_of_dead_blobs_go_when_no_compaction_can_run() {
    let dir = tempfile::tempdir().unwrap();
    let mut values = Values::in_blobs(dir.path());
    for keys in [0..KEYS, 0..KEYS - 1] {
        values.overwrite(keys);
        values.test.flush(2);
    }
    let (files, before) = (Surveyor(values.test.store.files()), values.blob_files());
    files.0.open.db.cancel_all_background_work(true);
    let survey = files.survey(100, 1 << 20).unwrap().pop().unwrap();
    survey.parts(|probed| *probed == Probed::Garbage).iter().for_each(|part| files.compact_part(part));
    assert_eq!(values.blob_files(), before[1..]);
    values.check();
}

#[test]
fn emptied_slots_lose_their_blobs_when_no_compaction_can_run() {
    let dir = tempfile::tempdir().unwrap();
    let mut values = Values::in_blobs(dir.path());
    values.test.slots.iter_mut().zip(3..).for_each(|(slot, next)| slot.incarnation = Generation(next));
    values.test.flush(2);
    values.test.store.files().open.db.cancel_all_background_work(true);
    assert!(matches!(values.test.store.erase_job(GENERATIONS.into()).run(), Ok(Erased::Later(_))));
    assert_eq!(values.blob_files(), []);
}

#[test]
fn blobs_that_only_a_snapshot_keeps_have_nothing_rewritten_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut values = Values::in_blobs(dir.path());
    let (reader, before) = (values.test.reader(), values.all.clone());
    values.test.store.allow_blobs(false);
    values.overwrite(0..KEYS / 2);
    values.test.flush(2);
    let files = values.test.store.files();
    let listed = [(); 2].map(|()| {
        files.inline_blobs().unwrap();
        files.open.db.wait_for_compact(&Default::default()).unwrap();
        Repairs::of(&values.test.store).list().unwrap()
    });
    assert!(listed[0] == listed[1] && files.has_blobs());
    reader.with_snapshot(|view| check(view, &before));
    drop(reader);
    files.inline_blobs().unwrap();
    assert!(!files.has_blobs());
    values.check();
}

#[test]
fn the_blobs_of_a_deleted_string_are_measured_and_removed_without_a_survey() {
    let dir = tempfile::tempdir().unwrap();
    let mut values = Values::in_blobs(dir.path());
    values.test.delete(GENERATIONS[0], b"long");
    values.test.flush(2);
    let dead = DeadElements { incarnation: GENERATIONS[0], name: b"long"[..].into(), version: Version(1) };
    assert!((ALL_BYTES / 5..ALL_BYTES / 3).contains(&values.test.store.files().element_bytes(&dead)));
    assert_eq!(values.test.store.compact_job(&dead).run().unwrap(), Compacted::Done);
    assert!(values.bytes(Family::Blob) < ALL_BYTES * 4 / 5);
}

#[test]
fn blobs_are_measured_also_behind_many_elements_in_place() {
    const IN_PLACE: (u16, usize) = (1_500, 4_000);
    let dir = tempfile::tempdir().unwrap();
    let mut values = Values::in_blobs(dir.path());
    let dead = DeadElements { incarnation: GENERATIONS[1], name: b"long"[..].into(), version: Version(1) };
    let blob_bytes = values.test.store.files().element_bytes(&dead);
    for at in 0..IN_PLACE.0 {
        let sub = [&[0; 4][..], &at.to_be_bytes()].concat();
        values.test.element(&ElementKey::new(GENERATIONS[1], b"long", Version(1), &sub), &random(IN_PLACE.1));
    }
    values.test.flush(2);
    let least = blob_bytes + u64::from(IN_PLACE.0) * IN_PLACE.1 as u64 - 20_000;
    assert!(blob_bytes > 500_000 && values.test.store.files().element_bytes(&dead) > least);
}

#[test]
fn a_snapshot_keeps_its_blobs() {
    let dir = tempfile::tempdir().unwrap();
    let mut values = Values::in_blobs(dir.path());
    let (reader, before) = (values.test.reader(), values.all.clone());
    values.overwrite(0..KEYS);
    values.test.flush(2);
    compact(&values.test.store);
    reader.with_snapshot(|view| check(view, &before));
    drop(reader);
    compact(&values.test.store);
    assert!(values.bytes(Family::Blob) < ALL_BYTES + ALL_BYTES / 20);
}

#[test]
fn a_scan_without_a_snapshot_misses_no_key_whose_blob_has_gone_meanwhile() {
    let dir = tempfile::tempdir().unwrap();
    let mut values = Values::in_blobs(dir.path());
    let reader = values.test.store.reader();
    let mut rows = reader.view().rows_with_prefix(GENERATIONS[0], b"key", None);
    values.overwrite(0..KEYS);
    values.test.flush(2);
    compact(&values.test.store);
    assert_eq!(rows.skip(KEYS / 2).unwrap(), Step::Item(()));
}

#[test]
fn small_changes_rewrite_few_blobs_and_do_not_pile_up() {
    let dir = tempfile::tempdir().unwrap();
    let mut values = Values::in_blobs(dir.path());
    let before = values.test.store.file_bytes().unwrap();
    for _ in 0..3 {
        values.change_all();
        values.check();
        compact(&values.test.store);
    }
    values.check();
    assert!(values.other_bytes() < ALL_BYTES / 5, "{}", values.other_bytes());
    for round in 0..60 {
        (0..KEYS).for_each(|key| values.change(key, 200 * round, &random(180)));
        values.test.flush(1);
    }
    compact(&values.test.store);
    compact(&values.test.store);
    values.check();
    assert!(values.test.store.file_bytes().unwrap() < before + before / 2);
}

#[test]
fn a_value_that_looks_like_a_reference_stays_what_it_is() {
    let dir = tempfile::tempdir().unwrap();
    let mut values = Values::in_blobs(dir.path());
    let open = values.test.store.files().open;
    let reference = open.db.get_cf(open.family(Family::Element), &place(1).2.0).unwrap().unwrap();
    values.set(1, reference.clone());
    values.set(2, reference[..16].to_vec());
    values.set(3, [&reference[..], &random(3_000)].concat());
    values.set(4, random(3_000));
    values.set(5, [&reference[..], &random(VALUE_BYTES)].concat());
    values.test.flush(2);
    values.check();
    values.change(3, 2_000, b"changed");
    values.change(4, 0, &reference);
    values.test.flush(3);
    values.check();
    values.test.store.allow_blobs(false);
    values.test.store.files().inline_blobs().unwrap();
    values.check();
}

#[test]
fn under_a_bound_all_blobs_go_back_in_place() {
    let dir = tempfile::tempdir().unwrap();
    let mut values = Values::in_blobs(dir.path());
    for part in 0..5 {
        values.overwrite((part..KEYS).step_by(2));
        values.test.flush(2);
    }
    values.change_all();
    values.test.store.allow_blobs(false);
    let files = values.test.store.files();
    for _ in 0..2 {
        files.inline_blobs().unwrap();
        values.check();
        values.change_all();
    }
    values.overwrite(0..KEYS);
    values.test.flush(3);
    assert!(!files.has_blobs());
    values.check();
}

#[test]
fn the_size_of_a_slot_includes_its_blobs() {
    let dir = tempfile::tempdir().unwrap();
    let mut values = Values::in_blobs(dir.path());
    values.overwrite(0..KEYS / 2);
    values.test.flush(2);
    let sizes = values.test.store.reader().bytes_of_each(GENERATIONS.into_iter());
    let tenths = sizes.iter().map(|bytes| (10.0 * *bytes as f64 / ALL_BYTES as f64).round());
    assert_eq!(Vec::from_iter(tenths), [10.0, 5.0]);
}

#[test]
fn small_files_are_merged() {
    let dir = tempfile::tempdir().unwrap();
    let mut values = Values::in_blobs(dir.path());
    for round in 0..40 {
        (0..KEYS).for_each(|key| values.set(key, vec![round; VALUE_BYTES]));
        let frozen = frozen(std::mem::take(&mut values.test.memtable), SystemRows::new(2, 2));
        let files = values.test.store.flush_job(99, frozen).run().unwrap();
        let Ok(Ingested::All { deleted, .. }) = values.test.store.ingest_job(files, Vec::new()).run() else {
            panic!("the disk works")
        };
        deleted.run(false);
        assert!(values.blob_files().len() <= 17);
    }
    values.check();
}

#[test]
fn exactly_the_keys_of_damaged_blobs_are_lost_and_a_copy_heals_them() {
    let around = |part: u64| (ALL_BYTES * part / 4 - 20_000, 60_000, 5..8);
    // A changed value may have been flushed whole, in place.
    let damages = [(0, 100, 1..2), around(1), around(2), around(3), (0, 2 * ALL_BYTES as usize, 196..201)];
    for (offset, bytes, expected) in damages {
        let dir = tempfile::tempdir().unwrap();
        let [mut values, mut good] = ["db", "good"].map(|name| Values::in_blobs(&dir.path().join(name)));
        let (last, path) = values.blob_files().pop().unwrap();
        let bytes = bytes.min(path.metadata().unwrap().len() as usize);
        values.test.store.files().open.blobs.are_useful.store(false, Relaxed);
        (0..KEYS).step_by(50).for_each(|key| values.change(key + 24, 0, b"x"));
        values.test.flush(1);
        assert_eq!(values.blob_files().pop().unwrap().0, last);
        (0..KEYS).for_each(|key| good.set(key, values.all[key].clone()));
        values.damage(offset, bytes);
        let lost = values.lost();
        assert!(expected.contains(&lost), "{lost} at {offset}");
        assert_eq!(
            values.test.store.reader().view().row(GENERATIONS[0], b"key:0245").unwrap(),
            Cached::Absent
        );
        compact(&values.test.store);
        assert_eq!(values.lost(), lost);
        let files = Repairs::of(&values.test.store);
        for (of, range) in
            GENERATIONS.map(|of| Vec::from_iter(files.lost().of(of).map(|range| (of, range)))).concat()
        {
            let copy =
                good.test.reader().with_snapshot(|view| RangeCopy::read(view, of, &range.entries(), 1));
            files.heal(&[(of, copy.unwrap())], [&values.test.reader(), &values.test.reader()]).unwrap();
        }
        assert!(files.lost().is_empty());
        values.check();
    }
}

#[test]
fn damage_between_two_flushes_in_one_file_loses_keys_of_both() {
    let dir = tempfile::tempdir().unwrap();
    let mut values = Values::in_blobs(dir.path());
    values.overwrite(0..KEYS / 2);
    values.test.flush(2);
    compact(&values.test.store);
    assert_eq!(values.blob_files().len(), 1);
    values.damage(ALL_BYTES / 2 - 20_000, 60_000);
    let lost = values.lost();
    assert!((5..9).contains(&lost), "{lost}");
    let files = Repairs::of(&values.test.store);
    assert!(GENERATIONS.into_iter().all(|of| files.lost().meets(of)));
    files.give_up(&GENERATIONS.map(|of| Vec::from_iter(files.lost().of(of))).concat()).unwrap();
    let counted = values.test.store.reader().view().count_rows(GENERATIONS[0], 0).unwrap();
    assert!(
        matches!(counted, Step::Item(rows) if (KEYS / 2 - lost..KEYS / 2).contains(&(rows.living as usize)))
    );
}

#[test]
fn blobs_outlast_a_compaction_and_a_repair_before_their_references_are_ingested() {
    for is_repaired in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut values = Values::in_blobs(&dir.path().join("db"));
        values.overwrite(0..KEYS);
        let frozen = frozen(std::mem::take(&mut values.test.memtable), SystemRows::new(2, 2));
        let files = values.test.store.flush_job(9, frozen).run().unwrap();
        let files = values.test.store.ingest_job(files, Vec::new()).ingest_only_blobs();
        compact_range(&values.test.store, Family::Blob, None);
        if is_repaired {
            values.damage(ALL_BYTES + ALL_BYTES / 2, 100);
        }
        assert!(matches!(values.test.store.ingest_job(files, Vec::new()).run(), Ok(Ingested::All { .. })));
        values.check();
    }
}
