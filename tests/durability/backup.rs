//! Backups of a running node: all shards at one moment, whole or not there at all, and restored as a node of its own.

mod archive;
mod certificates;
mod changes;
mod clusters;
mod damaged;
mod faults;
mod healing;
mod moments;
mod other_files;
mod store;

use haypile_tests::harness::{Client, Options, Server, Value, haypile_binary, installed};
use haypile_tests::nodes::{assert_same, caught_up, contents, eventually, info, is_up, pk, replicate};
use haypile_tests::{args, repository};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};
use tempfile::TempDir;

fn temporary() -> TempDir {
    TempDir::with_prefix("haypile-backup-").expect("the temporary directory is writable")
}

fn haypile(words: &[&str]) -> Output {
    let mut command = Command::new(haypile_binary());
    command.args(words).env_remove("HAYPILE_PASSWORD");
    command.output().expect("the program can be run")
}

fn said(output: &Output) -> String {
    [&output.stdout[..], &output.stderr].map(|text| String::from_utf8_lossy(text).into_owned()).concat()
}

fn succeeds(words: &[&str]) -> String {
    let output = haypile(words);
    assert!(output.status.success(), "{words:?}: {}\n{}", output.status, said(&output));
    said(&output)
}

/// It must fail with this in its message.
fn refused(words: &[&str], why: &str) {
    let output = haypile(words);
    let said = said(&output);
    assert!(!output.status.success() && said.contains(why), "{words:?}: {}\n{said}", output.status);
}

fn text(path: &Path) -> &str {
    path.to_str().expect("temporary paths are text")
}

/// Makes a backup as an operator does. Returns its directory.
fn back_up(server: &Server) -> PathBuf {
    let output = haypile(&["backup", "-p", &server.port().to_string()]);
    assert!(output.status.success(), "{}\n{}", said(&output), server.log_tail());
    PathBuf::from(String::from_utf8_lossy(&output.stdout).trim_end())
}

fn verify(backup: &Path) -> String {
    succeeds(&["backup", "verify", text(backup)])
}

/// A field of INFO persistence.
fn persistence(client: &mut Client, field: &str) -> String {
    let text = client.ask("INFO persistence").said();
    let line = text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':').map(str::to_owned));
    line.unwrap_or_else(|| panic!("no {field} in {text}"))
}

/// A node that runs on a restored backup.
struct Restored {
    server: Server,
    _dir: TempDir,
}

fn restored(backup: &Path) -> Restored {
    restored_with(backup, Options { shards: 0, ..Options::shards(2) })
}

fn restored_with(backup: &Path, options: Options) -> Restored {
    let dir = temporary();
    let data = dir.path().join("data");
    succeeds(&["restore", text(backup), text(&data)]);
    Restored { server: Server::start_on(&data, options), _dir: dir }
}

/// Whole backups below a directory: those that can be restored.
fn backups(dir: &Path) -> Vec<PathBuf> {
    let Ok(found) = fs::read_dir(dir) else { return Vec::new() };
    let all = found.map(|entry| entry.expect("it can be read").path());
    let mut whole: Vec<_> = all.filter(|path| path.join("backup.toml").exists()).collect();
    whole.sort();
    whole
}

fn number(value: &Value) -> i64 {
    match value.bytes() {
        Some(text) => String::from_utf8_lossy(text).parse().expect("a number"),
        None => 0,
    }
}

/// Has the clients stop, also when the test fails.
struct Stopping<'s>(&'s AtomicBool);

impl Drop for Stopping<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

const ACCOUNTS: usize = 64;
const START: i64 = 1000;

