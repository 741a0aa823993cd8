//! Counts the instructions of commands, so that none becomes slower unnoticed: other than time, they do not depend on
//! what else the machine does.
//!
//! Counted is what the core's thread does between receiving a pipeline and having its replies; the kernel, the log's
//! writes and the threads behind are not.
//!
//! Each build is compared with its own kind, because the PGO profile (`.ci/rustc`) saves a fifth. The costs with it
//! are next to the counts in `tuning/branches`, and those without are in instructions.txt. `UPDATE_EXPECT=1` rewrites
//! the file that applies; for the second, move the counts away and rebuild first.

use haypile_tests::filling::fill;
use haypile_tests::harness::{Client, Options, Server, Value, haypile_binary};
use haypile_tests::{args, repository};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Where counting begins, and ends when it returns.
const HANDLES_INPUT: &str = "*core::Core*::received*";
const PIPELINES: u32 = 100;
const PIPELINE: u32 = 16;
/// Compilers differ by some per cent. A PGO profile belongs to one compiler.
const MOST: f64 = 1.08;
const MOST_WITH_COUNTS: f64 = 1.05;

pub type Commands = fn(u32) -> Vec<Vec<u8>>;

const COUNTED: [(&str, Commands); 8] = [
    ("set", |at| args!["SET", key(at), "xxx"]),
    ("get", |at| args!["GET", key(at)]),
    ("incr", |at| args!["INCR", format!("counter:{}", at % 500)]),
    ("hset", |at| args!["HSET", "hash", key(at), "xxx"]),
    ("sadd", |at| args!["SADD", "set", key(at)]),
    ("zadd", |at| args!["ZADD", "sorted", (at % 77).to_string(), key(at)]),
    ("lpush", |_| args!["LPUSH", "list", "xxx"]),
    ("lpop", |_| args!["LPOP", "list"]),
];

fn key(at: u32) -> String {
    format!("key:{:012}", at.wrapping_mul(2_654_435_761) % 1000)
}

fn run(client: &mut Client, commands: Commands) {
    for pipeline in 0..PIPELINES {
        let mut commands: Vec<_> = (0..PIPELINE).map(|at| commands(pipeline * PIPELINE + at)).collect();
        // Otherwise a write batch would end later, where nothing is counted.
        commands.push(args!["PING"]);
        client.send_all(commands.iter().map(Vec::as_slice)).expect("the server is there");
        for command in &commands {
            let reply = client.read().expect("the server is there");
            assert!(!matches!(reply, Value::Error(_)), "{command:?}: {reply:?}");
        }
    }
}

fn control(server: &Server, option: &str) {
    let pid = server.pid().to_string();
    let asked = Command::new("callgrind_control").args([option, &pid]).output().expect("it is installed");
    assert!(asked.status.success(), "{asked:?}");
}

/// The instructions counted since the last call.
fn counted(server: &Server, out: &Path) -> u64 {
    control(server, "--dump");
    let dumps =
        fs::read_dir(out).expect("valgrind writes there").map(|dump| dump.expect("it is there").path());
    let mut total = 0;
    for dump in dumps.filter(|dump| dump.extension().is_some()) {
        let text = fs::read_to_string(&dump).expect("the dump is complete");
        let line = text.lines().find_map(|line| line.strip_prefix("totals: "));
        total += line.and_then(|number| number.trim().parse::<u64>().ok()).unwrap_or(0);
        fs::remove_file(dump).expect("the directory is ours");
    }
    total
}

/// The instructions that one command of each kind costs a server with these options.
pub fn costs(mut options: Options, kinds: &[Commands]) -> Vec<u64> {
    let out = tempfile::tempdir().expect("a directory");
    // Under valgrind every pipeline takes long, and its later slices would not be counted.
    options = options.without("time-slices").measured();
    let under = [
        "valgrind",
        "--tool=callgrind",
        &format!("--toggle-collect={HANDLES_INPUT}"),
        &format!("--callgrind-out-file={}/counts", out.path().display()),
    ];
    options.under.extend(under.map(str::to_owned));
    // valgrind lets no other thread run while one waits in an io_uring.
    let server = Server::start(options.with(&["--io-backend", "epoll"]));
    let mut client = server.client();
    // The first write starts a flush. By its timing, some of the counted writes would add keys to a new memtable.
    assert_eq!(client.ask("SET first 1"), Value::ok());
    client.wait_for_first_flush();
    let cost = |commands: &Commands| {
        run(&mut client, *commands);
        counted(&server, out.path());
        run(&mut client, *commands);
        let cost = counted(&server, out.path()) / u64::from(PIPELINES * PIPELINE);
        assert!(cost > 100, "{HANDLES_INPUT} was not found");
        cost
    };
    kinds.iter().map(cost).collect()
}

/// The file with the known costs of a build by this compiler, and how much more a command may cost.
fn baseline() -> (PathBuf, f64) {
    let said = Command::new("rustc").arg("--version").output().expect("it has built the server").stdout;
    let version = String::from_utf8_lossy(&said).split(' ').nth(1).expect("a version").to_owned();
    let branches = repository().join("tuning/branches");
    match branches.join(format!("{version}.profdata")).exists() {
        true => (branches.join(format!("{version}.instructions.txt")), MOST_WITH_COUNTS),
        false => (repository().join("tests/instructions.txt"), MOST),
    }
}

