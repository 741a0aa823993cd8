//! Saves the records that a former source has written after the moment at which its standby was promoted.

use super::super::items::{Item, put_entry};
use crate::common::blocking::blocking;
use crate::common::cores::Cores;
use crate::common::snapshot::snapshot;
use crate::replica::dropped::{self, Dropped, Log, SavedTails, log_saved};
use haypile_base::clock::now_ms;
use haypile_base::slot::set::SlotSet;
use haypile_replication::protocol::history::{Diverged, History};
use haypile_replication::protocol::position::{Position, SlotName};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Returns the answer to `StandbyRequest::SaveDropped`.
pub async fn save(
    cores: &Cores,
    dropped: Arc<Dropped>,
    source: String,
    forks: BTreeMap<SlotName, Position>,
) -> Result<Vec<u8>, String> {
    let (mut slots, mut logs, mut snapshots) = (Vec::new(), Vec::new(), BTreeMap::new());
    for (shard, positions, end) in cores.all_states().await {
        let mut of_shard = SlotSet::new();
        for at in positions {
            let (slot, has) = ((at.table, at.slot), Position { index: at.index, term: at.term });
            let Some(fork) = forks.get(&slot) else { continue };
            slots.push(Diverged { slot, has, primarys: History::of_position(*fork) });
            of_shard.insert(at.slot);
        }
        if !of_shard.is_empty() {
            logs.push(Log { shard, dir: cores.node.log_dir(shard), end, slots: of_shard });
            snapshots.insert(shard, snapshot(cores, shard).await);
        }
    }
    if slots.len() < forks.len() {
        return Err("it does not have all of these slots".into());
    }
    cores.sync_logs().await;
    let openings = cores.openings.get();
    blocking(move || {
        let tails = dropped::find_with(slots, &logs, &openings)?;
        let saved = dropped.save_with(&source, tails, (&logs, &snapshots), now_ms())?;
        log_saved(&saved);
        Ok(items(&saved, &forks))
    })
    .await
}

fn items(saved: &SavedTails, forks: &BTreeMap<SlotName, Position>) -> Vec<u8> {
    let mut out = Vec::new();
    for rewind in saved.rewinds.iter().filter(|rewind| forks.get(&rewind.slot) == Some(&rewind.fork)) {
        Item::Slot(rewind.slot, rewind.fork).put(&mut out);
        rewind.keys.iter().for_each(|key| put_entry(&mut out, false, key, None));
    }
    for tail in saved.tails.iter().filter(|tail| tail.incomplete) {
        Item::Slot(tail.slot, tail.has).put(&mut out);
        Item::Damaged.put(&mut out);
    }
    out
}
