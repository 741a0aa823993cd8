//! Damage in a log: older values that come back without a word, and starts that are refused although nothing is lost or
//! another copy has it.

use super::*;
use haypile_tests::damage::{scrub, status};
use haypile_tests::disks::{Writers, Written, assert_kept};
use haypile_tests::harness::{Client, haypile_binary};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::{contents, take_writes};
use haypile_tests::preload::preload;
use std::process::{Command, Stdio};

/// What the program prints, and whether it succeeds.
fn tool(words: &[&str], server: &Server) -> (String, bool) {
    let mut command = Command::new(haypile_binary());
    let output = command.args(words).arg(server.data_dir()).stdin(Stdio::null()).output().expect("it runs");
    (String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(), output.status.success())
}

fn must(words: &[&str], server: &Server) -> String {
    let (said, has_succeeded) = tool(words, server);
    assert!(has_succeeded, "{said}");
    said
}

/// Returns the list of what is lost.
fn salvage(server: &mut Server) -> String {
    assert!(!tool(&["salvage"], server).1, "nobody has said yes");
    let refusal = server.refused_restart();
    assert!(refusal.contains(&format!("`haypile salvage {}`", server.data_dir().display())), "{refusal}");
    let list = must(&["salvage", "--yes"], server);
    must(&["check"], server);
    list
}

fn slot(key: &[u8]) -> u32 {
    crc32fast::hash(key) % 1024
}

fn is_listed(list: &str, key: &[u8]) -> bool {
    let has_slot = |range: &str| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        (first.parse().unwrap()..=last.parse().unwrap()).contains(&slot(key))
    };
    let mut slots = list.lines().filter_map(|line| line.split_once(" slots ")).flat_map(|of| of.1.split(','));
    list.contains(&format!("table 0 key \"{}\"", key.escape_ascii())) || slots.any(has_slot)
}

#[test]
fn a_scrub_gets_rid_of_a_damaged_segment_and_nothing_is_lost() {
    for (is_sealed, offset) in [(false, 2 * 4096), (true, 2 * 4096), (false, 20)] {
        let mut server = Server::start(Options::shards(2));
        // Their commit records are needed until the other shard has flushed too.
        let pair = |at: usize| {
            args!["MSET", format!("key:{at}"), value(at), format!("key:{}", at / 2), value(at / 2)]
        };
        server.client().must_all(&(0..KEYS).map(pair).collect::<Vec<_>>());
        if is_sealed {
            server.kill9();
            server.restart();
        }
        server.client().wait_until_durable();
        scrub(&server);
        assert_eq!(status(&server)["damaged_files"], 0);
        flip(&segments(&server)[0], offset, 1);
        for _again in 0..2 {
            scrub(&server);
            assert_eq!(status(&server)["damaged_files"], 1);
        }
        server.kill9();
        must(&["check"], &server);
        server.restart();
        check_keys(&server, KEYS);
    }
}

/// Syncs of the first shard's log take 0.3 s longer.
const SLOW_FIRST_LOG: &str = r#"
    #include <stdio.h>
    #include <string.h>
    #include <sys/syscall.h>
    #include <unistd.h>
    int fdatasync(int file) {
        char link[32], path[4096] = "";
        sprintf(link, "/proc/self/fd/%d", file);
        if (readlink(link, path, sizeof path - 1) > 0 && strstr(path, "shard-000/log")) usleep(300000);
        return syscall(SYS_fdatasync, file);
    }
"#;

/// The second shard gets its part of a transaction when the first has synced, and so after the flush for the scrub.
#[test]
fn a_scrub_gets_rid_of_a_damaged_segment_with_a_transaction_under_way() {
    let (_library, under) = preload(SLOW_FIRST_LOG);
    let mut server = Server::start(Options { under, ..Options::shards(2).appendfsync("always") });
    let key_in =
        |wanted| (0..).map(|at| format!("k{at}")).find(|key| slot(key.as_bytes()) == wanted).unwrap();
    let (mut client, write) =
        (server.client(), args!["MSET", key_in(0), "x".repeat(9_000), key_in(1023), "y"]);
    (0..4).for_each(|_| assert_eq!(client.must(&write), Value::ok()));
    let damaged = segments(&server).remove(0);
    flip(&damaged, 2 * 4096, 1);
    std::thread::scope(|scope| {
        let scrubbing = scope.spawn(|| scrub(&server));
        while !scrubbing.is_finished() {
            assert_eq!(client.must(&write), Value::ok());
        }
    });
    assert!(!damaged.exists(), "{}", server.log_tail());
    server.kill9();
    server.restart();
    assert_eq!(server.client().must(&args!["STRLEN", key_in(0)]), Value::Int(9_000));
}

