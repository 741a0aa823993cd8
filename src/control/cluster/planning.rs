//! Runs the planner on the cluster leader, to replace the copies of lost nodes, to carry out placement
//! requests, and to rebalance.
//!
//! The registry records since when each node is silent, so a new leader continues the count.

use super::{All, Cluster, balancing};
use haypile_base::clock::{boot_ms, now_ms};
use haypile_base::config::Layout;
use haypile_base::slot::set;
use haypile_base::util::progress::size;
use haypile_cluster::balance::ANNOUNCEMENTS;
use haypile_cluster::change::{Event, EventLog};
use haypile_cluster::damage::FINDINGS;
use haypile_cluster::entries::{
    CLIENT_PORTS, EVENTS, Entry, NODES, PLACEMENT_REQUESTS, REPORTS, SILENT, SPACES, silent, time_shown,
    to_json,
};
use haypile_cluster::inventory::Inventory;
use haypile_cluster::map::Map;
use haypile_cluster::member::{Disk, Heartbeat};
use haypile_cluster::orders::too_many_silent;
use haypile_cluster::placement::{Node, NodeState};
use haypile_cluster::plan::{Plan, Step, plan};
use haypile_cluster::registry::NEW;
use haypile_cluster::requests::PlacementRequests;
use haypile_cluster::voters::{self, describe_drained, slots_needing};
use std::collections::BTreeMap;
use std::rc::Rc;

/// The silent nodes, with the time since when in milliseconds since 1970.
type Since = BTreeMap<String, u64>;

/// Plans once, and writes a new map if needed. Returns lines for operators.
pub async fn replan(cluster: &Rc<Cluster>, found: &All, map: &Map) -> Result<Vec<String>, String> {
    if !cluster.member.borrow().is_settled(boot_ms()) {
        return Ok(Vec::new());
    }
    let mut known = Inventory::read(found)?;
    let since = note_silent(cluster, found, &known.entries).await?;
    apply_heartbeats(cluster, &mut known, &since);
    let state = |id: &String| known.nodes[id].state;
    let has_slots = |id: &String| !map.copied_by(id).is_empty() || !map.joined_by(id).is_empty();
    for id in since.keys().filter(|id| state(id) == NodeState::Gone && !has_slots(id)) {
        // Forget the node. It can join again later.
        for key in [NODES, REPORTS, SPACES, ANNOUNCEMENTS, CLIENT_PORTS, FINDINGS] {
            cluster.registry.remove(&format!("{key}{id}")).await.map_err(|error| error.to_string())?;
        }
    }
    let missing: Vec<&String> = since.keys().filter(|id| has_slots(id)).collect();
    let mut lines: Vec<String> = missing
        .iter()
        .map(|id| describe_silent(cluster, &known.entries[*id].address, state(id), since[*id]))
        .collect();
    let outsiders = cluster.outsiders.borrow().clone();
    let too_old = known.entries.iter().filter(|(id, _)| outsiders.contains(*id));
    lines.extend(too_old.map(|(_, entry)| describe_outsider(entry)));
    // However many nodes are silent: Raft makes this change only with a quorum.
    if let Some(change) = voters::change(found, (map, &known), &since, now_ms())?
        && let Err(why) = cluster.registry.change_voters(change).await
    {
        lines.push(format!("the registry's voters do not change yet: {why}"));
    }
    let all = missing.len() + known.nodes.values().filter(|node| node.state == NodeState::There).count();
    if too_many_silent(missing.len(), all) {
        lines.push(format!(
            "{} of {all} nodes are silent: too many to replace them by themselves, or to move anything",
            missing.len()
        ));
        balancing::step(cluster, found, (map, &known), None, &mut lines).await?;
        return Ok(lines);
    }
    let requested = planned(map, known.clone()).await?;
    let votes = |id: &str| voters::votes(found, &cluster.registry.nodes(), id) != Ok(false);
    lines.extend(progress(map, &known, &requested, votes));
    // A failure of the rebalancing must not keep lost copies from being replaced.
    let stepped = balancing::step(cluster, found, (map, &known), Some(&requested), &mut lines).await;
    match &stepped {
        Ok(Some(input)) => {
            let plan = planned(map, input.clone()).await?;
            lines.extend(remaining(&plan).map(|rest| format!("automatic rebalancing is under way: {rest}")));
            apply(cluster, map, &plan).await?;
        }
        _ => apply(cluster, map, &requested).await?,
    }
    note_done(cluster, found, map, &known, &requested).await?;
    stepped.map(|_| lines)
}

async fn planned(map: &Map, known: Inventory) -> Result<Plan, String> {
    // Planning many slots takes a while, and this thread must keep sending heartbeats.
    let map = map.clone();
    tokio::task::spawn_blocking(move || plan(&map, &known)).await.map_err(|error| error.to_string())
}

