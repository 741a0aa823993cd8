//! Transactions over several nodes when one of these fails. `tests/stress/bank.rs` has random faults.
//!
//! The faults looked for: a node that stands still keeps the keys of others; keys in doubt are served, or hold up other
//! keys; nobody is told about them; a restart or FLUSHDB changes an outcome; a blocked client misses a new primary; a
//! failover keeps a part of what one primary has written.

use crate::distributed::{
    all_primaries, await_distribution, exec, first_slot_of, key_in, spread, stored_keys,
};
use haypile_tests::args;
use haypile_tests::damage::flip_in;
use haypile_tests::disks::SmallDisk;
use haypile_tests::filling::noise;
use haypile_tests::harness::{Client, Options, Server, Value, haypile_binary};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::{eventually, metrics};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

#[test]
fn a_coordinator_that_stands_still_holds_no_key_for_long() {
    let (cluster, [_, b, c]) = spread(&[]);
    let (mut client, mut other) = (cluster.nodes[0].client(), cluster.nodes[1].client());
    let script =
        "redis.call('set', KEYS[1], 'script') redis.call('set', KEYS[2], 'script') while true do end";
    client.send(&args!["EVAL", script, "2", b, c]).unwrap();
    eventually("the script holds the key", || {
        let mut reader = cluster.nodes[1].client();
        reader.set_timeout(Duration::from_secs(1));
        reader.call(&args!["GET", b]).is_err()
    });
    cluster.nodes[0].signal("STOP");
    let began = Instant::now();
    assert_eq!(other.ask(&format!("SET {b} other")), Value::ok());
    let waited = began.elapsed();
    cluster.nodes[0].signal("CONT");
    assert!(Duration::from_secs(1) < waited && waited < Duration::from_secs(8), "{waited:?}");
    client.set_timeout(Duration::from_secs(60));
    assert!(!client.read().unwrap().error_text().is_empty());
    eventually("the keys are as before", || {
        other.ask(&format!("MGET {b} {c}")).items() == [Value::bulk("other"), Value::NilBulk]
    });
}

#[test]
fn one_of_two_copies_continues_alone_while_transactions_wait_for_the_other() {
    let (cluster, keys) = spread(&["--cluster-copies", "2"]);
    let (slot, replicas) = first_slot_of(&cluster, 0);
    let (lost, other) = (replicas[0], 3 - replicas[0]);
    // The slot of the connected node is the only one that is written, so its commit waits for the lost copy.
    let (written, read, mut client) = (key_in(slot), &keys[other], cluster.nodes[0].client());
    assert_eq!(client.ask(&format!("SADD {read} member")), Value::Int(1));
    cluster.nodes[lost].signal("STOP");
    client.send(&args!["SUNIONSTORE", written, read]).unwrap();
    client.set_timeout(Duration::from_secs(60));
    client.read().unwrap();
    eventually("transactions commit without the lost copy", || {
        client.ask(&format!("SUNIONSTORE {written} {read}")) == Value::Int(1)
    });
    cluster.nodes[lost].signal("CONT");
}

#[test]
fn a_prepared_script_that_has_read_all_keys_holds_only_its_own() {
    let (cluster, [a, b, c]) = spread(&[]);
    let script = "redis.call('keys', '*') redis.call('mset', KEYS[1], 1, KEYS[2], 1, KEYS[3], 1)
        local began = os.clock() while os.clock() < began + 0.7 do end";
    eventually("another key is served while the script waits for a node", || {
        let (mut client, mut reader) = (cluster.nodes[0].client(), cluster.nodes[1].client());
        client.send(&args!["EVAL", script, "3", a, b, c]).unwrap();
        thread::sleep(Duration::from_millis(200));
        reader.set_timeout(Duration::from_millis(200));
        let was_held = reader.call(&args!["GET", format!("{b}other")]).is_err();
        cluster.nodes[2].signal("STOP");
        // The transaction is given up after three seconds of silence.
        reader.set_timeout(Duration::from_millis(1_800));
        let is_served = was_held && reader.read().is_ok();
        cluster.nodes[2].signal("CONT");
        client.set_timeout(Duration::from_secs(60));
        client.read().unwrap() == Value::NilBulk && is_served
    });
}

