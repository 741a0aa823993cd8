//! The cluster moves the voters of its registry by itself.
//!
//! Looks for: a failover that never comes after the first nodes or a rack are gone; a node that is called
//! dispensable while it votes; nodes that lose their way in; a second registry; figures that promise too much.

use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::cluster::{Cluster, tool};
use haypile_tests::nodes::{admin_page, eventually, metrics, take_writes};
use haypile_tests::{args, old};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

const SLOTS: u32 = 12;
const KEYS: usize = 32;

fn options() -> Options {
    Options::shards(1).with(&["--default-slot-num", &SLOTS.to_string(), "--cluster-consistency", "majority"])
}

fn addresses(nodes: &[Server]) -> BTreeSet<String> {
    nodes.iter().map(|node| node.address().to_string()).collect()
}

fn listed(nodes: &[Server], between: &str) -> String {
    nodes.iter().map(|node| node.address().to_string()).collect::<Vec<_>>().join(between)
}

fn url(nodes: &[Server]) -> String {
    format!("haypile://{}/shop", listed(nodes, ","))
}

fn voters(status: &str) -> BTreeSet<String> {
    let line = status.lines().find_map(|line| line.split_once("its voters are "));
    line.into_iter().flat_map(|(_, all)| all.split(' ')).map(str::to_owned).collect()
}

fn await_status(url: &str, what: &str, holds: impl Fn(&str) -> bool) -> String {
    let mut last = String::new();
    eventually(what, || {
        thread::sleep(Duration::from_millis(300));
        let status = tool(url, "status").0;
        if status != last {
            println!("{status}");
        }
        last = status;
        holds(&last)
    });
    last
}

fn await_text(url: &str, text: &str) -> String {
    await_status(url, text, |status| status.contains(text))
}

/// A client that counts keys up through one node, and checks that no acknowledged write is lost.
struct Load(Arc<AtomicBool>, JoinHandle<()>);

impl Load {
    fn through(node: &Server) -> Load {
        let (address, ends) = (node.address(), Arc::new(AtomicBool::new(false)));
        let has_ended = ends.clone();
        let name = rand::random::<u32>();
        let write = move || {
            let (mut counts, mut client, mut is_last) = ([0; KEYS], Client::connect(address).unwrap(), false);
            while !is_last {
                is_last = has_ended.load(Ordering::Relaxed);
                for (key, count) in counts.iter_mut().enumerate() {
                    let mut tries = 0;
                    eventually("a write is acknowledged", || {
                        tries += 1;
                        let Ok(Value::Int(now)) = client.call(&args!["INCR", format!("{name}:{key}")]) else {
                            client = Client::connect(address).unwrap();
                            return false;
                        };
                        assert!(
                            (1..=tries).contains(&(now - *count)),
                            "{name}:{key} was {count}, and is {now}"
                        );
                        *count = now;
                        true
                    });
                    thread::sleep(Duration::from_millis(20));
                }
            }
        };
        Load(ends, thread::spawn(write))
    }

    /// Returns when all keys have been written once more.
    fn end(self) {
        self.0.store(true, Ordering::Relaxed);
        self.1.join().expect("no write is lost");
    }
}

/// Signals nodes, and returns how long it takes until another one writes all slots.
fn fail_over(lost: &[Server], signal: &str, through: &Server) -> Duration {
    lost.iter().for_each(|node| node.signal(signal));
    let began = Instant::now();
    let key = |slot| {
        (0..).map(|at| format!("probe{at}")).find(|key| crc32fast::hash(key.as_bytes()) % SLOTS == slot)
    };
    let writes: Vec<_> = (0..SLOTS).filter_map(key).map(|key| args!["SET", key, "1"]).collect();
    eventually("all slots are served", || {
        let mut client = through.client();
        // A command that was forwarded to a node that stands still would wait for its connection to time out.
        client.set_timeout(Duration::from_millis(if signal == "STOP" { 250 } else { 30_000 }));
        writes.iter().all(|write| client.call(write).is_ok_and(|reply| reply == Value::ok()))
    });
    println!("served after {:?}", began.elapsed());
    began.elapsed()
}

