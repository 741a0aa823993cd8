//! Requests that a core sends to other cores or to the replication thread, and their responses.
//!
//! They travel as `Message::Ask` and `Message::Tell`: see `messages.rs`.

use super::tracking::Tracker;
use crate::routing::placement::Run;
use crate::routing::topology::SlotMap;
use crate::shard::call::ClientId;
use bytes::Bytes;
use haypile_base::config::{Consistency, shared};
use haypile_base::error::ClientError;
use haypile_base::metrics::ranking::Rankings;
use haypile_base::metrics::recording::Recording;
use haypile_base::metrics::slow::CommandLog;
use haypile_base::resp::glob;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::set::TableSlots;
use haypile_base::slot::{CoreId, ShardId, Slot, TableId};
use haypile_commands::change::{Parameters, SharedRequest};
use haypile_commands::program::block::Mark;
use haypile_commands::types::name_range::{Found, NameRange};
use haypile_storage::store::row::Kind;
use haypile_storage::store::tx::KeyMigration;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The sender of a request (a core or the replication thread), and its number for the request.
pub type Requester = (CoreId, u64);

/// A request to one core or to all, each of which sends a `CoreResponse`.
#[derive(Clone)]
pub enum CoreRequest {
    /// All keys of a table that match a pattern. With more than `limit_bytes` of names the response is `TooMany`. `map`
    /// is that of the requesting core, so that all cores respond for the same slots.
    Keys {
        table: TableId,
        map: SlotMap,
        pattern: Bytes,
        limit_bytes: usize,
        /// The search is abandoned once the client has disconnected, which drops the last strong reference.
        client: Weak<()>,
    },
    /// All keys of a slot with this tag, and with the tags of the next keys, as many as fit a response.
    KeysWithTags {
        table: TableId,
        slot: Slot,
        tag: Bytes,
    },
    /// One page of SCAN on one shard.
    Scan(Arc<ScanRequest>),
    /// The first keys of one type in an ordered range.
    Range(Arc<RangeRequest>),
    /// Deletes all keys of one type that match a pattern.
    Sweep(Arc<PatternDeleteRequest>),
    /// `map`: as in `Keys`.
    RandomKey {
        table: TableId,
        map: SlotMap,
        seed: u64,
    },
    /// The number of keys: counted if there are few, else estimated. `map`: as in `Keys`.
    DbSize {
        table: TableId,
        map: SlotMap,
    },
    /// Counts every key of every table, in the background.
    CountKeys,
    CountKeysInSlot {
        table: TableId,
        slot: Slot,
    },
    KeysInSlot {
        table: TableId,
        slot: Slot,
        count: usize,
    },
    /// The number of keys of each of these slots that has any: counted if there are few, else estimated.
    SlotSizes {
        table: TableId,
        from: Slot,
        last: Slot,
    },
    /// The estimated number of keys of each table that has any; never 0.
    Keyspace,
    /// The estimated number of keys of each table that has any, and about how much space its files take.
    TableSizes,
    /// The estimated number of keys of each slot that has any, and about how much space its files take.
    SlotBytes,
    /// The estimated number of keys of each table; in a cluster, of the slots whose primary is this node. Unlike
    /// `Keyspace`, it reads no keys.
    KeyEstimates,
    /// The lines of CLIENT LIST for the `count` clients that were active last, without links between nodes.
    ActiveClients {
        count: usize,
    },
    ClientList(Arc<ClientFilter>),
    /// `by`: the client that asks.
    ClientKill {
        filter: Arc<ClientFilter>,
        by: u64,
    },
    ClientUnblock {
        client: u64,
        error: bool,
    },
    ClientPause {
        until_ms: u64,
        writes_only: bool,
    },
    /// This client has changed the ACL users.
    TakeUsers {
        by: u64,
    },
    /// Takes the newest configuration, after CONFIG SET.
    Configure,
    /// The first core changes the newest configuration, as CONFIG SET does. It responds with a reply if that fails.
    SetParameters(Parameters),
    /// Like `SetParameters`, for all the parameters that the cluster sets.
    TakeParameters(shared::Values),
    /// Like `SetParameters`, for the number of copies and the consistency of the cluster's first table.
    TakeFirstTable(u16, Consistency),
    Stats,
    /// Like `Stats`, with the calls and times of each command and the core's times.
    Report,
    /// The newest entries of the slow log.
    Slow {
        count: usize,
    },
    ResetSlow,
    /// Like `Slow`, for any log of COMMANDLOG.
    CommandLog {
        log: CommandLog,
        count: usize,
    },
    ResetCommandLog(CommandLog),
    ResetStats,
    /// The events that LATENCY shows.
    Events,
    ResetEvents(Vec<haypile_base::metrics::latency::Event>),
    ExpireUntil(u64),
    /// CLIENT TRACKING: this client is told what changes, or with None no longer.
    Track {
        client: ClientId,
        tracker: Option<Tracker>,
    },
    /// CLIENT TRACKING REDIRECT: finds the client that is to receive another client's invalidations.
    FindToTell(u64),
    /// MONITOR: every command is reported to this client from now on. The request for WATCH is `WatchKeys`.
    Watch(ClientId),
    /// Takes part in a recording of hot keys until it ends.
    Record(Arc<Recording>),
    /// WATCH: notes from now on when these keys change. `moves`: they are on their way to another node.
    WatchKeys {
        client: u64,
        table: TableId,
        names: Arc<[Bytes]>,
        moves: bool,
    },
    /// This node is about to serve these slots: latches the keys of their prepare records.
    RecoverTransactions(Arc<TableSlots>),
    /// The distributed transaction with this id must not commit from now on. The response is `Failed` if its decision
    /// is being written.
    AbortTransaction(u64),
    /// The session watches nothing any more.
    StopWatchingKeys(u64),
    /// Ends the move of keys to another node. For the keys in `known`, which may still be here, it is known whether
    /// that node has copies.
    EndMove {
        client: u64,
        known: Arc<BTreeMap<Bytes, KeyMigration>>,
    },
    /// The keys with a tag that were written in this slot since the last request, or whose move a command waits for.
    /// `TooMany` means that all keys must be looked up.
    TaggedKeys {
        table: TableId,
        slot: Slot,
    },
    /// Retires log segments that end before this LSN and are no longer needed. The response says how many must stay.
    PurgeLogs {
        before: u64,
    },
    /// The ends of the logs. Everything that was written before the request is at or before them.
    LogEnds,
    /// In sharding mode: the number of commands on each table.
    TableRates,
    /// For a failover: holds clients' writes and stops expiry, or ends that. Independent of CLIENT PAUSE.
    HoldWrites(bool),
    /// Like `HoldWrites`, for the moment of a backup. Independent of both.
    HoldForBackup(bool),
    /// Whether writes that were begun earlier are still under way, and the ends of the logs. `by`: the client
    /// whose CLIENT PAUSE asks.
    Held {
        by: Option<u64>,
    },
    /// For the replication thread alone.
    Replication(ReplicationRequest),
}

