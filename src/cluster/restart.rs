//! When the data of nodes that have restarted counts. Pure.
//!
//! A process cannot tell by itself whether its directory is complete: the end of a log may be gone, or the directory
//! may be an older copy. An acknowledged write is on a majority, so with one such node it may be on a single other one.
//! So all copies are asked. One that stays away is a second fault, and after a while a majority has to do.

use crate::election::Vote;
use crate::map::ReplicaGroup;
use haypile_base::slot::set::{self, TableSlots};

/// Whether a primary that has restarted has heard enough copies. `waits`: those that have not answered still may.
pub fn is_confirmed(group: &ReplicaGroup, has_answered: impl Fn(&String) -> bool, waits: bool) -> bool {
    // The witness has no records, and its lease grant is all that it can say.
    group.members.iter().all(&has_answered)
        || !waits && group.has_majority(|voter| has_answered(voter) || !group.has(voter))
}

/// Whether an election with these voters finds every acknowledged write. `has_restarted`: a node has neither caught up
/// since its start, nor waited for long.
pub fn may_elect(
    group: &ReplicaGroup,
    votes: impl Fn(&String) -> bool,
    has_restarted: impl Fn(&String) -> bool,
) -> bool {
    group.has_majority(|voter| votes(voter) && !(group.has(voter) && has_restarted(voter)))
        || group.voters().all(votes)
}

/// The slots of which `other` has a newer record than `own`.
pub fn newer_slots(other: &Vote, own: &Vote) -> TableSlots {
    let (other, own) = (other.newest_by_term().into_iter(), own.newest_by_term());
    let newer = other.filter(|(slot, at)| *at > own.get(slot).copied().unwrap_or_default());
    set::of(newer.map(|(slot, _)| slot))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::election::{choose, stuck};
    use crate::map::{FIRST, Map};
    use haypile_base::slot::{Slot, TableId};
    use haypile_base::term::TERM_CHANCE_BITS;
    use std::collections::BTreeMap;

    /// With one letter for each node.
    fn map(copies: usize) -> Map {
        Map::first(3, copies, &["a", "b", "c"].map(|node| (node.to_owned(), node.to_owned())), 0)
    }

    fn group(copies: usize) -> ReplicaGroup {
        map(copies).group(FIRST, Slot(0)).clone()
    }

    /// At this position in slot 0, in the first epoch.
    fn vote_of(node: &str, term: u64, index: u64) -> (String, Vote) {
        let positions = [(FIRST, vec![(0, (1 << TERM_CHANCE_BITS) + term, index)])];
        (node.to_owned(), Vote::new(node.to_owned(), false, positions.into()))
    }

    #[test]
    fn the_term_that_follows_a_restart_wins_over_a_longer_log() {
        let (map, votes) = (map(3), [vote_of("b", 1, 110), vote_of("c", 2, 105)].into());
        let chosen = choose(&map, &set::of([(FIRST, Slot(0))]), &votes, map.epoch() + 1, 0);
        assert_eq!(chosen[&(FIRST, Slot(0))].primary, "c");
    }

    #[test]
    fn slots_whose_primary_has_lost_records_are_stuck_while_another_copy_is_away() {
        let (map, lost) = (map(3), set::of([(FIRST, Slot(0))]));
        let mut votes: BTreeMap<_, _> = [vote_of("a", 1, 100), vote_of("c", 1, 105)].into();
        let is_stuck = |votes: &_| stuck(&map, votes).any(|(_, slots)| slots.contains(&Slot(0)));
        assert!(!is_stuck(&votes));
        votes.entry("a".into()).and_modify(|vote| (vote.lossy, vote.lost) = (true, lost.clone()));
        assert!(is_stuck(&votes) && choose(&map, &lost, &votes, map.epoch() + 1, 0).is_empty());
    }

    fn among(nodes: &'static str) -> impl Fn(&String) -> bool {
        move |node| nodes.contains(node.as_str())
    }

    #[test]
    fn a_primary_waits_for_all_copies_and_then_needs_a_majority() {
        assert!(is_confirmed(&group(3), among("abc"), true));
        assert!(!is_confirmed(&group(3), among("ab"), true) && is_confirmed(&group(3), among("ab"), false));
        assert!(!is_confirmed(&group(3), among("a"), false));
        assert!(is_confirmed(&group(2), among("ab"), true), "c is the witness");
        assert!(!is_confirmed(&group(2), among("a"), true) && is_confirmed(&group(2), among("a"), false));
    }

    #[test]
    fn a_node_that_has_restarted_does_not_make_a_majority() {
        assert!(may_elect(&group(3), among("bc"), among("a")));
        assert!(!may_elect(&group(3), among("bc"), among("b")), "only a may have what b has lost");
        assert!(may_elect(&group(3), among("abc"), among("abc")));
        assert!(may_elect(&group(2), among("bc"), among("c")), "a witness has nothing to lose");
    }

    #[test]
    fn a_record_is_newer_by_its_term_and_then_by_its_index() {
        let vote = |positions: Vec<(u16, u64, u64)>| {
            Vote::new("boot".into(), false, [(TableId(2), positions)].into())
        };
        let own = vote(vec![(0, 7, 10), (1, 7, 10), (2, 7, 10), (3, 7, 10)]);
        let other = vote(vec![(0, 7, 10), (1, 7, 11), (2, 6, 15), (3, 8, 9), (4, 1, 1)]);
        assert_eq!(newer_slots(&other, &own), set::of([1, 3, 4].map(|slot| (TableId(2), Slot(slot)))));
    }
}
