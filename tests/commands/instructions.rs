//! Counts the instructions of commands, so that none becomes slower unnoticed: other than time, they do not depend on
//! what else the machine does.
//!
//! Counted is what the core's thread does between receiving a pipeline and having its replies; the kernel, the log's
//! writes and the threads behind are not.
//!
//! Each build is compared with its own kind, because branch counts (`.ci/rustc`) save a fifth. The costs with them
//! are next to the counts in `tuning/branches`, and those without are in instructions.txt. `UPDATE_EXPECT=1` rewrites
//! the file that applies; for the second, move the counts away and rebuild first.

use haypile_tests::harness::{Client, Options, Server, Value, haypile_binary};
use haypile_tests::{args, repository};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Where counting begins, and ends when it returns.
const HANDLES_INPUT: &str = "*core::Core*::received*";
const PIPELINES: u32 = 100;
const PIPELINE: u32 = 16;
/// Compilers differ by some per cent. Branch counts belong to one compiler.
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

/// The instructions counted since the last call.
fn counted(server: &Server, out: &Path) -> u64 {
    let pid = server.pid().to_string();
    let asked = Command::new("callgrind_control").args(["--dump", &pid]).output().expect("it is installed");
    assert!(asked.status.success(), "{asked:?}");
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
            "{name} has cost {known} instructions. Changed functions have no branch counts until .ci/counts runs. Now:\n{now}"
        );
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
