//! Tests with unmodified clients, and with programs that keep their jobs in a Redis.
//!
//! Most are scripts in clients/, for Python and Node; `make test` installs what they need.

use haypile_tests::harness::{Client, Options, Server, Value, haypile_binary};
use haypile_tests::scripts::{check, interpreter, run_script, run_to_end};
use haypile_tests::{args, nodes};
use redis::Commands;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

fn run_python(script: &str, server: &Server) {
    run_script(script, server.address());
}

fn python_passes(script: &str) {
    run_python(script, &Server::start(Options::shards(2)));
}

/// Runs a script on a node with one shard, and on one where most transactions and scripts are on several.
fn passes_on_any_shards(script: &str) {
    for shards in [1, 3] {
        run_script(script, Server::start(Options::shards(shards)).address());
    }
}

#[test]
fn redis_py_strings() {
    python_passes("strings.py");
}

#[test]
fn redis_py_pipelines() {
    python_passes("pipelines.py");
}

#[test]
fn redis_py_scan() {
    python_passes("scan.py");
}

#[test]
fn redis_py_expiry() {
    python_passes("expiry.py");
}

#[test]
fn redis_py_resp3() {
    python_passes("resp3.py");
}

#[test]
fn redis_py_caching() {
    python_passes("caching.py");
}

#[test]
fn redis_py_waiting() {
    python_passes("waiting.py");
}

#[test]
fn redis_py_pubsub() {
    python_passes("pubsub.py");
}

#[test]
fn redis_py_client_commands() {
    python_passes("client_commands.py");
}

#[test]
fn redis_py_programs() {
    passes_on_any_shards("programs.py");
}

#[test]
fn ioredis() {
    passes_on_any_shards("ioredis.js");
}

#[test]
fn node_redis() {
    passes_on_any_shards("node_redis.js");
}

#[test]
fn celery() {
    run_script("celery_tasks.py", Server::start(Options::shards(3)).address());
}

#[test]
fn rq() {
    run_script("rq_jobs.py", Server::start(Options::shards(3)).address());
}

#[test]
fn bullmq() {
    run_script("bullmq.js", Server::start(Options::shards(3)).address());
}

#[test]
fn bullmq_on_a_cluster() {
    let Some((_dir, _registry, nodes)) = nodes::registry::etcd_and_three(&[]) else { return };
    nodes::take_writes(&nodes);
    // The scripts of at least one of them run on another node.
    std::thread::scope(|scope| {
        for (node, prefix) in nodes.iter().zip(["{bull}a", "{bull}b"]) {
            let mut command = interpreter("bullmq.js", node.address());
            scope.spawn(move || run_to_end(command.env("PREFIX", prefix), prefix));
        }
    });
}

#[test]
fn a_failed_script_is_reported_without_waiting_for_its_workers() {
    let start = Instant::now();
    let run = || run_to_end(Command::new("sh").args(["-c", "sleep 60 & echo why; exit 3"]), "script");
    let failure = std::panic::catch_unwind(run).unwrap_err();
    assert_eq!(failure.downcast_ref::<String>().unwrap(), "script: exit status: 3\nwhy\n");
    assert!(start.elapsed() < Duration::from_secs(30));
}

/// A SORT that exceeds a turn runs on a snapshot; it must also find the keys that only its elements name.
#[test]
fn a_long_sort_finds_the_keys_its_elements_name() {
    const ELEMENTS: i64 = 3000;
    for shards in [1, 2] {
        let server = Server::start(Options::shards(shards));
        let mut client = server.client();
        for element in 0..ELEMENTS {
            client.must(&args!["SET", format!("weight_{element}"), (ELEMENTS - element).to_string()]);
            client.must(&args!["RPUSH", "list", element.to_string()]);
        }
        let reply = client.ask("SORT_RO list BY weight_* GET # GET weight_*");
        let expected = (0..ELEMENTS).rev().flat_map(|element| [element, ELEMENTS - element]);
        let expected: Vec<_> = expected.map(|number| Value::bulk(number.to_string())).collect();
        assert_eq!(reply.items(), expected, "{shards} shards");
        // This many arguments make it a large command.
        let mut large = args!["SORT_RO", "list", "LIMIT", "0", "1"];
        large.extend((0..2100).flat_map(|_| args!["GET", "weight_*"]));
        let first = Value::bulk(ELEMENTS.to_string());
        assert_eq!(client.must(&large).items(), vec![first; 2100], "{shards} shards");
    }
}

