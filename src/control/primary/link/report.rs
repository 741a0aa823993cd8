//! What a link reports to `Replicas`, and what must hold before clients rely on that.

use super::ReplicaLink;
use crate::primary::committed::FirstBeat;
use bytes::Bytes;
use haypile_base::clock::steady_ms;
use haypile_base::knobs::Knob;
use haypile_base::slot::ShardId;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::{buggify, invariant, knobs, limits};
use haypile_replication::protocol::primary::{Lag, Stage};
use haypile_replication::protocol::read::Unsent;
use haypile_storage::binlog::{Lsn, Touch};
use std::sync::Arc;

impl ReplicaLink {
    /// Reports the replica's state to `Replicas`, if it has changed.
    pub(super) fn note(&mut self) {
        if self.context.replicas.is_ended(self.ticket) {
            return self.closed = Some("the replica has connected again, or CLIENT KILL was sent".into());
        }
        if knobs::are_on() {
            self.check_progress();
        }
        let attached = &mut self.attached;
        let (mut records, mut bytes) = (0, 0);
        let mut moved = !std::mem::replace(&mut self.noted_needs, true);
        for shard in self.context.cores.shards() {
            let lag = self.machine.lag(shard);
            let at = usize::from(shard.0);
            moved |= attached.applied[at] != lag.applied || attached.durable[at] != lag.durable;
            (attached.applied[at], attached.durable[at]) = (lag.applied, lag.durable);
            records += lag.records;
            bytes += lag.bytes;
        }
        let (has_copies, blocked) = (self.machine.stage() == Stage::Online, self.machine.blocked());
        let online = has_copies && blocked.is_none();
        // A replica that lacks nothing has nothing to acknowledge, so any message counts.
        if std::mem::take(&mut self.heard) && (moved || records == 0) {
            attached.facts.acknowledged_ms = steady_ms();
            moved = true;
        }
        // A replica that answers is reported with each acknowledgement. A silent one falls behind without any.
        let is_silent =
            || steady_ms() > attached.facts.acknowledged_ms + limits::REPLICA_TICK.as_millis() as u64;
        moved |=
            (records, bytes) != (attached.facts.behind, attached.facts.unacknowledged_bytes) && is_silent();
        moved |= online != attached.facts.online || blocked != attached.facts.blocked.as_deref();
        if !self.noted_slots && self.machine.stage() != Stage::Handshake {
            (self.noted_slots, moved) = (true, true);
            if !attached.is_capture {
                self.context.replicas.counts.note_sync(!has_copies);
            }
            (attached.node, attached.slots) = (self.machine.node(), self.machine.slots().cloned());
            attached.has_all = match (&attached.slots, self.context.cores.node.assigned()) {
                _ if attached.is_capture => false,
                (None, _) => true,
                (Some(_), None) => false,
                (Some(slots), Some(of)) => set::without(&of.own(), slots).is_empty(),
            };
            self.context.replicas.replace_older(self.ticket, attached);
        }
        (attached.has_copies, attached.facts.online) = (has_copies, online);
        attached.facts.blocked = blocked.map(str::to_owned);
        attached.facts.offset = attached.applied.iter().map(|lsn| lsn.0).sum();
        if moved {
            (attached.facts.behind, attached.facts.unacknowledged_bytes) = (records, bytes);
            self.context.replicas.note(self.ticket, self.attached.clone());
        }
    }

    /// Must be asked before each event for the state machine.
    pub(super) fn must_end(&mut self) -> bool {
        if self.placed != self.context.cores.placements.count() {
            // A link decides when it begins which shard's log has the records of a slot.
            self.closed = Some("slots have moved between the shards of this node".into());
        }
        if buggify!(DropLink) {
            Knob::DropLink.make_rarer();
            self.closed = Some("HAYPILE_KNOBS has drop-link".into());
        }
        if self.failed.len() != self.context.cores.published.disks.failed_count() {
            self.closed = Some("a disk of this node has failed".into());
        }
        if let Some(node) = self.machine.node().filter(|_| !self.attached.is_capture)
            && self.context.offer.withholds(node, self.machine.slots().map(Arc::as_ref))
        {
            self.closed = Some("this node has begun a full sync".into());
        }
        self.closed.is_some()
    }

    /// These slots are copied in full.
    pub(super) fn note_copied(&mut self, slots: &TableSlots) {
        if set::each(slots).any(|(table, slot)| !set::holds(&self.attached.copied, table, slot)) {
            self.attached.copied = set::union(&self.attached.copied, slots).into();
            self.noted_needs = false;
        }
    }

    fn check_progress(&self) {
        for (at, shard) in self.context.cores.shards().enumerate() {
            let Lag { applied, durable, .. } = self.machine.lag(shard);
            invariant!(
                self.attached.applied[at] <= applied && self.attached.durable[at] <= durable,
                "what a replica has of {shard:?} does not fall to {applied:?}, {durable:?}"
            );
            invariant!(
                applied <= self.context.cores.published_upto(shard),
                "{applied:?} of {shard:?} is published before it counts"
            );
            invariant!(applied == Lsn::ZERO || self.is_listed, "a replica is listed before it counts");
        }
        if self.machine.stage() == Stage::Online {
            invariant!(self.copies.is_empty() && self.wanted.is_empty(), "an online replica has its copies");
            invariant!(self.first_beat != FirstBeat::NotDue, "a replica learns when its data is whole");
        }
    }

    pub(super) fn check_read(&self, shard: ShardId, unsent: &[Unsent]) {
        let (cores, replicas) = (&self.context.cores, &self.context.replicas);
        let upto = replicas.sendable_upto(shard);
        let note = |lsn: Lsn, touches: &[Touch], body: &Bytes| {
            invariant!(lsn <= upto, "{shard:?} is sent only up to {upto:?}, not {lsn:?}");
            replicas.unacknowledged.borrow_mut().note(cores, shard, (lsn, touches), body);
        };
        for next in unsent {
            match next {
                Unsent::Record(record) => note(record.lsn, &record.touches, &record.body),
                Unsent::Run(run) => {
                    let batches = run.batches().expect("this process has made the run");
                    batches.iter().for_each(|batch| note(Lsn(batch.lsn), &batch.touches, &batch.body));
                }
            }
        }
    }
}
