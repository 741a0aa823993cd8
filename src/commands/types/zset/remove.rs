//! Removes members from a sorted set. Many at once change each counted bucket only once. Where most of a large set goes,
//! the rest is stored anew instead, and compaction drops the old elements.

use super::place::{self, Entries, Entry, Window};
use super::{Scored, SortedSet, entries_of};
use crate::types::names;
use crate::types::packed::damaged;
use haypile_base::error::Stop;
use haypile_base::value::Blob;
use haypile_storage::store::effects::{BodyWriter, Origin, append_body};
use haypile_storage::store::row::{Body, Version};
use haypile_storage::store::tx::{Change, Effect, EncodedElements, KeyRef, Sub, Tx};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

/// Fewer members are always deleted one by one.
const REWRITE_FROM: u64 = 4096;

impl SortedSet<'_> {
    /// Removes a member; returns its score.
    pub fn remove(&mut self, tx: &mut Tx<'_>, member: &[u8]) -> Result<Option<f64>, Stop> {
        let score = self.score(tx, member)?;
        self.remove_all(tx, score.map(|score| (member, score)))?;
        Ok(score)
    }

    /// Removes members that the set has with these scores. Returns how many different ones they are.
    pub(crate) fn remove_all<'m>(
        &mut self,
        tx: &mut Tx<'_>,
        members: impl IntoIterator<Item = (&'m [u8], f64)>,
    ) -> Result<u64, Stop> {
        let mut gone: SmallVec<[_; 2]> =
            members.into_iter().map(|(member, score)| Entry::new(score, member)).collect();
        gone.sort_unstable();
        gone.dedup();
        let left = self.len()?.checked_sub(gone.len() as u64).ok_or_else(damaged)?;
        match self.row.body.clone() {
            _ if gone.is_empty() => {}
            // The elements become garbage when the row no longer refers to them.
            _ if left == 0 && gone.len() > 1 => self.set_entries(tx, &[])?,
            Body::Inline(body) => {
                let mut entries = Entries::all(&body)?;
                entries.retain(|entry| gone.binary_search(entry).is_err());
                self.set_entries(tx, &entries)?;
            }
            _ if self.row.has_pages() => self.change_pages(tx, &gone, &[])?,
            Body::Elements { version, .. } => {
                // Each member has two elements.
                tx.spend(u32::try_from(2 * gone.len()).unwrap_or(u32::MAX))?;
                // In order, they are added to the command's changes with far fewer cache misses.
                let mut by_name: SmallVec<[Sub; 2]> =
                    gone.iter().map(|entry| names::sub(entry.member)).collect();
                by_name.sort_unstable();
                for sub in by_name.into_iter().chain(gone.iter().map(Entry::sub)) {
                    tx.put_element(self.key, version, &sub, None);
                }
                let places: SmallVec<[Sub; 2]> = gone.iter().map(Entry::place).collect();
                self.counted(version).remove_all(tx, &places)?;
                self.set_count(version, left);
            }
            Body::Pieces { .. } => return Err(damaged()),
        }
        Ok(gone.len() as u64)
    }

    /// Removes all members in a window; returns them in the window's order.
    pub fn take(&mut self, tx: &mut Tx<'_>, window: &Window) -> Result<Vec<Scored>, Stop> {
        let taken = self.list(tx, window)?;
        if (taken.len() as u64) < REWRITE_FROM || self.rewrite_without(tx, window)?.is_none() {
            self.remove_all(tx, borrowed(&taken))?;
        }
        Ok(taken)
    }

    /// As `take`, but returns only their number, and so need not read them all. Only `save` may follow.
    pub(crate) fn remove_range(&mut self, tx: &mut Tx<'_>, window: &Window) -> Result<u64, Stop> {
        let mut gone = self.list(tx, &Window { count: window.count.min(REWRITE_FROM), ..window.clone() })?;
        if gone.len() as u64 == REWRITE_FROM {
            match self.rewrite_without(tx, window)? {
                Some(removed) => return Ok(removed),
                None if tx.encoded_elements().is_some() && !self.row.has_pages() => {
                    return self.encode_removal(tx, window);
                }
                None => gone = self.list(tx, window)?,
            }
        }
        self.remove_all(tx, borrowed(&gone))
    }

    /// Removes the members in a window by writing the log's record directly, which costs half as much as with effects.
    fn encode_removal(&mut self, tx: &mut Tx<'_>, window: &Window) -> Result<u64, Stop> {
        let (version, mut places, mut hashes) =
            (self.row.version().ok_or_else(damaged)?, Vec::new(), Vec::new());
        self.visit(tx, window, &mut |member, score| {
            hashes.push((xxh3_64(member), places.len()));
            places.push(Entry::new(score, member).place());
            Ok(true)
        })?;
        // In order, they are added to the memtable with far fewer cache misses.
        hashes.sort_unstable();
        let by_name = hashes.iter().map(|(_, at)| names::sub(&places[*at][size_of::<f64>()..]));
        let subs = by_name.chain(places.iter().map(|of| place::sub(of)));
        encode_deletions(self.key, version, subs, tx.encoded_elements().expect("the caller has checked it"));
        if window.reverse {
            places.reverse();
        }
        self.counted(version).remove_all(tx, &places)?;
        self.set_count(version, self.len()?.checked_sub(places.len() as u64).ok_or_else(damaged)?);
        Ok(places.len() as u64)
    }

    /// Stores the members outside a window anew, if they are fewer than those in it. Then returns the number of the latter.
    fn rewrite_without(&mut self, tx: &mut Tx<'_>, window: &Window) -> Result<Option<u64>, Stop> {
        let (low, high) = (self.before(tx, &window.places.from)?, self.before(tx, &window.places.to)?);
        let removed = high.saturating_sub(low).saturating_sub(window.offset).min(window.count);
        if removed <= self.len()? / 2 {
            return Ok(None);
        }
        let first = if window.reverse { high - window.offset - removed } else { low + window.offset };
        let mut kept = self.list(tx, &Window { count: first, ..Window::whole() })?;
        kept.extend(self.list(tx, &Window { offset: first + removed, ..Window::whole() })?);
        self.set_entries(tx, &entries_of(&kept))?;
        Ok(Some(removed))
    }
}

fn encode_deletions(
    key: KeyRef<'_>,
    version: Version,
    subs: impl Iterator<Item = Sub>,
    to: &mut EncodedElements,
) {
    const TOGETHER: usize = 256;
    let (table, slot, name) = (key.table, key.slot, Blob::copied(key.name));
    let delete = |sub| Effect {
        table,
        slot,
        name: name.clone(),
        change: Change::Element { version, sub, value: None },
        existed: None,
    };
    let mut effects = subs.map(delete).peekable();
    while effects.peek().is_some() {
        let (some, mut part) = (effects.by_ref().take(TOGETHER).collect::<Vec<_>>(), Vec::new());
        BodyWriter::new(&mut part, Origin::SORTED_SET).effects(&some);
        append_body(&mut to.body, &part);
        to.count += some.len();
    }
}

fn borrowed(members: &[Scored]) -> impl Iterator<Item = (&[u8], f64)> {
    members.iter().map(|(member, score)| (&member[..], *score))
}