impl CoreRequest {
    /// Whether the answers depend on which keys exist. Then all cores must answer under the same placement of the
    /// slots, or keys of a moving slot would be missing or doubled. `CountKeys` is only an estimate and need not.
    pub fn looks_at_keys(&self) -> bool {
        matches!(
            self,
            CoreRequest::Keys { .. }
                | CoreRequest::KeysWithTags { .. }
                | CoreRequest::Scan(_)
                | CoreRequest::Range(_)
                | CoreRequest::Sweep(_)
                | CoreRequest::RandomKey { .. }
                | CoreRequest::DbSize { .. }
                | CoreRequest::CountKeysInSlot { .. }
                | CoreRequest::KeysInSlot { .. }
                | CoreRequest::SlotSizes { .. }
                | CoreRequest::WatchKeys { .. }
                | CoreRequest::TaggedKeys { .. }
        )
    }
}

/// The commands on keys of one table: all since the start, and those of the last full second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TableRates {
    pub commands: u64,
    pub writes: u64,
    pub qps: u64,
    pub write_qps: u64,
}

impl std::ops::AddAssign for TableRates {
    fn add_assign(&mut self, other: TableRates) {
        self.commands += other.commands;
        self.writes += other.writes;
        self.qps += other.qps;
        self.write_qps += other.write_qps;
    }
}

