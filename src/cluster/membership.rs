//! Decides when a replica group changes its members or its primary, given which nodes are alive and which
//! have caught up.
//!
//! Pure. The primary makes these changes itself, so it never counts acknowledgements by the old members while
//! an election goes by the new ones.

use crate::map::ReplicaGroup;
use crate::placement::Node;
use std::collections::{BTreeMap, BTreeSet};

/// The nodes that send heartbeats.
pub struct Alive<'a> {
    pub nodes: BTreeSet<&'a str>,
    /// Those of them that are being drained.
    pub leaving: BTreeSet<&'a str>,
}

/// The next replica group, if a change is due. `has_arrived` says whether a node has caught up.
pub fn due(group: &ReplicaGroup, alive: &Alive, has_arrived: impl Fn(&str) -> bool) -> Option<ReplicaGroup> {
    let ReplicaGroup { members, next, witness, primary, .. } = group;
    // With a witness, an election could choose either of two members, so one that has fallen behind must
    // leave the group. That comes first, because any other change may wait for it. A primary that cannot hear
    // the witness either may be cut off itself, and leaves the decision to an election.
    let is_heard = witness.as_ref().is_none_or(|witness| alive.nodes.contains(&**witness));
    let lacks_one_of_two =
        |nodes: &[String]| nodes.len() == 2 && nodes.iter().any(|node| !alive.nodes.contains(&**node));
    if is_heard && lacks_one_of_two(members) {
        let next = if next.is_empty() { members.clone() } else { next.clone() };
        return Some(ReplicaGroup { members: vec![primary.clone()], next, witness: None, ..group.clone() });
    }
    let may_lead =
        |target: &&String| *target != primary && alive.nodes.contains(&***target) && has_arrived(target);
    let target = group.heir.as_ref().filter(may_lead);
    if let Some(target) = target.filter(|target| members.contains(target)) {
        return Some(ReplicaGroup { primary: target.clone(), heir: None, ..group.clone() });
    }
    let primary = target.unwrap_or(primary);
    if next.contains(primary)
        && !lacks_one_of_two(next)
        && group.joining().all(|node| has_arrived(node))
        && let Some(witness) = witness_for(next, witness.as_ref(), alive)
    {
        let (members, primary) = (next.clone(), primary.clone());
        // A transfer target that has not caught up yet may still take over later.
        let target = group.heir.clone().filter(|target| *target != primary);
        return Some(ReplicaGroup {
            members,
            next: Vec::new(),
            witness,
            primary,
            heir: target,
            ..group.clone()
        });
    }
    match witness_for(members, witness.as_ref(), alive) {
        Some(other) if other != *witness => Some(ReplicaGroup { witness: other, ..group.clone() }),
        _ => None,
    }
}

/// The witness for these members: `Some(None)` if their number is odd and they need none, `None` if no node
/// can be one.
fn witness_for(members: &[String], now: Option<&String>, alive: &Alive) -> Option<Option<String>> {
    if members.len() % 2 == 1 {
        return Some(None);
    }
    let may = |node: &&str| alive.nodes.contains(node) && members.iter().all(|member| member != node);
    let now = now.map(String::as_str).filter(may);
    let candidates = now.into_iter().chain(alive.nodes.iter().copied().filter(may));
    // A node that is being drained is still better than no witness.
    candidates.min_by_key(|node| alive.leaving.contains(node)).map(|node| Some(node.to_owned()))
}

