//! Files are damaged at a site that has no other copy of them.
//!
//! The faults looked for: a standby that differs from its source unnoticed, that stops following, or that cannot be
//! promoted any more.

use super::{assert_followed, await_followed, follow, one_node, refused};
use haypile_tests::args;
use haypile_tests::damage::{flip_in, noise, scrub, status};
use haypile_tests::harness::{Server, Value, haypile_binary};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::eventually;
use haypile_tests::redis_data::run_all;
use std::process::{Command, Output};

/// With so few, a block has the hidden rows of several slots too.
const FEW_KEYS: u64 = 40;
const MANY_KEYS: u64 = 4_000;

fn followed(keys: u64) -> (Cluster, Cluster) {
    let (source, standby) = (one_node(1), one_node(1));
    let writes = (0..keys).map(|key| args!["SET", format!("key{key}"), noise(key, 200)]);
    run_all(&mut source.nodes[0].client(), &Vec::from_iter(writes));
    follow(&standby, &source);
    await_followed(&source, &standby);
    (source, standby)
}

fn damage(node: &mut Server) {
    node.terminate();
    assert!(flip_in(node, &noise(7, 200)[100..116]) > 0);
    node.restart();
    scrub(node);
    eventually("it cannot heal", || status(node)["why_unhealed"] != "");
}

fn salvage(node: &Server) -> Output {
    Command::new(haypile_binary())
        .args(["salvage", "--yes", "-p", &node.port().to_string()])
        .output()
        .unwrap()
}

#[test]
fn a_standby_gives_up_no_keys_and_copies_damaged_slots_from_its_source() {
    for keys in [MANY_KEYS, FEW_KEYS] {
        let (source, mut standby) = followed(keys);
        damage(&mut standby.nodes[0]);
        let said = salvage(&standby.nodes[0]);
        assert!(String::from_utf8_lossy(&said.stderr).contains("a standby gives up no keys"), "{said:?}");
        refused(&standby, "switchover", "of the standby are damaged");
        eventually("the damage is gone", || status(&standby.nodes[0])["damaged_slots"] == 0);
        assert_followed(&source, &standby, &[0]);
    }
}

#[test]
fn a_standby_lacks_the_keys_that_its_source_has_given_up() {
    let (mut source, standby) = followed(MANY_KEYS);
    damage(&mut source.nodes[0]);
    let said = salvage(&source.nodes[0]);
    assert!(said.status.success(), "{said:?}");
    assert!(source.nodes[0].client().ask("GET key7").is_nil());
    assert_followed(&source, &standby, &[0]);
}

#[test]
fn a_damaged_standby_whose_source_is_lost_is_promoted_and_then_salvaged() {
    for keys in [MANY_KEYS, FEW_KEYS] {
        let (mut source, mut standby) = followed(keys);
        source.nodes[0].kill9();
        damage(&mut standby.nodes[0]);
        if keys == FEW_KEYS {
            refused(&standby, "promote", "--accept-torn");
        }
        standby.must(if keys == FEW_KEYS { "promote --accept-torn" } else { "promote" });
        let said = salvage(&standby.nodes[0]);
        assert!(said.status.success(), "{said:?}");
        let mut client = standby.nodes[0].client();
        eventually("it takes writes", || client.ask("SET key7 new") == Value::ok());
        assert!(client.ask("DBSIZE").int().is_some_and(|size| size > keys as i64 / 2));
    }
}
