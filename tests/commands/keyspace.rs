//! Commands about all keys, whatever else happens: scans are complete and end, expired keys go in time, and
//! deleted ones do not slow down those that are left.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::eventually;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

type Names = BTreeSet<Vec<u8>>;

/// One page of a scan: the next cursor, and what is in it.
fn page(client: &mut Client, line: &str) -> (u64, Vec<Vec<u8>>) {
    let reply = client.ask(line);
    let [cursor, found] = reply.items() else { panic!("{line}: {}", reply.error_text()) };
    let cursor = cursor.said().parse().expect("a cursor is a number");
    (cursor, found.items().iter().map(|name| name.bytes().expect("a name").to_vec()).collect())
}

fn set_all(client: &mut Client, names: &Names, rest: &[&str]) {
    let names: Vec<_> = names.iter().collect();
    for some in names.chunks(1000) {
        let set = |name: &&Vec<u8>| {
            let mut args = args!["SET", name, "v"];
            args.extend(rest.iter().map(|word| word.as_bytes().to_vec()));
            args
        };
        let sets: Vec<Vec<Vec<u8>>> = some.iter().map(set).collect();
        client.must_all(&sets).iter().for_each(|reply| assert_eq!(*reply, Value::ok()));
    }
}

fn names(count: usize, name: impl Fn(usize) -> String) -> Names {
    (0..count).map(|at| name(at).into_bytes()).collect()
}

/// What the server remembers of one scan must not be what the others leave room for.
#[test]
fn a_scan_ends_however_many_others_begin_one() {
    let server = Server::start(Options::shards(1));
    let (mut mine, mut other) = (server.client(), server.client());
    let all = names(400, |at| format!("{{one slot}}{at}"));
    set_all(&mut mine, &all, &[]);
    let (mut cursor, mut seen, mut pages) = (0, Names::new(), 0);
    loop {
        let (next, found) = page(&mut mine, &format!("SCAN {cursor} COUNT 50"));
        seen.extend(found);
        pages += 1;
        assert!(pages <= 2 * 400 / 50, "{} keys in {pages} pages", seen.len());
        if next == 0 {
            break;
        }
        cursor = next;
        let firsts: Vec<_> =
            (0..1_100).map(|at| args!["SCAN", "0", "COUNT", (at % 300 + 1).to_string()]).collect();
        other.must_all(&firsts).iter().for_each(|reply| assert_eq!(reply.items().len(), 2));
    }
    assert_eq!(seen, all);
}

/// The server has forgotten where the scan was, and the key at which it stopped is gone.
#[test]
fn a_scan_goes_on_after_a_restart_and_ends() {
    let mut server = Server::start(Options::shards(1));
    // More than one page may have.
    let all = names(25_000, |at| format!("{{one slot}}{at}"));
    set_all(&mut server.client(), &all, &[]);
    let (mut cursor, mut seen, mut deleted, mut pages) = (0, Names::new(), Names::new(), 0);
    loop {
        let mut client = server.client();
        let (next, found) = page(&mut client, &format!("SCAN {cursor} COUNT 100"));
        assert!(next < 1 << 53, "clients may keep cursors as doubles: {next}");
        let last = found.last().cloned();
        seen.extend(found);
        pages += 1;
        assert!(pages <= 10, "{} keys in {pages} pages", seen.len());
        if next == 0 {
            break;
        }
        cursor = next;
        if let Some(last) = last {
            assert_eq!(client.must(&args!["DEL", last]), Value::Int(1));
            deleted.insert(last);
        }
        server.terminate();
        server.restart();
    }
    let left: Names = all.difference(&deleted).cloned().collect();
    assert!(left.is_subset(&seen), "{} keys were missed", left.difference(&seen).count());
}

#[test]
fn one_page_has_all_keys_if_they_are_few() {
    let server = Server::start(Options::shards(4));
    let mut client = server.client();
    assert_eq!(page(&mut client, "SCAN 0"), (0, Vec::new()));
    for number in 0..8 {
        let name = format!("key{number}");
        client.must(&args!["SET", name, "v"]);
        assert_eq!(page(&mut client, "SCAN 0 COUNT 1000"), (0, vec![name.clone().into_bytes()]));
        client.must(&args!["DEL", name]);
    }
    let few = names(9, |at| at.to_string());
    set_all(&mut client, &few, &[]);
    let (cursor, found) = page(&mut client, "SCAN 0");
    assert_eq!((cursor, found.into_iter().collect::<Names>()), (0, few));
}

