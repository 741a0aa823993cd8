//! Running services move into a cluster with `haypile cluster import`: what it refuses, and that nothing is lost or done
//! twice, whatever is killed meanwhile.

use crate::program::Program;
use haypile_tests::harness::{Client, Options, Server, Value, haypile_binary, installed};
use haypile_tests::nodes::eventually;
use haypile_tests::redis_data::today::{self, Detail, Writes, assert_same, describe, run_known};
use haypile_tests::redis_data::{run_all, same_values, values, words};
use haypile_tests::{args, harness, redis_data};
use serde_json::json;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::Duration;
use tempfile::TempDir;

fn redis(arguments: &[&str]) -> Server {
    let options =
        Options::redis().with(&["--enable-debug-command", "yes", "--repl-diskless-sync-delay", "0"]);
    Server::start(options.with(arguments))
}

/// As a codis-server, it cannot hold writes. So an import stops in the middle of its last step, and asks the operator.
fn redis_without_pause() -> Server {
    redis(&"--user default on nopass ~* &* +@all -client|pause".split(' ').collect::<Vec<_>>())
}

/// Nodes that have found each other through a file.
struct Cluster {
    nodes: Vec<Server>,
    url: String,
    _dir: TempDir,
}

impl Cluster {
    fn of(count: usize) -> Cluster {
        let dir = tempfile::tempdir().expect("a directory");
        let url = format!("file://{}/shop", dir.path().display());
        let copies = count.to_string();
        let options = || Options::shards(1).with(&["--cluster", &url, "--cluster-copies", &copies]);
        let nodes = (0..count).map(|_| Server::start(options())).collect();
        eventually("every slot has a primary", || haypile(&["status", &url]).1);
        Cluster { nodes, url, _dir: dir }
    }

    fn client(&self) -> Client {
        let client = self.nodes[0].client();
        client.set_timeout(Duration::from_secs(30));
        client
    }

    fn import(&self, arguments: &[&str]) -> Program {
        Program::start("import", &self.url, arguments)
    }

    /// What it says when it ends by itself, which must be an error.
    fn refuses(&self, arguments: &[&str]) -> String {
        let (said, succeeded) = haypile(&[&["import", &self.url], arguments].concat());
        assert!(!succeeded, "{said}");
        said
    }
}

/// What `haypile cluster` says, and whether it has succeeded.
fn haypile(arguments: &[&str]) -> (String, bool) {
    let mut command = Command::new(haypile_binary());
    command.env("SOURCE_PASSWORD", "").arg("cluster").args(arguments).stdin(Stdio::null());
    let output = command.output().expect("it runs");
    (String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(), output.status.success())
}

/// The same command on keys that no other source has.
fn own(source: &str, command: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let own = |word: &Vec<u8>| match word.contains(&b':') {
        true => [source.as_bytes(), b"-", word].concat(),
        false => word.clone(),
    };
    command.iter().map(own).collect()
}

fn fill(server: &Server, source: &str, count: usize) {
    let mut client = server.client();
    client.ask("DEBUG QUICKLIST-PACKED-THRESHOLD 200b");
    run_all(&mut client, &values(count).iter().map(|command| own(source, command)).collect::<Vec<_>>());
}

/// Writes to a source until it takes no more, or this is ended.
struct Load {
    ends: Arc<AtomicBool>,
    thread: JoinHandle<usize>,
}

impl Load {
    fn start(server: &Server, source: &'static str) -> Load {
        let (ends, mut client) = (Arc::new(AtomicBool::new(false)), server.client());
        client.set_timeout(Duration::from_secs(5));
        let end = ends.clone();
        let thread = spawn(move || {
            let mut n = 0;
            while !end.load(Ordering::Relaxed) {
                let lines = (n..n + 50).flat_map(redis_data::write);
                let lines = lines.filter(|line| !line.starts_with("SELECT") && !line.starts_with("MOVE"));
                let batch: Vec<_> = lines.map(|line| own(source, &words(&line))).collect();
                client.send_all(batch.iter().map(Vec::as_slice)).expect("it is connected");
                // Some are errors because their key or group is gone. When the service moves, clients wait in vain.
                if batch.iter().any(|_| client.read().is_err()) {
                    break;
                }
                n += 50;
                // The cluster runs on the same machine, and perhaps unoptimised.
                sleep(Duration::from_millis(60));
            }
            n
        });
        Load { ends, thread }
    }