/// Replaces all nodes of the URL under load. Returns them, stopped, and the new ones.
fn move_on() -> (Cluster, Vec<Server>, Load) {
    let mut first = Cluster::start(3, &options());
    let next: Vec<Server> =
        (0..3).map(|_| Server::start(options().with(&["--cluster", &first.url]))).collect();
    let load = Load::through(&next[0]);
    let drain = format!("drain {} --yes {}", listed(&first.nodes, " "), first.url);
    eventually("the new nodes are enough", || tool("", &drain).1);
    await_status(&url(&next[..1]), "all can be stopped", |status| {
        let can_stop = |node: &String| status.contains(&format!("{node} is empty: it can be stopped"));
        assert!(!voters(status).iter().any(can_stop), "{status}");
        addresses(&first.nodes).iter().all(can_stop)
    });
    first.nodes.iter_mut().for_each(Server::kill9);
    await_status(&url(&next[..1]), "the new nodes vote", |status| voters(status) == addresses(&next));
    (first, next, load)
}

fn replace_all_and_lose_one() -> Duration {
    let (_first, next, load) = move_on();
    let took = fail_over(&next[2..], "KILL", &next[0]);
    load.end();
    took
}

#[test]
fn a_node_is_failed_over_after_all_first_nodes_were_drained() {
    replace_all_and_lose_one();
}

/// Loses one of the racks 0, 0, 1, 1, 2, 2. The URL names the first three nodes.
fn lose_rack(rack: usize, signal: &str) -> Duration {
    let mut nodes: Vec<Server> = (0..6).map(|_| Server::prepare(options())).collect();
    let first = url(&nodes[..3]);
    for (at, node) in nodes.iter_mut().enumerate().rev() {
        let own = ["--cluster", &first, "--cluster-rack", &format!("rack{}", at / 2)];
        // For a node that comes too late for the first map.
        node.options = options().with(&own).with(&[
            "--cluster-rebalance=yes",
            "--cluster-rebalance-join-seconds=1",
            "--cluster-rebalance-return-seconds=1",
        ]);
        node.restart();
    }
    nodes.rotate_left(2 * rack);
    let (lost, left) = nodes.split_at(2);
    let load = Load::through(&left[0]);
    await_text(&first, "for the registry, 2 nodes or 1 rack may fail");
    await_text(&first, "for table 0, 1 node or 1 rack may fail");
    let racks = |count: u8| {
        format!("haypile_table_failure_tolerance{{table=\"0\",copies=\"3\",of=\"racks\"}} {count}")
    };
    eventually("the metric agrees", || metrics(&left[0]).contains(&racks(1)));
    let took = fail_over(lost, signal, &left[0]);
    load.end();
    await_text(&url(&left[..1]), "for table 0, no node may fail");
    eventually("the metric agrees", || metrics(&left[0]).contains(&racks(0)));
    took
}

#[test]
fn the_rack_with_most_nodes_of_the_url_is_failed_over() {
    lose_rack(0, "KILL");
}

#[test]
#[ignore = "it needs an idle machine"]
fn slots_are_served_within_five_seconds() {
    let mut times = vec![replace_all_and_lose_one()];
    times.extend(
        [(0, "KILL"), (1, "KILL"), (2, "KILL"), (0, "STOP")].map(|(rack, signal)| lose_rack(rack, signal)),
    );
    assert!(times.iter().all(|took| *took < Duration::from_secs(5)), "{times:?}");
}

