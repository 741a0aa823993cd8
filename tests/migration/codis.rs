//! Nodes under Codis. The dashboard and the proxy here send what those of Codis 3.2 send.

use haypile_tests::harness::{Client, Options, Server, Value, pretended};
use haypile_tests::nodes::eventually;
use haypile_tests::{args, nodes};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, RwLock};
use std::thread;
use std::time::{Duration, Instant};

const SLOTS: u32 = 1024;

fn slot_of(key: &str) -> usize {
    let tag = key.split_once('{').and_then(|(_, rest)| rest.split_once('}')).map_or(key, |(tag, _)| tag);
    (crc32fast::hash(tag.as_bytes()) % SLOTS) as usize
}

#[derive(Clone, Copy, PartialEq)]
enum Method {
    Sync,
    SemiAsync,
}

/// Where a slot is, and where it moves to.
#[derive(Clone, Copy)]
struct Place {
    at: usize,
    to: Option<usize>,
}

/// What dashboard and proxies share. A slot's lock is held by the requests on it, and by a change of its place.
struct Product {
    nodes: Vec<SocketAddr>,
    slots: Vec<RwLock<Place>>,
    method: Method,
}

impl Product {
    fn new(nodes: &[Server], method: Method) -> Product {
        let place = |_| RwLock::new(Place { at: 0, to: None });
        let nodes = nodes.iter().map(Server::address).collect();
        Product { nodes, slots: (0..SLOTS).map(place).collect(), method }
    }

    fn connect(&self) -> Vec<Client> {
        self.nodes.iter().map(|node| Client::connect(*node).expect("it listens")).collect()
    }

    fn place(&self, slot: usize) -> Place {
        *self.slots[slot].read().expect("nobody panics with it")
    }

    /// Sends a request as the proxy does.
    fn request(&self, clients: &mut [Client], key: &str, request: Vec<Vec<u8>>) -> Value {
        let place = self.slots[slot_of(key)].read().expect("nobody panics with it");
        let Some(to) = place.to else { return clients[place.at].must(&request) };
        let [host, port] = [self.nodes[to].ip().to_string(), self.nodes[to].port().to_string()];
        if self.method == Method::Sync {
            let moved = clients[place.at].must(&args!["SLOTSMGRTTAGONE", host, port, "3000", key]);
            assert!(moved.int().is_some(), "{moved:?}");
            return clients[to].must(&request);
        }
        let wrapped = [args!["SLOTSMGRT-EXEC-WRAPPER", key], request.clone()].concat();
        loop {
            let reply = clients[place.at].must(&wrapped);
            match reply.items() {
                [Value::Int(0), Value::Error(_)] => return clients[to].must(&request),
                [Value::Int(1), Value::Error(_)] => thread::sleep(Duration::from_millis(5)),
                [Value::Int(2), reply] => return reply.clone(),
                _ => panic!("{reply:?}"),
            }
        }
    }

    /// Moves a slot as the dashboard does. Returns how many calls that took.
    fn migrate(&self, slot: usize, to: usize) -> usize {
        let at = self.place(slot).at;
        *self.slots[slot].write().expect("nobody panics with it") = Place { at, to: Some(to) };
        let mut source = Client::connect(self.nodes[at]).expect("it listens");
        let [host, port] = [self.nodes[to].ip().to_string(), self.nodes[to].port().to_string()];
        let call = match self.method {
            Method::Sync => args!["SLOTSMGRTTAGSLOT", host, port, "30000", slot.to_string()],
            Method::SemiAsync => {
                let settings = ["5000", "200", "33554432", &slot.to_string(), "500"];
                [
                    args!["SLOTSMGRTTAGSLOT-ASYNC", host, port],
                    settings.map(|word| word.as_bytes().to_vec()).to_vec(),
                ]
                .concat()
            }
        };
        for calls in 1.. {
            let reply = source.must(&call);
            let [Value::Int(_), Value::Int(left)] = reply.items() else { panic!("{reply:?}") };
            if *left == 0 {
                *self.slots[slot].write().expect("nobody panics with it") = Place { at: to, to: None };
                return calls;
            }
            assert!(calls < 1000, "the slot never ends: {reply:?}");
        }
        unreachable!("it returns or panics")
    }
}

const TAGS: usize = 24;

/// What a writer was told.
#[derive(Default)]
struct Written {
    counts: BTreeMap<usize, i64>,
    pushed: BTreeMap<usize, Vec<String>>,
    longest: Duration,
}

