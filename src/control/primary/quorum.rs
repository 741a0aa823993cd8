//! Computes for each shard the LSN that enough replicas have acknowledged (`consensus-level`), whenever a
//! replica reports.

use super::attached::{AttachedReplica, AttachedReplicas};
use haypile_base::invariant;
use haypile_base::node_id::NodeId;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::slot::{ShardId, TableId};
use haypile_cluster::map::FIRST;
use std::collections::{BTreeMap, BTreeSet};

/// State between two computations.
#[derive(Default)]
pub struct Quorum {
    level: u32,
    /// The slots that this node writes, grouped by their replicas.
    groups: Vec<Group>,
    /// By shard, the highest LSN that enough replicas have acknowledged. It never decreases when replicas
    /// leave.
    reached: Vec<u64>,
    /// In a cluster, by shard: the first record of this node's latest term. As in Raft, older records count
    /// as committed only together with this one.
    opened: Vec<u64>,
    /// Slots that cores may write while roles change.
    pub expected: TableSlots,
    /// The level of the cluster's first table. None means the same as for all others.
    pub first: Option<usize>,
    /// Each replica group needs a majority of its members, whatever the level of its table. Distributed transactions
    /// wait for such a quorum.
    of_majority: bool,
    /// Only what replicas have synced counts. Where no table needs replicas, an election does not ask whether a voter
    /// has lost records in a power failure.
    pub counts_durable: bool,
}

/// Slots with the same replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Group {
    /// The most replicas that can acknowledge. It is below the level if the slots have lost copies.
    most: usize,
    /// The tickets of the replicas' links.
    tickets: Vec<u64>,
}

/// What the cluster map says about copies.
#[derive(Clone, Debug, Default)]
pub struct ClusterCopies {
    /// For each other node, the slots of which it is a member. Acknowledgements of any other replica do not
    /// count.
    pub nodes: BTreeMap<NodeId, TableSlots>,
    /// See `Map::levels`. A group needs no more than a majority of its members.
    pub levels: BTreeMap<TableId, usize>,
}

impl ClusterCopies {
    /// Restores the members of `slots` to what they were in `before`.
    pub fn keep(&mut self, before: &ClusterCopies, slots: &TableSlots) {
        self.nodes.values_mut().for_each(|of| *of = set::without(of, slots));
        for (node, of) in &before.nodes {
            let now = self.nodes.entry(*node).or_default();
            *now = set::union(now, &set::common(of, slots));
        }
    }
}

impl Quorum {
    pub fn of_majority() -> Quorum {
        Quorum { of_majority: true, ..Quorum::default() }
    }

    /// The LSN that `level` replicas of each group have. `u64::MAX` if none are needed.
    fn reached(&mut self, shard: ShardId, applied: impl Fn(u64) -> u64) -> u64 {
        let of_group = |group: &Group| {
            let mut all: Vec<u64> = group.tickets.iter().map(|ticket| applied(*ticket)).collect();
            all.sort_unstable_by(|a, b| b.cmp(a));
            let last = group.needs(self.level).checked_sub(1)?;
            Some(all.get(last).copied().unwrap_or(0))
        };
        let Some(now) = self.groups.iter().filter_map(of_group).min() else { return u64::MAX };
        let copies = |group: &Group| group.tickets.iter().filter(|ticket| applied(**ticket) >= now).count();
        invariant!(
            now == 0 || self.groups.iter().all(|group| copies(group) >= group.needs(self.level)),
            "enough replicas of every slot have LSN {now} of {shard:?}"
        );
        let at = usize::from(shard.0);
        if self.reached.len() <= at {
            self.reached.resize(at + 1, 0);
        }
        if now >= self.opened.get(at).copied().unwrap_or(0) {
            self.reached[at] = self.reached[at].max(now);
        }
        self.reached[at]
    }

    /// This node has taken over slots of a cluster, and its first record as their primary has this LSN.
    pub fn open(&mut self, shard: ShardId, lsn: u64) {
        let at = usize::from(shard.0);
        if self.opened.len() <= at {
            self.opened.resize(at + 1, 0);
        }
        self.opened[at] = lsn;
        self.reached.get_mut(at).into_iter().for_each(|reached| *reached = 0);
    }

    /// Must be called when slots begin to count that were written before.
    pub(super) fn forget_reached(&mut self) {
        self.reached.clear();
    }

