//! The slot map: this node's role for each slot, the shard and core that have it, and whether commands on it must wait.
//!
//! Each core has a copy, and so has the replication thread, which makes all changes.

use super::placement::Placement;
use haypile_base::slot::assignment::{Assignment, Peer, Role};
use haypile_base::slot::set::{self, SlotSet, TableSlots};
use haypile_base::slot::{CoreId, ShardId, Slot, SlotHash, TableId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

/// For assertions: the ticket of the last map that was sent to the cores.
pub static LAST_MAP_TICKET: AtomicU64 = AtomicU64::new(0);

/// Slots on which no command may begin, because they are about to move.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Pause {
    /// They go to another node. Their data stays here until they have gone, so what only reads it may end later.
    ToNode(TableSlots),
    /// They go to another shard, in every table.
    ToShard(SlotSet),
}

/// Where every slot is. Cheap to clone.
#[derive(Clone, Debug)]
pub struct SlotMap {
    /// None: classic mode, in which this node is the primary of all slots.
    assigned: Option<Arc<Assignment>>,
    placement: Placement,
    /// The owner of each shard, by shard number.
    owners: Arc<[CoreId]>,
    pause: Option<Arc<Pause>>,
    /// In a cluster: where other nodes reach this one.
    own: Option<Arc<Peer>>,
    /// Where commands without keys run.
    any_shard: ShardId,
    /// Slots that this node cannot begin to serve, and for which clients should not wait.
    damaged: Option<Arc<TableSlots>>,
    /// The tables that no node serves until their restore has ended.
    restoring: Arc<[TableId]>,
}

impl SlotMap {
    /// Of a node in classic mode. `owners`: by shard.
    pub fn new(placement: Placement, owners: Vec<CoreId>) -> SlotMap {
        assert_eq!(owners.len(), usize::from(placement.shard_count()), "every shard has an owner");
        SlotMap {
            assigned: None,
            placement,
            owners: owners.into(),
            pause: None,
            own: None,
            any_shard: ShardId(0),
            damaged: None,
            restoring: Arc::default(),
        }
    }

    /// The same with other roles. None: classic mode.
    pub fn assign(&self, assigned: Option<Arc<Assignment>>) -> SlotMap {
        SlotMap { assigned, ..self.clone() }
    }

    pub fn with_damaged(&self, slots: TableSlots) -> SlotMap {
        SlotMap { damaged: Some(Arc::new(slots)), ..self.clone() }
    }

    pub fn with_restoring(self, tables: impl IntoIterator<Item = TableId>) -> SlotMap {
        SlotMap { restoring: tables.into_iter().collect(), ..self }
    }

    pub fn is_restoring(&self, table: TableId) -> bool {
        self.restoring.contains(&table)
    }

    pub(crate) fn is_damaged(&self, table: TableId, slot: Slot) -> bool {
        self.damaged.as_ref().is_some_and(|slots| set::holds(slots, table, slot))
    }

    /// The same for a node of a cluster with this address.
    pub fn reached_at(&self, own: Option<Arc<Peer>>) -> SlotMap {
        SlotMap { own, ..self.clone() }
    }

    pub fn own(&self) -> Option<&Arc<Peer>> {
        self.own.as_ref()
    }

    /// The same with another shard for commands without keys, since the disk of the first has failed.
    pub fn with_any_shard(&self, any_shard: ShardId) -> SlotMap {
        SlotMap { any_shard, ..self.clone() }
    }

    pub fn any_shard(&self) -> ShardId {
        self.any_shard
    }

    /// The same shards and owners with another placement of the slots.
    pub fn placed(&self, placement: Placement) -> SlotMap {
        SlotMap { placement, ..self.clone() }
    }

    /// The same with these slots paused, and no others.
    pub fn paused(&self, pause: Option<Pause>) -> SlotMap {
        SlotMap { pause: pause.map(Arc::new), ..self.clone() }
    }

    /// This node's role for each slot, in sharding mode.
    pub fn assigned(&self) -> Option<&Arc<Assignment>> {
        self.assigned.as_ref()
    }