/// Writes the changes of a plan into the map.
async fn apply(cluster: &Cluster, map: &Map, plan: &Plan) -> Result<(), String> {
    if plan.changed.is_empty() {
        return Ok(());
    }
    let slots = set::shown_all(&set::of(plan.changed.keys().copied()));
    tracing::info!(slots, "other nodes are to have slots");
    cluster.change_map(map, &plan.changed).await
}

/// Removes the placement requests that are fulfilled or have become impossible.
async fn note_done(
    cluster: &Cluster,
    found: &All,
    map: &Map,
    known: &Inventory,
    plan: &Plan,
) -> Result<(), String> {
    if known.wishes == PlacementRequests::default() {
        return Ok(());
    }
    // The cluster is not known to be balanced while a new node has not reported its space, or a silent one
    // may come back for its share.
    let replaces = cluster.cores.config().cluster_replace_seconds > 0;
    let has_said = |(id, node): (&String, &Node)| match node.state {
        NodeState::There => known.spaces.contains_key(id),
        NodeState::Silent => !replaces,
        NodeState::Gone => true,
    };
    let is_even = plan.copies.is_empty()
        && plan.primaries.is_empty()
        && plan.changed.is_empty()
        && known.nodes.iter().all(has_said);
    let (left, done) = known.wishes.left(map, &known.nodes, is_even, |node| known.address(node));
    if left == known.wishes {
        return Ok(());
    }
    let noted = EventLog::read(found);
    let events: Vec<Event> = done.into_iter().filter_map(|what| cluster.event(what)).collect();
    let (left, events) = (to_json(&left), noted.with(&events));
    let unchanged = [(PLACEMENT_REQUESTS, known.revision), (EVENTS, noted.revision())];
    // If an operator has changed the requests meanwhile, that change wins.
    let written =
        cluster.registry.swap(&unchanged, &[(PLACEMENT_REQUESTS, &*left), (EVENTS, &*events)], None).await;
    written.map(drop).map_err(|error| error.to_string())
}

/// Describes the progress of the placement requests, and what they are waiting for.
fn progress(map: &Map, known: &Inventory, plan: &Plan, votes: impl Fn(&str) -> bool) -> Vec<String> {
    let mut lines = Vec::new();
    if !plan.lacking.is_empty() {
        let slots = set::shown_all(&plan.lacking);
        lines.push(format!("slots {slots} lack a copy, and no other node has space for it: add a node"));
    }
    if !plan.kept_out.is_empty() {
        let slots = set::shown_all(&plan.kept_out);
        lines.push(format!("slots {slots} wait for space at the node that is to have them"));
    }
    for id in known.drained_at_their_addresses() {
        lines.push(describe_drained(&known.address(id), slots_needing(map, id), votes(id)));
    }
    for table in map.tables().filter(|table| map.layout(*table) == Layout::Single && !map.is_single(*table)) {
        let count = |steps: &[Step]| steps.iter().filter_map(|step| step.slots.get(&table)).flatten().count();
        let (table, copies, primaries) = (table.0, count(&plan.copies), count(&plan.primaries));
        lines.push(format!(
            "table {table} is becoming single: {copies} slots are still to be copied, and {primaries} to get \
             another primary"
        ));
    }
    for (table, slots) in map.tables().map(|table| (table, map.slots_to_resize(table))).filter(|of| of.1 > 0)
    {
        let copies = map.copies(table, known.copies);
        lines.push(format!("{slots} slots of table {} are yet to have {copies} copies", table.0));
    }
    if known.wishes.even || !known.wishes.moves.is_empty() {
        let what = if known.wishes.even { "slots are being spread evenly" } else { "slots are being moved" };
        lines.extend(remaining(plan).map(|rest| format!("{what}: {rest}")));
    }
    lines
}

/// Describes how many slots a plan still moves, if it moves any.
fn remaining(plan: &Plan) -> Option<String> {
    let (copies, bytes) = plan.size();
    let primaries: usize = plan.primaries.iter().map(|step| set::count(&step.slots)).sum();
    let bytes = size(bytes as f64);
    (copies + primaries > 0)
        .then(|| format!("{copies} are still to be copied ({bytes}), and {primaries} to get another primary"))
}

