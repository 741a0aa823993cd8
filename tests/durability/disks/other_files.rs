//! Other people's files on a node's disks: moves, starts and emptying a disk remove only what the node has written.

use super::*;
use haypile_tests::other_files::{OtherFiles, files_below};

#[test]
fn other_files_stay_on_a_disk_that_is_emptied() {
    let ((_top, dirs), archive) = (directories::<2>(), TempDir::new().expect("there is room"));
    let options = on(node(), &dirs).with(&["--archive", &archive.path().display().to_string()]);
    let mut server = filled(options, 200);
    let shard = names(&dirs[1]).into_iter().find(|name| name.starts_with("shard-")).expect("it has one");
    let mut put =
        ["shard-notes.txt", "shard-000.bak/db/CURRENT", "shard-900/db/CURRENT", "archive/shard-list"]
            .map(str::to_owned)
            .to_vec();
    put.extend(["archive/2025/sales.csv", "backup.new/photo.jpg"].map(str::to_owned));
    put.extend(["notes", "db/notes", "log/notes"].map(|name| format!("{shard}/{name}")));
    put.sort();
    // While the archive makes its first base, `backup.new` may vanish between its creation and the file's.
    server.terminate();
    let others = OtherFiles::put(&dirs[1], &put);
    server.restart();
    others.assert_unchanged();
    set_disks(&mut server, &dirs[..1]);
    eventually("the disk can be taken away", || !dirs[1].join("haypile.disk").exists());
    others.assert_unchanged();
    assert_eq!(files_below(&dirs[1]), put);
    assert_eq!(server.client().ask("DBSIZE"), Value::Int(200));
}

#[test]
fn a_file_with_the_name_of_the_probe_makes_a_disk_not_empty() {
    let (_top, dirs) = directories::<2>();
    let others = OtherFiles::put(&dirs[1], &["probe"]);
    let server = Server::start(Options::shards(2));
    let said = server.client().must(&args!["CONFIG", "SET", "data-dirs", listed(&dirs)]).said();
    assert!(said.contains("is not empty, it holds probe"), "{said}");
    others.assert_unchanged();
}
