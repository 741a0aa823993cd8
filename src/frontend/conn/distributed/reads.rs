//! What a session reads beyond the rows of its keys: elements, and the names of all keys.

use super::latches::{self, Latches};
use super::shards;
use crate::conn::scope::{on_cores, with_core};
use crate::conn::transactions::messages::{Answer, Failure, GARBLED, Key, Response, TableSlot, too_large};
use crate::request::cores;
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_base::limits::distributed::{BYTES_MAX, PAGE_BYTES};
use haypile_base::slot::{Slot, TableId};
use haypile_engine::shard::latch::LatchTarget;
use haypile_engine::shard::snapshot::SnapshotSource;
use haypile_storage::store::row::Version;
use haypile_storage::store::tx::{KeyRef, Source, Subs};

/// What a name or an element takes beside its bytes.
pub(super) const ENTRY_BYTES: usize = 32;

async fn read_key(
    latches: &Latches,
    key: Key,
    job: impl FnOnce(&mut SnapshotSource<'_, '_>, KeyRef<'_>) -> Result<Answer, Stop> + Send + 'static,
) -> Response {
    if !latches.has(&key, false) {
        return Err(GARBLED.into());
    }
    let (slot, shard) = with_core(|core| {
        let (_, slot) = shards::slot_of(&core.owner.context, &key);
        (slot, core.node.map.shard_of(slot))
    });
    let names = LatchTarget::Keys(vec![key.clone()]);
    let job =
        move |source: &mut SnapshotSource<'_, '_>| job(source, KeyRef { table: key.0, slot, name: &key.1 });
    let answer = shards::read(latches.session.id, shard, names, job).await?;
    // Refuse an element that is larger than a transaction may read: it might not fit into a message on the link.
    match &answer {
        Answer::Elements { elements, .. }
            if elements.iter().any(|(sub, value)| sub.len() + value.len() > BYTES_MAX) =>
        {
            Err(too_large().into())
        }
        _ => Ok(answer),
    }
}

pub(super) async fn element(latches: &Latches, key: Key, version: Version, sub: Bytes) -> Response {
    read_key(latches, key, move |source, key| {
        let elements = source.element(key, version, &sub)?.map(|value| (sub, value)).into_iter().collect();
        Ok(Answer::Elements { elements, is_end: true })
    })
    .await
}

pub(super) async fn range(latches: &Latches, key: Key, version: Version, subs: Subs, count: u64) -> Response {
    if subs.from.is_empty() || subs.from >= subs.to {
        return Ok(Answer::Elements { elements: Vec::new(), is_end: true });
    }
    read_key(latches, key, move |source, key| {
        let (mut elements, mut bytes, mut is_end) = (Vec::new(), 0, true);
        source.scan(key, version, &subs, &mut |sub, value| {
            elements.push((Bytes::copy_from_slice(sub), Bytes::copy_from_slice(value)));
            bytes += ENTRY_BYTES + sub.len() + value.len();
            is_end = (elements.len() as u64) < count && bytes < PAGE_BYTES;
            Ok(is_end)
        })?;
        Ok(Answer::Elements { elements, is_end })
    })
    .await
}

fn check_whole(latches: &Latches) -> Result<(), Failure> {
    if latches.session.state.borrow().is_whole { Ok(()) } else { Err(GARBLED.into()) }
}

/// Reads whole slots of one shard, until they fill a page.
pub(super) async fn names(latches: &Latches, (table, first): TableSlot, prefix: Bytes) -> Response {
    check_whole(latches)?;
    let (shard, slots) = with_core(|core| {
        latches::admit(core, &[(table, first)], false, false)?;
        let (map, shard) = (&core.node.map, core.node.map.shard_of(first));
        let all = (first.0..core.owner.context.hash_of(table).slots()).map(Slot);
        let own = all.filter(|slot| map.shard_of(*slot) == shard && map.role(table, *slot).is_primary());
        Ok::<_, Failure>((shard, own.collect::<Vec<_>>()))
    })?;
    shards::read(latches.session.id, shard, LatchTarget::Table(table), move |source| {
        let (mut found, mut bytes) = (Vec::new(), 0);
        for slot in slots {
            let mut names = Vec::new();
            source.rows_with_prefix(table, slot, &prefix, &mut |_, name, head| {
                names.push((Bytes::copy_from_slice(name), (head.kind, head.expire_ms)));
                bytes += ENTRY_BYTES + name.len();
                bytes <= BYTES_MAX
            })?;
            found.push((slot, names));
            if bytes >= PAGE_BYTES {
                break;
            }
        }
        if bytes > BYTES_MAX { Err(too_large().into()) } else { Ok(Answer::Names { slots: found }) }
    })
    .await
}

pub(super) async fn count(latches: &Latches, table: TableId) -> Response {
    check_whole(latches)?;
    let tables = on_cores(cores::key_estimates()).await?.into_iter().flatten();
    Ok(Answer::Count { keys: tables.filter(|(of, _)| *of == table).map(|(_, of)| of.keys).sum() })
}
