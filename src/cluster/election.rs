//! Chooses new primaries from the votes of a replica group. Pure.
//!
//! The choice is safe because a majority of the voters has promised to accept no more records from the old
//! primary. Every record that a majority had acknowledged is on at least one voter, and the voter with the
//! newest record of a slot also has all older ones.

use crate::invariants::groups_by_slot;
use crate::map::{ChangedGroups, FIRST, Map, ReplicaGroup, all_as_text};
use haypile_base::slot::set::{self, SlotSet, TableSlots};
use haypile_base::slot::{Slot, TableId};
use haypile_base::term::TERM_CHANCE_BITS;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// A member's response to a vote request, sent once its promise is on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    /// The boot id of the voter's machine.
    pub start: String,
    /// The machine has rebooted and the voter has not caught up since, so it may have lost records that it
    /// had acknowledged.
    pub lossy: bool,
    /// For each slot of the first table: the slot, and the term and index of its last record.
    pub positions: Vec<Position>,
    /// Like `positions`, for the other tables.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub of_others: Vec<(TableId, Vec<Position>)>,
    /// The slots of which its copy is damaged. That decides only between equal positions: damage can be healed from the
    /// other copies, but lost records cannot.
    #[serde(default, with = "all_as_text", skip_serializing_if = "TableSlots::is_empty")]
    pub damaged: TableSlots,
    /// Internal: slots that the map gives to this node, and of which it knows that it has lost records.
    #[doc(hidden)]
    #[serde(default, with = "all_as_text", skip_serializing_if = "TableSlots::is_empty")]
    pub lost: TableSlots,
}

type Position = (u16, u64, u64);

/// The newest record of a slot: its epoch or term, and its index.
pub type Newest = (u64, u64);

impl Vote {
    /// `positions` has those of all tables.
    pub fn new(start: String, lossy: bool, mut positions: BTreeMap<TableId, Vec<Position>>) -> Vote {
        let first = positions.remove(&FIRST).unwrap_or_default();
        Vote {
            start,
            lossy,
            positions: first,
            of_others: positions.into_iter().collect(),
            damaged: TableSlots::new(),
            lost: TableSlots::new(),
        }
    }

    /// With the epoch.
    pub fn newest(&self) -> BTreeMap<(TableId, Slot), Newest> {
        let with_epoch = |(slot, (term, index))| (slot, (term >> TERM_CHANCE_BITS, index));
        self.newest_by_term().into_iter().map(with_epoch).collect()
    }

    /// With the whole term, since a primary begins a new one in the same epoch after each restart.
    pub(crate) fn newest_by_term(&self) -> BTreeMap<(TableId, Slot), Newest> {
        let first = self.positions.iter().map(|at| (FIRST, at));
        let others = self.of_others.iter().flat_map(|(table, of)| of.iter().map(|at| (*table, at)));
        let newest =
            |(table, (slot, term, index)): (TableId, &Position)| ((table, Slot(*slot)), (*term, *index));
        first.chain(others).map(newest).collect()
    }

    /// Whether any slot of the node has a record.
    pub fn has_data(&self) -> bool {
        self.newest().values().any(|(_, index)| *index > 0)
    }
}

/// Returns the new replica groups of `slots`. Slots with too few votes are left out.
pub fn choose(
    map: &Map,
    slots: &TableSlots,
    votes: &BTreeMap<String, Vote>,
    epoch: u32,
    now_ms: u64,
) -> ChangedGroups {
    let newest: BTreeMap<&String, _> =
        votes.iter().map(|(node, vote)| (node, vote.newest_by_term())).collect();
    // After a power failure, recovery may have logged a participant record again in place of an acknowledged
    // record.
    let may_be_chosen = |group: &ReplicaGroup, node: &String| {
        group.has(node) && votes.get(node).is_some_and(|vote| !vote.lossy || !are_most_sound(group, votes))
    };
    let favourites = favourites(map, slots, votes, &newest, may_be_chosen);
    let mut chosen = ChangedGroups::new();
    for (group, of_group) in map.groups() {
        let table = group.table;
        let Some(slots) = slots.get(&table).filter(|_| is_decided(group, votes)) else { continue };
        let voters: Vec<&String> =
            group.members.iter().filter(|member| may_be_chosen(group, member)).collect();
        let open: Vec<Slot> = of_group.intersection(slots).copied().collect();
        for (at, slot) in open.iter().enumerate() {
            let has = |voter: &&String| newest[*voter].get(&(table, *slot)).copied().unwrap_or_default();
            let most = voters.iter().map(has).max().expect("there are members");
            let best: Vec<&String> = voters.iter().copied().filter(|voter| has(voter) == most).collect();
            let primary = one_of(&best, votes, (table, *slot), &favourites, (at, open.len()));
            let start = votes[&primary].start.clone();
            let next = ReplicaGroup { primary, start, epoch, since_ms: now_ms, ..group.clone() };
            chosen.insert((table, *slot), next);
        }
    }
    check_choice(map, slots, votes, &chosen);
    chosen
}

