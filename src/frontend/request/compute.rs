//! Runs the handler of a multi-shard transaction once over the data of all its shards, and splits the effects
//! by shard.
//!
//! A short command runs on the core, over the rows that the shards have sent. One that may need more becomes a
//! `Compute`, which runs on the pool unless it `fits_turn`.

use super::non_atomic::{NOT_ATOMIC, NonAtomicWrites, slots_of};
use super::sent_rows::SentRows;
use bytes::Bytes;
use haypile_base::error::{Again, ClientError, Stop};
use haypile_base::metrics::LookUps;
use haypile_base::resp::encode::{self, Protocol};
use haypile_base::resp::reply::Reply;
use haypile_base::slot::copies::SlotCopies;
use haypile_base::slot::{ShardId, Slot, SlotHash, TableId, set};
use haypile_commands::command::Group;
use haypile_commands::command::flag;
use haypile_commands::program;
use haypile_engine::routing::access::OTHER_SLOT_COUNT;
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::messages::{Computed, Fetched, OwnedCall};
use haypile_engine::shard::encoded::{Encoded, Work};
use haypile_engine::shard::patches::with_patches;
use haypile_engine::shard::snapshot::{ShardSnapshot, SnapshotSource};
use haypile_storage::store::View;
use haypile_storage::store::effects::{self, Operation, Origin, SlotRange, SlotWide, has_patches};
use haypile_storage::store::row::{Row, Version};
use haypile_storage::store::tx::{
    Effect, KeyNames, KeyRef, LastChange, OwnChanges, Scope, Source, Subs, Unprepared, Visit, VisitRow,
    WholeTables,
};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A command whose keys are latched and whose data has been fetched or can be read from snapshots.
pub struct Compute {
    pub call: OwnedCall,
    pub fetched: Vec<Fetched>,
    pub scope: Scope,
    pub map: SlotMap,
    pub protocol: Protocol,
}

/// In a cluster whose slots have different replicas: which they are, and what becomes of a write to such slots.
pub(crate) struct Copies {
    pub copies: Arc<SlotCopies>,
    pub requires_atomic: bool,
    pub non_atomic: Arc<NonAtomicWrites>,
}

impl Copies {
    /// The reply of a command whose effects must not be applied.
    fn refusal(&self, call: &OwnedCall, undeclared: &KeyNames, map: &SlotMap, ran: &Ran) -> Option<Reply> {
        let (spec, args) = (&call.command.spec, call.call().args);
        let whole = ran.tables.iter().flat_map(|change| match *change {
            WholeTables::Flush { table } => vec![table],
            WholeTables::Swap { a, b } => vec![Some(a), Some(b)],
        });
        let whole =
            whole.flat_map(|table| slots_of(map, table)).filter(|(table, slot)| map.may_write(*table, *slot));
        let written = ran.effects.iter().map(|effect| (effect.table, effect.slot)).chain(whole);
        if !undeclared.is_empty() {
            return self.copies.differ(written).then_some(Reply::Again(Again::Undeclared));
        }
        if !spec.keys.go_beyond(&args) || !self.copies.differ(written) {
            return None;
        }
        if ran.tables.is_empty()
            && program::may_run_again(&args, call.command)
            && program::may_distribute(&args)
        {
            return Some(Reply::Again(Again::Undeclared));
        }
        if self.requires_atomic {
            return Some(Reply::Error(NOT_ATOMIC));
        }
        self.non_atomic.note(spec.name);
        None
    }
}

impl Compute {
    /// Whether its steps are limited and it reads no files, so that the core can run it.
    pub(crate) fn fits_turn(&self) -> bool {
        self.scope.steps_max < u32::MAX
            && self.fetched.iter().all(|of| of.lent.is_some() && !of.rows.is_empty())
    }

    /// `Err`: the command takes more steps than its scope allows.
    pub fn run(self) -> Result<Computed, OwnedCall> {
        self.run_in_cluster(None, &KeyNames::new(), None, false)
    }

