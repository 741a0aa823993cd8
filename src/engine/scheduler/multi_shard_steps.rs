//! The owner's side of multi-shard transactions before they write: it latches keys and reads them.
//!
//! `request/multi_shard.rs` in the frontend drives the transaction, and `multi_shard_commits.rs` logs its writes.

use super::consistency::LogWait;
use super::context::Context;
use super::failure;
use super::jobs::JobResult;
use super::local::{LocalShard, LocalShards};
use super::messages::{ClientId, Fetch, Fetched, Message, MultiShardId, Step, StepDone};
use super::multi_shard_commits::{self, fail};
use super::tasks::pending_reads::Brought;
use crate::shard::files_in_memory::found;
use crate::shard::hot::RowNameRef;
use crate::shard::invariants::Uncached;
use crate::shard::latch::{LatchHolder, LatchRequest, LatchTarget};
use crate::shard::ready_keys::Obstacle;
use crate::shard::slot_table::NONE;
use crate::shard::snapshot::{FEW_KEYS_MAX, ShardSnapshot, SlotSnapshot, reader_of};
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::knobs;
use haypile_base::limits;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_storage::binlog::Lsn;
use haypile_storage::store::row::{Body, Row, STRING_PIECE_BYTES};
use haypile_storage::store::{Cached, ElementKey, FetchedValue, Reader, StoreError, View, Wanted};
use rustc_hash::FxHashMap;

/// Multi-shard transactions that wait for latches on a shard of this core, or for the fetch that follows.
#[derive(Default)]
pub struct MultiShardSteps {
    acquiring: FxHashMap<(MultiShardId, ShardId), Acquiring>,
    /// The rows that transactions have missed in this turn. `have_read` must follow.
    pub(super) missed: Vec<(MultiShardId, ShardId, Wanted)>,
}

struct Acquiring {
    names: LatchTarget,
    exclusive: bool,
    fetch: Fetch,
    wait: bool,
    /// How many more times the transaction lets clients that are blocked on its keys be served first.
    yields: u8,
}

impl MultiShardSteps {
    /// Takes a step of a multi-shard transaction. Returns the commands that may retry now.
    #[inline]
    pub fn take(&mut self, step: Step, local: &mut LocalShards, context: &mut Context) -> Vec<LatchHolder> {
        match step {
            Step::Acquire { gather: txn_id, shard, names, exclusive, fetch, wait, yields } => {
                let yields = if yields { limits::READY_KEY_WAITS_MAX } else { 0 };
                if knobs::are_on() {
                    self.check_order(txn_id, shard, wait, local);
                }
                let acquiring = Acquiring { names, exclusive, fetch, wait, yields };
                return self.request(txn_id, acquiring, local.of_mut(shard), context);
            }
            Step::Commit { shard, .. }
            | Step::CommitLarge { shard, .. }
            | Step::Part { shard, .. }
            | Step::PartLarge { shard, .. } => multi_shard_commits::take(step, local.of_mut(shard), context),
            Step::PartReplicated { ref share, .. } => {
                let local = local.of_mut(share.shard);
                multi_shard_commits::take(step, local, context);
            }
            Step::Lend { gather: txn_id, shard, .. } if local.of(shard).shard.has_failed() => {
                fail(txn_id, shard, ClientError::DISK_FAILED, context);
            }
            Step::Lend { gather: txn_id, shard, names } => {
                let fetched = lent(&names, local.of(shard), context);
                let done = StepDone::Acquired { gather: txn_id, shard, fetched, after: Lsn::ZERO };
                context.send(txn_id.core, Message::StepDone(done));
            }
            Step::AwaitCopies { .. } | Step::TurnAway { .. } => unreachable!("`Owner::step` takes these"),
            Step::Narrow { gather: txn_id, shard, keys } => {
                return local.of_mut(shard).shard.latches.narrow(&LatchHolder::Gather(txn_id), keys);
            }
            Step::Release { gather: txn_id, shard } => {
                return local.of_mut(shard).shard.latches.release(&LatchHolder::Gather(txn_id));
            }
            Step::PartsPersisted { home: coordinator, participant, number } => {
                local.of_mut(coordinator).upkeep.wholes.persisted(participant, number);
            }
        }
        Vec::new()
    }

