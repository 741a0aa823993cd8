//! A list in chunks. The first and the last chunk are the *ends*; only the chunks between them are counted in
//! buckets.
//!
//! A push writes one chunk. A pop writes only the row, which stores how many items each end has left. The
//! buckets change only when a chunk becomes an end or stops being one. Layout: store/FORMAT.md, "Lists". Knows
//! nothing of rows.

use super::End;
use super::chunk::{Chunk, Item, ItemLocation, NewItems, matching};
use crate::types::counted::Counted;
use crate::types::packed::{damaged, put_number, put_text};
use crate::types::value::{self, PieceLocation, VALUE_INLINE_MAX_BYTES};
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_storage::store::row::{ListEnds, Version};
use haypile_storage::store::tx::{KeyRef, Sub, Subs, Tx, sub_of};
use std::ops::Range;

const TAG: u8 = 1;
const TAG_BUCKET: u8 = 3;
/// The order of a list's first chunk, and the distance between chunks that are added at an end. The gap can be
/// halved twenty times by chunks that are inserted between two others.
pub(super) const ORDER_START: u64 = 1 << 63;
pub(super) const ORDER_GAP: u64 = 1 << 20;

/// A list in chunks. It may be empty only after its last item was removed.
#[derive(Clone, Copy, Debug)]
pub struct Long<'k> {
    pub key: KeyRef<'k>,
    pub version: Version,
    pub count: u64,
    pub ends: ListEnds,
}

/// The sub of the chunk with this order.
pub(super) fn sub(order: u64) -> Sub {
    sub_of(TAG, order.to_be_bytes(), &[])
}

/// All chunks from this order on.
pub(super) fn subs(from: u64, backward: bool) -> Subs {
    let from = sub(from);
    if backward {
        let mut behind = from;
        behind.push(0);
        Subs::new(&[TAG], &behind).backward()
    } else {
        Subs::new(&from, &[TAG + 1])
    }
}

pub(super) fn order_of(sub: &[u8]) -> Result<u64, Stop> {
    sub.get(1..).and_then(|order| order.try_into().ok()).map(u64::from_be_bytes).ok_or_else(damaged)
}

/// Decodes a stored chunk, without the items that were popped from it.
pub(super) fn decode(ends: &ListEnds, order: u64, stored: Bytes) -> Result<Chunk, Stop> {
    let mut chunk = Chunk::decode(stored)?;
    match order {
        _ if order == ends.first => chunk.shorten(End::Head, ends.first_items)?,
        _ if order == ends.last => chunk.shorten(End::Tail, ends.last_items)?,
        _ => {}
    }
    Ok(chunk)
}

/// The number of items of an end. The only chunk of a list counts as its first.
pub(super) fn items_at(ends: &mut ListEnds, order: u64) -> &mut u64 {
    if order == ends.first { &mut ends.first_items } else { &mut ends.last_items }
}

/// Most bytes that an item takes in its chunk beside itself.
pub const ITEM_HEAD_BYTES: usize = 4;

/// Appends the encoding of an item that is not stored in pieces.
pub(super) fn encode_short(item: &[u8], out: &mut Vec<u8>) {
    out.reserve(item.len() + ITEM_HEAD_BYTES);
    put_number(out, value::short_len(item) as u64);
    value::encode_short(item, None, out);
}

/// The steps that it costs to visit items and to copy bytes; the same scale as for long strings.
pub(super) fn steps(items: u64, bytes: usize) -> u32 {
    const ITEMS_PER_STEP: u64 = 8;
    const BYTES_PER_STEP: usize = 512;
    let steps = items / ITEMS_PER_STEP + (bytes / BYTES_PER_STEP) as u64;
    u32::try_from(steps).unwrap_or(u32::MAX)
}

