//! Writes an event when a node has fallen silent or has come back (`haypile_cluster::presence`).
//!
//! The cluster leader decides which nodes are silent. Any node may write the event, because the leader may have
//! an earlier version; compare-and-swap lets only one of them succeed.

use crate::cluster::{All, Cluster};
use haypile_base::clock::{boot_ms, now_ms};
use haypile_cluster::change::Event;
use haypile_cluster::entries::{SILENT, entries, silent, to_json};
use haypile_cluster::member::LEASE_GRANT_MS;
use haypile_cluster::presence::{PRESENCE, PresenceLog};
use haypile_cluster::registry::NEW;

/// Adds the events that the log lacks. `found` is the content of the registry at the last read.
pub async fn note(cluster: &Cluster, found: &All) -> Result<(), String> {
    // Events are only informational, so a damaged log begins anew.
    let before = PresenceLog::read(found).unwrap_or_default();
    let (silent, mut log) = (silent(found)?, before.clone());
    for (id, entry) in entries(found)? {
        let heard_ms = cluster.member.borrow().last_heartbeat(&id).map(|(_, at_ms)| at_ms);
        let ago_ms = heard_ms.map(|at_ms| boot_ms().saturating_sub(at_ms));
        let is_heard = id == cluster.id || ago_ms.is_some_and(|ago_ms| ago_ms < LEASE_GRANT_MS);
        let event = |what| Event::new(cluster.address().to_string(), format!("{} {what}", entry.address));
        match (silent.get(&id), log.says_silent(&id), is_heard) {
            // A node that is joining counts as silent until its first heartbeat arrives.
            (Some(since_ms), false, false) if ago_ms.is_some() || now_ms() >= since_ms + LEASE_GRANT_MS => {
                // It is dated from the last heartbeat, so that it comes before the election that it caused.
                let at_ms = ago_ms.map_or(*since_ms, |ago_ms| now_ms().saturating_sub(ago_ms));
                log.add(&id, true, Event { at_ms, ..event("fell silent") });
            }
            (None, true, true) => log.add(&id, false, event("came back")),
            _ => {}
        }
    }
    if log == before {
        return Ok(());
    }
    let unchanged = [PRESENCE, SILENT].map(|key| (key, found.get(key).map_or(NEW, |there| there.revision)));
    let text = to_json(&log);
    let written = cluster.registry.swap(&unchanged, &[(PRESENCE, &*text)], None).await;
    written.map(drop).map_err(|error| error.to_string())
}
