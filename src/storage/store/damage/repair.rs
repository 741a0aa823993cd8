//! Makes a second instance of an open store, without its damaged files. All of this blocks.

use super::lost::Lost;
use super::replace::{damaged_among, file_path, replace};
use super::{directories, needed_log, suspects};
use crate::store::open_db::OpenDb;
use crate::store::rocksdb_format::Table;
use crate::store::{Store, StoreError};
use haypile_base::util::exit;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

/// A store, for the work on its damage. It keeps that instance open.
#[derive(Clone)]
pub struct Repairs {
    pub(super) open: Arc<OpenDb>,
}

impl Repairs {
    pub fn of(store: &Store) -> Repairs {
        Repairs { open: store.files().open }
    }

    pub fn lost(&self) -> Lost {
        self.open.db.lost.get()
    }

    /// The path and the size of each SST file, by its number.
    pub fn list(&self) -> Result<BTreeMap<u64, (PathBuf, u64)>, StoreError> {
        let files = self.open.db.live_files().map_err(StoreError::of("listing the files"))?;
        let entry = |file: &rocksdb::LiveFile| {
            let number = file.name.trim_start_matches('/').strip_suffix(".sst")?.parse().ok()?;
            Some((number, (file_path(self.open.db.path(), number), file.size as u64)))
        };
        Ok(files.iter().filter_map(entry).collect())
    }

    /// Call it before the files get entries that only the log up to this LSN completes.
    pub fn note_needed_log(&self, lsn: u64) {
        needed_log::write(self.open.db.path(), lsn);
    }

    /// Has a file verified, and replaced if it is damaged.
    pub fn suspect(&self, number: u64) {
        suspects::add(&self.open.setup.home.to_string_lossy(), number);
    }

    /// Internal: reads the end of each file, and suspects those where it is damaged.
    #[doc(hidden)]
    pub fn suspect_damaged_ends(&self) -> Result<(), StoreError> {
        for (number, (path, _)) in self.list()? {
            if Table::open(&path).is_ok_and(Table::has_damaged_end) {
                self.suspect(number);
            }
        }
        Ok(())
    }

    /// Verifies the files that errors have named since the last call. Returns the numbers of the damaged ones.
    pub fn take_damaged(&self) -> Result<Vec<u64>, StoreError> {
        let (live, mut named) = (self.list()?, suspects::take(&self.open.setup.home));
        named.retain(|number| live.contains_key(number));
        damaged_among(self.open.db.path(), named).map_err(StoreError::of_io("verifying a file"))
    }

    /// How many damaged files were replaced when this instance was opened.
    pub fn replaced(&self) -> u64 {
        self.open.replaced
    }

    /// Whether the files are not in the store's own directory. The next `repair` brings them there.
    pub fn are_aside(&self) -> bool {
        self.open.db.path() != self.open.setup.home
    }

    /// Removes the files of the instance before this one. False if that is still open.
    pub fn remove_previous(&self) -> Result<bool, StoreError> {
        let home = &self.open.setup.home;
        if self.open.has_other_instance() {
            return Ok(false);
        }
        let cleared = directories::clear(home, &directories::other(home, self.open.db.path()));
        cleared.map(|()| true).map_err(StoreError::of_io("removing the files from before a repair"))
    }

    /// Returns the store without these files. From this call on the old instance must ingest nothing, unless it fails.
    pub fn repair(&self, damaged: Vec<u64>) -> Result<Store, StoreError> {
        const DOING: &str = "replacing a damaged file";
        let (open, home) = (&self.open, &self.open.setup.home);
        if open.has_other_instance() {
            let cause = "the files from before the last repair are still being read".into();
            return Err(StoreError::RocksDb { doing: DOING, cause });
        }
        let dir = directories::other(home, open.db.path());
        let staging = directories::clear_staging(home).map_err(StoreError::of_io(DOING))?;
        let filled = open.link_to(&staging).and_then(|()| {
            let replaced = replace(home, &staging, damaged, Some(open.system_rows().clone()));
            let filled = replaced.and_then(|count| directories::fill(home, &dir, &staging).map(|()| count));
            filled.map_err(StoreError::of_io(DOING))
        });
        directories::clear_staging(home).map_err(StoreError::of_io(DOING))?;
        let replaced = filled?;
        needed_log::write(&dir, needed_log::needed_lsn(home).unwrap_or(u64::MAX));
        let store = Store::open_beside(open, &dir, replaced)?;
        if let Err(error) = directories::make_current(home, &dir) {
            if let Err(error) = directories::make_current(home, open.db.path()) {
                tracing::error!(dir = %home.display(), %error, "a repair can be neither recorded nor undone: ending at once");
                exit::now(70.into());
            }
            return Err(StoreError::of_io(DOING)(error));
        }
        Ok(store)
    }
}
