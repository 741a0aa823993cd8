//! Range scans and point reads over a consistent state: the files, optionally overlaid with memtables.
//!
//! In the cache-only tier, RocksDB's iterators simply become invalid where the cache ends. This module alone
//! checks their status and distinguishes `End` from `Miss`.

mod due;
mod generations;

use super::StoreError;
use super::damage::lost::Lost;
use super::families::Database;
use super::key::{
    ElementKey, ElementRange, Family, Generation, Key, NAME_MAX_BYTES, element_key, prefix, row_key,
    split_element_key, split_row_key, time_key,
};
use super::lookup::{Cached, entry_of, get_element, get_row};
use super::memtable::{Element, Memtable};
use super::merged::Merged;
use super::operand::key_behind_voids;
use super::row::{Row, RowHead, Version};
use super::transaction_records::{self, is_record};
use super::tx::Visit;
use bytes::Bytes;
pub use due::{Due, DueScan};
use haypile_base::error::Stop;
use haypile_base::util::yielding;
use haypile_base::value::copied;
use rocksdb::{DBRawIterator, ErrorKind, ReadOptions, ReadTier, Snapshot};
use std::ops::Bound::{self, Unbounded};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

/// After so many scans of elements, even a view that spares the block cache puts the first bytes of each scan there.
const UNCACHED_SCANS: u64 = 8;
const SCAN_CACHED_MAX_BYTES: usize = 32 << 10;

/// Result of advancing a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step<T> {
    Item(T),
    /// The range is finished.
    End,
    /// There may be more, but not in memory.
    Miss,
}

/// Reads from one tier and, with a snapshot, from one state. Only cache-only views return `Miss`.
pub struct View<'d> {
    db: &'d Database,
    tier: ReadTier,
    snapshot: Option<&'d Snapshot<'d>>,
    fill_cache: bool,
    point: ReadOptions,
    /// For the blobs that scans of elements meet.
    of_blobs: OnceLock<ReadOptions>,
    /// Newest first.
    memtables: &'d [Arc<Memtable>],
    /// How many ranges of elements it has read in the files.
    scans: AtomicU64,
    lost: Lost,
}

