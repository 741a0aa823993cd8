//! Makes a core's subscribers those of the whole cluster: connects its subscriptions (`state/pubsub.rs`) to the
//! links that report them (`reports.rs`).

use super::reports::is_report_link;
use crate::conn::client::pending::ReplyTicket;
use crate::conn::core::Core;
use haypile_base::limits;
use haypile_base::resp::reply::Reply;

impl Core {
    /// Answers SUBSCRIBE or one of its variants, once the other nodes know of the change.
    pub(crate) fn confirm_subscriptions(&mut self, ticket: ReplyTicket, notices: Reply) {
        match self.pubsub.has_unreported() {
            true => self.reports.hold(ticket, notices, self.owner.context.clock.monotonic_ms()),
            false => self.answer_ticket(ticket, notices),
        }
    }

    /// Tells the other nodes which subscriptions have changed in this turn.
    #[inline]
    pub(crate) fn report_subscribers(&mut self) {
        if self.pubsub.has_unreported() {
            self.reports.send(&self.pubsub.take_unreported(), &self.node, &mut self.connections);
            self.follow_nodes();
        }
    }

    pub(crate) fn tick_subscribers(&mut self, monotonic_ms: u64) {
        self.pubsub.listeners.tick(monotonic_ms, &self.node, &mut self.connections);
        if self.reports.is_due(monotonic_ms) {
            self.follow_nodes();
        }
    }

    fn follow_nodes(&mut self) {
        let Core { reports, pubsub, owner, node, connections, post, .. } = self;
        let has_subscribers = !pubsub.subscriptions().is_empty();
        reports.follow_nodes(has_subscribers, owner.context.clock.monotonic_ms(), node, (connections, post));
        self.answer_confirmed();
    }

    fn answer_confirmed(&mut self) {
        while let Some((ticket, notices)) =
            self.reports.next_confirmed(self.owner.context.clock.monotonic_ms())
        {
            self.answer_ticket(ticket, notices);
        }
    }

    /// Notes that a link of either kind is connected. Returns false if it is no longer needed.
    pub(crate) fn any_link_connected(&mut self, link: u64, conn: u64) -> bool {
        match is_report_link(link) {
            true => self.reports.connected(link, conn, &self.node, &mut self.connections),
            false => self.forwarding.connected(link, conn),
        }
    }

    /// Handles bytes that another node has sent on a link of either kind.
    pub(crate) fn any_link_received(&mut self, link: u64, bytes: &[u8]) {
        if !is_report_link(link) {
            self.link_received(link, bytes);
            return self.take_invalidations(link);
        }
        let Core { reports, pubsub, node, connections, owner, .. } = self;
        let mut events = Vec::new();
        let received =
            reports.received(link, bytes, &mut events, (node, pubsub.subscriptions(), connections));
        for (event, pattern) in &events {
            pubsub.deliver_from_node(event, pattern.as_ref(), connections);
        }
        if let Err(why) = received {
            let retry_at_ms = owner.context.clock.monotonic_ms() + limits::REPORT_REFUSED_RETRY_MS;
            reports.lost(link, &why, retry_at_ms, connections);
        }
        self.answer_confirmed();
    }

    /// Handles a link of either kind that has broken, or could not be made.
    pub(crate) fn any_link_lost(&mut self, link: u64, why: &str) {
        if !is_report_link(link) {
            return self.link_lost(link, why);
        }
        let retry_at_ms = self.owner.context.clock.monotonic_ms() + limits::REPORT_RETRY_MS;
        self.reports.lost(link, why, retry_at_ms, &mut self.connections);
        self.answer_confirmed();
    }
}
