//! A shard's side of its move to another disk: it holds its files still while the last of them are copied, and then
//! goes on with the copy. Memtables, caches, latches and LSNs stay as they are, so no client, replica or other shard
//! notices more than a pause of writes. The replication thread copies the files.

use super::local::LocalShard;
use super::messages::{CopiedShard, Relocate, Replicated};
use crate::shard::state::Shard;
use haypile_base::invariant;
use haypile_io::runtime::reaper;
use haypile_storage::binlog::LogFiles;
use haypile_storage::binlog::writer::relocate;
use haypile_storage::store::{LiveFiles, Store};

/// Takes a step, and returns its answer. `has_copies`: slots are being copied to the shard.
pub fn take(step: Relocate, local: &mut LocalShard, has_copies: bool) -> Option<Replicated> {
    let LocalShard { shard, upkeep: maintenance, intake: ingest, .. } = local;
    let log = match step {
        Relocate::Resume => {
            relocate::resume(&mut shard.log);
            shard.is_relocating = false;
            return None;
        }
        _ if shard.has_failed() => return Some(Replicated::Refused("its disk has failed".into())),
        Relocate::Files => Some(relocate::files(&shard.log)),
        Relocate::HoldFiles => {
            // The copy would lack the files that wait for a flush, and its compactions would remove elements whose rows
            // are not flushed yet.
            let needs_flush = ingest.bytes() > 0 || maintenance.sealing.has_elements_without_rows();
            if needs_flush && !has_copies && maintenance.sealing.is_idle() {
                maintenance.sealing.request();
            }
            let is_busy = has_copies || maintenance.space.is_erasing() || maintenance.is_compacting(shard);
            shard.is_relocating = !needs_flush && !is_busy;
            (shard.is_relocating && maintenance.sealing.is_idle()).then(|| relocate::files(&shard.log))
        }
        Relocate::HoldLog => relocate::hold(&mut shard.log, !maintenance.log.is_idle()),
        Relocate::Switch(copy, segment) => {
            assert!(shard.is_relocating && maintenance.sealing.is_idle(), "no flush has run since the copy");
            let CopiedShard { store, flush_space, log_dir } = *copy;
            invariant!(
                have_same_flushes(&shard.data.store, &store),
                "the copy of a shard has all its flushes"
            );
            maintenance.sealing.pin_again(&store);
            reaper::free(relocate::resume_in(&mut shard.log, log_dir, segment));
            (shard.flush_room, shard.is_relocating) = (flush_space, false);
            return Some(Replicated::Switched(std::mem::replace(&mut shard.data.store, store).close()));
        }
    };
    Some(Replicated::ShardFiles(log.map(|log| files(shard, log))))
}

fn files(shard: &Shard, log: LogFiles) -> Box<(LiveFiles, LogFiles)> {
    Box::new((LiveFiles::of(shard.data.store.reader()), log))
}

/// Also true if either store cannot be read: its disk may have failed just now, which breaks no invariant.
fn have_same_flushes(one: &Store, other: &Store) -> bool {
    let state = |store: &Store| store.complete_lsn().ok().zip(store.slot_entries().ok());
    state(one).zip(state(other)).is_none_or(|(one, other)| one == other)
}
