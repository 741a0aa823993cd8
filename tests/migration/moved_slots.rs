//! Readers of a node's logs while its slots move between shards, when the logs of both have each write.
//!
//! Looks for: writes that a Redis gets twice; restores that keep the write that they are to undo.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value, haypile_binary, installed};
use haypile_tests::nodes::{eventually, is_up, pk, replicate};
use haypile_tests::old::succeeds;
use haypile_tests::preload::preload;
use haypile_tests::redis_data::same;
use std::path::Path;
use std::process::Command;
use std::time::UNIX_EPOCH;
use std::{fs, thread};
use tempfile::TempDir;

/// Syncs wait while the file `sync` exists in the directory HOLD, and the commit of a move while `commit` does.
const HELD_CALLS: &str = r#"
    #include <fcntl.h>
    #include <stdio.h>
    #include <string.h>
    #include <sys/syscall.h>
    #include <unistd.h>
    int fdatasync(int file) {
        while (!access("HOLD/sync", F_OK)) usleep(5000);
        return syscall(SYS_fdatasync, file);
    }
    int rename(const char *from, const char *to) {
        while (strstr(to, "placement.toml") && !access("HOLD/commit", F_OK)) close(creat("HOLD/commits", 0600)), usleep(5000);
        return renameat(AT_FDCWD, from, AT_FDCWD, to);
    }
"#;

fn key_in(slot: u32) -> String {
    (0..).map(|at| format!("k{at}")).find(|key| crc32fast::hash(key.as_bytes()) % 1024 == slot).unwrap()
}

fn set(client: &mut Client, slot: u32, value: &str) {
    assert_eq!(client.must(&args!["SET", key_in(slot), value]), Value::ok());
}

/// A node whose calls the files in `dir` hold up, and the directory of its library.
fn held_node(dir: &Path, arguments: &[&str]) -> (Server, TempDir) {
    let (library, under) = preload(&HELD_CALLS.replace("HOLD", dir.to_str().unwrap()));
    let node = Server::start(Options { under, ..Options::shards(2).appendfsync("no").with(arguments) });
    eventually("the start has cleaned up", || pk(node.address(), "MOVESLOT 0 0") == "OK");
    (node, library)
}

/// Moves slot 0 to the second shard with three SETs, of which `old` and `new` are in both logs.
fn move_under_writes(node: &Server, dir: &Path, before_commit: impl FnOnce()) {
    let (mut client, address) = (node.client(), node.address());
    ["sync", "commit"].iter().for_each(|name| fs::write(dir.join(name), "").unwrap());
    set(&mut client, 1023, "to be synced");
    let moving = thread::spawn(move || pk(address, "MOVESLOT 0 1"));
    eventually("the empty slot is copied", || {
        pk(address, "INFO migration").contains("migration_stage:compare")
    });
    set(&mut client, 0, "old");
    set(&mut client, 0, "new");
    fs::remove_file(dir.join("sync")).unwrap();
    eventually("both shards have logged the writes", || dir.join("commits").exists());
    before_commit();
    fs::remove_file(dir.join("commit")).unwrap();
    assert_eq!(moving.join().unwrap(), "OK");
}

#[test]
fn a_redis_gets_each_write_once_while_its_slot_moves() {
    if !installed("redis-server") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let ((node, _library), redis) = (held_node(dir.path(), &[]), Server::start(Options::redis()));
    replicate(&redis, &node);
    eventually("it follows", || is_up(&redis));
    let mut client = node.client();
    move_under_writes(&node, dir.path(), || {
        set(&mut client, 1023, "last");
        eventually("the Redis has all", || {
            redis.client().must(&args!["GET", key_in(1023)]) == Value::bulk("last")
        });
        let calls = redis.client().ask("INFO commandstats").said();
        assert!(calls.contains("cmdstat_set:calls=4,"), "{calls}");
    });
    set(&mut client, 0, "moved");
    assert_eq!(client.ask("WAIT 1 60000"), Value::Int(1));
    assert_eq!(same(&node, &redis), 2);
}

#[test]
fn a_restore_before_a_write_lacks_it_or_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let archive = dir.path().join("archive");
    let (node, _library) =
        held_node(dir.path(), &["--archive", archive.to_str().unwrap(), "--archive-seconds", "1"]);
    let mut client = node.client();
    eventually("there is a base", || client.info("archive_last_base") > 0);
    move_under_writes(&node, dir.path(), || {});
    let now_s = UNIX_EPOCH.elapsed().unwrap().as_secs();
    eventually("the archive has all", || client.info("archive_until") > now_s);
    let lines = succeeds(Command::new(haypile_binary()).arg("binlog").arg(&archive));
    let records: Vec<serde_json::Value> =
        lines.lines().filter(|line| line.contains(r#""new""#)).map(|line| line.parse().unwrap()).collect();
    let restore = |shard: u16| {
        let record = records.iter().find(|record| record["shard"] == shard).expect(&lines);
        let mut restore = Command::new(haypile_binary());
        restore.arg("restore").args([&archive, &dir.path().join("restored")]);
        restore.arg(format!("--before={shard}:{}", record["lsn"]));
        restore
    };
    let refusal = String::from_utf8(restore(1).output().unwrap().stderr).unwrap();
    assert!(refusal.contains("name the one of shard 0"), "{refusal}");
    succeeds(&mut restore(0));
    let restored = Server::start_on(&dir.path().join("restored"), Options::shards(2));
    assert_eq!(restored.client().must(&args!["GET", key_in(0)]), Value::bulk("old"));
}
