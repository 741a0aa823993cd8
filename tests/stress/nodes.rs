//! The nodes of `Setup::Model`, and what faults do to them. Whatever does not end in time panics.

use crate::case::Case;
use crate::machines::{Machines, configure, is_simulated, machine_of, order, prepare};
use crate::route::ask;
use haypile_tests::harness::{Options, Server, Value};
use haypile_tests::nodes::{caught_up, eventually, info, info_text, is_up};
use haypile_tests::pair::Pair;
use std::thread::{self, JoinHandle};

pub struct Nodes {
    /// The primary and Redis.
    pub pair: Pair,
    /// Each follows the node before it.
    pub replicas: Vec<Server>,
    machines: Machines,
    /// The first replica is stopped by a signal.
    is_paused: bool,
    /// The first replica is the former primary, and follows nobody.
    pub is_split: bool,
    /// It was told to follow since replicas were last awaited.
    has_rejoined: bool,
    slot_move: Option<JoinHandle<String>>,
}

impl Nodes {
    pub fn start(case: &Case, redis: Options) -> Nodes {
        let mut nodes: Vec<Server> = Vec::new();
        for number in 0..case.nodes.len() {
            let mut node = prepare(case, number);
            configure(&mut node, nodes.last().map(Server::port));
            node.restart();
            nodes.push(node);
        }
        let pair = Pair::of(nodes.remove(0), redis.with(&["--repl-diskless-sync-delay", "0"]));
        let machines = Machines::default();
        Nodes {
            pair,
            replicas: nodes,
            machines,
            is_paused: false,
            is_split: false,
            has_rejoined: false,
            slot_move: None,
        }
    }

    pub fn primary(&self) -> &Server {
        &self.pair.ours.server
    }

    pub fn all(&mut self) -> impl Iterator<Item = &mut Server> {
        std::iter::once(&mut self.pair.ours.server).chain(&mut self.replicas)
    }

    /// Gives Redis new connections too, since their state is lost on the primary.
    pub fn reconnect(&mut self) {
        self.pair.ours.reconnect();
        self.pair.theirs.reconnect();
    }

    pub fn restart(&mut self, node: usize, end: fn(&mut Server)) {
        // A primary asks its replica after a crash, and waits for it before it stops.
        self.repair();
        let Some(server) = self.all().nth(node) else { return };
        end(server);
        server.restart();
        if node == 0 {
            self.reconnect();
        }
    }

    pub fn pause(&mut self, is_paused: bool) {
        if let Some(replica) = self.replicas.first().filter(|_| is_paused != self.is_paused) {
            match is_simulated() {
                true => {
                    order(&format!("{} {}", if is_paused { "pause" } else { "resume" }, machine_of(replica)))
                }
                false => replica.signal(if is_paused { "STOP" } else { "CONT" }),
            }
            self.is_paused = is_paused;
        }
    }

    /// The primary gets only those faults with which it must go on answering as Redis does.
    pub fn order(&mut self, text: &str) {
        let words: Vec<&str> = text.split(' ').collect();
        if words[1] != machine_of(self.primary()).to_string() || ["cut", "reset", "slow"].contains(&words[0])
        {
            self.machines.order(text);
        }
    }

    /// Ends the faults of the machines.
    pub fn repair(&mut self) {
        self.pause(false);
        std::mem::take(&mut self.machines).repair(self.all());
    }

    pub fn full_sync(&mut self, node: usize) {
        self.settle();
        let Some(replica) = self.all().nth(node).filter(|_| node > 0) else { return };
        let primary = info(replica, "master_port");
        assert_eq!(replica.client().ask(&format!("REPLICAOF 127.0.0.1 {primary} force")).error_text(), "");
    }

    pub fn move_slots(&mut self, first: u16, last: u16, shard: u16) {
        self.repair();
        self.end_move();
        let (address, shard) = (self.primary().address(), shard % self.primary().options.shards);
        self.slot_move = Some(thread::spawn(move || {
            ask(address, &format!("PKCLUSTER MOVESLOT {first}-{last} {shard}")).err().unwrap_or_default()
        }));
    }

    pub fn end_move(&mut self) {
        // A move may fail, as it does for SWAPDB. But it must end.
        let said = self.slot_move.take().map(|moves| moves.join().unwrap()).unwrap_or_default();
        assert!(!said.contains("WouldBlock"), "a slot move does not end");
    }

    /// Ends all faults that last.
    pub fn settle(&mut self) {
        self.repair();
        self.end_move();
        if std::mem::take(&mut self.is_split) {
            let port = self.primary().port();
            assert_eq!(
                self.replicas[0].client().ask(&format!("REPLICAOF 127.0.0.1 {port}")).error_text(),
                ""
            );
            configure(&mut self.replicas[0], Some(port));
            self.has_rejoined = true;
        }
    }

    /// No client may write meanwhile.
    pub fn await_replicas(&mut self) {
        self.await_rejoin();
        let ports = self.all().map(|node| node.port().to_string()).collect::<Vec<_>>();
        for (at, replica) in self.replicas.iter().enumerate() {
            let followed = ports.iter().position(|port| *port == info(replica, "master_port")).unwrap();
            let followed = followed.checked_sub(1).map_or(self.primary(), |at| &self.replicas[at]);
            eventually(&format!("replica {} catches up", at + 1), || caught_up(replica, followed));
        }
    }

    /// As `settle`. An old primary that wrote most of its slots after the promotion refuses the new one, unless a command
    /// has named that since its start. Then the operator decides.
    fn await_rejoin(&mut self) {
        self.settle();
        if !std::mem::take(&mut self.has_rejoined) {
            return;
        }
        let old = &self.replicas[0];
        let refuses = || info_text(old).contains("the primary never had the data that is here");
        eventually("the old primary follows or refuses", || is_up(old) || refuses());
        if !is_up(old) {
            let command = format!("REPLICAOF 127.0.0.1 {} force", self.primary().port());
            assert_eq!(old.client().ask(&command).error_text(), "");
        }
    }

    /// Has the primary hand over to its replica. `swap_roles` must follow.
    pub fn fail_over(&mut self) {
        self.await_rejoin();
        let command = format!("FAILOVER TO 127.0.0.1 {}", self.replicas[0].port());
        eventually("FAILOVER is accepted", || self.primary().client().ask(&command) == Value::ok());
        eventually("the failover ends", || {
            info(self.primary(), "master_failover_state") == "no-failover"
                && info(self.primary(), "role") == "slave"
        });
    }

    /// Makes the replica a primary, beside the old one. `swap_roles` must follow.
    pub fn promote(&mut self) {
        self.await_replicas();
        assert_eq!(self.replicas[0].client().ask("REPLICAOF NO ONE"), Value::ok());
        self.is_split = true;
    }

    pub fn swap_roles(&mut self) {
        std::mem::swap(&mut self.pair.ours.server, &mut self.replicas[0]);
        let port = self.primary().port();
        configure(&mut self.pair.ours.server, None);
        configure(&mut self.replicas[0], (!self.is_split).then_some(port));
        self.reconnect();
    }
}
