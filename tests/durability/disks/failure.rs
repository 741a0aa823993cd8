//! One disk of a node fails: commands that hang, answers that leave its keys out, and writes on the other disks that are
//! lost with it.

use super::*;
use haypile_tests::disks::{DISK_FAILED, Written, ext4, read_back};
use haypile_tests::harness::Client;
use haypile_tests::nodes::{admin_page, metrics};
use std::time::Duration;

pub(super) fn await_failure(server: &Server, disk: &Path) {
    eventually("the disk has failed", || disk_info(server).0[disk].0["state"] == "failed");
}

/// Of the keys that `filled` has set, those that the node serves and those that it refuses.
fn served_and_refused(server: &Server, keys: usize) -> (Vec<String>, Vec<String>) {
    let values = each(&mut server.client(), 0..keys, |number| args!["GET", format!("k{number}")]);
    let is_served = |number: &usize| {
        let is_served = values[*number].bytes() == Some(noise(*number, VALUE_BYTES));
        assert!(is_served || values[*number].error_text() == DISK_FAILED, "{:?}", values[*number]);
        is_served
    };
    let (served, refused): (Vec<_>, Vec<_>) = (0..keys).partition(is_served);
    let named = |numbers: Vec<usize>| numbers.iter().map(|number| format!("k{number}")).collect();
    (named(served), named(refused))
}

/// Returns how many keys of acknowledged writes are served. None of them may be missing.
fn assert_served_are_kept(server: &Server, written: &[Written]) -> usize {
    let replies = written.iter().zip(read_back(server, written)).filter(|(write, _)| write.is_acknowledged);
    let replies = replies.flat_map(|(write, replies)| replies.into_iter().map(move |reply| (write, reply)));
    let served = replies.filter(|(_, reply)| reply.error_text() != DISK_FAILED);
    served.inspect(|(write, reply)| assert_eq!(reply.bytes(), Some(write.value), "{:?}", write.keys)).count()
}

/// The last reply to commands that are separated by semicolons.
fn last_reply(client: &mut Client, commands: &str) -> Value {
    commands
        .split("; ")
        .map(|command| client.ask(command))
        .reduce(|_, last| last)
        .expect("there is a command")
}

fn assert_all_are_answered(server: &Server, good: &[String], bad: &str) {
    let (mut client, one, all) = (server.client(), &good[0], good[..20].join(" "));
    client.set_timeout(Duration::from_secs(20));
    for commands in [
        format!("SET {bad} 1"),
        format!("MGET {one} {bad}"),
        format!("MSET {one} changed {bad} changed"),
        format!("MULTI; SET {one} changed; SET {bad} changed; EXEC"),
        format!("EVAL return(redis.call('DEL',KEYS[1],KEYS[2])) 2 {one} {bad}"),
        format!("BLPOP {bad} 0"),
        "DBSIZE".into(),
        "KEYS *".into(),
        "SCAN 0 COUNT 1000000".into(),
        "FLUSHALL".into(),
        "FLUSHDB".into(),
        "SAVE".into(),
    ] {
        let mut reply = last_reply(&mut client, &commands);
        while let [cursor, _] = reply.items() {
            assert_ne!(cursor.said(), "0", "a scan must not end without the keys of that disk");
            reply = client.ask(&format!("SCAN {} COUNT 1000000", cursor.said()));
        }
        assert!(reply.error_text().contains("a disk has failed"), "{commands}: {reply:?}");
    }
    for commands in [
        "INFO everything".into(),
        "EVAL return(1) 0".into(),
        "MULTI; PING; EXEC".into(),
        format!("MULTI; PERSIST {one}; TOUCH {all}; EXEC"),
        format!("MGET {all}"),
    ] {
        assert_eq!(last_reply(&mut client, &commands).error_text(), "", "{commands}");
    }
    for wait in ["WAIT 1 100", "WAITAOF 1 0 0"] {
        let reply = last_reply(&mut client, &format!("EXPIRE {one} 9999; {wait}"));
        assert!(["", DISK_FAILED].contains(&&*reply.error_text()), "{wait}: {reply:?}");
    }
    let (said, has_succeeded) = tool(&[&"backup", &"-p", &server.port().to_string()]);
    assert!(!has_succeeded && said.contains("a disk has failed"), "{said}");
}

