//! Following a Pika from its dump on, through cuts and restarts of every process.

use super::master::{Pika, Place};
use super::*;
use haypile_tests::harness::signal;
use haypile_tests::nodes::eventually;
use std::io::{BufRead, BufReader, Read};
use std::process::{Child, ChildStdout, Stdio};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Instant;

const WAIT: Duration = Duration::from_secs(60);

/// A dump of databases that have nothing but strings, each with where it ends.
pub fn dump(dir: &Path, databases: &[(Place, &[(&str, &str)])]) {
    for (db, (place, strings)) in databases.iter().enumerate() {
        let strings: Vec<_> = strings.iter().map(|(key, value)| (*key, *value, 0)).collect();
        dump_one(dir, db, *place, &strings);
    }
}

/// The dump of one database, whose strings expire at some second, or with 0 never.
fn dump_one(dir: &Path, db: usize, (file, offset): Place, strings: &[(&str, &str, u32)]) {
    let db = dir.join(format!("db{db}"));
    let pairs = strings.iter().map(|(key, value, ends_s)| {
        ("default", key.as_bytes().to_vec(), [value.as_bytes(), &ends_s.to_le_bytes()].concat())
    });
    make(&db.join("strings"), &[("default", None)], &pairs.collect::<Vec<_>>());
    for (name, family) in [("hashes", "data_cf"), ("sets", "member_cf"), ("zsets", "data_cf")] {
        make(&db.join(name), &[("default", None), (family, None)], &[]);
    }
    let by_index: fn(&[u8], &[u8]) -> Ordering = |a, b| by_last_number(a, b, 0);
    let order = Some(("blackwidow.ListsDataKeyComparator", by_index));
    make(&db.join("lists"), &[("default", None), ("data_cf", order)], &[]);
    fs::write(db.join("info"), format!("1s\n127.0.0.1\n9221\n{file}\n{offset}\n")).expect("there is room");
}

/// The program, and what it prints.
struct Following {
    child: Child,
    said: BufReader<ChildStdout>,
}

impl Following {
    fn start(node: &Server, pika: &Pika, dump: &Path) -> Following {
        Following::start_with(node, pika, dump, &[])
    }

    fn start_with(node: &Server, pika: &Pika, dump: &Path, arguments: &[&str]) -> Following {
        let mut command = Command::new(haypile_binary());
        command.arg("import").arg(dump).args(["-p", &node.port().to_string()]).args(arguments);
        command.args(["--follow", &format!("127.0.0.1:{}", pika.port)]).env("PIKA_PASSWORD", "secret");
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it can be run");
        let said = BufReader::new(child.stdout.take().expect("it was asked for"));
        Following { child, said }
    }

    fn hear(&mut self, expected: &str) {
        let mut line = String::new();
        while !line.contains(expected) {
            line.clear();
            assert!(
                self.said.read_line(&mut line).expect("it is text") > 0,
                "it ended: {}",
                self.complaint()
            );
        }
    }

    fn complaint(&mut self) -> String {
        let mut said = String::new();
        let error = self.child.stderr.as_mut().expect("it was asked for");
        error.read_to_string(&mut said).expect("it is text");
        said
    }

    fn kill(mut self) {
        self.child.kill().expect("it is our child");
        self.child.wait().expect("it is our child");
    }

    /// As an operator ends it. Returns its complaints.
    fn end(mut self) -> String {
        signal(self.child.id(), "TERM");
        self.hear("the same command goes on there");
        assert!(self.child.wait().expect("it is our child").success());
        self.complaint()
    }
}

impl Drop for Following {
    fn drop(&mut self) {
        // It may have ended already. If a test fails, it would go on for ever.
        let _ended = self.child.kill();
        let _status = self.child.wait();
    }
}

/// A write as a binlog has it, which depends on those before it.
pub fn logged(n: usize) -> String {
    let (a, b) = (n % 37, n * 31 % 101);
    match n % 20 {
        0 | 1 => format!("incr counter:{b}"),
        2 => format!("append text:{a} <{n}>"),
        3 | 4 => format!("rpush queue:{a} {n} {b}"),
        5 => format!("lpop queue:{a}"),
        6 => format!("sadd bag:{a} {n} {b}"),
        7 => format!("srem bag:{a} {b}"),
        8 => format!("zincrby board:{a} 1.25 m{b}"),
        9 => format!("zremrangebyrank board:{b} 0 0"),
        10 => format!("hincrby record:{a} f{b} 3"),
        11 => format!("pksetexat until:{b} 4102444800 {n}"),
        12 => format!("expireat record:{b} 4102444{:03}", n % 1000),
        13 => format!("del text:{b} queue:{b}"),
        14 => format!("rpoplpush queue:{a} queue:{b}"),
        15 => format!("linsert queue:{a} before {b} x{n}"),
        16 => format!("setrange text:{a} {b} xyz"),
        17 => format!("sunionstore union:{a} bag:{a} bag:{b}"),
        18 => format!("mset pair:{a} {n} pair:{b} {n}"),
        _ if n % 2_000 == 1_999 => "flushdb".into(),
        _ => format!("ltrim queue:{a} 0 50"),
    }
}

