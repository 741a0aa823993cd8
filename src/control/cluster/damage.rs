//! Tells the cluster which of this node's copies are damaged, and keeps changes of the map from making that worse.

use super::{All, Cluster};
use haypile_base::clock::boot_ms;
use haypile_base::config::Layout;
use haypile_base::slot::TableId;
use haypile_base::slot::set::{self, SlotSet, TableSlots};
use haypile_cluster::damage::{DamagedCopies, FINDINGS, Findings};
use haypile_cluster::entries::to_json;
use haypile_cluster::layout::collector;
use haypile_cluster::map::ChangedGroups;

pub fn findings(cluster: &Cluster) -> Findings {
    let report = cluster.cores.published.damage.get();
    let known = report.copies.differing_slots();
    let assigned = cluster.roles.assigned();
    let differing = set::of(set::each(&known).filter(|(table, slot)| assigned.role(*table, *slot).is_here()));
    Findings {
        damaged: report.slots,
        unreplaced_files: report.unreplaced_files,
        differing,
        scrubbed_s: report.scrub.ended_ms / 1000,
        backed_up_s: report.backed_up_ms / 1000,
    }
}

/// The slots in which this node's vote says that it is damaged.
pub fn for_vote(cluster: &Cluster) -> TableSlots {
    let (own, here) = (findings(cluster), cluster.roles.assigned().here());
    set::of(set::each(&here).filter(|(table, slot)| own.may_be_damaged(*table, *slot)))
}

/// Writes this node's findings, unless the registry has them.
pub async fn announce(cluster: &Cluster, found: &All) -> Result<(), String> {
    let own = findings(cluster);
    let (key, text) = (format!("{FINDINGS}{}", cluster.id), to_json(&own));
    if found.get(&key).map_or(own == Findings::default(), |there| there.value == text.as_bytes()) {
        return Ok(());
    }
    cluster.registry.swap(&[], &[(&*key, &*text)], None).await.map(drop).map_err(|error| error.to_string())
}

/// How many of these slots another node has last reported as damaged.
pub fn count_on(cluster: &Cluster, node: &str, table: TableId, slots: &SlotSet) -> usize {
    let member = cluster.member.borrow();
    let report = member.last_heartbeat(node).and_then(|(heartbeat, _)| heartbeat.report.as_ref());
    slots.iter().filter(|slot| report.is_some_and(|of| of.findings.may_be_damaged(table, **slot))).count()
}

/// Removes the changes that must wait until a copy is healed, and returns their slots.
pub fn hold_back(cluster: &Cluster, changes: &mut Vec<ChangedGroups>) -> TableSlots {
    let (stored, member, own) = (cluster.stored.borrow(), cluster.member.borrow(), findings(cluster));
    let Some(map) = &stored.map else { return TableSlots::new() };
    let heard = member.heartbeats(boot_ms());
    let heard = heard.filter_map(|said| Some((&*said.from, &said.report.as_ref()?.findings)));
    let copies = DamagedCopies(heard.chain([(&*cluster.id, &own)]).collect());
    let harmful = changes.iter().flatten().filter(|((table, slot), next)| {
        let now = map.group(*table, *slot);
        // A split table serves nothing until it has one primary, which is worse than a damaged one.
        copies.drops_needed_copy(now, next, *slot)
            || copies.worsens_primary(now, next, *slot) && collector(map, *table).is_none()
    });
    let held = set::of(harmful.map(|(name, _)| *name));
    for changed in changes.iter_mut() {
        changed.retain(|(table, slot), _| match map.layout(*table) {
            Layout::Spread => !set::holds(&held, *table, *slot),
            Layout::Single => !held.contains_key(table),
        });
    }
    changes.retain(|changed| !changed.is_empty());
    held
}
