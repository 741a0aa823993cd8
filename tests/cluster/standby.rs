//! A cluster that follows another one, takes its place, and is followed by it in turn.
//!
//! The faults looked for: keys, tables, users or functions that do not arrive; a standby that writes, or counts its hidden
//! rows; old elements that show through after a promotion; slots that are copied although the logs have their records;
//! writes of an old source that vanish unsaved; two clusters that take writes.

mod damage;
mod logs;
mod money;
mod sites;
mod tls;

use haypile_tests::args;
use haypile_tests::filling::{fill, noise};
use haypile_tests::harness::{Client, Options, Server, Value, haypile_binary};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::{admin_page, eventually, metrics};
use haypile_tests::redis_data::today::{self, Detail, assert_same, describe, run_known};
use haypile_tests::redis_data::{run_all, values, write};
use serde_json::{Value as Json, json};
use std::fs;
use std::ops::Range;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant, UNIX_EPOCH};

const READONLY: &str = "READONLY You can't write against a read only replica.";
const COPIES: &str = "so they are copied";
const FULL_COPY: &str = "copies slots in full";

fn options(shards: u16) -> Options {
    // Other tests may take the CPUs from a node for longer than the default pause.
    Options::shards(shards).with(&["--default-slot-num", "16", "--cluster-backup-pause-ms", "1000"])
}

fn one_node(shards: u16) -> Cluster {
    Cluster::start(1, &options(shards).with(&["--cluster-copies", "1"]))
}

fn in_table(node: &Server, table: u32) -> Client {
    let mut client = node.client();
    assert_eq!(client.ask(&format!("SELECT {table}")), Value::ok());
    client
}

#[track_caller]
fn refused(cluster: &Cluster, arguments: &str, why: &str) {
    let (said, has_succeeded) = cluster.tool(arguments);
    assert!(!has_succeeded && said.contains(why), "{arguments}: {said}");
}

fn follow(standby: &Cluster, source: &Cluster) -> String {
    standby.must(&format!("follow {}", source.url))
}

/// Waits until the standby has all that the source has taken.
fn await_followed(source: &Cluster, standby: &Cluster) {
    let (mark, mut client) = (rand::random::<u64>().to_string(), source.nodes[0].client());
    eventually("the source takes a write", || client.ask(&format!("SET mark {mark}")) == Value::ok());
    eventually("the standby has it", || standby.nodes[0].client().ask("GET mark") == Value::bulk(&mark));
}

#[track_caller]
fn assert_followed(source: &Cluster, standby: &Cluster, tables: &[u32]) {
    await_followed(source, standby);
    let [expected, found] =
        [source, standby].map(|of| describe(&mut of.nodes[0].client(), tables, Detail::All));
    assert!(assert_same(&expected, &found) > 0);
}

fn write_all_types(client: &mut Client, numbers: Range<usize>) {
    let lines = numbers.flat_map(|number| write(number).into_iter().chain([today::write_new(number)]));
    run_known(client, lines.filter(|line| !line.starts_with("SELECT") && !line.starts_with("MOVE")));
}

fn logs(cluster: &Cluster) -> String {
    cluster.nodes.iter().map(|node| fs::read_to_string(node.log_path()).unwrap()).collect()
}

fn lag_seconds(node: &Server) -> Option<f64> {
    let page = metrics(node);
    page.lines()
        .find(|line| line.starts_with("haypile_standby_lag_seconds{"))?
        .rsplit(' ')
        .next()?
        .parse()
        .ok()
}

