//! Which position each opening record follows. In a cluster, a primary begins its term in a slot with a record that
//! changes nothing, like the no-op entry of Raft.
//!
//! A slot that is seldom written has no other record in the log, so the log cannot show that a replica at the previous
//! position has the same data. This is Raft's previous term, kept beside the log. Only one node begins a term, so an
//! entry is true on every node and for ever, and one that is missing only costs a copy.

use super::position::{Position, SlotName};
use haypile_base::limits::OPENINGS_PER_SLOT_MAX;
use haypile_storage::binlog::Touch;
use haypile_storage::store::effects::{Origin, origin};
use rustc_hash::FxHashMap;

/// The first record of `term` in a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Opening {
    pub term: u64,
    pub previous: Position,
}

impl Opening {
    /// None unless `at` is the next position after `previous`, and begins a term.
    pub fn between(previous: Position, at: Position) -> Option<Opening> {
        let is_next = previous.index.checked_add(1) == Some(at.index) && previous.term < at.term;
        (is_next && previous.index > 0 && previous.is_unique()).then_some(Opening { term: at.term, previous })
    }
}

/// Whether this is the body of an opening record: a format and an origin, and no operation.
pub(super) fn is_opening(body: &[u8]) -> bool {
    body.len() == 2 && origin(body) == Some(Origin::SERVER)
}

/// The last openings of each slot, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Openings(FxHashMap<SlotName, Vec<Opening>>);

impl Openings {
    pub fn add(&mut self, slot: SlotName, opening: Opening) {
        let known = self.0.entry(slot).or_default();
        known.retain(|other| other.term != opening.term);
        if known.len() == OPENINGS_PER_SLOT_MAX {
            known.remove(0);
        }
        known.push(opening);
    }

    pub fn iter(&self) -> impl Iterator<Item = (SlotName, Opening)> + '_ {
        self.0.iter().flat_map(|(slot, all)| all.iter().map(|opening| (*slot, *opening)))
    }

    fn of(&self, slot: SlotName) -> impl Iterator<Item = &Opening> {
        self.0.get(&slot).into_iter().flatten()
    }

    /// The last position before a term.
    fn before_term(&self, slot: SlotName, term: u64) -> Option<Position> {
        self.of(slot).find(|opening| opening.term == term).map(|opening| opening.previous)
    }

    /// The position before `at`, if that is an opening record.
    fn before_opening(&self, slot: SlotName, at: Position) -> Option<Position> {
        self.before_term(slot, at.term).filter(|previous| previous.index + 1 == at.index)
    }

    /// The position that a record continues: only one node writes the records of a term, one after the other. For the
    /// first record of a term whose opening is not known, this is a position that no node has.
    pub(super) fn previous(&self, touch: &Touch) -> Position {
        let at = Position { index: touch.index, term: touch.term };
        self.before_opening((touch.table, touch.slot), at)
            .unwrap_or(Position { index: at.index.saturating_sub(1), ..at })
    }

    /// Whether a later term is known to follow this one.
    pub(super) fn has_end_of(&self, slot: SlotName, term: u64) -> bool {
        self.of(slot).any(|opening| opening.previous.term == term)
    }

    /// Whether nothing but opening records leads from `earlier` to `later`.
    pub(super) fn has_same_data(&self, slot: SlotName, earlier: Position, later: Position) -> bool {
        std::iter::successors(Some(later), |at| self.before_opening(slot, *at)).any(|at| at.is_same(earlier))
    }

    /// Internal: the opening records that follow `earlier` on the way to `later`, up to the first other record.
    #[doc(hidden)]
    pub fn following(&self, slot: SlotName, earlier: Position, later: Position) -> Vec<Position> {
        let (mut ends, mut found) = (vec![later], Vec::new());
        self.extend(slot, &mut ends);
        for [end, next] in ends.array_windows() {
            if end == found.last().unwrap_or(&earlier) {
                found.push(Position { index: end.index + 1, term: next.term });
            }
        }
        found
    }

    /// Adds the ends of the terms before those that a log has shown.
    pub(super) fn extend(&self, slot: SlotName, ends: &mut Vec<Position>) {
        while let Some(previous) = ends.first().and_then(|first| self.before_term(slot, first.term)) {
            ends.insert(0, previous);
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use haypile_base::slot::{Slot, TableId};
    use haypile_base::term::TERM_CHANCE_BITS;

    pub const SLOT: SlotName = (TableId(0), Slot(1));

    pub fn at(epoch: u64, index: u64) -> Position {
        Position { index, term: epoch << TERM_CHANCE_BITS }
    }

    pub fn touch(Position { index, term }: Position) -> Touch {
        Touch { table: SLOT.0, slot: SLOT.1, index, term }
    }

    /// Term 1 ends at index 40. Terms 2 and 3 both follow it, and term 4 follows the opening of 3.
    pub fn openings() -> Openings {
        let mut all = Openings::default();
        for (previous, next) in [(at(1, 40), at(2, 41)), (at(1, 40), at(3, 41)), (at(3, 41), at(4, 42))] {
            all.add(SLOT, Opening::between(previous, next).unwrap());
        }
        all
    }

    #[test]
    fn only_opening_records_leave_the_data_as_it_is() {
        let is_same = |earlier, later| openings().has_same_data(SLOT, earlier, later);
        assert!(is_same(at(1, 40), at(4, 42)) && is_same(at(3, 41), at(4, 42)));
        assert!(!is_same(at(1, 39), at(4, 42)), "it lacks a write of term 1");
        assert!(!is_same(at(1, 40), at(4, 43)), "it lacks a write of term 4");
        assert!(!is_same(at(1, 41), at(4, 42)), "it has a write that term 3 does not follow");
        assert!(!is_same(at(1, 40), at(5, 41)), "nothing is known of term 5");
    }

    #[test]
    fn the_openings_after_a_position_are_those_of_the_later_history() {
        let following = |earlier, later| openings().following(SLOT, earlier, later);
        assert_eq!(following(at(1, 40), at(4, 90)), [at(3, 41), at(4, 42)]);
        assert_eq!(following(at(1, 40), at(2, 50)), [at(2, 41)]);
        assert_eq!(following(at(1, 39), at(4, 90)), [], "a write of term 1 comes first");
        assert_eq!(following(at(2, 41), at(4, 90)), [], "term 2 is no part of that history");
    }

    #[test]
    fn a_history_is_extended_along_its_own_terms() {
        let mut ends = vec![at(4, 90)];
        openings().extend(SLOT, &mut ends);
        assert_eq!(ends, [at(1, 40), at(3, 41), at(4, 90)]);
    }

    #[test]
    fn the_oldest_opening_of_a_slot_makes_room() {
        let mut all = Openings::default();
        (1..20).for_each(|n| all.add(SLOT, Opening::between(at(n, n), at(n + 1, n + 1)).unwrap()));
        assert_eq!(all.iter().count(), OPENINGS_PER_SLOT_MAX);
        assert!(all.has_same_data(SLOT, at(19, 19), at(20, 20)) && !all.has_end_of(SLOT, at(1, 1).term));
        assert_eq!(Opening::between(at(2, 5), at(1, 6)), None, "terms only rise, so `extend` ends");
    }
}
