//! Moves keys to other nodes as codis-server does, for SLOTSMGRTONE and the related commands.
//!
//! Each database has one move under way at a time. This node's own keys are read and deleted through a client
//! connection, so all guarantees for clients hold for moves, too.
//!
//! # How a key moves
//!
//! A move reads keys through a client connection to this node, sends them, and deletes them in a transaction
//! that fails if they have changed (`batch.rs`). The cores know which keys are in transit, so a command that
//! the Codis proxy sends in its wrapper is told to wait, or to go to the other node.
//!
//! A key that has a copy on the other node and is still here stays marked, even after a crash (`sent.rs`).
//! Commands of the proxy neither delete such a key nor shorten its TTL, but wait until it has moved. If
//! another client deletes it, the copy must be deleted, too. After a start, every key counts as marked until
//! `recall` has ended. A replica that has been promoted does not know which copies exist, so there the
//! proxy's commands delete no key of a moving slot.

mod batch;
mod messages;
mod own_keys;
pub mod sent;
mod slot_move;
pub(crate) mod state;
mod target;

use crate::common::connections::connect_here;
use batch::{Batch, release_writes};
use bytes::Bytes;
use haypile_base::clock::steady_ms;
use haypile_base::error::ClientError;
use haypile_base::invariant;
use haypile_base::limits;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::{Slot, TableId, tag_of};
use haypile_engine::scheduler::messages::{CodisRequest, CoreRequest, KeyMove, KeysToMove};
use haypile_engine::scheduler::published::Published;
use haypile_frontend::request::session::Session;
use haypile_io::peer::client::{Client, Value};
use haypile_io::peer::is_own_address;
use haypile_storage::store::tx::KeyMigration;
use own_keys::{names, size_of, some_of_slot, tagged, with_siblings};
use rustc_hash::FxHashSet;
use state::{Codis, Connected, MoveState, TableMoves, UnderWay};
use std::collections::BTreeSet;
use std::fmt::Display;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use target::{MoveError, Target};
use tokio::net::UnixStream;
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

/// The client connection to this node is replaced when it is older than this.
const LOCAL_CONNECTION_MAX_AGE: Duration = Duration::from_secs(1);
/// How often a move checks for new keys with the same tags as those that are about to move.
const TAG_CHECKS: u32 = 3;

/// The result of one step of a move.
struct Step {
    moved: u64,
    /// The keys that are left in the slot.
    left: u64,
    /// More keys can be moved right away.
    goes_on: bool,
}

/// A proxy that gets a count as its reply assumes that all keys of the tag are on the target.
const TAG_IS_LEFT: ClientError = ClientError::fixed("ERR not all keys of the tag have moved in time, retry");

const BUSY: ClientError = ClientError::fixed("ERR the specified DB is being migrated");

pub(crate) async fn run(codis: &Codis, table: TableId, ask: CodisRequest) -> Reply {
    if codis.orders.moves.are_between_shards() {
        // Keys would be missing, or counted twice.
        return Reply::Error(ClientError::fixed(
            "ERR slots are moving between the shards of this node, retry later",
        ));
    }
    let of = codis.of(table);
    match ask {
        CodisRequest::Move(plan) => of.run_move(plan).await,
        CodisRequest::Dump { keys, with_tags, timeout, bulks_max } => {
            of.dump(keys, with_tags, timeout, bulks_max).await.unwrap_or_else(failed)
        }
        CodisRequest::Delete { slots, numbers_only } => {
            of.delete(&slots, numbers_only).await.unwrap_or_else(failed)
        }
        CodisRequest::Fence => of.fence().await,
        CodisRequest::Cancel => of.cancel().await,
        CodisRequest::Status => of.status(),
    }
}

/// After a start, begins to find out which keys have copies on another node. Until that is known, any key may
/// have one.
pub(crate) fn recall(codis: &Codis) {
    let begin = |table| {
        let of = codis.of(table);
        tokio::task::spawn_local(async move { of.recall().await })
    };
    let (cores, published) = (&codis.orders.cores, codis.orders.cores.published.clone());
    let give_up = move |published: &Published, error: &dyn Display| {
        tracing::error!(%error, "it is unknown which keys have old copies on another node");
        // This node now knows as little about sent keys as a promoted replica does.
        published.note_promotion();
    };
    let tables = sent::find_tables(&cores.node.data_dir).inspect_err(|error| give_up(&published, error));
    let tasks: Vec<_> = tables.unwrap_or_default().into_iter().map(begin).collect();
    tokio::task::spawn_local(async move {
        for task in tasks {
            if let Err(error) = task.await.unwrap_or(Err(MoveError::Cancelled)) {
                give_up(&published, &error);
            }
        }
        published.set_recalls(false);
    });
}

