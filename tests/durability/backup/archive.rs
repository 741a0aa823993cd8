//! Archives: any moment of a node's life can be restored, however it was ended and moved meanwhile.

use super::*;
use haypile_tests::harness::free_address;
use haypile_tests::harness::prepared;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::time::SystemTime;

pub fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    now.expect("it is after 1970").as_millis() as u64
}

pub fn archiving(shards: u16, archive: &str) -> Options {
    Options::shards(shards).with(&["--archive", archive, "--archive-seconds", "1"])
}

/// Waits until everything that was written before this call is in the archive.
pub fn archived(client: &mut Client) {
    let now_s = now_ms() / 1000;
    eventually("the archive has it", || {
        let error = persistence(client, "archive_last_error");
        assert_eq!(error, "");
        persistence(client, "archive_until").parse::<u64>().expect("a number") > now_s
    });
}

pub fn has_base(client: &mut Client) {
    eventually("there is a base", || persistence(client, "archive_last_base") != "0");
}

pub fn restored_at(archive: &str, moment: &[&str], options: Options) -> Restored {
    let dir = temporary();
    let data = dir.path().join("data");
    succeeds(&[&["restore", archive, text(&data)], moment].concat());
    Restored { server: Server::start_on(&data, options), _dir: dir }
}

/// A moment between two writes, and how many there were before it.
type Quiet = (u64, i64);

/// Counts up, a little later each time, and notes the moments in between.
fn count_up(client: &mut Client, from: i64, until: Instant) -> Vec<Quiet> {
    let mut moments = Vec::new();
    for count in from.. {
        if Instant::now() > until {
            break;
        }
        assert_eq!(client.ask("INCR count").int(), Some(count + 1));
        thread::sleep(Duration::from_millis(3));
        moments.push((now_ms(), count + 1));
        thread::sleep(Duration::from_millis(3));
    }
    moments
}

/// A moment as `--at` takes it.
pub fn shown(time_ms: u64) -> String {
    let time = format!("@{}.{:03}", time_ms / 1000, time_ms % 1000);
    let shown = Command::new("date").args(["-u", "-d", &time, "+%Y-%m-%dT%H:%M:%S.%3NZ"]).output();
    String::from_utf8(shown.expect("date can be run").stdout).expect("it is text").trim_end().to_owned()
}

fn check_count(archive: &str, (time_ms, count): Quiet, clients: usize) {
    let time = shown(time_ms);
    let node = restored_at(archive, &["--at", &time], Options { shards: 0, ..Options::shards(2) });
    assert_eq!(number(&node.server.client().ask("GET count")), count, "at {time}");
    check_moment(&node.server, clients, false);
}

#[test]
fn any_moment_can_be_restored_also_behind_a_crash() {
    const CLIENTS: usize = 3;
    let place = temporary();
    let archive = text(place.path());
    let mut server = Server::start(archiving(3, archive));
    open_accounts(&server);
    has_base(&mut server.client());
    let mut moments = Vec::new();
    for round in 0..2 {
        let stop = AtomicBool::new(false);
        thread::scope(|scope| {
            let _stopping = Stopping(&stop);
            for seed in 1..=CLIENTS {
                let (mut client, stop) = (server.client(), &stop);
                scope.spawn(move || move_money(&mut client, seed, stop));
            }
            let from = moments.last().map_or(0, |(_, count)| *count);
            let until = Instant::now() + Duration::from_secs(4);
            moments.extend(count_up(&mut server.client(), from, until));
        });
        server.client().wait_until_durable();
        if round == 0 {
            server.kill9();
            server.restart();
        }
    }
    archived(&mut server.client());
    let all = moments.len();
    for at in [all / 5, all / 2 - 1, all / 2 + 20, all - 1] {
        check_count(archive, moments[at], CLIENTS);
    }
    // A stop in order sends the rest, also of the last two seconds.
    assert_eq!(server.client().ask("SET last word"), Value::ok());
    let count = number(&server.client().ask("GET count"));
    server.terminate();
    let said = succeeds(&["backup", "verify", archive]);
    assert!(said.contains("can be restored as of"), "{said}");
    let node = restored_at(archive, &[], Options { shards: 0, ..Options::shards(2) });
    let mut client = node.server.client();
    assert_eq!(client.ask("GET last"), Value::bulk("word"));
    assert_eq!(number(&client.ask("GET count")), count);
}

