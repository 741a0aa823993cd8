//! Garbage that stays in the files because it is spread over many values, none of which has many elements.
//!
//! A survey may come at any moment, and up to 4 MiB may stay of the garbage that arises after it. So each test makes its
//! garbage at once, or has so much data that 4 MiB do not matter.

use haypile_tests::args;
use haypile_tests::filling::{MIB, each, fill, noise};
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::eventually;
use haypile_tests::simulator::in_simulated_time;
use std::ops::Range;
use std::time::{Duration, Instant};

type Command = Vec<Vec<u8>>;

/// Runs commands of which none may fail.
fn run(client: &mut Client, count: usize, command: impl Fn(usize) -> Command) {
    let failed = each(client, 0..count, command).into_iter().find(|reply| !reply.error_text().is_empty());
    assert_eq!(failed, None);
}

/// Overwrites the keys `k` with these numbers, by one short pipeline.
fn overwrite(server: &Server, keys: Range<usize>) {
    let sets: Vec<_> = keys.map(|key| args!["SET", format!("k{key}"), "x"]).collect();
    assert_eq!(server.client().must_all(&sets), vec![Value::ok(); sets.len()]);
}

/// A command with so many further arguments that do not compress, each after its number if `is_numbered`.
fn with_values(head: Command, key: usize, (count, bytes): (usize, usize), is_numbered: bool) -> Command {
    let value = |at: usize| {
        let number = is_numbered.then(|| at.to_string().into_bytes());
        number.into_iter().chain([noise(key * count + at, bytes).to_vec()])
    };
    head.into_iter().chain((0..count).flat_map(value)).collect()
}

/// Starts a server, and puts what `write` writes into its files. Returns their size too.
fn filled(write: impl FnOnce(&mut Client)) -> (Server, u64) {
    let mut server = Server::start(Options::shards(1));
    write(&mut server.client());
    server.terminate();
    server.restart();
    let file_bytes = server.client().info("file_bytes");
    assert!(file_bytes > 8 * MIB, "{file_bytes} bytes");
    (server, file_bytes)
}

