//! The workers that read, send and receive records, and the runs in which small records travel.
//!
//! Looks for: records that are lost or reordered between runs, single records and transactions, and a replication thread
//! that waits for data.

use haypile_tests::args;
use haypile_tests::filling::{each, fill};
use haypile_tests::harness::{Options, Server, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::{assert_same, eventually, is_up, replicate};
use haypile_tests::preload::preload;
use std::time::{Duration, Instant};
use std::{fs, thread};

/// While the file that `HELD` names exists, a large write to a socket does not return. It creates the file `WAITS`.
const HELD_WRITES: &str = r#"
    #include <fcntl.h>
    #include <stdlib.h>
    #include <string.h>
    #include <sys/prctl.h>
    #include <sys/syscall.h>
    #include <sys/uio.h>
    #include <unistd.h>
    ssize_t writev(int fd, const struct iovec *pieces, int count) {
        char name[16] = "";
        size_t len = 0;
        prctl(PR_GET_NAME, name);
        for (int at = 0; at < count; at++) len += pieces[at].iov_len;
        while (!strncmp(name, "replication", 11) && len > 100000 && !access(getenv("HELD"), F_OK)) {
            close(creat(getenv("WAITS"), 0600));
            usleep(10000);
        }
        return syscall(SYS_writev, fd, pieces, count);
    }
"#;

#[test]
fn a_node_stays_the_primary_while_sending_records_takes_long() {
    let (library, mut under) = preload(HELD_WRITES);
    let (held, waits) = (library.path().join("held"), library.path().join("waits"));
    under.extend([format!("HELD={}", held.display()), format!("WAITS={}", waits.display())]);
    let cluster =
        Cluster::start(3, &Options { under, ..Options::shards(1) }.with(&["--cluster-consistency", "async"]));
    let primaries = || Vec::from_iter((0..3).map(|node| cluster.primary_slots(node)));
    let (before, mut client) = (primaries(), cluster.nodes[0].client());
    fs::write(&held, "").unwrap();
    assert_eq!(client.call(&args!["SET", "large", vec![b'v'; 1 << 20]]).unwrap(), Value::ok());
    eventually("a write to a replica waits", || waits.exists());
    // Longer than a lease and an election.
    for _ in 0..60 {
        assert_eq!(client.ask("STRLEN large").int(), Some(1 << 20));
        thread::sleep(Duration::from_millis(100));
    }
    assert_eq!(primaries(), before);
    fs::remove_file(&held).unwrap();
    assert_eq!(client.ask("WAIT 2 20000").int(), Some(2));
}

/// Pipelines of small writes, with a large value or a command on several shards now and then. Each depends on the order.
fn write_mixed(primary: &Server) {
    let run = |client: usize| {
        let key = |at: usize| format!("{client}:{}", at % 97);
        let replies = each(&mut primary.client(), 0..6000, |at| match at % 500 {
            100 => args!["MSET", key(at), "a", key(at + 1), "b", key(at + 2), "c"],
            300 => args!["SET", key(at), vec![b'v'; 20_000]],
            _ if at % 7 == 0 => args!["DEL", key(at)],
            _ => args!["APPEND", key(at), at.to_string()],
        });
        assert!(replies.iter().all(|reply| reply.error_text().is_empty()));
    };
    thread::scope(|scope| (0..4).for_each(|client| drop(scope.spawn(move || run(client)))));
}

#[test]
fn runs_arrive_in_order_whether_or_not_the_shards_match() {
    let under = || vec!["env".into(), "HAYPILE_KNOBS=replica-short-job-bytes=4096".into()];
    let with_cores = |cores| Server::start(Options { cores, under: under(), ..Options::shards(cores) });
    let (primary, replicas) = (with_cores(4), [4, 3, 1].map(with_cores));
    for replica in &replicas {
        replicate(replica, &primary);
        eventually("it is connected", || is_up(replica));
    }
    fill(&mut primary.client(), "key", 0..2000, 100, &[]);
    write_mixed(&primary);
    replicas.iter().for_each(|replica| assert_same(replica, &primary));
    let log = |server: &Server| fs::read_to_string(server.log_path()).unwrap();
    assert!(!log(&primary).contains("has stopped replicating"));
    assert!(log(&primary).contains("sometimes: link-on-worker"));
    assert!(log(&replicas[0]).contains("sometimes: run-applied"));
}

#[test]
fn messages_that_wait_for_a_slow_link_are_sent_together() {
    const SLOW_WRITES: &str = r#"
        #include <string.h>
        #include <sys/prctl.h>
        #include <sys/syscall.h>
        #include <sys/uio.h>
        #include <unistd.h>
        ssize_t writev(int fd, const struct iovec *pieces, int count) {
            char name[16] = "";
            prctl(PR_GET_NAME, name);
            if (!strncmp(name, "replication", 11)) usleep(50000);
            return syscall(SYS_writev, fd, pieces, count);
        }
    "#;
    let (_library, mut under) = preload(SLOW_WRITES);
    under.push("HAYPILE_KNOBS=replica-short-job-bytes=1".into());
    let (primary, replica) =
        (Server::start(Options { under, ..Options::shards(1) }), Server::start(Options::shards(1)));
    replicate(&replica, &primary);
    eventually("it is connected", || is_up(&replica));
    let (mut publisher, mut subscriber) = (primary.client(), replica.client());
    subscriber.ask("SUBSCRIBE news");
    (0..400).for_each(|at| drop(publisher.ask(&format!("PUBLISH news {at}"))));
    let published = Instant::now();
    for at in 0..400 {
        assert_eq!(subscriber.read().unwrap().items()[2], Value::bulk(at.to_string()));
    }
    assert!(published.elapsed() < Duration::from_secs(8), "one at a time, they take 20 s");
}
