//! Tests of `haypile bench` as users run it: it must measure what happened, and find errors that it is told to
//! check.

use haypile_tests::harness::{Options, Server, Value, free_address, haypile_binary};
use serde_json::Value as Json;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output};
use std::thread::sleep;
use std::time::Duration;
use tempfile::TempDir;

/// How long the server is stopped. Normally it answers within milliseconds.
const PAUSE: Duration = Duration::from_millis(200);

fn bench(port: u16, words: &str) -> Command {
    let mut command = Command::new(haypile_binary());
    // Empty, as in the environment of a container: there is no password.
    command.env("HAYPILE_PASSWORD", "");
    command.args(["bench", "-q", "-p", &port.to_string()]).args(words.split(' '));
    command
}

fn json(path: &Path) -> Json {
    serde_json::from_slice(&std::fs::read(path).expect("it was written")).expect("it is JSON")
}

fn run(mut command: Command) -> Output {
    let output = command.output().expect("it starts");
    assert!(output.status.success(), "{output:?}");
    output
}

/// Latencies of four seconds of GETs during which the server was stopped once.
fn over_a_pause(server: &Server, words: &str) -> Json {
    let dir = TempDir::new().expect("there is room");
    let file = dir.path().join("run.json");
    let mut command = bench(server.port(), &format!("-t get -c 4 --seconds 4 {words}"));
    let mut child = command.arg("--json").arg(&file).spawn().expect("it starts");
    sleep(Duration::from_millis(1500));
    server.signal("STOP");
    sleep(PAUSE);
    server.signal("CONT");
    assert!(child.wait().expect("it ends").success());
    json(&file)["run"]["outcomes"][0].clone()
}

#[test]
fn an_open_loop_shows_a_pause_that_a_closed_loop_hides() {
    let server = Server::start(Options::shards(1));
    let pause_us = PAUSE.as_micros() as u64;
    let open = over_a_pause(&server, "--rate 1000");
    let at =
        |outcome: &Json, percentile: &str| outcome["latency"][percentile].as_u64().expect("it is a number");
    // A twentieth of the operations were due during the pause, and waited half of it on average.
    assert!(at(&open, "p99_us") > pause_us / 2, "{}", open["latency"]);
    let operations = open["operations"].as_u64().expect("it is a number");
    assert!((3990..=4010).contains(&operations), "{operations}");
    let closed = over_a_pause(&server, "--warm-up-s 0");
    assert!(at(&closed, "p99_us") < pause_us / 2, "{}", closed["latency"]);
    assert!(at(&closed, "max_us") > pause_us / 2, "{}", closed["latency"]);
}

#[test]
fn a_value_under_the_wrong_key_is_found() {
    let server = Server::start(Options::shards(2));
    run(bench(server.port(), "-t load -r 1000 -d 20-200 --random-values --verify"));
    run(bench(server.port(), "-t mixed -r 1000 -n 5000 -d 20-200 --verify --threads 2"));
    let mut client = server.client();
    assert_eq!(client.ask("SET key:000000000005 000000000006"), Value::ok());
    let output = bench(server.port(), "-t get -r 1000 -n 1000 --keys sequential --verify")
        .output()
        .expect("it starts");
    let text = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(2), "{text}");
    assert!(text.contains("for key 5, got"), "{text}");
    assert_eq!(client.ask("DBSIZE"), Value::Int(1000));
    // Neighbouring keys that are read together are checked too.
    run(bench(server.port(), "-t load -r 50 --verify"));
    run(bench(server.port(), "-t ycsb-e -r 50 -n 1000 --verify"));
    run(bench(server.port(), "-t load -r 50"));
    let output = bench(server.port(), "-t ycsb-e -r 50 -n 1000 --verify").output().expect("it starts");
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    // So are short values, and what a GET of one's own reads.
    run(bench(server.port(), "-t load -r 50 -d 2 --verify"));
    run(bench(server.port(), "-r 50 -n 100 --verify -- GET key:__rand_int__"));
    assert_eq!(client.ask("SET key:000000000005 06"), Value::ok());
    let own = "--keys sequential -r 50 -n 100 --verify -- GET key:__rand_int__";
    let output = bench(server.port(), own).output().expect("it starts");
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    // Values that belong to no key are not checked.
    run(bench(server.port(), "-t sadd,spop,lpush,lpop,xadd -r 1000 -n 1000 --verify"));
}

