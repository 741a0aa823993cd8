//! A node comes back with less than it has acknowledged, although its machine has not rebooted.
//!
//! Looks for: good copies that are rolled back to a stale one; a registry that follows an older file, or aborts at it.

use haypile_tests::filling::{existing, fill};
use haypile_tests::harness::{Options, Server};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::power::log_dir;
use haypile_tests::nodes::{admin_page, eventually, take_writes};
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

const KEYS: usize = 1_000;

fn safest_cluster() -> Cluster {
    let options = Options::shards(1).appendfsync("always").with(&["--cluster-consistency", "majority"]);
    let cluster = Cluster::start(3, &options);
    fill(&mut cluster.nodes[1].client(), "early", 0..KEYS, 20, &[]);
    cluster
}

/// Copies the directory of a running node, as a snapshot of its volume would.
fn snapshot(node: &Server) -> PathBuf {
    let copy = node.data_dir().with_file_name("snapshot");
    node.signal("STOP");
    let copied = Command::new("cp").args(["-a", "--sparse=always"]).args([&node.data_dir(), &copy]).status();
    node.signal("CONT");
    assert!(copied.unwrap().success());
    copy
}

fn put_back(node: &Server, snapshot: PathBuf) {
    fs::remove_dir_all(node.data_dir()).unwrap();
    fs::rename(snapshot, node.data_dir()).unwrap();
}

/// Also without a node that had everything.
fn assert_nothing_is_lost(cluster: &mut Cluster) {
    for stopped in [None, Some(1)] {
        match stopped {
            None => cluster.await_served(),
            Some(node) => cluster.nodes[node].terminate(),
        }
        take_writes(&cluster.nodes[..1]);
        let mut client = cluster.nodes[0].client();
        assert_eq!(["early", "late"].map(|prefix| existing(&mut client, prefix, 0..KEYS)), [KEYS; 2]);
    }
}

#[test]
fn a_primary_whose_log_has_lost_its_end_takes_nothing_from_the_other_copies() {
    let mut cluster = safest_cluster();
    fill(&mut cluster.nodes[1].client(), "late", 0..KEYS, 20, &[]);
    cluster.nodes.iter_mut().for_each(Server::kill9);
    let files = fs::read_dir(log_dir(&cluster.nodes[0], 0)).unwrap().map(|entry| entry.unwrap().path());
    let newest = files.filter(|path| path.extension().is_some_and(|of| of == "log")).max().unwrap();
    let mut log = fs::read(&newest).unwrap();
    let end = log.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    log[end - 16_384..end].fill(0);
    fs::write(newest, log).unwrap();
    cluster.nodes.iter_mut().for_each(Server::restart);
    assert_nothing_is_lost(&mut cluster);
}

/// As after a crash in the middle of a flush. Its records may not come again, if no other copy has them.
#[test]
fn a_shard_is_copied_if_its_files_have_a_part_of_records_that_its_log_has_lost() {
    let mut cluster = safest_cluster();
    fill(&mut cluster.nodes[1].client(), "late", 0..KEYS, 20, &[]);
    let shard = cluster.nodes[0].data_dir().join("shard-000");
    for (needed_lsn, is_lost) in [(1_u64, false), (1_000_000, true)] {
        cluster.nodes[0].kill9();
        let text = [&[8][..], &needed_lsn.to_be_bytes()].concat();
        fs::write(shard.join("db/NEEDED"), [&text[..], &crc32fast::hash(&text).to_be_bytes()].concat())
            .unwrap();
        cluster.nodes[0].restart();
        assert_eq!(shard.join("set-aside-1").exists(), is_lost);
    }
    eventually("it has its copy", || admin_page(&cluster.nodes[0], "/readyz?cluster").contains(" 200 OK"));
    assert_nothing_is_lost(&mut cluster);
}

