//! Reads a whole snapshot of a source, and stores nothing. This shows that the source lets the import follow it, and has
//! nothing that would end the import.

use crate::tools::migrate::source::SKIP_OPTION;
use crate::tools::migrate::source::redis::link::RedisLink;
use dial::access::Server;
use haypile_replication::from_redis::stream::{Event, Failure};
use std::time::Duration;

const QUIET: Duration = Duration::from_secs(1);

/// `skips`: what haypile does not support is left out.
pub fn read_snapshot(server: &Server, skips: bool) -> Result<(), String> {
    let stream = server.connect().map_err(|why| why.to_string())?;
    RedisLink::with(&stream, None, skips, |link| {
        loop {
            match link.next_event() {
                Ok(Some(Event::Stream { .. })) => return Ok(()),
                Ok(Some(_)) => {}
                Ok(None) => _ = link.receive(QUIET).map_err(|why| why.to_string())?,
                Err(Failure::Rdb(error)) => return Err(error.with_option(SKIP_OPTION)),
                Err(other) => return Err(other.to_string()),
            }
        }
    })?
}
