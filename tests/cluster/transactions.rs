//! Transactions, scripts and WAIT through a node that is not the primary of their keys.
//!
//! The faults looked for: a command is refused although one node has its keys; EXEC runs although a watched
//! key has changed, has moved or is no longer watched; a user gains rights at the other node; links are left
//! behind; WAIT counts replicas that lack the writes.

use crate::distributed::all_primaries;
use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value, raise_open_files, render};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::eventually;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

/// A cluster whose first table has one primary, with the indexes of that node and of another one.
fn single() -> (Cluster, usize, usize) {
    let cluster = Cluster::three(&["--cluster-layout", "single"]);
    let primary = cluster.first_primary();
    (cluster, primary, (primary + 1) % 3)
}

fn ok(client: &mut Client, line: &str) {
    assert_eq!(client.ask(line), Value::ok(), "{line}");
}

/// Queues these commands, and returns the reply to EXEC.
fn exec(client: &mut Client, commands: &[&str]) -> Value {
    ok(client, "MULTI");
    for line in commands {
        assert_eq!(client.ask(line).said(), "QUEUED", "{line}");
    }
    client.ask("EXEC")
}

fn array<const COUNT: usize>(items: [Value; COUNT]) -> Value {
    Value::Array(items.into())
}

fn bulks<const COUNT: usize>(texts: [&str; COUNT]) -> Value {
    array(texts.map(Value::bulk))
}

/// How many connections to this node have last sent this command.
fn last_sent(node: &Server, command: &str) -> usize {
    node.client().ask("CLIENT LIST").said().matches(&format!(" cmd={command} ")).count()
}

fn watches_hold(client: &mut Client, other: &mut Client) {
    ok(client, "WATCH k");
    assert_eq!(exec(client, &["SET k 1"]), array([Value::ok()]));
    for (before, changed) in [("WATCH k", "k"), ("WATCH a b", "b"), ("WATCH a", "k")] {
        ok(client, "WATCH k");
        ok(client, before);
        ok(other, &format!("SET {changed} 2"));
        assert_eq!(exec(client, &["SET k 3", "CLIENT SETNAME ran"]), Value::NilArray, "{before}");
    }
    assert!(client.ask("CLIENT GETNAME").is_nil());
    for end in [&["UNWATCH"][..], &["MULTI", "DISCARD"], &["RESET"], &["MULTI", "NOSUCH", "EXEC"]] {
        ok(client, "WATCH k");
        end.iter().for_each(|line| drop(client.ask(line)));
        ok(other, "SET k 4");
        ok(client, "WATCH a");
        assert_eq!(exec(client, &["GET k"]), bulks(["4"]), "{end:?}");
    }
    ok(client, "WATCH k");
    ok(other, "FLUSHDB");
    assert_eq!(exec(client, &[]), Value::NilArray);
}

fn commands_without_keys_work(client: &mut Client, subscriber: &mut Client) {
    let lines =
        ["SET k 1", "PING", "ECHO e", "PUBLISH news m", "DBSIZE", "KEYS *", "SCAN 0", "CLIENT SETNAME n"];
    let said = [Value::ok(), Value::Simple("PONG".into()), Value::bulk("e"), Value::Int(1), Value::Int(1)];
    let listed = [bulks(["k"]), array([Value::bulk("0"), bulks(["k"])]), Value::ok()];
    assert_eq!(exec(client, &lines).items(), [&said[..], &listed].concat());
    assert_eq!(subscriber.read().expect("a message"), bulks(["message", "news", "m"]));
    assert_eq!(client.ask("CLIENT GETNAME"), Value::bulk("n"));
    assert_eq!(exec(client, &["INCR k", "TIME"]).items()[1].items().len(), 2);
    assert_eq!(exec(client, &["SCANX string a"]), array([array([Value::bulk(""), bulks(["k"])])]));
    assert_eq!(exec(client, &["FLUSHDB", "SET p:1 v", "RANDOMKEY"]).items()[2], Value::bulk("p:1"));
    assert_eq!(exec(client, &["SET p:2 v", "PKPATTERNMATCHDEL p:2 string"]).items()[1], Value::Int(1));
    assert_eq!(client.ask("PKPATTERNMATCHDEL p:* string"), Value::Int(1));
    assert_eq!(client.ask("DBSIZE"), Value::Int(0));
}

