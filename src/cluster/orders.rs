//! Operators' orders: drain or replace a node, move slots, rebalance.
//!
//! An order is checked against the planner and then stored in the registry as a placement request
//! (`PlacementRequests`). The nodes do the rest. The same write tells automatic rebalancing what it must not
//! undo.

use crate::balance::{BALANCE, Balancer};
use crate::change::EventLog;
use crate::entries::{EVENTS, PLACEMENT_REQUESTS, map_of, to_json};
use crate::inventory::Inventory;
use crate::layout;
use crate::map::{Map, nodes_for};
use crate::placement::NodeState;
use crate::plan::{Plan, Step, plan};
use crate::registry::{Found, Registry};
use crate::requests::PlacementRequests;
use crate::voters::{awaited_upgrades, slots_needing, votes};
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::slot::{Slot, TableId};
use haypile_base::util::progress::size;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub use crate::change::{Event, events};

/// How often an order is tried when it conflicts with another write to the registry.
const TRIES: usize = 5;

/// An operator's order. Nodes are named by id, or by address as `haypile cluster status` shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "order", rename_all = "lowercase")]
pub enum Order {
    /// Moves all copies off a node that is alive, or off several, separated by commas.
    Drain { node: String },
    /// Cancels `Drain`.
    Keep { node: String },
    /// Gives up a silent node at once.
    Replace { node: String },
    /// Spreads the copies evenly, and then the primaries, also those that `Move` has placed.
    Rebalance,
    /// Cancels `Rebalance` and every `Move`, and pauses automatic rebalancing until the next `Rebalance`.
    Cancel,
    /// Makes a node the primary of slots, which are written like `0-9,12`.
    Move { table: u32, slots: String, to: String },
}

/// What an order does.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Proposal {
    /// The steps, described for the operator.
    pub lines: Vec<String>,
    /// How many copies of slots must be made.
    pub copies: usize,
    /// How many bytes must be copied.
    pub bytes: u64,
}

/// What `Order::Drain` does with a silent node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfSilent {
    Refuse,
    /// As `Order::Replace`, and the node gets no slots if it comes back.
    Replace,
}

/// Computes what an order would do, without changing anything.
///
/// # Errors
/// Why the order cannot be carried out.
pub async fn propose(registry: &dyn Registry, order: &Order) -> Result<Proposal, String> {
    propose_with(registry, order, IfSilent::Refuse).await
}

pub(crate) async fn propose_with(
    registry: &dyn Registry,
    order: &Order,
    if_silent: IfSilent,
) -> Result<Proposal, String> {
    let found = registry.read().await.map_err(|error| error.to_string())?;
    let cluster = Cluster::read(&found)?;
    let (requests, _, mut proposal) = cluster.consider(order, if_silent)?;
    for id in requests.drained.difference(&cluster.inventory.wishes.drained) {
        proposal.lines.extend(cluster.why_vote_stays(registry, &found, id)?);
    }
    Ok(proposal)
}

/// Writes the order to the registry. `by` names the operator in the event.
///
/// # Errors
/// Why the order cannot be carried out, or that every attempt conflicted with another write.
pub async fn give(registry: &dyn Registry, order: &Order, by: &str) -> Result<Proposal, String> {
    give_with(registry, order, IfSilent::Refuse, by).await
}

pub(crate) async fn give_with(
    registry: &dyn Registry,
    order: &Order,
    if_silent: IfSilent,
    by: &str,
) -> Result<Proposal, String> {
    for _ in 0..TRIES {
        let found = registry.read().await.map_err(|error| error.to_string())?;
        let cluster = Cluster::read(&found)?;
        let (requests, balancer, proposal) = cluster.consider(order, if_silent)?;
        if requests == cluster.inventory.wishes && balancer.history == cluster.balancer.history {
            return Ok(proposal);
        }
        let noted = EventLog::read(&found);
        let (text, history) = (to_json(&requests), to_json(&balancer.history));
        let events = noted.with(&[Event::new(by, cluster.describe(order))]);
        let unchanged = [
            (PLACEMENT_REQUESTS, cluster.inventory.revision),
            (BALANCE, balancer.revision),
            (EVENTS, noted.revision()),
        ];
        let entries = [(PLACEMENT_REQUESTS, &*text), (BALANCE, &*history), (EVENTS, &*events)];
        if registry.swap(&unchanged, &entries, None).await.map_err(|error| error.to_string())? {
            return Ok(proposal);
        }
    }
    Err("others change the cluster all the time: nothing is ordered, try again".into())
}

