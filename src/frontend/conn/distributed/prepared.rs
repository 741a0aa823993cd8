//! What a session has prepared: how it is applied or discarded, also when the coordinator is gone, and how a new
//! primary finds it.

use super::latches::{Latches, WRITES};
use super::scope::{self, new_id};
use super::shards::{self, Growth};
use super::{decisions, patches};
use crate::conn::scope::{now_ms, sleep, until, with_core};
use crate::conn::tasks::unless;
use crate::conn::transactions::messages::{Failure, Key};
use crate::conn::transactions::records::{self, Prepared, Stored};
use crate::conn::transactions::sessions::{Coordinator, Phase};
use haypile_base::error::Stop;
use haypile_base::keyevent::Publication;
use haypile_base::limits::distributed::{ATTEMPT_MS, DECISION_KEPT_MS};
use haypile_base::slot::ShardId;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::util::exit;
use haypile_base::{invariant, limits, sometimes};
use haypile_engine::scheduler::keyspace_events::Notice;
use haypile_engine::scheduler::messages::ShardWork;
use haypile_engine::shard::latch::LatchTarget;
use haypile_storage::binlog::Lsn;
use haypile_storage::store::effects::Operation;
use rustc_hash::FxHashSet;
use std::sync::Arc;

/// The pause before the home is asked again, or a failed step is repeated.
const RETRY_MS: u64 = 50;
/// The pause before a failed finish is repeated. It is longer, because a finish may write much.
const FINISH_AGAIN_MS: u64 = 500;

/// The prepare records of one transaction, whose keys are latched.
pub(super) struct PreparedTransaction {
    pub id: u64,
    pub slots: Vec<Prepared>,
    pub events: Vec<Publication>,
    /// Whether it commits, once that is known.
    pub outcome: Option<bool>,
}

/// Publishes the keyspace events of effects that have been applied.
pub(super) fn publish(events: Vec<Publication>) {
    let notices = events.into_iter().map(|message| Notice { message, shard: ShardId(0), lsn: Lsn::ZERO });
    with_core(|core| core.owner.context.notices.extend(notices));
}

impl PreparedTransaction {
    fn keys(&self) -> FxHashSet<Key> {
        let operations = self.slots.iter().flat_map(|prepared| &prepared.record.work.operations);
        operations.map(shards::effect_of).map(|effect| (effect.table, effect.name.to_bytes())).collect()
    }

    /// Deletes the prepare records, and applies their effects in the same log record if the transaction commits. Does
    /// not wait for replicas: if that log record is lost, the prepare records are back, and are finished again.
    pub async fn finish(&mut self, latches: &Latches, commits: bool) -> Result<(), Failure> {
        let before = self.outcome.replace(commits);
        invariant!(before != Some(!commits), "the outcome of transaction {:x} never changes", self.id);
        let Some(origin) = self.slots.first().map(|first| first.record.work.origin) else { return Ok(()) };
        let mut operations = Vec::new();
        for Prepared { at, record, names } in &self.slots {
            operations.extend(record.work.operations.iter().filter(|_| commits).cloned());
            operations.extend(records::delete(*at, names).map(Operation::Effect));
        }
        latches.write(ShardWork { origin, operations }, Growth::Nothing).await?;
        sometimes!(FinishNotCopied, commits);
        self.slots.clear();
        publish(self.events.drain(..).filter(|_| commits).collect());
        Ok(())
    }

    /// Finishes without the coordinator. Slots that have another primary by then are left to that one.
    pub async fn settle(mut self, latches: &mut Latches) {
        let session = latches.session.clone();
        // A finish that has failed may have changed some of the bases, and a salvage may remove them meanwhile.
        for Prepared { record, .. } in &mut self.slots {
            record.work.operations.retain(|operation| !matches!(operation, Operation::Patch(_)));
        }
        let mut must_narrow = true;
        loop {
            let map = scope::map();
            must_narrow |= session.losses.len() > 0;
            while session.losses.len() > 0 {
                session.losses.receive().await;
            }
            if std::mem::take(&mut must_narrow) {
                self.slots.retain(|Prepared { at: (table, slot), .. }| map.role(*table, *slot).is_primary());
                latches.keep(&self.keys());
                // After a salvage, a record may have no key left.
                session.state.borrow_mut().slots.extend(self.slots.iter().map(|prepared| prepared.at));
            }
            let Some(home) = self.slots.first().map(|first| first.record.home) else { return };
            session.state.borrow_mut().phase = Phase::InDoubt(self.id, home);
            latches.set_may_write(false);
            let step = async {
                if self.outcome.is_none() {
                    let asked = until(now_ms() + ATTEMPT_MS, decisions::has_committed(self.id, home)).await;
                    self.outcome = asked.and_then(Result::ok);
                    if let Some(commits) = self.outcome.filter(|_| session.losses.len() == 0) {
                        decisions::check_outcome(self.id, home, commits);
                    }
                }
                if self.outcome.is_none() {
                    sleep(RETRY_MS).await;
                }
            };
            unless(session.losses.ready(), step).await;
            let Some(commits) = self.outcome.filter(|_| session.losses.len() == 0) else { continue };
            let is_held = with_core(|core| core.holding.holds(&WRITES));
            latches.set_may_write(!is_held);
            if !is_held && self.finish(latches, commits).await.is_ok() {
                sometimes!(InDoubtCommitted, commits);
                sometimes!(InDoubtAborted, !commits);
                return;
            }
            latches.set_may_write(false);
            unless(session.losses.ready(), sleep(FINISH_AGAIN_MS)).await;
        }
    }
}