/// A cluster that has left the only address of its URL. Returns the emptied node of that address, and the other.
fn leave_the_url() -> [Server; 2] {
    let mut cluster = Cluster::start(1, &options().with(&["--cluster-copies", "1"]));
    let mut first = cluster.nodes.remove(0);
    let next = Server::start(first.options.clone());
    eventually("it has joined", || next.client().ask("SET key kept") == Value::ok());
    eventually("it is drained", || cluster.tool(&format!("drain {} --wait --yes", first.address())).1);
    first.kill9();
    fs::remove_dir_all(first.data_dir()).unwrap();
    [first, next]
}

#[test]
fn an_empty_node_at_the_address_in_the_url_joins_the_cluster_that_has_moved_on() {
    let mut nodes = leave_the_url();
    nodes[0].restart();
    await_status(&url(&nodes[..1]), "it leads to the cluster", |status| {
        voters(status) == addresses(&nodes[1..])
    });
    eventually("it serves", || nodes[0].client().ask("GET key") == Value::bulk("kept"));
}

#[test]
fn an_empty_node_is_invited_by_one_whose_url_names_both() {
    let mut nodes = leave_the_url();
    nodes[1].kill9();
    nodes[1].options = options().with(&["--cluster-copies", "1", "--cluster", &url(&nodes)]);
    nodes[1].restart();
    take_writes(&nodes[1..]);
    nodes[0].restart();
    eventually("it serves", || nodes[0].client().ask("GET key") == Value::bulk("kept"));
}

