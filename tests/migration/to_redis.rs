//! Tests of the ways out: RDB files that redis-server loads, and redis-server as a replica of haypile.

use haypile_tests::harness::{Options, Server, Value, haypile_binary, installed};
use haypile_tests::nodes::{eventually, is_up, pk, replicate};
use haypile_tests::redis_data::{Load, fill, same, same_keys};
use haypile_tests::{args, harness};
use std::path::Path;
use std::process::{Command, Output};
use std::thread::sleep;
use std::time::{Duration, Instant};

fn run(program: impl AsRef<std::ffi::OsStr>, arguments: &[&str]) -> Output {
    Command::new(program).args(arguments).output().expect("it can be run")
}

#[track_caller]
fn export(arguments: &[&str], file: &Path) {
    let file = file.to_str().expect("temporary directories have plain names");
    let done = run(haypile_binary(), &[&["export", file], arguments].concat());
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    let checked = run("redis-check-rdb", &[file]);
    assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stdout));
}

/// A redis-server that has loaded this file.
fn redis_with(file: &Path) -> Server {
    let mut redis = Server::start(Options::redis().with(&["--appendonly", "no"]));
    redis.terminate();
    std::fs::copy(file, redis.data_dir().join("dump.rdb")).expect("there is room");
    redis.restart();
    redis
}

const LIBRARY: &str = "#!lua name=lib\nredis.register_function('seven', function() return 7 end)";

#[test]
fn redis_loads_what_is_exported_from_a_running_node_and_from_its_directory() {
    if !installed("redis-server") {
        return;
    }
    let mut node = Server::start(Options::shards(2));
    fill(&node, 300);
    let mut client = node.client();
    client.must(&args!["FUNCTION", "LOAD", LIBRARY]);
    // Hashes whose fields have ended are not there, although they are still stored.
    client.ask("HSET ends a 1");
    client.ask("HPEXPIRE ends 1 FIELDS 1 a");
    // Those with short ends.
    sleep(Duration::from_millis(2_500));
    let dir = tempfile::tempdir().expect("a directory");
    let (running, stopped) = (dir.path().join("running.rdb"), dir.path().join("stopped.rdb"));
    export(&["-p", &node.port().to_string()], &running);
    let redis = redis_with(&running);
    assert!(same(&node, &redis) > 5_000);
    assert_eq!(redis.client().ask("FCALL seven 0"), Value::Int(7));
    drop(redis);
    node.terminate();
    export(&["--data-dir", node.data_dir().to_str().expect("a plain name")], &stopped);
    node.restart();
    assert!(same(&node, &redis_with(&stopped)) > 5_000);
}

#[test]
fn an_export_under_load_is_one_moment() {
    if !installed("redis-server") {
        return;
    }
    let node = Server::start(Options::shards(4));
    fill(&node, 100);
    let load = Load::start(&node);
    // Each transaction on two shards sets both to the same number.
    let mut client = node.client();
    let (end, ends) = std::sync::mpsc::channel::<()>();
    let writer = std::thread::spawn(move || {
        let mut number = 0;
        while ends.try_recv().is_err() {
            number += 1;
            let value = number.to_string();
            let pairs = (0..8).flat_map(|at| [format!("pair:{at}"), value.clone()]);
            let words: Vec<Vec<u8>> =
                ["MSET".into()].into_iter().chain(pairs).map(String::into_bytes).collect();
            assert_eq!(client.must(&words), Value::ok());
        }
        number
    });
    eventually("the writer has begun", || node.client().ask("EXISTS pair:0") == Value::Int(1));
    let dir = tempfile::tempdir().expect("a directory");
    for round in 0..5 {
        let file = dir.path().join(format!("{round}.rdb"));
        export(&["-p", &node.port().to_string()], &file);
        let redis = redis_with(&file);
        let read = redis.client().ask("MGET pair:0 pair:1 pair:2 pair:3 pair:4 pair:5 pair:6 pair:7");
        let first = &read.items()[0];
        assert!(!first.is_nil() && read.items().iter().all(|value| value == first), "{read:?}");
    }
    end.send(()).expect("it runs");
    assert!(writer.join().expect("it wrote") > 10);
    load.end();
}

