//! A RocksDB database with its column families.
//!
//! The optional families are created while other threads use the database. The `rocksdb` crate allows that only with a
//! lock around every use of a family, so the handles are kept here.

use super::damage::lost::{Lost, SharedLost};
use super::key::Family;
use super::sst_file::checked;
use librocksdb_sys as ffi;
use rocksdb::properties::LIVE_SST_FILES_SIZE;
use rocksdb::{AsColumnFamilyRef, AsRawPtr, DB, LiveFile, Options};
use std::ffi::CString;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::OnceLock;

pub(super) struct Database {
    /// By `Family`. Before `db`, since fields are dropped in this order.
    handles: [OnceLock<Handle>; Family::ALL.len()],
    db: DB,
    pub lost: SharedLost,
    /// As long as it has no more files, all of them are open.
    pub all_open_upto: usize,
}

pub(super) struct Handle {
    raw: *mut ffi::rocksdb_column_family_handle_t,
    /// Otherwise `DB` owns it.
    is_owned: bool,
}

// SAFETY: RocksDB's handles may be used and destroyed on any thread.
unsafe impl Send for Handle {}
// SAFETY: they may also be used by several threads at once.
unsafe impl Sync for Handle {}

impl AsColumnFamilyRef for Handle {
    fn inner(&self) -> *mut ffi::rocksdb_column_family_handle_t {
        self.raw
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        if self.is_owned {
            // SAFETY: this is the only owner of the handle, and its database is still open.
            unsafe { ffi::rocksdb_column_family_handle_destroy(self.raw) }
        }
    }
}

impl Deref for Database {
    type Target = DB;

    fn deref(&self) -> &DB {
        &self.db
    }
}

impl Database {
    pub fn new(db: DB, lost: Lost) -> Database {
        let handle = |family: Family| match db.cf_handle(family.name()) {
            Some(opened) => Handle { raw: opened.inner(), is_owned: false }.into(),
            None => OnceLock::new(),
        };
        Database { handles: Family::ALL.map(handle), db, lost: SharedLost::new(lost), all_open_upto: 0 }
    }

    pub fn has(&self, family: Family) -> bool {
        self.handles[family as usize].get().is_some()
    }

    /// False if that cannot be found out.
    pub fn has_files(&self, family: Family) -> bool {
        let bytes = || self.property_int_value_cf(self.family(family), LIVE_SST_FILES_SIZE);
        self.has(family) && matches!(bytes(), Ok(Some(1..)))
    }

    pub fn path_of(&self, file: &LiveFile) -> PathBuf {
        self.db.path().join(file.name.trim_start_matches('/'))
    }

    /// The `rocksdb` crate cannot change the options of a whole database.
    pub fn set_max_open_files(&self, files: i32) -> Result<(), String> {
        let value = CString::new(files.to_string()).expect("digits are not zero");
        let (keys, values) = ([c"max_open_files".as_ptr()], [value.as_ptr()]);
        // SAFETY: the database is open, and each array has one C string that outlives the call.
        checked(|error| unsafe {
            ffi::rocksdb_set_db_options(self.db.as_raw_ptr(), 1, keys.as_ptr(), values.as_ptr(), error);
        })
    }

    /// Those of these families that the database has.
    pub fn existing<const N: usize>(&self, families: [Family; N]) -> impl Iterator<Item = Family> {
        families.into_iter().filter(|family| self.has(*family))
    }

    pub fn family(&self, family: Family) -> &Handle {
        self.handles[family as usize].get().expect("only existing families are used")
    }

    /// Adds a family. It is durable when this returns. Errors are RocksDB's texts.
    pub fn create(&self, family: Family, options: &Options) -> Result<(), String> {
        let name = CString::new(family.name()).expect("no name has a zero byte");
        let mut raw = std::ptr::null_mut();
        // SAFETY: the database is open, and RocksDB copies the options and the name.
        checked(|error| unsafe {
            let (db, options) = (self.db.as_raw_ptr(), options.as_raw_ptr());
            raw = ffi::rocksdb_create_column_family(db, options, name.as_ptr(), error);
        })?;
        let set = self.handles[family as usize].set(Handle { raw, is_owned: true });
        assert!(set.is_ok(), "RocksDB creates a family only once");
        Ok(())
    }
}
