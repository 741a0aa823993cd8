//! Encrypted connections between servers: replicas, slots that move, clusters; and what is said where one side does not
//! speak TLS, or has the wrong certificate.

use haypile_tests::certificates::{Certificates, encrypted};
use haypile_tests::harness::{Client, Options, Server, Value, free_address, installed};
use haypile_tests::nodes::{assert_same, eventually, info, is_up, pk};
use haypile_tests::{args, certificates, harness, nodes, repository};
use std::net::{SocketAddr, TcpListener};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

/// A process that ends with the test, however that ends.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ended = self.0.kill().and_then(|()| self.0.wait());
    }
}

const LINKS: [&str; 2] = ["--tls-replication", "yes"];

/// Small keys, and values of many TLS records.
fn fill(server: &Server, round: usize) {
    let mut client = server.client();
    let long = "x".repeat(3_000_000);
    let sets: Vec<_> = (0..2_000).map(|n| args!["SET", format!("{round}-{n}"), n.to_string()]).collect();
    assert!(client.must_all(&sets).iter().all(|reply| *reply == Value::ok()));
    for n in 0..4 {
        assert_eq!(client.must(&args!["SET", format!("long{round}-{n}"), long]), Value::ok());
        client.must(&args!["HSET", format!("hash{round}"), n.to_string(), long[..100_000]]);
    }
}

fn replicate(replica: &Server, primary: SocketAddr) {
    let said = replica.client().ask(&format!("REPLICAOF 127.0.0.1 {}", primary.port()));
    assert!(said.error_text().is_empty(), "{said:?}");
}

/// Why a replica has no link.
fn complaint(replica: &Server) -> String {
    let text = nodes::info_text(replica);
    let line = text.lines().find_map(|line| line.strip_prefix("master_link_last_error:"));
    line.unwrap_or_default().to_owned()
}

#[test]
fn a_replica_and_its_primary_speak_tls() {
    let certificates = Certificates::generate();
    // The primary wants a certificate, too.
    let (primary, replica) = (certificates.server(2, &LINKS), certificates.server(1, &LINKS));
    fill(&primary, 0);
    replicate(&replica, encrypted(&primary));
    eventually("the link is up", || is_up(&replica));
    fill(&primary, 1);
    assert_same(&replica, &primary);
    assert_eq!(primary.client().ask("WAIT 1 30000"), Value::Int(1));
    let shown = info(&primary, "slave0");
    assert!(shown.contains(&format!("port={},", encrypted(&replica).port())), "{shown}");
    // They change roles over the same ports.
    let said = primary.client().ask("FAILOVER");
    assert_eq!(said, Value::ok());
    eventually("the replica has taken over", || info(&replica, "role") == "master" && is_up(&primary));
    fill(&replica, 2);
    assert_same(&primary, &replica);
}

#[test]
fn a_redis_is_followed_and_follows_over_tls() {
    if !installed("redis-server") {
        return;
    }
    let certificates = Certificates::generate();
    let redis = certificates.start(Options::redis().with(&LINKS));
    let node = certificates.server(2, &LINKS);
    fill(&redis, 0);
    replicate(&node, encrypted(&redis));
    eventually("the link is up", || is_up(&node));
    fill(&redis, 1);
    eventually("it has everything", || {
        info(&node, "slave_repl_offset") == info(&redis, "master_repl_offset")
    });
    assert_eq!(node.client().ask("DBSIZE"), redis.client().ask("DBSIZE"));
    assert_eq!(node.client().ask("GET long1-3"), redis.client().ask("GET long1-3"));
    // The other way round.
    assert_eq!(node.client().ask("REPLICAOF NO ONE"), Value::ok());
    fill(&node, 2);
    replicate(&redis, encrypted(&node));
    eventually("the Redis has a copy", || info(&redis, "master_link_status") == "up");
    fill(&node, 3);
    assert_eq!(node.client().ask("WAIT 1 60000"), Value::Int(1));
    assert_eq!(node.client().ask("DBSIZE"), redis.client().ask("DBSIZE"));
    assert_eq!(node.client().ask("GET long3-3"), redis.client().ask("GET long3-3"));
}

