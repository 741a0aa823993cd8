//! Commands that copy or compute a value need no memory by its size, and stay atomic.

use crate::distributed::{exec, spread_with};
use haypile_tests::args;
use haypile_tests::filling::{MIB, OOM, each, noise};
use haypile_tests::harness::{Client, Options, Server, Value, installed};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::{eventually, replicate};
use haypile_tests::redis_data::{same_keys, same_values};
use std::collections::BTreeMap;
use std::ops::Range;
use std::thread::sleep;
use std::time::{Duration, Instant};

const TYPES: [&str; 6] = ["hash", "set", "zset", "list", "stream", "string"];
const BATCH: usize = 100;
/// Flushes and compactions all the time, which must spare the elements that no row refers to yet.
const RESTLESS: &str = "HAYPILE_KNOBS=flush-bytes=300000,compact-now=1,unprepared-bytes=20000";

/// Adds so many batches of elements, which do not compress.
fn fill(client: &mut Client, kind: &str, key: &str, batches: Range<usize>, bytes: usize) {
    let member = |n: usize| [format!("{n}:").as_bytes(), noise(n, bytes)].concat();
    let batch = |batch: usize| {
        let numbers = batch * BATCH..(batch + 1) * BATCH;
        let (command, words): (_, Vec<_>) = match kind {
            "hash" => ("HSET", numbers.flat_map(|n| [n.to_string().into(), member(n)]).collect()),
            "set" => ("SADD", numbers.map(member).collect()),
            "zset" => {
                ("ZADD", numbers.flat_map(|n| [(n * 7 % 1000).to_string().into(), member(n)]).collect())
            }
            "list" => ("RPUSH", numbers.map(member).collect()),
            "numbers" => {
                ("RPUSH", numbers.map(|n| format!("{}.5", (n * 7919 % 9973) as i64 - 5000).into()).collect())
            }
            "places" => {
                let degrees = |n: usize| format!("{}", (n % 20_011) as f64 / 1000.0).into();
                ("GEOADD", numbers.flat_map(|n| [degrees(n), degrees(n * 77), member(n)]).collect())
            }
            "stream" => ("XADD", args![format!("{batch}-1"), "field", noise(batch, BATCH * bytes)]),
            _ => ("APPEND", args![noise(batch, BATCH * bytes)]),
        };
        [args![command, key], words].concat()
    };
    assert!(each(client, batches, batch).iter().all(|reply| reply.error_text().is_empty()));
    client.set_timeout(Duration::from_secs(900));
}

fn restless(shards: u16) -> Options {
    Options { under: vec!["env".into(), RESTLESS.into()], ..Options::shards(shards) }
}