#[test]
fn what_the_warm_up_costs_is_not_counted() {
    let server = Server::start(Options::shards(1));
    let dir = TempDir::new().expect("there is room");
    let (file, address) = (dir.path().join("c.json"), server.address());
    let mut compare = Command::new(haypile_binary());
    compare.args(["bench", "compare", &format!("one={address}"), &format!("two={address}")]);
    compare.args(["-t", "get", "--warm-up-s", "1", "--seconds", "0.2", "--rounds", "1", "-q", "--json"]);
    run({
        compare.arg(&file);
        compare
    });
    let sides = json(&file)["comparison"]["tests"][0]["sides"].clone();
    for side in sides.as_array().expect("it is a list") {
        let turn = &side["turns"][0];
        let figure = |value: &Json| value.as_f64().expect("it is a number");
        let (operations, seconds) =
            (figure(&turn["outcome"]["operations"]), figure(&turn["outcome"]["seconds"]));
        // A stall may outlast the turn, which then has no cost per operation.
        if operations < 1.0 {
            continue;
        }
        // Client and server use one thread each, and /proc counts CPU time in hundredths of a second.
        for cpu_us in [&turn["outcome"]["client_cpu_us"], &turn["server_cpu_us"]] {
            assert!(figure(cpu_us) * operations / 1e6 < seconds + 0.05, "{turn}");
        }
    }
}

#[test]
fn every_ycsb_workload_runs_without_an_error() {
    let server = Server::start(Options::shards(2));
    run(bench(
        server.port(),
        "-t load,ycsb-a,ycsb-b,ycsb-c,ycsb-d,ycsb-e,ycsb-f -r 2000 -n 3000 -d 1000 -P 4",
    ));
}

#[test]
fn a_comparison_finds_the_process_and_becomes_a_page() {
    let server = Server::start(Options::shards(1));
    let dir = TempDir::new().expect("there is room");
    let (file, page) = (dir.path().join("c.json"), dir.path().join("c.html"));
    let address = server.address();
    let mut compare = Command::new(haypile_binary());
    compare.args(["bench", "compare", &format!("one={address}"), &format!("two={address}")]);
    let log = dir.path().join("c.hlog");
    compare.args(["-t", "set", "-n", "20000", "--rounds", "2", "-q", "--json"]).arg(&file);
    compare.arg("--hdr-log").arg(&log);
    let text = String::from_utf8(run(compare).stdout).expect("it is text");
    assert!(text.contains("one") && text.contains("two"), "{text}");
    let log = std::fs::read_to_string(&log).expect("it was written");
    assert!(["Tag=one_set,", "Tag=two_set,"].iter().all(|tag| log.contains(tag)), "{log}");
    let sides = json(&file)["comparison"]["tests"][0]["sides"].clone();
    assert_eq!(sides[0]["turns"].as_array().expect("it is a list").len(), 2);
    assert!(sides[1]["turns"][0]["server_cpu_us"].as_f64().expect("the server says its pid") > 0.0);
    assert!(sides[1]["cpu_ratio"]["median"].as_f64().expect("both have figures") > 0.0);
    let mut report = Command::new(haypile_binary());
    run({
        report.args(["bench", "report"]).arg(&file).arg(&page);
        report
    });
    let page = std::fs::read_to_string(&page).expect("it was written");
    assert_eq!(page.matches("<svg").count(), 3);
    assert!(page.contains(">one<") || page.contains("one\n"), "the sides are named");
}

