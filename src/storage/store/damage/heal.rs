//! Fills lost ranges with the entries of another copy, and the time index from the rows. All of this blocks, and the store
//! must ingest nothing else while it is changed here.

use super::lost::{Lost, LostRange, behind};
use super::repair::Repairs;
use crate::store::key::{
    ElementKey, Family, Generation, Key, is_piece, prefix, row_key, split_row_key, time_key,
};
use crate::store::lookup::{Cached, entry_of, slot_entries, uncached};
use crate::store::sst::discard;
use crate::store::transaction_records::is_marker;
use crate::store::{Entry, EntryParts, Reader, Row, StoreError, View};
use bytes::Bytes;
use rocksdb::IngestExternalFileOptions;
use std::collections::BTreeMap;
use std::ops::Bound;

const DOING: &str = "healing a lost range";
const PREFIX_BYTES: usize = size_of::<Generation>();
/// What an entry counts for beside its bytes.
const ENTRY_BYTES: usize = 64;
/// So many entries of the time index are collected for one file.
const INGESTED_MIN: usize = 100_000;

/// Rows or elements of one slot, by keys that mean the same on every node: those of `Entry`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryRange {
    pub element: bool,
    pub from: Vec<u8>,
    /// Exclusive. None: the end of the slot.
    pub to: Option<Vec<u8>>,
}

impl EntryRange {
    pub(in crate::store) fn bounds(&self, generation: Generation) -> (Vec<u8>, Vec<u8>) {
        let key = |rest: &Vec<u8>| [&prefix(generation)[..], rest].concat();
        (key(&self.from), self.to.as_ref().map_or_else(|| prefix(generation.next()).to_vec(), key))
    }
}

impl LostRange {
    /// Only for a range from `Lost::of`.
    pub fn entries(&self) -> EntryRange {
        let (generation, from) = self.from.split_at(PREFIX_BYTES);
        let to = self.to.strip_prefix(generation).map(<[u8]>::to_vec);
        EntryRange { element: self.family != Family::Row, from: from.to_vec(), to }
    }
}

/// All entries of a range, in the order of their keys.
#[derive(Clone, Debug)]
pub struct RangeCopy {
    pub range: EntryRange,
    pub entries: Vec<Entry>,
}

impl RangeCopy {
    /// Reads the first part of a range that is not lost here too, up to about `max_bytes`.
    pub fn read(
        view: &View<'_>,
        generation: Generation,
        wanted: &EntryRange,
        max_bytes: usize,
    ) -> Result<RangeCopy, StoreError> {
        let ((from, to), element) = (wanted.bounds(generation), wanted.element);
        let family = if element { Family::Element } else { Family::Row };
        let mut readable = Lost::from_iter((from < to).then_some(LostRange { family, from, to }));
        for lost in view.lost().of(generation).filter(|lost| (lost.family != Family::Row) == element) {
            readable = readable.without(&LostRange { family, ..lost });
        }
        let mut range = readable.ranges().next().cloned().ok_or(StoreError::Lost)?;
        let (mut entries, mut bytes) = (Vec::new(), 0);
        let mut scan = view.entries_between(family, generation, &range.from, &range.to);
        while let Some((key, value)) = scan.next_entry()? {
            if bytes >= max_bytes {
                range.to = key.to_vec();
                break;
            }
            bytes += key.len() + value.len() + ENTRY_BYTES;
            let [key, value] = [&key[PREFIX_BYTES..], value].map(Bytes::copy_from_slice);
            entries.push(Entry { element, key, value });
        }
        Ok(RangeCopy { range: range.entries(), entries })
    }
}

fn lacks(view: &View<'_>, generation: Generation, entry: &EntryParts<'_>) -> Result<bool, StoreError> {
    let found = match entry {
        EntryParts::Row { name, .. } => view.row(generation, name).map(drop),
        EntryParts::Element { name, version, sub } => {
            view.element(&ElementKey::new(generation, name, *version, sub)).map(drop)
        }
    };
    if matches!(found, Err(StoreError::Lost)) { Ok(true) } else { found.map(|()| false) }
}