#[test]
fn a_salvage_keeps_the_other_slots_and_lists_what_builds_on_the_lost_record() {
    let mut server = written_log(&[]);
    let mut client = server.client();
    ["first", "unreadable"].iter().for_each(|item| drop(client.ask(&format!("RPUSH list {item}"))));
    client.wait_until_durable();
    let long = "x".repeat(600_000);
    for line in ["LMOVE list other RIGHT LEFT", "RPUSH other more", &format!("SET later {long}")] {
        assert_eq!(client.ask(line).error_text(), "");
    }
    server.kill9();
    let path = segments(&server).remove(0);
    flip(&path, place_of(&path, "unreadable"), 1);
    let damaged = fs::read(&path).unwrap();
    let list = salvage(&mut server);
    let lost: Vec<_> = list.lines().filter_map(|line| line.strip_prefix("lost writes: table 0 ")).collect();
    assert_eq!(lost, [&format!("slots {}", slot(b"list")), "key \"list\"", "key \"other\""], "{list}");
    let kept = Path::new(list.trim_end().rsplit(' ').next().unwrap());
    assert!(fs::read(kept.join(path.file_name().unwrap())).unwrap() == damaged);
    assert!(list.starts_with(&fs::read_to_string(kept.join("lost.txt")).unwrap()));
    // As after a crash between the two renames.
    let log = path.parent().unwrap();
    fs::rename(log, log.with_extension("new")).unwrap();
    server.restart();
    assert_eq!(server.client().ask("SAVE"), Value::ok());
    server.kill9();
    server.restart();
    let mut client = server.client();
    assert_eq!(client.ask("LPOP list 9").items(), [Value::bulk("first")]);
    assert_eq!(client.ask("GETDEL later"), Value::bulk(long));
    check_keys(&server, KEYS);
}

#[test]
fn after_a_salvage_among_transactions_every_key_is_right_or_listed_and_no_count_is_wrong() {
    for len in [1, 4096] {
        let mut server = Server::start(Options::shards(2));
        let mut client = server.client();
        (0..20).for_each(|at| drop(client.ask(&format!("SET first:{at} 1"))));
        client.wait_for_first_flush();
        for at in 0..KEYS {
            if at == KEYS / 2 {
                client.wait_until_durable();
            }
            let set = |hash| args!["HSET", format!("hash:{hash}"), at.to_string(), value(at).repeat(20)];
            client.must_all(&[
                args!["MULTI"],
                set(at % 7),
                set(7 + at % 11),
                args!["EXEC"],
                set(20 + at % 13),
            ]);
        }
        let before = contents(&server);
        server.kill9();
        let path = server.data_dir().join("shard-001/log/00000000000000000001.log");
        flip(&path, 25 * 4096, len);
        let list = salvage(&mut server);
        server.restart();
        let (after, mut client) = (contents(&server), server.client());
        assert!(before != after);
        for (name @ (_, key), value) in &before {
            assert!(
                after.get(name) == Some(value) || is_listed(&list, key),
                "{}: {list}",
                key.escape_ascii()
            );
            let [count, fields] = ["HLEN", "HKEYS"].map(|command| client.must(&args![command, key]));
            assert_eq!(count.int().unwrap_or(0), fields.items().len() as i64, "{}", key.escape_ascii());
        }
    }
}

#[test]
fn a_newest_segment_without_a_header_is_no_torn_tail_and_its_records_are_salvaged() {
    let mut server = written_log(&[]);
    server.terminate();
    server.restart();
    for at in KEYS..KEYS + 3 {
        assert_eq!(server.client().ask(&format!("SET key:{at} {}", value(at))), Value::ok());
        server.client().wait_until_durable();
    }
    server.kill9();
    flip(&segments(&server).pop().unwrap(), 0, SEGMENT_HEADER_BYTES);
    assert!(salvage(&mut server).contains("No write is lost"));
    server.restart();
    check_keys(&server, KEYS + 3);
}

