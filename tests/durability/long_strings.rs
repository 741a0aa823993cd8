//! Long strings whose pieces lie in two column families, because a shard has got that of pieces or that of blobs after
//! they were written. No piece may be lost or come back: in replies, after a crash, in a backup, or on a replica of any release.

use fastrand::Rng;
use haypile_tests::harness::{Options, Server, Value, haypile_binary};
use haypile_tests::nodes::{assert_same, eventually, info, is_up, replicate};
use haypile_tests::old::succeeds;
use haypile_tests::{args, old};
use std::process::Command;

const KEYS: usize = 40;

/// So little log is kept that a new replica gets a copy of the files' contents.
fn with_blobs() -> Options {
    Options::shards(1).memory_budget("64MiB").with(&[
        "--binlog-segment-bytes",
        "4MiB",
        "--binlog-retention-bytes",
        "4MiB",
    ])
}

fn options() -> Options {
    with_blobs().without("blob-family")
}

/// Gives a server the same commands as a Redis.
struct Writer {
    redis: Server,
    random: Rng,
}

impl Writer {
    /// Stores many small elements, and all strings.
    fn fill(server: &Server) -> Writer {
        let mut client = server.client();
        for hash in 0..160 {
            let fields = (0..500).flat_map(|at| args![at.to_string(), [b'v'; 80]]);
            let command: Vec<_> = args!["HSET", format!("hash:{hash}")].into_iter().chain(fields).collect();
            assert_eq!(client.must(&command), Value::Int(500));
        }
        let mut writer = Writer { redis: Server::start(Options::redis()), random: Rng::with_seed(61) };
        client.begin_flush();
        let sets: Vec<_> =
            (0..KEYS).map(|key| args!["SET", key.to_string(), writer.bytes(100_000)]).collect();
        writer.compare(server, &sets);
        // A flush has ended when the next one begins.
        client.begin_flush();
        client.begin_flush();
        writer
    }

    fn bytes(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.random.fill(&mut bytes);
        bytes
    }

    fn command(&mut self) -> Vec<Vec<u8>> {
        let [key, other] = [(); 2].map(|()| self.random.usize(..KEYS).to_string());
        let at = self.random.usize(..200_000);
        match self.random.u32(..20) {
            0 => args!["SET", key, self.bytes(at)],
            1 => args!["DEL", key],
            2 => args!["RENAME", key, other],
            3..5 => args!["APPEND", key, self.bytes(9_000)],
            5..12 => args!["SETRANGE", key, at.to_string(), self.bytes(20_000)],
            12..14 => args!["SETBIT", key, (8 * at).to_string(), "1"],
            _ => args!["GETRANGE", key, at.to_string(), (at + 40_000).to_string()],
        }
    }

    fn change(&mut self, server: &Server) {
        let commands: Vec<_> = (0..60).map(|_| self.command()).collect();
        self.compare(server, &commands);
        server.client().begin_flush();
    }

    fn assert_whole(&self, server: &Server) {
        self.compare(server, &(0..KEYS).map(|key| args!["GET", key.to_string()]).collect::<Vec<_>>());
    }

    fn compare(&self, server: &Server, commands: &[Vec<Vec<u8>>]) {
        let (mut ours, mut theirs) = (server.client(), self.redis.client());
        for command in commands {
            assert!(
                ours.must(command) == theirs.must(command),
                "{}",
                command[..2].join(&b' ').escape_ascii()
            );
        }
    }
}

pub fn has_family(server: &Server, family: &str) -> bool {
    let files = std::fs::read_dir(server.data_dir().join("shard-000/db")).expect("it has a store").flatten();
    let options = files.filter(|file| file.file_name().to_string_lossy().starts_with("OPTIONS"));
    options
        .flat_map(|file| std::fs::read_to_string(file.path()))
        .any(|text| text.contains(&format!("[CFOptions \"{family}\"]")))
}

#[test]
fn they_survive_crashes_backups_and_full_syncs() {
    survive(options(), "piece");
}

#[test]
fn their_blobs_survive_crashes_backups_and_full_syncs() {
    survive(with_blobs(), "blob");
}

fn survive(options: Options, family: &str) {
    let mut server = Server::start(options.clone().with(&["--direct-reads", "yes"]));
    let mut writer = Writer::fill(&server);
    assert!(has_family(&server, family));
    for stop in [Server::kill9, Server::terminate, Server::kill9] {
        writer.change(&server);
        stop(&mut server);
        server.restart();
        writer.assert_whole(&server);
    }

    let replica = Server::start(Options::shards(2));
    replicate(&replica, &server);
    assert_same(&replica, &server);
    assert_ne!(info(&server, "copies_begun"), "0");

    let haypile = || Command::new(haypile_binary());
    let said = succeeds(haypile().args(["backup", "-p", &server.port().to_string()]));
    let dir = tempfile::tempdir().expect("a directory");
    let data = dir.path().join("data");
    succeeds(haypile().arg("restore").arg(said.lines().next().expect("it names the backup")).arg(&data));
    succeeds(haypile().arg("check").arg(&data));
    writer.assert_whole(&Server::start_on(&data, options));
}

#[test]
fn the_switch_prevents_the_family_but_ignores_none() {
    let without = options().without("piece-family");
    let mut server = Server::start(without.clone());
    Writer::fill(&server).assert_whole(&server);
    assert!(!has_family(&server, "piece") && !has_family(&server, "blob"));

    server = Server::start(options());
    let mut writer = Writer::fill(&server);
    server.options = without;
    for _ in 0..2 {
        writer.change(&server);
        server.terminate();
        server.restart();
        writer.assert_whole(&server);
    }
}

#[test]
#[ignore = "builds an earlier version, which takes minutes"]
fn an_earlier_release_replicates_them_in_both_directions_and_refuses_the_directory() {
    let earlier = Options { binary: Some(old::program("01355c2d")), ..options() };
    let (mut new, old) = (Server::start(options()), Server::start(earlier.clone()));
    let mut writer = Writer::fill(&new);
    writer.change(&new);
    replicate(&old, &new);
    writer.change(&new);
    assert_same(&old, &new);
    assert_ne!(info(&new, "copies_begun"), "0");

    assert_eq!(new.client().ask(&format!("FAILOVER TO 127.0.0.1 {}", old.port())), Value::ok());
    eventually("the old one leads", || info(&old, "role") == "master" && is_up(&new));
    writer.change(&old);
    assert_same(&new, &old);

    new.terminate();
    new.options = earlier;
    let refusal = new.refused_restart();
    assert!(refusal.contains("Column families not opened: piece"), "{refusal}");
    new.options = options();
    new.restart();
    writer.assert_whole(&new);
}
