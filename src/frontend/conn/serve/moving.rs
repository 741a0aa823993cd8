//! Moves a connection to the core that owns nearly all of the keys it uses.
//!
//! A command for another core's key wakes two cores; on the right core none is woken. A connection moves only
//! when it is quiet: every reply sent, no partial command read. Bytes that arrive meanwhile travel with it,
//! so none is lost or reordered. During the move (microseconds) the connection is on neither core, and CLIENT
//! LIST and CLIENT KILL miss it.

use super::Serving;
use crate::conn::client::connection::ConnIndex;
use crate::conn::client::counts;
use crate::conn::lane::Moving;
use crate::conn::state::rights;
use crate::request::session::Hears;
use haypile_base::slot::CoreId;
use haypile_commands::acl::users;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering;

impl Serving {
    /// The core that a connection may move to now.
    fn may_move(&mut self, index: ConnIndex) -> Option<CoreId> {
        let core = &self.core;
        let connection = &core.connections[index];
        let to = connection.move_to?;
        let is_quiet = connection.is_quiet() && !connection.leaving && self.stopping.is_none();
        // In a cluster this core keeps the link on which the keys are watched, and notices if they move.
        let is_quiet = is_quiet && !core.cluster.watches.by_conn.contains_key(&connection.id);
        if to == core.node.replication_lane() {
            return is_quiet.then_some(to);
        }
        // Other cores send messages, invalidations and MONITOR lines to the core that has the connection, so
        // a connection that receives any of these stays.
        let listens = connection.session.is_told || connection.session.hears() != Hears::default();
        let moves = is_quiet && !listens && !core.post.is_congested(to) && core.node.config.move_connections;
        (moves && self.moves.take(core.owner.context.clock.monotonic_ms())).then_some(to)
    }

    /// Starts moving a connection that is to move and may; `detached` continues.
    pub fn move_if_quiet(&mut self, index: ConnIndex) -> io::Result<()> {
        if self.may_move(index).is_none() {
            return Ok(());
        }
        let connection = &mut self.core.connections[index];
        connection.leaving = true;
        self.ring.detach(connection.socket)
    }

    /// The ring has released the socket: hands the connection to its new core.
    pub fn detached(&mut self, index: ConnIndex, fd: OwnedFd) {
        let core = &mut self.core;
        let mut connection = core.connections.remove(index);
        counts::count_commands(&mut connection, &mut core.owner.context.stats);
        core.owner.context.stats.connections_now -= 1;
        let to = connection.move_to.expect("only a connection with a move_to is detached");
        if to == core.node.replication_lane() {
            core.shared.clients.fetch_sub(1, Ordering::Relaxed);
        }
        core.post.send_connection(to, Moving { fd, connection });
    }

    /// Adds a connection that comes from another core, and runs what its client has sent meanwhile.
    pub fn arrived(&mut self, moving: Moving) -> io::Result<()> {
        let Moving { fd, mut connection } = moving;
        connection.socket = self.ring.adopt(fd)?;
        connection.leaving = false;
        connection.move_to = None;
        connection.affinity.moved();
        // This core may have learned of new slots before the core that refused the command.
        connection.session.awaits_fence |= std::mem::take(&mut connection.session.was_refused);
        let core = &mut self.core;
        core.owner.context.stats.connections_moved += 1;
        let index = core.insert(connection);
        // The users may have changed while the connection was on no core.
        rights::align(&mut core.connections, &core.pubsub, index, &users::now(), 0);
        let id = core.connections[index].id;
        core.connections.retry(id);
        Ok(())
    }
}
