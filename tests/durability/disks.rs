//! A node with several disks: data that is spread unevenly, writes that a move or a crash loses, and a disk that is taken
//! for empty.

mod backups;
mod failure;
mod other_files;
mod repair;

use haypile_tests::args;
use haypile_tests::disks::{
    SmallDisk, Writers, assert_kept, await_spread, disk_info, in_memory, listed, on, set_disks, unevenness,
};
use haypile_tests::filling::{MIB, each, fill, noise};
use haypile_tests::harness::{Options, Server, Value, haypile_binary};
use haypile_tests::nodes::{assert_same, eventually, is_up, replicate};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;
use tempfile::TempDir;

const VALUE_BYTES: usize = 2000;

/// Two cores, and as many shards as the node chooses or has.
fn node() -> Options {
    Options { shards: 0, ..Options::shards(2) }
}

/// Empty directories in one file system.
fn directories<const N: usize>() -> (TempDir, [PathBuf; N]) {
    let top = TempDir::with_prefix("haypile-disks-").expect("the temporary directory is writable");
    let dirs = std::array::from_fn(|at| top.path().join(format!("disk{at}")));
    dirs.iter().for_each(|dir| fs::create_dir(dir).expect("it is ours"));
    (top, dirs)
}

/// What the program prints, and whether it succeeds.
fn tool(words: &[&dyn AsRef<std::ffi::OsStr>]) -> (String, bool) {
    let output = Command::new(haypile_binary())
        .args(words.iter().map(|word| word.as_ref()))
        .output()
        .expect("it runs");
    (String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(), output.status.success())
}

fn must(words: &[&dyn AsRef<std::ffi::OsStr>]) -> String {
    let (said, has_succeeded) = tool(words);
    assert!(has_succeeded, "{said}");
    said
}

fn names(dir: &Path) -> Vec<String> {
    let name = |entry: std::io::Result<fs::DirEntry>| {
        entry.expect("it can be read").file_name().display().to_string()
    };
    let mut names: Vec<String> = fs::read_dir(dir).expect("it is there").map(name).collect();
    names.sort();
    names
}

fn filled(options: Options, keys: usize) -> Server {
    let server = Server::start(options);
    fill(&mut server.client(), "k", 0..keys, VALUE_BYTES, &[]);
    server
}

fn assert_filled(server: &Server, keys: usize) {
    let values = each(&mut server.client(), 0..keys, |number| args!["GET", format!("k{number}")]);
    let wrong = (0..keys).find(|number| values[*number].bytes() != Some(noise(*number, VALUE_BYTES)));
    assert_eq!(wrong.map(|number| (number, &values[number])), None);
}

/// Restarts the node, which puts all data into files, and compares these with the sizes of the disks.
fn assert_files_are_spread(server: &mut Server) {
    server.terminate();
    server.restart();
    eventually("the files are spread within 15 %", || {
        let disks = disk_info(server).0;
        disks.values().all(|disk| disk.number("file_bytes") > 0) && unevenness(&disks, "file_bytes") <= 0.15
    });
    let disks = disk_info(server).0;
    let mib = |field| disks.values().map(|disk| disk.number(field) / MIB).collect::<Vec<_>>();
    let percent = 100.0 * unevenness(&disks, "file_bytes");
    println!(
        "disks of {:?} MiB have {:?} MiB of files: within {percent:.1} %",
        mib("size_bytes"),
        mib("file_bytes")
    );
}

/// Kills the node once while a shard moves, and once while slots move. Then `kills` more times, at any moment.
fn add_one_and_empty_another(mib: [u32; 4], keys: usize, kills: u64) {
    let Some(disks) = in_memory(mib) else { return };
    let dirs = disks.each_ref().map(SmallDisk::data);
    let mut server = filled(on(node(), &dirs[..3]), keys);
    assert_files_are_spread(&mut server);
    let writers = Writers::start(&[server.address(); 2], "w", true);
    writers.await_more(200);
    // Until the first kill. At full speed, all shards could move between two looks at INFO.
    assert_eq!(server.client().ask("CONFIG SET copy-bytes-per-second 400000"), Value::ok());
    let began = Instant::now();
    set_disks(&mut server, &dirs[1..]);
    for moving in ["moving shard", "slots to"] {
        let mut client = server.client();
        while !client.ask("INFO disks").said().contains(moving) {
            assert!(began.elapsed().as_secs() < 90, "never {moving}");
        }
        server.kill9();
        server.restart();
        for kill in 0..kills {
            std::thread::sleep(std::time::Duration::from_millis(10 + kill * 37 % 200));
            server.kill9();
            server.restart();
        }
    }
    await_spread(&server, &dirs[1..]);
    let seconds = began.elapsed().as_secs_f64();
    writers.await_more(200);
    let written = writers.stop();
    eventually("the first disk is empty", || names(&dirs[0]).is_empty());
    assert_filled(&server, keys);
    let acknowledged = assert_kept(&server, &written);
    println!("{seconds:.1} s with {} kills: all {acknowledged} acknowledged writes are there", 2 + 2 * kills);
    server.kill9();
    assert!(must(&[&"check", &server.data_dir()]).contains(&format!("disk {}: shards [", dirs[3].display())));
    server.restart();
    assert_filled(&server, keys);
    assert_kept(&server, &written);
    assert_files_are_spread(&mut server);
}