#[test]
fn wrong_certificates_and_plain_ports_are_named_once() {
    let certificates = Certificates::generate();
    certificates.make("late", "leaf", "ca", -1);
    let primary = certificates.server(1, &LINKS);
    let file = |name: &str, kind: &str| certificates.path(&format!("{name}.{kind}"));
    let with = |name: &str| {
        let (cert, key) = (file(name, "crt"), file(name, "key"));
        certificates.server(
            1,
            &[&LINKS[..], &["--tls-client-cert-file", &cert, "--tls-client-key-file", &key]].concat(),
        )
    };
    let (stranger, late) = (with("stranger"), with("late"));
    let (distrusting, plain) = (
        certificates.server(1, &[&LINKS[..], &["--tls-ca-cert-file", &file("stranger", "crt")]].concat()),
        Server::start(Options::shards(1)),
    );
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let waiting = certificates.server(1, &LINKS);
    let began = Instant::now();
    replicate(&waiting, silent.local_addr().expect("it is bound"));
    for (replica, at, why) in [
        (&stranger, encrypted(&primary), "no authority that the other side trusts"),
        (&late, encrypted(&primary), "has expired"),
        (&distrusting, encrypted(&primary), "no authority that is trusted here"),
        (&plain, encrypted(&primary), "the other side speaks TLS here"),
        (&stranger, plain.address(), "does not speak TLS here"),
    ] {
        replicate(replica, at);
        eventually(why, || complaint(replica).contains(why));
    }
    assert!(began.elapsed() < Duration::from_secs(60), "{:?}", began.elapsed());
    eventually("the handshake is given up", || {
        complaint(&waiting).contains("does not answer the TLS handshake")
    });
    // All of them go on trying.
    std::thread::sleep(Duration::from_secs(5));
    let count = |server: &Server, text: &str| server.log_tail().matches(text).count();
    // Not at each attempt. Once another error may have come between: a reset that was quicker than the reason.
    assert!((1..=2).contains(&count(&late, "has expired")), "{}", late.log_tail());
    assert!(
        (1..=8).contains(&count(&primary, "an encrypted connection could not begin")),
        "{}",
        primary.log_tail()
    );
    assert!(primary.client().ask("PING") == Value::Simple(b"PONG".to_vec()));
}

#[test]
fn what_does_not_go_together_stops_the_start() {
    let certificates = Certificates::generate();
    let mut server = Server::prepare(Options::shards(1));
    for (more, why) in [
        (&["--tls-replication", "yes"][..], "need tls-ca-cert-file"),
        (&["--tls-replication", "yes", "--tls-ca-cert-file", "/nowhere"], "/nowhere"),
        (&["--tls-cluster", "yes", "--instance-mode", "sharding"], "both or none"),
        (
            &["--tls-cluster", "yes", "--tls-replication", "yes", "--instance-mode", "sharding"],
            "needs tls_port",
        ),
    ] {
        server.options = Options::shards(1).with(more);
        let said = server.refused_restart();
        assert!(said.contains(why), "{said}");
    }
    let node = certificates.server(1, &["--instance-mode", "sharding"]);
    let refused = node.client().ask("CONFIG SET tls-replication yes").error_text();
    assert!(refused.contains("both or none"), "{refused}");
}

#[test]
fn slots_move_between_nodes_over_tls() {
    let certificates = Certificates::generate();
    let options = ["--tls-cluster", "yes", "--instance-mode", "sharding", "--slot-forward", "on"];
    let options = [&LINKS[..], &options].concat();
    let (from, to) = (certificates.server(2, &options), certificates.server(1, &options));
    assert_eq!(pk(from.address(), "ADDSLOTS 0-1023"), "OK");
    fill(&from, 0);
    let moved = pk(from.address(), &format!("MIGRATESLOT 0-511 127.0.0.1 {}", encrypted(&to).port()));
    assert_eq!(moved, "OK");
    // The node that has them runs the commands of these clients.
    let mut client = from.client();
    for n in 0..200 {
        assert_eq!(client.ask(&format!("GET 0-{n}")), Value::bulk(n.to_string()));
    }
    assert_eq!(client.ask("GET long0-3").bytes().map(<[u8]>::len), Some(3_000_000));
    assert!(to.client().ask("DBSIZE").int() > Some(500));
}

