//! A real Redis Cluster or Valkey cluster, and a load that follows its redirections.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::eventually;
use haypile_tests::redis_data::{today, words, write};
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::Duration;

/// Hash tags and their slots, one in each third of them.
pub const TAGS: [(&str, u16); 3] = [("b", 3300), ("c", 7365), ("a", 15495)];

pub struct RedisNodes {
    options: Options,
    pub nodes: Vec<Server>,
    /// Indexes into `nodes`.
    pub masters: Vec<usize>,
}

impl RedisNodes {
    /// Nodes 0 to 2 are masters, and node `3 + n` is the replica of node `n`.
    pub fn start(options: Options, replicas: usize) -> RedisNodes {
        let mut all = RedisNodes { options, nodes: Vec::new(), masters: vec![0, 1, 2] };
        for _ in 0..3 + replicas {
            all.add();
        }
        for (node, slots) in [0..5461, 5461..10923, 10923..16384].into_iter().enumerate() {
            all.must(
                node,
                &slots.fold("CLUSTER ADDSLOTS".to_owned(), |line, slot| line + " " + &slot.to_string()),
            );
        }
        all.meet();
        for master in 0..replicas {
            all.must(3 + master, &format!("CLUSTER REPLICATE {}", all.id(master)));
        }
        (3..3 + replicas).for_each(|replica| all.until(replica, "INFO replication", "master_link_status:up"));
        all
    }

    /// Starts a node. No node is taken for failed because the machine is busy.
    pub fn add(&mut self) -> usize {
        let flags = "--cluster-enabled yes --appendonly no --repl-diskless-sync-delay 0 --cluster-node-timeout 60000 \
                     --cluster-ping-interval 200 --cluster-allow-replica-migration no --cluster-port";
        let mut node = Server::prepare(self.options.clone());
        let flags = format!("{flags} {}", node.port() + 1);
        node.options = self.options.clone().with(&flags.split(' ').collect::<Vec<_>>());
        node.restart();
        self.nodes.push(node);
        self.must(self.nodes.len() - 1, &format!("CLUSTER SET-CONFIG-EPOCH {}", self.nodes.len()));
        self.nodes.len() - 1
    }

    pub fn meet(&self) {
        let pairs =
            || (0..self.nodes.len()).flat_map(|one| (0..self.nodes.len()).map(move |other| (one, other)));
        for (one, other) in pairs().filter(|(one, other)| one < other) {
            let port = self.nodes[other].port();
            self.must(one, &format!("CLUSTER MEET 127.0.0.1 {port} {}", port + 1));
        }
        pairs().for_each(|(one, other)| self.until(one, "CLUSTER NODES", &format!("{} 127", self.id(other))));
        (0..self.nodes.len()).for_each(|node| self.until(node, "CLUSTER INFO", "cluster_state:ok"));
    }

    pub fn address(&self, node: usize) -> String {
        self.nodes[node].address().to_string()
    }

    pub fn id(&self, node: usize) -> String {
        self.must(node, "CLUSTER MYID").said()
    }

    #[track_caller]
    pub fn must(&self, node: usize, line: &str) -> Value {
        let reply = self.nodes[node].client().ask(line);
        assert_eq!(reply.error_text(), "", "{line}");
        reply
    }

    fn until(&self, node: usize, line: &str, part: &str) {
        eventually(part, || self.must(node, line).said().contains(part));
    }

    /// From now on the replica of this master misses its writes.
    pub fn cut_replica(&self, master: usize) {
        let offset = self.nodes[master].client().info("master_repl_offset");
        eventually("the replica follows", || {
            self.nodes[3 + master].client().info("master_repl_offset") >= offset
        });
        self.must(3 + master, "CONFIG SET masterauth wrong");
        self.must(3 + master, "CLIENT KILL TYPE master");
    }

    /// Kills a master, and promotes its replica.
    pub fn fail_over(&mut self, master: usize) {
        self.nodes[master].kill9();
        self.masters[master] = 3 + master;
        self.must(3 + master, "CLUSTER FAILOVER TAKEOVER");
        assert_eq!(
            self.nodes[3 + master].client().must(&args!["CONFIG", "SET", "masterauth", ""]),
            Value::ok()
        );
        self.await_owner(TAGS[master].1, 3 + master);
    }

    fn await_owner(&self, slot: u16, owner: usize) {
        let (slot, port) = (Some(i64::from(slot)), Some(i64::from(self.nodes[owner].port())));
        let has = |range: &[Value]| {
            (range[0].int()..=range[1].int()).contains(&slot) && range[2].items()[1].int() == port
        };
        for node in &self.masters {
            eventually("the slot has moved", || {
                self.must(*node, "CLUSTER SLOTS").items().iter().any(|range| has(range.items()))
            });
        }
    }

    pub fn open_slot(&self, slot: u16, from: usize, to: usize) {
        self.must(to, &format!("CLUSTER SETSLOT {slot} IMPORTING {}", self.id(from)));
        self.must(from, &format!("CLUSTER SETSLOT {slot} MIGRATING {}", self.id(to)));
    }

    /// False if the slot had no key left.
    pub fn migrate_keys(&self, slot: u16, from: usize, to: usize, count: usize) -> bool {
        let keys = self.must(from, &format!("CLUSTER GETKEYSINSLOT {slot} {count}"));
        let mut client = self.nodes[from].client();
        for key in keys.items().iter().filter_map(Value::bytes) {
            let reply = client.must(&args![
                "MIGRATE",
                "127.0.0.1",
                self.nodes[to].port().to_string(),
                key,
                "0",
                "60000"
            ]);
            assert_eq!(reply.error_text(), "");
        }
        !keys.items().is_empty()
    }

