//! Sorted sets: members with scores, sorted by score and then by member.
//!
//! Stored in the row while small, and then in pages. Once large, each member has an element by name and one by score, and
//! counted buckets give its rank. Layout: store/FORMAT.md. Knows no command and no reply.

use super::counted::Counted;
use super::map::{INLINE_MAX, INLINE_MAX_BYTES};
use super::names::{self, Names};
use super::packed::{Packed, damaged};
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_base::paging::{self, Paging};
use haypile_base::value::{Blob, copied};
use haypile_storage::store::NAME_MAX_BYTES;
use haypile_storage::store::row::{Body, Extra, Form, Kind, Row, Version};
use haypile_storage::store::tx::{KeyRef, Sub, Subs, Tx};
use pages::Pages;
use place::{Entries, Entry, TAG};

pub(crate) mod builder;
mod page_effects;
mod page_writer;
mod pages;
mod place;
mod remove;
#[cfg(test)]
mod tests;

pub use page_effects::{elements_of_page, log_only_subs, pending_page, row_without_pages, without_pages};
pub use place::{Bound, MemberRange, Places, ScoreRange, VisitMember, Window};

/// Limits of Redis's listpack encoding.
const COMPACT_MAX: u64 = 128;
const COMPACT_MEMBER_MAX_BYTES: usize = 64;
/// Up to this distance, members are skipped one by one; beyond it they are found by rank.
const WALK_MAX: u64 = 256;

/// The encoding that redis-server 7.0 would use.
pub fn encoding(row: &Row) -> &'static str {
    if row.form == Form::Raw { "skiplist" } else { "listpack" }
}

/// A member with its score.
pub type Scored = (Bytes, f64);

/// A sorted set, including the changes of the current command.
pub struct SortedSet<'k> {
    key: KeyRef<'k>,
    row: Row,
    existed: bool,
    changed: bool,
    paging: Paging,
}

