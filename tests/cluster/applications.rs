//! Job queues, caches and other programs on their defaults, through each node of a cluster: of a default one, and of one
//! whose table has one primary.

use crate::distributed::spread;
use haypile_tests::harness::{Options, Server, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::scripts::{interpreter, run_to_end};
use std::io::{BufRead, BufReader};
use std::process::Stdio;

/// With two shards, most transactions and scripts are on both.
fn single(arguments: &[&str]) -> Cluster {
    Cluster::start(3, &Options::shards(2).with(&["--cluster-layout", "single"]).with(arguments))
}

fn run(script: &str, node: &Server, other: &Server) {
    let mut command = interpreter(script, node.address());
    command.env("ON_DEFAULTS", "1").env("OTHER_PORT", other.port().to_string());
    run_to_end(&mut command, &format!("{script} at {}", node.address()));
}

fn passes_through_each_node(script: &str, nodes: Vec<Server>) {
    for (at, node) in nodes.iter().enumerate() {
        run(script, node, &nodes[(at + 1) % nodes.len()]);
        assert_eq!(node.client().ask("FLUSHALL"), Value::ok());
    }
}

macro_rules! programs {
    ($($name:ident: $script:literal),+) => {$(
        mod $name {
            use super::*;

            #[test]
            fn on_a_spread_table() {
                passes_through_each_node($script, spread(&[]).0.nodes);
            }

            #[test]
            #[ignore = "slow: make test-long"]
            fn on_a_table_with_one_primary() {
                passes_through_each_node($script, single(&[]).nodes);
            }
        }
    )+};
}

programs!(
    celery: "celery_tasks.py",
    rq: "rq_jobs.py",
    dramatiq: "dramatiq_actors.py",
    bullmq: "bullmq.js",
    sidekiq: "sidekiq_jobs.rb",
    django: "django_cache.py",
    socket_io: "socket_io.js"
);

#[test]
fn no_accepted_job_is_lost_when_the_primary_is_killed() {
    kill_under_a_queue(single(&["--cluster-consistency", "majority"]));
}

#[test]
fn no_accepted_job_is_lost_when_one_of_three_primaries_is_killed() {
    kill_under_a_queue(spread(&["--cluster-consistency", "majority"]).0);
}

fn kill_under_a_queue(mut cluster: Cluster) {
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
