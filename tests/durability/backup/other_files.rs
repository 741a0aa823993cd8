//! Other people's files where archives, backups and restores are: none is removed or overwritten, none passes for a part
//! of an archive, and haypile's own files still go when their time has come.

use super::archive::archiving;
use super::faults::{archived, ends, options, program, says};
use super::store::Store;
use super::*;
use haypile_tests::other_files::{CONTENT, OtherFiles, files_below};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::symlink;
use std::time::SystemTime;

const IN_ARCHIVE: [&str; 27] = [
    "photo.jpg",
    "until.json#old",
    "files#1",
    "files/photo.jpg",
    "files/photo.jpg#2",
    "files/000012.sst",
    "files/deadbeef-000012.sst",
    "files/deadbeef-000012.sst.bak",
    "files/2025/deadbeef-000012.sst",
    "bases/2025.json",
    "bases/2025/sales.csv",
    "bases/2025/0000000000001.json",
    "bases/2025/shard-000/db/CURRENT",
    "bases/1600000000000.json",
    "bases/9999999999999.json",
    "bases/1500000000000/sales.csv",
    "bases/1500000000000/shard-000/db/notes#1",
    "settings/1.json",
    "settings/1600000000000.json",
    "settings/app/1600000000000.json",
    "logs/app.log#1",
    "logs/000/0-1/2-3",
    "logs/000/2025-01/02-03",
    "logs/000/00000000000000000000-0123456789abcdef/notes",
    "logs/000/old/00000000000000000000-0123456789abcdef/0000000000-1600000000000",
    "claims/2025.pdf",
    "claims/0123456789012345678901234567890123456789",
];
/// What a base that has failed may leave. The sum is that of no bytes.
const LEFT: [&str; 2] = ["bases/0000000000001/shard-000/db/CURRENT", "files/00000000-000001.sst"];

/// Writes a key, and starts the node again so that it has a new file, and makes a base.
fn next_base(server: &mut Server) {
    assert_eq!(server.client().ask("SET key value"), Value::ok());
    server.terminate();
    fs::write(server.data_dir().join("archive/base-wanted"), "").expect("it is ours");
    server.restart();
    archived(server);
}

#[test]
fn an_archive_in_a_directory_leaves_other_files() {
    let (place, elsewhere) = (temporary(), temporary());
    let others = [
        OtherFiles::put(place.path(), &IN_ARCHIVE),
        OtherFiles::put(place.path(), &[OsStr::from_bytes(b"files/\xff\n")]),
        OtherFiles::put(elsewhere.path(), &["photo.jpg", "shard-000/db/CURRENT"]),
    ];
    let links = ["files/linked", "bases/2024", "files/circle"].map(|name| place.path().join(name));
    for (link, target) in links.iter().zip([elsewhere.path(), elsewhere.path(), place.path()]) {
        symlink(target, link).expect("it is ours");
    }
    let inner = place.path().join("files/node");
    let mut other_node = Server::start(archiving(1, text(&inner)));
    archived(&other_node);
    other_node.terminate();
    let of_other_node = files_below(&inner);

    let mut server = Server::start(archiving(1, text(place.path())));
    // A running node removes its own directories when they are empty, also between `mkdir` and the file.
    archived(&server);
    server.terminate();
    let in_data_dir =
        ["archive/2025/sales.csv", "archive/base/photo.jpg", "archive/upload-me", "archive/sending/a/b"];
    let in_data_dir = OtherFiles::put(&server.data_dir(), &in_data_dir);
    server.restart();
    archived(&server);
    let left = LEFT.map(|name| place.path().join(name));
    for file in &left {
        fs::create_dir_all(file.with_file_name("")).and_then(|()| fs::write(file, "")).expect("it is ours");
    }
    next_base(&mut server);
    eventually("its own remains are gone", || left.iter().all(|file| !file.exists()));
    server.terminate();
    others.iter().chain([&in_data_dir]).for_each(OtherFiles::assert_unchanged);
    assert!(links.iter().all(|link| link.is_symlink()));
    assert_eq!(files_below(&inner), of_other_node);
    verify(place.path());
}

