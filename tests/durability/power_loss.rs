//! A primary that alone loses its power must come back with what its replicas have confirmed.
//!
//! The power cut is simulated: a killed process finds its logs as they were when they were last known to be on disk.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value, haypile_binary, installed};
use haypile_tests::nodes::network::Network;
use haypile_tests::nodes::power::{files, give_machine, has_caught_up, log_dir, put_back, start_machine};
use haypile_tests::nodes::registry::Registry;
use haypile_tests::nodes::{
    assert_same, caught_up, eventually, info, info_text, replicate, restart_as_configured,
};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::process::Command;
use std::time::Duration;
use std::{fs, io};

/// Small segments, which are quickly copied.
fn options(shards: u16) -> Options {
    Options::shards(shards).with(&["--binlog-segment-bytes", "1MiB"])
}

/// Writes to many slots, one by one and together. The value of a key only grows.
fn write(client: &mut Client, rounds: std::ops::Range<usize>) {
    for round in rounds {
        let value = round.to_string();
        for n in 0..20 {
            client.must(&args!["SET", format!("alone{n}"), value]);
            client.must(&args!["SET", format!("new{round}-{n}"), value]);
        }
        client.must(&args!["MSET", "a", value, "b", value, "c", value, "d", value, "e", value]);
        client.must(&args!["HSET", "hash", format!("field{round}"), value]);
        client.must(&args!["SET", "b", value]);
    }
}

fn check(server: &Server, last: usize) {
    let client = &mut server.client();
    eventually("it takes writes", || client.ask("SET probe 1") == Value::ok());
    let value = Value::bulk(last.to_string());
    for key in ["a", "b", "c", "d", "e", "alone0", "alone7", "alone19"] {
        assert_eq!(client.must(&args!["GET", key]), value, "{key}");
    }
    for n in 0..20 {
        assert_eq!(client.must(&args!["GET", format!("new{last}-{n}")]), value);
    }
    assert_eq!(client.ask("HLEN hash"), Value::Int(last as i64 + 1));
}

/// `lose`: the shards whose logs lose what was not on disk.
fn cut_power(shards: u16, replica_shards: u16, lose: &[u16], replica_too: bool) {
    let mut primary = Server::start(options(shards));
    let port = primary.port().to_string();
    let mut replica =
        Server::start(Options::shards(replica_shards).with(&["--replicaof", &format!("127.0.0.1 {port}")]));
    let mut client = primary.client();
    write(&mut client, 0..5);
    // A later flush would hold records that the log is to lose.
    client.wait_for_first_flush();
    eventually("it follows", || caught_up(&replica, &primary));
    assert_eq!(client.ask("WAITAOF 1 1 30000"), Value::Array(vec![Value::Int(1), Value::Int(1)]));
    let on_disk: Vec<_> = lose.iter().map(|shard| files(&log_dir(&primary, *shard))).collect();
    write(&mut client, 5..25);
    assert_eq!(client.ask("WAIT 1 30000"), Value::Int(1));
    primary.kill9();
    if replica_too {
        replica.kill9();
        replica.restart();
    }
    for (shard, before) in lose.iter().zip(&on_disk) {
        put_back(&log_dir(&primary, *shard), before);
    }
    primary.restart();
    check(&primary, 24);
    write(&mut primary.client(), 25..26);
    assert_same(&replica, &primary);
    assert_eq!(info(&replica, "dropped_records"), "0");
    // What was taken back is part of its log like anything else.
    primary.kill9();
    primary.restart();
    check(&primary, 25);
    assert_same(&replica, &primary);
}

#[test]
fn what_a_replica_has_confirmed_is_there_when_its_primary_has_lost_its_power() {
    cut_power(1, 1, &[0], false);
    cut_power(2, 3, &[0, 1], false);
}

#[test]
fn a_transaction_of_which_one_log_has_lost_its_part_is_there_once() {
    cut_power(2, 1, &[1], false);
    cut_power(2, 2, &[0], false);
}

#[test]
fn a_replica_that_was_started_again_gives_back_what_it_has() {
    cut_power(2, 2, &[0, 1], true);
}

#[test]
fn a_replica_that_is_gone_is_not_waited_for_when_only_the_process_has_ended() {
    let (mut primary, mut replica) = (Server::start(options(1)), Server::start(options(1)));
    replicate(&replica, &primary);
    write(&mut primary.client(), 0..3);
    eventually("it follows", || caught_up(&replica, &primary));
    replica.kill9();
    primary.kill9();
    let began = std::time::Instant::now();
    primary.restart();
    check(&primary, 2);
    let took = began.elapsed().as_secs_f64();
    assert!(took < 8.0, "{took} s");
}

