//! Tests of replication between real processes, whose data is compared key by key.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value, haypile_binary, installed};
use haypile_tests::nodes::{
    assert_same, caught_up, contents, eventually, info, info_text, is_up, metrics, pk, replicate,
    restart_as_configured,
};
use haypile_tests::simulator::in_simulated_time;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Writes keys of every type, small and large, in several databases, some with expiry.
fn fill(client: &mut Client, round: usize) {
    let long = "x".repeat(200_000);
    for db in [0, 3] {
        client.ask(&format!("SELECT {db}"));
        for n in 0..200 {
            client.must(&args!["SET", format!("s{round}-{n}"), format!("{n}")]);
        }
        client.must(&args!["SET", format!("long{round}"), long]);
        client.must(&args!["SET", format!("later{round}"), "v", "PX", "600000"]);
        client.ask(&format!("MSET a{round} 1 b{round} 2 c{round} 3 d{round} 4"));
        client.ask(&format!("HSET h{round} f 1 g 2"));
        client.ask(&format!("RPUSH l{round} a b c"));
        client.ask(&format!("SADD i{round} 1 2 3"));
        client.ask(&format!("ZADD z{round} 1 a 2 b"));
        client.ask(&format!("PFADD p{round} a b c"));
        client.ask(&format!("XADD x{round} * f v"));
        client.ask(&format!("XGROUP CREATE x{round} g 0"));
        client.ask(&format!("XREADGROUP GROUP g c STREAMS x{round} >"));
        for n in 0..300 {
            client.ask(&format!("HSET H{round} field{n} value{n}"));
            client.ask(&format!("RPUSH L{round} item{n}"));
            client.ask(&format!("ZADD Z{round} {n} member{n}"));
        }
        client.ask(&format!("HPEXPIRE H{round} 900000 FIELDS 1 field7"));
        client.ask(&format!("DEL s{round}-0 s{round}-1"));
    }
    client.ask("SELECT 0");
}

#[test]
fn a_replica_copies_then_follows_whatever_its_number_of_shards() {
    for (shards, replica_shards) in [(1, 2), (2, 1)] {
        let primary = Server::start(Options::shards(shards));
        let replica = Server::start(Options::shards(replica_shards));
        let mut client = primary.client();
        fill(&mut client, 0);
        replica.client().must(&args!["SET", "of its own", "gone"]);
        replicate(&replica, &primary);
        eventually("the link is up", || is_up(&replica));
        assert_same(&replica, &primary);
        fill(&mut client, 1);
        client.ask("SWAPDB 0 3");
        client.ask("SELECT 3");
        client.ask("FLUSHDB");
        fill(&mut client, 2);
        assert_same(&replica, &primary);
        let refused = replica.client().ask("SET a b").error_text();
        assert_eq!(refused, "READONLY You can't write against a read only replica.");
        assert_eq!(client.ask("WAIT 1 30000"), Value::Int(1));
        assert_eq!(client.ask("WAITAOF 1 1 30000"), Value::Array(vec![Value::Int(1), Value::Int(1)]));
        assert_eq!(info(&primary, "connected_slaves"), "1");
    }
}

#[test]
fn waitaof_counts_a_replica_that_has_reconnected_though_some_shards_are_idle() {
    let [mut primary, replica] = [4, 4].map(|shards| Server::start(Options::shards(shards)));
    replicate(&replica, &primary);
    eventually("the link is up", || is_up(&replica));
    let synced = Value::Array(vec![Value::Int(1), Value::Int(1)]);
    let mut client = primary.client();
    fill(&mut client, 0);
    assert_eq!(client.ask("WAITAOF 1 1 30000"), synced);
    primary.terminate();
    primary.restart();
    assert_eq!(
        primary.client().must_all(&[args!["SET", "one", "key"], args!["WAITAOF", "1", "1", "10000"]])[1],
        synced
    );
}

/// Number of frames that a server has logged since its start.
fn frames(server: &Server) -> u64 {
    let text = metrics(server);
    let lines = text.lines().filter(|line| line.starts_with("haypile_log_frames_total{"));
    let counts = lines.map(|line| line.rsplit_once(' ').and_then(|(_, count)| count.parse::<u64>().ok()));
    counts.map(|count| count.expect("a number")).sum()
}

#[test]
fn a_replica_that_comes_back_is_not_copied_again() {
    let mut primary = Server::start(Options::shards(2));
    let mut replica = Server::start(Options::shards(2));
    let mut client = primary.client();
    fill(&mut client, 0);
    replicate(&replica, &primary);
    eventually("the link is up", || caught_up(&replica, &primary));
    assert_eq!(info(&primary, "connected_slaves"), "1");
    let copies = info(&primary, "copies_begun");
    let syncs = || (primary.client().info("sync_full"), primary.client().info("sync_partial_ok"));
    eventually("it is told", || syncs() == (0, 1));
    replica.kill9();
    fill(&mut client, 1);
    replica.restart();
    replicate(&replica, &primary);
    assert_same(&replica, &primary);
    eventually("it is told", || syncs() == (0, 2));
    assert_eq!(info(&primary, "copies_begun"), copies, "the log has what was missing");
    let before = frames(&replica);
    let forced = format!("REPLICAOF 127.0.0.1 {} force", primary.port());
    assert_eq!(replica.client().ask(&forced), Value::ok());
    // Without new data, a copy would log everything again.
    let again = || frames(&replica) > before + 1000;
    eventually("everything comes anew", || again() && caught_up(&replica, &primary));
    assert_same(&replica, &primary);
    // The primary is killed too. The replica was not told of anything that this may lose.
    drop(client);
    primary.kill9();
    eventually("it is gone", || info(&replica, "master_link_status") == "down");
    assert_ne!(info(&replica, "slave_repl_offset"), "0", "the next primary is chosen by it");
    primary.restart();
    let mut client = primary.client();
    fill(&mut client, 2);
    assert_same(&replica, &primary);
    assert_eq!(info(&primary, "copies_begun"), "0", "its log goes on");
}

