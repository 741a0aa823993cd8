//! Keeps a full sync of some slots from holding up the others, when their majority needs the replica that copies.
//!
//! A link delivers no records during a full sync, and a shard acknowledges its records in order. So the primary's
//! heartbeats ask that replica to copy over a separate link, and the primary does not serve those slots meanwhile. In an
//! `async` table only distributed transactions need a majority, so only they are refused. While other replicas make the
//! majority, the link stays whole: over two, a transaction could arrive in part.

use super::Cluster;
use super::membership::takes_records;
use crate::primary::attached::AttachedReplica;
use haypile_base::clock::boot_ms;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::slot::{Slot, TableId};
use haypile_cluster::map::Map;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

const CHECK_EVERY: Duration = Duration::from_millis(500);
/// Giving slots up disconnects the clients that wait. A full sync that ends within so many checks is not worth that.
const CHECKS_MIN: usize = 3;

/// By replica, the slots that it is asked to copy over a separate link.
pub type Requests = BTreeMap<String, TableSlots>;

/// Runs until the process ends.
pub async fn run(cluster: Rc<Cluster>) {
    let (mut checks, mut recent) = (0, [const { TableSlots::new() }; CHECKS_MIN]);
    loop {
        sleep(CHECK_EVERY).await;
        let links = cluster.moves.changes.replicas.nodes();
        let requests = {
            let Some(map) = &cluster.stored.borrow().map else { continue };
            let primary = Primary { cluster: &cluster, map, links: &links };
            let (mut requests, new) = (primary.unfinished(), primary.in_the_way());
            checks = if new.is_empty() { 0 } else { CHECKS_MIN.min(checks + 1) };
            for (node, slots) in new.into_iter().filter(|_| checks == CHECKS_MIN) {
                let all = requests.entry(node).or_default();
                *all = set::union(all, &slots);
            }
            requests
        };
        // After a request has ended, the replica needs a moment to join its links again.
        recent.rotate_right(1);
        recent[0] = set::of(requests.values().flat_map(set::each));
        let all = set::of(recent.iter().flat_map(set::each));
        let (of_async, unserved) = all.into_iter().partition(|(table, _)| cluster.is_async(*table));
        cluster.moves.changes.replicas.set_without_majority(of_async);
        if requests == *cluster.copy_requests.borrow() && unserved == cluster.roles.awaiting_copies() {
            continue;
        }
        tracing::info!(
            slots = set::shown_all(&unserved),
            "the slots that are not served until they are copied"
        );
        cluster.copy_requests.replace(requests);
        cluster.roles.await_copies(unserved);
        cluster.align_or_warn().await;
        cluster.changed.send_replace(());
    }
}

/// The slots that this node copies over separate links: those that it joins, and those that their primaries name.
pub fn apart(cluster: &Cluster) -> TableSlots {
    let joined =
        cluster.stored.borrow().map.as_ref().map(|map| map.joined_by(&cluster.id)).unwrap_or_default();
    cluster.member.borrow().heartbeats(boot_ms()).fold(joined, |all, said| set::union(&all, &said.copy_apart))
}

/// What `cluster status` says.
pub fn shown(cluster: &Cluster) -> Vec<String> {
    let nodes: Vec<String> =
        cluster.copy_requests.borrow().keys().map(|node| cluster.address_of(node)).collect();
    let line = |(slots, what): (&TableSlots, &str)| {
        let (shown, nodes) = (set::shown_all(slots), nodes.join(" and "));
        (!slots.is_empty() && !nodes.is_empty())
            .then(|| format!("slots {shown} {what}: their majority needs the full sync of {nodes}"))
    };
    let (unserved, of_async) =
        (cluster.roles.awaiting_copies(), cluster.cores.published.without_majority.get());
    let all = [(&unserved, "are not served"), (&*of_async, "take no transactions over nodes")];
    all.into_iter().filter_map(line).collect()
}

/// This node, and the links of its replicas.
struct Primary<'a> {
    cluster: &'a Cluster,
    map: &'a Map,
    links: &'a [AttachedReplica],
}

impl Primary<'_> {
    fn leads(&self, (table, slot): (TableId, Slot)) -> bool {
        self.map.groups().any(|(group, slots)| {
            group.table == table && group.primary == self.cluster.id && slots.contains(&slot)
        })
    }

    /// The replicas that get the records of a slot as they are written.
    fn online(&self, (table, slot): (TableId, Slot)) -> impl Iterator<Item = String> {
        self.links.iter().filter(move |link| link.has(table, slot) && link.is_alive()).filter_map(name)
    }

    fn is_member(&self, node: &str, slot: (TableId, Slot)) -> bool {
        self.leads(slot) && self.map.group(slot.0, slot.1).has(node)
    }

    /// Whether one of these slots has no majority without the node. One that joins counts too, since it can become a
    /// member only while the slots are served. `copied`: what it would copy apart. The transactions of `async` slots are not
    /// worth giving up slots of other tables.
    fn needs(&self, node: &str, slots: &TableSlots, copied: &TableSlots) -> bool {
        let stay_served = copied.keys().all(|table| self.cluster.is_async(*table));
        set::each(slots).filter(|(table, _)| stay_served || !self.cluster.is_async(*table)).any(|slot| {
            self.is_member(node, slot)
                && self.online(slot).filter(|other| other != node).count()
                    < self.map.group(slot.0, slot.1).members.len() / 2
        })
    }

    /// A replica that is silent or impaired may never finish, and its groups must be free to go on without it.
    fn may_finish(&self, node: &str) -> bool {
        let is_blocked = |link: &AttachedReplica| {
            link.facts.blocked.is_some() && name(link).is_some_and(|name| name == node)
        };
        let member = self.cluster.member.borrow();
        member.heartbeats(boot_ms()).any(|said| said.from == node && takes_records(self.cluster, said))
            && !self.links.iter().any(is_blocked)
    }

    /// What remains of the earlier requests.
    fn unfinished(&self) -> Requests {
        let rest = |(node, slots): (&String, &TableSlots)| {
            let is_missing = |slot: &(TableId, Slot)| {
                self.is_member(node, *slot) && self.online(*slot).all(|other| other != *node)
            };
            let rest = set::of(set::each(slots).filter(is_missing));
            let led = set::union(&self.cluster.roles.assigned().own(), slots);
            let goes_on = self.may_finish(node) && self.needs(node, &led, &rest);
            (goes_on && !rest.is_empty()).then(|| (node.clone(), rest))
        };
        self.cluster.copy_requests.borrow().iter().filter_map(rest).collect()
    }

    /// The full syncs of members for which writes to other slots wait.
    fn in_the_way(&self) -> Requests {
        let mut waiting = self.cluster.roles.assigned().own();
        let transactions_wait = self.cluster.cores.published.awaits_copies();
        waiting.retain(|table, _| transactions_wait || !self.cluster.is_async(*table));
        let in_the_way = |link: &AttachedReplica| {
            let node = name(link).filter(|node| !link.facts.online && self.may_finish(node))?;
            let copied = set::of(set::each(&link.copied).filter(|slot| self.is_member(&node, *slot)));
            let waits = self.needs(&node, &set::common(link.slots.as_deref()?, &waiting), &copied);
            let has_others = !set::without(&waiting, &copied).is_empty();
            (waits && has_others && !copied.is_empty()).then_some((node, copied))
        };
        self.links.iter().filter_map(in_the_way).collect()
    }
}

fn name(link: &AttachedReplica) -> Option<String> {
    String::from_utf8(link.node?.to_vec()).ok()
}