#[test]
fn a_log_that_is_retired_as_fast_as_it_is_written_leaves_no_gap_even_while_the_archive_stalls() {
    let place = temporary();
    let archive = text(place.path());
    let short_log = ["--binlog-segment-bytes", "1MiB", "--binlog-retention-bytes", "0"];
    let under = ["env", "HAYPILE_KNOBS=flush-bytes=200000"].map(String::from).into();
    let server = Server::start(Options { under, ..archiving(1, archive).with(&short_log) });
    let mut client = server.client();
    has_base(&mut client);
    let mut write = |keys| {
        for key in keys {
            assert_eq!(client.must(&args!["SET", format!("key{key}"), vec![b'v'; 100_000]]), Value::ok());
            thread::sleep(Duration::from_millis(5));
        }
    };
    write(0..100);
    // With a file in the place of its directory, the archive can link nothing.
    let (links, aside) = (server.data_dir().join("archive/shard-000"), server.data_dir().join("aside"));
    server.signal("STOP");
    fs::rename(&links, &aside).and_then(|()| fs::write(&links, "")).unwrap();
    server.signal("CONT");
    write(100..200);
    let moment = shown(now_ms());
    thread::sleep(Duration::from_secs(7));
    let purged = client.ask("PURGELOGSTO write2file999999");
    assert!(!purged.error_text().is_empty(), "{purged:?}");
    server.signal("STOP");
    fs::remove_file(&links).and_then(|()| fs::rename(&aside, &links)).unwrap();
    server.signal("CONT");
    eventually("it works again", || persistence(&mut client, "archive_last_error").is_empty());
    archived(&mut client);
    let node = restored_at(archive, &["--at", &moment], Options::shards(1));
    assert_eq!(node.server.client().ask("DBSIZE"), Value::Int(200));
}

#[test]
fn the_state_before_a_mistake_comes_back() {
    let place = temporary();
    let archive = text(place.path());
    let mut server = Server::start(archiving(2, archive));
    let mut client = server.client();
    has_base(&mut client);
    for key in 0..200 {
        assert_eq!(client.ask(&format!("SET key:{key} {key}")), Value::ok());
    }
    assert_eq!(client.ask("FLUSHALL"), Value::ok());
    client.wait_until_durable();
    // The log goes on in a new segment, whose time is that of the mistake.
    server.terminate();
    server.restart();
    archived(&mut server.client());
    server.terminate();
    let records = succeeds(&["binlog", text(&server.data_dir())]);
    let number = |line: &str, name: &str| {
        let rest = line.split(&format!("\"{name}\":")).nth(1).expect("the record has it");
        rest.split([',', '}']).next().expect("there is something").to_owned()
    };
    // On either shard: one has the commit record, the other a participant record.
    let flushes: Vec<&str> = records.lines().filter(|line| line.contains("flush")).collect();
    assert_eq!(flushes.len(), 2, "{records}");
    for line in flushes {
        let record = format!("{}:{}", number(line, "shard"), number(line, "lsn"));
        let node = restored_at(archive, &["--before", &record], Options { shards: 0, ..Options::shards(2) });
        let mut client = node.server.client();
        assert_eq!(client.ask("DBSIZE").int(), Some(200), "before {record}");
        assert_eq!(client.ask("GET key:199"), Value::bulk("199"));
    }
}

