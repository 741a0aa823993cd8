//! Tests of nodes in sharding mode: slots are added, removed, followed and served individually.

use haypile_tests::harness::{Client, Options, Server, Value, haypile_binary, installed};
use haypile_tests::nodes::eventually;
use haypile_tests::nodes::network::Network;
use haypile_tests::{args, nodes};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};
use tempfile::TempDir;

const SLOTS: u32 = 1024;

fn sharded(shards: u16) -> Options {
    Options::shards(shards).with(&["--instance-mode", "sharding"])
}

fn pk(server: &Server, command: &str) -> String {
    server.client().ask(&format!("PKCLUSTER {command}")).said()
}

/// The block of a slot in the reply to `info slot`.
fn info_slot(server: &Server, slot: u32) -> String {
    pk(server, &format!("INFO slot {slot}"))
}

fn slot_of(key: &str) -> u32 {
    crc32fast::hash(key.as_bytes()) % SLOTS
}

/// A key in this slot.
fn key_of(slot: u32, number: usize) -> String {
    (0..).map(|n| format!("k{n}")).filter(|key| slot_of(key) == slot).nth(number).expect("there are many")
}

fn is_ok(server: &Server, command: &str) {
    assert_eq!(pk(server, command), "OK", "{command}");
}

#[test]
fn a_node_serves_the_slots_it_has_and_forgets_those_it_loses() {
    let mut server = Server::start(sharded(2));
    let key = key_of(5, 0);
    let refused = "ERR Partition not found";
    assert_eq!(server.client().ask(&format!("SET {key} v")).error_text(), refused);
    assert_eq!(info_slot(&server, 5), "", "it is not here");
    let began = Instant::now();
    is_ok(&server, "ADDSLOTS 0-1023");
    println!("1024 slots added in {:?}", began.elapsed());
    assert_eq!(pk(&server, "ADDSLOTS 3-4"), "ERR Corruption: partition 3 already exist");
    assert_eq!(server.client().ask(&format!("SET {key} v")), Value::ok());
    let block = info_slot(&server, 5);
    let lines: Vec<&str> = block.split("\r\n").collect();
    assert!(
        lines[0].starts_with("(db0:5) binlog_offset=") && lines[0].ends_with(" 1,safety_purge=none"),
        "{block}"
    );
    assert_eq!(lines[1..], ["  Role: Master", "  connected_slaves: 0", "", ""], "{block}");
    assert_eq!(pk(&server, "INFO slot").matches("Role: Master").count(), 1024);
    server.kill9();
    server.restart();
    assert_eq!(server.client().ask(&format!("GET {key}")), Value::bulk("v"));
    is_ok(&server, "DELSLOTS 5");
    assert_eq!(server.client().ask(&format!("GET {key}")).error_text(), refused);
    assert_eq!(server.client().ask(&format!("MGET {} {key}", key_of(6, 0))).error_text(), refused);
    assert_eq!(pk(&server, "DELSLOTS 5"), "ERR Corruption: partition 5 not found");
    is_ok(&server, "ADDSLOTS 5");
    assert_eq!(server.client().ask(&format!("GET {key}")), Value::NilBulk, "it begins empty");
    assert_eq!(
        pk(&server, "ADDTABLE 1 1025"),
        "ERR Internal error: a table of this node has 1 to 1024 slots"
    );
    assert_eq!(server.client().ask("SELECT 1").error_text(), "ERR DB index is out of range");
    is_ok(&server, "ADDTABLE 1 1024");
    is_ok(&server, "ADDSLOTS 7 1");
    let mut client = server.client();
    assert_eq!(client.ask("SELECT 1"), Value::ok());
    assert_eq!(client.ask(&format!("SET {} t", key_of(7, 0))), Value::ok());
    assert_eq!(client.ask(&format!("SET {key} t")).error_text(), refused);
    let tables = pk(&server, "INFO table");
    assert_eq!(tables.lines().count(), 14, "{tables}");
    is_ok(&server, "DELTABLE 1");
    assert_eq!(client.ask(&format!("GET {}", key_of(7, 0))).error_text(), refused);
    let unsupported = "ERR This command is not supported in current configuration";
    assert_eq!(client.ask("SLAVEOF 127.0.0.1 1").error_text(), unsupported);
    assert_eq!(
        pk(&Server::start(Options::shards(1)), "ADDSLOTS 1"),
        "ERR PkClusterAddSlots/PkClusterDelSlots only support on sharding mode"
    );
}

