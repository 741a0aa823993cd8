//! Polls the registry: joins the cluster, and learns its nodes and its map.
//!
//! While the registry is down, the node goes on with what it knows.

use super::manager::{self, Manager};
use super::{
    All, Cluster, LEFT_OUT, PEER_WAIT, ask_on, balancing, copies, damage, failed_disk, full_disks,
    full_syncs, health, heartbeats, lapses, membership, overload, overview, restart, saved, shard_balance,
    shared, step_down, unwritten_log, votes,
};
use crate::common::blocking::blocking;
use haypile_base::clock::boot_ms;
use haypile_base::paging;
use haypile_base::slot::set;
use haypile_base::util::exit;
use haypile_cluster::entries::{
    CLUSTER, EPOCH, Entry, MAP, NEW_DEFAULTS, NODE_WITH_DATA, NODES, REPORTS, SPACES, TABLE, Table, entries,
    from_json, to_json,
};
use haypile_cluster::inventory::Inventory;
use haypile_cluster::map::{FIRST, Map};
use haypile_cluster::messages::{ClusterRequest, ClusterResponse};
use haypile_cluster::registry::NEW;
use haypile_cluster::topology::Topology;
use haypile_cluster::voters;
use haypile_io::peer::{CONNECT_WAIT, PeerNode, is_own_address};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const POLL_EVERY: Duration = Duration::from_millis(500);
/// After a notification the registry is read at once, but never more often than this.
const POLL_PAUSE: Duration = Duration::from_millis(50);

/// How often this node rewrites its free space in the registry, if that has changed.
const SPACE_EVERY_MS: u64 = 10_000;
/// The same for its report to operators. The report has figures that change all the time, and etcd keeps
/// every version for a while.
const REPORT_EVERY_MS: u64 = 2_000;

const LOST: &str = "it knows nothing of the cluster that this node is in";

struct Poller {
    cluster: Rc<Cluster>,
    has_joined: bool,
    manager: Manager,
    /// The nodes to which heartbeats are being sent.
    heartbeats_to: BTreeSet<String>,
    /// When and at which epoch this node last wrote its free space.
    published_space: (u64, u32),
    /// When it last wrote its report.
    reported_ms: u64,
    /// What the data directory says.
    topology: Topology,
}

/// Runs until the process ends.
pub async fn run(cluster: Rc<Cluster>) {
    cluster.is_ready.set(true);
    tokio::task::spawn_local(membership::run(cluster.clone()));
    tokio::task::spawn_local(heartbeats::share_limits(cluster.clone()));
    tokio::task::spawn_local(shard_balance::run(cluster.clone()));
    tokio::task::spawn_local(failed_disk::run(cluster.clone()));
    tokio::task::spawn_local(restart::run(cluster.clone()));
    tokio::task::spawn_local(full_syncs::run(cluster.clone()));
    tokio::task::spawn_local(full_disks::run(cluster.clone()));
    tokio::task::spawn_local(health::run(cluster.clone()));
    tokio::task::spawn_local(overload::run(cluster.clone()));
    tokio::task::spawn_local(lapses::run(cluster.clone()));
    tokio::task::spawn_local(step_down::run(cluster.clone()));
    tokio::task::spawn_local(unwritten_log::run(cluster.clone()));
    let cores = cluster.cores.clone();
    tokio::task::spawn_local(async move { cores.openings.keep().await });
    let (mut changed, mut failing) = (cluster.changed.subscribe(), None::<String>);
    let (told, manager) = (BTreeSet::new(), Manager::default());
    tokio::task::spawn_local(overview::measure(cluster.clone()));
    let mut poller = Poller {
        cluster: cluster.clone(),
        has_joined: false,
        manager,
        heartbeats_to: told,
        published_space: (0, 0),
        reported_ms: 0,
        topology: Topology::read(&cluster.cores.node.data_dir).unwrap_or_else(|why| {
            tracing::warn!(why, "the topology is as the cluster's map says, or shown in a new cluster");
            Topology::Shown
        }),
    };
    loop {
        changed.mark_unchanged();
        // Show no overview before the node has joined: it may turn out not to belong to the cluster.
        let has_joined = poller.has_joined;
        let meanwhile = async {
            loop {
                sleep(POLL_EVERY).await;
                if has_joined {
                    cluster.show_again(failing.as_deref());
                }
            }
        };
        let failed = tokio::select! {
            result = poller.poll() => result.err(),
            never = meanwhile => never,
        };
        if failed.is_some() {
            cluster.shared.note_polled();
        }
        copies::follow_first_table(&cluster).await;
        poller.start_heartbeats();
        cluster.align_or_warn().await;
        match &failed {
            None if failing.is_some() => tracing::info!("the registry answers again"),
            Some(why) if failed != failing => tracing::warn!(why, "registry: going on with what is known"),
            _ => {}
        }
        cluster.show(failed.as_deref());
        cluster.show_view();
        failing = failed;
        if let Err(why) = cluster.note_caught_up().await {
            tracing::warn!(why, "this node goes on counting as one that may lack records");
        }
        sleep(POLL_PAUSE).await;
        // The sender lives as long as the process.
        let _ = timeout(POLL_EVERY, changed.changed()).await;
    }
}

