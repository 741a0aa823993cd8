//! A cluster whose logs have rolled over, and no longer have the last writes of most slots.
//!
//! Looks for: slots that are copied in full although their copies agree; copies that are wrongly taken to agree.

use super::balance::is_balanced;
use haypile_tests::filling::{existing, fill};
use haypile_tests::harness::{Server, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::power::log_dir;
use haypile_tests::nodes::{admin_page, eventually, info, pk, take_writes};
use std::fs;
use std::path::PathBuf;

const KEYS: usize = 3_000;

fn aged_cluster(more: &[&str]) -> Cluster {
    let logs = ["--binlog-segment-bytes", "1MiB", "--binlog-retention-bytes", "8MiB"];
    let cluster = Cluster::three(&[&logs, &["--cluster-consistency", "majority"][..], more].concat());
    fill(&mut cluster.nodes[0].client(), "quiet", 0..KEYS, 100, &[]);
    roll_logs_over(&cluster, &cluster.nodes);
    cluster
}

fn segments(node: &Server) -> Vec<PathBuf> {
    let files = fs::read_dir(log_dir(node, 0)).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|path| path.extension().is_some_and(|of| of == "log")).collect()
}

/// Writes to a table that is removed again, until the nodes have none of their present segments.
fn roll_logs_over(cluster: &Cluster, nodes: &[Server]) {
    let before: Vec<_> = nodes.iter().flat_map(segments).collect();
    let added = cluster.must("table add busy --copies 1 --slots 16");
    let number = added.split_whitespace().skip_while(|word| *word != "SELECT").nth(1).unwrap();
    let mut client = nodes[0].client();
    eventually("it has the table", || client.ask(&format!("SELECT {number}")) == Value::ok());
    eventually("the logs have rolled over", || {
        fill(&mut client, "busy", 0..100, 60_000, &[]);
        !before.iter().any(|segment| segment.exists())
    });
    cluster.must("table remove busy --yes");
}

fn full_copies(node: &Server) -> u64 {
    info(node, "copies_begun").parse().unwrap()
}

fn await_caught_up(cluster: &Cluster) {
    cluster.await_served();
    take_writes(&cluster.nodes);
    for node in &cluster.nodes {
        eventually("it has caught up", || admin_page(node, "/readyz?cluster").contains(" 200 OK"));
    }
    for slot in [0, 400, 800] {
        eventually("the copies agree", || {
            let digests: Vec<_> =
                cluster.nodes.iter().map(|of| pk(of.address(), &format!("DIGEST {slot}"))).collect();
            digests.iter().all(|digest| *digest == digests[0])
        });
    }
}

#[test]
fn no_slot_is_copied_in_a_rolling_restart_or_after_a_kill() {
    let mut cluster = aged_cluster(&[]);
    let mut expected: Vec<u64> = cluster.nodes.iter().map(full_copies).collect();
    for (at, stop) in [(0, Server::kill9 as fn(&mut Server)), (1, Server::terminate), (2, Server::terminate)]
    {
        stop(&mut cluster.nodes[at]);
        take_writes(std::slice::from_ref(&cluster.nodes[(at + 1) % 3]));
        cluster.nodes[at].restart();
        await_caught_up(&cluster);
        expected[at] = 0;
        assert_eq!(cluster.nodes.iter().map(full_copies).collect::<Vec<_>>(), expected, "after node {at}");
    }
    assert_eq!(existing(&mut cluster.nodes[0].client(), "quiet", 0..KEYS), KEYS);
}

#[test]
fn a_node_that_was_away_for_longer_than_the_logs_reach_copies_only_slots_that_were_written() {
    for is_written in [false, true] {
        let mut cluster = aged_cluster(&[]);
        cluster.nodes[0].kill9();
        eventually("others have its slots", || cluster.tool("status").1);
        if is_written {
            fill(&mut cluster.nodes[1].client(), "missed", 0..KEYS, 10, &[]);
        }
        // Now they keep no log for it, and know of the election only from their files.
        for node in &mut cluster.nodes[1..] {
            node.kill9();
            node.restart();
        }
        // Until then, a new table would get slots on it.
        eventually(
            "they miss it",
            || matches!(cluster.tool("status"), (said, true) if said.contains("has been silent since")),
        );
        roll_logs_over(&cluster, &cluster.nodes[1..]);
        cluster.nodes[0].restart();
        await_caught_up(&cluster);
        assert_eq!(cluster.nodes.iter().map(full_copies).sum::<u64>() > 0, is_written);
    }
}

#[test]
fn primaries_spread_out_again_without_copies_after_a_stop_of_all_nodes() {
    let mut cluster =
        aged_cluster(&["--cluster-rebalance", "yes", "--cluster-rebalance-return-seconds", "2"]);
    cluster.nodes.iter_mut().for_each(Server::terminate);
    cluster.nodes.iter_mut().for_each(Server::restart);
    eventually("each has a third", || is_balanced(&cluster.tool("status").0, 3));
    await_caught_up(&cluster);
    assert_eq!(cluster.nodes.iter().map(full_copies).sum::<u64>(), 0);
}
