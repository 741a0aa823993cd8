//! A cluster spreads its primaries and copies again by itself, when a node comes back or joins.
//!
//! Looks for: errors, lost and repeated writes while slots move; orders of an operator that are undone; slots that go to
//! a node that is shutting down or keeps failing; a cluster that begins to move slots because it was upgraded.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::registry::etcd_and_three;
use haypile_tests::nodes::{eventually, pk};
use serde_json::json;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::Duration;

/// Nothing moves until a test shortens the delays.
const PATIENT: [&str; 6] = [
    "--cluster-rebalance",
    "auto",
    "--cluster-rebalance-return-seconds",
    "3600",
    "--cluster-rebalance-join-seconds",
    "3600",
];
/// With a delay of one second, the leader would have moved slots after this time.
const LONG_ENOUGH: Duration = Duration::from_secs(3);
/// Each client uses this many hash tags, so that its keys are on all nodes.
const TAGS: i64 = 16;

/// For each node that answers: its address, the slots of which it is the primary, and all slots that it has.
pub fn shares(status: &str) -> Vec<(String, usize, usize)> {
    let share = |line: &str| {
        let [address, "yes", own, copies] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            return None;
        };
        let (own, copies): (usize, usize) = (own.parse().ok()?, copies.parse().ok()?);
        Some((address.to_owned(), own, own + copies))
    };
    status.lines().filter_map(share).collect()
}

/// Whether this many nodes have all primaries, and differ by at most 10 % in them and in their copies.
pub fn is_balanced(status: &str, nodes: usize) -> bool {
    let (own, all): (Vec<usize>, Vec<usize>) =
        shares(status).into_iter().map(|(_, own, all)| (own, all)).unzip();
    let is_even =
        |counts: &[usize]| counts.iter().all(|one| counts.iter().all(|other| 10 * one <= 11 * other));
    own.len() == nodes && own.iter().sum::<usize>() == 1024 && is_even(&own) && is_even(&all)
}

fn status(cluster: &Cluster) -> String {
    cluster.tool("status").0
}

fn await_line(cluster: &Cluster, line: &str) {
    eventually(&format!("the status says {line:?}"), || status(cluster).contains(line));
}

fn await_balance(cluster: &Cluster) {
    eventually("the slots are spread evenly", || {
        let status = status(cluster);
        is_balanced(&status, cluster.nodes.len()) && !status.contains("automatic rebalancing")
    });
}

fn primaries(cluster: &Cluster, node: usize) -> Option<usize> {
    let address = cluster.nodes[node].address().to_string();
    shares(&status(cluster)).into_iter().find(|share| share.0 == address).map(|share| share.1)
}

fn set(nodes: &[Server], name: &str, value: &str) {
    for node in nodes {
        assert_eq!(node.client().ask(&format!("CONFIG SET cluster-rebalance{name} {value}")), Value::ok());
    }
}

/// One round of a client: a pipeline, a transaction, and a blocking command that another connection ends.
fn work(client: &mut Client, waiter: &mut Client, name: &str, round: i64) {
    let key = |tag: i64, kind: &str| format!("{{{name}-{tag}}}{kind}");
    let (tag, visit) = (round % TAGS, Value::Int(round / TAGS + 1));
    waiter.send(&args!["BLPOP", key(tag, "queue"), "0"]).expect("it is connected");
    let pipeline: Vec<_> = (0..TAGS).map(|tag| args!["INCR", key(tag, "counter")]).collect();
    assert_eq!(client.must_all(&pipeline), vec![Value::Int(round + 1); TAGS as usize], "{name}");
    let transaction =
        [args!["MULTI"], args!["INCR", key(tag, "a")], args!["INCR", key(tag, "b")], args!["EXEC"]];
    let replies = client.must_all(&transaction);
    assert_eq!(replies[3].items(), [visit.clone(), visit], "{name}: {replies:?}");
    assert_eq!(client.must(&args!["RPUSH", key(tag, "queue"), round.to_string()]), Value::Int(1), "{name}");
    let popped = waiter.read().expect("it is connected");
    assert_eq!(popped.items().get(1), Some(&Value::bulk(round.to_string())), "{name}: {popped:?}");
}

