//! Nodes that answer, and cannot serve: their disks are full or slow, they stall, or they have no majority.
//!
//! Looks for: slots that stay with such a node, or are passed around; a status that calls them served; waits that add up.

use super::balance::{is_balanced, shares};
use haypile_tests::args;
use haypile_tests::disks::{SmallDisk, Writers, assert_kept};
use haypile_tests::filling::{each, existing, fill, noise};
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::{admin_page, eventually, metrics, take_writes};
use haypile_tests::preload::preload;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

const REBALANCING: [&str; 4] = ["--cluster-rebalance", "yes", "--cluster-rebalance-return-seconds", "1"];

/// Moves the directories of the first nodes to small disks.
fn on_disks(shards: u16, arguments: &[&str], disks: &[SmallDisk]) -> Cluster {
    let options = Options::shards(shards).with(&["--binlog-segment-bytes", "1MiB"]).with(arguments);
    let mut nodes: Vec<Server> = (0..3).map(|_| Server::prepare(options.clone())).collect();
    let addresses: Vec<String> = nodes.iter().map(|node| node.address().to_string()).collect();
    let url = format!("haypile://{}/shop", addresses.join(","));
    for (node, disk) in nodes.iter().zip(disks) {
        std::os::unix::fs::symlink(disk.data(), node.data_dir()).unwrap();
    }
    for node in &mut nodes {
        node.options = options.clone().with(&["--cluster", &url]);
        node.restart();
    }
    let cluster = Cluster { nodes, url };
    cluster.await_served();
    cluster
}

/// A node notices a full disk when it needs more space.
fn write_until_full(cluster: &Cluster, node: usize) {
    eventually("the disk is full", || {
        let sets: Vec<_> =
            (0..30).map(|key| args!["SET", format!("filler{key}"), noise(key, 30_000)]).collect();
        let mut client = cluster.nodes[2].client();
        // Writes may be refused, or their client disconnected.
        sets.iter().take_while(|set| client.call(set).is_ok()).for_each(drop);
        is_full(&cluster.nodes[node])
    });
}

fn is_full(node: &Server) -> bool {
    metrics(node).lines().any(|line| line.starts_with("haypile_disk_full") && line.ends_with(" 1"))
}

/// Waits until the other nodes have all slots of the first one. A status that has failed names no slots of any node.
fn await_handed_over(cluster: &Cluster) {
    let first = cluster.nodes[0].address().to_string();
    eventually("it has handed over", || {
        let others = shares(&cluster.tool("status").0).into_iter().filter(|(address, ..)| *address != first);
        others.map(|(_, own, _)| own).sum::<usize>() == 1024
    });
}

#[test]
fn a_primary_with_a_full_disk_hands_over_until_it_has_room() {
    let Some(disk) = SmallDisk::mount(400, 1) else { return };
    let arguments = [&REBALANCING[..], &["--cluster-consistency", "majority"]].concat();
    let cluster = on_disks(1, &arguments, std::slice::from_ref(&disk));
    let writers = Writers::start(&[cluster.nodes[1].address()], "w", true);
    writers.await_more(100);
    disk.fill();
    write_until_full(&cluster, 0);
    let began = Instant::now();
    await_handed_over(&cluster);
    println!("it has handed over after {:.1?}", began.elapsed());
    assert!(began.elapsed() < Duration::from_secs(15));
    fill(&mut cluster.nodes[1].client(), "key", 0..300, 100, &[]);
    let (status, address) = (cluster.must("status"), cluster.nodes[0].address());
    assert!(status.contains(&format!("{address} has a full disk")), "{status}");
    assert!(status.contains("for table 0, no node may fail"), "{status}");
    assert!(
        admin_page(&cluster.nodes[1], "/api/now").contains(&format!("The disk of node {address} is full."))
    );
    disk.make_room();
    eventually("it has its share again", || is_balanced(&cluster.tool("status").0, 3));
    assert_kept(&cluster.nodes[0], &writers.stop());
}

#[test]
fn slots_that_refuse_writes_are_not_called_served() {
    let Some(disk) = SmallDisk::mount(400, 1) else { return };
    let cluster = on_disks(1, &["--cluster-copies", "1"], std::slice::from_ref(&disk));
    fill(&mut cluster.nodes[1].client(), "key", 0..300, 100, &[]);
    disk.fill();
    write_until_full(&cluster, 0);
    let (status, is_served) = cluster.tool("status");
    assert!(!is_served && status.contains(" takes no writes now"), "{status}");
    let deleted = each(&mut cluster.nodes[1].client(), 0..300, |key| args!["DEL", format!("key{key}")]);
    assert!(deleted.iter().all(|reply| reply.int() == Some(1)), "{deleted:?}");
}