/// Keeps automatic rebalancing from moving slots that an operator has handed to the node `to` directly.
///
/// # Errors
/// The registry does not answer, or every attempt conflicted with another write.
pub async fn pin(registry: &dyn Registry, slots: &TableSlots, to: &str) -> Result<(), String> {
    for _ in 0..TRIES {
        let found = registry.read().await.map_err(|error| error.to_string())?;
        let mut balancer = Cluster::read(&found)?.balancer;
        balancer.pin(slots, to);
        let (unchanged, history) = ([(BALANCE, balancer.revision)], to_json(&balancer.history));
        if registry
            .swap(&unchanged, &[(BALANCE, &*history)], None)
            .await
            .map_err(|error| error.to_string())?
        {
            return Ok(());
        }
    }
    Err("others change the cluster all the time".into())
}

/// Requests that each node becomes the primary of an equal share of a table. Unlike slots that an operator has
/// moved, these are left to automatic rebalancing afterwards.
pub(crate) async fn spread(registry: &dyn Registry, table: TableId) -> Result<(), String> {
    let request = |Cluster { map, inventory, balancer }: &mut Cluster| {
        let takes = inventory.nodes.iter().filter(|(_, node)| node.state == NodeState::There && !node.leaves);
        let nodes: Vec<&String> = takes.map(|(id, _)| id).collect();
        let from = |at: usize| (usize::from(map.slots_in(table)) * at / nodes.len()) as u16;
        for (at, to) in nodes.iter().enumerate() {
            let slots = set::of((from(at)..from(at + 1)).map(|slot| (table, Slot(slot))));
            balancer.unpin(&slots);
            inventory.wishes.move_to(slots, (*to).clone());
        }
        true
    };
    change_requests(registry, request).await
}

/// Cancels the open moves of a table that is about to get the layout `single`. Otherwise each of them would
/// move the whole table in turn.
pub(crate) async fn withdraw_moves(registry: &dyn Registry, table: TableId) -> Result<(), String> {
    let withdraw = |cluster: &mut Cluster| {
        let withdrawn = cluster.inventory.wishes.withdraw(table);
        cluster.balancer.unpin(&withdrawn);
        !withdrawn.is_empty()
    };
    change_requests(registry, withdraw).await
}

/// Writes the placement requests and the state of rebalancing as `change` leaves them, unless it returns false.
async fn change_requests(
    registry: &dyn Registry,
    change: impl Fn(&mut Cluster) -> bool,
) -> Result<(), String> {
    for _ in 0..TRIES {
        let mut cluster = Cluster::read(&registry.read().await.map_err(|error| error.to_string())?)?;
        if !change(&mut cluster) {
            return Ok(());
        }
        let Cluster { inventory, balancer, .. } = cluster;
        let (text, history) = (to_json(&inventory.wishes), to_json(&balancer.history));
        let unchanged = [(PLACEMENT_REQUESTS, inventory.revision), (BALANCE, balancer.revision)];
        let entries = [(PLACEMENT_REQUESTS, &*text), (BALANCE, &*history)];
        if registry.swap(&unchanged, &entries, None).await.map_err(|error| error.to_string())? {
            return Ok(());
        }
    }
    Err("others change the cluster all the time".into())
}

#[derive(PartialEq, Eq)]
pub(crate) enum Draining {
    NotOrdered,
    UnderWay,
    /// It has fallen silent since the order.
    Silent,
    /// Why it cannot end.
    Blocked(String),
    /// The node can be stopped.
    Done,
}

/// The ids of these nodes. Unlike the addresses, they stay known when the cluster forgets a drained node.
pub(crate) async fn ids(registry: &dyn Registry, nodes: &[String]) -> Result<Vec<String>, String> {
    let cluster = Cluster::read(&registry.read().await.map_err(|error| error.to_string())?)?;
    nodes.iter().map(|node| cluster.find(node, NodeState::There)).collect()
}

