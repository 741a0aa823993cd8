//! A primary that recovers lost records from a replica must get whole transactions of its own history, and nothing else.

use haypile_tests::harness::{Options, Server, Value, haypile_binary};
use haypile_tests::nodes::network::Network;
use haypile_tests::nodes::power::{Files, files, log_dir, put_back};
use haypile_tests::nodes::{assert_same, caught_up, eventually, pk, replicate};
use haypile_tests::old::succeeds;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::{fs, io, thread};

/// The logs of a node at a moment at which they are synced.
pub struct OnDisk(Vec<(PathBuf, Files)>);

impl OnDisk {
    pub fn of(server: &Server) -> OnDisk {
        server.client().wait_until_durable();
        let dirs = (0..server.options.shards).map(|shard| log_dir(server, shard));
        OnDisk(dirs.map(|dir| (dir.clone(), files(&dir))).collect())
    }

    pub fn cut_power(&self, server: &mut Server) {
        server.kill9();
        self.0.iter().for_each(|(dir, before)| put_back(dir, before));
    }
}

/// A primary and its replica, with `{low}` on the first shard and `{red}` on the second.
fn nodes(first_write: &str) -> (Server, Server) {
    let start = || Server::start(Options::shards(2).with(&["--binlog-segment-bytes", "1MiB"]));
    let (primary, replica) = (start(), start());
    replicate(&replica, &primary);
    write_to_both(&primary, &[first_write]);
    eventually("it follows", || caught_up(&replica, &primary));
    (primary, replica)
}

fn write_to_both(primary: &Server, commands: &[&str]) {
    let mut client = primary.client();
    commands.iter().for_each(|command| assert_eq!(client.ask(command), Value::ok()));
    assert_eq!(client.ask("WAIT 1 30000"), Value::Int(1));
}

fn wait_until_both_are_flushed(primary: &Server) {
    let is_flushed = |line: &&str| line.contains("persisted_lsn=") && !line.contains("persisted_lsn=0,");
    eventually("both shards are flushed", || {
        primary.client().info_text().lines().filter(is_flushed).count() == 2
    });
}

/// Promotes the replica. The old primary goes on writing.
fn split(old: &Server, new: &Server) {
    assert_eq!(new.client().ask("REPLICAOF NO ONE"), Value::ok());
    (0..5).for_each(|_| assert_eq!(old.client().ask("MSET {low} dropped {red} dropped"), Value::ok()));
}

fn after_recovery(primary: &Server) -> Vec<String> {
    let read = || primary.client().ask("MGET {low} {red}");
    eventually("it has asked its replica", || !read().error_text().starts_with("LOADING"));
    read()
        .items()
        .iter()
        .map(|value| if value.bytes().is_some() { value.said() } else { "nil".into() })
        .collect()
}

/// They are still in its log, right behind the last record that the new primary has.
#[test]
fn an_old_primary_does_not_give_back_the_writes_that_it_has_dropped() {
    let (old, mut new) = nodes("MSET {low} first {red} first");
    split(&old, &new);
    replicate(&old, &new);
    assert_same(&old, &new);
    new.client().wait_for_first_flush();
    let on_disk = OnDisk::of(&new);
    write_to_both(&new, &["SET {low} confirmed"]);
    on_disk.cut_power(&mut new);
    new.restart();
    assert_eq!(after_recovery(&new), ["confirmed", "first"]);
    assert_same(&old, &new);
}

#[test]
fn nor_those_that_it_has_yet_to_drop() {
    let (old, mut new) = nodes("MSET {low} first {red} first");
    split(&old, &new);
    assert_eq!(new.client().ask("CONFIG SET copy-bytes-per-second 1"), Value::ok());
    replicate(&old, &new);
    eventually("it rolls them back", || old.client().ask("GET {low}").error_text().starts_with("LOADING"));
    new.kill9();
    new.restart();
    assert_eq!(after_recovery(&new), ["first", "first"]);
}

fn order(node: &Server, command: &str) {
    assert_eq!(pk(node.address(), command), "OK", "{command}");
}

