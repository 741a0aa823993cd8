//! The latches of a session, and the checks that this node may serve it.

use super::shards::{self, Growth, Latching};
use crate::conn::core::Core;
use crate::conn::scope::with_core;
use crate::conn::tasks::unless;
use crate::conn::transactions::messages::{Failure, Found, GARBLED, Key, Mode, TableSlot, too_large};
use crate::conn::transactions::sessions::{Held, Session};
use crate::conn::transactions::state::Distributed;
use haypile_base::error::ClientError;
use haypile_base::limits::distributed::{BYTES_MAX, KEYS_MAX};
use haypile_base::slot::{ShardId, set};
use haypile_base::{invariant, knobs, limits};
use haypile_commands::command::{ONE_KEY, Spec, flag};
use haypile_engine::scheduler::context::Context;
use haypile_engine::scheduler::messages::{Fetch, Fetched, ShardWork};
use haypile_engine::shard::latch::LatchTarget;
use haypile_storage::binlog::Lsn;
use haypile_storage::store::row::Row;
use haypile_storage::store::transaction_records::is_record;
use haypile_storage::store::tx::{Effect, KeyRef, Source};
use rustc_hash::FxHashSet;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

pub(super) const WRITES: Spec = Spec { flags: flag::WRITE, ..ONE_KEY };

pub(super) struct Latches {
    pub session: Rc<Session>,
    keys: FxHashSet<Key>,
    exclusive: bool,
    /// For each latched shard: the end of its log when it was last latched.
    pub ends: BTreeMap<ShardId, Lsn>,
}

/// Whether a session may begin to use these slots, or with `is_whole` all slots of this node.
pub(crate) fn admit(core: &Core, slots: &[TableSlot], is_whole: bool, writes: bool) -> Result<(), Failure> {
    let (map, context) = (&core.node.map, &core.owner.context);
    let lacks_copies = writes && context.published.lacks_quorum(core.consensus_level());
    let is_served = |(table, slot): &TableSlot| {
        map.may_write(*table, *slot)
            && (!lacks_copies || context.is_async(*table) || context.disk.has_full_replicas(*table))
    };
    let is_unsure = core.node.is_lapsed() || core.shared.stopping.load(Ordering::Acquire);
    if is_unsure || is_whole && map.pause().is_some() || !slots.iter().all(is_served) {
        return Err(Failure::Unavailable);
    }
    if writes && lacks_majority(&core.distributed, context, slots, false) {
        return Err(Failure::Unavailable);
    }
    if core.holding.holds(if writes { &WRITES } else { &ONE_KEY }) { Err(Failure::Paused) } else { Ok(()) }
}

/// Whether the shards would confirm copies that one of these slots does not have.
pub(super) fn lacks_majority<'s>(
    distributed: &Distributed,
    context: &Context,
    slots: impl IntoIterator<Item = &'s TableSlot>,
    is_whole: bool,
) -> bool {
    let published = &context.published.without_majority;
    let lacking = distributed.without_majority.get(published, |slots| Arc::new((*slots).clone()));
    !lacking.is_empty()
        && (is_whole || slots.into_iter().any(|(table, slot)| set::holds(&lacking, *table, *slot)))
}

impl Latches {
    pub fn new(session: Rc<Session>) -> Latches {
        Latches { session, keys: FxHashSet::default(), exclusive: false, ends: BTreeMap::new() }
    }

