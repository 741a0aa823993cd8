//! What must hold of a core's connections, and of the order of their commands.

use super::{Connection, Connections};
use crate::conn::client::pending::ReplyTicket;
use haypile_base::knobs;
use haypile_base::slot::ShardId;
use haypile_storage::binlog::Lsn;

impl Connections {
    /// For a command that takes a route of its own, on which it could overtake other commands or be overtaken.
    #[track_caller]
    pub(crate) fn check_runs_alone(&self, ticket: ReplyTicket) {
        let Some(index) = knobs::are_on().then(|| self.by_id(ticket.conn())).flatten() else { return };
        let Connection { pending, barrier, .. } = &self[index];
        assert!(pending.awaits(ticket.seq()), "{ticket:?} does not run after it was answered");
        assert!(pending.is_next(ticket.seq()), "{ticket:?} runs after the earlier commands of its client");
        assert!(*barrier, "{ticket:?} holds back the later commands of its client");
    }

    /// Asserts what must hold when the core goes to sleep.
    #[cold]
    pub(crate) fn check_idle(&self, acknowledgeable: impl Fn(ShardId) -> Lsn) {
        let sum = |of: fn(&Connection) -> usize| self.iter().map(|(_, connection)| of(connection)).sum();
        assert!(self.memory.counts(sum(|of| of.counted_bytes)), "the clients' buffers add up to their sum");
        assert_eq!(self.ahead_bytes, sum(|of| of.ahead_bytes), "what is read ahead adds up to its sum");
        for (_, Connection { id, pending, sending_bytes, leaving, barrier, asked_to_stop, .. }) in self.iter()
        {
            assert!(
                !barrier || *asked_to_stop || !pending.is_empty(),
                "a reply will lift the barrier of connection {id}"
            );
            assert!(pending.is_consistent(), "replies leave in order, one for each request: connection {id}");
            assert!(
                *sending_bytes > 0 || *leaving || !pending.out.has_sendable(&acknowledgeable),
                "a core sleeps only when no reply could leave: connection {id}"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conn::client::timer::CommandTimer;
    use haypile_base::resp::reply::Reply;
    use haypile_io::runtime::ring::SocketId;

    #[test]
    fn a_late_retry_of_an_answered_command_does_not_block_its_client() {
        let mut connections = Connections::default();
        let index = connections.insert(Connection::new(0, SocketId::NOWHERE, crate::testing::session()));
        let (conn, options) = (connections[index].id, connections[index].take_reply_options());
        connections[index].pending.wait(options, CommandTimer::nothing());
        connections[index].pending.answer(0, Reply::Ok, None);
        assert_eq!(
            (connections.make_barrier(ReplyTicket::new(conn, 0)), connections[index].barrier),
            (None, false)
        );
        connections[index].pending.wait(options, CommandTimer::nothing());
        assert_eq!(
            (connections.make_barrier(ReplyTicket::new(conn, 1)), connections[index].barrier),
            (Some(index), true)
        );
    }
}