fn failed(error: MoveError) -> Reply {
    Reply::Error(error.client_error(true, &Peer { host: String::new(), port: 0 }))
}

impl TableMoves {
    async fn run_move(self: &Rc<Self>, plan: KeyMove) -> Reply {
        if is_own_address(&self.cores.config(), &plan.to) {
            return Reply::Error(ClientError::fixed("ERR the target is this node itself"));
        }
        match self.needs_no_turn(&plan).await {
            Ok(true) => return Reply::Int(0),
            Ok(false) => {}
            Err(error) => return Reply::Error(error.client_error(plan.waits, &plan.to)),
        }
        self.asked.update(|asked| asked + 1);
        let (began, mut moved) = (Instant::now(), 0);
        let mut cancelled = self.cancelled.subscribe();
        let done = loop {
            let turn = match plan.waits || moved > 0 {
                true => timeout(plan.timeout.max(limits::CODIS_CALL), self.state.lock()).await.ok(),
                false => self.state.try_lock().ok(),
            };
            let Some(mut state) = turn else { break Err(BUSY) };
            // The lock is released after each step, so that other moves can run in between.
            match self.step_or_retry(&mut state, &plan, &mut cancelled).await {
                Err(error) => break Err(error),
                Ok(step) => {
                    moved += step.moved;
                    let is_late = began.elapsed() >= limits::CODIS_CALL;
                    match plan.what {
                        _ if !step.goes_on => break Ok(step.left),
                        KeysToMove::Slot { .. } if is_late => break Ok(step.left),
                        KeysToMove::Keys(_) if is_late && began.elapsed() >= plan.timeout => {
                            break Err(TAG_IS_LEFT);
                        }
                        _ => {}
                    }
                }
            }
        };
        self.asked.update(|asked| asked - 1);
        let reply = match (done, &plan.what) {
            (Err(error), _) => Reply::Error(error),
            (Ok(_), KeysToMove::Keys(_)) => Reply::count(moved),
            // The asynchronous commands report the count from before the keys were removed.
            (Ok(left), KeysToMove::Slot { .. }) => {
                let left = if plan.waits { left } else { left + moved };
                Reply::Array(vec![Reply::count(moved), Reply::count(left)])
            }
        };
        for fence in self.fences.take() {
            // Its client may have gone.
            let _ = fence.send(reply.clone());
        }
        self.close_when_idle();
        reply
    }

    /// A quick check that there is nothing to move, without the lock. With the dashboard's method `sync`,
    /// proxies ask to move the key of every request, and most of these keys moved long ago.
    async fn needs_no_turn(&self, plan: &KeyMove) -> Result<bool, MoveError> {
        let KeysToMove::Keys(names) = &plan.what else { return Ok(false) };
        // Others with the same tag may be here.
        let has_tags = plan.with_tags && names.iter().any(|name| tag_of(name).is_some());
        if has_tags || self.cores.node.assigned().is_some() {
            return Ok(false);
        }
        self.have_moved(&mut MoveState::default(), names).await
    }

