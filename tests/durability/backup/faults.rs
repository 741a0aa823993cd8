//! Archives in a store that is slow, fails, hangs, or lacks what S3 has: all arrives, nothing stays behind, and no error is
//! forgotten.

use super::archive::{archiving, has_base, now_ms};
use super::store::{Fault, Request, Store};
use super::*;
use haypile_tests::harness;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::process::Stdio;
use std::sync::Arc;
use std::time::SystemTime;

const ARCHIVE: &str = "s3://bucket/node";
const VALUE_BYTES: usize = 256 << 10;
/// So many values make a file of two parts.
const IN_FILES: Range<u64> = 0..28;
const SLOW_DOWN: Fault = Fault::Error(503, "SlowDown");
const DENIED: Fault = Fault::Error(403, "AccessDenied");
const IMPATIENT: (&str, &str) = ("AWS_READ_TIMEOUT", "1s");

/// It cannot be compressed.
fn value(key: u64) -> Vec<u8> {
    let mut value = vec![0; VALUE_BYTES];
    StdRng::seed_from_u64(key).fill_bytes(&mut value);
    value
}

fn write(server: &Server, keys: Range<u64>) {
    let mut client = server.client();
    for key in keys {
        assert_eq!(client.must(&args!["SET", key.to_string(), value(key)]), Value::ok());
    }
}

pub fn options(store: &Store, archive: &str, more: &[(&str, &str)]) -> Options {
    let mut under = vec!["env".to_owned()];
    under.extend(store.environment().iter().map(|(name, value)| format!("{name}={value}")));
    under.extend(more.iter().map(|(name, value)| format!("{name}={value}")));
    Options { under, ..archiving(1, archive) }
}

/// A node that has these keys in RocksDB's files when it begins its archive. One file has most of `IN_FILES`, or of these.
fn with_files(keys: Range<u64>, options: Options) -> Server {
    let large = keys.end.min(IN_FILES.end) * VALUE_BYTES as u64 * 3 / 4;
    loop {
        let mut server = Server::start(Options::shards(1));
        for some in keys.clone().collect::<Vec<_>>().chunks(IN_FILES.end as usize) {
            let mut set = args!["MSET"];
            some.iter().for_each(|key| set.extend(args![key.to_string(), value(*key)]));
            assert_eq!(server.client().must(&set), Value::ok());
        }
        server.terminate();
        let db = server.data_dir().join("shard-000/db");
        let size = |name: &String| fs::metadata(db.join(name)).expect("it is there").len();
        // Now and then a flush comes in the middle of the command.
        if names(&db).iter().any(|name| name.ends_with(".sst") && size(name) > large) {
            server.options = options;
            server.restart();
            return server;
        }
    }
}

fn field(server: &Server, name: &str) -> String {
    persistence(&mut server.client(), name)
}

fn reaches(server: &Server, time_ms: u64) -> bool {
    field(server, "archive_until").parse::<u64>().expect("a number") > time_ms / 1000
}

/// Waits until the archive has all that was written, and nothing fails any more.
pub fn archived(server: &Server) {
    let now_ms = now_ms();
    eventually("the archive has it", || {
        reaches(server, now_ms) && field(server, "archive_last_error").is_empty()
    });
}

pub fn says(server: &Server, why: &str) {
    eventually(why, || field(server, "archive_last_error").contains(why));
}

fn admin_page(server: &Server, path: &str) -> String {
    let mut client = Client::connect(server.admin_address()).expect("it listens");
    client.write_raw(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).expect("it reads");
    String::from_utf8(client.read_to_close().expect("it answers")).expect("it is text")
}

fn retries(server: &Server) -> String {
    let page = admin_page(server, "/metrics");
    page.lines()
        .find_map(|line| line.strip_prefix("haypile_archive_retries_total "))
        .expect("it is there")
        .to_owned()
}

pub fn program(store: &Store, words: &[&str]) -> Command {
    let mut command = Command::new(haypile_binary());
    command.args(words).env_clear().envs(store.environment());
    command
}

