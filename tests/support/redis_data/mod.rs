//! Values of all types, writes of all kinds, and a comparison key by key, for tests with a redis-server on one side.

pub mod today;

use crate::args;
use crate::harness::{Client, Options, Server, Value, installed};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::Duration;

pub const DBS: [u32; 3] = [0, 3, 9];

pub fn run_all(client: &mut Client, commands: &[Vec<Vec<u8>>]) {
    for batch in commands.chunks(500) {
        for (args, reply) in batch.iter().zip(client.must_all(batch)) {
            assert_eq!(reply.error_text(), "", "{:?}", String::from_utf8_lossy(&args.concat()));
        }
    }
}

pub fn words(line: &str) -> Vec<Vec<u8>> {
    line.split_whitespace().map(|word| word.as_bytes().to_vec()).collect()
}

/// Values of every type and encoding; `count` of each small kind.
pub fn values(count: usize) -> Vec<Vec<Vec<u8>>> {
    let mut all = Vec::new();
    let noise = |len: usize| (0..len).map(|at| (at * at % 251) as u8).collect::<Vec<u8>>();
    for n in 0..count {
        all.push(args!["SET", format!("int:{n}"), (n as i64 * 7_919_777 - 300_000).to_string()]);
        all.push(args!["SET", format!("embedded:{n}"), format!("value of {n}")]);
        all.push(args!["SET", format!("packed:{n}"), "abc".repeat(30 + n % 50)]);
        all.push(args!["SET", format!("raw:{n}"), noise(50 + n % 300)]);
        all.push(args!["SET", format!("{}:{n}", "long name ".repeat(30)), "x"]);
        all.push(words(&format!("RPUSH list:{n} a b c {n} -5 {}", "d".repeat(70))));
        all.push(words(&format!("SADD ints:{n} 1 {n} {}", n * 100_000)));
        all.push(words(&format!("SADD wide:{n} {} -9000000000", n * 1_000)));
        all.push(words(&format!("SADD set:{n} a {n} member:{n}")));
        all.push(words(&format!("ZADD zset:{n} 1 a -2.5 b inf c {n} d")));
        all.push(words(&format!("HSET hash:{n} field value n {n} long {}", "v".repeat(60))));
        all.push(words(&format!("XADD stream:{n} {}-1 field {n} other x", n + 1)));
        all.push(words(&format!("PFADD sparse:{n} a b {n}")));
    }
    for n in 0..5 {
        let many = |make: &dyn Fn(usize) -> String| (0..1_000).map(make).collect::<Vec<_>>().join(" ");
        all.push(args!["SET", format!("large:{n}"), noise(100_000 * (n + 1))]);
        all.push(args!["SET", format!("even:{n}"), vec![b'e'; 1_000_000]]);
        all.push(words(&format!("RPUSH quicklist:{n} {}", many(&|at| format!("element:{at}:{n}")))));
        all.push(args!["RPUSH", format!("plain:{n}"), noise(300), "short", noise(9_000)]);
        all.push(words(&format!("SADD table:{n} {}", many(&|at| format!("member:{at}")))));
        all.push(words(&format!("SADD long-ints:{n} {}", many(&|at| format!("{}", at << (n * 8))))));
        all.push(words(&format!("ZADD skiplist:{n} {}", many(&|at| format!("{at}.25 member:{at}")))));
        all.push(words(&format!("HSET dict:{n} {}", many(&|at| format!("field:{at} value:{at}")))));
        all.push(words(&format!(
            "PFADD dense:{n} {}",
            (0..20_000).map(|at| format!("{at} ")).collect::<String>()
        )));
        all.push(words(&format!("SETBIT bits:{n} {} 1", 1_000 * n + 7)));
        all.push(words(&format!("GEOADD geo:{n} 13.4 52.5 Berlin 2.35 48.85 Paris")));
        let stream = format!("log:{n}");
        for at in 0..250 {
            all.push(words(&format!("XADD {stream} {}-{n} kind {} at {at}", at + 1, at % 3)));
        }
        all.push(words(&format!("XDEL {stream} 17-{n} 99-{n}")));
        for group in ["readers", "others"] {
            all.push(words(&format!("XGROUP CREATE {stream} {group} 3-0")));
        }
        all.push(words(&format!("XREADGROUP GROUP readers one COUNT 20 STREAMS {stream} >")));
        all.push(words(&format!("XREADGROUP GROUP readers two COUNT 5 STREAMS {stream} >")));
        all.push(words(&format!("XACK {stream} readers 5-{n} 6-{n}")));
        all.push(words(&format!("XGROUP CREATECONSUMER {stream} others idle")));
    }
    for n in (0..count).step_by(5) {
        all.push(words(&format!("PEXPIRE int:{n} {}", 10_000_000 + n)));
        all.push(words(&format!("PEXPIRE hash:{n} {}", 20_000_000 + n)));
        all.push(words(&format!("PEXPIRE embedded:{n} {}", 300 + n % 2_000)));
    }
    all
}