/// The last LSN of a shard's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogEnd {
    pub shard: ShardId,
    pub lsn: u64,
}

/// A client's command for the replication thread; answered with its reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicationRequest {
    /// Makes this node a replica. `client` is the requesting session. With `force`, writes that only this node has may
    /// be dropped without being saved.
    Follow {
        client: u64,
        host: String,
        port: u16,
        force: bool,
    },
    FollowNobody,
    /// Makes this node a primary like `FollowNobody`, even if a full sync has not ended.
    FollowNobodyByForce,
    Slots(SlotsRequest),
    Codis {
        table: TableId,
        ask: CodisRequest,
    },
    Migrate(Box<Migration>),
    /// The next primary is to send everything, even if this node has most of it.
    ClearHistory,
    /// Copies a table from the primary again. Refused if this node has no primary.
    CopyTable(TableId),
    /// Makes a replica the primary, and this node its replica. Answered when the failover has begun.
    Failover(FailoverPlan),
    AbortFailover,
    /// Ends the links to all replicas, which may come again. Answered with their number.
    EndFollowers,
    /// The primary with this data directory's id hands its role to the node with the id `to`.
    TakeOver {
        from: Bytes,
        to: Bytes,
    },
    /// WAIT and WAITAOF: answered when this many replicas have the logs up to `upto`, or after the timeout (0: none).
    /// `durable`: Some if replicas must have them on disk; true if this node must too. The answer then has both
    /// numbers.
    Wait {
        /// The session that waits.
        client: u64,
        upto: Vec<LogEnd>,
        /// In sharding mode: only replicas of these slots count; None: of all slots that this node writes.
        slots: Option<TableSlots>,
        durable: Option<bool>,
        replicas: u64,
        timeout_ms: u64,
    },
    /// A message from another node of the cluster. Both it and the reply are JSON.
    Cluster(Bytes),
    /// A request of another node, or of a tool, to the cluster's registry.
    Registry(Bytes),
    /// A request about the cluster's backups, and its payload.
    Backup(Box<[Bytes; 2]>),
    /// The arguments of HAYPILE-DAMAGE.
    Damage(Vec<Bytes>),
    /// HAYPILE-TOP. Answered with `Rankings`.
    TopOfNode {
        duration_ms: u64,
    },
    TopOfCluster {
        duration_ms: u64,
    },
    /// A request about the functions, scripts and users that the nodes of a cluster share.
    Shared(SharedRequest),
    /// SAVE and BGSAVE: makes a backup. `wait`: answered when it is made, else when it has begun.
    Save {
        wait: bool,
    },
    /// The session is to wait no longer: it has ended, or CLIENT UNBLOCK was sent. It is answered as after a timeout,
    /// or with the error.
    StopWaiting {
        client: u64,
        error: Option<ClientError>,
    },
}

