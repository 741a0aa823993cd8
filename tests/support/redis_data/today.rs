//! What Redis 8 and Valkey 9 have beyond Redis 7.0: values, writes, and a description of every key that includes them.

use super::{words, write};
use crate::args;
use crate::harness::{Client, Server, Value};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::{Duration, Instant};

/// The year 2100, in milliseconds since the epoch.
pub const LATE_MS: usize = 4_102_444_800_000;

/// Runs commands of which each server refuses those that only the other one has.
pub fn run_known(client: &mut Client, lines: impl IntoIterator<Item = String>) {
    let commands: Vec<_> = lines.into_iter().map(|line| words(&line)).collect();
    for batch in commands.chunks(500) {
        let _some_errors = client.must_all(batch);
    }
}

/// Hashes with expiring fields and streams with groups; the large ones have `count` elements of `bytes` each.
pub fn values(count: usize, bytes: usize) -> Vec<String> {
    let mut lines: Vec<String> = [
        "HSET fields:small a 1 b 2 c 3",
        "HPEXPIREAT fields:small 4102444800001 FIELDS 1 b",
        "HSET fields:persisted a 1",
        "HPEXPIREAT fields:persisted 4102444800002 FIELDS 1 a",
        "HPERSIST fields:persisted FIELDS 1 a",
        "SADD kinds:set a b 1",
        "SADD kinds:numbers 1 2 3",
        "ZADD kinds:sorted 0.1 a 2 b",
        "RPUSH kinds:list a 1 b",
        "SET kinds:string value PXAT 4102444800003",
        "XGROUP CREATE jobs:empty g 0 MKSTREAM",
    ]
    .map(String::from)
    .into();
    let mut random = fastrand::Rng::with_seed(3);
    for at in 1..=count {
        let text: String = (0..bytes).map(|_| random.alphanumeric()).collect();
        lines.push(format!("HSET fields:large f{at} {text}"));
        if at % 3 > 0 {
            lines.push(format!("HPEXPIREAT fields:large {} FIELDS 1 f{at}", LATE_MS + at % 7));
        }
        lines.push(format!("XADD jobs:large {at}-1 text {text}"));
    }
    lines.extend(
        [
            "XCFGSET jobs:large IDMP-DURATION 5000 IDMP-MAXSIZE 50",
            "XADD jobs:large IDMP producer first * n 1",
            "XADD jobs:large IDMPAUTO other * n 2",
            "XGROUP CREATE jobs:large g 0",
            "XGROUP CREATECONSUMER jobs:large g idle",
            "XREADGROUP GROUP g one COUNT 5 STREAMS jobs:large >",
            "XNACK jobs:large g FAIL IDS 2 4-1 2-1",
        ]
        .map(String::from),
    );
    lines
}

/// The number of different results of `write_new`.
pub const KINDS: usize = 47;