/// Ways to set two keys at once, by the ending of their names.
fn writes_of_both([a, b]: &[String; 2], value: &str) -> [(&'static str, Vec<Vec<Vec<u8>>>); 4] {
    let both = |ending: &'static str, commands: &dyn Fn(String, String) -> _| {
        (ending, commands(format!("{a}{ending}"), format!("{b}{ending}")))
    };
    let script = "return redis.call('mset', KEYS[1], ARGV[#ARGV], KEYS[2] or ARGV[1], ARGV[#ARGV])";
    [
        both("mset", &|a, b| vec![args!["MSET", a, value, b, value]]),
        both("multi", &|a, b| {
            vec![args!["MULTI"], args!["SET", a, value], args!["SET", b, value], args!["EXEC"]]
        }),
        both("declared", &|a, b| vec![args!["EVAL", script, "2", a, b, value]]),
        both("undeclared", &|a, b| vec![args!["EVAL", script, "1", a, b, value]]),
    ]
}

/// Gives the first of four nodes a slot of the one that is not its replica. Returns that node, and keys of an old slot and
/// of the new one.
pub fn gain_slot_with_other_replicas(cluster: &Cluster) -> (usize, [String; 2]) {
    let (own, replicas) = first_slot_of(cluster, 0);
    let other = (1..4).find(|node| !replicas.contains(node)).unwrap();
    let gained = first_slot_of(cluster, other).0;
    let keys = [own, gained].map(key_in);
    cluster.nodes.iter().for_each(|node| await_distribution(node, &keys));
    cluster.must(&format!("move {gained} --to {} --yes", cluster.nodes[0].address()));
    eventually("the slot has moved", || first_slot_of(cluster, other).0 != gained);
    for mut client in cluster.nodes.iter().map(Server::client) {
        eventually("the node knows that both keys have one primary", || {
            let before = client.info("distributed_transactions");
            client.ask(&format!("EXISTS {}", keys.join(" "))) == Value::Int(0)
                && client.info("distributed_transactions") == before
        });
    }
    (other, keys)
}

#[test]
fn keys_with_one_primary_and_different_replicas_are_watched_awaited_and_have_no_limit() {
    let cluster = all_primaries(4, &Options::shards(2));
    let (other, [a, b]) = gain_slot_with_other_replicas(&cluster);
    let mut writer = cluster.nodes[0].client();
    for mut client in [0, other].map(|node| cluster.nodes[node].client()) {
        client.set_timeout(Duration::from_secs(60));
        for is_changed in [false, true] {
            assert_eq!(client.ask(&format!("WATCH {a} {b}")), Value::ok());
            writer.ask(&format!("{} {b}", if is_changed { "INCR" } else { "GET" }));
            let said = exec(&mut client, &[format!("INCR {a}"), format!("INCR {b}")]);
            assert!(if is_changed { said == Value::NilArray } else { said.items().len() == 2 }, "{said:?}");
        }
        client.send(&args!["BLMOVE", format!("{a}list"), format!("{b}list"), "LEFT", "LEFT", "0"]).unwrap();
        eventually("it is blocked", || writer.info("blocked_clients") == 1);
        writer.ask(&format!("RPUSH {a}list item"));
        assert_eq!(client.read().unwrap(), Value::bulk("item"));
        assert_eq!(client.ask(&format!("LPOP {b}list")), Value::bulk("item"));

        writer.ask(&format!("SADD {a}0 member"));
        let many: Vec<_> = (0..50_001).map(|number| format!("{a}{number}").into_bytes()).collect();
        let script = "return redis.call('sunionstore', KEYS[1], KEYS[2])";
        for head in [args!["SUNIONSTORE"], args!["EVAL", script, "50002"]] {
            assert_eq!(client.must(&[head, args![format!("{b}set")], many.clone()].concat()), Value::Int(1));
            assert_eq!(client.ask(&format!("SPOP {b}set")), Value::bulk("member"));
        }
        // This may have written any slot, and only one node copies them all.
        assert!(client.must(&args!["EVAL", "return redis.call('incr', ARGV[1])", "1", a, b]).int().is_some());
        assert_eq!(client.ask("WAIT 2 10000"), Value::Int(2));
    }
}

