//! Sends the same random commands to haypile and to Redis 8.8, and compares every reply byte for byte.
//!
//! Replies that depend on time or order are compared as far as they are determined (see `Rule`). When a
//! difference is found, it is reduced to the few commands that cause it.

use crate::generator::rules::{
    Raw, Rule, Verdict, difference, entry_id_at, in_order, may_be_encoded, plus_zero,
};
use crate::generator::{Generator, OURS, Step, THEIRS};
use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::eventually;
use rand::{Rng, SeedableRng, rngs::StdRng};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Number of connections to each server. With several, commands arrive at every core.
const CONNECTIONS: usize = 4;
/// Limits for reducing a difference: number of replays, and time.
const REPLAYS_MAX: usize = 400;
const NARROWING_MAX: Duration = Duration::from_secs(90);

/// A server with its connections.
struct Side {
    server: Server,
    clients: Vec<Client>,
    /// Gets what the commands publish.
    listener: Client,
}

impl Side {
    fn of(server: Server) -> Side {
        let clients = (0..CONNECTIONS).map(|_| server.client()).collect();
        let mut listener = server.client();
        listener.ask("SUBSCRIBE news");
        let mut side = Side { server, clients, listener };
        side.reset();
        side
    }

    /// Empties the server and selects database 0 on every connection; the last one uses RESP3.
    fn reset(&mut self) {
        for client in &mut self.clients {
            // It may have been in a transaction.
            client.ask("DISCARD");
            assert_eq!(client.ask("SELECT 0"), Value::ok());
        }
        assert_eq!(self.clients[0].ask("FLUSHALL"), Value::ok());
        self.clients[CONNECTIONS - 1].ask("HELLO 3");
    }

    fn reply(&mut self, connection: usize) -> Raw {
        match self.clients[connection].read_raw() {
            Ok(raw) => raw,
            Err(e) => panic!(
                "connection {connection} of {:?}: {e}\n{}",
                self.server.options,
                self.server.log_tail()
            ),
        }
    }

    fn call(&mut self, step: &Step) -> Raw {
        self.clients[step.connection].send(&step.args).expect("the server reads");
        self.reply(step.connection)
    }

    /// The elements found by a complete iteration, or the error of one of its calls.
    fn scan(&mut self, step: &Step, cursor: usize) -> Result<Vec<Value>, Vec<u8>> {
        let pairs = cursor == 2 && !step.args[0].eq_ignore_ascii_case(b"SSCAN");
        let mut step = step.clone();
        let mut found = Vec::new();
        for _call in 0..10_000 {
            let (reply, raw) = self.call(&step);
            let [next, entries] = reply.items() else { return Err(raw) };
            let entries =
                if step.args[0].eq_ignore_ascii_case(b"ZSCAN") { &by_value(entries) } else { entries };
            found.extend(in_order(entries, pairs).ok_or_else(|| raw.clone())?);
            step.args[cursor] = next.bytes().ok_or_else(|| raw.clone())?.to_vec();
            if step.args[cursor] == b"0" {
                // An element may be returned more than once.
                let mut found = in_order(&Value::Array(found), false).expect("an array has an order");
                found.dedup();
                return Ok(found);
            }
        }
        panic!("an iteration without an end");
    }

    /// The messages since the last call.
    fn messages(&mut self) -> Vec<Value> {
        let end = Value::bulk("end");
        assert_eq!(self.clients[0].ask("PUBLISH news end"), Value::Int(1));
        let read = || self.listener.read().expect("a message");
        std::iter::repeat_with(read).take_while(|message| message.items().last() != Some(&end)).collect()
    }

    /// Sends a command of the test itself on the connection of a step.
    fn ask(&mut self, connection: usize, name: &str, key: &[u8], rest: &[Vec<u8>]) -> Value {
        let args = [&args![name, key], rest].concat();
        self.clients[connection].must(&args)
    }
}

/// A page of ZSCAN with all scores written in one way. Redis's way depends on the encoding, which may differ.
fn by_value(page: &Value) -> Value {
    let score = |text: &Value| text.said().parse::<f64>().expect("a score") + 0.0;
    let pair = |pair: &[Value]| [pair[0].clone(), Value::bulk(score(&pair[1]).to_string())];
    Value::Array(page.items().chunks(2).flat_map(pair).collect())
}