/// Tells the cores which other nodes there are, and whether all take part in distributed transactions. Tells the
/// registry too, which finds its leader through them.
pub(super) fn show_nodes(cluster: &Cluster) {
    let stored = cluster.stored.borrow();
    if !stored.cluster.is_empty() {
        cluster.registry.remember(&stored.cluster, stored.nodes.values().cloned().collect());
    }
    if let Some(rank) = stored.nodes.keys().position(|id| *id == cluster.id) {
        haypile_base::clock::share_microseconds(rank as u32, stored.nodes.len() as u32);
    }
    let nodes = cluster.peers().into_values().collect();
    cluster.cores.status.change(|status| status.nodes = nodes);
    cluster.cores.published.set_may_distribute(stored.distributes);
}

/// Ends the process, so that the data of two clusters never mixes.
pub(super) fn refuse(why: &str) -> ! {
    tracing::error!(why, "this node cannot join the cluster. Exiting");
    exit::now(1.into());
}

impl Poller {
    async fn poll(&mut self) -> Result<(), String> {
        let cluster = self.cluster.clone();
        let found = Arc::new(cluster.registry.read().await.map_err(|error| error.to_string())?);
        cluster.measured.note_found(found.clone());
        if !self.has_joined {
            self.has_joined = join(&cluster, &found).await?;
            cluster.changed.send_replace(());
            return if self.has_joined { shared::follow(&cluster, &found).await } else { Ok(()) };
        }
        is_ours(&cluster, &found)?;
        let taken = found.get(EPOCH).map_or(Ok(0), |there| from_json("the epoch", &there.value))?;
        // The registry may be from a backup.
        cluster.restart.note_epoch(cluster.epoch().max(taken));
        let map = found.get(MAP).map(|map| from_json::<Map>("the map", &map.value)).transpose();
        if let Ok(Some(map)) = &map
            && cluster.is_left_out(map).await
        {
            leave(&cluster, &found).await?;
            return Err(LEFT_OUT.into());
        }
        // A node with an entry and no announcement counts as one of an earlier version.
        let announced = balancing::announce(&cluster, &found).await;
        // The ports come before the map, so that cluster clients are never shown slots without them.
        let announced = announced.and(cluster.exchange_ports(&found).await);
        self.learn_nodes(&found).await?;
        cluster.registry.set_chosen_by(voters::chosen_by(&found)?);
        let map = map?;
        if map.as_ref().map_or(0, Map::epoch) < cluster.epoch() || self.lacks_tables(&found, map.as_ref())? {
            return manager::restore(&cluster, &found).await;
        }
        // The map must be applied even if the inventory cannot be parsed.
        let known = Inventory::read(&found).map(|known| {
            *cluster.leaving.borrow_mut() = known.wishes.drained;
            *cluster.sizes.borrow_mut() = known.sizes;
            *cluster.places.borrow_mut() = known.nodes;
        });
        let known = known.and(saved::keep_logs_for_standbys(&cluster, &found).await);
        let known = known.and(shared::follow(&cluster, &found).await);
        if let Some(map) = map {
            cluster.learn(map).await?;
        }
        let managed = self.manager.tick(&cluster, &found).await;
        let told = self.publish_space(&found).await;
        let kept = self.keep_topology().await;
        self.report(&found).await.and(managed).and(known).and(told).and(kept).and(announced)
    }

