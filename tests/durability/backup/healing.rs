//! A node heals from its archive: every key gets its latest value and no deleted one comes back, or it says why not.

use super::archive::{archived, archiving, now_ms};
use super::damaged::{db, decay, salvage, set, value, wait_until_contained, with_files};
use super::store::{Fault, Store};
use super::*;
use haypile_tests::damage::{data_files, noise, scrub, status, wait_until_healed};
use std::os::unix::fs::FileExt;

fn run(server: &Server, lines: impl IntoIterator<Item = impl AsRef<str>>) {
    let commands =
        Vec::from_iter(lines.into_iter().map(|line| haypile_tests::redis_data::words(line.as_ref())));
    let mut client = server.client();
    for reply in commands.chunks(500).flat_map(|some| client.must_all(some)) {
        assert_eq!(reply.error_text(), "");
    }
}

/// Overwrites most blocks of all but the smallest files, and starts the node again.
fn ruin(server: &mut Server) {
    server.terminate();
    for path in data_files(server) {
        let (file, bytes) =
            (fs::File::options().write(true).open(&path).unwrap(), path.metadata().unwrap().len());
        if bytes > 20_000 {
            file.write_all_at(&vec![0x55; bytes as usize * 7 / 10], bytes / 10).unwrap();
        }
    }
    server.restart();
}

fn stays_damaged(server: &Server, why: &str) {
    scrub(server);
    wait_until_contained(server);
    eventually(why, || status(server)["why_unhealed"].as_str().unwrap().contains(why));
    assert!(server.client().ask("GET k7").error_text().contains("damaged"));
}

fn collections(round: u64) -> impl Iterator<Item = String> {
    (0..600).flat_map(move |at| {
        let text = format!("{:x?}", noise(round * 1000 + at, 20)).replace([' ', ','], "");
        [
            format!("HSET hash f{} {text}", at * round),
            format!("HDEL hash f{}", at * 5),
            format!("ZADD pages {} m{}", at * round % 77, at * round % 900),
            format!("RPUSH list {text}"),
            format!("SETRANGE long {} {text}", at * round * 150),
        ]
    })
}

#[test]
fn ranges_are_healed_with_all_that_has_happened_since_the_base() {
    let place = temporary();
    let mut server = with_files(Options::shards(2));
    server.restart();
    run(&server, collections(1));
    run(&server, ["SELECT 2".into()].into_iter().chain((0..1000).map(|key| format!("SET k{key} flushed"))));
    server.terminate();
    server.options = archiving(2, text(place.path()));
    server.restart();
    archived(&mut server.client());
    run(&server, collections(2));
    run(&server, (0..300).map(|key| format!("MSET k{key} new k{} new", key + 900)));
    run(&server, (200..500).map(|key| format!("DEL k{key} k{}", key + 400)));
    run(&server, ["SELECT 2", "FLUSHDB", "SWAPDB 0 2", "LPOP list 50"]);
    set(&server, 1000..3000);
    let before = contents(&server);
    ruin(&mut server);
    scrub(&server);
    wait_until_healed(&server);
    assert_ne!(status(&server)["healed_ranges"], 0);
    assert!(contents(&server) == before);
    eventually("the copy is removed", || {
        let mut all = fs::read_dir(server.data_dir().join("archive")).unwrap();
        all.all(|file| !file.unwrap().file_name().to_string_lossy().starts_with("healing"))
    });
    eventually("it saves again", || server.client().ask("SAVE") == Value::ok());
    verify(&back_up(&server));
}

#[test]
fn more_than_fits_into_memory_is_healed_while_clients_write() {
    const KEYS: u64 = 600;
    let place = temporary();
    let small = ["--binlog-segment-bytes", "1MiB"];
    let mut server = Server::start(archiving(1, text(place.path())).with(&small));
    let (mut client, name) = (server.client(), |key| format!("{{{}}}{key}", key % 2));
    archived(&mut client);
    for key in 0..KEYS {
        assert_eq!(client.must(&args!["SET", name(key), noise(key, 60_000)]), Value::ok());
    }
    ruin(&mut server);
    let (mut client, mut written) = (server.client(), 0);
    assert_eq!(client.ask("HAYPILE-DAMAGE SCRUB"), Value::ok());
    assert_eq!(client.ask("CONFIG SET scrub-bytes-per-second 1073741824"), Value::ok());
    eventually("all is healed", || {
        assert_eq!(client.must(&args!["SET", name(written % 60 * 10), "new"]), Value::ok());
        written += 1;
        let now = status(&server);
        now["is_scrubbing"] == false && now["unreplaced_files"] == 0 && now["damaged_slots"] == 0
    });
    assert_ne!(status(&server)["healed_ranges"], 0);
    for key in 0..KEYS {
        let expected = if key % 10 == 0 && key / 10 < written { b"new".to_vec() } else { noise(key, 60_000) };
        assert!(client.must(&args!["GET", name(key)]) == Value::Bulk(expected), "{key}");
    }
}

