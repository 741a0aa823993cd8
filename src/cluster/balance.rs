//! Automatic rebalancing: decides when the cluster leader plans as if an operator had ordered `rebalance`.
//!
//! Pure. Everything that it remembers is in the registry, so a new leader carries on where the last one
//! stopped. Primaries are spread whenever they are uneven, because that copies nothing. Copies are spread
//! once for each node that joins, so that data which grows and shrinks does not travel back and forth.

use crate::entries::{NEW_DEFAULTS, from_json, time_shown, value_of};
use crate::inventory::Inventory;
use crate::map::{Map, UnknownFields};
use crate::placement::NodeState;
use crate::plan::{Plan, plan};
use crate::registry::{Found, NEW};
use crate::requests::Move;
use haypile_base::slot::set::{self, TableSlots};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The registry key of `History`.
pub const BALANCE: &str = "balance";
/// Below this key, each node writes its `Announcement`.
pub const ANNOUNCEMENTS: &str = "announcements/";

/// The wait for a node that keeps failing doubles at most this often.
const DOUBLINGS_MAX: u32 = 5;

/// What a node tells the cluster leader. Earlier versions write none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Announcement {
    /// Its `cluster_rebalance`, or None for auto.
    pub rebalance: Option<bool>,
    /// Differs after each start, and so reveals a restart that was too quick for the heartbeats.
    pub process: u64,
    /// It is shutting down. It still sends heartbeats, but must not get back the slots that it hands over.
    pub stopping: bool,
    /// Internal: it would hand back the slots that it gets.
    #[doc(hidden)]
    pub impaired: bool,
}

/// How long no node must have come or gone before slots move.
#[derive(Clone, Copy, Debug)]
pub struct Delays {
    pub primaries_ms: u64,
    pub copies_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Scope {
    Primaries,
    /// Copies, and the primaries with them.
    Copies,
}

/// What rebalancing would move now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Due {
    primaries: bool,
    copies: bool,
}

/// What automatic rebalancing remembers. Nodes are named by their ids.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    /// An operator has cancelled the rebalancing, and has not ordered one since.
    paused: bool,
    /// The primaries that operators have chosen, with one entry for each node.
    pinned: Vec<Move>,
    nodes: BTreeMap<String, Presence>,
    /// The nodes that have got their share of copies.
    spread_over: BTreeSet<String>,
    running: Option<Scope>,
    #[serde(flatten)]
    others: UnknownFields,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Presence {
    process: Option<u64>,
    /// Since when the node has been up, in milliseconds since 1970. None while it is away.
    since_ms: Option<u64>,
    /// How often it has lately gone away after it had been up for long enough to get primaries.
    failures: u32,
}

impl Presence {
    fn wait_ms(&self, delays: Delays) -> u64 {
        delays.primaries_ms << self.failures.saturating_sub(1).min(DOUBLINGS_MAX)
    }

    fn observe(&mut self, is_up: bool, process: Option<u64>, now_ms: u64, delays: Delays) {
        if let Some(since_ms) = self.since_ms.take_if(|_| !is_up || process != self.process) {
            let up_ms = now_ms.saturating_sub(since_ms);
            if up_ms >= delays.primaries_ms << (DOUBLINGS_MAX + 1) {
                self.failures = 1;
            } else if up_ms >= self.wait_ms(delays) {
                self.failures = self.failures.saturating_add(1);
            }
        }
        if is_up && self.since_ms.is_none() {
            (self.process, self.since_ms) = (process, Some(now_ms));
        }
    }
}

/// What the cluster leader tells operators after a step.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// What the rebalancing waits for.
    pub waits: Option<String>,
    pub event: Option<String>,
}

/// The state of automatic rebalancing, as the registry has it.
#[derive(Clone, Debug)]
pub struct Balancer {
    pub history: History,
    /// The revision of `history` in the registry.
    pub revision: u64,
    announced: BTreeMap<String, Announcement>,
    is_on_by_default: bool,
}

impl Balancer {
    pub fn read(found: &BTreeMap<String, Found>, known: &Inventory) -> Result<Balancer, String> {
        let history = value_of(found, BALANCE, "the state of rebalancing")?;
        let mut announced = BTreeMap::new();
        // A node that was rolled back has left its last announcement behind, and cannot withdraw it.
        for (id, _) in known.entries.iter().filter(|(_, entry)| !entry.is_earlier_version()) {
            if let Some(there) = found.get(&format!("{ANNOUNCEMENTS}{id}")) {
                announced.insert(id.clone(), from_json("the announcement of a node", &there.value)?);
            }
        }
        Ok(Balancer {
            history: history.unwrap_or_default(),
            revision: found.get(BALANCE).map_or(NEW, |there| there.revision),
            announced,
            is_on_by_default: found.contains_key(NEW_DEFAULTS),
        })
    }

