//! Reads the entries of slots from snapshots, and their records from a log. Each function returns the work for a thread.

use super::items::{Item, Record, put_entry};
use super::streams::Output;
use crate::common::cores::Cores;
use crate::common::snapshot::snapshot;
use bytes::Bytes;
use haypile_base::invariant;
use haypile_base::knobs;
use haypile_base::slot::ShardId;
use haypile_base::slot::set::{self, TableSlots};
use haypile_engine::scheduler::messages::{ReplicationSnapshot, SlotPosition};
use haypile_replication::protocol::position::{Position, SlotName};
use haypile_storage::binlog::{self, LogError, Lsn, Reader, RealDisk, Touch, Txn, segments};
use haypile_storage::store::effects::{
    BodyError, BodyReader, Operation, Origin, SlotRange, SlotWide, encode, origin,
};
use haypile_storage::store::transaction_records::is_record;
use haypile_storage::store::{Cached, Generation, StoreError};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

/// An earlier reader is used if it must pass over no more records than this.
const SKIPPED_MAX: u64 = 100_000;

async fn snapshots(cores: &Cores, slots: &TableSlots) -> Result<Vec<ReplicationSnapshot>, String> {
    let map = cores.node.map();
    if map.assigned().is_none_or(|roles| !set::without(slots, &roles.own()).is_empty()) {
        return Err("it is no longer the primary of these slots".into());
    }
    let mut snapshots = Vec::new();
    for shard in set::each(slots).map(|(_, slot)| map.shard_of(slot)).collect::<BTreeSet<_>>() {
        snapshots.push(snapshot(cores, shard).await?);
    }
    Ok(snapshots)
}

pub async fn slots(
    cores: &Cores,
    slots: TableSlots,
) -> Result<impl FnOnce(&mut Output) -> Result<(), String> + use<>, String> {
    let (snapshots, bytes_per_second) =
        (snapshots(cores, &slots).await?, cores.config().copy_bytes_per_second);
    Ok(move |out: &mut Output| {
        out.bytes_per_second = bytes_per_second;
        snapshots.into_iter().try_for_each(|snapshot| read_snapshot(&snapshot, &slots, out))
    })
}

/// Each key has its row and then its elements, in the order of the request.
pub async fn keys(
    cores: &Cores,
    keys: BTreeMap<SlotName, Vec<Bytes>>,
) -> Result<impl FnOnce(&mut Output) -> Result<(), String> + use<>, String> {
    let snapshots = snapshots(cores, &set::of(keys.keys().copied())).await?;
    Ok(move |out: &mut Output| snapshots.iter().try_for_each(|snapshot| read_keys(snapshot, &keys, out)))
}

fn read_keys(
    snapshot: &ReplicationSnapshot,
    keys: &BTreeMap<SlotName, Vec<Bytes>>,
    out: &mut Output,
) -> Result<(), String> {
    let generations = generations(snapshot);
    snapshot.reader.with_snapshot(|view| {
        for &SlotPosition { table, slot, index, term } in &snapshot.positions {
            let Some(names) = keys.get(&(table, slot)) else { continue };
            Item::Slot((table, slot), Position { index, term }).put(&mut out.items);
            let Some(generation) = generations.get(&(table, slot)) else { continue };
            let failed = |error: StoreError| format!("slot {} of table {}: {error}", slot.0, table.0);
            for name in names {
                let mut sent = Ok(());
                let mut put = |element, key: &[u8], value: &[u8]| {
                    put_entry(&mut out.items, element, key, Some(value));
                    sent = out.send_if_full();
                    sent.is_ok()
                };
                // A lookup is much faster than the scans for elements, which these rows never have.
                if !is_record(name) {
                    view.key_entries(*generation, name, &mut put).map_err(failed)?;
                } else if let Cached::Found(row) = view.row(*generation, name).map_err(failed)? {
                    let mut value = Vec::new();
                    row.encode_into(&mut value);
                    put(false, name, &value);
                }
                sent?;
            }
        }
        Ok(())
    })
}

fn generations(snapshot: &ReplicationSnapshot) -> BTreeMap<SlotName, Generation> {
    snapshot.slots.iter().map(|(at, of)| ((at.table, at.slot), *of)).collect()
}

fn read_snapshot(snapshot: &ReplicationSnapshot, slots: &TableSlots, out: &mut Output) -> Result<(), String> {
    let generations = generations(snapshot);
    let wanted = snapshot.positions.iter().filter(|at| set::holds(slots, at.table, at.slot));
    snapshot.reader.with_snapshot(|view| {
        for &SlotPosition { table, slot, index, term } in wanted {
            Item::Slot((table, slot), Position { index, term }).put(&mut out.items);
            let Some(generation) = generations.get(&(table, slot)) else { continue };
            let (mut sent, mut last) = (Ok(()), None);
            let read = view.entries(*generation, &mut |element, key, value| {
                if knobs::are_on() {
                    let before = last.replace((element, key.to_vec()));
                    invariant!(before < last, "a restore finds the entries of {slot:?} in order");
                }
                put_entry(&mut out.items, element, key, Some(value));
                sent = out.send_if_full();
                sent.is_ok()
            });
            match read {
                Ok(()) => sent?,
                // The slots that follow may be of other tables, which must not suffer.
                Err(error) if error.is_damage() => Item::Damaged.put(&mut out.items),
                Err(error) => return Err(format!("slot {} of table {}: {error}", slot.0, table.0)),
            }
        }
        Ok(())
    })
}

