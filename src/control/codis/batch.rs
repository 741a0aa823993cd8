//! Moves a batch of keys to another node: copies them, and deletes them here unless a client has written to
//! them meanwhile.
//!
//! A key is deleted here only when the target has all of it, so after a crash it is on at least one side. A
//! key that was copied and is still here is "unsettled": if a client deletes it here, its copy must be
//! deleted too.
//!
//! The outcome of a deletion must be known before the keys are read again. Otherwise a key that has moved
//! would look like one that a client has deleted, and its only remaining copy would be removed.

use super::messages::{self, Message, Parts};
use super::state::TableMoves;
use super::target::{MoveError, Target, has_synced};
use bytes::Bytes;
use haypile_base::limits;
use haypile_base::{invariant, sometimes};
use haypile_commands::types::dump::{self, HashField};
use haypile_engine::scheduler::messages::KeyMove;
use haypile_io::peer::client::{Client, Value};
use std::collections::BTreeSet;
use std::io;
use std::pin::pin;
use std::time::{Duration, Instant};
use tokio::net::UnixStream;
use tokio::time::timeout;

/// How often a key that clients keep writing to is copied before their writes are held.
const TRIES: u32 = 3;

pub struct Batch<'m> {
    pub of: &'m TableMoves,
    /// A client connection to this node, with the keys' database selected.
    pub here: &'m mut Client<UnixStream>,
    pub there: &'m mut Target,
    pub plan: &'m KeyMove,
    /// Keys of which the other node has copies, and which may still be here.
    pub unsettled: &'m mut BTreeSet<Bytes>,
    /// See `MoveState::unsynced`.
    pub unsynced: &'m mut bool,
}

/// How many bytes of values are read together. No replies are read while the commands are sent, and with too
/// much unread output this node would stop reading the remaining commands.
const READ_TOGETHER_BYTES: u64 = limits::OUTPUT_PAUSE_BYTES as u64 / 2;

/// The longest time for which the writes of clients are held.
const HOLD_MAX: Duration = Duration::from_secs(1);

/// Turns an error reply of this node into a `MoveError`.
fn must(value: Value) -> Result<Value, MoveError> {
    match value {
        Value::Error(why) => Err(MoveError::Here(why)),
        value => Ok(value),
    }
}

fn text(value: Value) -> Result<Vec<u8>, MoveError> {
    match must(value)? {
        Value::Text(text) => Ok(text),
        other => Err(MoveError::Here(format!("unexpected reply: {other:?}"))),
    }
}

fn texts(value: Value) -> Result<Vec<Vec<u8>>, MoveError> {
    match must(value)? {
        Value::Array(items) => items.into_iter().map(text).collect(),
        other => Err(MoveError::Here(format!("unexpected reply: {other:?}"))),
    }
}

