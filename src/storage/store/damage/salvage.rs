//! Finds out what the lost ranges of a slot mean for its keys, and gives the ranges up. All of this blocks.

use super::directories;
use super::lost::{Lost, LostRange};
use super::repair::Repairs;
use super::replace::NAMES_EXTENSION;
use super::small_files;
use crate::own_files::{self, is_number};
use crate::store::key::{ElementKey, Family, Generation, element_key, split_row_key};
use crate::store::row::{Body, Extra, Kind, STRING_PIECE_BYTES};
use crate::store::{Reader, Row, Step, StoreError, View};
use haypile_base::clock::now_ms;
use haypile_base::util::atomic_file;
use haypile_base::util::files::{if_there, sync_dir};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::{fs, io};

fn is_kept_file(name: &str) -> bool {
    matches!(name.split_once('.'), Some((number, "sst" | NAMES_EXTENSION)) if is_number(number, 1))
}

impl Reader {
    /// The keys of a generation whose values may have lost elements.
    pub fn broken_values(&self, generation: Generation) -> Result<Vec<Vec<u8>>, StoreError> {
        self.with_snapshot(|view| {
            let ranges: Vec<_> =
                view.lost().of(generation).filter(|range| range.family != Family::Row).collect();
            let (readable, mut broken) = (view.knowing(Lost::default()), Vec::new());
            let mut rows = readable.rows(generation, None);
            while !ranges.is_empty()
                && let Step::Item(item) = rows.next()?
            {
                if !is_whole(view, &ranges, (generation, item.name), &item.row()?)? {
                    broken.push(item.name.to_vec());
                }
            }
            Ok(broken)
        })
    }
}

/// Every element that is left is right, so a value is whole if none is missing. Not every row tells how many there are.
fn is_whole(
    view: &View<'_>,
    ranges: &[LostRange],
    (generation, name): (Generation, &[u8]),
    row: &Row,
) -> Result<bool, StoreError> {
    let Some(version) = row.version() else { return Ok(true) };
    let [from, to] = [&[][..], &[u8::MAX]].map(|sub| element_key(generation, name, version, sub));
    let concerns = |range: &&LostRange| range.family == Family::Element || row.kind == Kind::String;
    if ranges.iter().filter(concerns).all(|range| range.within(&from, &to).is_none()) {
        return Ok(true);
    }
    match (row.kind, &row.body, row.field_expire_ms) {
        (_, Body::Pieces { len, .. }, _) => {
            for piece in 0..len.div_ceil(STRING_PIECE_BYTES as u64) as u32 {
                match view.element(&ElementKey::new(generation, name, version, &piece.to_be_bytes())) {
                    Err(StoreError::Lost) => return Ok(false),
                    found => found?,
                };
            }
            Ok(true)
        }
        (Kind::Set, Body::Elements { count, .. }, _)
        | (_, Body::Elements { count, extra: Extra::Hash { next_piece: 0 }, .. }, None) => {
            let (readable, mut found) = (view.knowing(Lost::default()), 0);
            let mut elements = readable.entries_between(Family::Element, generation, &from, &to);
            while elements.next_entry()?.is_some() {
                found += 1;
            }
            Ok(found == *count)
        }
        _ => Ok(false),
    }
}

impl Repairs {
    /// The names that were seen in and below the damaged blocks. Some may be garbled, and others missing.
    pub fn names_near_damage(&self) -> Result<BTreeMap<Generation, BTreeSet<Vec<u8>>>, StoreError> {
        let mut all = BTreeMap::<_, BTreeSet<_>>::new();
        let failed = || StoreError::of_io("reading the names of lost keys");
        for path in self.kept_files().map_err(failed())? {
            if path.extension().is_some_and(|kind| kind == NAMES_EXTENSION) {
                let keys = small_files::read(&path).map_err(failed())?;
                for (generation, name) in keys.iter().filter_map(|key| split_row_key(key)) {
                    all.entry(generation).or_default().insert(name.to_vec());
                }
            }
        }
        Ok(all)
    }

    fn kept_files(&self) -> io::Result<Vec<PathBuf>> {
        let entries =
            if_there(fs::read_dir(directories::damaged(&self.open.setup.home)))?.into_iter().flatten();
        let mut entries = entries.collect::<io::Result<Vec<_>>>()?;
        entries.retain(|entry| entry.file_name().to_str().is_some_and(is_kept_file));
        Ok(entries.iter().map(fs::DirEntry::path).collect())
    }

    /// Lets the absent keys of these ranges count as deleted. Returns where the damaged files are kept for good.
    pub fn give_up(&self, ranges: &[LostRange]) -> Result<PathBuf, StoreError> {
        let place = self.open.setup.home.with_file_name("salvaged");
        let keep = || {
            fs::create_dir_all(&place)?;
            for path in
                self.kept_files()?.iter().filter(|path| path.extension().is_some_and(|kind| kind == "sst"))
            {
                let name = path.file_name().unwrap_or_default().display();
                fs::rename(path, place.join(format!("{}-{name}", now_ms())))?;
            }
            sync_dir(&place).and_then(|()| sync_dir(atomic_file::directory(&place)))
        };
        keep().map_err(StoreError::of_io("keeping the damaged files"))?;
        self.set_lost(ranges.iter().fold(self.lost(), |lost, range| lost.without(range)))?;
        Ok(place)
    }

    /// Removes the damaged files, if nothing is lost any more.
    pub fn remove_healed_files(&self) -> Result<(), StoreError> {
        if !self.lost().is_empty() {
            return Ok(());
        }
        let removed = own_files::remove(&directories::damaged(&self.open.setup.home), &is_kept_file);
        removed.map_err(StoreError::of_io("removing damaged files"))
    }
}
