//! A multi-shard transaction: one command on several shards. Its coordinator latches the keys on all of them,
//! fetches the data, computes the command once, commits, and releases the latches.
//!
//! This is a state machine without sockets or cores: steps go out, their answers come in, and one reply
//! results. First the latches of all shards are tried at once, without waiting. If a shard is busy, the
//! coordinator releases all latches, waits for those of this shard, and then tries the others again. So a
//! command that waits delays no command on the other shards. If that fails several times, the latches are
//! taken one after the other in ascending order, so that two coordinators cannot wait for each other.

use super::compute::{Compute, FetchedSource, Ran, changes_of, run, split};
use super::route;
use bytes::Bytes;
use haypile_base::error::{Again, ClientError};
use haypile_base::knobs::Knob;
use haypile_base::metrics::LookUps;
use haypile_base::resp::encode::Protocol;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::Assignment;
use haypile_base::slot::{ShardId, TableId, set};
use haypile_base::{invariant, limits, value};
use haypile_commands::command::{Group, KeyArg, KeyArgs, flag};
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::messages::{
    Computed, Fetch, Fetched, LargeCommandPlan, MultiShardId, OwnedCall, ParticipantWork, ShardWork, Step,
    StepDone,
};
use haypile_engine::shard::encoded::Encoded;
use haypile_engine::shard::latch::LatchTarget;
use haypile_storage::binlog::Lsn;
use haypile_storage::store::effects::{Operation, Origin};
use haypile_storage::store::row::{Body, Row};
use haypile_storage::store::tx::{Scope, WholeTables};
use std::collections::BTreeMap;
use std::sync::Arc;

mod undeclared;
use undeclared::Undeclared;
pub(crate) use undeclared::may_latch;

/// What to do once everything is latched.
enum Plan {
    Command(OwnedCall),
    Tables(WholeTables),
    /// The command has been handed to the pool, or has been computed.
    Gone,
}

/// What the caller of a coordinator does next.
pub enum Next {
    Wait,
    /// Run this on the pool and pass its result to `MultiShardTransaction::computed`.
    Compute(Box<Compute>),
    Done(Reply),
}

#[derive(Clone, Debug)]
enum Phase {
    /// All shards are being tried at once, or all but one that is latched already. `busy`: the index in
    /// `participants` of a shard that refused.
    Trying {
        outstanding: usize,
        busy: Option<usize>,
    },
    /// The coordinator waits for the latches of one shard, and holds none.
    Queueing,
    /// Latches are being taken in ascending order; this many shards are latched.
    Ordered {
        held: usize,
    },
    /// The command runs on the pool.
    Computing,
    Committing {
        outstanding: usize,
    },
}

/// A shard that takes part in the transaction.
struct Participant {
    shard: ShardId,
    names: LatchTarget,
    held: bool,
    /// The end of the shard's log when it was latched.
    after: Lsn,
}

/// The state machine for one command.
pub struct MultiShardTransaction {
    id: MultiShardId,
    plan: Plan,
    /// In ascending order of shards.
    participants: Vec<Participant>,
    exclusive: bool,
    fetch: Fetch,
    /// The command is large, or has turned out to take long: no short job on the pool waits for it.
    long: bool,
    phase: Phase,
    /// For a command that may read any key of its table: the keys that it writes.
    written: BTreeMap<ShardId, Vec<(TableId, Bytes)>>,
    /// For a program that may turn out to need more keys.
    undeclared: Option<Box<Undeclared>>,
    /// How often some shard was busy.
    refusals: usize,
    fetched: Vec<Fetched>,
    /// For `Fetch::Decisions`: the roles when it began. A slot that was a replica since may have more decisions.
    roles: Option<Arc<Assignment>>,
    reply: Option<Reply>,
    /// Key lookups that count as hits or misses.
    pub look_ups: LookUps,
    /// The protocol of the connection that waits for the reply.
    protocol: Protocol,
    /// This node was a replica when the command arrived.
    pub followed: bool,
    /// Another node has forwarded the command, and merges the reply with those of other nodes.
    pub names_slots: bool,
}

