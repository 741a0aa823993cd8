//! Copies and primaries move where operators want them, while clients work and nodes die.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value, haypile_binary};
use haypile_tests::nodes::{eventually, pk, take_writes};
use std::fs;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;
use tempfile::TempDir;

const KEYS: usize = 100;

/// A cluster whose registry is a file.
struct Cluster {
    _dir: TempDir,
    url: String,
    options: Vec<String>,
    nodes: Vec<Server>,
}

impl Cluster {
    fn start(count: usize, options: &[&str]) -> Cluster {
        let dir = tempfile::tempdir().expect("a directory");
        let url = format!("file://{}", dir.path().join("shop").display());
        let options = options.iter().map(|option| (*option).to_owned()).collect();
        let mut cluster = Cluster { _dir: dir, url, options, nodes: Vec::new() };
        (0..count).for_each(|_| cluster.join());
        eventually("every slot has a primary", || cluster.run(&["status"]).1 == Some(0));
        take_writes(&cluster.nodes);
        cluster
    }

    fn join(&mut self) {
        let options: Vec<&str> = self.options.iter().map(String::as_str).collect();
        let options = Options::shards(1).with(&["--cluster", &self.url]).with(&options);
        self.nodes.push(Server::start(options));
    }

    /// Runs `haypile cluster`. Returns what it prints, and its exit code.
    fn run(&self, args: &[&str]) -> (String, Option<i32>) {
        let mut command = Command::new(haypile_binary());
        let output = command.arg("cluster").args(args).arg(&self.url).output().expect("it runs");
        let text = [output.stdout, output.stderr].concat();
        (String::from_utf8(text).expect("it prints text"), output.status.code())
    }

    /// The same, for an order that must be taken.
    fn order(&self, args: &[&str]) -> String {
        let (text, code) = self.run(&[args, &["--yes"]].concat());
        assert_eq!(code, Some(0), "{args:?}: {text}");
        text
    }

    fn refuses(&self, args: &[&str], why: &str) {
        let (text, code) = self.run(&[args, &["--yes"]].concat());
        assert!(code == Some(2) && text.contains(why), "{args:?}: {text}");
    }

    fn address(&self, node: usize) -> String {
        self.nodes[node].address().to_string()
    }

    /// Slots of which a node is the primary, and those that it copies.
    fn has(&self, node: usize) -> (usize, usize) {
        let (text, address) = (self.run(&["status"]).0, self.address(node) + " ");
        let line = text.lines().find(|line| line.starts_with(&address)).unwrap_or_default();
        let mut numbers = line.split_whitespace().skip(2).filter_map(|word| word.parse().ok());
        (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
    }

    fn says(&self, what: &str) -> bool {
        self.run(&["status"]).0.contains(what)
    }

    /// Has clients write through these nodes meanwhile. No client may get an error.
    fn under_load(&self, through: &[usize], meanwhile: impl FnOnce()) {
        let stop = AtomicBool::new(false);
        thread::scope(|scope| {
            for at in through {
                let (node, stop) = (&self.nodes[*at], &stop);
                scope.spawn(move || {
                    let mut client = node.client();
                    for n in (0..KEYS).cycle() {
                        let key = format!("load{at}-{n}");
                        assert_eq!(client.must(&args!["SET", key, key]), Value::ok(), "through node {at}");
                        assert_eq!(client.must(&args!["GET", key]), Value::bulk(&key), "through node {at}");
                        // All of them are there then.
                        if n + 1 == KEYS && stop.load(Ordering::Relaxed) {
                            break;
                        }
                    }
                });
            }
            // Also if it fails: the others would go on for ever.
            let done = std::panic::catch_unwind(std::panic::AssertUnwindSafe(meanwhile));
            stop.store(true, Ordering::Relaxed);
            if let Err(why) = done {
                std::panic::resume_unwind(why);
            }
        });
    }
}

fn write(node: &Server, round: &str) {
    let set: Vec<_> = (0..KEYS).map(|n| args!["SET", format!("{round}{n}"), format!("{round}{n}")]).collect();
    assert!(node.client().must_all(&set).iter().all(|reply| *reply == Value::ok()));
}

/// Every write of these rounds is there, through each of these nodes.
fn read_back(nodes: &[&Server], rounds: &[&str]) {
    for node in nodes {
        for key in rounds.iter().flat_map(|round| (0..KEYS).map(move |n| format!("{round}{n}"))) {
            eventually("its slot is served", || {
                let value =
                    Client::connect(node.address()).and_then(|mut client| client.call(&args!["GET", key]));
                value.is_ok_and(|value| {
                    assert!(!value.is_nil(), "{key} is lost, says {}", node.address());
                    value == Value::bulk(&key)
                })
            });
        }
    }
}

#[test]
fn a_drained_node_can_be_stopped_and_no_client_notices() {
    let mut cluster = Cluster::start(4, &["--cluster-consistency", "majority"]);
    write(&cluster.nodes[1], "a");
    let first = cluster.address(0);
    cluster.refuses(&["drain", "10.0.0.9:1"], "there is no node 10.0.0.9:1");
    cluster.refuses(&["replace", &first], "is there: `haypile cluster drain` empties it");
    cluster.refuses(&["drain", &first, "--cancel"], "is not being emptied");
    let (plan, code) = cluster.run(&["drain", &first, "--plan"]);
    assert!(code == Some(0) && plan.contains("slots are copied, "), "{plan}");
    assert!(!cluster.says("being emptied"), "it was only shown");
    cluster.under_load(&[0, 1, 2, 3], || {
        cluster.order(&["drain", &first]);
        cluster.refuses(&["drain", &cluster.address(1)], "2 nodes would be left, and 3 copies need 3");
        let empty = format!("{first} is empty: it can be stopped");
        eventually("it is empty", || cluster.says(&empty));
        assert_eq!(cluster.has(0), (0, 0));
    });
    // The status goes by the registry's map, which the node learns and applies a moment later.
    eventually("its data is gone", || pk(cluster.nodes[0].address(), "INFO SLOT").is_empty());
    cluster.nodes[0].kill9();
    let rest: Vec<&Server> = cluster.nodes[1..].iter().collect();
    read_back(&rest, &["a", "load0-", "load3-"]);
    let (events, _) = cluster.run(&["events"]);
    assert!(events.contains(&format!("wants {first} to be empty")), "{events}");
    assert!(events.contains("is their primary after"), "{events}");
}

#[test]
fn a_stopping_node_waits_for_replicas_that_are_reconnecting() {
    let mut cluster = Cluster::start(3, &[]);
    let mut client = cluster.nodes[0].client();
    eventually("it has its links to both primaries, and both replicas", || {
        let info = client.info_text();
        ["state=connected,behind=0", "state=online"].into_iter().all(|state| info.matches(state).count() == 2)
    });
    assert_eq!(client.ask("CLIENT KILL TYPE replica"), Value::Int(2));
    write(&cluster.nodes[0], "late");
    cluster.nodes[0].terminate();
    assert_eq!(cluster.has(0), (0, 1024), "no election is needed");
    read_back(&[&cluster.nodes[1]], &["late"]);
}

#[test]
fn slots_do_not_count_as_spread_while_a_node_is_silent() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.nodes[2].kill9();
    let why = format!("nothing can be spread while {} is silent", cluster.address(2));
    eventually("the others have its slots, and say why these stay", || {
        let (said, code) = cluster.run(&["rebalance", "--yes"]);
        code != Some(0) && said.contains(&why)
    });
}

