//! Recovery: from the files of a data directory to shards that can serve.
//!
//! It has two passes. `recover` reads all logs together, because a multi-shard transaction must exist on all of its
//! shards or on none: it decides where each log is cut, and which participant records are missing. `replay` then opens
//! each shard on its own core and applies the tail of its log that is not in RocksDB's files.

mod cuts;
mod files;
mod replicated;
pub mod salvage;
mod together;

#[doc(hidden)]
pub use cuts::lost_ends;
pub use cuts::{cut_on_disks, cut_what_depends_on_lost};

use super::commit_records::CommitRecords;
use super::maintenance::Maintenance;
use super::maintenance::disk::log_size;
use super::messages::CopiedShard;
use super::prefetch;
use crate::routing::placement::Placement;
use crate::shard::data::Data;
use crate::shard::encoded::ShardWork;
use crate::shard::flush_space::{FlushSpace, SpaceFound};
use crate::shard::record_index::RecordIndex;
use crate::shard::slot_table::{SlotTable, Terms};
use crate::shard::stable::{StableLsn, StableLsns};
use crate::shard::state::Shard;
use bytes::Bytes;
use files::{ReplayError, data_from_files, find_garbage, resolve_patches, write_replayed};
use haypile_base::clock::Clock;
use haypile_base::config::{Config, Fsync};
use haypile_base::error::Fault;
use haypile_base::invariant;
use haypile_base::knobs::Knob;
use haypile_base::limits::{self, MemoryBudget};
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_base::sometimes;
use haypile_storage::binlog::{
    self, Cut, Disk, LogError, LogOptions, Lsn, Participant, Record, Recovered, Resume, Touch, Txn,
};
use haypile_storage::disks::Disks;
use haypile_storage::store::effects::{BodyReader, Operation, SlotWide};
use haypile_storage::store::tx::Effect;
use haypile_storage::store::{SharedMemory, Store, StoreOptions};
use rustc_hash::{FxHashMap, FxHashSet};
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use together::together;

/// What all shards of a node are opened with.
pub struct Opening<'a> {
    /// Where the logs are.
    pub disk: Arc<dyn Disk>,
    pub ledger: &'a MemoryBudget,
    pub memory: &'a SharedMemory,
    pub config: &'a Config,
    /// How many shards there are, and which slots lie on which.
    pub placement: &'a Placement,
}

/// A shard whose log has been examined and not yet replayed. It goes to the core that will own the shard.
pub struct ShardPlan {
    pub shard: ShardId,
    store: Store,
    flush_space: FlushSpace,
    disk: Arc<dyn Disk>,
    log: LogOptions,
    resume: Resume,
    cut_before: Option<Lsn>,
    placement: Placement,
    missing: Vec<MissingParticipantRecord>,
    commit_records: CommitRecords,
    parts_applied: Vec<(ShardId, u64)>,
    /// How long replaying its log may take.
    replay_ms: u64,
    in_cluster: bool,
}

/// A participant record that a commit record names but its shard lacks. `body` is that of the commit record, once
/// `read_bodies` has run.
struct MissingParticipantRecord {
    coordinator: ShardId,
    commit_lsn: Lsn,
    number: u64,
    body: Bytes,
    /// The participant record is logged without its effects: see `Disks::voids`.
    is_void: bool,
}

/// What one shard's log says about multi-shard transactions.
#[derive(Default)]
pub struct LogTransactions {
    /// The first LSN behind the log.
    pub end: Lsn,
    /// Where the log must be cut because of its own torn tail.
    pub cut: Option<Cut>,
    /// The log was read from the record after this LSN.
    after: Lsn,
    participant_records: Vec<LoggedParticipantRecord>,
    commit_records: Vec<LoggedCommitRecord>,
}

struct LoggedParticipantRecord {
    lsn: Lsn,
    coordinator: ShardId,
    commit_lsn: Lsn,
    number: u64,
}

/// A commit record without its body, since the bodies of a long log would not fit into memory.
struct LoggedCommitRecord {
    lsn: Lsn,
    participants: Vec<Participant>,
}

