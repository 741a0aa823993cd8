//! Reads of what only the disk has: each core's disk ring waits for them together, and the pool takes what that cannot.

mod harness;

use harness::{Client, Options, Server, Value};
use rustix::fs::{Advice, fadvise};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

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
fn filled() -> Server {
    let mut server = Server::start(Options::shards(1));
    let mut client = server.client();
    for first in (0..KEYS).step_by(500) {
        client.must_all(&(first..first + 500).map(write).collect::<Vec<_>>());
    }
    server.terminate();
    server
}

fn sorted_files(server: &Server) -> Vec<PathBuf> {
    let all = fs::read_dir(server.data_dir().join("shard-000/db")).unwrap().map(|file| file.unwrap().path());
    all.filter(|path| path.extension().is_some_and(|end| end == "sst")).collect()
}

/// Starts it, with nothing of its files in the kernel's cache.
fn start_cold(server: &mut Server) -> Client {
    server.restart();
    // A compaction may have replaced some.
    for file in sorted_files(server).iter().flat_map(File::open) {
        fadvise(file, 0, None, Advice::DontNeed).unwrap();
    }
    server.client()
}

/// How much was asked of the disk ring, which is the only one with sixteen entries. None: there is no such ring.
fn ring_entries(server: &Server) -> Option<u64> {
    let all = fs::read_dir(format!("/proc/{}/fdinfo", server.pid())).unwrap();
    let mut all = all.flat_map(|of| fs::read_to_string(of.unwrap().path()));
    let ring = all.find(|said| said.contains("SqMask:\t0xf\n"))?;
    ring.lines().find_map(|line| line.strip_prefix("SqHead:")?.trim().parse().ok())
}

/// It would be right without the ring, too, only one after the other: if RocksDB did not call our `pread`.
#[test]
fn blocks_from_disk_come_through_the_ring() {
    const TMPFS: i64 = 0x0102_1994;
    let mut server = filled();
    let mut client = start_cold(&mut server);
    let has_ring = client.ask("CONFIG GET io-backend").items()[1] != Value::bulk("epoll");
    if !has_ring || rustix::fs::statfs(server.data_dir()).unwrap().f_type == TMPFS {
        return println!("skipped: there is no io_uring or no disk");
    }
    for at in (0..KEYS).step_by(41) {
        assert_eq!(client.must(&read(at)), Value::Bulk(value(at)));
    }
    let entries = ring_entries(&server);
    // Not all: a quick disk may have answered before the kernel says that a block is missing.
    assert!(entries > Some(10), "{entries:?}");
}

#[test]
fn more_reads_than_the_ring_takes_are_all_answered_in_order() {
    let mut server = filled();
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
    let mut server = filled();
    let sought = value(KEYS / 2);
    for path in sorted_files(&server) {
        let bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(64).position(|bytes| *bytes == sought[500..564]) {
            File::options().write(true).open(path).unwrap().write_all_at(&[!bytes[at]], at as u64).unwrap();
        }
    }
    let mut client = start_cold(&mut server);
    let said = client.must(&read(KEYS / 2)).error_text();
    assert!(said.contains("checksum"), "{said}");
    assert_eq!(client.must(&read(0)), Value::Bulk(value(0)));
}
