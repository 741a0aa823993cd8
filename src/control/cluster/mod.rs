//! This node as a member of a cluster. It applies the newest map, except where it has promised an election
//! otherwise.
//!
//! The crate `haypile_cluster` makes the decisions. This module sends the messages, keeps `cluster.json`, and
//! changes the node's roles.
//!
//! The documentation of that crate describes the protocol. Its steps happen here:
//!
//! 1. `registry.rs` reads the registry twice a second. `Cluster::align` then brings this node's roles in line
//!    with the map, and begins a term for the slots that it gains.
//! 2. `heartbeats.rs` sends the heartbeats and collects lease grants. `Cluster::renew` publishes the end of
//!    the lease, which each core checks once in every turn. `lapses.rs` gives up the slots that would end it.
//!    `overview.rs` measures the statistics that the heartbeats carry.
//! 3. On the cluster leader, `manager.rs` runs elections. A voter responds in `votes.rs`, after it
//!    has written its promise to `cluster.json` (`state_file.rs`).
//! 4. Also on the leader, `planning.rs` runs the planner twice a second, writes its result into the map, and
//!    removes fulfilled placement requests. `balancing.rs` adds what the cluster moves without an operator.
//! 5. On a primary, `membership.rs` pauses slots to change their members, and `hand_over.rs` writes the map
//!    that gives them another primary. `shutdown.rs` does the same for all slots of a node that stops, and
//!    `step_down.rs` for one that `health.rs` or `overload.rs` finds unable to serve. `unwritten_log.rs`
//!    brings about an election where a full disk prevents even that.
//! 6. When nothing else is going on, `shard_balance.rs` evens out the node's own cores.
//!
//! `shared/` keeps functions, scripts and users the same on all nodes. `failed_disk.rs` goes on after a disk has failed.
//! `restart.rs` has other copies confirm the data that a process finds at its start.
//! `full_syncs.rs` keeps the slots that are being copied from holding up the others, and `full_disks.rs` keeps deletions
//! going when most disks are full.
//! `invariants.rs` checks the lease, the promises and the map against each other.

mod balancing;
mod client_ports;
pub mod copies;
mod copy_rate;
mod damage;
pub mod failed_disk;
mod full_disks;
mod full_syncs;
mod hand_over;
mod health;
mod heartbeats;
mod invariants;
mod lapses;
mod manager;
mod membership;
mod names;
mod overload;
pub(crate) mod overview;
mod planning;
mod registry;
mod restart;
pub mod saved;
mod shard_balance;
mod shared;
mod shutdown;
pub(crate) mod state_file;
mod step_down;
mod unwritten_log;
mod votes;

use crate::common::cores::Cores;
use crate::primary::replica_list;
use crate::slots::moves::Moves;
use crate::slots::roles::{NewTerms, Roles};
use copy_rate::CopyRate;
use haypile_base::clock::boot_ms;
use haypile_base::error::ClientError;
use haypile_base::meter::Uses;
use haypile_base::resp::reply::Reply as Answer;
use haypile_base::slot::assignment::{Assignment, Peer, Role};
use haypile_base::slot::set::{self, SlotSet, TableSlots};
use haypile_base::slot::{Slot, TableId};
use haypile_base::util::exit;
use haypile_base::util::secret::Hashed;
use haypile_cluster::change::{Event, describe, next_epoch, write};
use haypile_cluster::entries::{from_json, to_json};
use haypile_cluster::health::{STARTING, Stalls};
use haypile_cluster::layout::RestrictedTables;
use haypile_cluster::lease::Lease;
use haypile_cluster::map::{AddedTable, ChangedGroups, FIRST, Map, ReplicaGroup};
use haypile_cluster::member::{Disk, Heartbeat, Member};
use haypile_cluster::messages::{ClusterRequest, ClusterResponse};
use haypile_cluster::overload::Overload;
use haypile_cluster::placement;
use haypile_cluster::registry::{AnyRegistry, Found};
use haypile_cluster::roles::LocalNode;
use haypile_cluster::space::{Sizes, Space};
use haypile_commands::acl::users::{self, NamedTable};
use haypile_engine::scheduler::messages::CoreRequest;
use haypile_io::peer::PeerNode;
use haypile_replication::protocol::status::{Link, PrimaryLinkStatus};
use overview::Measured;
use shared::SharedState;
use state_file::ClusterFile;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, timeout};

