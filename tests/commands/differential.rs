//! Sends the same random commands to haypile and to Redis 8.8, and compares every reply byte for byte.
//!
//! Replies that depend on time or order are compared as far as they are determined (see `Rule`). When a
//! difference is found, it is reduced to the few commands that cause it.

use haypile_tests::args;
use haypile_tests::generator::grammar::Line;
use haypile_tests::generator::rules::{Rule, may_be_encoded};
use haypile_tests::generator::{Generator, Step};
use haypile_tests::harness::{Options, Server, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::eventually;
use haypile_tests::pair::{CONNECTIONS, Pair, compare};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use std::time::{Duration, Instant};

/// Limits for reducing a difference: number of replays, and time.
const REPLAYS_MAX: usize = 400;
const NARROWING_MAX: Duration = Duration::from_secs(90);

/// Whether the last of these steps, run on empty servers, is still answered differently.
fn still_differs(pair: &mut Pair, steps: &[Step]) -> bool {
    pair.reset();
    let (last, before) = steps.split_last().expect("there is a differing step");
    for step in before {
        pair.step(step);
    }
    pair.step(last).is_some()
}

/// A reduced list of steps whose last one still differs; `None` if the difference cannot be reproduced.
fn narrow(pair: &mut Pair, steps: &[Step]) -> Option<Vec<Step>> {
    let begun = Instant::now();
    let mut replays = 0;
    let mut length = 1;
    let mut kept = loop {
        let tail = &steps[steps.len() - length..];
        replays += 1;
        if still_differs(pair, tail) {
            break tail.to_vec();
        }
        if length == steps.len() {
            return None;
        }
        length = (length * 2).min(steps.len());
    };
    let mut chunk = kept.len() / 2;
    while chunk > 0 {
        let mut at = 0;
        while at + chunk < kept.len() && replays < REPLAYS_MAX && begun.elapsed() < NARROWING_MAX {
            let fewer = [&kept[..at], &kept[at + chunk..]].concat();
            replays += 1;
            if still_differs(pair, &fewer) {
                kept = fewer;
            } else {
                at += chunk;
            }
        }
        chunk /= 2;
    }
    Some(kept)
}

fn fail(pair: &mut Pair, seed: u64, history: &[Step], text: &str) -> ! {
    let (note, steps) = match narrow(pair, history) {
        Some(steps) => ("these commands alone bring it about", steps),
        None => (
            "it did not come again; the last commands were",
            history[history.len().saturating_sub(20)..].to_vec(),
        ),
    };
    let lines: Vec<String> = steps.iter().map(Step::to_string).collect();
    panic!("seed {seed}, command {}: replies differ\n{text}\n{note}:\n{}", history.len(), lines.join("\n"));
}

fn run(shards: u16, seed: u64, count: usize) {
    let Some(redis) = Options::redis_8() else { return };
    run_on(Pair::of(Server::start(Options::shards(shards)), redis), seed, count, |step| step);
}

/// Runs `count` commands, about a third of them in pipelines. `fit` may replace a command.
fn play(pair: &mut Pair, mut generator: Generator, seed: u64, count: usize, fit: fn(Step) -> Step) {
    let mut history: Vec<Step> = Vec::new();
    while history.len() < count || generator.busy() {
        let from = history.len();
        if !generator.busy() && generator.rng.random_bool(0.02) {
            let length = generator.rng.random_range(2..=50);
            let connection = generator.rng.random_range(0..CONNECTIONS);
            history.extend((0..length).map(|_| fit(generator.pipelined(connection))));
            if let Some((at, text)) = pair.pipeline(&history[from..]) {
                fail(pair, seed, &history[..=from + at], &format!("(in a pipeline)\n{text}"));
            }
        } else {
            history.push(fit(generator.any(CONNECTIONS)));
            if let Some(text) = pair.step(&history[from]) {
                fail(pair, seed, &history, &text);
            }
        }
    }
    let everything = Step::new(0, args!["SCAN", "0"]);
    let (ours, theirs) = (pair.ours.scan(&everything, 1), pair.theirs.scan(&everything, 1));
    assert_eq!(ours, theirs, "seed {seed}: keys at the end");
}

fn run_on(mut pair: Pair, seed: u64, count: usize, fit: fn(Step) -> Step) {
    play(&mut pair, Generator::new(StdRng::seed_from_u64(seed)), seed, count, fit);
    let (ours, theirs) = (pair.ours.messages(), pair.theirs.messages());
    assert!(!ours.is_empty() && ours == theirs, "seed {seed}: {ours:?}\nredis: {theirs:?}");
}

const SHORT_COMMANDS: usize = 6_000;
const LONG_COMMANDS: usize = 350_000;

#[test]
fn differential_one_shard() {
    run(1, 1, SHORT_COMMANDS);
}

#[test]
fn differential_two_shards() {
    run(2, 2, SHORT_COMMANDS);
}

#[test]
fn differential_four_shards() {
    run(4, 4, SHORT_COMMANDS);
}

/// Options that only Valkey has.
const OF_VALKEY: &[Line] = &[
    (6, "HSETEX <hkey> [ NX|XX ] [ FNX|FXX ] FIELDS 2 <m> <v> <m> <v>"),
    (3, "HLEN|DEL <hkey>"),
    (3, "ZADD <zkey> ( <small> <m> )+"),
    (3, "ZSCAN <zkey> 0 [ MATCH <pattern> ] [ COUNT 3 ] NOSCORES"),
    (1, "GEOADD polygon ( 10|11.5|13|14.5|16 40|41.5|43|44.5|46 <unique> )+"),
    (4, "GEOSEARCH polygon BYPOLYGON 4 9|11 39|41 15|17 39.5|42 14|16.5 45|47 9.5|12 44|46.5 ASC"),
];

#[test]
fn differential_with_valkey() {
    let Some(valkey) = Options::valkey_9() else { return };
    let mut pair = Pair::of(Server::start(Options::shards(2)), valkey);
    let (mut generator, mut history) = (Generator::new(StdRng::seed_from_u64(9)), Vec::new());
    for at in 0..2_000 {
        let args = generator.one_of(OF_VALKEY);
        let step = Step::new(at % CONNECTIONS, args);
        history.push(step.clone());
        if let Some(text) = pair.step(&step) {
            fail(&mut pair, 9, &history, &text);
        }
    }
}

/// The tables of the cluster: those that the generator uses.
const TABLES: i64 = 3;

/// Replaces a command that swaps tables, which a cluster refuses, or that names a table which it lacks.
fn within_tables(step: Step) -> Step {
    let lacks = |at: usize| {
        let number = step.args.get(at).and_then(|word| std::str::from_utf8(word).ok()?.parse::<i64>().ok());
        number.is_some_and(|number| !(0..TABLES).contains(&number))
    };
    // A script has its command among its arguments.
    let is_unfit = step.args.iter().enumerate().any(|(at, word)| match &word.to_ascii_uppercase()[..] {
        b"SWAPDB" => true,
        b"SELECT" | b"DB" => lacks(at + 1),
        b"MOVE" => lacks(at + 2),
        _ => false,
    });
    if is_unfit { Step::new(step.connection, args!["PING"]) } else { step }
}

/// HAYPILE_SEED and HAYPILE_COMMANDS apply as in `differential_long`.
#[test]
#[ignore = "slow: make test-long"]
fn differential_through_a_node_that_is_not_the_primary() {
    let Some(redis) = Options::redis_8() else { return };
    let mut cluster = Cluster::start(3, &Options::shards(2).with(&["--cluster-layout", "single"]));
    let at = cluster.first_primary();
    let primary = cluster.nodes[at].address();
    for table in 1..TABLES {
        cluster.must(&format!("table add table{table} --layout single"));
        cluster.await_served();
        // It is refused if that node is the primary already.
        cluster.tool(&format!("move 0-1023 --table {table} --to {primary} --yes"));
    }
    for node in &cluster.nodes {
        let flush = [args!["MULTI"], args!["FLUSHALL"], args!["EXEC"]];
        eventually("one node has all tables", || node.client().must_all(&flush)[2].items() == [Value::ok()]);
    }
    let other = cluster.nodes.remove((at + 1) % 3);
    let count = number_given("HAYPILE_COMMANDS").map_or(SHORT_COMMANDS, |count| count as usize);
    run_on(Pair::of(other, redis), number_given("HAYPILE_SEED").unwrap_or(3), count, within_tables);
}

/// As `within_tables`. A transaction or script cannot empty a table that has several primaries.
fn within_spread_tables(step: Step) -> Step {
    let empties = |word: &Vec<u8>| word.to_ascii_uppercase().starts_with(b"FLUSH");
    if step.args.iter().any(empties) {
        Step::new(step.connection, args!["PING"])
    } else {
        within_tables(step)
    }
}

/// HAYPILE_SEED and HAYPILE_COMMANDS apply as in `differential_long`.
#[test]
fn differential_with_keys_on_all_nodes() {
    let Some(redis) = Options::redis_8() else { return };
    let mut cluster = Cluster::start(3, &Options::shards(2));
    for table in 1..TABLES {
        cluster.must(&format!("table add table{table}"));
        cluster.await_served();
    }
    for node in &cluster.nodes {
        let last = [args!["SELECT", (TABLES - 1).to_string()], args!["DBSIZE"]];
        eventually("the node has all tables", || {
            node.client().must_all(&last) == [Value::ok(), Value::Int(0)]
        });
    }
    let seed = number_given("HAYPILE_SEED").unwrap_or(5);
    let count = number_given("HAYPILE_COMMANDS").map_or(SHORT_COMMANDS, |count| count as usize);
    run_on(Pair::of(cluster.nodes.remove(seed as usize % 3), redis), seed, count, within_spread_tables);
}

fn number_given(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} is a number")))
}

