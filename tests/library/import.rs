//! Tests of `haypile import`: files of redis-server, and directories as Pika writes them.

mod clustered;
mod following;
mod master;

use haypile_tests::harness::{Options, Server, Value, haypile_binary, installed};
use haypile_tests::redis_data::{fill, run_all, same, words, write};
use haypile_tests::{args, harness};
use rocksdb::{ColumnFamilyDescriptor, DB};
use std::cmp::Ordering;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// What it says: on success on standard output, else the error.
fn import(from: &Path, arguments: &[&str]) -> Result<String, String> {
    let done = Command::new(haypile_binary()).arg("import").arg(from).args(arguments).output();
    let done = done.expect("it can be run");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if done.status.success() { Ok(text(&done.stdout)) } else { Err(text(&done.stderr)) }
}

fn import_to(node: &Server, from: &Path, arguments: &[&str]) -> Result<String, String> {
    import(from, &[&["-p", &node.port().to_string()], arguments].concat())
}

fn redis(arguments: &[&str]) -> Option<Server> {
    if !installed("redis-server") {
        return None;
    }
    Some(Server::start(Options::redis().with(&["--enable-debug-command", "yes"]).with(arguments)))
}

#[test]
fn the_files_of_a_redis_have_all_of_its_keys() {
    let Some(mut redis) = redis(&[]) else { return };
    fill(&redis, 200);
    let mut client = redis.client();
    assert_eq!(client.ask("BGREWRITEAOF").error_text(), "");
    while client.info("aof_rewrite_in_progress") + client.info("aof_rewrite_scheduled") > 0 {
        sleep(Duration::from_millis(20));
    }
    let later: Vec<_> = (0..2_000).flat_map(write).map(|line| words(&line)).collect();
    // Some are errors because their key or group does not exist.
    let _some_errors = client.must_all(&later);
    sleep(Duration::from_millis(2_500));
    assert_eq!(client.ask("SAVE"), Value::ok());
    // Into a running node.
    let node = Server::start(Options::shards(2));
    node.client().ask("SET large:1 old");
    import_to(&node, &redis.data_dir().join("dump.rdb"), &[]).expect("it is whole");
    assert!(same(&redis, &node) > 2_000);
    // Into a directory, from the files that are written all the time.
    let mut other = Server::start(Options::shards(2));
    other.terminate();
    let files = redis.data_dir();
    import(&files, &["--data-dir", other.data_dir().to_str().expect("a plain name")])
        .expect("they are whole");
    other.restart();
    assert!(same(&redis, &other) > 2_000);
    redis.terminate();
}

#[test]
fn commands_alone_are_enough_and_a_cut_one_at_the_end_is_left_out() {
    let Some(mut redis) = redis(&["--aof-use-rdb-preamble", "no", "--aof-timestamp-enabled", "yes"]) else {
        return;
    };
    run_all(
        &mut redis.client(),
        &(0..500).map(|n| words(&format!("RPUSH list:{} {n}", n % 7))).collect::<Vec<_>>(),
    );
    redis.client().ask("SELECT 5");
    redis.terminate();
    let files = redis.data_dir().join("appendonlydir");
    let log = fs::read_dir(&files).expect("it is there").map(|file| file.expect("it is there").path());
    let log =
        log.into_iter().find(|path| path.to_string_lossy().ends_with("incr.aof")).expect("it was written");
    let mut text = fs::read(&log).expect("it can be read");
    text.extend_from_slice(b"*2\r\n$3\r\nSET\r\n$1");
    let node = Server::start(Options::shards(1));
    let cut = tempfile::NamedTempFile::new().expect("a file");
    fs::write(cut.path(), &text).expect("there is room");
    let said = import_to(&node, cut.path(), &[]).expect("a Redis would load it");
    assert!(said.contains("500 commands") && said.contains("last 15 bytes"), "{said}");
    redis.restart();
    assert_eq!(same(&redis, &node), 7);
}