#[test]
fn what_wait_acknowledged_is_there_after_a_promotion() {
    let mut first = Server::start(Options::shards(2));
    let second = Server::start(Options::shards(2));
    let third = Server::start(Options::shards(1));
    let mut client = first.client();
    fill(&mut client, 0);
    replicate(&second, &first);
    replicate(&third, &first);
    eventually("both follow", || caught_up(&second, &first) && caught_up(&third, &first));
    for n in 0..500 {
        client.must(&args!["SET", format!("counted{n}"), n.to_string()]);
    }
    assert_eq!(client.ask("WAIT 2 30000"), Value::Int(2));
    // These writes may not have reached the replica.
    for n in 0..200 {
        client.must(&args!["SET", format!("tail{n}"), "unacknowledged"]);
    }
    first.kill9();
    assert_eq!(second.client().ask("REPLICAOF NO ONE"), Value::ok());
    let mut client = second.client();
    for n in 0..500 {
        let value = client.must(&args!["GET", format!("counted{n}")]);
        assert_eq!(value, Value::bulk(n.to_string()), "acknowledged");
    }
    for n in 0..300 {
        client.must(&args!["SET", format!("after{n}"), n.to_string()]);
    }
    replicate(&third, &second);
    assert_same(&third, &second);
    first.restart();
    replicate(&first, &second);
    assert_same(&first, &second);
}

/// The directories of dropped records, oldest first.
fn dropped(server: &Server) -> Vec<PathBuf> {
    let Ok(all) = std::fs::read_dir(server.data_dir().join("dropped")) else { return Vec::new() };
    let mut all: Vec<PathBuf> = all.map(|dir| dir.expect("it is listed").path()).collect();
    all.sort();
    all
}

/// Runs `haypile binlog` on a directory; returns the keys that each record puts.
fn printed(dir: &Path) -> Vec<Vec<String>> {
    let done = Command::new(haypile_binary()).arg("binlog").arg(dir).output().expect("it runs");
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    let keys = |line: &str| {
        let line: serde_json::Value = serde_json::from_str(line).expect("a line is JSON");
        let operations = line["operations"].as_array().expect("it has some").clone();
        operations.iter().filter_map(|put| put["key"].as_str().map(str::to_owned)).collect()
    };
    String::from_utf8_lossy(&done.stdout).lines().map(keys).collect()
}

#[test]
fn what_a_former_primary_had_alone_is_kept_before_it_is_dropped() {
    for always in [false, true] {
        let policy = if always { "always" } else { "everysec" };
        let mut first = Server::start(Options::shards(2).appendfsync(policy));
        let mut second = Server::start(Options::shards(3).appendfsync(policy));
        let mut client = first.client();
        fill(&mut client, 0);
        replicate(&second, &first);
        eventually("it follows", || caught_up(&second, &first));
        second.kill9();
        let alone: BTreeSet<String> = (0..150).map(|n| format!("alone{n}")).collect();
        for key in &alone {
            client.must(&args!["SET", key, "nobody else has this"]);
        }
        first.kill9();
        restart_as_configured(&mut second);
        let mut client = second.client();
        // More records than the first node in some slots, fewer in others, none in the rest.
        for n in 0..100 {
            client.must(&args!["SET", format!("alone{n}"), "instead"]);
            client.must(&args!["SET", format!("after{n}"), "v"]);
        }
        first.restart();
        replicate(&first, &second);
        assert_same(&first, &second);
        let kept = dropped(&first);
        assert_eq!(kept.len(), 1, "{kept:?}");
        let lines = printed(&kept[0]);
        assert_eq!(info(&first, "dropped_tails"), "1");
        assert_eq!(info(&first, "dropped_records"), lines.len().to_string());
        assert!(metrics(&first).contains(&format!("haypile_dropped_records_total {}\n", lines.len())));
        assert_eq!(lines.concat().into_iter().collect::<BTreeSet<_>>(), alone, "nothing else");
        assert_eq!(lines.len(), alone.len(), "each of them once");
        let report = std::fs::read_to_string(kept[0].join("report.toml")).expect("it is there");
        assert!(report.contains("incomplete = false") && !report.contains("incomplete = true"), "{report}");
        assert_eq!(report.matches("had = ").count(), report.matches("fork = ").count(), "{report}");
        // The returned node is an ordinary replica: nothing is dropped when it reconnects again.
        first.kill9();
        client.must(&args!["SET", "once more", "v"]);
        first.restart();
        replicate(&first, &second);
        assert_same(&first, &second);
        assert_eq!(dropped(&first).len(), 1);
    }
}