fn check_choice(map: &Map, asked: &TableSlots, votes: &BTreeMap<String, Vote>, chosen: &ChangedGroups) {
    let newest: BTreeMap<&String, _> =
        votes.iter().map(|(node, vote)| (node, vote.newest_by_term())).collect();
    let has_voted = |node: &String| votes.contains_key(node);
    let groups = groups_by_slot(map);
    for (name, new) in chosen {
        let old = groups[name];
        assert!(set::holds(asked, name.0, name.1), "the voters' promises cover {name:?}");
        assert!(old.has_majority(has_voted), "a majority of {old:?} has voted: {:?}", votes.keys());
        assert!(old.has(&new.primary), "only a member is elected: {old:?} to {new:?}");
        assert!(new.voters().eq(old.voters()), "an election keeps the voters: {old:?} to {new:?}");
        assert!(new.epoch > map.epoch(), "even a re-elected primary begins a term: {new:?}");
        assert!(
            !votes[&new.primary].lossy || old.voters().all(has_voted),
            "a node that may have lost records is elected only by all voters: {new:?}"
        );
        let has = |node: &String| newest[node].get(name).copied().unwrap_or_default();
        for (node, _) in votes.iter().filter(|(node, vote)| old.has(node) && !vote.lossy) {
            assert!(has(node) <= has(&new.primary), "{node} has no newer record of {name:?}: {new:?}");
        }
    }
}

fn is_damaged(votes: &BTreeMap<String, Vote>, node: &str, (table, slot): (TableId, Slot)) -> bool {
    set::holds(&votes[node].damaged, table, slot)
}

/// Picks the primary of the slot with the index `at` among `count`, from nodes that are equally up to date.
/// Those with good copies get equal shares of the slots, unless the table has `favourites`.
fn one_of(
    best: &[&String],
    votes: &BTreeMap<String, Vote>,
    name: (TableId, Slot),
    favourites: &BTreeMap<TableId, Vec<&String>>,
    (at, count): (usize, usize),
) -> String {
    let favourites = favourites.get(&name.0);
    let rank = |node: &&String| favourites.and_then(|all| all.iter().position(|one| one == node));
    let good: Vec<&String> = best.iter().copied().filter(|node| !is_damaged(votes, node, name)).collect();
    let sharing = if good.is_empty() { best } else { &good };
    let favourite = best.iter().copied().min_by_key(rank).filter(|_| favourites.is_some());
    favourite.unwrap_or(sharing[at * sharing.len() / count]).clone()
}

/// For each table with the layout `single` that has `open` slots: all voters, the best primary first. That is
/// the one that could be the primary of the most slots, so the table is split only if no voter has the newest
/// records of all. Among equals it is the one with the fewest damaged slots, and then the one that leads the
/// fewest other such tables.
fn favourites<'n>(
    map: &Map,
    open: &TableSlots,
    votes: &BTreeMap<String, Vote>,
    newest: &BTreeMap<&'n String, BTreeMap<(TableId, Slot), Newest>>,
    may_be_chosen: impl Fn(&ReplicaGroup, &String) -> bool,
) -> BTreeMap<TableId, Vec<&'n String>> {
    let mut leads: BTreeMap<&String, usize> =
        newest.keys().map(|node| (*node, map.tables_led_by(node))).collect();
    let mut all = BTreeMap::new();
    for (table, open) in open.iter().filter(|(table, _)| map.is_single(**table)) {
        let mut could: BTreeMap<&String, usize> = BTreeMap::new();
        for (group, slots) in map.groups_of(*table) {
            *could.entry(&group.primary).or_default() += slots.difference(open).count();
            let nodes: Vec<&String> =
                newest.keys().copied().filter(|node| may_be_chosen(group, node)).collect();
            for slot in slots.intersection(open) {
                let has = |node: &&String| newest[*node].get(&(*table, *slot)).copied().unwrap_or_default();
                let most = nodes.iter().map(has).max();
                let best = nodes.iter().filter(|node| Some(has(node)) == most);
                best.for_each(|node| *could.entry(*node).or_default() += 1);
            }
        }
        let leads_it = |node: &String| map.groups_of(*table).all(|(group, _)| group.primary == *node);
        let mut nodes: Vec<&'n String> = newest.keys().copied().collect();
        if let Some(count) = nodes.iter().find(|node| leads_it(node)).and_then(|node| leads.get_mut(*node)) {
            *count -= 1;
        }
        nodes.sort_by_key(|node| {
            let damaged = votes[*node].damaged.get(table).map_or(0, SlotSet::len);
            (Reverse(could.get(*node).copied().unwrap_or(0)), damaged, leads[*node], !leads_it(node))
        });
        nodes.iter().take(1).for_each(|node| *leads.entry(*node).or_default() += 1);
        all.insert(*table, nodes);
    }
    all
}

