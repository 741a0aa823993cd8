//! Lists: stored in the row while short, in chunks once long.
//!
//! Pushes, pops and reads at the ends touch one chunk; the time to find any other item hardly grows with the
//! list. Layout: store/FORMAT.md, "Lists". Knows no command and no reply.

use super::map::{INLINE_MAX, INLINE_MAX_BYTES};
use bytes::Bytes;
use chunk::{Chunk, Item, NewItems, matching};
use haypile_base::error::Stop;
use haypile_base::value::Blob;
use haypile_storage::store::row::{Body, Extra, Kind, Row};
use haypile_storage::store::tx::{KeyRef, Tx};
use long::Long;
use std::ops::Range;

pub(crate) mod builder;
mod chunk;
mod difference;
mod edge;
mod long;
#[cfg(test)]
mod tests;
mod walk;

pub use difference::{Difference, Remembered, difference};
pub use edge::{Edge, is_whole};
pub use long::ITEM_HEAD_BYTES;

/// Redis's name of the encoding. OBJECT ENCODING also looks at the size of a long list.
pub fn encoding(row: &Row) -> &'static str {
    if matches!(row.body, Body::Inline(_)) { "listpack" } else { "quicklist" }
}

/// Number of items in one element of a long list.
pub fn items_in(element: &[u8]) -> Result<u64, Stop> {
    Chunk::count_of(element)
}

/// One of the two ends of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    Head,
    Tail,
}

/// The list under a key, while a command works with it.
pub struct List<'k> {
    key: KeyRef<'k>,
    /// The row as it was read; its body is out of date.
    row: Row,
    storage: Storage<'k>,
    existed: bool,
    changed: bool,
}

enum Storage<'k> {
    Short(Chunk),
    Long(Long<'k>),
}

/// Parameters of a search for equal items.
#[derive(Clone, Copy, Debug)]
pub struct Search {
    pub from: End,
    /// Number of matches to skip.
    pub skip: u64,
    /// Maximum number of matches to return.
    pub matches: u64,
    /// Maximum number of items to compare.
    pub items: u64,
}