#[test]
fn a_standby_has_the_keys_tables_users_and_functions_of_its_source_and_takes_no_writes() {
    let (source, standby) = (one_node(2), Cluster::start(3, &options(1)));
    source.must("table add jobs --copies 1 --layout single --slots 8");
    let (mut client, mut jobs) = (source.nodes[0].client(), in_table(&source.nodes[0], 1));
    run_all(&mut client, &values(5));
    run_known(&mut jobs, today::values(300, 20));
    assert!(follow(&standby, &source).contains("would be lost"));
    assert_followed(&source, &standby, &[0, 1]);

    // These come as records.
    let library = "#!lua name=shop\nredis.register_function{function_name='seven', callback=function() return 7 end, flags={'no-writes'}}";
    run_all(
        &mut client,
        &[args!["FUNCTION", "LOAD", library], args!["ACL", "SETUSER", "ann", "on", ">pw", "~*", "+get"]],
    );
    source.add_table_with_password("orders", "1");
    write_all_types(&mut client, 0..60);
    write_all_types(&mut jobs, 0..60);
    let mut orders = in_table(&source.nodes[0], 2);
    fill(&mut orders, "old", 0..100, 10, &[]);
    run_all(
        &mut orders,
        &[args!["FLUSHDB"], args!["SET", "long", noise(1, 900_000)], args!["COPY", "long", "copy"]],
    );
    fill(&mut orders, "new", 0..100, 10, &[]);
    assert_followed(&source, &standby, &[0, 1, 2]);
    assert!(!logs(&standby).contains(COPIES));
    let mut reader = standby.nodes[1].client();
    assert_eq!(in_table(&standby.nodes[2], 2).ask("DBSIZE"), Value::Int(102));
    assert_eq!(reader.ask("FCALL_RO seven 0"), Value::Int(7));
    for write in ["SET a 1", "MSET a 1 b 2 c 3", "FLUSHALL", "BLPOP a 1", "FUNCTION FLUSH"] {
        assert_eq!(reader.ask(write).error_text(), READONLY, "{write}");
    }
    assert!(
        reader
            .call(&args!["EVAL", "return redis.call('set', KEYS[1], 1)", "1", "a"])
            .unwrap()
            .error_text()
            .contains("READONLY")
    );
    assert_eq!([reader.ask("AUTH ann pw"), reader.ask("AUTH orders secret")], [Value::ok(), Value::ok()]);
    refused(&standby, "table add more", "a standby has the tables of its source");

    source.must("table remove jobs --yes");
    eventually("the table goes", || !standby.must("table list").contains("jobs"));
    for (cluster, text) in
        [(&source, "the standby at 127.0.0.1:"), (&standby, "this cluster is the standby of")]
    {
        eventually("it shows the lag", || lag_seconds(&cluster.nodes[0]).is_some_and(|lag| lag < 5.0));
        assert!(cluster.must("status").contains(text));
        assert!(admin_page(&cluster.nodes[0], "/api/now").contains("would be lost"));
    }
}

#[test]
fn only_the_source_expires_keys() {
    let (mut source, standby) = (one_node(1), one_node(1));
    follow(&standby, &source);
    run_all(
        &mut source.nodes[0].client(),
        &[args!["SET", "kept", "1", "PX", "4000"], args!["SET", "gone", "1", "PX", "4000"]],
    );
    await_followed(&source, &standby);
    standby.nodes[0].signal("STOP");
    assert_eq!(source.nodes[0].client().ask("PERSIST kept"), Value::Int(1));
    source.nodes[0].terminate();
    standby.nodes[0].signal("CONT");
    eventually("the key looks expired", || standby.nodes[0].client().ask("GET kept").is_nil());
    sleep(Duration::from_secs(1));
    assert_eq!(standby.nodes[0].client().info("expired_keys"), 0);
    source.nodes[0].restart();
    eventually("the source's deletion arrives", || standby.nodes[0].client().ask("DBSIZE") == Value::Int(2));
    assert_followed(&source, &standby, &[0]);
    assert!(!logs(&standby).contains(COPIES));
}

#[test]
fn what_cannot_be_followed_is_refused_and_nothing_changes() {
    let (source, standby, used) = (one_node(1), one_node(1), one_node(1));
    let other_slots =
        Cluster::start(1, &Options::shards(1).with(&["--cluster-copies", "1", "--default-slot-num", "8"]));
    assert_eq!(used.nodes[0].client().ask("SET own 1"), Value::ok());
    let from = |cluster: &Cluster| format!("follow {}", cluster.url);
    refused(&used, &from(&source), "this cluster has keys");
    refused(&source, &from(&source), "cannot follow itself");
    refused(&other_slots, &from(&source), "default_slot_num 16");
    refused(&standby, &format!("{} --table none", from(&source)), "no table \"none\"");
    refused(&standby, "follow etcd://127.0.0.1:1/shop", "HOST:PORT");
    refused(&standby, "promote", "no standby");
    refused(&standby, "switchover", "no standby");
    follow(&standby, &source);
    refused(&source, &from(&standby), "the source is a standby itself, of this cluster");
    refused(&standby, &from(&used), "the standby of another one");
    refused(&standby, "promote", "the source answers");
    let place = tempfile::tempdir().unwrap();
    refused(&standby, &format!("backup {}", place.path().display()), "back up its source");
    for cluster in [&source, &used, &other_slots] {
        assert_eq!(cluster.nodes[0].client().ask("SET more 1"), Value::ok());
    }
    assert_followed(&source, &standby, &[0]);
}