    /// Copies the map's setting to the data directory, for backups.
    async fn keep_topology(&mut self) -> Result<(), String> {
        let wanted = self.cluster.stored.borrow().map.as_ref().map(Map::topology);
        let Some(wanted) = wanted.filter(|wanted| *wanted != self.topology) else { return Ok(()) };
        let data_dir = self.cluster.cores.node.data_dir.clone();
        blocking(move || wanted.write(&data_dir)).await?;
        self.topology = wanted;
        Ok(())
    }

    /// Writes this node's free space and slot sizes to the registry, for the planner.
    async fn publish_space(&mut self, found: &All) -> Result<(), String> {
        let (cluster, now_ms) = (&self.cluster, boot_ms());
        let Some(space) = cluster.space.borrow().clone() else { return Ok(()) };
        let (key, text) = (format!("{SPACES}{}", cluster.id), to_json(&space));
        let is_known = found.get(&key).is_some_and(|there| there.value == text.as_bytes());
        let (published_ms, epoch) = self.published_space;
        let is_early =
            found.contains_key(&key) && epoch == cluster.epoch() && now_ms < published_ms + SPACE_EVERY_MS;
        if is_known || is_early {
            return Ok(());
        }
        cluster.registry.swap(&[], &[(&*key, &*text)], None).await.map_err(|error| error.to_string())?;
        self.published_space = (now_ms, cluster.epoch());
        Ok(())
    }

    /// Whether a node that does not support tables has written this map, and so has dropped the tables from
    /// it.
    fn lacks_tables(&self, found: &All, map: Option<&Map>) -> Result<bool, String> {
        let count = |map: &Map| map.added().count();
        Ok(map.map_or(0, count) < self.cluster.stored.borrow().map.as_ref().map_or(0, count)
            && entries(found)?.iter().any(|(_, entry)| entry.tables == 0))
    }

    /// Writes to the registry what this node is doing and waiting for, for operators.
    async fn report(&mut self, found: &All) -> Result<(), String> {
        damage::announce(&self.cluster, found).await?;
        let hindrances = self.cluster.hindrances.borrow().clone();
        let of_registry = self.cluster.registry.troubles();
        let mut lines =
            [self.manager.lines.clone(), membership::shown(&self.cluster), hindrances, of_registry].concat();
        lines.extend(self.cluster.shared.trouble());
        lines.extend(shared::refused_parameters(&self.cluster));
        lines.extend(self.cluster.missing_ports());
        lines.extend(restart::shown(&self.cluster));
        lines.extend(full_syncs::shown(&self.cluster));
        lines.extend(self.cluster.measured.in_doubt(&self.cluster.address()));
        let lapsed = lapses::lapsed(&self.cluster);
        if !lapsed.is_empty() {
            let slots = set::shown_all(&lapsed);
            let why = "most of the nodes that have copies are silent";
            lines.push(format!("slots {slots} are not served: {why}"));
        }
        let (key, text) = (format!("{REPORTS}{}", self.cluster.id), to_json(&lines));
        let is_known = match found.get(&key) {
            Some(there) => there.value == text.as_bytes(),
            None => lines.is_empty(),
        };
        if is_known || boot_ms() < self.reported_ms + REPORT_EVERY_MS {
            return Ok(());
        }
        self.reported_ms = boot_ms();
        let written = self.cluster.registry.swap(&[], &[(&*key, &*text)], None).await;
        written.map(drop).map_err(|error| error.to_string())
    }

