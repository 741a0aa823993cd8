//! Commands that wait at a node's port while it starts.
//!
//! The fault looked for: the cores serve them before they know of the cluster.

use crate::distributed::spread;
use haypile_tests::args;
use haypile_tests::harness::{Client, Server, Value};
use haypile_tests::nodes::eventually;
use std::time::{Duration, Instant};

/// Starts a node, which listens while it recovers.
pub fn first_client(node: &mut Server) -> Client {
    // The kernel closes the sockets of a killed process's rings a little later.
    eventually("the port is closed", || Client::connect(node.address()).is_err());
    node.begin_restart();
    let until = Instant::now() + Duration::from_secs(60);
    loop {
        match Client::connect(node.address()) {
            Ok(client) => return client,
            Err(error) => assert!(Instant::now() < until, "{error}"),
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn they_may_use_keys_on_several_nodes() {
    let (mut cluster, [_, b, c]) = spread(&["--cluster-copies", "1"]);
    cluster.nodes[0].kill9();
    assert_eq!(first_client(&mut cluster.nodes[0]).ask(&format!("MSETNX {b} 1 {c} 1")), Value::Int(1));
}

#[test]
fn their_messages_reach_all_nodes() {
    let (mut cluster, _) = spread(&["--cluster-copies", "1"]);
    let mut subscriber = cluster.nodes[1].client();
    subscriber.ask("SUBSCRIBE news");
    cluster.nodes[0].kill9();
    assert_eq!(first_client(&mut cluster.nodes[0]).ask("PUBLISH news first"), Value::Int(1));
    assert_eq!(subscriber.read().unwrap().items()[2], Value::bulk("first"));
}

/// Until the node has a map, the keys seem to belong together.
#[test]
fn a_large_command_finds_its_nodes_when_a_new_node_has_joined() {
    let (cluster, _) = spread(&["--cluster-copies", "1"]);
    let mut node = Server::prepare(cluster.nodes[0].options.clone());
    let pairs = (0..3_000).flat_map(|number| args![format!("key{number}"), "1"]);
    let mset: Vec<_> = args!["MSET"].into_iter().chain(pairs).collect();
    assert_eq!(first_client(&mut node).must(&mset), Value::ok());
    assert_eq!(cluster.nodes[1].client().must(&[&args!["EXISTS"], &mset[1..]].concat()), Value::Int(3_000));
}