/// Whether the voters together are sure to have every record that the primary saw acknowledged.
fn is_decided(group: &ReplicaGroup, votes: &BTreeMap<String, Vote>) -> bool {
    are_most_sound(group, votes) || group.voters().all(|voter| votes.contains_key(voter))
}

/// Whether a majority has voted and has lost no records. Such a majority includes a member, since a group has
/// at most one witness.
fn are_most_sound(group: &ReplicaGroup, votes: &BTreeMap<String, Vote>) -> bool {
    // A witness has no data that it could lose.
    group.has_majority(|voter| votes.get(voter).is_some_and(|vote| !vote.lossy || !group.has(voter)))
}

/// The replica groups that have no working primary, and too few reachable voters for an election.
pub fn stuck<'m>(
    map: &'m Map,
    votes: &BTreeMap<String, Vote>,
) -> impl Iterator<Item = (&'m ReplicaGroup, &'m SlotSet)> {
    let is_served = move |group: &ReplicaGroup, slots: &SlotSet| {
        let is_whole = |vote: &Vote| vote.lost.get(&group.table).is_none_or(|lost| lost.is_disjoint(slots));
        group.has_majority(|voter| votes.contains_key(voter))
            && votes.get(&group.primary).is_some_and(|vote| vote.start == group.start && is_whole(vote))
    };
    map.groups().filter(move |(group, slots)| !is_served(group, slots) && !is_decided(group, votes))
}

/// New replica groups for the `stuck` slots. The best reachable copy becomes the only member, even though
/// unreachable copies may have newer records. With `begin_empty`, slots without any copy get an empty one.
pub fn accept_loss(
    map: &Map,
    votes: &BTreeMap<String, Vote>,
    begin_empty: bool,
    (epoch, since_ms): (u32, u64),
) -> ChangedGroups {
    let newest: BTreeMap<&String, _> =
        votes.iter().map(|(node, vote)| (node, vote.newest_by_term())).collect();
    let open =
        set::of(stuck(map, votes).flat_map(|(group, slots)| slots.iter().map(|slot| (group.table, *slot))));
    let favourites = favourites(map, &open, votes, &newest, |_, _| true);
    let mut chosen = ChangedGroups::new();
    for (group, slots) in stuck(map, votes) {
        for (at, slot) in slots.iter().enumerate() {
            let name = (group.table, *slot);
            let has = |node: &String| newest[node].get(&name).copied().unwrap_or_default();
            // A node that has only begun a full sync has no position yet.
            let copies: Vec<&String> = votes.keys().filter(|node| has(node) > Newest::default()).collect();
            let candidates: Vec<&String> = match begin_empty && copies.is_empty() {
                true => votes.keys().collect(),
                false => copies.clone(),
            };
            let Some(most) = candidates.iter().map(|node| has(node)).max() else { continue };
            let best: Vec<&String> = candidates.iter().copied().filter(|node| has(node) == most).collect();
            let primary = one_of(&best, votes, name, &favourites, (at, slots.len()));
            // The other copies keep their data until the new primary makes them members again.
            chosen.insert(
                name,
                with_one_member(group, (&primary, &votes[&primary]), copies, (epoch, since_ms)),
            );
        }
    }
    chosen
}

