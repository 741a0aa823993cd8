//! Backups and an archive that lack a table: one that has failed, or one that is left out on purpose.

use super::archive::now;
use super::{
    backup, contents, fill, haypile, in_table, location, one_node, refused, restore_table, stored_bytes,
};
use haypile_tests::damage::flip_in;
use haypile_tests::filling::noise;
use haypile_tests::harness::{Options, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::{eventually, take_writes};
use haypile_tests::redis_data::today::assert_same;

fn empty_cluster() -> Cluster {
    Cluster::start(
        3,
        &Options::shards(1).with(&["--default-slot-num", "12", "--cluster-consistency", "majority"]),
    )
}

/// With 100 keys in table 0, and 50 large ones in table 1, which has one copy.
fn with_cache() -> Cluster {
    let cluster = empty_cluster();
    cluster.must("table add cache --copies 1 --consistency async");
    fill(&mut cluster.nodes[0].client(), 100, 10);
    fill(&mut in_table(&cluster.nodes[0], 1), 50, 20_000);
    cluster
}

/// The last node may have led the registry, and a tool waits only three seconds for the next leader.
fn kill_last_node(cluster: &mut Cluster) {
    cluster.nodes[2].kill9();
    eventually("the registry answers", || cluster.tool("status").0.contains("): the primary of "));
}

/// Waits until the archive has a moment after this call, of which `backup verify` says this.
fn await_verdict(place: &str, words: &str) {
    let began = now();
    eventually(words, || {
        let said = haypile(&format!("backup verify {place}")).0;
        said.contains(words) && said.split_once(" as of ").is_some_and(|(_, rest)| *rest > *began)
    });
}

#[test]
fn a_backup_goes_on_without_a_table_whose_only_copy_is_down() {
    let (mut cluster, (_dir, place)) = (with_cache(), location());
    let whole = backup(&cluster, &place);
    fill(&mut cluster.nodes[0].client(), 200, 10);
    kill_last_node(&mut cluster);
    refused(cluster.tool(&format!("backup {place} --keep 1")), "not complete: it lacks the table cache");
    assert!(cluster.tool("status").0.contains("it lacks the table cache"));
    let listed = cluster.must(&format!("backup --list {place}"));
    assert!(listed.contains(&whole) && listed.contains("0 (without the table cache)"), "{listed}");
    refused(haypile(&format!("backup verify {place}")), "with 200 keys, but without the table cache");

    let new = empty_cluster();
    refused(
        new.tool(&format!("restore {place} --table cache")),
        &format!("lacks the table cache. Try --at {whole}"),
    );
    refused(new.tool(&format!("restore {place}")), "--partial");
    assert!(new.must(&format!("restore {place} --partial")).contains("it has no keys of the table cache"));
    assert_eq!(assert_same(&contents(&cluster.nodes[0], 0), &contents(&new.nodes[0], 0)), 200);
    assert_eq!(in_table(&new.nodes[0], 1).ask("DBSIZE"), Value::Int(0));

    cluster.nodes[2].restart();
    cluster.await_served();
    backup(&cluster, &format!("{place} --keep 2"));
    assert!(
        cluster.must(&format!("backup --list {place}")).contains(&whole),
        "the partial one does not count"
    );
    backup(&cluster, &format!("{place} --keep 2"));
    assert!(!cluster.must(&format!("backup --list {place}")).contains(&whole));
    let back = restore_table(&cluster, &format!("{place} --table cache --as back"));
    assert_eq!(assert_same(&contents(&cluster.nodes[0], 1), &contents(&cluster.nodes[0], back)), 50);
}

#[test]
fn so_does_the_archive_which_takes_the_table_up_again() {
    let (mut cluster, (dir, place)) = (with_cache(), location());
    cluster.must(&format!("config set cluster_archive {place} cluster_archive_seconds 1"));
    await_verdict(&place, "with 150 keys");
    let bytes = stored_bytes(dir.path());
    cluster.nodes[2].kill9();
    take_writes(&cluster.nodes[..1]);
    let keys = contents(&cluster.nodes[0], 0).len();
    await_verdict(&place, &format!("with {keys} keys, but without the table cache"));
    assert!(cluster.must(&format!("backup --list {place}")).contains("the table cache only to 2"));
    refused(haypile(&format!("binlog {place} --value-bytes 0")), "lacks changes of table 1");
    let during = now();
    await_verdict(&place, "without the table cache");
    cluster.nodes[2].restart();
    cluster.await_served();
    fill(&mut in_table(&cluster.nodes[0], 1), 60, 10);
    await_verdict(&place, &format!("with {} keys\n", keys + 60));
    assert!(stored_bytes(dir.path()) < bytes + 200_000, "the cache was read again");
    assert!(haypile(&format!("binlog {place}")).1, "no change is missing");
    refused(
        cluster.tool(&format!("restore {place} --at {during} --table cache --as back")),
        "lacks the table cache",
    );
    for (table, arguments) in
        [(1, "--table cache --as new".into()), (0, format!("--at {during} --table 0 --as old"))]
    {
        let back = restore_table(&cluster, &format!("{place} {arguments}"));
        assert_same(&contents(&cluster.nodes[0], table), &contents(&cluster.nodes[0], back));
    }
}

#[test]
fn a_damaged_slot_costs_a_backup_only_its_own_table() {
    let (mut cluster, (_dir, place)) = (one_node(), location());
    cluster.must("table add cache --copies 1");
    fill(&mut cluster.nodes[0].client(), 100, 10);
    fill(&mut in_table(&cluster.nodes[0], 1), 1, 200_000);
    // After this the value is in a file, and in no cache.
    cluster.nodes[0].terminate();
    cluster.nodes[0].restart();
    cluster.await_served();
    // A block in the middle of a long string borders on no other slot.
    let middle = &noise(0, 200_000)[100_000..100_016];
    eventually("a file has the value", || flip_in(&cluster.nodes[0], middle) > 0);
    // The second backup builds on the first, and must not take the part that was read for the whole slot.
    for _ in 0..2 {
        let said =
            refused(cluster.tool(&format!("backup {place}")), "not complete: it lacks the table cache");
        assert!(said.contains("are damaged on their primary"), "{said}");
        refused(haypile(&format!("backup verify {place}")), "with 100 keys, but without the table cache");
    }
}

#[test]
fn a_table_that_is_skipped_is_neither_read_nor_waited_for() {
    let (mut cluster, (dir, place), (_archive_dir, archive)) = (with_cache(), location(), location());
    assert!(
        cluster.nodes[0]
            .client()
            .ask("CONFIG SET cluster-backup-skip-tables 0")
            .error_text()
            .contains("protected")
    );
    cluster.must("config set cluster_backup_skip_tables cache,0");
    refused(cluster.tool(&format!("backup {place}")), "names all tables");
    cluster.must(&format!(
        "config set cluster_backup_skip_tables cache,gone cluster_archive {archive} cluster_archive_seconds 1"
    ));
    kill_last_node(&mut cluster);
    assert!(cluster.must(&format!("backup {place}")).contains("it has no keys of the table cache"));
    assert!(stored_bytes(dir.path()) < 100_000);
    await_verdict(&archive, "with 100 keys, but without the table cache\n");
    assert!(haypile(&format!("backup verify {place}")).1 && !cluster.tool("status").0.contains("has failed"));

    let new = empty_cluster();
    assert!(new.must(&format!("restore {place}")).contains("it has no keys of the table cache"));
    assert_eq!([0, 1].map(|table| contents(&new.nodes[0], table).len()), [100, 0]);
    cluster.nodes[2].restart();
    cluster.must("config unset cluster_backup_skip_tables");
    await_verdict(&archive, "with 150 keys\n");
}
