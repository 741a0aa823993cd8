//! Decides which copies of lost ranges may be used, while clients go on writing.
//!
//! The shard ingests no flush for a moment. A copy is right for every key that the memtables lack, if its slot's position
//! is one that this node's has had during that moment.

use super::shard::{self, on_store};
use crate::common::snapshot::snapshot;
use crate::hub::Hub;
use haypile_base::invariant;
use haypile_base::slot::ShardId;
use haypile_engine::scheduler::messages::{Repair, ReplicationSnapshot, SlotPosition};
use haypile_storage::store::{EntryRange, Generation, RangeCopy};
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// How long either node may take to get the records that the other has.
pub const LAG_WAIT: Duration = Duration::from_secs(2);
pub const LAG_POLL: Duration = Duration::from_millis(10);

/// Whether the history up to `later` is known to include `earlier`. Only one node writes the records of a term.
pub fn includes(later: &SlotPosition, earlier: &SlotPosition) -> bool {
    later.term == earlier.term && later.index >= earlier.index
}

fn slot_in(snapshot: &ReplicationSnapshot, of: &SlotPosition) -> Option<(SlotPosition, Generation)> {
    snapshot.slots.iter().copied().find(|(at, _)| (at.table, at.slot) == (of.table, of.slot))
}

/// Gives `read` the shard's lost ranges, each with the position that a copy must include, and heals what it returns.
/// Flushes wait meanwhile.
pub async fn heal(
    hub: &Hub,
    shard: ShardId,
    read: impl AsyncFnOnce(Vec<(SlotPosition, EntryRange)>) -> Result<Vec<(SlotPosition, RangeCopy)>, String>,
) -> Result<(), String> {
    let cores = &hub.cores;
    shard::with_files_kept(hub, shard, async |state| {
        // What the memtable has would then not all reach the files again.
        if state.is_partly_flushed {
            return Err("a flush is under way".into());
        }
        let (before, lost) = (snapshot(cores, shard).await?, state.files.lost());
        let wanted =
            before.slots.iter().flat_map(|(at, of)| lost.of(*of).map(|range| (*at, range.entries())));
        let (copies, began) = (read(wanted.collect()).await?, Instant::now());
        let after = loop {
            let now = snapshot(cores, shard).await?;
            let is_reached = |at| slot_in(&now, at).is_some_and(|(own, _)| includes(&own, at));
            if copies.iter().all(|(at, _)| is_reached(at)) || began.elapsed() > LAG_WAIT {
                break now;
            }
            sleep(LAG_POLL).await;
        };
        let usable = |(at, copy)| {
            let ((first, generation), (last, still)) = (slot_in(&before, &at)?, slot_in(&after, &at)?);
            (generation == still && includes(&at, &first) && includes(&last, &at))
                .then_some((generation, copy))
        };
        let copies: Vec<_> = copies.into_iter().filter_map(usable).collect();
        // Between two swaps, a slot has had the data of another table.
        if copies.is_empty() || shard::look(cores, shard).await.swaps != state.swaps {
            return Err("its copy is at another position".into());
        }
        shard::sync_log(cores, shard).await?;
        invariant!(
            state.logged.0 <= before.upto && before.upto <= after.upto,
            "both snapshots were taken while flushes were held"
        );
        assert!(cores.stable_lsns.upto(shard).0 >= after.upto, "files are healed only with what is stable");
        invariant!(state.files.lost() == lost, "only one task at a time changes lost ranges");
        let (count, snapshots) = (copies.len() as u64, [before, after]);
        let awaits_flush = on_store(move || {
            state.files.note_needed_log(snapshots[1].upto);
            state.files.heal(&copies, snapshots.each_ref().map(|of| &of.reader))?;
            let lost = state.files.lost();
            let mut left =
                copies.iter().flat_map(|(generation, _)| lost.of(*generation)).map(|of| of.entries());
            Ok(left.any(|range| range.to == Some([&range.from[..], &[0]].concat())))
        })
        .await?;
        // Single rows stay lost while only the memtable has them.
        if awaits_flush {
            shard::take(cores, shard, || Repair::Flush).await?;
        }
        cores.published.damage.lock().healed_ranges += count;
        Ok(())
    })
    .await
}
