//! Raft's types as the registry uses them. Their JSON is in its file and in the messages of all releases.

use super::Id;
use crate::registry::content::Swap;
use openraft::BasicNode;
use openraft::raft::{AppendError, AppendResult};
use openraft::type_config::alias::{EntryOf, LogIdOf, SnapshotMetaOf, StoredMembershipOf, VoteOf};
use serde::{Deserialize, Serialize};
use std::fmt;

openraft::declare_raft_types!(pub Types: D = Change, R = bool, NodeId = Id, Node = BasicNode);

pub type Entry = EntryOf<Types>;
pub type LogId = LogIdOf<Types>;
pub type Members = StoredMembershipOf<Types>;
pub type Meta = SnapshotMetaOf<Types>;
pub type Vote = VoteOf<Types>;

/// A command in the Raft log. Its result says whether anything has changed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Change {
    Swap(Swap),
    Remove(String),
    /// Begins a lease of so many seconds.
    Lease(String, u32),
    /// Ends a lease, and deletes its entries.
    End(String),
}

/// For Raft's messages. Values are left out: they may be large, or have users' passwords.
impl fmt::Display for Change {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Change::Swap(swap) => write!(out, "a swap of {} entries", swap.entries.len()),
            other => write!(out, "{other:?}"),
        }
    }
}

/// A member takes all entries of a request or none.
#[derive(Serialize, Deserialize)]
pub enum AppendEntriesResponse {
    Success,
    Conflict,
    HigherVote(Vote),
}

impl From<AppendResult<Types>> for AppendEntriesResponse {
    fn from(result: AppendResult<Types>) -> AppendEntriesResponse {
        match result {
            Ok(_) => AppendEntriesResponse::Success,
            Err(AppendError::Conflict { .. }) => AppendEntriesResponse::Conflict,
            Err(AppendError::HigherVote(vote)) => AppendEntriesResponse::HigherVote(vote),
        }
    }
}
