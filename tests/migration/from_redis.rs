//! A node as the replica of a redis-server: the full sync, expiry, restarts, and taking the primary's place.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::redis_data::{Load, fill, redis_primary, run_all, same, words};
use std::thread::sleep;
use std::time::{Duration, Instant};

const WAIT: Duration = Duration::from_secs(60);

/// The migration path for users: follow the Redis, then take its place.
#[test]
fn replicaof_follows_a_redis_until_it_is_replaced() {
    let Some(primary) = redis_primary(&[]) else { return };
    fill(&primary, 100);
    let replica = Server::start(Options::shards(2));
    let mut client = replica.client();
    let load = Load::start(&primary);
    assert_eq!(client.ask(&format!("REPLICAOF 127.0.0.1 {}", primary.port())), Value::ok());
    let field = |client: &mut Client, name: &str| {
        let reply = client.ask("INFO replication");
        let text = String::from_utf8_lossy(reply.bytes().expect("INFO answers text")).into_owned();
        text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':').map(str::to_owned))
    };
    let deadline = Instant::now() + WAIT;
    let until = |client: &mut Client, is_so: &mut dyn FnMut(&mut Client) -> bool| {
        while !is_so(client) {
            assert!(Instant::now() < deadline, "{:?}", client.ask("INFO replication"));
            sleep(Duration::from_millis(20));
        }
    };
    until(&mut client, &mut |client| {
        field(client, "master_link_status").is_some_and(|status| status == "up")
    });
    let refused = client.ask("SET of:a:client v").error_text();
    assert_eq!(refused, "READONLY You can't write against a read only replica.");
    load.end();
    sleep(Duration::from_millis(2_500));
    let mut redis = primary.client();
    until(&mut client, &mut |client| {
        field(client, "slave_repl_offset") == Some(redis.info("master_repl_offset").to_string())
    });
    assert_eq!(field(&mut client, "redis_stream_errors").as_deref(), Some("0"));
    assert!(same(&primary, &replica) > 2_000);
    assert_eq!(redis.ask("WAIT 1 30000").int().or(Some(0)), Some(1));
    assert_eq!(client.ask("REPLICAOF NO ONE"), Value::ok());
    assert_eq!(client.ask("SET of:a:client v"), Value::ok());
}

/// Fills a collection of each type with 9 MiB, more than a value may have with a memory budget of 64 MiB.
fn fill_with_large_collections(primary: &Server) {
    let mut random = fastrand::Rng::with_seed(5);
    let mut commands = Vec::new();
    for at in 0..3_000 {
        let text: String = (0..3_072).map(|_| random.alphanumeric()).collect();
        commands.push(args!["RPUSH", "large:list", text]);
        commands.push(args!["SADD", "large:set", text]);
        commands.push(args!["ZADD", "large:zset", random.i32(-999..999).to_string(), text]);
        commands.push(args!["HSET", "large:hash", at.to_string(), text]);
        commands.push(args!["XADD", "large:stream", format!("{}-7", at + 1), "field", text]);
    }
    for line in [
        "PEXPIRE large:zset 10000000",
        "XGROUP CREATE large:stream readers 1000-7 ENTRIESREAD 1000",
        "XGROUP CREATE large:stream others 0",
        "XREADGROUP GROUP readers one COUNT 700 STREAMS large:stream >",
        "XREADGROUP GROUP readers two COUNT 5 STREAMS large:stream >",
        "XDEL large:stream 1001-7 2999-7",
    ] {
        commands.push(words(line));
    }
    run_all(&mut primary.client(), &commands);
}