#[test]
fn a_failover_tears_no_write_whose_keys_have_one_primary_and_different_replicas() {
    let mut cluster = all_primaries(4, &Options::shards(2));
    let (own, replicas) = first_slot_of(&cluster, 0);
    let (other, keys) = gain_slot_with_other_replicas(&cluster);
    let distributed =
        || cluster.nodes.iter().map(|node| node.client().info("distributed_transactions")).sum::<u64>();
    let count = |node: usize, keys: &[String; 2]| {
        let (before, mut client) = (distributed(), cluster.nodes[node].client());
        for (_, commands) in writes_of_both(keys, "old") {
            assert_eq!(client.must_all(&commands).pop().unwrap().error_text(), "");
        }
        distributed() - before
    };
    // Slots with the same replicas still need no two-phase commit.
    let counts = [count(0, &[own + 1, own + 2].map(key_in)), count(0, &keys), count(other, &keys)];

    // While its lease lasts, the primary reaches a replica of only the second key.
    let writes = writes_of_both(&keys, "new");
    let mut clients = writes.each_ref().map(|_| cluster.nodes[0].client());
    replicas.iter().for_each(|node| cluster.nodes[*node].kill9());
    for (client, (_, commands)) in clients.iter_mut().zip(&writes) {
        client.send_all(commands.iter().map(Vec::as_slice)).unwrap();
    }
    thread::sleep(Duration::from_millis(500));
    cluster.nodes[0].kill9();
    replicas.iter().for_each(|node| cluster.nodes[*node].restart());
    let (mut client, [a, b]) = (cluster.nodes[other].client(), &keys);
    client.set_timeout(Duration::from_secs(60));
    let is_torn = |ending: &&str| {
        let mut values = Value::NilArray;
        eventually("both keys have a primary", || {
            values = client.ask(&format!("MGET {a}{ending} {b}{ending}"));
            values.items().len() == 2
        });
        values.items()[0] != values.items()[1]
    };
    let torn: Vec<&str> = writes.iter().map(|(ending, _)| *ending).filter(is_torn).collect();
    assert_eq!((torn, counts), (vec![], [0, 4, 4]));
}

/// Has a client of node 0 count up keys on the nodes 0 and 1, and kills node 0, until node 1 is left in doubt.
fn leave_in_doubt(cluster: &mut Cluster, [a, b]: [&str; 2]) {
    leave_in_doubt_with(cluster, [args!["INCR", a], args!["INCR", b]]);
}

fn leave_in_doubt_with(cluster: &mut Cluster, [first, second]: [Vec<Vec<u8>>; 2]) {
    let transaction = [args!["MULTI"], first, second, args!["EXEC"]];
    for _ in 0..30 {
        let mut client = cluster.nodes[0].client();
        eventually("the nodes serve", || client.must_all(&transaction)[3].items().len() == 2);
        client.send_all(transaction.iter().map(Vec::as_slice).cycle().take(4 * 500)).unwrap();
        thread::sleep(Duration::from_millis(30));
        cluster.nodes[0].kill9();
        thread::sleep(Duration::from_millis(300));
        if cluster.nodes[1].client().info("distributed_in_doubt") == 1 {
            return;
        }
        cluster.nodes[0].restart();
    }
    panic!("no transaction was in doubt");
}

