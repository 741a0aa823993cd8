//! Serves the requests of one session: a node's side of the protocol.

use super::latches::{Latches, lacks_majority};
use super::patches::Patches;
use super::prepared::{self, PreparedTransaction};
use super::shards::{self, Growth};
use super::{decisions, listeners, reads, unprepared};
use crate::conn::scope::{now_ms, on_cores, with_core};
use crate::conn::tasks::unless;
use crate::conn::transactions::messages::{
    Answer, Failure, GARBLED, Mode, Refused, Request, Response, TableSlot, Work,
};
use crate::conn::transactions::records::{self, Decision, PrepareRecord, Prepared};
use crate::conn::transactions::sessions::{Phase, Session};
use crate::request::cores;
use haypile_base::error::ClientError;
use haypile_base::limits::distributed::DECISION_KEPT_MS;
use haypile_base::slot::ShardId;
use haypile_base::{invariant, sometimes};
use haypile_engine::scheduler::messages::{CoreRequest, ShardWork};
use haypile_engine::shard::encoded::are_little;
use haypile_storage::store::effects::Operation;
use haypile_storage::store::transaction_records::{DECISION, PREPARE};
use haypile_storage::store::tx::{Effect, Subs};
use std::collections::BTreeMap;
use std::rc::Rc;

struct Participant {
    latches: Latches,
    prepared: Option<PreparedTransaction>,
    /// Logged here, and not acknowledged by the coordinator yet.
    decision: Option<Decision>,
    unprepared_bytes: u64,
    has_ended: bool,
}

pub(super) async fn serve(session: Rc<Session>) {
    let latches = Latches::new(session.clone());
    let mut own =
        Participant { latches, prepared: None, decision: None, unprepared_bytes: 0, has_ended: false };
    while !own.has_ended {
        let request = session.requests.receive().await.filter(|_| !session.state.borrow().is_abandoned);
        let response = match request {
            Some(request) => own.handle(request).await,
            None => Err(Failure::Unavailable),
        };
        own.has_ended |= response.is_err();
        own.check(&response);
        session.respond(response);
    }
    session.requests.close();
    if let Some(decision) = own.decision {
        decisions::forget_later(decision, DECISION_KEPT_MS);
    }
    if let Some(prepared) = own.prepared {
        prepared.settle(&mut own.latches).await;
    }
    own.latches.release();
    with_core(|core| core.distributed.sessions.remove(session.id));
}

impl Participant {
    /// Asserts what must hold when a response leaves.
    fn check(&self, response: &Response) {
        let Session { id, state, requests, .. } = &*self.latches.session;
        let phase = state.borrow().phase;
        // A coordinator that aborts sends `Finish` without waiting for the response.
        invariant!(
            phase != Phase::Preparing || self.has_ended || requests.len() > 0,
            "session {id:x} confirms its prepare records only when they are copied"
        );
        invariant!(
            phase != Phase::Deciding || response.is_err(),
            "session {id:x} confirms its decision only when that is copied"
        );
        invariant!(
            phase != Phase::Deciding || self.prepared.as_ref().is_none_or(|of| of.outcome.is_none()),
            "session {id:x} relies on no decision that could still be lost"
        );
        invariant!(
            phase != Phase::Deciding || self.decision.is_none() || *response == Err(Failure::Lost),
            "session {id:x} reports no abort once its decision is logged: {response:?}"
        );
        invariant!(
            phase != Phase::Prepared || self.prepared.is_some() || self.has_ended && response.is_ok(),
            "session {id:x} remembers its prepare records until they are finished"
        );
    }

    fn enter(&self, phase: Phase) {
        self.latches.session.state.borrow_mut().phase = phase;
    }

    /// The session ends after any failure.
    async fn handle(&mut self, request: Request) -> Response {
        let has_written = self.latches.session.state.borrow().writes_since_ms.is_some();
        match request {
            Request::Commit { work, prepared } if self.decision.is_none() => {
                self.commit(work, prepared).await
            }
            Request::Finish { commits } => self.finish(commits).await,
            _ if has_written || request.prepares_nothing() => Err(GARBLED.into()),
            Request::Latch { keys, is_whole, exclusive, mode } => {
                self.has_ended = mode == Mode::Yield;
                Ok(Answer::Rows { rows: self.latches.latch(keys, is_whole, exclusive, mode).await? })
            }
            Request::Element { key, version, sub } => reads::element(&self.latches, key, version, sub).await,
            Request::Range { key, version, from, to, backward, count } => {
                reads::range(&self.latches, key, version, Subs { backward, ..Subs::new(&from, &to) }, count)
                    .await
            }
            Request::Names { from, prefix } => reads::names(&self.latches, from, prefix.0).await,
            Request::Count { table } => reads::count(&self.latches, table).await,
            Request::Unprepared { key, work, awaits_copies } => {
                unprepared::write_in_session(
                    &self.latches,
                    (key, work),
                    awaits_copies,
                    &mut self.unprepared_bytes,
                )
                .await
            }
            Request::Prepare { home, work } => self.prepare(home, work).await,
            Request::Release { awaits_copies } => self.release(awaits_copies, false).await,
            Request::Outcome { id, home } => self.outcome(id, home).await,
            Request::Block { keys, kind, group } => {
                listeners::block(&self.latches.session, keys, kind, group).await
            }
            Request::Watch { keys } => listeners::watch(&self.latches.session, keys).await,
            Request::Commit { .. } | Request::Sleep | Request::End => Err(GARBLED.into()),
        }
    }