#[test]
fn the_state_before_a_mistake_comes_back_from_the_archive_of_a_replica() {
    let place = temporary();
    let archive = text(place.path());
    let (primary, mut replica) = (Server::start(Options::shards(2)), Server::start(archiving(2, archive)));
    replicate(&replica, &primary);
    eventually("the link is up", || is_up(&replica));
    has_base(&mut replica.client());
    let mut client = primary.client();
    for line in ["MSET {low} 1 {red} 1", "SET between 1", "FLUSHALL", "SET after 1"] {
        assert_eq!(client.ask(line), Value::ok());
        assert_eq!(client.ask("WAIT 1 60000"), Value::Int(1));
        thread::sleep(Duration::from_millis(5));
    }
    archived(&mut replica.client());
    replica.terminate();
    let records = succeeds(&["binlog", text(&replica.data_dir())]);
    for (word, count, keys) in [("\"flush\"", 2, 3), ("\"between\"", 1, 2), ("\"after\"", 1, 0)] {
        let lines: Vec<&str> = records.lines().filter(|line| line.contains(word)).collect();
        assert_eq!(lines.len(), count, "{records}");
        for line in lines {
            let line: serde_json::Value = serde_json::from_str(line).expect("it is JSON");
            let record = format!("{}:{}", line["shard"], line["lsn"]);
            let node =
                restored_at(archive, &["--before", &record], Options { shards: 0, ..Options::shards(2) });
            assert_eq!(node.server.client().ask("DBSIZE").int(), Some(keys), "before {record}");
        }
    }
    assert!(!records.contains("\"slot\":65535"), "{records}");
}

#[test]
fn what_cannot_be_restored_is_said() {
    let place = temporary();
    let archive = text(place.path());
    let server = Server::start(archiving(2, archive));
    let mut client = server.client();
    has_base(&mut client);
    assert_eq!(client.ask("SET key value"), Value::ok());
    archived(&mut client);
    let dir = temporary();
    let data = dir.path().join("data");
    let restore = |more: &[&str], why: &str| {
        refused(&[&["restore", archive, text(&data)], more].concat(), why);
        let left = fs::read_dir(&data).into_iter().flatten();
        let left: Vec<_> = left.map(|left| left.expect("it can be read").file_name()).collect();
        assert!(left.iter().all(|name| name == "lock"), "{more:?} leaves {left:?}");
    };
    restore(&["--at", "2100-01-01T00:00:00Z"], "reaches to");
    restore(&["--at", "2020-01-01T00:00:00Z"], "begins at");
    restore(&["--before", "0:99999999"], "no record");
    restore(&["--before", "nonsense"], "two numbers");
    refused(&["restore", archive, text(&server.data_dir())], "");
    let other = Server::start(archiving(2, archive));
    eventually("another node is refused", || {
        persistence(&mut other.client(), "archive_last_error").contains("is the archive of node")
    });
    drop((server, other));
    // The log of one shard has lost its beginning.
    let logs = place.path().join("logs/001");
    let first =
        fs::read_dir(&logs).expect("it is there").next().expect("it has a segment").expect("it can be read");
    let mut pieces: Vec<_> = fs::read_dir(first.path())
        .expect("it is there")
        .map(|piece| piece.expect("it can be read").path())
        .collect();
    pieces.sort();
    let kept = fs::read(&pieces[0]).expect("it can be read");
    fs::remove_file(&pieces[0]).expect("it is ours");
    restore(&[], "missing");
    let mut changed = kept.clone();
    let middle = changed.len() - 10;
    changed[middle] ^= 1;
    fs::write(&pieces[0], changed).expect("it is ours");
    restore(&[], "cannot be read");
    fs::write(&pieces[0], kept).expect("it is ours");
    succeeds(&["restore", archive, text(&data)]);
}

