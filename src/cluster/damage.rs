//! What the nodes know about damage in their copies, what that means for the cluster, and which changes of a replica group
//! must wait until it is healed. Pure.

use crate::map::{Map, ReplicaGroup, all_as_text};
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::slot::{Slot, TableId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Below this key of the registry, each node keeps its `Findings`.
pub const FINDINGS: &str = "damage/";

/// What a node has found out about its own copies. A node of an earlier version reports nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Findings {
    #[serde(with = "all_as_text")]
    pub damaged: TableSlots,
    /// Damaged files of which it does not know yet which slots they concern.
    pub unreplaced_files: u64,
    /// Slots that had other data on another node, at the same position.
    #[serde(with = "all_as_text")]
    pub differing: TableSlots,
    /// When its last scrub ended, in seconds since 1970. 0 if never.
    pub scrubbed_s: u64,
    /// The same for its last good backup, or base of its archive.
    pub backed_up_s: u64,
}

impl Findings {
    pub fn may_be_damaged(&self, table: TableId, slot: Slot) -> bool {
        self.unreplaced_files > 0 || set::holds(&self.damaged, table, slot)
    }
}

/// The findings of the nodes that are heard, by id.
pub struct DamagedCopies<'n>(pub BTreeMap<&'n str, &'n Findings>);

impl DamagedCopies<'_> {
    fn is_damaged(&self, node: &str, (table, slot): (TableId, Slot)) -> bool {
        self.0.get(node).is_some_and(|of| of.may_be_damaged(table, slot))
    }

    fn is_good(&self, node: &str, name: (TableId, Slot)) -> bool {
        self.0.contains_key(node) && !self.is_damaged(node, name)
    }

    /// The slots that are damaged on all their members.
    pub fn everywhere(&self, map: &Map) -> TableSlots {
        let any = set::common(&set::of(self.0.values().flat_map(|of| set::each(&of.damaged))), &map.all());
        set::of(set::each(&any).filter(|name| {
            let is_damaged =
                |node: &String| self.0.get(&**node).is_some_and(|of| set::holds(&of.damaged, name.0, name.1));
            map.group(name.0, name.1).members.iter().all(is_damaged)
        }))
    }

    /// Whether the change removes a member although none of the next ones is known to be good. Even a damaged or silent
    /// member may have what the others lack.
    pub fn drops_needed_copy(&self, now: &ReplicaGroup, next: &ReplicaGroup, slot: Slot) -> bool {
        // While a primary is alone and waits for others, former members keep their data.
        let others_keep_data = next.members.len() == 1 && !next.next.is_empty();
        !others_keep_data
            && now.members.iter().any(|member| !next.has(member))
            && next.members.iter().any(|member| self.is_damaged(member, (now.table, slot)))
            && !next.members.iter().any(|member| self.is_good(member, (now.table, slot)))
    }

    /// Whether the change replaces a good primary with a damaged one.
    pub fn worsens_primary(&self, now: &ReplicaGroup, next: &ReplicaGroup, slot: Slot) -> bool {
        self.is_good(&now.primary, (now.table, slot)) && self.is_damaged(&next.primary, (now.table, slot))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::FIRST;

    #[test]
    fn a_member_leaves_only_if_a_good_copy_stays() {
        let map = Map::first(2, 1, &[("a".to_owned(), "boot".to_owned())], 0);
        let ids = |all: &str| all.chars().map(String::from).collect();
        let group = |members, next| ReplicaGroup {
            members: ids(members),
            next: ids(next),
            ..map.group(FIRST, Slot(0)).clone()
        };
        let (good, bad) =
            (Findings::default(), Findings { damaged: set::of([(FIRST, Slot(0))]), ..Findings::default() });
        let copies = DamagedCopies([("a", &bad), ("b", &bad), ("c", &good), ("d", &good)].into());
        let drops = |members, next, slot| {
            copies.drops_needed_copy(&group("abc", ""), &group(members, next), Slot(slot))
        };
        assert!(drops("abe", "", 0), "e is silent");
        assert!(!drops("abe", "", 1) && !drops("abd", "", 0));
        assert!(drops("a", "", 0) && !drops("a", "ac", 0));
    }
}
