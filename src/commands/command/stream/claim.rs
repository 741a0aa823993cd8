//! XCLAIM and XAUTOCLAIM: assign pending entries to another consumer of the group.

use super::group::idle_since;
use super::{ONE_KEY, entry_reply, group_of, id, open_consumer};
use crate::command::{KeyCommand, Spec, flag, name_fits};
use crate::types::stream::{Group, Pending, PendingRange, Stream};
use bytes::Bytes;
use haypile_base::error::{ClientError, Stop};
use haypile_base::resp::args::Args;
use haypile_base::resp::number::parse_i64;
use haypile_base::resp::reply::Reply;
use haypile_base::util::quoted;
use haypile_storage::store::row::StreamId;
use haypile_storage::store::tx::Tx;

pub const COMMANDS: &[KeyCommand] = &[
    Spec::of(ONE_KEY, "xclaim", -6, flag::WRITE | flag::FAST)
        .complexity("O(N) where N is the number of ids")
        .summary("Gives pending entries to another consumer")
        .run(xclaim),
    Spec::of(ONE_KEY, "xautoclaim", -6, flag::WRITE | flag::FAST)
        .since("6.2.0")
        .complexity("O(N) where N is the number of entries looked at")
        .summary("Gives pending entries, from an id on, to another consumer")
        .run(xautoclaim),
];

/// Parameters of a claim.
struct Claim {
    consumer: Bytes,
    /// Claim only entries last delivered at this time or earlier.
    until_ms: u64,
    delivered_ms: u64,
    retry_count: Option<u64>,
    /// Also claim entries that are not pending.
    force: bool,
    just_id: bool,
}

impl Claim {
    /// Claims an entry, unless it is too young, not pending, or deleted from the stream.
    fn claim(
        &self,
        tx: &mut Tx<'_>,
        stream: &Stream<'_>,
        group: &mut Group<'_>,
        id: StreamId,
        before: Option<Pending>,
    ) -> Result<Claimed, Stop> {
        let Some(entry) = stream.get(tx, id)? else { return Ok(Claimed::Deleted) };
        let deliveries = match &before {
            Some(before) if before.delivered_ms > self.until_ms => return Ok(Claimed::Left),
            Some(before) => before.deliveries,
            None if self.force => 1,
            None => return Ok(Claimed::Left),
        };
        let deliveries = match self.retry_count {
            Some(count) => count,
            None if self.just_id => deliveries,
            None => Pending::delivered_again(deliveries),
        };
        open_consumer(tx, group, &self.consumer, true)?;
        let now =
            Pending { delivered_ms: self.delivered_ms, deliveries, consumer: Some(self.consumer.clone()) };
        group.assign(tx, id, before.as_ref(), &now)?;
        Ok(Claimed::Taken(if self.just_id { id::reply(id) } else { entry_reply(&entry)? }))
    }
}

enum Claimed {
    Taken(Reply),
    /// Delivered too recently, or not pending.
    Left,
    /// Deleted from the stream.
    Deleted,
}

fn int_or(arg: &[u8], command: &str, what: &str) -> Result<i64, ClientError> {
    parse_i64(arg).ok_or_else(|| ClientError::new(format!("ERR Invalid {what} argument for {command}")))
}

/// Parses the options of XCLAIM; also returns the value of LASTID.
fn options(tx: &Tx<'_>, args: &Args<'_>, mut at: usize) -> Result<(Claim, StreamId), ClientError> {
    let now_ms = tx.now_ms() as i64;
    let (mut delivered_ms, mut retry_count, mut last_id) = (None, None, StreamId::MIN);
    let (mut force, mut just_id) = (false, false);
    while at < args.len() {
        let more = at + 1 < args.len();
        let value = |what| int_or(args.get(at + 1), "XCLAIM", what);
        let mut taken = 2;
        if args.is(at, "force") {
            (force, taken) = (true, 1);
        } else if args.is(at, "justid") {
            (just_id, taken) = (true, 1);
        } else if args.is(at, "idle") && more {
            delivered_ms = Some(now_ms.wrapping_sub(value("IDLE option")?));
        } else if args.is(at, "time") && more {
            delivered_ms = Some(value("TIME option")?);
        } else if args.is(at, "retrycount") && more {
            retry_count = u64::try_from(value("RETRYCOUNT option")?).ok();
        } else if args.is(at, "lastid") && more {
            last_id = id::id(args.get(at + 1))?;
        } else {
            let given = quoted(args.get(at));
            return Err(ClientError::new(format!("ERR Unrecognized XCLAIM option '{given}'")));
        }
        at += taken;
    }
    // An impossible time is replaced by the current one.
    let delivered_ms = delivered_ms.filter(|ms| (0..=now_ms).contains(ms)).unwrap_or(now_ms).unsigned_abs();
    let consumer = Bytes::copy_from_slice(name_fits(args.get(3))?);
    Ok((Claim { consumer, until_ms: u64::MAX, delivered_ms, retry_count, force, just_id }, last_id))
}

