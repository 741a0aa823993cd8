//! A cluster under load while its nodes are killed and stopped, their machines lose power, and the network between them
//! and etcd fails. What clients were told must fit one order for each key.
//!
//! HAYPILE_SEED, HAYPILE_FAULTS and HAYPILE_NODES (3 or 5) choose another run.

use crate::linearizable::{Action, Operation, Outcome, check};
use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value, haypile_binary, installed};
use haypile_tests::nodes::network::{Network, Place};
use haypile_tests::nodes::power::{cut_power, give_machine, has_caught_up};
use haypile_tests::nodes::registry::{Registry, etcd_and_three};
use haypile_tests::nodes::{eventually, pk, take_writes};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};
use std::{fs, io};

const CLIENTS: u64 = 10;
/// So many keys are used at once, each for so many operations: long histories take long to judge.
const KEYS: u64 = 30;
const OPERATIONS: u64 = 150;
/// Longer than a node tries to reach another one before it gives up.
const ANSWER_WAIT: Duration = Duration::from_secs(8);

/// A log is synced about once a second (`appendfsync no`).
const UNSYNCED: Duration = Duration::from_millis(900);

struct Load {
    began: Instant,
    ended: AtomicBool,
    operations: AtomicU64,
    histories: Mutex<BTreeMap<u64, Vec<Operation>>>,
    /// Answers that no client should get.
    odd: Mutex<BTreeSet<String>>,
}

fn name(key: u64) -> Vec<u8> {
    format!("register{key}").into_bytes()
}

/// What an answer says of an operation. None: that it did not take place.
fn outcome(action: Action, answer: &io::Result<Value>) -> Result<Option<Outcome>, String> {
    let Ok(value) = answer else { return Ok(Some(Outcome::Unknown)) };
    let number = value.bytes().and_then(|text| std::str::from_utf8(text).ok()?.parse().ok());
    let error = value.error_text();
    match action {
        Action::Set(_) if *value == Value::ok() => Ok(Some(Outcome::Answered(None))),
        Action::Add(_) if value.int().is_some() => Ok(Some(Outcome::Answered(value.int()))),
        Action::Get if value.is_nil() || number.is_some() => Ok(Some(Outcome::Answered(number))),
        _ if error.contains("may have run there or not") => Ok(Some(Outcome::Unknown)),
        _ if ["CLUSTERDOWN", "LOADING"].iter().any(|known| error.starts_with(known)) => Ok(None),
        _ => Err(format!("{value:?}")),
    }
}

impl Load {
    fn new() -> Load {
        Load {
            began: Instant::now(),
            ended: AtomicBool::new(false),
            operations: AtomicU64::new(0),
            histories: Mutex::default(),
            odd: Mutex::default(),
        }
    }

    fn now(&self) -> u64 {
        self.began.elapsed().as_nanos() as u64
    }

    /// Runs one operation, and notes it. False: the connection cannot be used any more.
    fn run(&self, client: &mut Client, key: u64, action: Action) -> bool {
        let command = match action {
            Action::Set(value) => args!["SET", name(key), value.to_string()],
            Action::Add(more) => args!["INCRBY", name(key), more.to_string()],
            Action::Get => args!["GET", name(key)],
        };
        let begin = self.now();
        let answer = client.call(&command);
        let end = self.now();
        let outcome = outcome(action, &answer).unwrap_or_else(|odd| {
            self.odd.lock().expect("nobody panics with it").insert(odd);
            Some(Outcome::Unknown)
        });
        if let Some(outcome) = outcome {
            let mut histories = self.histories.lock().expect("nobody panics with it");
            histories.entry(key).or_default().push(Operation { action, outcome, begin, end });
        }
        answer.is_ok()
    }

