//! A memtable's entry for one key: the last write of its row, and the last writes of its elements, by
//! version.

use super::elements::{Done, Elements, Was};
use super::heap;
use crate::store::row::{Row, Version};
use bytes::Bytes;
use smallvec::SmallVec;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// What was written of one version of a key's value.
#[derive(Clone)]
pub struct WrittenVersion {
    pub(super) version: Version,
    pub(super) elements: Elements,
    /// Some of the elements are deletions. They must stay whatever happens to the row, because a version may
    /// be used again after a slot is rewound.
    deletes: bool,
    /// None of the elements written here existed before.
    all_new: bool,
    /// The version was created in this memtable, so older memtables and files have none of its elements.
    pub(super) is_complete: bool,
    /// The last record that wrote one of the elements.
    lsn: u64,
}

/// The versions of a key's value of which elements were written.
#[derive(Clone, Default)]
pub(in crate::store) struct Versions {
    /// In order.
    pub(super) all: SmallVec<[WrittenVersion; 1]>,
    /// The number of leading versions that contain deletions. There may be thousands, so `take_unnamed` skips
    /// them.
    staying: usize,
}

impl Versions {
    fn find(&self, version: Version) -> Result<usize, usize> {
        self.all.binary_search_by_key(&version, |of| of.version)
    }

    pub(super) fn get(&self, version: Version) -> Option<&WrittenVersion> {
        self.find(version).ok().map(|at| &self.all[at])
    }

    /// The memory of the list of versions, without their elements.
    fn bytes(&self) -> usize {
        let spilled = match self.all.len() {
            0 | 1 => 0,
            len => heap::allocated(len.next_power_of_two() * size_of::<WrittenVersion>()),
        };
        heap::allocated(size_of::<Versions>()) + spilled
    }

    fn get_or_insert(&mut self, version: Version) -> &mut WrittenVersion {
        let at = self.find(version).unwrap_or_else(|at| {
            let elements = Elements::default();
            let new = WrittenVersion {
                version,
                elements,
                deletes: false,
                all_new: true,
                is_complete: false,
                lsn: 0,
            };
            self.all.insert(at, new);
            self.staying = self.staying.min(at);
            at
        });
        &mut self.all[at]
    }

    /// Removes the versions that are no longer needed after a record has written the row. Versions written by
    /// the same record stay, since it may write the row again (`MSET k a k b`), and so do unprepared ones.
    fn take_unnamed(&mut self, named: Option<Version>, lsn: u64) -> Vec<WrittenVersion> {
        let (mut gone, mut at) = (Vec::new(), self.staying);
        while let Some(of) = self.all.get(at) {
            if of.deletes || of.lsn == lsn || of.version.is_unprepared() || Some(of.version) == named {
                at += 1;
            } else {
                gone.push(self.all.remove(at));
            }
        }
        if self.all.len() == 1 {
            self.all.shrink_to_fit();
        }
        self.staying += self.all[self.staying..].iter().take_while(|of| of.deletes).count();
        gone
    }
}

/// When a key was last used, in seconds since the epoch. Readers note it, too.
#[derive(Default)]
pub(super) struct UsedAt(pub AtomicU32);

impl Clone for UsedAt {
    fn clone(&self) -> UsedAt {
        UsedAt(self.0.load(Relaxed).into())
    }
}

/// The last writes of one key.
#[derive(Clone, Default)]
pub(in crate::store) struct Written {
    /// `Some(None)`: the key is deleted. None: only elements were written.
    pub row: Option<Option<Row>>,
    pub elements: Option<Box<Versions>>,
    /// The last record that has written the row or one of its elements.
    pub(super) lsn: u64,
    pub(super) used: UsedAt,
}

/// What a write has replaced in the memtable.
#[derive(Default)]
pub struct Replaced {
    /// As `Memtable::row`.
    pub row: Option<Option<Row>>,
    /// Elements that no row names any more.
    pub elements: Vec<WrittenVersion>,
    /// The number of new tombstones that lie among other tombstones. They stay until the flush, and scans
    /// have to skip them. Tombstones scattered among live elements, such as those left by members of a sorted
    /// set that change score, hardly slow a scan and are not counted.
    pub deletions: u64,
    /// Bytes that were added and removed.
    pub(super) added: usize,
    pub(super) removed: usize,
}

/// The write of one element, None deletes it.
#[derive(Clone, Copy)]
pub struct ElementWrite<'w> {
    pub version: Version,
    pub sub: &'w [u8],
    pub value: Option<&'w Bytes>,
    /// The element did not exist before, neither here nor in older memtables or files.
    pub is_new: bool,
}

impl Written {
    /// Returns whether older memtables, caches or files may hold the element, and whether this is its first
    /// write here.
    pub(super) fn put_element(
        &mut self,
        write: ElementWrite<'_>,
        lsn: u64,
        replaced: &mut Replaced,
    ) -> (bool, bool) {
        let ElementWrite { version, sub, value, is_new } = write;
        replaced.removed += self.versions_bytes();
        let of = self.elements.get_or_insert_default().get_or_insert(version);
        of.lsn = lsn;
        of.all_new &= is_new;
        replaced.removed += of.elements.bytes();
        let Done { was, is_among_deleted } = of.elements.write(sub, value, is_new);
        replaced.added += of.elements.bytes();
        let deletes = value.is_none() && !matches!(was, Was::Gone(_));
        of.deletes |= deletes;
        replaced.deletions += u64::from(deletes && is_among_deleted);
        let is_elsewhere = !of.is_complete;
        replaced.added += self.versions_bytes();
        (is_elsewhere, was == Was::Unwritten)
    }

    pub(super) fn put_row(&mut self, row: Option<&Row>, lsn: u64, replaced: &mut Replaced) {
        replaced.added += row.map_or(0, heap::of_row);
        replaced.removed += self.row.iter().flatten().map(heap::of_row).sum::<usize>();
        if let Some(versions) = &mut self.elements {
            replaced.removed += versions.bytes();
            replaced.elements = versions.take_unnamed(row.and_then(Row::version), lsn);
            replaced.removed += replaced.elements.iter().map(|of| of.elements.bytes()).sum::<usize>();
            self.elements.take_if(|versions| versions.all.is_empty());
            replaced.added += self.versions_bytes();
        }
        replaced.row = self.row.replace(row.cloned());
    }

    fn versions_bytes(&self) -> usize {
        self.elements.as_deref().map_or(0, Versions::bytes)
    }

    /// Called when a row refers to this version for the first time. If the same record wrote all of its
    /// elements and all were new, the version is complete here.
    pub(super) fn begin(&mut self, version: Version) {
        let Some(versions) = &mut self.elements else { return };
        if let Ok(at) = versions.find(version) {
            let of = &mut versions.all[at];
            of.is_complete = of.all_new && of.lsn == self.lsn && !version.is_unprepared();
        }
    }
}

impl WrittenVersion {
    /// The number of elements.
    pub fn count(&self) -> usize {
        self.elements.count()
    }
}
