//! RocksDB's SST file writer, with direct I/O where the file system supports it. The safe wrapper of the
//! `rocksdb` crate has no option for that.
//!
//! Buffered writes copy each byte once more, into a page cache that will only drop it. They also reach the
//! disk in bursts of megabytes, which delay the reads of clients.

use librocksdb_sys as ffi;
use rocksdb::{AsRawPtr, Options};
use std::ffi::{CStr, CString, c_char};
use std::fs::File;
use std::io::Write;
use std::marker::PhantomData;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::ptr::null_mut;

/// Tests whether direct writes work by creating a file at `path`, which the caller must remove. Some file
/// systems accept the flag but refuse the write.
pub(super) fn takes_direct_writes(path: &Path) -> bool {
    #[repr(align(4096))]
    struct Page([u8; 4096]);
    let page = Page([0; 4096]);
    let file = File::options().write(true).create_new(true).custom_flags(libc::O_DIRECT).open(path);
    file.and_then(|mut file| file.write_all(&page.0)).is_ok()
}

/// An open file. Errors are RocksDB's texts.
pub(super) struct SstFile<'o> {
    writer: *mut ffi::rocksdb_sstfilewriter_t,
    /// The writer holds pointers into the options.
    options: PhantomData<&'o Options>,
}

impl<'o> SstFile<'o> {
    /// `is_direct` is the result of `takes_direct_writes` for the file's directory.
    pub fn create(options: &'o Options, path: &Path, is_direct: bool) -> Result<SstFile<'o>, String> {
        let path = CString::new(path.as_os_str().as_bytes()).map_err(|error| error.to_string())?;
        // SAFETY: the writer copies `env`, and `options` outlive it.
        let writer = unsafe {
            let env = ffi::rocksdb_envoptions_create();
            ffi::rocksdb_envoptions_set_use_direct_writes(env, is_direct.into());
            let writer = ffi::rocksdb_sstfilewriter_create(env, options.as_raw_ptr());
            ffi::rocksdb_envoptions_destroy(env);
            writer
        };
        let file = SstFile { writer, options: PhantomData };
        // SAFETY: the writer lives as long as `file`, and copies the path.
        checked(|error| unsafe { ffi::rocksdb_sstfilewriter_open(writer, path.as_ptr(), error) })?;
        Ok(file)
    }

    /// Keys must ascend.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), String> {
        let (at, value_at) = (key.as_ptr().cast(), value.as_ptr().cast());
        // SAFETY: the writer is alive, and reads only these bytes, before it returns.
        checked(|error| unsafe {
            ffi::rocksdb_sstfilewriter_put(self.writer, at, key.len(), value_at, value.len(), error);
        })
    }

    pub fn merge(&mut self, key: &[u8], operand: &[u8]) -> Result<(), String> {
        let (at, operand_at) = (key.as_ptr().cast(), operand.as_ptr().cast());
        // SAFETY: as in `put`.
        checked(|error| unsafe {
            ffi::rocksdb_sstfilewriter_merge(self.writer, at, key.len(), operand_at, operand.len(), error);
        })
    }

    pub fn delete(&mut self, key: &[u8]) -> Result<(), String> {
        let at = key.as_ptr().cast();
        // SAFETY: as in `put`.
        checked(|error| unsafe { ffi::rocksdb_sstfilewriter_delete(self.writer, at, key.len(), error) })
    }

    /// The size of the blocks that are complete.
    pub fn written_bytes(&self) -> u64 {
        let mut bytes = 0;
        // SAFETY: the writer is alive, and writes only this number.
        unsafe { ffi::rocksdb_sstfilewriter_file_size(self.writer, &raw mut bytes) };
        bytes
    }

    /// The file is on disk when this returns.
    pub fn finish(self) -> Result<(), String> {
        // SAFETY: the writer is alive.
        checked(|error| unsafe { ffi::rocksdb_sstfilewriter_finish(self.writer, error) })
    }
}

impl Drop for SstFile<'_> {
    fn drop(&mut self) {
        // SAFETY: this is the only owner of the writer. RocksDB abandons a file that is not finished.
        unsafe { ffi::rocksdb_sstfilewriter_destroy(self.writer) }
    }
}

/// Calls a C function of RocksDB that reports errors through an out parameter.
pub(super) fn checked(call: impl FnOnce(*mut *mut c_char)) -> Result<(), String> {
    let mut error = null_mut();
    call(&raw mut error);
    if error.is_null() {
        return Ok(());
    }
    // SAFETY: RocksDB has put a C string there, which is ours to free.
    unsafe {
        let text = CStr::from_ptr(error).to_string_lossy().into_owned();
        ffi::rocksdb_free(error.cast());
        Err(text)
    }
}
