//! The first steps of a backup.
//!
//! The faults looked for: backups that go on below the mount point of a lost disk; a backup that gives up because the
//! nodes are starting.

use haypile_tests::harness::{Options, pretended};
use haypile_tests::nodes::cluster::{Cluster, tool};
use haypile_tests::nodes::eventually;
use haypile_tests::preload::preload;
use serde_json::json;
use std::fs;

/// If the file `unmount` exists in the directory PLACE, `disk` becomes empty just before its owner is read.
const UNMOUNT: &str = r#"
    #include <linux/fcntl.h>
    #include <stdio.h>
    #include <string.h>
    #include <sys/stat.h>
    #include <sys/syscall.h>
    #include <unistd.h>
    int open64(const char *path, int flags, int mode) {
        if (strstr(path, "haypile-cluster.json") && !unlink("PLACE/unmount"))
            rename("PLACE/disk", "PLACE/away"), mkdir("PLACE/disk", 0700);
        return syscall(SYS_openat, AT_FDCWD, path, flags, mode);
    }
"#;

fn one_copy() -> Options {
    Options::shards(1).with(&["--cluster-copies", "1", "--default-slot-num", "16"])
}

#[test]
fn a_location_that_vanishes_as_a_scheduled_backup_begins_is_not_made_anew() {
    let dir = tempfile::tempdir().unwrap();
    let place = dir.path().to_str().unwrap();
    let (_library, under) = preload(&UNMOUNT.replace("PLACE", place));
    let cluster = Cluster::start(1, &Options { under, ..one_copy() });
    // With nothing to remove, a backup reads no more after it has shown in the status.
    cluster.must(&format!("config set cluster_backup {place}/disk cluster_backup_keep 0"));
    eventually("there is a backup", || cluster.tool("status").0.contains("/disk: 2"));
    fs::write(dir.path().join("unmount"), "").unwrap();
    cluster.must("config set cluster_backup_seconds 1");
    eventually("the disk is gone", || dir.path().join("away").exists());
    let owner = dir.path().join("disk/haypile-cluster.json");
    eventually("the node has tried", || {
        owner.exists() || cluster.tool("status").0.contains("the last attempt has failed")
    });
    assert!(!owner.exists());
}

#[test]
fn a_backup_asks_again_while_the_nodes_start_but_not_after_another_refusal() {
    let starting = "-ERR it has not joined its cluster yet\r\n";
    let mut replies = [starting, starting, "-NOAUTH Authentication required.\r\n"].into_iter();
    let port = pretended(move |_| replies.next().map(str::to_owned));
    let node = json!({"address": format!("127.0.0.1:{port}"), "start": "1"}).to_string();
    let entries = json!({"nodes/a": {"value": node, "revision": 1}});
    let registry = json!({"format": 1, "revision": 1, "entries": entries, "leases": {}});
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("shop"), registry.to_string()).unwrap();
    let place = dir.path().display();
    let (said, _) = tool(&format!("file://{place}/shop"), &format!("backup {place}/backups"));
    assert!(said.contains("NOAUTH"), "{said}");
}
