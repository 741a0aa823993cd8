//! Encrypted connections, between the bytes of their sockets and those of commands and replies.

use super::connection::{ConnIndex, Connection, Connections};
use haypile_base::clock::steady_ms;
use haypile_io::tls::failure_log;
use std::io;

/// A handshake that takes longer ends the connection.
const HANDSHAKE_MAX_MS: u64 = 10_000;

/// What bytes from a connection's socket say. `plain` is for those of encrypted ones.
pub fn open<'b>(
    connections: &mut Connections,
    index: ConnIndex,
    bytes: &'b [u8],
    plain: &'b mut Vec<u8>,
) -> &'b [u8] {
    let connection = &mut connections[index];
    let Some(tls) = &mut connection.tls else { return bytes };
    match tls.decrypt(bytes, plain) {
        Ok(is_over) => connection.ended |= is_over,
        Err(error) => {
            complain(connection, &error.to_string());
            connection.closing = true;
        }
    }
    // The protocol itself may have something to say.
    connections.queue_output(index);
    plain
}

/// Says why an encrypted connection could not begin. One that has begun may end as it likes.
pub fn complain(connection: &Connection, why: &str) {
    let addr = &connection.session.addr;
    let host = addr.rsplit_once(':').map_or(&**addr, |(host, _)| host);
    let has_begun = connection.session.commands > 0;
    if !has_begun && failure_log::should_log(host, why, steady_ms()) {
        tracing::warn!(client = addr, why, "an encrypted connection could not begin");
    } else {
        tracing::debug!(client = addr, why, "an encrypted connection failed");
    }
}

/// The bytes for a connection's socket: these, encrypted if the connection is. `is_last`: nothing comes after them.
pub fn seal(connection: &mut Connection, bytes: Vec<u8>, is_last: bool) -> io::Result<Vec<u8>> {
    match &mut connection.tls {
        // It is on its way to another core: what the protocol itself has to say goes out from there.
        Some(_) if connection.leaving && bytes.is_empty() => Ok(bytes),
        Some(tls) => tls.encrypt(&bytes, is_last),
        None => Ok(bytes),
    }
}

/// Ends encrypted connections whose clients do not get on with the handshake.
pub fn end_handshakes(connections: &mut Connections, monotonic_ms: u64) {
    let is_late = |connection: &Connection| {
        let tls = connection.tls.as_ref().filter(|tls| tls.is_handshaking());
        tls.is_some_and(|tls| monotonic_ms.saturating_sub(tls.since_ms) > HANDSHAKE_MAX_MS)
    };
    let late = connections.iter().filter(|(_, connection)| is_late(connection));
    let late: Vec<_> = late.map(|(index, _)| index).collect();
    for index in late {
        complain(&connections[index], "the TLS handshake did not end");
        connections.close_now(index);
    }
}