#[test]
fn some_tables_are_followed_at_a_bounded_rate_and_a_standby_that_lacks_slots_is_not_promoted() {
    let (mut source, standby) = (one_node(1), one_node(2));
    source.must("table add jobs --copies 1");
    source.must("table add cache --copies 1");
    let mut jobs = in_table(&source.nodes[0], 1);
    run_all(
        &mut jobs,
        &Vec::from_iter((0..300).map(|at| {
            args!["SET", format!("job{at}"), Vec::from_iter((0..10_000).map(|_| rand::random::<u8>()))]
        })),
    );
    fill(&mut source.nodes[0].client(), "first", 0..10, 10, &[]);
    let began = Instant::now();
    standby.must(&format!("follow {} --table jobs --max-rate 400kb --no-wait", source.url));
    eventually("the copy begins", || standby.tool("status").0.contains("16 more slots"));
    assert!(in_table(&standby.nodes[0], 1).ask("GET job1").error_text().starts_with("CLUSTERDOWN"));
    refused(&standby, "promote --force", "it has not copied 16 slots of table 1");
    refused(&standby, "switchover", "all tables");
    standby.must(&format!("follow {} --table jobs", source.url));
    assert!(began.elapsed() > Duration::from_secs(7), "3 MB at 400 kB a second");
    assert!(!standby.must("table list").contains("cache"));
    source.nodes[0].kill9();
    standby.must("promote");
    assert_eq!(
        [0, 1].map(|table| in_table(&standby.nodes[0], table).ask("DBSIZE")),
        [0, 300].map(Value::Int)
    );
}

#[test]
fn after_a_break_only_the_slots_are_copied_whose_records_are_gone() {
    let small_logs =
        ["--cluster-copies", "1", "--archive-backlog-bytes", "4MiB", "--binlog-retention-bytes", "4MiB"];
    let small_logs = options(1).with(&small_logs).with(&["--binlog-segment-bytes", "1MiB"]);
    let (mut source, mut standby) = (Cluster::start(1, &small_logs), one_node(1));
    fill(&mut source.nodes[0].client(), "key", 0..200, 100, &[]);
    follow(&standby, &source);
    standby.nodes[0].kill9();
    write_all_types(&mut source.nodes[0].client(), 0..30);
    source.nodes[0].kill9();
    source.nodes[0].restart();
    standby.nodes[0].restart();
    assert_followed(&source, &standby, &[0]);
    assert!(!logs(&standby).contains(COPIES));

    // Some of those keys and fields expire, and their deletion could be a record of another slot.
    assert_eq!(source.nodes[0].client().ask("FLUSHDB"), Value::ok());
    fill(&mut source.nodes[0].client(), "key", 0..200, 100, &[]);
    await_followed(&source, &standby);
    standby.nodes[0].kill9();
    let (mut client, dir) = (source.nodes[0].client(), source.nodes[0].data_dir().join("shard-000/log"));
    let mut write_much = || (0..20).for_each(|_| fill(&mut client, "key", 7..8, 200_000, &[]));
    write_much();
    let files = fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
    let needed = files.filter(|file| file.extension().is_some_and(|end| end == "log")).max().unwrap();
    eventually("the source gives up the log that the standby needs", || {
        write_much();
        !needed.exists()
    });
    standby.nodes[0].restart();
    assert_followed(&source, &standby, &[0]);
    assert!(
        logs(&standby).lines().any(|line| line.contains(COPIES) && line.ends_with("slots=1")),
        "{}",
        logs(&standby)
    );
}

