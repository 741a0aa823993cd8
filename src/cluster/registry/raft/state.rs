//! The registry's Raft state machine: the entries and the leases.

use super::{Id, Types};
use crate::registry::content::{Content, Swap};
use openraft::{BasicNode, EntryPayload, LogId, SnapshotMeta, StoredMembership};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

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

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    pub content: Content,
    /// How many seconds each lease lasts after a renewal. Only the leader tracks the time.
    pub leases: BTreeMap<String, u32>,
}

impl State {
    fn change(&mut self, change: Change) -> bool {
        let State { content, leases } = self;
        match change {
            Change::Swap(swap) => {
                swap.lease.as_ref().is_none_or(|lease| leases.contains_key(lease)) && content.swap(swap)
            }
            Change::Remove(key) => content.remove(&key),
            Change::Lease(name, seconds) => leases.insert(name, seconds).is_none(),
            Change::End(name) => {
                let lasted = leases.remove(&name).is_some();
                content.end_leases(|lease| leases.contains_key(lease));
                lasted
            }
        }
    }
}

/// The state after applying the log up to an entry.
#[derive(Clone, Debug, Default)]
pub struct Applied {
    pub last: Option<LogId<Id>>,
    pub membership: StoredMembership<Id, BasicNode>,
    pub state: State,
}

impl Applied {
    pub fn new(meta: &SnapshotMeta<Id, BasicNode>, state: State) -> Applied {
        Applied { last: meta.last_log_id, membership: meta.last_membership.clone(), state }
    }

    /// The metadata for a snapshot of this state.
    pub fn described(&self, members: StoredMembership<Id, BasicNode>) -> SnapshotMeta<Id, BasicNode> {
        let snapshot_id = format!("{}-{:016x}", self.last.map_or(0, |last| last.index), fastrand::u64(..));
        SnapshotMeta { last_log_id: self.last, last_membership: members, snapshot_id }
    }

    pub fn apply(&mut self, entry: openraft::Entry<Types>) -> bool {
        self.last = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => false,
            EntryPayload::Normal(change) => self.state.change(change),
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(self.last, membership);
                true
            }
        }
    }
}
