//! Damages the data files of a node, and asks it what it has found.

use crate::harness::{Server, Value};
use crate::nodes::eventually;
use std::fs::{self, File};
use std::io::{ErrorKind, Read};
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

/// Flips a bit at the offset that `place` finds in the content of a file. False if it finds none, or if a compaction has
/// deleted the file.
pub fn flip_found(path: &Path, place: impl Fn(&[u8]) -> Option<u64>) -> bool {
    let opened = File::options().read(true).write(true).open(path);
    if opened.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
        return false;
    }
    let (mut file, mut content) = (opened.unwrap(), Vec::new());
    file.read_to_end(&mut content).unwrap();
    let Some(offset) = place(&content) else { return false };
    file.write_all_at(&[content[offset as usize] ^ 0x10], offset).unwrap();
    file.sync_all().unwrap();
    true
}

/// Waits until no compaction runs. A start often begins one, which replaces the files that the node has stopped with.
pub fn await_no_compaction(server: &Server) {
    eventually("no compaction runs", || server.client().info_text().contains("is_compact:No"));
}

/// Flips a bit wherever a data file has these bytes, which must not compress. Returns in how many files.
pub fn flip_in(server: &Server, bytes: &[u8]) -> usize {
    let place = |file: &[u8]| file.windows(bytes.len()).position(|found| found == bytes).map(|at| at as u64);
    let flip = |files: &[PathBuf]| files.iter().filter(|path| flip_found(path, place)).count();
    if !server.answers() {
        return flip(&data_files(server));
    }
    // A compaction that has read the block before the flip writes it to a new file intact, so that one needs a flip too.
    let mut flipped = 0;
    eventually("the damaged files stay", || {
        await_no_compaction(server);
        let files = data_files(server);
        flipped += flip(&files);
        await_no_compaction(server);
        data_files(server) == files
    });
    flipped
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