fn saved_lines(node: &Server) -> String {
    let print = |dir: fs::DirEntry| {
        Command::new(haypile_binary()).arg("binlog").arg(dir.path()).output().unwrap().stdout
    };
    let dirs = fs::read_dir(node.data_dir().join("dropped")).into_iter().flatten().flatten();
    String::from_utf8(dirs.flat_map(print).collect()).unwrap()
}

#[test]
fn an_old_source_saves_what_only_it_has_and_fetches_only_those_keys() {
    let (mut old, mut new) = (one_node(2), one_node(1));
    let large = |name: &str, from: usize| {
        let fields = (from..from + 300).flat_map(|at| args![format!("field{at}"), "value"]);
        args!["HSET", name].into_iter().chain(fields).collect::<Vec<_>>()
    };
    let mut client = old.nodes[0].client();
    // The versions of these values are far above the indexes of a new cluster.
    (0..3000).for_each(|_| drop(client.ask("INCR {h}count")));
    run_all(&mut client, &["{h}grown", "{h}replaced", "{h}deleted", "{h}renewed"].map(|name| large(name, 0)));
    fill(&mut client, "key", 0..200, 100, &[]);
    follow(&new, &old);
    new.nodes[0].kill9();
    let only_old = [
        args!["SET", "key1", "only-old"],
        args!["DEL", "key2", "{h}replaced", "{h}deleted"],
        args!["SET", "extra", "1"],
    ];
    run_all(&mut client, &[&only_old[..], &[large("{h}grown", 300), large("{h}replaced", 600)]].concat());
    old.nodes[0].terminate();
    new.nodes[0].restart();
    assert!(new.must("promote").contains("with the source's state of 20"));

    let mut client = new.nodes[0].client();
    run_all(
        &mut client,
        &[args!["DEL", "{h}renewed"], large("{h}renewed", 900), args!["HSET", "{h}grown", "new", "1"]],
    );
    run_all(&mut client, &[args!["APPEND", "key1", "!"], args!["APPEND", "key3", "!"]]);
    assert_eq!([client.ask("HLEN {h}renewed"), client.ask("DBSIZE")], [Value::Int(300), Value::Int(205)]);
    new.nodes[0].terminate();
    new.nodes[0].restart();
    assert!(new.must("status").contains("does not follow this cluster, and may take writes"));
    old.nodes[0].restart();
    old.await_served();
    assert!(follow(&old, &new).contains("saved in the folder `dropped`"));
    assert_followed(&new, &old, &[0]);
    assert_eq!(old.nodes[0].client().ask("DBSIZE"), Value::Int(206));
    assert_eq!(old.nodes[0].client().ask("HGETALL {h}renewed").items().len(), 600);
    assert!(saved_lines(&old.nodes[0]).contains("only-old"));
    // It has read its own slot again where values have elements, and no slot of the source.
    assert!(!logs(&old).contains(COPIES) && !logs(&old).contains(FULL_COPY));
}

#[test]
fn an_interrupted_switchover_leaves_at_most_one_cluster_writable_and_the_same_command_ends_it() {
    let mut sites = [one_node(1), one_node(1)];
    follow(&sites[1], &sites[0]);
    let takes_writes = |cluster: &Cluster| cluster.nodes[0].client().ask("INCR count").int().is_some();
    let mut count = 0;
    for later_ms in [0, rand::random_range(0..600)] {
        let [source, standby] = &sites;
        count += i64::from(takes_writes(source));
        let mut command = Command::new(haypile_binary());
        let mut command =
            command.args(["cluster", "switchover", &standby.url]).stdout(Stdio::null()).spawn().unwrap();
        while takes_writes(source) {
            count += 1;
        }
        sleep(Duration::from_millis(later_ms));
        command.kill().unwrap();
        command.wait().unwrap();
        assert!(!takes_writes(source));
        let (said, has_succeeded) = standby.tool("switchover");
        assert!(has_succeeded || said.contains("no standby"), "{said}");
        assert_eq!(standby.nodes[0].client().ask("GET count"), Value::bulk(count.to_string()));
        assert!(!takes_writes(source));
        sites.reverse();
        assert_followed(&sites[0], &sites[1], &[0]);
    }
}