    /// Whether none of these keys is here or in transit. It asks in the same way as a proxy that uses the
    /// asynchronous method.
    async fn have_moved(&self, state: &mut MoveState, names: &[Bytes]) -> Result<bool, MoveError> {
        let here = self.here(state).await?;
        for name in names {
            let reply = here.ask(&[&b"SLOTSMGRT-EXEC-WRAPPER"[..], &name[..], b"EXISTS", &name[..]]).await?;
            if !matches!(reply, Value::Array(reply) if reply.first() == Some(&Value::Int(0))) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The target may close a connection at any time, as it does when it is promoted. The step is then taken once more,
    /// on a new one. No message counts twice: each key is deleted there before it is sent.
    async fn step_or_retry(
        &self,
        state: &mut MoveState,
        plan: &KeyMove,
        cancelled: &mut watch::Receiver<u64>,
    ) -> Result<Step, ClientError> {
        let mut done = self.step_or_end(state, plan, cancelled).await;
        if let Err(MoveError::Closed(error)) = &done {
            tracing::debug!(table = self.table.0, to = %plan.to, %error, "connecting again to move keys");
            done = self.step_or_end(state, plan, cancelled).await;
        }
        done.map_err(|error| {
            tracing::warn!(table = self.table.0, to = %plan.to, %error, "keys were not moved");
            error.client_error(plan.waits, &plan.to)
        })
    }

    /// Moves some keys, unless that is cancelled.
    async fn step_or_end(
        &self,
        state: &mut MoveState,
        plan: &KeyMove,
        cancelled: &mut watch::Receiver<u64>,
    ) -> Result<Step, MoveError> {
        if self.cores.published.is_replica() {
            // This node became a replica while the move waited for the lock, so the keys are its primary's to
            // move.
            return Err(MoveError::IsReplica);
        }
        self.check(state);
        if self.has_been_replica() {
            // The copies that this node had sent no longer matter.
            state.unsettled.clear();
            state.uncopied.clear();
        }
        *self.under_way.borrow_mut() = Some(UnderWay { plan: plan.clone(), keys: Vec::new(), moved: 0 });
        let cancelled = async {
            let _ = cancelled.changed().await;
            self.deletes.lock().await
        };
        let done = tokio::select! {
            done = self.step_or_roll_back(state, plan) => done,
            _deletes = cancelled => Err(MoveError::Cancelled),
        };
        release_writes(self).await;
        if done.is_err() {
            // The connections may have unread replies, so drop them.
            (state.here, state.there, state.tags) = (None, None, None);
            self.connected.take();
        }
        self.end_marks(state).await;
        self.under_way.take();
        invariant!(
            done.is_err() || !state.unsynced,
            "keys count as moved only when their deletion is synced"
        );
        self.check(state);
        done
    }

    /// Tells the cores that no key is in transit any more. Keys stay marked if they have a copy on the
    /// target, or certainly have none.
    async fn end_marks(&self, state: &MoveState) {
        if !state.unsynced {
            let copied = state.unsettled.iter().map(|name| (name.clone(), KeyMigration::Copied));
            let uncopied = state.uncopied.iter().map(|name| (name.clone(), KeyMigration::Uncopied));
            let known = Arc::new(uncopied.chain(copied).collect());
            self.cores.ask_cores(CoreRequest::EndMove { client: self.watcher, known }).await;
        }
    }

    /// Like `step`, but if it fails while the target is reachable, it deletes the copies there. One key may
    /// be unable ever to move, and clients must still be able to delete the others.
    async fn step_or_roll_back(&self, state: &mut MoveState, plan: &KeyMove) -> Result<Step, MoveError> {
        let done = self.step(state, plan).await;
        if let Err(MoveError::Here(_) | MoveError::Refused(_) | MoveError::Closed(_)) = &done {
            let rolling_back = timeout(plan.timeout, self.roll_back(state, plan)).await;
            if let Err(error) = rolling_back.unwrap_or(Err(MoveError::Silent)) {
                let (table, to) = (self.table.0, &plan.to);
                tracing::warn!(table, %to, %error, "keys cannot be deleted through proxies: copies are left there");
            }
        }
        done
    }

    /// Deletes the target's copies of keys in the slots of this move. This node owns those slots, since it
    /// was just asked to move them. For other slots that is not known.
    async fn roll_back(&self, state: &mut MoveState, plan: &KeyMove) -> Result<(), MoveError> {
        if state.unsynced || self.orders.upstream.times() != self.times_replica.get() {
            // The target's copies may be the only ones.
            return Ok(());
        }
        let Some(mut there) = state.there.take() else { return Ok(()) };
        there.settle().await?;
        drop(there);
        let slot_of = |name: &Bytes| self.cores.node.hash.slot_of(name);
        let slots: BTreeSet<Slot> = match &plan.what {
            KeysToMove::Slot { slot, .. } => BTreeSet::from([*slot]),
            KeysToMove::Keys(names) => names.iter().map(slot_of).collect(),
        };
        let of_slots = state.unsettled.iter().filter(|name| slots.contains(&slot_of(name)));
        let mut copies: BTreeSet<Bytes> = of_slots.cloned().collect();
        let was_promoted = self.cores.published.was_promoted();
        if was_promoted {
            // The earlier primary may have sent any of them.
            let names =
                self.under_way.borrow().as_ref().map_or_else(Vec::new, |under_way| under_way.keys.clone());
            // The old connection may have unread replies.
            state.here = None;
            copies.extend(self.present(state, &names).await?);
        }
        if copies.is_empty() {
            return Ok(());
        }
        self.connect(state, plan).await?;
        if self.cores.published.is_replica() || self.orders.failover.is_under_way() {
            // The next primary may have moved them by now.
            return Ok(());
        }
        let there = state.there.as_mut().expect("it is connected");
        there.delete(&copies).await?;
        there.is_durable().await?;
        state.unsettled.retain(|name| !copies.contains(name));
        if was_promoted {
            state.uncopied = copies;
        }
        Ok(())
    }

    /// After a start, finds the keys that have copies on another node: those that were sent last and are
    /// still here. It deletes no copy, because the slot may belong to the other node by now, unless this one
    /// is asked to move it.
    async fn recall(&self) -> Result<(), MoveError> {
        let (dir, table, client) = (&self.cores.node.data_dir, self.table, self.watcher);
        let mut state = self.state.lock().await;
        if self.orders.upstream.times() > 0 {
            // This node has been a replica since, and its primary has moved the keys.
            return Ok(());
        }
        let (names, mut copied) = (Vec::from_iter(sent::read(dir, table).await?), BTreeSet::new());
        for some in names.chunks(limits::CODIS_BATCH_KEYS) {
            copied.extend(self.present(&mut state, some).await?);
        }
        let names = copied.iter().cloned().collect();
        self.cores.ask_cores(CoreRequest::WatchKeys { client, table, names, moves: true }).await;
        state.unsettled = copied;
        self.end_marks(&state).await;
        Ok(())
    }

    /// Those of these keys that are here. Waits while this node is loading.
    async fn present(&self, state: &mut MoveState, names: &[Bytes]) -> Result<Vec<Bytes>, MoveError> {
        loop {
            let here = self.here(state).await?;
            names.iter().for_each(|name| here.add(&[&b"EXISTS"[..], &name[..]]));
            here.flush().await?;
            let mut found = Vec::new();
            for _ in names {
                found.push(here.read().await?);
            }
            if !found.iter().any(|reply| matches!(reply, Value::Error(_))) {
                let here = names.iter().zip(found).filter(|(_, found)| *found == Value::Int(1));
                return Ok(here.map(|(name, _)| name.clone()).collect());
            }
            tokio::time::sleep(limits::REPLICA_TICK).await;
        }
    }

    async fn step(&self, state: &mut MoveState, plan: &KeyMove) -> Result<Step, MoveError> {
        if let Some((moved, left)) = self.move_slot(state, plan).await? {
            return Ok(Step { moved, left, goes_on: false });
        }
        self.connect(state, plan).await?;
        if state.unsynced {
            batch::sync_deletions(self, self.here(state).await?, plan.timeout).await?;
            state.unsynced = false;
        }
        let (slot, count) = match &plan.what {
            KeysToMove::Keys(names) => return self.move_these(state, plan, names, usize::MAX).await,
            KeysToMove::Slot { slot, count } => (*slot, *count),
        };
        // A haypile node accepts any number of keys, but a codis-server only as many as it was told to
        // expect.
        let many = plan.with_tags && state.there.as_ref().is_some_and(|there| there.is_haypile);
        let count = if many { limits::CODIS_BATCH_KEYS } else { count.min(limits::KEYS_IN_SLOT_MAX) };
        let names = some_of_slot(self, state, slot, count, plan.with_tags).await?;
        let (mut moved, mut left) = (0, 0);
        if !names.is_empty() {
            moved = self.move_these(state, plan, &names, limits::CODIS_BATCH_KEYS).await?.moved;
            left = size_of(self, slot).await?;
        }
        // Keys that were deleted here count as left until their copies are deleted, too.
        let copies = state.unsettled.iter().filter(|name| self.cores.node.hash.slot_of(name) == slot);
        left = left.max(copies.count() as u64);
        if left == 0 && state.unsettled.is_empty() {
            sent::remove(&self.cores.node.data_dir, self.table);
        }
        Ok(Step { moved, left, goes_on: many && left > 0 })
    }

    /// Whether this node has been a replica since the last call. Its primary may have moved keys that this
    /// node had begun to move.
    fn has_been_replica(&self) -> bool {
        let times = self.orders.upstream.times();
        self.times_replica.replace(times) != times
    }

    /// Makes the connections that a move needs, or keeps them.
    async fn connect(&self, state: &mut MoveState, plan: &KeyMove) -> Result<(), MoveError> {
        let (config, own) = (self.cores.config(), &self.cores.node.run_id);
        // Check this even if there is a connection, since that was authenticated on behalf of another user.
        if !plan.may_log_in && target::password(&config).is_set() {
            return Err(MoveError::NotAllowed);
        }
        if state.uncopied_at.as_ref() != Some(&plan.to) {
            // The new target may be a promoted replica of the last one, and have its copies.
            state.uncopied.clear();
            state.uncopied_at = Some(plan.to.clone());
        }
        if state.there.as_ref().is_none_or(|there| there.address != plan.to) {
            let mut there = Target::connect(&config, own, &plan.to, self.table, plan.timeout).await?;
            there.replace_connection(&mut state.last_there).await?;
            state.there = Some(there);
            *self.connected.borrow_mut() = None;
        }
        let mut connected = self.connected.borrow_mut();
        let times = connected.as_ref().map_or(0, |connected| connected.times) + 1;
        let (address, timeout) = (plan.to.clone(), plan.timeout);
        *connected = Some(Connected { address, times, used_ms: steady_ms(), timeout });
        state.there.as_mut().expect("made above").answer_wait = plan.timeout;
        Ok(())
    }

    /// A client connection to this node, with the database selected.
    async fn here<'k>(&self, state: &'k mut MoveState) -> Result<&'k mut Client<UnixStream>, MoveError> {
        // This node closes the connection when it is idle, like that of any client.
        if state.here.as_ref().is_none_or(|(_, since)| since.elapsed() > LOCAL_CONNECTION_MAX_AGE) {
            let ours = connect_here(&self.cores, Session::of_this_node)?;
            let mut here = Client::new(ours, limits::CODIS_REPLY_MAX_BYTES);
            if self.table.0 > 0
                && let Value::Error(why) = here.ask(&["SELECT", &self.table.0.to_string()]).await?
            {
                return Err(MoveError::Here(why));
            }
            state.here = Some((here, Instant::now()));
        }
        Ok(&mut state.here.as_mut().expect("made above").0)
    }