/// Moves money between accounts until told to stop, and after each transfer counts it under two keys, one after the
/// other. `seed`: of this client alone.
fn move_money(client: &mut Client, seed: usize, stop: &AtomicBool) -> u64 {
    let (mut at, mut done) = (seed, 0);
    while !stop.load(Relaxed) {
        at = (at * 1103 + 12345) % 1_000_003;
        let (from, to) = (at % ACCOUNTS, (at / ACCOUNTS) % ACCOUNTS);
        done += 1;
        let commands = [
            args!["MULTI"],
            args!["DECRBY", format!("account:{from}"), "7"],
            args!["INCRBY", format!("account:{to}"), "7"],
            args!["EXEC"],
        ];
        let sent = client.send_all(commands.iter().map(Vec::as_slice));
        // A server that is killed on purpose ends the work.
        if sent.is_err() || commands.iter().any(|_| client.read().is_err()) {
            break;
        }
        for name in ["first", "second"] {
            if client.call(&args!["SET", format!("{name}:{seed}"), done.to_string()]).is_err() {
                return done;
            }
        }
    }
    done
}

/// Waits until the node has counted another transfer. On a busy machine, a pause may pass without any.
fn await_transfer(server: &Server) {
    let mut client = server.client();
    let before = number(&client.ask("GET first:1"));
    eventually("a transfer is counted", || number(&client.ask("GET first:1")) > before);
}

fn open_accounts(server: &Server) {
    let mut fill = args!["MSET"];
    (0..ACCOUNTS).for_each(|number| fill.extend(args![format!("account:{number}"), START.to_string()]));
    assert_eq!(server.client().must(&fill), Value::ok());
}

/// Whether this is a state that the node was in: no transfer is half there, and nothing without what came before it.
/// Returns how many transfers had been counted.
fn check_moment(server: &Server, clients: usize, in_order: bool) -> i64 {
    let mut client = server.client();
    let mut read = args!["MGET"];
    (0..ACCOUNTS).for_each(|number| read.extend(args![format!("account:{number}")]));
    let sum: i64 = client.must(&read).items().iter().map(number).sum();
    assert_eq!(sum, ACCOUNTS as i64 * START);
    let mut counted = 0;
    for seed in 1..=clients {
        let [first, second] =
            ["first", "second"].map(|name| number(&client.must(&args!["GET", format!("{name}:{seed}")])));
        assert!(!in_order || first == second || first == second + 1, "client {seed}: {first}, then {second}");
        counted += first;
    }
    counted
}

#[test]
fn a_backup_under_load_is_one_moment_of_all_shards() {
    const CLIENTS: usize = 6;
    let server = Server::start(Options::shards(4));
    open_accounts(&server);
    let stop = AtomicBool::new(false);
    let backups: Vec<PathBuf> = thread::scope(|scope| {
        let _stopping = Stopping(&stop);
        for seed in 1..=CLIENTS {
            let (mut client, stop) = (server.client(), &stop);
            scope.spawn(move || move_money(&mut client, seed, stop));
        }
        let backup = |_| {
            thread::sleep(Duration::from_millis(700));
            await_transfer(&server);
            back_up(&server)
        };
        (0..4).map(backup).collect()
    });
    let mut before = 0;
    for backup in &backups {
        verify(backup);
        let node = restored(backup);
        let counted = check_moment(&node.server, CLIENTS, true);
        assert!(counted > before, "{counted} transfers, {before} in the backup before");
        before = counted;
    }
    assert_eq!(backups.len(), 4, "each has a directory of its own");
}

#[test]
fn slots_may_move_between_shards_meanwhile() {
    const CLIENTS: usize = 3;
    let server = Server::start(Options::shards(3));
    open_accounts(&server);
    let (stop, moves) = (AtomicBool::new(false), AtomicU64::new(0));
    let backups: Vec<PathBuf> = thread::scope(|scope| {
        let _stopping = Stopping(&stop);
        for seed in 1..=CLIENTS {
            let (mut client, stop) = (server.client(), &stop);
            scope.spawn(move || move_money(&mut client, seed, stop));
        }
        let (address, stop, moves) = (server.address(), &stop, &moves);
        scope.spawn(move || {
            for round in 0.. {
                if stop.load(Relaxed) {
                    break;
                }
                let said = pk(address, &format!("MOVESLOT {}-1023 {}", round * 100 % 900, round % 3));
                moves.fetch_add(u64::from(said == "OK"), Relaxed);
            }
        });
        await_transfer(&server);
        let backup = |_| {
            thread::sleep(Duration::from_millis(150));
            back_up(&server)
        };
        let mut backups: Vec<PathBuf> = (0..6).map(backup).collect();
        eventually("slots move", || moves.load(Relaxed) > 2);
        backups.push(back_up(&server));
        backups
    });
    for backup in &backups {
        let node = restored(backup);
        assert!(check_moment(&node.server, CLIENTS, true) > 0, "{}", backup.display());
    }
}

