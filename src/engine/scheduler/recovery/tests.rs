//! Tests of recovery. Those that simulate a power cut of an entire node are in `server/tests`.

use super::*;
use haypile_storage::binlog::{FrameMeta, RealDisk};
use haypile_storage::store::testing::{TestStore, frozen};
use haypile_storage::store::tx::{Change, Effect};
use haypile_storage::store::{Memtable, Row, SystemRows};

#[test]
fn a_cut_keeps_what_was_logged_between_the_frames_of_a_large_record() {
    let (other, lost) = (ShardId(1), Lsn(7));
    let commit_record =
        Txn::Whole { participants: vec![Participant { shard: other, number: 1, after: lost }] };
    for txn in [commit_record, Txn::Part { home: other, home_lsn: lost, number: 1 }] {
        let dir = tempfile::tempdir().expect("there is a temporary directory");
        let options = LogOptions {
            segment_bytes: 1 << 18,
            piece_bytes: 1 << 12,
            ..LogOptions::new(dir.path(), ShardId(0))
        };
        let open = |cut_before| {
            let mut replayed = Vec::new();
            let mut note = |record: &Record<'_>| {
                replayed.push(record.body.to_vec());
                Ok(())
            };
            let opened = binlog::open(Arc::new(RealDisk), options.clone(), Lsn::ZERO, cut_before, &mut note);
            (opened.expect("it is not damaged").writer, replayed)
        };
        let (mut log, _) = open(None);
        let group = log.begin_group(1, &[b"large"]);
        log.append(&FrameMeta::default(), 1, &[b"acknowledged"]);
        log.end_group(group, &FrameMeta { touches: &[], txn: Some(&txn) }, 1, &[b"end"]);
        log.write().expect("the disk has space");
        drop(log);
        let found = read_transactions(&RealDisk, &options, Lsn::ZERO.into(), 0).expect("it can be read");
        let ends = cut_what_depends_on_lost(&[found, LogTransactions { end: lost, ..Default::default() }]);
        assert_eq!(open(Some(ends[0])).1, [b"acknowledged"]);
        assert_eq!(open(None).1, [b"acknowledged"], "at the next start");
    }
}

/// This is the state that an earlier release left when a full disk had space again.
#[test]
fn a_replay_may_write_files_of_records_whose_rows_are_in_files_already() {
    let dir = tempfile::tempdir().expect("there is a temporary directory");
    let filled = TestStore::open(dir.path());
    let files = filled
        .store
        .flush_job(1, frozen(Memtable::default(), SystemRows::new(10, 0)))
        .run()
        .expect("the disk works");
    filled.store.ingest_job(files, Vec::new()).run().expect("the disk works");
    drop(filled);
    let store = TestStore::open(dir.path()).store;
    let budget = MemoryBudget::from_budget(64 << 20, 1, 1).unwrap();
    let mut data = data_from_files(store, 16, Vec::new(), &budget, 1 << 20).expect("it can be read");
    let lsns = |data: &Data| (data.store.persisted_lsn().unwrap(), data.store.complete_lsn().unwrap());
    assert_eq!(lsns(&data), (Some(10), Some(0)));
    for lsn in [3, 8, 12] {
        let (table, slot, name) = (TableId(0), Slot(1), Bytes::from_static(b"key"));
        let change = Change::Put(Row::string(Bytes::from_static(b"value")));
        data.show(&Effect { table, slot, name: name.into(), change, existed: None }, lsn, 1_000);
        let space = FlushSpace::new(dir.path().into(), 1 << 20, 1);
        write_replayed(&mut data, lsn, 0, &space).expect("the disk works");
        assert_eq!(lsns(&data), (Some(lsn.max(10)), Some(lsn)));
    }
}
