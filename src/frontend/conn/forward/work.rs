//! What is forwarded to another node, and what is kept of it for retries.

use super::spread::Share;
use crate::conn::client::pending::ReplyTicket;
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::limits;
use haypile_base::resp::encode::{self, Protocol};
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::{Slot, TableId};
use haypile_commands::command::timeout;
use haypile_engine::scheduler::messages::OwnedCall;
use std::sync::Arc;

pub(crate) const UNREACHABLE: ClientError =
    ClientError::fixed("CLUSTERDOWN the node that has this slot cannot be reached");

/// What is forwarded to another node.
pub enum ForwardedWork {
    Call(OwnedCall),
    Commands(EncodedCommands),
    /// A transaction, and the positions of the replies in it that are not for the client.
    Block(EncodedCommands, Vec<usize>),
}

/// A transaction or script, encoded.
#[derive(Clone)]
pub struct EncodedCommands {
    pub table: TableId,
    pub encoded: Bytes,
    /// Only the reply of the last one counts.
    pub count: usize,
    pub writes: bool,
    /// The node that the commands were last sent to.
    pub peer: Arc<Peer>,
    /// A slot that the commands use. In a cluster it may move to another node.
    pub slot: Option<Slot>,
}

impl EncodedCommands {
    /// One command that writes nothing, and is retried only at the same node.
    pub(crate) fn of(table: TableId, words: Vec<&[u8]>, peer: &Arc<Peer>) -> EncodedCommands {
        let mut encoded = Vec::new();
        encode::command(words.into_iter(), &mut encoded);
        let (encoded, peer) = (encoded.into(), peer.clone());
        EncodedCommands { table, encoded, count: 1, writes: false, peer, slot: None }
    }
}

impl ForwardedWork {
    pub fn table(&self) -> TableId {
        match self {
            ForwardedWork::Call(call) => call.table,
            ForwardedWork::Commands(commands) | ForwardedWork::Block(commands, _) => commands.table,
        }
    }

    pub fn writes(&self) -> bool {
        match self {
            ForwardedWork::Call(call) => call.call().writes(),
            ForwardedWork::Commands(commands) | ForwardedWork::Block(commands, _) => commands.writes,
        }
    }

    /// How long the command blocks at most. `None`: for ever, or not at all.
    pub fn timeout_ms(&self) -> Option<u64> {
        let ForwardedWork::Call(call) = self else { return None };
        let (_, timeout_ms) = timeout::find(call.command, &call.call().args)?;
        Some(timeout_ms)
    }

    /// Reduces a blocking command's timeout by the time it has waited elsewhere. `until_ms`: when the timeout
    /// ends.
    pub fn time_out_at(&mut self, until_ms: Option<u64>, now_ms: u64) {
        if let (ForwardedWork::Call(call), Some(until_ms)) = (self, until_ms) {
            let left_ms = until_ms.saturating_sub(now_ms);
            let left = timeout::replaced(call.command, &call.call().args, left_ms);
            left.into_iter().for_each(|left| *call = call.with(&[left]));
        }
    }
}

/// How long a command may take at the other node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Takes {
    Little,
    /// The command gets a dedicated link.
    Long,
    /// As `Long`, and the command is cancelled when its client disconnects.
    UntilServed,
    /// A client's first WATCH. It gets a link that stays the client's own.
    Watch,
    /// A further WATCH, or the EXEC. It follows on that link, and is never retried.
    Watched,
}

/// A command that another node runs, and the ticket for its reply.
pub struct Forwarded {
    pub ticket: ReplyTicket,
    pub protocol: Protocol,
    pub work: ForwardedWork,
    pub takes: Takes,
    /// How often the command has been retried, after a redirection, a refusal or a lost link.
    pub tries: u32,
    /// The command is not retried after this time, by the monotonic clock.
    pub until_ms: u64,
    /// When the last try was sent, by the same clock.
    pub sent_ms: u64,
    /// When a blocking command times out, on whichever node it waits, by the same clock.
    pub times_out_ms: Option<u64>,
    /// Set if this is one node's share of a command that several nodes run.
    pub share: Option<Share>,
}

impl Forwarded {
    /// Work that has not been sent yet.
    pub(super) fn new(
        ticket: ReplyTicket,
        protocol: Protocol,
        work: ForwardedWork,
        takes: Takes,
        until_ms: u64,
    ) -> Forwarded {
        Forwarded {
            ticket,
            protocol,
            work,
            takes,
            tries: 0,
            sent_ms: 0,
            until_ms,
            times_out_ms: None,
            share: None,
        }
    }

    /// Restarts the time for retries of a command that was blocked on the other node: it begins to search for
    /// its slot only now. A retry that has ended within `failure_ms` may have failed without blocking.
    pub(super) fn restart_deadline(&mut self, now_ms: u64, failure_ms: u64) {
        let had_time = self.times_out_ms.is_none_or(|end_ms| self.sent_ms < end_ms);
        let was_blocked = self.tries == 0 || had_time && now_ms > self.sent_ms + failure_ms;
        if self.takes == Takes::UntilServed && was_blocked {
            self.until_ms = now_ms + limits::FORWARD_WAIT_MS;
        }
    }
}
