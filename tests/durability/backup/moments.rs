//! Random moments of a node under load, each restored and compared with a redis-server that was told as much.

use super::archive::{archived, archiving, has_base, now_ms, restored_at, shown};
use super::*;
use haypile_tests::harness::installed;
use haypile_tests::redis_data::{same_keys, words};
use std::sync::Mutex;

const CLIENTS: usize = 4;
/// By client: when each transaction was sent, and when it was answered.
type Times = Mutex<Vec<(u64, u64)>>;

/// What a client does in its transaction `n`. Most depends on what was done before; values grow beyond their rows.
fn changes(client: usize, n: usize) -> Vec<String> {
    let (a, b) = (n % 23, n * 31 % 101);
    let key = |kind: &str, number: usize| format!("{kind}:{client}:{number}");
    let many = |make: &dyn Fn(usize) -> String| (0..300).map(make).collect::<Vec<_>>().join(" ");
    let one = match n % 24 {
        0 => format!("APPEND {} {}", key("text", a), "x".repeat(n % 3_000 + 1)),
        1 => format!("SETRANGE {} {} yes", key("text", a), b * 700),
        2 => format!("SET {} {n} PXAT {}", key("until", b), 4_102_444_800_000_u64 + n as u64),
        3 => format!("RPUSH {} {}", key("list", a), many(&|at| format!("{n}:{at}"))),
        4 | 5 => format!("LPOP {} {}", key("list", a), n % 200),
        6 => format!("LSET {} -1 last{n}", key("tail", a)),
        7 => format!("RPUSH {} {n} {b}", key("tail", a)),
        8 => format!("SADD {} {}", key("set", a), many(&|at| (at * n % 5_000).to_string())),
        9 => format!("SREM {} {}", key("set", a), many(&|at| (at * b % 5_000).to_string())),
        10 => {
            format!("ZADD {} {}", key("zset", a), many(&|at| format!("{}.5 m{}", at * n % 997, at * b % 900)))
        }
        11 => format!("ZREMRANGEBYRANK {} 0 {}", key("zset", a), n % 60),
        12 => format!("ZINCRBY {} 1.25 m{b}", key("zset", a)),
        13 => format!("HSET {} {}", key("hash", a), many(&|at| format!("f{} {n}", at * b % 800))),
        14 => format!("HINCRBY {} n{b} 3", key("hash", a)),
        15 => format!("HDEL {} {}", key("hash", a), many(&|at| format!("f{}", at * n % 800))),
        16 => format!("XADD {} {}-1 field {n}", key("stream", a), n + 1),
        17 => format!("XTRIM {} MAXLEN {}", key("stream", a), 5 + b),
        18 => format!("PFADD {} {n} {b}", key("hll", a)),
        19 => format!("SETBIT {} {} 1", key("bits", a), n * 7 % 300_000),
        20 => format!("DEL {} {}", key("list", b), key("zset", b)),
        21 => format!("SUNIONSTORE {} {} {}", key("union", a), key("set", a), key("set", b % 23)),
        22 => format!("EXPIREAT {} {}", key("hash", a), 4_102_444_800 + n),
        _ => format!("COPY {} {} REPLACE", key("hash", a), key("copy", b)),
    };
    // Two databases, and always several shards.
    vec![one, "SELECT 3".into(), format!("INCR {}", key("counter", b)), "SELECT 0".into()]
}

fn transaction(client: usize, n: usize) -> Vec<Vec<Vec<u8>>> {
    let mut lines = vec!["MULTI".to_owned(), format!("INCR done:{client}")];
    lines.extend(changes(client, n));
    lines.push("EXEC".into());
    lines.iter().map(|line| words(line)).collect()
}