/// A replica that could not be asked has records which the primary has lost and then written others for. Until it has
/// dropped them, they must not take the place of what clients have written since.
#[test]
fn what_was_written_since_is_not_given_up_for_what_a_replica_has_yet_to_drop() {
    let (mut primary, mut replica) = (Server::start(options(1)), Server::start(options(1)));
    replicate(&replica, &primary);
    write(&mut primary.client(), 0..3);
    eventually("it follows", || caught_up(&replica, &primary));
    assert_eq!(primary.client().ask("WAITAOF 1 1 30000"), Value::Array(vec![Value::Int(1), Value::Int(1)]));
    primary.client().wait_for_first_flush();
    let on_disk = files(&log_dir(&primary, 0));
    write(&mut primary.client(), 3..10);
    assert_eq!(primary.client().ask("WAIT 1 30000"), Value::Int(1));
    replica.kill9();
    primary.kill9();
    put_back(&log_dir(&primary, 0), &on_disk);
    primary.restart();
    eventually("it takes writes", || primary.client().ask("SET alone0 since") == Value::ok());
    assert_eq!(primary.client().ask("WAITAOF 1 0 30000"), Value::Array(vec![Value::Int(1), Value::Int(0)]));
    let shown = Value::Array(["since", "2", "2"].map(Value::bulk).into());
    assert_eq!(primary.client().ask("MGET alone0 alone1 a"), shown);

    // It can save nothing there, so it drops nothing.
    let dropped = replica.data_dir().join("dropped");
    fs::write(&dropped, "").expect("the directory is writable");
    restart_as_configured(&mut replica);
    replicate(&replica, &primary);
    eventually("it cannot drop them", || info_text(&replica).contains("cannot be saved"));
    primary.kill9();
    // Earlier versions listed such a replica.
    let list = format!("format = 1\nboot = \"earlier\"\nfollowers = [\"127.0.0.1:{}\"]\n", replica.port());
    fs::write(primary.data_dir().join("followers"), list).expect("the directory is writable");
    primary.restart();
    eventually("it takes writes", || primary.client().ask("SET probe 1") == Value::ok());
    assert_eq!(primary.client().ask("MGET alone0 alone1 a"), shown);
    fs::remove_file(&dropped).expect("it is there");
    assert_same(&replica, &primary);
}

#[test]
fn what_was_written_after_a_failover_stays_when_the_old_primary_is_back() {
    let (old, mut new) = (Server::start(options(2)), Server::start(options(2)));
    replicate(&new, &old);
    write(&mut old.client(), 0..3);
    eventually("it follows", || caught_up(&new, &old));
    assert_eq!(new.client().ask("REPLICAOF NO ONE"), Value::ok());
    write(&mut old.client(), 3..10);
    // On one of the two shards.
    assert_eq!(new.client().ask("SET alone0 since"), Value::ok());
    replicate(&old, &new);
    let replicas = new.data_dir().join("followers");
    eventually("it is listed", || replicas.exists());
    new.kill9();
    new.restart();
    eventually("it takes writes", || new.client().ask("SET probe 1") == Value::ok());
    let shown = Value::Array(["since", "2", "2", "2", "2", "2", "2"].map(Value::bulk).into());
    assert_eq!(new.client().ask("MGET alone0 alone1 a b c d e"), shown);
    assert_same(&old, &new);
}

#[test]
fn a_primary_that_asks_its_replicas_says_that_it_is_loading() {
    let (mut primary, replica) = (Server::start(options(1)), Server::start(options(1)));
    replicate(&replica, &primary);
    write(&mut primary.client(), 0..3);
    eventually("it follows", || caught_up(&replica, &primary));
    primary.kill9();
    replica.signal("STOP");
    let address = primary.address();
    let told = std::thread::spawn(move || {
        let mut told = String::new();
        eventually("it says that it is loading", || {
            let text =
                Client::connect(address).and_then(|mut client| client.call(&args!["INFO", "persistence"]));
            told = text.map_or_else(|_| String::new(), |text| text.said());
            !told.is_empty()
        });
        told
    });
    primary.restart();
    replica.signal("CONT");
    let told = told.join().expect("it is told");
    assert!(told.contains("\r\nloading:1\r\n") && told.contains("\r\nloading_start_time:"), "{told}");
    assert!(primary.client().info_text().contains("\r\nloading:0\r\n"));
}

/// Terms and indexes of the last records of all slots.
fn positions(server: &Server) -> serde_json::Value {
    let said = server.client().must(&args!["HAYPILE-CLUSTER", "\"Has\""]);
    let said: serde_json::Value = serde_json::from_slice(said.bytes().expect("text")).expect("it is JSON");
    said["Has"][1]["positions"].clone()
}

