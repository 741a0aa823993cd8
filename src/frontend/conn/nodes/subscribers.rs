//! Makes a core's subscribers those of the whole cluster: connects its subscriptions (`client/pubsub.rs`) to the
//! links that report them (`reports.rs`).

use crate::conn::client::pending::ReplyTicket;
use crate::conn::core::Core;
use haypile_base::limits;
use haypile_base::resp::reply::Reply;

/// Answers SUBSCRIBE or one of its variants, once the other nodes know of the change.
pub(crate) fn confirm_subscriptions(core: &mut Core, ticket: ReplyTicket, notices: Reply) {
    match core.pubsub.has_unreported() {
        true => core.cluster.reports.hold(ticket, notices, core.owner.context.clock.monotonic_ms()),
        false => core.answer_ticket(ticket, notices),
    }
}

/// Tells the other nodes which subscriptions have changed in this turn.
#[inline]
pub(crate) fn report_subscribers(core: &mut Core) {
    if core.pubsub.has_unreported() {
        core.cluster.reports.send(&core.pubsub.take_unreported(), &core.node, &mut core.connections);
        follow_nodes(core);
    }
}

pub(crate) fn tick_subscribers(core: &mut Core, monotonic_ms: u64) {
    core.pubsub.listeners.tick(monotonic_ms, &core.node, &mut core.connections);
    if core.cluster.reports.is_due(monotonic_ms) {
        follow_nodes(core);
    }
}

fn follow_nodes(core: &mut Core) {
    let Core { cluster, pubsub, owner, node, connections, post, .. } = core;
    let (has_subscribers, now_ms) = (!pubsub.subscriptions().is_empty(), owner.context.clock.monotonic_ms());
    cluster.reports.follow_nodes(has_subscribers, now_ms, node, (connections, post));
    answer_confirmed(core);
}

fn answer_confirmed(core: &mut Core) {
    let now_ms = core.owner.context.clock.monotonic_ms();
    while let Some((ticket, notices)) = core.cluster.reports.next_confirmed(now_ms) {
        core.answer_ticket(ticket, notices);
    }
}

pub(super) fn link_received(core: &mut Core, link: u64, bytes: &[u8]) {
    let Core { cluster, pubsub, node, connections, owner, .. } = core;
    let mut events = Vec::new();
    let received =
        cluster.reports.received(link, bytes, &mut events, (node, pubsub.subscriptions(), connections));
    for (event, pattern) in &events {
        pubsub.deliver_from_node(event, pattern.as_ref(), connections);
    }
    if let Err(why) = received {
        let retry_at_ms = owner.context.clock.monotonic_ms() + limits::REPORT_REFUSED_RETRY_MS;
        cluster.reports.lost(link, &why, retry_at_ms, connections);
    }
    answer_confirmed(core);
}

pub(super) fn link_lost(core: &mut Core, link: u64, why: &str) {
    let retry_at_ms = core.owner.context.clock.monotonic_ms() + limits::REPORT_RETRY_MS;
    core.cluster.reports.lost(link, why, retry_at_ms, &mut core.connections);
    answer_confirmed(core);
}
