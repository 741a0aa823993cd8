//! One attempt of a distributed transaction, up to its commit: it latches the keys on their primaries, and runs the
//! handler.
//!
//! A transaction waits for latches only in the order of nodes and shards. It never waits for a key that the handler
//! finds later: if such a key is busy, the transaction releases all latches and begins again with the keys that it
//! knows by then. So there are no deadlocks.

use super::scope;
use super::source::{Asker, Question, RemoteLog, RemoteSource};
use crate::conn::scope::{now_ms, until, with_core};
use crate::conn::transactions::links::Remote;
use crate::conn::transactions::messages::{
    Answer, Failure, GARBLED, Key, Mode, Request, Response, Work, too_large, too_slow,
};
use crate::conn::{new_tables, tasks};
use crate::request::large_command::is_large_command;
use bytes::Bytes;
use crossbeam_channel::{bounded, unbounded};
use haypile_base::error::{ClientError, Stop};
use haypile_base::knobs::Knob;
use haypile_base::limits::distributed::{ATTEMPT_MS, BYTES_MAX, KEYS_MAX};
use haypile_base::limits::large_values::REQUEST_MS;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::{SlotHash, TableId};
use haypile_base::{invariant, limits};
use haypile_commands::command::execute::Executed;
use haypile_engine::routing::access::OTHER_SLOT_COUNT;
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::jobs::{Background, JobResult};
use haypile_engine::scheduler::messages::OwnedCall;
use haypile_storage::store::effects::Origin;
use haypile_storage::store::tx::{OwnChanges, Scope, Unprepared};
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

/// What a transaction latches from the start. Each attempt may add to it.
pub(super) struct Plan {
    pub call: OwnedCall,
    pub exclusive: bool,
    pub keys: BTreeSet<Key>,
    key_bytes: usize,
    /// The transaction latches all keys on every primary of its table, not only `keys`.
    pub is_whole: bool,
    hash: SlotHash,
}

impl Plan {
    pub fn new(call: OwnedCall) -> Result<Plan, Failure> {
        let (args, hash) = (call.call().args, with_core(|core| core.owner.context.hash_of(call.table)));
        call.command.spec.names_fit(&args)?;
        let (declared, map) = (call.command.spec.keys.of(&args)?, scope::map());
        let exclusive = call.call().writes();
        let mut plan = Plan {
            call: call.clone(),
            exclusive,
            keys: BTreeSet::new(),
            key_bytes: 0,
            is_whole: false,
            hash,
        };
        for key in declared {
            plan.add(&map, (key.table.unwrap_or(call.table), Bytes::copy_from_slice(args.get(key.arg))))?;
        }
        Ok(plan)
    }

    fn check_table(&self, map: &SlotMap, table: TableId) -> Result<(), Failure> {
        match map.assigned().and_then(|assigned| assigned.slots(table)) {
            // A script has selected a new database. A later attempt finds its table.
            None => {
                let now_ms = now_ms();
                with_core(|core| {
                    new_tables::request(&mut core.cluster, &mut core.tasks, &core.node.config, table, now_ms)
                })?;
                Err(Failure::Unavailable)
            }
            // A handler uses one slot hash for all tables.
            Some(slots) if slots != self.hash.slots() => Err(OTHER_SLOT_COUNT.into()),
            Some(_) => Ok(()),
        }
    }

    fn add(&mut self, map: &SlotMap, key: Key) -> Result<(), Failure> {
        self.check_table(map, key.0)?;
        if key.1.len() > limits::KEY_NAME_MAX_BYTES {
            return Err(ClientError::KEY_TOO_LONG.into());
        }
        let bytes = key.1.len();
        self.key_bytes += if self.keys.insert(key) { bytes } else { 0 };
        if self.keys.len() > KEYS_MAX || self.key_bytes > BYTES_MAX {
            Err(too_large().into())
        } else {
            Ok(())
        }
    }

    fn by_node(&self, map: &SlotMap) -> BTreeMap<Arc<Peer>, Vec<Key>> {
        let mut all = scope::by_node(map, self.keys.iter().cloned());
        if self.is_whole {
            map.primaries(self.call.table).into_keys().for_each(|peer| _ = all.entry(peer).or_default());
        }
        all
    }

    /// Waits until the keys on these nodes have been free, and clients that are blocked on them have been served.
    pub async fn let_others_pass(&self, busy: &[Arc<Peer>]) -> Result<(), Failure> {
        for (peer, keys) in self.by_node(&scope::map()).into_iter().filter(|(peer, _)| busy.contains(peer)) {
            let Plan { is_whole, exclusive, .. } = *self;
            let remote = scope::open(&peer, scope::new_id());
            remote.call(Request::Latch { keys, is_whole, exclusive, mode: Mode::Yield }).await?;
        }
        Ok(())
    }
}

