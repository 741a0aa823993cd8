//! Other people's files at and beside the paths that flags, parameters and subcommands name: none is removed or
//! overwritten.

use haypile_tests::harness::{Options, Server, Value, haypile_binary};
use haypile_tests::nodes::eventually;
use haypile_tests::other_files::{CONTENT, OtherFiles, files_below};
use haypile_tests::{args, repository};
use std::fs;
use std::os::unix::fs::{FileTypeExt, symlink};
use std::os::unix::net::{UnixDatagram, UnixListener};
use std::path::Path;
use std::process::{Command, Stdio};
use tempfile::TempDir;

fn temporary() -> TempDir {
    TempDir::new().expect("the temporary directory is writable")
}

fn at(dir: &TempDir, name: &str) -> String {
    dir.path().join(name).display().to_string()
}

fn succeeds(dir: &TempDir, line: &str) -> bool {
    let mut command = Command::new(haypile_binary());
    command.current_dir(dir.path()).args(line.split(' ')).output().expect("it runs").status.success()
}

#[test]
fn a_server_replaces_its_files_and_none_beside_them() {
    let dir = temporary();
    let others = OtherFiles::put(
        dir.path(),
        &["haypile.toml.new", "users.acl.new", "real.acl.new", "state.new", "pid"],
    );
    let written = [("haypile.toml", String::new()), ("real.acl", String::new()), ("log", CONTENT.to_owned())];
    written.iter().for_each(|(name, text)| fs::write(at(&dir, name), text).expect("it is ours"));
    symlink("real.acl", at(&dir, "users.acl")).expect("it is ours");
    let flags = [("config", "haypile.toml"), ("aclfile", "users.acl"), ("logfile", "log")];
    let flags = flags.map(|(flag, name)| format!("--{flag}={}", at(&dir, name)));
    let server = Server::start(Options::shards(1).with(&flags.each_ref().map(String::as_str)));
    for line in ["CONFIG SET timeout 900", "CONFIG REWRITE", "ACL SETUSER ann on", "ACL SAVE"] {
        assert_eq!(server.client().ask(line), Value::ok(), "{line}");
    }
    let mut capture = Command::new(haypile_binary());
    capture.args(["binlog", "--follow", &server.address().to_string(), "--state", &at(&dir, "state")]);
    let mut capture = capture.stdout(Stdio::null()).spawn().expect("it runs");
    eventually("it has a state", || {
        server.client().ask("INCR count");
        dir.path().join("state").exists()
    });
    capture.kill().and_then(|()| capture.wait()).expect("it is our child");
    assert!(!succeeds(&dir, &format!("binlog --follow {} --state pid", server.address())));
    others.assert_unchanged();
    let read = |name| fs::read_to_string(at(&dir, name)).expect("it is there");
    assert!(read("real.acl").contains("user ann") && dir.path().join("users.acl").is_symlink());
    assert!(read("haypile.toml").contains("900") && read("log").starts_with(CONTENT));
}

#[test]
fn a_socket_is_replaced_only_if_nobody_uses_it() {
    let dir = temporary();
    let others = OtherFiles::put(dir.path(), &["file"]);
    let _in_use = (UnixDatagram::bind(at(&dir, "datagrams")), UnixListener::bind(at(&dir, "stream")));
    let options = |name| Options::shards(1).with(&["--unixsocket", &at(&dir, name)]);
    for name in ["file", "stream", "datagrams"] {
        let said = Server::prepare(options(name)).refused_restart();
        assert!(said.contains(name), "{said}");
    }
    others.assert_unchanged();
    drop(UnixListener::bind(at(&dir, "left")).expect("it is ours"));
    Server::start(options("left"));
}

#[test]
fn a_registry_in_a_file_leaves_the_files_beside_it() {
    let dir = temporary();
    let names = ["shop.new", "shop.lock", "shop.values/prices.csv", "shop.values/2025/prices.csv"];
    let others = OtherFiles::put(dir.path(), &names);
    let options = Options::shards(1).with(&["--cluster", &format!("file://{}", at(&dir, "shop"))]);
    let nodes = [(); 3].map(|()| Server::start(options.clone()));
    eventually("it has a script of its own", || {
        nodes[0].client().must(&args!["SCRIPT", "LOAD", "return 1"]);
        files_below(&dir.path().join("shop.values")).iter().any(|name| name.len() == 32)
    });
    others.assert_unchanged();
}

