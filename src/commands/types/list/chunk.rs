//! A chunk of a long list, or the whole of a short one: the number of items, then the items.
//!
//! Layout: store/FORMAT.md, "Small collections" and "Elements of collections". A chunk holds texts with their
//! lengths. In a short list a text is the item itself, in a long list an encoded value; only `Item` knows the
//! difference.

use super::End;
use crate::types::packed::{Packed, damaged, encoded_number, put_text};
use crate::types::value::Stored;
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_base::value::joined;
use haypile_storage::store::row::Version;
use haypile_storage::store::tx::{KeyRef, Tx};
use std::ops::Range;

/// Limits of a chunk; a single item may exceed the size. They are small since a push rewrites the chunk.
pub const CHUNK_MAX_ITEMS: u64 = 128;
pub const CHUNK_MAX_BYTES: usize = 3 * 512;
/// Longest encoding of the number of items.
const NUMBER_MAX_BYTES: usize = 2;

#[derive(Clone, Debug)]
pub struct Chunk {
    pub count: u64,
    bytes: Bytes,
    /// Offset of the first item.
    start: usize,
    /// Whether the stored chunk has items that were already popped from this one.
    shortened: bool,
}

/// Encoded items to be added to a chunk.
#[derive(Debug, Default)]
pub struct NewItems {
    pub count: u64,
    pub bytes: Vec<u8>,
}

impl NewItems {
    /// One item, given as text.
    pub fn text(text: &[u8]) -> NewItems {
        let mut one = NewItems::default();
        one.add_text(text);
        one
    }

    /// One item that is already encoded with its length.
    pub fn one(item: Vec<u8>) -> NewItems {
        NewItems { count: 1, bytes: item }
    }

    /// Appends a text.
    pub fn add_text(&mut self, text: &[u8]) {
        self.count += 1;
        self.bytes.reserve(text.len() + 3);
        put_text(&mut self.bytes, text);
    }

    /// Appends an encoded item. It may take its memory.
    pub fn add(&mut self, item: &mut Vec<u8>) {
        self.count += 1;
        if self.bytes.is_empty() {
            std::mem::swap(&mut self.bytes, item);
        } else {
            self.bytes.extend_from_slice(item);
        }
    }

    /// Reverses the order of the items.
    pub fn reverse(&mut self) -> Result<(), Stop> {
        let (mut reversed, mut packed) = (vec![0; self.bytes.len()], Packed(&self.bytes));
        while !packed.is_empty() {
            let rest = packed.0;
            packed.text()?;
            let behind = packed.0.len();
            reversed[behind..rest.len()].copy_from_slice(&rest[..rest.len() - behind]);
        }
        self.bytes = reversed;
        Ok(())
    }
}

impl Chunk {
    pub fn empty() -> Chunk {
        Chunk { count: 0, bytes: Bytes::from_static(&[0]), start: 1, shortened: false }
    }

    pub fn decode(bytes: Bytes) -> Result<Chunk, Stop> {
        let mut packed = Packed(&bytes);
        let count = packed.number()?;
        let start = bytes.len() - packed.0.len();
        Ok(Chunk { count, bytes, start, shortened: false })
    }

    /// Keeps only `count` items, those furthest from `end`.
    pub fn shorten(&mut self, end: End, count: u64) -> Result<(), Stop> {
        let gone = self.count.checked_sub(count).ok_or_else(damaged)?;
        if gone > 0 {
            match end {
                End::Head => self.start = self.offset(gone)?,
                End::Tail => self.bytes.truncate(self.offset(count)?),
            }
            (self.count, self.shortened) = (count, true);
        }
        Ok(())
    }

    /// Whether the stored chunk has items that were already popped from this one.
    pub fn is_shortened(&self) -> bool {
        self.shortened
    }

    /// Number of items in a stored chunk.
    pub fn count_of(bytes: &[u8]) -> Result<u64, Stop> {
        Packed(bytes).number()
    }

    /// The chunk as it is stored.
    pub fn bytes(&self) -> &Bytes {
        assert!(!self.shortened, "a shortened chunk is rebuilt before it is stored");
        &self.bytes
    }

    /// Size of the encoded items, bytes.
    pub fn items_bytes(&self) -> usize {
        self.bytes.len() - self.start
    }