impl LogTransactions {
    /// The last LSN of another shard's log on which something in this log depends.
    pub fn depends_on(&self, other: ShardId) -> Lsn {
        let commit_records = self
            .participant_records
            .iter()
            .filter(|part| part.coordinator == other)
            .map(|part| part.commit_lsn);
        let participants = self.commit_records.iter().flat_map(|commit| &commit.participants);
        let ends = participants.filter(|of| of.shard == other).map(|of| of.after);
        commit_records.chain(ends).max().unwrap_or_default()
    }
}

/// Opens every RocksDB, and decides the outcome of multi-shard transactions.
pub fn recover(opening: &Opening<'_>, dir_of: impl Fn(ShardId) -> PathBuf) -> Result<Vec<ShardPlan>, Fault> {
    recover_with(opening, dir_of, None)
}

/// Like `recover`, for a node that may have gone on after a disk had failed.
pub fn recover_disks(opening: &Opening<'_>, disks: &Disks) -> Result<Vec<ShardPlan>, Fault> {
    recover_with(opening, |shard| disks.shard_dir(shard), Some(disks))
}

/// Opens the copy of a running shard in `dir`.
pub fn open_copy(opening: &Opening<'_>, shard: ShardId, dir: PathBuf) -> Result<CopiedShard, Fault> {
    let ShardPlan { store, flush_space, log, .. } = open_store(opening, shard, dir)?;
    Ok(CopiedShard { store, flush_space, log_dir: log.dir })
}

fn recover_with(
    opening: &Opening<'_>,
    dir_of: impl Fn(ShardId) -> PathBuf,
    disks: Option<&Disks>,
) -> Result<Vec<ShardPlan>, Fault> {
    let dirs = opening.placement.shards().map(|shard| (shard, dir_of(shard))).collect();
    let mut plans = together(dirs, |(shard, dir)| {
        let plan = open_store(opening, shard, dir)?;
        // All logs are synced before any replay, because a replay may write SST files, and those must not hold what a
        // power failure could still lose.
        let fault = |error| Fault::new(format!("syncing the log of shard {}", shard.0), error);
        binlog::make_durable(&*plan.disk, &plan.log).map_err(fault)?;
        Ok(plan)
    })?;
    // Even a single shard has commit records, if the node was a replica.
    resolve_transactions(&mut plans, disks)?;
    Ok(plans)
}

fn open_store(opening: &Opening<'_>, shard: ShardId, dir: PathBuf) -> Result<ShardPlan, Fault> {
    let fault = |error: &dyn std::fmt::Display| Fault::new(format!("opening shard {}", shard.0), error);
    let log_dir = dir.join("log");
    std::fs::create_dir_all(&log_dir).map_err(|error| fault(&error))?;
    let options = StoreOptions { create: true, memtable_target_bytes: flush_bytes(opening.ledger) as usize };
    let store = Store::open(&dir.join("db"), &options, opening.memory).map_err(|error| fault(&error))?;
    // Sync the directory entries of both: without them, files that are synced inside can be lost.
    File::open(&dir).and_then(|dir| dir.sync_all()).map_err(|error| fault(&error))?;
    let persisted = store.persisted_lsn().map_err(|error| fault(&error))?.unwrap_or(0);
    let complete = store.complete_lsn().map_err(|error| fault(&error))?.unwrap_or(0);
    let mut parts_applied = Vec::new();
    for coordinator in (0..opening.placement.shard_count()).map(ShardId) {
        match store.participant_record_applied(coordinator).map_err(|error| fault(&error))? {
            0 => {}
            number => parts_applied.push((coordinator, number)),
        }
    }
    let config = opening.config;
    let segment_bytes = log_size::first_segment_bytes(config.binlog_segment_bytes);
    let log = LogOptions {
        segment_bytes,
        piece_bytes: LogOptions::PIECE_BYTES.min(config.binlog_segment_bytes as usize / 8),
        turn_bytes_max: log_size::turn_bytes(segment_bytes, config.binlog_segment_bytes),
        retain_bytes: config.binlog_retention_bytes,
        retain_hours: u64::from(config.binlog_retention_hours),
        ..LogOptions::new(log_dir, shard)
    };
    let flush_space =
        FlushSpace::new(dir.join("db/copies"), flush_bytes(opening.ledger), opening.placement.shard_count());
    let shards_per_core = opening.placement.shard_count().div_ceil(opening.ledger.cores);
    Ok(ShardPlan {
        shard,
        replay_ms: u64::from(config.restart_seconds) * 1000 / u64::from(shards_per_core.max(1)),
        store,
        flush_space,
        disk: opening.disk.clone(),
        log,
        resume: Resume { after: Lsn(complete), persisted: Lsn(persisted), skips_ends: false },
        cut_before: None,
        placement: opening.placement.clone(),
        missing: Vec::new(),
        commit_records: CommitRecords::default(),
        parts_applied,
        in_cluster: !config.cluster.is_empty(),
    })
}