/// Writes to a Pika, and the same to a node that is to become equal.
pub fn write_both(pika: &Pika, mirror: &Server, numbers: impl Iterator<Item = usize> + Clone) {
    let db = |n: usize| usize::from(n.is_multiple_of(7));
    let both = |n| [words(&format!("SELECT {}", db(n))), words(&logged(n))];
    run_all(&mut mirror.client(), &numbers.clone().flat_map(both).collect::<Vec<_>>());
    numbers.for_each(|n| pika.write(db(n), &words(&logged(n))));
}

fn await_all(node: &Server, pika: &Pika) {
    let ends = [0, 1].map(|db| pika.end(db)).map(|(file, offset)| format!("{file} {offset}"));
    let expected = Value::bulk(format!("db0 {}, db1 {}", ends[0], ends[1]));
    let until = Instant::now() + WAIT;
    while node.client().ask("GET haypile:pika") != expected {
        assert!(Instant::now() < until, "{expected:?} {:?}", node.client().ask("GET haypile:pika"));
        sleep(Duration::from_millis(20));
    }
}

#[test]
fn a_service_moves_in_from_a_running_pika() {
    let (pika, mirror) = (Pika::start(2), Server::start(Options::shards(1)));
    pika.state().password = "secret".into();
    let dir = tempfile::tempdir().expect("a directory");
    for n in 0..2_000 {
        pika.write(0, &words(&format!("set counter:{} {n}", n % 2)));
    }
    dump(dir.path(), &[(pika.end(0), &[("counter:0", "1998"), ("counter:1", "1999")]), (pika.end(1), &[])]);
    mirror.client().ask("MSET counter:0 1998 counter:1 1999");
    write_both(&pika, &mirror, 0..1_000);
    let mut node = Server::start(Options::shards(2));
    let mut following = Following::start(&node, &pika, dir.path());
    following.hear("2 keys");
    following.hear("caught up");
    let (pika, mirror) = (Arc::new(pika), Arc::new(mirror));
    let writer: JoinHandle<()> = {
        let (pika, mirror) = (pika.clone(), mirror.clone());
        std::thread::spawn(move || {
            for n in 1..40 {
                write_both(&pika, &mirror, n * 1_000..(n + 1) * 1_000);
                // The process that is killed must have work to do.
                sleep(Duration::from_millis(100));
            }
        })
    };
    for round in 0..4 {
        sleep(Duration::from_millis(300));
        pika.cut();
        sleep(Duration::from_millis(300));
        // Wherever it is: what was done is noted with it.
        following.kill();
        following = Following::start(&node, &pika, dir.path());
        following.hear("the dump is here already");
        sleep(Duration::from_millis(300));
        if round % 2 == 0 {
            node.kill9();
            node.restart();
        } else {
            pika.state().down = true;
            pika.cut();
            sleep(Duration::from_millis(300));
            pika.state().down = false;
        }
    }
    writer.join().expect("it wrote");
    await_all(&node, &pika);
    let complaints = following.end();
    assert!(!complaints.contains("was refused"), "{complaints}");
    assert_eq!(node.client().ask("DEL haypile:pika"), Value::Int(1));
    assert!(same(&mirror, &node) > 300);
}

#[test]
fn a_refused_write_ends_every_run_until_it_may_be_skipped() {
    for refused in ["lpush text x", "newpush list x"] {
        let (pika, node) = (Pika::start(1), Server::start(Options::shards(1)));
        pika.state().password = "secret".into();
        let dir = tempfile::tempdir().expect("a directory");
        dump(dir.path(), &[(pika.end(0), &[("text", "1")])]);
        pika.write(0, &words(refused));
        for _ in 0..2 {
            let mut following = Following::start(&node, &pika, dir.path());
            eventually("it ends", || following.child.try_wait().expect("it is our child").is_some());
            let said = following.complaint();
            assert!(said.contains(&refused[..10]) && said.contains("--skip-unsupported"), "{said}");
            assert!(!following.child.wait().expect("it is our child").success());
        }
        pika.write(0, &words(refused));
        pika.write(0, &words("set later 1"));
        let mut following = Following::start_with(&node, &pika, dir.path(), &["--skip-unsupported"]);
        following.hear("caught up");
        assert!(following.end().contains("was refused"));
        assert_eq!(node.client().ask("EXISTS later haypile:pika:refused"), Value::Int(1));
    }
}