#[test]
fn a_replica_can_be_backed_up_under_load() {
    const CLIENTS: usize = 4;
    let (primary, replica) = (Server::start(Options::shards(3)), Server::start(Options::shards(2)));
    open_accounts(&primary);
    replicate(&replica, &primary);
    eventually("the replica has the accounts", || caught_up(&replica, &primary));
    let stop = AtomicBool::new(false);
    let backups: Vec<PathBuf> = thread::scope(|scope| {
        let _stopping = Stopping(&stop);
        for seed in 1..=CLIENTS {
            let (mut client, stop) = (primary.client(), &stop);
            scope.spawn(move || move_money(&mut client, seed, stop));
        }
        let backup = |_| {
            thread::sleep(Duration::from_millis(500));
            await_transfer(&replica);
            back_up(&replica)
        };
        (0..4).map(backup).collect()
    });
    for backup in &backups {
        let node = restored(backup);
        assert_eq!(info(&node.server, "role"), "master");
        assert!(check_moment(&node.server, CLIENTS, false) > 0);
    }
}

/// Keys of every type in several databases, small and large ones, some with an expiry.
fn fill(server: &Server) {
    let mut client = server.client();
    for db in [0, 3] {
        assert_eq!(client.ask(&format!("SELECT {db}")), Value::ok());
        for at in 0..300 {
            client.must_all(&[
                args!["SET", format!("string:{at}"), format!("value {at} of {db}")],
                args!["RPUSH", format!("list:{}", at % 7), at.to_string()],
                args!["SADD", format!("set:{}", at % 7), at.to_string()],
                args!["HSET", format!("hash:{}", at % 2), format!("field:{at}"), at.to_string()],
                args!["ZADD", format!("zset:{}", at % 2), at.to_string(), format!("member:{at}")],
                args!["XADD", "stream", format!("{}-1", at + 1), "field", at.to_string()],
            ]);
        }
        client.must(&args!["SET", "large", vec![b'x'; 300_000]]);
        client.must(&args!["SET", "ends", "later", "PXAT", "4102444800000"]);
        client.must(&args!["DEL", "string:7"]);
    }
    let library = "#!lua name=mine\nredis.register_function('answer', function() return 42 end)";
    client.must(&args!["FUNCTION", "LOAD", library]);
}

#[test]
fn a_restored_node_answers_every_key_and_is_a_node_of_its_own() {
    let mut server = Server::start(Options::shards(3));
    fill(&server);
    // Some of it is in files, some only in the log.
    server.terminate();
    server.restart();
    server.client().must(&args!["SET", "after the restart", "1"]);
    let before = contents(&server);
    let backup = back_up(&server);
    server.client().must(&args!["SET", "after the backup", "1"]);
    server.client().must(&args!["FLUSHDB"]);
    let [one, other] = [restored(&backup), restored(&backup)];
    assert!(contents(&one.server) == before, "something differs");
    assert_eq!(one.server.client().ask("FCALL answer 0"), Value::Int(42));
    let id = |server: &Server| {
        let text = server.client().ask("INFO server").said();
        text.lines().find_map(|line| line.strip_prefix("run_id:").map(str::to_owned)).expect("it has one")
    };
    let ids = [id(&server), id(&one.server), id(&other.server)];
    assert!(ids[0] != ids[1] && ids[1] != ids[2] && ids[0] != ids[2], "{ids:?}");
    // What restored nodes write does not change the backup.
    let new: Vec<_> = (0..5000).map(|at| args!["SET", format!("new:{at}"), vec![b'x'; 1000]]).collect();
    new.chunks(100).for_each(|some| drop(one.server.client().must_all(some)));
    verify(&backup);
    assert!(contents(&other.server) == before, "something differs");
}