/// One of the writes that Redis 8 and Valkey 9 pass on in a form which Redis 7.0 does not have.
pub fn write_new(n: usize) -> String {
    let (a, b, late) = (n / KINDS % 3, n / KINDS % 5, LATE_MS + n);
    let id = format!("{}-1", n / KINDS / 3 + 1);
    match n % KINDS {
        0 => format!("HSET session:{a} f{b} {n} g{b} 1 count 1"),
        1 => format!("HPEXPIREAT session:{a} {late} FIELDS 2 f{b} missing NX"),
        2 => format!("HPEXPIREAT session:{a} {late} GT FIELDS 1 f{b}"),
        3 => format!("HSETEX session:{a} FIELDS 1 h{b} {n} FNX PXAT {late}"),
        4 => format!("HSETEX session:{a} XX PXAT {late} FIELDS 1 i{b} {n}"),
        5 => format!("HSETEX session:{a} FXX KEEPTTL FIELDS 1 f{b} 5"),
        6 => format!("HINCRBYFLOAT session:{a} f{b} 0.5"),
        7 => format!("HGETEX session:{a} PXAT {late} FIELDS 2 count missing"),
        8 => format!("HINCRBY session:{a} count 2"),
        9 => format!("HGETEX session:{a} PERSIST FIELDS 1 f{}", (b + 1) % 5),
        10 => format!("HGETDEL session:{a} FIELDS 1 g{}", (b + 2) % 5),
        11 => format!("HSETEX session:{a} PX {} FIELDS 1 brief{b} {n}", 1 + n % 300),
        12 => format!("HSETEX fields:large PXAT {late} FIELDS 1 new{b} {n}"),
        13 => format!("HPERSIST fields:large FIELDS 1 f{}", n % 40),
        14 => format!("HPEXPIREAT fields:large {late} FIELDS 1 f{}", n % 40),
        15 => format!("INCREX rate:{a} BYINT 3 PXAT {late} ENX"),
        16 => format!("MSETEX 2 one:{a} {n} two:{b} {n}x PXAT {late}"),
        17 => format!("MSETEX 1 two:{b} y{n} XX KEEPTTL"),
        18 => format!("BITOP DIFF diff:{a} one:{a} two:{b}"),
        19 => format!("BITOP DIFF1 diff1:{a} one:{a} two:{b}"),
        20 => format!("BITOP ANDOR andor:{a} one:{a} two:{b} diff:{a}"),
        21 => format!("BITOP ONE once:{a} one:{a} two:{b} diff:{a}"),
        22 => format!("SET one:{a} changed IFEQ {}", n - 6),
        23 => format!("SET two:{b} other IFNE x KEEPTTL"),
        24 => format!("DELEX two:{} IFEQ other", (b + 1) % 5),
        25 => format!("DELIFEQ one:{} changed", (a + 1) % 3),
        26 => format!("GEOADD places:all {}.{} {}.{} p{n}", 10 + n % 7, n % 100, 40 + n % 5, n % 89),
        27 => format!("GEOSEARCHSTORE places:{a} places:all BYPOLYGON 4 9 39 17 41 13 42 12 46"),
        28 => format!("GEOSEARCHSTORE near:{a} places:all BYPOLYGON 3 9 39 18 39 13 48 COUNT 2 STOREDIST"),
        29 => format!("ZUNIONSTORE counted:{a} 2 places:all kinds:sorted WEIGHTS 2 3 AGGREGATE COUNT"),
        30 => format!("XGROUP CREATE jobs:{a} g 0 MKSTREAM"),
        31 => format!("XADD jobs:{a} {id} n {n}"),
        32 => format!("XREADGROUP GROUP g c{b} STREAMS jobs:{a} >"),
        33 => format!("XNACK jobs:{a} g {} IDS 1 {id}", ["SILENT", "FAIL", "FATAL"][a]),
        34 if b == 0 => format!("XREADGROUP GROUP g d COUNT 1 CLAIM 0 STREAMS jobs:{a} >"),
        35 if b == 1 => format!("XACKDEL jobs:{a} g ACKED IDS 1 {id}"),
        36 if b == 2 => format!("XDELEX jobs:{a} DELREF IDS 1 {id}"),
        37 if b == 3 => format!("XAUTOCLAIM jobs:{a} g e 0 0 COUNT 1"),
        38 => format!("XADD jobs:{a} DELREF MAXLEN ~ 20 LIMIT 200 {id}0 n {n}"),
        39 => format!("XTRIM jobs:{a} MAXLEN 3 ACKED"),
        40 | 41 => format!("XADD once:stream IDMP p{a} i{} * n {n}", n / KINDS),
        42 | 43 => format!("XADD once:stream KEEPREF IDMPAUTO auto MAXLEN 50 * n {}", n / KINDS),
        44 => format!("XCFGSET jobs:{a} IDMP-MAXSIZE {}", 10 + b),
        45 => format!("XIDMPRECORD jobs:{a} p i{n} {id}0"),
        46 if b == 4 => format!("XACK jobs:{a} g {id}"),
        _ => format!("INCR count:{a}"),
    }
}

/// Old and new writes, until this is ended or the server holds them.
pub struct Writes {
    ends: Arc<AtomicBool>,
    thread: JoinHandle<usize>,
}

