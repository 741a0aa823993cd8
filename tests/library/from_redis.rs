//! The task that replicates from a redis-server, run in the test's own process so that its status can be seen: the full
//! sync, the stream of writes, and errors. `migration/from_redis.rs` has the same in a running node.

use haypile_control::redis::from_redis::replicate;
use haypile_replication::from_redis::rdb::{Event, Tokenizer};
use haypile_replication::from_redis::stream::Login;
use haypile_replication::from_redis::{Phase, SharedStatus, Status, Target};
use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::redis_data::{Load, fill, redis_primary, same};
use std::fs;
use std::sync::Arc;
use std::thread::{JoinHandle, sleep, spawn};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

const WAIT: Duration = Duration::from_secs(60);

/// Replicates from a primary until it is dropped.
struct ReplicationTask {
    status: Arc<SharedStatus>,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl ReplicationTask {
    fn start(primary: &Server, to: &Server, password: Option<&str>) -> ReplicationTask {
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
                    let error =
                        replicate(&target, || false, sink, &dir, &shown, &mut None, std::future::pending())
                            .await;
                    panic!("the sink failed: {error:?}");
                });
                stopped.await.unwrap();
                assert!(!following.is_finished(), "it ended by itself");
            });
        };
        ReplicationTask { status, stop: Some(stop), thread: Some(spawn(run)) }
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

impl Drop for ReplicationTask {
    fn drop(&mut self) {
        let told = self.stop.take().expect("it is stopped once").send(());
        assert!(told.is_ok() || std::thread::panicking(), "the task has ended by itself");
        let ended = self.thread.take().expect("it is joined once").join();
        assert!(ended.is_ok() || std::thread::panicking(), "the task failed");
    }
}

#[test]
fn a_saved_file_has_the_payloads_that_dump_answers() {
    let Some(primary) = redis_primary(&[]) else { return };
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
            // In this order, a key that expires between the two commands has no payload.
            let expires = client.must(&args!["PEXPIRETIME", key.name]).int().unwrap();
            let dumped = client.must(&args!["DUMP", key.name]);
            let Some(dumped) = dumped.bytes() else {
                assert!(key.name.starts_with(b"embedded:"), "only those have expired");
                continue;
            };
            assert!(dumped == key.payload.pieces().concat(), "{}", key.name.escape_ascii());
            assert_eq!(key.expire_ms.map_or(-1, |ms| ms as i64), expires);
            count += 1;
        }
    }
    assert!(count > 10_000, "{count} keys");
    assert_eq!(tokenizer.into_rest(), b"");
}