/// What it has said, if it has succeeded or failed as expected.
pub fn ends(command: &mut Command, succeeds: bool) -> String {
    let output = command.output().expect("the program can be run");
    assert_eq!(output.status.code(), Some(i32::from(!succeeds)), "{}", said(&output));
    said(&output)
}

fn has_values(data: &Path, keys: Range<u64>) {
    assert!(!data.join("unfinished-restore").exists());
    let server = Server::start_on(data, Options::shards(1));
    let mut client = server.client();
    assert_eq!(client.ask("DBSIZE").int(), Some(keys.end as i64));
    for key in keys {
        assert!(client.ask(&format!("GET {key}")).bytes() == Some(&value(key)[..]), "{key} differs");
    }
}

fn restores(store: &Store, more: &[(&str, &str)], keys: Range<u64>) -> String {
    let dir = temporary();
    let said = ends(program(store, &["restore", ARCHIVE, text(dir.path())]).envs(more.iter().copied()), true);
    has_values(dir.path(), keys);
    said
}

/// The key of the largest of RocksDB's files.
fn largest(store: &Store) -> String {
    let content = store.content();
    let files = content.objects.iter().filter(|(key, _)| key.starts_with("node/files/"));
    files.max_by_key(|(_, (bytes, _))| bytes.len()).expect("there are some").0.clone()
}

fn stored_bytes(store: &Store) -> u64 {
    store.content().objects.values().map(|(bytes, _)| bytes.len() as u64).sum()
}

fn names(dir: &Path) -> Vec<String> {
    let all = fs::read_dir(dir).expect("it is there");
    all.map(|entry| entry.expect("it can be read").file_name().to_string_lossy().into_owned()).collect()
}

/// What a node has on its disk of uploads and of backups for the archive.
fn staged(server: &Server) -> Vec<String> {
    let uploads =
        names(&server.data_dir().join("archive")).into_iter().filter(|name| name.starts_with("upload-"));
    uploads.chain(names(&server.data_dir().join("archive/sending"))).collect()
}

/// Requests of one kind fail alike: objects in the same directory count as one, and so do all lists.
fn kind(request: &Request) -> String {
    let parameters = ["uploads", "uploadId", "delete", "list-type"].map(|name| request.has(name));
    format!("{} {:?} {parameters:?}", request.method, request.key.split('/').nth(1))
}

/// The first requests of each kind meet these faults.
fn each_once(faults: &'static [Fault]) -> impl FnMut(&mut Request) -> Fault {
    let mut met = HashMap::new();
    move |request| {
        let count: &mut usize = met.entry(kind(request)).or_default();
        *count += 1;
        faults.get(*count - 1).copied().unwrap_or(Fault::Served)
    }
}

fn survives(faults: &'static [Fault]) {
    let store = Store::start();
    store.rule(each_once(faults));
    let mut server = with_files(IN_FILES, options(&store, ARCHIVE, &[]));
    has_base(&mut server.client());
    write(&server, IN_FILES.end..IN_FILES.end + 8);
    archived(&server);
    eventually("no upload stays", || store.content().uploads.is_empty() && staged(&server).is_empty());
    assert_eq!(store.keys("claims"), [""; 0]);
    assert_eq!(
        store.keys("/bases/").iter().filter(|key| key.ends_with(".json")).count(),
        1,
        "none has failed"
    );
    let large = largest(&store);
    assert!(store.content().objects[&large].0.len() > 5 << 20, "it was sent in parts");
    assert_ne!(retries(&server), "0");
    server.terminate();
    store.rule(each_once(faults));
    restores(&store, &[], 0..IN_FILES.end + 8);
}

#[test]
fn requests_that_are_answered_with_errors_are_sent_again() {
    survives(&[Fault::Error(200, "InternalError"), SLOW_DOWN, Fault::Error(429, "TooManyRequests")]);
}

#[test]
fn requests_that_are_cut_off_are_sent_again() {
    survives(&[Fault::Reset, Fault::Error(500, "InternalError"), Fault::AnswerCut]);
}

#[test]
fn requests_whose_answers_are_lost_do_no_harm() {
    survives(&[Fault::AnswerLost, Fault::Error(400, "RequestTimeout")]);
}