/// The size at which one shard's memtable is flushed: half its share of the memory, so that one memtable can be flushed
/// while the next fills.
fn flush_bytes(budget: &MemoryBudget) -> u64 {
    (budget.per_shard(budget.memtables) / 2).min(Knob::FlushBytes.lower(limits::MEMTABLE_FLUSH_MAX_BYTES))
}

/// Decides where each log ends and which participant records are missing, and restores the `CommitRecords` of every
/// shard.
fn resolve_transactions(plans: &mut [ShardPlan], disks: Option<&Disks>) -> Result<(), Fault> {
    let logs = together(plans.iter_mut().collect(), |plan| transactions_of(plan))?;
    let ends = disks.map_or_else(|| cut_what_depends_on_lost(&logs), |disks| cut_on_disks(&logs, disks));
    let persisted: Vec<Lsn> = plans.iter().map(|plan| plan.resume.persisted).collect();
    if let Some((shard, why)) = lost_ends(&logs, &ends, &persisted).pop() {
        return Err(Fault::new(format!("reading the log of shard {}", shard.0), why));
    }
    if let Some(disks) = disks.filter(|disks| disks.is_unsettled()) {
        disks
            .settle(ends.iter().map(|end| end.0))
            .map_err(|why| Fault::new("noting a disk's failure", why))?;
    }
    for (at, plan) in plans.iter_mut().enumerate() {
        if ends[at] < logs[at].end {
            sometimes!(LogCutForOtherShard);
            invariant!(ends[at] > plan.resume.persisted, "recovery cuts no record that the files have");
            plan.cut_before = Some(ends[at]);
            invariant!(
                is_multi_shard_record(plan, logs[at].after, ends[at]),
                "a log is cut only at a record that depends on another shard"
            );
        }
    }
    let in_log = |(log, end): (&LogTransactions, &Lsn)| {
        let parts = log.participant_records.iter().filter(|part| part.lsn < *end);
        parts.map(|part| (part.coordinator, part.number)).collect()
    };
    let in_logs: Vec<FxHashSet<(ShardId, u64)>> = logs.iter().zip(&ends).map(in_log).collect();
    for (coordinator, log) in logs.iter().enumerate() {
        for commit in log.commit_records.iter().filter(|commit| commit.lsn < ends[coordinator]) {
            find_missing_participant_records(plans, &in_logs, (ShardId(coordinator as u16), commit), disks);
        }
        read_bodies(plans, ShardId(coordinator as u16), log.after)?;
    }
    // A coordinator whose disk had failed may have lost commit records, and must not use their numbers again.
    for (participant, parts) in (0..).map(ShardId).zip(&in_logs) {
        for (coordinator, number) in parts {
            plans[usize::from(coordinator.0)].commit_records.resume(participant, *number);
        }
    }
    let applied: Vec<_> = plans.iter().map(|plan| (plan.shard, plan.parts_applied.clone())).collect();
    for (participant, parts) in applied {
        for (coordinator, number) in parts {
            let commit_records = &mut plans[usize::from(coordinator.0)].commit_records;
            commit_records.resume(participant, number);
            commit_records.persisted(participant, number);
        }
    }
    Ok(())
}

/// Reads the log again from behind `after`. Also true if that fails: the replay reports the error.
fn is_multi_shard_record(plan: &ShardPlan, after: Lsn, lsn: Lsn) -> bool {
    let mut is_found = false;
    let mut note = |record: &Record<'_>| {
        is_found |= record.lsn == lsn && record.txn.is_some();
        Ok(())
    };
    binlog::examine(&*plan.disk, &plan.log, Resume { after, ..plan.resume }, None, &mut note).is_err()
        || is_found
}

