//! `maxmemory-clients`: the memory that the buffers of all clients take, on this core and on the whole node.
//!
//! From half of the limit on, memory is *short*: clients wait before more of a long command is read, and get one reply
//! at a time (`backpressure.rs`). Above the limit, the clients that hold the most are disconnected (`eviction.rs`).
//! One client at a time is *spared* from that, as long as the others hold little and few commands wait, so that a
//! single huge command or reply still works.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

/// How long a command with a long reply waits for other clients to read their replies: `WAIT_MS` usually, and
/// `WAIT_MAX_MS` while they keep freeing memory.
const WAIT_MS: u64 = 2000;
pub(super) const WAIT_MAX_MS: u64 = 10_000;

/// What all cores share.
#[derive(Default)]
pub struct NodeBuffers {
    bytes: AtomicUsize,
    /// The part of `bytes` that the spared client holds. 0 if there is none.
    spared_bytes: AtomicUsize,
    /// The part of `bytes` that clients hold which have been idle for a while, as last seen.
    stalled_bytes: AtomicUsize,
    /// When a client that holds much memory last made progress, by the monotonic clock.
    progress_ms: AtomicU64,
    /// Until when clients count as making room: `WAIT_MS` after memory last ceased to be short.
    making_room_until_ms: AtomicU64,
    /// Until this time no client becomes the spared one: see `BufferMemory::note_crowded`.
    crowded_until_ms: AtomicU64,
    /// When a client was last disconnected for its memory.
    evicted_ms: AtomicU64,
}

pub struct BufferMemory {
    node: Arc<NodeBuffers>,
    cores: usize,
    max_bytes: usize,
    /// What this core's clients hold.
    own_bytes: usize,
    /// This core's part of `NodeBuffers::stalled_bytes`.
    stalled_bytes: usize,
    /// The id of the spared connection, if it is on this core.
    spared: Option<u64>,
    /// The time of the last tick, by the monotonic clock.
    pub now_ms: u64,
    /// The clients that were disconnected since this was last taken.
    pub evicted: u64,
}

impl Default for BufferMemory {
    fn default() -> BufferMemory {
        BufferMemory::new(Arc::default(), 1, None)
    }
}

impl BufferMemory {
    pub fn new(node: Arc<NodeBuffers>, cores: u16, max_bytes: Option<u64>) -> BufferMemory {
        let cores = usize::from(cores);
        let mut memory = BufferMemory {
            node,
            cores,
            max_bytes: 0,
            own_bytes: 0,
            stalled_bytes: 0,
            spared: None,
            now_ms: 0,
            evicted: 0,
        };
        memory.set_max_bytes(max_bytes);
        memory
    }

    pub fn set_max_bytes(&mut self, max_bytes: Option<u64>) {
        self.max_bytes = max_bytes.map_or(usize::MAX, |bytes| bytes as usize);
    }

    /// Notes that a connection holds `now` bytes instead of `before`.
    pub fn change(&mut self, conn: u64, before: usize, now: usize) {
        self.own_bytes = self.own_bytes + now - before;
        let all = self.node.bytes.fetch_add(now.wrapping_sub(before), Relaxed);
        if (all + now - before..all).contains(&(self.max_bytes / 2)) {
            self.node.making_room_until_ms.store(self.now_ms + WAIT_MS, Relaxed);
        }
        if self.spared == Some(conn) {
            let is_large = now > self.max_bytes / 2;
            self.node.spared_bytes.store(if is_large { now } else { 0 }, Relaxed);
            self.spared = self.spared.filter(|_| is_large);
        }
    }

    #[inline]
    pub fn is_short(&self) -> bool {
        self.node.bytes.load(Relaxed) > self.max_bytes / 2
    }

    pub(super) fn is_plentiful(&self) -> bool {
        self.node.bytes.load(Relaxed) < self.max_bytes / 4
    }

    /// How long a long reply should wait before it is made. That is worth it only if memory is short even without the
    /// clients that are stalled or spared.
    #[inline]
    pub fn reply_wait_ms(&self) -> u64 {
        match self.is_short() && self.busy_bytes() > self.max_bytes / 2 {
            true if self.now_ms < self.node.making_room_until_ms.load(Relaxed) => WAIT_MAX_MS,
            true => WAIT_MS,
            false => 0,
        }
    }

