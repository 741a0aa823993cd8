//! What operators ask a running server: slow commands, latencies, memory.

use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::eventually;
use haypile_tests::{args, harness};
use std::time::{Duration, Instant};

fn texts(value: &Value) -> Vec<String> {
    value
        .items()
        .iter()
        .map(|item| String::from_utf8_lossy(item.bytes().expect("text")).into_owned())
        .collect()
}

fn info(client: &mut Client, section: &str) -> String {
    let reply = client.ask(&format!("INFO {section}"));
    String::from_utf8_lossy(reply.bytes().expect("INFO answers text")).into_owned()
}

/// The commands in the slow log, oldest first.
fn slow(client: &mut Client) -> Vec<Vec<String>> {
    let entries = client.ask("SLOWLOG GET -1");
    entries.items().iter().rev().map(|entry| texts(&entry.items()[3])).collect()
}

#[test]
fn slow_commands_are_noted_wherever_they_run() {
    for shards in [1, 2, 4] {
        let server = Server::start(Options::shards(shards));
        let mut client = server.client();
        client.ask("CLIENT SETNAME tester");
        let entries = client.ask("SLOWLOG GET");
        let is_slow = |entry: &Value| entry.items()[2].int() >= Some(10_000);
        assert!(entries.items().iter().all(is_slow), "by default, slow means 10 ms: {entries:?}");
        assert_eq!(client.ask("CONFIG SET slowlog-log-slower-than 0"), Value::ok());
        assert_eq!(client.ask("SLOWLOG RESET"), Value::ok());
        let keys: Vec<String> = (0..8_u32).map(|n| format!("{}key", n.pow(7))).collect();
        for key in &keys {
            client.ask(&format!("SET {key} value"));
        }
        client.ask(&format!("MGET {}", keys.join(" ")));
        client.ask("NONSENSE");
        client.ask(&format!("GET {}", "x".repeat(200)));
        let mut noted = slow(&mut client);
        assert_eq!(noted.remove(0), ["SLOWLOG", "RESET"]);
        for key in &keys {
            assert_eq!(noted.remove(0), ["SET", key, "value"]);
        }
        assert_eq!(noted.remove(0)[..2], ["MGET", "0key"]);
        assert_eq!(noted.remove(0), ["GET".to_owned(), "x".repeat(128) + "... (72 more bytes)"]);
        assert!(noted.is_empty(), "{noted:?}");

        let entry = client.ask("SLOWLOG GET 1").items()[0].clone();
        assert_eq!(texts(&entry.items()[3]), ["SLOWLOG", "GET", "-1"]);
        assert_eq!(entry.items()[5], Value::bulk("tester"));
        let ids: Vec<i64> = client
            .ask("SLOWLOG GET 100")
            .items()
            .iter()
            .map(|entry| entry.items()[0].int().expect("an id"))
            .collect();
        assert!(ids.is_sorted_by(|newer, older| newer > older), "{ids:?}");

        let stages = client.ask("SLOWLOG STAGES 100");
        let stages: Vec<String> = stages
            .items()
            .iter()
            .map(|entry| entry.items()[2].clone())
            .map(|stage| String::from_utf8_lossy(stage.bytes().expect("a word")).into_owned())
            .collect();
        assert!(stages.iter().any(|stage| stage == if shards == 1 { "run" } else { "gather" }), "{stages:?}");
        assert_eq!(stages.iter().any(|stage| stage == "hop"), server.options.cores > 1, "{stages:?}");

        assert_eq!(client.ask("CONFIG SET slowlog-max-len 3"), Value::ok());
        client.ask("PING");
        assert_eq!(client.ask("SLOWLOG LEN"), Value::Int(3));
        assert_eq!(client.ask("CONFIG SET slowlog-log-slower-than -1"), Value::ok());
        client.ask("SLOWLOG RESET");
        client.ask("PING");
        assert_eq!(client.ask("SLOWLOG GET"), Value::Array(Vec::new()));
        assert!(
            client.ask("SLOWLOG GET -2").error_text().contains("count should be greater than or equal to -1")
        );
    }
}