fn write(product: &Product, writer: u64, stop: &AtomicBool) -> Written {
    let (mut clients, mut random) = (product.connect(), StdRng::seed_from_u64(writer));
    let mut written = Written::default();
    for number in 0.. {
        // All keys are expected to exist in the end.
        if stop.load(Ordering::Relaxed) && written.counts.len() == TAGS && written.pushed.len() == TAGS {
            break;
        }
        let tag = random.random_range(0..TAGS);
        let began = Instant::now();
        if random.random_bool(0.5) {
            let key = format!("count:{{{tag}}}");
            let reply = product.request(&mut clients, &key, args!["INCR", key]);
            assert!(reply.int().is_some(), "{reply:?}");
            *written.counts.entry(tag).or_default() += 1;
        } else {
            let (key, item) = (format!("{{{tag}}}:list"), format!("{writer}-{number}"));
            let reply = product.request(&mut clients, &key, args!["RPUSH", key, item]);
            assert!(reply.int().is_some(), "{reply:?}");
            written.pushed.entry(tag).or_default().push(item);
        }
        written.longest = written.longest.max(began.elapsed());
    }
    written
}

/// Moves slots between nodes while clients write. Nothing may be lost or applied twice.
fn move_under_load(nodes: &[Server], method: Method, time: Duration) {
    let (product, stop) = (Product::new(nodes, method), AtomicBool::new(false));
    let written: Vec<Written> = thread::scope(|scope| {
        let (product, stop) = (&product, &stop);
        let writers: Vec<_> =
            (0..4).map(|writer| scope.spawn(move || write(product, writer, stop))).collect();
        let (end, mut random, mut moves) = (Instant::now() + time, StdRng::seed_from_u64(9), 0);
        while Instant::now() < end || moves < 3 {
            let slot = slot_of(&format!("{{{}}}", random.random_range(0..TAGS)));
            let to = (product.place(slot).at + random.random_range(1..nodes.len())) % nodes.len();
            product.migrate(slot, to);
            moves += 1;
        }
        stop.store(true, Ordering::Relaxed);
        writers.into_iter().map(|writer| writer.join().expect("it has seen nothing wrong")).collect()
    });
    let mut clients = product.connect();
    for tag in 0..TAGS {
        let (count, list) = (format!("count:{{{tag}}}"), format!("{{{tag}}}:list"));
        let at = product.place(slot_of(&count)).at;
        let wanted: i64 = written.iter().filter_map(|of| of.counts.get(&tag)).sum();
        let is = clients[at].must(&args!["GET", count]);
        assert_eq!(is.said(), wanted.to_string(), "{count} at node {at}");
        let wanted: BTreeSet<&String> =
            written.iter().filter_map(|of| of.pushed.get(&tag)).flatten().collect();
        let items = clients[at].must(&args!["LRANGE", list, "0", "-1"]);
        let items: Vec<String> = items.items().iter().map(Value::said).collect();
        assert_eq!(items.len(), wanted.len(), "{list} at node {at}");
        assert_eq!(items.iter().collect::<BTreeSet<_>>(), wanted);
    }
    let left: i64 = clients.iter_mut().filter_map(|node| node.ask("DBSIZE").int()).sum();
    assert_eq!(left, 2 * TAGS as i64, "each key is on one node only");
    let longest = written.iter().map(|of| of.longest).max();
    eprintln!(
        "{} writes, the longest {longest:?}",
        written.iter().flat_map(|of| of.counts.values()).sum::<i64>() * 2
    );
}

fn three() -> [Server; 3] {
    [1, 2, 3].map(|shards| Server::start(Options { cores: shards.min(2), ..Options::shards(shards) }))
}

#[test]
fn slots_move_under_load_by_the_semi_async_method() {
    move_under_load(&three(), Method::SemiAsync, Duration::from_secs(5));
}

#[test]
fn slots_move_under_load_by_the_sync_method() {
    move_under_load(&three(), Method::Sync, Duration::from_secs(5));
}

/// Two nodes in sharding mode: the first has all slots.
fn sharded() -> [Server; 2] {
    let start = || Server::start(Options::shards(2).with(&["--instance-mode", "sharding"]));
    let nodes = [start(), start()];
    assert_eq!(nodes[0].client().ask("PKCLUSTER ADDSLOTS 0-1023").said(), "OK");
    nodes
}

