//! Tests of haypile as a replica of redis-server: initial copy, following, and errors.

use haypile_control::redis::from_redis::follow;
use haypile_replication::from_redis::rdb::{Event, Tokenizer};
use haypile_replication::from_redis::stream::Login;
use haypile_replication::from_redis::{Phase, SharedStatus, Status, Target};
use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value, installed};
use haypile_tests::redis_data::{Load, fill, run_all, same, words};
use std::fs;
use std::sync::Arc;
use std::thread::{JoinHandle, sleep, spawn};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

const WAIT: Duration = Duration::from_secs(60);

fn redis(arguments: &[&str]) -> Option<Server> {
    if !installed("redis-server") {
        eprintln!("redis-server is not installed: nobody to follow");
        return None;
    }
    let options = Options::redis().with(&["--enable-debug-command", "yes", "--activerehashing", "no"]);
    Some(Server::start(options.with(arguments)))
}

/// Follows a primary until it is dropped.
struct Follower {
    status: Arc<SharedStatus>,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Follower {
    fn start(primary: &Server, to: &Server, password: Option<&str>) -> Follower {
        let target = Target {
            host: "127.0.0.1".into(),
            port: primary.port(),
            encrypted: false,
            login: Login {
                announced_ip: String::new(),
                user: None,
                password: password.map(str::to_string),
                listening_port: to.port(),
                value_max_bytes: 32 << 20,
                silence_max_s: Arc::new(60.into()),
            },
        };
        let (status, address) = (Arc::new(SharedStatus::default()), to.address());
        let (stop, stopped) = oneshot::channel();
        let shown = status.clone();
        let run = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            tokio::task::LocalSet::new().block_on(&runtime, async move {
                let sink = tokio::net::TcpStream::connect(address).await.unwrap();
                sink.set_nodelay(true).unwrap();
                let following = tokio::task::spawn_local(async move {
                    let dir = std::env::temp_dir();
                    let error = follow(&target, sink, &dir, &shown, &mut None, std::future::pending()).await;
                    panic!("the sink failed: {error:?}");
                });
                stopped.await.unwrap();
                assert!(!following.is_finished(), "it ended by itself");
            });
        };
        Follower { status, stop: Some(stop), thread: Some(spawn(run)) }
    }

    fn status(&self) -> Status {
        self.status.lock().unwrap().clone()
    }

    #[track_caller]
    fn wait_until(&self, what: &str, is_so: impl Fn(&Status) -> bool) {
        let deadline = Instant::now() + WAIT;
        while !is_so(&self.status()) {
            assert!(Instant::now() < deadline, "{what}: {:?}", self.status());
            sleep(Duration::from_millis(5));
        }
    }

    /// Waits until every command of the primary has been applied.
    #[track_caller]
    fn catch_up(&self, primary: &mut Client) {
        let deadline = Instant::now() + WAIT;
        while self.status().offset != primary.info("master_repl_offset") {
            assert!(Instant::now() < deadline, "it is not followed: {:?}", self.status());
            sleep(Duration::from_millis(5));
        }
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let told = self.stop.take().expect("it is stopped once").send(());
        assert!(told.is_ok() || std::thread::panicking(), "the follower has ended by itself");
        let ended = self.thread.take().expect("it is joined once").join();
        assert!(ended.is_ok() || std::thread::panicking(), "the follower failed");
    }
}

#[test]
fn a_saved_file_has_the_payloads_that_dump_answers() {
    let Some(primary) = redis(&[]) else { return };
    fill(&primary, 300);
    let mut client = primary.client();
    assert_eq!(client.ask("SAVE"), Value::ok());
    let file = fs::read(primary.data_dir().join("dump.rdb")).expect("it was saved");
    let (mut tokenizer, mut db, mut count) = (Tokenizer::new(32 << 20), None, 0);
    for piece in file.chunks(1_000) {
        tokenizer.feed(piece);
        while let Some(event) = tokenizer.advance().expect("redis-server wrote it") {
            if event != Event::Key {
                continue;
            }
            let key = tokenizer.key();
            if db != Some(key.db) {
                client.ask(&format!("SELECT {}", key.db));
                db = Some(key.db);
            }
            let dumped = client.must(&args!["DUMP", key.name]);
            let Some(dumped) = dumped.bytes() else {
                assert!(key.name.starts_with(b"embedded:"), "only those have expired");
                continue;
            };
            assert!(dumped == key.payload.pieces().concat(), "{}", key.name.escape_ascii());
            let expires = client.must(&args!["PEXPIRETIME", key.name]).int().unwrap();
            assert_eq!(key.expire_ms.map_or(-1, |ms| ms as i64), expires);
            count += 1;
        }
    }
    assert!(count > 10_000, "{count} keys");
    assert_eq!(tokenizer.into_rest(), b"");
}

