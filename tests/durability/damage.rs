//! Damaged files: a start is refused with the place of the damage, or cuts off what was never durable.
//! Replicas copy what cannot be read.

mod logs;
mod stores;

use haypile_tests::args;
use haypile_tests::harness::{Options, Server, Value, installed};
use haypile_tests::nodes::{assert_same, eventually, pk, replicate};
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;

const KEYS: usize = 400;
const SEGMENT_HEADER_BYTES: usize = 4096;

fn value(at: usize) -> String {
    format!("value-number-{at:06}-end")
}

/// A new shard flushes soon after its first write. On a busy machine that flush could otherwise take in the records that a
/// test damages, and a start would rightly not need them.
fn await_first_flush(server: &Server) {
    let mut client = server.client();
    assert_eq!(client.ask("SET key:0 first"), Value::ok());
    client.wait_for_first_flush();
}

/// A log of one shard with `KEYS` keys; the first half was durable when the second half was written.
fn written_log(extra: &[&str]) -> Server {
    let server = Server::start(Options::shards(1).with(extra));
    await_first_flush(&server);
    let mut client = server.client();
    for at in 0..KEYS {
        if at == KEYS / 2 {
            // The frames written after this record that the earlier ones are durable.
            client.wait_until_durable();
        }
        assert_eq!(client.ask(&format!("SET key:{at} {}", value(at))), Value::ok());
    }
    server
}

fn check_keys(server: &Server, count: usize) {
    let mut client = server.client();
    for at in 0..count {
        assert_eq!(client.ask(&format!("GET key:{at}")), Value::bulk(value(at)), "{at}");
    }
    assert_eq!(client.ask("DBSIZE"), Value::Int(count as i64));
}

/// The segments of shard 0, oldest first.
fn segments(server: &Server) -> Vec<PathBuf> {
    let dir = server.data_dir().join("shard-000/log");
    let entries = fs::read_dir(&dir).expect("a shard has a log");
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.expect("it can be listed").path()).collect();
    paths.retain(|path| !path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("spare")));
    paths.sort();
    paths
}

/// Inverts the bits of `len` bytes; a second call restores them.
fn flip(path: &Path, offset: usize, len: usize) {
    let mut bytes = fs::read(path).expect("the segment can be read")[offset..offset + len].to_vec();
    bytes.iter_mut().for_each(|byte| *byte ^= 0xff);
    let file = fs::OpenOptions::new().write(true).open(path).expect("the segment can be opened");
    file.write_all_at(&bytes, offset as u64).expect("the segment can be written");
}

fn place_of(path: &Path, text: &str) -> usize {
    let bytes = fs::read(path).expect("the segment can be read");
    let found = bytes.windows(text.len()).position(|window| window == text.as_bytes());
    found.unwrap_or_else(|| panic!("{text} is not in {}", path.display()))
}

/// The start must be refused, name the file and an offset, and change nothing: after the damage is repaired,
/// all data is there.
fn refused_for_damage(server: &mut Server, path: &Path, offset: usize, len: usize) {
    flip(path, offset, len);
    for _again in 0..2 {
        let said = server.refused_restart();
        assert!(said.contains(&*path.to_string_lossy()), "the file is not named: {said}");
        assert!(said.contains("offset") && said.contains("damaged"), "{said}");
    }
    flip(path, offset, len);
    server.restart();
    check_keys(server, KEYS);
}

#[test]
fn a_damaged_segment_is_refused_with_its_place() {
    for (place, half_header) in [("head", false), ("head", true), ("middle", false)] {
        let mut server = written_log(&[]);
        server.kill9();
        let path = segments(&server).remove(0);
        let (offset, len) = match (place, half_header) {
            ("head", true) => (16, 8),
            ("head", false) => (0, SEGMENT_HEADER_BYTES),
            _ => (place_of(&path, &value(KEYS / 4)), 1),
        };
        refused_for_damage(&mut server, &path, offset, len);
    }
}

/// No frame after the last one records that it was durable, so it is cut off, and the server logs that.
#[test]
fn a_torn_tail_is_cut_and_the_server_starts() {
    let mut server = written_log(&[]);
    server.kill9();
    let path = segments(&server).remove(0);
    flip(&path, place_of(&path, &value(KEYS - 1)), 1);
    server.restart();
    check_keys(&server, KEYS - 1);
    let said = server.log_tail();
    assert!(said.contains("torn tail") && said.contains(&*path.to_string_lossy()), "{said}");
    // What is written after the cut must survive another crash.
    assert_eq!(server.client().ask(&format!("SET key:{} {}", KEYS - 1, value(KEYS - 1))), Value::ok());
    server.kill9();
    server.restart();
    check_keys(&server, KEYS);
}

#[test]
fn a_missing_segment_is_refused() {
    for missing in [0, 1] {
        let mut server = Server::start(Options::shards(1).with(&["--binlog-segment-bytes", "1MiB"]));
        let mut client = server.client();
        await_first_flush(&server);
        let filler = vec![b'f'; 10_000];
        // Written twice, so that segments follow the missing one, and record that it was durable: otherwise the log
        // looks like one that ends earlier.
        for _again in 0..2 {
            for at in 0..KEYS {
                assert_eq!(client.must(&args!["SET", format!("key:{at}"), filler]), Value::ok());
            }
            client.wait_until_durable();
        }
        server.kill9();
        assert!(segments(&server).len() > missing + 2, "several segments");
        let path = segments(&server).remove(missing);
        let aside = server.data_dir().join("aside");
        fs::rename(&path, &aside).expect("the same file system");
        let said = server.refused_restart();
        assert!(said.contains("shard-000/log") && said.contains("offset"), "{said}");
        fs::rename(&aside, &path).expect("the same file system");
        server.restart();
        let mut client = server.client();
        for at in 0..KEYS {
            assert_eq!(client.ask(&format!("STRLEN key:{at}")), Value::Int(10_000), "{at}");
        }
    }
}

