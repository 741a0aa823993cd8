//! Bad blocks in data files: no reply is wrong, all else goes on, and a copy or the operator ends the damage.

use haypile_tests::args;
use haypile_tests::damage::{
    await_no_compaction, data_files, flip_bit, flip_found, flip_in, noise, scrub, status, wait_until_healed,
};
use haypile_tests::harness::{Client, Options, Server, Value, haypile_binary};
use haypile_tests::nodes::{assert_same, caught_up, eventually, info, replicate};
use std::ops::Range;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::{fs, thread};

const KEYS: u64 = 5_000;
const FIELDS: u64 = 1_000;

fn value(key: u64) -> Vec<u8> {
    noise(key, 200)
}

fn each(client: &mut Client, keys: Range<u64>, command: impl Fn(u64) -> Vec<Vec<u8>>) -> Vec<Value> {
    let commands = Vec::from_iter(keys.map(command));
    commands.chunks(1000).flat_map(|some| client.must_all(some)).collect()
}

fn set(server: &Server, keys: Range<u64>) {
    let replies = each(&mut server.client(), keys, |key| args!["SET", format!("k{key}"), value(key)]);
    assert_eq!(replies.iter().find(|reply| **reply != Value::ok()), None);
}

/// The keys that answer an error. All others must be right.
fn failing(server: &Server, keys: Range<u64>) -> Vec<u64> {
    let replies = each(&mut server.client(), keys.clone(), |key| args!["GET", format!("k{key}")]);
    let wrong = keys.zip(replies).filter(|(key, reply)| *reply != Value::Bulk(value(*key)));
    wrong
        .inspect(|(key, reply)| assert!(reply.error_text().contains("checksum"), "k{key}: {reply:?}"))
        .map(|(key, _)| key)
        .collect()
}

/// Afterwards all data is in files.
fn cool(server: &mut Server) {
    server.terminate();
    server.restart();
}

fn damage(server: &Server, value: &[u8]) {
    eventually("a file has the value", || flip_in(server, &value[100..116]) > 0);
}

/// A start reads some blocks, and RocksDB's cache would answer for them.
fn restart_damaged(server: &mut Server, key: u64) {
    server.terminate();
    damage(server, &value(key));
    server.restart();
}

fn wait_until_contained(server: &Server) {
    eventually("the file is replaced", || {
        let now = status(server);
        now["damaged_slots"] != 0 && now["unreplaced_files"] == 0
    });
    // This comes second, because the directory is also missing before the repair.
    eventually("the store is in its place", || !server.data_dir().join("shard-000/db/repaired").exists());
}

fn tool(arguments: &[&str]) -> (bool, String) {
    let output = Command::new(haypile_binary()).args(arguments).stdin(Stdio::null()).output().unwrap();
    (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into())
}

fn salvage(server: &Server) -> String {
    let (has_worked, said) = tool(&["salvage", "-p", &server.port().to_string(), "--yes"]);
    assert!(has_worked, "{said}");
    said
}

fn check(server: &mut Server) -> (bool, String) {
    server.terminate();
    let checked = tool(&["check", server.data_dir().to_str().unwrap()]);
    server.restart();
    checked
}

/// A hash and a long string, whose elements are the values from `KEYS` on.
fn fill_large(server: &Server, name: &str) {
    each(&mut server.client(), KEYS..KEYS + FIELDS, |field| {
        args!["HSET", name, format!("f{field}"), value(field)]
    });
    assert_eq!(server.client().must(&args!["SET", "long", noise(u64::MAX, 200_000)]), Value::ok());
}

