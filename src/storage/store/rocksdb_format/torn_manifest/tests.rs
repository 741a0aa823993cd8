//! Tests with MANIFESTs that RocksDB has written.

use super::*;
use crate::store::inspect::Inspected;
use crate::store::rocksdb_format::log::{HEADER_BYTES, LATER_RECORDS_MAX, SECTOR_BYTES};
use crate::store::row::Row;
use crate::store::testing::{TestStore, options, shared, slot_of};
use crate::store::{Generation, Store};
use std::path::PathBuf;
use tempfile::TempDir;

fn manifest(dir: &Path) -> PathBuf {
    manifest_path(dir).unwrap()
}

/// A store after two flushes, and the length of its MANIFEST before the second. The records hold the key's name.
fn flushed_twice(name_bytes: usize) -> (TempDir, usize) {
    let dir = TempDir::new().unwrap();
    let (mut store, mut before) = (TestStore::open(dir.path()), 0);
    // A compaction would write to the MANIFEST again, and delete the first file.
    store.reader().open.db.set_options(&[("disable_auto_compactions", "true")]).unwrap();
    store.slots.push(slot_of(Generation(1)));
    for lsn in [1, 2] {
        before = fs::read(manifest(dir.path())).unwrap().len();
        store.put(Generation(1), &vec![b'k'; name_bytes], Row::string("value"));
        store.flush(lsn);
    }
    (dir, before)
}

/// A copy of a store with a changed MANIFEST.
fn damaged(dir: &Path, change: impl FnOnce(&mut [u8])) -> TempDir {
    let copy = TempDir::new().unwrap();
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap).filter(|entry| entry.path().is_file()) {
        fs::copy(entry.path(), copy.path().join(entry.file_name())).unwrap();
    }
    let mut bytes = fs::read(manifest(dir)).unwrap();
    change(&mut bytes);
    fs::write(manifest(copy.path()), bytes).unwrap();
    copy
}

fn assert_refused_and_unchanged(dir: &Path) {
    let before = fs::read(manifest(dir)).unwrap();
    let error = Store::open(dir, &options(), &shared()).err().expect("it is damaged");
    assert!(error.to_string().contains("checksum mismatch"), "{error}");
    assert!(fs::read(manifest(dir)).unwrap() == before);
}

#[test]
fn a_store_opens_as_before_its_last_write_whichever_sector_of_that_is_lost() {
    for name_bytes in [1_000, 20_000] {
        let (dir, synced) = flushed_twice(name_bytes);
        let (length, mut refused_by_rocksdb) = (fs::read(manifest(dir.path())).unwrap().len(), 0);
        for sector in (synced - synced % SECTOR_BYTES..length).step_by(SECTOR_BYTES) {
            for end in [length.min(sector + SECTOR_BYTES), length] {
                let copy = damaged(dir.path(), |bytes| bytes[sector.max(synced)..end].fill(0));
                if let Err(error) = Inspected::open(copy.path()) {
                    assert!(error.to_string().contains("a start would cut"), "{error}");
                    refused_by_rocksdb += 1;
                }
                let is_changed =
                    fs::read(manifest(copy.path())).unwrap() != fs::read(manifest(dir.path())).unwrap();
                let lsn = TestStore::open(copy.path()).store.persisted_lsn().unwrap();
                assert_eq!(
                    lsn,
                    Some(if is_changed { 1 } else { 2 }),
                    "{sector}..{end} of {synced}..{length}"
                );
            }
        }
        assert!(refused_by_rocksdb > 0);
    }
}

#[test]
fn other_damage_is_not_taken_for_a_torn_tail() {
    let (dir, synced) = flushed_twice(2_000);
    let sector = (synced + HEADER_BYTES).next_multiple_of(SECTOR_BYTES);
    assert_refused_and_unchanged(damaged(dir.path(), |bytes| bytes[sector] ^= 1).path());

    let lose_sector = |bytes: &mut [u8]| bytes[sector..sector + SECTOR_BYTES].fill(0);
    let (with_later_writes, last_write) =
        (damaged(dir.path(), lose_sector), fs::read(manifest(dir.path())).unwrap().split_off(synced));
    let path = manifest(with_later_writes.path());
    fs::write(&path, [fs::read(&path).unwrap(), last_write.repeat(LATER_RECORDS_MAX + 1)].concat()).unwrap();
    assert_refused_and_unchanged(with_later_writes.path());

    let without_files = damaged(dir.path(), lose_sector);
    for path in fs::read_dir(without_files.path()).unwrap().map(|entry| entry.unwrap().path()) {
        if path.extension().is_some_and(|kind| kind == "sst") {
            fs::remove_file(path).unwrap();
        }
    }
    assert_refused_and_unchanged(without_files.path());
}