    /// Takes `Request::Latch`.
    pub async fn latch(
        &mut self,
        keys: Vec<Key>,
        is_whole: bool,
        exclusive: bool,
        mode: Mode,
    ) -> Result<Vec<Found>, Failure> {
        let is_invalid = |key: &Key| key.1.len() > limits::KEY_NAME_MAX_BYTES || self.keys.contains(key);
        let is_first = self.ends.is_empty();
        // Waiting for further keys could deadlock.
        if keys.iter().any(is_invalid) || !is_first && (exclusive != self.exclusive || mode != Mode::Try) {
            return Err(GARBLED.into());
        }
        if self.keys.len() + keys.len() > KEYS_MAX {
            return Err(too_large().into());
        }
        // The coordinator may not know yet that the cluster has become a standby. Decisions are still deleted.
        let writes_keys = exclusive && (is_whole || keys.iter().any(|key| !is_record(&key.1)));
        if writes_keys && is_first && with_core(|core| core.owner.context.published.is_standby()) {
            return Err(ClientError::READONLY.into());
        }
        let slots = shards::slots_of(&keys);
        with_core(|core| admit(core, &slots, is_whole, exclusive))?;
        {
            let mut state = self.session.state.borrow_mut();
            state.slots.extend(slots);
            state.is_whole |= is_whole && is_first;
            (state.is_latching, self.exclusive) = (true, exclusive);
        }
        self.set_may_write(exclusive);
        self.keys.extend(keys.iter().cloned());
        let how = Latching {
            exclusive,
            fetch: Fetch::Nothing,
            wait: mode != Mode::Try,
            yields: mode != Mode::Wait,
        };
        if is_whole && is_first {
            for shard in with_core(|core| core.node.map.shards()) {
                self.acquire_or_yield(shard, LatchTarget::Shard, how, mode).await?;
            }
        }
        let mut rows = Vec::with_capacity(keys.len());
        for (shard, (indexes, keys)) in shards::by_shard(keys) {
            let is_latched = self.session.state.borrow().is_whole;
            let found = match (is_latched, mode) {
                (true, Mode::Yield) => Vec::new(),
                (true, _) => self.read_rows(shard, keys).await?,
                (false, _) => {
                    let fetch = if mode == Mode::Yield { Fetch::Nothing } else { Fetch::Rows };
                    let (names, how) = (LatchTarget::Keys(keys), Latching { fetch, ..how });
                    found(self.acquire_or_yield(shard, names, how, mode).await?)
                }
            };
            rows.extend(indexes.into_iter().zip(found));
        }
        if rows.iter().filter_map(|(_, found)| found.row.as_ref()).map(Row::weight).sum::<usize>() > BYTES_MAX
        {
            return Err(too_large().into());
        }
        rows.sort_unstable_by_key(|(at, _)| *at);
        self.check().map(|()| rows.into_iter().map(|(_, found)| found).collect())
    }

    async fn acquire_or_yield(
        &mut self,
        shard: ShardId,
        names: LatchTarget,
        how: Latching,
        mode: Mode,
    ) -> Result<Fetched, Failure> {
        let fetched = self.acquire(shard, names, how, true).await;
        if mode == Mode::Yield {
            shards::release(std::mem::take(&mut self.session.state.borrow_mut().held));
        }
        fetched
    }

    /// `may_give_up`: if the session ends meanwhile, its other latches are released at once.
    async fn acquire(
        &mut self,
        shard: ShardId,
        names: LatchTarget,
        how: Latching,
        may_give_up: bool,
    ) -> Result<Fetched, Failure> {
        invariant!(
            !how.wait || self.session.state.borrow().held.iter().all(|held| held.shard < shard),
            "a session waits for latches only in ascending order of shards: {shard:?}"
        );
        let steps = shards::acquire(self.session.id, shard, names.clone(), how);
        let has_ended = async {
            if may_give_up { self.session.requests.ready().await } else { std::future::pending().await }
        };
        let done = match unless(has_ended, steps.next()).await {
            Some(done) => done,
            None => {
                self.session.abandon();
                self.release();
                // A request for latches cannot be withdrawn, so wait for the answer in order to release them.
                steps.next().await
            }
        };
        self.session.state.borrow_mut().held.push(Held { holder: steps.id, shard, names });
        steps.end();
        let (fetched, end) = shards::acquired(done)?;
        self.ends.insert(shard, end);
        if may_give_up && self.session.state.borrow().is_abandoned {
            Err(Failure::Unavailable)
        } else {
            Ok(fetched)
        }
    }

    /// Latches the keys of prepare records on slots that this node is about to serve.
    pub async fn latch_prepared(&mut self, shard: ShardId, keys: Vec<Key>) -> Result<(), Failure> {
        let how = Latching { exclusive: true, fetch: Fetch::Nothing, wait: true, yields: false };
        self.acquire(shard, LatchTarget::Keys(keys), how, false).await.map(drop)
    }

    /// Whether a row exists, read without a latch. The caller must know that nothing is about to write the row. Its
    /// slot is added to the session's, so that the session notices if the node loses that slot.
    pub async fn exists_unlatched(&mut self, key: Key) -> Result<bool, Failure> {
        let (at, shard) = with_core(|core| {
            let at = shards::slot_of(&core.owner.context, &key);
            admit(core, &[at], false, false).map(|()| (at, core.node.map.shard_of(at.1)))
        })?;
        self.session.state.borrow_mut().slots.insert(at);
        self.session.state.borrow_mut().is_latching = true;
        self.ends.entry(shard).or_default();
        Ok(self.read_rows(shard, vec![key]).await?.iter().any(|found| found.row.is_some()))
    }

