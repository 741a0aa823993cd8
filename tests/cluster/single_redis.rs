//! A node of a cluster looks like a single Redis, to clients and to exporters.
//!
//! The faults looked for: a client takes a node for a Redis Cluster or for a replica; the answer that an existing
//! cluster gives changes without its operator; a key or a command is counted by several nodes.

use crate::first_commands::first_client;
use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value, haypile_binary};
use haypile_tests::nodes::cluster::{Cluster, tool};
use haypile_tests::nodes::{admin_page, eventually, info, metrics};
use haypile_tests::old::{self, succeeds};
use std::fs;
use std::process::Command;

const HANDSHAKES: &str = include_str!("../clients/handshakes.txt");
const DISABLED: &str = "ERR This instance has cluster support disabled";
const WARNING: &str = "`haypile cluster set --topology hidden`";

/// The lines of each connection.
fn handshakes() -> Vec<Vec<&'static str>> {
    let lines = |text: &'static str| text.lines().filter(|line| !line.starts_with('#')).collect::<Vec<_>>();
    HANDSHAKES.split("\n\n").map(lines).filter(|lines| !lines.is_empty()).collect()
}

/// Sends a handshake and some writes without waiting, as an asynchronous client does. The writes must arrive in
/// their order, and in database 1.
fn replay(mut client: Client, handshake: &[&str], other: &Server) {
    let words = |line: &str| line.split(' ').map(|word| word.as_bytes().to_vec()).collect::<Vec<_>>();
    let mut commands: Vec<_> =
        handshake.iter().flat_map(|line| line.split(" -> ").next()).map(words).collect();
    let key = |number: usize| format!("key{}", number % 5);
    commands.extend((0..50).map(|number| args!["RPUSH", key(number), number.to_string()]));
    client.send_all(commands.iter().map(Vec::as_slice)).expect("it is connected");
    for line in handshake {
        let reply = String::from_utf8(client.read_raw().expect("it answers").1).expect("it is text");
        for wanted in line.split(" -> ").skip(1) {
            assert!(reply.lines().any(|have| have.trim_end() == wanted), "{line}: {reply}");
        }
    }
    for number in 0..50 {
        assert_eq!(client.read().expect("it answers"), Value::Int(number / 5 + 1), "{handshake:?}");
    }
    let (mut other, keys) = (other.client(), "key0 key1 key2 key3 key4");
    assert_eq!(other.ask(&format!("EXISTS {keys}")), Value::Int(0), "nothing is in database 0");
    assert_eq!(other.ask("SELECT 1"), Value::ok());
    let pushed: Vec<Value> = (0..50).step_by(5).map(|number| Value::bulk(number.to_string())).collect();
    assert_eq!(other.ask("LRANGE key0 0 -1").items(), pushed);
    assert_eq!(other.ask(&format!("DEL {keys}")), Value::Int(5));
}

fn clients_connect_to_each_node(layout: &str) {
    let mut cluster = Cluster::three(&["--cluster-layout", layout]);
    assert!(!cluster.must("status").contains("topology"));
    let handshakes = handshakes();
    assert_eq!(handshakes.len(), 7);
    for at in 0..3 {
        let next = (at + 1) % 3;
        for handshake in &handshakes {
            replay(cluster.nodes[at].client(), handshake, &cluster.nodes[next]);
        }
        // It hands its slots over, and comes back as the primary of none.
        cluster.nodes[at].terminate();
        replay(first_client(&mut cluster.nodes[at]), &handshakes[at], &cluster.nodes[next]);
        let node = &cluster.nodes[at];
        eventually("it replicates", || node.client().info("slots_followed") > 0);
        for handshake in &handshakes {
            replay(node.client(), handshake, &cluster.nodes[next]);
        }
        eventually("it has caught up", || admin_page(node, "/readyz?cluster").contains(" 200 "));
    }
}

#[test]
fn clients_see_one_primary_at_each_node_of_a_spread_cluster() {
    clients_connect_to_each_node("spread");
}

#[test]
fn clients_see_one_primary_at_each_node_of_a_cluster_with_the_layout_single() {
    clients_connect_to_each_node("single");
}

#[test]
fn a_page_of_scan_goes_on_over_the_nodes() {
    let cluster = Cluster::three(&[]);
    let mut clients: Vec<Client> = cluster.nodes.iter().map(Server::client).collect();
    (0..8).for_each(|key| assert_eq!(clients[0].ask(&format!("SET key{key} 1")), Value::ok()));
    for client in &mut clients {
        for (options, count) in [("", 8), ("MATCH key3", 1), ("TYPE list", 0)] {
            let page = client.ask(&format!("SCAN 0 {options}"));
            assert_eq!(
                (&page.items()[0], page.items()[1].items().len()),
                (&Value::bulk("0"), count),
                "{options}"
            );
        }
        let (mut cursor, mut found) = ("0".to_owned(), Vec::new());
        while found.is_empty() || cursor != "0" {
            let page = client.ask(&format!("SCAN {cursor} COUNT 3"));
            assert!(page.items()[1].items().len() < 8, "COUNT ends a page: {page:?}");
            found.extend(page.items()[1].items().iter().map(Value::said));
            cursor = page.items()[0].said();
        }
        found.sort();
        assert_eq!(found, (0..8).map(|key| format!("key{key}")).collect::<Vec<_>>());
    }
}