#[test]
fn a_primary_with_an_older_directory_takes_nothing_from_the_other_copies() {
    let mut cluster = safest_cluster();
    let older = snapshot(&cluster.nodes[0]);
    take_writes(&cluster.nodes);
    fill(&mut cluster.nodes[1].client(), "late", 0..KEYS, 20, &[]);
    cluster.nodes.iter_mut().for_each(Server::kill9);
    put_back(&cluster.nodes[0], older);
    cluster.nodes.iter_mut().for_each(Server::restart);
    assert_nothing_is_lost(&mut cluster);
}

#[test]
fn a_stale_node_and_a_lagging_one_wait_for_the_third_which_starts_later() {
    let mut cluster = safest_cluster();
    let older = snapshot(&cluster.nodes[0]);
    cluster.nodes[2].kill9();
    take_writes(&cluster.nodes[..2]);
    fill(&mut cluster.nodes[1].client(), "late", 0..KEYS, 20, &[]);
    cluster.nodes[..2].iter_mut().for_each(Server::kill9);
    put_back(&cluster.nodes[0], older);
    for node in [0, 2] {
        cluster.nodes[node].begin_restart();
    }
    // Longer than an election takes.
    sleep(Duration::from_secs(5));
    cluster.nodes[1].restart();
    assert_nothing_is_lost(&mut cluster);
}

#[test]
fn slots_of_a_stale_primary_stay_down_without_the_third_copy_and_status_names_the_way_out() {
    let mut cluster = safest_cluster();
    let older = snapshot(&cluster.nodes[0]);
    // The second node must have these, because the third one does not come back.
    cluster.nodes[2].kill9();
    take_writes(&cluster.nodes[..2]);
    fill(&mut cluster.nodes[1].client(), "late", 0..KEYS, 20, &[]);
    cluster.nodes[..2].iter_mut().for_each(Server::kill9);
    put_back(&cluster.nodes[0], older);
    cluster.nodes[..2].iter_mut().for_each(Server::restart);
    let mut status = (String::new(), true);
    eventually("it knows of its loss", || {
        status = cluster.tool("status");
        status.0.contains("has lost records")
    });
    assert!(!status.1 && status.0.contains("run `haypile cluster elect`"), "{}", status.0);
    eventually("the loss is accepted", || {
        cluster.tool("elect --accept-loss --yes");
        cluster.tool("status").1
    });
    take_writes(&cluster.nodes[..2]);
    let mut client = cluster.nodes[0].client();
    assert_eq!(["early", "late"].map(|prefix| existing(&mut client, prefix, 0..KEYS)), [KEYS; 2]);
}

#[test]
fn two_nodes_that_restart_go_on_without_a_third_that_stays_away() {
    let mut cluster = safest_cluster();
    cluster.nodes.iter_mut().for_each(Server::kill9);
    cluster.nodes[..2].iter_mut().for_each(Server::restart);
    take_writes(&cluster.nodes[..2]);
    assert_eq!(existing(&mut cluster.nodes[0].client(), "early", 0..KEYS), KEYS);
}

#[test]
fn an_older_or_damaged_file_of_the_registry_harms_no_node() {
    let mut cluster = Cluster::three(&[]);
    let file = |node: &Server| node.data_dir().join("registry");
    let older: Vec<_> = cluster.nodes.iter().map(|node| fs::read(file(node)).unwrap()).collect();
    // One of them leads, and the others are its followers.
    for (turn, (at, text)) in older.into_iter().enumerate().chain([(0, b"damaged\n".to_vec())]).enumerate() {
        cluster.must(&format!("config set timeout {}", 900 + turn));
        cluster.nodes[at].kill9();
        fs::write(file(&cluster.nodes[at]), text).unwrap();
        cluster.nodes[at].restart();
        eventually("its file is up to date", || {
            assert!(cluster.nodes.iter_mut().all(Server::alive));
            String::from_utf8_lossy(&fs::read(file(&cluster.nodes[at])).unwrap()).contains("timeout")
        });
        cluster.await_served();
    }
    assert_eq!(fs::read(file(&cluster.nodes[0]).with_extension("damaged")).unwrap(), b"damaged\n");
    eventually("it votes again", || cluster.tool("status").0.contains("for the registry, 1 node may fail"));
    cluster.nodes[1].kill9();
    take_writes(&cluster.nodes[..1]);
}
