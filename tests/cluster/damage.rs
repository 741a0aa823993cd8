//! Bad blocks in a cluster: copies that are not healed, damage that nobody is told of, and damaged copies that take the
//! place of good ones.

use crate::differing::{assert_scrub, field, majority, scrub};
use crate::distributed::all_primaries;
use haypile_tests::args;
use haypile_tests::damage::{flip_in, noise, wait_until_healed};
use haypile_tests::disks::{Writers, assert_kept};
use haypile_tests::filling::each;
use haypile_tests::harness::{Options, Server, Value, haypile_binary};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::{admin_page, assert_same, eventually, info, metrics, replicate, take_writes};
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

const KEYS: usize = 1_000;

/// The keys 7 and 8 are long strings, whose blocks no count of keys brings into the cache.
fn value(key: usize) -> Vec<u8> {
    noise(key as u64, if matches!(key, 7 | 8) { 100_000 } else { 200 })
}

fn fill(node: &Server) {
    let replies = each(&mut node.client(), 0..KEYS, |key| args!["SET", format!("k{key}"), value(key)]);
    assert_eq!(replies.iter().find(|reply| **reply != Value::ok()), None);
}

/// The keys that answer an error. All others must be right.
fn failing(node: &Server) -> Vec<usize> {
    let replies = each(&mut node.client(), 0..KEYS, |key| args!["GET", format!("k{key}")]);
    let wrong = replies.into_iter().enumerate().filter(|(key, reply)| *reply != Value::Bulk(value(*key)));
    wrong
        .inspect(|(key, reply)| assert_ne!(reply.error_text(), "", "k{key}: {reply:?}"))
        .map(|(key, _)| key)
        .collect()
}

fn await_equal(cluster: &Cluster) {
    eventually("all copies are equal", || scrub(&format!("--cluster {}", cluster.url)).1 == 0);
}

/// Three nodes whose keys are in their files, and in no cache.
fn cold_cluster() -> Cluster {
    let mut cluster = Cluster::start(3, &majority(1).with(&["--cluster-rebalance", "no"]));
    take_writes(&cluster.nodes);
    fill(&cluster.nodes[0]);
    await_equal(&cluster);
    for node in &mut cluster.nodes {
        node.terminate();
        node.restart();
        eventually("it has caught up", || admin_page(node, "/readyz?cluster").ends_with("\nready\n"));
    }
    cluster.await_served();
    cluster
}

fn damage(node: &Server, key: usize) {
    eventually("a file has the value", || flip_in(node, &value(key)[50_000..50_016]) > 0);
}

/// Damage that the node knows of, and cannot repair until the returned directory is removed.
fn lasting_damage(node: &Server, key: usize) -> PathBuf {
    let obstacle = node.data_dir().join("shard-000/db/repairing");
    fs::create_dir_all(obstacle.join("in the way")).unwrap();
    damage(node, key);
    assert_eq!(node.client().ask("HAYPILE-DAMAGE SCRUB"), Value::ok());
    eventually("the repair has failed", || !field(node, "heal_last_error").is_empty());
    obstacle
}

fn slot_of(cluster: &Cluster, key: usize) -> u16 {
    cluster.nodes[0].client().ask(&format!("CLUSTER KEYSLOT k{key}")).int().unwrap() as u16
}

fn primary_of(cluster: &Cluster, key: usize) -> usize {
    (0..3).find(|node| cluster.primary_slots(*node).contains(&slot_of(cluster, key))).unwrap()
}

fn await_status(cluster: &Cluster, text: &str) {
    eventually(text, || matches!(cluster.tool("status"), (said, false) if said.contains(text)));
    let said = cluster.tool("status").0;
    assert!(!(said.contains(" are damaged") && said.contains("slots are served")), "{said}");
}

