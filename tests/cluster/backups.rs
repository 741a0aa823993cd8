//! Backups of a whole cluster, and restores into others.
//!
//! The faults looked for: keys, settings or users that do not come back; old elements that show through in a restored
//! slot; a backup that stores everything again, or builds on what is lost; a restore that serves a part; files of others
//! that are removed.

pub(super) mod archive;
mod money;
mod tables;

use haypile_tests::args;
use haypile_tests::clock::Clock;
use haypile_tests::filling::noise;
use haypile_tests::harness::{Client, Options, Server, Value, haypile_binary};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::{eventually, metrics};
use haypile_tests::old::succeeds;
use haypile_tests::other_files::{OtherFiles, files_below};
use haypile_tests::preload::{SLOW_MAP_FILE, preload};
use haypile_tests::redis_data::today::{self, Detail, assert_same, describe, run_known};
use haypile_tests::redis_data::{run_all, values, words, write};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use tempfile::TempDir;

/// What the program prints, and whether it succeeds.
fn haypile(arguments: &str) -> (String, bool) {
    let output = Command::new(haypile_binary()).args(arguments.split(' ')).output().unwrap();
    (String::from_utf8([output.stdout, output.stderr].concat()).unwrap(), output.status.success())
}

#[track_caller]
fn refused((said, has_succeeded): (String, bool), why: &str) -> String {
    assert!(!has_succeeded && said.contains(why), "{said}");
    said
}

fn location() -> (TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().display().to_string();
    (dir, path)
}

/// Returns its moment.
fn backup(cluster: &Cluster, arguments: &str) -> String {
    let said = cluster.must(&format!("backup {arguments}"));
    said.split(' ').nth(2).unwrap().to_owned()
}

/// Oldest first, with their sizes.
fn pieces(dir: &Path) -> Vec<(PathBuf, u64)> {
    let names =
        files_below(dir).into_iter().filter(|name| name.starts_with("pieces/0") && name.ends_with(".piece"));
    let sizes =
        names.map(|name| dir.join(name)).filter_map(|path| Some((path.clone(), path.metadata().ok()?.len())));
    sizes.collect::<BTreeMap<_, _>>().into_iter().collect()
}

fn stored_bytes(dir: &Path) -> u64 {
    pieces(dir).iter().map(|(_, bytes)| bytes).sum()
}

fn in_table(node: &Server, table: u32) -> Client {
    let mut client = node.client();
    assert_eq!(client.ask(&format!("SELECT {table}")), Value::ok());
    client
}

fn contents(node: &Server, table: u32) -> BTreeMap<String, Vec<String>> {
    let all = describe(&mut node.client(), &[table], Detail::All);
    all.into_iter().map(|(key, parts)| (key.split_once(' ').unwrap().1.to_owned(), parts)).collect()
}

/// Returns the number of the new table.
fn restore_table(cluster: &Cluster, arguments: &str) -> u32 {
    let said = cluster.must(&format!("restore {arguments}"));
    said.split_once("SELECT ")
        .and_then(|(_, rest)| rest.split(' ').next()?.parse().ok())
        .unwrap_or_else(|| panic!("{said}"))
}

fn fill(client: &mut Client, keys: usize, bytes: usize) {
    run_all(
        client,
        &(0..keys).map(|at| args!["SET", format!("key{at}"), noise(at, bytes)]).collect::<Vec<_>>(),
    );
}

fn one_node() -> Cluster {
    Cluster::start(1, &Options::shards(2).with(&["--cluster-copies", "1", "--default-slot-num", "16"]))
}

/// The cluster is `one_node`.
fn drop_old_logs(cluster: &mut Cluster) {
    let node = &mut cluster.nodes[0];
    node.terminate();
    node.restart();
    node.terminate();
    for logs in ["shard-000/log", "shard-001/log"].map(|name| node.data_dir().join(name)) {
        let segments =
            BTreeSet::from_iter(files_below(&logs).into_iter().filter(|name| name.ends_with(".log")));
        assert!(
            segments
                .iter()
                .rev()
                .skip(1)
                .map(|name| fs::remove_file(logs.join(name)))
                .filter(Result::is_ok)
                .count()
                > 0
        );
    }
    node.restart();
    cluster.await_served();
}

