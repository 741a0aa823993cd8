//! Handles data that is here and not in the primary's history. It is saved before the primary replaces it, or
//! the primary is rejected.
//!
//! The primary is rejected if it never had most of the data, as after the loss of its disk. Such a primary
//! may replace the data only if a command has just named it, and only if it has ever written anything. Until
//! the full sync ends, the slots that were accepted do not count against that node again, even after a restart.
//!
//! From the first slot that is replaced to the end of the full sync, the slots that the primary sends are incomplete.

use super::{Awaits, HAS_FEWER, PrimaryLink, TaskResult};
use crate::common::blocking::blocking;
use crate::common::join::join_all;
use crate::common::latches;
use crate::common::snapshot::snapshot;
use crate::primary::audit;
use crate::replica::discard::Discard;
use crate::replica::dropped::{self, Log};
use crate::replica::incomplete::Accepted;
use crate::replica::patched_values::Snapshots;
use haypile_base::clock::now_ms;
use haypile_base::invariant;
use haypile_base::node_id::NodeId;
use haypile_base::slot::set::{self, SlotSet, TableSlots};
use haypile_base::slot::{ShardId, TableId};
use haypile_base::sometimes;
use haypile_engine::scheduler::incomplete::Incomplete;
use haypile_engine::scheduler::messages::{Replicate, ShardBatch, SlotPosition};
use haypile_replication::protocol::history::Diverged;
use haypile_replication::protocol::position::Positions;
use haypile_replication::protocol::replica::{Action, Event};
use haypile_replication::protocol::wire::Message;
use haypile_storage::binlog::Lsn;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// What is known of the node at the primary's address.
#[derive(Default)]
pub(super) struct KnownPrimary {
    /// A command has named this address since the process began, so the first node found there may replace
    /// the data here.
    pub named: bool,
    pub first: Option<NodeId>,
    /// The primary reported that it has written something, just before the last connection.
    pub has_written: bool,
}

impl PrimaryLink {
    /// Saves the records that the primary lacks, or rejects the primary.
    pub(super) fn save_dropped(&mut self, slots: Vec<Diverged>, ends: Vec<(ShardId, Lsn)>) {
        let (cores, here) = (self.cores.clone(), self.slots_here);
        let mut diverged: BTreeMap<ShardId, SlotSet> = BTreeMap::new();
        for Diverged { slot: (_, slot), .. } in &slots {
            diverged.entry(cores.node.map.borrow().shard_of(*slot)).or_default().insert(*slot);
        }
        let log = |(shard, end): (ShardId, Lsn)| {
            diverged.remove(&shard).map(|slots| Log { shard, dir: cores.node.log_dir(shard), end, slots })
        };
        let logs: Vec<Log> = ends.into_iter().filter_map(log).collect();
        invariant!(diverged.is_empty(), "the logs of all diverged slots are searched: {diverged:?}");
        let primary = {
            let facts = self.facts.borrow();
            format!("{}:{}", facts.host, facts.port)
        };
        let KnownPrimary { named, first, has_written } = self.known_primary;
        let may_replace = named && has_written && first == self.machine.primary();
        let node = self.machine.primary().filter(|_| self.slots.is_none());
        let allowed = node.filter(|_| has_written).map_or(0, |node| self.incomplete.accepted_of(node));
        let force = if self.slots.is_some() { "SLOTSSLAVEOF" } else { "REPLICAOF" };
        let (dropped, openings) = (self.dropped.clone(), cores.openings.get());
        self.spawn(async move {
            let tables: BTreeSet<TableId> = slots.iter().map(|diverged| diverged.slot.0).collect();
            let must_know = !may_replace && cores.has_keys(tables).await;
            let snapshots = join_all(logs.iter().map(|log| snapshot(&cores, log.shard))).await;
            let snapshots: Snapshots = logs.iter().map(|log| log.shard).zip(snapshots).collect();
            let save = move || {
                let tails = dropped::find_with(slots, &logs, &openings)?;
                let unrelated = tails.unrelated_slots();
                if must_know && 2 * unrelated.saturating_sub(allowed) > here {
                    let why = format!(
                        "the primary never had the data that is here, as if it had lost its own: {force} with `force` drops it here too"
                    );
                    return Ok((Event::Stranger { why }, None));
                }
                let saved = dropped.save_with(&primary, tails, (&logs, &snapshots), now_ms())?;
                dropped::log_saved(&saved);
                audit::log_truncated(&saved.tails);
                sometimes!(DroppedRecordsSaved, saved.records > 0);
                let accepted = node.map(|primary| Accepted { primary, slots: unrelated });
                Ok((Event::Kept { rewinds: saved.rewinds }, accepted.filter(|_| unrelated > allowed)))
            };
            let (event, accepted) = blocking(save).await.unwrap_or_else(|why| (Event::NotKept { why }, None));
            TaskResult::Saved(event, accepted)
        });
    }

    /// The task that saves the records must not store the verdict, because it can outlast the link and a promotion.
    pub(super) async fn dropped_saved(&mut self, event: Event, accepted: Option<Accepted>) {
        if let Some(accepted) = accepted
            && let Err(why) = self.incomplete.accept(accepted).await
        {
            return self.handle(Event::NotKept { why });
        }
        self.handle(event);
    }

