//! The conditions of a connection and its core under which a command needs more than the plain path does.
//!
//! The full path asks the `Gate` before each of its conditional steps, and the plain path is taken only while
//! the gate is open. So a new condition becomes a field here, and `is_open` does not compile until it names
//! that field. The conditions under which commands are refused are in `admission::is_restricted`, which both
//! paths ask in the same way.

use crate::admission::{self, NodeState};
use crate::request::session::Session;

/// Made by `Core::gate` from plain loads, so after inlining a caller pays only for the fields that it uses.
#[derive(Clone, Copy)]
pub(crate) struct Gate {
    /// The client has sent MULTI: its commands are queued.
    pub in_transaction: bool,
    /// CLIENT TRACKING is on: the owners of keys must learn what the client reads.
    pub tracks_keys: bool,
    /// Commands are shown to a client that has sent MONITOR, or to a recording of hot keys.
    pub is_monitored: bool,
    /// CLIENT PAUSE, a failover or a backup holds commands back.
    pub holds_commands: bool,
    /// `client_limits` may concern the connection.
    pub is_limited: bool,
    /// Slots are paused while they move.
    pub slots_paused: bool,
    /// This node may not answer as a primary: its lease has expired, or this link waits for a fence.
    pub is_fenced: bool,
    /// The connection came beyond `maxclients`.
    pub is_in_reserve: bool,
    /// An earlier command of the pipeline has not reached its slot.
    pub has_waited_in_vain: bool,
}

impl Gate {
    /// Whether only its own arguments, its user's rights and its slot can stop a command.
    #[inline]
    pub fn is_open(self, session: &Session, node_state: NodeState) -> bool {
        let Gate {
            in_transaction,
            tracks_keys,
            is_monitored,
            holds_commands,
            is_limited,
            slots_paused,
            is_fenced,
            is_in_reserve,
            has_waited_in_vain,
        } = self;
        let needs_full_path = admission::is_restricted(session, node_state)
            || in_transaction
            || tracks_keys
            || is_monitored
            || holds_commands
            || is_limited
            || slots_paused
            || is_fenced
            || is_in_reserve
            || has_waited_in_vain;
        !needs_full_path
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::command_table::CommandTable;
    use crate::testing::session;
    use haypile_base::resp::args::{Args, Span};
    use haypile_commands::acl::User;

    const OPEN: Gate = Gate {
        in_transaction: false,
        tracks_keys: false,
        is_monitored: false,
        holds_commands: false,
        is_limited: false,
        slots_paused: false,
        is_fenced: false,
        is_in_reserve: false,
        has_waited_in_vain: false,
    };
    const PRIMARY: NodeState = NodeState {
        must_log_in: false,
        follows: false,
        is_incomplete: false,
        is_sharded: false,
        lacks_followers: false,
        lacks_quorum: false,
        busy: None,
    };

    #[test]
    fn each_condition_closes_the_gate() {
        assert!(OPEN.is_open(&session(), PRIMARY));
        let closed = [
            Gate { in_transaction: true, ..OPEN },
            Gate { tracks_keys: true, ..OPEN },
            Gate { is_monitored: true, ..OPEN },
            Gate { holds_commands: true, ..OPEN },
            Gate { is_limited: true, ..OPEN },
            Gate { slots_paused: true, ..OPEN },
            Gate { is_fenced: true, ..OPEN },
            Gate { is_in_reserve: true, ..OPEN },
            Gate { has_waited_in_vain: true, ..OPEN },
        ];
        for (at, gate) in closed.into_iter().enumerate() {
            assert!(!gate.is_open(&session(), PRIMARY), "condition {at}");
        }
    }

    #[test]
    fn both_paths_agree_on_which_states_refuse_a_write() {
        let (table, spans) =
            (CommandTable::default(), [(0, 3), (3, 1), (4, 1)].map(|(start, len)| Span { start, len }));
        let set = Args::new(b"setkv", &spans);
        let client = || Session { user: User::itself(), ..session() };
        let mut subscriber = client();
        subscriber.subscriptions.channels = 1;
        let with_password = NodeState { must_log_in: true, ..PRIMARY };
        for (session, node_state, error) in [
            (client(), PRIMARY, None),
            (client(), with_password, None),
            (client(), NodeState { is_sharded: true, ..PRIMARY }, None),
            (Session { authenticated: false, ..client() }, with_password, Some("NOAUTH")),
            (client(), NodeState { follows: true, ..PRIMARY }, Some("READONLY")),
            (client(), NodeState { lacks_followers: true, ..PRIMARY }, Some("NOREPLICAS")),
            (client(), NodeState { lacks_quorum: true, ..PRIMARY }, Some("ERR")),
            (client(), NodeState { follows: true, lacks_quorum: true, ..PRIMARY }, Some("LOADING")),
            (client(), NodeState { is_incomplete: true, ..PRIMARY }, Some("LOADING")),
            (client(), NodeState { busy: Some("BUSY script"), ..PRIMARY }, Some("BUSY")),
            (subscriber, PRIMARY, Some("ERR")),
        ] {
            let refused = admission::admit(&table, &session, node_state, &set).err();
            assert_eq!(refused.as_ref().and_then(|why| why.0.split(' ').next()), error, "{node_state:?}");
            assert_eq!(OPEN.is_open(&session, node_state), error.is_none(), "{node_state:?}");
        }
    }
}
