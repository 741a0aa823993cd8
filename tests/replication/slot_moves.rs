//! Slots move between nodes under load: no write may be lost or applied twice, and clients may notice only a
//! pause.

use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::{eventually, metrics};
use haypile_tests::{args, nodes};
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, RwLock};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

const SLOTS: u32 = 1024;
/// The slots 0 to 7 move.
const MOVING: u32 = 8;
const WRITERS: usize = 4;

fn sharded(shards: u16) -> Options {
    Options::shards(shards).with(&["--instance-mode", "sharding", "--slot-redirect", "on"])
}

fn pk(server: &Server, command: &str) -> String {
    let mut client = server.client();
    client.set_timeout(Duration::from_secs(120));
    client.ask(&format!("PKCLUSTER {command}")).said()
}

fn is_ok(server: &Server, command: &str) {
    assert_eq!(pk(server, command), "OK", "{command}");
}

fn keys(writer: usize) -> Vec<String> {
    let moves = |key: &String| crc32fast::hash(key.as_bytes()) % SLOTS < MOVING;
    (0..).map(|n| format!("w{writer}-{n}")).filter(moves).take(16).collect()
}

/// The results of a writer.
#[derive(Default)]
struct Seen {
    /// Number of acknowledged increments of each key.
    counts: BTreeMap<String, i64>,
    micros: Vec<u32>,
    moved: u64,
    errors: BTreeMap<String, u64>,
}

/// Increments its keys at the node that has them, until told to stop. Follows MOVED; with `retries`, other
/// errors are recorded and the command is retried at another node.
fn write(writer: usize, nodes: Vec<SocketAddr>, told: Arc<Told>) -> JoinHandle<Seen> {
    thread::spawn(move || {
        let mut clients: Vec<Client> =
            nodes.iter().map(|node| Client::connect(*node).expect("it listens")).collect();
        let (mut seen, mut at, keys) = (Seen::default(), 0, keys(writer));
        for number in 0.. {
            if told.stop.load(Ordering::Relaxed) {
                break;
            }
            // Like a proxy that holds commands back while the operator moves a slot by hand.
            let _not_held = told.held.read().expect("nobody panics with it");
            let key = &keys[number % keys.len()];
            let began = Instant::now();
            loop {
                let reply = clients[at].must(&args!["INCR", key]);
                if reply.int().is_some() {
                    *seen.counts.entry(key.clone()).or_default() += 1;
                    break;
                }
                let error = reply.error_text();
                if let Some(to) = error.strip_prefix("MOVED ") {
                    let to = to.split_once(' ').expect("slot and address").1;
                    at = nodes.iter().position(|node| node.to_string() == to).expect("one of the nodes");
                    seen.moved += 1;
                } else {
                    *seen.errors.entry(error).or_default() += 1;
                    at = (at + 1) % nodes.len();
                    thread::sleep(Duration::from_millis(5));
                }
            }
            seen.micros.push(began.elapsed().as_micros() as u32);
            told.writes[writer].fetch_add(1, Ordering::Relaxed);
            thread::sleep(Duration::from_micros(200));
        }
        seen
    })
}

/// What the test and the writers tell each other.
#[derive(Default)]
struct Told {
    stop: AtomicBool,
    held: RwLock<()>,
    writes: [AtomicUsize; WRITERS],
}

struct Load {
    told: Arc<Told>,
    writers: Vec<JoinHandle<Seen>>,
}

impl Load {
    fn begin(nodes: &[&Server]) -> Load {
        let told = Arc::new(Told::default());
        let addresses: Vec<_> = nodes.iter().map(|node| node.address()).collect();
        let writers = (0..WRITERS).map(|writer| write(writer, addresses.clone(), told.clone())).collect();
        Load { told, writers }
    }

    /// Waits until each writer has had so many more writes acknowledged.
    fn goes_on(&self, more: usize) {
        let wanted =
            self.told.writes.each_ref().map(|writes| (writes, writes.load(Ordering::Relaxed) + more));
        eventually("all write", || {
            wanted.iter().all(|(writes, least)| writes.load(Ordering::Relaxed) >= *least)
        });
    }