    fn busy_bytes(&self) -> usize {
        let NodeBuffers { bytes, stalled_bytes, spared_bytes, .. } = &*self.node;
        bytes.load(Relaxed).saturating_sub(stalled_bytes.load(Relaxed) + spared_bytes.load(Relaxed))
    }

    pub fn set_stalled_bytes(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.stalled_bytes, bytes);
        self.node.stalled_bytes.fetch_add(bytes.wrapping_sub(before), Relaxed);
    }

    pub fn forget_stalled_bytes(&mut self, bytes: usize) {
        self.set_stalled_bytes(self.stalled_bytes.saturating_sub(bytes));
    }

    pub fn is_little(&self, bytes: usize) -> bool {
        bytes <= self.max_bytes / 64
    }

    /// Whether a client that holds `held` bytes may take `more` without waiting. A client that is nearly alone always
    /// may. A small request may fill three quarters of the limit, not counting stalled and spared clients. A large one
    /// may fill half, counting all: a client may look stalled only because its command waits in the server, and must
    /// not be disconnected to make room.
    pub fn has_room(&self, held: usize, more: usize) -> bool {
        let (all, quarter) = (self.node.bytes.load(Relaxed), self.max_bytes / 4);
        let (used, most) =
            if self.is_little(more) { (self.busy_bytes(), 3 * quarter) } else { (all, 2 * quarter) };
        used + more <= most || all.saturating_sub(held) <= quarter / 2
    }

    /// Whether a long command should wait on, because `more` bytes would have clients disconnected that may only have
    /// lost a packet. Not just after some were disconnected: a crowd of stalled clients would take minutes to go.
    pub(super) fn is_too_early_for(&self, more: usize) -> bool {
        !self.is_little(more)
            && self.node.bytes.load(Relaxed).saturating_add(more) > self.max_bytes
            && self.ms_since_progress() < WAIT_MS
            && self.now_ms >= self.node.evicted_ms.load(Relaxed) + WAIT_MS
    }

    pub(super) fn note_evicted(&mut self) {
        self.evicted += 1;
        self.node.evicted_ms.store(self.now_ms, Relaxed);
    }

    /// Whether this core must disconnect clients to bring the node down to so many eighths of the limit.
    pub fn is_above(&self, eighths: usize) -> bool {
        let (bytes, spared_bytes) = (self.max_bytes / 8 * eighths, self.node.spared_bytes.load(Relaxed));
        let own_bytes = self.own_bytes - if self.spared.is_some() { spared_bytes } else { 0 };
        self.node.bytes.load(Relaxed).saturating_sub(spared_bytes) > bytes && own_bytes > bytes / self.cores
    }

    /// Spares a client if it alone is the reason why the node is above the limit, and no other one is spared.
    pub fn spare(&mut self, conn: u64, held: usize) {
        let (all, half) = (self.node.bytes.load(Relaxed), self.max_bytes / 2);
        if held > half
            && self.now_ms >= self.node.crowded_until_ms.load(Relaxed)
            && all.saturating_sub(held) <= half
            && self.node.spared_bytes.compare_exchange(0, held, Relaxed, Relaxed).is_ok()
        {
            self.spared = Some(conn);
        }
    }

    /// Notes that more commands are postponed on this core than one client can have sent. Their clients may hold little
    /// only because the replies are not made yet, so for a while no client is spared for being the only large one.
    pub fn note_crowded(&self) {
        const LASTS_MS: u64 = 200;
        self.node.crowded_until_ms.store(self.now_ms + LASTS_MS, Relaxed);
    }

    /// Whether this core's clients count as holding so much, here and in the node's sum.
    pub(super) fn counts(&self, bytes: usize) -> bool {
        self.own_bytes == bytes && (bytes..=isize::MAX as usize).contains(&self.node.bytes.load(Relaxed))
    }

    pub fn spared(&self) -> Option<u64> {
        self.spared
    }

    pub fn note_progress(&self) {
        self.node.progress_ms.store(self.now_ms, Relaxed);
    }

    /// The client that was making progress may be gone, so the next client in the queue need not wait for it.
    pub fn forget_progress(&self) {
        self.node.progress_ms.store(0, Relaxed);
    }

    pub fn ms_since_progress(&self) -> u64 {
        self.now_ms.saturating_sub(self.node.progress_ms.load(Relaxed))
    }
}
