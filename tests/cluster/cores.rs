//! Nodes of a cluster with several cores: each core is the primary of as many slots, and monitoring a node does not
//! keep its cores from writing.

use crate::cluster_faults::Ends;
use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value, haypile_binary};
use haypile_tests::nodes::{eventually, is_even, pk, take_writes};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};
use tempfile::TempDir;

type SlotSet = BTreeSet<u16>;

/// The slots of a list such as `0-9,12`. `None` if the text is something else.
fn parse_slots(text: &str) -> Option<SlotSet> {
    let mut slots = SlotSet::new();
    for range in text.split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        slots.extend(first.parse::<u16>().ok()?..=last.parse().ok()?);
    }
    Some(slots)
}

struct Cluster {
    _dir: TempDir,
    url: String,
    nodes: Vec<Server>,
}

impl Cluster {
    /// `is_old`: each shard has one run of slots, as on nodes of earlier versions.
    fn start(nodes: &[Options], more: &[&str], is_old: bool) -> Cluster {
        let dir = tempfile::tempdir().expect("a directory");
        let url = format!("file://{}", dir.path().join("shop").display());
        let mut nodes: Vec<Server> = nodes.iter().cloned().map(Server::prepare).collect();
        for node in &mut nodes {
            let options = node.options.clone().with(&["--binlog-segment-bytes", "4MiB"]);
            if is_old {
                node.options = options.clone().with(&["--instance-mode", "sharding"]);
                node.restart();
                node.terminate();
            }
            node.options = options.with(&["--cluster", &url]).with(more);
        }
        thread::scope(|scope| nodes.iter_mut().for_each(|node| drop(scope.spawn(|| node.restart()))));
        take_writes(&nodes);
        Cluster { _dir: dir, url, nodes }
    }

    fn run(&self, args: &[&str]) -> String {
        let output = Command::new(haypile_binary()).arg("cluster").args(args).arg(&self.url).output();
        let output = output.expect("it runs");
        let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("it prints text");
        assert!(output.status.success() || args == ["status"], "{text}");
        text
    }

    /// By table: the slots of which a node is the primary.
    fn own(&self, node: &Server) -> BTreeMap<u32, SlotSet> {
        let (mut own, address) = (BTreeMap::<u32, SlotSet>::new(), node.address().to_string());
        for line in self.run(&["status"]).lines() {
            if let [slots, primary, ..] = line.split_whitespace().collect::<Vec<_>>()[..]
                && primary == address
                && let (table, slots) = slots.split_once(':').unwrap_or(("0", slots))
                && let (Ok(table), Some(slots)) = (table.parse(), parse_slots(slots))
            {
                own.entry(table).or_default().extend(slots);
            }
        }
        own
    }

    /// By table and core: of how many slots a node is the primary.
    fn counts(&self, node: &Server) -> Vec<Vec<usize>> {
        let cores = slots_by_core(node);
        let of_table = |own: &SlotSet| cores.values().map(|slots| slots.intersection(own).count()).collect();
        self.own(node).values().map(of_table).collect()
    }

    fn assert_even(&self, difference: usize) {
        for node in &self.nodes {
            let counts = self.counts(node);
            assert!(is_even(&counts, difference), "{counts:?}");
        }
    }
}

fn slots_by_core(node: &Server) -> BTreeMap<String, SlotSet> {
    let mut cores: BTreeMap<String, SlotSet> = BTreeMap::new();
    for line in pk(node.address(), "INFO SHARD").lines() {
        let (core, slots) =
            line.split_once(":core=").and_then(|(_, rest)| rest.split_once(",slots=")).expect("a shard");
        cores.entry(core.to_owned()).or_default().extend(parse_slots(slots).unwrap_or_default());
    }
    cores
}

/// The index of the last record of each slot of the tables 0 and 1, as the node would tell it to an election.
fn positions(node: &Server) -> [BTreeMap<u16, u64>; 2] {
    let said = node.client().must(&args!["HAYPILE-CLUSTER", "\"Has\""]).said();
    let said: serde_json::Value = serde_json::from_str(&said).expect("it is JSON");
    let vote = &said["Has"][1];
    [&vote["positions"], &vote["of_others"][0][1]].map(|of| {
        let all: Option<Vec<(u16, u64, u64)>> =
            serde_json::from_value(of.clone()).expect("they are positions");
        all.into_iter().flatten().map(|(slot, _, index)| (slot, index)).collect()
    })
}