fn keys_need_not_be_named(client: &mut Client) {
    const COUNTS: &str = "redis.call('incr', 'x') redis.call('incr', 'y') return #redis.call('keys', '*')";
    assert_eq!(client.must(&args!["EVAL", COUNTS, "0"]), Value::Int(2));
    assert_eq!(client.must(&args!["EVAL", COUNTS, "1", "z"]), Value::Int(2));
    let sha = client.must(&args!["SCRIPT", "LOAD", COUNTS]).said();
    assert_eq!(exec(client, &[&format!("EVALSHA {sha} 0")]), array([Value::Int(2)]));
    let library = "#!lua name=l\nredis.register_function('f', function() return redis.call('get', 'x') end)";
    assert_eq!(client.must(&args!["FUNCTION", "LOAD", "REPLACE", library]), Value::bulk("l"));
    assert_eq!(client.ask("FCALL f 0"), Value::bulk("3"));
    ok(client, "WATCH x");
    assert_eq!(exec(client, &["INCR x", "FCALL f 0"]), array([Value::Int(4), Value::bulk("4")]));
    let page = client.must(&args!["EVAL", "return redis.call('scanx', 'string', 'a')", "0"]);
    assert_eq!(page, array([Value::bulk(""), bulks(["x", "y"])]));
    assert_eq!(client.ask("RPUSH l x y"), Value::Int(2));
    assert_eq!(client.ask("SORT l BY * GET *"), bulks(["3", "4"]));
    assert_eq!(exec(client, &["SORT l BY * STORE s", "LPOP s"]), array([Value::Int(2), Value::bulk("y")]));
    assert_eq!(client.ask("BLPOP none s 0"), bulks(["s", "x"]));
    ok(client, "FLUSHDB");
}

#[test]
fn what_works_on_one_node_works_through_each_node_of_a_table_with_one_primary() {
    let (cluster, ..) = single();
    // It has several primaries, and must not get in the way.
    cluster.must("table add other");
    cluster.await_served();
    for (at, node) in cluster.nodes.iter().enumerate() {
        let (mut client, next) = (node.client(), &cluster.nodes[(at + 1) % 3]);
        let mut subscriber = next.client();
        subscriber.ask("SUBSCRIBE news");
        watches_hold(&mut client, &mut next.client());
        commands_without_keys_work(&mut client, &mut subscriber);
        keys_need_not_be_named(&mut client);
        subscriber.ask("UNSUBSCRIBE");
        assert_eq!(client.ask("MOVE k 16").error_text(), "ERR DB index is out of range");

        eventually("it knows the table", || client.ask("SELECT 1") == Value::ok());
        ok(&mut client, "SET k other");
        assert_eq!(exec(&mut client, &["SELECT 0", "INCR k", "DEL k"]).items()[1], Value::Int(1));
        assert!(client.ask("GET k").is_nil(), "the table stays selected");
        assert_eq!(exec(&mut client, &["SELECT 1", "GET k"]).items()[1], Value::bulk("other"));
        let many: Vec<String> = (0..20).map(|n| format!("key{n}")).collect();
        ok(&mut client, &format!("WATCH {}", many.join(" ")));
        assert_eq!(exec(&mut client, &["GET k"]), bulks(["other"]));
        ok(&mut client, "WATCH k");
        assert_eq!(exec(&mut client, &["GET k"]), bulks(["other"]));
    }
}