#[test]
#[ignore = "slow: make test-long"]
fn collections_larger_than_any_value_are_copied_once_whatever_happens_to_the_link() {
    let Some(primary) = redis_primary(&["--repl-diskless-sync-delay", "0"]) else { return };
    fill_with_large_collections(&primary);
    let replica = Server::start(Options::shards(2).memory_budget("64MiB"));
    let (mut redis, mut client) = (primary.client(), replica.client());
    // Microseconds after each key. The node spools a copy, so it could have all of it before the link is cut.
    assert_eq!(redis.ask("CONFIG SET rdb-key-save-delay 2000000"), Value::ok());
    assert_eq!(client.ask(&format!("REPLICAOF 127.0.0.1 {}", primary.port())), Value::ok());
    let deadline = Instant::now() + WAIT;
    let until = |is_so: &mut dyn FnMut() -> bool| {
        while !is_so() {
            assert!(Instant::now() < deadline, "{:?}", replica.client().ask("INFO replication"));
            sleep(Duration::from_millis(1));
        }
    };
    let begun = ["LLEN list", "SCARD set", "ZCARD zset", "HLEN hash", "XLEN stream"]
        .map(|ask| ask.replace(' ', " large:"));
    until(&mut || begun.iter().any(|ask| client.ask(ask).int().is_some_and(|len| len > 0)));
    assert_eq!(redis.ask("CONFIG SET rdb-key-save-delay 0"), Value::ok());
    assert_eq!(redis.ask("CLIENT KILL TYPE replica"), Value::Int(1));
    until(&mut || link_is_up(&replica));
    assert_eq!(redis.info("sync_full"), 2, "it was copied before the link was cut");
    assert_eq!(same(&primary, &replica), 5);
    let pending = "XPENDING large:stream readers";
    assert_eq!(client.ask(pending), redis.ask(pending));
}

#[test]
fn a_key_is_over_when_the_primary_says_so() {
    let Some(primary) = redis_primary(&[]) else { return };
    let replica = Server::start(Options::shards(2));
    let (mut redis, mut client) = (primary.client(), replica.client());
    assert_eq!(client.ask(&format!("REPLICAOF 127.0.0.1 {}", primary.port())), Value::ok());
    let deadline = Instant::now() + WAIT;
    while !link_is_up(&replica) {
        assert!(Instant::now() < deadline, "no link");
        sleep(Duration::from_millis(20));
    }
    // While the replica is stopped, the expiry time passes.
    replica.signal("STOP");
    let mut commands = Vec::new();
    for key in ["a", "b", "c", "d"] {
        commands.push(words(&format!("SET {key} 5 PX 700")));
        commands.push(words(&format!("RPUSH list:{key} x")));
        commands.push(words(&format!("PEXPIRE list:{key} 700")));
    }
    commands.extend(["INCR a", "PERSIST a", "EXPIRE b 100", "GETEX c PERSIST"].map(words));
    commands.extend(["RPUSH list:a y", "PERSIST list:a", "RENAME list:b other", "PERSIST other"].map(words));
    // In one write, so that the keys do not expire at the Redis between two round trips.
    run_all(&mut redis, &commands);
    sleep(Duration::from_millis(1000));
    replica.signal("CONT");
    assert_eq!(redis.ask("SET last 1"), Value::ok());
    assert_eq!(redis.ask("WAIT 1 30000"), Value::Int(1));
    let of = |client: &mut Client| {
        let strings = client.ask("MGET a b c d");
        let lists = ["list:a", "other", "list:c"].map(|key| client.ask(&format!("LRANGE {key} 0 -1")));
        (strings, lists)
    };
    assert_eq!(of(&mut client), of(&mut redis));
    assert_eq!(client.ask("GET a"), Value::bulk("6"));
}

fn link_is_up(replica: &Server) -> bool {
    let text = replica.client().ask("INFO replication");
    String::from_utf8_lossy(text.bytes().expect("it is text")).contains("master_link_status:up")
}

/// Follows a Redis with `count` keys of each kind of `values` in three databases, which is written to all the
/// time, across a restart of the replica.
fn many_keys_are_followed(count: usize) -> usize {
    let Some(primary) = redis_primary(&["--repl-backlog-size", "512mb"]) else { return count };
    fill(&primary, count);
    let replicaof = format!("127.0.0.1 {}", primary.port());
    let mut replica =
        Server::start(Options::shards(2).memory_budget("1GiB").with(&["--replicaof", &replicaof]));
    let (load, mut client) = (Load::start(&primary), primary.client());
    let within = Instant::now() + Duration::from_secs(30 * 60);
    let wait_for = |what: &str, is_so: &mut dyn FnMut() -> bool| {
        while !is_so() {
            assert!(Instant::now() < within, "{what}");
            sleep(Duration::from_millis(200));
        }
    };
    wait_for("the copy is here", &mut || link_is_up(&replica));
    sleep(Duration::from_secs(5));
    replica.terminate();
    sleep(Duration::from_secs(2));
    replica.restart();
    wait_for("it goes on", &mut || link_is_up(&replica));
    let written = load.end();
    // Waits until the keys with short expiry have expired.
    sleep(Duration::from_millis(2_500));
    wait_for("it is followed to the end", &mut || {
        replica.client().info("slave_repl_offset") == client.info("master_repl_offset")
    });
    assert_eq!((client.info("sync_full"), client.info("sync_partial_ok")), (1, 1));
    assert_eq!(replica.client().info("redis_stream_errors"), 0);
    let keys = same(&primary, &replica);
    eprintln!("{keys} keys, {written} writes");
    keys
}

