//! Leader transfer: hands slots to a node that has caught up, by writing a new map.

use super::{Cluster, balancing, state_file};
use crate::slots::moves::{ClusterControl, Outcome};
use crate::slots::steps::MoveFailure;
use haypile_base::clock::{boot_ms, now_ms};
use haypile_base::limits;
use haypile_base::node_id::NodeId;
use haypile_base::slot::assignment::{Assignment, Peer};
use haypile_base::slot::set::{self, SlotSet, TableSlots};
use haypile_base::slot::{Slot, TableId};
use haypile_base::{invariant, sometimes};
use haypile_cluster::change::{MapRevision, describe, next_epoch, write};
use haypile_cluster::entries::{MAP, PLACEMENT_REQUESTS, from_json};
use haypile_cluster::layout;
use haypile_cluster::map::{ChangedGroups, Map, ReplicaGroup};
use haypile_cluster::member::VoteRequest;
use haypile_cluster::messages::ClusterRequest;
use haypile_cluster::orders::{Order, give};
use haypile_cluster::requests::{Move, PlacementRequests};
use haypile_io::peer::PeerNode;
use std::io;
use std::rc::Rc;
use tokio::time::{sleep, timeout};

impl ClusterControl for Cluster {
    fn may_hand_over(&self, (table, slots): (TableId, &SlotSet), to: &NodeId) -> Result<(), String> {
        let (stored, to) = (self.stored.borrow(), String::from_utf8_lossy(to));
        let map = stored.map.as_ref().ok_or("the cluster has no map yet")?;
        layout::may_move(map, table, slots)?;
        slots.iter().try_for_each(|slot| group_to_hand_over(map, (table, *slot), &self.id, &to).map(drop))
    }

    fn has_only_copy(&self, (table, slots): (TableId, &SlotSet)) -> bool {
        let stored = self.stored.borrow();
        let is_alone = |group: &ReplicaGroup, of: &SlotSet| {
            group.table == table && group.members.len() == 1 && !of.is_disjoint(slots)
        };
        stored.map.as_ref().is_some_and(|map| map.groups().any(|(group, of)| is_alone(group, of)))
    }

    fn move_copies<'r>(self: Rc<Self>, slots: (TableId, &'r SlotSet), to: &'r Peer) -> Outcome<'r, String> {
        Box::pin(async move { move_copies(&self, slots, to).await })
    }

    fn keep_copies<'r>(self: Rc<Self>, (table, slots): (TableId, &'r SlotSet)) -> Outcome<'r, String> {
        Box::pin(async move { request_move(&self, (table, slots), &self.id).await })
    }

    fn hand_over<'r>(
        self: Rc<Self>,
        slots: (TableId, &'r SlotSet),
        to: &'r NodeId,
    ) -> Outcome<'r, MoveFailure> {
        Box::pin(async move { hand_over(&self, slots, to).await })
    }

    fn leave_to_operator<'r>(self: Rc<Self>, slots: &'r SlotSet) -> Outcome<'r, String> {
        self.stored.borrow_mut().placed_by_hand.extend(slots);
        Box::pin(async move { self.persist().await })
    }

    fn end_hand_over(&self) {
        self.giving.borrow_mut().clear();
        self.renew();
    }

    fn roles(&self) -> Assignment {
        let (now, mut next) = (self.roles.assigned(), self.wanted());
        // Slots that this node has only just gained are opened by the next `align`.
        for (table, slot) in set::each(&set::without(&next.own(), &now.own())) {
            next.set(table, &[slot].into(), now.role(table, slot));
        }
        next
    }
}

/// The group of a slot. Fails unless `from` is its primary, and `to` a member.
fn group_to_hand_over<'m>(
    map: &'m Map,
    (table, slot): (TableId, Slot),
    from: &str,
    to: &str,
) -> Result<&'m ReplicaGroup, String> {
    if map.groups().all(|(group, _)| group.table != table) {
        return Err(format!("table {} has been removed", table.0));
    }
    let group = map.group(table, slot);
    // An election may have come during the move. The roles follow its map only when the move has ended.
    if group.primary != from {
        return Err(format!("slot {} has another primary by now", slot.0));
    }
    match group.has(to) {
        true => Ok(group),
        false => Err(format!("it has no copy of slot {}: slots move between their copies", slot.0)),
    }
}

