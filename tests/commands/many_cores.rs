//! A node with many cores or shards, on however few CPUs.
//!
//! Looks for: a thread that all writes have to pass, memory that grows with the square of the cores, and commands that
//! overtake each other when many connections share a message.

use haypile_tests::args;
use haypile_tests::filling::{MIB, each, fill};
use haypile_tests::harness::{Options, Server, Value};
use haypile_tests::nodes::eventually;
use haypile_tests::preload::preload;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use std::{fs, thread};

/// A sync takes 50 ms more, which leaves room for a slow disk and a busy machine.
const SLOW_SYNCS: &str = r#"
    #include <sys/syscall.h>
    #include <unistd.h>
    int fdatasync(int fd) {
        usleep(50000);
        return syscall(SYS_fdatasync, fd);
    }
"#;

/// While the file that `SLOW` names exists, compactions hardly write.
const SLOW_COMPACTIONS: &str = r#"
    #include <stdlib.h>
    #include <string.h>
    #include <sys/prctl.h>
    #include <sys/syscall.h>
    #include <unistd.h>
    ssize_t write(int fd, const void *bytes, size_t len) {
        char name[16] = "";
        prctl(PR_GET_NAME, name);
        while (!strcmp(name, "rocksdb:low") && len > 10000 && !access(getenv("SLOW"), F_OK)) usleep(10000);
        return syscall(SYS_write, fd, bytes, len);
    }
"#;

fn with_cores(cores: u16) -> Options {
    Options { cores, ..Options::shards(cores) }
}

/// The names of a server's threads, each with its CPU time in nanoseconds.
fn threads(server: &Server) -> Vec<(String, u64)> {
    let tasks = fs::read_dir(format!("/proc/{}/task", server.pid())).unwrap().flatten();
    let of = |task: fs::DirEntry| {
        let read = |file| fs::read_to_string(task.path().join(file)).ok();
        Some((read("comm")?.trim().to_owned(), read("schedstat")?.split(' ').next()?.parse().ok()?))
    };
    tasks.filter_map(of).collect()
}

/// The median time of a SET among those of 64 clients.
fn time_of_synced_write(shards: u16) -> Duration {
    let (_library, under) = preload(SLOW_SYNCS);
    let server = Server::start(Options { under, ..Options::shards(shards).appendfsync("always") });
    let times_of = |client: usize| {
        let mut connection = server.client();
        let time = |at: usize| {
            let began = Instant::now();
            assert_eq!(connection.ask(&format!("SET k{client}:{at} v")), Value::ok());
            began.elapsed()
        };
        (0..20).map(time).collect::<Vec<_>>()
    };
    let mut times: Vec<_> = thread::scope(|scope| {
        let clients: Vec<_> = (0..64).map(|client| scope.spawn(move || times_of(client))).collect();
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    });
    times.sort();
    times[times.len() / 2]
}

#[test]
fn the_logs_of_many_shards_are_synced_at_once() {
    let [one, many] = [1, 32].map(time_of_synced_write);
    assert!(one >= Duration::from_millis(50) && many <= 2 * one, "{many:?} on 32 shards, {one:?} on one");
}

#[test]
fn compactions_get_more_threads_only_while_they_are_behind() {
    if thread::available_parallelism().unwrap().get() < 2 {
        return haypile_tests::left_out("there is only one CPU");
    }
    let (library, mut under) = preload(SLOW_COMPACTIONS);
    let slow = library.path().join("slow");
    under.extend([format!("SLOW={}", slow.display()), "HAYPILE_KNOBS=flush-bytes=100000".into()]);
    let server = Server::start(Options { under, ..Options::shards(1) });
    let compacting = || threads(&server).iter().filter(|(name, _)| name == "rocksdb:low").count();
    let (usual, mut client, mut keys) = (compacting(), server.client(), (0..).step_by(50));
    fs::write(&slow, "").unwrap();
    eventually("there are more threads", || {
        let first = keys.next().unwrap();
        fill(&mut client, "k", first..first + 50, 1000, &[]);
        compacting() > usual
    });
    fs::remove_file(&slow).unwrap();
    eventually("they have ended", || compacting() == usual);
}

#[test]
fn the_commands_of_connections_that_share_a_message_stay_in_order() {
    let server = Server::start(with_cores(8));
    let run = |client: usize| {
        let key = |at: usize| format!("{client}:{}", at % 23);
        let replies = each(&mut server.client(), 0..3000, |at| match at % 50 {
            49 => args!["MGET", key(at - 1), key(at - 2)],
            _ => args!["SET", key(at), at.to_string(), "GET"],
        });
        let set = |at: usize| Value::bulk(at.to_string());
        for (at, reply) in replies.into_iter().enumerate().skip(46) {
            let earlier = if (at - 23) % 50 == 49 { at - 46 } else { at - 23 };
            match at % 50 {
                49 => assert_eq!(reply.items(), [set(at - 1), set(at - 2)]),
                _ => assert_eq!(reply, set(earlier), "command {at}"),
            }
        }
    };
    thread::scope(|scope| (0..32).for_each(|client| drop(scope.spawn(move || run(client)))));
}

/// Sends pipelines from many connections, so that every core has commands for every other.
fn from_all_cores(server: &Server, each_count: usize, command: impl Fn(String) -> Vec<Vec<u8>> + Sync) {
    let has_failed = AtomicBool::new(false);
    let run = |client: usize| {
        let replies = each(&mut server.client(), 0..each_count, |at| command(format!("{client}:{at}")));
        has_failed.fetch_or(replies.iter().any(|reply| !reply.error_text().is_empty()), Relaxed);
    };
    thread::scope(|scope| (0..200).for_each(|client| drop(scope.spawn(move || run(client)))));
    assert!(!has_failed.load(Relaxed));
}

#[test]
fn the_lanes_between_many_cores_take_little_memory() {
    let server = Server::start(with_cores(48).memory_budget("512MiB").measured());
    let before = server.peak_data_bytes();
    from_all_cores(&server, 150, |key| {
        args!["EXISTS"].into_iter().chain((0..20).map(|at| format!("{key}:{at}").into_bytes())).collect()
    });
    let grown = server.peak_data_bytes().saturating_sub(before);
    assert!(grown < 100 * MIB, "{} MiB", grown / MIB);
}

#[test]
#[ignore = "it needs an idle machine"]
fn sixty_four_cores_stay_within_their_budget_and_idle_cheaply() {
    let server = Server::start(with_cores(64).memory_budget("1GiB").measured());
    let cpu_nanos = || threads(&server).iter().map(|(_, nanos)| nanos).sum::<u64>();
    thread::sleep(Duration::from_secs(2));
    let before = cpu_nanos();
    thread::sleep(Duration::from_secs(10));
    let idle_percent = (cpu_nanos() - before) as f64 / 1e8;
    from_all_cores(&server, 15_000, |key| args!["SET", key, [b'v'; 400]]);
    from_all_cores(&server, 15_000, |key| args!["GET", key]);
    let peak_mib = server.peak_resident_bytes() / MIB;
    println!("{idle_percent:.2} % of a CPU while idle, and at most {peak_mib} MiB");
    assert!(idle_percent < 2.0 && peak_mib < 1024 * 115 / 100);
}
