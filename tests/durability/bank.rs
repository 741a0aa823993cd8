//! Money moves between accounts by transactions, scripts and MSET, while the server is killed again and again: nobody
//! ever sees half a transfer there, and its replica has the same sum in the end.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::{eventually, is_up, replicate};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

const START: i64 = 1000;
/// A run with no more transfers proves too little.
const TRANSFERS_MIN: u64 = 1000;

struct Plan {
    accounts: u32,
    clients: u64,
    time: Duration,
    /// The server is killed this often.
    kill_every: Duration,
}

fn account(number: u32) -> String {
    format!("account:{number}")
}

fn number(value: &Value) -> i64 {
    String::from_utf8_lossy(value.bytes().expect("the account is there")).parse().expect("a number")
}

/// The node has started again, and takes back from its replica what it lacks.
fn is_loading(reply: &Value) -> bool {
    let is_loading = reply.error_text().starts_with("LOADING");
    if is_loading {
        thread::sleep(Duration::from_millis(20));
    }
    is_loading
}

/// Moves money in one of three ways. None: the connection is gone. False: another client was faster.
fn transfer(client: &mut Client, random: &mut StdRng, accounts: u32) -> Option<bool> {
    let (from, to) = (random.random_range(0..accounts), random.random_range(0..accounts));
    if from == to {
        return Some(false);
    }
    let (from, to, amount) = (account(from), account(to), random.random_range(1..50i64));
    if random.random_bool(0.5) {
        let script = "redis.call('incrby', KEYS[1], -ARGV[1]) return redis.call('incrby', KEYS[2], ARGV[1])";
        let reply = client.call(&args!["EVAL", script, "2", from, to, amount.to_string()]).ok()?;
        assert!(reply.int().is_some() || is_loading(&reply), "{reply:?}");
        return Some(reply.int().is_some());
    }
    client.call(&args!["WATCH", from, to]).ok()?;
    let both = client.call(&args!["MGET", from, to]).ok()?;
    if is_loading(&both) {
        return Some(false);
    }
    let (had, other) = (number(&both.items()[0]), number(&both.items()[1]));
    let write = match random.random_bool(0.5) {
        true => vec![
            args!["SET", from, (had - amount).to_string()],
            args!["SET", to, (other + amount).to_string()],
        ],
        false => vec![args!["MSET", from, (had - amount).to_string(), to, (other + amount).to_string()]],
    };
    let commands = [vec![args!["MULTI"]], write, vec![args!["EXEC"]]].concat();
    client.send_all(commands.iter().map(Vec::as_slice)).ok()?;
    let replies: Vec<_> = commands.iter().map_while(|_| client.read().ok()).collect();
    Some(!replies.get(commands.len() - 1)?.items().is_empty())
}

/// The sum of all accounts, read by one transaction. None: the server is gone.
fn sum(client: &mut Client, accounts: u32) -> Option<i64> {
    let mut read = args!["MGET"];
    read.extend((0..accounts).map(|number| account(number).into_bytes()));
    let commands = [args!["MULTI"], read, args!["EXEC"]];
    client.send_all(commands.iter().map(Vec::as_slice)).ok()?;
    let replies: Vec<_> = (0..3).map_while(|_| client.read().ok()).collect();
    match replies.get(2)?.items() {
        [all] => Some(all.items().iter().map(number).sum()),
        _ => {
            assert!(is_loading(&replies[1]), "{replies:?}");
            sum(client, accounts)
        }
    }
}

/// Has the clients stop, also when the test fails.
struct Stopping<'s>(&'s AtomicBool);

impl Drop for Stopping<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

fn run(plan: &Plan) {
    let mut primary = Server::start(Options { cores: 2, ..Options::shards(3) });
    let replica = Server::start(Options { cores: 2, ..Options::shards(2) });
    let mut fill = args!["MSET"];
    (0..plan.accounts).for_each(|number| fill.extend(args![account(number), START.to_string()]));
    assert_eq!(primary.client().must(&fill), Value::ok());
    primary.client().wait_until_durable();
    replicate(&replica, &primary);
    eventually("the replica has all accounts", || {
        is_up(&replica) && replica.client().ask("DBSIZE") == Value::Int(i64::from(plan.accounts))
    });
    let (stop, done, refused) = (AtomicBool::new(false), AtomicU64::new(0), AtomicU64::new(0));
    let right = i64::from(plan.accounts) * START;
    let address = primary.address();
    thread::scope(|scope| {
        let _stopping = Stopping(&stop);
        for seed in 0..plan.clients {
            let (stop, done, refused) = (&stop, &done, &refused);
            scope.spawn(move || {
                let mut random = StdRng::seed_from_u64(seed);
                while !stop.load(Relaxed) {
                    let Ok(mut client) = Client::connect(address) else {
                        thread::sleep(Duration::from_millis(20));
                        continue;
                    };
                    while !stop.load(Relaxed)
                        && let Some(moved) = transfer(&mut client, &mut random, plan.accounts)
                    {
                        if moved { done } else { refused }.fetch_add(1, Relaxed);
                    }
                }
            });
        }
        let (end, mut kill_at) = (Instant::now() + plan.time, Instant::now() + plan.kill_every);
        let mut reader = primary.client();
        let (stop_reading, mut client) = (&stop, replica.client());
        let on_replica = scope.spawn(move || {
            let mut sums = 0;
            while !stop_reading.load(Relaxed) {
                assert_eq!(sum(&mut client, plan.accounts), Some(right), "on the replica, after {sums}");
                sums += 1;
            }
            eprintln!("{sums} sums on the replica");
        });
        // On a busy machine the restarts may take most of the time.
        let overtime = || Duration::from_secs(if done.load(Relaxed) > TRANSFERS_MIN { 0 } else { 60 });
        while Instant::now() < end + overtime() && !on_replica.is_finished() {
            assert_eq!(sum(&mut reader, plan.accounts), Some(right), "on the primary");
            if Instant::now() >= kill_at {
                primary.kill9();
                primary.restart();
                reader = primary.client();
                kill_at = Instant::now() + plan.kill_every;
            }
        }
    });
    let (done, refused) = (done.into_inner(), refused.into_inner());
    assert!(done > TRANSFERS_MIN && refused > 0, "{done} transfers, {refused} refused");
    assert_eq!(sum(&mut primary.client(), plan.accounts), Some(right));
    eventually("the replica has the same", || {
        is_up(&replica) && sum(&mut replica.client(), plan.accounts) == Some(right)
    });
}

#[test]
fn no_money_is_lost_or_made() {
    run(&Plan {
        accounts: 100,
        clients: 8,
        time: Duration::from_secs(12),
        kill_every: Duration::from_secs(3),
    });
}

#[test]
#[ignore = "takes ten minutes"]
fn no_money_is_lost_or_made_in_ten_minutes() {
    run(&Plan {
        accounts: 10_000,
        clients: 64,
        time: Duration::from_secs(600),
        kill_every: Duration::from_secs(5),
    });
}

#[test]
#[ignore = "takes five minutes"]
fn no_money_is_lost_or_made_if_the_server_hardly_lives() {
    run(&Plan {
        accounts: 10_000,
        clients: 64,
        time: Duration::from_secs(300),
        kill_every: Duration::from_secs(2),
    });
}
