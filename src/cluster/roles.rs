//! Derives a node's role for each slot from the cluster map. Pure.

use crate::map::Map;
use crate::member::Member;
use haypile_base::invariant;
use haypile_base::knobs;
use haypile_base::slot::TableId;
use haypile_base::slot::assignment::{Assignment, Peer, Role};
use haypile_base::slot::set::{self, SlotSet, TableSlots};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The facts about this node that its roles depend on.
pub struct LocalNode<'s> {
    pub id: &'s str,
    /// The boot id of its machine.
    pub start: &'s str,
    pub address: &'s Arc<Peer>,
    pub member: &'s Member,
    /// The addresses of the other nodes, by id.
    pub peers: &'s BTreeMap<String, Arc<Peer>>,
    /// Slots that the node was copying under an earlier map, and is no longer meant to have.
    pub dropped: &'s TableSlots,
}

impl LocalNode<'_> {
    /// The roles according to the map. Where an election is pending, or chose this node before its machine
    /// rebooted, the node keeps its data and serves nothing (`Role::Leaving`).
    pub fn roles(&self, now: &Assignment, map: &Map) -> Assignment {
        let mut next = tables(now, map);
        for (group, slots) in map.groups() {
            let table = group.table;
            if next.slots(table) != Some(map.slots_in(table)) {
                continue;
            }
            // A node that the registry does not list cannot be reached. Until it is listed, commands are
            // retried here.
            let primary = self.peers.get(&group.primary).unwrap_or(self.address);
            let is_primary = group.primary == self.id;
            // If there are no other members, no node can have newer records.
            let holds = group.start == self.start || group.members.len() == 1;
            let role = match () {
                () if is_primary && holds => Role::Primary,
                () if is_primary => Role::Leaving(self.address.clone()),
                () if !group.has(self.id) && !group.next.iter().any(|next| next == self.id) => {
                    Role::Moved(primary.clone())
                }
                () if !self.can_reach(&group.primary) => Role::Leaving(primary.clone()),
                () => Role::Follows(primary.clone()),
            };
            // If a slot with a single copy is being copied to this node, it is moving here.
            let arrives = Role::Follows(primary.clone());
            let may_arrive = !group.has(self.id) && group.members.len() == 1;
            let stays = |slot: &&_| {
                may_arrive && *now.role(table, **slot) == arrives && !set::holds(self.dropped, table, **slot)
            };
            let given: SlotSet = slots.iter().filter(|slot| !stays(slot)).copied().collect();
            next.set(table, &given, &role);
            // While a slot has one copy, a node that was away keeps its own data, because that copy may get
            // lost, too.
            if may_arrive && !group.next.is_empty() && self.peers.contains_key(&group.primary) {
                let is_here = |slot: &&_| now.role(table, **slot).is_here();
                next.set(table, &slots.iter().filter(is_here).copied().collect(), &arrives);
            }
            // A newer map may already have made this node a member.
            if group.copies().any(|copy| copy == self.id) {
                let has_promised = |slot: &&_| self.member.has_promised(table, **slot);
                let promised = slots.iter().filter(has_promised).copied().collect();
                next.set(table, &promised, &Role::Leaving(primary.clone()));
            }
        }
        if knobs::are_on() {
            self.check(&next, map);
        }
        next
    }

    fn check(&self, roles: &Assignment, map: &Map) {
        let is_known = |table| roles.slots(table) == Some(map.slots_in(table));
        for (group, slots) in map.groups().filter(|(group, _)| is_known(group.table)) {
            let has_copy = group.copies().any(|node| node == self.id);
            let may_lead =
                group.primary == self.id && (group.start == self.start || group.members.len() == 1);
            for slot in slots {
                let role = roles.role(group.table, *slot);
                invariant!(may_lead || !role.is_primary(), "only its primary serves {slot:?}: {group:?}");
                invariant!(role.is_here() || !has_copy, "a copy of {slot:?} is not dropped: {group:?}");
                invariant!(
                    !role.is_here() || has_copy || group.members.len() == 1,
                    "a node keeps {slot:?} unasked only while it has one copy: {group:?}"
                );
                invariant!(
                    matches!(role, Role::Leaving(_))
                        || !has_copy
                        || !self.member.has_promised(group.table, *slot),
                    "a voter takes no records of {slot:?} during an election: {role:?}"
                );
            }
        }
    }

    /// False if another node has taken over the address. One link would then ask for the slots of both nodes,
    /// and be refused altogether.
    fn can_reach(&self, node: &str) -> bool {
        let heard_ms = |node: &str| self.member.last_heartbeat(node).map(|(_, at_ms)| at_ms);
        let is_taken =
            |address| self.peers.iter().any(|(id, of)| of == address && heard_ms(id) > heard_ms(node));
        self.peers.get(node).is_some_and(|address| !is_taken(address))
    }
}