    pub fn close_slot(&self, slot: u16, from: usize, to: usize) {
        while self.migrate_keys(slot, from, to, 100) {}
        for node in [to, from] {
            self.must(node, &format!("CLUSTER SETSLOT {slot} NODE {}", self.id(to)));
        }
        self.await_owner(slot, to);
    }

    pub fn migrate_atomically(&self, slot: u16, from: usize, to: usize) {
        let (node, line) = match self.must(from, "INFO server").said().contains("valkey_version") {
            true => (from, format!("CLUSTER MIGRATESLOTS SLOTSRANGE {slot} {slot} NODE {}", self.id(to))),
            false => (to, format!("CLUSTER MIGRATION IMPORT {slot} {slot}")),
        };
        self.must(node, &line);
        eventually("the old master has deleted the keys", || {
            // Under writes, Valkey gives up some migrations.
            let _refused_while_it_runs = self.nodes[node].client().ask(&line);
            self.must(from, &format!("CLUSTER COUNTKEYSINSLOT {slot}")).int() == Some(0)
        });
        self.await_owner(slot, to);
    }
}

/// The command with all its keys in the slot of this tag.
pub fn tagged(tag: &str, line: &str) -> Vec<Vec<u8>> {
    let own = |word: Vec<u8>| {
        if word.contains(&b':') { [format!("{{{tag}}}").into_bytes(), word].concat() } else { word }
    };
    words(line).into_iter().map(own).collect()
}

/// Values that are too large to be copied again for each write.
pub fn large_values() -> Vec<String> {
    let text = || (0..150).map(|_| fastrand::alphanumeric()).collect::<String>();
    let many = |each: &dyn Fn(usize) -> String| (0..200).map(each).collect::<Vec<_>>().join(" ");
    vec![
        format!("RPUSH large:list {}", many(&|_| text())),
        format!("SADD large:set {}", many(&|_| text())),
        format!("ZADD large:sorted {}", many(&|at| format!("{at} {}", text()))),
        format!("HSET large:hash {}", many(&|at| format!("f{at} {}", text()))),
        format!("SET large:string {}", many(&|_| text()).replace(' ', "")),
    ]
}

fn large_write(n: usize) -> String {
    match n % 11 {
        0 | 1 => format!("RPUSH large:list {n}"),
        2 => "LPOP large:list".into(),
        3 => format!("SADD large:set {n}"),
        4 => format!("SREM large:set {}", n.saturating_sub(34)),
        5 => format!("ZINCRBY large:sorted 1.5 m{}", n % 7),
        6 => format!("ZREM large:sorted m{}", n % 17),
        7 => format!("HINCRBY large:hash count{} 1", n % 7),
        8 => format!("PEXPIREAT large:hash {}", today::LATE_MS + n),
        9 => format!("XADD jobs:large * n {n}"),
        _ => format!("APPEND large:string <{n}>"),
    }
}

/// Writes of all types that depend on earlier ones.
pub struct Load {
    ends: Arc<AtomicBool>,
    rounds: Arc<AtomicUsize>,
    thread: JoinHandle<()>,
}

impl Load {
    /// The server at `first` must stay. `without`: commands to leave out.
    pub fn start(first: SocketAddr, without: &'static [&str]) -> Load {
        let (ends, rounds) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let (end, done) = (ends.clone(), rounds.clone());
        let thread = spawn(move || {
            let mut clients = HashMap::new();
            while !end.load(Ordering::Relaxed) {
                let n = done.fetch_add(1, Ordering::Relaxed);
                for line in write(n % 40).into_iter().chain([today::write_new(n), large_write(n)]) {
                    if !["SELECT", "MOVE", "MULTI", "EXEC"]
                        .iter()
                        .chain(without)
                        .any(|name| line.starts_with(name))
                    {
                        for (tag, _) in TAGS {
                            if !end.load(Ordering::Relaxed)
                                && send(&mut clients, first, &tagged(tag, &line)).is_err()
                            {
                                clients.clear();
                            }
                        }
                    }
                }
                sleep(Duration::from_millis(10));
            }
        });
        Load { ends, rounds, thread }
    }

    /// Waits until each kind of write has been sent once more.
    pub fn goes_on(&self) {
        let wanted = self.rounds.load(Ordering::Relaxed) + today::KINDS;
        eventually("the load goes on", || self.rounds.load(Ordering::Relaxed) > wanted);
    }

    pub fn end(self) {
        self.ends.store(true, Ordering::Relaxed);
        self.thread.join().expect("it wrote");
    }
}

/// Some writes are refused, because their key is gone or migrating.
fn send(
    clients: &mut HashMap<SocketAddr, Client>,
    mut to: SocketAddr,
    command: &[Vec<u8>],
) -> std::io::Result<()> {
    let mut asks = false;
    for _ in 0..3 {
        let client = match clients.entry(to) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(new) => new.insert(Client::connect(to)?),
        };
        client.set_timeout(Duration::from_millis(500));
        if asks {
            client.call(&args!["ASKING"])?;
        }
        let error = client.call(command)?.error_text();
        let [kind @ ("MOVED" | "ASK"), _, address] = error.split(' ').collect::<Vec<_>>()[..] else { break };
        (asks, to) = (kind == "ASK", address.parse().expect("an address"));
    }
    Ok(())
}