#[test]
fn a_node_alone_takes_further_writes_and_after_a_salvage_each_key_is_right_or_listed() {
    let mut server = Server::start(Options::shards(1).memory_budget("128MiB"));
    set(&server, 0..30_000);
    restart_damaged(&mut server, 15_000);
    set(&server, 30_000..330_000);
    assert!(failing(&server, 0..30_000).contains(&15_000));
    wait_until_contained(&server);
    let (passes, said) = check(&mut server);
    assert!(!passes && said.contains("haypile salvage"), "{said}");
    let lost = failing(&server, 0..330_000);
    assert!(lost.contains(&15_000) && lost.len() < 40, "{lost:?}");
    assert!(server.client().ask("KEYS *").error_text().contains("damaged"));

    let (has_worked, asked) = tool(&["salvage", "-p", &server.port().to_string(), "--no-scrub"]);
    assert!(!has_worked && asked.contains("nothing is changed"), "{asked}");
    assert_eq!(failing(&server, 0..30_000), lost);
    let said = salvage(&server);
    let replies = each(&mut server.client(), 0..30_000, |key| args!["GET", format!("k{key}")]);
    for (key, reply) in (0..).zip(replies) {
        let is_listed =
            said.lines().any(|line| line.starts_with("lost key") && line.ends_with(&format!("\"k{key}\"")));
        assert_eq!(reply.bytes(), (!is_listed).then(|| value(key)).as_deref(), "k{key}\n{said}");
    }
    assert_eq!(fs::read_dir(server.data_dir().join("shard-000/salvaged")).unwrap().count(), 1);
    let (passes, said) = check(&mut server);
    assert!(passes, "{said}");
}

#[test]
fn no_older_value_comes_back_and_a_new_one_counts() {
    let mut server = Server::start(Options::shards(1).with(&["--direct-reads", "yes"]));
    each(&mut server.client(), 0..KEYS, |key| args!["SET", format!("k{key}"), "old"]);
    cool(&mut server);
    set(&server, 0..KEYS);
    restart_damaged(&mut server, 7);
    assert!(failing(&server, 0..KEYS).contains(&7));
    wait_until_contained(&server);
    let mut lost = failing(&server, 0..KEYS);
    set(&server, 7..8);
    lost.retain(|key| *key != 7);
    server.kill9();
    server.restart();
    cool(&mut server);
    assert_eq!(failing(&server, 0..KEYS), lost);
    salvage(&server);
    assert!(lost.iter().all(|key| server.client().ask(&format!("GET k{key}")).is_nil()));
    assert_eq!(server.client().ask("DBSIZE").int(), Some(KEYS as i64 - lost.len() as i64));
}

#[test]
fn a_value_that_has_lost_elements_is_removed_and_listed() {
    let mut server = Server::start(Options::shards(1));
    fill_large(&server, "hash");
    each(&mut server.client(), 0..FIELDS, |field| args!["HSET", "whole", format!("f{field}"), "1"]);
    server.terminate();
    damage(&server, &value(KEYS + 500));
    damage(&server, &noise(u64::MAX, 200_000)[100_000..]);
    server.restart();
    scrub(&server);
    wait_until_contained(&server);
    let mut client = server.client();
    for command in ["HGETALL hash", &format!("HGET hash f{}", KEYS + 500), "GET long", "RENAME hash other"] {
        assert!(client.ask(command).error_text().contains("damaged"), "{command}");
    }
    let said = salvage(&server);
    let mut broken: Vec<_> = said
        .lines()
        .filter(|line| line.starts_with("broken"))
        .filter_map(|line| line.split('"').nth(1))
        .collect();
    broken.sort();
    assert_eq!(broken, ["hash", "long"], "{said}");
    assert_eq!(client.ask("KEYS *").items(), [Value::bulk("whole")]);
    assert_eq!(client.ask("HKEYS whole").items().len() as u64, FIELDS);
}

#[test]
fn flushall_ends_the_damage() {
    let mut server = Server::start(Options::shards(1));
    set(&server, 0..KEYS);
    cool(&mut server);
    damage(&server, &value(7));
    scrub(&server);
    wait_until_contained(&server);
    assert_eq!(server.client().ask("FLUSHALL"), Value::ok());
    wait_until_healed(&server);
    assert!(server.client().ask("GET k7").is_nil());
    assert!(check(&mut server).0);
}

#[test]
fn a_node_starts_with_bad_system_rows_indexes_and_footers() {
    let mut server = Server::start(Options::shards(1));
    set(&server, 0..KEYS);
    for block in ["BuiltinBloomFilter", "system rows", "footer", "rocksdb.properties", "rocksdb.index"] {
        cool(&mut server);
        server.terminate();
        let path = data_files(&server).remove(0);
        let file = fs::read(&path).unwrap();
        let offset = match block {
            "system rows" => 20,
            "footer" => file.len() as u64 - 1,
            name => middle_of_block(&file, name).unwrap(),
        };
        flip_bit(&path, offset);
        server.restart();
        scrub(&server);
        wait_until_healed(&server);
        assert_eq!(failing(&server, 0..KEYS), [0_u64; 0], "{block}");
    }
}

