//! Damages stores, and compares them with twins that are whole.

use super::lost::{Lost, LostRange};
use crate::store::key::Family;
use crate::store::row::{Body, Kind, Version};
use crate::store::testing::{TestStore, compact, compact_range, slot_of};
use crate::store::{
    Cached, Due, ElementKey, FileError, Generation, RangeCopy, Repairs, Row, Step, StoreError, verify_file,
};
use fastrand::Rng;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const KEYS: u32 = 600;
const GENERATIONS: [Generation; 3] = [Generation(1), Generation(2), Generation(4)];

fn place(key: u32) -> (Generation, Vec<u8>, ElementKey) {
    let of = GENERATIONS[key as usize % GENERATIONS.len()];
    (of, format!("key:{key}").into(), ElementKey::new(of, b"long", Version(1), &key.to_be_bytes()))
}

/// Values that are overwritten and deleted, on several levels. The same seed gives the same entries.
fn filled(dir: &Path, seed: u64) -> TestStore {
    let (mut test, mut random) = (TestStore::open_for_patches(dir), Rng::with_seed(seed));
    test.slots = GENERATIONS.map(slot_of).into();
    let long = Row {
        kind: Kind::String,
        body: Body::Pieces { version: Version(1), len: 1 },
        ..Row::string(Vec::new())
    };
    GENERATIONS.iter().for_each(|of| test.put(*of, b"long", long.clone()));
    let (files, mut pins) = (Repairs::of(&test.store), Vec::new());
    for flush in 1..=4 {
        if flush == 3 && seed % 2 == 1 {
            files
                .open
                .db
                .create(
                    Family::Piece,
                    &Repairs::of(&test.store).open.sst_builder.fresh(Family::Piece).clone(),
                )
                .unwrap();
        }
        for _ in 0..KEYS / flush {
            let (of, name, element) = place(random.u32(..KEYS));
            let value: Vec<u8> = (0..random.usize(..200)).map(|_| random.u8(..4)).collect();
            if random.u8(..4) == 0 {
                test.delete(of, &name);
                test.memtable.put_element(element.parts(), None, false, 1);
            } else {
                test.element(&element, &value);
                test.put(of, &name, Row { expire_ms: Some(random.u64(1..1 << 40)), ..Row::string(value) });
            }
        }
        // Merge operands, some of them on top of others.
        for (of, name, element) in (0..KEYS).filter(|_| random.bool()).map(place) {
            let reader = test.store.reader();
            if let Cached::Found(row) = reader.view().row(of, &name).unwrap() {
                test.change(of, &name, Row { expire_ms: row.expire_ms.map(|at| at + 1), ..row });
            }
            if let Cached::Found(value) = reader.view().element(&element).unwrap() {
                test.change_element(&element, &[&value[..], b"more"].concat());
            }
        }
        test.flush(flush.into());
        // A snapshot leaves several versions of a key in one file.
        pins.extend(random.bool().then(|| test.store.pin(true)));
        if flush == 2 {
            compact(&test.store);
        }
    }
    files.open.db.wait_for_compact(&Default::default()).unwrap();
    test
}

fn files_of(test: &TestStore) -> Vec<(u64, (PathBuf, u64))> {
    Repairs::of(&test.store).list().unwrap().into_iter().collect()
}

fn flip(path: &Path, offset: u64) {
    let byte = fs::read(path).unwrap()[offset as usize];
    File::options().write(true).open(path).unwrap().write_all_at(&[byte ^ 4], offset).unwrap();
}

/// Returns the number of lost entries. All others must be right.
fn compare(test: &TestStore, good: &TestStore) -> usize {
    let (reader, good_reader, mut lost) = (test.store.reader(), good.store.reader(), 0);
    let (view, right) = (reader.view(), good_reader.view());
    assert_eq!(test.store.slot_entries().unwrap(), good.store.slot_entries().unwrap());
    assert_eq!(test.store.complete_lsn().unwrap(), Some(4));
    for (of, name, element) in (0..KEYS).map(place) {
        match view.row(of, &name) {
            Err(StoreError::Lost) => lost += 1,
            found => assert_eq!(found.unwrap(), right.row(of, &name).unwrap()),
        }
        match view.element(&element) {
            Err(StoreError::Lost) => lost += 1,
            found => assert_eq!(found.unwrap(), right.element(&element).unwrap()),
        }
    }
    for of in GENERATIONS {
        match view.digest(of) {
            Err(StoreError::Lost) => assert!(view.lost().meets(of)),
            found => assert_eq!(found.unwrap(), right.digest(of).unwrap()),
        }
    }
    lost
}

