//! The owner's side of commands on several shards, as far as it latches and reads: what a coordinator needs before it
//! knows what it will write.
//!
//! The coordinator's side is `front/gather.rs`. `commits.rs` writes.

use super::context::Context;
use super::jobs::JobResult;
use super::local::{LocalShard, LocalShards};
use super::messages::{Fetch, Fetched, Message, MultiShardId, Step, StepDone};
use super::multi_shard_commits;
use crate::shard::latch::{LatchHolder, LatchRequest, LatchTarget};
use crate::shard::ready_keys::Obstacle;
use crate::shard::slot_table::NONE;
use crate::shard::snapshot::{ShardSnapshot, SlotSnapshot, reader_of};
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::limits;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_storage::binlog::Lsn;
use haypile_storage::store::row::{Body, Row, STRING_PIECE_BYTES};
use haypile_storage::store::{Cached, ElementKey, Reader, StoreError, View};
use rustc_hash::FxHashMap;

/// Commands on several shards that wait for latches on a shard of this core, or for the fetch that follows.
#[derive(Default)]
pub struct MultiShardSteps {
    acquiring: FxHashMap<(MultiShardId, ShardId), Acquiring>,
}

struct Acquiring {
    names: LatchTarget,
    exclusive: bool,
    fetch: Fetch,
    wait: bool,
    /// How often it will still wait for a ready key.
    yields: u8,
}

impl MultiShardSteps {
    /// Takes a step of a command on several shards. Returns those whose way may be free now.
    pub fn take(&mut self, step: Step, local: &mut LocalShards, context: &mut Context) -> Vec<LatchHolder> {
        match step {
            Step::Acquire { gather, shard, names, exclusive, fetch, wait, yields } => {
                let yields = if yields { limits::READY_KEY_WAITS_MAX } else { 0 };
                self.acquiring.insert((gather, shard), Acquiring { names, exclusive, fetch, wait, yields });
                return self.acquire(gather, local.of_mut(shard), context);
            }
            Step::Commit { shard, .. }
            | Step::CommitLarge { shard, .. }
            | Step::Part { shard, .. }
            | Step::PartLarge { shard, .. } => multi_shard_commits::take(step, local.of_mut(shard), context),
            Step::Narrow { gather, shard, keys } => {
                return local.of_mut(shard).shard.latches.narrow(&LatchHolder::Gather(gather), keys);
            }
            Step::Release { gather, shard } => {
                return local.of_mut(shard).shard.latches.release(&LatchHolder::Gather(gather));
            }
            Step::PartsPersisted { home, participant, number } => {
                local.of_mut(home).upkeep.wholes.persisted(participant, number);
            }
        }
        Vec::new()
    }

    /// A coordinator's request for latches is forgotten. That of a client fails; this node's own is made again.
    pub fn turn_away(
        &mut self,
        gather: MultiShardId,
        request: LatchRequest<LatchHolder>,
        error: &ClientError,
        local: &mut LocalShard,
        context: &mut Context,
    ) {
        let shard = local.shard.id;
        if gather.conn != 0 {
            self.acquiring.remove(&(gather, shard));
            let failed = StepDone::Failed { gather, shard, reply: error.clone().into() };
            context.send(gather.core, Message::StepDone(failed));
        } else if local.shard.latches.acquire(request, true) {
            self.fetch(gather, local, context);
        }
    }

    /// Asks for a coordinator's latches: when its step comes, and again after it has waited for a ready key. Returns as `take`.
    pub fn acquire(
        &mut self,
        gather: MultiShardId,
        local: &mut LocalShard,
        context: &mut Context,
    ) -> Vec<LatchHolder> {
        let Acquiring { ref names, exclusive, wait, .. } = self.acquiring[&(gather, local.shard.id)];
        let request = LatchRequest { owner: LatchHolder::Gather(gather), names: names.clone(), exclusive };
        if local.shard.latches.acquire(request, wait) {
            return self.granted(gather, local, context);
        }
        if !wait {
            self.refuse(gather, local.shard.id, context);
        }
        Vec::new()
    }