fn write_all_types(client: &mut Client, numbers: std::ops::Range<usize>) {
    let lines = numbers.flat_map(|number| write(number).into_iter().chain([today::write_new(number)]));
    run_known(client, lines.filter(|line| !line.starts_with("SELECT") && !line.starts_with("MOVE")));
}

#[test]
fn a_cluster_comes_back_on_other_nodes_with_its_tables_users_functions_and_parameters() {
    let (old, (_dir, place)) =
        (Cluster::start(3, &Options::shards(2).with(&["--default-slot-num", "64"])), location());
    old.must("table add jobs --layout single --consistency majority --slots 8 --max-disk-bytes 1GiB");
    old.add_table_with_password("orders", "2");
    old.must("config set slowlog-max-len 77");
    let (mut client, mut jobs) = (old.nodes[0].client(), in_table(&old.nodes[1], 1));
    let library = "#!lua name=shop\nredis.register_function('seven', function() return 7 end)";
    run_all(
        &mut client,
        &[args!["FUNCTION", "LOAD", library], args!["ACL", "SETUSER", "ann", "on", ">revoked", "~*", "+get"]],
    );
    run_all(&mut client, &values(5));
    run_known(&mut jobs, today::values(300, 20));
    fill(&mut in_table(&old.nodes[2], 2), 100, 10);
    backup(&old, &place);

    // These reach the second backup as records.
    write_all_types(&mut client, 0..60);
    write_all_types(&mut jobs, 0..100);
    run_all(&mut in_table(&old.nodes[2], 2), &[args!["FLUSHDB"], args!["SET", "order", "1"]]);
    run_all(&mut client, &[args!["ACL", "SETUSER", "ann", "<revoked", ">valid"]]);
    backup(&old, &place);
    let (said, is_whole) = haypile(&format!("backup verify {place}"));
    assert!(is_whole, "{said}");
    refused(old.tool(&format!("restore {place}")), "restore into a new cluster");
    refused(haypile(&format!("restore {place} {place}/node")), "use `haypile cluster restore`");

    let mut new =
        Cluster::start(4, &Options::shards(1).with(&["--cluster-copies", "1", "--default-slot-num", "64"]));
    new.must(&format!("restore {place}"));
    assert_eq!(new.must("table list"), old.must("table list"));
    refused(new.tool(&format!("backup {place}")), "of another cluster");
    let mut client = new.nodes[3].client();
    assert_eq!(client.ask("FCALL seven 0"), Value::Int(7));
    assert_eq!(client.ask("CONFIG GET slowlog-max-len").items()[1], Value::bulk("77"));
    assert!(client.ask("AUTH ann revoked").error_text().starts_with("WRONGPASS"));
    assert_eq!([client.ask("AUTH ann valid"), client.ask("AUTH orders secret")], [Value::ok(), Value::ok()]);
    assert_eq!(client.ask("KEYS *").items(), [Value::bulk("order")]);
    // The replicas have the data too.
    new.nodes.remove(0).kill9();
    new.await_served();
    for table in 0..3 {
        assert!(assert_same(&contents(&old.nodes[0], table), &contents(&new.nodes[0], table)) > 0);
    }
}

#[test]
fn a_restore_leaves_no_later_user_or_function_and_brings_back_no_retention() {
    let (cluster, (_dir, place)) = (one_node(), location());
    cluster.must("config set cluster_backup_keep 2 cluster_archive_days 1");
    backup(&cluster, &place);
    cluster.must("config set cluster_backup_keep 0 cluster_archive_days 0");
    let library = "#!lua name=later\nredis.register_function('f', function() end)";
    let later = [args!["ACL", "SETUSER", "ann", "on", ">pw"], args!["FUNCTION", "LOAD", library]];
    run_all(&mut cluster.nodes[0].client(), &later);
    let said = cluster.must(&format!("restore {place}"));
    let lines =
        ["ACL USERS", "FUNCTION LIST", "CONFIG GET cluster-backup-keep", "CONFIG GET cluster-archive-days"];
    let [users, functions, keep, days] = lines.map(|line| cluster.nodes[0].client().ask(line));
    assert_eq!(
        (users.items(), functions.items(), [&keep, &days].map(|pair| pair.items()[1].said())),
        (&[Value::bulk("default")][..], &[][..], ["0", "0"].map(String::from))
    );
    assert!(said.contains("cluster_backup_keep is not restored: set it to 2"), "{said}");
}

