//! What the links report about their replicas, and which replica has which records.

use haypile_base::clock::steady_ms;
use haypile_base::limits;
use haypile_base::node_id::NodeId;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_engine::scheduler::messages::LogEnd;
use haypile_replication::protocol::replica::DISK_FULL;
use haypile_replication::protocol::status::ReplicaStatus;
use haypile_storage::binlog::Lsn;
use rustc_hash::FxHashMap;
use std::sync::Arc;
use tokio::sync::Notify;

/// A replica or change capture, as its link reports it.
#[derive(Clone, Default)]
pub struct AttachedReplica {
    pub facts: ReplicaStatus,
    /// A change capture stores nothing, so WAIT, `min-replicas-to-write` and `consensus-level` do not count
    /// it.
    pub is_capture: bool,
    /// A Redis stores the data, so WAIT counts it. But this node cannot recover records from it, and it
    /// cannot take over at once.
    pub is_redis: bool,
    /// By shard of this node: the LSN that it has acknowledged as applied, and as durable.
    pub applied: Vec<Lsn>,
    pub durable: Vec<Lsn>,
    /// By shard: the LSN from which it needs the log.
    pub needs: Vec<Option<Lsn>>,
    /// Bytes of each shard's log that may be kept for it beyond the settings.
    pub extra_log_bytes: u64,
    /// Its node id, once it has subscribed.
    pub node: Option<NodeId>,
    /// It is also sent side messages: function libraries and pub/sub messages.
    pub wants_side_messages: bool,
    /// The slots that it replicates. None means all.
    pub slots: Option<Arc<TableSlots>>,
    /// Those that this link copies in full before it sends their records.
    pub(crate) copied: Arc<TableSlots>,
    /// Its full sync has ended, or it needed none.
    pub(crate) has_copies: bool,
    /// It replicates every slot that this node writes. Only then do its acknowledgements cover every write.
    pub has_all: bool,
    /// Tells the link that it may send more of the logs.
    pub growth: Arc<Notify>,
}

impl AttachedReplica {
    /// Whether it replicates this slot.
    pub fn has(&self, table: TableId, slot: Slot) -> bool {
        self.slots.as_ref().is_some_and(|slots| set::holds(slots, table, slot))
    }

    /// Whether what it has acknowledged still counts: it is online, and has not been silent.
    pub fn is_alive(&self) -> bool {
        self.facts.is_good(steady_ms(), limits::REPLICA_SILENCE_MAX_MS)
    }

    /// Whether it has a full disk, and still acknowledges what it is sent.
    pub(crate) fn takes_deletions(&self) -> bool {
        const SILENCE_MAX_MS: u64 = 3_000;
        self.has_copies
            && self.facts.blocked.as_deref() == Some(DISK_FULL)
            && steady_ms() < self.facts.acknowledged_ms + SILENCE_MAX_MS
    }

    pub fn has_applied(&self, upto: &[LogEnd]) -> bool {
        has_all(&self.applied, upto)
    }

    /// Whether `other` is a link of the same replica. A replica that changes its slots has a second link for
    /// a moment. The same id at another address may be a copy of its data directory, but if the older link is
    /// silent, the replica has moved there.
    fn is_same(&self, other: &AttachedReplica) -> bool {
        let have_same = match (&self.slots, &other.slots) {
            (Some(own), Some(others)) => set::meet(own, others),
            (own, others) => own == others,
        };
        !other.is_capture
            && other.node == self.node
            && have_same
            && ((&other.facts.ip, other.facts.port) == (&self.facts.ip, self.facts.port) || !other.is_alive())
    }
}

/// Replicas and change captures, by the ticket of their link.
#[derive(Default)]
pub struct AttachedReplicas(FxHashMap<u64, AttachedReplica>);

impl AttachedReplicas {
    pub fn get(&self, ticket: u64) -> Option<&AttachedReplica> {
        self.0.get(&ticket)
    }

