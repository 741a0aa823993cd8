//! The setups in which faults may lose writes and leave requests unanswered. Clients work all the time, and their history is
//! judged in the end. Faults pile up until `Fault::Compare` ends them; then the nodes must recover by themselves.

use crate::bad_nodes::{self, Stutter};
use crate::case::{Case, Event, Fault, Setup};
use crate::clients::Clients;
use crate::copies::{self, Moment, assert_same, lasting};
use crate::damage;
use crate::history::{Episode, Operation};
use crate::machines::{configure, prepare};
use crate::promises::{self, Troubles};
use crate::route::{Route, SLOTS, ask, call, recovers};
use crate::run::World;
use crate::standby::{Site, Standby};
use crate::{age, backups, bank};
use haypile_tests::args;
use haypile_tests::harness::{Client, Server, Value};
use haypile_tests::nodes::{caught_up, cluster, eventually};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::thread::{self, JoinHandle, sleep};
use std::time::{Duration, Instant};

/// Shorter than a stutter, and longer than the moments between two.
const QUICK: Duration = Duration::from_millis(500);

pub struct Service {
    case: Case,
    nodes: Vec<Server>,
    clients: Clients,
    /// In `Setup::Replicas`. In `Setup::Codis`, keys move away from it.
    primary: usize,
    /// The second one has nodes only in a case with a standby.
    sites: [Site; 2],
    /// From the moment at which the second site may follow.
    standby: Option<Standby>,
    /// A key for each of `SLOTS`.
    probes: Vec<String>,
    troubles: Troubles,
    episodes: Vec<Episode>,
    /// The ports of former primaries, and from when they may be replicas.
    demotions: Vec<(u16, Instant)>,
    stopping: BTreeSet<usize>,
    swapped: Option<(usize, usize)>,
    stutters: Vec<Stutter>,
    /// The nodes without free connections, each with its only one.
    crowded: BTreeMap<usize, Client>,
    /// Moves and tools that run meanwhile.
    jobs: Vec<JoinHandle<()>>,
    moment: Option<Moment>,
    /// It is known where the archive has no gap.
    has_moment: bool,
    /// By machine: how many milliseconds its clock is behind the latest time that it has shown.
    set_back: BTreeMap<usize, i64>,
}

fn probe(slot: u16) -> String {
    let mut keys = (0..).map(|number| format!("probe{number}"));
    keys.find(|key| crc32fast::hash(key.as_bytes()) % u32::from(SLOTS) == u32::from(slot)).unwrap()
}

/// One pass of Codis's dashboard over the slots of these keys.
fn move_keys(keys: &[String], [from, to]: [SocketAddr; 2]) -> Result<(), String> {
    let slots = ask(from, &format!("SLOTSHASHKEY {}", keys.join(" ")))?;
    for slot in slots.items().iter().filter_map(Value::int).collect::<BTreeSet<_>>() {
        let line = format!("SLOTSMGRTTAGSLOT-ASYNC 127.0.0.1 {} 1000 200 33554432 {slot} 500", to.port());
        (0..10)
            .find_map(|_| {
                ask(from, &line)
                    .map(|told| told.items()[1] == Value::Int(0))
                    .map_or_else(|why| Some(Err(why)), |is_empty| is_empty.then_some(Ok(())))
            })
            .unwrap_or(Err(format!("slot {slot} keeps keys")))?;
    }
    Ok(())
}

impl World for Service {
    fn begin(&mut self) {
        self.nodes.iter_mut().for_each(Server::restart);
        if self.case.setup == Setup::Sharding {
            ask(self.nodes[0].address(), &format!("PKCLUSTER ADDSLOTS 0-{}", SLOTS - 1)).unwrap();
        }
        self.follow_roles();
        self.await_recovery();
        for (setting, table) in
            [("aged", "quiet --slots 12 --consistency majority"), ("cache", "cache --slots 12 --copies 1")]
        {
            if self.case.has(setting) {
                age::add_table(self.url(), &self.clients.route().clone(), table);
            }
        }
        self.clients.fill();
        let follow = |this: &mut Service| {
            this.standby = this.case.has("standby").then(|| Standby::new(this.sites.clone(), &this.clients));
        };
        if self.case.has("first-copy") {
            self.compare();
            follow(self);
        } else {
            follow(self);
            self.compare();
        }
        self.clients.start(self.case.clients);
        self.clients.follow_logs();
    }

