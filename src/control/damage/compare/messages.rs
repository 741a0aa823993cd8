//! What a primary asks a replica with HAYPILE-DAMAGE COMPARE, in this order. It travels as JSON, so the names are part of
//! the protocol.

use super::reader::SlotDigest;
use haypile_base::slot::TableId;
use haypile_base::slot::set::TableSlots;
use haypile_cluster::map::all_as_text;
use serde::{Deserialize, Serialize};

/// A table, a slot, and the index and term of its last record.
pub type Position = (TableId, u16, u64, u64);

#[derive(Serialize, Deserialize)]
pub enum Request {
    /// Take a snapshot when these positions are reached. Answered by `Begun`.
    Begin(Vec<Position>),
    /// Answered by `Digests`. A replica that is not asked any more stops reading.
    Poll(u64),
    /// The result, from the node with this id. Answered by `Noted`.
    Note {
        node: String,
        #[serde(with = "all_as_text")]
        equal: TableSlots,
        #[serde(with = "all_as_text")]
        differing: TableSlots,
    },
}

#[derive(Serialize, Deserialize)]
pub enum Response {
    /// The number for `Poll`, and the slots that have exactly their position in the snapshot.
    Begun(u64, #[serde(with = "all_as_text")] TableSlots),
    /// None while the replica is reading.
    Digests(Option<Vec<SlotDigest>>),
    Noted,
}