#[test]
fn of_slow_scripts_and_transactions_there_is_what_people_can_read() {
    for shards in [1, 3] {
        let server = Server::start(Options::shards(shards));
        let mut client = server.client();
        let sha = client.ask("SCRIPT LOAD return(1)");
        assert_eq!(client.ask("CONFIG SET slowlog-log-slower-than 0"), Value::ok());
        assert_eq!(client.ask("EVAL return(1) 3 one two three four"), Value::Int(1));
        let transaction = ["MULTI", "SET one 1", "SET two 2", "EXEC"].map(|line| client.ask(line));
        assert_eq!(transaction[3].items().len(), 2);
        let noted = slow(&mut client);
        let sha = String::from_utf8_lossy(sha.bytes().expect("a hash")).into_owned();
        assert!(noted.contains(&["eval", &sha, "one", "two", "three", "four"].map(str::to_owned).to_vec()));
        assert!(noted.iter().flatten().all(|word| word.chars().all(|c| !c.is_control())), "{noted:?}");
    }
}

/// The time for which a command waits does not count as its duration, however the wait ends.
#[test]
fn a_command_that_waits_is_not_slow() {
    let server = Server::start(Options::shards(2));
    let (mut client, mut other) = (server.client(), server.client());
    // A stall of a core does count. So the thresholds lie above such stalls, and the waits above the thresholds.
    let thresholds = "CONFIG SET latency-monitor-threshold 2000 slowlog-log-slower-than 2000000";
    assert_eq!(client.ask(thresholds), Value::ok());
    assert_eq!(client.ask("SLOWLOG RESET"), Value::ok());
    let id = client.ask("CLIENT ID").int().expect("an id");
    client.send(&args!["BLPOP", "nothing", "0"]).expect("it is connected");
    eventually("it waits", || other.info("blocked_clients") == 1);
    let waits =
        ["BLPOP nothing 3", "XREAD BLOCK 3000 STREAMS nothing $", "BZPOPMIN one two 3", "WAIT 1 3000"];
    std::thread::scope(|scope| {
        for call in waits {
            let mut waiting = server.client();
            scope.spawn(move || assert_eq!(waiting.ask(call).error_text(), "", "{call}"));
        }
    });
    while other.ask(&format!("CLIENT UNBLOCK {id}")) == Value::Int(0) {}
    client.read().expect("it is unblocked");
    assert_eq!(slow(&mut client), Vec::<Vec<String>>::new());
    assert_eq!(client.ask("LATENCY HISTORY command"), Value::Array(Vec::new()));
    let text = info(&mut client, "commandstats");
    for (name, calls) in [("blpop", 2), ("xread", 1), ("bzpopmin", 1), ("wait", 1)] {
        let line =
            text.lines().find_map(|line| line.strip_prefix(&format!("cmdstat_{name}:calls={calls},usec=")));
        let micros: u64 = line.and_then(|line| line.split(',').next()?.parse().ok()).expect("it is counted");
        assert!(micros < 2_000_000, "{text}");
    }
}

#[test]
fn every_call_is_counted_once() {
    for shards in [1, 2, 4] {
        let server = Server::start(Options::shards(shards));
        let mut client = server.client();
        client.ask("CONFIG RESETSTAT");
        for n in 0..20 {
            client.ask(&format!("SET key:{n} value"));
        }
        client.ask("INCR key:0");
        client.ask("SET key:0");
        client.ask("MGET key:0 key:1 key:2 key:3 key:4 key:5");
        client.ask("LPOP nothing");
        client.ask("STRLEN nothing");
        client.ask("MEMORY USAGE key:0");
        client.ask("CONFIG GET");
        assert_eq!(
            (client.info("keyspace_hits"), client.info("keyspace_misses")),
            (7, 1),
            "as in Redis, of reads"
        );
        let text = info(&mut client, "commandstats");
        let line = |name: &str| {
            let head = format!("cmdstat_{name}:");
            text.lines()
                .find_map(|line| line.strip_prefix(&head))
                .unwrap_or_else(|| panic!("{name} in {text}"))
                .to_owned()
        };
        assert!(line("set").starts_with("calls=20,usec="), "{text}");
        assert!(line("set").ends_with(",rejected_calls=1,failed_calls=0"), "{text}");
        assert!(line("incr").starts_with("calls=1,") && line("incr").ends_with(",failed_calls=1"), "{text}");
        assert!(line("mget").starts_with("calls=1,"), "{text}");
        assert!(line("memory|usage").starts_with("calls=1,"), "{text}");
        assert!(line("config|resetstat").starts_with("calls=1,"), "{text}");
        assert!(line("config|get").ends_with(",rejected_calls=1,failed_calls=0"), "{text}");
        assert!(!text.contains("cmdstat_get:"), "{text}");
        assert!(info(&mut client, "errorstats").contains("errorstat_ERR:count=3\r\n"));
        assert!(info(&mut client, "latencystats").contains("latency_percentiles_usec_set:p50="));

        let names =
            |histogram: Value| histogram.items().chunks(2).map(|pair| pair[0].clone()).collect::<Vec<_>>();
        let reset = vec![Value::bulk("config|resetstat")];
        assert_eq!(names(client.ask("LATENCY HISTOGRAM config")), reset, "a command means its subcommands");
        assert_eq!(names(client.ask("LATENCY HISTOGRAM CONFIG|RESETSTAT config|get")), reset);
        let histogram = client.ask("LATENCY HISTOGRAM set nothing");
        assert_eq!(histogram.items().len(), 2);
        assert_eq!(histogram.items()[0], Value::bulk("set"));
        let set = histogram.items()[1].items();
        assert_eq!((&set[0], &set[1]), (&Value::bulk("calls"), &Value::Int(20)));
        let buckets: Vec<i64> = set[3].items().iter().map(|n| n.int().expect("a number")).collect();
        assert_eq!(buckets.last(), Some(&20), "they cumulate: {buckets:?}");
        assert!(buckets.chunks(2).is_sorted_by(|a, b| a[0] < b[0] && a[1] < b[1]), "{buckets:?}");
    }
}