pub(crate) use names::connect_for_clients;
pub use registry::run;
pub(crate) use shard_balance::is_calm;
pub use shared::{answer as answer_shared, recall_shared_state};
pub use shutdown::run as give_away;

/// How long to wait for an unknown node to appear in the registry, which is read more often than this.
const PEER_WAIT: Duration = Duration::from_secs(1);
const PEER_POLL_EVERY: Duration = Duration::from_millis(20);

const LEFT_OUT: &str =
    "the cluster has begun without the data of this node, which keeps it and takes no part";

/// All entries of the registry, by key.
type All = BTreeMap<String, Found>;

pub struct Cluster {
    pub cores: Rc<Cores>,
    roles: Rc<Roles>,
    pub moves: Rc<Moves>,
    registry: AnyRegistry,
    id: String,
    /// Where the others reach this node.
    address: RefCell<Arc<Peer>>,
    /// The boot id of this node's machine.
    boot_id: String,
    /// Tells this process from one that runs on a copy of its directory.
    process: u64,
    stored: RefCell<ClusterFile>,
    /// The path of `cluster.json`, locked while the file is written.
    file: Mutex<PathBuf>,
    member: RefCell<Member>,
    lease: RefCell<Lease>,
    /// The nodes that have not answered the last heartbeat.
    silent: RefCell<BTreeSet<String>>,
    /// The epoch of the last map that the cores have applied.
    in_force: Cell<u32>,
    /// Slots that this node is about to serve.
    taking: RefCell<TableSlots>,
    /// Slots that it leads but does not serve, because their lease is not renewed.
    lapsed: RefCell<TableSlots>,
    /// Slots that it leads but does not serve, because a disk has failed.
    unserved: RefCell<TableSlots>,
    /// Slots that are paused while their new replica groups are written to the registry.
    giving: RefCell<TableSlots>,
    copy_requests: RefCell<full_syncs::Requests>,
    disk: Cell<Disk>,
    uses: RefCell<Uses>,
    /// The free space and the slot sizes that this node reports to the registry. None before the first
    /// measurement.
    space: RefCell<Option<Space>>,
    /// The sizes of slots, combined from all nodes' reports.
    sizes: RefCell<Sizes>,
    copy_rate: RefCell<CopyRate>,
    /// Nodes that are being drained.
    leaving: RefCell<BTreeSet<String>>,
    /// The machines and racks of all nodes.
    places: RefCell<BTreeMap<String, placement::Node>>,
    /// Why slots do not yet have the members that the map asks for.
    hindrances: RefCell<Vec<String>>,
    /// The nodes whose version does not know the cluster's tables, or their layouts. They take no part,
    /// because a map that they wrote would remove tables or split them.
    outsiders: RefCell<BTreeSet<String>>,
    /// Notified when heartbeats should be sent at once, or the registry may have changed.
    changed: watch::Sender<()>,
    measured: Measured,
    shared: SharedState,
    balancing: balancing::Balancing,
    restart: restart::Restart,
    stalls: RefCell<Stalls>,
    overload: RefCell<Overload>,
    /// It cannot hand its slots over, and sends no heartbeats until others have been elected.
    awaits_election: Cell<bool>,
    /// Startup has determined which data this node has.
    is_ready: Cell<bool>,
}

