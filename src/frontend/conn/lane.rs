//! What the lanes between cores and service threads carry: messages, and connections on their way.

use super::client::connection::Connection;
use crate::request::session::Session;
use haypile_engine::scheduler::messages::Message;
use haypile_io::runtime::ring::SocketId;
use haypile_io::tls::stream::Stream;
use std::os::fd::OwnedFd;

/// A full lane queues both kinds in order; no move to a core starts while its lane is full.
pub enum LaneMessage {
    Message(Message),
    Connection(Box<Moving>),
}

/// A quiet connection that has left one thread's socket ring, and is on its way to another thread.
pub struct Moving {
    pub(super) fd: OwnedFd,
    pub(super) connection: Connection,
}

impl Moving {
    /// The socket, its encryption, the session, and the received bytes that were not parsed yet.
    pub fn into_parts(self) -> (OwnedFd, Option<Box<Stream>>, Session, Vec<u8>) {
        let Connection { session, input, tls, .. } = self.connection;
        (self.fd, tls, session, input.into_vec())
    }

    /// A connection opened by the replication thread. `tls`: if it is encrypted.
    pub fn of_this_node(fd: OwnedFd, tls: Option<Box<Stream>>, session: Session) -> Moving {
        let mut connection = Connection::new(0, SocketId::NOWHERE, session);
        connection.tls = tls;
        Moving { fd, connection }
    }
}