#[test]
fn damage_in_what_is_flushed_stops_no_start() {
    for (starts, is_in_header) in [(0, false), (0, true), (1, true)] {
        let mut server = written_log(&[]);
        server.terminate();
        for _ in 0..starts {
            server.restart();
            server.terminate();
        }
        let path = segments(&server).remove(0);
        flip(&path, if is_in_header { 0 } else { place_of(&path, &value(9)) }, SEGMENT_HEADER_BYTES);
        server.restart();
        check_keys(&server, KEYS);
    }
}

/// A crash has let only one of two shards log a transaction, and the other one's log is damaged where it is flushed.
#[test]
fn damage_in_what_is_flushed_tears_no_transaction() {
    for shard in ["shard-000", "shard-001"] {
        let mut server = Server::start(Options::shards(2));
        let keys: Vec<String> = (0..20).map(|key| format!("key:{}", key * 37)).collect();
        let write = |server: &Server, value: &str| {
            let mut client = server.client();
            assert_eq!(
                client.ask(&format!("MSET {} {value}", keys.join(&format!(" {value} ")))),
                Value::ok()
            );
            client.wait_until_durable();
        };
        for _ in 0..3 {
            write(&server, "old");
        }
        server.terminate();
        let (dir, before) = (server.data_dir().join(shard), server.data_dir().with_extension("before"));
        assert!(Command::new("cp").arg("-a").args([&dir, &before]).status().unwrap().success());
        server.restart();
        write(&server, "new");
        server.kill9();
        fs::remove_dir_all(&dir).and_then(|()| fs::rename(&before, &dir)).unwrap();
        let logs = fs::read_dir(dir.join("log")).unwrap().map(|entry| entry.unwrap().path());
        let segments = logs.filter(|path| path.extension().is_some_and(|of| of == "log"));
        flip(&segments.min().unwrap(), 0, SEGMENT_HEADER_BYTES);
        let list = salvage(&mut server);
        server.restart();
        let unlisted = keys.iter().filter(|key| !is_listed(&list, key.as_bytes()));
        let mut values: Vec<_> = unlisted.map(|key| server.client().ask(&format!("GET {key}"))).collect();
        values.dedup();
        assert_eq!(values.len(), 1, "{shard}: {values:?}\n{list}");
    }
}

/// Shard 1 loses its last records, although shard 0 has flushed a transaction that builds on them.
fn lose_what_another_shard_builds_on(server: &mut Server) -> String {
    let key_in =
        |wanted| (0..).map(|at| format!("k{at}")).find(|key| slot(key.as_bytes()) == wanted).unwrap();
    let (mut client, own) = (server.client(), [0, 1023].map(key_in));
    assert_eq!(client.must(&args!["MSET", own[0], "old", own[1], "old"]), Value::ok());
    server.terminate();
    let (dir, before) = (server.data_dir().join("shard-001"), server.data_dir().with_extension("before"));
    assert!(Command::new("cp").arg("-a").args([&dir, &before]).status().unwrap().success());
    server.restart();
    let flushed = |client: &mut Client| {
        client
            .info_text()
            .split("persisted_lsn=")
            .nth(1)
            .and_then(|rest| rest.split(',').next())
            .unwrap()
            .to_owned()
    };
    let mut client = server.client();
    for _ in 0..2 {
        let before = flushed(&mut client);
        eventually("shard 0 flushes", || {
            let large = args!["MSET", own[0], "x".repeat(60_000), own[1], "new"];
            client.must_all(&vec![large; 50]);
            flushed(&mut client) != before
        });
    }
    server.kill9();
    fs::remove_dir_all(&dir).and_then(|()| fs::rename(&before, &dir)).unwrap();
    own[1].clone()
}

#[test]
fn a_log_that_lacks_what_another_shard_has_flushed_on_is_salvaged() {
    let mut server = Server::start(Options::shards(2));
    let key = lose_what_another_shard_builds_on(&mut server);
    let (said, is_good) = tool(&["check"], &server);
    assert!(!is_good && said.contains("other shards build on its records"), "{said}");
    assert!(salvage(&mut server).contains("slots 512-1023"));
    for _ in 0..2 {
        server.restart();
        assert_eq!(server.client().must(&args!["GET", key]), Value::bulk("old"));
        server.kill9();
    }
}

