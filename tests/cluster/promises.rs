//! What a cluster promises, and the settings and commands that could undercut it. The faults looked for: CONFIG SET makes a
//! `majority` table lose writes; a write that can tear is neither counted nor refused.

use crate::distributed::{all_primaries, exec, spread};
use crate::distributed_faults::gain_slot_with_other_replicas;
use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::{eventually, metrics};
use std::time::Duration;

type Words = Vec<Vec<u8>>;

fn set(client: &mut Client, parameter: &str) {
    assert_eq!(client.ask(&format!("CONFIG SET {parameter}")), Value::ok(), "{parameter}");
}

#[test]
fn consensus_level_stays_a_majority() {
    let cluster = Cluster::three(&["--cluster-consistency", "majority"]);
    let mut client = cluster.nodes[0].client();
    let said = client.ask("CONFIG SET timeout 7 consensus-level 0").error_text();
    assert!(said.contains("'consensus-level'") && said.contains("majority, which needs 1"), "{said}");
    assert_eq!(client.ask("CONFIG GET consensus-level").items()[1], Value::bulk("1"));
    assert_eq!(client.ask("CONFIG GET timeout").items()[1], Value::bulk("0"));
    set(&mut client, "consensus-level 2");
    set(&mut client, "consensus-level 1");
}

/// Runs the commands with `cluster-require-atomic-writes` and without. The last one writes to `witness`.
#[track_caller]
fn is_refused_or_counted(node: &Server, commands: &[Words], witness: &str) {
    let mut client = node.client();
    client.set_timeout(Duration::from_secs(80));
    let name = commands[0][0].escape_ascii().to_string();
    assert_eq!(client.ask(&format!("SET {witness} old")), Value::ok());
    assert_eq!(client.ask("CONFIG RESETSTAT"), Value::ok());
    set(&mut client, "cluster-require-atomic-writes yes");
    let said: String = client.must_all(commands).iter().map(Value::error_text).collect();
    assert!(said.contains("nothing was changed"), "{name}: {said}");
    assert_eq!(client.ask(&format!("GET {witness}")), Value::bulk("old"), "{name}");
    assert_eq!(client.info("non_atomic_writes"), 0, "{name}");
    set(&mut client, "cluster-require-atomic-writes no");
    assert_eq!(client.must_all(commands).pop().unwrap().error_text(), "", "{name}");
    assert_ne!(client.ask(&format!("GET {witness}")), Value::bulk("old"), "{name}");
    assert_eq!(client.info("non_atomic_writes"), 1, "{name}");
}

#[test]
fn a_write_that_is_split_over_nodes_is_counted_or_refused() {
    let (cluster, [a, b, _]) = spread(&[]);
    let node = &cluster.nodes[0];
    let mut client = node.client();
    set(&mut client, "cluster-require-atomic-writes yes");
    assert_eq!(client.ask(&format!("MSET {a} 1 {b} 1")), Value::ok());
    let many = || (0..50_001).map(|key| format!("key{key}").into_bytes());
    client.set_timeout(Duration::from_secs(80));
    assert_eq!(client.must(&args!["EXISTS", a].into_iter().chain(many()).collect::<Words>()), Value::Int(1));
    assert_eq!(client.info("non_atomic_writes"), 0);
    is_refused_or_counted(node, &[args!["DEL", b].into_iter().chain(many()).collect()], &b);
    is_refused_or_counted(node, &[args!["FLUSHDB"]], &b);
    is_refused_or_counted(node, &[args!["FLUSHALL"]], &b);
    set(&mut client, "cluster-atomic-commands no");
    is_refused_or_counted(node, &[args!["MSET", a, "2", b, "2"]], &b);
    (0..9).for_each(|_| drop(client.ask(&format!("UNLINK {a} {b}"))));
    let counted = |page: String| -> u64 {
        let lines = page.lines().filter(|line| line.starts_with("haypile_non_atomic_writes_total"));
        lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
    };
    eventually("the metric has them", || counted(metrics(node)) == 10);
    let logged = std::fs::read_to_string(node.log_path()).unwrap().matches("a write is not atomic").count();
    assert!((1..8).contains(&logged), "{logged}");
}

#[test]
fn a_write_to_different_replicas_without_two_phases_is_counted_or_refused() {
    let cluster = all_primaries(4, &Options::shards(2));
    let (_, [a, b]) = gain_slot_with_other_replicas(&cluster);
    let node = &cluster.nodes[0];
    let mut client = node.client();
    set(&mut client, "cluster-require-atomic-writes yes");
    assert_eq!(exec(&mut client, &[format!("SET {a} 1"), format!("SET {b} 1")]).items().len(), 2);
    assert_eq!(client.info("non_atomic_writes"), 0);
    let many = (0..50_001).map(|number| format!("{a}{number}").into_bytes());
    is_refused_or_counted(node, &[args!["SUNIONSTORE", b].into_iter().chain(many).collect()], &b);
    set(&mut client, "slot-forward no");
    is_refused_or_counted(node, &[args!["MSET", a, "2", b, "2"]], &b);
    is_refused_or_counted(
        node,
        &[args!["MULTI"], args!["SET", a, "3"], args!["SET", b, "3"], args!["EXEC"]],
        &b,
    );
    let undeclared = "redis.call('set', KEYS[1], 4) redis.call('set', ARGV[1], 4)";
    is_refused_or_counted(node, &[args!["EVAL", undeclared, "1", a, b]], &b);
}
