//! Clients of Redis Cluster get the same view from every node, and read from replicas when they ask to.
//!
//! The faults looked for: nodes that disagree, keys that are counted twice or not at all, ids that change,
//! and clients that are sent to the wrong port, to a dead node, or to and fro.

use haypile_tests::certificates::{Certificates, encrypted, said};
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::{eventually, publish};
use haypile_tests::scripts::{interpreter, run_to_end};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{Child, ChildStdout, Command, Stdio};

const SWITCH: [&str; 2] = ["--cluster-clients", "on"];
const SCRIPTS: [&str; 2] = ["cluster_view.py", "cluster_view.js"];

fn with_cores(cores: u16) -> Options {
    Options { cores, ..Options::shards(cores) }
}

/// Three nodes with three, two and one cores. Without the URL of a registry, they keep it themselves.
fn uneven_cluster(url: Option<String>) -> Cluster {
    let mut nodes = Vec::from([3, 2, 1].map(|cores| Server::prepare(with_cores(cores).with(&SWITCH))));
    let addresses: Vec<String> = nodes.iter().map(|node| node.address().to_string()).collect();
    let url = url.unwrap_or_else(|| format!("haypile://{}/shop", addresses.join(",")));
    for node in &mut nodes {
        node.options.extra.extend(["--cluster".to_owned(), url.clone()]);
        node.restart();
    }
    let cluster = Cluster { nodes, url };
    cluster.await_served();
    cluster
}

/// A node's main port, and then those of its cores.
fn ports(node: &Server) -> impl Iterator<Item = u16> + use<> {
    node.port()..=node.port() + node.options.cores
}

fn client_at(port: u16) -> Client {
    Client::connect(SocketAddr::from(([127, 0, 0, 1], port))).expect("a node listens there")
}

/// A line of CLUSTER NODES.
#[derive(Clone, Debug, PartialEq)]
struct Line {
    id: String,
    address: String,
    /// Without `myself`.
    flags: String,
    master: String,
    epoch: String,
    ranges: Vec<(i64, i64)>,
}

fn line(text: &str) -> Line {
    let words: Vec<&str> = text.split(' ').collect();
    let range = |word: &&str| {
        let (first, last) = word.split_once('-').unwrap_or((word, word));
        (first.parse().expect("a slot"), last.parse().expect("a slot"))
    };
    Line {
        id: words[0].into(),
        address: words[1].trim_end_matches("@0").into(),
        flags: words[2].replace("myself,", ""),
        master: words[3].into(),
        epoch: words[6].into(),
        ranges: words[8..].iter().map(range).collect(),
    }
}

fn lines(client: &mut Client) -> Vec<Line> {
    client.ask("CLUSTER NODES").said().lines().map(line).collect()
}

/// Waits until all ports of these nodes give one view, in which the nodes are up. Returns it.
fn agreed(nodes: &[Server]) -> Vec<Line> {
    let view = |port| {
        let mut client = client_at(port);
        (lines(&mut client), client.ask("CLUSTER SLOTS"), client.ask("CLUSTER SHARDS"))
    };
    let mut agreed = Vec::new();
    eventually("all ports give one view", || {
        let first = view(nodes[0].port());
        agreed.clone_from(&first.0);
        let is_up = |line: &&Line| !line.flags.contains("fail");
        let up: BTreeSet<&str> = first.0.iter().filter(is_up).map(|line| &*line.address).collect();
        let is_served = first.0.iter().all(|line| line.ranges.is_empty() || is_up(&line));
        is_served
            && up.len() == nodes.iter().flat_map(ports).count()
            && nodes.iter().flat_map(ports).all(|port| view(port) == first)
    });
    agreed
}

/// The address of each entry that CLUSTER SLOTS has for a range: the master's first.
fn addresses(range: &Value) -> Vec<String> {
    let address =
        |node: &Value| format!("{}:{}", node.items()[0].said(), node.items()[1].int().expect("a port"));
    range.items()[2..].iter().map(address).collect()
}