    /// Whether this node knows the table. `databases`: as many as there are in classic mode.
    pub fn has_table(&self, table: TableId, databases: u32) -> bool {
        self.assigned.as_ref().map_or(table.0 < databases, |assigned| assigned.slots(table).is_some())
    }

    pub fn role(&self, table: TableId, slot: Slot) -> &Role {
        self.assigned.as_ref().map_or(&Role::Primary, |assigned| assigned.role(table, slot))
    }

    /// Whether this node covers a slot in requests about all keys. In a cluster, only the slot's primary does.
    pub fn answers_for(&self, table: TableId, slot: Slot) -> bool {
        self.own.is_none() || self.role(table, slot).is_primary()
    }

    /// In a cluster: where the primary of a slot is, as far as it is known.
    pub fn node_of(&self, table: TableId, slot: Slot) -> Arc<Peer> {
        match self.role(table, slot) {
            Role::Moved(peer) | Role::Leaving(peer) | Role::Follows(peer) => peer.clone(),
            Role::Primary | Role::Absent => self.own.as_ref().expect("asked in a cluster only").clone(),
        }
    }

    /// In a cluster: the primaries of a table, each with its slots.
    pub fn primaries(&self, table: TableId) -> BTreeMap<Arc<Peer>, SlotSet> {
        let count = self.assigned.as_ref().and_then(|assigned| assigned.slots(table)).unwrap_or(0);
        let mut all = BTreeMap::<_, SlotSet>::new();
        for slot in (0..count).map(Slot) {
            all.entry(self.node_of(table, slot)).or_default().insert(slot);
        }
        all
    }

    /// In a cluster: whether one node has all keys of a table, or with None of all tables.
    pub fn is_on_one_node(&self, table: Option<TableId>) -> bool {
        let slots = self.assigned.iter().flat_map(|assigned| assigned.iter());
        let slots = slots.filter(|(of, ..)| table.is_none_or(|table| table == *of));
        let mut nodes = slots.map(|(table, slot, _)| self.node_of(table, slot));
        nodes.next().is_none_or(|first| nodes.all(|node| node == first))
    }

    /// In a cluster: whether this node has all keys of a table.
    pub fn has_all(&self, table: TableId) -> bool {
        self.role(table, Slot(0)).is_primary() && self.is_on_one_node(Some(table))
    }

    /// The hash from a table's keys to its slots. `usual`: of tables without a number of slots of their own.
    pub fn hash_of(&self, table: TableId, usual: SlotHash) -> SlotHash {
        self.assigned.as_ref().map_or(usual, |assigned| assigned.hash_of(table, usual))
    }

    pub fn pause(&self) -> Option<&Pause> {
        self.pause.as_deref()
    }

    pub fn is_paused(&self, table: TableId, slot: Slot) -> bool {
        match self.pause() {
            None => false,
            Some(Pause::ToNode(slots)) => set::holds(slots, table, slot),
            Some(Pause::ToShard(slots)) => slots.contains(&slot),
        }
    }

    /// Whether all commands are served, on whatever keys.
    pub fn serves_all(&self) -> bool {
        self.assigned.is_none() && self.pause.is_none()
    }

    /// Whether this node may write the slot now.
    pub fn may_write(&self, table: TableId, slot: Slot) -> bool {
        *self.role(table, slot) == Role::Primary && !self.is_paused(table, slot)
    }

    pub fn placement(&self) -> &Placement {
        &self.placement
    }

    pub fn shard_of(&self, slot: Slot) -> ShardId {
        self.placement.shard_of(slot)
    }

    pub fn is_single(&self) -> bool {
        self.placement.shard_count() == 1
    }

    pub fn owner(&self, shard: ShardId) -> CoreId {
        self.owners[usize::from(shard.0)]
    }

    /// By shard.
    pub fn owners(&self) -> &[CoreId] {
        &self.owners
    }

    pub fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        self.placement.shards()
    }

    pub fn slots(&self) -> u32 {
        u32::from(self.placement.slots())
    }
}
