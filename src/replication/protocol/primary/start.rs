//! Decides what the slots of one shard need, and starts the shard's stream with that. No stream to a node
//! starts before the logs of all shards are known to continue what that node has.
//!
//! Must not know how copies and records are sent.

use super::{Action, Primary, SegmentIndex};
use crate::protocol::handshake::{CaptureMode, Subscriber};
use crate::protocol::plan::{self, CatchUp, LogCheck, Plan};
use crate::protocol::position::{Position, Positions, SlotName, slot_position};
use crate::protocol::stream::{OutgoingCopy, Phase};
use crate::protocol::wire::Message;
use haypile_base::invariant;
use haypile_base::limits::{REPLICA_RECORDS_AGAIN, REPLICA_RECORDS_OF_NEW};
use haypile_base::slot::{ShardId, set};
use haypile_engine::scheduler::messages::SlotPosition;
use haypile_storage::binlog::Lsn;

/// What the slots of one shard need.
pub(super) struct ShardPlan {
    catch_up: CatchUp,
    /// The first record that a slot may lack.
    from: Lsn,
    /// Slots that must be copied.
    copies: Vec<SlotName>,
    /// The replica has never had data of the slots in `copies`.
    are_new: bool,
    /// Number of slots that need no copy.
    continued: u64,
}

impl Primary {
    /// Looks through the log once it is published up to `upto`: the replica's positions may belong to records
    /// that are not published yet.
    pub(super) fn locate(&mut self, shard: ShardId, actions: &mut Vec<Action>) {
        let stream = self.stream(shard);
        if let Phase::Locating { upto, asked, .. } = &mut stream.phase
            && !*asked
            && stream.published >= *upto
        {
            *asked = true;
            actions.push(Action::Locate { shard });
        }
    }

    /// The segments of the shard's log are known, up to `upto`.
    pub(super) fn located(
        &mut self,
        shard: ShardId,
        log: &[SegmentIndex],
        upto: Lsn,
        actions: &mut Vec<Action>,
    ) {
        let phase = std::mem::replace(&mut self.stream(shard).phase, Phase::AwaitingPositions);
        let Phase::Locating { positions, upto: state_upto, .. } = phase else {
            unreachable!("a log is looked through once its shard's positions are known");
        };
        let wanted =
            |at: &SlotPosition| self.slots.as_ref().is_none_or(|slots| set::holds(slots, at.table, at.slot));
        let own: Positions = positions.into_iter().filter(wanted).collect();
        let mut plan = self.plan_shard(shard, &own, state_upto, log, upto);
        self.slots_continued += plan.continued;
        self.slots_copied += plan.copies.len() as u64;
        if self.settings.peer.positions_only() && !plan.copies.is_empty() {
            plan.copies.iter().for_each(|slot| plan.catch_up.has_upto(*slot, state_upto));
            send_positions(shard, &std::mem::take(&mut plan.copies), &own, actions);
        }
        let is_node = matches!(self.settings.peer, Subscriber::Node { .. });
        let check = is_node.then(|| LogCheck::new(&plan.catch_up, plan.from));
        if self.streams.len() > 1 && is_node {
            // Commit and participant records may touch no slot, and then no position says that the replica
            // lacks them. They stand right before records that it does lack, so begin a little earlier.
            let oldest = log.first().map_or(plan.from, |part| part.first);
            let earlier = Lsn(plan.from.0.saturating_sub(REPLICA_RECORDS_AGAIN));
            plan.from = earlier.max(oldest).min(plan.from);
        }
        invariant!(plan.from <= state_upto.next(), "{shard:?} skips no record after {state_upto:?}");
        let (stream, from) = (self.stream(shard), plan.from);
        (stream.next, stream.keep_from, stream.reported_keep_from) = (from, from, from);
        actions.push(Action::KeepLog { shard, from });
        // A capture prints the records as they are in the log.
        let Some(check) = check else { return self.start_stream(shard, plan, actions) };
        stream.phase = Phase::Checking;
        self.plans.insert(shard, plan);
        match check.from <= check.upto {
            true => actions.push(Action::Check { shard, check }),
            false => self.checked(shard, &check, actions),
        }
    }

    pub(super) fn checked(&mut self, shard: ShardId, check: &LogCheck, actions: &mut Vec<Action>) {
        self.stream(shard).phase = Phase::Checked;
        let diverged = check.diverged();
        if !diverged.is_empty() {
            self.diverged.add(shard, diverged);
        }
        if self.diverged.any() {
            self.end_if_diverged(actions);
        } else if self.streams.iter().all(|stream| matches!(stream.phase, Phase::Checked)) {
            for (shard, plan) in std::mem::take(&mut self.plans) {
                self.start_stream(shard, plan, actions);
            }
        }
    }