#[test]
fn reads_and_deletions_of_an_async_table_go_on_when_all_disks_are_full() {
    let Some(disks) = (0..3).map(|_| SmallDisk::mount(400, 1)).collect::<Option<Vec<_>>>() else { return };
    let cluster = on_disks(1, &["--cluster-consistency", "async"], &disks);
    let mut client = cluster.nodes[1].client();
    fill(&mut client, "key", 0..300, 100, &[]);
    disks.iter().for_each(SmallDisk::fill);
    (0..3).for_each(|node| write_until_full(&cluster, node));
    let primaries = || Vec::from_iter((0..3).map(|node| cluster.primary_slots(node)));
    // Longer than a hand-over takes to begin.
    sleep(Duration::from_secs(5));
    let before = primaries();
    sleep(Duration::from_secs(5));
    assert_eq!(primaries(), before);
    assert!(!cluster.tool("status").1);
    assert_eq!(existing(&mut client, "key", 0..300), 300);
    let deleted = each(&mut client, 0..200, |key| args!["DEL", format!("key{key}")]);
    assert!(deleted.iter().all(|reply| reply.int() == Some(1)), "{deleted:?}");
    delete_in_programs(&mut client, 200..240, 1);
    // Transactions over nodes are refused, and keep nobody from reading their keys meanwhile.
    for deletions in [(240..300).map(|key| deletion_of(key..key + 1)).collect(), vec![deletion_of(240..300)]]
    {
        client.must_all(&[vec![args!["MULTI"]], deletions].concat());
        let refused = thread::scope(|scope| {
            let exec = scope.spawn(|| client.ask("EXEC").error_text());
            while !exec.is_finished() {
                let began = Instant::now();
                assert_eq!(existing(&mut cluster.nodes[0].client(), "key", 240..300), 60);
                assert!(began.elapsed() < Duration::from_secs(3));
                sleep(Duration::from_millis(100));
            }
            exec.join().unwrap()
        });
        assert!(refused.starts_with("CLUSTERDOWN"), "{refused}");
    }
    assert_eq!(client.must(&deletion_of(240..300)), Value::Int(60));
    assert_eq!(existing(&mut client, "key", 0..300), 0);
}

fn deletion_of(keys: Range<usize>) -> Vec<Vec<u8>> {
    args!["DEL"].into_iter().chain(keys.map(|key| format!("key{key}").into())).collect()
}

/// Deletes keys in scripts and in transactions, so many in each.
fn delete_in_programs(client: &mut Client, keys: Range<usize>, at_once: usize) {
    for (round, first) in keys.step_by(at_once).enumerate() {
        let (deletion, deleted) = (deletion_of(first..first + at_once), Value::Int(at_once as i64));
        if round % 2 == 0 {
            let script = args!["EVAL", "return redis.call('del', unpack(KEYS))", at_once.to_string()];
            assert_eq!(client.must(&[&script[..], &deletion[1..]].concat()), deleted);
        } else {
            assert_eq!(client.ask("MULTI"), Value::ok());
            client.must(&deletion);
            assert_eq!(client.ask("EXEC"), Value::Array(vec![deleted]));
        }
    }
}

