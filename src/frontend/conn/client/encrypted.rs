//! TLS for client connections: decrypts what a socket has received, and encrypts replies.

use super::connection::{ConnIndex, Connection, Connections};
use haypile_base::clock::steady_ms;
use haypile_io::tls::failure_log;
use std::io;

/// A handshake that takes longer ends the connection.
const HANDSHAKE_MAX_MS: u64 = 10_000;

/// Returns the plain text of bytes from a connection's socket. For an encrypted connection it is written to
/// `plain`.
pub fn decrypt<'b>(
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
    // TLS itself may have records to send, as during the handshake.
    connections.queue_output(index);
    plain
}

/// Logs why an encrypted connection failed. That is a warning only before its first command: later it may end
/// in any way.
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

/// Returns the bytes to send on a connection's socket, encrypted if the connection is. `is_last`: nothing
/// comes after them.
pub fn encrypt(connection: &mut Connection, bytes: Vec<u8>, is_last: bool) -> io::Result<Vec<u8>> {
    match &mut connection.tls {
        // The connection is moving to another core, which will send the records of TLS itself.
        Some(_) if connection.leaving && bytes.is_empty() => Ok(bytes),
        Some(tls) => tls.encrypt(&bytes, is_last),
        None => Ok(bytes),
    }
}

/// Closes the encrypted connections whose handshake takes too long.
pub fn end_handshakes(connections: &mut Connections, monotonic_ms: u64) {
    let is_late = |connection: &Connection| {
        let tls = connection.tls.as_ref().filter(|tls| tls.is_handshaking());
        tls.is_some_and(|tls| monotonic_ms.saturating_sub(tls.since_ms) > HANDSHAKE_MAX_MS)
    };
    for index in connections.select(is_late) {
        complain(&connections[index], "the TLS handshake did not end");
        connections.close_now(index);
    }
}
