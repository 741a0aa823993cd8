//! Redis 8 and Valkey 9: their files, payloads and streams come in, and what they know of goes back out to them.
//!
//! The short tests read what the real servers have written: `UPDATE_EXPECT=1` has the long ones record it anew.

use haypile_commands::types::dump;
use haypile_replication::from_redis::rdb::{Event, Tokenizer};
use haypile_tests::harness::{Client, Options, Server, Value, haypile_binary, pretended};
use haypile_tests::redis_data::today::{
    self, Detail, KINDS, Writes, assert_same, describe, run_known, until,
};
use haypile_tests::redis_data::{DBS, run_all, values};
use haypile_tests::{args, repository};
use std::collections::BTreeMap;
use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{sleep, spawn};
use std::time::Duration;

const REDIS: &str = "redis-8.8";
const VALKEY: &str = "valkey-9.1";
const UNSUPPORTED: &str = "redis-8.8-unsupported";
const BASE: &str = "appendonly.aof.2.base.rdb";
const ADDED: &str = "appendonly.aof.2.incr.aof";
const LIBRARY: &str = "#!lua name=lib\nredis.register_function('seven', function() return 7 end)";

fn recorded(server: &str) -> PathBuf {
    repository().join("tests/fixtures").join(server)
}

fn read(server: &str, file: &str) -> Vec<u8> {
    fs::read(recorded(server).join(file)).expect("it was recorded")
}

fn keys(server: &Server, detail: Detail) -> BTreeMap<String, Vec<String>> {
    describe(&mut server.client(), &DBS, detail)
}

/// Compares a node with what the real server had in the end.
#[track_caller]
fn assert_recorded(server: &str, node: &Server) {
    let text = String::from_utf8(read(server, "keys.txt")).expect("it is text");
    let key = |line: &str| {
        let mut parts = line.split('\t').map(String::from);
        (parts.next().expect("a key"), parts.collect())
    };
    assert!(assert_same(&text.lines().map(key).collect(), &keys(node, Detail::All)) > 2);
}

/// What the program says, as an error if it fails.
fn haypile(verb: &str, file: &Path, node: &Server, arguments: &[&str]) -> Result<String, String> {
    let mut command = Command::new(haypile_binary());
    command.arg(verb).arg(file).args(["-p", &node.port().to_string()]).args(arguments);
    let done = command.output().expect("it can be run");
    let said = String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned();
    if done.status.success() { Ok(said) } else { Err(said) }
}

fn import_bytes(bytes: &[u8], node: &Server, arguments: &[&str]) -> Result<String, String> {
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(file.path(), bytes).expect("there is room");
    haypile("import", file.path(), node, arguments)
}

fn node() -> Server {
    Server::start(Options::shards(2))
}

fn replication(client: &mut Client) -> String {
    client.ask("INFO replication").said()
}

/// A primary that sends recorded bytes.
struct Replayed {
    port: u16,
    stream_bytes: u64,
    copies: Arc<AtomicUsize>,
}

impl Replayed {
    fn start(copy: Vec<u8>, stream: Vec<u8>) -> Replayed {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let port = listener.local_addr().expect("it is bound").port();
        let replayed = Replayed { port, stream_bytes: stream.len() as u64, copies: Arc::default() };
        let copies = replayed.copies.clone();
        spawn(move || {
            for connection in listener.incoming() {
                let mut client = Client::on(connection.expect("a client connects")).expect("it is connected");
                client.set_timeout(Duration::from_secs(120));
                let mut may_copy = !copy.starts_with(b"VALKEY");
                while let Ok(command) = client.read() {
                    let words: Vec<String> = command.items().iter().map(Value::said).collect();
                    may_copy |=
                        words.windows(2).any(|pair| pair[0] == "version" && pair[1].starts_with("9."));
                    let reply = match &words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
                        ["REPLCONF", "ACK", ..] => Vec::new(),
                        ["PING" | "REPLCONF", ..] => b"+OK\r\n".to_vec(),
                        ["PSYNC", ..] if !may_copy => break,
                        ["PSYNC", "?", _] => {
                            copies.fetch_add(1, Ordering::Relaxed);
                            let head = format!("+FULLRESYNC {} 0\r\n${}\r\n", "a".repeat(40), copy.len());
                            [head.as_bytes(), &copy, &stream].concat()
                        }
                        ["PSYNC", _, next] => {
                            [b"+CONTINUE\r\n", &stream[next.parse::<usize>().expect("an offset") - 1..]]
                                .concat()
                        }
                        _ => b"-ERR unknown command\r\n".to_vec(),
                    };
                    if client.write_raw(&reply).is_err() {
                        break;
                    }
                }
            }
        });
        replayed
    }

    fn followed_by(&self, node: &Server) {
        assert_eq!(node.client().ask(&format!("REPLICAOF 127.0.0.1 {}", self.port)), Value::ok());
    }

    #[track_caller]
    fn await_end(&self, node: &Server) {
        let end = format!("slave_repl_offset:{}\r", self.stream_bytes);
        until(node, "the stream is applied", |client| replication(client).contains(&end));
        assert_eq!(node.client().info("redis_stream_errors"), 0, "{}", node.log_tail());
    }
}

