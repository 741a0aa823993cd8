//! Reads of what a command has missed in memory: rows, elements, and ranges of elements, from the current files.

use super::StoreError;
use super::blobs::BlobKey;
use super::fetched::{FetchedRange, FetchedValue};
use super::key::{ElementRange, Want, Wanted};
use super::lookup::{Cached, find_telling};
use super::open_db::OpenDb;
use super::operand_count::operands_met;
use super::rocksdb_format::{Block, FOOTER_BYTES};
use super::scan::{Step, View};
use super::stored::is_plain;
use haypile_base::error::Stop;
use haypile_base::util::locked;
use haypile_base::value::copied;
use rocksdb::ReadTier;
use std::sync::{Arc, Mutex};

/// What an element is assumed to take in one file until some have been read. Most collections lie in several files.
const ELEMENT_GUESS_BYTES: usize = 16;

/// A read of data that was not in memory. It runs on the core if its reads of the files do not wait, or on the pool.
pub struct ColdRead {
    open: Arc<OpenDb>,
    wanted: Wanted,
    /// The store had lost ranges, in which a tombstone does not mean that its key was deleted.
    has_lost: bool,
    /// What the last run for a key has looked for last.
    lacking: Mutex<Lacking>,
    /// What earlier runs have read of a range. Only the thread that runs the read uses it.
    so_far: Mutex<Option<Box<FetchedRange>>>,
}

#[derive(Clone, Copy, Default)]
enum Lacking {
    #[default]
    Entry,
    /// That of this flush.
    Blob(u64),
    /// What a merge operand applies to, which is not the newest entry of its key.
    Base,
}

impl ColdRead {
    pub(super) fn new(open: Arc<OpenDb>, wanted: Wanted) -> ColdRead {
        ColdRead {
            has_lost: !open.db.lost.get().is_empty(),
            open,
            wanted,
            lacking: Mutex::default(),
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
                    let mut lacking = Lacking::Entry;
                    let found =
                        find_telling(db, &db.lost.get(), &self.open.read, (*family, key), &mut |of| {
                            lacking =
                                if of.operand.is_empty() { Lacking::Blob(of.flush) } else { Lacking::Base };
                        });
                    *locked(&self.lacking) = if operands_met() == met { lacking } else { Lacking::Base };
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
        let lacking = *locked(&self.lacking);
        let found = match lacking {
            Lacking::Entry => block.find(salt, key, |stored| match stored {
                Some(entry) => is_plain(entry).then(|| Some(copied(entry))),
                None => (!self.has_lost).then_some(None),
            })??,
            Lacking::Blob(flush) => {
                Some(block.find(salt, &BlobKey::encode(flush, *family, key), |blob| blob.map(copied))??)
            }
            Lacking::Base => return None,
        };
        let mut fetched = FetchedValue::default();
        fetched.add_key(*family, key, found);
        Some(fetched)
    }

    /// Internal: whether RocksDB may be opening a file when it reads so many bytes. It begins with the footer.
    #[doc(hidden)]
    pub fn opens_file(len: usize) -> bool {
        len == FOOTER_BYTES
    }

    /// About how many bytes of a file the read needs beyond the block that it lacks: negative if they lie before it.
    pub fn read_ahead(&self) -> i64 {
        let [Want::Elements { range, elements_max, bytes_max }] = &self.wanted.0[..] else { return 0 };
        let (count, bytes) =
            locked(&self.so_far).as_ref().map_or((0, 0), |read| (read.count(), read.bytes()));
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
        let mut so_far = locked(&self.so_far);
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
}