#[test]
fn a_primary_that_meets_damage_is_healed_and_no_acknowledged_write_is_lost() {
    let cluster = cold_cluster();
    let primary = &cluster.nodes[primary_of(&cluster, 7)];
    damage(primary, 7);
    let writers = Writers::start(&cluster.nodes.iter().map(Server::address).collect::<Vec<_>>(), "w", false);
    let began = Instant::now();
    assert!(primary.client().ask("GET k7").error_text().contains("checksum"));
    eventually("all keys are readable", || failing(&cluster.nodes[0]).is_empty());
    println!("all keys were read {:.2?} after the first failed read", began.elapsed());
    wait_until_healed(primary);
    println!("all copies are good after {:.2?}", began.elapsed());
    writers.await_more(300);
    assert_kept(primary, &writers.stop());
    assert_scrub(&format!("--cluster {}", cluster.url), 0, "0 damaged files found");
}

#[test]
fn two_copies_with_damage_that_nobody_reads_heal_each_other() {
    let mut cluster = cold_cluster();
    cluster.nodes[2].terminate();
    assert_ne!(slot_of(&cluster, 7), slot_of(&cluster, 8));
    damage(&cluster.nodes[0], 7);
    damage(&cluster.nodes[1], 8);
    for node in &cluster.nodes[..2] {
        assert_eq!(node.client().ask("HAYPILE-DAMAGE SCRUB"), Value::ok());
    }
    cluster.nodes[..2].iter().for_each(wait_until_healed);
    eventually("all keys are readable", || failing(&cluster.nodes[0]).is_empty());
    cluster.nodes[2].restart();
    await_equal(&cluster);
}

#[test]
fn damage_in_all_copies_is_seen_everywhere_and_nothing_is_deleted() {
    let cluster = cold_cluster();
    cluster.nodes.iter().for_each(|node| damage(node, 7));
    assert_scrub(&format!("--cluster {} --heal-wait 0", cluster.url), 1, "are damaged");
    await_status(&cluster, "all copies of slots");
    await_status(
        &cluster,
        &format!("`haypile salvage -h 127.0.0.1 -p {}`", cluster.nodes[primary_of(&cluster, 7)].port()),
    );
    for node in &cluster.nodes {
        eventually("the console says so", || admin_page(node, "/api/now").contains("All copies of"));
        assert!(!metrics(node).contains("\nhaypile_damaged_slots 0\n"));
        assert!(metrics(node).contains("\nhaypile_damaged_files_total 1\n"));
        for (path, code) in
            [("/readyz", " 200 "), ("/readyz?cluster", " 200 "), ("/readyz?cluster&strict", " 503 ")]
        {
            let page = admin_page(node, path);
            assert!(page.contains(code) && page.contains("degraded: damaged slots"), "{page}");
        }
        assert!(fs::read_dir(node.data_dir().join("shard-000/damaged")).unwrap().count() > 0);
    }
    let lost = failing(&cluster.nodes[0]);
    assert!(lost.contains(&7) && lost.len() < 100, "{lost:?}");
    let replica = cluster.nodes[(primary_of(&cluster, 7) + 1) % 3].port();
    assert_scrub(
        &format!("-p {replica} --recopy {} --yes", slot_of(&cluster, 7)),
        1,
        "damaged on their primary",
    );
}

/// Ends a primary while the node that leads the fewest slots is damaged.
fn good_copy_takes_over(end: fn(&mut Server)) {
    let mut cluster = cold_cluster();
    let mut nodes = [0, 1, 2];
    nodes.sort_by_key(|node| cluster.primary_slots(*node).len());
    let [damaged, good, primary] = nodes;
    await_equal(&cluster);
    lasting_damage(&cluster.nodes[damaged], 7);
    eventually("the primary knows", || {
        admin_page(&cluster.nodes[primary], "/api/now").contains("1 damaged file")
    });
    let slots = cluster.primary_slots(primary);
    end(&mut cluster.nodes[primary]);
    let served = || &cluster.primary_slots(good) | &cluster.primary_slots(damaged);
    eventually("its slots have new primaries", || served().is_superset(&slots));
    assert!(cluster.primary_slots(damaged).is_disjoint(&slots), "{}", cluster.tool("status").0);
}

#[test]
fn a_damaged_copy_wins_no_election_against_a_good_one() {
    good_copy_takes_over(Server::kill9);
}

#[test]
fn a_node_that_stops_hands_its_slots_to_the_good_copy() {
    good_copy_takes_over(Server::terminate);
}