#[test]
fn recorded_files_are_imported() {
    for server in [REDIS, VALKEY] {
        for file in [recorded(server).join("dump.rdb"), recorded(server)] {
            let node = node();
            haypile("import", &file, &node, &[]).expect("it is whole");
            assert_recorded(server, &node);
            assert_eq!(node.client().ask("FCALL seven 0"), Value::Int(7));
        }
    }
}

#[test]
fn recorded_primaries_are_followed() {
    for server in [REDIS, VALKEY] {
        let (primary, node) = (Replayed::start(read(server, BASE), read(server, ADDED)), node());
        primary.followed_by(&node);
        primary.await_end(&node);
        assert_recorded(server, &node);
    }
}

#[test]
fn recorded_payloads_are_restored() {
    for server in [REDIS, VALKEY] {
        let (node, mut tokenizer) = (node(), Tokenizer::new(1 << 20));
        let mut client = node.client();
        tokenizer.feed(&read(server, "dump.rdb"));
        for way in ["RESTORE", "SLOTSRESTORE"].iter().cycle() {
            match tokenizer.advance().expect("it is whole") {
                Some(Event::Key) => {}
                Some(_) => continue,
                None => break,
            }
            let key = tokenizer.key();
            assert_eq!(client.must(&args![*way, key.name, "0", key.payload.pieces().concat()]), Value::ok());
            if let Some(at) = key.expire_ms {
                client.must(&args!["PEXPIREAT", key.name, at.to_string()]);
            }
        }
        assert_recorded(server, &node);
        assert_eq!(client.must(&args!["FUNCTION", "RESTORE", read(server, "functions.dump")]), Value::ok());
        assert_eq!(client.ask("FCALL seven 0"), Value::Int(7));
    }
}

/// The keys of a file and what is left out of it, if it comes in pieces of this size. None if it is refused or cut.
fn tokens(file: &[u8], piece: usize) -> Option<Vec<String>> {
    let (mut tokenizer, mut found) = (Tokenizer::new(1 << 20).without_modules(), Vec::new());
    for piece in file.chunks(piece) {
        tokenizer.feed(piece);
        while let Some(event) = tokenizer.advance().ok()? {
            match event {
                Event::Key => {
                    let value = dump::decode(&tokenizer.key().payload.pieces().concat(), 1 << 20).ok()?;
                    found.push(format!("{value:?}"));
                }
                Event::End => return Some(found),
                other => found.push(format!("{other:?}")),
            }
        }
    }
    None
}

#[test]
fn files_may_come_in_pieces_and_damage_is_noticed() {
    for file in [read(REDIS, BASE), read(VALKEY, BASE), read(UNSUPPORTED, BASE), with_templates()] {
        let whole = tokens(&file, file.len());
        assert!(whole.is_some() && tokens(&file, 1) == whole && tokens(&file, 23) == whole);
        for at in (0..file.len()).step_by(1 + file.len() / 300) {
            let mut damaged = file.clone();
            damaged[at] ^= 1 << (at % 8);
            assert_eq!(tokens(&damaged, 4096), None, "byte {at}");
        }
    }
}

