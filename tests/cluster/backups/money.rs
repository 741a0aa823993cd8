//! Money moves between accounts on six nodes while slots move and a node fails. Each backup and each moment of the
//! archive must have the right sum, and no write without those that its client had seen.
//!
//! With `HAYPILE_S3=s3://BUCKET/PREFIX` and the variables of that store, they go there instead of into a directory.

use super::archive::{await_archived, now};
use super::{backup, in_table, location, restore_table};
use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::eventually;
use haypile_tests::redis_data::run_all;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread::{self, JoinHandle, sleep};
use std::time::Duration;

const ACCOUNTS: u64 = 200;
const COUNTERS: u64 = 50;
const BANK: u32 = 1;

/// Clients in the table `BANK`.
#[derive(Default)]
struct Load {
    ends: AtomicBool,
    transfers: AtomicU64,
    /// The last number that is known to be in its counter. Each is written after the one before, to the next counter.
    counted: AtomicU64,
}

impl Load {
    fn start(
        self: &Arc<Load>,
        node: SocketAddr,
        work: fn(&Load, &mut Client) -> Option<()>,
    ) -> JoinHandle<()> {
        let load = self.clone();
        thread::spawn(move || {
            while !load.ends.load(SeqCst) {
                let mut client = Client::connect(node).unwrap();
                assert_eq!(client.ask(&format!("SELECT {BANK}")), Value::ok());
                while !load.ends.load(SeqCst) && work(&load, &mut client).is_some() {
                    sleep(Duration::from_millis(2));
                }
            }
        })
    }

    fn transfer(&self, client: &mut Client) -> Option<()> {
        let [from, to] = [(); 2].map(|()| format!("account{}", rand::random_range(0..ACCOUNTS)));
        let script = "redis.call('hincrby', KEYS[1], 'balance', -ARGV[1])
            return redis.call('hincrby', KEYS[2], 'balance', ARGV[1])";
        client
            .call(&args!["EVAL", script, "2", from, to, rand::random_range(1..1000).to_string()])
            .ok()?
            .int()?;
        self.transfers.fetch_add(1, SeqCst);
        Some(())
    }

    fn count(&self, client: &mut Client) -> Option<()> {
        let next = self.counted.load(SeqCst) + 1;
        let said =
            client.call(&args!["SET", format!("counter{}", next % COUNTERS), next.to_string()]).ok()?;
        (said == Value::ok()).then(|| self.counted.store(next, SeqCst))
    }
}

/// A source with its time, and what the highest counter may be there.
type Moment = (String, RangeInclusive<u64>);

fn check(client: &mut Client, (source, counted): &Moment) {
    let mut numbers = |count, read: fn(u64) -> Vec<Vec<u8>>| {
        let replies = client.must_all(&(0..count).map(read).collect::<Vec<_>>());
        replies
            .iter()
            .map(|reply| reply.said().parse().unwrap_or_else(|_| panic!("{source}: {reply:?}")))
            .collect::<Vec<i64>>()
    };
    let accounts = numbers(ACCOUNTS, |at| args!["HGET", format!("account{at}"), "balance"]);
    let mut counters = numbers(COUNTERS, |at| args!["GET", format!("counter{at}")]);
    assert!(
        accounts.iter().sum::<i64>() == 0 && accounts.iter().any(|balance| *balance != 0),
        "{source}: {accounts:?}"
    );
    counters.sort_unstable();
    assert!(counters.is_sorted_by(|a, b| a + 1 == *b), "{source}: {counters:?}");
    assert!(
        counted.contains(&(counters[0] as u64 + COUNTERS - 1)),
        "{source}: {counters:?}, not {counted:?}"
    );
    assert_eq!(client.ask("DBSIZE"), Value::Int((ACCOUNTS + COUNTERS) as i64), "{source}");
}