    fn play(&mut self, events: &[Event]) {
        let [Event::Fault(fault)] = events else { return };
        match *fault {
            Fault::Wait(millis) => {
                let wait = Duration::from_millis(millis);
                let busy = self.clients.be_busy().min(wait);
                self.wait(wait - busy);
                self.clients.be_busy();
                self.wait(busy);
            }
            Fault::Await(node, millis, ref message) => {
                self.clients.be_busy();
                crate::machines::order(&format!("await {} {millis} {message}", node + 1));
            }
            Fault::Rejoin => self.rejoin(),
            Fault::Kill(node) => self.trouble(node).end(),
            Fault::Stop(node) if self.trouble(node).alive() && self.stopping.insert(node) => {
                self.nodes[node].signal("TERM")
            }
            Fault::Start(node) if !self.nodes[node].alive() => {
                self.stopping.remove(&node);
                // A node of an earlier version is upgraded.
                self.nodes[node].options.binary = None;
                self.nodes[node].end();
                self.nodes[node].begin_restart();
            }
            Fault::Damage(node, ref extension, seed) => self.damage(node, extension, seed),
            Fault::Wipe(node) => self.wipe(node),
            Fault::Snapshot(_)
            | Fault::GoBack(_)
            | Fault::LoseTail(..)
            | Fault::Stutter(..)
            | Fault::Crowd(_) => self.make_bad(fault),
            // Only a copy that keeps up can heal damage.
            Fault::Swap(one, other)
                if one != other
                    && self.case.site_of(one) == self.case.site_of(other)
                    && self.swapped.is_none()
                    && self.troubles.damaged.is_none_or(|node| [one, other].contains(&node)) =>
            {
                self.swap(one, other);
                self.swapped = Some((one, other));
            }
            Fault::Order(ref text) => self.order(text),
            Fault::Promote | Fault::Switchover(_) if self.standby.is_some() => self.change_roles(fault),
            Fault::Promote if self.nodes.len() > 1 => self.promote(),
            Fault::FullSync(node)
                if node < self.nodes.len()
                    && node != self.primary
                    && self.primary == self.troubles.first_primary =>
            {
                let (address, line) = (
                    self.trouble(node).address(),
                    format!("REPLICAOF 127.0.0.1 {} force", self.nodes[self.primary].port()),
                );
                self.troubles.has_full_sync = true;
                self.meanwhile(move || drop(ask(address, &line)));
            }
            Fault::MoveSlots(first, last, to) => self.move_slots(first, last, usize::from(to)),
            Fault::Tool(ref words) => {
                let named = |words: String, (at, node): (usize, &Server)| {
                    words.replace(&format!("@{at}"), &node.address().to_string())
                };
                let is_named = |site: &&Site| site.nodes.clone().any(|at| words.contains(&format!("@{at}")));
                let url = self.sites.iter().find(is_named).map_or(self.url(), |site| &site.url).to_owned();
                let words = self.nodes.iter().enumerate().fold(words.clone(), named);
                let words = words.replace("@backups", &backups::location(&self.nodes[0], "backups"));
                self.meanwhile(move || drop(cluster::tool(&url, &words)));
            }
            Fault::Transfers if self.case.has("transactions") => self.await_transfers(),
            Fault::Without(node) if self.troubles.always_hit.contains(&node) => self.await_others(node),
            Fault::Compare => self.compare(),
            _ => {}
        }
    }

