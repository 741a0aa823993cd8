//! What a node owes to others as a member of slots: its word to primaries, and its promises to elections.
//!
//! Pure: the time is told, and messages come and go elsewhere. A word is forgotten when the process ends; promises are
//! to be kept on disk before anybody learns of them.

use crate::map::all_as_text;
use crate::overview::Report;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::slot::{Slot, TableId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// For so long a member that has answered a primary does not vote against it. It must be longer than a lease.
pub const LEASE_GRANT_MS: u64 = 3_000;

/// What every node tells every other, again and again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    pub from: String,
    /// The start of its machine.
    pub start: String,
    /// Of its map.
    pub epoch: u32,
    /// Primaries that it has not heard lately although it may vote on their slots.
    pub misses: Vec<String>,
    /// It has promised something to an election that is to replace this map.
    pub has_promised: bool,
    /// Slots of which this map makes it the primary, and which it has given up for good while there is no other.
    #[serde(with = "all_as_text")]
    pub open: TableSlots,
    /// Its figures, for operators.
    #[serde(default)]
    pub report: Option<Report>,
    /// The other nodes that it has not heard lately.
    #[serde(default)]
    pub silent: Vec<String>,
    #[serde(default)]
    pub disk: Disk,
    /// The map, for a node that knows only an older one: clients may wait for it. As text, since a later version's may have a
    /// form that this one cannot read.
    #[serde(default)]
    pub map: Option<String>,
}

/// A node's disk, bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    /// So much it may take of others.
    pub room: u64,
    /// So much its slots take.
    pub used: u64,
}

/// An election asks a member to take no more records of these slots from their primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteRequest {
    /// Of the map that the election is to replace. Its result is void as soon as there is another map.
    pub epoch: u32,
    /// The primary, and the start of its machine in which it was chosen.
    pub against: String,
    pub start: String,
    #[serde(with = "all_as_text")]
    pub slots: TableSlots,
}

#[derive(Clone, Debug)]
pub struct Member {
    started_ms: u64,
    /// Calls that this node has followed.
    promises: Vec<VoteRequest>,
    heard: BTreeMap<String, Heard>,
}

/// What a member knows of another node.
#[derive(Clone, Debug)]
struct Heard {
    /// Its last beat.
    heartbeat: Heartbeat,
    at_ms: u64,
    /// When it was last given this member's word. 0: never.
    granted_ms: u64,
}

impl Member {
    /// `started_ms`: when this process began. `promises`: those that are on disk.
    pub fn new(started_ms: u64, promises: Vec<VoteRequest>) -> Member {
        Member { started_ms, promises, heard: BTreeMap::new() }
    }

    /// A node has said that it is there. Returns whether it has this member's word now. It does not get it while it may
    /// not know that it is replaced, or is about to be. `epoch`: of this member's own map.
    pub fn on_heartbeat(&mut self, beat: &Heartbeat, epoch: u32, now_ms: u64) -> bool {
        let is_called = |call: &VoteRequest| call.against == beat.from && call.epoch >= beat.epoch;
        let gives = beat.epoch >= epoch && !self.promises.iter().any(is_called);
        let before = self.heard.get(&beat.from).map_or(0, |heard| heard.granted_ms);
        let word_ms = if gives { now_ms } else { before };
        self.heard
            .insert(beat.from.clone(), Heard { heartbeat: beat.clone(), at_ms: now_ms, granted_ms: word_ms });
        gives
    }

    /// What a node has last said, and when.
    pub fn last_heartbeat(&self, node: &str) -> Option<(&Heartbeat, u64)> {
        self.heard.get(node).map(|heard| (&heard.heartbeat, heard.at_ms))
    }

    /// The last beats of the other nodes, without those that are silent.
    pub fn heartbeats(&self, now_ms: u64) -> impl Iterator<Item = &Heartbeat> {
        self.heard
            .values()
            .filter(move |heard| now_ms < heard.at_ms + LEASE_GRANT_MS)
            .map(|heard| &heard.heartbeat)
    }