/// Returns so many backups and as many moments of the archive, and the list of tables.
fn run_bank(options: &Options, dir: &str, count: usize) -> (Vec<Moment>, String) {
    let place = std::env::var("HAYPILE_S3")
        .map_or(dir.into(), |bucket| format!("{bucket}/{}", rand::random::<u32>()));
    let (mut cluster, archive) = (Cluster::start(4, options), format!("{place}/archive"));
    cluster.must("table add bank --consistency majority");
    cluster.must(&format!("config set cluster_archive {archive} cluster_archive_seconds 3"));
    // Every other account is so large that its changes are patches.
    let notes = |at: u64| "n".repeat(at as usize % 2 * 1_000);
    let opening =
        (0..ACCOUNTS).map(|at| args!["HSET", format!("account{at}"), "balance", "0", "notes", notes(at)]);
    run_all(
        &mut in_table(&cluster.nodes[0], BANK),
        &opening.chain([args!["ACL", "SETUSER", "teller", "on", ">pw"]]).collect::<Vec<_>>(),
    );
    let load = Arc::new(Load::default());
    let mut clients: Vec<_> =
        [0, 1, 3].map(|node| load.start(cluster.nodes[node].address(), Load::transfer)).into();
    clients.push(load.start(cluster.nodes[0].address(), Load::count));
    eventually("the clients work", || {
        load.transfers.load(SeqCst) > 10 && load.counted.load(SeqCst) > COUNTERS
    });
    cluster.nodes.extend([(); 2].map(|()| Server::start(options.clone().with(&["--cluster", &cluster.url]))));
    let mut moments = Vec::new();
    await_archived(&archive);
    for round in 0..count {
        match round % 10 {
            0 => eventually("slots begin to move", || cluster.tool("rebalance --yes").1),
            1 => cluster.nodes[2].kill9(),
            5 => cluster.nodes[2].restart(),
            _ => {}
        }
        sleep(Duration::from_millis(rand::random_range(500..1500)));
        moments.push((format!("{archive} --at {}", now()), 0..=load.counted.load(SeqCst) + 1));
        let before = load.counted.load(SeqCst);
        let at = backup(&cluster, &format!("{place}/backups"));
        moments.push((format!("{place}/backups --at {at}"), before..=load.counted.load(SeqCst) + 1));
    }
    load.ends.store(true, SeqCst);
    clients.into_iter().for_each(|client| client.join().unwrap());
    await_archived(&archive);
    println!("{} transfers", load.transfers.load(SeqCst));
    (moments, cluster.must("table list"))
}

#[test]
fn backups_and_moments_have_the_right_sum() {
    let ((_dir, place), options) = (location(), Options::shards(2).with(&["--default-slot-num", "64"]));
    // Other tests may take the CPUs from a node for longer than the default.
    let (moments, _) = run_bank(&options.clone().with(&["--cluster-backup-pause-ms", "1000"]), &place, 5);
    let new = Cluster::start(1, &options.with(&["--cluster-copies", "1"]));
    for (number, moment) in moments.iter().enumerate() {
        let table = restore_table(&new, &format!("{} --table bank --as bank{number} --copies 1", moment.0));
        check(&mut in_table(&new.nodes[0], table), moment);
    }
}

#[test]
#[ignore = "it makes a hundred clusters"]
fn fifty_backups_and_fifty_moments_restore_into_three_and_eight_nodes() {
    let (_dir, place) = location();
    let (moments, tables) = run_bank(&Options::shards(2), &place, 50);
    let restore_into = |nodes: usize, moment: &Moment| {
        let new = Cluster::start(nodes, &Options::shards(1));
        let said = new.must(&format!("restore {}", moment.0));
        check(&mut in_table(&new.nodes[nodes - 1], BANK), moment);
        assert_eq!(
            (&new.must("table list"), new.nodes[0].client().ask("AUTH teller pw")),
            (&tables, Value::ok())
        );
        println!("{} into {nodes} nodes: {}", moment.0, said.lines().last().unwrap());
    };
    thread::scope(|scope| {
        for (first, nodes) in [3, 3, 8, 8].into_iter().enumerate() {
            let some = moments.iter().skip(first).step_by(4);
            scope.spawn(move || some.for_each(|moment| restore_into(nodes, moment)));
        }
    });
}