    /// Checks that the node is in a state in which the action does no harm.
    pub(super) fn check_action(&self, action: &Action) {
        let is_loading = self.cores.published.is_loading();
        match action {
            Action::Adopt { .. } | Action::Rewind { .. } => {
                invariant!(is_loading || self.is_incomplete(), "no client reads slots that are replaced");
                let offset = self.saved_offset.as_ref().and_then(|saved| saved.offset());
                invariant!(
                    offset.is_none() || !matches!(action, Action::Rewind { .. }),
                    "the saved offset {offset:?} counts no dropped records"
                );
            }
            Action::Send(Message::Reached { .. }) => {
                invariant!(!self.is_incomplete(), "incomplete data reaches no mark");
            }
            _ => {}
        }
    }

    pub(super) fn check_batch(&self, batch: &ShardBatch) {
        for touch in &batch.touches {
            invariant!(
                !audit::is_primary_of(&self.cores, touch),
                "{touch:?} comes from the slot's only writer"
            );
        }
        audit::log_record(&batch.touches, &batch.body);
    }

    /// Empties slots, as if they had never been written.
    pub(super) async fn discard(&mut self, discard: Discard) {
        if matches!(discard, Discard::Nothing) {
            return;
        }
        self.forget_offset();
        let mut emptied = Vec::new();
        for (_, mut positions, _) in self.cores.all_states().await {
            positions.retain(|at| discard.hits(at, self.slots.as_ref()));
            positions.iter_mut().for_each(|at| (at.index, at.term) = (0, 0));
            emptied.push(positions);
        }
        if emptied.iter().any(|positions| !positions.is_empty())
            && let Err(why) = self.begin_full_sync().await
        {
            // Discarding may be how the disk gets free space.
            tracing::warn!(why, "slots are emptied although clients can still read them");
        }
        self.cores
            .ask_each(|shard| Replicate::Adopt(std::mem::take(&mut emptied[usize::from(shard.0)])))
            .await;
    }

    /// Must be called before data changes. The offset is not forgotten as soon as another node answers at the address,
    /// because that node may be rejected.
    pub(super) fn forget_offset_of_other(&mut self) {
        if let Some((saved, node)) = self.saved_offset.as_ref().zip(self.machine.primary())
            && saved.is_of_other(&node)
        {
            self.forget_offset();
        }
    }

    /// A full sync neither harms nor completes the slots that the primary does not offer.
    fn offered_slots(&self) -> Option<Cow<'_, TableSlots>> {
        let (slots, missing) = (self.slots.as_ref()?, self.machine.missing());
        Some(if missing.is_empty() { Cow::Borrowed(slots) } else { Cow::Owned(set::without(slots, missing)) })
    }

    /// A primary that recovers records from its replicas answers LOADING anyway, and must not go on doing so.
    pub(super) fn is_incomplete(&self) -> bool {
        let incomplete = self.cores.published.incomplete.get();
        incomplete != Incomplete::Nothing
            && !self.cores.published.is_loading()
            && incomplete.concerns(self.offered_slots().as_deref())
    }

    /// A primary recovers only from a replica that is ahead. But the link reconnects, and by then that replica may have
    /// discarded or lost its data.
    pub(super) async fn begin_copy(&mut self, slots: &[SlotPosition]) -> Result<(), String> {
        if self.cores.published.is_loading() {
            let here: Positions = self.cores.positions().await.into_iter().collect();
            if slots.iter().any(|at| at.index < here.get((at.table, at.slot)).index) {
                self.has_fewer.set(true);
                return Err(HAS_FEWER.into());
            }
        }
        self.begin_full_sync().await
    }

    /// Must precede anything that replaces or empties slots.
    pub(super) async fn begin_full_sync(&mut self) -> Result<(), String> {
        if self.cores.published.is_loading() {
            return Ok(());
        }
        let was_complete = !self.is_incomplete();
        self.incomplete.add(self.offered_slots().as_deref()).await?;
        // A reader may have some of its keys already. In sharding mode this would stop the node's own slots, too.
        if was_complete && self.slots.is_none() && !latches::await_latched_commands(&self.cores).await {
            tracing::warn!("a full sync begins although a command is still reading");
        }
        Ok(())
    }

    /// Once the data is whole it must be durable, or a power failure could take the node back to before that.
    pub(super) fn sync_if_whole(&mut self) {
        let syncs = matches!(self.awaits, Awaits::Sync(_));
        if !syncs && self.machine.has_whole_transactions() && self.is_incomplete() {
            sometimes!(FullSyncNotYetDurable);
            let (cores, ends) = (self.cores.clone(), self.machine.own_ends().to_vec());
            self.wait_for(Awaits::Sync(self.spawn(async move {
                cores.sync_logs().await;
                invariant!(
                    cores.shards().zip(&ends).all(|(shard, end)| !cores.awaits_sync(shard, *end)),
                    "a full sync ends only when the logs are durable up to {ends:?}"
                );
                TaskResult::Synced
            })));
        }
    }

    pub(super) async fn end_full_sync(&mut self) {
        invariant!(self.machine.has_its_copies(), "a full sync ends only with all its copies");
        self.awaits = Awaits::Nothing;
        self.incomplete.remove(self.offered_slots().as_deref()).await;
    }
}