/// CLUSTER SLOTS, SHARDS and REPLICAS must say what CLUSTER NODES says.
fn assert_forms_agree(client: &mut Client, view: &[Line], copies: usize) {
    assert_eq!(view.iter().map(|line| &line.id).collect::<BTreeSet<_>>().len(), view.len(), "ids are unique");
    assert!(view.iter().all(|line| line.id.len() == 40));
    let masters: Vec<&Line> = view.iter().filter(|line| line.flags == "master").collect();
    let replicas_of = |id: &str| view.iter().filter(|line| line.master == id).cloned().collect::<Vec<_>>();
    let mut next = 0;
    for range in client.ask("CLUSTER SLOTS").items() {
        let [first, last] = [0, 1].map(|at| range.items()[at].int().expect("a slot"));
        let (id, addresses) = (range.items()[2].items()[2].said(), addresses(range));
        let master = masters.iter().find(|line| line.id == id).expect("it is a master");
        assert_eq!((first, &addresses[0], addresses.len()), (next, &master.address, copies));
        assert!(master.ranges.iter().any(|(from, to)| *from <= first && last <= *to));
        let replicas = replicas_of(&id);
        assert!(addresses[1..].iter().all(|at| replicas.iter().any(|line| line.address == *at)));
        next = last + 1;
    }
    let listed: i64 = masters.iter().flat_map(|line| &line.ranges).map(|(from, to)| to - from + 1).sum();
    assert_eq!((next, listed), (16384, 16384));
    let shards = client.ask("CLUSTER SHARDS");
    assert_eq!(shards.items().len(), masters.len());
    for (shard, master) in shards.items().iter().zip(masters) {
        let bounds = master.ranges.iter().flat_map(|(from, to)| [*from, *to].map(Value::Int));
        assert_eq!(shard.items()[1].items(), bounds.collect::<Vec<_>>());
        let replicas = replicas_of(&master.id);
        let ids: Vec<String> = shard.items()[3].items().iter().map(|node| node.items()[1].said()).collect();
        assert!(ids.iter().eq([master].into_iter().chain(&replicas).map(|line| &line.id)));
        let told = client.ask(&format!("CLUSTER REPLICAS {}", master.id));
        assert_eq!(told.items().iter().map(|text| line(&text.said())).collect::<Vec<_>>(), replicas);
    }
}

/// The id that each port of these nodes answers.
fn ids(nodes: &[Server]) -> BTreeMap<u16, String> {
    nodes.iter().flat_map(ports).map(|port| (port, client_at(port).ask("CLUSTER MYID").said())).collect()
}

fn assert_redis_cli_passes(port: u16, options: &[&str], keys: usize) {
    let mut cli = Command::new("redis-cli");
    cli.args(options).args(["--cluster", "check", &format!("127.0.0.1:{port}")]);
    let output = cli.output().expect("redis-cli is installed");
    let said = said(&output);
    let expected = [&format!("[OK] {keys} keys in"), "All nodes agree", "All 16384 slots covered"];
    assert!(output.status.success() && expected.iter().all(|text| said.contains(text)), "{said}");
}

/// Writes 30 keys through a node's main port. Each has its name as its value.
fn fill(node: &Server) -> Vec<String> {
    let (keys, mut client): (Vec<String>, _) = ((0..30).map(|n| format!("key{n}")).collect(), node.client());
    keys.iter().for_each(|key| assert_eq!(client.ask(&format!("SET {key} {key}")), Value::ok()));
    // Otherwise a crash may lose some of them.
    assert!(client.ask("WAIT 1 0").int().is_some_and(|replicas| replicas > 0));
    keys
}

fn master_of<'v>(view: &'v [Line], client: &mut Client, key: &str) -> (i64, &'v Line) {
    let slot = client.ask(&format!("CLUSTER KEYSLOT {key}")).int().expect("a slot");
    let has_it = |line: &&Line| line.ranges.iter().any(|(first, last)| (*first..=*last).contains(&slot));
    (slot, view.iter().find(has_it).expect("every slot has a master"))
}

fn port_of(line: &Line) -> u16 {
    line.address.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).expect("it has a port")
}

