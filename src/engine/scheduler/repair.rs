//! A shard's side of the repair of its files. The replication thread does the work, and memtables, caches and the log stay
//! as they are.

use super::local::LocalShard;
use super::messages::{Repair, Replicated, StoreState};
use crate::shard::key_counts::Doubt;

pub(super) fn take(step: Repair, local: &mut LocalShard) -> Replicated {
    let (data, flusher) = (&mut local.shard.data, &mut local.upkeep.sealing);
    match step {
        Repair::Look => {}
        Repair::Hold => {
            flusher.is_in_repair = true;
            if flusher.is_ingesting() {
                return Replicated::Files(None);
            }
        }
        Repair::Release => flusher.is_in_repair = false,
        Repair::Switch(store) => {
            assert!(flusher.is_in_repair && !flusher.is_ingesting(), "nothing is ingested during a repair");
            flusher.pin_again(&store);
            // Until then the new instance removes no garbage.
            flusher.request();
            return Replicated::Switched(std::mem::replace(&mut data.store, *store).close());
        }
        Repair::Recount(slots) => {
            for (table, slot) in slots {
                data.slots.for_write(table, slot).counts.guesses = u32::MAX;
            }
            data.key_counts.doubt.set(Doubt::Drifted);
            flusher.request();
        }
    }
    let (slots, lost) = (&data.slots, data.store.lost());
    let of_table = |table| slots.used(table).map(move |(slot, state)| (table, slot, state.incarnation));
    let damaged = slots.all_tables().flat_map(of_table).filter(|(.., generation)| lost.meets(*generation));
    Replicated::Store(Box::new(StoreState {
        files: data.store.files(),
        damaged: damaged.collect(),
        generations: slots.generations().into_iter().chain(slots.reserved().iter().copied()).collect(),
        swaps: slots.swaps,
    }))
}
