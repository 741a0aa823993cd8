//! Measures this node, and publishes what it knows about its cluster (`haypile_cluster::overview`).

mod audit;
pub(super) mod clients;
mod presence;
pub mod top;

use super::{All, Cluster, damage, health};
use haypile_base::clock::boot_ms;
use haypile_base::config::Fsync;
use haypile_base::disk_budget::DiskBudget;
use haypile_base::metrics::CoreStats;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::slot::{Slot, TableId};
use haypile_cluster::entries::Table;
use haypile_cluster::member::Disk;
use haypile_cluster::overview::{Arriving, Overview, Report, SeenNode};
use haypile_cluster::space::Space;
use haypile_cluster::usage::Usage;
use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse};
use haypile_frontend::admin::process;
use haypile_replication::protocol::status::{Link, PrimaryLinkStatus, SlotCounts};
use haypile_storage::disks::Space as DiskSpace;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// How often a node measures itself.
const EVERY: Duration = Duration::from_secs(1);
/// How often a node looks for nodes that fell silent or came back: as often as it reads the registry.
const PRESENCE_EVERY: Duration = Duration::from_millis(500);
/// The sizes of the slots are measured at every so many measurements.
const SIZES_EVERY: u64 = 10;
/// If the cores or the disk make no progress for this long, other nodes should become the primaries.
const HANG: Duration = Duration::from_secs(30);
/// The size of the file system divided by this is kept free of further copies.
const RESERVE_DIVISOR: u64 = 20;

/// This node's own measurements, and the last read of the registry.
pub struct Measured {
    /// When cores and logs were last seen to work.
    worked: Cell<Instant>,
    /// For each shard: the last durable LSN at that time.
    durable: RefCell<Vec<u64>>,
    report: RefCell<Option<Report>>,
    /// The content of the registry at the last read.
    found: RefCell<Arc<All>>,
    /// When the registry was last read.
    read_ms: Cell<Option<u64>>,
    /// How many transactions are in doubt here, and a line about each of the oldest.
    in_doubt: RefCell<(u64, Vec<String>)>,
}

impl Default for Measured {
    fn default() -> Measured {
        let (durable, report, found, read_ms, in_doubt) = Default::default();
        Measured { worked: Cell::new(Instant::now()), durable, report, found, read_ms, in_doubt }
    }
}

impl Measured {
    /// Whether a core or the disk hangs, so that the node serves no clients and may never do so again.
    pub fn hangs(&self) -> bool {
        self.worked.get().elapsed() > HANG
    }

    /// `syncs` says that the logs are expected to be synced soon after each write.
    fn note_work(&self, total: &CoreStats, syncs: bool) {
        let durable: Vec<u64> = total.shards.iter().map(|shard| shard.durable_lsn).collect();
        let waits = syncs && total.shards.iter().any(|shard| shard.durable_lsn < shard.written_lsn);
        if self.durable.replace(durable.clone()) != durable || !waits {
            self.worked.set(Instant::now());
        }
    }

    pub fn report(&self) -> Option<Report> {
        self.report.borrow().clone()
    }

    /// What `cluster status` says about the transactions that are in doubt on this node.
    pub fn in_doubt(&self, own: &Peer) -> Vec<String> {
        let (count, oldest) = &*self.in_doubt.borrow();
        let more = count.checked_sub(oldest.len() as u64).filter(|more| *more > 0);
        let lines =
            oldest.iter().cloned().chain(more.map(|more| format!("{more} more transactions are in doubt")));
        lines.map(|line| format!("{own}: {line}")).collect()
    }

    pub fn note_found(&self, found: Arc<All>) {
        *self.found.borrow_mut() = found;
    }
}

