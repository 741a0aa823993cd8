//! Shards that RocksDB cannot open, since their MANIFEST is damaged or a file is missing.
//!
//! Looks for: a node that stays down although others have its data; a shard that begins empty although nobody has.

use haypile_tests::args;
use haypile_tests::damage::{flip_in, noise, scrub};
use haypile_tests::filling::{existing, fill};
use haypile_tests::harness::{Options, Server, Value, haypile_binary};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::power::log_dir;
use haypile_tests::nodes::{assert_same, caught_up, eventually, info, info_text, pk, replicate, take_writes};
use haypile_tests::simulator::in_simulated_time;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

const KEYS: usize = 2_000;
const HARMS: [&str; 5] =
    ["damaged MANIFEST", "missing MANIFEST", "missing CURRENT", "missing .log", "missing .sst"];

/// Of the second shard. The node has stopped cleanly, and so has flushed.
fn harm(node: &Server, harm: &str) {
    let (how, name) = harm.split_once(' ').unwrap();
    let files =
        fs::read_dir(node.data_dir().join(if name == ".log" { "shard-001/log" } else { "shard-001/db" }))
            .unwrap()
            .map(|entry| entry.unwrap().path());
    let files: Vec<PathBuf> =
        files.filter(|path| path.file_name().unwrap().to_string_lossy().contains(name)).collect();
    assert!(!files.is_empty(), "{harm}");
    for file in files {
        let mut bytes = fs::read(&file).unwrap();
        fs::remove_file(&file).unwrap();
        if how == "damaged" {
            bytes[20] ^= 4;
            fs::write(file, bytes).unwrap();
        }
    }
}

/// Each write has keys on both shards.
fn write(node: &Server, prefix: &str) {
    let mut client = node.client();
    fill(&mut client, prefix, 0..KEYS, 50, &[]);
    assert_eq!(client.ask(&format!("MSET {{low}} {prefix} {{red}} {prefix}")), Value::ok());
}

fn with_replica() -> (Server, Server) {
    let [primary, mut replica] = [(); 2].map(|()| Server::start(Options::shards(2)));
    replicate(&replica, &primary);
    replica.options =
        replica.options.clone().with(&["--replicaof", &format!("127.0.0.1 {}", primary.port())]);
    write(&primary, "key");
    // Only a confirmed write tells that the primary has listed the replica, and so will ask it after a restart.
    set_confirmed(&primary, "{low}", "key");
    eventually("it follows", || caught_up(&replica, &primary));
    (primary, replica)
}

#[test]
fn a_node_of_a_cluster_sets_the_shard_aside_and_copies_it() {
    let mut cluster = Cluster::start(3, &Options::shards(2).with(&["--cluster-consistency", "majority"]));
    for (round, kind) in HARMS.iter().enumerate() {
        write(&cluster.nodes[1], &format!("round{round}:"));
        // In the last round it is still a primary when it comes back, and the others start later.
        let stopped = if round + 1 == HARMS.len() { 3 } else { 1 };
        cluster.nodes[1..stopped].iter_mut().for_each(Server::kill9);
        cluster.nodes[0].terminate();
        harm(&cluster.nodes[0], kind);
        cluster.nodes[..stopped].iter_mut().for_each(Server::begin_restart);
        eventually("all run", || cluster.nodes.iter().all(Server::answers));
        take_writes(&cluster.nodes);
        eventually("it has the shard again", || {
            let digests: Vec<_> =
                cluster.nodes.iter().map(|node| pk(node.address(), "DIGEST 1000")).collect();
            digests.iter().all(|digest| *digest == digests[0])
                && cluster.tool("status").0.contains("for table 0, 1 node may fail")
        });
        assert!(
            cluster.nodes[0].data_dir().join(format!("shard-001/set-aside-{}/db", round + 1)).exists(),
            "{kind}"
        );
        eventually("it is the primary of all slots", || {
            let (said, has_moved) =
                cluster.tool(&format!("move 0-1023 --to {} --yes", cluster.nodes[0].address()));
            has_moved || said.contains("already")
        });
    }
    cluster.nodes[2].kill9();
    for round in 0..HARMS.len() {
        assert_eq!(existing(&mut cluster.nodes[0].client(), &format!("round{round}:"), 0..KEYS), KEYS);
    }
}

