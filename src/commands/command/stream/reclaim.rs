//! XREADGROUP with CLAIM: before it reads new entries, it takes over pending ones that have been idle long enough.

use super::{entry_reply, open_consumer};
use crate::types::stream::{Entry, Group, Pending, PendingRange, Stream};
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_base::limits::CLAIM_RETRY_MS;
use haypile_base::resp::reply::Reply;
use haypile_storage::store::row::StreamId;
use haypile_storage::store::tx::Tx;
use std::collections::BTreeMap;

/// So many pending entries are read at once.
const BATCH: u64 = 1000;

pub struct Claimed {
    pub replies: Vec<Reply>,
    /// After how many milliseconds a client that waits should look again.
    pub retry_ms: u64,
}

/// An entry with its idle time and its earlier deliveries.
pub fn reply(entry: &Entry, idle_ms: u64, deliveries: u64) -> Result<Reply, Stop> {
    let mut reply = entry_reply(entry)?;
    if let Reply::Array(parts) = &mut reply {
        parts.extend([idle_ms, deliveries].map(Reply::count));
    }
    Ok(reply)
}

/// Claims the `count` entries that have been idle longest. They are stored by id, so all are looked at.
pub fn claim(
    tx: &mut Tx<'_>,
    (stream, group): (&Stream<'_>, &mut Group<'_>),
    consumer: &[u8],
    min_idle_ms: u64,
    count: u64,
) -> Result<Claimed, Stop> {
    let now_ms = tx.now_ms();
    // An entry that is delivered from now on is not due sooner.
    let (mut oldest, mut retry_ms, mut next) = (BTreeMap::new(), min_idle_ms, Some(StreamId::MIN));
    while let Some(from) = next {
        let batch = group.pending(tx, PendingRange { from, count: BATCH, ..PendingRange::ALL })?;
        next = batch.last().filter(|_| batch.len() as u64 == BATCH).and_then(|(id, _)| id.next());
        for (id, pending) in batch {
            let idle_ms = now_ms.saturating_sub(pending.delivered_ms);
            if idle_ms < min_idle_ms {
                retry_ms = retry_ms.min(min_idle_ms - idle_ms);
            } else if id >= stream.head.first_id {
                oldest.insert((pending.delivered_ms, id), pending);
            }
        }
        keep_existing(tx, stream, &mut oldest, count)?;
    }
    let mut replies = Vec::new();
    tx.for_each_together(oldest, |tx, ((delivered_ms, id), before)| {
        let Some(entry) = stream.get(tx, id)? else { return Ok(()) };
        open_consumer(tx, group, consumer, true)?;
        let (deliveries, consumer) =
            (Pending::delivered_again(before.deliveries), Bytes::copy_from_slice(consumer));
        group.assign(
            tx,
            id,
            Some(&before),
            &Pending { delivered_ms: now_ms, deliveries, consumer: Some(consumer) },
        )?;
        replies.push(reply(&entry, now_ms.saturating_sub(delivered_ms), before.deliveries)?);
        Ok(())
    })?;
    Ok(Claimed { replies, retry_ms: retry_ms.clamp(*CLAIM_RETRY_MS.start(), *CLAIM_RETRY_MS.end()) })
}

/// Shortens the candidates to the first `count` whose entries have not been deleted.
fn keep_existing(
    tx: &mut Tx<'_>,
    stream: &Stream<'_>,
    oldest: &mut BTreeMap<(u64, StreamId), Pending>,
    count: u64,
) -> Result<(), Stop> {
    if oldest.len() as u64 > count {
        for ((delivered_ms, id), pending) in std::mem::take(oldest) {
            let is_kept = (oldest.len() as u64) < count
                && (id > stream.head.max_deleted_id || stream.get(tx, id)?.is_some());
            oldest.extend(is_kept.then_some(((delivered_ms, id), pending)));
        }
    }
    Ok(())
}
