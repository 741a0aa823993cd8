//! One thing that takes long must not hold up what has nothing to do with it: RocksDB's compactions are stopped here,
//! and other shards must go on writing, and clients reading from disk. Likewise the admin port, while it looks at the node.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::old::succeeds;
use std::fs;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

/// Threads of a server that are stopped, while its others run. They go on when this is dropped.
pub struct Stopped(Vec<libc::pid_t>);

fn trace(request: libc::c_uint, thread: libc::pid_t) -> io::Result<()> {
    // SAFETY: none of the requests used here reads or writes memory of this process.
    let done = unsafe { libc::ptrace(request, thread, 0, 0) };
    if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// The threads that compact.
pub fn compacting(server: &Server) -> Vec<libc::pid_t> {
    threads(server, "rocksdb:low")
}

/// The threads whose names begin so.
pub fn threads(server: &Server, prefix: &str) -> Vec<libc::pid_t> {
    let tasks = fs::read_dir(format!("/proc/{}/task", server.pid())).expect("the process is there");
    let is_meant = |task: &fs::DirEntry| {
        fs::read_to_string(task.path().join("comm")).is_ok_and(|name| name.starts_with(prefix))
    };
    let tasks = tasks.map(|task| task.expect("a thread")).filter(is_meant);
    let id = |task: fs::DirEntry| task.file_name().to_string_lossy().parse().expect("a number");
    let threads: Vec<libc::pid_t> = tasks.map(id).collect();
    assert!(!threads.is_empty(), "no thread is called {prefix}");
    threads
}

impl Stopped {
    /// Stops the threads that compact. None, with a message, if this user may not.
    pub fn compactions(server: &Server) -> Option<Stopped> {
        Stopped::these(compacting(server))
    }

    pub fn these(threads: Vec<libc::pid_t>) -> Option<Stopped> {
        for thread in &threads {
            if let Err(error) = trace(libc::PTRACE_SEIZE, *thread) {
                haypile_tests::left_out(format!("threads cannot be stopped here: {error}"));
                return None;
            }
            trace(libc::PTRACE_INTERRUPT, *thread).expect("it is traced");
            // SAFETY: the status may be null.
            let stopped = unsafe { libc::waitpid(*thread, std::ptr::null_mut(), libc::__WALL) };
            assert_eq!(stopped, *thread, "{}", io::Error::last_os_error());
        }
        Some(Stopped(threads))
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        // An error says that the server has ended.
        self.0.iter().for_each(|thread| drop(trace(libc::PTRACE_DETACH, *thread)));
    }
}

fn random_value(bytes: usize) -> Vec<u8> {
    std::iter::repeat_with(|| fastrand::u8(..)).take(bytes).collect()
}

/// The name of a key on this one of two shards.
fn key_on(shard: u32, at: usize) -> String {
    const SLOTS: u32 = 1024;
    let lies_there = |key: &String| crc32fast::hash(key.as_bytes()) % SLOTS / (SLOTS / 2) == shard;
    (0..).map(|n| format!("k{at}-{n}")).find(lies_there).expect("half of all names")
}

fn took(client: &mut Client, command: &[Vec<u8>]) -> Duration {
    let began = Instant::now();
    assert_eq!(client.must(command), Value::ok());
    began.elapsed()
}

/// With the lowest priority they stand still while other programs keep the CPUs busy, and soon all writes wait for them.
#[test]
fn compactions_come_only_a_little_after_other_programs() {
    let server = Server::start(Options::shards(1));
    let niceness = |thread: libc::pid_t| {
        let stat = fs::read_to_string(format!("/proc/{}/task/{thread}/stat", server.pid())).expect("it runs");
        let behind_name = stat.rsplit(") ").next().expect("it has a name");
        behind_name.split(' ').nth(16).and_then(|text| text.parse::<i32>().ok()).expect("a number")
    };
    let own = niceness(server.pid() as libc::pid_t);
    for thread in compacting(&server) {
        assert_eq!(niceness(thread), (own + 5).min(19));
    }
}

/// With `mq-deadline` or `bfq`, a thread of the idle class waits for as long as clients read from the disk.
#[test]
fn compactions_do_not_wait_for_an_idle_disk() {
    let under = ["env", "HAYPILE_KNOBS=flush-bytes=50000"].map(String::from).into();
    let server = Server::start(Options { under, ..Options::shards(1) });
    let mut client = server.client();
    // RocksDB sets the priority of a thread when that takes a job, and level 0 has no room for so many files.
    while client.info("memtable_switches") < 70 {
        took(&mut client, &args!["SET", "key", random_value(60_000)]);
    }
    let class = |thread: libc::pid_t| succeeds(Command::new("ionice").args(["-p", &thread.to_string()]));
    let is_idle = |thread| class(thread).starts_with("idle");
    assert_eq!(compacting(&server).into_iter().any(is_idle), is_idle(server.pid() as libc::pid_t));
}

#[test]
fn a_shard_whose_compactions_are_behind_does_not_stop_the_others() {
    let mut options = Options::shards(2).memory_budget("64MiB").appendfsync("always");
    // Writes slow down gradually, and with large flushes they would stop only after minutes.
    options.under = ["env", "HAYPILE_KNOBS=flush-bytes=50000"].map(String::from).into();
    let server = Server::start(options);
    let Some(stopped) = Stopped::compactions(&server) else { return };
    let (wrote, written) = channel();
    let mut busy = server.client();
    let writer = thread::spawn(move || {
        for at in 0..3_000 {
            if busy.call(&args!["SET", key_on(0, at), random_value(100_000)]).expect("an answer")
                != Value::ok()
                || wrote.send(()).is_err()
            {
                return;
            }
        }
    });
    let mut other = server.client();
    other.set_timeout(Duration::from_secs(5));
    let (mut longest, mut count) = (Duration::ZERO, 0);
    // Until the first shard takes nothing more.
    loop {
        longest = longest.max(took(&mut other, &args!["SET", key_on(1, count), "v"]));
        match written.recv_timeout(Duration::from_secs(1)) {
            Ok(()) => count += 1 + written.try_iter().count(),
            Err(RecvTimeoutError::Timeout) => break,
            Err(RecvTimeoutError::Disconnected) => panic!("{count} values went in without a compaction"),
        }
    }
    for at in 0..50 {
        longest = longest.max(took(&mut other, &args!["SET", key_on(1, at), "v"]));
    }
    println!("{count} values, then none; meanwhile the other shard answered within {longest:?}");
    drop(stopped);
    written.recv_timeout(Duration::from_secs(60)).expect("it goes on when compactions do");
    drop(written);
    writer.join().expect("it does not panic");
}

#[test]
fn reads_from_disk_do_not_wait_for_compactions() {
    let options = Options::shards(1).memory_budget("64MiB").with(&["--cold-threads", "1"]);
    let mut server = Server::start(options);
    let mut client = server.client();
    let fields = (0..20_000).flat_map(|n| [format!("field{n}").into_bytes(), vec![b'v'; 20]]);
    let hash: Vec<Vec<u8>> = args!["HSET", "hash"].into_iter().chain(fields).collect();
    assert_eq!(client.must(&hash), Value::Int(20_000));
    // More than memory holds.
    for at in 0..3_000 {
        took(&mut client, &args!["SET", format!("cold{at}"), random_value(15_000)]);
    }
    server.terminate();
    server.restart();
    let Some(_stopped) = Stopped::compactions(&server) else { return };
    let mut client = server.client();
    assert_eq!(client.ask("DEL hash"), Value::Int(1));
    // Enough for a flush, after which the hash's space is to be given back.
    for at in 0..100 {
        took(&mut client, &args!["SET", format!("new{at}"), random_value(100_000)]);
    }
    thread::sleep(Duration::from_secs(1));
    client.set_timeout(Duration::from_secs(5));
    for at in 0..100 {
        let value = client.must(&args!["GET", format!("cold{at}")]);
        assert_eq!(value.bytes().map(<[u8]>::len), Some(15_000));
    }
}

/// The pool reads what RocksDB has. It must get all that is logged, though more is logged all the time.
#[test]
fn long_commands_do_not_wait_for_a_pause_between_writes() {
    const FIELDS: usize = 5_000;
    let server = Server::start(Options::shards(1));
    let mut client = server.client();
    let fields = (0..FIELDS).flat_map(|n| [format!("field{n}").into_bytes(), vec![b'v'; 20]]);
    let hash: Vec<Vec<u8>> = args!["HSET", "hash"].into_iter().chain(fields).collect();
    assert_eq!(client.must(&hash), Value::Int(FIELDS as i64));
    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        for writer in 0..8 {
            let (mut client, ended) = (server.client(), &ended);
            scope.spawn(move || {
                let sets: Vec<Vec<Vec<u8>>> =
                    (0..100).map(|at| args!["SET", format!("{writer}:{at}"), random_value(200)]).collect();
                while !ended.load(Ordering::Relaxed) {
                    client.must_all(&sets).iter().for_each(|reply| assert_eq!(*reply, Value::ok()));
                }
            });
        }
        thread::sleep(Duration::from_millis(500));
        let longest = (0..20).map(|_| {
            let began = Instant::now();
            let values = client.call(&args!["HVALS", "hash"]).map(|values| values.items().len());
            (began.elapsed(), values.ok())
        });
        let (longest, values) = longest.max().expect("some were sent");
        ended.store(true, Ordering::Relaxed);
        println!("the slowest of 20 took {longest:?}");
        assert_eq!(values, Some(FIELDS));
        assert!(longest < Duration::from_secs(1), "it took {longest:?}");
    });
}

