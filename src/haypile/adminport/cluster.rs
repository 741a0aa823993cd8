//! The cluster for the console, as the node that is asked knows it.

use super::health::is_silent;
use super::login::why_disabled;
use super::tolerance;
use haypile_base::slot::TableId;
use haypile_base::slot::set::{self, SlotSet, TableSlots};
use haypile_cluster::balance::Balancer;
use haypile_cluster::change::Event;
use haypile_cluster::entries::{REPORTS, from_json};
use haypile_cluster::inventory::Inventory;
use haypile_cluster::map::{AddedTable, FIRST, Map, ReplicaGroup};
use haypile_cluster::overview::{Overview, SeenNode};
use haypile_cluster::presence::all_events;
use haypile_cluster::registry::Found;
use haypile_cluster::tolerance::Tolerances;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// An overview at a moment.
struct ClusterPage<'o> {
    overview: &'o Overview,
    /// None: the registry was not read yet, or cannot be understood.
    known: Option<Inventory>,
    tolerances: Tolerances,
    now_ms: u64,
}

pub fn json(overview: &Overview, now_ms: u64) -> Value {
    let tolerances = tolerance::of(overview, now_ms).unwrap_or_default();
    let page = ClusterPage { overview, known: Inventory::read(&overview.found).ok(), tolerances, now_ms };
    let mut ranges: Vec<(_, &SlotSet)> = overview.map.iter().flat_map(Map::groups).collect();
    ranges.sort_by_key(|(group, slots)| (group.table, slots.first()));
    json!({
        "name": overview.cluster,
        "age_ms": page.ago(overview.made_ms),
        "copies": overview.table.copies,
        "consistency": overview.map.iter().fold(&*overview.table.consistency, |word, map| map.consistency_shown(FIRST, word)),
        "nodes": overview.nodes.iter().map(|seen| page.node(seen)).collect::<Vec<_>>(),
        "tables": page.tables(),
        "slots": ranges.into_iter().map(|(group, slots)| page.range(group, slots)).collect::<Vec<_>>(),
        "moves": page.moves(),
        "reports": page.reports(),
        "registry": {
            "ago_ms": overview.read_ms.map(|at_ms| page.ago(at_ms)),
            "error": overview.read_error,
            "voters": page.tolerances.voters,
            "may_fail": tolerance::json(page.tolerances.registry),
        },
        "no_orders": why_disabled(),
    })
}

/// The last changes, and the nodes that fell silent or came back; the newest first.
///
/// # Errors
/// They cannot be read.
pub fn events(overview: &Overview, now_ms: u64) -> Result<Value, String> {
    let events = all_events(&overview.found)?;
    let event = |of: &Event| json!({"at_ms": of.at_ms, "by": of.by, "what": of.what});
    Ok(json!({
        "age_ms": overview.read_ms.map(|at_ms| now_ms.saturating_sub(at_ms)),
        "events": events.iter().rev().map(event).collect::<Vec<_>>(),
    }))
}