#[test]
fn how_much_is_logged_can_be_changed() {
    let mut server = Server::start(Options::shards(1).with(&["--loglevel", "warning"]));
    // A node may answer before it logs that it is ready, so each level gets a run of its own.
    server.terminate();
    let log = server.log_tail();
    assert!(!log.contains("stopped") && !log.contains("ready"), "{log}");
    server.restart();
    assert_eq!(server.client().ask("CONFIG SET loglevel notice"), Value::ok());
    server.terminate();
    let log = server.log_tail();
    assert!(log.contains("stopped"), "{log}");
}

#[test]
fn top_shows_cores_shards_and_commands() {
    let server = Server::start(Options::shards(2));
    server.client().ask("SET key value");
    let port = server.port().to_string();
    let done = std::process::Command::new(harness::haypile_binary())
        .args(["top", "-p", &port, "--once", "--interval-s", "0.2"])
        .env("HAYPILE_PASSWORD", "")
        .output()
        .expect("it runs");
    let text = String::from_utf8_lossy(&done.stdout).into_owned();
    assert!(done.status.success() && text.starts_with("haypile "), "{text}");
    for head in [" CORE ", "SHARD ", "COMMAND "] {
        assert!(text.lines().any(|line| line.starts_with(head)), "{head}: {text}");
    }
    let wrong = std::process::Command::new(harness::haypile_binary()).args(["top", "-p", "1"]).output();
    assert!(!wrong.expect("it runs").status.success());
}

/// The next line of MONITOR without its time.
fn shown(watcher: &mut Client) -> String {
    let line = watcher.read().expect("a line");
    let line = String::from_utf8_lossy(line.bytes().expect("a simple string")).into_owned();
    let (time, rest) = line.split_once(' ').expect("time and the rest");
    let (seconds, micros) = time.split_once('.').expect("seconds and microseconds");
    assert!(seconds.parse::<u64>().is_ok() && micros.len() == 6, "{line}");
    rest.to_owned()
}