    fn end(self) -> usize {
        self.ends.store(true, Ordering::Relaxed);
        self.thread.join().expect("it wrote")
    }
}

fn keys(client: &mut Client) -> Vec<Vec<u8>> {
    let reply = client.ask("KEYS *");
    let mut keys: Vec<_> = reply.items().iter().map(|key| key.bytes().expect("a name").to_vec()).collect();
    keys.sort();
    keys
}

/// Compares the cluster with all its sources, key by key. Returns how many there are.
#[track_caller]
fn assert_moved(cluster: &Cluster, sources: &[&Server]) -> usize {
    let (mut here, mut expected) = (cluster.client(), Vec::new());
    for source in sources {
        let mut there = source.client();
        let keys = keys(&mut there);
        expected.extend(keys.iter().cloned());
        same_values(&mut there, &mut here, &keys, false);
    }
    expected.sort();
    let found = keys(&mut here);
    let differs = |one: &[Vec<u8>], other: &[Vec<u8>]| {
        let gone = one.iter().find(|key| other.binary_search(key).is_err());
        gone.map(|key| key.escape_ascii().to_string())
    };
    assert_eq!((differs(&expected, &found), differs(&found, &expected)), (None, None));
    found.len()
}

/// Two servers under load move into a cluster of three, while the program and a node of the cluster are killed.
fn moves_under_load(count: usize, kills: usize) {
    if !installed("redis-server") {
        return;
    }
    let sources = [redis(&[]), redis(&[])];
    fill(&sources[0], "one", count);
    fill(&sources[1], "two", count);
    let load = [Load::start(&sources[0], "one"), Load::start(&sources[1], "two")];
    let mut cluster = Cluster::of(3);
    let from = sources.each_ref().map(|source| source.address().to_string());
    let arguments = ["--from", &from[0], "--from", &from[1]];
    let mut import = cluster.import(&arguments);
    import.says("copying about");
    import.kill9();
    let mut import = cluster.import(&arguments);
    import.says("everything is in the cluster");
    for kill in 0..kills {
        let node = 1 + kill % 2;
        cluster.nodes[node].kill9();
        sleep(Duration::from_secs(5));
        cluster.nodes[node].restart();
        sleep(Duration::from_secs(2));
    }
    import.types("finish");
    let said = import.succeeds();
    eprintln!("{said}{} writes", load.map(Load::end).iter().sum::<usize>());
    // Keys with a short life are over by now.
    sleep(Duration::from_secs(3));
    let moved = assert_moved(&cluster, &sources.each_ref());
    assert!(moved > 10 * count, "{moved} keys");
    assert_eq!(cluster.client().ask("SET of:a:client v"), Value::ok());
}

#[test]
fn a_service_under_load_moves_whatever_is_killed() {
    moves_under_load(100, 1);
}

#[test]
#[ignore = "takes minutes"]
fn a_large_service_under_load_moves_whatever_is_killed() {
    moves_under_load(5_000, 12);
}