#[test]
fn transfers_that_fall_silent_or_are_cut_go_on_where_they_were() {
    let store = Store::start();
    let mut faults = vec![Fault::Reset, Fault::Hangs];
    store.rule(move |request| match request.query.get("partNumber") {
        Some(part) if part == "2" => faults.pop().unwrap_or(Fault::Served),
        _ => Fault::Served,
    });
    let mut server = with_files(IN_FILES, options(&store, ARCHIVE, &[IMPATIENT]));
    says(&server, "silent");
    archived(&server);
    server.terminate();
    let all = stored_bytes(&store);
    assert!(store.received.load(Relaxed) < all + (2 << 20), "the first part is sent once");
    for knows_ranges in [true, false] {
        let (mut faults, large) = (vec![Fault::AnswerCut, Fault::Hangs, Fault::AnswerHangs], largest(&store));
        store.rule(move |request| {
            request.headers.retain(|name, _| knows_ranges || name != "range");
            if request.is("GET", &large) { faults.pop().unwrap_or(Fault::Served) } else { Fault::Served }
        });
        store.sent.store(0, Relaxed);
        assert!(restores(&store, &[IMPATIENT], IN_FILES).contains("silent; trying again"));
        assert_eq!(store.sent.load(Relaxed) < all + (1 << 20), knows_ranges, "nothing is fetched twice");
    }
}

#[test]
#[ignore = "slow: make test-long"]
fn a_transfer_may_take_more_than_thirty_seconds() {
    let trickling = Fault::Trickles(Duration::from_secs(32));
    let (up, down) = (Store::start(), Store::start());
    up.rule(move |request| {
        let is_large = request.headers.get("content-length").is_some_and(|bytes| bytes.len() > 6);
        if request.is("PUT", "/files/") && is_large { trickling } else { Fault::Served }
    });
    let sending = with_files(0..8, options(&up, ARCHIVE, &[]));
    archived(&with_files(0..8, options(&down, ARCHIVE, &[])));
    let large = largest(&down);
    down.rule(move |request| if request.is("GET", &large) { trickling } else { Fault::Served });
    assert!(!reaches(&sending, 0));
    restores(&down, &[], 0..8);
    archived(&sending);
    assert_eq!(retries(&sending), "0");
    restores(&up, &[], 0..8);
}

#[test]
fn a_restore_that_has_failed_or_was_killed_goes_on_with_what_it_had() {
    let store = Store::start();
    let (server, other) = (
        with_files(IN_FILES, options(&store, ARCHIVE, &[])),
        Server::start(options(&store, "s3://bucket/other", &[])),
    );
    has_base(&mut server.client());
    write(&server, IN_FILES.end..IN_FILES.end + 8);
    archived(&server);
    archived(&other);
    let dir = temporary();
    let restore = || program(&store, &["restore", ARCHIVE, text(dir.path())]);
    let (mut faults, large) = (vec![Fault::AnswerCut], largest(&store));
    store.sent.store(0, Relaxed);
    store.rule(
        move |request| {
            if request.is("GET", &large) { faults.pop().unwrap_or(DENIED) } else { Fault::Served }
        },
    );
    let said = ends(&mut restore(), false);
    assert!(said.contains("403 AccessDenied") && said.contains("goes on with it"), "{said}");
    refused(&["server", "--data-dir", text(dir.path())], "a restore has not finished");
    store.mend();
    let said = ends(&mut program(&store, &["restore", "s3://bucket/other", text(dir.path())]), false);
    assert!(said.contains("an unfinished restore of s3://bucket/node"), "{said}");

    let in_log = Arc::new(AtomicU64::new(0));
    let counted = in_log.clone();
    store.rule(move |request| match request.is("GET", "/logs/") && counted.fetch_add(1, Relaxed) > 0 {
        true => Fault::Hangs,
        false => Fault::Served,
    });
    let mut killed = restore().spawn().expect("the program can be run");
    eventually("it has a part of the log", || in_log.load(Relaxed) > 1);
    killed.kill().and_then(|()| killed.wait()).expect("it is our child");
    // As if it had begun to put its files in place.
    fs::create_dir_all(dir.path().join("shard-000/log")).expect("it is ours");
    fs::write(dir.path().join("shard-000/log/00000000000000099999.log"), "").expect("it is ours");
    fs::write(dir.path().join("files"), "").expect("it is ours");

    // The last moment is another one by now.
    store.mend();
    write(&server, IN_FILES.end + 8..IN_FILES.end + 10);
    archived(&server);
    ends(&mut restore(), true);
    assert!(store.sent.load(Relaxed) < stored_bytes(&store) + (1 << 20), "nothing is fetched twice");
    has_values(dir.path(), 0..IN_FILES.end + 10);
}