#[test]
fn monitor_shows_the_commands_of_every_core() {
    for shards in [1, 2, 4] {
        let server = Server::start(Options::shards(shards));
        let mut watcher = server.client();
        assert_eq!(watcher.ask("MONITOR"), Value::ok());
        // More connections than cores, so that every core has one.
        let mut clients: Vec<Client> = (0..8).map(|_| server.client()).collect();
        for (n, client) in clients.iter_mut().enumerate() {
            let port = client.tcp().local_addr().expect("it is connected").port();
            client.ask("SELECT 3");
            assert_eq!(
                shown(&mut watcher),
                format!("[0 127.0.0.1:{port}] \"SELECT\" \"3\"").replace("[0 ", "[3 ")
            );
            client.must(&args!["set", format!("key{n}"), b"a\"\n\xff"]);
            assert_eq!(
                shown(&mut watcher),
                format!("[3 127.0.0.1:{port}] \"set\" \"key{n}\" \"a\\\"\\n\\xff\"")
            );
        }
        let client = &mut clients[0];
        // As in Redis, MONITOR shows no administrative or refused commands and no passwords.
        client.ask("CONFIG GET port");
        client.ask("NONSENSE");
        client.ask("AUTH secret");
        assert!(shown(&mut watcher).ends_with("\"AUTH\" \"(redacted)\""));
        client.ask("MGET key0 key1 key2 key3 key4 key5");
        assert!(shown(&mut watcher).contains("\"MGET\" \"key0\""));
        assert!(
            String::from_utf8_lossy(client.ask("CLIENT LIST").bytes().expect("text")).contains("flags=O")
        );
        assert_eq!(watcher.ask("RESET"), Value::Simple("RESET".into()));
        client.ask("PING");
        client.ask("PING");
        assert_eq!(watcher.ask("ECHO mine"), Value::bulk("mine"), "nothing is shown any more");
    }
}

#[test]
fn a_monitor_that_does_not_read_is_closed_and_no_client_waits() {
    let server = Server::start(Options::shards(2).with(&["--client-output-buffer-limit", "replica 1mb 0 0"]));
    let mut watcher = server.client();
    assert_eq!(watcher.ask("MONITOR"), Value::ok());
    let mut client = server.client();
    let value = vec![b'v'; 10_000];
    for n in 0..2_000 {
        assert_eq!(client.must(&args!["SET", format!("key{n}"), value]), Value::ok());
    }
    let rest = watcher.read_to_close();
    assert!(rest.is_ok_and(|bytes| bytes.len() < 20_000_000), "it was closed before all was shown");
    let list = client.ask("CLIENT LIST");
    let list = String::from_utf8_lossy(list.bytes().expect("text"));
    assert!(!list.contains("flags=O") && list.contains(" oll=0 omem=0 "), "{list}");
    assert!(list.contains(" cmd=client|list "), "{list}");
}

#[test]
fn delays_are_noted_from_the_threshold_on() {
    let server = Server::start(Options::shards(2));
    let mut client = server.client();
    client.ask("DEBUG SLEEP 0.05");
    assert_eq!(client.ask("LATENCY LATEST"), Value::Array(Vec::new()), "off by default");
    let text = |value: &Value| String::from_utf8_lossy(value.bytes().expect("text")).into_owned();
    assert!(text(&client.ask("LATENCY DOCTOR")).contains("latency-monitor-threshold"));
    assert_eq!(client.ask("CONFIG SET latency-monitor-threshold 40"), Value::ok());
    let began = std::time::Instant::now();
    assert_eq!(client.ask("DEBUG SLEEP 0.1"), Value::ok());
    assert!(began.elapsed() >= std::time::Duration::from_millis(100));
    // LATENCY waits for all cores, and must not add samples of its own when one of them stalls.
    assert_eq!(client.ask("CONFIG SET latency-monitor-threshold 600000"), Value::ok());
    let latest = client.ask("LATENCY LATEST");
    let command = latest.items().iter().find(|event| event.items()[0] == Value::bulk("command"));
    let command = command.expect("it took longer than 40 ms").items().to_vec();
    assert!((90..10_000).contains(&command[2].int().expect("milliseconds")), "{command:?}");
    let history = client.ask("LATENCY HISTORY command");
    assert_eq!(history.items().last().expect("a sample").items()[0], command[1]);
    assert_eq!(client.ask("LATENCY HISTORY nothing"), Value::Array(Vec::new()));
    assert!(text(&client.ask("LATENCY GRAPH command")).starts_with("command - high "));
    assert!(
        client.ask("LATENCY GRAPH nothing").error_text().contains("No samples available for event 'nothing'")
    );
    assert!(text(&client.ask("LATENCY DOCTOR")).contains("command: "));
    assert_eq!(client.ask("LATENCY RESET command"), Value::Int(1));
    assert_eq!(client.ask("LATENCY HISTORY command"), Value::Array(Vec::new()));
}