#[test]
fn the_cores_of_a_new_cluster_are_even_whatever_happens() {
    let nodes = [Options::shards(2), Options::shards(3), Options { cores: 3, ..Options::shards(3) }];
    let mut cluster = Cluster::start(&nodes, &[], false);
    cluster.assert_even(1);
    cluster.run(&["table", "add", "orders", "--copies", "3"]);
    cluster.assert_even(1);
    // A replica that is ahead in only one shard of the lost node would be elected for every third slot.
    eventually("all copies have the same records", || {
        let first = positions(&cluster.nodes[0]);
        cluster.nodes[1..].iter().all(|node| positions(node) == first)
    });
    let mut lost = cluster.nodes.remove(1);
    lost.kill9();
    eventually("the others have its slots", || cluster.own(&lost).is_empty());
    cluster.assert_even(2);
    for node in &cluster.nodes {
        assert!(
            pk(node.address(), "INFO MIGRATION").contains("migration_status:none"),
            "nothing had to move"
        );
    }
    take_writes(&cluster.nodes);
    let (mut client, mut cursor, mut found) = (cluster.nodes[0].client(), "0".to_owned(), 0);
    loop {
        let page = client.ask(&format!("SCAN {cursor}"));
        (cursor, found) = (page.items()[0].said(), found + page.items()[1].items().len());
        if cursor == "0" {
            break;
        }
    }
    assert_eq!(found, 40);
    assert_eq!(client.ask("FLUSHALL"), Value::ok());
    assert_eq!(client.ask("DBSIZE").int(), Some(0));
}

const COUNTERS: usize = 600;

/// Increments counters of a table in turn. Returns how often, and the longest wait.
fn count(address: SocketAddr, table: u32, ends: &AtomicBool) -> (usize, Duration) {
    let mut client = Client::connect(address).expect("it runs");
    eventually("it knows the table", || client.ask(&format!("SELECT {table}")) == Value::ok());
    let (mut done, mut longest) = (0, Duration::ZERO);
    while !ends.load(Relaxed) {
        let began = Instant::now();
        let reply = client.ask(&format!("INCR {}:{}", address.port(), done % COUNTERS));
        assert_eq!(reply.int(), Some((done / COUNTERS + 1) as i64), "{reply:?}");
        (done, longest) = (done + 1, longest.max(began.elapsed()));
        sleep(Duration::from_millis(2));
    }
    (done, longest)
}

#[test]
#[ignore = "slow: make test-long"]
fn an_existing_cluster_evens_out_while_clients_write_and_keeps_what_operators_have_chosen() {
    let nodes = [2; 3].map(Options::shards);
    let mut cluster = Cluster::start(&nodes, &["--cluster-consistency", "majority"], true);
    cluster.nodes.sort_by_key(|node| !pk(node.address(), "INFO SLOT 0").contains("Role: Master"));
    let [first, second] = [0, 1].map(|at| cluster.nodes[at].address());
    eventually("it takes the order", || pk(first, "MOVESLOT 0-19 0") == "OK");
    cluster.run(&["table", "add", "orders", "--copies", "3", "--consistency", "majority"]);
    // Both nodes then write these slots in one table, and follow each other in the other.
    cluster.run(&["move", "0-299", "--table", "1", "--to", &second.to_string(), "--yes"]);
    let chosen: SlotSet = (0..300).collect();
    let has_chosen = |cluster: &Cluster| {
        cluster.own(&cluster.nodes[1]).get(&1).is_some_and(|own| own.is_superset(&chosen))
    };
    eventually("the slots have moved", || has_chosen(&cluster));
    let ends = AtomicBool::new(false);
    let counted = thread::scope(|scope| {
        let (ending, ends) = (Ends(&ends), &ends);
        let writers = [0, 1].map(|table| scope.spawn(move || count(second, table, ends).0));
        for node in &cluster.nodes {
            eventually("its cores are even", || is_even(&cluster.counts(node), 8));
        }
        drop(ending);
        writers.map(|writer| writer.join().expect("no write has failed"))
    });
    assert!(has_chosen(&cluster));
    assert!(pk(second, "INFO MIGRATION").contains("target:shard"));
    assert!((0..20).all(|slot| slots_by_core(&cluster.nodes[0])["0"].contains(&slot)));
    for table in [0, 1] {
        let digest = |node: &Server| pk(node.address(), &format!("DIGEST 0-1023 {table}"));
        eventually("all copies are the same", || {
            let first = digest(&cluster.nodes[0]);
            !first.starts_with("ERR") && cluster.nodes.iter().all(|node| digest(node) == first)
        });
    }
    // The first node comes back from its files, and then has to serve what it has followed.
    cluster.nodes[0].kill9();
    cluster.nodes[0].restart();
    take_writes(&cluster.nodes);
    cluster.nodes[1].kill9();
    eventually("the others have its slots", || cluster.own(&cluster.nodes[1]).is_empty());
    let mut client = cluster.nodes[0].client();
    for (table, done) in counted.into_iter().enumerate() {
        assert_eq!(client.ask(&format!("SELECT {table}")), Value::ok());
        let get =
            |at| client.ask(&format!("GET {}:{at}", second.port())).said().parse::<usize>().unwrap_or(0);
        assert_eq!((0..COUNTERS).map(get).sum::<usize>(), done);
    }
}

