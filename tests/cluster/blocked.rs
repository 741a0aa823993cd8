//! Clients that block on another node's key while its slot moves.
//!
//! Looks for: waits that end with an error although all nodes are well.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::eventually;
use haypile_tests::preload::{SLOW_MAP_FILE, preload};
use std::fs;
use std::thread::sleep;
use std::time::Duration;

fn move_all(cluster: &Cluster, to: usize) {
    cluster.must(&format!("move 0-11 --to {} --yes", cluster.nodes[to].address()));
    eventually("the slots have moved", || cluster.primary_slots(to).len() == 12);
}

/// Sends a command through a fourth node, which runs `under` these words. It blocks at the first node, and then the
/// second gets its first slots.
fn block_and_move(under: Vec<String>, command: &[Vec<u8>]) -> (Cluster, Client) {
    let mut cluster = Cluster::three(&["--default-slot-num", "12"]);
    move_all(&cluster, 0);
    cluster.nodes.push(Server::start(Options { under, ..cluster.nodes[0].options.clone() }));
    cluster.await_served();
    let mut waiter = cluster.nodes[3].client();
    waiter.send(command).unwrap();
    eventually("it blocks", || cluster.nodes[0].client().info("blocked_clients") == 1);
    move_all(&cluster, 1);
    let primary = cluster.nodes[1].address().to_string();
    let roles = cluster.nodes[3].data_dir().join("slots.toml");
    eventually("the client's node has the map", || fs::read_to_string(&roles).unwrap().contains(&primary));
    (cluster, waiter)
}

#[test]
fn a_wait_follows_its_slot_to_a_node_that_has_none_by_a_late_map() {
    let (_library, under) = preload(&SLOW_MAP_FILE.replace("600000", "1200000"));
    let (cluster, mut waiter) = block_and_move(under, &args!["BLPOP", "queue", "0"]);
    assert_eq!(cluster.nodes[1].client().ask("RPUSH queue job"), Value::Int(1));
    let popped = waiter.read().unwrap();
    assert_eq!(popped.items().get(1), Some(&Value::bulk("job")), "{}", popped.said());
}

#[test]
fn a_wait_that_has_moved_seconds_ago_gets_the_full_time_for_retries() {
    let (cluster, mut waiter) =
        block_and_move(Vec::new(), &args!["XREAD", "BLOCK", "0", "STREAMS", "events", "0"]);
    let mut primary = cluster.nodes[1].client();
    eventually("it blocks again", || primary.info("blocked_clients") == 1);
    // Longer than a command searches for its slot.
    sleep(Duration::from_secs(6));
    let clients = primary.ask("CLIENT LIST").said();
    let link = clients
        .lines()
        .find(|line| line.contains("cmd=xread"))
        .and_then(|line| line.split(['=', ' ']).nth(1));
    assert_eq!(primary.ask(&format!("CLIENT KILL ID {}", link.expect(&clients))), Value::Int(1));
    assert_eq!(primary.ask("XADD events 1-1 a b"), Value::bulk("1-1"));
    let read = waiter.read().unwrap();
    assert_eq!(read.items().len(), 1, "{}", read.said());
}

#[test]
fn a_wait_that_has_moved_goes_on_when_its_primary_stands_still_and_is_replaced() {
    let (cluster, mut waiter) =
        block_and_move(Vec::new(), &args!["XREAD", "BLOCK", "0", "STREAMS", "events", "0"]);
    eventually("it blocks again", || cluster.nodes[1].client().info("blocked_clients") == 1);
    // With the election, longer than a command searches for its slot.
    sleep(Duration::from_secs(3));
    cluster.nodes[1].signal("STOP");
    eventually("another node takes writes", || {
        cluster.nodes[0]
            .client()
            .call(&args!["XADD", "events", "*", "a", "b"])
            .is_ok_and(|id| id.error_text().is_empty())
    });
    let read = waiter.read().unwrap();
    assert_eq!(read.items().len(), 1, "{}", read.said());
}
