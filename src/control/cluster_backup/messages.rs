//! The requests of `HAYPILE-CLUSTER BACKUP request payload`, and their responses. Both are JSON, so the names of variants
//! and fields are part of the protocol. A payload consists of `items`, unless a request says otherwise.

use haypile_base::slot::set::TableSlots;
use haypile_cluster::backups::{Description, Kind};
use haypile_cluster::map::all_as_text;
use serde::{Deserialize, Serialize};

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
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Response {
    Done,
    Description(Box<Description>),
    Paused(Paused),
    Stream(u64),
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
    pub clock_ms: u64,
}