impl Cluster {
    /// None if the node is in no cluster.
    pub fn new(cores: &Rc<Cores>, roles: &Rc<Roles>, moves: &Rc<Moves>) -> Option<Rc<Cluster>> {
        let (registry, address) = cores.node.cluster.clone()?;
        let file = state_file::path(&cores.node.data_dir);
        let stored = state_file::read(&file).unwrap_or_else(|why| {
            tracing::error!(why, "what this node has promised its cluster is not known. Exiting");
            exit::now(1.into());
        });
        let boot_id = match replica_list::boot_id() {
            // Without a boot id, every start of the process counts as a reboot.
            unknown if unknown.is_empty() => fastrand::u64(..).to_string(),
            boot => boot,
        };
        let cluster = Rc::new(Cluster {
            cores: cores.clone(),
            roles: roles.clone(),
            moves: moves.clone(),
            registry,
            id: cores.node.run_id.clone(),
            address: RefCell::new(address),
            boot_id: failed_disk::boot_id(boot_id, cores),
            process: fastrand::u64(..),
            member: RefCell::new(Member::new(boot_ms(), stored.promises.clone())),
            restart: restart::Restart::new(stored.map.is_none()),
            stalls: RefCell::default(),
            overload: RefCell::default(),
            stored: RefCell::new(stored),
            file: Mutex::new(file),
            lease: RefCell::default(),
            silent: RefCell::default(),
            in_force: Cell::default(),
            taking: RefCell::default(),
            lapsed: RefCell::default(),
            unserved: RefCell::default(),
            awaits_election: Cell::new(false),
            giving: RefCell::default(),
            copy_requests: RefCell::default(),
            disk: Cell::default(),
            uses: RefCell::default(),
            space: RefCell::default(),
            sizes: RefCell::default(),
            copy_rate: RefCell::default(),
            leaving: RefCell::default(),
            places: RefCell::default(),
            hindrances: RefCell::default(),
            outsiders: RefCell::default(),
            changed: watch::channel(()).0,
            measured: Measured::default(),
            shared: SharedState::new(&cores.node.data_dir).unwrap_or_else(|why| registry::refuse(&why)),
            balancing: balancing::Balancing::default(),
            is_ready: Cell::default(),
        });
        registry::show_nodes(&cluster);
        cluster.note_own_ports();
        cluster.show_view();
        copies::count(&cluster);
        cluster.name_tables();
        cluster.note_standby();
        saved::keep_logs_at_start(&cluster);
        cluster.renew();
        let decides = moves.cluster.set(cluster.clone());
        assert!(decides.is_ok(), "a node is in one cluster");
        Some(cluster)
    }

    /// Answers another node of the cluster.
    pub async fn answer(self: &Rc<Self>, request: &[u8]) -> Answer {
        let answer = match from_json("the question", request) {
            Ok(_) if !self.is_ready.get() => Err(STARTING.into()),
            Ok(request) => self.answer_to(request).await,
            Err(why) => Err(why),
        };
        match answer {
            Ok(reply) => Answer::bulk(to_json(&reply)),
            Err(why) => Answer::Error(ClientError::new(format!("ERR {}", why.replace(['\r', '\n'], " ")))),
        }
    }

    async fn answer_to(self: &Rc<Self>, request: ClusterRequest) -> Result<ClusterResponse, String> {
        let epoch = self.epoch();
        let heard = |yes| ClusterResponse::Heard { yes, epoch, hangs: false };
        Ok(match request {
            ClusterRequest::Beat(heartbeat) if self.outsiders.borrow().contains(&heartbeat.from) => {
                return Err("this cluster has tables, which that version does not know".into());
            }
            ClusterRequest::Beat(mut heartbeat) => {
                let map = heartbeat.map.take();
                if heartbeat.epoch > epoch {
                    self.learn_soon(map);
                }
                let yes = self.member.borrow_mut().on_heartbeat(&heartbeat, epoch, boot_ms());
                ClusterResponse::Heard { yes, epoch: self.in_force.get(), hangs: self.measured.hangs() }
            }
            ClusterRequest::Would(call) => {
                // Its vote counts only together with all others, and a failed election stops the slots for a while.
                let is_in_vain = failed_disk::has_lost_records(self) && !self.heartbeat().silent.is_empty();
                heard(!is_in_vain && votes::may_vote(self, &call).is_ok())
            }
            ClusterRequest::Vote(call) => {
                let own = self.clone();
                ClusterResponse::Voted(to_its_end(async move { votes::cast(&own, call).await }).await?)
            }
            ClusterRequest::Map => ClusterResponse::Map(self.stored.borrow().map.clone()),
            ClusterRequest::Sync => {
                self.cores.sync_logs().await;
                heard(true)
            }
            ClusterRequest::Has => {
                ClusterResponse::Has(self.id.clone(), votes::positions(self, |_, _| true).await)
            }
            ClusterRequest::Clients => ClusterResponse::Clients(overview::clients::own(self).await),
            ClusterRequest::Health => ClusterResponse::Health(health::now(self)),
            ClusterRequest::Is(process) => heard(process == self.process),
        })
    }

    /// Sends a request to a node, on a new connection.
    async fn ask(self: &Rc<Self>, node: &str, request: &ClusterRequest) -> Result<ClusterResponse, String> {
        if node == self.id {
            return self.answer_to(request.clone()).await;
        }
        let peer = self.peer(node).await?;
        ask_on(&mut self.connect(node, &peer).await?, request).await
    }