#[test]
fn without_a_plain_port_only_tls_is_served() {
    let certificates = Certificates::generate();
    let mut server = certificates.server(1, &[]);
    let plain = server.address();
    assert_eq!(certificates.redis_cli(&server, Some("client"), &["SET", "key", "value"]), "OK");
    server.terminate();
    let file = certificates.path("only.conf");
    let files = [("cert-file", "server.crt"), ("key-file", "server.key"), ("ca-cert-file", "ca.crt")];
    let files = files.map(|(name, file)| format!("tls-{name} {}\n", certificates.path(file))).concat();
    let text = format!(
        "bind 127.0.0.1\nport 0\ntls-port {}\ndir {}\n{files}",
        encrypted(&server).port(),
        server.data_dir().display()
    );
    std::fs::write(&file, text).expect("the directory is ours");
    let mut child = Command::new(harness::haypile_binary());
    let _child = Running(child.args(["server", "-c", &file, "--admin-bind", ""]).spawn().expect("it runs"));
    eventually("it serves", || certificates.redis_cli(&server, Some("client"), &["GET", "key"]) == "value");
    assert!(Client::connect(plain).is_err(), "nobody listens there");
}

/// The ports that a client is told.
fn told(client: &mut Client) -> Vec<i64> {
    let slots = client.ask("CLUSTER SLOTS");
    slots.items().iter().filter_map(|range| range.items()[2].items()[1].int()).collect()
}

#[test]
fn cluster_clients_are_told_ports_of_their_kind() {
    let certificates = Certificates::generate();
    let options = ["--slot-hash", "crc16", "--shard-aware-ports", "on"];
    let node = certificates.server(2, &options);
    let (port, tls_port) = (i64::from(node.port()), i64::from(encrypted(&node).port()));
    assert_eq!(told(&mut node.client()), [port + 1, port + 2]);
    let said = certificates.redis_cli(&node, Some("client"), &["CLUSTER", "NODES"]);
    assert!(
        said.contains(&format!(":{}@", tls_port + 1)) && said.contains(&format!(":{}@", tls_port + 2)),
        "{said}"
    );
    let mut command = Command::new(harness::prepared("HAYPILE_PYTHON", "venv/bin/python"));
    command.arg(repository().join("tests/clients/tls_cluster.py"));
    let output = command.args(["127.0.0.1", &tls_port.to_string(), &certificates.path("")]).output();
    let output = output.expect("the interpreter runs");
    assert!(output.status.success(), "{}", certificates::said(&output));
}

/// Runs haypile with the options for the encrypted port.
fn program(certificates: &Certificates, server: &Server, words: &[&str], more: &[&str]) -> Output {
    let port = encrypted(server).port().to_string();
    let files = ["ca.crt", "client.crt", "client.key"].map(|name| certificates.path(name));
    let mut command = Command::new(harness::haypile_binary());
    command.args(words).args(["--tls", "--cacert", &files[0], "--cert", &files[1], "--key", &files[2]]);
    command.args(["-p", &port]).args(more).output().expect("it runs")
}

