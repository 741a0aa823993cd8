//! Archives of nodes that change: their slots, their shards, their clock, the place of the archive.

use super::archive::{archived, archiving, has_base, now_ms, restored_at, shown};
use super::*;
use haypile_tests::clock::Clock;

/// For a restored node: with as many shards as it has.
fn as_it_is() -> Options {
    Options { shards: 0, ..Options::shards(2) }
}

/// A moment with nothing else in its millisecond.
fn moment() -> String {
    thread::sleep(Duration::from_millis(20));
    let now = now_ms();
    thread::sleep(Duration::from_millis(20));
    shown(now)
}

fn library(number: usize) -> String {
    format!("#!lua name=lib\nredis.register_function('which', function() return {number} end)")
}

#[test]
fn every_moment_has_the_slots_and_functions_of_its_time_also_behind_a_crash() {
    const SHARDING: [&str; 2] = ["--instance-mode", "sharding"];
    let place = temporary();
    let archive = text(place.path());
    let seldom = ["--archive", archive, "--archive-seconds", "3600"];
    let mut server = Server::start(Options::shards(2).with(&seldom).with(&SHARDING));
    has_base(&mut server.client());
    let mut moments = Vec::new();
    for (round, slots) in ["0-99", "100-199", "200-299", "300-399"].into_iter().enumerate() {
        let mut client = server.client();
        assert_eq!(pk(server.address(), &format!("ADDSLOTS {slots}")), "OK");
        assert_eq!(client.must(&args!["FUNCTION", "LOAD", "REPLACE", library(round)]), Value::bulk("lib"));
        let written = (0..200).filter(|key| client.ask(&format!("SET key:{key} 1")) == Value::ok()).count();
        moments.push((moment(), written as i64));
        if round == 1 {
            client.wait_until_durable();
            server.kill9();
            server.restart();
        }
    }
    server.terminate();
    for (round, (time, keys)) in moments.into_iter().enumerate() {
        let node = restored_at(archive, &["--at", &time], as_it_is().with(&SHARDING));
        let mut client = node.server.client();
        let there = (0..200).filter(|key| client.ask(&format!("GET key:{key}")) == Value::bulk("1")).count();
        assert!(keys > 0 && there as i64 == keys, "round {round}: {there} of {keys}");
        assert_eq!(client.ask("FCALL which 0").int(), Some(round as i64));
    }
}

#[test]
fn the_archive_goes_from_base_to_base_while_slots_keep_moving() {
    let place = temporary();
    let server = Server::start(archiving(2, text(place.path())));
    let (mut client, ended, began) = (server.client(), AtomicBool::new(false), Instant::now());
    (0..3_000).for_each(|key| assert_eq!(client.ask(&format!("SET key:{key} 1")), Value::ok()));
    has_base(&mut client);
    thread::scope(|scope| {
        let moving = scope.spawn(|| {
            for round in (0..).take_while(|_| !ended.load(Relaxed) && began.elapsed().as_secs() < 40) {
                pk(server.address(), &format!("MOVESLOT 0-9 {}", round % 2));
            }
        });
        thread::sleep(Duration::from_millis(500));
        archived(&mut client);
        assert!(!moving.is_finished());
        ended.store(true, Relaxed);
    });
}

#[test]
fn moments_before_shards_were_added_can_be_restored() {
    let place = temporary();
    let archive = text(place.path());
    let mut server = Server::start(archiving(2, archive));
    has_base(&mut server.client());
    assert_eq!(server.client().ask("SET key before"), Value::ok());
    let before = moment();
    server.terminate();
    server.options.shards = 3;
    server.restart();
    let mut client = server.client();
    archived(&mut client);
    assert_eq!(client.ask("SET key after"), Value::ok());
    server.terminate();
    for (moment, value) in [(&["--at", &before][..], "before"), (&[], "after")] {
        let node = restored_at(archive, moment, as_it_is());
        assert_eq!(node.server.client().ask("GET key"), Value::bulk(value));
    }
}

/// The entries of a directory, in order.
fn entries(dir: &Path) -> Vec<PathBuf> {
    let all = fs::read_dir(dir).expect("it is there").map(|entry| entry.expect("it can be read").path());
    let mut all: Vec<_> = all.collect();
    all.sort();
    all
}