/// The log of the shard that a slot has left says that it is empty, and has other LSNs.
#[test]
fn dropped_writes_of_a_slot_that_has_changed_its_shard_are_kept_or_said_to_be_missing() {
    let names = |slot: u32, prefix: &str, count: usize| -> Vec<String> {
        let all = (0..).map(|n| format!("{prefix}{n}"));
        all.filter(|key| crc32fast::hash(key.as_bytes()) % 1024 == slot).take(count).collect()
    };
    let set = |server: &Server, keys: &[String]| {
        server.client().must_all(&keys.iter().map(|key| args!["SET", key, "v"]).collect::<Vec<_>>());
    };
    for forks_before_the_move in [false, true] {
        let (first, second) = (Server::start(Options::shards(2)), Server::start(Options::shards(2)));
        let promote = || {
            assert_same(&second, &first);
            assert_eq!(second.client().ask("REPLICAOF NO ONE"), Value::ok());
            set(&second, &names(1000, "after", 1));
        };
        replicate(&second, &first);
        set(&first, &[names(1000, "shared", 5), names(1001, "shared", 100)].concat());
        if forks_before_the_move {
            promote();
            set(&first, &names(1000, "early", 5));
        }
        assert_eq!(pk(first.address(), "MOVESLOT 1000 0"), "OK");
        if !forks_before_the_move {
            promote();
        }
        let alone = [names(1000, "alone", 200), names(1001, "alone", 1)].concat();
        set(&first, &alone);
        replicate(&first, &second);
        assert_same(&first, &second);
        let kept = dropped(&first);
        assert_eq!((kept.len(), printed(&kept[0]).concat()), (1, alone));
        let report = std::fs::read_to_string(kept[0].join("report.toml")).expect("it is there");
        assert_eq!(report.contains("incomplete = true"), forks_before_the_move, "{report}");
    }
}

/// Changes keys of every type in all ways that affect their representation in the store.
fn change(client: &mut Client, who: &str, odd: usize) {
    for n in 0..40 {
        client.must(&args!["SET", format!("new{}", 2 * n + odd), who]);
        client.must(&args!["SET", format!("both{n}"), who]);
        client.must(&args!["SET", format!("s0-{}", n + 10), who]);
    }
    client.ask(&format!("HSET H0 field{} {who} only-{who} 1", 5 + odd));
    client.ask(&format!("HDEL H0 field{}", 20 + odd));
    client.ask(&format!("RPUSH L0 {who}"));
    client.ask("LPOP L0 50");
    client.ask(&format!("ZADD Z0 {odd} {who} 7 member{}", 30 + odd));
    client.ask(&format!("ZREM Z0 member{}", 40 + odd));
    client.ask(&format!("SETRANGE long0 {} {who}", 100_000 + odd));
    client.ask(&format!("XADD x0 * {who} v"));
    client.ask(&format!("SADD i0 {who}"));
    client.ask(&format!("PEXPIRE s0-60 {}", 500_000 + odd));
    // Both nodes create the key anew, at the same index of its slot.
    client.ask("DEL l0 later0");
    for n in 0..200 {
        client.ask(&format!("HSET large{n} f v"));
        client.ask(&format!("HSET grown {who}{n} {who}"));
    }
    client.must(&args!["SET", "heavy", who.repeat(50_000)]);
}

#[test]
fn a_former_primary_fetches_the_keys_that_differ_and_nothing_is_copied() {
    let mut first = Server::start(Options::shards(2));
    let mut second = Server::start(Options::shards(3));
    let mut client = first.client();
    fill(&mut client, 0);
    replicate(&second, &first);
    eventually("it follows", || caught_up(&second, &first));
    second.kill9();
    change(&mut client, "first", 0);
    client.ask("MSET a0 first b0 first c0 first d0 first");
    client.ask("DEL z0");
    first.kill9();
    restart_as_configured(&mut second);
    let mut client = second.client();
    change(&mut client, "second", 1);
    client.ask("DEL p0");
    client.ask("MSET a0 second new-too second");
    first.restart();
    replicate(&first, &second);
    assert_same(&first, &second);
    assert_eq!(info(&second, "copies_begun"), "0");
    let rewound = |server: &Server| info(server, "rewound_keys").parse::<u64>().expect("a number");
    let keys = rewound(&first);
    assert!((100..2_000).contains(&keys), "{keys} keys");
    assert!(metrics(&first).contains(&format!("haypile_rewound_keys_total {keys}\n")));
    assert_eq!(dropped(&first).len(), 1);
    // After a rewind by key, further changes must work normally: no elements of the dropped history may remain.
    change(&mut client, "afterwards", 0);
    client.ask("DEL H0");
    for n in 0..300 {
        client.ask(&format!("HSET H0 field{n} again"));
    }
    assert_same(&first, &second);
    first.kill9();
    client.ask("HSET grown more v");
    first.restart();
    replicate(&first, &second);
    assert_same(&first, &second);
    assert_eq!((info(&second, "copies_begun").as_str(), rewound(&first)), ("0", 0), "its log goes on");
    // The reverse direction.
    second.kill9();
    assert_eq!(first.client().ask("REPLICAOF NO ONE"), Value::ok());
    let mut client = first.client();
    change(&mut client, "at last", 0);
    second.restart();
    replicate(&second, &first);
    assert_same(&second, &first);
}

/// Files have dropped the deleted hash, and the memtable of which they were made is still in memory.
#[test]
fn a_deleted_hash_that_a_rewind_brings_back_has_no_field_of_the_dropped_history() {
    in_simulated_time(|| {
        let (first, second) = (Server::start(Options::shards(1)), Server::start(Options::shards(1)));
        let mut client = first.client();
        let fields = (0..12_000).map(|at| args!["HSET", "hash", format!("f{at}"), "v"]);
        client.must_all(&fields.collect::<Vec<_>>());
        assert_eq!(client.ask("SAVE"), Value::ok());
        replicate(&second, &first);
        eventually("it follows", || caught_up(&second, &first));
        assert_eq!(second.client().ask("REPLICAOF NO ONE"), Value::ok());
        assert_eq!(second.client().ask("SET other 1"), Value::ok());
        for line in ["HSET hash ghost 1", "HDEL hash f1", "DEL hash"] {
            assert_eq!(client.ask(line), Value::Int(1), "{line}");
        }
        // Until its space is given back.
        std::thread::sleep(Duration::from_secs(15));
        replicate(&first, &second);
        eventually("it is back", || client.ask("HLEN hash") == Value::Int(12_000));
        assert_eq!(info(&second, "copies_begun"), "0");
        assert_eq!(client.ask("HGET hash ghost"), Value::NilBulk);
    });
}