#[test]
fn a_drain_keeps_the_only_good_copy_until_the_next_one_is_good() {
    let mut cluster =
        all_primaries(2, &Options::shards(1).with(&["--cluster-copies", "1", "--default-slot-num", "64"]));
    fill(&cluster.nodes[0]);
    let target = primary_of(&cluster, 7);
    cluster.nodes[target].terminate();
    cluster.nodes[target].restart();
    cluster.await_served();
    let obstacle = lasting_damage(&cluster.nodes[target], 7);
    let (drained, slots) = (&cluster.nodes[1 - target], cluster.primary_slots(1 - target));
    eventually("the other node knows", || admin_page(drained, "/api/now").contains("1 damaged file"));
    cluster.must(&format!("drain {} --yes", drained.address()));
    await_status(&cluster, "do not move until their damaged copies are healed");
    assert_eq!(cluster.primary_slots(1 - target), slots);
    fs::remove_dir_all(obstacle).unwrap();
    eventually("the drain goes on", || cluster.primary_slots(target).len() == 64);
}

#[test]
fn failover_chooses_the_replica_without_damage() {
    for damaged in [0, 1] {
        let [primary, mut replicas @ ..] = [1; 3].map(|shards| Server::start(Options::shards(shards)));
        fill(&primary);
        for replica in &mut replicas {
            replicate(replica, &primary);
            assert_same(replica, &primary);
            replica.terminate();
            replica.restart();
            assert_same(replica, &primary);
        }
        lasting_damage(&replicas[damaged], 7);
        assert_eq!(primary.client().ask("FAILOVER"), Value::ok());
        eventually("one has taken over", || replicas.iter().any(|replica| info(replica, "role") == "master"));
        assert_eq!(info(&replicas[damaged], "role"), "slave");
    }
}

#[test]
fn the_ages_of_the_last_scrub_and_backup_outlast_a_restart() {
    let mut node = Server::start(Options::shards(1));
    let ages =
        |node: &Server| ["scrub", "good_backup"].map(|of| field(node, &format!("last_{of}_seconds_ago")));
    let are_recent = |node: &Server| ages(node).iter().all(|age| age.parse::<u8>().is_ok());
    assert_eq!(ages(&node), ["-1", "-1"]);
    assert_eq!(node.client().ask("SAVE"), Value::ok());
    assert_scrub(&format!("-p {}", node.port()), 0, "0 damaged files found");
    assert!(are_recent(&node));
    node.kill9();
    node.restart();
    eventually("it has recalled them", || are_recent(&node));
    assert!(admin_page(&node, "/readyz?strict").ends_with("\nready\n"));
}

#[test]
fn slots_whose_transaction_records_are_damaged_hold_up_no_others_until_their_salvage() {
    let mut cluster = Cluster::start(1, &Options::shards(1).with(&["--cluster-copies", "1"]));
    take_writes(&cluster.nodes);
    let node = &mut cluster.nodes[0];
    // With one short key in a slot, a block has the ends of many.
    let short = |key| noise(key as u64, 200);
    each(&mut node.client(), 0..KEYS, |key| args!["SET", format!("k{key}"), short(key)]);
    node.terminate();
    assert!(flip_in(node, &short(7)[100..116]) > 0);
    node.restart();
    let read = || each(&mut node.client(), 0..KEYS, |key| args!["GET", format!("k{key}")]);
    eventually("only damaged keys fail", || {
        let wrong = read().into_iter().enumerate().filter(|(key, reply)| *reply != Value::Bulk(short(*key)));
        let errors = Vec::from_iter(wrong.map(|(_, reply)| reply.error_text()));
        (1..100).contains(&errors.len()) && errors.iter().all(|error| error.contains("damaged"))
    });
    let salvage = Command::new(haypile_binary())
        .args(["salvage", "--yes", "-p", &node.port().to_string()])
        .output()
        .unwrap();
    assert!(salvage.status.success(), "{salvage:?}");
    eventually("all slots are served", || {
        read().into_iter().enumerate().all(|(key, reply)| reply.is_nil() || reply == Value::Bulk(short(key)))
    });
}
