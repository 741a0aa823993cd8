//! Replicas that need a full sync at about the same time: the data is read once for all, and none waits for a
//! replica that is stuck.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server};
use haypile_tests::nodes::{assert_same, eventually, info, is_up, replicate};
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

const KEYS: usize = 6_000;
/// Limits the writes, so that a failing test ends.
const WRITES_MAX: Duration = Duration::from_secs(60);

fn write_all(client: &mut Client, value: &str) {
    for n in 0..KEYS {
        client.must(&args!["SET", format!("key{n}"), value]);
    }
}

/// A primary that copies slowly and keeps only its latest records, and replicas without data.
fn nodes(replicas: usize) -> (Server, Vec<Server>) {
    let options = ["--copy-bytes-per-second", "4MiB", "--binlog-segment-bytes", "1MiB"];
    let mut primary = Server::start(Options::shards(1).with(&options));
    write_all(&mut primary.client(), &"v".repeat(4_000));
    primary.terminate();
    let dirs = fs::read_dir(primary.data_dir()).expect("it is there").flatten();
    let logs = dirs.filter_map(|dir| fs::read_dir(dir.path().join("log")).ok()).flatten().flatten();
    let mut segments: Vec<PathBuf> = logs.map(|file| file.path()).collect();
    segments.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
    segments.sort_unstable();
    assert!(segments.len() > 10, "{segments:?}");
    segments[..segments.len() - 2].iter().for_each(|path| fs::remove_file(path).expect("it is there"));
    primary.restart();
    (primary, (0..replicas).map(|_| Server::start(Options::shards(1))).collect())
}

/// The numbers of copies begun, and of those that joined another one.
fn copies(primary: &Server) -> (usize, usize) {
    let number = |field| info(primary, field).parse().expect("a number");
    (number("copies_begun"), number("copies_joined"))
}

#[test]
fn replicas_that_start_together_are_read_one_copy() {
    let (primary, replicas) = nodes(3);
    let writes = AtomicBool::new(true);
    scope(|scope| {
        scope.spawn(|| {
            let (mut client, begun) = (primary.client(), Instant::now());
            let goes_on = |_: &usize| writes.load(Ordering::Relaxed) && begun.elapsed() < WRITES_MAX;
            for n in (0..KEYS).cycle().take_while(goes_on) {
                client.must(&args!["SET", format!("key{n}"), format!("new{n}")]);
                client.must(&args!["RPUSH", format!("list{}", n % 50), "item"]);
                client.must(&args!["DEL", format!("key{}", (n * 7) % KEYS)]);
            }
        });
        for (at, replica) in replicas.iter().enumerate() {
            replicate(replica, &primary);
            eventually("its copy begins", || copies(&primary).0 > at);
            sleep(Duration::from_millis(500));
        }
        eventually("all have their copies", || replicas.iter().all(is_up));
        writes.store(false, Ordering::Relaxed);
    });
    for replica in &replicas {
        assert_same(replica, &primary);
    }
    assert_eq!(copies(&primary), (3, 2), "one has begun, the others have joined it");
}

#[test]
#[ignore = "slow: make test-long"]
fn a_replica_that_is_stuck_does_not_hold_up_one_that_shares_its_copy() {
    let (primary, replicas) = nodes(2);
    let [stuck, other] = &replicas[..] else { panic!("two of them") };
    // When it is stopped, more must be left of its copy than its link can hold.
    assert_eq!(primary.client().ask("CONFIG SET copy-bytes-per-second 256kb").said(), "OK");
    replicate(stuck, &primary);
    eventually("its copy begins", || copies(&primary).0 == 1);
    replicate(other, &primary);
    eventually("it joins", || copies(&primary) == (2, 1));
    stuck.signal("STOP");
    assert_eq!(primary.client().ask("CONFIG SET copy-bytes-per-second 4mb").said(), "OK");
    let begun = Instant::now();
    eventually("the other has its copy", || is_up(other));
    let took = begun.elapsed();
    assert_same(other, &primary);
    stuck.signal("CONT");
    assert_same(stuck, &primary);
    assert_eq!(copies(&primary), (3, 1), "it had to leave, and came back");
    assert!(took < Duration::from_secs(40), "{took:?}");
    println!("{took:?}");
}