    /// Stops the load and compares the data with what was acknowledged. Returns the results of the writers.
    fn end(self, has_all: &Server) -> Seen {
        self.told.stop.store(true, Ordering::Relaxed);
        let mut all = Seen::default();
        for writer in self.writers {
            let seen = writer.join().expect("a writer does not panic");
            all.counts.extend(seen.counts);
            all.micros.extend(seen.micros);
            all.moved += seen.moved;
            seen.errors.into_iter().for_each(|(error, count)| *all.errors.entry(error).or_default() += count);
        }
        let mut client = has_all.client();
        for (key, count) in &all.counts {
            let there = client.must(&args!["GET", key]);
            assert_eq!(there, Value::bulk(count.to_string()), "{key}");
        }
        all.micros.sort_unstable();
        all
    }
}

fn at(micros: &[u32], part: f64) -> f64 {
    f64::from(micros[((micros.len() - 1) as f64 * part) as usize]) / 1000.0
}

#[test]
fn migrateslot_costs_clients_nothing_but_a_pause() {
    let left = Server::start(sharded(2));
    let right = Server::start(sharded(1));
    is_ok(&left, "ADDSLOTS 0-1023");
    let mut client = left.client();
    // Gives the copy something to do.
    for n in 0..20_000 {
        client.must(&args!["SET", format!("fill{n}"), "x".repeat(100)]);
    }
    let load = Load::begin(&[&left, &right]);
    let rounds = 4;
    let mut pauses = Vec::new();
    for round in 0..rounds {
        load.goes_on(100);
        let (from, to) = if round % 2 == 0 { (&left, &right) } else { (&right, &left) };
        is_ok(from, &format!("MIGRATESLOT 0-7 127.0.0.1 {}", to.port()));
        let info = pk(from, "INFO migration");
        let pause =
            info.lines().find_map(|line| line.strip_prefix("migration_pause_ms:")).expect("it is told");
        pauses.push(pause.to_owned());
    }
    let seen = load.end(&left);
    let writes = seen.micros.len();
    println!(
        "{writes} writes, {} redirections, p99 {:.1} ms, p99.9 {:.1} ms, longest {:.1} ms; pauses {pauses:?} ms",
        seen.moved,
        at(&seen.micros, 0.99),
        at(&seen.micros, 0.999),
        at(&seen.micros, 1.0)
    );
    assert!(seen.errors.is_empty(), "{:?}", seen.errors);
    assert!(seen.moved as usize >= rounds && writes > 1000);
}

/// The manual procedure that users of Pika have in their scripts.
#[test]
fn a_slot_moved_by_hand_loses_nothing() {
    let options = |shards| Options::shards(shards).with(&["--instance-mode", "sharding"]);
    let left = Server::start(options(1));
    let right = Server::start(options(2));
    is_ok(&left, "ADDSLOTS 0-1023");
    let load = Load::begin(&[&left, &right]);
    load.goes_on(20);
    is_ok(&right, "ADDSLOTS 0-7");
    is_ok(&right, &format!("SLOTSSLAVEOF 127.0.0.1 {} 0-7", left.port()));
    let lag_is_zero = || {
        let blocks = pk(&left, "INFO slot 0-7");
        blocks.matches("replication_status: SlaveBinlogSync").count() == 8
            && blocks.matches("lag: 0\r\n").count() == 8
    };
    eventually("the slots follow", || pk(&left, "INFO slot 0-7").matches("SlaveBinlogSync").count() == 8);
    let held = load.told.held.write().expect("nobody panics with it");
    eventually("nothing is missing any more", lag_is_zero);
    is_ok(&right, "SLOTSSLAVEOF NO ONE 0-7");
    eventually("nobody follows", || pk(&left, "DELSLOTS 0-7") == "OK");
    drop(held);
    load.goes_on(20);
    let seen = load.end(&right);
    println!("{} writes, {:?}", seen.micros.len(), seen.errors);
    assert_eq!(
        seen.errors.keys().collect::<Vec<_>>(),
        ["ERR Partition not found"],
        "what its description names"
    );
    assert_eq!(seen.errors.values().sum::<u64>(), WRITERS as u64, "until a writer has heard of it");
}