fn load(server: &Server, client: usize, (times, pause): (&Times, Duration), stop: &AtomicBool) {
    let mut connection = server.client();
    while !stop.load(Relaxed) {
        let n = times.lock().expect("nobody fails with it").len();
        let sent = now_ms();
        let replies = connection.must_all(&transaction(client, n));
        let done = replies.last().expect("EXEC is answered").items();
        assert_eq!(done[0].int(), Some(n as i64 + 1), "client {client}");
        // Every 101st transaction counts up the same one.
        assert_eq!(done[3].int(), Some(n as i64 / 101 + 1), "client {client}, transaction {n}");
        times.lock().expect("nobody fails with it").push((sent, now_ms()));
        thread::sleep(pause);
    }
}

/// Brings the model from `done` transactions of each client to those that the restored node has, which must be those
/// before this moment, and compares the two.
fn compare(model: &Server, archive: &str, moment: u64, done: &mut [usize], times: &[Times]) {
    let time = shown(moment);
    let node = restored_at(archive, &["--at", &time], Options { shards: 0, ..Options::shards(2) });
    let (mut there, mut redis) = (node.server.client(), model.client());
    for (client, done) in done.iter_mut().enumerate() {
        let has = number(&there.ask(&format!("GET done:{client}"))) as usize;
        let times = times[client].lock().expect("nobody fails with it");
        let answered = times.iter().take_while(|(_, answered)| *answered < moment).count();
        let sent = times.iter().take_while(|(sent, _)| *sent <= moment).count();
        assert!(
            (answered..=sent).contains(&has),
            "{has} of client {client} at {time}, not {answered} to {sent}"
        );
        assert!(has >= *done, "the moments are in order");
        for n in *done..has {
            redis.must_all(&transaction(client, n));
        }
        *done = has;
    }
    let keys = same_keys(model, &node.server, false);
    eprintln!("{time}: {keys} keys after {done:?}");
}

/// Loads a node for so long, in which it is killed and stopped, and then restores moments of that time. Each client pauses
/// between its transactions.
fn moments_are_restored(length: Duration, pause: Duration, count: u64) {
    if !installed("redis-server") {
        return;
    }
    let place = temporary();
    let archive = text(place.path());
    let flags = ["--binlog-segment-bytes", "8MiB", "--archive-base-hours", "1"];
    let mut server = Server::start(archiving(3, archive).with(&flags));
    has_base(&mut server.client());
    let times: Vec<Times> = (0..CLIENTS).map(|_| Times::default()).collect();
    let began = now_ms();
    let rounds = (length.as_secs() / 60).clamp(2, 20) as u32;
    for round in 0..rounds {
        let stop = AtomicBool::new(false);
        thread::scope(|scope| {
            let _stopping = Stopping(&stop);
            for (client, times) in times.iter().enumerate() {
                let (server, stop) = (&server, &stop);
                scope.spawn(move || load(server, client, (times, pause), stop));
            }
            thread::sleep(length / rounds);
        });
        server.client().wait_until_durable();
        match round % 3 {
            0 => server.kill9(),
            1 => server.terminate(),
            _ => continue,
        }
        server.restart();
    }
    archived(&mut server.client());
    let ended = now_ms();
    server.terminate();
    let model = Server::start(Options::redis().with(&["--appendonly", "no"]));
    let seed = std::env::var("HAYPILE_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(began);
    eprintln!("HAYPILE_SEED={seed}");
    let mut at = seed;
    let mut moments: Vec<u64> = (0..count)
        .map(|_| {
            at = at.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            began + (at >> 33) % (ended - began)
        })
        .collect();
    moments.sort_unstable();
    let mut done = vec![0; CLIENTS];
    for moment in moments {
        compare(&model, archive, moment, &mut done, &times);
    }
}

#[test]
fn some_moments_of_a_load_on_all_types_are_restored_as_they_were() {
    moments_are_restored(Duration::from_secs(8), Duration::from_millis(8), 3);
}

/// HAYPILE_SECONDS: how long the load lasts.
#[test]
#[ignore = "takes minutes: make test-long"]
fn random_moments_of_a_long_load_are_restored_as_they_were() {
    let seconds = std::env::var("HAYPILE_SECONDS").map_or(600, |text| text.parse().expect("a number"));
    moments_are_restored(Duration::from_secs(seconds), Duration::from_millis(40), (seconds / 100).max(5));
}