    /// Whether this process has run for so long that it has heard everybody who is there.
    pub fn is_settled(&self, now_ms: u64) -> bool {
        now_ms >= self.started_ms + 2 * LEASE_GRANT_MS
    }

    /// Whether a node has this member's word.
    pub fn has_granted_lease(&self, node: &str, now_ms: u64) -> bool {
        self.heard.get(node).is_some_and(|heard| now_ms < heard.granted_ms + LEASE_GRANT_MS)
    }

    /// Whether this member may follow a call. `epoch`: of its own map.
    ///
    /// # Errors
    /// Why not.
    pub fn may_vote(&self, call: &VoteRequest, epoch: u32, now_ms: u64) -> Result<(), &'static str> {
        if epoch > call.epoch {
            return Err("it knows a newer map");
        }
        if now_ms < self.started_ms + LEASE_GRANT_MS {
            return Err("it has just been started, and may have given its word");
        }
        // A machine that was started again has no office any more, whatever it was told before.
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

    /// There is a map of this epoch: what was promised to elections that began with an older one is void.
    pub fn note_map(&mut self, epoch: u32) {
        self.promises.retain(|call| call.epoch >= epoch);
    }

    /// The slots that this node, `own`, has given up as their primary.
    pub fn given_up(&self, own: &str) -> TableSlots {
        set::of(
            self.promises.iter().filter(|call| call.against == own).flat_map(|call| set::each(&call.slots)),
        )
    }

    /// Whether this node must not take records of a slot from its primary.
    pub fn has_promised(&self, table: TableId, slot: Slot) -> bool {
        self.promises.iter().any(|call| set::holds(&call.slots, table, slot))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: TableId = TableId(1);

    fn beat(epoch: u32) -> Heartbeat {
        let (from, start) = ("p".into(), "one".into());
        Heartbeat { from, start, epoch, ..Heartbeat::default() }
    }

    fn call(epoch: u32) -> VoteRequest {
        VoteRequest { epoch, against: "p".into(), start: "one".into(), slots: set::of([(TABLE, Slot(3))]) }
    }

    #[test]
    fn nobody_votes_against_whom_it_has_just_answered() {
        let mut member = Member::new(0, Vec::new());
        assert!(member.may_vote(&call(1), 1, 10).is_err(), "it may have answered before its start");
        assert!(member.on_heartbeat(&beat(1), 1, 5_000));
        assert!(member.may_vote(&call(1), 1, 5_000 + LEASE_GRANT_MS - 1).is_err());
        assert_eq!(member.may_vote(&call(1), 1, 5_000 + LEASE_GRANT_MS), Ok(()));
        let restarted = VoteRequest { start: "two".into(), ..call(1) };
        assert_eq!(member.may_vote(&restarted, 1, 5_001), Ok(()), "another start has been chosen");
        assert!(member.may_vote(&call(1), 2, 9_000).is_err(), "its result could not count");
        assert!(member.on_heartbeat(&Heartbeat { open: set::of([(TABLE, Slot(3))]), ..beat(1) }, 1, 9_000));
        assert_eq!(member.may_vote(&call(1), 1, 9_001), Ok(()), "it has given the slot up");
        assert!(member.may_vote(&call(2), 1, 9_001).is_err(), "it may have been chosen again");
    }

    #[test]
    fn a_promise_holds_until_there_is_another_map() {
        let mut member = Member::new(0, Vec::new());
        member.promise(call(4));
        assert!(!member.on_heartbeat(&beat(4), 4, 9_000), "it may not know that it is to be replaced");
        assert!(member.has_promised(TABLE, Slot(3)) && !member.has_promised(TABLE, Slot(4)));
        assert!(member.on_heartbeat(&beat(5), 4, 9_000), "it knows the result");
        member.note_map(4);
        assert!(member.has_promised(TABLE, Slot(3)) && !member.has_promised(TableId(0), Slot(3)));
        member.note_map(5);
        assert!(!member.has_promised(TABLE, Slot(3)) && member.on_heartbeat(&beat(5), 5, 9_000));
        assert!(!member.on_heartbeat(&beat(4), 5, 9_000), "it may not know that it was replaced");
    }
}