/// A server with expiring fields and newer commands moves under load. `has_arrays`: it gets one, which is left out.
fn moves_from_today(options: Options, has_arrays: bool) {
    let source = Server::start(options.with(&["--repl-diskless-sync-delay", "0"]));
    let (cluster, mut client) = (Cluster::of(3), source.client());
    run_all(&mut client, &values(30));
    run_known(&mut client, today::values(600, 100));
    let arguments = ["--from", &source.address().to_string(), "--skip-unsupported"];
    if has_arrays {
        client.ask("ARSET old:array 0 a");
        let refused = cluster.refuses(&arguments[..2]);
        assert!(refused.contains("key \"old:array\" of type array"), "{refused}");
    }
    let writes = Writes::start(&source, 0);
    let mut import = cluster.import(&arguments);
    import.says("everything is in the cluster");
    run_known(&mut client, ["ARSET new:array 0 a", "RENAME new:array int:1"].map(String::from));
    sleep(Duration::from_secs(8));
    let next = writes.end();
    let compare = |source: &mut Client| {
        // Keys and fields with a short life end.
        sleep(Duration::from_secs(3));
        let expected = describe(source, &[0], Detail::Travelling);
        let mut found = describe(&mut cluster.client(), &[0], Detail::Travelling);
        found.remove("0 haypile:import");
        assert!(assert_same(&expected, &found) > 400);
    };
    // Before the comparison of the program, which would mend what the writes have left wrong.
    client.ask("SET last 1");
    eventually("the cluster has everything", || cluster.client().ask("GET last") == Value::bulk("1"));
    compare(&mut client);
    let writes = Writes::start(&source, next);
    import.types("finish");
    let said = import.succeeds();
    writes.end();
    compare(&mut client);
    for key in ["old:array", "new:array", "int:1"] {
        assert_eq!(said.contains(&format!("left out: key \"{key}\" of type array")), has_arrays, "{said}");
    }
}

#[test]
#[ignore = "make test-long"]
fn redis_8_moves_under_load() {
    Options::redis_8().into_iter().for_each(|options| moves_from_today(options, true));
}

#[test]
#[ignore = "make test-long"]
fn valkey_9_moves_under_load() {
    Options::valkey_9().into_iter().for_each(|options| moves_from_today(options, false));
}

#[test]
fn a_source_that_has_to_be_copied_again_leaves_nothing_behind() {
    if !installed("redis-server") {
        return;
    }
    let sources = [redis(&["--repl-backlog-size", "16kb"]), redis(&[])];
    let cluster = Cluster::of(1);
    let [mut one, mut two] = sources.each_ref().map(Server::client);
    for n in 0..300 {
        one.ask(&format!("RPUSH one:{n} a b {n}"));
        two.ask(&format!("SET two:{n} {n}"));
    }
    // In parts: a list of 6 MiB.
    let large = vec![b'x'; 3_000];
    let push = (0..2_000).map(|n| args!["RPUSH", "large", format!("{n}"), large]).collect::<Vec<_>>();
    run_all(&mut one, &push);
    let from = sources.each_ref().map(|source| source.address().to_string());
    let mut import = cluster.import(&["--from", &from[0], "--from", &from[1]]);
    import.says("everything is in the cluster");
    // It comes again as a whole.
    one.ask("RENAME large larger");
    // The program is away while more is written than the source keeps for it.
    import.signal("STOP");
    one.ask("CLIENT KILL TYPE replica");
    for n in 0..200 {
        one.ask(&format!("DEL one:{n}"));
    }
    for n in 0..300 {
        one.must(&args!["SET", format!("new:{n}"), vec![b'n'; 1_000]]);
    }
    import.signal("CONT");
    eventually("it is copied again", || one.info("sync_full") >= 2);
    // What is left of the old ones must not get into the new.
    for n in 0..200 {
        one.ask(&format!("RPUSH one:{n} new"));
    }
    two.ask("FLUSHALL");
    two.ask("SET two:again 1");
    eventually("the other one is copied again", || two.info("sync_full") >= 2);
    let mut here = cluster.client();
    eventually("nothing is left of it", || here.ask("EXISTS two:7 two:8 two:again") == Value::Int(1));
    import.types("finish");
    let said = import.succeeds();
    assert_eq!(assert_moved(&cluster, &sources.each_ref()), 300 + 300 + 1 + 1, "{said}");
    assert_eq!(here.ask("LRANGE one:7 0 -1"), Value::Array(vec![Value::bulk("new")]));
}

impl Program {
    fn signal(&self, name: &str) {
        harness::signal(self.child.id(), name);
    }
}