    fn end(&mut self) {
        let moment = self.moment.take();
        self.has_moment = false;
        // Only then is every key due again that has once been, so that it shows if one is never deleted.
        for (machine, behind) in self.set_back.clone().into_iter().filter(|(_, behind)| *behind > 0) {
            self.order(&format!("step {machine} {behind}"));
        }
        self.repair();
        let mut history = self.clients.stop(Vec::new());
        self.compare();
        history.episodes = self.episodes.clone();
        history.episodes.extend(self.standby.iter().flat_map(|standby| standby.losses.clone()));
        self.demotions.iter().for_each(|(port, since)| history.note_demotion(*port, *since));
        if self.case.setup != Setup::Codis {
            // A write after a loss says nothing of those before it.
            let follows = |write: &Operation, later: &Operation| {
                write.connection == later.connection && self.case.setup == Setup::Replicas
            };
            history.note_syncs_of_each_second(follows);
        }
        self.clients.check(&history);
        self.compare_copies();
        if self.case.has("backups") {
            let route = self.clients.route().clone();
            backups::check(&self.nodes[0], self.url(), &route, self.case.has("cache"));
        }
        if self.case.has("aged") {
            age::check_keys(&self.clients.route().clone());
        }
        if self.case.has("archive") {
            copies::check_archive(&mut self.nodes[self.primary], moment);
        }
        copies::stop_and_check(self.nodes.iter_mut());
    }

    fn nodes(&mut self) -> Vec<&mut Server> {
        self.nodes.iter_mut().collect()
    }
}

impl Service {
    pub fn new(case: &Case) -> Service {
        let mut nodes: Vec<Server> = (0..case.nodes.len()).map(|number| prepare(case, number)).collect();
        let sites = case.sites().map(|numbers| {
            let addresses = Vec::from_iter(nodes[numbers.clone()].iter().map(Server::address));
            let seeds = Vec::from_iter(addresses.iter().take(3).map(SocketAddr::to_string));
            Site { nodes: numbers, addresses, url: format!("haypile://{}/shop", seeds.join(",")) }
        });
        let first_port = nodes[0].port();
        let slots = format!("--default-slot-num={SLOTS}");
        let archive = format!("--cluster-archive={}", backups::location(&nodes[0], "archive"));
        for (number, node) in nodes.iter_mut().enumerate() {
            let url = &sites[case.site_of(number)].url;
            let flags: &[&str] = match case.setup {
                Setup::Cluster if case.has("backups") => &["--cluster", url, &slots, &archive],
                Setup::Sharding => &["--instance-mode=sharding", "--slot-forward=yes", &slots],
                Setup::Cluster => &["--cluster", url, &slots],
                _ => &[],
            };
            node.options = node.options.clone().with(flags);
            configure(node, (case.setup == Setup::Replicas && number > 0).then_some(first_port));
        }
        let spans_nodes = case.has("transactions");
        let route = Route {
            has_bank: case.has("transactions"),
            is_codis: case.setup == Setup::Codis,
            combines_keys: case.setup == Setup::Replicas
                || case.has("--cluster-layout=single")
                || spans_nodes,
            is_atomic: case.setup == Setup::Replicas || spans_nodes,
            scans_all: matches!(case.setup, Setup::Replicas | Setup::Cluster),
            safety: promises::safety(case),
            waits_for: match case.setup {
                // Earlier versions refuse WAIT after a forwarded write.
                Setup::Cluster if nodes[0].options.binary.is_some() => None,
                Setup::Cluster => Some(promises::copies(case) - 1),
                Setup::Replicas => Some(nodes.len() - 1),
                Setup::Sharding => Some(0),
                _ => None,
            },
            has_errors: true,
            busy_until: Some(Instant::now()),
            ..Route::default()
        };
        let (episodes, stopping, stutters, crowded, jobs) = Default::default();
        let (case, clients, troubles) = (case.clone(), Clients::new(route), Troubles::new(0));
        Service {
            case,
            nodes,
            clients,
            primary: 0,
            sites,
            standby: None,
            probes: (0..SLOTS).map(probe).collect(),
            troubles,
            episodes,
            demotions: Vec::new(),
            stopping,
            swapped: None,
            stutters,
            crowded,
            jobs,
            moment: None,
            has_moment: true,
            set_back: BTreeMap::new(),
        }
    }