/// How far each of these nodes is.
pub(crate) async fn draining(registry: &dyn Registry, ids: &[String]) -> Result<Vec<Draining>, String> {
    let found = registry.read().await.map_err(|error| error.to_string())?;
    let cluster = Cluster::read(&found)?;
    let state = |id: &String| {
        if let Some(why) = cluster.why_vote_stays(registry, &found, id)? {
            return Ok(Draining::Blocked(why));
        }
        if cluster.has_lost_slots_of(id) {
            let address = cluster.inventory.address(id);
            return Ok(Draining::Blocked(format!(
                "slots of {address} have lost most copies: start their nodes, or run `haypile cluster elect`"
            )));
        }
        let is_needed = slots_needing(&cluster.map, id) > 0 || votes(&found, &registry.nodes(), id)?;
        let is_silent = cluster.inventory.nodes.get(id).is_some_and(|node| node.state == NodeState::Silent);
        Ok(match (cluster.inventory.wishes.drained.contains(id), is_needed) {
            (false, _) => Draining::NotOrdered,
            (true, true) if is_silent => Draining::Silent,
            (true, true) => Draining::UnderWay,
            (true, false) => Draining::Done,
        })
    };
    ids.iter().map(state).collect()
}

/// A cluster, as the registry has it.
struct Cluster {
    map: Map,
    inventory: Inventory,
    balancer: Balancer,
}

impl Cluster {
    fn read(found: &BTreeMap<String, Found>) -> Result<Cluster, String> {
        let (map, inventory) = (map_of(found)?, Inventory::read(found)?);
        Ok(Cluster { map, balancer: Balancer::read(found, &inventory)?, inventory })
    }

    /// Whether slots of this node have no primary and cannot elect one, so that nobody can copy them.
    fn has_lost_slots_of(&self, id: &String) -> bool {
        let is_gone =
            |id: &String| self.inventory.nodes.get(id).is_none_or(|node| node.state == NodeState::Gone);
        self.map.groups().any(|(group, _)| {
            group.voters().any(|voter| voter == id)
                && is_gone(&group.primary)
                && !group.has_majority(|voter| !is_gone(voter))
        })
    }

    fn why_vote_stays(
        &self,
        registry: &dyn Registry,
        found: &BTreeMap<String, Found>,
        id: &str,
    ) -> Result<Option<String>, String> {
        let (votes, address) = (votes(found, &registry.nodes(), id)?, self.inventory.address(id));
        Ok(awaited_upgrades(found)?
            .filter(|_| votes)
            .map(|why| format!("{address} must keep running, because {why}")))
    }

    /// The placement requests and the state of automatic rebalancing after this order, and what they would
    /// lead to.
    fn consider(
        &self,
        order: &Order,
        if_silent: IfSilent,
    ) -> Result<(PlacementRequests, Balancer, Proposal), String> {
        let (mut requests, mut balancer) = (self.inventory.wishes.clone(), self.balancer.clone());
        let mut remark = None;
        match order {
            Order::Drain { node } => self.drain(node, if_silent, &mut requests)?,
            Order::Keep { node } => {
                for node in node.split(',') {
                    let id = self.find(node, NodeState::There)?;
                    if !requests.drained.remove(&id) {
                        return Err(format!("{} is not being emptied", self.inventory.address(&id)));
                    }
                }
            }
            Order::Replace { node } => {
                let id = self.find(node, NodeState::Silent)?;
                let address = self.inventory.address(&id);
                if self.inventory.nodes[&id].state == NodeState::There {
                    return Err(format!("{address} is there: `haypile cluster drain` empties it"));
                }
                if !requests.given_up.insert(id) {
                    return Err(format!("{address} counts as gone already"));
                }
            }
            Order::Rebalance => {
                requests.even = true;
                remark = balancer.resume().then_some("from now on, automatic rebalancing may move any slot");
            }
            Order::Cancel => {
                requests.moves.iter().for_each(|one| balancer.unpin(&one.slots));
                let pauses = balancer.pause(&self.map, &self.inventory);
                remark = pauses.then_some("automatic rebalancing pauses until `haypile cluster rebalance`");
                if !pauses && !requests.even && requests.moves.is_empty() {
                    return Err("nothing is being moved or spread".into());
                }
                requests.even = false;
                requests.moves.clear();
            }
            Order::Move { table, slots, to } => {
                let (slots, to) = self.read_move(*table, slots, to)?;
                balancer.pin(&slots, &to);
                requests.move_to(slots, to);
            }
        }
        let mut proposal = self.proposal(order, &requests)?;
        // A cluster that is already balanced needs no request.
        let is_done = *order == Order::Rebalance && proposal.lines.is_empty();
        // The planner leaves a silent node out, so the slots may only seem to be spread.
        let silent = self.inventory.nodes.iter().find(|(_, node)| node.state == NodeState::Silent);
        if let Some((id, _)) = silent.filter(|_| is_done) {
            return Err(format!("nothing can be spread while {} is silent", self.inventory.address(id)));
        }
        let requests = if is_done { self.inventory.wishes.clone() } else { requests };
        proposal.lines.extend(remark.map(str::to_owned));
        Ok((requests, balancer, proposal))
    }