#[test]
fn a_source_that_comes_back_empty_does_not_empty_the_cluster() {
    if !installed("redis-server") {
        return;
    }
    let (mut source, cluster) = (redis(&["--appendonly", "no"]), Cluster::of(1));
    source.client().ask("SET a 1");
    let mut import = cluster.import(&["--from", &source.address().to_string()]);
    import.says("everything is in the cluster");
    source.kill9();
    source.restart();
    assert_eq!(source.client().ask("DBSIZE"), Value::Int(0));
    import.says("has been restarted or replaced");
    assert!(!import.child.wait().expect("it is our child").success());
    assert_eq!(cluster.client().ask("GET a"), Value::bulk("1"));
}

#[test]
fn an_import_does_not_finish_once_another_has_begun_anew() {
    if !installed("redis-server") {
        return;
    }
    let (source, cluster) = (redis(&[]), Cluster::of(1));
    source.client().ask("SET a 1");
    let from = source.address().to_string();
    let mut first = cluster.import(&["--from", &from]);
    first.says("everything is in the cluster");
    let mut second = cluster.import(&["--from", &from]);
    second.says("beginning anew");
    first.types("finish");
    first.says("another program imports into this cluster");
    second.types("finish");
    second.succeeds();
    assert_eq!(cluster.client().ask("GET a"), Value::bulk("1"));
}

#[test]
fn what_cannot_move_is_refused_with_the_reason() {
    if !installed("redis-server") {
        return;
    }
    let sources = [redis(&[]), redis(&["--databases", "32"])];
    let cluster = Cluster::of(1);
    let [mut one, mut two] = sources.each_ref().map(Server::client);
    let from = sources.each_ref().map(|source| source.address().to_string());
    let refuses = |arguments: &[&str], reason: &str| {
        let said = cluster.refuses(arguments);
        assert!(said.contains(reason), "{reason}: {said}");
    };
    refuses(&["--from", &from[0], "--from", &from[0]], "are the same server");
    refuses(&["--from", &cluster.nodes[0].address().to_string()], "is a node of haypile");
    refuses(&["--from", "127.0.0.1:1"], "127.0.0.1:1: Connection refused");
    one.ask("SET a 1");
    two.ask("SET a 2");
    refuses(&["--from", &from[0], "--from", &from[1], "--finish"], "both have a key \"a\"");
    two.ask("DEL a");
    two.ask("SELECT 16");
    two.ask("SET b 1");
    refuses(&["--from", &from[1]], "has keys in database 16, and the cluster says");
    two.ask("FLUSHALL");
    two.ask(&format!("REPLICAOF 127.0.0.1 {}", sources[0].port()));
    refuses(
        &["--from", &from[1]],
        &format!("is a replica: name its primary, 127.0.0.1:{}", sources[0].port()),
    );
    // The cluster has keys of another application.
    let mut here = cluster.client();
    here.ask("FLUSHALL");
    here.ask("SET ours 1");
    refuses(&["--from", &from[0], "--finish"], "the cluster has keys, such as \"ours\" in table 0");
    assert_eq!(here.ask("GET ours"), Value::bulk("1"));
    cluster.import(&["--from", &from[0], "--finish", "--replace"]).succeeds();
    assert_eq!((here.ask("GET ours"), here.ask("GET a")), (Value::NilBulk, Value::bulk("1")));
    // Now it belongs to the clients.
    refuses(&["--from", &from[0], "--finish"], "the cluster has keys, such as \"a\" in table 0");
}

#[test]
fn keys_that_cannot_be_compared_end_the_import_with_the_reason() {
    if !installed("redis-server") {
        return;
    }
    let user = "--user default on nopass ~* &* +@all -scan".split(' ').collect::<Vec<_>>();
    let (source, cluster) = (redis(&user), Cluster::of(1));
    source.client().ask("SET a 1");
    let said = cluster.refuses(&["--from", &source.address().to_string(), "--finish"]);
    assert!(said.contains("cannot be compared: NOPERM"), "{said}");
}