#[test]
fn an_archive_in_a_bucket_leaves_other_objects_and_uploads() {
    for (archive, prefix) in [("s3://bucket", ""), ("s3://bucket/node/", "node/")] {
        let store = Store::start();
        let odd = ["files/", "files//twice", "files/../up", "files/bell&#x7;", "bases/1500000000000/"];
        let others: Vec<String> =
            IN_ARCHIVE.iter().chain(&odd).map(|name| format!("{prefix}{name}")).collect();
        others.iter().for_each(|key| store.put(key, CONTENT.as_bytes(), SystemTime::now()));
        store
            .content()
            .uploads
            .insert("film".into(), (format!("{prefix}files/film.mp4"), Default::default()));
        let mut server = Server::start(options(&store, archive, &[]));
        archived(&server);
        let left = LEFT.map(|name| format!("{prefix}{name}"));
        left.iter().for_each(|key| store.put(key, b"", SystemTime::now()));
        next_base(&mut server);
        eventually("its own remains are gone", || left.iter().all(|key| store.keys(key).is_empty()));
        server.terminate();
        ends(&mut program(&store, &["backup", "verify", archive]), true);
        let content = store.content();
        let is_kept =
            |key: &&String| content.objects.get(*key).is_some_and(|(bytes, _)| **bytes == CONTENT.as_bytes());
        assert_eq!(others.iter().find(|key| !is_kept(key)), None);
        assert!(content.uploads.contains_key("film"));
    }
}