#[test]
fn whole_slots_move_between_nodes_in_sharding_mode() {
    for method in [Method::SemiAsync, Method::Sync] {
        move_under_load(&sharded(), method, Duration::from_secs(5));
    }
}

#[test]
fn a_slot_that_went_elsewhere_has_not_moved_to_this_node() {
    let (nodes, third) = (sharded(), codis_server(|_| None));
    let asked =
        |port| nodes[0].client().ask(&format!("SLOTSMGRTTAGSLOT-ASYNC 127.0.0.1 {port} 5000 200 0 7 50"));
    eventually("it has moved", || asked(nodes[1].port()).items().get(1) == Some(&Value::Int(0)));
    let told = asked(third).error_text();
    assert_eq!(told, format!("ERR the slot has moved to 127.0.0.1:{}", nodes[1].port()));
}

fn ask_to_move(source: &Server, target: &Server, slot: usize) -> Value {
    source.client().ask(&format!("SLOTSMGRTTAGSLOT-ASYNC 127.0.0.1 {} 10000 200 0 {slot} 50", target.port()))
}

/// Whichever node is killed in the middle: each key is whole on one of them, and the next run ends the move.
#[test]
fn a_killed_node_loses_no_key_that_moves() {
    const KEYS: usize = 30_000;
    let mut nodes = [Server::start(Options::shards(2)), Server::start(Options::shards(1))];
    let (slot, value) = (slot_of("{k}"), "x".repeat(100));
    let mut fill = args!["MSET"];
    (0..KEYS).for_each(|key| fill.extend(args![format!("{{k}}{key}"), format!("{key}{value}")]));
    assert_eq!(nodes[0].client().must(&fill), Value::ok());
    nodes[0].client().wait_until_durable();
    let mut interrupted = 0;
    for killed in [1, 0, 1] {
        thread::scope(|scope| {
            let [source, target] = &nodes;
            // The thread may begin only when the node is dead.
            let (mut client, target) = (source.client(), target.port());
            let asking = scope.spawn(move || {
                client.call(&args![
                    "SLOTSMGRTTAGSLOT-ASYNC",
                    "127.0.0.1",
                    target.to_string(),
                    "10000",
                    "200",
                    "0",
                    slot.to_string(),
                    "50"
                ])
            });
            thread::sleep(Duration::from_millis(60));
            nodes[killed].kill9();
            let told = asking.join().expect("it only asks");
            let ended = told.is_ok_and(|reply| reply.error_text().is_empty());
            interrupted += u32::from(!ended);
        });
        nodes[killed].restart();
    }
    assert!(interrupted > 0, "nobody was killed in the middle");
    eventually("the slot is empty", || {
        ask_to_move(&nodes[0], &nodes[1], slot).items().get(1) == Some(&Value::Int(0))
    });
    assert_eq!(nodes[0].client().ask("DBSIZE"), Value::Int(0));
    let mut read = args!["MGET"];
    (0..KEYS).for_each(|key| read.extend(args![format!("{{k}}{key}")]));
    let there = nodes[1].client().must(&read);
    let wrong = (0..KEYS).find(|key| there.items()[*key].said() != format!("{key}{value}"));
    assert_eq!(wrong, None);
}

/// codis-server loses what a client that knows no proxy writes to a key while it is sent.
#[test]
fn a_plain_write_to_a_key_on_its_way_is_not_lost() {
    let nodes = [Server::start(Options::shards(1)), Server::start(Options::shards(1))];
    let (mut writer, mut mover) = (nodes[0].client(), nodes[0].client());
    for round in 0..50 {
        let (key, stop) = (format!("k{round}"), AtomicBool::new(false));
        writer.must(&args!["SET", key, "100"]);
        let last = thread::scope(|scope| {
            let (key, stop, writer) = (&key, &stop, &mut writer);
            let writing = scope.spawn(move || {
                let mut last = 100;
                while !stop.load(Ordering::Relaxed) {
                    match writer.must(&args!["INCR", key]).int().expect("a number") {
                        next if next == last + 1 => last = next,
                        // It has moved, and this begins another one.
                        _ => break,
                    }
                    thread::sleep(Duration::from_micros(100));
                }
                last
            });
            let port = nodes[1].port().to_string();
            let moved = mover.must(&args!["SLOTSMGRTONE", "127.0.0.1", port, "30000", key]);
            thread::sleep(Duration::from_millis(1));
            stop.store(true, Ordering::Relaxed);
            assert_eq!(moved, Value::Int(1));
            writing.join().expect("it has seen numbers")
        });
        let there = nodes[1].client().must(&args!["GET", key]).said();
        assert_eq!(there, last.to_string(), "{key}");
    }
}

