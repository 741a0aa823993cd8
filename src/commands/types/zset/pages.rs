//! Reads sorted sets that are stored in pages: each element has some dozens of neighbouring members.
//!
//! The row has an index of the pages, with a fingerprint of each member. So a member is found in one page, whether by name,
//! by score or by rank, and nothing needs a range read, which has to search all levels of RocksDB. Layout:
//! store/FORMAT.md, "Sorted sets in pages".
//!
//! A few new members of each page are *pending*: they are in the index until the page is next written. So adding one
//! seldom needs its page, and a new score mostly reads and writes one page instead of two.

use super::place::{Entries, Entry, Places, VisitMember, Window};
use crate::types::names;
use crate::types::packed::{Packed, damaged};
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_storage::store::row::{Body, Extra, PAGE_HAS_PENDING, PAGE_TAG, Row, Version};
use haypile_storage::store::tx::{KeyRef, Tx};
use xxhash_rust::xxh3::xxh3_64;

/// The highest bits of the hash by which `names.rs` sorts, so that a cursor means the same in both encodings.
pub(super) type Fingerprint = [u8; 2];

pub(super) fn fingerprint(member: &[u8]) -> Fingerprint {
    fingerprint_of_hash(xxh3_64(member))
}

fn fingerprint_of_hash(hash: u64) -> Fingerprint {
    ((hash >> 48) as u16).to_be_bytes()
}

/// An entry of the index.
#[derive(Clone, Copy)]
pub(super) struct Page<'r> {
    pub number: u16,
    /// The page has the places from here up to the next page's start.
    pub start: &'r [u8],
    /// Of the members in its element, which has at least one, and then of the pending ones.
    pub fingerprints: &'r [Fingerprint],
    /// Packed like the element, but in the order in which they were added.
    pub pending: &'r [u8],
}

pub(super) const NONE_PENDING: &[u8] = &[0];

impl<'r> Page<'r> {
    /// All its members in the order of the fingerprints. `body` is its element.
    fn listed(&self, body: &'r [u8]) -> Result<impl Iterator<Item = Result<Entry<'r>, Stop>>, Stop> {
        Ok(Entries::of(body)?.chain(Entries::of(self.pending)?))
    }

    fn sorted(&self, body: &'r [u8]) -> Result<Vec<Entry<'r>>, Stop> {
        let mut entries = Entries::all(body)?;
        for entry in Entries::of(self.pending)? {
            insert(&mut entries, entry?)?;
        }
        Ok(entries)
    }
}

/// Adds a member to sorted ones that lack it. Returns where.
pub(super) fn insert<'b>(entries: &mut Vec<Entry<'b>>, entry: Entry<'b>) -> Result<usize, Stop> {
    let at = entries.binary_search(&entry).err().ok_or_else(damaged)?;
    entries.insert(at, entry);
    Ok(at)
}

/// The pending members of all pages. None for any other row.
pub(super) fn pending_in(row: &Row) -> Result<Vec<Entry<'_>>, Stop> {
    let mut all = Vec::new();
    if let Body::Elements { count, extra: Extra::Header(index), .. } = &row.body
        && row.has_pages()
    {
        for page in decode_index(index, *count)? {
            all.extend(Entries::all(page.pending)?);
        }
    }
    Ok(all)
}

pub(super) fn sub(number: u16) -> [u8; 3] {
    let [high, low] = number.to_be_bytes();
    [PAGE_TAG, high, low]
}

/// The pages of one version of a key.
pub(super) struct Pages<'r> {
    pub key: KeyRef<'r>,
    pub version: Version,
    pub index: Vec<Page<'r>>,
    pub index_bytes: usize,
}