    /// The site that takes writes.
    fn site(&self) -> &Site {
        self.standby.as_ref().map_or(&self.sites[0], |standby| &standby.source)
    }

    fn url(&self) -> &str {
        &self.site().url
    }

    fn wait(&mut self, time: Duration) {
        match &mut self.standby {
            Some(standby) => standby.wait(time, &self.clients),
            None => sleep(time),
        }
    }

    fn change_roles(&mut self, fault: &Fault) {
        // From now on it is not one node that has failed.
        self.troubles.note(&[]);
        match (fault, self.standby.as_mut().unwrap()) {
            (Fault::Switchover(millis), standby) => standby.switch_over(*millis),
            (_, standby) => standby.promote(),
        }
    }

    fn follow_roles(&self) {
        let (mut route, mut all) = (
            self.clients.route(),
            Vec::from_iter(self.nodes[self.site().nodes.clone()].iter().map(Server::address)),
        );
        all.rotate_left(self.primary);
        route.replicas = if self.case.setup == Setup::Replicas { all.split_off(1) } else { Vec::new() };
        route.nodes = all;
    }

    fn trouble(&mut self, node: usize) -> &mut Server {
        self.troubles.note(&[node]);
        &mut self.nodes[node]
    }

    /// A job may fail, but it must end.
    fn meanwhile(&mut self, job: impl FnOnce() + Send + 'static) {
        self.jobs.push(thread::spawn(job));
    }

    fn order(&mut self, text: &str) {
        let words: Vec<&str> = text.split(' ').collect();
        // Codis cannot know which of two nodes has a key if one of them forgets that it has moved.
        let cannot_lose_power = self.troubles.has_wiped
            || self.troubles.damaged.is_some_and(|node| words[1] != (node + 1).to_string())
            || self.case.setup == Setup::Codis && !self.case.has("always");
        if words.contains(&"power-cut") && cannot_lose_power {
            return;
        }
        let machines = if ["cut", "hold", "reset"].contains(&words[0]) { &words[1..3] } else { &words[1..2] };
        let nodes: Vec<usize> =
            machines.iter().map(|machine| machine.parse::<usize>().unwrap() - 1).collect();
        self.troubles.note(&nodes);
        self.troubles.machines.order(text);
        // An aimed fault may strike after the roles have changed.
        if words.contains(&"power-cut") && (words[0] == "aim" || self.site().nodes.contains(&nodes[0])) {
            self.troubles.may_lose.insert(nodes[0]);
        }
        if words[0] == "step" {
            let behind = self.set_back.entry(nodes[0] + 1).or_default();
            *behind = 0.max(*behind - words[2].parse::<i64>().unwrap());
        }
        if ["step", "wobble"].contains(&words[0]) {
            self.moment = None;
        }
        if let Some(standby) = &mut self.standby {
            standby.has_right_clocks &= !["step", "wobble", "drift"].contains(&words[0]);
        }
    }

    /// Whether the other nodes have all that this one has promised to keep. Only one copy may be lost at a time.
    fn is_spare(&self, node: usize) -> bool {
        let is_spare = match self.case.setup {
            Setup::Cluster => {
                promises::copies(&self.case) == 3 && self.swapped.is_none() && !self.case.has("cache")
            }
            _ => {
                self.case.setup == Setup::Replicas
                    && ![self.primary, self.troubles.first_primary].contains(&node)
            }
        };
        is_spare
            && !self.troubles.has_wiped
            && self.troubles.damaged.is_none()
            && self.troubles.without_power().is_empty()
    }

