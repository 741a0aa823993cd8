//! Writes the pages of a sorted set and their index.

use super::page_effects::log_only_sub;
use super::pages::{Fingerprint, NONE_PENDING, Page, Pages, fingerprint, insert, members_in, sub};
use super::place::{self, Entries, Entry};
use crate::types::packed::{damaged, put_text};
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_base::knobs::Knob;
use haypile_base::paging;
use haypile_base::value::copied;
use haypile_storage::store::row::{Body, Extra, PAGE_HAS_PENDING, Version};
use haypile_storage::store::tx::{KeyRef, Sub, Tx};

/// A change writes the index and up to two pages. Within these bounds, that is about as much as the row of a small set.
pub(super) const MEMBERS_MAX: usize = 1024;
const MEMBER_MAX_BYTES: usize = 256;
const INDEX_MAX_BYTES: usize = 4 << 10;
const PAGE_MEMBERS_MAX: usize = 48;
const PAGE_MAX_BYTES: usize = 2 << 10;
/// A set whose index outgrows its bound is stored anew. That must leave room, or the next change could do it again.
const NEW_INDEX_MAX_BYTES: usize = INDEX_MAX_BYTES / 4 * 3;
/// Of one page. More would save few writes of it, and make every write of the row larger.
const PENDING_MAX_BYTES: usize = 96;
/// A change costs as much as reading so many elements.
const STEPS_PER_PAGE: u32 = 4;