/// Waits until a replica has everything, and all short ends have come.
#[track_caller]
fn catch_up(node: &Server) {
    sleep(Duration::from_millis(2_500));
    let mut client = node.client();
    client.must(&args!["SET", "last", "1"]);
    assert_eq!(client.ask("WAIT 1 60000"), Value::Int(1), "it is not followed: {}", client.info_text());
}

#[test]
fn a_redis_follows_under_load_through_cuts_and_restarts_and_takes_over() {
    if !installed("redis-server") {
        return;
    }
    let mut node = Server::start(Options::shards(3));
    fill(&node, 100);
    node.client().must(&args!["FUNCTION", "LOAD", LIBRARY]);
    let mut redis = Server::start(Options::redis().with(&["--appendonly", "no"]));
    let load = Load::start(&node);
    let port = node.port().to_string();
    redis.client().must(&args!["REPLICAOF", "127.0.0.1", &port]);
    for _ in 0..3 {
        sleep(Duration::from_millis(700));
        redis.client().ask("CLIENT KILL TYPE master");
    }
    sleep(Duration::from_millis(1_500));
    assert_eq!(node.client().info("sync_full"), 1, "after a cut it goes on where it was");
    load.end();
    catch_up(&node);
    assert!(same_keys(&node, &redis, false) > 2_000);
    assert_eq!(node.client().info("connected_slaves"), 1);
    // Whole tables.
    for line in ["SWAPDB 0 3", "SELECT 9", "FLUSHDB", "SET after flush"] {
        node.client().ask(line);
    }
    node.kill9();
    node.restart();
    let load = Load::start(&node);
    sleep(Duration::from_secs(2));
    load.end();
    catch_up(&node);
    same_keys(&node, &redis, false);
    assert_eq!(redis.client().ask("REPLICAOF NO ONE"), Value::ok());
    assert_eq!(redis.client().ask("SET own 1"), Value::ok());
    assert_eq!(redis.client().ask("FCALL seven 0"), Value::Int(7));
    redis.terminate();
}

/// A list whose elements are not all in one record is sent whole after LSET, as it is by then.
#[test]
fn a_redis_that_lags_has_what_was_written_behind_a_flush_and_a_swap() {
    if !installed("redis-server") {
        return;
    }
    let node = Server::start(Options::shards(2));
    let redis = Server::start(Options::redis().with(&["--appendonly", "no"]));
    let mut client = node.client();
    let push = |key: &str, item: &str| format!("RPUSH {key}{}", format!(" {item}").repeat(3_000));
    let mut run = |lines: &[&str]| {
        for line in lines {
            assert_eq!(client.ask(line).error_text(), "", "{line:.40}");
        }
    };
    run(&[&push("flushed", "old"), "SELECT 1", &push("swapped", "old"), "SELECT 3"]);
    run(&[&format!("XADD stream 7-0 field {}", "x".repeat(3_000)), "XGROUP CREATE stream app 0"]);
    redis.client().must(&args!["REPLICAOF", "127.0.0.1", node.port().to_string()]);
    catch_up(&node);
    redis.signal("STOP");
    // More than the connection holds.
    let value = "v".repeat(1 << 20);
    (0..24).for_each(|at| run(&[&format!("SET filler:{at} {value}")]));
    run(&["XGROUP SETID stream app 5-0", "SELECT 0", "LSET flushed 1500 other", "FLUSHDB"]);
    run(&[&push("flushed", "new"), "SELECT 1", "LSET swapped 1500 other", "SWAPDB 1 2"]);
    run(&[&push("swapped", "new")]);
    redis.signal("CONT");
    catch_up(&node);
    assert_eq!(node.client().info("sync_full"), 1, "it was not copied anew");
    // Both lists that were swapped, the other one, the stream, what fills, and the last key.
    assert_eq!(same_keys(&node, &redis, false), 2 + 1 + 1 + 24 + 1);
}

