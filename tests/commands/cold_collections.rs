//! Collections and long strings that only the disk has. Clients must get what redis-server answers, and a command must
//! wait for the disk only a few times.

use crate::cold_reads::has_ring_and_disk;
use fastrand::Rng;
use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use std::iter::repeat_with;

type Command = Vec<Vec<u8>>;

const CONNECTIONS: usize = 4;
/// Each connection has a key of each type in each of these sizes.
const SIZES: [usize; 4] = [200, 700, 1_500, 3_000];
/// The bytes that a long string has for each entry of a collection.
const STRING_BYTES: usize = 50;

fn text(random: &mut Rng, len: usize) -> String {
    repeat_with(|| random.alphanumeric()).take(len).collect()
}

fn name(at: usize) -> String {
    format!("name:{at}")
}

/// Commands that make a key of each type.
fn fill(random: &mut Rng, id: &str, size: usize) -> Vec<Command> {
    let mut hash = args!["HSET", format!("hash:{id}")];
    let mut set = args!["SADD", format!("set:{id}")];
    let mut sorted = args!["ZADD", format!("sorted:{id}")];
    let mut list = args!["RPUSH", format!("list:{id}")];
    for at in 0..size {
        hash.extend(args![name(at), text(random, 40)]);
        set.extend(args![name(at)]);
        sorted.extend(args![random.u32(..1_000).to_string(), name(at)]);
        list.extend(args![text(random, 40)]);
    }
    vec![hash, set, sorted, list, args!["SET", format!("string:{id}"), text(random, size * STRING_BYTES)]]
}

/// A command on one of the connection's keys. The order of its reply is defined.
fn command(random: &mut Rng, connection: usize) -> Command {
    let size = SIZES[random.usize(..SIZES.len())];
    let [hash, set, sorted, list, string] =
        ["hash", "set", "sorted", "list", "string"].map(|kind| format!("{kind}:{connection}:{size}"));
    // Some do not exist.
    let names: Vec<String> =
        (0..random.usize(1..40)).map(|_| name(random.usize(..size + size / 8))).collect();
    let plain: Command = names.iter().map(|name| name.as_bytes().to_vec()).collect();
    let at = random.usize(..size);
    let (from, to) = (at.to_string(), (at + random.usize(..300)).to_string());
    let (mut command, rest): (Command, Command) = match random.u32(..18) {
        0 => (args!["HMGET", hash], plain),
        1 => (args!["HSET", hash], names.iter().flat_map(|name| args![name, text(random, 30)]).collect()),
        2 => (args!["HDEL", hash], plain),
        3 => (args!["SMISMEMBER", set], plain),
        4 => (args![if random.bool() { "SADD" } else { "SREM" }, set], plain),
        5 => (args!["MGET", string, "none"], args![format!("string:{connection}:{}", SIZES[0]), hash]),
        6 | 7 => {
            let scored = names.iter().flat_map(|name| args![random.u32(..1_000).to_string(), name]);
            (args!["ZADD", sorted], scored.collect())
        }
        8 => (args!["ZINCRBY", sorted], args![from, names[0]]),
        9 => (args!["ZREM", sorted], plain),
        10 => (args!["ZRANK", sorted], args![names[0]]),
        11 => (args!["ZRANGE", sorted], args![from, to, "WITHSCORES"]),
        12 => (args!["ZRANGE", sorted], args![from, to, "REV"]),
        13 => (args!["ZPOPMIN", sorted], args!["3"]),
        14 => (args!["LRANGE", list], args![from, to]),
        15 => (args!["LPUSH", list], plain),
        16 => (args!["SETRANGE", string], args![(at * STRING_BYTES).to_string(), text(random, 100)]),
        _ => {
            let first = at * STRING_BYTES;
            (args!["GETRANGE", string], args![first.to_string(), (first + 40_000).to_string()])
        }
    };
    command.extend(rest);
    command
}