pub fn fill(primary: &Server, count: usize) {
    let mut client = primary.client();
    client.ask("DEBUG QUICKLIST-PACKED-THRESHOLD 200b");
    for db in DBS {
        client.ask(&format!("SELECT {db}"));
        run_all(&mut client, &values(count));
    }
}

/// One of many writes that depend on the previous state, so that a lost or repeated write is noticed.
pub fn write(n: usize) -> Vec<String> {
    let (a, b) = (n % 37, n * 31 % 101);
    let one = match n % 40 {
        0 => return vec![format!("SELECT {}", DBS[n / 40 % 3])],
        1 | 2 => format!("INCR counter:{b}"),
        3 => format!("APPEND text:{a} <{n}>"),
        4 | 5 => format!("RPUSH queue:{a} {n} {b}"),
        6 => format!("LPOP queue:{a}"),
        7 => format!("SADD bag:{a} {n} {b} m{b}"),
        8 => format!("SPOP bag:{a} 2"),
        9 => format!("ZINCRBY board:{a} 1.25 m{b}"),
        10 => format!("ZPOPMIN board:{b}"),
        11 => format!("HINCRBY record:{a} f{b} 3"),
        12 => format!("HINCRBYFLOAT record:{a} float 0.1"),
        13 => format!("INCRBYFLOAT float:{a} 0.25"),
        14 => format!("XADD events:{a} MAXLEN ~ 100 * n {n}"),
        15 => format!("XGROUP CREATE events:{a} g{b} 0 MKSTREAM"),
        16 => format!("XREADGROUP GROUP g{b} c COUNT 3 STREAMS events:{a} >"),
        17 => format!("XAUTOCLAIM events:{a} g{b} d 0 0 COUNT 2"),
        18 => format!("EXPIRE counter:{b} {}", 1000 + n % 1000),
        19 => format!("SET brief:{b} {n} PX {}", 1 + n % 700),
        20 => format!("SETEX int:{b} 3000 {n}"),
        21 => format!("GETEX int:{b} PERSIST"),
        22 => format!("DEL hash:{b} list:{a}"),
        23 => format!("RENAME set:{n} renamed:{a}"),
        24 => format!("COPY wide:{b} copy:{a} REPLACE"),
        25 => format!("LMOVE queue:{a} queue:{b} LEFT RIGHT"),
        26 => format!("SINTERSTORE inter:{a} bag:{a} bag:{b}"),
        27 => format!("ZUNIONSTORE union:{a} 2 board:{a} board:{b}"),
        28 => format!("SORT queue:{a} ALPHA STORE sorted:{a}"),
        29 => format!("SETRANGE text:{a} {b} xyz"),
        30 => format!("PFADD hll:{a} {n}"),
        31 => format!("SETBIT bits:x{a} {n} 1"),
        32 => format!("MOVE zset:{n} {}", DBS[n / 40 % 2 + 1]),
        33 => {
            let lines = ["MULTI", "INCR counter:t", "RPUSH queue:t x", "SELECT 3", "INCR counter:t", "EXEC"];
            return lines.map(str::to_string).to_vec();
        }
        34 => {
            "EVAL redis.call('incr',KEYS[1]);redis.call('lpush',KEYS[2],redis.call('get',KEYS[1])) 2 s:c s:l"
                .into()
        }
        35 => "GETDEL counter:7".into(),
        36 => format!("BITOP OR or:{a} text:{a} text:{b}"),
        37 => format!("GEOADD geo:x {a}.5 {}.25 p{n}", n % 80),
        38 => format!("LTRIM queue:{a} 0 200"),
        _ => format!("PEXPIREAT record:{b} {}", 4_102_444_800_000_u64 + n as u64),
    };
    vec![one]
}