#[test]
fn a_restore_of_an_earlier_moment_takes_nothing_later_from_one_that_has_failed() {
    let store = Store::start();
    let server = Server::start(options(&store, ARCHIVE, &[]));
    has_base(&mut server.client());
    write(&server, 0..2);
    archived(&server);
    let moment = super::archive::shown(now_ms());
    for keys in [2..4, 4..6] {
        write(&server, keys);
        archived(&server);
    }
    let last = store.keys("/logs/").pop().expect("there are pieces");
    store.rule(move |request| if request.is("GET", &last) { DENIED } else { Fault::Served });
    let dir = temporary();
    ends(&mut program(&store, &["restore", ARCHIVE, text(dir.path())]), false);
    ends(&mut program(&store, &["restore", ARCHIVE, text(dir.path()), "--at", &moment]), true);
    has_values(dir.path(), 0..2);
}

#[test]
fn a_store_that_refuses_conditions_and_bulk_deletes_gets_an_archive() {
    let store = Store::start();
    let is_unknown =
        |request: &Request| request.headers.contains_key("if-none-match") || request.has("delete");
    store.rule(
        move |request| if is_unknown(request) { Fault::Error(501, "NotImplemented") } else { Fault::Served },
    );
    // A node has crashed long ago while it began one.
    let node = "0".repeat(40);
    store.put(&format!("node/claims/{node}"), node.as_bytes(), SystemTime::now() - Duration::from_secs(3600));
    let server = Server::start(options(&store, ARCHIVE, &[]));
    write(&server, 0..2);
    archived(&server);
    says(&Server::start(options(&store, ARCHIVE, &[])), "is the archive of node");
    assert_eq!(store.keys("claims"), [""; 0]);
    restores(&store, &[], 0..2);
}

#[test]
fn a_bulk_delete_that_is_not_found_does_not_count_as_done() {
    let store = Store::start();
    store.rule(|request| if request.has("delete") { Fault::Error(404, "NoSuchKey") } else { Fault::Served });
    let server = Server::start(options(&store, ARCHIVE, &[]));
    write(&server, 0..2);
    archived(&server);
    assert_eq!(store.keys("claims"), [""; 0]);
}

#[test]
fn the_backlog_is_bounded_while_the_first_log_is_still_on_its_way() {
    let store = Store::start();
    store.rule(|request| if request.is("PUT", "/logs/") { Fault::Hangs } else { Fault::Served });
    let small = ["--binlog-segment-bytes", "1MiB", "--archive-backlog-bytes", "4MiB"];
    let server = Server::start(options(&store, ARCHIVE, &[]).with(&small));
    write(&server, 0..1);
    has_base(&mut server.client());
    write(&server, 1..(12 << 20) / VALUE_BYTES as u64);
    eventually("it gives the log up", || server.log_tail().contains("it goes on from a new base"));
}