#[test]
fn keys_of_a_cluster_reach_their_node_at_once() {
    let server =
        Server::start(Options::shards(2).with(&["--slot-hash", "crc16", "--shard-aware-ports", "on"]));
    let mut client = server.client();
    run(bench(server.port(), "-t set,get --cluster -r 1000 -n 2000 --threads 2"));
    assert!(client.info("total_commands_processed") > 4000);
    assert_eq!(client.info("hops"), 0);
}

#[test]
fn nobody_at_home_and_unknown_tests_are_said_plainly() {
    let nobody = free_address();
    let output = bench(nobody.port(), "-t get").output().expect("it starts");
    assert!(!output.status.success());
    assert!(String::from_utf8_lossy(&output.stderr).contains("no connection to"), "{output:?}");
    let output = bench(nobody.port(), "-t gte").output().expect("it starts");
    assert!(String::from_utf8_lossy(&output.stderr).contains("there is no test 'gte'"), "{output:?}");
    let output = bench(nobody.port(), "--key-bytes 8 -r 10001").output().expect("it starts");
    assert!(String::from_utf8_lossy(&output.stderr).contains("too short for 10001 keys"), "{output:?}");
    let output = bench(nobody.port(), "--rate 0").output().expect("it starts");
    assert!(String::from_utf8_lossy(&output.stderr).contains("a rate is"), "{output:?}");
}

#[test]
fn each_round_of_a_comparison_has_other_keys_and_both_sides_the_same() {
    let server = Server::start(Options::shards(1));
    let address = server.address();
    let mut compare = Command::new(haypile_binary());
    compare.args(["bench", "compare", &format!("one={address}"), &format!("two={address}")]);
    compare.args(["-t", "set", "-n", "100", "-c", "1", "-r", "1000000000", "--rounds", "3", "-q"]);
    run(compare);
    assert_eq!(server.client().ask("DBSIZE"), Value::Int(300));
}

#[test]
#[ignore = "slow: make test-long"]
fn scenarios_run_by_name_and_by_their_links() {
    let folder = haypile_tests::repository().join("bench-harness");
    let script = |name: &str, words: &[&str]| {
        let mut command = Command::new("python3");
        command.arg(folder.join(name)).args(words);
        command
    };
    let text = |output: Output| String::from_utf8(output.stdout).expect("it is text");
    let list = text(run(script("run.py", &["--help"])));
    let names: Vec<&str> =
        list.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next()).collect();
    let mut links = 0;
    for name in names {
        let help = text(run(script("run.py", &[name, "--help"])));
        assert!(help.contains("--haypile"), "{name}: {help}");
        let link = format!("{}.py", name.replace('-', "_"));
        if folder.join(&link).exists() {
            assert_eq!(text(run(script(&link, &["--help"]))), help);
            links += 1;
        }
    }
    assert_eq!(links, 18, "no link is lost, since people call them directly");
    assert_eq!(script("run.py", &["nothing"]).output().expect("it starts").status.code(), Some(2));

    let binary = haypile_binary();
    let words = ["fast-path", "--haypile", binary.to_str().expect("it is text"), "write-batch"];
    let mut compared = script("run.py", &words);
    // The scenario divides by CPU time, which /proc may count as none if it is less than 20 ms.
    compared.args(["-t", "incr", "-n", "200000", "-P", "16", "--rounds", "1"]);
    assert!(text(run(compared)).contains("us with it"));

    let binary = binary.to_str().expect("it is text");
    for (words, expected) in [
        ("beside-redis --only get --keys 100 --hot 10 --count 100 --rounds 1", "`get-16`"),
        ("types-beside-redis --only lrange_100 --keys 100 --count 100 --rounds 1", "`lrange_100-1`"),
        ("ratios cpu --tls --keys 100 --count 100 --rounds 1 lpop", "`lpop-1`"),
        ("ratios defaults --keys 100 --count 100 --rounds 1 set", "`set-16`"),
        ("fill --seconds 1", "the quiet client"),
        ("fast-path --scale 0.002 --rounds 1", "time-slices"),
    ] {
        let words: Vec<_> = words.split(' ').chain(["--haypile", binary]).collect();
        assert!(text(run(script("run.py", &words))).contains(expected), "{words:?}");
    }
}

