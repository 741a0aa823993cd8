//! One client connection, and the set of a core's connections with the queues of those that need attention.

use super::affinity::CoreAffinity;
use super::input::Input;
use super::log_waits::LogWaits;
use super::memory::BufferMemory;
use super::pending::{LogWait, Pending, ReplyOptions, ReplyTicket};
use crate::request::node::Node;
use crate::request::session::{ReplyMode, Session};
use bytes::Bytes;
use haypile_base::config::OutputLimit;
use haypile_base::limits;
use haypile_base::resp::parse::Parser;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::{CoreId, ShardId};
use haypile_io::runtime::reaper;
use haypile_io::runtime::ring::SocketId;
use haypile_io::tls::stream::Stream;
use haypile_storage::binlog::Lsn;
use rustc_hash::FxHashMap;
use slab::Slab;
use std::collections::VecDeque;
use std::ops::{Index, IndexMut};
use std::sync::Arc;

mod checks;
mod eviction;

/// What happened to one command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flow {
    Next,
    /// The command cannot start yet. It and everything behind it stay in the input buffer.
    Blocked,
    /// As `Blocked`, because this core or a lane is overloaded: retried in turn.
    Starved,
    /// The command closes the connection.
    Ends,
}

/// Why a connection waits for its turn.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Starved {
    /// Its time slice is over, and nothing else is in its way.
    OfTime,
    /// `Flow::Starved`.
    OfCapacity,
}

/// What the unanswered commands of a connection, and those behind them, wait for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitsFor {
    /// All have begun, and will end.
    Nothing,
    /// Earlier commands, or their turn. WAIT and a blocking command at another node count as that at first, because they
    /// are often answered at once.
    Server,
    /// A key, replicas, a rate limit or the end of a pause. That may last, so the client may give up.
    Others,
}

/// A command that was forwarded to another node.
#[derive(Debug)]
pub struct RemoteCommand {
    pub peer: Arc<Peer>,
    pub link: u64,
    /// The number of its reply.
    pub seq: u64,
    /// It is a blocking command.
    pub waits: bool,
}

/// A client connection, owned by one core.
pub struct Connection {
    /// Identifies the connection to other cores and to work that finishes later. Never reused.
    pub id: u64,
    pub socket: SocketId,
    /// `None`: the connection is not encrypted.
    pub tls: Option<Box<Stream>>,
    pub session: Session,
    pub parser: Parser,
    /// Bytes received and not yet used by a command that ran.
    pub input: Input,
    /// The keys of the commands in this many bytes of `input` have been prefetched.
    pub looked_at: usize,
    pub pending: Pending,
    /// For each other node, the last command of this connection that was forwarded to it.
    pub forwarded: Vec<RemoteCommand>,
    /// The command under way must be answered before the next one starts.
    pub barrier: bool,
    /// `input` holds commands that could not start yet.
    pub blocked: bool,
    /// It is in `Connections::starved`, and runs nothing before its turn.
    pub(crate) starved: Option<Starved>,
    /// It has written too fast, and runs nothing before this monotonic time.
    pub(crate) paced_until_ms: u64,
    /// What it has sent lately, and the period in which it last did: see `note_input`.
    recent_input: (usize, u64),
    /// It came beyond `maxclients`, and has not shown that it is another node's.
    pub(crate) is_in_reserve: bool,
    /// A command has waited in vain for its slot. Those that had arrived by then do not each wait as long again.
    pub(crate) has_waited_in_vain: bool,
    pub paused: bool,
    /// As of the last time that its output was visited. Kept only while it has input that waits, or has ended.
    pub(crate) waits_for: WaitsFor,
    /// The client sends nothing more: see `serve/departure.rs`.
    pub ended: bool,
    /// It has ended, and its socket is closed. Replies are dropped.
    pub(crate) is_broken: bool,
    /// Of a link: this side is closed once all output is sent.
    pub(crate) is_half_closing: bool,
    /// Runs no more commands, and is closed once all replies are sent.
    pub closing: bool,
    /// Is closed at the end of this turn, even with replies outstanding.
    pub closing_now: bool,
    /// The client sent SHUTDOWN. Its socket stays open until the process exits, so that the client sees the
    /// exit as the end of the connection.
    pub asked_to_stop: bool,
    /// The connection is in `Connections::sendable`.
    output_queued: bool,
    /// The log position that the output waits for, as registered in `Connections::log_waits`.
    log_wait: Option<LogWait>,
    /// Buffer of an earlier send, reused for the next replies.
    pub spare: Vec<u8>,
    pub affinity: CoreAffinity,
    /// The core to move to as soon as the connection is quiet.
    pub move_to: Option<CoreId>,
    /// The socket is being detached from the ring: no command runs, and received bytes are only stored.
    pub leaving: bool,
    /// Since when the unsent replies have exceeded the soft limit.
    over_soft_since_ms: Option<u64>,
    /// This connection's share of `Connections::ahead_bytes`.
    pub(super) ahead_bytes: usize,
    /// The size of the buffer that the ring is sending.
    pub sending_bytes: usize,
    /// This connection's share of `Connections::memory`.
    counted_bytes: usize,
    /// That share counts among the bytes of stalled clients.
    counts_as_stalled: bool,
    /// It is not read until there is memory for more of its input: see `backpressure.rs`.
    pub(super) awaits_memory: bool,
    /// How many of the session's commands `counts::count_commands` has dealt with.
    pub(super) counted_commands: u64,
}