/// A client's command on the slots of a node in sharding mode. `slots` is text as the client has sent it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SlotsRequest {
    AddTable {
        table: TableId,
        slots: u64,
    },
    DeleteTable {
        table: TableId,
    },
    Add {
        table: TableId,
        slots: Bytes,
    },
    Delete {
        table: TableId,
        slots: Bytes,
    },
    /// Replicates slots from another node, or with None stops replicating them. With `force`, writes that only this
    /// node has may be dropped.
    Follow {
        table: TableId,
        slots: Bytes,
        peer: Option<Peer>,
        force: bool,
    },
    /// Moves slots to another node, and answers when they are there.
    Migrate {
        table: TableId,
        slots: Bytes,
        peer: Peer,
    },
    /// Adds slots as replicas of another node's in one step, so that no client can write them in between.
    Take {
        table: TableId,
        slots: Bytes,
        peer: Peer,
    },
    /// Moves slots of every table to another shard of this node, and answers when they are there.
    Rehome {
        slots: Bytes,
        shard: ShardId,
    },
    /// Changes no other slots until this node has taken over these, which it replicates.
    Await {
        table: TableId,
        slots: Bytes,
    },
    /// Deletes slots that this node replicates from the peer.
    Drop {
        table: TableId,
        slots: Bytes,
        peer: Peer,
    },
    CancelMigration,
    /// The state of the last migration.
    Migration,
    /// A digest of the slots' data.
    Digest {
        table: TableId,
        slots: Bytes,
    },
    /// The first step of a digest: fixes the state of the slots, and answers with a number for `DigestOf`.
    Snapshot {
        table: TableId,
        slots: Bytes,
    },
    /// The digest of the `Snapshot` with this number. `client` is the session that waits for the digest.
    DigestOf {
        number: u64,
        client: u64,
    },
    /// Lists the slots and their roles. None: all.
    Show {
        table: TableId,
        slots: Option<Bytes>,
    },
}

/// A client's command that moves keys to another node as codis-server does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CodisRequest {
    Move(KeyMove),
    /// Shows the messages that would be sent for these keys.
    Dump {
        keys: Vec<Bytes>,
        with_tags: bool,
        timeout: Duration,
        bulks_max: usize,
    },
    /// Deletes all keys of these slots. Answers each slot with the number of its keys, or the slots alone.
    Delete {
        slots: Vec<Slot>,
        numbers_only: bool,
    },
    /// Waits for the move that is under way, and gets the same reply as that move.
    Fence,
    Cancel,
    Status,
}

/// What is to be moved, and how.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyMove {
    pub to: Peer,
    /// This node may send its password to the target. That reveals it to the client that named the address.
    pub may_log_in: bool,
    pub what: KeysToMove,
    /// Keys with the same tag go together.
    pub with_tags: bool,
    /// Wait for other moves of this database to end, instead of being refused.
    pub waits: bool,
    /// How long the other node may be silent.
    pub timeout: Duration,
    /// The most elements, and about the most bytes, of one message.
    pub bulks_max: usize,
    pub bytes_max: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeysToMove {
    Keys(Vec<Bytes>),
    /// About `count` keys of a slot.
    Slot {
        slot: Slot,
        count: usize,
    },
}

/// The arguments of FAILOVER.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FailoverPlan {
    /// The replica that is to take over; None: the first that has everything.
    pub to: Option<(String, u16)>,
    /// After the timeout, the replica takes over even if it lacks some writes.
    pub force: bool,
    /// None: no timeout.
    pub timeout_ms: Option<u64>,
}

/// The filter of CLIENT LIST and CLIENT KILL. All conditions that are set must hold.
#[derive(Clone, Debug, Default)]
pub struct ClientFilter {
    pub ids: Vec<u64>,
    pub addr: Option<Bytes>,
    pub laddr: Option<Bytes>,
    pub kind: Option<Bytes>,
    pub user: Option<Bytes>,
    pub max_age_seconds: Option<u64>,
    /// The connection that must not be killed.
    pub spare: Option<u64>,
    pub must: Vec<ClientCondition>,
    pub must_not: Vec<ClientCondition>,
}

/// One of Valkey's further filters.
#[derive(Clone, Debug)]
pub enum ClientCondition {
    Ids(Vec<u64>),
    Kind(Bytes),
    Addr(Bytes),
    LocalAddr(Bytes),
    User(Bytes),
    Ip(Bytes),
    Name(Bytes),
    LibName(Bytes),
    LibVersion(Bytes),
    Table(u32),
    /// The client has been idle for at least this long.
    IdleSeconds(u64),
    /// The client has all of these flags, as CLIENT LIST spells them.
    Flags(Bytes),
    Capabilities(Bytes),
}

