//! Small changes that are logged or flushed as whole values; patches that give another value on a replica or after a crash, also if
//! their bases are only on disk or are damaged; and patches that reach a reader which cannot apply them.

use haypile_tests::args;
use haypile_tests::damage::{data_files, flip_in, noise, wait_until_healed};
use haypile_tests::harness::{Client, Options, Server, Value, haypile_binary};
use haypile_tests::nodes::power::{files, log_dir, put_back};
use haypile_tests::nodes::{assert_same, caught_up, contents, eventually, info, is_up, replicate};
use haypile_tests::preload::preload;
use haypile_tests::small_changes::{change, change_all, change_on_two_shards, keys, make_all};
use std::process::Command;

fn logged(server: &Server) -> u64 {
    server.client().info("log_bytes")
}

/// Afterwards the values are only in the files.
fn cool(server: &mut Server) {
    server.terminate();
    server.restart();
}

fn pair(shards: [u16; 2]) -> [Server; 2] {
    let [primary, mut replica] = shards.map(|shards| Server::start(Options::shards(shards)));
    replicate(&replica, &primary);
    replica.options =
        replica.options.clone().with(&["--replicaof", &format!("127.0.0.1 {}", primary.port())]);
    eventually("the link is up", || is_up(&replica));
    [primary, replica]
}

fn has_asked_for_copy(replica: &Server) -> bool {
    replica.log_tail_of(1 << 20).contains("a patch of the primary changes is not here")
}

fn assert_changes_log_at_most(max_bytes: u64, change: fn(&mut Client, &str, usize)) {
    const ROUNDS: usize = 10;
    let mut nodes = pair([2, 3]);
    make_all(&mut nodes[0].client());
    let mut large = Vec::new();
    for first in [10, 20] {
        for key in keys() {
            eventually("the replica follows", || caught_up(&nodes[1], &nodes[0]));
            let before = nodes.each_ref().map(logged);
            (first..first + ROUNDS).for_each(|round| change(&mut nodes[0].client(), key, round));
            eventually("the replica follows", || caught_up(&nodes[1], &nodes[0]));
            let each = [0, 1].map(|at| (logged(&nodes[at]) - before[at]) / ROUNDS as u64);
            large.extend(each.iter().any(|bytes| !(1..=max_bytes).contains(bytes)).then_some((key, each)));
        }
        assert_same(&nodes[1], &nodes[0]);
        nodes.iter_mut().rev().for_each(cool);
    }
    assert_eq!(large, []);
    assert!(!has_asked_for_copy(&nodes[1]));
}

#[test]
fn a_small_change_of_any_type_logs_few_bytes_on_a_primary_and_on_its_replica() {
    assert_changes_log_at_most(500, change);
}

/// The change is logged twice, since the commit record has it too. On the replica, each of three shards adds records that
/// enclose its share.
#[test]
fn a_small_change_in_a_transaction_on_several_shards_logs_few_bytes() {
    assert_changes_log_at_most(1_750, change_on_two_shards);
}

/// The second flush gives a store the format in which the later ones write patches.
#[test]
fn a_flush_of_small_changes_writes_few_bytes_on_a_primary_and_on_its_replica() {
    let mut nodes = pair([2, 2]);
    make_all(&mut nodes[0].client());
    let mut flushed = Vec::new();
    for (round, change) in
        [|_: &mut Client, _: &str, _| {}, change, change, change_on_two_shards].into_iter().enumerate()
    {
        let before = nodes.each_ref().map(data_files);
        keys().for_each(|key| change(&mut nodes[0].client(), key, 10 + round));
        assert_same(&nodes[1], &nodes[0]);
        let expected = contents(&nodes[0]);
        nodes.iter_mut().rev().for_each(cool);
        assert!(nodes.iter().all(|node| contents(node) == expected), "round {round}");
        flushed.push([0, 1].map(|at| {
            let new = data_files(&nodes[at]).into_iter().filter(|file| !before[at].contains(file));
            new.map(|file| file.metadata().unwrap().len()).sum::<u64>()
        }));
    }
    assert!(
        [0, 1].iter().all(|at| flushed[2..].iter().all(|bytes| bytes[*at] < flushed[1][*at] / 3)),
        "{flushed:?}"
    );
}