impl<'d> View<'d> {
    pub(super) fn new(
        db: &'d Database,
        tier: ReadTier,
        snapshot: Option<&'d Snapshot<'d>>,
        fill_cache: bool,
    ) -> View<'d> {
        let mut view = View {
            db,
            tier,
            snapshot,
            fill_cache,
            point: ReadOptions::default(),
            of_blobs: OnceLock::new(),
            memtables: &[],
            scans: AtomicU64::new(0),
            lost: db.lost.get(),
        };
        // Single keys are read because a client wants them, so they may fill the block cache.
        view.point = view.options();
        view.point.fill_cache(true);
        view
    }

    /// The same view with memtables laid over the files, newest first, and the ranges that were lost at their time.
    pub(super) fn with(self, memtables: &'d [Arc<Memtable>], lost: Lost) -> View<'d> {
        View { memtables, lost, ..self }
    }

    /// The same view with other lost ranges.
    pub(super) fn knowing(&self, lost: Lost) -> View<'d> {
        View::new(self.db, self.tier, self.snapshot, self.fill_cache).with(self.memtables, lost)
    }

    pub fn lost(&self) -> &Lost {
        &self.lost
    }

    /// The same view for background work: not even single rows enter the block cache.
    pub fn uncached(&self) -> View<'d> {
        let mut view =
            View::new(self.db, self.tier, self.snapshot, false).with(self.memtables, self.lost.clone());
        view.point.fill_cache(false);
        view
    }

    pub fn row(&self, generation: Generation, name: &[u8]) -> Result<Cached<Row>, StoreError> {
        match self.memtables.iter().find_map(|memtable| memtable.row(generation, name)) {
            Some(row) => Ok(row.clone().map_or(Cached::Absent, Cached::Found)),
            None => get_row(self.db, &self.lost, &self.point, &row_key(generation, name)),
        }
    }

    /// Whether the row of this name is unknown.
    pub fn has_lost_row(&self, generation: Generation, name: &[u8]) -> bool {
        name.len() <= NAME_MAX_BYTES
            && self.lost().meets(generation)
            && matches!(self.row(generation, name), Err(StoreError::Lost))
    }

    pub fn element(&self, key: &ElementKey) -> Result<Cached<Bytes>, StoreError> {
        match self.memtables.iter().find_map(|memtable| memtable.known_element(key.parts())) {
            Some(element) => Ok(element.map_or(Cached::Absent, Cached::Found)),
            None => get_element(self.db, &self.lost, &self.point, key),
        }
    }

    /// Calls `visit` with the sub and value of each element in a range, until it returns false. Returns `Item`
    /// if `visit` stopped it, `End` at the end of the range, `Miss` where memory ends. Only for collections: the
    /// pieces of a string are read one by one.
    pub fn elements(&self, range: &ElementRange, visit: &mut Visit<'_>) -> Result<Step<()>, Stop> {
        if self.memtables.is_empty() {
            return self.elements_in_files(range, visit);
        }
        let (mut stopped, mut missed) = (false, false);
        let is_in_memory = split_element_key(range.head()).is_some_and(|(generation, name, version, _)| {
            self.memtables
                .iter()
                .any(|memtable| memtable.complete_elements(generation, name, version).is_some())
        });
        let mut below = |visit: &mut Visit<'_>| {
            missed = !is_in_memory && self.elements_in_files(range, visit)? == Step::Miss;
            Ok(())
        };
        overlay(self.memtables, range, &mut below, &mut |sub, value| {
            stopped = !visit(sub, value)?;
            Ok(!stopped)
        })?;
        Ok(if stopped {
            Step::Item(())
        } else if missed {
            Step::Miss
        } else {
            Step::End
        })
    }

    fn elements_in_files(&self, range: &ElementRange, visit: &mut Visit<'_>) -> Result<Step<()>, Stop> {
        let (bounds, backward) = ((&range.from.0[..], &range.to.0[..]), range.backward);
        let clipped = self.lost.clip(&[Family::Element], bounds, backward);
        let (from, to) = clipped.unwrap_or(bounds);
        // A command that scans often comes back to the same blocks, which it would otherwise read anew each time.
        let is_repeated = !self.fill_cache && self.scans.fetch_add(1, Relaxed) >= UNCACHED_SCANS;
        let mut cached_bytes = is_repeated.then_some(0);
        let mut read = self.options();
        read.fill_cache(self.fill_cache || is_repeated);
        let mut iter = self.open_with(read, Family::Element, from, to, backward);
        while let Some((key, stored)) = iter.item() {
            match entry_of(
                self.db,
                self.of_blobs.get_or_init(|| self.options()),
                (Family::Element, key),
                stored,
            )? {
                Cached::Found(value) if !visit(&key[range.head_bytes..], &value)? => {
                    return Ok(Step::Item(()));
                }
                Cached::Miss => return Ok(Step::Miss),
                Cached::Found(_) | Cached::Absent => {}
            }
            cached_bytes = cached_bytes.map(|bytes| bytes + key.len() + stored.len());
            match (cached_bytes.take_if(|bytes| *bytes > SCAN_CACHED_MAX_BYTES), backward) {
                (None, true) => iter.prev(),
                (None, false) => iter.next(),
                (Some(_), true) => iter = self.open(Family::Element, from, key, true),
                (Some(_), false) => iter = self.open(Family::Element, &[key, &[0]].concat(), to, false),
            }
        }
        match iter.status() {
            Ok(()) if clipped.is_some() => Err(StoreError::Lost.into()),
            Ok(()) => Ok(Step::End),
            Err(error) if error.kind() == ErrorKind::Incomplete => Ok(Step::Miss),
            Err(error) => Err(StoreError::of("scanning elements")(error).into()),
        }
    }

    fn open(&self, family: Family, from: &[u8], to: &[u8], backward: bool) -> DBRawIterator<'d> {
        self.open_with(self.options(), family, from, to, backward)
    }

    fn open_with(
        &self,
        mut read: ReadOptions,
        family: Family,
        from: &[u8],
        to: &[u8],
        backward: bool,
    ) -> DBRawIterator<'d> {
        read.set_iterate_lower_bound(from.to_vec());
        read.set_iterate_upper_bound(to.to_vec());
        let mut iter = self.db.raw_iterator_cf_opt(self.db.family(family), read);
        if backward {
            iter.seek_to_last()
        } else {
            iter.seek(from)
        }
        iter
    }

    /// Rows of one generation in byte order, starting after `after`. Includes expired rows.
    pub fn rows(&self, generation: Generation, after: Option<&[u8]>) -> RowScan<'d> {
        self.rows_with_prefix(generation, &[], after)
    }

    /// As `rows`, but only those whose names begin with `prefix`.
    pub fn rows_with_prefix(
        &self,
        generation: Generation,
        prefix: &[u8],
        after: Option<&[u8]>,
    ) -> RowScan<'d> {
        // No name is longer, so the rest makes no difference.
        let prefix = &prefix[..prefix.len().min(NAME_MAX_BYTES + 1)];
        let end = prefix
            .iter()
            .rposition(|byte| *byte < u8::MAX)
            .map(|at| [&prefix[..at], &[prefix[at] + 1]].concat());
        let low = match (after, end.as_deref()) {
            (Some(after), Some(end)) if after >= end => Bound::Included(end),
            (Some(after), _) if after >= prefix => Bound::Excluded(after),
            _ => Bound::Included(prefix),
        };
        self.rows_between(generation, low, end.as_deref().map_or(Unbounded, Bound::Excluded), false)
    }

    /// Rows of one generation between two bounds, which need not be valid key names, in byte order or
    /// reverse. Includes expired rows.
    pub fn rows_between(
        &self,
        generation: Generation,
        low: Bound<&[u8]>,
        high: Bound<&[u8]>,
        backward: bool,
    ) -> RowScan<'d> {
        let at = |name: &[u8], behind: bool| {
            let mut key = prefix(generation);
            key.extend_from_slice(name);
            if behind {
                key.push(0);
            }
            key
        };
        let from = match low {
            Unbounded => prefix(generation),
            Bound::Included(name) => at(name, false),
            Bound::Excluded(name) => at(name, true),
        };
        let end = match high {
            Unbounded => prefix(generation.next()),
            Bound::Included(name) => at(name, true),
            Bound::Excluded(name) => at(name, false),
        };
        let scan = self.scan(Family::Row, &from, &end, backward);
        let own = |memtable: &'d Memtable| {
            let rows = memtable.rows(generation, low, high, backward);
            let encoded = |row: &Option<Row>| {
                row.as_ref().map(|row| {
                    let mut encoded = Vec::new();
                    row.encode_into(&mut encoded);
                    encoded.into()
                })
            };
            Box::new(rows.map(move |(name, row)| (row_key(generation, name), encoded(row)))) as Own<'d>
        };
        RowScan { scan: scan.over(self.memtables.iter().map(|memtable| own(memtable))) }
    }

    /// The prepare records and decisions of a generation, in the order of their names. Not for cache-only views.
    pub fn transaction_records(&self, generation: Generation) -> Result<Vec<(Bytes, Row)>, StoreError> {
        let from = Bound::Included(&transaction_records::PREFIX[..]);
        let to = Bound::Excluded(&transaction_records::BEHIND_PREFIX[..]);
        let (mut scan, mut records) = (self.rows_between(generation, from, to, false).scan, Vec::new());
        while let Some(entry) = scan.next_entry()? {
            let item = RowItem::of(entry)?;
            if transaction_records::is_of_transaction(item.name) {
                records.push((Bytes::copy_from_slice(item.name), item.row()?));
            }
        }
        Ok(records)
    }

    /// Visits the rows of a generation until `visit` returns false. It starts at a random row and wraps
    /// around.
    pub fn rows_from_any(
        &self,
        generation: Generation,
        random: &mut fastrand::Rng,
        visit: &mut dyn FnMut(RowItem<'_>) -> Result<bool, StoreError>,
    ) -> Result<(), StoreError> {
        let Some(any) = self.any_name(generation, random)? else { return Ok(()) };
        for (low, high) in [(Bound::Included(&any[..]), Unbounded), (Unbounded, Bound::Excluded(&any[..]))] {
            let mut rows = self.rows_between(generation, low, high, false);
            while let Step::Item(item) = rows.next()? {
                if !visit(item)? {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Picks a name by a random descent of the trie that the names form. This reads few names, but is not
    /// uniform.
    fn any_name(
        &self,
        generation: Generation,
        random: &mut fastrand::Rng,
    ) -> Result<Option<Vec<u8>>, StoreError> {
        const LEVELS_MAX: usize = 32;
        let next = |low: Bound<&[u8]>, high: Bound<&[u8]>, backward| {
            Ok::<_, StoreError>(match self.rows_between(generation, low, high, backward).next()? {
                Step::Item(item) => Some(item.name.to_vec()),
                Step::End | Step::Miss => None,
            })
        };
        let (first, last) = (next(Unbounded, Unbounded, false)?, next(Unbounded, Unbounded, true)?);
        let Some((mut first, mut last)) = first.zip(last) else { return Ok(None) };
        for _ in 0..LEVELS_MAX {
            let common = first.iter().zip(&last).take_while(|(one, other)| one == other).count();
            let Some(&highest) = last.get(common) else { break };
            let lowest = first.get(common).copied().unwrap_or(0);
            let chosen = [&last[..common], &[random.u8(lowest..=highest)]].concat();
            let Some(found) = next(Bound::Included(&chosen[..]), Unbounded, false)? else { break };
            if let Some(&byte) = found.get(common).filter(|byte| **byte < highest) {
                let behind = [&last[..common], &[byte + 1]].concat();
                last = next(Unbounded, Bound::Excluded(&behind[..]), true)?.unwrap_or(last);
            }
            first = found;
        }
        Ok(Some(first))
    }

    /// Entries of the time index after `after` that are due at `now_ms`, oldest first. The row may have
    /// changed since, so the caller must check its expiry time.
    pub fn due(&self, after: Due<'_>, now_ms: u64) -> DueScan<'d> {
        let mut from = time_key(after.expire_ms, after.incarnation, after.name);
        from.push(0);
        let end = now_ms.saturating_add(1).to_be_bytes();
        DueScan { scan: self.scan(Family::Time, &from, &end, false) }
    }

    /// Counts the rows of a generation. Reads the head of every row: for the pool.
    pub fn count_rows(&self, generation: Generation, now_ms: u64) -> Result<Step<RowCounts>, StoreError> {
        let mut counted = RowCounts::default();
        let mut rows = self.rows(generation, None);
        loop {
            match rows.next()? {
                Step::Item(item) => counted.add(item.head()?.expire_ms, now_ms),
                Step::End => return Ok(Step::Item(counted)),
                Step::Miss => return Ok(Step::Miss),
            }
        }
    }

    /// All generations that have a row or an element here, including erased ones that have garbage left.
    /// Costs one seek each. Not for cache-only views: a miss is an error here.
    pub fn generations(&self) -> Result<Vec<Generation>, StoreError> {
        self.generations_except(|_| false)
    }

    /// Internal: like `generations`, without the known ones.
    #[doc(hidden)]
    pub fn generations_except(
        &self,
        is_known: impl Fn(Generation) -> bool,
    ) -> Result<Vec<Generation>, StoreError> {
        generations::unknown(self, is_known)
    }

    /// The key of the first element from `from` up to `to`, exclusive.
    pub(super) fn first_element(
        &self,
        family: Family,
        from: &Key,
        to: &Key,
    ) -> Result<Option<Vec<u8>>, StoreError> {
        let mut iter = self.open(family, from, to, false);
        let first = key_behind_voids(&mut iter).map(<[u8]>::to_vec);
        iter.status().map_err(StoreError::of("looking for elements"))?;
        Ok(first)
    }

    /// All elements of a generation.
    pub(super) fn all_elements(&self, generation: Generation) -> Scan<'d> {
        let (from, end) = (prefix(generation), prefix(generation.next()));
        self.scan(Family::Element, &from, &end, false).over(self.own_elements(generation, None))
    }

    /// The rows or the elements between two physical keys, of which the first is in the generation.
    pub(super) fn entries_between(&self, family: Family, of: Generation, from: &[u8], to: &[u8]) -> Scan<'d> {
        if family == Family::Row {
            let [low, high] = [from, to].map(|key| key.strip_prefix(&prefix(of)[..]));
            let (low, high) =
                (low.map_or(Unbounded, Bound::Included), high.map_or(Unbounded, Bound::Excluded));
            return self.rows_between(of, low, high, false).scan;
        }
        let inside = |own: Own<'d>| {
            let keys = Key::from_slice(from)..Key::from_slice(to);
            Box::new(own.filter(move |(key, _)| keys.contains(key))) as Own<'d>
        };
        self.scan(family, from, to, false).over(self.own_elements(of, None).map(inside))
    }

    fn own_elements(
        &self,
        generation: Generation,
        name: Option<&[u8]>,
    ) -> impl Iterator<Item = Own<'d>> + use<'d> {
        let name = name.map(<[u8]>::to_vec);
        self.memtables.iter().map(move |memtable| {
            let elements = memtable.elements_of(generation, name.as_deref());
            let entry = move |(name, version, element): (&[u8], _, &Element)| {
                (element_key(generation, name, version, element.sub()), element.to_bytes())
            };
            Box::new(elements.map(entry)) as Own<'d>
        })
    }

    /// The elements of one key, of any version.
    pub(super) fn elements_of(&self, generation: Generation, name: &[u8]) -> Scan<'d> {
        let [from, mut end] =
            [0, u64::MAX].map(|version| element_key(generation, name, Version(version), &[]));
        // No key has been written often enough to reach the version `u64::MAX`.
        end.push(0);
        let scan = self.scan(Family::Element, &from, &end, false);
        scan.over(self.own_elements(generation, Some(name)))
    }

    fn options(&self) -> ReadOptions {
        let mut read = ReadOptions::default();
        read.set_read_tier(self.tier);
        read.fill_cache(self.fill_cache);
        if let Some(snapshot) = self.snapshot {
            read.set_snapshot(snapshot);
        }
        read
    }

    fn scan(&self, family: Family, from: &[u8], end: &[u8], backward: bool) -> Scan<'d> {
        let families: &[Family] = match family {
            Family::Row => &[Family::Row],
            Family::Element | Family::Piece => &Family::OF_ELEMENTS,
            // Keys are only removed later for what it lacks.
            Family::Time => &[],
            Family::Blob => unreachable!("blobs are read through their references"),
        };
        let clipped = self.lost.clip(families, (from, end), backward);
        let (from, end) = clipped.unwrap_or((from, end));
        let open = |family| self.open(family, from, end, backward);
        let pieces = (family == Family::Element && self.db.has(Family::Piece)).then(|| open(Family::Piece));
        let iter = Merged::new((self.db, self.options()), (family, open(family)), pieces, backward);
        Scan { iter, backward, fresh: true, own: None, is_clipped: clipped.is_some() }
    }
}

