//! `Setup::Model`: Redis is the model for replies and data, and all copies must equal the primary.

use crate::case::{Case, Event, Fault};
use crate::clients::{Clients, OVERWRITTEN};
use crate::copies::{self, Capture, Moment, assert_same, lasting};
use crate::machines::{Machines, configure, machine_of, order, prepare};
use crate::nodes::Nodes;
use crate::plan::SLOTS;
use crate::route::Route;
use crate::run::World;
use haypile_tests::args;
use haypile_tests::generator::Step;
use haypile_tests::harness::{Options, Server};
use std::time::{Duration, Instant};

/// That of the clients' shared keys. The generator's commands never use it.
const TABLE: usize = 12;

pub struct Model {
    case: Case,
    nodes: Nodes,
    clients: Clients,
    /// Of all keys, and of the values that `Clients::take_overwritten` names.
    captures: Option<[Capture; 2]>,
    /// A Redis that follows the first node.
    redis_replica: Option<Server>,
    /// A node that follows the model, on the machine after those of the case, with the orders for it.
    of_redis: Option<(Server, Machines)>,
    moment: Option<Moment>,
}

fn require_same(step: &Step, difference: Option<String>) {
    if let Some(difference) = difference {
        panic!(
            "replies to {} differ\n{step}\n{difference}",
            step.args[0].to_ascii_uppercase().escape_ascii()
        );
    }
}

fn cut_power(node: &mut Server) {
    order(&format!("power-cut {}", machine_of(node)));
    node.end();
}

impl World for Model {
    fn begin(&mut self) {
        self.follow_roles();
        if self.case.clients > 0 {
            self.clients.fill();
        }
        self.clients.start(self.case.clients);
    }

    fn play(&mut self, together: &[Event]) {
        match &together[0] {
            Event::Command(step) => {
                // A move may make EXEC fail.
                if step.args[0].eq_ignore_ascii_case(b"WATCH") {
                    self.nodes.end_move();
                }
                require_same(step, self.nodes.pair.step(step));
            }
            Event::Piped(_) => {
                let step =
                    |event: &Event| if let Event::Piped(step) = event { Some(step.clone()) } else { None };
                self.pipeline(&together.iter().filter_map(step).collect::<Vec<_>>());
            }
            Event::KillDuring(micros, step) => self.kill_during(Duration::from_micros(*micros), step),
            Event::Lost(step) if self.nodes.is_split => {
                self.nodes.repair();
                self.nodes.replicas[0].client().must(&step.args);
            }
            Event::Lost(_) => {}
            Event::Fault(fault) => self.fault(fault),
        }
    }

    fn end(&mut self) {
        self.nodes.settle();
        let history = self.clients.stop(Vec::new());
        self.clients.check(&history);
        let moment = self.moment.take();
        self.fault(&Fault::Compare);
        (self.captures, self.redis_replica) = (None, None);
        if let Some((node, machines)) = &mut self.of_redis {
            machines.repair([&mut *node].into_iter());
            copies::await_same("a node that follows Redis", node, &self.nodes.pair.theirs.server);
        }
        if self.case.has("archive") {
            copies::check_archive(&mut self.nodes.pair.ours.server, moment);
        }
        copies::stop_and_check(self.nodes().into_iter());
    }

    fn nodes(&mut self) -> Vec<&mut Server> {
        self.nodes.all().chain(self.of_redis.as_mut().map(|(node, _)| node)).collect()
    }
}

impl Model {
    pub fn new(case: &Case, redis: Options) -> Model {
        let nodes = Nodes::start(case, redis.clone());
        let port = nodes.primary().port().to_string();
        let of_redis = case.has("follows-redis").then(|| {
            let mut node = prepare(case, case.nodes.len());
            configure(&mut node, Some(nodes.pair.theirs.server.port()));
            node.restart();
            (node, Machines::default())
        });
        let route =
            Route { table: TABLE, combines_keys: true, is_atomic: true, scans_all: true, ..Route::default() };
        Model {
            case: Case { events: Vec::new(), ..case.clone() },
            clients: Clients::new(route),
            captures: case.has("capture").then(|| {
                let slot = crc32fast::hash(OVERWRITTEN.as_bytes()) % u32::from(SLOTS);
                ["--value-bytes 8", &format!("--table {TABLE} --slot {slot}")]
                    .map(|flags| Capture::start(nodes.primary(), flags))
            }),
            redis_replica: case
                .has("redis-follows")
                .then(|| Server::start(redis.with(&["--replicaof", "127.0.0.1", &port]))),
            of_redis,
            moment: None,
            nodes,
        }
    }

    fn follow_roles(&self) {
        let mut route = self.clients.route();
        route.nodes = vec![self.nodes.primary().address()];
        route.replicas = self.nodes.replicas.iter().map(Server::address).collect();
        route.generation += 1;
    }

    fn pipeline(&mut self, steps: &[Step]) {
        if let Some((at, difference)) = self.nodes.pair.pipeline(steps) {
            require_same(&steps[at], Some(difference));
        }
    }

