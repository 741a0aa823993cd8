//! Evicts keys, through the log like any deletion.
//!
//! As in Redis, keys are chosen from samples. The pool reads a sample from the files, the core ranks it by the policy,
//! and the lowest of every `maxmemory-samples` keys go, if earlier samples agree. A key that is only in the memtable is
//! never chosen.

mod ages;
mod runs;

use super::data_size::DataSizes;
use crate::scheduler::consistency;
use crate::scheduler::context::Context;
use crate::scheduler::disk_bound::{DiskBound, DiskSettings};
use crate::scheduler::disk_use::Bounded;
use crate::scheduler::jobs::{JobResult, MaintenanceEvent};
use crate::shard::hot::{KnownRow, RowNameRef};
use crate::shard::invariants::Uncached;
use crate::shard::key_uses::Counted;
use crate::shard::state::{Shard, WriteKind};
use ages::{Aged, Ages};
use bytes::Bytes;
use haypile_base::config::EvictionPolicy::{self, *};
use haypile_base::invariant;
use haypile_base::limits::EXPIRE_BATCH;
use haypile_base::slot::{Slot, TableId};
use haypile_storage::store::effects::Origin;
use haypile_storage::store::transaction_records::is_record;
use haypile_storage::store::tx::{Change, Effect};
use haypile_storage::store::{Sample, SampledRow, StoreError};
use runs::Runs;
use std::collections::BTreeMap;

/// After this many samples in a row without a key to evict, the shard assumes that it has none, and goes on sampling
/// only with pauses.
const FRUITLESS_MAX: u32 = 16;
const FRUITLESS_PAUSE_MS: u64 = 1000;
/// The pause after a sample whose keys are all latched.
const LATCHED_PAUSE_MS: u64 = 20;

pub(super) fn counted(policy: EvictionPolicy) -> Option<Counted> {
    match policy {
        AllkeysLru | VolatileLru => Some(Counted::LastUse),
        AllkeysLrm | VolatileLrm => Some(Counted::LastWrite),
        AllkeysLfu | VolatileLfu => Some(Counted::Frequency),
        AllkeysRandom | VolatileRandom | VolatileTtl | NoEviction => None,
    }
}

fn is_volatile(policy: EvictionPolicy) -> bool {
    matches!(policy, VolatileLru | VolatileLrm | VolatileLfu | VolatileRandom | VolatileTtl)
}

#[derive(Default)]
pub struct Eviction {
    /// How many bytes are still to be evicted for each bound.
    wanted: Vec<(Bounded, u64)>,
    runs: Runs,
    /// What the pool is sampling for, and `Hot::flushed_memtables` when it began.
    sampling: Option<(Bounded, u64)>,
    candidates: Option<Candidates>,
    fruitless: BTreeMap<Bounded, Fruitless>,
    /// For each bound: the ages of the keys in the last samples, and the policy that has ranked them.
    ages: BTreeMap<Bounded, (EvictionPolicy, Ages)>,
}

/// What is left of a sample.
struct Candidates {
    of: Bounded,
    policy: EvictionPolicy,
    flushed_memtables: u64,
    /// The sampled rows with their ranks. The last has the lowest rank, and is evicted first.
    rows: Vec<(u64, SampledRow)>,
    /// How many more of `rows` may be evicted before a new sample is needed.
    left: usize,
}

#[derive(Default)]
struct Fruitless {
    samples: u32,
    next_ms: u64,
}

impl Eviction {
    /// False if the policy evicts nothing, or the last samples had nothing that it may evict.
    pub(super) fn may_find(&self, of: Bounded, settings: &DiskSettings) -> bool {
        // If any key would do and there is none, the estimate is probably stale, as after FLUSHDB. So many samples
        // include pauses, in which the files are measured again.
        let max = if is_volatile(settings.policy) { FRUITLESS_MAX } else { 4 * FRUITLESS_MAX };
        settings.policy != NoEviction && self.fruitless.get(&of).is_none_or(|tried| tried.samples < max)
    }

    pub(super) fn want(&mut self, wanted: Vec<(Bounded, u64)>, bound: &DiskBound) {
        self.ages.retain(|of, (policy, _)| {
            *policy == bound.settings.policy && bound.limits().any(|(bounded, _)| bounded == *of)
        });
        self.fruitless.retain(|of, _| wanted.iter().any(|(wanted, _)| wanted == of));
        self.wanted = wanted;
    }