/// The first map of a cluster whose nodes already have data, for example from backups: the newest copy of
/// each slot becomes its primary. `first` is the map that an empty cluster would get.
pub fn begin_with_data(first: &Map, votes: &BTreeMap<String, Vote>, since_ms: u64) -> Map {
    let newest: BTreeMap<&String, _> = votes.iter().map(|(node, vote)| (node, vote.newest())).collect();
    let last = newest.values().flat_map(BTreeMap::values).map(|(epoch, _)| *epoch).max().unwrap_or(0);
    // The existing records have terms of another cluster's epochs, and new terms must be higher.
    let epoch = u32::try_from(last).unwrap_or(u32::MAX - 1) + 1;
    let favourites = favourites(first, &first.all(), votes, &newest, |_, _| true);
    let mut chosen = ChangedGroups::new();
    for (group, slots) in first.groups() {
        let rank = |node: &String| favourites.get(&group.table)?.iter().position(|one| *one == node);
        for slot in slots {
            let name = (group.table, *slot);
            let has = |node: &&String| newest[*node].get(&name).copied().unwrap_or_default();
            let mut nodes: Vec<&String> = votes.keys().collect();
            // Prefer the newest copies, and among equal ones those to which `first` assigns the slot.
            nodes.sort_by_key(|node| {
                (
                    Reverse(has(node)),
                    rank(node),
                    is_damaged(votes, node, name),
                    *node != &group.primary,
                    !group.has(node),
                )
            });
            nodes.truncate(group.members.len());
            let Some(primary) = nodes.first().map(|node| (*node).clone()) else { continue };
            nodes.sort();
            chosen
                .insert(name, with_one_member(group, (&primary, &votes[&primary]), nodes, (epoch, since_ms)));
        }
    }
    first.with(epoch, &chosen)
}