#[test]
fn a_restore_neither_opens_a_cluster_nor_locks_its_nodes_out() {
    let (old, (dir, place)) = (one_node(), location());
    let restore = |node: &Server| {
        let mut command = Command::new(haypile_binary());
        command.args(["cluster", "restore", &place, &format!("haypile://{}/new", node.address())]);
        let output = command.env("HAYPILE_PASSWORD", "pw").output().unwrap();
        (String::from_utf8([output.stdout, output.stderr].concat()).unwrap(), output.status.success())
    };
    let start = |flags: &[&str]| {
        let mut node = Server::prepare(old.nodes[0].options.clone());
        let url = format!("haypile://{}/new", node.address());
        let own =
            ["--cluster", &url, "--cluster-copies", "1", "--default-slot-num", "16", "--masterauth", "pw"];
        node.options = Options::shards(1).with(&own).with(flags);
        node.restart();
        eventually("it serves", || {
            let mut client = node.client();
            client.ask("AUTH pw") == Value::ok() && client.ask("GET key").is_nil()
        });
        node
    };
    backup(&old, &place);
    let users = dir.path().join("users.acl");
    fs::write(&users, "user default on >pw ~* &* +@all\n").unwrap();
    let node = start(&["--aclfile", users.to_str().unwrap()]);
    refused(restore(&node), "anyone could log in");
    assert!(node.client().ask("GET key").error_text().starts_with("NOAUTH"));

    let node = start(&["--requirepass", "pw"]);
    eventually("it is restored", || restore(&node).1);
    assert!(node.client().ask("GET key").error_text().starts_with("NOAUTH"));

    let other = one_node();
    let own = ["ACL", "SETUSER", "default", "resetpass", ">other"].map(Vec::from);
    assert_eq!(other.nodes[0].client().must(&own), Value::ok());
    let mut backing_up = Command::new(haypile_binary());
    fs::remove_dir_all(&place).unwrap();
    succeeds(backing_up.args(["cluster", "backup", &place, &other.url]).env("HAYPILE_PASSWORD", "other"));
    refused(restore(&node), "could no longer log in");
}

#[test]
fn a_value_that_is_made_anew_after_a_restore_has_no_elements_of_the_old_one() {
    let (old, new, (_dir, place)) = (one_node(), one_node(), location());
    let set = |word: &str| {
        [args!["SADD", "set"], (0..200).map(|at| format!("{word}{at}").into_bytes()).collect()].concat()
    };
    // One of these versions would be given out again if the slot's index began anew.
    for round in 0..20 {
        run_all(
            &mut old.nodes[0].client(),
            &[vec![args!["DEL", "set"], set("old")], vec![args!["INCR", "{set}"]; round % 2]].concat(),
        );
    }
    backup(&old, &place);
    new.must(&format!("restore {place}"));
    let mut client = new.nodes[0].client();
    for _ in 0..40 {
        run_all(&mut client, &[args!["DEL", "set"], set("new")]);
        assert_eq!(client.ask("SISMEMBER set old1"), Value::Int(0));
    }
    let index = |node: &Server| {
        node.client()
            .ask("PKCLUSTER INFO SLOT 0")
            .said()
            .split([' ', ','])
            .nth(2)
            .unwrap()
            .parse::<u64>()
            .unwrap()
    };
    assert!(index(&new.nodes[0]) > index(&old.nodes[0]) + 1000);
}