struct Pair {
    ours: Side,
    theirs: Side,
    /// The server's reply to the last DUMP.
    our_payload: Vec<u8>,
    their_payload: Vec<u8>,
}

impl Pair {
    fn of(ours: Server, redis: Options) -> Pair {
        let (ours, theirs) = (Side::of(ours), Side::of(Server::start(redis)));
        Pair { ours, theirs, our_payload: Vec::new(), their_payload: Vec::new() }
    }

    fn reset(&mut self) {
        self.ours.reset();
        self.theirs.reset();
        self.our_payload.clear();
        self.their_payload.clear();
    }

    fn call(&mut self, step: &Step) -> (Raw, Raw) {
        self.ours.clients[step.connection].send(&step.args).expect("the server reads");
        let theirs = self.theirs.call(step);
        (self.ours.reply(step.connection), theirs)
    }

    /// Runs a step on both servers. `None` if they agree, otherwise a description of the difference.
    fn step(&mut self, step: &Step) -> Option<String> {
        if let Some(wait) = step.pause() {
            std::thread::sleep(wait);
            return None;
        }
        let step = &self.filled_in(step);
        let rule = Rule::of(&step.args);
        if let Rule::WholeScan { cursor } = rule {
            let (ours, theirs) = (self.ours.scan(step, cursor), self.theirs.scan(step, cursor));
            return (ours != theirs).then(|| format!(" haypile: {ours:?}\n   redis: {theirs:?}"));
        }
        if rule == Rule::NewId {
            return self.new_id(step);
        }
        if matches!(rule, Rule::Sorted { .. }) && !self.may_sort(step) {
            return None;
        }
        if matches!(rule, Rule::LexRange { key } if self.is_skiplist(step, key)) {
            return None;
        }
        let (ours, theirs) = self.call(step);
        let agree = match rule {
            Rule::SomeKey => self.both_exist(step, &ours.0, &theirs.0),
            Rule::Picked => self.picked(step, &ours, &theirs),
            Rule::Popped => self.popped(step, &ours, &theirs),
            Rule::Payload => self.payloads(&ours, &theirs),
            _ => match rule.judge(&ours, &theirs) {
                Verdict::Same => true,
                Verdict::Differs => false,
                Verdict::SameInTable => self.in_table(step),
                Verdict::SameAmongTies => self.has_ties(step),
                Verdict::SameForType => {
                    let kind = self.theirs.ask(step.connection, "TYPE", &step.args[2], &[]);
                    may_be_encoded(&kind.said(), &ours.0.said(), &theirs.0.said())
                }
            },
        };
        (!agree).then(|| difference(&ours, &theirs))
    }

    /// The step with its payload placeholders replaced.
    fn filled_in(&self, step: &Step) -> Step {
        let mut step = step.clone();
        for arg in &mut step.args {
            match arg.as_slice() {
                OURS => *arg = self.our_payload.clone(),
                THEIRS => *arg = self.their_payload.clone(),
                _ => {}
            }
        }
        step
    }

    /// SORT changes Redis's encoding of a sorted set, so it is allowed only on keys for which OBJECT ENCODING
    /// is not used.
    fn may_sort(&mut self, step: &Step) -> bool {
        let Some(key) = step.args.get(1) else { return true };
        let kind = self.theirs.ask(step.connection, "TYPE", key, &[]);
        matches!(key.as_slice(), b"sort:3" | b"sort:4") || kind != Value::Simple(b"zset".to_vec())
    }

    /// Whether Redis has a large sorted set under the key at this position.
    fn is_skiplist(&mut self, step: &Step, key: usize) -> bool {
        let Some(key) = step.args.get(key) else { return false };
        let encoding = self.theirs.ask(step.connection, "OBJECT", b"ENCODING", &args![key]);
        encoding == Value::bulk("skiplist")
    }

    fn new_id(&mut self, step: &Step) -> Option<String> {
        let ours = self.ours.call(step);
        let mut same = step.clone();
        let at = entry_id_at(&step.args).expect("the rule is of one with an id");
        same.args[at] = ours.0.bytes().unwrap_or(b"*").to_vec();
        let theirs = self.theirs.call(&same);
        (ours.1 != theirs.1).then(|| difference(&ours, &theirs))
    }