#[test]
fn so_do_scripts_and_transactions_over_nodes_that_need_a_majority() {
    let Some(disks) = (0..3).map(|_| SmallDisk::mount(400, 1)).collect::<Option<Vec<_>>>() else { return };
    let cluster = on_disks(2, &["--cluster-consistency", "majority"], &disks);
    fill(&mut cluster.nodes[1].client(), "key", 0..300, 100, &[]);
    assert_eq!(
        cluster.nodes[1].client().must(&args!["SET", "{large}1", noise(1, 1_000_000).repeat(20)]),
        Value::ok()
    );
    let lists = Vec::from_iter((0..10).map(|list| format!("list{list}").into_bytes()));
    each(&mut cluster.nodes[1].client(), 0..10, |list| args!["RPUSH", lists[list], "1", "2", "3", "4"]);
    disks.iter().for_each(SmallDisk::fill);
    write_until_most_are_full(&cluster);
    write_until_no_shard_has_space(&cluster);
    let mut client = cluster.nodes[1].client();
    let pop = "local last for _, key in ipairs(KEYS) do last = redis.call('lpop', key) end return last";
    assert_eq!(client.must(&[&args!["EVAL", pop, "10"][..], &lists].concat()), Value::bulk("1"));
    assert_eq!(client.ask("MULTI"), Value::ok());
    lists.iter().for_each(|list| drop(client.must(&args!["EVAL", pop, "1", list])));
    assert_eq!(client.ask("EXEC"), Value::Array(vec![Value::bulk("2"); 10]));
    assert_eq!(
        each(&mut client, 0..10, |list| args!["EVAL", pop, "1", lists[list]]),
        vec![Value::bulk("3"); 10]
    );
    let renamed = client.must(&args![
        "EVAL",
        "return redis.call('rename', KEYS[1], KEYS[2])",
        "2",
        "{large}1",
        "{large}2"
    ]);
    assert_refused(&renamed, "OOM");
    delete_in_programs(&mut client, 0..40, 1);
    delete_in_programs(&mut client, 40..140, 10);
    assert_eq!(client.must(&deletion_of(140..200)), Value::Int(60));
    for key in 200..220 {
        let set = client.must(&args![
            "EVAL",
            "redis.call('del', KEYS[1]) redis.call('set', KEYS[1], 'v')",
            "1",
            format!("key{key}")
        ]);
        assert_refused(&set, "OOM");
    }
    assert_refused(&client.ask("MSET key200 v key201 v key202 v key203 v key204 v"), "CLUSTERDOWN");

    disks.iter().for_each(SmallDisk::make_room);
    take_writes(&cluster.nodes);
    assert_eq!([0..200, 200..300].map(|keys| existing(&mut client, "key", keys)), [0, 100]);
    for key in 200..220 {
        let set = args!["EVAL", "return redis.call('set', KEYS[1], 'v')", "1", format!("key{key}")];
        eventually("scripts add data again", || client.must(&set) == Value::ok());
    }
}

/// The primary's own disk may be among the full ones, and then the error says so.
fn assert_refused(reply: &Value, for_replicas: &str) {
    let said = reply.error_text();
    assert!(said.starts_with(for_replicas) || said.starts_with("ERR no space left on the disk"), "{reply:?}");
}

fn write_until_most_are_full(cluster: &Cluster) {
    eventually("most disks are full", || {
        let mut client = cluster.nodes[1].client();
        let mut set =
            |key| client.call(&args!["MSET", format!("filler{key}"), noise(key, 30_000), "last", "1"]).ok();
        !(0..100).all(|key| set(key) == Some(Value::ok()))
            && cluster.nodes.iter().filter(|node| is_full(node)).count() >= 2
    });
    // Longer than clients wait for replicas, and than a hand-over takes to begin.
    sleep(Duration::from_secs(8));
}

/// A node counts as full when one of its shards is. Its other shard and the third node may still be a majority with space.
fn write_until_no_shard_has_space(cluster: &Cluster) {
    let is_taken = |key: usize| {
        let script = "return redis.call('set', KEYS[1], ARGV[1])";
        let set = args!["EVAL", script, "1", format!("filler{key}"), noise(key, 30_000)];
        cluster.nodes[1].client().call(&set).is_ok_and(|reply| reply == Value::ok())
    };
    eventually("no shard takes writes", || (0..40).filter(|key| is_taken(*key)).count() == 0);
    sleep(Duration::from_secs(8));
}

#[test]
fn so_do_those_that_need_a_majority() {
    let Some(disks) = (0..3).map(|_| SmallDisk::mount(400, 1)).collect::<Option<Vec<_>>>() else { return };
    let mut cluster = on_disks(2, &["--cluster-consistency", "majority"], &disks);
    // So that a command with several keys stays on one node, and writes both of its shards.
    cluster.must("table set 0 --layout single");
    eventually("one node leads", || shares(&cluster.tool("status").0).iter().any(|share| share.1 == 1024));
    fill(&mut cluster.nodes[1].client(), "key", 0..300, 100, &[]);
    fill(&mut cluster.nodes[1].client(), "{many}", 0..2000, 1, &[]);
    disks.iter().for_each(SmallDisk::fill);
    write_until_most_are_full(&cluster);
    let mut client = cluster.nodes[1].client();
    assert_eq!(existing(&mut client, "key", 0..300), 300);
    let deleted = each(&mut client, 0..100, |key| args!["DEL", format!("key{key}")]);
    assert!(deleted.iter().all(|reply| reply.int() == Some(1)), "{deleted:?}");
    let many = args!["DEL"].into_iter().chain((0..2000).map(|key| format!("{{many}}{key}").into()));
    assert_eq!(client.must(&Vec::from_iter(many)), Value::Int(2000));
    let deleted = each(&mut client, 5..10, |from| deletion_of(20 * from..20 * (from + 1)));
    assert!(deleted.iter().all(|reply| reply.int() == Some(20)), "{deleted:?}");
    assert!(!cluster.tool("status").1);

    disks.iter().for_each(SmallDisk::make_room);
    take_writes(&cluster.nodes);
    let primary = (0..3).find(|node| !cluster.primary_slots(*node).is_empty()).unwrap();
    eventually("a node may fail", || cluster.tool("status").0.contains("1 node may fail"));
    cluster.nodes[primary].kill9();
    let other = &cluster.nodes[(primary + 1) % 3];
    take_writes(std::slice::from_ref(other));
    assert_eq!([0..200, 200..300].map(|keys| existing(&mut other.client(), "key", keys)), [0, 100]);
}