    /// Moves these keys and the others with their tags, in complete groups, until there are `enough` keys.
    /// The result asks for another step if a tag may have more keys than fit into one group.
    async fn move_these(
        &self,
        state: &mut MoveState,
        plan: &KeyMove,
        names: &[Bytes],
        enough: usize,
    ) -> Result<Step, MoveError> {
        let mut groups: Vec<Vec<Bytes>> = Vec::new();
        let (mut all, mut goes_on) = (Vec::new(), false);
        for _ in 0..TAG_CHECKS {
            groups = match plan.with_tags {
                true => with_siblings(self, state, names, enough).await?,
                false => names.iter().map(|name| vec![name.clone()]).collect(),
            };
            goes_on = groups.iter().any(|group| group.len() >= limits::KEYS_IN_SLOT_MAX);
            let known = std::mem::replace(&mut all, groups.concat());
            if all == known {
                break;
            }
            let may_have_moved = known.is_empty() && matches!(plan.what, KeysToMove::Keys(_));
            if may_have_moved && self.have_moved(state, &all).await? {
                if let Some(tags) = &mut state.tags {
                    tags.remove(&all);
                }
                return Ok(Step { moved: 0, left: 0, goes_on });
            }
            let (client, table) = (self.watcher, self.table);
            self.cores
                .ask_cores(CoreRequest::WatchKeys { client, table, names: all.clone().into(), moves: true })
                .await;
        }
        if let Some(under_way) = &mut *self.under_way.borrow_mut() {
            under_way.keys = all.clone();
        }
        for name in &all {
            state.uncopied.remove(name);
        }
        // The others have been noted before.
        let new: Vec<Bytes> = all.iter().filter(|name| !state.unsettled.contains(*name)).cloned().collect();
        if !new.is_empty() {
            sent::note(&self.cores.node.data_dir, self.table, &plan.to, &new, state.unsettled.is_empty())
                .await;
        }
        self.here(state).await?;
        let MoveState { here: Some((here, _)), there: Some(there), unsettled, unsynced, .. } = state else {
            unreachable!("both are connected")
        };
        let mut batch = Batch { of: self, here, there, plan, unsettled, unsynced };
        let moved = batch.run(groups).await?;
        invariant!(all.iter().all(|name| !state.unsettled.contains(name)), "no moved key can be rolled back");
        if let Some(tags) = &mut state.tags {
            tags.remove(&all);
        }
        if let Some(under_way) = &mut *self.under_way.borrow_mut() {
            under_way.moved += moved;
        }
        Ok(Step { moved, left: 0, goes_on })
    }

