//! Latches that the replication thread takes on shards.
//!
//! A replicated record that concerns several shards of this node, or is applied over several turns, must
//! become visible at once. Its keys are therefore latched on all of these shards, from before the first one
//! applies its batch until the last one has. Latches are taken in ascending order of shards, as commands take
//! them, so there are no deadlocks.

use super::cores::Cores;
use bytes::Bytes;
use haypile_base::invariant;
use haypile_base::knobs::Knob;
use haypile_base::limits::{self, COMMIT_OPS_MAX};
use haypile_base::resp::args::Span;
use haypile_base::slot::{ShardId, TableId};
use haypile_engine::scheduler::messages::replication::Share;
use haypile_engine::scheduler::messages::{Fetch, MultiShardId, ShardBatch, Step};
use haypile_engine::shard::keyset::KeySet;
use haypile_engine::shard::latch::LatchTarget;
use haypile_storage::store::effects::{BodyReader, Operation, SlotWide};
use haypile_storage::store::tx::Effect;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// The state of the multi-shard or large records that are being applied. There is one set of them at a time.
#[derive(Default)]
pub enum MultiShardRecords {
    /// There are none.
    #[default]
    Idle,
    /// The shares of a transaction wait until these shards are prepared. Later batches wait too.
    Preparing { shares: Vec<Share>, unprepared: Vec<ShardId> },
    /// A task commits the transaction. Its result is the first refusal of a shard. Dropping `wanted` ends it if it still
    /// waits for its latches.
    Committing { task: JoinHandle<Option<(ShardId, String)>>, wanted: Option<oneshot::Sender<()>> },
    /// Large batches, by shard, wait for the latches with this transaction number. Later batches wait too.
    Latching { number: u64, batches: Vec<Vec<ShardBatch>> },
    /// The batches were sent to the shards. `unshown` has the shard, stream and last LSN of those that are
    /// not visible yet.
    Showing { _latched: Latches, unshown: Vec<(ShardId, ShardId, u64)> },
}

impl MultiShardRecords {
    /// Whether batches may be sent to the shards.
    pub fn is_idle(&self) -> bool {
        matches!(self, MultiShardRecords::Idle)
    }

    /// The latches are held, so this returns the batches to send. It returns nothing if the latches belong to
    /// an earlier connection.
    pub fn latched(&mut self, latched: Latches) -> Vec<Vec<ShardBatch>> {
        let batches = match self {
            MultiShardRecords::Latching { number, batches } if *number == latched.id.number => {
                std::mem::take(batches)
            }
            _ => return Vec::new(),
        };
        let mut unshown: Vec<(ShardId, ShardId, u64)> = Vec::new();
        for (shard, batches) in (0..).map(ShardId).zip(&batches) {
            for batch in batches.iter().filter(|batch| batch.needs_latches()) {
                unshown.retain(|(of, stream, _)| (*of, *stream) != (shard, batch.stream));
                unshown.push((shard, batch.stream, batch.lsn));
            }
        }
        invariant!(!unshown.is_empty(), "some batch will release the latches");
        invariant!(
            unshown.iter().all(|(shard, ..)| latched.shards.contains(shard)),
            "each shard is latched before it shows a part of a record"
        );
        *self = MultiShardRecords::Showing { _latched: latched, unshown };
        batches
    }

    /// The shard has made everything of the stream up to this LSN visible.
    pub fn shown(&mut self, shard: ShardId, stream: ShardId, lsn: u64) {
        let MultiShardRecords::Showing { unshown, .. } = self else { return };
        unshown.retain(|(of, from, last)| (*of, *from) != (shard, stream) || *last > lsn);
        if unshown.is_empty() {
            *self = MultiShardRecords::Idle;
        }
    }
}

/// Latches on several shards. Dropping it releases them.
pub struct Latches {
    cores: Rc<Cores>,
    id: MultiShardId,
    shards: Vec<ShardId>,
}

impl Latches {
    pub fn id(&self) -> MultiShardId {
        self.id
    }
}

impl Drop for Latches {
    fn drop(&mut self) {
        let gather = self.id;
        for shard in self.shards.drain(..) {
            self.cores.step(shard, Step::Release { gather, shard });
        }
    }
}

/// Latches all shards, so that no write is under way and none begins. None if that takes too long.
pub async fn latch_all(cores: &Rc<Cores>) -> Option<Latches> {
    latch_shards(cores, false).await
}