#[test]
fn a_transaction_in_doubt_is_listed_and_holds_only_its_keys() {
    let (mut cluster, [a, b, _]) = spread(&["--cluster-copies", "1"]);
    leave_in_doubt(&mut cluster, [&a, &b]);
    for _ in 0..2 {
        let mut client = cluster.nodes[1].client();
        eventually("other keys are served", || client.ask(&format!("SET {b}other 1")) == Value::ok());
        let said = client.ask(&format!("GET {b}")).error_text();
        assert_eq!(said, "CLUSTERDOWN the key belongs to a transaction that waits for other nodes");
        let line = format!("{}: transaction ", cluster.nodes[1].address());
        eventually("it is listed", || {
            cluster.tool("status").0.lines().any(|of| of.contains(&line) && of.contains("in doubt"))
        });
        let page = metrics(&cluster.nodes[1]);
        assert!(
            page.lines()
                .any(|line| line.starts_with("haypile_distributed_in_doubt{") && line.ends_with(" 1"))
        );
        // The prepare record outlasts a crash.
        cluster.nodes[1].kill9();
        cluster.nodes[1].restart();
    }
    cluster.nodes[0].restart();
    let mut client = cluster.nodes[2].client();
    eventually("it is settled", || client.ask(&format!("MGET {a} {b}")).items().len() == 2);
    let counts = client.ask(&format!("MGET {a} {b}"));
    assert_eq!(counts.items()[0], counts.items()[1]);
    assert_eq!(cluster.nodes[1].client().info("distributed_in_doubt"), 0);
}

#[test]
fn a_slot_that_has_lost_the_base_of_a_prepared_patch_is_served_again_after_its_salvage() {
    let (mut cluster, [a, b, _]) = spread(&["--cluster-copies", "1"]);
    let (value, other) = (noise(1, 100_000), format!("{b}other"));
    assert_eq!(cluster.nodes[1].client().must(&args!["MSET", b, value, other, "stays"]), Value::ok());
    leave_in_doubt_with(&mut cluster, [args!["INCR", a], args!["BITFIELD", b, "INCRBY", "u32", "0", "1"]]);
    cluster.nodes[1].terminate();
    assert!(flip_in(&cluster.nodes[1], &value[1_000..1_016]) > 0);
    cluster.nodes[..2].iter_mut().for_each(Server::restart);
    let node = &cluster.nodes[1];
    let read = |key: &str| node.client().must(&args!["GET", key]);
    // To serve the slot without the change would tear the transaction, if the base were healed later.
    eventually("the slot is refused", || read(&other).error_text().contains("damaged"));
    let salvage = Command::new(haypile_binary())
        .args(["salvage", "--yes", "-p", &node.port().to_string()])
        .output()
        .unwrap();
    assert!(salvage.status.success(), "{salvage:?}");
    eventually("the transaction is finished", || node.client().info("distributed_in_doubt") == 0);
    assert_eq!([read(&b), read(&other)], [Value::NilBulk, Value::bulk("stays")]);
}

#[test]
fn a_node_with_a_transaction_in_doubt_stops_when_it_is_told_to() {
    let (mut cluster, [a, b, _]) = spread(&["--cluster-copies", "1"]);
    leave_in_doubt(&mut cluster, [&a, &b]);
    cluster.nodes[1].terminate();
    cluster.nodes[..2].iter_mut().for_each(Server::restart);
    let mut client = cluster.nodes[2].client();
    eventually("it is settled", || client.ask(&format!("MGET {a} {b}")).items().len() == 2);
    let counts = client.ask(&format!("MGET {a} {b}"));
    assert_eq!(counts.items()[0], counts.items()[1]);
}