/// As `nodes`, in sharding mode.
fn sharded_nodes() -> (Server, Server) {
    let options = Options::shards(2).with(&["--instance-mode", "sharding", "--binlog-segment-bytes", "1MiB"]);
    let (primary, replica) = (Server::start(options.clone()), Server::start(options));
    order(&primary, "ADDSLOTS 0-1023");
    order(&replica, &format!("TAKESLOTS 0-1023 127.0.0.1 {}", primary.port()));
    eventually("it follows", || pk(replica.address(), "INFO SLOT 0").contains("kConnected"));
    write_to_both(&primary, &["MSET {low} first {red} first"]);
    (primary, replica)
}

#[test]
fn a_primary_in_sharding_mode_recovers_from_a_replica_that_has_restarted_too() {
    let (mut primary, mut replica) = sharded_nodes();
    eventually("it knows that its copy is whole", || replica.data_dir().join("copied").exists());
    wait_until_both_are_flushed(&primary);
    let on_disk = OnDisk::of(&primary);
    write_to_both(&primary, &["MSET {low} second {red} second"]);
    on_disk.cut_power(&mut primary);
    replica.kill9();
    replica.restart();
    primary.restart();
    assert_eq!(after_recovery(&primary), ["second", "second"]);
}

/// For each node of a ring: its slots, which lie on the shard with its number, and a key in them.
const RING: [(&str, &str); 3] = [("0-299", "low"), ("400-599", "green"), ("800-1023", "red")];

/// Nodes that each replicate the slots of the one before, and have lost power together. Each has lost the last write to
/// its own slots, which only the next one has.
fn ring_without_power(count: usize) -> Vec<Server> {
    let options = Options::shards(3).with(&["--instance-mode", "sharding", "--binlog-segment-bytes", "1MiB"]);
    let mut nodes: Vec<Server> = (0..count).map(|_| Server::start(options.clone())).collect();
    for (node, (slots, _)) in nodes.iter().zip(RING) {
        order(node, &format!("ADDSLOTS {slots}"));
    }
    for (at, &(slots, _)) in RING.iter().enumerate().take(count) {
        let (primary, replica) = (&nodes[at], &nodes[(at + 1) % count]);
        order(replica, &format!("TAKESLOTS {slots} 127.0.0.1 {}", primary.port()));
        eventually("it knows that its copy is whole", || replica.data_dir().join("copied").exists());
    }
    let mut on_disk = Vec::new();
    for (at, node) in nodes.iter().enumerate() {
        let (shard, key) = (format!("shard{at}:"), RING[at].1);
        write_to_both(node, &[&format!("SET {key} first")]);
        let is_flushed = |line: &str| line.starts_with(&shard) && !line.contains("persisted_lsn=0,");
        eventually("the first write is flushed", || node.client().info_text().lines().any(is_flushed));
        on_disk.push(OnDisk::of(node).0.remove(at));
        write_to_both(node, &[&format!("SET {key} confirmed")]);
    }
    // A node that sees its replica leave syncs its log, and then rightly asks that replica for nothing.
    nodes.iter().for_each(|node| node.signal("STOP"));
    nodes.iter_mut().for_each(Server::kill9);
    for (node, (dir, before)) in nodes.iter().zip(&on_disk) {
        put_back(dir, before);
        // Only after a reboot does a node wait for replicas that have not started yet.
        let list = node.data_dir().join("followers");
        let text = fs::read_to_string(&list).unwrap();
        assert!(text.contains("boot = \""), "{text}");
        fs::write(list, text.replace("boot = \"", "boot = \"before ")).unwrap();
    }
    nodes
}

fn assert_ring_recovers(nodes: &mut [Server]) {
    nodes.iter_mut().for_each(Server::begin_restart);
    eventually("all serve", || nodes.iter().all(Server::answers));
    for (at, &(_, key)) in RING.iter().enumerate().take(nodes.len()) {
        let (primary, replica, get) = (&nodes[at], &nodes[(at + 1) % nodes.len()], format!("GET {key}"));
        assert_eq!(primary.client().ask(&get), Value::bulk("confirmed"), "{key}");
        write_to_both(primary, &[&format!("SET {key} since")]);
        eventually("it follows again", || replica.client().ask(&get) == Value::bulk("since"));
    }
}

