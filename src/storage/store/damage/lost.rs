//! The ranges of keys of which damage may have taken entries from a store.

use super::small_files;
use crate::store::key::{Family, Generation, prefix, split_row_key};
use crate::store::rocksdb_format::coding::unknown;
use haypile_base::invariant;
use haypile_base::util::atomic_file;
use haypile_base::util::files::{if_there, sync_dir};
use haypile_base::util::locked;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::{fs, io};

const FILE: &str = "LOST";

/// Physical keys of one family.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostRange {
    pub(super) family: Family,
    pub(super) from: Vec<u8>,
    /// Exclusive.
    pub(super) to: Vec<u8>,
}

impl LostRange {
    pub(super) fn has(&self, key: &[u8]) -> bool {
        &self.from[..] <= key && key < &self.to[..]
    }

    pub(super) fn within(&self, from: &[u8], to: &[u8]) -> Option<LostRange> {
        let (from, to) = (from.max(&self.from[..]), to.min(&self.to[..]));
        (from < to).then(|| LostRange { family: self.family, from: from.to_vec(), to: to.to_vec() })
    }
}

/// The lowest key above this one.
pub(super) fn behind(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// The lost ranges of a store at one moment. They must be taken before the files are read: a range that has been healed
/// since is still missing in what was read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lost(Option<Arc<[LostRange]>>);

impl FromIterator<LostRange> for Lost {
    fn from_iter<I: IntoIterator<Item = LostRange>>(ranges: I) -> Lost {
        let mut all = Vec::from_iter(ranges);
        all.sort_unstable_by(|one, other| {
            (one.family as u8, &one.from).cmp(&(other.family as u8, &other.from))
        });
        all.dedup_by(|next, before| {
            let meets = before.family == next.family && next.from <= before.to;
            if meets && next.to > before.to {
                before.to = std::mem::take(&mut next.to);
            }
            meets
        });
        Lost((!all.is_empty()).then(|| all.into()))
    }
}

impl Lost {
    pub(in crate::store) fn read(dir: &Path) -> io::Result<Lost> {
        let range = |[family, from, to]: &[Vec<u8>; 3]| {
            let family = Family::named(family).ok_or_else(|| unknown(FILE))?;
            Ok(LostRange { family, from: from.clone(), to: to.clone() })
        };
        small_files::read(&dir.join(FILE))?.as_chunks().0.iter().map(range).collect()
    }

    pub(in crate::store) fn write(&self, dir: &Path) -> io::Result<()> {
        if self.is_empty() {
            return if_there(fs::remove_file(dir.join(FILE)))?.map_or(Ok(()), |()| sync_dir(dir));
        }
        let texts = self.ranges().flat_map(|range| [range.family.name().as_bytes(), &range.from, &range.to]);
        atomic_file::replace(&dir.join(FILE), &small_files::encode(texts))
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// By family and key.
    pub(super) fn ranges(&self) -> std::slice::Iter<'_, LostRange> {
        self.0.as_deref().unwrap_or_default().iter()
    }

    #[inline]
    pub(in crate::store) fn has(&self, family: Family, key: &[u8]) -> bool {
        self.ranges().any(|range| range.family == family && range.has(key))
    }

    /// The parts that lie in the data of a slot.
    pub fn of(&self, generation: Generation) -> impl Iterator<Item = LostRange> {
        let of_slots = self.ranges().filter(|range| range.family != Family::Time);
        of_slots.filter_map(move |range| range.within(&prefix(generation), &prefix(generation.next())))
    }

    /// The first generation above all ranges.
    pub(in crate::store) fn beyond(&self) -> Generation {
        let of_slots = self.ranges().filter(|range| range.family != Family::Time);
        let ends = of_slots.filter_map(|range| split_row_key(&range.to));
        ends.map(|(last, _)| last.next()).max().unwrap_or(Generation::FIRST)
    }

    pub fn meets(&self, generation: Generation) -> bool {
        self.of(generation).next().is_some()
    }

    /// If a scan of these families would meet a lost range: the bounds of the part before it.
    #[inline]
    pub(in crate::store) fn clip<'k>(
        &'k self,
        families: &[Family],
        (from, to): (&'k [u8], &'k [u8]),
        backward: bool,
    ) -> Option<(&'k [u8], &'k [u8])> {
        let is_met = |of: &&LostRange| families.contains(&of.family) && from.max(&of.from) < to.min(&of.to);
        let met = self.ranges().filter(is_met);
        match backward {
            true => met.map(|range| (to.min(&range.to), to)).max(),
            false => met.map(|range| (from, from.max(&range.from))).min(),
        }
    }

    pub(super) fn without(&self, gone: &LostRange) -> Lost {
        let rest = |range: &LostRange| match range.family == gone.family {
            true => [range.within(&range.from, &gone.from), range.within(&gone.to, &range.to)],
            false => [Some(range.clone()), None],
        };
        self.ranges().flat_map(rest).flatten().collect()
    }
}

/// The lost ranges of an open store. They only shrink, and while there are none, asking takes no lock.
pub(in crate::store) struct SharedLost {
    has_any: AtomicBool,
    latest: Mutex<Lost>,
}

impl SharedLost {
    pub fn new(lost: Lost) -> SharedLost {
        SharedLost { has_any: AtomicBool::new(!lost.is_empty()), latest: Mutex::new(lost) }
    }

    #[inline]
    pub fn get(&self) -> Lost {
        match self.has_any.load(Ordering::Acquire) {
            true => locked(&self.latest).clone(),
            false => Lost::default(),
        }
    }

    pub fn set(&self, lost: Lost) {
        let mut latest = locked(&self.latest);
        invariant!(
            latest.ranges().fold(lost.clone(), |rest, range| rest.without(range)).is_empty(),
            "the lost ranges of an open store only shrink"
        );
        self.has_any.store(!lost.is_empty(), Ordering::Release);
        *latest = lost;
    }
}