#[test]
fn the_node_goes_on_without_changing_its_backups() {
    const KEYS: usize = 8000;
    let options = Options { cores: 1, ..Options::shards(2).memory_budget("64MiB") };
    let small = ["--binlog-segment-bytes", "1MiB", "--binlog-retention-bytes", "2MiB"];
    let server = Server::start(options.with(&small));
    let mut client = server.client();
    let value = |round: usize| vec![b'a' + round as u8; 2000];
    let all = |client: &mut Client, command: &dyn Fn(usize) -> Vec<Vec<u8>>| -> Vec<Value> {
        let some = |first| client.must_all(&(first..first + 100).map(command).collect::<Vec<_>>());
        (0..KEYS).step_by(100).flat_map(some).collect()
    };
    let mut backups = Vec::new();
    for round in 0..4 {
        // Segments of the log are used again, and compactions replace RocksDB's files.
        let set = all(&mut client, &|at| args!["SET", format!("key:{at}"), value(round)]);
        assert!(set.iter().all(|answer| *answer == Value::ok()));
        backups.push(back_up(&server));
    }
    for (round, backup) in backups.iter().enumerate() {
        verify(backup);
        let node = restored_with(backup, Options { shards: 0, ..Options::shards(1) });
        let mut client = node.server.client();
        let found = all(&mut client, &|at| args!["GET", format!("key:{at}")]);
        let wrong = found.iter().position(|found| *found != Value::Bulk(value(round)));
        assert_eq!(wrong, None, "a key of round {round}");
    }
}

#[test]
fn a_replica_can_follow_a_restored_node_and_leave_it_again() {
    let (primary, replica) = (Server::start(Options::shards(2)), Server::start(Options::shards(2)));
    fill(&primary);
    replicate(&replica, &primary);
    eventually("the replica has everything", || caught_up(&replica, &primary));
    let backup = back_up(&primary);
    // Both go on from the backup's moment, each on its own.
    primary.client().must(&args!["SET", "of the old node", "1"]);
    eventually("the replica has that, too", || caught_up(&replica, &primary));
    let node = restored(&backup);
    node.server.client().must(&args!["SET", "of the restored node", "1"]);
    replicate(&replica, &node.server);
    assert_same(&replica, &node.server);
    let has = |server: &Server, key: &str| server.client().must(&args!["EXISTS", key]) == Value::Int(1);
    assert!(has(&replica, "of the restored node") && !has(&replica, "of the old node"));
    replicate(&replica, &primary);
    assert_same(&replica, &primary);
    assert!(!has(&replica, "of the restored node") && has(&replica, "of the old node"));
    // The old node can follow the restored one, which is not taken for itself.
    replicate(&primary, &node.server);
    assert_same(&primary, &node.server);
    assert!(is_up(&primary));
}

#[test]
fn a_kill_during_a_backup_leaves_none_that_only_looks_whole() {
    const CLIENTS: usize = 2;
    let mut server = Server::start(Options::shards(4));
    open_accounts(&server);
    let dumps = server.data_dir().join("dump");
    let mut made = 0;
    for round in 0..8 {
        // Each client counts from the beginning, under keys of its own.
        let (before, clients) = (round * CLIENTS, (round + 1) * CLIENTS);
        let stop = AtomicBool::new(false);
        thread::scope(|scope| {
            for seed in before + 1..=clients {
                let (mut client, stop) = (server.client(), &stop);
                scope.spawn(move || move_money(&mut client, seed, stop));
            }
            thread::sleep(Duration::from_millis(50));
            assert_eq!(server.client().ask("BGSAVE"), Value::Simple(b"Background saving started".to_vec()));
            thread::sleep(Duration::from_millis(10 * round as u64));
            server.kill9();
            stop.store(true, Relaxed);
        });
        server.restart();
        check_moment(&server, clients, true);
        let left = fs::read_dir(server.data_dir()).expect("it is there").flatten();
        let left: Vec<_> = left.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
        assert!(!left.iter().any(|name| name.starts_with("backup")), "a start removes the rest: {left:?}");
        for backup in backups(&dumps).iter().skip(made) {
            verify(backup);
            check_moment(&restored(backup).server, clients, true);
        }
        made = backups(&dumps).len();
    }
    back_up(&server);
    let all = fs::read_dir(&dumps).expect("there is a backup").count();
    assert_eq!((backups(&dumps).len(), all), (made + 1, made + 1), "nothing half is left");
}