#[test]
fn an_archive_that_cannot_be_reached_goes_on_later() {
    let place = temporary();
    let (path, away) = (place.path().join("archive"), place.path().join("away"));
    let archive = text(&path);
    // Segments of 1 MiB, of which few may wait.
    let small = ["--binlog-segment-bytes", "1MiB", "--archive-backlog-bytes", "6MiB"];
    let server = Server::start(archiving(1, archive).with(&small));
    let mut client = server.client();
    has_base(&mut client);
    archived(&mut client);
    fs::rename(&path, &away).expect("it is ours");
    // Nothing can be made below a file.
    fs::write(&path, "").expect("it is ours");
    let value = "v".repeat(100_000);
    let mut between = 0;
    for key in 0..200 {
        assert_eq!(client.must(&args!["SET", format!("key:{key}"), &value]), Value::ok());
        if key == 150 {
            std::thread::sleep(Duration::from_millis(20));
            between = now_ms();
            std::thread::sleep(Duration::from_millis(20));
        }
    }
    // The backlog is measured once a second. Until then INFO has the old size, and the log could still be sent.
    eventually("the log is given up", || {
        server.log_tail().contains("the archive was not reached for too long")
    });
    eventually("the failure shows", || !persistence(&mut client, "archive_last_error").is_empty());
    let waiting =
        || persistence(&mut server.client(), "archive_waiting_bytes").parse::<u64>().expect("a number");
    eventually("no more than that waits", || waiting() <= 6 << 20);
    let before = persistence(&mut client, "archive_last_base");
    fs::remove_file(&path).expect("it is ours");
    fs::rename(&away, &path).expect("it is ours");
    eventually("there is a new base", || persistence(&mut client, "archive_last_base") != before);
    eventually("nothing fails any more", || persistence(&mut client, "archive_last_error").is_empty());
    archived(&mut client);
    let node = restored_at(archive, &[], Options { shards: 0, ..Options::shards(1) });
    assert_eq!(node.server.client().ask("DBSIZE").int(), Some(200));
    // What was not archived is not passed over. But the new base may have brought the log that was given up.
    let (dir, at) = (temporary(), shown(between));
    let data = dir.path().join("data");
    let output = super::haypile(&["restore", archive, text(&data), "--at", &at]);
    if output.status.success() {
        assert_eq!(Server::start_on(&data, Options::shards(1)).client().ask("DBSIZE").int(), Some(151));
    } else {
        assert!(super::said(&output).contains("missing"), "{}", super::said(&output));
    }
}

/// Changes a byte of this value in the log of the only shard.
fn damage(server: &Server, value: &str) {
    let log = fs::read_dir(server.data_dir().join("shard-000/log")).expect("a shard has a log");
    let place = log.into_iter().find_map(|file| {
        let path = file.expect("it can be listed").path();
        let bytes = fs::read(&path).expect("it can be read");
        Some((path, bytes.windows(value.len()).position(|window| window == value.as_bytes())?))
    });
    let (path, at) = place.expect("the log has it");
    let file = fs::OpenOptions::new().write(true).open(path).expect("it is ours");
    file.write_all_at(b"#", at as u64).expect("it is ours");
}

