//! Money moves between accounts at a source that a distant standby follows, while nodes fail and slots move.
//!
//! Every read at the standby and every promotion must give the right sum, and have all that was acknowledged before its
//! moment. A switchover must lose nothing.

use super::sites::Sites;
use super::{COPIES, FULL_COPY, await_followed, follow, lag_seconds, logs, options};
use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::eventually;
use haypile_tests::redis_data::run_all;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle, sleep};
use std::time::{Duration, Instant, SystemTime};

const ACCOUNTS: u64 = 200;

/// Clients of whichever of some nodes take writes.
#[derive(Default)]
struct Load {
    ends: AtomicBool,
    transfers: AtomicU64,
    /// Each number that `count` has had, and when that was acknowledged.
    counted: Mutex<Vec<(i64, SystemTime)>>,
}

struct Running(Arc<Load>, Vec<JoinHandle<()>>);

impl Running {
    /// So many clients make `per_second` transfers together, and one more counts.
    fn start(nodes: &[SocketAddr], clients: u32, per_second: u32) -> Running {
        let load = Arc::new(Load::default());
        let start = |number: u32| {
            let (load, nodes) = (load.clone(), nodes.to_vec());
            let every = if number == 0 {
                Duration::from_millis(10)
            } else {
                Duration::from_secs(clients.into()) / per_second
            };
            thread::spawn(move || {
                load.run(&nodes, if number == 0 { Load::count } else { Load::transfer }, every)
            })
        };
        let running = Running(load.clone(), (0..=clients).map(start).collect());
        eventually("the clients work", || {
            load.transfers.load(SeqCst) > 20 && !load.counted.lock().unwrap().is_empty()
        });
        running
    }

    fn end(self) -> Vec<(i64, SystemTime)> {
        self.0.ends.store(true, SeqCst);
        self.1.into_iter().for_each(|client| client.join().unwrap());
        self.0.counted.lock().unwrap().clone()
    }
}

impl Load {
    fn run(&self, nodes: &[SocketAddr], work: fn(&Load, &mut Client) -> Option<()>, every: Duration) {
        while !self.ends.load(SeqCst) {
            if let Ok(mut client) = Client::connect(nodes[rand::random_range(0..nodes.len())]) {
                let mut due = Instant::now();
                while !self.ends.load(SeqCst) && work(self, &mut client).is_some() {
                    due = (due + every).max(Instant::now() - Duration::from_millis(100));
                    sleep(due.saturating_duration_since(Instant::now()));
                }
            }
            sleep(Duration::from_millis(10));
        }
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
        let number = client.call(&args!["INCR", "count"]).ok()?.int()?;
        self.counted.lock().unwrap().push((number, SystemTime::now()));
        Some(())
    }
}

fn addresses(cluster: &Cluster) -> Vec<SocketAddr> {
    cluster.nodes.iter().map(Server::address).collect()
}

/// Of one transaction. None if it fails.
fn sum(client: &mut Client) -> Option<i64> {
    let script = "local sum = 0
        for _, key in ipairs(KEYS) do sum = sum + redis.call('hget', key, 'balance') end
        return sum";
    let keys = (0..ACCOUNTS).map(|at| format!("account{at}").into_bytes());
    client
        .call(&args!["EVAL_RO", script, ACCOUNTS.to_string()].into_iter().chain(keys).collect::<Vec<_>>())
        .ok()?
        .int()
}

fn count(node: &Server) -> i64 {
    node.client().ask("GET count").said().parse().unwrap()
}

fn open_bank(counts: [usize; 2], options: &Options) -> Sites {
    let sites = Sites::start(counts, &options.clone().with(&["--cluster-consistency", "majority"]));
    // Every other account is so large that its changes are patches.
    let opening = (0..ACCOUNTS).map(|at| {
        args!["HSET", format!("account{at}"), "balance", "0", "notes", "n".repeat(at as usize % 2 * 1_000)]
    });
    run_all(&mut sites.source.cluster.nodes[0].client(), &Vec::from_iter(opening));
    sites
}