impl Connection {
    pub fn new(id: u64, socket: SocketId, session: Session) -> Connection {
        Connection {
            id,
            socket,
            tls: None,
            session,
            parser: Parser::new(),
            input: Input::default(),
            looked_at: 0,
            pending: Pending::default(),
            forwarded: Vec::new(),
            barrier: false,
            blocked: false,
            starved: None,
            paced_until_ms: 0,
            recent_input: (0, 0),
            is_in_reserve: false,
            has_waited_in_vain: false,
            paused: false,
            ended: false,
            closing: false,
            closing_now: false,
            asked_to_stop: false,
            output_queued: false,
            log_wait: None,
            spare: Vec::new(),
            affinity: CoreAffinity::default(),
            move_to: None,
            leaving: false,
            over_soft_since_ms: None,
            waits_for: WaitsFor::Nothing,
            is_broken: false,
            is_half_closing: false,
            ahead_bytes: 0,
            sending_bytes: 0,
            counted_bytes: 0,
            counts_as_stalled: false,
            awaits_memory: false,
            counted_commands: 0,
        }
    }

    /// Counts its input. Each period halves what came before.
    pub(crate) fn note_input(&mut self, bytes: usize, monotonic_ms: u64) {
        let ((before, then), now) = (self.recent_input, monotonic_ms / limits::pacing::BUSY_WITHIN_MS);
        self.recent_input = (bytes + (before >> now.saturating_sub(then).min(31)), now);
        self.has_waited_in_vain = false;
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.recent_input.0 >= limits::pacing::BUSY_BYTES
    }

    /// The link on which `peer` has an unanswered command of this connection.
    pub fn link_in_use(&self, peer: &Arc<Peer>) -> Option<u64> {
        let last = self.forwarded.iter().find(|of| of.peer == *peer)?;
        self.pending.awaits(last.seq).then_some(last.link)
    }

    pub fn note_forwarded(&mut self, peer: &Arc<Peer>, link: u64, seq: u64, waits: bool) {
        if let Some(last) = self.forwarded.iter_mut().find(|of| of.peer == *peer) {
            return (last.link, last.seq, last.waits) = (link, seq, waits);
        }
        self.forwarded.retain(|of| self.pending.awaits(of.seq));
        self.forwarded.push(RemoteCommand { peer: peer.clone(), link, seq, waits });
    }

