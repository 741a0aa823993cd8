//! Writes to several shards must be visible on a replica completely or not at all, also after its promotion.

use crate::lost_records::OnDisk;
use haypile_tests::args;
use haypile_tests::disks::SmallDisk;
use haypile_tests::filling::{disk_bytes, fill, noise};
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::network::Network;
use haypile_tests::nodes::{
    admin_page, assert_same, eventually, info, info_text, is_up, pk, replicate, restart_as_configured,
};
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// Groups of keys that are always written together, each by its own client.
const GROUPS: usize = 3;
/// The keys are in different slots, and so on different shards.
const KEYS: usize = 5;

fn key(group: usize, at: usize) -> String {
    format!("group{group}:{at}")
}

/// Sets all keys of a group to the same increasing number, until told to stop or the server is gone.
fn write(mut client: Client, group: usize, stop: &AtomicBool) {
    for number in 1.. {
        let mut command = args!["MSET"];
        (0..KEYS).for_each(|at| command.extend(args![key(group, at), number.to_string()]));
        if stop.load(Ordering::Relaxed) || client.call(&command).is_err() {
            return;
        }
    }
}

fn number(value: &Value) -> u64 {
    value.bytes().map_or(0, |text| String::from_utf8_lossy(text).parse().expect("a number"))
}

fn all(client: &mut Client, group: usize) -> Vec<u64> {
    let mut command = args!["MGET"];
    (0..KEYS).for_each(|at| command.extend(args![key(group, at)]));
    client.must(&command).items().iter().map(number).collect()
}

/// Reads each group with one command and key by key; returns how often it had changed.
fn look(mut client: Client, until: Instant) -> u64 {
    let (mut changes, mut seen) = (0, [0; GROUPS]);
    while goes_on(until, changes, 25) {
        for (group, seen) in seen.iter_mut().enumerate() {
            let together = all(&mut client, group);
            assert!(together.iter().all(|number| *number == together[0]), "half of a write: {together:?}");
            changes += u64::from(together[0] > *seen);
            *seen = together[0];
            for at in 0..KEYS {
                let alone = number(&client.must(&args!["GET", key(group, at)]));
                assert!(alone >= *seen, "key {at} of {group} is at {alone}, and another was at {seen}");
                *seen = alone;
            }
        }
    }
    changes
}

/// A reader looks until this time. On a slow machine it goes on until it has seen more than `least` changes.
fn goes_on(until: Instant, changes: u64, least: u64) -> bool {
    Instant::now() < until + Duration::from_secs(if changes > least { 0 } else { 40 })
}

#[test]
fn a_write_on_several_shards_is_seen_whole_and_is_whole_after_a_promotion() {
    for (shards, replica_shards) in [(3, 2), (2, 3), (2, 1)] {
        let mut primary = Server::start(Options::shards(shards));
        let replica = Server::start(Options::shards(replica_shards));
        replicate(&replica, &primary);
        eventually("the link is up", || is_up(&replica));
        let stop = AtomicBool::new(false);
        let changes = thread::scope(|scope| {
            for group in 0..GROUPS {
                let client = primary.client();
                let stop = &stop;
                scope.spawn(move || write(client, group, stop));
            }
            let until = Instant::now() + Duration::from_secs(3);
            let readers: Vec<_> = (0..2)
                .map(|_| {
                    let client = replica.client();
                    scope.spawn(move || look(client, until))
                })
                .collect();
            let changes = readers.into_iter().map(|reader| reader.join()).collect::<Vec<_>>();
            // Kills the primary while writes are under way.
            primary.kill9();
            stop.store(true, Ordering::Relaxed);
            changes.into_iter().map(|changes| changes.expect("it has seen no half")).sum::<u64>()
        });
        assert!(changes > 50, "{changes} changes were seen: nothing was tested");
        let mut client = replica.client();
        assert_eq!(client.ask("REPLICAOF NO ONE"), Value::ok());
        for group in 0..GROUPS {
            let together = all(&mut client, group);
            assert!(together.iter().all(|number| *number == together[0]) && together[0] > 0, "{together:?}");
        }
    }
}

