//! A node becomes a replica while clients write.

use super::OWN;
use super::machine::{Event, Machine, Plant, Request};
use bytes::Bytes;
use haypile_base::config::Fsync;
use haypile_base::error::ClientError;
use haypile_base::limits::{ARGS_PER_TURN_MAX, COMMIT_OPS_MAX};
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{ShardId, Slot};
use haypile_base::value::Blob;
use haypile_engine::scheduler::incomplete::Incomplete;
use haypile_engine::scheduler::messages::{Replicate, Replicated, ShardBatch};
use haypile_storage::binlog::Touch;
use haypile_storage::binlog::sim::SimDisk;
use haypile_storage::store::effects::{BodyWriter, Origin};
use haypile_storage::store::tx::{Change, Effect};
use haypile_storage::store::{Row, SharedMemory};
use rand::SeedableRng;
use rand::rngs::StdRng;

const FIELDS: usize = 2_500;

struct Node {
    machine: Machine,
    random: StdRng,
}

impl Node {
    /// Sends a command, and runs turns until it is answered. The node becomes a replica before the turn `replica_at`.
    fn ask(&mut self, words: Vec<Vec<u8>>, replica_at: Option<usize>) -> Reply {
        let (mut requests, mut ends) = (vec![(1, 1, Request::Command { table: OWN, words })], None);
        for turn in 0.. {
            assert!(turn < 5_000, "it is never answered");
            if replica_at == Some(turn) {
                self.machine.set_replica(true);
            }
            self.machine.now_ms += 10;
            let events = self.machine.turn(0, std::mem::take(&mut requests), &mut self.random);
            self.machine.run_jobs(&mut self.random);
            if replica_at.is_some_and(|at| at <= turn) {
                // From then on only the primary writes here.
                let now = self.machine.log_ends();
                assert_eq!(ends.get_or_insert_with(|| now.clone()), &now);
            }
            for event in events.expect("the disk works") {
                if let Event::Replied(_, reply) = event {
                    return reply;
                }
            }
        }
        unreachable!("it returns or panics")
    }
}

#[test]
fn a_large_write_that_is_not_logged_when_the_node_becomes_a_replica_is_refused() {
    let memory = SharedMemory::new(1 << 20, 1).expect("RocksDB can be prepared");
    let dir = tempfile::tempdir().expect("there is a temporary directory");
    let (disk, fsync) = (SimDisk::new(1), Fsync::No);
    let plant = Plant { disk, dir: dir.path(), memory: &memory, cores: 1, shards: 1, fsync };
    let machine = plant.start(10_000_000).expect("the disk works");
    let mut node = Node { machine, random: StdRng::seed_from_u64(1) };
    let (mut done, mut refused, value) = (0, 0, vec![b'x'; 400]);
    for turn in 1..25 {
        let name = format!("hash{turn}").into_bytes();
        let mut words = vec![b"HSET".to_vec(), name.clone()];
        (0..FIELDS).for_each(|field| words.extend([field.to_string().into_bytes(), value.clone()]));
        let reply = node.ask(words, Some(turn));
        node.machine.set_replica(false);
        let len = node.ask(vec![b"HLEN".to_vec(), name], None);
        match reply {
            Reply::Int(_) => done += usize::from(len == Reply::Int(FIELDS as i64)),
            reply => {
                assert_eq!((reply, len), (ClientError::READONLY.into(), Reply::Int(0)));
                refused += 1;
            }
        }
    }
    assert_eq!(done + refused, 24, "none is done in part");
    assert!(done > 0 && refused > 2, "{done} done, {refused} refused");
}

/// The machine admits every command, as a core does that has not heard of the full sync yet.
#[test]
fn a_read_that_was_admitted_before_a_full_sync_gets_none_of_its_data() {
    for shards in [1, 4] {
        let memory = SharedMemory::new(1 << 20, 1).expect("RocksDB can be prepared");
        let dir = tempfile::tempdir().expect("there is a temporary directory");
        let (disk, fsync) = (SimDisk::new(1), Fsync::No);
        let plant = Plant { disk, dir: dir.path(), memory: &memory, cores: 1, shards, fsync };
        let machine = plant.start(10_000_000).expect("the disk works");
        let mut node = Node { machine, random: StdRng::seed_from_u64(1) };
        node.machine.set_replica(true);
        for keys in [12, 2 * ARGS_PER_TURN_MAX] {
            let names = (0..keys).map(|key| key.to_string().into_bytes());
            let words: Vec<_> = [b"EXISTS".to_vec()].into_iter().chain(names).collect();
            node.machine.set_incomplete(Incomplete::Node);
            assert_eq!(node.ask(words.clone(), None), ClientError::INCOMPLETE.into());
            node.machine.set_incomplete(Incomplete::Nothing);
            assert_eq!(node.ask(words, None), Reply::Int(0));
        }
    }
}

/// Otherwise it would be in the log, and no start could replay it.
#[test]
fn a_large_record_of_the_primary_that_makes_no_sense_is_refused() {
    let memory = SharedMemory::new(1 << 20, 1).expect("RocksDB can be prepared");
    let dir = tempfile::tempdir().expect("there is a temporary directory");
    let (disk, fsync) = (SimDisk::new(1), Fsync::No);
    let plant = Plant { disk, dir: dir.path(), memory: &memory, cores: 1, shards: 1, fsync };
    let (mut machine, random) =
        (plant.start(10_000_000).expect("the disk works"), &mut StdRng::seed_from_u64(1));
    machine.set_replica(true);
    let (table, slot, operations) = (OWN, Slot(0), COMMIT_OPS_MAX + 1);
    let put = |_| {
        let change = Change::Put(Row::string(Bytes::from_static(b"value")));
        Effect { table, slot, name: Blob::from("k"), change, existed: None }
    };
    let effects: Vec<Effect> = (0..operations).map(put).collect();
    let mut sound = Vec::new();
    BodyWriter::new(&mut sound, Origin::STRING).effects(&effects);
    let mut damaged = sound.clone();
    // The format of the first row, behind the body's head, the operation, its key and the row's length.
    damaged[2 + 3 + 2 + 1] = 0xff;
    for (body, is_sound) in [(damaged, false), (sound, true)] {
        let touches = [Touch { table, slot, index: 1, term: 1 << 50 }].into_iter().collect();
        let (stream, body) = (ShardId(0), Bytes::from(body));
        let batch = ShardBatch { stream, lsn: 5, touches, body, operations, elements: false, shared: true };
        let ends = machine.log_ends();
        // After it has refused a record, the node accepts nothing more from that link.
        machine.replicate(Replicate::Abandon);
        machine.replicate(Replicate::Append([batch].into()));
        let mut answers = Vec::new();
        for _ in 0..200 {
            machine.now_ms += 10;
            let events = machine.turn(0, Vec::new(), random).expect("the disk works");
            machine.run_jobs(random);
            answers.extend(events.into_iter().filter_map(|event| match event {
                Event::Replicated(what) => Some(what),
                _ => None,
            }));
        }
        match &answers[..] {
            [Replicated::Appended { lsn: 5, .. }] => assert!(is_sound),
            [Replicated::Refused(_)] => assert!(!is_sound && machine.log_ends() == ends),
            _ => panic!("one answer, not {}", answers.len()),
        }
    }
}