    fn drain(
        &self,
        nodes: &str,
        if_silent: IfSilent,
        requests: &mut PlacementRequests,
    ) -> Result<(), String> {
        for node in nodes.split(',') {
            let id = self.find(node, NodeState::There)?;
            let address = self.inventory.address(&id);
            let is_silent = self.inventory.nodes[&id].state != NodeState::There;
            if is_silent && if_silent == IfSilent::Refuse {
                return Err(format!(
                    "{address} is silent: `haypile cluster replace` has others copy what it had"
                ));
            }
            if self.inventory.wishes.drained.contains(&id) {
                return Err(format!(
                    "{address} is to be empty already: `haypile cluster status` says how far it is"
                ));
            }
            requests.given_up.extend(is_silent.then(|| id.clone()));
            requests.drained.insert(id);
        }
        Ok(())
    }

    /// Finds the id of a node. After the loss of a data directory several ids have the same address, and the
    /// one in this state is preferred.
    fn find(&self, name: &str, state: NodeState) -> Result<String, String> {
        let is_meant = |id: &&String| *id == name || self.inventory.entries[*id].address == name;
        let named: Vec<&String> = self.inventory.entries.keys().filter(is_meant).collect();
        let best = named.iter().find(|id| self.inventory.nodes[**id].state == state).or(named.first());
        let unknown = || format!("there is no node {name}: `haypile cluster status` names them");
        best.map(|id| (*id).clone()).ok_or_else(unknown)
    }

    fn read_move(&self, table: u32, slots: &str, to: &str) -> Result<(TableSlots, String), String> {
        let table = TableId(table);
        if !self.map.all().contains_key(&table) {
            return Err(format!("there is no table {}", table.0));
        }
        let count = self.map.slots_in(table);
        let no_slots =
            |_| format!("{slots:?} names no slots: they are written like 0-9,12, up to {}", count - 1);
        let slots = set::parse(slots.as_bytes(), count).map_err(no_slots)?;
        layout::may_move(&self.map, table, &slots)?;
        let to = self.find(to, NodeState::There)?;
        let (node, address) = (&self.inventory.nodes[&to], self.inventory.address(&to));
        if node.state != NodeState::There || node.leaves {
            let why = if node.leaves { "is to be empty" } else { "is silent" };
            return Err(format!("{address} {why}"));
        }
        let is_there = |slot: &Slot| self.map.group(table, *slot).primary == to;
        let slots = TableSlots::from([(table, slots)]);
        // If an earlier request moves these slots elsewhere, this order cancels it.
        let is_wanted = self.inventory.wishes.moves.iter().any(|one| set::meet(&one.slots, &slots));
        if !is_wanted && slots[&table].iter().all(is_there) {
            return Err(format!("{address} is the primary of these slots already"));
        }
        Ok((slots, to))
    }

    /// What the nodes would do for these requests.
    fn proposal(&self, order: &Order, requests: &PlacementRequests) -> Result<Proposal, String> {
        let mut known = self.inventory.with(requests.clone());
        let is_cancelled = matches!(order, Order::Keep { .. } | Order::Cancel);
        if matches!(order, Order::Drain { .. }) {
            self.are_enough(&known)?;
        }
        let plan = plan(&self.map, &known);
        if matches!(order, Order::Drain { .. }) && !plan.lacking.is_empty() {
            let slots = set::shown_all(&plan.lacking);
            return Err(format!(
                "the other nodes have no space for slots {slots}: add a node, or disk space"
            ));
        }
        if matches!(order, Order::Move { .. }) && !plan.kept_out.is_empty() {
            let slots = set::shown_all(&plan.kept_out);
            return Err(format!("there is no space for slots {slots} at the node that is to have them"));
        }
        let (copies, bytes) = plan.size();
        let mut lines = self.lines(&plan);
        if is_cancelled {
            lines.insert(0, "copies under way for this are given up, and what has moved stays".into());
        }
        if copies > 0 {
            let slots = if copies == 1 { "slot is" } else { "slots are" };
            lines.push(format!("{copies} {slots} copied, {}{}", size(bytes as f64), self.time(&plan)));
        }
        if !plan.lacking.is_empty() {
            let slots = set::shown_all(&plan.lacking);
            lines.push(format!("slots {slots} lack a copy until a node with space for them joins"));
        }
        known.nodes.retain(|id, _| !self.map.copied_by(id).is_empty());
        let silent = known.nodes.values().filter(|node| node.state != NodeState::There).count();
        if !is_cancelled && too_many_silent(silent, known.nodes.len()) {
            lines.push(format!("This waits: {silent} of {} nodes are silent", known.nodes.len()));
        }
        Ok(Proposal { lines, copies, bytes })
    }