/// Some clients keep cursors as doubles, which are exact up to 2^53.
#[test]
fn cursors_of_collections_are_exact_as_doubles() {
    let server = Server::start(Options::shards(1));
    let mut client = server.client();
    let all = names(5_000, |at| format!("field{at}"));
    for (add, scan, score) in [("SADD", "SSCAN", false), ("HSET", "HSCAN", true), ("ZADD", "ZSCAN", true)] {
        let mut call = args![add, scan];
        for name in &all {
            match (add, score) {
                ("ZADD", _) => call.extend([b"1".to_vec(), name.clone()]),
                (_, true) => call.extend([name.clone(), b"1".to_vec()]),
                _ => call.push(name.clone()),
            }
        }
        assert_eq!(client.must(&call), Value::Int(5_000));
        let (mut cursor, mut seen) = (0, Names::new());
        loop {
            let (next, found) = page(&mut client, &format!("{scan} {scan} {cursor} COUNT 10"));
            seen.extend(found.into_iter().step_by(if score { 2 } else { 1 }));
            cursor = next as f64 as u64;
            if cursor == 0 {
                break;
            }
        }
        assert_eq!(all.difference(&seen).count(), 0, "{scan} misses some");
    }
}

#[test]
fn keys_expire_as_fast_as_they_are_written() {
    const KEYS: usize = 400_000;
    let server = Server::start(Options::shards(1).memory_budget("512MiB"));
    let mut client = server.client();
    let begun = Instant::now();
    set_all(&mut client, &names(KEYS, |at| format!("short-lived:{at}")), &["PX", "50"]);
    let written = begun.elapsed();
    let deadline = Instant::now() + written / 2 + Duration::from_secs(3);
    while client.info("expired_keys") < KEYS as u64 {
        let expired = client.info("expired_keys");
        // Keys whose flush has taken over a second are found by the next search of the whole index.
        let deadline = deadline + Duration::from_secs(if expired > KEYS as u64 / 10 * 9 { 10 } else { 0 });
        assert!(Instant::now() < deadline, "{KEYS} keys were written in {written:?}, {expired} have expired");
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn what_is_left_after_a_mass_deletion_is_found_fast() {
    const KEYS: usize = 400_000;
    let server = Server::start(Options::shards(1).memory_budget("512MiB"));
    let mut client = server.client();
    let all = names(KEYS, |at| format!("user:{at}"));
    set_all(&mut client, &all, &[]);
    let all: Vec<_> = all.into_iter().collect();
    let (left, gone) = all.split_at(10);
    for some in gone.chunks(1000) {
        let mut del = args!["DEL"];
        del.extend(some.iter().cloned());
        assert_eq!(client.must(&del), Value::Int(some.len() as i64));
    }
    // RocksDB forgets them in the background.
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let begun = Instant::now();
        let (_, found) = page(&mut client, "SCAN 0 COUNT 1000");
        let took = begun.elapsed();
        assert_eq!(found.into_iter().collect::<Names>(), left.iter().cloned().collect());
        if took < Duration::from_millis(20) {
            break;
        }
        assert!(Instant::now() < deadline, "a page takes {took:?}");
        std::thread::sleep(Duration::from_millis(500));
    }
}

/// However many keys a slot has, and in a transaction too.
#[test]
fn every_key_may_be_the_random_one() {
    const KEYS: usize = 1_000;
    let server = Server::start(Options::shards(1).with(&["--default-slot-num", "1"]));
    let mut client = server.client();
    client.set_timeout(Duration::from_secs(60));
    set_all(&mut client, &names(KEYS, |at| format!("user:{at}")), &[]);
    let many = vec![args!["RANDOMKEY"]; 3 * KEYS];
    let alone = client.must_all(&many);
    let transaction = [vec![args!["MULTI"]], many, vec![args!["EXEC"]]].concat();
    let Some(Value::Array(together)) = client.must_all(&transaction).pop() else { panic!("it runs") };
    for replies in [alone, together] {
        let found: Names = replies.iter().filter_map(|name| name.bytes().map(<[u8]>::to_vec)).collect();
        assert!(found.len() > KEYS * 8 / 10, "only {} of {KEYS} are found", found.len());
    }
}

#[test]
fn fields_that_have_expired_and_are_not_deleted_yet_are_neither_drawn_nor_dumped() {
    let server = Server::start(Options::shards(1));
    let mut client = server.client();
    assert_eq!(client.ask("DEBUG SET-ACTIVE-EXPIRE 0"), Value::ok());
    let pairs: String = (0..1_000).map(|n| format!(" f{n} v")).collect();
    for key in ["none", "some"] {
        assert_eq!(client.ask(&format!("HSETEX {key} PX 2000 FIELDS 1000{pairs}")), Value::Int(1));
    }
    // Unlike HPERSIST, this also makes them last if they have expired already.
    client.ask("HSET some f1 v f2 v f3 v");
    std::thread::sleep(Duration::from_millis(2100));
    let drawn = client.ask("HRANDFIELD some -100");
    let drawn: BTreeSet<_> = drawn.items().iter().map(Value::said).collect();
    assert!(drawn.iter().eq(["f1", "f2", "f3"]), "{drawn:?}");
    assert_eq!(client.ask("HRANDFIELD some 2").items().len(), 2);
    assert!(client.ask("DUMP none").is_nil());
    assert_eq!(client.ask("HRANDFIELD none -10001"), Value::Array(Vec::new()));
}

#[test]
fn a_scan_reads_only_the_keys_with_the_prefix_of_its_pattern() {
    let server = Server::start(Options::shards(3));
    let mut client = server.client();
    let wanted = names(100, |at| format!("count:123{at:02}"));
    set_all(&mut client, &names(50_000, |at| format!("count:{at:05}")), &[]);
    for command in ["SCAN", "EVAL return(redis.call('scan',unpack(ARGV))) 0"] {
        let (mut cursor, mut seen, mut pages) = (0, Names::new(), 0);
        while pages == 0 || cursor != 0 {
            let (next, found) = page(&mut client, &format!("{command} {cursor} MATCH count:123*"));
            (cursor, pages) = (next, pages + 1);
            seen.extend(found);
            assert!(pages <= 20, "{command}: {} keys in {pages} pages", seen.len());
        }
        assert_eq!(seen, wanted);
    }
}

#[test]
fn patterns_with_odd_prefixes_find_what_redis_finds() {
    const BYTES: &[u8] = b"a\\*?[]\xff\0";
    let longer = |words: &Names| {
        words.iter().flat_map(|word| BYTES.iter().map(|byte| [word, &[*byte][..]].concat())).collect()
    };
    let words: Names = std::iter::successors(Some(Names::from([vec![]])), |words| Some(longer(words)))
        .take(4)
        .flatten()
        .collect();
    let servers =
        [Options::shards(2).with(&["--default-slot-num", "4"]), Options::redis()].map(Server::start);
    let [mut ours, mut redis] = servers.each_ref().map(Server::client);
    [&mut ours, &mut redis].into_iter().for_each(|client| set_all(client, &words, &[]));
    let found = |reply: &Value| {
        reply.items().iter().map(|name| name.bytes().expect("a name").to_vec()).collect::<Names>()
    };
    for pattern in &words {
        let expected = found(&redis.must(&args!["KEYS", pattern]));
        assert_eq!(found(&ours.must(&args!["KEYS", pattern])), expected, "{pattern:?}");
        let (mut cursor, mut seen) = (None, Names::new());
        while cursor.as_deref() != Some("0") {
            let reply =
                ours.must(&args!["SCAN", cursor.as_deref().unwrap_or("0"), "MATCH", pattern, "COUNT", "15"]);
            cursor = Some(reply.items()[0].said());
            seen.extend(found(&reply.items()[1]));
        }
        assert_eq!(seen, expected, "{pattern:?}");
    }
}

#[test]
fn keys_ends_when_its_client_gives_up() {
    let server = Server::start(Options::shards(2));
    let mut client = server.client();
    // Matching takes milliseconds for each of these names, and minutes for all.
    set_all(&mut client, &names(5000, |at| format!("{}{at}", "a".repeat(6000))), &[]);
    client.begin(&args!["KEYS", format!("*{}b", "a".repeat(3000))]);
    let mut other = server.client();
    eventually("it runs", || other.ask("CLIENT LIST").said().contains("cmd=keys"));
    std::thread::sleep(Duration::from_millis(500));
    client.end_writing().expect("it is connected");
    assert!(client.read().expect("it is answered").error_text().contains("the client has disconnected"));
}