#[test]
fn a_redis_gets_what_commands_that_share_a_record_have_done() {
    if !installed("redis-server") {
        return;
    }
    let node = Server::start(Options::shards(1));
    let redis = Server::start(Options::redis().with(&["--appendonly", "no"]));
    redis.client().must(&args!["REPLICAOF", "127.0.0.1", node.port().to_string()]);
    catch_up(&node);
    let mut client = node.client();
    // A capital stands for an item that fills a chunk.
    let word = |word: &str| {
        word.repeat(if word.len() == 1 && word.starts_with(char::is_uppercase) { 1_000 } else { 1 })
    };
    let pipelines = [
        "RPUSH tail A B C D E",
        "LINSERT tail AFTER E F",
        "RPOP tail, RPUSH tail X, LPOP tail",
        "RPUSH head A B C D E",
        "LINSERT head BEFORE A F",
        "LPOP head, LPUSH head X, RPOP head",
        "RPUSH holes A B X C X",
        "LREM holes 0 X",
        "SET emptied v",
        "MULTI, DEL emptied, XADD emptied MAXLEN 0 5-0 f v, EXEC",
        "XADD lowered 1-0 f v",
        "XSETID lowered 100-0",
        "XSETID lowered 5-0, XADD lowered 6-0 f v",
        "XADD claimed 1-0 f v",
        "XGROUP CREATE claimed g 0",
        "XREADGROUP GROUP g a STREAMS claimed >",
        "XCLAIM claimed g b 0 1-0, XDEL claimed 1-0",
    ];
    for pipeline in pipelines {
        let words = |line: &str| line.split(' ').map(|of| word(of).into_bytes()).collect();
        let replies = client.must_all(&pipeline.split(", ").map(words).collect::<Vec<_>>());
        assert!(replies.iter().all(|reply| reply.error_text().is_empty()), "{pipeline}: {replies:?}");
    }
    catch_up(&node);
    for line in [
        "LRANGE tail 0 -1",
        "LRANGE head 0 -1",
        "LRANGE holes 0 -1",
        "TYPE emptied",
        "XRANGE lowered - +",
        "XPENDING claimed g",
    ] {
        assert!(redis.client().ask(line) == client.ask(line), "{line}");
    }
    assert_eq!(client.info("sync_full"), 1);
    let swaps = [args!["MULTI"], args!["SWAPDB", "0", "1"], args!["SWAPDB", "1", "2"], args!["EXEC"]];
    assert_eq!(client.must_all(&swaps)[3], Value::Array(vec![Value::ok(); 2]));
    catch_up(&node);
    same_keys(&node, &redis, false);
}

#[test]
fn wait_counts_no_redis_before_it_has_the_whole_list_that_was_changed() {
    if !installed("redis-server") {
        return;
    }
    let node = Server::start(Options::shards(2));
    let redis = Server::start(Options::redis().with(&["--appendonly", "no"]));
    let mut client = node.client();
    client.ask(&format!("RPUSH list{}", " item".repeat(3_000)));
    redis.client().must(&args!["REPLICAOF", "127.0.0.1", node.port().to_string()]);
    catch_up(&node);
    // Once a second it acknowledges all that it has been sent.
    sleep(Duration::from_millis(1_500));
    redis.signal("STOP");
    assert_eq!(client.ask("LSET list 1500 other"), Value::ok());
    assert_eq!(client.ask("WAIT 1 1000"), Value::Int(0));
    redis.signal("CONT");
    assert_eq!(client.ask("WAIT 1 60000"), Value::Int(1));
    assert_eq!(redis.client().ask("LINDEX list 1500"), Value::bulk("other"));
}

#[test]
fn a_redis_gets_the_rename_of_a_large_value_as_one_transaction() {
    if !installed("redis-server") {
        return;
    }
    let node = Server::start(Options::shards(2));
    let redis = Server::start(Options::redis().with(&["--appendonly", "no"]));
    let (mut client, mut reader) = (node.client(), redis.client());
    let fields = (0..20_000).flat_map(|field| args![field.to_string(), [b'x'; 200]]);
    client.must(&args!["HSET", "a"].into_iter().chain(fields).collect::<Vec<_>>());
    reader.must(&args!["REPLICAOF", "127.0.0.1", node.port().to_string()]);
    catch_up(&node);
    for [from, to] in [["a", "b"], ["b", "a"]].repeat(3) {
        client.begin(&args!["RENAME", from, to]);
        let until = Instant::now() + Duration::from_secs(60);
        while reader.ask(&format!("HLEN {to}")) != Value::Int(20_000) {
            assert_eq!(reader.ask("EXISTS a b"), Value::Int(1));
            assert!(Instant::now() < until, "it does not arrive");
        }
        assert_eq!(client.read().unwrap(), Value::ok());
    }
}