#[test]
fn a_value_that_is_too_long_ends_it() {
    let node = Server::start(Options::shards(1).with(&["--proto-max-bulk-len", "1MiB"]));
    let (pika, dir) = (Pika::start(1), tempfile::tempdir().expect("a directory"));
    pika.state().password = "secret".into();
    dump(dir.path(), &[(pika.end(0), &[("text", "1")])]);
    pika.write(0, &words(&format!("set long {}", "x".repeat(1_100_000))));
    let mut following = Following::start(&node, &pika, dir.path());
    eventually("it ends", || following.child.try_wait().expect("it is our child").is_some());
    assert!(following.complaint().contains("too large to be imported"));
}

#[test]
fn what_cannot_be_followed_is_refused_before_the_import() {
    let (pika, node) = (Pika::start(1), Server::start(Options::shards(1)));
    for n in 0..20_000 {
        pika.write(0, &words(&format!("set counter {n}")));
    }
    let (end, dir) = (pika.end(0), tempfile::tempdir().expect("a directory"));
    let attempt = |place: Place, dbs: usize, port: u16| {
        let databases = vec![(place, &[("a", "1")][..]); dbs];
        let dir = tempfile::tempdir_in(dir.path()).expect("a directory");
        dump(dir.path(), &databases);
        let at = format!("127.0.0.1:{port}");
        let said = import_to(&node, dir.path(), &["--follow", &at]).expect_err("it cannot be followed");
        assert_eq!(node.client().ask("DBSIZE"), Value::Int(0), "{said}");
        said
    };
    pika.state().password = "secret".into();
    let said = attempt(end, 1, pika.port);
    assert!(said.contains("Invalid masterauth"), "{said}");
    pika.state().password.clear();
    pika.state().purged = 1;
    let said = attempt((0, 0), 1, pika.port);
    assert!(said.contains("does not reach back") && said.contains("expire-logs-nums"), "{said}");
    assert!(attempt((end.0, end.1 + 1), 1, pika.port).contains("another Pika"));
    assert!(attempt((end.0, end.1 - 1), 1, pika.port).contains("another Pika"));
    pika.state().partitions = 4;
    assert!(attempt(end, 1, pika.port).contains("sharding mode"));
    pika.state().partitions = 1;
    let two = Pika::start(2);
    assert!(attempt((0, 0), 1, two.port).contains("db1"));
    // A Redis port of its own, which knows nothing of this, and one where nobody listens.
    let other = node.port() - 2000;
    assert!(attempt(end, 1, other).contains("haypile: 127.0.0.1"));
    let nobody = Pika::start(1);
    nobody.state().down = true;
    assert!(attempt(end, 1, nobody.port).contains("closed the connection"));
    let plain = tempfile::tempdir().expect("a directory");
    dump(plain.path(), &[((0, 0), &[])]);
    fs::remove_file(plain.path().join("db0/info")).expect("it was made");
    let at = format!("127.0.0.1:{}", pika.port);
    assert!(import_to(&node, plain.path(), &["--follow", &at]).expect_err("no place").contains("BGSAVE"));
}

#[test]
fn a_damaged_record_ends_it_and_an_unknown_command_is_named() {
    let (pika, node) = (Pika::start(1), Server::start(Options::shards(2)));
    let dir = tempfile::tempdir().expect("a directory");
    dump(dir.path(), &[((0, 0), &[("a", "1")])]);
    for line in ["padding xxx", "incr a", "fromthefuture a", "incr a", "lpush a x", "incr a b", "incr a"] {
        pika.write(0, &words(line));
    }
    let mut following = Following::start_with(&node, &pika, dir.path(), &["--skip-unsupported"]);
    following.hear("caught up");
    assert_eq!(node.client().ask("GET a"), Value::bulk("4"));
    pika.write_raw(0, b"*2\r\n$4\r\nincr\r\n$1\r\n");
    pika.write(0, &words("incr a"));
    assert!(!following.child.wait().expect("it is our child").success());
    let said = following.complaint();
    for part in
        ["fromthefuture a: ERR unknown", "lpush a: WRONGTYPE", "incr a: ERR wrong number", "is damaged"]
    {
        assert!(said.contains(part), "{part}: {said}");
    }
    assert_eq!(node.client().ask("GET a"), Value::bulk("4"));
}

