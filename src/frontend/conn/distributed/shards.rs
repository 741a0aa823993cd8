//! What a session asks of this node's shards. These are the steps of a multi-shard transaction, but spread over time.

use super::scope;
use crate::conn::core::Core;
use crate::conn::scope::{on_pool, with_core};
use crate::conn::tasks::Mailbox;
use crate::conn::transactions::messages::{Failure, Key, TableSlot};
use crate::conn::transactions::sessions::Held;
use crate::request::compute;
use haypile_base::error::{ClientError, Stop};
use haypile_base::resp::reply::Reply;
use haypile_base::slot::ShardId;
use haypile_engine::scheduler::context::Context;
use haypile_engine::scheduler::messages::{
    Fetch, Fetched, Message, MultiShardId, ParticipantWork, ShardWork, Step, StepDone,
};
use haypile_engine::shard::latch::LatchTarget;
use haypile_engine::shard::snapshot::{ShardSnapshot, SnapshotSource};
use haypile_storage::binlog::Lsn;
use haypile_storage::store::effects::Operation;
use haypile_storage::store::tx::Effect;
use std::collections::BTreeMap;

/// Steps that are under way for a session.
pub(super) struct Steps {
    pub id: MultiShardId,
    answers: Mailbox<StepDone>,
}

impl Steps {
    fn begin(session: u64) -> Steps {
        with_core(|Core { distributed, node, .. }| {
            let id = MultiShardId { core: node.core, number: distributed.number(), conn: session };
            let answers = Mailbox::default();
            distributed.steps.insert(id.number, answers.clone());
            Steps { id, answers }
        })
    }

    pub async fn next(&self) -> StepDone {
        self.answers.receive().await.expect("it is never closed")
    }

    /// Must be called: a task cannot reach its core when it is dropped.
    pub fn end(self) {
        with_core(|core| core.distributed.steps.remove(&self.id.number));
    }
}

fn send(shard: ShardId, step: Step) {
    with_core(|core| match core.node.map.owner(shard) {
        owner if owner == core.node.core => core.owner.step(step),
        owner => core.post.send(owner, Message::Step(step)),
    });
}

pub(super) fn slot_of(context: &Context, (table, name): &Key) -> TableSlot {
    (*table, context.hash_of(*table).slot_of(name))
}

pub(super) fn slots_of<'k>(keys: impl IntoIterator<Item = &'k Key>) -> Vec<TableSlot> {
    with_core(|core| keys.into_iter().map(|key| slot_of(&core.owner.context, key)).collect())
}

/// Groups keys by their shards, ascending. Each comes with its index.
pub(super) fn by_shard(keys: Vec<Key>) -> BTreeMap<ShardId, (Vec<usize>, Vec<Key>)> {
    let mut all: BTreeMap<ShardId, (Vec<usize>, Vec<Key>)> = BTreeMap::new();
    with_core(|core| {
        for (at, key) in keys.into_iter().enumerate() {
            let (_, slot) = slot_of(&core.owner.context, &key);
            all.entry(core.node.map.shard_of(slot)).or_default().extend([(at, key)]);
        }
    });
    all
}

/// How latches are requested: see `Step::Acquire`.
#[derive(Clone, Copy)]
pub(super) struct Latching {
    pub exclusive: bool,
    pub fetch: Fetch,
    pub wait: bool,
    pub yields: bool,
}

/// Requests latches. The shard answers once, and keeps them unless it answers `Busy`.
pub(super) fn acquire(session: u64, shard: ShardId, names: LatchTarget, how: Latching) -> Steps {
    let Latching { exclusive, fetch, wait, yields } = how;
    let steps = Steps::begin(session);
    send(shard, Step::Acquire { gather: steps.id, shard, names, exclusive, fetch, wait, yields });
    steps
}

/// What a shard has fetched, and the end of its log.
pub(super) fn acquired(done: StepDone) -> Result<(Fetched, Lsn), Failure> {
    match done {
        StepDone::Acquired { fetched, after, .. } => Ok((fetched, after)),
        StepDone::Busy { .. } => Err(Failure::Busy),
        done => Err(failure_of(done)),
    }
}

fn failure_of(done: StepDone) -> Failure {
    match done {
        // A failed disk is not a final error for the client, because another copy of the slots takes over.
        StepDone::Failed { reply: Reply::Error(error), .. } if error == ClientError::DISK_FAILED => {
            Failure::Lost
        }
        StepDone::Failed { reply: Reply::Error(error), .. } => error.into(),
        _ => Failure::Lost,
    }
}

pub(super) fn release(held: Vec<Held>) {
    for Held { holder, shard, .. } in held {
        send(shard, Step::Release { gather: holder, shard });
    }
}

pub(super) fn narrow(held: &mut Held, keys: Vec<Key>) {
    held.names = LatchTarget::Keys(keys.clone());
    send(held.shard, Step::Narrow { gather: held.holder, shard: held.shard, keys });
}

/// A snapshot of a shard that covers `names`.
pub(super) async fn lend(
    session: u64,
    shard: ShardId,
    names: LatchTarget,
) -> Result<Box<ShardSnapshot>, Failure> {
    let steps = Steps::begin(session);
    send(shard, Step::Lend { gather: steps.id, shard, names });
    let done = steps.next().await;
    steps.end();
    Ok(acquired(done)?.0.lent.expect("a snapshot was asked for"))
}