#[test]
fn damaged_files_and_data_of_modules_are_refused_by_name() {
    let node = Server::start(Options::shards(1));
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("dump.rdb");
    let give = |bytes: &[u8], arguments: &[&str]| {
        fs::write(&file, bytes).expect("there is room");
        import_to(&node, &file, arguments)
    };
    // Key `m` is of a module: a number, a string, the end. Key `k` is a string. No checksum.
    let id = [&[0x81][..], &[0x12; 8]].concat();
    let module = [&[7, 1, b'm'][..], &id, &[2, 5, 5, 3, b'a', b'b', b'c', 0]].concat();
    let end = [&[0, 1, b'k', 1, b'v', 255][..], &[0; 8]].concat();
    let whole = [b"REDIS0009", &module[..], &end].concat();
    let refused = give(&whole, &[]).expect_err("nobody can read it");
    assert!(refused.contains("\"m\"") && refused.contains("module"), "{refused}");
    assert!(give(&whole, &["--skip-modules"]).expect("the rest is there").contains("1 keys"));
    assert_eq!(node.client().ask("GET k"), Value::bulk("v"));
    let cut = give(&whole[..whole.len() - 3], &["--skip-modules"]).expect_err("it is cut");
    assert!(cut.contains("too early"), "{cut}");
    assert!(give(b"REDIS0099", &[]).expect_err("it is too new").contains("0099"));
    assert!(give(b"GET k\n*9\r\nx", &[]).is_err());
    for none in [&b""[..], b"REDI", b"something else"] {
        assert!(give(none, &[]).expect_err("it is no such file").contains("neither"));
    }
    assert!(
        import_to(&node, dir.path(), &[]).expect_err("it is no directory of a Redis").contains("manifest")
    );
}

/// An RDB file with these entries and no checksum.
fn rdb(entries: &[&[u8]]) -> Vec<u8> {
    [b"REDIS0009", &entries.concat()[..], &[255], &[0; 8]].concat()
}

/// What stands before a key that ends then, milliseconds since the epoch.
fn ends(at_ms: u64) -> Vec<u8> {
    [&[252][..], &at_ms.to_le_bytes()].concat()
}

#[test]
fn a_large_collection_that_has_expired_does_not_come_back() {
    let node = Server::start(Options::shards(1));
    let file = tempfile::NamedTempFile::new().expect("a file");
    // 5,000 items of 1,000 bytes: more than comes at once.
    let item = [&[0x43, 0xe8][..], &[b'x'; 1000]].concat();
    let list = [&[1, 1, b'l', 0x53, 0x88][..], &item.repeat(5000)].concat();
    let give = |ends_ms: u64| {
        fs::write(file.path(), rdb(&[&ends(ends_ms), &list, &[0, 1, b'k', 1, b'v']])).expect("there is room");
        import_to(&node, file.path(), &[]).expect("it is whole")
    };
    assert!(give(5).contains(": 1 keys"), "what has expired is not counted");
    has(&node, &[("EXISTS l", Value::Int(0)), ("GET k", Value::bulk("v")), ("TTL k", Value::Int(-1))]);
    let later_ms = (now_s() + 1000) * 1000;
    give(later_ms);
    has(&node, &[("LLEN l", Value::Int(5000)), ("PEXPIRETIME l", Value::Int(later_ms as i64))]);
}

fn command(line: &str) -> Vec<u8> {
    let words = words(line);
    let word = |word: &Vec<u8>| [format!("${}\r\n", word.len()).as_bytes(), word, b"\r\n"].concat();
    [format!("*{}\r\n", words.len()).into_bytes(), words.iter().flat_map(word).collect()].concat()
}

