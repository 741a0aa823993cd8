//! A cluster whose logs have rolled over, and no longer have the last writes of most slots.
//!
//! Looks for: slots that are copied in full although their copies agree; copies that are wrongly taken to agree; slots that
//! wait for the copy of others.

use super::backups::archive::now;
use super::balance::{is_balanced, shares};
use crate::cluster_faults::Ends;
use haypile_tests::args;
use haypile_tests::filling::{existing, fill};
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::power::log_dir;
use haypile_tests::nodes::{admin_page, eventually, info, pk, take_writes};
use haypile_tests::preload::preload;
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

const KEYS: usize = 3_000;

fn aged_cluster(more: &[&str]) -> Cluster {
    aged_cluster_with("majority", more)
}

fn aged_cluster_with(consistency: &str, more: &[&str]) -> Cluster {
    let logs = ["--binlog-segment-bytes", "1MiB", "--binlog-retention-bytes", "8MiB"];
    let cluster = Cluster::three(&[&logs, &["--cluster-consistency", consistency][..], more].concat());
    fill(&mut cluster.nodes[0].client(), "quiet", 0..KEYS, 100, &[]);
    roll_logs_over(&cluster, &cluster.nodes);
    cluster
}

fn segments(node: &Server) -> Vec<PathBuf> {
    let files = fs::read_dir(log_dir(node, 0)).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|path| path.extension().is_some_and(|of| of == "log")).collect()
}

/// Returns a client of the new table, and the command that selects it.
fn add_table(cluster: &Cluster, arguments: &str, node: &Server) -> (Client, String) {
    let added = cluster.must(&format!("table add {arguments}"));
    let number = added.split_whitespace().skip_while(|word| *word != "SELECT").nth(1).unwrap();
    let (mut client, select) = (node.client(), format!("SELECT {number}"));
    eventually("it has the table", || client.ask(&select) == Value::ok());
    (client, select)
}

/// Writes to a table that is removed again, until the nodes have none of their present segments.
fn roll_logs_over(cluster: &Cluster, nodes: &[Server]) {
    let before: Vec<_> = nodes.iter().flat_map(segments).collect();
    let (mut client, _) = add_table(cluster, "busy --copies 1 --slots 16", &nodes[0]);
    eventually("the logs have rolled over", || {
        fill(&mut client, "busy", 0..100, 60_000, &[]);
        !before.iter().any(|segment| segment.exists())
    });
    cluster.must("table remove busy --yes");
}

/// Makes the logs of the other two nodes end before what the first one, which is down, has missed.
fn leave_behind(cluster: &mut Cluster) {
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
    roll_logs_over(cluster, &cluster.nodes[1..]);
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

/// Otherwise the first node would copy slots that agree, once the logs have rolled over.
#[test]
fn a_kill_right_after_an_election_takes_no_opening_from_a_replica() {
    let mut cluster = Cluster::three(&["--cluster-consistency", "majority"]);
    take_writes(&cluster.nodes);
    let (shares, first) = (shares(&cluster.tool("status").0), cluster.nodes[0].address().to_string());
    let (_, led, _) = *shares.iter().find(|(address, ..)| *address == first).unwrap();
    assert!(led >= 341, "{shares:?}");
    cluster.nodes[0].kill9();
    let mset = (0..200).fold("MSET".to_owned(), |all, key| format!("{all} key{key} value"));
    let mset: Vec<_> = mset.split(' ').map(|word| word.as_bytes().to_vec()).collect();
    eventually("all slots are served", || {
        cluster.nodes[1].client().call(&mset).is_ok_and(|said| said == Value::ok())
    });
    cluster.nodes[1..].iter_mut().for_each(Server::kill9);
    let openings = |node: &Server| {
        let file = fs::read(node.data_dir().join("openings")).unwrap();
        let stored: serde_json::Value = serde_json::from_slice(&file).unwrap();
        stored["openings"].as_array().unwrap().len()
    };
    assert_eq!(cluster.nodes[1..].iter().map(openings).collect::<Vec<_>>(), [led, led]);
}

const KILLED_AT_OPENINGS: &str = r#"
    #include <fcntl.h>
    #include <signal.h>
    #include <stdio.h>
    #include <string.h>
    int rename(const char *from, const char *to) {
        if (strstr(to, "/openings")) raise(SIGKILL);
        return renameat(AT_FDCWD, from, AT_FDCWD, to);
    }
"#;

#[test]
fn no_slot_is_copied_after_a_primary_was_killed_as_it_began_its_term() {
    let mut cluster = aged_cluster(&[]);
    let (_library, under) = preload(KILLED_AT_OPENINGS);
    cluster.nodes.iter_mut().for_each(Server::kill9);
    for node in &mut cluster.nodes {
        node.options.under = under.clone();
        node.begin_restart();
    }
    let is_killed = |node: &Server| node.data_dir().join("openings.haypile-new").exists();
    eventually("one is killed", || cluster.nodes.iter().any(is_killed));
    for node in &mut cluster.nodes {
        node.kill9();
        node.options.under.clear();
    }
    cluster.nodes.iter_mut().for_each(Server::restart);
    await_caught_up(&cluster);
    assert_eq!(cluster.nodes.iter().map(full_copies).sum::<u64>(), 0);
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
        leave_behind(&mut cluster);
        cluster.nodes[0].restart();
        await_caught_up(&cluster);
        assert_eq!(cluster.nodes.iter().map(full_copies).sum::<u64>() > 0, is_written);
    }
}