impl<'r> Pages<'r> {
    /// None if the set has another encoding.
    #[inline]
    pub fn of(key: KeyRef<'r>, row: &'r Row) -> Result<Option<Pages<'r>>, Stop> {
        let Body::Elements { version, count, extra: Extra::Header(index) } = &row.body else {
            return Ok(None);
        };
        Ok(Some(Pages {
            key,
            version: *version,
            index: decode_index(index, *count)?,
            index_bytes: index.len(),
        }))
    }

    /// The members of a page that are not pending, packed like those of a small set.
    pub fn read(&self, tx: &mut Tx<'_>, page: &Page<'_>) -> Result<Bytes, Stop> {
        let body = tx.element(self.key, self.version, &sub(page.number))?.ok_or_else(damaged)?;
        let members = Packed(&body).number()?.saturating_add(Packed(page.pending).number()?);
        if members == page.fingerprints.len() as u64 { Ok(body) } else { Err(damaged()) }
    }

    pub fn score(&self, tx: &mut Tx<'_>, member: &[u8]) -> Result<Option<f64>, Stop> {
        let wanted = u16::from_ne_bytes(fingerprint(member));
        // Without an early exit, the compiler compares many at once.
        let may_have = |page: &&Page<'_>| {
            page.fingerprints.iter().fold(false, |any, of| any | (u16::from_ne_bytes(*of) == wanted))
        };
        for page in self.index.iter().filter(may_have) {
            for (entry, of) in page.listed(&self.read(tx, page)?)?.zip(page.fingerprints) {
                let entry = entry?;
                if u16::from_ne_bytes(*of) == wanted && entry.member == member {
                    return Ok(Some(entry.number()));
                }
            }
        }
        Ok(None)
    }

    /// The number of members before a place.
    pub fn before(&self, tx: &mut Tx<'_>, place: &[u8]) -> Result<usize, Stop> {
        let begun = self.begun_before(place);
        let Some((last, earlier)) = begun.split_last().filter(|_| !Places::reaches_end(place)) else {
            return Ok(members_in(begun));
        };
        let body = self.read(tx, last)?;
        Ok(members_in(earlier) + last.sorted(&body)?.partition_point(|entry| entry.is_before(place)))
    }

    fn begun_before(&self, place: &[u8]) -> &[Page<'r>] {
        &self.index[..self.index.partition_point(|page| page.start < place)]
    }

    pub fn visit(&self, tx: &mut Tx<'_>, window: &Window, visit: &mut VisitMember<'_>) -> Result<(), Stop> {
        let Window { places: places @ Places { from, to }, reverse, offset, count } = window;
        if places.is_empty() {
            return Ok(());
        }
        let [offset, count] = [*offset, *count].map(|n| usize::try_from(n).unwrap_or(usize::MAX));
        // The far end of the range is rounded to a page, which need not be read if the count ends before it.
        let (low, high) = if *reverse {
            let high = self.before(tx, to)?.saturating_sub(offset);
            let earlier = self.begun_before(from).split_last().map_or(0, |(_, earlier)| members_in(earlier));
            (earlier.max(high.saturating_sub(count)), high)
        } else {
            let low = self.before(tx, from)?.saturating_add(offset);
            (low, members_in(self.begun_before(to)).min(low.saturating_add(count)))
        };
        let Some(members) = high.checked_sub(low).filter(|members| *members > 0) else { return Ok(()) };
        tx.spend(members as u32 / 2)?;
        let wanted =
            self.ranked().filter(|(rank, page)| *rank < high && rank + page.fingerprints.len() > low);
        let mut read = tx.map_together(wanted, |tx, (rank, page)| Ok((rank, page, self.read(tx, page)?)))?;
        if *reverse {
            read.reverse();
        }
        for (rank, page, body) in &read {
            let entries = page.sorted(body)?;
            let mut inside = entries.iter().take(high - rank).skip(low.saturating_sub(*rank));
            while let Some(entry) = if *reverse { inside.next_back() } else { inside.next() } {
                if entry.is_before(from) || !entry.is_before(to) || !visit(entry.member, entry.number())? {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// As `Names::scan`.
    pub fn scan(
        &self,
        tx: &mut Tx<'_>,
        cursor: u64,
        count: u64,
        visit: &mut dyn FnMut(&[u8], f64),
    ) -> Result<u64, Stop> {
        let first = fingerprint_of_hash(names::start_of(cursor));
        let mut left: Vec<_> = self
            .index
            .iter()
            .flat_map(|page| page.fingerprints)
            .filter(|of| **of >= first)
            .map(|of| u16::from_be_bytes(*of))
            .collect();
        // Members with the same fingerprint are visited together, because no cursor points between them.
        let last = match count < left.len() as u64 {
            true => *left.select_nth_unstable(count.saturating_sub(1) as usize).1,
            false => u16::MAX,
        };
        self.select(tx, |_, of| (first..=last.to_be_bytes()).contains(&of), visit)?;
        let next = left.into_iter().filter(|of| *of > last).min();
        Ok(next.map_or(0, |next| names::cursor_at(u64::from(next) << 48)))
    }

    /// Visits the members that `is_wanted` accepts by their position in the index and their fingerprint.
    pub fn select(
        &self,
        tx: &mut Tx<'_>,
        is_wanted: impl Fn(usize, Fingerprint) -> bool,
        visit: &mut dyn FnMut(&[u8], f64),
    ) -> Result<(), Stop> {
        tx.for_each_together(self.ranked(), |tx, (first, page)| {
            let wanted = || (first..).zip(page.fingerprints).map(|(at, of)| is_wanted(at, *of));
            if wanted().any(|is| is) {
                tx.spend(page.fingerprints.len() as u32 / 4)?;
                let body = self.read(tx, page)?;
                for (entry, is_chosen) in page.listed(&body)?.zip(wanted()) {
                    let entry = entry?;
                    if is_chosen {
                        visit(entry.member, entry.number());
                    }
                }
            }
            Ok(())
        })
    }

    /// Each page with the rank of its first member.
    fn ranked(&self) -> impl Iterator<Item = (usize, &Page<'r>)> {
        self.index
            .iter()
            .scan(0, |rank, page| Some((std::mem::replace(rank, *rank + page.fingerprints.len()), page)))
    }
}

pub(super) fn members_in(pages: &[Page<'_>]) -> usize {
    pages.iter().map(|page| page.fingerprints.len()).sum()
}

fn decode_index(bytes: &[u8], count: u64) -> Result<Vec<Page<'_>>, Stop> {
    /// About the least that a usual page takes in the index.
    const ENTRY_BYTES: usize = 48;
    let (mut packed, mut index) = (Packed(bytes), Vec::with_capacity(bytes.len() / ENTRY_BYTES));
    while !packed.is_empty() {
        let number = u16::from_be_bytes(packed.array()?);
        let (start, fingerprints) = (packed.text()?, packed.text()?.as_chunks().0);
        let pending = if number & PAGE_HAS_PENDING == 0 { NONE_PENDING } else { packed.text()? };
        index.push(Page { number: number & !PAGE_HAS_PENDING, start, fingerprints, pending });
    }
    if members_in(&index) as u64 == count { Ok(index) } else { Err(damaged()) }
}
