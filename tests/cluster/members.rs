//! Nodes of a cluster that are gone for good are replaced by others, whatever else fails meanwhile.

use haypile_tests::harness::{Server, Value, haypile_binary, installed};
use haypile_tests::nodes::network::Network;
use haypile_tests::nodes::registry::{Registry, etcd_and_three};
use haypile_tests::nodes::{eventually, pk};
use haypile_tests::{args, nodes};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::fs;
use std::io::Write;
use std::ops::Range;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};
use tempfile::TempDir;

const KEYS: usize = 100;

fn write(node: &Server, round: &str) {
    let set: Vec<_> = (0..KEYS).map(|n| args!["SET", format!("{round}{n}"), format!("{round}{n}")]).collect();
    assert!(node.client().must_all(&set).iter().all(|reply| *reply == Value::ok()));
}

/// Every write of these rounds is there, through this node.
fn has(node: &Server, rounds: &[&str]) {
    let mut client = node.client();
    for round in rounds {
        for n in 0..KEYS {
            let key = format!("{round}{n}");
            let mut value = Value::NilBulk;
            eventually("its slot is served", || {
                value = client.must(&args!["GET", key]);
                !value.error_text().starts_with("CLUSTERDOWN")
            });
            assert_eq!(value, Value::bulk(&key));
        }
    }
}

/// The slots of which a node has copies, its own included, as `haypile cluster status` shows them.
fn copies(registry: &Registry, node: &Server) -> usize {
    let (text, address) = (registry.status().0, format!("{} ", node.address()));
    let line = text.lines().find(|line| line.starts_with(&address)).unwrap_or_default();
    line.split_whitespace().skip(2).filter_map(|number| number.parse::<usize>().ok()).sum()
}

#[test]
fn a_gone_node_is_replaced_by_one_that_has_joined_later() {
    let options = ["--cluster-replace-seconds", "3", "--cluster-consistency", "majority"];
    let Some((_dir, registry, mut nodes)) = etcd_and_three(&options) else { return };
    write(&nodes[0], "a");
    nodes[0].kill9();
    let told = format!("{} has been silent since ", nodes[0].address());
    eventually("it is said that nobody can replace it", || {
        let text = registry.status().0;
        text.contains(&told)
            && text.contains(": its slots are copied to nodes that lack them, if any")
            && text.contains("slots 0-1023 lack a copy, and no other node has space for it: add a node")
    });
    nodes.push(Server::start(registry.options().with(&options)));
    eventually("the new node has copies", || copies(&registry, &nodes[3]) == 1024);
    write(&nodes[3], "b");
    // Only with the new one there is a majority now.
    nodes[1].kill9();
    has(&nodes[3], &["a", "b"]);
    write(&nodes[2], "c");
    // The first one comes back without slots, and so takes the place of the second.
    nodes[0].restart();
    eventually("it has copies again", || copies(&registry, &nodes[0]) == 1024);
    nodes[1].restart();
    eventually("the second one has none", || pk(nodes[1].address(), "INFO SLOT").is_empty());
    nodes[2].kill9();
    for node in [0, 1, 3] {
        has(&nodes[node], &["a", "b", "c"]);
    }
}

#[test]
fn a_lost_directory_is_replaced_at_once() {
    let Some((_dir, registry, mut nodes)) = etcd_and_three(&["--cluster-consistency", "majority"]) else {
        return;
    };
    write(&nodes[0], "a");
    let info = nodes[2].client().info_text();
    let former = info.lines().find_map(|line| line.strip_prefix("run_id:")).expect("it has one").trim();
    nodes[2].kill9();
    fs::remove_dir_all(nodes[2].data_dir()).expect("it is there");
    nodes[2].restart();
    eventually("it has copied everything", || {
        let (text, address) = (registry.status().0, format!("{} ", nodes[2].address()));
        // Until then its former self is there.
        !registry.entry("map/0").contains(former)
            && text.lines().filter(|line| line.starts_with(&address)).count() == 1
            && copies(&registry, &nodes[2]) == 1024
    });
    nodes[0].kill9();
    has(&nodes[2], &["a"]);
}