/// Has clients work through these nodes meanwhile, and others block all the time. `name` keeps their keys apart.
fn under_load(name: &str, through: &[SocketAddr], meanwhile: impl FnOnce()) {
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        for address in through {
            let (name, stop) = (format!("{name}-{address}"), &stop);
            scope.spawn(move || {
                let connect = || Client::connect(*address).expect("the node runs");
                let queue = |tag: i64| format!("{name}-idle-{tag}");
                let mut blocked: Vec<Client> = (0..TAGS).map(|_| connect()).collect();
                for (tag, client) in (0..).zip(&mut blocked) {
                    client.send(&args!["BLPOP", queue(tag), "0"]).expect("it is connected");
                }
                let (mut client, mut waiter) = (connect(), connect());
                for round in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
                    work(&mut client, &mut waiter, &name, round);
                    sleep(Duration::from_millis(5));
                }
                for (tag, waiter) in (0..).zip(&mut blocked) {
                    assert_eq!(client.must(&args!["RPUSH", queue(tag), "job"]), Value::Int(1));
                    let popped = waiter.read().expect("it is connected");
                    assert_eq!(popped.items().get(1), Some(&Value::bulk("job")), "{name}: {popped:?}");
                }
            });
        }
        let done = catch_unwind(AssertUnwindSafe(meanwhile));
        stop.store(true, Ordering::Relaxed);
        if let Err(why) = done {
            resume_unwind(why);
        }
    });
}

fn addresses(nodes: &[Server]) -> Vec<SocketAddr> {
    nodes.iter().map(Server::address).collect()
}

#[test]
fn a_node_that_returns_or_joins_gets_its_share_and_no_client_sees_an_error() {
    let mut cluster = Cluster::three(&PATIENT);
    cluster.nodes[2].kill9();
    await_line(&cluster, &format!("rebalancing waits until {} is back", cluster.nodes[2].address()));
    eventually("others have its slots", || cluster.tool("status").1);
    cluster.nodes[2].restart();
    cluster.await_served();
    await_line(&cluster, "then it spreads the primaries, if no node comes or goes");
    assert_eq!(primaries(&cluster, 2), Some(0));
    under_load("return", &addresses(&cluster.nodes), || {
        set(&cluster.nodes, "-return-seconds", "1");
        await_balance(&cluster);
    });

    let short = ["--cluster-rebalance-return-seconds", "1", "--cluster", &cluster.url];
    cluster
        .nodes
        .push(Server::start(Options::shards(1).with(&PATIENT[..2]).with(&PATIENT[4..]).with(&short)));
    cluster.await_served();
    await_line(&cluster, "then it spreads copies and primaries, if no node comes or goes");
    under_load("join", &addresses(&cluster.nodes), || {
        sleep(LONG_ENOUGH);
        assert_eq!(primaries(&cluster, 3), Some(0), "copies have a delay of their own");
        set(&cluster.nodes, "-join-seconds", "1");
        await_balance(&cluster);
    });
    let events = cluster.must("events");
    for what in
        ["begins to spread the primaries", "begins to spread copies and primaries", "has spread the slots"]
    {
        assert!(events.contains(&format!("automatic rebalancing {what}")), "{events}");
    }

    let drained = cluster.nodes[3].address();
    cluster.must(&format!("drain {drained} --yes"));
    await_line(&cluster, &format!("{drained} is empty"));
    sleep(LONG_ENOUGH);
    assert!(shares(&status(&cluster)).contains(&(drained.to_string(), 0, 0)), "{}", status(&cluster));
}

#[test]
fn the_orders_of_an_operator_are_not_undone() {
    let cluster = Cluster::three(&PATIENT);
    let first = cluster.first_primary();
    let (other, to) = ((first + 1) % 3, cluster.nodes[(first + 1) % 3].address());
    assert!(cluster.tool("rebalance --cancel --yes").0.contains("nothing is being moved or spread"));
    cluster.must(&format!("move 0-99 --to {to} --yes"));
    eventually("the slots have moved", || primaries(&cluster, other) > Some(400));
    let migrate = format!("MIGRATESLOT 100-199 127.0.0.1 {}", to.port());
    eventually("the next ones have moved", || pk(cluster.nodes[first].address(), &migrate) == "OK");
    await_line(&cluster, &format!("slots 0-199 were moved to {to} by hand"));

    assert!(cluster.must("rebalance --cancel --yes").contains("automatic rebalancing pauses"));
    set(&cluster.nodes, "-return-seconds", "1");
    await_line(&cluster, "automatic rebalancing was cancelled");
    sleep(LONG_ENOUGH);
    assert!(primaries(&cluster, other) > Some(500), "{}", status(&cluster));
    cluster.must("rebalance --yes");
    await_balance(&cluster);
    assert!(!status(&cluster).contains("by hand"));

    // The node gives away its other slots instead, although the planner would begin with the first.
    cluster.must(&format!("move 0-299 --to {to} --yes"));
    eventually("the slots have moved", || cluster.must("events").contains(&format!("have moved to {to}")));
    eventually("the node has the chosen slots and its share", || {
        let status = status(&cluster);
        is_balanced(&status, 3)
            && primaries_of(&status, 0..300).iter().all(|primary| *primary == to.to_string())
    });
}

