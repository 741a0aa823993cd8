//! The databases of a cluster that nobody has added as tables: commands that fail or run in database 0 instead,
//! writes that get lost while the table is added, and tables that nobody has used.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::eventually;
use std::thread;
use std::time::{Duration, Instant};

fn in_database(node: &Server, number: usize) -> Client {
    let mut client = node.client();
    client.set_timeout(Duration::from_secs(60));
    assert_eq!(client.ask(&format!("SELECT {number}")), Value::ok());
    client
}

/// The words of each line of `table list`.
fn tables(cluster: &Cluster) -> Vec<String> {
    let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    cluster.must("table list").lines().skip(1).map(words).collect()
}

fn few_slots(arguments: &[&str]) -> Options {
    Options::shards(1).with(&["--default-slot-num", "64"]).with(arguments)
}

#[test]
fn all_databases_work_at_once_through_all_nodes() {
    let cluster = Cluster::start(3, &few_slots(&[]));
    assert_eq!(cluster.nodes[0].client().ask("CONFIG GET databases").items()[1], Value::bulk("16"));
    thread::scope(|scope| {
        for (at, node) in cluster.nodes.iter().enumerate() {
            for number in 0..16 {
                scope.spawn(move || {
                    // A client that does not look at the reply to SELECT.
                    let mut commands = vec![args!["SELECT", number.to_string()]];
                    commands.extend((0..50).map(|n| args!["RPUSH", format!("list{at}"), n.to_string()]));
                    commands.extend((0..50).map(|n| args!["INCRBY", format!("sum{n}"), number.to_string()]));
                    let replies = in_database(node, 0).must_all(&commands);
                    assert!(replies.iter().all(|reply| reply.error_text().is_empty()), "{replies:?}");
                });
            }
        }
    });
    let in_order: Vec<Value> = (0..50).map(|n| Value::bulk(n.to_string())).collect();
    for (at, node) in cluster.nodes.iter().enumerate() {
        for number in 0..16 {
            let mut client = in_database(node, number);
            assert_eq!(client.ask(&format!("LRANGE list{at} 0 -1")).items(), in_order);
            let sums = client.must_all(&(0..50).map(|n| args!["GET", format!("sum{n}")]).collect::<Vec<_>>());
            assert_eq!(sums, vec![Value::bulk((3 * number).to_string()); 50]);
            assert_eq!(client.ask("KEYS *").items().len(), 53);
        }
        assert_eq!(node.client().ask("SELECT 16").error_text(), "ERR DB index is out of range");
    }
    assert_eq!(cluster.nodes[1].client().ask("FLUSHALL"), Value::ok());
    assert_eq!(in_database(&cluster.nodes[2], 15).ask("KEYS *").items(), []);
}

#[test]
fn a_database_costs_nothing_until_its_keys_are_used_and_is_then_like_the_first() {
    let options = few_slots(&["--cluster-layout", "single", "--cluster-consistency", "majority"]);
    let mut cluster = Cluster::start(3, &options);
    let mut client = in_database(&cluster.nodes[1], 9);
    for line in ["PING", "INFO", "CLIENT SETNAME idle", "CLIENT LIST", "PUBLISH news hello", "PUBSUB NUMPAT"]
    {
        assert_eq!(client.ask(line).error_text(), "", "{line}");
    }
    assert_eq!(client.must_all(&[args!["MULTI"], args!["PING"], args!["EXEC"]])[2].items().len(), 1);
    for (line, reply) in [("DBSIZE", "0"), ("KEYS *", "[]"), ("SCAN 0 COUNT 5", "[0, []]"), ("RANDOMKEY", "")]
    {
        assert_eq!(shown(&client.ask(line)), reply, "{line}");
    }
    assert_eq!(client.ask("SCAN 0 COUNT").error_text(), "ERR syntax error");
    assert_eq!(tables(&cluster), ["0 3 majority 64 single"]);
    cluster.must("table add table9");
    assert_eq!(client.ask("SET k kept"), Value::ok());
    assert!(cluster.nodes.iter().all(|node| in_database(node, 9).ask("DBSIZE") == Value::Int(1)));
    assert_eq!(tables(&cluster)[2], "9 table9_ 3 majority no 64 single");
    assert!(cluster.must("events").contains("clients have begun to use database 9 as table9_"));

    let primary = cluster.first_primary();
    cluster.nodes[primary].kill9();
    // One database has to fail over, and the other is first used while its primary is dead.
    let node = &cluster.nodes[(primary + 1) % 3];
    eventually("it is written", || in_database(node, 4).ask("SET k later") == Value::ok());
    eventually("it is read", || in_database(node, 9).ask("GET k") == Value::bulk("kept"));
    cluster.nodes[primary].restart();
    let mut client = in_database(&cluster.nodes[primary], 4);
    eventually("the node has learned of the table", || {
        let reply = client.ask("GET k");
        assert!(!reply.is_nil());
        reply == Value::bulk("later")
    });
}

