//! Decides whether a node that was told to stop should wait, because the cluster misses another node already.
//!
//! Pure. Kubernetes replaces the last pod of a StatefulSet without looking at the others, so only the node itself can
//! keep a rolling update from taking a majority away.

use crate::map::{Map, ReplicaGroup};
use crate::overview::{Overview, SeenNode};
use haypile_base::slot::set;

/// A node counts as down after this much silence, as it does for an election.
const SILENCE_MS: u64 = 3_000;

/// What this node should wait for, if anything. It was told to stop at `since_ms`, in milliseconds since 1970.
/// `registry` has the addresses of the nodes that keep the registry.
pub fn obstacle(overview: &Overview, registry: &[String], since_ms: u64) -> Option<String> {
    let map = overview.map.as_ref()?;
    let is_heard = |node: &SeenNode| node.heard_ms.is_some_and(|at_ms| overview.made_ms < at_ms + SILENCE_MS);
    let stops_since = |node: &SeenNode| node.report.as_ref().and_then(|report| report.stops_since_ms);
    let is_needed = |node: &SeenNode| map.groups().any(|(group, _)| needs(group, &node.id));
    let (own, others): (Vec<_>, Vec<_>) = overview.nodes.iter().partition(|node| node.id == overview.own);
    let has_a_part = own.iter().any(|own| is_needed(own) || registry.contains(&own.address));
    let whole_cluster_stops = others.iter().all(|node| !is_heard(node) || stops_since(node).is_some());
    if !has_a_part || whole_cluster_stops {
        return None;
    }
    let lack = |node: &SeenNode| match stops_since(node) {
        _ if !is_heard(node) => Some(format!("{} is down", node.address)),
        // Of two nodes that are told to stop, the later one waits.
        Some(at_ms) if (at_ms, &node.id) < (since_ms, &overview.own) => {
            Some(format!("{} stops first", node.address))
        }
        _ => (!has_caught_up(map, node)).then(|| format!("{} has not caught up", node.address)),
    };
    let of_groups = others.iter().filter(|node| is_needed(node)).find_map(|node| lack(node));
    // A node that has lost its directory is listed twice, and one of the two is there.
    let lack_at = |address: &String| {
        let lacks: Option<Vec<_>> =
            others.iter().filter(|node| node.address == *address).map(|node| lack(node)).collect();
        Some(lacks?.pop().unwrap_or_else(|| format!("{address} is down")))
    };
    let is_other = |address: &&String| own.iter().all(|own| own.address != **address);
    of_groups.or_else(|| registry.iter().filter(is_other).find_map(lack_at))
}

/// The one of two copies that has failed is no voter any more, but is joining again.
fn needs(group: &ReplicaGroup, node: &String) -> bool {
    group.voters().any(|voter| voter == node) || group.members.len() == 1 && group.next.contains(node)
}

fn has_caught_up(map: &Map, node: &SeenNode) -> bool {
    let Some(report) = &node.report else { return false };
    let wanted = set::count(&map.copied_by(&node.id)) as u64;
    let still_joins =
        |group: &ReplicaGroup| needs(group, &node.id) && group.joining().any(|id| *id == node.id);
    report.serves + report.copies >= wanted
        && !report.catches_up
        && !map.groups().any(|(group, _)| still_joins(group))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entries::Table;
    use crate::overview::Report;
    use haypile_base::config::Config;
    use haypile_base::slot::{Slot, TableId};

    const NOW_MS: u64 = 100_000;

    /// What `a` sees of the nodes `a` to `d`, which are all well. `members` have the only slot.
    fn seen(members: &str, next: &str) -> Overview {
        let ids = |all: &str| all.chars().map(String::from).collect::<Vec<_>>();
        let map = Map::first(1, 1, &[("a".to_owned(), "boot".to_owned())], 0);
        let first = map.group(TableId(0), Slot(0)).clone();
        let group = ReplicaGroup { members: ids(members), next: ids(next), ..first };
        let node = |id: String| SeenNode {
            address: format!("{id}:1"),
            id,
            heard_ms: Some(NOW_MS),
            report: Some(Report { copies: 1, ..Report::default() }),
        };
        Overview {
            made_ms: NOW_MS,
            cluster: "shop".into(),
            own: "a".into(),
            nodes: ids("abcd").into_iter().map(node).collect(),
            map: Some(map.with(2, &[((TableId(0), Slot(0)), group)].into())),
            table: Table::of(&Config::default(), 1),
            found: Default::default(),
            read_ms: None,
            read_error: None,
        }
    }

    fn report(of: &mut Overview, node: usize) -> &mut Report {
        of.nodes[node].report.as_mut().unwrap()
    }

    fn said(of: &Overview, registry: &[&str]) -> String {
        let registry: Vec<_> = registry.iter().map(|address| address.to_string()).collect();
        obstacle(of, &registry, 50).unwrap_or_default()
    }

    #[test]
    fn only_nodes_with_copies_or_the_registry_are_waited_for() {
        let mut of = seen("abc", "");
        of.nodes[3].heard_ms = Some(NOW_MS - SILENCE_MS);
        assert_eq!(said(&of, &["a:1", "b:1"]), "");
        assert_eq!(said(&of, &["a:1", "d:1"]), "d:1 is down");
        assert_eq!(said(&of, &["e:1"]), "e:1 is down");
        of.nodes.push(SeenNode { id: "new".into(), heard_ms: Some(NOW_MS), ..of.nodes[3].clone() });
        assert_eq!(said(&of, &["d:1"]), "");
        of.nodes[1].heard_ms = None;
        assert_eq!(said(&of, &[]), "b:1 is down");
        of.own = "new".into();
        assert_eq!(said(&of, &[]), "", "it has no copies");
    }

    #[test]
    fn a_node_that_is_back_must_catch_up() {
        let mut of = seen("abc", "");
        report(&mut of, 1).copies = 0;
        assert_eq!(said(&of, &[]), "b:1 has not caught up");
        *report(&mut of, 1) = Report { copies: 1, catches_up: true, ..Report::default() };
        assert_eq!(said(&of, &[]), "b:1 has not caught up");
        assert_eq!(said(&seen("a", "ab"), &[]), "b:1 has not caught up");
        assert_eq!(said(&seen("abc", "abd"), &[]), "", "a copy that moves is missed by nobody");
    }

    #[test]
    fn nodes_stop_in_turn_unless_all_of_them_stop() {
        let mut of = seen("abc", "");
        report(&mut of, 1).stops_since_ms = Some(50);
        assert_eq!(said(&of, &[]), "");
        report(&mut of, 1).stops_since_ms = Some(49);
        assert_eq!(said(&of, &[]), "b:1 stops first");
        of.nodes[2].heard_ms = None;
        report(&mut of, 3).stops_since_ms = Some(60);
        assert_eq!(said(&of, &[]), "");
    }
}