    /// Evicts from the last sample, or has the next one read.
    pub fn advance(&mut self, shard: &mut Shard, sizes: &mut DataSizes, context: &mut Context) {
        let (policy, monotonic_ms) = (context.disk.settings.policy, context.clock.monotonic_ms());
        let may_write = context.may_delete_keys() && !context.published.is_loading();
        // The bound may have been raised or removed since `want`.
        let is_over = |of| {
            context.disk.limits().any(|(bounded, limit)| bounded == of && context.disk.data(of).bytes > limit)
        };
        let is_due = |(of, bytes): &(Bounded, u64)| {
            *bytes > 0
                && is_over(*of)
                && self.fruitless.get(of).is_none_or(|tried| monotonic_ms >= tried.next_ms)
        };
        let Some(at) = self.wanted.iter().position(is_due).filter(|_| may_write && policy != NoEviction)
        else {
            return;
        };
        let of = self.wanted[at].0;
        // A row of the sample is as the files have it, unless memory has a newer one.
        let is_valid = |from: &Candidates| {
            (from.of, from.policy) == (of, policy) && shard.data.hot.has_writes_after(from.flushed_memtables)
        };
        self.candidates = self.candidates.take().filter(is_valid);
        if let Some(from) = &mut self.candidates {
            for _ in 0..EXPIRE_BATCH {
                if self.wanted[at].1 == 0 || !shard.may_write(WriteKind::DELETION) {
                    return;
                }
                let Some((rank, row)) = from.rows.pop().filter(|_| from.left > 0) else { break };
                if evict(shard, &row, rank, context) {
                    from.left -= 1;
                    self.wanted[at].1 = self.wanted[at].1.saturating_sub(row.bytes);
                    self.fruitless.remove(&of);
                    sizes.note_deleted(row.generation, row.bytes);
                }
            }
        }
        self.candidates = self.candidates.take().filter(|from| from.left > 0 && !from.rows.is_empty());
        if self.candidates.is_none() && self.sampling.is_none() && self.wanted[at].1 > 0 {
            self.sample(of, shard, sizes.compression(), context);
        }
    }

    fn sample(&mut self, of: Bounded, shard: &Shard, compression: f64, context: &mut Context) {
        self.sampling = Some((of, shard.data.hot.flushed_memtables()));
        let is_volatile = is_volatile(context.disk.settings.policy);
        let (choice, files, id) = (self.runs.choose(of, shard, context), shard.data.store.files(), shard.id);
        context.jobs.read(false, move || JobResult::Upkeep {
            shard: id,
            event: MaintenanceEvent::Sampled(choice.read(&files, is_volatile, compression)),
        });
    }

    pub fn sampled(&mut self, shard: &Shard, result: Result<Sample, StoreError>, context: &Context) {
        let (of, flushed_memtables) = self.sampling.take().expect("a sample was asked for");
        let Sample { rows, next, next_in_index } = result.unwrap_or_else(|error| {
            tracing::error!(shard = shard.id.0, %error, "reading keys to evict failed");
            Sample::default()
        });
        self.runs.continue_at(next, next_in_index);
        let DiskSettings { policy, samples, .. } = context.disk.settings;
        let ranked = |row: SampledRow| {
            let expire_ms = present_expiry(shard, &row)?;
            Some((rank(shard, &row, expire_ms, context)?.unwrap_or_else(|| fastrand::u64(..)), row))
        };
        let mut rows: Vec<_> = rows.into_iter().filter_map(ranked).collect();
        let (has_keys, monotonic_ms) = (!rows.is_empty(), context.clock.monotonic_ms());
        rows.retain(|(_, row)| !is_latched(shard, row, context));
        // Latched keys can be evicted later. But if writes wait for room, one of them may be what holds the latch.
        if has_keys && rows.is_empty() && context.disk.waited_ms(of, monotonic_ms).is_none() {
            self.fruitless.insert(of, Fruitless { samples: 0, next_ms: monotonic_ms + LATCHED_PAUSE_MS });
            return;
        }
        rows.sort_unstable_by_key(|(rank, _)| std::cmp::Reverse(*rank));
        let is_empty = rows.is_empty();
        let left =
            rows.len().div_ceil(if matches!(policy, AllkeysRandom | VolatileRandom) { 2 } else { samples });
        self.keep_oldest(of, &mut rows, shard, context);
        if rows.is_empty() && !is_empty {
            self.fruitless.remove(&of);
        } else if is_empty || shard.data.hot.has_writes_after(flushed_memtables) {
            // A sample that comes too late to be used says nothing about whether there are keys to evict.
            let tried = self.fruitless.entry(of).or_default();
            tried.samples += 1;
            if tried.samples > FRUITLESS_MAX && tried.samples.is_multiple_of(FRUITLESS_MAX) {
                tried.next_ms = monotonic_ms + FRUITLESS_PAUSE_MS;
            }
        }
        self.candidates = Some(Candidates { of, policy, flushed_memtables, rows, left });
    }