async fn request_move(
    cluster: &Cluster,
    (table, slots): (TableId, &SlotSet),
    to: &str,
) -> Result<(), String> {
    let order = Order::Move { table: table.0, slots: set::shown(slots), to: to.to_owned() };
    give(&*cluster.registry, &order, &cluster.address().to_string()).await.map(drop)
}

/// Requests the move as `haypile cluster move` does, and waits until it is done.
async fn move_copies(
    cluster: &Rc<Cluster>,
    (table, slots): (TableId, &SlotSet),
    to: &Peer,
) -> Result<(), String> {
    let failed = |error: io::Error| format!("{to}: {error}");
    let mut there = PeerNode::connect(&cluster.cores.config(), &to.host, to.port).await.map_err(failed)?;
    let node = there.node_id().await.map_err(failed)?;
    let to = String::from_utf8_lossy(&node).into_owned();
    request_move(cluster, (table, slots), &to).await?;
    let slots = TableSlots::from([(table, slots.clone())]);
    loop {
        sleep(limits::REPLICA_TICK).await;
        // While the registry is down, the move is only delayed.
        let Ok(found) = cluster.registry.read().await else { continue };
        let map: Map = from_json("the map", &found.get(MAP).ok_or("the cluster has no map any more")?.value)?;
        let all = map.all();
        let is_there = |(table, slot)| set::holds(&all, table, slot) && map.group(table, slot).primary == to;
        if set::each(&slots).all(is_there) && !set::meet(&cluster.roles.assigned().own(), &slots) {
            return Ok(());
        }
        let requests = found
            .get(PLACEMENT_REQUESTS)
            .map(|there| from_json::<PlacementRequests>("what is wanted", &there.value));
        let requests = requests.transpose()?.unwrap_or_default();
        let is_wanted = |one: &Move| one.to == to && set::meet(&one.slots, &slots);
        if !set::each(&slots).all(is_there) && !requests.moves.iter().any(is_wanted) {
            return Err("it was cancelled, or there is another order for these slots".into());
        }
    }
}

async fn hand_over(
    cluster: &Rc<Cluster>,
    (table, slots): (TableId, &SlotSet),
    to: &NodeId,
) -> Result<(), MoveFailure> {
    let to = String::from_utf8_lossy(to).into_owned();
    let map = cluster.stored.borrow().map.clone().ok_or_else(|| "the cluster has no map yet".to_owned())?;
    // The table may have got its layout since the move began.
    layout::may_move(&map, table, slots)?;
    let start = {
        let member = cluster.member.borrow();
        let heartbeat = member
            .heartbeats(boot_ms())
            .find(|heartbeat| heartbeat.from == to)
            .map(|heartbeat| heartbeat.start.clone());
        heartbeat.ok_or_else(|| "it is no node of this cluster, or silent".to_owned())?
    };
    let mut changed = ChangedGroups::new();
    for slot in slots {
        let slot = (table, *slot);
        let group = group_to_hand_over(&map, slot, &cluster.id, &to)?;
        let (primary, start, since_ms) = (to.clone(), start.clone(), now_ms());
        changed.insert(slot, ReplicaGroup { primary, start, since_ms, ..group.clone() });
    }
    // This node may delete its copy as soon as the target is the primary, so the target must have synced its
    // logs.
    let synced = timeout(limits::SLOT_HAND_OVER_WAIT, cluster.ask(&to, &ClusterRequest::Sync)).await;
    synced.map_err(|_| "its disk takes too long".to_owned())??;
    let next = next_epoch(&*cluster.registry, &map).await?;
    let moved = set::of(changed.keys().copied());
    commit(cluster, &map, next, changed, &TableSlots::new()).await?;
    balancing::pin_soon(cluster, moved, to);
    Ok(())
}