/// Adds and removes tables to match the map. A table is removed in two steps: first its data, and then, when
/// no command runs in it any more, the table itself. A table that has another number of slots here than in the
/// map is a removed one whose number was used again while this node was away.
fn tables(now: &Assignment, map: &Map) -> Assignment {
    let (mut next, all) = (now.clone(), map.all());
    let is_removed =
        |table: &TableId| !all.contains_key(table) || now.slots(*table) != Some(map.slots_in(*table));
    for table in now.tables().filter(is_removed) {
        match now.iter().all(|(of, _, role)| of != table || *role == Role::Absent) {
            true => next.remove_table(table),
            false => next.set(table, &set::all(now.slots(table).unwrap_or(0)), &Role::Absent),
        }
    }
    for table in all.into_keys() {
        if next.slots(table).is_none() {
            next.add_table(table, map.slots_in(table));
        }
    }
    next
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::{AddedTable, FIRST as TABLE, ReplicaGroup, UnknownFields};
    use crate::member::{Heartbeat, VoteRequest};
    use haypile_base::config::Layout;
    use haypile_base::slot::Slot;

    #[test]
    fn a_node_does_what_the_map_says_except_where_it_has_promised() {
        let peer = |port| Arc::new(Peer { host: "h".into(), port });
        let nodes = ["a", "b", "c", "d"].map(|node| (node.to_owned(), "boot".to_owned()));
        let map = Map::first(4, 3, &nodes, 0);
        let peers = BTreeMap::from([("b".into(), peer(2)), ("c".into(), peer(3)), ("d".into(), peer(4))]);
        let mut now = Assignment::default();
        now.add_table(TABLE, 4);
        let roles = |start, now: &Assignment, calls| {
            let member = Member::new(0, calls);
            let dropped = &TableSlots::new();
            let standing =
                LocalNode { id: "a", start, address: &peer(1), member: &member, peers: &peers, dropped };
            let next = standing.roles(now, &map);
            (0..4).map(|slot| next.role(TABLE, Slot(slot)).clone()).collect::<Vec<_>>()
        };
        let usual = [Role::Primary, Role::Moved(peer(2)), Role::Follows(peer(3)), Role::Follows(peer(4))];
        assert_eq!(roles("boot", &now, Vec::new()), usual);
        assert_eq!(roles("later", &now, Vec::new())[0], Role::Leaving(peer(1)), "it may have lost records");
        let call = VoteRequest {
            epoch: 1,
            against: "c".into(),
            start: "boot".into(),
            slots: set::of([(TABLE, Slot(2))]),
        };
        assert_eq!(roles("boot", &now, vec![call])[2], Role::Leaving(peer(3)));
        now.set(TABLE, &[Slot(1)].into(), &Role::Follows(peer(2)));
        assert_eq!(roles("boot", &now, Vec::new())[1], Role::Moved(peer(2)), "it has been a member");
    }

    #[test]
    fn no_link_goes_to_a_primarys_address_that_another_node_has_taken() {
        let peer = Arc::new(Peer { host: "h".into(), port: 2 });
        let nodes = ["a", "b", "c"].map(|node| (node.to_owned(), "boot".to_owned()));
        let peers = &BTreeMap::from([("b".into(), peer.clone()), ("c".into(), peer.clone())]);
        let (map, mut member) = (Map::first(3, 3, &nodes, 0), Member::new(0, Vec::new()));
        member.on_heartbeat(&Heartbeat { from: "c".into(), ..Heartbeat::default() }, 1, 5);
        let (address, dropped) = (&Arc::new(Peer { host: "h".into(), port: 1 }), &TableSlots::new());
        let standing = LocalNode { id: "a", start: "boot", address, member: &member, peers, dropped };
        let next = standing.roles(&Assignment::default(), &map);
        for (group, slots) in map.groups().filter(|(group, _)| group.primary != "a") {
            let follows = *next.role(TABLE, *slots.first().unwrap()) == Role::Follows(peer.clone());
            assert_eq!(follows, group.primary == "c");
        }
    }

    #[test]
    fn a_node_copies_what_it_is_to_have_and_drops_it_if_not() {
        let peer = |port| Arc::new(Peer { host: "h".into(), port });
        let nodes = ["a", "b", "c"].map(|node| (node.to_owned(), "boot".to_owned()));
        let role_without = |dropped: &TableSlots, map: &Map, now: &Assignment| {
            let (member, peers) = (Member::new(0, Vec::new()), BTreeMap::from([("c".into(), peer(2))]));
            let standing =
                LocalNode { id: "d", start: "x", address: &peer(1), member: &member, peers: &peers, dropped };
            standing.roles(now, map)
        };
        let role = |map: &Map, now: &Assignment| role_without(&TableSlots::new(), map, now);
        let mut none = Assignment::default();
        none.add_table(TABLE, 1);
        let map = Map::first(1, 3, &nodes, 0);
        let next = ["a", "c", "d"].map(str::to_owned).into();
        let joining = ReplicaGroup { next, ..map.group(TABLE, Slot(0)).clone() };
        let joined = map.with(2, &[((TABLE, Slot(0)), joining)].into());
        let copying = role(&joined, &none);
        assert_eq!(*copying.role(TABLE, Slot(0)), Role::Follows(peer(2)));
        assert_eq!(*role(&map, &copying).role(TABLE, Slot(0)), Role::Moved(peer(2)));
        let call = VoteRequest {
            epoch: 3,
            against: "c".into(),
            start: "boot".into(),
            slots: set::of([(TABLE, Slot(0))]),
        };
        let (member, peers) = (&Member::new(0, vec![call]), &BTreeMap::from([("c".into(), peer(2))]));
        let voter =
            LocalNode { id: "d", start: "x", address: &peer(1), member, peers, dropped: &TableSlots::new() };
        assert_eq!(*voter.roles(&copying, &joined).role(TABLE, Slot(0)), Role::Leaving(peer(2)));
        let alone = Map::first(1, 1, &nodes, 0);
        assert_eq!(*role(&alone, &copying).role(TABLE, Slot(0)), Role::Follows(peer(2)), "it moves here");
        let dropped = role_without(&set::of([(TABLE, Slot(0))]), &alone, &copying);
        assert_eq!(*dropped.role(TABLE, Slot(0)), Role::Moved(peer(2)), "it was to move here");
        let (name, consistency, others) = ("orders".into(), "async".into(), UnknownFields::default());
        let added = AddedTable { number: TableId(7), name, copies: 1, consistency, password: None, others };
        let with = role(&map.with_table(2, added, &[("d".to_owned(), "x".to_owned())], 0), &none);
        assert_eq!(*with.role(TableId(7), Slot(0)), Role::Primary);
        let emptied = role(&map, &with);
        assert_eq!((emptied.slots(TableId(7)), emptied.role(TableId(7), Slot(0))), (Some(1), &Role::Absent));
        assert_eq!(role(&map, &emptied).slots(TableId(7)), None);
    }

    #[test]
    fn a_table_is_emptied_before_it_gets_another_number_of_slots() {
        let (nodes, table) = ([("a".to_owned(), "boot".to_owned())], TableId(1));
        let map = |slots| {
            let (name, consistency, others) = ("orders".into(), "async".into(), UnknownFields::default());
            let added = AddedTable { number: table, name, copies: 1, consistency, password: None, others };
            Map::first(8, 1, &nodes, 0).with_table_of(2, added, (slots, Layout::Spread), &nodes, 0)
        };
        let (member, address) = (&Member::new(0, Vec::new()), &Arc::new(Peer { host: "h".into(), port: 1 }));
        let (peers, dropped) = (&BTreeMap::new(), &TableSlots::new());
        let node = LocalNode { id: "a", start: "boot", address, member, peers, dropped };
        for (before, after) in [(2, 5), (5, 2)] {
            let emptied = node.roles(&node.roles(&Assignment::default(), &map(before)), &map(after));
            assert_eq!((emptied.slots(table), emptied.here().get(&table)), (Some(before), None));
            assert_eq!(node.roles(&emptied, &map(after)).own()[&table], set::all(after));
        }
    }
}