/// The memtable has thrown the deleted hash away, with a field that a replay of the log would keep.
#[test]
fn a_start_after_a_rewind_brings_no_field_of_the_dropped_history_back() {
    let (mut first, second) = (Server::start(Options::shards(1)), Server::start(Options::shards(1)));
    let fields = (0..200).map(|at| args!["HSET", "hash", format!("f{at}"), "v"]);
    first.client().must_all(&fields.collect::<Vec<_>>());
    // The hash is in files, and no flush is due.
    first.terminate();
    first.restart();
    replicate(&second, &first);
    eventually("it follows", || caught_up(&second, &first));
    assert_eq!(second.client().ask("REPLICAOF NO ONE"), Value::ok());
    assert_eq!(second.client().ask("SET other 1"), Value::ok());
    let mut client = first.client();
    for line in ["HSET hash ghost 1", "HSET hash brief 1", "HDEL hash brief", "DEL hash"] {
        assert_eq!(client.ask(line), Value::Int(1), "{line}");
    }
    replicate(&first, &second);
    assert_same(&first, &second);
    assert_eq!(info(&second, "copies_begun"), "0");
    first.kill9();
    restart_as_configured(&mut first);
    eventually("it is back", || first.client().ask("HLEN hash") == Value::Int(200));
    assert_eq!(first.client().ask("HGET hash ghost"), Value::NilBulk);
}

#[test]
fn a_tail_that_falls_on_whole_slots_or_on_too_much_has_its_slots_copied() {
    for much in [false, true] {
        let mut first = Server::start(Options::shards(2));
        let mut second = Server::start(Options::shards(1));
        let mut client = first.client();
        fill(&mut client, 0);
        replicate(&second, &first);
        eventually("it follows", || caught_up(&second, &first));
        second.kill9();
        if much {
            client.must(&args!["SET", "long0", vec![7; 6_000_000]]);
        } else {
            client.ask("FLUSHDB");
        }
        first.kill9();
        restart_as_configured(&mut second);
        second.client().must(&args!["SET", "long0", vec![8; 6_000_000]]);
        first.restart();
        replicate(&first, &second);
        assert_same(&first, &second);
        eventually("it is told", || info(&second, "copies_begun") != "0");
        assert_eq!(dropped(&first).len(), 1);
    }
}

#[test]
fn a_replica_that_was_away_for_longer_than_the_log_has_dropped_nothing() {
    let small = ["--binlog-segment-bytes", "1MiB", "--binlog-retention-bytes", "1MiB"];
    let mut primary = Server::start(Options::shards(2).with(&small));
    let mut replica = Server::start(Options::shards(2));
    fill(&mut primary.client(), 0);
    replicate(&replica, &primary);
    eventually("it follows", || caught_up(&replica, &primary));
    replica.kill9();
    // Later records have another term.
    primary.kill9();
    primary.restart();
    write_much(&mut primary.client());
    replica.restart();
    replicate(&replica, &primary);
    assert_same(&replica, &primary);
    eventually("the log had not what was missing", || info(&primary, "copies_begun") != "0");
    assert_ne!(primary.client().info("sync_full"), 0);
    assert_eq!(dropped(&replica), Vec::<PathBuf>::new());
    assert_eq!(info(&replica, "dropped_records"), "0");
}

#[test]
fn a_replica_takes_nothing_by_itself() {
    let primary = Server::start(Options::shards(1));
    let replica = Server::start(Options::shards(1));
    // When a node becomes a replica, clients that wait to remove something get an error; those that wait to
    // read are served.
    let mut taking = replica.client();
    taking.send(&args!["BLPOP", "list", "0"]).expect("it is connected");
    eventually("it waits", || replica.client().info("blocked_clients") == 1);
    replicate(&replica, &primary);
    let told = taking.read().expect("it is answered").error_text();
    assert!(told.starts_with("UNBLOCKED force unblock"), "{told}");
    eventually("the link is up", || is_up(&replica));
    let mut reading = replica.client();
    reading.send(&args!["XREAD", "BLOCK", "0", "STREAMS", "s", "$"]).expect("it is connected");
    eventually("it waits", || replica.client().info("blocked_clients") == 1);
    let mut client = primary.client();
    client.ask("XADD s 5-5 f v");
    client.ask("RPUSH list a");
    assert!(!reading.read().expect("it is answered").items().is_empty());
    // A key expires at its time for readers, but only the primary deletes it.
    client.must(&args!["SET", "short", "v", "PX", "4000"]);
    client.ask("HSET h f v g w");
    client.ask("HPEXPIRE h 4000 FIELDS 1 f");
    assert_eq!(client.ask("WAIT 1 30000"), Value::Int(1));
    assert_eq!(replica.client().ask("GET short"), Value::bulk("v"));
    eventually("it ends", || replica.client().ask("GET short").is_nil());
    eventually("its field ends", || replica.client().ask("HLEN h") == Value::Int(1));
    eventually("the primary has deleted it", || primary.client().info("expired_keys") == 1);
    assert_same(&replica, &primary);
    assert_eq!(replica.client().info("expired_keys"), 0);
    assert_eq!(replica.client().ask("LRANGE list 0 -1").items().len(), 1);
}

