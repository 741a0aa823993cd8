//! An iterator over the entries of one column family, or of that and the family of pieces as if they were one.

use super::StoreError;
use super::families::Database;
use super::key::Family;
use super::lookup::{Cached, Entry, resolve};
use super::stored::is_plain;
use rocksdb::{DBRawIterator, ReadOptions};

/// A key and its value.
type Item<'i> = (&'i [u8], &'i [u8]);

pub(super) struct Merged<'d> {
    family: Family,
    older: DBRawIterator<'d>,
    /// Its entries hide those of `older` with the same key.
    newer: Option<DBRawIterator<'d>>,
    backward: bool,
    /// The current entry, if that is not stored plainly.
    loaded: Option<Entry<'d>>,
    db: &'d Database,
    read: ReadOptions,
}

impl<'d> Merged<'d> {
    /// The iterators must be at their first entries. `read` is for the blobs.
    pub fn new(
        (db, read): (&'d Database, ReadOptions),
        (family, older): (Family, DBRawIterator<'d>),
        newer: Option<DBRawIterator<'d>>,
        backward: bool,
    ) -> Merged<'d> {
        assert!(!backward || newer.is_none(), "two families are only read forwards");
        Merged { family, older, newer, backward, loaded: None, db, read }
    }

    #[inline]
    fn stored(&self) -> Option<(Family, Item<'_>)> {
        match (self.older.item(), self.newer.as_ref().and_then(DBRawIterator::item)) {
            (Some(older), newer) if newer.is_none_or(|newer| older.0 < newer.0) => Some((self.family, older)),
            (_, newer) => newer.map(|newer| (Family::Piece, newer)),
        }
    }

    /// It counts only if `status` is fine.
    #[inline]
    pub fn key(&self) -> Option<&[u8]> {
        let newer = self.newer.as_ref().and_then(DBRawIterator::key);
        self.older.key().into_iter().chain(newer).min()
    }

    /// Reads the entry of the current key.
    #[inline]
    pub fn load(&mut self) -> Result<Cached<()>, StoreError> {
        let Some((family, (key, stored))) = self.stored() else { return Ok(Cached::Absent) };
        self.loaded = match is_plain(stored) {
            true => None,
            false => match resolve(self.db, &self.read, (family, key), stored, &mut |_| {})? {
                Cached::Found(entry) => Some(entry),
                Cached::Absent => return Ok(Cached::Absent),
                Cached::Miss => return Ok(Cached::Miss),
            },
        };
        Ok(Cached::Found(()))
    }

    /// The current key and its entry, which `load` must have found.
    #[inline]
    pub fn item(&self) -> Option<Item<'_>> {
        self.stored().map(|(_, (key, stored))| (key, self.loaded.as_deref().unwrap_or(stored)))
    }

    pub fn advance(&mut self) {
        if let Some(newer) = &mut self.newer
            && let Some(key) = newer.key()
            && self.older.key().is_none_or(|older| key <= older)
        {
            let hides = self.older.key() == Some(key);
            newer.next();
            if !hides {
                return;
            }
        }
        if self.older.valid() {
            if self.backward { self.older.prev() } else { self.older.next() }
        }
    }

    /// Fails as soon as either iterator has, since the other would go on without its entries.
    pub fn status(&self) -> Result<(), rocksdb::Error> {
        let mut ended = [&self.older].into_iter().chain(&self.newer).filter(|iter| !iter.valid());
        ended.try_for_each(DBRawIterator::status)
    }
}