#[test]
fn every_program_speaks_tls() {
    let certificates = Certificates::generate();
    let server = certificates.server(2, &["--requirepass", "secret", "--binlog-retention-bytes", "1GiB"]);
    let acl = ["ACL", "SETUSER", "ann", "on", ">word", "~*", "&*", "+@all"];
    let mut client = server.client();
    client.ask("AUTH secret");
    client.must(&acl.map(|word| word.as_bytes().to_vec()));
    client.must(&args!["SET", "long", "x".repeat(5_000_000)]);
    let file = certificates.path("all.rdb");
    let runs = [
        (&["bench", "-q", "-n", "20000", "-P", "16", "-d", "1000"][..], "SET"),
        (&["bench", "-q", "-n", "2000", "-t", "get", "--rate", "5000"], "GET"),
        (&["top", "--once"], "CORE"),
        (&["backup"], "dump"),
        (&["export", &file], "bytes"),
        (&["import", &file], "keys"),
    ];
    for (words, expected) in runs {
        for login in [&["-a", "secret"][..], &["--user", "ann", "-a", "word"]] {
            let output = program(&certificates, &server, words, login);
            let said = certificates::said(&output);
            assert!(
                output.status.success() && said.to_uppercase().contains(&expected.to_uppercase()),
                "{words:?}: {said}"
            );
        }
        let output = program(&certificates, &server, words, &["-a", "wrong"]);
        assert!(!output.status.success() && certificates::said(&output).contains("WRONGPASS"), "{words:?}");
    }
    assert_eq!(client.ask("STRLEN long"), Value::Int(5_000_000));
    // An address that is a URL, and a capture, which the end of its reader ends.
    let url = format!("rediss://ann:word@{}", encrypted(&server));
    let files = ["ca.crt", "client.crt", "client.key"].map(|name| certificates.path(name));
    let trust = ["--cacert", &files[0], "--cert", &files[1], "--key", &files[2]];
    let mut capture = Command::new(harness::haypile_binary());
    capture.args(["binlog", "--follow", &url]).args(trust).stdout(Stdio::piped());
    let mut capture = Running(capture.spawn().expect("it runs"));
    let mut line = String::new();
    let mut lines = std::io::BufReader::new(capture.0.stdout.take().expect("it is piped"));
    std::io::BufRead::read_line(&mut lines, &mut line).expect("it prints");
    assert!(line.starts_with('{'), "{line}");
}

#[test]
fn programs_say_what_is_wrong_and_end() {
    let certificates = Certificates::generate();
    let server = certificates.server(1, &[]);
    let (ca, stranger) = (certificates.path("ca.crt"), certificates.path("stranger.crt"));
    let (plain, tls) = (server.port().to_string(), encrypted(&server).port().to_string());
    let files = [certificates.path("client.crt"), certificates.path("client.key")];
    let client = ["--cert", &files[0], "--key", &files[1]];
    for (words, why) in [
        (&["-p", &plain, "--tls", "--cacert", &ca][..], "does not speak TLS here"),
        (&["-p", &tls], "--tls"),
        (&["-p", &tls, "--cacert", &ca], "--cacert means nothing without --tls"),
        (&["-p", &tls, "--tls", "--cacert", &ca], "wants a certificate"),
        (
            &["-p", &tls, "--tls", "--cacert", &stranger, client[0], client[1], client[2], client[3]],
            "no authority",
        ),
        (&["-p", &tls, "--tls", "--cacert", "/nowhere"], "/nowhere"),
    ] {
        let began = Instant::now();
        let mut command = Command::new(harness::haypile_binary());
        let output = command.args(["top", "--once"]).args(words).output().expect("it runs");
        let said = certificates::said(&output);
        assert!(!output.status.success() && said.contains(why), "{words:?}: {said}");
        assert!(began.elapsed() < Duration::from_secs(8), "{words:?}: {:?}", began.elapsed());
    }
    let mut trusting = Command::new(harness::haypile_binary());
    let output = trusting.args(["top", "--once", "--tls", "--insecure", "-p", &tls]).args(client).output();
    assert!(output.expect("it runs").status.success());
}