/// The Redis stands still meanwhile, so the values have moved on when their turn comes.
#[test]
fn a_redis_never_lacks_a_large_value_that_has_moved_on() {
    if !installed("redis-server") {
        return;
    }
    let node = Server::start(Options::shards(2));
    let redis = Server::start(Options::redis().with(&["--appendonly", "no"]));
    let (mut client, mut reader) = (node.client(), redis.client());
    for (key, count) in [("a", 20_000), ("b", 20_001)] {
        let fields = (0..count).flat_map(|field| args![field.to_string(), [b'x'; 200]]);
        client.must(&args!["HSET", key].into_iter().chain(fields).collect::<Vec<_>>());
    }
    reader.must(&args!["REPLICAOF", "127.0.0.1", node.port().to_string()]);
    catch_up(&node);
    let lengths = "local all = {} for at, key in ipairs(KEYS) do all[at] = redis.call('HLEN', key) end
        table.sort(all) return all";
    for round in 1..=2 {
        redis.signal("STOP");
        for _ in 0..100 {
            client.must(&args!["SET", "filler", vec![b'v'; 200_000]]);
        }
        for [from, to] in [["a", "c"], ["b", "a"], ["c", "d"], ["d", "b"]] {
            client.must(&args!["RENAME", from, to]);
            client.must(&args!["MSET", "one", round.to_string(), "other", round.to_string()]);
        }
        client.ask("INCR rounds");
        redis.signal("CONT");
        let until = Instant::now() + Duration::from_secs(60);
        while reader.ask("GET rounds") != Value::bulk(round.to_string()) {
            let found = reader.must(&args!["EVAL", lengths, "4", "a", "b", "c", "d"]);
            assert_eq!(found.items(), [0, 0, 20_000, 20_001].map(Value::Int));
            assert!(Instant::now() < until, "it does not arrive");
        }
    }
    catch_up(&node);
    assert_eq!(reader.ask("HLEN a"), Value::Int(20_000));
    assert_eq!(client.info("sync_full"), 1);
}

#[test]
fn a_redis_keeps_up_while_a_large_value_is_renamed_without_a_pause() {
    if !installed("redis-server") {
        return;
    }
    let node = Server::start(Options::shards(2));
    let redis = Server::start(Options::redis().with(&["--appendonly", "no"]));
    let (mut client, mut reader) = (node.client(), redis.client());
    reader.must(&args!["REPLICAOF", "127.0.0.1", node.port().to_string()]);
    catch_up(&node);
    let fields = (0..20_000).flat_map(|field| args![field.to_string(), [b'x'; 200]]);
    client.must(&args!["HSET", "a"].into_iter().chain(fields).collect::<Vec<_>>());
    let round = [args!["RENAME", "a", "b"], args!["RENAME", "b", "a"], args!["INCR", "rounds"]];
    let rounds = vec![round; 3].concat();
    for _ in 0..5 {
        let before = reader.ask("GET rounds");
        eventually("it gets further", || {
            client.must_all(&rounds);
            reader.ask("GET rounds") != before
        });
    }
    assert_eq!(client.info("sync_full"), 1);
}

#[test]
fn wait_counts_no_redis_that_still_loads_its_copy() {
    let node = Server::start(Options::shards(1));
    let (mut client, mut redis) = (node.client(), node.client());
    assert_eq!(client.ask("SET key value"), Value::ok());
    redis.send(&args!["PSYNC", "?", "-1"]).expect("the connection is open");
    let until = Instant::now() + Duration::from_secs(30);
    while !client.info_text().contains("state=online") {
        assert!(Instant::now() < until, "it does not get its copy: {}", client.info_text());
        sleep(Duration::from_millis(5));
    }
    assert_eq!(client.ask("WAIT 1 300"), Value::Int(0));
    redis.send(&args!["REPLCONF", "ACK", "0"]).expect("the connection is open");
    assert_eq!(client.ask("WAIT 1 60000"), Value::Int(1));
}