#[test]
fn data_is_spread_by_size_and_a_disk_is_added_and_another_emptied_despite_crashes() {
    add_one_and_empty_another([200, 300, 400, 500], 15_000, 0);
}

#[test]
#[ignore = "long"]
fn more_data_moves_between_disks_despite_many_crashes() {
    add_one_and_empty_another([400, 600, 800, 1000], 150_000, 8);
}

#[test]
fn a_node_with_one_directory_has_no_files_of_disks_until_it_gets_another_and_its_replica_notices_nothing() {
    let (_top, dirs) = directories::<2>();
    let (mut server, replica) = (filled(Options::shards(3), 3000), Server::start(Options::shards(2)));
    let data_dir = server.data_dir();
    set_disks(&mut server, &[&data_dir]);
    server.terminate();
    server.restart();
    assert!(!server.client().info_text().contains("# Disks"));
    assert!(fs::read_to_string(data_dir.join("haypile.id")).expect("it is there").contains("format = 1"));
    assert!(
        !names(&data_dir)
            .iter()
            .any(|name| name.contains("disk") || name == "probe" || name == "placement.toml")
    );

    replicate(&replica, &server);
    assert_same(&replica, &server);
    let (writers, full_syncs) =
        (Writers::start(&[server.address(); 2], "w", true), server.client().info("sync_full"));
    writers.await_more(100);
    set_disks(&mut server, &dirs[..1]);
    await_spread(&server, &dirs[..1]);
    assert!(!names(&data_dir).iter().any(|name| name.starts_with("shard-")));
    writers.await_more(100);
    assert!(is_up(&replica) && server.client().info("sync_full") == full_syncs);
    let all = [data_dir, dirs[0].clone(), dirs[1].clone()];
    set_disks(&mut server, &all);
    await_spread(&server, &all);
    let written = writers.stop();
    assert!(written.iter().all(|write| write.is_acknowledged));
    assert_same(&replica, &server);
    // Without the parameter it keeps its disks.
    server.options = Options::shards(3);
    server.kill9();
    server.restart();
    await_spread(&server, &all);
    assert_filled(&server, 3000);
    assert_kept(&server, &written);
}

#[test]
fn directories_that_cannot_be_disks_are_refused_with_the_cause() {
    let (top, [one, two, three, used]) = directories();
    let (link, inner, missing) = (top.path().join("link"), one.join("inner"), top.path().join("missing"));
    std::os::unix::fs::symlink(&one, &link).expect("it is ours");
    fs::write(used.join("letter.txt"), "").expect("it is ours");
    let (running, mut new) = (Server::start(Options::shards(2)), Server::prepare(Options::shards(2)));
    for (dirs, why) in [
        (vec![&one, &one], "are the same directory"),
        (vec![&one, &link], "are the same directory"),
        (vec![&inner, &one], "inner is inside"),
        (vec![&link, &inner], "inner is inside"),
        (vec![&one, &missing], "missing: No such file"),
        (vec![&one, &used], "is not empty, it holds letter.txt"),
        (vec![&one, &two, &three], "start with --shards 3"),
        (vec![&"relative".into()], "must begin with / or ."),
    ] {
        let said = running.client().must(&args!["CONFIG", "SET", "data-dirs", listed(&dirs)]).error_text();
        assert!(said.contains(why), "{dirs:?}: {said}");
        new.options = on(Options::shards(2), &dirs);
        let said = new.refused_restart();
        assert!(said.contains(why), "{dirs:?}: {said}");
    }
    assert!(names(&one).is_empty() && !new.data_dir().join("haypile.id").exists());
}

