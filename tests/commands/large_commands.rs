//! Commands of a million arguments and values of many megabytes: they must be atomic for every reader and after
//! every crash, and must not block a core for more than a few milliseconds.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

/// Maximum number of arguments of a command, as in Redis.
const ARGS_MAX: usize = 1024 * 1024;
/// Far above the usual length of a turn, because the test machine runs other processes.
const TURN_MAX_US: u64 = 25_000;

fn key(at: usize) -> Vec<u8> {
    format!("key:{at:07}").into_bytes()
}

fn with_keys(name: &str, count: usize) -> Vec<Vec<u8>> {
    std::iter::once(name.as_bytes().to_vec()).chain((0..count).map(key)).collect()
}

fn with_pairs(name: &str, count: usize, value: impl Fn(usize) -> Vec<u8>) -> Vec<Vec<u8>> {
    let pairs = (0..count).flat_map(|at| [key(at), value(at)]);
    std::iter::once(name.as_bytes().to_vec()).chain(pairs).collect()
}

fn client(server: &Server) -> Client {
    let client = server.client();
    client.set_timeout(Duration::from_secs(120));
    client
}

fn longest_turn_us(client: &mut Client) -> u64 {
    let info = client.must(&args!["INFO", "haypile"]);
    let info = String::from_utf8_lossy(info.bytes().expect("INFO answers text")).into_owned();
    let line = info.lines().find_map(|line| line.strip_prefix("turn_max_us:")).expect("INFO names it");
    line.trim().parse().expect("a number")
}

/// How long each core was ready to run while other threads of the machine ran, microseconds.
fn kept_waiting_us(pid: u64) -> Vec<u64> {
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).expect("it is running");
    let mut waits: Vec<(String, u64)> = tasks
        .filter_map(|task| {
            let path = task.expect("it is readable").path();
            let name = std::fs::read_to_string(path.join("comm")).ok()?;
            let stat = std::fs::read_to_string(path.join("schedstat")).ok()?;
            let wait_ns: u64 = stat.split_whitespace().nth(1)?.parse().ok()?;
            name.starts_with("core-").then_some((name, wait_ns / 1000))
        })
        .collect();
    waits.sort();
    waits.into_iter().map(|(_, wait_us)| wait_us).collect()
}

/// Runs a command and checks its reply. Returns the length of the longest turn meanwhile, less the time for
/// which the scheduler may have interrupted it, microseconds.
#[track_caller]
fn turn_of(client: &mut Client, command: &[Vec<u8>], check: impl Fn(&Value)) -> u64 {
    let pid = client.info("process_id");
    assert_eq!(client.ask("CONFIG RESETSTAT"), Value::ok());
    let before = kept_waiting_us(pid);
    let began = Instant::now();
    let reply = client.must(command);
    let took = began.elapsed();
    check(&reply);
    let turn_us = longest_turn_us(client);
    let waits = before.iter().zip(kept_waiting_us(pid)).map(|(before, after)| after - before);
    let waited_us = waits.max().expect("it has a core");
    println!(
        "{} of {} arguments: {took:?}, longest turn {turn_us} us, kept waiting for {waited_us} us",
        String::from_utf8_lossy(&command[0]),
        command.len()
    );
    turn_us.saturating_sub(waited_us)
}

/// The scheduler may interrupt a turn, but not in every attempt.
#[track_caller]
fn holds_no_core(mut run: impl FnMut() -> u64) {
    const TRIES: usize = 3;
    let turns: Vec<u64> = (0..TRIES)
        .map_while({
            let mut over = true;
            move |_| over.then(&mut run).inspect(|turn_us| over = *turn_us >= TURN_MAX_US)
        })
        .collect();
    let best = turns.iter().min().expect("tried at least once");
    assert!(*best < TURN_MAX_US, "a turn of {best} us in the best of {turns:?}");
}