#[test]
fn flushes_and_moves_between_transactions_leave_no_record() {
    let (cluster, [a, b, c]) = spread(&[]);
    let count_up = |client: &mut Client| {
        let said = exec(client, &[format!("INCR {a}"), format!("INCR {b}"), format!("INCR {c}")]);
        assert!(
            said.items().len() == 3 && said.items().iter().all(|count| count.int().is_some()),
            "{said:?}"
        );
        said
    };
    let mut client = cluster.nodes[0].client();
    for _ in 0..20 {
        count_up(&mut client);
        assert_eq!(client.ask("FLUSHDB"), Value::ok());
    }
    eventually("the decisions are deleted", || stored_keys(&cluster) == 0);
    thread::scope(|scope| {
        let moves = scope.spawn(|| {
            for node in [1, 2, 0] {
                cluster.must(&format!("move 0-511 --to {} --yes", cluster.nodes[node].address()));
                eventually("they have moved", || {
                    cluster.primary_slots(node).is_superset(&(0..512).collect())
                });
            }
        });
        for count in (1..).take_while(|_| !moves.is_finished()) {
            assert_eq!(count_up(&mut client).items(), vec![Value::Int(count); 3]);
        }
    });
    assert_eq!(client.ask("DBSIZE"), Value::Int(3));
}

#[test]
fn watches_end_and_blocked_clients_go_on_when_a_primary_is_lost() {
    let (mut cluster, [a, b, c]) = spread(&["--cluster-consistency", "majority"]);
    let [mut blocked, mut watching, mut other] = [0; 3].map(|node| cluster.nodes[node].client());
    blocked.set_timeout(Duration::from_secs(60));
    blocked.send(&args!["BLPOP", a, b, c, "0"]).unwrap();
    assert_eq!(watching.ask(&format!("WATCH {a}w {b}w")), Value::ok());
    eventually("it is blocked", || other.info("blocked_clients") == 1);
    cluster.nodes[1].kill9();
    eventually("the slot has a new primary", || other.ask(&format!("SET {b}w 1")) == Value::ok());
    assert_eq!(other.ask(&format!("RPUSH {b} item")), Value::Int(1));
    assert_eq!(blocked.read().unwrap().items(), [Value::bulk(&b), Value::bulk("item")]);
    assert_eq!(exec(&mut watching, &[format!("SET {a}w 1")]), Value::NilArray);
    assert_eq!(
        exec(&mut watching, &[format!("INCR {b}w"), format!("INCR {c}w"), format!("INCR {a}w")])
            .items()
            .len(),
        3
    );
}

fn move_to(node: &mut Server, disk: &SmallDisk) {
    node.terminate();
    assert!(Command::new("mv").arg("-T").arg(node.data_dir()).arg(disk.data()).status().unwrap().success());
    std::os::unix::fs::symlink(disk.data(), node.data_dir()).unwrap();
    node.restart();
}

#[test]
fn one_of_two_copies_continues_alone_although_the_disk_of_the_witness_is_full() {
    let Some(disk) = SmallDisk::mount(96, 1) else { return };
    let options =
        ["--cluster-copies", "2", "--cluster-consistency", "majority", "--binlog-segment-bytes", "1MiB"];
    let mut cluster = all_primaries(3, &Options::shards(1).with(&options));
    let (slot, replicas) = first_slot_of(&cluster, 0);
    let (lost, witness) = (replicas[0], 3 - replicas[0]);
    let of_witness = key_in(first_slot_of(&cluster, witness).0);
    move_to(&mut cluster.nodes[witness], &disk);
    cluster.await_served();
    // A client whose write finds no majority is disconnected.
    let set = |node: &Server, key: String, value: &[u8]| {
        node.client().call(&args!["SET", key, value]).is_ok_and(|said| said == Value::ok())
    };
    let mut count = 0;
    eventually("the witness knows that its disk is full", || {
        disk.fill();
        count += 1;
        set(&cluster.nodes[0], format!("{of_witness}{count}"), noise(count, 200_000));
        cluster.nodes[witness].client().info_text().contains("aof_last_write_status:err")
    });
    // Until the next heartbeat has surely told the primary.
    thread::sleep(Duration::from_secs(1));
    cluster.nodes[lost].kill9();
    eventually("the primary writes without the lost copy", || {
        disk.fill();
        set(&cluster.nodes[0], key_in(slot), b"value")
    });
}