/// A Codis's dashboard: answers with what the function returns.
fn dashboard(stats: impl Fn() -> serde_json::Value + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let address = listener.local_addr().expect("it is bound");
    spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let (mut request, mut count) = ([0; 1024], 0);
            while !request[..count].ends_with(b"\r\n\r\n") {
                let more = stream.read(&mut request[count..]).expect("it asks");
                assert!(more > 0, "it ends in the middle of a request");
                count += more;
            }
            assert!(
                request[..count].starts_with(b"GET /topom/stats HTTP/1.0\r\n"),
                "{:?}",
                &request[..count]
            );
            let body = stats().to_string();
            write!(stream, "HTTP/1.0 200 OK\r\nContent-Type: application/json\r\n\r\n{body}")
                .expect("it reads");
        }
    });
    address
}

#[test]
fn the_groups_of_a_codis_move() {
    if !installed("redis-server") {
        return;
    }
    let sources = [0; 2].map(|_| redis_without_pause());
    let cluster = Cluster::of(1);
    let from = sources.each_ref().map(|source| source.address().to_string());
    let moving = Arc::new(AtomicBool::new(true));
    let is_moving = moving.clone();
    let dashboard = dashboard(move || {
        let action = match is_moving.load(Ordering::Relaxed) {
            true => json!({"index": 1, "state": "migrating", "target_id": 2}),
            false => json!({}),
        };
        let slots = [
            json!({"id": 0, "group_id": 1, "action": action}),
            json!({"id": 1, "group_id": 2, "action": {}}),
        ];
        let group = |id: usize| json!({"id": id, "servers": [{"server": from[id - 1]}], "promoting": {}});
        json!({"slots": slots, "group": {"models": [group(1), group(2)]}})
    });
    let dashboard = dashboard.to_string();
    let said = cluster.refuses(&["--codis", &dashboard]);
    assert!(said.contains("slot 0 is on its way to another group"), "{said}");
    moving.store(false, Ordering::Relaxed);
    for (at, source) in sources.iter().enumerate() {
        for n in 0..100 {
            source.client().ask(&format!("SET group{at}:{n} {n}"));
        }
    }
    // A sentinel sends messages all the time. They are no writes.
    let (ends, mut sentinel) = (Arc::new(AtomicBool::new(false)), sources[1].client());
    let end = ends.clone();
    let messages = spawn(move || {
        while !end.load(Ordering::Relaxed) {
            sentinel.ask("PUBLISH __sentinel__:hello x");
            sleep(Duration::from_millis(500));
        }
    });
    let mut import = cluster.import(&["--codis", &dashboard, "--finish"]);
    import.says("Stop the clients that write there, and type finish again");
    sources[0].client().ask("SET last 1");
    import.types("finish");
    import.succeeds();
    ends.store(true, Ordering::Relaxed);
    messages.join().expect("it has sent messages");
    assert_eq!(assert_moved(&cluster, &sources.each_ref()), 201);
}

#[test]
fn an_import_does_not_finish_if_a_source_was_copied_again_after_the_comparison() {
    if !installed("redis-server") {
        return;
    }
    let (source, cluster) = (redis_without_pause(), Cluster::of(1));
    let mut there = source.client();
    there.ask("SET a 1");
    let mut import = cluster.import(&["--from", &source.address().to_string(), "--finish"]);
    import.says("Stop the clients that write there, and type finish again");
    there.ask("FLUSHALL");
    there.ask("SET b 1");
    eventually("it is copied again", || there.info("sync_full") >= 2);
    import.types("finish");
    import.says("an old server had to be copied again");
    assert!(!import.child.wait().expect("it is our child").success());
}

/// Copies bytes until either side closes. `look` sees them first, and may wait.
fn pass(mut from: TcpStream, mut to: TcpStream, mut look: impl FnMut(&[u8])) {
    let mut bytes = vec![0; 64 << 10];
    while let Ok(length @ 1..) = from.read(&mut bytes) {
        look(&bytes[..length]);
        if to.write_all(&bytes[..length]).is_err() {
            break;
        }
    }
    // It may be closed already.
    let _closed = to.shutdown(Shutdown::Both);
}