/// Commands that are the first in a database, and their last reply. `NEW` stands for the database's number, and
/// the key `k` is in database 0.
const FIRST_USES: &[(&[&str], &str)] = &[
    (&["MOVE k NEW", "SELECT NEW", "GET k"], "v"),
    (&["COPY k copy DB NEW", "SELECT NEW", "GET copy"], "v"),
    (&["MULTI", "SELECT NEW", "SET k new", "SET other new", "EXEC", "MGET k other"], "[new, new]"),
    (&["MULTI", "MOVE k NEW", "EXEC"], "[1]"),
    (&["EVAL redis.call('select',NEW);redis.call('set',KEYS[1],'new') 1 k", "SELECT NEW", "GET k"], "new"),
    (&["EVAL return(redis.call('move',KEYS[1],NEW)) 1 k", "SELECT NEW", "GET k"], "v"),
    (&["SELECT NEW", "EVAL return(redis.call('incr','unnamed')) 0"], "1"),
    (&["SELECT NEW", "WATCH k", "MULTI", "INCR k", "EXEC"], "[1]"),
    (&["SELECT NEW", "MSET a 1 b 2 c 3", "MGET c b a"], "[3, 2, 1]"),
    (&["SELECT NEW", "DBSIZE"], "0"),
    (&["SELECT NEW", "KEYS *"], "[]"),
    (&["SELECT NEW", "FLUSHDB", "SELECT 0", "GET k"], "v"),
    (&["SELECT NEW", "BLPOP k 0.01", "EXISTS k"], "0"),
];

fn shown(reply: &Value) -> String {
    match reply {
        Value::Array(items) => format!("[{}]", items.iter().map(shown).collect::<Vec<_>>().join(", ")),
        Value::Int(number) => number.to_string(),
        _ => reply.said(),
    }
}

fn any_command_may_be_the_first(layout: &str) {
    let cluster = Cluster::start(3, &few_slots(&["--cluster-layout", layout]));
    for (at, (lines, expected)) in FIRST_USES.iter().enumerate() {
        let mut client = in_database(&cluster.nodes[at % 3], 0);
        assert_eq!(client.ask("SET k v"), Value::ok());
        let replies = lines.iter().map(|line| {
            let line = line.replace("NEW", &(at + 1).to_string());
            client.must(&line.split(' ').map(|word| word.as_bytes().to_vec()).collect::<Vec<_>>())
        });
        let replies: Vec<Value> = replies.collect();
        assert!(replies.iter().all(|reply| reply.error_text().is_empty()), "{lines:?}: {replies:?}");
        assert_eq!(shown(replies.last().unwrap()), *expected, "{lines:?}");
    }
    let mut large = args!["RPUSH", "long"];
    large.extend((0..20_000).map(|n| n.to_string().into_bytes()));
    assert_eq!(in_database(&cluster.nodes[0], 15).must(&large), Value::Int(20_000));
    assert_eq!(cluster.nodes[0].client().ask("KEYS *").items(), [Value::bulk("k")]);
}

#[test]
fn any_command_may_be_the_first_with_spread_slots() {
    any_command_may_be_the_first("spread");
}