fn shows_topology(client: &mut Client) -> bool {
    let refusals =
        ["INFO", "NODES", "SHARDS", "SLOTS"].map(|sub| client.ask(&format!("CLUSTER {sub}")).error_text());
    assert!(refusals.iter().all(|text| text.is_empty() || text == DISABLED), "{refusals:?}");
    refusals.iter().all(String::is_empty)
}

fn set_topology(cluster: &Cluster, word: &str) {
    cluster.must(&format!("set --topology {word} --yes"));
    for node in &cluster.nodes {
        eventually("the node has switched", || shows_topology(&mut node.client()) == (word == "shown"));
    }
    assert_eq!(cluster.must("status").contains(WARNING), word == "shown");
}

#[test]
fn the_operator_switches_all_nodes_and_those_that_join_later() {
    let mut cluster = Cluster::three(&[]);
    let mut client = cluster.nodes[0].client();
    assert!(!shows_topology(&mut client));
    assert_eq!(client.ask("CLUSTER KEYSLOT 123456789"), Value::Int(3_421_780_262 % 1024));
    assert_eq!(client.ask("READONLY"), Value::ok());
    let (said, has_changed) = cluster.tool("set --topology shown");
    assert!(!has_changed && said.contains("JuiceFS") && said.contains("nothing is changed"), "{said}");

    for word in ["shown", "hidden"] {
        set_topology(&cluster, word);
        // Not even the first client of a node gets the other answer.
        let mut new = Server::prepare(cluster.nodes[0].options.clone());
        assert_eq!(shows_topology(&mut first_client(&mut new)), word == "shown");
        new.kill9();
        assert_eq!(shows_topology(&mut first_client(&mut new)), word == "shown");
        cluster.nodes.push(new);
    }
    assert!(cluster.must("events").contains("has set the topology to hidden"));
}

#[test]
#[ignore = "builds an earlier version, which takes minutes"]
fn an_upgraded_cluster_shows_its_topology_until_the_operator_switches() {
    let mut options = Options::shards(1);
    options.binary = Some(old::program("01355c2d"));
    let mut cluster = Cluster::start(3, &options);
    for at in 0..3 {
        let (said, has_changed) = cluster.tool("set --topology hidden --yes");
        assert!(!has_changed && said.contains("earlier version"), "{said}");
        let node = &mut cluster.nodes[at];
        node.terminate();
        node.options.binary = None;
        assert!(shows_topology(&mut first_client(node)));
        cluster.await_served();
        assert!(cluster.must("status").contains(WARNING));
    }
    let mut new = Server::prepare(cluster.nodes[0].options.clone());
    assert!(shows_topology(&mut first_client(&mut new)));
    cluster.nodes.push(new);
    set_topology(&cluster, "hidden");
}

#[test]
fn a_node_without_a_map_does_not_guess() {
    let dir = tempfile::tempdir().expect("a directory");
    let url = format!("file://{}/shop", dir.path().display());
    let alone = Server::start(Options::shards(1).with(&["--cluster", &url]));
    assert_eq!(alone.client().ask("CLUSTER INFO").error_text(), "CLUSTERDOWN The cluster is down");
}

#[test]
fn cluster_clients_are_always_shown_the_topology() {
    let cluster =
        Cluster::start(1, &Options::shards(1).with(&["--cluster-clients", "on", "--cluster-copies", "1"]));
    assert!(shows_topology(&mut cluster.nodes[0].client()));
    let (said, has_changed) = cluster.tool("set --topology hidden --yes");
    assert!(!has_changed && said.contains("is for cluster clients"), "{said}");
    assert!(!cluster.must("status").contains("topology"));
}

/// Starts a new cluster of one node on the data of this one.
fn begin_cluster(node: &mut Server, url: &str) {
    node.options = Options::shards(1).with(&["--cluster", url, "--cluster-copies", "1"]);
    node.restart();
    eventually("it waits for the operator", || tool(url, "status").0.contains("there are nodes with data"));
    let (said, has_begun) = tool(url, "elect --accept-loss --yes");
    assert!(has_begun, "{said}");
    eventually("it serves", || node.client().ask("GET key") == Value::bulk("value"));
    // They lose their slots first. A backup from in between has tables without slots, which `elect` takes for missing.
    eventually("the unused databases of a single node are removed", || {
        node.client().ask("PKCLUSTER INFO TABLE").said().matches("table_id:").count() == 1
    });
}