/// `a`, `b` and `c` begin the names of keys.
fn answers_as_redis(ours: &Server, [a, b, c]: &[String; 3]) {
    let Some(redis) = Options::redis_8().map(Server::start) else { return };
    let mut both = [redis.client(), ours.client()];
    let mut keys = Vec::new();
    for client in &mut both {
        TYPES.iter().for_each(|kind| fill(client, kind, &format!("{a}{kind}"), 0..150, 200));
        fill(client, "set", &format!("{b}set2"), 20..170, 200);
        fill(client, "zset", &format!("{b}zset2"), 20..170, 200);
        fill(client, "string", &format!("{b}string2"), 20..143, 200);
        fill(client, "list", &format!("{b}long"), 0..1, 70_000);
        fill(client, "numbers", &format!("{b}numbers"), 0..150, 0);
        fill(client, "places", &format!("{b}places"), 0..150, 200);
        client.ask(&format!("XGROUP CREATE {a}stream readers 9-0"));
        client.ask(&format!("PEXPIREAT {a}list 99999999999999"));
        client.ask(&format!("HPEXPIREAT {a}hash 9999999999999 FIELDS 1 77"));
    }
    let mut programs: Vec<Vec<String>> = Vec::new();
    for (number, line) in [
        "SUNIONSTORE KEY Aset Bset2",
        "SINTERSTORE KEY Aset Bset2",
        "SDIFFSTORE KEY Aset missing",
        "ZUNIONSTORE KEY 3 Azset Bzset2 Aset WEIGHTS 0.1 3.3 -7",
        "ZUNIONSTORE KEY 2 Azset Bzset2 AGGREGATE MIN",
        "ZINTERSTORE KEY 2 Bset2 Azset AGGREGATE MAX",
        "ZDIFFSTORE KEY 2 Azset Bzset2",
        "ZRANGESTORE KEY Azset 900 (10 BYSCORE REV",
        "SORT Aset ALPHA DESC LIMIT 7 14000 STORE KEY",
        "SORT Alist BY nosort DESC LIMIT 7 14000 STORE KEY",
        "SORT Azset BY nosort DESC LIMIT 14990 20 GET # GET # STORE KEY",
        "SORT Bnumbers DESC STORE KEY",
        "SORT Blong ALPHA STORE KEY",
        "GEOSEARCHSTORE KEY Bplaces FROMLONLAT 1 1 BYRADIUS 5000 km",
        "GEOSEARCHSTORE KEY Bplaces FROMLONLAT 1 1 BYRADIUS 5000 km DESC COUNT 12000",
        "BITOP XOR KEY Astring Bstring2 missing",
    ]
    .iter()
    .enumerate()
    {
        keys.push(format!("{c}{number}"));
        let name = |word: &str| match word.split_at(1) {
            ("K", "EY") => format!("{c}{number}"),
            ("A", rest) if rest.starts_with(char::is_lowercase) => format!("{a}{rest}"),
            ("B", rest) if rest.starts_with(char::is_lowercase) => format!("{b}{rest}"),
            _ => word.to_owned(),
        };
        programs.push(vec![line.split(' ').map(name).collect::<Vec<_>>().join(" ")]);
    }
    for kind in TYPES {
        programs.push(vec![format!("COPY {a}{kind} {b}{kind}")]);
        programs.push(vec![format!("RENAME {a}{kind} {c}{kind}")]);
        keys.extend([format!("{b}{kind}"), format!("{c}{kind}")]);
    }
    // XINFO STREAM has fewer fields than in Redis 8.8.
    keys.retain(|key| !key.ends_with("stream"));
    programs
        .extend([b, c].map(|of| vec![format!("XRANGE {of}stream - +"), format!("XINFO GROUPS {of}stream")]));
    // A later command reads and changes what an earlier one has stored, also twice under one name.
    programs.push(vec![
        format!("RENAME {c}hash {b}hash"),
        format!("HGET {b}hash 14000"),
        format!("HDEL {b}hash 5 6"),
        format!("RENAME {b}hash {c}hash"),
        format!("COPY {c}hash {b}hash"),
        format!("ZUNIONSTORE {c}zset 2 {c}zset {b}zset2"),
        format!("ZRANK {c}zset missing"),
        format!("ZPOPMIN {c}zset 3"),
        format!("ZUNIONSTORE {c}zset 1 {c}zset WEIGHTS 2"),
        format!("HPEXPIRETIME {b}hash FIELDS 1 77"),
    ]);
    for lines in programs {
        let [theirs, ours] = both.each_mut().map(|client| match &lines[..] {
            [line] => client.ask(line),
            _ => exec(client, &lines),
        });
        assert_eq!(ours, theirs, "{lines:?}");
    }
    let [theirs, ours] = &mut both;
    assert_eq!(ours.ask("DBSIZE"), theirs.ask("DBSIZE"));
    same_values(theirs, ours, &keys.into_iter().map(Vec::from).collect::<Vec<_>>(), true);
}

fn plain_names() -> [String; 3] {
    ["a:", "b:", "c:"].map(String::from)
}

#[test]
fn they_equal_those_of_redis_on_one_shard_and_after_a_crash() {
    let mut node = Server::start(restless(1));
    let copy = Server::start(Options::shards(2));
    replicate(&copy, &node);
    answers_as_redis(&node, &plain_names());
    assert_eq!(node.client().ask("WAIT 1 60000"), Value::Int(1));
    eventually("the replica has all", || copy.client().ask("EXISTS b:hash c:hash") == Value::Int(2));
    assert_eq!(copy.client().ask("REPLICAOF NO ONE"), Value::ok());
    node.kill9();
    node.restart();
    same_keys(&node, &copy, true);
}

#[test]
fn they_equal_those_of_redis_on_several_shards_and_at_a_redis_that_follows() {
    if !installed("redis-server") {
        return;
    }
    let (node, follower) = (Server::start(restless(4)), Server::start(Options::redis()));
    follower.client().must(&args!["REPLICAOF", "127.0.0.1", node.port().to_string()]);
    eventually("it follows", || follower.client().info_text().contains("master_link_status:up"));
    answers_as_redis(&node, &plain_names());
    let mut client = node.client();
    client.set_timeout(Duration::from_secs(90));
    // Redis 7.0 shows more digits of these scores.
    assert_eq!(client.ask("DEL c:3"), Value::Int(1));
    assert_eq!(client.ask("WAIT 1 60000"), Value::Int(1));
    same_keys(&node, &follower, false);
}

