//! The conditions of a connection and its core under which a command needs more than the plain path does.
//!
//! The full path asks the `Gate` before each of its conditional steps, and the plain path is taken only while
//! the gate is open. So a new condition becomes a field here, and `is_open` does not compile until it names
//! that field. The conditions under which commands are refused are in `admission::is_restricted`, which both
//! paths ask in the same way.

use crate::admission::{self, NodeState};
use crate::request::session::Session;

/// `Core::gate` reads it. That takes only plain loads, so a caller pays just for the fields that it uses.
#[derive(Clone, Copy)]
pub(crate) struct Gate {
    /// The client has sent MULTI: its commands are queued.
    pub in_transaction: bool,
    /// CLIENT TRACKING is on: the owners of keys must learn what the client reads.
    pub tracks_keys: bool,
    /// A client has sent MONITOR: commands are shown to it.
    pub is_monitored: bool,
    /// CLIENT PAUSE, a failover or a backup holds commands back.
    pub holds_commands: bool,
    /// Slots are paused while they move.
    pub slots_paused: bool,
    /// This node may not answer as a primary: its lease has expired, or this link waits for a fence.
    pub is_fenced: bool,
}

impl Gate {
    /// Whether only its own arguments, its user's rights and its slot can stop a command.
    #[inline]
    pub fn is_open(self, session: &Session, node_state: NodeState) -> bool {
        let Gate { in_transaction, tracks_keys, is_monitored, holds_commands, slots_paused, is_fenced } =
            self;
        let needs_full_path = admission::is_restricted(session, node_state)
            || in_transaction
            || tracks_keys
            || is_monitored
            || holds_commands
            || slots_paused
            || is_fenced;
        !needs_full_path
    }
}