/// Starts a server with Redis Cluster's slots, and waits until it is ready.
fn cluster(cores: u16) -> Server {
    let options = Options { cores, ..Options::shards(cores) };
    let server = Server::start(options.with(&["--slot-hash", "crc16", "--shard-aware-ports", "on"]));
    let mut client = server.client();
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let info = client.ask("CLUSTER INFO");
        let text = String::from_utf8_lossy(info.bytes().unwrap_or_default()).into_owned();
        if text.contains("cluster_state:ok") {
            return server;
        }
        assert!(Instant::now() < deadline, "CLUSTER INFO: {info:?}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Cluster clients know where keys are: many commands must have run, and none of them on another core.
fn assert_no_hops(server: &Server) {
    let mut client = server.client();
    let (hops, commands) = (client.info("hops"), client.info("total_commands_processed"));
    assert!(hops == 0 && commands > 1_000, "{hops} hops of {commands} commands");
}

#[test]
fn redis_py_cluster() {
    for cores in [1, 2, 4] {
        let server = cluster(cores);
        run_python("cluster.py", &server);
        assert_no_hops(&server);
    }
}

#[test]
fn cluster_clients_are_sent_to_the_announced_address() {
    let server = cluster(2);
    let published = nodes::publish(&server, 2);
    run_script("announced.py", published);
    assert_eq!(server.client().info("hops"), 0, "every command went to its core");
}

/// Every core must appear as a node with its own slots, and all must report the same.
#[test]
fn every_core_is_a_node() {
    for cores in [1, 2, 4] {
        let server = cluster(cores);
        let slots = server.client().ask("CLUSTER SLOTS");
        let int = |value: &Value| value.int().expect("a number");
        let mut next = 0;
        for (core, range) in slots.items().iter().enumerate() {
            let [first, last, node] = range.items() else { panic!("{range:?}") };
            assert_eq!(int(first), next, "{slots:?}");
            next = int(last) + 1;
            let port = server.port() + 1 + core as u16;
            assert_eq!(int(&node.items()[1]), i64::from(port));
            let mut own = Client::connect(([127, 0, 0, 1], port).into()).expect("the core listens there");
            assert_eq!(own.ask("CLUSTER SLOTS"), slots);
            assert_eq!(own.ask("CLUSTER MYID").bytes(), node.items()[2].bytes());
            let nodes = own.ask("CLUSTER NODES");
            let nodes = String::from_utf8_lossy(nodes.bytes().expect("text")).into_owned();
            let myself: Vec<_> = nodes.lines().filter(|line| line.contains("myself,master")).collect();
            assert!(myself.len() == 1 && myself[0].contains(&format!("127.0.0.1:{port}@")), "{nodes}");
            assert_eq!(nodes.lines().count(), usize::from(cores));
            assert_eq!(own.ask("CLUSTER SHARDS").items().len(), usize::from(cores));
        }
        assert_eq!((next, slots.items().len()), (16_384, usize::from(cores)));
    }
}

/// A core's own port also serves keys of other cores; those commands hop.
#[test]
fn a_core_s_own_port_serves_every_key() {
    let server = cluster(2);
    for port in [server.port() + 1, server.port() + 2] {
        let mut own = Client::connect(([127, 0, 0, 1], port).into()).expect("the core listens there");
        for at in 0..100 {
            assert_eq!(own.ask(&format!("SET key:{at} {port}")), Value::ok());
            assert_eq!(own.ask(&format!("GET key:{at}")), Value::bulk(port.to_string()));
        }
    }
    assert!((100..300).contains(&server.client().info("hops")));
}

/// redis-cli -c must not be redirected.
#[test]
fn redis_cli_runs_on_a_cluster() {
    let server = cluster(2);
    for port in server.port()..server.port() + 3 {
        for at in 0..20 {
            let mut command = Command::new("redis-cli");
            command.args(["-c", "-p", &port.to_string(), "INCR", &format!("n:{at}")]);
            let said = check(command.output().expect("redis-cli is installed"), "redis-cli -c");
            assert_eq!(said.trim(), (port - server.port() + 1).to_string());
        }
    }
}

fn rust_client(server: &Server) -> redis::Client {
    redis::Client::open(format!("redis://127.0.0.1:{}/", server.port())).expect("a well-formed address")
}

#[test]
fn redis_crate_works() -> redis::RedisResult<()> {
    let server = Server::start(Options::shards(2));
    let mut connection = rust_client(&server).get_connection()?;
    let () = connection.set("k", "v")?;
    assert_eq!(connection.get::<_, String>("k")?, "v");
    assert_eq!(connection.get::<_, Option<String>>("none")?, None);
    assert_eq!(connection.incr::<_, _, i64>("n", 5)?, 5);
    let () = connection.mset(&[("a", b"\0\xff".to_vec()), ("b", vec![])])?;
    let values: Vec<Option<Vec<u8>>> = connection.mget(&["a", "b", "c"])?;
    assert_eq!(values, [Some(b"\0\xff".to_vec()), Some(vec![]), None]);
    let began = Instant::now();
    assert!(connection.expire::<_, bool>("k", 100)?);
    let ttl = connection.ttl::<_, i64>("k")?;
    assert!((99 - began.elapsed().as_secs() as i64..=100).contains(&ttl), "{ttl}");

    let mut pipe = redis::pipe();
    for at in 0..1_000 {
        pipe.set(format!("p:{at}"), at).ignore().get(format!("p:{at}"));
    }
    let numbers: Vec<i64> = pipe.query(&mut connection)?;
    assert_eq!(numbers, (0..1_000).collect::<Vec<i64>>());

    let keys: Vec<String> = connection.scan_match::<_, String>("p:*")?.collect::<Result<_, _>>()?;
    assert!(keys.len() >= 1_000, "{} keys", keys.len());
    let error = redis::cmd("GET").query::<()>(&mut connection).expect_err("an argument is missing");
    assert!(error.to_string().contains("wrong number of arguments"), "{error}");
    Ok(())
}

#[test]
fn redis_crate_works_in_resp3() -> redis::RedisResult<()> {
    let server = Server::start(Options::shards(2));
    let address = format!("redis://127.0.0.1:{}/?protocol=resp3", server.port());
    let mut connection = redis::Client::open(address)?.get_connection()?;
    let () = connection.set("k", 7)?;
    assert_eq!(connection.get::<_, i64>("k")?, 7);
    assert_eq!(connection.get::<_, Option<i64>>("none")?, None);
    Ok(())
}

/// Transactions that are tried again, and messages, in both protocols.
#[test]
fn redis_crate_transactions_and_messages() -> redis::RedisResult<()> {
    const TIMES: i64 = 50;
    for (shards, protocol) in [(1, "resp2"), (3, "resp2"), (3, "resp3")] {
        let server = Server::start(Options::shards(shards));
        let address = format!("redis://127.0.0.1:{}/?protocol={protocol}", server.port());
        let client = redis::Client::open(address)?;
        let count = || {
            let mut connection = client.get_connection()?;
            for _ in 0..TIMES {
                let keys = ["count", "copy"];
                let (_, _): (i64, i64) = redis::transaction(&mut connection, &keys, |connection, pipe| {
                    let next = connection.get::<_, Option<i64>>("count")?.unwrap_or(0) + 1;
                    pipe.set("count", next).ignore().incr("copy", 1).get("count").query(connection)
                })?;
            }
            redis::RedisResult::Ok(())
        };
        std::thread::scope(|scope| {
            let others = [scope.spawn(count), scope.spawn(count)];
            others.into_iter().try_for_each(|other| other.join().expect("it does not panic"))
        })?;
        let mut connection = client.get_connection()?;
        assert_eq!(connection.mget::<_, (i64, i64)>(&["count", "copy"])?, (2 * TIMES, 2 * TIMES));

        let mut listening = client.get_connection()?;
        let mut listening = listening.as_pubsub();
        listening.subscribe("news")?;
        listening.psubscribe("n*")?;
        assert_eq!(connection.publish::<_, _, i64>("news", "x")?, 2);
        for pattern in [None, Some("n*".to_owned())] {
            let message = listening.get_message()?;
            assert_eq!((message.get_pattern()?, message.get_payload()?), (pattern, "x".to_owned()));
        }
    }
    Ok(())
}

#[test]
fn redis_crate_cluster_client_works() -> redis::RedisResult<()> {
    let server = cluster(2);
    let node = format!("redis://127.0.0.1:{}/", server.port());
    let client = redis::cluster::ClusterClient::new(vec![node])?;
    let mut connection = client.get_connection()?;
    for at in 0..1_000 {
        let () = connection.set(format!("key:{at}"), at)?;
    }
    for at in 0..1_000 {
        assert_eq!(connection.get::<_, i64>(format!("key:{at}"))?, at);
    }
    Ok(())
}

/// Runs the string tests of redis-benchmark; they must end without an error.
fn benchmark(server: &Server, pipeline: &str) {
    let mut command = Command::new("redis-benchmark");
    command.args(["-h", "127.0.0.1", "-p", &server.port().to_string(), "-q", "-n", "20000", "-P", pipeline]);
    command.args(["-t", "ping,set,get,incr,mset", "-r", "10000", "-d", "128"]);
    let said = check(command.output().expect("redis-benchmark is installed"), "redis-benchmark");
    for test in ["PING_INLINE: ", "PING_MBULK: ", "SET: ", "GET: ", "INCR: ", "MSET (10 keys): "] {
        let done = said
            .split(['\r', '\n'])
            .any(|line| line.starts_with(test) && line.contains("requests per second"));
        assert!(done, "{test} is missing in: {said}");
    }
    assert!(!said.contains("rror"), "{said}");
}

#[test]
fn redis_benchmark_runs() {
    let server = Server::start(Options::shards(2));
    benchmark(&server, "1");
    benchmark(&server, "16");
}

#[test]
fn redis_benchmark_runs_on_a_cluster() {
    for cores in [2, 4] {
        let server = cluster(cores);
        for pipeline in ["1", "16"] {
            benchmark_cluster(server.port() + 1, pipeline, 50);
        }
        assert_no_hops(&server);
    }
}

/// redis-benchmark connects to the port of the node marked `myself`, which on the shared port is any core.
/// Connections that arrive at another core must move.
#[test]
fn redis_benchmark_on_the_shared_port_of_a_cluster_hops_less_and_less() {
    let server = cluster(2);
    for pipeline in ["1", "16"] {
        benchmark_cluster(server.port(), pipeline, 8);
    }
    let mut client = server.client();
    let (hops, moved) = (client.info("hops"), client.info("connections_moved"));
    assert!(hops < 160_000 / 4 && moved > 0, "{hops} hops, {moved} moves");
}

fn benchmark_cluster(port: u16, pipeline: &str, clients: u32) {
    let mut command = Command::new("redis-benchmark");
    command.args(["-h", "127.0.0.1", "-p", &port.to_string(), "--cluster", "-q", "-n", "20000"]);
    command.args(["-t", "set,get,incr,mset", "-r", "10000", "-d", "128", "-P", pipeline]);
    command.args(["-c", &clients.to_string()]);
    let said = check(command.output().expect("redis-benchmark is installed"), "redis-benchmark --cluster");
    for test in ["SET: ", "GET: ", "INCR: ", "MSET (10 keys): "] {
        assert!(said.contains(test), "{test} is missing in: {said}");
    }
    assert!(!said.contains("rror"), "{said}");
}

/// redis-cli sends COMMAND DOCS at its start. Without a terminal it must still work line by line.
#[test]
fn redis_cli_runs() {
    let server = Server::start(Options::shards(2));
    let cli = |arguments: &[&str]| {
        let mut command = Command::new("redis-cli");
        command.args(["-h", "127.0.0.1", "-p", &server.port().to_string()]).args(arguments);
        check(command.output().expect("redis-cli is installed"), "redis-cli")
    };
    assert_eq!(cli(&["SET", "k", "v"]), "OK\n");
    assert_eq!(cli(&["GET", "k"]), "v\n");
    assert_eq!(cli(&["--no-raw", "MGET", "k", "none"]), "1) \"v\"\n2) (nil)\n");
    assert_eq!(cli(&["-3", "--no-raw", "GET", "none"]), "(nil)\n");
    assert_eq!(cli(&["-n", "3", "EXISTS", "k"]), "0\n");
    assert_eq!(cli(&["--scan", "--pattern", "k*"]), "k\n");
    assert!(cli(&["INFO", "server"]).contains("redis_version:"));
}

#[test]
fn a_unix_socket_serves_those_who_may_open_it() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("haypile.sock");
    let socket = path.to_str().expect("it is text");
    let options = Options::shards(2).with(&["--unixsocket", socket, "--unixsocketperm", "700"]);
    let mut server = Server::start(options.clone());
    let ask = |words: &[&str]| {
        let output = Command::new("redis-cli").args(["-s", socket]).args(words).output();
        check(output.expect("redis-cli is installed"), "redis-cli")
    };
    assert_eq!(ask(&["SET", "key", "value"]), "OK\n");
    let shown = ask(&["CLIENT", "INFO"]);
    assert!(shown.contains(&format!(" addr={socket}:0 ")) && shown.contains(" flags=U "), "{shown}");
    let mode = std::fs::metadata(&path).expect("it is there").permissions().mode();
    assert_eq!(mode & 0o777, 0o700);

    let mut other = Server::prepare(options.clone());
    assert!(other.refused_restart().contains("--unixsocket"), "another server listens there");
    assert_eq!(ask(&["GET", "key"]), "value\n");
    server.kill9();
    server.restart();
    assert_eq!(ask(&["GET", "key"]), "value\n", "what a killed process leaves is replaced");
    server.terminate();
    std::fs::remove_file(&path).expect("the directory is ours");
    std::fs::write(&path, "a letter").expect("the directory is ours");
    assert!(server.refused_restart().contains("another file has this name"));
    assert_eq!(std::fs::read_to_string(&path).expect("it is there"), "a letter");
}

#[test]
fn a_node_without_a_port_serves_its_socket() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("haypile.sock");
    let socket = path.to_str().expect("it is text");
    let mut command = Command::new(haypile_binary());
    command.args([
        "server",
        "--port",
        "0",
        "--unixsocket",
        socket,
        "--cores",
        "1",
        "--memory-budget",
        "128MiB",
    ]);
    command.arg("--data-dir").arg(dir.path().join("data")).stderr(Stdio::null());
    let mut node = command.spawn().expect("the program can be run");
    nodes::eventually("the socket is there", || UnixStream::connect(&path).is_ok());
    let ask = |words: &[&str]| {
        let output = Command::new("redis-cli").args(["-s", socket]).args(words).output();
        check(output.expect("redis-cli is installed"), "redis-cli")
    };
    let said = [ask(&["SET", "key", "value"]), ask(&["INFO", "server"])];
    node.kill().and_then(|()| node.wait()).expect("it runs");
    assert_eq!(said[0], "OK\n");
    assert!(said[1].contains("tcp_port:0"), "{}", said[1]);
}