/// HAYPILE_SEED sets the seed, which is random otherwise; HAYPILE_SHARDS selects one number of shards instead
/// of all; HAYPILE_COMMANDS is how many there are.
#[test]
#[ignore = "minutes"]
fn differential_long() {
    let seed = number_given("HAYPILE_SEED").unwrap_or_else(|| rand::rng().random_range(0..1_000_000));
    let only = number_given("HAYPILE_SHARDS");
    let count = number_given("HAYPILE_COMMANDS").map_or(LONG_COMMANDS, |count| count as usize);
    for shards in [1, 2, 4].into_iter().filter(|shards| only.is_none_or(|only| only == u64::from(*shards))) {
        println!("{shards} shards, seed {seed}");
        run(shards, seed, count);
    }
}

/// Each seed keeps to a few commands, as in `make sim`. Without faults, rare arguments come up far sooner.
/// HAYPILE_SEED sets the first seed, and HAYPILE_COMMANDS applies as in `differential_long`.
#[test]
#[ignore = "minutes"]
fn differential_with_favoured_commands() {
    const PER_SEED: usize = 1_500;
    let Some(redis) = Options::redis_8() else { return };
    let mut pair = Pair::of(Server::start(Options::shards(2)), redis);
    let first = number_given("HAYPILE_SEED").unwrap_or_else(|| rand::rng().random_range(0..1_000_000));
    let count = number_given("HAYPILE_COMMANDS").map_or(LONG_COMMANDS, |count| count as usize);
    for seed in (first..).take(count.div_ceil(PER_SEED)) {
        let mut generator = Generator::new(StdRng::seed_from_u64(seed));
        generator.favour_some();
        pair.reset();
        play(&mut pair, generator, seed, PER_SEED, |step| step);
        assert_eq!(pair.ours.messages(), pair.theirs.messages(), "seed {seed}");
    }
}

