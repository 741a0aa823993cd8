//! The history of a slot as a log shows it, and the fork: where the histories of two nodes diverge.
//!
//! All records of one term of a slot are written by one node, in sequence. So two nodes that both have
//! records of a term have the same ones, up to the last record of the node that has fewer. Therefore it is
//! enough to know where terms end, as in Raft (section 5.3, the log matching property) and in Kafka's leader
//! epochs (KIP-101). Does not know where records are stored.

use super::openings::Openings;
use super::position::{Position, SlotName};
use haypile_base::invariant;
use haypile_storage::binlog::{Lsn, Touch};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

/// The part of a slot's history that a log still holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// The history is complete: the log holds it from the slot's first record on, or the slot is empty.
    pub whole: bool,
    /// The last record of each term. Terms and indexes ascend.
    pub ends: Vec<Position>,
}

impl History {
    /// The history of a slot at position `own` of which the log holds no record.
    pub fn of_position(own: Position) -> History {
        match own.index {
            0 => History { whole: true, ends: Vec::new() },
            _ => History { whole: false, ends: vec![own] },
        }
    }

    /// Adds the next record of the slot. `copied`: the record says that the slot was copied from another
    /// node, which replaces its history.
    pub fn note(&mut self, touch: &Touch, copied: bool) {
        let at = Position { index: touch.index, term: touch.term };
        if copied {
            *self = History::of_position(at);
            return;
        }
        match self.ends.last_mut() {
            Some(last) if last.term == at.term => *last = at,
            _ => {
                self.whole |= self.ends.is_empty() && at.index == 1;
                self.ends.push(at);
            }
        }
    }

    /// The last record of a term.
    fn end(&self, term: u64) -> Option<Position> {
        self.ends.iter().rfind(|end| end.term == term).copied()
    }

    /// Whether records of this term may have stood in the part of the log that is gone.
    fn may_begin_with(&self, term: u64) -> bool {
        !self.whole && self.ends.first().is_none_or(|first| term < first.term)
    }
}

/// Where a node's history of a slot diverges from its primary's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fork {
    /// The last common record; index 0 if the slot was empty then. None if the logs do not reach back to it.
    pub at: Option<Position>,
    /// Records after this index are certainly not in the primary's history.
    pub behind: u64,
}

impl Fork {
    pub fn find(own: &History, primarys: &History) -> Fork {
        for end in own.ends.iter().rev() {
            match primarys.end(end.term).filter(|_| end.is_unique()) {
                Some(theirs) => {
                    let at = if theirs.index < end.index { theirs } else { *end };
                    return Fork { at: Some(at), behind: at.index };
                }
                None if !end.is_unique() || primarys.may_begin_with(end.term) => {
                    return Fork { at: None, behind: end.index };
                }
                None => {}
            }
        }
        let nothing_is_shared = own.whole || primarys.whole && primarys.ends.is_empty();
        Fork { at: nothing_is_shared.then(Position::default), behind: 0 }
    }
}

/// A slot whose position on this node is not in its primary's history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diverged {
    pub slot: SlotName,
    /// This node's position.
    pub has: Position,
    /// The primary's history, as far as its log holds it.
    pub primarys: History,
}

/// The records of one slot that are dropped because the primary does not have them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DroppedTail {
    pub slot: SlotName,
    pub has: Position,
    pub fork: Fork,
    /// Number of dropped records that the log holds.
    pub records: u64,
    /// The log may not hold all dropped records.
    pub incomplete: bool,
}

struct Slot {
    diverged: Diverged,
    own: History,
    /// LSN of the record with which the slot was last copied to this node. Its history begins behind it.
    since: Lsn,
    /// Index of the slot's first record that the log holds.
    first_held: Option<u64>,
    /// The same in the second pass: old segments may have gone meanwhile.
    first_reread: Option<u64>,
    fork: Fork,
    records: u64,
}

/// Finds the records that a node has to drop. Needs two passes over the node's logs: first `note_record` for
/// every record, then `dropped` for every record. All records of a slot must come from one log.
pub struct DroppedTails(FxHashMap<SlotName, Slot>);

