//! Replication from a redis-server that is written to faster than this server takes its copy. It keeps what it has not
//! sent in memory, and closes the connection when that is more than `client-output-buffer-limit` allows.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value, installed};
use haypile_tests::nodes::{eventually, info, is_up, replicate};
use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// So many that storing them takes longer than sending them.
const KEYS: usize = 150_000;
const WRITE_BYTES: usize = 1 << 20;
/// More than the limit.
const WRITES: usize = 100;
const LIMIT: &str = "replica 64mb 64mb 1";
/// The Redis has sent the copy by then, if anybody takes it.
const SENT_WITHIN: Duration = Duration::from_millis(1_500);

fn fill(client: &mut Client) {
    for first in (0..KEYS).step_by(2_000) {
        let sets: Vec<_> =
            (first..first + 2_000).map(|n| args!["SET", format!("key:{n}"), n.to_string()]).collect();
        client.must_all(&sets).iter().for_each(|reply| assert_eq!(*reply, Value::ok()));
    }
}

fn is_copied_once(diskless: &str) {
    if !installed("redis-server") {
        return;
    }
    let options = ["--repl-diskless-sync", diskless, "--repl-diskless-sync-delay", "0"];
    let redis = Server::start(Options::redis().with(&options));
    let mut client = redis.client();
    fill(&mut client);
    assert_eq!(client.must(&args!["CONFIG", "SET", "client-output-buffer-limit", LIMIT]), Value::ok());
    let node = Server::start(Options::shards(1));
    replicate(&node, &redis);
    eventually("the copy has begun", || info(&redis, "connected_slaves") == "1");
    let begun = Instant::now();
    while begun.elapsed() < SENT_WITHIN && !info(&redis, "slave0").contains("state=online") {
        sleep(Duration::from_millis(10));
    }
    let value = vec![b'v'; WRITE_BYTES];
    for n in 0..WRITES {
        client.must(&args!["SET", format!("large:{}", n % 8), value]);
        client.must(&args!["INCR", "writes"]);
    }
    eventually("it has everything", || {
        is_up(&node) && info(&node, "slave_repl_offset") == client.info("master_repl_offset").to_string()
    });
    assert_eq!((client.info("sync_full"), client.info("sync_partial_ok")), (1, 0), "the copy was cut");
    assert_eq!(node.client().ask("GET writes"), Value::bulk(WRITES.to_string()));
    // The node's DBSIZE only estimates so many keys.
    assert_eq!(Some(node.client().ask("KEYS *").items().len() as i64), client.ask("DBSIZE").int());
    let left = fs::read_dir(node.data_dir()).expect("it is there").flatten();
    assert!(left.map(|file| file.file_name()).all(|name| name != "redis-spool"));
}

#[test]
fn a_busy_redis_that_sends_from_memory_is_copied_once() {
    is_copied_once("yes");
}

#[test]
fn a_busy_redis_that_sends_a_file_is_copied_once() {
    is_copied_once("no");
}
