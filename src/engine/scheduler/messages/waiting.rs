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
    /// From the keys' owner: the blocked command is registered.
    Known {
        conn: u64,
    },
    /// From the keys' owner: a key was written, so the blocked command runs again. `number` counts the wake-ups of the
    /// shard.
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
    /// The command is to be woken when one of the keys gets the awaited kind of value. Answered by `Known`.
    Blocked(Awaited, Vec<Key>),
    /// The command has found nothing after the wake-up with this number, and keeps its position in the queue.
    FoundNothing(u64),
    /// The command was woken, but may not run for now.
    Postponed,
    /// The command has what it waited for, and is answered later.
    Served,
    /// The command is answered, or its client has disconnected.
    Ended,
}
