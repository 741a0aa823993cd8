//! The role of a node after a restart. The faults looked for: a restart undoes FAILOVER or REPLICAOF, so that two nodes take
//! writes or a primary drops its own; a stored role outlives an operator's change of the configuration.

use haypile_tests::harness::{Options, Server, Value, haypile_binary};
use haypile_tests::nodes::{assert_same, caught_up, eventually, info, info_text, replicate};
use std::fs;
use std::path::PathBuf;
use std::process::Command;

fn address(server: &Server) -> String {
    format!("127.0.0.1 {}", server.port())
}

/// The port of its primary, or None if it is one.
fn primary_of(server: &Server) -> Option<u16> {
    info_text(server).lines().find_map(|line| line.strip_prefix("master_port:")?.parse().ok())
}

fn crash(server: &mut Server) {
    server.kill9();
    server.restart();
}

fn ok(server: &Server, command: &str) {
    assert_eq!(server.client().ask(command), Value::ok(), "{command}");
}

fn file_of(server: &Server) -> PathBuf {
    server.data_dir().with_file_name("node.toml")
}

fn configure(server: &Server, primary: Option<&Server>) {
    let line = primary.map(|primary| format!("replicaof = \"{}\"\n", address(primary)));
    fs::write(file_of(server), line.unwrap_or_default()).unwrap();
}

fn with_file(primary: Option<&Server>) -> Server {
    let mut server = Server::prepare(Options::shards(1));
    configure(&server, primary);
    server.options = Options::shards(1).with(&["-c", file_of(&server).to_str().unwrap()]);
    server.restart();
    server
}

#[test]
fn a_failover_outlasts_the_restart_of_both_nodes() {
    let mut old = Server::start(Options::shards(1));
    let mut new = Server::start(Options::shards(2).with(&["--replicaof", &address(&old)]));
    ok(&old, "SET before 1");
    eventually("it follows", || caught_up(&new, &old));
    ok(&old, "FAILOVER");
    eventually("the roles are exchanged", || primary_of(&new).is_none() && caught_up(&old, &new));
    crash(&mut old);
    assert!(old.client().ask("SET split 1").error_text().starts_with("READONLY"));
    // The flag cannot be rewritten, and still names the old primary.
    for _ in 0..2 {
        new.terminate();
        new.restart();
        ok(&new, "SET after 1");
    }
    assert_same(&old, &new);
    ok(&new, "FAILOVER");
    eventually("the roles are as at first", || primary_of(&old).is_none() && caught_up(&new, &old));
    [&mut old, &mut new].into_iter().for_each(crash);
    assert_eq!((primary_of(&old), primary_of(&new)), (None, Some(old.port())));
}

#[test]
fn the_later_of_a_command_and_an_edit_counts() {
    let [a, b] = [0; 2].map(|_| Server::prepare(Options::shards(1)));
    let mut node = with_file(None);
    let mut restarts_with = |change: &dyn Fn(&Server), expected: Option<&Server>| {
        change(&node);
        crash(&mut node);
        assert_eq!(primary_of(&node), expected.map(Server::port));
    };
    restarts_with(&|node| replicate(node, &a), Some(&a));
    restarts_with(&|node| configure(node, Some(&b)), Some(&b));
    // The file is as it was when the command ran.
    restarts_with(&|node| configure(node, None), None);
    let edit_and_command = |node: &Server| {
        configure(node, Some(&a));
        replicate(node, &b);
    };
    restarts_with(&edit_and_command, Some(&b));
    let rewrite_and_promote =
        |node: &Server| ["CONFIG REWRITE", "REPLICAOF NO ONE"].iter().for_each(|of| ok(node, of));
    restarts_with(&rewrite_and_promote, None);
    let rewrite_and_undo = |node: &Server| {
        ok(node, "CONFIG REWRITE");
        configure(node, Some(&b));
    };
    restarts_with(&rewrite_and_undo, Some(&b));
}

#[test]
fn a_role_that_cannot_be_stored_or_read_is_refused() {
    let old = Server::start(Options::shards(1));
    let mut new = with_file(Some(&old));
    ok(&old, "SET key 1");
    eventually("it follows", || caught_up(&new, &old));
    for node in [&old, &new] {
        // The file is written under this name first.
        let obstacle = node.data_dir().join("role.haypile-new");
        fs::create_dir(&obstacle).unwrap();
        ok(&old, "FAILOVER");
        eventually("it has failed", || info(&old, "master_failover_state") == "no-failover");
        assert_eq!((primary_of(&old), primary_of(&new)), (None, Some(old.port())));
        fs::remove_dir(&obstacle).unwrap();
        ok(&old, "SET key 2");
        assert_same(&new, &old);
    }
    let mut old = old;
    crash(&mut old);
    assert_eq!(primary_of(&old), None);
    new.terminate();
    fs::write(new.data_dir().join("role"), "damaged").unwrap();
    assert!(new.refused_restart().contains("reading the node's role"));
}

#[test]
fn tools_and_backups_neither_take_nor_change_the_role() {
    let (primary, mut replica) = (Server::start(Options::shards(1)), Server::start(Options::shards(1)));
    ok(&primary, "SET key 1");
    replicate(&replica, &primary);
    assert_same(&replica, &primary);
    let dir = tempfile::tempdir().unwrap();
    let tool = |words: &[&str]| {
        let done = Command::new(haypile_binary()).args(words).current_dir(dir.path()).output().unwrap();
        assert!(done.status.success(), "{done:?}");
        String::from_utf8(done.stdout).unwrap()
    };
    let backup = tool(&["backup", "-p", &replica.port().to_string()]);
    tool(&["restore", backup.lines().next().unwrap(), "restored"]);
    assert_eq!(primary_of(&Server::start_on(&dir.path().join("restored"), Options::shards(1))), None);
    replica.terminate();
    let syncs = primary.client().info("sync_partial_ok");
    tool(&["export", "all.rdb", "--data-dir", replica.data_dir().to_str().unwrap()]);
    assert_eq!(primary.client().info("sync_partial_ok"), syncs);
    replica.restart();
    assert_eq!(primary_of(&replica), Some(primary.port()));
}