#[test]
fn a_backup_stores_only_what_has_changed_and_removes_only_what_no_other_needs() {
    let (mut cluster, (dir, place)) = (one_node(), location());
    let others =
        OtherFiles::put(dir.path(), &["notes", "pieces/1.piece", "manifests/1.manifest", "pieces/old/a"]);
    let mut client = cluster.nodes[0].client();
    fill(&mut client, 1200, 8 << 10);
    let first = backup(&cluster, &place);
    let full_bytes = stored_bytes(dir.path());
    assert!((8 << 20..10 << 20).contains(&full_bytes), "{full_bytes}");
    run_all(&mut client, &[args!["DEL", "key1", "key999"], args!["SET", "key2", "changed"]]);
    backup(&cluster, &place);
    // Without the logs, slots are compared with the last backup.
    run_all(
        &mut client,
        &(3..60)
            .flat_map(|at| [args!["DEL", format!("key{at}")], args!["SET", format!("new{at}"), "1"]])
            .collect::<Vec<_>>(),
    );
    drop_old_logs(&mut cluster);
    backup(&cluster, &format!("{place} --keep 2"));
    assert!(stored_bytes(dir.path()) < full_bytes + (20 << 10), "{:?}", pieces(dir.path()));
    assert_eq!(cluster.must(&format!("backup --list {place}")).lines().count(), 3);
    refused(cluster.tool(&format!("restore {place} --table 0 --as back --at {first}")), "begins at");
    let table = restore_table(&cluster, &format!("{place} --table 0 --as back"));
    assert_eq!(assert_same(&contents(&cluster.nodes[0], 0), &contents(&cluster.nodes[0], table)), 1198);

    assert_eq!(cluster.nodes[0].client().ask("FLUSHALL"), Value::ok());
    backup(&cluster, &format!("{place} --keep 1 --full"));
    assert!(stored_bytes(dir.path()) < 10 << 10);
    others.assert_unchanged();
}

