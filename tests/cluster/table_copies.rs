//! `table set --copies` and `--consistency`: no write is lost on the way, a table is not called `majority` before it is,
//! surplus copies are deleted, and the nodes' old flags undo nothing.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::{eventually, info};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{panic, thread};

fn options() -> Options {
    Options::shards(1).with(&["--default-slot-num", "30"])
}

/// Repeats the command until it says that the table has its settings.
fn set(cluster: &Cluster, arguments: &str) {
    eventually(arguments, || {
        let (said, has_succeeded) = cluster.tool(&format!("table set {arguments}"));
        assert!(!said.starts_with("error"), "{said}");
        has_succeeded && said.contains("copies, and is")
    });
}

fn client(node: &Server, table: u32) -> Client {
    let mut client = node.client();
    assert_eq!(client.ask(&format!("SELECT {table}")), Value::ok());
    client
}

/// Writes keys during `work`, until the connection ends. Returns those that were acknowledged.
fn written_during(mut client: Client, work: impl FnOnce()) -> Vec<String> {
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let keys = (0..).map(|at| format!("key{at}")).take_while(|_| !is_over.load(Ordering::Relaxed));
            let replies = keys.map_while(|key| Some((client.call(&args!["SET", key, "1"]).ok()?, key)));
            replies.filter(|(reply, _)| *reply == Value::ok()).map(|(_, key)| key).collect()
        });
        let done = panic::catch_unwind(panic::AssertUnwindSafe(work));
        is_over.store(true, Ordering::Relaxed);
        done.unwrap_or_else(|failure| panic::resume_unwind(failure));
        writer.join().expect("it ends")
    })
}

fn assert_has(node: &Server, table: u32, keys: &[String]) {
    let mut all = Value::ok();
    eventually("it is served", || {
        all = client(node, table).ask("KEYS *");
        all.error_text().is_empty()
    });
    let all: std::collections::BTreeSet<String> = all.items().iter().map(Value::said).collect();
    assert!(!keys.is_empty());
    assert_eq!(keys.iter().find(|key| !all.contains(*key)), None);
}

/// Whether the primary of a single table 0 acknowledges a write, within its lease, while so many others are stopped.
fn acknowledges_without(cluster: &Cluster, stopped: usize) -> bool {
    cluster.await_served();
    let primary = &cluster.nodes[cluster.first_primary()];
    let write = args!["SET", "probe", "1"];
    eventually("it takes writes", || primary.client().call(&write).is_ok_and(|reply| reply == Value::ok()));
    let mut client = primary.client();
    client.set_timeout(Duration::from_millis(700));
    let others = || cluster.nodes.iter().filter(|node| node.port() != primary.port()).take(stopped);
    others().for_each(|node| node.signal("STOP"));
    let reply = client.call(&write);
    others().for_each(|node| node.signal("CONT"));
    reply.is_ok_and(|reply| reply == Value::ok())
}

fn restart_all(cluster: &mut Cluster) {
    cluster.nodes.iter_mut().for_each(Server::kill9);
    cluster.nodes.iter_mut().for_each(Server::restart);
}

#[test]
fn the_first_table_becomes_majority_whatever_the_flags_say() {
    let mut cluster = Cluster::start(3, &options().with(&["--cluster-layout", "single"]));
    eventually("it is async", || acknowledges_without(&cluster, 2));
    set(&cluster, "0 --consistency majority");
    assert!(!acknowledges_without(&cluster, 2));
    restart_all(&mut cluster);
    assert!(!acknowledges_without(&cluster, 2));
    let joined = Server::start(cluster.nodes[0].options.clone());
    eventually("a node with the old flags joins", || {
        joined.client().ask("CONFIG GET cluster-consistency").items()[1].said() == "majority"
    });
    eventually("a new database is like the first", || client(&joined, 5).ask("SET a 1") == Value::ok());
    assert_eq!(cluster.must("table list").matches("3  majority").count(), 2);
}

#[test]
fn the_first_table_becomes_async_whatever_the_flags_say() {
    let flags = ["--cluster-layout", "single", "--cluster-consistency", "majority"];
    let mut cluster = Cluster::start(3, &options().with(&flags));
    assert!(cluster.tool("table set 0 --copies 4 --consistency async").0.contains("4 copies need 5 nodes"));
    assert!(!acknowledges_without(&cluster, 2));
    set(&cluster, "0 --consistency async");
    eventually("it is async", || acknowledges_without(&cluster, 2));
    restart_all(&mut cluster);
    eventually("it is still async", || acknowledges_without(&cluster, 2));
}

