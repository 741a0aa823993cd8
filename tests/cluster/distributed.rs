//! Commands, transactions and scripts whose keys are on several nodes, while no node fails. The differential test compares
//! their replies with those of Redis, and `tests/stress/bank.rs` adds random faults.
//!
//! The faults looked for: a reader sees half of a command; a client starves; an item is lost or given twice; a command that
//! is too large changes something; the records of the protocol show among the keys, or stay.

use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::{eventually, metrics};
use haypile_tests::scripts::check;
use haypile_tests::small_changes::{self, change_after, change_all, make_all};
use haypile_tests::{args, repository};
use rand::seq::IndexedRandom;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

/// Three nodes, and a key on each. Its name begins with a hash tag, so that longer names stay on that node.
pub fn spread(arguments: &[&str]) -> (Cluster, [String; 3]) {
    spread_with(&Options::shards(2).with(arguments))
}

pub fn spread_with(options: &Options) -> (Cluster, [String; 3]) {
    let cluster = all_primaries(3, options);
    let keys = [0, 1, 2].map(|node| key_on(&cluster, node));
    cluster.nodes.iter().for_each(|node| await_distribution(node, &keys));
    (cluster, keys)
}

/// A cluster in which each node has slots. One that registers a second after the others gets none.
pub fn all_primaries(count: usize, options: &Options) -> Cluster {
    let have_slots = |cluster: &Cluster| (0..count).all(|node| !cluster.primary_slots(node).is_empty());
    (0..5).map(|_| Cluster::start(count, options)).find(have_slots).expect("all nodes get slots")
}

/// A node waits until it has seen the versions of all others.
pub fn await_distribution(node: &Server, keys: &[String]) {
    eventually("the node combines keys", || {
        node.client().ask(&format!("SUNION {}", keys.join(" "))).error_text().is_empty()
    });
}

/// The first slot of which a node is the primary, and the nodes that copy it.
pub fn first_slot_of(cluster: &Cluster, node: usize) -> (u32, Vec<usize>) {
    let status = cluster.tool("status").0;
    let index = |address: &str| cluster.nodes.iter().position(|node| node.address().to_string() == address);
    let first = status.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        let slot = words.next()?.split(['-', ',']).next()?.parse::<u32>().ok()?;
        (index(words.next()?)? == node).then(|| (slot, words.filter_map(index).collect()))
    });
    first.unwrap_or_else(|| panic!("node {node} is no primary in {status}"))
}

fn key_on(cluster: &Cluster, node: usize) -> String {
    key_in(first_slot_of(cluster, node).0)
}

pub fn key_in(slot: u32) -> String {
    let tag =
        (0..).map(|tag: u32| tag.to_string()).find(|tag| crc32fast::hash(tag.as_bytes()) % 1024 == slot);
    format!("{{{}}}", tag.unwrap())
}

pub fn exec(client: &mut Client, lines: &[String]) -> Value {
    let commands = lines.iter().map(|line| line.split(' ').map(Vec::from).collect());
    let all: Vec<_> = [args!["MULTI"]].into_iter().chain(commands).chain([args!["EXEC"]]).collect();
    client.must_all(&all).pop().unwrap()
}

fn texts(reply: &Value) -> Vec<String> {
    reply.items().iter().map(|item| if item.is_nil() { "nil".into() } else { item.said() }).collect()
}

/// The keys that the stores of all nodes have, with those that clients do not see.
pub fn stored_keys(cluster: &Cluster) -> u64 {
    let of_line = |line: &str| {
        let rest =
            line.strip_prefix("haypile_keys{").or_else(|| line.strip_prefix("haypile_replica_keys{"))?;
        rest.rsplit(' ').next()?.parse::<u64>().ok()
    };
    cluster.nodes.iter().map(|node| metrics(node).lines().filter_map(of_line).sum::<u64>()).sum()
}

#[test]
fn the_protocol_holds_in_every_order_of_events() {
    let model =
        Command::new("python3").arg(repository().join("tests/models/transactions.py")).arg("3").output();
    assert!(check(model.expect("Python is installed"), "the model").contains("failovers: no fault"));
}