#[test]
fn all_nodes_give_one_view_in_which_each_key_counts_once() {
    let mut cluster = uneven_cluster(None);
    let view = agreed(&cluster.nodes);
    let mut first = cluster.nodes[0].client();
    assert_forms_agree(&mut first, &view, 3);
    assert_eq!(view.len(), 6 + 2 * 6, "six cores, with two replicas each");
    for (port, id) in ids(&cluster.nodes) {
        let (own, mut client) =
            (view.iter().find(|line| line.id == id).expect("it is listed"), client_at(port));
        let is_main = cluster.nodes.iter().any(|node| node.port() == port);
        assert_eq!((port_of(own), &*own.flags), (port, if is_main { "slave" } else { "master" }));
        let text = client.ask("CLUSTER NODES").said();
        assert_eq!(
            text.lines().filter(|of| of.contains("myself")).map(line).collect::<Vec<_>>(),
            std::slice::from_ref(own)
        );
        assert_eq!(&client.ask("CLUSTER MYSHARDID").said(), if is_main { &own.master } else { &own.id });
        let info = client.ask("CLUSTER INFO").said();
        let epoch = format!("cluster_my_epoch:{}", own.epoch);
        for field in ["cluster_state:ok", "cluster_known_nodes:18", "cluster_size:6", &epoch] {
            assert!(info.lines().any(|line| line == field), "{field} in {info}");
        }
    }
    assert_eq!(first.ask("CLUSTER REPLICAS nobody").error_text(), "ERR Unknown node nobody");
    let own = first.ask("CLUSTER MYID").said();
    assert_eq!(
        first.ask(&format!("CLUSTER SLAVES {own}")).error_text(),
        "ERR The specified node is not a master"
    );
    for (script, node) in SCRIPTS.iter().zip(&cluster.nodes) {
        run_to_end(interpreter(script, node.address()).arg("check"), script);
    }
    let keys = fill(&cluster.nodes[1]);
    for node in &cluster.nodes {
        assert_eq!(node.client().ask("DBSIZE"), Value::Int(30), "an ordinary client gets the whole cluster");
        for port in [node.port(), node.port() + 1] {
            assert_redis_cli_passes(port, &[], 30);
        }
    }
    for key in &keys[..6] {
        let (slot, master) = master_of(&view, &mut first, key);
        for other in view.iter().filter(|line| line.flags == "master") {
            let mut client = client_at(port_of(other));
            let count = i64::from(other == master);
            assert_eq!(client.ask(&format!("CLUSTER COUNTKEYSINSLOT {slot}")), Value::Int(count));
            assert_eq!(client.ask(&format!("CLUSTER GETKEYSINSLOT {slot} 9")).items().len() as i64, count);
        }
        let elsewhere = cluster.nodes.iter().find(|node| !ports(node).any(|port| port == port_of(master)));
        let mut client = client_at(elsewhere.expect("there are three").port() + 1);
        // The keys of the second command are located on the pool.
        for command in [format!("GET {key}"), format!("MGET{}", format!(" {key}").repeat(5000))] {
            eventually("MOVED names the core", || {
                client.ask(&command).error_text() == format!("MOVED {slot} {}", master.address)
            });
        }
    }
    // A node that starts without the registry still knows the ports of the others.
    cluster.nodes.iter_mut().for_each(Server::kill9);
    cluster.nodes[2].restart();
    let listed = |view: &[Line]| view.iter().map(|line| (line.id.clone(), port_of(line))).collect::<Vec<_>>();
    let mut now = Vec::new();
    eventually("it shows slots", || {
        now = lines(&mut cluster.nodes[2].client());
        now.iter().any(|line| !line.ranges.is_empty())
    });
    assert_eq!(listed(&now), listed(&view));
    let refused = client_at(cluster.nodes[2].port() + 1).ask("SCAN 0").error_text();
    assert_eq!(refused, "CLUSTERDOWN The cluster is down", "it has no lease");
}

/// A script that writes and reads all the time.
struct Worker {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Worker {
    fn start(script: &str, node: &Server) -> Worker {
        let mut command = interpreter(script, node.address());
        command.arg("work").stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("the interpreter runs");
        let output = BufReader::new(child.stdout.take().expect("it is piped"));
        Worker { child, output }
    }