#[test]
fn a_node_serves_the_other_slots_and_has_all_again_when_the_disk_is_repaired() {
    let (Some([failing]), Some(others)) = (ext4([200]), in_memory([200, 200])) else { return };
    let dirs = [failing.data(), others[0].data(), others[1].data()];
    let mut server = filled(on(node().appendfsync("always"), &dirs), 1000);
    let writers = Writers::start(&[server.address(); 4], "w", true);
    writers.await_more(200);
    failing.fail();
    await_failure(&server, &dirs[0]);
    writers.await_more(200);
    let written = writers.stop();
    let (good, bad) = served_and_refused(&server, 1000);
    assert!((200..450).contains(&bad.len()), "{} keys are refused", bad.len());
    assert_all_are_answered(&server, &good, &bad[0]);
    assert_eq!(served_and_refused(&server, 1000).0, good, "no refused command has changed a key");
    assert_served_are_kept(&server, &written);
    assert!(server.client().ask("INFO disks").said().contains("disks_failed:1"));
    server.client().send(&args!["SHUTDOWN"]).expect("it is connected");
    assert!(server.wait_for_end().success());
    assert!(server.refused_restart().contains(&dirs[0].display().to_string()));

    failing.repair();
    must(&[&"check", &server.data_dir()]);
    for _ in 0..2 {
        server.restart();
        assert_filled(&server, 1000);
        let acknowledged: Vec<Written> =
            written.iter().filter(|write| write.is_acknowledged).cloned().collect();
        assert_kept(&server, &acknowledged);
        server.kill9();
    }
}

#[test]
fn a_node_starts_without_a_disk_only_when_that_is_given_up() {
    let (Some([failing]), Some([other, new])) = (ext4([200]), in_memory([200, 200])) else { return };
    let mut server = filled(on(node(), &[other.data(), failing.data()]), 1000);
    let writers = Writers::start(&[server.address(); 4], "w", true);
    writers.await_more(200);
    let data_dir = server.data_dir();
    let forget = |disk: &SmallDisk| tool(&[&"forget-disk", &data_dir, &disk.data(), &"--yes"]);
    failing.fail();
    await_failure(&server, &failing.data());
    writers.await_more(200);
    let mut written = writers.stop();
    assert!(assert_served_are_kept(&server, &written) > 200);
    // Only the keys on the disk that works must stay.
    for (replies, write) in read_back(&server, &written).into_iter().zip(&mut written) {
        let mut replies = replies.iter();
        write.keys.retain(|_| replies.next().is_some_and(|reply| reply.error_text().is_empty()));
    }
    let good = served_and_refused(&server, 1000).0;
    assert!(forget(&failing).0.contains("another server uses"));
    server.kill9();
    assert!(forget(&other).0.contains("works: take it out of data_dirs"));
    assert!(forget(&new).0.contains("is none of its disks"));
    assert!(forget(&failing).1);
    assert!(must(&[&"check", &data_dir]).contains("would begin it empty"));
    failing.repair();
    assert!(server.refused_restart().contains("was given up"));
    let dirs = [other.data(), new.data()];
    server.options = on(node(), &dirs);
    for _ in 0..2 {
        server.restart();
        await_spread(&server, &dirs);
        assert_kept(&server, &written);
        assert_eq!(server.client().ask("KEYS k*").items().len(), good.len());
        server.kill9();
    }
    server.restart();
    fill(&mut server.client(), "k", 0..1000, VALUE_BYTES, &[]);
    server.kill9();
    server.restart();
    assert_filled(&server, 1000);
}

#[test]
fn a_replica_keeps_the_keys_of_its_primarys_failed_disk_and_gives_them_back() {
    let (Some([failing]), Some([other])) = (ext4([200]), in_memory([200])) else { return };
    let (mut server, replica) =
        (filled(on(node(), &[failing.data(), other.data()]), 1000), Server::start(node()));
    replicate(&replica, &server);
    assert_same(&replica, &server);
    // Nothing is written, so only the probe can find it.
    failing.fail();
    await_failure(&server, &failing.data());
    eventually("the link is down", || !is_up(&replica));
    assert_filled(&replica, 1000);
    server.terminate();
    must(&[&"forget-disk", &server.data_dir(), &failing.data(), &"--yes"]);
    server.options = on(node(), &[other.data()]);
    server.restart();
    assert_same(&replica, &server);
    assert_filled(&replica, 1000);
}