pub(super) struct Attempt {
    pub id: u64,
    /// The map when the attempt began. It may be stale: each participant checks for itself that it is the primary.
    pub map: SlotMap,
    pub nodes: BTreeMap<Arc<Peer>, Remote>,
    /// The nodes that have refused the first try.
    pub busy: Vec<Arc<Peer>>,
    /// Of a handler that runs on a thread.
    pub asker: Rc<OnceCell<Arc<Asker>>>,
    /// That of the transaction's records, if it is not the command's.
    pub origin: Option<Origin>,
    /// See `OwnChanges::only_removes`.
    pub only_removes: bool,
}

/// From the thread that runs the handler.
enum Progress {
    Asks(Question),
    /// With `OwnChanges::only_removes`.
    Done(Box<(Executed, RemoteSource)>, bool),
}

impl Attempt {
    pub fn new() -> Attempt {
        let (nodes, busy, asker) = Default::default();
        Attempt {
            id: scope::new_id(),
            map: scope::map(),
            nodes,
            busy,
            asker,
            origin: None,
            only_removes: false,
        }
    }

    fn node(&mut self, peer: &Arc<Peer>) -> &Remote {
        self.nodes.entry(peer.clone()).or_insert_with(|| scope::open(peer, self.id))
    }

    /// Latches the keys of the plan, and runs the handler. `Mode::Try` asks all nodes at once.
    pub async fn run(&mut self, plan: &mut Plan, mode: Mode) -> Result<(Executed, RemoteSource), Failure> {
        let mut source = RemoteSource::new(Instant::now() + Duration::from_millis(ATTEMPT_MS));
        let (by_node, Plan { is_whole, exclusive, .. }) = (plan.by_node(&self.map), &*plan);
        let latch = |keys: &[Key]| Request::Latch {
            keys: keys.to_vec(),
            is_whole: *is_whole,
            exclusive: *exclusive,
            mode,
        };
        if mode == Mode::Try {
            by_node.iter().for_each(|(peer, keys)| self.node(peer).send(latch(keys)));
        }
        for (peer, keys) in by_node {
            if mode != Mode::Try {
                invariant!(
                    self.nodes.keys().all(|latched| *latched < peer),
                    "a transaction waits for latches only in ascending order of nodes: {peer}"
                );
                self.node(&peer).send(latch(&keys));
            }
            let rows = match self.node(&peer).receive().await {
                Ok(Answer::Rows { rows }) if rows.len() == keys.len() => rows,
                Ok(_) => return Err(GARBLED.into()),
                Err(Failure::Busy) => {
                    self.busy.push(peer);
                    continue;
                }
                Err(failure) => return Err(failure),
            };
            for (key, found) in keys.into_iter().zip(rows) {
                let slot = plan.hash.slot_of(&key.1);
                source.add_row(key, slot, found)?;
            }
        }
        if !self.busy.is_empty() {
            return Err(Failure::Busy);
        }
        let (done, source) = self.execute(plan, source).await?;
        // The handler may have written a key without reading, and so without latching it. The new value's version may
        // then be one that the key has had before, so begin again with the key in the plan.
        let mut keys = done.effects.iter().map(|effect| (effect.table, effect.name.to_bytes()));
        match keys.find(|key| !source.is_latched(key)) {
            Some(key) => plan.add(&self.map, key).and(Err(Failure::Busy)),
            None => Ok((done, source)),
        }
    }

