//! What is replicated beside keys: functions, published messages, and the transactions of a redis-server, of which
//! no client may ever see a half.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value, installed};
use haypile_tests::nodes::{eventually, info, is_up, replicate, restart_as_configured};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

fn library(name: &str, answer: u32) -> Vec<Vec<u8>> {
    let code = format!(
        "#!lua name={name}\nredis.register_function{{function_name='{name}', \
         callback=function() return {answer} end, flags={{'no-writes'}}}}"
    );
    args!["FUNCTION", "LOAD", "REPLACE", code]
}

fn answers(node: &Server, function: &str, answer: Option<i64>) -> bool {
    let reply = node.client().ask(&format!("FCALL_RO {function} 0"));
    match answer {
        Some(answer) => reply == Value::Int(answer),
        None => reply.error_text() == "ERR Function not found",
    }
}

#[test]
fn functions_reach_replicas_and_their_replicas_and_outlive_the_primary() {
    let [primary, mut middle, last] = [2, 1, 2].map(|shards| Server::start(Options::shards(shards)));
    assert_eq!(primary.client().must(&library("early", 1)), Value::bulk("early"));
    assert_eq!(middle.client().must(&library("own", 9)), Value::bulk("own"));
    replicate(&middle, &primary);
    eventually("the first link is up", || is_up(&middle));
    replicate(&last, &middle);
    assert_eq!(primary.client().must(&library("late", 2)), Value::bulk("late"));
    for node in [&middle, &last] {
        eventually("both are there", || answers(node, "early", Some(1)) && answers(node, "late", Some(2)));
        assert!(answers(node, "own", None), "what a replica has had before is gone");
    }
    let refused = middle.client().must(&library("other", 3)).error_text();
    assert_eq!(refused, "READONLY You can't write against a read only replica.");

    middle.terminate();
    assert_eq!(primary.client().ask("FUNCTION DELETE early"), Value::ok());
    assert_eq!(primary.client().must(&library("late", 4)), Value::bulk("late"));
    restart_as_configured(&mut middle);
    assert!(answers(&middle, "early", Some(1)), "it keeps what it had");
    replicate(&middle, &primary);
    for node in [&middle, &last] {
        eventually("they are changed", || answers(node, "early", None) && answers(node, "late", Some(4)));
    }
    drop(primary);
    assert_eq!(middle.client().ask("REPLICAOF NO ONE"), Value::ok());
    assert!(answers(&middle, "late", Some(4)), "a promoted node has them");
    assert_eq!(middle.client().ask("FUNCTION FLUSH"), Value::ok());
    eventually("none is left", || answers(&last, "late", None));
}

/// Subscribes to `news` and `shard:news`.
fn subscriber(node: &Server) -> Client {
    let mut client = node.client();
    for subscribe in ["SUBSCRIBE news", "SSUBSCRIBE shard:news"] {
        assert_eq!(client.ask(subscribe).items()[2].int().map(|count| count > 0), Some(true));
    }
    client
}

fn payload(message: &Value) -> i64 {
    let [kind, _, payload] = message.items() else { panic!("{message:?}") };
    assert!([&b"message"[..], b"smessage"].contains(&kind.bytes().expect("a kind")), "{message:?}");
    String::from_utf8_lossy(payload.bytes().expect("a payload")).parse().expect("a number")
}

/// Publishes increasing numbers, each after it was written to a key, and has the subscribers of `nodes` look for both.
fn messages_reach(primary: &Server, nodes: &[&Server]) {
    let mut client = primary.client();
    let mut listening: Vec<_> = nodes.iter().map(|node| (subscriber(node), node.client(), 0)).collect();
    for number in 1..=200 {
        client.ask(&format!("SET number {number}"));
        let publish = if number % 2 == 0 { "PUBLISH news" } else { "SPUBLISH shard:news" };
        assert_eq!(
            client.ask(&format!("{publish} {number}")),
            Value::Int(0),
            "nobody listens at the primary"
        );
        if number % 20 > 0 {
            continue;
        }
        for (listener, reader, last) in &mut listening {
            while *last < number {
                let heard = payload(&listener.read().expect("a message comes"));
                assert_eq!(heard, *last + 1, "none is lost while the replica keeps up");
                let has = reader.ask("GET number");
                let has: i64 = String::from_utf8_lossy(has.bytes().expect("it is there")).parse().unwrap();
                assert!(has >= heard, "{heard} was published, and {has} is here");
                *last = heard;
            }
        }
    }
}

#[test]
fn messages_reach_the_subscribers_of_replicas_and_do_not_overtake_writes() {
    let [primary, middle, last] = [3, 2, 1].map(|shards| Server::start(Options::shards(shards)));
    replicate(&middle, &primary);
    eventually("the first link is up", || is_up(&middle));
    replicate(&last, &middle);
    eventually("the second link is up", || is_up(&last));
    messages_reach(&primary, &[&middle, &last]);
    assert_eq!(last.client().ask("PUBLISH news own"), Value::Int(0));
}

fn redis() -> Option<Server> {
    if !installed("redis-server") {
        return None;
    }
    Some(Server::start(Options::redis().with(&[
        "--repl-diskless-sync-delay",
        "0",
        "--repl-backlog-size",
        "100mb",
    ])))
}