/// Stores sorted members under a new version. None if they do not fit pages; nothing is written then.
pub(super) fn create(tx: &mut Tx<'_>, key: KeyRef<'_>, entries: &[Entry<'_>]) -> Result<Option<Body>, Stop> {
    if !fit(entries.len(), entries) {
        return Ok(None);
    }
    let fingerprints: Vec<_> = entries.iter().map(|entry| fingerprint(entry.member)).collect();
    let mut writer = Writer::replacing(&[]);
    writer.write(Page { number: 0, start: &[], fingerprints: &fingerprints, pending: NONE_PENDING }, entries);
    if writer.index.len() > NEW_INDEX_MAX_BYTES {
        return Ok(None);
    }
    let version = tx.new_version(key)?;
    paging::note_stored();
    Ok(Some(writer.finish(tx, key, version, &[], entries)))
}

/// Removes members that the set has, and adds ones that it then lacks. Both must be sorted. None if the result does not
/// fit pages. Nothing is written then, nor after an error.
pub(super) fn change(
    tx: &mut Tx<'_>,
    pages: &Pages<'_>,
    gone: &[Entry<'_>],
    fresh: &[Entry<'_>],
) -> Result<Option<Body>, Stop> {
    let before = members_in(&pages.index);
    if before == 0 || !fit((before + fresh.len()).saturating_sub(gone.len()), fresh) {
        return Ok(None);
    }
    tx.spend((gone.len() + fresh.len()) as u32)?;
    // Pending members take none of the room that is left for the index to grow.
    let may_defer = fresh.len() == 1 && pages.index_bytes + PENDING_MAX_BYTES <= NEW_INDEX_MAX_BYTES;
    let (mut writer, mut gone_left, mut fresh_left) = (Writer::replacing(&pages.index), gone, fresh);
    tx.for_each_together(pages.index.iter().enumerate(), |tx, (at, page)| {
        let end = pages.index.get(at + 1).map(|next| next.start);
        let (gone, fresh) = (take_before(&mut gone_left, end), take_before(&mut fresh_left, end));
        if gone.is_empty() && fresh.is_empty() {
            writer.list(*page);
            return Ok(());
        }
        tx.spend(STEPS_PER_PAGE)?;
        if let ([], [entry], true) = (gone, fresh, may_defer)
            && let Some(pending) = pending_with(page, *entry)?
        {
            let fingerprints = [page.fingerprints, &[fingerprint(entry.member)]].concat();
            writer.list(Page { fingerprints: &fingerprints, pending: &pending, ..*page });
            return Ok(());
        }
        let body = pages.read(tx, page)?;
        let (entries, fingerprints) = merged(page, &body, gone, fresh)?;
        writer.write(Page { fingerprints: &fingerprints, pending: NONE_PENDING, ..*page }, &entries);
        Ok(())
    })?;
    Ok((writer.index.len() <= INDEX_MAX_BYTES)
        .then(|| writer.finish(tx, pages.key, pages.version, gone, fresh)))
}

/// Takes the sorted members before a place, or with None all.
#[inline]
fn take_before<'e>(entries: &mut &'e [Entry<'e>], end: Option<&[u8]>) -> &'e [Entry<'e>] {
    let count = entries.iter().take_while(|entry| end.is_none_or(|end| entry.is_before(end))).count();
    entries.split_off(..count).expect("they were counted")
}

fn fit(count: usize, fresh: &[Entry<'_>]) -> bool {
    count <= Knob::PagedMembers.lower(MEMBERS_MAX)
        && fresh.iter().all(|entry| entry.member.len() <= MEMBER_MAX_BYTES)
}

/// The pending members of a page and one more. None if they are too many.
fn pending_with(page: &Page<'_>, entry: Entry<'_>) -> Result<Option<Bytes>, Stop> {
    let mut entries = Entries::all(page.pending)?;
    entries.push(entry);
    Ok(Some(place::packed(&entries)).filter(|pending| pending.len() <= PENDING_MAX_BYTES))
}

fn merged<'b>(
    page: &Page<'b>,
    body: &'b [u8],
    gone: &[Entry<'_>],
    fresh: &[Entry<'b>],
) -> Result<(Vec<Entry<'b>>, Vec<Fingerprint>), Stop> {
    let (mut entries, mut fingerprints) = (Entries::all(body)?, page.fingerprints.to_vec());
    let of_pending = page.fingerprints.get(entries.len()..).ok_or_else(damaged)?;
    fingerprints.truncate(entries.len());
    for (entry, of) in Entries::of(page.pending)?.zip(of_pending) {
        fingerprints.insert(insert(&mut entries, entry?)?, *of);
    }
    if entries.len() != page.fingerprints.len() {
        return Err(damaged());
    }
    for entry in gone.iter().rev() {
        let at = entries.binary_search_by(|of| of.cmp(entry)).map_err(|_| damaged())?;
        entries.remove(at);
        fingerprints.remove(at);
    }
    for entry in fresh {
        fingerprints.insert(insert(&mut entries, *entry)?, fingerprint(entry.member));
    }
    Ok((entries, fingerprints))
}

/// A new index, and the pages that differ from those of the old one.
struct Writer<'r> {
    old: &'r [Page<'r>],
    index: Vec<u8>,
    count: usize,
    /// None deletes the page.
    pages: Vec<(u16, Option<Bytes>)>,
}

impl<'r> Writer<'r> {
    fn replacing(old: &'r [Page<'r>]) -> Writer<'r> {
        Writer { old, index: Vec::with_capacity(NEW_INDEX_MAX_BYTES), count: 0, pages: Vec::new() }
    }

    /// Appends a page to the index.
    fn list(&mut self, page: Page<'_>) {
        let has_pending = page.pending != NONE_PENDING;
        let number = if has_pending { page.number | PAGE_HAS_PENDING } else { page.number };
        self.index.extend_from_slice(&number.to_be_bytes());
        put_text(&mut self.index, if self.count == 0 { &[] } else { page.start });
        put_text(&mut self.index, page.fingerprints.as_flattened());
        if has_pending {
            put_text(&mut self.index, page.pending);
        }
        self.count += page.fingerprints.len();
    }

    /// Appends a page with other members. It is split in halves until they fit.
    fn write(&mut self, page: Page<'_>, entries: &[Entry<'_>]) {
        if entries.is_empty() {
            return self.pages.push((page.number, None));
        }
        let bytes = || entries.iter().map(|entry| entry.member.len()).sum::<usize>();
        if entries.len() == 1
            || entries.len() <= Knob::PageMembers.lower(PAGE_MEMBERS_MAX) && bytes() <= PAGE_MAX_BYTES
        {
            self.pages.push((page.number, Some(copied(&place::packed(entries)))));
            return self.list(page);
        }
        let half = entries.len() / 2;
        let (low, high) = page.fingerprints.split_at(half);
        self.write(Page { fingerprints: low, ..page }, &entries[..half]);
        let start = separator(&entries[half - 1], &entries[half]);
        self.write(
            Page { number: self.unused_number(), start: &start, fingerprints: high, ..page },
            &entries[half..],
        );
    }

    /// The lowest, so that a queue overwrites its old pages instead of leaving ever more tombstones.
    fn unused_number(&self) -> u16 {
        let mut is_used = vec![false; self.old.len() + self.pages.len() + 1];
        for number in
            self.old.iter().map(|page| page.number).chain(self.pages.iter().map(|(number, _)| *number))
        {
            is_used.get_mut(usize::from(number)).into_iter().for_each(|is| *is = true);
        }
        is_used.iter().position(|is| !is).expect("there is one more than are used") as u16
    }

    fn finish(
        self,
        tx: &mut Tx<'_>,
        key: KeyRef<'_>,
        version: Version,
        gone: &[Entry<'_>],
        fresh: &[Entry<'_>],
    ) -> Body {
        for (number, body) in self.pages {
            tx.put_element(key, version, &sub(number), body);
        }
        gone.iter().for_each(|entry| tx.put_element(key, version, &log_only_sub(entry), None));
        fresh.iter().for_each(|entry| tx.put_element(key, version, &log_only_sub(entry), Some(Bytes::new())));
        Body::Elements { version, count: self.count as u64, extra: Extra::Header(copied(&self.index)) }
    }
}

/// The shortest place with a whole score that is after one member and not after the next.
fn separator(before: &Entry<'_>, next: &Entry<'_>) -> Sub {
    let common = before.member.iter().zip(next.member).take_while(|(one, other)| one == other).count();
    let needed = if before.score == next.score { next.member.len().min(common + 1) } else { 0 };
    Entry { score: next.score, member: &next.member[..needed] }.place()
}