#[test]
fn a_new_table_that_can_lose_more_than_the_first_is_warned_of() {
    let cluster = Cluster::start(3, &options().with(&["--cluster-consistency", "majority"]));
    let said = cluster.must("table add orders");
    let (_, advice) = said.split_once("haypile cluster table set ").expect(&said);
    set(&cluster, advice.trim_end());
    assert!(cluster.tool("status").0.contains("orders (3 copies, majority)"));
    assert_eq!(cluster.must("table add bank --consistency majority"), "table 2: SELECT 2 opens it\n");
    assert_eq!(cluster.must("table add scratch --copies 1"), "table 3: SELECT 3 opens it\n");
    set(&cluster, "0 --consistency async");
    assert_eq!(cluster.must("table add cache"), "table 4: SELECT 4 opens it\n");
}

#[test]
fn a_table_is_called_majority_when_it_survives_the_loss_of_a_node() {
    let mut cluster = Cluster::start(3, &options());
    cluster.must("table add orders --copies 1");
    let keys = written_during(client(&cluster.nodes[0], 1), || {
        thread::scope(|scope| {
            scope.spawn(|| set(&cluster, "orders --copies 3 --consistency majority"));
            let mut status = String::new();
            eventually("it says so", || {
                status = cluster.tool("status").0;
                status.contains("orders (3 copies, majority)")
            });
            let ranges: Vec<&str> = status.lines().filter(|line| line.starts_with("1:")).collect();
            let has_all = |line: &&str| line.matches("127.0.0.1").count() == 3;
            assert!(!ranges.is_empty() && ranges.iter().all(has_all), "{status}");
        });
        cluster.nodes[0].kill9();
    });
    assert_has(&cluster.nodes[1], 1, &keys);
}

#[test]
fn copies_are_deleted_evenly_while_clients_write() {
    let cluster = Cluster::start(3, &options().with(&["--cluster-consistency", "majority"]));
    let keys = written_during(cluster.nodes[0].client(), || {
        for copies in [2, 1] {
            set(&cluster, &format!("0 --copies {copies}"));
            let (status, columns) = (cluster.tool("status").0, format!(" 10 {:>7}\n", 10 * (copies - 1)));
            assert_eq!(status.matches(&columns).count(), 3, "{status}");
        }
    });
    for node in &cluster.nodes {
        eventually("no replica is left", || info(node, "connected_slaves") == "0");
    }
    assert_has(&cluster.nodes[1], 0, &keys);
}

#[test]
fn more_copies_need_a_larger_majority() {
    let flags = ["--cluster-layout", "single", "--cluster-consistency", "majority"];
    let cluster = Cluster::start(5, &options().with(&flags));
    let keys = written_during(cluster.nodes[0].client(), || set(&cluster, "0 --copies 5"));
    assert!(!acknowledges_without(&cluster, 3));
    eventually("three of five suffice", || acknowledges_without(&cluster, 2));
    set(&cluster, "0 --copies 3");
    assert!(!acknowledges_without(&cluster, 4));
    assert_has(&cluster.nodes[1], 0, &keys);
}

#[test]
fn two_copies_that_are_left_and_their_witness_are_in_three_racks() {
    let in_rack = |options: &Options, rack: &str| options.clone().with(&["--cluster-rack", rack]);
    let plain = options().with(&["--cluster-copies", "1"]);
    let mut cluster = Cluster::start(1, &in_rack(&plain, "a"));
    let joining = plain.with(&["--cluster", &cluster.url]);
    cluster.nodes.extend(["a", "b", "b"].map(|rack| Server::start(in_rack(&joining, rack))));
    let says = |cluster: &Cluster, text: &str| eventually(text, || cluster.tool("status").0.contains(text));
    cluster.await_served();
    cluster.must("table add early --copies 3");
    eventually("two racks are too few", || {
        cluster.must("table set early --copies 2").contains("but no rack")
    });

    cluster.nodes.push(Server::start(in_rack(&joining, "c")));
    says(&cluster, "for table 1, 1 node or 1 rack may fail");
    cluster.must("table add bank --copies 3");
    set(&cluster, "bank --copies 2");
    says(&cluster, "for table 2, 1 node or 1 rack may fail");
}