#[test]
fn functions_and_messages_of_a_redis_are_here_too() {
    let Some(primary) = redis() else { return };
    let [node, behind] = [2, 1].map(|shards| Server::start(Options::shards(shards)));
    assert_eq!(primary.client().must(&library("early", 1)), Value::bulk("early"));
    replicate(&node, &primary);
    eventually("the link is up", || is_up(&node));
    assert!(answers(&node, "early", Some(1)), "it came with the copy");
    replicate(&behind, &node);
    eventually("the second link is up", || is_up(&behind));
    assert_eq!(primary.client().must(&library("late", 2)), Value::bulk("late"));
    assert_eq!(primary.client().ask("FUNCTION DELETE early"), Value::ok());
    for node in [&node, &behind] {
        eventually("they are changed", || answers(node, "early", None) && answers(node, "late", Some(2)));
    }
    messages_reach(&primary, &[&node, &behind]);
    assert_eq!(info(&node, "redis_stream_errors"), "0");
}

const ACCOUNTS: u32 = 60;
const START: i64 = 1000;

/// Moves money between accounts in two databases, by MULTI and by scripts.
fn transfer(mut client: Client, stop: &AtomicBool) -> u64 {
    let script = "redis.call('decrby', KEYS[1], 7) redis.call('select', 1) redis.call('incrby', KEYS[2], 7)";
    for number in 0.. {
        if stop.load(Relaxed) {
            return number;
        }
        let (from, to) = (fastrand::u32(..ACCOUNTS), fastrand::u32(..ACCOUNTS));
        let reply = match number % 3 {
            0 => client.must(&args!["EVAL", script, "2", format!("a{from}"), format!("a{to}")]),
            of => {
                let second = if of == 1 { "SELECT 1" } else { "ECHO same" };
                let lines = [
                    "MULTI".into(),
                    format!("DECRBY a{from} 5"),
                    second.into(),
                    format!("INCRBY a{to} 5"),
                    "EXEC".into(),
                ];
                let last = lines.iter().map(|line| client.ask(line)).last().expect("there are some");
                client.ask("SELECT 0");
                last
            }
        };
        assert_eq!(reply.error_text(), "");
    }
    0
}

/// The sum over both databases, read by one transaction.
fn sum(node: &Server) -> i64 {
    let mut read = args!["MGET"];
    read.extend((0..ACCOUNTS).map(|number| format!("a{number}").into_bytes()));
    let block = [args!["MULTI"], read.clone(), args!["SELECT", "1"], read, args!["EXEC"]];
    let replies = node.client().must_all(&block);
    let [first, _, second] = replies[4].items() else { panic!("{replies:?}") };
    let accounts = first.items().iter().chain(second.items());
    accounts.map(|value| String::from_utf8_lossy(value.bytes().unwrap()).parse::<i64>().unwrap()).sum()
}

#[test]
fn nobody_sees_half_a_transaction_of_a_redis() {
    let Some(primary) = redis() else { return };
    let mut node = Server::start(Options { cores: 2, ..Options::shards(3) });
    let mut client = primary.client();
    for db in 0..2 {
        client.ask(&format!("SELECT {db}"));
        (0..ACCOUNTS).for_each(|number| drop(client.ask(&format!("SET a{number} {START}"))));
    }
    replicate(&node, &primary);
    eventually("the link is up", || is_up(&node));
    let (stop, right) = (AtomicBool::new(false), 2 * i64::from(ACCOUNTS) * START);
    let moved: u64 = thread::scope(|scope| {
        let clients: Vec<_> = (0..3)
            .map(|_| {
                let (client, stop) = (primary.client(), &stop);
                scope.spawn(move || transfer(client, stop))
            })
            .collect();
        let looked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            for round in 0..4 {
                let until = Instant::now() + Duration::from_secs(2);
                while Instant::now() < until {
                    assert_eq!(sum(&node), right, "in round {round}");
                }
                if round % 2 == 0 {
                    assert_eq!(client.ask("CLIENT KILL TYPE replica"), Value::Int(1));
                } else {
                    node.terminate();
                    node.restart();
                    assert_eq!(sum(&node), right, "after a stop");
                    replicate(&node, &primary);
                }
                eventually("the link is up again", || is_up(&node));
            }
        }));
        stop.store(true, Relaxed);
        let moved = clients.into_iter().map(|client| client.join().expect("redis-server runs")).sum();
        looked.unwrap_or_else(|why| std::panic::resume_unwind(why));
        moved
    });
    assert!(moved > 1000, "{moved} transfers");
    assert_eq!(client.info("sync_full"), 1, "it went on where it was");
    eventually("it has everything", || {
        info(&node, "slave_repl_offset") == client.info("master_repl_offset").to_string()
    });
    assert_eq!((sum(&node), info(&node, "redis_stream_errors")), (right, "0".into()));
}

#[test]
fn a_long_transaction_of_a_redis_is_applied_as_one() {
    const COMMANDS: usize = 100_000;
    let Some(primary) = redis() else { return };
    let node = Server::start(Options::shards(2));
    replicate(&node, &primary);
    eventually("the link is up", || is_up(&node));
    let mut client = primary.client();
    let mut block = vec![args!["MULTI"], args!["FLUSHALL"]];
    block.extend((0..COMMANDS).map(|number| args!["RPUSH", format!("list{}", number % 50), "x"]));
    block.push(args!["EXEC"]);
    block.chunks(5_000).for_each(|part| drop(client.must_all(part)));
    let expected = COMMANDS as i64 / 50;
    let mut reader = node.client();
    eventually("it has come", || {
        let ends = reader.must_all(&[
            args!["MULTI"],
            args!["LLEN", "list0"],
            args!["LLEN", "list49"],
            args!["EXEC"],
        ]);
        let lengths: Vec<_> = ends[3].items().iter().filter_map(Value::int).collect();
        assert!(lengths == [0, 0] || lengths == [expected, expected], "{lengths:?}");
        lengths[0] > 0
    });
    assert_eq!(info(&node, "redis_stream_errors"), "0");
}
