//! Reads of what only the disk has: each core's disk ring waits for them together, and the pool takes what that cannot.

mod memcheck;

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use rustix::fs::{Advice, fadvise};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::Command;

const KEYS: u64 = 8_000;

/// All in one slot: a start reads the first block of each.
fn key(at: u64) -> String {
    format!("{{key}}:{at}")
}

fn value(at: u64) -> Vec<u8> {
    let mut random = fastrand::Rng::with_seed(at);
    std::iter::repeat_with(|| random.u8(..)).take(1_000).collect()
}

fn write(at: u64) -> Vec<Vec<u8>> {
    match at % 2 {
        0 => args!["SET", key(at), value(at)],
        _ => args!["HSET", "hash", format!("field:{at}"), value(at)],
    }
}

fn read(at: u64) -> Vec<Vec<u8>> {
    match at % 2 {
        0 => args!["GET", key(at)],
        _ => args!["HGET", "hash", format!("field:{at}")],
    }
}

/// A server that has ended, with everything in files.
fn filled(direct_reads: &str) -> Server {
    let mut server = Server::start(Options::shards(1).with(&["--direct-reads", direct_reads]));
    let mut client = server.client();
    for first in (0..KEYS).step_by(500) {
        client.must_all(&(first..first + 500).map(write).collect::<Vec<_>>());
    }
    server.terminate();
    server
}

pub fn sorted_files(server: &Server) -> Vec<PathBuf> {
    let all = fs::read_dir(server.data_dir().join("shard-000/db")).unwrap().map(|file| file.unwrap().path());
    all.filter(|path| path.extension().is_some_and(|end| end == "sst")).collect()
}

/// Starts it, with nothing of its files in the kernel's cache.
pub fn start_cold(server: &mut Server) -> Client {
    server.restart();
    // A compaction may have replaced some.
    for file in sorted_files(server).iter().flat_map(File::open) {
        fadvise(file, 0, None, Advice::DontNeed).unwrap();
    }
    server.client()
}

/// How much was asked of the disk ring, which is the only one with 32 entries. None: there is no such ring.
fn ring_entries(server: &Server) -> Option<u64> {
    let all = fs::read_dir(format!("/proc/{}/fdinfo", server.pid())).unwrap();
    let mut all = all.flat_map(|of| fs::read_to_string(of.unwrap().path()));
    let ring = all.find(|said| said.contains("SqMask:\t0x1f\n"))?;
    ring.lines().find_map(|line| line.strip_prefix("SqHead:")?.trim().parse().ok())
}

pub fn has_ring_and_disk(server: &Server) -> bool {
    const TMPFS: i64 = 0x0102_1994;
    let has_ring = server.client().ask("CONFIG GET io-backend").items()[1] != Value::bulk("epoll");
    let has_both = has_ring && rustix::fs::statfs(server.data_dir()).unwrap().f_type != TMPFS;
    if !has_both {
        haypile_tests::left_out("there is no io_uring or no disk");
    }
    has_both
}

/// Bytes that the server has got from the disk, and from no cache.
pub fn disk_bytes(server: &Server) -> u64 {
    let said = fs::read_to_string(format!("/proc/{}/io", server.pid())).unwrap();
    said.lines().find_map(|line| line.strip_prefix("read_bytes: ")?.parse().ok()).unwrap()
}

/// It would be right without the ring, too, only one after the other: if RocksDB did not call our `pread`.
#[test]
fn blocks_from_disk_come_through_the_ring() {
    let mut server = filled("auto");
    let mut client = start_cold(&mut server);
    if !has_ring_and_disk(&server) {
        return;
    }
    for at in (0..KEYS).step_by(41) {
        assert_eq!(client.must(&read(at)), Value::Bulk(value(at)));
    }
    let entries = ring_entries(&server);
    // Not all: a quick disk may have answered before the kernel says that a block is missing.
    assert!(entries > Some(10), "{entries:?}");
}

/// Four or eight values share a block.
#[test]
fn direct_reads_leave_no_block_in_a_cache() {
    let [cached, direct] = ["no", "yes"].map(|direct_reads| {
        let mut server = filled(direct_reads);
        let mut client = start_cold(&mut server);
        let before = disk_bytes(&server);
        for at in 0..KEYS / 4 {
            assert_eq!(client.must(&read(at)), Value::Bulk(value(at)));
        }
        has_ring_and_disk(&server).then(|| disk_bytes(&server) - before)
    });
    // Some file systems do not count.
    if let (Some(cached @ 1..), Some(direct)) = (cached, direct) {
        assert!(direct > KEYS / 4 * 4096 && direct > cached, "{direct} beside {cached}");
    }
}

