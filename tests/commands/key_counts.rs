//! DBSIZE and INFO keyspace that are far off, after writes which cannot know the row that they replace.

use haypile_tests::args;
use haypile_tests::filling::{each, fill};
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::{eventually, replicate};

/// The numbers of keys and of those that expire.
fn counts(client: &mut Client, table: u32) -> [usize; 2] {
    let text = client.ask("INFO keyspace").said();
    let line = text.lines().find_map(|line| line.strip_prefix(&format!("db{table}:")));
    [1, 3].map(|at| line.map_or(0, |line| line.split(['=', ',']).nth(at).expect(line).parse().expect(line)))
}

fn await_about(client: &mut Client, expected: [usize; 2]) {
    eventually(&format!("the counts are within 2 % of {expected:?}"), || {
        counts(client, 0).iter().zip(expected).all(|(found, of)| found.abs_diff(of) <= expected[0] / 50)
    });
}

#[test]
fn every_way_to_gain_or_lose_an_expiry_is_counted() {
    let mut server = Server::start(Options::shards(3));
    let mut client = server.client();
    for (command, expected) in [
        ("MSET a 1 b 1 c 1", [3, 0]),
        ("SET d 1 EX 1000", [4, 1]),
        ("EXPIRE a 1000", [4, 2]),
        ("SET a 2 KEEPTTL", [4, 2]),
        ("COPY a e", [5, 3]),
        ("RENAME b a", [4, 2]),
        ("PERSIST d", [4, 1]),
        ("HSETEX h EX 1000 FIELDS 1 f v", [5, 1]),
        ("SETEX c 1000 2", [5, 2]),
        ("SET c 3", [5, 1]),
        ("EXPIRE h 1000", [5, 2]),
        ("HDEL h f", [4, 1]),
        ("SWAPDB 0 1", [0, 0]),
        ("SET a 1 EX 1000", [1, 1]),
        ("FLUSHDB", [0, 0]),
        ("SET a 1", [1, 0]),
    ] {
        assert_eq!(client.ask(command).error_text(), "");
        assert_eq!(counts(&mut client, 0), expected, "{command}");
    }
    for stop in [Server::kill9, Server::terminate] {
        stop(&mut server);
        server.restart();
        assert_eq!([0, 1].map(|table| counts(&mut server.client(), table)), [[1, 0], [4, 1]]);
    }
}

#[test]
fn keys_on_the_disk_are_counted_and_so_are_those_of_a_full_sync() {
    let options = || Options::shards(1).memory_budget("64MiB");
    let mut server = Server::start(options());
    fill(&mut server.client(), "k", 0..100_000, 1000, &[]);
    server.terminate();
    server.restart();
    let mut client = server.client();
    fill(&mut client, "k", 0..50_000, 10, &["EX", "10000"]);
    await_about(&mut client, [100_000, 50_000]);

    let replica = Server::start(options());
    replicate(&replica, &server);
    await_about(&mut replica.client(), [100_000, 50_000]);
    each(&mut client, 50_000..60_000, |at| args!["EXPIRE", format!("k{at}"), "10000"]);
    await_about(&mut replica.client(), [100_000, 60_000]);
}

#[test]
fn counts_become_exact_after_dbsize() {
    let mut server = Server::start(Options::shards(2));
    each(&mut server.client(), 0..30_000, |at| args!["SET", format!("k{}", 2 * at), "v"]);
    server.terminate();
    server.restart();
    let mut client = server.client();
    fill(&mut client, "k", 0..50_000, 1, &["EX", "10000"]);
    eventually("they are exact", || {
        client.ask("DBSIZE") == Value::Int(55_000) && counts(&mut client, 0) == [55_000, 50_000]
    });
    server.terminate();
    server.restart();
    assert_eq!(counts(&mut server.client(), 0), [55_000, 50_000]);
}

#[test]
fn a_full_sync_brings_the_number_of_keys_that_expire() {
    let options =
        || Options::shards(1).with(&["--binlog-retention-bytes", "1MiB", "--binlog-segment-bytes", "1MiB"]);
    let [mut primary, replica] = [options(), options()].map(Server::start);
    fill(&mut primary.client(), "expiring", 0..100_000, 100, &["EX", "9000"]);
    fill(&mut primary.client(), "lasting", 0..100, 100, &[]);
    primary.end();
    primary.restart();
    replicate(&replica, &primary);
    let (mut client, mut first) = (replica.client(), [0; 2]);
    eventually("all keys have come", || {
        first = counts(&mut client, 0);
        first[0] == 100_100
    });
    assert_eq!(first[1], 100_000);
}