#[test]
fn an_import_stops_at_a_type_that_haypile_lacks_or_lists_it() {
    let node = node();
    let refused = haypile("import", &recorded(UNSUPPORTED), &node, &[]).expect_err("it has an array");
    assert!(refused.contains("key \"old:") && refused.contains("--skip-unsupported"), "{refused}");
    node.client().ask("FLUSHALL");
    let refused = import_bytes(&read(UNSUPPORTED, ADDED), &node, &[]).expect_err("it writes an array");
    assert!(refused.contains("key \"new:array\" of type array"), "{refused}");
    for file in [recorded(UNSUPPORTED), recorded(UNSUPPORTED).join("dump.rdb")] {
        node.client().ask("FLUSHALL");
        let said = haypile("import", &file, &node, &["--skip-unsupported"]).expect("the rest is there");
        for key in [
            "\"old:array\" of type array",
            "\"new:array\" of type array",
            "\"new:vectors\" of type vectorset",
        ] {
            assert_eq!(said.matches(key).count(), 1, "{said}");
        }
        assert_recorded(UNSUPPORTED, &node);
    }
}

#[test]
fn following_stops_at_a_type_that_haypile_lacks_or_lists_it() {
    let stops_at = |primary: &Replayed, what: &str| {
        let node = node();
        primary.followed_by(&node);
        until(&node, what, |client| {
            let said = replication(client);
            said.contains(what)
                && said.contains("replica-skip-unsupported")
                && said.contains("link_status:down")
        });
        node
    };
    let skips = |primary: &Replayed, node: &Server| {
        assert_eq!(node.client().ask("CONFIG SET replica-skip-unsupported yes"), Value::ok());
        primary.await_end(node);
    };
    let primary = Replayed::start(read(UNSUPPORTED, BASE), read(UNSUPPORTED, ADDED));
    let node = stops_at(&primary, "key \"old:");
    skips(&primary, &node);
    assert_recorded(UNSUPPORTED, &node);
    assert_eq!(node.client().info("redis_skipped"), 5, "{}", node.log_tail());
    assert!(node.log_tail().contains("new:vectors"), "{}", node.log_tail());
    // Among the writes, it stops before the transaction, and goes on there.
    let primary = Replayed::start(file(14, &[]), read(UNSUPPORTED, ADDED));
    let node = stops_at(&primary, "key \"new:array\" of type array");
    assert_eq!(node.client().ask("GET count"), Value::bulk("1"));
    skips(&primary, &node);
    assert_eq!(node.client().ask("GET count"), Value::bulk("3"));
    assert_eq!(primary.copies.load(Ordering::Relaxed), 1);
}

fn commands(lines: &[&str]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for line in lines {
        let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        haypile_base::resp::encode::command(words.into_iter(), &mut bytes);
    }
    bytes
}

fn stopped_at(primary: &Replayed, node: &Server, what: &str) {
    primary.followed_by(node);
    let end = format!("slave_repl_offset:{}\r", primary.stream_bytes);
    until(node, what, |client| [what, &end].iter().any(|text| replication(client).contains(text)));
    let said = replication(&mut node.client());
    assert!(!said.contains(&end) && said.contains("link_status:down"), "{said}");
    assert_eq!(node.client().info("redis_stream_errors"), 1);
}

#[test]
fn following_stops_before_an_unknown_command() {
    for unknown in [&["NEWPUSH list 1"][..], &["MULTI", "INCR count", "NEWPUSH list 1", "EXEC"]] {
        let stream = commands(&[&["INCR count"], unknown, &["SET later 1"]].concat());
        let (primary, node) = (Replayed::start(file(14, &[]), stream), node());
        stopped_at(&primary, &node, "unknown command NEWPUSH");
        assert_eq!(node.client().ask("MGET count later").items(), [Value::bulk("1"), Value::NilBulk]);
        assert_eq!(node.client().ask("CONFIG SET replica-skip-unsupported yes"), Value::ok());
        until(&node, "it goes on", |client| client.ask("EXISTS later") == Value::Int(1));
        assert_eq!(node.client().info("redis_stream_errors"), 1);
    }
}

#[test]
fn following_stays_stopped_if_a_transaction_has_run_in_part() {
    let stream = commands(&["MULTI", "INCR count", "LPOP count", "EXEC", "SET later 1"]);
    let primary = Replayed::start(file(14, &[]), stream);
    let node = Server::start(Options::shards(2).with(&["--replica-skip-unsupported", "yes"]));
    stopped_at(&primary, &node, "EXEC was refused: WRONGTYPE");
    // Longer than the pause before another attempt.
    sleep(Duration::from_secs(3));
    assert_eq!(node.client().ask("MGET count later").items(), [Value::bulk("1"), Value::NilBulk]);
    assert_eq!(primary.copies.load(Ordering::Relaxed), 1);
    primary.followed_by(&node);
    until(&node, "REPLICAOF copies again", |_| primary.copies.load(Ordering::Relaxed) == 2);
}