#[test]
fn a_redis_that_stands_still_is_cut_at_its_limit_and_holds_up_nobody() {
    if !installed("redis-server") {
        return;
    }
    let limit = ["--client-output-buffer-limit", "replica 8mb 0 0"];
    let node = Server::start(Options::shards(2).with(&limit));
    let redis = Server::start(Options::redis().with(&["--appendonly", "no"]));
    redis.client().must(&args!["REPLICAOF", "127.0.0.1", node.port().to_string()]);
    catch_up(&node);
    redis.signal("STOP");
    let (mut client, value, began) = (node.client(), vec![b'v'; 60_000], Instant::now());
    let before = node.resident_bytes();
    let mut number = 0;
    while client.info("connected_slaves") == 1 {
        assert!(began.elapsed() < Duration::from_secs(60), "it is not cut");
        let batch: Vec<_> = (0..50).map(|at| args!["SET", format!("key:{}", number + at), value]).collect();
        client.must_all(&batch);
        number += 50;
    }
    assert!(node.resident_bytes() < before + (200 << 20));
    redis.signal("CONT");
    catch_up(&node);
    same(&node, &redis);
}

#[test]
fn an_export_that_fails_leaves_no_file_and_says_why() {
    let node = Server::start(Options::shards(1).with(&["--requirepass", "secret"]));
    let dir = tempfile::tempdir().expect("a directory");
    let port = node.port().to_string();
    let file = dir.path().join("out.rdb");
    let name = file.to_str().expect("a plain name");
    let said = |arguments: &[&str]| {
        let done = run(haypile_binary(), arguments);
        assert!(!done.status.success());
        String::from_utf8_lossy(&done.stderr).into_owned()
    };
    assert!(said(&["export", name, "-p", &port]).contains("NOAUTH"));
    assert!(said(&["export", "/nowhere/out.rdb", "-p", &port, "-a", "secret"]).contains("/nowhere/out.rdb"));
    let data = node.data_dir();
    let in_use = said(&["export", name, "--data-dir", data.to_str().expect("a plain name")]);
    assert!(in_use.contains("in use") || in_use.contains("uses"), "{in_use}");
    let missing = dir.path().join("missing");
    let none = said(&["export", name, "--data-dir", missing.to_str().expect("a plain name")]);
    assert!(none.contains("no data directory"), "{none}");
    assert_eq!(std::fs::read_dir(dir.path()).expect("it is there").count(), 0);
}

#[test]
fn a_node_that_lacks_slots_is_exported_only_on_request() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("out.rdb");
    let node = Server::start(Options::shards(1).with(&["--instance-mode", "sharding"]));
    assert_eq!(node.client().ask("PKCLUSTER ADDSLOTS 0-511"), Value::ok());
    let (name, port) = (file.to_str().expect("a plain name"), node.port().to_string());
    let refused = run(haypile_binary(), &["export", name, "-p", &port]);
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(said.contains("only 512 of 1024 slots") && said.contains("--partial"), "{said}");
    assert!(!refused.status.success() && !file.exists());
    // As `redis-cli --rdb` and `--functions-rdb` ask.
    for (option, answer) in [("rdb-only 1", "-ERR this node has only"), ("rdb-filter-only functions", "$")] {
        let mut client = node.client();
        assert_eq!(client.ask(&format!("REPLCONF {option}")), Value::ok());
        client.write_raw(b"SYNC\r\n").expect("it is connected");
        let said = String::from_utf8_lossy(&client.read_to_close().expect("it ends")).into_owned();
        assert!(said.trim_start().starts_with(answer), "{said}");
    }
    let done = run(haypile_binary(), &["export", name, "-p", &port, "--partial"]);
    let said = String::from_utf8_lossy(&done.stdout);
    assert!(done.status.success() && said.contains("only the slots that this node has"), "{said}");
}