/// Runs a job on the pool, over a snapshot of a shard that covers `names`.
pub(super) async fn read<T: Send + 'static>(
    session: u64,
    shard: ShardId,
    names: LatchTarget,
    job: impl FnOnce(&mut SnapshotSource<'_, '_>) -> Result<T, Stop> + Send + 'static,
) -> Result<T, Failure> {
    let snapshot = lend(session, shard, names).await?;
    let read = move || {
        snapshot.reader.with_snapshot(|view| job(&mut SnapshotSource { view, places: &snapshot.places }))
    };
    on_pool(read).await.map_err(|stop| match stop {
        Stop::Client(error) => error.into(),
        stop => {
            let why = if let Stop::Fault(why) = stop { why } else { format!("{stop:?}") };
            ClientError::reading_failed_in(shard, &why).into()
        }
    })
}

/// What a write adds to the data. A shard could not tell that from a prepare record, or from the rest of a row.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Growth {
    /// It only deletes, or takes the place of its prepare records.
    Nothing,
    /// As LPOP and EXPIRE. A full disk takes it, but not into the space for deletions.
    Little,
    /// Large work may be refused because of a bound on the disk.
    Data,
}

impl Growth {
    /// `adds`: the command may add data.
    pub fn of(effects: &[Effect], adds: bool) -> Growth {
        match adds {
            true => Growth::Data,
            false if effects.iter().all(|effect| effect.change.deletes()) => Growth::Nothing,
            false => Growth::Little,
        }
    }
}

/// The effect, or the patch in the form of one.
pub(super) fn effect_of(operation: &Operation) -> &Effect {
    match operation {
        Operation::Effect(effect) | Operation::Patch(effect) => effect,
        Operation::SlotWide(_) => unreachable!("a session writes only keys"),
    }
}

/// Applies effects atomically, and returns their shards. `ends` has the ends of the logs while the keys were latched.
pub(super) async fn commit(
    session: u64,
    work: ShardWork,
    ends: &BTreeMap<ShardId, Lsn>,
    growth: Growth,
) -> Result<Vec<ShardId>, Failure> {
    let (is_large, ShardWork { origin, operations }, map) = (work.is_large(), work, scope::map());
    let mut works: BTreeMap<ShardId, Vec<Operation>> = BTreeMap::new();
    for operation in operations {
        works.entry(map.shard_of(effect_of(&operation).slot)).or_default().push(operation);
    }
    let shards: Vec<ShardId> = works.keys().copied().collect();
    let Some(&shard) = shards.first() else { return Ok(shards) };
    let steps = Steps::begin(session);
    // Only encoded work can tell that to a full disk.
    let needs_telling = growth == Growth::Little && with_core(|core| core.owner.context.published.any_full());
    let step = if is_large || needs_telling {
        let whole = |operation| if let Operation::Effect(effect) = operation { Some(effect) } else { None };
        let effects =
            |(shard, of): (_, Vec<_>)| (shard, (Vec::new(), of.into_iter().filter_map(whole).collect()));
        let mut works = compute::encode_works(origin, works.into_iter().map(effects).collect());
        for (_, work) in &mut works {
            work.adds &= growth == Growth::Data;
            work.deletes &= !needs_telling;
        }
        let (work, parts) = with_participants(works, ends);
        Step::CommitLarge { gather: steps.id, shard, work, parts }
    } else {
        let works = works.into_iter().map(|(shard, operations)| (shard, ShardWork { origin, operations }));
        let (work, parts) = with_participants(works, ends);
        Step::Commit { gather: steps.id, shard, work, parts }
    };
    send(shard, step);
    let result = all_committed(&steps, shards.len()).await;
    steps.end();
    result.map(|()| shards)
}

/// The work of the coordinator shard, and that of the others.
fn with_participants<W>(
    works: impl IntoIterator<Item = (ShardId, W)>,
    ends: &BTreeMap<ShardId, Lsn>,
) -> (W, Vec<ParticipantWork<W>>) {
    let mut works = works.into_iter();
    let (_, own) = works.next().expect("there are effects");
    (own, works.map(|(shard, work)| ParticipantWork { shard, work, after: ends[&shard] }).collect())
}

/// Waits for the answers of so many shards.
pub(super) async fn all_committed(steps: &Steps, shards: usize) -> Result<(), Failure> {
    let mut result = Ok(());
    for _ in 0..shards {
        match steps.next().await {
            StepDone::Committed { .. } => {}
            StepDone::Lost { .. } => result = Err(Failure::Lost),
            // The coordinator shard has refused, and the others know nothing.
            done => return Err(failure_of(done)),
        }
    }
    result
}

/// Each of the shards answers when no failure can lose what its log has now.
pub(super) fn await_copies(session: u64, shards: &[ShardId], is_urgent: bool) -> Steps {
    let steps = Steps::begin(session);
    for &shard in shards {
        send(shard, Step::AwaitCopies { gather: steps.id, shard, is_urgent });
    }
    steps
}
