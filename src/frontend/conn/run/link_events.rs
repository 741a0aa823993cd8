//! Passes what happens on a link to the part of the core that has opened it.

use crate::conn::core::Core;
use crate::conn::forward::links::tracking::News;
use crate::conn::forward::tracking;
use crate::conn::links::{Purpose, login};
use haypile_base::limits;
use haypile_engine::scheduler::messages::Tracking;

/// Returns false if the link is no longer needed.
pub(crate) fn connected(core: &mut Core, link: u64, conn: u64) -> bool {
    let Core { node, connections, .. } = core;
    match core.post.links.purpose(link) {
        Purpose::Commands => core.forwarding.connected(link, conn),
        Purpose::Subscribers => core.pubsub.reports.connected(link, conn, node, connections),
        Purpose::Transactions => {
            core.distributed.links.connected(link, conn)
                && login(&node.config).is_none_or(|login| connections.send_on_link(Some(conn), &login))
        }
    }
}

pub(crate) fn received(core: &mut Core, link: u64, bytes: &[u8]) {
    let monotonic_ms = core.owner.context.clock.monotonic_ms();
    match core.post.links.purpose(link) {
        Purpose::Commands => {
            core.link_received(link, bytes);
            // The replies that came with the invalidations have been taken, so none of these is overtaken.
            let Some((conn, News { invalidations, has_gap })) = core.forwarding.take_news(link) else {
                return;
            };
            for message in &invalidations {
                match tracking::invalidated(message) {
                    Some(names) => core.handle_tracking(Tracking::Changed { conn, names }),
                    None => core.invalidate_all_of(conn),
                }
            }
            if core.cluster.tracking.starting.contains_key(&conn) {
                core.forward_with(|forwarder| tracking::finish_start(forwarder, conn));
            } else if has_gap {
                core.invalidate_all_of(conn);
            }
        }
        Purpose::Subscribers => {
            core.pubsub.link_received(link, bytes, monotonic_ms, &core.node, &mut core.connections);
            answer_confirmed(core);
        }
        Purpose::Transactions => {
            let links = &mut core.distributed.links;
            if let Err(why) = links.received(link, bytes, monotonic_ms) {
                links.lost(link, &why, &mut core.connections);
            }
        }
    }
}

/// The link's connection has closed, or could not be made.
pub(crate) fn lost(core: &mut Core, link: u64, why: &str) {
    match core.post.links.remove(link) {
        Purpose::Commands => core.link_lost(link, why),
        Purpose::Subscribers => {
            let retry_at_ms = core.owner.context.clock.monotonic_ms() + limits::REPORT_RETRY_MS;
            core.pubsub.reports.lost(link, why, retry_at_ms, &mut core.connections);
            answer_confirmed(core);
        }
        Purpose::Transactions => core.distributed.links.lost(link, why, &mut core.connections),
    }
}

/// Answers SUBSCRIBE and its variants, as far as the other nodes know of their changes.
pub(crate) fn answer_confirmed(core: &mut Core) {
    let now_ms = core.owner.context.clock.monotonic_ms();
    while let Some((ticket, notices)) = core.pubsub.reports.next_confirmed(now_ms) {
        core.answer_ticket(ticket, notices);
    }
}