/// The group with a witness that shares a machine or a rack with fewer members, if there is one. A witness that fails
/// together with one of two members leaves no majority.
pub fn with_witness_apart(
    group: &ReplicaGroup,
    alive: &Alive,
    nodes: &BTreeMap<String, Node>,
) -> Option<ReplicaGroup> {
    let rank = |id: &str| {
        let (own, members) = (nodes.get(id)?, group.members.iter().filter_map(|member| nodes.get(member)));
        let machines = members.clone().filter(|member| member.machine == own.machine).count();
        let racks = members.filter(|member| !own.rack.is_empty() && member.rack == own.rack).count();
        Some((alive.leaving.contains(id), machines, racks))
    };
    let now = rank(group.witness.as_ref()?)?;
    let others = alive.nodes.iter().filter(|id| !group.has(id));
    let (best, id) = others.filter_map(|id| Some((rank(id)?, *id))).min()?;
    (best < now).then(|| ReplicaGroup { witness: Some(id.to_owned()), ..group.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::UnknownFields;
    use haypile_base::slot::TableId;

    /// A group of members, next members and witness, with one letter for each node.
    fn group(members: &str, next: &str, witness: Option<char>) -> ReplicaGroup {
        let nodes = |all: &str| all.chars().map(String::from).collect::<Vec<_>>();
        let (start, primary) = ("boot".to_owned(), "a".to_owned());
        let (members, next, witness) = (nodes(members), nodes(next), witness.map(String::from));
        let (table, target, others) = (TableId(0), None, UnknownFields::default());
        ReplicaGroup {
            table,
            members,
            next,
            witness,
            primary,
            heir: target,
            start,
            epoch: 1,
            since_ms: 0,
            others,
        }
    }

    fn after(of: &ReplicaGroup, alive: &[&str], arrived: &str) -> Option<(String, String, Option<String>)> {
        let alive = Alive { nodes: alive.iter().copied().collect(), leaving: BTreeSet::new() };
        let due = due(of, &alive, |node| arrived.contains(node))?;
        Some((due.members.concat(), due.next.concat(), due.witness))
    }

    fn is(members: &str, next: &str, witness: Option<&str>) -> Option<(String, String, Option<String>)> {
        Some((members.into(), next.into(), witness.map(str::to_owned)))
    }

    #[test]
    fn members_change_when_the_new_ones_have_everything() {
        let (now, alive) = (group("abc", "abd", None), ["a", "b", "d"]);
        assert_eq!(after(&now, &alive, ""), None);
        assert_eq!(after(&now, &alive, "d"), is("abd", "", None));
        assert_eq!(after(&group("abc", "", None), &["a"], ""), None, "others may elect");
        assert_eq!(after(&group("a", "ad", None), &["a", "d"], "d"), None, "neither could be missing");
        assert_eq!(after(&group("a", "ad", None), &["a", "d", "e"], "d"), is("ad", "", Some("e")));
    }

    #[test]
    fn one_of_two_that_is_away_is_no_member_until_it_has_caught_up() {
        let now = group("ab", "", Some('c'));
        assert_eq!(after(&now, &["a", "b", "c"], ""), None);
        assert_eq!(after(&now, &["a", "c"], ""), is("a", "ab", None));
        let moving = ReplicaGroup { heir: Some("d".into()), ..group("ab", "bd", Some('c')) };
        assert_eq!(after(&moving, &["a", "c", "d"], "d"), is("a", "bd", None), "the move needs b");
        let alone = group("a", "ab", None);
        assert_eq!(after(&alone, &["a", "c"], "b"), None, "its disk is full, so it would leave again");
        assert_eq!(after(&alone, &["a", "b", "c"], ""), None);
        assert_eq!(after(&alone, &["a", "b", "c"], "b"), is("ab", "", Some("c")));
    }

    #[test]
    fn a_transfer_target_takes_over_when_it_has_caught_up() {
        let nodes = |leaving: &'static [&str]| Alive {
            nodes: ["a", "b", "c", "d", "e"].into(),
            leaving: leaving.iter().copied().collect(),
        };
        let target = |members, next, target: &str| ReplicaGroup {
            heir: Some(target.into()),
            ..group(members, next, None)
        };
        let after = |of: &ReplicaGroup, arrived: &str| {
            let due = due(of, &nodes(&[]), |node| arrived.contains(node))?;
            Some((due.members.concat() + "," + &due.next.concat(), due.primary, due.heir))
        };
        let is = |members: &str, primary: &str| Some((members.to_owned(), primary.to_owned(), None));
        assert_eq!(after(&target("abc", "bcd", "b"), ""), None);
        assert_eq!(
            after(&target("abc", "bcd", "b"), "bd"),
            is("abc,bcd", "b"),
            "then it changes the members"
        );
        assert_eq!(after(&target("abc", "bcd", "d"), "bc"), None);
        assert_eq!(after(&target("abc", "bcd", "d"), "d"), is("bcd,", "d"));
        assert_eq!(after(&target("a", "d", "d"), "d"), is("d,", "d"), "there is only one copy");
        assert_eq!(after(&target("abc", "", "a"), "a"), None, "it is that already");
        let witness = due(&group("ab", "", Some('c')), &nodes(&["c", "d"]), |_| false);
        assert_eq!(witness.and_then(|of| of.witness), Some("e".into()), "c and d are to be empty");
    }

    #[test]
    fn another_node_takes_the_place_of_a_witness_that_is_away() {
        let now = group("ab", "", Some('c'));
        assert_eq!(after(&now, &["a", "b"], ""), None, "there is no other");
        assert_eq!(after(&now, &["a", "b", "d"], ""), is("ab", "", Some("d")));
    }
}