/// The group with a new primary as its only member. The others of the sorted `copies` are to join.
fn with_one_member(
    group: &ReplicaGroup,
    (primary, vote): (&String, &Vote),
    copies: Vec<&String>,
    (epoch, since_ms): (u32, u64),
) -> ReplicaGroup {
    let next = if copies.len() > 1 { copies.into_iter().cloned().collect() } else { Vec::new() };
    let (members, primary, start) = (vec![primary.clone()], primary.clone(), vote.start.clone());
    ReplicaGroup { members, next, witness: None, primary, start, epoch, since_ms, ..group.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vote(lossy: bool, positions: &[(u16, u64, u64)]) -> Vote {
        let positions =
            positions.iter().map(|(slot, epoch, index)| (*slot, epoch << TERM_CHANCE_BITS, *index));
        Vote::new("boot".into(), lossy, [(FIRST, positions.collect())].into())
    }

    fn chosen(votes: &[(&str, Vote)]) -> Vec<(u16, String)> {
        let nodes = ["a", "b", "c"].map(|node| (node.to_owned(), "boot".to_owned()));
        let map = Map::first(4, 3, &nodes, 0);
        let votes = votes.iter().map(|(node, vote)| ((*node).to_owned(), vote.clone())).collect();
        let all = map.all();
        choose(&map, &all, &votes, 9, 1)
            .into_iter()
            .map(|((_, slot), group)| (slot.0, group.primary))
            .collect()
    }

    #[test]
    fn a_cluster_begins_with_the_newest_copies_that_its_nodes_bring() {
        let nodes = ["a", "b", "c", "d"].map(|node| (node.to_owned(), "boot".to_owned()));
        let votes = BTreeMap::from([
            ("a".to_owned(), vote(false, &[(0, 5, 9), (1, 5, 9)])),
            ("b".to_owned(), vote(false, &[(0, 6, 2), (1, 5, 9)])),
            ("c".to_owned(), vote(false, &[(1, 5, 8)])),
            ("d".to_owned(), vote(false, &[])),
        ]);
        let map = begin_with_data(&Map::first(4, 3, &nodes, 7), &votes, 7);
        assert_eq!(map.epoch(), 7, "above those of all records");
        let of = |slot| (&*map.group(FIRST, Slot(slot)).primary, map.group(FIRST, Slot(slot)).next.concat());
        assert_eq!([of(0), of(1), of(2)], [("b", "abc".into()), ("b", "abc".into()), ("c", "acd".into())]);
        assert!(map.groups().all(|(group, _)| group.members == [group.primary.clone()]));
    }

    #[test]
    fn the_newest_record_wins_and_equals_share() {
        let b = vote(false, &[(0, 1, 9), (1, 2, 1), (2, 1, 5), (3, 1, 5)]);
        let c = vote(false, &[(0, 1, 8), (1, 1, 50), (2, 1, 5), (3, 1, 6)]);
        let of = |names: [&str; 4]| (0..4).zip(names.map(str::to_owned)).collect::<Vec<_>>();
        assert_eq!(chosen(&[("b", b.clone()), ("c", c)]), of(["b", "b", "b", "c"]));
        assert_eq!(chosen(&[("b", b.clone())]), [], "one of three is no majority");
        assert_eq!(
            chosen(&[("b", b.clone()), ("c", b)]),
            of(["b", "b", "b", "c"]),
            "the last two were one node's"
        );
    }

    #[test]
    fn a_damaged_copy_wins_only_with_newer_records() {
        let b = vote(false, &[(0, 1, 9), (1, 1, 5), (2, 1, 5), (3, 1, 5)]);
        let b = Vote { damaged: [(FIRST, set::all(4))].into(), ..b };
        let c = vote(false, &[(0, 1, 8), (1, 1, 5), (2, 1, 5), (3, 1, 5)]);
        let primaries: String = chosen(&[("b", b), ("c", c)]).into_iter().map(|(_, node)| node).collect();
        assert_eq!(primaries, "bccc");
    }

    #[test]
    fn a_lossy_voter_counts_only_when_all_have_answered() {
        let (some, more) = (vote(true, &[(0, 1, 3)]), vote(false, &[(0, 1, 2)]));
        assert_eq!(chosen(&[("a", some.clone()), ("b", more.clone())]), []);
        let of = |c: Vote| chosen(&[("a", some.clone()), ("b", more.clone()), ("c", c)]).remove(0).1;
        assert_eq!(of(vote(true, &[])), "a");
        assert_eq!(of(vote(false, &[])), "b", "whatever was confirmed is among what b and c have");
    }

    #[test]
    fn a_witness_decides_and_is_not_chosen() {
        let nodes = ["a", "b", "c"].map(|node| (node.to_owned(), "boot".to_owned()));
        let map = Map::first(1, 2, &nodes, 0);
        let chosen = |votes: &[(&str, Vote)]| {
            let votes = votes.iter().map(|(node, vote)| ((*node).to_owned(), vote.clone())).collect();
            choose(&map, &map.all(), &votes, 9, 1).into_values().next().map(|group| group.primary)
        };
        // The only slot is c's, and a has a copy.
        let (a, witness) = (vote(false, &[(0, 1, 3)]), vote(true, &[]));
        assert_eq!(chosen(&[("a", a.clone()), ("b", witness.clone())]), Some("a".into()), "b cannot lose");
        assert_eq!(chosen(&[("a", a)]), None);
        assert_eq!(chosen(&[("a", vote(true, &[])), ("b", witness)]), None, "c may have more");
    }

    #[test]
    fn a_loss_that_is_accepted_leaves_the_best_copy() {
        let nodes = ["a", "b", "c", "d", "e"].map(|node| (node.to_owned(), "boot".to_owned()));
        let map = Map::first(5, 5, &nodes, 0);
        let a = vote(false, &[(0, 1, 7), (1, 2, 1), (2, 1, 5)]);
        let b = vote(false, &[(0, 1, 8), (1, 1, 9), (2, 1, 5)]);
        let two = BTreeMap::from([("a".to_owned(), a), ("b".to_owned(), b.clone())]);
        let all = accept_loss(&map, &two, false, (9, 1));
        let primaries: String = all.values().map(|group| &*group.primary).collect();
        assert_eq!(primaries, "baa");
        assert!(all.values().all(|of| of.members == [of.primary.clone()] && of.next == ["a", "b"]));
        assert_eq!(all.len(), 3, "no node has the others");
        let three = BTreeMap::from(["a", "b", "c"].map(|node| (node.to_owned(), b.clone())));
        assert_eq!(accept_loss(&map, &three, false, (9, 1)), ChangedGroups::new(), "they can elect");
        let strange = BTreeMap::from([("f".to_owned(), vote(false, &[]))]);
        assert_eq!(accept_loss(&map, &strange, false, (9, 1)), ChangedGroups::new(), "it has no copy");
        assert_eq!(accept_loss(&map, &strange, true, (9, 1)).len(), 5);
        let lossy = BTreeMap::from(["b", "c", "d"].map(|node| (node.to_owned(), vote(true, &[]))));
        let stuck: Vec<_> = stuck(&map, &lossy).map(|(group, _)| &*group.primary).collect();
        assert_eq!(stuck, ["a", "e"], "the others have primaries that answer");
    }
}
