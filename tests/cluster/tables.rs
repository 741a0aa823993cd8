//! Tables of a cluster: each with its own copies, consistency and password.

use haypile_tests::args;
use haypile_tests::harness::{Client, Server, Value, haypile_binary};
use haypile_tests::nodes::eventually;
use haypile_tests::nodes::registry::{Registry, etcd_and_three};
use std::io::Write;
use std::process::{Command, Stdio};
use std::time::Duration;

/// What `haypile cluster table` prints, and whether it has succeeded. `input`: what it reads.
fn table(registry: &Registry, words: &str, input: &str) -> (String, bool) {
    let mut command = Command::new(haypile_binary());
    command.args(["cluster", "table"]).args(words.split(' ')).arg(&registry.url);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("it runs");
    child.stdin.take().expect("piped").write_all(input.as_bytes()).expect("it reads, or has ended");
    let output = child.wait_with_output().expect("it ends");
    let text = [output.stdout, output.stderr].map(|text| String::from_utf8(text).expect("text")).concat();
    (text, output.status.success())
}

fn in_table(node: &Server, number: u32) -> Client {
    let mut client = node.client();
    client.set_timeout(Duration::from_secs(20));
    assert_eq!(client.ask(&format!("SELECT {number}")), Value::ok());
    client
}

fn write(node: &Server, number: u32, value: &str) {
    let mut client = in_table(node, number);
    for n in 0..200 {
        let set = args!["SET", format!("key{n}"), value];
        eventually("it is written", || match client.call(&set) {
            Ok(reply) => reply == Value::ok(),
            // A cluster disconnects those whose writes it cannot confirm.
            Err(_) => {
                client = in_table(node, number);
                false
            }
        });
    }
}

/// Asserts that all keys have this value.
fn has(node: &Server, number: u32, value: &str) {
    let mut client = in_table(node, number);
    for n in 0..200 {
        assert_eq!(client.must(&args!["GET", format!("key{n}")]), Value::bulk(value), "key{n} of {number}");
    }
}

#[test]
fn tables_are_apart_and_have_their_own_copies() {
    let Some((_dir, registry, mut nodes)) = etcd_and_three(&[]) else { return };
    let add = table(&registry, "add orders --consistency majority --ask-password", "secret\n");
    assert_eq!(add, ("table 1: SELECT 1 opens it\n".into(), true));
    assert_eq!(table(&registry, "add cache --copies 1", ""), ("table 2: SELECT 2 opens it\n".into(), true));
    for (words, why) in [
        ("add orders", "there is a table orders"),
        ("add or/ders", "a name has letters"),
        ("add default", "every node has a user default"),
        ("add many --copies 4", "4 copies need 5 nodes, and 3 are there"),
        ("remove others --yes", "there is no table"),
    ] {
        let (text, done) = table(&registry, words, "");
        assert!(!done && text.contains(why), "{words}: {text}");
    }
    let (text, _) = table(&registry, "list", "");
    let lines: Vec<Vec<&str>> = text.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(
        lines[1..],
        [
            vec!["0", "3", "async", "1024", "spread"],
            vec!["1", "orders", "3", "majority", "yes", "1024", "spread"],
            vec!["2", "cache", "1", "async", "no", "1024", "spread"],
        ]
    );
    for (number, value) in [(0, "first"), (1, "order"), (2, "cached")] {
        write(&nodes[number as usize], number, value);
    }
    for node in &nodes {
        for (number, value) in [(0, "first"), (1, "order"), (2, "cached")] {
            has(node, number, value);
            assert!(in_table(node, number).ask("DBSIZE").int() >= Some(200));
        }
        assert!(node.client().ask("SELECT 16").error_text().starts_with("ERR DB index is out of range"));
        let moved = in_table(node, 0).ask("MOVE key1 2");
        assert_eq!(moved, Value::Int(0));
        assert!(in_table(node, 0).ask("SWAPDB 0 1").error_text().starts_with("ERR "));
    }
    let (status, code) = registry.status();
    assert!(
        code == Some(0) && status.contains("table 1, orders (3 copies, majority): all 1024 slots"),
        "{status}"
    );

    // With three copies a table survives any node. What has one copy waits for its node.
    nodes[0].kill9();
    write(&nodes[1], 1, "later");
    has(&nodes[2], 1, "later");
    let mut client = in_table(&nodes[1], 2);
    // At once: each that is gone is looked for for seconds.
    let get: Vec<_> = (0..40).map(|n| args!["GET", format!("key{n}")]).collect();
    let answers = client.must_all(&get).into_iter();
    let (there, gone): (Vec<_>, Vec<_>) = answers.partition(|reply| reply.error_text().is_empty());
    assert!(there.iter().all(|reply| *reply == Value::bulk("cached")) && !there.is_empty());
    assert!(!gone.is_empty() && gone.iter().all(|reply| reply.error_text().starts_with("CLUSTERDOWN")));
    nodes[0].restart();
    eventually("its only copies are back", || registry.status().1 == Some(0));
    eventually("it serves them", || {
        client.must_all(&get).iter().all(|reply| *reply == Value::bulk("cached"))
    });
    for node in &nodes {
        has(node, 2, "cached");
        has(node, 1, "later");
    }
}