fn fill(client: &mut Client, slots: std::ops::Range<u32>, round: usize) {
    for slot in slots {
        for number in 0..3 {
            let key = key_of(slot, number);
            client.must(&args!["SET", key, format!("{round}")]);
            client.must(&args![
                "HSET",
                format!("h{{{key}}}"),
                "f",
                format!("{round}"),
                format!("g{round}"),
                "v"
            ]);
        }
    }
}

fn same(one: &Server, other: &Server, slots: std::ops::Range<u32>) {
    for slot in slots {
        for number in 0..3 {
            let key = key_of(slot, number);
            for key in [key.clone(), format!("h{{{key}}}")] {
                let dump = |server: &Server| server.client().must(&args!["DUMP", key]);
                assert_eq!(dump(one), dump(other), "{key}");
                assert_ne!(dump(one), Value::NilBulk, "{key}");
            }
        }
    }
}

fn keeps_up(primary: &Server, slot: u32) -> bool {
    let block = info_slot(primary, slot);
    block.contains("connected_slaves: 1") && block.contains("SlaveBinlogSync") && block.contains("lag: 0\r\n")
}

#[test]
fn a_node_is_primary_of_some_slots_and_replica_of_others() {
    let left = Server::start(sharded(1));
    let right = Server::start(sharded(2));
    is_ok(&left, "ADDSLOTS 0-19");
    is_ok(&right, "ADDSLOTS 0-19");
    fill(&mut left.client(), 0..10, 1);
    fill(&mut right.client(), 10..20, 1);
    is_ok(&right, &format!("SLOTSSLAVEOF 127.0.0.1 {} 0-9", left.port()));
    is_ok(&left, &format!("SLOTSSLAVEOF 127.0.0.1 {} 10-19", right.port()));
    fill(&mut left.client(), 0..10, 2);
    fill(&mut right.client(), 10..20, 2);
    for slot in 0..10 {
        eventually("it follows", || keeps_up(&left, slot) && keeps_up(&right, slot + 10));
    }
    same(&left, &right, 0..20);
    let block = info_slot(&right, 3);
    assert!(block.contains("Role: Slave") && block.contains("slave status: kConnected"), "{block}");
    eventually("the figures are told", || {
        let page = nodes::metrics(&right);
        let link = format!("haypile_slot_link_up{{ip=\"127.0.0.1\",port=\"{}\"}} 1", left.port());
        page.contains("haypile_slots{role=\"follower\"} 10") && page.contains(&link)
    });
    assert_eq!(nodes::info(&right, "role"), "master&&slave");
    let refused = right.client().ask(&format!("SET {} v", key_of(3, 0))).error_text();
    assert_eq!(refused, "READONLY You can't write against a read only replica.");
    assert_eq!(pk(&left, "DELSLOTS 3"), "ERR Corruption: sync master partition (db0:3) has slaves");
    assert_eq!(pk(&right, "DELSLOTS 3"), "ERR Corruption: sync slave partition (db0:3) follows a master");
    assert_eq!(pk(&right, &format!("SLOTSSLAVEOF 127.0.0.1 {} 1", right.port())), "ERR You fucked up");
    assert_eq!(pk(&right, &format!("SLOTSSLAVEOF 127.0.0.1 {} 30", left.port())), "ERR Slot 30 not found!");

    // Each node continues with the data that it has followed.
    is_ok(&right, "SLOTSSLAVEOF NO ONE all");
    assert_eq!(right.client().ask(&format!("SET {} new", key_of(3, 0))), Value::ok());
    assert_eq!(left.client().ask(&format!("GET {}", key_of(3, 0))), Value::bulk("2"));
    is_ok(&left, &format!("SLOTSSLAVEOF 127.0.0.1 {} 0-9", right.port()));
    eventually("the old primary has the new one's", || {
        left.client().ask(&format!("GET {}", key_of(3, 0))) == Value::bulk("new")
    });
}

#[test]
fn writes_wait_for_the_replicas_of_their_slots() {
    let wanting = |shards| sharded(shards).with(&["--consensus-level", "1"]);
    let (left, right) = (Server::start(wanting(2)), Server::start(wanting(1)));
    is_ok(&left, "ADDSLOTS 0-19");
    is_ok(&right, "ADDSLOTS 0-19");
    let not_enough = "ERR Incomplete: Not enough follower";
    assert_eq!(left.client().ask(&format!("SET {} v", key_of(1, 0))).error_text(), not_enough);
    // Each node follows the other in some slots. Their waits for acknowledgements must not block each other.
    is_ok(&right, &format!("SLOTSSLAVEOF 127.0.0.1 {} 0-9", left.port()));
    is_ok(&left, &format!("SLOTSSLAVEOF 127.0.0.1 {} 10-19", right.port()));
    let is_taken =
        |server: &Server, slot| server.client().ask(&format!("SET {} v", key_of(slot, 0))) == Value::ok();
    eventually("it has a replica", || is_taken(&left, 1));
    eventually("the other too", || is_taken(&right, 11));
    fill(&mut left.client(), 0..10, 1);
    fill(&mut right.client(), 10..20, 1);
    same(&left, &right, 0..20);
    let block = info_slot(&left, 1);
    assert!(block.contains("  consensus_last_log=filenum: ") && block.contains(" index: 7\r\n"), "{block}");
    // With one slot that has no replica, no write of this node can be acknowledged.
    is_ok(&left, "ADDSLOTS 30");
    assert_eq!(left.client().ask(&format!("SET {} v", key_of(1, 0))).error_text(), not_enough);
    is_ok(&left, "DELSLOTS 30");
    eventually("it can again", || is_taken(&left, 1));
}