impl<'k> Long<'k> {
    /// Creates a list of these items, of which there must be at least one, under a new version.
    pub fn create<'i>(
        tx: &mut Tx<'_>,
        key: KeyRef<'k>,
        items: &mut dyn Iterator<Item = &'i [u8]>,
    ) -> Result<Long<'k>, Stop> {
        let ends = ListEnds { first: ORDER_START, last: ORDER_START, ..ListEnds::default() };
        let mut list = Long { key, version: tx.new_version(key)?, count: 0, ends };
        list.fill(tx, End::Tail, Chunk::empty(), items)?;
        Ok(list)
    }

    pub fn item_location(&self) -> ItemLocation<'k> {
        Some((self.key, self.version))
    }

    pub(super) fn buckets(&self) -> Counted<'k> {
        let ListEnds { first, last, .. } = self.ends;
        Counted::new(self.key, self.version, TAG, Chunk::count_of)
            .between(&first.to_be_bytes(), &last.to_be_bytes())
    }

    pub(super) fn chunk(&self, tx: &mut Tx<'_>, order: u64) -> Result<Chunk, Stop> {
        let stored = tx.element(self.key, self.version, &sub(order))?.ok_or_else(damaged)?;
        decode(&self.ends, order, stored)
    }

    /// Number of items in a stored chunk, without those that were popped from it.
    pub(super) fn items(&self, order: u64, stored: &[u8]) -> Result<u64, Stop> {
        match order {
            _ if order == self.ends.first => Ok(self.ends.first_items),
            _ if order == self.ends.last => Ok(self.ends.last_items),
            _ => Chunk::count_of(stored),
        }
    }

    fn put(&self, tx: &mut Tx<'_>, order: u64, chunk: Option<&Chunk>) {
        tx.put_element(self.key, self.version, &sub(order), chunk.map(|chunk| chunk.bytes().clone()));
    }

    fn order(&self, end: End) -> u64 {
        match end {
            End::Head => self.ends.first,
            End::Tail => self.ends.last,
        }
    }

    /// Whether the list has only one chunk.
    pub fn has_one_chunk(&self) -> bool {
        self.ends.first == self.ends.last
    }

    /// Number of items in the chunks between the ends.
    fn between(&self) -> u64 {
        self.count.saturating_sub(self.ends.first_items + self.ends.last_items)
    }

    fn set_items(&mut self, order: u64, items: u64) {
        *items_at(&mut self.ends, order) = items;
    }

    /// Appends the encoding of an item; stores the pieces of a long one.
    fn encode(&mut self, tx: &mut Tx<'_>, item: &[u8], out: &mut Vec<u8>) -> Result<(), Stop> {
        if item.len() <= VALUE_INLINE_MAX_BYTES {
            encode_short(item, out);
            return Ok(());
        }
        let mut place =
            PieceLocation { key: self.key, version: self.version, next_piece: &mut self.ends.next_piece };
        let mut stored = Vec::new();
        value::encode(tx, &mut place, item, None, &mut stored)?;
        put_text(out, &stored);
        Ok(())
    }

    pub fn push(
        &mut self,
        tx: &mut Tx<'_>,
        end: End,
        items: &mut dyn Iterator<Item = &[u8]>,
    ) -> Result<(), Stop> {
        let chunk = self.chunk(tx, self.order(end))?;
        self.fill(tx, end, chunk, items)
    }

    /// Adds items at an end whose chunk is `chunk`. Stores full chunks and begins new ones.
    fn fill(
        &mut self,
        tx: &mut Tx<'_>,
        end: End,
        mut chunk: Chunk,
        items: &mut dyn Iterator<Item = &[u8]>,
    ) -> Result<(), Stop> {
        let (mut fresh, mut text) = (NewItems::default(), Vec::new());
        for item in items {
            text.clear();
            self.encode(tx, item, &mut text)?;
            if !chunk.has_capacity_for(&fresh, text.len()) {
                self.put_joined(tx, end, &chunk, &mut fresh)?;
                self.begin(tx, end)?;
                (chunk, fresh) = (Chunk::empty(), NewItems::default());
            }
            fresh.add(&mut text);
            self.count += 1;
        }
        self.put_joined(tx, end, &chunk, &mut fresh)
    }

    /// Stores the chunk at an end with more items, which are in the order in which they were pushed.
    fn put_joined(
        &mut self,
        tx: &mut Tx<'_>,
        end: End,
        chunk: &Chunk,
        fresh: &mut NewItems,
    ) -> Result<(), Stop> {
        // Even without new items, a chunk from which items were popped must be rewritten before it stops being
        // an end.
        if fresh.count == 0 && !chunk.is_shortened() {
            return Ok(());
        }
        if end == End::Head && fresh.count > 1 {
            fresh.reverse()?;
        }
        let joined = chunk.with(end, fresh);
        tx.spend(steps(fresh.count, joined.bytes().len()))?;
        self.put(tx, self.order(end), Some(&joined));
        self.set_items(self.order(end), joined.count);
        Ok(())
    }

    /// Prepares an end for a new chunk. The old end is counted in the buckets from now on, unless it is also
    /// the other end.
    fn begin(&mut self, tx: &mut Tx<'_>, end: End) -> Result<(), Stop> {
        let beyond = |order: u64| match end {
            End::Head => order.checked_sub(ORDER_GAP),
            End::Tail => order.checked_add(ORDER_GAP),
        };
        if beyond(self.order(end)).is_none() {
            self.renumber(tx, self.order(end))?;
        }
        let order = beyond(self.order(end)).ok_or_else(damaged)?;
        let (has_one_chunk, ListEnds { first, last, first_items, last_items, .. }) =
            (self.has_one_chunk(), self.ends);
        match end {
            End::Head => (self.ends.first, self.ends.first_items) = (order, 0),
            End::Tail => (self.ends.last, self.ends.last_items) = (order, 0),
        }
        match end {
            End::Head if has_one_chunk => self.ends.last_items = first_items,
            End::Tail if has_one_chunk => {}
            End::Head => self.buckets().insert(tx, &first.to_be_bytes(), first_items)?,
            End::Tail => self.buckets().insert(tx, &last.to_be_bytes(), last_items)?,
        }
        Ok(())
    }

    /// Removes up to `most` items from an end, and appends them to `out` in the order of removal.
    pub fn take(
        &mut self,
        tx: &mut Tx<'_>,
        end: End,
        most: u64,
        mut out: Option<&mut Vec<Bytes>>,
    ) -> Result<(), Stop> {
        let mut left = most.min(self.count);
        while left > 0 {
            if out.is_none()
                && let Some(dropped) = self.drop_unread(tx, end, left)?
            {
                left -= dropped;
                continue;
            }
            let order = self.order(end);
            let chunk = self.chunk(tx, order)?;
            let taken = left.min(chunk.count);
            let range = match end {
                End::Head => 0..taken,
                End::Tail => chunk.count - taken..chunk.count,
            };
            let out_len = out.as_ref().map_or(0, |out| out.len());
            for text in chunk.texts(range.clone())? {
                let item = Item::new(&chunk, text?, self.item_location());
                if let Some(out) = &mut out {
                    out.push(item.read(tx)?);
                }
                item.delete_pieces(tx)?;
            }
            if let (Some(out), End::Tail) = (&mut out, end) {
                out[out_len..].reverse();
            }
            tx.spend(steps(taken, chunk.items_bytes()))?;
            left -= taken;
            if taken < chunk.count && !(self.has_one_chunk() && end == End::Tail) {
                self.set_items(order, chunk.count - taken);
                self.count -= taken;
                continue;
            }
            let rest = chunk.splice(range, &NewItems::default())?;
            self.write(tx, order, chunk.count, rest)?;
        }
        Ok(())
    }

    /// Removes up to `most` items from the chunk at an end without reading it, and returns their number. None: the
    /// chunk must be read, because its items may have pieces or it must be rewritten.
    fn drop_unread(&mut self, tx: &mut Tx<'_>, end: End, most: u64) -> Result<Option<u64>, Stop> {
        let order = self.order(end);
        let items = *items_at(&mut self.ends, order);
        // Only the head of an only chunk may have popped items.
        let is_rewritten = self.has_one_chunk() && end == End::Tail;
        if self.ends.next_piece > 0 || is_rewritten || items == 0 {
            return Ok(None);
        }
        let dropped = most.min(items);
        tx.spend(1 + steps(dropped, 0))?;
        self.count -= dropped;
        if dropped < items {
            self.set_items(order, items - dropped);
        } else {
            self.drop_chunk(tx, order, items)?;
        }
        Ok(Some(dropped))
    }

    /// Replaces the item at `index`, which must exist.
    pub fn set(&mut self, tx: &mut Tx<'_>, index: u64, item: &[u8]) -> Result<(), Stop> {
        let (mut walk, at) = self.walk(tx, index, false, 1)?;
        let (order, chunk) = walk.next(tx, self)?.ok_or_else(damaged)?;
        Item::new(&chunk, chunk.text(at)?, self.item_location()).delete_pieces(tx)?;
        self.change(tx, order, &chunk, at..at + 1, item)
    }

    /// Inserts an item beside the first one that equals `pivot`; returns false if there is none.
    pub fn insert(&mut self, tx: &mut Tx<'_>, pivot: &[u8], behind: bool, item: &[u8]) -> Result<bool, Stop> {
        let (mut walk, _) = self.walk(tx, 0, false, u64::MAX)?;
        while let Some((order, chunk)) = walk.next(tx, self)? {
            if let [at] = matching(tx, &chunk, self.item_location(), pivot, End::Head, 1)?[..] {
                let at = at + u64::from(behind);
                self.change(tx, order, &chunk, at..at, item)?;
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn change(
        &mut self,
        tx: &mut Tx<'_>,
        order: u64,
        chunk: &Chunk,
        range: Range<u64>,
        item: &[u8],
    ) -> Result<(), Stop> {
        let mut text = Vec::new();
        self.encode(tx, item, &mut text)?;
        let changed = chunk.splice(range, &NewItems::one(text))?;
        self.write(tx, order, chunk.count, changed)
    }

    /// Removes the first `most` items that equal `item`, counted from an end; returns how many it removed.
    pub fn remove(&mut self, tx: &mut Tx<'_>, item: &[u8], from: End, most: u64) -> Result<u64, Stop> {
        let backward = from == End::Tail;
        let start = if backward { self.count - 1 } else { 0 };
        let (mut walk, _) = self.walk(tx, start, backward, u64::MAX)?;
        let mut removed = 0;
        while removed < most
            && let Some((order, chunk)) = walk.next(tx, self)?
        {
            let gone = matching(tx, &chunk, self.item_location(), item, from, most - removed)?;
            if gone.is_empty() {
                continue;
            }
            for index in &gone {
                Item::new(&chunk, chunk.text(*index)?, self.item_location()).delete_pieces(tx)?;
            }
            removed += gone.len() as u64;
            self.write(tx, order, chunk.count, chunk.without(&gone)?)?;
        }
        Ok(removed)
    }

    /// Replaces the chunk of an order, which had `before` items. The new one is split if it is too large, and
    /// deleted if it is empty.
    fn write(&mut self, tx: &mut Tx<'_>, order: u64, before: u64, chunk: Chunk) -> Result<(), Stop> {
        let after = chunk.count;
        self.count = (self.count + after).checked_sub(before).ok_or_else(damaged)?;
        if after == 0 {
            return self.drop_chunk(tx, order, before);
        }
        if !chunk.fits() {
            return self.write_parts(tx, order, before, &chunk.cut()?);
        }
        self.put(tx, order, Some(&chunk));
        self.recount(tx, order, before, after)
    }

    fn recount(&mut self, tx: &mut Tx<'_>, order: u64, before: u64, after: u64) -> Result<(), Stop> {
        if order == self.ends.first || order == self.ends.last {
            self.set_items(order, after);
        } else if before != after {
            self.buckets().change(tx, &order.to_be_bytes(), after as i64 - before as i64)?;
        }
        Ok(())
    }

    /// Deletes a chunk that has lost all its items. If it was an end, its neighbour becomes the end and leaves
    /// the buckets.
    fn drop_chunk(&mut self, tx: &mut Tx<'_>, order: u64, before: u64) -> Result<(), Stop> {
        self.put(tx, order, None);
        let ListEnds { first, last, first_items, last_items, .. } = self.ends;
        if order != first && order != last {
            return self.buckets().remove(tx, &order.to_be_bytes(), before);
        }
        let backward = order != first;
        self.set_items(order, 0);
        if self.has_one_chunk() {
            return Ok(());
        }
        let next = if self.between() > 0 { Some(self.neighbour(tx, order, backward)?) } else { None };
        if next.is_none() && !backward {
            // The last chunk becomes the only one. Only the head of an only chunk may have popped items, so it
            // must be rewritten if items were popped from its tail.
            let chunk = self.chunk(tx, last)?;
            if chunk.is_shortened() {
                self.put(tx, last, Some(&chunk.splice(0..0, &NewItems::default())?));
            }
        }
        let ends = &mut self.ends;
        match (next, backward) {
            (None, false) => (ends.first, ends.first_items, ends.last_items) = (last, last_items, 0),
            (None, true) => (ends.last, ends.first_items, ends.last_items) = (first, first_items, 0),
            (Some((order, items)), false) => (ends.first, ends.first_items) = (order, items),
            (Some((order, items)), true) => (ends.last, ends.last_items) = (order, items),
        }
        match next {
            Some((order, items)) => self.buckets().remove(tx, &order.to_be_bytes(), items),
            None => Ok(()),
        }
    }

    /// Order and number of items of the chunk next to this one.
    fn neighbour(&self, tx: &mut Tx<'_>, order: u64, backward: bool) -> Result<(u64, u64), Stop> {
        let from = if backward { order.checked_sub(1) } else { order.checked_add(1) };
        let mut found = None;
        tx.scan(self.key, self.version, &subs(from.ok_or_else(damaged)?, backward), &mut |sub, value| {
            found = Some((order_of(sub)?, Chunk::count_of(value)?));
            Ok(false)
        })?;
        found.ok_or_else(damaged)
    }

    /// Replaces one chunk by two or more: the first at the same order, the others after it.
    fn write_parts(
        &mut self,
        tx: &mut Tx<'_>,
        mut order: u64,
        before: u64,
        parts: &[Chunk],
    ) -> Result<(), Stop> {
        let count = parts.len() as u64;
        let mut gap = self.gap(tx, order)?;
        if gap < count {
            order = self.renumber(tx, order)?;
            gap = self.gap(tx, order)?;
        }
        let step = gap / count;
        let (was_first, was_last) = (order == self.ends.first, order == self.ends.last);
        if was_last {
            let tail = &parts[parts.len() - 1];
            self.ends.last = order + (count - 1) * step;
            self.ends.last_items = tail.count;
        }
        self.put(tx, order, Some(&parts[0]));
        if was_first {
            self.ends.first_items = parts[0].count;
        } else if was_last {
            self.buckets().insert(tx, &order.to_be_bytes(), parts[0].count)?;
        } else {
            self.recount(tx, order, before, parts[0].count)?;
        }
        for (number, part) in (1..).zip(&parts[1..]) {
            let place = order + number * step;
            // Each chunk is counted before the next one is stored, because a bucket that is split counts the
            // stored chunks.
            self.put(tx, place, Some(part));
            if place != self.ends.last {
                self.buckets().insert(tx, &place.to_be_bytes(), part.count)?;
            }
        }
        Ok(())
    }

    /// Distance from a chunk to the next one, or to where a next one would be added.
    fn gap(&self, tx: &mut Tx<'_>, order: u64) -> Result<u64, Stop> {
        if order == self.ends.last {
            return Ok(ORDER_GAP.min(u64::MAX - order));
        }
        Ok(self.neighbour(tx, order, false)?.0 - order)
    }

    /// Gives all chunks new orders at the initial distance; returns the new order of the chunk `watched`.
    fn renumber(&mut self, tx: &mut Tx<'_>, watched: u64) -> Result<u64, Stop> {
        let (mut chunks, mut buckets) = (Vec::new(), Vec::new());
        tx.scan(self.key, self.version, &Subs::of(&[TAG]), &mut |sub, value| {
            let order = order_of(sub)?;
            let chunk = decode(&self.ends, order, Bytes::copy_from_slice(value))?;
            chunks.push((order, chunk.splice(0..0, &NewItems::default())?));
            Ok(true)
        })?;
        tx.scan(self.key, self.version, &Subs::of(&[TAG_BUCKET]), &mut |sub, _| {
            buckets.push(Sub::from_slice(sub));
            Ok(true)
        })?;
        for (order, _) in &chunks {
            self.put(tx, *order, None);
        }
        for sub in buckets {
            tx.put_element(self.key, self.version, &sub, None);
        }
        let (mut next, mut found) = (ORDER_START, None);
        let mut places = Vec::new();
        for (order, chunk) in &chunks {
            self.put(tx, next, Some(chunk));
            if *order == watched {
                found = Some(next);
            }
            places.push((next.to_be_bytes(), chunk.count));
            next = next.checked_add(ORDER_GAP).ok_or_else(damaged)?;
        }
        (self.ends.first, self.ends.last) = (ORDER_START, next - ORDER_GAP);
        if let [_, inner @ .., _] = &places[..]
            && !inner.is_empty()
        {
            self.buckets().build(tx, inner.iter().map(|(place, weight)| (&place[..], *weight)));
        }
        found.ok_or_else(damaged)
    }
}