impl Batch<'_> {
    /// Moves groups of keys, each group atomically. Returns the number of keys that have moved.
    pub async fn run(&mut self, groups: Vec<Vec<Bytes>>) -> Result<u64, MoveError> {
        let (mut moved, mut rest) = (0, vec![(groups, 0)]);
        while let Some((mut groups, tries)) = rest.pop() {
            let names = groups.concat();
            if names.is_empty() {
                continue;
            }
            match self.attempt(&names).await? {
                Some(count) => moved += count,
                None if groups.len() > 1 => {
                    let half = groups.split_off(groups.len() / 2);
                    rest.extend([(half, 0), (groups, 0)]);
                }
                None if tries + 1 < TRIES => rest.push((groups, tries + 1)),
                None => moved += self.attempt_alone(&names).await?,
            }
        }
        Ok(moved)
    }

    /// Like `attempt`, while the writes of all clients are held.
    async fn attempt_alone(&mut self, names: &[Bytes]) -> Result<u64, MoveError> {
        let of = self.of;
        if of.orders.failover.is_under_way() {
            return Err(MoveError::Here("this node is failing over".into()));
        }
        invariant!(!of.holds_writes.get(), "each hold of the writes is released once");
        // With this flag set, the caller releases the writes even if this future is cancelled.
        of.holds_writes.set(true);
        of.cores.hold_writes(true).await;
        let (began, wait) = (Instant::now(), self.plan.timeout.min(HOLD_MAX));
        let mut alone = pin!(async {
            // Commands that had begun may still write.
            loop {
                if let Some(count) = self.attempt(names).await? {
                    return Ok(count);
                }
                if began.elapsed() >= wait {
                    return Err(MoveError::Here("the key is written to all the time".into()));
                }
            }
        });
        let in_time = timeout(wait, &mut alone).await;
        release_writes(of).await;
        match in_time {
            Ok(done) => done,
            // The key's deletion may be under way, so the attempt must finish.
            Err(_) => alone.await,
        }
    }

    /// Copies these keys and deletes them here. None if a client has written to one of them, in which case
    /// all are still here.
    async fn attempt(&mut self, names: &[Bytes]) -> Result<Option<u64>, MoveError> {
        invariant!(!*self.unsynced, "a deletion's outcome is known before keys are read again");
        invariant!(self.there.address == self.plan.to, "keys go to the node that was named");
        let watch: Vec<&[u8]> =
            [&b"WATCH"[..]].into_iter().chain(names.iter().map(|name| &name[..])).collect();
        self.here.add(&watch);
        for name in names {
            self.here.add(&[&b"MEMORY"[..], b"USAGE", name]);
        }
        self.here.flush().await?;
        must(self.here.read().await?)?;
        let mut sizes = Vec::new();
        for _ in names {
            sizes.push(match must(self.here.read().await?)? {
                Value::Int(bytes) => Some(bytes as u64),
                _ => None,
            });
        }
        let (mut present, mut next) = (vec![&b"DEL"[..]], 0);
        while next < names.len() {
            let mut bytes = 0;
            let fits = |size: &&Option<u64>| {
                bytes += size.unwrap_or(0);
                bytes <= READ_TOGETHER_BYTES
            };
            let count = sizes[next..].iter().take_while(fits).count();
            let some = &names[next..next + count.max(1)];
            let is_large = sizes[next].is_some_and(|size| size > limits::CODIS_WHOLE_MAX_BYTES);
            let sent = if is_large { self.copy_large(&some[0]).await? } else { self.copy(some).await? };
            invariant!(sent.len() == some.len(), "it is known of each key whether it was sent");
            present.extend(some.iter().zip(sent).filter(|(_, sent)| *sent).map(|(name, _)| &name[..]));
            next += some.len();
        }
        self.there.acknowledged().await?;
        if std::mem::take(&mut self.there.lacks_parts) {
            must(self.here.ask(&["UNWATCH"]).await?)?;
            return Ok(None);
        }
        if present.len() == 1 {
            must(self.here.ask(&["UNWATCH"]).await?)?;
            if names.iter().any(|name| self.unsettled.contains(name)) {
                // A crash of the target must not bring back the copies that were just deleted there.
                self.there.is_durable().await?;
            }
            self.settled(names);
            return Ok(Some(0));
        }
        self.there.is_durable().await?;
        let _deletes = self.of.deletes.lock().await;
        let deleted = self.delete(&present).await;
        // If the outcome is unknown, the keys may be gone here, and their copies must be kept.
        if matches!(deleted, Ok(Value::Array(_)) | Err(_)) {
            self.settled(names);
            *self.unsynced = true;
        }
        match deleted? {
            Value::Nil => Ok(None),
            Value::Array(_) => {
                sometimes!(MovedKeysDeleted);
                sync_deletions(self.of, self.here, self.plan.timeout).await?;
                *self.unsynced = false;
                Ok(Some(present.len() as u64 - 1))
            }
            other => Err(MoveError::Here(format!("the keys could not be deleted: {other:?}"))),
        }
    }

    /// Runs the DEL in a transaction. Returns an array if it ran, and nil if a watched key has changed.
    async fn delete(&mut self, command: &[&[u8]]) -> io::Result<Value> {
        invariant!(
            command[1..].iter().all(|name| self.unsettled.contains(*name)),
            "only keys that were sent are deleted"
        );
        invariant!(self.there.is_idle() && !self.there.lacks_parts, "the target has all parts of the keys");
        invariant!(!self.there.has_unsynced, "the target has synced keys before they are deleted here");
        invariant!(self.of.deletes.try_lock().is_err(), "a cancellation cannot interrupt a deletion");
        self.here.add(&["MULTI"]);
        self.here.add(command);
        self.here.add(&["EXEC"]);
        self.here.flush().await?;
        self.here.read().await?;
        let queued = self.here.read().await?;
        Ok(match self.here.read().await? {
            Value::Array(mut replies) if !matches!(replies[..], [Value::Int(_)]) => {
                replies.pop().unwrap_or(Value::Nil)
            }
            Value::Error(_) if matches!(queued, Value::Error(_)) => queued,
            done => done,
        })
    }

    fn settled(&mut self, names: &[Bytes]) {
        for name in names {
            self.unsettled.remove(name);
        }
    }

    /// Sends some keys, and returns for each whether it existed.
    async fn copy(&mut self, names: &[Bytes]) -> Result<Vec<bool>, MoveError> {
        for name in names {
            self.here.add(&[&b"PTTL"[..], &name[..]]);
            self.here.add(&[&b"DUMP"[..], &name[..]]);
        }
        self.here.flush().await?;
        let mut sent = Vec::new();
        for name in names {
            let ttl_ms = ttl(must(self.here.read().await?)?);
            sent.push(match must(self.here.read().await?)? {
                Value::Text(payload) => {
                    self.begin(name).await?;
                    self.send_full_value(name, payload, ttl_ms).await?;
                    true
                }
                _ => {
                    if self.unsettled.contains(name) {
                        self.there.send(&messages::delete(name)).await?;
                    }
                    false
                }
            });
        }
        Ok(sent)
    }

    async fn begin(&mut self, name: &Bytes) -> Result<(), MoveError> {
        self.unsettled.insert(name.clone());
        self.there.send(&messages::delete(name)).await
    }

    fn parts(&self, total: u64) -> Parts {
        let KeyMove { timeout, bulks_max, bytes_max, .. } = *self.plan;
        // A partial value must expire eventually, but not before the rest has arrived.
        Parts { ttl: (3 * timeout).max(Duration::from_secs(15)), bulks_max, bytes_max, total }
    }

    async fn send_full_value(&mut self, name: &[u8], payload: Vec<u8>, ttl_ms: u64) -> Result<(), MoveError> {
        if self.there.is_haypile {
            return self.there.send(&messages::object(name, ttl_ms, payload)).await;
        }
        let (value, total) = decoded(&payload)?;
        let all = messages::full_value(name, value, ttl_ms, self.parts(total));
        self.send_parts(all.map_err(|why| refused(name, why))?, &mut 0).await
    }

    /// Sends parts of a collection. `sent` counts the elements that the target has received.
    async fn send_parts(&mut self, messages: Vec<Message>, sent: &mut u64) -> Result<(), MoveError> {
        for message in messages {
            let elements = messages::elements_in(&message);
            *sent += elements;
            self.there.send_part(&message, (elements > 0).then_some(*sent)).await?;
        }
        Ok(())
    }

    /// Like `copy`, for one key with a large value. Collections are read and sent in parts.
    async fn copy_large(&mut self, name: &Bytes) -> Result<Vec<bool>, MoveError> {
        let kind = text(self.here.ask(&[&b"TYPE"[..], &name[..]]).await?)?;
        let (count, scan): (_, &[u8]) = match &kind[..] {
            b"list" => ("LLEN", b""),
            b"hash" => ("HLEN", b"HSCAN"),
            b"set" => ("SCARD", b"SSCAN"),
            b"zset" => ("ZCARD", b"ZSCAN"),
            _ => return self.copy(std::slice::from_ref(name)).await,
        };
        let total = match must(self.here.ask(&[count.as_bytes(), name]).await?)? {
            Value::Int(total) => total as u64,
            other => return Err(MoveError::Here(format!("unexpected reply: {other:?}"))),
        };
        self.begin(name).await?;
        let (mut cursor, mut from, mut sent) = (b"0".to_vec(), 0, 0);
        loop {
            let flat = if scan.is_empty() {
                let (first, last) = (from.to_string(), (from + READ_AT_ONCE - 1).to_string());
                from += READ_AT_ONCE;
                texts(self.here.ask(&[&b"LRANGE"[..], &name[..], first.as_bytes(), last.as_bytes()]).await?)?
            } else {
                let count = READ_AT_ONCE.to_string();
                let page = self.here.ask(&[scan, name, &cursor, b"COUNT", count.as_bytes()]).await?;
                let Value::Array(mut page) = must(page)? else {
                    return Err(MoveError::Here("no page".into()));
                };
                let found = page.pop().map_or(Ok(Vec::new()), texts)?;
                cursor = page.pop().map_or(Ok(Vec::new()), text)?;
                found
            };
            if kind == b"hash" && !flat.is_empty() && self.has_expiring_fields(name, &flat).await? {
                // Only DUMP has their expiry.
                return self.copy(std::slice::from_ref(name)).await;
            }
            if !flat.is_empty() {
                let parts = messages::elements(name, part(&kind, flat)?, self.parts(total));
                self.send_parts(parts.map_err(|why| refused(name, why))?, &mut sent).await?;
            }
            let is_over = if scan.is_empty() { from >= total } else { cursor == b"0" };
            if is_over {
                break;
            }
        }
        let pttl = must(self.here.ask(&[&b"PTTL"[..], &name[..]]).await?)?;
        // The key may have expired meanwhile, after only a part of it was sent.
        let is_here = pttl != Value::Int(-2);
        let last = if is_here { messages::expire(name, ttl(pttl)) } else { messages::delete(name) };
        self.there.send(&last).await?;
        Ok(vec![is_here])
    }

    async fn has_expiring_fields(&mut self, name: &Bytes, flat: &[Vec<u8>]) -> Result<bool, MoveError> {
        let count = (flat.len() / 2).to_string();
        let head = [b"HPTTL", &name[..], b"FIELDS", count.as_bytes()];
        let words: Vec<&[u8]> =
            head.into_iter().chain(flat.iter().step_by(2).map(|field| &field[..])).collect();
        let Value::Array(ttls) = must(self.here.ask(&words).await?)? else { return Ok(false) };
        Ok(ttls.iter().any(|ttl| matches!(ttl, Value::Int(0..))))
    }
}

