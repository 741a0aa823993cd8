//! A Redis without PSYNC, CONFIG and CLIENT PAUSE moves into a node or a cluster. Looks for writes that are lost when the
//! subscription breaks, when they raise no event, and when the clients have not stopped.
//!
//! The sides are also compared before `finish`, whose own comparison would mend what is wrong.

use crate::program::Program;
use crate::redis_cluster::{become_equal, fails, fill, finish, follows, masters, single_node, until};
use crate::redis_nodes::{Load, RedisNodes, TAGS};
use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::{eventually, replicate};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::thread::{scope, sleep, spawn};
use std::time::Duration;

/// Their changes raise no event.
const SILENT: &[&str] = &["XACK", "XAUTOCLAIM", "XCLAIM", "XNACK", "XREADGROUP", "XCFGSET", "XSETID"];
const SHORT_END: &str = "the earlier comparison and the events count";
const FULL_END: &str = "all keys were compared after the last write";

/// As a managed service does it: the default user lacks the commands, and another has them.
fn restrict(redis: &Server, events: &str) {
    let mut admin = redis.client();
    assert_eq!(admin.must(&args!["CONFIG", "SET", "notify-keyspace-events", events]), Value::ok());
    assert_eq!(admin.ask("ACL SETUSER admin on >secret ~* &* +@all"), Value::ok());
    assert_eq!(admin.ask("ACL SETUSER default -psync -sync -replconf -role -config -client"), Value::ok());
}

fn admin(redis: &Server) -> Client {
    let mut client = redis.client();
    assert_eq!(client.ask("AUTH admin secret"), Value::ok());
    client
}

fn into_node(redis: &Server, node: &Server, more: &[&str]) -> Program {
    let (from, port) = (redis.address().to_string(), node.port().to_string());
    Program::run(&[&["import", "--from", &from, "-p", &port], more].concat())
}

fn break_subscription(import: &mut Program, redis: &Server) {
    let before = import.text().matches("may differ").count();
    let writes = ["MULTI", "CLIENT KILL TYPE pubsub", "SET {b}missed 1", "DEL {b}large:set", "EXEC"];
    let replies = admin(redis).must_all(&writes.map(haypile_tests::redis_data::words));
    assert_eq!(replies[4].items()[0].int(), Some(1));
    eventually("it notices", || import.text().matches("may differ").count() > before);
    follows(import);
}

/// The first server must have the slot of `{b}`.
fn moves_under_load(mut import: Program, redis: &[&Server], node: &Server, dbs: &[u32]) {
    let load = Load::start(redis[0].address(), SILENT);
    follows(&mut import);
    break_subscription(&mut import, redis[0]);
    load.goes_on();
    load.end();
    assert!(become_equal(redis, node, dbs) > 50);
    let load = Load::start(redis[0].address(), &[]);
    import.types("finish");
    import.says("clients still write");
    load.goes_on();
    load.end();
    finish(import);
    become_equal(redis, node, dbs);
    until(node, "EXISTS haypile:import", 0);
}

#[test]
fn an_old_redis_moves_into_a_node() {
    let lacking = ["PSYNC", "SYNC", "CONFIG"].map(|name| ["--rename-command", name, ""]).concat();
    let redis = Server::start(Options::redis().with(&lacking).with(&["--notify-keyspace-events", "EAm"]));
    redis.client().ask("ACL SETUSER admin on >secret ~* &* +@all");
    redis.client().ask("ACL SETUSER default -client");
    fill(&redis, "b", &[]);
    redis.client().must_all(&[args!["SELECT", "3"], args!["SET", "other", "1"]]);
    let node = Server::start(Options::shards(2));
    node.client().must_all(&[args!["SELECT", "5"], args!["SET", "old", "1"]]);
    fails(into_node(&redis, &node, &[]), "--replace drops them all");
    moves_under_load(into_node(&redis, &node, &["--replace"]), &[&redis], &node, &[0, 3, 5]);
}