/// A primary; its replica, which also has slots of its own; and the only replica of those, which answers no more.
fn with_a_stopped_replica() -> [Server; 3] {
    let nodes = [(); 3].map(|()| Server::start(sharded(2)));
    let [primary, middle, last] = &nodes;
    nodes.iter().for_each(|node| is_ok(node, "ADDSLOTS 0-1023"));
    is_ok(middle, &format!("SLOTSSLAVEOF 127.0.0.1 {} 2-1021", primary.port()));
    is_ok(last, &format!("SLOTSSLAVEOF 127.0.0.1 {} 0-1,1022-1023", middle.port()));
    eventually("the links are up", || {
        [middle, last].iter().all(|of| nodes::info_text(of).contains("master_link_status:up"))
    });
    assert_eq!(middle.client().ask("CONFIG SET consensus-level 1"), Value::ok());
    eventually("it takes writes", || {
        middle.client().call(&mset([0, 1023])).is_ok_and(|said| said == Value::ok())
    });
    last.signal("STOP");
    nodes
}

fn mset(slots: [u32; 2]) -> Vec<Vec<u8>> {
    args!["MSET", key_of(slots[0], 0), "v", key_of(slots[1], 0), "v"]
}

#[test]
fn a_replica_applies_transactions_and_is_promoted_while_its_own_replica_is_gone() {
    let [mut primary, middle, _last] = with_a_stopped_replica();
    let mut client = primary.client();
    for _ in 0..3 {
        assert_eq!(client.must(&mset([2, 1021])), Value::ok());
        assert_eq!(client.ask("WAIT 1 10000"), Value::Int(1));
    }
    primary.kill9();
    is_ok(&middle, "SLOTSSLAVEOF NO ONE 2-1021");
}

#[test]
fn a_link_ends_while_a_client_that_waits_for_a_replica_has_its_latches() {
    let [mut primary, middle, _last] = with_a_stopped_replica();
    let (mut client, mut waiting) = (primary.client(), middle.client());
    assert_eq!(client.must(&mset([2, 1021])), Value::ok());
    assert_eq!(client.ask("WAIT 1 10000"), Value::Int(1));
    (0..2).for_each(|_| waiting.send(&mset([0, 1023])).expect("it is connected"));
    sleep(Duration::from_millis(300));
    // This latches entire shards.
    assert_eq!(client.ask("FLUSHDB"), Value::ok());
    sleep(Duration::from_millis(300));
    primary.kill9();
    let mut control = middle.client();
    control.set_timeout(Duration::from_secs(15));
    assert_eq!(control.ask("PKCLUSTER SLOTSSLAVEOF NO ONE 2-1021"), Value::ok());
}

#[test]
fn a_pause_does_not_wait_to_its_end_for_a_write_that_no_replica_acknowledges() {
    let [_primary, middle, _last] = with_a_stopped_replica();
    let (mut waiting, mut control) = (middle.client(), middle.client());
    let offset = nodes::info(&middle, "master_repl_offset");
    waiting.send(&mset([0, 1023])).expect("it is connected");
    eventually("the write has begun", || nodes::info(&middle, "master_repl_offset") != offset);
    sleep(Duration::from_millis(300));
    let said = control.ask("CLIENT PAUSE 20000 WRITE");
    assert!(said.error_text().contains("the pause is in force"), "{said:?}");
}