fn look(node: &Server, path: &str) {
    let admin = node.admin_address();
    let mut page = TcpStream::connect(admin).expect("the admin port listens");
    write!(page, "GET {path} HTTP/1.0\r\nHost: {admin}\r\n\r\n").expect("it reads");
    page.read_to_end(&mut Vec::new()).expect("it answers");
}

/// Keeps this thread, and the threads and nodes that it starts, on the first two CPUs that it may use.
fn confine_to_two_cpus() {
    const BYTES: usize = size_of::<libc::cpu_set_t>();
    // SAFETY: a set of CPUs is plain bits, both calls get its true size, and all numbers are below `CPU_SETSIZE`.
    unsafe {
        let [mut allowed, mut two]: [libc::cpu_set_t; 2] = std::mem::zeroed();
        assert_eq!(libc::sched_getaffinity(0, BYTES, &mut allowed), 0);
        let cpus = (0..libc::CPU_SETSIZE as usize).filter(|cpu| libc::CPU_ISSET(*cpu, &allowed));
        cpus.take(2).for_each(|cpu| libc::CPU_SET(cpu, &mut two));
        assert_eq!(libc::sched_setaffinity(0, BYTES, &two), 0);
    }
}

#[test]
#[ignore = "keeps two CPUs busy for half a minute: make test-long"]
fn looking_at_busy_nodes_stops_no_write() {
    confine_to_two_cpus();
    let cluster = Cluster::start(&[2; 4].map(Options::shards), &["--cluster-consistency", "majority"], false);
    let ends = AtomicBool::new(false);
    let longest = thread::scope(|scope| {
        let (ending, ends, cluster) = (Ends(&ends), &ends, &cluster);
        for _ in 0..3 {
            scope.spawn(|| while !ends.load(Relaxed) {});
        }
        let mut writers = Vec::new();
        for node in &cluster.nodes {
            let address = node.address();
            writers.push(scope.spawn(move || count(address, 0, ends).1));
            // As clients do that look for the primary.
            scope.spawn(move || {
                let mut client = node.client();
                while !ends.load(Relaxed) {
                    client.ask("ROLE");
                    sleep(Duration::from_millis(5));
                }
            });
            scope.spawn(move || {
                while !ends.load(Relaxed) {
                    ["/api/now", "/api/events", "/metrics", "/healthz", "/readyz"]
                        .into_iter()
                        .for_each(|path| look(node, path));
                    node.client().must_all(&[args!["INFO", "all"], args!["SLOWLOG", "GET"]]);
                    cluster.run(&["status"]);
                    sleep(Duration::from_secs(2));
                }
            });
        }
        // The sizes of the tables are looked up every ten seconds.
        sleep(Duration::from_secs(24));
        drop(ending);
        writers.into_iter().map(|writer| writer.join().expect("no write has failed")).max()
    });
    println!("the longest write took {longest:?}");
    assert!(longest < Some(Duration::from_secs(1)), "{longest:?}");
}