#[test]
fn a_primary_gets_it_from_its_replica_and_a_replica_from_its_primary() {
    let (mut primary, mut replica) = with_replica();
    for (round, kind) in HARMS.iter().enumerate() {
        for is_primary in [true, false] {
            let node = if is_primary { &mut primary } else { &mut replica };
            node.terminate();
            harm(node, kind);
            node.restart();
            assert_eq!(existing(&mut primary.client(), "key", 0..KEYS), KEYS, "{kind}");
            write(&primary, &format!("round{round}{is_primary}"));
            assert_same(&replica, &primary);
        }
    }
}

/// The limit holds only for copies, so the log of the second shard must not reach back.
fn restart_slowly_sending(replica: &mut Server) {
    let files = fs::read_dir(log_dir(replica, 1)).unwrap().map(|entry| entry.unwrap().path());
    let flushed: Vec<_> = files.filter(|path| path.extension().is_some_and(|of| of == "log")).collect();
    replica.restart();
    flushed.iter().for_each(|segment| fs::remove_file(segment).unwrap());
    assert_eq!(replica.client().ask("CONFIG SET copy-bytes-per-second 1"), Value::ok());
}

#[test]
fn a_primary_does_not_serve_the_shard_empty_if_its_replica_goes_away() {
    let (mut primary, mut replica) = with_replica();
    // It has not reached its primary since, and sends next to nothing.
    [&mut primary, &mut replica].into_iter().for_each(Server::terminate);
    restart_slowly_sending(&mut replica);
    harm(&primary, HARMS[0]);
    primary.begin_restart();
    eventually("it asks", || primary.log_tail().contains("recovering them from a replica"));
    replica.kill9();
    for starts in 1..=2 {
        eventually("it waits", || {
            let log = fs::read_to_string(primary.log_path()).unwrap();
            log.split("asking replicas").nth(starts).is_some_and(|rest| rest.contains("clients get LOADING"))
        });
        assert!(primary.client().ask("GET key1").error_text().starts_with("LOADING"));
        primary.kill9();
        primary.begin_restart();
    }
    replica.restart();
    eventually("it serves", || primary.answers());
    assert_eq!(existing(&mut primary.client(), "key", 0..KEYS), KEYS);
}

fn sharded() -> Server {
    Server::start(Options::shards(2).with(&["--instance-mode", "sharding"]))
}

fn order(node: &Server, command: &str) {
    assert_eq!(pk(node.address(), command), "OK", "{command}");
}

fn follow(replica: &Server, primary: &Server, slots: &str) {
    order(replica, &format!("TAKESLOTS {slots} 127.0.0.1 {}", primary.port()));
    eventually("it follows", || pk(replica.address(), &format!("INFO SLOT {slots}")).contains("kConnected"));
}

fn set_confirmed(primary: &Server, key: &str, value: &str) {
    let mut client = primary.client();
    assert_eq!(client.ask(&format!("SET {key} {value}")), Value::ok());
    assert_eq!(client.ask("WAIT 1 30000"), Value::Int(1));
}

fn has(node: &Server, key: &str, value: &str) -> bool {
    node.client().ask(&format!("GET {key}")) == Value::bulk(value)
}

#[test]
fn a_slot_that_cannot_be_copied_holds_up_no_other_and_follows_after_its_salvage() {
    let short_logs = ["--binlog-segment-bytes", "1MiB", "--binlog-retention-bytes", "0"];
    let mut primary =
        Server::start(Options::shards(1).with(&["--instance-mode", "sharding"]).with(&short_logs));
    let (replica, long) = (sharded(), noise(1, 100_000));
    order(&primary, "ADDSLOTS 0-1023");
    assert_eq!(primary.client().must(&args!["SET", "green", long]), Value::ok());
    for key in ["low", "red", "{green}2"] {
        assert_eq!(primary.client().ask(&format!("SET {key} old")), Value::ok());
    }
    fill(&mut primary.client(), "{low}", 0..100, 60_000, &[]);
    primary.terminate();
    primary.restart();
    eventually("the log has rolled over", || !log_dir(&primary, 0).join(format!("{:020}.log", 1)).exists());
    assert!(flip_in(&primary, &long[50_000..50_016]) > 0);
    scrub(&primary);
    eventually("a slot is damaged", || primary.client().info("damaged_slots") == 1);
    order(&replica, &format!("TAKESLOTS 0-1023 127.0.0.1 {}", primary.port()));
    eventually("it has the other slots", || has(&replica, "low", "old") && has(&replica, "red", "old"));
    assert_eq!(primary.client().ask("SET red new"), Value::ok());
    eventually("it follows them", || has(&replica, "red", "new"));
    assert!(!has(&replica, "{green}2", "old"));
    let port = primary.port().to_string();
    let salvage = Command::new(haypile_binary()).args(["salvage", "--yes", "-p", &port]).output().unwrap();
    assert!(salvage.status.success(), "{salvage:?}");
    eventually("it has all slots", || has(&replica, "{green}2", "old"));
}

