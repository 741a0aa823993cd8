//! Passes what happens on a link to the part of the core that has opened it.

use super::forward::tracking;
use super::links::{Purpose, login};
use super::subscribers;
use crate::conn::core::Core;

/// Returns false if the link is no longer needed.
pub(crate) fn connected(core: &mut Core, link: u64, conn: u64) -> bool {
    let Core { node, connections, .. } = core;
    match core.post.links.purpose(link) {
        Purpose::Commands => core.forwarding.connected(link, conn),
        Purpose::Subscribers => core.cluster.reports.connected(link, conn, node, connections),
        Purpose::Transactions => {
            core.distributed.links.connected(link, conn)
                && login(&node.config).is_none_or(|login| connections.send_on_link(Some(conn), &login))
        }
    }
}

pub(crate) fn received(core: &mut Core, link: u64, bytes: &[u8]) {
    match core.post.links.purpose(link) {
        Purpose::Commands => {
            core.link_received(link, bytes);
            tracking::take_invalidations(core, link);
        }
        Purpose::Subscribers => subscribers::link_received(core, link, bytes),
        Purpose::Transactions => {
            let links = &mut core.distributed.links;
            if let Err(why) = links.received(link, bytes, core.owner.context.clock.monotonic_ms()) {
                links.lost(link, &why, &mut core.connections);
            }
        }
    }
}

/// The link's connection has closed, or could not be made.
pub(crate) fn lost(core: &mut Core, link: u64, why: &str) {
    match core.post.links.remove(link) {
        Purpose::Commands => core.link_lost(link, why),
        Purpose::Subscribers => subscribers::link_lost(core, link, why),
        Purpose::Transactions => core.distributed.links.lost(link, why, &mut core.connections),
    }
}