/// A way to `source` on which the first SCAN is preceded by an INCR of `n`. The replication stream stands still before that
/// INCR, until `goes_on` is set.
fn incremented_before_the_scan(source: SocketAddr, goes_on: Arc<AtomicBool>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let (address, is_done) = (listener.local_addr().expect("it is bound"), Arc::new(AtomicBool::new(false)));
    let has = |bytes: &[u8], name: &str| String::from_utf8_lossy(bytes).contains(&format!("\n{name}\r"));
    spawn(move || {
        for client in listener.incoming().flatten() {
            let server = TcpStream::connect(source).expect("it listens");
            let [to_client, to_server] = [&client, &server].map(|of| of.try_clone().expect("a descriptor"));
            let (is_done, goes_on) = (is_done.clone(), goes_on.clone());
            let increments = move |bytes: &[u8]| {
                if has(bytes, "SCAN") && !is_done.swap(true, Ordering::Relaxed) {
                    Client::connect(source).expect("it listens").ask("INCR n");
                }
            };
            let waits = move |bytes: &[u8]| {
                if has(bytes, "INCR") {
                    eventually("the stream may go on", || goes_on.load(Ordering::Relaxed));
                }
            };
            spawn(move || pass(client, to_server, increments));
            spawn(move || pass(server, to_client, waits));
        }
    });
    address
}

#[test]
fn a_write_during_the_comparison_does_not_hide_a_lost_one() {
    if !installed("redis-server") {
        return;
    }
    let (source, cluster, goes_on) =
        (redis_without_pause(), Cluster::of(1), Arc::new(AtomicBool::new(false)));
    source.client().ask("SET n 9");
    let from = incremented_before_the_scan(source.address(), goes_on.clone());
    let mut import = cluster.import(&["--from", &from.to_string()]);
    import.says("Type finish");
    // As if a failover had lost a DECR.
    cluster.client().ask("SET n 10");
    import.types("finish");
    import.says("Stop the clients that write there, and type finish again");
    goes_on.store(true, Ordering::Relaxed);
    source.client().ask("SET later 1");
    eventually("the stream has arrived", || cluster.client().ask("GET later") == Value::bulk("1"));
    // The last comparison has a time limit, so nothing may be left for it.
    eventually("both have the same", || cluster.client().ask("GET n") == source.client().ask("GET n"));
    assert_eq!(source.client().ask("GET n"), Value::bulk("10"));
}

#[test]
fn an_import_does_not_finish_if_another_begins_at_the_last_moment() {
    if !installed("redis-server") {
        return;
    }
    let (source, cluster) = (redis_without_pause(), Cluster::of(1));
    let (from, node) = (source.address().to_string(), cluster.nodes[0].address());
    let is_last = Arc::new(AtomicBool::new(false));
    let other_begins = is_last.clone();
    // An import asks the dashboard once more when it has checked all else.
    let dashboard = dashboard(move || {
        if other_begins.load(Ordering::Relaxed) {
            Client::connect(node).expect("it listens").ask("SET haypile:import other");
        }
        let group = json!({"id": 1, "servers": [{"server": from}], "promoting": {}});
        json!({"slots": [{"id": 0, "group_id": 1, "action": {}}], "group": {"models": [group]}})
    });
    let mut import = cluster.import(&["--codis", &dashboard.to_string(), "--finish"]);
    import.says("Stop the clients that write there, and type finish again");
    is_last.store(true, Ordering::Relaxed);
    import.types("finish");
    import.says("another program imports into this cluster");
    assert_eq!(cluster.client().ask("GET haypile:import"), Value::bulk("other"));
}

