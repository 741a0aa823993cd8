//! One end of a long list, where the commands of a pipeline push or pop one item after the other. The row is changed in
//! place, and the chunk is written once for all of them.
//!
//! Does only what concerns no other chunk. Knows no command.

use super::End;
use super::chunk::{CHUNK_MAX_BYTES, Chunk, NewItems};
use super::long::{ITEM_HEAD_BYTES, decode, encode_short, items_at, order_of, sub};
use crate::types::value::Stored;
use bytes::Bytes;
use haypile_storage::store::row::{Body, Extra, ListEnds, Row};

pub struct Edge {
    pub end: End,
    order: u64,
    /// What is left of the stored chunk.
    chunk: Chunk,
    /// What was pushed since.
    fresh: NewItems,
}

impl Edge {
    /// `stored`: finds a chunk by its sub. None: it does not, or the list is in its row.
    pub fn new(row: &Row, end: End, stored: impl FnOnce(&[u8]) -> Option<Bytes>) -> Option<Edge> {
        let Body::Elements { extra: Extra::List(ends), .. } = &row.body else { return None };
        let order = match end {
            End::Head => ends.first,
            End::Tail => ends.last,
        };
        let chunk = decode(ends, order, stored(&sub(order))?).ok()?;
        (chunk.count > 0).then(|| Edge { end, order, chunk, fresh: NewItems::default() })
    }

    /// Pushes an item, if it fits into the chunk. Returns the length of the list then.
    pub fn push(&mut self, row: &mut Row, item: &[u8]) -> Option<u64> {
        // The stored chunk still has what was popped: a reader of the log must not miss that.
        if self.chunk.is_shortened()
            || !self.chunk.has_capacity_for(&self.fresh, item.len() + ITEM_HEAD_BYTES)
        {
            return None;
        }
        let (count, ends) = counts(row)?;
        let fresh = &mut self.fresh;
        let before = fresh.bytes.len();
        if fresh.count == 0 {
            fresh.bytes.reserve(CHUNK_MAX_BYTES / 4);
        }
        encode_short(item, &mut fresh.bytes);
        if self.end == End::Head {
            let added = fresh.bytes.len() - before;
            fresh.bytes.rotate_right(added);
        }
        fresh.count += 1;
        *count += 1;
        *items_at(ends, self.order) += 1;
        Some(*count)
    }

    /// Pops an item, if nothing but the row has to say so.
    pub fn pop(&mut self, row: &mut Row) -> Option<Bytes> {
        let (count, ends) = counts(row)?;
        // Only the head of an only chunk may have popped items.
        let is_rewritten = self.end == End::Tail && ends.first == ends.last;
        if self.fresh.count > 0 || self.chunk.count == 1 || is_rewritten {
            return None;
        }
        let left = self.chunk.count - 1;
        let at = if self.end == End::Head { 0 } else { left };
        let item = self.chunk.share(Stored::decode(self.chunk.text(at).ok()?).ok()?.inline()?);
        self.chunk.shorten(self.end, left).ok()?;
        *count -= 1;
        *items_at(ends, self.order) = left;
        Some(item)
    }

    /// The chunk with what was pushed, if anything was.
    pub fn grown(&self) -> Option<Bytes> {
        (self.fresh.count > 0).then(|| self.chunk.with(self.end, &self.fresh).bytes().clone())
    }
}

/// Whether nothing was popped from a chunk since it was stored. `sub`: that of an end of the list.
pub fn is_whole(row: &Row, sub: &[u8], stored: &[u8]) -> bool {
    let Body::Elements { extra: Extra::List(mut ends), .. } = row.body else { return false };
    let has_all = |order| Ok(Chunk::count_of(stored)? == *items_at(&mut ends, order));
    order_of(sub).and_then(has_all).unwrap_or(false)
}

/// The length of a long list, and its ends.
fn counts(row: &mut Row) -> Option<(&mut u64, &mut ListEnds)> {
    match &mut row.body {
        Body::Elements { count, extra: Extra::List(ends), .. } => Some((count, ends)),
        _ => None,
    }
}