/// Damages the segment to which a running server writes.
fn damage_newest(server: &Server) -> PathBuf {
    let path = segments(server).pop().expect("a log has a segment");
    flip(&path, place_of(&path, &value(KEYS / 4)), 1);
    path
}

/// How often the server has told that a replica could not be sent a part of the log.
fn told(server: &Server) -> usize {
    server.log_tail().matches("a log cannot be read to its end").count()
}

#[test]
fn a_replica_copies_what_the_newest_segment_has_lost_and_then_follows() {
    let primary = written_log(&[]);
    let mut replica = Server::start(Options::shards(1));
    replicate(&replica, &primary);
    assert_same(&replica, &primary);
    replica.kill9();
    let path = damage_newest(&primary);
    let mut client = primary.client();
    assert_eq!(client.ask("MSET key:1 changed new 1"), Value::ok());
    replica.restart();
    replicate(&replica, &primary);
    assert_same(&replica, &primary);
    for at in 0..3 {
        assert_eq!(client.ask(&format!("SET later {at}")), Value::ok());
        assert_same(&replica, &primary);
    }
    let said = primary.log_tail();
    assert!(told(&primary) == 1 && said.contains(&*path.to_string_lossy()), "{said}");
}

#[test]
fn slots_leave_a_shard_with_a_damaged_segment_at_the_second_attempt() {
    let mut server = written_log(&[]);
    server.terminate();
    server.options.shards = 2;
    server.restart();
    // Into the segment that this start has begun.
    let again = format!("SET key:{} {}", KEYS / 4, value(KEYS / 4));
    assert_eq!(server.client().ask(&again), Value::ok());
    // Damage in the last page would be mended by the next write.
    assert_eq!(server.client().ask(&format!("SET filler {}", ".".repeat(4096))), Value::ok());
    assert_eq!(server.client().ask("DEL filler"), Value::Int(1));
    damage_newest(&server);
    eventually("the start has cleaned up", || pk(server.address(), "MOVESLOT 0 0") == "OK");
    let moved = AtomicBool::new(false);
    let said = thread::scope(|scope| {
        scope.spawn(|| {
            let mut client = server.client();
            while !moved.load(Relaxed) {
                assert!(client.ask("INCR count").int().is_some());
            }
        });
        eventually("the writer has begun", || server.client().ask("EXISTS count") == Value::Int(1));
        let move_slots = || pk(server.address(), "MOVESLOT 0-511 1");
        let said = [move_slots(), move_slots()];
        moved.store(true, Relaxed);
        said
    });
    assert!(said[0].contains("reading the log failed") && said[1] == "OK", "{said:?}");
    assert_eq!(told(&server), 1, "{}", server.log_tail());
    assert_eq!(server.client().ask("DEL count"), Value::Int(1));
    check_keys(&server, KEYS);
}

#[test]
fn a_redis_is_copied_to_once_more_and_then_follows() {
    if !installed("redis-server") {
        return;
    }
    let primary = written_log(&[]);
    damage_newest(&primary);
    let redis = Server::start(Options::redis().with(&["--appendonly", "no"]));
    redis.client().must(&args!["REPLICAOF", "127.0.0.1", primary.port().to_string()]);
    let mut client = primary.client();
    for at in 0..4 {
        assert_eq!(client.ask(&format!("SET later {at}")), Value::ok());
        eventually("it has it", || redis.client().ask("GET later") == Value::bulk(at.to_string()));
    }
    assert_eq!((client.info("sync_full"), told(&primary)), (2, 1), "{}", primary.log_tail());
}

/// Any record so far may have been split, so a replica that took it from the log could show a command in part.
#[test]
fn a_damaged_list_of_split_records_is_replaced_and_replicas_that_lag_copy() {
    const DAMAGED: &str = "format = 1\nlast = [[0,";
    let (mut primary, mut replica) = (Server::start(Options::shards(2)), Server::start(Options::shards(2)));
    let set = |primary: &Server, value: &str| {
        assert_eq!(primary.client().ask(&format!("MSET a {value} b {value}")), Value::ok());
    };
    let copies = |primary: &Server| primary.log_tail_of(1 << 20).matches("it must copy slots").count();
    replicate(&replica, &primary);
    set(&primary, "first");
    assert_same(&replica, &primary);
    replica.terminate();
    set(&primary, "missed");
    primary.terminate();
    let file = primary.data_dir().join("split-records");
    fs::write(&file, DAMAGED).unwrap();
    primary.restart();
    eventually("the file is replaced", || fs::read_to_string(&file).unwrap() != DAMAGED);
    // The next start has only the new file to go by.
    primary.terminate();
    primary.restart();
    assert_eq!(copies(&primary), 0, "{}", primary.log_tail());
    replica.restart();
    assert_same(&replica, &primary);
    let copied = copies(&primary);
    assert!(copied > 0, "{}", primary.log_tail());
    // Later records come from the log again.
    replica.terminate();
    set(&primary, "later");
    replica.restart();
    assert_same(&replica, &primary);
    assert_eq!(copies(&primary), copied, "{}", primary.log_tail());
}
