//! A node rewinds a slot's history, and receives versions again that it had before.

use super::OWN;
use super::machine::{Event, Machine, Plant};
use bytes::Bytes;
use haypile_base::config::Fsync;
use haypile_base::slot::{ShardId, Slot};
use haypile_base::value::Blob;
use haypile_engine::scheduler::messages::{Replicate, Replicated, ShardBatch};
use haypile_storage::binlog::Touch;
use haypile_storage::binlog::sim::SimDisk;
use haypile_storage::store::SharedMemory;
use haypile_storage::store::effects::{BodyWriter, Origin};
use haypile_storage::store::row::Version;
use haypile_storage::store::testing::compact;
use haypile_storage::store::tx::{Change, Effect};
use rand::SeedableRng;
use rand::rngs::StdRng;
use smallvec::{SmallVec, smallvec};

const SLOT: Slot = Slot(0);

struct Replica {
    machine: Machine,
    random: StdRng,
    answers: Vec<Replicated>,
}

impl Replica {
    fn start(plant: &Plant<'_>) -> Replica {
        let machine = plant.start(10_000_000).expect("the disk works");
        machine.set_replica(true);
        Replica { machine, random: StdRng::seed_from_u64(1), answers: Vec::new() }
    }

    fn turn(&mut self) {
        self.machine.now_ms += 10;
        for event in self.machine.turn(0, Vec::new(), &mut self.random).expect("the disk works") {
            if let Event::Replicated(what) = event {
                self.answers.push(what);
            }
        }
        self.machine.run_jobs(&mut self.random);
    }

    fn until(&mut self, holds: impl Fn(&Replica) -> bool) {
        for _ in 0..5_000 {
            if holds(self) {
                return;
            }
            self.turn();
        }
        panic!("it never comes about");
    }

    /// Returns the answers that come within two seconds.
    fn ask(&mut self, what: Replicate) -> Vec<Replicated> {
        self.machine.replicate(what);
        (0..200).for_each(|_| self.turn());
        std::mem::take(&mut self.answers)
    }

    fn flushed_upto(&self) -> u64 {
        self.machine.data().store.complete_lsn().expect("it can be read").unwrap_or(0)
    }

    fn flushed_elements(&self) -> usize {
        let (data, mut count) = (self.machine.data(), 0);
        let mut visit = |_: bool, _: &[u8], _: &[u8]| {
            count += 1;
            true
        };
        let (reader, generation) = (data.store.reader(), data.slots.get(OWN, SLOT).incarnation);
        reader.view().key_entries(generation, b"k", &mut visit).expect("it can be read");
        count
    }
}

/// A record that writes or deletes so many elements of one version, and no row.
fn elements(origin: Origin, index: u64, count: u32, value: Option<&'static [u8]>) -> ShardBatch {
    let one = |at: u32| {
        let (sub, value) = (SmallVec::from_slice(&at.to_be_bytes()), value.map(Bytes::from_static));
        let change = Change::Element { version: Version(1 << 16), sub, value };
        Effect { table: OWN, slot: SLOT, name: Blob::from("k"), change, existed: None }
    };
    let (effects, mut body) = ((0..count).map(one).collect::<Vec<_>>(), Vec::new());
    BodyWriter::new(&mut body, origin).effects(&effects);
    let touches = smallvec![Touch { table: OWN, slot: SLOT, index, term: 1 << 50 }];
    let (stream, body, operations) = (ShardId(0), Bytes::from(body), effects.len());
    ShardBatch { stream, lsn: index, touches, body, operations, elements: true, shared: false }
}

fn with_plant(test: impl FnOnce(&Plant<'_>)) {
    let memory = SharedMemory::new(1 << 20, 1).expect("RocksDB can be prepared");
    let dir = tempfile::tempdir().expect("there is a temporary directory");
    let (disk, fsync) = (SimDisk::new(1), Fsync::No);
    test(&Plant { disk, dir: dir.path(), memory: &memory, cores: 1, shards: 1, fsync });
}

#[test]
fn a_large_record_keeps_elements_whose_version_was_garbage_before_a_rewind() {
    with_plant(|plant| {
        let mut node = Replica::start(plant);
        // The garbage stays until the large record has come.
        let first = node.machine.data().store.pin(true);
        node.ask(Replicate::Append([elements(Origin::STRING, 1, 5, Some(b"old"))].into()));
        let uncompacted = node.machine.data().store.pin(true);
        // RocksDB rewrites a file of the last level once when no snapshot is older. Let that finish first.
        drop(first);
        compact(&node.machine.data().store);
        node.ask(Replicate::Rewind(elements(Origin::COPY, 0, 5, None)));
        let rewound = node.machine.log_ends()[0];
        let large = elements(Origin::STRING, 1, 30_000, Some(b"new"));
        node.machine.replicate(Replicate::Append([large].into()));
        node.until(|node| node.machine.data().applied_before.is_some());
        assert_eq!(node.flushed_elements(), 5, "only the first record is flushed at once");
        node.turn();
        node.machine.flush(0);
        node.until(|node| node.machine.recovery_from() > rewound);
        let flushed = node.flushed_elements();
        assert!((6..30_000).contains(&flushed), "{flushed}");
        drop(uncompacted);
        compact(&node.machine.data().store);
        assert_eq!(node.flushed_elements(), flushed);
    });
}

#[test]
fn a_record_for_a_slot_that_cannot_exist_is_not_logged() {
    with_plant(|plant| {
        let (mut node, mut body) = (Replica::start(plant), Vec::new());
        let change = Change::Element { version: Version(1 << 16), sub: SmallVec::new(), value: None };
        let effect =
            Effect { table: OWN, slot: Slot(u16::MAX), name: Blob::from("k"), change, existed: None };
        BodyWriter::new(&mut body, Origin::STRING).effects(&[effect]);
        let batch = ShardBatch { body: body.into(), ..elements(Origin::STRING, 1, 1, None) };
        let ends = node.machine.log_ends();
        assert!(matches!(node.ask(Replicate::Append([batch].into()))[..], [Replicated::Refused(_)]));
        assert_eq!(node.machine.log_ends(), ends);
    });
}

#[test]
fn a_start_knows_of_a_rewind_that_files_do_not_have() {
    with_plant(|plant| {
        let mut node = Replica::start(plant);
        node.ask(Replicate::Append([elements(Origin::STRING, 1, 5, Some(b"old"))].into()));
        node.ask(Replicate::Rewind(elements(Origin::COPY, 0, 5, None)));
        let rewound = node.machine.log_ends()[0];
        drop(node);
        assert_eq!(Replica::start(plant).machine.data().rewound, rewound);
    });
}

#[test]
fn a_rewind_that_waits_for_files_holds_up_nothing_and_ends_with_its_link() {
    with_plant(|plant| {
        let mut node = Replica::start(plant);
        for index in [1, 2] {
            node.ask(Replicate::Append([elements(Origin::STRING, index, 5, Some(b"old"))].into()));
        }
        let upto = node.machine.log_ends()[0];
        node.machine.stall_flushes(0, 4_500);
        assert!(node.ask(Replicate::LendFiled { upto }).is_empty());
        assert!(matches!(node.ask(Replicate::State)[..], [Replicated::State { .. }]));
        assert!(node.ask(Replicate::Abandon).is_empty());
        assert_eq!(node.flushed_upto(), upto);
        assert!(matches!(node.ask(Replicate::LendFiled { upto })[..], [Replicated::Lent(_)]));
    });
}
