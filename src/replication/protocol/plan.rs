//! Decides what each slot of a replica needs: nothing, the records from some LSN on, or a full copy. A pass over
//! those records then confirms that they lead from the replica's position to this node's.
//!
//! The records of a slot in a log need not form one history: when a node copies a slot from another node, the
//! slot's older records stay in the log, before the record that announces the copy (`Origin::COPY`). This
//! file does not know how anything is sent.

use super::diverged::DivergedSlot;
use super::log_contents::{SegmentIndex, SegmentSlot};
use super::openings::Openings;
use super::position::{Position, SlotName};
use haypile_storage::binlog::{Lsn, Touch};
use haypile_storage::store::effects::{Origin, origin};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;
use std::sync::Arc;

/// What a slot of the replica needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Plan {
    /// Nothing.
    UpToDate,
    /// The records of the log from this LSN on. `proven`: the records before it are certainly those that the
    /// replica has.
    Records {
        lsn: Lsn,
        proven: bool,
    },
    Copy,
}

/// Plans one slot. `has`: the replica's position (None: it needs a copy); `own`: this node's position;
/// `log`: the segments, complete up to `upto`. A slot of which the replica has nothing is copied if it has records
/// before `earliest`.
pub(super) fn plan_slot(
    slot: SlotName,
    has: Option<Position>,
    own: Position,
    (log, upto): (&[SegmentIndex], Lsn),
    earliest: Lsn,
    openings: &Openings,
) -> Plan {
    let Some(has) = has else { return Plan::Copy };
    if has.is_same(own) {
        return Plan::UpToDate;
    }
    let held = |segment: &SegmentIndex| segment.slots.get(&slot).copied();
    if has.index == 0 {
        let first = log.iter().rfind(|segment| held(segment).is_some_and(|held| held.first_index == 1));
        let first = first.filter(|segment| segment.first >= earliest);
        return first.map_or(Plan::Copy, |segment| Plan::Records { lsn: segment.first, proven: false });
    }
    if !has.is_unique() || has.index >= own.index {
        return Plan::Copy;
    }
    // The newest segment that begins at or before the replica's position.
    let at = log.iter().rposition(|segment| held(segment).is_some_and(|held| held.first_index <= has.index));
    let Some((at, held)) = at.and_then(|at| Some((at, held(&log[at])?))) else {
        // The log begins behind the replica's position. If it begins with the very next record, that record
        // can confirm the position.
        let has_ended = openings.has_end_of(slot, has.term);
        let next = |held: SegmentSlot| {
            held.first_index == has.index + 1 && (held.last_term == has.term || has_ended)
        };
        let first = log.iter().rfind(|segment| held(segment).is_some_and(next));
        return first.map_or(Plan::Copy, |segment| Plan::Records { lsn: segment.first, proven: false });
    };
    if held.last_index > has.index {
        return Plan::Records { lsn: log[at].first, proven: false };
    }
    if held.last_term != has.term {
        return Plan::Copy;
    }
    let lsn = log.get(at + 1).map_or(upto.next(), |after| after.first);
    Plan::Records { lsn, proven: true }
}

/// How the records of one slot relate to what the replica has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expects {
    /// The replica has everything up to this LSN, and nothing after it.
    Behind(Lsn),
    /// The replica is at position `has`, and records before the LSN `from` are skipped: the stream may begin
    /// earlier because of other slots. `term`: the term of the last record seen that the replica has.
    First { has: Position, from: Lsn, proven: bool, term: Option<u64> },
    /// The replica lacks all further records.
    All,
    /// The records in this log do not continue what the replica has, so the slot must be copied. Holds this
    /// node's position, if it is known.
    Diverged(Option<Position>),
}

/// Filters out the records that the replica already has, while a stream catches up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CatchUp {
    slots: FxHashMap<SlotName, Expects>,
    /// Slots that are not listed lack everything after this LSN.
    others: Lsn,
    /// After this LSN every slot lacks everything.
    upto: Lsn,
    /// A record has shown that its slot has diverged.
    pub has_diverged: bool,
    openings: Arc<Openings>,
}

impl CatchUp {
    /// `upto`: the end of the log when the slots were planned.
    pub fn new(upto: Lsn, openings: Arc<Openings>) -> CatchUp {
        CatchUp { slots: FxHashMap::default(), others: upto, upto, has_diverged: false, openings }
    }

    /// The replica's slot is at position `has` and lacks the records from LSN `from` on.
    pub fn continues(&mut self, slot: SlotName, has: Position, from: Lsn, proven: bool) {
        self.slots.insert(slot, Expects::First { has, from, proven, term: None });
    }

    /// The replica's position of this slot is not in this node's history; this node is at `own`.
    pub fn diverged(&mut self, slot: SlotName, own: Position) {
        self.slots.insert(slot, Expects::Diverged(Some(own)));
    }

    /// The replica has everything of this slot up to this LSN.
    pub fn has_upto(&mut self, slot: SlotName, lsn: Lsn) {
        self.slots.insert(slot, Expects::Behind(lsn));
        self.upto = self.upto.max(lsn);
    }

    /// Keeps only the touches that the replica lacks. `copied`: the record says that slots were copied to
    /// this node from another one.
    pub fn keep_lacking(&mut self, lsn: Lsn, touches: &mut SmallVec<[Touch; 2]>, copied: bool) {
        touches.retain(|touch| {
            let slot = (touch.table, touch.slot);
            let expects = self.slots.entry(slot).or_insert(Expects::Behind(self.others));
            let wants = expects.wants(lsn, touch, copied, &self.openings);
            self.has_diverged |= matches!(expects, Expects::Diverged(_));
            wants
        });
    }

