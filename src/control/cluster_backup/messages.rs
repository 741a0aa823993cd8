//! The requests of `HAYPILE-CLUSTER BACKUP request payload`, and their responses. Both are JSON, so the names of variants
//! and fields are part of the protocol. A payload consists of `items`, unless a request says otherwise.

use haypile_base::slot::set::TableSlots;
use haypile_base::slot::{Slot, TableId};
use haypile_cluster::backups::{Description, Kind};
use haypile_cluster::map::all_as_text;
use haypile_cluster::standby::Report;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Answered by `Description`.
    Describe,
    /// Refused unless the node has this id.
    Is(String),
    /// Retains each shard's log after its LSN, for a while. None renews the last such request.
    KeepLog {
        kind: Kind,
        from: Option<Vec<u64>>,
    },
    /// Answered when the slots that the node serves stand still. They do until `Resume`, or for
    /// `cluster_backup_pause_ms`.
    Pause(u64),
    /// Answered by `Paused` and the positions of all slots, or refused if they have not stood still until now.
    Resume(u64),
    /// Keeps the payload, which the node does not read.
    KeepCut,
    /// Answered by the last payloads of `KeepCut`.
    KeptCuts,
    /// Answered by a `Stream` that has each slot, followed by its entries, and by `Item::Damaged` if some are lost.
    ReadSlots(#[serde(with = "all_as_text")] TableSlots),
    /// Answered by a `Stream` of these slots' records.
    ReadLog {
        shard: u16,
        after: u64,
        upto: u64,
        #[serde(with = "all_as_text")]
        slots: TableSlots,
    },
    /// Answered by `Stream` and its next items, which may be none, or by `Done` at its end.
    Next(u64),
    Close(u64),
    /// Answered by the positions of all slots, once they are durable.
    Positions,
    /// Ends any other load. Answered by `Stream`. `index` is that of the restore in the map.
    BeginLoad {
        index: u64,
    },
    /// The payload has slots, each followed by its entries. Those of the last may continue in the next request.
    Load(u64),
    /// Makes what was loaded the data of its slots, durably.
    Adopt(u64),
    Standby(StandbyRequest),
}

/// The reads are answered by `Stream` and the first of their items, or by `Done` and all. These items are in `blocks`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum StandbyRequest {
    /// Answered by JSON in a block, if the node's cluster has this id.
    OfCluster {
        cluster: String,
        request: SourceRequest,
    },
    /// Answered by `Transactions`.
    Transactions,
    /// Reads the records that follow the slots and positions of the payload. The LSNs are by shard.
    ReadLogs {
        standby: String,
        after: Vec<u64>,
        upto: Vec<u64>,
    },
    /// As `Request::ReadSlots`.
    ReadSlots(#[serde(with = "all_as_text")] TableSlots),
    /// The same for only some keys. The payload has slots, each followed by the names of rows.
    ReadKeys,
    /// Answered like a read, by about so many further bytes.
    Next {
        id: u64,
        bytes: usize,
    },
    Close(u64),
    /// Answered when the map of this epoch is in force.
    AwaitMap(u32),
    /// Latches all `shards`, or else the keys of a payload like that of `ReadKeys`, until `Release`.
    Latch {
        round: u64,
        shards: bool,
    },
    /// The round is applied everywhere. The node releases its latches, and serves the slots that it has gained, unless
    /// they are of these tables and the payload lacks them, or has them in another term.
    Release {
        tables: BTreeSet<TableId>,
    },
    /// Logs the records of the payload as the node's own, with these positions. Answered by `Done` or `NeedsCopy`.
    Write,
    /// Saves the records that follow the slots and positions of the payload, because `source` lacks them. The answer has
    /// the slots whose changed keys are known, each followed by these, and those that were not saved in full, each
    /// followed by `Item::Damaged`.
    SaveDropped {
        source: String,
    },
    /// Answered by `Damaged`.
    Damaged,
}

/// What a standby asks of its source as a whole. `standby` is its id.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum SourceRequest {
    /// A cut, with the settings unless they have this digest.
    Cut { standby: String, report: Report, settings: u64 },
    /// The positions of both clusters when the source was promoted.
    Fork { standby: String },
    /// The source becomes the standby of this cluster. Each attempt has a later `since_ms`, so that a delayed request of an
    /// earlier one changes nothing.
    HandOver { standby: String, addresses: Vec<String>, bytes_per_second: u64, since_ms: u64 },
    /// Undoes that, while the standby has not been promoted.
    TakeBack { standby: String, since_ms: u64 },
}

/// The ids of the distributed transactions that have records in the slots which a node serves.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Transactions {
    pub prepared: BTreeSet<u64>,
    pub decided: BTreeSet<u64>,
    /// The `since_ms` of a former source, if no write of a client is still under way.
    pub quiet_since: Option<u64>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Response {
    Done,
    Description(Box<Description>),
    Paused(Paused),
    Stream(u64),
    Transactions(Transactions),
    /// This slot lacks the value that a patch changes.
    NeedsCopy(TableId, Slot),
    /// The slots of which the node is the primary, and whose damage it has tried in vain to heal.
    Damaged(#[serde(with = "all_as_text")] TableSlots),
}

/// A node during a pause.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Paused {
    #[serde(with = "all_as_text")]
    pub served: TableSlots,
    /// The last LSN of each shard.
    pub ends: Vec<u64>,
    /// While this stays the same, the node loses no record, and so uses no LSN twice.
    pub boot_id: String,
    /// Of its map, and of its shared state.
    pub epoch: u32,
    pub version: u64,
    /// Its clock when the pause had ended, and before the pause began. Earlier versions send only the first.
    pub clock_ms: u64,
    #[serde(default)]
    pub began_ms: Option<u64>,
}