/// Runs until the process ends.
pub async fn measure(cluster: Rc<Cluster>) {
    tokio::task::spawn_local(clients::run(cluster.clone()));
    tokio::task::spawn_local(top::run(cluster.clone()));
    tokio::task::spawn_local(note_presence(cluster.clone()));
    tokio::task::spawn_local(audit::run(cluster.clone()));
    let mut slept = 0_u64;
    loop {
        let total = cluster.cores.stats().await;
        let measured_ms = boot_ms();
        let syncs = cluster.cores.config().appendfsync != Fsync::No;
        cluster.measured.note_work(&total, syncs);
        cluster.measured.in_doubt.replace((total.distributed_in_doubt, total.oldest_in_doubt.clone()));
        let disks = cluster.cores.published.disks.clone();
        let space = tokio::task::spawn_blocking(move || disks.space()).await.unwrap_or_default();
        cluster.disk.set(disk(&cluster, &total, space));
        if slept.is_multiple_of(SIZES_EVERY) {
            let sizes = sizes(&cluster, &total).await;
            let counts =
                cluster.roles.assigned().here().iter().map(|(table, slots)| (*table, slots.len())).collect();
            let limit = cluster.cores.config().copy_bytes_per_second;
            let rate = if limit > 0 { limit } else { cluster.copy_rate.borrow().rate() };
            *cluster.space.borrow_mut() = Some(Space::new(cluster.disk.get().room, rate, &sizes, &counts));
        }
        slept += 1;
        let (epoch, before) = (cluster.in_force.get(), cluster.measured.report().and_then(|of| of.usage));
        let keys = keys(&cluster).await;
        // If the map has changed meanwhile, the keys are not those of the slots that the report names.
        if epoch == cluster.in_force.get() {
            let usage = Usage::measure(measured_ms, &total, keys, before.as_ref());
            *cluster.measured.report.borrow_mut() = Some(report(&cluster, &total, space, usage));
        }
        sleep(EVERY).await;
    }
}

/// Runs until the process ends. It is a task of its own, because the registry may take long to answer.
async fn note_presence(cluster: Rc<Cluster>) {
    loop {
        sleep(PRESENCE_EVERY).await;
        // While the registry cannot be read, what is known of it is stale, and it may be another cluster's.
        let overview = cluster.cores.node.overview.look();
        if let Some(overview) = overview.filter(|of| of.read_error.is_none() && of.map.is_some())
            && let Err(why) = presence::note(&cluster, &overview.found).await
        {
            tracing::debug!(why, "an event about a node is not written yet");
        }
    }
}

/// The estimates of all cores, for the slots of which this node is the primary.
async fn keys(cluster: &Cluster) -> Vec<(TableId, u64)> {
    let of_core = |response| match response {
        CoreResponse::Keyspace(tables) => tables,
        _ => unreachable!("cores answer what they are asked"),
    };
    let responses = cluster.cores.ask_cores(CoreRequest::KeyEstimates).await;
    responses.into_iter().flat_map(of_core).map(|(table, of)| (table, of.keys)).collect()
}

/// For each slot that has data here: about how many keys it has, and the size of its files.
pub async fn slot_bytes(cluster: &Cluster) -> Vec<(TableId, Slot, u64, u64)> {
    let mut all = Vec::new();
    for response in cluster.cores.ask_cores(CoreRequest::SlotBytes).await {
        match response {
            CoreResponse::SlotBytes(of_core) => all.extend(of_core),
            _ => unreachable!("cores answer what they are asked"),
        }
    }
    all
}

/// Estimates the size of each slot that has data here: its files, plus its share of the memtables.
async fn sizes(cluster: &Cluster, total: &CoreStats) -> Vec<(TableId, Slot, u64)> {
    let all = slot_bytes(cluster).await;
    let keys: u64 = all.iter().map(|(.., keys, _)| keys).sum();
    let in_memory = total.sum(|shard| shard.files.memtable_bytes);
    let part = |keys_of: u64| (u128::from(in_memory) * u128::from(keys_of) / u128::from(keys.max(1))) as u64;
    all.into_iter().map(|(table, slot, keys, bytes)| (table, slot, bytes + part(keys))).collect()
}

/// The space that this node has for more copies, and the space that its data takes.
fn disk(cluster: &Cluster, total: &CoreStats, space: DiskSpace) -> Disk {
    let is_full = cluster.cores.published.any_full();
    let used = total.sum(|shard| shard.files.live_bytes + shard.files.memtable_bytes);
    let budget = DiskBudget::of(cluster.cores.config().max_disk_bytes, cluster.cores.shards().count() as u16);
    let usage = cluster.cores.published.disk_use.node().usage;
    let data_bytes = usage.and_then(|usage| Some(usage.data.get(&None)?.bytes)).unwrap_or(used);
    Disk { room: if is_full { 0 } else { room(space, budget, data_bytes) }, used }
}

fn room(space: DiskSpace, budget: Option<DiskBudget>, data_bytes: u64) -> u64 {
    let within_bound = budget.map_or(u64::MAX, |budget| budget.data_bytes.saturating_sub(data_bytes));
    space.free_bytes.saturating_sub(space.size_bytes / RESERVE_DIVISOR).min(within_bound)
}

