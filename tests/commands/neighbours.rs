//! A quiet client that waits for a busy one: for the flush that its writes need, or for the end of its pipeline.

use crate::stalls::{Stopped, threads};
use haypile_tests::args;
use haypile_tests::filling::{each, existing, fill, noise};
use haypile_tests::harness::{Options, Server, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::eventually;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

/// Stops the flushes of `stalled`, and fills its memtable through `entry`. Then small writes must still be answered.
fn check_writes_beside_a_load(entry: &Server, stalled: &Server, keys: usize) {
    /// More than a core has links to one node.
    const WRITERS: usize = 12;
    let written = &AtomicUsize::new(0);
    let Some(stopped) = Stopped::these(threads(stalled, "seal")) else { return };
    thread::scope(|scope| {
        let _stopped = stopped;
        for writer in 0..WRITERS {
            scope.spawn(move || {
                let mut client = entry.client();
                client.set_timeout(Duration::from_secs(120));
                for key in writer * keys..(writer + 1) * keys {
                    assert_eq!(
                        client.must(&args!["SET", format!("k{key}"), noise(key, 50_000)]),
                        Value::ok()
                    );
                    written.fetch_add(1, Relaxed);
                }
            });
        }
        eventually("the writers wait", || {
            let before = written.load(Relaxed);
            thread::sleep(Duration::from_secs(1));
            written.load(Relaxed) == before && !stalled.client().info_text().contains("gated=0")
        });
        let mut quiet = entry.client();
        for key in 0..100 {
            assert_eq!(quiet.ask(&format!("INCR quiet{key}")), Value::Int(1));
        }
    });
    assert_eq!(existing(&mut entry.client(), "k", 0..WRITERS * keys), WRITERS * keys);
}

#[test]
fn small_writes_go_on_while_a_load_waits_for_a_flush() {
    let server = Server::start(Options::shards(1).memory_budget("64MiB"));
    check_writes_beside_a_load(&server, &server, 60);
}

#[test]
fn small_writes_pass_a_load_through_a_node_that_is_not_the_primary() {
    let cluster =
        Cluster::start(3, &Options::shards(1).memory_budget("64MiB").with(&["--cluster-copies", "1"]));
    check_writes_beside_a_load(&cluster.nodes[0], &cluster.nodes[1], 180);
}

#[test]
fn small_writes_stop_too_before_they_fill_the_memory() {
    const KEYS: usize = 12_000;
    let server = Server::start(Options::shards(1).memory_budget("64MiB"));
    let Some(stopped) = Stopped::these(threads(&server, "seal")) else { return };
    let set = |key| args!["SET", format!("k{key}"), noise(key, 2000)];
    thread::scope(|scope| {
        let writer = scope.spawn(|| each(&mut server.client(), 0..KEYS, set));
        let mut client = server.client();
        eventually("nothing more is written", || {
            let before = client.ask("DBSIZE").int();
            thread::sleep(Duration::from_secs(1));
            before > Some(KEYS as i64 / 4) && client.ask("DBSIZE").int() == before
        });
        assert!(!writer.is_finished());
        drop(stopped);
        assert!(writer.join().expect("it is answered").iter().all(|reply| *reply == Value::ok()));
    });
}

#[test]
fn others_are_served_in_the_middle_of_a_slow_pipeline() {
    const PAIRS: i64 = 350;
    let server = Server::start(Options::shards(2).with(&["--move-connections", "no"]));
    let (mut busy, mut quiet) = (server.client(), server.client());
    // The commands on one of the shards hop.
    for shard in 0..2 {
        let lies_there = |key: &String| crc32fast::hash(key.as_bytes()) % 1024 / 512 == shard;
        let keys: Vec<_> = (0..100).map(|number| format!("k{number}")).filter(lies_there).collect();
        let (list, counter) = (&keys[0], &keys[1]);
        each(&mut busy, 0..900, |item| args!["RPUSH", list, (item * 7919 % 1000).to_string()]);
        // It fits one receive buffer.
        let pipeline = format!("SORT_RO {list} LIMIT 0 1\r\nINCR {counter}\r\n").repeat(PAIRS as usize);
        eventually("the quiet client sees the counter rise", || {
            assert_eq!(busy.ask(&format!("SET {counter} 0")), Value::ok());
            busy.write_raw(pipeline.as_bytes()).expect("it is connected");
            let mut seen = BTreeSet::new();
            while !seen.contains(&PAIRS) {
                seen.insert(quiet.ask(&format!("INCRBY {counter} 0")).int().expect("a number"));
            }
            for count in 1..=PAIRS {
                assert_eq!(busy.read().expect("a reply").items(), [Value::bulk("0")]);
                assert_eq!(busy.read().expect("a reply"), Value::Int(count));
            }
            seen.len() > 8
        });
    }
    assert_eq!(quiet.info("long_commands"), 0, "others always pass a command on the pool");
}

/// With the pool stopped, a command that is answered has run on the core.
#[test]
fn a_long_transaction_and_a_large_reply_leave_the_core_to_others() {
    const COUNT: usize = 20_000;
    let server = Server::start(Options::shards(1));
    let (mut busy, mut quiet) = (server.client(), server.client());
    assert_eq!(quiet.ask("SET quiet 0"), Value::ok());
    assert_eq!(busy.ask("MULTI"), Value::ok());
    each(&mut busy, 0..COUNT, |item| args!["RPUSH", "list", item.to_string()]);
    for command in [args!["EXEC"], args!["LRANGE", "list", "0", "-1"]] {
        let Some(stopped) = Stopped::these(threads(&server, "cold")) else { return };
        busy.send(&command).expect("it is connected");
        (0..1000).for_each(|_| assert!(quiet.ask("INCR quiet").int().is_some()));
        assert!(!busy.has_reply(), "it has held up the core");
        drop(stopped);
        assert_eq!(busy.read().expect("a reply").items().len(), COUNT);
    }
}

#[test]
fn a_slow_pipeline_runs_to_its_end_after_its_client_has_closed() {
    let server = Server::start(Options::shards(1));
    let mut client = server.client();
    each(&mut client, 0..900, |item| args!["RPUSH", "l", (item * 7919 % 1000).to_string()]);
    server.client().write_raw(&b"SORT_RO l LIMIT 0 1\r\nINCR n\r\n".repeat(350)).expect("it is connected");
    eventually("all of it has run", || client.ask("GET n") == Value::bulk("350"));
}

#[test]
fn a_slow_pipeline_does_not_outgrow_the_query_buffer() {
    const COMMANDS: usize = 20_000;
    let server = Server::start(Options::shards(1).with(&["--client-query-buffer-limit", "1mb"]));
    let (mut client, list) = (server.client(), "l".repeat(200));
    each(&mut client, 0..200, |item| args!["RPUSH", list, (item * 7919 % 1000).to_string()]);
    let replies = client.must_all(&vec![args!["SORT_RO", list, "LIMIT", "0", "1"]; COMMANDS]);
    assert!(replies.iter().all(|reply| reply.items() == [Value::bulk("0")]));
}

#[test]
fn a_small_write_neither_passes_an_abandoned_one_nor_holds_up_readers() {
    let server = Server::start(Options::shards(1).memory_budget("64MiB"));
    let Some(stopped) = Stopped::these(threads(&server, "seal")) else { return };
    let (mut client, mut busy) = (server.client(), server.client());
    each(&mut client, 0..5000, |member| args!["SADD", "set", format!("m{member}")]);
    busy.set_timeout(Duration::from_secs(3));
    let key = (0..1000).find(|key| busy.call(&args!["SET", format!("k{key}"), noise(*key, 50_000)]).is_err());
    let key = format!("k{}", key.expect("the memtable is full"));
    drop(busy);
    let (mut later, mut long) = (server.client(), server.client());
    later.begin(&args!["SET", key, "later"]);
    long.begin(&args!["SUNIONSTORE", "copy", "set"]);
    eventually("the three wait", || client.info_text().contains("gated=3"));
    assert_eq!(client.ask("SCARD set"), Value::Int(5000));
    drop(stopped);
    assert_eq!((later.read().ok(), long.read().ok()), (Some(Value::ok()), Some(Value::Int(5000))));
    assert_eq!(client.must(&args!["GET", key]), Value::bulk("later"));
}

#[test]
fn a_load_does_not_push_keys_that_are_in_use_out_of_memory() {
    let server = Server::start(Options::shards(1).memory_budget("64MiB"));
    let mut client = server.client();
    for round in 0..4 {
        let before = client.info("cold_reads");
        let value = client.ask("GET quiet");
        assert!(round == 0 || value == Value::bulk((round - 1).to_string()));
        assert!(round < 2 || client.info("cold_reads") == before, "round {round}");
        assert_eq!(client.ask(&format!("SET quiet {round}")), Value::ok());
        fill(&mut client, "k", 500 * round..500 * (round + 1), 50_000, &[]);
    }
}