#[test]
fn a_million_arguments_hold_no_core() {
    let server = Server::start(Options::shards(1).memory_budget("2GiB"));
    let mut client = client(&server);
    let keys = ARGS_MAX - 1;
    let half = keys / 2;
    let mset = with_pairs("MSET", half, |at| format!("v{at}").into_bytes());
    holds_no_core(|| turn_of(&mut client, &mset, |reply| assert_eq!(*reply, Value::ok())));
    let mget = with_keys("MGET", keys);
    let all = |reply: &Value| {
        for (at, value) in reply.items().iter().enumerate() {
            let expected = if at < half { Value::bulk(format!("v{at}")) } else { Value::NilBulk };
            assert_eq!(*value, expected, "key {at}");
        }
        assert_eq!(reply.items().len(), keys);
    };
    holds_no_core(|| turn_of(&mut client, &mget, all));
    for name in ["EXISTS", "TOUCH"] {
        let command = with_keys(name, keys);
        holds_no_core(|| turn_of(&mut client, &command, |reply| assert_eq!(*reply, Value::Int(half as i64))));
    }
    for name in ["DEL", "UNLINK"] {
        let command = with_keys(name, keys);
        holds_no_core(|| {
            client.must(&mset);
            turn_of(&mut client, &command, |reply| assert_eq!(*reply, Value::Int(half as i64)))
        });
    }
    assert_eq!(client.must(&with_keys("EXISTS", keys)), Value::Int(0));
}

/// Like `assert_eq` for megabytes, but reports only the position of a difference.
#[track_caller]
fn same_bytes(reply: &Value, expected: &[u8]) {
    let found = reply.bytes().expect("a value");
    assert_eq!(found.len(), expected.len(), "length of the value as it was set");
    if found == expected {
        return;
    }
    let differs: Vec<usize> = (0..found.len()).filter(|at| found[*at] != expected[*at]).collect();
    let zeros = differs.iter().filter(|at| found[**at] == 0).count();
    let (first, last) = (differs[0], differs[differs.len() - 1]);
    panic!("{} bytes differ, from {first} to {last}, {zeros} of them zero", differs.len());
}