#[test]
fn of_nodes_with_one_prefix_only_one_gets_it_also_where_conditions_are_ignored() {
    let store = Store::start();
    let written = Arc::new(AtomicU64::new(0));
    let counted = written.clone();
    store.rule(move |request| {
        request.headers.remove("if-none-match");
        // The others start meanwhile, and find no archive either.
        match request.is("PUT", "archive.json") && counted.fetch_add(1, Relaxed) == 0 {
            true => Fault::Late(Duration::from_secs(3)),
            false => Fault::Served,
        }
    });
    let start = || Server::start(options(&store, ARCHIVE, &[]));
    let mut all = thread::scope(|scope| {
        [scope.spawn(start), scope.spawn(start)].map(|one| one.join().expect("it starts"))
    });
    eventually("one has it", || all.iter().any(|node| field(node, "archive_last_base") != "0"));
    all.sort_by_key(|node| field(node, "archive_last_base") == "0");
    let [first, second] = &all;
    for other in [second, &start()] {
        says(other, "is the archive of node");
    }
    write(first, 0..2);
    archived(first);
    assert_eq!((written.load(Relaxed), store.keys("claims").len()), (1, 0));
    restores(&store, &[], 0..2);

    // As an earlier version does it.
    let taken = format!("{{\"format\":1,\"node\":\"{}\"}}", "a".repeat(40));
    store.put("node/archive.json", taken.as_bytes(), SystemTime::now());
    says(first, "is the archive of node aaaa");
    let said = ends(&mut program(&store, &["backup", "verify", ARCHIVE]), false);
    assert!(said.contains("both have used it"), "{said}");
}

#[test]
fn an_upload_that_a_stop_a_kill_or_a_failure_has_cut_off_leaves_nothing() {
    let store = Store::start();
    let second_part = |fault| {
        move |request: &mut Request| match request.query.get("partNumber") {
            Some(part) if part == "2" => fault,
            // This user may not list them.
            _ if request.method == "GET" && request.has("uploads") => DENIED,
            _ => Fault::Served,
        }
    };
    let has_a_part = || store.content().uploads.values().any(|(_, parts)| !parts.is_empty());
    store.rule(second_part(Fault::Hangs));
    let mut server = with_files(IN_FILES, options(&store, ARCHIVE, &[]));
    eventually("a part is there", has_a_part);
    server.terminate();
    assert!(store.content().uploads.is_empty() && staged(&server).is_empty(), "{:?}", staged(&server));
    server.restart();
    eventually("a part is there", has_a_part);
    server.kill9();
    store.rule(second_part(DENIED));
    server.restart();
    says(&server, "AccessDenied");
    eventually("both are aborted", || store.content().uploads.is_empty() && staged(&server).is_empty());
    server.kill9();

    // What the last attempt might have left, and what is not ours.
    for key in ["node/bases/0000000000001/shard-000/db/CURRENT", "node/files/00000000-1.sst", "node2/files/1"]
    {
        store.put(key, b"", SystemTime::now());
        store.content().uploads.insert(key.replace('/', "-"), (key.to_owned(), Default::default()));
    }
    store.rule(|request| if request.has("delete") { DENIED } else { Fault::Served });
    server.restart();
    says(&server, "removing: the store answers 403");
    thread::sleep(Duration::from_millis(2500));
    assert!(field(&server, "archive_last_error").contains("removing") && reaches(&server, 0));
    store.mend();
    archived(&server);
    let uploads: Vec<String> = store.content().uploads.keys().cloned().collect();
    assert_eq!(uploads, ["node2-files-1"]);
    assert_eq!(
        (store.keys("0000000000001/").len(), store.keys("/00000000-").len(), store.keys("node2").len()),
        (0, 0, 1)
    );
    restores(&store, &[], IN_FILES);
}

#[test]
#[ignore = "slow: make test-long"]
fn a_store_that_stays_busy_shows_everywhere_and_is_logged_once_and_one_that_hangs_holds_up_no_stop() {
    let store = Store::start();
    let mut server = Server::start(options(&store, ARCHIVE, &[]));
    archived(&server);
    store.rule(|_| SLOW_DOWN);
    write(&server, 0..2);
    says(&server, "503 SlowDown: Notnow.; trying again");
    assert!(admin_page(&server, "/metrics").contains("\nhaypile_archive_failing{part=\"store\"} 1\n"));
    assert!(admin_page(&server, "/api/now").contains("The archive stands still"));
    store.mend();
    archived(&server);
    assert!(admin_page(&server, "/metrics").contains("\nhaypile_archive_failing{part=\"store\"} 0\n"));
    let log = server.log_tail();
    assert_eq!(
        ["stands still", "the archive goes on"].map(|line| log.matches(line).count()),
        [1, 1],
        "{log}"
    );

    store.rule(|_| Fault::Hangs);
    write(&server, 2..4);
    let began = Instant::now();
    server.terminate();
    assert!(
        began.elapsed() < Duration::from_secs(20) && server.log_tail().contains("could not be sent in time")
    );
    store.mend();
    server.restart();
    archived(&server);
    restores(&store, &[], 0..4);
}