#[test]
fn behind_a_damage_of_the_log_the_archive_goes_on_from_a_new_base() {
    let place = temporary();
    let (path, away) = (place.path().join("archive"), place.path().join("away"));
    let archive = text(&path);
    let server = Server::start(archiving(1, archive).with(&["--binlog-segment-bytes", "1MiB"]));
    let mut client = server.client();
    has_base(&mut client);
    let moments = count_up(&mut client, 0, Instant::now() + Duration::from_millis(100));
    archived(&mut client);
    // What is written now is damaged before it can be sent.
    fs::rename(&path, &away).expect("it is ours");
    fs::write(&path, "").expect("it is ours");
    // Damage in the log's last page would be mended by the next write.
    assert_eq!(client.ask(&format!("SET lost in-a-bad-frame{}", ".".repeat(4096))), Value::ok());
    client.wait_until_durable();
    damage(&server, "in-a-bad-frame");
    let lost = now_ms();
    let base = persistence(&mut client, "archive_last_base");
    fs::remove_file(&path).expect("it is ours");
    fs::rename(&away, &path).expect("it is ours");
    eventually("it is said", || persistence(&mut client, "archive_last_error").contains("damaged"));
    // Without another write.
    eventually("it goes on", || {
        persistence(&mut client, "archive_last_base") != base
            && persistence(&mut client, "archive_last_error").is_empty()
    });
    let said = server.log_tail();
    assert_eq!(said.matches("the archive goes on from a new base").count(), 1, "{said}");
    assert_eq!(client.ask("SET later 1"), Value::ok());
    archived(&mut client);
    let node = restored_at(archive, &[], Options { shards: 0, ..Options::shards(1) });
    assert_eq!(node.server.client().ask("MGET count lost later"), client.ask("MGET count lost later"));
    // All in front of the damage is there, and what is not is said.
    let (time_ms, count) = moments[moments.len() / 2];
    let options = Options { shards: 0, ..Options::shards(1) };
    let node = restored_at(archive, &["--at", &shown(time_ms)], options);
    assert_eq!(number(&node.server.client().ask("GET count")), count);
    let dir = temporary();
    let data = dir.path().join("data");
    refused(&["restore", archive, text(&data), "--at", &shown(lost)], "cannot be restored");
}

#[test]
fn an_archive_that_has_disappeared_is_not_begun_anew() {
    let place = temporary();
    let (path, away) = (place.path().join("archive"), place.path().join("away"));
    let archive = text(&path);
    let mut server = Server::start(archiving(1, archive));
    let mut client = server.client();
    has_base(&mut client);
    assert_eq!(client.ask("SET a 1"), Value::ok());
    archived(&mut client);
    server.terminate();
    // As when its file system is not mounted after a start of the machine.
    fs::rename(&path, &away).expect("it is ours");
    server.restart();
    let mut client = server.client();
    assert_eq!(client.ask("SET b 2"), Value::ok());
    eventually("it is said", || {
        persistence(&mut client, "archive_last_error").contains("To begin another archive there, remove")
    });
    assert!(!path.exists(), "it would be on the node's own disk");
    fs::rename(&away, &path).expect("it is ours");
    eventually("it goes on", || persistence(&mut client, "archive_last_error").is_empty());
    archived(&mut client);
    let node = restored_at(archive, &[], Options { shards: 0, ..Options::shards(1) });
    assert_eq!(node.server.client().ask("MGET a b"), client.ask("MGET a b"));
}

/// An S3-compatible store in memory.
struct Store {
    child: Child,
    port: u16,
}

impl Drop for Store {
    fn drop(&mut self) {
        self.child.kill().expect("it is our child");
        self.child.wait().expect("it is our child");
    }
}

impl Store {
    fn start() -> Store {
        let port = free_address().port();
        let mut python = Command::new(prepared("HAYPILE_PYTHON", "venv/bin/python"));
        python.args(["-m", "moto.server", "-H", "127.0.0.1", "-p", &port.to_string()]);
        let child = python.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("python can be run");
        let store = Store { child, port };
        eventually("the store has a bucket", || store.make_bucket().is_ok());
        store
    }

    fn make_bucket(&self) -> std::io::Result<()> {
        let mut client = Client::connect((Ipv4Addr::LOCALHOST, self.port).into())?;
        client.write_raw(
            b"PUT /bucket HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\nConnection: close\r\n\r\n",
        )?;
        client.read_to_close().map(|answer| assert!(answer.starts_with(b"HTTP/1.1 200"), "{answer:?}"))
    }