    /// The nodes whose `cluster_rebalance` has this value.
    fn set_to(&self, value: bool) -> Vec<&String> {
        self.announced.iter().filter(|(_, said)| said.rebalance == Some(value)).map(|(id, _)| id).collect()
    }

    pub fn is_on(&self) -> bool {
        self.set_to(false).is_empty() && (self.is_on_by_default || !self.set_to(true).is_empty())
    }

    /// Describes for operators the settings and orders that keep slots where they are.
    pub fn restrictions(&self, known: &Inventory) -> Vec<String> {
        if self.is_on() {
            let line = |Move { slots, to }: &Move| {
                let (slots, to) = (set::shown_all(slots), known.address(to));
                format!(
                    "slots {slots} were moved to {to} by hand, and stay until `haypile cluster rebalance`"
                )
            };
            return self.history.pinned.iter().map(line).collect();
        }
        let against: Vec<String> = self.set_to(false).into_iter().map(|id| known.address(id)).collect();
        let why = match against.len() {
            0 => {
                "an earlier version created this cluster, and no node has cluster_rebalance set to yes".into()
            }
            count if count == self.announced.len() => "cluster_rebalance is no".into(),
            _ => format!("cluster_rebalance is no at {}", against.join(", ")),
        };
        vec![format!("automatic rebalancing is off: {why}")]
    }

    /// Keeps these slots at the primary that an operator has chosen.
    pub fn pin(&mut self, slots: &TableSlots, to: &str) {
        self.unpin(slots);
        match self.history.pinned.iter_mut().find(|pin| pin.to == to) {
            Some(pin) => pin.slots = set::union(&pin.slots, slots),
            None => self.history.pinned.push(Move { slots: slots.clone(), to: to.to_owned() }),
        }
    }

    pub(crate) fn unpin(&mut self, slots: &TableSlots) {
        self.history.pinned.iter_mut().for_each(|pin| pin.slots = set::without(&pin.slots, slots));
        self.history.pinned.retain(|pin| !pin.slots.is_empty());
    }

    /// Pauses the rebalancing if it is under way or foreseeable. Returns whether it was.
    pub(crate) fn pause(&mut self, map: &Map, known: &Inventory) -> bool {
        let is_pending = || {
            known.wishes.even || self.absent(map, known).is_some() || self.due(map, known) != Due::default()
        };
        let pauses = self.is_on() && !self.history.paused && is_pending();
        self.history.paused |= pauses;
        pauses
    }

    /// Ends a pause, and lets all slots move again. Returns whether that makes a difference.
    pub(crate) fn resume(&mut self) -> bool {
        let was_held = self.history.paused || !self.history.pinned.is_empty();
        self.history.paused = false;
        self.history.pinned.clear();
        was_held && self.is_on()
    }

    /// Notes which nodes have come or gone. Any such change interrupts the rebalancing.
    pub fn observe(&mut self, map: &Map, known: &Inventory, now_ms: u64, delays: Delays) {
        let stays = |id: &String| {
            known.nodes.get(id).is_some_and(|node| node.state != NodeState::Gone && !node.leaves)
        };
        let (is_on, history, all) = (self.is_on(), &mut self.history, map.all());
        for pin in &mut history.pinned {
            pin.slots = set::common(&pin.slots, &all);
            // A table that has got the layout `single` since then moves only as a whole.
            pin.slots.retain(|table, slots| !map.is_single(*table) || *slots == all[table]);
        }
        history.pinned.retain(|pin| stays(&pin.to) && !pin.slots.is_empty());
        if is_on && history.nodes.is_empty() {
            // It has just been turned on. Nodes that have copies have not just joined, so they keep what they have.
            history
                .spread_over
                .extend(known.nodes.keys().filter(|id| !map.copied_by(id).is_empty()).cloned());
        }
        history.spread_over.retain(stays);
        let before = history.nodes.clone();
        history.nodes.retain(|id, _| is_on && stays(id));
        for (id, node) in known.nodes.iter().filter(|(id, _)| is_on && stays(id)) {
            let said = self.announced.get(id);
            let is_up =
                node.state == NodeState::There && !said.is_some_and(|said| said.stopping || said.impaired);
            let presence = history.nodes.entry(id.clone()).or_default();
            presence.observe(is_up, said.map(|said| said.process), now_ms, delays);
        }
        if history.nodes != before {
            history.running = None;
        }
    }