    /// Must be called when the slots that this node writes, or those of a replica, have changed. In sharding
    /// mode, `own` are the slots that this node writes.
    pub fn regroup(
        &mut self,
        own: Option<TableSlots>,
        attached: &AttachedReplicas,
        copies: Option<&ClusterCopies>,
    ) {
        let nodes = attached.nodes();
        self.groups = match own {
            None => {
                let tickets = nodes.filter(|(_, attached)| attached.has_all).map(|(ticket, _)| ticket);
                vec![Group { most: usize::MAX, tickets: tickets.collect() }]
            }
            Some(own) => {
                let own = set::union(&own, &self.expected);
                let replicated = |(ticket, attached): (u64, &AttachedReplica)| {
                    let slots = attached.slots.as_deref()?;
                    let Some(copies) = copies else { return Some((ticket, slots.clone())) };
                    let counts = copies.nodes.get(&attached.node?)?;
                    Some((ticket, set::common(slots, counts)))
                };
                let replicated: Vec<(u64, TableSlots)> = nodes.filter_map(replicated).collect();
                let replicated = || replicated.iter().map(|(ticket, slots)| (*ticket, slots));
                let of = |(most, own)| grouped(own, replicated()).map(move |tickets| Group { most, tickets });
                let needs = |table, count: usize| match self.of_majority {
                    true => count.div_ceil(2),
                    false => {
                        let level = copies.and_then(|copies| copies.levels.get(&table).copied());
                        let configured = self.first.filter(|_| level.is_none() || table == FIRST);
                        let level = level.map(|level| level.min(count.div_ceil(2)));
                        count.min(level.max(configured).unwrap_or(usize::MAX))
                    }
                };
                by_copies(own, copies, needs).into_iter().flat_map(of).collect()
            }
        };
    }

    /// The fewest replicas that can acknowledge any write of this node. Those in `slow` are chosen only if
    /// there are no others, and the last of them last.
    pub fn enough(&self, attached: &AttachedReplicas, slow: &[u64]) -> Vec<u64> {
        let is_there = |ticket: u64| attached.get(ticket).is_some_and(AttachedReplica::is_alive);
        let slowness = |ticket: &u64| slow.iter().position(|slow| slow == ticket);
        let mut all = Vec::new();
        for group in &self.groups {
            let mut tickets = group.tickets.clone();
            // Prefer the oldest link. That is always the same one, so the others can be sent records in large
            // batches.
            tickets.sort_unstable_by_key(|ticket| (!is_there(*ticket), slowness(ticket), *ticket));
            tickets.truncate(group.needs(self.level));
            all.append(&mut tickets);
        }
        all.sort_unstable();
        all.dedup();
        all
    }

    /// Whether each group has as many replicas as it needs among those that `count`.
    pub(super) fn has_enough(
        &self,
        attached: &AttachedReplicas,
        count: fn(&AttachedReplica) -> bool,
    ) -> bool {
        self.groups.iter().all(|group| {
            let links = group.tickets.iter().filter_map(|ticket| attached.get(*ticket));
            links.filter(|link| count(link)).count() >= group.needs(self.level)
        })
    }

    /// Returns whether replicas are missing, and by shard the LSN that enough of them have acknowledged. None
    /// if the level is and stays 0.
    pub fn update(
        &mut self,
        level: u32,
        attached: &AttachedReplicas,
        shards: impl Iterator<Item = ShardId>,
    ) -> Option<(bool, Vec<u64>)> {
        if self.level != level {
            self.level = level;
            self.reached.clear();
        } else if level == 0 {
            return None;
        }
        let lacks = !self.has_enough(attached, |link| link.facts.online);
        let counts_durable = self.counts_durable;
        let applied = |ticket, shard: ShardId| {
            let ends = attached.get(ticket).map(|of| if counts_durable { &of.durable } else { &of.applied });
            ends.and_then(|ends| ends.get(usize::from(shard.0))).map_or(0, |end| end.0)
        };
        invariant!(
            self.groups.iter().all(|group| group.has_distinct_replicas(attached)),
            "no replica acknowledges through two links"
        );
        let members = self.groups.iter().flat_map(|group| &group.tickets);
        invariant!(
            members.filter_map(|ticket| attached.get(*ticket)).all(|of| !of.is_capture && !of.is_redis),
            "only nodes that can take over count for a quorum"
        );
        let shards = shards.filter(|_| level > 0);
        Some((lacks, shards.map(|shard| self.reached(shard, |ticket| applied(ticket, shard))).collect()))
    }
}