/// What only the memtable has stays lost.
fn heal_once(test: &TestStore, good: &TestStore) {
    for of in GENERATIONS {
        for range in test.store.lost().of(of).map(|range| range.entries()) {
            let copy = good.reader().with_snapshot(|view| RangeCopy::read(view, of, &range, usize::MAX));
            Repairs::of(&test.store).heal(&[(of, copy.unwrap())], [&test.reader(), &test.reader()]).unwrap();
        }
    }
}

fn heal(test: &TestStore, good: &TestStore) {
    let files = Repairs::of(&test.store);
    for of in GENERATIONS {
        while let Some(range) = files.lost().of(of).next() {
            let copy = good
                .reader()
                .with_snapshot(|view| RangeCopy::read(view, of, &range.entries(), 10_000))
                .unwrap();
            files.heal(&[(of, copy)], [&test.reader(), &test.reader()]).unwrap();
        }
    }
    files.keep_lost_of(Vec::new()).unwrap();
    let mut pass = files.rebuild_time_index(None, 10_000).unwrap();
    while pass.is_some() {
        pass = files.rebuild_time_index(pass, 10_000).unwrap();
    }
    assert!(files.lost().is_empty());
}

fn assert_all_expire(test: &TestStore) {
    let reader = test.store.reader();
    for (of, name, _) in (0..KEYS).map(place) {
        if let Cached::Found(Row { expire_ms: Some(at), .. }) = reader.view().row(of, &name).unwrap() {
            let mut due = reader.view().due(Due { expire_ms: at, incarnation: of, name: &[] }, at);
            assert!(matches!(due.next().unwrap(), Step::Item(due) if due.name == name));
        }
    }
}

#[test]
fn after_any_damage_every_entry_is_right_or_lost_and_a_copy_heals_the_rest() {
    let seeds = std::env::var("HAYPILE_DAMAGES").map_or(20, |count| count.parse().unwrap());
    let mut with_losses = 0;
    for seed in 0..seeds {
        println!("seed {seed}");
        let (dir, mut random) = (tempfile::tempdir().unwrap(), Rng::with_seed(!seed));
        let home = dir.path().join("db");
        let (mut test, good) = (filled(&home, seed), filled(&dir.path().join("good"), seed));
        let files = files_of(&test);
        let chosen: Vec<_> = (0..random.u8(1..4)).map(|_| random.choice(&files).unwrap()).collect();
        for (_, (path, len)) in &chosen {
            // Filter, index, properties and footer are at the end.
            let offset =
                len - random.u64(1..=random.clone().choice([60, 2000, *len, *len]).unwrap().min(*len));
            let zeros = vec![0; 4096.min(len - offset) as usize];
            match random.bool() {
                true => flip(path, offset),
                false => {
                    File::options().write(true).open(path).unwrap().write_all_at(&zeros, offset).unwrap()
                }
            }
        }
        if random.bool() {
            drop(test);
            test = TestStore::open(&home);
        }
        chosen.iter().for_each(|(number, _)| Repairs::of(&test.store).suspect(*number));
        let damaged = Repairs::of(&test.store).take_damaged().unwrap();
        test.store = Repairs::of(&test.store).repair(damaged).unwrap();
        let lost = compare(&test, &good);
        with_losses += u64::from(lost > 0);
        drop(test);
        let test = TestStore::open(&home);
        compact(&test.store);
        assert_eq!((compare(&test, &good), test.store.stats().unwrap().background_errors), (lost, 0));
        let before = test.reader();
        heal(&test, &good);
        assert_eq!(compare(&test, &good), 0);
        assert!(lost == 0 || before.with_snapshot(|view| !view.lost().is_empty()));
        assert_all_expire(&test);
    }
    assert!(with_losses > seeds / 4, "{with_losses}");
}

#[test]
fn a_flip_anywhere_is_found_and_behind_the_data_it_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (mut test, good) = (filled(&dir.path().join("db"), 0), filled(&dir.path().join("good"), 0));
    let partitioned = "{index_type=kTwoLevelIndexSearch;partition_filters=true;metadata_block_size=64}";
    for table in ["{partition_filters=false}", partitioned] {
        for from_end in [1, 45, 70, 500, 1400] {
            Repairs::of(&test.store).open.db.set_options(&[("block_based_table_factory", table)]).unwrap();
            compact_range(&test.store, Family::Row, None);
            let (number, (path, len)) = files_of(&test).pop().unwrap();
            let copy = dir.path().join("copy");
            fs::copy(&path, &copy).unwrap();
            for offset in (0..len).rev().skip(from_end % 7).step_by(23).take(120).chain([0]) {
                flip(&copy, offset);
                assert!(
                    matches!(verify_file(&copy, &mut |_| Ok(())), Err(FileError::Damaged { .. })),
                    "{offset}"
                );
                flip(&copy, offset);
            }
            verify_file(&copy, &mut |_| Ok(())).unwrap();
            flip(&path, len - from_end as u64);
            test.store = Repairs::of(&test.store).repair(vec![number]).unwrap();
            assert_eq!((compare(&test, &good), test.store.lost()), (0, Default::default()), "{from_end}");
        }
    }
}

