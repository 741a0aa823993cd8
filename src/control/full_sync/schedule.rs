//! Schedules the reading of one snapshot for several replicas: which slot is read next, for which of them,
//! and which one is too slow to take part.
//!
//! Slots are read in a circle, ordered by name. A member that joins later first gets the slots after the
//! current one, and the others when the circle comes round to them. Pure: there are no threads or clocks
//! here, and the pieces are opaque.

use haypile_base::invariant;
use haypile_base::knobs;
use haypile_base::limits::{COPY_HOLD_UP_MAX, REPLICA_COPY_AHEAD};
use haypile_engine::scheduler::messages::SlotPosition;
use haypile_replication::protocol::position::SlotName;
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

/// A replica that takes part in the copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemberId(u64);

/// The members of a copy, with the pieces `P` that they have not taken.
pub struct CopySchedule<P> {
    /// The slot that is being read, or was read last.
    at: Option<SlotName>,
    members: BTreeMap<MemberId, Member<P>>,
    joined: u64,
    /// Nothing more is read.
    is_over: bool,
    /// When `held_up` of the members was last updated.
    updated: Instant,
    eviction: P,
}

struct Member<P> {
    /// Slots that are still to be read for it, in reading order.
    rest: VecDeque<SlotPosition>,
    /// The current slot is being read for it.
    takes: bool,
    /// Pieces that were read and not taken.
    ready: VecDeque<P>,
    /// It has taken all pieces and waits for more.
    waits: bool,
    /// Time for which it has held up others, minus the time for which it has not.
    held_up: Duration,
}

/// Result of `take`.
#[derive(Debug, PartialEq, Eq)]
pub enum Taken<P> {
    Piece(P),
    NotYet,
    /// The member has got everything.
    End,
}

impl<P> Member<P> {
    fn is_full(&self) -> bool {
        self.takes && self.ready.len() as u64 >= REPLICA_COPY_AHEAD
    }

    /// Ends the member's part in the copy. `last` becomes its last piece.
    fn end(&mut self, last: Option<P>) {
        self.rest.clear();
        (self.takes, self.waits) = (false, false);
        self.ready.extend(last);
    }
}

impl<P: Clone> CopySchedule<P> {
    /// `eviction`: the last piece for a member that is evicted because it held up others for too long.
    pub fn new(now: Instant, eviction: P) -> CopySchedule<P> {
        CopySchedule { at: None, members: BTreeMap::new(), joined: 0, is_over: false, updated: now, eviction }
    }

    /// Adds a member that wants these slots. Returns them in the order in which they are going to be read.
    /// None if the copy is over.
    pub fn join(&mut self, mut slots: Vec<SlotPosition>) -> Option<(MemberId, Vec<SlotPosition>)> {
        if self.is_over {
            return None;
        }
        slots.sort_unstable_by_key(|slot| self.turn(slot));
        let id = MemberId(self.joined);
        self.joined += 1;
        let member = Member {
            rest: slots.iter().copied().collect(),
            takes: false,
            ready: VecDeque::new(),
            waits: false,
            held_up: Duration::ZERO,
        };
        self.members.insert(id, member);
        self.check();
        Some((id, slots))
    }

    fn check(&self) {
        for Member { rest, takes, ready, waits, .. } in self.members.values().filter(|_| knobs::are_on()) {
            let some = rest.iter().take(2).chain(rest.back());
            invariant!(
                some.is_sorted_by_key(|slot| self.turn(slot)),
                "slots are read in the announced order"
            );
            // The piece that reports a failure comes on top.
            invariant!(ready.len() as u64 <= REPLICA_COPY_AHEAD + 1, "reading waits for a slow member");
            invariant!(!waits || ready.is_empty(), "a member that has pieces does not count as held up");
            invariant!(!self.is_over || !takes && rest.is_empty(), "no member waits for a copy that is over");
        }
    }

    pub fn leave(&mut self, id: MemberId) {
        self.members.remove(&id);
    }

    /// Sort key for the circle: the slots after the current one come first, and the current one last.
    fn turn(&self, slot: &SlotPosition) -> (bool, SlotName) {
        let name = (slot.table, slot.slot);
        (self.at.is_some_and(|at| name <= at), name)
    }