fn limit_copies(node: &Server, rate: u32) {
    assert_eq!(node.client().ask(&format!("CONFIG SET copy-bytes-per-second {rate}")), Value::ok());
}

/// The last node is down, and the first one copies a table slowly. Also returns the command that selects that table.
fn with_a_needed_full_sync(consistency: &str) -> (Cluster, String) {
    let mut cluster = aged_cluster_with(consistency, &[]);
    let (mut large, select) =
        add_table(&cluster, &format!("large --slots 64 --consistency {consistency}"), &cluster.nodes[1]);
    cluster.await_served();
    fill(&mut large, "early", 0..100, 10, &[]);
    cluster.nodes[0].kill9();
    eventually("others have its slots", || cluster.tool("status").1);
    fill(&mut large, "large", 0..KEYS, 1_000, &[]);
    leave_behind(&mut cluster);
    cluster.nodes[1..].iter().for_each(|node| limit_copies(node, 5_000));
    cluster.nodes[0].restart();
    eventually("it is being copied to", || cluster.nodes[1..].iter().all(|node| full_copies(node) > 0));
    cluster.nodes[2].kill9();
    take_writes(&cluster.nodes[..2]);
    (cluster, select)
}

#[test]
fn a_full_sync_of_async_slots_holds_up_no_transaction_on_others() {
    let (cluster, large) = with_a_needed_full_sync("async");
    eventually("they miss it", || cluster.tool("status").0.contains("has been silent since"));
    // Both nodes are primaries of this table.
    let (mut client, select) = add_table(&cluster, "spread --copies 1 --slots 64", &cluster.nodes[1]);
    let mset = (0..50).fold("MSET".to_owned(), |all, key| format!("{all} key{key} value"));
    let connect = |select: &str| {
        let mut client = cluster.nodes[1].client();
        assert_eq!(client.ask(select), Value::ok());
        client
    };
    eventually("a transaction is committed", || {
        let words: Vec<_> = mset.split(' ').map(|word| word.as_bytes().to_vec()).collect();
        connect(&select).call(&words).is_ok_and(|said| said == Value::ok())
    });
    assert!(client.info("distributed_transactions") > 0);
    eventually("status says why", || cluster.tool("status").0.contains("take no transactions over nodes"));
    assert_eq!(connect(&large).ask("SET plain value"), Value::ok());
    let mut with_copied_slots = || {
        for command in ["MULTI", &large, "SET both value", &select, &mset] {
            client.ask(command);
        }
        client.ask("EXEC")
    };
    let refused = with_copied_slots();
    assert!(refused.error_text().contains("CLUSTERDOWN"), "{refused:?}");
    assert!(connect(&large).ask("GET both").is_nil());
    limit_copies(&cluster.nodes[1], 0);
    eventually("they are copied", || with_copied_slots().error_text().is_empty());
    assert_eq!(connect(&large).ask("GET both"), Value::bulk("value"));
}

