//! Finds out which formats a Redis replica can read. Valkey names its version in the handshake, but Redis
//! does not, so it is asked at its own port.
//!
//! The probe sends commands without their arguments. Redis refuses those as either unknown or incomplete,
//! before it asks for a password.

use dial::refusal::Refusal;
use haypile_base::limits::REDIS_LINE_MAX_BYTES;
use haypile_commands::types::dump::Reader;
use haypile_io::peer::client::{Client, Value};
use haypile_io::tls::socket::Socket;
use haypile_replication::protocol::handshake::RedisPeer;
use std::io;
use std::time::Duration;
use tokio::time::timeout;

const WAIT: Duration = Duration::from_secs(2);
/// Commands that were introduced together with a format, the newest first.
const SIGNS: [(&str, Reader); 2] = [("XNACK", Reader::Redis88), ("HPEXPIREAT", Reader::Redis74)];

/// `from` is the address that the replica connects from. No other address is probed, whichever it announces.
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
            tracing::info!(host, port = peer.port, %error, ?taken_for, "a Redis replica cannot be asked what it knows");
            taken_for
        }
    }
}

async fn ask(host: &str, port: u16, encrypted: bool) -> io::Result<Option<Reader>> {
    let mut client = Client::new(Socket::connect(host, port, encrypted).await?, REDIS_LINE_MAX_BYTES);
    // With a tunnel in between, that port may be this node's own. No Redis knows this command.
    if !matches!(client.ask(&["PKSETEXAT"]).await?, Value::Error(why) if Refusal::of(&why) == Refusal::UnknownCommand)
    {
        return Err(io::Error::other("another server answers at its port"));
    }
    for (command, reader) in SIGNS {
        match client.ask(&[command]).await? {
            Value::Error(why) if Refusal::of(&why) == Refusal::Arity => return Ok(Some(reader)),
            Value::Error(why) if Refusal::of(&why) == Refusal::UnknownCommand => {}
            Value::Error(why) => return Err(io::Error::other(why)),
            _ => return Err(io::Error::other("it does not answer like a Redis")),
        }
    }
    Ok(None)
}