#[test]
#[ignore = "takes minutes: make test-long"]
fn a_million_keys_of_all_types_are_followed_under_load() {
    assert!(many_keys_are_followed(27_000) >= 1_000_000);
}

#[test]
#[ignore = "slow: make test-long"]
fn a_stop_goes_on_where_it_was_and_a_crash_starts_over() {
    let Some(primary) = redis_primary(&["--repl-diskless-sync-delay", "0", "--repl-backlog-size", "64mb"])
    else {
        return;
    };
    let replicaof = format!("127.0.0.1 {}", primary.port());
    for shards in [1, 2] {
        let mut client = primary.client();
        client.ask("CONFIG RESETSTAT");
        let mut replica = Server::start(Options::shards(shards).with(&["--replicaof", &replicaof]));
        let load = Load::start(&primary);
        let goes_on = |primary: &mut Client, replica: &Server, copies: u64, resumptions: u64| {
            let deadline = Instant::now() + WAIT;
            let so_far = |primary: &mut Client| (primary.info("sync_full"), primary.info("sync_partial_ok"));
            while so_far(primary) != (copies, resumptions) || !link_is_up(replica) {
                assert!(Instant::now() < deadline, "{:?} copies and resumptions", so_far(primary));
                sleep(Duration::from_millis(20));
            }
        };
        goes_on(&mut client, &replica, 1, 0);
        for stops in 1..=3 {
            sleep(Duration::from_millis(700));
            replica.terminate();
            replica.restart();
            goes_on(&mut client, &replica, 1, stops);
        }
        // The saved position must not be used once the node has replicated since.
        client.ask(&format!("SET marker {shards}"));
        let deadline = Instant::now() + WAIT;
        while replica.client().ask("GET marker") != Value::bulk(shards.to_string()) {
            assert!(Instant::now() < deadline, "it is not followed");
            sleep(Duration::from_millis(20));
        }
        replica.kill9();
        replica.restart();
        goes_on(&mut client, &replica, 2, 3);
        load.end();
        sleep(Duration::from_secs(1));
        let info = |client: &mut Client| client.info("slave_repl_offset");
        let deadline = Instant::now() + WAIT;
        while info(&mut replica.client()) != client.info("master_repl_offset") {
            assert!(Instant::now() < deadline, "it is not followed to the end");
            sleep(Duration::from_millis(20));
        }
        assert_eq!(replica.client().info("redis_stream_errors"), 0);
        assert!(same(&primary, &replica) > 100);
        replica.terminate();
    }
}

#[test]
fn a_start_does_not_go_on_behind_a_write_that_was_refused() {
    let Some(primary) = redis_primary(&["--repl-diskless-sync-delay", "0"]) else { return };
    let replicaof = format!("127.0.0.1 {}", primary.port());
    let mut replica = Server::start(Options::shards(1).with(&["--replicaof", &replicaof]));
    let until = |what: &str, holds: &dyn Fn() -> bool| {
        let deadline = Instant::now() + WAIT;
        while !holds() {
            assert!(Instant::now() < deadline, "{what}");
            sleep(Duration::from_millis(20));
        }
    };
    until("it follows", &|| link_is_up(&replica));
    // It notes what has come from the Redis while that is still nothing.
    sleep(Duration::from_millis(500));
    // The Redis passes this on in a form that clients may not send. It must not be refused.
    primary.client().ask("XADD events MAXLEN ~ 100 LIMIT 200 * n 1");
    until("it has come", &|| replica.client().ask("XLEN events") == Value::Int(1));
    primary.client().must(&args!["SADD", "names", vec![b'n'; 70_000]]);
    until("it is refused", &|| replica.client().info("redis_stream_errors") == 1);
    primary.client().ask("SET later 1");
    let info = replica.client().ask("INFO replication").said();
    assert!(info.contains("master_link_status:down") && info.contains("SADD was refused"), "{info}");
    until("it tries again", &|| primary.client().info("sync_partial_ok") > 0);
    assert!(replica.client().ask("GET later").is_nil() && !link_is_up(&replica));
    assert_eq!(replica.client().info("redis_stream_errors"), 1);
    replica.terminate();
    replica.restart();
    until("it asks for a copy", &|| primary.client().info("sync_full") > 1);
}