/// Programs find their keys only if they get the answer under which they wrote them.
#[test]
fn a_cluster_that_begins_with_data_answers_as_its_source_did() {
    let dir = tempfile::tempdir().expect("a directory");
    let url = |name: &str| format!("file://{}/{name}", dir.path().display());
    let haypile = |words: &[&str]| succeeds(Command::new(haypile_binary()).args(words));
    let restore = |node: &mut Server, name: &str| {
        let backup = haypile(&["backup", "-p", &node.port().to_string()]);
        node.kill9();
        let restored = dir.path().join(format!("{name}-data"));
        haypile(&["restore", backup.lines().next().expect("a path"), restored.to_str().expect("it is text")]);
        fs::remove_dir_all(node.data_dir()).expect("it is there");
        fs::rename(&restored, node.data_dir()).expect("it is on the same disk");
    };
    let mut node = Server::start(Options::shards(1));
    assert_eq!(node.client().ask("SET key value"), Value::ok());
    node.terminate();
    begin_cluster(&mut node, &url("first"));
    assert!(!shows_topology(&mut node.client()), "the data is from a single node");

    restore(&mut node, "second");
    begin_cluster(&mut node, &url("second"));
    assert!(!shows_topology(&mut node.client()), "the backup is from a cluster that hid it");

    assert!(tool(&url("second"), "set --topology shown --yes").1);
    let file = node.data_dir().join("topology");
    eventually("the node has noted it", || fs::read(&file).is_ok_and(|text| text == b"shown\n"));
    restore(&mut node, "third");
    begin_cluster(&mut node, &url("third"));
    assert!(shows_topology(&mut node.client()), "the backup is from a cluster that showed it");

    restore(&mut node, "fourth");
    fs::remove_file(&file).expect("it is restored");
    begin_cluster(&mut node, &url("fourth"));
    assert!(shows_topology(&mut node.client()), "the backup is from an earlier version");
}

/// The sum over all nodes of the numbers that follow `before` in the lines that begin with `line`.
fn sum(cluster: &Cluster, page: impl Fn(&Server) -> String, line: &str, before: &str) -> u64 {
    let number = |text: &str| -> u64 {
        let rest = text.split_once(before).expect("the line has the figure").1;
        rest.split(',').next().and_then(|number| number.parse().ok()).expect("it is a number")
    };
    let of_node = |node| page(node).lines().filter(|text| text.starts_with(line)).map(number).sum::<u64>();
    cluster.nodes.iter().map(of_node).sum()
}

fn figures_add_up(layout: &str, replicas: u64) {
    const KEYS: u64 = 600;
    let cluster = Cluster::three(&["--cluster-layout", layout]);
    let info_all = |node: &Server| node.client().ask("INFO everything").said();
    let commands = || sum(&cluster, info_all, "total_commands_processed:", ":");
    let before = commands();
    for (at, node) in cluster.nodes.iter().enumerate() {
        let mut client = node.client();
        let sets: Vec<_> = (0..KEYS / 3).map(|key| args!["SET", format!("{at}:{key}"), "1"]).collect();
        assert!(client.must_all(&sets).iter().all(|reply| *reply == Value::ok()));
        for key in (0..10).map(|key| format!("{at}:{key}")) {
            assert_eq!(client.ask(&format!("INCR {key}")), Value::Int(2));
            assert_eq!(
                client.must_all(&[args!["MULTI"], args!["DECR", key], args!["EXEC"]])[2].items(),
                [Value::Int(1)]
            );
            assert_eq!(client.must(&args!["EVAL", "return 1", "1", key]), Value::Int(1));
            assert_eq!(client.ask(&format!("EXISTS {key} a b c")), Value::Int(1));
        }
    }
    // Nodes also send each other a few ordinary commands when they connect.
    let (counted, sent) = (commands() - before, KEYS + 30 * 6);
    assert!((sent..sent + 100).contains(&counted), "{counted} of {sent}");
    for (name, calls) in
        [("set", KEYS), ("incr", 30), ("exec", 30), ("decr", 30), ("eval", 30), ("exists", 30)]
    {
        assert_eq!(sum(&cluster, info_all, &format!("cmdstat_{name}:"), "calls="), calls, "{name}");
    }

    let keys = |name: &str| sum(&cluster, metrics, &format!("{name}{{"), "} ");
    eventually("the replicas have all keys", || {
        keys("haypile_keys") + keys("haypile_replica_keys") == 3 * KEYS
    });
    assert_eq!(keys("haypile_keys"), KEYS);
    assert_eq!(sum(&cluster, info_all, "db0:keys=", "keys="), KEYS);
    for node in &cluster.nodes {
        node.client().ask("INFO keyspace 1");
        eventually("it has counted", || !info_all(node).contains("In Processing"));
        assert_eq!(info(node, "role"), "master");
    }
    assert_eq!(sum(&cluster, info_all, "# Keys:db0 Strings_keys=", "Strings_keys="), KEYS);
    assert_eq!(sum(&cluster, info_all, "connected_slaves:", ":"), replicas);
    assert_eq!(sum(&cluster, metrics, "haypile_followers ", " "), replicas);
}

#[test]
fn the_figures_of_a_spread_cluster_add_up() {
    figures_add_up("spread", 3 * 2);
}

#[test]
fn the_figures_of_a_cluster_with_the_layout_single_add_up() {
    figures_add_up("single", 2);
}