    fn fault(&mut self, fault: &Fault) {
        let Model { nodes, clients, .. } = self;
        match *fault {
            Fault::Kill(node) => nodes.restart(node, Server::kill9),
            Fault::Stop(node) => nodes.restart(node, Server::terminate),
            Fault::Pause => nodes.pause(true),
            Fault::Resume => nodes.pause(false),
            Fault::FullSync(node) => nodes.full_sync(node),
            Fault::MoveSlots(first, last, shard) => {
                nodes.move_slots(first, last, shard);
                // The archive cannot restore to the time between a move and its next base backup.
                self.moment = None;
            }
            Fault::Rejoin => nodes.settle(),
            Fault::Wait(millis) => std::thread::sleep(Duration::from_millis(millis)),
            Fault::Order(ref text) => self.order(text),
            Fault::Failover | Fault::Promote if !nodes.replicas.is_empty() => {
                self.change_primary(matches!(fault, Fault::Failover))
            }
            Fault::Backup => {
                nodes.settle();
                let _held = clients.hold();
                copies::check_backup(nodes.primary());
            }
            Fault::Compare => {
                nodes.settle();
                let held = clients.hold();
                nodes.await_replicas();
                let want = lasting(nodes.primary());
                nodes.replicas.iter().for_each(|replica| assert_same("a replica", &lasting(replica), &want));
                if let Some([of_keys, of_values]) = &mut self.captures {
                    of_keys.check(nodes.primary());
                    of_values.check_values(clients.take_overwritten());
                }
                if let Some(redis) = &self.redis_replica {
                    copies::await_same("a Redis that follows", redis, nodes.primary());
                }
                if self.case.has("archive") && self.moment.is_none() {
                    self.moment = Some(Moment::now(nodes.primary()));
                }
                clients.change_habits();
                drop(held);
                self.compare_with_redis();
            }
            _ => {}
        }
    }

    fn change_primary(&mut self, is_planned: bool) {
        self.nodes.settle();
        if is_planned {
            self.nodes.fail_over();
        }
        let _held = self.clients.hold();
        if !is_planned {
            self.nodes.promote();
            // They would see the writes that are to be lost.
            (self.captures, self.redis_replica) = (None, None);
        }
        self.nodes.swap_roles();
        self.follow_roles();
        self.moment = None;
        if let Some(redis) = &self.redis_replica {
            redis.client().ask(&format!("REPLICAOF 127.0.0.1 {}", self.nodes.primary().port()));
        }
    }

    fn order(&mut self, text: &str) {
        let is_for = |node: &Server| text.split(' ').nth(1) == Some(&machine_of(node).to_string());
        if let Some((node, machines)) = self.of_redis.as_mut().filter(|(node, _)| is_for(node)) {
            self.nodes.repair();
            std::mem::take(machines).repair([node].into_iter());
            machines.order(text);
        } else if text.starts_with("power-cut") && is_for(self.nodes.primary()) {
            self.nodes.repair();
            let _held = self.clients.hold();
            if self.nodes.primary().options.appendfsync != "always" {
                self.nodes.primary().client().wait_until_durable();
            }
            self.nodes.restart(0, cut_power);
        } else {
            self.nodes.order(text);
        }
    }

    /// Afterwards the primary must have all of the command or nothing, and all if it has answered.
    fn kill_during(&mut self, delay: Duration, step: &Step) {
        let data = |nodes: &Nodes| {
            let mut all = lasting(nodes.primary());
            all.retain(|(table, _), _| *table != TABLE);
            all
        };
        self.nodes.repair();
        self.nodes.reconnect();
        let (before, mut client) = (data(&self.nodes), self.nodes.primary().client());
        client.send(&step.args).unwrap();
        let until = Instant::now() + delay;
        while Instant::now() < until {
            std::thread::yield_now();
        }
        let has_synced = self.case.schedule.is_some() && self.nodes.primary().options.appendfsync == "always";
        self.nodes.restart(0, if has_synced { cut_power } else { Server::kill9 });
        client.set_timeout(Duration::from_millis(100));
        if client.read().is_ok() || data(&self.nodes) != before {
            self.nodes.pair.theirs.server.client().must(&step.args);
        }
        self.compare_with_redis();
    }

    fn compare_with_redis(&mut self) {
        self.nodes.reconnect();
        for table in (0..16).filter(|table| *table != TABLE) {
            self.pipeline(
                &[args!["SELECT", table.to_string()], args!["KEYS", "*"]].map(|args| Step::new(0, args)),
            );
            let redis = &mut self.nodes.pair.theirs.clients[0];
            let mut reads = vec![args!["SELECT", "0"]];
            for key in redis.ask("KEYS *").items().iter().map(|key| key.bytes().unwrap()) {
                reads.push(copies::read_all(&redis.must(&args!["TYPE", key]).said(), key));
                reads.push(args!["PEXPIRETIME", key]);
            }
            self.pipeline(&reads.into_iter().rev().map(|args| Step::new(0, args)).collect::<Vec<_>>());
        }
    }
}
