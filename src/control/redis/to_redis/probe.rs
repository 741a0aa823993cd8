//! Finds out what a Redis that follows can read. Valkey names its version, but Redis does not: it is asked at its own port.
//!
//! It gets commands without their arguments, which it refuses either as unknown or as incomplete, before it asks for a
//! password.

use haypile_base::limits::REDIS_LINE_MAX_BYTES;
use haypile_commands::types::dump::Reader;
use haypile_io::peer::client::{Client, Value};
use haypile_io::tls::socket::Socket;
use haypile_replication::protocol::handshake::RedisPeer;
use std::io;
use std::time::Duration;
use tokio::time::timeout;

const WAIT: Duration = Duration::from_secs(2);
/// Commands that came with a reader, the newest first.
const SIGNS: [(&str, Reader); 2] = [("XNACK", Reader::Redis88), ("HPEXPIREAT", Reader::Redis74)];

/// `from`: the address that it connects from. No other is asked, whichever it announces.
pub async fn reader(peer: &RedisPeer, from: &str, encrypted: bool) -> Reader {
    if peer.names_version || peer.port == 0 {
        return peer.reader;
    }
    let host = from.trim_matches(['[', ']']);
    let asked = timeout(WAIT, ask(host, peer.port, encrypted)).await;
    match asked.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok(known) => known.unwrap_or(peer.reader),
        Err(error) => {
            let taken_for = peer.reader;
            tracing::info!(host, port = peer.port, %error, ?taken_for, "a Redis that follows cannot be asked what it knows");
            taken_for
        }
    }
}

async fn ask(host: &str, port: u16, encrypted: bool) -> io::Result<Option<Reader>> {
    let mut client = Client::new(Socket::connect(host, port, encrypted).await?, REDIS_LINE_MAX_BYTES);
    // Behind a tunnel, that port may be this node's own. No Redis knows this command.
    if !matches!(client.ask(&["PKSETEXAT"]).await?, Value::Error(why) if why.starts_with("ERR unknown command"))
    {
        return Err(io::Error::other("another server answers at its port"));
    }
    for (command, reader) in SIGNS {
        match client.ask(&[command]).await? {
            Value::Error(why) if why.starts_with("ERR wrong number of arguments") => return Ok(Some(reader)),
            Value::Error(why) if why.starts_with("ERR unknown command") => {}
            Value::Error(why) => return Err(io::Error::other(why)),
            _ => return Err(io::Error::other("it does not answer like a Redis")),
        }
    }
    Ok(None)
}