#[test]
fn values_of_any_size_move_between_nodes() {
    let (cluster, [a, b, c]) = spread(&[]);
    let mut client = cluster.nodes[0].client();
    let long: Vec<u8> = (0..5_000_000_u32).map(|at| (at % 251) as u8).collect();
    assert_eq!(client.must(&args!["SET", a, long, "EX", "1000"]), Value::ok());
    assert_eq!(client.ask(&format!("RENAME {a} {b}")), Value::ok());
    assert_eq!(client.ask(&format!("BITOP OR {c} {a} {b}")), Value::Int(5_000_000));
    assert!(client.ask(&format!("GET {c}")).bytes() == Some(&long));
    assert!(client.ask(&format!("TTL {b}")).int() > Some(900));
    assert_eq!(client.ask(&format!("DEL {a} {b} {c}")), Value::Int(2));

    for (key, step) in [(&b, 2), (&c, 3)] {
        let members = (0..60_000).step_by(step).map(|member: u32| format!("m{member}").into_bytes());
        client.must(&args!["SADD", key].into_iter().chain(members).collect::<Vec<_>>());
    }
    assert_eq!(client.ask(&format!("SINTERSTORE {a} {b} {c}")), Value::Int(10_000));
    assert_eq!(client.ask(&format!("ZUNIONSTORE {b}z 3 {a} {b} {c}")), Value::Int(40_000));
    assert_eq!(client.ask(&format!("COPY {b}z {c}z")), Value::Int(1));
    assert_eq!(client.ask(&format!("ZCOUNT {c}z 3 3")), Value::Int(10_000));
    assert_eq!(client.ask("DBSIZE"), Value::Int(5));
}

/// A transaction that only reads on other nodes needs no prepare record. Each limit is below the size of the values.
#[test]
fn a_small_change_in_a_transaction_over_nodes_logs_few_bytes() {
    let (cluster, [a, b, c]) = spread(&["--cluster-copies", "1"]);
    let alone = Server::start(Options::shards(1));
    let logged = || cluster.nodes.iter().map(|node| node.client().info("log_bytes")).sum::<u64>();
    let mut client = cluster.nodes[0].client();
    make_all(&mut client);
    let mut large = Vec::new();
    for (command, rounds, max_bytes) in [("GET", 10..20, 500), ("INCR", 20..30, 2_000)] {
        for key in small_changes::keys() {
            let (before, others) = (logged(), format!("{command} {a};{command} {b};{command} {c}"));
            rounds.clone().for_each(|round| change_after(&mut client, &others, key, round));
            let each = (logged() - before) / rounds.len() as u64;
            large.extend((each > max_bytes).then_some((command, key, each)));
        }
    }
    assert_eq!(large, []);
    make_all(&mut alone.client());
    change_all(&mut alone.client(), 10..30);
    for key in small_changes::keys() {
        assert_eq!(client.must(&args!["DUMP", key]), alone.client().must(&args!["DUMP", key]), "{key}");
    }
}

#[test]
fn watched_keys_may_be_on_any_nodes() {
    let (cluster, keys) = spread(&[]);
    let [mut client, mut other] = [0, 1].map(|node| cluster.nodes[node].client());
    for (written, changed) in (0..3).flat_map(|written| (0..4).map(move |changed| (written, changed))) {
        for key in keys.iter().cycle().skip(written).take(3) {
            assert_eq!(client.ask(&format!("WATCH {key}")), Value::ok());
        }
        keys.get(changed).into_iter().for_each(|key| drop(other.ask(&format!("APPEND {key} 1"))));
        let said = exec(&mut client, &[format!("SET {} 1", keys[written])]);
        assert_eq!(said == Value::NilArray, changed < 3, "{said:?}");
    }
    // The keys of the transaction are on another node than the watched one.
    for (changes, reply) in [("STRLEN", Value::Array(vec![Value::ok()])), ("DEL", Value::NilArray)] {
        client.ask(&format!("WATCH {}", keys[1]));
        other.ask(&format!("{changes} {}", keys[1]));
        assert_eq!(exec(&mut client, &[format!("SET {} 2", keys[2])]), reply);
    }
    client.ask(&format!("WATCH {}", keys.join(" ")));
    client.ask("UNWATCH");
    other.ask(&format!("DEL {}", keys.join(" ")));
    assert_eq!(
        exec(&mut client, &[format!("INCR {}", keys[0]), format!("INCR {}", keys[1])]).items().len(),
        2
    );
}

