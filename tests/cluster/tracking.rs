//! Client tracking through a node that is not the primary of the keys. The faults: a value that is invalidated without
//! need, so that nothing can be cached, and one that stays in a cache although it has changed.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::{eventually, take_writes};
use haypile_tests::scripts::run_script;
use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

const ALL: &str = "*";

/// So many keys that each of three nodes has some.
fn keys(prefix: &str) -> Vec<String> {
    let mut keys: Vec<String> = (0..12).map(|number| format!("{prefix}{number}")).collect();
    keys.sort();
    keys
}

/// A client in RESP3, and the invalidations that it has got and that the test has not looked at yet.
struct Tracker {
    client: Client,
    told: Vec<String>,
}

/// The keys in an invalidation, in either protocol.
fn names_in(message: &Value) -> Vec<String> {
    match message.items().last().expect("it is an invalidation") {
        names if names.is_nil() => vec![ALL.into()],
        names => names.items().iter().map(Value::said).collect(),
    }
}

impl Tracker {
    fn new(node: &Server, options: &str) -> Tracker {
        let mut tracker = Tracker { client: node.client(), told: Vec::new() };
        tracker.ask("HELLO 3");
        assert_eq!(tracker.ask(format!("CLIENT TRACKING ON {options}").trim_end()), Value::ok());
        tracker
    }

    fn ask(&mut self, command: &str) -> Value {
        let words: Vec<Vec<u8>> = command.split(' ').map(|word| word.as_bytes().to_vec()).collect();
        self.client.send(&words).expect("it is connected");
        loop {
            match self.client.read().expect("it answers") {
                message @ Value::Push(_) => self.told.extend(names_in(&message)),
                reply => {
                    assert_eq!(reply.error_text(), "", "{command}");
                    return reply;
                }
            }
        }
    }

    /// Sends these commands for each key, which stands in the place of `@`.
    fn for_each(&mut self, keys: &[String], commands: &[&str]) {
        for key in keys {
            commands.iter().for_each(|command| drop(self.ask(&command.replace('@', key))));
        }
    }

    fn listen(&mut self) {
        let message = self.client.read().unwrap_or_else(|error| panic!("{error}, after {:?}", self.told));
        self.told.extend(names_in(&message));
    }

    /// Waits until the client was told of each of these keys once, and of nothing else.
    #[track_caller]
    fn hears(&mut self, keys: &[String]) {
        while self.told.len() < keys.len() && !self.told.contains(&ALL.into()) {
            self.listen();
        }
        self.told.sort();
        assert_eq!(std::mem::take(&mut self.told), keys);
    }

    /// Nothing was invalidated so far; after a change of these keys, they are.
    #[track_caller]
    fn hears_change(&mut self, keys: &[String], writer: &mut Client) {
        self.ask("PING");
        assert_eq!(self.told, [""; 0], "nothing has changed");
        write(writer, keys);
        self.hears(keys);
    }

    fn hears_all(&mut self) {
        while !self.told.contains(&ALL.into()) {
            self.listen();
        }
        self.told.clear();
    }
}

fn write(writer: &mut Client, keys: &[String]) {
    keys.iter().for_each(|key| assert_eq!(writer.ask(&format!("INCR {key}")).error_text(), ""));
}

fn cluster() -> Cluster {
    let cluster = Cluster::start(3, &Options::shards(2));
    take_writes(&cluster.nodes);
    cluster
}

