//! KEYS in a cluster that reads more than its prefix, or goes on when its client has gone.

use haypile_tests::args;
use haypile_tests::filling::each;
use haypile_tests::harness::{Client, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::eventually;
use std::time::Duration;

fn set_long_names(client: &mut Client, count: usize, bytes: usize) {
    let replies = each(client, 0..count, |at| args!["SET", format!("{}{at}", "a".repeat(bytes)), "1"]);
    assert!(replies.iter().all(|reply| *reply == Value::ok()));
}

#[test]
#[ignore = "slow: make test-long"]
fn all_nodes_stop_when_the_client_gives_up() {
    let cluster = Cluster::three(&[]);
    let mut client = cluster.nodes[0].client();
    // Matching takes milliseconds for each of these names, and minutes for all.
    set_long_names(&mut client, 1000, 30_000);
    client.begin(&args!["KEYS", format!("*{}b", "a".repeat(15_000))]);
    let searching = || {
        cluster
            .nodes
            .iter()
            .filter(|node| node.client().ask("CLIENT LIST").said().contains("cmd=keys"))
            .count()
    };
    eventually("all search", || searching() == 3);
    std::thread::sleep(Duration::from_millis(500));
    drop(client);
    eventually("none searches", || searching() == 0);
}

#[test]
fn a_script_reads_only_the_names_with_its_prefix() {
    let cluster = Cluster::three(&["--cluster-copies", "1"]);
    let mut client = cluster.nodes[0].client();
    // These are more than a transaction over nodes may read.
    set_long_names(&mut client, 1200, 60_000);
    each(&mut client, 0..50, |at| args!["SET", format!("user:{at}"), "1"]);
    let script = "local counts = {} for i, pattern in ipairs(ARGV) do counts[i] = #redis.call('keys', pattern) end return counts";
    let counts = client.must(&args!["EVAL", script, "0", "user:1*", "user:*", "user:4?", "none*"]);
    assert_eq!(counts, Value::Array([11, 50, 10, 0].map(Value::Int).into()));
}