    /// Writes this node's entry, and learns the addresses of the others.
    async fn learn_nodes(&mut self, found: &All) -> Result<(), String> {
        let cluster = &self.cluster;
        let (address, start) = (cluster.address().to_string(), cluster.boot_id.clone());
        let (tables, tls) = (cluster.cores.node.tables, cluster.cores.config().tls_cluster);
        let holds = cluster.roles.assigned().tables().filter(|table| *table != FIRST).collect();
        let (rack, weight) =
            (cluster.cores.config().cluster_rack.clone(), cluster.cores.config().cluster_weight);
        let layout = Some(cluster.cores.config().cluster_layout.word().to_owned());
        let (bounds_tables, distributes, topology) = (true, true, Some(self.topology));
        let own = Entry {
            address,
            start,
            tls,
            tables,
            holds,
            rack,
            weight,
            layout,
            bounds_tables,
            takes_settings: true,
            distributes,
            pages: paging::with_conditions(|of| of.is_willing()),
            topology,
        };
        let own = voters::entry_text(own, cluster.registry.raft_id(), votes::is_lossy(cluster));
        let key = format!("{NODES}{}", cluster.id);
        if found.get(&key).is_none_or(|there| there.value != own.as_bytes()) {
            // If two copies of a data directory were started at once, neither saw the other when it joined.
            end_if_copied(cluster, found).await?;
            // The leader must have asked all nodes that bring data before it writes the first map.
            let has_begun = cluster.stored.borrow().map.is_some() || found.contains_key(MAP);
            let brings_data = !has_begun && !cluster.roles.assigned().here().is_empty();
            let unchanged: &[_] = if brings_data { &[(MAP, NEW)] } else { &[] };
            let mut entries = vec![(&*key, &*own)];
            entries.extend(brings_data.then_some((NODE_WITH_DATA, &*cluster.id)));
            let written = cluster.registry.swap(unchanged, &entries, None).await;
            if !written.map_err(|error| error.to_string())? {
                return Err("the cluster begins at this moment".into());
            }
        }
        let has_tables = cluster.stored.borrow().map.as_ref().is_some_and(|map| map.added().count() > 0);
        let is_too_new = cluster.stored.borrow().map.as_ref().is_some_and(Map::excludes_earlier_versions);
        let (mut nodes, mut outsiders) = (BTreeMap::new(), BTreeSet::new());
        let (mut distributes, mut pages) = (true, true);
        for (id, entry) in entries(found)? {
            entry.peer()?;
            if has_tables && entry.tables == 0 || is_too_new && entry.is_earlier_version() {
                outsiders.insert(id.clone());
            } else {
                distributes &= entry.distributes || id == cluster.id;
            }
            pages &= entry.pages || id == cluster.id;
            nodes.insert(id, entry.address);
        }
        cluster.outsiders.replace(outsiders);
        paging::with_conditions(|of| of.cluster_agrees = pages);
        cluster.cores.published.set_earlier_peers(voters::any_lacks_unprepared(found)?);
        haypile_base::patching::set_all_nodes_read_prepared(voters::all_read_prepared_patches(found)?);
        let distributed = std::mem::replace(&mut cluster.stored.borrow_mut().distributes, distributes);
        if nodes != cluster.stored.borrow().nodes || distributed != distributes {
            cluster.stored.borrow_mut().nodes = nodes;
            show_nodes(cluster);
            cluster.persist().await?;
        }
        Ok(())
    }

    fn start_heartbeats(&mut self) {
        show_nodes(&self.cluster);
        self.heartbeats_to.retain(|id| self.cluster.peers().contains_key(id));
        for id in self.cluster.peers().into_keys() {
            if self.heartbeats_to.insert(id.clone()) {
                tokio::task::spawn_local(heartbeats::run(self.cluster.clone(), id));
            }
        }
    }
}

/// Checks that the registry still holds this node's cluster. After the loss of a registry, another cluster
/// with the same name may have begun.
fn is_ours(cluster: &Cluster, found: &All) -> Result<(), String> {
    match found.get(CLUSTER) {
        Some(there) if there.value == cluster.stored.borrow().cluster.as_bytes() => Ok(()),
        Some(_) => Err("it has another cluster of this name".into()),
        None => Err(LOST.into()),
    }
}