fn all_reads_are_tracked(node: &Server, writer: &mut Client) {
    let (mut tracker, read) = (Tracker::new(node, ""), keys("a"));
    for commands in [
        &["GET @"][..],
        &["MULTI", "GET @", "EXEC"],
        &["WATCH @", "MULTI", "GET @", "EXEC"],
        &["WATCH @", "GET @", "UNWATCH"],
        &["MULTI", "INCR @", "GET @", "EXEC"],
        &["EVAL return(redis.call('get',KEYS[1])) 1 @"],
        &["EVAL return(redis.call('get',ARGV[1])) 1 {@}other @"],
    ] {
        tracker.for_each(&read, commands);
        write(writer, &keys("unread"));
        tracker.hears_change(&read, writer);
    }
    tracker.ask(&format!("MGET {}", read.join(" ")));
    tracker.hears_change(&read, writer);
    tracker.for_each(&read, &["GET @", "INCR @"]);
    tracker.hears(&read);

    tracker.for_each(&read, &["GET @"]);
    tracker.client.send(&args!["BLPOP", "list", "0"]).expect("it is connected");
    write(writer, &read);
    tracker.hears(&read);
    writer.ask("RPUSH list x");
    assert_eq!(tracker.client.read().expect("it is served").items().len(), 2);

    tracker.for_each(&read, &["MULTI", "PEXPIRE @ 30", "GET @", "EXEC"]);
    tracker.hears(&read);

    tracker.for_each(&read, &["GET @"]);
    tracker.ask("CLIENT TRACKING OFF");
    write(writer, &read);
    tracker.ask("CLIENT TRACKING ON");
    tracker.for_each(&keys("b"), &["GET @"]);
    tracker.hears_change(&keys("b"), writer);
}

fn options_work(node: &Server, writer: &mut Client) {
    let (kept, others) = (keys("kept"), keys("other"));
    let mut tracker = Tracker::new(node, "OPTIN");
    for commands in [
        &["CLIENT CACHING YES", "GET @"][..],
        &["CLIENT CACHING YES", "MULTI", "GET @", "EXEC"],
        &["MULTI", "CLIENT CACHING YES", "EVAL return(redis.call('get',KEYS[1])) 1 @", "EXEC"],
    ] {
        tracker.for_each(&kept, commands);
        tracker.for_each(&others, &["GET @"]);
        write(writer, &others);
        tracker.hears_change(&kept, writer);
    }

    let mut tracker = Tracker::new(node, "OPTOUT");
    tracker.for_each(&others, &["CLIENT CACHING NO", "GET @"]);
    tracker.for_each(&kept, &["GET @"]);
    write(writer, &others);
    tracker.hears_change(&kept, writer);

    let mut tracker = Tracker::new(node, "NOLOOP");
    tracker.for_each(&others, &["GET @", "INCR @"]);
    tracker.for_each(&kept, &["GET @", "MULTI", "INCR @", "GET @", "EXEC"]);
    tracker.hears_change(&kept, writer);

    // Each key has three copies, and only its primary tells of it.
    let mut tracker = Tracker::new(node, "BCAST PREFIX kept NOLOOP");
    write(writer, &others);
    tracker.for_each(&kept, &["INCR @"]);
    tracker.hears_change(&kept, writer);
    tracker.ask("CLIENT TRACKING ON BCAST PREFIX other");
    tracker.hears_change(&others, writer);
    tracker.for_each(&kept, &["INCR @"]);
    tracker.hears(&kept);
}

fn resp2_is_redirected(node: &Server, writer: &mut Client) {
    for options in ["", " BCAST PREFIX r"] {
        let (mut listener, mut reader) = (Tracker { client: node.client(), told: Vec::new() }, node.client());
        let id = listener.ask("CLIENT ID").int().expect("a number");
        listener.ask("SUBSCRIBE __redis__:invalidate");
        assert_eq!(reader.ask(&format!("CLIENT TRACKING ON REDIRECT {id}{options}")), Value::ok());
        keys("r").iter().for_each(|key| assert_eq!(reader.ask(&format!("STRLEN {key}")).error_text(), ""));
        listener.hears_change(&keys("r"), writer);
        assert_eq!(reader.ask("GET none"), Value::NilBulk);
    }
}

#[test]
fn each_mode_works_through_any_node() {
    let cluster = cluster();
    let (node, mut writer) = (&cluster.nodes[0], cluster.nodes[1].client());
    all_reads_are_tracked(node, &mut writer);
    options_work(node, &mut writer);
    resp2_is_redirected(node, &mut writer);
    for flush in ["FLUSHDB", "FLUSHALL"] {
        let mut trackers = ["", "BCAST"].map(|options| Tracker::new(node, options));
        trackers[0].for_each(&keys("a"), &["GET @"]);
        assert_eq!(writer.ask(flush), Value::ok());
        trackers.iter_mut().for_each(Tracker::hears_all);
    }
}