#[test]
fn rights_hold_and_waiting_is_not_slow_at_the_other_node() {
    let (cluster, primary, other) = single();
    let (primary, other) = (&cluster.nodes[primary], &cluster.nodes[other]);
    let (mut admin, mut ann) = (other.client(), other.client());
    ok(&mut admin, "ACL SETUSER ann on nopass +@all -keys ~mine");
    ok(&mut ann, "AUTH ann x");
    assert!(ann.ask("WATCH secret").error_text().starts_with("NOPERM"));
    let said = ann.ask("HAYPILE-SUBSCRIBERS h:1").error_text();
    assert!(said.starts_with("NOPERM only nodes"), "{said}");
    ok(&mut ann, "WATCH mine");
    let said = exec(&mut ann, &["SET mine 1", "EVAL return(redis.call('set','secret',1)) 0"]);
    assert!(said.items()[0] == Value::ok() && said.items()[1].error_text().contains("access"), "{said:?}");
    assert!(ann.ask("EVAL return(redis.call('keys','*')) 0").error_text().contains("keys"));
    ok(&mut ann, "MULTI");
    ann.ask("SET mine 2");
    ann.ask("GET mine");
    ok(&mut admin, "ACL SETUSER ann -set");
    let said = ann.ask("EXEC");
    assert!(said.items()[0].error_text().starts_with("NOPERM"), "{said:?}");
    assert_eq!(admin.ask("MGET mine secret"), array([Value::bulk("1"), Value::NilBulk]));

    ok(&mut admin, "CONFIG SET slowlog-log-slower-than 900000 latency-monitor-threshold 900");
    ok(&mut admin, "SLOWLOG RESET");
    ok(&mut admin, "SET k 1");
    // The replicas of a new cluster may take longer to connect than the WAIT below lasts.
    let mut writer = primary.client();
    ok(&mut writer, "SET k 2");
    assert_eq!(writer.ask("WAIT 2 0"), Value::Int(2));
    assert_eq!(admin.ask("BRPOP nothing 1"), Value::NilArray);
    assert_eq!(admin.ask("WAIT 3 1000"), Value::Int(2));
    let slow = render(&admin.ask("SLOWLOG GET"));
    assert!(!slow.contains("BRPOP") && !slow.contains("WAIT"), "{slow}");
    assert_eq!(admin.ask("LATENCY HISTORY command"), array([]));

    // Only the primary learns of a script that is sent to it with EVAL.
    let known =
        primary.client().must(&args!["EVAL", "return redis.sha1hex(ARGV[1])", "0", "return 7"]).said();
    assert!(admin.ask(&format!("EVALSHA {known} 0")).error_text().starts_with("NOSCRIPT"));
    assert_eq!(primary.client().must(&args!["EVAL", "return 7", "0"]), Value::Int(7));
    assert_eq!(admin.ask(&format!("EVALSHA {known} 0")), Value::Int(7));

    let mut blocked = other.client();
    let id = blocked.ask("CLIENT ID").int().expect("an id");
    for (command, reply) in
        [(args!["BLPOP", "a", "b", "0"], Value::NilArray), (args!["WAIT", "3", "0"], Value::Int(2))]
    {
        blocked.send(&command).expect("it is connected");
        eventually("it waits at the primary", || primary.client().info("blocked_clients") == 1);
        eventually("it is unblocked", || admin.ask(&format!("CLIENT UNBLOCK {id}")) == Value::Int(1));
        assert_eq!(blocked.read().expect("it is answered"), reply);
    }
    blocked.send(&args!["EVAL", "while true do end", "0"]).expect("it is connected");
    eventually("it is killed", || admin.ask("SCRIPT KILL") == Value::ok());
    assert!(blocked.read().expect("it is answered").error_text().contains("killed"));
}