    async fn execute(
        &mut self,
        plan: &mut Plan,
        mut source: RemoteSource,
    ) -> Result<(Executed, RemoteSource), Failure> {
        let call = plan.call.clone();
        // The participants know whether their disks are full.
        let scope = with_core(|core| Scope { full: None, ..core.owner.context.scope(call.table, u32::MAX) });
        let scope = call.command.scope(scope, false);
        let mut changes = OwnChanges::default();
        if !is_large_command(call.spans.len(), call.bytes.len()) {
            let scope = Scope { steps_max: Knob::StepsPerTurn.lower(limits::STEPS_PER_TURN_MAX), ..scope };
            let meter = with_core(|core| core.owner.context.recorders.meter_on_core(&call.call()));
            let args = call.call().args;
            let done = meter.run(|| call.command.execute_into(None, &mut changes, &mut source, scope, &args));
            if source.failure.take().is_none() && done.reply.is_ok() {
                self.only_removes = changes.only_removes;
                return Ok((done, source));
            }
        }
        // The handler waits for each answer before it asks again, so one place in the channel is enough.
        let ((progress, from_thread), (answers, to_thread)) = (unbounded(), bounded(1));
        let (waker, questions) = (tasks::waker().await, progress.clone());
        let woken = waker.clone();
        let ask = Box::new(move |question| {
            questions.send(Progress::Asks(question)).map_err(|_| Failure::Lost)?;
            woken.wake_by_ref();
            to_thread.recv().unwrap_or(Err(Failure::Lost))
        });
        let (data_dir, has_earlier_peers) = with_core(|core| {
            (core.node.config.data_dir.clone(), core.owner.context.published.has_earlier_peers())
        });
        let asker = Arc::new(Asker { ask, is_large: false.into(), data_dir });
        source.asker = Some(self.asker.get_or_init(|| asker.clone()).clone());
        let unprepared =
            (plan.exclusive && !has_earlier_peers).then(|| Unprepared::new(RemoteLog(asker.clone())));
        changes.unprepared.clone_from(&unprepared);
        let meter = with_core(|core| core.owner.context.recorders.meter_of_job(&call.call()));
        let job = move || {
            let args = call.call().args;
            let done = meter.run(|| call.command.execute_into(None, &mut changes, &mut source, scope, &args));
            // The attempt may have been given up.
            if progress.send(Progress::Done(Box::new((done, source)), changes.only_removes)).is_ok() {
                waker.wake();
            }
            JobResult::Nothing
        };
        with_core(|core| core.owner.context.jobs.background(Background::Transactions, job));
        loop {
            match poll_fn(|_| from_thread.try_recv().map_or(Poll::Pending, Poll::Ready)).await {
                Progress::Asks(question) => {
                    let answer = until(now_ms() + REQUEST_MS, self.answer(plan, question));
                    let answer = answer.await.ok_or(Failure::Unavailable)??;
                    answers.send(Ok(answer)).map_err(|_| Failure::Lost)?;
                }
                Progress::Done(done, only_removes) => {
                    self.only_removes = only_removes;
                    self.origin = unprepared.and_then(|of| of.origin());
                    return checked(*done);
                }
            }
        }
    }

    async fn answer(&mut self, plan: &mut Plan, question: Question) -> Response {
        let Plan { is_whole, exclusive, .. } = *plan;
        let latch = |keys| Request::Latch { keys, is_whole, exclusive, mode: Mode::Try };
        let table = match &question {
            Question::Latch((table, _)) | Question::Read(table, ..) | Question::Count(table) => *table,
            Question::Write(effects, _) => effects[0].table,
        };
        plan.check_table(&self.map, table)?;
        match question {
            Question::Latch(key) => {
                let peer = self.map.node_of(table, plan.hash.slot_of(&key.1));
                plan.add(&self.map, key.clone())?;
                self.node(&peer).call(latch(vec![key])).await
            }
            Question::Read(.., Request::Names { .. }) | Question::Count(_) if !is_whole => {
                plan.is_whole = true;
                Err(Failure::Busy)
            }
            Question::Read(_, slot, request) => {
                let peer = self.map.node_of(table, slot);
                if !self.nodes.contains_key(&peer) {
                    self.node(&peer).call(latch(Vec::new())).await?;
                }
                self.node(&peer).call(request).await
            }
            Question::Write(effects, awaits_copies) => {
                let last = effects.last().expect("each record has elements");
                let (peer, key) = (self.map.node_of(table, last.slot), (table, last.name.to_bytes()));
                // As in `run`, for a key that was not read.
                if !plan.keys.contains(&key) {
                    return plan.add(&self.map, key).and(Err(Failure::Busy));
                }
                let work = Work { origin: Origin::UNPREPARED, effects, ..Work::of(&plan.call) };
                self.node(&peer).call(Request::Unprepared { key, work, awaits_copies }).await
            }
            Question::Count(_) => {
                let mut all = 0;
                for peer in self.map.primaries(table).into_keys() {
                    self.node(&peer).call(latch(Vec::new())).await?;
                    let Answer::Count { keys } = self.node(&peer).call(Request::Count { table }).await?
                    else {
                        return Err(GARBLED.into());
                    };
                    all = keys.saturating_add(all);
                }
                Ok(Answer::Count { keys: all })
            }
        }
    }
}

/// The result of the handler's run on the pool, unless a remote read has failed or the handler has not finished.
fn checked((done, mut source): (Executed, RemoteSource)) -> Result<(Executed, RemoteSource), Failure> {
    match (source.failure.take(), &done.reply) {
        (Some(failure), _) => Err(failure),
        (None, Ok(_)) => Ok((done, source)),
        (None, Err(Stop::Long)) => Err(too_slow().into()),
        (None, Err(stop)) => {
            tracing::error!(?stop, "a command on several nodes failed");
            Err(ClientError::new(format!("ERR internal error: {stop:?}")).into())
        }
    }
}
