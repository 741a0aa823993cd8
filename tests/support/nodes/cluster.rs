//! A cluster whose nodes keep the registry themselves, as the manual makes one.

use super::eventually;
use crate::harness::{Options, Server, assert_no_panic, haypile_binary};
use std::collections::BTreeSet;
use std::io::Write;
use std::process::{Command, Stdio};

/// What `haypile cluster` prints for these arguments, and whether it succeeds.
pub fn tool(url: &str, arguments: &str) -> (String, bool) {
    let mut command = Command::new(haypile_binary());
    command.arg("cluster").args(arguments.split(' ')).env("HAYPILE_CLUSTER", url);
    let output = command.stdin(Stdio::null()).output().expect("it runs");
    let said = String::from_utf8([output.stdout, output.stderr].concat()).expect("it prints text");
    assert_no_panic(&format!("haypile cluster {arguments}"), &said);
    (said, output.status.success())
}

pub struct Cluster {
    pub nodes: Vec<Server>,
    /// The nodes' `cluster` parameter.
    pub url: String,
}

impl Cluster {
    /// Three nodes with one shard each, and further arguments.
    pub fn three(arguments: &[&str]) -> Cluster {
        Cluster::start(3, &Options::shards(1).with(arguments))
    }

    /// Starts the nodes, and waits until each of them serves clients.
    pub fn start(count: usize, options: &Options) -> Cluster {
        let mut nodes: Vec<Server> = (0..count).map(|_| Server::prepare(options.clone())).collect();
        let addresses: Vec<String> = nodes.iter().take(3).map(|node| node.address().to_string()).collect();
        let url = format!("haypile://{}/shop", addresses.join(","));
        for node in &mut nodes {
            node.options = options.clone().with(&["--cluster", &url]);
            node.restart();
        }
        let cluster = Cluster { nodes, url };
        cluster.await_served();
        cluster
    }

    /// Waits until all slots have a primary, and each node can count the keys of all of them.
    pub fn await_served(&self) {
        eventually("every slot has a primary", || self.tool("status").1);
        for node in &self.nodes {
            eventually("the node serves", || node.client().ask("DBSIZE").int().is_some());
        }
    }

    pub fn tool(&self, arguments: &str) -> (String, bool) {
        tool(&self.url, arguments)
    }

    /// Adds a table whose password is `secret`.
    pub fn add_table_with_password(&self, name: &str, copies: &str) {
        let mut add = Command::new(haypile_binary());
        add.args(["cluster", "table", "add", name, "--copies", copies, "--ask-password", &self.url]);
        let mut add = add.stdin(Stdio::piped()).spawn().expect("it runs");
        add.stdin.take().expect("piped").write_all(b"secret\n").expect("it reads");
        assert!(add.wait().expect("it ends").success());
    }

    /// As `tool`, for a command that must succeed. A node that has just come back still counts as silent for
    /// a moment, so that refusal is waited out.
    pub fn must(&self, arguments: &str) -> String {
        let (mut said, mut has_succeeded) = (String::new(), false);
        eventually("the node is no longer silent", || {
            (said, has_succeeded) = self.tool(arguments);
            has_succeeded || !(said.trim_end().ends_with(" is silent") || said.contains(" is silent: `"))
        });
        assert!(has_succeeded, "haypile cluster {arguments}: {said}");
        said
    }

    /// The slots of which a node is the primary, in any table.
    pub fn primary_slots(&self, node: usize) -> BTreeSet<u16> {
        let (status, address) = (self.tool("status").0, self.nodes[node].address().to_string());
        let lines = status.lines().filter(|line| line.split_whitespace().nth(1) == Some(&address));
        let ranges = lines.filter_map(|line| line.split_whitespace().next()).flat_map(|all| all.split(','));
        let slots = |range: &str| {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            Some(first.parse().ok()?..=last.parse().ok()?)
        };
        ranges.filter_map(slots).flatten().collect()
    }

    /// The index in `nodes` of the primary of the first table's slot 0.
    pub fn first_primary(&self) -> usize {
        let status = self.tool("status").0;
        let line = status.lines().find(|line| line.starts_with("0-"));
        let address = line.and_then(|line| line.split_whitespace().nth(1));
        let at = self.nodes.iter().position(|node| Some(node.address().to_string().as_str()) == address);
        at.unwrap_or_else(|| panic!("no primary of slot 0 in {status}"))
    }
}
