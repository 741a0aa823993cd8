//! Certificates and keys as `openssl` makes them: what Redis takes is taken, and what it does not trust is not trusted. A
//! redis-server gets the same files.

use haypile_tests::certificates::{Certificates, encrypted, said};
use haypile_tests::harness::{Options, Server, Value};
use haypile_tests::nodes::{eventually, info, is_up};
use haypile_tests::{args, harness, nodes};
use std::io::Write;
use std::process::{Command, Stdio};

const PASSWORD: &str = "hunter2";
const LINKS: [&str; 2] = ["--tls-replication", "yes"];

/// Each makes `it.crt` and `it.key`, which both sides show. `trusted.crt` is the authority `ca`, unless it is changed.
const TAKEN: &[(&str, &str)] = &[
    (
        "self-signed",
        "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=it -keyout it.key -out it.crt; cp it.crt trusted.crt",
    ),
    ("version 1", "key it; sign it ca"),
    (
        "a root of version 1",
        "key old; openssl req -new -key old.key -subj /CN=old | openssl x509 -req -signkey old.key -out old.crt
         key it; sign it old; cp old.crt trusted.crt",
    ),
    ("the chain in the bundle", "key mid; sign mid ca $CA; key it; sign it mid; cat mid.crt >> trusted.crt"),
    ("the chain in the file", "key mid; sign mid ca $CA; key it; sign it mid; cat mid.crt ca.crt >> it.crt"),
    (
        "P-521",
        "key top EC -pkeyopt ec_paramgen_curve:P-521; root top; cp top.crt trusted.crt
         openssl ecparam -name secp521r1 -genkey -out it.key; sign it top '' -sha512",
    ),
    ("Ed25519", "key it ED25519; root it; cp it.crt trusted.crt"),
    ("RSA-PSS", "key it RSA-PSS; root it; cp it.crt trusted.crt"),
    (
        "a password, PKCS#8",
        "key it; sign it ca; openssl pkey -in it.key -aes256 -passout pass:hunter2 -out new; mv new it.key",
    ),
    (
        "a password, traditional",
        "key it; sign it ca; openssl ec -in it.key -des3 -passout pass:hunter2 -out new; mv new it.key",
    ),
    ("one file for both", "key it; sign it ca; cat it.key it.crt > new; cp new it.key; mv new it.crt"),
    ("CRLF and text", "key it; sign it ca '' -text; sed -i 's/$/\\r/' it.key it.crt trusted.crt"),
];

/// As `TAKEN`, of certificates that nobody may trust.
const REFUSED: &[(&str, &str)] = &[
    ("expired", "key it; sign it ca '' -days -1"),
    ("another purpose", "key it; sign it ca extendedKeyUsage=codeSigning"),
    ("signed by a client", "key it; sign it client; cat client.crt >> it.crt"),
    ("signed by a client in the bundle", "key it; sign it client; cat client.crt >> trusted.crt"),
    ("signed by one of version 1", "key mid; sign mid ca; key it; sign it mid; cat mid.crt >> it.crt"),
    (
        "an expired issuer",
        "key mid; sign mid ca $CA -days -1; key it; sign it mid; cat mid.crt >> trusted.crt",
    ),
    (
        "an issuer without its root",
        "key top; root top; key mid; sign mid top $CA; key it; sign it mid; cat mid.crt >> trusted.crt",
    ),
    ("itself without its root", "key it; sign it stranger; cat it.crt >> trusted.crt"),
    ("the name of a trusted one", "key it; root it; cat it.crt >> trusted.crt; key it; root it"),
    (
        "too long a chain",
        "key top; sign top ca $CA,pathlen:0; key mid; sign mid top $CA; key it; sign it mid; cat mid.crt top.crt >> it.crt",
    ),
    ("a weak key", "key it RSA -pkeyopt rsa_keygen_bits:768; sign it ca"),
    ("a weak signature", "key top RSA; root top; cat top.crt >> trusted.crt; key it; sign it top '' -md5"),
];

/// Has a server show `name.crt`, and trust `trusted.crt`.
fn configure(files: &Certificates, server: &Server, name: &str) -> Value {
    let [cert, key] = ["crt", "key"].map(|kind| files.path(&format!("{name}.{kind}")));
    let trusted = files.path("trusted.crt");
    let own = format!("tls-cert-file {cert} tls-key-file {key} tls-key-file-pass {PASSWORD}");
    server.client().ask(&format!("CONFIG SET {own} tls-ca-cert-file {trusted}"))
}

/// Whether a client that shows `name.crt`, however weak, is served.
fn serves(files: &Certificates, server: &Server, name: &str, more: &[&str]) -> bool {
    let [cert, key] = ["crt", "key"].map(|kind| files.path(&format!("{name}.{kind}")));
    let mut client = Command::new("openssl");
    client.args(["s_client", "-quiet", "-connect", &encrypted(server).to_string()]);
    client.args(["-cert", &cert, "-cert_chain", &cert, "-key", &key, "-pass", &format!("pass:{PASSWORD}")]);
    client.args(["-cipher", "DEFAULT:@SECLEVEL=0"]).args(more);
    client.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut client = client.spawn().expect("openssl is installed");
    // It may have been turned away already.
    let _asked = client.stdin.take().expect("it is piped").write_all(b"PING\r\nQUIT\r\n");
    said(&client.wait_with_output().expect("it ends")).contains("+PONG")
}