/// Redis before 5 replicates scripts verbatim.
#[test]
fn a_script_that_returns_an_error_is_followed_and_one_that_fails_is_not() {
    let script = |end: &str| format!("EVAL redis.call('incr','count');{end} 0");
    let (word, words) = (script("return(redis.error_reply('late'))"), script("return{err='too\\32late'}"));
    let (primary, follower) = (Replayed::start(file(14, &[]), commands(&[&word, &words])), node());
    primary.followed_by(&follower);
    primary.await_end(&follower);
    assert_eq!(follower.client().ask("GET count"), Value::bulk("2"));
    let fails = commands(&[&script("redis.call('newpush')")]);
    stopped_at(&Replayed::start(file(14, &[]), fails), &node(), "EVAL was refused");
}

#[test]
fn a_string_keeps_the_ttl_of_the_skipped_key_that_it_replaces() {
    let late = today::LATE_MS as i64;
    let copy = file(14, &[b"\xfc", &late.to_le_bytes(), b"\x1c\x06stored\x01\x00\x00\x03\x01a"]);
    let expire = |key: &str| format!("PEXPIREAT {key} {late}");
    let [a, b, c, d] = ["a", "b", "c", "d"].map(expire);
    let stream = commands(&[
        "SET stored v KEEPTTL",
        "ARSET a 0 x",
        &a,
        "COPY a copied",
        "RENAME a renamed",
        "SET a v KEEPTTL",
        "SET renamed v XX KEEPTTL",
        "ARSET b 0 x",
        &b,
        "PERSIST b",
        "MSETEX 2 b v copied v KEEPTTL",
        "ARSET c 0 x",
        &c,
        "DEL c",
        "SET c v KEEPTTL",
    ]);
    let assert_times = |node: &Server| {
        for (key, ends) in
            [("stored", late), ("renamed", late), ("copied", late), ("a", -1), ("b", -1), ("c", -1)]
        {
            assert_eq!(node.client().ask(&format!("PEXPIRETIME {key}")), Value::Int(ends), "{key}");
        }
    };
    let skipping = || Server::start(Options::shards(2).with(&["--replica-skip-unsupported", "yes"]));
    let (primary, follower) = (Replayed::start(copy.clone(), stream.clone()), skipping());
    primary.followed_by(&follower);
    primary.await_end(&follower);
    assert_times(&follower);
    let (dir, imported) = (tempfile::tempdir().expect("a directory"), node());
    let manifest = b"file base.rdb seq 1 type b\nfile incr.aof seq 1 type i\n".to_vec();
    for (name, bytes) in [("base.rdb", copy), ("incr.aof", stream), ("all.manifest", manifest)] {
        fs::write(dir.path().join(name), bytes).expect("there is room");
    }
    haypile("import", dir.path(), &imported, &["--skip-unsupported"]).expect("the rest is there");
    assert_times(&imported);
    // Only the source knows whether the array has gone with that element.
    let unclear = commands(&["ARSET d 0 x", &d, "ARDEL d 0", "SET d v KEEPTTL"]);
    stopped_at(&Replayed::start(file(14, &[]), unclear), &skipping(), "TTL of a key that was left out");
}

fn file(version: u16, entries: &[&[u8]]) -> Vec<u8> {
    let content = [dump::header(version).as_bytes(), &entries.concat(), b"\xff"].concat();
    [&content[..], &dump::CRC64.checksum(&content).to_le_bytes()].concat()
}

fn payload(version: u16, content: &[&[u8]]) -> Vec<u8> {
    [&content.concat()[..], &dump::footer(content, version)].concat()
}

/// Listpacks as strings: the names `a` and `bb`; the template number 5 with the values `x` and 7.
const NAMES: &[u8] = b"\x0e\x0e\0\0\0\x02\0\x81a\x02\x82bb\x03\xff";
const VALUES: &[u8] = b"\x0e\x0e\0\0\0\x03\0\x05\x01\x81x\x02\x07\x01\xff";
const TEMPLATE: &[u8] = b"\xf2\x05\x02\x01a\x02bb";