impl<'k> SortedSet<'k> {
    /// The sorted set under a key; `None` if the key does not exist.
    ///
    /// # Errors
    /// WRONGTYPE if the key has another type.
    pub fn load(tx: &mut Tx<'_>, key: KeyRef<'k>) -> Result<Option<SortedSet<'k>>, Stop> {
        let row = tx.row_of(key, Kind::SortedSet)?;
        Ok(row.map(|row| SortedSet { key, row, existed: true, changed: false, paging: paging::now() }))
    }

    /// The sorted set under a key, or a new one.
    pub fn open(tx: &mut Tx<'_>, key: KeyRef<'k>) -> Result<SortedSet<'k>, Stop> {
        Ok(SortedSet::load(tx, key)?.unwrap_or_else(|| SortedSet::new(key, false)))
    }

    fn new(key: KeyRef<'k>, existed: bool) -> SortedSet<'k> {
        let row = Row::new(Kind::SortedSet, Body::Inline(Blob::copied(&[0])));
        SortedSet { key, row, existed, changed: existed, paging: paging::now() }
    }

    /// Replaces whatever the key holds by these distinct members; without members the key is deleted.
    pub fn replace<M: AsRef<[u8]>>(
        tx: &mut Tx<'_>,
        key: KeyRef<'k>,
        members: &[(M, f64)],
    ) -> Result<(), Stop> {
        let mut set = SortedSet::new(key, tx.row(key)?.is_some());
        let mut entries: Vec<_> =
            members.iter().map(|(member, score)| Entry::new(*score, member.as_ref())).collect();
        entries.sort_unstable();
        set.set_entries(tx, &entries)?;
        for entry in &entries {
            set.update_encoding(entry.member)?;
        }
        set.save(tx)
    }

    /// As `any::copy`, for a set in pages. The log must have an effect for each member, so these are not just copied.
    pub(super) fn copy(tx: &mut Tx<'_>, from: KeyRef<'k>, row: &Row, to: KeyRef<'k>) -> Result<Row, Stop> {
        let mut set = SortedSet { row: row.clone(), ..SortedSet::new(from, true) };
        let members = set.list(tx, &Window::whole())?;
        set.key = to;
        set.set_entries(tx, &entries_of(&members))?;
        Ok(set.row)
    }

    /// Whether Redis would still use its compact encoding.
    pub fn compact(&self) -> bool {
        self.row.form != Form::Raw
    }

    /// Number of members.
    #[expect(clippy::len_without_is_empty, reason = "a key without elements is gone")]
    pub fn len(&self) -> Result<u64, Stop> {
        match &self.row.body {
            Body::Inline(body) => Packed(body).number(),
            Body::Elements { count, .. } => Ok(*count),
            Body::Pieces { .. } => Err(damaged()),
        }
    }

    pub fn score(&self, tx: &mut Tx<'_>, member: &[u8]) -> Result<Option<f64>, Stop> {
        if let Some(pages) = self.pages()? {
            return pages.score(tx, member);
        }
        let version = match &self.row.body {
            Body::Inline(body) => {
                for entry in Entries::of(body)? {
                    let entry = entry?;
                    if entry.member == member {
                        return Ok(Some(entry.number()));
                    }
                }
                return Ok(None);
            }
            Body::Elements { version, .. } => *version,
            Body::Pieces { .. } => return Err(damaged()),
        };
        if member.len() > NAME_MAX_BYTES {
            return Ok(None);
        }
        let score = tx.element(self.key, version, &names::sub(member))?;
        score.map(|score| stored_score(&score)).transpose()
    }

    /// Sets the score of a member; `old` must be what `score` returns for it.
    pub fn put(&mut self, tx: &mut Tx<'_>, member: &[u8], old: Option<f64>, score: f64) -> Result<(), Stop> {
        let new = Entry::new(score, member);
        let old = old.map(|old| Entry::new(old, member));
        if old == Some(new) {
            return Ok(());
        }
        match self.row.body.clone() {
            Body::Inline(body) => {
                let mut entries = Entries::all(&body)?;
                if let Some(old) = old {
                    entries.remove(entries.binary_search(&old).map_err(|_| damaged())?);
                }
                entries.insert(entries.partition_point(|entry| *entry < new), new);
                self.set_entries(tx, &entries)?;
            }
            _ if self.row.has_pages() => self.change_pages(tx, old.as_slice(), &[new])?,
            Body::Elements { version, count, .. } => {
                let (counted, place) = (self.counted(version), new.place());
                match old.map(|old| old.place()) {
                    Some(old) => {
                        let shifted = counted.try_move(tx, &old, &place, 1)?;
                        let score = Some(copied(&new.score));
                        tx.put_element(self.key, version, &names::sub(member), score);
                        tx.add_element(self.key, version, &place::sub(&place), Bytes::new());
                        tx.put_element(self.key, version, &place::sub(&old), None);
                        if !shifted {
                            counted.remove(tx, &old, 1)?;
                            counted.insert(tx, &place, 1)?;
                        }
                    }
                    None => {
                        put_entry(tx, self.key, version, &new);
                        counted.insert(tx, &place, 1)?;
                        self.set_count(version, count + 1);
                    }
                }
            }
            Body::Pieces { .. } => return Err(damaged()),
        }
        if old.is_none() { self.update_encoding(member) } else { Ok(()) }
    }

    /// Adds distinct members that the set does not have. Rebuilds the row, or changes each bucket, only once.
    pub fn add_all<'m>(
        &mut self,
        tx: &mut Tx<'_>,
        members: impl IntoIterator<Item = (&'m [u8], f64)>,
    ) -> Result<(), Stop> {
        let mut fresh: Vec<_> =
            members.into_iter().map(|(member, score)| Entry::new(score, member)).collect();
        let len = self.len()? + fresh.len() as u64;
        if len > INLINE_MAX {
            // Each member has two elements.
            tx.spend(u32::try_from(2 * fresh.len()).unwrap_or(u32::MAX))?;
        }
        fresh.sort_unstable();
        match self.row.body.clone() {
            Body::Inline(body) => {
                let mut entries = Entries::all(&body)?;
                entries.extend_from_slice(&fresh);
                // The stable sort merges two sorted runs in linear time.
                entries.sort();
                self.set_entries(tx, &entries)?;
            }
            _ if self.row.has_pages() => self.change_pages(tx, &[], &fresh)?,
            Body::Elements { version, .. } => {
                for entry in &fresh {
                    put_entry(tx, self.key, version, entry);
                }
                let places: Vec<_> = fresh.iter().map(Entry::place).collect();
                self.counted(version).insert_all(tx, &places)?;
                self.set_count(version, len);
            }
            Body::Pieces { .. } => return Err(damaged()),
        }
        fresh.iter().try_for_each(|entry| self.update_encoding(entry.member))
    }

    /// Number of members before this one, and its score.
    pub fn rank(&self, tx: &mut Tx<'_>, member: &[u8]) -> Result<Option<(u64, f64)>, Stop> {
        let Some(score) = self.score(tx, member)? else { return Ok(None) };
        Ok(Some((self.before(tx, &Entry::new(score, member).place())?, score)))
    }

    /// Number of members in a range.
    pub fn count(&self, tx: &mut Tx<'_>, places: &Places) -> Result<u64, Stop> {
        if places.is_empty() {
            return Ok(0);
        }
        let before = self.before(tx, &places.from)?;
        self.before(tx, &places.to)?.checked_sub(before).ok_or_else(damaged)
    }

    /// The places of the members in a range of names, which is well-defined only if all scores are equal.
    /// Otherwise they are those of Redis's small sets, and all members may have to be read: none if the last
    /// member is below the range or the first one above it; else those from the first one that has entered the
    /// range to the last before one that has left it, as seen in the direction of reading.
    pub fn places_of_members(
        &self,
        tx: &mut Tx<'_>,
        range: &MemberRange<'_>,
        reverse: bool,
    ) -> Result<Places, Stop> {
        self.places_with_offset(tx, range, reverse, 0)
    }

    /// The same for a LIMIT with this offset. In Redis, the members that it skips do not end the range.
    pub fn places_with_offset(
        &self,
        tx: &mut Tx<'_>,
        range: &MemberRange<'_>,
        reverse: bool,
        mut offset: u64,
    ) -> Result<Places, Stop> {
        let mut edge = |reverse| self.list(tx, &Window { reverse, count: 1, ..Window::whole() });
        let (first, last) = (edge(false)?, edge(true)?);
        let ([(first, lowest)], [(last, highest)]) = (&first[..], &last[..]) else { return Err(damaged()) };
        let score = place::sortable(*lowest);
        let bounds = range.places(score);
        if lowest == highest {
            return Ok(bounds);
        }
        let not_below = |member: &[u8]| !Entry { score, member }.is_before(&bounds.from);
        let not_above = |member: &[u8]| Entry { score, member }.is_before(&bounds.to);
        if !not_below(last) || !not_above(first) {
            return Ok(Places::none());
        }
        let mut run: Option<(Sub, Sub)> = None;
        self.visit(tx, &Window { reverse, ..Window::whole() }, &mut |member, score| {
            let (entered, stays) = match reverse {
                false => (not_below(member), not_above(member)),
                true => (not_above(member), not_below(member)),
            };
            if run.is_none() && !entered {
                return Ok(true);
            }
            let stays = stays || run.is_some() && offset > 0;
            offset = offset.saturating_sub(1);
            if stays {
                let place = Entry::new(score, member).place();
                let start = run.take().map_or_else(|| place.clone(), |(start, _)| start);
                run = Some((start, place));
            }
            Ok(stays)
        })?;
        let Some((start, end)) = run else { return Ok(Places::none()) };
        let (from, mut to) = if reverse { (end, start) } else { (start, end) };
        to.push(0);
        Ok(Places { from, to })
    }

    pub fn visit(&self, tx: &mut Tx<'_>, window: &Window, visit: &mut VisitMember<'_>) -> Result<(), Stop> {
        if let Some(pages) = self.pages()? {
            return pages.visit(tx, window, visit);
        }
        let Window { places, reverse, offset, count } = window;
        let body = match &self.row.body {
            Body::Inline(body) => body,
            Body::Elements { version, count, .. } => {
                return self.visit_elements(tx, *version, *count, window, visit);
            }
            Body::Pieces { .. } => return Err(damaged()),
        };
        let entries = Entries::all(body)?;
        let [from, to] =
            [&places.from, &places.to].map(|at| entries.partition_point(|entry| entry.is_before(at)));
        let mut inside: Vec<_> = entries.get(from..to).unwrap_or_default().iter().collect();
        if *reverse {
            inside.reverse();
        }
        let [offset, count] = [*offset, *count].map(|n| usize::try_from(n).unwrap_or(usize::MAX));
        for entry in inside.into_iter().skip(offset).take(count) {
            if !visit(entry.member, entry.number())? {
                break;
            }
        }
        Ok(())
    }

    /// All members in a window with their scores.
    pub fn list(&self, tx: &mut Tx<'_>, window: &Window) -> Result<Vec<Scored>, Stop> {
        let mut list = Vec::new();
        self.visit(tx, window, &mut |member, score| {
            list.push((Bytes::copy_from_slice(member), score));
            Ok(true)
        })?;
        Ok(list)
    }

    /// All members, sorted.
    pub fn members(&self, tx: &mut Tx<'_>) -> Result<Vec<Bytes>, Stop> {
        Ok(self.list(tx, &Window::whole())?.into_iter().map(|(member, _)| member).collect())
    }

    /// Calls `visit` with the members in a range of scores, ascending unless `reverse`, until it returns false.
    pub fn by_score(
        &self,
        tx: &mut Tx<'_>,
        range: &ScoreRange,
        reverse: bool,
        visit: &mut VisitMember<'_>,
    ) -> Result<(), Stop> {
        self.visit(tx, &Window { places: range.places(), reverse, offset: 0, count: u64::MAX }, visit)
    }

    /// Visits about `count` members from a cursor on, or all if they are in a row; returns the next cursor, 0
    /// at the end.
    pub fn scan(
        &self,
        tx: &mut Tx<'_>,
        cursor: u64,
        count: u64,
        visit: &mut dyn FnMut(&[u8], f64),
    ) -> Result<u64, Stop> {
        if let Some(pages) = self.pages()? {
            return pages.scan(tx, cursor, count, visit);
        }
        match &self.row.body {
            Body::Inline(body) => {
                for entry in Entries::of(body)? {
                    let entry = entry?;
                    visit(entry.member, entry.number());
                }
                Ok(0)
            }
            Body::Elements { version, .. } => {
                self.names(*version).scan(tx, cursor, count, &mut |member, score| {
                    visit(member, stored_score(score)?);
                    Ok(())
                })
            }
            Body::Pieces { .. } => Err(damaged()),
        }
    }

    /// A random member.
    pub fn random(&self, tx: &mut Tx<'_>) -> Result<Scored, Stop> {
        let len = self.len()?;
        match &self.row.body {
            Body::Inline(body) => {
                let chosen = tx.random().u64(..len.max(1)) as usize;
                Entries::of(body)?.nth(chosen).ok_or_else(damaged)?.map(|entry| scored(&entry))
            }
            _ if self.row.has_pages() => {
                let window = Window { offset: tx.random().u64(..len.max(1)), count: 1, ..Window::whole() };
                self.list(tx, &window)?.pop().ok_or_else(damaged)
            }
            Body::Elements { version, .. } => {
                let (member, score) = self.names(*version).random(tx, len)?;
                Ok((member, stored_score(&score)?))
            }
            Body::Pieces { .. } => Err(damaged()),
        }
    }

    /// `count` distinct random members, or all if there are fewer.
    pub fn sample(&self, tx: &mut Tx<'_>, count: u64) -> Result<Vec<Scored>, Stop> {
        if let Some(pages) = self.pages()? {
            let len = self.len()? as usize;
            let (mut is_chosen, mut members) = (vec![false; len], Vec::new());
            // Floyd's algorithm.
            for last in len - count.min(len as u64) as usize..len {
                let rank = tx.random().usize(..=last);
                let chosen = if is_chosen[rank] { last } else { rank };
                is_chosen[chosen] = true;
            }
            pages.select(tx, |rank, _| is_chosen[rank], &mut |member, score| {
                members.push((Bytes::copy_from_slice(member), score))
            })?;
            tx.random().shuffle(&mut members);
            return Ok(members);
        }
        match &self.row.body {
            Body::Inline(body) => {
                let mut members: Vec<_> = Entries::all(body)?.iter().map(scored).collect();
                if count < members.len() as u64 {
                    tx.random().shuffle(&mut members);
                    members.truncate(count as usize);
                }
                Ok(members)
            }
            Body::Elements { version, count: len, .. } => {
                let named = self.names(*version).sample(tx, *len, count)?;
                named.into_iter().map(|(member, score)| Ok((member, stored_score(&score)?))).collect()
            }
            Body::Pieces { .. } => Err(damaged()),
        }
    }

    /// Stores the row if it has changed; deletes the key if no member is left.
    pub fn save(self, tx: &mut Tx<'_>) -> Result<(), Stop> {
        if !self.changed {
            return Ok(());
        }
        let empty = self.len()? == 0;
        tx.put_unless_empty(self.key, self.row, self.existed, empty);
        Ok(())
    }

    /// Number of members before a place.
    fn before(&self, tx: &mut Tx<'_>, place: &[u8]) -> Result<u64, Stop> {
        if let Some(pages) = self.pages()? {
            return Ok(pages.before(tx, place)? as u64);
        }
        let (version, count) = match &self.row.body {
            Body::Inline(body) => {
                return Ok(Entries::all(body)?.partition_point(|entry| entry.is_before(place)) as u64);
            }
            Body::Elements { version, count, .. } => (*version, *count),
            Body::Pieces { .. } => return Err(damaged()),
        };
        if place.is_empty() || Places::reaches_end(place) {
            return Ok(if place.is_empty() { 0 } else { count });
        }
        let bucket = self.counted(version).before(tx, place)?;
        let (mut before, subs) = (bucket.before, Subs::new(&place::sub(&bucket.place), &place::sub(place)));
        tx.scan(self.key, version, &subs, &mut |_, _| {
            before += 1;
            Ok(true)
        })?;
        Ok(before)
    }

    /// Place of the member with this rank; `count` is the number of members.
    fn place_of(&self, tx: &mut Tx<'_>, version: Version, count: u64, rank: u64) -> Result<Sub, Stop> {
        let all = Subs::of(&[TAG]);
        let (subs, mut skip) = if rank < WALK_MAX {
            (all, rank)
        } else if count - rank <= WALK_MAX {
            (all.backward(), count - 1 - rank)
        } else {
            let bucket = self.counted(version).find(tx, rank)?;
            (Subs { from: place::sub(&bucket.place), ..all }, rank - bucket.before)
        };
        let mut place = None;
        tx.scan(self.key, version, &subs, &mut |sub, _| {
            if skip == 0 {
                place = Some(Sub::from_slice(&sub[1..]));
                return Ok(false);
            }
            skip -= 1;
            Ok(true)
        })?;
        place.ok_or_else(damaged)
    }

    fn visit_elements(
        &self,
        tx: &mut Tx<'_>,
        version: Version,
        len: u64,
        window: &Window,
        visit: &mut VisitMember<'_>,
    ) -> Result<(), Stop> {
        let Window { mut places, reverse, offset: mut skip, count: mut left } = window.clone();
        if places.is_empty() || left == 0 {
            return Ok(());
        }
        if skip > WALK_MAX {
            let rank = match reverse {
                true => self.before(tx, &places.to)?.checked_sub(skip).and_then(|end| end.checked_sub(1)),
                false => self.before(tx, &places.from)?.checked_add(skip).filter(|rank| *rank < len),
            };
            let Some(rank) = rank else { return Ok(()) };
            let mut place = self.place_of(tx, version, len, rank)?;
            if reverse {
                place.push(0);
                places.to = place;
            } else {
                places.from = place;
            }
            skip = 0;
            if places.is_empty() {
                return Ok(());
            }
        }
        tx.scan(self.key, version, &places.subs(reverse), &mut |sub, _| {
            if skip > 0 {
                skip -= 1;
                return Ok(true);
            }
            let entry = Entry::of_sub(sub)?;
            left -= 1;
            Ok(visit(entry.member, entry.number())? && left > 0)
        })
    }

    /// Replaces all members by these, which must be sorted.
    fn set_entries(&mut self, tx: &mut Tx<'_>, entries: &[Entry<'_>]) -> Result<(), Stop> {
        self.changed = true;
        if entries.len() as u64 <= INLINE_MAX {
            let body = place::packed(entries);
            if body.len() <= INLINE_MAX_BYTES {
                self.row.body = Body::Inline(body.into());
                return Ok(());
            }
        }
        tx.spend(u32::try_from(entries.len()).unwrap_or(u32::MAX))?;
        if self.paging == Paging::On
            && let Some(body) = page_writer::create(tx, self.key, entries)?
        {
            self.row.body = body;
            return Ok(());
        }
        let version = tx.new_version(self.key)?;
        let mut places = Vec::with_capacity(entries.len());
        for entry in entries {
            put_entry(tx, self.key, version, entry);
            places.push(entry.place());
        }
        self.counted(version).build(tx, places.iter().map(|place| (&place[..], 1)));
        self.set_count(version, entries.len() as u64);
        Ok(())
    }

    /// Removes and adds sorted members of a set in pages. If it cannot keep these, it is stored anew.
    fn change_pages(&mut self, tx: &mut Tx<'_>, gone: &[Entry<'_>], fresh: &[Entry<'_>]) -> Result<(), Stop> {
        if let Some(pages) = self.pages()?.filter(|_| self.paging != Paging::Off)
            && let Some(body) = page_writer::change(tx, &pages, gone, fresh)?
        {
            (self.row.body, self.changed) = (body, true);
            return Ok(());
        }
        let members = self.list(tx, &Window::whole())?;
        let mut entries = entries_of(&members);
        entries.retain(|entry| gone.binary_search(entry).is_err());
        entries.extend_from_slice(fresh);
        entries.sort();
        self.set_entries(tx, &entries)
    }

    #[inline]
    fn pages(&self) -> Result<Option<Pages<'_>>, Stop> {
        Pages::of(self.key, &self.row)
    }

    fn set_count(&mut self, version: Version, count: u64) {
        self.row.body = Body::Elements { version, count, extra: Extra::None };
        self.changed = true;
    }

    /// Updates the encoding after a member was added.
    fn update_encoding(&mut self, member: &[u8]) -> Result<(), Stop> {
        if member.len() > COMPACT_MEMBER_MAX_BYTES || self.len()? > COMPACT_MAX {
            self.row.form = Form::Raw;
        }
        Ok(())
    }

    fn names(&self, version: Version) -> Names<'k> {
        Names { key: self.key, version }
    }

    fn counted(&self, version: Version) -> Counted<'k> {
        Counted::new(self.key, version, TAG, |_| Ok(1))
    }
}

/// Stores a new member.
fn put_entry(tx: &mut Tx<'_>, key: KeyRef<'_>, version: Version, entry: &Entry<'_>) {
    tx.add_element(key, version, &names::sub(entry.member), copied(&entry.score));
    tx.add_element(key, version, &entry.sub(), Bytes::new());
}

fn entries_of(members: &[Scored]) -> Vec<Entry<'_>> {
    members.iter().map(|(member, score)| Entry::new(*score, member)).collect()
}

fn scored(entry: &Entry<'_>) -> Scored {
    (Bytes::copy_from_slice(entry.member), entry.number())
}

/// The sub that has a member by its score. None: this is no number.
pub fn sub_by_score(score: f64, member: &[u8]) -> Option<Sub> {
    (!score.is_nan()).then(|| Entry::new(score, member).sub())
}

/// The same, for the score in a member's element.
pub fn sub_of_stored(score: &[u8], member: &[u8]) -> Option<Sub> {
    Some(Entry { score: score.try_into().ok()?, member }.sub())
}

/// The score in a member's element.
pub fn stored_score(bytes: &[u8]) -> Result<f64, Stop> {
    Ok(place::number(bytes.try_into().map_err(|_| damaged())?))
}
