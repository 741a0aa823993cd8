//! The nodes of a cluster are stopped and started one by one, also with another version, while clients write: none of
//! them gets an error or waits for an election, and nothing is lost or doubled.

use crate::cluster_faults::Ends;
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::cluster::{Cluster, tool};
use haypile_tests::nodes::registry::{Registry, etcd_and_three};
use haypile_tests::nodes::{eventually, pk};
use haypile_tests::small_changes::{change_all, keys, make_all};
use haypile_tests::{args, nodes, old};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// The oldest commit whose clusters must be able to have nodes of today's version.
const OLDEST: &str = "f0d3aa4";

const KEYS: usize = 500;

/// An election begins after three seconds.
const ANSWER_WAIT: Duration = Duration::from_secs(1);

/// What the writers are told. Clients go elsewhere before their node is stopped, as behind a load balancer.
struct Load {
    nodes: Vec<SocketAddr>,
    avoid: AtomicUsize,
    /// The node that each writer is connected to.
    used: [AtomicUsize; 4],
    ended: AtomicBool,
}

impl Load {
    /// Connects to one of the nodes that stay.
    fn connect(&self, writer: usize) -> (usize, Client) {
        let others = self.nodes.len() - 1;
        let node = (self.avoid.load(Ordering::Relaxed) + 1 + writer % others) % self.nodes.len();
        let client = Client::connect(self.nodes[node]).expect("it runs");
        client.set_timeout(Duration::from_secs(30));
        self.used[writer].store(node, Ordering::Relaxed);
        (node, client)
    }

    /// Writes keys of all slots through one node, and through the next one when that closes the connection. Returns the last
    /// value, and the longest time without an answer.
    fn roam(&self) -> (usize, Duration) {
        let (mut node, mut client, mut value, mut longest) = (0, None, 0, Duration::ZERO);
        let mut answered = Instant::now();
        while !self.ended.load(Ordering::Relaxed) {
            let connected = client.take().or_else(|| Client::connect(self.nodes[node]).ok());
            let said = connected.and_then(|mut connected: Client| {
                let said = connected.call(&args!["SET", format!("roam{}", value % KEYS), value.to_string()]);
                client = Some(connected);
                said.ok()
            });
            if said.is_none() {
                (node, client) = ((node + 1) % self.nodes.len(), None);
                continue;
            }
            assert_eq!(said, Some(Value::ok()));
            longest = longest.max(answered.elapsed());
            (answered, value) = (Instant::now(), value + 1);
        }
        (value, longest)
    }

    /// Counts keys of all slots up. Returns how often each was.
    fn write(&self, writer: usize) -> Vec<i64> {
        let (mut counts, mut connected) = (vec![0; KEYS], self.connect(writer));
        while !self.ended.load(Ordering::Relaxed) {
            for (key, count) in counts.iter_mut().enumerate() {
                if connected.0 == self.avoid.load(Ordering::Relaxed) {
                    connected = self.connect(writer);
                }
                let reply = increment(&mut connected.1, writer, &format!("{writer}:{key}"));
                *count += 1;
                assert_eq!(reply, Value::Int(*count), "{writer}:{key}");
            }
        }
        counts
    }
}

/// Also counts in a hash that is large enough for patches, and returns the difference if the two disagree.
const INCREMENT_BOTH: &str = "redis.call('HSETNX', KEYS[2], 'text', string.rep('x', 1000))
    local one, other = redis.call('INCR', KEYS[1]), redis.call('HINCRBY', KEYS[2], 'count', 1)
    return one == other and one or -math.abs(one - other)";

/// One writer uses scripts, one uses transactions, and the others plain commands. The last one also writes keys of several
/// nodes, which becomes atomic during an upgrade.
fn increment(client: &mut Client, writer: usize, key: &str) -> Value {
    match writer {
        0 => client.must(&args!["EVAL", INCREMENT_BOTH, "2", key, format!("{{{key}}}large")]),
        1 => {
            let exec = client.must_all(&[args!["MULTI"], args!["INCR", key], args!["EXEC"]]).remove(2);
            exec.items().first().unwrap_or(&exec).clone()
        }
        2 => client.must(&args!["INCR", key]),
        _ => {
            assert_eq!(
                client.must(&args!["MSET", format!("a{key}"), "1", format!("b{key}"), "1"]),
                Value::ok()
            );
            client.must(&args!["INCR", key])
        }
    }
}

/// Makes another node the primary of all slots of a node. Earlier versions did not do that when they were stopped.
fn empty(url: &str, node: &Server, other: &Server) {
    let (text, own) = (tool(url, "status").0, node.address().to_string());
    let of_node = text.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        let slots = words.next().filter(|slots| slots.starts_with(|first: char| first.is_ascii_digit()))?;
        (!slots.contains(':') && words.next() == Some(&own)).then(|| slots.to_owned())
    });
    for slots in of_node {
        let command = format!("MIGRATESLOT {slots} 127.0.0.1 {}", other.port());
        eventually("it moves them", || pk(node.address(), &command) == "OK");
    }
}

