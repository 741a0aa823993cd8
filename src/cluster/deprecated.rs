//! Items that haypile no longer uses, such as the earlier names of methods. They stay for programs that use the library.

use crate::entries::Entry;
use crate::map::{Map, NodeLocation, ReplicaGroup};
use crate::member::{Heartbeat, Member, VoteRequest};
use crate::placement::{NodeLoads, SlotPlan};
use haypile_base::slot::set::{SlotSet, TableSlots};
use haypile_base::slot::{Slot, TableId};

impl Entry {
    #[deprecated(note = "use `location`")]
    pub fn home(&self, id: &str) -> NodeLocation {
        self.location(id)
    }
}

impl Map {
    #[deprecated(note = "use `groups`")]
    pub fn offices(&self) -> impl Iterator<Item = (&ReplicaGroup, &SlotSet)> {
        self.groups()
    }

    #[deprecated(note = "use `group`")]
    pub fn office(&self, table: TableId, slot: Slot) -> &ReplicaGroup {
        self.group(table, slot)
    }
}

impl Member {
    #[deprecated(note = "use `on_heartbeat`")]
    pub fn hear(&mut self, heartbeat: &Heartbeat, epoch: u32, now_ms: u64) -> bool {
        self.on_heartbeat(heartbeat, epoch, now_ms)
    }

    #[deprecated(note = "use `last_heartbeat`")]
    pub fn said(&self, node: &str) -> Option<(&Heartbeat, u64)> {
        self.last_heartbeat(node)
    }

    #[deprecated(note = "use `heartbeats`")]
    pub fn beats(&self, now_ms: u64) -> impl Iterator<Item = &Heartbeat> {
        self.heartbeats(now_ms)
    }

    #[deprecated(note = "use `has_granted_lease`")]
    pub fn hears(&self, node: &str, now_ms: u64) -> bool {
        self.has_granted_lease(node, now_ms)
    }

    #[deprecated(note = "use `may_vote`")]
    pub fn may_follow(&self, call: &VoteRequest, epoch: u32, now_ms: u64) -> Result<(), &'static str> {
        self.may_vote(call, epoch, now_ms)
    }

    #[deprecated(note = "use `given_up`")]
    pub fn open(&self, own: &str) -> TableSlots {
        self.given_up(own)
    }
}

impl<'p> NodeLoads<'p> {
    #[deprecated(note = "use `has_space`")]
    pub fn has_room(&self, at: usize, row: &SlotPlan) -> bool {
        self.has_space(at, row)
    }
}