impl ClusterPage<'_> {
    fn ago(&self, at_ms: u64) -> u64 {
        self.now_ms.saturating_sub(at_ms)
    }

    fn seen(&self, id: &str) -> Option<&SeenNode> {
        self.overview.nodes.iter().find(|seen| seen.id == id)
    }

    fn address(&self, id: &str) -> String {
        self.seen(id).map_or_else(|| id.to_owned(), |seen| seen.address.clone())
    }

    fn is_there(&self, id: &str) -> bool {
        self.seen(id).is_some_and(|seen| !is_silent(seen, self.now_ms))
    }

    fn node(&self, seen: &SeenNode) -> Value {
        let map = self.overview.map.as_ref();
        let (primary, all) =
            map.map_or((0, 0), |map| (map.led_by(&seen.id), set::count(&map.copied_by(&seen.id))));
        let known = self.known.as_ref();
        json!({
            "address": seen.address,
            "own": seen.id == self.overview.own,
            "heard_ms": seen.heard_ms.map(|at_ms| self.ago(at_ms)),
            "there": !is_silent(seen, self.now_ms),
            "rack": known.and_then(|known| Some(&known.nodes.get(&seen.id)?.rack)),
            "drained": known.is_some_and(|known| known.wishes.drained.contains(&seen.id)),
            "given_up": known.is_some_and(|known| known.wishes.given_up.contains(&seen.id)),
            "wanted": {"serves": primary, "copies": all.saturating_sub(primary)},
            "actual": seen.report,
        })
    }

    fn tables(&self) -> Vec<Value> {
        let map = self.overview.map.as_ref();
        let table = |number: TableId, name: &str, copies: u16, consistency: &str, password: bool| {
            json!({
                "table": number.0,
                "name": name,
                "slots": map.map_or(self.overview.table.slots, |map| map.slots_in(number)),
                "layout": map.map(|map| map.layout(number).word()),
                "single": map.is_some_and(|map| map.is_single(number)),
                "copies": copies,
                "consistency": map.map_or(consistency, |map| map.consistency_shown(number, consistency)),
                "password": password,
                "bytes": self.bytes(number),
                "may_fail": tolerance::json(self.tolerances.table(number)),
            })
        };
        let added =
            |of: &AddedTable| table(of.number, &of.name, of.copies, &of.consistency, of.password.is_some());
        let first = &self.overview.table;
        let first = table(FIRST, "", first.copies, &first.consistency, false);
        std::iter::once(first).chain(self.overview.map.iter().flat_map(Map::added).map(added)).collect()
    }

    /// The approximate size of all copies of a table. None: it is not known.
    fn bytes(&self, table: TableId) -> Option<u64> {
        let sizes = &self.known.as_ref()?.sizes;
        let groups = self.overview.map.as_ref()?.groups().filter(|(group, _)| group.table == table);
        let of_group = |(group, slots): (&ReplicaGroup, &SlotSet)| {
            let one: u64 = slots.iter().map(|slot| sizes.of(table, *slot)).sum();
            one * group.members.len() as u64
        };
        Some(groups.map(of_group).sum())
    }

    fn range(&self, group: &ReplicaGroup, slots: &SlotSet) -> Value {
        let ReplicaGroup { table, members, next, witness, primary, since_ms, .. } = group;
        let first = self.overview.table.copies;
        let wanted = self.overview.map.as_ref().map_or(first, |map| map.copies(*table, first));
        let there = members.iter().filter(|member| self.is_there(member)).count();
        let others = members.iter().filter(|member| *member != primary);
        json!({
            "table": table.0,
            "slots": set::shown(slots),
            "count": slots.len(),
            "primary": self.address(primary),
            "copies": others.map(|id| self.address(id)).collect::<Vec<_>>(),
            "next": next.iter().map(|id| self.address(id)).collect::<Vec<_>>(),
            "next_primary": group.heir.as_ref().map(|id| self.address(id)),
            "witness": witness.as_ref().map(|id| self.address(id)),
            "served": self.is_there(primary) && group.has_majority(|voter| self.is_there(voter)),
            "missing": usize::from(wanted).saturating_sub(there),
            "since_ms": since_ms,
        })
    }

    /// The nodes that are to get a copy of slots, or to become their primary.
    fn moves(&self) -> Vec<Value> {
        let mut moves: BTreeMap<(&String, &String, bool), TableSlots> = BTreeMap::new();
        for (group, slots) in self.overview.map.iter().flat_map(Map::groups) {
            let transfer_target = group.heir.iter().filter(|node| group.has(node)).map(|node| (node, false));
            for (node, copies) in group.joining().map(|node| (node, true)).chain(transfer_target) {
                set::add(moves.entry((&group.primary, node, copies)).or_default(), group.table, slots);
            }
        }
        let shown = |((from, to, copies), slots): ((&String, &String, bool), TableSlots)| {
            let from = self.address(from);
            let report = self.seen(to).and_then(|seen| seen.report.as_ref()).filter(|_| copies);
            json!({
                "from": from,
                "to": self.address(to),
                "copies": copies,
                "slots": set::shown_all(&slots),
                "count": set::count(&slots),
                "progress": report.and_then(|report| report.arriving.iter().find(|of| of.from == from)),
            })
        };
        moves.into_iter().map(shown).collect()
    }

    /// What the reachable nodes report that they are doing or waiting for.
    fn reports(&self) -> Vec<String> {
        let lines = |(key, found): (&String, &Found)| {
            let id = key.strip_prefix(REPORTS).filter(|id| self.is_there(id))?;
            let lines = from_json::<Vec<String>>("its report", &found.value);
            // To the reader, "this node" would be the one that serves the page.
            let named = |line: String| line.replace("this node", &self.address(id));
            Some(
                lines
                    .unwrap_or_else(|why| vec![format!("{id}: {why}")])
                    .into_iter()
                    .map(named)
                    .collect::<Vec<_>>(),
            )
        };
        self.overview.found.iter().filter_map(lines).flatten().chain(self.restrictions()).collect()
    }

    /// The settings and orders that keep automatic rebalancing from moving slots.
    fn restrictions(&self) -> Vec<String> {
        let Some(known) = self.known.as_ref().filter(|_| self.overview.map.is_some()) else {
            return Vec::new();
        };
        Balancer::read(&self.overview.found, known).map_or_else(|why| vec![why], |of| of.restrictions(known))
    }
}