/// What a coordinator needs to know of its core.
pub struct CoordinatorContext<'a> {
    pub map: &'a SlotMap,
    /// For no particular table, and with the node's usual slot hash; `scope_in` adapts it to a table.
    pub scope: Scope,
    /// Number of tables that FLUSHALL empties.
    pub tables: u32,
    /// This node is a replica of another node.
    pub follows: bool,
}

impl CoordinatorContext<'_> {
    fn scope_in(&self, table: TableId) -> Scope {
        let usual = self.scope.hash;
        let hash = self.map.hash_of(table, usual);
        Scope { table, hash, ..self.scope }
    }

    fn scope_of(&self, call: &OwnedCall) -> Scope {
        call.command.scope(self.scope_in(call.table), self.follows)
    }
}

impl MultiShardTransaction {
    pub fn command(
        id: MultiShardId,
        call: OwnedCall,
        keys: &KeyArgs,
        protocol: Protocol,
        context: &CoordinatorContext<'_>,
    ) -> MultiShardTransaction {
        let by_shard = by_shard(&call, keys.iter(), context);
        let spec = &call.command.spec;
        let exclusive = call.call().writes();
        let fetch = match () {
            () if spec.has(flag::ANY_VALUES) => Fetch::Reader,
            () if spec.has(flag::WHOLE_VALUES) => Fetch::Values,
            () => Fetch::Rows,
        };
        let latches = by_shard.into_iter().map(|(shard, keys)| (shard, LatchTarget::Keys(keys)));
        MultiShardTransaction {
            protocol,
            undeclared: Undeclared::of(&call),
            ..MultiShardTransaction::new(id, latches, exclusive, fetch, Plan::Command(call))
        }
    }

    /// A command that may read any key of its table, and write the keys that it names; or a program, which may use all
    /// keys of all tables.
    pub fn over_table(
        id: MultiShardId,
        call: OwnedCall,
        protocol: Protocol,
        context: &CoordinatorContext<'_>,
    ) -> MultiShardTransaction {
        let exclusive = call.call().writes();
        let latches = table_latches(context.map, &call).into_iter();
        MultiShardTransaction {
            protocol,
            ..MultiShardTransaction::new(id, latches, exclusive, Fetch::Reader, Plan::Command(call))
        }
    }

    /// A large command whose keys were located on the pool.
    pub fn large_command(
        id: MultiShardId,
        planned: LargeCommandPlan,
        protocol: Protocol,
    ) -> MultiShardTransaction {
        let LargeCommandPlan { call, shares: latches } = planned;
        let exclusive = call.call().writes();
        let plan = Plan::Command(call);
        MultiShardTransaction {
            protocol,
            long: true,
            ..MultiShardTransaction::new(id, latches.into_iter(), exclusive, Fetch::Reader, plan)
        }
    }

    /// A change to whole tables.
    pub fn tables(
        id: MultiShardId,
        change: WholeTables,
        context: &CoordinatorContext<'_>,
    ) -> MultiShardTransaction {
        let names = match change {
            WholeTables::Flush { table: Some(table) } => LatchTarget::Table(table),
            WholeTables::Flush { table: None } | WholeTables::Swap { .. } => LatchTarget::Shard,
        };
        let latches = context.map.shards().map(|shard| (shard, names.clone()));
        let fetch = if context.map.own().is_some() { Fetch::Decisions } else { Fetch::Nothing };
        let roles = context.map.assigned().filter(|_| fetch == Fetch::Decisions).cloned();
        MultiShardTransaction {
            roles,
            ..MultiShardTransaction::new(id, latches, true, fetch, Plan::Tables(change))
        }
    }

    fn new(
        id: MultiShardId,
        latches: impl Iterator<Item = (ShardId, LatchTarget)>,
        exclusive: bool,
        fetch: Fetch,
        plan: Plan,
    ) -> MultiShardTransaction {
        let participants: Vec<_> = latches
            .map(|(shard, names)| Participant { shard, names, held: false, after: Lsn::ZERO })
            .collect();
        let phase = Phase::Trying { outstanding: participants.len(), busy: None };
        let (fetched, reply, protocol) = (Vec::with_capacity(participants.len()), None, Protocol::default());
        let look_ups = LookUps::default();
        MultiShardTransaction {
            id,
            plan,
            participants,
            exclusive,
            fetch,
            long: false,
            phase,
            written: BTreeMap::new(),
            undeclared: None,
            refusals: 0,
            fetched,
            roles: None,
            reply,
            look_ups,
            protocol,
            followed: false,
            names_slots: false,
        }
    }

