//! Large collections that are written all the time stay in memory over seals, by the names of their members. Clients must get
//! what redis-server answers.

mod harness;

use harness::{Client, Options, Server, Value};
use std::time::{Duration, Instant};

const NAMES: u32 = 4_000;

fn change(random: &mut fastrand::Rng) -> Vec<Vec<u8>> {
    let (name, number) = (format!("name:{}", random.u32(..NAMES)), random.u32(..1_000).to_string());
    match random.u32(..20) {
        0..4 => args!["ZADD", "sorted", number, name],
        4..6 => args!["ZINCRBY", "sorted", number, name],
        6 => args!["ZREM", "sorted", name],
        7 => args!["ZPOPMIN", "sorted"],
        8..12 => args!["HSET", "hash", name, number],
        // Too long for a table.
        12 => args!["HSET", "hash", name, number.repeat(100)],
        13..15 => args!["HDEL", "hash", name],
        15..19 => args!["SADD", "set", name],
        _ => args!["SREM", "set", name],
    }
}

fn reads() -> Vec<Vec<Vec<u8>>> {
    let of_name = |number| {
        let name = format!("name:{number}");
        [args!["ZSCORE", "sorted", name], args!["HGET", "hash", name], args!["SISMEMBER", "set", name]]
    };
    (0..NAMES).flat_map(of_name).collect()
}

fn compare(clients: &mut [Client; 2], commands: &[Vec<Vec<u8>>]) {
    for pipeline in commands.chunks(500) {
        let [ours, theirs] = clients.each_mut().map(|client| client.must_all(pipeline));
        for ((ours, theirs), command) in ours.iter().zip(&theirs).zip(pipeline) {
            assert_eq!(ours, theirs, "{}", command.join(&b' ').escape_ascii());
        }
    }
}

/// Makes the log long and not the memtable, until a seal has begun.
fn begin_seal(client: &mut Client) {
    let (before, until) = (client.info("memtable_switches"), Instant::now() + Duration::from_secs(60));
    let filler = vec![args!["SET", "filler", vec![b'x'; 10_000]]; 200];
    while client.info("memtable_switches") == before {
        assert!(Instant::now() < until, "no seal");
        assert!(client.must_all(&filler).iter().all(|reply| *reply == Value::ok()));
    }
}

#[test]
fn members_are_as_they_were_written_last_after_any_number_of_seals() {
    let options = Options::shards(1).memory_budget("128MiB").with(&["--binlog-segment-bytes", "4MiB"]);
    let servers = [Server::start(options), Server::start(Options::redis())];
    let mut clients = servers.each_ref().map(Server::client);
    let mut random = fastrand::Rng::with_seed(31);
    let rounds = [
        (20_000, args!["PING"]),
        (2_000, args!["EXPIRE", "hash", "10000"]),
        (50, args!["PING"]),
        (50, args!["PING"]),
        (20_000, args!["DEL", "sorted"]),
        (2_000, args!["RENAME", "set", "other"]),
        (2_000, args!["RENAME", "other", "set"]),
        (20_000, args!["FLUSHALL"]),
        (2_000, args!["PING"]),
    ];
    for (round, (changes, first)) in rounds.into_iter().enumerate() {
        let changes: Vec<_> = [first].into_iter().chain((0..changes).map(|_| change(&mut random))).collect();
        compare(&mut clients, &changes);
        compare(&mut clients, &reads());
        begin_seal(&mut clients[0]);
        compare(&mut clients, &reads());
        if round == 3 {
            // The last two memtables have hardly anything.
            assert!(clients[0].info("memtable_bytes") > 120_000, "there are no tables");
        }
    }
}
