//! A scrub compares copies: differences that are missed or forgotten, false alarms under load, and copies that count as
//! equal without having been compared.

use haypile_tests::args;
use haypile_tests::harness::{Options, Server, Value, haypile_binary};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::{admin_page, assert_same, caught_up, eventually, metrics, replicate};
use std::fs;
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::thread;

const RIGHT: &str = "the-value-as-it-was-written";
const WRONG: &str = "the-value-after-it-drifted!";

/// What `haypile scrub` prints, and its exit code.
pub fn scrub(arguments: &str) -> (String, i32) {
    let mut command = Command::new(haypile_binary());
    let output = command.arg("scrub").args(arguments.split(' ')).stdin(Stdio::null()).output().unwrap();
    (String::from_utf8([output.stdout, output.stderr].concat()).unwrap(), output.status.code().unwrap())
}

#[track_caller]
pub fn assert_scrub(arguments: &str, code: i32, text: &str) {
    let said = scrub(arguments);
    assert!(said.1 == code && said.0.contains(text), "{said:?}");
}

pub fn field(node: &Server, name: &str) -> String {
    let info = node.client().ask("INFO damage").said();
    let value = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.unwrap_or_else(|| panic!("no {name} in {info}")).to_owned()
}

fn segments(node: &Server) -> impl Iterator<Item = std::path::PathBuf> {
    let all = fs::read_dir(node.data_dir().join("shard-000/log")).unwrap().map(|entry| entry.unwrap().path());
    all.filter(|path| path.extension().is_some_and(|extension| extension == "log"))
}

/// The segment and the offset of `RIGHT` in the node's log.
fn await_logged(node: &Server) -> (std::path::PathBuf, usize) {
    let mut found = None;
    eventually("the node has logged the value", || {
        found = segments(node).find_map(|path| {
            let at =
                fs::read(&path).unwrap().windows(RIGHT.len()).position(|bytes| bytes == RIGHT.as_bytes());
            Some((path, at?))
        });
        found.is_some()
    });
    found.unwrap()
}

/// Replaces `RIGHT` in the node's log, with valid checksums, and has the node replay that.
fn drift(node: &mut Server) {
    let (path, at) = await_logged(node);
    node.kill9();
    let mut bytes = fs::read(&path).unwrap();
    bytes[at..at + WRONG.len()].copy_from_slice(WRONG.as_bytes());
    let (mut checksum, mut frame) = (crc32fast::hash(&bytes[16..24]), 4096);
    while bytes[frame..].starts_with(b"hpF1") {
        let end = frame + u32::from_le_bytes(bytes[frame + 4..frame + 8].try_into().unwrap()) as usize;
        let mut hasher = crc32fast::Hasher::new_with_initial(checksum);
        hasher.update(&bytes[frame..end - 4]);
        (checksum, frame) = (hasher.finalize(), end);
        bytes[end - 4..end].copy_from_slice(&checksum.to_le_bytes());
    }
    fs::OpenOptions::new().write(true).open(path).unwrap().write_all_at(&bytes[..frame], 0).unwrap();
    node.restart();
}

fn small_log(shards: u16) -> Options {
    Options::shards(shards).with(&["--binlog-segment-bytes", "1MiB"])
}

pub fn majority(shards: u16) -> Options {
    small_log(shards).with(&["--cluster-consistency", "majority", "--default-slot-num", "64"])
}

/// Runs `work` while clients write without a pause: to one slot all the time, and to several shards at once.
fn under_load(node: &Server, work: impl FnOnce() + Send) {
    let (ends, rounds) = (&AtomicBool::new(false), &AtomicUsize::new(0));
    thread::scope(|scope| {
        for mut client in [node.client(), node.client(), node.client()] {
            scope.spawn(move || {
                while !ends.load(Relaxed) {
                    let any = |prefix: &str| format!("{prefix}{}", fastrand::u16(..400));
                    let replies = client.must_all(&[
                        args!["INCR", "{key}count"],
                        args!["HSET", "{key}hash", any("field"), any("value").repeat(9)],
                        args!["ZADD", "sorted", any(""), any("member").repeat(9)],
                        args!["SET", any("brief"), "1", "PX", "20"],
                        args!["MSET", any("a"), any(""), any("b"), any("")],
                        args!["DEL", any("a")],
                    ]);
                    assert!(replies.iter().all(|reply| reply.error_text().is_empty()), "{replies:?}");
                    rounds.fetch_add(1, Relaxed);
                }
            });
        }
        // The other clients often wait for each other, and then the copies are at rest by chance.
        let mut client = node.client();
        scope.spawn(move || {
            while !ends.load(Relaxed) {
                assert!(client.ask("INCR restless").int().is_some());
            }
        });
        let worker = scope.spawn(|| {
            eventually("the load has begun", || rounds.load(Relaxed) > 100);
            work();
        });
        let worked = worker.join();
        ends.store(true, Relaxed);
        worked.unwrap();
    });
}

#[test]
fn busy_copies_with_other_numbers_of_shards_are_equal() {
    let [primary, one, two] = [3, 1, 2].map(|shards| Server::start(Options::shards(shards)));
    for replica in [&one, &two] {
        replicate(replica, &primary);
        eventually("it follows", || caught_up(replica, &primary));
    }
    under_load(&primary, || {
        for _ in 0..3 {
            assert_scrub(&format!("-p {}", primary.port()), 0, "slots compared");
            assert!(primary.client().info("compared_slots") > 100);
        }
    });
}

