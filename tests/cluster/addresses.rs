//! Voters of the registry that come back at other addresses.
//!
//! Looks for: a registry that stays without a leader although all its voters run.

use haypile_tests::args;
use haypile_tests::harness::{Options, Server};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::{eventually, take_writes};

fn ask_registry(node: &Server, request: &str) -> String {
    node.client().must(&args!["HAYPILE-REGISTRY", format!(r#"{{"cluster":"shop","ask":{request}}}"#)]).said()
}

/// Only the third voter can be elected, and its log has the wrong addresses for both of the others.
#[test]
fn two_voters_swap_addresses_while_the_third_has_the_longest_log() {
    let mut cluster = Cluster::start(3, &Options::shards(1).with(&["--default-slot-num", "12"]));
    eventually("the first node leads the registry", || {
        cluster.nodes.rotate_left(1);
        ask_registry(&cluster.nodes[0], r#"{"KeepAlive":""}"#).contains("Done")
    });
    let [leader, one, other] = &mut cluster.nodes[..] else { unreachable!() };
    one.kill9();
    other.kill9();
    let said = ask_registry(leader, r#"{"Change":{"Lease":["uncommitted",1]}}"#);
    assert!(!said.contains("Done"), "{said}");
    one.swap_addresses(other);
    one.restart();
    other.restart();
    cluster.await_served();
    take_writes(&cluster.nodes);
}