/// Records in the registry which nodes no other node hears.
async fn note_silent(
    cluster: &Cluster,
    found: &All,
    entries: &BTreeMap<String, Entry>,
) -> Result<Since, String> {
    let there = found.get(SILENT);
    let known: Since = silent(found)?;
    let own = cluster.heartbeat();
    let since: Since = {
        let member = cluster.member.borrow();
        let heartbeats: Vec<&Heartbeat> = member.heartbeats(boot_ms()).chain([&own]).collect();
        let is_silent = |id: &&String| heartbeats.iter().all(|heartbeat| heartbeat.silent.contains(id));
        let silent = entries.keys().filter(is_silent);
        silent.map(|id| (id.clone(), known.get(id).copied().unwrap_or_else(now_ms))).collect()
    };
    if since != known {
        let revision = there.map_or(NEW, |there| there.revision);
        let text = to_json(&since);
        let written = cluster.registry.swap(&[(SILENT, revision)], &[(SILENT, &*text)], None).await;
        written.map_err(|error| error.to_string())?;
    }
    Ok(since)
}

/// Updates the inventory with the nodes' heartbeats, which are more recent than the registry.
fn apply_heartbeats(cluster: &Cluster, known: &mut Inventory, since: &Since) {
    let (own, member) = (cluster.heartbeat(), cluster.member.borrow());
    let heartbeats: BTreeMap<&str, &Heartbeat> =
        member.heartbeats(boot_ms()).chain([&own]).map(|heartbeat| (&*heartbeat.from, heartbeat)).collect();
    let wait_ms = 1_000 * u64::from(cluster.cores.config().cluster_replace_seconds);
    let is_over = |since_ms: &u64| wait_ms > 0 && now_ms() >= since_ms + wait_ms;
    // A new node at the same address means that the old one has lost its data directory.
    let entries = &known.entries;
    let has_successor = |id: &String| {
        let is_there = |(other, entry): (&String, &Entry)| {
            other != id && entry.address == entries[id].address && heartbeats.contains_key(&**other)
        };
        wait_ms > 0 && entries.iter().any(is_there)
    };
    for (id, node) in &mut known.nodes {
        node.state = match heartbeats.get(&**id) {
            Some(heartbeat) => {
                node.machine.clone_from(&heartbeat.start);
                // A node that has just started has not measured its disk yet.
                let is_known = heartbeat.disk != Disk::default();
                node.room =
                    if is_known { heartbeat.disk.room } else { known.spaces.get(id).map_or(0, |of| of.room) };
                NodeState::There
            }
            None => {
                let is_given_up = known.wishes.given_up.contains(id);
                let is_gone = |since| is_given_up || is_over(since) || has_successor(id);
                if since.get(id).is_some_and(is_gone) { NodeState::Gone } else { NodeState::Silent }
            }
        };
    }
}

fn describe_outsider(entry: &Entry) -> String {
    let knows = if entry.tables == 0 { "only one table" } else { "neither --layout nor --slots" };
    format!("{} has an earlier version, which knows {knows}: it takes no part", entry.address)
}

fn describe_silent(cluster: &Cluster, address: &str, state: NodeState, since_ms: u64) -> String {
    let wait_ms = 1_000 * u64::from(cluster.cores.config().cluster_replace_seconds);
    let then = match (state, wait_ms) {
        (NodeState::Gone, _) => "its slots are copied to nodes that lack them, if any".to_owned(),
        (_, 0) => "its slots are not copied elsewhere, since cluster_replace_seconds is 0".to_owned(),
        _ => format!(
            "from {} on, its slots are copied to nodes that lack them, if any",
            time_shown(since_ms + wait_ms)
        ),
    };
    format!("{address} has been silent since {}: {then}", time_shown(since_ms))
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_base::slot::{Slot, TableId};
    use haypile_cluster::map::ReplicaGroup;

    #[test]
    fn a_drained_node_cannot_be_stopped_while_it_has_a_copy_without_being_a_member() {
        let entry = |address: &str| {
            let entry = serde_json::json!({"address": address, "start": "boot"});
            (address.to_owned(), serde_json::from_value(entry).expect("it is an entry"))
        };
        let known = Inventory {
            copies: 1,
            entries: [entry("a:1"), entry("b:1")].into(),
            nodes: BTreeMap::new(),
            spaces: BTreeMap::new(),
            sizes: Default::default(),
            wishes: PlacementRequests { drained: ["b:1".to_owned()].into(), ..PlacementRequests::default() },
            revision: NEW,
        };
        let map = Map::first(4, 1, &[("a:1".to_owned(), "boot".to_owned())], 0);
        assert_eq!(progress(&map, &known, &Plan::default(), |_| false), ["b:1 is empty: it can be stopped"]);
        let slot = (TableId(0), Slot(2));
        let group = ReplicaGroup { next: vec!["b:1".into()], ..map.group(slot.0, slot.1).clone() };
        let map = map.with(2, &[(slot, group)].into());
        assert_eq!(
            progress(&map, &known, &Plan::default(), |_| false),
            ["b:1 is being emptied: 1 slots still need it"]
        );
    }
}
