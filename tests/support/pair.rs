//! Sends the same commands to haypile and to Redis, and compares the replies as far as they are determined.

use crate::args;
use crate::generator::rules::{
    CLOCK_TOLERANCE, Raw, Rule, Verdict, difference, entry_id_at, in_order, may_be_encoded, plus_zero,
};
use crate::generator::{OURS, Step, THEIRS};
use crate::harness::{Client, Options, Server, Value};
use std::time::{Duration, Instant};

/// Number of connections to each server. With several, commands arrive at every core.
pub const CONNECTIONS: usize = 4;

/// A server with its connections.
pub struct Side {
    pub server: Server,
    pub clients: Vec<Client>,
    /// Gets what the commands publish.
    listener: Client,
}

impl Side {
    fn of(server: Server) -> Side {
        let mut side = Side { clients: Vec::new(), listener: server.client(), server };
        side.reconnect();
        side.reset();
        side
    }

    /// Replaces all connections. The last one uses RESP3.
    pub fn reconnect(&mut self) {
        // The server may see the old connections end later than it sees a command of the new ones.
        for client in self.clients.iter_mut().chain([&mut self.listener]) {
            let _is_gone = client.call(&args!["RESET"]);
        }
        self.clients = (0..CONNECTIONS).map(|_| self.server.client()).collect();
        self.clients[CONNECTIONS - 1].ask("HELLO 3");
        self.listener = self.server.client();
        self.listener.ask("SUBSCRIBE news");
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
    pub fn scan(&mut self, step: &Step, cursor: usize) -> Result<Vec<Value>, Vec<u8>> {
        let has_scores =
            step.args[0].eq_ignore_ascii_case(b"ZSCAN") && !step.args.contains(&b"NOSCORES".to_vec());
        let pairs = has_scores || step.args[0].eq_ignore_ascii_case(b"HSCAN");
        let mut step = step.clone();
        let mut found = Vec::new();
        for _call in 0..10_000 {
            let (reply, raw) = self.call(&step);
            let [next, entries] = reply.items() else { return Err(raw) };
            let entries = if has_scores { &by_value(entries) } else { entries };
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
    pub fn messages(&mut self) -> Vec<Value> {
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

pub struct Pair {
    pub ours: Side,
    pub theirs: Side,
    /// The server's reply to the last DUMP.
    our_payload: Vec<u8>,
    their_payload: Vec<u8>,
    /// How far apart the servers may have run a command since they were last emptied: expiry times keep that
    /// difference. A simulated network can take seconds for one pipeline.
    clock_tolerance: Duration,
}

impl Pair {
    pub fn of(ours: Server, redis: Options) -> Pair {
        let (ours, theirs) = (Side::of(ours), Side::of(Server::start(redis)));
        Pair {
            ours,
            theirs,
            our_payload: Vec::new(),
            their_payload: Vec::new(),
            clock_tolerance: CLOCK_TOLERANCE,
        }
    }

    pub fn reset(&mut self) {
        self.ours.reset();
        self.theirs.reset();
        self.our_payload.clear();
        self.their_payload.clear();
        self.clock_tolerance = CLOCK_TOLERANCE;
    }

    fn call(&mut self, step: &Step) -> (Raw, Raw) {
        self.ours.clients[step.connection].send(&step.args).expect("the server reads");
        let theirs = self.theirs.call(step);
        (self.ours.reply(step.connection), theirs)
    }

    /// Runs a step on both servers. `None` if they agree, otherwise a description of the difference.
    pub fn step(&mut self, step: &Step) -> Option<String> {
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
            _ => match rule.judge(&ours, &theirs, self.clock_tolerance) {
                Verdict::Same => true,
                Verdict::Differs => false,
                Verdict::SameInTable => self.in_table(step),
                Verdict::SameAmongTies => self.differ_among_ties(step),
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

    /// Repeats a search with distances. Members with different scores can be equally far away, too.
    fn differ_among_ties(&mut self, step: &Step) -> bool {
        let mut step = step.clone();
        step.args.push(b"WITHDIST".to_vec());
        let (ours, theirs) = self.call(&step);
        let (ours, theirs) = (ours.0.items(), theirs.0.items());
        let is_tie = |a: &[Value], b: &[Value]| a[0] != b[0] && a[1] == b[1];
        ours != theirs
            && ours.len() == theirs.len()
            && ours.iter().zip(theirs).all(|(a, b)| a == b || is_tie(a.items(), b.items()))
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
        ask("SADD", &bytes(&other)) == count && ask("SREM", &bytes(&mine)) == count
    }

    fn payloads(&mut self, ours: &Raw, theirs: &Raw) -> bool {
        let (Value::Bulk(mine), Value::Bulk(other)) = (&ours.0, &theirs.0) else { return ours.1 == theirs.1 };
        (self.our_payload, self.their_payload) = (mine.clone(), other.clone());
        true
    }

    /// Sends all steps in one pipeline, and compares the replies one by one.
    pub fn pipeline(&mut self, steps: &[Step]) -> Option<(usize, String)> {
        let (connection, began) = (steps[0].connection, Instant::now());
        let frames = || steps.iter().map(|step| step.args.as_slice());
        self.ours.clients[connection].send_all(frames()).expect("the server reads");
        self.theirs.clients[connection].send_all(frames()).expect("the server reads");
        let mut first = None;
        for (at, step) in steps.iter().enumerate() {
            let (ours, theirs) = (self.ours.reply(connection), self.theirs.reply(connection));
            self.clock_tolerance = self.clock_tolerance.max(began.elapsed() + Duration::from_secs(1));
            let differs = compare_within(step, &ours, &theirs, self.clock_tolerance).map(|text| (at, text));
            first = first.or(differs);
        }
        first
    }
}

/// Compares replies for which no further commands are needed.
pub fn compare(step: &Step, ours: &Raw, theirs: &Raw) -> Option<String> {
    compare_within(step, ours, theirs, CLOCK_TOLERANCE)
}

fn compare_within(step: &Step, ours: &Raw, theirs: &Raw, clock_tolerance: Duration) -> Option<String> {
    let differs = Rule::of(&step.args).judge(ours, theirs, clock_tolerance) == Verdict::Differs;
    differs.then(|| difference(ours, theirs))
}