/// Numbers of rows by expiry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RowCounts {
    pub living: u64,
    /// Living rows that have an expiry time.
    pub expiring: u64,
    pub expired: u64,
}

impl RowCounts {
    fn add(&mut self, expire_ms: Option<u64>, now_ms: u64) {
        match expire_ms {
            Some(at) if at <= now_ms => self.expired += 1,
            Some(_) => {
                self.living += 1;
                self.expiring += 1;
            }
            None => self.living += 1,
        }
    }
}

/// Visits the elements of `below` merged with those of memtables.
fn overlay(
    memtables: &[Arc<Memtable>],
    range: &ElementRange,
    below: &mut dyn FnMut(&mut Visit<'_>) -> Result<(), Stop>,
    visit: &mut Visit<'_>,
) -> Result<(), Stop> {
    match memtables.split_first() {
        None => below(visit),
        Some((newest, older)) => newest.overlay(range, |visit| overlay(older, range, below, visit), visit),
    }
}

/// A key and its value.
type Entry<'s> = (&'s [u8], &'s [u8]);

/// Entries of a memtable in the order of a scan: None where a key is deleted.
type Own<'d> = Box<dyn Iterator<Item = OwnEntry> + 'd>;
type OwnEntry = (Key, Option<Bytes>);

pub(super) struct Scan<'d> {
    iter: Merged<'d>,
    backward: bool,
    /// The iterator is at an entry that has not been returned yet.
    fresh: bool,
    /// What memtables lay over the files.
    own: Option<OwnEntries<'d>>,
    /// The iterator ends where a lost range begins.
    is_clipped: bool,
}

