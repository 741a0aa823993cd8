//! Debian's redis-sentinel with two nodes: it must find the replica, and promote it when the primary is gone.
//!
//! Also, a client may tell a node to replicate from a Redis, as the sentinel of a replaced Redis does: what was
//! written on the node must stay.

use haypile_tests::harness::{Client, Options, Server, Value, free_address, installed};
use haypile_tests::nodes::power::{files, log_dir, put_back};
use haypile_tests::nodes::{
    assert_same, caught_up, eventually, info, is_up, patiently, replicate, restart_as_configured,
};
use haypile_tests::{args, nodes};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::{self, sleep};
use std::time::Duration;

/// For a sentinel that must not take a stalled node for gone.
const PATIENT_MS: u32 = 60_000;

/// A sentinel process that is killed when the test ends.
struct Sentinel {
    child: Child,
    address: SocketAddr,
}

impl Sentinel {
    /// `down_after_ms`: a node that has not answered for so long counts as gone.
    fn start(dir: &Path, primary: &Server, down_after_ms: u32) -> Sentinel {
        let address = free_address();
        let file = dir.join("sentinel.conf");
        let text = format!(
            "port {}\nbind 127.0.0.1\nsentinel monitor hay 127.0.0.1 {} 1\n\
             sentinel down-after-milliseconds hay {}\nsentinel failover-timeout hay 10000\n",
            address.port(),
            primary.port(),
            down_after_ms
        );
        std::fs::write(&file, text).expect("the directory is writable");
        let mut command = Command::new("redis-server");
        let log = std::fs::File::create(dir.join("sentinel.log")).expect("the directory is writable");
        let child = command.arg(&file).arg("--sentinel").stdin(Stdio::null()).stdout(log).spawn();
        Sentinel { child: child.expect("it is installed"), address }
    }

    fn ask(&self, words: &str) -> Option<Value> {
        let mut client = Client::connect(self.address).ok()?;
        Some(client.ask(words))
    }

    fn primary_port(&self) -> Option<String> {
        let told = self.ask("SENTINEL get-master-addr-by-name hay")?;
        Some(String::from_utf8_lossy(told.items().get(1)?.bytes()?).into_owned())
    }

    fn set_down_after(&self, ms: u32) {
        assert_eq!(self.ask(&format!("SENTINEL set hay down-after-milliseconds {ms}")), Some(Value::ok()));
    }

    fn replicas(&self) -> usize {
        self.ask("SENTINEL replicas hay").map_or(0, |told| told.items().len())
    }
}

impl Drop for Sentinel {
    fn drop(&mut self) {
        self.child.kill().expect("it is our child");
        self.child.wait().expect("it is our child");
    }
}

fn with_file(dir: &Path, name: &str, shards: u16) -> Server {
    let file = dir.join(name);
    std::fs::write(&file, "").expect("the directory is writable");
    Server::start(Options::shards(shards).with(&["-c", file.to_str().expect("a path of text")]))
}

/// A node shows its new role before the sentinel has rewritten its file and, last of all, disconnected its clients.
fn await_disconnection(mut client: Client) {
    eventually("the sentinel disconnects the clients", || client.call(&args!["PING"]).is_err());
}