    /// Moves on to the next slot. None if no member wants another one; then the copy is over.
    pub fn next_slot(&mut self) -> Option<SlotPosition> {
        let firsts = self.members.values().filter_map(|member| member.rest.front());
        let next = firsts.min_by_key(|slot| self.turn(slot)).copied();
        for member in self.members.values_mut() {
            member.takes = next.is_some() && member.rest.front() == next.as_ref();
            if member.takes {
                member.rest.pop_front();
            }
        }
        self.is_over |= next.is_none();
        self.at = next.map(|slot| (slot.table, slot.slot)).or(self.at);
        self.check();
        next
    }

    /// Whether all members for which the slot is read can take another piece.
    pub fn has_capacity(&self) -> bool {
        !self.members.values().any(Member::is_full)
    }

    /// Adds a piece of the slot to all members for which it is read. False if there are none.
    pub fn give(&mut self, piece: &P) -> bool {
        let mut given = false;
        for member in self.members.values_mut().filter(|member| member.takes) {
            member.ready.push_back(piece.clone());
            (member.waits, given) = (false, true);
        }
        self.check();
        given
    }

    /// Ends the copy early. `last`: the last piece for all members that wanted more.
    pub fn end(&mut self, last: Option<&P>) {
        self.is_over = true;
        for member in self.members.values_mut().filter(|member| member.takes || !member.rest.is_empty()) {
            member.end(last.cloned());
        }
        self.check();
    }

    /// The next piece for a member.
    pub fn take(&mut self, id: MemberId) -> Taken<P> {
        let member = self.members.get_mut(&id).expect("a member takes pieces only until it leaves");
        if let Some(piece) = member.ready.pop_front() {
            return Taken::Piece(piece);
        }
        member.waits = member.takes || !member.rest.is_empty();
        if member.waits { Taken::NotYet } else { Taken::End }
    }

