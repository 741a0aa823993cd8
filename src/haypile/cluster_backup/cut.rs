//! Takes cuts: the positions of all slots at one instant, which lies between the last node's pause and the first one's
//! resumption.

use super::manifest::{LogEnds, Slots};
use super::nodes::{ANSWER_WAIT, Login, Node, in_parallel};
use bytes::BytesMut;
use haypile_base::limits::cluster_backup::TABLE_WAIT;
use haypile_base::slot::set::{self, SlotSet, TableSlots};
use haypile_base::slot::{Slot, TableId};
use haypile_base::term::TERM_CHANCE_BITS;
use haypile_cluster::backups::{Description, Kind, Settings};
use haypile_cluster::entries::{from_json, to_json};
use haypile_cluster::map::{FIRST, ReplicaGroup};
use haypile_control::cluster_backup::blocks;
use haypile_control::cluster_backup::messages::{Paused, Request, Response, StandbyRequest};
use haypile_replication::protocol::position::{Position, SlotName};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use xxhash_rust::xxh3::xxh3_64;

/// A node that takes longer to answer is not paused, since all others would wait for it.
const PING_WAIT: Duration = Duration::from_millis(500);
const PAUSE_WAIT: Duration = Duration::from_secs(3);
/// Between two attempts, so that writes are not paused most of the time.
pub const RETRY_AFTER: Duration = Duration::from_millis(300);

