//! Builds a list that may be larger than memory, from head to tail.

use super::chunk::{Chunk, NewItems};
use super::long::{ORDER_GAP, ORDER_START, encode_short, steps, sub};
use super::{End, List};
use crate::types::counted::NewBuckets;
use crate::types::map::{INLINE_MAX, INLINE_MAX_BYTES};
use crate::types::packed::put_text;
use crate::types::value::{self, VALUE_INLINE_MAX_BYTES};
use haypile_base::error::Stop;
use haypile_storage::store::row::{Body, Extra, Kind, ListEnds, Row};
use haypile_storage::store::tx::{KeyRef, NewValue, Tx};

pub(crate) struct Builder<'k> {
    key: KeyRef<'k>,
    count: u64,
    bytes: usize,
    /// All items, while they may fit in the row.
    few: Vec<Vec<u8>>,
    value: NewValue,
    ends: ListEnds,
    /// The items of the last chunk.
    fresh: NewItems,
    buckets: NewBuckets,
}

impl<'k> Builder<'k> {
    pub fn new(tx: &mut Tx<'_>, key: KeyRef<'k>) -> Builder<'k> {
        let ends = ListEnds { first: ORDER_START, last: ORDER_START, ..ListEnds::default() };
        let (few, fresh, buckets) = Default::default();
        Builder { key, count: 0, bytes: 0, few, value: NewValue::new(tx, key), ends, fresh, buckets }
    }

    fn is_short(&self) -> bool {
        self.count <= INLINE_MAX && self.bytes <= INLINE_MAX_BYTES
    }

    pub fn add(&mut self, tx: &mut Tx<'_>, item: &[u8]) -> Result<(), Stop> {
        (self.count, self.bytes) = (self.count + 1, self.bytes + item.len());
        if self.is_short() {
            self.few.push(item.to_vec());
            return Ok(());
        }
        std::mem::take(&mut self.few).iter().try_for_each(|item| self.put(tx, item))?;
        self.put(tx, item)
    }

    fn put(&mut self, tx: &mut Tx<'_>, item: &[u8]) -> Result<(), Stop> {
        let mut text = Vec::new();
        if item.len() <= VALUE_INLINE_MAX_BYTES {
            encode_short(item, &mut text);
        } else {
            tx.spend(steps(1, item.len()))?;
            put_text(&mut text, &value::put_pieces(&mut self.value, self.ends.next_piece, item)?);
            self.ends.next_piece += 1;
        }
        if !Chunk::empty().has_capacity_for(&self.fresh, text.len()) {
            let items = self.put_chunk(tx)?;
            if self.ends.last != self.ends.first {
                let put = &mut |sub: &[u8], bucket| self.value.put(sub, bucket);
                self.buckets.add(&self.ends.last.to_be_bytes(), items, put)?;
            }
            self.ends.last += ORDER_GAP;
        }
        self.fresh.add(&mut text);
        Ok(())
    }

    /// Returns how many items the chunk has.
    fn put_chunk(&mut self, tx: &mut Tx<'_>) -> Result<u64, Stop> {
        let (chunk, order) =
            (Chunk::empty().with(End::Tail, &std::mem::take(&mut self.fresh)), self.ends.last);
        tx.spend(steps(chunk.count, chunk.bytes().len()))?;
        *super::long::items_at(&mut self.ends, order) = chunk.count;
        self.value.put(&sub(order), chunk.bytes().clone()).map(|()| chunk.count)
    }

    /// Replaces whatever the key holds, or deletes it if there are no items. Returns their number.
    pub fn finish(mut self, tx: &mut Tx<'_>) -> Result<u64, Stop> {
        if self.is_short() {
            return List::replace(tx, self.key, self.few.iter().map(Vec::as_slice));
        }
        self.put_chunk(tx)?;
        let Builder { key, count, mut value, ends, buckets, .. } = self;
        if ends.last - ends.first > ORDER_GAP {
            buckets.finish(&mut |sub, bucket| value.put(sub, bucket))?;
        }
        let existed = tx.row(key)?.is_some();
        let body = Body::Elements { version: value.finish(tx)?, count, extra: Extra::List(ends) };
        tx.put(key, Row::new(Kind::List, body), Some(existed));
        Ok(count)
    }
}
