//! A command that waits, and how far it has got.

use super::attempt::{Attempt, Sender};
use super::pending_reads::Brought;
use super::wait_times::WaitTimes;
use crate::scheduler::context::Context;
use crate::shard::call::{ClientId, OwnedCall};
use crate::shard::snapshot::ReaderGuard;
use crate::shard::state::{Shard, WriteKind};
use haypile_base::limits;
use haypile_base::limits::pacing::{OVERDUE_MS, RESUMED_PER_TURN_MAX_BYTES, SMALL_REQUEST_BYTES};
use haypile_base::metrics::slow::Cause;
use haypile_commands::command::flag;
use haypile_storage::binlog::Lsn;

/// What a task waits for. Only that event may wake the task.
pub(super) enum WaitsFor {
    /// The shard to accept its write. The task is in `LocalShard::stalled_writes`.
    Shard,
    /// The clients that are blocked on its keys, which are served first.
    BlockedClients,
    /// The latches on its keys: their release, or its own turn to hold them.
    Latches,
    /// Latches of its own, with which it goes to the pool.
    LatchesForPool,
    /// Cold reads.
    Disk,
    /// Room for its reply. The task is in `Postponed`.
    Replies,
    /// Its run on the pool. The guard keeps the generations that it may read from being erased. If the command writes
    /// nothing, its reply depends on the log up to `read_upto`.
    Pool { _reading: ReaderGuard, read_upto: Lsn },
    /// Its large commit.
    Commit,
}

impl WaitsFor {
    /// What a task waits for after this attempt, and what the slow log calls that wait.
    pub fn after(attempt: &Attempt) -> (WaitsFor, Cause) {
        match attempt {
            Attempt::Done(..) => unreachable!("a finished command does not wait"),
            Attempt::Stalled => (WaitsFor::Shard, Cause::WriteStall),
            Attempt::Awaited(_) => (WaitsFor::BlockedClients, Cause::Keys),
            Attempt::Latched => (WaitsFor::Latches, Cause::Keys),
            Attempt::Cold(_) => (WaitsFor::Disk, Cause::Disk),
            Attempt::TooLong => (WaitsFor::Replies, Cause::LongCommand),
            Attempt::Postponed | Attempt::LacksMemory => (WaitsFor::Replies, Cause::Replies),
        }
    }
}

/// What is known about the time that a command takes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Length {
    Short,
    /// Longer than a turn.
    Long,
    /// Long, and admitted to the window of long commands.
    InWindow,
}

pub(super) struct Task {
    pub client: ClientId,
    pub seq: u64,
    pub call: OwnedCall,
    pub write: bool,
    /// Whether this node was a replica when the command arrived.
    pub was_replica: bool,
    /// Its reply need not wait for replicas, although those of other tables do.
    pub is_async: bool,
    pub waits_for: WaitsFor,
    pub length: Length,
    /// Holds latches on its keys.
    pub latched: bool,
    /// It has already waited once for a latch without requesting one. If it meets another, it queues a request of its
    /// own.
    pub passed: bool,
    /// How often it has waited for a ready key.
    pub yielded: u8,
    /// How often it has waited for reads from disk, and what these have brought.
    pub cold_rounds: u8,
    pub brought: Option<Brought>,
    /// It has waited for clients to read long replies, and does not do so again.
    pub has_awaited_memory: bool,
    pub times: WaitTimes,
}

impl Task {
    pub fn new((client, seq): (ClientId, u64), call: OwnedCall, was_replica: bool, is_async: bool) -> Task {
        let write = call.call().writes();
        Task {
            client,
            seq,
            call,
            write,
            was_replica,
            is_async,
            waits_for: WaitsFor::Shard,
            length: Length::Short,
            latched: false,
            passed: false,
            yielded: 0,
            cold_rounds: 0,
            brought: None,
            has_awaited_memory: false,
            times: WaitTimes::default(),
        }
    }

    /// Whether the shard would take its writes only from the reserve. That is not for commands on the pool, which would
    /// keep their keys latched until the shard takes all writes again.
    pub fn needs_reserve(&self, shard: &Shard) -> bool {
        let deletes = !self.call.command.spec.has(flag::DENYOOM);
        self.write
            && !shard.may_write(WriteKind::Piece { deletes })
            && !shard.is_full()
            && !shard.has_failed()
    }

    /// Whether a stalled write is not to be tried in this turn.
    pub fn stays_stalled(&self, shard: &Shard) -> bool {
        let is_turn_full = shard.log.pending_bytes() >= RESUMED_PER_TURN_MAX_BYTES
            && !shard.is_full()
            && !shard.has_failed();
        self.length != Length::Short && self.needs_reserve(shard)
            || is_turn_full && self.call.bytes.len() >= SMALL_REQUEST_BYTES
    }

    pub fn is_overdue(&self, context: &Context) -> bool {
        self.times.total_ms(context) >= OVERDUE_MS && self.call.spans.len() <= limits::ARGS_PER_TURN_MAX
    }

    pub fn sender(&self) -> Sender {
        Sender { client: self.client, yields: self.yielded < limits::READY_KEY_WAITS_MAX }
    }
}