    /// Asserts the order that keeps transactions from deadlock, whoever drives them, as far as this core can see it.
    #[cold]
    fn check_order(&self, txn_id: MultiShardId, shard: ShardId, wait: bool, local: &LocalShards) {
        assert!(!self.acquiring.contains_key(&(txn_id, shard)), "{txn_id:?} has one request at a shard");
        let mut latched = local.shards().filter(|of| of.latches.knows(&LatchHolder::Gather(txn_id)));
        assert!(!wait || latched.all(|of| of.id < shard), "{txn_id:?} waits for shards in ascending order");
    }

    /// Handles a transaction whose latch request was dropped. A client's transaction fails; one of the node itself
    /// requests the latches again.
    pub fn turn_away(
        &mut self,
        txn_id: MultiShardId,
        request: LatchRequest<LatchHolder>,
        error: &ClientError,
        local: &mut LocalShard,
        context: &mut Context,
    ) {
        let shard = local.shard.id;
        if txn_id.conn != 0 {
            self.acquiring.remove(&(txn_id, shard));
            fail(txn_id, shard, error.clone(), context);
        } else if latch(txn_id, request, true, local, context) {
            let acquiring = self.resume(txn_id, shard);
            self.fetch(txn_id, acquiring, None, local, context);
        }
    }

    /// A transaction is in `acquiring` only while it waits, which most never do.
    fn resume(&mut self, txn_id: MultiShardId, shard: ShardId) -> Acquiring {
        self.acquiring.remove(&(txn_id, shard)).expect("it has waited")
    }

    /// Requests a transaction's latches again after it has waited for a ready key. Returns the same as `take`.
    pub fn acquire(
        &mut self,
        txn_id: MultiShardId,
        local: &mut LocalShard,
        context: &mut Context,
    ) -> Vec<LatchHolder> {
        let acquiring = self.resume(txn_id, local.shard.id);
        self.request(txn_id, acquiring, local, context)
    }

    fn request(
        &mut self,
        txn_id: MultiShardId,
        acquiring: Acquiring,
        local: &mut LocalShard,
        context: &mut Context,
    ) -> Vec<LatchHolder> {
        let Acquiring { ref names, exclusive, wait, .. } = acquiring;
        let request = LatchRequest { owner: LatchHolder::Gather(txn_id), names: names.clone(), exclusive };
        if latch(txn_id, request, wait, local, context) {
            return self.latched(txn_id, acquiring, local, context);
        }
        match wait {
            true => drop(self.acquiring.insert((txn_id, local.shard.id), acquiring)),
            false => refuse(txn_id, local.shard.id, context),
        }
        Vec::new()
    }

    /// Called when a transaction that has waited has its latches on a shard. Returns the same as `take`.
    pub fn granted(
        &mut self,
        txn_id: MultiShardId,
        local: &mut LocalShard,
        context: &mut Context,
    ) -> Vec<LatchHolder> {
        let acquiring = self.resume(txn_id, local.shard.id);
        self.latched(txn_id, acquiring, local, context)
    }

    /// The transaction gives its latches back if blocked clients come first.
    fn latched(
        &mut self,
        txn_id: MultiShardId,
        mut acquiring: Acquiring,
        local: &mut LocalShard,
        context: &mut Context,
    ) -> Vec<LatchHolder> {
        let waiters = &mut local.shard.data.waiters;
        let obstacle = waiters.obstacle(&acquiring.names, Some(txn_id.client()));
        let Some(obstacle) = obstacle.filter(|_| acquiring.yields > 0) else {
            self.fetch(txn_id, acquiring, None, local, context);
            return Vec::new();
        };
        if acquiring.wait {
            acquiring.yields -= u8::from(matches!(obstacle, Obstacle::Ready(_)));
            waiters.ready.wait(LatchHolder::Gather(txn_id), obstacle);
            self.acquiring.insert((txn_id, local.shard.id), acquiring);
        } else {
            refuse(txn_id, local.shard.id, context);
        }
        local.shard.latches.release(&LatchHolder::Gather(txn_id))
    }

    /// Goes on with a transaction whose missed rows were read.
    pub(super) fn have_read(
        &mut self,
        txn_id: MultiShardId,
        result: Result<Brought, StoreError>,
        local: &mut LocalShard,
        context: &mut Context,
    ) {
        match result {
            Ok(brought) => {
                let acquiring = self.resume(txn_id, local.shard.id);
                self.fetch(txn_id, acquiring, Some(&brought), local, context);
            }
            Err(error) => self.fetched(txn_id, Err(error), local, context),
        }
    }

