//! Tables whose slots all have one primary. The tests look for a path that gives a part of such a table to
//! another node, for a client that notices when the slots change hands, and for lost or partial transactions.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value, haypile_binary, installed};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::registry::{Registry, etcd_and_three};
use haypile_tests::nodes::{eventually, pk};
use haypile_tests::old::succeeds;
use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// How many keys, of different slots, a client counts up together.
const KEYS: usize = 8;
/// Between a client's requests, so that several clients leave the nodes time for their own work.
const PAUSE: Duration = Duration::from_millis(20);

/// Counts up keys of which it declares only the first.
const COUNT_UP: &str = "local all = {} for n = 0, ARGV[2] - 1 do all[n + 1] = redis.call('INCR', ARGV[1] .. n) end \
                        return all";

fn few_slots(shards: u16) -> Options {
    Options::shards(shards).with(&["--default-slot-num", "64"])
}

fn connect(address: SocketAddr, table: u32) -> Client {
    let mut client = Client::connect(address).expect("the node runs");
    client.set_timeout(Duration::from_secs(60));
    assert_eq!(client.ask(&format!("SELECT {table}")), Value::ok());
    client
}

/// What a worker sends, and what it may be answered.
#[derive(Clone, Copy, PartialEq)]
enum Work {
    /// Commands on one key each, without any error.
    Singly,
    /// Transactions and scripts over several slots, without any error.
    Together,
    /// The same while a primary is killed, so that the outcome of some is unknown.
    InCrash,
}