/// Sends a command again and again until another client has measured what it wants to; returns how often it was answered,
/// and how long it took at least.
fn keep_busy(server: &Server, command: &[Vec<u8>], ended: &AtomicBool) -> (u32, Duration) {
    let mut client = server.client();
    client.set_timeout(Duration::from_secs(100));
    let (mut count, mut shortest) = (0, Duration::MAX);
    while !ended.load(Ordering::Relaxed) {
        let began = Instant::now();
        client.must(command);
        (count, shortest) = (count + 1, shortest.min(began.elapsed()));
    }
    (count, shortest)
}

/// The longest wait of another client for each of these commands, while four clients send `heavy`.
#[track_caller]
fn waits_beside(server: &Server, heavy: &[Vec<u8>], commands: &[String]) {
    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        let busy = [0; 4].map(|_| scope.spawn(|| keep_busy(server, heavy, &ended)));
        thread::sleep(Duration::from_millis(300));
        let mut client = server.client();
        client.set_timeout(Duration::from_secs(100));
        let mut times: Vec<Vec<Duration>> = commands.iter().map(|_| Vec::new()).collect();
        let began = Instant::now();
        while began.elapsed() < Duration::from_secs(2) || times[0].len() < 5 {
            for (command, times) in commands.iter().zip(&mut times) {
                let began = Instant::now();
                assert_eq!(client.ask(command).error_text(), "", "{command}");
                times.push(began.elapsed());
            }
        }
        ended.store(true, Ordering::Relaxed);
        let busy = busy.map(|busy| busy.join().expect("it does not panic"));
        let heavy_took = busy.iter().map(|(_, took)| *took).min().expect("there are some");
        assert!(heavy_took > Duration::from_millis(10), "not heavy: {heavy_took:?}");
        for (command, times) in commands.iter().zip(&mut times) {
            times.sort_unstable();
            let middle = times[times.len() / 2];
            println!("{command}: {middle:?}, at most {:?}, beside {heavy_took:?}", times[times.len() - 1]);
            assert!(middle < heavy_took / 4, "{command} takes {middle:?} beside one of {heavy_took:?}");
        }
    });
}