#[test]
fn nothing_expires_while_an_append_only_file_is_imported() {
    let (past, later) = ((now_s() - 1000) * 1000, (now_s() + 1000) * 1000);
    // An RDB file stands before the commands, and says so. Its keys `s` and `l` have expired.
    let says_so = b"\xfa\x0caof-preamble\x011";
    let in_front = rdb(&[says_so, &ends(past), b"\0\x01s\x01v", &ends(past), b"\x01\x01l\x02\x01a\x01b"]);
    let commands = [
        format!("PEXPIREAT s {later}"),
        "RPUSH l c".into(),
        "PERSIST l".into(),
        format!("SET renewed v PXAT {past}"),
        format!("PEXPIREAT renewed {later}"),
        "INCR over".into(),
        format!("PEXPIREAT over {past}"),
        "INCR over".into(),
        // So Redis 4 logs scripts.
        "EVAL redis.call('setex',KEYS[1],1000,redis.call('pttl',KEYS[2])) 2 script over".into(),
    ];
    let file = tempfile::NamedTempFile::new().expect("a file");
    let commands: Vec<u8> = commands.iter().flat_map(|line| command(line)).collect();
    fs::write(file.path(), [in_front, commands].concat()).expect("there is room");
    let node = Server::start(Options::shards(2));
    import_to(&node, file.path(), &[]).expect("it is whole");
    let ends = Value::Int(later as i64);
    has(
        &node,
        &[
            ("PEXPIRETIME s", ends.clone()),
            ("LRANGE l 0 -1", list(&["a", "b", "c"])),
            ("PEXPIRETIME renewed", ends),
            ("EXISTS over", Value::Int(0)),
            ("GET script", Value::bulk("0")),
        ],
    );
    let left = node.client().ask("TTL script").int().expect("a number");
    assert!((900..=1000).contains(&left), "{left}");
    // What has expired is deleted again.
    let until = Instant::now() + Duration::from_secs(30);
    while node.client().info("expired_keys") == 0 {
        assert!(Instant::now() < until, "{:?}", node.client().ask("KEYS *"));
        sleep(Duration::from_millis(20));
    }
}

#[test]
fn commands_of_a_file_find_what_they_found_at_its_redis() {
    // A hash with the field `f`, which has expired, as Redis 7.4 writes it.
    let hash = [b"\x18\x01h", &((now_s() - 1000) * 1000).to_le_bytes()[..], b"\x01\x01\x01f\x01v"].concat();
    let commands = [
        "HPERSIST h FIELDS 1 f",
        "SADD from b c a",
        "EVAL redis.call('smove','from','to',redis.call('smembers','from')[1]) 2 from to",
        "XADD s MAXLEN = 1 LIMIT 100 1-1 f v",
    ];
    let file = tempfile::NamedTempFile::new().expect("a file");
    let in_front = rdb(&[b"\xfa\x0caof-preamble\x011", &hash]);
    fs::write(file.path(), [in_front, commands.map(command).concat()].concat()).expect("there is room");
    let node = Server::start(Options::shards(2));
    import_to(&node, file.path(), &[]).expect("it is whole");
    has(&node, &[("HGET h f", Value::bulk("v")), ("SPOP to", Value::bulk("a")), ("XLEN s", Value::Int(1))]);
    let refused = node.client().ask("XTRIM s MAXLEN = 1 LIMIT 100").error_text();
    assert!(refused.contains("without the special ~ option"), "{refused}");
}

#[test]
fn keys_of_a_database_that_the_node_lacks_get_into_no_other() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(file.path(), rdb(&[b"\0\x01a\x010", b"\xfe\x05\0\x01a\x015\0\x01b\x015"]))
        .expect("there is room");
    let node = Server::start(Options::shards(1).with(&["--databases", "4"]));
    let refused = import_to(&node, file.path(), &[]).expect_err("there is no database 5");
    assert!(refused.contains("SELECT 5"), "{refused}");
    has(&node, &[("GET a", Value::bulk("0")), ("EXISTS b", Value::Int(0))]);
}