/// What one command writes at once: fields of a hash, keys, and a value of many pieces.
const FIELDS: usize = 1_900;
const MANY_KEYS: usize = 3_000;
const LONG: usize = 1 << 20;

fn write_large(mut client: Client, stop: &AtomicBool) {
    for number in 1.. {
        let value = number.to_string();
        let (mut hash, mut keys) = (args!["HSET", "hash"], args!["MSET"]);
        (0..FIELDS).for_each(|at| hash.extend(args![format!("field{at}"), value]));
        (0..MANY_KEYS).for_each(|at| keys.extend(args![format!("many{at}"), value]));
        let long = value.as_bytes()[value.len() - 1..].repeat(LONG);
        for command in [hash, keys, args!["SET", "long", long]] {
            if stop.load(Ordering::Relaxed) || client.call(&command).is_err() {
                return;
            }
        }
    }
}

/// Reads the first and the last of what is written together; returns how often it had changed.
fn look_at_large(mut client: Client, until: Instant) -> u64 {
    let (mut changes, mut seen) = (0, [0; 2]);
    let ends = |all: &[Value]| (number(&all[0]), number(&all[all.len() - 1]));
    let mut last = args!["MGET"];
    (0..MANY_KEYS).step_by(100).for_each(|at| last.extend(args![format!("many{at}")]));
    while goes_on(until, changes, 10) {
        let hash = client.must(&args!["HMGET", "hash", "field0", format!("field{}", FIELDS - 1)]);
        let keys = client.must(&last);
        for (seen, all) in seen.iter_mut().zip([&hash, &keys]) {
            let (first, last) = ends(all.items());
            assert_eq!(first, last, "half of a write");
            assert!(all.items().iter().all(|value| number(value) == first), "half of a write");
            changes += u64::from(first > *seen);
            *seen = first;
        }
        let long = client.must(&args!["GET", "long"]);
        let long = long.bytes().unwrap_or_default();
        assert!(long.windows(2).all(|pair| pair[0] == pair[1]), "half of a long value");
    }
    changes
}

#[test]
fn a_write_of_many_fields_or_keys_is_seen_whole() {
    let (primary, replica) = (Server::start(Options::shards(2)), Server::start(Options::shards(2)));
    replicate(&replica, &primary);
    eventually("the link is up", || is_up(&replica));
    let stop = AtomicBool::new(false);
    let changes = thread::scope(|scope| {
        let (client, stop) = (primary.client(), &stop);
        scope.spawn(move || write_large(client, stop));
        let until = Instant::now() + Duration::from_secs(4);
        let readers: Vec<_> = (0..2)
            .map(|_| {
                let client = replica.client();
                scope.spawn(move || look_at_large(client, until))
            })
            .collect();
        let changes: Vec<_> = readers.into_iter().map(|reader| reader.join()).collect();
        stop.store(true, Ordering::Relaxed);
        changes.into_iter().map(|changes| changes.expect("it has seen no half")).sum::<u64>()
    });
    assert!(changes > 20, "{changes} changes were seen: nothing was tested");
}

/// Where both databases are empty there is nothing to swap, but both nodes must go on behind the same record.
#[test]
fn what_is_written_behind_a_swap_of_nothing_arrives() {
    let (primary, replica) = (Server::start(Options::shards(1)), Server::start(Options::shards(1)));
    replicate(&replica, &primary);
    eventually("the link is up", || is_up(&replica));
    let mut client = primary.client();
    let before = ["SET k 1"; 10].into_iter().chain(["FLUSHDB"]);
    let swap = ["MULTI", "SWAPDB 0 1", "SET k a", "EXEC", "SELECT 1", "SET k b"];
    for line in before.chain(swap) {
        assert_eq!(client.ask(line).error_text(), "", "{line}");
    }
    assert_same(&replica, &primary);
}

