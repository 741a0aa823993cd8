//! Encrypted connections: with unmodified clients, with certificates that are wrong, and with clients that do not keep to
//! the protocol.

use haypile_tests::certificates::{Certificates, encrypted, said};
use haypile_tests::harness::{Options, Server, Value, prepared};
use haypile_tests::repository;
use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).expect("it listens");
    stream.set_read_timeout(Some(Duration::from_secs(60))).expect("a timeout");
    stream
}

/// What comes until the other side closes the connection.
fn rest(mut stream: TcpStream) -> Vec<u8> {
    let mut all = Vec::new();
    // A reset is an end, too.
    let _end = stream.read_to_end(&mut all);
    all
}

/// Runs these scripts of `tests/clients`.
fn pass(certificates: &Certificates, server: &Server, scripts: [&str; 2]) {
    let python = Command::new(prepared("HAYPILE_PYTHON", "venv/bin/python"));
    let mut node = Command::new("node");
    node.env("NODE_PATH", prepared("HAYPILE_NODE_MODULES", "node/node_modules"));
    for (mut interpreter, script) in [python, node].into_iter().zip(scripts) {
        interpreter.arg(repository().join("tests/clients").join(script));
        interpreter.args(["127.0.0.1", &encrypted(server).port().to_string(), &certificates.path("")]);
        let output = interpreter.output().expect("the interpreter runs");
        assert!(output.status.success(), "{script}: {}", said(&output));
    }
}

#[test]
fn unmodified_clients_are_served() {
    let certificates = Certificates::generate();
    let server = certificates.server(2, &[]);
    pass(&certificates, &server, ["tls.py", "tls.js"]);
    let moved = server.client().info("connections_moved");
    assert!(moved > 0, "an encrypted connection moves to the core of its keys, too");
}

#[test]
fn unmodified_clients_are_users_with_few_rights_and_keep_what_they_have_read() {
    let certificates = Certificates::generate();
    let server = certificates.server(2, &[]);
    let user = "ACL SETUSER shop on >secret ~shop:* +@all -@dangerous +info";
    assert_eq!(server.client().ask(user), Value::ok());
    pass(&certificates, &server, ["user.py", "user.js"]);
}

#[test]
fn clients_need_a_certificate_that_the_authority_has_signed() {
    let certificates = Certificates::generate();
    let server = certificates.server(1, &[]);
    assert_eq!(certificates.redis_cli(&server, Some("client"), &["SET", "key", "value"]), "OK");
    assert_eq!(server.client().ask("GET key"), Value::bulk("value"), "the plain port is open, too");
    certificates.make("late", "leaf", "ca", -1);
    for client in [None, Some("stranger"), Some("late")] {
        let said = certificates.redis_cli(&server, client, &["GET", "key"]);
        assert!(!said.contains("value") && !said.is_empty(), "{client:?}: {said}");
    }
    for (asked, without, with_wrong) in [("optional", "value", false), ("no", "value", true)] {
        let set = server.client().ask(&format!("CONFIG SET tls-auth-clients {asked}"));
        assert_eq!(set, Value::ok());
        assert_eq!(certificates.redis_cli(&server, None, &["GET", "key"]), without, "{asked}");
        let said = certificates.redis_cli(&server, Some("stranger"), &["GET", "key"]);
        assert_eq!(said == "value", with_wrong, "{asked}: {said}");
    }
}

#[test]
fn a_new_certificate_needs_no_restart() {
    let certificates = Certificates::generate();
    let server = certificates.server(2, &["--tls-auth-clients", "no"]);
    let shown = || {
        let mut openssl = Command::new("openssl");
        openssl.args(["s_client", "-connect", &encrypted(&server).to_string(), "-CAfile"]);
        said(&openssl.arg(certificates.path("ca.crt")).output().expect("openssl is installed"))
    };
    assert!(shown().contains("CN = server"), "{}", shown());
    certificates.make("renewed", "leaf", "ca", 2);
    let mut client = server.client();
    let file = |name: &str| certificates.path(name);
    // A key that belongs to another certificate, and a file that is not there: nothing changes.
    for (cert, key) in [("renewed.crt", "server.key"), ("missing.crt", "renewed.key"), ("ca.key", "ca.key")] {
        let set = format!("CONFIG SET tls-cert-file {} tls-key-file {}", file(cert), file(key));
        let refused = client.ask(&set).error_text();
        assert!(refused.contains("Unable to update TLS configuration"), "{refused}");
        assert!(shown().contains("CN = server"), "{cert}");
    }
    assert_eq!(client.ask("CONFIG GET tls-cert-file").items()[1], Value::bulk(file("server.crt")));
    fs::copy(file("renewed.crt"), file("server.crt")).expect("the directory is ours");
    fs::copy(file("renewed.key"), file("server.key")).expect("the directory is ours");
    assert!(shown().contains("CN = server"), "nobody has asked for it");
    assert_eq!(client.ask(&format!("CONFIG SET tls-cert-file {}", file("server.crt"))), Value::ok());
    assert!(shown().contains("CN = renewed"), "{}", shown());
}

#[test]
fn clients_that_do_not_keep_to_the_protocol_are_told_so_at_once() {
    let certificates = Certificates::generate();
    let mut server = certificates.server(1, &["--tls-auth-clients", "no"]);
    let began = Instant::now();
    let mut silent = connect(encrypted(&server));
    silent.write_all(b"\x16\x03\x01").expect("it is open");
    for bytes in [&b"PING\r\n"[..], b"*1\r\n$4\r\nPING\r\n", &[0; 4096], &[0x16, 3, 1, 0xff, 0xff, 1, 2, 3]] {
        let mut stream = connect(encrypted(&server));
        stream.write_all(bytes).expect("it is open");
        if bytes[0] != 0x16 {
            assert!(!rest(stream).starts_with(b"+PONG"));
        }
    }
    let mut plain = Command::new("redis-cli");
    plain.args(["--tls", "--cacert", &certificates.path("ca.crt"), "-p", &server.port().to_string(), "PING"]);
    assert!(said(&plain.output().expect("redis-cli is installed")).contains("Could not connect"));
    assert!(began.elapsed() < Duration::from_secs(8), "{:?}", began.elapsed());
    assert_eq!(certificates.redis_cli(&server, None, &["PING"]), "PONG");
    rest(silent);
    assert!((8..30).contains(&began.elapsed().as_secs()), "a handshake may take ten seconds");
    assert!(server.alive());
}

#[test]
fn a_server_without_its_certificate_does_not_start() {
    let mut server = Server::prepare(Options::shards(1));
    let port = encrypted(&server).port().to_string();
    for (asked, certificate, why) in [
        ("no", "", "tls-port needs tls-cert-file"),
        ("no", "/nowhere.crt", "/nowhere.crt"),
        ("yes", "", "tls-auth-clients needs tls-ca-cert-file"),
    ] {
        let more = ["--tls-port", &port, "--tls-auth-clients", asked, "--tls-cert-file", certificate];
        server.options = Options::shards(1).with(&more);
        let said = server.refused_restart();
        assert!(said.contains(why), "{said}");
    }
}