#[test]
fn wrong_credentials_buckets_and_addresses_are_named_at_once() {
    let store = Store::start();
    let asked = Arc::new(std::sync::Mutex::new(HashSet::new()));
    let noted = asked.clone();
    store.rule(move |request| {
        noted.lock().expect("nobody panics").insert(request.bucket.clone());
        if request.bucket == "bucket" { Fault::Error(403, "InvalidAccessKeyId") } else { Fault::Served }
    });
    let server = Server::start(options(&store, ARCHIVE, &[]));
    says(&server, "403 InvalidAccessKeyId");
    let dir = temporary();
    let restore = |archive| program(&store, &["restore", archive, text(dir.path())]);
    let fails = |command: &mut Command, why: &str| {
        let began = Instant::now();
        let said = ends(command, false);
        assert!(said.contains(why) && began.elapsed() < Duration::from_secs(15), "{said}");
    };
    // Nobody else can listen there meanwhile.
    let unused =
        socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).expect("there are sockets");
    unused.bind(&std::net::SocketAddr::from(([127, 0, 0, 1], 0)).into()).expect("there are free ports");
    let unused = unused.local_addr().ok().and_then(|address| address.as_socket()).expect("it is bound");
    thread::scope(|scope| {
        scope.spawn(|| {
            fails(restore(ARCHIVE).env("AWS_ENDPOINT_URL_S3", format!("http://{unused}")), "cannot connect")
        });
        let mut without = restore(ARCHIVE);
        fails(
            without.env_remove("AWS_ACCESS_KEY_ID").env_remove("AWS_SECRET_ACCESS_KEY"),
            "there are no credentials",
        );
    });
    assert!(asked.lock().expect("nobody panics").contains("latest"), "the metadata service was this store");
    fails(&mut restore(ARCHIVE), "check the credentials");
    fails(&mut restore("s3://other/node"), "404 NoSuchBucket");
    fails(&mut restore("s3://a b/node"), "no name of a bucket");
    fails(restore(ARCHIVE).env_remove("AWS_ALLOW_HTTP"), "AWS_ALLOW_HTTP");
    fails(restore(ARCHIVE).env("AWS_ENDPOINT_URL_S3", unused.to_string()), "no address such as");
    fails(restore(ARCHIVE).env("AWS_ACCESS_KEY_ID", "key\n"), "AWS_ACCESS_KEY_ID has a line break");
    assert_eq!(names(dir.path()), [""; 0]);
    assert_eq!(server.log_tail().matches("stands still").count(), 1, "{}", server.log_tail());
}

/// A signal comes while a directory is being made, and the process goes on for a second after it has cleaned up.
const LATE_END: &str = r#"
    #include <fcntl.h>
    #include <signal.h>
    #include <sys/stat.h>
    #include <unistd.h>
    int mkdir(const char *path, mode_t mode) { return usleep(200000), mkdirat(AT_FDCWD, path, mode); }
    int raise(int signal) { return sleep(1), kill(getpid(), signal); }
"#;