#[test]
fn a_difference_is_seen() {
    let raw = |value: Value, bytes: &str| (value, bytes.as_bytes().to_vec());
    let step = |line: &str| Step::new(0, line.split(' ').map(|word| word.as_bytes().to_vec()).collect());
    let int = |n: i64| raw(Value::Int(n), &format!(":{n}\r\n"));
    assert!(compare(&step("GET k"), &raw(Value::NilBulk, "$-1\r\n"), &raw(Value::Null, "_\r\n")).is_some());
    assert!(compare(&step("INCR k"), &int(1), &int(1)).is_none());
    assert!(compare(&step("INCR k"), &int(1), &int(2)).is_some());
    assert!(compare(&step("ttl k"), &int(1_000), &int(1_001)).is_none());
    assert!(compare(&step("TTL k"), &int(1_000), &int(1_100)).is_some());
    assert!(compare(&step("TTL k"), &int(-1), &int(-2)).is_some());
    assert!(compare(&step("OBJECT IDLETIME k"), &int(0), &int(60)).is_none());
    assert!(compare(&step("OBJECT IDLETIME k"), &int(60), &int(0)).is_some());
    assert!(!may_be_encoded("hash", "listpack", "hashtable") && !may_be_encoded("string", "int", "raw"));
    assert!(compare(&step("OBJECT REFCOUNT k"), &int(1), &int(2)).is_some());
    assert!(compare(&step("OBJECT REFCOUNT k"), &int(1), &raw(Value::NilBulk, "$-1\r\n")).is_some());
    let keys = |names: &[&str]| raw(Value::Array(names.iter().map(Value::bulk).collect()), &names.join(" "));
    assert!(compare(&step("KEYS *"), &keys(&["a", "b"]), &keys(&["b", "a"])).is_none());
    assert!(compare(&step("KEYS *"), &keys(&["a", "b"]), &keys(&["a", "a"])).is_some());
    assert!(compare(&step("KEYS *"), &keys(&["a", "a", "b"]), &keys(&["a", "b"])).is_some());
    assert!(compare(&step("SORT k ALPHA"), &keys(&["\0a", "\0b"]), &keys(&["\0b", "\0a"])).is_none());
    assert!(compare(&step("SORT k ALPHA"), &keys(&["\0a", "\0b"]), &keys(&["\0b", "\0b"])).is_some());
    assert!(compare(&step("SORT k"), &keys(&["\0a", "\0b"]), &keys(&["\0b", "\0a"])).is_some());
    assert!(compare(&step("SORT k ALPHA"), &keys(&["a", "b"]), &keys(&["b", "a"])).is_some());
}