#[test]
fn commands_are_not_added_to_what_an_earlier_import_has_left() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(file.path(), command("INCR n")).expect("there is room");
    let node = Server::start(Options::shards(1));
    import_to(&node, file.path(), &[]).expect("it has no keys");
    let refused = import_to(&node, file.path(), &[]).expect_err("it has one");
    assert!(refused.contains("has keys"), "{refused}");
    has(&node, &[("GET n", Value::bulk("1")), ("FLUSHALL", Value::ok())]);
    import_to(&node, file.path(), &[]).expect("it has none again");
    // Keys come again as often as you like. What follows them must have been announced.
    fs::write(file.path(), rdb(&[b"\0\x01k\x01v"])).expect("there is room");
    import_to(&node, file.path(), &[]).expect("these are keys");
    fs::write(file.path(), [rdb(&[]), command("INCR n")].concat()).expect("there is room");
    assert!(import_to(&node, file.path(), &[]).is_err());
    has(&node, &[("GET n", Value::bulk("1")), ("GET k", Value::bulk("v"))]);
}

#[test]
fn a_transaction_without_its_end_is_left_out_and_told_of() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    let rest = ["MULTI", "INCR n", "INCR n"].map(command).concat();
    fs::write(file.path(), [command("INCR n"), rest.clone()].concat()).expect("there is room");
    let node = Server::start(Options::shards(1));
    let said = import_to(&node, file.path(), &[]).expect("a Redis would load it");
    assert!(said.contains("1 commands") && said.contains(&format!("last {} bytes", rest.len())), "{said}");
    has(&node, &[("GET n", Value::bulk("1"))]);
}

/// A column family: its name, and the order of its keys.
type Family = (&'static str, Option<(&'static str, fn(&[u8], &[u8]) -> Ordering)>);

fn make(dir: &Path, families: &[Family], pairs: &[(&str, Vec<u8>, Vec<u8>)]) {
    let families = families.iter().map(|(name, order)| {
        let mut options = rocksdb::Options::default();
        options.set_compression_type(rocksdb::DBCompressionType::Snappy);
        if let Some((name, order)) = *order {
            options.set_comparator(name, Box::new(order));
        }
        ColumnFamilyDescriptor::new(*name, options)
    });
    let mut options = rocksdb::Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    fs::create_dir_all(dir).expect("there is room");
    let db = DB::open_cf_descriptors(&options, dir, families).expect("it can be made");
    for (at, (family, key, value)) in pairs.iter().enumerate() {
        let family = db.cf_handle(family).expect("it was made");
        db.put_cf(family, key, value).expect("there is room");
        if at < pairs.len() / 2 {
            db.flush_cf(family).expect("there is room");
        }
    }
    // It is not closed in order: some of it is only in RocksDB's log.
}

fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("it is later than 1970").as_secs()
}

/// Orders the elements of lists by what ends `behind` bytes before their end, as a number.
fn by_last_number(a: &[u8], b: &[u8], behind: usize) -> Ordering {
    let parts = |key: &[u8]| {
        let at = key.len() - behind - 8;
        (key[..at].to_vec(), u64::from_le_bytes(key[at..at + 8].try_into().expect("eight bytes")))
    };
    parts(a).cmp(&parts(b))
}

#[track_caller]
fn has(node: &Server, expected: &[(&str, Value)]) {
    let mut client = node.client();
    for (line, reply) in expected {
        assert_eq!(client.ask(line), *reply, "{line}");
    }
}

fn list(items: &[&str]) -> Value {
    Value::Array(items.iter().map(Value::bulk).collect())
}

/// Numbers in order, so that their bytes are in another one: 255 comes before 256.
const INDEXES: [u64; 3] = [254, 255, 256];

/// What Pika has under the name of a stream with entries 5-256 and 6-1, from which 7-0 was deleted. The version follows.
fn stream_meta() -> Vec<u8> {
    let ids = [5_u64, 256, 6, 1, 7, 0].map(u64::to_le_bytes).concat();
    [&[0; 4][..], &3_u64.to_le_bytes(), &ids, &2_u32.to_le_bytes()].concat()
}

fn stream_id(ms: u64, sequence: u64) -> Vec<u8> {
    [ms.to_be_bytes(), sequence.to_be_bytes()].concat()
}

fn stream_entry(words: &[&str]) -> Vec<u8> {
    words.iter().flat_map(|word| [&(word.len() as u32).to_le_bytes()[..], word.as_bytes()].concat()).collect()
}

