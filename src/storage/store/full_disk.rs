//! Lets small stores keep compacting on a full disk.
//!
//! After a compaction has run out of space, RocksDB starts no other until twice the size of its files is
//! free, however little it would write. If all data was deleted, that space never appears, because only a
//! compaction would free it. So a listener hides such failures from RocksDB, which simply tries again. Large
//! stores are left alone: their failed attempts would fill the disk again and again, and they have whole
//! files that can be deleted without a compaction (`erase.rs`).
//!
//! The same listener learns of the failure that `kept_files.rs` deals with. It also hides from RocksDB that a
//! compaction has met a damaged file, which is then replaced (`damage.rs`).

use super::compaction_filter::FilterState;
use super::damage::suspects;
use super::families::Database;
use super::kept_files;
use super::key::Family;
use librocksdb_sys as ffi;
use rocksdb::properties::LIVE_SST_FILES_SIZE;
use rocksdb::{AsRawPtr, Options};
use std::ffi::{CStr, c_char, c_void};
use std::path::{Path, PathBuf};
use std::ptr::null_mut;
use std::sync::Arc;

/// RocksDB's `BackgroundErrorReason::kCompaction`.
const COMPACTION: u32 = 1;
/// And its `kManifestWrite`.
const MANIFEST_WRITE: u32 = 4;

/// A store is small if its files take at most this many times the size at which its memtables are flushed.
const SMALL_FLUSHES: u64 = 16;

/// RocksDB passes on the system's words for ENOSPC and EDQUOT.
pub(super) fn is_out_of_space(error: &str) -> bool {
    is_disk_full(error) || error.contains("Disk quota exceeded")
}

fn is_disk_full(error: &str) -> bool {
    error.contains("No space left on device")
}

struct Listener {
    dir: PathBuf,
    filter_state: Arc<FilterState>,
    small_bytes: u64,
}

/// Installs the listener. `flush_bytes` is the size at which memtables are flushed.
pub(super) fn keep_compacting(
    options: &mut Options,
    dir: &Path,
    filter_state: &Arc<FilterState>,
    flush_bytes: usize,
) {
    let small_bytes = SMALL_FLUSHES.saturating_mul(flush_bytes as u64);
    let state = Box::new(Listener { dir: dir.into(), filter_state: filter_state.clone(), small_bytes });
    // SAFETY: RocksDB passes the given state to each callback, and calls `free` last. The options own the
    // listener from now on.
    unsafe {
        let listener = ffi::rocksdb_eventlistener_create(
            Box::into_raw(state).cast(),
            Some(free),
            Some(ignore_of_store),
            Some(ignore_of_store),
            Some(ignore_of_store),
            Some(ignore_of_store),
            Some(ignore),
            Some(ignore),
            Some(ignore_of_store),
            Some(background_error),
            Some(ignore),
            Some(ignore),
        );
        ffi::rocksdb_options_add_eventlistener(options.as_raw_ptr(), listener);
    }
}

// SAFETY: only RocksDB calls it, once, with the `Listener` from `keep_compacting`.
unsafe extern "C" fn free(state: *mut c_void) {
    // SAFETY: see above.
    drop(unsafe { Box::from_raw(state.cast::<Listener>()) });
}

extern "C" fn ignore<T>(_: *mut c_void, _: *const T) {}

extern "C" fn ignore_of_store<T>(_: *mut c_void, _: *mut ffi::rocksdb_t, _: *const T) {}

/// Called without RocksDB's mutex, on the thread of the failed job. RocksDB ignores an error that is reset
/// here.
// SAFETY: only RocksDB calls it, with the `Listener` from `keep_compacting` and a status that is valid meanwhile.
unsafe extern "C" fn background_error(
    state: *mut c_void,
    reason: u32,
    status: *mut ffi::rocksdb_status_ptr_t,
) {
    // SAFETY: see above.
    let listener = unsafe { &*state.cast::<Listener>() };
    let mut text: *mut c_char = null_mut();
    // SAFETY: as above; RocksDB gives the text away.
    let text = unsafe {
        ffi::rocksdb_status_ptr_get_error(status, &mut text);
        take_text(text)
    };
    if reason == MANIFEST_WRITE
        && text.as_ref().is_some_and(|text| text.contains("While fdatasync") || text.contains("While fsync"))
        && let Err(error) = kept_files::keep(&listener.dir)
    {
        tracing::error!(dir = %listener.dir.display(), %error, "the files of a failed ingestion could not be kept");
    }
    let is_small = || listener.filter_state.check(|db| files_bytes(db) <= listener.small_bytes);
    if reason == COMPACTION
        && text.is_some_and(|text| suspects::note(&text) || is_disk_full(&text) && is_small())
    {
        // SAFETY: as above.
        unsafe { ffi::rocksdb_reset_status(status) };
    }
}

fn files_bytes(db: &Database) -> u64 {
    let of = |family| db.property_int_value_cf(db.family(family), LIVE_SST_FILES_SIZE);
    // What cannot be read counts as large.
    db.existing(Family::ALL)
        .map(of)
        .map(|size| size.ok().flatten().unwrap_or(u64::MAX))
        .fold(0, u64::saturating_add)
}

/// The text of an error of RocksDB, if there is one.
///
/// # Safety
/// `text` is null, or a string that RocksDB has given away.
unsafe fn take_text(text: *mut c_char) -> Option<String> {
    // SAFETY: see above.
    (!text.is_null()).then(|| unsafe {
        let copy = CStr::from_ptr(text).to_string_lossy().into_owned();
        ffi::rocksdb_free(text.cast());
        copy
    })
}