fn with_templates() -> Vec<u8> {
    let (slot_info, ends) =
        (b"\xf4\x01\x02\x00", [&b"\xfc"[..], &(today::LATE_MS as u64).to_le_bytes()].concat());
    file(15, &[TEMPLATE, slot_info, &ends, b"\x1e\x06packed", VALUES, b"\x20\x05plain\x05\x01x\xc0\x07"])
}

#[test]
fn hashes_with_templates_become_hashes() {
    let node = node();
    let mut client = node.client();
    import_bytes(&with_templates(), &node, &[]).expect("it is whole");
    assert_eq!(
        [client.ask("PEXPIRETIME packed"), client.ask("TTL plain")],
        [today::LATE_MS as i64, -1].map(Value::Int)
    );
    // HIMPORT is passed on as RESTORE without a checksum.
    let unchecked = [b"\x1f\x01\x02\x01a\x02bb\x01x\x017\x0f\0", &[0; 8][..]].concat();
    for (key, payload) in [("one", payload(15, &[b"\x1d\0", NAMES, VALUES])), ("other", unchecked)] {
        assert_eq!(client.must(&args!["RESTORE", key, "0", payload]), Value::ok());
    }
    for key in ["packed", "plain", "one", "other"] {
        let found = (client.ask(&format!("HLEN {key}")), client.ask(&format!("HMGET {key} a bb")));
        assert_eq!(found, (Value::Int(2), Value::Array(vec![Value::bulk("x"), Value::bulk("7")])), "{key}");
    }
    let too_few = payload(15, &[b"\x1d\x01\x01\x01a", VALUES]);
    assert_eq!(client.must(&args!["RESTORE", "bad", "0", too_few]).error_text(), "ERR Bad data format");
    for entries in [&[b"\x1e\x01k", VALUES][..], &[TEMPLATE, TEMPLATE], &[b"\xf2\x05\x00"]] {
        assert!(import_bytes(&file(15, entries), &node, &[]).expect_err("it is wrong").contains("malformed"));
    }
}

#[test]
fn what_is_not_understood_is_refused_by_name() {
    let node = node();
    let mut client = node.client();
    // Metadata of a class `ABCD`, which its module does or does not allow to be dropped.
    let metadata = |flags: u8| [0xf3, 1, flags, 0x83, 0x10, 0, 2, 5, 0];
    for (bytes, expected) in [
        (file(13, &[&metadata(0), b"\0\x01k\x01v"]), "data of module ABCD"),
        (file(80, &[b"\xf3\x01x"]), "importing slots"),
        (file(80, &[b"\x18\x01k\0"]), "key \"k\" is of type 24"),
        (file(15, &[b"\x21\x01k\0"]), "key \"k\" is of type 33"),
        (file(16, &[]), "0016"),
        (file(81, &[]), "081"),
    ] {
        let refused = import_bytes(&bytes, &node, &[]).expect_err(expected);
        assert!(refused.contains(expected), "{refused}");
    }
    import_bytes(&file(13, &[&metadata(1), b"\0\x01a\x01v"]), &node, &[]).expect("Redis loads it");
    import_bytes(&file(13, &[&metadata(0), b"\0\x01b\x01v"]), &node, &["--skip-unsupported"])
        .expect("it may go");
    let mut restore = |payload: Vec<u8>| client.must(&args!["RESTORE", "c", "0", payload]).error_text();
    assert_eq!(restore(payload(14, &[&metadata(0), b"\0\x01v"])), "ERR Bad data format");
    assert!(restore(payload(14, &[b"\x1c\x01\0\0\x03\x01x"])).ends_with("does not support type array"));
    assert!(restore(payload(79, &[b"\0\x01v"])).contains("version or checksum"));
    assert_eq!(restore(payload(14, &[&metadata(1), b"\0\x01v"])), "");
    assert_eq!(client.ask("EXISTS a b c"), Value::Int(3));
}