#[test]
fn healing_leaves_alone_what_has_changed_since_the_damage() {
    let dir = tempfile::tempdir().unwrap();
    let (mut test, mut good) = (filled(&dir.path().join("db"), 0), filled(&dir.path().join("good"), 0));
    compact_range(&test.store, Family::Row, None);
    let (number, (path, len)) = files_of(&test).pop().unwrap();
    flip(&path, len / 2);
    test.store = Repairs::of(&test.store).repair(vec![number]).unwrap();
    let change = |test: &mut TestStore| {
        for (key, (of, name, _)) in (0..KEYS).map(|key| (key, place(key))) {
            match key % 5 {
                0 => test.delete(of, &name),
                1 => test.put(of, &name, Row::string(b"new".to_vec())),
                _ => {}
            }
        }
    };
    assert!(compare(&test, &good) > 10);
    change(&mut test);
    heal_once(&test, &good);
    change(&mut good);
    [&mut test, &mut good].into_iter().for_each(|store| store.flush(4));
    heal(&test, &good);
    assert_eq!(compare(&test, &good), 0);
}

/// Their records may be patches, which recovery cannot apply.
#[test]
fn what_only_the_memtable_has_is_not_taken_for_absent_after_a_crash() {
    for family in [Family::Row, Family::Element] {
        let dir = tempfile::tempdir().unwrap();
        let (mut test, good) = (filled(&dir.path().join("db"), 0), filled(&dir.path().join("good"), 0));
        compact_range(&test.store, family, None);
        let (number, (path, len)) = files_of(&test).pop().unwrap();
        flip(&path, len / 2);
        test.store = Repairs::of(&test.store).repair(vec![number]).unwrap();
        let lost = compare(&test, &good);
        assert!(lost > 10);
        for (of, name, element) in (0..KEYS).map(place) {
            test.element(&element, b"patched");
            test.put(of, &name, Row::string(b"patched".to_vec()));
        }
        heal_once(&test, &good);
        test.memtable = Default::default();
        assert_eq!(compare(&test, &good), lost, "{family:?}");
    }
}

/// A replica stores a row without reading the one before.
#[test]
fn a_healed_row_that_only_the_memtable_has_keeps_its_elements() {
    let dir = tempfile::tempdir().unwrap();
    let (mut test, good) = (filled(&dir.path().join("db"), 0), filled(&dir.path().join("good"), 0));
    let (files, of) = (Repairs::of(&test.store), GENERATIONS[0]);
    let Cached::Found(long) = test.store.reader().view().row(of, b"long").unwrap() else { panic!() };
    test.delete(of, b"long");
    let key = crate::store::key::row_key(of, b"long");
    let range = LostRange { family: Family::Row, from: key.to_vec(), to: [&key[..], b"er"].concat() };
    let pin = test.store.pin(true);
    test.flush(4);
    Lost::from_iter([range.clone()]).write(files.open.db.path()).unwrap();
    drop((pin, files, test));
    let mut test = TestStore::open(&dir.path().join("db"));
    test.slots = GENERATIONS.map(slot_of).into();
    test.put(of, b"long", long);
    let copy = good.reader().with_snapshot(|view| RangeCopy::read(view, of, &range.entries(), 10_000));
    Repairs::of(&test.store).heal(&[(of, copy.unwrap())], [&test.reader(), &test.reader()]).unwrap();
    compact(&test.store);
    test.flush(4);
    heal(&test, &good);
    assert_eq!(compare(&test, &good), 0);
}

#[test]
fn a_store_opens_whole_whatever_is_flipped_in_the_properties_and_the_footer() {
    let dir = tempfile::tempdir().unwrap();
    let good = filled(&dir.path().join("good"), 0);
    compact_range(&good.store, Family::Row, None);
    let (_, (path, len)) = files_of(&good).pop().unwrap();
    let step = if std::env::var_os("HAYPILE_DAMAGES").is_some() { 1 } else { 37 };
    for from_end in (1..1300).step_by(step) {
        let copy = tempfile::tempdir().unwrap();
        let home = copy.path().join("db");
        Repairs::of(&good.store).open.link_to(&home).unwrap();
        let file = home.join(path.file_name().unwrap());
        fs::remove_file(&file).and_then(|()| fs::copy(&path, &file)).unwrap();
        flip(&file, len - from_end);
        assert_eq!(compare(&TestStore::open(&home), &good), 0, "{from_end}");
    }
}