#[test]
fn a_node_that_joins_later_gets_its_share() {
    let mut cluster = Cluster::start(3, &[]);
    write(&cluster.nodes[1], "a");
    cluster.join();
    eventually("it has joined", || cluster.says(&cluster.address(3)));
    cluster.under_load(&[0, 3], || {
        let plan = cluster.order(&["rebalance"]);
        assert!(plan.contains(&format!("{} gets a copy of slots", cluster.address(3))), "{plan}");
        eventually("it is done", || {
            cluster.run(&["events"]).0.contains("copies and primaries are spread evenly")
        });
    });
    for node in 0..4 {
        let (primary, copies) = cluster.has(node);
        assert!(
            (240..=272).contains(&primary) && (725..=810).contains(&(primary + copies)),
            "{primary} {copies}"
        );
    }
    assert_eq!(cluster.order(&["rebalance"]), "everything is spread evenly\n");
    cluster.refuses(&["rebalance", "--cancel"], "nothing is being moved or spread");
    // A silent node is given up at once, though it may come back for ten minutes.
    let (last, copies) = (cluster.address(2), |node| cluster.has(node).0 + cluster.has(node).1);
    assert!(copies(0) < 1024);
    cluster.nodes[2].kill9();
    eventually("it is missed", || cluster.says(&format!("{last} has been silent since")));
    cluster.refuses(&["drain", &last], "is silent: `haypile cluster replace`");
    cluster.order(&["replace", &last]);
    let copies = |node| cluster.has(node).0 + cluster.has(node).1;
    eventually("the others have all copies", || [0, 1, 3].iter().all(|node| copies(*node) == 1024));
    read_back(&[&cluster.nodes[0], &cluster.nodes[3]], &["a"]);
}