#[test]
fn an_export_has_the_times_of_fields_for_those_that_know_them() {
    let (source, dir) = (node(), tempfile::tempdir().expect("a directory"));
    run_known(&mut source.client(), today::values(600, 10));
    let (path, copy) = (dir.path().join("dump.rdb"), node());
    let said = haypile("export", &path, &source, &[]).expect("it is written");
    assert!(
        said.contains("--for") && fs::read(&path).expect("it is there").starts_with(b"REDIS0010"),
        "{said}"
    );
    for (reader, header) in
        [("redis-7.4", "REDIS0012"), ("valkey-9", "VALKEY080"), ("redis-8.8", "REDIS0014")]
    {
        let said = haypile("export", &path, &source, &["--for", reader]).expect("it is written");
        assert!(
            !said.contains("--for") && fs::read(&path).expect("it is there").starts_with(header.as_bytes())
        );
        copy.client().ask("FLUSHALL");
        haypile("import", &path, &copy, &[]).expect("it is whole");
        let [mut expected, mut found] = [&source, &copy].map(|node| keys(node, Detail::All));
        if reader != "redis-8.8" {
            [&mut expected, &mut found].into_iter().for_each(|all| drop(all.remove("0 jobs:large")));
        }
        assert_same(&expected, &found);
    }
}

#[test]
fn a_replica_gets_the_times_of_fields_in_its_own_form() {
    let node = node();
    run_known(&mut node.client(), today::values(600, 10));
    let knowing = |known: &'static [&str]| {
        let port = pretended(move |words| match known.contains(&&*words[0]) {
            true => Some("-ERR wrong number of arguments\r\n".into()),
            false => Some("-ERR unknown command\r\n".into()),
        });
        format!("listening-port {port}")
    };
    for (greeting, header, kind) in [
        (knowing(&[]), "REDIS0009", 4),
        ("version 8.1.0".into(), "REDIS0010", 4),
        (knowing(&["HPEXPIREAT"]), "REDIS0012", 24),
        ("capa rdb-channel-repl".into(), "REDIS0012", 24),
        (knowing(&["HPEXPIREAT", "XNACK"]), "REDIS0014", 24),
        ("version 9.1.0".into(), "VALKEY080", 22),
    ] {
        let mut replica = node.client();
        assert_eq!(replica.ask(&format!("REPLCONF {greeting}")), Value::ok());
        let mut link = std::io::BufReader::new(replica.tcp().try_clone().expect("a socket can be shared"));
        replica.write_raw(b"SYNC\r\n").expect("it is connected");
        let mut bytes = Vec::new();
        let mut receive_until = |end: &[u8]| {
            while !bytes.windows(end.len()).any(|window| window == end) {
                let more = std::io::BufRead::fill_buf(&mut link).expect("more comes").to_vec();
                assert!(!more.is_empty(), "{greeting}: the connection has ended");
                std::io::BufRead::consume(&mut link, more.len());
                bytes.extend(more);
            }
        };
        receive_until(header.as_bytes());
        let lines =
            ["HPEXPIREAT fields:large 4102444809999 FIELDS 1 f1", "HINCRBY fields:small a 1", "SET the end"];
        run_known(&mut node.client(), lines.map(String::from));
        // Keys of different shards may overtake each other.
        [&b"$3\r\nend\r\n"[..], b"$2\r\nf1\r\n", b"ABSTTL"].into_iter().for_each(&mut receive_until);
        let has = |part: &[u8]| bytes.windows(part.len()).any(|window| window == part);
        assert!(has(&[&[kind][..], b"\x0cfields:large"].concat()), "{greeting}");
        assert_eq!(
            has(b"HPEXPIREAT\r\n$12\r\nfields:large\r\n$13\r\n4102444809999"),
            kind != 4,
            "{greeting}"
        );
        let version = [6_u16, 12, 80][[4, 24, 22].iter().position(|of| *of == kind).expect("a type")];
        let footer =
            bytes.windows(12).position(|window| window == b"\r\n$7\r\nREPLAC").expect("a RESTORE") - 10;
        assert_eq!(bytes[footer..footer + 2], version.to_le_bytes(), "{greeting}");
        node.client().ask("HPERSIST fields:large FIELDS 1 f1");
    }
}

fn real(options: &Options) -> Server {
    Server::start(options.clone().with(&["--enable-debug-command", "yes", "--repl-diskless-sync-delay", "0"]))
}

fn rewrite_append_only_file(server: &Server) {
    assert_eq!(server.client().ask("BGREWRITEAOF").error_text(), "");
    until(server, "it is rewritten", |client| {
        client.info("aof_rewrite_in_progress") + client.info("aof_rewrite_scheduled") == 0
    });
}

