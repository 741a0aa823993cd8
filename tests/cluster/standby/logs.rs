//! A source whose settings keep hardly any log.
//!
//! The faults looked for: a log that a standby or an old source needs is dropped; slots without writes are copied.

use super::{
    COPIES, assert_followed, await_followed, follow, lag_seconds, logs, one_node, options, saved_lines,
};
use haypile_tests::args;
use haypile_tests::filling::fill;
use haypile_tests::harness::Server;
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::eventually;
use haypile_tests::redis_data::run_all;
use std::fs;
use std::path::PathBuf;

fn source_with_backlog(bytes: &str) -> Cluster {
    let small =
        ["--binlog-retention-bytes", "0", "--binlog-segment-bytes", "1MiB", "--archive-backlog-bytes", bytes];
    let source = Cluster::start(1, &options(1).with(&["--cluster-copies", "1"]).with(&small));
    fill(&mut source.nodes[0].client(), "key", 0..200, 100, &[]);
    source
}

/// A node learns of a new standby when it next reads the registry, and these logs would not last until then.
fn follow_known(standby: &Cluster, source: &Cluster) {
    follow(standby, source);
    eventually("the source knows its standby", || lag_seconds(&source.nodes[0]).is_some());
}

/// Several segments, all in one slot.
fn write_much(node: &Server) {
    let mut client = node.client();
    (0..20).for_each(|_| fill(&mut client, "key", 7..8, 200_000, &[]));
}

/// A stop flushes, so afterwards recovery needs no log.
fn restart(cluster: &mut Cluster) {
    cluster.nodes[0].terminate();
    cluster.nodes[0].restart();
    cluster.await_served();
}

fn newest_segment(node: &Server) -> PathBuf {
    let files = fs::read_dir(node.data_dir().join("shard-000/log")).unwrap().map(|file| file.unwrap().path());
    files.filter(|file| file.extension().is_some_and(|end| end == "log")).max().unwrap()
}

#[test]
fn a_source_that_restarts_keeps_the_log_for_its_standby_until_that_is_forgotten() {
    let (mut source, mut standby) = (source_with_backlog("1GiB"), one_node(1));
    follow_known(&standby, &source);
    standby.nodes[0].kill9();
    // After a start, a shard retires no segment before its first flush.
    for _ in 0..2 {
        write_much(&source.nodes[0]);
        restart(&mut source);
    }
    standby.nodes[0].restart();
    assert_followed(&source, &standby, &[0]);
    assert!(!logs(&standby).contains(COPIES), "{}", logs(&standby));

    standby.nodes[0].kill9();
    let needed = newest_segment(&source.nodes[0]);
    restart(&mut source);
    source.must("forget-standbys");
    eventually("the source drops its log", || {
        write_much(&source.nodes[0]);
        !needed.exists()
    });
}

#[test]
fn slots_without_writes_are_not_copied_when_the_beginning_of_their_term_has_left_the_log() {
    let (mut source, mut standby) = (source_with_backlog("4MiB"), one_node(1));
    follow(&standby, &source);
    await_followed(&source, &standby);
    standby.nodes[0].kill9();
    (0..2).for_each(|_| restart(&mut source));
    write_much(&source.nodes[0]);
    let needed = newest_segment(&source.nodes[0]);
    eventually("the source gives up the log that the standby needs", || {
        write_much(&source.nodes[0]);
        !needed.exists()
    });
    standby.nodes[0].restart();
    assert_followed(&source, &standby, &[0]);
    let said = logs(&standby);
    assert!(said.lines().any(|line| line.contains(COPIES) && line.ends_with("slots=1")), "{said}");
}

#[test]
fn an_old_source_keeps_its_log_until_it_has_saved_its_last_writes() {
    let (mut old, mut new) = (source_with_backlog("1GiB"), one_node(1));
    follow_known(&new, &old);
    new.nodes[0].kill9();
    run_all(&mut old.nodes[0].client(), &[args!["SET", "key1", "only-old"]]);
    write_much(&old.nodes[0]);
    old.nodes[0].terminate();
    new.nodes[0].restart();
    new.must("promote");
    old.nodes[0].restart();
    old.await_served();
    follow(&old, &new);
    assert_followed(&new, &old, &[0]);
    assert!(saved_lines(&old.nodes[0]).contains("only-old"));
    assert!(!old.must("status").contains("the standby at"));
}

#[test]
fn a_source_notes_its_standby_as_soon_as_it_can_write_again() {
    let (source, standby) = (source_with_backlog("1GiB"), one_node(1));
    let file = source.nodes[0].data_dir().join("cluster.json");
    let aside = file.with_extension("aside");
    // A file cannot replace a directory.
    fs::rename(&file, &aside).and_then(|()| fs::create_dir(&file)).unwrap();
    follow(&standby, &source);
    eventually("the write fails", || logs(&source).contains("writing cluster.json failed"));
    fs::remove_dir(&file).and_then(|()| fs::rename(&aside, &file)).unwrap();
    eventually("the file names the standby", || {
        serde_json::from_slice::<serde_json::Value>(&fs::read(&file).unwrap()).unwrap()["has_standbys"]
            == true
    });
}