    /// Whether the next reply may never come: it is that of WAIT, or of a blocking command at another node.
    pub fn may_wait_forever(&self) -> bool {
        self.pending.awaits_replicas() || self.blocking_link().is_some()
    }

    /// The link on which an unanswered blocking command was last sent.
    pub(crate) fn blocking_link(&self) -> Option<u64> {
        self.forwarded.iter().find(|of| of.waits && self.pending.awaits(of.seq)).map(|of| of.link)
    }

    /// Whether the connection is between two commands: every reply sent, no partial command read, not
    /// blocked.
    pub fn is_quiet(&self) -> bool {
        let idle = self.pending.is_empty() && self.pending.out.is_empty() && self.input.is_empty();
        idle && !(self.barrier || self.blocked || self.paused || self.ended || self.closing)
    }

    /// Whether nothing is left to do for this connection when a send has completed.
    pub fn is_served(&self) -> bool {
        let is_counted = self.ahead_bytes > 0 || self.counted_bytes > limits::INPUT_KEEP_BYTES;
        let has_more = self.tls.is_some() || self.is_half_closing;
        self.is_quiet() && !has_more && self.over_soft_since_ms.is_none() && !is_counted
    }

    /// The memory of its buffers, and of the commands that it has queued since MULTI.
    #[inline]
    pub fn held_bytes(&self) -> usize {
        let queued_bytes = self.session.transaction.queue.as_ref().map_or(0, |queue| queue.size_bytes());
        let input_bytes = self.input.held_bytes() + self.parser.held_bytes() + queued_bytes;
        input_bytes + self.pending.held_bytes() + self.spare.capacity() + self.sending_bytes
    }

    /// Whether `maxmemory-clients` applies to it. The connections of nodes carry the commands of many clients.
    pub fn is_evictable(&self) -> bool {
        let session = &self.session;
        !(session.no_evict
            || session.is_primary
            || session.is_own
            || session.is_forwarded
            || session.link.is_some())
    }

    /// However long a client has waited for a reply, it cannot read it before it is sent.
    fn is_stalled(&self, now_ms: u64) -> bool {
        let has_new_reply = self.output_queued && self.sending_bytes == 0 && !self.pending.out.is_empty();
        now_ms > self.session.last_command_ms + STALLED_MS && !has_new_reply
    }

    /// Frees the buffers that are kept for the next commands.
    fn trim(&mut self) {
        self.input.trim();
        self.pending.trim();
        self.spare = Vec::new();
    }

    /// How to send the reply of the command that starts now. Uses up a CLIENT REPLY SKIP, so it is not for a
    /// command that may be tried again.
    pub fn take_reply_options(&mut self) -> ReplyOptions {
        let silent = self.session.reply_mode != ReplyMode::On;
        if self.session.reply_mode == ReplyMode::SkipNext {
            self.session.reply_mode = ReplyMode::On;
        }
        ReplyOptions { protocol: self.session.protocol, silent }
    }

    /// Answers the command that starts now, with a reply that waits for no log.
    pub(crate) fn reply(&mut self, reply: Reply) {
        let options = self.take_reply_options();
        self.pending.reply(options, reply, None);
    }

    /// Counts where a command ran (`None`: on several cores). If nearly all run on one other core, the connection is
    /// to move there.
    pub fn note_affinity(&mut self, core: Option<CoreId>, node: &Node) {
        if node.cores == 1 || self.session.shard_aware || !node.config.move_connections {
            return;
        }
        if let Some(core) = self.affinity.note(core) {
            self.move_to = (core != node.core).then_some(core);
        }
    }

    /// Whether the unsent replies exceed `client-output-buffer-limit`.
    pub fn over_output_limit(&mut self, limit: &OutputLimit, monotonic_ms: u64) -> bool {
        let unsent_bytes = self.pending.unsent_bytes() as u64;
        let over_soft = limit.soft_bytes > 0 && unsent_bytes > limit.soft_bytes;
        let since_ms = match (over_soft, self.over_soft_since_ms) {
            (false, _) => None,
            (true, since) => since.or(Some(monotonic_ms)),
        };
        self.over_soft_since_ms = since_ms;
        let soft_ms = u64::from(limit.soft_s) * 1000;
        let too_long = since_ms.is_some_and(|since| monotonic_ms.saturating_sub(since) > soft_ms);
        too_long || (limit.hard_bytes > 0 && unsent_bytes > limit.hard_bytes)
    }