    /// Reads rows without latching them.
    async fn read_rows(&self, shard: ShardId, keys: Vec<Key>) -> Result<Vec<Found>, Failure> {
        let slots = shards::slots_of(&keys);
        shards::read(self.session.id, shard, LatchTarget::Keys(keys.clone()), move |source| {
            let found = |((table, name), (_, slot)): (&Key, TableSlot)| {
                let key = KeyRef { table: *table, slot, name };
                let (next_index, last_change) = (source.next_index(*table, slot), source.last_change(key));
                Ok(Found { row: source.row(key)?, next_index, last_change })
            };
            keys.iter().zip(slots).map(found).collect()
        })
        .await
    }

    /// Whether the session has latched this key, and may write it if `writes`.
    pub fn has(&self, key: &Key, writes: bool) -> bool {
        self.keys.contains(key) && (self.exclusive || !writes)
    }

    /// Whether the session may write the keys of these effects, and they name their slots correctly.
    pub fn cover(&self, effects: &[Effect]) -> bool {
        let mut by_key = effects.chunk_by(|a, b| (a.table, a.slot, &a.name) == (b.table, b.slot, &b.name));
        with_core(|core| {
            by_key.all(|effects| {
                let key = (effects[0].table, effects[0].name.to_bytes());
                self.has(&key, true) && shards::slot_of(&core.owner.context, &key).1 == effects[0].slot
            })
        })
    }

    /// Checks that this node has been the primary of the session's slots all the time, and still is.
    pub fn check(&self) -> Result<(), Failure> {
        let is_unsure = self.session.state.borrow().is_abandoned || with_core(|core| core.node.is_lapsed());
        if is_unsure { Err(Failure::Unavailable) } else { Ok(()) }
    }

    pub fn set_may_write(&self, may_write: bool) {
        self.session.state.borrow_mut().write =
            may_write.then(|| with_core(|core| core.holding.begin_write()));
    }

    /// Logs effects atomically: see `shards::commit`.
    pub async fn write(&self, work: ShardWork, growth: Growth) -> Result<Vec<ShardId>, Failure> {
        self.check_writable(work.operations.iter().map(shards::effect_of));
        shards::commit(self.session.id, work, &self.ends, growth).await
    }

    /// Asserts that nothing else can change the keys of these effects, and that they may be logged here.
    pub fn check_writable<'e>(&self, effects: impl ExactSizeIterator<Item = &'e Effect>) {
        if !knobs::are_on() || effects.len() == 0 {
            return;
        }
        let (id, state) = (self.session.id, self.session.state.borrow());
        assert!(state.write.is_some(), "a pause waits for the writes of session {id:x}");
        let mut latched = FxHashSet::default();
        for held in &state.held {
            let LatchTarget::Keys(keys) = &held.names else {
                panic!("session {id:x} gives up whole shards before it writes")
            };
            latched.extend(keys);
        }
        for Effect { table, slot, name, .. } in effects {
            let key = (*table, name.to_bytes());
            assert!(is_record(&key.1) || latched.contains(&key), "session {id:x} has latched {key:?}");
            assert!(
                state.slots.contains(&(*table, *slot)),
                "session {id:x} would hear of the loss of {slot:?}"
            );
            assert!(
                with_core(|core| core.node.map.role(*table, *slot).is_primary()),
                "session {id:x} writes {slot:?} only on its primary"
            );
        }
    }

    /// Narrows latches on whole shards to the keys that the session has used.
    pub fn keep_used(&mut self) {
        if self.exclusive && self.session.state.borrow().is_whole {
            self.keep(&self.keys.clone());
        }
    }

    /// Releases all latches but those on these keys.
    pub fn keep(&mut self, kept: &FxHashSet<Key>) {
        let mut state = self.session.state.borrow_mut();
        let mut by_shard = None;
        for held in &mut state.held {
            let keys = match &held.names {
                LatchTarget::Keys(keys) => keys.iter().filter(|key| kept.contains(*key)).cloned().collect(),
                _ => {
                    let all =
                        by_shard.get_or_insert_with(|| shards::by_shard(kept.iter().cloned().collect()));
                    all.remove(&held.shard).unwrap_or_default().1
                }
            };
            shards::narrow(held, keys);
        }
        state.slots = shards::slots_of(kept).into_iter().collect();
        state.is_whole = false;
    }

    pub fn release(&mut self) {
        let mut state = self.session.state.borrow_mut();
        shards::release(std::mem::take(&mut state.held));
        (state.is_latching, state.write) = (false, None);
    }
}

fn found(mut fetched: Fetched) -> Vec<Found> {
    let found = |((table, name, row), (_, _, next_index))| Found {
        row,
        next_index,
        last_change: fetched.changes.remove(&(table, name)),
    };
    fetched.rows.into_iter().zip(fetched.next_index).map(found).collect()
}