/// The entries of several memtables, merged.
struct OwnEntries<'d> {
    /// Newest first, each with its next entry.
    memtables: Vec<(Option<OwnEntry>, Own<'d>)>,
    backward: bool,
    /// The entry that was returned last.
    current: OwnEntry,
}

impl OwnEntries<'_> {
    /// The index of the memtable with the next key. If two have that key, it is the newer one.
    fn first(&self) -> Option<usize> {
        let mut first: Option<(usize, &Key)> = None;
        for (at, (next, _)) in self.memtables.iter().enumerate() {
            if let Some((key, _)) = next
                && first.is_none_or(|(_, before)| if self.backward { key > before } else { key < before })
            {
                first = Some((at, key));
            }
        }
        first.map(|(at, _)| at)
    }

    /// As `first`, unless this key of the files comes earlier. Also returns how the two compare in the order of the scan.
    fn first_up_to(&self, key: Option<&[u8]>) -> Option<(usize, std::cmp::Ordering)> {
        let at = self.first()?;
        let order = key.map_or(std::cmp::Ordering::Less, |key| {
            let (next, _) = self.memtables[at].0.as_ref().expect("it is the first");
            if self.backward { key.cmp(next) } else { next[..].cmp(key) }
        });
        order.is_le().then_some((at, order))
    }

    /// Makes the next entry the current one.
    fn take(&mut self, at: usize) {
        let (next, rest) = &mut self.memtables[at];
        let taken = std::mem::replace(next, rest.next()).expect("it is the first");
        for (next, rest) in &mut self.memtables[at + 1..] {
            if next.as_ref().is_some_and(|(key, _)| *key == taken.0) {
                *next = rest.next();
            }
        }
        self.current = taken;
    }
}