/// Records the files of a server that has run `before`, rewritten its append-only file, and run `after`.
fn record(name: &str, options: &Options, before: Vec<String>, after: impl FnOnce(&mut Client)) {
    let server = real(options);
    let mut client = server.client();
    run_known(&mut client, before);
    client.must(&args!["FUNCTION", "LOAD", LIBRARY]);
    rewrite_append_only_file(&server);
    after(&mut client);
    // Fields with a short life end.
    sleep(Duration::from_secs(2));
    assert_eq!(client.ask("SAVE"), Value::ok());
    let (from, to) = (server.data_dir(), recorded(name));
    fs::create_dir_all(&to).expect("it can be written");
    for file in [BASE, ADDED, "appendonly.aof.manifest"] {
        fs::copy(from.join("appendonlydir").join(file), to.join(file)).expect("it was written");
    }
    fs::copy(from.join("dump.rdb"), to.join("dump.rdb")).expect("it was saved");
    if name != UNSUPPORTED {
        let functions = client.ask("FUNCTION DUMP");
        fs::write(to.join("functions.dump"), functions.bytes().expect("a payload")).expect("there is room");
    }
    let lines =
        keys(&server, Detail::All).into_iter().map(|(key, parts)| format!("{key}\t{}\n", parts.join("\t")));
    fs::write(to.join("keys.txt"), lines.collect::<String>()).expect("there is room");
}

#[test]
#[ignore = "needs Redis 8 and Valkey 9, and does nothing without UPDATE_EXPECT=1"]
fn record_the_real_servers() {
    if std::env::var_os("UPDATE_EXPECT").is_none() {
        return haypile_tests::left_out("UPDATE_EXPECT is not set");
    }
    let (redis, valkey) =
        (Options::redis_8().expect("it is installed"), Options::valkey_9().expect("it is installed"));
    for (name, options) in [(REDIS, &redis), (VALKEY, &valkey)] {
        record(name, options, today::values(12, 70), |client| {
            run_known(client, (0..5 * KINDS).map(today::write_new))
        });
    }
    let lines = |text: &str| text.split(", ").map(String::from).collect::<Vec<_>>();
    let before = "ARSET old:array 0 a 12 1.5 a-longer-string-than-usual, ARINSERT old:array x, ARSET old:array 99999 z, \
                  PEXPIREAT old:array 4102444800000, VADD old:vectors VALUES 2 1 2 e, SET kept 1, SET renamed 1, \
                  SET restored 1, SELECT 3, SET copied 1, SELECT 0";
    record(UNSUPPORTED, &redis, lines(before), |client| {
        let after = "INCR count, MULTI, INCR count, ARSET new:array 0 a, EXEC, ARINSERT old:array y, \
                     VADD new:vectors VALUES 2 1 2 e, RENAME old:vectors renamed, COPY old:array copied DB 3 REPLACE, \
                     COPY old:array overwritten, SET overwritten string XX, COPY old:array also, MSETEX 1 also xx XX, \
                     SET from 1, RENAME from to, COPY to there DB 3 REPLACE, INCR count";
        run_known(client, lines(after));
        let array = client.ask("DUMP new:array");
        client.must(&args!["RESTORE", "restored", "0", array.bytes().expect("a payload"), "REPLACE"]);
    });
}

/// Waits until keys and fields with a short life have ended, and the replica has that.
fn catch_up(primary: &Server) {
    sleep(Duration::from_secs(3));
    until(primary, "the replica has everything", |client| {
        client.ask("SET last 1");
        client.ask("WAIT 1 1000") == Value::Int(1)
    });
}

fn follow(replica: &Server, primary: &Server) {
    assert_eq!(replica.client().ask(&format!("REPLICAOF 127.0.0.1 {}", primary.port())), Value::ok());
    until(replica, "it follows", |client| replication(client).contains("master_link_status:up"));
    sleep(Duration::from_secs(5));
}