    /// `own`: the positions on this node after all records up to `state_upto`.
    fn plan_shard(
        &self,
        shard: ShardId,
        own: &Positions,
        state_upto: Lsn,
        log: &[SegmentIndex],
        upto: Lsn,
    ) -> ShardPlan {
        let placement = &self.settings.own.placement;
        let claimed = self.claims.keys().filter(|(_, slot)| placement.shard_of(*slot) == shard).copied();
        let mut slots: Vec<SlotName> = own.iter().map(|at| (at.table, at.slot)).chain(claimed).collect();
        slots.sort_unstable();
        slots.dedup();
        // Plan last the slots of which the replica has nothing: the log that is read for other slots costs
        // them nothing.
        slots.sort_by_key(|slot| self.claims.get(slot).copied().flatten().is_none_or(|has| has.index == 0));
        let mut read_from = state_upto.next();
        let keeps_data = matches!(self.settings.peer, Subscriber::Node { .. });
        // A replica that names slots wants only a few, while the log has the records of all, so a copy may be
        // cheaper. A capture always wants the records.
        let of_new = if keeps_data && self.slots.is_some() { REPLICA_RECORDS_OF_NEW } else { u64::MAX };
        let begins_now = self.settings.peer == Subscriber::Capture(CaptureMode::PositionsOfAll);
        let unnamed = (!begins_now).then(Position::default);
        let mut shard_plan = ShardPlan {
            catch_up: CatchUp::new(state_upto, self.openings.clone()),
            from: state_upto.next(),
            copies: Vec::new(),
            are_new: true,
            continued: 0,
        };
        for slot in slots {
            let has = self.claims.get(&slot).copied().unwrap_or(unnamed);
            let earliest = Lsn(read_from.0.saturating_sub(of_new));
            // An index beyond this node's position is left from records that it has dropped since.
            let split = self.split_records.get(&slot).filter(|index| **index <= own.get(slot).index);
            let plan = match has.zip(split) {
                Some((has, split)) if keeps_data && has.index < *split => Plan::Copy,
                _ => plan::plan_slot(slot, has, own.get(slot), (log, upto), earliest, &self.openings),
            };
            match plan {
                Plan::UpToDate => shard_plan.continued += 1,
                Plan::Records { lsn, proven } => {
                    let has = has.expect("a slot without a position is always copied");
                    shard_plan.catch_up.continues(slot, has, lsn, proven);
                    shard_plan.from = shard_plan.from.min(lsn);
                    if has.index > 0 {
                        read_from = shard_plan.from;
                    }
                    shard_plan.continued += 1;
                }
                // These may be the only copy of acknowledged writes: the replica must save them before its slot
                // is replaced.
                Plan::Copy if keeps_data && has.is_some_and(|has| has.index > 0) => {
                    shard_plan.catch_up.diverged(slot, own.get(slot));
                }
                Plan::Copy => {
                    shard_plan.are_new &= has.is_some_and(|has| has.index == 0);
                    shard_plan.copies.push(slot);
                }
            }
        }
        shard_plan
    }

    fn start_stream(&mut self, shard: ShardId, plan: ShardPlan, actions: &mut Vec<Action>) {
        let ShardPlan { catch_up, from, copies, are_new, .. } = plan;
        let is_capture = matches!(self.settings.peer, Subscriber::Capture(_));
        let has_records = |slot| matches!(self.claims.get(slot), Some(Some(_)));
        assert!(is_capture || !copies.iter().any(has_records), "no copy replaces records that are not saved");
        invariant!(
            !are_new || !copies.iter().any(|slot| self.claims.contains_key(slot)),
            "only a replica that never had the slots may get an older snapshot"
        );
        self.stream(shard).catch_up = Some(Box::new(catch_up));
        if copies.is_empty() {
            return self.flow(shard, from, actions);
        }
        self.stream(shard).phase = Phase::Copying(OutgoingCopy::new(copies.clone()));
        // The link ends before the copy could be complete.
        if !self.diverged.any() {
            let rewinds = copies.iter().filter_map(|slot| self.rewinds.remove(slot)).collect();
            actions.push(Action::Copy { shard, slots: copies, rewinds, are_new });
        }
        self.end_if_diverged(actions);
    }
}

/// A copy without content: only the positions of the slots.
fn send_positions(stream: ShardId, slots: &[SlotName], own: &Positions, actions: &mut Vec<Action>) {
    let upto = slots.len() as u32;
    let slots = slots.iter().map(|slot| slot_position(*slot, own.get(*slot))).collect();
    actions.push(Action::Send(Message::CopyBegin { stream, slots }));
    actions.push(Action::Send(Message::CopyMark { stream, upto }));
    actions.push(Action::Send(Message::CopyEnd { stream }));
}
