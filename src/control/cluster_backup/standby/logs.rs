//! Reads from all logs of this node the records that a standby lacks.

use super::super::items::{self, Item};
use super::super::read::{put_by_slot, read_log};
use super::super::streams::Output;
use crate::common::cores::Cores;
use haypile_base::limits::standby::STANDBYS_MAX;
use haypile_base::slot::ShardId;
use haypile_base::util::locked;
use haypile_engine::scheduler::messages::SlotPosition;
use haypile_replication::protocol::position::{Position, SlotName};
use haypile_storage::binlog::{Lsn, Reader, Record, Touch};
use haypile_storage::store::effects::{Origin, encode};
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// Where each standby's last read has ended, by shard. A new reader would begin at the start of a segment.
#[derive(Default)]
pub struct Readers(Arc<Mutex<BTreeMap<String, Vec<Option<Reader>>>>>);

impl Readers {
    /// Returns the work for a thread. `has` are the slots that the standby wants, with its positions.
    pub async fn logs(
        &self,
        cores: &Cores,
        standby: String,
        (after, upto): (&[u64], &[u64]),
        has: FxHashMap<SlotName, Position>,
    ) -> Result<impl FnOnce(&mut Output) -> Result<(), String> + use<>, String> {
        if upto.len() != cores.node.logs.len() {
            return Err("it has another number of shards".into());
        }
        let range = |(shard, upto): (ShardId, &u64)| {
            let at = usize::from(shard.0);
            let from = Lsn(after.get(at).copied().unwrap_or(0).saturating_add(1));
            (cores.node.logs[at].path(), from, Lsn(*upto).min(cores.published_upto(shard)))
        };
        let (ranges, all): (Vec<_>, _) = (cores.shards().zip(upto).map(range).collect(), self.0.clone());
        let openings = lacking_openings(cores, &has).await;
        Ok(move |out: &mut Output| {
            out.items.extend(openings);
            let mut readers = locked(&all).remove(&standby).unwrap_or_default();
            readers.resize_with(ranges.len(), || None);
            for ((dir, from, upto), reader) in ranges.iter().zip(&mut readers) {
                read_log(dir, reader, (*from, *upto), out, |record, items| put_lacking(record, &has, items))?;
            }
            let mut all = locked(&all);
            if all.len() >= STANDBYS_MAX {
                all.pop_first();
            }
            all.insert(standby, readers);
            Ok(())
        })
    }
}

/// A slot that is seldom written may lack only records that begin terms. These are known even if they have left the log.
async fn lacking_openings(cores: &Cores, has: &FxHashMap<SlotName, Position>) -> Vec<u8> {
    let (positions, openings, mut out) = (cores.positions().await, cores.openings.get(), Vec::new());
    for SlotPosition { table, slot, index, term } in positions {
        let slot = (table, slot);
        let Some(&there) = has.get(&slot) else { continue };
        let lacking = openings.following(slot, there, Position { index, term });
        if lacking.is_empty() {
            continue;
        }
        Item::Copied(slot, there).put(&mut out);
        for at in lacking {
            let body = encode(Origin::SERVER, &[]).into();
            Item::Record(items::Record { slot, at, time_ms: 0, cut_ms: 0, body }).put(&mut out);
        }
        // The log may have another history, so its next record must not count as following these.
        Item::Copied(slot, Position::default()).put(&mut out);
    }
    out
}

/// Of the last record that the standby has it gives only the position, which shows what the next one continues.
fn put_lacking(
    record: &Record<'_>,
    has: &FxHashMap<SlotName, Position>,
    out: &mut Vec<u8>,
) -> Result<(), String> {
    let index_there = |touch: &Touch| has.get(&(touch.table, touch.slot)).map(|at| at.index);
    for touch in record.touches.iter().filter(|touch| index_there(touch) == Some(touch.index)) {
        Item::Copied((touch.table, touch.slot), Position { index: touch.index, term: touch.term }).put(out);
    }
    put_by_slot(record, |touch| index_there(touch).is_some_and(|index| index < touch.index), out)
}
