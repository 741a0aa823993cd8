//! Reads the replication stream of a master of a Redis Cluster.

use super::{Pass, Write};
use crate::tools::migrate::source::VALUE_MAX_BYTES;
use crate::tools::migrate::source::redis::link::RedisLink;
use dial::access::Server;
use dial::client::{Failure, ask_for_status};
use haypile_replication::from_redis::stream::{Event, Login, Machine, acknowledge};
use std::io;
use std::time::Duration;

const READ_BYTES: usize = 256 << 10;
/// Pieces are small because the RDB tokenizer moves the rest of its buffer after each key.
const PIECE_BYTES: usize = 16 << 10;
const ANSWER_WAIT: Duration = Duration::from_secs(30);
const QUIET: Duration = Duration::from_millis(100);
/// The only offset that is acknowledged. WAIT must not count this link: after a failover, what the new master lacks is
/// taken from the target too.
const NOTHING: u64 = 0;
/// Valkey's CLUSTER SETSLOT waits until all replicas of later versions have acknowledged it.
const VERSION: &str = "7.2.0";

pub fn follow(server: &Server, pass: Pass<'_>) -> Result<(), String> {
    let stream = server.connect().map_err(|why| why.to_string())?;
    stream.tcp().set_read_timeout(Some(ANSWER_WAIT)).map_err(|why| why.to_string())?;
    match ask_for_status(&stream, &["REPLCONF", "rdb-filter-only", "functions"]) {
        // A Redis before 7.0 sends all keys, which are passed over.
        Ok(()) | Err(Failure::Refused(_)) => RedisLink::with(stream, |link| read(link, pass)),
        Err(Failure::Lost(error)) => Err(error),
    }
    .map_err(|why| why.to_string())
}

fn read(link: &RedisLink, pass: Pass<'_>) -> io::Result<()> {
    let (mut out, mut buffer, mut offset) = (Vec::new(), vec![0; READ_BYTES], None);
    let mut machine =
        Machine::new(Login { value_max_bytes: VALUE_MAX_BYTES, ..Login::default() }, None, &mut out);
    machine.skip_unsupported();
    machine.claim_version(VERSION);
    loop {
        link.send(&mut out)?;
        let (count, mut writes) = (link.receive(&mut buffer, QUIET)?, Vec::new());
        for piece in buffer[..count].chunks(PIECE_BYTES) {
            machine.received(piece);
            while let Some(event) =
                machine.advance(&mut out).map_err(|why| io::Error::other(why.to_string()))?
            {
                match event {
                    Event::Copy => link.copying(),
                    Event::Stream { .. } => {
                        link.applied(NOTHING);
                        acknowledge(NOTHING, &mut out);
                    }
                    Event::Command => {
                        let command = machine.command();
                        let (name, bytes) = (command.name.to_ascii_uppercase(), command.bytes.to_vec());
                        writes.push(Write::Command { name, bytes, db: command.db, done_at: command.done_at });
                    }
                    Event::Key | Event::Function | Event::Skipped | Event::Acknowledge { .. } => {}
                }
            }
        }
        offset = machine.handed().map(|position| position.offset).or(offset);
        if offset.is_some_and(|offset| !pass(writes, vec![offset])) {
            return Ok(());
        }
    }
}
