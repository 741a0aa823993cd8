//! Damaged data files: none gets into a backup or an archive unnoticed, and no good backup or base expires for a bad one.

use super::archive::{archived, archiving, now_ms};
use super::other_files::make_old;
use super::*;
use haypile_tests::damage::{await_no_compaction, flip_bit, noise, scrub, status};
use std::ops::Range;

pub fn value(key: u64) -> Vec<u8> {
    noise(key, 200)
}

pub fn set(server: &Server, keys: Range<u64>) {
    let commands = Vec::from_iter(keys.map(|key| args!["SET", format!("k{key}"), value(key)]));
    assert!(server.client().must_all(&commands).iter().all(|reply| *reply == Value::ok()));
}

/// A stopped node that has the keys below 1,000 in its files, and will start with these options.
pub fn with_files(options: Options) -> Server {
    let mut server = Server::start(Options::shards(options.shards));
    set(&server, 0..1000);
    server.terminate();
    server.options = options;
    server
}

/// Flips a bit of a key's value in the data files of a directory. Like a disk, it does not change their times.
pub fn decay(dir: &Path, key: u64) -> Vec<PathBuf> {
    let part = &value(key)[100..116];
    let flip = |path: PathBuf| {
        let at = fs::read(&path).ok()?.windows(part.len()).position(|found| found == part)?;
        let modified = path.metadata().unwrap().modified().unwrap();
        flip_bit(&path, at as u64);
        fs::File::open(&path).unwrap().set_modified(modified).unwrap();
        Some(path)
    };
    let files = fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
    let found = Vec::from_iter(files.filter(|path| text(path).ends_with(".sst")).filter_map(flip));
    assert!(!found.is_empty(), "no file in {dir:?} has k{key}");
    found
}

pub fn db(server: &Server) -> PathBuf {
    server.data_dir().join("shard-000/db")
}

pub fn salvage(server: &Server) {
    succeeds(&["salvage", "-p", &server.port().to_string(), "--yes"]);
}

pub fn wait_until_contained(server: &Server) {
    eventually("the file is replaced", || {
        let now = status(server);
        now["damaged_slots"] != 0 && now["unreplaced_files"] == 0
    });
}

/// A node reads small files when it starts, and would find the damage before the backup does. A compaction would take
/// the damage away with the file.
fn restart_and_settle(server: &mut Server) {
    server.restart();
    contents(server);
    scrub(server);
    await_no_compaction(server);
}

fn save_fails(server: &Server, why: &str) {
    refused(&["backup", "-p", &server.port().to_string()], why);
    assert_eq!(persistence(&mut server.client(), "rdb_last_bgsave_status"), "err");
}

#[test]
fn no_backup_is_made_of_damage_and_the_node_learns_of_it() {
    let mut server = with_files(Options::shards(1));
    restart_and_settle(&mut server);
    decay(&db(&server), 7);
    save_fails(&server, "damaged");
    wait_until_contained(&server);
    server.terminate();
    server.restart();
    save_fails(&server, "until they are healed or salvaged");
    assert_eq!(fs::read_dir(server.data_dir().join("dump")).into_iter().flatten().count(), 0);
    salvage(&server);
    eventually("it saves again", || server.client().ask("SAVE") == Value::ok());
    verify(&back_up(&server));
}

#[test]
fn a_file_that_was_written_to_is_verified_again() {
    let mut server = with_files(Options::shards(1));
    restart_and_settle(&mut server);
    back_up(&server);
    for file in decay(&db(&server), 7) {
        fs::File::open(file).unwrap().set_modified(std::time::SystemTime::now()).unwrap();
    }
    save_fails(&server, "damaged");
}

#[test]
fn the_last_good_backup_does_not_expire_when_a_verified_file_decays() {
    let mut server = Server::start(Options::shards(1).with(&["--dump-expire", "2"]));
    let good = back_up(&server);
    set(&server, 0..1000);
    server.terminate();
    restart_and_settle(&mut server);
    let sharing = back_up(&server);
    decay(&db(&server), 7);
    refused(&["backup", "verify", text(&sharing)], "checksum");
    make_old(&good);
    save_fails(&server, "damaged");
    verify(&good);
}

#[test]
fn the_last_backup_is_known_after_a_restart() {
    let mut server = Server::start(Options::shards(1));
    let (_, began_s, last, ended_s) = (back_up(&server), now_ms() / 1000, back_up(&server), now_ms() / 1000);
    server.terminate();
    eventually("it is later", || now_ms() / 1000 > ended_s);
    server.restart();
    eventually("it is found", || persistence(&mut server.client(), "last_backup") == text(&last));
    assert!((began_s..=ended_s).contains(&server.client().info("rdb_last_save_time")));
}

fn restart_for_base(server: &mut Server) {
    fs::write(server.data_dir().join("archive/base-wanted"), "").unwrap();
    server.restart();
}

#[test]
fn a_damaged_file_is_not_uploaded() {
    let dir = temporary();
    let place = dir.path().join("archive");
    // The archive cannot begin while a file is in its place.
    fs::write(&place, "").unwrap();
    let mut server = with_files(archiving(1, text(&place)));
    restart_and_settle(&mut server);
    back_up(&server);
    decay(&db(&server), 7);
    fs::remove_file(&place).unwrap();
    let mut client = server.client();
    eventually("the base fails", || {
        assert_eq!(client.info("archive_last_base"), 0);
        persistence(&mut client, "archive_last_error").contains("damaged")
    });
    wait_until_contained(&server);
    let rest = &value(7)[101..116];
    let mut uploaded = fs::read_dir(place.join("files")).into_iter().flatten();
    assert!(
        uploaded.all(|file| fs::read(file.unwrap().path())
            .unwrap()
            .windows(rest.len())
            .all(|found| found != rest))
    );
}

#[test]
fn a_file_that_has_decayed_in_the_archive_is_sent_again() {
    let place = temporary();
    let mut server = with_files(archiving(1, text(place.path())));
    server.restart();
    archived(&mut server.client());
    server.terminate();
    decay(&place.path().join("files"), 7);
    refused(&["backup", "verify", text(place.path())], "checksum");
    restart_for_base(&mut server);
    archived(&mut server.client());
    server.terminate();
    verify(place.path());
}

#[test]
fn no_base_expires_without_a_verified_one() {
    let place = temporary();
    let mut server = with_files(archiving(1, text(place.path())));
    server.restart();
    archived(&mut server.client());
    server.terminate();
    let bases = place.path().join("bases");
    let manifest =
        fs::read_dir(&bases).unwrap().map(|file| file.unwrap().path()).find(|path| path.is_file()).unwrap();
    let [oldest, old, left] =
        ["1400000000000.json", "1400000000001.json", "1400000000002/topology"].map(|name| bases.join(name));
    fs::create_dir(left.with_file_name("")).unwrap();
    for copy in [&oldest, &old, &left] {
        fs::copy(&manifest, copy).unwrap();
    }
    server.restart();
    eventually("it has cleaned up", || !left.exists());
    assert!(oldest.exists(), "an earlier version may have made the later ones of damaged files");
    server.terminate();
    restart_for_base(&mut server);
    eventually("it expires", || !oldest.exists());
    assert!(old.exists());
}