    pub fn iter(&self) -> impl Iterator<Item = (u64, &AttachedReplica)> {
        self.0.iter().map(|(ticket, attached)| (*ticket, attached))
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns what was known before.
    pub fn put(&mut self, ticket: u64, attached: AttachedReplica) -> Option<AttachedReplica> {
        self.0.insert(ticket, attached)
    }

    pub fn remove(&mut self, ticket: u64) {
        self.0.remove(&ticket);
    }

    /// Forgets the earlier links of this replica, each of which would count as a replica of its own.
    pub fn replace_older(&mut self, ticket: u64, attached: &AttachedReplica) {
        if attached.node.is_some() && !attached.is_capture {
            self.0.retain(|older, other| *older >= ticket || !attached.is_same(other));
        }
    }

    /// Those that are haypile nodes.
    pub fn nodes(&self) -> impl Iterator<Item = (u64, &AttachedReplica)> {
        self.iter().filter(|(_, attached)| !attached.is_capture && !attached.is_redis)
    }

    /// The number of replicas that have everything up to these LSNs. In sharding mode it counts the replicas
    /// of `slots`; with None, the replicas of all slots that this node writes.
    pub fn acknowledged(&self, durable: bool, upto: &[LogEnd], slots: Option<&TableSlots>) -> u64 {
        let has = |of: &&AttachedReplica| {
            !of.is_capture && has_all(if durable { &of.durable } else { &of.applied }, upto)
        };
        let replicas: Vec<&AttachedReplica> = self.iter().map(|(_, attached)| attached).filter(has).collect();
        let count = |slot: Option<(TableId, Slot)>| {
            let copies = |of: &&&AttachedReplica| match (&of.slots, slots) {
                (Some(replicated), Some(_)) => {
                    slot.is_none_or(|(table, slot)| set::holds(replicated, table, slot))
                }
                _ => of.has_all,
            };
            replicas.iter().filter(copies).count() as u64
        };
        // Slots may have different replicas, and the one with the fewest counts.
        let of_slots = slots.into_iter().flat_map(set::each).map(|slot| count(Some(slot)));
        of_slots.min().unwrap_or_else(|| count(None))
    }

    /// The replicas that are alive and have applied everything up to these LSNs.
    pub fn with(&self, upto: &[LogEnd]) -> Vec<AttachedReplica> {
        let has = |attached: &&AttachedReplica| attached.is_alive() && attached.has_applied(upto);
        self.nodes().map(|(_, attached)| attached).filter(has).cloned().collect()
    }

    /// The LSN from which any of them needs the shard's log.
    pub fn needs(&self, shard: ShardId) -> Option<Lsn> {
        self.0.values().filter_map(|attached| *attached.needs.get(usize::from(shard.0))?).min()
    }

    /// Bytes of each shard's log that may be kept for them beyond the settings.
    pub fn extra_log_bytes(&self) -> u64 {
        self.0.values().map(|attached| attached.extra_log_bytes).max().unwrap_or(0)
    }

    pub fn facts_of(
        &self,
        which: impl Fn(&AttachedReplica) -> bool,
        lag_ms: impl Fn(&[Lsn]) -> u64,
    ) -> Vec<ReplicaStatus> {
        let facts =
            |of: &AttachedReplica| ReplicaStatus { behind_ms: lag_ms(&of.applied), ..of.facts.clone() };
        self.0.values().filter(|of| which(of)).map(facts).collect()
    }
}

fn has_all(reached: &[Lsn], upto: &[LogEnd]) -> bool {
    upto.iter().all(|end| reached.get(usize::from(end.shard.0)).is_some_and(|lsn| lsn.0 >= end.lsn))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_link_does_not_count_for_ever() {
        let after = |silent_ms: u64| {
            let acknowledged_ms = steady_ms() - silent_ms;
            let facts = ReplicaStatus { online: true, acknowledged_ms, ..ReplicaStatus::default() };
            AttachedReplica { facts, ..AttachedReplica::default() }.is_alive()
        };
        assert!(after(limits::REPLICA_HEARTBEAT_MS));
        assert!(!after(limits::REPLICA_SILENCE_MAX_MS + 1), "its machine may have lost its power");
    }
}