#[test]
fn todays_redis_moves_into_a_cluster() {
    let Some(options) = Options::redis_8() else { return };
    let (redis, cluster) = (Server::start(options), Cluster::three(&[]));
    fill(&redis, "b", &[]);
    restrict(&redis, "KA");
    let from = redis.address().to_string();
    fails(Program::start("import", &cluster.url, &["--from", &from, "--from", &from]), "the only source");
    fails(into_node(&redis, &cluster.nodes[0], &[]), "is in a cluster");
    fails(Program::start("import", &cluster.url, &["--from", &from, "--finish"]), "leave out --finish");
    let import = Program::start("import", &cluster.url, &["--from", &from]);
    moves_under_load(import, &[&redis], &cluster.nodes[0], &[0]);
    assert_eq!(redis.client().info("total_forks"), 0);
}

#[test]
fn a_redis_cluster_moves_while_it_is_resharded() {
    let Some(options) = Options::redis_8() else { return };
    let (redis, cluster) = (RedisNodes::start(options, 0), single_node());
    for (master, (tag, _)) in redis.nodes.iter().zip(TAGS) {
        fill(master, tag, &[]);
        restrict(master, "KEA");
    }
    let mut import = Program::start("import", &cluster.url, &["--from", &redis.address(0)]);
    follows(&mut import);
    redis.open_slot(TAGS[1].1, 1, 2);
    import.says("is migrating");
    redis.migrate_keys(TAGS[1].1, 1, 2, 1000);
    redis.nodes[2].client().must_all(&[args!["ASKING"], args!["RPUSH", "{c}large:list", "x"]]);
    until(&cluster.nodes[0], "LLEN {c}large:list", 201);
    redis.close_slot(TAGS[1].1, 1, 2);
    moves_under_load(import, &masters(&redis), &cluster.nodes[0], &[0]);
}

/// Types `finish` under a load of strings, makes one more write, and types it again. Returns what the import has said.
fn ends_after(events: &str, options: &[&str], last_write: &str) -> String {
    let (redis, node) = (Server::start(Options::redis()), Server::start(Options::shards(1)));
    for line in
        ["XADD jobs 1-1 a b", "XGROUP CREATE jobs workers 0", "XGROUP CREATECONSUMER jobs workers one"]
    {
        assert_eq!(redis.client().ask(line).error_text(), "");
    }
    restrict(&redis, events);
    let (mut import, stops) = (into_node(&redis, &node, options), AtomicBool::new(false));
    follows(&mut import);
    scope(|scope| {
        scope.spawn(|| {
            let mut client = redis.client();
            for _ in (0..6000).take_while(|_| !stops.load(Ordering::Relaxed)) {
                client.ask("INCR counter");
                sleep(Duration::from_millis(10));
            }
        });
        import.types("finish");
        import.says("clients still write");
        stops.store(true, Ordering::Relaxed);
    });
    assert_eq!(redis.client().ask(last_write).error_text(), "");
    import.types("finish");
    let said = import.succeeds();
    become_equal(&[&redis], &node, &[0, 1]);
    said
}

#[test]
fn the_last_comparison_is_short_only_if_events_are_trusted_and_show_every_write() {
    let read_group = "XREADGROUP GROUP workers one STREAMS jobs >";
    let cases =
        [("KEA", "SET a 1", SHORT_END), ("KEA", read_group, FULL_END), ("KEA", "SWAPDB 0 1", FULL_END)];
    let without_events = [("K$", "HSET h a 1", FULL_END), ("", "SET a 1", "publishes no events")];
    scope(|scope| {
        // No comparison under a load of strings shows that hashes raise no events.
        scope.spawn(|| assert!(ends_after("K$", &[], "SET a 1").contains(FULL_END)));
        for (events, last_write, end) in cases.into_iter().chain(without_events) {
            scope.spawn(move || {
                let said = ends_after(events, &["--trust-events"], last_write);
                assert!(said.contains(end), "{last_write}: {said}");
            });
        }
    });
}