#[test]
fn a_disk_that_is_missing_empty_swapped_or_foreign_is_named_at_the_start() {
    let (top, [one, two, other_one, other_two]) = directories();
    let mut server = filled(on(node(), &[&one, &two]), 500);
    Server::start(on(node(), &[&other_one, &other_two])).terminate();
    server.terminate();
    let (aside, rename) =
        (top.path().join("aside"), |from: &Path, to: &Path| fs::rename(from, to).expect("it is ours"));
    let mut refused = |disk: &Path, why: &str| {
        for said in [server.refused_restart(), tool(&[&"check", &server.data_dir()]).0] {
            assert!(
                said.contains(&format!("the disk {} with", disk.display())) && said.contains(why),
                "{said}"
            );
        }
    };
    rename(&two, &aside);
    refused(&two, "it is missing");
    fs::create_dir(&two).expect("it is ours");
    refused(&two, "it is empty or not mounted");
    assert!(names(&two).is_empty());
    rename(&other_two, &two);
    refused(&two, "a disk of another node");
    rename(&two, &other_two);
    rename(&one, &two);
    rename(&aside, &one);
    refused(&one, "it is swapped");
    rename(&one, &aside);
    rename(&two, &one);

    server.options = on(node(), &[&one, &aside, &other_one]);
    assert!(server.refused_restart().contains("is a disk of another node"));
    // A disk is found at its new place, but not without its shards.
    server.options = on(node(), &[&one, &aside]);
    let shard = aside.join(names(&aside).pop().expect("it has shards"));
    rename(&shard, &two);
    assert!(server.refused_restart().contains(&format!("{} is missing or empty", shard.display())));
    rename(&two, &shard);
    server.restart();
    assert_filled(&server, 500);
}

#[test]
fn a_disk_without_space_is_not_filled_by_a_move() {
    let Some(disks) = in_memory([200, 16]) else { return };
    let dirs = disks.each_ref().map(SmallDisk::data);
    let mut server = filled(on(Options::shards(1), &dirs[..1]), 10_000);
    set_disks(&mut server, &dirs[1..]);
    eventually("it says why it waits", || disk_info(&server).1.contains("has no space for"));
    assert_eq!(server.client().ask("SET a 1"), Value::ok());
    set_disks(&mut server, &dirs[..1]);
    await_spread(&server, &dirs[..1]);
    assert_filled(&server, 10_000);
}

#[test]
#[ignore = "slow: make test-long"]
fn a_cache_near_its_bound_evicts_nothing_for_a_move() {
    let Some(disks) = in_memory([300, 200]) else { return };
    let dirs = disks.each_ref().map(SmallDisk::data);
    let options =
        Options::shards(2).with(&["--max-disk-bytes", "128MiB", "--maxmemory-policy", "allkeys-lru"]);
    let mut server = Server::start(options);
    let (mut client, mut keys) = (server.client(), 0);
    eventually("it measures its data", || client.info_text().contains("max_data_bytes"));
    // Within two hundredths of what the data may take, which is less than one move.
    for _ in 0..3 {
        let left = client.info("max_data_bytes") * 99 / 100 - client.info("used_data_bytes");
        let more = left as usize / (VALUE_BYTES + 200);
        fill(&mut client, "k", keys..keys + more, VALUE_BYTES, &[]);
        keys += more;
        server.terminate();
        server.restart();
        client = server.client();
        eventually("it measures its data", || client.info_text().contains("max_data_bytes"));
    }
    assert!(client.info("used_data_bytes") > client.info("max_data_bytes") * 98 / 100);
    set_disks(&mut server, &dirs);
    await_spread(&server, &dirs);
    assert_eq!(client.info("evicted_keys"), 0);
    assert_filled(&server, keys);
}

#[test]
fn the_log_that_a_shard_keeps_follows_its_own_disk() {
    let Some(disks) = in_memory([100, 100]) else { return };
    let dirs = disks.each_ref().map(SmallDisk::data);
    let mut server = Server::start(Options::shards(2));
    set_disks(&mut server, &dirs);
    await_spread(&server, &dirs);
    let mut client = server.client();
    (0..10).for_each(|_| fill(&mut client, "k", 0..400, 20_000, &[]));
    server.terminate();
    server.restart();
    // An eighth of the disk, and the segments in use. On the large disk it would be 32 MiB.
    eventually("old log is removed", || {
        disk_info(&server).0.values().all(|disk| disk.number("log_bytes") < 30 * MIB)
    });
}