#[test]
fn tools_replace_only_output_of_their_own_kind() {
    let (dir, server) = (temporary(), Server::start(Options::shards(1)));
    let others =
        OtherFiles::put(dir.path(), &["photo.jpg", "all.rdb.part", "all.rdb.new", "taken/haypile-top.1"]);
    let (export, bench) =
        (format!("export -p {}", server.port()), format!("bench -p {} -t get -n 100 -q", server.port()));
    let _socket = UnixListener::bind(at(&dir, "socket")).expect("it is ours");
    symlink("all.rdb", at(&dir, "link.rdb")).expect("it is ours");
    for line in [
        format!("{export} link.rdb"),
        format!("{export} all.rdb"),
        format!("{bench} --json run.json --hdr-log run.log"),
        "bench report run.json run.html".into(),
        "man pages".into(),
    ] {
        assert!(succeeds(&dir, &line) && succeeds(&dir, &line), "{line}");
    }
    for line in [
        format!("{export} photo.jpg"),
        format!("{export} socket"),
        format!("{bench} --json photo.jpg"),
        format!("{bench} --hdr-log photo.jpg"),
        "bench report run.json photo.jpg".into(),
        "man taken".into(),
    ] {
        assert!(!succeeds(&dir, &line), "{line}");
    }
    others.assert_unchanged();
    assert!(fs::metadata(at(&dir, "socket")).is_ok_and(|found| found.file_type().is_socket()));
    assert!(dir.path().join("link.rdb").is_symlink());
}

/// Runs the package's script as it runs after the answer that the data is to go.
fn purge(data_dir: &Path) {
    let script = fs::read_to_string(repository().join("tuning/debian/postrm")).expect("it is there");
    let deletion = script.split("\nif [ \"$1\" = purge").next().expect("it has a beginning");
    assert!(deletion.len() < script.len(), "nothing else of the script may run");
    let deletion = deletion.replace("/var/lib/haypile", &data_dir.display().to_string());
    let done = Command::new("sh").args(["-c", &format!("{deletion}\ndelete_data")]).status();
    assert!(done.expect("there is a shell").success());
}

#[test]
fn a_purge_deletes_the_data_and_no_other_file() {
    let archive = temporary();
    let others = ["archive/notes", "dump/20200101-000000/shard-000/db/photo.jpg", "shard-000/log/notes"];
    for names in [&[][..], &others] {
        let mut server =
            Server::start(Options::shards(2).with(&["--archive", &at(&archive, &names.len().to_string())]));
        eventually("there is a base", || server.client().info("archive_last_base") > 0);
        assert_eq!(server.client().ask("SAVE"), Value::ok());
        server.terminate();
        let shard = server.data_dir().join("shard-001");
        fs::create_dir(shard.join("set-aside-1")).expect("it is ours");
        for name in ["db", "log"] {
            fs::rename(shard.join(name), shard.join("set-aside-1").join(name)).expect("it is there");
        }
        let _others = OtherFiles::put(&server.data_dir(), names);
        // Other kinds of nodes have other files.
        let format =
            fs::read_to_string(repository().join("src/haypile/server/FORMAT.md")).expect("it is there");
        let table = format.split("\n## ").next().expect("it has a beginning").lines();
        let listed = table.filter_map(|line| line.strip_prefix("| `")?.split('`').next());
        let is_plain =
            |name: &&str| name.chars().all(|char| char.is_ascii_lowercase() || ".-".contains(char));
        for name in listed.filter(is_plain).filter(|name| *name != "backup.new") {
            fs::write(server.data_dir().join(name), "").expect("it is ours");
        }
        purge(&server.data_dir());
        match names {
            [] => assert!(!server.data_dir().exists(), "{:?}", files_below(&server.data_dir())),
            _ => assert_eq!(files_below(&server.data_dir()), names),
        }
    }
}
