//! The archive of a cluster, and what `haypile binlog` finds in archives.

use super::{
    contents, drop_old_logs, fill, haypile, in_table, location, one_node, refused, restore_table,
    stored_bytes,
};
use haypile_tests::args;
use haypile_tests::clock::Clock;
use haypile_tests::filling::noise;
use haypile_tests::harness::{Options, Server, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::eventually;
use haypile_tests::redis_data::run_all;
use haypile_tests::redis_data::today::assert_same;
use haypile_tests::small_changes;
use std::collections::BTreeSet;
use std::fs;
use std::thread::sleep;
use std::time::{Duration, SystemTime};

pub fn now() -> String {
    humantime::format_rfc3339_millis(SystemTime::now()).to_string()
}

/// Waits until the archive has a moment of all tables after this call, and returns it.
pub fn await_archived(place: &str) -> String {
    let (began, mut end) = (now(), String::new());
    eventually("the archive reaches the present", || {
        sleep(Duration::from_millis(200));
        let (said, is_there) = haypile(&format!("cluster backup --list {place}"));
        end = said.split_whitespace().last().unwrap().to_owned();
        // Each further line names a table that the last moment lacks.
        is_there && said.lines().count() == 1 && end > began
    });
    end
}

fn lines_with(word: &str, arguments: &str) -> Vec<serde_json::Value> {
    let (said, has_succeeded) = haypile(&format!("binlog {arguments}"));
    assert!(has_succeeded, "{said}");
    said.lines().filter(|line| line.contains(word)).map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
fn a_flush_and_a_removed_table_are_undone_in_the_running_cluster() {
    let (cluster, (_dir, place)) =
        (Cluster::start(3, &Options::shards(2).with(&["--default-slot-num", "32"])), location());
    cluster.must(&format!("config set cluster_archive {place} cluster_archive_seconds 1"));
    await_archived(&place);
    refused(cluster.tool(&format!("backup {place}")), "has the archive of this cluster");
    cluster.must("table add orders --consistency majority");
    let node = &cluster.nodes[0];
    fill(&mut node.client(), 200, 10);
    fill(&mut in_table(node, 1), 100, 10);
    let (expected, before) = ([0, 1].map(|table| contents(node, table)), await_archived(&place));
    assert_eq!(node.client().ask("FLUSHDB"), Value::ok());
    cluster.must("table remove orders --yes");
    await_archived(&place);

    let flushes = lines_with("\"flush\"", &format!("{place} --table 0 --since {before}"));
    let at = flushes.iter().map(|line| line["restore_at"].as_str().unwrap()).min().unwrap();
    assert!(lines_with("\"flush\"", &format!("{place} --until {at}")).is_empty());
    let back = restore_table(&cluster, &format!("{place} --at {at} --table 0 --as back"));
    refused(cluster.tool(&format!("restore {place} --table orders")), "no table \"orders\" at that moment");
    let orders = restore_table(&cluster, &format!("{place} --at {before} --table orders"));
    assert_same(&expected[0], &contents(node, back));
    assert_same(&expected[1], &contents(node, orders));
    assert!(cluster.must("table list").contains("3  majority"));
    refused(cluster.tool(&format!("restore {place} --at {before} --table orders")), "--as");
    refused(cluster.tool(&format!("restore {place} --at 2100-01-01T00:00:00Z --table 0")), "reaches to");
    await_archived(&place);
    let (said, _) = haypile(&format!("backup verify {place}"));
    assert!(said.contains("with 300 keys"), "{said}");
}

#[test]
fn patches_are_restored_over_the_base_and_over_earlier_records() {
    let (cluster, (_dir, place)) = (super::one_node(), location());
    let mut client = cluster.nodes[0].client();
    small_changes::make_all(&mut client);
    cluster.must(&format!("config set cluster_archive {place} cluster_archive_seconds 1"));
    await_archived(&place);
    small_changes::change_all(&mut client, 10..14);
    assert_eq!(client.ask("COPY hash copy"), Value::Int(1));
    assert_eq!(client.ask("HINCRBY copy visits 1"), Value::Int(5));
    let (expected, at) = (contents(&cluster.nodes[0], 0), await_archived(&place));
    let patches = lines_with("\"op\":\"patch\"", &place);
    assert!(
        patches.iter().any(|line| line["operations"][0]["steps"].to_string().contains("line10")),
        "{patches:?}"
    );
    let back = restore_table(&cluster, &format!("{place} --at {at} --table 0 --as back"));
    assert_same(&expected, &contents(&cluster.nodes[0], back));
}

#[test]
fn the_moments_of_a_node_that_dies_with_the_archive_are_kept() {
    let (mut cluster, (_dir, place)) = (
        Cluster::three(&[
            "--cluster-consistency",
            "majority",
            "--default-slot-num",
            "32",
            "--loglevel",
            "debug",
        ]),
        location(),
    );
    cluster.must(&format!("config set cluster_archive {place} cluster_archive_seconds 3600"));
    eventually("the archive has begun", || haypile(&format!("backup verify {place}")).1);
    let count = |node: &Server, line| fs::read_to_string(node.log_path()).unwrap().matches(line).count();
    let keeper =
        cluster.nodes.iter().position(|node| count(node, "keeps the cluster's archive") > 0).unwrap();
    let mut keeper = cluster.nodes.remove(keeper);
    fill(&mut keeper.client(), 100, 10);
    let cuts = count(&keeper, "the archive has a cut");
    eventually("there is a cut with these keys", || count(&keeper, "the archive has a cut") > cuts + 1);
    let at = now();
    fill(&mut keeper.client(), 200, 10);
    keeper.kill9();
    await_archived(&place);
    let (said, _) = haypile(&format!("backup verify {place} --at {at}"));
    assert!(said.contains("with 100 keys"), "{said}");
    assert!(haypile(&format!("backup verify {place}")).0.contains("with 200 keys"));
    // No slot had to be read again.
    assert!(cluster.nodes.iter().all(|node| count(node, "no new moments") == 0));
}

#[test]
#[ignore = "slow: make test-long"]
fn old_moments_expire_by_the_clocks_of_most_nodes() {
    const DAY: u64 = 86_400;
    let (clocks, (dir, place)) = ([0; 3].map(Clock::ahead_by), location());
    let mut cluster = Cluster::three(&["--default-slot-num", "8", "--cluster-copies", "1"]);
    for (node, clock) in cluster.nodes.iter_mut().zip(&clocks) {
        node.terminate();
        node.options.under = clock.under();
        node.restart();
    }
    cluster.await_served();
    cluster.must("config set cluster_archive_seconds 1 cluster_archive_days 1");
    // A node looks for old moments when it takes up a location.
    let take_up = |ending: &str| {
        cluster.must(&format!("config set cluster_archive {place}{ending}"));
        eventually("it is kept", || cluster.tool("status").0.contains(&format!("{place}{ending}: 2")));
    };
    take_up("");
    // The records outgrow the data, so slots get new bases while they are written.
    let (mut client, mut moments) = (cluster.nodes[1].client(), Vec::new());
    for round in 0..5 {
        for at in 200 * round..200 * (round + 1) {
            let large = args!["SET", format!("large{}", at % 20), noise(at, 100 << 10)];
            run_all(&mut client, &[large, args!["SET", format!("key{at}"), "1"]]);
        }
        // A cut gets its time after its pause, so the first one may lack a write that has waited for that pause.
        await_archived(&place);
        moments.push((await_archived(&place), 220 + 200 * round));
    }
    let verify = |at: &str| haypile(&format!("backup verify {place} --at {at}")).0;
    assert!(
        lines_with("\"key999\"", &format!("{place} --value-bytes 0")).len() == 1,
        "new bases leave no gap"
    );
    clocks[0].set_ahead(30 * DAY);
    take_up("/");
    assert!(await_archived(&place) <= now());
    for (at, keys) in &moments {
        assert!(verify(at).contains(&format!("with {keys} keys")), "{}", verify(at));
    }
    let before = stored_bytes(dir.path());
    clocks.iter().for_each(|clock| clock.set_ahead(30 * DAY));
    eventually("old pieces are removed", || stored_bytes(dir.path()) < before / 2);
    assert!(verify(&moments[0].0).contains("begins at"));
    let back = restore_table(&cluster, &format!("{place} --table 0 --as back"));
    assert_eq!(assert_same(&contents(&cluster.nodes[0], 0), &contents(&cluster.nodes[0], back)), 1020);
}

/// The node that kept the archive was paused just before it wrote a manifest, and goes on when another has taken over.
#[test]
fn a_manifest_that_comes_late_still_has_its_pieces() {
    let (mut cluster, (_dir, place)) = (one_node(), location());
    cluster.must(&format!("config set cluster_archive {place} cluster_archive_seconds 1"));
    await_archived(&place);
    await_archived(&place);
    let manifests = || {
        let all = fs::read_dir(format!("{place}/manifests")).unwrap().map(|entry| entry.unwrap().path());
        BTreeSet::from_iter(all.filter(|path| path.extension().is_some_and(|of| of == "manifest")))
    };
    let before = manifests();
    assert_eq!(cluster.nodes[0].client().ask("SET late 1"), Value::ok());
    await_archived(&place);
    await_archived(&place);
    cluster.nodes[0].kill9();
    let late: Vec<_> =
        manifests().difference(&before).map(|path| (path.clone(), fs::read(path).unwrap())).collect();
    late.iter().for_each(|(path, _)| fs::remove_file(path).unwrap());
    // This keeps the next writer from taking the number.
    fs::create_dir(&late[0].0).unwrap();
    cluster.nodes[0].restart();
    eventually("the next writer has tried", || {
        cluster.nodes[0].log_tail().contains("the cluster is not backed up")
    });
    cluster.nodes[0].kill9();
    fs::remove_dir(&late[0].0).unwrap();
    late.iter().for_each(|(path, bytes)| fs::write(path, bytes).unwrap());
    assert_eq!(lines_with("\"late\"", &place).len(), 1);
}

#[test]
fn binlog_says_when_the_archive_of_a_cluster_lacks_changes() {
    let (mut cluster, (_dir, place)) = (one_node(), location());
    let begin = format!("config set cluster_archive {place} cluster_archive_seconds 1");
    cluster.must(&begin);
    await_archived(&place);
    cluster.must("config unset cluster_archive");
    cluster.nodes[0].terminate();
    cluster.nodes[0].restart();
    cluster.await_served();
    fill(&mut cluster.nodes[0].client(), 100, 10);
    drop_old_logs(&mut cluster);
    cluster.must(&begin);
    await_archived(&place);
    refused(haypile(&format!("binlog {place}")), "the archive lacks changes between");
    let since = await_archived(&place);
    assert_eq!(cluster.nodes[0].client().ask("SET later 1"), Value::ok());
    // A cut gets its time after its pause, so the first one may lack a write that has waited for that pause.
    await_archived(&place);
    await_archived(&place);
    assert_eq!(lines_with("\"later\"", &format!("{place} --since {since}")).len(), 1);
}

#[test]
fn binlog_finds_a_mistake_in_the_archive_of_a_node() {
    let (_dir, place) = location();
    let mut node = Server::start(Options::shards(1).with(&["--archive", &place, "--archive-seconds", "1"]));
    eventually("it has a base", || node.client().info("archive_until") > 0);
    fill(&mut node.client(), 10, 1 << 20);
    node.terminate();
    node.restart();
    assert_eq!(node.client().ask("FLUSHALL"), Value::ok());
    node.terminate();
    assert_eq!(lines_with("\"put\"", &format!("{place} --value-bytes 1")).len(), 10);
    let [flush] = &lines_with("\"flush\"", &place)[..] else { panic!("there was one") };
    assert_eq!(
        lines_with("\"op\"", &format!("{place} --since {}", flush["time_ms"])),
        std::slice::from_ref(flush)
    );
    let mut restored = Server::prepare(Options::shards(1));
    assert!(
        haypile(&format!("restore {place} {} --before 0:{}", restored.data_dir().display(), flush["lsn"])).1
    );
    restored.restart();
    assert_eq!(restored.client().ask("KEYS *").items().len(), 10);
}
