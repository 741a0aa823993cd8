//! Values that are wrong or come back after their changes were flushed as merge operands, and space that is not freed.

use super::*;
use crate::store::key::{ElementKey, Family, row_key, system};
use crate::store::row::{Body, Version};
use crate::store::testing::{TestStore, compact, frozen, slot_of};
use crate::store::{
    Cached, Erased, Generation, Ingested, Probed, Repairs, Row, Step, StoreError, Surveyor, SystemRows,
};
use std::os::unix::fs::FileExt;
use std::path::Path;

const OF: Generation = Generation(1);
const KEYS: usize = 100;
const VALUE_BYTES: usize = 4_000;

fn random(len: usize) -> Vec<u8> {
    std::iter::repeat_with(|| fastrand::u8(..)).take(len).collect()
}

fn name(key: usize) -> Vec<u8> {
    format!("key:{key:03}").into()
}

fn piece(key: usize) -> ElementKey {
    ElementKey::new(OF, b"long", Version(1), &(key as u32).to_be_bytes())
}

fn long() -> Row {
    Row { body: Body::Pieces { version: Version(1), len: 1 }, ..Row::string(Vec::new()) }
}

/// Each value is both a row and a piece.
struct Values {
    test: TestStore,
    all: Vec<Vec<u8>>,
    flushes: u64,
}

impl Values {
    fn flushed(dir: &Path) -> Values {
        let (mut test, all) =
            (TestStore::open_for_patches(dir), Vec::from_iter((0..KEYS).map(|_| random(VALUE_BYTES))));
        test.slots = vec![slot_of(OF)];
        test.put(OF, b"long", long());
        for (key, value) in all.iter().enumerate() {
            test.put(OF, &name(key), Row::string(value.clone()));
            test.element(&piece(key), value);
        }
        let mut values = Values { test, all, flushes: 0 };
        values.flush();
        values
    }

    fn change(&mut self) {
        for (key, value) in self.all.iter_mut().enumerate() {
            let at = fastrand::usize(..VALUE_BYTES - 20);
            value.splice(at..at + fastrand::usize(..10), random(fastrand::usize(5..10)));
            self.test.change(OF, &name(key), Row::string(value.clone()));
            self.test.change_element(&piece(key), value);
        }
    }

    fn flush(&mut self) {
        self.flushes += 1;
        self.test.flush(self.flushes);
    }

    fn file_bytes(&self) -> u64 {
        Repairs::of(&self.test.store).list().unwrap().values().map(|(_, bytes)| bytes).sum()
    }

    #[track_caller]
    fn check(&self) {
        let reader = self.test.store.reader();
        let view = reader.view();
        let mut rows = view.rows(OF, None);
        for (key, value) in self.all.iter().enumerate() {
            let row = Row::string(value.clone());
            assert!(
                matches!(rows.next().unwrap(), Step::Item(item) if item.row().unwrap() == row),
                "row {key}"
            );
            assert!(view.row(OF, &name(key)).unwrap() == Cached::Found(row), "row {key}");
            assert!(view.element(&piece(key)).unwrap() == Cached::Found(value.clone().into()), "piece {key}");
        }
    }

    /// Damages the middle of the rows that were flushed first, and goes on with the repaired store.
    fn lose_bases(&mut self) {
        let repairs = Repairs::of(&self.test.store);
        let files = self.test.store.files().open.db.live_files().unwrap();
        let rows = files.iter().filter(|file| file.column_family_name == Family::Row.name());
        let name = &rows.max_by_key(|file| file.size).unwrap().name;
        let (number, (path, bytes)) =
            repairs.list().unwrap().into_iter().find(|(_, (path, _))| path.ends_with(&name[1..])).unwrap();
        std::fs::File::options().write(true).open(path).unwrap().write_all_at(&[0; 100], bytes / 2).unwrap();
        self.test.store = repairs.repair(vec![number]).unwrap();
    }
}