#[test]
fn a_reader_that_waits_at_a_replica_gets_the_entries_of_a_copy() {
    let small = ["--binlog-segment-bytes", "1MiB", "--binlog-retention-bytes", "1MiB"];
    let primary = Server::start(Options::shards(1).with(&small));
    let streams = ["a", "b", "c", "d", "e", "f"];
    streams.iter().for_each(|stream| _ = primary.client().ask(&format!("XADD {stream} 5-5 f v")));
    write_much(&mut primary.client());
    let words = ["XREAD", "BLOCK", "0", "STREAMS"].iter().chain(&streams).chain(&["0"; 6]);
    let read: Vec<Vec<u8>> = words.map(|word| word.as_bytes().to_vec()).collect();
    for (syncs, shards) in [(0, 1), (1, 4)] {
        let replica = Server::start(Options::shards(shards));
        let mut reading = replica.client();
        reading.send(&read).expect("it is connected");
        eventually("it waits", || replica.client().info("blocked_clients") == 1);
        replicate(&replica, &primary);
        let reply = reading.read().expect("it is answered");
        assert!(reply.error_text().is_empty() && reply.items().len() == streams.len(), "{reply:?}");
        eventually("it was a full sync", || primary.client().info("sync_full") > syncs);
    }
}

#[test]
fn replicas_that_must_keep_up_are_waited_for() {
    let primary = Server::start(Options::shards(1).with(&["--min-replicas-to-write", "1"]));
    let replica = Server::start(Options::shards(1));
    let refused = primary.client().ask("SET a b").error_text();
    assert_eq!(refused, "NOREPLICAS Not enough good replicas to write.");
    replicate(&replica, &primary);
    eventually("it keeps up", || primary.client().ask("SET a b") == Value::ok());
    assert_eq!(info(&primary, "min_slaves_good_slaves"), "1");
    // If nothing is written, there is nothing to acknowledge.
    assert_eq!(primary.client().ask("CONFIG SET min-replicas-max-lag 2"), Value::ok());
    std::thread::sleep(std::time::Duration::from_secs(4));
    // A heartbeat may be late. If heartbeats did not count, no write would ever be taken again.
    eventually("an idle replica keeps up", || primary.client().ask("SET a c") == Value::ok());
    let text = metrics(&primary);
    let online = format!("haypile_follower_online{{ip=\"127.0.0.1\",port=\"{}\"}} 1", replica.port());
    assert!(text.contains("haypile_followers 1\n") && text.contains(&online), "{text}");
}

#[test]
fn with_a_lag_of_0_no_write_waits_for_replicas_that_keep_up() {
    let options = Options::shards(1).with(&["--min-replicas-to-write", "1", "--min-replicas-max-lag", "0"]);
    let primary = Server::start(options);
    let mut client = primary.client();
    // There are none, and then one that has acknowledged something a while ago.
    assert_eq!(client.ask("SET a b"), Value::ok());
    assert!(!client.info_text().contains("min_slaves_good_slaves"));
    assert_eq!(client.ask("CONFIG SET min-replicas-max-lag 10"), Value::ok());
    eventually("they count", || primary.client().ask("SET a b").error_text().starts_with("NOREPLICAS"));
    let replica = Server::start(Options::shards(1));
    replicate(&replica, &primary);
    eventually("it keeps up", || primary.client().ask("SET a b") == Value::ok());
    assert_eq!(client.ask("CONFIG SET min-replicas-max-lag 0"), Value::ok());
    eventually("they do not count", || !primary.client().info_text().contains("min_slaves_good_slaves"));
    std::thread::sleep(std::time::Duration::from_millis(500));
    for round in 0..50 {
        assert_eq!(client.ask(&format!("SET a {round}")), Value::ok());
        std::thread::sleep(std::time::Duration::from_millis(7));
    }
}

#[test]
fn links_that_exist_take_over_another_timeout() {
    let options = || Options::shards(1).with(&["--repl-timeout", "3600"]);
    let (primary, replica) = (Server::start(options()), Server::start(options()));
    replicate(&replica, &primary);
    eventually("it follows", || is_up(&replica));
    assert_eq!(replica.client().ask("CONFIG SET repl-timeout 2"), Value::ok());
    primary.signal("STOP");
    eventually("a silent primary is left", || info(&replica, "master_link_status") == "down");
    primary.signal("CONT");
    eventually("it follows again", || is_up(&replica) && info(&primary, "connected_slaves") == "1");
    assert_eq!(primary.client().ask("CONFIG SET repl-timeout 2"), Value::ok());
    replica.signal("STOP");
    eventually("a silent replica is left", || info(&primary, "connected_slaves") == "0");
    replica.signal("CONT");
    eventually("it comes back", || is_up(&replica));
}