    /// The texts of a range, in order.
    pub fn texts(&self, range: Range<u64>) -> Result<impl Iterator<Item = Result<&[u8], Stop>>, Stop> {
        let mut packed = Packed(&self.bytes[self.offset(range.start)?..]);
        Ok(range.map(move |_| packed.text()))
    }

    pub fn text(&self, index: u64) -> Result<&[u8], Stop> {
        Packed(&self.bytes[self.offset(index)?..]).text()
    }

    /// `part` as `Bytes` that share the chunk's memory; it must lie in the chunk.
    pub fn share(&self, part: &[u8]) -> Bytes {
        self.bytes.slice_ref(part)
    }

    /// A chunk with more items at one end.
    pub fn with(&self, end: End, fresh: &NewItems) -> Chunk {
        let count = self.count + fresh.count;
        let (number, start) = encoded_number(count);
        let (old, new) = (&self.bytes[self.start..], &fresh.bytes[..]);
        let (head, tail) = if end == End::Head { (new, old) } else { (old, new) };
        Chunk { count, bytes: joined(&[&number[..start], head, tail]), start, shortened: false }
    }

    /// Replaces the items of `range` by others.
    pub fn splice(&self, range: Range<u64>, by: &NewItems) -> Result<Chunk, Stop> {
        let count = self.count - (range.end - range.start) + by.count;
        let from = self.offset(range.start)?;
        let to = if range.is_empty() { from } else { self.offset(range.end)? };
        let (number, start) = encoded_number(count);
        let bytes = joined(&[&number[..start], &self.bytes[self.start..from], &by.bytes, &self.bytes[to..]]);
        Ok(Chunk { count, bytes, start, shortened: false })
    }

    /// A chunk without the items at `indexes`, which must ascend.
    pub fn without(&self, indexes: &[u64]) -> Result<Chunk, Stop> {
        let (mut left, mut gone) = (NewItems::default(), indexes.iter().peekable());
        for (index, text) in (0..self.count).zip(self.texts(0..self.count)?) {
            let text = text?;
            if gone.next_if_eq(&&index).is_none() {
                left.count += 1;
                put_text(&mut left.bytes, text);
            }
        }
        Chunk::empty().splice(0..0, &left)
    }

    /// Whether an item whose encoding has `item_bytes` still fits, after the items in `fresh`.
    pub fn has_capacity_for(&self, fresh: &NewItems, item_bytes: usize) -> bool {
        let count = self.count + fresh.count;
        let bytes = NUMBER_MAX_BYTES + self.items_bytes() + fresh.bytes.len() + item_bytes;
        count == 0 || count < CHUNK_MAX_ITEMS && bytes <= CHUNK_MAX_BYTES
    }

    /// Whether the chunk is within the limits.
    pub fn fits(&self) -> bool {
        self.count <= 1 || self.count <= CHUNK_MAX_ITEMS && self.bytes().len() <= CHUNK_MAX_BYTES
    }

    /// Splits the items into chunks within the limits, by repeated halving, so that each chunk can still
    /// grow.
    pub fn cut(self) -> Result<Vec<Chunk>, Stop> {
        let (mut whole, mut parts) = (vec![self], Vec::new());
        while let Some(chunk) = whole.pop() {
            if chunk.fits() {
                parts.push(chunk);
                continue;
            }
            let mut packed = Packed(&chunk.bytes[chunk.start..]);
            let half = packed.0.len() / 2;
            let mut head = 0;
            while packed.0.len() > half {
                packed.text()?;
                head += 1;
            }
            let head = head.clamp(1, chunk.count - 1);
            whole.push(chunk.splice(0..head, &NewItems::default())?);
            whole.push(chunk.splice(head..chunk.count, &NewItems::default())?);
        }
        Ok(parts)
    }

    /// Offset of an item; for `count`, the end of the last item.
    fn offset(&self, index: u64) -> Result<usize, Stop> {
        if index >= self.count {
            return if index == self.count { Ok(self.bytes.len()) } else { Err(damaged()) };
        }
        let mut packed = Packed(&self.bytes[self.start..]);
        packed.skip_texts(index)?;
        Ok(self.bytes.len() - packed.0.len())
    }
}

/// Where long values of the list's items are stored; `None` for a list in its row.
pub type ItemLocation<'k> = Option<(KeyRef<'k>, Version)>;

