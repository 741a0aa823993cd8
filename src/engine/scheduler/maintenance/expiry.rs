//! Active expiry: deletes keys and hash fields whose time has come, through the log like any write.
//!
//! The core knows which keys of the memtable are due; for those in files the pool reads the time index. Readers do not
//! depend on it: to them an expired key is gone at once.

use super::due_keys::{self, DueKey};
use crate::scheduler::consistency;
use crate::scheduler::context::Context;
use crate::scheduler::jobs::{JobResult, MaintenanceEvent};
use crate::scheduler::tasks::pending_reads::Brought;
use crate::shard::hot::RowNameRef;
use crate::shard::invariants::Uncached;
use crate::shard::state::{Shard, WriteKind};
use bytes::Bytes;
use haypile_base::invariant;
use haypile_base::limits::{self, EXPIRE_BATCH, EXPIRE_READ_BATCH};
use haypile_base::slot::TableId;
use haypile_base::sometimes;
use haypile_storage::store::effects::Origin;
use haypile_storage::store::transaction_records::{Marker, is_marker};
use haypile_storage::store::tx::{Change, Effect};
use haypile_storage::store::{FetchedValue, StoreError, Wanted};

const EXPIRE_EVERY_MS: u64 = 100;
/// How often to look whether a due key's slot has come back.
const ELSEWHERE_AGAIN_MS: u64 = 10_000;
/// With this lag, a round reads all its rows at once, although clients' reads then wait behind them.
const FAR_BEHIND_MS: u64 = 10_000;
/// Searches begin at the start of the time index this often: for slots that were copied here, or that this node did not
/// expire before.
const FULL_SCAN_EVERY_MS: u64 = 10_000;

/// The expiry of one shard. It goes in rounds: the pool searches some due keys, the core deletes those whose rows are
/// in memory, and the others after cold reads.
pub struct Expiry {
    round: Option<Round>,
    /// When the next round is due, by the monotonic clock.
    next_ms: u64,
    /// How long the oldest due key has waited for its deletion; 0 unless more keys are due than one round deletes.
    pub lag_ms: u64,
    /// The same for the keys of the memtable.
    pub(crate) memtable_lag_ms: u64,
    /// The next search begins behind this entry. What lies before it is done: to read the index from its start each
    /// time would mean to step over all that RocksDB has deleted there and not compacted yet.
    after: DueKey,
    /// The time of the oldest entry that could not be handled and must be found again; `u64::MAX` if there is none.
    retry_from_ms: u64,
    /// When a search is to begin at the start of the index again, by the monotonic clock.
    next_full_scan_ms: u64,
    /// See `take_hashes`.
    hashes: Vec<(TableId, Bytes)>,
}

#[derive(Default)]
struct Round {
    /// The search covers the entries up to this time.
    until_ms: u64,
    /// The keys whose rows are yet to be read, and those that are being read.
    cold: Vec<DueKey>,
    reading: Vec<DueKey>,
    /// The time of the oldest entry found.
    oldest_ms: u64,
    /// The last entry found, if more may be due behind it.
    last: Option<DueKey>,
}

impl Expiry {
    pub fn new(monotonic_ms: u64) -> Expiry {
        Expiry {
            round: None,
            next_ms: monotonic_ms,
            lag_ms: 0,
            memtable_lag_ms: 0,
            after: DueKey::before(0),
            retry_from_ms: u64::MAX,
            next_full_scan_ms: monotonic_ms + FULL_SCAN_EVERY_MS,
            hashes: Vec::new(),
        }
    }

    /// Decides when and where the next search begins.
    fn plan_next(&mut self, ended: Round, now_ms: u64, monotonic_ms: u64) {
        self.lag_ms = 0;
        if ended.last.is_some() {
            self.lag_ms = now_ms.saturating_sub(ended.oldest_ms);
            self.next_ms = monotonic_ms;
        }
        if monotonic_ms >= self.next_full_scan_ms {
            self.next_full_scan_ms = monotonic_ms + FULL_SCAN_EVERY_MS;
            self.retry_from_ms = u64::MAX;
            self.after = DueKey::before(0);
        } else if let Some(last) = ended.last {
            self.after = last;
        } else {
            let retry_from_ms = std::mem::replace(&mut self.retry_from_ms, u64::MAX);
            self.after = DueKey::before(retry_from_ms.min(ended.until_ms));
        }
    }
}

/// What became of a due entry.
enum Due {
    /// The key was deleted, and its entry in the time index with it.
    Expired,
    /// The key is gone or has another expiry time by now, so the entry is garbage.
    Stale,
    /// The key cannot be finished now, so a later search must find the entry again.
    Retry,
    /// Another node or shard decides about its slot.
    Elsewhere,
    /// The row must be read from disk first.
    Cold,
}