#[test]
fn a_replica_whose_full_sync_would_need_a_damaged_slot_keeps_its_data_until_the_salvage() {
    let short_logs = ["--binlog-segment-bytes", "1MiB", "--binlog-retention-bytes", "0"];
    let mut primary = Server::start(Options::shards(1).with(&short_logs));
    let replica_of = format!("127.0.0.1 {}", primary.port());
    let mut replica = Server::start(Options::shards(1).with(&["--replicaof", &replica_of]));
    for key in ["low", "{green}2"] {
        set_confirmed(&primary, key, "old");
    }
    replica.terminate();
    let long = noise(1, 100_000);
    assert_eq!(primary.client().must(&args!["SET", "green", long]), Value::ok());
    fill(&mut primary.client(), "{low}", 0..100, 60_000, &[]);
    primary.terminate();
    primary.restart();
    eventually("the log has rolled over", || !log_dir(&primary, 0).join(format!("{:020}.log", 1)).exists());
    assert!(flip_in(&primary, &long[50_000..50_016]) > 0);
    scrub(&primary);
    eventually("a slot is damaged", || primary.client().info("damaged_slots") == 1);
    replica.restart();
    let new = Server::start(Options::shards(1).with(&["--replicaof", &replica_of]));
    for node in [&replica, &new] {
        eventually("it says what to do", || info_text(node).contains("haypile salvage"));
    }
    assert!(has(&replica, "low", "old") && has(&replica, "{green}2", "old"));
    let port = primary.port().to_string();
    let salvage = Command::new(haypile_binary()).args(["salvage", "--yes", "-p", &port]).output().unwrap();
    assert!(salvage.status.success(), "{salvage:?}");
    [replica, new].iter().for_each(|node| assert_same(node, &primary));
}

#[test]
fn a_diverged_replica_keeps_its_data_if_it_needs_a_damaged_key_and_else_heals_it() {
    for differs in [true, false] {
        let mut primary = Server::start(Options::shards(2));
        let replica = Server::start(Options::shards(2));
        replicate(&replica, &primary);
        let long = noise(1, 100_000);
        assert_eq!(primary.client().must(&args!["SET", "green", long]), Value::ok());
        // Enough rows that the last one is not in the damaged block.
        fill(&mut primary.client(), "{green}", 0..100, 1_000, &[]);
        set_confirmed(&primary, "low", "old");
        assert_eq!(replica.client().ask("REPLICAOF NO ONE"), Value::ok());
        let key = if differs { "green" } else { "{green}99" };
        assert_eq!(replica.client().ask(&format!("MSET low own {key} own")), Value::ok());
        assert_eq!(primary.client().ask("MSET low new {green}98 new"), Value::ok());
        primary.terminate();
        primary.restart();
        assert!(flip_in(&primary, &long[50_000..50_016]) > 0);
        scrub(&primary);
        eventually("a slot is damaged", || primary.client().info("damaged_slots") == 1);
        assert_eq!(replica.client().ask(&format!("REPLICAOF 127.0.0.1 {}", primary.port())), Value::ok());
        if differs {
            eventually("it says what to do", || info_text(&replica).contains("haypile salvage"));
            assert!(has(&replica, "low", "own") && has(&replica, "green", "own"));
        } else {
            eventually("it heals the slot", || primary.client().info("damaged_slots") == 0);
            assert!(primary.client().ask("GET green") == Value::Bulk(long));
            assert_same(&replica, &primary);
        }
    }
}