/// Writes to a primary until told to end, at a limited rate.
pub struct Load {
    end: Arc<AtomicBool>,
    thread: JoinHandle<usize>,
}

impl Load {
    pub fn start(primary: &Server) -> Load {
        let (end, mut client) = (Arc::new(AtomicBool::new(false)), primary.client());
        let ends = end.clone();
        let thread = spawn(move || {
            let mut n = 0;
            while !ends.load(Ordering::Relaxed) {
                let batch: Vec<_> = (n..n + 50).flat_map(write).map(|line| words(&line)).collect();
                // Some are errors because their key or group no longer exists; those are not replicated.
                let _some_errors = client.must_all(&batch);
                n += 50;
                sleep(Duration::from_millis(10));
            }
            n
        });
        Load { end, thread }
    }

    pub fn end(self) -> usize {
        self.end.store(true, Ordering::Relaxed);
        self.thread.join().expect("it wrote")
    }
}

fn how_to_read(kind: &str) -> Vec<&'static str> {
    match kind {
        "string" => vec!["GET KEY"],
        "list" => vec!["LRANGE KEY 0 -1"],
        "set" => vec!["SMEMBERS KEY"],
        "zset" => vec!["ZRANGE KEY 0 -1 WITHSCORES"],
        "hash" => vec!["HGETALL KEY"],
        "stream" => vec!["XRANGE KEY - +", "XINFO STREAM KEY", "XINFO GROUPS KEY"],
        other => panic!("type {other}"),
    }
}

/// Removes what differs between servers: figures of the radix tree, and without `numbers` those that a stream of commands
/// for every version of Redis does not carry.
fn drop_pairs(items: &mut Vec<Value>, numbers: bool) {
    const NUMBERS: [&[u8]; 5] =
        [b"entries-added", b"max-deleted-entry-id", b"recorded-first-entry-id", b"entries-read", b"lag"];
    let differs = |name: &Value| {
        let name = name.bytes().unwrap_or_default();
        name.starts_with(b"radix-tree") || !numbers && NUMBERS.contains(&name)
    };
    *items = items.chunks(2).filter(|pair| !differs(&pair[0])).flatten().cloned().collect();
}

/// A reply whose order does not matter for this type is sorted.
fn comparable(kind: &str, line: &str, mut reply: Value, numbers: bool) -> Value {
    if let Value::Array(items) = &mut reply {
        match (kind, line) {
            ("set", _) => items.sort_by_key(|item| item.bytes().map(<[u8]>::to_vec)),
            ("hash", _) => {
                let pairs: BTreeMap<_, _> = items
                    .chunks(2)
                    .map(|pair| (pair[0].bytes().map(<[u8]>::to_vec), pair.to_vec()))
                    .collect();
                *items = pairs.into_values().flatten().collect();
            }
            ("stream", "XINFO STREAM KEY") => drop_pairs(items, numbers),
            ("stream", "XINFO GROUPS KEY") => {
                for group in items {
                    let Value::Array(pairs) = group else { continue };
                    drop_pairs(pairs, numbers);
                }
            }
            _ => {}
        }
    }
    reply
}

