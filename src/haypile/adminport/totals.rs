//! Sums up the reports of a cluster's nodes, or shows that of a single node in the same form. Pure.

use super::health::is_silent;
use haypile_base::limits;
use haypile_base::slot::set;
use haypile_cluster::overview::{Overview, Report, SeenNode};
use haypile_cluster::usage::{OTHER_ERRORS, Usage};
use serde::Serialize;
use std::collections::BTreeMap;

/// Numbers of errors by kind.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Errors(pub BTreeMap<String, u64>);

impl Errors {
    pub fn add(&mut self, kind: &str, count: u64) {
        let fits = self.0.len() < limits::CONSOLE_ERROR_KINDS_MAX || self.0.contains_key(kind);
        *self.0.entry(if fits { kind } else { OTHER_ERRORS }.to_owned()).or_default() += count;
    }
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct Totals {
    /// Each key counts once, at the primary of its slot.
    pub keys: u64,
    pub keys_by_table: BTreeMap<u32, u64>,
    /// Each slot is counted by exactly one node.
    pub keys_complete: bool,
    pub commands_per_second: u64,
    pub clients: u64,
    /// Since each node's start.
    pub errors: Errors,
    pub memory_bytes: u64,
    pub file_bytes: u64,
    pub log_bytes: u64,
    pub least_free_bytes: Option<u64>,
    /// The first two since each node's start.
    pub distributed_transactions: u64,
    pub distributed_retries: u64,
    pub distributed_in_doubt: u64,
    /// The addresses of the nodes that report only their memory and free space.
    pub earlier_versions: Vec<String>,
    /// The measurements that were summed, by the id of their node.
    #[serde(skip)]
    pub usages: BTreeMap<String, Usage>,
}

impl Totals {
    pub fn of_node(report: &Report) -> Totals {
        let mut totals = Totals { keys_complete: true, ..Totals::default() };
        totals.add("", report);
        totals
    }

    /// Silent nodes are left out.
    pub fn of_cluster(overview: &Overview, now_ms: u64) -> Totals {
        let (mut totals, mut counted_slots) = (Totals::default(), 0);
        for SeenNode { id, address, report, .. } in overview.nodes.iter().filter(|of| !is_silent(of, now_ms))
        {
            let Some(report) = report else { continue };
            totals.add(id, report);
            match report.usage {
                Some(_) => counted_slots += report.serves,
                None => totals.earlier_versions.push(address.clone()),
            }
        }
        let slots = overview.map.as_ref().map(|map| set::count(&map.all()) as u64);
        Totals { keys_complete: slots == Some(counted_slots), ..totals }
    }

    fn add(&mut self, id: &str, report: &Report) {
        self.memory_bytes += report.memory_bytes;
        self.least_free_bytes = self.least_free_bytes.into_iter().chain([report.free_bytes]).min();
        // An earlier version counts links as clients, and forwarded commands as its own.
        let Some(usage) = &report.usage else { return };
        self.clients += report.clients;
        self.commands_per_second += usage.commands_per_second;
        self.file_bytes += usage.file_bytes;
        self.log_bytes += usage.log_bytes;
        self.distributed_transactions += usage.distributed_transactions;
        self.distributed_retries += usage.distributed_retries;
        self.distributed_in_doubt += usage.distributed_in_doubt;
        usage.errors.iter().for_each(|(kind, count)| self.errors.add(kind, *count));
        for (table, keys) in &usage.keys {
            *self.keys_by_table.entry(*table).or_default() += keys;
            self.keys += keys;
        }
        self.usages.insert(id.to_owned(), usage.clone());
    }
}