/// What the proxy is told of a command: 0 that it belongs to the other node, 1 that it must wait, 2 that it has run.
fn wrapped(node: &Server, key: &str, line: &str) -> i64 {
    let reply = node.client().ask(&format!("SLOTSMGRT-EXEC-WRAPPER {key} {line}"));
    reply.items().first().and_then(Value::int).unwrap_or_else(|| panic!("{line}: {reply:?}"))
}

/// Has a node copy the key `k`, and holds it back before it deletes its own. Returns who has asked for the move.
fn copied_only(nodes: &[Server; 2], pause_ms: u32) -> thread::JoinHandle<Value> {
    let [source, target] = nodes;
    assert_eq!(source.client().ask("SET k old"), Value::ok());
    source.client().wait_until_durable();
    // A server that stands still takes connections, but does not answer them.
    target.signal("STOP");
    let mut client = source.client();
    client.begin(&args!["SLOTSMGRTONE", "127.0.0.1", target.port().to_string(), "9000", "k"]);
    // The node may be killed.
    let asking = thread::spawn(move || client.read().unwrap_or(Value::Null));
    thread::sleep(Duration::from_millis(200));
    assert_eq!(source.client().ask(&format!("CLIENT PAUSE {pause_ms} WRITE")), Value::ok());
    target.signal("CONT");
    eventually("the key is copied", || target.client().ask("EXISTS k") == Value::Int(1));
    asking
}

fn move_slot_of_k(from: &Server, to: &Server) {
    eventually("the slot is empty", || {
        ask_to_move(from, to, slot_of("k")).items().get(1) == Some(&Value::Int(0))
    });
}

/// As `copied_only`, but then the node dies, and a replica takes its place, which is returned.
fn replaced_when_copied(nodes: &mut [Server; 2]) -> Server {
    let replica = Server::start(Options::shards(1));
    nodes::replicate(&replica, &nodes[0]);
    eventually("it follows", || nodes::caught_up(&replica, &nodes[0]));
    let asking = copied_only(nodes, 30_000);
    eventually("the replica has the key", || replica.client().ask("GET k") == Value::bulk("old"));
    nodes[0].kill9();
    asking.join().expect("it only asks");
    assert_eq!(replica.client().ask("REPLICAOF NO ONE"), Value::ok());
    replica
}

/// A move that has been given up must not delete anything later: the next one would take the keys for lost, and delete
/// their copies.
#[test]
fn nothing_is_deleted_after_a_move_was_cancelled() {
    let nodes = [Server::start(Options::shards(1)), Server::start(Options::shards(1))];
    let asking = copied_only(&nodes, 1500);
    assert_eq!(nodes[0].client().ask("SLOTSMGRT-ASYNC-CANCEL"), Value::Int(1));
    let here = nodes[0].client().ask("EXISTS k");
    asking.join().expect("it only asks");
    // Until the pause is over.
    thread::sleep(Duration::from_secs(2));
    assert_eq!(nodes[0].client().ask("EXISTS k"), here, "it is deleted before CANCEL is answered, or never");
    move_slot_of_k(&nodes[0], &nodes[1]);
    assert_eq!(nodes[1].client().ask("GET k").said(), "old");
}

#[test]
fn a_key_that_is_deleted_after_a_crash_does_not_come_back_when_its_slot_moves() {
    let mut nodes = [Server::start(Options::shards(1)), Server::start(Options::shards(1))];
    let asking = copied_only(&nodes, 30_000);
    nodes[0].kill9();
    asking.join().expect("it only asks");
    nodes[0].restart();
    // It waits until the node has looked what it was moving.
    nodes[0].client().ask("SLOTSMGRT-ASYNC-CANCEL");
    assert_eq!(wrapped(&nodes[0], "k", "APPEND k er"), 2, "it is still here");
    assert_eq!(wrapped(&nodes[0], "k", "DEL k"), 1, "it has to move first");
    assert_eq!(nodes[0].client().ask("DEL k"), Value::Int(1));
    move_slot_of_k(&nodes[0], &nodes[1]);
    assert!(nodes[1].client().ask("GET k").is_nil(), "its copy has gone, too");
    assert_eq!(wrapped(&nodes[0], "k", "GET k"), 0);
}