fn has_stream(client: &mut harness::Client) {
    let entry = |id: &str, words: &[&str]| Value::Array(vec![Value::bulk(id), list(words)]);
    let entries = vec![entry("5-256", &["a", "1", "b", ""]), entry("6-1", &["c", "3"])];
    assert_eq!(client.ask("XRANGE x - +"), Value::Array(entries));
    let info = client.ask("XINFO STREAM x").items().to_vec();
    let field = |name: &str| {
        info[info.iter().position(|word| *word == Value::bulk(name)).expect("it is there") + 1].clone()
    };
    assert_eq!(field("last-generated-id"), Value::bulk("7-0"));
    assert_eq!(field("max-deleted-entry-id"), Value::bulk("7-0"));
    assert_eq!(field("entries-added"), Value::Int(3));
}

#[test]
fn a_dump_of_pika_3_has_all_types_versions_and_ends() {
    let dir = tempfile::tempdir().expect("a directory");
    let db = dir.path().join("db2");
    let (later, never, gone) = (now_s() as u32 + 1000, 0_u32, 5_u32);
    let string = |value: &[u8], ends: u32| [value, &ends.to_le_bytes()].concat();
    let meta = |count: u32, version: u32, ends: u32| [count, version, ends].map(u32::to_le_bytes).concat();
    let element = |key: &str, version: u32, rest: &[u8]| {
        [&(key.len() as u32).to_le_bytes()[..], key.as_bytes(), &version.to_le_bytes(), rest].concat()
    };
    let put = |family, key: &str, value| (family, key.as_bytes().to_vec(), value);
    // So long that it is compressed.
    let long = "value".repeat(2_000);
    let strings = [
        ("s", string(long.as_bytes(), never)),
        ("t", string(b"1", later)),
        ("old", string(b"x", gone)),
        ("wrapped", string(b"x", 0xa500_0000)),
    ];
    make(&db.join("strings"), &[("default", None)], &strings.map(|(key, value)| put("default", key, value)));
    let plain: &[Family] = &[("default", None), ("data_cf", None)];
    make(
        &db.join("hashes"),
        plain,
        &[
            put("default", "h", meta(2, 9, later)),
            put("default", "empty", meta(0, 9, never)),
            ("data_cf", element("h", 9, b"a"), b"1".to_vec()),
            ("data_cf", element("h", 9, b"b"), b"2".to_vec()),
            ("data_cf", element("h", 8, b"c"), b"of an earlier version".to_vec()),
        ],
    );
    make(
        &db.join("sets"),
        &[("default", None), ("member_cf", None)],
        &[put("default", "e", meta(1, 3, never)), ("member_cf", element("e", 3, b"m"), vec![])],
    );
    let score = |score: f64| score.to_le_bytes().to_vec();
    make(
        &db.join("zsets"),
        &[("default", None), ("data_cf", None), ("score_cf", None)],
        &[
            put("default", "z", meta(2, 3, never)),
            ("data_cf", element("z", 3, b"m"), score(-1e-7)),
            ("data_cf", element("z", 3, b"n"), score(2.5)),
        ],
    );
    let by_index: fn(&[u8], &[u8]) -> Ordering = |a, b| by_last_number(a, b, 0);
    let indexed =
        INDEXES.map(|at| ("data_cf", element("l", 3, &at.to_le_bytes()), at.to_string().into_bytes()));
    let list_meta = [&3_u64.to_le_bytes()[..], &3_u32.to_le_bytes(), &never.to_le_bytes(), &[0; 16]].concat();
    make(
        &db.join("lists"),
        &[("default", None), ("data_cf", Some(("blackwidow.ListsDataKeyComparator", by_index)))],
        &[&[put("default", "l", list_meta)][..], &indexed].concat(),
    );
    make(
        &db.join("streams"),
        plain,
        &[
            put("default", "x", [stream_meta(), 4_u32.to_le_bytes().to_vec()].concat()),
            ("data_cf", element("x", 4, &stream_id(5, 256)), stream_entry(&["a", "1", "b", ""])),
            ("data_cf", element("x", 4, &stream_id(6, 1)), stream_entry(&["c", "3"])),
            ("data_cf", element("x", 5, &stream_id(6, 2)), stream_entry(&["of", "another version"])),
        ],
    );
    let node = Server::start(Options::shards(2));
    assert!(import_to(&node, dir.path(), &[]).expect("it is whole").contains("7 keys"));
    let mut client = node.client();
    client.ask("SELECT 2");
    assert_eq!(client.ask("DBSIZE"), Value::Int(7));
    has_stream(&mut client);
    assert_eq!(client.ask("HGET h a"), Value::bulk("1"));
    assert_eq!(client.ask("HLEN h"), Value::Int(2));
    assert_eq!(client.ask("EXPIRETIME h"), Value::Int(i64::from(later)));
    assert_eq!(client.ask("EXPIRETIME t"), Value::Int(i64::from(later)));
    assert_eq!(client.ask("GET s"), Value::Bulk(long.into_bytes()));
    assert_eq!(client.ask("SMEMBERS e"), list(&["m"]));
    assert_eq!(client.ask("LRANGE l 0 -1"), list(&["254", "255", "256"]));
    assert_eq!(
        client.ask("ZSCORE z m").bytes().and_then(|score| str::from_utf8(score).ok()?.parse().ok()),
        Some(-1e-7)
    );
    // A key of two types.
    make(
        &db.join("hashes"),
        plain,
        &[put("default", "s", meta(1, 3, never)), ("data_cf", element("s", 3, b"a"), b"1".to_vec())],
    );
    assert!(import_to(&node, dir.path(), &[]).expect_err("it is two").contains("\"s\" has several types"));
    assert!(
        import_to(&node, dir.path(), &["--first-type"])
            .expect("the string counts")
            .contains("1 were left out")
    );
    // A write in the middle of a log is damaged.
    let many: Vec<_> = (0..4_000).map(|n| put("default", &format!("s{n}"), string(b"v", never))).collect();
    make(&db.join("strings"), &[("default", None)], &many);
    let files = fs::read_dir(db.join("strings")).expect("it is there").flatten().map(|file| file.path());
    let log = files.filter(|path| path.extension().is_some_and(|of| of == "log")).max().expect("it has one");
    let mut bytes = fs::read(&log).expect("it can be read");
    bytes[30] ^= 1;
    fs::write(&log, bytes).expect("it can be written");
    let refused = import_to(&node, dir.path(), &["--first-type"]).expect_err("writes are missing");
    assert!(refused.contains("Corruption"), "{refused}");
    // A part of it is missing.
    fs::rename(db.join("zsets"), dir.path().join("elsewhere")).expect("it is there");
    let refused = import_to(&node, dir.path(), &["--first-type"]).expect_err("it is not whole");
    assert!(refused.contains("db2 is not whole: it lacks zsets"), "{refused}");
}