    /// The command may write.
    pub fn writes(&self) -> bool {
        self.exclusive
    }

    /// What it may write, by shard.
    pub fn written(&self) -> Vec<(ShardId, LatchTarget)> {
        let writers = self.participants.iter().filter(|_| self.exclusive);
        writers.map(|participant| (participant.shard, participant.names.clone())).collect()
    }

    /// Whether the node has become a replica since the command arrived. A client's write would then be lost,
    /// or exist on this node alone.
    fn comes_too_late(&self, context: &CoordinatorContext<'_>) -> bool {
        self.exclusive && !self.followed && context.follows
    }

    /// Whether the command may read any key of its table. While it has its latches, no other command writes
    /// there.
    pub fn reads_table(&self) -> bool {
        self.fetch == Fetch::Reader && matches!(self.participants[0].names, LatchTarget::Table(_))
    }

    /// Whether what it fetches, and so its reply, can be long.
    pub fn reads_values(&self) -> bool {
        matches!(self.fetch, Fetch::Values | Fetch::Reader)
    }

    /// Short jobs must not wait for it. One that reads a table does not count, since all writes wait until it runs.
    pub fn is_long(&self) -> bool {
        self.long && !self.reads_table()
    }

    /// Sends the first steps: all shards are tried at once.
    pub fn start(&self, mut send: impl FnMut(ShardId, Step)) {
        for participant in &self.participants {
            send(participant.shard, self.acquire(participant, false));
        }
    }

    /// Handles the answer to a step. The next steps go to `send`.
    pub fn on_step_done(
        &mut self,
        done: StepDone,
        context: &CoordinatorContext<'_>,
        send: &mut dyn FnMut(ShardId, Step),
    ) -> Next {
        let failed = matches!(done, StepDone::Failed { .. });
        let refused = match &done {
            StepDone::Busy { shard, .. } => {
                self.participants.iter().position(|participant| participant.shard == *shard)
            }
            _ => None,
        };
        self.record(done);
        match &mut self.phase {
            Phase::Trying { outstanding, busy } => {
                *outstanding -= 1;
                *busy = busy.or(refused);
                let (outstanding, busy) = (*outstanding, *busy);
                if outstanding > 0 {
                    return Next::Wait;
                }
                if self.reply.is_some() {
                    return self.end(send);
                }
                match busy {
                    Some(at) => self.queue_at(at, send),
                    None => self.compute(context, send),
                }
            }
            Phase::Queueing => {
                if self.reply.is_some() {
                    return self.end(send);
                }
                self.phase = Phase::Trying { outstanding: self.participants.len() - 1, busy: None };
                if self.participants.len() == 1 {
                    return self.compute(context, send);
                }
                for participant in self.participants.iter().filter(|participant| !participant.held) {
                    send(participant.shard, self.acquire(participant, false));
                }
                Next::Wait
            }
            Phase::Ordered { held } => {
                *held += 1;
                let held = *held;
                if self.reply.is_some() {
                    return self.end(send);
                }
                match self.participants.get(held) {
                    Some(participant) => {
                        send(participant.shard, self.acquire(participant, true));
                        Next::Wait
                    }
                    None => self.compute(context, send),
                }
            }
            Phase::Computing => unreachable!("no step is under way while the pool computes"),
            Phase::Committing { outstanding } => {
                *outstanding -= 1;
                // If the coordinator shard refuses the commit, it has sent no participant record to the other
                // shards.
                if *outstanding == 0 || failed { self.end(send) } else { Next::Wait }
            }
        }
    }

