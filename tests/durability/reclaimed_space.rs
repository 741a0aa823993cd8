//! The space of large collections is freed after they were deleted, in whichever of RocksDB's files they are,
//! and without a command that reads their elements.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value, haypile_binary};
use haypile_tests::nodes::{caught_up, eventually, is_up, replicate};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const ELEMENTS: usize = 30_000;
const BATCH: usize = 1_000;
/// All in one slot, whose elements are counted.
const NAMES: [&str; 6] = ["m1{x}", "m2{x}", "m3{x}", "m4{x}", "m5{x}", "m6{x}"];

fn fill(client: &mut Client, command: &str, key: &str, element: impl Fn(usize) -> Vec<Vec<u8>>) {
    for from in (0..ELEMENTS).step_by(BATCH) {
        let mut args = args![command, key];
        args.extend((from..from + BATCH).flat_map(&element));
        let reply = client.must(&args);
        assert!(reply.int().is_some(), "{command}: {}", reply.error_text());
    }
}

fn fill_stream(client: &mut Client, key: &str) {
    for from in (0..ELEMENTS).step_by(BATCH) {
        let adds: Vec<Vec<Vec<u8>>> =
            (from..from + BATCH).map(|at| args!["XADD", key, format!("{}-0", at + 1), "f", "v"]).collect();
        client.must_all(&adds).iter().for_each(|reply| assert!(reply.bytes().is_some()));
    }
}

/// Number of elements in the files of a stopped server.
fn elements_in_files(server: &Server) -> u64 {
    let done = Command::new(haypile_binary()).arg("check").arg(server.data_dir()).arg("--slots").output();
    let text = String::from_utf8(done.expect("it runs").stdout).expect("it is text");
    assert!(text.contains("nothing is wrong"), "{text}");
    let line =
        text.lines().find(|line| line.trim_start().starts_with("table 0 slot ")).expect("one slot is used");
    let words: Vec<&str> = line.split_whitespace().collect();
    let at = words.iter().position(|word| *word == "elements,").expect("it counts elements");
    words[at - 1].parse().unwrap_or_else(|_| panic!("{line}"))
}