#[test]
fn a_flush_grows_with_the_changes_and_reads_give_whole_values() {
    let dir = tempfile::tempdir().unwrap();
    let mut values = Values::flushed(dir.path());
    let (whole, mut pins) = (values.file_bytes(), Vec::new());
    for round in 0..3 {
        values.change();
        values.change();
        values.flush();
        values.check();
        // Compaction then keeps several operands of one key.
        pins.extend((round == 1).then(|| values.test.store.pin(true)));
    }
    assert!(values.file_bytes() < whole + whole / 5, "{} after {whole}", values.file_bytes());
    compact(&values.test.store);
    values.check();
    drop(pins);
    let Values { test, all, flushes } = values;
    drop(test);
    let values = Values { test: TestStore::open(dir.path()), all, flushes };
    values.check();
    compact(&values.test.store);
    values.check();
    assert!(values.file_bytes() < whole + whole / 20);
}

#[test]
fn a_store_gets_a_format_of_its_own_before_it_gets_operands() {
    let dir = tempfile::tempdir().unwrap();
    let mut test = TestStore::open(dir.path());
    let (open, mut value) = (test.store.files().open, random(VALUE_BYTES));
    test.element(&piece(1), &value);
    test.put(OF, b"long", long());
    // Other tests of this process may have raised the format of later flushes.
    let first = frozen(std::mem::take(&mut test.memtable), SystemRows::first());
    test.store.ingest_job(test.store.flush_job(9, first).run().unwrap(), Vec::new()).run().unwrap();
    let added = [1, 2].map(|lsn| {
        let before = open.file_bytes(Family::Element).unwrap();
        value[0] ^= 1;
        test.element(&piece(0), b"first");
        test.change_element(&piece(1), &value);
        test.flush(lsn);
        assert!(open.system_u32(&system::FORMAT).unwrap() > Some(4));
        open.file_bytes(Family::Element).unwrap() - before > VALUE_BYTES as u64
    });
    assert_eq!(added, [true, false]);
}

#[test]
fn joined_operands_give_the_last_entry_and_only_from_their_base() {
    let values = [0, 1, 2, 3].map(|changes| {
        [&random(changes)[..], &[7; 100], &name(changes).repeat(100)[..changes], &[8; 1_000]].concat()
    });
    let entry = |at: usize| [&name(at)[at..], &values[at]].concat();
    let operands = [1, 2, 3].map(|at| between(&values[at - 1], &entry(at), &values[at]).unwrap());
    let joined = |chosen: &[usize]| join_all(chosen.iter().map(|at| &operands[*at][..]));
    assert_eq!(apply(&entry(0), &joined(&[0, 1, 2])), Some(entry(3)));
    assert_eq!(apply(&entry(1), &joined(&[1, 2])), Some(entry(3)));
    assert_eq!(apply(&entry(1), &joined(&[0, 1])), None);
    assert_eq!(apply(&entry(0), &joined(&[0, 2])), None);
    haypile_base::util::damage::damaged(&operands[1..2], |operand| {
        drop(apply(&entry(0), &join_all([&operands[0][..], operand, &operands[2]])));
    });
}

#[test]
fn a_piece_is_written_whole_when_it_moves_to_its_family() {
    let dir = tempfile::tempdir().unwrap();
    let mut values = Values::flushed(dir.path());
    let open = values.test.store.files().open;
    open.db.create(Family::Piece, open.sst_builder.fresh(Family::Piece)).unwrap();
    let sizes = [(); 2].map(|()| {
        values.change();
        values.flush();
        values.check();
        open.file_bytes(Family::Piece).unwrap()
    });
    assert!(sizes[1] - sizes[0] < sizes[0] / 10, "{sizes:?}");
}

