//! The slots in which a replica has diverged: it has records that are not in the primary's history. A slot
//! with a record that is too long to be sent is treated in the same way.
//!
//! The primary reports all such slots in one message, with its own history of each, and then ends the link.
//! This file does not know how diverged slots are found, or what the replica does about them.

use super::history::History;
use super::position::{Position, SlotName};
use haypile_base::invariant;
use haypile_base::slot::ShardId;
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;

/// A diverged slot, and this node's position of it, if it is known without reading the log.
pub type DivergedSlot = (SlotName, Option<Position>);

/// The diverged slots of one shard.
struct ShardSlots {
    slots: Vec<DivergedSlot>,
    requested: bool,
    histories: Option<Vec<(SlotName, History)>>,
}

/// By shard.
#[derive(Default)]
pub(super) struct DivergedSlots(BTreeMap<ShardId, ShardSlots>);

impl DivergedSlots {
    /// Whether slots of this shard have diverged. Then no more of its stream is sent.
    pub fn affects(&self, shard: ShardId) -> bool {
        self.0.contains_key(&shard)
    }

    pub fn add(&mut self, shard: ShardId, slots: Vec<DivergedSlot>) {
        invariant!(!slots.is_empty(), "a link ends only for slots that the next one will copy");
        self.0.insert(shard, ShardSlots { slots, requested: false, histories: None });
    }

    /// The slots whose histories are to be read from the log, for each shard once.
    pub fn take_untraced(&mut self) -> impl Iterator<Item = (ShardId, Vec<SlotName>)> + '_ {
        self.0.iter_mut().filter(|(_, entry)| !entry.requested).map(|(shard, entry)| {
            entry.requested = true;
            (*shard, entry.slots.iter().map(|(slot, _)| *slot).collect())
        })
    }

    /// The histories of a shard's slots, as far as its log holds them.
    pub fn note_histories(&mut self, shard: ShardId, mut known: FxHashMap<SlotName, History>) {
        let entry = self.0.get_mut(&shard).expect("only logs of shards with diverged slots are traced");
        let history = |(slot, own): &DivergedSlot| {
            let known = known.remove(slot);
            (*slot, known.or(own.map(History::of_position)).unwrap_or_default())
        };
        entry.histories = Some(entry.slots.iter().map(history).collect());
    }

    /// All histories, once every log has been read.
    pub fn take_histories(&mut self) -> Option<Vec<(SlotName, History)>> {
        let all = !self.0.is_empty() && self.0.values().all(|entry| entry.histories.is_some());
        let histories = |entry: ShardSlots| entry.histories.unwrap_or_default();
        all.then(|| std::mem::take(&mut self.0).into_values().flat_map(histories).collect())
    }

    pub fn any(&self) -> bool {
        !self.0.is_empty()
    }
}