#[test]
fn a_sentinel_makes_the_replica_the_primary_and_the_old_primary_its_replica() {
    if !installed("redis-server") {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let (mut first, second) =
        (with_file(dir.path(), "first.toml", 2), with_file(dir.path(), "second.toml", 2));
    first.client().must(&args!["SET", "before", "it"]);
    replicate(&second, &first);
    eventually("the link is up", || caught_up(&second, &first));
    let sentinel = Sentinel::start(dir.path(), &first, PATIENT_MS);
    eventually("the sentinel knows both", || sentinel.replicas() == 1);
    let bystander = first.client();
    // A failover on request, while both nodes are running.
    eventually("it is willing", || sentinel.ask("SENTINEL failover hay") == Some(Value::ok()));
    eventually("the second is the primary", || info(&second, "role") == "master");
    let at = |server: &Server| sentinel.primary_port() == Some(server.port().to_string());
    eventually("the sentinel says so", || at(&second));
    await_disconnection(bystander);
    eventually("the first follows", || caught_up(&first, &second));
    second.client().must(&args!["SET", "between", "both"]);
    assert_same(&first, &second);
    let kept = |name: &str| std::fs::read_to_string(dir.path().join(name)).expect("the file is there");
    assert!(kept("first.toml").contains(&format!("replicaof = \"127.0.0.1 {}\"", second.port())));
    // An automatic failover, when the primary is gone.
    let mut second = second;
    second.kill9();
    sentinel.set_down_after(1500);
    eventually("the first is the primary again", || info(&first, "role") == "master" && at(&first));
    first.client().must(&args!["SET", "after", "it"]);
    sentinel.set_down_after(PATIENT_MS);
    second.restart();
    // The sentinel watches it for eight seconds before it acts.
    await_disconnection(second.client());
    eventually("the second is told to follow", || info(&second, "role") == "slave");
    assert_same(&second, &first);
    first.terminate();
}

/// What programs have written, as far as WAIT has said that a replica has it.
type Kept = Mutex<Vec<String>>;

/// A program that asks the sentinel for the primary, again whenever that one is gone or refuses a write.
fn write_at_the_primary(sentinel: SocketAddr, program: usize, kept: &Kept, stop: &AtomicBool) {
    let primary = || {
        let told = Client::connect(sentinel).ok()?.call(&args!["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "hay"]);
        let port = told.ok()?.items().get(1)?.said().parse().ok()?;
        Client::connect(SocketAddr::from(([127, 0, 0, 1], port))).ok()
    };
    let mut number = 0;
    while !stop.load(Relaxed) {
        let Some(mut client) = primary() else {
            sleep(Duration::from_millis(20));
            continue;
        };
        while !stop.load(Relaxed) {
            // A node that comes back looks through all that was written.
            sleep(Duration::from_millis(10));
            number += 1;
            // They are on several shards.
            let keys: Vec<String> = (0..3).map(|key| format!("{program}:{number}:{key}")).collect();
            let mut commands: Vec<_> = keys.iter().map(|key| args!["SET", key, key]).collect();
            commands.push(args!["WAIT", "1", "500"]);
            let sent = client.send_all(commands.iter().map(Vec::as_slice));
            let replies: Vec<Value> = commands.iter().map_while(|_| client.read().ok()).collect();
            if sent.is_err()
                || replies.len() < commands.len()
                || replies[..3] != [(); 3].map(|()| Value::ok())
            {
                break;
            }
            if replies[3].int() >= Some(1) {
                kept.lock().expect("nobody panics with it").extend(keys);
            }
        }
    }
}

/// Others write without waiting, now to these shards, now to those, so that replicas lag differently behind.
fn load(nodes: &[SocketAddr], seed: u64, stop: &AtomicBool) {
    let mut random = StdRng::seed_from_u64(seed);
    while !stop.load(Relaxed) {
        sleep(Duration::from_millis(20));
        let node = nodes[random.random_range(0..nodes.len())];
        let Ok(mut client) = Client::connect(node) else { continue };
        let key = format!("load:{}", random.random_range(0..1000));
        let value = vec![b'x'; random.random_range(1..300)];
        let commands = vec![args!["SET", key, value]; random.random_range(1..100)];
        if client.send_all(commands.iter().map(Vec::as_slice)).is_ok() {
            // A replica refuses.
            let _replies = commands.iter().map_while(|_| client.read().ok()).count();
        }
    }
}

/// Panics if the node lacks any of these keys.
fn assert_has(node: &Server, keys: &[String]) {
    for keys in keys.chunks(1000) {
        let mut read = args!["MGET"];
        read.extend(keys.iter().map(|key| key.clone().into_bytes()));
        let has = patiently(node, &read);
        let lost = keys.iter().zip(has.items()).filter(|(key, value)| **value != Value::bulk(key));
        let lost: Vec<_> = lost.map(|(key, _)| key).collect();
        assert!(lost.is_empty(), "a replica had {} keys that are lost: {lost:?}", lost.len());
    }
}

/// Kills the primary again and again; each time the sentinel has to promote a replica that has all that counts.
fn fail_over(kills: usize) {
    if !installed("redis-server") {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let mut nodes: Vec<Server> = [3, 2, 3]
        .iter()
        .zip(["a", "b", "c"])
        .map(|(shards, name)| with_file(dir.path(), name, *shards))
        .collect();
    replicate(&nodes[1], &nodes[0]);
    replicate(&nodes[2], &nodes[0]);
    // From a primary that lives and is only slow, a change of roles may take writes.
    let sentinel = Sentinel::start(dir.path(), &nodes[0], 8000);
    eventually("it listens", || sentinel.ask("SENTINEL DEBUG INFO-PERIOD 300 PUBLISH-PERIOD 100").is_some());
    let addresses: Vec<SocketAddr> = nodes.iter().map(Server::address).collect();
    let (kept, stop) = (Kept::default(), AtomicBool::new(false));
    let count = || kept.lock().expect("nobody panics with it").len();
    thread::scope(|scope| {
        let _stopping = Stopping(&stop);
        for program in 0..6 {
            let (kept, stop, sentinel) = (&kept, &stop, sentinel.address);
            scope.spawn(move || write_at_the_primary(sentinel, program, kept, stop));
        }
        for seed in 0..2 {
            let (addresses, stop) = (&addresses, &stop);
            scope.spawn(move || load(addresses, seed, stop));
        }
        let mut primary = 0;
        for kill in 0..kills {
            let others = [(primary + 1) % 3, (primary + 2) % 3];
            eventually("both others follow", || {
                others.iter().all(|at| is_up(&nodes[*at])) && sentinel.replicas() == 2
            });
            let before = count();
            eventually("programs go on", || count() > before + 500);
            nodes[primary].kill9();
            let promoted = || {
                let port = sentinel.primary_port()?;
                others.into_iter().find(|at| nodes[*at].port().to_string() == port)
            };
            eventually("a replica is promoted", || {
                promoted().is_some_and(|at| info(&nodes[at], "role") == "master")
            });
            let next = promoted().expect("the sentinel has just said so");
            let all = kept.lock().expect("nobody panics with it").clone();
            eprintln!("{kill}: node {primary} was killed, {next} is promoted, {} keys count", all.len());
            assert_has(&nodes[next], &all);
            nodes[primary].restart();
            primary = next;
        }
        let before = count();
        eventually("programs go on", || count() > before + 500);
        stop.store(true, Relaxed);
        for replica in [(primary + 1) % 3, (primary + 2) % 3].map(|at| &nodes[at]) {
            eventually("it catches up", || caught_up(replica, &nodes[primary]));
            assert_has(replica, &kept.lock().expect("nobody panics with it").clone());
        }
    });
}

/// Has the programs stop, also when the test fails.
struct Stopping<'s>(&'s AtomicBool);

impl Drop for Stopping<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

#[test]
fn no_write_that_a_replica_had_is_lost_when_the_primary_is() {
    fail_over(2);
}

#[test]
#[ignore = "takes minutes"]
fn no_write_that_a_replica_had_is_lost_in_twenty_failovers() {
    fail_over(20);
}

const OWN_DATA: &str = "ERR a Redis would replace the data here, which did not come from one: REPLICAOF host port force drops it";

/// Codis's dashboard makes a node follow the group's first one, and tells the sentinel about the group.
#[test]
fn a_sentinel_fails_over_a_group_that_codis_has_made() {
    if !installed("redis-server") {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let (mut first, second) =
        (with_file(dir.path(), "first.toml", 2), with_file(dir.path(), "second.toml", 1));
    first.client().must(&args!["SET", "before", "it"]);
    let lead = format!("SLAVEOF 127.0.0.1 {}", first.port());
    let words = ["MULTI", "masterauth", &lead, "CONFIG REWRITE", "CLIENT KILL TYPE normal", "EXEC"];
    let commands = words.map(|line| match line {
        "masterauth" => args!["CONFIG", "SET", "masterauth", ""],
        line => line.split(' ').map(|word| word.as_bytes().to_vec()).collect(),
    });
    let replies = second.client().must_all(&commands);
    assert_eq!(replies[5].items()[..3], [Value::ok(), Value::ok(), Value::ok()], "{replies:?}");
    eventually("it follows", || caught_up(&second, &first));
    let sentinel = Sentinel::start(dir.path(), &first, 3000);
    eventually("it listens", || sentinel.ask("SENTINEL REMOVE hay") == Some(Value::ok()));
    let group = "codis-demo-1";
    for line in [
        format!("SENTINEL MONITOR {group} 127.0.0.1 {} 1", first.port()),
        format!("SENTINEL SET {group} parallel-syncs 1 down-after-milliseconds 3000 failover-timeout 10000"),
    ] {
        assert_eq!(sentinel.ask(&line), Some(Value::ok()), "{line}");
    }
    let replicas = || sentinel.ask(&format!("SENTINEL slaves {group}")).map_or(0, |told| told.items().len());
    eventually("the sentinel knows both", || replicas() == 1);
    let bystander = second.client();
    first.kill9();
    eventually("the other is the primary", || info(&second, "role") == "master");
    await_disconnection(bystander);
    assert_eq!(second.client().must(&args!["GET", "before"]), Value::bulk("it"));
    eventually("the sentinel says so", || {
        let told = sentinel.ask(&format!("SENTINEL get-master-addr-by-name {group}"));
        told.is_some_and(|told| told.items().get(1) == Some(&Value::bulk(second.port().to_string())))
    });
}

/// A Redis with a key, and a node that follows it.
fn redis_with_replica() -> Option<(Server, Server)> {
    if !installed("redis-server") {
        return None;
    }
    let redis = Server::start(Options::redis().with(&["--repl-diskless-sync-delay", "0"]));
    redis.client().must(&args!["SET", "old", "1"]);
    let node = Server::start(Options::shards(2));
    copy_from(&node, &redis);
    Some((redis, node))
}

fn copy_from(node: &Server, redis: &Server) {
    replicate(node, redis);
    eventually("it has the data of the Redis", || is_up(node) && get(node, "old") == Value::bulk("1"));
}

fn get(server: &Server, key: &str) -> Value {
    server.client().must(&args!["GET", key])
}

fn ask_to_follow(node: &Server, redis: &Server, more: &str) -> String {
    let reply = node.client().ask(&format!("SLAVEOF 127.0.0.1 {}{more}", redis.port()));
    reply.error_text()
}

#[test]
fn a_sentinel_of_a_redis_does_not_take_back_the_node_that_has_replaced_it() {
    let Some((redis, node)) = redis_with_replica() else { return };
    let dir = tempfile::tempdir().expect("a directory");
    let sentinel = Sentinel::start(dir.path(), &redis, PATIENT_MS);
    eventually("it listens", || sentinel.ask("SENTINEL DEBUG INFO-PERIOD 300").is_some());
    eventually("the sentinel knows the node", || sentinel.replicas() == 1);
    node.client().must(&args!["REPLICAOF", "NO", "ONE"]);
    node.client().must(&args!["SET", "new", "1"]);
    // The sentinel acts four of these periods after the promotion. Before its first write the node would obey.
    assert!(sentinel.ask("SENTINEL DEBUG PUBLISH-PERIOD 100").is_some());
    // On a node that obeys, the sentinel also sends all clients away.
    let mut client = node.client();
    let mut times_asked = || -> Option<u32> {
        let told = client.call(&args!["INFO", "commandstats"]);
        let text = told.expect("clients of a node that refuses stay connected").said();
        text.split_once("cmdstat_slaveof:calls=")?.1.split_once(',')?.0.parse().ok()
    };
    eventually("the sentinel insists that it follows the Redis", || times_asked() >= Some(3));
    drop(sentinel);
    assert_eq!((info(&node, "role"), get(&node, "new")), ("master".into(), Value::bulk("1")));
}

#[test]
fn what_was_written_after_a_redis_was_replaced_goes_by_force_only() {
    let Some((redis, mut node)) = redis_with_replica() else { return };
    redis.client().must(&args!["SET", "short", "1", "PX", "400"]);
    eventually("it follows", || {
        get(&node, "short") != Value::NilBulk || get(&redis, "short") == Value::NilBulk
    });
    node.client().must(&args!["REPLICAOF", "NO", "ONE"]);
    eventually("the key has expired", || node.client().ask("DBSIZE") == Value::Int(1));
    // Nobody has written: it goes back to the Redis as it came.
    copy_from(&node, &redis);
    node.kill9();
    node.restart();
    copy_from(&node, &redis);
    node.client().must(&args!["REPLICAOF", "NO", "ONE"]);
    node.client().must(&args!["SET", "new", "1"]);
    for _ in 0..2 {
        assert_eq!(ask_to_follow(&node, &redis, ""), OWN_DATA);
        assert_eq!((info(&node, "role"), get(&node, "new")), ("master".into(), Value::bulk("1")));
        node.client().must(&args!["SET", "new", "1"]);
        node.kill9();
        node.restart();
    }
    // A replica of that node has the same data, which is in no Redis either.
    let second = Server::start(Options::shards(1));
    copy_from(&second, &redis);
    replicate(&second, &node);
    assert_same(&second, &node);
    assert_eq!(ask_to_follow(&second, &redis, ""), OWN_DATA);
    assert_same(&second, &node);
    assert_eq!(ask_to_follow(&node, &redis, " force"), "");
    eventually("it follows", || is_up(&node) && get(&node, "new") == Value::NilBulk);
    // Its replica gets that data by a full sync, during which it refuses a promotion.
    eventually("its replica has the data of the Redis", || {
        get(&second, "new").is_nil() && get(&second, "old") == Value::bulk("1") && caught_up(&second, &node)
    });
    assert_eq!(second.client().ask("REPLICAOF NO ONE"), Value::ok());
    assert_eq!(second.client().ask("FLUSHALL"), Value::ok());
    copy_from(&second, &redis);
}

#[test]
fn a_start_that_is_to_follow_a_redis_keeps_what_did_not_come_from_one() {
    let Some((redis, mut node)) = redis_with_replica() else { return };
    node.client().must(&args!["REPLICAOF", "NO", "ONE"]);
    node.client().must(&args!["SET", "new", "1"]);
    node.terminate();
    node.options = node.options.clone().with(&["--replicaof", &format!("127.0.0.1 {}", redis.port())]);
    node.restart();
    let refuses = || nodes::info_text(&node).contains("REPLICAOF host port force drops it");
    eventually("it has met the Redis", || refuses() || is_up(&node));
    assert_eq!((info(&node, "master_link_status"), get(&node, "new")), ("down".into(), Value::bulk("1")));
    node.client().must(&args!["REPLICAOF", "NO", "ONE"]);
    assert_eq!(node.client().must(&args!["APPEND", "new", "2"]), Value::Int(2));
}

fn offset(node: &Server) -> u64 {
    info(node, "slave_repl_offset").parse().expect("a number")
}

/// A node whose configuration names its primary.
fn replica_of(primary: &Server, shards: u16) -> Server {
    let address = format!("127.0.0.1 {}", primary.port());
    let node = Server::start(Options::shards(shards).with(&[
        "--binlog-segment-bytes",
        "1MiB",
        "--replicaof",
        &address,
    ]));
    eventually("the link is up", || is_up(&node));
    node
}

/// Returns when WAIT has counted so many replicas.
fn write_and_wait(primary: &Server, keys: std::ops::Range<usize>, replicas: i64) {
    let mut client = primary.client();
    client.must_all(&keys.map(|key| args!["SET", format!("key{key}"), "value"]).collect::<Vec<_>>());
    assert_eq!(client.ask(&format!("WAIT {replicas} 0")).int(), Some(replicas));
}

#[test]
fn a_sentinel_promotes_the_replica_that_has_most_although_it_was_restarted() {
    if !installed("redis-server") {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let mut primary = Server::start(Options::shards(2));
    let (mut ahead, behind) = (replica_of(&primary, 3), replica_of(&primary, 1));
    write_and_wait(&primary, 0..50, 2);
    let sentinel = Sentinel::start(dir.path(), &primary, PATIENT_MS);
    eventually("the sentinel knows both", || sentinel.replicas() == 2);
    // It cannot come back without the password.
    assert_eq!(behind.client().ask("CONFIG SET masterauth wrong"), Value::ok());
    behind.signal("STOP");
    assert_eq!(primary.client().ask("CONFIG SET repl-timeout 2"), Value::ok());
    // A stall may cost the other one its link first.
    let listed = format!(",port={},", behind.port());
    eventually("it is cut off", || !nodes::info_text(&primary).contains(&listed));
    assert_eq!(primary.client().ask("CONFIG SET repl-timeout 60"), Value::ok());
    behind.signal("CONT");
    write_and_wait(&primary, 50..60, 1);
    // At once: what WAIT has counted is in the offset.
    ahead.kill9();
    let all: u64 = info(&primary, "master_repl_offset").parse().expect("a number");
    primary.kill9();
    ahead.restart();
    assert_eq!(offset(&ahead), all);
    assert!((1..all).contains(&offset(&behind)), "{}", offset(&behind));
    ahead.terminate();
    ahead.restart();
    assert_eq!(offset(&ahead), all);
    let is_seen = |replica: &Value| {
        let fields: Vec<String> = replica.items().iter().map(Value::said).collect();
        let has = |name: &str, value: &str| fields.chunks(2).any(|pair| pair == [name, value]);
        has("port", &ahead.port().to_string())
            && has("flags", "slave")
            && has("slave-repl-offset", &all.to_string())
    };
    eventually("the sentinel has met it again", || {
        sentinel.ask("SENTINEL replicas hay").is_some_and(|replicas| replicas.items().iter().any(is_seen))
    });
    sentinel.set_down_after(3000);
    eventually("another one is the primary", || sentinel.primary_port() != Some(primary.port().to_string()));
    assert_eq!(sentinel.primary_port(), Some(ahead.port().to_string()));
    assert_eq!(patiently(&ahead, &args!["GET", "key59"]), Value::bulk("value"));
}

#[test]
fn a_restarted_replica_shows_no_offset_that_it_does_not_have() {
    let mut primary = Server::start(Options::shards(1));
    let mut replicas = [1, 1, 2, 2].map(|shards| replica_of(&primary, shards));
    write_and_wait(&primary, 0..20, 4);
    let early: u64 = info(&primary, "master_repl_offset").parse().expect("a number");
    replicas[0].client().wait_for_first_flush();
    let logs = files(&log_dir(&replicas[0], 0));
    write_and_wait(&primary, 20..40, 4);
    let all: u64 = info(&primary, "master_repl_offset").parse().expect("a number");
    primary.kill9();
    let [unpowered, promoted, forced, kept] = &mut replicas;
    // The end of its log is lost, as with the power.
    unpowered.kill9();
    put_back(&log_dir(unpowered, 0), &logs);
    unpowered.restart();
    assert!(get(unpowered, "key39").is_nil() && offset(unpowered) <= early, "{}", offset(unpowered));
    for command in ["REPLICAOF NO ONE", "FLUSHALL"] {
        assert_eq!(promoted.client().ask(command), Value::ok());
    }
    assert_eq!(forced.client().ask(&format!("REPLICAOF 127.0.0.1 {} force", primary.port())), Value::ok());
    eventually("it has dropped everything", || forced.client().ask("DBSIZE") == Value::Int(0));
    for node in [promoted, forced] {
        node.kill9();
        restart_as_configured(node);
        assert_eq!(offset(node), 0);
    }
    // An offset counts the records of one primary.
    let absent = Server::prepare(Options::shards(1));
    replicate(kept, &absent);
    assert_eq!(offset(kept), 0);
    replicate(kept, &primary);
    assert_eq!(offset(kept), all);
}

#[test]
fn a_replica_keeps_its_offset_while_it_refuses_a_primary_without_data() {
    let mut primary = Server::start(Options::shards(2));
    let mut replica = replica_of(&primary, 2);
    write_and_wait(&primary, 0..20, 1);
    let all: u64 = info(&primary, "master_repl_offset").parse().expect("a number");
    primary.kill9();
    replica.kill9();
    std::fs::remove_dir_all(primary.data_dir()).expect("it is there");
    primary.restart();
    replica.restart();
    eventually("it refuses", || nodes::info_text(&replica).contains("force"));
    assert_eq!(offset(&replica), all);
}

#[test]
fn a_replica_of_a_redis_that_was_stopped_shows_its_offset() {
    let Some((mut redis, mut node)) = redis_with_replica() else { return };
    redis.client().must(&args!["SET", "new", "2"]);
    eventually("it has the write", || get(&node, "new") == Value::bulk("2") && offset(&node) > 0);
    let had = offset(&node);
    node.terminate();
    let all: u64 = info(&redis, "master_repl_offset").parse().expect("a number");
    redis.kill9();
    node.options = node.options.clone().with(&["--replicaof", &format!("127.0.0.1 {}", redis.port())]);
    node.restart();
    assert!((had..=all).contains(&offset(&node)), "{had} {} {all}", offset(&node));
}
