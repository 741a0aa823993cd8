//! A shard's side of the repair of its files. The replication thread does the work, and memtables, latches and LSNs
//! stay as they are.

use super::adoption::adopt;
use super::local::LocalShard;
use super::maintenance::flush::KeptFor;
use super::messages::{Repair, Replicated, StoreState};
use crate::shard::slot_table::SlotState;
use haypile_storage::store::Repairs;
use haypile_storage::store::effects::Adopted;

const NOT_YET: Replicated = Replicated::Files(None);

pub(super) fn take(step: Repair, local: &mut LocalShard, now_ms: u64) -> Replicated {
    let is_between_records = local.large_commits.is_empty() && local.open_share.is_none();
    let (shard, flusher) = (&mut local.shard, &mut local.upkeep.sealing);
    match step {
        Repair::Look => {}
        Repair::Hold => {
            if !flusher.keep_files_for(KeptFor::Repair, true) {
                return NOT_YET;
            }
        }
        Repair::Release => drop(flusher.keep_files_for(KeptFor::Repair, false)),
        Repair::Switch(store) => {
            assert!(flusher.is_in_repair() && !flusher.is_ingesting(), "nothing is ingested during a repair");
            flusher.pin_again(&store);
            // The new RocksDB instance removes no garbage until its first flush.
            flusher.request();
            return Replicated::Switched(std::mem::replace(&mut shard.data.store, *store).close());
        }
        Repair::Flush => drop(flusher.request()),
        // A flush under way would bring the name tables back.
        Repair::EmptyCaches if shard.data.hot.is_frozen() => return NOT_YET,
        Repair::EmptyCaches => {
            shard.data.forget_flushed();
            shard.data.hot.forget_cached();
        }
        Repair::Adopt(_) if shard.has_failed() || !is_between_records || !shard.log.has_capacity() => {
            return NOT_YET;
        }
        Repair::Adopt(slots) => {
            for (table, slot) in slots {
                let SlotState { incarnation, keys, .. } = *shard.data.slots.get(table, slot);
                let (index, term) = shard.data.slots.take_index(table, slot);
                let adopted = Adopted { incarnation, index, term, keys_estimate: keys.max(0) as u64 };
                adopt(shard, (table, slot), adopted, now_ms);
            }
        }
    }
    let (slots, lost) = (&shard.data.slots, shard.data.store.lost());
    let of_table = |table| slots.used(table).map(move |(slot, state)| (table, slot, state.incarnation));
    let damaged = slots.all_tables().flat_map(of_table).filter(|(.., generation)| lost.meets(*generation));
    Replicated::Store(Box::new(StoreState {
        files: Repairs::of(&shard.data.store),
        logged: shard.log.written_or_pending(),
        is_partly_flushed: flusher.is_partly_ingested(),
        damaged: damaged.collect(),
        generations: slots.generations().into_iter().chain(slots.reserved().iter().copied()).collect(),
        swaps: slots.swaps,
    }))
}