    fn both_exist(&mut self, step: &Step, ours: &Value, theirs: &Value) -> bool {
        let (Some(mine), Some(other)) = (ours.bytes(), theirs.bytes()) else { return ours == theirs };
        self.ours.ask(step.connection, "EXISTS", mine, &[]) == Value::Int(1)
            && self.theirs.ask(step.connection, "EXISTS", other, &[]) == Value::Int(1)
    }

    /// Whether one of the servers stores the step's key in its own order. Redis keeps up to 512 integers
    /// sorted, and other members as they came, which `popped` does not preserve. haypile keeps the order of elements in a row, which a single call of SCAN returns completely.
    /// Neither changes back when the collection shrinks.
    fn in_table(&mut self, step: &Step) -> bool {
        let encoding = self.theirs.ask(step.connection, "OBJECT", b"ENCODING", &step.args[1..2]);
        let scan = if step.args[0].to_ascii_uppercase().starts_with(b"H") { "HSCAN" } else { "SSCAN" };
        let scanned = self.ours.ask(step.connection, scan, &step.args[1], &args!["0", "COUNT", "1"]);
        // Fields that expire stand in the order of their times.
        let unordered = match encoding.said().as_str() {
            "hashtable" | "listpackex" => true,
            "listpack" => scan == "SSCAN",
            _ => false,
        };
        unordered || scanned.items().first() != Some(&Value::bulk("0"))
    }

    fn has_ties(&mut self, step: &Step) -> bool {
        let all = self.theirs.ask(step.connection, "ZUNION", b"1", &args![step.args[1], "WITHSCORES"]);
        let pairs = in_order(&all, true).expect("ZUNION answers an array");
        let scores: BTreeSet<_> = pairs.iter().map(|pair| format!("{:?}", pair.items()[1])).collect();
        scores.len() < pairs.len()
    }

    /// Compares random members: their number must be equal, they must be distinct unless repetition was
    /// requested, and the other server must have each of them.
    fn picked(&mut self, step: &Step, ours: &Raw, theirs: &Raw) -> bool {
        let with_values = step.args.len() > 3;
        let (mine, other) = match (in_order(&ours.0, with_values), in_order(&theirs.0, with_values)) {
            (Some(mine), Some(other)) => (mine, other),
            (None, None) if ours.0.bytes().is_some() && theirs.0.bytes().is_some() => {
                (vec![ours.0.clone()], vec![theirs.0.clone()])
            }
            _ => return ours.1 == theirs.1,
        };
        let repeated = step.args.get(2).is_some_and(|count| count.starts_with(b"-"));
        let distinct = |list: &[Value]| repeated || list.windows(2).all(|two| two[0] != two[1]);
        if mine.len() != other.len() || !distinct(&mine) {
            return false;
        }
        if mine.is_empty() {
            return ours.1 == theirs.1;
        }
        let member = |entry: &Value| entry.items().first().unwrap_or(entry).bytes().map(<[u8]>::to_vec);
        let Some(members) = mine.iter().map(member).collect::<Option<Vec<_>>>() else { return false };
        let look_up = match step.args[0].to_ascii_uppercase().as_slice() {
            b"SRANDMEMBER" => "SMISMEMBER",
            b"HRANDFIELD" => "HMGET",
            _ => "ZMSCORE",
        };
        let mut found = self.theirs.ask(step.connection, look_up, &step.args[1], &members);
        if look_up == "ZMSCORE" {
            found = plus_zero(&found);
        }
        mine.iter().zip(found.items()).all(|(entry, found)| {
            let has = !found.is_nil() && *found != Value::Int(0);
            has && (!with_values || entry.items().get(1) == Some(found))
        })
    }

    /// Compares members that were removed at random. Restores those that Redis removed, and removes those that
    /// haypile removed there too.
    fn popped(&mut self, step: &Step, ours: &Raw, theirs: &Raw) -> bool {
        let taken = |reply: &Value| match reply {
            Value::Bulk(_) => Some(vec![reply.clone()]),
            _ => in_order(reply, false),
        };
        let (mine, other) = match (taken(&ours.0), taken(&theirs.0)) {
            (Some(mine), Some(other)) if mine.len() == other.len() => (mine, other),
            _ => return ours.1 == theirs.1,
        };
        if mine == other {
            return std::mem::discriminant(&ours.0) == std::mem::discriminant(&theirs.0);
        }
        let bytes =
            |list: &[Value]| list.iter().filter_map(|v| v.bytes().map(<[u8]>::to_vec)).collect::<Vec<_>>();
        let count = mine.len() as i64;
        let mut ask = |name: &str, rest: &[Vec<u8>]| {
            self.theirs.ask(step.connection, name, &step.args[1], rest).int().expect("answered with a count")
        };
        if ask("SADD", &bytes(&other)) != count || ask("SREM", &bytes(&mine)) != count {
            return false;
        }
        // If few members stay, Redis has moved them to a new set, whose encoding the restored members must not
        // have changed.
        if step.args.len() > 2 && ask("SCARD", &[]) * 5 <= count {
            let until = ask("PEXPIRETIME", &[]);
            ask("SUNIONSTORE", &step.args[1..2]);
            if until >= 0 {
                ask("PEXPIREAT", &args![until.to_string()]);
            }
        }
        true
    }