    /// Waits until it works and finds each of its keys once. Returns its errors since the last call.
    fn errors(&mut self) -> u32 {
        writeln!(self.child.stdin.as_mut().expect("it is piped")).expect("it runs");
        let mut line = String::new();
        self.output.read_line(&mut line).expect("it prints text");
        line.trim().parse().expect("it has not given up")
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn clients_keep_working_through_a_failover_and_a_rebalance() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut cluster = uneven_cluster(Some(format!("file://{}/shop", dir.path().display())));
    let (view, before) = (agreed(&cluster.nodes), ids(&cluster.nodes));
    let mut workers = SCRIPTS.map(|script| Worker::start(script, &cluster.nodes[0]));
    assert_eq!(workers.each_mut().map(Worker::errors), [0, 0]);
    let (keys, mut second) = (fill(&cluster.nodes[1]), cluster.nodes[1].client());
    let lost: Vec<u16> = ports(&cluster.nodes[0]).collect();
    let key = keys.iter().find(|key| lost.contains(&port_of(master_of(&view, &mut second, key).1)));
    let get = format!("GET {}", key.expect("each node has some"));
    for node in &cluster.nodes[1..] {
        let mut replica = node.client();
        replica.ask("READONLY");
        eventually("the replicas have the key", || !replica.ask(&get).is_nil());
    }

    cluster.nodes[0].kill9();
    let mut core = client_at(cluster.nodes[1].port() + 1);
    let is_failed = |line: &Line| lost.contains(&port_of(line)) && line.flags.contains("fail");
    eventually("the loss is noticed", || lines(&mut core).iter().any(is_failed));
    // The command waits for the election. If that takes too long, clients retry after CLUSTERDOWN.
    let reply = core.ask(&get);
    let (error, survivor) = (reply.error_text(), format!(":{}", cluster.nodes[2].port() + 1));
    assert!(
        reply.bytes().is_some() || error.ends_with(&survivor) || error.starts_with("CLUSTERDOWN"),
        "{error}"
    );
    agreed(&cluster.nodes[1..]);
    eprintln!("errors during the failover: {:?}", workers.each_mut().map(Worker::errors));
    let slots = second.ask("CLUSTER SLOTS");
    assert!(slots.items().iter().all(|range| addresses(range).len() == 2), "the dead replica is left out");
    assert_redis_cli_passes(cluster.nodes[2].port(), &[], 90);

    cluster.nodes[0].restart();
    agreed(&cluster.nodes);
    eventually("the node has its share again", || {
        // While the node still counts as silent, the other two are balanced, and this orders nothing.
        cluster.tool("rebalance --yes");
        let own = lines(&mut second).into_iter().filter(|line| lost.contains(&port_of(line)));
        own.flat_map(|line| line.ranges).map(|(first, last)| last - first + 1).sum::<i64>() > 5000
    });
    let view = agreed(&cluster.nodes);
    assert_eq!(workers.each_mut().map(Worker::errors), [0, 0], "a handover causes no errors");
    assert_forms_agree(&mut second, &view, 3);
    assert_eq!(ids(&cluster.nodes), before);
    assert_redis_cli_passes(cluster.nodes[0].port(), &[], 90);
}

#[test]
fn each_node_is_listed_with_its_own_host_and_ports() {
    let (dir, certificates) = (tempfile::tempdir().expect("a directory"), Certificates::generate());
    let url = format!("file://{}/shop", dir.path().display());
    let three_settings = ["--slot-hash", "crc16", "--shard-aware-ports", "on", "--slot-redirect", "on"];
    let options = |cores, more: &[&str]| {
        with_cores(cores).with(&["--cluster", &url, "--cluster-copies", "2"]).with(more)
    };
    let nodes = vec![
        certificates.start(options(2, &SWITCH)),
        certificates.start(options(1, &three_settings)),
        certificates.start(options(1, &SWITCH)),
    ];
    let cluster = Cluster { nodes, url: url.clone() };
    cluster.await_served();
    let (nodes, keys) = (&cluster.nodes, fill(&cluster.nodes[0]));
    let (view, mut first) = (agreed(nodes), nodes[0].client());
    assert_forms_agree(&mut first, &view, 2);
    let text = certificates.redis_cli(&nodes[1], Some("client"), &["CLUSTER", "NODES"]);
    let over_tls: Vec<u16> = text.lines().map(|text| port_of(&line(text))).collect();
    assert_eq!(over_tls, view.iter().map(|line| port_of(line) + 10).collect::<Vec<_>>());
    let files = ["ca.crt", "client.crt", "client.key"].map(|name| certificates.path(name));
    let tls = ["--tls", "--cacert", &files[0], "--cert", &files[1], "--key", &files[2]];
    assert_redis_cli_passes(encrypted(&nodes[2]).port(), &tls, 30);
    // A replica answers also for the slots of which it has no copy.
    first.ask("READONLY");
    for key in &keys {
        eventually("the key is read", || first.ask(&format!("GET {key}")) == Value::bulk(key));
    }

    let announced = publish(&nodes[0], 2);
    for setting in ["cluster-announce-ip localhost", "cluster-announce-tls-port 443"] {
        assert_eq!(nodes[1].client().ask(&format!("CONFIG SET {setting}")), Value::ok());
    }
    let mut expected: BTreeSet<String> =
        (0..3).map(|at| format!("127.0.0.2:{}", announced.port() + at)).collect();
    expected.extend(ports(&nodes[1]).map(|port| format!("localhost:{port}")));
    expected.extend(ports(&nodes[2]).map(|port| format!("127.0.0.1:{port}")));
    let mut third = nodes[2].client();
    eventually("the announced addresses are listed", || {
        lines(&mut third).into_iter().map(|line| line.address).collect::<BTreeSet<_>>() == expected
    });
    let view = agreed(nodes);
    let key = keys.iter().find(|key| master_of(&view, &mut third, key).1.address.starts_with("localhost"));
    let key = key.expect("each node has some");
    let core = (encrypted(&nodes[2]).port() + 1).to_string();
    eventually("MOVED names the core's encrypted port", || {
        let said = certificates.redis_cli(&nodes[2], Some("client"), &["-p", &core, "GET", key]);
        said.ends_with(" localhost:444")
    });
    assert_redis_cli_passes(nodes[2].port(), &[], 30);
}

#[test]
fn a_switch_that_contradicts_other_settings_the_data_or_the_cluster_is_refused() {
    let refusal = |node: &mut Server, options: Options| {
        node.options = options;
        node.refused_restart()
    };
    let mut node = Server::start(Options::shards(1));
    node.terminate();
    let on = || Options::shards(1).with(&SWITCH);
    for (options, expected) in [
        (on().with(&["--slot-hash", "crc32"]), "cluster_clients needs slot_hash = \"crc16\""),
        (on().with(&["--shard-aware-ports", "off"]), "cluster_clients needs shard_aware_ports = true"),
        (on().with(&["--slot-redirect", "off"]), "cluster_clients needs slot_redirect = true"),
        (on(), "without cluster_clients, which needs a new data directory"),
    ] {
        let said = refusal(&mut node, options);
        assert!(said.contains(expected), "{said}");
    }
    let dir = tempfile::tempdir().expect("a directory");
    let url = format!("file://{}/shop", dir.path().display());
    let joins = ["--cluster", &url, "--cluster-copies", "1"];
    let mut cluster = Cluster { nodes: vec![Server::start(on().with(&joins))], url: url.clone() };
    cluster.await_served();
    let said = cluster.nodes[0].client().ask("CONFIG SET slot-redirect no").error_text();
    assert!(said.contains("cluster_clients needs slot_redirect"), "{said}");
    // Its main port replicates nothing.
    agreed(&cluster.nodes);
    assert_redis_cli_passes(cluster.nodes[0].port(), &[], 0);
    let said = Server::prepare(Options::shards(1).with(&joins)).refused_restart();
    assert!(said.contains("cluster_clients, which sets crc16, must be the same on all nodes"), "{said}");
    let _without_ports = Server::start(Options::shards(1).with(&joins).with(&["--slot-hash", "crc16"]));
    eventually("status names the node", || cluster.tool("status").0.contains("lacks cluster_clients"));
    cluster.nodes[0].kill9();
    let said = refusal(&mut cluster.nodes[0], Options::shards(1).with(&joins));
    assert!(said.contains("cluster_clients = true does that"), "{said}");
}