fn pipeline(random: &mut Rng, connection: usize) -> Vec<Command> {
    let mut commands = Vec::new();
    for _ in 0..12 {
        let size = SIZES[random.usize(..SIZES.len())];
        match random.u32(..16) {
            0 => commands.push(args!["HGETALL", format!("hash:{connection}:{size}")]),
            1 => {
                let list = format!("list:{connection}:{size}");
                commands.push(args!["LPUSH", list, text(random, 40)]);
                commands.push(args!["LTRIM", list, "0", (size - random.usize(..100)).to_string()]);
            }
            2 => {
                commands.push(args!["MULTI"]);
                commands.extend(repeat_with(|| command(random, connection)).take(3));
                commands.push(args!["EXEC"]);
            }
            _ => commands.push(command(random, connection)),
        }
    }
    commands
}

/// The fields of a hash come in no defined order.
fn in_order(command: &[Vec<u8>], reply: Value) -> Value {
    match reply {
        Value::Array(items) if command[0] == b"HGETALL" => {
            let mut pairs: Vec<&[Value]> = items.chunks(2).collect();
            pairs.sort_by(|a, b| a[0].bytes().cmp(&b[0].bytes()));
            Value::Array(pairs.concat())
        }
        other => other,
    }
}

fn compare(clients: &mut [Client; 2], commands: &[Command]) {
    let [ours, theirs] = clients.each_mut().map(|client| client.must_all(commands));
    for ((ours, theirs), command) in ours.into_iter().zip(theirs).zip(commands) {
        let words = command[..command.len().min(4)].join(&b' ');
        assert_eq!(in_order(command, ours), in_order(command, theirs), "{}", words.escape_ascii());
    }
}

fn restart(server: &mut Server) -> Client {
    server.terminate();
    server.restart();
    server.client()
}

fn answers_as_redis(direct_reads: &str) {
    let arguments = ["--direct-reads", direct_reads, "--binlog-segment-bytes", "1MiB"];
    let options = Options::shards(2).memory_budget("64MiB").with(&arguments);
    let mut servers = [options, Options::redis()].map(Server::start);
    let mut random = Rng::with_seed(51);
    for connection in 0..CONNECTIONS {
        let mut clients = servers.each_ref().map(Server::client);
        for size in SIZES {
            compare(&mut clients, &fill(&mut random, &format!("{connection}:{size}"), size));
        }
    }
    for round in 0..4 {
        let mut client = restart(&mut servers[0]);
        std::thread::scope(|scope| {
            for connection in 0..CONNECTIONS {
                let (mut clients, mut random) = (servers.each_ref().map(Server::client), random.fork());
                scope.spawn(move || {
                    for _ in 0..25 {
                        compare(&mut clients, &pipeline(&mut random, connection));
                    }
                });
            }
            if round % 2 == 1 {
                client.begin_flush();
            }
        });
        assert!(direct_reads == "no" || client.info("cold_reads") > 0, "nothing was cold");
    }
}

#[test]
fn cold_collections_answer_as_redis_with_direct_reads() {
    answers_as_redis("yes");
}

#[test]
fn cold_collections_answer_as_redis_through_the_page_cache() {
    answers_as_redis("no");
}

fn write_all(client: &mut Client, commands: &[Command]) {
    client.must_all(commands).iter().for_each(|reply| assert_eq!(reply.error_text(), ""));
}