#[test]
fn redis_py_caches_through_a_node_that_is_not_the_primary() {
    let cluster = Cluster::three(&["--cluster-layout", "single"]);
    take_writes(&cluster.nodes);
    run_script("caching.py", cluster.nodes[(cluster.first_primary() + 1) % 3].address());
}

/// Keeps what pipelined reads return and drops what is invalidated, in the order of arrival, until each key has the
/// last value. If an invalidation overtook its reply, the cache would keep an older one, and nothing more would come.
fn cache_until(mut tracker: Tracker, keys: &[String], last: &str) {
    let mut cache = BTreeMap::<String, String>::new();
    let deadline = Instant::now() + Duration::from_secs(120);
    while keys.iter().any(|key| cache.get(key).is_none_or(|value| value != last)) {
        assert!(Instant::now() < deadline, "it keeps {cache:?}");
        let missing: Vec<&String> = keys.iter().filter(|key| !cache.contains_key(*key)).collect();
        let reads: Vec<_> = missing.iter().map(|key| args!["GET", key]).collect();
        tracker.client.send_all(reads.iter().map(Vec::as_slice)).expect("it is connected");
        let mut awaited = missing.into_iter().peekable();
        loop {
            match tracker.client.read().unwrap_or_else(|error| panic!("{error}: it keeps {cache:?}")) {
                message @ Value::Push(_) => {
                    let names = names_in(&message);
                    cache.retain(|key, _| !names.contains(key) && names != [ALL]);
                }
                reply => drop(cache.insert(awaited.next().expect("it was asked").clone(), reply.said())),
            }
            if awaited.peek().is_none() {
                break;
            }
        }
    }
}

#[test]
fn no_stale_value_stays_when_slots_move_and_links_or_nodes_are_lost() {
    let mut cluster = cluster();
    let (read, mut writer) = (keys("a"), cluster.nodes[1].client());
    let tracker = Tracker::new(&cluster.nodes[0], "");
    thread::scope(|scope| {
        scope.spawn(|| cache_until(tracker, &read, "last"));
        let mover =
            scope.spawn(|| cluster.must(&format!("move 0-511 --to {} --yes", cluster.nodes[2].address())));
        let mut rounds = 0;
        while rounds < 100 || !mover.is_finished() {
            write(&mut writer, &read);
            rounds += 1;
        }
        read.iter().for_each(|key| assert_eq!(writer.ask(&format!("SET {key} last")), Value::ok()));
    });

    let read = keys("b");
    let trackers = |node: &Server| {
        let mut trackers = ["", "BCAST PREFIX b"].map(|options| Tracker::new(node, options));
        trackers[0].for_each(&read, &["GET @"]);
        trackers
    };
    eventually("the slots have moved", || cluster.first_primary() == 2);
    let mut cut = trackers(&cluster.nodes[0]);
    assert!(cluster.nodes[2].client().ask("CLIENT KILL TYPE normal").int() > Some(0));
    cut.iter_mut().for_each(Tracker::hears_all);
    // The link of the BCAST client is opened again although it sends nothing.
    let mut writer = cluster.nodes[1].client();
    while read.iter().any(|key| !cut[1].told.contains(key)) {
        read.iter().for_each(|key| drop(writer.ask(&format!("INCR {key}"))));
        cut[1].ask("PING");
    }

    let mut deaf = trackers(&cluster.nodes[0]);
    cluster.nodes[2].signal("STOP");
    deaf.iter_mut().for_each(Tracker::hears_all);
    cluster.nodes[2].kill9();
    take_writes(&cluster.nodes[..2]);
    let [tracker, _] = deaf;
    thread::scope(|scope| {
        scope.spawn(|| cache_until(tracker, &read, "last"));
        (0..20).for_each(|_| write(&mut writer, &read));
        read.iter().for_each(|key| assert_eq!(writer.ask(&format!("SET {key} last")), Value::ok()));
    });
}