/// What one of haypile's programs says if it cannot read from the server. It shows `name.crt`.
fn program(files: &Certificates, server: &Server, name: &str, trust: &[&str]) -> Result<(), String> {
    let [cert, key] = ["crt", "key"].map(|kind| files.path(&format!("{name}.{kind}")));
    let mut bench = Command::new(harness::haypile_binary());
    bench.args([
        "bench",
        "-q",
        "-n",
        "1",
        "-c",
        "1",
        "-t",
        "get",
        "-p",
        &encrypted(server).port().to_string(),
    ]);
    bench.args(["--tls", "--cert", &cert, "--key", &key]).args(trust).env("HAYPILE_KEY_PASSWORD", PASSWORD);
    let output = bench.env("SSL_CERT_FILE", files.path("ca.crt")).output().expect("it runs");
    if output.status.success() { Ok(()) } else { Err(said(&output)) }
}

fn replicate(replica: &Server, primary: &Server) {
    for whom in ["NO ONE".to_owned(), format!("127.0.0.1 {}", encrypted(primary).port())] {
        assert_eq!(replica.client().ask(&format!("REPLICAOF {whom}")), Value::ok());
    }
}

fn redis(files: &Certificates) -> Server {
    files.start(Options::redis().with(&["--repl-diskless-sync-delay", "0"]))
}

#[test]
fn the_files_that_redis_takes_are_taken() {
    let files = Certificates::generate();
    let (redis, node, replica) = (redis(&files), files.server(1, &[]), files.server(1, &LINKS));
    let trusted = files.path("trusted.crt");
    for (round, (case, lines)) in TAKEN.iter().enumerate() {
        files.run(&format!("cp ca.crt trusted.crt\n{lines}"));
        for server in [&redis, &node, &replica] {
            assert_eq!(configure(&files, server, "it"), Value::ok(), "{case}");
        }
        for (server, who) in [(&redis, "Redis"), (&node, "haypile")] {
            for version in ["-tls1_2", "-tls1_3"] {
                let checks = [version, "-CAfile", &trusted, "-verify_return_error"];
                assert!(serves(&files, server, "it", &checks), "{case}: {who} with {version}");
            }
            assert_eq!(program(&files, server, "it", &["--cacert", &trusted]), Ok(()), "{case}: {who}");
        }
        // A copy takes its time, so they take turns.
        replicate(&replica, [&redis, &node][round % 2]);
        eventually(case, || is_up(&replica));
    }
}

#[test]
fn clients_are_sent_the_chain_that_only_the_bundle_has() {
    let files = Certificates::generate();
    files.run("key mid; sign mid ca $CA; sign server mid; cat ca.crt mid.crt > trusted.crt");
    let options = ["--tls-auth-clients", "no", "--tls-ca-cert-file", &files.path("trusted.crt")];
    for options in [Options::redis().with(&options), Options::shards(1).with(&options)] {
        assert_eq!(files.redis_cli(&files.start(options), None, &["PING"]), "PONG");
    }
}

#[test]
fn what_redis_does_not_trust_is_not_trusted() {
    let files = Certificates::generate();
    let (redis, node, replica) = (redis(&files), files.server(1, &[]), files.server(1, &LINKS));
    let trusted = files.path("trusted.crt");
    for (case, lines) in REFUSED {
        files.run(&format!("cp ca.crt trusted.crt\n{lines}"));
        for (server, who) in [(&redis, "Redis"), (&node, "haypile")] {
            assert_eq!(configure(&files, server, "server"), Value::ok(), "{case}");
            assert!(serves(&files, server, "client", &[]), "{case}: {who}");
            assert!(!serves(&files, server, "it", &[]), "{case}: {who}");
        }
        // Now the server shows it, unless it is too weak for that.
        let shows = [&redis, &node].map(|server| configure(&files, server, "it") == Value::ok());
        assert_eq!(shows, [!case.contains("weak"); 2], "{case}");
        if shows[1] {
            let why = program(&files, &node, "client", &["--cacert", &trusted]).expect_err(case);
            assert!(why.contains("the other side's certificate"), "{case}: {why}");
            assert_eq!(configure(&files, &replica, "client"), Value::ok(), "{case}");
            replicate(&replica, &node);
            eventually(case, || nodes::info_text(&replica).contains("the other side's certificate"));
            assert_eq!(info(&replica, "master_link_status"), "down", "{case}");
        }
    }
}

