//! Reads the keyspace events of a Redis that forbids PSYNC.
//!
//! Redis drops a subscriber that falls behind. So the socket is read even while nobody takes the keys, of which each is
//! kept once.

use super::{Batch, Write};
use crate::tools::migrate::target::by_key::DbKey;
use dial::access::Server;
use dial::client::{Client, Reply, encode};
use std::collections::HashSet;
use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError};
use std::time::{Duration, Instant};

/// Both kinds of channels, since a server may publish on either.
const SUBSCRIBE: [&str; 2] = ["PSUBSCRIBE", "__key*__:*"];
const ANSWER_WAIT: Duration = Duration::from_secs(30);
const HEARTBEAT: Duration = Duration::from_secs(5);
const PASS_EVERY: Duration = Duration::from_millis(20);
/// With more than this, no further events are read.
const HELD_MAX_BYTES: usize = 128 << 20;
/// What a key costs besides its name.
const KEY_BYTES: usize = 64;

/// ElastiCache itself keeps the time there.
const ELASTICACHE_KEY: &[u8] = b"ElastiCacheMasterReplicationTimestamp";

/// The keys that events have named.
#[derive(Default)]
pub struct NamedKeys {
    pub names: HashSet<DbKey>,
    /// How many of the events came from clients, and not from expiry or eviction.
    pub writes: u64,
    bytes: usize,
    /// The key of the last event, if that was the expiry of a field. With its last field the key is deleted.
    lost_field: Option<DbKey>,
}

impl NamedKeys {
    fn note(&mut self, channel: &[u8], message: &[u8]) {
        let Some((name, event)) = parse(channel, message) else { return };
        // Reading a deleted key raises it, so copying that key again would never end.
        if event == b"keymiss" {
            return;
        }
        if event != b"del" || self.lost_field.as_ref() != Some(&name) {
            let is_servers =
                matches!(event, b"expired" | b"hexpired" | b"evicted") || name.key == ELASTICACHE_KEY;
            self.writes += u64::from(!is_servers);
            self.lost_field = (event == b"hexpired").then(|| name.clone());
        }
        let bytes = KEY_BYTES + name.key.len();
        self.bytes += if self.names.insert(name) { bytes } else { 0 };
    }
}

/// The key and the event.
fn parse<'m>(channel: &'m [u8], message: &'m [u8]) -> Option<(DbKey, &'m [u8])> {
    let end = channel.windows(3).position(|three| three == b"__:")?;
    let (kind, db) = str::from_utf8(&channel[..end]).ok()?.split_once('@')?;
    let (key, event) = match kind {
        "__keyspace" => (&channel[end + 3..], message),
        "__keyevent" => (message, &channel[end + 3..]),
        _ => return None,
    };
    Some((DbKey { db: db.parse().ok()?, key: key.to_vec() }, event))
}

/// Fails if the server would not give its events.
pub fn try_subscription(server: &Server) -> Result<(), String> {
    server
        .ask_once(ANSWER_WAIT, &SUBSCRIBE)
        .map(drop)
        .map_err(|why| format!("{server} gives no events: {why}"))
}

/// The position is the last value of `marks` from before which all events are passed on.
pub fn follow(server: &Server, marks: &AtomicU64, batches: &SyncSender<Batch>) -> Result<(), String> {
    let mut client = server.client(ANSWER_WAIT).map_err(|why| why.to_string())?;
    client.ask(&SUBSCRIBE).map_err(|why| why.to_string())?;
    read(&mut client, marks, batches).map_err(|why| why.to_string())
}

/// Subscribing again changes nothing, and is answered behind all earlier events. PING would do the same, but a Redis that
/// cannot save refuses it.
fn read(client: &mut Client, marks: &AtomicU64, batches: &SyncSender<Batch>) -> io::Result<()> {
    let mut again = Vec::new();
    encode(&SUBSCRIBE, &mut again);
    client.set_patience(Some(PASS_EVERY))?;
    let (mut keys, mut reached, mut asked) = (NamedKeys::default(), 0, None);
    let (mut heard, mut passed) = (Instant::now(), Instant::now());
    loop {
        let mark = marks.load(Ordering::Relaxed);
        if asked.is_none() && (mark > reached || heard.elapsed() > HEARTBEAT) {
            client.ask_all(&again, 0)?;
            (asked, heard) = (Some(mark), Instant::now());
        }
        match client.ask_all(b"", 1) {
            Ok(replies) => {
                heard = Instant::now();
                match replies[0].items() {
                    [_, _, Reply::Text(channel), Reply::Text(message)] => keys.note(channel, message),
                    _ => reached = asked.take().unwrap_or(reached),
                }
            }
            Err(error) if !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                return Err(error);
            }
            Err(_) if heard.elapsed() > ANSWER_WAIT => return Err(io::Error::other("it does not answer")),
            Err(_) => {}
        }
        if passed.elapsed() >= PASS_EVERY {
            let Some(kept) = pass(keys, reached, batches) else { return Ok(()) };
            (keys, passed) = (kept, Instant::now());
        }
    }
}

/// Returns the keys that were not taken. None if the link is not needed any more.
fn pass(keys: NamedKeys, reached: u64, batches: &SyncSender<Batch>) -> Option<NamedKeys> {
    let must_wait = keys.bytes > HELD_MAX_BYTES;
    let batch = Ok((vec![Write::Keys(keys)], vec![reached]));
    if must_wait {
        return batches.send(batch).ok().map(|()| NamedKeys::default());
    }
    match batches.try_send(batch) {
        Ok(()) => Some(NamedKeys::default()),
        Err(TrySendError::Full(batch)) => match batch.ok()?.0.pop()? {
            Write::Keys(keys) => Some(keys),
            _ => unreachable!("it is the batch that was not taken"),
        },
        Err(TrySendError::Disconnected(_)) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_kinds_of_channels_name_keys_and_only_clients_count_as_writers() {
        let mut keys = NamedKeys::default();
        keys.note(b"__keyspace@3__:a__:\xff", b"set");
        keys.note(b"__keyevent@3__:set", b"a__:\xff");
        keys.note(b"__keyevent@0__:expired", b"b");
        ["hexpired", "hexpired", "del", "del"]
            .iter()
            .for_each(|of| keys.note(b"__keyspace@0__:b", of.as_bytes()));
        keys.note(b"__keyspace@0__:c", b"keymiss");
        keys.note(b"__keyboard__:d", b"set");
        let expected = [DbKey { db: 3, key: b"a__:\xff".into() }, DbKey { db: 0, key: b"b".into() }];
        assert_eq!((keys.names, keys.writes), (expected.into(), 2));
    }
}
