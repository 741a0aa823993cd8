//! Streams: entries in the order of their ids, and consumer groups.
//!
//! A stream is never stored in its row: each entry, group, consumer and pending entry is an element. An empty
//! stream still exists. Knows no command and no reply. Layout: store/FORMAT.md.

mod changes;
mod exchange;
mod group;
mod idempotency;
mod progress;
mod references;
mod sub;
#[cfg(test)]
mod tests;

pub use changes::{Changed, texts};
pub use group::{Consumer, DELIVERIES_MAX, Group, GroupHead, Pending, PendingRange};
pub use idempotency::{Idempotency, content_id};
pub use references::{Groups, References};
pub use sub::is_entry;

use super::packed::{Packed, damaged, put_number, put_text};
use super::value::{self, PieceLocation, Stored, VALUE_INLINE_MAX_BYTES};
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_storage::store::row::{Body, Extra, Form, Kind, Row, StreamHead, StreamId, Version};
use haypile_storage::store::tx::{KeyRef, Sub, Subs, Tx};

/// Redis's approximate trimming removes whole nodes, which have this many entries by default.
pub const NODE_ENTRIES: u64 = 100;

/// A capacity in bytes that holds the fields and values of most entries.
const FEW_BYTES: usize = 128;

/// The encoding of every stream.
pub fn encoding(_: &Row) -> &'static str {
    "stream"
}

/// The elements of one version of a stream.
#[derive(Clone, Copy)]
struct Elements<'k> {
    key: KeyRef<'k>,
    version: Version,
}

impl Elements<'_> {
    fn get(self, tx: &mut Tx<'_>, sub: &[u8]) -> Result<Option<Bytes>, Stop> {
        tx.element(self.key, self.version, sub)
    }

    fn put(self, tx: &mut Tx<'_>, sub: &[u8], value: Vec<u8>) {
        tx.put_element(self.key, self.version, sub, Some(value.into()));
    }

    fn delete(self, tx: &mut Tx<'_>, sub: &[u8]) {
        tx.put_element(self.key, self.version, sub, None);
    }

    fn scan(
        self,
        tx: &mut Tx<'_>,
        subs: &Subs,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<bool, Stop>,
    ) -> Result<(), Stop> {
        tx.scan(self.key, self.version, subs, &mut visit)
    }

    /// The ids at the end of the first `count` subs of a range.
    fn ids(self, tx: &mut Tx<'_>, subs: &Subs, count: usize) -> Result<Vec<StreamId>, Stop> {
        let mut ids = Vec::new();
        self.scan(tx, subs, |sub, _| {
            ids.push(sub::id(sub)?);
            Ok(ids.len() < count)
        })?;
        Ok(ids)
    }

    fn all(self, tx: &mut Tx<'_>, prefix: &[u8]) -> Result<Vec<(Sub, Bytes)>, Stop> {
        let mut all = Vec::new();
        self.scan(tx, &Subs::of(prefix), |sub, value| {
            all.push((Sub::from_slice(sub), Bytes::copy_from_slice(value)));
            Ok(true)
        })?;
        Ok(all)
    }
}

/// A stream, including the changes of the current command.
pub struct Stream<'k> {
    elements: Elements<'k>,
    pub head: StreamHead,
    /// Number of entries.
    pub len: u64,
    expire_ms: Option<u64>,
    form: Form,
    /// As stored; `None` if the stream is new.
    before: Option<(StreamHead, u64)>,
}

/// An entry of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub id: StreamId,
    packed: Bytes,
}

/// What trimming keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keep {
    /// The newest entries, this many.
    Newest(u64),
    /// This entry and all after it.
    From(StreamId),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trim {
    pub keep: Keep,
    /// Allow a hundred surplus entries, so that trimming is rare.
    pub approximate: bool,
    /// Maximum number of entries to remove.
    pub most: u64,
    pub references: References,
}