#[test]
fn any_command_may_be_the_first_with_one_primary() {
    any_command_may_be_the_first("single");
}

#[test]
fn a_removed_table_comes_back_empty() {
    let cluster = Cluster::start(3, &few_slots(&[]));
    let mut client = in_database(&cluster.nodes[0], 1);
    assert_eq!(client.ask("MSET a 1 b 2 c 3 d 4"), Value::ok());
    cluster.must("table remove table1 --yes");
    assert_eq!(tables(&cluster).len(), 1);
    assert_eq!(client.ask("EXISTS a b c d"), Value::Int(0));
    assert_eq!(client.ask("INCR a"), Value::Int(1));
}

#[test]
fn without_the_registry_commands_in_a_new_database_fail_and_run_nowhere() {
    let mut cluster = Cluster::start(3, &few_slots(&["--cluster-copies", "1"]));
    let mut client = in_database(&cluster.nodes[0], 0);
    cluster.nodes[1..].iter_mut().for_each(Server::kill9);
    let mut commands = vec![args!["SELECT", "2"]];
    commands.extend((0..100).map(|n| args!["SET", format!("key{n}"), "v"]));
    let replies = client.must_all(&commands);
    assert_eq!(replies[0], Value::ok());
    for reply in &replies[1..] {
        assert!(reply.error_text().starts_with("CLUSTERDOWN database 2 has no table yet"), "{reply:?}");
    }
    let (mut counter, began) = (in_database(&cluster.nodes[0], 3), Instant::now());
    let counts = counter.must_all(&vec![args!["DBSIZE"]; 50]);
    assert!(counts.iter().all(|reply| reply.error_text().starts_with("CLUSTERDOWN")), "{counts:?}");
    assert!(began.elapsed() < Duration::from_secs(30), "each has waited by itself");
    cluster.nodes[1..].iter_mut().for_each(Server::restart);
    cluster.await_served();
    eventually("it gets its table", || client.ask("SET key1 v") == Value::ok());
    assert_eq!(client.ask("KEYS *").items(), [Value::bulk("key1")]);
    assert_eq!(cluster.nodes[0].client().ask("KEYS *").items(), []);
}

#[test]
fn counting_the_keys_of_an_unused_database_is_paused_and_monitored_like_any_command() {
    let cluster = Cluster::start(3, &few_slots(&[]));
    let (mut monitor, mut client) = (cluster.nodes[0].client(), in_database(&cluster.nodes[0], 9));
    assert_eq!(monitor.ask("MONITOR"), Value::ok());
    let began = Instant::now();
    assert_eq!(cluster.nodes[0].client().ask("CLIENT PAUSE 1000 ALL"), Value::ok());
    assert_eq!(client.ask("DBSIZE"), Value::Int(0));
    assert!(began.elapsed() > Duration::from_millis(900));
    eventually("MONITOR shows it", || monitor.read().expect("there is a line").said().contains("DBSIZE"));
}

#[test]
#[ignore = "slow: make test-long"]
fn a_stopped_node_that_blocks_the_number_of_a_removed_table_is_named_with_the_cure() {
    let mut cluster = Cluster::start(1, &few_slots(&["--cluster-copies", "1"]));
    cluster.nodes.push(Server::start(cluster.nodes[0].options.clone()));
    cluster.await_served();
    cluster.must("table add bank --copies 1");
    let address = cluster.nodes[1].address();
    cluster.must(&format!("drain {address} --yes --wait"));
    cluster.nodes[1].kill9();
    cluster.must("table remove bank --yes");
    let cure =
        format!("blocks the number 1: if it is down, start it or run `haypile cluster replace {address}`");
    let said = in_database(&cluster.nodes[0], 1).ask("SET a 1").said();
    assert!(said.contains(&cure), "{said}");
    eventually("status says so", || cluster.tool("status").0.contains(&cure));
    cluster.must(&format!("replace {address} --yes"));
    eventually("the number is free", || in_database(&cluster.nodes[0], 1).ask("SET a 1") == Value::ok());
}