/// A power cut can take the copy of the system rows.
#[test]
fn a_shard_whose_system_rows_are_lost_comes_from_the_primary() {
    let primary = Server::start(Options::shards(1));
    let follows = format!("127.0.0.1 {}", primary.port());
    let mut replica = Server::start(Options::shards(1).with(&["--replicaof", &follows]));
    set(&primary, 0..KEYS);
    eventually("the replica has all", || caught_up(&replica, &primary));
    replica.terminate();
    flip_bit(&data_files(&replica)[0], 20);
    fs::remove_file(replica.data_dir().join("shard-000/db/SYSTEM")).unwrap();
    replica.restart();
    eventually("the replica has all", || caught_up(&replica, &primary));
    assert!(replica.data_dir().join("shard-000/set-aside-1").exists());
    assert_eq!(failing(&replica, 0..KEYS), [0_u64; 0]);
}

fn pair() -> (Server, Server) {
    let (mut primary, mut replica) = (Server::start(Options::shards(1)), Server::start(Options::shards(2)));
    replicate(&replica, &primary);
    set(&primary, 0..KEYS);
    fill_large(&primary, "hash");
    eventually("the replica has all", || caught_up(&replica, &primary));
    cool(&mut primary);
    cool(&mut replica);
    replicate(&replica, &primary);
    (primary, replica)
}

#[test]
fn a_primary_and_its_replica_heal_each_other_under_load() {
    let ((primary, replica), is_done) = (pair(), AtomicBool::new(false));
    [7, KEYS + 1].iter().for_each(|key| damage(&primary, &value(*key)));
    [4_000, KEYS + 2].iter().for_each(|key| damage(&replica, &value(*key)));
    damage(&primary, &noise(u64::MAX, 200_000)[100_000..]);
    let syncs = info(&primary, "copies_begun");
    let write = || {
        for round in (0..100_000).take_while(|_| !is_done.load(Relaxed)) {
            each(&mut primary.client(), 0..400, |at| {
                match (at % 4, format!("x{}", (round * 100 + at / 4) % 3_000)) {
                    (0, name) => args!["SET", name, round.to_string()],
                    (1, name) => args!["HSET", "hash", name, "1"],
                    (2, _) => args!["HDEL", "hash", format!("x{}", fastrand::u32(..3_000))],
                    _ => args!["DEL", format!("x{}", fastrand::u32(..3_000))],
                }
            });
            thread::sleep(std::time::Duration::from_millis(20));
        }
    };
    thread::scope(|scope| {
        scope.spawn(write);
        let healing = scope.spawn(|| {
            [&primary, &replica].into_iter().for_each(scrub);
            [&primary, &replica].into_iter().for_each(wait_until_healed);
        });
        let healed = healing.join();
        is_done.store(true, Relaxed);
        healed.unwrap();
    });
    assert_eq!(failing(&primary, 0..KEYS), [0_u64; 0]);
    assert_same(&replica, &primary);
    assert_eq!(info(&primary, "copies_begun"), syncs);
    eventually("the damaged files are removed", || !primary.data_dir().join("shard-000/damaged").exists());
}

#[test]
fn if_both_copies_are_damaged_nothing_is_deleted_until_the_primary_is_salvaged() {
    let (mut primary, mut replica) = pair();
    for node in [&mut primary, &mut replica] {
        restart_damaged(node, 7);
    }
    for node in [&primary, &replica] {
        scrub(node);
        eventually("it is said", || status(node)["why_unhealed"].as_str().unwrap().contains("checksum"));
        assert!(failing(node, 0..KEYS).contains(&7));
    }
    let (has_worked, said) = tool(&["salvage", "-p", &replica.port().to_string(), "--yes"]);
    assert!(!has_worked && said.contains("their primary"), "{said}");
    salvage(&primary);
    wait_until_healed(&replica);
    assert_same(&replica, &primary);
}

#[test]
fn a_new_replica_is_told_of_the_damage_and_gets_no_part_of_a_slot() {
    // The replica cannot get everything from the log.
    let short_log =
        Options::shards(1).with(&["--binlog-segment-bytes", "1MiB", "--binlog-retention-bytes", "1MiB"]);
    let (mut primary, replica) = (Server::start(short_log), Server::start(Options::shards(1)));
    set(&primary, 0..4 * KEYS);
    restart_damaged(&mut primary, 7);
    assert_eq!(replica.client().ask(&format!("REPLICAOF 127.0.0.1 {} FORCE", primary.port())), Value::ok());
    eventually("it is told", || replica.log_tail().contains("damaged there: run `haypile salvage`"));
    assert_eq!(info(&replica, "master_link_status"), "down");
    salvage(&primary);
    assert_same(&replica, &primary);
}