/// One MIGRATE.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Migration {
    pub table: TableId,
    pub keys: Vec<Bytes>,
    pub to: Peer,
    pub to_table: i64,
    /// The arguments of AUTH; empty for none.
    pub login: Vec<Bytes>,
    pub timeout: Duration,
    pub copy: bool,
    pub replace: bool,
}

/// One SCAN. The core of the first slots responds, or passes the request on to the core of the next slots if too few
/// keys have been examined.
#[derive(Clone)]
pub struct ScanRequest {
    pub table: TableId,
    /// The slots to scan, in this order.
    pub runs: Vec<Run>,
    /// Where in the first slot to begin, as `CoreResponse::Scanned` has said; 0: at its start.
    pub position: u32,
    pub pattern: Option<Bytes>,
    pub kind: Option<Bytes>,
    /// The number of keys to look at.
    pub count: usize,
    /// What the shards before have found.
    pub found: Vec<Bytes>,
}

pub struct RangeRequest {
    pub table: TableId,
    /// As in `CoreRequest::Keys`.
    pub map: SlotMap,
    pub kind: Kind,
    pub stretch: NameRange,
    /// The number of keys to look at, whether they match or not.
    pub limit: usize,
    pub pattern: Option<Bytes>,
    /// Whether the values of matching keys are wanted; only for strings.
    pub values: bool,
    /// About the largest answer of one core, bytes. The answer ends there.
    pub bytes_max: usize,
}

impl RangeRequest {
    pub fn wants(&self, name: &[u8]) -> bool {
        glob::allows(self.pattern.as_deref(), name)
    }
}

/// The first names of a range on one shard, with their values if these are wanted.
pub type Ranged = Found<Option<Bytes>>;

pub struct PatternDeleteRequest {
    pub table: TableId,
    pub kind: Kind,
    pub pattern: Bytes,
}

/// One core's response to a `CoreRequest`.
pub enum CoreResponse {
    Keys(Vec<Bytes>),
    /// To `RecoverTransactions`: the slots whose records are damaged.
    Unrecovered(TableSlots),
    /// The keys are more than one answer may hold.
    TooMany,
    /// `next`: the slot to continue with, and the position there; None: the slots asked for are done.
    Scanned {
        keys: Vec<Bytes>,
        next: Option<(Slot, u32)>,
    },
    /// By shard.
    Range(Vec<Ranged>),
    RandomKey(Option<Bytes>, u64),
    Count(u64),
    SlotSizes(Vec<(Slot, u64)>),
    Keyspace(Vec<(TableId, TableKeys)>),
    /// Keys and bytes.
    TableSizes(Vec<(TableId, u64, u64)>),
    /// Keys and bytes.
    SlotBytes(Vec<(TableId, Slot, u64, u64)>),
    CountedKeys(Vec<((TableId, Kind), TableKeys)>),
    /// The watched keys that this core owns, by their index in the request.
    KeysWatched(Vec<(usize, Mark)>),
    Clients(String),
    Found(Option<ClientId>),
    Killed(u64),
    Stats(Box<haypile_base::metrics::CoreStats>),
    Report(Box<haypile_base::metrics::CoreReport>),
    Events(Box<haypile_base::metrics::latency::Events>),
    /// The newest first.
    Slow(Vec<haypile_base::metrics::slow::SlowEntry>),
    Rankings(Box<Rankings>),
    LogEnds(Vec<LogEnd>),
    TableRates(Vec<(TableId, TableRates)>),
    /// `quiet`: no write of a client of this core is under way.
    Held {
        quiet: bool,
        ends: Vec<LogEnd>,
    },
    Replication(Reply),
    Done,
    Failed(String),
}

/// The number of a table's keys, or of those of one type.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TableKeys {
    pub keys: u64,
    /// Those among them that will expire.
    pub expires: u64,
    /// Expired keys that are still stored. Known only if the keys were counted.
    pub expired: u64,
}
