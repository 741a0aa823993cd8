//! How a node of a case is run, and the faults that the simulator gives its machine.

use crate::case::Case;
use haypile_tests::harness::{Options, SelfChecks, Server, haypile_binary};
use haypile_tests::nodes::eventually;
use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// Beyond the machines of any case.
pub const MACHINES: usize = 8;

pub fn is_simulated() -> bool {
    std::env::var_os("SIM_MACHINE").is_some()
}

/// See `tests/sim/kernel/orders.rs`.
pub fn order(text: &str) {
    std::fs::write("/dev/sim", text)
        .unwrap_or_else(|error| panic!("the simulator refuses {text:?}: {error}"));
}

pub fn machine_of(node: &Server) -> usize {
    node.options.under.iter().find_map(|word| word.strip_prefix("SIM_MACHINE=")?.parse().ok()).unwrap()
}

pub fn archive_of(node: &Server) -> PathBuf {
    node.data_dir().with_file_name("archive")
}

/// A node that is not started yet. One beyond those of the case has the settings of the first.
pub fn prepare(case: &Case, number: usize) -> Server {
    let node = case.nodes.get(number).unwrap_or(&case.nodes[0]);
    let mut server = Server::prepare(Options { cores: node.cores, ..Options::shards(node.shards) });
    let (mut options, mut knobs, mut without) = (server.options.clone(), Vec::new(), Vec::new());
    // A panic is a result of the case, which is shrunk then.
    options.self_checks = SelfChecks::ReadByTest;
    for setting in case.settings.iter().chain(&node.settings).map(String::as_str) {
        match setting {
            "always" => options.appendfsync = "always",
            "archive" => {
                options.extra.push(format!("--archive={}", archive_of(&server).display()));
            }
            "earlier-version" => options.binary = std::env::var_os("HAYPILE_OLD").map(PathBuf::from),
            flag if flag.starts_with("--") => options.extra.push(flag.into()),
            knob if knob.contains('=') => knobs.push(knob),
            fast_path => without.extend(fast_path.strip_prefix("without-")),
        }
    }
    server.options = options.without(&without.join(","));
    server
        .options
        .under
        .extend([format!("HAYPILE_KNOBS={}", knobs.join(",")), format!("SIM_MACHINE={}", number + 1)]);
    server
}

/// Sets whom a node follows after its next start.
pub fn configure(node: &mut Server, primary_port: Option<u16>) {
    node.options.extra.retain(|word| !word.starts_with("--replicaof="));
    node.options.extra.extend(primary_port.map(|port| format!("--replicaof=127.0.0.1 {port}")));
}

/// Runs a subcommand that must succeed, and returns what it prints.
pub fn tool(words: &[&dyn AsRef<OsStr>]) -> String {
    tool_that_may_fail(words, |_| false)
}

pub fn tool_that_may_fail(words: &[&dyn AsRef<OsStr>], is_expected: fn(&str) -> bool) -> String {
    let mut command = Command::new(haypile_binary());
    let output = command.args(words.iter().map(|word| word.as_ref())).stdin(Stdio::null()).output().unwrap();
    let [said, errors] =
        [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
    assert!(
        output.status.success() || is_expected(&errors),
        "haypile {} has failed\n{said}{errors}",
        words[0].as_ref().display()
    );
    said
}

/// The orders since the last repair.
#[derive(Default)]
pub struct Machines(Vec<String>);

impl Machines {
    pub fn order(&mut self, text: &str) {
        order(text);
        self.0.push(text.into());
    }

    /// Whether an order to this machine had this word.
    pub fn had(&self, machine: usize, word: &str) -> bool {
        let orders = self.0.iter().map(|order| order.split(' ').collect::<Vec<_>>());
        orders.into_iter().any(|words| words[1] == machine.to_string() && words.contains(&word))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Ends all faults but the steps and the drift of the clocks, and has all nodes run. After an I/O error a node may need a restart.
    pub fn repair<'n>(&self, nodes: impl Iterator<Item = &'n mut Server>) {
        for machine in (1..MACHINES).filter(|_| !self.is_empty()) {
            ["spare", "resume", "heal", "empty"].iter().for_each(|verb| order(&format!("{verb} {machine}")));
            ["slow", "starve", "wobble"].iter().for_each(|verb| order(&format!("{verb} {machine} 0")));
        }
        let mut started: Vec<&mut Server> = nodes.collect();
        // A node whose disk was full during its start may be about to exit.
        for node in started.iter_mut().filter(|node| self.had(machine_of(node), "fill")) {
            eventually("a start ends", || !node.alive() || node.answers());
        }
        started.retain_mut(|node| self.had(machine_of(node), "error") || !node.alive());
        for node in &mut started {
            node.end();
            node.begin_restart();
        }
        for node in started {
            eventually("a node starts", || {
                assert!(
                    node.alive(),
                    "a node does not start\n{}",
                    node.log_tail().lines().last().unwrap_or_default()
                );
                node.answers()
            });
        }
    }
}