#[test]
fn a_cache_goes_on_evicting_without_a_disk_that_failed_before_it_had_a_bound() {
    let (Some([failing]), Some([other])) = (ext4([300]), in_memory([300])) else { return };
    let server = Server::start(on(Options::shards(2), &[failing.data(), other.data()]));
    failing.fail();
    await_failure(&server, &failing.data());
    let mut client = server.client();
    assert_eq!(client.ask("CONFIG SET max-disk-bytes 128MiB maxmemory-policy allkeys-lru"), Value::ok());
    let replies =
        each(&mut client, 0..10_000, |number| args!["SET", format!("k{number}"), noise(number, 20_000)]);
    assert!(replies.iter().all(|reply| ["", DISK_FAILED].contains(&&*reply.error_text())));
    eventually("keys are evicted", || client.info("evicted_keys") > 0);
}

#[test]
fn the_metrics_the_console_and_tune_know_each_disk() {
    let (Some([failing]), Some([other])) = (ext4([200]), in_memory([200])) else { return };
    let dirs = [failing.data(), other.data()];
    let server = filled(on(node(), &dirs), 1000);
    let [first, second] = dirs.each_ref().map(|dir| dir.display().to_string());
    let tuned = tool(&[&"tune", &"--data-dir", &server.data_dir()]).0;
    let of_disk =
        |dir: &str| tuned.split_once(&format!("The disk of {dir}:\n")).unwrap().1.lines().next().unwrap();
    assert!(of_disk(&first).contains("ext4") && of_disk(&second).starts_with("WRONG"), "{tuned}");
    assert!(tool(&[&"tune", &"--data-dirs", &second]).0.contains("tmpfs at"));

    failing.fail();
    await_failure(&server, &dirs[0]);
    let page = metrics(&server);
    for line in [
        format!("haypile_disk_failed{{path=\"{first}\"}} 1\n"),
        format!("haypile_disk_failed{{path=\"{second}\"}} 0\n"),
        format!("haypile_disk_size_bytes{{path=\"{second}\"}} {}\n", 200 * MIB),
    ] {
        assert!(page.contains(&line), "{line}");
    }
    let now = admin_page(&server, "/api/now");
    let now: serde_json::Value = serde_json::from_str(now.split_once("\r\n\r\n").unwrap().1).unwrap();
    assert_eq!(now["health"]["state"], "bad");
    assert!(now["health"]["sentence"].as_str().unwrap().starts_with(&format!("The disk {first} has failed")));
    let disks = now["node"]["disks"].as_array().unwrap();
    assert_eq!([&disks[0]["state"], &disks[1]["state"], &disks[1]["path"]], ["failed", "ok", &second]);
    assert!(disks[1]["log_bytes"].as_u64() > Some(0));
}

#[test]
fn a_disk_that_hangs_fails_after_its_timeout_unless_the_process_was_suspended() {
    // No other test can make these slow.
    let Some(disks) = in_memory([100, 100]) else { return };
    let dirs = disks.each_ref().map(SmallDisk::data);
    let mut server = Server::start(on(node(), &dirs).with(&["--disk-timeout", "4"]));
    each(&mut server.client(), 0..100, |at| args!["SET", format!("k{at}"), noise(at, VALUE_BYTES)]);
    // Opening a pipe without a reader never ends.
    assert!(Command::new("mkfifo").arg(dirs[0].join("pipe")).status().expect("it is installed").success());
    let began = Instant::now();
    fs::rename(dirs[0].join("pipe"), dirs[0].join("probe")).expect("it is ours");
    std::thread::sleep(Duration::from_millis(1500));
    server.signal("STOP");
    let was_early = began.elapsed() < Duration::from_secs(3);
    std::thread::sleep(Duration::from_secs(5));
    let resumed = Instant::now();
    server.signal("CONT");
    await_failure(&server, &dirs[0]);
    assert!(!was_early || resumed.elapsed() >= Duration::from_secs(1), "the pause has counted");
    let (good, bad) = served_and_refused(&server, 100);
    assert_all_are_answered(&server, &good, &bad[0]);
    assert!(server.log_tail().contains("a write to it has not ended"), "{}", server.log_tail());
    server.terminate();
}