/// The old node deletes its data at once, so nothing may depend on the new one's power.
#[test]
fn slots_that_have_moved_are_on_the_disk_of_the_new_node() {
    let options = || sharded(1).appendfsync("no");
    let (left, right) = (Server::start(options()), Server::start(options()));
    is_ok(&left, "ADDSLOTS 0-1023");
    for round in 0..8 {
        let (from, to) = if round % 2 == 0 { (&left, &right) } else { (&right, &left) };
        for key in keys(0) {
            assert_eq!(from.client().must(&args!["SET", key, round.to_string()]), Value::ok());
        }
        is_ok(from, &format!("MIGRATESLOT 0-7 127.0.0.1 {}", to.port()));
        assert_eq!(unsynced(to), 0, "round {round}");
    }
}

/// Records in the log of a node with one shard that a power cut would take.
fn unsynced(node: &Server) -> u64 {
    let page = metrics(node);
    let lsn = |name: &str| {
        let line = page.lines().find(|line| line.starts_with(name)).expect("it is told");
        line.rsplit(' ').next().expect("it has a value").parse::<u64>().expect("a number")
    };
    lsn("haypile_log_written_lsn{") - lsn("haypile_log_durable_lsn{")
}

#[test]
fn the_new_node_has_all_on_its_disk_before_the_old_one_gives_slots_up() {
    let (left, right) = (Server::start(sharded(1)), Server::start(sharded(1).appendfsync("no")));
    is_ok(&left, "ADDSLOTS 0-9");
    let (road, key) = (Road::to(right.address(), HandOver::Lost), keys(0).remove(0));
    let (mut mover, mut writer) = (left.client(), left.client());
    mover
        .send(&args!["PKCLUSTER", "MIGRATESLOT", "0-9", "127.0.0.1", road.port.to_string()])
        .expect("it runs");
    thread::spawn(move || while writer.call(&args!["INCR", key]).is_ok_and(|said| said.int().is_some()) {});
    road.cut.recv_timeout(Duration::from_secs(60)).expect("the slots are handed over");
    assert_eq!(unsynced(&right), 0);
}

#[test]
fn slots_whose_keys_were_all_deleted_move_too() {
    let (left, right) = (Server::start(sharded(1)), Server::start(sharded(1)));
    is_ok(&left, "ADDSLOTS 0-1023");
    let keys = keys(0);
    let (kept, deleted) = keys.split_first().expect("there are some");
    for key in &keys {
        assert_eq!(left.client().must(&args!["SET", key, "v"]), Value::ok());
    }
    for key in deleted {
        assert_eq!(left.client().must(&args!["DEL", key]), Value::Int(1));
    }
    for (from, to) in [(&left, &right), (&right, &left)] {
        is_ok(from, &format!("MIGRATESLOT 0-7 127.0.0.1 {}", to.port()));
        assert_eq!(to.client().must(&args!["GET", kept]), Value::bulk("v"));
        assert_eq!(to.client().ask("DBSIZE"), Value::Int(1));
    }
}

/// The node that is to take them may be busy with others for hours.
#[test]
fn slots_are_served_until_the_other_node_can_take_them() {
    let [left, right, third] = [(); 3].map(|()| Server::start(sharded(1)));
    is_ok(&left, "ADDSLOTS 0-9");
    is_ok(&right, "ADDSLOTS 10-19");
    is_ok(&right, &format!("TAKESLOTS 0-9 127.0.0.1 {}", left.port()));
    // It takes connections, but does not answer them.
    third.signal("STOP");
    thread::scope(|scope| {
        let busy = scope.spawn(|| is_ok(&right, &format!("MIGRATESLOT 10-19 127.0.0.1 {}", third.port())));
        eventually("it is busy", || pk(&right, "INFO migration").starts_with("migration_status:running"));
        let moving = scope.spawn(|| {
            // The other move changes the node's slots too. If that takes over a second, this one is refused.
            let command = format!("MIGRATESLOT 0-9 127.0.0.1 {}", right.port());
            let said = (0..10).map(|_| pk(&left, &command)).find(|said| !said.ends_with("retry later"));
            assert_eq!(said.as_deref(), Some("OK"));
        });
        let (mut client, key) = (left.client(), keys(0).remove(0));
        client.set_timeout(Duration::from_secs(2));
        for _ in 0..30 {
            assert_eq!(client.must(&args!["SET", key, "1"]), Value::ok());
            thread::sleep(Duration::from_millis(100));
        }
        third.signal("CONT");
        for done in [busy, moving] {
            done.join().expect("the slots have moved");
        }
    });
    assert!((0..10).all(|slot| is_primary(&right, slot)));
}