#[test]
#[ignore = "slow: make test-long"]
fn a_shard_flushes_while_the_download_is_stuck() {
    let store = Store::start();
    let options = super::faults::options(&store, "s3://bucket/node", &[]);
    let mut server = with_files(options.with(&["--binlog-segment-bytes", "1MiB"]));
    server.restart();
    archived(&mut server.client());
    server.terminate();
    decay(&db(&server), 7);
    let (tell, asked) = std::sync::mpsc::channel();
    store.rule(move |request| match request.is("GET", "/files/") && tell.send(()).is_ok() {
        true => Fault::Error(503, "SlowDown"),
        false => Fault::Served,
    });
    server.restart();
    stays_damaged(&server, "it is being read");
    eventually("it downloads", || asked.try_recv().is_ok());
    let mut client = server.client();
    let persisted = |client: &mut Client| {
        client.info_text().split("persisted_lsn=").nth(1)?.split(',').next()?.parse::<u64>().ok()
    };
    let before = persisted(&mut client);
    client.begin_flush();
    eventually("it has flushed", || persisted(&mut client) > before);
    let now_s = now_ms() / 1000;
    eventually("the log is archived", || client.info("archive_until") > now_s);
    store.mend();
    wait_until_healed(&server);
    assert_eq!(client.ask("GET k7"), Value::Bulk(value(7)));
}

#[test]
fn a_slot_that_has_moved_since_the_base_is_not_healed() {
    let store = Store::start();
    let mut server =
        with_files(Options { shards: 2, ..super::faults::options(&store, "s3://bucket/node", &[]) });
    server.restart();
    assert_eq!(pk(server.address(), "MOVESLOT 0-1023 1"), "OK");
    archived(&mut server.client());
    store.rule(
        |request| {
            if request.is("PUT", "/bases/") { Fault::Error(403, "AccessDenied") } else { Fault::Served }
        },
    );
    assert_eq!(pk(server.address(), "MOVESLOT 0-1023 0"), "OK");
    server.terminate();
    decay(&db(&server), 7);
    server.restart();
    stays_damaged(&server, "moved here after its last base");
}

#[test]
fn keys_that_were_given_up_do_not_come_back() {
    let place = temporary();
    let mut server = with_files(archiving(1, text(place.path())));
    server.restart();
    archived(&mut server.client());
    let base = server.client().info("archive_last_base");
    server.terminate();
    let with_archive = std::mem::replace(&mut server.options, Options::shards(1));
    // A key in another block than k7.
    let file = fs::read(&data_files(&server)[0]).unwrap();
    let offset = |key| {
        let value = value(key);
        file.windows(16).position(|found| *found == value[100..116])
    };
    let far = (0..1000)
        .find(|key| offset(*key).is_some_and(|at| offset(7).is_none_or(|of| at.abs_diff(of) > 30_000)));
    decay(&db(&server), far.unwrap());
    server.restart();
    salvage(&server);
    eventually("the store is in its place", || !db(&server).join("repaired").exists());
    server.terminate();
    decay(&db(&server), 7);
    server.restart();
    stays_damaged(&server, "no other copy");
    server.terminate();
    server.options = with_archive;
    server.restart();
    stays_damaged(&server, "keys were given up");

    let mut client = server.client();
    eventually("the base fails", || persistence(&mut client, "archive_last_error").contains("damaged"));
    assert_eq!((client.ask("SET later 1"), client.info("archive_last_base")), (Value::ok(), base));

    salvage(&server);
    server.terminate();
    server.restart();
    eventually("it may heal again", || !server.data_dir().join("archive/salvaged").exists());
    eventually("there is a new base", || server.client().info("archive_last_base") > base);
    archived(&mut server.client());
    let node = restored_with(place.path(), Options { shards: 0, ..Options::shards(1) });
    assert_eq!(node.server.client().ask("EXISTS k7 later").int(), Some(1));
}