    /// Connects to a node and checks its id. If its data directory was lost, another node may have its
    /// address now, without its promises.
    async fn connect(&self, node: &str, peer: &Peer) -> Result<PeerNode, String> {
        let failed = |error: std::io::Error| error.to_string();
        let there = PeerNode::connect(&self.cores.config(), &peer.host, peer.port).await;
        let mut there = there.map_err(failed)?;
        match there.node_id().await.map_err(failed)? == *node.as_bytes() {
            true => Ok(there),
            false => Err("another node has its address".into()),
        }
    }

    /// Waits for a node's address. A new node's heartbeat may arrive before the registry is read again.
    async fn peer(&self, node: &str) -> Result<Arc<Peer>, String> {
        let known = async {
            loop {
                match self.peers().remove(node) {
                    Some(peer) => return peer,
                    None => sleep(PEER_POLL_EVERY).await,
                }
            }
        };
        timeout(PEER_WAIT, known).await.map_err(|_| "its address is not known".to_owned())
    }

    /// The epoch of the newest map that this node knows, or 0.
    fn epoch(&self) -> u32 {
        self.stored.borrow().map.as_ref().map_or(0, Map::epoch)
    }

    /// An event for a change that this node makes. None if `what` is empty.
    fn event(&self, what: String) -> Option<Event> {
        (!what.is_empty()).then(|| Event::new(self.address().to_string(), what))
    }

    fn address(&self) -> Arc<Peer> {
        self.address.borrow().clone()
    }

    /// The address that CONFIG SET has given to this node, if it is not in use yet.
    fn new_address(&self) -> Option<Arc<Peer>> {
        let (host, port) = self.cores.config().own_address().ok().flatten()?;
        Some(Arc::new(Peer { host, port })).filter(|new| *new != self.address())
    }

    fn address_of(&self, node: &str) -> String {
        self.stored.borrow().nodes.get(node).cloned().unwrap_or_else(|| format!("{node}?"))
    }

    /// The other nodes, by id.
    fn peers(&self) -> BTreeMap<String, Arc<Peer>> {
        let (stored, outsiders) = (self.stored.borrow(), self.outsiders.borrow());
        let others = stored.nodes.iter().filter(|(id, _)| **id != self.id && !outsiders.contains(*id));
        others.filter_map(|(id, address)| Some((id.clone(), Arc::new(Peer::parse(address)?)))).collect()
    }

    /// The other nodes whose heartbeats arrive.
    fn heard(&self) -> BTreeSet<String> {
        self.member.borrow().heartbeats(boot_ms()).map(|said| said.from.clone()).collect()
    }

    fn hears(&self, id: &str) -> bool {
        self.member.borrow().heartbeats(boot_ms()).any(|said| said.from == id)
    }

    fn heartbeat(&self) -> Heartbeat {
        let (member, stored, now_ms) = (self.member.borrow(), self.stored.borrow(), boot_ms());
        let groups = stored.groups().map(|(group, _)| group);
        let is_voter = |group: &&ReplicaGroup| group.voters().any(|voter| *voter == self.id);
        let copied = groups.filter(|group| is_voter(group) && group.primary != self.id);
        let primaries: BTreeSet<&String> = copied.map(|group| &group.primary).collect();
        let misses =
            primaries.into_iter().filter(|of| !member.has_granted_lease(of, now_ms)).cloned().collect();
        let heard: BTreeSet<&str> = member.heartbeats(now_ms).map(|heartbeat| &*heartbeat.from).collect();
        let silent =
            stored.nodes.keys().filter(|id| **id != self.id && !heard.contains(&***id)).cloned().collect();
        let for_election = set::union(&failed_disk::given_up(self), &restart::given_up(self));
        Heartbeat {
            from: self.id.clone(),
            start: self.boot_id.clone(),
            epoch: stored.map.as_ref().map_or(0, Map::epoch),
            misses,
            has_promised: !member.promises().is_empty(),
            open: set::union(&member.given_up(&self.id), &for_election),
            has_restarted: !self.restart.has_caught_up() && self.restart.waits(),
            report: self.measured.report(),
            silent,
            disk: self.disk.get(),
            map: None,
            uses: self.uses.borrow().clone(),
            copy_apart: TableSlots::new(),
        }
    }

    /// Whether writes to a table wait for no replica.
    fn is_async(&self, table: TableId) -> bool {
        self.cores.published.is_async(table, self.cores.config().consensus_level)
    }