#[test]
fn a_redis_that_is_out_of_memory_cannot_save_and_is_busy_moves_all_the_same() {
    let (redis, node) = (Server::start(Options::redis()), Server::start(Options::shards(1)));
    fill(&redis, "b", &[]);
    restrict(&redis, "KEA");
    let mut admin = admin(&redis);
    let keys = admin.ask("DBSIZE").int().unwrap();
    for line in ["CONFIG SET lua-time-limit 50", "CONFIG SET maxmemory 1"] {
        assert_eq!(admin.ask(line), Value::ok());
    }
    assert_eq!(admin.must(&args!["CONFIG", "SET", "save", "1000 1"]), Value::ok());
    let mut import = into_node(&redis, &node, &[]);
    follows(&mut import);
    let busy = "local until_s = redis.call('TIME')[1] + 2 while redis.call('TIME')[1] + 0 < until_s do end";
    assert_eq!(admin.must(&args!["EVAL", busy, "0"]).error_text(), "");
    assert_eq!(admin.ask("DEL {b}large:list").int(), Some(1));
    until(&node, "EXISTS {b}large:list", 0);
    std::fs::create_dir(redis.data_dir().join("dump.rdb")).unwrap();
    admin.ask("BGSAVE");
    eventually("it cannot save", || admin.ask("PING").error_text().starts_with("MISCONF"));
    finish(import);
    assert_eq!(become_equal(&[&redis], &node, &[0]) as i64, keys - 1);
}

#[test]
fn a_lease_that_was_renewed_without_an_event_is_not_old_after_the_move() {
    let (redis, node) = (Server::start(Options::redis()), Server::start(Options::shards(1)));
    let mut client = redis.client();
    for line in [
        "XADD jobs 1-1 a b",
        "XGROUP CREATE jobs workers 0",
        "XCLAIM jobs workers one 0 1-1 TIME 1 FORCE JUSTID",
    ] {
        assert_eq!(client.ask(line).error_text(), "");
    }
    restrict(&redis, "KEA");
    let mut import = into_node(&redis, &node, &[]);
    follows(&mut import);
    assert_eq!(client.ask("XCLAIM jobs workers one 0 1-1 JUSTID").items().len(), 1);
    finish(import);
    assert_eq!(node.client().ask("XPENDING jobs workers IDLE 600000 - + 1").items(), []);
}

#[test]
fn nothing_is_dropped_for_a_source_that_refuses_what_is_needed() {
    let (redis, node) = (Server::start(Options::redis()), Server::start(Options::shards(1)));
    restrict(&redis, "KEA");
    node.client().must_all(&[args!["SELECT", "5"], args!["SET", "old", "1"]]);
    for (rules, why) in [("resetchannels", "gives no events"), ("allchannels -dump", "DUMP is needed")] {
        assert_eq!(admin(&redis).ask(&format!("ACL SETUSER default {rules}")), Value::ok());
        fails(into_node(&redis, &node, &["--replace"]), why);
        assert!(node.client().info_text().contains("db5:keys=1"));
    }
    // A user who may only read is enough.
    assert_eq!(admin(&redis).ask("ACL SETUSER default +dump -@write -publish"), Value::ok());
    let mut import = into_node(&redis, &node, &["--replace"]);
    follows(&mut import);
    finish(import);
}

/// An address that leads each new connection to the port of that moment.
fn endpoint(port: Arc<AtomicU16>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(server) = TcpStream::connect(("127.0.0.1", port.load(Ordering::Relaxed))) else {
                continue;
            };
            for (mut from, mut to) in
                [(client.try_clone().unwrap(), server.try_clone().unwrap()), (server, client)]
            {
                spawn(move || (std::io::copy(&mut from, &mut to), to.shutdown(Shutdown::Both)));
            }
        }
    });
    address
}

#[test]
fn a_failover_behind_one_address_is_followed() {
    let options =
        Options::redis().with(&["--notify-keyspace-events", "KEA", "--repl-diskless-sync-delay", "0"]);
    let [mut old, new] = [options.clone(), options].map(Server::start);
    let (node, master) = (Server::start(Options::shards(1)), Arc::new(AtomicU16::new(old.port())));
    replicate(&new, &old);
    eventually("the replica has run for a while", || new.client().info("uptime_in_seconds") > 2);
    let (from, port) = (endpoint(master.clone()).to_string(), node.port().to_string());
    let mut import = Program::run(&["import", "--from", &from, "-p", &port]);
    follows(&mut import);
    let replies = old.client().must_all(&[args!["SET", "before", "1"], args!["WAIT", "1", "30000"]]);
    assert_eq!(replies[1], Value::Int(1));
    assert_eq!(new.client().ask("REPLICAOF NO ONE"), Value::ok());
    new.client().ask("SET after 1");
    master.store(new.port(), Ordering::Relaxed);
    old.kill9();
    until(&node, "EXISTS before after", 2);
    finish(import);
}