    /// Reads what a transaction wants of its keys: on the core if that is only a few rows, otherwise on the pool.
    fn fetch(
        &mut self,
        txn_id: MultiShardId,
        acquiring: Acquiring,
        brought: Option<&Brought>,
        local: &mut LocalShard,
        context: &mut Context,
    ) {
        let shard = local.shard.id;
        let Acquiring { ref names, fetch, .. } = acquiring;
        if txn_id.conn != 0 && fetch != Fetch::Nothing && context.is_incomplete(|| names.clone()) {
            return fail(txn_id, shard, ClientError::INCOMPLETE, context);
        }
        if fetch == Fetch::Reader {
            let (data, hash_of) = (&mut local.shard.data, |table| context.hash_of(table));
            match names {
                LatchTarget::Keys(keys) => data.note_reads(keys, hash_of),
                LatchTarget::Set(set) => data.note_reads_of(set.keys(), hash_of),
                LatchTarget::Table(_) | LatchTarget::Shard => {}
            }
            let rows = match names {
                LatchTarget::Keys(keys) => whole_values(keys, local, context).unwrap_or_default(),
                _ => Vec::new(),
            };
            let fetched = Fetched { rows, ..lent(names, local, context) };
            return answer(txn_id, Some(acquiring), Ok(fetched), local, context);
        }
        if fetch == Fetch::Decisions {
            let ((slots, reader), map) = (reader_for(names, local, context), context.map.clone());
            self.acquiring.insert((txn_id, shard), acquiring);
            return context.scan_on_pool(move || {
                let is_here = |_, slot| map.shard_of(slot) == shard;
                let decisions = reader.with_snapshot(|view| slots.decisions(view, is_here));
                let result = decisions.map(|decisions| Fetched { decisions, ..Fetched::default() });
                JobResult::Fetched { gather: txn_id, shard, result }
            });
        }
        let keys = match names {
            LatchTarget::Keys(keys) if fetch != Fetch::Nothing => keys,
            _ => return answer(txn_id, Some(acquiring), Ok(Fetched::default()), local, context),
        };
        let read = brought.and_then(|brought| brought.if_current(&local.shard.data));
        match fetch_cached(keys, fetch, read, local, context) {
            Ok(InMemory::All(fetched)) => {
                return answer(txn_id, Some(acquiring), Ok(fetched), local, context);
            }
            Ok(InMemory::Without(rows)) if brought.is_none() => {
                context.stats.cold_reads += 1;
                self.acquiring.insert((txn_id, shard), acquiring);
                return self.missed.push((txn_id, shard, rows));
            }
            Ok(InMemory::Without(_) | InMemory::TooLong) => {}
            Err(error) => return answer(txn_id, Some(acquiring), Err(error), local, context),
        }
        local.shard.data.note_reads(keys, |table| context.hash_of(table));
        let placed = placed(keys, context);
        let (slots, reader) = reader_of_keys(&placed, local);
        self.acquiring.insert((txn_id, shard), acquiring);
        context.jobs.read(false, move || {
            let result = reader.with_snapshot(|view| fetch_all(view, placed, &slots, fetch));
            JobResult::Fetched { gather: txn_id, shard, result }
        });
    }

    /// Answers `Step::Acquire`.
    pub fn fetched(
        &mut self,
        txn_id: MultiShardId,
        result: Result<Fetched, StoreError>,
        local: &mut LocalShard,
        context: &mut Context,
    ) {
        answer(txn_id, self.acquiring.remove(&(txn_id, local.shard.id)), result, local, context);
    }
}

fn refuse(txn_id: MultiShardId, shard: ShardId, context: &mut Context) {
    context.send(txn_id.core, Message::StepDone(StepDone::Busy { gather: txn_id, shard }));
}