#[test]
fn a_switchover_is_given_up_only_at_the_standby_and_scripts_that_read_do_not_hold_up_the_next() {
    let (source, standby) = (one_node(1), one_node(1));
    follow(&standby, &source);
    standby.must(&format!("follow {} --max-rate 100kb", source.url));
    await_followed(&source, &standby);
    // The standby needs some seconds for this, so the command is still waiting when it is killed.
    let (mut client, large) =
        (source.nodes[0].client(), Vec::from_iter((0..500_000).map(|_| rand::random::<u8>())));
    run_all(&mut client, &[args!["SET", "large", large]]);
    let mut command = Command::new(haypile_binary());
    let mut command = command.args(["cluster", "switchover", &standby.url]).spawn().unwrap();
    eventually("the source hands over", || client.ask("SET other 1") != Value::ok());
    command.kill().unwrap();
    command.wait().unwrap();
    refused(&source, "promote", "--cancel");
    eventually("the standby says so", || standby.must("status").contains("no site takes writes"));
    assert!(standby.must("switchover --cancel").contains("the source takes writes"));
    assert_eq!(client.ask("SET other 2"), Value::ok());
    assert_eq!(standby.nodes[0].client().ask("SET other 3").error_text(), READONLY);
    assert_followed(&source, &standby, &[0]);

    let has_ended = AtomicBool::new(false);
    let (said, has_succeeded) = thread::scope(|scope| {
        for mut reader in [(); 4].map(|()| source.nodes[0].client()) {
            let (has_ended, read) =
                (&has_ended, args!["EVAL", "return redis.call('GET', KEYS[1])", "1", "other"]);
            scope.spawn(move || {
                while !has_ended.load(Ordering::Relaxed) {
                    run_all(&mut reader, &vec![read.clone(); 20]);
                }
            });
        }
        let outcome = standby.tool("switchover");
        has_ended.store(true, Ordering::Relaxed);
        outcome
    });
    assert!(has_succeeded, "{said}");
    assert_eq!(standby.nodes[0].client().ask("GET other"), Value::bulk("2"));
}

#[test]
fn a_source_takes_writes_again_if_it_is_told_to_hand_over_after_the_switchover_was_given_up() {
    let (source, standby) = (one_node(1), one_node(1));
    follow(&standby, &source);
    let ask = |of: &Cluster, request: Json| {
        let reply = of.nodes[0].client().must(&args!["HAYPILE-CLUSTER", "BACKUP", request.to_string(), ""]);
        reply.items()[0].said().parse::<Json>().unwrap()
    };
    let [cluster, id] =
        [&source, &standby].map(|of| ask(of, json!("Describe"))["Description"]["cluster"].take());
    let (since_ms, addresses) =
        (UNIX_EPOCH.elapsed().unwrap().as_millis() as u64, [standby.nodes[0].address()]);
    standby.must("switchover --cancel");
    let late = json!({"HandOver": {"standby": id, "addresses": addresses, "bytes_per_second": 0, "since_ms": since_ms}});
    ask(&source, json!({"Standby": {"OfCluster": {"cluster": cluster, "request": late}}}));
    assert!(source.must("events").contains("hands over"));
    await_followed(&source, &standby);
    assert_eq!(standby.nodes[0].client().ask("SET other 1").error_text(), READONLY);
}

#[test]
fn a_promoted_cluster_does_not_follow_its_old_source_because_of_an_earlier_switchover() {
    let (west, east) = (one_node(1), one_node(1));
    follow(&east, &west);
    east.must("switchover");
    let refusal = west.nodes[0].client().ask("ACL SETUSER dora on");
    assert!(refusal.error_text().starts_with("READONLY"), "{refusal:?}");
    west.must("promote --force");
    assert_eq!(west.nodes[0].client().ask("SET new 1"), Value::ok());
    refused(&west, &format!("follow {}", east.url), "The source comes first");
    follow(&east, &west);
    assert_followed(&west, &east, &[0]);
    assert_eq!(east.nodes[0].client().ask("GET new"), Value::bulk("1"));
}