    /// All records up to `lsn` have been filtered. True if no further filtering is needed.
    ///
    /// # Errors
    /// All slots that turned out to have diverged.
    pub fn passed(&self, lsn: Lsn) -> Result<bool, Vec<DivergedSlot>> {
        if lsn < self.upto {
            return Ok(false);
        }
        let diverged = self.unconfirmed();
        if diverged.is_empty() { Ok(true) } else { Err(diverged) }
    }

    /// The slots that have diverged, or that no record has continued yet.
    fn unconfirmed(&self) -> Vec<DivergedSlot> {
        let diverged = |(slot, expects): (&SlotName, &Expects)| match expects {
            Expects::Diverged(own) => Some((*slot, *own)),
            Expects::First { .. } => Some((*slot, None)),
            Expects::Behind(_) | Expects::All => None,
        };
        let mut diverged: Vec<DivergedSlot> = self.slots.iter().filter_map(diverged).collect();
        diverged.sort_unstable_by_key(|(slot, _)| *slot);
        diverged
    }
}

/// A pass over the records that a replica is about to be sent, which finds the slots that they do not continue.
///
/// Finding that out while sending would be too late. Records that this node has dropped look like history until the
/// copy record behind them, and a transaction would arrive without its part in a slot that has diverged.
#[derive(Debug, PartialEq, Eq)]
pub struct LogCheck {
    /// The first and the last record to be noted.
    pub from: Lsn,
    pub upto: Lsn,
    catch_up: CatchUp,
}

impl LogCheck {
    pub(super) fn new(catch_up: &CatchUp, from: Lsn) -> LogCheck {
        LogCheck { from, upto: catch_up.upto, catch_up: catch_up.clone() }
    }

    pub fn note(&mut self, lsn: Lsn, touches: &[Touch], body: &[u8]) {
        let copied = origin(body) == Some(Origin::COPY);
        for touch in touches {
            if let Some(expects) = self.catch_up.slots.get_mut(&(touch.table, touch.slot)) {
                expects.wants(lsn, touch, copied, &self.catch_up.openings);
            }
        }
    }

    pub(super) fn diverged(&self) -> Vec<DivergedSlot> {
        self.catch_up.unconfirmed()
    }
}

impl Expects {
    fn wants(&mut self, lsn: Lsn, touch: &Touch, copied: bool, openings: &Openings) -> bool {
        *self = match *self {
            Expects::Behind(upto) if lsn <= upto => return false,
            Expects::First { from, .. } if lsn < from => return false,
            Expects::First { has, from, proven, .. } if touch.index <= has.index => {
                Expects::First { has, from, proven, term: Some(touch.term) }
            }
            Expects::Diverged(own) => Expects::Diverged(own),
            _ if copied => Expects::Diverged(None),
            Expects::First { has, proven, term, .. } => {
                let continues = match term {
                    Some(term) => term == has.term,
                    None => proven || has.index == 0 && touch.index == 1 || openings.previous(touch) == has,
                };
                if continues { Expects::All } else { Expects::Diverged(None) }
            }
            Expects::Behind(_) | Expects::All => Expects::All,
        };
        *self == Expects::All
    }
}

#[cfg(test)]
mod tests {
    use super::super::openings::tests::{SLOT, at, openings, touch};
    use super::*;
    use haypile_base::slot::{Slot, TableId};

    #[test]
    fn a_slot_that_is_new_to_a_replica_is_copied_if_the_log_is_long() {
        let slot = (TableId(0), Slot(1));
        let held = SegmentSlot { first_index: 1, last_index: 50, last_term: 7 };
        let log = [SegmentIndex { first: Lsn(11), slots: [(slot, held)].into_iter().collect() }];
        let plan = |earliest| {
            let own = Position { index: 50, term: 7 };
            plan_slot(
                slot,
                Some(Position::default()),
                own,
                (&log, Lsn(99)),
                Lsn(earliest),
                &Openings::default(),
            )
        };
        assert_eq!(plan(11), Plan::Records { lsn: Lsn(11), proven: false });
        assert_eq!(plan(12), Plan::Copy);
    }

    #[test]
    fn a_log_that_begins_with_an_opening_record_continues_only_the_previous_position() {
        let continues = |has: Position, openings: Openings| {
            let held = SegmentSlot { first_index: 41, last_index: 41, last_term: at(3, 41).term };
            let log = [SegmentIndex { first: Lsn(11), slots: [(SLOT, held)].into_iter().collect() }];
            let plan = plan_slot(SLOT, Some(has), at(3, 41), (&log, Lsn(11)), Lsn::ZERO, &openings);
            let Plan::Records { lsn, proven } = plan else { return false };
            let mut catch_up = CatchUp::new(Lsn(11), Arc::new(openings));
            catch_up.continues(SLOT, has, lsn, proven);
            catch_up.keep_lacking(lsn, &mut SmallVec::from_slice(&[touch(at(3, 41))]), false);
            catch_up.passed(lsn).is_ok()
        };
        assert!(continues(at(1, 40), openings()));
        assert!(!continues(at(1, 40), Openings::default()) && !continues(at(2, 40), openings()));
    }
}