    fn work(&self, nodes: &[SocketAddr], seed: u64) {
        let mut random = StdRng::seed_from_u64(seed);
        while !self.ended.load(Ordering::Relaxed) {
            let node = nodes.choose(&mut random).expect("there are nodes");
            let Ok(mut client) = Client::connect(*node) else {
                sleep(Duration::from_millis(20));
                continue;
            };
            client.set_timeout(ANSWER_WAIT);
            for _ in 0..random.random_range(1..60) {
                let number = self.operations.fetch_add(1, Ordering::Relaxed);
                let key = number / (KEYS * OPERATIONS) * KEYS + random.random_range(0..KEYS);
                let action = match random.random_range(0..4) {
                    0 => Action::Set(number as i64 * 1_000),
                    1 => Action::Add(1),
                    _ => Action::Get,
                };
                if !self.run(&mut client, key, action) || self.ended.load(Ordering::Relaxed) {
                    break;
                }
                sleep(Duration::from_millis(random.random_range(0..8)));
            }
        }
    }

    /// Has every key read through every node, and judges all histories.
    fn judge(self, nodes: &[Server]) {
        let keys: Vec<u64> = self.histories.lock().expect("nobody panics with it").keys().copied().collect();
        assert!(!keys.is_empty(), "there was a load");
        for node in nodes {
            let mut client = node.client();
            assert!(keys.iter().all(|key| self.run(&mut client, *key, Action::Get)), "it answers");
        }
        let histories = self.histories.into_inner().expect("nobody panics with it");
        let all = histories.values().flatten();
        let unknown = all.clone().filter(|of| of.outcome == Outcome::Unknown).count();
        eprintln!("{} operations on {} keys, {unknown} without an answer", all.count(), histories.len());
        let wrong = histories.iter().filter_map(|(key, history)| Some((key, check(history).err()?)));
        let wrong: Vec<String> = wrong.map(|(key, why)| format!("register{key}: {why}")).collect();
        assert!(wrong.is_empty(), "{} keys: {}", wrong.len(), wrong[0]);
        let odd = self.odd.into_inner().expect("nobody panics with it");
        assert!(odd.is_empty(), "no client should be told {odd:?}");
    }
}

struct Nodes {
    /// None: the nodes keep it themselves.
    registry: Option<Registry>,
    network: Network,
    nodes: Vec<Server>,
    /// Each node seems to have a machine of its own, which can lose power.
    has_machines: bool,
    random: StdRng,
}

impl Nodes {
    fn start(registry: Option<Registry>, seed: u64, count: usize, options: &Options) -> Nodes {
        let network = Network::default();
        // Small segments, which are quickly copied.
        let options = options.clone().with(&["--binlog-segment-bytes", "1MiB"]);
        let mut nodes: Vec<Server> = (0..count).map(|_| Server::prepare(options.clone())).collect();
        let has_machines = nodes.iter_mut().all(give_machine);
        let places: Vec<Place> = nodes.iter().map(|node| network.join(node.port())).collect();
        let servers: Vec<String> =
            places.iter().map(|place| format!("127.0.0.1:{}", network.port(*place))).collect();
        for (node, place) in nodes.iter_mut().zip(places) {
            let port = network.port(place).to_string();
            let cluster = match &registry {
                Some(etcd) => format!("etcd://{}/shop", network.relay(count, etcd.address, Some(place))),
                None => format!("haypile://{}/shop", servers.join(",")),
            };
            let own = ["--cluster-announce-ip", "127.0.0.1", "--cluster-announce-port", &port];
            node.options = node.options.clone().with(&own).with(&["--cluster", &cluster]);
            node.restart();
        }
        let nodes = Nodes { registry, network, nodes, has_machines, random: StdRng::seed_from_u64(seed) };
        nodes.recover();
        nodes
    }

    fn recover(&self) {
        take_writes(&self.nodes);
    }

    fn for_a_while(&mut self) -> Duration {
        let ms = if self.random.random_bool(0.3) { 50..2_000 } else { 3_000..7_000 };
        let wait = Duration::from_millis(self.random.random_range(ms));
        sleep(wait);
        wait
    }