/// Its replica has taken its place and moved the slot: what it has sent is all that there is.
#[test]
fn a_node_that_comes_back_deletes_nothing_on_the_node_that_has_the_slot_by_now() {
    let mut nodes = [Server::start(Options::shards(1)), Server::start(Options::shards(1))];
    let replica = replaced_when_copied(&mut nodes);
    move_slot_of_k(&replica, &nodes[1]);
    nodes[0].restart();
    // It waits until the node has looked what it was moving.
    nodes[0].client().ask("SLOTSMGRT-ASYNC-CANCEL");
    assert_eq!(nodes[0].client().ask("EXISTS k"), Value::Int(1));
    thread::sleep(Duration::from_secs(3));
    assert_eq!(nodes[1].client().ask("GET k").said(), "old");
}

#[test]
fn which_keys_were_sent_is_forgotten_when_it_does_not_matter_any_more() {
    let nodes = [Server::start(Options::shards(1)), Server::start(Options::shards(1))];
    let (mut client, sent) = (nodes[0].client(), nodes[0].data_dir().join("sent-0"));
    let mut move_one = || {
        client.ask("SET k v");
        let moved = client.ask(&format!("SLOTSMGRTONE 127.0.0.1 {} 5000 k", nodes[1].port()));
        assert_eq!((moved, sent.exists()), (Value::Int(1), true));
    };
    move_one();
    assert_eq!(ask_to_move(&nodes[0], &nodes[1], slot_of("k")).items().get(1), Some(&Value::Int(0)));
    assert!(!sent.exists(), "the slot is empty");
    move_one();
    nodes::replicate(&nodes[0], &nodes[1]);
    assert!(!sent.exists(), "the node has the other's keys");
}

/// A replica does not know of which keys its primary has sent copies.
#[test]
fn a_key_that_is_deleted_after_a_failover_does_not_come_back_when_its_slot_moves() {
    let mut nodes = [Server::start(Options::shards(1)), Server::start(Options::shards(1))];
    let mut replica = replaced_when_copied(&mut nodes);
    assert_eq!(wrapped(&replica, "k", "APPEND k er"), 2, "it is still here");
    assert_eq!(wrapped(&replica, "k", "DEL k"), 1, "it has to move first");
    replica.kill9();
    replica.restart();
    assert_eq!(wrapped(&replica, "k", "DEL k"), 1, "nor does it know more after a restart");
    move_slot_of_k(&replica, &nodes[1]);
    assert_eq!(wrapped(&replica, "k", "DEL k"), 0);
    assert_eq!(nodes[1].client().ask("GET k").said(), "older");
}

/// A codis-server that answers keys as it is told to, or with None not at all. Returns its port.
fn codis_server(mut answer: impl FnMut(&[String]) -> Option<String> + Send + 'static) -> u16 {
    pretended(move |words| {
        Some(match &words[0][..] {
            "SLOTSRESTORE-ASYNC" => answer(words).map_or_else(String::new, |text| {
                format!("*3\r\n$22\r\nSLOTSRESTORE-ASYNC-ACK\r\n$1\r\n0\r\n${}\r\n{text}\r\n", text.len())
            }),
            _ => "+OK\r\n".into(),
        })
    })
}

/// A codis-server that acknowledges no key. Returns its port, and whether it has been sent one.
fn silent_server() -> (u16, Arc<AtomicBool>) {
    let has_key = Arc::new(AtomicBool::new(false));
    let noted = has_key.clone();
    let port = codis_server(move |_| {
        noted.store(true, Ordering::Relaxed);
        None
    });
    (port, has_key)
}

#[test]
fn keys_that_are_still_here_can_be_written_while_the_other_node_is_down() {
    let (source, (target, has_key)) = (Server::start(Options::shards(1)), silent_server());
    assert_eq!(source.client().ask("SET k 1"), Value::ok());
    // The time may be over during the greeting.
    eventually("the key is sent", || {
        let told = source.client().ask(&format!("SLOTSMGRTONE 127.0.0.1 {target} 200 k"));
        assert_eq!(told.error_text(), "IOERR error or timeout reading from target");
        has_key.load(Ordering::Relaxed)
    });
    assert_eq!(wrapped(&source, "k", "INCR k"), 2);
    assert_eq!(wrapped(&source, "k", "DEL k"), 1, "the other node may have a copy, which would come back");
    assert_eq!(wrapped(&source, "k", "GET k"), 2);
    assert_eq!(source.client().ask("DEL k"), Value::Int(1));
    assert_eq!(wrapped(&source, "k", "GET k"), 1, "the other node may have a copy");
}