#[test]
fn a_redis_replicates_only_while_the_node_has_all_slots() {
    if !installed("redis-server") {
        return;
    }
    let [node, other] =
        [0; 2].map(|_| Server::start(Options::shards(1).with(&["--instance-mode", "sharding"])));
    let redis = Server::start(Options::redis().with(&["--appendonly", "no"]));
    assert_eq!(pk(node.address(), "ADDSLOTS 0-511"), "OK");
    replicate(&redis, &node);
    eventually("it has asked", || redis.log_tail().contains("only 512 of 1024 slots") || is_up(&redis));
    assert!(!is_up(&redis));
    assert_eq!(pk(node.address(), "ADDSLOTS 512-1023"), "OK");
    node.client().must_all(&(0..100).map(|key| args!["SET", format!("key{key}"), "v"]).collect::<Vec<_>>());
    eventually("it has all keys", || is_up(&redis) && redis.client().ask("DBSIZE") == Value::Int(100));
    assert_eq!(pk(node.address(), &format!("MIGRATESLOT 0-511 127.0.0.1 {}", other.port())), "OK");
    eventually("the link is down", || !is_up(&redis));
    assert_eq!(redis.client().ask("DBSIZE"), Value::Int(100), "it keeps what it had");
}

#[test]
fn what_is_written_during_a_slow_copy_is_kept_for_the_redis() {
    if !installed("redis-server") {
        return;
    }
    let small = ["--binlog-segment-bytes", "1MiB", "--binlog-retention-bytes", "2MiB"];
    let node = Server::start(Options::shards(2).with(&small));
    let (mut client, value) = (node.client(), vec![b'v'; 50_000]);
    let mut write = |from: usize| {
        let batch: Vec<_> = (from..from + 100).map(|at| args!["SET", format!("key:{at}"), value]).collect();
        client.must_all(&batch);
    };
    // More than the connection holds.
    (0..800).step_by(100).for_each(&mut write);
    let redis = Server::start(Options::redis().with(&["--appendonly", "no"]));
    redis.client().must(&args!["REPLICAOF", "127.0.0.1", node.port().to_string()]);
    let until = Instant::now() + Duration::from_secs(30);
    while node.client().info("connected_slaves") == 0 {
        assert!(Instant::now() < until, "it does not connect");
        sleep(Duration::from_millis(5));
    }
    redis.signal("STOP");
    (0..1_500).step_by(100).for_each(&mut write);
    redis.signal("CONT");
    catch_up(&node);
    assert_eq!(node.client().info("sync_full"), 1, "one copy was enough");
    assert_eq!(same(&node, &redis), 1_501);
    // Afterwards it takes no more room than before.
    (0..800).step_by(100).for_each(&mut write);
    catch_up(&node);
    (0..800).step_by(100).for_each(&mut write);
    // The last writes stay in the log until they are flushed, and sent to the Redis.
    eventually("fewer than 60 files of log are left", || {
        let logs =
            (0..2).flat_map(|shard| std::fs::read_dir(node.data_dir().join(format!("shard-{shard:03}/log"))));
        let files = logs.flatten().filter(|file| {
            file.as_ref().expect("it can be read").file_name().to_string_lossy().ends_with(".log")
        });
        files.count() < 60
    });
}