    /// Drops the rows of a sample that are not among the oldest of the last samples. Ranks rise with time and ages do
    /// not, so only ages can be compared between samples.
    fn keep_oldest(
        &mut self,
        of: Bounded,
        rows: &mut Vec<(u64, SampledRow)>,
        shard: &Shard,
        context: &Context,
    ) {
        let DiskSettings { policy, samples, .. } = context.disk.settings;
        let now = match (policy, &shard.data.hot.uses) {
            _ if rows.is_empty() => return,
            (VolatileTtl, _) => context.clock.now_ms(),
            (AllkeysRandom | VolatileRandom, _) | (_, None) => return,
            (_, Some(uses)) => uses.now(),
        };
        let age = |rank: u64| now.checked_signed_diff(rank).unwrap_or(i64::MIN);
        let (_, ages) = self.ages.entry(of).or_insert_with(|| (policy, Ages::default()));
        let sample = rows.iter().map(|(rank, row)| Aged { age: age(*rank), bytes: row.bytes });
        ages.add(sample.collect(), context.clock.monotonic_ms());
        let least = ages.least_to_evict(samples);
        rows.retain(|(rank, _)| least.is_some_and(|least| age(*rank) >= least));
    }
}

/// The expiry time that a sampled key has now. None if the key is gone.
fn present_expiry(shard: &Shard, row: &SampledRow) -> Option<Option<u64>> {
    let name = RowNameRef { incarnation: row.generation, name: &row.name };
    match shard.data.hot.peek(name) {
        KnownRow::Absent => None,
        KnownRow::Row(newer) => Some(newer.expire_ms),
        KnownRow::Unknown => Some(row.expire_ms),
    }
}

fn place(shard: &Shard, row: &SampledRow, context: &Context) -> Option<(TableId, Slot)> {
    shard.data.slots.slot_of_generation(row.generation, |table| context.hash_of(table).slot_of(&row.name))
}

fn is_latched(shard: &Shard, row: &SampledRow, context: &Context) -> bool {
    let blocks = |(table, _)| shard.latches.blocks(table, &Bytes::copy_from_slice(&row.name), true);
    !shard.latches.is_empty() && place(shard, row, context).is_some_and(blocks)
}

/// None if the policy does not evict a key with this expiry time, and `Some(None)` if it leaves the choice to chance.
fn rank(shard: &Shard, row: &SampledRow, expire_ms: Option<u64>, context: &Context) -> Option<Option<u64>> {
    let by_use = || shard.data.hot.uses.as_ref().map(|uses| uses.rank(row.generation, &row.name));
    match context.disk.settings.policy {
        NoEviction => None,
        VolatileTtl => expire_ms.map(Some),
        VolatileLru | VolatileLrm | VolatileLfu | VolatileRandom => expire_ms.map(|_| by_use()),
        AllkeysLru | AllkeysLrm | AllkeysLfu | AllkeysRandom => Some(by_use()),
    }
}

/// Judges a sampled key by its present row, if memory has that.
fn may_be_evicted(shard: &Shard, row: &SampledRow, context: &Context) -> bool {
    let uncached = Uncached { hot: &shard.data.hot, store: &shard.data.store };
    let now = uncached.row(RowNameRef { incarnation: row.generation, name: &row.name });
    now.is_none_or(|now| now.is_some_and(|now| rank(shard, row, now.expire_ms, context).is_some()))
}

/// Deletes a sampled key, unless it is gone, is not this shard's to delete, or ranks higher than `sampled_rank` by now.
fn evict(shard: &mut Shard, row: &SampledRow, sampled_rank: u64, context: &mut Context) -> bool {
    let Some(((table, slot), expire_ms)) = place(shard, row, context).zip(present_expiry(shard, row)) else {
        return false;
    };
    let known = shard.data.hot.peek(RowNameRef { incarnation: row.generation, name: &row.name });
    let name = Bytes::copy_from_slice(&row.name);
    if rank(shard, row, expire_ms, context).is_none_or(|rank| rank > Some(sampled_rank))
        || !shard.data.slots.is_placed(slot)
        || !context.map.may_write(table, slot)
        || is_latched(shard, row, context)
    {
        return false;
    }
    invariant!(
        may_be_evicted(shard, row, context),
        "only keys that exist and that the policy names are evicted"
    );
    invariant!(!is_record(&name), "no prepare record or decision is evicted");
    invariant!(
        !shard.is_paused && !shard.has_failed(),
        "nothing is evicted from a shard that takes no writes"
    );
    // The caller knows the key's size, so the shard need neither look for its row nor estimate what it frees.
    let freed = shard.data.freed.take();
    let effect = Effect { table, slot, name: name.clone().into(), change: Change::Delete, existed: None };
    let lsn = shard.join(&[effect], Origin::EVICTION, context.clock.now_ms());
    shard.data.freed = freed;
    if matches!(known, KnownRow::Unknown) {
        expire_ms.into_iter().for_each(|expire_ms| shard.data.forget_due(expire_ms, row.generation, &name));
        row.large_version
            .into_iter()
            .for_each(|version| shard.data.garbage.note(lsn.0, row.generation, &name, version));
    }
    let lsn = consistency::of_expired(table, lsn, shard, context);
    context.note_evicted(shard.id, table, &name, lsn);
    true
}
