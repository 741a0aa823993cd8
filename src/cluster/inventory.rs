//! What the registry says about the nodes of a cluster: the input of the planner.

use crate::entries::{Entry, PLACEMENT_REQUESTS, SPACES, Table, entries, from_json, silent, value_of};
use crate::placement::{Node, NodeState};
use crate::registry::{Found, NEW};
use crate::requests::PlacementRequests;
use crate::space::{Sizes, Space};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone)]
pub struct Inventory {
    /// The number of copies that each slot of the first table should have.
    pub copies: u16,
    pub entries: BTreeMap<String, Entry>,
    pub nodes: BTreeMap<String, Node>,
    pub spaces: BTreeMap<String, Space>,
    pub sizes: Sizes,
    pub wishes: PlacementRequests,
    /// The revision of the placement requests in the registry.
    pub revision: u64,
}

impl Inventory {
    pub fn read(found: &BTreeMap<String, Found>) -> Result<Inventory, String> {
        let copies = Table::read(found)?.copies;
        let revision = found.get(PLACEMENT_REQUESTS).map_or(NEW, |there| there.revision);
        let requests: PlacementRequests =
            value_of(found, PLACEMENT_REQUESTS, "what is wanted")?.unwrap_or_default();
        let silent = silent(found)?;
        let entries: BTreeMap<String, Entry> = entries(found)?.into_iter().collect();
        let mut spaces = BTreeMap::new();
        for (key, there) in found {
            if let Some(id) = key.strip_prefix(SPACES) {
                spaces.insert(id.to_owned(), from_json::<Space>("the space of a node", &there.value)?);
            }
        }
        let node = |(id, entry): (&String, &Entry)| {
            let state = match silent.contains_key(id) {
                true if requests.given_up.contains(id) => NodeState::Gone,
                true => NodeState::Silent,
                false => NodeState::There,
            };
            let node = Node {
                state,
                leaves: requests.drained.contains(id),
                machine: entry.start.clone(),
                rack: entry.rack.clone(),
                // The planner divides by sums of weights.
                weight: entry.weight.max(1),
                // A node that has just joined will report its free space soon.
                room: spaces.get(id).map_or(u64::MAX, |space| space.room),
            };
            (id.clone(), node)
        };
        let nodes = entries.iter().map(node).collect();
        let sizes = Sizes::new(&spaces);
        Ok(Inventory { copies, entries, nodes, spaces, sizes, wishes: requests, revision })
    }

    /// The same inventory with other placement requests.
    pub fn with(&self, requests: PlacementRequests) -> Inventory {
        let mut next = self.clone();
        for (id, node) in &mut next.nodes {
            node.leaves = requests.drained.contains(id);
            if node.state == NodeState::Silent && requests.given_up.contains(id) {
                node.state = NodeState::Gone;
            }
        }
        Inventory { wishes: requests, ..next }
    }

    /// The drained nodes, except those whose address means another node now.
    pub fn drained_at_their_addresses(&self) -> impl Iterator<Item = &String> {
        let is_there = |id: &String| self.nodes.get(id).is_some_and(|node| node.state == NodeState::There);
        self.wishes.drained.iter().filter(move |id| {
            let Some(own) = self.entries.get(*id) else { return false };
            is_there(id)
                || !self.entries.iter().any(|(other, its)| its.address == own.address && is_there(other))
        })
    }

    pub fn address(&self, id: &str) -> String {
        self.entries.get(id).map_or_else(|| format!("{id}?"), |entry| entry.address.clone())
    }
}

/// The address of a node that is absent, if there is one. A node that has lost its data directory comes back
/// with a new id, so an address counts as present if any node with that address is.
pub fn missing(known: &BTreeMap<String, Entry>, is_there: impl Fn(&str) -> bool) -> Option<&str> {
    let there: BTreeSet<&str> =
        known.iter().filter(|(id, _)| is_there(id)).map(|(_, entry)| &*entry.address).collect();
    known.values().map(|entry| &*entry.address).find(|address| !there.contains(address))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entries::TABLE;

    #[test]
    fn a_silent_node_is_missed_unless_another_one_has_its_address() {
        let entry = |(id, port): (&str, u16)| {
            let text = format!(r#"{{"address":"h:{port}","start":"boot"}}"#);
            (id.to_owned(), from_json("an entry", text.as_bytes()).expect("it is one"))
        };
        let known: BTreeMap<String, Entry> = [("a", 1), ("b", 2), ("c", 2)].map(entry).into();
        assert_eq!(missing(&known, |id| id == "a"), Some("h:2"));
        assert_eq!(missing(&known, |id| id != "b"), None, "b has lost its directory");
    }

    #[test]
    fn no_node_has_the_weight_zero() {
        let table = r#"{"slots":4,"slot_hash":"crc32","copies":1,"consistency":"async"}"#;
        let entry = r#"{"address":"a:1","start":"boot","weight":0}"#;
        let there = |text: &str| Found { value: text.as_bytes().to_vec(), revision: 1 };
        let found = BTreeMap::from([(TABLE.to_owned(), there(table)), ("nodes/a".to_owned(), there(entry))]);
        assert_eq!(Inventory::read(&found).expect("it is JSON").nodes["a"].weight, 1);
    }
}