#[test]
fn a_scrub_keeps_its_rate_and_goes_on_after_a_restart() {
    let mut server = Server::start(Options::shards(4).with(&["--scrub-bytes-per-second", "1MiB"]));
    set(&server, 0..40_000);
    cool(&mut server);
    assert_eq!(status(&server)["scrub_ended_ms"], 0);
    let began = std::time::Instant::now();
    assert_eq!(server.client().ask("HAYPILE-DAMAGE SCRUB"), Value::ok());
    eventually("it is half done", || {
        let saved = fs::read_to_string(server.data_dir().join("scrub.toml")).unwrap_or_default();
        (1..4).any(|shard| saved.contains(&format!("next = [{shard}")))
    });
    assert!(began.elapsed().as_secs() >= 2);
    server.kill9();
    server.restart();
    assert_eq!(server.client().ask("CONFIG SET scrub-bytes-per-second 1GiB"), Value::ok());
    eventually("it ends", || status(&server)["scrub_ended_ms"] != 0);
    let log = fs::read_to_string(server.log_path()).unwrap();
    let (_, resumed) = log.rsplit_once("a scrub verifies the files mib=").unwrap();
    let (left, all) = resumed.lines().next().unwrap().split_once(" of_mib=").unwrap();
    assert!(left.parse::<u64>().unwrap() + 2 <= all.parse().unwrap(), "{log}");
    assert_eq!(status(&server)["damaged_files"], 0);
}

#[test]
fn no_cache_keeps_a_key_that_a_salvage_has_given_up() {
    let mut server = Server::start(Options::shards(1));
    set(&server, 0..KEYS);
    cool(&mut server);
    assert_eq!(failing(&server, 0..KEYS), [0_u64; 0]);
    damage(&server, &value(7));
    assert!(salvage(&server).contains("\"k7\""));
    assert!(server.client().ask("GET k7").is_nil());
}

#[test]
fn a_replica_that_was_away_during_a_salvage_ends_up_equal() {
    let (mut primary, mut replica) = pair();
    replica.terminate();
    restart_damaged(&mut primary, 7);
    salvage(&primary);
    primary.kill9();
    primary.restart();
    replica.restart();
    assert_same(&replica, &primary);
}

#[test]
fn a_user_with_some_keys_can_neither_fetch_nor_give_up_others() {
    let server = Server::start(Options::shards(1));
    let mut client = server.client();
    assert_eq!(client.ask("ACL SETUSER app on >secret ~app:* +@all"), Value::ok());
    assert_eq!(client.ask("AUTH app secret"), Value::ok());
    for request in ["FETCH 0 0 ROWS a", "LIST", "SALVAGE 0"] {
        assert!(
            client.ask(&format!("HAYPILE-DAMAGE {request}")).error_text().starts_with("NOPERM"),
            "{request}"
        );
    }
}

#[test]
fn a_log_that_the_files_rely_on_is_salvaged_only_on_request() {
    let (mut primary, mut replica) = pair();
    damage(&primary, &value(7));
    replica.terminate();
    scrub(&primary);
    wait_until_contained(&primary);
    cool(&mut primary);
    set(&primary, 2 * KEYS..2 * KEYS + 10);
    replica.restart();
    eventually("it is healed", || {
        status(&primary)["damaged_slots"] == 0 && status(&primary)["healed_ranges"] != 0
    });
    set(&primary, 3 * KEYS..3 * KEYS + 10);
    primary.kill9();
    let (dir, sought) = (primary.data_dir(), value(2 * KEYS));
    for segment in fs::read_dir(dir.join("shard-000/log")).unwrap().map(|entry| entry.unwrap().path()) {
        let found = fs::read(&segment).unwrap().windows(16).position(|found| *found == sought[..16]);
        found.into_iter().for_each(|at| flip_bit(&segment, at as u64));
    }
    let (has_worked, said) = tool(&["salvage", dir.to_str().unwrap(), "--yes"]);
    assert!(!has_worked && said.contains("--accept-torn"), "{said}");
    let (has_worked, said) = tool(&["salvage", dir.to_str().unwrap(), "--yes", "--accept-torn"]);
    assert!(has_worked, "{said}");
}

