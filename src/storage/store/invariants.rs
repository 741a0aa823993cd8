//! Asserts that the rows, the elements and the time index in the files agree, as FORMAT.md describes them. That finds
//! wrong counts, and also elements or entries that a flush has left out or a compaction has dropped.

use super::files::Files;
use super::key::{ElementRange, Family, Generation, time_key};
use super::lookup::{slot_entries, uncached};
use super::rocksdb_format::coding::take_text;
use super::row::{Body, Extra, Kind, LOG_ONLY_TAG, ListEnds, PAGE_HAS_PENDING, PAGE_TAG, Row, Version};
use super::scan::{Step, View};
use super::tx::Subs;
use super::{StoreError, varint};
use haypile_base::error::Stop;
use haypile_base::limits::{CHECKED_COLLECTION_MAX, CHECKED_PER_FLUSH};
use rocksdb::ReadTier;

/// The elements of one tag: the rest of each sub, and a number.
type Weights = Vec<(Vec<u8>, u64)>;

impl Files {
    /// Checks the keys of some slots, chosen by chance. The files must have all of each record or nothing of it, and no
    /// flush may be ingested meanwhile.
    ///
    /// # Panics
    /// If the files contradict themselves.
    pub fn check_invariants(&self) {
        if self.open.db.lost.get().is_empty()
            && let Err(stop) = self.check_some_slots()
        {
            tracing::warn!(?stop, "the files could not be checked");
        }
    }

    fn check_some_slots(&self) -> Result<(), Stop> {
        let view = View::new(&self.open.db, ReadTier::All, None, false);
        let (mut slots, mut checked) = (slot_entries(&self.open.db)?, 0);
        slots.retain(|slot| slot.incarnation != Generation::SYSTEM);
        fastrand::shuffle(&mut slots);
        for generation in slots.iter().map(|slot| slot.incarnation) {
            let mut rows = view.rows(generation, None);
            checked += 1;
            while checked < CHECKED_PER_FLUSH
                && let Step::Item(item) = rows.next()?
            {
                let (name, row) = (item.name, item.row()?);
                self.check_time_index(generation, name, &row)?;
                checked += 1;
                if let Body::Elements { version, count: count @ ..=CHECKED_COLLECTION_MAX, extra } = &row.body
                {
                    Collection { view: &view, generation, name, version: *version }
                        .check(row.kind, *count, extra)?;
                    checked += count;
                }
            }
            if checked >= CHECKED_PER_FLUSH {
                break;
            }
        }
        Ok(())
    }

    fn check_time_index(&self, generation: Generation, name: &[u8], row: &Row) -> Result<(), StoreError> {
        for expire_ms in row.expire_ms.into_iter().chain(row.field_expire_ms) {
            let key = time_key(expire_ms, generation, name);
            let found = self.open.db.get_pinned_cf_opt(self.open.family(Family::Time), &key, &uncached());
            let is_found = found.map_err(StoreError::of("reading the time index"))?.is_some();
            assert!(
                is_found,
                "the time index has every row that expires: {} at {expire_ms}",
                name.escape_ascii()
            );
        }
        Ok(())
    }
}

struct Collection<'c> {
    view: &'c View<'c>,
    generation: Generation,
    name: &'c [u8],
    version: Version,
}

impl Collection<'_> {
    fn check(&self, kind: Kind, count: u64, extra: &Extra) -> Result<(), Stop> {
        let stored = match extra {
            Extra::List(ends) => self.list_items(ends)?,
            Extra::Header(index) if kind == Kind::SortedSet => {
                let pages = self.weights(&[PAGE_TAG], |mut page| varint::take(&mut page).ok())?;
                let pending = pending_members(index).expect("the index of pages can be read");
                pending + pages.iter().map(|(_, members)| members).sum::<u64>()
            }
            _ => self.weights(&[1], |_| Some(1))?.len() as u64,
        };
        let name = self.name.escape_ascii();
        assert_eq!(count, stored, "a row counts the elements that the files have: the {kind:?} {name}");
        assert!(self.weights(&[LOG_ONLY_TAG], |_| Some(1))?.is_empty(), "only the log has these: {name}");
        if kind == Kind::SortedSet && *extra == Extra::None {
            let by_score = self.weights(&[2], |_| Some(1))?;
            assert_eq!(
                count,
                by_score.len() as u64,
                "each member of a sorted set is stored by score: {name}"
            );
            self.check_buckets(&by_score)?;
        }
        Ok(())
    }

    fn list_items(&self, ends: &ListEnds) -> Result<u64, Stop> {
        let mut chunks = self.weights(&[1], |mut chunk| varint::take(&mut chunk).ok())?;
        let (first, last) = (ends.first.to_be_bytes(), ends.last.to_be_bytes());
        // The chunks at the ends may still have items that were popped.
        let at_end = |order: [u8; 8], items: u64| {
            chunks.iter().find(|(of, _)| *of == order).map_or(0, |(_, stored)| items.min(*stored))
        };
        let at_ends = at_end(first, ends.first_items) + at_end(last, ends.last_items);
        chunks.retain(|(order, _)| first[..] < order[..] && order[..] < last[..]);
        self.check_buckets(&chunks)?;
        Ok(at_ends + chunks.iter().map(|(_, items)| items).sum::<u64>())
    }

    fn check_buckets(&self, elements: &Weights) -> Result<(), Stop> {
        const WRONG: &str = "counted buckets have the weight of their elements";
        let name = self.name.escape_ascii();
        for level in 0..2 {
            let weight = |bucket: &[u8]| bucket.first_chunk().copied().map(u64::from_be_bytes);
            let mut rest = &elements[..];
            for (start, weight) in self.weights(&[3, level], weight)?.iter().rev() {
                let (before, inside) = rest.split_at(rest.partition_point(|(place, _)| place < start));
                let stored: u64 = inside.iter().map(|(_, weight)| weight).sum();
                assert_eq!(*weight, stored, "{WRONG}: {start:?} on level {level} of {name}");
                rest = before;
            }
            assert!(rest.is_empty(), "{WRONG}: level {level} of {name} lacks its first");
        }
        Ok(())
    }

    /// The elements whose subs begin with `prefix`.
    fn weights(&self, prefix: &[u8], weigh: impl Fn(&[u8]) -> Option<u64>) -> Result<Weights, Stop> {
        let range = ElementRange::new(self.generation, self.name, self.version, &Subs::of(prefix));
        let mut all = Weights::new();
        self.view.elements(&range, &mut |sub, value| {
            all.push((
                sub[prefix.len()..].to_vec(),
                weigh(value).expect("chunks and buckets can be decoded"),
            ));
            Ok(true)
        })?;
        Ok(all)
    }
}

/// The number of members that only the index of a sorted set's pages has.
fn pending_members(mut index: &[u8]) -> Option<u64> {
    let mut count = 0;
    while let Some((number, rest)) = index.split_first_chunk() {
        index = rest;
        let (_start, _fingerprints) = (take_text(&mut index)?, take_text(&mut index)?);
        if u16::from_be_bytes(*number) & PAGE_HAS_PENDING != 0 {
            count += varint::take(&mut take_text(&mut index)?).ok()?;
        }
    }
    Some(count)
}
