//! A primary that has lost its data directory must not empty its replicas.

use haypile_tests::args;
use haypile_tests::harness::{Options, Server, Value};
use haypile_tests::nodes::{assert_same, caught_up, eventually, info, info_text, is_up, pk, replicate};
use std::fs;

const REFUSED: &str = "master_link_last_error:the primary never had the data that is here";
const KEYS: i64 = 200;

fn write(server: &Server, name: &str, keys: i64) {
    let mut client = server.client();
    (0..keys).for_each(|n| {
        assert_eq!(client.must(&args!["SET", format!("{name}{n}"), n.to_string()]), Value::ok())
    });
}

/// As if its disk were not mounted.
fn lose_directory(server: &mut Server) {
    server.kill9();
    fs::remove_dir_all(server.data_dir()).expect("it is there");
    server.restart();
}

fn size(server: &Server) -> Value {
    server.client().ask("DBSIZE")
}

fn keeps_its_data(replica: &Server) {
    eventually("it has met its primary", || {
        info_text(replica).contains(REFUSED) || size(replica) != Value::Int(KEYS)
    });
    assert_eq!((size(replica), info(replica, "master_link_status")), (Value::Int(KEYS), "down".into()));
    assert_eq!(replica.client().ask("GET old7"), Value::bulk("7"));
}

#[test]
fn replicas_keep_what_a_primary_has_lost_with_its_directory() {
    let mut primary = Server::start(Options::shards(2));
    let to = format!("127.0.0.1 {}", primary.port());
    let mut replica = Server::start(Options::shards(1).with(&["--replicaof", &to]));
    write(&primary, "old", KEYS);
    eventually("it follows", || caught_up(&replica, &primary));
    lose_directory(&mut primary);
    keeps_its_data(&replica);
    // Clients go on at once, and the replica may have been started again.
    replica.kill9();
    lose_directory(&mut primary);
    write(&primary, "new", 20);
    replica.restart();
    keeps_its_data(&replica);
    let told = replica.log_tail().matches("the primary never had the data that is here").count();
    assert_eq!(told, 2, "once for each node that was there: {}", replica.log_tail());
    assert_eq!(replica.client().ask(&format!("REPLICAOF {to} force")), Value::ok());
    assert_same(&replica, &primary);
}

#[test]
fn a_primary_that_was_emptied_by_a_command_is_followed() {
    let mut primary = Server::start(Options::shards(1));
    let to = format!("127.0.0.1 {}", primary.port());
    let mut replica = Server::start(Options::shards(2).with(&["--replicaof", &to]));
    write(&primary, "old", KEYS);
    eventually("it follows", || caught_up(&replica, &primary));
    replica.kill9();
    assert_eq!(primary.client().ask("FLUSHALL"), Value::ok());
    primary.kill9();
    primary.restart();
    replica.restart();
    eventually("it is empty too", || is_up(&replica) && size(&replica) == Value::Int(0));
    write(&primary, "new", 5);
    assert_same(&replica, &primary);
}

#[test]
fn a_primary_that_an_operator_names_replaces_what_is_here_if_it_was_ever_written() {
    let (primary, replica) = (Server::start(Options::shards(1)), Server::start(Options::shards(2)));
    write(&replica, "old", KEYS);
    replicate(&replica, &primary);
    keeps_its_data(&replica);
    assert_eq!(replica.client().ask("REPLICAOF NO ONE"), Value::ok());
    write(&primary, "new", 1);
    replicate(&replica, &primary);
    assert_same(&replica, &primary);
    // A node whose keys are all gone has nothing to lose.
    let (primary, replica) = (Server::start(Options::shards(1)), Server::start(Options::shards(1)));
    write(&replica, "old", 1);
    replica.client().must(&args!["DEL", "old0"]);
    replicate(&replica, &primary);
    eventually("it follows", || caught_up(&replica, &primary));
}

/// A primary, and a replica that was killed as it began to replace unrelated data by the primary's.
fn interrupted_full_sync() -> (Server, Server) {
    let (primary, mut replica) = (Server::start(Options::shards(1)), Server::start(Options::shards(2)));
    write(&replica, "old", KEYS);
    // These slots have data on both nodes, so the limit on the rate holds their copy back.
    write(&primary, "old", KEYS);
    write(&primary, "new", 20);
    assert_eq!(primary.client().ask("CONFIG SET copy-bytes-per-second 1"), Value::ok());
    replicate(&replica, &primary);
    eventually("it copies", || replica.client().ask("GET old7").error_text().starts_with("LOADING"));
    replica.kill9();
    assert_eq!(primary.client().ask("CONFIG SET copy-bytes-per-second 0"), Value::ok());
    (primary, replica)
}

fn follows_after_restart(replica: &mut Server) -> bool {
    replica.restart();
    eventually("it has met its primary", || is_up(replica) || info_text(replica).contains(REFUSED));
    is_up(replica)
}

#[test]
fn a_full_sync_that_replaces_unrelated_data_goes_on_after_a_restart() {
    let (primary, mut replica) = interrupted_full_sync();
    assert!(follows_after_restart(&mut replica), "{}", replica.log_tail());
    assert_same(&replica, &primary);
    assert!(!replica.data_dir().join("accepted").exists(), "the verdict ends with the full sync");
}

#[test]
fn an_interrupted_full_sync_does_not_go_on_from_a_primary_that_has_lost_its_directory() {
    let (mut primary, mut replica) = interrupted_full_sync();
    lose_directory(&mut primary);
    write(&primary, "new", 20);
    assert!(!follows_after_restart(&mut replica), "{}", replica.log_tail());
}

#[test]
fn slots_that_a_primary_has_lost_with_its_directory_stay_on_its_replicas() {
    let sharded = || Options::shards(1).with(&["--instance-mode", "sharding"]);
    let (mut primary, replica) = (Server::start(sharded()), Server::start(sharded()));
    let is_ok = |of: &Server, command: &str| assert_eq!(pk(of.address(), command), "OK", "{command}");
    is_ok(&primary, "ADDSLOTS 0-1023");
    write(&primary, "old", KEYS);
    let to = format!("127.0.0.1 {}", primary.port());
    is_ok(&replica, &format!("TAKESLOTS 0-1023 {to}"));
    let all = || size(&replica) == Value::Int(KEYS) && info_text(&replica).contains("state=connected");
    eventually("it follows", all);
    lose_directory(&mut primary);
    is_ok(&primary, "ADDSLOTS 0-1023");
    write(&primary, "new", 3);
    let refused = || info_text(&replica).contains("_last_error:the primary never had the data that is here");
    eventually("it has met its primary", || refused() || size(&replica) != Value::Int(KEYS));
    assert_eq!(size(&replica), Value::Int(KEYS));
    is_ok(&replica, &format!("SLOTSSLAVEOF {to} 0-1023 force"));
    eventually("it has what is there", || size(&replica) == Value::Int(3));
}