/// A client that counts up its keys until it is stopped.
struct Worker {
    prefix: String,
    table: u32,
    /// The value of its keys in the last reply.
    count: Arc<AtomicI64>,
    is_stopped: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl Worker {
    fn start(node: &Server, table: u32, work: Work) -> Worker {
        static WORKERS: AtomicI64 = AtomicI64::new(0);
        let (address, prefix) =
            (node.address(), format!("worker{}:", WORKERS.fetch_add(1, Ordering::Relaxed)));
        let (count, is_stopped) = (Arc::new(AtomicI64::new(0)), Arc::new(AtomicBool::new(false)));
        let (own, counted, stops) = (prefix.clone(), count.clone(), is_stopped.clone());
        let thread = thread::spawn(move || {
            let mut client = connect(address, table);
            for round in (0..).take_while(|_| !stops.load(Ordering::Relaxed)) {
                let replies = count_up(&mut client, &own, work, round);
                let said = format!("{replies:?}");
                let values: Option<Vec<i64>> =
                    replies.as_ref().and_then(|all| all.iter().map(Value::int).collect());
                let (before, errors) =
                    (counted.load(Ordering::Relaxed), replies.iter().flatten().map(Value::said));
                let Some(values) = values else {
                    let errors: String = errors.collect();
                    let is_unknown =
                        replies.is_none() || errors.contains("lost") || errors.contains("CLUSTERDOWN");
                    assert!(work == Work::InCrash && is_unknown, "{errors} {said}");
                    client = connect(address, table);
                    continue;
                };
                assert_eq!(values, [values[0]; KEYS], "it sees half of a transaction");
                assert!(
                    values[0] == before + 1 || work == Work::InCrash && values[0] > before,
                    "{before}, {said}"
                );
                counted.store(values[0], Ordering::Relaxed);
                thread::sleep(PAUSE);
            }
        });
        let worker = Worker { prefix, table, count, is_stopped, thread };
        worker.goes_on();
        worker
    }

    /// Waits for more replies.
    fn goes_on(&self) {
        let before = self.count.load(Ordering::Relaxed);
        eventually("the client gets replies", || {
            assert!(!self.thread.is_finished(), "the client has failed");
            self.count.load(Ordering::Relaxed) > before + 3
        });
    }

    /// Stops it, and checks that the node has what was last acknowledged.
    fn end(self, node: &Server) {
        self.goes_on();
        self.is_stopped.store(true, Ordering::Relaxed);
        self.thread.join().expect("the client has not failed");
        let (mut client, count) = (connect(node.address(), self.table), self.count.load(Ordering::Relaxed));
        for key in 0..KEYS {
            assert_eq!(client.ask(&format!("GET {}{key}", self.prefix)), Value::bulk(count.to_string()));
        }
    }
}

/// Counts up all keys with this prefix once. Returns their values or the errors, or None if the connection ends.
fn count_up(client: &mut Client, prefix: &str, work: Work, round: u64) -> Option<Vec<Value>> {
    let each = (0..KEYS).map(|key| args!["INCR", format!("{prefix}{key}")]);
    let commands: Vec<_> = match work {
        Work::Singly => each.collect(),
        _ if round.is_multiple_of(2) => {
            [args!["MULTI"]].into_iter().chain(each).chain([args!["EXEC"]]).collect()
        }
        _ => vec![args!["EVAL", COUNT_UP, "1", format!("{prefix}0"), prefix, KEYS.to_string()]],
    };
    client.send_all(commands.iter().map(Vec::as_slice)).ok()?;
    let replies: Vec<Value> = commands.iter().map(|_| client.read().ok()).collect::<Option<_>>()?;
    let together = replies.last().map(Value::items).filter(|items| !items.is_empty()).map(<[Value]>::to_vec);
    Some(together.unwrap_or(replies))
}

/// The primaries of a table, as indexes into `nodes`.
fn primaries(status: &str, nodes: &[Server], table: u32) -> BTreeSet<usize> {
    let ranges = status.lines().skip_while(|line| !line.starts_with("slots ")).skip(1);
    let ranges =
        ranges.take_while(|line| !line.is_empty()).map(|line| line.split_whitespace().collect::<Vec<_>>());
    let of_table =
        ranges.filter(|words| words[0].split_once(':').map_or("0", |(of, _)| of) == table.to_string());
    of_table
        .filter_map(|words| nodes.iter().position(|node| node.address().to_string() == words[1]))
        .collect()
}

/// The one primary of a table.
fn primary(cluster: &Cluster, table: u32) -> usize {
    let mut status = String::new();
    eventually("the registry answers", || {
        status = cluster.tool("status").0;
        status.contains("copied by")
    });
    let all = primaries(&status, &cluster.nodes, table);
    assert_eq!(all.len(), 1, "table {table} in {status}");
    all.into_iter().sum()
}

#[test]
fn single_tables_move_whole_and_their_clients_notice_nothing() {
    let mut cluster = Cluster::start(3, &few_slots(2).with(&["--cluster-layout", "single"]));
    cluster.must("table add jobs --layout single --consistency majority");
    cluster.must("table add mail --layout single");
    cluster.must("table add cache --layout single --copies 1");
    assert_eq!([0, 1, 2].map(|table| primary(&cluster, table)).into_iter().collect::<BTreeSet<_>>().len(), 3);
    let (list, status) = (cluster.must("table list"), cluster.must("status"));
    assert_eq!(list.lines().filter(|line| line.ends_with(" single")).count(), 4, "{list}");
    assert!(
        status.contains("table 1, jobs (3 copies, majority, single): all 64 slots are served"),
        "{status}"
    );

    let first = primary(&cluster, 1);
    let [second, third] = [1, 2].map(|more| (first + more) % 3);
    let addresses: Vec<String> = cluster.nodes.iter().map(|node| node.address().to_string()).collect();
    let workers = [(first, 1), (second, 1), (first, 0), (second, 3)]
        .map(|(node, table)| Worker::start(&cluster.nodes[node], table, Work::Together));
    let migrate = |from: usize, slots: &str, to: usize, table: u32| {
        let port = cluster.nodes[to].port();
        pk(cluster.nodes[from].address(), &format!("MIGRATESLOT {slots} 127.0.0.1 {port} {table}"))
    };
    let (refused, has_moved) = cluster.tool(&format!("move 0-9 --table 1 --to {} --yes", addresses[second]));
    let only = primary(&cluster, 3);
    for said in [refused, migrate(first, "5", second, 1), migrate(only, "5", (only + 1) % 3, 3)] {
        assert!(
            !has_moved && said.contains("layout single, so its slots move only together: name 0-63"),
            "{said}"
        );
    }
    assert_eq!(migrate(first, "0-63", second, 1), "OK");
    assert_eq!(primary(&cluster, 1), second);
    for table in [0, 1] {
        if primary(&cluster, table) != third {
            cluster.must(&format!("move 0-63 --table {table} --to {} --yes", addresses[third]));
            eventually("it has moved", || primary(&cluster, table) == third);
        }
    }
    workers.iter().for_each(Worker::goes_on);

    cluster.nodes.push(Server::start(cluster.nodes[0].options.clone()));
    eventually("the fourth node gets a table", || {
        cluster.tool("rebalance --yes");
        (0..4).map(|table| primary(&cluster, table)).collect::<BTreeSet<_>>().len() == 4
    });
    cluster.must(&format!("drain {} --yes", addresses[third]));
    eventually("it is empty", || {
        let leads_none = (0..4).filter(|table| primary(&cluster, *table) == third).count() == 0;
        leads_none && cluster.tool("status").0.contains("is empty: it can be stopped")
    });
    workers.iter().for_each(Worker::goes_on);

    // A node that stops hands over what has other copies.
    let to = format!("--to {} --yes", cluster.nodes[3].address());
    for (table, to, at) in [(3, format!("--to {} --yes", addresses[first]), first), (1, to, 3)] {
        if primary(&cluster, table) != at {
            cluster.must(&format!("move 0-63 --table {table} {to}"));
            eventually("it has moved", || primary(&cluster, table) == at);
        }
    }
    workers.iter().for_each(Worker::goes_on);
    cluster.nodes[3].terminate();
    assert!((0..4).all(|table| primary(&cluster, table) != 3));
    workers.into_iter().for_each(|worker| worker.end(&cluster.nodes[first]));
}

#[test]
fn a_majority_table_fails_over_whole_and_keeps_every_transaction() {
    let options = ["--cluster-layout", "single", "--cluster-consistency", "majority"];
    let mut cluster = Cluster::start(3, &few_slots(2).with(&options));
    for _ in 0..2 {
        let killed = primary(&cluster, 0);
        let others = [1, 2, 1, 2].map(|more| (killed + more) % 3);
        let workers = others.map(|node| Worker::start(&cluster.nodes[node], 0, Work::InCrash));
        cluster.nodes[killed].kill9();
        workers.into_iter().for_each(|worker| worker.end(&cluster.nodes[others[0]]));
        assert_ne!(primary(&cluster, 0), killed);
        cluster.nodes[killed].restart();
        // Until it learns that it was replaced, it may disconnect its clients.
        let has_learned =
            || cluster.nodes[killed].client().call(&args!["GET", "none"]).is_ok_and(|said| said.is_nil());
        eventually("it is back", has_learned);
    }
}

/// Gives some slots of the first table to a replica, as an election does if that has their newest records.
/// Returns the epoch of that map.
fn split(registry: &Registry) -> u64 {
    let mut map: serde_json::Value = serde_json::from_str(&registry.entry("map/0")).expect("it is JSON");
    let epoch = registry.entry("epoch").parse::<u64>().expect("a number") + 1;
    let (mut part, mut rest) = (map["ranges"][0].clone(), map["ranges"][0].clone());
    let members = rest["members"].as_array().expect("a list");
    part["primary"] = members.iter().find(|node| **node != rest["primary"]).expect("a replica").clone();
    (part["slots"], part["epoch"], rest["slots"]) = ("0-499".into(), epoch.into(), "500-1023".into());
    (map["ranges"], map["epoch"]) = (vec![part, rest].into(), epoch.into());
    registry.set_entry("epoch", &epoch.to_string());
    registry.set_entry("map/0", &map.to_string());
    epoch
}

#[test]
fn clients_of_a_split_table_wait_until_one_node_has_all_of_it() {
    let Some((_dir, registry, nodes)) = etcd_and_three(&["--cluster-layout", "single"]) else { return };
    let keys: Vec<String> = (0..20).map(|key| format!("key{key}")).collect();
    let mut client = connect(nodes[0].address(), 0);
    keys.iter().for_each(|key| assert_eq!(client.must(&args!["SADD", key, key]), Value::Int(1)));
    let server = &nodes[primaries(&registry.status().0, &nodes, 0).into_iter().sum::<usize>()];
    let mut writer = connect(server.address(), 0);
    assert_eq!((writer.ask("SET last v"), writer.ask("WAIT 2 0")), (Value::ok(), Value::Int(2)));
    let (union, is_over) = (format!("SUNION {}", keys.join(" ")), AtomicBool::new(false));
    let script = args!["EVAL", "return redis.call('SUNION', unpack(ARGV))", "1", "key0"];
    let script: Vec<Vec<u8>> =
        script.into_iter().chain(keys.iter().map(|key| key.clone().into_bytes())).collect();
    thread::scope(|scope| {
        let read = |address| {
            let mut client = connect(address, 0);
            while !is_over.load(Ordering::Relaxed) {
                for reply in [client.ask(&union), client.must(&script)] {
                    // A slow machine may take longer than clients wait.
                    let is_late = reply.error_text().starts_with("CLUSTERDOWN");
                    assert!(reply.items().len() == keys.len() || is_late, "{}", reply.said());
                }
                thread::sleep(PAUSE);
            }
        };
        nodes.iter().map(Server::address).for_each(|address| drop(scope.spawn(move || read(address))));
        let merged = std::panic::catch_unwind(|| {
            let epoch = split(&registry);
            eventually("the table has one group again", || {
                let map: serde_json::Value =
                    serde_json::from_str(&registry.entry("map/0")).expect("it is JSON");
                map["ranges"][0]["slots"] == "0-1023" && map["ranges"][0]["epoch"].as_u64() > Some(epoch)
            });
        });
        is_over.store(true, Ordering::Relaxed);
        assert!(merged.is_ok());
    });
    Worker::start(&nodes[1], 0, Work::Together).end(&nodes[2]);
}

#[test]
fn a_table_changes_its_layout_while_clients_work() {
    let cluster = Cluster::start(4, &few_slots(1).with(&["--cluster-consistency", "majority"]));
    let count = |table| primaries(&cluster.tool("status").0, &cluster.nodes, table).len();
    let mut client = connect(cluster.nodes[0].address(), 0);
    let said = client.must_all(&[args!["MULTI"], args!["FLUSHDB"], args!["EXEC"]])[2].error_text();
    assert!(said.contains("CROSSSLOT Keys in request don't hash to the same slot"), "{said}");
    assert!(said.contains("haypile cluster table set") && said.contains("--layout single"), "{said}");
    assert_eq!(
        client.ask("SELECT 99").error_text(),
        "ERR DB index is out of range",
        "no table can have that number"
    );
    for (words, why) in [
        ("set 1 --layout single", "there is no table 1"),
        ("set jobs --layout single", "there is no table \"jobs\""),
        ("set 0 --layout one", "possible values: spread, single"),
        ("set 0 --rename jobs", "the first database has no name"),
    ] {
        let (said, has_succeeded) = cluster.tool(&format!("table {words}"));
        assert!(!has_succeeded && said.contains(why), "{words}: {said}");
    }

    cluster.must("table add jobs --copies 2");
    let workers = [(0, 0), (1, 0), (2, 1)]
        .map(|(node, table)| Worker::start(&cluster.nodes[node], table, Work::Singly));
    cluster.must("table set 0 --layout single");
    cluster.must("table set jobs --layout single");
    eventually("both are single", || !cluster.must("table list").contains("becoming single"));
    assert_ne!(primary(&cluster, 0), primary(&cluster, 1));
    for node in &cluster.nodes {
        eventually("the node knows it", || {
            connect(node.address(), 0).ask("PKPATTERNMATCHDEL none string") == Value::Int(0)
        });
    }
    Worker::start(&cluster.nodes[3], 0, Work::Together).end(&cluster.nodes[0]);
    cluster.must("table set 0 --layout spread");
    eventually("all nodes lead a share", || count(0) == 4);
    assert_eq!(count(1), 1);
    workers.into_iter().for_each(|worker| worker.end(&cluster.nodes[3]));
}

#[test]
fn backups_of_a_spread_cluster_are_restored_as_a_single_table() {
    if !installed("etcd") {
        return;
    }
    // With one copy, the first node begins alone if the next one registers a second later.
    let (dir, mut registry, mut nodes) = (0..5)
        .filter_map(|_| etcd_and_three(&["--cluster-copies", "1"]))
        .find(|(_, registry, nodes)| primaries(&registry.status().0, nodes, 0).len() >= 2)
        .expect("several nodes lead a share");
    let haypile = |words: &[&str]| succeeds(Command::new(haypile_binary()).args(words));
    let mut client = connect(nodes[0].address(), 0);
    (0..20).for_each(|key| assert_eq!(client.ask(&format!("SADD key{key} {key}")), Value::Int(1)));
    let backups: Vec<String> =
        nodes.iter().map(|node| haypile(&["backup", "-p", &node.port().to_string()])).collect();
    nodes.iter_mut().for_each(Server::kill9);
    registry.stop();
    fs::remove_dir_all(registry.dir()).expect("it is there");
    registry.restart();
    for (node, backup) in nodes.iter_mut().zip(&backups) {
        let restored = dir.path().join(node.port().to_string());
        haypile(&["restore", backup.lines().next().expect("a path"), restored.to_str().expect("it is text")]);
        fs::remove_dir_all(node.data_dir()).expect("it is there");
        fs::rename(&restored, node.data_dir()).expect("it is on the same disk");
        node.options = registry.options().with(&["--cluster-layout", "single"]);
        node.restart();
    }
    eventually("it waits for the operator", || registry.status().0.contains("there are nodes with data"));
    haypile(&["cluster", "elect", "--accept-loss", "--yes", &registry.url]);
    let union = format!("SUNION {}", (0..20).map(|key| format!("key{key}")).collect::<Vec<_>>().join(" "));
    for node in &nodes {
        eventually("it serves all keys", || {
            let reply = connect(node.address(), 0).ask(&union);
            assert!(
                reply.items().len() == 20 || reply.error_text().starts_with("CLUSTERDOWN"),
                "{}",
                reply.said()
            );
            reply.items().len() == 20
        });
    }
    eventually("it has one group of three", || {
        let map: serde_json::Value = serde_json::from_str(&registry.entry("map/0")).expect("it is JSON");
        map["ranges"][0]["slots"] == "0-1023" && map["ranges"][0]["members"][2].is_string()
    });
}

/// What a node of an earlier version writes into the registry is written here.
#[test]
fn nodes_of_an_earlier_version_and_single_tables_exclude_each_other() {
    let Some((_dir, registry, nodes)) = etcd_and_three(&[]) else { return };
    let cluster = Cluster { nodes, url: registry.url.clone() };
    cluster.must("table add jobs --layout single");
    registry.set_entry("nodes/old", r#"{"address":"127.0.0.1:1","start":"boot","tables":16}"#);
    for words in ["table add mail --layout single", "table set 0 --layout single"] {
        let (said, has_succeeded) = cluster.tool(words);
        assert!(!has_succeeded && said.contains("127.0.0.1:1 has an earlier version"), "{words}: {said}");
    }
    registry.set_entry("leader", "old");
    let is_left_out =
        || cluster.tool("status").0.contains("127.0.0.1:1 has an earlier version, which knows neither");
    eventually("another node leads, and says why", is_left_out);
    cluster.must("table remove jobs --yes");
    eventually("it may take part again", || !is_left_out());
    assert!(!cluster.must("table list").contains("jobs"));
}