    /// Releases everything and waits for the busy shard alone; after several such tries, for one shard after the
    /// other.
    fn queue_at(&mut self, busy: usize, send: &mut dyn FnMut(ShardId, Step)) -> Next {
        const TRIES: usize = 8;
        self.release(send);
        self.fetched.clear();
        self.refusals += 1;
        let (phase, at) = match self.refusals <= TRIES {
            true => (Phase::Queueing, busy),
            false => (Phase::Ordered { held: 0 }, 0),
        };
        self.phase = phase;
        send(self.participants[at].shard, self.acquire(&self.participants[at], true));
        Next::Wait
    }

    /// Notes what a shard has granted, or why it failed.
    fn record(&mut self, done: StepDone) {
        match done {
            StepDone::Acquired { shard, fetched, after, .. } => {
                let participant = self.participant(shard);
                (participant.held, participant.after) = (true, after);
                self.fetched.push(fetched);
            }
            StepDone::Failed { shard, reply, .. } => {
                // After a failed fetch or commit the shard still holds its latches. The computed reply is
                // void.
                self.participant(shard).held = true;
                self.reply = Some(reply);
            }
            StepDone::Lost { .. } => self.reply = Some(ClientError::DISK_FAILED.into()),
            StepDone::Busy { .. } | StepDone::Committed { .. } => {}
        }
    }

    fn participant(&mut self, shard: ShardId) -> &mut Participant {
        let at = self.participants.binary_search_by_key(&shard, |participant| participant.shard);
        &mut self.participants[at.expect("only asked shards answer")]
    }

    fn acquire(&self, participant: &Participant, wait: bool) -> Step {
        invariant!(
            !wait || self.participants.iter().all(|of| !of.held || of.shard < participant.shard),
            "a transaction waits for latches only in ascending order of shards: {:?}",
            self.phase
        );
        Step::Acquire {
            gather: self.id,
            shard: participant.shard,
            names: participant.names.clone(),
            exclusive: self.exclusive,
            fetch: self.fetch,
            wait,
            yields: !matches!(self.phase, Phase::Ordered { .. }),
        }
    }

    fn release(&mut self, send: &mut dyn FnMut(ShardId, Step)) {
        for participant in self.participants.iter_mut().filter(|participant| participant.held) {
            participant.held = false;
            send(participant.shard, Step::Release { gather: self.id, shard: participant.shard });
        }
    }

    fn start_again(&mut self, send: &mut dyn FnMut(ShardId, Step)) -> Next {
        self.release(send);
        self.phase = Phase::Trying { outstanding: self.participants.len(), busy: None };
        self.start(send);
        Next::Wait
    }

    fn refuse(&mut self, send: &mut dyn FnMut(ShardId, Step)) -> Next {
        self.reply = Some(ClientError::READONLY.into());
        self.end(send)
    }

    fn end(&mut self, send: &mut dyn FnMut(ShardId, Step)) -> Next {
        self.release(send);
        Next::Done(self.reply.take().expect("a command ends with its reply"))
    }

    /// The command reads nothing any more that a later write could change: it needs latches only for what it writes.
    pub fn has_read(&mut self, send: &mut dyn FnMut(ShardId, Step)) {
        if self.exclusive && !self.reads_table() {
            return;
        }
        for participant in self.participants.iter_mut().filter(|participant| participant.held) {
            let (gather, shard) = (self.id, participant.shard);
            let written = self.written.remove(&shard);
            participant.held = written.is_some();
            send(
                shard,
                match written {
                    Some(keys) => Step::Narrow { gather, shard, keys },
                    None => Step::Release { gather, shard },
                },
            );
        }
    }

    /// Handles the result of a command that ran on the pool. `Err`: it has turned out to take long, and
    /// starts again as a long command, since other commands may have its latches by now.
    pub fn computed(
        &mut self,
        computed: Result<Computed, OwnedCall>,
        context: &CoordinatorContext<'_>,
        send: &mut dyn FnMut(ShardId, Step),
    ) -> Next {
        if self.comes_too_late(context) {
            return self.refuse(send);
        }
        let computed = match computed {
            Ok(Computed { reply: Reply::Again(Again::Keys(keys)), .. }) => {
                return self.latch_more(keys, context, send);
            }
            Ok(computed) => computed,
            Err(call) => {
                (self.plan, self.long) = (Plan::Command(call), true);
                return self.start_again(send);
            }
        };
        (self.reply, self.look_ups) = (Some(computed.reply), computed.look_ups);
        // A shard takes large commits one at a time, in several turns each.
        let small = computed.works.iter().map(|(shard, work)| Some((*shard, work.decode_if_small()?)));
        match small.collect::<Option<Vec<_>>>() {
            Some(works) => self.commit(works, small_commit, send),
            None => self.commit(computed.works, large_commit, send),
        }
    }