fn is_followed_under_load(arguments: &[&str], shards: u16) {
    let Some(primary) = redis(arguments) else { return };
    fill(&primary, 800);
    let replica = Server::start(Options::shards(shards));
    replica.client().ask("SET what:was:here before");
    let load = Load::start(&primary);
    let follower = Follower::start(&primary, &replica, None);
    follower.wait_until("the stream is reached", |status| status.phase == Phase::Streaming);
    sleep(Duration::from_secs(2));
    let written = load.end();
    // Waits until the keys with short expiry have expired.
    sleep(Duration::from_millis(2_500));
    follower.catch_up(&mut primary.client());
    let status = follower.status();
    eprintln!("{written} writes, {status:?}");
    assert_eq!((status.stream_errors, status.unknown_commands, status.copies), (0, 0, 1), "{status:?}");
    assert!(status.keys > 20_000 && status.commands > 500, "{status:?}");
    assert!(same(&primary, &replica) > 20_000);
    let mut client = primary.client();
    client.ask("SET last 1");
    assert_eq!(client.ask("WAIT 1 30000"), Value::Int(1), "the primary hears that it was followed");
    assert_eq!(replica.client().ask("GET last"), Value::bulk("1"));
    assert_eq!(client.info("connected_slaves"), 1);
}

#[test]
fn a_primary_that_sends_from_memory_is_followed_under_load() {
    is_followed_under_load(&["--repl-diskless-sync", "yes", "--repl-diskless-sync-delay", "0"], 2);
}

#[test]
fn a_primary_that_sends_a_file_is_followed_under_load() {
    is_followed_under_load(&["--repl-diskless-sync", "no", "--rdbcompression", "no"], 1);
}