/// Takes over the records in those of these slots whose shards this core owns. Returns when the keys of the prepare
/// records are latched, with the slots whose records are damaged.
pub(super) async fn recover(slots: Arc<TableSlots>) -> TableSlots {
    let mut all_damaged = TableSlots::new();
    let (map, own) = (scope::map(), with_core(|core| core.node.core));
    let is_gained = |shard: &ShardId| set::each(&slots).any(|(_, slot)| map.shard_of(slot) == *shard);
    for shard in map.shards().filter(|shard| map.owner(*shard) == own).filter(is_gained) {
        let (Stored { prepared, decisions }, damaged) = must_read_records(shard, &slots).await;
        all_damaged = set::union(&all_damaged, &damaged);
        for decision in decisions {
            decisions::forget_later(decision, DECISION_KEPT_MS);
        }
        for (id, slots) in prepared {
            sometimes!(PreparedRecovered);
            tracing::info!(
                transaction = format!("{id:x}"),
                shard = shard.0,
                "a prepared transaction is taken over"
            );
            take_over(PreparedTransaction { id, slots, events: Vec::new(), outcome: None }).await;
        }
    }
    all_damaged
}

/// A node that does not know what is prepared must not serve its slots. If it exits, other nodes do.
async fn must_read_records(shard: ShardId, slots: &Arc<TableSlots>) -> (Stored, TableSlots) {
    let until_ms = now_ms() + limits::FORWARD_WAIT_MS;
    loop {
        match read_records(shard, slots.clone()).await {
            Ok(result) => return result,
            Err(_) if now_ms() < until_ms => sleep(RETRY_MS).await,
            Err(why) => {
                tracing::error!(?why, "the prepared transactions of slots cannot be taken over. Exiting");
                exit::now(1.into());
            }
        }
    }
}

async fn read_records(shard: ShardId, slots: Arc<TableSlots>) -> Result<(Stored, TableSlots), Failure> {
    let map = scope::map();
    let given_up = with_core(|core| core.owner.context.published.damage.lock().given_up.clone());
    let read = shards::read(new_id(), shard, LatchTarget::Shard, move |source| {
        let is_meant = |table, slot| set::holds(&slots, table, slot) && map.shard_of(slot) == shard;
        let (mut rows, mut damaged) = (Vec::new(), Vec::new());
        for (table, slot, records) in source.places.records_by_slot(source.view, is_meant) {
            match records {
                Err(error) if error.is_damage() => damaged.push((table, slot)),
                records => rows.extend(records?.into_iter().map(|(name, row)| (table, slot, name, row))),
            }
        }
        let mut stored = records::decode(rows)
            .ok_or_else(|| Stop::Fault("a record of a distributed transaction is damaged".into()))?;
        for prepared in stored.prepared.values_mut().flatten() {
            let is_given_up = set::holds(&given_up, prepared.at.0, prepared.at.1);
            match patches::resolve(&mut prepared.record.work, source, is_given_up) {
                Err(error) if error.is_damage() => damaged.push(prepared.at),
                resolved => resolved?,
            }
        }
        // All records of a damaged slot are taken over once it is healed.
        stored.decisions.retain(|decision| !damaged.contains(&decision.home));
        stored.prepared.retain(|_, slots| {
            slots.retain(|prepared| !damaged.contains(&prepared.at));
            !slots.is_empty()
        });
        Ok((stored, set::of(damaged)))
    });
    match read.await {
        // The slots of a failed disk are not served.
        Err(Failure::Lost) => Ok(Default::default()),
        result => result,
    }
}

async fn take_over(prepared: PreparedTransaction) {
    let id = new_id();
    let session =
        with_core(|core| core.distributed.sessions.add(id, Coordinator::Gone)).expect("the id is new");
    let mut latches = Latches::new(session.clone());
    let (keys, shard) = (prepared.keys(), scope::map().shard_of(prepared.slots[0].at.1));
    // A busy script turns away what waits for its latches. The slots of a failed disk are not served.
    while let Err(Failure::Error { .. }) = latches.latch_prepared(shard, keys.iter().cloned().collect()).await
    {
        latches.release();
        sleep(RETRY_MS).await;
    }
    {
        let mut state = session.state.borrow_mut();
        state.slots = prepared.slots.iter().map(|of| of.at).collect();
        (state.is_latching, state.writes_since_ms) = (true, Some(now_ms()));
    }
    let settle = async move {
        // The slots are latched before the core gets the map that makes this node their primary. Wait for that map, or
        // `settle` would drop them.
        let (table, slot) = prepared.slots[0].at;
        while !scope::map().role(table, slot).is_primary() && session.losses.len() == 0 {
            sleep(1).await;
        }
        prepared.settle(&mut latches).await;
        latches.release();
        with_core(|core| core.distributed.sessions.remove(id));
    };
    with_core(|core| core.tasks.spawn(settle));
}
