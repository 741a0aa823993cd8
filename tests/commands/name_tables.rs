//! Large collections that are written all the time stay in memory over memtable flushes, by the names of their members. Clients must get
//! what redis-server answers.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server};

const NAMES: u32 = 4_000;

pub fn change(random: &mut fastrand::Rng) -> Vec<Vec<u8>> {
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

pub fn reads() -> Vec<Vec<Vec<u8>>> {
    let of_name = |number| {
        let name = format!("name:{number}");
        [args!["ZSCORE", "sorted", name], args!["HGET", "hash", name], args!["SISMEMBER", "set", name]]
    };
    (0..NAMES).flat_map(of_name).collect()
}

pub fn compare(clients: &mut [Client; 2], commands: &[Vec<Vec<u8>>]) {
    for pipeline in commands.chunks(500) {
        let [ours, theirs] = clients.each_mut().map(|client| client.must_all(pipeline));
        for ((ours, theirs), command) in ours.iter().zip(&theirs).zip(pipeline) {
            assert_eq!(ours, theirs, "{}", command.join(&b' ').escape_ascii());
        }
    }
}

#[test]
fn members_are_as_they_were_written_last_after_any_number_of_flushes() {
    let options = Options::shards(1).memory_budget("128MiB").with(&["--binlog-segment-bytes", "4MiB"]);
    let Some(redis) = Options::redis_8() else { return };
    let servers = [Server::start(options), Server::start(redis)];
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
        clients[0].begin_flush();
        compare(&mut clients, &reads());
        if round == 3 {
            // The last two memtables have hardly anything.
            assert!(clients[0].info("memtable_bytes") > 120_000, "there are no tables");
        }
    }
}

#[test]
fn a_collection_that_is_read_by_the_pipeline_that_makes_it_is_whole_after_a_flush() {
    let options = Options::shards(1).with(&["--binlog-segment-bytes", "4MiB"]);
    let Some(redis) = Options::redis_8() else { return };
    let servers = [Server::start(options), Server::start(redis)];
    let mut clients = servers.each_ref().map(Server::client);
    let lines = |lines: &[&str]| -> Vec<Vec<Vec<u8>>> {
        lines.iter().map(|line| line.split(' ').map(Vec::from).collect()).collect()
    };
    // Nothing is looked for in a slot that has never been written.
    compare(&mut clients, &lines(&["MSET s x z x", "DEL s z"]));
    compare(&mut clients, &lines(&["XADD s 1-1 f v", "XADD s 2-1 f v", "XADD s MAXLEN 2 3-1 f v"]));
    compare(&mut clients, &lines(&[&format!("ZADD z 1 {}", "m".repeat(5_000)), "ZADD z 2 b"]));
    compare(&mut clients, &lines(&["ZADD z 3 c 4 d 5 e"]));
    clients[0].begin_flush();
    compare(
        &mut clients,
        &lines(&["XRANGE s - +", "ZRANK z e", "ZREM z c", "ZREM z d", "ZREM z e", "ZCARD z"]),
    );
}

#[test]
fn a_set_that_is_emptied_in_the_order_of_a_scan_and_filled_again_is_whole_after_a_flush() {
    let mut server = Server::start(Options::shards(1));
    let mut client = server.client();
    client.ask("SET first 1");
    client.wait_for_first_flush();
    let adds = |members: std::ops::Range<u32>| -> Vec<_> {
        members.map(|at| args!["SADD", "set", format!("m{at}")]).collect()
    };
    client.must_all(&adds(0..5_000));
    let members = client.ask("SMEMBERS set");
    let removals = members.items()[..3_000].iter().map(|member| args!["SREM", "set", member.said()]);
    client.must_all(&removals.collect::<Vec<_>>());
    client.must_all(&adds(5_000..5_200));
    server.terminate();
    server.restart();
    assert_eq!(server.client().ask("SMEMBERS set").items().len(), 2_200);
}