    /// The nodes that have not got their share of copies yet.
    fn joined<'k>(&self, known: &'k Inventory) -> Vec<&'k String> {
        let taking = known.nodes.iter().filter(|(_, node)| node.state == NodeState::There && !node.leaves);
        taking.map(|(id, _)| id).filter(|id| !self.history.spread_over.contains(*id)).collect()
    }

    /// The planner's input for a rebalancing.
    fn inventory(&self, scope: Scope, known: &Inventory) -> Inventory {
        let mut input = known.clone();
        input.wishes.even = true;
        input.wishes.moves.clone_from(&self.history.pinned);
        if scope == Scope::Primaries {
            // The planner gives no copies to nodes without space.
            input.nodes.values_mut().for_each(|node| node.room = 0);
        }
        input
    }

    /// The planner's input for the rebalancing that is under way, if one is.
    pub fn running(&self, known: &Inventory) -> Option<Inventory> {
        self.history.running.map(|scope| self.inventory(scope, known))
    }

    /// Runs the planner, which takes a while.
    pub fn due(&self, map: &Map, known: &Inventory) -> Due {
        let planned = |scope| plan(map, &self.inventory(scope, known));
        Due {
            // Copies still go to a new node, since that may be what a full disk needs.
            primaries: !self.announced.values().any(|said| said.impaired)
                && !planned(Scope::Primaries).primaries.is_empty(),
            copies: !self.joined(known).is_empty() && !planned(Scope::Copies).copies.is_empty(),
        }
    }

    /// Describes a node that the rebalancing must wait for, if there is one.
    fn absent(&self, map: &Map, known: &Inventory) -> Option<String> {
        known.nodes.iter().filter(|(_, node)| !node.leaves).find_map(|(id, node)| {
            let why = match (node.state, self.announced.get(id)) {
                (NodeState::Silent, _) if !map.copied_by(id).is_empty() || !map.joined_by(id).is_empty() => {
                    "is back or replaced"
                }
                (NodeState::There, Some(said)) if said.stopping => "has restarted",
                // Such a node does not say when it shuts down.
                (NodeState::There, None) => "is upgraded",
                _ => return None,
            };
            Some(format!("until {} {why}", known.address(id)))
        })
    }

    /// The earliest time at which slots may begin to move, and the node that delays it by failing often.
    fn start(&self, scope: Scope, map: &Map, delays: Delays) -> (u64, Option<&String>) {
        let least_ms = if scope == Scope::Copies { delays.copies_ms } else { 0 };
        let of_nodes = self.history.nodes.iter().filter_map(|(id, presence)| {
            let wait_ms = presence.wait_ms(delays);
            let is_failing = wait_ms > delays.primaries_ms.max(least_ms);
            Some((presence.since_ms?.saturating_add(wait_ms.max(least_ms)), is_failing.then_some(id)))
        });
        // A node can lose an election without having been counted as silent.
        let of_groups =
            map.groups().map(|(group, _)| (group.since_ms.saturating_add(delays.primaries_ms), None));
        of_nodes.chain(of_groups).max().unwrap_or_default()
    }

    /// Begins, continues or ends the rebalancing. `requested` is the plan without it, which goes first, or
    /// None if nothing may move.
    pub fn step(
        &mut self,
        (map, known): (&Map, &Inventory),
        requested: Option<&Plan>,
        due: Due,
        (now_ms, delays): (u64, Delays),
    ) -> Progress {
        let before = self.history.running.take();
        let waits =
            |what: &str| Progress { waits: Some(format!("automatic rebalancing {what}")), event: None };
        if !self.is_on() {
            return Progress::default();
        }
        if self.history.paused {
            return waits("was cancelled: `haypile cluster rebalance` resumes it");
        }
        if let Some(until) = self.absent(map, known) {
            return waits(&format!("waits {until}"));
        }
        let is_idle = |plan: &Plan| plan.copies.is_empty() && plan.primaries.is_empty();
        if known.wishes.even || !known.wishes.moves.is_empty() || !requested.is_some_and(is_idle) {
            let is_due = due != Due::default() && !known.wishes.even;
            return if is_due { waits("waits for the other moves to end") } else { Progress::default() };
        }
        let joined = self.joined(known);
        if !due.copies && joined.iter().all(|id| known.spaces.contains_key(*id)) {
            // A node without copies had no space for them, and gets them when it has.
            let served = joined.iter().filter(|id| !map.copied_by(id).is_empty());
            self.history.spread_over.extend(served.map(|id| (*id).clone()));
        }
        let scopes = [(Scope::Copies, due.copies), (Scope::Primaries, due.primaries)];
        let mut scopes = scopes.into_iter().filter_map(|(scope, is_due)| is_due.then_some(scope));
        let goes_on = |scope: Scope| before == Some(scope) || before == Some(Scope::Copies);
        let running =
            scopes.clone().find(|scope| goes_on(*scope) || now_ms >= self.start(*scope, map, delays).0);
        self.history.running = running;
        let event = match running {
            Some(scope) if !goes_on(scope) => Some(format!("begins to spread {}", scope.shown())),
            None if before.is_some() => Some("has spread the slots".to_owned()),
            _ => None,
        };
        let next = scopes.next_back().filter(|_| running.is_none());
        let waits = next.map(|scope| {
            let (start_ms, failing) = self.start(scope, map, delays);
            let why = failing.map(|id| format!(", because {} has failed repeatedly", known.address(id)));
            let (what, when, why) = (scope.shown(), time_shown(start_ms), why.unwrap_or_default());
            format!("automatic rebalancing waits until {when}{why}: then it spreads {what}, if no node comes or goes")
        });
        Progress { waits, event: event.map(|what| format!("automatic rebalancing {what}")) }
    }
}