#[test]
fn slots_go_on_where_they_were_after_a_kill_of_either_side() {
    let mut primary = Server::start(sharded(2));
    let mut replica = Server::start(sharded(2));
    is_ok(&primary, "ADDSLOTS 0-9");
    is_ok(&replica, "ADDSLOTS 0-9");
    fill(&mut primary.client(), 0..10, 1);
    is_ok(&replica, &format!("SLOTSSLAVEOF 127.0.0.1 {} all", primary.port()));
    eventually("it follows", || (0..10).all(|slot| keeps_up(&primary, slot)));
    let copies = nodes::info(&primary, "copies_begun");
    replica.kill9();
    fill(&mut primary.client(), 0..10, 2);
    replica.restart();
    eventually("it follows again", || (0..10).all(|slot| keeps_up(&primary, slot)));
    same(&primary, &replica, 0..10);
    assert_eq!(nodes::info(&primary, "copies_begun"), copies, "nothing is copied again");
    primary.kill9();
    primary.restart();
    fill(&mut primary.client(), 0..10, 3);
    eventually("it follows again", || (0..10).all(|slot| keeps_up(&primary, slot)));
    same(&primary, &replica, 0..10);
}

#[test]
fn a_directory_keeps_its_mode_and_a_classic_one_becomes_one_of_slots_whole() {
    let mut server = Server::start(Options::shards(2));
    server.client().must(&args!["SET", "a", "1"]);
    server.client().ask("SELECT 3");
    server.terminate();
    server.options = sharded(2);
    server.restart();
    assert_eq!(server.client().ask("GET a"), Value::bulk("1"));
    server.terminate();
    server.options = Options::shards(2);
    let said = server.refused_restart();
    assert!(said.contains("sharding"), "{said}");
}

/// A first start in sharding mode, by itself.
fn first_start(data: &Path, port: u16) -> Command {
    let mut command = Command::new(haypile_binary());
    command.args(["server", "--bind", "127.0.0.1", "--port", &port.to_string(), "--memory-budget", "256MiB"]);
    command.args(["--shards", "2", "--cores", "2", "--instance-mode", "sharding", "--data-dir"]).arg(data);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command
}

#[test]
fn a_node_whose_first_start_came_to_nothing_has_no_slots() {
    let has_none = |data: &TempDir, what: &str| {
        let server = Server::start_on(data.path(), sharded(2));
        assert_eq!(info_slot(&server, 5), "", "{what}");
        let refused = server.client().ask(&format!("SET {} v", key_of(5, 0))).error_text();
        assert_eq!(refused, "ERR Partition not found", "{what}");
        is_ok(&server, "ADDSLOTS 5");
    };
    let busy = TcpListener::bind("127.0.0.1:0").expect("there are free ports");
    let port = busy.local_addr().expect("it is bound").port();
    let data = TempDir::new().expect("the temporary directory is writable");
    let ended = first_start(data.path(), port).status().expect("the program can be run");
    assert!(!ended.success(), "its port is taken");
    has_none(&data, "a port that is taken");
    drop(busy);
    for after_ms in [3, 10, 20, 40, 60, 90, 130, 200, 300] {
        let data = TempDir::new().expect("the temporary directory is writable");
        let mut first = first_start(data.path(), port).spawn().expect("the program can be run");
        sleep(Duration::from_millis(after_ms));
        first.kill().expect("it is our child");
        first.wait().expect("it is our child");
        has_none(&data, &format!("killed after {after_ms} ms"));
    }
}

fn digest(server: &Server, slots: &str) -> String {
    pk(server, &format!("DIGEST {slots}"))
}

#[test]
fn a_digest_is_the_same_where_the_data_is() {
    let left = Server::start(sharded(1));
    let right = Server::start(sharded(2));
    is_ok(&left, "ADDSLOTS 0-9");
    is_ok(&right, "ADDSLOTS 0-9");
    fill(&mut left.client(), 0..10, 1);
    // Deleted keys are not part of the digest, even while their elements still exist.
    let key = format!("gone{{{}}}", key_of(3, 0));
    let mut client = left.client();
    for n in 0..500 {
        client.must(&args!["RPUSH", key, format!("element{n}")]);
    }
    is_ok(&right, &format!("SLOTSSLAVEOF 127.0.0.1 {} all", left.port()));
    client.must(&args!["DEL", key]);
    eventually("it follows", || (0..10).all(|slot| keeps_up(&left, slot)));
    let all = digest(&left, "0-9");
    assert_eq!(all.split(' ').count(), 3, "{all}");
    assert_eq!(digest(&right, "0-9"), all);
    assert_ne!(digest(&left, "0-4"), digest(&left, "5-9"));
    client.must(&args!["SET", key_of(3, 0), "other"]);
    assert_ne!(digest(&left, "0-9"), all);
    eventually("the replica has it", || digest(&right, "0-9") == digest(&left, "0-9"));
    assert_eq!(pk(&left, "DIGEST 10"), "ERR Slot 10 not found!");
}

