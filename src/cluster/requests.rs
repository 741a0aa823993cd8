//! Placement requests: what operators have asked for and the cluster has not done yet. They are stored in the
//! registry, so they survive the loss of any node. Pure.

use crate::map::{Map, UnknownFields, all_as_text};
use crate::placement::{Node, NodeState};
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::slot::{Slot, TableId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The open requests. Nodes are named by their ids.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PlacementRequests {
    /// Nodes that must have no copies. They stay listed after the registry has forgotten them, because they
    /// may join again.
    pub drained: BTreeSet<String>,
    /// Silent nodes that count as gone.
    pub given_up: BTreeSet<String>,
    /// Copies and primaries are to be spread evenly.
    pub even: bool,
    pub moves: Vec<Move>,
    #[serde(flatten)]
    pub others: UnknownFields,
}

/// A request to make a node the primary of some slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    #[serde(with = "all_as_text")]
    pub slots: TableSlots,
    pub to: String,
}

impl PlacementRequests {
    /// The requested primary of each slot that is to move.
    pub fn pins(&self) -> BTreeMap<(TableId, Slot), &str> {
        self.moves.iter().flat_map(|one| set::each(&one.slots).map(|slot| (slot, &*one.to))).collect()
    }

    /// Requests a move, which replaces earlier requests for these slots.
    pub fn move_to(&mut self, slots: TableSlots, to: String) {
        for one in &mut self.moves {
            one.slots = set::without(&one.slots, &slots);
        }
        self.moves.push(Move { slots, to });
        self.moves.retain(|one| !one.slots.is_empty());
    }

    /// Takes a table out of all moves. Returns its slots that were still to move.
    pub(crate) fn withdraw(&mut self, table: TableId) -> TableSlots {
        let mut withdrawn = TableSlots::new();
        for slots in self.moves.iter_mut().filter_map(|one| one.slots.remove(&table)) {
            set::add(&mut withdrawn, table, &slots);
        }
        self.moves.retain(|one| !one.slots.is_empty());
        withdrawn
    }

    /// Returns the requests that are still open, and a line for each one that is fulfilled or has become
    /// impossible. `is_even` says that the cluster is balanced.
    pub fn left(
        &self,
        map: &Map,
        nodes: &BTreeMap<String, Node>,
        is_even: bool,
        address: impl Fn(&str) -> String,
    ) -> (PlacementRequests, Vec<String>) {
        let (mut left, mut done) = (self.clone(), Vec::new());
        let state = |id: &String| nodes.get(id).map(|node| node.state);
        left.given_up.retain(|id| matches!(state(id), Some(NodeState::Silent | NodeState::Gone)));
        let all = map.all();
        for one in &mut left.moves {
            let is_there = |slot: &(TableId, Slot)| map.group(slot.0, slot.1).primary == one.to;
            let known = set::common(&one.slots, &all);
            let moved = set::of(set::each(&known).filter(is_there));
            let rest = set::without(&known, &moved);
            let (to, is_gone) =
                (address(&one.to), state(&one.to).is_none_or(|state| state == NodeState::Gone));
            if is_gone {
                done.push(format!("{to} is gone: slots {} do not move there", set::shown_all(&rest)));
            } else if !moved.is_empty() && rest.is_empty() {
                done.push(format!("slots {} have moved to {to}", set::shown_all(&moved)));
            }
            one.slots = if is_gone { TableSlots::new() } else { rest };
        }
        left.moves.retain(|one| !one.slots.is_empty());
        if left.even && is_even {
            left.even = false;
            done.push("copies and primaries are spread evenly".to_owned());
        }
        (left, done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::FIRST;

    #[test]
    fn withdrawing_a_table_keeps_the_moves_of_the_others() {
        let slots = |text: &str| set::parse_all(text).expect("they are slots");
        let mut requests = PlacementRequests::default();
        requests.move_to(slots("0-2 1:0-1"), "a".into());
        requests.move_to(slots("1:2-3"), "b".into());
        assert_eq!(requests.withdraw(TableId(1)), slots("1:0-3"));
        assert_eq!(requests.moves, [Move { slots: slots("0-2"), to: "a".into() }]);
    }

    #[test]
    fn what_is_done_is_not_wanted_any_more() {
        let nodes = ["a", "b"].map(|node| (node.to_owned(), "boot".to_owned()));
        let map = Map::first(4, 1, &nodes, 0);
        let node = |state| Node {
            state,
            leaves: false,
            machine: String::new(),
            rack: String::new(),
            weight: 100,
            room: 0,
        };
        let known = BTreeMap::from([
            ("a".to_owned(), node(NodeState::There)),
            ("b".to_owned(), node(NodeState::Silent)),
        ]);
        let slots = |text: &str| set::parse_all(text).expect("they are slots");
        let mut requests = PlacementRequests { even: true, ..PlacementRequests::default() };
        requests.drained = ["a", "x"].map(str::to_owned).into();
        requests.given_up = ["a", "b"].map(str::to_owned).into();
        requests.move_to(slots("0-2"), "a".into());
        requests.move_to(slots("2"), "x".into());
        requests.move_to(slots("3"), "b".into());
        assert_eq!(requests.pins()[&(FIRST, Slot(2))], "x");
        let text = serde_json::to_string(&requests).expect("it is plain");
        assert_eq!(
            serde_json::from_str::<PlacementRequests>(&text).expect("it has just been written"),
            requests
        );
        let (left, done) = requests.left(&map, &known, false, str::to_owned);
        let gone = "x is gone: slots 2 do not move there";
        assert_eq!(done, ["slots 0-1 have moved to a", gone, "slots 3 have moved to b"]);
        assert_eq!((left.drained.len(), left.given_up.len(), left.moves.len(), left.even), (2, 1, 0, true));
        let (left, _) = requests.left(&map, &known, true, str::to_owned);
        assert!(!left.even);
    }
}