#[test]
fn a_stop_and_a_backup_do_not_wait_for_each_other() {
    let mut server = Server::start(Options::shards(4));
    open_accounts(&server);
    for wait_ms in [0, 0, 5, 20, 60] {
        let mut saving = server.client();
        saving.send(&args!["SAVE"]).expect("it is connected");
        thread::sleep(Duration::from_millis(wait_ms));
        let began = Instant::now();
        server.terminate();
        assert!(began.elapsed() < Duration::from_secs(20), "{:?}", began.elapsed());
        server.restart();
        check_moment(&server, 0, true);
        for backup in backups(&server.data_dir().join("dump")) {
            verify(&backup);
        }
    }
}

#[test]
fn the_commands_and_info_tell_the_truth() {
    let server = Server::start(Options::shards(2).with(&["--dump-prefix", "night-"]));
    let mut client = server.client();
    let started = client.ask("LASTSAVE").int().expect("a time");
    assert_eq!(persistence(&mut client, "rdb_saves"), "0");
    assert_eq!(persistence(&mut client, "last_backup"), "");
    let changes = |client: &mut Client| client.info("rdb_changes_since_last_save");
    let before = changes(&mut client);
    client.must(&args!["SET", "key", "value"]);
    assert!(changes(&mut client) > before);
    thread::sleep(Duration::from_millis(1100));
    assert_eq!(client.ask("SAVE"), Value::ok());
    assert_eq!(changes(&mut client), 0);
    client.must(&args!["SET", "other", "value"]);
    assert_eq!(changes(&mut client), 1);
    let saved = client.ask("LASTSAVE").int().expect("a time");
    assert!(saved > started, "{saved}, {started}");
    assert_eq!(persistence(&mut client, "rdb_last_save_time"), saved.to_string());
    assert_eq!(persistence(&mut client, "rdb_last_bgsave_status"), "ok");
    assert_eq!(persistence(&mut client, "rdb_bgsave_in_progress"), "0");
    assert_eq!(persistence(&mut client, "rdb_saves"), "1");
    let first = PathBuf::from(persistence(&mut client, "last_backup"));
    let name = first.file_name().expect("it has a name").to_string_lossy().into_owned();
    assert!(name.starts_with("night-20") && name.len() == "night-20261220-210432".len(), "{name}");
    verify(&first);
    // Several at once: one is made, the others are told so.
    let mut clients: Vec<Client> = (0..4).map(|_| server.client()).collect();
    clients.iter_mut().for_each(|client| client.send(&args!["SAVE"]).expect("it is connected"));
    let said: Vec<String> =
        clients.iter_mut().map(|client| client.read().expect("an answer").said()).collect();
    let busy = "ERR Background save already in progress";
    assert!(said.iter().all(|said| said == "OK" || said == busy) && said.iter().any(|said| said == "OK"));
    for (command, error) in [
        ("BGSAVE now", "ERR syntax error"),
        ("SAVE now", "ERR wrong number of arguments for 'save' command"),
        ("CONFIG SET dump-prefix ../up", "ERR CONFIG SET failed"),
        ("CONFIG SET dump-path /", "ERR CONFIG SET failed"),
    ] {
        let said = client.ask(command).said();
        assert!(said.starts_with(error), "{command}: {said}");
    }
}