#[test]
fn what_expires_on_the_way_was_there_for_earlier_writes() {
    let (pika, node) = (Pika::start(1), Server::start(Options::shards(2)));
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is past 1970");
    let now = since_epoch.as_secs() as u32;
    let dir = tempfile::tempdir().expect("a directory");
    dump_one(dir.path(), 0, (0, 0), &[("counter", "5", now - 50), ("old", "1", now - 200), ("a", "1", 0)]);
    let write = |seconds_ago: u32, line: &str| {
        pika.state().clock_s = now - seconds_ago;
        pika.write(0, &words(line));
    };
    write(100, "incr counter");
    write(100, &format!("pksetexat gone {} 5", now - 50));
    write(100, &format!("pksetexat anew {} 5", now - 50));
    write(100, "hset session f 1");
    write(100, &format!("expireat session {}", now - 50));
    write(100, "set lock x nx ex 1000");
    write(100, &format!("pksetexat kept {} 5", now + 1000));
    write(60, "incr gone");
    write(60, "incr anew");
    write(60, "hset session g 2");
    // As Pika logs an INCR that leaves the expiry time as it is, and a PSETEX.
    write(60, "pksetexat kept 0 6");
    write(60, &format!("pksetexat precise {} v", u64::from(now + 1000) * 1000));
    // And an EXPIRE of 0 seconds, which deletes.
    write(60, "set short 5");
    write(60, &format!("expireat short {}", now - 60));
    write(60, "incr short");
    write(40, "incr anew");
    let mut following = Following::start(&node, &pika, dir.path());
    following.hear("caught up");
    let mut client = node.client();
    assert_eq!(client.ask("EXISTS counter old gone session"), Value::Int(0));
    for key in ["anew", "short"] {
        let found = (client.ask(&format!("GET {key}")), client.ask(&format!("TTL {key}")));
        assert_eq!(found, (Value::bulk("1"), Value::Int(-1)), "{key}");
    }
    assert_eq!(client.ask("GET kept"), Value::bulk("6"));
    for (key, expected) in [("lock", 900), ("kept", 1000), ("precise", 1000)] {
        let left = client.ask(&format!("TTL {key}")).int().expect("a number");
        assert!((expected - 60..=expected + 1).contains(&left), "{key}: {left}");
    }
    assert_eq!(following.end(), "");
    let until = Instant::now() + WAIT;
    // They take no room any more.
    while client.ask("DBSIZE") != Value::Int(7) {
        assert!(Instant::now() < until, "{:?}", client.ask("KEYS *"));
        sleep(Duration::from_millis(20));
    }
}

#[test]
fn a_node_that_starts_during_an_import_keeps_expired_keys_for_writes_that_are_still_to_come() {
    let (pika, mut node) = (Pika::start(1), Server::start(Options::shards(2)));
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is past 1970");
    let now = since_epoch.as_secs() as u32;
    let dir = tempfile::tempdir().expect("a directory");
    dump(dir.path(), &[((0, 0), &[])]);
    pika.state().clock_s = now;
    let keys = ["a", "b", "c", "d", "e", "f"];
    keys.iter().for_each(|key| pika.write(0, &words(&format!("pksetexat {key} {} v", now + 3))));
    let mut following = Following::start(&node, &pika, dir.path());
    following.hear("caught up");
    following.kill();
    node.kill9();
    keys.iter().for_each(|key| pika.write(0, &words(&format!("persist {key}"))));
    node.restart();
    sleep(Duration::from_secs(4));
    let mut following = Following::start(&node, &pika, dir.path());
    following.hear("caught up");
    assert_eq!(node.client().ask("EXISTS a b c d e f"), Value::Int(6));
    assert_eq!(following.end(), "");
    // Once the program has ended, a start holds nothing back.
    node.kill9();
    node.restart();
    let (mut client, until) = (node.client(), Instant::now() + WAIT);
    assert_eq!(client.ask("SET brief v PX 1"), Value::ok());
    while !client.ask("INFO stats").said().contains("expired_keys:1") {
        assert!(Instant::now() < until, "nothing expires");
        sleep(Duration::from_millis(20));
    }
}
