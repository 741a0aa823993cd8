//! The registry's Raft state machine: the entries and the leases.

use super::types::{Change, Entry, LogId, Members, Meta, Types};
use crate::registry::content::Content;
use haypile_base::knobs;
use haypile_base::{agreed, invariant};
use openraft::EntryPayload;
use openraft::type_config::alias::SnapshotOf;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The stress test compares the members' states once in so many entries. The revisions show any difference in between.
const COMPARE_EVERY: u64 = 16;

pub type Snapshot = SnapshotOf<Types, State>;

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
    pub last: Option<LogId>,
    pub membership: Members,
    pub state: State,
}

impl Applied {
    pub fn new(meta: &Meta, state: State) -> Applied {
        Applied { last: meta.last_log_id, membership: meta.last_membership.clone(), state }
    }

    /// The metadata for a snapshot of this state.
    pub fn described(&self) -> Meta {
        Meta { last_log_id: self.last, last_membership: self.membership.clone() }
    }

    pub fn apply(&mut self, entry: Entry) -> bool {
        let (last, id) = (self.last.replace(entry.log_id), entry.log_id);
        invariant!(id.index == last.map_or(0, |last| last.index + 1), "{id} is applied right after {last:?}");
        let has_changed = match entry.payload {
            EntryPayload::Blank => false,
            EntryPayload::Normal(change) => self.state.change(change),
            EntryPayload::Membership(membership) => {
                self.membership = Members::new(self.last, membership);
                true
            }
        };
        if knobs::are_on() {
            self.check(id.index);
        }
        has_changed
    }

    fn check(&self, index: u64) {
        let State { content, leases } = &self.state;
        content.check(|lease| leases.contains_key(lease));
        // No index is given to a second entry, unless most voters have gone back in time.
        if let Some(registry) = content.identity().filter(|_| index.is_multiple_of(COMPARE_EVERY)) {
            let text = serde_json::to_vec(&(self.last, &self.membership, &self.state));
            agreed!(
                crc32fast::hash(&text.expect("plain fields are always JSON")),
                "the state of registry {registry:08x} at index {index}"
            );
        }
    }
}
