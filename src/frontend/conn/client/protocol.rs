//! The limits on what a connection may send, and the handling of protocol errors.

use super::connection::ConnIndex;
use super::{counts, encrypted};
use crate::conn::core::Core;
use haypile_base::resp::parse::{ParseLimits, ProtocolError};
use haypile_base::resp::reply::Reply;
use haypile_commands::acl::users;

pub fn limits_for(core: &Core, index: ConnIndex) -> ParseLimits {
    let session = &core.connections[index].session;
    if session.is_primary {
        // The configured limits are for clients.
        return ParseLimits { bulk_max_bytes: core.owner.context.setting.value_max_bytes, ..core.limits };
    }
    ParseLimits { unauthenticated: !session.authenticated && users::must_log_in(), ..core.limits }
}

/// Answers bytes that are not a command, and closes the connection. Returns false if the command before them
/// has to end first, since it may raise the limits.
pub fn refuse(core: &mut Core, index: ConnIndex, error: ProtocolError) -> bool {
    let connection = &mut core.connections[index];
    if connection.barrier {
        connection.blocked = true;
        return false;
    }
    if matches!(error, ProtocolError::Encrypted) {
        encrypted::complain(connection, "the client speaks TLS, to a port that does not");
    }
    let reply = Reply::Error(error.into());
    counts::note_reply(&reply, &connection.session, &mut core.owner.context.stats);
    connection.reply(reply);
    connection.closing = true;
    true
}