pub fn log(
    cores: &Cores,
    shard: u16,
    (after, upto): (u64, u64),
    slots: TableSlots,
) -> Result<impl FnOnce(&mut Output) -> Result<(), String> + use<>, String> {
    let dir = cores.node.logs.get(usize::from(shard)).ok_or("it has no such shard")?.path();
    let upto = Lsn(upto).min(cores.published_upto(ShardId(shard)));
    let is_wanted = move |touch: &Touch| set::holds(&slots, touch.table, touch.slot);
    Ok(move |out: &mut Output| {
        let range = (Lsn(after.saturating_add(1)), upto);
        read_log(&dir, &mut None, range, out, |record, items| put_by_slot(record, &is_wanted, items))
    })
}

/// Gives `put` the records of a range, and notes the gaps in it. `reader` may be left from an earlier call.
pub fn read_log(
    dir: &Path,
    reader: &mut Option<Reader>,
    (mut from, upto): (Lsn, Lsn),
    out: &mut Output,
    put: impl Fn(&binlog::Record<'_>, &mut Vec<u8>) -> Result<(), String>,
) -> Result<(), String> {
    reader.take_if(|reader| from.0.checked_sub(reader.position().0).is_none_or(|ahead| ahead > SKIPPED_MAX));
    let mut is_old = reader.is_some();
    while from <= upto
        && let Err(error) = read_records(dir, reader, (&mut from, upto), out, &put)?
    {
        *reader = None;
        // Its segment may have been reused or moved.
        if std::mem::take(&mut is_old) {
            continue;
        }
        if !matches!(error, LogError::Gone(_)) {
            tracing::warn!(%error, "the cluster's backup or standby does without a part of this log");
        }
        Item::Gap.put(&mut out.items);
        let firsts =
            segments(&RealDisk, dir).map_err(|error| error.to_string())?.into_iter().map(|of| of.first);
        from = firsts.filter(|first| *first > from).min().unwrap_or(upto.next());
    }
    Ok(())
}

/// The inner error says why the log cannot be read at `from`.
fn read_records(
    dir: &Path,
    reader: &mut Option<Reader>,
    (from, upto): (&mut Lsn, Lsn),
    out: &mut Output,
    put: impl Fn(&binlog::Record<'_>, &mut Vec<u8>) -> Result<(), String>,
) -> Result<Result<(), LogError>, String> {
    let reader = match reader.take().map_or_else(|| Reader::open(Arc::new(RealDisk), dir, *from), Ok) {
        Ok(opened) => reader.insert(opened),
        Err(error) => return Ok(Err(error)),
    };
    loop {
        let record = match reader.next(upto) {
            Ok(Some(record)) if record.lsn < *from => continue,
            Ok(Some(record)) => record,
            end => return Ok(end.map(drop)),
        };
        invariant!(record.lsn <= upto, "{:?} lies between two cuts", record.lsn);
        put(&record, &mut out.items)?;
        *from = record.lsn.next();
        out.send_if_full()?;
    }
}

/// Puts the record's part for each slot that is wanted.
pub fn put_by_slot(
    record: &binlog::Record<'_>,
    is_wanted: impl Fn(&Touch) -> bool,
    out: &mut Vec<u8>,
) -> Result<(), String> {
    put_parts(record, is_wanted, out).map_err(|error| format!("record {}: {error}", record.lsn.0))
}

fn put_parts(
    record: &binlog::Record<'_>,
    is_wanted: impl Fn(&Touch) -> bool,
    out: &mut Vec<u8>,
) -> Result<(), BodyError> {
    let mut touches = record.touches.iter().filter(|touch| is_wanted(touch)).peekable();
    if touches.peek().is_none() {
        return Ok(());
    }
    let place =
        |touch: &Touch| ((touch.table, touch.slot), Position { index: touch.index, term: touch.term });
    if origin(record.body) == Some(Origin::COPY) {
        touches.map(place).for_each(|(slot, at)| Item::Copied(slot, at).put(out));
        return Ok(());
    }
    let body = Bytes::copy_from_slice(record.body);
    let mut put = |(slot, at), body| {
        Item::Record(Record { slot, at, time_ms: record.time_ms, cut_ms: 0, body }).put(out)
    };
    // A commit record also has the operations of other shards.
    if let ([only], None | Some(Txn::Part { .. })) = (record.touches, record.txn) {
        put(place(only), body);
        return Ok(());
    }
    let reader = BodyReader::new(body)?;
    let origin = reader.origin();
    let mut by_slot: BTreeMap<SlotName, (Position, Vec<Operation>)> =
        touches.map(place).map(|(slot, at)| (slot, (at, Vec::new()))).collect();
    for operation in reader {
        let operation = operation?;
        match operation {
            Operation::Effect(ref effect) | Operation::Patch(ref effect) => {
                if let Some((_, operations)) = by_slot.get_mut(&(effect.table, effect.slot)) {
                    operations.push(operation);
                }
            }
            Operation::SlotWide(SlotWide::Flush { table, slots }) => {
                for range in slots {
                    for (&(_, slot), (_, operations)) in
                        by_slot.range_mut((table, range.first)..=(table, range.last))
                    {
                        operations.push(Operation::SlotWide(SlotWide::Flush {
                            table,
                            slots: vec![SlotRange { first: slot, last: slot }],
                        }));
                    }
                }
            }
            // Only a node that has brought its data into the cluster has swaps. The slots are read anew without them.
            Operation::SlotWide(SlotWide::SwapTables { .. } | SlotWide::Adopt { .. }) => {
                Item::Gap.put(out);
                return Ok(());
            }
        }
    }
    for (slot, (at, operations)) in by_slot {
        put((slot, at), encode(origin, &operations).into());
    }
    Ok(())
}