#[test]
fn a_replica_replaces_a_log_that_lacks_what_another_shard_has_flushed_on() {
    let mut server = Server::start(Options::shards(2));
    lose_what_another_shard_builds_on(&mut server);
    let primary = Server::start(Options::shards(1));
    server.options = server.options.clone().with(&["--replicaof", &format!("127.0.0.1 {}", primary.port())]);
    server.begin_restart();
    eventually("the log is replaced", || server.log_tail().contains("a damaged log is replaced"));
    eventually("it starts", || {
        server.log_tail().rsplit("log is replaced").next().unwrap().contains(" ready ")
    });
}

/// A primary and its replica, which both have the keys only in their logs.
fn pair() -> (Server, Server) {
    let [primary, replica] = [1, 1].map(|shards| Server::start(Options::shards(shards)));
    replicate(&replica, &primary);
    await_first_flush(&primary);
    assert_same(&replica, &primary);
    replica.client().wait_for_first_flush();
    for half in [0..KEYS / 2, KEYS / 2..KEYS] {
        primary
            .client()
            .must_all(&half.map(|at| args!["SET", format!("key:{at}"), value(at)]).collect::<Vec<_>>());
        assert_same(&replica, &primary);
        [&primary, &replica].iter().for_each(|node| node.client().wait_until_durable());
    }
    (primary, replica)
}

#[test]
fn a_replica_starts_and_serves_nothing_until_it_has_its_lost_records_again() {
    let (mut primary, mut replica) = pair();
    replica.kill9();
    primary.terminate();
    damage_newest(&replica);
    replica.restart();
    assert!(replica.client().ask("GET key:399").error_text().starts_with("LOADING"));
    assert_ne!(replica.client().ask("REPLICAOF NO ONE"), Value::ok());
    primary.restart();
    eventually("it serves", || replica.client().ask("GET key:0").error_text().is_empty());
    check_keys(&replica, KEYS);
    replica.terminate();
    must(&["check"], &replica);
}

#[test]
fn a_salvaged_primary_gets_its_lost_records_from_a_replica() {
    let (mut primary, replica) = pair();
    primary.kill9();
    damage_newest(&primary);
    salvage(&mut primary);
    primary.restart();
    eventually("it serves", || primary.client().ask("GET key:0").error_text().is_empty());
    check_keys(&primary, KEYS);
    assert_same(&replica, &primary);
}

/// Writes to all slots, kills the first node, and damages the middle of its log.
fn damaged_cluster(copies: &str) -> (Cluster, Vec<Written>) {
    let flags = ["--cluster-consistency", "majority", "--cluster-copies", copies, "--default-slot-num", "12"];
    // With this policy a node that merely restarts is trusted to have all that it has acknowledged.
    let mut cluster = Cluster::start(3, &Options::shards(1).appendfsync("always").with(&flags));
    take_writes(&cluster.nodes);
    cluster.nodes[0].client().wait_for_first_flush();
    let writers = Writers::start(&[cluster.nodes[0].address(); 3], "written-", false);
    writers.await_more(300);
    let written = writers.stop();
    cluster.nodes[0].kill9();
    let path = segments(&cluster.nodes[0]).pop().unwrap();
    flip(&path, place_of(&path, "written-"), 1);
    (cluster, written)
}

#[test]
fn a_node_of_a_cluster_starts_and_no_acknowledged_write_is_lost() {
    let (mut cluster, written) = damaged_cluster("3");
    cluster.nodes[0].restart();
    take_writes(&cluster.nodes);
    assert_kept(&cluster.nodes[0], &written);
    for slot in 0..12 {
        let digest = |node: usize| pk(cluster.nodes[node].address(), &format!("DIGEST {slot}"));
        eventually("the copies agree", || digest(0) == digest(1) && digest(0) == digest(2));
    }
}

#[test]
fn a_node_of_a_cluster_with_the_only_copy_needs_a_salvage() {
    let (mut cluster, _) = damaged_cluster("1");
    salvage(&mut cluster.nodes[0]);
    cluster.nodes[0].restart();
    take_writes(&cluster.nodes);
}