#[inline]
fn answer(
    txn_id: MultiShardId,
    acquiring: Option<Acquiring>,
    result: Result<Fetched, StoreError>,
    local: &mut LocalShard,
    context: &mut Context,
) {
    let shard = &local.shard;
    if shard.has_failed() {
        let done = failure::acquired(txn_id, shard.id, acquiring.map(|of| of.names), result.ok(), context);
        return context.send(txn_id.core, Message::StepDone(done));
    }
    let end = shard.log.written_or_pending();
    let done = match result {
        Ok(mut fetched) => {
            if ClientId::is_distributed(txn_id.conn) {
                let keys = || fetched.rows.iter().map(|(table, name, _)| (*table, name.clone())).collect();
                fetched.changes = shard.data.watches.of(keys);
            }
            StepDone::Acquired { gather: txn_id, shard: shard.id, fetched, after: end }
        }
        Err(error) => {
            let reply = Reply::Error(ClientError::reading_failed_in(shard.id, &error));
            StepDone::Failed { gather: txn_id, shard: shard.id, reply }
        }
    };
    // What a client is shown must not be lost later. Where writes are answered only when they are durable, or when
    // replicas have them, reads wait for the same.
    let (names, fetch) = acquiring.map_or((LatchTarget::Shard, Fetch::Nothing), |of| (of.names, of.fetch));
    let lsn = match &names {
        _ if matches!(done, StepDone::Failed { .. }) => Lsn::ZERO,
        LatchTarget::Keys(keys) => shard.data.awaited(keys, |table| context.hash_of(table)),
        _ if shard.data.reads_wait => end,
        _ => Lsn::ZERO,
    };
    let wait = match txn_id.conn {
        // The node's own latches show no client anything, and a failover needs them while its replicas are gone.
        0 => LogWait::Replicable(lsn),
        // Nor do the latches of a prepared transaction that a new primary takes over wait for replicas.
        conn if ClientId::is_distributed(conn)
            && fetch == Fetch::Nothing
            && matches!(names, LatchTarget::Keys(_)) =>
        {
            LogWait::Replicable(Lsn::ZERO)
        }
        _ => LogWait::of_latched(&names, lsn, &mut local.shard, context),
    };
    local.send_after((txn_id.core, Message::StepDone(done)), wait, context);
}

/// Requests latches, and returns whether they are granted at once.
///
/// The replication thread takes exclusive latches for the slots of which this node is a replica. In a cluster it must
/// not wait for commands on the other slots, or there could be a deadlock: such a command may wait for a distributed
/// transaction, which in turn waits for this node to apply records. The thread's shared latches are for backups and
/// exports, and do not wait for distributed transactions.
fn latch(
    txn_id: MultiShardId,
    request: LatchRequest<LatchHolder>,
    wait: bool,
    local: &mut LocalShard,
    context: &Context,
) -> bool {
    if let LatchTarget::Keys(keys) = &request.names
        && !wait
        && local.shard.latches.knows(&request.owner)
    {
        return local.shard.latches.widen(&request.owner, keys);
    }
    let is_primary = |(table, name): &(TableId, Bytes)| {
        context.map.role(*table, context.hash_of(*table).slot_of(name)).is_primary()
    };
    let is_of_primary = |other: &LatchRequest<LatchHolder>| match (other.owner, &other.names) {
        (LatchHolder::Gather(MultiShardId { conn: 0, .. }), _) => false,
        (_, LatchTarget::Keys(keys)) => keys.iter().all(is_primary),
        (_, LatchTarget::Shard) => true,
        (_, LatchTarget::Table(_) | LatchTarget::Set(_)) => other.exclusive,
    };
    let (may_pass, is_of_replica) = (txn_id.conn == 0 && context.map.own().is_some(), request.exclusive);
    let passes = |other: &LatchRequest<LatchHolder>| match other.owner {
        _ if is_of_replica => is_of_primary(other),
        LatchHolder::Gather(holder) => ClientId::is_distributed(holder.conn),
        _ => false,
    };
    local.shard.latches.acquire_beside(request, wait, |other| may_pass && passes(other))
}

fn lent(names: &LatchTarget, local: &LocalShard, context: &Context) -> Fetched {
    let ((places, reader), reading) = (reader_for(names, local, context), context.readers.begin());
    let snapshot = ShardSnapshot { shard: local.shard.id, reader, places, reading };
    Fetched { lent: Some(Box::new(snapshot)), ..Fetched::default() }
}

/// The rows of a few keys, if memory has them all and none continues in elements.
fn whole_values(
    keys: &[(TableId, Bytes)],
    local: &mut LocalShard,
    context: &Context,
) -> Option<Vec<(TableId, Bytes, Option<Row>)>> {
    let data = &mut local.shard.data;
    let row = |(table, name): &(TableId, Bytes)| {
        let generation = data.slots.get(*table, context.hash_of(*table).slot_of(name)).incarnation;
        let row = data.peek_row(generation, name)?;
        row.as_ref().is_none_or(|row| row.version().is_none()).then(|| (*table, name.clone(), row))
    };
    if keys.len() <= FEW_KEYS_MAX { keys.iter().map(row).collect() } else { None }
}

