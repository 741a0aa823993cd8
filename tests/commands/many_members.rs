//! Commands that remove, move or intersect thousands of members at once, and leave other members, ranks or expiry times
//! than Redis: on the node, after a crash, and on its replicas.

use haypile_tests::args;
use haypile_tests::filling::{MIB, each, fill, noise};
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::{eventually, replicate};

/// A command with the words of `entry` for each number.
fn with_all(head: &str, numbers: impl Iterator<Item = u32>, entry: impl Fn(u32) -> String) -> String {
    numbers.fold(head.to_owned(), |line, number| line + " " + &entry(number))
}

fn state(client: &mut Client) -> Vec<Value> {
    let mut reads = vec![args!["ZRANGE", "z", "0", "-1", "WITHSCORES"], args!["EXPIRETIME", "z"]];
    for at in (0..12_000).step_by(199).map(|at| at.to_string()) {
        reads.extend([args!["ZRANGE", "z", at, at], args!["ZRANK", "z", format!("m{at}")]]);
    }
    client.must_all(&reads)
}

#[test]
fn sorted_sets_are_as_in_redis() {
    let [mut node, replica, redis_replica, redis] =
        [Options::shards(2), Options::shards(1), Options::redis(), Options::redis()].map(Server::start);
    replicate(&replica, &node);
    assert_eq!(redis_replica.client().ask(&format!("REPLICAOF 127.0.0.1 {}", node.port())), Value::ok());
    let add = |count, step, score: fn(u32) -> u32| {
        with_all("ZADD z CH", (0..count).step_by(step), |at| format!("{} m{at}", score(at)))
    };
    let pops =
        "EVAL for\ti=1,3000\tdo\tredis.call('zpopmin','z')redis.call('zadd','z',i%50*9,'m'..i%700)end 1 z";
    for change in [
        "ZREMRANGEBYSCORE z 100 11000".to_owned(),
        "ZREMRANGEBYSCORE z (1000 5096".to_owned(),
        "ZREMRANGEBYRANK z 300 -400".to_owned(),
        "ZREMRANGEBYRANK z 1 -2".to_owned(),
        "ZREMRANGEBYRANK z 0 -1".to_owned(),
        "ZPOPMAX z 9000".to_owned(),
        "ZPOPMIN z 5000".to_owned(),
        pops.to_owned(),
        with_all("ZREM z", (0..13_000).step_by(2).chain(500..9000), |at| format!("m{at}")),
        add(13_000, 3, |at| at * 7919 % 1000),
        add(12_000, 1, |at| 20_000 - at),
        // The last three share a write batch.
        format!("ZREMRANGEBYRANK z 260 -1;ZADD z 7 m1;{};ZADD z 9 m2", add(260, 1, |at| 1000 - at)),
        "ZINTERSTORE z 2 z s WEIGHTS 2 3;ZINTERCARD 2 z s LIMIT 7".to_owned(),
        "ZREMRANGEBYRANK z 20 8000;ZINTERCARD 2 z s LIMIT 9;ZINTERCARD 2 z s LIMIT 900;ZDIFFSTORE z 2 z s"
            .to_owned(),
    ] {
        let set = with_all("SADD s", (0..9000).step_by(3), |at| format!("m{at}"));
        let lines = format!("DEL z;{};{set};EXPIREAT z 4000000000;{change}", add(12_000, 1, |at| at));
        let commands: Vec<Vec<_>> =
            lines.split(';').map(|line| line.split(' ').map(Vec::from).collect()).collect();
        let replies = redis.client().must_all(&commands);
        assert!(replies.iter().all(|reply| reply.error_text().is_empty()), "{change:.40}");
        assert!(node.client().must_all(&commands) == replies, "{change:.40}");
        let expected = state(&mut redis.client());
        for (name, server) in [("node", &node), ("replica", &replica), ("Redis replica", &redis_replica)] {
            eventually(&format!("the {name} is right after {change:.40}"), || {
                state(&mut server.client()) == expected
            });
        }
    }
    node.kill9();
    node.restart();
    eventually("it has recovered", || state(&mut node.client()) == state(&mut redis.client()));
}

#[test]
fn after_a_mass_removal_from_the_files_pops_do_not_read_the_removed_members_again_and_again() {
    let mut server = Server::start(Options::shards(1));
    // With more keys than deletions, no flush cleans up meanwhile.
    fill(&mut server.client(), "k", 0..150_000, 1, &[]);
    server.client().ask(&with_all("ZADD z", 0..100_000, |at| format!("{at} m{at}")));
    server.terminate();
    server.restart();
    let mut client = server.client();
    for (pop, among, first, step) in [("ZPOPMIN", 9000, 20_000, 1), ("ZPOPMAX", 91_000, 79_999, -1)] {
        assert_eq!(client.ask(&format!("{pop} z 20000")).items().len(), 40_000);
        assert_eq!(client.ask(&format!("ZADD z {among} again")), Value::Int(1));
        let before = client.info("cold_reads");
        let mut next = || client.ask(&format!("{pop} z")).items()[0].said();
        assert_eq!(next(), "again");
        (0..200).for_each(|at| assert_eq!(next(), format!("m{}", first + at * step)));
        let reads = client.info("cold_reads") - before;
        assert!(reads < 100, "{pop}: {reads} reads");
    }
}

#[test]
fn random_fields_with_repetition_are_not_all_in_memory_at_once() {
    let mut server = Server::start(Options::shards(1).memory_budget("64MiB"));
    each(&mut server.client(), 0..600, |at| args!["HSET", "h", at.to_string(), noise(at, 300_000)]);
    server.terminate();
    server.restart();
    assert_eq!(server.client().ask("HRANDFIELD h -600").items().len(), 600);
    assert!(server.peak_resident_bytes() < 150 * MIB, "{} bytes", server.peak_resident_bytes());
}