/// With the method `sync`, a proxy asks for the key of each request, and the client waits for the answer.
#[test]
fn keys_that_have_moved_hold_up_no_request_while_others_move() {
    let (source, (target, has_key)) = (Server::start(Options::shards(1)), silent_server());
    let move_one = |key: &str| source.client().ask(&format!("SLOTSMGRTTAGONE 127.0.0.1 {target} 300 {key}"));
    for key in ["gone", "{t}gone"] {
        assert_eq!(move_one(key), Value::Int(0));
    }
    assert!(!source.data_dir().join("sent-0").exists(), "nothing had to be written for them");
    let line = format!("SLOTSMGRTONE 127.0.0.1 {target} 9000 k");
    thread::scope(|scope| {
        source.client().ask("SET k 1");
        let moving = scope.spawn(|| source.client().ask(&line));
        // A key is marked before it is read. If it were deleted in between, the move would end at once.
        eventually("it is on its way", || has_key.load(Ordering::Relaxed));
        assert_eq!(wrapped(&source, "k", "SET k 2"), 1);
        assert_eq!(move_one("gone"), Value::Int(0));
        assert_eq!(source.client().ask("DEL k"), Value::Int(1));
        let busy = "ERR the specified DB is being migrated";
        assert_eq!(move_one("k").error_text(), busy, "the other node may have a copy");
        source.client().ask("SLOTSMGRT-ASYNC-CANCEL");
        moving.join().expect("it only asks");
    });
}

/// The first parts of a collection expire on the other node if the rest takes too long.
#[test]
fn half_a_collection_is_not_taken_for_the_whole() {
    let copies = Arc::new(AtomicUsize::new(0));
    let (mut size, of_target) = (0, copies.clone());
    let target = codis_server(move |words| {
        match &words[1][..] {
            "delete" => {
                size = 0;
                of_target.fetch_add(1, Ordering::Relaxed);
            }
            "list" if of_target.load(Ordering::Relaxed) == 1 => size = words.len() - 5,
            "list" => size += words.len() - 5,
            _ => {}
        }
        Some(size.to_string())
    });
    let source = Server::start(Options::shards(1));
    let items: Vec<Vec<u8>> = (0..250).map(|item: u32| item.to_string().into_bytes()).collect();
    source.client().must(&[args!["RPUSH", "k"], items].concat());
    let line = format!("SLOTSMGRTONE-ASYNC 127.0.0.1 {target} 30000 100 0 k");
    assert_eq!(source.client().ask(&line), Value::Int(1));
    assert_eq!(source.client().ask("EXISTS k"), Value::Int(0));
    assert_eq!(copies.load(Ordering::Relaxed), 2, "the first was not whole");
}

#[test]
fn keys_with_the_same_tag_move_together_however_late_and_many_they_are() {
    let nodes = [Server::start(Options::shards(2)), Server::start(Options::shards(1))];
    let mut source = nodes[0].client();
    source.set_timeout(Duration::from_secs(20));
    let mut move_one = |key: &str| {
        let line = format!("SLOTSMGRTTAGONE 127.0.0.1 {} 5000 {key}", nodes[1].port());
        source.ask(&line)
    };
    let mut writer = nodes[0].client();
    writer.ask("MSET {t}a 1 {t}b 2");
    assert_eq!(move_one("{t}a"), Value::Int(2));
    writer.ask("MSET {t}c 3 {t}d 4 {t}e 5");
    assert_eq!(move_one("{t}c"), Value::Int(3), "others have come since the first move");
    // More names than fit between the two, and more values than this node keeps for a peer that does not read.
    let long = "x".repeat(150);
    let mut fill = args!["MSET"];
    (0..4000).for_each(|key| fill.extend(args![format!("{{t}}{key}{long}"), long.repeat(5)]));
    assert_eq!(writer.must(&fill), Value::ok());
    assert_eq!(move_one("{t}a"), Value::Int(4000));
}

