//! How many nodes and racks of the cluster may fail now, as this node sees it, for the metrics and the console.

use super::page::{Kind, Page};
use dial::refusal::Refusal;
use haypile_cluster::member::LEASE_GRANT_MS;
use haypile_cluster::overview::{Overview, SeenNode};
use haypile_cluster::tolerance::{Tolerance, Tolerances};
use serde_json::{Value, json};

const REGISTRY: &str = "haypile_registry_failure_tolerance";
const TABLE: &str = "haypile_table_failure_tolerance";
const STALLING: &str = "haypile_node_stalling";

/// Whether a node was not heard for so long that others may take its place.
pub fn is_silent(seen: &SeenNode, now_ms: u64) -> bool {
    seen.heard_ms.is_none_or(|at_ms| now_ms.saturating_sub(at_ms) >= LEASE_GRANT_MS)
}

/// None before the cluster has begun, or if the registry cannot be understood, which the health then says.
pub fn of(overview: &Overview, now_ms: u64) -> Option<Tolerances> {
    let is_up = |id: &str| overview.nodes.iter().any(|seen| seen.id == id && !is_silent(seen, now_ms));
    let is_impaired = |id: &str| {
        let report = overview.nodes.iter().find(|seen| seen.id == id).and_then(|seen| seen.report.as_ref());
        report.is_some_and(|report| report.impairment().is_some())
    };
    let all = Tolerances::with_impaired(&overview.found, overview.map.as_ref()?, is_up, is_impaired).ok()?;
    let is_lost = |why: &String| Refusal::NoQuorum.is_in(why) || overview.found.is_empty();
    Some(if overview.read_error.as_ref().is_some_and(is_lost) { all.without_quorum() } else { all })
}

pub fn json(tolerance: Option<Tolerance>) -> Option<Value> {
    tolerance.map(|of| json!({"nodes": of.nodes, "racks": of.racks, "text": of.to_string()}))
}

pub fn samples(page: &mut Page, overview: &Overview, now_ms: u64) {
    let (Some(all), Some(map)) = (of(overview, now_ms), &overview.map) else { return };
    let counts = |of: Option<Tolerance>| {
        let racks = of.and_then(|of| Some(("racks", of.racks?)));
        of.map(|of| ("nodes", of.nodes)).into_iter().chain(racks)
    };
    let help = "Nodes or racks that may fail now; -1: there is no quorum.";
    page.by_label((REGISTRY, Kind::Gauge, help), "of", counts(all.registry));
    // All nodes tell, since the one that stalls may miss its scrapes.
    page.family(STALLING, Kind::Gauge, "1 while the process of a node keeps standing still.");
    for seen in overview.nodes.iter().filter(|seen| !is_silent(seen, now_ms)) {
        let stalls = seen.report.as_ref().is_some_and(|report| report.stalls);
        page.sample(STALLING, &[("node", &seen.address)], u8::from(stalls));
    }
    page.family(TABLE, Kind::Gauge, "Nodes or racks that may fail now; -1: some slots have no majority.");
    for table in map.tables() {
        let copies = map.copies(table, overview.table.copies);
        for (of, count) in counts(all.table(table)) {
            page.sample(TABLE, &[("table", &table.0), ("copies", &copies), ("of", &of)], count);
        }
    }
}
