//! Blocked clients are served right after the command that has made their key ready, before any later command sees it.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value, split_line};
use std::collections::BTreeSet;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

/// What is done first; the commands that block, each of another client; and the pipeline of a writer, which serves all of
/// them. `#` stands for a number, which puts the keys on other shards in each round.
const CASES: &[[&str; 3]] = &[
    ["", "BLPOP a# 0", "LPUSH a# 1; LPOP a#"],
    ["", "BRPOP a# 0; BLPOP a# 0", "LPUSH a# 1; LLEN a#; LPUSH a# 2 3; LRANGE a# 0 -1"],
    ["", "BLPOP a# 0", "RPUSH a# 1; DEL a#; EXISTS a#"],
    ["", "BLPOP a# 0", "RPUSH a# 1; KEYS a#; DBSIZE"],
    ["", "BLPOP a# 0", "RPUSH a# 1; FLUSHALL"],
    ["", "BLPOP a# 0", "RPUSH a# 1; BLPOP a# 0.01"],
    ["", "BLPOP a# 0", "RPUSH a# 1; EXISTS a# b# c#"],
    ["", "BLPOP a# 0", "RPUSH a# 1; EVAL \"return redis.call('lpop', ARGV[1])\" 0 a#"],
    ["", "BLMPOP 0 1 a# LEFT COUNT 9", "RPUSH a# 1 2; RPUSH a# 3; LRANGE a# 0 -1"],
    ["", "BLMPOP 0 1 a# LEFT COUNT 999", "RPUSH a# MANY; RPUSH a# last; RPOP a#; LLEN a#"],
    ["", "BZPOPMIN a# 0; BZPOPMAX a# 0", "ZADD a# 2 x; ZADD a# 1 y 3 z; ZPOPMIN a# 9"],
    ["", "BZMPOP 0 2 a# b# MIN", "ZADD b# 1 x; ZADD a# 1 y; ZCARD b#; ZCARD a#"],
    ["", "BLPOP a# b# c# 0", "RPUSH c# 1; RPUSH b# 2; RPUSH a# 3; LLEN c#"],
    ["", "XREAD BLOCK 0 STREAMS a# $; XREAD BLOCK 0 STREAMS a# 0", "XADD a# 1 f v; XADD a# 2 f v; DEL a#"],
    ["XADD a# 1 f v", "XREAD BLOCK 0 STREAMS b# a# $ $", "XADD a# 2 f v; XADD b# 1 f v; XDEL a# 2"],
    [
        "XGROUP CREATE a# g $ MKSTREAM",
        "XREADGROUP GROUP g x BLOCK 0 STREAMS a# >; XREADGROUP GROUP g y BLOCK 0 STREAMS a# >",
        "XADD a# 1 f v; XADD a# 2 f v; XREADGROUP GROUP g z STREAMS a# >; XPENDING a# g",
    ],
    // Transactions and scripts count as one command.
    ["", "BLPOP a# 0", "MULTI; LPUSH a# 1; LPOP a#; LPUSH a# 2; EXEC; LPOP a#"],
    ["", "BLPOP a# 0; BLPOP b# 0", "MULTI; LPUSH a# 1; LPUSH b# 2; EXEC; LMPOP 2 a# b# LEFT"],
    ["", "BLPOP a# 0; BLPOP a# b# 0", "MULTI; LPUSH a# 1; LPUSH b# 2; EXEC; LPOP b#"],
    ["", "BLPOP a# 0", "EVAL \"return redis.call('lpush', KEYS[1], 1)\" 1 a#; LPOP a#"],
    // Other writers.
    ["RPUSH b# 1", "BLPOP a# 0", "RENAME b# a#; LPOP a#"],
    ["RPUSH b# 1", "BLPOP a# 0", "COPY b# a#; RENAME a# c#"],
    ["RPUSH b# 2 1", "BLPOP a# 0", "SORT b# STORE a#; LPOP a#"],
    ["RPUSH b# 1", "BLPOP a# 0", "LMOVE b# a# LEFT LEFT; LMOVE a# b# LEFT LEFT"],
    ["ZADD b# 1 x", "BZPOPMIN a# 0", "ZUNIONSTORE a# 2 b# c#; ZCARD a#"],
    ["SELECT 1; RPUSH a# 1", "BLPOP a# 0", "SELECT 1; MOVE a# 0; SELECT 0; LPOP a#"],
    ["SELECT 1; RPUSH a# 1", "BLPOP a# 0", "SWAPDB 0 1; LPOP a#"],
    ["RPUSH b# 1", "BLPOP a# 0", "RESTORE a# 0 DUMPED; LPOP a#"],
    // What is moved serves further clients.
    ["", "BLMOVE a# b# LEFT LEFT 0", "LPUSH a# 1; LPOP b#; LPOP a#"],
    ["", "BLMOVE a# b# LEFT LEFT 0; BRPOPLPUSH b# c# 0; BRPOPLPUSH c# d# 0", "LPUSH a# 1; LPOP d#"],
    ["", "BRPOPLPUSH a# b# 0; BRPOPLPUSH b# a# 0", "LPUSH a# 1; LLEN b#; LLEN a#"],
    ["", "BRPOPLPUSH a# a# 0; BLPOP a# 0", "LPUSH a# 1; LLEN a#"],
    ["", "BRPOPLPUSH a# b# 0; BLPOP a# b# 0", "LPUSH a# 1 2; LLEN a#; LLEN b#"],
    ["", "BRPOPLPUSH a# b# 0; BRPOPLPUSH b# a# 0", "MSETNX c# 1 d# 1; LPUSH b# 1; EXISTS a# b#"],
    ["SET b# text", "BRPOPLPUSH a# b# 0; BRPOPLPUSH a# c# 0", "LPUSH a# 1; LPOP c#"],
    ["RPUSH c# 1", "BRPOPLPUSH a# b# 0", "RENAME c# a#; LPOP b#"],
    // A consumer loses its group.
    [GROUP, CONSUMERS, "DEL a#; XGROUP CREATE a# g $ MKSTREAM"],
    [GROUP, CONSUMERS, "SET a# text; DEL a#"],
    [GROUP, CONSUMERS, "RENAME a# b#"],
    [GROUP, CONSUMERS, "FLUSHDB"],
    [GROUP, CONSUMERS, "SWAPDB 0 1; SWAPDB 0 1"],
    [GROUP, CONSUMERS, "XGROUP DESTROY a# g; XGROUP CREATE a# g $"],
];
const GROUP: &str = "XGROUP CREATE a# g $ MKSTREAM";
const CONSUMERS: &str =
    "XREADGROUP GROUP g x BLOCK 0 STREAMS a# >; XREADGROUP GROUP g y BLOCK 0 STREAMS a# >";

