//! A primary that has lost its data directory must not empty its followers.

use haypile_tests::args;
use haypile_tests::harness::{Options, Server, Value};
use haypile_tests::nodes::{assert_same, caught_up, eventually, follow, info, info_text, is_up, pk};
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

fn keeps_its_data(follower: &Server) {
    eventually("it has met its primary", || {
        info_text(follower).contains(REFUSED) || size(follower) != Value::Int(KEYS)
    });
    assert_eq!((size(follower), info(follower, "master_link_status")), (Value::Int(KEYS), "down".into()));
    assert_eq!(follower.client().ask("GET old7"), Value::bulk("7"));
}

#[test]
fn followers_keep_what_a_primary_has_lost_with_its_directory() {
    let mut primary = Server::start(Options::shards(2));
    let to = format!("127.0.0.1 {}", primary.port());
    let mut follower = Server::start(Options::shards(1).with(&["--replicaof", &to]));
    write(&primary, "old", KEYS);
    eventually("it follows", || caught_up(&follower, &primary));
    lose_directory(&mut primary);
    keeps_its_data(&follower);
    // Clients go on at once, and the follower may have been started again.
    follower.kill9();
    lose_directory(&mut primary);
    write(&primary, "new", 20);
    follower.restart();
    keeps_its_data(&follower);
    let told = follower.log_tail().matches("the primary never had the data that is here").count();
    assert_eq!(told, 2, "once for each node that was there: {}", follower.log_tail());
    assert_eq!(follower.client().ask(&format!("REPLICAOF {to} force")), Value::ok());
    assert_same(&follower, &primary);
}

#[test]
fn a_primary_that_was_emptied_by_a_command_is_followed() {
    let mut primary = Server::start(Options::shards(1));
    let to = format!("127.0.0.1 {}", primary.port());
    let mut follower = Server::start(Options::shards(2).with(&["--replicaof", &to]));
    write(&primary, "old", KEYS);
    eventually("it follows", || caught_up(&follower, &primary));
    follower.kill9();
    assert_eq!(primary.client().ask("FLUSHALL"), Value::ok());
    primary.kill9();
    primary.restart();
    follower.restart();
    eventually("it is empty too", || is_up(&follower) && size(&follower) == Value::Int(0));
    write(&primary, "new", 5);
    assert_same(&follower, &primary);
}

#[test]
fn a_primary_that_somebody_names_replaces_what_is_here_if_it_was_ever_written() {
    let (primary, follower) = (Server::start(Options::shards(1)), Server::start(Options::shards(2)));
    write(&follower, "old", KEYS);
    follow(&follower, &primary);
    keeps_its_data(&follower);
    assert_eq!(follower.client().ask("REPLICAOF NO ONE"), Value::ok());
    write(&primary, "new", 1);
    follow(&follower, &primary);
    assert_same(&follower, &primary);
    // A node whose keys are all gone has nothing to lose.
    let (primary, follower) = (Server::start(Options::shards(1)), Server::start(Options::shards(1)));
    write(&follower, "old", 1);
    follower.client().must(&args!["DEL", "old0"]);
    follow(&follower, &primary);
    eventually("it follows", || caught_up(&follower, &primary));
}

#[test]
fn slots_that_a_primary_has_lost_with_its_directory_stay_on_its_followers() {
    let sharded = || Options::shards(1).with(&["--instance-mode", "sharding"]);
    let (mut primary, follower) = (Server::start(sharded()), Server::start(sharded()));
    let is_ok = |of: &Server, command: &str| assert_eq!(pk(of.address(), command), "OK", "{command}");
    is_ok(&primary, "ADDSLOTS 0-1023");
    write(&primary, "old", KEYS);
    let to = format!("127.0.0.1 {}", primary.port());
    is_ok(&follower, &format!("TAKESLOTS 0-1023 {to}"));
    let all = || size(&follower) == Value::Int(KEYS) && info_text(&follower).contains("state=connected");
    eventually("it follows", all);
    lose_directory(&mut primary);
    is_ok(&primary, "ADDSLOTS 0-1023");
    write(&primary, "new", 3);
    let refused = || info_text(&follower).contains("_last_error:the primary never had the data that is here");
    eventually("it has met its primary", || refused() || size(&follower) != Value::Int(KEYS));
    assert_eq!(size(&follower), Value::Int(KEYS));
    is_ok(&follower, &format!("SLOTSSLAVEOF {to} 0-1023 force"));
    eventually("it has what is there", || size(&follower) == Value::Int(3));
}