/// `reader`: what `haypile export` calls the server.
fn moves_in_and_back(options: &Options, reader: &str) {
    let (old, new) = (real(options), node());
    let is_long = |command: &Vec<Vec<u8>>| command.iter().map(Vec::len).sum::<usize>() > 150_000;
    run_all(
        &mut old.client(),
        &values(30).into_iter().filter(|command| !is_long(command)).collect::<Vec<_>>(),
    );
    // More than comes in one piece.
    run_known(&mut old.client(), today::values(550, 8_000));
    let writes = Writes::start(&old, 0);
    rewrite_append_only_file(&old);
    follow(&new, &old);
    let next = writes.end();
    catch_up(&old);
    assert_eq!(new.client().info("redis_stream_errors"), 0, "{}", new.log_tail());
    assert_eq!(old.client().info("sync_full"), 1);
    let expected = keys(&old, Detail::Travelling);
    assert!(assert_same(&expected, &keys(&new, Detail::Travelling)) > 400);

    assert_eq!(old.client().ask("SAVE"), Value::ok());
    for (file, detail) in
        [(old.data_dir().join("dump.rdb"), Detail::All), (old.data_dir(), Detail::Travelling)]
    {
        let imported = node();
        haypile("import", &file, &imported, &[]).expect("it is whole");
        assert_same(&keys(&old, detail), &keys(&imported, detail));
    }

    assert_eq!(new.client().ask("REPLICAOF NO ONE"), Value::ok());
    // Valkey has no pending entries without a consumer.
    let writes = Writes::without(&new, next, if reader == "valkey-9" { &["XNACK"] } else { &[] });
    follow(&old, &new);
    let last = writes.end() / KINDS - 1;
    catch_up(&new);
    let expected = keys(&new, Detail::Travelling);
    assert_same(&expected, &keys(&old, Detail::Travelling));
    assert_eq!(old.client().info("unexpected_error_replies"), 0, "{}", old.log_tail());
    if reader == "redis-8.8" {
        let retry = format!("XADD once:stream IDMP p{} i{} * n again", last % 3, last);
        assert_eq!(old.client().ask("REPLICAOF NO ONE"), Value::ok());
        assert_eq!(old.client().ask(&retry), new.client().ask(&retry), "both know the entry");
    }

    let mut loaded = Server::prepare(options.clone().with(&["--appendonly", "no"]));
    fs::create_dir_all(loaded.data_dir()).expect("it can be made");
    haypile("export", &loaded.data_dir().join("dump.rdb"), &new, &["--for", reader]).expect("it is written");
    loaded.restart();
    assert_same(&expected, &keys(&loaded, Detail::Travelling));
}

#[test]
fn a_redis_whose_port_leads_to_this_node_gets_a_copy_that_it_reads() {
    let node = node();
    node.client().ask("SET key value");
    let redis = real(&Options::redis().with(&["--replica-announce-port", &node.port().to_string()]));
    follow(&redis, &node);
    assert_eq!(redis.client().ask("GET key"), Value::bulk("value"));
}

#[test]
fn a_redis_gets_no_idempotent_id_of_an_entry_that_is_gone() {
    let Some(options) = Options::redis_8() else { return };
    let (node, redis) = (node(), real(&options));
    follow(&redis, &node);
    node.client().ask("XADD stream IDMP producer id MAXLEN 0 * field value");
    catch_up(&node);
    assert_eq!(redis.client().ask("EXISTS stream"), Value::Int(1));
    assert_eq!(redis.client().info("unexpected_error_replies"), 0);
}

#[test]
fn limits_of_idempotent_ids_that_redis_would_not_load_are_refused() {
    let node = node();
    let restore = |duration: &[u8]| {
        // An empty stream without groups, then duration, size, and no producers.
        let stream = payload(14, &[&[27], &[0; 10], duration, &[1, 0, 0, 0]]);
        node.client().must(&args!["RESTORE", "stream", "0", stream, "REPLACE"])
    };
    assert_eq!(restore(&[0x80, 0, 1, 0x51, 0x80]), Value::ok());
    assert_eq!(restore(&[0x80, 0, 1, 0x51, 0x81]).error_text(), "ERR Bad data format");
}

#[test]
#[ignore = "make test-long"]
fn redis_8_is_imported_followed_taken_over_and_follows_back() {
    let Some(options) = Options::redis_8() else { return };
    moves_in_and_back(&options, "redis-8.8");
}

#[test]
#[ignore = "make test-long"]
fn valkey_9_is_imported_followed_taken_over_and_follows_back() {
    let Some(options) = Options::valkey_9() else { return };
    moves_in_and_back(&options, "valkey-9");
}