/// Stops the writers of a test, also when it fails.
struct Stop<'s>(&'s AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Hash tags whose keys are on the first and on the second of two shards.
const TAGS: [&str; 2] = ["{low}", "{red}"];
const SMALL_LOG: [&str; 4] = ["--binlog-segment-bytes", "1MiB", "--binlog-retention-bytes", "1MiB"];

/// Sets a key on each of two shards, and with them `others` more on one of them.
fn set_pair(number: usize, (tag, others, bytes): (&str, usize, usize)) -> Vec<Vec<u8>> {
    let mut command = args!["MSET"];
    TAGS.iter().for_each(|tag| command.extend(args![tag, number.to_string()]));
    (0..others).for_each(|at| command.extend(args![format!("{tag}{at}"), noise(number + at, bytes)]));
    command
}

/// The number that both keys have. None while the node is in a full sync.
fn pair(client: &mut Client) -> Option<u64> {
    let reply = client.must(&args!["MGET", TAGS[0], TAGS[1]]);
    if reply.error_text().starts_with("LOADING ") {
        return None;
    }
    let [first, second] = reply.items() else { panic!("{reply:?}") };
    assert_eq!(number(first), number(second), "half of a write");
    Some(number(first))
}

#[test]
fn a_replica_of_a_replica_sees_writes_whole() {
    for shards in [[3, 3, 2], [1, 2, 3], [3, 1, 2]] {
        let [primary, middle, last] = shards.map(|shards| Server::start(Options::shards(shards)));
        for (replica, of) in [(&middle, &primary), (&last, &middle)] {
            replicate(replica, of);
            eventually("the link is up", || is_up(replica));
        }
        let stop = AtomicBool::new(false);
        let changes = thread::scope(|scope| {
            let Stop(stop) = &Stop(&stop);
            for (group, client) in (0..GROUPS).map(|group| (group, primary.client())) {
                let stop = *stop;
                scope.spawn(move || write(client, group, stop));
            }
            look(last.client(), Instant::now() + Duration::from_secs(2))
        });
        assert!(changes > 25, "{changes} changes were seen: nothing was tested");
        assert_same(&middle, &primary);
        assert_same(&last, &middle);
    }
}

#[test]
fn a_replica_that_was_killed_has_writes_whole_without_its_primary() {
    let (primary, mut replica) = (Server::start(Options::shards(2)), Server::start(Options::shards(2)));
    let (mut client, mut completed) = (primary.client(), 0);
    for number in 1..=60 {
        replicate(&replica, &primary);
        eventually("the link is up", || is_up(&replica));
        assert_eq!(client.must(&args!["SET", "before", number.to_string()]), Value::ok());
        assert_eq!(client.ask("WAIT 1 60000"), Value::Int(1));
        assert_eq!(
            info(&replica, "dropped_records"),
            "0",
            "what a start completes is in the primary's history"
        );
        // One shard has its share at once, and the other needs many turns.
        let offset = info(&replica, "master_repl_offset");
        assert_eq!(client.must(&set_pair(number, (TAGS[number % 2], 30_000, 10))), Value::ok());
        let (until, mut watcher) = (Instant::now() + Duration::from_secs(30), replica.client());
        let has_offset = |info: Value| info.said().contains(&format!("master_repl_offset:{offset}\r"));
        while has_offset(watcher.ask("INFO replication")) && Instant::now() < until {}
        thread::sleep(Duration::from_millis(number as u64 % 8));
        replica.kill9();
        // It starts as a primary.
        restart_as_configured(&mut replica);
        assert!(pair(&mut replica.client()).is_some());
        let log = fs::read_to_string(replica.log_path()).expect("it is there");
        completed = log.matches("added a missing participant record").count();
        if completed >= 4 && number >= 8 {
            break;
        }
    }
    assert!(completed > 0, "it was never killed in the middle of a write");
    replicate(&replica, &primary);
    assert_same(&replica, &primary);
}