/// The migration path for users: follow the Redis, then take its place.
#[test]
fn replicaof_follows_a_redis_until_it_is_replaced() {
    let Some(primary) = redis(&[]) else { return };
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
fn collections_larger_than_any_value_are_copied_once_whatever_happens_to_the_link() {
    let Some(primary) = redis(&["--repl-diskless-sync-delay", "0"]) else { return };
    fill_with_large_collections(&primary);
    let replica = Server::start(Options::shards(2).memory_budget("64MiB"));
    let (mut redis, mut client) = (primary.client(), replica.client());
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
    assert_eq!(redis.ask("CLIENT KILL TYPE replica"), Value::Int(1));
    until(&mut || link_is_up(&replica));
    assert_eq!(redis.info("sync_full"), 2, "it was copied before the link was cut");
    assert_eq!(same(&primary, &replica), 5);
    let pending = "XPENDING large:stream readers";
    assert_eq!(client.ask(pending), redis.ask(pending));
}

#[test]
fn a_key_is_over_when_the_primary_says_so() {
    let Some(primary) = redis(&[]) else { return };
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
    for key in ["a", "b", "c", "d"] {
        redis.ask(&format!("SET {key} 5 PX 700"));
        redis.ask(&format!("RPUSH list:{key} x"));
        redis.ask(&format!("PEXPIRE list:{key} 700"));
    }
    redis.ask("INCR a");
    redis.ask("PERSIST a");
    redis.ask("EXPIRE b 100");
    redis.ask("GETEX c PERSIST");
    redis.ask("RPUSH list:a y");
    redis.ask("PERSIST list:a");
    redis.ask("RENAME list:b other");
    redis.ask("PERSIST other");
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
/// time, across a restart of the follower.
fn many_keys_are_followed(count: usize) -> usize {
    let Some(primary) = redis(&["--repl-backlog-size", "512mb"]) else { return count };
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
fn a_stop_goes_on_where_it_was_and_a_crash_starts_over() {
    let Some(primary) = redis(&["--repl-diskless-sync-delay", "0", "--repl-backlog-size", "64mb"]) else {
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
        // The saved position must not be used once the node has followed somebody since.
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
fn a_cut_connection_goes_on_where_it_was() {
    let Some(primary) = redis(&["--repl-diskless-sync-delay", "0", "--repl-backlog-size", "32mb"]) else {
        return;
    };
    let replica = Server::start(Options::shards(2));
    let load = Load::start(&primary);
    let follower = Follower::start(&primary, &replica, None);
    let mut client = primary.client();
    for cut in 0..3 {
        follower.wait_until("it goes on", |status| {
            status.phase == Phase::Streaming && status.resumptions == cut && status.offset > 0
        });
        sleep(Duration::from_millis(300));
        assert_eq!(client.ask("CLIENT KILL TYPE replica"), Value::Int(1));
        follower
            .wait_until("it notices", |status| status.phase != Phase::Streaming || status.resumptions > cut);
    }
    follower.wait_until("it goes on", |status| status.resumptions == 3);
    load.end();
    sleep(Duration::from_secs(1));
    follower.catch_up(&mut client);
    let status = follower.status();
    assert_eq!((status.stream_errors, status.copies), (0, 1), "{status:?}");
    assert!(same(&primary, &replica) > 100);
}

#[test]
fn a_primary_that_restarts_is_followed_again() {
    let Some(mut primary) = redis(&["--repl-diskless-sync-delay", "0"]) else { return };
    let replica = Server::start(Options::shards(1));
    primary.client().ask("SET a 1");
    let follower = Follower::start(&primary, &replica, None);
    follower.wait_until("the stream is reached", |status| status.phase == Phase::Streaming);
    primary.kill9();
    primary.restart();
    primary.client().ask("SET b 2");
    follower
        .wait_until("it is followed again", |status| status.phase == Phase::Streaming && status.copies == 2);
    follower.catch_up(&mut primary.client());
    assert_eq!(same(&primary, &replica), 2);
}

#[test]
fn a_write_that_is_refused_here_is_counted_and_told() {
    let Some(primary) = redis(&["--repl-diskless-sync-delay", "0"]) else { return };
    let replica = Server::start(Options::shards(1));
    let follower = Follower::start(&primary, &replica, None);
    follower.wait_until("the stream is reached", |status| status.phase == Phase::Streaming);
    let mut client = primary.client();
    client.ask("PUBLISH channel message");
    client.ask("SET counter 1");
    follower.catch_up(&mut client);
    let status = follower.status();
    assert_eq!((status.stream_errors, status.unknown_commands), (0, 0), "{status:?}");
    // Makes the key differ from the primary's.
    replica.client().ask("RPUSH list x");
    client.ask("INCR list");
    follower.catch_up(&mut client);
    let status = follower.status();
    assert_eq!((status.stream_errors, status.unknown_commands), (1, 0), "{status:?}");
    assert!(status.last_error.starts_with("incr: WRONGTYPE"), "{status:?}");
    assert_eq!(status.phase, Phase::Streaming);
}

#[test]
fn a_start_does_not_go_on_behind_a_write_that_was_refused() {
    let Some(primary) = redis(&["--repl-diskless-sync-delay", "0"]) else { return };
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
    replica.terminate();
    replica.restart();
    until("it asks for a copy", &|| primary.client().info("sync_full") > 1);
}

#[test]
fn a_database_that_is_not_here_keeps_its_writes_from_all_others() {
    let Some(primary) = redis(&["--repl-diskless-sync-delay", "0"]) else { return };
    let replica = Server::start(Options::shards(1).with(&["--databases", "4"]));
    let mut client = primary.client();
    client.ask("SET a 0");
    let follower = Follower::start(&primary, &replica, None);
    follower.wait_until("the stream is reached", |status| status.phase == Phase::Streaming);
    client.ask("SELECT 5");
    client.ask("SET a 5");
    follower.wait_until("it is told", |status| status.last_error.starts_with("SELECT 5 was refused"));
    assert_eq!(replica.client().ask("GET a"), Value::bulk("0"));
    follower.wait_until("a copy has it too", |status| status.copies >= 2);
    follower.wait_until("it is told", |status| status.phase == Phase::Pausing);
    assert_ne!(replica.client().ask("GET a"), Value::bulk("5"));
}

#[test]
fn a_value_that_is_refused_here_ends_the_copy_and_is_named() {
    let Some(primary) = redis(&["--repl-diskless-sync-delay", "0"]) else { return };
    let replica = Server::start(Options::shards(1));
    let mut client = primary.client();
    client.must(&args!["SADD", "names", vec![b'n'; 70_000]]);
    let follower = Follower::start(&primary, &replica, None);
    follower.wait_until("it is told", |status| status.phase == Phase::Pausing);
    let error = follower.status().last_error;
    assert!(
        error.starts_with("key \"names\" of database 0 was refused: ERR member name is longer"),
        "{error}"
    );
    client.ask("DEL names");
    follower.wait_until("it is followed at last", |status| status.phase == Phase::Streaming);
}

#[test]
fn a_primary_with_a_password_is_followed_with_it_and_else_says_so() {
    let Some(primary) = redis(&["--requirepass", "secret", "--repl-diskless-sync-delay", "0"]) else {
        return;
    };
    let replica = Server::start(Options::shards(1));
    for wrong in [None, Some("other")] {
        let follower = Follower::start(&primary, &replica, wrong);
        follower.wait_until("it is told", |status| status.phase == Phase::Pausing);
        let error = follower.status().last_error;
        assert!(error.contains("another user or password"), "{error}");
    }
    let follower = Follower::start(&primary, &replica, Some("secret"));
    follower.wait_until("the stream is reached", |status| status.phase == Phase::Streaming);
}