/// Waits at most so many seconds.
#[track_caller]
fn wait_until(client: &mut Client, seconds: u64, holds: impl Fn(&mut Client) -> bool) {
    let deadline = Instant::now() + Duration::from_secs(seconds);
    while !holds(client) {
        assert!(Instant::now() < deadline, "{}", client.info_text());
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// A name that cannot be compressed.
fn session_name(session: usize) -> String {
    format!("{:032x}", (session as u128 + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15_F39C_C060_5CED_C835))
}

/// A client whose reply to HGETALL has begun, and which reads none of it. The hash must be larger than the buffers between
/// server and client.
fn slow_reader(server: &Server, key: &str) -> Client {
    let mut slow = server.client();
    slow.send(&args!["HGETALL", key]).expect("it is connected");
    assert_eq!(slow.tcp().peek(&mut [0]).expect("the reply begins"), 1);
    slow
}

/// Reads the rest of an HGETALL whose client has waited, and whose hash is gone.
fn assert_is_whole(slow: &mut Client, value: &[u8]) {
    let Value::Array(all) = slow.read().expect("the reply goes on") else {
        panic!("fields with their values")
    };
    assert_eq!(all.len(), 2 * ELEMENTS);
    let whole = all.chunks(2).filter(|field| field[1].bytes() == Some(value)).count();
    assert_eq!(whole, ELEMENTS, "what the reply still needed was kept");
}

/// Waits until the space of `count` elements is freed. Their deletion must be in files first, which takes ten
/// seconds when little is written.
fn wait_until_freed(server: &Server, count: u64) {
    let mut client = server.client();
    let deadline = Instant::now() + Duration::from_secs(180);
    while client.info("garbage_freed") < count {
        assert_eq!(client.info("garbage_left"), 0);
        assert!(Instant::now() < deadline, "of {count}:\n{}", client.info_text());
        std::thread::sleep(Duration::from_millis(100));
    }
    assert_eq!(client.info("garbage_freed"), count);
    assert_eq!(client.info("garbage_waiting"), 0);
}

#[test]
fn collections_that_are_gone_give_their_space_back_unread() {
    let mut server = Server::start(Options::shards(1).memory_budget("512MiB"));
    let mut client = server.client();
    client.set_timeout(Duration::from_secs(60));
    let name = |at: usize| format!("element-{at:07}").into_bytes();
    fill(&mut client, "HSET", NAMES[0], |at| vec![name(at), name(at)]);
    fill(&mut client, "RPUSH", NAMES[1], |at| vec![name(at)]);
    fill(&mut client, "SADD", NAMES[2], |at| vec![name(at)]);
    fill(&mut client, "ZADD", NAMES[3], |at| vec![at.to_string().into_bytes(), name(at)]);
    fill_stream(&mut client, NAMES[4]);
    fill(&mut client, "HSET", NAMES[5], |at| vec![name(at), name(at)]);
    server.terminate();
    let elements = elements_in_files(&server);
    assert!(
        elements > NAMES.len() as u64 * ELEMENTS as u64,
        "a list has few, a sorted set two for each: {elements}"
    );

    // The elements must not be in memory.
    server.restart();
    let mut client = server.client();
    assert_eq!(client.must(&args!["HGET", NAMES[0], name(ELEMENTS / 2)]), Value::bulk(name(ELEMENTS / 2)));
    let cold_before = client.info("cold_reads");
    assert!(cold_before > 0, "an element comes from a file");
    client.must(&args!["SADD", "s0{x}", "one"]);
    client.must(&args!["ZADD", "s1{x}", "1", "one"]);
    assert_eq!(client.must(&args!["DEL", NAMES[0]]), Value::Int(1));
    // SET and RENAME do not read the value that they replace; its size is known only if its row is in memory.
    assert_eq!(client.must(&args!["LLEN", NAMES[1]]), Value::Int(ELEMENTS as i64));
    assert_eq!(client.must(&args!["ZCARD", NAMES[3]]), Value::Int(ELEMENTS as i64));
    assert_eq!(client.must(&args!["SET", NAMES[1], "v"]), Value::ok());
    assert_eq!(client.must(&args!["SUNIONSTORE", NAMES[2], "s0{x}"]), Value::Int(1));
    assert_eq!(client.must(&args!["RENAME", "s1{x}", NAMES[3]]), Value::ok());
    assert_eq!(client.must(&args!["UNLINK", NAMES[4]]), Value::Int(1));
    assert_eq!(client.must(&args!["PEXPIRE", NAMES[5], "1"]), Value::Int(1));
    wait_until_freed(&server, NAMES.len() as u64);
    // None of these commands has read an element from disk.
    let cold = client.info("cold_reads") - cold_before;
    assert!(cold <= 2 * NAMES.len() as u64, "{cold} reads of files");

    server.terminate();
    assert_eq!(elements_in_files(&server), 0);
    server.restart();
    assert_eq!(server.client().ask("DBSIZE"), Value::Int(4));
}

#[test]
fn collections_of_several_shards_give_their_space_back_on_the_replica_too() {
    let primary = Server::start(Options::shards(2));
    let replica = Server::start(Options::shards(1));
    replicate(&replica, &primary);
    eventually("the link is up", || is_up(&replica));
    let mut client = primary.client();
    let keys: Vec<String> = (0..4).map(|n| format!("key{n}")).collect();
    for key in &keys {
        fill(&mut client, "SADD", key, |at| vec![at.to_string().into_bytes()]);
    }
    eventually("it has all", || caught_up(&replica, &primary));
    for key in &keys {
        // The row must be in memory; on the primary the commands themselves read it.
        assert_eq!(replica.client().must(&args!["SCARD", key]), Value::Int(ELEMENTS as i64));
    }
    client.must(&args!["SADD", "small", "one"]);
    assert_eq!(client.must(&args!["DEL", keys[0], keys[1], "small"]), Value::Int(3));
    client.must(&args!["SADD", "small", "one"]);
    assert_eq!(client.must(&args!["SUNIONSTORE", keys[2], "small"]), Value::Int(1));
    assert_eq!(client.must(&args!["RENAME", "small", keys[3]]), Value::ok());
    wait_until_freed(&primary, keys.len() as u64);
    wait_until_freed(&replica, keys.len() as u64);
}

/// Some client always reads or writes something large. That keeps the elements that this command needs, and no others.
#[test]
fn space_comes_back_while_a_client_reads_slowly_and_others_write_much() {
    let server = Server::start(Options::shards(1).memory_budget("256MiB"));
    let mut client = server.client();
    let value = vec![b'v'; 1000];
    let name = |at: usize| format!("element-{at:07}").into_bytes();
    for key in [NAMES[0], NAMES[1], NAMES[2]] {
        fill(&mut client, "HSET", key, |at| vec![name(at), value.clone()]);
    }
    let mut slow = slow_reader(&server, NAMES[0]);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut writer = server.client();
            // In pieces, which are written before the row that names them.
            let large = vec![b'x'; 20 << 20];
            while !stop.load(Ordering::Relaxed) {
                assert_eq!(writer.must(&args!["SET", "large{x}", large]), Value::ok());
            }
        });
        std::thread::sleep(Duration::from_secs(1));
        assert_eq!(client.must(&args!["DEL", NAMES[0], NAMES[1], NAMES[2]]), Value::Int(3));
        let deadline = Instant::now() + Duration::from_secs(40);
        while client.info("garbage_freed") < 2 && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(100));
        }
        stop.store(true, Ordering::Relaxed);
    });
    assert!(client.info("garbage_freed") >= 2, "{}", client.info_text());
    assert_is_whole(&mut slow, &value);
}