fn use_long_values(shards: u16) {
    let mut server = Server::start(Options::shards(shards).memory_budget("768MiB"));
    let mut one = client(&server);
    let value: Vec<u8> = (0..90u32 << 20).map(|at| (at.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    let holds = |reply: &Value| same_bytes(reply, &value);
    let ok = |reply: &Value| assert_eq!(*reply, Value::ok());
    holds_no_core(|| turn_of(&mut one, &args!["SET", "long", value], ok));
    holds_no_core(|| turn_of(&mut one, &args!["GET", "long"], holds));
    // With two shards, some of these names are on the other one, so the value is moved there.
    for other in ["a", "b", "c", "d"] {
        assert_eq!(one.must(&args!["COPY", "long", other, "REPLACE"]), Value::Int(1));
    }
    assert_eq!(one.ask("RENAME long e"), Value::ok());
    assert_eq!(one.ask("DEL a b"), Value::Int(2));
    assert_eq!(one.ask("APPEND d tail"), Value::Int(value.len() as i64 + 4));
    server.kill9();
    server.restart();
    let mut one = client(&server);
    holds(&one.must(&args!["GET", "c"]));
    holds(&one.must(&args!["GETDEL", "e"]));
    assert_eq!(
        one.must(&args!["GETRANGE", "d", "-6", "-1"]).bytes().map(|end| &end[2..]),
        Some(&b"tail"[..])
    );
    assert_eq!(one.ask("EXISTS long a b c d e"), Value::Int(2));
    // The value consists almost completely of missing pieces, which are not read.
    assert_eq!(one.ask("SETBIT holes 500000007 1"), Value::Int(0));
    for not in ["a", "b", "e", "f"] {
        let length = |reply: &Value| assert_eq!(*reply, Value::Int(62_500_001));
        holds_no_core(|| turn_of(&mut one, &args!["BITOP", "NOT", not, "holes"], length));
        assert_eq!(one.ask(&format!("BITCOUNT {not}")), Value::Int(500_000_007));
        assert_eq!(one.ask(&format!("DEL {not}")), Value::Int(1));
    }
}

#[test]
fn long_values_hold_no_core_and_survive() {
    use_long_values(2);
}

#[test]
#[ignore = "repeats the test above with one shard: make test-long"]
fn long_values_hold_no_core_and_survive_on_one_shard() {
    use_long_values(1);
}

/// The server stops reading from a connection that waits and has sent much. It must continue if all that it has
/// received is an incomplete command.
#[test]
fn a_long_command_cut_while_another_waits_is_read_to_its_end() {
    let server = Server::start(Options::shards(1));
    let mut one = server.client();
    let value = vec![b'v'; 1_000_000];
    let head = format!("*3\r\n$3\r\nSET\r\n$4\r\nlong\r\n${}\r\n", value.len());
    one.write_raw(b"BLPOP nothing 0.5\r\nSET short 1\r\n").expect("it reads");
    one.write_raw(&[head.as_bytes(), &value[..400_000]].concat()).expect("it reads");
    assert!(one.read().expect("an answer").is_nil());
    assert_eq!(one.read().expect("an answer"), Value::ok());
    one.write_raw(&[&value[400_000..], b"\r\n"].concat()).expect("it reads");
    assert_eq!(one.read().expect("an answer"), Value::ok());
    assert_eq!(one.ask("STRLEN long"), Value::Int(value.len() as i64));
}

#[test]
fn a_command_waits_for_thousands_of_keys() {
    let server = Server::start(Options::shards(2));
    let (mut waiting, mut other) = (client(&server), client(&server));
    for (count, pushed) in [(4_100, 4_099), (10_000, 0)] {
        let command = [with_keys("BLPOP", count), args!["0"]].concat();
        waiting.send(&command).expect("it is sent");
        let begun = Instant::now();
        while other.info("blocked_clients") == 0 {
            assert!(begun.elapsed() < Duration::from_secs(20), "it does not wait for {count} keys");
            thread::sleep(Duration::from_millis(10));
        }
        assert_eq!(other.must(&args!["RPUSH", key(pushed), "item"]), Value::Int(1));
        let served = waiting.read().expect("an answer");
        assert_eq!(served.items(), [Value::bulk(key(pushed)), Value::bulk("item")]);
    }
    let too_many = [with_keys("BLPOP", 10_001), args!["0"]].concat();
    let refused = waiting.call(&too_many).expect("an answer");
    assert_eq!(refused.error_text(), "ERR a command can wait for at most 10000 keys");
    assert_eq!(other.must(&args!["RPUSH", key(10_000), "item"]), Value::Int(1));
    let served = waiting.call(&too_many).expect("an answer");
    assert_eq!(served.items(), [Value::bulk(key(10_000)), Value::bulk("item")]);
}

/// Keys to which a single command always gives the same value: a reader that sees two values has seen a partial
/// command.
const ATOMIC_KEYS: usize = 6_000;

fn generation(values: &Value) -> Option<u64> {
    let items = values.items();
    assert!(!items.is_empty(), "an array of values");
    assert!(
        items.iter().all(|value| *value == items[0]),
        "half a command is seen: {:?} and others",
        items[0]
    );
    items[0].bytes().map(|bytes| String::from_utf8_lossy(bytes).parse().expect("a number was set"))
}

/// Writes one generation after another until the server is gone; every fifth command deletes all keys.
fn write_generations(mut client: Client, begun: &AtomicU64, done: &AtomicU64) {
    loop {
        let now = begun.fetch_add(1, Ordering::SeqCst) + 1;
        let command = match now % 5 {
            0 => with_keys("DEL", ATOMIC_KEYS),
            _ => with_pairs("MSET", ATOMIC_KEYS, |_| now.to_string().into_bytes()),
        };
        if client.call(&command).is_err() {
            return;
        }
        done.store(now, Ordering::SeqCst);
    }
}

/// Signals `has_read` after its first read.
fn read_generations(server: &Server, keys: &[Vec<u8>], has_read: Sender<()>, stopped: &AtomicBool) {
    let mut client = client(server);
    let mut last = 0;
    let mut count = 0;
    while let Ok(values) = client.call(keys) {
        if let Some(now) = generation(&values) {
            assert!(now >= last, "an older state is seen again: {now} after {last}");
            last = now;
        }
        if count == 0 {
            has_read.send(()).expect("the test waits for it");
        }
        count += 1;
    }
    assert!(stopped.load(Ordering::SeqCst), "the connection held until the server was killed");
    assert!(count > 0, "something was read");
}

#[test]
fn large_writes_are_whole_for_every_reader_and_after_every_crash() {
    for (shards, policy) in [(1, "everysec"), (2, "everysec"), (4, "everysec"), (4, "always")] {
        let mut server = Server::start(Options::shards(shards).appendfsync(policy));
        let (begun, done) = (AtomicU64::new(0), AtomicU64::new(0));
        for round in 0..3 {
            let stopped = AtomicBool::new(false);
            let few: Vec<_> =
                std::iter::once(b"MGET".to_vec()).chain([1, 2_000, 4_000, 5_999].map(key)).collect();
            let all = with_keys("MGET", ATOMIC_KEYS);
            thread::scope(|scope| {
                let (server, begun, done, stopped) = (&server, &begun, &done, &stopped);
                let writing = client(server);
                let writer = scope.spawn(move || write_generations(writing, begun, done));
                for keys in [all, few] {
                    let (has_read, first_read) = channel();
                    scope.spawn(move || read_generations(server, &keys, has_read, stopped));
                    // If the reader has failed, the scope reports that once the server is killed.
                    let _read = first_read.recv();
                }
                thread::sleep(Duration::from_millis(700 + 130 * round));
                stopped.store(true, Ordering::SeqCst);
                server.signal("KILL");
                writer.join().expect("the writer ends with the server");
            });
            assert!(!server.wait_for_end().success());
            server.restart();
            let found = generation(&client(&server).must(&with_keys("MGET", ATOMIC_KEYS)));
            let last_kept = &done;
            let (done, begun) = (done.load(Ordering::SeqCst), begun.load(Ordering::SeqCst));
            let of = |number: u64| (!number.is_multiple_of(5)).then_some(number);
            // A write that has survived without being acknowledged must survive the next crash, too.
            if found == of(begun) {
                last_kept.store(begun, Ordering::SeqCst);
            }
            assert!(
                found == of(done) || found == of(begun),
                "{shards} shards, {policy}: {found:?} after {done} was acknowledged and {begun} begun"
            );
            println!("{shards} shards, {policy}: {done} acknowledged, {begun} begun, {found:?} found");
        }
    }
}

/// Commands on the same keys wait for each other, but must not deadlock.
#[test]
fn large_commands_on_the_same_keys_all_end() {
    for shards in [1, 4] {
        let server = Server::start(Options::shards(shards));
        thread::scope(|scope| {
            for number in 0..4u64 {
                let server = &server;
                scope.spawn(move || {
                    let mut client = client(server);
                    let until = Instant::now() + Duration::from_secs(2);
                    while Instant::now() < until {
                        let value = |_| number.to_string().into_bytes();
                        assert_eq!(client.must(&with_pairs("MSET", ATOMIC_KEYS, value)), Value::ok());
                        let few = with_pairs("MSET", 50, value);
                        assert_eq!(client.must(&few), Value::ok());
                        assert_eq!(client.must(&args!["SET", key(7), "0"]), Value::ok());
                        assert!(client.must(&with_keys("EXISTS", ATOMIC_KEYS)).int().is_some());
                        assert_eq!(client.must(&with_keys("MGET", ATOMIC_KEYS)).items().len(), ATOMIC_KEYS);
                        if number == 0 {
                            assert_eq!(client.ask("FLUSHALL"), Value::ok());
                            assert_eq!(client.must(&with_pairs("MSET", ATOMIC_KEYS, value)), Value::ok());
                        }
                    }
                });
            }
        });
    }
}

/// Commands after a large command on the same connection are answered after it, and errors are those of Redis.
#[test]
fn large_commands_keep_their_place_and_their_errors() {
    let server = Server::start(Options::shards(2));
    let mut client = client(&server);
    let mut odd = with_pairs("MSET", 5_000, |_| b"v".to_vec());
    odd.pop();
    let mut long_name = with_keys("DEL", 5_000);
    long_name.push(vec![b'n'; 65_536]);
    let commands = [
        args!["SET", key(1), "before"],
        with_keys("EXISTS", 5_000),
        odd,
        args!["GET", key(1)],
        with_pairs("MSETNX", 5_000, |_| b"w".to_vec()),
        long_name,
        with_keys("UNLINK", 5_000),
        args!["GET", key(1)],
    ];
    let replies = client.must_all(&commands);
    assert_eq!(replies[0], Value::ok());
    assert_eq!(replies[1], Value::Int(1));
    assert_eq!(replies[2].error_text(), "ERR wrong number of arguments for 'mset' command");
    assert_eq!(replies[3], Value::bulk("before"));
    assert_eq!(replies[4], Value::Int(0));
    assert!(replies[5].error_text().contains("key name is longer"), "{:?}", replies[5]);
    assert_eq!(replies[6], Value::Int(1));
    assert_eq!(replies[7], Value::NilBulk);
}

/// A command that needs a whole table waits for a long one; a client that uses other keys waits for neither.
#[test]
fn who_uses_other_keys_waits_for_no_long_command() {
    const MEMBERS: usize = 800_000;
    let server = Server::start(Options::shards(2));
    let (mut long, mut wide, mut short) = (client(&server), client(&server), client(&server));
    for part in 0..16 {
        let members = (0..MEMBERS / 16).map(|at| format!("{part}:{at}").into_bytes());
        let command: Vec<_> = args!["SADD", "members"].into_iter().chain(members).collect();
        assert_eq!(short.must(&command), Value::Int(MEMBERS as i64 / 16));
    }
    assert_eq!(short.ask("RPUSH list 2 1"), Value::Int(2));
    for other in ["a", "b", "c", "d"] {
        // With two shards, some of these names are on the same one as the members.
        long.send(&args!["SUNIONSTORE", other, "members", "nothing"]).expect("it reads");
        thread::sleep(Duration::from_millis(50));
        wide.send(&args!["SORT", "list", "BY", "weight_*", "GET", "#"]).expect("it reads");
        thread::sleep(Duration::from_millis(50));
        for key in 0..20 {
            assert_eq!(short.ask(&format!("SET key:{key} value")), Value::ok());
            assert_eq!(short.ask(&format!("MSET key:{key} a other:{key} b")), Value::ok());
            assert_eq!(short.ask(&format!("MGET key:{key} other:{key}")).items().len(), 2);
        }
        assert!(!long.has_reply(), "the others waited for the long command");
        assert_eq!(long.read().expect("an answer"), Value::Int(MEMBERS as i64));
        assert_eq!(wide.read().expect("an answer").items().len(), 2);
    }
}

/// It has many arguments, and takes so long that the pool runs it.
#[test]
fn a_long_transaction_reads_the_keys_of_every_database_that_it_names() {
    let server = Server::start(Options::shards(1));
    let mut client = client(&server);
    let members: Vec<_> = with_keys("SADD", 20_000);
    assert_eq!(
        client.must(&[&members[..1], &args!["members"][..], &members[1..]].concat()),
        Value::Int(20_000)
    );
    for line in ["SELECT 3", "SET count 5", "SELECT 0", "MULTI", "SUNIONSTORE copy members"] {
        assert_eq!(client.ask(line).error_text(), "", "{line}");
    }
    client.must(&[&args!["RPUSH", "list"][..], &members[..]].concat()[..200]);
    for line in ["SELECT 3", "INCR count"] {
        assert_eq!(client.ask(line), Value::Simple(b"QUEUED".to_vec()));
    }
    assert_eq!(client.ask("EXEC").items()[3], Value::Int(6));
    assert_eq!(client.ask("GET count"), Value::bulk("6"));
}