    /// Damage may lose no write, and must heal without an operator. So a node whose copy the others cannot do without gets
    /// the time to heal before the next fault, and the data files of a node alone are spared.
    fn damage(&mut self, node: usize, extension: &str, seed: u64) {
        let is_calm =
            self.troubles.is_empty() && self.jobs.is_empty() && self.primary == self.troubles.first_primary;
        if self.is_spare(node) {
            (self.troubles.damaged, self.troubles.has_full_sync) = (Some(node), true);
            damage::strike(self.trouble(node), extension, seed);
        } else if is_calm && (extension == "log" || self.nodes.len() > 1) {
            // Damage of the log leaves a gap from where the archive is until its next base.
            let primary = &self.nodes[self.primary];
            self.moment
                .take_if(|moment| extension == "log" && node == self.primary && !moment.is_archived(primary));
            damage::strike(self.trouble(node), extension, seed);
            recovers("damage heals", || damage::scrub(&self.nodes[node]));
        }
    }

    fn wipe(&mut self, node: usize) {
        if self.is_spare(node) && !self.case.has("archive") {
            (self.troubles.has_wiped, self.troubles.has_full_sync) = (true, true);
            // Nothing that its old disk has not synced may come back later.
            crate::machines::order(&format!("power-cut {}", node + 1));
            self.trouble(node).end();
            std::fs::remove_dir_all(self.nodes[node].data_dir()).unwrap();
        }
    }

    fn make_bad(&mut self, fault: &Fault) {
        match *fault {
            Fault::Snapshot(node) => bad_nodes::snapshot(&self.nodes[node]),
            Fault::GoBack(node) | Fault::LoseTail(node, _) if self.is_spare(node) => {
                (self.troubles.has_wiped, self.troubles.has_full_sync) = (true, true);
                self.trouble(node).end();
                match *fault {
                    Fault::LoseTail(_, seed) => bad_nodes::lose_tail(&self.nodes[node], seed),
                    _ => bad_nodes::go_back(&self.nodes[node]),
                }
            }
            Fault::Stutter(node, millis) => {
                self.order(&format!("pause {}", node + 1));
                self.stutters.push(Stutter::begin(node + 1, Duration::from_millis(millis)));
            }
            Fault::Crowd(node) if self.troubles.is_empty() => {
                let only = bad_nodes::crowd(self.trouble(node));
                self.crowded.extend(only.map(|client| (node, client)));
            }
            _ => {}
        }
    }

    fn swap(&mut self, one: usize, other: usize) {
        [one, other].into_iter().for_each(|node| self.trouble(node).end());
        let [one, other] = self.nodes.get_disjoint_mut([one, other]).unwrap();
        one.swap_addresses(other);
    }

    /// The old primary is not told, as if it could not be reached.
    fn promote(&mut self) {
        let next = (self.primary + 1) % self.nodes.len();
        let is_fit = !["pause", "aim", "fill"].iter().any(|word| self.troubles.machines.had(next + 1, word));
        if self.primary != self.troubles.first_primary
            || self.troubles.has_full_sync
            || !is_fit
            || self.stopping.contains(&next)
        {
            return;
        }
        if self.nodes[next].alive() && ask(self.nodes[next].address(), "REPLICAOF NO ONE").is_ok() {
            configure(&mut self.nodes[next], None);
            (self.primary, self.moment, self.has_moment) = (next, None, false);
            self.follow_roles();
        }
    }

    fn move_slots(&mut self, first: u16, last: u16, to: usize) {
        let addresses = self.clients.route().nodes.clone();
        match self.case.setup {
            Setup::Codis => {
                let keys = self.clients.keys();
                // The dashboard tries again after a failure.
                self.meanwhile(move || {
                    for _ in 0..5 {
                        let Err(_) = move_keys(&keys, [addresses[0], addresses[1]]) else { break };
                        sleep(Duration::from_millis(100));
                    }
                });
            }
            Setup::Sharding => self.meanwhile(move || {
                let migrate = |slots: &str, to: usize| {
                    ask(
                        addresses[1 - to],
                        &format!("PKCLUSTER MIGRATESLOT {slots} 127.0.0.1 {}", addresses[to].port()),
                    )
                    .is_ok()
                };
                let tries = [(format!("{first}-{last}"), to % 2), (format!("{first}-{last}"), 1 - to % 2)];
                let _has_moved = tries.iter().any(|(slots, to)| migrate(slots, *to))
                    || (0..2).any(|to| migrate(&first.to_string(), to));
            }),
            _ => {
                let (address, shard) = (
                    addresses[to % addresses.len()],
                    to % usize::from(self.nodes[self.primary].options.shards),
                );
                (self.moment, self.has_moment) = (None, false);
                self.meanwhile(move || {
                    drop(ask(address, &format!("PKCLUSTER MOVESLOT {first}-{last} {shard}")))
                });
            }
        }
    }