#[test]
fn a_star_is_taken_for_an_id_only_where_the_id_stands() {
    let rule =
        |line: &str| Rule::of(&line.split(' ').map(|word| word.as_bytes().to_vec()).collect::<Vec<_>>());
    for line in ["XADD k * f v", "xadd k nomkstream MAXLEN ~ 10 LIMIT 5 * f v", "XADD k MINID 1-1 * * *"] {
        assert_eq!(rule(line), Rule::NewId, "{line}");
    }
    for line in ["XADD k 1-1 * v", "XADD k MAXLEN = 10 1-1 f *", "XADD k MAXLEN * 1-1 f v", "XADD k MAXLEN 1"]
    {
        assert_eq!(rule(line), Rule::Bytes, "{line}");
    }
}

#[test]
fn a_pause_is_no_command() {
    assert_eq!(Step::sleep(0, 20).pause(), Some(Duration::from_millis(20)));
    assert_eq!(Step::new(0, args!["GET", "k"]).pause(), None);
}

/// Redis 7.0 made an intset of the few integers that stay. Random commands seldom get there.
#[test]
fn spop_does_not_make_a_set_an_intset_again() {
    let Some(redis) = Options::redis_8() else { return };
    let mut pair = Pair::of(Server::start(Options::shards(1)), redis);
    let add =
        args!["SADD", "set"].into_iter().chain((0..600).map(|member| member.to_string().into())).collect();
    for command in [add, args!["SPOP", "set", "595"]] {
        pair.ours.clients[0].must(&command);
        pair.theirs.clients[0].must(&command);
    }
    assert_eq!(pair.step(&Step::new(0, args!["OBJECT", "ENCODING", "set"])), None);
}

#[test]
fn errors_quote_zero_bytes_and_line_ends_as_in_redis() {
    let Some(redis) = Options::redis_8() else { return };
    let mut pair = Pair::of(Server::start(Options::shards(1)), redis);
    for line in [
        "CLIENT KILL USER @",
        "CLIENT KILL TYPE @",
        "CLIENT LIST TYPE @",
        "CLIENT @",
        "CONFIG @",
        "@",
        "NOPE @ x",
        "CONFIG SET @ 1",
        "REPLCONF @ 1",
        "HELLO 2 @",
        "ACL CAT @",
        "ACL DRYRUN @ get a",
        "ACL DRYRUN default @",
        "ACL SETUSER u @",
        "CLIENT SETINFO @ x",
        "OBJECT @",
        "XINFO @",
        "FUNCTION LIST @",
        "FUNCTION LOAD @ x",
        "LATENCY GRAPH @",
        "SCRIPT @",
        "CLIENT TRACKING ON BCAST PREFIX @ PREFIX a",
        "MEMORY @",
        "COMMAND @",
        "PUBSUB @",
        "EXPIRE key 1 @",
    ] {
        for arg in ["a\0b", "a\r\nb\r\n"] {
            // Here Redis sends the line ends as they are, which breaks the protocol.
            if line == "FUNCTION LIST @" && arg.ends_with('\n') {
                continue;
            }
            let command: Vec<_> = line.split(' ').map(|word| word.replace('@', arg).into_bytes()).collect();
            assert_eq!(
                pair.ours.clients[0].must(&command),
                pair.theirs.clients[0].must(&command),
                "{line} with {arg:?}"
            );
        }
    }
}

#[test]
fn restore_does_not_make_a_listpack_an_intset() {
    let Some(redis) = Options::redis_8() else { return };
    let mut pair = Pair::of(Server::start(Options::shards(1)), redis);
    let [.., payload] =
        ["SADD set x 3 1 2", "SREM set x", "DUMP set"].map(|line| pair.theirs.clients[0].ask(line));
    for command in [
        args!["RESTORE", "copy", "90000", payload.bytes().unwrap()],
        args!["OBJECT", "ENCODING", "copy"],
        args!["TTL", "copy"],
    ] {
        assert_eq!(pair.step(&Step::new(0, command)), None);
    }
    assert_eq!(pair.ours.clients[0].ask("SMEMBERS copy"), pair.theirs.clients[0].ask("SMEMBERS copy"));
}