impl<'k> Stream<'k> {
    /// The stream under a key; `None` if the key does not exist.
    ///
    /// # Errors
    /// WRONGTYPE if the key has another type.
    pub fn load(tx: &mut Tx<'_>, key: KeyRef<'k>) -> Result<Option<Stream<'k>>, Stop> {
        tx.row_of(key, Kind::Stream)?.map(|row| Stream::of(key, row)).transpose()
    }

    fn of(key: KeyRef<'k>, row: Row) -> Result<Stream<'k>, Stop> {
        let Row { body: Body::Elements { version, count: len, extra: Extra::Stream(head) }, .. } = row else {
            return Err(damaged());
        };
        let (elements, head) = (Elements { key, version }, *head);
        Ok(Stream {
            elements,
            head,
            len,
            expire_ms: row.expire_ms,
            form: row.form,
            before: Some((head, len)),
        })
    }

    /// An empty stream for a key that does not exist.
    pub fn new(tx: &mut Tx<'_>, key: KeyRef<'k>) -> Result<Stream<'k>, Stop> {
        let elements = Elements { key, version: tx.new_version(key)? };
        let head = StreamHead::default();
        Ok(Stream { elements, head, len: 0, expire_ms: None, form: Form::Plain, before: None })
    }

    /// Stores the row if it has changed.
    pub fn save(self, tx: &mut Tx<'_>) {
        if self.before != Some((self.head, self.len)) {
            let (key, existed) = (self.elements.key, self.before.is_some());
            tx.put(key, self.into_row(), Some(existed));
        }
    }

    fn into_row(self) -> Row {
        let Stream { elements, head, len, expire_ms, form, .. } = self;
        let extra = Extra::Stream(Box::new(head));
        let body = Body::Elements { version: elements.version, count: len, extra };
        Row { expire_ms, form, ..Row::new(Kind::Stream, body) }
    }

    /// Adds an entry with this number of fields; `texts` alternates fields and values. The id must be greater
    /// than the last one.
    pub fn append<'t>(
        &mut self,
        tx: &mut Tx<'_>,
        id: StreamId,
        pairs: u64,
        texts: impl Iterator<Item = &'t [u8]>,
    ) -> Result<(), Stop> {
        let mut packed = Vec::with_capacity(FEW_BYTES);
        put_number(&mut packed, pairs);
        texts.for_each(|text| put_text(&mut packed, text));
        let mut stored = Vec::with_capacity(packed.len().min(VALUE_INLINE_MAX_BYTES) + 1);
        let Elements { key, version } = self.elements;
        let mut place = PieceLocation { key, version, next_piece: &mut self.head.next_piece };
        value::encode(tx, &mut place, &packed, None, &mut stored)?;
        self.elements.put(tx, &sub::with_id(sub::entries(), id), stored);
        if self.len == 0 {
            self.head.first_id = id;
        }
        self.len += 1;
        self.head.last_id = id;
        // XSETID accepts any number, so it may overflow.
        self.head.entries_added = self.head.entries_added.wrapping_add(1);
        Ok(())
    }

    /// Entries between two ids, both inclusive; at most `count`.
    pub fn range(
        &self,
        tx: &mut Tx<'_>,
        from: StreamId,
        to: StreamId,
        backward: bool,
        count: u64,
    ) -> Result<Vec<Entry>, Stop> {
        let (from, to) = (from.max(self.head.first_id), to.min(self.head.last_id));
        if self.len == 0 || from > to || count == 0 {
            return Ok(Vec::new());
        }
        let mut stored = Vec::new();
        self.elements.scan(
            tx,
            &Subs { backward, ..sub::between(&sub::entries(), from, to) },
            |sub, value| {
                stored.push((sub::id(sub)?, Bytes::copy_from_slice(value)));
                Ok((stored.len() as u64) < count)
            },
        )?;
        stored.into_iter().map(|(id, stored)| self.entry(tx, id, stored)).collect()
    }

    /// The first entry, or the last.
    pub fn edge(&self, tx: &mut Tx<'_>, last: bool) -> Result<Option<Entry>, Stop> {
        Ok(self.range(tx, StreamId::MIN, StreamId::MAX, last, 1)?.pop())
    }

    pub fn get(&self, tx: &mut Tx<'_>, id: StreamId) -> Result<Option<Entry>, Stop> {
        self.stored_entry(tx, id)?.map(|stored| self.entry(tx, id, stored)).transpose()
    }

    pub fn contains(&self, tx: &mut Tx<'_>, id: StreamId) -> Result<bool, Stop> {
        Ok(self.stored_entry(tx, id)?.is_some())
    }

    fn stored_entry(&self, tx: &mut Tx<'_>, id: StreamId) -> Result<Option<Bytes>, Stop> {
        if id < self.head.first_id || id > self.head.last_id {
            return Ok(None);
        }
        self.elements.get(tx, &sub::with_id(sub::entries(), id))
    }

    fn entry(&self, tx: &mut Tx<'_>, id: StreamId, stored: Bytes) -> Result<Entry, Stop> {
        let decoded = Stored::decode(&stored)?;
        let packed = match decoded.inline() {
            Some(packed) => stored.slice_ref(packed),
            None => decoded.read(tx, self.elements.key, Some(self.elements.version))?,
        };
        Ok(Entry { id, packed })
    }

    /// Deletes entries; returns how many existed.
    pub fn delete(&mut self, tx: &mut Tx<'_>, ids: &[StreamId]) -> Result<u64, Stop> {
        let (mut deleted, mut first_gone) = (0, false);
        for &id in ids {
            let Some(stored) = self.elements.get(tx, &sub::with_id(sub::entries(), id))? else { continue };
            self.delete_entry(tx, id, &stored)?;
            self.len = self.len.checked_sub(1).ok_or_else(damaged)?;
            self.head.max_deleted_id = self.head.max_deleted_id.max(id);
            first_gone |= id == self.head.first_id;
            deleted += 1;
        }
        if self.len == 0 {
            self.head.first_id = StreamId::MIN;
        } else if first_gone {
            self.head.first_id = self.edge(tx, false)?.ok_or_else(damaged)?.id;
        }
        Ok(deleted)
    }

    fn delete_entry(&self, tx: &mut Tx<'_>, id: StreamId, stored: &[u8]) -> Result<(), Stop> {
        Stored::decode(stored)?.delete_pieces(tx, self.elements.key, Some(self.elements.version))?;
        self.elements.delete(tx, &sub::with_id(sub::entries(), id));
        Ok(())
    }

    /// Removes the oldest entries; returns how many.
    ///
    /// Redis's approximate trimming removes only nodes (100 entries or 4 KiB) that are completely too old.
    /// Here, trimming by number removes a hundred entries at a time. Trimming by id is always exact: it reads
    /// only the entries that it removes, so being approximate would save nothing.
    pub fn trim(&mut self, tx: &mut Tx<'_>, trim: Trim) -> Result<u64, Stop> {
        let Trim { keep, approximate, most, references } = trim;
        if references != References::Keep {
            return references::trim(self, tx, keep, most, references);
        }
        let (most, end) = match keep {
            Keep::Newest(kept) => {
                let many = self.len.saturating_sub(kept).min(most);
                // If nothing is to stay, the last node goes too, however full it is.
                let whole_nodes = approximate && many < self.len;
                (if whole_nodes { many / NODE_ENTRIES * NODE_ENTRIES } else { many }, None)
            }
            Keep::From(id) => (if id <= self.head.first_id { 0 } else { most }, Some(id)),
        };
        if most == 0 || self.len == 0 {
            return Ok(0);
        }
        let (mut gone, mut first_left) = (Vec::new(), None);
        let subs = sub::between(&sub::entries(), self.head.first_id, self.head.last_id);
        self.elements.scan(tx, &subs, |sub, value| {
            let id = sub::id(sub)?;
            if gone.len() as u64 == most || end.is_some_and(|end| id >= end) {
                first_left = Some(id);
                return Ok(false);
            }
            // The value is needed again only if it has pieces to delete.
            let short = Stored::decode(value)?.inline().is_some();
            gone.push((id, if short { Bytes::new() } else { Bytes::copy_from_slice(value) }));
            Ok(true)
        })?;
        for (id, stored) in &gone {
            if stored.is_empty() {
                self.elements.delete(tx, &sub::with_id(sub::entries(), *id));
            } else {
                self.delete_entry(tx, *id, stored)?;
            }
        }
        self.len = self.len.checked_sub(gone.len() as u64).ok_or_else(damaged)?;
        if (self.len == 0) != first_left.is_none() {
            return Err(damaged());
        }
        self.head.first_id = first_left.unwrap_or(StreamId::MIN);
        Ok(gone.len() as u64)
    }

    pub fn idempotency(&self, tx: &mut Tx<'_>) -> Result<Idempotency<'k>, Stop> {
        Idempotency::load(tx, self.elements)
    }

    pub fn group(&self, tx: &mut Tx<'_>, name: &[u8]) -> Result<Option<Group<'k>>, Stop> {
        if self.head.groups == 0 { Ok(None) } else { Group::load(tx, self.elements, name) }
    }

    /// All groups, sorted by name.
    pub fn groups(&self, tx: &mut Tx<'_>) -> Result<Vec<Group<'k>>, Stop> {
        if self.head.groups == 0 {
            return Ok(Vec::new());
        }
        let all = self.elements.all(tx, &sub::groups())?;
        all.iter()
            .map(|(sub, stored)| Group::of(self.elements, &sub[sub::groups().len()..], stored))
            .collect()
    }

    /// Creates a group; its name must not exist yet.
    pub fn create_group(&mut self, name: &[u8], last_id: StreamId, entries_read: Option<u64>) -> Group<'k> {
        self.head.groups += 1;
        Group::new(self.elements, name, last_id, entries_read)
    }

    pub fn delete_group(&mut self, tx: &mut Tx<'_>, group: Group<'k>) -> Result<(), Stop> {
        self.head.groups = self.head.groups.checked_sub(1).ok_or_else(damaged)?;
        group.delete(tx)
    }
}

impl Entry {
    /// Alternates fields and values.
    pub fn texts(&self) -> Result<Vec<Bytes>, Stop> {
        let mut packed = Packed(&self.packed);
        let (mut texts, pairs) = (Vec::new(), packed.number()?);
        for _ in 0..pairs {
            texts.push(self.packed.slice_ref(packed.text()?));
            texts.push(self.packed.slice_ref(packed.text()?));
        }
        if packed.is_empty() { Ok(texts) } else { Err(damaged()) }
    }
}