    /// Sends the works, which ascend by shard, to the first of their shards. Without any, the transaction ends.
    fn commit<W>(
        &mut self,
        works: impl IntoIterator<Item = (ShardId, W)>,
        step: fn(MultiShardId, ShardId, W, Vec<ParticipantWork<W>>) -> Step,
        send: &mut dyn FnMut(ShardId, Step),
    ) -> Next {
        let mut works = works.into_iter();
        let Some((coordinator, work)) = works.next() else { return self.end(send) };
        let part = |(shard, work)| ParticipantWork { shard, work, after: self.participant(shard).after };
        let parts: Vec<_> = works.map(part).collect();
        self.phase = Phase::Committing { outstanding: 1 + parts.len() };
        send(coordinator, step(self.id, coordinator, work, parts));
        Next::Wait
    }

    /// Runs the command once over the keys of all shards, after everything has been latched and fetched.
    fn compute(&mut self, context: &CoordinatorContext<'_>, send: &mut dyn FnMut(ShardId, Step)) -> Next {
        if self.comes_too_late(context) {
            return self.refuse(send);
        }
        invariant!(
            self.participants.iter().all(|of| of.held),
            "a command runs with the latches of all shards"
        );
        let fetched = std::mem::take(&mut self.fetched);
        if let Some((before, now)) = self.roles.as_mut().zip(context.map.assigned())
            && !Arc::ptr_eq(&std::mem::replace(before, now.clone()), now)
        {
            return self.start_again(send);
        }
        let (reply, works) = match std::mem::replace(&mut self.plan, Plan::Gone) {
            Plan::Tables(change) => {
                let mut works = self.table_works(change, context);
                let mut decisions: Vec<_> =
                    fetched.into_iter().flat_map(|fetched| fetched.decisions).collect();
                decisions.retain(|decision| context.map.role(decision.table, decision.slot).is_primary());
                for (shard, decisions) in split(decisions, context.map) {
                    let operations = decisions.into_iter().map(Operation::Effect);
                    works.entry(shard).and_modify(|work| work.operations.extend(operations));
                }
                (self.table_reply(change, context.map), works)
            }
            Plan::Command(call) if leaves_core(self.fetch, &fetched) => {
                self.phase = Phase::Computing;
                if self.exclusive && self.reads_table() {
                    // The first key of SORT is read, and the result goes to the second.
                    let keys = call.command.spec.keys.of(&call.call().args).unwrap_or_default();
                    let read = usize::from(call.command.spec.has(flag::MAY_STORE));
                    self.written = BTreeMap::from_iter(by_shard(&call, keys.iter().skip(read), context));
                }
                let may_be_short = !self.long && !self.reads_table();
                let steps_max = if may_be_short {
                    Knob::StepsPerTurn.lower(limits::STEPS_PER_TURN_MAX)
                } else {
                    u32::MAX
                };
                let scope = Scope { steps_max, ..context.scope_of(&call) };
                let (map, protocol) = (context.map.clone(), self.protocol);
                return Next::Compute(Box::new(Compute { call, fetched, scope, map, protocol }));
            }
            Plan::Command(call) => {
                let scope = context.scope_of(&call);
                let ran = run(&call, &mut FetchedSource::new(fetched), scope);
                let Ran { reply, effects, look_ups, .. } = ran.expect("it may take any number of steps");
                self.look_ups = look_ups;
                let origin = call.command.origin();
                let work = |effects: Vec<_>| ShardWork {
                    origin,
                    operations: effects.into_iter().map(Operation::Effect).collect(),
                };
                let works = split(effects, context.map);
                (reply, works.into_iter().map(|(shard, effects)| (shard, work(effects))).collect())
            }
            Plan::Gone => unreachable!("a command is computed once"),
        };
        self.reply = Some(reply);
        self.commit(works, small_commit, send)
    }

