//! Job queues, caches and other programs on their defaults, through each node of a table with one primary.

use haypile_tests::harness::{Options, Server, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::scripts::{check, interpreter};
use std::io::{BufRead, BufReader};
use std::process::Stdio;

/// With two shards, most transactions and scripts are on both.
fn single(arguments: &[&str]) -> Cluster {
    Cluster::start(3, &Options::shards(2).with(&["--cluster-layout", "single"]).with(arguments))
}

fn run(script: &str, node: &Server, other: &Server) {
    let mut command = interpreter(script, node.address());
    command.env("ON_DEFAULTS", "1").env("OTHER_PORT", other.port().to_string());
    check(command.output().expect("the interpreter runs"), &format!("{script} at {}", node.address()));
}

fn passes_through_each_node(script: &str) {
    let nodes = single(&[]).nodes;
    for (at, node) in nodes.iter().enumerate() {
        run(script, node, &nodes[(at + 1) % nodes.len()]);
        assert_eq!(node.client().ask("FLUSHALL"), Value::ok());
    }
}

#[test]
fn celery() {
    passes_through_each_node("celery_tasks.py");
}

#[test]
fn rq() {
    passes_through_each_node("rq_jobs.py");
}

#[test]
fn dramatiq() {
    passes_through_each_node("dramatiq_actors.py");
}

#[test]
fn bullmq() {
    passes_through_each_node("bullmq.js");
}

#[test]
fn sidekiq() {
    passes_through_each_node("sidekiq_jobs.rb");
}

#[test]
fn django() {
    passes_through_each_node("django_cache.py");
}

#[test]
fn socket_io() {
    passes_through_each_node("socket_io.js");
}

#[test]
fn no_accepted_job_is_lost_when_the_primary_is_killed() {
    let mut cluster = single(&["--cluster-consistency", "majority"]);
    let primary = cluster.first_primary();
    let mut command = interpreter("bullmq_failover.js", cluster.nodes[(primary + 1) % 3].address());
    let mut queue = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("node runs");
    let mut line = String::new();
    BufReader::new(queue.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
    cluster.nodes[primary].kill9();
    // This closes its standard input.
    let status = queue.wait().unwrap();
    assert!(line == "jobs are flowing\n" && status.success(), "{line:?}, {status}");
    assert_ne!(cluster.first_primary(), primary);
}