#[test]
fn a_write_is_shown_to_nobody_before_enough_replicas_have_it() {
    let mut primary = Server::start(Options::shards(2).with(&["--consensus-level", "1"]));
    let replica = Server::start(Options::shards(2));
    let refused = primary.client().ask("SET a b").error_text();
    assert_eq!(refused, "ERR Incomplete: Not enough follower");
    replicate(&replica, &primary);
    eventually("it is there", || primary.client().ask("SET a 1") == Value::ok());
    let mut client = primary.client();
    // Writes to keys of both shards by a single command, a pipeline, and a command that runs for long.
    assert_eq!(client.ask("MSET a 1 b 1 c 1 d 1 e 1"), Value::ok());
    assert_eq!(client.ask("LRANGE no 0 -1"), Value::Array(vec![]));
    eventually("nothing is under way", || caught_up(&replica, &primary));
    replica.signal("STOP");
    let mut waiting: Vec<(Client, Value)> = Vec::new();
    let mut wait = |line: &str, answer: Value| {
        let mut client = primary.client();
        client.write_raw(format!("{line}\r\n").as_bytes()).expect("it is connected");
        waiting.push((client, answer));
        std::thread::sleep(Duration::from_millis(50));
    };
    for (line, answer) in [("SET a 2", Value::ok()), ("INCR b", Value::Int(2))] {
        let offset = info(&primary, "master_repl_offset");
        wait(line, answer);
        eventually("no read can overtake it", || info(&primary, "master_repl_offset") != offset);
    }
    wait("GET a", Value::bulk("2"));
    wait("GET b", Value::bulk("2"));
    wait("MSET c 2 d 2 e 2", Value::ok());
    wait("DEL nothing c", Value::Int(1));
    for (client, answer) in &mut waiting {
        client.set_timeout(Duration::from_millis(200));
        let said = client.read();
        assert!(said.is_err(), "it has been answered: {said:?} instead of {answer:?}");
        client.set_timeout(Duration::from_secs(30));
    }
    assert!(client.ask("GET untouched").is_nil(), "what has long been there is shown");
    replica.signal("CONT");
    for (client, answer) in &mut waiting {
        assert_eq!(client.read().expect("it is answered"), *answer);
    }
    eventually("all of it is there", || caught_up(&replica, &primary));

    // A primary that was killed does not know what its replicas have, until they tell.
    replica.signal("STOP");
    let offset = info(&primary, "master_repl_offset");
    client.write_raw(b"SET a 3\r\n").expect("it is connected");
    eventually("it is in the log", || info(&primary, "master_repl_offset") != offset);
    primary.kill9();
    primary.restart();
    let mut client = primary.client();
    client.write_raw(b"GET a\r\n").expect("it is connected");
    client.set_timeout(Duration::from_millis(200));
    let shown = client.read();
    assert!(shown.is_err(), "what too few have is shown: {shown:?}");
    client.set_timeout(Duration::from_secs(30));
    replica.signal("CONT");
    assert_eq!(client.read().expect("it is answered"), Value::bulk("3"));

    drop(replica);
    let refused = Value::Error(b"ERR Incomplete: Not enough follower".to_vec());
    eventually("it is missed", || info(&primary, "connected_slaves") == "0");
    assert_eq!(client.ask("SET a 4"), refused);
    assert_eq!(client.ask("CONFIG SET consensus-level 0"), Value::ok());
    assert_eq!(client.ask("SET a 4"), Value::ok());
    assert_eq!(client.ask("CONFIG SET consensus-level 1"), Value::ok());
    assert_eq!(client.ask("SET a 5"), refused);
}

#[test]
fn a_write_that_waits_for_replicas_is_not_confirmed_by_a_change_of_roles() {
    let primary = Server::start(Options::shards(2).with(&["--consensus-level", "1"]));
    let (replica, other) = (Server::start(Options::shards(2)), Server::start(Options::shards(2)));
    replicate(&replica, &primary);
    eventually("it is there", || primary.client().ask("SET a 1") == Value::ok());
    replica.signal("STOP");
    let mut client = primary.client();
    let offset = info(&primary, "master_repl_offset");
    client.write_raw(b"SET a 2\r\n").expect("it is connected");
    eventually("it is in the log", || info(&primary, "master_repl_offset") != offset);
    // As a sentinel does when it has chosen another primary.
    replicate(&primary, &other);
    client.set_timeout(Duration::from_secs(30));
    assert_eq!(client.read_to_close().expect("it is disconnected"), b"", "nobody has it");
    replica.signal("CONT");
}

#[test]
fn a_wait_ends_when_its_node_becomes_a_replica() {
    let [primary, promoted, late] = [(); 3].map(|()| Server::start(Options::shards(1)));
    let mut client = primary.client();
    client.ask("SET both 1");
    replicate(&promoted, &primary);
    assert_same(&promoted, &primary);
    assert_eq!(promoted.client().ask("REPLICAOF NO ONE"), Value::ok());
    client.ask("SET dropped 1");
    client.send(&args!["WAIT", "2", "0"]).expect("it is connected");
    eventually("it waits", || primary.client().info("blocked_clients") == 1);
    replicate(&primary, &promoted);
    replicate(&late, &primary);
    client.set_timeout(Duration::from_secs(10));
    let told = client.read().expect("it is answered").error_text();
    assert!(told.starts_with("UNBLOCKED force unblock"), "{told}");
}

#[test]
fn a_password_is_given_and_a_wrong_one_is_told() {
    let primary = Server::start(Options::shards(1).with(&["--requirepass", "sesame"]));
    let replica = Server::start(Options::shards(1).with(&["--masterauth", "open"]));
    replicate(&replica, &primary);
    let told = "master_link_last_error:AUTH failed: WRONGPASS";
    eventually("the error is told", || info_text(&replica).contains(told));
    assert_eq!(replica.client().ask("CONFIG SET masterauth sesame"), Value::ok());
    eventually("the link is up", || is_up(&replica));
}

#[test]
fn a_chain_of_nodes_and_a_node_that_would_follow_itself() {
    let first = Server::start(Options::shards(2));
    let second = Server::start(Options::shards(1));
    let third = Server::start(Options::shards(2));
    let mut client = first.client();
    fill(&mut client, 0);
    replicate(&third, &second);
    replicate(&second, &first);
    eventually("the second follows", || caught_up(&second, &first));
    assert_same(&third, &second);
    fill(&mut client, 1);
    assert_same(&second, &first);
    assert_same(&third, &second);
    replicate(&first, &first);
    eventually("it is refused", || info_text(&first).contains("a node cannot follow itself"));
    assert_eq!(first.client().ask("REPLICAOF NO ONE"), Value::ok());
    fill(&mut first.client(), 2);
    assert_same(&second, &first);
    assert_same(&third, &second);
}