#[test]
fn a_rebooted_member_counts_once_it_has_caught_up() {
    let mut cluster = Cluster::start(3, &options().appendfsync("everysec"));
    cluster.nodes.iter_mut().for_each(Server::kill9);
    let file = cluster.nodes[1].data_dir().join("cluster.json");
    let rebooted = fs::read_to_string(&file).unwrap().replace(r#""whole":""#, r#""whole":"earlier"#);
    fs::write(file, rebooted).unwrap();
    // It cannot catch up with the third node, and so the two cannot replace that one.
    cluster.nodes[..2].iter_mut().for_each(Server::restart);
    await_text(&cluster.url, "for table 0, a majority is missing");
    await_text(&cluster.url, &format!("{} may have lost writes", cluster.nodes[1].address()));
    cluster.nodes[2].restart();
    await_text(&cluster.url, "for table 0, 1 node may fail");
}

/// Stands in for a voter that has no leader, and says this of itself.
fn answer_as_voter(mut stream: &TcpStream, facts: &str) {
    for line in BufReader::new(stream).lines().map_while(Result::ok).filter(|line| line.starts_with('{')) {
        let said = if line.contains("Who") { facts } else { r#"{"LedBy":null}"# };
        if stream.write_all(format!("${}\r\n{said}\r\n", said.len()).as_bytes()).is_err() {
            return;
        }
    }
}

#[test]
fn the_voter_with_the_newest_log_is_to_be_rescued() {
    let cluster = Cluster::start(1, &options().with(&["--cluster-copies", "1"]));
    let who = args!["HAYPILE-REGISTRY", r#"{"cluster":"shop","ask":"Who"}"#];
    let said = cluster.nodes[0].client().call(&who).unwrap().said();
    let mut facts: serde_json::Value = serde_json::from_str(&said).unwrap();
    let address = |listener: &TcpListener| listener.local_addr().unwrap().to_string();
    let mut listeners = [(); 5].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    listeners.sort_by_key(address);
    let all: BTreeMap<usize, String> = listeners.iter().map(address).enumerate().collect();
    facts["Is"]["voters"] = json!({"index": 1, "sets": [[0, 1, 2, 3, 4]], "addresses": all});
    for (id, listener) in listeners[..2].iter().enumerate() {
        (facts["Is"]["id"], facts["Is"]["last_log"]["index"]) = (json!(id), json!(7 + id));
        let (listener, facts) = (listener.try_clone().unwrap(), facts.to_string());
        thread::spawn(move || {
            listener.incoming().for_each(|stream| answer_as_voter(&stream.unwrap(), &facts))
        });
    }
    let status = await_text(&format!("haypile://{}/shop", all[&0]), "3 of its 5 voters");
    assert!(status.contains(&format!("stop {}, and run", all[&1])), "{status}");
}

#[test]
fn nodes_start_without_those_of_the_url_and_keep_away_from_a_second_cluster() {
    let mut nodes = Vec::from(leave_the_url());
    // It does not vote, so it has no log that would name the voter.
    let way_in = url(&nodes[1..]);
    nodes.push(Server::start(options().with(&["--cluster-copies", "1", "--cluster", &way_in])));
    eventually("it has joined", || nodes[2].client().ask("GET key") == Value::bulk("kept"));
    nodes[2].options = nodes[0].options.clone();
    nodes[1..].iter_mut().for_each(Server::kill9);
    nodes[0].restart();
    take_writes(&nodes[..1]);
    nodes[2].restart();
    eventually("it refuses the second", || nodes[2].log_tail().contains("another cluster of this name"));
    nodes[1].restart();
    await_text(&url(&nodes[2..]), &format!("a second cluster of this name runs at {}", nodes[0].address()));
    eventually("it serves", || nodes[2].client().ask("GET key") == Value::bulk("kept"));
}

#[test]
fn a_lost_voter_is_replaced_without_an_operator() {
    let mut cluster = Cluster::start(4, &options());
    cluster.nodes[0].kill9();
    let way_in = url(&cluster.nodes[3..]);
    let status = await_text(&way_in, "for the registry, 1 node may fail");
    assert_eq!(voters(&status), addresses(&cluster.nodes[1..]));
}

#[test]
fn without_a_quorum_the_next_command_is_named_and_works() {
    let mut cluster = Cluster::start(4, &options());
    cluster.nodes[1..3].iter_mut().for_each(Server::kill9);
    let next = format!("stop {}, and run `haypile cluster rescue-registry`", cluster.nodes[0].address());
    let status = await_text(&url(&cluster.nodes[3..]), &next);
    assert!(status.contains("2 of its 3 voters") && !status.contains('{'), "{status}");
    for node in [&cluster.nodes[0], &cluster.nodes[3]] {
        eventually("the console says so", || admin_page(node, "/api/now").contains(&next));
        eventually("and the metric", || {
            metrics(node).contains("haypile_registry_failure_tolerance{of=\"nodes\"} -1")
        });
    }
    cluster.nodes[0].kill9();
    cluster.must(&format!("rescue-registry --yes {}", cluster.nodes[0].data_dir().display()));
    cluster.nodes[0].restart();
    await_text(
        &url(&cluster.nodes[3..]),
        "a majority is missing: start its nodes, or if they are lost, run `haypile cluster elect`",
    );
}

#[test]
fn status_agrees_with_a_drain_that_has_ended_and_the_next_address_is_named() {
    let cluster = Cluster::start(1, &options().with(&["--cluster-copies", "1"]));
    let next = [Server::start(cluster.nodes[0].options.clone())];
    take_writes(&next);
    let plan = cluster.must(&format!("drain {} --plan", next[0].address()));
    assert!(!plan.contains("nodes that leave"), "{plan}");
    let said = cluster.must(&format!("drain {} --wait --yes", cluster.nodes[0].address()));
    let status = await_text(&cluster.url, "table 0");
    assert!(status.contains("it can be stopped") && !status.contains(" still "), "{status}");
    assert!(said.contains("only nodes that leave") && said.contains(&url(&next)), "{said}");
}

#[test]
fn several_nodes_are_drained_together_or_not_at_all() {
    let cluster = Cluster::start(4, &options());
    let unknown = format!("{} nobody", cluster.nodes[0].address());
    for (nodes, why) in
        [(listed(&cluster.nodes[..2], " "), "nodes would be left"), (unknown, "no node nobody")]
    {
        let (said, is_ordered) = cluster.tool(&format!("drain {nodes} --yes"));
        assert!(!is_ordered && said.contains(why), "{said}");
    }
    assert!(!cluster.must("events").contains("to be empty"));
}

#[test]
#[ignore = "builds an earlier version, which takes minutes"]
fn a_cluster_chooses_its_voters_once_all_nodes_are_upgraded() {
    let mut cluster = Cluster::start(4, &Options { binary: Some(old::program("a334729d")), ..options() });
    let upgrade = |cluster: &mut Cluster, at: usize| {
        let load = Load::through(&cluster.nodes[(at + 1) % 4]);
        let node = &mut cluster.nodes[at];
        node.terminate();
        node.options.binary = None;
        node.restart();
        eventually("it has caught up", || admin_page(node, "/readyz?cluster").contains(" 200 "));
        load.end();
    };
    (0..3).for_each(|at| upgrade(&mut cluster, at));
    let first = cluster.nodes[0].address();
    let advice = format!("upgrade {} first", cluster.nodes[3].address());
    await_text(&cluster.url, &advice);
    let (said, has_ended) = cluster.tool(&format!("drain {first} --wait --yes"));
    assert!(!has_ended && said.contains(&advice), "{said}");
    eventually("no node is silent", || {
        let (said, is_ordered) = cluster.tool(&format!("drain {first} --yes"));
        assert!(!is_ordered || said.contains(&advice), "{said}");
        is_ordered
    });
    let status = await_text(&cluster.url, &format!("{first} has no slots, but still votes"));
    assert!(status.contains("until all nodes are upgraded"), "{status}");
    assert_eq!(voters(&status), addresses(&cluster.nodes[..3]));

    upgrade(&mut cluster, 3);
    let load = Load::through(&cluster.nodes[3]);
    let status = await_text(&cluster.url, &format!("{first} is empty: it can be stopped"));
    assert_eq!(voters(&status), addresses(&cluster.nodes[1..]));
    fail_over(&cluster.nodes[..2], "KILL", &cluster.nodes[3]);
    load.end();
}

#[test]
fn a_node_with_another_password_does_not_count() {
    let mut cluster = Cluster::start(3, &options());
    await_text(&cluster.url, "for the registry, 1 node may fail");
    let node = &mut cluster.nodes[2];
    node.terminate();
    node.options = node.options.clone().with(&["--requirepass", "other", "--masterauth", "other"]);
    node.restart();
    let status = await_text(&cluster.url, &format!("{} has another password", node.address()));
    assert!(!status.contains("1 node may fail"), "{status}");
}

#[test]
fn the_successor_at_the_address_of_a_drained_node_is_not_called_empty() {
    let mut cluster = Cluster::start(4, &options().with(&["--cluster-replace-seconds", "0"]));
    let address = cluster.nodes[3].address();
    eventually("it is drained", || cluster.tool(&format!("drain {address} --wait --yes")).1);
    cluster.nodes[3].kill9();
    fs::remove_dir_all(cluster.nodes[3].data_dir()).unwrap();
    cluster.nodes[3].restart();
    eventually("slots move to it", || cluster.tool(&format!("move 0-3 --yes --to {address}")).1);
    eventually("it has them", || cluster.primary_slots(3).len() >= 4);
    await_status(&cluster.url, "it is needed", |status| {
        status.contains("table 0") && !status.contains("can be stopped")
    });
}

#[test]
fn a_drain_does_not_wait_for_slots_that_have_no_copy_left() {
    let mut cluster = Cluster::start(3, &options().with(&["--cluster-copies", "1"]));
    eventually("the last node has slots", || {
        cluster.tool(&format!("move 0-3 --yes --to {}", cluster.nodes[2].address()));
        cluster.primary_slots(2).contains(&0)
    });
    cluster.nodes[2].kill9();
    let drain = format!("drain {} --wait --yes", cluster.nodes[2].address());
    eventually("it says why it cannot end", || {
        let (said, has_ended) = cluster.tool(&drain);
        assert!(!has_ended, "{said}");
        said.contains("have lost most copies")
    });
}