#[test]
fn they_equal_those_of_redis_over_nodes() {
    let (cluster, names) = spread_with(&Options::shards(1));
    answers_as_redis(&cluster.nodes[0], &names);
}

#[test]
fn a_transaction_whose_copy_is_refused_deletes_nothing() {
    let node = Server::start(Options::shards(1).with(&["--max-disk-bytes", "256MiB"]));
    let mut client = node.client();
    fill(&mut client, "hash", "live", 0..400, 1000);
    assert_eq!(exec(&mut client, &["COPY live kept".into(), "DEL live".into()]).error_text(), OOM);
    let script = "redis.pcall('COPY', KEYS[1], KEYS[2]) return redis.call('DEL', KEYS[1])";
    assert_eq!(client.must(&args!["EVAL", script, "2", "live", "kept"]).error_text(), OOM);
    assert_eq!((client.ask("HLEN live"), client.ask("DBSIZE")), (Value::Int(40_000), Value::Int(1)));
}

#[test]
fn a_transaction_that_runs_again_does_not_trip_its_own_watch() {
    let node = Server::start(Options::shards(1));
    let (mut client, mut other) = (node.client(), node.client());
    fill(&mut client, "hash", "building", 0..50, 1000);
    client.ask("WATCH live");
    let lines = ["COPY building live".into(), "EVAL return(redis.call('INCR','undeclared')) 0".into()];
    assert_eq!(exec(&mut client, &lines), Value::Array(vec![Value::Int(1); 2]));
    // Once the value is the key's, a write of its elements is a change.
    client.ask("WATCH live");
    assert_eq!(other.ask("COPY building live REPLACE"), Value::Int(1));
    assert!(exec(&mut client, &["DEL live".into()]).is_nil());
    client.ask("WATCH live");
    assert_eq!(other.ask("HSET live 7 other"), Value::Int(0));
    assert!(exec(&mut client, &["DEL live".into()]).is_nil());
}

#[test]
fn they_equal_those_of_redis_beside_changes_of_whole_databases() {
    let Some(redis) = Options::redis_8().map(Server::start) else { return };
    let programs: [&[&str]; 5] = [
        &["SWAPDB 0 1", "SELECT 1", "COPY hash copy", "HGET copy 77", "HDEL copy 5", "SELECT 0"],
        &["SELECT 1", "COPY copy other", "SWAPDB 1 0", "SELECT 0", "HGET other 78", "MOVE other 1"],
        &["SELECT 1", "FLUSHDB", "SELECT 0", "RENAME copy kept", "COPY hash copy DB 1"],
        &["SWAPDB 0 1", "FLUSHDB", "SELECT 1", "MOVE kept 0", "SELECT 0", "HGET kept 79"],
        &["SELECT 1", "COPY hash lost", "MOVE hash 0", "FLUSHDB", "SWAPDB 0 1", "SELECT 0"],
    ];
    for shards in [1, 4] {
        let mut node = Server::start(restless(shards));
        let (copy, follower) = (Server::start(Options::shards(2)), Server::start(Options::redis()));
        replicate(&copy, &node);
        follower.client().must(&args!["REPLICAOF", "127.0.0.1", node.port().to_string()]);
        eventually("it follows", || follower.client().info_text().contains("master_link_status:up"));
        let mut both = [redis.client(), node.client()];
        for client in &mut both {
            assert_eq!(client.ask("FLUSHALL"), Value::ok());
            fill(client, "hash", "hash", 0..20, 200);
        }
        let hashes = |server: &Server| {
            let mut client = server.client();
            let mut all = BTreeMap::new();
            for table in 0..2 {
                assert_eq!(client.ask(&format!("SELECT {table}")), Value::ok());
                for key in client.ask("KEYS *").items().iter().map(Value::said) {
                    all.insert((table, key.clone()), client.ask(&format!("HKEYS {key}")).items().len());
                }
            }
            all
        };
        for lines in programs {
            let lines: Vec<_> = lines.iter().map(|line| line.to_string()).collect();
            let [theirs, ours] = both.each_mut().map(|client| exec(client, &lines));
            assert_eq!(ours, theirs, "{lines:?}");

            assert_eq!(hashes(&node), hashes(&redis), "{lines:?}");
            for server in [&copy, &follower] {
                eventually(&format!("all have the result of {lines:?}"), || hashes(server) == hashes(&redis));
            }
        }
        node.kill9();
        node.restart();
        assert_eq!(hashes(&node), hashes(&redis));
    }
}