#[test]
fn a_key_whose_flushed_patch_has_lost_its_base_answers_errors_until_a_replica_heals_it() {
    let ([mut primary, replica], value) = (pair([1, 1]), noise(3, 20_000));
    for key in ["j", "k"] {
        primary.client().must(&args!["SET", key, &value[usize::from(key == "j") * 10_000..]]);
    }
    for key in ["", "j", "k"] {
        primary.client().must(&args!["APPEND", key, "more"]);
        eventually("the replica follows", || caught_up(&replica, &primary));
        cool(&mut primary);
    }
    assert_eq!(flip_in(&primary, &value[5_000..5_032]), 1, "only the base has these bytes");
    cool(&mut primary);
    let expected = Value::bulk([&value[..], b"more"].concat());
    eventually("it is healed", || {
        let reply = primary.client().ask("GET k");
        assert!(reply == expected || !reply.error_text().is_empty());
        reply == expected
    });
    wait_until_healed(&primary);
    assert_same(&replica, &primary);
}

/// These go on when the disk is at its bound, and so are committed in another way.
#[test]
fn a_small_change_on_several_shards_that_adds_no_data_logs_few_bytes() {
    let [primary, replica] = pair([2, 2]);
    let mut client = primary.client();
    for key in ["{low}", "{red}"] {
        (0..30).for_each(|at| drop(client.must(&args!["RPUSH", key, noise(at, 100)])));
    }
    for lines in ["LMPOP 2 {low} {red} LEFT", "BRPOP {red} {low} 1", "MULTI;LPOP {low};LPOP {red};EXEC"] {
        let before = logged(&primary);
        lines.split(';').for_each(|line| assert_eq!(client.ask(line).error_text(), ""));
        assert!((1..500).contains(&(logged(&primary) - before)), "{lines}");
    }
    assert_same(&replica, &primary);
    assert!(!has_asked_for_copy(&replica));
}

#[test]
fn the_patches_of_a_commit_record_are_recovered_on_all_its_shards() {
    let [mut primary, mut replica] = pair([2, 2]);
    for key in ["{low}", "{red}"] {
        primary.client().must(&args!["SET", key, noise(1, 10_000)]);
    }
    assert_same(&replica, &primary);
    replica.terminate();
    cool(&mut primary);
    let participant = log_dir(&primary, 1);
    let (before, logged_before, mut client) = (files(&participant), logged(&primary), primary.client());
    for line in ["MULTI", "APPEND {low} more", "APPEND {red} more", "EXEC"] {
        assert_eq!(client.ask(line).error_text(), "");
    }
    assert!(logged(&primary) - logged_before < 1_000);
    let expected = contents(&primary);
    primary.kill9();
    put_back(&participant, &before);
    primary.restart();
    assert!(primary.log_tail().contains("added a missing participant record"));
    replica.restart();
    assert_same(&replica, &primary);
    assert!(contents(&primary) == expected);
    assert!(!has_asked_for_copy(&replica));
}

#[test]
fn patches_are_replayed_over_the_files_after_a_crash() {
    let mut node = Server::start(Options::shards(2));
    make_all(&mut node.client());
    cool(&mut node);
    change_all(&mut node.client(), 10..15);
    let expected = contents(&node);
    for _ in 0..2 {
        node.kill9();
        node.restart();
        assert!(contents(&node) == expected);
    }
}

/// The records of other keys that arrive with a transaction are applied with it.
#[test]
fn a_replica_reads_many_bases_from_its_disk_also_within_transactions() {
    let [primary, mut replica] = pair([2, 2]);
    let each = |command: &dyn Fn(u64) -> Vec<Vec<u8>>| {
        let replies = primary.client().must_all(&(0..3_000).map(command).collect::<Vec<_>>());
        assert!(replies.iter().all(|reply| reply.error_text().is_empty()));
    };
    each(&|at| args!["SET", format!("k{at}"), noise(at, 2_000)]);
    for has_transactions in [false, true] {
        eventually("the replica follows", || caught_up(&replica, &primary));
        replica.terminate();
        each(&|at| match at % 10 {
            0 if has_transactions => args!["MSET", "{low}", at.to_string(), "{red}", at.to_string()],
            _ => args!["APPEND", format!("k{}", at * 7 % 2_000), "more"],
        });
        replica.restart();
        assert_same(&replica, &primary);
    }
    assert!(!has_asked_for_copy(&replica));
}