impl Expiry {
    /// Begins a round when it is time for one.
    pub fn tick(&mut self, shard: &mut Shard, context: &mut Context) {
        let (until_ms, monotonic_ms) = (until_ms(context), context.clock.monotonic_ms());
        // A replica deletes nothing by itself: its primary's log says when.
        let expires = until_ms > 0 && !context.published.is_read_only();
        let admits = expires && context.may_delete_keys() && shard.may_write(WriteKind::DELETION);
        self.memtable_lag_ms = if admits { self.expire_written(shard, context) } else { 0 };
        if !expires || self.round.is_some() || monotonic_ms < self.next_ms {
            return;
        }
        self.next_ms = monotonic_ms + EXPIRE_EVERY_MS;
        if !admits {
            return;
        }
        if !shard.data.store.has_time_index() {
            self.lag_ms = 0;
            return;
        }
        self.round = Some(Round { until_ms, ..Round::default() });
        self.retry_from_ms = self.retry_from_ms.min(shard.data.take_earliest_flushed_expiry());
        let (id, after, reader) = (shard.id, self.after.clone(), shard.data.store.reader());
        let elsewhere = context.generations_expired_elsewhere(&shard.data.slots);
        context.jobs.run(false, move || {
            let due = due_keys::due(&reader, &after, &elsewhere, until_ms);
            sometimes!(ExpiredKeysFound, due.as_ref().is_ok_and(|due| !due.is_empty()));
            JobResult::Upkeep { shard: id, event: MaintenanceEvent::Due(due) }
        });
    }

    /// The search of a round has ended.
    pub fn found(
        &mut self,
        shard: &mut Shard,
        result: Result<Vec<DueKey>, StoreError>,
        context: &mut Context,
    ) {
        let due = result.unwrap_or_else(|error| {
            tracing::error!(shard = shard.id.0, %error, "reading what expires failed");
            Vec::new()
        });
        let round = self.round();
        round.oldest_ms = due.first().map_or(0, |first| first.expire_ms);
        round.last = due.last().filter(|_| due.len() >= EXPIRE_BATCH).cloned();
        self.round().cold = self.expire(shard, due, None, context);
        self.end_round_if_done(shard, context);
    }

    /// The rows to read next, if any. `have_read` must follow.
    #[inline]
    pub(crate) fn take_missed(&mut self) -> Option<Wanted> {
        let round = self.round.as_mut().filter(|round| round.reading.is_empty())?;
        let most = if self.lag_ms < FAR_BEHIND_MS { EXPIRE_READ_BATCH } else { EXPIRE_BATCH };
        round.reading.extend(round.cold.drain(..most.min(round.cold.len())));
        let mut wanted = None;
        round.reading.iter().for_each(|key| Wanted::row(key.incarnation, &key.name).add_to(&mut wanted));
        wanted
    }

    pub(crate) fn have_read(
        &mut self,
        shard: &mut Shard,
        result: Result<Brought, StoreError>,
        context: &mut Context,
    ) {
        let keys = std::mem::take(&mut self.round().reading);
        match result {
            Ok(brought) => {
                let fetched = brought.if_current(&shard.data);
                self.expire(shard, keys, fetched, context).iter().for_each(|key| self.retry_later(key));
            }
            // The next search from the start of the index finds the unread keys again.
            Err(error) => tracing::error!(shard = shard.id.0, %error, "reading what expires failed"),
        }
        self.end_round_if_done(shard, context);
    }

    /// Hashes with fields that are due. The caller runs `DROP_EXPIRED` on each.
    pub fn take_hashes(&mut self) -> Vec<(TableId, Bytes)> {
        std::mem::take(&mut self.hashes)
    }

    /// Deletes due keys that were written recently. The time index does not have them yet. If more may be due, returns
    /// how long these have waited, and otherwise 0. Keys that are put back do not count: hurrying would not help them.
    fn expire_written(&mut self, shard: &mut Shard, context: &mut Context) -> u64 {
        let (until_ms, now_ms) = (until_ms(context), context.clock.now_ms());
        let due = shard.data.take_due(until_ms, EXPIRE_BATCH);
        let (is_full, mut oldest_ms) = (due.len() == EXPIRE_BATCH, until_ms);
        for entry in due {
            let (expire_ms, generation, name) = &entry;
            let name = Bytes::copy_from_slice(name);
            let key = DueKey { expire_ms: *expire_ms, incarnation: *generation, name };
            let again_ms = match self.expire_key(shard, &key, None, context) {
                Due::Expired | Due::Stale => {
                    invariant!(!is_needed(shard, &key, context), "a row that expires keeps its entry");
                    oldest_ms = oldest_ms.min(key.expire_ms);
                    continue;
                }
                Due::Retry | Due::Cold => now_ms,
                // The slot may come back to this shard, which must then expire the key.
                Due::Elsewhere => now_ms + ELSEWHERE_AGAIN_MS,
            };
            shard.data.still_due(entry, again_ms);
        }
        if is_full { until_ms - oldest_ms } else { 0 }
    }

    fn round(&mut self) -> &mut Round {
        self.round.as_mut().expect("a round lasts as long as its jobs")
    }