/// Until then it does not vote for what it may have lost.
#[test]
fn a_node_of_a_cluster_counts_again_when_it_has_caught_up() {
    if !installed("etcd") {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let (registry, network, mut has_machines) = (Registry::start(dir.path()), Network::default(), true);
    let start = |_| {
        let mut node = Server::prepare(registry.options().with(&["--cluster-consistency", "majority"]));
        has_machines &= give_machine(&mut node);
        // About 600 KiB a second.
        let port = network.slow(node.address(), Duration::from_millis(100)).port().to_string();
        let announced = ["--cluster-announce-ip", "127.0.0.1", "--cluster-announce-port", &port];
        node.options = node.options.clone().with(&announced);
        node.restart();
        node
    };
    let mut nodes: Vec<Server> = (0..3).map(start).collect();
    if !has_machines {
        return;
    }
    eventually("every slot has a primary", || registry.status().1 == Some(0));
    nodes[2].kill9();
    start_machine(&nodes[2]);
    eventually("every slot has another one", || registry.status().1 == Some(0));
    let (mut random, mut value) = (StdRng::seed_from_u64(1), vec![0; 40_000]);
    let set = |key| {
        random.fill_bytes(&mut value);
        args!["SET", format!("large{key}"), value]
    };
    let all: Vec<_> = (0..120).map(set).collect();
    let mut client = nodes[0].client();
    client.set_timeout(Duration::from_secs(60));
    assert!(client.must_all(&all).iter().all(|reply| *reply == Value::ok()));
    nodes[2].restart();
    eventually("it has caught up", || has_caught_up(&nodes[2]));
    assert_eq!(positions(&nodes[2]), positions(&nodes[0]));
}

#[test]
fn the_only_copy_is_served_after_a_power_cut_without_the_registry() {
    if !installed("etcd") {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let (mut registry, mut has_machines) = (Registry::start(dir.path()), true);
    let start = |_| {
        let mut node = Server::prepare(registry.options());
        has_machines &= give_machine(&mut node);
        node.restart();
        node
    };
    let mut nodes: Vec<Server> = (0..3).map(start).collect();
    if !has_machines {
        return;
    }
    eventually("every slot has a primary", || registry.status().1 == Some(0));
    let add = ["cluster", "table", "add", "cache", "--copies", "1", &registry.url];
    let added = Command::new(haypile_binary()).args(add).output().expect("it runs");
    assert!(added.status.success(), "{added:?}");
    let in_table = |node: &Server| {
        let mut client = node.client();
        client.set_timeout(Duration::from_secs(60));
        assert_eq!(client.ask("SELECT 1"), Value::ok());
        client
    };
    // Every node has some of them.
    for n in 0..50 {
        let set = args!["SET", format!("key{n}"), "v"];
        eventually("it is written", || in_table(&nodes[0]).call(&set).is_ok_and(|said| said == Value::ok()));
    }
    registry.stop();
    nodes[0].kill9();
    start_machine(&nodes[0]);
    nodes[0].restart();
    for n in 0..50 {
        let get = args!["GET", format!("key{n}")];
        let is_there = |said: io::Result<Value>| said.is_ok_and(|said| said == Value::bulk("v"));
        eventually("its only copy is served", || is_there(in_table(&nodes[0]).call(&get)));
    }
}

/// Its configuration file does not tell what a node has acknowledged without a sync.
#[test]
fn a_node_that_has_not_always_synced_says_in_an_election_that_it_may_have_lost_writes() {
    let dir = tempfile::tempdir().expect("a directory");
    let url = format!("file://{}/shop", dir.path().display());
    let options = Options::shards(1).appendfsync("always").with(&[
        "--cluster",
        &url,
        "--cluster-consistency",
        "majority",
    ]);
    let mut nodes = [0; 3].map(|_| Server::prepare(options.clone()));
    if !nodes.iter_mut().all(give_machine) {
        return;
    }
    nodes.iter_mut().for_each(Server::restart);
    let is_served =
        |node: &Server| node.client().call(&args!["DBSIZE"]).is_ok_and(|said| said.int().is_some());
    eventually("it serves", || nodes.iter().all(|node| is_served(node) && has_caught_up(node)));
    assert_eq!(nodes[0].client().ask("CONFIG SET appendfsync no"), Value::ok());
    for node in &mut nodes {
        node.kill9();
        start_machine(node);
    }
    // Only the first and the third may have had a write.
    nodes[..2].iter_mut().for_each(Server::restart);
    let until = std::time::Instant::now() + Duration::from_secs(15);
    while std::time::Instant::now() < until {
        assert!(!is_served(&nodes[1]), "the election has not waited for the third copy");
        std::thread::sleep(Duration::from_millis(20));
    }
    nodes[2].restart();
    eventually("it serves again", || is_served(&nodes[1]));
}