    /// Checks that enough nodes remain for all copies once the drained ones are gone.
    fn are_enough(&self, known: &Inventory) -> Result<(), String> {
        // A node that has just lost its directory has two ids, until the old one is found to be silent.
        let addresses = |leaves: bool| {
            let nodes = known
                .nodes
                .iter()
                .filter(|(_, node)| node.state == NodeState::There && node.leaves == leaves);
            nodes.map(|(id, _)| known.address(id)).collect::<BTreeSet<_>>()
        };
        let left = addresses(false).difference(&addresses(true)).count();
        let copies = self.map.all().into_keys().map(|table| self.map.copies(table, known.copies));
        let copies = copies.max().unwrap_or(known.copies);
        match nodes_for(copies) {
            needed if left < needed => {
                let copies =
                    if copies == 1 { "1 copy needs".into() } else { format!("{copies} copies need") };
                Err(format!("{left} nodes would be left, and {copies} {needed}: add another node first"))
            }
            _ => Ok(()),
        }
    }

    fn lines(&self, plan: &Plan) -> Vec<String> {
        let copy = |step: &Step| {
            let (slots, to) = (set::shown_all(&step.slots), self.inventory.address(&step.to));
            let from = match &*step.from {
                "" => String::new(),
                from => format!(" in place of {}", self.inventory.address(from)),
            };
            format!("{to} gets a copy of slots {slots}{from}: {}", size(step.bytes as f64))
        };
        let primary = |step: &Step| {
            let (from, to) = (self.inventory.address(&step.from), self.inventory.address(&step.to));
            format!("{to} becomes the primary of slots {} after {from}", set::shown_all(&step.slots))
        };
        plan.copies.iter().map(copy).chain(plan.primaries.iter().map(primary)).collect()
    }

    /// Estimates how long the copies take. All nodes copy in parallel.
    fn time(&self, plan: &Plan) -> String {
        let rate = self.inventory.spaces.values().map(|space| space.rate).filter(|rate| *rate > 0).min();
        let Some(rate) = rate else {
            return "; how long that takes is known when a node has copied something".into();
        };
        let mut to_node: BTreeMap<&str, u64> = BTreeMap::new();
        plan.copies.iter().for_each(|step| *to_node.entry(&step.to).or_default() += step.bytes);
        let longest = to_node.into_values().max().unwrap_or(0);
        let takes = humantime::format_duration(Duration::from_secs(longest.div_ceil(rate)));
        format!(", in about {takes} at {} a second", size(rate as f64))
    }

    /// Describes an order for the event log.
    fn describe(&self, order: &Order) -> String {
        let one = |name: &str| {
            self.find(name, NodeState::There).map_or(name.to_owned(), |id| self.inventory.address(&id))
        };
        let named = |names: &str| names.split(',').map(one).collect::<Vec<_>>().join(", ");
        match order {
            Order::Drain { node } => format!("wants {} to be empty", named(node)),
            Order::Keep { node } => format!("wants {} to keep its copies", named(node)),
            Order::Replace { node } => format!("gives up {}, which is silent", named(node)),
            Order::Rebalance => "wants copies and primaries to be spread evenly".into(),
            Order::Cancel => "has cancelled all moves".into(),
            Order::Move { table: 0, slots, to } => format!("wants slots {slots} at {}", named(to)),
            Order::Move { table, slots, to } => format!("wants slots {table}:{slots} at {}", named(to)),
        }
    }
}

/// If more nodes than this are silent, the network may be down or the observers may be the ones cut off, so
/// nothing is copied.
const SILENT_MAX_PERCENT: usize = 40;

/// Whether so many nodes are silent that nothing but elections may happen.
pub fn too_many_silent(silent: usize, all: usize) -> bool {
    silent * 100 > all * SILENT_MAX_PERCENT
}