    fn repair_machines(&mut self) {
        self.stutters.clear();
        self.troubles.repairs.push(Instant::now());
        self.troubles.machines.repair([].into_iter());
    }

    /// After a promotion, has the other nodes follow the new primary from their next start on. Returns their addresses,
    /// each with the command that tells it now.
    fn demote_others(&mut self) -> Vec<(SocketAddr, String)> {
        if self.primary == self.troubles.first_primary {
            return Vec::new();
        }
        self.demotions.push((self.nodes[self.troubles.first_primary].port(), Instant::now()));
        let port = self.nodes[self.primary].port();
        let demote = |node: &mut Server| {
            configure(node, Some(port));
            (node.address(), format!("REPLICAOF 127.0.0.1 {port}"))
        };
        self.nodes.iter_mut().filter(|node| node.port() != port).map(demote).collect()
    }

    fn rejoin(&mut self) {
        self.repair_machines();
        for (address, command) in self.demote_others() {
            self.meanwhile(move || drop(ask(address, &command)));
        }
        self.start_all();
        self.standby.iter_mut().for_each(Standby::go_on);
    }

    /// Does what an operator must, and no more.
    fn repair(&mut self) {
        self.repair_machines();
        for node in std::mem::take(&mut self.stopping) {
            eventually("a node stops", || !self.nodes[node].alive());
        }
        if let Some((one, other)) = self.swapped.take() {
            self.swap(one, other);
        }
        let demoted = self.demote_others();
        self.troubles.machines.repair(self.nodes.iter_mut());
        for (node, _only) in std::mem::take(&mut self.crowded) {
            recovers("an administrator gets in", || bad_nodes::make_room(&self.nodes[node]));
        }
        for (address, command) in demoted {
            recovers("a node follows", || ask(address, &command).map(drop));
        }
        let (began, mut held) = (Instant::now(), None);
        while !self.jobs.iter().all(JoinHandle::is_finished) {
            let waited = began.elapsed();
            assert!(waited < Duration::from_secs(150), "a move or a tool does not end");
            if waited > Duration::from_secs(90) && self.has_slow_replicas() {
                held.get_or_insert_with(|| self.clients.hold());
            }
            sleep(Duration::from_millis(50));
        }
        drop(held);
        self.jobs.clear();
        if let Some(node) = self.troubles.damaged {
            recovers("damage heals", || damage::scrub(&self.nodes[node]));
        }
        self.standby.iter_mut().for_each(|standby| standby.settle(&self.clients));
    }

    fn start_all(&mut self) {
        (0..self.nodes.len()).for_each(|node| self.play(&[Event::Fault(Fault::Start(node))]));
    }

    fn await_transfers(&mut self) {
        let (wanted, until) = (self.clients.transfers() + 3, Instant::now() + Duration::from_secs(60));
        while self.clients.transfers() < wanted {
            assert!(
                Instant::now() < until,
                "no money moves for a minute\n{}",
                cluster::tool(self.url(), "status").0
            );
            self.start_all();
            sleep(self.clients.be_busy());
        }
    }