    async fn fence(&self) -> Reply {
        if self.asked.get() == 0 {
            return Reply::Ok;
        }
        let (end, ended) = oneshot::channel();
        self.fences.borrow_mut().push(end);
        ended.await.unwrap_or(Reply::Silent)
    }

    async fn cancel(&self) -> Reply {
        let had = self.connected.borrow().is_some() || self.under_way.borrow().is_some();
        self.cancelled.send_modify(|times| *times += 1);
        let mut state = self.state.lock().await;
        state.there = None;
        if state.slot_move.take().is_some() {
            self.orders.moves.progress.cancel();
        }
        self.connected.take();
        Reply::Int(i64::from(had))
    }

    /// Closes the connections some time after the last move.
    fn close_when_idle(self: &Rc<Self>) {
        if self.closes_when_idle.replace(true) {
            return;
        }
        let of = self.clone();
        tokio::task::spawn_local(async move {
            loop {
                tokio::time::sleep(limits::CODIS_IDLE).await;
                let mut state = of.state.lock().await;
                if state.there.as_ref().is_none_or(|there| there.used.elapsed() >= limits::CODIS_IDLE) {
                    (state.here, state.there, state.tags) = (None, None, None);
                    of.connected.take();
                    of.closes_when_idle.set(false);
                    return;
                }
            }
        });
    }