#[test]
fn a_full_sync_that_a_majority_needs_holds_up_no_other_slot() {
    let (mut cluster, select) = with_a_needed_full_sync("majority");
    let why = format!("their majority needs the full sync of {}", cluster.nodes[0].address());
    eventually("status says why", || matches!(cluster.tool("status"), (said, false) if said.contains(&why)));
    limit_copies(&cluster.nodes[1], 0);
    eventually("all slots are served", || cluster.tool("status").1);
    // Over two links, the replica could get half of a transaction.
    eventually("one link is left", || info(&cluster.nodes[1], "connected_slaves") == "1");
    cluster.nodes[2].restart();
    await_caught_up(&cluster);
    let mut large = cluster.nodes[0].client();
    assert_eq!(large.ask(&select), Value::ok());
    assert_eq!(existing(&mut large, "large", 0..KEYS), KEYS);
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

/// Has a client for each of these nodes and the first two tables write keys of all slots while `work` runs. Returns the
/// longest time that one of them has spent on a write, with its retries.
fn longest_wait(nodes: &[std::net::SocketAddr], work: impl FnOnce()) -> Duration {
    let ended = AtomicBool::new(false);
    let write = |(address, table)| {
        let connect = || {
            let mut client = Client::connect(address).unwrap();
            assert_eq!(client.ask(&format!("SELECT {table}")), Value::ok());
            client
        };
        let (mut client, mut longest) = (None, Duration::ZERO);
        for key in (0..).take_while(|_| !ended.load(Relaxed)) {
            let (began, set) = (Instant::now(), args!["SET", format!("load{}", key % 10_000), "v"]);
            eventually("it is written", || {
                let said = client.get_or_insert_with(connect).call(&set);
                said.inspect_err(|_| client = None).is_ok_and(|said| said == Value::ok())
            });
            if began.elapsed() > Duration::from_millis(300) {
                println!("{}: a write to {table} through {address} has taken {:.2?}", now(), began.elapsed());
            }
            longest = longest.max(began.elapsed());
        }
        longest
    };
    thread::scope(|scope| {
        let ends = Ends(&ended);
        let all = nodes.iter().flat_map(|node| [(*node, 0), (*node, 1)]);
        let writers: Vec<_> = all.map(|of| scope.spawn(move || write(of))).collect();
        thread::sleep(Duration::from_secs(1));
        work();
        drop(ends);
        writers.into_iter().map(|writer| writer.join().unwrap()).max().unwrap()
    })
}

/// Stops a node and starts today's version in its place, under load. Returns the longest wait of a client, and how many
/// full copies were begun.
fn restart_under_load(cluster: &mut Cluster, at: usize, stop: fn(&mut Server)) -> (Duration, u64) {
    let others = [(at + 1) % 3, (at + 2) % 3];
    let before: u64 = others.iter().map(|other| full_copies(&cluster.nodes[*other])).sum();
    let longest = longest_wait(&others.map(|other| cluster.nodes[other].address()), || {
        stop(&mut cluster.nodes[at]);
        eventually("others have its slots", || cluster.tool("status").1);
        take_writes(std::slice::from_ref(&cluster.nodes[others[0]]));
        cluster.nodes[at].options.binary = None;
        cluster.nodes[at].restart();
        cluster.await_served();
        eventually("it has caught up", || {
            admin_page(&cluster.nodes[at], "/readyz?cluster").contains(" 200 OK")
        });
    });
    (longest, cluster.nodes.iter().map(full_copies).sum::<u64>() - before)
}

fn await_compactions(node: &Server) {
    let until = Instant::now() + Duration::from_secs(600);
    while !node.client().info_text().contains("pending_compaction_bytes=0,") {
        assert!(Instant::now() < until, "its compactions do not end");
        thread::sleep(Duration::from_secs(1));
    }
}

/// With HAYPILE_OLD, the cluster begins with that program, and is upgraded first. With HAYPILE_COMPACTED, the restarts wait
/// until the nodes, which share one disk, have compacted what was loaded.
#[test]
#[ignore = "writes 2 GB to each of three nodes, and needs an idle machine"]
fn two_gigabytes_are_not_copied_and_no_client_waits_long() {
    let arguments = ["--binlog-retention-bytes", "128MiB", "--cluster-consistency", "majority"];
    let binary = std::env::var_os("HAYPILE_OLD").map(PathBuf::from);
    let mut cluster =
        Cluster::start(3, &Options { binary, ..Options::shards(1).measured().with(&arguments) });
    let (mut large, select) = add_table(&cluster, "large --consistency majority", &cluster.nodes[0]);
    fill(&mut large, "large", 0..200_000, 10_000, &[]);
    roll_logs_over(&cluster, &cluster.nodes);
    if std::env::var_os("HAYPILE_COMPACTED").is_some() {
        cluster.nodes.iter().for_each(await_compactions);
    }
    if cluster.nodes[0].options.binary.is_some() {
        for at in 0..3 {
            let (longest, copies) = restart_under_load(&mut cluster, at, Server::terminate);
            println!(
                "upgrade of node {at}: the longest wait is {longest:.2?}, and {copies} copies are begun"
            );
        }
        roll_logs_over(&cluster, &cluster.nodes);
    }
    let stops = [0, 1, 2].map(|at| ("stop", at, Server::terminate as fn(&mut Server), 500));
    let mut failed = Vec::new();
    for (what, at, stop, limit_ms) in stops.into_iter().chain([("kill", 0, Server::kill9 as _, 5_000)]) {
        cluster.must("rebalance --yes");
        // Otherwise the waits of the rebalancing would add to those of the stop.
        eventually("each leads a third of both tables", || {
            shares(&cluster.tool("status").0).iter().filter(|(_, own, _)| *own > 640).count() == 3
        });
        let (longest, copies) = restart_under_load(&mut cluster, at, stop);
        println!("{what} of node {at}: the longest wait is {longest:.2?}, and {copies} copies are begun");
        failed.extend((copies > 0 || longest > Duration::from_millis(limit_ms)).then_some((what, at)));
    }
    let mut large = cluster.nodes[0].client();
    assert_eq!(large.ask(&select), Value::ok());
    assert_eq!(existing(&mut large, "large", 0..200_000), 200_000);
    assert_eq!(failed, []);
}