#[derive(Clone, Serialize, Deserialize)]
pub struct Cut {
    /// Only its name: see `Cutter::time_ms`.
    pub time_ms: u64,
    pub epoch: u32,
    #[serde(skip)]
    pub settings: Arc<Settings>,
    /// In the order of `Settings::slots`.
    pub positions: Vec<Position>,
    /// The slots whose primary has not answered. They have the newest position of their replicas, which is right if that
    /// primary's history turns out to end there.
    pub unserved: Slots,
    /// Why there are such.
    pub failure: Option<String>,
    /// The slots that are not served and not waited for, so that other tables can go on. Their positions mean nothing,
    /// like those of tables that are skipped.
    #[serde(default)]
    pub missing: Slots,
    /// Some bases may have been read after it.
    #[serde(skip)]
    pub precedes_bases: bool,
    /// Those that have answered, by id.
    pub nodes: BTreeMap<String, NodeAtCut>,
    /// Only in a cut for a standby.
    #[serde(default)]
    pub transactions: Transactions,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Transactions {
    /// The ids of those that are decided, and still have a prepare record.
    pub committed: BTreeSet<u64>,
    /// The `since_ms` with which the cluster has handed over, if it has no write under way.
    pub quiet_since: Option<u64>,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct NodeAtCut {
    pub address: String,
    pub served: Slots,
    pub logs: LogEnds,
}

pub fn epoch_of(at: Position) -> u64 {
    at.term >> TERM_CHANCE_BITS
}

/// By the id of the node.
type Reports = BTreeMap<String, (Paused, BTreeMap<SlotName, Position>)>;

pub struct Cutter {
    login: Login,
    /// None: for standbys.
    kind: Option<Kind>,
    /// Addresses at which to ask for the others.
    seeds: Vec<String>,
    known: Description,
    settings: Arc<Settings>,
    /// By id.
    links: BTreeMap<String, Node>,
    /// The time of the last cut, and when that was.
    last: (u64, Instant),
    /// The last median of several clocks, and when that was.
    median: Option<(u64, Instant)>,
    /// Since when every cut has found some slots of a table without their primary.
    unserved_since: BTreeMap<TableId, Instant>,
}

/// What the nodes have said about the slots of one table.
#[derive(Default)]
struct OfTable {
    /// Of all slots. None if it is unknown.
    positions: BTreeMap<Slot, Option<Position>>,
    unserved: SlotSet,
    /// Why some are unserved or unknown.
    failure: Option<String>,
}

pub fn describe(node: &mut Node) -> Result<Description, String> {
    match node.ask(&Request::Describe, &[])?.0 {
        Response::Description(known) => Ok(*known),
        _ => Err(node.unexpected()),
    }
}

pub fn describe_at(login: &Login, seeds: &[String]) -> Result<Description, String> {
    let mut failures = Vec::new();
    for seed in seeds {
        match Node::connect(login, None, seed, PAUSE_WAIT).and_then(|mut node| describe(&mut node)) {
            Ok(known) => return Ok(known),
            Err(why) => failures.push(why),
        }
    }
    Err(failures.join("; "))
}

/// A standby chooses its tables itself.
fn settings_for(kind: Option<Kind>, known: &Description) -> Settings {
    let mut settings = known.settings.clone();
    settings.tables.iter_mut().for_each(|table| table.is_skipped &= kind.is_some());
    settings
}

impl Cutter {
    pub fn new(login: Login, kind: Option<Kind>, seeds: Vec<String>) -> Result<Cutter, String> {
        let known = describe_at(&login, &seeds)?;
        let settings = Arc::new(settings_for(kind, &known));
        Ok(Cutter {
            login,
            kind,
            seeds,
            known,
            settings,
            links: BTreeMap::new(),
            last: (0, Instant::now()),
            median: None,
            unserved_since: BTreeMap::new(),
        })
    }

    pub fn cluster(&self) -> &str {
        &self.known.cluster
    }

    /// As of the last cut.
    pub fn description(&self) -> &Description {
        &self.known
    }

    pub fn login(&self) -> Login {
        self.login.clone()
    }

    /// Gives all further cuts later times.
    pub fn continue_after(&mut self, time_ms: u64) {
        self.last.0 = self.last.0.max(time_ms);
    }

    /// The median of the nodes' clocks. If that is set back, time goes on at half speed until it has caught up.
    ///
    /// A restore must have no write after its moment, so that is the end of the pause. A promotion must have all writes
    /// before its moment, so that is the beginning.
    fn time_ms(&mut self, reports: &Reports) -> u64 {
        let clock =
            |paused: &Paused| paused.began_ms.filter(|_| self.kind.is_none()).unwrap_or(paused.clock_ms);
        let mut clocks: Vec<u64> = reports.values().map(|(paused, _)| clock(paused)).collect();
        clocks.sort_unstable();
        if self.kind.is_none() {
            return clocks[(clocks.len() - 1) / 2];
        }
        let least = self.last.0 + 1 + self.last.1.elapsed().as_millis() as u64 / 2;
        let clock_ms = match clocks[..] {
            // A clock that is ahead would name all later cuts too.
            [only] => self.median.map_or(only, |(ms, at)| only.min(ms + at.elapsed().as_millis() as u64)),
            _ => self.median.insert((clocks[(clocks.len() - 1) / 2], Instant::now())).0,
        };
        self.last = (clock_ms.max(least), Instant::now());
        self.last.0
    }

    /// Leaves `links` with the nodes that answer, and returns why the others do not. They keep their logs for longer.
    pub fn connect(&mut self) -> BTreeMap<String, String> {
        let (mut before, mut failures) = (std::mem::take(&mut self.links), BTreeMap::new());
        let all = self
            .known
            .nodes
            .iter()
            .map(|(id, address)| (id, address, before.remove(id).filter(Node::is_connected)));
        let ping = |id: &str, address: &str, link: Option<Node>| {
            let mut node =
                link.map_or_else(|| Node::connect(&self.login, Some(id), address, PING_WAIT), Ok)?;
            node.set_patience(PING_WAIT)?;
            node.ask(
                &self
                    .kind
                    .map_or_else(|| Request::Is(id.into()), |kind| Request::KeepLog { kind, from: None }),
                &[],
            )?;
            node.set_patience(PAUSE_WAIT).map(|()| node)
        };
        for (id, link) in in_parallel(all, |(id, address, link)| (id.clone(), ping(id, address, link))) {
            match link {
                Ok(link) => drop(self.links.insert(id, link)),
                Err(why) => drop(failures.insert(id, why)),
            }
        }
        failures
    }

    fn pause(&mut self, failures: &mut BTreeMap<String, String>) -> (Reports, Transactions) {
        let (number, mut reports, mut open) = (fastrand::u64(..), Reports::new(), BTreeMap::new());
        let mut step = |step: &mut dyn FnMut(&str, &mut Node) -> Result<(), String>| {
            for (id, node) in &mut self.links {
                if !failures.contains_key(id) {
                    failures.extend(step(id, node).err().map(|why| (id.clone(), why)));
                }
            }
        };
        step(&mut |_, node| node.send(&Request::Pause(number), &[]));
        step(&mut |_, node| node.receive().map(drop));
        if self.kind.is_none() {
            step(&mut |_, node| node.send(&Request::Standby(StandbyRequest::Transactions), &[]));
            step(&mut |id, node| {
                let Response::Transactions(its) = node.receive()?.0 else { return Err(node.unexpected()) };
                open.insert(id.to_owned(), its);
                Ok(())
            });
        }
        step(&mut |_, node| node.send(&Request::Resume(number), &[]));
        step(&mut |id, node| {
            let (Response::Paused(paused), payload) = node.receive()? else { return Err(node.unexpected()) };
            reports.insert(id.into(), (paused, node.positions(payload)?));
            Ok(())
        });
        open.retain(|id, _| reports.get(id).is_some_and(|(paused, _)| !paused.served.is_empty()));
        let prepared: BTreeSet<u64> = open.values().flat_map(|of| &of.prepared).copied().collect();
        let committed = open.values().flat_map(|of| of.decided.intersection(&prepared)).copied().collect();
        let first = open.values().next().and_then(|of| of.quiet_since);
        let quiet_since =
            first.filter(|_| prepared.is_empty() && open.values().all(|of| of.quiet_since == first));
        (reports, Transactions { committed, quiet_since })
    }

    /// Gets the map and the settings that were in force. `lacks_nodes`: some may have other addresses by now.
    fn update(&mut self, reports: &Reports, lacks_nodes: bool) -> Result<(), String> {
        let all = || reports.iter().map(|(id, (paused, _))| ((paused.epoch, paused.version), id));
        let newest =
            all().max().map(|((epoch, _), _)| epoch).zip(all().map(|((_, version), _)| version).max());
        if lacks_nodes || newest != Some((self.known.map.epoch(), self.known.version)) {
            let known = match all().max().and_then(|(_, id)| self.links.get_mut(id)) {
                Some(node) => describe(node)?,
                None => describe_at(&self.login, &self.seeds)?,
            };
            if known.cluster != self.known.cluster {
                return Err("another cluster answers at these addresses".into());
            }
            let settings = settings_for(self.kind, &known);
            if settings != *self.settings {
                self.settings = Arc::new(settings);
            }
            self.known = known;
        }
        match newest {
            Some((epoch, version)) if epoch != self.known.map.epoch() || version > self.known.version => {
                Err("the cluster changes all the time".into())
            }
            _ if self.known.map.restore_of(FIRST).is_some() => Err("the cluster is being restored".into()),
            _ if self.kind.is_some() && self.known.map.standby().is_some() => {
                Err("a standby's slots are at one moment only between its rounds: back up its source".into())
            }
            _ => Ok(()),
        }
    }

    /// Those that are to be saved.
    fn tables(&self, reports: &Reports, failures: &BTreeMap<String, String>) -> BTreeMap<TableId, OfTable> {
        let of_table = |table: TableId| {
            let mut of = OfTable::default();
            for (group, slots) in self.known.map.groups_of(table) {
                for slot in slots {
                    let primary = reports
                        .get(&group.primary)
                        .filter(|(paused, _)| set::holds(&paused.served, table, *slot));
                    let at = match primary {
                        Some((_, positions)) => positions.get(&(table, *slot)).copied(),
                        None => newest_replica(group, (table, *slot), reports),
                    };
                    of.positions.insert(*slot, at);
                    of.unserved.extend(primary.is_none().then_some(*slot));
                    if of.failure.is_none() && primary.zip(at).is_none() {
                        let why = failures
                            .get(&group.primary)
                            .map_or("their primary does not serve them", String::as_str);
                        of.failure = Some(format!(
                            "slots {} of table {} cannot be read: {why}",
                            set::shown(slots),
                            table.0
                        ));
                    }
                }
            }
            of
        };
        let saved = self.settings.tables.iter().filter(|table| !table.is_skipped);
        saved.map(|table| (table.number, of_table(table.number))).collect()
    }

    /// The tables that the others do not wait for any longer. The archive cannot try again, so it does not wait at all
    /// where no replica stands in for a primary.
    fn left_out(&mut self, tables: &BTreeMap<TableId, OfTable>) -> BTreeSet<TableId> {
        let before = std::mem::take(&mut self.unserved_since);
        let unserved = tables.iter().filter(|(_, of)| !of.unserved.is_empty());
        self.unserved_since = unserved
            .map(|(table, _)| (*table, before.get(table).copied().unwrap_or_else(Instant::now)))
            .collect();
        let is_unknown = |table: &TableId| tables[table].positions.values().any(Option::is_none);
        let overdue = self.unserved_since.iter().filter(|(table, since)| {
            since.elapsed() >= TABLE_WAIT || self.kind == Some(Kind::Archive) && is_unknown(table)
        });
        let left_out: BTreeSet<TableId> = overdue.map(|(table, _)| *table).collect();
        if left_out.len() < tables.len() { left_out } else { BTreeSet::new() }
    }

    pub fn cut(&mut self) -> Result<Cut, String> {
        let mut failures = self.connect();
        let (reports, transactions) = self.pause(&mut failures);
        let has_all =
            self.known.map.groups().all(|(group, _)| group.copies().all(|node| reports.contains_key(node)));
        self.update(&reports, !has_all)?;
        let tables = self.tables(&reports, &failures);
        if tables.is_empty() {
            return Err("cluster_backup_skip_tables names all tables".into());
        }
        let left_out = self.left_out(&tables);
        let (mut unserved, mut missing) = (TableSlots::new(), TableSlots::new());
        for (table, of) in tables.iter().filter(|(_, of)| !of.unserved.is_empty()) {
            set::add(
                if left_out.contains(table) { &mut missing } else { &mut unserved },
                *table,
                &of.unserved,
            );
        }
        let position = |(table, slot): SlotName| match tables.get(&table) {
            Some(of) if !set::holds(&missing, table, slot) => {
                of.positions[&slot].ok_or_else(|| of.failure.clone().unwrap_or_default())
            }
            _ => Ok(Position::default()),
        };
        let positions = self.settings.slots().map(position).collect::<Result<_, _>>()?;
        let failure = unserved.keys().find_map(|table| tables[table].failure.clone());
        let time_ms = self.time_ms(&reports);
        let at_cut = |(id, report)| {
            let address = self.known.nodes.get(&id)?.clone();
            Some((id, node_at_cut(address, report)))
        };
        Ok(Cut {
            time_ms,
            epoch: self.known.map.epoch(),
            settings: self.settings.clone(),
            positions,
            unserved: Slots(unserved),
            failure,
            missing: Slots(missing),
            precedes_bases: false,
            nodes: reports.into_iter().filter_map(at_cut).collect(),
            transactions,
        })
    }

    /// A cut for which all primaries have answered, but for those of `Cut::missing`.
    pub fn whole_cut(&mut self) -> Result<Cut, String> {
        self.cut().and_then(|cut| cut.failure.clone().map_or(Ok(cut), Err))
    }

    /// Has another node than `own` keep a cut, for the one that takes the archive over.
    pub fn deposit(&mut self, cut: &Cut, own: &str) -> Result<(), String> {
        let Some((_, node)) = self.links.iter_mut().find(|(id, node)| *id != own && node.is_connected())
        else {
            return Ok(());
        };
        let block = blocks::pack((0, 0), to_json(&(digest(&cut.settings), cut)).as_bytes());
        node.ask(&Request::KeepCut, &block).map(drop)
    }

    /// The deposited cuts after the last one, oldest first, as far as they have these settings or the present ones.
    pub fn recall(&mut self, earlier: Option<Arc<Settings>>) -> Vec<Cut> {
        let settings: BTreeMap<_, _> =
            earlier.into_iter().chain([self.settings.clone()]).map(|of| (digest(&of), of)).collect();
        let (mut cuts, after_ms) = (BTreeMap::new(), self.last.0);
        let mut read = |node: &mut Node| {
            node.set_patience(ANSWER_WAIT)?;
            let mut kept = BytesMut::from(node.ask(&Request::KeptCuts, &[])?.1);
            while let Some(text) = blocks::unpack((0, 0), &mut kept)? {
                let (digest, cut): (u64, Cut) = from_json("a cut", &text)?;
                let fits =
                    |of: &&Arc<Settings>| cut.time_ms > after_ms && of.slots().count() == cut.positions.len();
                if let Some(settings) = settings.get(&digest).filter(fits).cloned() {
                    cuts.insert(cut.time_ms, Cut { settings, ..cut });
                }
            }
            Ok::<(), String>(())
        };
        self.connect();
        for why in self.links.values_mut().filter_map(|node| read(node).err()) {
            tracing::warn!(why, "the cluster's archive may lack some of the last moments");
        }
        cuts.keys().for_each(|time_ms| self.continue_after(*time_ms));
        cuts.into_values().collect()
    }
}

pub fn digest(settings: &Settings) -> u64 {
    xxh3_64(to_json(settings).as_bytes())
}

/// None if a node that has not answered may have begun a later epoch.
fn newest_replica(group: &ReplicaGroup, name: SlotName, reports: &Reports) -> Option<Position> {
    let replicas = group.copies().filter(|node| **node != group.primary);
    let all: Vec<_> = replicas.map(|node| reports.get(node)).collect::<Option<_>>()?;
    let newest = all
        .iter()
        .filter_map(|(_, positions)| positions.get(&name).copied())
        .max_by_key(|at| (at.term, at.index));
    newest.filter(|at| epoch_of(*at) == u64::from(group.epoch))
}

fn node_at_cut(address: String, (paused, positions): (Paused, BTreeMap<SlotName, Position>)) -> NodeAtCut {
    let mut terms = BTreeMap::<u64, Slots>::new();
    for ((table, slot), at) in positions {
        terms.entry(at.term).or_default().0.entry(table).or_default().insert(slot);
    }
    NodeAtCut {
        address,
        served: Slots(paused.served),
        logs: LogEnds { boot_id: paused.boot_id, ends: paused.ends, terms },
    }
}