#[test]
fn a_backup_that_fails_says_why_and_harms_nothing() {
    let dir = temporary();
    let file = dir.path().join("file");
    fs::write(&file, "not a directory").expect("it is writable");
    let server = Server::start(Options::shards(2).with(&["--dump-path", text(&file)]));
    let mut client = server.client();
    client.must(&args!["SET", "key", "value"]);
    let said = client.ask("SAVE").said();
    assert!(said.starts_with("ERR ") && said.contains(text(&file)), "{said}");
    assert_eq!(persistence(&mut client, "rdb_last_bgsave_status"), "err");
    assert_eq!(persistence(&mut client, "last_backup_error"), said[4..]);
    assert_ne!(persistence(&mut client, "rdb_changes_since_last_save"), "0");
    refused(&["backup", "-p", &server.port().to_string()], text(&file));
    fs::remove_file(&file).expect("it is ours");
    assert_eq!(client.ask("SAVE"), Value::ok());
    assert_eq!(persistence(&mut client, "rdb_last_bgsave_status"), "ok");
    assert_eq!(persistence(&mut client, "last_backup_error"), "");
    let backup = &backups(&file)[0];
    assert_eq!(restored(backup).server.client().ask("GET key"), Value::bulk("value"));
}

#[test]
fn old_backups_expire_and_nothing_else_does() {
    let server = Server::start(Options::shards(1));
    let (first, second) = (back_up(&server), back_up(&server));
    let dumps = first.parent().expect("it is in a directory").to_owned();
    let foreign = dumps.join("20200101-000000");
    fs::create_dir(&foreign).expect("it is writable");
    fs::write(foreign.join("photo"), "of a cat").expect("it is writable");
    let long_ago = std::time::SystemTime::now() - Duration::from_secs(3 * 24 * 3600);
    let manifest = fs::File::options().append(true).open(first.join("backup.toml")).expect("it has one");
    manifest.set_modified(long_ago).expect("it is ours");
    let third = back_up(&server);
    assert_eq!(backups(&dumps), [first, second.clone(), third.clone()], "0 days: for ever");
    assert_eq!(server.client().ask("CONFIG SET dump-expire 2"), Value::ok());
    let fourth = back_up(&server);
    assert_eq!(backups(&dumps), [second, third, fourth]);
    assert!(foreign.join("photo").exists());
}

#[test]
fn a_password_is_given_and_asked_for() {
    let server = Server::start(Options::shards(1).with(&["--requirepass", "secret"]));
    let port = server.port().to_string();
    refused(&["backup", "-p", &port], "NOAUTH");
    refused(&["backup", "-p", &port, "-a", "wrong"], "WRONGPASS");
    succeeds(&["backup", "-p", &port, "-a", "secret"]);
    // A user without a password is not taken for the default one.
    let mut client = server.client();
    assert_eq!(client.ask("AUTH secret"), Value::ok());
    assert_eq!(client.ask("ACL SETUSER ann on nopass +@all"), Value::ok());
    succeeds(&["backup", "-p", &port, "--user", "ann"]);
    refused(&["backup", "-p", &port, "--user", "bob"], "WRONGPASS");
}

#[test]
fn what_another_server_saves_is_no_backup() {
    if installed("redis-server") {
        let redis = Server::start(Options::redis());
        refused(&["backup", "-p", &redis.port().to_string()], "it is no haypile");
    }
}

#[test]
fn a_restore_goes_nowhere_where_something_is() {
    let mut server = Server::start(Options::shards(2));
    fill(&server);
    let (backup, dir) = (back_up(&server), temporary());
    let (backup, data) = (text(&backup), dir.path().join("data"));
    refused(&["restore", backup, text(&server.data_dir())], "haypile.id");
    fs::create_dir(&data).expect("it is ours");
    fs::write(data.join("letter"), "dear").expect("it is ours");
    refused(&["restore", backup, text(&data)], "letter");
    fs::remove_file(data.join("letter")).expect("it is ours");
    refused(&["restore", text(&data), text(&dir.path().join("other"))], "backup.toml");
    refused(&["restore", "/nowhere", text(&data)], "/nowhere");
    // It has no other moment to choose.
    for to in [&["restore", backup, text(&data)][..], &["backup", "verify", backup]] {
        refused(&[to, &["--at", "2026-01-31T12:00:00Z"]].concat(), "of one moment only");
    }
    succeeds(&["restore", backup, text(&data)]);
    refused(&["restore", backup, text(&data)], "haypile.id");
    succeeds(&["check", text(&data)]);
    // Nobody may take a backup for a data directory.
    server.terminate();
    let started = haypile(&["server", "--data-dir", backup, "--port", &server.port().to_string()]);
    assert!(!started.status.success() && said(&started).contains("no haypile.id"), "{}", said(&started));
}