    fn table_reply(&self, change: WholeTables, map: &SlotMap) -> Reply {
        match change {
            WholeTables::Flush { table } if self.names_slots => own_slots(map, table),
            _ => Reply::Ok,
        }
    }

    fn table_works(
        &self,
        change: WholeTables,
        context: &CoordinatorContext<'_>,
    ) -> BTreeMap<ShardId, ShardWork> {
        let work = |shard| {
            let wide = changes_of(change, context.map, context.tables, shard);
            let operations = wide.into_iter().map(Operation::SlotWide).collect();
            ShardWork { origin: Origin::SERVER, operations }
        };
        let works = self.participants.iter().map(|participant| (participant.shard, work(participant.shard)));
        works.filter(|(_, work)| !work.operations.is_empty()).collect()
    }
}

fn small_commit(
    id: MultiShardId,
    shard: ShardId,
    work: ShardWork,
    parts: Vec<ParticipantWork<ShardWork>>,
) -> Step {
    Step::Commit { gather: id, shard, work, parts }
}

fn large_commit(
    id: MultiShardId,
    shard: ShardId,
    work: Encoded,
    parts: Vec<ParticipantWork<Encoded>>,
) -> Step {
    Step::CommitLarge { gather: id, shard, work, parts }
}

/// The slots for which this node answers, in one table or, with `None`, in all. The node that merges the
/// replies of a cluster has to know that the primary of each slot has run the command.
pub fn own_slots(map: &SlotMap, table: Option<TableId>) -> Reply {
    let Some(assigned) = map.assigned() else { return Reply::Ok };
    let mut own = assigned.own();
    own.retain(|of, _| table.is_none_or(|table| *of == table));
    Reply::Ready(format!("+OK {}\r\n", set::shown_all(&own)).into())
}

/// The names of a command's keys, by shard, ascending.
fn by_shard<'k>(
    call: &OwnedCall,
    keys: impl Iterator<Item = &'k KeyArg>,
    context: &CoordinatorContext<'_>,
) -> Vec<(ShardId, Vec<(TableId, Bytes)>)> {
    let (args, hash) = (call.call().args, context.scope_in(call.table).hash);
    let mut keys: Vec<_> =
        keys.map(|key| (route::shard_of(context.map, hash, args.get(key.arg)), key)).collect();
    keys.sort_by_key(|(shard, _)| *shard);
    let name = |(_, key): &(_, &KeyArg)| (key.table.unwrap_or(call.table), value::copied(args.get(key.arg)));
    let mut by_shard = Vec::with_capacity(keys.len());
    by_shard.extend(
        keys.chunk_by(|one, next| one.0 == next.0).map(|of| (of[0].0, of.iter().map(name).collect())),
    );
    by_shard
}

/// The latches on every shard: on the whole shard for a program, on their table for other commands.
pub(super) fn table_latches(map: &SlotMap, call: &OwnedCall) -> Vec<(ShardId, LatchTarget)> {
    let names = match call.command.spec.group {
        Group::Scripting | Group::Transactions => LatchTarget::Shard,
        _ => LatchTarget::Table(call.table),
    };
    map.shards().map(|shard| (shard, names.clone())).collect()
}

/// Whether the computation would take too long for a turn. Counts the length of long strings, not the fetched
/// bytes: of a string with holes few pieces are stored, but all of it is processed.
fn leaves_core(fetch: Fetch, fetched: &[Fetched]) -> bool {
    let bytes = |(.., row): &(TableId, Bytes, Option<Row>)| match row {
        Some(Row { body: Body::Pieces { len, .. }, .. }) => *len,
        _ => 0,
    };
    let bytes: u64 = fetched.iter().flat_map(|fetched| &fetched.rows).map(bytes).sum();
    fetch == Fetch::Reader
        || (fetch == Fetch::Values && bytes > Knob::FetchedBytes.lower(limits::FETCHED_PER_TURN_MAX_BYTES))
}

#[cfg(test)]
mod tests;