#[test]
fn a_slot_moves_whole_and_its_clients_are_told_where() {
    let left = Server::start(sharded(2).with(&["--slot-redirect", "on"]));
    let right = Server::start(sharded(1));
    is_ok(&left, "ADDSLOTS 0-1023");
    fill(&mut left.client(), 0..10, 1);
    let before = digest(&left, "3-5");
    is_ok(&left, &format!("MIGRATESLOT 3-5 127.0.0.1 {}", right.port()));
    println!("{}", pk(&left, "INFO migration"));
    assert!(pk(&left, "INFO migration").starts_with("migration_status:done\r\n"));
    assert_eq!(digest(&right, "3-5"), before);
    let moved = left.client().ask(&format!("GET {}", key_of(4, 0))).error_text();
    assert_eq!(moved, format!("MOVED 4 127.0.0.1:{}", right.port()));
    assert_eq!(right.client().ask(&format!("SET {} v", key_of(4, 0))), Value::ok());
    assert_eq!(info_slot(&left, 4), "");
    assert!(info_slot(&right, 4).contains("Role: Master\r\n  connected_slaves: 0"));
    // A replica takes over a slot that it follows.
    is_ok(&right, &format!("TAKESLOTS 20-29 127.0.0.1 {}", left.port()));
    eventually("it follows", || keeps_up(&left, 20));
    is_ok(&left, &format!("MIGRATESLOT 21-22 127.0.0.1 {}", right.port()));
    assert!(info_slot(&right, 21).contains("Role: Master") && info_slot(&right, 20).contains("Role: Slave"));
    // The slot moves back.
    is_ok(&right, &format!("MIGRATESLOT 4 127.0.0.1 {}", left.port()));
    assert_eq!(left.client().ask(&format!("GET {}", key_of(4, 0))), Value::bulk("v"));
    assert_eq!(right.client().ask(&format!("GET {}", key_of(4, 0))).error_text(), "ERR Partition not found");
}

#[test]
fn a_move_that_fails_leaves_everything_as_it_was() {
    let left = Server::start(sharded(1));
    let right = Server::start(sharded(1));
    is_ok(&left, "ADDSLOTS 0-9");
    is_ok(&right, "ADDSLOTS 5");
    fill(&mut left.client(), 0..10, 1);
    let move_to = |port: u16, slots: &str| pk(&left, &format!("MIGRATESLOT {slots} 127.0.0.1 {port}"));
    let answer = move_to(right.port(), "4-5");
    assert!(answer.contains("partition 5 already exist"), "{answer}");
    let answer = move_to(1, "4");
    assert!(answer.starts_with("ERR slots not moved: 127.0.0.1:1: "), "{answer}");
    let classic = Server::start(Options::shards(1));
    let answer = move_to(classic.port(), "4");
    assert!(answer.contains("only support on sharding mode"), "{answer}");
    assert_eq!(move_to(right.port(), "10"), "ERR Slot 10 has no primary here");
    assert_eq!(left.client().ask(&format!("SET {} v", key_of(4, 0))), Value::ok());
    assert_eq!(info_slot(&right, 4), "", "nothing is left of it there");
    let info = pk(&left, "INFO migration");
    assert!(info.starts_with("migration_status:failed\r\n") && info.contains("migration_error:"), "{info}");
}

#[test]
fn cluster_clients_follow_a_slot_that_has_moved() {
    let options = || {
        let more = ["--instance-mode", "sharding", "--slot-hash", "crc16", "--slot-redirect", "on"];
        Options::shards(2).with(&more)
    };
    let (left, right) = (Server::start(options()), Server::start(options()));
    is_ok(&left, "ADDSLOTS 0-16383");
    assert_eq!(left.client().ask("SET foo bar"), Value::ok());
    is_ok(&left, &format!("MIGRATESLOT 12182 127.0.0.1 {}", right.port()));
    let slots = left.client().ask("CLUSTER SLOTS");
    let port_of = |slot: i64| {
        let entry = slots.items().iter().find(|entry| {
            let bounds = entry.items();
            (bounds[0].int().expect("first")..=bounds[1].int().expect("last")).contains(&slot)
        });
        entry.and_then(|entry| entry.items()[2].items()[1].int()).map(|port| port as u16)
    };
    assert_eq!((port_of(12181), port_of(12182)), (Some(left.port()), Some(right.port())), "{slots:?}");
    if !installed("redis-cli") {
        return;
    }
    let cli = |words: &[&str]| {
        let port = left.port().to_string();
        let output = Command::new("redis-cli").args(["-c", "-p", &port]).args(words).output();
        String::from_utf8_lossy(&output.expect("it runs").stdout).trim().to_owned()
    };
    assert_eq!(cli(&["GET", "foo"]), "bar");
    assert_eq!(cli(&["APPEND", "foo", "!"]), "4");
    assert_eq!(right.client().ask("GET foo"), Value::bulk("bar!"));
    // A replica serves reads only after READONLY.
    is_ok(&left, &format!("TAKESLOTS 12182 127.0.0.1 {}", right.port()));
    let mut client = left.client();
    assert_eq!(client.ask("GET foo").error_text(), format!("MOVED 12182 127.0.0.1:{}", right.port()));
    assert_eq!(client.ask("READONLY"), Value::ok());
    eventually("it follows", || client.ask("GET foo") == Value::bulk("bar!"));
}