/// The addresses of the primaries of these slots.
fn primaries_of(status: &str, wanted: std::ops::Range<u16>) -> Vec<String> {
    let primary = |line: &str| {
        let [slots, primary, ..] = line.split_whitespace().collect::<Vec<_>>()[..] else { return None };
        let mut firsts = slots.split(',').filter_map(|range| range.split('-').next()?.parse().ok());
        firsts.any(|first| wanted.contains(&first)).then(|| primary.to_owned())
    };
    status.lines().filter_map(primary).collect()
}

#[test]
#[ignore = "slow: make test-long"]
fn a_node_that_shuts_down_gets_nothing_back_and_one_that_keeps_failing_waits_longer() {
    let mut cluster =
        Cluster::three(&["--cluster-rebalance", "yes", "--cluster-rebalance-return-seconds", "1"]);
    // The leader begins to plan some seconds after its start.
    cluster.must(&format!("move 0-1023 --to {} --yes", cluster.nodes[0].address()));
    eventually("the slots have moved", || primaries(&cluster, 0) == Some(1024));
    cluster.must("rebalance --yes");
    await_balance(&cluster);
    let elections = |cluster: &Cluster| cluster.must("events").matches("election").count();
    let (before, failing) = (elections(&cluster), cluster.nodes[2].address());
    let shut_down = |cluster: &mut Cluster| {
        // By then nothing but the shutdown itself keeps the leader from giving the slots back.
        sleep(LONG_ENOUGH);
        cluster.nodes[2].terminate();
        await_line(cluster, &format!("rebalancing waits until {failing} is back"));
        assert!(cluster.tool("status").1, "all slots have stayed with the others: {}", status(cluster));
    };
    shut_down(&mut cluster);
    cluster.nodes[2].restart();
    await_balance(&cluster);
    shut_down(&mut cluster);
    set(&cluster.nodes[..2], "-return-seconds", "600");
    cluster.nodes[2].restart();
    set(&cluster.nodes[2..], "-return-seconds", "600");
    await_line(&cluster, &format!("because {failing} has failed repeatedly"));
    assert_eq!(elections(&cluster), before, "{}", cluster.must("events"));
}

#[test]
#[ignore = "slow: make test-long"]
fn an_existing_cluster_waits_to_be_asked_and_any_node_decides_for_all() {
    let options = ["--cluster-rebalance", "auto", "--cluster-rebalance-return-seconds", "1"];
    let Some((_dir, registry, mut nodes)) = etcd_and_three(&options) else { return };
    // Earlier versions did not write this key when they created a cluster.
    let removed = registry.ask("kv/deleterange", &json!({"key": BASE64.encode("/haypile/shop/defaults")}));
    assert_eq!(removed["deleted"], "1");
    nodes[0].kill9();
    eventually("others have its slots", || registry.status().1 == Some(0));
    nodes[0].restart();
    let stays_off = |why: &str| {
        eventually(why, || registry.status().0.contains(&format!("automatic rebalancing is off: {why}")));
        sleep(LONG_ENOUGH);
        assert!(!is_balanced(&registry.status().0, 3), "{}", registry.status().0);
    };
    // By then the leader plans.
    eventually("all nodes have run for a while", || nodes[0].client().info("uptime_in_seconds") >= 6);
    stays_off("an earlier version created this cluster");
    set(&nodes[1..2], "", "no");
    let against = format!("cluster_rebalance is no at {}", nodes[1].address());
    eventually("the registry knows it", || registry.status().0.contains(&against));
    // This node has restarted, so another one leads.
    set(&nodes[..1], "", "yes");
    stays_off(&against);
    set(&nodes[1..2], "", "auto");
    eventually("the slots are spread evenly", || is_balanced(&registry.status().0, 3));
}
