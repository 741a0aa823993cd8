//! Forwarded commands that have to be retried: after a pause, or when the commands before them are answered.
//!
//! While a slot changes its primary, nodes may disagree about where it is, and commands of one client would
//! take routes of different lengths. So a command is retried only when all that its client has sent before is
//! answered. This file does not know where it goes.

use super::work::Forwarded;
use crate::conn::client::connection::Connections;
use haypile_base::invariant;
use haypile_base::slot::assignment::Peer;
use haypile_engine::scheduler::messages::OwnedCall;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A command, and the node that a MOVED error has named for it.
type Retry = (Forwarded, Option<Arc<Peer>>);

/// The retries of one core's clients.
#[derive(Default)]
pub struct Retries {
    /// Retries that wait for a pause to end, and when it ends, by the monotonic clock.
    later: Vec<(u64, Forwarded)>,
    /// Retries that wait for earlier commands, by connection and number of the reply.
    behind: BTreeMap<(u64, u64), Retry>,
    /// Retries whose earlier commands are answered.
    next: Vec<Retry>,
    /// Large commands that were forwarded whole to one node, by connection. They are kept in case their keys are on
    /// several nodes by the time of a retry.
    pub(super) large: BTreeMap<u64, OwnedCall>,
}

impl Retries {
    pub fn wait_until(&mut self, at_ms: u64, forwarded: Forwarded) {
        self.later.push((at_ms, forwarded));
    }

    /// Takes the retries whose pause is over.
    pub fn due(&mut self, monotonic_ms: u64) -> Vec<Forwarded> {
        self.later
            .extract_if(.., |(at_ms, _)| *at_ms <= monotonic_ms)
            .map(|(_, forwarded)| forwarded)
            .collect()
    }

    pub fn has_delayed(&self) -> bool {
        !self.later.is_empty()
    }

    pub fn wait_for_turn(&mut self, forwarded: Forwarded, moved_to: Option<Arc<Peer>>) {
        let key = (forwarded.ticket.conn(), forwarded.ticket.seq());
        self.behind.insert(key, (forwarded, moved_to));
    }

    /// A command of this connection has been answered. `is_next`: whether all before the one with this number are.
    pub fn answered(&mut self, conn: u64, is_next: impl Fn(u64) -> bool) {
        let first = self.behind.range((conn, 0)..=(conn, u64::MAX)).next().map(|(key, _)| *key);
        let first = first.filter(|(_, seq)| is_next(*seq));
        self.next.extend(first.and_then(|key| self.behind.remove(&key)));
    }

    /// Takes a retry whose earlier commands are answered.
    pub fn next(&mut self) -> Option<Retry> {
        self.next.pop()
    }

    pub fn has_next(&self) -> bool {
        !self.next.is_empty()
    }

    pub(crate) fn check(&self, connections: &Connections) {
        for &(conn, seq) in self.behind.keys() {
            let connection = connections.by_id(conn).map(|index| &connections[index]);
            invariant!(
                connection.is_some_and(|of| of.barrier && of.pending.awaits(seq) && !of.pending.is_next(seq)),
                "retry {seq} of connection {conn} waits for an earlier command, whose reply will send it"
            );
        }
    }

    /// The connection does not exist any more.
    pub fn forget(&mut self, conn: u64) {
        self.large.remove(&conn);
        if !self.behind.is_empty() {
            self.behind.retain(|(of, _), _| *of != conn);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conn::client::pending::ReplyTicket;
    use crate::conn::forward::work::{EncodedCommands, ForwardedWork, Takes};
    use bytes::Bytes;
    use haypile_base::resp::encode::Protocol;
    use haypile_base::slot::TableId;

    fn command(conn: u64, seq: u64) -> Forwarded {
        let peer = Arc::new(Peer { host: "h".into(), port: 1 });
        let (table, encoded) = (TableId(0), Bytes::from_static(b"x"));
        let work = ForwardedWork::Commands(EncodedCommands {
            table,
            encoded,
            count: 1,
            writes: true,
            peer,
            slot: None,
        });
        let (ticket, protocol, takes) = (ReplyTicket::new(conn, seq), Protocol::Resp2, Takes::Little);
        let (until_ms, times_out_ms) = (0, None);
        Forwarded { ticket, protocol, work, takes, tries: 0, sent_ms: 0, until_ms, times_out_ms, share: None }
    }

    #[test]
    fn each_is_sent_again_when_all_before_it_are_answered() {
        let mut retries = Retries::default();
        for (conn, seq) in [(7, 5), (7, 3), (8, 0), (9, 4)] {
            retries.wait_for_turn(command(conn, seq), None);
        }
        let after = |answered: u64, conn, retries: &mut Retries| {
            retries.answered(conn, |seq| seq == answered + 1);
            let next = retries.next().map(|(next, _)| (next.ticket.conn(), next.ticket.seq()));
            assert!(!retries.has_next(), "one of a client at a time");
            next
        };
        assert_eq!(after(1, 7, &mut retries), None, "the one before is under way");
        assert_eq!(after(2, 7, &mut retries), Some((7, 3)));
        assert_eq!(after(2, 7, &mut retries), None, "it has been sent");
        assert_eq!(after(4, 7, &mut retries), Some((7, 5)));
        retries.forget(9);
        assert_eq!(after(3, 9, &mut retries), None, "its client has gone");
        assert_eq!(retries.behind.len(), 1);
    }
}