#[test]
fn a_truncated_log_is_no_torn_tail() {
    let mut server = Server::start(Options::shards(1).appendfsync("always"));
    set(&server, 0..1);
    cool(&mut server);
    set(&server, 1..100);
    server.kill9();
    let (dir, sought) = (server.data_dir(), value(50));
    for segment in fs::read_dir(dir.join("shard-000/log")).unwrap().map(|entry| entry.unwrap().path()) {
        if let Some(at) = fs::read(&segment).unwrap().windows(16).position(|found| *found == sought[..16]) {
            fs::File::options().write(true).open(segment).unwrap().set_len(at as u64).unwrap();
        }
    }
    assert!(!tool(&["check", dir.to_str().unwrap()]).0);
    assert!(server.refused_restart().contains("haypile salvage"));
    let (has_worked, said) = tool(&["salvage", dir.to_str().unwrap(), "--yes"]);
    assert!(has_worked && said.contains("lost writes: any table"), "{said}");
    server.restart();
    assert_eq!(failing(&server, 0..50), [0_u64; 0]);
}

/// The middle of the block that has this name in a file's meta index.
fn middle_of_block(file: &[u8], name: &str) -> Option<u64> {
    let at = file.windows(name.len()).rposition(|found| found == name.as_bytes())?;
    let mut bytes = file[at + name.len()..].iter();
    let mut varint = || {
        let len = bytes.clone().position(|byte| *byte < 0x80).unwrap() + 1;
        (0..len).map(|n| u64::from(bytes.next().unwrap() & 0x7f) << (7 * n)).sum::<u64>()
    };
    Some(varint() + varint() / 2)
}

/// Flips a bit in the files of rows, of elements and of the time index, while a client writes and reads. Returns how many
/// reads fail in the end.
fn flip_in_all_families(place: fn(&[u8]) -> Option<u64>) -> usize {
    let mut server = Server::start(Options::shards(1).memory_budget("128MiB"));
    each(&mut server.client(), 0..KEYS, |key| args!["SET", format!("k{key}"), value(key), "EX", "100000"]);
    fill_large(&server, "hash");
    cool(&mut server);
    let read = || {
        let fields = each(&mut server.client(), KEYS..KEYS + FIELDS, |field| {
            args!["HGET", "hash", format!("f{field}")]
        });
        let wrong = (KEYS..).zip(fields).filter(|(field, reply)| *reply != Value::Bulk(value(*field)));
        let errors = Vec::from_iter(wrong.map(|(_, reply)| reply.error_text()));
        assert!(errors.iter().all(|error| error.contains("checksum")), "{errors:?}");
        errors.len() + failing(&server, 0..KEYS).len()
    };
    // Otherwise the damage could vanish with the files that a compaction has already read.
    await_no_compaction(&server);
    for path in data_files(&server) {
        flip_found(&path, place);
    }
    thread::scope(|scope| {
        scope.spawn(|| scrub(&server));
        for round in 1..=8 {
            set(&server, round * 10_000..(round + 1) * 10_000);
            read();
        }
    });
    eventually("all are replaced", || status(&server)["unreplaced_files"] == 0);
    assert_eq!(failing(&server, 10_000..90_000), [0_u64; 0]);
    let failed = read();
    // A compaction needs no filter, so the node may not have counted every file.
    assert_ne!(status(&server)["damaged_files"], 0);
    let (_, said) = check(&mut server);
    assert!(!said.contains("Corruption"), "{said}");
    failed
}

#[test]
fn bad_data_blocks_in_all_families_give_no_wrong_reply_under_load() {
    assert!(flip_in_all_families(|file| middle_of_block(file, "rocksdb.index").map(|end| end / 2)) < 200);
}

#[test]
fn bad_indexes_in_all_families_lose_nothing_under_load() {
    assert_eq!(flip_in_all_families(|file| middle_of_block(file, "rocksdb.index")), 0);
}

#[test]
fn bad_filters_lose_nothing_under_load() {
    assert_eq!(flip_in_all_families(|file| middle_of_block(file, "BuiltinBloomFilter")), 0);
}