#[test]
fn collections_are_filled_in_passes_and_a_miss_is_an_error() {
    let server = Server::start(Options::shards(2));
    let fill = "HSET h:__rand_int__ f__element__ __data__ f__element__ __data__";
    run(bench(
        server.port(),
        &format!("-r 100 -n 500 --keys scattered --compressible 50 --threads 2 -- {fill}"),
    ));
    assert_eq!(server.client().ask("DBSIZE"), Value::Int(100));
    for (command, code) in [
        ("HMGET h:__rand_int__ f0 f__below_10__", 0),
        ("HMGET h:__rand_int__ f0 f__below_11__", 2),
        ("HGETALL h:__rand_int__ __or__ HGETALL none", 2),
        ("LPUSH l:__rand_int__ v __then__ LPOP l:__same_int__", 0),
    ] {
        let words = format!("-r 100 -n 2000 --no-misses -- {command}");
        let output = bench(server.port(), &words).output().expect("it starts");
        assert_eq!(output.status.code(), Some(code), "{command}: {output:?}");
    }
}

/// Takes the command line of Kvrocks, which `make test` does not install, and runs Redis.
const STAND_IN: &str = r#"#!/bin/sh
[ "$1" = --version ] && exec echo kvrocks version 0.1
shift 2
exec redis-server --bind 127.0.0.1 --save '' "$@"
"#;

/// A new directory with that script as `kvrocks`.
fn with_stand_in() -> TempDir {
    let dir = TempDir::new().expect("there is room");
    let path = dir.path().join("kvrocks");
    std::fs::write(&path, STAND_IN).expect("there is room");
    std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).expect("it is ours");
    dir
}

#[test]
fn the_comparison_with_kvrocks_runs_every_load_and_is_saved() {
    let dir = with_stand_in();
    let scenario = |words: &str| {
        let mut command = Command::new("python3");
        command.current_dir(dir.path()).arg(haypile_tests::repository().join("bench-harness/run.py"));
        command.args(["beside-kvrocks", "--haypile"]).arg(haypile_binary()).args(words.split(' '));
        String::from_utf8(run(command).stdout).expect("it is text")
    };
    let table = scenario("--kvrocks ./kvrocks --scale 0.002 --rounds 1 --seconds 0.05 --json run.json");
    assert_eq!(table.lines().filter(|line| line.contains(" | `")).count(), 18 + 6, "{table}");
    assert_eq!(scenario("--from run.json"), table);
}

#[test]
fn only_a_complete_report_is_published() {
    let dir = with_stand_in();
    let at = |name: &str| dir.path().join(name);
    // The scenario writes to the pages beside it, so it runs in a copy.
    let mut copy = Command::new("cp");
    copy.current_dir(haypile_tests::repository());
    copy.args(["-r", "bench-harness", "docs", "README.md"]).arg(dir.path());
    run(copy);
    let report = |words: &str| {
        let mut command = Command::new("python3");
        command.current_dir(dir.path()).args(["bench-harness/run.py", "report", "--haypile"]);
        command.arg(haypile_binary()).args(["--kvrocks", "./kvrocks"]).args(words.split(' '));
        command
    };
    run(report("--scale 0.001 --rounds 1 --seconds 0.05 --json run.json kvrocks latency redis"));
    let refusal =
        |words: &str| String::from_utf8(report(words).output().expect("it starts").stderr).expect("text");
    assert!(refusal("--from run.json --write").contains("is from another commit, machine or options"));

    let mut saved = json(&at("run.json"));
    for part in ["beyond-memory", "replica", "cluster", "fast-paths"] {
        saved["parts"][part] = serde_json::json!({});
    }
    saved["parts"]["kvrocks"]["reads"][0]["title"] = "a < b".into();
    std::fs::write(at("run.json"), saved.to_string()).expect("there is room");
    assert!(refusal("--from run.json --write").contains("--write needs"));

    (saved["sizes"]["scale"], saved["sizes"]["seconds"]) = (1.into(), 1.into());
    saved["setup"]["Rounds"] = "3".into();
    std::fs::write(at("run.json"), saved.to_string()).expect("there is room");
    run(report("--from run.json --write"));
    let page = |name: &str| std::fs::read_to_string(at(name)).expect("it was written");
    assert!(page("README.md").contains("CPU time beside Kvrocks 0.1"));
    assert!(page("docs/benchmarks.md").contains("| a < b | 40 |"));
    let chart = page("docs/speed.svg");
    assert!(chart.contains("a &lt; b"), "{chart}");
    assert_eq!(chart.matches("<rect x=").count(), 4 * 3 + 5);
}