/// Whether all nodes have caught up on all their slots.
fn have_caught_up(nodes: &[Server]) -> bool {
    let has_caught_up = |node: &Server| {
        let info = nodes::info_text(node);
        info.lines()
            .filter(|line| line.starts_with("slot_link") && line.contains("ip="))
            .all(|line| line.contains("state=connected") && line.trim_end().ends_with("behind=0"))
    };
    nodes.iter().all(has_caught_up)
}

fn replace(url: &str, nodes: &mut [Server], at: usize, program: Option<&Path>) {
    if nodes[at].options.binary.is_some() {
        empty(url, &nodes[at], &nodes[(at + 1) % nodes.len()]);
        // The others learn it within half a second.
        thread::sleep(Duration::from_secs(1));
    }
    nodes[at].terminate();
    nodes[at].options.binary = program.map(Path::to_owned);
    nodes[at].restart();
    eventually("it copies again", || nodes::info_text(&nodes[at]).contains("slot_link0:"));
    eventually("it has everything again", || have_caught_up(nodes));
}

/// Stops each node in turn and starts it with this program, while clients write.
fn replace_all(url: &str, nodes: &mut [Server], programs: &[Option<&Path>]) {
    let load = Load {
        nodes: nodes.iter().map(Server::address).collect(),
        avoid: AtomicUsize::new(0),
        used: [0; 4].map(AtomicUsize::new),
        ended: AtomicBool::new(false),
    };
    let counts = thread::scope(|scope| {
        let (load, ending) = (&load, Ends(&load.ended));
        let writers: Vec<_> = (0..4).map(|writer| scope.spawn(move || load.write(writer))).collect();
        let roaming = scope.spawn(move || load.roam());
        for program in programs {
            for at in 0..nodes.len() {
                load.avoid.store(at, Ordering::Relaxed);
                thread::sleep(Duration::from_millis(500));
                eventually("the writers have gone elsewhere", || {
                    load.used.iter().all(|node| node.load(Ordering::Relaxed) != at)
                });
                replace(url, nodes, at, *program);
                assert!(nodes.iter().all(|node| node.client().ask("DBSIZE").int() > Some(0)));
                assert!(writers.iter().all(|writer| !writer.is_finished()), "a client got an error");
            }
        }
        drop(ending);
        let (written, longest) = roaming.join().expect("no write was refused");
        assert!(written > KEYS && longest < ANSWER_WAIT, "{written} writes, {longest:?} without an answer");
        let mut client = nodes[0].client();
        for value in written - KEYS..written {
            let key = format!("roam{}", value % KEYS);
            assert_eq!(client.must(&args!["GET", key]), Value::bulk(value.to_string()), "{key}");
        }
        writers.into_iter().map(|writer| writer.join().expect("no client got an error")).collect::<Vec<_>>()
    });
    let mut client = nodes[0].client();
    for (writer, counts) in counts.iter().enumerate() {
        assert!(counts.iter().sum::<i64>() > 100, "it has written");
        for (key, count) in counts.iter().enumerate().filter(|(_, count)| **count > 0) {
            let value = client.must(&args!["GET", format!("{writer}:{key}")]);
            assert_eq!(value, Value::bulk(count.to_string()), "{writer}:{key}");
        }
    }
}

#[test]
fn clients_notice_nothing_of_nodes_that_are_started_again() {
    let Some((_dir, registry, mut nodes)) = etcd_and_three(&[]) else { return };
    replace_all(&registry.url, &mut nodes, &[None]);
}

#[test]
#[ignore = "builds an earlier version, which takes minutes"]
fn a_cluster_with_its_own_registry_is_upgraded_and_then_gets_one_primary() {
    let mut options = Options::shards(2);
    options.binary = Some(old::program("01355c2d"));
    let mut cluster = Cluster::start(3, &options);
    let (refusal, has_changed) = cluster.tool("table add jobs --layout single");
    assert!(!has_changed && refusal.contains("earlier version"), "{refusal}");

    let keys: Vec<String> = (0..20).map(|key| format!("key{key}")).collect();
    let union = |node: &Server| node.client().ask(&format!("SUNION {}", keys.join(" "))).error_text();
    let last = &mut cluster.nodes[2];
    last.terminate();
    last.options.binary = None;
    last.restart();
    cluster.await_served();
    assert!(union(&cluster.nodes[2]).starts_with("CROSSSLOT "), "the others know no such transactions");

    replace_all(&cluster.url, &mut cluster.nodes, &[None]);
    cluster.must("rebalance --yes");
    for node in &cluster.nodes {
        eventually("keys of several nodes are combined", || {
            union(node).is_empty() && node.client().info("distributed_transactions") > 0
        });
    }
    eventually("the table is added", || cluster.tool("table add jobs --layout single").1);
    for node in &cluster.nodes {
        let mut client = node.client();
        eventually("the node has the table", || client.ask("SELECT 1") == Value::ok());
        let replies = ["WATCH a b", "MULTI", "SET a 1", "RENAME a b", "EXEC"].map(|line| client.ask(line));
        assert_eq!(replies[4].items(), [Value::ok(), Value::ok()], "{replies:?}");
    }
}

