//! The body of the commit record that a replica logs for records of its primary: a copy of those records.
//!
//! Each is stored as an element in a slot that no table has, so whatever reads the log for the slots of a shard skips
//! it, in earlier releases too. "Log body" in the store's FORMAT.md has the layout.

use super::messages::replication::{ShardBatch, Share};
use bytes::{Buf, BufMut, Bytes};
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_base::value::Blob;
use haypile_storage::binlog::Touch;
use haypile_storage::store::effects::{BodyError, BodyReader, BodyWriter, Operation, Origin};
use haypile_storage::store::row::Version;
use haypile_storage::store::tx::{Change, Effect};
use rustc_hash::FxHashSet;
use std::collections::VecDeque;

/// The slot of the copies.
pub const NO_SLOT: Slot = Slot(u16::MAX);
const TOUCH_BYTES: usize = 22;

/// Only what recovery needs is copied: the shared batches, and those that come before them in their slots.
pub fn encode(shares: &[Share]) -> Bytes {
    let of_share = |share: &Share| {
        let shard = share.shard;
        needed(&share.batches).into_iter().map(move |batch| element(shard, batch)).collect::<Vec<_>>()
    };
    let effects: Vec<Effect> = shares.iter().flat_map(of_share).collect();
    let mut body = Vec::new();
    BodyWriter::new(&mut body, Origin::TRANSACTION).effects(&effects);
    body.into()
}

/// At least the bytes that these batches take in a log, or in the body of a commit record.
pub fn size_bytes(batches: &VecDeque<ShardBatch>) -> u64 {
    const FRAME_BYTES: usize = 64;
    batches
        .iter()
        .map(|batch| (FRAME_BYTES + batch.touches.len() * TOUCH_BYTES + batch.body.len()) as u64)
        .sum()
}

fn needed(batches: &VecDeque<ShardBatch>) -> Vec<&ShardBatch> {
    let (mut slots, mut needed) = (FxHashSet::default(), Vec::new());
    for batch in batches.iter().rev() {
        let touched = || batch.touches.iter().map(|touch| (touch.table, touch.slot));
        if batch.shared || touched().any(|slot| slots.contains(&slot)) {
            slots.extend(touched());
            needed.push(batch);
        }
    }
    needed.reverse();
    needed
}

fn element(shard: ShardId, batch: &ShardBatch) -> Effect {
    let mut touches = Vec::with_capacity(batch.touches.len() * TOUCH_BYTES);
    for touch in &batch.touches {
        touches.put_u32_le(touch.table.0);
        touches.put_u16_le(touch.slot.0);
        touches.put_u64_le(touch.index);
        touches.put_u64_le(touch.term);
    }
    let (version, value) = (Version(shard.0.into()), Some(batch.body.clone()));
    let change = Change::Element { version, sub: touches.into(), value };
    Effect { table: TableId(0), slot: NO_SLOT, name: Blob::from(""), change, existed: None }
}

/// The touches and bodies of one shard's records, in order. Empty for the commit record of a client's command.
pub(super) fn decode(body: Bytes, shard: ShardId) -> Result<Vec<(Vec<Touch>, Bytes)>, BodyError> {
    let touch = |mut bytes: &[u8]| Touch {
        table: TableId(bytes.get_u32_le()),
        slot: Slot(bytes.get_u16_le()),
        index: bytes.get_u64_le(),
        term: bytes.get_u64_le(),
    };
    let mut records = Vec::new();
    for operation in BodyReader::new(body)? {
        let Operation::Effect(Effect { slot: NO_SLOT, change, .. }) = operation? else { break };
        match change {
            Change::Element { version, .. } if version != Version(shard.0.into()) => {}
            Change::Element { sub, value: Some(body), .. } if sub.len().is_multiple_of(TOUCH_BYTES) => {
                records.push((sub.chunks(TOUCH_BYTES).map(touch).collect(), body));
            }
            _ => return Err(BodyError("a commit record has no valid copy of a primary's record")),
        }
    }
    Ok(records)
}

#[cfg(test)]
mod tests {
    use super::super::messages::replication::LinkId;
    use super::*;
    use haypile_base::slot::CoreId;
    use haypile_storage::binlog::Lsn;

    fn batch(name: &'static str, slots: &[u16], shared: bool) -> ShardBatch {
        let touch = |slot: &u16| Touch { table: TableId(3), slot: Slot(*slot), index: 7, term: 1 << 50 };
        let (touches, body) = (slots.iter().map(touch).collect(), Bytes::from(name));
        ShardBatch { stream: ShardId(0), lsn: 1, touches, body, operations: 1, elements: false, shared }
    }

    #[test]
    fn a_shard_gets_back_its_shared_records_and_all_that_they_build_on() {
        let link = LinkId { core: CoreId(0), ticket: 1 };
        let share = |shard, batches: &[ShardBatch]| Share {
            shard: ShardId(shard),
            after: Lsn::ZERO,
            batches: batches.iter().cloned().collect(),
            link,
            driver: link,
        };
        let batches = [
            batch("before the one before", &[1], false),
            batch("elsewhere", &[9], false),
            batch("before", &[1, 2], false),
            batch("shared", &[2], true),
            batch("later", &[2], false),
        ];
        let body = encode(&[share(0, &[batch("other", &[5], true)]), share(2, &batches)]);
        let expected = [0, 2, 3].map(|at| (batches[at].touches.to_vec(), batches[at].body.clone()));
        assert_eq!(decode(body, ShardId(2)).unwrap(), expected);
    }
}