#[test]
fn a_replica_whose_disk_fills_in_the_middle_of_a_write_has_none_of_it() {
    for tag in TAGS {
        let Some(disk) = SmallDisk::mount(256, 1) else { return };
        let primary = Server::start(Options::shards(2));
        let replica = Server::start_on(&disk.data(), Options::shards(2).with(&SMALL_LOG));
        replicate(&replica, &primary);
        let (mut client, mut reader) = (primary.client(), replica.client());
        assert_eq!(client.must(&set_pair(1, (tag, 0, 0))), Value::ok());
        assert_eq!(client.ask("WAIT 1 60000"), Value::Int(1));
        eventually("its first flush is over", || {
            let before = disk_bytes(&disk.data());
            thread::sleep(Duration::from_millis(500));
            disk_bytes(&disk.data()) == before
        });
        disk.fill();
        assert_eq!(client.must(&set_pair(2, (tag, 16, 1 << 20))), Value::ok());
        eventually("the primary is told", || info_text(&primary).contains("no space left on the disk"));
        let until = Instant::now() + Duration::from_secs(2);
        while Instant::now() < until {
            assert_eq!(pair(&mut reader), Some(1));
            thread::sleep(Duration::from_millis(20));
        }
        assert_eq!(reader.ask("REPLICAOF NO ONE"), Value::ok());
        assert_eq!(pair(&mut reader), Some(1));
        replicate(&replica, &primary);
        disk.make_room();
        assert_same(&replica, &primary);
    }
}

/// A primary whose second shard can only be copied, which takes long, while the first is sent from its log at once.
fn slow_to_copy(options: Options) -> Server {
    let options = options.with(&["--copy-bytes-per-second", "100KiB", "--binlog-segment-bytes", "1MiB"]);
    let mut primary = Server::start(options);
    // Only in sharding mode is this no error.
    pk(primary.address(), "ADDSLOTS 0-1023");
    let mut client = primary.client();
    assert_eq!(client.must(&set_pair(1, (TAGS[0], 0, 0))), Value::ok());
    fill(&mut client, TAGS[1], 0..1_500, 4_000, &[]);
    primary.terminate();
    let log = fs::read_dir(primary.data_dir().join("shard-001/log")).expect("it is there");
    let mut segments: Vec<PathBuf> = log.flatten().map(|file| file.path()).collect();
    segments.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
    segments.sort_unstable();
    assert!(segments.len() > 3, "{segments:?}");
    segments[..segments.len() - 2].iter().for_each(|path| fs::remove_file(path).expect("it is there"));
    primary.restart();
    primary
}

/// Reads the pair until the node has answered LOADING for a while.
fn look_during_full_sync(replica: &Server) {
    let (mut reader, mut refused) = (replica.client(), 0);
    eventually("it answers LOADING", || {
        refused += usize::from(pair(&mut reader).is_none());
        refused > 20
    });
}

/// Lets the full sync end while the pair is being written. A replica that counts for a write has all of it.
fn end_full_sync(replica: &Server, primary: &Server) {
    let (mut client, mut reader, mut number) = (primary.client(), replica.client(), 1);
    assert_eq!(client.ask("CONFIG SET copy-bytes-per-second 0"), Value::ok());
    eventually("the replica counts", || {
        number += 1;
        assert_eq!(client.must(&set_pair(number, (TAGS[0], 0, 0))), Value::ok());
        let (counts, has) = (client.ask("WAIT 1 5") == Value::Int(1), pair(&mut reader));
        assert!(!counts || has == Some(number as u64), "it counts for {number}, and has {has:?}");
        counts
    });
}