#[test]
fn temporary_files_do_not_stay() {
    let (store, within) = (Store::start(), temporary());
    archived(&Server::start(options(&store, ARCHIVE, &[])));
    store.rule(|request| if request.is("GET", "/logs/") { Fault::Hangs } else { Fault::Served });
    let verify = || program(&store, &["backup", "verify", ARCHIVE, "--within", text(within.path())]);
    let (library, _) = haypile_tests::preload::preload(LATE_END);
    for (signal, stay) in [("TERM", 0), ("KILL", 1)] {
        let mut child = verify()
            .env("LD_PRELOAD", library.path().join("preload.so"))
            .stderr(Stdio::null())
            .spawn()
            .expect("the program can be run");
        let dir = within.path().join(format!("haypile-verify-{}", child.id()));
        eventually("it has begun", || dir.join("lock").exists());
        harness::signal(child.id(), signal);
        assert!(!child.wait().expect("it is our child").success());
        assert_eq!(names(within.path()).len(), stay, "{signal}");
    }
    store.mend();
    ends(&mut verify(), true);
    assert_eq!(names(within.path()), [""; 0]);

    let place = temporary();
    let mut server = Server::start(archiving(1, text(place.path())));
    archived(&server);
    server.kill9();
    let piece = format!("logs/000/{}/0000004096-0000000000001#1", names(&place.path().join("logs/000"))[0]);
    let left = ["until.json#7", &piece, "notes#1"].map(|name| place.path().join(name));
    left.iter().for_each(|path| fs::write(path, "").expect("it is ours"));
    server.restart();
    archived(&server);
    assert_eq!(left.map(|path| path.exists()), [false, false, true]);
}

/// Turns every request away for a minute, from half a minute on, and cuts every fourth that it takes.
fn bad_day() -> impl FnMut(&mut Request) -> Fault {
    let (began, mut count) = (Instant::now(), 0);
    move |request| {
        if (30..90).contains(&began.elapsed().as_secs()) {
            return SLOW_DOWN;
        }
        count += 1;
        match (count % 8, &*request.method) {
            (0 | 4, "GET") => Fault::AnswerCut,
            (0, _) => Fault::AnswerLost,
            (4, _) => Fault::Reset,
            _ => Fault::Served,
        }
    }
}

#[test]
#[ignore = "it waits for a slow store for a quarter of an hour"]
fn a_hundred_mib_go_through_a_store_that_is_slow_throttles_and_cuts_connections() {
    const KEYS: u64 = (100 << 20) / VALUE_BYTES as u64;
    let store = Store::start();
    store.rate.store(512 << 10, Relaxed);
    // Half of it is in files, and half in the log.
    let mut server = with_files(0..KEYS / 2, options(&store, ARCHIVE, &[]));
    store.rule(bad_day());
    let began = Instant::now();
    eventually("the base is begun", || !store.content().uploads.is_empty());
    write(&server, KEYS / 2..KEYS);
    let written_ms = now_ms();
    while !reaches(&server, written_ms) {
        assert!(began.elapsed() < Duration::from_secs(1500), "{}", server.log_tail());
        thread::sleep(Duration::from_secs(1));
    }
    let (mib, retries) = (store.received.load(Relaxed) >> 20, retries(&server));
    println!("archived in {:.0?}: {mib} MiB sent, {retries} retries", began.elapsed());
    archived(&server);
    eventually("no upload stays", || store.content().uploads.is_empty());
    server.terminate();
    store.rule(bad_day());
    store.sent.store(0, Relaxed);
    let (dir, began) = (temporary(), Instant::now());
    ends(&mut program(&store, &["restore", ARCHIVE, text(dir.path())]), true);
    println!("restored in {:.0?}: {} MiB fetched", began.elapsed(), store.sent.load(Relaxed) >> 20);
    has_values(dir.path(), 0..KEYS);
}

#[test]
#[ignore = "it waits for five minutes"]
fn a_restore_gives_up_after_minutes_and_the_archive_never() {
    let store = Store::start();
    let server = Server::start(options(&store, ARCHIVE, &[]));
    archived(&server);
    store.rule(|request| if request.key.contains("/logs/") { SLOW_DOWN } else { Fault::Served });
    write(&server, 0..2);
    let (dir, began) = (temporary(), Instant::now());
    let restore = || program(&store, &["restore", ARCHIVE, text(dir.path())]);
    assert!(ends(&mut restore(), false).contains("tried for 5 minutes") && began.elapsed().as_secs() >= 300);
    says(&server, "tried for 5 minutes");
    write(&server, 2..4);
    store.mend();
    archived(&server);
    ends(&mut restore(), true);
    has_values(dir.path(), 0..4);
}