impl<'d> Scan<'d> {
    /// The same scan with the entries of memtables, newest first, laid over it.
    fn over(mut self, memtables: impl Iterator<Item = Own<'d>>) -> Scan<'d> {
        let memtables: Vec<_> = memtables.map(|mut entries| (entries.next(), entries)).collect();
        if !memtables.is_empty() {
            let (backward, current) = (self.backward, (Key::new(), None));
            self.own = Some(OwnEntries { memtables, backward, current });
        }
        self
    }

    /// The next key and value. Only for views that never miss, which are those of background threads.
    pub(super) fn next_entry(&mut self) -> Result<Option<Entry<'_>>, StoreError> {
        yielding::step();
        Ok(match self.next()? {
            Step::Item(entry) => Some(entry),
            Step::End => None,
            Step::Miss => unreachable!("only cache-only views miss"),
        })
    }

    fn next(&mut self) -> Result<Step<Entry<'_>>, StoreError> {
        self.next_except(|_| false)
    }

    /// The next entry whose key is not hidden.
    #[inline]
    fn next_except(&mut self, is_hidden: impl Fn(&[u8]) -> bool) -> Result<Step<Entry<'_>>, StoreError> {
        loop {
            if !std::mem::take(&mut self.fresh) {
                self.iter.advance();
            }
            match self.iter.status() {
                Ok(()) => {}
                Err(error) if error.kind() == ErrorKind::Incomplete => return Ok(Step::Miss),
                Err(error) => return Err(StoreError::of("scanning")(error)),
            }
            let key = self.iter.key();
            if self.is_clipped && key.is_none() {
                return Err(StoreError::Lost);
            }
            if key.is_some_and(&is_hidden) {
                continue;
            }
            let Some((own, (at, order))) = self.own.as_mut().and_then(|own| {
                let first = own.first_up_to(key)?;
                Some((own, first))
            }) else {
                match self.iter.load()? {
                    Cached::Absent if self.iter.key().is_some() => continue,
                    Cached::Miss => return Ok(Step::Miss),
                    Cached::Found(()) | Cached::Absent => break,
                }
            };
            // Otherwise the files have an older entry under this key.
            self.fresh = order.is_lt();
            own.take(at);
            if own.current.1.is_some() && !is_hidden(&own.current.0) {
                let (key, value) = &self.own.as_ref().expect("seen above").current;
                return Ok(Step::Item((key, value.as_deref().expect("seen above"))));
            }
        }
        Ok(self.iter.item().map_or(Step::End, Step::Item))
    }
}