/// Waits until the commands that have latched any keys by now have ended. False if that takes too long.
pub async fn await_latched_commands(cores: &Rc<Cores>) -> bool {
    latch_shards(cores, true).await.is_some()
}

async fn latch_shards(cores: &Rc<Cores>, exclusive: bool) -> Option<Latches> {
    let all = cores.shards().map(|shard| (shard, LatchTarget::Shard)).collect();
    let waited = request(cores.clone(), cores.next_ticket(), all, exclusive);
    timeout(limits::BACKUP_LOG_WAIT, waited).await.ok()?.ok()
}

/// Like `latch`, for a caller that may stop waiting.
pub fn request(
    cores: Rc<Cores>,
    number: u64,
    names: BTreeMap<ShardId, LatchTarget>,
    exclusive: bool,
) -> oneshot::Receiver<Latches> {
    let (granted, waited) = oneshot::channel();
    tokio::task::spawn_local(async move {
        // If the caller is gone, dropping the latches releases them.
        let _ = granted.send(latch(0, cores, number, names, exclusive).await);
    });
    waited
}

/// Acquires latches. `number`: a new ticket. With a `conn` other than 0 it waits for all commands, as those of clients do.
pub async fn latch(
    conn: u64,
    cores: Rc<Cores>,
    number: u64,
    names: BTreeMap<ShardId, LatchTarget>,
    exclusive: bool,
) -> Latches {
    let gather = MultiShardId { core: cores.lane(), number, conn };
    let mut latched = Latches { cores, id: gather, shards: Vec::new() };
    for (shard, names) in names {
        let (fetch, wait, yields) = (Fetch::Nothing, true, false);
        latched.cores.latch(Step::Acquire { gather, shard, names, exclusive, fetch, wait, yields }).await;
        latched.shards.push(shard);
    }
    latched
}

/// The keys to latch, by shard.
pub fn names(batches: &[Vec<ShardBatch>]) -> BTreeMap<ShardId, LatchTarget> {
    let shared = |of: &Vec<ShardBatch>| of.iter().any(ShardBatch::needs_latches);
    let shards = (0..).map(ShardId).zip(batches).filter(|(_, batches)| shared(batches));
    shards.map(|(shard, batches)| (shard, names_of(batches))).collect()
}

/// The keys to latch on one shard.
pub fn names_of<'b>(batches: impl IntoIterator<Item = &'b ShardBatch>) -> LatchTarget {
    let mut keys: Vec<(TableId, Bytes)> = Vec::new();
    for batch in batches.into_iter().filter(|batch| batch.needs_latches()) {
        let body = BodyReader::new(batch.body.clone())
            .expect("the body was made by this process, or was checked before");
        for operation in body {
            match operation.expect("the body was made by this process, or was checked before") {
                // The elements of a large value follow each other.
                Operation::Effect(Effect { table, name, .. })
                    if keys.last().is_some_and(|last| (last.0, &last.1[..]) == (table, &name[..])) => {}
                Operation::Effect(effect) | Operation::Patch(effect) => {
                    keys.push((effect.table, effect.name.to_bytes()))
                }
                Operation::SlotWide(SlotWide::Flush { .. } | SlotWide::SwapTables { .. }) => {
                    return LatchTarget::Shard;
                }
                Operation::SlotWide(SlotWide::Adopt { .. }) => unreachable!("it does not travel"),
            }
        }
    }
    of_keys(keys)
}

pub(crate) fn of_keys(mut keys: Vec<(TableId, Bytes)>) -> LatchTarget {
    keys.sort_unstable();
    keys.dedup();
    if keys.len() <= Knob::CommitOps.lower(COMMIT_OPS_MAX) {
        LatchTarget::Keys(keys)
    } else {
        many_names(&keys)
    }
}

/// For so many keys that walking through them would use up a turn of the core.
fn many_names(keys: &[(TableId, Bytes)]) -> LatchTarget {
    let table = keys[0].0;
    if keys.iter().any(|key| key.0 != table) {
        return LatchTarget::Shard;
    }
    let mut bytes = Vec::new();
    let span = |(_, name): &(TableId, Bytes)| {
        let start = bytes.len() as u32;
        bytes.extend_from_slice(name);
        Span { start, len: name.len() as u32 }
    };
    let spans: Vec<Span> = keys.iter().map(span).collect();
    let set = KeySet::new(table, bytes.into(), spans.into_iter());
    invariant!(keys.iter().all(|(table, name)| set.holds(*table, name)), "every key of a record is latched");
    LatchTarget::Set(Arc::new(set))
}