    async fn persist(&self) -> Result<(), String> {
        let file = self.file.lock().await;
        let promises = self.member.borrow().promises().to_vec();
        let mut stored = self.stored.borrow().clone();
        stored.promises = promises;
        state_file::write(&file, &stored).await
    }

    /// Another node has a newer map. If it has not sent the map along, it is read from the registry.
    fn learn_soon(self: &Rc<Self>, text: Option<String>) {
        let map = text.and_then(|text| from_json::<Map>("the map", text.as_bytes()).ok());
        let Some(map) = map else { return self.changed.send_replace(()) };
        let own = self.clone();
        tokio::task::spawn_local(async move {
            if let Err(why) = own.learn(map).await {
                tracing::warn!(why, "this node does not do yet what the cluster's map says");
            }
        });
    }

    /// Writes the map that follows `map` by these changes, and applies it.
    async fn change_map(&self, map: &Map, changed: &ChangedGroups) -> Result<(), String> {
        let (epoch, before) = next_epoch(&*self.registry, map).await?;
        let next = map.with(epoch, changed);
        let event = self.event(describe(map, changed, |node| self.address_of(node)));
        write(&*self.registry, before, &next, event).await?;
        self.learn(next).await
    }

    /// Adopts and applies a map, if it is newer.
    async fn learn(&self, map: Map) -> Result<(), String> {
        if map.epoch() <= self.epoch() {
            return Ok(());
        }
        if map.slots() > self.cores.node.map().placement().slots() {
            return Err(format!("the map has {} slots, which is more than this node has", map.slots()));
        }
        if self.is_left_out(&map).await {
            return Err(LEFT_OUT.into());
        }
        // A newer map may have arrived during the wait.
        if map.epoch() > self.epoch() {
            self.adopt_map(map);
        }
        let stored = self.persist().await;
        self.align().await.and(stored)
    }

    /// As `align`, for callers that can leave a failure to the next poll of the registry.
    async fn align_or_warn(&self) {
        if let Err(why) = self.align().await {
            tracing::warn!(why, "this node does not do yet what the cluster's map says");
        }
    }

    /// Whether the cluster has begun without this node's data, which applying the map would delete.
    async fn is_left_out(&self, map: &Map) -> bool {
        let is_new = self.stored.borrow().map.is_none();
        let is_named = || map.groups().any(|(group, _)| group.copies().any(|node| *node == self.id));
        is_new && !is_named() && votes::positions(self, |_, _| true).await.has_data()
    }

    fn adopt_map(&self, map: Map) {
        invariants::check_new_map(self, &map);
        self.member.borrow_mut().note_map(map.epoch());
        {
            let stored = &mut *self.stored.borrow_mut();
            let joined = stored.map.as_ref().map(|map| map.joined_by(&self.id)).unwrap_or_default();
            set::each(&joined).for_each(|(table, slot)| set::add(&mut stored.dropped, table, &[slot].into()));
            let surplus = stored.map.as_ref().map(|before| before.surplus_of(&self.id, &map));
            stored.dropped = set::union(&stored.dropped, &surplus.unwrap_or_default());
            for wanted in [map.joined_by(&self.id), map.copied_by(&self.id)] {
                stored.dropped = set::without(&stored.dropped, &wanted);
            }
            stored.map = Some(map);
        }
        self.note_standby();
        // Some slots may have another primary now.
        self.show_view();
        self.renew();
        copies::count(self);
        self.name_tables();
        let cores = self.cores.clone();
        // The cores disconnect clients whose table is gone or has a new password.
        tokio::task::spawn_local(async move { cores.ask_cores(CoreRequest::TakeUsers { by: 0 }).await });
        self.changed.send_replace(());
    }

    fn note_standby(&self) {
        self.cores.published.set_standby(self.stored.borrow().map.as_ref().and_then(Map::standby).is_some());
    }

    /// Lets clients log in by the names of tables.
    fn name_tables(&self) {
        let stored = self.stored.borrow();
        let named = |added: &AddedTable| {
            let password = Hashed::parse(added.password.as_ref()?.as_bytes())?;
            Some(NamedTable { name: added.name.clone(), number: added.number, password })
        };
        users::change(|users| users.set_tables(stored.map.iter().flat_map(Map::added).filter_map(named)));
    }

