//! The messages about blocked clients: between their cores, the owners of their keys, and the cores of writers.

use crate::shard::call::ClientId;
use crate::shard::latch::LatchTarget;
use crate::shard::ready_keys::Key;
use crate::shard::waiters::Awaited;
use haypile_base::slot::ShardId;
use std::time::Instant;

pub enum Waiting {
    /// To the owner of some keys of a blocked command.
    Tell {
        client: ClientId,
        shard: ShardId,
        news: BlockedUpdate,
    },
    /// From there: it is registered.
    Known {
        conn: u64,
    },
    /// From there: one of its keys was written, so it runs again. `number` counts the wake-ups of the shard.
    Wake {
        conn: u64,
        shard: ShardId,
        number: u64,
    },
    /// From the core of a command that has written these keys after `began`: send `Served` once the clients that were
    /// blocked on them are served.
    AwaitServed {
        client: ClientId,
        seq: u64,
        names: LatchTarget,
        began: Instant,
    },
    Served {
        conn: u64,
        seq: u64,
    },
}

/// What has become of a blocked command.
#[derive(Clone)]
pub enum BlockedUpdate {
    /// Wake it when these keys get such a value. Answered by `Known`.
    Blocked(Awaited, Vec<Key>),
    /// It has found nothing after the wake-up with this number, and keeps its position in the queue.
    FoundNothing(u64),
    /// It was woken, and may not run for now.
    Postponed,
    /// It has what it waited for, and is answered later.
    Served,
    /// It is answered, or its client gone.
    Ended,
}