    /// Checks that the session may write this. `others`: the slots that its records name.
    fn begin_write(&mut self, work: &Work, others: &[TableSlot]) -> Result<(), Failure> {
        self.latches.check()?;
        // Refuse if a record would name a table that this node's map lacks. The table may be new, but would later be
        // taken for one that has been removed with all its records.
        if with_core(|core| others.iter().any(|at| decisions::is_removed(&core.node.map, *at))) {
            return Err(Failure::Unavailable);
        }
        let state = &self.latches.session.state;
        if with_core(|core| {
            lacks_majority(&core.distributed, &core.owner.context, &state.borrow().slots, false)
        }) {
            return Err(Failure::Unavailable);
        }
        // As for a command on one node, the coordinator tries again until the replicas have space.
        let needs_space = |effect: &Effect| {
            !effect.change.deletes()
                && with_core(|core| core.owner.context.disk.has_full_replicas(effect.table))
        };
        if work.refused != Refused::Never && work.effects.iter().any(needs_space) {
            return Err(Failure::Unavailable);
        }
        if !self.latches.cover(&work.effects) {
            return Err(GARBLED.into());
        }
        with_core(|core| {
            let full = core.owner.context.disk.full.and_then(|full| match work.refused {
                Refused::Never => None,
                Refused::WhenFull => Some(full),
                Refused::WhenFarOver => Some(full.far_over.unwrap_or(full)),
            });
            let adds_to_full =
                |effect: &Effect| !effect.change.deletes() && full.is_some_and(|full| full.has(effect.table));
            let published = &core.owner.context.published;
            if published.any_full() {
                let adds_little = work.refused == Refused::Never && are_little(&work.effects);
                let lacks_space = |effect: &Effect| {
                    let shard = core.node.map.shard_of(effect.slot);
                    let fits = adds_little && !published.takes_only_deletions(shard);
                    published.accepted_writes(shard).refuses(fits || effect.change.deletes())
                };
                if work.effects.iter().any(lacks_space) {
                    return Err(ClientError::DISK_FULL);
                }
            }
            if work.effects.iter().any(adds_to_full) { Err(ClientError::OOM) } else { Ok(()) }
        })?;
        self.latches.session.state.borrow_mut().writes_since_ms.get_or_insert_with(now_ms);
        // The session reads no more, so it gives up its latches on whole shards. It may have to wait for an election,
        // and if this node wins slots there, it must be able to latch their prepared keys.
        self.latches.keep_used();
        Ok(())
    }

    async fn prepare(&mut self, home: TableSlot, work: Work) -> Response {
        let patches = Patches::find(&self.latches, &work.effects).await;
        self.begin_write(&work, &[home])?;
        self.latches.check_writable(work.effects.iter());
        self.enter(Phase::Preparing);
        let (id, Work { origin, effects, refused, events }) = (self.latches.session.id, work);
        let growth = Growth::of(&effects, refused != Refused::Never);
        let mut by_slot: BTreeMap<TableSlot, Vec<Operation>> = BTreeMap::new();
        for operation in patches.add_to(effects) {
            let Effect { table, slot, .. } = *shards::effect_of(&operation);
            by_slot.entry((table, slot)).or_default().push(operation);
        }
        let (mut rows, mut slots) = (Vec::new(), Vec::new());
        for (at, operations) in by_slot {
            let record = PrepareRecord { home, work: ShardWork { origin, operations } };
            let name = |part| decisions::name_of(at, id, PREPARE + part);
            let (stored, names) = records::store(at, &record, name);
            rows.extend(stored.into_iter().map(Operation::Effect));
            slots.push(Prepared { at, record, names });
        }
        let logged = self.latches.write(ShardWork { origin, operations: rows }, growth).await;
        if !matches!(logged, Err(Failure::Error { .. })) {
            self.prepared = Some(PreparedTransaction { id, slots, events, outcome: None });
        }
        sometimes!(PrepareNotCopied, logged.is_ok());
        // The coordinator aborts by sending `Finish` early. Then stop waiting for replicas, and do not fail: a failure
        // would end the session before it has handled `Finish`.
        let session = self.latches.session.clone();
        let mut copied = self.await_copies(&logged?, true, session.requests.ready()).await;
        if copied.take_if(|copied| *copied == Err(Failure::Unavailable)).is_some() {
            // Only that `Finish` can free the keys: the home slot may lack its majority too.
            session.requests.ready().await;
        }
        if copied.is_some() || session.requests.len() == 0 {
            copied.unwrap_or(Err(Failure::Unavailable))?;
            self.enter(Phase::Prepared);
        }
        Ok(Answer::Done)
    }

