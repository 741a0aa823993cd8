//! All code that reads or writes RocksDB's files without RocksDB: SST files in format 6, and the MANIFEST.
//!
//! Direct reads use it to save a second lookup, and repairs because RocksDB gives up at the first bad block. Whatever
//! has a right checksum and is still not understood is an error, and never counts as damage.
//!
//! RocksDB does not promise these formats to others. The test below fails with any other version than the one that this
//! code was compared with, and says what to compare.

mod block;
pub(super) mod coding;
mod log;
mod manifest;
mod table;
mod table_writer;
pub(super) mod torn_manifest;

pub use block::Block;
pub(super) use block::{DELETION, VALUE};
pub(super) use manifest::{ListedFile, Manifest};
pub(super) use table::{FOOTER_BYTES, TABLE_FORMAT, Table, TableEntry, read_properties};
pub use table::{FileError, verify_file};
pub(super) use table_writer::TableWriter;

#[cfg(test)]
mod tests {
    use std::fs;

    const COMPARED_WITH: &str = "11.8.1";

    /// The library is asked, and not `Cargo.lock`, since `ROCKSDB_LIB_DIR` may name any build.
    #[test]
    fn rocksdb_has_the_version_whose_formats_are_known() {
        let dir = tempfile::tempdir().unwrap();
        drop(rocksdb::DB::open_default(dir.path()).unwrap());
        let mut files = fs::read_dir(dir.path()).unwrap().map(Result::unwrap);
        let options =
            files.find(|file| file.file_name().as_encoded_bytes().starts_with(b"OPTIONS-")).unwrap();
        let options = fs::read_to_string(options.path()).unwrap();
        assert_eq!(
            options.lines().find_map(|line| line.trim().strip_prefix("rocksdb_version=")),
            Some(COMPARED_WITH),
            "compare this module with RocksDB's table/format.cc, table/block_based/, db/dbformat.h, db/log_format.h \
             and db/version_edit.cc; run the tests of `store` and the folder `durability`; then change COMPARED_WITH"
        );
    }
}