#[test]
fn a_replica_in_a_full_sync_is_neither_read_nor_promoted() {
    let (primary, mut replica) = (slow_to_copy(Options::shards(2)), Server::start(Options::shards(2)));
    let last = Server::start(Options::shards(2));
    replicate(&last, &replica);
    eventually("the link is up", || is_up(&last));
    let mut queued = replica.client();
    queued.must_all(&[args!["MULTI"], args!["GET", TAGS[0]], args!["GET", TAGS[1]]]);
    replicate(&replica, &primary);
    look_during_full_sync(&replica);
    assert_eq!(pair(&mut last.client()), Some(0), "its own replica gets nothing meanwhile");
    assert!(queued.ask("EXEC").error_text().contains("LOADING "));
    assert!(queued.must(&args!["EVAL", "return 1", "0"]).error_text().starts_with("LOADING "));
    assert_eq!(queued.ask("PING").said(), "PONG");
    assert!(queued.ask("REPLICAOF NO ONE").error_text().contains("REPLICAOF NO ONE FORCE"));
    assert_eq!(info(&replica, "role"), "slave");
    replica.kill9();
    // It starts as a primary.
    restart_as_configured(&mut replica);
    assert_eq!(pair(&mut replica.client()), None);
    replicate(&replica, &primary);
    end_full_sync(&replica, &primary);
    replica.kill9();
    restart_as_configured(&mut replica);
    assert!(pair(&mut replica.client()).is_some());
}

#[test]
fn a_replica_in_a_full_sync_is_promoted_by_force() {
    let (primary, mut replica) = (slow_to_copy(Options::shards(2)), Server::start(Options::shards(2)));
    replicate(&replica, &primary);
    look_during_full_sync(&replica);
    assert_eq!(replica.client().ask("REPLICAOF NO ONE FORCE"), Value::ok());
    assert_eq!(replica.client().ask("SET key value"), Value::ok());
    replica.kill9();
    replica.restart();
    assert_eq!(replica.client().ask("GET key").said(), "value");
}

#[test]
fn a_replica_in_a_full_sync_says_that_it_cannot_serve() {
    let (primary, mut replica) = (slow_to_copy(Options::shards(2)), Server::start(Options::shards(2)));
    let is_ready = |node: &Server| admin_page(node, "/readyz").contains(" 200 ");
    replicate(&replica, &primary);
    look_during_full_sync(&replica);
    assert_eq!((info(&replica, "slave_priority").as_str(), is_ready(&replica)), ("0", false));
    replica.kill9();
    // It starts as a primary.
    restart_as_configured(&mut replica);
    assert!(!is_ready(&replica));
    assert_eq!(info(&replica, "is_eligible_for_master_election"), "false");
    assert!(admin_page(&replica, "/api/now").contains("REPLICAOF NO ONE FORCE"));
    assert!(replica.client().ask("PSYNC ? -1").error_text().starts_with("NOMASTERLINK"));
    assert!(fs::read_to_string(replica.log_path()).expect("it is there").contains("REPLICAOF NO ONE FORCE"));
    replicate(&replica, &primary);
    end_full_sync(&replica, &primary);
    assert_eq!((info(&replica, "slave_priority").as_str(), is_ready(&replica)), ("100", true));
}

#[test]
fn slots_that_the_primary_no_longer_has_stay_incomplete() {
    let sharded = || Options::shards(2).with(&["--instance-mode", "sharding"]);
    let (primary, mut replica) = (slow_to_copy(sharded()), Server::start(sharded()));
    assert_eq!(pk(replica.address(), "ADDSLOTS 0-1023"), "OK");
    assert_eq!(pk(replica.address(), &format!("SLOTSSLAVEOF 127.0.0.1 {} 0-1023", primary.port())), "OK");
    look_during_full_sync(&replica);
    assert!(admin_page(&replica, "/readyz").contains(" 200 "), "it may have other slots");
    replica.kill9();
    eventually("the slots have no replica", || pk(primary.address(), "DELSLOTS 1-1023") == "OK");
    replica.restart();
    eventually("the link is up", || info_text(&replica).contains("master_link_status:up"));
    assert_eq!(pair(&mut replica.client()), None);
}