/// The operator turns patches on too early, so that they are written whenever the last old node is down.
#[test]
#[ignore = "builds an earlier version, which takes minutes"]
fn a_cluster_without_patches_is_upgraded_while_large_values_are_changed() {
    let options = Options { binary: Some(old::program("aa56dab6")), ..Options::shards(2) };
    let mut cluster = Cluster::start(3, &options.with(&["--cluster-consistency", "majority"]));
    let alone = Server::start(Options::shards(1));
    let change = |node: &Server, rounds: std::ops::Range<usize>| {
        [node, &alone].iter().for_each(|node| change_all(&mut node.client(), rounds.clone()));
    };
    let assert_right = |node: &Server| {
        for command in keys().flat_map(|key| [args!["DUMP", key], args!["PEXPIRETIME", key]]) {
            assert!(node.client().must(&command) == alone.client().must(&command), "{command:?}");
        }
    };
    let has_patches = |node: &Server| node.client().info("binlog_patches") == 1;
    [&cluster.nodes[0], &alone].iter().for_each(|node| make_all(&mut node.client()));
    for at in 0..2 {
        cluster.nodes[at].options = cluster.nodes[at].options.clone().with(&["--binlog-patches", "yes"]);
        replace(&cluster.url, &mut cluster.nodes, at, None);
        cluster.must("rebalance --yes");
        change(&cluster.nodes[2], 10 + at..11 + at);
    }
    let copies = |nodes: &[Server]| nodes.iter().map(|node| node.client().info("copies_begun")).sum::<u64>();
    cluster.nodes[2].terminate();
    let before = copies(&cluster.nodes[..2]);
    change(&cluster.nodes[0], 12..20);
    cluster.nodes[2].restart();
    eventually("the old node gets whole values", || copies(&cluster.nodes[..2]) > before);
    eventually("it has everything again", || have_caught_up(&cluster.nodes));
    (0..2).for_each(|at| empty(&cluster.url, &cluster.nodes[at], &cluster.nodes[2]));
    assert_right(&cluster.nodes[2]);
    change(&cluster.nodes[2], 20..22);

    cluster.nodes[2].options = cluster.nodes[2].options.clone().with(&["--binlog-patches", "yes"]);
    replace_all(&cluster.url, &mut cluster.nodes, &[None, None]);
    assert!(cluster.nodes.iter().all(has_patches));
    change(&cluster.nodes[0], 22..30);
    assert_right(&cluster.nodes[0]);
}

fn start_three(registry: &Registry, program: &Path) -> [Server; 3] {
    let nodes =
        [(); 3].map(|()| Server::start(Options { binary: Some(program.into()), ..registry.options() }));
    eventually("every slot has a primary", || registry.status().1 == Some(0));
    nodes
}

#[test]
#[ignore = "builds earlier versions, which takes minutes"]
fn a_cluster_is_upgraded_and_downgraded_node_by_node() {
    for old in ["01355c2d", "a334729d"].map(old::program) {
        let dir = tempfile::tempdir().expect("a directory");
        let registry = Registry::start(dir.path());
        replace_all(&registry.url, &mut start_three(&registry, &old), &[None, Some(&old)]);
    }
}

/// That version fails some commands whose slots move, also among its own kind. So clients write between the steps.
#[test]
#[ignore = "builds an earlier version, which takes minutes"]
fn a_cluster_of_the_oldest_version_is_upgraded_and_downgraded() {
    let (old, dir) = (old::program(OLDEST), tempfile::tempdir().expect("a directory"));
    let registry = Registry::start(dir.path());
    let mut nodes = start_three(&registry, &old);
    let increments: Vec<_> = (0..KEYS).map(|key| args!["INCR", key.to_string()]).collect();
    for step in 0..=6 {
        let counts = nodes[step % 3].client().must_all(&increments);
        assert!(counts.iter().all(|count| *count == Value::Int(step as i64 + 1)), "step {step}: {counts:?}");
        if step < 6 {
            replace(&registry.url, &mut nodes, step % 3, (step >= 3).then_some(&old));
        }
    }
}