fn transactions_of(plan: &ShardPlan) -> Result<LogTransactions, Fault> {
    let fault = |error: &dyn std::fmt::Display| {
        Fault::new(format!("reading the log of shard {}", plan.shard.0), error)
    };
    let floor = plan.store.commit_record_floor().map_err(|error| fault(&error))?;
    read_transactions(&*plan.disk, &plan.log, plan.resume, floor).map_err(|error| fault(&error))
}

/// Reads the transactions in a log as recovery does, without changing anything. `floor` is the LSN of the oldest commit
/// record whose participant records may not all be flushed; 0 if there is none.
pub fn read_transactions(
    disk: &dyn Disk,
    log: &LogOptions,
    resume: Resume,
    floor: u64,
) -> Result<LogTransactions, LogError> {
    let after = match floor {
        0 => resume.after,
        floor => resume.after.min(Lsn(floor).before()),
    };
    let mut found = LogTransactions { after, ..LogTransactions::default() };
    let mut note = |record: &Record<'_>| {
        match record.txn {
            Some(&Txn::Part { home: coordinator, home_lsn: commit_lsn, number }) => {
                let logged = LoggedParticipantRecord { lsn: record.lsn, coordinator, commit_lsn, number };
                found.participant_records.push(logged);
            }
            Some(Txn::Whole { participants }) => {
                let logged = LoggedCommitRecord { lsn: record.lsn, participants: participants.clone() };
                found.commit_records.push(logged);
            }
            None => {}
        }
        Ok(())
    };
    let examined = binlog::examine(disk, log, Resume { after, ..resume }, None, &mut note)?;
    found.end = examined.last.max(resume.persisted).next();
    found.cut = examined.cut;
    Ok(found)
}

/// Notes which participants lack their record of this transaction, and whether the commit record is still needed.
/// `in_logs` has, by shard, the coordinator shard and number of each participant record in its log.
fn find_missing_participant_records(
    plans: &mut [ShardPlan],
    in_logs: &[FxHashSet<(ShardId, u64)>],
    (coordinator, commit): (ShardId, &LoggedCommitRecord),
    disks: Option<&Disks>,
) {
    let mut open = false;
    for part in &commit.participants {
        let at = usize::from(part.shard.0);
        let plan = &mut plans[at];
        let persisted =
            plan.parts_applied.iter().find(|(of, _)| *of == coordinator).map_or(0, |(_, number)| *number);
        if part.number > persisted {
            open = true;
            if !in_logs[at].contains(&(coordinator, part.number)) {
                let body = Bytes::new();
                plan.missing.push(MissingParticipantRecord {
                    coordinator,
                    commit_lsn: commit.lsn,
                    number: part.number,
                    body,
                    is_void: disks.is_some_and(|disks| {
                        disks.voids((coordinator, commit.lsn.0), (part.shard, part.after.0))
                    }),
                });
            }
        }
        plans[usize::from(coordinator.0)].commit_records.resume(part.shard, part.number);
    }
    if open {
        plans[usize::from(coordinator.0)].commit_records.open(commit.lsn, &commit.participants);
    }
}

/// Gives the missing participant records of a coordinator shard the bodies of their commit records. Reads its log
/// exactly as before, from behind `after`, so that it meets the same records.
fn read_bodies(plans: &mut [ShardPlan], coordinator: ShardId, after: Lsn) -> Result<(), Fault> {
    let fault =
        |why: &dyn std::fmt::Display| Fault::new(format!("reading the log of shard {}", coordinator.0), why);
    let missing = plans.iter().flat_map(|plan| &plan.missing).filter(|part| part.coordinator == coordinator);
    let wanted: FxHashSet<Lsn> = missing.map(|part| part.commit_lsn).collect();
    if wanted.is_empty() {
        return Ok(());
    }
    let mut bodies = FxHashMap::default();
    let mut keep = |record: &Record<'_>| {
        if wanted.contains(&record.lsn) {
            bodies.insert(record.lsn, Bytes::copy_from_slice(record.body));
        }
        Ok(())
    };
    let ShardPlan { disk, log, resume, .. } = &plans[usize::from(coordinator.0)];
    binlog::examine(&**disk, log, Resume { after, ..*resume }, None, &mut keep)
        .map_err(|error| fault(&error))?;
    for part in
        plans.iter_mut().flat_map(|plan| &mut plan.missing).filter(|part| part.coordinator == coordinator)
    {
        let gone = || fault(&LogError::Gone(part.commit_lsn));
        part.body = bodies.get(&part.commit_lsn).ok_or_else(gone)?.clone();
    }
    Ok(())
}