fn assert_nothing_copied(sites: &Sites) {
    for site in [&sites.source, &sites.standby] {
        assert!(!logs(&site.cluster).contains(COPIES), "{}", site.cluster.tool("events").0);
    }
}

/// Loses the source at a random moment, promotes the standby, and has the old source follow it. Returns how long the
/// promotion has taken.
fn lose_source(sites: &mut Sites, round: usize) -> Duration {
    let load = Running::start(&addresses(&sites.source.cluster), 4, 300);
    sleep(Duration::from_millis(1500));
    let site = if round.is_multiple_of(2) { &mut sites.source } else { &mut sites.standby };
    let killed = rand::random_range(0..site.cluster.nodes.len());
    match round % 5 {
        0 | 1 => site.cluster.nodes[killed].kill9(),
        2 | 3 => {
            drop(site.cluster.tool(&format!("move 0-5 --to {} --yes", site.cluster.nodes[killed].address())))
        }
        _ => {}
    }
    sleep(Duration::from_millis(rand::random_range(0..6000)));
    sites.cut();
    sleep(Duration::from_millis(300));
    sites
        .source
        .cluster
        .nodes
        .iter_mut()
        .filter_map(|node| node.alive().then_some(node))
        .for_each(Server::kill9);
    let began = Instant::now();
    let (said, took) = (sites.standby.cluster.must("promote"), began.elapsed());
    let moment = said
        .split_whitespace()
        .find_map(|word| humantime::parse_rfc3339(word).ok())
        .unwrap_or_else(|| panic!("{said}"));
    let before = load.end().into_iter().rfind(|(_, at)| *at < moment - Duration::from_millis(1));
    let node = sites.standby.cluster.nodes.iter_mut().find_map(|node| node.alive().then_some(node)).unwrap();
    assert_eq!(sum(&mut node.client()), Some(0), "round {round}");
    assert!(
        before.is_none_or(|(number, _)| count(node) >= number),
        "round {round}: {before:?}, {}",
        count(node)
    );
    assert_eq!(node.client().ask("SET promoted 1"), Value::ok());

    sites.heal();
    sites.swap();
    for site in [&mut sites.source, &mut sites.standby] {
        site.cluster
            .nodes
            .iter_mut()
            .filter_map(|node| (!node.alive()).then_some(node))
            .for_each(Server::restart);
        site.cluster.await_served();
    }
    let (source, standby) = (&sites.source.cluster, &sites.standby.cluster);
    follow(standby, source);
    await_followed(source, standby);
    assert_eq!(sum(&mut standby.nodes[0].client()), Some(0), "round {round}");
    assert_eq!(count(&standby.nodes[0]), count(&source.nodes[0]), "round {round}");
    took
}

#[test]
fn reads_at_a_standby_have_the_right_sum_through_a_failover_of_its_source() {
    let mut sites = open_bank([3, 3], &options(2));
    let load = Running::start(&addresses(&sites.source.cluster), 4, 300);
    follow(&sites.standby.cluster, &sites.source.cluster);
    let mut reader = sites.standby.cluster.nodes[0].client();
    let mut read_on = |sites: &Sites| {
        let (node, mut moments) = (&sites.standby.cluster.nodes[1], std::collections::BTreeSet::new());
        eventually("the standby goes on", || {
            (0..10).for_each(|_| assert_eq!(sum(&mut reader), Some(0)));
            moments.insert(count(node));
            moments.len() > 8
        });
    };
    read_on(&sites);
    sites.source.cluster.nodes[1].kill9();
    read_on(&sites);
    sites.source.cluster.nodes[1].restart();
    sites.source.add_node();
    eventually("slots begin to move", || sites.source.cluster.tool("rebalance --yes").1);
    read_on(&sites);
    load.end();
    assert_nothing_copied(&sites);
}

#[test]
fn a_promotion_gives_one_moment_also_during_a_failover() {
    let mut sites = open_bank([3, 3], &options(1));
    follow(&sites.standby.cluster, &sites.source.cluster);
    for round in 0..2 {
        lose_source(&mut sites, round);
    }
}

