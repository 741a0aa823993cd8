//! Which members and which primary slots are to have now, by who is there and who has copied them.
//!
//! Pure. The primary itself changes them, so it never answers by old members while others decide by new ones.

use crate::map::ReplicaGroup;
use std::collections::BTreeSet;

/// The nodes that are heard.
pub struct Alive<'a> {
    pub nodes: BTreeSet<&'a str>,
    /// Those of them that are to be empty.
    pub leaving: BTreeSet<&'a str>,
}

/// The next office, if it is to change. `has_arrived`: whether a node has copied everything.
pub fn due(office: &ReplicaGroup, alive: &Alive, has_arrived: impl Fn(&str) -> bool) -> Option<ReplicaGroup> {
    let ReplicaGroup { members, next, witness, primary, .. } = office;
    let may_lead = |heir: &&String| *heir != primary && alive.nodes.contains(&***heir) && has_arrived(heir);
    let heir = office.heir.as_ref().filter(may_lead);
    if let Some(heir) = heir.filter(|heir| members.contains(heir)) {
        return Some(ReplicaGroup { primary: heir.clone(), heir: None, ..office.clone() });
    }
    let primary = heir.unwrap_or(primary);
    if next.contains(primary)
        && office.joining().all(|node| has_arrived(node))
        && let Some(witness) = witness_for(next, witness.as_ref(), alive)
    {
        let (members, primary) = (next.clone(), primary.clone());
        // One that is not ready yet may still take over later.
        let heir = office.heir.clone().filter(|heir| *heir != primary);
        return Some(ReplicaGroup { members, next: Vec::new(), witness, primary, heir, ..office.clone() });
    }
    let (primary, alive_nodes) = (&office.primary, &alive.nodes);
    // With a witness one copy alone could be chosen. It must not be one that has been away. Who does not hear the witness either
    // may be cut off itself: the others choose.
    let is_heard = witness.as_ref().is_none_or(|witness| alive_nodes.contains(&**witness));
    if members.len() == 2 && is_heard && members.iter().any(|member| !alive_nodes.contains(&**member)) {
        let next = if next.is_empty() { members.clone() } else { next.clone() };
        return Some(ReplicaGroup { members: vec![primary.clone()], next, witness: None, ..office.clone() });
    }
    match witness_for(members, witness.as_ref(), alive) {
        Some(other) if other != *witness => Some(ReplicaGroup { witness: other, ..office.clone() }),
        _ => None,
    }
}

/// Who votes beside these members: nobody if they are an odd number. None: there is no node for it.
fn witness_for(members: &[String], now: Option<&String>, alive: &Alive) -> Option<Option<String>> {
    if members.len() % 2 == 1 {
        return Some(None);
    }
    let may = |node: &&str| alive.nodes.contains(node) && members.iter().all(|member| member != node);
    let now = now.map(String::as_str).filter(may);
    let candidates = now.into_iter().chain(alive.nodes.iter().copied().filter(may));
    // One that is to be empty is better than none.
    candidates.min_by_key(|node| alive.leaving.contains(node)).map(|node| Some(node.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::UnknownFields;
    use haypile_base::slot::TableId;

    /// Members, next ones, and witness, each node as a letter.
    fn office(members: &str, next: &str, witness: Option<char>) -> ReplicaGroup {
        let nodes = |all: &str| all.chars().map(String::from).collect::<Vec<_>>();
        let (start, primary) = ("boot".to_owned(), "a".to_owned());
        let (members, next, witness) = (nodes(members), nodes(next), witness.map(String::from));
        let (table, heir, others) = (TableId(0), None, UnknownFields::default());
        ReplicaGroup { table, members, next, witness, primary, heir, start, epoch: 1, since_ms: 0, others }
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
        let (now, alive) = (office("abc", "abd", None), ["a", "b", "d"]);
        assert_eq!(after(&now, &alive, ""), None);
        assert_eq!(after(&now, &alive, "d"), is("abd", "", None));
        assert_eq!(after(&office("abc", "", None), &["a"], ""), None, "others may elect");
        assert_eq!(after(&office("a", "ad", None), &["a", "d"], "d"), None, "neither could be missing");
        assert_eq!(after(&office("a", "ad", None), &["a", "d", "e"], "d"), is("ad", "", Some("e")));
    }

    #[test]
    fn one_of_two_that_is_away_is_no_member_until_it_has_caught_up() {
        let now = office("ab", "", Some('c'));
        assert_eq!(after(&now, &["a", "b", "c"], ""), None);
        assert_eq!(after(&now, &["a", "c"], ""), is("a", "ab", None));
        let alone = office("a", "ab", None);
        assert_eq!(after(&alone, &["a", "b", "c"], ""), None);
        assert_eq!(after(&alone, &["a", "b", "c"], "b"), is("ab", "", Some("c")));
    }

    #[test]
    fn an_heir_takes_over_when_it_has_everything() {
        let nodes = |leaving: &'static [&str]| Alive {
            nodes: ["a", "b", "c", "d", "e"].into(),
            leaving: leaving.iter().copied().collect(),
        };
        let heir = |members, next, heir: &str| ReplicaGroup {
            heir: Some(heir.into()),
            ..office(members, next, None)
        };
        let after = |of: &ReplicaGroup, arrived: &str| {
            let due = due(of, &nodes(&[]), |node| arrived.contains(node))?;
            Some((due.members.concat() + "," + &due.next.concat(), due.primary, due.heir))
        };
        let is = |members: &str, primary: &str| Some((members.to_owned(), primary.to_owned(), None));
        assert_eq!(after(&heir("abc", "bcd", "b"), ""), None);
        assert_eq!(after(&heir("abc", "bcd", "b"), "bd"), is("abc,bcd", "b"), "then it changes the members");
        assert_eq!(after(&heir("abc", "bcd", "d"), "bc"), None);
        assert_eq!(after(&heir("abc", "bcd", "d"), "d"), is("bcd,", "d"));
        assert_eq!(after(&heir("a", "d", "d"), "d"), is("d,", "d"), "there is only one copy");
        assert_eq!(after(&heir("abc", "", "a"), "a"), None, "it is that already");
        let witness = due(&office("ab", "", Some('c')), &nodes(&["c", "d"]), |_| false);
        assert_eq!(witness.and_then(|of| of.witness), Some("e".into()), "c and d are to be empty");
    }

    #[test]
    fn another_node_takes_the_place_of_a_witness_that_is_away() {
        let now = office("ab", "", Some('c'));
        assert_eq!(after(&now, &["a", "b"], ""), None, "there is no other");
        assert_eq!(after(&now, &["a", "b", "d"], ""), is("ab", "", Some("d")));
    }
}