fn commands(text: &str, round: usize) -> Vec<Vec<Vec<u8>>> {
    let text = text.replace('#', &round.to_string()).replace("MANY", &["item"; 300].join(" "));
    text.split("; ").filter(|line| !line.is_empty()).map(|line| split_line(line).expect("words")).collect()
}

fn wait_for_blocked(client: &mut Client, count: usize) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while client.info("blocked_clients") != count as u64 {
        assert!(Instant::now() < deadline, "{count} clients are to be blocked");
        sleep(Duration::from_millis(1));
    }
}

/// Clients that are blocked in these commands, in this order.
fn blocked(server: &Server, commands: &[Vec<Vec<u8>>]) -> Vec<Client> {
    let mut observer = server.client();
    let block = |(before, command): (usize, &Vec<Vec<u8>>)| {
        let mut client = server.client();
        client.set_timeout(Duration::from_secs(10));
        client.send(command).expect("it is connected");
        wait_for_blocked(&mut observer, before + 1);
        client
    };
    commands.iter().enumerate().map(block).collect()
}

/// The replies of the writer, and those of the blocked clients.
fn play(server: &Server, [first, blocking, pipeline]: &[&str; 3], round: usize) -> [Vec<Value>; 2] {
    let mut writer = server.client();
    writer.ask("FLUSHALL");
    server.client().must_all(&commands(first, round));
    let mut pipeline = commands(pipeline, round);
    for word in pipeline.iter_mut().flatten().filter(|word| *word == b"DUMPED") {
        *word = writer.ask(&format!("DUMP b{round}")).bytes().expect("a dump").to_vec();
    }
    let mut waiters = blocked(server, &commands(blocking, round));
    let written = writer.must_all(&pipeline);
    let read = |waiter: &mut Client| waiter.read().unwrap_or_else(|_| Value::bulk("it is not served"));
    [written, waiters.iter_mut().map(read).collect()]
}