/// `low` is in slot 161, on the first shard. The second has `green` in 545, `blue` in 692 and `red` in 911.
#[test]
fn in_sharding_mode_each_slot_comes_from_its_own_primary_or_replica() {
    let [mut node, one, other] = [(); 3].map(|()| sharded());
    order(&node, "ADDSLOTS 0-767");
    order(&one, "ADDSLOTS 768-1023");
    follow(&one, &node, "0-639");
    follow(&other, &node, "640-767");
    follow(&node, &one, "768-1023");
    let own = ["low", "green", "blue"];
    own.iter().for_each(|key| set_confirmed(&node, key, "first"));
    set_confirmed(&one, "red", "first");
    node.terminate();
    harm(&node, HARMS[0]);
    node.restart();
    assert!(node.data_dir().join("shard-001/set-aside-1/db").exists());
    own.iter().for_each(|key| assert!(has(&node, key, "first"), "{key}"));
    eventually("it has the slots that it replicates", || {
        let said = node.client().ask("GET red");
        assert!(!said.is_nil(), "they are not served empty");
        said == Value::bulk("first")
    });
    for (replica, key) in [(&one, "green"), (&other, "blue")] {
        assert!(has(replica, key, "first"), "{key}");
        set_confirmed(&node, key, "second");
        eventually("it follows again", || has(replica, key, "second"));
        assert_eq!(info(replica, "dropped_records"), "0");
    }
}

/// The primary of all slots, which has stopped and is damaged, and a replica of these slots.
fn damaged_with_replica_of(slots: &str) -> (Server, Server) {
    let (mut node, replica) = (sharded(), sharded());
    order(&node, "ADDSLOTS 0-1023");
    follow(&replica, &node, slots);
    set_confirmed(&node, "red", "first");
    eventually("it knows that its copy is whole", || replica.data_dir().join("copied").exists());
    node.terminate();
    harm(&node, HARMS[0]);
    (node, replica)
}

fn is_refused_for(node: &mut Server, slots: &str) {
    let said = node.refused_restart();
    assert!(said.contains(&format!("no other node is known to have the slots {slots}. Put")), "{said}");
    assert!(!node.data_dir().join("shard-001/set-aside-1").exists());
    assert!(!node.data_dir().join("lost-slots").exists());
}

#[test]
fn in_sharding_mode_nothing_is_set_aside_if_a_slot_has_no_replica() {
    let (mut node, replica) = damaged_with_replica_of("0-1000");
    is_refused_for(&mut node, "1001-1023");
    // A slot that was promoted has another history from then on.
    order(&replica, "SLOTSSLAVEOF NO ONE 911");
    is_refused_for(&mut node, "911,1001-1023");
    assert!(has(&replica, "red", "first"));
}

#[test]
fn in_sharding_mode_a_replica_that_has_restarted_is_still_a_copy() {
    let (mut node, mut replica) = damaged_with_replica_of("0-1023");
    replica.terminate();
    replica.restart();
    node.restart();
    assert!(has(&node, "red", "first") && has(&replica, "red", "first"));
}

#[test]
fn a_primary_that_has_forgotten_its_replicas_waits_for_the_shard_no_more() {
    let (mut node, mut replica) = with_replica();
    [&mut node, &mut replica].into_iter().for_each(Server::terminate);
    restart_slowly_sending(&mut replica);
    harm(&node, HARMS[0]);
    node.begin_restart();
    eventually("it asks", || node.log_tail().contains("recovering them from a replica"));
    replica.kill9();
    eventually("it says what to do", || node.log_tail().contains("haypile forget-replicas"));
    let mut forget = Command::new(haypile_binary());
    forget.args(["forget-replicas", "--yes"]).arg(node.data_dir());
    assert!(!forget.output().unwrap().status.success(), "the node still runs");
    node.kill9();
    assert!(forget.output().unwrap().status.success());
    node.restart();
    assert!(has(&node, "{low}", "key"));
    assert_eq!(node.client().ask("SET {red} since"), Value::ok());
}

#[test]
fn a_node_alone_changes_nothing_and_says_what_to_do() {
    for kind in HARMS {
        let mut node = Server::start(Options::shards(2));
        write(&node, "key");
        node.terminate();
        harm(&node, kind);
        for _ in 0..2 {
            let said = node.refused_restart();
            assert!(
                said.contains("no other node is known") && said.contains("restore a backup"),
                "{kind}: {said}"
            );
        }
    }
}

#[test]
fn nothing_begins_empty_if_all_copies_are_damaged() {
    in_simulated_time(|| {
        let mut cluster = Cluster::start(3, &Options::shards(2));
        write(&cluster.nodes[0], "key");
        for node in &mut cluster.nodes {
            node.kill9();
            harm(node, "missing MANIFEST");
        }
        cluster.nodes.iter_mut().for_each(Server::begin_restart);
        for node in &mut cluster.nodes {
            eventually("it gives up", || !node.alive());
            assert!(node.log_tail().contains("its other copies cannot be had"));
            assert!(!node.data_dir().join("shard-001/set-aside-1").exists());
        }
    });
}
