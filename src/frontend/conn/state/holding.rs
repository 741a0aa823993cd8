//! Holds commands back on a core: for CLIENT PAUSE, during a failover to a replica, and while a backup fixes
//! its point in time.
//!
//! A held command stays unparsed in its connection's input and is retried when the hold ends.

use crate::conn::client::limiter::Limiter;
use crate::request::session::Session;
use haypile_base::config::Config;
use haypile_commands::command::{Spec, flag};
use rustc_hash::FxHashSet;
use std::rc::Rc;

/// A CLIENT PAUSE that is in force.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pause {
    /// By the monotonic clock.
    pub until_ms: u64,
    pub writes_only: bool,
}

impl Pause {
    /// The pause after a second CLIENT PAUSE. As in Redis, the second never weakens the first: the stronger
    /// of the two is in force until the later end.
    fn and(self, other: Pause) -> Pause {
        Pause {
            until_ms: self.until_ms.max(other.until_ms),
            writes_only: self.writes_only && other.writes_only,
        }
    }
}

/// What holds back all writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holder {
    Failover,
    Backup,
}

/// Held by work that may write in a later turn. A pause, a failover and a backup wait until all guards are dropped.
pub(crate) struct WriteGuard {
    _count: Rc<()>,
}

/// Which commands are held back now.
#[derive(Default)]
pub struct Holding {
    pause: Option<Pause>,
    /// By `Holder`: it holds back all writes.
    writes: [bool; 2],
    /// Connections whose next command is held back.
    clients: FxHashSet<u64>,
    pub(crate) limiter: Limiter,
    /// Each `WriteGuard` is a further reference.
    guards: Rc<()>,
}

impl Holding {
    pub(crate) fn new(config: &Config) -> Holding {
        let mut holding = Holding::default();
        holding.limiter.configure(config);
        holding
    }

    /// EXEC and EVAL pass: the commands that they run are held or not by their own flags.
    pub fn holds(&self, spec: &Spec) -> bool {
        let writes = spec.may_replicate() && !spec.has(flag::LOOKS_ONLY);
        let paused = self.pause.is_some_and(|pause| !pause.writes_only || writes);
        paused || self.holds_writes() && writes
    }

    /// Whether any command may be held.
    pub fn holds_any(&self) -> bool {
        self.is_paused() || self.holds_writes()
    }

    pub(crate) fn exempts(&self, session: &Session, spec: &Spec, is_sharded: bool) -> bool {
        // Only CLIENT PAUSE holds the node's own commands and forwarded messages. The node may hold clients' writes in
        // order to write itself, and another node's hold may wait for a script's messages to be published here.
        let is_message = session.is_forwarded && spec.has(flag::PUBSUB);
        let is_own = (session.is_own || is_message) && !self.is_paused();
        // Commands of other nodes are never held, or they would take this node for dead. That includes AUTH and INFO,
        // with which they log in and ask for its id.
        let of_nodes = [
            "haypile-cluster",
            "haypile-forwarded",
            "haypile-registry",
            "haypile-subscribers",
            "haypile-transaction",
        ];
        let may_be_node = matches!(spec.name, "auth" | "info") && is_sharded;
        is_own || may_be_node || of_nodes.contains(&spec.name)
    }

    pub(crate) fn begin_write(&self) -> WriteGuard {
        WriteGuard { _count: self.guards.clone() }
    }

    pub(crate) fn has_guarded_writes(&self) -> bool {
        Rc::strong_count(&self.guards) > 1
    }

    pub fn forget(&mut self, conn: u64) {
        self.clients.remove(&conn);
    }

    pub fn is_held(&self, conn: u64) -> bool {
        self.clients.contains(&conn)
    }

    /// The number of connections whose next command is held back.
    pub fn held_count(&self) -> usize {
        self.clients.len()
    }

    /// Whether a command of this connection must not start now. Then it counts as blocked, as in Redis.
    pub fn holds_back(&mut self, conn: u64, spec: &Spec) -> bool {
        let holds = self.holds(spec);
        if holds {
            self.clients.insert(conn);
        }
        holds
    }

    pub fn is_paused(&self) -> bool {
        self.pause.is_some()
    }

    pub fn holds_writes(&self) -> bool {
        self.writes.contains(&true)
    }

    pub fn pause(&mut self, pause: Pause) {
        self.pause = Some(self.pause.map_or(pause, |before| before.and(pause)));
    }

    pub fn unpause(&mut self) {
        self.pause = None;
        self.clients.clear();
    }

    /// Whether a pause has timed out.
    pub fn is_over(&self, monotonic_ms: u64) -> bool {
        self.pause.is_some_and(|pause| monotonic_ms >= pause.until_ms)
    }

    /// Stops new writes on this core, or lets them run again unless the other `Holder` still holds them.
    pub fn hold_writes(&mut self, by: Holder, hold: bool) {
        self.writes[by as usize] = hold;
        if !self.holds_writes() {
            self.clients.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_does_not_end_the_hold_of_a_failover() {
        let mut holding = Holding::default();
        holding.hold_writes(Holder::Failover, true);
        holding.hold_writes(Holder::Backup, true);
        holding.hold_writes(Holder::Backup, false);
        assert!(holding.holds_writes());
        holding.hold_writes(Holder::Failover, false);
        assert!(!holding.holds_writes());
    }

    #[test]
    fn a_later_pause_neither_shortens_nor_weakens_an_earlier_one() {
        let pause = |until_ms, writes_only| Pause { until_ms, writes_only };
        for (first, second, both) in [
            (pause(100, true), pause(50, true), pause(100, true)),
            (pause(100, false), pause(50, true), pause(100, false)),
            (pause(50, false), pause(100, true), pause(100, false)),
        ] {
            assert_eq!((first.and(second), second.and(first)), (both, both));
        }
    }
}
