//! An iterator over one column family, or over two as if they were one.

use rocksdb::DBRawIterator;

pub(super) struct Merged<'d> {
    older: DBRawIterator<'d>,
    /// Its entries hide those of `older` with the same key.
    newer: Option<DBRawIterator<'d>>,
    backward: bool,
}

impl<'d> Merged<'d> {
    /// The iterators must be at their first entries.
    pub fn new(older: DBRawIterator<'d>, newer: Option<DBRawIterator<'d>>, backward: bool) -> Merged<'d> {
        assert!(!backward || newer.is_none(), "two families are only read forwards");
        Merged { older, newer, backward }
    }

    /// The current key and value. They count only if `status` is fine.
    pub fn item(&self) -> Option<(&[u8], &[u8])> {
        match (self.older.item(), self.newer.as_ref().and_then(DBRawIterator::item)) {
            (Some(older), Some(newer)) if older.0 < newer.0 => Some(older),
            (older, newer) => newer.or(older),
        }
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
