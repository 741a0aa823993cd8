//! A node's obligations as a voter: its lease grants to primaries, and its promises to elections.
//!
//! Pure: the caller passes in the time and carries the messages. Lease grants are forgotten when the process
//! ends. Promises must be on disk before another node learns of them.

use crate::lease::LEASE_MS;
use crate::map::all_as_text;
use crate::overview::Report;
use haypile_base::invariant;
use haypile_base::meter::Uses;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::slot::{Slot, TableId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// For this long after a lease grant, the voter does not vote against that primary. It must be longer than
/// `LEASE_MS`.
pub const LEASE_GRANT_MS: u64 = 3_000;
const _: () = assert!(LEASE_MS < LEASE_GRANT_MS, "a lease ends before a node that granted it may vote");

/// The message that every node sends to every other one at a fixed interval.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    pub from: String,
    /// The boot id of the sender's machine.
    pub start: String,
    /// The epoch of the sender's map.
    pub epoch: u32,
    /// Primaries of groups in which the sender votes, and to which it has not granted a lease lately.
    pub misses: Vec<String>,
    /// The sender has made a promise to an election that is meant to replace this map.
    pub has_promised: bool,
    /// Slots of which this map makes the sender the primary, but which it has given up until there is a newer
    /// map.
    #[serde(with = "all_as_text")]
    pub open: TableSlots,
    /// The sender's statistics, for operators.
    #[serde(default)]
    pub report: Option<Report>,
    /// The nodes from which the sender has had no heartbeat lately.
    #[serde(default)]
    pub silent: Vec<String>,
    #[serde(default)]
    pub disk: Disk,
    /// The map, sent only to a node that has an older one, since clients may be waiting for it there. It
    /// travels as text, because the receiver may be unable to parse the map of a later version.
    #[serde(default)]
    pub map: Option<String>,
    /// What the sender's clients take of `client_limits`.
    #[serde(default, skip_serializing_if = "Uses::is_empty")]
    pub uses: Uses,
    /// Internal: the sender has started a moment ago, and has not caught up since.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_restarted: bool,
    /// Internal: slots of the sender that the receiver is to copy over a separate link.
    #[doc(hidden)]
    #[serde(default, with = "all_as_text", skip_serializing_if = "TableSlots::is_empty")]
    pub copy_apart: TableSlots,
}

/// A node's disk space, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    /// The free space that is available for more copies.
    pub room: u64,
    /// The space that its slots take.
    pub used: u64,
}

/// An election's request that a voter accept no more records of these slots from their primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteRequest {
    /// The epoch of the map that the election is meant to replace. Any newer map makes the election void.
    pub epoch: u32,
    /// The primary to be replaced. `start` is the boot id under which it was chosen.
    pub against: String,
    pub start: String,
    #[serde(with = "all_as_text")]
    pub slots: TableSlots,
}

#[derive(Clone, Debug)]
pub struct Member {
    started_ms: u64,
    /// The requests that this node has voted for.
    promises: Vec<VoteRequest>,
    heard: BTreeMap<String, Heard>,
}

/// What a member knows of another node.
#[derive(Clone, Debug)]
struct Heard {
    /// Its last heartbeat.
    heartbeat: Heartbeat,
    at_ms: u64,
    /// When this member last granted it a lease. 0 if never.
    granted_ms: u64,
}

impl Member {
    /// `started_ms` is when this process began. `promises` are those that were found on disk.
    pub fn new(started_ms: u64, promises: Vec<VoteRequest>) -> Member {
        Member { started_ms, promises, heard: BTreeMap::new() }
    }

    /// Records a heartbeat, and returns whether the sender gets a lease grant. It gets none if it may have
    /// been replaced without knowing it, or is about to be. `epoch` is that of this member's own map.
    pub fn on_heartbeat(&mut self, heartbeat: &Heartbeat, epoch: u32, now_ms: u64) -> bool {
        let is_called = |call: &VoteRequest| call.against == heartbeat.from && call.epoch >= heartbeat.epoch;
        let gives = heartbeat.epoch >= epoch && !self.promises.iter().any(is_called);
        let before = self.heard.get(&heartbeat.from).map_or(0, |heard| heard.granted_ms);
        let granted_ms = if gives { now_ms } else { before };
        invariant!(granted_ms >= before, "a lease grant is never shortened: {before} to {granted_ms}");
        self.heard.insert(
            heartbeat.from.clone(),
            Heard { heartbeat: heartbeat.clone(), at_ms: now_ms, granted_ms },
        );
        gives
    }

    /// The last heartbeat of a node, and when it arrived.
    pub fn last_heartbeat(&self, node: &str) -> Option<(&Heartbeat, u64)> {
        self.heard.get(node).map(|heard| (&heard.heartbeat, heard.at_ms))
    }

    /// The last heartbeat of each node that is not silent.
    pub fn heartbeats(&self, now_ms: u64) -> impl Iterator<Item = &Heartbeat> {
        self.heard
            .values()
            .filter(move |heard| now_ms < heard.at_ms + LEASE_GRANT_MS)
            .map(|heard| &heard.heartbeat)
    }