    /// Until all other nodes write every slot without waiting, and no transaction holds a key.
    fn await_others(&self, failed: usize) {
        let route = self.clients.route().clone();
        let accounts = bank::opening().map(|command| args!["TYPE", command[1]]);
        let reads = self.clients.keys().into_iter().map(|key| args!["TYPE", key]).chain(accounts);
        let commands: Vec<_> = self.probes.iter().map(|key| args!["INCR", key]).chain(reads).collect();
        for (node, _) in self.site().nodes.clone().enumerate().filter(|(_, node)| *node != failed) {
            let call_quickly = || {
                let began = Instant::now();
                call(&route, node, &commands)?;
                if began.elapsed() < QUICK { Ok(()) } else { Err(format!("it takes {:?}", began.elapsed())) }
            };
            // A node that stutters is quick at times.
            let calls = if self.stutters.is_empty() { 1 } else { 3 };
            let (mut tries, mut held) = (0, None);
            recovers("the others serve without a node", || {
                // Under load, such a cluster can be too slow even without a fault.
                tries += 1;
                if tries > 6 && self.begins_segments_often() {
                    held.get_or_insert_with(|| self.clients.hold());
                }
                (0..calls).try_for_each(|_| call_quickly().map(|()| sleep(QUICK)))
            });
        }
        self.standby.iter().for_each(|standby| standby.await_write(Some(failed)));
    }

    /// Until every key takes writes through every node, and all copies have them.
    fn await_recovery(&self) {
        let route = self.clients.route().clone();
        self.await_writes(route);
    }

    fn begins_segments_often(&self) -> bool {
        self.case.nodes.iter().flat_map(|node| &node.settings).any(|of| of.starts_with("segment-now="))
    }

    /// Whether replicas can be slower than the clients. They then have to catch up only when the clients are held.
    fn has_slow_replicas(&self) -> bool {
        // In a cluster the clients wait for a majority, but not for a copy that knobs hold back.
        let mut settings = self.case.nodes.iter().flat_map(|node| &node.settings);
        let is_held_back = settings.any(|of| of.starts_with("replica-window-bytes="));
        match self.case.setup {
            Setup::Cluster => is_held_back && self.begins_segments_often(),
            _ => is_held_back || self.begins_segments_often(),
        }
    }

    /// As `await_recovery`, while the clients go on.
    fn await_recovery_under_load(&self) {
        let mut route = self.clients.route().clone();
        if self.has_slow_replicas() {
            route.waits_for = None;
        }
        self.await_writes(route);
    }

    fn await_writes(&self, route: Route) {
        let mut commands: Vec<_> = self.probes.iter().map(|key| args!["INCR", key]).collect();
        if !route.is_codis {
            commands.extend(
                route
                    .waits_for
                    .filter(|count| *count > 0)
                    .map(|count| args!["WAIT", count.to_string(), "1000"]),
            );
        }
        for node in 0..if self.case.setup == Setup::Cluster { route.nodes.len() } else { 1 } {
            recovers("the nodes take writes", || {
                self.overrule_refusals();
                let replies = call(&route, node, &commands)?;
                match (route.waits_for, replies.last().and_then(Value::int)) {
                    (Some(wanted), Some(count)) if count < wanted as i64 => {
                        Err(format!("WAIT counts {count} replicas"))
                    }
                    _ => Ok(()),
                }
            });
        }
    }

    /// A replica that was promoted early in a case may never have had most of the slots. Then the other nodes refuse it,
    /// unless a command has named it since their start, and the operator decides. Without a promotion none may refuse.
    fn overrule_refusals(&self) {
        if self.case.setup != Setup::Replicas || self.primary == self.troubles.first_primary {
            return;
        }
        let command = format!("REPLICAOF 127.0.0.1 {} force", self.nodes[self.primary].port());
        for node in &self.nodes {
            let info = ask(node.address(), "INFO replication").map(|info| info.said());
            if info.is_ok_and(|info| info.contains("last_error:the primary never had the data that is here"))
            {
                drop(ask(node.address(), &command));
            }
        }
    }

    /// Until the registry has as many voters as the nodes allow, which are all up and none of them drained.
    fn await_voters(&self) {
        recovers("the registry has its voters", || {
            let status = cluster::tool(self.url(), "status").0;
            let staying = self.nodes.len() - status.matches("it can be stopped").count();
            let wanted = format!("for the registry, {} node", (staying - 1) / 2);
            let is_so = status.contains(&wanted) && !status.contains("still votes");
            if is_so { Ok(()) } else { Err(status) }
        });
    }