/// A snapshot of the latched keys for a transaction.
fn reader_for(names: &LatchTarget, local: &LocalShard, context: &Context) -> (SlotSnapshot, Reader) {
    let data = &local.shard.data;
    let mut slots = match names {
        LatchTarget::Keys(keys) => return reader_of_keys(&placed(keys, context), local),
        LatchTarget::Set(set) => SlotSnapshot::of_table(&data.slots, set.table()),
        LatchTarget::Table(table) => SlotSnapshot::of_table(&data.slots, *table),
        LatchTarget::Shard => SlotSnapshot::of_all(&data.slots),
    };
    slots.changes = data.watches.all();
    let reader = data.reader(slots.generations());
    (slots, reader)
}

fn reader_of_keys(keys: &[(TableId, Slot, Bytes)], local: &LocalShard) -> (SlotSnapshot, Reader) {
    let data = &local.shard.data;
    let mut slots = SlotSnapshot::of(&data.slots, keys.iter().map(|(table, slot, _)| (*table, *slot)));
    slots.changes = data.watches.of(|| keys.iter().map(|(table, _, name)| (*table, name.clone())).collect());
    let reader = reader_of(data, &slots, keys);
    (slots, reader)
}

/// Keys with their slots.
fn placed(keys: &[(TableId, Bytes)], context: &Context) -> Vec<(TableId, Slot, Bytes)> {
    let place =
        |(table, name): &(TableId, Bytes)| (*table, context.hash_of(*table).slot_of(name), name.clone());
    keys.iter().map(place).collect()
}

/// How much memory has of what a transaction wants.
enum InMemory {
    All(Fetched),
    Without(Wanted),
    /// There are many keys, or long strings.
    TooLong,
}

/// Reads from memory, and from what was `read` from the disk.
fn fetch_cached(
    keys: &[(TableId, Bytes)],
    fetch: Fetch,
    read: Option<&FetchedValue>,
    local: &mut LocalShard,
    context: &Context,
) -> Result<InMemory, StoreError> {
    const KEYS_MAX: usize = 256;
    if keys.len() > KEYS_MAX {
        return Ok(InMemory::TooLong);
    }
    let (mut fetched, now_s) = (Fetched::default(), (context.clock.now_ms() / 1000) as u32);
    fetched.rows.reserve_exact(keys.len());
    fetched.next_index.reserve_exact(keys.len());
    let (data, mut missed) = (&mut local.shard.data, None::<Wanted>);
    for (table, name) in keys {
        let slot = context.hash_of(*table).slot_of(name);
        let state = *data.slots.get(*table, slot);
        fetched.next_index.push((*table, slot, state.next_index));
        match data.read_row(state.incarnation, name, read, now_s)? {
            Cached::Found(Row { body: Body::Pieces { .. }, .. }) if fetch == Fetch::Values => {
                return Ok(InMemory::TooLong);
            }
            Cached::Miss => Wanted::row(state.incarnation, name).add_to(&mut missed),
            row => fetched.rows.push((*table, name.clone(), found(row))),
        }
    }
    if knobs::are_on() {
        for (table, name, row) in &fetched.rows {
            let incarnation = data.slots.get(*table, context.hash_of(*table).slot_of(name)).incarnation;
            let uncached = Uncached { hot: &data.hot, store: &data.store };
            row.iter().for_each(|row| uncached.check_row(RowNameRef { incarnation, name }, row));
        }
    }
    Ok(missed.map_or(InMemory::All(fetched), InMemory::Without))
}

/// Reads rows, and with `Fetch::Values` the pieces of long strings, from memory and disk. For the pool.
fn fetch_all(
    view: &View<'_>,
    keys: Vec<(TableId, Slot, Bytes)>,
    slots: &SlotSnapshot,
    fetch: Fetch,
) -> Result<Fetched, StoreError> {
    let mut fetched = Fetched::default();
    for (table, slot, name) in keys {
        let (generation, next_index) = slots.get(table, slot);
        fetched.next_index.push((table, slot, next_index));
        let row = match generation {
            NONE => None,
            generation => found(view.row(generation, &name)?),
        };
        if fetch == Fetch::Values
            && let Some(Row { body: Body::Pieces { version, len }, .. }) = &row
        {
            let count = len.div_ceil(STRING_PIECE_BYTES as u64) as u32;
            for piece in 0..count {
                let sub = piece.to_be_bytes();
                let key = ElementKey::new(generation, &name, *version, &sub);
                if let Some(value) = found(view.element(&key)?) {
                    let sub = Bytes::copy_from_slice(&sub);
                    fetched.elements.push((table, name.clone(), *version, sub, value));
                }
            }
        }
        fetched.rows.push((table, name, row));
    }
    Ok(fetched)
}