/// One shard's operations in the body of a commit record.
pub fn share_of(
    body: Bytes,
    is_mine: &dyn Fn(&Operation) -> bool,
) -> Result<ShardWork, Box<dyn std::error::Error + Send + Sync>> {
    let reader = BodyReader::new(body)?;
    let origin = reader.origin();
    let mut operations: Vec<Operation> = Vec::new();
    for operation in reader {
        let operation = operation?;
        let is_mine = match &operation {
            // The body has this operation once for every shard, always the same: take it once.
            Operation::SlotWide(SlotWide::SwapTables { .. }) => !operations.contains(&operation),
            other => is_mine(other),
        };
        if is_mine {
            operations.push(operation);
        }
    }
    Ok(ShardWork { origin, operations })
}

/// Whether an operation of a commit record belongs to the coordinator shard: the record's touches are that shard's
/// slots, ascending. The placement cannot tell, because slots may have moved since. A FLUSHDB that touches none of its
/// slots has changed nothing there.
pub fn is_touched(touches: &[Touch], operation: &Operation) -> bool {
    let has = |of: TableId, slot: Slot| {
        touches.binary_search_by_key(&(of, slot), |touch| (touch.table, touch.slot)).is_ok()
    };
    match operation {
        Operation::Effect(effect) | Operation::Patch(effect) => has(effect.table, effect.slot),
        Operation::SlotWide(SlotWide::Flush { table, slots }) => {
            let hit = |touch: &Touch| slots.iter().any(|range| range.holds(touch.slot));
            touches.iter().any(|touch| touch.table == *table && hit(touch))
        }
        Operation::SlotWide(SlotWide::SwapTables { .. }) => true,
        Operation::SlotWide(SlotWide::Adopt { table, slot, .. }) => has(*table, *slot),
    }
}

/// Whether an operation of a commit record belongs to this shard by the current placement. For a missing participant
/// record, that is the placement under which it was made, since slots move only when all logs are stable.
fn lies_on(placement: &Placement, shard: ShardId, operation: &Operation) -> bool {
    let lies = |slot: Slot| slot.0 < placement.slots() && placement.shard_of(slot) == shard;
    match operation {
        Operation::Effect(effect) | Operation::Patch(effect) => lies(effect.slot),
        // Each `SlotWide::Flush` names slots of one shard only.
        Operation::SlotWide(SlotWide::Flush { slots, .. }) => slots.iter().any(|range| lies(range.first)),
        Operation::SlotWide(SlotWide::SwapTables { .. }) => true,
        Operation::SlotWide(SlotWide::Adopt { slot, .. }) => lies(*slot),
    }
}