#[test]
fn a_cold_command_takes_few_rounds_and_never_the_pool() {
    let mut server = Server::start(Options::shards(2).with(&["--direct-reads", "yes"]));
    if !has_ring_and_disk(&server) {
        return;
    }
    let (mut client, mut random) = (server.client(), Rng::with_seed(52));
    write_all(&mut client, &fill(&mut random, "small", 1_000));
    write_all(&mut client, &fill(&mut random, "large", 2_000));
    // A start reads the first block of each slot, so the keys that are read have others before them.
    let key = |slot: usize, at: usize| format!("{{{slot}}}:{at:02}");
    for slot in 0..20 {
        let sets: Vec<_> = (0..60).map(|at| args!["SET", key(slot, at), text(&mut random, 1_000)]).collect();
        write_all(&mut client, &sets);
    }
    let keys: Command = (0..20).map(|slot| key(slot, 30).into_bytes()).collect();
    let fields: Command = (0..10).map(|at| name(at * 199).into_bytes()).collect();
    let mut client = restart(&mut server);
    for (command, items) in [
        ([args!["HMGET", "hash:large"], fields].concat(), 10),
        ([args!["MGET"], keys].concat(), 20),
        (args!["GET", "string:large"], 0),
        (args!["ZADD", "sorted:small", "1001", name(500)], 0),
        (args!["HGETALL", "hash:small"], 2_000),
    ] {
        let (verb, before) = (command[0].escape_ascii(), client.info("cold_reads"));
        let reply = client.must(&command);
        assert_eq!(reply.error_text(), "", "{verb}");
        assert_eq!(reply.items().len(), items, "{verb}");
        assert!(!reply.is_nil() && !reply.items().iter().any(Value::is_nil), "{verb}");
        let rounds = client.info("cold_reads") - before;
        assert!((1..=4).contains(&rounds), "{verb} took {rounds} rounds");
        assert_eq!(client.info("long_commands"), 0, "{verb}");
    }
}

#[test]
fn sorted_sets_that_were_read_once_stay_in_memory() {
    const SETS: usize = 100;
    // Too many for pages, which are read one by one.
    const MEMBERS: usize = 1_100;
    let mut server = Server::start(Options::shards(1).with(&["--direct-reads", "yes"]));
    let (mut client, mut random) = (server.client(), Rng::with_seed(53));
    for set in 0..SETS {
        let mut add = args!["ZADD", format!("sorted:{set}")];
        add.extend((0..MEMBERS).flat_map(|at| args![random.u32(..).to_string(), name(at)]));
        write_all(&mut client, &[add]);
    }
    let mut client = restart(&mut server);
    let [first, second] = [(); 2].map(|()| {
        let before = client.info("cold_reads");
        for set in 0..SETS {
            let (key, score) = (format!("sorted:{set}"), random.u32(..).to_string());
            assert_eq!(client.must(&args!["ZADD", key, score, name(random.usize(..MEMBERS))]), Value::Int(0));
            assert!(client.must(&args!["ZRANK", key, name(random.usize(..MEMBERS))]).int().is_some());
        }
        client.info("cold_reads") - before
    });
    assert!(first > 0, "nothing was cold");
    assert_eq!(second, 0, "after {first} cold reads in the first pass");
}

#[test]
fn keys_and_fields_expire_on_disk_without_further_cold_reads() {
    const KEYS: usize = 10_000;
    let options = Options::shards(1).memory_budget("64MiB").with(&["--direct-reads", "yes"]);
    let mut server = Server::start(options);
    let (mut client, mut random) = (server.client(), Rng::with_seed(54));
    assert_eq!(client.ask("DEBUG SET-ACTIVE-EXPIRE 0"), Value::ok());
    let value = text(&mut random, 2_000);
    for first in (0..KEYS).step_by(100) {
        let pair = |at| {
            [
                args!["HSETEX", format!("hash:{at}"), "PX", "1", "FIELDS", "1", "f", value],
                args!["SET", format!("string:{at}"), value, "PX", "1"],
            ]
        };
        write_all(&mut client, &(first..first + 100).flat_map(pair).collect::<Vec<_>>());
    }
    let mut client = restart(&mut server);
    haypile_tests::nodes::eventually("all are deleted", || {
        [client.info("expired_keys"), client.info("expired_subkeys")] == [KEYS as u64; 2]
    });
    assert!(client.info("cold_reads") < 100, "{}", client.info("cold_reads"));
}