    fn refuse(&mut self, gather: MultiShardId, shard: ShardId, context: &mut Context) {
        self.acquiring.remove(&(gather, shard));
        context.send(gather.core, Message::StepDone(StepDone::Busy { gather, shard }));
    }

    /// A coordinator has its latches on a shard. It gives them back if blocked clients come first. Returns as `take`.
    pub fn granted(
        &mut self,
        gather: MultiShardId,
        local: &mut LocalShard,
        context: &mut Context,
    ) -> Vec<LatchHolder> {
        let asked = self.acquiring.get_mut(&(gather, local.shard.id)).expect("it has asked for them");
        let waiters = &mut local.shard.data.waiters;
        let obstacle = waiters.obstacle(&asked.names, Some(gather.client()));
        let Some(obstacle) = obstacle.filter(|_| asked.yields > 0) else {
            self.fetch(gather, local, context);
            return Vec::new();
        };
        if asked.wait {
            asked.yields -= u8::from(matches!(obstacle, Obstacle::Ready(_)));
            waiters.ready.wait(LatchHolder::Gather(gather), obstacle);
        } else {
            self.refuse(gather, local.shard.id, context);
        }
        local.shard.latches.release(&LatchHolder::Gather(gather))
    }

    /// Reads what a coordinator wants of the keys, on the core if memory has all of it, else on the pool.
    fn fetch(&mut self, gather: MultiShardId, local: &mut LocalShard, context: &mut Context) {
        let shard = local.shard.id;
        let Acquiring { ref names, fetch, .. } = self.acquiring[&(gather, shard)];
        if fetch == Fetch::Reader {
            let (places, reader) = reader_for(names, local, context);
            let lent = ShardSnapshot { shard, reader, places, reading: context.readers.begin() };
            let fetched = Fetched { lent: Some(Box::new(lent)), ..Fetched::default() };
            return self.fetched(gather, Ok(fetched), local, context);
        }
        let keys = match names {
            LatchTarget::Keys(keys) if fetch != Fetch::Nothing => keys.clone(),
            _ => return self.fetched(gather, Ok(Fetched::default()), local, context),
        };
        if let Some(fetched) = fetch_cached(&keys, fetch, local, context) {
            return self.fetched(gather, Ok(fetched), local, context);
        }
        let placed = placed(&keys, context);
        let (places, reader) = reader_of_keys(&placed, local);
        context.jobs.read(false, move || {
            let result = reader.with_snapshot(|view| fetch_all(view, placed, &places, fetch));
            JobResult::Fetched { gather, shard, result }
        });
    }

    /// Answers `Step::Acquire`.
    pub fn fetched(
        &mut self,
        gather: MultiShardId,
        result: Result<Fetched, StoreError>,
        local: &mut LocalShard,
        context: &mut Context,
    ) {
        let shard = &local.shard;
        let asked = self.acquiring.remove(&(gather, shard.id));
        let end = shard.log.written_or_pending();
        let done = match result {
            Ok(fetched) => StepDone::Acquired { gather, shard: shard.id, fetched, after: end },
            Err(error) => {
                tracing::error!(shard = shard.id.0, %error, "reading failed");
                let reply = Reply::Error(ClientError::reading_failed(&error));
                StepDone::Failed { gather, shard: shard.id, reply }
            }
        };
        // What a client is shown must not be lost later. Where writes are answered only when they are durable, or
        // when followers have them, reads wait for the same.
        let lsn = match asked {
            _ if matches!(done, StepDone::Failed { .. }) => Lsn::ZERO,
            Some(Acquiring { names: LatchTarget::Keys(keys), .. }) => {
                shard.data.awaited(&keys, |table| context.hash_of(table))
            }
            _ if shard.data.reads_wait => end,
            _ => Lsn::ZERO,
        };
        local.send_when_acknowledgeable((gather.core, Message::StepDone(done)), lsn, context);
    }
}