#[test]
fn moves_in_a_cycle_do_not_wait_for_each_other() {
    for count in [2, 3] {
        let nodes: Vec<Server> = (0..count).map(|_| Server::start(sharded(1))).collect();
        let next = |at: usize| &nodes[(at + 1) % count];
        for (slot, node) in nodes.iter().enumerate() {
            is_ok(node, &format!("ADDSLOTS {slot}"));
            is_ok(next(slot), &format!("TAKESLOTS {slot} 127.0.0.1 {}", node.port()));
            eventually("the target replicates", || node.client().info("connected_slaves") == 1);
        }
        // All moves must begin before any asks its target.
        nodes.iter().for_each(|node| node.signal("STOP"));
        thread::scope(|scope| {
            for (slot, node) in nodes.iter().enumerate() {
                let command = format!("MIGRATESLOT {slot} 127.0.0.1 {}", next(slot).port());
                scope.spawn(move || {
                    let mut said = pk(node, &command);
                    for _ in 0..20 {
                        if said.ends_with("retry later") {
                            thread::sleep(Duration::from_secs(2));
                            said = pk(node, &command);
                        }
                    }
                    assert_eq!(said, "OK");
                });
            }
            thread::sleep(Duration::from_millis(300));
            nodes.iter().for_each(|node| node.signal("CONT"));
        });
        assert!((0..count).all(|slot| is_primary(next(slot), slot as u32)));
    }
}

/// What becomes of the command that makes the other node the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HandOver {
    /// It is lost.
    Lost,
    /// It arrives, but its answer is lost.
    Unanswered,
}

/// A way to a node on which the first hand-over is cut off.
struct Road {
    port: u16,
    /// New connections are passed on.
    is_open: Arc<AtomicBool>,
    /// Told when the hand-over has been cut off.
    cut: Receiver<()>,
}

impl Road {
    fn to(node: SocketAddr, what: HandOver) -> Road {
        let listener = TcpListener::bind("127.0.0.1:0").expect("there are free ports");
        let port = listener.local_addr().expect("it is bound").port();
        let (is_open, (tell, cut)) = (Arc::new(AtomicBool::new(true)), channel());
        let (open, is_whole) = (is_open.clone(), Arc::new(AtomicBool::new(true)));
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                if open.load(Ordering::Acquire) {
                    let server = TcpStream::connect(node).expect("the node runs");
                    pass(client, server, what, is_whole.clone(), tell.clone());
                }
            }
        });
        Road { port, is_open, cut }
    }
}

/// Passes on what the two say, until the hand-over.
fn pass(client: TcpStream, server: TcpStream, what: HandOver, is_whole: Arc<AtomicBool>, cut: Sender<()>) {
    let copy = |stream: &TcpStream| stream.try_clone().expect("a socket can be shared");
    let (mut from_client, mut to_server) = (copy(&client), copy(&server));
    let (mut from_server, mut to_client) = (server, client);
    let is_lost = Arc::new(AtomicBool::new(false));
    let answer_is_lost = is_lost.clone();
    thread::spawn(move || {
        let mut bytes = [0; 4096];
        while let Ok(count @ 1..) = from_client.read(&mut bytes) {
            let said = &bytes[..count];
            if said.windows(12).any(|word| word == b"slotsslaveof") && is_whole.swap(false, Ordering::AcqRel)
            {
                is_lost.store(true, Ordering::Release);
                if what == HandOver::Unanswered {
                    to_server.write_all(said).expect("the node runs");
                }
                cut.send(()).expect("the test waits for it");
            } else if to_server.write_all(said).is_err() {
                return;
            }
        }
    });
    thread::spawn(move || {
        let mut bytes = [0; 4096];
        while let Ok(count @ 1..) = from_server.read(&mut bytes) {
            if !answer_is_lost.load(Ordering::Acquire) && to_client.write_all(&bytes[..count]).is_err() {
                return;
            }
        }
    });
}

fn is_primary(server: &Server, slot: u32) -> bool {
    let block = pk(server, &format!("INFO slot {slot}"));
    block.contains("Role: Master") && !block.contains("Role: Slave")
}