#[track_caller]
fn shrinks_to(server: &Server, bytes: u64) {
    let (mut client, deadline) = (server.client(), Instant::now() + Duration::from_secs(90));
    while client.info("file_bytes") > bytes {
        assert!(Instant::now() < deadline, "{} bytes instead of {bytes}", client.info("file_bytes"));
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Two thirds of so many hashes expire.
fn hashes_expire(hashes: usize, fields: usize, bytes: usize) {
    let hash = |key: usize| with_values(args!["HSET", format!("k{key}")], key, (fields, bytes), true);
    let (server, file_bytes) = filled(|client| run(client, hashes, hash));
    let mut client = server.client();
    run(&mut client, hashes, |key| {
        args!["PEXPIRE", format!("k{key}"), if key % 3 == 0 { "9000000" } else { "50" }]
    });
    shrinks_to(&server, file_bytes * 2 / 5);
    assert_eq!(client.ask("HGETALL k3").items().len(), 2 * fields);
}

#[test]
fn small_hashes_that_expire_give_their_space_back() {
    hashes_expire(600, 200, 700);
}

#[test]
#[ignore = "long"]
fn hashes_of_10_000_fields_that_expire_give_their_space_back() {
    hashes_expire(360, 10_000, 100);
}

/// Each type has about 2 MB. SET does not read the value that it replaces.
#[test]
fn values_of_all_types_that_are_overwritten_before_a_restart_give_their_space_back() {
    let text = |key: usize| noise(key, 100_000).iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let write = |key: usize| {
        let name = format!("k{key}");
        match key % 7 {
            0 => args!["SET", name, noise(key, 100_000)],
            1 => with_values(args!["RPUSH", name], key, (10, 10_000), false),
            2 => with_values(args!["SADD", name], key, (100, 1000), false),
            3 => with_values(args!["ZADD", name], key, (50, 1000), true),
            4 => with_values(args!["XADD", name, "*"], key, (2, 50_000), true),
            5 => args!["JSON.SET", name, "$", format!("\"{}\"", text(key))],
            _ => with_values(args!["BF.INSERT", name, "CAPACITY", "10000000", "ITEMS"], key, (300, 8), false),
        }
    };
    let (mut server, _) = filled(|client| run(client, 140, write));
    overwrite(&server, 0..140);
    server.terminate();
    server.restart();
    shrinks_to(&server, MIB);
    assert_eq!(server.client().ask("STRLEN k139"), Value::Int(1));
}

#[test]
fn few_deleted_strings_among_many_others_give_their_space_back() {
    let (server, file_bytes) = filled(|client| {
        fill(client, "counter", 0..20_000, 1, &[]);
        fill(client, "page", 0..300, 50_000, &[]);
    });
    let pages: Vec<_> = (0..200).map(|key| format!("page{key}")).collect();
    assert_eq!(server.client().ask(&format!("DEL {}", pages.join(" "))), Value::Int(200));
    shrinks_to(&server, file_bytes * 2 / 5);
}

#[test]
fn strings_that_are_overwritten_give_their_space_back() {
    let (mut server, file_bytes) = filled(|client| fill(client, "k", 0..300, 60_000, &[]));
    overwrite(&server, 0..100);
    shrinks_to(&server, file_bytes * 7 / 10);
    // Here the new values are in files before a survey sees them.
    overwrite(&server, 100..300);
    server.terminate();
    server.restart();
    shrinks_to(&server, MIB);
}

/// The garbage among the blobs would be too little by itself.
#[test]
fn few_blobs_give_their_space_back_with_the_other_values() {
    let (mut server, _) = filled(|client| {
        fill(client, "k", 0..300, 60_000, &[]);
        // An emptied table asks for a flush. That writes the values in place, and only the next writes blobs.
        for line in ["SELECT 1", "SET other 1", "FLUSHDB", "SELECT 0"] {
            assert_eq!(client.ask(line), Value::ok());
        }
        eventually("they are flushed", || client.info("file_bytes") > 300 * 60_000);
        fill(client, "k", 300..345, 60_000, &[]);
    });
    overwrite(&server, 0..345);
    server.terminate();
    server.restart();
    shrinks_to(&server, MIB);
}

#[test]
fn expired_fields_and_trimmed_entries_give_their_space_back() {
    let (server, file_bytes) = filled(|client| {
        run(client, 4, |key| with_values(args!["HSET", format!("hash{key}")], key, (200, 40_000), true));
        run(client, 320, |key| args!["XADD", "stream", "*", "field", noise(1000 + key, 100_000)]);
    });
    let mut client = server.client();
    run(&mut client, 600, |at| {
        args!["HPEXPIRE", format!("hash{}", at % 4), "50", "FIELDS", "1", (at / 4).to_string()]
    });
    assert_eq!(client.ask("XTRIM stream MAXLEN 80"), Value::Int(240));
    shrinks_to(&server, file_bytes / 3);
    assert_eq!(client.ask("HGET hash0 199"), Value::bulk(noise(199, 40_000)));
}

/// An eighth of garbage is too little for a survey's compaction, in whichever family the elements are.
#[test]
fn a_collection_of_few_long_elements_gets_a_compaction_of_its_own() {
    let push = |at: usize| args!["RPUSH", format!("list{}", at % 8), noise(at, 1 << 20)];
    let (server, file_bytes) = filled(|client| run(client, 8 * 20, push));
    let mut client = server.client();
    assert_eq!(client.ask("DEL list3"), Value::Int(1));
    shrinks_to(&server, file_bytes - 19 * MIB);
    eventually("it is counted", || client.info("garbage_freed") == 1);
}

/// A server whose files have an eighth of garbage, and their size.
fn with_little_garbage() -> (Server, u64) {
    let (server, file_bytes) = filled(|client| {
        fill(client, "{k}stays", 0..7000, 10_000, &[]);
        fill(client, "{k}goes", 0..1000, 10_000, &[]);
    });
    run(&mut server.client(), 1000, |key| args!["DEL", format!("{{k}}goes{key}")]);
    (server, file_bytes)
}

#[test]
fn a_lull_is_no_reason_to_rewrite_the_files_for_little_garbage() {
    in_simulated_time(|| {
        let (server, file_bytes) = with_little_garbage();
        std::thread::sleep(Duration::from_secs(30));
        assert!(server.client().info("file_bytes") > file_bytes - MIB);
    });
}

#[test]
fn an_idle_server_gives_back_little_garbage_too() {
    in_simulated_time(|| {
        let (server, file_bytes) = with_little_garbage();
        std::thread::sleep(Duration::from_secs(120));
        shrinks_to(&server, file_bytes - 8 * MIB);
    });
}
