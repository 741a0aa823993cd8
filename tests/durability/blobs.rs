//! Large values that a shard keeps apart from its rows.
//!
//! Looks for: values that compactions rewrite; garbage that stays; damage that is not healed; a bound that misses them.

use crate::long_strings::has_family;
use haypile_tests::args;
use haypile_tests::damage::{data_files, flip_in, noise, wait_until_healed};
use haypile_tests::filling::{disk_bytes, each};
use haypile_tests::harness::{Options, Server, Value};
use haypile_tests::nodes::{assert_same, eventually, replicate};

const VALUE_BYTES: usize = 16_000;

fn options() -> Options {
    Options::shards(1).memory_budget("64MiB").with(&["--direct-reads", "yes"])
}

fn value(key: usize, round: usize) -> Vec<u8> {
    noise((key + (round << 32)) as u64, VALUE_BYTES)
}

fn write(server: &Server, keys: usize, round: usize) {
    let replies =
        each(&mut server.client(), 0..keys, |key| args!["SET", format!("k{key}"), value(key, round)]);
    assert!(replies.iter().all(|reply| *reply == Value::ok()));
}

/// The keys that answer an error. All others must be right.
fn failing(server: &Server, keys: usize, round: usize) -> Vec<usize> {
    let replies = each(&mut server.client(), 0..keys, |key| args!["GET", format!("k{key}")]);
    let wrong =
        replies.into_iter().enumerate().filter(|(key, reply)| *reply != Value::Bulk(value(*key, round)));
    wrong.inspect(|(key, reply)| assert_ne!(reply.error_text(), "", "k{key}")).map(|(key, _)| key).collect()
}

/// As a multiple of the data.
fn file_size(server: &Server, keys: usize) -> f64 {
    data_files(server).iter().map(|file| disk_bytes(file)).sum::<u64>() as f64 / (keys * VALUE_BYTES) as f64
}

#[test]
fn they_are_written_to_the_log_and_to_one_file_and_their_garbage_goes() {
    const KEYS: usize = 12_000;
    let server = Server::start(options());
    write(&server, KEYS, 0);
    let amplification = server.client().info("total_disk_written_bytes") as f64 / (KEYS * VALUE_BYTES) as f64;
    println!("{amplification} bytes were written for each");
    assert!(amplification < 2.4, "{amplification}");
    write(&server, KEYS, 1);
    eventually("the old values have gone", || file_size(&server, KEYS) < 1.5);
    assert_eq!(failing(&server, KEYS, 1), [0; 0]);
    assert_eq!(server.client().ask("FLUSHALL"), Value::ok());
    eventually("all values have gone", || file_size(&server, KEYS) < 0.05);
}

#[test]
fn a_damaged_one_is_healed_from_a_replica() {
    const KEYS: usize = 3_000;
    let (mut primary, replica) = (Server::start(options()), Server::start(options()));
    replicate(&replica, &primary);
    write(&primary, KEYS, 0);
    assert_same(&replica, &primary);
    primary.terminate();
    assert!(flip_in(&primary, &value(KEYS / 2, 0)[100..116]) > 0);
    primary.restart();
    assert!(has_family(&primary, "blob"));
    assert_eq!(failing(&primary, KEYS, 0), [KEYS / 2]);
    wait_until_healed(&primary);
    assert_eq!(failing(&primary, KEYS, 0), [0; 0]);
}

#[test]
fn a_bound_that_is_set_later_counts_them_and_evicts_no_more_than_it_must() {
    const KEYS: usize = 6_000;
    let server = Server::start(options());
    write(&server, KEYS, 0);
    assert!(has_family(&server, "blob"));
    let bound = |mib: usize| format!("CONFIG SET max-disk-bytes {mib}MiB maxmemory-policy allkeys-lru");
    assert_eq!(server.client().ask(&bound(180)), Value::ok());
    let share = || server.client().ask("DBSIZE").int().unwrap() as f64 / KEYS as f64;
    let counted = || server.client().info("used_data_bytes") as usize;
    eventually("it has measured", || server.client().info_text().contains("used_data_bytes"));
    eventually("all values count", || counted() > KEYS * VALUE_BYTES * 9 / 10);
    assert_eq!(failing(&server, KEYS, 0), [0; 0]);
    assert_eq!(server.client().ask(&bound(80)), Value::ok());
    eventually("it keeps the bound", || disk_bytes(&server.data_dir()) < 80 << 20);
    assert!((0.25..0.7).contains(&share()), "{}", share());
}