/// A reader for a coordinator.
fn reader_for(names: &LatchTarget, local: &LocalShard, context: &Context) -> (SlotSnapshot, Reader) {
    let data = &local.shard.data;
    let mut places = match names {
        LatchTarget::Keys(keys) => return reader_of_keys(&placed(keys, context), local),
        LatchTarget::Set(set) => SlotSnapshot::of_table(&data.slots, set.table()),
        LatchTarget::Table(table) => SlotSnapshot::of_table(&data.slots, *table),
        LatchTarget::Shard => SlotSnapshot::of_all(&data.slots),
    };
    places.changes = data.watches.all();
    let reader = data.reader(places.generations());
    (places, reader)
}

fn reader_of_keys(keys: &[(TableId, Slot, Bytes)], local: &LocalShard) -> (SlotSnapshot, Reader) {
    let data = &local.shard.data;
    let mut places = SlotSnapshot::of(&data.slots, keys.iter().map(|(table, slot, _)| (*table, *slot)));
    places.changes = data.watches.of(|| keys.iter().map(|(table, _, name)| (*table, name.clone())).collect());
    let reader = reader_of(data, &places, keys);
    (places, reader)
}

/// Keys with their slots.
fn placed(keys: &[(TableId, Bytes)], context: &Context) -> Vec<(TableId, Slot, Bytes)> {
    let place =
        |(table, name): &(TableId, Bytes)| (*table, context.hash_of(*table).slot_of(name), name.clone());
    keys.iter().map(place).collect()
}

/// Reads from memory alone; None if that is not enough, or if there are many keys.
fn fetch_cached(
    keys: &[(TableId, Bytes)],
    fetch: Fetch,
    local: &mut LocalShard,
    context: &Context,
) -> Option<Fetched> {
    const KEYS_MAX: usize = 64;
    if keys.len() > KEYS_MAX {
        return None;
    }
    let (mut fetched, now_s) = (Fetched::default(), (context.clock.now_ms() / 1000) as u32);
    let data = &mut local.shard.data;
    for (table, name) in keys {
        let slot = context.hash_of(*table).slot_of(name);
        let state = *data.slots.get(*table, slot);
        fetched.next_index.push((*table, slot, state.next_index));
        let row = data.use_row(state.incarnation, name, now_s)?;
        if fetch == Fetch::Values && matches!(row, Some(Row { body: Body::Pieces { .. }, .. })) {
            return None;
        }
        fetched.rows.push((*table, name.clone(), row));
    }
    Some(fetched)
}

/// Reads rows, and with `Fetch::Values` the pieces of long strings, from memory and disk. For the pool.
fn fetch_all(
    view: &View<'_>,
    keys: Vec<(TableId, Slot, Bytes)>,
    places: &SlotSnapshot,
    fetch: Fetch,
) -> Result<Fetched, StoreError> {
    let mut fetched = Fetched::default();
    for (table, slot, name) in keys {
        let (incarnation, next_index) = places.get(table, slot);
        fetched.next_index.push((table, slot, next_index));
        let row = match incarnation {
            NONE => None,
            incarnation => found(view.row(incarnation, &name)?),
        };
        if fetch == Fetch::Values
            && let Some(Row { body: Body::Pieces { version, len }, .. }) = &row
        {
            let count = len.div_ceil(STRING_PIECE_BYTES as u64) as u32;
            for piece in 0..count {
                let sub = piece.to_be_bytes();
                let key = ElementKey::new(incarnation, &name, *version, &sub);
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

fn found<T>(cached: Cached<T>) -> Option<T> {
    match cached {
        Cached::Found(value) => Some(value),
        Cached::Absent => None,
        Cached::Miss => unreachable!("a read of every tier has no miss"),
    }
}