#[test]
fn the_loads_of_small_changes_find_the_keys_of_their_fill() {
    let dir = with_stand_in();
    let at = |name: &str| dir.path().join(name);
    let mut scenario = Command::new("python3");
    scenario.current_dir(dir.path()).arg(haypile_tests::repository().join("bench-harness/run.py"));
    scenario.args(["small-changes", "--haypile"]).arg(haypile_binary());
    scenario.args(
        "--kvrocks ./kvrocks --scale 0.001 --rounds 1 --seconds 0.05 --operations 400 --dir .".split(' '),
    );
    let table = String::from_utf8(run(scenario).stdout).expect("it is text");
    assert_eq!(table.lines().filter(|line| line.contains(" | `")).count(), 7, "{table}");
    let server = Server::start_on(&at("small-changes/haypile"), Options { shards: 0, ..Options::shards(1) });
    assert_eq!(server.client().ask("DBSIZE"), Value::Int(880));
}

#[test]
fn latency_at_fixed_rates_is_drawn_without_the_runs_that_failed() {
    let dir = with_stand_in();
    let at = |name: &str| dir.path().join(name);
    let mut scenario = Command::new("python3");
    scenario.current_dir(dir.path()).arg(haypile_tests::repository().join("bench-harness/run.py"));
    scenario.args(["latency", "--haypile"]).arg(haypile_binary());
    scenario.args(
        "--kvrocks ./kvrocks --scale 0.0005 --rounds 1 --seconds 0.5 --rates 400,100 --svg l.svg".split(' '),
    );
    run(scenario);
    let mut figures = json(&at("l.json"));
    let tests = &mut figures["comparison"]["tests"];
    for (test, due) in [(0, 200), (1, 50)] {
        let sent = |side: usize| tests[test]["sides"][side]["turns"][0]["outcome"]["operations"].as_u64();
        assert!((0..3).filter_map(sent).max().is_some_and(|most| most.abs_diff(due) < due / 4), "{tests}");
    }
    let read = |name: &str| std::fs::read_to_string(at(name)).expect("it was written");
    let whole = read("l.svg");
    for text in ["p50 by rate", "p99 by rate", "p99 by second at 400/s", "Kvrocks", "Redis"] {
        assert!(whole.contains(text), "{text}");
    }

    tests[1]["sides"][2]["turns"][0]["outcome"]["unanswered"] = 1.into();
    std::fs::write(at("l.json"), figures.to_string()).expect("there is room");
    let report = |name: &str| {
        let mut command = Command::new(haypile_binary());
        command
            .args(["bench", "report"])
            .args([at("l.json"), at(name)])
            .status()
            .expect("it starts")
            .success()
    };
    assert!(report("l.svg") && read("l.svg").contains("Redis, failed at 100/s"));
    let dots = |svg: &str| svg.matches("<circle").count();
    assert_eq!(dots(&read("l.svg")), dots(&whole) - 2);
    std::fs::write(at("logo.svg"), "<svg/>").expect("there is room");
    assert!(!report("logo.svg") && read("logo.svg") == "<svg/>");
}