    fn compare(&mut self) {
        let is_calm = self.troubles.is_empty() && self.jobs.is_empty();
        self.repair();
        self.standby.iter_mut().for_each(|standby| standby.check_refusals(is_calm));
        self.await_recovery_under_load();
        if self.case.has("voters") {
            self.await_voters();
        }
        if self.troubles.has_wiped && self.case.setup == Setup::Cluster {
            // WAIT counts a new copy before the map does.
            sleep(Duration::from_secs(10));
        }
        let addresses = self.clients.route().nodes.clone();
        let held = self.clients.hold();
        if self.case.setup == Setup::Codis {
            recovers("keys move", || {
                move_keys(&[self.clients.keys(), self.probes.clone()].concat(), [addresses[0], addresses[1]])
            });
        }
        // Now all that any client has written must reach all copies, and their disks.
        self.await_recovery();
        if let Some(standby) = &mut self.standby {
            standby.compare(1 + usize::from(self.case.has("aged")), &self.clients);
            compare_slots(&self.case, &self.nodes[standby.standby.nodes.clone()]);
        }
        sleep(Duration::from_millis(300));
        // A sync that began on a slow disk is still slow.
        self.nodes.iter().for_each(|node| node.client().wait_until_durable());
        self.episodes.push(self.troubles.episode(
            &self.case,
            if self.case.setup == Setup::Codis { self.troubles.first_primary } else { self.primary },
        ));
        if self.case.setup == Setup::Codis {
            self.primary = 1 - self.primary;
            self.follow_roles();
        }
        if self.case.has("archive") && self.has_moment && self.moment.is_none() {
            self.moment = Some(Moment::now(&self.nodes[self.primary]));
        }
        self.clients.route().generation += 1;
        self.clients.change_habits();
        self.troubles = Troubles::new(self.primary);
        drop(held);
    }

    fn compare_copies(&self) {
        let primary = &self.nodes[self.primary];
        let at_second_site = self.sites[1].addresses.first().copied();
        let has_all_keys = matches!(self.case.setup, Setup::Replicas | Setup::Cluster);
        for address in [primary.address()].into_iter().chain(at_second_site).filter(|_| has_all_keys) {
            recovers("expired keys are deleted", || {
                let [counted, seen] = ["DBSIZE", "KEYS *"].map(|line| ask(address, line));
                let (counted, seen) = (counted?.int(), seen?.items().len() as i64);
                if counted == Some(seen) {
                    Ok(())
                } else {
                    Err(format!("DBSIZE is {counted:?}, and there are {seen} keys"))
                }
            });
        }
        for replica in self
            .nodes
            .iter()
            .filter(|node| self.case.setup == Setup::Replicas && node.port() != primary.port())
        {
            eventually("a replica catches up", || caught_up(replica, primary));
            assert_same("a replica", &lasting(replica), &lasting(primary));
        }
        if matches!(self.case.setup, Setup::Sharding | Setup::Cluster) {
            compare_slots(&self.case, &self.nodes[self.site().nodes.clone()]);
        }
    }
}

fn compare_slots(case: &Case, nodes: &[Server]) {
    for slot in 0..SLOTS {
        recovers("the copies of a slot agree", || {
            let digest = |node: &Server| ask(node.address(), &format!("PKCLUSTER DIGEST {slot}")).ok();
            let digests: Vec<_> = nodes.iter().filter_map(digest).map(|digest| digest.said()).collect();
            // The target of a move whose source has crashed stays a replica.
            let is_cluster = case.setup == Setup::Cluster;
            let are_all =
                if is_cluster { digests.len() == promises::copies(case) } else { !digests.is_empty() };
            let agree = are_all && digests.iter().all(|digest| *digest == digests[0]);
            if agree { Ok(()) } else { Err(format!("slot {slot}: {digests:?}")) }
        });
    }
}
