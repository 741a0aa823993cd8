//! Reads a whole snapshot of a source, and stores nothing. This shows that the source lets the import follow it, and has
//! nothing that would end the import.

use crate::tools::migrate::source::redis::link::RedisLink;
use crate::tools::migrate::source::{SKIP_OPTION, VALUE_MAX_BYTES};
use dial::access::Server;
use haypile_replication::from_redis::stream::{Event, Failure, Login, Machine};
use std::time::Duration;

const READ_BYTES: usize = 16 << 10;
const QUIET: Duration = Duration::from_secs(1);

/// `skips`: what haypile does not support is left out.
pub fn read_snapshot(server: &Server, skips: bool) -> Result<(), String> {
    let stream = server.connect().map_err(|why| why.to_string())?;
    RedisLink::with(stream, |link| {
        let (mut out, mut buffer) = (Vec::new(), vec![0; READ_BYTES]);
        let login = Login { value_max_bytes: VALUE_MAX_BYTES, ..Login::default() };
        let mut machine = Machine::new(login, None, &mut out);
        if skips {
            machine.skip_unsupported();
        }
        loop {
            match machine.advance(&mut out) {
                Ok(Some(Event::Copy)) => link.copying(),
                Ok(Some(Event::Stream { .. })) => return Ok(()),
                Ok(Some(_)) => {}
                Ok(None) => {
                    let count = link.send(&mut out).and_then(|()| link.receive(&mut buffer, QUIET));
                    machine.received(&buffer[..count.map_err(|why| why.to_string())?]);
                }
                Err(Failure::Rdb(error)) => return Err(error.with_option(SKIP_OPTION)),
                Err(other) => return Err(other.to_string()),
            }
        }
    })
}