#[test]
fn nodes_and_clients_are_told_the_announced_address() {
    let options = || sharded(1).with(&["--slot-hash", "crc16", "--slot-redirect", "on"]);
    let (left, right) = (Server::start(options()), Server::start(options()));
    let (to_left, to_right) = (nodes::publish(&left, 0), nodes::publish(&right, 0));
    is_ok(&left, "ADDSLOTS 0-16383");
    assert_eq!(left.client().ask("SET foo bar"), Value::ok());
    is_ok(&left, &format!("MIGRATESLOT 12182 {} {}", to_right.ip(), to_right.port()));
    let followed = format!("port={}", to_left.port());
    assert!(right.log_tail().contains(&followed), "{}", right.log_tail());
    assert_eq!(left.client().ask("GET foo").error_text(), format!("MOVED 12182 {to_right}"));
    let nodes = left.client().ask("CLUSTER NODES").said();
    assert!(
        nodes.contains(&format!(" {to_left}@0 myself,")) && nodes.contains(&format!(" {to_right}@0 master "))
    );
    if installed("redis-cli") {
        let (host, port) = (to_left.ip().to_string(), to_left.port().to_string());
        let output = Command::new("redis-cli").args(["-c", "-h", &host, "-p", &port, "GET", "foo"]).output();
        assert_eq!(output.expect("it runs").stdout, b"bar\n");
    }
}

#[test]
fn wait_counts_who_follows_what_its_client_has_written() {
    let left = Server::start(sharded(2));
    let right = Server::start(sharded(1));
    is_ok(&left, "ADDSLOTS 0-1023");
    is_ok(&right, &format!("TAKESLOTS 0-9 127.0.0.1 {}", left.port()));
    eventually("it follows", || keeps_up(&left, 3));
    let mut client = left.client();
    assert_eq!(client.ask(&format!("SET {} v", key_of(3, 0))), Value::ok());
    assert_eq!(client.ask("WAIT 1 10000"), Value::Int(1));
    assert_eq!(client.ask("WAITAOF 1 1 10000"), Value::Array(vec![Value::Int(1), Value::Int(1)]));
    assert_eq!(client.ask(&format!("MSET {} v {} v", key_of(4, 0), key_of(12, 0))), Value::ok());
    assert_eq!(client.ask("WAIT 1 50"), Value::Int(0), "nobody follows slot 12");
    let mut other = left.client();
    assert_eq!(other.ask(&format!("SET {} v", key_of(5, 0))), Value::ok());
    assert_eq!(other.ask("WAIT 1 10000"), Value::Int(1));
    assert_eq!(other.ask("FLUSHDB"), Value::ok());
    assert_eq!(other.ask("WAIT 1 50"), Value::Int(0), "it has emptied slots that nobody follows");
    eventually("the replica is empty too", || {
        right.client().ask(&format!("GET {}", key_of(5, 0))) == Value::NilBulk
    });
    assert_eq!(
        pk(&right, &format!("DROPSLOTS 0-9 127.0.0.1 {}", left.port() + 1)),
        format!("ERR Slot 0 is not replicated from 127.0.0.1:{}", left.port() + 1)
    );
    is_ok(&right, &format!("DROPSLOTS 0-9 127.0.0.1 {}", left.port()));
    assert_eq!(info_slot(&right, 3), "");
}

/// Number of slots of table 1.
const FEW_SLOTS: u32 = 16;

fn in_table_one(server: &Server) -> Client {
    let mut client = server.client();
    client.must(&args!["SELECT", "1"]);
    client
}