#[test]
#[ignore = "it takes ten minutes"]
fn thirty_promotions_give_the_right_sum_within_ten_seconds() {
    let mut sites = open_bank([3, 4], &options(1));
    follow(&sites.standby.cluster, &sites.source.cluster);
    let took = Vec::from_iter((0..30).map(|round| lose_source(&mut sites, round)));
    println!("the promotions took {took:.1?}");
    assert!(took.iter().all(|took| *took < Duration::from_secs(10)));
}

/// Returns the longest time without a write.
fn switch_over(mut sites: Sites, times: usize) -> Duration {
    follow(&sites.standby.cluster, &sites.source.cluster);
    let copied = |sites: &Sites| {
        [&sites.source, &sites.standby]
            .map(|of| logs(&of.cluster).matches(FULL_COPY).count())
            .iter()
            .sum::<usize>()
    };
    let (before, all) =
        (copied(&sites), [addresses(&sites.source.cluster), addresses(&sites.standby.cluster)].concat());
    let load = Running::start(&all, 4, 300);
    for _ in 0..times {
        sites.standby.cluster.must("switchover");
        sites.swap();
        let transfers = load.0.transfers.load(SeqCst);
        eventually("the clients go on", || load.0.transfers.load(SeqCst) > transfers + 100);
    }
    let counted = load.end();
    assert!(counted.is_sorted_by(|a, b| a.0 < b.0), "an acknowledged write was lost");
    await_followed(&sites.source.cluster, &sites.standby.cluster);
    for site in [&sites.source, &sites.standby] {
        assert_eq!(sum(&mut site.cluster.nodes[0].client()), Some(0));
        assert!(count(&site.cluster.nodes[0]) >= counted[counted.len() - 1].0);
        assert!(!logs(&site.cluster).contains("they are dropped, and saved here"));
    }
    assert_eq!(copied(&sites), before);
    counted.array_windows().map(|[a, b]| b.1.duration_since(a.1).unwrap()).max().unwrap()
}

#[test]
fn switchovers_lose_no_write_and_copy_no_slot() {
    switch_over(open_bank([3, 3], &options(1)), 3);
}

#[test]
#[ignore = "it needs an idle machine"]
fn ten_switchovers_pause_writes_for_at_most_three_seconds() {
    let longest = switch_over(open_bank([3, 4], &Options::shards(1).measured()), 10);
    println!("writes paused for at most {longest:.2?}");
    assert!(longest <= Duration::from_secs(3));
}

#[test]
#[ignore = "it needs an idle machine"]
fn a_standby_lags_by_less_than_two_seconds_and_costs_its_source_little() {
    let sites = open_bank([3, 4], &Options::shards(1).measured());
    let (source, standby) = (&sites.source.cluster, &sites.standby.cluster);
    let cpu_ticks = |node: &Server| {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", node.pid())).unwrap();
        stat.rsplit(')')
            .next()
            .unwrap()
            .split_whitespace()
            .skip(11)
            .take(2)
            .map(|ticks| ticks.parse::<u64>().unwrap())
            .sum::<u64>()
    };
    // A transfer writes two accounts.
    let load = Running::start(&addresses(source), 16, 1000);
    let measure = || {
        let figures = || (source.nodes.iter().map(cpu_ticks).sum::<u64>(), load.0.transfers.load(SeqCst));
        let (before, mut lag) = (figures(), 0.0_f64);
        for _ in 0..100 {
            sleep(Duration::from_millis(200));
            lag = lag.max(lag_seconds(&standby.nodes[0]).unwrap_or(0.0));
        }
        let (ticks, transfers) = (figures().0 - before.0, figures().1 - before.1);
        println!(
            "{} transfers a second, {} µs for each, a lag of at most {lag} s",
            transfers / 20,
            ticks * 10_000 / transfers
        );
        (ticks as f64 / transfers as f64, lag)
    };
    let (alone, _) = measure();
    follow(standby, source);
    sleep(Duration::from_secs(5));
    let (followed, lag) = measure();
    load.end();
    assert!(lag < 2.0 && followed <= 1.3 * alone, "{lag} s, {:.2} times the CPU", followed / alone);
}