impl<'k> List<'k> {
    pub fn load(tx: &mut Tx<'_>, key: KeyRef<'k>) -> Result<Option<List<'k>>, Stop> {
        let Some(row) = tx.row_of(key, Kind::List)? else { return Ok(None) };
        let storage = match &row.body {
            Body::Inline(bytes) => Storage::Short(Chunk::decode(bytes.to_bytes())?),
            Body::Elements { version, count, extra: Extra::List(ends) } => {
                Storage::Long(Long { key, version: *version, count: *count, ends: *ends })
            }
            _ => return Err(crate::types::packed::damaged()),
        };
        Ok(Some(List { key, row, storage, existed: true, changed: false }))
    }

    /// An empty list for a key that does not exist.
    pub fn new(key: KeyRef<'k>) -> List<'k> {
        let row = Row::new(Kind::List, Body::Inline(Blob::EMPTY));
        List { key, row, storage: Storage::Short(Chunk::empty()), existed: false, changed: false }
    }

    pub fn load_or_new(tx: &mut Tx<'_>, key: KeyRef<'k>) -> Result<List<'k>, Stop> {
        Ok(List::load(tx, key)?.unwrap_or_else(|| List::new(key)))
    }

    /// Replaces whatever the key holds by a new list and returns its length. Without items the key is deleted.
    pub fn replace<'i>(
        tx: &mut Tx<'_>,
        key: KeyRef<'_>,
        items: impl Iterator<Item = &'i [u8]>,
    ) -> Result<u64, Stop> {
        let existed = tx.row(key)?.is_some();
        let mut list = List { existed, changed: true, ..List::new(key) };
        list.push(tx, End::Tail, &items.collect::<Vec<_>>())?;
        let len = list.len();
        list.save(tx);
        Ok(len)
    }

    /// Stores the row if the list has changed; deletes the key if the list is empty.
    pub fn save(mut self, tx: &mut Tx<'_>) {
        if !self.changed {
            return;
        }
        let empty = self.is_empty();
        self.row.body = match self.storage {
            Storage::Short(chunk) => Body::Inline(chunk.bytes().clone().into()),
            Storage::Long(Long { version, count, ends, .. }) => {
                Body::Elements { version, count, extra: Extra::List(ends) }
            }
        };
        tx.put_unless_empty(self.key, self.row, self.existed, empty);
    }

    pub fn len(&self) -> u64 {
        match &self.storage {
            Storage::Short(chunk) => chunk.count,
            Storage::Long(long) => long.count,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Pushes items one after another, so the last of `items` becomes the outermost.
    pub fn push(&mut self, tx: &mut Tx<'_>, end: End, items: &[&[u8]]) -> Result<(), Stop> {
        self.changed = true;
        if self.is_empty() {
            self.storage = Storage::Short(Chunk::empty());
        }
        match &mut self.storage {
            Storage::Long(long) => long.push(tx, end, &mut items.iter().copied()),
            Storage::Short(chunk) => {
                let chunk = chunk.clone();
                self.push_short(tx, &chunk, end, items)
            }
        }
    }

    fn push_short(&mut self, tx: &mut Tx<'_>, chunk: &Chunk, end: End, items: &[&[u8]]) -> Result<(), Stop> {
        let count = chunk.count + items.len() as u64;
        let bytes: usize = items.iter().map(|item| item.len()).sum();
        if count > INLINE_MAX || chunk.bytes().len() + bytes > INLINE_MAX_BYTES {
            let old = chunk.texts(0..chunk.count)?.collect::<Result<Vec<_>, _>>()?;
            let (old, new) = (old.into_iter(), items.iter().copied());
            self.storage = Storage::Long(match end {
                End::Head => Long::create(tx, self.key, &mut new.rev().chain(old))?,
                End::Tail => Long::create(tx, self.key, &mut old.chain(new))?,
            });
            return Ok(());
        }
        let mut fresh = NewItems::default();
        match end {
            End::Head => items.iter().rev().for_each(|item| fresh.add_text(item)),
            End::Tail => items.iter().for_each(|item| fresh.add_text(item)),
        }
        self.replace_short(tx, chunk.with(end, &fresh))
    }

    /// Replaces the items of a short list. Converts it to a long list if they are too large for a row.
    fn replace_short(&mut self, tx: &mut Tx<'_>, chunk: Chunk) -> Result<(), Stop> {
        self.storage = if chunk.count > INLINE_MAX || chunk.bytes().len() > INLINE_MAX_BYTES {
            let items = chunk.texts(0..chunk.count)?.collect::<Result<Vec<_>, _>>()?;
            Storage::Long(Long::create(tx, self.key, &mut items.into_iter())?)
        } else {
            Storage::Short(chunk)
        };
        Ok(())
    }

    /// Removes up to `count` items from an end and returns them in the order of removal.
    pub fn pop(&mut self, tx: &mut Tx<'_>, end: End, count: u64) -> Result<Vec<Bytes>, Stop> {
        let mut items = Vec::new();
        self.take(tx, end, count, Some(&mut items))?;
        Ok(items)
    }

    /// Removes all items outside this range.
    pub fn trim(&mut self, tx: &mut Tx<'_>, keep: Range<u64>) -> Result<(), Stop> {
        let (len, keep) = (self.len(), keep.start.min(self.len())..keep.end.min(self.len()));
        if keep.is_empty() {
            self.clear();
            return Ok(());
        }
        self.take(tx, End::Tail, len - keep.end, None)?;
        self.take(tx, End::Head, keep.start, None)
    }

    /// Removes all items. The elements of a long list become garbage when the row is gone.
    fn clear(&mut self) {
        self.changed |= !self.is_empty();
        self.storage = Storage::Short(Chunk::empty());
    }

    fn take(
        &mut self,
        tx: &mut Tx<'_>,
        end: End,
        count: u64,
        out: Option<&mut Vec<Bytes>>,
    ) -> Result<(), Stop> {
        let len = self.len();
        let count = count.min(len);
        if count == 0 {
            return Ok(());
        }
        self.changed = true;
        match &mut self.storage {
            Storage::Long(long) if count == len && !long.has_one_chunk() => {
                if let Some(out) = out {
                    self.visit(tx, edge(end, len), end == End::Tail, &mut |tx, item| {
                        out.push(item.read(tx)?);
                        Ok(true)
                    })?;
                }
                self.clear();
            }
            Storage::Long(long) => long.take(tx, end, count, out)?,
            Storage::Short(chunk) => {
                let range = match end {
                    End::Head => 0..count,
                    End::Tail => len - count..len,
                };
                if let Some(out) = out {
                    for text in chunk.texts(range.clone())? {
                        out.push(chunk.share(text?));
                    }
                    if end == End::Tail {
                        out.reverse();
                    }
                }
                *chunk = chunk.splice(range, &NewItems::default())?;
            }
        }
        Ok(())
    }

    /// The item at `index`, if there is one.
    pub fn get(&self, tx: &mut Tx<'_>, index: u64) -> Result<Option<Bytes>, Stop> {
        Ok(self.range(tx, index..index.saturating_add(1))?.pop())
    }

    /// The items in this range, as far as they exist.
    pub fn range(&self, tx: &mut Tx<'_>, range: Range<u64>) -> Result<Vec<Bytes>, Stop> {
        let range = range.start..range.end.min(self.len());
        let want = range.end.saturating_sub(range.start);
        let mut items = Vec::with_capacity(want.min(1024) as usize);
        self.visit_range(tx, range, &mut |tx, item| {
            items.push(item.read(tx)?);
            Ok(true)
        })?;
        Ok(items)
    }

    /// Calls `visit` with the items in a range, until it returns false.
    pub fn visit_range(
        &self,
        tx: &mut Tx<'_>,
        range: Range<u64>,
        visit: &mut walk::VisitItem<'_>,
    ) -> Result<(), Stop> {
        let want = range.end.saturating_sub(range.start);
        self.visit_some(tx, range.start, false, want, visit)
    }

    /// Calls `visit` with the items from `index` on, in either direction, until it returns false.
    pub fn visit(
        &self,
        tx: &mut Tx<'_>,
        index: u64,
        backward: bool,
        visit: &mut walk::VisitItem<'_>,
    ) -> Result<(), Stop> {
        self.visit_some(tx, index, backward, u64::MAX, visit)
    }

    fn visit_some(
        &self,
        tx: &mut Tx<'_>,
        index: u64,
        backward: bool,
        want: u64,
        visit: &mut walk::VisitItem<'_>,
    ) -> Result<(), Stop> {
        if index >= self.len() || want == 0 {
            return Ok(());
        }
        let chunk = match &self.storage {
            Storage::Long(long) => return long.visit(tx, index, backward, want, visit),
            Storage::Short(chunk) => chunk,
        };
        let range = match backward {
            true => 0..index + 1,
            false => index..chunk.count.min(index.saturating_add(want)),
        };
        let mut texts = chunk.texts(range)?.collect::<Result<Vec<_>, _>>()?;
        if backward {
            texts.reverse();
        }
        for text in texts {
            if !visit(tx, Item::new(chunk, text, None))? {
                break;
            }
        }
        Ok(())
    }

    /// Replaces the item at `index`; returns false if there is none.
    pub fn set(&mut self, tx: &mut Tx<'_>, index: u64, item: &[u8]) -> Result<bool, Stop> {
        if index >= self.len() {
            return Ok(false);
        }
        self.changed = true;
        match &mut self.storage {
            Storage::Long(long) => long.set(tx, index, item)?,
            Storage::Short(chunk) => {
                let chunk = chunk.splice(index..index + 1, &NewItems::text(item))?;
                self.replace_short(tx, chunk)?;
            }
        }
        Ok(true)
    }

    /// Inserts an item before or after the first one that equals `pivot`; returns false if there is none.
    pub fn insert(&mut self, tx: &mut Tx<'_>, pivot: &[u8], behind: bool, item: &[u8]) -> Result<bool, Stop> {
        let inserted = match &mut self.storage {
            Storage::Long(long) => long.insert(tx, pivot, behind, item)?,
            Storage::Short(chunk) => match matching(tx, chunk, None, pivot, End::Head, 1)?[..] {
                [at] => {
                    let at = at + u64::from(behind);
                    let chunk = chunk.splice(at..at, &NewItems::text(item))?;
                    self.replace_short(tx, chunk)?;
                    true
                }
                _ => false,
            },
        };
        self.changed |= inserted;
        Ok(inserted)
    }

    /// Removes the first `most` items that equal `item`, counted from an end; returns how many it removed.
    pub fn remove(&mut self, tx: &mut Tx<'_>, item: &[u8], from: End, most: u64) -> Result<u64, Stop> {
        let removed = match &mut self.storage {
            Storage::Long(long) => long.remove(tx, item, from, most)?,
            Storage::Short(chunk) => {
                let gone = matching(tx, chunk, None, item, from, most)?;
                *chunk = chunk.without(&gone)?;
                gone.len() as u64
            }
        };
        self.changed |= removed > 0;
        Ok(removed)
    }

    /// Indexes of the items that equal `item`, in the order in which they are found.
    pub fn positions(&self, tx: &mut Tx<'_>, item: &[u8], search: Search) -> Result<Vec<u64>, Stop> {
        let Search { from, mut skip, matches, items } = search;
        let (len, backward) = (self.len(), from == End::Tail);
        let (mut found, mut seen) = (Vec::new(), 0);
        self.visit_some(tx, edge(from, len), backward, items, &mut |tx, other| {
            let index = if backward { len - 1 - seen } else { seen };
            seen += 1;
            if other.is(tx, item)? {
                if skip == 0 {
                    found.push(index);
                }
                skip = skip.saturating_sub(1);
            }
            Ok((found.len() as u64) < matches && seen < items)
        })?;
        Ok(found)
    }
}

/// Index of the item at an end; 0 if the list is empty.
fn edge(end: End, len: u64) -> u64 {
    match end {
        End::Head => 0,
        End::Tail => len.saturating_sub(1),
    }
}