impl Writes {
    /// Writes to database 0 only. `from`: the number of the first write.
    pub fn start(server: &Server, from: usize) -> Writes {
        Writes::without(server, from, &[])
    }

    /// As `start`, without these commands.
    pub fn without(server: &Server, from: usize, commands: &'static [&str]) -> Writes {
        let (ends, mut client) = (Arc::new(AtomicBool::new(false)), server.client());
        client.set_timeout(Duration::from_secs(10));
        let end = ends.clone();
        let thread = spawn(move || {
            let mut n = from;
            while !end.load(Ordering::Relaxed) {
                let lines = (n..n + KINDS).flat_map(write).chain((n..n + KINDS).map(write_new));
                let left_out = || ["SELECT", "MOVE"].iter().chain(commands);
                let lines = lines.filter(|line| !left_out().any(|command| line.starts_with(command)));
                let batch: Vec<_> = lines.map(|line| words(&line)).collect();
                client.send_all(batch.iter().map(Vec::as_slice)).expect("it is connected");
                if batch.iter().any(|_| client.read().is_err()) {
                    break;
                }
                n += KINDS;
                sleep(Duration::from_millis(400));
            }
            n
        });
        Writes { ends, thread }
    }

    /// Returns the number of the next write.
    pub fn end(self) -> usize {
        self.ends.store(true, Ordering::Relaxed);
        self.thread.join().expect("it wrote")
    }
}

/// How much of a stream is described.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    All,
    /// Not what docs/migrating.md says may differ, nor consumers without pending entries: Valkey does not pass all of
    /// them on.
    Travelling,
}

fn text(value: &Value) -> String {
    match value {
        Value::Array(items) => format!("[{}]", items.iter().map(text).collect::<Vec<_>>().join(" ")),
        other => match (other.int(), other.bytes()) {
            (Some(number), _) => number.to_string(),
            (_, Some(bytes)) => bytes.escape_ascii().to_string(),
            _ => format!("{other:?}"),
        },
    }
}

fn named(pairs: &Value, name: &str) -> Value {
    let pair = pairs.items().chunks(2).find(|pair| pair[0].bytes() == Some(name.as_bytes()));
    pair.unwrap_or_else(|| panic!("no {name} in {pairs:?}"))[1].clone()
}

fn describe_stream(client: &mut Client, key: &[u8], detail: Detail) -> Vec<String> {
    let (entries, info) =
        (client.must(&args!["XRANGE", key, "-", "+"]), client.must(&args!["XINFO", "STREAM", key]));
    // A caller that waits for a target to catch up looks again.
    if info.error_text() == "ERR no such key" {
        return vec!["deleted while it was read".into()];
    }
    let mut parts: Vec<String> = entries.items().iter().map(text).collect();
    let mut add = |pairs: &Value, travelling: &[&str], others: &[&str]| {
        let names = travelling.iter().chain(if detail == Detail::All { others } else { &[] });
        parts.extend(names.map(|name| format!("{name}={}", text(&named(pairs, name)))));
    };
    add(&info, &["last-generated-id"], &["entries-added", "max-deleted-entry-id"]);
    let groups = client.must(&args!["XINFO", "GROUPS", key]);
    groups
        .items()
        .iter()
        .for_each(|group| add(group, &["name", "last-delivered-id"], &["consumers", "entries-read"]));
    for group in groups.items() {
        let pending = client.must(&args!["XPENDING", key, named(group, "name").said(), "-", "+", "1000000"]);
        for [id, consumer, idle, deliveries] in
            pending.items().iter().filter_map(|of| of.items().first_chunk())
        {
            if detail == Detail::All || entries.items().iter().any(|entry| entry.items()[0] == *id) {
                let owner = if idle.int() == Some(-1) { "nobody".into() } else { text(consumer) };
                parts.push(format!("pending:{}:{owner}:{}", text(id), text(deliveries)));
            }
        }
    }
    parts
}