/// Writes the next map, which changes slots of which this node is the primary. These slots stay paused until
/// `end_hand_over`. The epoch and the revision come from `next_epoch`.
/// `on_majority`: the slots of which most of the next members are known to have all records.
pub async fn commit(
    cluster: &Rc<Cluster>,
    map: &Map,
    (epoch, before): (u32, MapRevision),
    mut changed: ChangedGroups,
    on_majority: &TableSlots,
) -> Result<(), MoveFailure> {
    // Where this node stays the primary, it keeps its term.
    let others = changed.values_mut().filter(|group| group.primary != cluster.id);
    others.for_each(|group| group.epoch = epoch);
    // From here on this node does not serve the slots, whatever happens. If the outcome of the write is
    // unknown, an election decides.
    let (table, slot) = *changed.keys().next().ok_or_else(|| "no slots are named".to_owned())?;
    let (own, slots) = (map.group(table, slot).start.clone(), set::of(changed.keys().copied()));
    if cluster.epoch() != map.epoch() {
        // The promise below would be about an old map, and no later map would void it.
        return Err("the map has changed".to_owned().into());
    }
    invariant!(cluster.moves.changes.are_paused(&slots), "slots are paused while their group changes");
    invariant!(cluster.giving.borrow().is_empty(), "the last hand-over has ended");
    invariant!(
        set::each(&slots).all(|(table, slot)| map.group(table, slot).primary == cluster.id),
        "only their primary hands slots over"
    );
    invariant!(
        changed.iter().all(|(name, new)| map.group(name.0, name.1).copies().any(|of| *of == new.primary)),
        "slots go only to a node with a copy"
    );
    // The registry may be slow, and the other slots must be served meanwhile.
    cluster.giving.borrow_mut().clone_from(&slots);
    let call = VoteRequest { epoch: map.epoch(), against: cluster.id.clone(), start: own, slots };
    cluster.member.borrow_mut().promise(call.clone());
    cluster.renew();
    cluster.persist().await.map_err(MoveFailure::Unknown)?;
    let next = map.with(epoch, &changed).confirmed(on_majority);
    let is_whole = |table: &TableId| map.is_single(*table) && map.groups_of(*table).count() == 1;
    invariant!(
        map.tables().filter(is_whole).all(|table| layout::collector(&next, table).is_none()),
        "only an election splits a table with the layout single"
    );
    let event = cluster.event(describe(map, &changed, |node| cluster.address_of(node)));
    invariant!(state_file::binds(&cluster.cores.node.data_dir, &call), "slots are given up on disk first");
    sometimes!(SlotsGivenUp);
    if let Err(why) = write(&*cluster.registry, before, &next, event).await {
        return Err(match goes_on(cluster, map, &changed).await {
            true => MoveFailure::Before(why),
            false => MoveFailure::Unknown(why),
        });
    }
    // The caller changes the roles. By now this node may already know a newer map.
    if next.epoch() > cluster.epoch() {
        cluster.adopt_map(next);
        // Otherwise the file would keep the older map with the promise, and this node could hand that map to
        // a registry that was restored from a backup.
        let own = cluster.clone();
        tokio::task::spawn_local(async move {
            if let Err(why) = own.persist().await {
                tracing::warn!(why, "the cluster's map is not written to disk here");
            }
        });
    }
    Ok(())
}

/// Whether another node has meanwhile written a map in which this node is still the primary of these slots,
/// in the same term. No map derived from `before` can be written any more then, so this node's promise is
/// void.
async fn goes_on(cluster: &Rc<Cluster>, before: &Map, changed: &ChangedGroups) -> bool {
    let Ok(found) = cluster.registry.read().await else { return false };
    let map = found.get(MAP).and_then(|there| from_json::<Map>("the map", &there.value).ok());
    let Some(map) = map.filter(|map| map.epoch() > before.epoch()) else { return false };
    let all = map.all();
    let is_own = |(table, slot): &(TableId, Slot)| {
        let has = |group: &ReplicaGroup| (group.primary.clone(), group.start.clone(), group.epoch);
        set::holds(&all, *table, *slot) && has(map.group(*table, *slot)) == has(before.group(*table, *slot))
    };
    // Otherwise this node must give up the slots first, because a new term has to begin.
    let goes_on = changed.keys().all(is_own);
    if goes_on && map.epoch() > cluster.epoch() {
        cluster.adopt_map(map);
    }
    goes_on
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_primary_that_was_replaced_hands_nothing_over() {
        let nodes = ["a", "b", "c"].map(|id| (id.to_owned(), id.to_owned()));
        let (map, slot) = (Map::first(3, 3, &nodes, 0), (TableId(0), Slot(0)));
        let group = group_to_hand_over(&map, slot, "a", "c").unwrap();
        let elected = ReplicaGroup { primary: "b".into(), epoch: 2, ..group.clone() };
        assert!(group_to_hand_over(&map.with(2, &[(slot, elected)].into()), slot, "a", "c").is_err());
    }
}
