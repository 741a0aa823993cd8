//! `Message`: everything that cores, and the threads beside them, send each other. All of it is owned data in closed
//! enums.
//!
//! Sending never blocks. If the lane (the queue to the receiver) is full, the message stays in the sender's outbox, in
//! order, and the sender stops reading its sockets until the lane has capacity again.

pub mod calls;
pub mod multi_shard;
pub mod replication;
pub mod requests;
pub mod tracking;
pub mod waiting;

use crate::routing::topology::SlotMap;
pub use crate::shard::call::{Call, ClientId, MultiShardId, OwnedCall};
pub use crate::shard::encoded::ShardWork;
use bytes::Bytes;
pub use calls::{Answer, Calls};
use haypile_base::error::ClientError;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::{CoreId, ShardId};
pub use multi_shard::{
    Computed, Fetch, Fetched, LargeCommandPlan, LargeCommandRoute, NodeCommand, ParticipantWork, Step,
    StepDone,
};
pub use replication::{
    CopiedShard, LinkId, Relocate, Repair, Replicate, Replicated, ReplicationSnapshot, ShardBatch,
    SlotPosition, StoreState,
};
pub use requests::{
    ClientCondition, ClientFilter, CodisRequest, CoreRequest, CoreResponse, FailoverPlan, KeyMove,
    KeysToMove, LogEnd, Migration, PatternDeleteRequest, RangeRequest, Ranged, ReplicationRequest, Requester,
    ScanRequest, SlotsRequest, TableKeys, TableRates,
};
use std::sync::Arc;
pub use tracking::{Tracker, Tracking};

/// Everything that travels between cores. `Ask` carries a request and `Tell` its response; `ticket` is the requester's
/// number for the request.
pub enum Message {
    Calls(Calls),
    Answers(Vec<Answer>),
    /// A client has written too fast on several shards. Its next commands are to wait until this monotonic time.
    Paced {
        conn: u64,
        until_ms: u64,
    },
    /// Sent ahead of a reply, for the slow log: what the command has mainly waited for.
    Waited {
        conn: u64,
        seq: u64,
        cause: haypile_base::metrics::slow::Cause,
    },
    /// From a client's core to every core: the client has disconnected before all its commands were answered.
    Disconnected(ClientId),
    Step(Step),
    StepDone(StepDone),
    Ask {
        from: CoreId,
        ticket: u64,
        ask: CoreRequest,
    },
    Tell {
        ticket: u64,
        core: CoreId,
        tell: CoreResponse,
    },
    Waiting(waiting::Waiting),
    Monitoring(Monitoring),
    Tracking(Tracking),
    PubSub(haypile_commands::pubsub::publishing::Message),
    /// To the replication thread: what clients have published, for the replicas.
    Relay(Vec<haypile_base::keyevent::Publication>),
    Replicate {
        from: LinkId,
        shard: ShardId,
        what: Replicate,
    },
    Replicated {
        ticket: u64,
        shard: ShardId,
        what: Replicated,
    },
    /// From the replication thread to every core: where slots are from now on. Answered by `Assigned`: at once, or with
    /// `drain` when no earlier command uses slots as the map forbids it.
    Slots {
        ticket: u64,
        map: SlotMap,
        drain: bool,
    },
    /// From each core to every core, behind all messages it has sent before: it begins nothing any more that the new
    /// map forbids.
    Barrier {
        ticket: u64,
    },
    /// To the replication thread: no command that was begun before still uses slots as the map forbids it.
    Assigned {
        ticket: u64,
        core: CoreId,
    },
    /// To the replication thread: connect this link of the core to another node. The connection comes as any other that
    /// moves here.
    Connect {
        core: CoreId,
        link: u64,
        peer: Arc<Peer>,
    },
    /// The replication thread's answer to `Connect` if the other node cannot be reached.
    Unreachable {
        link: u64,
        why: String,
    },
    /// From the first core to the replication thread: the configuration after CONFIG SET.
    Configured(Arc<haypile_base::config::Config>),
    /// From the pool to the client's core: where a large command is to run.
    Planned {
        number: u64,
        planned: Result<LargeCommandRoute, ClientError>,
    },
    /// From the pool to the client's core: the reply and effects of a command that ran there on latched keys; or the
    /// command itself, if it takes longer than a short job may.
    Computed {
        number: u64,
        computed: Result<Computed, OwnedCall>,
    },
}

/// About MONITOR.
pub enum Monitoring {
    /// From any core to the core of a connection in MONITOR mode: one line of its output.
    Line { conn: u64, line: Bytes },
    /// From the core of a connection that has left MONITOR mode to every core: send no more lines. Unrelated to
    /// UNWATCH.
    Unwatch(ClientId),
}
