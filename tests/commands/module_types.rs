//! JSON documents and Bloom filters as keys like any other: what one of the commands on all types, or one of the
//! ways between nodes, would lose of them.

use crate::bloom::chunks;
use crate::json::{play, shown};
use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value, haypile_binary};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::{caught_up, eventually, is_up, metrics, replicate};
use haypile_tests::old::succeeds;
use rand::distr::{Alphanumeric, SampleString};
use rand::{SeedableRng, rngs::StdRng};
use std::io::{Read, Write};
use std::net::TcpListener;
use std::process::Command;

/// Of each type, one in its row and one in elements.
const KEYS: [&str; 4] = ["json", "long-json", "bloom", "long-bloom"];

fn filled(shards: u16) -> (Server, Client) {
    let server = Server::start(Options::shards(shards));
    let mut client = server.client();
    play(&mut client, r#"JSON.SET json $ {"b":1,"a":[]} => OK"#);
    client.must(&args![
        "JSON.SET",
        "long-json",
        "$",
        format!(r#"{{"b":1,"a":[{}0]}}"#, "1.5,".repeat(30_000))
    ]);
    play(&mut client, "BF.ADD bloom a => :1\nBF.RESERVE long-bloom 0.001 2 EXPANSION 9000 => OK");
    play(&mut client, "BF.MADD long-bloom a b c d => (:1 :1 :1 :1)\nPEXPIREAT long-json 4000000000000 => :1");
    (server, client)
}

const CHANGES: [&str; 5] = [
    "JSON.ARRAPPEND json a 2",
    "JSON.ARRINSERT long-json a 9000 7",
    "JSON.DEL long-json b",
    "BF.ADD bloom x",
    "BF.ADD long-bloom x",
];

fn change(client: &mut Client) {
    CHANGES.iter().for_each(|line| assert_eq!(client.ask(line).error_text(), ""));
}

/// A key's value and expiry time, read without DUMP.
fn state(client: &mut Client, key: &str) -> (Value, Vec<(i64, Vec<u8>)>, Value) {
    let expiry = client.ask(&format!("PEXPIRETIME {key}"));
    match &shown(&client.ask(&format!("TYPE {key}")))[..] {
        "MBbloom--" => (Value::Null, chunks(client, key), expiry),
        _ => (client.ask(&format!("JSON.GET {key}")), Vec::new(), expiry),
    }
}

fn states(server: &Server) -> [impl PartialEq + use<>; 4] {
    KEYS.map(|key| state(&mut server.client(), key))
}

fn tool(arguments: &[&str], server: &Server) -> String {
    succeeds(Command::new(haypile_binary()).args(arguments).args(["-p", &server.port().to_string()]))
}

#[test]
fn the_commands_on_all_types_work_on_them() {
    let (mut server, mut client) = filled(4);
    for key in KEYS {
        let before = state(&mut client, key);
        let payload = client.ask(&format!("DUMP {key}")).bytes().expect("a payload").to_vec();
        let expiry = before.2.int().expect("a time").max(0).to_string();
        assert_eq!(
            client.must(&args!["RESTORE", "restored", expiry, payload, "REPLACE", "ABSTTL"]),
            Value::ok()
        );
        play(&mut client, &format!("COPY {key} copy REPLACE => :1\nRENAME copy renamed => OK"));
        assert!(state(&mut client, "restored") == before && state(&mut client, "renamed") == before, "{key}");
        // Without a checksum, so that the content is looked at.
        for len in (1..payload.len() - 10).step_by(1 + payload.len() / 300) {
            let cut = [&payload[..len], &[8], &[0; 9]].concat();
            assert!(
                client
                    .must(&args!["RESTORE", key, "0", cut, "REPLACE"])
                    .error_text()
                    .starts_with("ERR Bad data")
            );
        }
        assert!(state(&mut client, key) == before);
    }
    assert!(
        client.ask("MEMORY USAGE long-json").int().is_some_and(|bytes| (120_000..121_000).contains(&bytes))
    );
    change(&mut client);
    play(
        &mut client,
        "DEL restored renamed json bloom => :4
        SCAN 0 TYPE rejson-rl COUNT 1000 => (0 (long-json))
        SCAN 0 TYPE MBbloom-- COUNT 1000 => (0 (long-bloom))
        GET long-json => -WRONGTYPE Operation against a key holding the wrong kind of value
        JSON.SET long-json $ [] => OK
        PEXPIRETIME long-json => :4000000000000
        MULTI => OK
        BF.ADD long-bloom y => QUEUED
        JSON.ARRAPPEND long-json . 1 => QUEUED
        BF.EXISTS long-bloom y => QUEUED
        EXEC => (:1 :1 :1)
        ACL SETUSER ann on nopass ~* +@json -@write => OK
        ACL DRYRUN ann JSON.GET k => OK
        ACL DRYRUN ann JSON.DEL k => User ann has no permissions to run the 'json.del' command
        ACL DRYRUN ann BF.CARD k => User ann has no permissions to run the 'bf.card' command
        FT.SEARCH i * => -ERR unknown command 'FT.SEARCH': haypile does not support search
        arset a 0 1 => -ERR unknown command 'arset': haypile does not support arrays
        VADD v => -ERR unknown command 'VADD': haypile does not support vector sets
        TS.ADD t * 1 => -ERR unknown command 'TS.ADD': haypile does not support time series",
    );
    assert!(client.ask("INFO modules").said().contains("module:name=ReJSON,ver=80000,"));
    server.terminate();
    succeeds(Command::new(haypile_binary()).arg("check").arg(server.data_dir()));
}

#[test]
fn their_changes_are_events_and_invalidate_caches_and_watches() {
    let (server, mut client) = filled(2);
    let (mut listener, mut cache, mut watcher) = (server.client(), server.client(), server.client());
    client.ask("CONFIG SET notify-keyspace-events Ed");
    listener.ask("PSUBSCRIBE *");
    cache.ask("HELLO 3");
    play(&mut cache, "CLIENT TRACKING ON => OK\nBF.EXISTS long-bloom x => #false");
    play(&mut watcher, "WATCH long-json => OK\nMULTI => OK");
    play(&mut client, "BF.ADD bloom a => :0\nJSON.DEL json $.none => :0");
    change(&mut client);
    let events =
        [(); 5].map(|()| listener.read().expect("an event").items()[2].said().replace("__keyevent@0__:", ""));
    assert_eq!(events, ["json.arrappend", "json.arrinsert", "json.del", "bf.add", "bf.add"]);
    assert!(matches!(cache.read(), Ok(Value::Push(parts)) if shown(&parts[1]) == "(long-bloom)"));
    play(&mut watcher, "EXEC => nil");
}

#[test]
fn a_replica_gets_them() {
    let ((primary, mut client), replica) = (filled(2), Server::start(Options::shards(1)));
    replicate(&replica, &primary);
    eventually("it has the copy", || is_up(&replica));
    change(&mut client);
    eventually("it has the changes", || caught_up(&replica, &primary));
    assert!(states(&replica) == states(&primary));
}

#[test]
fn a_compressed_document_is_decoded_beside_the_core_and_within_the_largest_size() {
    let server = Server::start(Options::shards(1).memory_budget("64MiB"));
    // With LZF: a typed array of 1,320,001 floats of 16 bits, whose text would have 15 MB.
    let floats = 2 + 264 * 10_000_u32;
    let lzf = [&b"\x08\xd8\x54\x5a"[..], &floats.to_be_bytes(), b"\x11\x84", &b"\xe0\xff\x01".repeat(10_000)]
        .concat();
    let lengths =
        [lzf.len() as u32, 7 + floats].map(|len| [&[0x80][..], &len.to_be_bytes()].concat()).concat();
    let head = b"\x07\x81\x45\xe2\x52\x38\xdf\x91\x2c\x04\x05\xc3";
    let payload = [&head[..], &lengths, &lzf, &[0, 14], &[0; 9]].concat();
    for (command, long_commands) in [("SLOTSRESTORE", 1), ("RESTORE", 2)] {
        let said = server.client().must(&args![command, "k", "0", payload]).error_text();
        assert!(said.eq_ignore_ascii_case("ERR bad data format"), "{command}: {said}");
        let line = format!("haypile_long_commands_total{{core=\"0\"}} {long_commands}\n");
        eventually("it has left the core", || metrics(&server).contains(&line));
    }
}

#[test]
fn a_document_is_read_from_cbor() {
    let server = Server::start(Options::shards(1));
    let cbor: &[u8] =
        b"\xa4\x61z\x9f\x01\x38\x63\xf9\x3e\x00\xf6\xf5\xff\x61f\xd8\x55\x48\0\0\xc0\x3f\0\0\x20\xc1\
        \x61i\xd8\x4d\x44\xfe\xff\x00\x01\x62\"b\xda\0\x01\0\0\x42\x80\x3f";
    // The id is `ReJSON-RL` in version 4.
    let head = b"\x07\x81\x45\xe2\x52\x38\xdf\x91\x2c\x04\x05";
    let payload = [&head[..], &[cbor.len() as u8], cbor, &[0, 14], &[0; 9]].concat();
    assert_eq!(server.client().must(&args!["RESTORE", "k", "0", payload]), Value::ok());
    play(
        &mut server.client(),
        r#"JSON.GET k => {"z":[1,-100,1.5,null,true],"f":[1.5,-10.0],"i":[-2,256],"\"b":[1.0]}"#,
    );
}

/// Plays a Redis with both modules: answers a replica's handshake, and sends this file and the changes.
fn play_a_redis(listener: &TcpListener, file: &[u8]) -> Client {
    loop {
        let mut replica =
            Client::on(listener.accept().expect("a replica connects").0).expect("it is a socket");
        while let Ok(command) = replica.read() {
            let reply = match &command.items()[0].said().to_uppercase()[..] {
                "PING" => "+PONG\r\n",
                "REPLCONF" => "+OK\r\n",
                "PSYNC" => {
                    let head = format!("+FULLRESYNC {} 0\r\n${}\r\n", "a".repeat(40), file.len());
                    replica.write_raw(&[head.as_bytes(), file].concat()).expect("it reads");
                    for line in ["SELECT 0"].iter().chain(&CHANGES) {
                        replica.send(&line.split(' ').map(Vec::from).collect::<Vec<_>>()).expect("it reads");
                    }
                    return replica;
                }
                _ => "-ERR unknown command\r\n",
            };
            replica.write_raw(reply.as_bytes()).expect("it reads");
        }
    }
}

#[test]
fn they_are_exported_imported_and_taken_from_a_redis() {
    let ((source, mut client), imported) = (filled(2), Server::start(Options::shards(1)));
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("dump.rdb").to_str().expect("a plain name").to_owned();
    tool(&["export", &file], &source);
    succeeds(Command::new("redis-check-rdb").arg(&file));
    tool(&["import", &file], &imported);
    assert!(states(&imported) == states(&source));
    let (listener, follower) =
        (TcpListener::bind("127.0.0.1:0").expect("a port"), Server::start(Options::shards(2)));
    let port = listener.local_addr().expect("it is bound").port();
    let redis =
        std::thread::spawn(move || play_a_redis(&listener, &std::fs::read(file).expect("it was exported")));
    play(&mut follower.client(), &format!("REPLICAOF 127.0.0.1 {port} => OK"));
    change(&mut client);
    eventually("it has the last change", || follower.client().ask("BF.EXISTS long-bloom x") == Value::Int(1));
    eventually("the other shard has its changes", || states(&follower) == states(&source));
    drop(redis.join());
}

/// No Redis with the modules is at hand, so another node runs what a Redis replica would be sent.
#[test]
fn a_redis_replica_is_sent_commands_that_rebuild_them() {
    let ((source, mut client), target) = (filled(1), Server::start(Options::shards(1)));
    let mut socket = source.client().tcp().try_clone().expect("it is a socket");
    socket.write_all(b"SYNC\r\n").expect("it reads");
    let mut line = Vec::new();
    while !line.ends_with(b"\r\n") {
        let mut byte = [0];
        socket.read_exact(&mut byte).expect("it answers");
        line.extend(byte);
    }
    let len: usize = String::from_utf8_lossy(&line).trim().trim_start_matches('$').parse().expect("a length");
    socket.read_exact(&mut vec![0; len]).expect("the file follows");
    change(&mut client);
    let (mut stream, mut runner) = (Client::on(socket).expect("it is a socket"), target.client());
    eventually("the commands have come", || {
        let command = stream.read().expect("a command");
        let reply =
            runner.must(&command.items().iter().filter_map(Value::bytes).map(Vec::from).collect::<Vec<_>>());
        assert!(!shown(&reply).contains("-ERR"), "{reply:?}");
        states(&target) == states(&source)
    });
}

#[test]
fn they_are_migrated_into_a_cluster_moved_with_their_slots_and_migrated_back() {
    let ((source, mut client), cluster) = (filled(1), Cluster::three(&[]));
    let (before, keys) = (states(&source), KEYS.join(" "));
    let migrate =
        |to: &Server| format!("MIGRATE 127.0.0.1 {}  0 20000 KEYS {keys} => OK\nDBSIZE => :0", to.port());
    // MIGRATE passes on the time that is left, not the expiry time.
    let expire = "PEXPIREAT long-json 4000000000000 => :1";
    play(&mut client, &migrate(&cluster.nodes[0]));
    play(&mut cluster.nodes[0].client(), expire);
    cluster.must(&format!("move 0-1023 --to {} --yes", cluster.nodes[1].address()));
    eventually("they have moved", || cluster.primary_slots(1).len() == 1024);
    assert!(cluster.nodes.iter().all(|node| states(node) == before));
    play(&mut cluster.nodes[2].client(), &migrate(&source));
    play(&mut client, expire);
    assert!(states(&source) == before);
}

#[test]
fn they_are_evicted_at_the_bound_on_the_disk() {
    let bounded = ["--max-disk-bytes", "64MiB", "--maxmemory-policy", "allkeys-lru"];
    let server = Server::start(Options::shards(1).memory_budget("64MiB").with(&bounded));
    let (mut client, mut random) = (server.client(), StdRng::seed_from_u64(1));
    for number in 0..500 {
        let text = Alphanumeric.sample_string(&mut random, 100_000);
        assert_eq!(
            client.must(&args!["JSON.SET", format!("j{number}"), "$", format!("\"{text}\"")]),
            Value::ok()
        );
        play(&mut client, &format!("BF.RESERVE b{number} 0.01 100000 => OK"));
        assert_eq!(client.must(&args!["BF.LOADCHUNK", format!("b{number}"), "100001", text]), Value::ok());
    }
    let is_short_of = |client: &mut Client, kind| client.ask(&format!("KEYS {kind}*")).items().len() < 400;
    eventually("both are evicted", || is_short_of(&mut client, "j") && is_short_of(&mut client, "b"));
}
