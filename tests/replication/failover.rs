//! Tests of FAILOVER: a primary and its replica exchange roles while clients write.

use haypile_tests::harness::{Client, Options, Server, Value, installed};
use haypile_tests::nodes::{assert_same, caught_up, eventually, info, is_up, replicate};
use haypile_tests::preload::{SLOW_MAP_FILE, preload};
use haypile_tests::{args, nodes};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

const READONLY: &str = "READONLY You can't write against a read only replica.";

/// Runs for about a second, and then writes.
const LONG: &str =
    "local n = 0 for i = 1, 1e8 do n = n + i % 7 end redis.call('SET', KEYS[1], 'v') return 'done'";

fn failover_state(server: &Server) -> String {
    info(server, "master_failover_state")
}

fn node_id(server: &Server) -> String {
    let reply = server.client().ask("INFO server");
    let text = String::from_utf8_lossy(reply.bytes().expect("INFO answers text")).into_owned();
    text.lines().find_map(|line| line.strip_prefix("run_id:")).expect("it has an id").to_owned()
}

fn pair(shards: u16, replica_shards: u16) -> (Server, Server) {
    let primary = Server::start(Options::shards(shards));
    let replica = Server::start(Options::shards(replica_shards));
    primary.client().must(&args!["SET", "first", "1"]);
    replicate(&replica, &primary);
    eventually("the link is up", || caught_up(&replica, &primary));
    (primary, replica)
}