/// Copies a backup, so that it can be damaged.
fn copied(backup: &Path) -> TempDir {
    let dir = temporary();
    let done = Command::new("cp").arg("-r").arg(backup).arg(dir.path().join("copy")).status();
    assert!(done.expect("cp is installed").success());
    dir
}

fn files_below(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).expect("it is there").flatten() {
        match entry.path() {
            path if path.is_dir() => files_below(&path, found),
            path => found.push(path),
        }
    }
}

#[test]
fn damage_to_any_file_of_a_backup_is_found() {
    let mut server = Server::start(Options::shards(2));
    fill(&server);
    server.terminate();
    server.restart();
    server.client().must(&args!["MSET", "a", "1", "b", "2", "c", "3", "d", "4"]);
    let backup = back_up(&server);
    let mut files = Vec::new();
    files_below(&backup, &mut files);
    assert!(files.iter().any(|path| path.extension().is_some_and(|of| of == "sst")), "{files:?}");
    for file in &files {
        let name = file.strip_prefix(&backup).expect("it was found below");
        let other = copied(&backup);
        let copy = other.path().join("copy");
        let content = fs::read(file).expect("it can be read");
        let mut changed = content.clone();
        // In a file of RocksDB, near the front stands data.
        let at = if name.extension().is_some_and(|of| of == "sst") { 20 } else { content.len() / 2 };
        match changed.get_mut(at) {
            Some(byte) => *byte ^= 0x10,
            None => changed.push(0),
        }
        fs::write(copy.join(name), &changed).expect("it is ours");
        refused(&["backup", "verify", text(&copy)], "");
        fs::remove_file(copy.join(name)).expect("it is ours");
        refused(&["backup", "verify", text(&copy)], text(name));
        let target = other.path().join("data");
        refused(&["restore", text(&copy), text(&target)], text(name));
        assert!(!target.join("haypile.id").exists());
    }
}

#[test]
fn a_directory_of_an_earlier_release_can_be_backed_up() {
    let releases = repository().join("tests/fixtures/releases");
    let all = fs::read_dir(releases).expect("it is part of the repository").flatten();
    for release in all.map(|entry| entry.path()).filter(|path| path.is_dir()) {
        let dir = temporary();
        let mut tar = Command::new("tar");
        tar.arg("-xf").arg(release.join("data.tar.xz")).arg("-C").arg(dir.path());
        assert!(tar.status().expect("tar is installed").success());
        let options = Options { shards: 0, ..Options::shards(2) };
        let server = Server::start_on(&dir.path().join("data"), options);
        let node = restored(&back_up(&server));
        let (have, want) = (contents(&node.server), contents(&server));
        assert!(have == want && !want.is_empty(), "{}: {} of {}", release.display(), have.len(), want.len());
    }
}

#[test]
fn clients_hardly_notice_a_backup() {
    let server = Server::start(Options::shards(2));
    let mut client = server.client();
    (0..2000).for_each(|at| drop(client.must(&args!["SET", format!("key:{at}"), vec![b'x'; 1000]])));
    let (stop, slowest_us) = (AtomicBool::new(false), AtomicU64::new(0));
    thread::scope(|scope| {
        let _stopping = Stopping(&stop);
        let (stop, slowest_us) = (&stop, &slowest_us);
        scope.spawn(move || {
            for at in 0.. {
                if stop.load(Relaxed) {
                    break;
                }
                let began = Instant::now();
                client.must(&args!["SET", format!("key:{}", at % 2000), "1"]);
                slowest_us.fetch_max(began.elapsed().as_micros() as u64, Relaxed);
            }
        });
        let slowest_during = |_| {
            slowest_us.store(0, Relaxed);
            back_up(&server);
            slowest_us.load(Relaxed)
        };
        let mut slowest: Vec<u64> = (0..11).map(slowest_during).collect();
        slowest.sort_unstable();
        println!("microseconds of the slowest write during each backup: {slowest:?}");
        // On a busy machine some wait for the disk, with or without a backup.
        assert!(slowest[5] < 300_000, "{slowest:?}");
    });
}