#[test]
fn a_replica_that_has_drifted_is_reported_until_the_operator_has_it_copied() {
    let [mut primary, mut replica] = [2, 1].map(|shards| Server::start(small_log(shards)));
    let [on_primary, on_replica] = [&primary, &replica].map(|node| format!("-p {}", node.port()));
    replicate(&replica, &primary);
    primary.client().ask("SET first 1");
    assert_same(&replica, &primary);
    replica.client().wait_for_first_flush();
    primary.client().must(&args!["SET", "key", RIGHT]);
    drift(&mut replica);
    eventually("it follows", || caught_up(&replica, &primary));
    let slot = crc32fast::hash(b"key") % 1024;
    let differ = format!("slots {slot} differ from those of {}", replica.address());
    under_load(&primary, || assert_scrub(&on_primary, 1, &differ));

    let recopy = |node: &str| format!("{node} --recopy {slot} --yes");
    assert_scrub(&recopy(&on_primary), 1, "this node is the primary");
    assert_scrub(&format!("{on_replica} --recopy {slot}"), 1, "nothing is changed");
    assert_scrub(&format!("{on_replica} --recopy 5000 --yes"), 1, "no such slots");
    primary.terminate();
    assert_scrub(&recopy(&on_replica), 1, &format!("{}", primary.address()));
    replica.kill9();
    for node in [&mut primary, &mut replica] {
        node.restart();
        // The replication thread reads the results while the cores already answer.
        eventually("it has recalled the results", || field(node, "differing_slots") != "0");
        assert_eq!(field(node, "differing_slot_list"), slot.to_string());
        assert!(metrics(node).contains("\nhaypile_differing_slots 1\n"));
        assert!(admin_page(node, "/api/now").contains("from another copy"));
    }
    eventually("it follows", || caught_up(&replica, &primary));
    assert_eq!(replica.client().ask("GET key"), Value::bulk(WRONG), "nothing changes by itself");

    assert_scrub(&recopy(&on_replica), 0, "has begun");
    eventually("it has the primary's value", || replica.client().ask("GET key") == Value::bulk(RIGHT));
    assert_scrub(&on_primary, 0, "slots compared");
    assert_eq!(field(&replica, "differing_slots"), "0");
}

#[test]
fn a_replica_that_cannot_be_asked_does_not_count_as_equal() {
    let [primary, replica] = [1, 1].map(|shards| Server::start(Options::shards(shards)));
    replicate(&replica, &primary);
    primary.client().ask("MSET a 1 b 2");
    assert_same(&replica, &primary);
    for request in ["{", r#"{"Poll":7}"#, r#"{"Begin":[[0,60000,1,1]]}"#] {
        assert!(
            replica
                .client()
                .must(&args!["HAYPILE-DAMAGE", "COMPARE", request])
                .error_text()
                .starts_with("ERR")
        );
    }
    replica.client().ask("CONFIG SET requirepass secret");
    assert_scrub(&format!("-p {}", primary.port()), 1, "2 slots were not compared");
    assert_scrub(&format!("-p {}", replica.port()), 1, "not scrubbed");
    assert_scrub(&format!("-p {} -a secret", replica.port()), 0, "0 slots compared");
    primary.client().ask("CONFIG SET masterauth secret");
    assert_scrub(&format!("-p {}", primary.port()), 0, "2 slots compared");
}

#[test]
fn a_busy_cluster_has_equal_copies_and_misses_a_node_that_is_down() {
    let mut cluster = Cluster::start(3, &majority(2));
    let all = format!("--cluster {}", cluster.url);
    under_load(&cluster.nodes[0], || assert_scrub(&all, 0, "slots compared"));
    assert_eq!(cluster.nodes.iter().map(|node| node.client().info("compared_slots")).sum::<u64>(), 64);
    eventually("the status has the age", || {
        cluster.tool("status").0.contains(" min ago; last good backup or archive: none")
    });
    cluster.nodes[2].terminate();
    assert_scrub(&all, 1, &format!("not compared with all their copies: {}", cluster.nodes[2].address()));
}

#[test]
fn the_operator_of_a_cluster_replaces_a_primary_that_has_drifted() {
    let mut cluster = Cluster::start(3, &majority(1));
    let all = format!("--cluster {}", cluster.url);
    cluster.nodes.iter().for_each(|node| node.client().wait_for_first_flush());
    eventually("it is written", || {
        cluster.nodes[0].client().must(&args!["SET", "key", RIGHT]) == Value::ok()
    });
    // A majority has it. The third node could otherwise get it from the one that has drifted.
    cluster.nodes.iter().for_each(|node| drop(await_logged(node)));
    drift(&mut cluster.nodes[0]);
    cluster.await_served();
    eventually("the node is back, and found to differ", || scrub(&all).0.contains("differ from those of"));
    let slot: u16 = field(&cluster.nodes[0], "differing_slot_list").parse().unwrap();
    eventually("the status says so", || {
        let (said, is_well) = cluster.tool("status");
        !is_well && said.contains(&format!("slots {slot} on {} differ", cluster.nodes[0].address()))
    });
    let lead = |node: usize, value: &str| {
        if !cluster.primary_slots(node).contains(&slot) {
            cluster.must(&format!("move {slot} --to {} --yes", cluster.nodes[node].address()));
        }
        eventually("it serves the slot", || cluster.nodes[0].client().ask("GET key") == Value::bulk(value));
        eventually("it leads the slot", || cluster.primary_slots(node).contains(&slot));
    };
    let recopy = format!("-p {} --recopy {slot} --yes", cluster.nodes[0].port());
    lead(0, WRONG);
    assert_scrub(&recopy, 1, "a primary must hand them over first");
    lead(1, RIGHT);
    eventually("its link is up", || scrub(&recopy).1 == 0);
    eventually("the copies are equal", || scrub(&all).1 == 0);
    eventually("the status is good", || cluster.tool("status").1);
    lead(0, RIGHT);
    assert_eq!(cluster.nodes[0].client().ask("GET key"), Value::bulk(RIGHT));
}