#[test]
fn a_directory_of_authorities_counts_once_it_is_rehashed() {
    let files = Certificates::generate();
    files.run("mkdir all; cp ca.crt all");
    let (dir, stranger) = (files.path("all"), files.path("stranger.crt"));
    let options = ["--tls-ca-cert-dir", &dir, "--tls-ca-cert-file", &stranger];
    let (redis, node) = (files.start(Options::redis().with(&options)), files.server(1, &options));
    assert!(!serves(&files, &redis, "client", &[]) && !serves(&files, &node, "client", &[]));
    assert!(node.log_tail().contains("openssl rehash"), "{}", node.log_tail());
    let run = || program(&files, &node, "client", &["--cacertdir", &dir]);
    assert!(run().is_err_and(|why| why.contains("openssl rehash")));
    files.run("openssl rehash all");
    assert!(serves(&files, &redis, "client", &[]) && serves(&files, &node, "client", &[]));
    assert_eq!(run(), Ok(()));
}

#[test]
fn with_the_authorities_of_the_machine_the_name_must_be_right() {
    let files = Certificates::generate();
    let node = files.server(1, &[]);
    assert_eq!(program(&files, &node, "client", &[]), Ok(()));
    for name in ["other.example", "127.0.0.2"] {
        let why = program(&files, &node, "client", &["--sni", name]).expect_err(name);
        assert!(why.contains("mismatch"), "{why}");
    }
}

#[test]
fn passwords_of_keys_are_needed_and_shown_nowhere() {
    let files = Certificates::generate();
    files.run("for it in server client; do openssl pkey -in $it.key -aes256 -passout pass:hunter2$it -out $it.locked; done");
    let [cert, key, own_cert, own_key] =
        ["server.crt", "server.locked", "client.crt", "client.locked"].map(|name| files.path(name));
    let mut node = Server::prepare(Options::shards(1));
    let base = Options::shards(1)
        .with(&[
            "--tls-port",
            &encrypted(&node).port().to_string(),
            "--tls-ca-cert-file",
            &files.path("ca.crt"),
        ])
        .with(&["--tls-cert-file", &cert, "--tls-key-file", &key, "--slowlog-log-slower-than", "0"])
        .with(&["--tls-client-cert-file", &own_cert, "--tls-client-key-file", &own_key])
        .with(&LINKS);
    let right = ["--tls-key-file-pass", "hunter2server", "--tls-client-key-file-pass", "hunter2client"];
    for (more, why) in [
        (&[][..], "server.locked: the key is encrypted, and no password is given"),
        (&["--tls-key-file-pass", "hunter2x"], "server.locked: the key cannot be decrypted"),
        (&right[..2], "client.locked: the key is encrypted"),
    ] {
        node.options = base.clone().with(more);
        let said = node.refused_restart();
        assert!(said.contains(why) && !said.contains(PASSWORD), "{said}");
    }
    node.options = base.with(&right);
    node.restart();
    let primary = files.server(1, &[]);
    replicate(&node, &primary);
    eventually("the link is up", || is_up(&node));
    let (mut client, mut watcher) = (node.client(), node.client());
    assert_eq!(watcher.ask("MONITOR"), Value::ok());
    assert_eq!(client.ask("CONFIG SET tls-client-key-file-pass hunter2client"), Value::ok());
    let mut shown = client.ask("CONFIG SET tls-key-file-pass hunter2x").error_text();
    assert!(shown.contains("cannot be decrypted"), "{shown}");
    for name in ["tls-key-file-pass", "tls-ca-cert-file", "tls-ca-cert-dir", "tls-cert-file", "tls-ciphers"] {
        assert!(client.must(&args!["CONFIG", "SET", name, "a\0b"]).error_text().contains("Unable to update"));
    }
    for line in
        ["ACL SETUSER default -flushall", "CONFIG GET *", "SLOWLOG GET 100", "INFO everything", "ECHO end"]
    {
        shown += &harness::render(&client.ask(line));
    }
    while !shown.contains("\"ECHO\" \"end\"") {
        shown += &watcher.read().expect("a line").said();
    }
    assert!(!shown.contains(PASSWORD) && !node.log_tail().contains(PASSWORD), "{shown}");
}

#[test]
fn versions_and_ciphers_can_be_chosen() {
    let files = Certificates::generate();
    for server in [redis(&files), files.server(1, &[])] {
        let set = |name: &str, value: &str| {
            server.client().must(&args!["CONFIG", "SET", name, value]) == Value::ok()
        };
        let with = |more: &[&str]| serves(&files, &server, "client", more);
        assert!(!with(&["-tls1_1"]));
        assert!(set("tls-protocols", "TLSv1.3") && !with(&["-tls1_2"]) && with(&["-tls1_3"]));
        assert!(set("tls-ciphersuites", "TLS_AES_256_GCM_SHA384"));
        assert!(with(&[]) && !with(&["-ciphersuites", "TLS_AES_128_GCM_SHA256"]));
        assert!(set("tls-protocols", "tlsv1.2") && with(&["-tls1_2"]) && !with(&["-tls1_3"]));
        assert!(set("tls-ciphers", "ECDHE-RSA-AES256-GCM-SHA384") && !with(&[]), "the key is not RSA");
        assert!(!set("tls-protocols", "TLSv9") && !set("tls-ciphers", "NOPE"));
    }
}