    /// Keeps a sent buffer for reuse, unless a large reply has grown it.
    pub fn keep_spare(&mut self, mut buffer: Vec<u8>) {
        const KEEP_MAX_BYTES: usize = 64 * 1024;
        if buffer.capacity() <= KEEP_MAX_BYTES {
            buffer.clear();
            self.spare = buffer;
        } else {
            reaper::free_buffer(buffer);
        }
    }
}

/// Position of a connection in its core's `Connections`. Reused after the connection is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnIndex(usize);

/// The connections of one core.
#[derive(Default)]
pub struct Connections {
    slab: Slab<Connection>,
    by_socket: FxHashMap<SocketId, ConnIndex>,
    last_serial: u64,
    /// Ids of blocked connections to retry.
    runnable: VecDeque<u64>,
    /// Ids of the connections that wait for their turn; some are retried every turn.
    starved: VecDeque<u64>,
    /// Connections to visit when replies are sent: they have bytes to send, or are closing.
    sendable: Vec<ConnIndex>,
    /// Connections that are being sent a long reply, whose next parts may come at any time. They are visited
    /// every turn.
    long_outputs: Vec<ConnIndex>,
    log_waits: LogWaits,
    /// The bytes buffered for clients that send a long pipeline before they read any reply; see
    /// `backpressure.rs`.
    ahead_bytes: usize,
    pub memory: BufferMemory,
    /// Ids of the connections that wait for memory, oldest first.
    pub(super) awaiting_memory: Vec<u64>,
    /// Ids of those that came beyond `maxclients`, oldest first. Some may have left the reserve.
    pub(super) reserve: VecDeque<u64>,
}

/// Connections blocked by overload that are retried in one turn. Most have to wait again.
const STARVED_PER_TURN_MAX: usize = 64;

/// Buffers are counted in whole units, so that those of short commands seldom change the node's counter.
const COUNTED_UNIT_BYTES: usize = 4 << 10;
/// A client that has neither sent nor received anything for this long counts as stalled.
const STALLED_MS: u64 = 200;

/// A connection's id is a serial number, shifted left by this, over the connection's index.
const INDEX_BITS: u32 = 24;

impl Connections {
    /// Whether no further index is left.
    pub fn is_full(&self) -> bool {
        self.slab.len() >= 1 << INDEX_BITS
    }

    /// Adds a connection and gives it a new id.
    pub fn insert(&mut self, mut connection: Connection) -> ConnIndex {
        let entry = self.slab.vacant_entry();
        let index = ConnIndex(entry.key());
        assert!(index.0 < 1 << INDEX_BITS, "the limit on descriptors is far below this");
        self.last_serial += 1;
        connection.id = self.last_serial << INDEX_BITS | index.0 as u64;
        (connection.output_queued, connection.awaits_memory, connection.starved) = (false, false, None);
        self.by_socket.insert(connection.socket, index);
        entry.insert(connection);
        index
    }

    pub fn remove(&mut self, index: ConnIndex) -> Connection {
        self.note_ahead(index, 0);
        self.set_counted(index, 0);
        let connection = self.slab.remove(index.0);
        if connection.input.granted > 0 {
            self.memory.forget_progress();
        }
        self.by_socket.remove(&connection.socket);
        connection
    }

    /// The connection with this id, unless it is gone.
    pub fn by_id(&self, id: u64) -> Option<ConnIndex> {
        let index = (id & ((1 << INDEX_BITS) - 1)) as usize;
        self.slab.get(index).filter(|connection| connection.id == id).map(|_| ConnIndex(index))
    }

