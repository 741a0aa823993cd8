//! In a cluster: at which node the clients of a core watch keys. `conn/forward/watching.rs` keeps this up to
//! date.

use super::links::Forwarding;
use crate::conn::transactions::links::Remote;
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::limits;
use haypile_base::slot::TableId;
use haypile_base::slot::assignment::Peer;
use rustc_hash::FxHashMap;
use std::sync::Arc;

/// Why an EXEC runs nothing.
#[derive(Clone)]
pub(crate) enum Abort {
    /// A watched key has another primary, so nobody knows whether it has changed. EXEC answers nil.
    Moved,
    Error(ClientError),
}

/// What one client watches.
pub(crate) struct Watch {
    /// The primary of the keys when the watch began.
    pub primary: Arc<Peer>,
    /// The link on which WATCH was forwarded. `None`: this node watches the keys.
    pub link: Option<u64>,
    pub abort: Option<Abort>,
    /// Once the keys have several primaries, sessions watch the further ones. `other_primaries` has their nodes.
    pub sessions: Vec<Remote>,
    pub other_primaries: FxHashMap<(TableId, Bytes), Arc<Peer>>,
}

impl Watch {
    pub fn at(primary: Arc<Peer>) -> Watch {
        Watch {
            primary,
            link: None,
            abort: None,
            sessions: Vec::new(),
            other_primaries: FxHashMap::default(),
        }
    }
}

/// By connection id. A connection stays on its core while it has an entry.
#[derive(Default)]
pub(crate) struct Watches {
    pub by_conn: FxHashMap<u64, Watch>,
}

impl Watches {
    /// Whether one more client may hold a link.
    pub fn has_room_for_link(&self) -> bool {
        let links = || self.by_conn.values().filter(|watch| watch.link.is_some()).count();
        self.by_conn.len() < limits::FORWARD_WATCH_LINKS_MAX || links() < limits::FORWARD_WATCH_LINKS_MAX
    }

    /// Whether the client's EXEC must run as a distributed transaction.
    pub fn is_distributed(&self, conn: u64) -> bool {
        self.by_conn.get(&conn).is_some_and(|watch| !watch.sessions.is_empty())
    }

    /// Whether changes of the client's keys may have gone unnoticed.
    pub fn has_ended(&self, conn: u64, forwarding: &Forwarding) -> bool {
        self.why_aborted(conn, forwarding).is_some()
            || self.by_conn.get(&conn).is_some_and(|watch| watch.sessions.iter().any(Remote::has_ended))
    }

    /// Why the EXEC of this connection must run nothing, if so.
    pub fn why_aborted(&self, conn: u64, forwarding: &Forwarding) -> Option<Abort> {
        let watch = self.by_conn.get(&conn)?;
        let is_lost = watch.link.is_some_and(|link| forwarding.peer_of(link).is_none());
        watch.abort.clone().or_else(|| is_lost.then(|| Abort::Error(lost(&watch.primary))))
    }

    /// The node to which this connection's WATCH was forwarded.
    pub fn watching_node(&self, conn: u64, forwarding: &Forwarding) -> Option<Arc<Peer>> {
        forwarding.peer_of(self.by_conn.get(&conn)?.link?).cloned()
    }

    /// The connection watches no key any more.
    pub fn end(&mut self, conn: u64, forwarding: &mut Forwarding) {
        if self.by_conn.remove(&conn).is_some() {
            forwarding.release(conn);
        }
    }

    /// Makes the client's next EXEC run nothing. The first reason counts.
    pub fn abort(&mut self, conn: u64, why: Abort) {
        if let Some(watch) = self.by_conn.get_mut(&conn) {
            watch.abort.get_or_insert(why);
        }
    }
}

pub(super) fn lost(primary: &Peer) -> ClientError {
    ClientError::new(format!("ERR {primary} has the watched keys, and was lost"))
}