/// Has the archive go on from a new base, as it does behind a gap.
fn new_base(server: &Server, archive: &Path) {
    let count = || entries(&archive.join("bases")).iter().filter(|path| path.is_file()).count();
    let before = count();
    fs::write(server.data_dir().join("archive/base-wanted"), "").expect("it is ours");
    eventually("there is another base", || count() > before);
}

#[test]
fn a_log_that_ends_before_its_base_does_is_refused() {
    let place = temporary();
    let archive = text(place.path());
    let mut server = Server::start(archiving(1, archive));
    let mut client = server.client();
    has_base(&mut client);
    for key in ["first", "second"] {
        assert_eq!(client.ask(&format!("SET {key} 1")), Value::ok());
        archived(&mut client);
    }
    new_base(&server, place.path());
    archived(&mut client);
    server.kill9();
    succeeds(&["backup", "verify", archive]);
    let segment = entries(&place.path().join("logs/000")).pop().expect("there is a segment");
    fs::remove_file(entries(&segment).pop().expect("it has pieces")).expect("it is ours");
    refused(&["backup", "verify", archive], "the rest is missing");
}

#[test]
fn an_archive_reaches_no_further_while_a_base_is_missing_that_it_needs() {
    let place = temporary();
    let archive = text(place.path());
    // Nothing can be made below a file.
    let obstacle = place.path().join("bases");
    fs::write(&obstacle, "").expect("it is ours");
    let server = Server::start(archiving(1, archive));
    let mut client = server.client();
    assert_eq!(client.ask("SET key value"), Value::ok());
    eventually("the log is sent", || place.path().join("logs").exists());
    thread::sleep(Duration::from_secs(2));
    assert_eq!(persistence(&mut client, "archive_until"), "0");
    fs::remove_file(&obstacle).expect("it is ours");
    eventually("it reaches somewhere", || persistence(&mut client, "archive_until") != "0");
    let node = restored_at(archive, &[], as_it_is());
    assert_eq!(node.server.client().ask("GET key"), Value::bulk("value"));
}

#[test]
fn an_archive_goes_on_when_the_node_comes_back_from_another() {
    let (first, second) = (temporary(), temporary());
    let value = "v".repeat(100_000);
    let mut server = Server::prepare(Options::shards(1));
    for (round, place) in [&first, &second, &first].into_iter().enumerate() {
        let archive = text(place.path());
        server.options = archiving(1, archive).with(&["--binlog-segment-bytes", "1MiB"]);
        server.restart();
        let mut client = server.client();
        for key in 0..30 {
            assert_eq!(client.must(&args!["SET", format!("key:{round}:{key}"), &value]), Value::ok());
        }
        archived(&mut client);
        // So the next start has log to read that this archive alone has got.
        server.kill9();
    }
    let node = restored_at(text(first.path()), &[], as_it_is());
    assert_eq!(node.server.client().ask("DBSIZE").int(), Some(90));
}

#[test]
fn a_clock_that_was_set_back_while_the_node_was_stopped_loses_no_write() {
    let clock = Clock::ahead_by(3600);
    let under = clock.under();
    // The archive has seen the later time, or only the log has.
    for is_archived in [true, false] {
        let place = temporary();
        let archive = text(place.path());
        let mut server = Server::start(archiving(1, archive));
        archived(&mut server.client());
        server.terminate();
        let options = if is_archived { archiving(1, archive) } else { Options::shards(1) };
        server.options = Options { under: under.clone(), ..options };
        server.restart();
        assert_eq!(server.client().ask("SET ahead 1"), Value::ok());
        if is_archived {
            archived(&mut server.client());
        }
        server.terminate();
        server.options = archiving(1, archive);
        server.restart();
        let mut client = server.client();
        // The start may need two bases, one for the unarchived log and one for the clock. A stop waits for none.
        archived(&mut client);
        archived(&mut client);
        assert_eq!(client.ask("SET since 1"), Value::ok());
        server.terminate();
        let node = restored_at(archive, &[], as_it_is());
        assert_eq!(node.server.client().ask("EXISTS ahead since").int(), Some(2), "{is_archived}");
    }
}
