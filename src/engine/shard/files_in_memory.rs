//! Reads of a shard's files that do not wait for the disk: from what was fetched for the command, and from RocksDB's
//! block cache.

use super::hot::{Hot, RowNameRef};
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_base::knobs::Knob;
use haypile_base::limits::{
    COLD_RANGE_MAX_BYTES, COLD_RANGE_MAX_ELEMENTS, READ_AHEAD_BYTES, READ_AHEAD_ENTRIES,
};
use haypile_base::util::hit_rate::HitRateEstimate;
use haypile_storage::store::tx::{Sub, Visit};
use haypile_storage::store::{
    Cached, ElementKey, ElementRange, FetchedValue, Row, Step, Store, StoreError, Wanted,
};
use std::cell::Cell;

/// A scan that misses is assumed to go on for this many times as long as it has.
const GROWTH: usize = 8;

/// The hit rates of RocksDB's block cache for single elements and for ranges.
#[derive(Default)]
pub struct ElementOdds {
    single: HitRateEstimate,
    ranges: HitRateEstimate,
}

#[derive(Clone, Copy)]
pub(crate) struct FilesInMemory<'s> {
    pub store: &'s Store,
    pub fetched: Option<&'s FetchedValue>,
}

/// A scan that has come to the end of what memory has.
pub(super) struct MissedRange {
    pub rest: ElementRange,
    /// The elements that it had visited, and their size.
    elements: usize,
    bytes: usize,
    /// How far it has come in the files, if the memtables have deleted most of what it found there.
    pub deleted_until: Option<Sub>,
}

impl MissedRange {
    /// What to read for the scan, which is `expected` to visit this many elements if that is known. None if that is too
    /// much for a turn.
    pub fn wanted(&self, expected: Option<u64>) -> Option<Wanted> {
        let is_short = expected.unwrap_or(self.elements as u64)
            <= Knob::ColdRangeElements.lower(COLD_RANGE_MAX_ELEMENTS) as u64;
        let (elements, bytes) = match expected {
            // One more, to see the end of the range.
            Some(expected) => (expected as usize + 1, COLD_RANGE_MAX_BYTES),
            None if self.deleted_until.is_some() => (COLD_RANGE_MAX_ELEMENTS, COLD_RANGE_MAX_BYTES),
            None => (GROWTH * self.elements, GROWTH * self.bytes),
        };
        let elements = elements.clamp(READ_AHEAD_ENTRIES, COLD_RANGE_MAX_ELEMENTS + 1);
        let bytes = bytes.clamp(READ_AHEAD_BYTES, COLD_RANGE_MAX_BYTES);
        (is_short && self.bytes < COLD_RANGE_MAX_BYTES)
            .then(|| Wanted::elements_up_to(&self.rest, elements, bytes))
    }
}

impl FilesInMemory<'_> {
    /// A row that `hot` lacks. It is cached there.
    pub fn row(
        self,
        odds: &mut HitRateEstimate,
        hot: &mut Hot,
        key: RowNameRef<'_>,
        now_s: u32,
    ) -> Result<Cached<Row>, StoreError> {
        let found = self.peek_row(odds, key)?;
        if let Cached::Found(row) = &found {
            hot.fill(key.incarnation, key.name, row, now_s);
        }
        Ok(found)
    }

    #[inline]
    pub fn peek_row(
        self,
        odds: &mut HitRateEstimate,
        RowNameRef { incarnation: generation, name }: RowNameRef<'_>,
    ) -> Result<Cached<Row>, StoreError> {
        match self.fetched.map_or(Ok(Cached::Miss), |fetched| fetched.row(generation, name))? {
            Cached::Miss => search(odds, || self.store.row_cached(generation, name)),
            known => Ok(known),
        }
    }

    /// An element that was not fetched.
    pub(super) fn element(
        self,
        odds: &mut ElementOdds,
        key: &ElementKey,
    ) -> Result<Cached<Bytes>, StoreError> {
        search(&mut odds.single, || self.store.element_cached(key))
    }

    /// Visits the elements of a range in the files, merged with the writes in the memtables.
    pub(super) fn scan(
        self,
        odds: &mut ElementOdds,
        hot: &Hot,
        range: &ElementRange,
        visit: &mut Visit<'_>,
    ) -> Result<Option<MissedRange>, Stop> {
        let (mut rest, mut stored, mut deleted_until) = (None, 0, None);
        let (elements, mut bytes) = (Cell::new(0), 0);
        let below = |visit: &mut Visit<'_>| {
            rest = self.scan_files(&mut odds.ranges, range, &mut |sub, value| {
                stored += 1;
                deleted_until =
                    (stored >= READ_AHEAD_ENTRIES + 2 * elements.get()).then(|| Sub::from_slice(sub));
                visit(sub, value)
            })?;
            // Elements of the memtables do not count after a miss, because others may lie between them.
            if rest.is_some() { Err(Stop::Cold) } else { Ok(()) }
        };
        let scanned = hot.overlay(range, below, &mut |sub, value| {
            elements.set(elements.get() + 1);
            bytes += sub.len() + value.len();
            visit(sub, value)
        });
        match rest {
            Some(rest) => Ok(Some(MissedRange { rest, elements: elements.get(), bytes, deleted_until })),
            None => scanned.map(|()| None),
        }
    }

    /// After a miss, returns the part of the range that was not fetched. The block cache may have some of it, but need
    /// not keep that.
    fn scan_files(
        self,
        odds: &mut HitRateEstimate,
        range: &ElementRange,
        visit: &mut Visit<'_>,
    ) -> Result<Option<ElementRange>, Stop> {
        let rest = match self.fetched {
            Some(fetched) => fetched.visit(range, visit)?,
            None => Some(range.clone()),
        };
        let Some(rest) = rest.filter(|rest| rest.from < rest.to) else { return Ok(None) };
        // A range that was just read has brought its neighbours into the cache.
        if self.fetched.is_none() && !odds.should_search() {
            return Ok(Some(rest));
        }
        let missed = self.store.view_cached().elements(&rest, visit)? == Step::Miss;
        odds.note(missed);
        Ok(missed.then_some(rest))
    }
}

/// Looks into the block cache, unless that has hardly ever helped lately.
fn search<T>(
    odds: &mut HitRateEstimate,
    look: impl FnOnce() -> Result<Cached<T>, StoreError>,
) -> Result<Cached<T>, StoreError> {
    if !odds.should_search() {
        return Ok(Cached::Miss);
    }
    let found = look()?;
    odds.note(matches!(found, Cached::Miss));
    Ok(found)
}

/// The value of a read that cannot have missed.
pub(crate) fn found<T>(cached: Cached<T>) -> Option<T> {
    match cached {
        Cached::Found(value) => Some(value),
        Cached::Absent => None,
        Cached::Miss => unreachable!("a read of every tier has no miss"),
    }
}

/// None if only the disk can tell. An error is reported by the command that needs the data.
pub(super) fn known<T>(found: Result<Cached<T>, StoreError>) -> Option<Option<T>> {
    match found {
        Ok(Cached::Found(found)) => Some(Some(found)),
        Ok(Cached::Absent) => Some(None),
        Ok(Cached::Miss) | Err(_) => None,
    }
}