fn is_followed_under_load(arguments: &[&str], shards: u16) {
    let Some(primary) = redis_primary(arguments) else { return };
    fill(&primary, 800);
    let replica = Server::start(Options::shards(shards));
    replica.client().ask("SET what:was:here before");
    let load = Load::start(&primary);
    let task = ReplicationTask::start(&primary, &replica, None);
    task.wait_until("the stream is reached", |status| status.phase == Phase::Streaming);
    sleep(Duration::from_secs(2));
    let written = load.end();
    // Waits until the keys with short expiry have expired.
    sleep(Duration::from_millis(2_500));
    task.catch_up(&mut primary.client());
    let status = task.status();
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

#[test]
fn a_cut_connection_goes_on_where_it_was() {
    let Some(primary) = redis_primary(&["--repl-diskless-sync-delay", "0", "--repl-backlog-size", "32mb"])
    else {
        return;
    };
    let replica = Server::start(Options::shards(2));
    let load = Load::start(&primary);
    let task = ReplicationTask::start(&primary, &replica, None);
    let mut client = primary.client();
    for cut in 0..3 {
        task.wait_until("it goes on", |status| {
            status.phase == Phase::Streaming && status.resumptions == cut && status.offset > 0
        });
        sleep(Duration::from_millis(300));
        assert_eq!(client.ask("CLIENT KILL TYPE replica"), Value::Int(1));
        task.wait_until("it notices", |status| status.phase != Phase::Streaming || status.resumptions > cut);
    }
    task.wait_until("it goes on", |status| status.resumptions == 3);
    load.end();
    sleep(Duration::from_secs(1));
    task.catch_up(&mut client);
    let status = task.status();
    assert_eq!((status.stream_errors, status.copies), (0, 1), "{status:?}");
    assert!(same(&primary, &replica) > 100);
}

#[test]
fn a_primary_that_restarts_is_followed_again() {
    let Some(mut primary) = redis_primary(&["--repl-diskless-sync-delay", "0"]) else { return };
    let replica = Server::start(Options::shards(1));
    primary.client().ask("SET a 1");
    let task = ReplicationTask::start(&primary, &replica, None);
    task.wait_until("the stream is reached", |status| status.phase == Phase::Streaming);
    primary.kill9();
    primary.restart();
    primary.client().ask("SET b 2");
    task.wait_until("it is followed again", |status| status.phase == Phase::Streaming && status.copies == 2);
    task.catch_up(&mut primary.client());
    assert_eq!(same(&primary, &replica), 2);
}

#[test]
fn a_write_that_is_refused_here_stops_the_stream_until_it_can_run() {
    let Some(primary) = redis_primary(&["--repl-diskless-sync-delay", "0"]) else { return };
    let replica = Server::start(Options::shards(1));
    let task = ReplicationTask::start(&primary, &replica, None);
    task.wait_until("the stream is reached", |status| status.phase == Phase::Streaming);
    let mut client = primary.client();
    client.ask("PUBLISH channel message");
    client.ask("SET counter 1");
    task.catch_up(&mut client);
    let status = task.status();
    assert_eq!((status.stream_errors, status.unknown_commands), (0, 0), "{status:?}");
    // Makes the key differ from the primary's.
    replica.client().ask("RPUSH list x");
    client.ask("INCR list");
    task.wait_until("it stops", |status| status.last_error.contains("INCR was refused: WRONGTYPE"));
    client.ask("INCR counter");
    task.wait_until("it tries again", |status| status.resumptions > 0 && status.phase == Phase::Pausing);
    assert_eq!((task.status().stream_errors, replica.client().ask("GET counter")), (1, Value::bulk("1")));
    replica.client().ask("DEL list");
    task.catch_up(&mut client);
    assert_eq!((same(&primary, &replica), task.status().stream_errors, task.status().copies), (2, 0, 1));
}

#[test]
fn a_database_that_is_not_here_keeps_its_writes_from_all_others() {
    let Some(primary) = redis_primary(&["--repl-diskless-sync-delay", "0"]) else { return };
    let replica = Server::start(Options::shards(1).with(&["--databases", "4"]));
    let mut client = primary.client();
    client.ask("SET a 0");
    let task = ReplicationTask::start(&primary, &replica, None);
    task.wait_until("the stream is reached", |status| status.phase == Phase::Streaming);
    client.ask("SELECT 5");
    client.ask("SET a 5");
    task.wait_until("it is told", |status| status.last_error.starts_with("SELECT 5 was refused"));
    assert_eq!(replica.client().ask("GET a"), Value::bulk("0"));
    task.wait_until("a copy has it too", |status| status.copies >= 2);
    task.wait_until("it is told", |status| status.phase == Phase::Pausing);
    assert_ne!(replica.client().ask("GET a"), Value::bulk("5"));
}

#[test]
fn a_value_that_is_refused_here_ends_the_copy_and_is_named() {
    let Some(primary) = redis_primary(&["--repl-diskless-sync-delay", "0"]) else { return };
    let replica = Server::start(Options::shards(1));
    let mut client = primary.client();
    client.must(&args!["SADD", "names", vec![b'n'; 70_000]]);
    let task = ReplicationTask::start(&primary, &replica, None);
    task.wait_until("it is told", |status| status.phase == Phase::Pausing);
    let error = task.status().last_error;
    assert!(
        error.starts_with("key \"names\" of database 0 was refused: ERR member name is longer"),
        "{error}"
    );
    client.ask("DEL names");
    task.wait_until("it is followed at last", |status| status.phase == Phase::Streaming);
}

#[test]
fn a_primary_with_a_password_is_followed_with_it_and_else_says_so() {
    let Some(primary) = redis_primary(&["--requirepass", "secret", "--repl-diskless-sync-delay", "0"]) else {
        return;
    };
    let replica = Server::start(Options::shards(1));
    for wrong in [None, Some("other")] {
        let task = ReplicationTask::start(&primary, &replica, wrong);
        task.wait_until("it is told", |status| status.phase == Phase::Pausing);
        let error = task.status().last_error;
        assert!(error.contains("another user or password"), "{error}");
    }
    let task = ReplicationTask::start(&primary, &replica, Some("secret"));
    task.wait_until("the stream is reached", |status| status.phase == Phase::Streaming);
}