#[test]
fn a_table_may_have_fewer_slots_than_others() {
    let mut primary = Server::start(sharded(2));
    let mut replica = Server::start(sharded(3));
    for server in [&primary, &replica] {
        is_ok(server, "ADDTABLE 1 16");
        is_ok(server, "ADDSLOTS 0-15 1");
        is_ok(server, "ADDSLOTS 0-1023");
    }
    assert_eq!(pk(&primary, "ADDSLOTS 16 1"), "ERR Corruption: partition index out of range");
    let few = |key: &str| crc32fast::hash(key.as_bytes()) % FEW_SLOTS;
    let keys: Vec<String> = (0..200).map(|n| format!("k{n}")).collect();
    is_ok(&replica, &format!("SLOTSSLAVEOF 127.0.0.1 {} all 1", primary.port()));
    let mut client = in_table_one(&primary);
    for key in &keys {
        client.must(&args!["SET", key, format!("of {key}")]);
        client.must(&args!["RPUSH", format!("l{{{key}}}"), "a", "b"]);
    }
    client.must(&args!["MSET", "k0", "of k0", "k1", "of k1", "k2", "of k2"]);
    assert_eq!(
        client.ask("COPY k0 k0 DB 0").error_text(),
        "ERR the two tables have different numbers of slots"
    );
    let all = |server: &Server| {
        let mut client = in_table_one(server);
        let is_there = |key: &String| client.must(&args!["GET", key]) == Value::bulk(format!("of {key}"));
        keys.iter().all(is_there)
    };
    let digest = |server: &Server| pk(server, "DIGEST 0-15 1");
    eventually("the replica has the table", || digest(&primary) == digest(&replica) && all(&replica));

    // Expired keys are deleted even if nobody reads them.
    for key in &keys {
        client.must(&args!["SET", format!("e{key}"), "v", "PX", "50"]);
    }
    let count = |server: &Server| in_table_one(server).ask("DBSIZE");
    eventually("keys that have ended are gone", || count(&primary) == Value::Int(400));
    eventually("on the replica too", || count(&replica) == Value::Int(400));

    // Slots of this table move between the shards, together with those of the other table, and to another node.
    is_ok(&primary, "MOVESLOT 0-7 1");
    assert!(all(&primary));
    for server in [&mut primary, &mut replica] {
        server.kill9();
        server.restart();
        assert!(all(server));
    }
    let third = Server::start(sharded(1));
    is_ok(&third, "ADDTABLE 1 16");
    is_ok(&primary, &format!("MIGRATESLOT 3 127.0.0.1 {} 1", third.port()));
    for key in &keys {
        let here = in_table_one(&primary).ask(&format!("GET {key}"));
        if few(key) == 3 {
            assert_eq!(here.error_text(), "ERR Partition not found");
            assert_eq!(in_table_one(&third).ask(&format!("GET {key}")), Value::bulk(format!("of {key}")));
        } else {
            assert_eq!(here, Value::bulk(format!("of {key}")));
        }
    }
    let other = Server::start(sharded(1));
    is_ok(&other, "ADDTABLE 1 32");
    is_ok(&other, "ADDSLOTS 0-15 1");
    is_ok(&other, &format!("SLOTSSLAVEOF 127.0.0.1 {} 0-2 1", primary.port()));
    eventually("it is said that they do not fit", || {
        other.log_tail().contains("its table has another number of them")
    });
    is_ok(&other, "SLOTSSLAVEOF NO ONE 0-2 1");
    is_ok(&other, "DELTABLE 1");
    is_ok(&other, "ADDTABLE 1 16");
}

#[test]
fn a_replica_keeps_a_slot_while_it_returns_to_its_primary() {
    let [primary, replica, third] = [1, 1, 1].map(|shards| Server::start(sharded(shards)));
    is_ok(&primary, "ADDSLOTS 0-1");
    is_ok(&replica, "ADDSLOTS 0-1");
    is_ok(&replica, &format!("SLOTSSLAVEOF 127.0.0.1 {} all", primary.port()));
    for number in 0..10 {
        primary.client().must(&args!["SET", key_of(1, number), "x".repeat(60_000)]);
    }
    eventually("it follows", || keeps_up(&primary, 1));
    is_ok(&primary, &format!("MIGRATESLOT 1 127.0.0.1 {}", third.port()));
    eventually("it is told", || info_slot(&replica, 1).contains("slave status: kError"));
    // The first step of a move, over a slow network.
    let slow = Network::default().slow(third.address(), Duration::from_millis(100));
    is_ok(&primary, &format!("TAKESLOTS 1 127.0.0.1 {}", slow.port()));
    eventually("it follows again", || keeps_up(&third, 1) && !info_slot(&replica, 1).contains("kError"));
    assert_eq!(nodes::info(&replica, "dropped_records"), "0");
}