/// The lost entries of a range that the memtables have. If these counted as absent from the files, compaction would remove
/// the elements of such a row, and recovery would skip a patch without anybody missing its value.
fn unflushed(reader: &Reader, generation: Generation, range: &EntryRange) -> Vec<LostRange> {
    let one = |family, key: &[u8]| LostRange { family, from: key.to_vec(), to: behind(key) };
    let files = reader.view();
    if range.element {
        let (from, to) = range.bounds(generation);
        let elements = reader.memtables.iter().flat_map(|memtable| memtable.elements_of(generation, None));
        return elements
            .filter(|(.., element)| element.value().is_some())
            .map(|(name, version, element)| ElementKey::new(generation, name, version, element.sub()))
            .filter(|key| {
                (&from[..]..&to[..]).contains(&&key.0[..])
                    && matches!(files.element(key), Err(StoreError::Lost))
            })
            .flat_map(|key| Family::OF_ELEMENTS.map(|family| one(family, &key.0)))
            .filter(|kept| files.lost().has(kept.family, &kept.from))
            .collect();
    }
    let (from, to) =
        (Bound::Included(&range.from[..]), range.to.as_deref().map_or(Bound::Unbounded, Bound::Excluded));
    let rows = reader.memtables.iter().flat_map(|memtable| memtable.rows(generation, from, to, false));
    rows.filter(|(name, row)| is_marker(name) || row.is_some())
        .filter(|(name, _)| matches!(files.row(generation, name), Err(StoreError::Lost)))
        .map(|(name, _)| one(Family::Row, &row_key(generation, name)))
        .collect()
}

/// A pass over all rows, which brings back the lost entries of the time index.
pub struct TimeIndexPass {
    ranges: Lost,
    /// None at the end.
    next: Option<Vec<u8>>,
    found: BTreeMap<Key, Bytes>,
}

impl Repairs {
    /// Adds what is lost of these copies. Each must be of a moment between those of the two readers, and nothing may have
    /// been ingested since the first. What the memtables of either reader lack has then not changed since the last flush.
    /// The log must be durable up to the second. A few entries may stay lost until a flush: see `unflushed`.
    pub fn heal(&self, copies: &[(Generation, RangeCopy)], readers: [&Reader; 2]) -> Result<(), StoreError> {
        let (mut lost, mut missing) = (self.lost(), Family::ALL.map(|_| BTreeMap::new()));
        for (generation, RangeCopy { range, entries }) in copies {
            for entry in entries {
                let parts = entry.parts().map_err(|why| StoreError::damaged("a copy", why, &entry.key))?;
                let [before, after] =
                    readers.map(|reader| reader.with_snapshot(|view| lacks(view, *generation, &parts)));
                let family = match parts {
                    EntryParts::Row { .. } => Family::Row,
                    EntryParts::Element { sub, .. } if is_piece(sub) && self.open.db.has(Family::Piece) => {
                        Family::Piece
                    }
                    EntryParts::Element { .. } => Family::Element,
                };
                if before? && after? {
                    let key = Key::from_vec([&prefix(*generation)[..], &entry.key].concat());
                    missing[family as usize].insert(key, entry.value.clone());
                }
            }
            let (from, to) = range.bounds(*generation);
            for family in if range.element { &Family::OF_ELEMENTS[..] } else { &[Family::Row] } {
                lost = lost.without(&LostRange { family: *family, from: from.clone(), to: to.clone() });
            }
        }
        let kept =
            copies.iter().flat_map(|(generation, copy)| unflushed(readers[1], *generation, &copy.range));
        let lost = lost.ranges().cloned().chain(kept).collect();
        Family::ALL
            .into_iter()
            .zip(&missing)
            .try_for_each(|(family, entries)| self.ingest(family, entries))?;
        self.set_lost(lost)
    }