/// Has these nodes stand still for two seconds at a time while `work` runs.
fn stalling<T>(nodes: &[Server], work: impl FnOnce() -> T) -> T {
    struct Ends<'a>(&'a AtomicBool);
    impl Drop for Ends<'_> {
        fn drop(&mut self) {
            self.0.store(true, Relaxed);
        }
    }
    let ends = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !ends.load(Relaxed) {
                nodes.iter().for_each(|node| node.signal("STOP"));
                sleep(Duration::from_millis(2_000));
                nodes.iter().for_each(|node| node.signal("CONT"));
                sleep(Duration::from_millis(200));
            }
        });
        let _ends = Ends(&ends);
        work()
    })
}

#[test]
fn a_primary_that_keeps_stalling_hands_over_and_loses_no_write() {
    let cluster = Cluster::three(&REBALANCING);
    let writers = Writers::start(&[cluster.nodes[1].address(), cluster.nodes[2].address()], "w", false);
    let address = cluster.nodes[0].address();
    stalling(&cluster.nodes[..1], || {
        let began = Instant::now();
        eventually("it has handed over", || {
            cluster.nodes[0].log_tail().contains("keeps stalling: other nodes")
        });
        println!("it has handed over after {:.1?}", began.elapsed());
        eventually("all name it", || {
            cluster.tool("status").0.contains(&format!("{address} keeps stalling"))
                && admin_page(&cluster.nodes[1], "/api/now")
                    .contains(&format!("Node {address} keeps stalling."))
                && metrics(&cluster.nodes[2])
                    .contains(&format!("haypile_node_stalling{{node=\"{address}\"}} 1"))
        });
        // Slots whose copies lag follow in a later step.
        await_handed_over(&cluster);
        writers.await_more(1_000);
        assert!(cluster.primary_slots(0).is_empty(), "the rebalancing gives it none");
    });
    eventually("it has its share again", || is_balanced(&cluster.tool("status").0, 3));
    assert_kept(&cluster.nodes[0], &writers.stop());
}

/// A node is slow while the directory SLOW has a file with its process id.
const IS_SLOW: &str = r#"
    #include <stdio.h>
    #include <string.h>
    #include <sys/prctl.h>
    #include <sys/syscall.h>
    #include <time.h>
    #include <unistd.h>
    static int is_slow(void) {
        char path[4096];
        sprintf(path, "SLOW/%d", getpid());
        return !access(path, F_OK);
    }
"#;

const SLOW_SYNCS: &str = r"
    int fdatasync(int file) {
        if (is_slow()) usleep(300000);
        return syscall(SYS_fdatasync, file);
    }
";

/// A core stands still for 0.8 s of each second, and all other threads go on.
const BLOCKED_CORES: &str = r#"
    int clock_gettime(clockid_t clock, struct timespec *now) {
        static __thread time_t last;
        char name[16];
        if (time(0) != last) {
            last = time(0);
            prctl(PR_GET_NAME, name);
            if (!strncmp(name, "core-", 5) && is_slow()) usleep(800000);
        }
        return syscall(SYS_clock_gettime, clock, now);
    }
"#;