    fn environment(&self, secret: &str) -> Vec<String> {
        let endpoint = format!("AWS_ENDPOINT=http://127.0.0.1:{}", self.port);
        let secret = format!("AWS_SECRET_ACCESS_KEY={secret}");
        ["AWS_ACCESS_KEY_ID=key", &secret, "AWS_REGION=us-east-1", "AWS_ALLOW_HTTP=true", &endpoint]
            .map(str::to_owned)
            .to_vec()
    }
}

/// Passes requests on to a store. Pieces of logs wait before, and do not arrive if their sender leaves meanwhile.
/// `waiting`: how many have come. Returns its port.
fn late(store: u16, waiting: Arc<AtomicU64>) -> u16 {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("there are free ports");
    let port = listener.local_addr().expect("it is bound").port();
    thread::spawn(move || {
        for client in listener.incoming() {
            let (client, waiting) = (client.expect("a client connects"), waiting.clone());
            // Either side may close the connection.
            thread::spawn(move || drop(pass_on(client, store, &waiting)));
        }
    });
    port
}

fn pass_on(mut client: TcpStream, store: u16, waiting: &AtomicU64) -> io::Result<()> {
    let (mut request, mut buffer) = (Vec::new(), vec![0; 64 << 10]);
    while !is_whole(&request) {
        match client.read(&mut buffer)? {
            0 => return Ok(()),
            count => request.extend_from_slice(&buffer[..count]),
        }
    }
    let line = request.iter().position(|byte| *byte == b'\n').expect("it is whole") + 1;
    let text = String::from_utf8_lossy(&request[..line]).into_owned();
    if text.starts_with("PUT") && text.contains("/logs/") {
        waiting.fetch_add(1, Relaxed);
        thread::sleep(Duration::from_secs(3));
        client.set_nonblocking(true)?;
        if matches!(client.peek(&mut [0]), Ok(0)) {
            return Ok(());
        }
        client.set_nonblocking(false)?;
    }
    let mut store = TcpStream::connect((Ipv4Addr::LOCALHOST, store))?;
    store.write_all(&[&request[..line], b"Connection: close\r\n", &request[line..]].concat())?;
    io::copy(&mut store, &mut client).map(drop)
}

/// Whether a request has its headers and its body.
fn is_whole(request: &[u8]) -> bool {
    let Some(end) = request.windows(4).position(|bytes| bytes == b"\r\n\r\n") else { return false };
    let head = String::from_utf8_lossy(&request[..end]).to_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length:")?.trim().parse().ok());
    request.len() >= end + 4 + length.unwrap_or(0)
}

#[test]
fn a_stop_in_the_middle_of_a_piece_leaves_no_gap_in_the_archive() {
    const ARCHIVE: &str = "s3://bucket/nodes/late";
    let (store, waiting) = (Store::start(), Arc::new(AtomicU64::new(0)));
    let port = late(store.port, waiting.clone());
    let mut under = vec!["env".to_owned()];
    let direct = store.environment("secret");
    under.extend(direct.iter().map(|pair| pair.replace(&format!(":{}", store.port), &format!(":{port}"))));
    let mut server = Server::start(Options { under, ..archiving(1, ARCHIVE) });
    let mut client = server.client();
    has_base(&mut client);
    archived(&mut client);
    let before = waiting.load(Relaxed);
    let mut count = 0;
    eventually("a piece is on its way", || {
        count = client.ask("INCR count").int().expect("a number");
        waiting.load(Relaxed) > before
    });
    server.terminate();
    let dir = temporary();
    let data = dir.path().join("data");
    let mut restore = Command::new(haypile_binary());
    restore.args(["restore", ARCHIVE, text(&data)]);
    let output = restore.envs(direct.iter().filter_map(|pair| pair.split_once('='))).output();
    let output = output.expect("the program can be run");
    assert!(output.status.success(), "{}", said(&output));
    let restored = Server::start_on(&data, Options { shards: 0, ..Options::shards(1) });
    assert_eq!(number(&restored.client().ask("GET count")), count);
}