#[test]
fn a_full_disk_refuses_a_whole_transaction_but_no_deletion() {
    let Some(disk) = SmallDisk::mount(64, 16) else { return };
    let (mut cluster, [a, b, _]) =
        spread(&["--cluster-copies", "1", "--binlog-segment-bytes", "1MiB", "--binlog-patches", "no"]);
    move_to(&mut cluster.nodes[1], &disk);
    let mut client = cluster.nodes[0].client();
    eventually("it serves", || client.ask(&format!("MSET {a} 1 {b} 1")) == Value::ok());
    let is_refused = |said: Value| said.error_text().starts_with("ERR no space left on the disk");
    assert!((0..10_000).any(|at| is_refused(client.must(&args![
        "SET",
        format!("{b}{at}"),
        noise(at, 20_000)
    ]))));
    disk.fill();
    // A shard publishes with its next tick that it is full.
    let mut taken = 1;
    eventually("a transaction is refused", || {
        let said = client.ask(&format!("MSET {a} {0} {b} {0}", taken + 1));
        taken += usize::from(said == Value::ok());
        is_refused(said)
    });
    assert_eq!(client.ask(&format!("MGET {a} {b}")).items(), vec![Value::bulk(taken.to_string()); 2]);
    assert!(is_refused(client.ask(&format!("RENAME {a} {b}new"))));
    // A script that adds no data goes on, but stops short of the space for deletions.
    let touch = "for _, key in ipairs(KEYS) do redis.call('pexpire', key, 1e9 + ARGV[1]) end";
    let touch_until_refused = |key: usize| {
        let (mut client, key) = (cluster.nodes[0].client(), key.to_string());
        let [own, full] = [&a, &b].map(|tag| format!("{tag}{key}"));
        assert_eq!(client.ask(&format!("SET {own} 1")), Value::ok());
        let touch = |at: usize| client.must(&args!["EVAL", touch, "2", own, full, at.to_string()]);
        assert!((0..2_000).map(touch).find(|said| *said != Value::NilBulk).is_some_and(is_refused));
    };
    // Several clients write more in one tick than that space would take.
    thread::scope(|scope| (0..12).for_each(|key| drop(scope.spawn(move || touch_until_refused(key)))));
    assert_eq!(client.ask(&format!("DEL {a} {b}")), Value::Int(2));
}

#[test]
fn a_cluster_that_crashes_as_a_whole_finishes_its_transactions() {
    let (mut cluster, [a, b, c]) = spread(&["--cluster-consistency", "majority"]);
    for _ in 0..3 {
        let _clients = Vec::from_iter((0..9).map(|number| {
            let keys = [&a, &b, &c].map(|tag| format!("{tag}{number}"));
            let transaction = [
                args!["MULTI"],
                args!["HINCRBY", keys[0], "count", "1"],
                args!["HINCRBY", keys[1], "count", "1"],
                args!["HINCRBY", keys[2], "count", "1"],
                args!["EXEC"],
            ];
            let mut client = cluster.nodes[number % 3].client();
            // The prepare records of the large ones have patches.
            for key in keys.iter().filter(|_| number % 2 == 0) {
                let pad = args!["HSETNX", key, "notes", noise(number, 3_000)];
                eventually("the key is served", || client.must(&pad).int().is_some());
            }
            eventually("the nodes serve", || client.must_all(&transaction)[4].items().len() == 3);
            let counts = client.must_all(&transaction).remove(4);
            assert!(counts.items().iter().all(|count| *count == counts.items()[0]), "{counts:?}");
            client.send_all(transaction.iter().map(Vec::as_slice).cycle().take(5 * 500)).unwrap();
            client
        }));
        cluster.nodes.iter().for_each(|node| node.signal("STOP"));
        cluster.nodes.iter_mut().for_each(Server::kill9);
        cluster.nodes.iter_mut().for_each(Server::restart);
        cluster.await_served();
    }
}