    /// As `run`. A script that turns out to write slots with different replicas has no effect, and runs again as a
    /// distributed transaction. `undeclared`: the keys that are latched beside those that the command names.
    /// `is_full`: some disk is full. Only then is a script that just removes worth the slower commit that tells so.
    pub(crate) fn run_in_cluster(
        self,
        copies: Option<&Copies>,
        undeclared: &KeyNames,
        unprepared: Option<Arc<Unprepared>>,
        is_full: bool,
    ) -> Result<Computed, OwnedCall> {
        let fits_turn = self.fits_turn();
        let Compute { call, mut fetched, scope, map, protocol } = self;
        let snapshots: Vec<ShardSnapshot> =
            fetched.iter_mut().filter_map(|fetched| fetched.lent.take()).map(|boxed| *boxed).collect();
        let mut changes = OwnChanges::default();
        (changes.encoded, changes.unprepared) = (Some(Box::default()), unprepared);
        let mut patched = None;
        let mut run_over = |source: &mut dyn Source| {
            let ran = run_into(&call, source, scope, &mut changes)?;
            // After a change of whole tables, the source no longer has the bases.
            patched = ran.tables.is_empty().then(|| with_patches(&ran.effects, source)).flatten();
            Some(ran)
        };
        let ran = if snapshots.is_empty() {
            run(&call, &mut FetchedSource::new(fetched), scope)
        } else if fits_turn {
            let sources = fetched.iter().zip(&snapshots).map(|(sent, snapshot)| {
                (snapshot.shard, SentRows { rows: &sent.rows, slots: &snapshot.places })
            });
            run_over(&mut ShardsSource::new(&map, scope.hash, sources, undeclared))
        } else {
            over_snapshots(&snapshots, &[], &mut |views| {
                let sources = views.iter().zip(&snapshots).map(|(view, snapshot)| {
                    (snapshot.shard, SnapshotSource { view, places: &snapshot.places })
                });
                let ran = run_over(&mut ShardsSource::new(&map, scope.hash, sources, undeclared))?;
                Some(keeping_decisions(ran, &map, views.iter().copied().zip(&snapshots)))
            })
        };
        let Some(ran) = ran else { return Err(call) };
        if let Some(reply) = copies.and_then(|copies| copies.refusal(&call, undeclared, &map, &ran)) {
            return Ok(Computed { reply, works: Vec::new(), look_ups: LookUps::default() });
        }
        let Ran { reply, tables, effects, look_ups } = ran;
        let mut works: Works = BTreeMap::new();
        for (change, shard) in
            tables.iter().flat_map(|change| map.shards().map(move |shard| (*change, shard)))
        {
            let wide = changes_of(change, &map, scope.tables, shard);
            works.entry(shard).or_default().0.extend(wide);
        }
        for (shard, effects) in split(effects, &map) {
            works.entry(shard).or_default().1 = effects;
        }
        works.retain(|_, (tables, effects)| !tables.is_empty() || !effects.is_empty());
        let origin = changes.unprepared.and_then(|of| of.origin()).unwrap_or(call.command.origin());
        let mut works = encode_works(origin, works);
        patched.into_iter().for_each(|operations| add_patched(&mut works, origin, operations, &map));
        // A command that has failed has no work, whatever it has encoded.
        if let Some(elements) = changes.encoded.filter(|elements| elements.count > 0)
            && let Some((shard, work)) = works.pop()
        {
            assert!(works.is_empty(), "only commands on one key encode elements");
            works.push((shard, work.after(*elements)));
        }
        let adds = call.command.spec.has(flag::DENYOOM) && !(is_full && changes.only_removes);
        works.iter_mut().for_each(|(_, work)| work.adds &= adds);
        let is_block = call.command.spec.group == Group::Transactions;
        let reply = match reply {
            Reply::Noted(mut noted) => {
                noted.0 = packed(noted.0, is_block, protocol);
                Reply::Noted(noted)
            }
            reply => packed(reply, is_block, protocol),
        };
        Ok(Computed { reply, works, look_ups })
    }
}

