//! Under `HAYPILE_KNOBS`, logs what the stress test compares across nodes: that equal positions mean equal records, that
//! no acknowledged record is truncated (`tests/stress/acknowledged.rs`), and that no slot is copied needlessly.

use crate::common::cores::Cores;
use bytes::Bytes;
use haypile_base::slot::{ShardId, set};
use haypile_base::{agreed, knobs};
use haypile_replication::protocol::history::DroppedTail;
use haypile_replication::protocol::position::{Position, SlotName};
use haypile_replication::protocol::rewind_keys::Rewind;
use haypile_storage::binlog::{Lsn, Touch};
use haypile_storage::store::effects::{BodyReader, BodyWriter, Operation, Origin, has_patches, origin};
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};

/// One position in so many is compared, and at most so many by one process.
const SAMPLE_EVERY: u64 = 16;
const SAMPLES_MAX: u64 = 400;
/// Larger records are not compared.
const BODY_MAX_BYTES: usize = 64 << 10;
/// Only so many of a shard's newest positions are remembered. A failover endangers the newest ones.
const PENDING_MAX: usize = 64;

/// Whether this node writes the slot itself.
pub fn is_primary_of(cores: &Cores, Touch { table, slot, .. }: &Touch) -> bool {
    !cores.published.is_replica()
        && cores.node.assigned().is_none_or(|assigned| assigned.role(*table, *slot).is_primary())
}

/// Logs a checksum of the record's effects in each slot, for a sample of positions that is the same on all nodes.
pub fn log_record(touches: &[Touch], body: &Bytes) {
    static SAMPLES: AtomicU64 = AtomicU64::new(0);
    // A copy record has the position of another record. Another node may have logged the result of a patch.
    if body.len() > BODY_MAX_BYTES || has_patches(body) || origin(body) == Some(Origin::COPY) {
        return;
    }
    let is_sampled = |at: &&Touch| {
        at.index % SAMPLE_EVERY == (at.term ^ u64::from(at.slot.0)) % SAMPLE_EVERY
            && Position { index: at.index, term: at.term }.is_unique()
    };
    // One FLUSHALL must not use up the samples.
    for Touch { table, slot, index, term } in touches.iter().filter(is_sampled).take(2) {
        if SAMPLES.fetch_add(1, Ordering::Relaxed) < SAMPLES_MAX
            && let Some(sum) = checksum((*table, *slot), body)
        {
            agreed!(sum, "record {term}.{index} of slot {} of table {}", slot.0, table.0);
        }
    }
}

/// Operations on whole slots are left out, because each node writes them for its own shards.
fn checksum(slot: SlotName, body: &Bytes) -> Option<u32> {
    let mut bytes = Vec::new();
    for operation in BodyReader::new(body.clone()).ok()? {
        if let Operation::Effect(effect) = operation.ok()?
            && (effect.table, effect.slot) == slot
        {
            BodyWriter::new(&mut bytes, Origin::GENERIC).effect(&effect);
        }
    }
    Some(crc32fast::hash(&bytes))
}

/// Logs from which index on the last term of each slot is dropped, where that is certain.
pub fn log_truncated(tails: &[DroppedTail]) {
    let dropped = tails.iter().filter(|tail| tail.fork.at.is_some() && tail.fork.behind < tail.has.index);
    if knobs::are_on() {
        log("truncated", dropped.map(|tail| ((tail.slot, tail.has.term), tail.fork.behind + 1)).collect());
    }
}

/// Logs the slots that are sent whole.
pub fn log_copied(slots: &[SlotName], rewinds: &[Rewind]) {
    if knobs::are_on() {
        let whole =
            set::without(&set::of(slots.iter().copied()), &set::of(rewinds.iter().map(|rewind| rewind.slot)));
        tracing::info!("copied: {}", set::shown_all(&whole));
    }
}

/// `indexes` are by slot and term.
fn log(what: &str, indexes: BTreeMap<(SlotName, u64), u64>) {
    let words: Vec<String> = indexes
        .iter()
        .map(|(((table, slot), term), index)| format!("{}/{}/{term}.{index}", table.0, slot.0))
        .collect();
    if !words.is_empty() {
        tracing::info!("{what}: {}", words.join(" "));
    }
}

/// This node's own records on their way to replicas. By shard: the last LSN that was seen, and the positions.
#[derive(Default)]
pub struct Unacknowledged(Vec<(Lsn, VecDeque<(Lsn, Touch)>)>);

impl Unacknowledged {
    /// After a change of roles, a quorum says nothing about earlier records: this node may have dropped them.
    pub fn restart(&mut self, cores: &Cores) {
        self.log_acknowledged(cores);
        self.0 = cores.shards().map(|shard| (cores.published_upto(shard), VecDeque::new())).collect();
    }

    /// A link has read this record.
    pub fn note(&mut self, cores: &Cores, shard: ShardId, (lsn, touches): (Lsn, &[Touch]), body: &Bytes) {
        let Some((seen, pending)) = self.0.get_mut(usize::from(shard.0)) else { return };
        if lsn > *seen {
            *seen = lsn;
            log_record(touches, body);
            // While a slot moves between shards, replicas are not sent its records in the target's log.
            let is_here = |touch: &&Touch| cores.node.map.borrow().shard_of(touch.slot) == shard;
            let own = touches.iter().filter(is_here).filter(|touch| is_primary_of(cores, touch));
            pending.extend(own.map(|touch| (lsn, *touch)));
            pending.drain(..pending.len().saturating_sub(PENDING_MAX));
        }
    }

    /// Logs the newest positions that a quorum has acknowledged since the last call.
    pub fn log_acknowledged(&mut self, cores: &Cores) {
        let mut newest = BTreeMap::new();
        for (shard, (_, pending)) in cores.shards().zip(&mut self.0) {
            match cores.published.acknowledged(shard, cores.consensus_level()) {
                // No replica is needed.
                None | Some(Lsn(u64::MAX)) => pending.clear(),
                Some(upto) => {
                    let done = pending.drain(..pending.partition_point(|(lsn, _)| *lsn <= upto));
                    newest.extend(done.map(|(_, at)| (((at.table, at.slot), at.term), at.index)));
                }
            }
        }
        log("acknowledged", newest);
    }
}
