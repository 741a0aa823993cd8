//! Makes a core's subscribers those of the whole cluster: connects its subscriptions (`state/pubsub.rs`) to the
//! links that report them (`reports.rs`).

use super::reports::is_report_link;
use super::tracking;
use crate::conn::client::pending::ReplyTicket;
use crate::conn::core::Core;
use crate::conn::distributed::links::is_distributed_link;
use haypile_base::limits;
use haypile_base::resp::reply::Reply;

/// Answers SUBSCRIBE or one of its variants, once the other nodes know of the change.
pub(crate) fn confirm_subscriptions(core: &mut Core, ticket: ReplyTicket, notices: Reply) {
    match core.pubsub.has_unreported() {
        true => core.reports.hold(ticket, notices, core.owner.context.clock.monotonic_ms()),
        false => core.answer_ticket(ticket, notices),
    }
}

/// Tells the other nodes which subscriptions have changed in this turn.
#[inline]
pub(crate) fn report_subscribers(core: &mut Core) {
    if core.pubsub.has_unreported() {
        core.reports.send(&core.pubsub.take_unreported(), &core.node, &mut core.connections);
        follow_nodes(core);
    }
}

pub(crate) fn tick_subscribers(core: &mut Core, monotonic_ms: u64) {
    core.pubsub.listeners.tick(monotonic_ms, &core.node, &mut core.connections);
    if core.reports.is_due(monotonic_ms) {
        follow_nodes(core);
    }
}

fn follow_nodes(core: &mut Core) {
    let Core { reports, pubsub, owner, node, connections, post, .. } = core;
    let has_subscribers = !pubsub.subscriptions().is_empty();
    reports.follow_nodes(has_subscribers, owner.context.clock.monotonic_ms(), node, (connections, post));
    answer_confirmed(core);
}

fn answer_confirmed(core: &mut Core) {
    while let Some((ticket, notices)) = core.reports.next_confirmed(core.owner.context.clock.monotonic_ms()) {
        core.answer_ticket(ticket, notices);
    }
}

/// Notes that a link of any kind is connected. Returns false if it is no longer needed.
pub(crate) fn any_link_connected(core: &mut Core, link: u64, conn: u64) -> bool {
    match is_report_link(link) {
        true => core.reports.connected(link, conn, &core.node, &mut core.connections),
        false if is_distributed_link(link) => {
            core.distributed.links.connected(link, conn, &core.node.config, &mut core.connections)
        }
        false => core.forwarding.connected(link, conn),
    }
}

/// Handles bytes that another node has sent on a link of any kind.
pub(crate) fn any_link_received(core: &mut Core, link: u64, bytes: &[u8]) {
    if is_distributed_link(link) {
        if let Err(why) =
            core.distributed.links.received(link, bytes, core.owner.context.clock.monotonic_ms())
        {
            any_link_lost(core, link, &why);
        }
        return;
    }
    if !is_report_link(link) {
        core.link_received(link, bytes);
        return tracking::take_invalidations(core, link);
    }
    let Core { reports, pubsub, node, connections, owner, .. } = core;
    let mut events = Vec::new();
    let received = reports.received(link, bytes, &mut events, (node, pubsub.subscriptions(), connections));
    for (event, pattern) in &events {
        pubsub.deliver_from_node(event, pattern.as_ref(), connections);
    }
    if let Err(why) = received {
        let retry_at_ms = owner.context.clock.monotonic_ms() + limits::REPORT_REFUSED_RETRY_MS;
        reports.lost(link, &why, retry_at_ms, connections);
    }
    answer_confirmed(core);
}

/// Handles a link of any kind that has broken, or could not be made.
pub(crate) fn any_link_lost(core: &mut Core, link: u64, why: &str) {
    if is_distributed_link(link) {
        return core.distributed.links.lost(link, why, &mut core.connections);
    }
    if !is_report_link(link) {
        return core.link_lost(link, why);
    }
    let retry_at_ms = core.owner.context.clock.monotonic_ms() + limits::REPORT_RETRY_MS;
    core.reports.lost(link, why, retry_at_ms, &mut core.connections);
    answer_confirmed(core);
}