/// An item visited by a walk. Items over 64 KiB have not been read yet.
#[derive(Clone, Copy)]
pub struct Item<'c> {
    chunk: &'c Chunk,
    text: &'c [u8],
    location: ItemLocation<'c>,
}

impl<'c> Item<'c> {
    pub fn new(chunk: &'c Chunk, text: &'c [u8], location: ItemLocation<'c>) -> Item<'c> {
        Item { chunk, text, location }
    }

    pub fn read(&self, tx: &mut Tx<'_>) -> Result<Bytes, Stop> {
        let Some((key, version)) = self.location else { return Ok(self.chunk.share(self.text)) };
        let stored = Stored::decode(self.text)?;
        match stored.inline() {
            Some(item) => Ok(self.chunk.share(item)),
            None => stored.read(tx, key, Some(version)),
        }
    }

    pub fn is(&self, tx: &mut Tx<'_>, other: &[u8]) -> Result<bool, Stop> {
        let Some((key, version)) = self.location else { return Ok(self.text == other) };
        let stored = Stored::decode(self.text)?;
        Ok(match stored.inline() {
            Some(item) => item == other,
            None => stored.len() == other.len() as u64 && stored.read(tx, key, Some(version))? == other,
        })
    }

    /// Deletes the pieces of a long item. To be called when the item is removed from its chunk.
    pub fn delete_pieces(&self, tx: &mut Tx<'_>) -> Result<(), Stop> {
        let Some((key, version)) = self.location else { return Ok(()) };
        Stored::decode(self.text)?.delete_pieces(tx, key, Some(version))
    }
}

/// Indexes of the items that equal `other`, ascending; only the first `most` as counted from `from`.
pub fn matching(
    tx: &mut Tx<'_>,
    chunk: &Chunk,
    location: ItemLocation<'_>,
    other: &[u8],
    from: End,
    most: u64,
) -> Result<Vec<u64>, Stop> {
    let mut matching = Vec::new();
    for (index, text) in (0..).zip(chunk.texts(0..chunk.count)?) {
        if Item::new(chunk, text?, location).is(tx, other)? {
            matching.push(index);
            if from == End::Head && matching.len() as u64 == most {
                break;
            }
        }
    }
    let surplus = (matching.len() as u64).saturating_sub(most);
    matching.drain(..surplus as usize);
    Ok(matching)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn new_items(items: &[Vec<u8>]) -> NewItems {
        let mut new_items = NewItems::default();
        for item in items {
            new_items.add_text(item);
        }
        new_items
    }

    fn read(chunk: &Chunk) -> Vec<Vec<u8>> {
        let stored = Chunk::decode(chunk.bytes().clone()).unwrap();
        assert_eq!(stored.count, chunk.count);
        stored.texts(0..stored.count).unwrap().map(|text| text.unwrap().to_vec()).collect()
    }

    proptest! {
        #[test]
        fn splices_act_as_on_a_vector(
            mut model in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..40), 0..200),
            by in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..200), 0..90),
            from: usize,
            to: usize,
        ) {
            let chunk = Chunk::empty().splice(0..0, &new_items(&model)).unwrap();
            prop_assert_eq!(&read(&chunk), &model);
            let (from, to) = (from % (model.len() + 1), to % (model.len() + 1));
            let (from, to) = (from.min(to), from.max(to));
            let chunk = chunk.splice(from as u64..to as u64, &new_items(&by)).unwrap();
            model.splice(from..to, by);
            prop_assert_eq!(&read(&chunk), &model);
            let odd: Vec<u64> = (0..model.len() as u64).filter(|index| index % 3 == 1).collect();
            let left: Vec<_> = model.iter().enumerate().filter(|(at, _)| at % 3 != 1).map(|(_, item)| item.clone()).collect();
            prop_assert_eq!(read(&chunk.without(&odd).unwrap()), left);
            let parts = chunk.cut().unwrap();
            prop_assert!(parts.iter().all(Chunk::fits));
            prop_assert_eq!(parts.iter().flat_map(read).collect::<Vec<_>>(), model);
        }

        #[test]
        fn any_bytes_are_a_chunk_or_refused(bytes: Vec<u8>, index: u64) {
            if let Ok(chunk) = Chunk::decode(bytes.into()) {
                let _ = (chunk.text(index), chunk.splice(0..chunk.count, &NewItems::default()));
                let _ = (chunk.without(&[0]), chunk.cut());
            }
        }
    }
}