    pub(crate) fn has_waited_in_vain(&self, ticket: ReplyTicket) -> bool {
        self.by_id(ticket.conn()).is_some_and(|index| self[index].has_waited_in_vain)
    }

    pub(crate) fn note_waited_in_vain(&mut self, ticket: ReplyTicket) {
        if let Some(index) = self.by_id(ticket.conn()) {
            self[index].has_waited_in_vain = true;
        }
    }

    /// Stops the timer of a command that now waits on purpose.
    pub(crate) fn pause_timer(&mut self, ticket: ReplyTicket) {
        if let Some(timer) = self.by_id(ticket.conn()).and_then(|at| self[at].pending.timer(ticket.seq())) {
            timer.pause();
        }
    }

    pub fn by_socket(&self, socket: SocketId) -> Option<ConnIndex> {
        self.by_socket.get(&socket).copied()
    }

    pub fn iter(&self) -> impl Iterator<Item = (ConnIndex, &Connection)> {
        self.slab.iter().map(|(index, connection)| (ConnIndex(index), connection))
    }

    pub(crate) fn select(&self, is_meant: impl Fn(&Connection) -> bool) -> Vec<ConnIndex> {
        self.iter().filter(|(_, of)| is_meant(of)).map(|(index, _)| index).collect()
    }

    /// Closes connections gracefully: they get their outstanding replies and run no further command.
    pub fn close_gracefully(&mut self, indexes: Vec<ConnIndex>) {
        for index in indexes {
            self[index].closing = true;
            self.queue_output(index);
        }
    }

    /// Closes a connection at the end of this turn, even with replies outstanding.
    pub fn close_now(&mut self, index: ConnIndex) {
        let connection = &mut self[index];
        // A connection that is moving to another core has no replies outstanding.
        (connection.closing, connection.closing_now) = (true, !connection.leaving);
        self.queue_output(index);
    }

    /// As `close_now`, by the id of a link's connection, if it has one.
    pub(crate) fn close_link(&mut self, conn: Option<u64>) {
        conn.and_then(|conn| self.by_id(conn)).into_iter().for_each(|index| self.close_now(index));
    }

    /// Returns false if the link has no connection.
    pub(crate) fn send_on_link(&mut self, conn: Option<u64>, bytes: &Bytes) -> bool {
        let Some(index) = conn.and_then(|conn| self.by_id(conn)) else { return false };
        self[index].pending.interject_shared(bytes);
        self.queue_output(index);
        true
    }

    /// Keeps a connection's next commands from overtaking this one. None if the command is answered already, or its client
    /// is gone: then no reply would lift the barrier.
    pub(crate) fn make_barrier(&mut self, ticket: ReplyTicket) -> Option<ConnIndex> {
        let index = self.by_id(ticket.conn()).filter(|index| self[*index].pending.awaits(ticket.seq()))?;
        self[index].barrier = true;
        Some(index)
    }

    /// Makes a connection try again to run the commands that have arrived.
    pub fn retry(&mut self, id: u64) {
        // Several replies often come at once.
        if self.runnable.back() != Some(&id) {
            self.runnable.push_back(id);
        }
    }

    /// Makes connections wait for their forwarded commands. One of these may be retried on a route that is
    /// quicker now, and later commands must not overtake it.
    pub fn await_forwarded(&mut self) {
        for (_, connection) in &mut self.slab {
            let pending = &connection.pending;
            connection.barrier |= connection.forwarded.iter().any(|of| pending.awaits(of.seq));
        }
    }

    /// Makes connections wait for all their commands under way. The next ones may take a quicker route, and
    /// must not overtake them.
    pub fn await_all(&mut self) {
        self.slab.iter_mut().for_each(|(_, connection)| connection.barrier |= !connection.pending.is_empty());
    }