#[test]
fn a_client_with_the_password_of_a_table_uses_only_that_table() {
    let Some((_dir, registry, nodes)) = etcd_and_three(&[]) else { return };
    assert!(table(&registry, "add orders --copies 1 --ask-password", "secret\n").1);
    write(&nodes[0], 0, "first");
    write(&nodes[1], 1, "order");
    for node in &nodes {
        let mut client = node.client();
        assert!(client.ask("AUTH orders wrong").error_text().starts_with("WRONGPASS"));
        assert_eq!(client.ask("AUTH orders secret"), Value::ok());
        assert_eq!(client.ask("GET key7"), Value::bulk("order"));
        assert_eq!(
            client.must(&args!["EVAL", "return redis.call('GET', KEYS[1])", "1", "key7"]),
            Value::bulk("order")
        );
        for call in [
            "SELECT 0",
            "MOVE key7 0",
            "COPY key7 key8 DB 0",
            "FLUSHALL",
            "SWAPDB 0 1",
            "CONFIG GET *",
            "CLIENT TRACKING ON BCAST",
        ] {
            assert!(client.ask(call).error_text().starts_with("NOPERM"), "{call}");
        }
        let leave = args!["EVAL", "redis.call('SELECT', 0) return redis.call('GET', KEYS[1])", "1", "key7"];
        assert!(!client.must(&leave).error_text().is_empty());
        assert_eq!(client.ask("GET key7"), Value::bulk("order"), "it is where it was");
    }
    // Another password ends the connections of those who had the old one.
    let mut client = nodes[0].client();
    assert_eq!(client.ask("AUTH orders secret"), Value::ok());
    assert!(table(&registry, "set orders --rename sales --ask-password", "other\n").1);
    eventually("it is disconnected", || client.call(&args!["GET", "key7"]).is_err());
    eventually("others know it, too", || nodes[2].client().ask("AUTH sales other") == Value::ok());
    // An emptied table, and a removed one, leave the others.
    let mut client = nodes[2].client();
    assert_eq!((client.ask("AUTH sales other"), client.ask("FLUSHDB")), (Value::ok(), Value::ok()));
    assert_eq!(client.ask("DBSIZE"), Value::Int(0));
    write(&nodes[1], 1, "again");
    assert!(!table(&registry, "remove sales", "no\n").1);
    has(&nodes[0], 1, "again");
    assert!(nodes[0].client().ask("PKCLUSTER INFO TABLE").said().contains("table_id: 1"));
    assert!(table(&registry, "remove sales --yes", "").1);
    let is_gone = |node: &Server| !node.client().ask("PKCLUSTER INFO TABLE").said().contains("table_id: 1");
    eventually("no node has it", || nodes.iter().all(is_gone));
    assert!(table(&registry, "add new", "").1);
    assert_eq!(in_table(&nodes[0], 1).ask("DBSIZE"), Value::Int(0), "nothing is left of the old one");
    has(&nodes[2], 0, "first");
    write(&nodes[0], 1, "new");
    assert_eq!(nodes[1].client().ask("FLUSHALL"), Value::ok());
    assert_eq!(in_table(&nodes[0], 1).ask("DBSIZE"), Value::Int(0), "it is about all tables");
}

/// Two commits of clusters knew no tables. What such a node writes into the registry is written here.
#[test]
fn a_node_that_knows_only_one_table_takes_no_part() {
    let Some((_dir, registry, mut nodes)) = etcd_and_three(&[]) else { return };
    assert!(table(&registry, "add orders --consistency majority", "").1);
    write(&nodes[0], 1, "order");

    registry.set_entry("nodes/old", "{\"address\":\"127.0.0.1:1\",\"start\":\"boot\"}");
    eventually("the status says why", || {
        registry.status().0.contains("127.0.0.1:1 has an earlier version, which knows only one table")
    });
    let (said, done) = table(&registry, "remove orders --yes", "");
    assert!(!done && said.contains("127.0.0.1:1 has an earlier version"), "{said}");
    let said = in_table(&nodes[0], 2).ask("SET key value").error_text();
    assert!(
        said.starts_with("ERR database 2 ") && said.contains("127.0.0.1:1 has an earlier version"),
        "{said}"
    );
    registry.set_entry("leader", "old");
    let mut map: serde_json::Value = serde_json::from_str(&registry.entry("map/0")).expect("it is JSON");
    let fields = map.as_object_mut().expect("it has fields");
    assert!(fields.remove("tables").is_some());
    fields["epoch"] = (fields["epoch"].as_u64().expect("a number") + 1).into();
    registry.set_entry("map/0", &map.to_string());
    eventually("the map has the table again", || registry.entry("map/0").contains("orders"));
    nodes[2].kill9();
    write(&nodes[0], 0, "later");
    has(&nodes[1], 1, "order");
    assert_ne!(registry.entry("leader"), "old");
}

#[test]
fn a_node_that_has_just_lost_its_directory_counts_once() {
    let Some((_dir, registry, mut nodes)) = etcd_and_three(&[]) else { return };
    write(&nodes[0], 0, "before");
    nodes[2].kill9();
    std::fs::remove_dir_all(nodes[2].data_dir()).expect("it is there");
    nodes[2].restart();
    // It registers meanwhile.
    for _ in 0..20 {
        let (said, _) = table(&registry, "add wide --copies 5", "");
        assert!(said.contains("5 copies need 5 nodes") && !said.contains("4 are there"), "{said}");
        std::thread::sleep(Duration::from_millis(50));
    }
}