#[test]
fn an_expired_base_goes_but_for_what_others_have_put_into_it() {
    let place = temporary();
    let mut server = Server::start(archiving(1, text(place.path())));
    archived(&server);
    next_base(&mut server);
    server.terminate();
    let (bases, settings) = (place.path().join("bases"), place.path().join("settings/1300000000000.json"));
    let manifests = files_below(&bases).into_iter().filter(|name| !name.contains('/'));
    let manifests: Vec<String> = manifests.collect();
    for (number, name) in manifests.iter().enumerate() {
        fs::rename(bases.join(name), bases.join(format!("140000000000{number}.json"))).expect("it is ours");
    }
    fs::create_dir_all(place.path().join("settings")).expect("it is ours");
    fs::write(&settings, r#"{"slots.toml":[]}"#).expect("it is ours");
    let oldest = bases.join(manifests[0].trim_end_matches(".json"));
    let others = OtherFiles::put(&oldest, &["notes", "shard-000/db/notes"]);
    server.restart();
    next_base(&mut server);
    eventually("the oldest is gone", || !settings.exists() && files_below(&oldest).len() <= 2);
    others.assert_unchanged();
    assert!(!bases.join("1400000000000.json").exists() && bases.join("1400000000001.json").exists());
}

#[test]
fn other_json_does_not_pass_for_settings() {
    let place = temporary();
    let mut server = Server::start(archiving(1, text(place.path())));
    archived(&server);
    let library = "#!lua name=l\nredis.register_function('f', function() return 1 end)";
    assert_eq!(server.client().must(&args!["FUNCTION", "LOAD", library]), Value::bulk("l"));
    archived(&server);
    let now_ms = super::archive::now_ms();
    let others = [(now_ms, "{}"), (now_ms + 1, r#"{"theme":"dark"}"#), (1_600_000_000_000, "{}")];
    let others = others.map(|(time_ms, json)| (place.path().join(format!("settings/{time_ms}.json")), json));
    others.iter().for_each(|(file, json)| fs::write(file, json).expect("it is ours"));
    archived(&server);
    assert_eq!(restored(place.path()).server.client().ask("FCALL f 0"), Value::Int(1));
    let left = place.path().join(LEFT[1]);
    fs::create_dir_all(left.with_file_name("")).and_then(|()| fs::write(&left, "")).expect("it is ours");
    next_base(&mut server);
    eventually("it has cleaned up", || !left.exists());
    assert!(others.iter().all(|(file, _)| file.exists()));
}

#[test]
fn an_archive_begins_nowhere_where_its_names_are_taken() {
    let place = temporary();
    let others = OtherFiles::put(place.path(), &["until.json"]);
    says(&Server::start(archiving(1, text(place.path()))), "has until.json");
    others.assert_unchanged();
    assert_eq!(files_below(place.path()), ["until.json"]);

    let place = temporary();
    let mut first = Server::start(archiving(1, text(place.path())));
    archived(&first);
    first.terminate();
    fs::remove_file(place.path().join("archive.json")).expect("it is ours");
    let before = files_below(place.path());
    says(&Server::start(archiving(1, text(place.path()))), "is not this node's archive");
    assert_eq!(files_below(place.path()), before);
    fs::remove_file(first.data_dir().join("archive/place")).expect("it is ours");
    first.restart();
    archived(&first);
}

#[test]
fn backups_that_are_kept_in_the_directory_of_the_archives_links_stay() {
    let place = temporary();
    let mut server = Server::start(archiving(1, text(place.path())));
    archived(&server);
    let move_there = |server: &Server| {
        let backup = back_up(server);
        let kept = server.data_dir().join("archive").join(backup.file_name().expect("it has a name"));
        fs::rename(backup, &kept).expect("it is ours");
        kept
    };
    let kept = move_there(&server);
    next_base(&mut server);
    verify(&kept);

    // As an earlier version leaves a base that it was sending when it was killed.
    server.kill9();
    fs::remove_dir_all(server.data_dir().join("archive/sending")).expect("it is ours");
    server.restart();
    eventually("it is gone", || !kept.exists());
}

pub fn make_old(backup: &Path) {
    let manifest = fs::File::options().append(true).open(backup.join("backup.toml")).expect("it has one");
    manifest.set_modified(SystemTime::now() - Duration::from_secs(3 * 24 * 3600)).expect("it is ours");
}

#[test]
fn only_the_files_of_a_nodes_own_backups_expire() {
    let dumps = temporary();
    let options = Options::shards(1).with(&["--dump-path", text(dumps.path())]);
    let (server, other_node) = (Server::start(options.clone()), Server::start(options));
    let [plain, added_to, interrupted, moved, unfinished] = [(); 5].map(|()| back_up(&server));
    let [of_other_node, unfinished_of_other_node] = [(); 2].map(|()| back_up(&other_node));
    verify(&plain);
    let names =
        ["20200101-000000.new/photo.jpg", "20200102-000000/backup.toml", "20200103-000000.new/shard-000/a"];
    let others = [
        OtherFiles::put(dumps.path(), &names),
        OtherFiles::put(&added_to, &["SHA256SUMS", "shard-000/db/999999.sst", "shard-000/log/notes"]),
    ];
    for backup in
        [&plain, &added_to, &interrupted, &moved, &of_other_node, &dumps.path().join("20200102-000000")]
    {
        make_old(backup);
    }
    let rename = |from: &Path, to: &Path| fs::rename(from, to).expect("it is ours");
    rename(&interrupted.join("backup.toml"), &interrupted.join("backup.toml.expired"));
    rename(&moved, &dumps.path().join("kept"));
    symlink("kept", &moved).expect("it is ours");
    // As earlier versions name them.
    let [own_new, other_new] =
        ["20200104-000000.new", "20200105-000000.new"].map(|name| dumps.path().join(name));
    rename(&unfinished, &own_new);
    rename(&unfinished_of_other_node, &other_new);

    assert_eq!(server.client().ask("CONFIG SET dump-expire 2"), Value::ok());
    back_up(&server);
    others.iter().for_each(OtherFiles::assert_unchanged);
    for backup in [&of_other_node, &other_new, &moved] {
        verify(backup);
    }
    assert_eq!([&plain, &interrupted, &own_new].map(|backup| backup.exists()), [false; 3]);
    assert_eq!(files_below(&added_to), ["SHA256SUMS", "shard-000/db/999999.sst", "shard-000/log/notes"]);
}

#[test]
fn a_start_and_a_backup_leave_other_files_in_the_data_directory() {
    let mut server = Server::start(Options::shards(1));
    let names = ["backup.new/photo.jpg", "unfinished-restore/notes", "reserve.new", "functions.dump.new"];
    let others = OtherFiles::put(&server.data_dir(), &names);
    server.terminate();
    server.restart();
    let library = "#!lua name=l\nredis.register_function('f', function() return 1 end)";
    assert_eq!(server.client().must(&args!["FUNCTION", "LOAD", library]), Value::bulk("l"));
    let said = server.client().ask("SAVE").said();
    assert!(said.contains("backup.new: a backup needs this name"), "{said}");
    others.assert_unchanged();
}

#[test]
fn a_restore_removes_nothing_but_what_a_restore_has_left() {
    let store = Store::start();
    let server = Server::start(options(&store, "s3://bucket", &[]));
    archived(&server);
    let backup = back_up(&server);
    for name in ["unfinished-restore/notes", "shard-notes", "shard-000/db/photo.jpg", "files/photo.jpg"] {
        let dir = temporary();
        fs::create_dir(dir.path().join("unfinished-restore")).expect("it is ours");
        let others = OtherFiles::put(dir.path(), &[name]);
        refused(&["restore", text(&backup), text(dir.path())], "it is not empty");
        others.assert_unchanged();
    }

    let dir = temporary();
    let (target, meanwhile) = (dir.path().to_owned(), std::sync::mpsc::channel());
    let (put, was_put) = meanwhile;
    store.rule(move |request| match request.method == "GET" && request.key.starts_with("logs/") {
        true => {
            put.send(OtherFiles::put(&target, &["restore.log"])).expect("the test waits");
            store::Fault::Error(403, "AccessDenied")
        }
        false => store::Fault::Served,
    });
    ends(&mut program(&store, &["restore", "s3://bucket", text(dir.path())]), false);
    was_put.try_recv().expect("it has asked for the log").assert_unchanged();

    store.mend();
    let within = temporary();
    // No process has so high an id.
    let others = OtherFiles::put(within.path(), &["haypile-verify-20251231/report.txt"]);
    ends(&mut program(&store, &["backup", "verify", "s3://bucket", "--within", text(within.path())]), true);
    others.assert_unchanged();
}
