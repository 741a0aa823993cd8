//! The key owners' side of CLIENT TRACKING: which clients cache which keys, and which of them get an invalidation when
//! a key changes.
//!
//! Every core knows all tracking clients. As in Redis, a key is only its name here, whatever its database. The table is
//! bounded: when a key is evicted from it, the clients that have read the key get an invalidation.

use super::context::Context;
use super::local::LocalShards;
use super::messages::{Message, Tracker, Tracking as TrackingMessage};
use crate::shard::call::ClientId;
use bytes::Bytes;
use foldhash::fast::RandomState;
use haypile_base::limits;
use haypile_base::metrics::Tracked;
use haypile_base::slot::CoreId;
use rustc_hash::FxHashMap;
use smallvec::SmallVec;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A key, and the clients that have read it since its last change.
struct Read {
    name: Bytes,
    readers: SmallVec<[ClientId; 1]>,
}

/// The keys to invalidate, by client.
type InvalidatedKeys = FxHashMap<ClientId, Vec<Bytes>>;

#[derive(Default)]
pub struct Tracking {
    /// Clients that get invalidations for the keys they have read.
    trackers: FxHashMap<ClientId, Tracker>,
    /// Clients that get invalidations for all keys with certain prefixes (BCAST).
    listeners: FxHashMap<ClientId, Tracker>,
    /// The index of each key in `reads`.
    indexes: HashMap<Bytes, usize, RandomState>,
    reads: Vec<Read>,
    /// Keys that a client's transaction writes before it reads them, and that it has not read before or, with
    /// NOLOOP, may have.
    written_first: FxHashMap<ClientId, HashSet<Bytes, RandomState>>,
    readers: usize,
    name_bytes: usize,
    /// Keys in the tables of all cores, and how many there may be; 0: any number.
    total: Arc<AtomicUsize>,
    keys_max: usize,
}

impl Tracking {
    /// `total`: the same for all cores.
    pub fn new(total: Arc<AtomicUsize>, keys_max: usize) -> Tracking {
        Tracking { total, keys_max, ..Tracking::default() }
    }

    /// Whether any client of the node tracks.
    pub fn is_on(&self) -> bool {
        !self.trackers.is_empty() || !self.listeners.is_empty()
    }

    /// A client tracks in this way from now on; None: no longer.
    pub fn track(&mut self, client: ClientId, tracker: Option<Tracker>, local: &mut LocalShards) {
        self.trackers.remove(&client);
        self.listeners.remove(&client);
        self.written_first.remove(&client);
        if let Some(tracker) = tracker {
            let all = if tracker.prefixes.is_some() { &mut self.listeners } else { &mut self.trackers };
            all.insert(client, tracker);
        }
        let is_on = self.is_on();
        local.shards_mut().for_each(|shard| shard.data.watches.note_all(is_on));
        if !is_on {
            self.forget_reads();
        }
    }

    pub fn set_keys_max(&mut self, keys_max: usize, context: &mut Context) {
        self.keys_max = keys_max;
        self.shrink(context);
    }

    /// A client reads keys, and keeps their values.
    pub fn read(
        &mut self,
        client: ClientId,
        names: Vec<Bytes>,
        local: &mut LocalShards,
        context: &mut Context,
    ) {
        // Earlier changes must not invalidate this read.
        self.send_invalidations(local, context);
        names.into_iter().for_each(|name| self.add_reader(client, name));
        self.shrink(context);
    }

    /// See `WritesFirst` in `messages/tracking.rs`. The message is repeated if the transaction has to wait.
    pub fn writes_first(&mut self, client: ClientId, names: Vec<Bytes>) {
        if names.is_empty() {
            self.written_first.remove(&client);
            return;
        }
        // A value that the client has read before must be invalidated, unless it has asked not to be told.
        let noloop = self.trackers.get(&client).is_some_and(|tracker| tracker.noloop);
        let is_new = |name: &Bytes| {
            noloop || self.indexes.get(name).is_none_or(|at| !self.reads[*at].readers.contains(&client))
        };
        self.written_first.entry(client).or_insert_with(|| names.into_iter().filter(is_new).collect());
    }

    fn add_reader(&mut self, client: ClientId, name: Bytes) {
        let at = *self.indexes.entry(name).or_insert_with_key(|name| {
            self.total.fetch_add(1, Ordering::Relaxed);
            self.name_bytes += name.len();
            self.reads.push(Read { name: name.clone(), readers: SmallVec::new() });
            self.reads.len() - 1
        });
        let Tracking { trackers, reads, readers, .. } = &mut *self;
        let of = &mut reads[at].readers;
        if !of.contains(&client) {
            if of.len() == of.capacity() {
                // Before the list grows, remove the clients that no longer track.
                let before = of.len();
                of.retain(|reader| trackers.contains_key(reader));
                *readers -= before - of.len();
            }
            of.push(client);
            *readers += 1;
        }
    }