/// Runs `haypile cluster elect` with this input. Returns what it prints, and its exit code.
fn elect(registry: &Registry, options: &[&str], input: &str) -> (String, Option<i32>) {
    let mut command = Command::new(haypile_binary());
    command.args(["cluster", "elect", &registry.url]).args(options);
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it runs");
    // It may end without having read anything.
    let _ = child.stdin.take().expect("it is piped").write_all(input.as_bytes());
    let output = child.wait_with_output().expect("it ends");
    let text = [output.stdout, output.stderr].concat();
    (String::from_utf8(text).expect("it prints text"), output.status.code())
}

#[test]
fn a_loss_of_most_copies_can_be_accepted() {
    if !installed("etcd") {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let registry = Registry::start(dir.path());
    let options = ["--cluster-consistency", "majority", "--requirepass", "pw", "--masterauth", "pw"];
    let mut nodes: Vec<Server> = (0..3).map(|_| Server::start(registry.options().with(&options))).collect();
    let client = |node: &Server| {
        let mut client = node.client();
        assert_eq!(client.ask("AUTH pw"), Value::ok());
        client
    };
    eventually("every slot has a primary", || registry.status().1 == Some(0));
    eventually("it is written", || client(&nodes[0]).ask("SET key value") == Value::ok());
    eventually("all answer", || elect(&registry, &["-a", "pw"], "").0.contains("there is nothing to decide"));
    let is_followed =
        |node: &Server| client(node).info_text().matches("state=connected,behind=0").count() == 2;
    eventually("all have copies of every slot", || nodes.iter().all(is_followed));
    // One that has everything is left: it had to confirm the last write.
    nodes[0].kill9();
    eventually("it is written", || client(&nodes[2]).ask("SET key later") == Value::ok());
    nodes[1].kill9();
    let (text, code) = elect(&registry, &[], "");
    assert!(code == Some(2) && text.contains("NOAUTH"), "{text}");
    let (text, code) = elect(&registry, &["-a", "pw"], "");
    assert!(code == Some(1) && text.contains("nothing is changed without --accept-loss"), "{text}");
    assert!(text.contains(&format!("{:<28} does not answer", nodes[0].address().to_string())), "{text}");
    assert!(text.contains("lacks 0 changes of others"), "{text}");
    let (text, code) = elect(&registry, &["-a", "pw", "--accept-loss"], "no\n");
    assert!(code == Some(1) && text.ends_with("nothing is changed\n"), "{text}");
    let (text, code) = elect(&registry, &["-a", "pw", "--accept-loss"], "yes\n");
    assert!(code == Some(0) && text.contains("slots 0-1023 have a primary again"), "{text}");
    eventually("it is served", || client(&nodes[2]).ask("GET key") == Value::bulk("later"));
    eventually("it takes writes", || client(&nodes[2]).ask("SET key last") == Value::ok());
    // Those that come back begin anew, as copies.
    nodes[0].restart();
    nodes[1].restart();
    eventually("they have copies", || (0..2).all(|at| copies(&registry, &nodes[at]) == 1024));
    nodes[2].kill9();
    eventually("another node has it", || client(&nodes[1]).ask("GET key") == Value::bulk("last"));
}

/// Runs `haypile` and returns what it prints.
fn haypile(args: &[&str]) -> String {
    let output = Command::new(haypile_binary()).args(args).output().expect("it runs");
    let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("it prints text");
    assert!(output.status.success(), "{args:?}: {text}");
    text.trim().to_owned()
}

#[test]
fn a_cluster_is_restored_from_backups_of_its_nodes() {
    let Some((dir, mut registry, mut nodes)) = etcd_and_three(&["--cluster-consistency", "majority"]) else {
        return;
    };
    write(&nodes[0], "a");
    let backup = |node: &Server| haypile(&["backup", "-p", &node.port().to_string()]);
    // One is older than the others.
    let mut backups = vec![backup(&nodes[0])];
    write(&nodes[0], "b");
    nodes[0].client().must(&args!["DEL", "a0"]);
    eventually("all copies have it", || {
        nodes.iter().all(|node| node.client().must(&args!["EXISTS", "a0"]) == Value::Int(0))
            && nodes
                .iter()
                .all(|node| nodes::info_text(node).matches("state=connected,behind=0").count() == 2)
    });
    backups.extend(nodes[1..].iter().map(backup));
    // Everything else is lost.
    nodes.iter_mut().for_each(Server::kill9);
    registry.stop();
    fs::remove_dir_all(registry.dir()).expect("it is there");
    registry.restart();
    for (node, backup) in nodes.iter_mut().zip(&backups) {
        let restored = dir.path().join(node.port().to_string());
        haypile(&["restore", backup, restored.to_str().expect("it is text")]);
        fs::remove_dir_all(node.data_dir()).expect("it is there");
        fs::rename(&restored, node.data_dir()).expect("it is on the same disk");
        node.restart();
    }
    eventually("it waits for a word", || registry.status().0.contains("there are nodes with data"));
    let (text, code) = elect(&registry, &[], "");
    assert!(code == Some(1) && text.contains("its nodes bring data"), "{text}");
    let (text, code) = elect(&registry, &["--accept-loss"], "yes\n");
    assert!(code == Some(0) && text.contains("the cluster begins with this data"), "{text}");
    eventually("every slot has a primary", || registry.status().1 == Some(0));
    has(&nodes[0], &["b"]);
    assert_eq!(nodes[0].client().must(&args!["DEL", "a0"]), Value::Int(0), "the newest copy counts");
    write(&nodes[1], "c");
    eventually("all have copies again", || nodes.iter().all(|node| copies(&registry, node) == 1024));
    nodes[2].kill9();
    has(&nodes[0], &["b", "c"]);
    assert_eq!(nodes[1].client().must(&args!["GET", "a1"]), Value::bulk("a1"));
}

#[test]
fn two_copies_and_a_witness_survive_each_of_three_nodes() {
    let options = ["--cluster-copies", "2", "--cluster-consistency", "majority"];
    let Some((_dir, registry, mut nodes)) = etcd_and_three(&options) else { return };
    assert!(registry.status().0.contains("(witness 127.0.0.1:"), "{}", registry.status().0);
    write(&nodes[0], "a");
    let mut rounds = vec!["a".to_owned()];
    for killed in 0..3 {
        nodes[killed].kill9();
        let (node, round) = ((killed + 1) % 3, format!("b{killed}-"));
        has(&nodes[node], &rounds.iter().map(String::as_str).collect::<Vec<_>>());
        eventually("it takes writes", || {
            (0..60).all(|n| nodes[node].client().ask(&format!("SET try{n} v")) == Value::ok())
        });
        write(&nodes[node], &round);
        rounds.push(round);
        nodes[killed].restart();
        // Each slot has both copies and a witness again.
        eventually("it has caught up", || {
            let text = registry.status().0;
            let (_, lines) = text.split_once("copied by\n").unwrap_or_default();
            let slots: Vec<&str> = lines.lines().take_while(|line| !line.is_empty()).collect();
            !slots.is_empty()
                && slots.iter().all(|line| line.contains("(witness "))
                && !text.contains(" copies slots ")
        });
    }
    has(&nodes[0], &rounds.iter().map(String::as_str).collect::<Vec<_>>());
}

/// None if the cluster has begun without a node, as it does when that registers a second after the others.
fn five_with_slots() -> Option<(TempDir, Registry, Vec<Server>)> {
    let dir = tempfile::tempdir().expect("a directory");
    let registry = Registry::start(dir.path());
    let options = registry.options().with(&["--cluster-replace-seconds", "0"]);
    let nodes: Vec<Server> = (0..5).map(|_| Server::start(options.clone())).collect();
    eventually("every slot has a primary", || registry.status().1 == Some(0));
    let have_slots = nodes.iter().all(|node| copies(&registry, node) > 0);
    if !have_slots {
        return None;
    }
    Some((dir, registry, nodes))
}

#[test]
fn slots_without_most_of_their_copies_stop_no_others() {
    if !installed("etcd") {
        return;
    }
    let (_dir, registry, mut nodes) = (0..5).find_map(|_| five_with_slots()).expect("all nodes get slots");
    eventually("all take writes", || nodes[0].client().ask("SET key v") == Value::ok());
    thread::sleep(Duration::from_secs(7));
    // Copies are with neighbours, so two neighbours have most of those of some slots.
    let text = registry.status().0;
    let order: Vec<usize> = text
        .lines()
        .skip(1)
        .take(5)
        .map(|line| nodes.iter().position(|node| line.starts_with(&format!("{} ", node.address()))))
        .map(|at| at.expect("it is a node"))
        .collect();
    // The first one gets more slots: those of its neighbour on the other side, of which it has a copy.
    let (first, last) = (&nodes[order[0]], &nodes[order[4]]);
    assert_eq!(pk(last.address(), &format!("MIGRATESLOT 819-1023 127.0.0.1 {}", first.port())), "OK");
    let key_in = |slots: Range<i64>| {
        let is_in = |key: &String| {
            let slot = first.client().ask(&format!("CLUSTER KEYSLOT {key}")).int();
            slot.is_some_and(|slot| slots.contains(&slot))
        };
        (0..).map(|n| format!("key{n}")).find(is_in).expect("there is no end of names")
    };
    let (lost, kept) = (key_in(0..204), key_in(819..1024));
    nodes[order[1]].kill9();
    nodes[order[2]].kill9();
    let set = |key: &str| nodes[order[0]].client().ask(&format!("SET {key} v"));
    eventually("slots with most copies are served, and others are not", || {
        set(&kept) == Value::ok() && set(&lost).error_text().starts_with("CLUSTERDOWN")
    });
    for _ in 0..20 {
        assert_eq!(set(&kept), Value::ok());
    }
    eventually("it is said", || {
        registry.status().0.contains("slots 0-203 are not served: most of the nodes")
    });
    nodes[order[1]].restart();
    eventually("all are served", || nodes[order[0]].client().ask(&format!("SET {lost} v")) == Value::ok());
}

/// A few large records take longer than thousands of small ones.
#[test]
fn clients_do_not_wait_for_large_values_when_a_slot_gets_another_primary() {
    if !installed("etcd") {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let (registry, network) = (Registry::start(dir.path()), Network::default());
    let mut announced = Vec::new();
    let start = |_| {
        let mut node = Server::prepare(registry.options());
        // About 3 MiB a second.
        let slow = network.slow(node.address(), Duration::from_millis(20));
        let port = slow.port().to_string();
        let options = ["--cluster-announce-ip", "127.0.0.1", "--cluster-announce-port", &port];
        node.options = node.options.clone().with(&options);
        node.restart();
        announced.push(slow.to_string());
        node
    };
    let nodes: Vec<Server> = (0..3).map(start).collect();
    eventually("every slot has a primary", || registry.status().1 == Some(0));
    // Nothing is planned before.
    thread::sleep(Duration::from_secs(7));
    let (key, slot) = registry.keys_of(&announced[0], &nodes[0]).swap_remove(0);
    let mut client = nodes[0].client();
    client.set_timeout(Duration::from_secs(60));
    let (mut random, mut value) = (StdRng::seed_from_u64(1), vec![0; 100_000]);
    let set = |_| {
        random.fill_bytes(&mut value);
        args!["SET", key, value]
    };
    let large: Vec<_> = (0..200).map(set).collect();
    eventually("it takes writes", || client.must(&large[0]) == Value::ok());
    assert!(client.must_all(&large).iter().all(|said| *said == Value::ok()));
    haypile(&["cluster", "move", &slot.to_string(), "--to", &announced[1], "--yes", &registry.url]);
    let is_moved = || registry.status().0.contains(&format!("\n{slot:<16} {} ", announced[1]));
    let waits = thread::scope(|scope| {
        let moved = scope.spawn(|| eventually("it has moved", is_moved));
        let mut waits = Vec::new();
        while !moved.is_finished() {
            let began = Instant::now();
            assert_eq!(client.must(&args!["SET", key, "small"]), Value::ok());
            waits.extend(Some(began.elapsed()).filter(|took| *took > Duration::from_millis(400)));
            thread::sleep(Duration::from_millis(5));
        }
        moved.join().expect("it has moved");
        waits
    });
    // The way to the new primary is slow, too.
    assert!(waits.len() <= 1, "{waits:?}");
}
