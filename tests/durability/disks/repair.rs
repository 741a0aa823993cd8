//! The start after a disk has failed: keys that a replica still has and the node does not take back, transactions that
//! are torn, and backups and archives that lack what was acknowledged.

use super::backups::{await_archived, persistence};
use super::failure::await_failure;
use super::*;
use haypile_tests::disks::ext4;
use haypile_tests::nodes::{info_text, metrics};

fn forget(server: &mut Server, failed: &SmallDisk, left: &[SmallDisk]) {
    must(&[&"forget-disk", &server.data_dir(), &failed.data(), &"--yes"]);
    server.options = on(server.options.clone(), &left.iter().map(SmallDisk::data).collect::<Vec<_>>());
}

#[test]
fn a_disk_that_dies_while_the_node_is_down_is_taken_back_from_a_replica_that_has_restarted() {
    let (Some([failing]), Some(other)) = (ext4([200]), in_memory([200])) else { return };
    let mut server = filled(on(node(), &[failing.data(), other[0].data()]), 1000);
    let mut replica = Server::start(node().with(&["--replicaof", &format!("127.0.0.1 {}", server.port())]));
    assert_same(&replica, &server);
    server.terminate();
    replica.terminate();
    replica.restart();
    failing.fail();
    forget(&mut server, &failing, &other);
    server.restart();
    assert_same(&replica, &server);
    assert_filled(&replica, 1000);
}

/// A primary with three disks, of which the first is going to be lost: less than half of its slots.
fn with_replica(dirs: &[PathBuf; 3]) -> (Server, Server) {
    let server = filled(on(node(), dirs), 300);
    let replica = Server::start(node().with(&["--replicaof", &format!("127.0.0.1 {}", server.port())]));
    assert_same(&replica, &server);
    (server, replica)
}

fn restart_without_first(server: &mut Server, dirs: &[PathBuf; 3]) {
    fs::remove_dir_all(&dirs[0]).unwrap();
    must(&[&"forget-disk", &server.data_dir(), &dirs[0], &"--yes"]);
    server.options = on(server.options.clone(), &dirs[1..]);
    server.restart();
    eventually("it serves", || server.client().ask("DBSIZE").int().is_some());
}

fn assert_refused(replica: &Server, keys: usize) {
    let is_refused = || info_text(replica).contains("it has lost a disk, and only this replica");
    eventually("it has met its primary", || is_refused() || is_up(replica));
    assert!(is_refused() && info_text(replica).contains("REPLICAOF NO ONE"));
    assert_filled(replica, keys);
}

#[test]
fn a_replica_that_was_down_keeps_the_keys_of_a_lost_disk_and_can_give_them_back() {
    let (_top, dirs) = directories();
    let (mut server, mut replica) = with_replica(&dirs);
    replica.terminate();
    server.terminate();
    restart_without_first(&mut server, &dirs);
    assert!(server.client().ask("DBSIZE").int() < Some(300));
    // The lost slots get more records than they had, and the loss is remembered over a restart.
    fill(&mut server.client(), "later", 0..5000, 1, &[]);
    server.terminate();
    server.restart();
    replica.restart();
    assert_refused(&replica, 300);
    assert_eq!(replica.client().ask("REPLICAOF NO ONE"), Value::ok());
    replicate(&server, &replica);
    assert_same(&server, &replica);
    assert_filled(&server, 300);
    eventually("nothing is lost any more", || !server.data_dir().join("lost-slots").exists());
}

#[test]
fn a_replica_that_has_more_than_another_gave_back_drops_it_only_by_force() {
    let (_top, dirs) = directories();
    let (mut server, mut behind) = with_replica(&dirs);
    let mut ahead = Server::start(behind.options.clone());
    behind.kill9();
    fill(&mut server.client(), "k", 300..600, VALUE_BYTES, &[]);
    assert_same(&ahead, &server);
    ahead.terminate();
    server.kill9();
    // As if it had only been slow, and were still listed.
    let list = format!("format = 1\nboot = \"\"\nfollowers = [\"{}\"]\n", behind.address());
    fs::write(server.data_dir().join("followers"), list).unwrap();
    behind.restart();
    restart_without_first(&mut server, &dirs);
    assert_filled(&server, 300);
    assert_same(&behind, &server);
    ahead.restart();
    assert_refused(&ahead, 600);
    assert_eq!(ahead.client().ask(&format!("REPLICAOF 127.0.0.1 {} force", server.port())), Value::ok());
    assert_same(&ahead, &server);
    // From now on its own writes are rolled back like any.
    assert_eq!(ahead.client().ask("REPLICAOF NO ONE"), Value::ok());
    fill(&mut ahead.client(), "own", 0..300, 1, &[]);
    replicate(&ahead, &server);
    assert_same(&ahead, &server);
}

#[test]
#[ignore = "slow: make test-long"]
fn a_slow_copy_from_a_replica_is_awaited_also_over_a_crash_and_no_slot_moves_meanwhile() {
    const KEYS: usize = 6000;
    let (Some([failing]), Some(others)) = (ext4([200]), in_memory([200, 400])) else { return };
    let dirs = [failing.data(), others[0].data(), others[1].data()];
    let mut server = filled(on(node(), &dirs), KEYS);
    // Its log must not reach back to the beginning, or no copy is needed.
    let short_log = ["--binlog-retention-bytes", "0", "--binlog-segment-bytes", "1MiB"];
    let mut replica = Server::start(
        node().with(&short_log).with(&["--replicaof", &format!("127.0.0.1 {}", server.port())]),
    );
    assert_same(&replica, &server);
    replica.terminate();
    replica.restart();
    eventually("the link is up", || is_up(&replica));
    assert_eq!(replica.client().ask("CONFIG SET copy-bytes-per-second 400000"), Value::ok());
    failing.fail();
    await_failure(&server, &dirs[0]);
    server.terminate();
    forget(&mut server, &failing, &others);
    server.begin_restart();
    eventually("the copy has begun", || server.log_tail().contains("recovering them from a replica"));
    std::thread::sleep(std::time::Duration::from_secs(2));
    assert!(server.client().ask("GET k0").error_text().starts_with("LOADING"));
    server.kill9();
    server.restart();
    assert_filled(&server, KEYS);
    assert_eq!(replica.client().ask("CONFIG SET copy-bytes-per-second 0"), Value::ok());
    assert_same(&replica, &server);
}

