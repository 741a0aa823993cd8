//! The WAITs and WAITAOFs of a core that ask the primaries of a cluster, and how far each has got.
//! `conn/forward/waiting.rs` runs them.

use crate::admin::replication::WaitFor;
use crate::conn::client::pending::ReplyTicket;
use haypile_base::resp::number::parse_i64;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::TableId;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::set::SlotSet;
use std::sync::Arc;

/// A primary, and the slots of one table that a client has written there.
pub(crate) type WrittenAt = (Arc<Peer>, TableId, SlotSet);

pub(crate) struct ReplicaWait {
    pub ticket: ReplyTicket,
    pub wanted: WaitFor,
    /// When it times out, by the monotonic clock. `None`: never.
    pub until_ms: Option<u64>,
    /// The primaries that are still to answer. The last one is being asked.
    pub left: Vec<WrittenAt>,
    /// The lowest numbers in the replies so far: one for WAIT, two for WAITAOF.
    pub lowest: [i64; 2],
}

impl ReplicaWait {
    /// Takes a primary's reply. `None`: it has no counts, but an error.
    pub fn count(&mut self, reply: &[u8]) -> Option<()> {
        let (lines, numbers) = match self.wanted.durable {
            Some(_) => (reply.strip_prefix(b"*2\r\n")?, 2),
            None => (reply, 1),
        };
        let mut lines = lines.split(|byte| *byte == b'\n');
        for lowest in &mut self.lowest[..numbers] {
            *lowest = parse_i64(lines.next()?.strip_prefix(b":")?.trim_ascii_end())?.min(*lowest);
        }
        Some(())
    }

    /// Whether all primaries have answered, with enough replicas. A wait for none confirms nothing.
    pub fn is_satisfied(&self) -> bool {
        let replicas = self.lowest[usize::from(self.wanted.durable.is_some())];
        self.left.is_empty()
            && self.wanted.replicas > 0
            && u64::try_from(replicas).is_ok_and(|replicas| replicas >= self.wanted.replicas)
    }

    pub fn reply(&self) -> Reply {
        match self.wanted.durable {
            Some(_) => Reply::Array(self.lowest.map(Reply::Int).into()),
            None => Reply::Int(self.lowest[0]),
        }
    }
}
