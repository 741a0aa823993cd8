//! Damages the data files of a node, and asks it what it has found.

use crate::harness::{Server, Value};
use crate::nodes::eventually;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The data files of all shards, the largest first.
pub fn data_files(server: &Server) -> Vec<PathBuf> {
    let shards = fs::read_dir(server.data_dir()).unwrap().flatten();
    let files = shards.filter_map(|shard| fs::read_dir(shard.path().join("db")).ok()).flatten().flatten();
    let mut files: Vec<_> =
        files.filter_map(|file| Some((file.metadata().ok()?.len(), file.path()))).collect();
    files.retain(|(_, path)| path.extension().is_some_and(|kind| kind == "sst"));
    files.sort();
    files.into_iter().rev().map(|(_, path)| path).collect()
}

pub fn flip_bit(path: &Path, offset: u64) {
    let (file, mut byte) = (File::options().read(true).write(true).open(path).unwrap(), [0]);
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 0x10], offset).unwrap();
    file.sync_all().unwrap();
}

/// Flips a bit wherever a data file has these bytes, which must not compress. Returns in how many files.
pub fn flip_in(server: &Server, bytes: &[u8]) -> usize {
    let flip = |path: &PathBuf| {
        let at = fs::read(path).ok()?.windows(bytes.len()).position(|found| found == bytes)?;
        flip_bit(path, at as u64);
        Some(())
    };
    data_files(server).iter().filter_map(flip).count()
}

/// Bytes that do not compress.
pub fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    fastrand::Rng::with_seed(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15)).fill(&mut bytes);
    bytes
}

/// The reply to HAYPILE-DAMAGE STATUS.
pub fn status(server: &Server) -> serde_json::Value {
    serde_json::from_slice(server.client().ask("HAYPILE-DAMAGE STATUS").bytes().expect("a text")).unwrap()
}

/// Runs a scrub to its end.
pub fn scrub(server: &Server) {
    assert_eq!(server.client().ask("HAYPILE-DAMAGE SCRUB"), Value::ok());
    eventually("the scrub has ended", || status(server)["is_scrubbing"] == false);
}

/// Waits until the node has found damage, and none is left.
pub fn wait_until_healed(server: &Server) {
    eventually("the damage is healed", || {
        let now = status(server);
        now["damaged_files"] != 0 && now["unreplaced_files"] == 0 && now["damaged_slots"] == 0
    });
}
