//! Reads of what a command has missed in memory: rows, elements, and ranges of elements, from the current files.

use super::StoreError;
use super::block::Block;
use super::fetched::{FetchedRange, FetchedValue};
use super::key::{ElementRange, Want, Wanted};
use super::lookup::{Cached, find};
use super::open_db::OpenDb;
use super::operand::is_void;
use super::operand_count::operands_met;
use super::scan::{Step, View};
use haypile_base::error::Stop;
use haypile_base::value::copied;
use rocksdb::ReadTier;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// What an element is assumed to take in one file until some have been read. Most collections lie in several files.
const ELEMENT_GUESS_BYTES: usize = 16;

/// A read of data that was not in memory. It runs on the core if its reads of the files do not wait, or on the pool.
pub struct ColdRead {
    open: Arc<OpenDb>,
    wanted: Wanted,
    /// The store had lost ranges, in which a tombstone does not mean that its key was deleted.
    has_lost: bool,
    /// The last run has met a merge operand, so what it lacks is not the newest entry of its key.
    has_met_operand: AtomicBool,
    /// What earlier runs have read of a range. Only the thread that runs the read uses it.
    so_far: Mutex<Option<Box<FetchedRange>>>,
}

impl ColdRead {
    pub(super) fn new(open: Arc<OpenDb>, wanted: Wanted) -> ColdRead {
        ColdRead {
            has_lost: !open.db.lost.get().is_empty(),
            open,
            wanted,
            has_met_operand: AtomicBool::new(false),
            so_far: Mutex::default(),
        }
    }

    /// It is about one row or element, so it needs few blocks.
    pub fn is_of_one_key(&self) -> bool {
        matches!(self.wanted.0[..], [Want::Key(..)])
    }

    /// Reads all that is wanted. May run again after an error: a single range then goes on where it stopped.
    pub fn read(&self) -> Result<Option<FetchedValue>, StoreError> {
        let mut fetched = FetchedValue::default();
        for want in &self.wanted.0 {
            match want {
                Want::Key(family, key) => {
                    let (db, met) = (&self.open.db, operands_met());
                    let found = find(db, &db.lost.get(), &self.open.read, *family, key);
                    self.has_met_operand.store(operands_met() != met, Relaxed);
                    let found = match found? {
                        Cached::Found(found) => Some(copied(&found)),
                        Cached::Absent => None,
                        Cached::Miss => unreachable!("only cache-only reads miss"),
                    };
                    fetched.add_key(*family, key, found);
                }
                Want::Absent(_) => {}
                Want::Elements { range, elements_max, bytes_max } => {
                    fetched.add_range(self.read_range(range, *elements_max, *bytes_max)?);
                }
            }
        }
        Ok(Some(fetched))
    }

    /// Returns what `read` would return, if the key is in `block`: the first block that the last `read` could
    /// not get. `salt` comes from a block of the same file that RocksDB has accepted.
    pub fn found_in(&self, block: Block<'_>, salt: u32) -> Option<FetchedValue> {
        let [Want::Key(family, key)] = &self.wanted.0[..] else { return None };
        if self.has_met_operand.load(Relaxed) {
            return None;
        }
        let mut fetched = FetchedValue::default();
        let found = block.find(salt, key, |value| value.filter(|value| !is_void(value)).map(copied))?;
        if found.is_none() && self.has_lost {
            return None;
        }
        fetched.add_key(*family, key, found);
        Some(fetched)
    }

    /// About how many bytes of a file the read needs beyond the block that it lacks: negative if they lie before it.
    pub fn read_ahead(&self) -> i64 {
        let [Want::Elements { range, elements_max, bytes_max }] = &self.wanted.0[..] else { return 0 };
        let (count, bytes) = self.so_far().as_ref().map_or((0, 0), |read| (read.count(), read.bytes()));
        let each = bytes.checked_div(count).unwrap_or(ELEMENT_GUESS_BYTES);
        let left = (elements_max.saturating_sub(count) * each).min(bytes_max.saturating_sub(bytes)) as i64;
        if range.backward { -left } else { left }
    }

    fn read_range(
        &self,
        range: &ElementRange,
        elements_max: usize,
        bytes_max: usize,
    ) -> Result<Box<FetchedRange>, StoreError> {
        let mut so_far = self.so_far();
        let mut read =
            so_far.take().filter(|read| read.is_of(range)).unwrap_or_else(|| FetchedRange::new(range));
        let view = View::new(&self.open.db, ReadTier::All, None, true);
        let ended = view.elements(&read.rest(), &mut |sub, value| {
            read.push(sub, value);
            Ok(read.count() < elements_max && read.bytes() < bytes_max)
        });
        match ended {
            Ok(step) => {
                read.finish(step == Step::End);
                Ok(read)
            }
            Err(stop) => {
                *so_far = Some(read);
                let cause = if let Stop::Fault(cause) = stop { cause } else { format!("{stop:?}") };
                Err(StoreError::RocksDb { doing: "reading from disk", cause })
            }
        }
    }

    fn so_far(&self) -> MutexGuard<'_, Option<Box<FetchedRange>>> {
        self.so_far.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