#[test]
fn a_backup_after_a_disk_was_given_up_has_all_writes_and_the_old_archive_stays_closed() {
    let (Some([failing]), Some(other), (top, [archive])) = (ext4([200]), in_memory([200]), directories())
    else {
        return;
    };
    let options = node().with(&["--archive", &listed(&[&archive]), "--archive-seconds", "1"]);
    let mut server = filled(on(options, &[other[0].data(), failing.data()]), 100);
    eventually("there is a base", || persistence(&server, "archive_last_base") > 0);
    let writers = Writers::start(&[server.address(); 2], "w", true);
    writers.await_more(400);
    await_archived(&server);
    writers.stop();
    failing.fail();
    await_failure(&server, &failing.data());
    server.kill9();
    forget(&mut server, &failing, &other);
    server.restart();
    fill(&mut server.client(), "k", 0..100, VALUE_BYTES, &[]);
    let backup = must(&[&"backup", &"-p", &server.port().to_string()]);
    must(&[&"restore", &backup.lines().next().expect("its path"), &top.path().join("restored")]);
    let restored = Server::start_on(&top.path().join("restored"), node());
    assert_filled(&restored, 100);
    assert_eq!(restored.client().ask("DBSIZE"), server.client().ask("DBSIZE"));

    // The new logs grow beyond the archived ones.
    fill(&mut server.client(), "more", 0..100_000, 10, &[]);
    server.terminate();
    server.restart();
    eventually("the archive is refused", || server.client().info_text().contains("Choose another place"));
}

/// A metric of each shard, in the order of their numbers.
fn of_shards(page: &str, metric: &str) -> Vec<u64> {
    let sample = |line: &str| {
        let (shard, value) = line.strip_prefix(metric)?.split_once("shard=\"")?.1.split_once("\"} ")?;
        Some((shard.parse::<u16>().ok()?, value.parse().ok()?))
    };
    page.lines().filter_map(sample).collect::<std::collections::BTreeMap<_, _>>().into_values().collect()
}

/// The admin port has the metrics a moment after clients are served.
fn started(dirs: &[PathBuf]) -> Server {
    let server = Server::start(on(node().appendfsync("always"), dirs));
    eventually("there are metrics", || metrics(&server).contains("haypile_log_written_lsn"));
    server
}

fn key_of_shard(server: &Server, shard: usize) -> String {
    let written = || of_shards(&metrics(server), "haypile_log_written_lsn")[shard];
    let is_there = |key: &String| {
        let before = written();
        assert_eq!(server.client().ask(&format!("SET {key} old")), Value::ok());
        written() > before
    };
    (0..200).map(|number| format!("key{number}")).find(is_there).expect("each shard has slots")
}

#[test]
fn a_transaction_within_a_repaired_disk_is_whole_or_absent() {
    for (loses, expected) in [(0, "old"), (1, "new")] {
        let (top, dirs) = directories::<2>();
        let mut server = started(&dirs);
        // A later first flush could hold the record that the log is to lose. These keys are on all shards.
        fill(&mut server.client(), "k", 0..100, 1, &[]);
        server.client().wait_for_first_flush();
        let number = |name: String| name.strip_prefix("shard-")?.parse().ok();
        let shards: Vec<usize> = names(&dirs[0]).into_iter().filter_map(number).collect();
        let [one, two] = [0, 1].map(|at| key_of_shard(&server, shards[at]));
        let (log, saved) =
            (dirs[0].join(format!("shard-{:03}/log", shards[loses])), top.path().join("saved"));
        eventually("its spare segments are there", || {
            assert!(!saved.exists() || fs::remove_dir_all(&saved).is_ok());
            Command::new("cp").arg("-r").args([&log, &saved]).status().unwrap().success()
        });
        assert_eq!(server.client().ask(&format!("MSET {one} new {two} new")), Value::ok());
        server.kill9();
        fs::remove_dir_all(&log).unwrap();
        fs::rename(&saved, &log).unwrap();
        shards.iter().for_each(|shard| fs::write(dirs[1].join(format!("failed-shard-{shard}")), "").unwrap());
        server.restart();
        let values = server.client().ask(&format!("MGET {one} {two}"));
        assert_eq!(values, Value::Array(vec![Value::bulk(expected); 2]));
    }
}

#[test]
fn with_always_every_disk_has_synced_its_part_of_a_transaction_before_the_reply() {
    let (_top, dirs) = directories::<2>();
    let server = started(&dirs);
    let words: Vec<_> = (0..40).flat_map(|key| args![format!("k{key}"), noise(key, 2000)]).collect();
    let mut client = server.client();
    for _ in 0..200 {
        assert_eq!(client.must(&[args!["MSET"], words.clone()].concat()), Value::ok());
        let page = metrics(&server);
        let [written, durable] =
            ["written", "durable"].map(|how| of_shards(&page, &format!("haypile_log_{how}_lsn")));
        assert!(written.len() == 4 && written == durable, "{written:?} {durable:?}");
    }
}