/// A server with a configuration file that CONFIG REWRITE can write.
fn with_file(dir: &std::path::Path, name: &str) -> Server {
    let file = dir.join(name);
    std::fs::write(&file, "# mine\n").expect("the directory is writable");
    Server::start(Options::shards(1).with(&["-c", file.to_str().expect("a path of text")]))
}

#[test]
fn whom_a_node_follows_is_kept_by_config_rewrite() {
    let dir = tempfile::tempdir().expect("a directory");
    let (primary, mut replica) = (Server::start(Options::shards(1)), with_file(dir.path(), "replica.toml"));
    fill(&mut primary.client(), 0);
    replicate(&replica, &primary);
    let followed = vec![Value::bulk("replicaof"), Value::bulk(format!("127.0.0.1 {}", primary.port()))];
    assert_eq!(replica.client().ask("CONFIG GET replicaof"), Value::Array(followed));
    assert_eq!(replica.client().ask("CONFIG REWRITE"), Value::ok());
    assert_same(&replica, &primary);
    replica.kill9();
    replica.restart();
    assert_eq!(info(&replica, "role"), "slave", "from its first answer on");
    assert_same(&replica, &primary);
    assert_eq!(replica.client().ask("REPLICAOF NO ONE"), Value::ok());
    assert_eq!(replica.client().ask("CONFIG REWRITE"), Value::ok());
    replica.terminate();
    replica.restart();
    assert_eq!(info(&replica, "role"), "master");
    assert_eq!(replica.client().ask("SET a b"), Value::ok());
}

#[test]
fn one_database_is_copied_again() {
    let (primary, replica) = (Server::start(Options::shards(2)), Server::start(Options::shards(1)));
    fill(&mut primary.client(), 0);
    assert_eq!(replica.client().ask("DBSLAVEOF db3 force").error_text(), "ERR Not currently a slave");
    replicate(&replica, &primary);
    assert_same(&replica, &primary);
    let before = frames(&replica);
    assert_eq!(replica.client().ask("DBSLAVEOF db3 force"), Value::ok());
    let again = || frames(&replica) > before && caught_up(&replica, &primary);
    eventually("one database comes anew", again);
    assert_same(&replica, &primary);
    let anew = frames(&replica) - before;
    assert!(anew < before * 3 / 4, "{anew} frames after {before}: the other one has come again, too");
}

#[test]
fn a_node_without_a_history_fetches_everything() {
    let (primary, replica) = (Server::start(Options::shards(1)), Server::start(Options::shards(1)));
    fill(&mut primary.client(), 0);
    replicate(&replica, &primary);
    assert_same(&replica, &primary);
    let all = frames(&replica);
    let grown = |round: &str| {
        let before = frames(&replica);
        assert_eq!(replica.client().ask("REPLICAOF NO ONE"), Value::ok());
        replicate(&replica, &primary);
        primary.client().must(&args!["SET", "round", round]);
        eventually("it follows", || replica.client().ask("GET round") == Value::bulk(round));
        assert_same(&replica, &primary);
        frames(&replica) - before
    };
    assert!(grown("1") < all / 2, "it goes on where it was");
    assert_eq!(replica.client().ask("CLEARREPLICATIONID"), Value::ok());
    assert!(grown("2") >= all / 2, "it has forgotten that");
    assert!(grown("3") < all / 2, "once");
}

/// Writes values that fill several memtables.
fn write_much(client: &mut Client) {
    for n in 0..600 {
        client.must(&args!["SET", format!("much{n}"), vec![n as u8; 200_000]]);
    }
}

#[test]
fn old_log_goes_when_nobody_needs_it() {
    let small = ["--binlog-segment-bytes", "1MiB", "--binlog-retention-bytes", "4GiB"];
    let primary = Server::start(Options::shards(2).with(&small));
    let replica = Server::start(Options::shards(1));
    let purge = |words: &str| primary.client().ask(words).error_text();
    assert_eq!(purge("PURGELOGSTO 5"), "ERR Invalid Argument");
    assert_eq!(purge("PURGELOGSTO write2file5 db0"), "", "nothing is there that is older");
    replicate(&replica, &primary);
    write_much(&mut primary.client());
    assert_same(&replica, &primary);
    let position =
        || info_text(&primary).lines().find(|line| line.starts_with("db0:binlog_offset")).map(str::to_owned);
    let safe = || Some(position()?.split_once("safety_purge=")?.1.to_owned()).filter(|safe| safe != "none");
    eventually("something can go", || safe().is_some());
    let segments = || {
        let dirs = std::fs::read_dir(primary.data_dir()).expect("it is there").flatten();
        let logs = dirs.filter_map(|dir| std::fs::read_dir(dir.path().join("log")).ok());
        logs.map(Iterator::count).sum::<usize>()
    };
    let (before, first_safe) = (segments(), safe().expect("looked above"));
    assert_eq!(
        purge("PURGELOGSTO write2file999999999"),
        "ERR binlog already in purging...",
        "a start needs it"
    );
    eventually("what could go is gone", || segments() < before);
    assert_eq!(purge(&format!("PURGELOGSTO {first_safe}")), "", "what was safe is gone");
    fill(&mut primary.client(), 1);
    assert_same(&replica, &primary);
}

