//! The names of a shard's prepare records and decisions, in memory.
//!
//! A new primary must know the records of its slots before it serves them. To search for them takes a seek for each slot,
//! and clients would wait seconds for a disk that compactions keep busy. So a node searches once, when it starts.

use super::files_in_memory::found;
use bytes::Bytes;
use haypile_base::{invariant, knobs};
use haypile_storage::store::{Generation, Reader, Row, StoreError, View};
use rustc_hash::FxHashSet;
use std::collections::BTreeSet;
use std::thread;

/// The search at a start waits for the disk, so it has one more thread for so many slots, up to `THREADS_MAX`.
const SLOTS_PER_THREAD: usize = 128;
const THREADS_MAX: usize = 16;

pub(super) type NamedRows = Vec<(Bytes, Row)>;

#[derive(Clone, Default)]
pub(crate) struct RecordIndex {
    names: BTreeSet<(Generation, Bytes)>,
    /// The search has failed in these, so `names` may lack some of their records. That also holds after they are
    /// healed, which brings rows back unnoticed.
    unknown: FxHashSet<Generation>,
}

impl RecordIndex {
    /// Reads files, so call it only at startup.
    pub fn search(reader: &Reader, generations: &[Generation]) -> RecordIndex {
        let search = |part| reader.with_snapshot(|view| RecordIndex::of(view, part));
        let mut parts = generations.chunks(generations.len().div_ceil(THREADS_MAX).max(SLOTS_PER_THREAD));
        let Some(own) = parts.next() else { return RecordIndex::default() };
        thread::scope(|scope| {
            let spawn = |part| (part, thread::Builder::new().spawn_scoped(scope, move || search(part)));
            let others: Vec<_> = parts.map(spawn).collect();
            let mut all = search(own);
            for (part, thread) in others {
                let found = thread.ok().and_then(|thread| thread.join().ok()).unwrap_or_else(|| search(part));
                all.names.extend(found.names);
                all.unknown.extend(found.unknown);
            }
            all
        })
    }

    fn of(view: &View<'_>, generations: &[Generation]) -> RecordIndex {
        let mut index = RecordIndex::default();
        for &generation in generations {
            match view.transaction_records(generation) {
                Ok(rows) => index.names.extend(rows.into_iter().map(|(name, _)| (generation, name))),
                // `read` tries again, and its caller handles the error.
                Err(_) => index.unknown.extend([generation]),
            }
        }
        index
    }

    /// Notes that a record is stored or deleted.
    #[cold]
    pub fn note(&mut self, generation: Generation, name: &[u8], exists: bool) {
        let record = (generation, Bytes::copy_from_slice(name));
        match exists {
            true => self.names.insert(record),
            false => self.names.remove(&record),
        };
    }

    /// Drops what it has of generations that no slot uses any more.
    pub fn forget(&mut self, garbage: &[Generation]) {
        if garbage.is_empty() {
            return;
        }
        let garbage: FxHashSet<_> = garbage.iter().collect();
        self.names.retain(|(generation, _)| !garbage.contains(generation));
        self.unknown.retain(|generation| !garbage.contains(generation));
    }

    pub fn names(&self, generation: Generation) -> impl Iterator<Item = &Bytes> {
        self.names.range((generation, Bytes::new())..(generation.next(), Bytes::new())).map(|(_, name)| name)
    }

    /// The records of a generation, in the order of their names. `view` must be of the same moment as this index.
    pub fn read(&self, view: &View<'_>, generation: Generation) -> Result<NamedRows, StoreError> {
        if self.unknown.contains(&generation) {
            return view.transaction_records(generation);
        }
        let mut rows = Vec::new();
        for name in self.names(generation) {
            rows.extend(found(view.row(generation, name)?).map(|row| (name.clone(), row)));
        }
        if knobs::are_on()
            && let Ok(searched) = view.transaction_records(generation)
        {
            invariant!(searched == rows, "the index has every record of {generation:?}");
        }
        Ok(rows)
    }
}