    fn ingest(&self, family: Family, entries: &BTreeMap<Key, Bytes>) -> Result<(), StoreError> {
        let (open, mut made) = (&self.open, None);
        let mut file =
            open.sst_builder.writer(open.sst_builder.fresh(family), family, "healed".into(), &mut made);
        let written =
            entries.iter().try_for_each(|(key, value)| file.put(key, value)).and_then(|()| file.finish());
        drop(file);
        let Some(path) = made else { return Ok(()) };
        let taken = written.map_err(|cause| StoreError::RocksDb { doing: DOING, cause }).and_then(|()| {
            let mut options = IngestExternalFileOptions::default();
            options.set_move_files(true);
            let taken = open.db.ingest_external_file_cf_opts(open.family(family), &options, vec![&path]);
            taken.map_err(StoreError::of(DOING))
        });
        discard(&path);
        open.write_system_rows();
        taken
    }

    pub(super) fn set_lost(&self, lost: Lost) -> Result<(), StoreError> {
        if lost != self.lost() {
            lost.write(self.open.db.path()).map_err(StoreError::of_io("recording the lost ranges"))?;
            self.open.db.lost.set(lost);
        }
        Ok(())
    }

    /// Forgets what is lost of other generations than these, and those to which a crash would go back.
    pub fn keep_lost_of(&self, mut used: Vec<Generation>) -> Result<(), StoreError> {
        used.extend(slot_entries(&self.open.db)?.iter().map(|slot| slot.incarnation));
        let lost = self.lost();
        let times = lost.ranges().filter(|range| range.family == Family::Time).cloned();
        self.set_lost(used.iter().flat_map(|of| lost.of(*of)).chain(times).collect())
    }

    /// Reads about `max_bytes` of rows. Returns the pass, unless it has ended or must wait for lost rows.
    pub fn rebuild_time_index(
        &self,
        begun: Option<TimeIndexPass>,
        max_bytes: usize,
    ) -> Result<Option<TimeIndexPass>, StoreError> {
        let lost = self.lost();
        let ranges: Lost = lost.ranges().filter(|range| range.family == Family::Time).cloned().collect();
        if ranges.is_empty() || lost.ranges().any(|range| range.family == Family::Row) {
            return Ok(None);
        }
        let (next, found) = (Some(prefix(Generation::FIRST).to_vec()), BTreeMap::new());
        let mut pass =
            begun.filter(|pass| pass.ranges == ranges).unwrap_or(TimeIndexPass { ranges, next, found });
        let (read, mut bytes) = (uncached(), 0);
        let mut rows = self.open.db.raw_iterator_opt(uncached());
        pass.next.iter().for_each(|next| rows.seek(next));
        while let Some((key, value)) = rows.item().filter(|_| bytes < max_bytes) {
            let (generation, name) =
                split_row_key(key).ok_or_else(|| StoreError::damaged("a key", "too short", key))?;
            let entry = match entry_of(&self.open.db, &read, (Family::Row, key), value)? {
                Cached::Found(entry) => Some(Bytes::copy_from_slice(&entry)),
                Cached::Absent | Cached::Miss => None,
            };
            let row = entry.as_ref().map(Row::decode).transpose();
            let row = row.map_err(|why| StoreError::damaged("a row", why, key))?;
            let expiries = row.iter().flat_map(|row| row.expire_ms.into_iter().chain(row.field_expire_ms));
            let entries = expiries.map(|ms| time_key(ms, generation, name));
            pass.found.extend(
                entries.filter(|key| pass.ranges.has(Family::Time, key)).map(|key| (key, Bytes::new())),
            );
            bytes += key.len() + entry.map_or(0, |entry| entry.len()) + ENTRY_BYTES;
            pass.next = Some(behind(key));
            rows.next();
        }
        rows.status().map_err(StoreError::of(DOING))?;
        pass.next.take_if(|_| !rows.valid());
        if pass.next.is_none() || pass.found.len() >= INGESTED_MIN {
            self.ingest(Family::Time, &pass.found)?;
            pass.found.clear();
        }
        if pass.next.is_none() {
            self.set_lost(pass.ranges.ranges().fold(self.lost(), |lost, range| lost.without(range)))?;
        }
        Ok(pass.next.is_some().then_some(pass))
    }
}