#[test]
fn nodes_that_replicate_from_each_other_recover_together() {
    for count in [2, 3] {
        assert_ring_recovers(&mut ring_without_power(count));
    }
}

#[test]
fn nodes_recover_together_although_one_sets_a_shard_aside() {
    let mut nodes = ring_without_power(2);
    fs::remove_file(nodes[0].data_dir().join("shard-000/db/CURRENT")).unwrap();
    assert_ring_recovers(&mut nodes);
    assert!(nodes[0].data_dir().join("shard-000/set-aside-1").exists());
}

/// The replica still follows other slots, so its INFO does not tell that it was promoted.
#[test]
fn a_primary_in_sharding_mode_takes_nothing_of_another_history_after_a_clean_stop() {
    let (mut primary, replica) = sharded_nodes();
    primary.terminate();
    order(&replica, "SLOTSSLAVEOF NO ONE 512-1023");
    assert_eq!(replica.client().ask("SET {red} promoted"), Value::ok());
    primary.restart();
    assert_eq!(after_recovery(&primary), ["first", "first"]);
    assert!(fs::read_to_string(primary.log_path()).unwrap().contains("may be another history"));
    write_to_both(&primary, &["SET {low} second"]);
    eventually("it keeps its own, and follows the rest", || {
        after_recovery(&replica) == ["second", "promoted"]
    });
}

/// Nothing on the primary's disk tells that the records of the second shard are its own.
#[test]
fn a_transaction_is_not_recovered_for_one_shard_alone() {
    let (mut primary, mut replica) = nodes("SET {low} first");
    // A shard is flushed soon after its first write, and no power cut leaves files that are ahead of the log. So the
    // first shard must have done that, and the second loses its files too.
    let is_flushed = |line: &str| line.starts_with("shard0:") && !line.contains("persisted_lsn=0,");
    eventually("the first write is flushed", || primary.client().info_text().lines().any(is_flushed));
    let (mut on_disk, store) = (OnDisk::of(&primary), primary.data_dir().join("shard-001/db"));
    on_disk.0.push((store.clone(), files(&store)));
    write_to_both(&primary, &["MSET {low} second {red} second"]);
    on_disk.cut_power(&mut primary);
    replica.kill9();
    replica.options =
        replica.options.clone().with(&["--replicaof", &format!("127.0.0.1 {}", primary.port())]);
    replica.restart();
    primary.restart();
    let values = after_recovery(&primary);
    assert!(values == ["first", "nil"] || values == ["second", "second"], "{values:?}");
    assert_same(&replica, &primary);
}

/// The first start logs a participant record again, in a new term.
#[test]
fn a_crash_during_the_recovery_loses_nothing_that_the_replica_has_confirmed() {
    let (mut primary, replica) = nodes("MSET {low} first {red} first");
    primary.client().wait_for_first_flush();
    let mut on_disk = OnDisk::of(&primary);
    on_disk.0.remove(0);
    write_to_both(&primary, &["MSET {low} second {red} second", "SET {red} confirmed"]);
    replica.signal("STOP");
    on_disk.cut_power(&mut primary);
    primary.begin_restart();
    eventually("it asks", || primary.log_tail().contains("asking replicas"));
    assert!(primary.log_tail().contains("added a missing participant record"));
    let list = primary.data_dir().join("followers");
    let has_noted = || fs::read_to_string(&list).is_ok_and(|text| text.contains("unserved_terms"));
    eventually("it has noted its term", || has_noted() || primary.log_tail().contains("not asked"));
    primary.kill9();
    replica.signal("CONT");
    primary.restart();
    assert_eq!(after_recovery(&primary), ["second", "confirmed"]);
    assert_same(&replica, &primary);
}