#[test]
fn more_reads_than_the_ring_takes_are_all_answered_in_order() {
    ["auto", "yes"].into_iter().for_each(read_all_at_once);
}

fn read_all_at_once(direct_reads: &str) {
    let mut server = filled(direct_reads);
    start_cold(&mut server);
    std::thread::scope(|scope| {
        for first in 0..8 {
            let mut client = server.client();
            scope.spawn(move || {
                let keys: Vec<u64> = (first..KEYS).step_by(8).map(|at| at * 37 % KEYS).collect();
                let replies = client.must_all(&keys.iter().copied().map(read).collect::<Vec<_>>());
                assert!(keys.iter().zip(&replies).all(|(at, reply)| *reply == Value::Bulk(value(*at))));
            });
        }
    });
    assert!(server.client().info("cold_reads") > KEYS / 20);
    server.terminate();
}

#[test]
fn a_damaged_block_is_an_error_for_its_keys_alone() {
    ["auto", "yes"].into_iter().for_each(read_a_damaged_block);
}

fn read_a_damaged_block(direct_reads: &str) {
    // A start reads the slot's first block in each file. Names sort as text, so this one is far from the ends
    // of its file, wherever a flush has come between the writes.
    const DAMAGED: u64 = 750;
    let mut server = filled(direct_reads);
    let sought = value(DAMAGED);
    for path in sorted_files(&server) {
        let bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(64).position(|bytes| *bytes == sought[500..564]) {
            File::options().write(true).open(path).unwrap().write_all_at(&[!bytes[at]], at as u64).unwrap();
        }
    }
    let mut client = start_cold(&mut server);
    // The first direct read of a file is always left to RocksDB.
    for other in [600, 620, 640] {
        assert_eq!(client.must(&read(other)), Value::Bulk(value(other)));
        let said = client.must(&read(DAMAGED)).error_text();
        assert!(said.contains("checksum"), "{said}");
    }
}

/// As in a container without a volume.
#[test]
fn on_overlayfs_reads_use_a_warm_cache() {
    let (mut server, layers) = (filled("auto"), tempfile::tempdir().unwrap());
    let (data, work) = (server.data_dir(), layers.path().display());
    ["lower", "work"].iter().for_each(|name| fs::create_dir(layers.path().join(name)).unwrap());
    let mount = format!(
        "mount -t overlay overlay -o lowerdir={work}/lower,upperdir={0},workdir={work}/work {0}",
        data.display()
    );
    if !Command::new("unshare").args(["-m", "sh", "-c", &mount]).status().is_ok_and(|status| status.success())
    {
        haypile_tests::left_out("overlayfs cannot be mounted");
        return;
    }
    server.options.under =
        ["unshare", "-m", "sh", "-c", &format!("{mount} && exec \"$@\""), "sh"].map(Into::into).into();
    let mut client = start_cold(&mut server);
    if !has_ring_and_disk(&server) {
        return;
    }
    sorted_files(&server).iter().for_each(|file| drop(fs::read(file)));
    let before = (disk_bytes(&server), ring_entries(&server).unwrap_or(0));
    // The ring judges the cache once a second.
    for some in Vec::from_iter(0..KEYS).chunks(KEYS as usize / 20) {
        client.must_all(&some.iter().map(|at| read(at * 7_919 % KEYS)).collect::<Vec<_>>());
        std::thread::sleep(std::time::Duration::from_millis(100));
    }
    let (bytes, entries) = (disk_bytes(&server) - before.0, ring_entries(&server).unwrap_or(0) - before.1);
    assert!(bytes < 1 << 20 && entries < KEYS / 20, "{bytes} bytes from the disk, {entries} requests");

    server.terminate();
    let mut client = start_cold(&mut server);
    (0..200).for_each(|at| assert_eq!(client.must(&read(at * 37)), Value::Bulk(value(at * 37))));
    assert!(ring_entries(&server).is_none_or(|entries| entries > 10), "the core has waited for the disk");
}