#[test]
fn databases_that_the_cluster_has_not_used_yet_are_imported() {
    let (source, cluster) = (redis(&[]), Cluster::of(3));
    let mut there = source.client();
    for line in ["SET k zero", "SELECT 3", "SET k three", "SET moved away"] {
        assert_eq!(there.ask(line), Value::ok());
    }
    let mut import = cluster.import(&["--from", &source.address().to_string()]);
    import.says("Type finish");
    for line in ["MOVE moved 7", "SELECT 15", "SET k fifteen"] {
        assert_eq!(there.ask(line).error_text(), "");
    }
    import.types("finish");
    import.succeeds();
    let mut here = cluster.client();
    for (db, key, value) in [(0, "k", "zero"), (3, "k", "three"), (7, "moved", "away"), (15, "k", "fifteen")]
    {
        assert_eq!(here.ask(&format!("SELECT {db}")), Value::ok());
        assert_eq!(here.ask("KEYS *").items(), [Value::bulk(key)], "database {db}");
        assert_eq!(here.ask(&format!("GET {key}")), Value::bulk(value), "database {db}");
    }
}

#[test]
fn an_import_leaves_alone_a_table_that_is_added_meanwhile() {
    let (source, cluster) = (redis(&[]), Cluster::of(1));
    let from = ["--from", &source.address().to_string()];
    assert_eq!(source.client().ask("SET k v"), Value::ok());
    let mut import = cluster.import(&from);
    import.says("Type finish");
    assert!(haypile(&["table", "add", "orders", &cluster.url, "--copies", "1"]).1);
    let mut orders = cluster.client();
    assert_eq!(orders.ask("SELECT 1"), Value::ok());
    assert_eq!(orders.ask("SET order 1"), Value::ok());

    // A repeat does not take them for its own either.
    import.kill9();
    assert!(cluster.refuses(&from).contains("such as \"order\" in table 1"));
    assert_eq!(orders.ask("GETDEL order"), Value::bulk("1"));
    let mut import = cluster.import(&from);
    import.says("Type finish");
    assert_eq!(orders.ask("SET order 2"), Value::ok());
    import.types("finish");
    import.succeeds();
    assert_eq!(orders.ask("GET order"), Value::bulk("2"));
}

#[test]
fn an_import_ends_before_it_writes_into_a_table_of_others() {
    let (source, cluster) = (redis(&[]), Cluster::of(1));
    let mut import = cluster.import(&["--from", &source.address().to_string()]);
    import.says("Type finish");
    let (mut here, mut there) = (cluster.client(), source.client());
    for (client, value) in [(&mut here, "ours"), (&mut there, "theirs")] {
        assert_eq!(client.ask("SELECT 4"), Value::ok());
        assert_eq!(client.ask(&format!("SET k {value}")), Value::ok());
    }
    import.says("has begun to use database 4");
    assert!(!import.child.wait().unwrap().success());
    assert_eq!(here.ask("GET k"), Value::bulk("ours"));
}

#[test]
fn nothing_is_replaced_unless_the_source_can_be_followed() {
    let source =
        redis(&"--user default on nopass ~* &* +@all -psync -sync -dump".split(' ').collect::<Vec<_>>());
    let cluster = Cluster::of(1);
    assert_eq!(cluster.client().ask("SET ours 1"), Value::ok());
    let mut import = cluster.import(&["--from", &source.address().to_string(), "--replace"]);
    import.says("NOPERM");
    assert_eq!(cluster.client().ask("GET ours"), Value::bulk("1"));
    assert!(!import.child.wait().unwrap().success());
}

#[test]
fn an_import_is_repeated_though_its_source_uses_other_databases_by_now() {
    let (source, cluster) = (redis(&[]), Cluster::of(1));
    let (from, mut there) = (["--from", &source.address().to_string()], source.client());
    there.must_all(&["SELECT 2", "SET job 1"].map(words));
    let mut import = cluster.import(&from);
    import.says("Type finish");
    import.kill9();
    there.must_all(&["DEL job", "SELECT 3", "SET job 2"].map(words));
    cluster.import(&[&from[..], &["--finish"]].concat()).succeeds();
    let replies = cluster.client().must_all(&["SELECT 2", "GET job", "SELECT 3", "GET job"].map(words));
    assert_eq!((&replies[1], &replies[3]), (&Value::NilBulk, &Value::bulk("2")));
}
