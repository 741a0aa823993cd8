//! The stages of a large command that run on the pool: locating its keys, and running it on the data of
//! several shards. On a core, each of the two would take many turns.

use super::multi_shard::{FetchedSource, Ran, changes_of, run, split, table_latches};
use super::route;
use bytes::Bytes;
use haypile_base::error::{ClientError, Stop};
use haypile_base::limits;
use haypile_base::resp::encode::{self, Protocol};
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{ShardId, Slot, SlotHash, TableId};
use haypile_commands::command::{Group, KeyArg};
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::messages::{Computed, Fetched, LargeCommandPlan, OwnedCall};
use haypile_engine::shard::encoded::{Encoded, Work};
use haypile_engine::shard::keyset::KeySet;
use haypile_engine::shard::latch::LatchTarget;
use haypile_engine::shard::snapshot::{ShardSnapshot, SnapshotSource};
use haypile_storage::store::View;
use haypile_storage::store::effects::SlotWide;
use haypile_storage::store::row::{Row, Version};
use haypile_storage::store::tx::{Effect, KeyRef, LastChange, Scope, Source, Subs, Visit, VisitRow};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Whether a command with so many arguments or bytes is a large command, which runs on the pool instead of a
/// core.
pub fn is_large_command(args: usize, bytes: usize) -> bool {
    args > limits::ARGS_PER_TURN_MAX || bytes > limits::COMMAND_PER_TURN_MAX_BYTES
}

/// Up to this many keys are latched by single names, more as a set, if they are all in one table.
const KEYS_ONE_BY_ONE_MAX: usize = 64;

/// Locates the command's keys.
pub fn plan(call: OwnedCall, map: &SlotMap, hash: SlotHash) -> Result<LargeCommandPlan, ClientError> {
    let args = call.call().args;
    call.command.spec.names_fit(&args)?;
    if call.command.spec.keys.go_beyond(&args) {
        let shares = table_latches(map, &call);
        return Ok(LargeCommandPlan { call, shares });
    }
    let keys = call.command.spec.keys.of(&args)?;
    let mut by_shard: BTreeMap<ShardId, Vec<KeyArg>> = BTreeMap::new();
    for key in keys {
        by_shard.entry(route::shard_of(map, hash, args.get(key.arg))).or_default().push(key);
    }
    if by_shard.is_empty() {
        let needs_none = matches!(call.command.spec.group, Group::Scripting | Group::Transactions);
        needs_none.then(|| by_shard.insert(ShardId(0), Vec::new())).ok_or(ClientError::SYNTAX)?;
    }
    let shares = by_shard.into_iter().map(|(shard, keys)| (shard, names(&call, &keys))).collect();
    Ok(LargeCommandPlan { call, shares })
}

fn names(call: &OwnedCall, keys: &[KeyArg]) -> LatchTarget {
    if keys.len() <= KEYS_ONE_BY_ONE_MAX || keys.iter().any(|key| key.table.is_some()) {
        let args = call.call().args;
        let name =
            |key: &KeyArg| (key.table.unwrap_or(call.table), Bytes::copy_from_slice(args.get(key.arg)));
        return LatchTarget::Keys(keys.iter().map(name).collect());
    }
    let spans = keys.iter().map(|key| call.spans[key.arg]);
    LatchTarget::Set(Arc::new(KeySet::new(call.table, call.bytes.clone(), spans)))
}

/// A command whose keys are latched and whose data has been fetched or can be read from snapshots.
pub struct Compute {
    pub call: OwnedCall,
    pub fetched: Vec<Fetched>,
    pub scope: Scope,
    pub map: SlotMap,
    pub protocol: Protocol,
}

impl Compute {
    /// `Err`: the command takes more steps than its scope allows.
    pub fn run(self) -> Result<Computed, OwnedCall> {
        let Compute { call, mut fetched, scope, map, protocol } = self;
        let lent: Vec<ShardSnapshot> =
            fetched.iter_mut().filter_map(|fetched| fetched.lent.take()).map(|lent| *lent).collect();
        let ran = if lent.is_empty() {
            run(&call, &mut FetchedSource::new(fetched), scope)
        } else {
            over_snapshots(&lent, &[], &mut |views| {
                let sources = views
                    .iter()
                    .zip(&lent)
                    .map(|(view, lent)| (lent, SnapshotSource { view, places: &lent.places }));
                let mut by_shard: Vec<Option<SnapshotSource<'_, '_>>> = map.shards().map(|_| None).collect();
                sources.for_each(|(lent, source)| by_shard[usize::from(lent.shard.0)] = Some(source));
                run(&call, &mut ShardsSource { map: &map, hash: scope.hash, by_shard }, scope)
            })
        };
        let Some(Ran { reply, tables, effects, look_ups }) = ran else { return Err(call) };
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
        let works = encode_works(&call, works);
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

/// Takes a snapshot of every shard (recursively, since each lives in a closure), and runs `job` on all of
/// them.
fn over_snapshots<R>(
    lent: &[ShardSnapshot],
    views: &[&View<'_>],
    job: &mut dyn FnMut(&[&View<'_>]) -> R,
) -> R {
    let Some((first, rest)) = lent.split_first() else { return job(views) };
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
fn encode_works(call: &OwnedCall, works: Works) -> Vec<(ShardId, Encoded)> {
    let origin = call.command.origin();
    let works: Vec<_> =
        works.iter().map(|(shard, (tables, effects))| (*shard, Work { tables, effects })).collect();
    let Some(((home, own), parts)) = works.split_first() else { return Vec::new() };
    let others: Vec<_> = parts.iter().map(|(_, Work { tables, effects })| Work { tables, effects }).collect();
    let parts = parts.iter().map(|(shard, work)| (*shard, Encoded::new(origin, work, &[])));
    std::iter::once((*home, Encoded::new(origin, own, &others))).chain(parts).collect()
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

/// Snapshots of several shards, by shard; `None` for a shard without keys of the command.
struct ShardsSource<'s, 'v, 'd> {
    map: &'s SlotMap,
    /// The command uses it for all tables.
    hash: SlotHash,
    by_shard: Vec<Option<SnapshotSource<'v, 'd>>>,
}

impl<'v, 'd> ShardsSource<'_, 'v, 'd> {
    fn of(&mut self, slot: Slot) -> Result<&mut SnapshotSource<'v, 'd>, Stop> {
        let shard = self.map.shard_of(slot);
        let source = self.by_shard[usize::from(shard.0)].as_mut();
        source.ok_or_else(|| Stop::Fault("a key that the command's row does not name".into()))
    }
}

impl Source for ShardsSource<'_, '_, '_> {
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

    fn serves(&mut self, key: Option<KeyRef<'_>>) -> bool {
        let Some(assigned) = self.map.assigned() else { return true };
        let fits = |table| assigned.hash_of(table, self.hash) == self.hash;
        match key {
            Some(key) => fits(key.table) && assigned.role(key.table, key.slot).is_primary(),
            None => assigned.tables().all(fits) && assigned.iter().all(|(.., role)| role.is_primary()),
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
        self.of(slot)?.rows(table, slot, seed, visit)
    }

    fn about_keys(&mut self, table: TableId) -> u64 {
        self.by_shard.iter_mut().flatten().map(|shard| shard.about_keys(table)).sum()
    }
}