#[test]
#[ignore = "slow: make test-long"]
fn a_cluster_and_its_etcd_speak_tls() {
    if !installed("etcd") {
        return;
    }
    let certificates = Certificates::generate();
    let dir = tempfile::tempdir().expect("a directory");
    let [at, peers] = [free_address(), free_address()];
    let (at_url, peers_url) = (format!("https://{at}"), format!("http://{peers}"));
    let mut etcd = Command::new("etcd");
    etcd.arg("--data-dir").arg(dir.path()).args(["--name", "one", "--log-level", "error"]);
    etcd.args(["--listen-client-urls", &at_url, "--advertise-client-urls", &at_url]);
    etcd.args(["--listen-peer-urls", &peers_url, "--initial-advertise-peer-urls", &peers_url]);
    etcd.args(["--initial-cluster", &format!("one={peers_url}"), "--client-cert-auth"]);
    etcd.args([
        "--trusted-ca-file",
        &certificates.path("ca.crt"),
        "--cert-file",
        &certificates.path("server.crt"),
    ]);
    let _etcd =
        Running(etcd.args(["--key-file", &certificates.path("server.key")]).spawn().expect("it runs"));
    let url = format!("etcds://{at}/shop");
    let options = [&LINKS[..], &["--tls-cluster", "yes", "--cluster", &url]].concat();
    let nodes: Vec<Server> = (0..3).map(|_| certificates.server(1, &options)).collect();
    let files = ["ca.crt", "client.crt", "client.key"].map(|name| certificates.path(name));
    let tool = |words: &str| {
        let mut command = Command::new(harness::haypile_binary());
        command.arg("cluster").args(words.split(' '));
        command.args([&url, "--cacert", &files[0], "--cert", &files[1], "--key", &files[2]]);
        command.output().expect("it runs")
    };
    let status = || tool("status");
    eventually("every slot has a primary", || status().status.success());
    nodes::take_writes(&nodes);
    let said = certificates::said(&status());
    assert!(nodes.iter().all(|node| said.contains(&encrypted(node).to_string())), "{said}");
    let mut client = nodes[1].client();
    for n in 0..100 {
        assert_eq!(client.ask(&format!("SET key{n} {n}")), Value::ok());
    }
    let mut other = nodes[2].client();
    assert!((0..100).all(|n| other.ask(&format!("GET key{n}")) == Value::bulk(n.to_string())));

    let must = |words: String| {
        let output = tool(&words);
        assert!(output.status.success(), "{}", certificates::said(&output));
    };
    let place = dir.path().display();
    must(format!("backup {place}/backups --tls"));
    must(format!("config set cluster_archive {place}/archive --tls"));
    eventually("the archive has begun", || certificates::said(&status()).contains("/archive: 2"));
    for (table, source) in [(1, "backups"), (2, "archive")] {
        must(format!("restore {place}/{source} --table 0 --as {source} --copies 1 --tls"));
        assert_eq!(other.ask(&format!("SELECT {table}")), Value::ok());
        assert_eq!(other.ask("DBSIZE"), client.ask("DBSIZE"));
    }
}

#[test]
fn a_cluster_with_its_own_registry_takes_an_encrypted_key_and_a_chain_from_the_bundle() {
    let certificates = Certificates::generate();
    certificates.run(
        "key between; sign between ca $CA; cat between.crt >> ca.crt
         key server EC -pkeyopt ec_paramgen_curve:P-521; sign server between
         openssl pkey -in server.key -aes256 -passout pass:hunter2 -out locked.key",
    );
    let mut nodes: Vec<Server> = (0..3).map(|_| Server::prepare(Options::shards(1))).collect();
    let addresses: Vec<_> = nodes.iter().map(|node| encrypted(node).to_string()).collect();
    let url = format!("haypile://{}/shop", addresses.join(","));
    let [ca, cert, key] = ["ca.crt", "server.crt", "locked.key"].map(|name| certificates.path(name));
    for node in &mut nodes {
        node.options = Options::shards(1)
            .with(&["--tls-port", &encrypted(node).port().to_string(), "--tls-ca-cert-file", &ca])
            .with(&["--tls-cert-file", &cert, "--tls-key-file", &key, "--tls-key-file-pass", "hunter2"])
            .with(&["--tls-replication", "yes", "--tls-cluster", "yes", "--cluster", &url]);
        node.restart();
    }
    eventually("every slot has a primary", || {
        let mut status = Command::new(harness::haypile_binary());
        status.args(["cluster", "status", &url, "--tls", "--cacert", &ca, "--cert", &cert, "--key", &key]);
        status.env("HAYPILE_KEY_PASSWORD", "hunter2").output().expect("it runs").status.success()
    });
    nodes::take_writes(&nodes);
    let (mut one, mut other) = (nodes[0].client(), nodes[1].client());
    for n in 0..20 {
        assert_eq!(one.ask(&format!("SET key{n} {n}")), Value::ok());
        assert_eq!(other.ask(&format!("GET key{n}")), Value::bulk(n.to_string()));
    }
    assert!(nodes.iter().all(|node| !node.log_tail().contains("hunter2")));
}