#[test]
fn no_reader_sees_half_of_an_mset_or_any_record() {
    let (cluster, [a, b, c]) = spread(&[]);
    let (has_ended, mget) = (AtomicBool::new(false), format!("MGET {a} {b} {c}"));
    let mset =
        |client: &mut Client, value: usize| client.ask(&format!("MSET {a} {value} {b} {value} {c} {value}"));
    assert_eq!(mset(&mut cluster.nodes[0].client(), 0), Value::ok());
    thread::scope(|scope| {
        let read = |mut client: Client| {
            while !has_ended.load(Relaxed) {
                let values = texts(&client.ask(&mget));
                assert!(values.len() == 3 && values.iter().all(|value| *value == values[0]), "{values:?}");
                assert_eq!((client.ask("KEYS *").items().len(), client.ask("DBSIZE")), (3, Value::Int(3)));
                assert!([&a, &b, &c].contains(&&client.ask("RANDOMKEY").said()));
            }
        };
        cluster.nodes.iter().map(Server::client).for_each(|client| drop(scope.spawn(move || read(client))));
        let mut clients: Vec<Client> = cluster.nodes.iter().map(Server::client).collect();
        let replies: Vec<Value> = (0..300).map(|value| mset(&mut clients[value % 3], value)).collect();
        has_ended.store(true, Relaxed);
        assert!(replies.iter().all(|reply| *reply == Value::ok()), "{replies:?}");
    });
    eventually("all records are deleted", || stored_keys(&cluster) == 3 * 3);

    let mut client = cluster.nodes[0].client();
    let before = client.info("distributed_transactions");
    assert!(before >= 100 && metrics(&cluster.nodes[0]).contains("haypile_distributed_transactions_total{"));
    assert_eq!(exec(&mut client, &[format!("INCR {b}"), format!("RENAME {b} {b}2")]).items().len(), 2);
    assert_eq!(client.ask("CONFIG SET cluster-atomic-commands no"), Value::ok());
    assert_eq!((mset(&mut client, 7), texts(&client.ask(&mget))), (Value::ok(), vec!["7".to_owned(); 3]));
    assert_eq!(client.info("distributed_transactions"), before);
    assert_eq!(client.ask(&format!("MSETNX {a} 1 {b} 1")), Value::Int(0));
    assert_eq!(client.info("distributed_transactions"), before + 1);
}

#[test]
fn fifty_clients_that_fight_over_ten_keys_all_make_progress() {
    const SCRIPT: &str = "for _, key in ipairs(ARGV) do redis.call('incr', key) end return 1";
    const ROUNDS: usize = 12;
    let (cluster, tags) = spread(&[]);
    let keys: Vec<String> = (0..10).map(|key| format!("{}{key}", tags[key % 3])).collect();
    let fight = |number: usize| {
        let (mut client, mut longest) = (cluster.nodes[number % 3].client(), Duration::ZERO);
        for _ in 0..ROUNDS {
            let (three, began) = (keys.sample(&mut rand::rng(), 3).collect::<Vec<_>>(), Instant::now());
            let said = match number % 2 {
                0 => exec(&mut client, &three.iter().map(|key| format!("INCR {key}")).collect::<Vec<_>>()),
                // It declares no key, so it takes them in any order.
                _ => client.must(&args!["EVAL", SCRIPT, "0", three[0], three[1], three[2]]),
            };
            assert!(said == Value::Int(1) || said.items().len() == 3, "{said:?}");
            longest = longest.max(began.elapsed());
        }
        longest
    };
    let longest = thread::scope(|scope| {
        let clients: Vec<_> = (0..50).map(|number| scope.spawn(move || fight(number))).collect();
        clients.into_iter().map(|client| client.join().unwrap()).max()
    });
    let counts = texts(&cluster.nodes[0].client().ask(&format!("MGET {}", keys.join(" "))));
    assert_eq!(counts.iter().map(|count| count.parse::<usize>().unwrap()).sum::<usize>(), 50 * ROUNDS * 3);
    let retries: u64 = cluster.nodes.iter().map(|node| node.client().info("distributed_retries")).sum();
    println!("{retries} retries, and the longest transaction took {longest:?}");
    assert!(retries > 0);
}

