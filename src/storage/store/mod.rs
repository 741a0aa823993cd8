//! The store of one shard: memtables and a RocksDB database, with keys, rows, flushes, reads, scans and
//! garbage collection. This is the only module that uses RocksDB.
//!
//! Each shard has one `Store`, owned by one core. Pool threads read it through a `Reader`. The store knows
//! nothing of executors, the log or slot placement. FORMAT.md describes the bytes on disk.

mod blobs;
mod block_cache;
mod cold_read;
mod compaction_filter;
mod compaction_threads;
mod copy;
mod damage;
mod db;
mod dead_blobs;
mod digest;
pub mod effects;
mod erase;
mod expiries;
mod families;
mod fetched;
mod files;
mod flush;
mod flush_sizes;
mod foreign;
mod full_disk;
mod ingest;
mod inspect;
mod invariants;
mod kept_files;
mod key;
mod large_indexes;
mod live_files;
mod lookup;
mod memtable;
mod merged;
mod name_tables;
mod open_db;
mod open_files;
mod operand;
mod operand_count;
mod options;
mod pace;
/// Internal.
#[doc(hidden)]
pub mod patch;
mod piece_family;
mod pins;
mod reader;
mod rocksdb_format;
pub mod row;
mod sample;
mod scan;
mod sizes;
mod slots;
mod sst;
mod sst_file;
mod stale_expiries;
mod stored;
mod survey;
mod system_rows;
#[doc(hidden)]
pub mod testing;
#[cfg(test)]
mod tests;
pub mod transaction_records;
pub mod tx;
pub mod varint;
mod wide_files;

pub use cold_read::ColdRead;
pub use copy::{Entry, EntryParts};
pub use damage::heal::{EntryRange, RangeCopy, TimeIndexPass};
pub use damage::lost::{Lost, LostRange};
#[doc(hidden)]
pub use damage::needed_log::may_need_log;
pub use damage::needed_log::needed_lsn;
pub use damage::repair::Repairs;
#[doc(hidden)]
pub use damage::suspects::errors_without_file;
pub use damage::suspects::{has_suspects, suspect_file};
pub use db::{Closing, Pressure, Store};
pub use digest::Digest;
pub use erase::{CompactJob, Compacted, DeadElements, EraseJob, Erased};
pub use expiries::{ExpiryEntries, ExpiryEntry};
pub use fetched::FetchedValue;
pub use files::{FileSpace, Files};
pub use flush::{DeletedJob, FlushJob, FrozenMemtable, IngestJob, Ingested, MemtableFiles, WriteError};
pub use flush_sizes::{FlushSizes, GenerationSizes};
pub use foreign::{Family as ForeignFamily, Foreign, Order as ForeignOrder};
pub use ingest::{CopiedFiles, NotIngested, OWN_FILE_BYTES, Piece, PrepareIngestJob};
pub use inspect::{Content, Inspected, StoreHead};
pub use key::{
    ElementKey, ElementParts, ElementRange, Generation, Key, NAME_MAX_BYTES, Wanted, element_head,
};
pub use live_files::{LiveFiles, NeededLog};
pub use lookup::Cached;
pub(crate) use memtable::CandidateChunks;
pub use memtable::{
    Element, ElementTrace, ElementWrite, Elements, Guess, KeyName, Memtable, Memtables, Replaced, Trace,
    WrittenVersion, find_sub, head_of_sub, prefetch,
};
pub use name_tables::{NAME_TAG, NameTable, NameTables, NextTables, hash_of};
pub use open_db::Pin;
pub use options::{SharedMemory, StoreOptions};
pub use reader::{Reader, ReadersBefore};
pub use rocksdb_format::{Block, FileError, verify_file};
pub use row::{Row, RowHead};
pub use sample::{RUN_ROWS, RunStart, Sample, SampledRow};
pub use scan::{Due, DueScan, RowCounts, RowItem, RowScan, Step, View};
pub use slots::{SlotCounts, SlotEntry};
pub use survey::{Probed, Survey, SurveyedPart, Surveyor};
pub use system_rows::SystemRows;

/// Version of a new store's directory as a whole. See FORMAT.md.
pub const DIRECTORY_FORMAT: u32 = 1;
/// Added to it if the store's node has had sorted sets in pages, markers of unprepared elements, and merge operands.
const WITH_PAGES: u32 = 1;
const WITH_MARKERS: u32 = 2;
const WITH_OPERANDS: u32 = 4;
const FORMAT_MAX: u32 = DIRECTORY_FORMAT + WITH_PAGES + WITH_MARKERS + WITH_OPERANDS;

/// Why a store operation failed. Never caused by a client's mistake.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("{doing}: {cause}")]
    RocksDb { doing: &'static str, cause: String },
    #[error("the store in {dir} has format {found}; this program knows up to {FORMAT_MAX}")]
    Newer { dir: String, found: u32 },
    #[error("{dir} holds a RocksDB database that is not a store of this program")]
    Foreign { dir: String },
    #[error("{what} cannot be read: {why} (key {key})")]
    Damaged { what: &'static str, why: String, key: String },
    #[error("the data is damaged (a checksum has failed), and no other copy has healed it yet")]
    Lost,
}

impl StoreError {
    /// Whether the cause is a damaged file, or a range that one has lost.
    pub fn is_damage(&self) -> bool {
        match self {
            StoreError::RocksDb { cause, .. } => damage::suspects::is_damage(cause),
            other => matches!(other, StoreError::Lost),
        }
    }

    fn of_io(doing: &'static str) -> impl FnOnce(std::io::Error) -> StoreError {
        move |error| StoreError::RocksDb { doing, cause: error.to_string() }
    }

    fn of(doing: &'static str) -> impl FnOnce(rocksdb::Error) -> StoreError {
        move |error| {
            damage::suspects::note(error.as_ref());
            StoreError::RocksDb { doing, cause: error.into_string() }
        }
    }

    fn damaged(what: &'static str, why: impl ToString, key: &[u8]) -> StoreError {
        StoreError::Damaged { what, why: why.to_string(), key: key.escape_ascii().to_string() }
    }
}

impl From<StoreError> for haypile_base::error::Stop {
    fn from(error: StoreError) -> haypile_base::error::Stop {
        haypile_base::error::Stop::Fault(error.to_string())
    }
}