fn xclaim(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let (stream, mut group) = group_of(tx, tx.key(args.get(1)), name_fits(args.get(2))?, "")?;
    let idle_ms = int_or(args.get(4), "XCLAIM", "min-idle-time")?;
    let ids: Vec<StreamId> = args.iter(5).map_while(|arg| id::id(arg).ok()).collect();
    let (claim, last_id) = options(tx, args, 5 + ids.len())?;
    let claim = Claim { until_ms: idle_since(idle_ms, tx.now_ms()), ..claim };
    group.head.last_id = group.head.last_id.max(last_id);
    open_consumer(tx, &mut group, &claim.consumer, false)?;
    let mut claimed = Vec::new();
    for id in ids {
        let before = group.pending_at(tx, id)?;
        match claim.claim(tx, &stream, &mut group, id, before.clone())? {
            Claimed::Taken(reply) => claimed.push(reply),
            Claimed::Left => {}
            Claimed::Deleted => {
                if let Some(before) = before {
                    group.release(tx, id, &before)?;
                }
            }
        }
    }
    group.save(tx);
    Ok(Reply::Array(claimed))
}

fn xautoclaim(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    /// Number of pending entries to visit for each one that may be claimed.
    const ATTEMPTS: u64 = 10;
    const COUNT_MAX: i64 = i64::MAX / 16;
    let idle_ms = int_or(args.get(4), "XAUTOCLAIM", "min-idle-time")?;
    let mut next = Some(id::start(args.get(5))?);
    let (mut count, mut just_id, mut at) = (100, false, 6);
    while at < args.len() {
        if args.is(at, "count") && at + 1 < args.len() {
            let given = parse_i64(args.get(at + 1)).filter(|count| (1..=COUNT_MAX).contains(count));
            count = given.ok_or(ClientError::fixed("ERR COUNT must be > 0"))?.unsigned_abs();
            at += 1;
        } else if args.is(at, "justid") {
            just_id = true;
        } else {
            return Err(ClientError::SYNTAX.into());
        }
        at += 1;
    }
    let (stream, mut group) = group_of(tx, tx.key(args.get(1)), name_fits(args.get(2))?, "")?;
    let consumer = Bytes::copy_from_slice(name_fits(args.get(3))?);
    let (until_ms, delivered_ms) = (idle_since(idle_ms, tx.now_ms()), tx.now_ms());
    let claim = Claim { consumer, until_ms, delivered_ms, retry_count: None, force: false, just_id };
    open_consumer(tx, &mut group, &claim.consumer, false)?;
    let (mut claimed, mut deleted, mut attempts) = (Vec::new(), Vec::new(), count * ATTEMPTS);
    'all: while let Some(from) = next.take() {
        // One more than can be claimed, to know the next cursor.
        let wanted = count.min(attempts) + 1;
        let batch = group.pending(tx, PendingRange { from, count: wanted, ..PendingRange::ALL })?;
        let more = batch.len() as u64 == wanted;
        for (id, before) in batch {
            if count == 0 || attempts == 0 {
                next = Some(id);
                break 'all;
            }
            attempts -= 1;
            next = id.next().filter(|_| more);
            match claim.claim(tx, &stream, &mut group, id, Some(before.clone()))? {
                Claimed::Taken(reply) => claimed.push(reply),
                Claimed::Left => continue,
                Claimed::Deleted => {
                    group.release(tx, id, &before)?;
                    deleted.push(id::reply(id));
                }
            }
            count -= 1;
        }
    }
    group.save(tx);
    let next = next.unwrap_or(StreamId::MIN);
    Ok(Reply::Array(vec![id::reply(next), Reply::Array(claimed), Reply::Array(deleted)]))
}