/// The old node dies before it knows whether the new one has taken over. Returns a key of the slots, which are 0 to 9,
/// and the way between the nodes.
fn cut_hand_over(left: &mut Server, right: &Server, what: HandOver) -> (String, Road) {
    is_ok(left, "ADDSLOTS 0-9");
    let key = keys(0).remove(0);
    left.client().must(&args!["SET", key, "old"]);
    let road = Road::to(right.address(), what);
    let mut mover = left.client();
    let command = format!("PKCLUSTER MIGRATESLOT 0-9 127.0.0.1 {}", road.port);
    let words: Vec<Vec<u8>> = command.split(' ').map(|word| word.as_bytes().to_vec()).collect();
    let moving = thread::spawn(move || mover.call(&words).is_ok());
    road.cut.recv_timeout(Duration::from_secs(60)).expect("the slots are handed over");
    left.kill9();
    assert!(!moving.join().expect("it does not panic"), "nobody has answered");
    (key, road)
}

#[test]
fn a_hand_over_without_an_answer_is_finished_and_never_leaves_two_primaries() {
    for what in [HandOver::Unanswered, HandOver::Lost] {
        let (mut left, right) = (Server::start(sharded(2)), Server::start(sharded(1)));
        let (key, road) = cut_hand_over(&mut left, &right, what);
        let slot = crc32fast::hash(key.as_bytes()) % SLOTS;
        if what == HandOver::Unanswered {
            eventually("the new node has taken over", || is_primary(&right, slot));
            assert_eq!(right.client().must(&args!["SET", key, "new"]), Value::ok());
        }

        // While the new node cannot be asked, the old one serves nothing.
        road.is_open.store(false, Ordering::Release);
        left.restart();
        let answer = pk(&left, "SLOTSSLAVEOF NO ONE all");
        assert!(answer.contains("which may have become its primary"), "{what:?}: {answer}");
        let moved = left.client().must(&args!["GET", key]).error_text();
        assert_eq!(moved, format!("MOVED {slot} 127.0.0.1:{}", road.port));
        eventually("it says why", || pk(&left, "INFO migration").contains("\r\nunsettled0_error:"));
        assert!(!is_primary(&left, slot));

        road.is_open.store(true, Ordering::Release);
        eventually("the old node has given the slots up", || pk(&left, "INFO slot").is_empty());
        assert!((0..10).all(|slot| is_primary(&right, slot)), "{what:?}");
        let value = if what == HandOver::Unanswered { "new" } else { "old" };
        assert_eq!(right.client().must(&args!["GET", key]), Value::bulk(value));
        assert_eq!(pk(&left, "SLOTSSLAVEOF NO ONE 0-9"), "ERR Slot 0 not found!");
    }
}

#[test]
fn slots_come_back_by_force_from_a_node_that_is_gone() {
    let (mut left, mut right) = (Server::start(sharded(1)), Server::start(sharded(1)));
    let (key, road) = cut_hand_over(&mut left, &right, HandOver::Lost);
    right.kill9();
    road.is_open.store(false, Ordering::Release);
    left.restart();
    is_ok(&left, "SLOTSSLAVEOF NO ONE 0-9 force");
    assert_eq!(left.client().must(&args!["GET", key]), Value::bulk("old"));
    // The other node has it in writing that it follows this one.
    right.restart();
    eventually("it follows again", || pk(&left, "INFO slot 0-9").matches("SlaveBinlogSync").count() == 10);
}

#[test]
fn a_node_that_is_told_to_stop_does_not_wait_for_its_move() {
    let (mut left, mut right) = (Server::start(sharded(1)), Server::start(sharded(1)));
    is_ok(&left, "ADDSLOTS 0-1023");
    let asking = loop {
        let (at, order) = (left.address(), format!("MIGRATESLOT 0-1023 127.0.0.1 {}", right.port()));
        let asking = thread::spawn(move || nodes::pk(at, &order));
        let mut is_copying = false;
        eventually("it has begun", || {
            is_copying = nodes::pk(at, "INFO MIGRATION").contains("migration_stage:copy");
            is_copying || asking.is_finished()
        });
        if is_copying {
            break asking;
        }
        // Empty slots are copied so fast that it can be missed. Their way back is another chance.
        assert_eq!(asking.join().expect("it only asks"), "OK");
        std::mem::swap(&mut left, &mut right);
    };
    // The other node cannot connect any more to copy the slots.
    let began = Instant::now();
    left.terminate();
    let took = began.elapsed();
    asking.join().expect("it only asks");
    assert!(took < Duration::from_secs(20), "{took:?}");
}
