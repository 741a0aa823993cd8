//! Workers that wait on queues of several nodes, as those of Sidekiq do.

use crate::distributed::spread;
use haypile_tests::args;
use haypile_tests::harness::{Client, Value, raise_open_files};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::eventually;
use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

fn waiting_workers(cluster: &Cluster, [critical, default, low]: &[String; 3], count: usize) -> Vec<Client> {
    let mut workers: Vec<Client> =
        cluster.nodes.iter().cycle().take(count).map(|node| node.client()).collect();
    workers.iter_mut().for_each(|worker| worker.begin(&args!["BRPOP", critical, default, low, "0"]));
    eventually("all wait", || {
        cluster.nodes.iter().map(|node| node.client().info("blocked_clients")).sum::<u64>() >= count as u64
    });
    workers
}

/// How long it takes until each of so many workers has a job of its own.
fn burst(cluster: &Cluster, queues: &[String; 3], count: usize) -> Duration {
    let mut workers = waiting_workers(cluster, queues, count);
    let jobs: Vec<_> = (0..count).map(|job| args!["LPUSH", queues[1], job.to_string()]).collect();
    let began = Instant::now();
    cluster.nodes[0].client().must_all(&jobs);
    let job = |worker: &mut Client| {
        worker.set_timeout(Duration::from_secs(120));
        worker.read().unwrap().items()[1].said()
    };
    assert_eq!(workers.iter_mut().map(job).collect::<BTreeSet<_>>().len(), count);
    began.elapsed()
}

#[test]
fn no_job_waits_for_a_timer() {
    let (cluster, queues) = spread(&[]);
    // With a tick of 100 ms for each job, it takes twice as long.
    let took = burst(&cluster, &queues, 100);
    assert!(took < Duration::from_secs(5), "{took:?}");
}

#[test]
#[ignore = "make test-long"]
fn a_thousand_workers_get_their_jobs() {
    raise_open_files(8192);
    let (cluster, queues) = spread(&[]);
    println!("1,000 jobs have started after {:?}", burst(&cluster, &queues, 1000));
    let (mut workers, mut client) = (waiting_workers(&cluster, &queues, 1000), cluster.nodes[0].client());
    let mut delays = Vec::new();
    for job in 0..200 {
        let began = Instant::now();
        assert_eq!(client.ask(&format!("LPUSH {} {job}", queues[1])), Value::Int(1));
        while client.ask(&format!("LLEN {}", queues[1])) != Value::Int(0) {
            assert!(began.elapsed() < Duration::from_secs(10), "job {job} is left");
        }
        delays.push(began.elapsed());
        sleep(Duration::from_millis(20).saturating_sub(began.elapsed()));
    }
    eventually("each job has one worker", || workers.iter_mut().filter(|of| of.has_reply()).count() == 200);
    delays.sort();
    println!("at 50 jobs a second the median delay is {:?}", delays[delays.len() / 2]);
}