    /// Waits until the logs of `shards` are synced and on a majority of their copies. None if `stop` has ended first.
    /// `Unavailable` if some of the session's slots have no majority.
    async fn await_copies(
        &self,
        shards: &[ShardId],
        is_urgent: bool,
        stop: impl Future<Output = ()>,
    ) -> Option<Result<(), Failure>> {
        let changes = || with_core(|core| core.owner.context.published.without_majority.version());
        let lacks_majority = || {
            let state = self.latches.session.state.borrow();
            with_core(|core| {
                lacks_majority(&core.distributed, &core.owner.context, &state.slots, state.is_whole)
            })
        };
        let changes_before = changes();
        if lacks_majority() {
            return Some(Err(Failure::Unavailable));
        }
        let steps = shards::await_copies(self.latches.session.id, shards, is_urgent);
        let copied = unless(stop, shards::all_committed(&steps, shards.len())).await;
        steps.end();
        // The shards do not wait for the replicas of slots that are lost or lack their majority. After two changes, the
        // session's slots may have lacked it in between.
        copied.map(|copied| match copied {
            _ if self.latches.session.losses.len() > 0 => Err(Failure::Lost),
            Ok(()) if lacks_majority() || changes() > changes_before + 1 => Err(Failure::Unavailable),
            copied => copied,
        })
    }

    async fn commit(&mut self, work: Work, prepared: Vec<TableSlot>) -> Response {
        let patches = Patches::find(&self.latches, &work.effects).await;
        self.begin_write(&work, &prepared)?;
        let (session, Work { origin, mut effects, refused, events }) = (self.latches.session.clone(), work);
        let (id, growth) = (session.id, Growth::of(&effects, refused != Refused::Never));
        let home = effects.first().map(|first| (first.table, first.slot)).filter(|_| !prepared.is_empty());
        let decision = home.map(|home| {
            let name = |part| decisions::name_of(home, id, DECISION + part);
            let (rows, names) = records::store(home, &prepared, name);
            effects.extend(rows);
            Decision { id, home, prepared, names }
        });
        self.has_ended = decision.is_none();
        // A write to one slot cannot be torn, so it needs no more copies than any other write to its table.
        let is_async = |effect: &Effect| with_core(|core| core.owner.context.is_async(effect.table));
        let needs_copies = decision.is_some() || !effects.iter().all(is_async);
        // After a failure, `serve` ends this phase before anything else runs: the session is removed, or is in doubt.
        self.enter(Phase::Deciding);
        let shards =
            self.latches.write(ShardWork { origin, operations: patches.add_to(effects) }, growth).await?;
        self.decision = decision;
        sometimes!(DecisionNotCopied, home.is_some());
        if needs_copies {
            let copied = self.await_copies(&shards, true, session.losses.ready()).await;
            copied.filter(|copied| *copied != Err(Failure::Unavailable)).unwrap_or(Err(Failure::Lost))?;
        }
        self.enter(Phase::Decided);
        if let Some(home) = home {
            decisions::check_outcome(id, home, true);
            sometimes!(DecidedNotFinished);
        }
        prepared::publish(events);
        match &mut self.prepared {
            Some(prepared) => prepared.outcome = Some(true),
            None => self.latches.release(),
        }
        Ok(Answer::Done)
    }

    async fn finish(&mut self, commits: bool) -> Response {
        if !commits && self.decision.is_some() {
            return Err(GARBLED.into());
        }
        self.has_ended = true;
        if let Some(decision) = self.decision.take() {
            decisions::forget_later(decision, 0);
        }
        if let Some(prepared) = &mut self.prepared {
            prepared.finish(&self.latches, commits).await?;
        }
        self.prepared = None;
        Ok(Answer::Done)
    }

    async fn release(&mut self, awaits_copies: bool, is_urgent: bool) -> Response {
        self.has_ended = true;
        self.latches.check()?;
        if awaits_copies {
            self.latches.release();
            let shards: Vec<ShardId> = self.latches.ends.keys().copied().collect();
            let copied = self.await_copies(&shards, is_urgent, self.latches.session.requests.ready()).await;
            copied.unwrap_or(Err(Failure::Unavailable))?;
        }
        Ok(Answer::Done)
    }

    /// Answers whether a transaction has committed, and makes that answer final. Only the session that latched keys of
    /// the home slot before anything was prepared can log the decision, so that session is aborted first. A decision
    /// that only an earlier primary has cannot come back either: as in Raft, the answer waits until a majority has this
    /// node's log with the first record of its term.
    async fn outcome(&mut self, id: u64, home: TableSlot) -> Response {
        let is_valid = with_core(|core| core.node.map.role(home.0, home.1).is_primary());
        if !is_valid || on_cores(cores::confirmed(CoreRequest::AbortTransaction(id))).await.is_err() {
            return Err(Failure::Unavailable);
        }
        let key = (home.0, decisions::name_of(home, id, DECISION));
        // Read without a latch: a command that latches the whole shard may be waiting for the transaction that asks.
        let has_committed = self.latches.exists_unlatched(key).await?;
        self.release(true, true).await?;
        Ok(Answer::Outcome { has_committed })
    }
}