#[test]
fn no_placeholder_hides_a_base() {
    let dir = tempfile::tempdir().unwrap();
    let mut values = Values::flushed(dir.path());
    values.test.store.files().limit_compactions(Some(16 << 10)).unwrap();
    for _ in 0..2 {
        compact(&values.test.store);
        values.change();
        values.flush();
        values.check();
    }
}

#[test]
fn a_value_whose_base_is_lost_is_unknown_and_then_absent() {
    let dir = tempfile::tempdir().unwrap();
    let mut values = Values::flushed(dir.path());
    values.change();
    values.flush();
    values.lose_bases();
    let row = |key| values.test.store.reader().view().row(OF, &name(key));
    let lost = Vec::from_iter((0..KEYS).filter(|key| matches!(row(*key), Err(StoreError::Lost))));
    assert!((1..10).contains(&lost.len()), "{lost:?}");
    let repairs = Repairs::of(&values.test.store);
    assert_eq!(values.test.reader().broken_values(OF).unwrap(), Vec::<Vec<u8>>::new());
    repairs.give_up(&Vec::from_iter(repairs.lost().of(OF))).unwrap();
    for _ in 0..2 {
        assert!(lost.iter().all(|key| row(*key).unwrap() == Cached::Absent));
        let counted = values.test.store.reader().view().count_rows(OF, 0).unwrap();
        assert!(matches!(counted, Step::Item(rows) if rows.living as usize == 1 + KEYS - lost.len()));
        compact(&values.test.store);
    }
}

#[test]
fn values_in_memory_outlast_the_loss_of_their_bases() {
    for is_written_before in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut values = Values::flushed(&dir.path().join("db"));
        values.change();
        let frozen = frozen(std::mem::take(&mut values.test.memtable), SystemRows::new(2, 2));
        let write = |values: &Values| values.test.store.flush_job(9, frozen.clone()).run().unwrap();
        let early = is_written_before.then(|| write(&values));
        values.lose_bases();
        let repairs = Repairs::of(&values.test.store);
        repairs.give_up(&Vec::from_iter(repairs.lost().of(OF))).unwrap();
        let files = early.unwrap_or_else(|| write(&values));
        assert!(matches!(values.test.store.ingest_job(files, Vec::new()).run(), Ok(Ingested::All { .. })));
        values.check();
        assert_eq!(std::fs::read_dir(dir.path().join("db/copies")).unwrap().count(), 0);
    }
}

#[test]
fn patched_garbage_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let mut values = Values::flushed(dir.path());
    values.change();
    values.test.delete(OF, b"long");
    values.flush();
    compact(&values.test.store);
    let open = values.test.store.files().open;
    assert_eq!(open.file_bytes(Family::Element).unwrap(), 0);
    compact(&values.test.store);
    values.change();
    values.test.slots[0].incarnation = Generation(2);
    values.flush();
    assert_eq!(values.test.store.erase_job(vec![OF]).run().unwrap(), Erased::Done);
    assert!(open.db.get(row_key(OF, &name(0))).unwrap().is_none());
}

#[test]
fn operands_that_a_snapshot_keeps_do_not_hold_up_an_erasure() {
    let dir = tempfile::tempdir().unwrap();
    let mut values = Values::flushed(dir.path());
    let open = values.test.store.files().open;
    let _older = open.db.snapshot();
    values.change();
    values.test.slots[0].incarnation = Generation(2);
    values.flush();
    assert_eq!(values.test.store.erase_job(vec![OF]).run().unwrap(), Erased::Done);
}

#[test]
fn a_survey_takes_no_base_for_garbage() {
    let dir = tempfile::tempdir().unwrap();
    let mut values = Values::flushed(dir.path());
    for _ in 0..2 {
        values.change();
        values.flush();
    }
    for survey in Surveyor(values.test.store.files()).survey(100, 1).unwrap() {
        let used =
            survey.probes().filter(|probed| matches!(probed, Probed::Row(..) | Probed::Element(..))).count();
        assert!(used > 90, "{used}");
    }
}