impl DroppedTails {
    pub fn new(diverged: Vec<Diverged>) -> DroppedTails {
        let slot = |diverged: Diverged| {
            let (own, since, first_held) = (History::default(), Lsn::ZERO, None);
            let fork = Fork { at: None, behind: diverged.has.index };
            (diverged.slot, Slot { diverged, own, since, first_held, first_reread: None, fork, records: 0 })
        };
        DroppedTails(diverged.into_iter().map(slot).collect())
    }

    /// The slots that are looked at.
    pub fn slots(&self) -> impl Iterator<Item = SlotName> + '_ {
        self.0.keys().copied()
    }

    /// First pass: the next record of the log.
    pub fn note_record(&mut self, lsn: Lsn, touches: &[Touch], copied: bool) {
        for touch in touches {
            let Some(slot) = self.0.get_mut(&(touch.table, touch.slot)) else { continue };
            slot.own.note(touch, copied);
            if copied {
                slot.since = lsn;
                slot.first_held = Some(touch.index);
            }
            slot.first_held.get_or_insert(touch.index);
        }
    }

    /// Ends the first pass.
    pub fn find_forks(&mut self) {
        self.find_forks_with(&Openings::default());
    }

    /// Internal: as `find_forks`, also in terms that have left the log.
    #[doc(hidden)]
    pub fn find_forks_with(&mut self, openings: &Openings) {
        for slot in self.0.values_mut() {
            if slot.own == History::default() {
                slot.own = History::of_position(slot.diverged.has);
            }
            openings.extend(slot.diverged.slot, &mut slot.own.ends);
            slot.fork = Fork::find(&slot.own, &slot.diverged.primarys);
            let has = |history: &History, at: Position| {
                at.index == 0 || history.end(at.term).is_some_and(|end| at.index <= end.index)
            };
            invariant!(
                slot.fork.at.is_none_or(|at| has(&slot.own, at) && has(&slot.diverged.primarys, at)),
                "{:?} is in both histories",
                slot.fork
            );
        }
    }

    /// After the first pass: the slots that have all records of a term, and only lack later terms. They drop nothing.
    pub(super) fn at_end_of_term(&self) -> impl Iterator<Item = (SlotName, Position)> + '_ {
        let is_at_end = |slot: &&Slot| {
            let Diverged { has, primarys, .. } = &slot.diverged;
            slot.fork.at == Some(*has) && primarys.ends.iter().rev().skip(1).any(|end| end == has)
        };
        self.0.values().filter(is_at_end).map(|slot| (slot.diverged.slot, slot.diverged.has))
    }

    /// After the first pass: the number of slots whose records the primary never had, as far as the logs tell.
    pub fn unrelated_slots(&self) -> usize {
        let is_strange = |slot: &&Slot| {
            let Diverged { has, primarys, .. } = &slot.diverged;
            has.index > 0 && primarys.whole && slot.fork.at.is_none_or(|at| at.index == 0)
        };
        self.0.values().filter(is_strange).count()
    }

    /// First pass: records are missing here, so the history of this log's slots begins anew with the next one.
    pub fn note_gap(&mut self, is_of_log: impl Fn(SlotName) -> bool) {
        for slot in self.0.values_mut().filter(|slot| is_of_log(slot.diverged.slot)) {
            (slot.own, slot.first_held) = (History::default(), None);
        }
    }

    /// The same in the second pass.
    pub fn note_gap_again(&mut self, is_of_log: impl Fn(SlotName) -> bool) {
        for slot in self.0.values_mut().filter(|slot| is_of_log(slot.diverged.slot)) {
            slot.first_reread = None;
        }
    }

    /// Second pass: the touches of a record that are dropped. `own` tells whether this node has written the
    /// records of a term. If the fork is not known, all records that this node has written itself count as
    /// dropped, since no other node may have them.
    pub fn dropped(
        &mut self,
        lsn: Lsn,
        touches: &[Touch],
        copied: bool,
        own: impl Fn(u64) -> bool,
    ) -> SmallVec<[Touch; 2]> {
        let mut dropped = SmallVec::new();
        for touch in touches {
            let Some(slot) = self.0.get_mut(&(touch.table, touch.slot)) else { continue };
            if copied || slot.first_reread.is_none() {
                slot.first_reread = Some(touch.index);
            }
            let behind = touch.index > slot.fork.behind || slot.fork.at.is_none() && own(touch.term);
            if behind && !copied && lsn > slot.since {
                slot.records += 1;
                dropped.push(*touch);
            }
        }
        dropped
    }

    /// After the second pass: the slots that have dropped records, or may have some, in ascending order.
    pub fn tails(&self) -> Vec<DroppedTail> {
        let tail = |slot: &Slot| {
            let Slot { diverged: Diverged { slot: name, has, .. }, own, first_held, fork, records, .. } =
                slot;
            // A copy has its own position in it, but no record that could be saved.
            let is_next = |first, at: Position| slot.since == Lsn::ZERO && first == at.index + 1;
            let reached = |at: Position| {
                own.whole || first_held.is_some_and(|first| first <= at.index || is_next(first, at))
            };
            let is_still_held = |at: Position| {
                slot.first_reread == *first_held
                    || slot.first_reread.is_some_and(|first| first <= at.index + 1)
            };
            let reaches = |at: Position| reached(at) && is_still_held(at);
            let nothing = fork.at.is_some_and(|at| at == *own.ends.last().unwrap_or(has));
            let incomplete = !nothing && !fork.at.is_some_and(reaches);
            DroppedTail { slot: *name, has: *has, fork: *fork, records: *records, incomplete }
        };
        let mut tails: Vec<DroppedTail> = self.0.values().map(tail).collect();
        tails.retain(|tail| tail.records > 0 || tail.incomplete);
        tails.sort_unstable_by_key(|tail| tail.slot);
        tails
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_base::slot::{Slot, TableId};
    use haypile_base::term::TERM_CHANCE_BITS;

    const NAME: SlotName = (TableId(0), Slot(1));

    fn at(term: u64, index: u64) -> Position {
        Position { index, term: term << TERM_CHANCE_BITS }
    }

    fn history(whole: bool, ends: &[(u64, u64)]) -> History {
        History { whole, ends: ends.iter().map(|(term, index)| at(*term, *index)).collect() }
    }

    fn found(own: &History, primarys: &History) -> Option<Position> {
        let fork = Fork::find(own, primarys);
        assert!(fork.at.is_none_or(|at| at.index == fork.behind));
        fork.at
    }

    #[test]
    fn the_fork_is_the_last_record_of_the_last_term_that_both_have() {
        let own = history(false, &[(1, 40), (2, 60)]);
        assert_eq!(found(&own, &history(false, &[(1, 40), (2, 55), (4, 90)])), Some(at(2, 55)));
        assert_eq!(found(&own, &history(false, &[(1, 30), (3, 90)])), Some(at(1, 30)), "2 ended elsewhere");
        assert_eq!(found(&own, &history(false, &[(2, 80)])), Some(at(2, 60)), "it is only behind");
        assert_eq!(found(&own, &history(true, &[])), Some(at(0, 0)), "nothing was ever written there");
        let two = history(true, &[(1, 40), (2, 60)]);
        assert_eq!(
            found(&two, &history(true, &[(3, 5)])),
            Some(at(0, 0)),
            "two histories from their start on"
        );
    }

    #[test]
    fn a_fork_in_front_of_what_the_logs_hold_is_not_known() {
        let own = history(true, &[(1, 40), (3, 60)]);
        let fork = Fork::find(&own, &history(false, &[(2, 80)]));
        assert_eq!(fork, Fork { at: None, behind: 40 }, "term 3 is certainly not there, term 1 may be");
        assert_eq!(Fork::find(&own, &history(false, &[(4, 80)])), Fork { at: None, behind: 60 });
        assert_eq!(Fork::find(&own, &History::default()), Fork { at: None, behind: 60 });
        let own = history(false, &[(3, 60)]);
        assert_eq!(Fork::find(&own, &history(true, &[(2, 80)])), Fork { at: None, behind: 0 });
        let before_replication = History { whole: true, ends: vec![Position { index: 5, term: 1 }] };
        let fork = Fork::find(&before_replication, &before_replication.clone());
        assert_eq!(fork, Fork { at: None, behind: 5 }, "two nodes may have given term 1 to other records");
    }

    fn touch(term: u64, index: u64) -> Touch {
        let (table, slot) = NAME;
        let Position { index, term } = at(term, index);
        Touch { table, slot, index, term }
    }

    /// What is dropped of a log of (term, index, written here, copied), and the report about it.
    fn tail(primarys: History, log: &[(u64, u64, bool, bool)]) -> (Vec<(u64, u64)>, Vec<DroppedTail>) {
        let last = log.last().map_or(at(9, 9), |(term, index, ..)| at(*term, *index));
        let mut tails = DroppedTails::new(vec![Diverged { slot: NAME, has: last, primarys }]);
        for (lsn, (term, index, _, copied)) in log.iter().enumerate() {
            tails.note_record(Lsn(lsn as u64 + 1), &[touch(*term, *index)], *copied);
        }
        tails.find_forks();
        let mut dropped = Vec::new();
        for (lsn, (term, index, own, copied)) in log.iter().enumerate() {
            let touches = tails.dropped(Lsn(lsn as u64 + 1), &[touch(*term, *index)], *copied, |_| *own);
            dropped.extend(touches.iter().map(|touch| (touch.term >> TERM_CHANCE_BITS, touch.index)));
        }
        (dropped, tails.tails())
    }

    #[test]
    fn what_stands_behind_the_fork_is_dropped_and_nothing_else() {
        let log = [(1, 1, true, false), (1, 2, true, false), (2, 3, true, false), (2, 4, true, false)];
        let (dropped, tails) = tail(history(true, &[(1, 2), (3, 9)]), &log);
        assert_eq!(dropped, [(2, 3), (2, 4)]);
        assert_eq!((tails[0].records, tails[0].fork.at, tails[0].incomplete), (2, Some(at(1, 2)), false));
        let (dropped, tails) = tail(history(true, &[(1, 2), (2, 4), (3, 9)]), &log);
        assert_eq!((dropped, tails), (vec![], vec![]), "it is only behind");
    }

    #[test]
    fn what_stood_in_a_slot_before_it_was_copied_is_not_dropped_again() {
        let log = [(1, 1, true, false), (1, 2, true, false), (2, 1, false, true), (4, 2, true, false)];
        let (dropped, tails) = tail(history(false, &[(2, 1), (5, 9)]), &log);
        assert_eq!(dropped, [(4, 2)]);
        assert!(!tails[0].incomplete);
        let (dropped, tails) = tail(history(true, &[(1, 1), (5, 9)]), &log);
        assert_eq!(dropped, [(4, 2)], "the copy itself is no record of anybody's");
        assert!(tails[0].incomplete, "what was copied is not in the log record by record");
    }

    #[test]
    fn a_tail_that_the_log_holds_in_part_or_not_at_all_is_called_incomplete() {
        let primarys = history(true, &[(1, 2), (3, 9)]);
        let (dropped, tails) = tail(primarys.clone(), &[(2, 5, true, false), (2, 6, true, false)]);
        assert_eq!(dropped, [(2, 5), (2, 6)]);
        assert!(tails[0].incomplete);
        let (dropped, tails) = tail(primarys, &[]);
        assert_eq!(dropped, []);
        assert!(tails[0].incomplete && tails[0].records == 0);
    }

    #[test]
    fn a_tail_is_complete_if_the_log_begins_right_behind_the_fork() {
        let (dropped, tails) = tail(history(false, &[(1, 40), (3, 90)]), &[(1, 41, true, false)]);
        assert_eq!((dropped, tails[0].fork.at, tails[0].incomplete), (vec![(1, 41)], Some(at(1, 40)), false));
        let (_, tails) = tail(history(false, &[(1, 40), (3, 90)]), &[(1, 41, false, true)]);
        assert!(tails[0].incomplete, "it was copied, so its keys are not known");
    }

    #[test]
    fn a_slot_of_which_a_node_has_nothing_does_not_make_its_primary_a_stranger() {
        let strange = |has| {
            let primarys = history(true, &[(3, 9)]);
            let mut tails = DroppedTails::new(vec![Diverged { slot: NAME, has, primarys }]);
            tails.find_forks();
            tails.unrelated_slots()
        };
        assert_eq!((strange(Position::default()), strange(at(1, 5))), (0, 1));
    }

    #[test]
    fn where_the_fork_is_not_known_a_node_keeps_what_it_has_written_itself() {
        let log = [(1, 1, false, false), (2, 2, true, false), (3, 3, false, false)];
        let (dropped, tails) = tail(history(false, &[(4, 90)]), &log);
        assert_eq!(dropped, [(2, 2)]);
        assert_eq!((tails[0].fork.at, tails[0].incomplete), (None, true));
    }
}