#[test]
fn values_that_would_have_to_be_held_after_flushdb_are_refused() {
    let node = Server::start(small_budget());
    let mut client = node.client();
    fill(&mut client, "hash", "live", 0..70, 1000);
    let lines = ["SELECT 1", "SET old 1", "SELECT 0"];
    lines.iter().for_each(|line| assert_eq!(client.ask(line), Value::ok()));
    let lines = ["SELECT 1", "FLUSHDB", "SELECT 0", "COPY live one DB 1", "COPY live two DB 1", "DEL live"]
        .map(String::from);
    let refusal = exec(&mut client, &lines);
    assert!(refusal.error_text().contains("after FLUSHDB"), "{refusal:?}");
    let mut client = node.client();
    assert_eq!(client.ask("HLEN live"), Value::Int(7_000));
    assert_eq!((client.ask("SELECT 1"), client.ask("KEYS *").items().len()), (Value::ok(), 1));
}

#[test]
fn a_script_that_lacks_a_key_holds_no_value_meanwhile() {
    let node = Server::start(small_budget());
    let mut client = node.client();
    fill(&mut client, "hash", "live", 0..1300, 1000);
    std::fs::write(format!("/proc/{}/clear_refs", node.pid()), "5").unwrap();
    let script = "redis.call('COPY', KEYS[1], KEYS[2])
        redis.call('GET', 'undeclared')
        return redis.call('COPY', KEYS[1], KEYS[2], 'REPLACE')";
    assert_eq!(client.must(&args!["EVAL", script, "2", "live", "kept"]), Value::Int(1));
    assert!(node.peak_data_bytes() / MIB <= 96 * 13 / 10, "{} MiB", node.peak_data_bytes() / MIB);
    assert_eq!(client.ask("HLEN kept"), Value::Int(130_000));
}

/// How many elements each key has. They are all read, since a row alone would tell the number too.
fn lengths(node: &Server, keys: [&str; 2], [count, read]: [&str; 2]) -> [usize; 2] {
    let mut client = node.client();
    client.set_timeout(Duration::from_secs(60));
    let mut both = Value::ok();
    eventually("both are served", || {
        both = exec(&mut client, &keys.map(|key| format!("{count} {key}")));
        both.error_text().is_empty() && both.items().iter().all(|length| length.int().is_some())
    });
    let lengths = [0, 1].map(|at| both.items()[at].int().unwrap() as usize);
    assert_eq!(keys.map(|key| client.ask(&read.replace("KEY ", &format!("{key} "))).items().len()), lengths);
    let existing = lengths.iter().filter(|length| **length > 0).count();
    eventually("no other key is counted", || client.ask("DBSIZE") == Value::Int(existing as i64));
    lengths
}

/// Has commands replace a small value by a large one, and calls `crash` at moments from early in each to just after it.
fn is_atomic<T>(nodes: &mut T, node: impl Fn(&T) -> &Server, keys: [&str; 2], crash: impl Fn(&mut T, u32)) {
    const ALL: usize = 200 * BATCH;
    let [from, to] = keys;
    let (hash, zset) = (["HLEN", "HVALS KEY "], ["ZCARD", "ZRANGE KEY 0 -1"]);
    for (kind, line, reads, after) in [
        ("hash", format!("RENAME {from} {to}"), hash, [0, ALL]),
        ("hash", format!("COPY {from} {to} REPLACE"), hash, [ALL, ALL]),
        ("zset", format!("ZUNIONSTORE {to} 1 {from}"), zset, [ALL, ALL]),
    ] {
        let prepare = |client: &mut Client| {
            if client.ask(&format!("TYPE {from}")).said() != kind {
                client.ask(&format!("DEL {from}"));
                fill(client, kind, from, 0..200, 1000);
            }
            client.ask(&format!("DEL {to}"));
            fill(client, kind, to, 0..1, 10);
            // A crash may lose the last writes of a node that does not wait for its copies.
            sleep(Duration::from_millis(100));
        };
        let mut client = node(nodes).client();
        prepare(&mut client);
        let began = Instant::now();
        assert_eq!(client.ask(&line).error_text(), "");
        let (took, mut undone) = (began.elapsed(), 0);
        for (round, fifths) in (0..).zip([1, 3, 4, 6]) {
            let mut client = node(nodes).client();
            prepare(&mut client);
            client.begin(&line.split(' ').map(Vec::from).collect::<Vec<_>>());
            sleep(took * fifths / 5);
            crash(nodes, round);
            // If the client's node is still up, it goes on with the command.
            client.set_timeout(Duration::from_secs(90));
            let is_done = client.read().is_ok_and(|reply| reply.error_text().is_empty());
            let found = lengths(node(nodes), keys, reads);
            assert!(found == after || !is_done && found == [ALL, BATCH], "{line}: {found:?}");
            undone += u32::from(found != after);
        }
        assert!(undone > 0, "no crash was in time for {line}");
    }
}