    async fn dump(
        &self,
        names: Vec<Bytes>,
        with_tags: bool,
        timeout: Duration,
        bulks_max: usize,
    ) -> Result<Reply, MoveError> {
        let mut state = MoveState::default();
        let (mut all, mut seen) = (Vec::new(), FxHashSet::default());
        for name in names {
            // Leave the tags that are cached for the running move alone.
            let group = match tag_of(&name).filter(|_| with_tags) {
                Some(tag) => tagged(self, self.cores.node.hash.slot_of(&name), tag).await?.group_of(&name),
                None => vec![name],
            };
            all.extend(group.into_iter().filter(|name| seen.insert(name.clone())));
        }
        let here = self.here(&mut state).await?;
        let mut shown = Vec::new();
        for name in all {
            let messages = batch::messages_for(here, &name, timeout, bulks_max).await?;
            let words =
                |message: messages::Message| Reply::Array(message.into_iter().map(Reply::bulk).collect());
            shown.extend(messages.into_iter().map(words));
        }
        Ok(Reply::Array(shown))
    }

    async fn delete(&self, slots: &[Slot], numbers_only: bool) -> Result<Reply, MoveError> {
        let mut state = MoveState::default();
        let here = self.here(&mut state).await?;
        let mut reply = Vec::new();
        for slot in slots {
            loop {
                let ask = CoreRequest::KeysInSlot {
                    table: self.table,
                    slot: *slot,
                    count: limits::CODIS_BATCH_KEYS,
                };
                let names = names(self, ask).await?;
                if names.is_empty() {
                    break;
                }
                let words: Vec<&[u8]> =
                    [&b"DEL"[..]].into_iter().chain(names.iter().map(|name| &name[..])).collect();
                if let Value::Error(why) = here.ask(&words).await? {
                    return Err(MoveError::Here(why));
                }
            }
            let number = Reply::Int(i64::from(slot.0));
            let left = Reply::count(size_of(self, *slot).await?);
            reply.push(if numbers_only { number } else { Reply::Array(vec![number, left]) });
        }
        Ok(Reply::Array(reply))
    }
}