#[test]
fn the_backups_of_a_cluster_may_be_in_an_s3_store() {
    let (store, options) =
        (Store::start(), Options::shards(1).with(&["--cluster-copies", "1", "--default-slot-num", "4"]));
    let cluster = haypile_tests::nodes::cluster::Cluster::start(1, &options);
    let run = |words: &str| {
        let (mut command, environment) = (Command::new(haypile_binary()), store.environment("secret"));
        command.envs(environment.iter().filter_map(|pair| pair.split_once('=')));
        let output = command.arg("cluster").args(words.split(' ')).arg(&cluster.url).output().unwrap();
        assert!(output.status.success(), "{}", said(&output));
    };
    let mut client = cluster.nodes[0].client();
    for (key, how) in [("a", ""), ("b", " --full"), ("c", "")] {
        assert_eq!(client.must(&args!["SET", key, key]), Value::ok());
        run(&format!("backup s3://bucket/shop --keep 1{how}"));
    }
    run("restore s3://bucket/shop --table 0 --as back");
    client.ask("SELECT 1");
    assert_eq!(client.ask("MGET a b c").items(), ["a", "b", "c"].map(Value::bulk));
}

#[test]
fn an_archive_may_be_in_an_s3_store() {
    const ARCHIVE: &str = "s3://bucket/nodes/one";
    let store = Store::start();
    let environment = store.environment("secret");
    let under = [vec!["env".to_owned()], environment.clone()].concat();
    let server = Server::start(Options { under, ..archiving(2, ARCHIVE) });
    let mut client = server.client();
    has_base(&mut client);
    let large = "v".repeat(3 << 20);
    for key in 0..10 {
        assert_eq!(client.must(&args!["SET", format!("key:{key}"), &large]), Value::ok());
    }
    archived(&mut client);
    let dir = temporary();
    let data = dir.path().join("data");
    let mut restore = Command::new(haypile_binary());
    let pairs = environment.iter().filter_map(|pair| pair.split_once('='));
    restore.args(["restore", ARCHIVE, text(&data)]).envs(pairs);
    let output = restore.output().expect("the program can be run");
    assert!(output.status.success(), "{}", said(&output));
    let restored = Server::start_on(&data, Options { shards: 0, ..Options::shards(2) });
    let mut client = restored.client();
    assert_eq!(client.ask("DBSIZE").int(), Some(10));
    assert_eq!(client.ask("STRLEN key:9").int(), Some(3 << 20));
    // Without credentials it says what is missing, before it serves anybody.
    refused(&["restore", "ftp://somewhere/else", text(&dir.path().join("other"))], "s3://BUCKET/PREFIX");
}

/// The most memory that a server has had, MiB.
fn peak_mib(server: &Server) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", server.pid())).expect("it is running");
    let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next());
    kib.and_then(|kib| kib.parse::<u64>().ok()).expect("every process has it") >> 10
}

#[test]
#[ignore = "slow: make test-long"]
fn the_first_start_does_not_keep_all_transactions_since_the_base_in_memory() {
    const LOG_MIB: u64 = 256;
    let place = temporary();
    let archive = text(place.path());
    let mut server = Server::start(archiving(2, archive));
    let mut client = server.client();
    has_base(&mut client);
    let mut half_a_mib = args!["MSET"];
    // These names lie on both shards.
    (0..16).for_each(|key| half_a_mib.extend(args![format!("{key}"), "v".repeat(32 << 10)]));
    for _ in 0..2 * LOG_MIB {
        assert_eq!(client.must(&half_a_mib), Value::ok());
    }
    archived(&mut client);
    server.terminate();
    let node = restored_at(archive, &[], Options { shards: 0, ..Options::shards(2) });
    assert_eq!(node.server.client().ask("DBSIZE").int(), Some(16));
    let peak = peak_mib(&node.server);
    assert!(peak < LOG_MIB, "{peak} MiB");
}