#[test]
fn a_replica_that_has_lost_the_base_of_a_patch_gets_the_value_all_the_same() {
    for lines in [&["APPEND k more"][..], &["MSET {low} 1 {red} 1", "APPEND k more", "MSET {low} 2 {red} 2"]]
    {
        let ([primary, mut replica], value) = (pair([2, 2]), noise(1, 20_000));
        primary.client().must(&args!["SET", "k", &value]);
        eventually("the replica follows", || caught_up(&replica, &primary));
        replica.terminate();
        assert_eq!(flip_in(&replica, &value[9_000..9_032]), 1);
        lines.iter().for_each(|line| assert_eq!(primary.client().ask(line).error_text(), ""));
        replica.restart();
        eventually("it has the value", || {
            replica.client().ask("GET k") == Value::bulk([&value[..], b"more"].concat())
        });
        assert!(has_asked_for_copy(&replica));
        assert_same(&replica, &primary);
    }
}

#[test]
fn a_key_whose_base_is_damaged_at_a_crash_answers_errors_until_a_replica_heals_it() {
    let ([mut primary, mut replica], value) = (pair([1, 1]), noise(2, 20_000));
    primary.client().must(&args!["SET", "k", &value]);
    cool(&mut primary);
    assert_eq!(primary.client().ask("APPEND k more"), Value::Int(20_004));
    eventually("the replica follows", || caught_up(&replica, &primary));
    primary.kill9();
    assert_eq!(flip_in(&primary, &value[9_000..9_032]), 1);
    replica.signal("STOP");
    primary.begin_restart();
    eventually("it has replayed its log", || primary.log_tail().contains("a damaged file is replaced"));
    replica.signal("CONT");
    let expected = Value::bulk([&value[..], b"more"].concat());
    eventually("it is healed", || {
        let reply = primary.answers().then(|| primary.client().ask("GET k"));
        assert!(reply.as_ref().is_none_or(|reply| *reply == expected || !reply.error_text().is_empty()));
        reply.as_ref() == Some(&expected)
    });
    wait_until_healed(&primary);
    assert_same(&replica, &primary);
    replica.end();
}

/// While a file exists, a block with a certain word cannot be read, although it is not damaged.
const UNREADABLE: &str = r#"
    #define _GNU_SOURCE
    #include <errno.h>
    #include <string.h>
    #include <sys/syscall.h>
    #include <unistd.h>
    ssize_t pread(int fd, void *to, size_t len, off_t at) {
        ssize_t got = syscall(SYS_pread64, fd, to, len, at);
        if (got > 0 && memmem(to, got, "unreadable", 10) && syscall(SYS_access, "SWITCH", F_OK) == 0) return errno = EMFILE, -1;
        return got;
    }
    ssize_t pread64(int, void *, size_t, off_t) __attribute__((alias("pread")));
"#;

#[test]
fn a_base_that_cannot_be_read_does_not_hold_up_a_replica_for_ever() {
    let [primary, mut replica] = pair([1, 1]);
    let dir = tempfile::tempdir().unwrap();
    let switch = dir.path().join("switch");
    let (_library, under) = preload(&UNREADABLE.replace("SWITCH", switch.to_str().unwrap()));
    // A start reads the first block of the file.
    primary.client().must(&args!["SET", "{k}1", noise(6, 10_000)]);
    primary.client().must(&args!["SET", "{k}2", [noise(5, 10_000), b"unreadable".into()].concat()]);
    eventually("the replica follows", || caught_up(&replica, &primary));
    // Reads of io_uring would pass the library by.
    replica.options = Options { under, ..replica.options.clone().with(&["--io-backend", "epoll"]) };
    cool(&mut replica);
    eventually("the link is up", || is_up(&replica));
    std::fs::write(&switch, "").unwrap();
    assert_eq!(primary.client().ask("APPEND {k}2 more"), Value::Int(10_014));
    eventually("it gives up", || has_asked_for_copy(&replica));
    std::fs::remove_file(&switch).unwrap();
    assert_same(&replica, &primary);
}