    /// Evicts random keys, as Redis does, until the table is within its bounds.
    fn shrink(&mut self, context: &mut Context) {
        let mut invalidated = InvalidatedKeys::default();
        while !self.reads.is_empty()
            && (self.keys_max > 0 && self.total.load(Ordering::Relaxed) > self.keys_max
                || self.name_bytes > limits::TRACKED_NAMES_PER_CORE_MAX_BYTES
                || self.readers > limits::TRACKED_READERS_PER_CORE_MAX)
        {
            let name = self.reads[fastrand::usize(..self.reads.len())].name.clone();
            self.invalidate_for_readers(&name, None, &mut invalidated);
        }
        send(invalidated, context);
    }

    /// Sends the invalidations for all changes since the last call.
    pub fn send_invalidations(&mut self, local: &mut LocalShards, context: &mut Context) {
        let (mut invalidated, mut wholly) = (InvalidatedKeys::default(), false);
        let (mut replicated, in_cluster) = (InvalidatedKeys::default(), context.map.own().is_some());
        for shard in local.shards_mut() {
            let Some(changed) = shard.data.watches.take_changed() else { continue };
            wholly |= changed.wholly;
            for (name, by) in changed.keys {
                let is_replicated = in_cluster && by.is_some_and(|by| by.conn == ClientId::PRIMARY);
                let listeners = if is_replicated { &mut replicated } else { &mut invalidated };
                self.invalidate_for_listeners(&name, by, listeners);
                self.invalidate_for_readers(&name, by, &mut invalidated);
            }
        }
        send(invalidated, context);
        send_as(|conn, names| TrackingMessage::Replicated { conn, names }, replicated, context);
        if wholly {
            self.forget_reads();
            let clients = self.trackers.keys().chain(self.listeners.keys());
            let cores: BTreeSet<CoreId> = clients.map(|client| client.core).collect();
            cores
                .into_iter()
                .for_each(|core| context.send(core, Message::Tracking(TrackingMessage::AllChanged)));
        }
    }

    fn invalidate_for_listeners(
        &self,
        name: &Bytes,
        by: Option<ClientId>,
        invalidated: &mut InvalidatedKeys,
    ) {
        let listens = |(client, tracker): &(&ClientId, &Tracker)| {
            let mut prefixes = tracker.prefixes.iter().flatten();
            prefixes.any(|prefix| name.starts_with(prefix)) && !(tracker.noloop && by == Some(**client))
        };
        for (client, _) in self.listeners.iter().filter(listens) {
            invalidated.entry(*client).or_default().push(name.clone());
        }
    }

    /// Invalidates a key for the clients that have read it, and forgets their reads.
    fn invalidate_for_readers(
        &mut self,
        name: &Bytes,
        by: Option<ClientId>,
        invalidated: &mut InvalidatedKeys,
    ) {
        let Some(at) = self.indexes.remove(name) else { return };
        let read = self.reads.swap_remove(at);
        if let Some(moved) = self.reads.get(at) {
            *self.indexes.get_mut(&moved.name).expect("each key has a place") = at;
        }
        self.total.fetch_sub(1, Ordering::Relaxed);
        self.name_bytes -= name.len();
        self.readers -= read.readers.len();
        for client in read.readers {
            let is_notified = |tracker: &Tracker| !(tracker.noloop && by == Some(client));
            if by == Some(client) && self.written_first.get(&client).is_some_and(|names| names.contains(name))
            {
                self.add_reader(client, name.clone());
            } else if self.trackers.get(&client).is_some_and(is_notified) {
                invalidated.entry(client).or_default().push(name.clone());
            }
        }
    }

    fn forget_reads(&mut self) {
        self.total.fetch_sub(self.reads.len(), Ordering::Relaxed);
        (self.indexes, self.reads) = (HashMap::default(), Vec::new());
        (self.readers, self.name_bytes) = (0, 0);
    }

    /// `core` is this core. Numbers that are the same on all cores are counted only by the first.
    pub fn stats(&self, core: CoreId) -> Tracked {
        let prefixes = self.listeners.values().flat_map(|tracker| &tracker.prefixes);
        let prefixes: BTreeSet<&Bytes> = prefixes.flatten().collect();
        let once = |count: usize| if core == CoreId(0) { count as u64 } else { 0 };
        Tracked {
            clients: once(self.trackers.len() + self.listeners.len()),
            prefixes: once(prefixes.len()),
            keys: self.reads.len() as u64,
            readers: self.readers as u64,
        }
    }
}

fn send(invalidated: InvalidatedKeys, context: &mut Context) {
    send_as(|conn, names| TrackingMessage::Changed { conn, names }, invalidated, context);
}

fn send_as(
    message: fn(u64, Vec<Bytes>) -> TrackingMessage,
    invalidated: InvalidatedKeys,
    context: &mut Context,
) {
    for (client, mut names) in invalidated {
        names.sort_unstable();
        names.dedup();
        context.send(client.core, Message::Tracking(message(client.conn, names)));
    }
}