#[test]
fn slots_move_to_a_node_also_with_one_copy() {
    // The second one comes when the first one has everything.
    let mut cluster = Cluster::start(1, &["--cluster-copies", "1"]);
    write(&cluster.nodes[0], "a");
    cluster.join();
    let (first, address) = (cluster.address(0), cluster.address(1));
    eventually("it has joined", || cluster.says(&address));
    cluster.refuses(&["move", "0-2000", "--to", &address], "up to 1023");
    cluster.refuses(&["move", "0", "--table", "3", "--to", &address], "there is no table 3");
    cluster.refuses(&["move", "600-700", "--to", &first], "is the primary of these slots already");
    cluster.refuses(&["drain", "nobody"], "there is no node nobody");
    cluster.under_load(&[0, 1], || {
        cluster.order(&["move", "0-99", "--to", &address]);
        eventually("it has them", || cluster.has(1) == (100, 0));
        // The other one may leave, too, and then this one may not.
        cluster.order(&["drain", &first]);
        cluster.refuses(&["drain", &address], "0 nodes would be left, and 1 copy needs 1");
        eventually("it has all", || cluster.has(1) == (1024, 0));
        cluster.order(&["drain", &first, "--cancel"]);
    });
    read_back(&[&cluster.nodes[0], &cluster.nodes[1]], &["a", "load0-", "load1-"]);
    // The first node has no key any more, and has the other one empty all.
    let mut client = cluster.nodes[0].client();
    let [_, _, emptied] = ["MULTI", "FLUSHALL", "EXEC"].map(|line| client.ask(line));
    assert_eq!(emptied, Value::Array(vec![Value::ok()]));
    assert_eq!(cluster.nodes[1].client().ask("DBSIZE"), Value::Int(0));
}

/// A transaction runs on one node, and FLUSHALL is about all tables.
#[test]
fn a_transaction_empties_all_tables_or_none() {
    let mut cluster = Cluster::start(1, &["--cluster-copies", "1"]);
    cluster.join();
    let (first, address) = (cluster.address(0), cluster.address(1));
    eventually("it has joined", || cluster.says(&address));
    // The first node has all of table 0, and half of this one.
    let (text, code) = cluster.run(&["table", "add", "orders", "--copies", "1"]);
    assert_eq!(code, Some(0), "{text}");
    let [mut client, mut orders] = [0, 1].map(|_| cluster.nodes[0].client());
    assert_eq!(orders.ask("SELECT 1"), Value::ok());
    for n in 0..20 {
        eventually("it is written", || orders.ask(&format!("SET key{n} v")) == Value::ok());
    }
    let mut empty = || ["MULTI", "FLUSHALL", "EXEC"].map(|line| client.ask(line))[2].clone();
    let said = empty().error_text();
    assert!(said.contains("CROSSSLOT "), "{said}");
    assert_eq!(orders.ask("DBSIZE"), Value::Int(20));
    cluster.order(&["move", "0-1023", "--table", "1", "--to", &first]);
    eventually("one node has all keys", || empty() == Value::Array(vec![Value::ok()]));
    assert_eq!(orders.ask("DBSIZE"), Value::Int(0));
    assert_eq!(client.ask("DBSIZE"), Value::Int(0));
}

/// Whichever node is killed at whatever moment: the move ends, done or undone, and nothing is lost.
#[test]
#[ignore = "takes minutes"]
fn a_move_ends_whichever_node_is_killed() {
    let mut cluster = Cluster::start(4, &["--cluster-consistency", "majority"]);
    write(&cluster.nodes[0], "a");
    let leader = |cluster: &Cluster| {
        let text = fs::read_to_string(cluster.url.trim_start_matches("file://")).expect("it is there");
        let entries: serde_json::Value = serde_json::from_str(&text).expect("it is JSON");
        let id = entries["entries"]["leader"]["value"].as_str().unwrap_or_default().to_owned();
        (0..4)
            .find(|at| cluster.nodes[*at].client().info_text().contains(&format!("run_id:{id}")))
            .unwrap_or(0)
    };
    let mut rounds = vec!["a".to_owned()];
    for (round, wait_ms) in [0, 500, 1_000, 2_500].into_iter().enumerate() {
        let drained = round % 4;
        for party in 0..3 {
            let name = format!("r{round}-{party}-");
            write(&cluster.nodes[(drained + 1) % 4], &name);
            rounds.push(name);
            let address = cluster.address(drained);
            let leads = leader(&cluster);
            cluster.order(&["drain", &address]);
            thread::sleep(Duration::from_millis(wait_ms));
            let killed = [drained, (drained + 1 + round % 3) % 4, leads][party];
            cluster.nodes[killed].kill9();
            if party == 1 && round % 2 == 1 {
                // It comes back empty.
                fs::remove_dir_all(cluster.nodes[killed].data_dir()).expect("it is there");
            }
            thread::sleep(Duration::from_millis(wait_ms));
            cluster.nodes[killed].restart();
            let empty = format!("{address} is empty: it can be stopped");
            eventually("it ends", || {
                cluster.says(&empty) || killed == drained && cluster.has(drained) == (0, 0)
            });
            let rounds: Vec<&str> = rounds.iter().map(String::as_str).collect();
            read_back(&cluster.nodes.iter().collect::<Vec<_>>(), &rounds[rounds.len().saturating_sub(3)..]);
            cluster.order(&["drain", &address, "--cancel"]);
            cluster.order(&["rebalance"]);
            eventually("it is even again", || {
                !cluster.says("slots are being spread") && cluster.has(drained).0 > 200
            });
        }
    }
    let rounds: Vec<&str> = rounds.iter().map(String::as_str).collect();
    read_back(&cluster.nodes.iter().collect::<Vec<_>>(), &rounds);
}