/// Writes until a write is refused. Returns the numbers of acknowledged writes, to one key and to keys on
/// several shards.
fn write_until_refused(mut client: Client, writer: usize, acknowledged: &AtomicUsize) -> (i64, i64) {
    let (mut single, mut several) = (0, 0);
    loop {
        let reply = client.must(&args!["INCR", format!("counter{writer}")]);
        match reply {
            Value::Int(now) => assert_eq!(now, single + 1),
            refused => {
                assert_eq!(refused.error_text(), READONLY);
                return (single, several);
            }
        }
        single += 1;
        let value = (several + 1).to_string();
        let keys =
            (0..8).flat_map(|n| [format!("several{writer}-{n}").into_bytes(), value.clone().into_bytes()]);
        let words: Vec<Vec<u8>> = [b"MSET".to_vec()].into_iter().chain(keys).collect();
        match client.must(&words) {
            reply if reply == Value::ok() => several += 1,
            refused => {
                assert_eq!(refused.error_text(), READONLY);
                return (single, several);
            }
        }
        acknowledged.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn whatever_was_acknowledged_before_a_failover_is_there_after_it_and_nothing_else() {
    for (shards, replica_shards) in [(1, 2), (2, 1), (2, 2)] {
        let (primary, replica) = pair(shards, replica_shards);
        let third = Server::start(Options::shards(1));
        replicate(&third, &primary);
        eventually("the third follows", || is_up(&third));
        let mut waiting = primary.client();
        waiting.send(&args!["BLPOP", "list", "0"]).expect("it is connected");
        let acknowledged = AtomicUsize::new(0);
        let counts: Vec<(i64, i64)> = scope(|scope| {
            let writers: Vec<_> = (0..6)
                .map(|writer| {
                    let (client, acknowledged) = (primary.client(), &acknowledged);
                    scope.spawn(move || write_until_refused(client, writer, acknowledged))
                })
                .collect();
            eventually("they write", || acknowledged.load(Ordering::Relaxed) > 500);
            // The keys of each are read below, and one may have begun late.
            let has_written =
                |writer: usize| primary.client().ask(&format!("EXISTS several{writer}-0")) == Value::Int(1);
            eventually("each has written", || (0..6).all(has_written));
            let order = format!("FAILOVER TO 127.0.0.1 {} TIMEOUT 20000", replica.port());
            assert_eq!(primary.client().ask(&order), Value::ok());
            writers.into_iter().map(|writer| writer.join().expect("it ends")).collect()
        });
        assert_eq!(info(&replica, "role"), "master");
        assert_eq!(failover_state(&primary), "no-failover");
        let mut client = replica.client();
        for (writer, (single, several)) in counts.iter().enumerate() {
            let counter = client.ask(&format!("GET counter{writer}"));
            assert_eq!(counter, Value::bulk(single.to_string()), "what was refused was not done");
            for n in 0..8 {
                let value = client.ask(&format!("GET several{writer}-{n}"));
                assert_eq!(value, Value::bulk(several.to_string()));
            }
        }
        let told = waiting.read().expect("it is answered").error_text();
        assert!(told.starts_with("UNBLOCKED force unblock"), "{told}");
        client.must(&args!["SET", "after", "it"]);
        assert_same(&primary, &replica);
        assert_eq!(info(&replica, "copies_begun"), "0", "the old primary had everything");
        assert_same(&third, &primary);
        // The reverse failover.
        assert_eq!(replica.client().ask("FAILOVER"), Value::ok());
        eventually("the first is the primary", || info(&primary, "role") == "master");
        primary.client().must(&args!["SET", "back", "again"]);
        assert_same(&replica, &primary);
    }
}

#[test]
fn a_failover_waits_for_scripts_and_transactions_under_way() {
    for in_transaction in [false, true] {
        let (primary, replica) = pair(2, 1);
        let (mut client, script) = (primary.client(), args!["EVAL", LONG, "1", "long"]);
        if in_transaction {
            client.ask("MULTI");
            client.send_all([&script[..], &args!["EXEC"]]).expect("it is connected");
            assert_eq!(client.read().expect("it is answered").said(), "QUEUED");
        } else {
            client.begin(&script);
        }
        sleep(Duration::from_millis(100));
        assert_eq!(primary.client().ask("FAILOVER"), Value::ok());
        let done = Value::bulk("done");
        let reply = client.read().expect("it is answered");
        assert_eq!(reply, if in_transaction { Value::Array(vec![done]) } else { done });
        eventually("the replica takes over", || info(&replica, "role") == "master");
        assert_eq!(replica.client().ask("GET long"), Value::bulk("v"));
        assert_same(&primary, &replica);
    }
}

#[test]
fn what_ends_after_its_node_has_become_a_replica_writes_nothing() {
    let (node, primary) = (Server::start(Options::shards(2)), Server::start(Options::shards(1)));
    primary.client().must(&args!["SET", "of the", "primary"]);
    let mut clients = [node.client(), node.client()];
    // On one shard, and on both.
    for (client, keys) in clients.iter_mut().zip([&["a"][..], &["b", "c", "d", "e"]]) {
        let mut script = args!["EVAL", LONG, keys.len().to_string()];
        script.extend(keys.iter().map(|key| key.as_bytes().to_vec()));
        client.begin(&script);
    }
    sleep(Duration::from_millis(100));
    replicate(&node, &primary);
    for client in &mut clients {
        assert_eq!(client.read().expect("it is answered").error_text(), READONLY);
    }
    eventually("it follows", || is_up(&node));
    assert_same(&node, &primary);
}

#[test]
fn a_failover_that_takes_too_long_is_rolled_back_and_who_waited_goes_on() {
    let (primary, replica) = pair(2, 1);
    replica.signal("STOP");
    let mut client = primary.client();
    client.must(&args!["SET", "unseen", "by the replica"]);
    // The first one has no timeout, so it lasts for as long as it is looked at.
    assert_eq!(client.ask("FAILOVER"), Value::ok());
    assert_eq!(failover_state(&primary), "waiting-for-sync");
    let mut writer = primary.client();
    writer.send(&args!["INCR", "paused"]).expect("it is connected");
    let refused = |words: &str| primary.client().ask(words).error_text();
    assert_eq!(refused("FAILOVER"), "ERR FAILOVER already in progress.");
    assert_eq!(refused("REPLICAOF NO ONE"), "ERR REPLICAOF not allowed while failing over.");
    assert_eq!(client.ask("GET paused"), Value::NilBulk, "reads go on");
    assert_eq!(client.ask("CLIENT UNPAUSE"), Value::ok());
    assert_eq!(client.ask("GET paused"), Value::NilBulk, "that ends another pause");
    assert_eq!(client.ask("FAILOVER ABORT"), Value::ok());
    assert_eq!(writer.read().expect("it is answered"), Value::Int(1));
    let began = Instant::now();
    let replies = writer.must_all(&[args!["FAILOVER", "TIMEOUT", "3000"], args!["INCR", "paused"]]);
    assert_eq!(replies, [Value::ok(), Value::Int(2)], "the write was not refused");
    assert!(began.elapsed() > Duration::from_millis(2_900), "the write waited for the timeout");
    assert_eq!((failover_state(&primary), info(&primary, "role")), ("no-failover".into(), "master".into()));
    replica.signal("CONT");
    assert_same(&replica, &primary);
}

#[test]
fn writes_are_held_as_soon_as_failover_is_answered() {
    let (primary, replica) = pair(2, 1);
    replica.signal("STOP");
    let (mut writer, mut client) = (primary.client(), primary.client());
    client.must(&args!["SET", "paused", "0"]);
    for round in 0..200 {
        writer.write_raw(b"FAILOVER\r\nINCR paused\r\n").expect("it is connected");
        assert_eq!(writer.read().expect("it is answered"), Value::ok());
        assert_eq!(client.ask("GET paused"), Value::bulk(round.to_string()));
        assert_eq!(client.ask("FAILOVER ABORT"), Value::ok());
        assert_eq!(writer.read().expect("it is answered"), Value::Int(round + 1));
    }
}

#[test]
fn an_aborted_failover_is_over_even_if_its_target_answers_late() {
    let (primary, replica) = pair(1, 1);
    replica.signal("STOP");
    let mut client = primary.client();
    let order = format!("FAILOVER TO 127.0.0.1 {} FORCE TIMEOUT 1", replica.port());
    assert_eq!(client.ask(&order), Value::ok());
    eventually("it waits for the target", || failover_state(&primary) == "failover-in-progress");
    assert_eq!(client.ask("FAILOVER ABORT"), Value::ok());
    let state = failover_state(&primary);
    replica.signal("CONT");
    assert_eq!(client.ask("SET after it"), Value::ok());
    assert_eq!(state, "no-failover");
    assert_same(&replica, &primary);
    assert_eq!(info(&replica, "role"), "slave");
}

#[test]
fn a_failover_is_aborted_by_word_and_keys_end_only_after_it() {
    let (primary, replica) = pair(1, 1);
    replica.signal("STOP");
    let mut client = primary.client();
    let mut waiting = primary.client();
    waiting.send(&args!["BLPOP", "list", "0"]).expect("it is connected");
    eventually("it waits", || client.info("blocked_clients") == 1);
    // In one write, so that the key does not expire between two round trips.
    let replies = client.must_all(&[args!["SET", "short", "lived", "PX", "2000"], args!["FAILOVER"]]);
    assert_eq!(replies, [Value::ok(), Value::ok()]);
    let mut pushing = primary.client();
    pushing.send(&args!["RPUSH", "list", "a"]).expect("it is connected");
    sleep(Duration::from_millis(2400));
    assert_eq!(failover_state(&primary), "waiting-for-sync");
    assert_eq!(client.info("expired_keys"), 0);
    assert_eq!(client.ask("GET short"), Value::NilBulk, "its time is over all the same");
    assert_eq!(client.ask("FAILOVER ABORT"), Value::ok());
    assert_eq!(pushing.read().expect("it is answered"), Value::Int(1));
    assert_eq!(waiting.read().expect("it is answered").items().len(), 2);
    assert_eq!(failover_state(&primary), "no-failover");
    assert_eq!(client.ask("FAILOVER ABORT").error_text(), "ERR No failover in progress.");
    eventually("the key is deleted", || client.info("expired_keys") == 1);
    replica.signal("CONT");
    assert_same(&replica, &primary);
}

#[test]
fn a_forced_failover_goes_on_with_what_the_replica_has() {
    let (primary, replica) = pair(2, 2);
    replica.signal("STOP");
    let mut client = primary.client();
    for n in 0..100 {
        client.must(&args!["SET", format!("late{n}"), "unseen"]);
    }
    let order = format!("FAILOVER TO 127.0.0.1 {} FORCE TIMEOUT 200", replica.port());
    assert_eq!(client.ask(&order), Value::ok());
    eventually("it is told to take over", || failover_state(&primary) == "failover-in-progress");
    // As in Redis, it counts as a replica from then on.
    assert_eq!(
        (info(&primary, "role"), info(&primary, "master_port")),
        ("slave".into(), replica.port().to_string())
    );
    assert_eq!(client.ask("ROLE").items()[0], Value::bulk("slave"));
    // It is frozen, and has heard nothing: this node can go on.
    assert_eq!(client.ask("FAILOVER ABORT"), Value::ok());
    assert_eq!(info(&primary, "role"), "master");
    client.must(&args!["SET", "between", "two failovers"]);
    assert_eq!(client.ask(&order), Value::ok());
    eventually("it is told to take over", || failover_state(&primary) == "failover-in-progress");
    replica.signal("CONT");
    eventually("it has taken over", || info(&replica, "role") == "master");
    replica.client().must(&args!["SET", "of the", "new primary"]);
    assert_same(&primary, &replica);
}

#[test]
fn a_replica_that_is_gone_takes_nothing_over() {
    let (primary, mut replica) = pair(1, 1);
    let stranger = Server::start(Options::shards(1));
    let mut client = primary.client();
    let refused = |client: &mut Client, words: String| client.ask(&words).error_text();
    let words = format!("FAILOVER TO 127.0.0.1 {}", stranger.port());
    assert_eq!(refused(&mut client, words), "ERR FAILOVER target HOST and PORT is not a replica.");
    let other = "0123456789012345678901234567890123456789";
    let words = format!("HAYPILE-TAKEOVER {other} {}", node_id(&replica));
    let told = refused(&mut replica.client(), words);
    assert_eq!(told, "ERR this node is no replica of the one that hands over");
    // It may be at the address of the replica that is meant.
    let words = format!("HAYPILE-TAKEOVER {} {other}", node_id(&primary));
    let told = refused(&mut stranger.client(), words);
    assert_eq!(told, "ERR another node is to take over, not this one");
    replica.kill9();
    eventually("the primary notices", || info(&primary, "connected_slaves") == "0");
    assert_eq!(refused(&mut client, "FAILOVER".into()), "ERR FAILOVER requires connected replicas.");
    replica.restart();
}

#[test]
fn errors_are_those_of_redis() {
    if !installed("redis-server") {
        return;
    }
    let orders = |port: u16| {
        [
            "FAILOVER ABORT".to_string(),
            "FAILOVER ABORT now".to_string(),
            "FAILOVER TO 127.0.0.1".to_string(),
            "FAILOVER TO 127.0.0.1 x".to_string(),
            "FAILOVER TO 127.0.0.1 1".to_string(),
            "FAILOVER TO 127.0.0.1 -1".to_string(),
            "FAILOVER TIMEOUT 0".to_string(),
            "FAILOVER TIMEOUT -5 FORCE".to_string(),
            "FAILOVER TIMEOUT x".to_string(),
            "FAILOVER FORCE".to_string(),
            "FAILOVER FORCE FORCE".to_string(),
            "FAILOVER FORCE TIMEOUT 100".to_string(),
            format!("FAILOVER FORCE TO 127.0.0.1 {port}"),
            "FAILOVER TIMEOUT 1 TIMEOUT 2".to_string(),
        ]
    };
    let answers = |options: &dyn Fn() -> Options| {
        let (primary, replica) = (Server::start(options()), Server::start(options()));
        let mut all = Vec::new();
        let mut ask_all = |client: &mut Client| {
            all.extend(orders(replica.port()).iter().map(|order| client.ask(order)));
        };
        ask_all(&mut primary.client());
        replicate(&replica, &primary);
        eventually("the link is up", || is_up(&replica));
        eventually("it is online", || nodes::info_text(&primary).contains("state=online"));
        ask_all(&mut primary.client());
        ask_all(&mut replica.client());
        all
    };
    let expected = answers(&Options::redis);
    assert_eq!(answers(&|| Options::shards(1)), expected);
    assert!(expected.iter().all(|answer| !answer.error_text().is_empty()), "{expected:?}");
}

#[test]
fn a_promoted_node_says_master_only_once_it_takes_writes() {
    let (_library, under) =
        preload(&SLOW_MAP_FILE.replace("slots.toml", "/role").replace("600000", "1500000"));
    let primary = Server::start(Options::shards(1));
    let replica = Server::start(Options { under, ..Options::shards(1) });
    replicate(&replica, &primary);
    eventually("the link is up", || is_up(&replica));
    let mut promotes = replica.client();
    promotes.send(&args!["REPLICAOF", "NO", "ONE"]).unwrap();
    eventually("it says so", || info(&replica, "role") == "master");
    assert_eq!(replica.client().ask("SET k v"), Value::ok());
    assert_eq!(promotes.read().unwrap(), Value::ok());
}