/// Whether the node goes by a map in which all tables are being restored. It leaves those out of its settings.
fn knows_of_restore(node: &Server) -> bool {
    let reply = node.client().must(&args!["HAYPILE-CLUSTER", "BACKUP", r#""Describe""#, "x"]);
    let [response, _] = reply.items() else { panic!("{reply:?}") };
    let response: serde_json::Value = serde_json::from_slice(response.bytes().unwrap()).unwrap();
    let known = &response["Description"];
    known["is_in_force"] == true && known["settings"]["tables"].as_array().unwrap().is_empty()
}

#[test]
fn what_is_missing_or_damaged_is_named_and_a_restore_goes_on_where_it_failed() {
    let (old, (dir, place)) = (Cluster::three(&[]), location());
    fill(&mut old.nodes[0].client(), 500, 100);
    backup(&old, &place);
    let (expected, restore) = (contents(&old.nodes[0], 0), format!("restore {place}"));
    refused(one_node().tool(&restore), "default_slot_num 1024");
    let mut new = Cluster::three(&[]);
    refused(new.tool(&format!("{restore} --copies 5")), "need 5 nodes");
    let (piece, _) = pieces(dir.path()).into_iter().max_by_key(|(_, bytes)| *bytes).unwrap();
    let (name, whole) = (piece.file_name().unwrap().to_str().unwrap(), fs::read(&piece).unwrap());
    fs::remove_file(&piece).unwrap();
    assert!(refused(new.tool(&restore), name).contains("slots "));
    assert_eq!(new.nodes[0].client().ask("DBSIZE"), Value::Int(0));

    let mut damaged = whole.clone();
    damaged[whole.len() / 2] ^= 1;
    fs::write(&piece, &damaged).unwrap();
    refused(haypile(&format!("backup verify {place}")), name);
    refused(new.tool(&restore), name);
    refused(new.tool("status"), "it is served when `haypile cluster restore` ends");
    // The restore has failed as soon as one node had its map, and the status goes by the registry.
    eventually("all nodes know of the restore", || new.nodes.iter().all(knows_of_restore));
    new.nodes[1].kill9();
    new.nodes[1].restart();
    thread::scope(|scope| {
        for (node, command) in new.nodes.iter().flat_map(|node| {
            ["GET key1", "SET key1 x", "KEYS *", "SCAN 0", "DBSIZE", "FLUSHALL"]
                .map(|command| (node, command))
        }) {
            scope.spawn(move || assert!(matches!(node.client().ask(command), said if said.error_text().starts_with("CLUSTERDOWN")), "{command}"));
        }
    });
    refused(new.tool(&format!("{restore} --table 0 --as other")), "run its command again");

    // A later backup builds on nothing that is damaged, and does not change the moment of the restore.
    assert_eq!(old.nodes[0].client().ask("SET later 1"), Value::ok());
    assert!(old.must(&format!("backup {place}")).contains("has lost data"));
    assert!(haypile(&format!("backup verify {place}")).0.contains("with 501 keys"));
    fs::write(&piece, &whole).unwrap();
    assert!(new.must(&restore).contains("going on"));
    assert_same(&expected, &contents(&new.nodes[1], 0));
}

#[test]
fn a_table_that_is_being_restored_holds_up_no_other() {
    let (cluster, (dir, place)) = (Cluster::three(&["--default-slot-num", "16"]), location());
    let mut client = cluster.nodes[0].client();
    fill(&mut client, 100, 100);
    backup(&cluster, &place);
    let (piece, bytes) = pieces(dir.path()).into_iter().max_by_key(|(_, bytes)| *bytes).unwrap();
    let (whole, arguments) = (fs::read(&piece).unwrap(), format!("{place} --table 0 --as back"));
    fs::write(&piece, vec![0; bytes as usize]).unwrap();
    refused(cluster.tool(&format!("restore {arguments}")), "is damaged");
    for node in &cluster.nodes {
        eventually("the node knows the table", || {
            in_table(node, 1).ask("GET key1").error_text().contains("being restored")
        });
    }
    let keys = args!["EVAL", "return redis.call('keys', '*')", "0"];
    assert_eq!([client.ask("KEYS *"), client.must(&keys)].map(|said| said.items().len()), [100; 2]);
    assert!(!in_table(&cluster.nodes[0], 1).must(&keys).error_text().is_empty());
    let lines =
        ["DBSIZE", "SCAN 0", "RANDOMKEY", "WATCH key1 key2 key3", "MULTI", "DBSIZE", "EXEC", "FLUSHALL"];
    run_all(&mut client, &lines.map(words));
    backup(&cluster, &format!("{place}/meanwhile"));
    fs::write(&piece, whole).unwrap();
    assert_eq!(contents(&cluster.nodes[1], restore_table(&cluster, &arguments)).len(), 100);
}

#[test]
fn nodes_that_name_the_location_differently_do_not_replace_all_backups() {
    let (mut cluster, (dir, place)) = (Cluster::three(&["--default-slot-num", "16"]), location());
    for (node, ending) in [(0, ""), (1, "/")] {
        cluster.nodes[node].terminate();
        cluster.nodes[node].options.extra.push(format!("--cluster-backup={place}{ending}"));
        cluster.nodes[node].restart();
        eventually("there is a backup", || {
            cluster.nodes[0].log_tail_of(usize::MAX).contains("a backup of the cluster was made")
        });
    }
    // Each node finds the other's location in the status, and so takes a turn although a backup has just been made.
    for node in &cluster.nodes[..2] {
        eventually("the node has found the backup", || {
            node.log_tail_of(usize::MAX).contains("no backup of the cluster is due yet")
        });
    }
    assert_eq!(files_below(&dir.path().join("manifests")).len(), 1);
    assert!(
        cluster.nodes[0]
            .client()
            .ask(&format!("CONFIG SET cluster-backup {place}/mine"))
            .error_text()
            .contains("protected")
    );
}

#[test]
fn a_backup_of_format_1_is_restored() {
    let (cluster, fixture) =
        (one_node(), Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/cluster-backup-v1"));
    cluster.must(&format!("restore {} --copies 1", fixture.display()));
    let mut client = cluster.nodes[0].client();
    let lines = ["EXISTS deleted", "SCARD set", "SISMEMBER set 200"];
    assert_eq!(lines.map(|line| client.ask(line)), [0, 199, 1].map(Value::Int));
    let lines = ["GET early", "GET late", "AUTH ann pw", "SELECT 1", "GET order"];
    assert_eq!(lines.map(|line| client.ask(line).said()), ["1", "2", "OK", "OK", "3"]);
    assert!(cluster.must("table list").contains("majority"));
}

#[test]
fn a_restore_ends_only_when_a_node_with_a_slow_disk_serves() {
    let (_library, under) = preload(SLOW_MAP_FILE);
    let options = Options::shards(2).with(&["--cluster-copies", "1", "--default-slot-num", "16"]);
    let cluster = Cluster::start(1, &Options { under, ..options });
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/cluster-backup-v1");
    cluster.must(&format!("restore {} --copies 1", fixture.display()));
    assert_eq!(cluster.nodes[0].client().ask("SCARD set"), Value::Int(199));
}

#[test]
fn a_backup_during_which_a_node_dies_completes_from_other_copies() {
    let (mut cluster, (dir, place)) = (Cluster::three(&["--cluster-consistency", "majority"]), location());
    fill(&mut cluster.nodes[0].client(), 300, 1000);
    assert_eq!(cluster.nodes[1].client().ask("CONFIG SET copy-bytes-per-second 100"), Value::ok());
    let mut command = Command::new(haypile_binary());
    let mut running = command.args(["cluster", "backup", &place, &cluster.url]).spawn().unwrap();
    eventually("the other nodes are read", || pieces(dir.path()).len() >= 3);
    refused(cluster.tool(&format!("backup --list {place}")), "nothing complete");
    cluster.nodes.remove(1).kill9();
    assert!(running.wait().unwrap().success());
    let new = Cluster::start(1, &Options::shards(1).with(&["--cluster-copies", "1"]));
    new.must(&format!("restore {place} --copies 1"));
    assert_eq!(assert_same(&contents(&cluster.nodes[0], 0), &contents(&new.nodes[0], 0)), 300);
}

#[test]
fn a_cluster_that_has_lost_half_of_its_nodes_with_one_rack_is_backed_up() {
    let (mut nodes, (_dir, place)) =
        (Vec::from([(); 4].map(|()| Server::prepare(Options::shards(1)))), location());
    let url = format!(
        "haypile://{}/shop",
        Vec::from_iter(nodes[..3].iter().map(|node| node.address().to_string())).join(",")
    );
    for (node, rack) in nodes.iter_mut().zip(["a", "b", "c", "c"]) {
        node.options =
            Options::shards(1).with(&["--cluster", &url, "--cluster-rack", rack, "--default-slot-num", "16"]);
        node.restart();
    }
    let mut cluster = Cluster { nodes, url };
    cluster.await_served();
    eventually("all have joined", || {
        cluster.tool("status").0.contains(&cluster.nodes[3].address().to_string())
    });
    cluster.must("table add orders --consistency majority");
    fill(&mut in_table(&cluster.nodes[0], 1), 100, 10);
    eventually("a rack may fail", || cluster.tool("status").0.matches("or 1 rack may fail").count() == 3);
    cluster.nodes.drain(2..).for_each(|mut node| node.kill9());
    backup(&cluster, &place);
    assert!(haypile(&format!("backup verify {place}")).0.contains("with 100 keys"));
}

#[test]
fn a_restore_says_what_is_missing() {
    let (cluster, (_dir, place)) = (one_node(), location());
    backup(&cluster, &place);
    refused(cluster.tool(&format!("restore {place} --table 0 --as old --copies 3")), "or give --copies 1");
    assert_eq!(cluster.nodes[0].client().ask("CONFIG SET masterauth pw requirepass pw"), Value::ok());
    refused(cluster.tool(&format!("restore {place}")), "HAYPILE_PASSWORD");
}

#[test]
fn a_removed_table_comes_back_with_its_number() {
    let (cluster, (_dir, place)) = (one_node(), location());
    cluster.must("table add jobs --copies 1");
    cluster.must("table add orders --copies 1");
    fill(&mut in_table(&cluster.nodes[0], 2), 10, 10);
    backup(&cluster, &place);
    cluster.must("table remove jobs --yes");
    cluster.must("table remove orders --yes");
    assert_eq!(restore_table(&cluster, &format!("{place} --table orders")), 2);
    assert_eq!(contents(&cluster.nodes[0], 2).len(), 10);
}

#[test]
fn scheduled_backups_keep_their_number_and_say_when_they_fail() {
    let (cluster, (dir, place)) = (Cluster::three(&["--default-slot-num", "16"]), location());
    refused(cluster.tool("config set cluster_backup here"), "absolute path");
    refused(
        cluster.tool(&format!("config set cluster_backup {place} cluster_archive {place}/")),
        "two locations",
    );
    cluster.must(&format!(
        "config set cluster_backup {place}/nightly cluster_backup_seconds 1 cluster_backup_keep 2"
    ));
    let manifest = |number: u32| dir.path().join(format!("nightly/manifests/{number:010}.manifest"));
    // Each one is kept for only about two seconds.
    eventually("there are backups", || (2..100).any(|number| manifest(number).exists()));
    eventually("old ones are removed", || !manifest(1).exists() && !manifest(2).exists());
    assert_eq!(cluster.nodes[0].client().ask("SET key value"), Value::ok());
    eventually("a backup has the key", || {
        haypile(&format!("backup verify {place}/nightly")).0.contains("with 1 keys")
    });
    // As if its file system were not mounted.
    fs::rename(dir.path().join("nightly"), dir.path().join("away")).unwrap();
    eventually("the status says so", || cluster.tool("status").0.contains("the last attempt has failed"));
    for node in &cluster.nodes {
        eventually("the metric says so", || {
            metrics(node).contains("haypile_cluster_backup_failing{kind=\"schedule\"} 1")
        });
    }
    assert!(!dir.path().join("nightly/haypile-cluster.json").exists());
    cluster.must("config unset cluster_backup");
    eventually("the failure is over", || !cluster.tool("status").0.contains("the last attempt has failed"));
}

#[test]
fn scheduled_backups_say_that_their_directory_is_missing() {
    let (cluster, (dir, place)) = (one_node(), location());
    cluster.must(&format!("config set cluster_backup {place}/nightly"));
    eventually("it shows the date of a backup", || cluster.tool("status").0.contains("nightly: 20"));
    fs::rename(dir.path().join("nightly"), dir.path().join("away")).unwrap();
    cluster.must("config set cluster_backup_seconds 1");
    eventually("it says why", || cluster.tool("status").0.contains("nightly: No such file or directory"));
}

#[test]
fn scheduled_backups_fail_while_the_last_one_is_in_the_future() {
    let (clock, (_dir, place)) = (Clock::ahead_by(86_400), location());
    let options = Options::shards(1).with(&["--cluster-copies", "1", "--default-slot-num", "16"]);
    let cluster = Cluster::start(1, &Options { under: clock.under(), ..options });
    cluster.must(&format!("config set cluster_backup {place} cluster_backup_seconds 1"));
    eventually("there is a backup", || haypile(&format!("cluster backup --list {place}")).1);
    clock.set_ahead(0);
    eventually("the status says so", || cluster.tool("status").0.contains("which is in the future"));
}

#[test]
fn elect_refuses_the_backups_of_too_few_nodes() {
    let old = Cluster::three(&["--cluster-copies", "1"]);
    old.must("rebalance --yes");
    eventually("the first node lacks slots", || (1..1024).contains(&old.primary_slots(0).len()));
    fill(&mut old.nodes[0].client(), 100, 10);
    let (saved, _) = haypile(&format!("backup -p {}", old.nodes[0].port()));
    let mut node = Server::prepare(Options::shards(1));
    assert!(haypile(&format!("restore {} {}", saved.trim(), node.data_dir().display())).1);
    let url = format!("haypile://{}/new", node.address());
    node.options = Options::shards(1).with(&["--cluster", &url, "--cluster-copies", "1"]);
    node.restart();
    let new = Cluster { nodes: vec![node], url };
    eventually("the node has joined", || new.tool("elect").0.contains("its nodes bring data"));
    refused(new.tool("elect --accept-loss --yes"), "No node has slots");
    new.must("elect --accept-loss --begin-empty --yes");
    new.await_served();
}

#[test]
fn only_those_who_may_read_all_keys_send_the_requests_of_backups() {
    let cluster = one_node();
    let mut client = cluster.nodes[0].client();
    let ask = |client: &mut Client, request: &str| {
        client.must(&args!["HAYPILE-CLUSTER", "BACKUP", request, "x"]).error_text()
    };
    for request in [
        "{",
        r#"{"ReadSlots":"9:60000"}"#,
        r#"{"ReadLog":{"shard":9,"after":0,"upto":1,"slots":"0"}}"#,
        r#"{"BeginLoad":{"index":9}}"#,
        r#"{"Adopt":1}"#,
    ] {
        assert!(ask(&mut client, request).starts_with("ERR"), "{request}");
    }
    // A pause that is never ended.
    ask(&mut client, r#"{"Pause":1}"#);
    assert_eq!(client.ask("SET key value"), Value::ok());
    assert!(ask(&mut client, r#"{"Resume":1}"#).contains("cluster_backup_pause_ms"));
    run_all(
        &mut client,
        &[args!["ACL", "SETUSER", "ann", "on", ">pw", "~a*", "+@all"], args!["AUTH", "ann", "pw"]],
    );
    assert!(ask(&mut client, r#"{"ReadSlots":"0"}"#).starts_with("NOPERM"));
}