#[test]
fn links_for_watch_are_bounded_and_end_with_their_clients() {
    const MOST: usize = 1024;
    raise_open_files(4 * MOST as u32);
    let (cluster, primary, other) = single();
    let (primary, other) = (&cluster.nodes[primary], &cluster.nodes[other]);
    let mut clients: Vec<Client> = (0..MOST).map(|_| other.client()).collect();
    for some in clients.chunks_mut(32) {
        some.iter_mut().for_each(|client| client.send(&args!["WATCH", "k"]).expect("it is connected"));
        some.iter_mut().for_each(|client| assert_eq!(client.read().expect("it is answered"), Value::ok()));
    }
    assert_eq!(last_sent(primary, "watch"), MOST);
    // Further clients share a link.
    let mut late: Vec<Client> = (0..100).map(|_| other.client()).collect();
    late.iter_mut().for_each(|client| ok(client, "WATCH k"));
    assert_eq!(last_sent(primary, "watch"), MOST);
    assert_eq!(exec(&mut late[0], &["INCR k"]), array([Value::Int(1)]));
    for client in late[1..].iter_mut().chain(&mut clients[..3]) {
        assert_eq!(exec(client, &["INCR k"]), Value::NilArray);
    }
    assert_eq!(late[0].ask("GET k"), Value::bulk("1"));
    drop(clients);
    eventually("the links have ended", || last_sent(primary, "watch") == 0);
}

/// Adds 1 to a key with WATCH, again and again. Returns how often.
fn count_up(node: &Server, goes_on: &AtomicBool) -> usize {
    let (mut client, mut count) = (node.client(), 0);
    while count < 10 || goes_on.load(Ordering::Relaxed) {
        eventually("it is counted", || {
            let (watched, sum) = (client.ask("WATCH sum"), client.ask("GET sum"));
            // On a busy machine a move may take longer than a command is retried.
            if [&watched, &sum].iter().any(|said| said.error_text().starts_with("CLUSTERDOWN")) {
                ok(&mut client, "UNWATCH");
                return false;
            }
            assert_eq!((watched, sum.error_text()), (Value::ok(), String::new()));
            let set = format!("SET sum {}", sum.said().parse::<usize>().expect("a number") + 1);
            let said = exec(&mut client, &[&set, "EVAL return(redis.call('incr','runs')) 0"]);
            assert_eq!(said.error_text(), "");
            !said.is_nil()
        });
        count += 1;
        // Slots move only to a node that keeps up.
        thread::sleep(Duration::from_millis(10));
    }
    count
}

fn move_to(cluster: &Cluster, to: usize) {
    cluster.must(&format!("move 0-1023 --to {} --yes", cluster.nodes[to].address()));
    eventually("it is the primary", || cluster.first_primary() == to);
    cluster.await_served();
}