    fn payloads(&mut self, ours: &Raw, theirs: &Raw) -> bool {
        let (Value::Bulk(mine), Value::Bulk(other)) = (&ours.0, &theirs.0) else { return ours.1 == theirs.1 };
        (self.our_payload, self.their_payload) = (mine.clone(), other.clone());
        true
    }

    /// Sends all steps in one pipeline, and compares the replies one by one.
    fn pipeline(&mut self, steps: &[Step]) -> Option<(usize, String)> {
        let connection = steps[0].connection;
        let frames = || steps.iter().map(|step| step.args.as_slice());
        self.ours.clients[connection].send_all(frames()).expect("the server reads");
        self.theirs.clients[connection].send_all(frames()).expect("the server reads");
        let mut first = None;
        for (at, step) in steps.iter().enumerate() {
            let (ours, theirs) = (self.ours.reply(connection), self.theirs.reply(connection));
            let differs = compare(step, &ours, &theirs).map(|text| (at, text));
            first = first.or(differs);
        }
        first
    }

    /// Whether the last of these steps, run on empty servers, is still answered differently.
    fn still_differs(&mut self, steps: &[Step]) -> bool {
        self.reset();
        let (last, before) = steps.split_last().expect("there is a differing step");
        for step in before {
            self.step(step);
        }
        self.step(last).is_some()
    }

    /// A reduced list of steps whose last one still differs; `None` if the difference cannot be reproduced.
    fn narrow(&mut self, steps: &[Step]) -> Option<Vec<Step>> {
        let begun = Instant::now();
        let mut replays = 0;
        let mut length = 1;
        let mut kept = loop {
            let tail = &steps[steps.len() - length..];
            replays += 1;
            if self.still_differs(tail) {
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
                if self.still_differs(&fewer) {
                    kept = fewer;
                } else {
                    at += chunk;
                }
            }
            chunk /= 2;
        }
        Some(kept)
    }
}

/// Compares replies for which no further commands are needed.
fn compare(step: &Step, ours: &Raw, theirs: &Raw) -> Option<String> {
    let differs = Rule::of(&step.args).judge(ours, theirs) == Verdict::Differs;
    differs.then(|| difference(ours, theirs))
}

fn fail(pair: &mut Pair, seed: u64, history: &[Step], text: &str) -> ! {
    let (note, steps) = match pair.narrow(history) {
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
fn run_on(mut pair: Pair, seed: u64, count: usize, fit: fn(Step) -> Step) {
    let mut generator = Generator::new(StdRng::seed_from_u64(seed));
    let mut history: Vec<Step> = Vec::new();
    while history.len() < count {
        let from = history.len();
        if !generator.busy() && generator.rng.random_bool(0.02) {
            let length = generator.rng.random_range(2..=50);
            let connection = generator.rng.random_range(0..CONNECTIONS);
            history.extend((0..length).map(|_| fit(generator.pipelined(connection))));
            if let Some((at, text)) = pair.pipeline(&history[from..]) {
                fail(&mut pair, seed, &history[..=from + at], &format!("(in a pipeline)\n{text}"));
            }
        } else {
            history.push(fit(generator.any(CONNECTIONS)));
            if let Some(text) = pair.step(&history[from]) {
                fail(&mut pair, seed, &history, &text);
            }
        }
    }
    let everything = Step::new(0, args!["SCAN", "0"]);
    let (ours, theirs) = (pair.ours.scan(&everything, 1), pair.theirs.scan(&everything, 1));
    assert_eq!(ours, theirs, "seed {seed}: keys at the end");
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