    /// Makes the links of other nodes wait for a fence if this node has gained slots. Those nodes may have
    /// sent commands on these slots behind others that this node has refused. The refused ones will be
    /// retried, and must not be overtaken.
    pub fn await_fences(&mut self, has_new_slots: impl Fn() -> bool) {
        let sessions = self.slab.iter_mut().map(|(_, connection)| &mut connection.session);
        let mut refused = sessions.filter(|session| session.was_refused).peekable();
        if refused.peek().is_some() && has_new_slots() {
            refused.for_each(|session| (session.awaits_fence, session.was_refused) = (true, false));
        }
    }

    /// Retries all blocked connections: the reason may have gone.
    pub fn retry_blocked(&mut self) {
        let blocked = self.slab.iter().filter(|(_, connection)| connection.blocked);
        self.runnable.extend(blocked.map(|(_, connection)| connection.id));
    }

    pub(crate) fn starve(&mut self, index: ConnIndex, why: Starved) {
        self[index].blocked = true;
        if self[index].starved.replace(why).is_none() {
            self.starved.push_back(self[index].id);
        }
    }

    pub(crate) fn pace(&mut self, id: u64, until_ms: u64) {
        if let Some(index) = self.by_id(id) {
            self[index].paced_until_ms = self[index].paced_until_ms.max(until_ms);
        }
    }

    /// How many connections are to be retried now.
    pub fn begin_retries(&mut self) -> usize {
        self.runnable.len()
    }

    /// How many starved connections may be retried in this turn.
    pub(crate) fn starved_count(&self) -> usize {
        self.starved.len().min(STARVED_PER_TURN_MAX)
    }

    /// The starved connection whose turn it is. None if it is gone.
    pub(crate) fn next_starved(&mut self) -> Option<ConnIndex> {
        let index = self.starved.pop_front().and_then(|id| self.by_id(id))?;
        self[index].starved = None;
        Some(index)
    }

    /// The next connection to retry. None if it is gone.
    pub fn next_retry(&mut self) -> Option<ConnIndex> {
        let id = self.runnable.pop_front()?;
        self.by_id(id)
    }

    /// Queues a connection to be visited when this turn's replies are sent. Whatever fills its buffers ends with this,
    /// so they are counted here.
    pub fn queue_output(&mut self, index: ConnIndex) {
        let Some(connection) = self.slab.get_mut(index.0) else { return };
        if !std::mem::replace(&mut connection.output_queued, true) {
            self.sendable.push(index);
        }
        self.count_buffers(index);
    }

    /// Counts what a connection holds now. If that takes the node above `maxmemory-clients`, clients are disconnected.
    #[inline]
    pub fn count_buffers(&mut self, index: ConnIndex) {
        let connection = &self[index];
        let (before, held_bytes) = (connection.counted_bytes, connection.held_bytes());
        if held_bytes.wrapping_sub(before) >= COUNTED_UNIT_BYTES && self.recount(index) > before {
            self.evict_if_above();
        }
    }

    fn recount(&mut self, index: ConnIndex) -> usize {
        let connection = &self[index];
        let counts = connection.is_evictable() && !connection.closing_now;
        let bytes =
            if counts { connection.held_bytes() / COUNTED_UNIT_BYTES * COUNTED_UNIT_BYTES } else { 0 };
        self.set_counted(index, bytes);
        bytes
    }

    fn set_counted(&mut self, index: ConnIndex, bytes: usize) {
        let before = std::mem::replace(&mut self[index].counted_bytes, bytes);
        if before != bytes {
            // Messages can pile up for a client that is as stalled as before.
            let gets_on = bytes < before || !self[index].is_stalled(self.memory.now_ms);
            if gets_on && std::mem::take(&mut self[index].counts_as_stalled) {
                self.memory.forget_stalled_bytes(before);
            }
            self.memory.change(self[index].id, before, bytes);
        }
    }

    /// Frees the buffers that connections keep for their next commands.
    pub fn trim_buffers(&mut self) {
        for index in self.select(|of| of.counted_bytes > 0) {
            self[index].trim();
            self.recount(index);
        }
    }