#[test]
fn debug_sleep_holds_up_nobody_else() {
    let server = Server::start(Options::shards(1));
    let (mut sleeper, mut other) = (server.client(), server.client());
    let began = std::time::Instant::now();
    sleeper.send(&args!["DEBUG", "SLEEP", "3"]).expect("sent");
    sleeper.send(&args!["PING"]).expect("sent");
    for _ in 0..100 {
        assert_eq!(other.ask("PING"), Value::Simple("PONG".into()));
    }
    assert!(began.elapsed() < std::time::Duration::from_millis(2_900), "others are served");
    assert_eq!(sleeper.read().expect("a reply"), Value::ok());
    assert_eq!(sleeper.read().expect("a reply"), Value::Simple("PONG".into()));
    assert!(began.elapsed() >= std::time::Duration::from_millis(2_990));
    assert!(other.ask("DEBUG JMAP").error_text().contains("not supported"));
    assert!(other.ask("DEBUG SLEEP x").error_text().contains("takes seconds"));
}

#[test]
fn keys_stay_when_active_expiry_is_off_and_nobody_sees_them() {
    let server = Server::start(Options::shards(2));
    let mut client = server.client();
    assert_eq!(client.ask("DEBUG SET-ACTIVE-EXPIRE 0"), Value::ok());
    for n in 0..20 {
        client.ask(&format!("SET key{n} value PX 1"));
    }
    std::thread::sleep(std::time::Duration::from_millis(600));
    assert_eq!(client.info("expired_keys"), 0);
    assert!(client.ask("GET key0").is_nil());
    assert_eq!(client.ask("DEBUG SET-ACTIVE-EXPIRE 1"), Value::ok());
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
    while client.info("expired_keys") < 20 {
        assert!(std::time::Instant::now() < deadline);
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
}

/// Each new time leaves an entry in the time index. They must be cleared faster than a client can make them.
#[test]
fn keys_whose_end_is_put_off_again_and_again_are_deleted_soon() {
    const KEYS: usize = 5_000;
    const ROUNDS: u64 = 50;
    let server = Server::start(Options::shards(1));
    let mut client = server.client();
    let now_ms = || std::time::UNIX_EPOCH.elapsed().expect("it is after 1970").as_millis() as u64;
    let mut ends_ms = now_ms() + 4_000;
    for _ in 0..ROUNDS {
        ends_ms = (ends_ms + 1).max(now_ms() + 2_000);
        let set = |at| args!["SET", format!("key{at}"), "v", "PXAT", ends_ms.to_string()];
        let sets: Vec<_> = (0..KEYS).map(set).collect();
        client.must_all(&sets).iter().for_each(|reply| assert_eq!(*reply, Value::ok()));
    }
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(8);
    while client.info("expired_keys") < KEYS as u64 {
        assert!(std::time::Instant::now() < deadline, "{}", client.info_text());
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
}

/// Leaves many outdated expiry times in the memtable, all of them due, with active expiry turned off.
fn leave_outdated_expiry_times(client: &mut Client) {
    client.ask("SET first v");
    client.wait_for_first_flush();
    assert_eq!(client.ask("DEBUG SET-ACTIVE-EXPIRE 0"), Value::ok());
    let sets = vec![args!["SET", "key", "v", "PX", "500"]; 5_000];
    for _ in 0..30 {
        client.must_all(&sets).iter().for_each(|reply| assert_eq!(*reply, Value::ok()));
    }
    client.ask("DEL key");
    std::thread::sleep(Duration::from_millis(800));
}

/// The client only listens, because every request would wake the server.
#[test]
fn an_idle_server_catches_up_with_expiry() {
    let server = Server::start(Options::shards(1).with(&["--notify-keyspace-events", "Ex"]));
    let (mut client, mut listener) = (server.client(), server.client());
    leave_outdated_expiry_times(&mut client);
    listener.ask("SUBSCRIBE __keyevent@0__:expired");
    client.ask("SET last v PX 100");
    client.ask("DEBUG SET-ACTIVE-EXPIRE 1");
    listener.set_timeout(Duration::from_secs(5));
    assert_eq!(listener.read().expect("the key is deleted soon").items()[2], Value::bulk("last"));
}

#[test]
fn the_lag_of_expiry_includes_keys_of_the_memtable() {
    // The server may have caught up before the client gets to ask.
    let is_seen = (0..10).any(|_| {
        let server = Server::start(Options::shards(1));
        let mut client = server.client();
        leave_outdated_expiry_times(&mut client);
        client.ask("DEBUG SET-ACTIVE-EXPIRE 1");
        let is_seen = (0..200).any(|_| client.info("expire_lag_ms") >= 300);
        eventually("it has caught up", || client.info("expire_lag_ms") == 0);
        is_seen
    });
    assert!(is_seen, "expire_lag_ms never showed the keys that were due");
}

#[test]
fn memory_says_where_it_is() {
    for shards in [1, 4] {
        let server = Server::start(Options::shards(shards));
        let mut client = server.client();
        client.must(&args!["SET", "key", vec![b'x'; 1000]]);
        client.must(&args!["SET", "long", vec![b'x'; 200_000]]);
        let mut usage = |key: &str| client.ask(&format!("MEMORY USAGE {key}"));
        assert_eq!(usage("key"), Value::Int(1163));
        assert!(usage("long").int().expect("bytes") > 200_000);
        assert!(usage("none").is_nil());
        let stats = client.ask("MEMORY STATS");
        let names: Vec<String> = stats
            .items()
            .iter()
            .step_by(2)
            .map(|name| String::from_utf8_lossy(name.bytes().expect("a name")).into_owned())
            .collect();
        for name in ["total.allocated", "keys.count", "budget.block_cache", "used.hot_cache"] {
            let at =
                names.iter().position(|known| known == name).unwrap_or_else(|| panic!("{name}: {names:?}"));
            assert!(stats.items()[2 * at + 1].int().is_some(), "{name}");
        }
        assert!((1..=client.info("used_memory_peak")).contains(&client.info("used_memory")));
        let doctor = client.ask("MEMORY DOCTOR");
        assert!(!doctor.bytes().expect("text").is_empty());
        assert!(client.ask("MEMORY PURGE").error_text().contains("unknown subcommand"));
        assert!(
            client.ask("MEMORY USAGE").error_text().contains("wrong number of arguments for 'memory|usage'")
        );
    }
}

#[test]
fn keys_that_are_set_again_and_again_are_counted_once() {
    let server = Server::start(Options::shards(2));
    let mut client = server.client();
    for round in 0..50 {
        for key in 0..1000 {
            client.write_raw(format!("SET key:{key} {round}\r\n").as_bytes()).expect("it reads");
        }
        (0..1000).for_each(|_| assert_eq!(client.read().expect("it answers"), Value::ok()));
        // By then the keys are in RocksDB only.
        std::thread::sleep(std::time::Duration::from_millis(40));
    }
    assert_eq!(client.ask("DBSIZE"), Value::Int(1000));
    let keyspace = info(&mut client, "keyspace");
    let keys = keyspace.split("keys=").nth(1).and_then(|rest| rest.split(',').next());
    let keys: u32 = keys.and_then(|keys| keys.parse().ok()).expect("it has a line");
    assert!((900..1100).contains(&keys), "{keyspace}");
}

/// An estimate alone would take the only key of a database for one that was there before.
#[test]
fn databases_with_one_key_are_listed() {
    let mut server = Server::start(Options::shards(1));
    let set = |at: u32| args!["SET", format!("old{at}"), "1"];
    server.client().must_all(&(1..16).map(set).collect::<Vec<_>>());
    // From now on these keys are in files alone.
    server.terminate();
    server.restart();
    let mut client = server.client();
    for at in 1..16 {
        let table = args!["SELECT", at.to_string()];
        client.must_all(&[args!["SELECT", "0"], set(at), table, args!["SET", "k", "1"]]);
    }
    let keyspace = info(&mut client, "keyspace");
    let missing = (1..16).find(|at| !keyspace.contains(&format!("db{at}:keys=1,")));
    assert_eq!(missing, None, "{keyspace}");
}

#[test]
fn pauses_add_up_and_who_is_paused_counts_as_blocked() {
    let server = Server::start(Options::shards(2));
    let mut control = server.client();
    let mut clients: Vec<Client> = (0..3).map(|_| server.client()).collect();
    // This pause outlasts the test, so it cannot end while the clients are counted.
    for pause in ["600000 WRITE", "1 WRITE", "0 WRITE"] {
        assert_eq!(control.ask(&format!("CLIENT PAUSE {pause}")), Value::ok());
    }
    for client in &mut clients {
        client.write_raw(b"SET key value\r\n").expect("it reads");
    }
    eventually("the three are held", || control.info("blocked_clients") == 3);
    let list = control.ask("CLIENT LIST");
    let list = String::from_utf8_lossy(list.bytes().expect("text")).into_owned();
    assert_eq!(list.matches(" flags=b ").count(), 3, "{list}");
    assert!(control.ask("GET key").is_nil(), "reads go on");
    assert_eq!(control.ask("CLIENT UNPAUSE"), Value::ok());
    for client in &mut clients {
        assert_eq!(client.read().expect("an answer"), Value::ok());
    }

    let begun = Instant::now();
    for pause in ["1500 WRITE", "1 WRITE", "0 WRITE"] {
        assert_eq!(control.ask(&format!("CLIENT PAUSE {pause}")), Value::ok());
    }
    assert_eq!(clients[0].ask("SET key value"), Value::ok());
    assert!(begun.elapsed() >= Duration::from_millis(1500), "the longest counts");
    assert_eq!(control.info("blocked_clients"), 0);

    // The strongest is in force to the end of the longest.
    let begun = Instant::now();
    assert_eq!(control.ask("CLIENT PAUSE 600 ALL"), Value::ok());
    assert_eq!(control.ask("CLIENT PAUSE 900 WRITE"), Value::ok());
    let may_have_ended_before = begun.elapsed() >= Duration::from_millis(600);
    assert_eq!(clients[0].ask("GET key"), Value::bulk("value"));
    assert!(may_have_ended_before || begun.elapsed() >= Duration::from_millis(900));
    assert_eq!(control.ask("CLIENT PAUSE 60000 ALL"), Value::ok());
    assert_eq!(control.ask("CLIENT UNPAUSE"), Value::ok());
    assert_eq!(clients[0].ask("GET key"), Value::bulk("value"));
}

/// As in Redis, but that CLIENT goes on, which ends the pause.
#[test]
fn a_pause_of_all_commands_holds_those_who_log_in() {
    let password = ["--requirepass", "secret"];
    let server = Server::start(Options::shards(2).with(&password));
    let mut control = server.client();
    assert_eq!(control.ask("AUTH secret"), Value::ok());
    assert_eq!(control.ask("CLIENT PAUSE 60000 ALL"), Value::ok());
    let lines = ["AUTH secret", "HELLO 2 AUTH default secret", "RESET", "QUIT"];
    let mut clients = lines.map(|line| {
        let mut client = server.client();
        client.write_raw(format!("{line}\r\n").as_bytes()).expect("it reads");
        client
    });
    let deadline = Instant::now() + Duration::from_secs(20);
    while control.ask("CLIENT LIST").said().matches(" flags=b ").count() < lines.len() {
        assert!(Instant::now() < deadline, "{}", control.ask("CLIENT LIST").said());
    }
    assert_eq!(control.ask("CLIENT UNPAUSE"), Value::ok());
    for (client, line) in clients.iter_mut().zip(lines) {
        assert_eq!(client.read().expect("an answer").error_text(), "", "{line}");
    }

    // Here other nodes may log in, and would take this one for dead.
    let server = Server::start(Options::shards(1).with(&["--instance-mode", "sharding"]).with(&password));
    let mut control = server.client();
    assert_eq!(control.ask("AUTH secret"), Value::ok());
    assert_eq!(control.ask("CLIENT PAUSE 60000 ALL"), Value::ok());
    assert_eq!(server.client().ask("AUTH secret"), Value::ok());
}

/// As in Redis, whatever may reach replicas waits, and nothing else.
#[test]
fn a_pause_of_writes_holds_messages_and_scripts_in_transactions() {
    let server = Server::start(Options::shards(2));
    let mut control = server.client();
    let mut clients: Vec<Client> = (0..5).map(|_| server.client()).collect();
    let queued = ["EVAL return(redis.call('incr',KEYS[1])) 1 k", "FUNCTION FLUSH"];
    for (client, line) in clients.iter_mut().zip(queued) {
        client.ask("MULTI");
        client.ask(line);
    }
    assert_eq!(control.ask("CLIENT PAUSE 60000 WRITE"), Value::ok());
    let lines = ["EXEC", "EXEC", "FUNCTION FLUSH", "PUBLISH x 1", "PFCOUNT k2"];
    for (client, line) in clients.iter_mut().zip(lines) {
        client.write_raw(format!("{line}\r\n").as_bytes()).expect("it reads");
    }
    let deadline = Instant::now() + Duration::from_secs(20);
    while control.info("blocked_clients") < 5 {
        assert!(Instant::now() < deadline, "{}", info(&mut control, "clients"));
    }
    for line in ["MULTI", "GET k", "EVAL_RO return(redis.call('get',KEYS[1])) 1 k"] {
        control.ask(line);
    }
    assert_eq!(control.ask("EXEC"), Value::Array(vec![Value::NilBulk, Value::NilBulk]));
    assert_eq!(control.ask("CLIENT UNPAUSE"), Value::ok());
    let replies = clients.iter_mut().map(|client| client.read().expect("an answer"));
    let of_exec = |reply| Value::Array(vec![reply]);
    let expected = [of_exec(Value::Int(1)), of_exec(Value::ok()), Value::ok(), Value::Int(0), Value::Int(0)];
    assert_eq!(replies.collect::<Vec<_>>(), expected);
}

/// As in Redis.
#[test]
fn what_a_pause_holds_is_not_even_queued() {
    let server = Server::start(Options::shards(2));
    let mut control = server.client();
    let of_writes = ["SET k 1", "PUBLISH x 1", "EVAL return(1) 0", "FUNCTION FLUSH"];
    let of_all = ["GET k", "PING", "CLIENT ID", "SUBSCRIBE x"];
    for (pause, held, passes) in [("WRITE", of_writes, "GET k"), ("ALL", of_all, "SAVE")] {
        let in_transaction = |_| {
            let mut client = server.client();
            assert_eq!(client.ask("MULTI"), Value::ok());
            client
        };
        let (mut clients, mut other) = (held.map(in_transaction), in_transaction(""));
        assert_eq!(control.ask(&format!("CLIENT PAUSE 60000 {pause}")), Value::ok());
        for (client, line) in clients.iter_mut().zip(held) {
            client.write_raw(format!("{line}\r\n").as_bytes()).expect("it reads");
        }
        let deadline = Instant::now() + Duration::from_secs(20);
        while control.ask("CLIENT LIST").said().matches(" flags=xb ").count() < held.len() {
            assert!(Instant::now() < deadline, "{}", control.ask("CLIENT LIST").said());
        }
        // SAVE is refused, not held.
        other.ask(passes);
        assert_eq!(control.ask("CLIENT UNPAUSE"), Value::ok());
        for (client, line) in clients.iter_mut().zip(held) {
            assert_eq!(client.read().expect("an answer"), Value::Simple(b"QUEUED".to_vec()), "{line}");
        }
    }
}

#[test]
fn who_waits_for_replicas_is_blocked_and_can_be_unblocked() {
    let server = Server::start(Options::shards(2));
    let (mut client, mut other) = (server.client(), server.client());
    let id = client.ask("CLIENT ID").int().expect("an id");
    let unblocked = Value::Error(b"UNBLOCKED client unblocked via CLIENT UNBLOCK".to_vec());
    for (how, reply) in [("", Value::Int(0)), (" ERROR", unblocked)] {
        client.send(&args!["WAIT", "1", "0"]).expect("it is connected");
        let deadline = Instant::now() + Duration::from_secs(20);
        while other.info("blocked_clients") == 0 {
            assert!(Instant::now() < deadline, "it does not count as blocked");
        }
        assert_eq!(other.ask(&format!("CLIENT UNBLOCK {id}{how}")), Value::Int(1));
        assert_eq!(client.read().expect("an answer"), reply);
    }
    assert_eq!(other.ask(&format!("CLIENT UNBLOCK {id}")), Value::Int(0));
}

#[test]
fn the_slow_log_says_what_a_command_has_waited_for() {
    let server = Server::start(Options::shards(2));
    let (mut busy, mut quiet) = (server.client(), server.client());
    assert_eq!(quiet.ask("CONFIG SET slowlog-log-slower-than 0"), Value::ok());
    // These are on both cores.
    for key in ["a", "b", "c", "d"] {
        haypile_tests::nodes::eventually("a write meets the script", || {
            quiet.ask("SLOWLOG RESET");
            busy.begin(&args!["EVAL", "for i = 1, 2e7 do end redis.call('del', KEYS[1])", "1", key]);
            for _ in 0..10 {
                quiet.must_all(&[args!["INCR", key], args!["GET", key]]);
            }
            assert!(busy.read().expect("it answers").is_nil());
            let stages = quiet.ask("SLOWLOG STAGES -1");
            let has = |cause: &&str| stages.items().iter().any(|entry| entry.items()[3].said() == *cause);
            ["pool", "keys", "order"].iter().all(has)
        });
    }
}