#[test]
fn commands_cost_no_more_instructions_than_before() {
    if haypile_binary().parent().is_some_and(|dir| dir.ends_with("debug")) {
        return haypile_tests::left_out("the known costs are those of the release build: RELEASE=1");
    }
    // The sorted set stands for a large one.
    let costs =
        costs(Options::shards(1).with(&["--sorted-set-pages", "no"]), &COUNTED.map(|(_, commands)| commands));
    let costs: Vec<_> = COUNTED.iter().map(|(name, _)| name).zip(costs).collect();
    let (file, most) = baseline();
    let now: String = costs.iter().map(|(name, cost)| format!("{name} {cost}\n")).collect();
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        return fs::write(file, now).expect("the file is writable");
    }
    let before = fs::read_to_string(file).expect("it is in the repository");
    assert_eq!(before.lines().count(), COUNTED.len());
    for ((name, cost), line) in costs.iter().zip(before.lines()) {
        let known: u64 =
            line.strip_prefix(**name).and_then(|cost| cost.trim().parse().ok()).expect("a number");
        assert!(
            *cost as f64 <= known as f64 * most,
            "{name} has cost {known} instructions. The PGO profile lacks changed functions until .ci/counts runs. Now:\n{now}"
        );
    }
}

/// What one connection sends at once, as a number of commands and the command for some keys.
type Request = (u64, fn(&mut dyn FnMut() -> String) -> Vec<Vec<u8>>);

/// With the most that each may cost on 32 cores, in times of its cost on one: about a fifth more than it does.
const ON_MANY_CORES: [(&str, Request, f64); 4] = [
    ("GET", (16, |key| args!["GET", key()]), 1.9),
    ("SET", (16, |key| args!["SET", key(), [b'v'; 200]]), 1.8),
    ("MGET", (1, |key| [args!["MGET"], (0..20).map(|_| key().into_bytes()).collect()].concat()), 6.4),
    (
        "MSET",
        (1, |key| [args!["MSET"], (0..10).flat_map(|_| args![key(), [b'v'; 200]]).collect()].concat()),
        7.7,
    ),
];

/// All that the process runs for one command of each kind. Each core has eight connections, whose requests arrive together.
fn costs_on(cores: u16) -> [u64; 4] {
    const KEYS: usize = 20_000;
    const REQUESTS: usize = 1024;
    let out = tempfile::tempdir().expect("a directory");
    // Under valgrind time passes a hundred times faster for the server. Neither that nor the slow log is to be counted.
    let options = Options { cores, ..Options::shards(cores).memory_budget("8GiB").measured() };
    let mut options = options.without("time-slices").without("frequent-ticks");
    let file = format!("--callgrind-out-file={}/counts", out.path().display());
    options.under.extend(["valgrind", "--tool=callgrind", "--instr-atstart=no", &file].map(str::to_owned));
    let server =
        Server::start(options.with(&["--io-backend", "epoll", "--slowlog-log-slower-than", "100000000"]));
    fill(&mut server.client(), "key:000000", 0..KEYS, 200, &[]);
    let (mut clients, mut random) =
        (Vec::from_iter((0..8 * cores).map(|_| server.client())), fastrand::Rng::with_seed(1));
    let mut key = || format!("key:000000{}", random.usize(..KEYS));
    let mut round = |(count, command): Request| {
        server.signal("STOP");
        for client in &mut clients {
            let commands: Vec<_> = (0..count).map(|_| command(&mut key)).collect();
            client.set_timeout(Duration::from_secs(120));
            client.send_all(commands.iter().map(Vec::as_slice)).expect("the server is there");
        }
        server.signal("CONT");
        for client in &mut clients {
            (0..count).for_each(|_| assert_eq!(client.read().expect("the server is there").error_text(), ""));
        }
    };
    ON_MANY_CORES.iter().for_each(|(_, request, _)| round(*request));
    control(&server, "--instr=on");
    ON_MANY_CORES.map(|(_, request, _)| {
        round(request);
        counted(&server, out.path());
        (0..REQUESTS / usize::from(8 * cores)).for_each(|_| round(request));
        counted(&server, out.path()) / (REQUESTS as u64 * request.0)
    })
}

#[test]
fn commands_cost_little_more_on_many_cores() {
    if haypile_binary().parent().is_some_and(|dir| dir.ends_with("debug")) {
        return haypile_tests::left_out("the known costs are those of the release build: RELEASE=1");
    }
    let [one, many] = [1, 32].map(costs_on);
    println!("GET, SET, MGET and MSET: {one:?} instructions on one core, {many:?} on 32");
    for (at, (name, _, most)) in ON_MANY_CORES.into_iter().enumerate() {
        assert!(many[at] as f64 <= one[at] as f64 * most, "{name}: {} instead of {}", many[at], one[at]);
    }
}

#[test]
#[ignore = "slow: make test-long"]
fn a_new_score_in_memory_costs_no_more_with_pages_than_is_known() {
    let zadd: Commands = |at| args!["ZADD", "sorted", (at * 7919 % 10_007).to_string(), key(at % 997)];
    let [with, without] =
        ["yes", "no"].map(|pages| costs(Options::shards(1).with(&["--sorted-set-pages", pages]), &[zadd])[0]);
    // It is 2.3 times as much.
    assert!(with < without * 5 / 2, "{with} instructions, and {without} without pages");
}