/// A node that has lost power, or has been replaced by a replica, must not have a key that is written on the other node.
#[test]
fn keys_have_moved_when_the_replicas_know_it() {
    let [source, target, replica] = three();
    let move_it = || source.client().ask(&format!("SLOTSMGRTONE 127.0.0.1 {} 600 k", target.port()));
    for (followed, stays) in [(&source, false), (&target, true)] {
        source.client().ask("SET k 1");
        target.client().ask("DEL k");
        nodes::replicate(&replica, followed);
        eventually("it follows", || nodes::caught_up(&replica, followed));
        replica.signal("STOP");
        // A slow sync at the target ends a move before the key is deleted at the source.
        eventually("the move gets as far as the replica", || {
            assert!(!move_it().error_text().is_empty(), "the replica does not have it");
            stays || source.client().ask("EXISTS k") == Value::Int(0)
        });
        assert_eq!(source.client().ask("EXISTS k"), Value::Int(i64::from(stays)));
        assert_eq!(wrapped(&source, "k", "GET k"), if stays { 2 } else { 1 });
        replica.signal("CONT");
        eventually("it has moved", || move_it().error_text().is_empty());
        assert_eq!(wrapped(&source, "k", "GET k"), 0);
        assert_eq!(target.client().ask("GET k").said(), "1");
    }
}

/// Among many keys the numbers are estimates, but a slot that is missing counts as empty.
#[test]
fn slots_with_one_key_are_named_among_many_keys() {
    let mut server = Server::start(Options::shards(1));
    let set = |key: String| args!["SET", key, "1"];
    let old = |at: u32| set(format!("old{at}"));
    let many = (0..12_000).map(|at| set(format!("{{many}}{at}")));
    let before: Vec<_> = many.chain((0..20).map(old)).collect();
    before.chunks(1000).for_each(|some| drop(server.client().must_all(some)));
    // From now on these keys are in files alone: a key that is written with one of them is not taken for a new one.
    server.terminate();
    server.restart();
    let mut client = server.client();
    for at in 0..20 {
        client.must_all(&[old(at), set(format!("new{at}"))]);
    }
    let sizes = client.ask("SLOTSINFO");
    let named: BTreeSet<_> = sizes.items().iter().filter_map(|slot| slot.items()[0].int()).collect();
    let is_missing = |key: &String| !named.contains(&(slot_of(key) as i64));
    assert_eq!((0..20).map(|at| format!("new{at}")).find(is_missing), None, "{}", shown(&sizes));
}