/// Waits until the deletions are on this node's disk, and on that of one replica if there is any.
pub async fn sync_deletions(
    of: &TableMoves,
    here: &mut Client<UnixStream>,
    answer_wait: Duration,
) -> Result<(), MoveError> {
    let replicas = i64::from(of.orders.replicas.nodes().iter().any(|replica| replica.facts.online));
    let words = ["WAITAOF".into(), "1".into(), replicas.to_string(), answer_wait.as_millis().to_string()];
    match must(here.ask(&words).await?)? {
        Value::Array(counts) if has_synced(&counts, replicas) => Ok(()),
        _ => Err(MoveError::Here("this node's disk, or its replica, is too slow".into())),
    }
}

/// Lets clients write again, if they are held for this move.
pub async fn release_writes(of: &TableMoves) {
    if of.holds_writes.take() {
        of.cores.hold_writes(false).await;
    }
}

/// The messages that would transfer a key to a codis-server. Empty if there is no such key.
pub async fn messages_for(
    here: &mut Client<UnixStream>,
    name: &Bytes,
    timeout: Duration,
    bulks_max: usize,
) -> Result<Vec<messages::Message>, MoveError> {
    let ttl_ms = ttl(must(here.ask(&[&b"PTTL"[..], &name[..]]).await?)?);
    let Value::Text(payload) = must(here.ask(&[&b"DUMP"[..], &name[..]]).await?)? else {
        return Ok(Vec::new());
    };
    let (value, total) = decoded(&payload)?;
    let parts = Parts { ttl: 3 * timeout, bulks_max, bytes_max: usize::MAX, total };
    let rest = messages::full_value(name, value, ttl_ms, parts).map_err(|why| refused(name, why))?;
    Ok([messages::delete(name)].into_iter().chain(rest).collect())
}