    /// The roles that follow from the map and the promises.
    fn wanted(&self) -> Assignment {
        let (now, stored, peers) = (self.roles.assigned(), self.stored.borrow(), self.peers());
        let Some(map) = &stored.map else { return (*now).clone() };
        let (member, address) = (&self.member.borrow(), &self.address());
        let (id, start, dropped) = (&self.id, &self.boot_id, &stored.dropped);
        let mut next = LocalNode { id, start, address, member, peers: &peers, dropped }.roles(&now, map);
        let unserved = set::union(&self.lapsed.borrow(), &restart::unconfirmed(self));
        let unserved = set::union(&unserved, &self.roles.awaiting_copies());
        next.set_all(&set::common(&next.own(), &unserved), &Role::Leaving(address.clone()));
        failed_disk::restrict(self, &mut next);
        next
    }

    /// Brings the roles in line with the map and the promises.
    async fn align(&self) -> Result<(), String> {
        let epoch = self.epoch();
        self.renew();
        let has_new_layout = self.restricted() != *self.moves.changes.restricted.borrow();
        let has_new_roles = self.wanted() != *self.roles.assigned();
        let has_new_links = !self.roles.would_keep_links(&full_syncs::apart(self));
        if has_new_roles || has_new_links || has_new_layout || self.new_address().is_some() {
            self.align_after_others().await?;
        }
        // Dropped slots are gone now, unless a newer map has arrived meanwhile that is not applied yet.
        if self.epoch() == epoch {
            self.stored.borrow_mut().dropped.clear();
        }
        self.in_force.set(epoch);
        self.show_epochs();
        let bounds = self.stored.borrow().map.as_ref().map(|map| map.bounds_of(&self.id));
        self.cores.published.disk_use.set_table_bounds(bounds.unwrap_or_default());
        self.renew();
        Ok(())
    }

    fn restricted(&self) -> RestrictedTables {
        self.stored.borrow().map.as_ref().map(RestrictedTables::of).unwrap_or_default()
    }

    /// Publishes the epochs for CLUSTER INFO and related commands.
    fn show_epochs(&self) {
        let stored = self.stored.borrow();
        let own = stored.groups().filter(|(group, _)| group.primary == self.id);
        let own = own.map(|(group, _)| group.epoch).max();
        self.cores.published.set_epochs(stored.map.as_ref().map_or(0, Map::epoch), own.unwrap_or(0));
    }

    async fn align_after_others(&self) -> Result<(), String> {
        let change = match self.moves.changes.begin().await {
            Some(change) => change,
            None => {
                // A move of slots is in the way, and can be repeated later.
                self.moves.progress.cancel();
                self.moves.changes.begin().await.ok_or("other slots are changing hands")?
            }
        };
        self.refuse_to_lose().await?;
        if let Some(new) = self.new_address() {
            tracing::info!(address = %new, "other nodes are told where this one is now");
            let before = self.address.replace(new.clone());
            change.rename(&before, new).await;
        }
        let (now, next) = (self.roles.assigned(), self.wanted());
        // The cores learn of layouts together with the roles, because the old roles may split a table.
        let had_others = self.moves.changes.restricted.replace(self.restricted()) != self.restricted();
        self.roles.copy_apart(full_syncs::apart(self));
        if next == *now {
            self.roles.end_links(&next, &TableSlots::new()).await;
            self.roles.resume_links();
            if had_others {
                change.announce_again().await;
            }
            return Ok(());
        }
        let terms = self.new_terms_of(&set::without(&next.own(), &now.own()));
        *self.taking.borrow_mut() = next.own();
        self.renew();
        let done = self.roles.begin_terms(&change, next, &terms).await;
        self.restart.note_led(&self.roles.assigned().own());
        self.taking.borrow_mut().clear();
        self.renew();
        done
    }

    /// Tables that the map does not name are deleted. Before the first map that names tables, that could be
    /// data which this node has brought along, so the process exits instead.
    async fn refuse_to_lose(&self) -> Result<(), String> {
        let all = match &*self.stored.borrow() {
            ClusterFile { names_tables: false, map: Some(map), .. } => map.all(),
            _ => return Ok(()),
        };
        if let Some(at) = self.cores.positions().await.iter().find(|at| !all.contains_key(&at.table)) {
            let table = at.table.0;
            registry::refuse(&format!(
                "database {table} has data here, and the cluster's map does not name it: it would be deleted"
            ));
        }
        self.stored.borrow_mut().names_tables = true;
        self.persist().await
    }

