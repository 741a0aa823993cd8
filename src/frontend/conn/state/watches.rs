//! In a cluster: at which node the clients of a core watch keys. `conn/forward/watching.rs` keeps this up to
//! date.

use haypile_base::error::ClientError;
use haypile_base::limits;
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

    /// Makes the client's next EXEC run nothing. The first reason counts.
    pub fn abort(&mut self, conn: u64, why: Abort) {
        if let Some(watch) = self.by_conn.get_mut(&conn) {
            watch.abort.get_or_insert(why);
        }
    }
}