#[test]
fn the_last_value_of_a_dropped_patch_is_saved() {
    let [mut first, mut second] = pair([2, 2]);
    let text = "a long text, ".repeat(100);
    first.client().must(&args!["SET", "k", &text]);
    eventually("the replica follows", || caught_up(&second, &first));
    second.terminate();
    (0..3).for_each(|_| drop(first.client().ask("APPEND k more")));
    assert_eq!(first.client().ask("SWAPDB 0 1"), Value::ok());
    first.terminate();
    second.restart();
    assert_eq!(second.client().ask("REPLICAOF NO ONE"), Value::ok());
    assert_eq!(second.client().ask("SET k other"), Value::ok());
    first.restart();
    replicate(&first, &second);
    assert_same(&first, &second);
    let saved = first.data_dir().join("dropped").read_dir().unwrap().next().unwrap().unwrap().path();
    let printed =
        Command::new(haypile_binary()).args(["binlog", "--value-bytes", "9999"]).arg(saved).output();
    let printed = String::from_utf8(printed.unwrap().stdout).unwrap();
    assert!(printed.lines().last().unwrap().contains(&format!("{text}moremoremore")), "{printed}");
}

#[test]
fn a_primary_that_asks_its_replica_for_lost_records_is_no_change_capture() {
    let [mut primary, replica] = pair([1, 1]);
    assert!(writes_patches(&primary));
    assert_same(&replica, &primary);
    eventually("it knows its replica", || primary.data_dir().join("followers").exists());
    cool(&mut primary);
    assert_same(&replica, &primary);
    assert!(replica.log_tail().contains("a capture"), "it was not asked");
    assert_eq!(info(&replica, "binlog_patches"), "1");
}

fn writes_patches(node: &Server) -> bool {
    node.client().must(&args!["SET", "probe", noise(3, 10_000)]);
    let before = logged(node);
    assert_eq!(node.client().ask("APPEND probe more"), Value::Int(10_004));
    logged(node) - before < 10_000
}

#[test]
fn a_replica_that_must_log_whole_values_still_takes_patches() {
    let [primary, replica] = pair([1, 1]);
    assert_eq!(replica.client().ask("CONFIG SET binlog-patches no"), Value::ok());
    assert!(writes_patches(&primary));
    assert_same(&replica, &primary);
    assert!(logged(&replica) > logged(&primary) + 9_000);
}

#[test]
fn no_patches_are_written_once_a_replica_of_an_earlier_release_has_come() {
    let [mut node, replica] = pair([1, 1]);
    assert!(writes_patches(&node));
    let mut earlier = node.client();
    let refusal = earlier.ask("HAYPILE-FOLLOW none 1").error_text();
    let version = refusal.split(' ').find(|word| word.parse::<u32>().is_ok()).unwrap();
    assert_eq!(earlier.must(&args!["HAYPILE-FOLLOW", version, "1", "", "together", "pages"]), Value::ok());
    eventually("a replica that may be promoted knows it too", || info(&replica, "binlog_patches") == "0");
    assert_eq!(node.client().ask("CONFIG SET binlog-patches yes"), Value::ok());
    assert!(!writes_patches(&node));
    drop(earlier);
    eventually("the operator's word counts", || writes_patches(&node));
    node.kill9();
    node.restart();
    assert_eq!(node.client().ask("CONFIG SET binlog-patches auto"), Value::ok());
    assert!(!writes_patches(&node), "the replica may come back");
}

#[test]
fn a_redis_gets_the_values_that_were_patched_while_it_was_away() {
    let [node, redis] = [Options::shards(2), Options::redis()].map(Server::start);
    assert_eq!(node.client().ask("CONFIG SET requirepass secret"), Value::ok());
    let mut client = node.client();
    assert_eq!(client.ask("AUTH secret"), Value::ok());
    assert_eq!(redis.client().ask("CONFIG SET masterauth secret"), Value::ok());
    assert_eq!(redis.client().ask(&format!("REPLICAOF 127.0.0.1 {}", node.port())), Value::ok());
    eventually("the link is up", || is_up(&redis));
    client.must(&args!["SET", "k", noise(4, 10_000)]);
    eventually("it has the value", || redis.client().ask("STRLEN k") == Value::Int(10_000));
    assert_eq!(redis.client().ask("CONFIG SET masterauth wrong"), Value::ok());
    assert_eq!(redis.client().ask("CLIENT KILL TYPE master"), Value::Int(1));
    eventually("a patch is logged", || {
        let before = client.info("log_bytes");
        client.ask("APPEND k more");
        client.info("log_bytes") - before < 10_000
    });
    assert_eq!(redis.client().ask("CONFIG SET masterauth secret"), Value::ok());
    eventually("it has the changes", || redis.client().ask("GET k") == client.ask("GET k"));
    assert_eq!(client.info("sync_partial_ok"), 1);
}