#[test]
fn blocked_clients_get_what_they_get_from_redis() {
    let Some(redis) = Options::redis_8().map(Server::start) else { return };
    let all = [Options::shards(1), Options::shards(4), Options::shards(2).appendfsync("always")];
    for (options, rounds) in all.into_iter().zip([0..1, 1..5, 5..6]) {
        let server = Server::start(options);
        for round in rounds {
            for case in CASES {
                assert_eq!(play(&server, case, round), play(&redis, case, round), "{case:?}, round {round}");
            }
        }
    }
}

#[test]
fn a_blocked_client_comes_first_with_keys_from_the_disk() {
    let mut server = Server::start(Options::shards(2));
    for round in 0..4 {
        server.client().must_all(&commands("RPUSH to# MANY; RPUSH from# MANY", round));
    }
    server.terminate();
    server.restart();
    for round in 0..4 {
        let mut waiters =
            blocked(&server, &commands("BLMOVE a# to# LEFT RIGHT 0; BLMPOP 0 1 a# LEFT COUNT 298", round));
        let replies = server.client().must_all(&commands("RENAME from# a#; LLEN to#; LLEN a#", round));
        assert_eq!(replies, [Value::ok(), Value::Int(301), Value::Int(1)]);
        assert_eq!(waiters[0].read().expect("it is served"), Value::bulk("item"));
    }
}

#[test]
fn nobody_waits_for_a_client_that_has_gone_or_does_not_read() {
    let server = Server::start(Options::shards(2));
    let mut writer = server.client();
    for round in 0..4 {
        let mut waiters = blocked(&server, &commands("BLPOP a# b# 0; BLPOP a# 0; BLPOP a# 0", round));
        drop(waiters.remove(0));
        wait_for_blocked(&mut writer, 2);
        // More than the socket of the first one takes.
        let (key, long) = (format!("a{round}"), vec![b'x'; 8 << 20]);
        let replies = writer.must_all(&[args!["RPUSH", key, long, "second", "third"], args!["LPOP", key]]);
        assert_eq!(replies, [Value::Int(3), Value::bulk("third")]);
        assert_eq!(waiters[1].read().expect("it is served").items()[1], Value::bulk("second"));
    }
}

/// Consumers of all kinds, whose timeouts end all the time, and writers that use the same keys in every way.
#[test]
fn each_item_is_taken_once_and_nobody_hangs() {
    const ITEMS: usize = 100;
    const TAKE: [&str; 6] = [
        "BLPOP a b c 0.002",
        "BRPOP c b a 0.01",
        "BLPOP b 0.001",
        "BLMOVE a b LEFT RIGHT 0.005",
        "BRPOPLPUSH b c 0.005",
        "BRPOPLPUSH c a 0.005",
    ];
    let server = Server::start(Options::shards(4));
    let produce = |producer: usize| {
        let mut client = server.client();
        for item in producer * ITEMS..(producer + 1) * ITEMS {
            let push = format!("RPUSH {} {item}", ["a", "b", "c"][item % 3]);
            let pipeline = match item % 4 {
                0 => format!("MULTI; {push}; LLEN a; LLEN c; EXEC"),
                1 => format!("{push}; LMOVE c b LEFT LEFT; DBSIZE"),
                _ => format!("{push}; EXISTS a b c"),
            };
            client.must_all(&commands(&pipeline, 0));
        }
    };
    let mut taken: Vec<String> = thread::scope(|scope| {
        let producers: Vec<_> = (0..3).map(|producer| scope.spawn(move || produce(producer))).collect();
        let producers = std::sync::Arc::new(producers);
        let consume = |command: &'static str| {
            let (mut client, producers) = (server.client(), producers.clone());
            scope.spawn(move || {
                let mut taken = Vec::new();
                while !producers.iter().all(|producer| producer.is_finished()) {
                    if let Value::Array(reply) = client.ask(command) {
                        taken.push(reply[1].said());
                    }
                }
                taken
            })
        };
        let consumers: Vec<_> = TAKE.into_iter().chain(TAKE).map(consume).collect();
        consumers.into_iter().flat_map(|consumer| consumer.join().expect("it is answered")).collect()
    });
    let left = server.client().must_all(&commands("LRANGE a 0 -1; LRANGE b 0 -1; LRANGE c 0 -1", 0));
    taken.extend(left.iter().flat_map(Value::items).map(Value::said));
    assert_eq!((taken.len(), taken.iter().collect::<BTreeSet<_>>().len()), (3 * ITEMS, 3 * ITEMS));
}