/// A stopped primary whose directory is an older copy, and its replica, which has the newer writes.
fn on_an_older_copy() -> (Server, Server) {
    let (mut primary, replica) = nodes("MSET {low} first {red} first");
    primary.terminate();
    let older = primary.data_dir().with_file_name("older");
    assert!(Command::new("cp").arg("-a").args([&primary.data_dir(), &older]).status().unwrap().success());
    primary.restart();
    write_to_both(&primary, &["MSET {low} second {red} second", "SET {red} confirmed"]);
    eventually("it follows", || caught_up(&replica, &primary));
    primary.terminate();
    fs::remove_dir_all(primary.data_dir()).unwrap();
    fs::rename(older, primary.data_dir()).unwrap();
    (primary, replica)
}

#[test]
fn a_primary_that_has_forgotten_its_replicas_stays_with_an_older_copy() {
    let (mut primary, replica) = on_an_older_copy();
    succeeds(Command::new(haypile_binary()).args(["forget-replicas", "--yes"]).arg(primary.data_dir()));
    primary.restart();
    assert_eq!(after_recovery(&primary), ["first", "first"]);
    assert_same(&replica, &primary);
}

#[test]
fn a_primary_on_an_older_copy_of_its_stopped_directory_gets_the_newer_writes_back() {
    let (mut primary, replica) = on_an_older_copy();
    // A tool takes the directory as it is.
    let file = primary.data_dir().with_file_name("export.rdb");
    succeeds(
        Command::new(haypile_binary()).arg("export").arg(&file).arg("--data-dir").arg(primary.data_dir()),
    );
    let exported = String::from_utf8_lossy(&fs::read(file).unwrap()).into_owned();
    assert!(exported.contains("first") && !exported.contains("second"));
    primary.restart();
    assert_eq!(after_recovery(&primary), ["second", "confirmed"]);
    assert_same(&replica, &primary);
}

/// Leads to `target`. Each connection waits for `before`, which is told its number.
fn way_to(target: SocketAddr, mut before: impl FnMut(usize) + Send + 'static) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for (number, client) in listener.incoming().flatten().enumerate() {
            before(number);
            let server = TcpStream::connect(target).unwrap();
            let back = (server.try_clone().unwrap(), client.try_clone().unwrap());
            for (mut from, mut to) in [back, (client, server)] {
                // Either side may end the connection at any moment.
                thread::spawn(move || (io::copy(&mut from, &mut to), to.shutdown(Shutdown::Both)));
            }
        }
    });
    port
}

#[test]
fn a_transaction_that_the_replica_applies_after_its_answer_is_recovered_whole() {
    const PRIMARY: usize = 0;
    const REPLICA: usize = 1;
    let start = || Server::start(Options::shards(2).with(&["--binlog-segment-bytes", "1MiB"]));
    let (mut primary, replica, network) = (start(), start(), Network::default());
    let (held_up, mut reader) = (network.clone(), replica.client());
    // The first connection asks for the positions, and the second fetches the records.
    let announced = way_to(replica.address(), move |number| {
        if number == 1 {
            held_up.heal();
            eventually("it applies the transaction", || reader.ask("GET {red}").said() == "late");
        }
    });
    let relay = network.relay(PRIMARY, primary.address(), Some(REPLICA));
    for command in [
        format!("CONFIG SET replica-announce-port {announced}"),
        format!("REPLICAOF 127.0.0.1 {}", relay.port()),
    ] {
        assert_eq!(replica.client().ask(&command), Value::ok());
    }
    write_to_both(&primary, &["MSET {low} first {red} first"]);
    wait_until_both_are_flushed(&primary);
    let on_disk = OnDisk::of(&primary);
    write_to_both(&primary, &["SET {low} confirmed"]);
    network.cut(PRIMARY, REPLICA);
    let mut client = primary.client();
    assert_eq!(client.ask("MSET {low} late {red} late"), Value::ok());
    // Meanwhile the primary sends it.
    assert_eq!(client.ask("WAIT 1 1000"), Value::Int(0));
    on_disk.cut_power(&mut primary);
    primary.restart();
    assert_eq!(after_recovery(&primary), ["late", "late"]);
}