/// Opens a shard on its core: replays its log, cuts it, and adds missing participant records. Blocks, since nothing is
/// served yet.
///
/// # Errors
/// A damaged log, or RocksDB's errors.
pub fn replay(
    plan: ShardPlan,
    budget: &MemoryBudget,
    fsync: Fsync,
    stable_lsns: Arc<StableLsns>,
    clock: &mut Clock,
) -> Result<(Shard, Maintenance), Fault> {
    let id = plan.shard;
    let fault = |error: &dyn std::fmt::Display| Fault::new(format!("recovering shard {}", id.0), error);
    let flush_bytes = flush_bytes(budget);
    let mut data =
        data_from_files(plan.store, plan.placement.slots(), plan.parts_applied, budget, flush_bytes)
            .map_err(|error| fault(&error))?;
    let (mut records, mut check_at, mut pending) = (0u64, 0, PendingEffects::default());
    let commit_record_floor = plan.commit_records.floor().unwrap_or_default().0;
    let mut last = plan.resume.after;
    let mut replay = |record: &Record<'_>| {
        invariant!(record.lsn > last, "only records that the files lack are replayed, in order");
        invariant!(plan.cut_before.is_none_or(|cut| record.lsn < cut), "no record is replayed and cut");
        (records, last) = (records + 1, record.lsn);
        replay_record(&mut data, &mut pending, record)?;
        if data.fill() >= 0.5 && data.memtable_bytes() >= check_at {
            pending.show(&mut data);
            if plan.flush_space.find(data.memtable_bytes() as u64, false) == SpaceFound::Free {
                write_replayed(&mut data, record.lsn.0, commit_record_floor, &plan.flush_space)?;
            } else {
                check_at = data.memtable_bytes() + CHECK_AGAIN_BYTES;
            }
        }
        Ok(())
    };
    let opened = binlog::open(plan.disk, plan.log, plan.resume, plan.cut_before, &mut replay);
    let opened = opened.map_err(|error| fault(&error))?;
    pending.show(&mut data);
    report(id, &opened, records, plan.resume.after);
    let mut writer = opened.writer;
    invariant!(writer.durable() >= last.max(plan.resume.persisted), "no LSN of the data is used again");
    data.slots.set_term(own_term(&data.slots, opened.term, opened.term_kept, &mut writer));
    reserve_log_segments(id, &mut writer);
    find_garbage(&mut data).map_err(|error| fault(&error))?;
    clock.tick();
    let monotonic_ms = clock.monotonic_ms();
    let mut maintenance =
        Maintenance::new(plan.commit_records, flush_bytes, plan.replay_ms, plan.resume.after, monotonic_ms);
    if !data.parts_applied.is_empty() {
        maintenance.sealing.note_participant_record(monotonic_ms);
    }
    let stable = StableLsn::new(id, stable_lsns, writer.durable());
    data.slots.place(&plan.placement, id);
    if plan.in_cluster {
        data.slots.count_terms(Terms::NewOfSlot);
        let generations = data.slots.generations();
        data.slots.records = Some(RecordIndex::search(&data.reader(generations.clone()), &generations));
    }
    let mut shard = Shard::new(id, data, writer, stable, fsync, plan.flush_space);
    // Missing participant records are only buffered here, and written in the first turn, when all logs have been
    // replayed and cut. A log that grew earlier would seem to still hold the commit records that it has lost.
    for part in plan.missing {
        add_missing_participant_record(&mut shard, part, &plan.placement, clock)
            .map_err(|error| fault(&error))?;
    }
    if plan.in_cluster {
        shard.data.slots.count_terms(Terms::OfSlot);
    }
    Ok((shard, maintenance))
}

/// If the disk had no space for a flush, it is checked again when the memtable has grown by this much.
const CHECK_AGAIN_BYTES: usize = 16 << 20;

/// Effects that are applied together, in order, so that the rows they overwrite can be prefetched at once.
#[derive(Default)]
struct PendingEffects(Vec<(Effect, u64, u64)>);

impl PendingEffects {
    fn add(&mut self, data: &mut Data, effect: Effect, (lsn, time_ms): (u64, u64)) {
        self.0.push((effect, lsn, time_ms));
        if self.0.len() == limits::LOOK_AHEAD_COMMANDS {
            self.show(data);
        }
    }

    fn show(&mut self, data: &mut Data) {
        prefetch::touch_effects(data, self.0.iter().map(|(effect, ..)| effect));
        for (effect, lsn, time_ms) in self.0.drain(..) {
            data.show(&effect, lsn, time_ms);
        }
    }
}

