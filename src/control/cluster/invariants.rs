//! What must hold for this node as a member of its cluster. It is checked only under `HAYPILE_KNOBS`.

use super::{Cluster, state_file};
use haypile_base::clock::boot_ms;
use haypile_base::knobs;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::{agreed, invariant};
use haypile_cluster::entries::to_json;
use haypile_cluster::lease::LEASE_MS;
use haypile_cluster::map::Map;
use haypile_cluster::member::VoteRequest;

/// Runs after each lease grant, promise, map and change of roles. The cores may serve `own` until `until_ms`.
pub fn check(cluster: &Cluster, own: &TableSlots, until_ms: u64) {
    if !knobs::are_on() {
        return;
    }
    let (stored, member, epoch) = (cluster.stored.borrow(), cluster.member.borrow(), cluster.epoch());
    invariant!(cluster.in_force.get() <= epoch, "the cores have no map after {epoch}");
    for promise in member.promises() {
        invariant!(promise.epoch >= epoch, "map {epoch} has voided {promise:?}");
    }
    let is_changing = cluster.moves.changes.is_under_way();
    invariant!(
        is_changing || cluster.giving.borrow().is_empty(),
        "only a hand-over exempts slots from the lease"
    );
    invariant!(is_changing || cluster.taking.borrow().is_empty(), "slots are taken only during a change");
    let now_ms = boot_ms();
    invariant!(
        until_ms <= now_ms || !set::meet(own, &member.given_up(&cluster.id)),
        "slots that were given up are not served: {:?}",
        member.promises()
    );
    for (group, slots) in stored.groups() {
        let meets = |all: &TableSlots| all.get(&group.table).is_some_and(|of| !of.is_disjoint(slots));
        invariant!(
            !meets(&stored.dropped) || group.copies().all(|node| *node != cluster.id),
            "no copy that the map wants is to be dropped: {group:?}"
        );
        if until_ms > now_ms && meets(own) {
            invariant!(group.primary == cluster.id, "a replaced primary has no lease: {group:?}");
            invariant!(
                until_ms <= now_ms + LEASE_MS || group.voters().count() == 1,
                "a lease until {until_ms} ends before its grants, at {now_ms}: {group:?}"
            );
        }
    }
}

/// This node is about to adopt `map`. Only a registry that was rescued or restored may use an epoch twice.
pub fn check_new_map(cluster: &Cluster, map: &Map) {
    invariant!(map.epoch() > cluster.epoch(), "the epoch of a node's map only rises");
    let id = &cluster.stored.borrow().cluster;
    // A heartbeat may bring a map before this node has joined.
    if !knobs::are_on() || id.is_empty() {
        return;
    }
    agreed!(crc32fast::hash(to_json(map).as_bytes()), "map {} of cluster {id}", map.epoch());
    let new = map.groups().filter(|(group, _)| group.primary == cluster.id && group.epoch > cluster.epoch());
    for (group, slots) in new {
        let (table, slot, term) = (group.table.0, slots.first().map_or(0, |slot| slot.0), group.epoch);
        agreed!(cluster.id, "the primary of slot {table}:{slot} in term {term} of cluster {id}");
    }
}

/// This node is about to read the positions for its vote. `epoch` is that of its map when it made the promise.
pub fn check_vote(cluster: &Cluster, call: &VoteRequest, epoch: u32) {
    invariant!(state_file::binds(&cluster.cores.node.data_dir, call), "a vote's promise is on disk first");
    let stored = cluster.stored.borrow();
    let Some(map) = stored.map.as_ref().filter(|map| map.epoch() == epoch) else { return };
    let promised = || set::common(&call.slots, &map.copied_by(&cluster.id));
    invariant!(
        !set::meet(&cluster.roles.assigned().own(), &call.slots),
        "a voter writes no records after its vote: {call:?}"
    );
    invariant!(
        !set::meet(&cluster.roles.linked(), &promised()),
        "a voter acknowledges no records after its vote: {call:?}"
    );
}