    /// Updates for how long members have held up others, and evicts those that have for too long.
    pub fn update_held_up(&mut self, now: Instant) {
        let passed = now.saturating_duration_since(self.updated);
        self.updated = now;
        let any_waits = self.members.values().any(|member| member.waits);
        for member in self.members.values_mut() {
            let before = member.held_up;
            let holds_up = any_waits && member.is_full();
            member.held_up = if holds_up { before + passed } else { before.saturating_sub(passed) };
            if member.held_up > COPY_HOLD_UP_MAX {
                member.ready.clear();
                member.end(Some(self.eviction.clone()));
                member.held_up = Duration::ZERO;
            }
        }
        self.check();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_base::slot::{Slot, TableId};
    use proptest::prelude::*;

    const EVICTION: u16 = 77;

    fn slots(numbers: &[u16]) -> Vec<SlotPosition> {
        let slot = |number: &u16| SlotPosition { table: TableId(0), slot: Slot(*number), index: 1, term: 1 };
        numbers.iter().map(slot).collect()
    }

    fn numbers(slots: &[SlotPosition]) -> Vec<u16> {
        slots.iter().map(|slot| slot.slot.0).collect()
    }

    /// Reads the next slot as a single piece, its number.
    fn read(schedule: &mut CopySchedule<u16>) -> Option<u16> {
        let slot = schedule.next_slot()?;
        assert!(schedule.give(&slot.slot.0), "a member wants it");
        Some(slot.slot.0)
    }

    /// All pieces that are ready for a member.
    fn taken(schedule: &mut CopySchedule<u16>, id: MemberId) -> Vec<u16> {
        let piece = |_| match schedule.take(id) {
            Taken::Piece(piece) => Some(piece),
            _ => None,
        };
        (0..).map_while(piece).collect()
    }

    #[test]
    fn a_late_member_gets_what_is_read_next_and_then_what_it_has_missed() {
        let mut schedule = CopySchedule::new(Instant::now(), EVICTION);
        let (first, order) = schedule.join(slots(&[1, 2, 3, 4])).expect("it has just begun");
        assert_eq!(numbers(&order), [1, 2, 3, 4]);
        assert_eq!((read(&mut schedule), read(&mut schedule)), (Some(1), Some(2)));
        let (second, order) = schedule.join(slots(&[1, 2, 3, 5])).expect("it is under way");
        assert_eq!(numbers(&order), [3, 5, 1, 2]);
        let read: Vec<u16> = std::iter::from_fn(|| read(&mut schedule)).collect();
        assert_eq!(read, [3, 4, 5, 1, 2], "what both want is read once");
        assert_eq!(taken(&mut schedule, first), [1, 2, 3, 4]);
        assert_eq!(taken(&mut schedule, second), [3, 5, 1, 2]);
        assert_eq!((schedule.take(first), schedule.take(second)), (Taken::End, Taken::End));
        assert!(schedule.join(slots(&[1])).is_none(), "it is over");
    }

    /// Adds two members: the first takes nothing, the second everything.
    fn one_takes_nothing(schedule: &mut CopySchedule<u16>) -> (MemberId, MemberId) {
        let (slow, _) = schedule.join(slots(&[1, 2])).expect("it has just begun");
        let (fast, _) = schedule.join(slots(&[1, 2])).expect("it has just begun");
        schedule.next_slot();
        while schedule.has_capacity() {
            schedule.give(&1);
        }
        assert_eq!(taken(schedule, fast).len() as u64, REPLICA_COPY_AHEAD);
        (slow, fast)
    }

    #[test]
    fn a_member_that_holds_up_others_for_too_long_is_evicted() {
        let begun = Instant::now();
        let mut schedule = CopySchedule::new(begun, EVICTION);
        let (slow, fast) = one_takes_nothing(&mut schedule);
        schedule.update_held_up(begun + COPY_HOLD_UP_MAX);
        assert!(!schedule.has_capacity(), "it may still come");
        schedule.update_held_up(begun + COPY_HOLD_UP_MAX + Duration::from_millis(1));
        assert!(schedule.has_capacity());
        assert_eq!(taken(&mut schedule, slow), [EVICTION], "what was kept for it is gone");
        assert_eq!(read(&mut schedule), Some(2));
        assert_eq!(taken(&mut schedule, fast), [2]);
    }

    #[test]
    fn a_member_that_is_slow_alone_or_briefly_stays() {
        let begun = Instant::now();
        let mut schedule = CopySchedule::new(begun, EVICTION);
        let (slow, fast) = one_takes_nothing(&mut schedule);
        let mut now = begun;
        for _ in 0..100 {
            now += COPY_HOLD_UP_MAX / 2;
            schedule.update_held_up(now);
            // It takes one piece, and until then the other member waits for nothing.
            assert!(matches!(schedule.take(slow), Taken::Piece(1)));
            schedule.give(&1);
            now += COPY_HOLD_UP_MAX / 2;
            schedule.update_held_up(now);
            assert_eq!(taken(&mut schedule, fast), [1]);
        }
        schedule.leave(fast);
        schedule.update_held_up(now + 100 * COPY_HOLD_UP_MAX);
        assert!(matches!(schedule.take(slow), Taken::Piece(1)));
    }

    #[test]
    fn an_early_end_is_reported_to_the_members_that_wanted_more() {
        let mut schedule = CopySchedule::new(Instant::now(), EVICTION);
        let (done, _) = schedule.join(slots(&[1])).expect("it has just begun");
        let (other, _) = schedule.join(slots(&[1, 2])).expect("it has just begun");
        assert_eq!(read(&mut schedule), Some(1));
        schedule.next_slot();
        schedule.end(Some(&99));
        assert_eq!((taken(&mut schedule, done), taken(&mut schedule, other)), (vec![1], vec![1, 99]));
        assert_eq!(schedule.take(other), Taken::End);
    }

    proptest! {
        /// Whenever a member joins, and whatever it wants: it gets each slot once, in the announced order.
        #[test]
        fn every_member_gets_its_slots_in_the_announced_order(
            joins in proptest::collection::vec((0..12usize, proptest::collection::btree_set(0..9u16, 1..9)), 1..6)
        ) {
            let mut schedule = CopySchedule::new(Instant::now(), EVICTION);
            let (mut members, mut joins, mut reads) = (Vec::new(), joins, 0);
            joins.sort_by_key(|(at, _)| *at);
            for (at, wanted) in joins {
                while reads < at && read(&mut schedule).is_some() {
                    reads += 1;
                    for (_, got, id) in &mut members {
                        let got: &mut Vec<u16> = got;
                        got.extend(taken(&mut schedule, *id));
                    }
                }
                let wanted: Vec<u16> = wanted.into_iter().collect();
                let Some((id, order)) = schedule.join(slots(&wanted)) else { break };
                prop_assert_eq!(numbers(&order).into_iter().collect::<std::collections::BTreeSet<_>>().len(), wanted.len());
                members.push((numbers(&order), Vec::new(), id));
            }
            while read(&mut schedule).is_some() {}
            for (order, mut got, id) in members {
                got.extend(taken(&mut schedule, id));
                prop_assert_eq!(order, got);
            }
        }
    }
}