#[test]
fn commands_that_read_a_whole_table_hold_up_nobody() {
    const ITEMS: usize = 40_000;
    let server = Server::start(Options::shards(2));
    let mut client = server.client();
    for from in (0..ITEMS).step_by(1_000) {
        let weights =
            (from..from + 1_000).flat_map(|at| args![format!("w{at}"), (at * 7919 % 1009).to_string()]);
        client.must(&args!["MSET"].into_iter().chain(weights).collect::<Vec<_>>());
        let items = (from..from + 1_000).map(|at| at.to_string().into_bytes());
        client.must(&args!["RPUSH", "list"].into_iter().chain(items).collect::<Vec<_>>());
    }
    let (one, two) = (key_on(0, 0), key_on(1, 0));
    let others = ["GET w1", "SET other 1"].map(str::to_string);
    let others = [&others[..], &[format!("MSET {one} 1 {two} 2"), format!("MGET {one} {two}")]].concat();
    for heavy in ["SORT list BY w* GET w* LIMIT 0 10", "SORT list BY w* STORE sorted"] {
        let heavy: Vec<_> = heavy.split(' ').map(|arg| arg.as_bytes().to_vec()).collect();
        waits_beside(&server, &heavy, &others);
    }
    assert_eq!(client.ask("LLEN sorted"), Value::Int(ITEMS as i64));
}