/// A node that has slots of its own beside those that it follows.
#[test]
fn a_swap_of_some_slots_has_the_redis_copied_anew() {
    if !installed("redis-server") {
        return;
    }
    let primary = Server::start(Options::shards(1));
    let node = Server::start(Options::shards(2).with(&["--instance-mode", "sharding"]));
    let redis = Server::start(Options::redis().with(&["--appendonly", "no"]));
    let mut pk = node.client();
    let to = format!("127.0.0.1 {}", primary.port());
    for line in ["PKCLUSTER ADDTABLE 1 1024", "PKCLUSTER ADDSLOTS 0-1023", "PKCLUSTER ADDSLOTS 0-1023 1"] {
        pk.ask(line);
    }
    for line in [format!("PKCLUSTER SLOTSSLAVEOF {to} 0-511"), format!("PKCLUSTER SLOTSSLAVEOF {to} 0-511 1")]
    {
        assert_eq!(pk.ask(&line), Value::ok(), "{line}");
    }
    // Some of the keys are in slots that the node writes, the others in those that it follows.
    let fill = |client: &mut harness::Client, who: &str| {
        for db in 0..2 {
            client.ask(&format!("SELECT {db}"));
            for key in 0..200 {
                client.ask(&format!("SET {who}:{key} {db}"));
            }
        }
    };
    fill(&mut node.client(), "own");
    fill(&mut primary.client(), "followed");
    redis.client().must(&args!["REPLICAOF", "127.0.0.1", node.port().to_string()]);
    await_strings(&node, &redis);
    assert_eq!(primary.client().ask("SWAPDB 0 1"), Value::ok());
    fill(&mut primary.client(), "later");
    await_strings(&node, &redis);
    assert_eq!(node.client().info("sync_full"), 2);
}

/// Waits until both have the same strings in the first two databases.
fn await_strings(node: &Server, redis: &Server) {
    let strings = |server: &Server| {
        let (mut client, mut all) = (server.client(), Vec::new());
        for db in 0..2 {
            client.ask(&format!("SELECT {db}"));
            let mut names: Vec<_> = client.ask("KEYS *").items().to_vec();
            names.sort_by_key(|name| name.bytes().map(<[u8]>::to_vec));
            let get = |name: &Value| args!["GET", name.bytes().expect("a name")];
            let values = client.must_all(&names.iter().map(get).collect::<Vec<_>>());
            all.push((names, values));
        }
        all
    };
    let until = Instant::now() + Duration::from_secs(30);
    // What the primary has written may still be on its way to the node.
    sleep(Duration::from_secs(2));
    while strings(node) != strings(redis) {
        assert!(Instant::now() < until, "they differ");
        sleep(Duration::from_millis(200));
    }
    assert!(strings(node)[0].0.len() > 100);
}

/// Keys of all types, so many of each small kind in three databases, followed through everything.
fn many_keys_follow(count: usize) -> usize {
    let mut node = Server::start(Options::shards(2).memory_budget("1GiB"));
    fill(&node, count);
    let mut redis = Server::start(Options::redis().with(&["--save", "3600 1", "--appendonly", "no"]));
    let load = Load::start(&node);
    let port = node.port().to_string();
    redis.client().must(&args!["REPLICAOF", "127.0.0.1", &port]);
    let is_up = |redis: &Server| {
        let until = Instant::now() + Duration::from_secs(900);
        while !redis.client().info_text().contains("master_link_status:up") {
            assert!(Instant::now() < until, "it does not get its copy: {}", redis.client().info_text());
            sleep(Duration::from_millis(200));
        }
    };
    is_up(&redis);
    assert_eq!(node.client().info("sync_full"), 1, "one copy is enough");
    for _ in 0..5 {
        redis.client().ask("CLIENT KILL TYPE master");
        sleep(Duration::from_secs(2));
        is_up(&redis);
    }
    assert_eq!(node.client().info("sync_full"), 1, "after a cut it goes on where it was");
    // It saves what it has and where it was.
    redis.terminate();
    sleep(Duration::from_secs(2));
    redis.restart();
    redis.client().must(&args!["REPLICAOF", "127.0.0.1", &port]);
    is_up(&redis);
    load.end();
    for crash in [true, false] {
        if crash {
            node.kill9()
        } else {
            node.terminate()
        }
        node.restart();
        let load = Load::start(&node);
        sleep(Duration::from_secs(3));
        is_up(&redis);
        load.end();
    }
    is_up(&redis);
    catch_up(&node);
    let keys = same_keys(&node, &redis, false);
    assert_eq!(redis.client().ask("REPLICAOF NO ONE"), Value::ok());
    assert_eq!(redis.client().ask("SET own 1"), Value::ok());
    redis.terminate();
    keys
}

#[test]
#[ignore = "takes minutes: make test-long"]
fn a_million_keys_of_all_types_follow_and_take_over() {
    if installed("redis-server") {
        assert!(many_keys_follow(27_000) >= 1_000_000);
    }
}