    fn end_round_if_done(&mut self, shard: &mut Shard, context: &mut Context) {
        if let Some(ended) = self.round.take_if(|round| round.cold.is_empty()) {
            invariant!(ended.reading.is_empty(), "a round ends after its last read");
            self.plan_next(ended, until_ms(context), context.clock.monotonic_ms());
            self.tick(shard, context);
        }
    }

    fn retry_later(&mut self, key: &DueKey) {
        self.retry_from_ms = key.expire_ms.min(self.retry_from_ms);
    }

    /// Deletes the due keys, except those that have changed since they were found. Returns those whose rows are not in
    /// memory.
    fn expire(
        &mut self,
        shard: &mut Shard,
        due: Vec<DueKey>,
        fetched: Option<&FetchedValue>,
        context: &mut Context,
    ) -> Vec<DueKey> {
        // The node may have become a replica, or begun a failover or a pause, since the search was started.
        let expires = context.may_delete_keys();
        let mut cold = Vec::new();
        for key in due {
            let may_write = expires && shard.may_write(WriteKind::DELETION) && shard.log.has_capacity();
            match if may_write { self.expire_key(shard, &key, fetched, context) } else { Due::Retry } {
                Due::Expired => {}
                Due::Stale => {
                    invariant!(
                        !is_needed(shard, &key, context),
                        "a row that expires stays in the time index"
                    );
                    shard.data.forget_due(key.expire_ms, key.incarnation, &key.name);
                }
                Due::Retry | Due::Elsewhere => self.retry_later(&key),
                Due::Cold => cold.push(key),
            }
        }
        cold
    }

    /// Deletes a key, or has the expired fields of a hash deleted.
    fn expire_key(
        &mut self,
        shard: &mut Shard,
        key: &DueKey,
        fetched: Option<&FetchedValue>,
        context: &mut Context,
    ) -> Due {
        let now_ms = context.clock.now_ms();
        let slot_of = |table| context.hash_of(table).slot_of(&key.name);
        // A generation that no slot uses is garbage, and so is the entry, unless a slot is being copied into it.
        let Some((table, slot)) = shard.data.slots.slot_of_generation(key.incarnation, slot_of) else {
            return if shard.data.slots.reserved().contains(&key.incarnation) {
                Due::Elsewhere
            } else {
                Due::Stale
            };
        };
        if !shard.data.slots.is_placed(slot) || !context.map.may_write(table, slot) {
            return Due::Elsewhere;
        }
        if !shard.latches.is_empty() && shard.latches.blocks(table, &key.name, true) {
            return Due::Retry;
        }
        match shard.data.peek_due_row(key.incarnation, &key.name, fetched, now_ms) {
            Some(Some(row))
                if Marker::of(&key.name, &row)
                    .is_some_and(|of| shard.latches.blocks(table, &Bytes::copy_from_slice(of.key), true)) =>
            {
                Due::Retry
            }
            Some(Some(row)) if row.expire_ms == Some(key.expire_ms) && row.expired(until_ms(context)) => {
                let (change, name) = (Change::Delete, key.name.clone());
                let effect = Effect { table, slot, name: name.into(), change, existed: Some(true) };
                let lsn = shard.join(&[effect], Origin::EXPIRY, now_ms);
                let lsn = consistency::of_expired(table, lsn, shard, context);
                if !is_marker(&key.name) {
                    context.note_expired(shard.id, table, &key.name, lsn);
                }
                Due::Expired
            }
            Some(Some(row)) if row.field_expire_ms == Some(key.expire_ms) => {
                // The entry stays: if more fields are due than one round deletes, the next finds it again.
                self.hashes.push((table, key.name.clone()));
                Due::Retry
            }
            // The clock has stepped back since the entry was found. Keep it: the key has no other in the time index.
            Some(Some(row)) if row.expire_ms == Some(key.expire_ms) => Due::Retry,
            // The key has changed: if its new row expires, that has an entry of its own.
            Some(_) => Due::Stale,
            None => Due::Cold,
        }
    }
}

/// Whether the key's present row has the time of this entry. False if only the disk can tell.
fn is_needed(shard: &Shard, key: &DueKey, context: &Context) -> bool {
    let (data, name) = (&shard.data, RowNameRef { incarnation: key.incarnation, name: &key.name });
    let slot =
        data.slots.slot_of_generation(key.incarnation, |table| context.hash_of(table).slot_of(&key.name));
    let row = slot.and_then(|_| Uncached { hot: &data.hot, store: &data.store }.row(name)?);
    row.is_some_and(|row| [row.expire_ms, row.field_expire_ms].contains(&Some(key.expire_ms)))
}

fn until_ms(context: &Context) -> u64 {
    context.expire_limit.until_ms(&context.clock)
}

const _: () = assert!(EXPIRE_BATCH <= limits::STEPS_PER_TURN_MAX as usize, "a round fits a turn");