impl Group {
    fn needs(&self, level: u32) -> usize {
        self.most.min(level as usize)
    }

    /// The same id at another address may be a copy of a data directory, and so another replica.
    fn has_distinct_replicas(&self, attached: &AttachedReplicas) -> bool {
        let links = self.tickets.iter().filter_map(|ticket| attached.get(*ticket));
        let mut counted = links.filter(|link| link.applied.iter().any(|lsn| lsn.0 > 0));
        let mut seen = BTreeSet::new();
        counted.all(|link| link.node.is_none_or(|node| seen.insert((node, &link.facts.ip, link.facts.port))))
    }
}

/// Groups the slots by how many other nodes must acknowledge a write. `needs` gets the number of other members.
fn by_copies(
    own: TableSlots,
    copies: Option<&ClusterCopies>,
    needs: impl Fn(TableId, usize) -> usize,
) -> BTreeMap<usize, TableSlots> {
    let Some(copies) = copies else { return BTreeMap::from([(usize::MAX, own)]) };
    let mut all: BTreeMap<usize, TableSlots> = BTreeMap::new();
    for (table, slots) in own {
        for slot in slots {
            let count = copies.nodes.values().filter(|of| set::holds(of, table, slot)).count();
            all.entry(needs(table, count)).or_default().entry(table).or_default().insert(slot);
        }
    }
    all
}

