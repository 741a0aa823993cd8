//! A Redis replicates from a node whose slots move between its shards.
//!
//! Looks for: writes that the Redis gets twice, because the logs of both shards have them.

use haypile_tests::args;
use haypile_tests::harness::{Options, Server, Value, installed};
use haypile_tests::nodes::{eventually, is_up, pk, replicate};
use haypile_tests::preload::preload;
use haypile_tests::redis_data::same;
use std::{fs, thread};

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

#[test]
fn a_redis_gets_each_write_once_while_its_slot_moves() {
    if !installed("redis-server") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let (_library, under) = preload(&HELD_CALLS.replace("HOLD", dir.path().to_str().unwrap()));
    let node = Server::start(Options { under, ..Options::shards(2).appendfsync("no") });
    let redis = Server::start(Options::redis());
    eventually("the start has cleaned up", || pk(node.address(), "MOVESLOT 0 0") == "OK");
    replicate(&redis, &node);
    eventually("it follows", || is_up(&redis));
    let (mut client, address, file) = (node.client(), node.address(), |name| dir.path().join(name));
    let mut set = |slot, value| assert_eq!(client.must(&args!["SET", key_in(slot), value]), Value::ok());

    ["sync", "commit"].iter().for_each(|name| fs::write(file(*name), "").unwrap());
    set(1023, "to be synced");
    let moving = thread::spawn(move || pk(address, "MOVESLOT 0 1"));
    eventually("the empty slot is copied", || {
        pk(address, "INFO migration").contains("migration_stage:compare")
    });
    set(0, "old");
    set(0, "new");
    fs::remove_file(file("sync")).unwrap();
    eventually("both shards have logged the writes", || file("commits").exists());
    set(1023, "last");
    eventually("the Redis has all", || {
        redis.client().must(&args!["GET", key_in(1023)]) == Value::bulk("last")
    });
    let calls = redis.client().ask("INFO commandstats").said();
    assert!(calls.contains("cmdstat_set:calls=4,"), "{calls}");

    fs::remove_file(file("commit")).unwrap();
    assert_eq!(moving.join().unwrap(), "OK");
    set(0, "moved");
    assert_eq!(client.ask("WAIT 1 60000"), Value::Int(1));
    assert_eq!(same(&node, &redis), 2);
}