#[test]
fn a_dump_of_pika_4_has_all_types_versions_and_ends() {
    const IS_MS: u64 = 1 << 63;
    let dir = tempfile::tempdir().expect("a directory");
    let later = (now_s() + 1000) * 1000 + 7;
    let escaped = |key: &[u8]| {
        let bytes = key.iter().flat_map(|byte| if *byte == 0 { vec![0, 1] } else { vec![*byte] });
        [&[0; 8][..], &bytes.collect::<Vec<_>>(), &[0, 0]].concat()
    };
    let name = |key: &[u8]| [&escaped(key)[..], &[0; 16]].concat();
    let under = |kind: u8, value: &[u8], ends: u64| {
        [&[kind][..], value, &[0; 24], &(if ends > 0 { ends | IS_MS } else { 0 }).to_le_bytes()].concat()
    };
    let meta = |count: u32| [&count.to_le_bytes()[..], &5_u64.to_le_bytes()].concat();
    let element =
        |key: &[u8], rest: &[u8]| [&escaped(key)[..], &5_u64.to_le_bytes(), rest, &[0; 16]].concat();
    let value = |value: &[u8]| [value, &[0; 24]].concat();
    let list_meta = [&3_u64.to_le_bytes()[..], &5_u64.to_le_bytes(), &[0; 16]].concat();
    let by_index: fn(&[u8], &[u8]) -> Ordering = |a, b| by_last_number(a, b, 16);
    let families: &[Family] = &[
        ("default", None),
        ("hash_data_cf", None),
        ("set_data_cf", None),
        ("list_data_cf", Some(("floyd.ListsDataKeyComparator", by_index))),
        ("zset_data_cf", None),
        ("zset_score_cf", None),
        ("stream_data_cf", None),
    ];
    let mut pairs = vec![
        ("default", name(b"s"), under(0, b"value", later)),
        ("default", name(b"old"), under(0, b"value", 5)),
        ("default", name(b"a\0b"), under(0, b"nul", 0)),
        ("default", name(b"h"), under(1, &meta(1), 0)),
        ("hash_data_cf", element(b"h", b"a"), value(b"1")),
        ("default", name(b"e"), under(2, &meta(1), 0)),
        ("set_data_cf", element(b"e", b"m"), value(b"")),
        ("default", name(b"l"), under(3, &list_meta, 0)),
        ("default", name(b"z"), under(4, &meta(1), later)),
        ("zset_data_cf", element(b"z", b"m"), value(&2.5_f64.to_le_bytes())),
        // Neither under its name nor behind its entries stands a time.
        ("default", name(b"x"), [&[5][..], &stream_meta(), &5_u64.to_le_bytes()].concat()),
        ("stream_data_cf", element(b"x", &stream_id(5, 256)), stream_entry(&["a", "1", "b", ""])),
        ("stream_data_cf", element(b"x", &stream_id(6, 1)), stream_entry(&["c", "3"])),
    ];
    pairs.extend(
        INDEXES
            .map(|at| ("list_data_cf", element(b"l", &at.to_le_bytes()), value(at.to_string().as_bytes()))),
    );
    make(&dir.path().join("db0/1"), families, &pairs);
    make(&dir.path().join("db0/2"), families, &[]);
    let node = Server::start(Options::shards(2));
    let refused = || import_to(&node, dir.path(), &[]).expect_err("it is not one whole dump");
    assert!(refused().contains("db0 is not whole: it lacks the files of 0"), "{}", refused());
    make(&dir.path().join("db0/0"), families, &[]);
    for (other, said) in [
        ("dump/20260101/db0", "name one of them"),
        ("dump/old", "name one of them"),
        ("db3_FAILED", "move it away"),
        ("db0/3_bak", "move it away"),
    ] {
        make(&dir.path().join(other).join("0"), families, &[]);
        assert!(refused().contains(said), "{}", refused());
        fs::remove_dir_all(dir.path().join(other)).expect("it is there");
    }
    assert!(import_to(&node, dir.path(), &[]).expect("it is whole").contains("7 keys"));
    has_stream(&mut node.client());
    has(
        &node,
        &[
            ("DBSIZE", Value::Int(7)),
            ("GET s", Value::bulk("value")),
            ("PEXPIRETIME s", Value::Int(later as i64)),
            ("HGETALL h", list(&["a", "1"])),
            ("SMEMBERS e", list(&["m"])),
            ("LRANGE l 0 -1", list(&["254", "255", "256"])),
            ("ZRANGE z 0 -1 WITHSCORES", list(&["m", "2.5"])),
            ("PEXPIRETIME z", Value::Int(later as i64)),
        ],
    );
    assert_eq!(node.client().must(&args!["GET", b"a\0b"]), Value::bulk("nul"));
    fs::remove_file(dir.path().join("db0/2/CURRENT")).expect("it is there");
    let refused = import_to(&node, dir.path(), &[]).expect_err("it is not whole");
    assert!(refused.contains("db0/2 is not whole: it lacks CURRENT"), "{refused}");
}