/// Compares every key of every database; returns their number.
#[track_caller]
pub fn same(primary: &Server, replica: &Server) -> usize {
    same_keys(primary, replica, true)
}

/// As `same`, but for what only XINFO tells of streams, if not `numbers`.
#[track_caller]
pub fn same_keys(primary: &Server, replica: &Server, numbers: bool) -> usize {
    let (mut primary, mut replica, mut count) = (primary.client(), replica.client(), 0);
    for db in 0..16 {
        let select = format!("SELECT {db}");
        assert_eq!((primary.ask(&select), replica.ask(&select)), (Value::ok(), Value::ok()));
        let names = |client: &mut Client| {
            let mut names: Vec<_> =
                client.ask("KEYS *").items().iter().map(|name| name.bytes().unwrap().to_vec()).collect();
            names.sort();
            names
        };
        let keys = names(&mut primary);
        let here = names(&mut replica);
        let lacks: Vec<_> = keys.iter().filter(|key| here.binary_search(key).is_err()).collect();
        let adds: Vec<_> = here.iter().filter(|key| keys.binary_search(key).is_err()).collect();
        let show = |keys: Vec<&Vec<u8>>| {
            keys.iter().map(|key| String::from_utf8_lossy(key).into_owned()).collect::<Vec<_>>()
        };
        assert_eq!((show(lacks), show(adds)), (vec![], vec![]), "database {db}");
        same_values(&mut primary, &mut replica, &keys, numbers);
        count += keys.len();
    }
    count
}

/// Compares these keys of the databases that are selected.
#[track_caller]
pub fn same_values(primary: &mut Client, replica: &mut Client, keys: &[Vec<u8>], numbers: bool) {
    for batch in keys.chunks(200) {
        let ask = |what: &str| batch.iter().map(|key| args![what, key]).collect::<Vec<_>>();
        let kinds = primary.must_all(&ask("TYPE"));
        assert_eq!(replica.must_all(&ask("TYPE")), kinds);
        let (theirs, ours) = (primary.must_all(&ask("PEXPIRETIME")), replica.must_all(&ask("PEXPIRETIME")));
        for ((key, theirs), ours) in batch.iter().zip(theirs).zip(ours) {
            assert_eq!(ours, theirs, "PEXPIRETIME of {}", String::from_utf8_lossy(key));
        }
        let mut reads = Vec::new();
        for (key, kind) in batch.iter().zip(&kinds) {
            let kind = String::from_utf8_lossy(kind.bytes().unwrap()).into_owned();
            for line in how_to_read(&kind) {
                let read = line.split(' ').map(|word| if word == "KEY" { key.clone() } else { word.into() });
                reads.push((kind.clone(), line, read.collect::<Vec<_>>()));
            }
        }
        let commands: Vec<_> = reads.iter().map(|(.., read)| read.clone()).collect();
        let replies = primary.must_all(&commands).into_iter().zip(replica.must_all(&commands));
        for ((kind, line, read), (theirs, ours)) in reads.iter().zip(replies) {
            let (theirs, ours) =
                (comparable(kind, line, theirs, numbers), comparable(kind, line, ours, numbers));
            let what = String::from_utf8_lossy(&read.join(&b' ')).into_owned();
            assert!(ours == theirs, "{what}:\n{theirs:?}\n{ours:?}");
        }
    }
}

/// A redis-server to replicate from. `None` if it is not installed.
pub fn redis_primary(arguments: &[&str]) -> Option<Server> {
    if !installed("redis-server") {
        return None;
    }
    let options = Options::redis().with(&["--enable-debug-command", "yes", "--activerehashing", "no"]);
    Some(Server::start(options.with(arguments)))
}