#[test]
fn a_crash_leaves_the_old_values_or_the_new() {
    for shards in [1, 4] {
        let crash = |node: &mut Server, _| {
            node.kill9();
            node.restart();
        };
        is_atomic(&mut Server::start(Options::shards(shards)), |node| node, ["building", "live"], crash);
    }
}

#[test]
fn a_crash_of_any_node_leaves_the_old_values_or_the_new() {
    let (mut cluster, [_, b, c]) = spread_with(&Options::shards(1));
    let crash = |cluster: &mut Cluster, round: u32| {
        let node = &mut cluster.nodes[round as usize % 3];
        node.kill9();
        node.restart();
        cluster.await_served();
    };
    is_atomic(&mut cluster, |cluster| &cluster.nodes[0], [&b, &c], crash);
}

/// Each value has `mib` of elements of `bytes`. No node may take over 1.3 times its budget of 96 MiB.
fn stay_in_the_budget(nodes: &[Server], [a, b, c]: &[String; 3], mib: usize, bytes: usize) {
    let (mut client, batches) = (nodes[0].client(), (mib << 20) / BATCH / bytes);
    let count = Value::Int((batches * BATCH) as i64);
    fill(&mut client, "hash", &format!("{a}hash"), 0..batches, bytes);
    fill(&mut client, "zset", &format!("{a}zset"), 0..batches / 2, bytes);
    fill(&mut client, "zset", &format!("{b}zset"), batches / 2..batches, bytes);
    let peak_mib = || nodes.iter().map(Server::peak_data_bytes).max().unwrap() / MIB;
    // Linux then forgets the peak, which the pipelines above have made.
    nodes.iter().for_each(|node| std::fs::write(format!("/proc/{}/clear_refs", node.pid()), "5").unwrap());
    println!("before: {} MiB", peak_mib());
    for (line, reply) in [
        (format!("RENAME {a}hash {b}hash"), Value::ok()),
        (format!("COPY {b}hash {c}hash"), Value::Int(1)),
        (format!("ZUNIONSTORE {c}zset 2 {a}zset {b}zset"), count.clone()),
        (format!("RENAME {c}zset {a}zset"), Value::ok()),
        (format!("SORT {a}zset ALPHA STORE {c}list"), count.clone()),
        (format!("HLEN {c}hash"), count.clone()),
        (format!("ZCOUNT {a}zset -inf +inf"), count),
    ] {
        let began = Instant::now();
        assert_eq!(client.ask(&line), reply, "{line}");
        println!("{line}: {:.1?}, at most {} MiB so far", began.elapsed(), peak_mib());
    }
    assert!(peak_mib() <= 96 * 13 / 10, "{} MiB", peak_mib());
}

fn small_budget() -> Options {
    Options::shards(2).memory_budget("96MiB").measured()
}

fn stay_in_the_budget_over_nodes(mib: usize, bytes: usize) {
    let (cluster, names) = spread_with(&small_budget());
    let elections = || cluster.must("events").matches("election").count();
    let before = elections();
    stay_in_the_budget(&cluster.nodes, &names, mib, bytes);
    assert_eq!(elections(), before);
}

#[test]
fn values_larger_than_the_budget_stay_in_it() {
    stay_in_the_budget(&[Server::start(small_budget())], &plain_names(), 130, 1000);
}

#[test]
#[ignore = "make test-long"]
fn values_of_ten_budgets_stay_in_it() {
    stay_in_the_budget(&[Server::start(small_budget())], &plain_names(), 960, 320);
}

#[test]
#[ignore = "make test-long"]
fn values_of_ten_budgets_stay_in_it_over_nodes() {
    stay_in_the_budget_over_nodes(960, 1000);
}