/// The reply keeps what it reads, and nothing else that was flushed.
#[test]
#[ignore = "slow: make test-long"]
fn flushed_data_gives_its_space_back_while_a_client_reads_slowly() {
    let server = Server::start(Options::shards(1).memory_budget("64MiB"));
    let mut client = server.client();
    let value = vec![b'v'; 1000];
    fill(&mut client, "HSET", "read", |at| vec![at.to_string().into_bytes(), value.clone()]);
    let mut random = fastrand::Rng::with_seed(22);
    for at in 0..2_000 {
        let other: Vec<u8> = (0..10_000).map(|_| random.u8(..)).collect();
        assert_eq!(client.must(&args!["SET", format!("other{at}"), other]), Value::ok());
    }
    let mut slow = slow_reader(&server, "read");
    wait_until(&mut client, 20, |client| client.info("file_bytes") > 10 << 20);
    assert_eq!(client.ask("FLUSHALL"), Value::ok());
    wait_until(&mut client, 40, |client| client.info("file_bytes") <= 5 << 20);
    assert_is_whole(&mut slow, &value);
}

/// Only who had begun to read before may still need what was flushed.
#[test]
#[ignore = "slow: make test-long"]
fn flushed_data_gives_its_space_back_while_others_read_all_the_time() {
    const LONG: &str = "local sum = 0 for i = 1, 2e7 do sum = sum + i end return 'done'";
    let server = Server::start(Options::shards(1).memory_budget("64MiB"));
    let mut client = server.client();
    // On a busy machine the script takes longer than the default, after which INFO rightly answers BUSY.
    assert_eq!(client.ask("CONFIG SET busy-reply-threshold 60000"), Value::ok());
    let mut random = fastrand::Rng::with_seed(23);
    for at in 0..2_000 {
        let value: Vec<u8> = (0..10_000).map(|_| random.u8(..)).collect();
        assert_eq!(client.must(&args!["SET", format!("key{at}"), value]), Value::ok());
    }
    wait_until(&mut client, 20, |client| client.info("file_bytes") > 10 << 20);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                let mut reader = server.client();
                reader.set_timeout(Duration::from_secs(60));
                while !stop.load(Ordering::Relaxed) {
                    assert_eq!(reader.must(&args!["EVAL", LONG, "0"]), Value::bulk("done"));
                }
            });
        }
        assert_eq!(client.ask("FLUSHALL"), Value::ok());
        let deadline = Instant::now() + Duration::from_secs(40);
        while client.info("file_bytes") > 5 << 20 && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(100));
        }
        stop.store(true, Ordering::Relaxed);
    });
    assert!(client.info("file_bytes") <= 5 << 20, "{}", client.info_text());
}