/// The replica has the part of a write on the first shard, and is still copying the second.
#[test]
fn a_primary_recovers_no_half_of_a_write_from_a_replica_in_a_full_sync() {
    for mode in ["classic", "sharding"] {
        let options = || Options::shards(2).with(&["--instance-mode", mode]);
        let (mut primary, replica) = (slow_to_copy(options()), Server::start(options()));
        if mode == "classic" {
            replicate(&replica, &primary);
        } else {
            assert_eq!(pk(replica.address(), "ADDSLOTS 0-1023"), "OK");
            let follow = format!("SLOTSSLAVEOF 127.0.0.1 {} 0-1023", primary.port());
            assert_eq!(pk(replica.address(), &follow), "OK");
        }
        look_during_full_sync(&replica);
        let on_disk = OnDisk::of(&primary);
        assert_eq!(primary.client().must(&set_pair(2, (TAGS[0], 1, 1))), Value::ok());
        let has_half = || !replica.client().ask("KEYS {low}0").items().is_empty();
        eventually("the replica has a half", has_half);
        on_disk.cut_power(&mut primary);
        primary.restart();
        eventually("it has asked its replica", || pair(&mut primary.client()).is_some());
        assert_eq!(pair(&mut primary.client()), Some(1));
    }
}

#[test]
fn slots_in_a_full_sync_are_not_read() {
    let sharded = || Options::shards(2).with(&["--instance-mode", "sharding"]);
    let (primary, replica) = (slow_to_copy(sharded()), Server::start(sharded()));
    assert_eq!(pk(replica.address(), "ADDSLOTS 0-1023"), "OK");
    assert_eq!(pk(replica.address(), &format!("SLOTSSLAVEOF 127.0.0.1 {} 0-1023", primary.port())), "OK");
    look_during_full_sync(&replica);
    end_full_sync(&replica, &primary);
}

#[test]
fn a_replica_that_connects_during_a_long_command_gets_it_whole() {
    const SCRIPT: &str = "local till = os.clock() + ARGV[2] while os.clock() < till do end \
        redis.call('MSET', KEYS[1], ARGV[1], KEYS[2], ARGV[1], KEYS[3], string.rep('x', 1000000))";
    let (primary, replica) = (Server::start(Options::shards(2)), Server::start(Options::shards(2)));
    // The second half of the command, if it is sent apart, comes long after the first.
    let slow = Network::default().slow(primary.address(), Duration::from_millis(10));
    let (mut client, mut reader) = (primary.client(), replica.client());
    assert_eq!(reader.ask(&format!("REPLICAOF 127.0.0.1 {}", slow.port())), Value::ok());
    for seconds in [4, 16, 32] {
        let (mut scripted, number) = (primary.client(), seconds.to_string());
        scripted.set_timeout(Duration::from_secs(100));
        let script = args!["EVAL", SCRIPT, "3", TAGS[0], TAGS[1], format!("{}long", TAGS[1]), number, number];
        let script = thread::spawn(move || scripted.must(&script));
        thread::sleep(Duration::from_millis(300));
        fill(&mut client, TAGS[1], 0..20_000, 1, &[]);
        assert_eq!(client.ask("WAIT 1 60000"), Value::Int(1));
        let syncs = || {
            primary
                .client()
                .ask("INFO stats")
                .said()
                .lines()
                .find(|of| of.starts_with("sync_partial_ok"))
                .map(str::to_owned)
        };
        let before = syncs();
        assert_eq!(client.ask("CLIENT KILL TYPE replica"), Value::Int(1));
        eventually("it has connected again", || syncs() != before);
        let was_in_time = !script.is_finished();
        eventually("it has the command", || pair(&mut reader).expect("nothing is copied") == seconds);
        assert_eq!(script.join().expect("it is answered").error_text(), "");
        if was_in_time {
            return;
        }
    }
    panic!("the command always ended before the replica had connected");
}