#[test]
fn exec_runs_nothing_if_the_watched_keys_have_moved_or_their_node_is_lost() {
    let (mut cluster, primary, other) = single();
    let mut clients: Vec<Client> = cluster.nodes.iter().map(Server::client).collect();
    clients.iter_mut().for_each(|client| ok(client, "WATCH k"));
    move_to(&cluster, other);
    move_to(&cluster, primary);
    clients.iter_mut().for_each(|client| assert_eq!(exec(client, &["SET k moved"]), Value::NilArray));

    ok(&mut clients[0], "MSET sum 0 runs 0");
    let moves = AtomicBool::new(true);
    let counted: usize = thread::scope(|scope| {
        let counts = cluster.nodes.iter().map(|node| scope.spawn(|| count_up(node, &moves)));
        let counts: Vec<_> = counts.collect();
        move_to(&cluster, other);
        moves.store(false, Ordering::Relaxed);
        counts.into_iter().map(|count| count.join().expect("it sees no error")).sum()
    });
    assert_eq!(clients[0].ask("MGET sum runs"), bulks([&counted.to_string(), &counted.to_string()]));
    let (primary, other) = (other, primary);

    // The link ends, and the primary stays.
    let (client, mut there) = (&mut clients[other], cluster.nodes[primary].client());
    ok(client, "WATCH k");
    let list = there.ask("CLIENT LIST").said();
    let link =
        list.lines().find(|line| line.contains(" cmd=watch ")).and_then(|line| line.split([' ', '=']).nth(1));
    assert_eq!(there.ask(&format!("CLIENT KILL ID {}", link.expect("it is listed"))), Value::Int(1));
    eventually("the link has ended", || last_sent(&cluster.nodes[primary], "watch") == 0);
    let said = exec(client, &["SET k lost"]).error_text();
    assert!(said.contains("was lost"), "{said}");

    let mut queued = cluster.nodes[other].client();
    ok(&mut queued, "MULTI");
    queued.ask("INCR once");
    ok(client, "SET written 1");
    ok(client, "WATCH k");
    cluster.nodes[primary].kill9();
    let mut probe = cluster.nodes[other].client();
    eventually("another node takes over", || probe.ask("SET probe 1") == Value::ok());
    assert_eq!(exec(client, &["SET k killed"]), Value::NilArray);
    assert!(client.ask("GET k").is_nil());
    assert_eq!(queued.ask("EXEC"), array([Value::Int(1)]), "without WATCH it runs at the new primary");
    assert!(client.ask("WAIT 1 0").error_text().contains("cannot tell who has them"));
    ok(client, "SET written 2");
    assert_eq!(client.ask("WAIT 1 0"), Value::Int(1));
}

/// With two copies on four nodes, the slots of one primary have different replicas.
#[test]
fn wait_counts_the_replicas_at_every_primary_that_has_run_writes() {
    let options = Options::shards(1).with(&["--cluster-copies", "2"]);
    let cluster = all_primaries(4, &options);
    let set: Vec<_> = (0..200).map(|n| args!["SET", format!("key{n}"), "v"]).collect();
    let mut client = cluster.nodes[0].client();
    assert!(client.must_all(&set).iter().all(|reply| *reply == Value::ok()));
    ok(&mut client, "MSET a 1 b 2 c 3 d 4");
    assert_eq!(client.ask("WAIT 1 0"), Value::Int(1));
    // The nodes log the end of MSET after its reply, and a count may be lower while that record is on its way.
    eventually("it times out with one", || client.ask("WAIT 2 50") == Value::Int(1));
    assert_eq!(client.ask("WAITAOF 1 1 0"), array([Value::Int(1), Value::Int(1)]));
    eventually("it does not block here", || exec(&mut client, &["WAIT 2 0"]) == array([Value::Int(1)]));
    assert_eq!(client.ask("WAIT 1 -1").error_text(), "ERR timeout is negative");

    // A node that is suspended confirms nothing, so the keys of which it is the replica have none.
    cluster.nodes[3].signal("STOP");
    let mut counts = (0..200).map(|n| {
        let mut client = cluster.nodes[0].client();
        client.ask(&format!("SET key{n} w"));
        client.ask("WAIT 1 100")
    });
    let has_none = counts.any(|count| count == Value::Int(0));
    cluster.nodes[3].signal("CONT");
    assert!(has_none);
}

#[test]
fn wait_fails_for_unconfirmed_writes_whose_slots_were_away_and_only_for_those() {
    let (cluster, primary, other) = single();
    let third = &cluster.nodes[(other + 1) % 3];
    let (mut unconfirmed, mut confirmed) = (third.client(), third.client());
    ok(&mut unconfirmed, "SET a 1");
    ok(&mut confirmed, "SET b 1");
    assert_eq!(confirmed.ask("WAIT 2 0"), Value::Int(2));
    move_to(&cluster, other);
    move_to(&cluster, primary);
    assert!(unconfirmed.ask("WAIT 2 0").error_text().contains("cannot tell who has them"));
    assert_eq!(confirmed.ask("WAIT 2 0"), Value::Int(2));
}
