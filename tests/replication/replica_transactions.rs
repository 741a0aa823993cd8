//! Writes to several shards must be visible on a replica completely or not at all, also after its promotion.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::{assert_same, eventually, is_up, replicate};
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