fn report(cluster: &Cluster, total: &CoreStats, space: DiskSpace, usage: Usage) -> Report {
    let slots = cluster.cores.status.snapshot().slots.unwrap_or_default();
    let SlotCounts { links, followed: replicated, leaving, .. } = slots;
    let own = set::count(&cluster.roles.assigned().own()) as u64;
    let complete = links.iter().filter(|(of, _)| of.link == Link::Connected && of.complete);
    let copies = complete.map(|(of, slots)| slots.saturating_sub(set::count(&of.missing) as u64)).sum();
    let epoch = cluster.epoch();
    Report {
        version: env!("CARGO_PKG_VERSION").into(),
        epoch,
        serves: if cluster.cores.published.is_lease_over() { 0 } else { own },
        copies,
        copying: (replicated + leaving).saturating_sub(copies),
        behind: links.iter().map(|(of, _)| of.behind).fold(0, u64::saturating_add),
        ops_per_second: total.ops_per_second,
        clients: total.clients(),
        memory_bytes: process::resident_bytes().unwrap_or(0),
        data_bytes: total.sum(|shard| shard.files.live_bytes + shard.log_file_bytes),
        free_bytes: space.free_bytes,
        disk_full: cluster.cores.published.any_full(),
        disk_failed: cluster.cores.published.disks.failed_count() > 0,
        failed_slots: cluster.cores.failed_slots().len() as u64,
        arriving: cluster.roles.copying().into_iter().map(arriving).collect(),
        usage: Some(usage),
        catches_up: links.iter().any(|(of, _)| of.link == Link::Connected && of.complete && !of.caught_up),
        stops_since_ms: cluster.cores.node.overview.stops_since_ms(),
        findings: damage::findings(cluster),
        stalls: health::stalls(cluster),
        stalled_ms: cluster.stalls.borrow().total_ms(),
        is_overloaded: cluster.overload.borrow().is_on(boot_ms()),
    }
}

fn arriving((peer, _, link): (Arc<Peer>, TableSlots, PrimaryLinkStatus)) -> Arriving {
    let stands = matches!(link.link, Link::Connect | Link::Connecting | Link::Blocked);
    Arriving {
        from: peer.to_string(),
        copied: link.slots_copied,
        wanted: link.slots_to_copy,
        follows: link.link == Link::Connected,
        waits: link.last_error.filter(|_| stands),
    }
}

impl Cluster {
    /// Publishes an overview after an attempt to read the registry. `failed` is the error of that attempt.
    pub(super) fn show(&self, failed: Option<&str>) {
        if failed.is_none() {
            self.measured.read_ms.set(Some(boot_ms()));
        }
        self.show_again(failed);
    }

    /// Publishes an overview without a new read of the registry, so that the other nodes' reports stay
    /// current.
    pub(super) fn show_again(&self, failed: Option<&str>) {
        let now_ms = boot_ms();
        let (stored, member) = (self.stored.borrow(), self.member.borrow());
        let seen = |(id, address): (&String, &String)| {
            let said = member.last_heartbeat(id);
            let (heard_ms, report) = match said {
                _ if *id == self.id => (Some(now_ms), self.measured.report()),
                said => {
                    (said.map(|(_, at_ms)| at_ms), said.and_then(|(heartbeat, _)| heartbeat.report.clone()))
                }
            };
            SeenNode { id: id.clone(), address: address.clone(), heard_ms, report }
        };
        let slots = stored.map.as_ref().map_or(0, |map| map.slots());
        self.cores.node.overview.show(Overview {
            made_ms: now_ms,
            cluster: self.registry.cluster().to_owned(),
            own: self.id.clone(),
            nodes: stored.nodes.iter().map(seen).collect(),
            map: stored.map.clone(),
            table: Table::of(&self.cores.config(), slots).under(stored.map.as_ref()),
            found: self.measured.found.borrow().clone(),
            read_ms: self.measured.read_ms.get(),
            read_error: failed.map(str::to_owned),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_has_no_more_room_than_its_bound_leaves() {
        let (space, budget) = (
            DiskSpace { size_bytes: 100 << 30, free_bytes: 90 << 30, device: 0 },
            DiskBudget::of(1 << 30, 1),
        );
        let most = budget.unwrap().data_bytes;
        assert!(room(space, None, 1000) > 50 << 30);
        assert_eq!([1000, 2 * most].map(|bytes| room(space, budget, bytes)), [most - 1000, 0]);
        assert_eq!(room(DiskSpace { free_bytes: 0, ..space }, budget, 0), 0);
    }
}