#[test]
fn a_replica_that_is_killed_while_it_is_copied_to_has_all_in_the_end_and_nothing_else() {
    // The copy is so slow that it is interrupted before it is complete.
    let primary = Server::start(Options::shards(2).with(&["--copy-bytes-per-second", "8MiB"]));
    // The memtables are so small that files are ingested before the copy is complete.
    let mut replica = Server::start(Options::shards(1).memory_budget("64MiB"));
    fill(&mut primary.client(), 0);
    let mut client = primary.client();
    let set = |client: &mut Client, db: u32, prefix: &str, value: &str| {
        client.must(&args!["SELECT", db.to_string()]);
        for n in 0..4_000 {
            client.must(&args!["SET", format!("{prefix}{n}"), value, "PX", (600_000 + n).to_string()]);
        }
    };
    for db in 0..4 {
        set(&mut client, db, "key", &"v".repeat(3_000));
    }
    // The replica has its own writes in every slot, too many for a rewind by key.
    for db in 0..4 {
        set(&mut replica.client(), db, "own", "w");
        assert_eq!(replica.client().ask("FLUSHALL"), Value::ok());
    }
    let copies = || info(&primary, "copies_begun").parse::<u32>().expect("a number");
    for round in 0..6 {
        let before = copies();
        replicate(&replica, &primary);
        eventually("a copy begins", || copies() > before);
        std::thread::sleep(Duration::from_millis(350 * round));
        replica.kill9();
        restart_as_configured(&mut replica);
    }
    assert_eq!(primary.client().ask("CONFIG SET copy-bytes-per-second 0"), Value::ok());
    replicate(&replica, &primary);
    assert_same(&replica, &primary);
    // Emptied slots must not contain data of the interrupted copies.
    assert_eq!(replica.client().ask("REPLICAOF NO ONE"), Value::ok());
    let mut client = replica.client();
    assert_eq!(client.ask("FLUSHALL"), Value::ok());
    set(&mut client, 1, "new", "v");
    assert_eq!(contents(&replica).len(), 4_000);
    replica.kill9();
    replica.restart();
    assert_eq!(contents(&replica).len(), 4_000);
}

#[test]
fn a_copy_keeps_to_its_rate() {
    // However many shards are copied at once.
    let primary = Server::start(Options::shards(4).with(&["--copy-bytes-per-second", "512KiB"]));
    let replica = Server::start(Options::shards(1));
    let mut client = primary.client();
    let mut other = replica.client();
    for n in 0..2_000 {
        client.must(&args!["SET", format!("key{n}"), "v".repeat(1_000)]);
        // The node's own writes are not in the primary's log.
        other.must(&args!["SET", format!("key{n}"), "own"]);
    }
    let began = std::time::Instant::now();
    replicate(&replica, &primary);
    eventually("the link is up", || is_up(&replica));
    let took = began.elapsed().as_secs_f64();
    assert!(took > 3.5, "two megabytes in {took} s");
    assert_same(&replica, &primary);
    println!("{took:.2} s");
}

/// A node that is being copied to has no positions yet, so everything that its replicas have would count as
/// foreign, and they would empty themselves.
#[test]
fn a_node_that_has_not_everything_yet_is_not_followed() {
    let primary = Server::start(Options::shards(1));
    let (middle, last) = (Server::start(Options::shards(1)), Server::start(Options::shards(2)));
    let (mut client, mut other) = (primary.client(), middle.client());
    for n in 0..2_000 {
        client.must(&args!["SET", format!("key{n}"), "v".repeat(1_000)]);
        other.must(&args!["SET", format!("key{n}"), "own"]);
    }
    // Which keys that has changed is not told by the log, so whole slots are copied to it.
    assert_eq!(other.ask("FLUSHALL"), Value::ok());
    replicate(&last, &primary);
    assert_same(&last, &primary);
    assert_eq!(client.ask("CONFIG SET copy-bytes-per-second 512kb"), Value::ok());
    replicate(&middle, &primary);
    eventually("the copy begins", || info(&primary, "copies_begun") != "0");
    replicate(&last, &middle);
    let mut reader = last.client();
    while !is_up(&middle) {
        assert_eq!(reader.ask("DBSIZE"), Value::Int(2_000));
        std::thread::sleep(Duration::from_millis(20));
    }
    assert_same(&middle, &primary);
    assert_same(&last, &middle);
}

#[test]
fn the_link_of_a_replica_can_be_ended_and_it_comes_again() {
    let (primary, replica) = (Server::start(Options::shards(2)), Server::start(Options::shards(1)));
    replicate(&replica, &primary);
    let mut client = primary.client();
    client.ask("SET k 1");
    eventually("it follows", || caught_up(&replica, &primary));
    let links = |client: &mut Client| client.info("sync_full") + client.info("sync_partial_ok");
    let before = links(&mut client);
    assert_eq!(client.ask("CLIENT KILL TYPE replica"), Value::Int(1));
    eventually("it comes again", || links(&mut client) > before);
    client.ask("SET k 2");
    assert_same(&replica, &primary);
}

#[test]
fn a_primary_shows_where_its_replica_says_that_it_is() {
    let announced = ["--replica-announce-ip", "replica.example.net", "--replica-announce-port", "7777"];
    let replica = Server::start(Options::shards(1).with(&announced));
    let mut primaries = vec![Server::start(Options::shards(2))];
    if installed("redis-server") {
        primaries.push(Server::start(Options::redis().with(&["--repl-diskless-sync-delay", "0"])));
    }
    for primary in &primaries {
        replicate(&replica, primary);
        eventually("it follows", || is_up(&replica));
        // A Redis notices only at a later tick that its child has sent the copy.
        eventually("the primary knows that", || info_text(primary).contains("state=online"));
        let line = info(primary, "slave0");
        assert!(line.starts_with("ip=replica.example.net,port=7777,state=online,"), "{line}");
        let role = primary.client().ask("ROLE");
        let facts: Vec<_> = role.items()[2].items()[0].items()[..2].iter().map(Value::bytes).collect();
        assert_eq!(facts, [Some(&b"replica.example.net"[..]), Some(b"7777")]);
    }
}