#[test]
fn short_commands_on_several_shards_do_not_wait_for_long_ones() {
    let server = Server::start(Options::shards(2).with(&["--cold-threads", "2"]));
    let mut client = server.client();
    let sets: Vec<String> = (0..4).map(|at| key_on(at % 2, at as usize)).collect();
    for (at, set) in sets.iter().enumerate() {
        let members = (0..80_000).map(|member: u32| member.to_string().into_bytes());
        client.must(&args!["SADD", format!("large{set}")].into_iter().chain(members).collect::<Vec<_>>());
        client.must(&args!["SADD", set, "a", at.to_string()]);
    }
    let heavy: Vec<_> = sets.iter().map(|set| format!("large{set}").into_bytes()).collect();
    let heavy = [args!["SINTERCARD", "4"], heavy].concat();
    let others = [
        format!("SINTER {}", sets.join(" ")),
        format!("LMPOP 2 {} {} LEFT", key_on(0, 9), key_on(1, 9)),
        format!("SMOVE {} {} z", sets[0], sets[1]),
    ];
    waits_beside(&server, &heavy, &others);
    assert_eq!(client.must(&heavy), Value::Int(80_000));
}

/// The admin port may be kept from its CPU at any moment. Here that is while it waits for the sizes of the tables.
#[test]
fn the_admin_port_holds_nothing_that_others_need_while_it_waits() {
    let server = Server::start(Options::shards(1));
    let mut client = server.client();
    assert_eq!(client.ask("SET key value"), Value::ok());
    let Some(pool) = Stopped::these(threads(&server, "cold")) else { return };
    let admin = server.admin_address();
    let mut page = TcpStream::connect(admin).expect("the admin port listens");
    write!(page, "GET /api/now HTTP/1.0\r\nHost: {admin}\r\n\r\n").expect("it reads");
    // It waits for two seconds.
    thread::sleep(Duration::from_millis(700));
    let looking = Stopped::these(threads(&server, "admin"));
    client.set_timeout(Duration::from_secs(10));
    // WAIT is answered by the replication thread, which also sends the heartbeats of a cluster.
    for command in
        [args!["ROLE"], args!["LASTSAVE"], args!["INFO", "persistence"], args!["WAIT", "1", "1200"]]
    {
        let answer = client.call(&command);
        let name = command[0].escape_ascii();
        assert!(answer.as_ref().is_ok_and(|answer| answer.error_text().is_empty()), "{name}: {answer:?}");
    }
    drop((pool, looking));
    let mut text = String::new();
    page.read_to_string(&mut text).expect("it answers");
    assert!(text.contains("\"health\""), "{text}");
}
