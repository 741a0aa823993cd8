//! HAYPILE-DAMAGE RECOPY: a replica discards its copy of slots that the operator distrusts, and gets its primary's.

use crate::cluster::failed_disk::note_lost_records;
use crate::common::peer_damage::damaged_slots;
use crate::hub::Hub;
use crate::replica::discard::Discard;
use crate::replica::links::LinkTo;
use haypile_base::slot::set::{self, TableSlots};
use haypile_replication::protocol::status::{Link, PrimaryLinkStatus};

const CHANGED: &str = "roles are changing: try again";

pub async fn run(hub: &Hub, slots: &[u8]) -> Result<(), String> {
    let node = &hub.cores.node;
    let slots = set::parse_all(&String::from_utf8_lossy(slots)).unwrap_or_default();
    if slots.is_empty()
        || set::each(&slots).any(|(table, slot)| table.0 >= node.tables || slot.0 >= node.hash.slots())
    {
        return Err("there are no such slots: name them like 0-9,20, or like 2:0-9 for database 2".into());
    }
    match &hub.roles {
        None => {
            let link =
                hub.upstream.link_status().ok_or("this node is the primary: send it FAILOVER first")?;
            let times = hub.upstream.times();
            check_source(hub, &link, &slots).await?;
            if hub.upstream.times() != times || !hub.upstream.is_replica() {
                return Err(CHANGED.into());
            }
            hub.upstream
                .replicate_from(LinkTo::node(link.host, link.port, false), Discard::Slots(slots.clone()));
        }
        Some(roles) => {
            let assigned = roles.assigned();
            let replicated = assigned.replicated();
            let others = replicated.values().fold(slots.clone(), |rest, of| set::without(&rest, of));
            if !others.is_empty() {
                let others = set::shown_all(&others);
                return Err(format!(
                    "this node is no replica of slots {others}: a primary must hand them over first"
                ));
            }
            for (primary, of) in replicated.iter().filter(|(_, of)| set::meet(of, &slots)) {
                let (_, link) = roles.links().into_iter().find(|(peer, _)| peer == primary).ok_or(CHANGED)?;
                check_source(hub, &link, &set::common(of, &slots)).await?;
            }
            let change =
                roles.changes.begin().await.filter(|_| roles.assigned() == assigned).ok_or(CHANGED)?;
            // Without its links, the node cannot count as caught up again before the slots are discarded.
            roles.end_links(&assigned, &slots).await;
            if let Some(cluster) = &hub.cluster {
                note_lost_records(cluster).await.inspect_err(|_| roles.resume_links())?;
            }
            roles.assign(&change, (*assigned).clone(), &slots).await?;
        }
    }
    tracing::warn!(slots = set::shown_all(&slots), "an operator has these slots discarded and copied anew");
    Ok(())
}

/// The copy here may be the only one that is complete.
async fn check_source(hub: &Hub, link: &PrimaryLinkStatus, slots: &TableSlots) -> Result<(), String> {
    let PrimaryLinkStatus { host, port, .. } = link;
    if link.is_redis {
        return Err("a Redis is copied as a whole: use REPLICAOF host port force".into());
    }
    if link.link != Link::Connected || set::meet(&link.missing, slots) {
        return Err(format!("the slots are not being replicated from {host}:{port} now"));
    }
    let damaged = damaged_slots(&hub.cores.config(), host, *port).await;
    let damaged = set::common(slots, &damaged.map_err(|why| format!("{host}:{port}: {why}"))?);
    match damaged.is_empty() {
        true => Ok(()),
        false => {
            Err(format!("slots {} are damaged on their primary {host}:{port}", set::shown_all(&damaged)))
        }
    }
}