/// A core is busy with other work for four fifths of the time, as it would be with a crowd of clients.
const BUSY_CORES: &str = r#"
    static long micros(clockid_t clock) {
        struct timespec now;
        syscall(SYS_clock_gettime, clock, &now);
        return now.tv_sec * 1000000 + now.tv_nsec / 1000;
    }
    int clock_gettime(clockid_t clock, struct timespec *now) {
        static __thread long last;
        char name[16];
        if (micros(CLOCK_MONOTONIC) > last + 50000) {
            prctl(PR_GET_NAME, name);
            if (!strncmp(name, "core-", 5) && is_slow()) {
                for (long end = micros(CLOCK_THREAD_CPUTIME_ID) + 200000; micros(CLOCK_THREAD_CPUTIME_ID) < end;) {}
            }
            last = micros(CLOCK_MONOTONIC);
        }
        return syscall(SYS_clock_gettime, clock, now);
    }
"#;

/// A core gets a tenth of the time, in short turns, as under a CPU quota.
const THROTTLED_CORES: &str = r#"
    int clock_gettime(clockid_t clock, struct timespec *now) {
        static __thread long last;
        char name[16];
        syscall(SYS_clock_gettime, CLOCK_MONOTONIC, now);
        if (now->tv_sec * 10 + now->tv_nsec / 100000000 != last) {
            last = now->tv_sec * 10 + now->tv_nsec / 100000000;
            prctl(PR_GET_NAME, name);
            long left_us = 90000 - now->tv_nsec / 1000 % 100000;
            if (!strncmp(name, "core-", 5) && left_us > 0 && is_slow()) usleep(left_us);
        }
        return syscall(SYS_clock_gettime, clock, now);
    }
"#;

const SLOW_READS: &str = r#"
    ssize_t pread(int file, void *into, size_t bytes, off_t at) {
        if (is_slow()) usleep(200000);
        return syscall(SYS_pread64, file, into, bytes, at);
    }
    ssize_t pread64(int, void *, size_t, off_t) __attribute__((alias("pread")));
"#;

fn hands_over_when_slow(source: &str, appendfsync: &'static str) {
    let dir = tempfile::tempdir().unwrap();
    let (_library, under) = preload(&(IS_SLOW.replace("SLOW", dir.path().to_str().unwrap()) + source));
    let cluster = Cluster::start(3, &Options { under, ..Options::shards(1).appendfsync(appendfsync) });
    let slow = dir.path().join(cluster.nodes[0].pid().to_string());
    let writers = Writers::start(&[cluster.nodes[1].address(), cluster.nodes[2].address()], "w", false);
    writers.await_more(100);
    std::fs::write(&slow, "").unwrap();
    let began = Instant::now();
    await_handed_over(&cluster);
    println!("it has handed over after {:.1?}", began.elapsed());
    writers.await_more(500);
    // Only the slow node itself can tell, and the status gives it two seconds.
    let named = format!("{} keeps stalling", cluster.nodes[0].address());
    eventually("status names it", || cluster.tool("status").0.contains(&named));
    std::fs::remove_file(slow).unwrap();
    assert_kept(&cluster.nodes[1], &writers.stop());
}

#[test]
fn a_primary_whose_clients_wait_for_its_disk_hands_over() {
    hands_over_when_slow(SLOW_SYNCS, "always");
}

#[test]
fn a_primary_whose_core_keeps_blocking_hands_over() {
    hands_over_when_slow(BLOCKED_CORES, "everysec");
}

#[test]
fn a_primary_that_gets_little_cpu_hands_over() {
    hands_over_when_slow(THROTTLED_CORES, "everysec");
}

#[test]
fn a_primary_that_is_far_busier_than_the_others_hands_over() {
    hands_over_when_slow(BUSY_CORES, "everysec");
}

/// A read for each slot would take over half a minute.
#[test]
fn slots_are_taken_over_without_reading_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let (_library, under) = preload(&(IS_SLOW.replace("SLOW", dir.path().to_str().unwrap()) + SLOW_READS));
    let mut cluster = Cluster::start(3, &Options { under, ..Options::shards(1).measured() });
    // More than the memtables hold.
    fill(&mut cluster.nodes[0].client(), "key", 0..50_000, 2_000, &[]);
    // One of the next primaries has seen the writes, and the other finds them at its start.
    cluster.nodes[1].terminate();
    cluster.nodes[1].restart();
    eventually("it has caught up", || admin_page(&cluster.nodes[1], "/readyz?cluster").contains(" 200 OK"));
    for node in &cluster.nodes[1..] {
        std::fs::write(dir.path().join(node.pid().to_string()), "").unwrap();
    }
    let began = Instant::now();
    cluster.nodes[0].terminate();
    take_writes(&cluster.nodes[1..]);
    assert!(began.elapsed() < Duration::from_secs(15), "{:?}", began.elapsed());
}

