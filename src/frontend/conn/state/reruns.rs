//! The scripts of a core that may have to run again, and what each waits for. `conn/run/scripts.rs` runs them.

use crate::conn::client::connection::Connections;
use crate::conn::client::pending::ReplyTicket;
use bytes::Bytes;
use haypile_base::error::Again;
use haypile_commands::program;
use haypile_engine::scheduler::messages::OwnedCall;
use rustc_hash::{FxHashMap, FxHashSet};

/// The scripts under way that may have to run again.
#[derive(Default)]
pub struct Scripts {
    /// By connection and number of the reply.
    pub(in crate::conn) under_way: FxHashMap<(u64, u64), OwnedCall>,
    /// Scripts that run again once all earlier commands of their connection are answered.
    pub(in crate::conn) behind: FxHashMap<u64, (ReplyTicket, OwnedCall, Again)>,
    /// Scripts that wait for the answer to a query about the server, such as INFO.
    pub(in crate::conn) querying: FxHashMap<(u64, u64), (OwnedCall, Bytes)>,
    /// Scripts that have used keys of other nodes.
    pub(in crate::conn) distributed: FxHashSet<Vec<u8>>,
    /// The connections for which other nodes are asked for scripts, and whether that search has ended.
    pub(in crate::conn) searches: FxHashMap<u64, bool>,
}

impl Scripts {
    /// Whether some answer may make its script run again.
    #[inline]
    pub(crate) fn takes_answers(&self) -> bool {
        !self.under_way.is_empty() || !self.querying.is_empty()
    }

    /// Whether this reply answers a script's query about the server. Such a query must not block.
    pub fn is_query(&self, ticket: ReplyTicket) -> bool {
        self.querying.contains_key(&(ticket.conn(), ticket.seq()))
    }

    /// Keeps a call that may have to run again, and is not answered at once. No later command of the connection may
    /// overtake it.
    pub(crate) fn keep(&mut self, ticket: ReplyTicket, call: &OwnedCall, connections: &mut Connections) {
        if program::may_run_again(&call.call().args, call.command) {
            self.under_way.insert((ticket.conn(), ticket.seq()), call.clone());
            connections.make_barrier(ticket);
        }
    }

    pub fn forget(&mut self, conn: u64) {
        self.behind.remove(&conn);
        self.searches.remove(&conn);
    }
}