/// The index by expiry time has one entry for each key, however often its expiry was put off.
#[test]
fn sessions_that_are_refreshed_leave_nothing_behind() {
    const SESSIONS: usize = 500;
    const ROUNDS: usize = 1_000;
    let server = Server::start(Options::shards(1).memory_budget("64MiB"));
    let mut client = server.client();
    for round in 0..ROUNDS {
        let refresh = |session| {
            let end = (1 << 30) + round;
            match round {
                0 => args!["SET", session_name(session), "v", "PX", end.to_string()],
                _ => args!["PEXPIRE", session_name(session), end.to_string()],
            }
        };
        let all: Vec<Vec<Vec<u8>>> = (0..SESSIONS).map(refresh).collect();
        client.must_all(&all).iter().for_each(|reply| assert!(reply.error_text().is_empty()));
    }
    wait_until(&mut client, 30, |client| client.info("file_bytes") <= 1 << 20);
}

/// The same where SET refreshes them, which does not read the row that it replaces. Those that are refreshed no more are
/// deleted all the same.
#[test]
#[ignore = "slow: make test-long"]
fn sessions_that_are_set_anew_leave_little_behind_and_all_end() {
    const SESSIONS: usize = 5_000;
    const ROUNDS: usize = 120;
    let server = Server::start(Options::shards(1).memory_budget("64MiB"));
    let mut client = server.client();
    client.set_timeout(Duration::from_secs(60));
    for round in 0..ROUNDS {
        let refresh = |session| {
            let ends = session < SESSIONS / 2;
            match round.cmp(&(ROUNDS / 2)) {
                std::cmp::Ordering::Equal if ends => Some(args!["SETEX", session_name(session), "20", "v"]),
                std::cmp::Ordering::Greater if ends => None,
                _ => Some(args!["SET", session_name(session), "v", "PX", ((1 << 30) + round).to_string()]),
            }
        };
        let all: Vec<Vec<Vec<u8>>> = (0..SESSIONS).filter_map(refresh).collect();
        client.must_all(&all).iter().for_each(|reply| assert_eq!(*reply, Value::ok()));
    }
    wait_until(&mut client, 60, |client| {
        client.info("expired_keys") >= SESSIONS as u64 / 2 && client.info("file_bytes") <= 4 << 20
    });
}

/// Keys that would have lived for long are gone from the index by expiry time too.
#[test]
fn flushed_keys_leave_nothing_behind_whatever_their_expiry() {
    const KEYS: usize = 50_000;
    let server = Server::start(Options::shards(1).memory_budget("64MiB"));
    let mut client = server.client();
    let mut random = fastrand::Rng::with_seed(21);
    for _ in 0..KEYS / BATCH {
        let set =
            |_| args!["SET", (0..100).map(|_| random.u8(..)).collect::<Vec<u8>>(), "v", "EX", "2592000"];
        let all: Vec<Vec<Vec<u8>>> = (0..BATCH).map(set).collect();
        client.must_all(&all).iter().for_each(|reply| assert_eq!(*reply, Value::ok()));
    }
    assert_eq!(client.ask("FLUSHALL"), Value::ok());
    // At first all may be in memory.
    std::thread::sleep(Duration::from_secs(15));
    wait_until(&mut client, 35, |client| client.info("file_bytes") <= 1 << 20);
}

/// RocksDB hardly notices writes that replace each other, but the log gets every one.
#[test]
fn the_log_of_a_key_that_is_written_over_and_over_is_given_back() {
    let small = ["--binlog-segment-bytes", "1MiB", "--binlog-retention-bytes", "8MiB"];
    let server = Server::start(Options::shards(1).memory_budget("64MiB").with(&small));
    let mut client = server.client();
    let set = args!["SET", "key", vec![b'x'; 50_000]];
    for _ in 0..8_000 {
        assert_eq!(client.must(&set), Value::ok());
    }
    let log_bytes = || {
        let files = std::fs::read_dir(server.data_dir().join("shard-000/log")).expect("the log is there");
        files.filter_map(|file| file.ok()?.metadata().ok()).map(|file| file.len()).sum::<u64>()
    };
    eventually("most of 400 MB is gone", || log_bytes() < 100 << 20);
}