#[test]
fn blocked_clients_get_each_item_once() {
    const ITEMS: usize = 240;
    let (cluster, [a, b, c]) = spread(&[]);
    let mut producer = cluster.nodes[0].client();
    for key in [&a, &b, &c] {
        assert_eq!(producer.ask(&format!("XGROUP CREATE {key}x group $ MKSTREAM")), Value::ok());
    }
    let consumers = [
        format!("BRPOP {a} {b} {c} 1"),
        format!("BLMOVE {b} {c}taken LEFT LEFT 1"),
        format!("BLMPOP 1 2 {c} {a} LEFT"),
        format!("BZPOPMIN {a}z {b}z {c}z 1"),
        format!("XREADGROUP GROUP group me COUNT 1 BLOCK 1000 STREAMS {a}x {b}x {c}x > > >"),
    ];
    fn items_in(reply: &Value) -> Vec<String> {
        let own = reply.bytes().map(|_| reply.said()).filter(|text| text.starts_with("item"));
        own.into_iter().chain(reply.items().iter().flat_map(items_in)).collect()
    }
    let has_ended = AtomicBool::new(false);
    let consume = |node: &Server, line: &str| {
        let (mut client, mut items) = (node.client(), Vec::new());
        loop {
            let (is_last, reply) = (has_ended.load(Relaxed), client.ask(line));
            assert_eq!(reply.error_text(), "", "{line}");
            items.extend(items_in(&reply));
            if is_last && reply.is_nil() {
                return items;
            }
        }
    };
    let items: Vec<String> = thread::scope(|scope| {
        let all = cluster.nodes.iter().flat_map(|node| consumers.iter().map(move |line| (node, line)));
        let threads: Vec<_> = all.map(|(node, line)| scope.spawn(move || consume(node, line))).collect();
        for item in 0..ITEMS {
            let key = [&a, &b, &c][item % 3];
            producer.ask(&match item / 3 % 3 {
                0 => format!("LPUSH {key} item{item}"),
                1 => format!("ZADD {key}z 1 item{item}"),
                _ => format!("XADD {key}x * f item{item}"),
            });
            thread::sleep(Duration::from_millis(3));
        }
        has_ended.store(true, Relaxed);
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    assert_eq!((items.len(), items.iter().collect::<BTreeSet<_>>().len()), (ITEMS, ITEMS));
}

#[test]
fn a_blocked_client_is_woken_from_any_node_and_takes_nothing_once_it_is_gone() {
    let (cluster, keys) = spread(&[]);
    let (mut admin, mut blocked) = (cluster.nodes[0].client(), cluster.nodes[0].client());
    let id = blocked.ask("CLIENT ID").int().unwrap();
    let block = |admin: &mut Client, blocked: &mut Client| {
        blocked.send(&args!["BLPOP", keys[0], keys[1], keys[2], "0"]).unwrap();
        eventually("it is blocked", || {
            admin.ask(&format!("CLIENT LIST ID {id}")).said().contains(" flags=b ")
        });
    };
    for (at, key) in keys.iter().enumerate() {
        block(&mut admin, &mut blocked);
        // As in Redis, the blocked client is served before the next command.
        let replies = cluster.nodes[at].client().must_all(&[args!["RPUSH", key, "item"], args!["LLEN", key]]);
        assert_eq!(texts(&blocked.read().unwrap()), [key, "item"]);
        assert_eq!(replies[0], Value::Int(1));
    }
    block(&mut admin, &mut blocked);
    assert_eq!(admin.ask(&format!("CLIENT UNBLOCK {id}")), Value::Int(1));
    assert_eq!(blocked.read().unwrap(), Value::NilArray);

    block(&mut admin, &mut blocked);
    drop(blocked);
    eventually("it is gone", || admin.ask(&format!("CLIENT LIST ID {id}")).said().is_empty());
    for key in &keys {
        assert_eq!(admin.ask(&format!("RPUSH {key} stays")), Value::Int(1));
    }
    thread::sleep(Duration::from_millis(200));
    assert_eq!(admin.ask(&format!("EXISTS {}", keys.join(" "))), Value::Int(3));
}

#[test]
fn what_is_too_large_or_too_slow_changes_nothing() {
    let (cluster, [a, b, c]) = spread(&[]);
    let mut client = cluster.nodes[0].client();
    client.set_timeout(Duration::from_secs(60));
    let pairs = |command: &str| {
        let words = (0..50_001).flat_map(|key| args![format!("key{key}"), "v"]);
        args![command].into_iter().chain(words).collect::<Vec<_>>()
    };
    let refused = |said: Value, why: &str| {
        let text = said.error_text();
        assert!(text.contains(why) && text.ends_with("nothing was changed"), "{why}: {text}");
    };
    refused(client.must(&pairs("MSETNX")), "50000 keys");
    let large =
        "redis.call('set', KEYS[1], 1) for n = 1, 9 do redis.call('set', KEYS[2] .. n, ('x'):rep(8e6)) end";
    refused(client.must(&args!["EVAL", large, "2", b, c]), "64 MiB");
    let endless = "redis.call('set', KEYS[1], 1) redis.call('set', KEYS[2], 1) while true do end";
    assert_eq!(client.ask("CONFIG SET busy-reply-threshold 100"), Value::ok());
    client.send(&args!["EVAL", endless, "2", a, b]).unwrap();
    thread::sleep(Duration::from_secs(2));
    assert!(cluster.nodes[0].client().ask(&format!("MGET {a}other {b}other")).items().len() == 2);
    refused(client.read().unwrap(), "10 seconds");
    assert_eq!(client.ask("DBSIZE"), Value::Int(0));
    assert_eq!(client.ask(&format!("MSET {a} 1 {b} 1")), Value::ok());
    // MSET has never had a limit. It runs in parts.
    assert_eq!(client.must(&pairs("MSET")), Value::ok());
    assert_eq!(client.ask("DBSIZE"), Value::Int(50_003));
}

#[test]
fn clients_cannot_disturb_the_protocol() {
    let (cluster, [a, b, _]) = spread(&[]);
    let node = &cluster.nodes[0];
    for message in [&b"\xff\xff\xff\xff"[..], b"\0\0\0\x03abc", b"\0\0\0\0"] {
        let mut client = node.client();
        client.send(&args!["HAYPILE-TRANSACTION", message]).unwrap();
        client.read_to_close().expect("the connection is closed");
    }
    let mut client = node.client();
    assert_eq!(client.ask("ACL SETUSER ann on nopass +@all -@admin ~*"), Value::ok());
    let record = [&b"\xff\xfehaypile{000001}"[..], &[0; 10]].concat();
    assert!(client.must(&args!["SET", record, "1"]).error_text().contains("reserved"));
    assert_eq!(client.ask(&format!("MSET {a} 1 {b} 1")), Value::ok());
    assert_eq!(client.ask("AUTH ann x"), Value::ok());
    assert!(client.ask("HAYPILE-TRANSACTION x").error_text().starts_with("NOPERM"));

    assert_eq!(node.client().ask(&format!("ACL SETUSER ann resetkeys ~{a}")), Value::ok());
    let said =
        client.must(&args!["EVAL", "redis.call('del', KEYS[1]) redis.call('del', ARGV[1])", "1", a, b]);
    assert!(said.error_text().contains("access"), "{said:?}");
    assert_eq!(node.client().ask(&format!("GET {b}")), Value::bulk("1"));
}

#[test]
fn cluster_clients_keep_the_rules_of_redis_cluster() {
    let cluster = Cluster::three(&["--cluster-clients", "on"]);
    let keys: Vec<String> = (0..20).map(|key| format!("key{key}")).collect();
    await_distribution(&cluster.nodes[0], &keys);
    let mut client =
        Client::connect(SocketAddr::from(([127, 0, 0, 1], cluster.nodes[0].port() + 1))).unwrap();
    for command in ["SUNION", "EVAL return(1) 20"] {
        let said = client.ask(&format!("{command} {}", keys.join(" "))).error_text();
        assert!(said.starts_with("CROSSSLOT "), "{command}: {said}");
    }
    client.ask(&format!("WATCH {}", keys.join(" ")));
    assert!(exec(&mut client, &[]).error_text().contains("CROSSSLOT "));
}

#[test]
fn events_invalidations_and_wait_follow_a_transaction() {
    let (cluster, [a, b, c]) = spread(&[]);
    let [mut writer, mut subscriber, mut cache] = [0, 1, 2].map(|node| cluster.nodes[node].client());
    for node in &cluster.nodes {
        assert_eq!(node.client().ask("CONFIG SET notify-keyspace-events EA"), Value::ok());
    }
    subscriber.ask("SUBSCRIBE __keyevent@0__:rename_from __keyevent@0__:rename_to news");
    (0..2).for_each(|_| drop(subscriber.read()));
    writer.ask(&format!("SET {b} 1"));
    cache.ask("HELLO 3");
    cache.ask("CLIENT TRACKING on");
    assert!(cache.ask(&format!("GET {c}")).is_nil());

    assert_eq!(exec(&mut writer, &[format!("RENAME {b} {c}"), format!("PUBLISH news {a}")]).items().len(), 2);
    assert_eq!(writer.ask("WAIT 2 10000"), Value::Int(2));
    let messages: BTreeSet<String> =
        (0..3).map(|_| texts(&subscriber.read().unwrap())[1..].join(" ")).collect();
    let expected = [
        format!("__keyevent@0__:rename_from {b}"),
        format!("__keyevent@0__:rename_to {c}"),
        format!("news {a}"),
    ];
    assert_eq!(messages, expected.into());
    assert_eq!(texts(&cache.read().unwrap().items()[1]), [c]);
}

#[test]
fn a_field_that_no_link_can_carry_is_renamed_in_pieces_but_not_read() {
    let (cluster, [a, b, _]) =
        spread_with(&Options::shards(1).memory_budget("2GiB").with(&["--cluster-copies", "1"]));
    let mut client = cluster.nodes[1].client();
    client.set_timeout(Duration::from_secs(60));
    assert_eq!(client.must(&args!["HSET", b, "field", vec![7; 129 << 20]]), Value::Int(1));
    let mut client = cluster.nodes[2].client();
    client.set_timeout(Duration::from_secs(60));
    let said = exec(&mut client, &[format!("HGET {b} field"), format!("DEL {a}")]).error_text();
    // A busy machine reaches the limit on the time first.
    assert!(said.contains("64 MiB") || said.contains("within 10 seconds"), "{said}");
    assert_eq!(client.ask(&format!("RENAME {b} {a}")), Value::ok());
    assert!(cluster.nodes[0].client().ask(&format!("HGET {a} field")) == Value::bulk(vec![7; 129 << 20]));
}

#[test]
fn wait_asks_the_nodes_on_which_a_forwarded_script_may_have_written() {
    let (cluster, [_, b, c]) = spread(&[]);
    let mut client = cluster.nodes[0].client();
    assert_eq!(client.must(&args!["EVAL", "return redis.call('incr', ARGV[1])", "1", b, c]), Value::Int(1));
    assert_eq!(client.ask("WAIT 2 10000"), Value::Int(2));
    let links = cluster.nodes[2].client().ask("CLIENT LIST").said();
    assert!(links.contains(" cmd=haypile-wait "), "{links}");
}

#[test]
fn a_blocked_client_on_a_paused_node_holds_up_nobody() {
    let (cluster, [a, b, _]) = spread(&[]);
    let [mut blocked, mut admin, mut writer] = [0, 0, 1].map(|node| cluster.nodes[node].client());
    let mut round = || {
        blocked.send(&args!["BLPOP", a, b, "0"]).unwrap();
        eventually("it is blocked", || admin.info("blocked_clients") == 1);
        assert_eq!(admin.ask("CLIENT PAUSE 60000 WRITE"), Value::ok());
        let began = Instant::now();
        assert_eq!(writer.must_all(&[args!["RPUSH", b, "first"], args!["LPOP", b]])[1], Value::bulk("first"));
        let took = began.elapsed();
        assert_eq!(admin.ask("CLIENT UNPAUSE"), Value::ok());
        thread::sleep(Duration::from_millis(200));
        writer.ask(&format!("RPUSH {b} second"));
        assert_eq!(texts(&blocked.read().unwrap()), [&b, "second"]);
        took
    };
    // A key waits a second for the clients that are blocked on it.
    assert!((0..5).any(|_| round() < Duration::from_millis(900)));
}