/// A row found by a scan, not decoded yet.
pub struct RowItem<'s> {
    pub name: &'s [u8],
    bytes: &'s [u8],
}

impl<'s> RowItem<'s> {
    fn of((key, bytes): Entry<'s>) -> Result<RowItem<'s>, StoreError> {
        let (_, name) = split_row_key(key).ok_or_else(|| StoreError::damaged("a key", "too short", key))?;
        Ok(RowItem { name, bytes })
    }

    /// Decodes the row, which copies its value.
    pub fn row(&self) -> Result<Row, StoreError> {
        Row::decode(&copied(self.bytes)).map_err(|why| StoreError::damaged("a row", why, self.name))
    }

    /// Decodes type and expiry time without copying the value.
    pub fn head(&self) -> Result<RowHead, StoreError> {
        let (kind, expire_ms) =
            Row::decode_head(self.bytes).map_err(|why| StoreError::damaged("a row", why, self.name))?;
        Ok(RowHead { kind, expire_ms })
    }
}

/// A scan over the keys of one generation. It leaves out the records of distributed transactions.
pub struct RowScan<'d> {
    pub(super) scan: Scan<'d>,
}

impl RowScan<'_> {
    #[allow(clippy::should_implement_trait, reason = "its items borrow from it")]
    pub fn next(&mut self) -> Result<Step<RowItem<'_>>, StoreError> {
        let is_hidden = |key: &[u8]| split_row_key(key).is_some_and(|(_, name)| is_record(name));
        Ok(match self.scan.next_except(is_hidden)? {
            Step::Item(entry) => Step::Item(RowItem::of(entry)?),
            Step::End => Step::End,
            Step::Miss => Step::Miss,
        })
    }

    /// Skips `count` rows; returns `Item` if there were that many.
    pub fn skip(&mut self, count: usize) -> Result<Step<()>, StoreError> {
        for _ in 0..count {
            match self.next()? {
                Step::Item(_) => {}
                Step::End => return Ok(Step::End),
                Step::Miss => return Ok(Step::Miss),
            }
        }
        Ok(Step::Item(()))
    }
}