/// Decodes a DUMP payload. Returns the value and its number of elements.
fn decoded(payload: &[u8]) -> Result<(dump::Value, u64), MoveError> {
    let value = dump::decode(payload, u64::MAX);
    let value = value.map_err(|refused| MoveError::Here(format!("unexpected payload: {refused:?}")))?;
    let count = match &value {
        dump::Value::List(items) => items.len(),
        dump::Value::Set(members) => members.len(),
        dump::Value::SortedSet(members) => members.len(),
        dump::Value::Hash(fields) => fields.len(),
        dump::Value::String(_) | dump::Value::Stream(_) | dump::Value::Json(_) | dump::Value::Bloom(_) => 0,
    };
    Ok((value, count as u64))
}

/// Elements of a large collection that are read together.
const READ_AT_ONCE: u64 = 1000;

fn refused(name: &[u8], why: &str) -> MoveError {
    MoveError::Here(format!("{why}: {}", String::from_utf8_lossy(name)))
}

/// Converts a PTTL reply to the TTL of a message, in which 0 means no expiry.
fn ttl(pttl: Value) -> u64 {
    match pttl {
        Value::Int(ttl) if ttl >= 0 => (ttl as u64).max(1),
        _ => 0,
    }
}

/// Builds part of a collection from the reply to LRANGE or to a scan command.
fn part(kind: &[u8], flat: Vec<Vec<u8>>) -> Result<dump::Value, MoveError> {
    let mut flat = flat.into_iter();
    Ok(match kind {
        b"list" => dump::Value::List(flat.collect()),
        b"set" => dump::Value::Set(flat.collect()),
        b"hash" => {
            let mut fields = Vec::new();
            while let (Some(field), Some(value)) = (flat.next(), flat.next()) {
                fields.push(HashField { field, value, expire_ms: None });
            }
            dump::Value::Hash(fields)
        }
        _ => {
            let mut members = Vec::new();
            while let (Some(member), Some(score)) = (flat.next(), flat.next()) {
                let score = std::str::from_utf8(&score).ok().and_then(|score| score.parse().ok());
                members.push((member, score.ok_or_else(|| MoveError::Here("a score is no number".into()))?));
            }
            dump::Value::SortedSet(members)
        }
    })
}