/// Makes a log record visible, as the turn that wrote it did. Its last effects may remain in `pending`.
fn replay_record(
    data: &mut Data,
    pending: &mut PendingEffects,
    record: &Record<'_>,
) -> Result<(), ReplayError> {
    data.set_positions(record.touches);
    data.note_replayed(record.body, record.lsn.0);
    let body = Bytes::copy_from_slice(record.body);
    let (lsn, time_ms) = (record.lsn.0, record.time_ms);
    match record.txn {
        Some(Txn::Whole { .. }) => {
            pending.show(data);
            let mut work = share_of(body, &|operation| is_touched(record.touches, operation))?;
            resolve_patches(data, &mut work.operations)?;
            for operation in &work.operations {
                data.show_operation(operation, record.touches, lsn, time_ms);
            }
        }
        txn => {
            if let Some(Txn::Part { home: coordinator, number, .. }) = txn {
                data.note_participant_record(*coordinator, *number);
            }
            for operation in BodyReader::new(body)? {
                match operation? {
                    Operation::Effect(effect) => pending.add(data, effect, (lsn, time_ms)),
                    mut other => {
                        pending.show(data);
                        resolve_patches(data, std::slice::from_mut(&mut other))?;
                        data.show_operation(&other, record.touches, lsn, time_ms);
                    }
                }
            }
        }
    }
    Ok(())
}

/// Logs what recovery has found and done. `after`: the replay began behind this LSN.
fn report(shard: ShardId, opened: &Recovered, records: u64, after: Lsn) {
    let (shard, to) = (shard.0, opened.last.0);
    if let Some(cut) = &opened.cut {
        sometimes!(TornTailCut);
        tracing::warn!(shard, lsn = cut.lsn.0, file = %cut.path.display(), offset = cut.offset, "torn tail of the log cut");
    }
    if opened.ahead {
        tracing::warn!(
            shard,
            lsn = to,
            "the log ends before what RocksDB's files hold: it continues behind that"
        );
    }
    if records > 0 {
        tracing::info!(shard, records, from = after.0 + 1, to, "log replayed");
    }
}

/// Prepares log segments, so that the node takes writes as soon as it is ready.
fn reserve_log_segments(shard: ShardId, log: &mut binlog::Writer) {
    if log.has_capacity() {
        return;
    }
    let done = log.reserve_job().map(binlog::ReserveJob::run);
    if let Some(Err(error)) = done.map(|done| log.reserved(done)) {
        // Maintenance keeps trying, and writes are refused meanwhile.
        tracing::warn!(shard = shard.0, %error, "no space for the next log segment");
    }
}

fn add_missing_participant_record(
    shard: &mut Shard,
    part: MissingParticipantRecord,
    placement: &Placement,
    clock: &Clock,
) -> Result<(), ReplayError> {
    let MissingParticipantRecord { coordinator, commit_lsn, number, body, is_void } = part;
    sometimes!(ParticipantRecordRebuilt);
    let (id, commit) = (shard.id, (coordinator, commit_lsn));
    if !is_void && replicated::complete_share(shard, commit, number, body.clone(), clock.now_ms())? {
        // The primary's records may have newer terms than any that the log had.
        let term = own_term(&shard.data.slots, shard.log.term(), false, &mut shard.log);
        shard.data.slots.set_term(term);
    }
    let mut work = share_of(body, &|operation| lies_on(placement, id, operation))?;
    work.operations.retain(|_| !is_void);
    resolve_patches(&mut shard.data, &mut work.operations)?;
    let txn = Txn::Part { home: coordinator, home_lsn: commit_lsn, number };
    let lsn = shard.join_work(&work, &[], Some(txn), clock.now_ms());
    shard.data.note_participant_record(coordinator, number);
    shard.stable.depends(lsn, coordinator, commit_lsn, clock.monotonic_ms());
    tracing::info!(
        shard = id.0,
        coordinator = coordinator.0,
        commit_lsn = commit_lsn.0,
        "added a missing participant record of a multi-shard transaction"
    );
    Ok(())
}

/// The term for this node's own records. No other node may have given the same index and term to another record of a
/// slot, so a shard that was a replica begins a new term.
fn own_term(slots: &SlotTable, term: u64, kept: bool, log: &mut binlog::Writer) -> u64 {
    let newest = slots.newest_term();
    let was_replica = slots.positions().any(|(_, _, state)| state.term != term);
    if newest <= term && !(kept && was_replica) {
        return term;
    }
    let term = binlog::next_term(newest.max(term), fastrand::u64(..));
    log.begin_term(term);
    term
}

#[cfg(test)]
mod tests;