#[test]
fn replies_are_those_of_codis_server() {
    let server = Server::start(Options::shards(2));
    // Nobody listens where a connection begins, and nobody else gets its port while it lasts.
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let taken = TcpStream::connect(listener.local_addr().expect("it is bound")).expect("it listens");
    let nobody = taken.local_addr().expect("it is connected").port();
    let mut client = server.client();
    for (line, expected) in [
        ("SLOTSHASHKEY", "[]"),
        ("SLOTSHASHKEY a b {a}b a{} {a", "[579, 1017, 579, 0, 780]"),
        ("SET a 1", "OK"),
        ("SADD {a}b x", "1"),
        ("SLOTSINFO", "[[579, 2]]"),
        ("SLOTSINFO 580", "[]"),
        ("SLOTSINFO 0 579", "[]"),
        ("SLOTSINFO 0 580", "[[579, 2]]"),
        ("SLOTSINFO 1024", "ERR invalid slot number = 1024"),
        ("SLOTSINFO x", "ERR value is not an integer or out of range"),
        ("SLOTSINFO 0 -1", "ERR invalid slot count = -1"),
        ("SLOTSINFO 0 1 2", "ERR wrong number of arguments for 'slotsinfo' command"),
        ("SLOTSSCAN 579 0", "[0, [a, {a}b]]"),
        ("SLOTSSCAN 579 0 COUNT 0", "ERR syntax error"),
        ("SLOTSSCAN 579 0 MATCH a", "ERR syntax error"),
        ("SLOTSSCAN 579 0 COUNT", "ERR wrong number of arguments for 'slotsscan' command"),
        ("SLOTSSCAN 579 x", "ERR invalid cursor"),
        ("SLOTSCHECK", "OK"),
        ("SLOTSRELOADOFF", "OK"),
        ("SLOTSMGRTONE 127.0.0.1 1 -1 a", "ERR invalid timeout = -1"),
        ("SLOTSMGRTONE 127.0.0.1 1 x a", "ERR value is not an integer or out of range"),
        ("SLOTSMGRTONE 127.0.0.1 1 0", "ERR wrong number of arguments for 'slotsmgrtone' command"),
        ("SLOTSMGRTONE-ASYNC 127.0.0.1 0 0 0 0 a", "ERR invalid value of port (0)"),
        ("SLOTSMGRTONE-ASYNC 127.0.0.1 1 x 0 0 a", "ERR invalid value of timeout (x)"),
        ("SLOTSMGRTONE-ASYNC 127.0.0.1 1 0 -1 0 a", "ERR invalid value of maxbulks (-1)"),
        ("SLOTSMGRTONE-ASYNC 127.0.0.1 1 0 0 x a", "ERR invalid value of maxbytes (x)"),
        ("SLOTSMGRTSLOT-ASYNC 127.0.0.1 1 0 0 0 1024 0", "ERR invalid value of slot (1024)"),
        ("SLOTSMGRTSLOT-ASYNC 127.0.0.1 1 0 0 0 1 x", "ERR invalid value of numkeys (x)"),
        (
            "SLOTSMGRTONE-ASYNC-DUMP 0 0 a",
            "[[SLOTSRESTORE-ASYNC, delete, a], [SLOTSRESTORE-ASYNC, string, a, 0, 1]]",
        ),
        ("SLOTSMGRT-ASYNC-STATUS", "nil"),
        ("SLOTSMGRT-ASYNC-FENCE", "OK"),
        ("SLOTSMGRT-ASYNC-CANCEL", "0"),
        ("SLOTSMGRT-EXEC-WRAPPER a GET a", "[2, 1]"),
        (
            "SLOTSMGRT-EXEC-WRAPPER a LPUSH a x",
            "[2, WRONGTYPE Operation against a key holding the wrong kind of value]",
        ),
        ("SLOTSMGRT-EXEC-WRAPPER a PING", "[2, PONG]"),
        ("SLOTSMGRT-EXEC-WRAPPER a EVALNOT", "[-1, ERR invalid command specified (EVALNOT)]"),
        ("SLOTSMGRT-EXEC-WRAPPER a GET", "[-1, ERR wrong number of arguments for command (GET)]"),
        ("SLOTSMGRT-EXEC-WRAPPER no SET no 1", "[0, ERR the specified key doesn't exist]"),
        ("SLOTSMGRT-EXEC-WRAPPER a SHUTDOWN", "[-1, ERR invalid command specified (SHUTDOWN)]"),
        ("SLOTSRESTORE-ASYNC-SELECT 99", "[SLOTSRESTORE-ASYNC-ACK, -1, invalid DB index (99)]"),
    ] {
        let line = &line.replace("127.0.0.1 1 ", &format!("127.0.0.1 {nobody} "));
        assert_eq!(shown(&client.ask(line)), expected, "{line}");
    }
    let mut client = server.client();
    for (line, expected) in [
        ("SLOTSRESTORE-ASYNC-SELECT 3", "[SLOTSRESTORE-ASYNC-ACK, 0, OK]".to_owned()),
        ("SLOTSRESTORE-ASYNC string s 0 v", "[SLOTSRESTORE-ASYNC-ACK, 0, 1]".into()),
        ("SLOTSINFO", format!("[[{}, 1]]", slot_of("s"))),
        (&format!("SLOTSDEL {} 5", slot_of("s")), format!("[[{}, 0], [5, 0]]", slot_of("s"))),
        ("DBSIZE", "0".into()),
        ("SELECT 0", "OK".into()),
        (
            &format!("SLOTSMGRTONE 127.0.0.1 {nobody} 500 a"),
            "IOERR error or timeout connecting to the client".into(),
        ),
        (
            &format!("SLOTSMGRTONE-ASYNC 127.0.0.1 {nobody} 500 0 0 a"),
            format!("ERR create client to 127.0.0.1:{nobody} failed"),
        ),
        (
            &format!("SLOTSMGRTONE 127.0.0.1 {} 500 a", server.port()),
            "ERR the target is this node itself".into(),
        ),
        (
            // The same address, written otherwise.
            &format!("SLOTSMGRTONE 127.1 {} 5000 a", server.port()),
            "ERR the target is this node itself".into(),
        ),
        ("GET a", "1".into()),
        (
            "SLOTSRESTORE-ASYNC-AUTH x",
            "[SLOTSRESTORE-ASYNC-ACK, -1, Client sent AUTH, but no password is set]".into(),
        ),
    ] {
        assert_eq!(shown(&client.ask(line)), expected, "{line}");
    }
}

fn shown(value: &Value) -> String {
    match value {
        Value::Array(items) => format!("[{}]", items.iter().map(shown).collect::<Vec<_>>().join(", ")),
        Value::NilBulk | Value::NilArray | Value::Null => "nil".into(),
        Value::Error(_) => value.error_text(),
        Value::Int(number) => number.to_string(),
        other => other.said(),
    }
}