/// The parts of a value, in an order that does not depend on the server. None for types that haypile lacks.
fn describe_value(client: &mut Client, key: &[u8], kind: &str, detail: Detail) -> Option<Vec<String>> {
    let all = |reply: Value| reply.items().iter().map(text).collect::<Vec<_>>();
    let sorted = |mut parts: Vec<String>| {
        parts.sort();
        parts
    };
    Some(match kind {
        // HyperLogLogs may have their count cached or not.
        "string" if client.must(&args!["GETRANGE", key, "0", "3"]) == Value::bulk("HYLL") => {
            vec![text(&client.must(&args!["GETRANGE", key, "16", "-1"]))]
        }
        "string" => vec![text(&client.must(&args!["GET", key]))],
        "list" => all(client.must(&args!["LRANGE", key, "0", "-1"])),
        "set" => sorted(all(client.must(&args!["SMEMBERS", key]))),
        "zset" => {
            let flat = all(client.must(&args!["ZRANGE", key, "0", "-1", "WITHSCORES"]));
            let member =
                |pair: &[String]| format!("{}={}", pair[0], pair[1].parse::<f64>().expect("a score"));
            flat.chunks(2).map(member).collect()
        }
        "hash" => {
            let flat = client.must(&args!["HGETALL", key]);
            let mut ask = args!["HPEXPIRETIME", key, "FIELDS", (flat.items().len() / 2).to_string()];
            ask.extend(flat.items().iter().step_by(2).map(|field| field.bytes().expect("a field").to_vec()));
            let times = match client.must(&ask) {
                // Fields cannot expire in this Redis.
                unknown if unknown.error_text().starts_with("ERR unknown command") => {
                    vec!["-1".to_owned(); flat.items().len() / 2]
                }
                times => all(times),
            };
            let flat = all(flat);
            assert_eq!(times.len(), flat.len() / 2, "{}", key.escape_ascii());
            sorted(
                flat.chunks(2).zip(times).map(|(pair, at)| format!("{}={}@{at}", pair[0], pair[1])).collect(),
            )
        }
        "stream" => describe_stream(client, key, detail),
        _ => return None,
    })
}

/// Every key of these databases: its type, its expiry time, and the parts of its value.
pub fn describe(client: &mut Client, dbs: &[u32], detail: Detail) -> BTreeMap<String, Vec<String>> {
    let mut all = BTreeMap::new();
    for db in dbs {
        assert_eq!(client.ask(&format!("SELECT {db}")), Value::ok());
        for key in client.ask("KEYS *").items().iter().map(|key| key.bytes().expect("a name")) {
            let (kind, ends) =
                (client.must(&args!["TYPE", key]).said(), client.must(&args!["PEXPIRETIME", key]));
            if let Some(parts) = describe_value(client, key, &kind, detail) {
                all.insert(format!("{db} {}", key.escape_ascii()), [vec![kind, text(&ends)], parts].concat());
            }
        }
    }
    all
}

/// Compares two descriptions key by key. Returns the number of keys.
#[track_caller]
pub fn assert_same(expected: &BTreeMap<String, Vec<String>>, found: &BTreeMap<String, Vec<String>>) -> usize {
    for key in expected.keys().chain(found.keys()) {
        let [expected, found] = [expected, found].map(|all| all.get(key).map_or(&[][..], Vec::as_slice));
        if let Some(at) = (0..expected.len().max(found.len())).find(|at| expected.get(*at) != found.get(*at))
        {
            panic!(
                "key {key}, part {at}: expected {:.300?}, found {:.300?}",
                expected.get(at),
                found.get(at)
            );
        }
    }
    expected.len()
}

/// Waits until something holds of a server.
#[track_caller]
pub fn until(server: &Server, what: &str, mut holds: impl FnMut(&mut Client) -> bool) {
    let (deadline, mut client) = (Instant::now() + Duration::from_secs(120), server.client());
    while !holds(&mut client) {
        assert!(
            Instant::now() < deadline,
            "{what}: {}\n{}",
            client.ask("INFO replication").said(),
            server.log_tail()
        );
        sleep(Duration::from_millis(20));
    }
}