    fn new_terms_of(&self, slots: &TableSlots) -> NewTerms {
        let (stored, led, mut terms) = (self.stored.borrow(), self.restart.led(), NewTerms::new());
        for (group, of) in stored.groups() {
            let Some(slots) = slots.get(&group.table).filter(|slots| !of.is_disjoint(slots)) else {
                continue;
            };
            for slot in of.intersection(slots) {
                // Lost records of an earlier process must not share their positions with new ones.
                let anew = !set::holds(&led, group.table, *slot);
                terms.entry((group.epoch, anew)).or_default().entry(group.table).or_default().insert(*slot);
            }
        }
        terms
    }

    /// Tells the cores until when they may serve clients.
    fn renew(&self) {
        let (assigned, taking) = (self.roles.assigned(), self.taking.borrow());
        // Slots that are being handed over are paused anyway, and must not stop the others.
        let own = set::without(&assigned.own(), &self.giving.borrow());
        let leaving = assigned.leaving().remove(&self.address()).unwrap_or_default();
        let given_up = self.member.borrow().given_up(&self.id);
        // After a start, the node does not know who owns its slots until it has applied a map. From then on,
        // slots that wait for an election, as after a power failure, stop only a node that has no others.
        let is_known = self.in_force.get() > 0 && !own.is_empty();
        let is_undecided = *assigned.role(FIRST, Slot(0)) == Role::Absent
            || !is_known
                && !set::without(&set::without(&leaving, &self.lapsed.borrow()), &given_up).is_empty();
        let served = [&own, &*taking].into_iter().filter(|slots| !slots.is_empty());
        let until_ms = served.map(|slots| self.lease_for(slots));
        let until_ms = if is_undecided { 0 } else { until_ms.min().unwrap_or(u64::MAX) };
        invariants::check(self, &own, until_ms);
        self.cores.published.set_lease(until_ms);
    }

    /// Until when this node may serve these slots as their primary.
    fn lease_for(&self, slots: &TableSlots) -> u64 {
        let (stored, lease) = (self.stored.borrow(), self.lease.borrow());
        if set::meet(&self.member.borrow().given_up(&self.id), slots) {
            return 0;
        }
        let is_meant = |(group, of): &(&ReplicaGroup, &SlotSet)| {
            slots.get(&group.table).is_some_and(|slots| !of.is_disjoint(slots))
        };
        let groups = stored.groups().filter(is_meant);
        let until_ms = groups.map(|(group, _)| match group.primary == self.id {
            true => lease.until_ms(&self.id, group.voters()),
            false => 0,
        });
        until_ms.min().unwrap_or(0)
    }

    /// Records that this node has caught up, so that it again has everything that it may have lost before its
    /// start.
    async fn note_caught_up(&self) -> Result<(), String> {
        let is_whole = self.stored.borrow().whole == self.boot_id;
        if is_whole && self.restart.has_caught_up() || self.stored.borrow().map.is_none() {
            return Ok(());
        }
        // Its primaries have every record that it had acknowledged, so it is enough to have caught up with
        // them.
        let has_all = |(_, facts): &(Arc<Peer>, PrimaryLinkStatus)| {
            facts.link == Link::Connected && facts.caught_up && facts.missing.is_empty()
        };
        let (assigned, links) = (self.roles.assigned(), self.roles.links());
        let is_unsettled = !assigned.leaving().is_empty() || !self.cores.failed_slots().is_empty();
        if is_unsettled || self.roles.lacks_links() || !links.iter().all(has_all) {
            return Ok(());
        }
        self.restart.note_caught_up();
        self.stored.borrow_mut().whole = self.boot_id.clone();
        if is_whole { Ok(()) } else { self.persist().await }
    }
}

/// Runs a future to completion even if the caller gives up, because a change of roles must not stop halfway.
async fn to_its_end<T: 'static>(
    what: impl Future<Output = Result<T, String>> + 'static,
) -> Result<T, String> {
    tokio::task::spawn_local(what).await.map_err(|error| error.to_string())?
}

async fn ask_on(there: &mut PeerNode, request: &ClusterRequest) -> Result<ClusterResponse, String> {
    let said = there.ask(&["HAYPILE-CLUSTER", &to_json(request)]).await;
    from_json("its answer", said.map_err(|error| error.to_string())??.as_bytes())
}