/// Acknowledged writes per second.
fn rate(writers: &Writers) -> f64 {
    let (began, before) = (Instant::now(), writers.count());
    sleep(Duration::from_secs(3));
    (writers.count() - before) as f64 / began.elapsed().as_secs_f64()
}

#[test]
#[ignore = "compares rates, and needs an idle machine"]
fn writes_are_back_at_four_fifths_of_their_rate_within_fifteen_seconds() {
    let mut failed = Vec::new();
    for consistency in ["async", "majority"] {
        for fault in ["a full disk", "stalls"] {
            let Some(disk) = SmallDisk::mount(400, 1) else { return };
            let cluster = on_disks(1, &["--cluster-consistency", consistency], std::slice::from_ref(&disk));
            let writers =
                Writers::start(&[cluster.nodes[1].address(), cluster.nodes[2].address()], "w", false);
            writers.await_more(1_000);
            let before = rate(&writers);
            let later = || {
                sleep(Duration::from_secs(12));
                rate(&writers)
            };
            let after = if fault == "stalls" {
                stalling(&cluster.nodes[..1], later)
            } else {
                disk.fill();
                write_until_full(&cluster, 0);
                later()
            };
            println!(
                "{consistency}, {fault}: {before:.0} writes a second before, {after:.0} in seconds 12 to 15"
            );
            failed.extend((after < 0.8 * before).then_some((consistency, fault)));
        }
    }
    assert_eq!(failed, []);
}

#[test]
fn nodes_that_stall_alike_keep_their_slots() {
    let cluster = Cluster::three(&[]);
    stalling(&cluster.nodes, || {
        eventually("all have noticed", || {
            metrics(&cluster.nodes[0])
                .lines()
                .filter(|of| of.starts_with("haypile_node_stalling") && of.ends_with(" 1"))
                .count()
                == 3
        });
    });
    take_writes(&cluster.nodes);
    assert!(cluster.nodes.iter().all(|node| !node.log_tail_of(1 << 20).contains("other nodes have taken")));
}

#[test]
fn slots_that_lose_their_majority_do_not_pause_an_async_table() {
    let cluster = Cluster::start(3, &Options::shards(1).measured());
    cluster.must("table add cache --copies 1 --layout single");
    // A process gives up no slots in its first six seconds.
    sleep(Duration::from_secs(6));
    cluster.await_served();
    let (address, ..) = shares(&cluster.must("status")).into_iter().max_by_key(|(_, own, _)| *own).unwrap();
    let primary = cluster.nodes.iter().position(|node| node.address().to_string() == address).unwrap();
    let mut client = cluster.nodes[primary].client();
    assert_eq!(client.ask("SELECT 1"), Value::ok());
    (0..3).filter(|node| *node != primary).for_each(|node| cluster.nodes[node].signal("KILL"));
    let (began, mut longest) = (Instant::now(), Duration::ZERO);
    while began.elapsed() < Duration::from_secs(5) {
        let sent = Instant::now();
        assert_eq!(client.ask("SET key v"), Value::ok());
        longest = longest.max(sent.elapsed());
        sleep(Duration::from_millis(1));
    }
    assert!(longest < Duration::from_millis(450), "{longest:?}");
}

#[test]
fn without_a_majority_a_pipeline_waits_about_as_long_as_one_command() {
    // A node that is suspended is given ten seconds to answer.
    for (signal, wait_s) in [("KILL", 12), ("STOP", 25)] {
        let cluster = Cluster::three(&[]);
        cluster.nodes[1..].iter().for_each(|node| node.signal(signal));
        // Until the others count as silent, the page may show reports from before the nodes had their first lease.
        eventually("its lease has ended", || {
            let page = admin_page(&cluster.nodes[0], "/api/now");
            let is_silent = |node: &Server| page.contains(&format!("Node {} is silent.", node.address()));
            page.contains("does not serve") && cluster.nodes[1..].iter().all(is_silent)
        });
        let command = |n: usize| match n % 10 {
            9 => args!["MSET", "a", "v", "b", "v", "c", "v", "d", "v"],
            _ => args!["SET", format!("key{n}"), "v"],
        };
        let began = Instant::now();
        let replies = each(&mut cluster.nodes[0].client(), 0..40, command);
        println!("after {signal}, a pipeline of 40 fails in {:.1?}", began.elapsed());
        assert!(replies.iter().all(|reply| !reply.error_text().is_empty()), "{replies:?}");
        assert!(began.elapsed() < Duration::from_secs(wait_s), "{:?} after {signal}", began.elapsed());
    }
}
