//! Flushes, and changes of users, parameters and tables, are logged with their author and are among the events: once,
//! without passwords, and also after a flood.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::eventually;

const RECORDED: [&str; 8] = [
    "has sent FLUSHALL",
    "has sent FLUSHDB for database 0",
    "has sent SELECT and FLUSHDB",
    "has sent FLUSHDB for database 0 in a script",
    "has run ACL SETUSER bob?[2J",
    "has run ACL DELUSER carl",
    "has run CONFIG SET timeout \"900\", etcd-password",
    "has run CONFIG SET notify-keyspace-events \"Eg\"",
];

fn must(client: &mut Client, line: &str) {
    assert_eq!(client.ask(line).error_text(), "", "{line}");
}

fn log(node: &Server) -> String {
    std::fs::read_to_string(node.log_path()).expect("it has a log")
}

/// Does what `RECORDED` says, and some things that are refused. Returns the client's address.
fn act_as_ann(node: &Server) -> String {
    let mut client = node.client();
    for line in [
        "ACL SETUSER ann on >hunter2 ~* &* +@all -shutdown",
        "AUTH ann hunter2",
        "FLUSHALL",
        "FLUSHDB ASYNC",
        "MULTI",
        "FLUSHALL",
        "DISCARD",
        "MULTI",
        "SELECT 0",
        "FLUSHDB",
        "EXEC",
        "EVAL redis.call('flushdb') 0",
        "ACL SETUSER bob\x1b[2J >hunter2",
        "ACL DELUSER carl",
        "CONFIG SET timeout 900 etcd-password hunter2",
        "CONFIG SET notify-keyspace-events Eg",
    ] {
        must(&mut client, line);
    }
    for line in ["FLUSHALL NEVER", "ACL SETUSER dora hunter2", "CONFIG SET timeout hunter2"] {
        assert_ne!(client.ask(line).error_text(), "", "{line}");
    }
    client.tcp().local_addr().expect("it is connected").to_string()
}

#[track_caller]
fn assert_recorded(text: &str, author: &str) {
    let lines: Vec<&str> = text.lines().filter(|line| line.contains(author)).collect();
    assert_eq!(lines.len(), RECORDED.len(), "{text}");
    assert!(RECORDED.iter().all(|what| lines.iter().any(|line| line.contains(what))), "{text}");
    assert!(!text.contains("hunter2"), "{text}");
}

#[test]
fn a_single_node_logs_who_has_changed_what() {
    let node = Server::start(Options::shards(2));
    let address = act_as_ann(&node);
    assert_recorded(&log(&node), &format!("user=\"ann\" client=\"{address}\""));
}

#[test]
fn the_events_say_who_has_changed_what_even_after_a_flood() {
    let cluster = Cluster::three(&["--cluster-layout", "single", "--default-slot-num", "16"]);
    let node = &cluster.nodes[(cluster.first_primary() + 1) % 3];
    let address = act_as_ann(node);
    cluster.must("config set slowlog-max-len 9");
    cluster.must("table add orders --user ann -a hunter2");
    let mut client = node.client();
    for at in 0..300 {
        client.must_all(&[args!["FLUSHDB"], args!["CONFIG", "SET", "timeout", (1000 + at).to_string()]]);
    }
    let mut events = String::new();
    eventually("the last ones are there", || {
        events = cluster.tool("events").0;
        ["timeout \"1299\"", "in a script", "has added table 1"].iter().all(|last| events.contains(last))
    });
    assert_recorded(&events, &format!("ann at {address}"));
    assert!(events.contains("as ann") && events.contains("has added table 1, orders"), "{events}");
    assert!(events.matches(" at 127.0.0.1").count() > 50 && events.lines().count() < 100, "{events}");
    assert_eq!(log(node).matches("audit: has run CONFIG SET timeout").count(), 301);
    assert!(
        cluster
            .nodes
            .iter()
            .any(|node| log(node).contains("has set slowlog_max_len to \"9\" for the cluster"))
    );
    eventually("nodes log the new table", || log(node).contains("audit: has added table 1, orders"));
}