#[test]
fn slots_that_come_to_the_primary_later_are_followed() {
    let (left, right, third) =
        (Server::start(sharded(1)), Server::start(sharded(2)), Server::start(sharded(1)));
    is_ok(&right, "ADDSLOTS 0-9");
    is_ok(&right, &format!("SLOTSSLAVEOF 127.0.0.1 {} all", left.port()));
    eventually("the primary has none", || info_slot(&right, 3).contains("slave status: kError"));
    is_ok(&left, "ADDSLOTS 0-9");
    fill(&mut left.client(), 0..10, 1);
    eventually("it follows", || (0..10).all(|slot| keeps_up(&left, slot)));
    same(&left, &right, 0..10);
    // Each node in turn is removed and comes back.
    is_ok(&left, &format!("MIGRATESLOT 3-5 127.0.0.1 {}", third.port()));
    eventually("it is told", || info_slot(&right, 3).contains("slave status: kError"));
    fill(&mut third.client(), 3..6, 2);
    for slot in 3..6 {
        is_ok(&third, &format!("MIGRATESLOT {slot} 127.0.0.1 {}", left.port()));
    }
    eventually("it follows again", || (0..10).all(|slot| keeps_up(&left, slot)));
    same(&left, &right, 0..10);
    assert_eq!(nodes::info(&right, "dropped_records"), "0", "nothing that it had was lost");
}

#[test]
fn a_table_of_another_number_of_slots_keeps_none_of_the_others_from_being_followed() {
    let (left, right) = (Server::start(sharded(1)), Server::start(sharded(1)));
    for (server, slots) in [(&left, 16), (&right, 8)] {
        is_ok(server, "ADDSLOTS 0-9");
        is_ok(server, &format!("ADDTABLE 2 {slots}"));
        is_ok(server, "ADDSLOTS 0-7 2");
    }
    is_ok(&right, &format!("SLOTSSLAVEOF 127.0.0.1 {} all", left.port()));
    is_ok(&right, &format!("SLOTSSLAVEOF 127.0.0.1 {} all 2", left.port()));
    eventually("it is told", || info_slot(&right, 0).contains("slave status: kConnected"));
    assert!(pk(&right, "INFO slot db2:0").contains("slave status: kError"));
    fill(&mut left.client(), 0..10, 1);
    eventually("it follows", || (0..10).all(|slot| keeps_up(&left, slot)));
    same(&left, &right, 0..10);
    let answer = pk(&left, &format!("MIGRATESLOT 5 127.0.0.1 {} 2", right.port()));
    assert!(
        answer.contains("table 2 has 8 slots at 127.0.0.1:") && answer.contains("and 16 here"),
        "{answer}"
    );
}

#[test]
fn a_move_to_a_node_that_cannot_log_in_here_ends_soon_and_says_why() {
    let left = Server::start(sharded(1).with(&["--requirepass", "sesame"]));
    let right = Server::start(sharded(1));
    let mut client = left.client();
    client.must(&args!["AUTH", "sesame"]);
    client.must(&args!["PKCLUSTER", "ADDSLOTS", "0-9"]);
    let began = Instant::now();
    let answer = client.ask(&format!("PKCLUSTER MIGRATESLOT 4 127.0.0.1 {}", right.port())).said();
    assert!(answer.contains("has not connected as a replica: ") && answer.contains("NOAUTH"), "{answer}");
    assert!(began.elapsed().as_secs() < 20, "{:?}", began.elapsed());
    assert_eq!(info_slot(&right, 4), "", "nothing is left of it there");
}

#[test]
fn a_transaction_writes_nothing_to_a_slot_that_has_left() {
    let server = Server::start(sharded(2));
    let (key, watch) = (key_of(5, 0), format!("WATCH {}", key_of(6, 0)));
    is_ok(&server, "ADDSLOTS 0-1023");
    // The last three make it run in several steps.
    for (before, queued) in
        [("PING", "PING"), (&watch[..], "PING"), ("PING", "CLIENT ID"), ("PING", "EVAL return(1) 0")]
    {
        let mut client = server.client();
        for command in [before, "MULTI", &format!("SET {key} v"), queued] {
            client.ask(command);
        }
        is_ok(&server, "DELSLOTS 5");
        assert_eq!(client.ask("EXEC").error_text(), "ERR Partition not found", "{before}, {queued}");
        is_ok(&server, "ADDSLOTS 5");
        assert!(client.ask(&format!("GET {key}")).is_nil());
    }
}

#[test]
fn a_node_still_knows_where_slots_are_after_a_move_back_to_it_was_undone() {
    let (first, second) =
        (Server::start(sharded(1).with(&["--slot-redirect", "on"])), Server::start(sharded(1)));
    is_ok(&first, "ADDSLOTS 5");
    for step in ["MIGRATESLOT", "TAKESLOTS", "DROPSLOTS"] {
        is_ok(&first, &format!("{step} 5 127.0.0.1 {}", second.port()));
    }
    let said = first.client().ask(&format!("GET {}", key_of(5, 0))).error_text();
    assert_eq!(said, format!("MOVED 5 {}", second.address()));
}