    fn fault(&mut self) -> String {
        let (count, etcd): (Place, Place) = (self.nodes.len(), self.nodes.len());
        let node = self.random.random_range(0..count);
        let other = (node + self.random.random_range(1..count)) % count;
        let others = (0..count).filter(|other| *other != node);
        let kinds = if self.has_machines { 0..16 } else { 0..11 };
        match self.random.random_range(kinds) {
            0 | 1 => {
                self.nodes[node].kill9();
                let wait = self.for_a_while();
                self.nodes[node].restart();
                format!("node {node} is killed, and back after {wait:?}")
            }
            2 | 3 => {
                self.nodes[node].signal("STOP");
                let wait = self.for_a_while();
                self.nodes[node].signal("CONT");
                format!("node {node} stands still for {wait:?}")
            }
            4 => {
                others.for_each(|other| {
                    self.network.cut(node, other);
                    self.network.cut(other, node);
                });
                format!("node {node} is cut off from the others for {:?}", self.for_a_while())
            }
            5 => {
                others.chain([etcd]).for_each(|other| {
                    self.network.cut(node, other);
                    self.network.cut(other, node);
                });
                format!("node {node} is cut off from everything for {:?}", self.for_a_while())
            }
            6 => {
                self.network.cut(node, other);
                format!("nothing gets from node {node} to node {other} for {:?}", self.for_a_while())
            }
            7 => {
                self.network.cut(node, etcd);
                self.nodes[other].kill9();
                let wait = self.for_a_while();
                self.network.heal();
                self.nodes[other].restart();
                format!("node {node} has no etcd, and node {other} is killed, for {wait:?}")
            }
            8 => {
                self.nodes[node].signal("STOP");
                self.nodes[other].kill9();
                let wait = self.for_a_while();
                self.nodes[node].signal("CONT");
                self.nodes[other].restart();
                format!("node {node} stands still and node {other} is killed for {wait:?}")
            }
            9 => {
                self.registry.iter_mut().for_each(Registry::stop);
                self.nodes[node].kill9();
                let wait = self.for_a_while();
                self.nodes[node].restart();
                self.registry.iter_mut().for_each(Registry::restart);
                format!("etcd is gone, if there is one, and node {node} is killed, for {wait:?}")
            }
            10 => self.move_slots(node, other),
            kind => self.power_fault(kind - 11, node, other),
        }
    }

    fn move_slots(&mut self, node: Place, other: Place) -> String {
        let (from, to) = (self.random.random_range(0..1000), self.network.port(other));
        let command = format!("MIGRATESLOT {from}-{} 127.0.0.1 {to}", from + 20);
        let said = pk(self.nodes[node].address(), &command);
        format!("slots from {from} are to move from node {node} to node {other}: {said}")
    }

    fn power_fault(&mut self, kind: u32, node: Place, other: Place) -> String {
        match kind {
            0 | 1 => {
                let lost = self.cut_power(&[node]);
                let wait = self.for_a_while();
                self.nodes[node].restart();
                format!("node {node} has no power for {wait:?}, and loses {lost:?} records")
            }
            2 => {
                // Of five nodes two may lose what they have confirmed, of three one.
                let both = self.nodes.len() > 3;
                let lost = self.cut_power(&[node, other][..if both { 2 } else { 1 }]);
                if !both {
                    self.nodes[other].kill9();
                }
                let wait = self.for_a_while();
                let order = if self.random.random_bool(0.5) { [node, other] } else { [other, node] };
                order.into_iter().for_each(|node| self.nodes[node].restart());
                let how = if both { "has none, either" } else { "is killed" };
                format!(
                    "node {node} has no power, and node {other} {how}, for {wait:?}: {lost:?} records lost"
                )
            }
            3 => {
                let lost = self.cut_power(&[node]);
                self.nodes[node].restart();
                self.nodes[other].kill9();
                let wait = self.for_a_while();
                self.nodes[other].restart();
                let then = format!("then node {other} is killed for {wait:?}");
                format!("node {node} has no power for a moment, and loses {lost:?} records; {then}")
            }
            _ => {
                let said = self.move_slots(node, other);
                let lost = self.cut_power(&[other]);
                let wait = self.for_a_while();
                self.nodes[other].restart();
                format!("{said}; then that has no power for {wait:?}, and loses {lost:?} records")
            }
        }
    }