impl Scope {
    fn shown(self) -> &'static str {
        match self {
            Scope::Primaries => "the primaries",
            Scope::Copies => "copies and primaries",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entries::{NODES, TABLE};

    /// A cluster of an earlier version with the nodes a and b, which have both announced `cluster_rebalance yes`.
    /// `layout` is in the entry of b, as JSON.
    fn upgraded(layout: &str) -> (Balancer, Inventory) {
        let entry = |layout: &str| format!(r#"{{"address":"h:1","start":"boot","layout":{layout}}}"#);
        let table = r#"{"slots":4,"slot_hash":"crc32","copies":1,"consistency":"async"}"#;
        let said = r#"{"rebalance":true}"#;
        let all = [
            (TABLE.to_owned(), table.to_owned()),
            (format!("{NODES}a"), entry(r#""spread""#)),
            (format!("{NODES}b"), entry(layout)),
            (format!("{ANNOUNCEMENTS}a"), said.to_owned()),
            (format!("{ANNOUNCEMENTS}b"), said.to_owned()),
        ];
        let found: BTreeMap<String, Found> =
            all.map(|(key, text)| (key, Found { value: text.into_bytes(), revision: 1 })).into();
        let known = Inventory::read(&found).expect("it is a cluster");
        (Balancer::read(&found, &known).expect("it is a cluster"), known)
    }

    #[test]
    fn when_it_is_turned_on_only_nodes_without_copies_count_as_joined() {
        let (mut balancer, known) = upgraded(r#""spread""#);
        let delays = Delays { primaries_ms: 10, copies_ms: 100 };
        let map = |nodes: &[&str]| {
            Map::first(
                4,
                1,
                &nodes.iter().map(|id| ((*id).to_owned(), "boot".to_owned())).collect::<Vec<_>>(),
                0,
            )
        };
        balancer.observe(&map(&["a"]), &known, 0, delays);
        assert_eq!(balancer.joined(&known), ["b"]);
        balancer.observe(&map(&["a", "b"]), &known, 1, delays);
        assert_eq!(balancer.joined(&known), ["b"], "its first copies may not be its whole share");
    }

    #[test]
    fn the_announcement_of_a_node_that_was_rolled_back_does_not_count() {
        let (balancer, _) = upgraded("null");
        assert_eq!(balancer.set_to(true), ["a"]);
    }

    #[test]
    fn the_wait_doubles_for_a_node_that_keeps_failing_until_it_has_been_up_for_long() {
        let delays = Delays { primaries_ms: 10, copies_ms: 100 };
        let (mut presence, mut now_ms) = (Presence::default(), 0);
        presence.observe(true, Some(0), now_ms, delays);
        let mut restart_after = |up_ms: u64| {
            now_ms += up_ms;
            presence.observe(true, Some(now_ms), now_ms, delays);
            assert_eq!(presence.since_ms, Some(now_ms));
            presence.wait_ms(delays)
        };
        let waits = [10, 10, 19, 20, 40, 80, 160, 320, 639, 640].map(&mut restart_after);
        assert_eq!(waits, [10, 20, 20, 40, 80, 160, 320, 320, 320, 10]);
    }

    #[test]
    fn times_in_the_far_future_do_not_overflow() {
        let map = Map::first(4, 1, &[("a".to_owned(), "boot".to_owned())], u64::MAX);
        let presence = Presence { process: None, since_ms: Some(u64::MAX), failures: 0 };
        let history = History { nodes: [("a".to_owned(), presence)].into(), ..History::default() };
        let balancer =
            Balancer { history, revision: NEW, announced: BTreeMap::new(), is_on_by_default: true };
        let delays = Delays { primaries_ms: 1, copies_ms: 1 };
        assert_eq!(balancer.start(Scope::Primaries, &map, delays).0, u64::MAX);
    }
}