/// In a cluster: makes a program that empties tables store their decisions again.
fn keeping_decisions<'s, 'd: 's>(
    mut ran: Ran,
    map: &SlotMap,
    shards: impl Iterator<Item = (&'s View<'d>, &'s ShardSnapshot)>,
) -> Ran {
    for (view, snapshot) in
        shards.filter(|_| map.own().is_some() && !ran.tables.is_empty()).collect::<Vec<_>>()
    {
        let is_emptied = |table, slot| {
            let empties = |change: &WholeTables| matches!(change, WholeTables::Flush { table: of } if of.is_none_or(|of| of == table));
            ran.tables.iter().any(empties)
                && map.role(table, slot).is_primary()
                && map.shard_of(slot) == snapshot.shard
        };
        match snapshot.places.decisions(view, is_emptied) {
            Ok(decisions) => ran.effects.extend(decisions),
            Err(error) => {
                let reply = ClientError::reading_failed_in(snapshot.shard, &error).into();
                return Ran { reply, tables: Vec::new(), effects: Vec::new(), ..ran };
            }
        }
    }
    ran
}

/// Takes a snapshot of every shard (recursively, since each lives in a closure), and runs `job` on all of
/// them.
fn over_snapshots<R>(
    snapshots: &[ShardSnapshot],
    views: &[&View<'_>],
    job: &mut dyn FnMut(&[&View<'_>]) -> R,
) -> R {
    let Some((first, rest)) = snapshots.split_first() else { return job(views) };
    first.reader.with_snapshot(|view| {
        let mut views = views.to_vec();
        views.push(view);
        over_snapshots(rest, &views, job)
    })
}

/// By shard: what a command does to whole tables there, and to keys.
type Works = BTreeMap<ShardId, (Vec<SlotWide>, Vec<Effect>)>;

/// Encodes the work for the logs. The first shard's body is the commit record, which has the work of all
/// shards.
pub(crate) fn encode_works(origin: Origin, works: Works) -> Vec<(ShardId, Encoded)> {
    let works: Vec<_> =
        works.iter().map(|(shard, (tables, effects))| (*shard, Work { tables, effects })).collect();
    let Some(((coordinator, own), participants)) = works.split_first() else { return Vec::new() };
    let others: Vec<_> =
        participants.iter().map(|(_, Work { tables, effects })| Work { tables, effects }).collect();
    let participants = participants.iter().map(|(shard, work)| (*shard, Encoded::new(origin, work, &[])));
    std::iter::once((*coordinator, Encoded::new(origin, own, &others))).chain(participants).collect()
}

/// Gives the works their bodies with patches. `operations` are those of all shards.
fn add_patched(
    works: &mut [(ShardId, Encoded)],
    origin: Origin,
    mut operations: Vec<Operation>,
    map: &SlotMap,
) {
    operations.sort_by_key(|operation| match operation {
        Operation::Effect(effect) | Operation::Patch(effect) => map.shard_of(effect.slot),
        Operation::SlotWide(_) => unreachable!("a change of whole tables has no patches"),
    });
    let mut rest = &operations[..];
    for (at, (_, work)) in works.iter_mut().enumerate() {
        let own = rest.split_off(..work.own).expect("they stand for the same effects");
        let body = effects::encode(origin, if at == 0 { &operations } else { own });
        work.patched = has_patches(&body).then(|| body.into());
    }
}

/// Encodes the arrays of a reply. The replies of a block stay separate, since its EXEC may need them one by
/// one.
fn packed(reply: Reply, is_block: bool, protocol: Protocol) -> Reply {
    match reply {
        Reply::Array(replies) if is_block => {
            Reply::Array(replies.into_iter().map(|reply| ready(reply, protocol)).collect())
        }
        reply => ready(reply, protocol),
    }
}

/// Encodes an array here, because that takes long. A single long value is sent as it is.
fn ready(reply: Reply, protocol: Protocol) -> Reply {
    if !matches!(reply, Reply::Array(_)) {
        return reply;
    }
    let mut bytes = Vec::new();
    encode::encode(&reply, protocol, &mut bytes);
    Reply::Ready(bytes.into())
}

/// What a change of whole tables does to one shard. `tables`: how many there are in classic mode.
pub(super) fn changes_of(change: WholeTables, map: &SlotMap, tables: u32, shard: ShardId) -> Vec<SlotWide> {
    // In sharding mode this node may empty only the slots of which it is the primary.
    let flush = |table| {
        let mut own = map.placement().slots_of(shard);
        own.retain(|slot| map.role(table, *slot).is_primary());
        let range = |(first, last)| SlotRange { first, last };
        let slots: Vec<_> = set::ranges(&own).into_iter().map(range).collect();
        (!slots.is_empty()).then_some(SlotWide::Flush { table, slots })
    };
    match change {
        WholeTables::Flush { table: Some(table) } => flush(table).into_iter().collect(),
        WholeTables::Flush { table: None } => match map.assigned() {
            Some(assigned) => assigned.tables().filter_map(flush).collect(),
            None => (0..tables).map(TableId).filter_map(flush).collect(),
        },
        WholeTables::Swap { a, b } => vec![SlotWide::SwapTables { a, b, slots: Vec::new() }],
    }
}

/// What a command has answered and done.
pub(super) struct Ran {
    pub reply: Reply,
    /// What it has done to whole tables; that comes first.
    pub tables: Vec<WholeTables>,
    pub effects: Vec<Effect>,
    pub look_ups: LookUps,
}

/// Runs a command on latched data. None: it takes more steps than `scope` allows.
pub(super) fn run(call: &OwnedCall, source: &mut dyn Source, scope: Scope) -> Option<Ran> {
    run_into(call, source, scope, &mut OwnChanges::default())
}

fn run_into(
    call: &OwnedCall,
    source: &mut dyn Source,
    scope: Scope,
    changes: &mut OwnChanges,
) -> Option<Ran> {
    let done = call.command.execute_into(None, changes, source, scope, &call.call().args);
    let reply = match done.reply {
        Ok(reply) => reply,
        Err(Stop::Long) => return None,
        Err(stop) => {
            tracing::error!(command = call.command.spec.name, ?stop, "a command on several shards failed");
            Reply::Error(ClientError::new(format!("ERR internal error: {stop:?}")))
        }
    };
    let tables = done.tables.map_or_else(Vec::new, |tables| *tables);
    Some(Ran { reply, tables, effects: done.effects, look_ups: done.look_ups })
}

/// Splits effects by shard, keeping their order.
pub(crate) fn split(effects: Vec<Effect>, map: &SlotMap) -> BTreeMap<ShardId, Vec<Effect>> {
    let mut works: BTreeMap<ShardId, Vec<Effect>> = BTreeMap::new();
    for effect in effects {
        works.entry(map.shard_of(effect.slot)).or_default().push(effect);
    }
    works
}

/// The row under one name in each table.
type RowsOfName = SmallVec<[(TableId, Option<Row>); 1]>;

/// The rows and elements that the shards have sent. Only keys that were latched are in it.
#[derive(Default)]
pub(super) struct FetchedSource {
    rows: FxHashMap<Bytes, RowsOfName>,
    elements: FxHashMap<(TableId, Bytes, Version, Bytes), Bytes>,
    next_index: FxHashMap<(TableId, Slot), u64>,
}

impl FetchedSource {
    pub fn new(fetched: Vec<Fetched>) -> FetchedSource {
        let (mut source, keys) = (FetchedSource::default(), fetched.iter().map(|part| part.rows.len()).sum());
        source.rows.reserve(keys);
        source.next_index.reserve(keys);
        fetched.into_iter().for_each(|part| source.take(part));
        source
    }

    fn take(&mut self, fetched: Fetched) {
        for (table, name, row) in fetched.rows {
            self.rows.entry(name).or_default().push((table, row));
        }
        let elements = fetched.elements.into_iter();
        self.elements
            .extend(elements.map(|(table, name, version, sub, value)| ((table, name, version, sub), value)));
        self.next_index
            .extend(fetched.next_index.into_iter().map(|(table, slot, next)| ((table, slot), next)));
    }
}

impl Source for FetchedSource {
    fn row(&mut self, key: KeyRef<'_>) -> Result<Option<Row>, Stop> {
        match self.rows.get(key.name).and_then(|rows| rows.iter().find(|(table, _)| *table == key.table)) {
            Some((_, row)) => Ok(row.clone()),
            None => Err(Stop::Fault("a key that the command's spec does not name".into())),
        }
    }

    fn element(&mut self, key: KeyRef<'_>, version: Version, sub: &[u8]) -> Result<Option<Bytes>, Stop> {
        let name = Bytes::copy_from_slice(key.name);
        Ok(self.elements.get(&(key.table, name, version, Bytes::copy_from_slice(sub))).cloned())
    }

    fn scan(&mut self, _: KeyRef<'_>, _: Version, _: &Subs, _: &mut Visit<'_>) -> Result<(), Stop> {
        Err(Stop::Fault("scanning elements needs a snapshot, and none was fetched".into()))
    }

    fn next_index(&mut self, table: TableId, slot: Slot) -> u64 {
        self.next_index.get(&(table, slot)).copied().unwrap_or(1)
    }

    fn last_change(&mut self, _key: KeyRef<'_>) -> Option<LastChange> {
        unreachable!("a block reads from snapshots")
    }
}

/// The sources of several shards, by shard; `None` for a shard without keys of the command.
struct ShardsSource<'s, S> {
    map: &'s SlotMap,
    /// The command uses it for all tables.
    hash: SlotHash,
    by_shard: Vec<Option<S>>,
    undeclared: &'s KeyNames,
}

impl<'s, S> ShardsSource<'s, S> {
    fn new(
        map: &'s SlotMap,
        hash: SlotHash,
        sources: impl Iterator<Item = (ShardId, S)>,
        undeclared: &'s KeyNames,
    ) -> Self {
        let mut by_shard: Vec<_> = map.shards().map(|_| None).collect();
        sources.for_each(|(shard, source)| by_shard[usize::from(shard.0)] = Some(source));
        ShardsSource { map, hash, by_shard, undeclared }
    }

    /// Whether the command's hash is that of this table.
    fn fits(&self, table: TableId) -> bool {
        self.map.hash_of(table, self.hash) == self.hash
    }

    fn of(&mut self, slot: Slot) -> Result<&mut S, Stop> {
        let shard = self.map.shard_of(slot);
        let source = self.by_shard[usize::from(shard.0)].as_mut();
        source.ok_or_else(|| Stop::Fault("a key that the command's spec does not name".into()))
    }
}

impl<S: Source> Source for ShardsSource<'_, S> {
    fn row(&mut self, key: KeyRef<'_>) -> Result<Option<Row>, Stop> {
        self.of(key.slot)?.row(key)
    }

    fn element(&mut self, key: KeyRef<'_>, version: Version, sub: &[u8]) -> Result<Option<Bytes>, Stop> {
        self.of(key.slot)?.element(key, version, sub)
    }

    fn scan(
        &mut self,
        key: KeyRef<'_>,
        version: Version,
        subs: &Subs,
        visit: &mut Visit<'_>,
    ) -> Result<(), Stop> {
        self.of(key.slot)?.scan(key, version, subs, visit)
    }

    fn next_index(&mut self, table: TableId, slot: Slot) -> u64 {
        self.of(slot).map_or(1, |source| source.next_index(table, slot))
    }

    fn latched_keys(&self) -> Option<&KeyNames> {
        Some(self.undeclared)
    }

    fn serves(&mut self, key: Option<KeyRef<'_>>) -> bool {
        let Some(assigned) = self.map.assigned() else { return true };
        match key {
            Some(key) => self.fits(key.table) && assigned.role(key.table, key.slot).is_primary(),
            None => assigned.iter().all(|(.., role)| role.is_primary()),
        }
    }

    fn last_change(&mut self, key: KeyRef<'_>) -> Option<LastChange> {
        self.of(key.slot).ok()?.last_change(key)
    }

    fn rows(
        &mut self,
        table: TableId,
        slot: Slot,
        seed: Option<u64>,
        visit: &mut VisitRow<'_>,
    ) -> Result<(), Stop> {
        if !self.fits(table) {
            return Err(OTHER_SLOT_COUNT.into());
        }
        self.of(slot)?.rows(table, slot, seed, visit)
    }

    fn rows_with_prefix(
        &mut self,
        table: TableId,
        slot: Slot,
        prefix: &[u8],
        visit: &mut VisitRow<'_>,
    ) -> Result<(), Stop> {
        if !self.fits(table) {
            return Err(OTHER_SLOT_COUNT.into());
        }
        self.of(slot)?.rows_with_prefix(table, slot, prefix, visit)
    }

    fn about_keys(&mut self, table: TableId) -> u64 {
        self.by_shard.iter_mut().flatten().map(|shard| shard.about_keys(table)).sum()
    }
}
