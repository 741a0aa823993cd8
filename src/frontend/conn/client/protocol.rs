//! The limits on what a connection may send, and the handling of protocol errors.

use super::connection::Connection;
use super::{counts, encrypted};
use crate::request::session::Session;
use haypile_base::metrics::CoreStats;
use haypile_base::resp::parse::{ParseLimits, ProtocolError};
use haypile_base::resp::reply::Reply;
use haypile_commands::acl::users;
use haypile_engine::scheduler::context::Context;

pub fn limits_for(session: &Session, limits: &ParseLimits, context: &Context) -> ParseLimits {
    if session.is_primary {
        // The configured limits are for clients.
        return ParseLimits { bulk_max_bytes: context.setting.value_max_bytes, ..*limits };
    }
    ParseLimits { unauthenticated: !session.authenticated && users::must_log_in(), ..*limits }
}

/// Answers bytes that are not a command, and closes the connection. Returns false if the command before them
/// has to end first, since it may raise the limits.
pub fn refuse(connection: &mut Connection, error: ProtocolError, stats: &mut CoreStats) -> bool {
    if connection.barrier {
        connection.blocked = true;
        return false;
    }
    if matches!(error, ProtocolError::Encrypted) {
        encrypted::complain(connection, "the client speaks TLS, to a port that does not");
    }
    let reply = Reply::Error(error.into());
    counts::note_reply(&reply, &connection.session, stats);
    connection.reply(reply);
    connection.closing = true;
    true
}