    /// Whether this process has run long enough to have heard from every node that is alive.
    pub fn is_settled(&self, now_ms: u64) -> bool {
        now_ms >= self.started_ms + 2 * LEASE_GRANT_MS
    }

    /// Whether this member's last lease grant to a node is still valid.
    pub fn has_granted_lease(&self, node: &str, now_ms: u64) -> bool {
        self.heard.get(node).is_some_and(|heard| now_ms < heard.granted_ms + LEASE_GRANT_MS)
    }

    /// Checks whether this member may vote for a request. `epoch` is that of its own map.
    ///
    /// # Errors
    /// The reason why it may not.
    pub fn may_vote(&self, call: &VoteRequest, epoch: u32, now_ms: u64) -> Result<(), &'static str> {
        if epoch > call.epoch {
            return Err("it knows a newer map");
        }
        if now_ms < self.started_ms + LEASE_GRANT_MS {
            return Err("it has just been started, and may have granted a lease before");
        }
        // A primary whose machine has rebooted is no longer the primary, whatever lease it was granted
        // before.
        let holds = |said: &Heartbeat| {
            said.start == call.start
                && !(said.epoch == call.epoch && set::without(&call.slots, &said.open).is_empty())
        };
        let holds = self.heard.get(&call.against).is_some_and(|heard| holds(&heard.heartbeat));
        if holds && self.has_granted_lease(&call.against, now_ms) {
            return Err("it hears the primary");
        }
        Ok(())
    }

    pub fn promise(&mut self, call: VoteRequest) {
        if !self.promises.contains(&call) {
            self.promises.push(call);
        }
    }

    pub fn promises(&self) -> &[VoteRequest] {
        &self.promises
    }

    /// Notes that a map with this epoch exists, which voids the promises to elections that began with an
    /// older one.
    pub fn note_map(&mut self, epoch: u32) {
        self.promises.retain(|call| call.epoch >= epoch);
    }

    /// The slots that this node, `own`, has given up as their primary.
    pub fn given_up(&self, own: &str) -> TableSlots {
        set::of(
            self.promises.iter().filter(|call| call.against == own).flat_map(|call| set::each(&call.slots)),
        )
    }

    /// Whether this node has promised to accept no more records of a slot from its primary.
    pub fn has_promised(&self, table: TableId, slot: Slot) -> bool {
        self.promises.iter().any(|call| set::holds(&call.slots, table, slot))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: TableId = TableId(1);

    fn heartbeat(epoch: u32) -> Heartbeat {
        let (from, start) = ("p".into(), "one".into());
        Heartbeat { from, start, epoch, ..Heartbeat::default() }
    }

    fn call(epoch: u32) -> VoteRequest {
        VoteRequest { epoch, against: "p".into(), start: "one".into(), slots: set::of([(TABLE, Slot(3))]) }
    }

    #[test]
    fn no_member_votes_against_a_primary_that_holds_its_lease_grant() {
        let mut member = Member::new(0, Vec::new());
        assert!(member.may_vote(&call(1), 1, 10).is_err(), "it may have answered before its start");
        assert!(member.on_heartbeat(&heartbeat(1), 1, 5_000));
        assert!(member.may_vote(&call(1), 1, 5_000 + LEASE_GRANT_MS - 1).is_err());
        assert_eq!(member.may_vote(&call(1), 1, 5_000 + LEASE_GRANT_MS), Ok(()));
        let restarted = VoteRequest { start: "two".into(), ..call(1) };
        assert_eq!(member.may_vote(&restarted, 1, 5_001), Ok(()), "another start has been chosen");
        assert!(member.may_vote(&call(1), 2, 9_000).is_err(), "its result could not count");
        assert!(member.on_heartbeat(
            &Heartbeat { open: set::of([(TABLE, Slot(3))]), ..heartbeat(1) },
            1,
            9_000
        ));
        assert_eq!(member.may_vote(&call(1), 1, 9_001), Ok(()), "it has given the slot up");
        assert!(member.may_vote(&call(2), 1, 9_001).is_err(), "it may have been chosen again");
    }

    #[test]
    fn a_promise_holds_until_there_is_another_map() {
        let mut member = Member::new(0, Vec::new());
        member.promise(call(4));
        assert!(!member.on_heartbeat(&heartbeat(4), 4, 9_000), "it may not know that it is to be replaced");
        assert!(member.has_promised(TABLE, Slot(3)) && !member.has_promised(TABLE, Slot(4)));
        assert!(member.on_heartbeat(&heartbeat(5), 4, 9_000), "it knows the result");
        member.note_map(4);
        assert!(member.has_promised(TABLE, Slot(3)) && !member.has_promised(TableId(0), Slot(3)));
        member.note_map(5);
        assert!(!member.has_promised(TABLE, Slot(3)) && member.on_heartbeat(&heartbeat(5), 5, 9_000));
        assert!(!member.on_heartbeat(&heartbeat(4), 5, 9_000), "it may not know that it was replaced");
    }
}