/// Checks that this node belongs to the cluster. Returns false if it has just created the cluster, and must
/// read the registry again.
async fn join(cluster: &Cluster, found: &All) -> Result<bool, String> {
    let assigned = cluster.roles.assigned();
    let slots = assigned.slots(FIRST).ok_or("this node has no table 0")?;
    let own = Table::of(&cluster.cores.config(), slots);
    let known = cluster.stored.borrow().cluster.clone();
    if known.is_empty() && !assigned.here().is_empty() && found.contains_key(MAP) {
        refuse("it has slots of its own, and a cluster that has begun takes only nodes without data");
    }
    let (Some(there), Some(table)) = (found.get(CLUSTER), found.get(TABLE)) else {
        if !known.is_empty() {
            return Err(LOST.into());
        }
        let id = format!("{:032x}", fastrand::u128(..));
        let table = to_json(&own);
        let entries = [(CLUSTER, &*id), (TABLE, &*table), (NEW_DEFAULTS, "1")];
        cluster.registry.swap(&[(CLUSTER, NEW)], &entries, None).await.map_err(|error| error.to_string())?;
        return Ok(false);
    };
    let there = String::from_utf8_lossy(&there.value).into_owned();
    if !known.is_empty() && known != there {
        refuse("its data directory is of another cluster");
    }
    let table: Table = from_json("the table", &table.value)?;
    if table.slot_hash != own.slot_hash {
        let (there, here) = (&table.slot_hash, &own.slot_hash);
        refuse(&format!(
            "the cluster was made with other settings: its slot_hash is {there}, here {here}; \
             cluster_clients, which sets crc16, must be the same on all nodes"
        ));
    }
    // This node's map is the newer one if the registry is from a backup.
    let newest = found.get(MAP).and_then(|map| from_json::<Map>("the map", &map.value).ok());
    let changed =
        |table: &Table| table.clone().under(cluster.stored.borrow().map.as_ref()).under(newest.as_ref());
    if changed(&table) != changed(&own) {
        refuse(&format!(
            "the cluster was made with other settings: {}, here {}",
            to_json(&table),
            to_json(&own)
        ));
    }
    end_if_copied(cluster, found).await?;
    if known.is_empty() {
        let mut stored = cluster.stored.borrow_mut();
        (stored.cluster, stored.whole) = (there, cluster.boot_id.clone());
    }
    cluster.persist().await?;
    Ok(true)
}

/// Removes this node's entry, so that it is given no copies that would overwrite its data.
async fn leave(cluster: &Cluster, found: &All) -> Result<(), String> {
    let key = format!("{NODES}{}", cluster.id);
    if found.contains_key(&key) {
        cluster.registry.remove(&key).await.map_err(|error| error.to_string())?;
    }
    let others = std::mem::take(&mut cluster.stored.borrow_mut().nodes);
    if others.is_empty() { Ok(()) } else { cluster.persist().await }
}

/// Ends the process if another node has this one's id. The data directory was copied then, and both would
/// serve the same slots.
async fn end_if_copied(cluster: &Cluster, found: &All) -> Result<(), String> {
    let own = entries(found)?.into_iter().find(|(id, _)| *id == cluster.id);
    let Some(there) = own.map(|(_, entry)| entry.peer()).transpose()? else { return Ok(()) };
    let config = cluster.cores.config();
    if there == *cluster.address() || is_own_address(&config, &there) {
        return Ok(());
    }
    // Do not wait long: the other nodes need this node's new address.
    let connected = timeout(PEER_WAIT, PeerNode::connect(&config, &there.host, there.port)).await;
    let Ok(Ok(mut node)) = connected else { return Ok(()) };
    // A previous address of this node may still lead to this process.
    match timeout(CONNECT_WAIT, ask_on(&mut node, &ClusterRequest::Is(cluster.process))).await {
        Err(_) | Ok(Ok(ClusterResponse::Heard { yes: true, .. })) => return Ok(()),
        Ok(_) => {}
    }
    if node.node_id().await.is_ok_and(|id| id == *cluster.id.as_bytes()) {
        refuse(&format!("{there} has the identity of this one: the data directory is a copy"));
    }
    Ok(())
}