    /// Cuts the power of nodes, when so few others still lack what they have lost before that most copies stay. Returns how
    /// many records each has lost.
    fn cut_power(&mut self, nodes: &[Place]) -> Vec<u64> {
        let most = self.nodes.len() / 2 - nodes.len();
        eventually("nodes have again what they lost with their power", || {
            let others = self.nodes.iter().enumerate().filter(|(at, _)| !nodes.contains(at));
            others.filter(|(_, other)| !has_caught_up(other)).count() <= most
        });
        let random = &mut self.random;
        let mut cut = |node: &Place| cut_power(&mut self.nodes[*node], || UNSYNCED.mul_f64(random.random()));
        nodes.iter().map(&mut cut).collect()
    }
}

/// Ends the load also when a test fails: its threads would wait for ever.
pub struct Ends<'l>(pub &'l AtomicBool);

impl Drop for Ends<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|value| value.parse().ok()).unwrap_or(default)
}

#[test]
#[ignore = "takes minutes: make test-long"]
fn clients_see_one_order_whatever_fails() {
    if !installed("etcd") {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    one_order(Some(Registry::start(dir.path())));
}

#[test]
#[ignore = "takes minutes: make test-long"]
fn clients_see_one_order_whatever_fails_where_nodes_keep_the_registry() {
    one_order(None);
}

fn one_order(registry: Option<Registry>) {
    let (seed, faults) = (setting("HAYPILE_SEED", 1), setting("HAYPILE_FAULTS", 12));
    let count = setting("HAYPILE_NODES", 3) as usize;
    let options = ["--cluster-consistency", "majority", "--cluster-copies", &count.to_string()];
    // Where nobody waits for a disk, a power cut takes most.
    let options = Options::shards(1).appendfsync("no").with(&options);
    let mut nodes = Nodes::start(registry, seed, count, &options);
    let addresses: Vec<SocketAddr> = nodes.nodes.iter().map(Server::address).collect();
    let load = Load::new();
    thread::scope(|scope| {
        for client in 0..CLIENTS {
            let (load, addresses) = (&load, &addresses);
            scope.spawn(move || load.work(addresses, seed * 1_000 + client));
        }
        let _ends = Ends(&load.ended);
        for fault in 0..faults {
            let what = nodes.fault();
            nodes.network.heal();
            eprintln!("{:?}: seed {seed}, fault {fault}: {what}", load.began.elapsed());
            if nodes.random.random_bool(0.5) {
                nodes.recover();
                eprintln!("{:?}: all is well", load.began.elapsed());
            }
        }
        nodes.recover();
    });
    load.judge(&nodes.nodes);
}

/// Writes keys through all nodes, each once, until the load ends. Returns those that were answered.
fn write_once(nodes: &[SocketAddr], ended: &AtomicBool, writer: u64) -> Vec<String> {
    let (mut random, mut answered) = (StdRng::seed_from_u64(writer), Vec::new());
    let mut keys = (0..).map(|number| format!("w{writer}-{number}"));
    while !ended.load(Ordering::Relaxed) {
        let node = nodes.choose(&mut random).expect("there are nodes");
        let Ok(mut client) = Client::connect(*node) else { continue };
        client.set_timeout(ANSWER_WAIT);
        for key in keys.by_ref().take(100) {
            match client.call(&args!["SET", key, "v"]) {
                Ok(said) if said == Value::ok() => answered.push(key),
                _ => break,
            }
            sleep(Duration::from_millis(2));
        }
    }
    answered
}

#[test]
#[ignore = "takes minutes: make test-long"]
fn writes_that_an_election_loses_are_kept() {
    if !installed("etcd") {
        return;
    }
    let (seed, faults) = (setting("HAYPILE_SEED", 1), setting("HAYPILE_FAULTS", 8));
    let dir = tempfile::tempdir().expect("a directory");
    let mut nodes = Nodes::start(Some(Registry::start(dir.path())), seed, 3, &Options::shards(1));
    let addresses: Vec<SocketAddr> = nodes.nodes.iter().map(Server::address).collect();
    let ended = AtomicBool::new(false);
    let answered = thread::scope(|scope| {
        let write = |writer| {
            let (addresses, ended) = (&addresses, &ended);
            scope.spawn(move || write_once(addresses, ended, writer))
        };
        let writers: Vec<_> = (0..CLIENTS).map(write).collect();
        let ends = Ends(&ended);
        for fault in 0..faults {
            // Each node in turn is cut off from the others, while it still takes writes.
            let node = fault as usize % 3;
            (0..3).filter(|other| *other != node).for_each(|other| nodes.network.cut(node, other));
            nodes.for_a_while();
            nodes.network.heal();
            nodes.recover();
        }
        drop(ends);
        writers
            .into_iter()
            .flat_map(|writer| writer.join().expect("no client fails"))
            .collect::<Vec<String>>()
    });
    let mut client = nodes.nodes[0].client();
    let lost: Vec<&String> = answered.iter().filter(|key| client.must(&args!["GET", key]).is_nil()).collect();
    eprintln!("{} writes answered, {} of them lost", answered.len(), lost.len());
    assert!(!lost.is_empty(), "the primaries were cut off while they took writes");
    let kept: String = nodes.nodes.iter().map(dropped).collect();
    let missing = lost.iter().find(|key| !kept.contains(&format!("\"{key}\"")));
    assert!(missing.is_none(), "{missing:?} is lost, and was not kept");
    let said = |node: &Server| node.client().info("dropped_records");
    assert!(nodes.nodes.iter().map(said).sum::<u64>() >= lost.len() as u64);
}

/// The records that a node has kept of what it gave up.
fn dropped(node: &Server) -> String {
    let Ok(all) = fs::read_dir(node.data_dir().join("dropped")) else { return String::new() };
    let print = |at: io::Result<fs::DirEntry>| {
        let output =
            Command::new(haypile_binary()).arg("binlog").arg(at.expect("it is there").path()).output();
        String::from_utf8(output.expect("it runs").stdout).expect("it prints text")
    };
    all.map(print).collect()
}

/// A key of whose slot this node is the primary.
fn serves(node: &Server, key: &str) -> bool {
    let mut client = node.client();
    // It then takes this client for another node, and passes nothing on.
    client.ask("HAYPILE-FORWARDED");
    client.must(&args!["GET", key]).error_text().is_empty()
}

#[test]
#[ignore = "takes minutes: make test-long"]
fn a_killed_primary_is_replaced_within_seconds() {
    let Some((_dir, _registry, mut nodes)) = etcd_and_three(&[]) else { return };
    let mut took: Vec<Duration> = (0..setting("HAYPILE_FAULTS", 20))
        .map(|_| {
            let primary = || nodes.iter().position(|node| serves(node, "key"));
            eventually("it has a primary", || primary().is_some());
            let primary = primary().expect("it has just had one");
            let mut client = nodes[(primary + 1) % 3].client();
            assert_eq!(client.must(&args!["SET", "key", "before"]), Value::ok());
            let began = Instant::now();
            nodes[primary].kill9();
            while client.must(&args!["SET", "key", "after"]) != Value::ok() {}
            let took = began.elapsed();
            nodes[primary].restart();
            // It copies what it has missed.
            sleep(Duration::from_secs(3));
            took
        })
        .collect();
    took.sort();
    eprintln!("from the end of a primary to the next answered write: {took:?}");
    assert!(took[took.len() / 2] < Duration::from_secs(5), "{took:?}");
}

#[test]
fn after_a_partition_writes_do_not_wait_for_tcp_to_retransmit() {
    let options = ["--cluster-consistency", "majority", "--repl-timeout", "600"];
    let Nodes { nodes, network, .. } = Nodes::start(None, 1, 3, &Options::shards(1).with(&options));
    // Another copy may still be connecting when the first writes are confirmed.
    let mut client = nodes[0].client();
    assert_eq!(client.ask("SET key before"), Value::ok());
    assert_eq!(client.ask("WAIT 2 30000"), Value::Int(2));
    // No two nodes reach each other, so no election makes new links.
    for node in 0..3 {
        (0..3).filter(|other| *other != node).for_each(|other| network.cut(node, other));
    }
    sleep(Duration::from_secs(6));
    network.heal_for_new_connections();
    eventually("a write is confirmed", || {
        nodes.iter().any(|node| {
            let mut client = node.client();
            client.set_timeout(Duration::from_secs(2));
            client.call(&args!["SET", "key", "after"]).is_ok_and(|reply| reply == Value::ok())
        })
    });
}