/// Groups the slots by their replicas, and returns the tickets of each group.
fn grouped<'s>(
    own: TableSlots,
    replicated: impl Iterator<Item = (u64, &'s TableSlots)>,
) -> impl Iterator<Item = Vec<u64>> {
    let (count, mut groups) = (set::count(&own), vec![(own, Vec::new())]);
    for (ticket, replicated) in replicated {
        let split = |(slots, tickets): (TableSlots, Vec<u64>)| {
            let rest = set::without(&slots, replicated);
            let inside = set::without(&slots, &rest);
            let with = tickets.iter().copied().chain([ticket]).collect();
            [(inside, with), (rest, tickets)]
        };
        groups = groups.into_iter().flat_map(split).filter(|(slots, _)| !slots.is_empty()).collect();
    }
    invariant!(
        groups.iter().map(|(slots, _)| set::count(slots)).sum::<usize>() == count,
        "each slot is in one group"
    );
    groups.into_iter().filter(|(slots, _)| !slots.is_empty()).map(|(_, tickets)| tickets)
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_base::clock::steady_ms;
    use haypile_base::slot::Slot;
    use haypile_replication::protocol::status::ReplicaStatus;
    use haypile_storage::binlog::Lsn;
    use std::sync::Arc;

    fn slots(range: std::ops::Range<u16>) -> TableSlots {
        [(TableId(0), range.map(Slot).collect())].into_iter().collect()
    }

    #[test]
    fn slots_with_the_same_replicas_are_one_group() {
        let (low, high, all) = (slots(0..6), slots(4..10), slots(0..100));
        let mut groups: Vec<_> =
            grouped(slots(0..20), [(1, &low), (2, &high), (3, &all)].into_iter()).collect();
        groups.sort();
        assert_eq!(groups, [vec![1, 2, 3], vec![1, 3], vec![2, 3], vec![3]]);
        assert_eq!(grouped(slots(0..5), std::iter::empty()).collect::<Vec<_>>(), [Vec::<u64>::new()]);
        assert_eq!(grouped(TableSlots::new(), [(1, &all)].into_iter()).count(), 0);
    }

    #[test]
    fn what_enough_replicas_have_had_stays_acknowledged() {
        let group = |tickets: &[u64]| Group { most: usize::MAX, tickets: tickets.into() };
        let groups = vec![group(&[1, 2, 3]), group(&[1, 2])];
        let mut quorum = Quorum { level: 2, groups, ..Quorum::default() };
        let shard = ShardId(1);
        assert_eq!(quorum.reached(shard, |ticket| ticket * 10), 10, "two of each group have this much");
        quorum.groups = vec![group(&[1, 2, 3])];
        assert_eq!(quorum.reached(shard, |ticket| ticket * 10), 20);
        quorum.groups = vec![group(&[1])];
        assert_eq!(
            quorum.reached(shard, |ticket| ticket * 10),
            20,
            "one alone acknowledges nothing, and takes nothing back"
        );
        quorum.groups.clear();
        assert_eq!(quorum.reached(shard, |_| 0), u64::MAX, "nothing is written here");
    }

    #[test]
    fn as_few_are_enough_as_each_group_needs() {
        let group = |most, tickets: &[u64]| Group { most, tickets: tickets.into() };
        let groups = vec![group(1, &[3, 1, 2]), group(usize::MAX, &[2, 4, 3]), group(0, &[5])];
        let quorum = Quorum { level: 2, groups, ..Quorum::default() };
        let mut attached = AttachedReplicas::default();
        let mut put = |ticket, online| {
            let facts = ReplicaStatus { online, acknowledged_ms: steady_ms(), ..ReplicaStatus::default() };
            attached.put(ticket, AttachedReplica { facts, ..AttachedReplica::default() });
        };
        (1..=5).for_each(|ticket| put(ticket, true));
        assert_eq!(quorum.enough(&attached, &[]), [1, 2, 3]);
        assert_eq!(quorum.enough(&attached, &[3, 1]), [2, 4]);
        assert_eq!(quorum.enough(&attached, &[2, 3, 1]), [2, 4], "there must be two of the second group");
        attached.put(4, AttachedReplica::default());
        assert_eq!(quorum.enough(&attached, &[2, 1]), [2, 3], "one that is not online cannot confirm all");
    }

    #[test]
    fn in_a_cluster_only_members_count_and_only_with_the_first_record_of_the_term() {
        let (member, other) = ([b'm'; 40], [b'o'; 40]);
        let replica = |node: NodeId| AttachedReplica {
            node: Some(node),
            slots: Some(Arc::new(slots(0..9))),
            applied: vec![Lsn(50)],
            ..AttachedReplica::default()
        };
        let mut attached = AttachedReplicas::default();
        attached.put(1, replica(member));
        attached.put(2, replica(other));
        let shards = || std::iter::once(ShardId(0));
        let mut quorum = Quorum::default();
        quorum.regroup(Some(slots(0..9)), &attached, None);
        assert_eq!(quorum.update(2, &attached, shards()), Some((true, vec![50])), "any two will do");
        let nodes = [(member, slots(0..9)), ([b'a'; 40], slots(0..9))].into();
        let mut copies = ClusterCopies { nodes, ..ClusterCopies::default() };
        let mut quorum = Quorum::default();
        quorum.regroup(Some(slots(0..9)), &attached, Some(&copies));
        assert_eq!(quorum.update(2, &attached, shards()), Some((true, vec![0])), "one has no copy");
        assert_eq!(quorum.update(1, &attached, shards()), Some((true, vec![50])));
        quorum.open(ShardId(0), 51);
        assert_eq!(quorum.update(1, &attached, shards()), Some((true, vec![0])));
        attached.put(1, AttachedReplica { applied: vec![Lsn(51)], ..replica(member) });
        assert_eq!(quorum.update(1, &attached, shards()), Some((true, vec![51])));
        quorum.regroup(Some(slots(0..9)), &attached, Some(&ClusterCopies::default()));
        assert_eq!(
            quorum.update(1, &attached, shards()),
            Some((false, vec![u64::MAX])),
            "all copies are lost"
        );
        quorum.regroup(Some(slots(0..9)), &attached, Some(&copies));
        assert_eq!(quorum.update(1, &attached, shards()), Some((true, vec![51])), "that does not last");
        let mut quorum = Quorum::default();
        quorum.regroup(Some(TableSlots::new()), &attached, Some(&copies));
        assert_eq!(quorum.update(2, &attached, shards()), Some((false, vec![u64::MAX])), "it writes nothing");
        quorum.expected = slots(0..3);
        quorum.regroup(Some(TableSlots::new()), &attached, Some(&copies));
        assert_eq!(quorum.update(2, &attached, shards()), Some((true, vec![0])), "it is about to");
        copies.levels.insert(TableId(0), 0);
        quorum.regroup(Some(slots(0..9)), &attached, Some(&copies));
        assert_eq!(
            quorum.update(2, &attached, shards()),
            Some((false, vec![u64::MAX])),
            "others wait for copies"
        );
    }
}
