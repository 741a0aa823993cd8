//! A node starts while an import holds its expiry back, and the import never returns.

use super::OWN;
use super::machine::{Plant, Request};
use haypile_base::config::Fsync;
use haypile_base::limits::EXPIRE_LIMIT_LASTS_MS;
use haypile_storage::binlog::sim::SimDisk;
use haypile_storage::store::SharedMemory;
use rand::SeedableRng;
use rand::rngs::StdRng;

#[test]
fn a_start_holds_the_expiry_back_for_a_while_and_the_next_one_does_not() {
    let memory = SharedMemory::new(1 << 20, 1).expect("RocksDB can be prepared");
    let dir = tempfile::tempdir().expect("there is a temporary directory");
    let held = dir.path().join("expiry-held");
    std::fs::write(&held, "").expect("it is writable");
    let (disk, fsync) = (SimDisk::new(1), Fsync::No);
    let plant = Plant { disk, dir: dir.path(), memory: &memory, cores: 1, shards: 1, fsync };
    let (mut machine, random) =
        (plant.start(10_000_000).expect("the disk works"), &mut StdRng::seed_from_u64(1));
    let words = ["SET", "k", "v", "PX", "10"].map(|word| word.as_bytes().to_vec()).to_vec();
    let mut requests = vec![(1, 1, Request::Command { table: OWN, words })];
    for (later_ms, expired) in [(0, 0), (EXPIRE_LIMIT_LASTS_MS, 1)] {
        machine.now_ms += later_ms;
        for _ in 0..200 {
            machine.now_ms += 100;
            machine.turn(0, std::mem::take(&mut requests), random).expect("the disk works");
            machine.run_jobs(random);
        }
        assert_eq!((machine.expired_keys(), held.exists()), (expired, expired == 0));
    }
}
