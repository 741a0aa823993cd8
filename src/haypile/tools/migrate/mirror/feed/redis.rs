//! Reads the replication stream of a master of a Redis Cluster.

use super::{Pass, Write};
use crate::tools::migrate::source::redis::link::RedisLink;
use dial::access::Server;
use dial::client::{Failure, ask_for_status};
use haypile_replication::from_redis::stream::Event;
use std::io;
use std::time::Duration;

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
        Ok(()) | Err(Failure::Refused(_)) => RedisLink::with(&stream, None, true, |link| read(link, pass))?,
        Err(Failure::Lost(error)) => Err(error),
    }
    .map_err(|why| why.to_string())
}

fn read(link: &mut RedisLink<'_>, pass: Pass<'_>) -> io::Result<()> {
    let mut offset = None;
    link.machine.claim_version(VERSION);
    loop {
        link.receive(QUIET)?;
        let mut writes = Vec::new();
        while let Some(event) = link.next_event().map_err(|why| io::Error::other(why.to_string()))? {
            match event {
                Event::Stream { .. } => {
                    link.applied(NOTHING);
                    link.acknowledge(NOTHING);
                }
                Event::Command => {
                    let command = link.machine.command();
                    let (name, bytes) = (command.name.to_ascii_uppercase(), command.bytes.to_vec());
                    writes.push(Write::Command { name, bytes, db: command.db, done_at: command.done_at });
                }
                Event::Copy | Event::Key | Event::Function | Event::Skipped | Event::Acknowledge { .. } => {}
            }
        }
        offset = link.machine.handed().map(|position| position.offset).or(offset);
        if offset.is_some_and(|offset| !pass(writes, vec![offset])) {
            return Ok(());
        }
    }
}