    pub fn count_stalled(&mut self) {
        let mut bytes = 0;
        for (_, connection) in &mut self.slab {
            connection.counts_as_stalled = connection.is_stalled(self.memory.now_ms);
            bytes += if connection.counts_as_stalled { connection.counted_bytes } else { 0 };
        }
        self.memory.set_stalled_bytes(bytes);
    }

    /// Notes what the rest of a connection's output waits for: a log, or parts of a long reply.
    pub fn await_output(&mut self, index: ConnIndex, log_wait: Option<LogWait>, is_long: bool) {
        if is_long {
            self.long_outputs.push(index);
        }
        let connection = &mut self.slab[index.0];
        if let Some(wait) = log_wait.filter(|_| log_wait != connection.log_wait) {
            self.log_waits.add(wait, connection.id);
        }
        connection.log_wait = log_wait;
    }

    /// Holds all unsent replies until a log has reached this position.
    pub fn hold_replies(&mut self, log_wait: LogWait) {
        for (_, connection) in &mut self.slab {
            let session = &connection.session;
            // Subscribers, monitors and links get no replies to writes that could still be lost.
            if !session.only_listens() && !session.monitoring && session.link.is_none() {
                connection.pending.hold(log_wait);
            }
        }
    }

    /// Queues the connections whose output may continue although no further command was answered.
    pub fn queue_awaited_output(&mut self, acknowledgeable: impl Fn(ShardId) -> Lsn) {
        for index in std::mem::take(&mut self.long_outputs) {
            self.queue_output(index);
        }
        for (log_wait, conn) in self.log_waits.ended(acknowledgeable) {
            let Some(index) = self.by_id(conn) else { continue };
            self[index].log_wait.take_if(|awaited| *awaited == log_wait);
            self.queue_output(index);
        }
    }

    /// Sets the bytes buffered for a client that does not read its replies, and returns the sum for all such
    /// clients.
    pub fn note_ahead(&mut self, index: ConnIndex, bytes: usize) -> usize {
        let before = std::mem::replace(&mut self[index].ahead_bytes, bytes);
        self.ahead_bytes = self.ahead_bytes + bytes - before;
        self.ahead_bytes
    }

    /// Queues the connections whose sockets are not being read: other connections may have freed the memory
    /// that they wait for. And those that have ended, whose WAIT may have turned out to block.
    pub fn queue_paused(&mut self) {
        self.select(|of| of.paused || of.ended).into_iter().for_each(|index| self.queue_output(index));
    }

    /// The connections whose output is queued. The caller returns the list with `give_back`.
    pub fn take_sendable(&mut self) -> Vec<ConnIndex> {
        std::mem::take(&mut self.sendable)
    }

    /// Reuses the memory of a list, and keeps the connections that were queued meanwhile.
    pub fn give_back(&mut self, mut sendable: Vec<ConnIndex>) {
        sendable.clear();
        sendable.append(&mut self.sendable);
        self.sendable = sendable;
    }

    /// The connection, if it still exists. Its output is not queued any more.
    pub fn begin_output(&mut self, index: ConnIndex) -> Option<&mut Connection> {
        let connection = self.slab.get_mut(index.0)?;
        connection.output_queued = false;
        Some(connection)
    }

    /// Whether there is something to do for a connection in the next turn.
    pub fn has_work(&self) -> bool {
        !self.runnable.is_empty() || !self.starved.is_empty() || !self.sendable.is_empty()
    }

    pub fn awaits_output(&self) -> bool {
        !self.long_outputs.is_empty() || !self.log_waits.is_empty()
    }
}

impl Index<ConnIndex> for Connections {
    type Output = Connection;

    fn index(&self, index: ConnIndex) -> &Connection {
        &self.slab[index.0]
    }
}

impl IndexMut<ConnIndex> for Connections {
    fn index_mut(&mut self, index: ConnIndex) -> &mut Connection {
        &mut self.slab[index.0]
    }
}
