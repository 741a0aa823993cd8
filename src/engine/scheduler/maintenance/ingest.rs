//! Ingests slots that are copied into a shard: their entries are buffered, the pool writes SST files of them, and the
//! next flush hands those files to RocksDB.
//!
//! A flush waits until no such files are being written, because the generations that it counts as garbage must not
//! appear in files that come later. Each copy has a generation that no reader uses yet, so this module needs to know
//! neither logs nor slots.

use haypile_storage::store::{CopiedFiles, ExpiryEntry, Generation, NotIngested, OWN_FILE_BYTES, Piece};
use rustc_hash::FxHashSet;
use std::collections::BTreeMap;

#[derive(Default)]
pub struct Ingest {
    /// Entries that are in no file yet.
    buffered: Vec<Buffered>,
    buffered_bytes: usize,
    /// By the number of its job: the bytes of the entries of which the pool makes files now.
    making: BTreeMap<u64, usize>,
    /// Files that wait for a flush.
    ready: Vec<CopiedFiles>,
    ready_bytes: usize,
    /// Bytes of the files that the flush under way has.
    flushing_bytes: usize,
    /// Entries for the time index, of rows that are in files.
    due: Vec<ExpiryEntry>,
    /// The number of the last job; its files are named after it.
    numbers: u64,
}

struct Buffered {
    piece: Piece,
    /// What it takes in memory.
    bytes: usize,
    /// An adoption waits for its files.
    is_awaited: bool,
}

/// While the disk takes the files of one job, the next one can be made.
const MAKING_MAX: usize = 2;
/// Files wait for a flush until they hold this multiple of the buffer size, unless an adoption needs them sooner. They
/// take no memory, and flushes should be rare, since each interrupts the writing of files.
const READY_MAX: usize = 8;

impl Ingest {
    /// Whether more entries may be buffered. `file_bytes` is how much is buffered before files are written.
    pub fn has_capacity(&self, file_bytes: usize) -> bool {
        self.buffered_bytes < file_bytes
    }

    /// Takes entries. `bytes`: what they take in memory.
    pub fn take(&mut self, piece: Piece, bytes: usize) {
        self.buffered.push(Buffered { piece, bytes, is_awaited: false });
        self.buffered_bytes += bytes;
    }

    /// Makes the next job write all buffered entries of these generations. Returns the number of the last job that has
    /// any of them.
    pub fn hurry(&mut self, of: &FxHashSet<Generation>) -> u64 {
        let buffered = self.buffered.iter_mut().filter(|buffered| of.contains(&buffered.piece.incarnation));
        let hurried = buffered.map(|buffered| buffered.is_awaited = true).count();
        self.numbers + u64::from(hurried > 0)
    }

    /// Whether a flush that begins now would ingest the files of all jobs up to this one.
    pub fn has_made(&self, number: u64) -> bool {
        number <= self.numbers && self.due.is_empty() && self.making.keys().all(|making| *making > number)
    }

    /// Begins a job that writes files, if enough is buffered or an adoption waits. Returns the number of the job and
    /// its entries.
    pub fn begin(&mut self, file_bytes: usize) -> Option<(u64, Vec<Piece>)> {
        let is_awaited = self.buffered.iter().any(|buffered| buffered.is_awaited);
        if self.making.len() == MAKING_MAX || self.has_capacity(file_bytes) && !is_awaited {
            return None;
        }
        let alone = self.largest();
        let is_taken = |of: &mut Buffered| match is_awaited {
            true => of.is_awaited,
            false => alone.is_none_or(|slot| of.piece.incarnation == slot),
        };
        let taken: Vec<_> = self.buffered.extract_if(.., is_taken).collect();
        let bytes = taken.iter().map(|buffered| buffered.bytes).sum();
        self.buffered_bytes -= bytes;
        self.numbers += 1;
        self.making.insert(self.numbers, bytes);
        Some((self.numbers, taken.into_iter().map(|buffered| buffered.piece).collect()))
    }

    /// The generation that is large enough for files of its own, if any. Several slots arrive at a time; the others
    /// wait until they have more, so that files get larger.
    fn largest(&self) -> Option<Generation> {
        let mut sizes = BTreeMap::<_, usize>::new();
        for Buffered { piece, bytes, .. } in &self.buffered {
            *sizes.entry(piece.incarnation).or_default() += bytes;
        }
        let (slot, bytes) = sizes.into_iter().max_by_key(|(_, bytes)| *bytes)?;
        (bytes >= OWN_FILE_BYTES).then_some(slot)
    }

    /// The pool has done the job with this number, or has failed.
    pub fn made(&mut self, number: u64, made: Result<CopiedFiles, NotIngested>) -> Result<(), NotIngested> {
        let bytes = self.making.remove(&number).expect("it was begun");
        let mut files = made?;
        self.due.extend(std::mem::take(&mut files.due));
        self.ready.push(files);
        self.ready_bytes += bytes;
        Ok(())
    }

    /// Enough files wait for RocksDB. `file_bytes`: as for `has_capacity`.
    pub fn wants_flush(&self, file_bytes: usize) -> bool {
        self.ready_bytes >= READY_MAX * file_bytes
    }

    pub fn is_making(&self) -> bool {
        !self.making.is_empty()
    }

    /// Gives the files to the flush that begins.
    pub fn hand_over(&mut self) -> Vec<CopiedFiles> {
        assert!(!self.is_making(), "a flush waits until no files are being made");
        self.flushing_bytes = std::mem::take(&mut self.ready_bytes);
        std::mem::take(&mut self.ready)
    }

    /// RocksDB has ingested or refused the files from `hand_over`.
    pub fn handed_over(&mut self) {
        self.flushing_bytes = 0;
    }

    /// Bytes of all entries that RocksDB does not have yet.
    pub fn bytes(&self) -> usize {
        let making: usize = self.making.values().sum();
        self.buffered_bytes + making + self.ready_bytes + self.flushing_bytes
    }

    pub fn take_due(&mut self) -> impl Iterator<Item = ExpiryEntry> {
        self.due.drain(..)
    }

    /// Drops the entries of an abandoned copy. Returns the files that are no longer needed.
    pub fn forget(&mut self, generation: Generation) -> Vec<CopiedFiles> {
        self.buffered.retain(|buffered| buffered.piece.incarnation != generation);
        self.buffered_bytes = self.buffered.iter().map(|buffered| buffered.bytes).sum();
        self.due.retain(|(_, of, _)| *of != generation);
        self.ready.iter_mut().for_each(|files| files.incarnations.retain(|of| *of != generation));
        let unwanted = self.ready.extract_if(.., |files| files.incarnations.is_empty()).collect();
        if self.ready.is_empty() {
            self.ready_bytes = 0;
        }
        unwanted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE_BYTES: usize = 100;

    fn piece(generation: u32) -> Piece {
        Piece { incarnation: Generation(generation), entries: Vec::new() }
    }

    fn files(due: usize) -> CopiedFiles {
        let mut files = CopiedFiles::default();
        files
            .due
            .extend((0..due as u64).map(|at| (at, Generation(1), haypile_storage::store::KeyName::new())));
        files
    }

    fn hurry(ingest: &mut Ingest, of: &[u32]) -> u64 {
        ingest.hurry(&of.iter().copied().map(Generation).collect())
    }

    #[test]
    fn enough_is_made_into_files_and_all_of_it_for_who_waits() {
        let mut ingest = Ingest::default();
        ingest.take(piece(1), 60);
        assert!(ingest.begin(FILE_BYTES).is_none());
        ingest.take(piece(1), 60);
        assert!(!ingest.has_capacity(FILE_BYTES));
        let (number, pieces) = ingest.begin(FILE_BYTES).expect("it is enough");
        assert_eq!((number, pieces.len()), (1, 2));
        assert_eq!(hurry(&mut ingest, &[1]), 1, "all of it is in a job");
        ingest.take(piece(2), 10);
        ingest.take(piece(3), 10);
        assert_eq!(hurry(&mut ingest, &[2]), 2);
        assert!(!ingest.has_made(1) && !ingest.has_made(2));
        assert_eq!(ingest.begin(FILE_BYTES).map(|(number, pieces)| (number, pieces.len())), Some((2, 1)));
        assert_eq!(hurry(&mut ingest, &[2, 3]), 3);
        assert!(ingest.begin(FILE_BYTES).is_none(), "two at a time");
        assert!(ingest.made(1, Ok(files(3))).is_ok());
        assert!(!ingest.has_made(1), "expiry entries are still to be noted");
        assert_eq!(ingest.take_due().count(), 3);
        assert!(ingest.has_made(1) && !ingest.has_made(2) && ingest.is_making());
        assert!(ingest.made(2, Ok(files(0))).is_ok());
        assert!(ingest.has_made(2) && !ingest.has_made(3));
        assert_eq!(ingest.bytes(), 140);
        let handed = ingest.hand_over();
        assert_eq!((handed.len(), ingest.bytes()), (2, 140));
        ingest.handed_over();
        assert_eq!(ingest.bytes(), 10);
    }

    #[test]
    fn files_that_pile_up_want_a_flush() {
        let mut ingest = Ingest::default();
        for _ in 0..READY_MAX {
            assert!(!ingest.wants_flush(FILE_BYTES));
            ingest.take(piece(1), FILE_BYTES);
            let (number, _) = ingest.begin(FILE_BYTES).expect("it is enough");
            assert!(ingest.made(number, Ok(files(0))).is_ok());
        }
        assert!(ingest.wants_flush(FILE_BYTES));
        ingest.hand_over();
        assert!(!ingest.wants_flush(FILE_BYTES));
    }

    #[test]
    fn a_large_slot_gets_a_file_while_others_stay_buffered() {
        let mut ingest = Ingest::default();
        for (slot, bytes) in [(1, OWN_FILE_BYTES), (2, OWN_FILE_BYTES), (1, 9), (3, 9)] {
            ingest.take(piece(slot), bytes);
        }
        let taken = |ingest: &mut Ingest| {
            let (number, pieces) = ingest.begin(FILE_BYTES).expect("it is enough");
            assert!(ingest.made(number, Ok(files(0))).is_ok());
            (pieces.iter().map(|piece| piece.incarnation.0).collect::<Vec<_>>(), ingest.buffered_bytes)
        };
        assert_eq!(taken(&mut ingest), (vec![1, 1], OWN_FILE_BYTES + 9));
        hurry(&mut ingest, &[2, 3]);
        assert_eq!(taken(&mut ingest), (vec![2, 3], 0));
    }

    #[test]
    fn a_copy_that_comes_to_nothing_is_forgotten() {
        let mut ingest = Ingest::default();
        ingest.take(piece(1), 60);
        ingest.take(piece(2), 60);
        assert!(ingest.forget(Generation(1)).is_empty());
        assert_eq!(ingest.bytes(), 60);
        hurry(&mut ingest, &[1, 2]);
        let (_, pieces) = ingest.begin(FILE_BYTES).expect("one is left");
        assert_eq!(pieces.len(), 1);
        let not_taken = NotIngested { incarnations: vec![Generation(2)], why: "full".into() };
        assert!(ingest.made(1, Err(not_taken)).is_err());
        assert_eq!(ingest.bytes(), 0);
        ingest.take(piece(3), 60);
        hurry(&mut ingest, &[3]);
        assert!(ingest.begin(FILE_BYTES).is_some());
        let mut made = files(0);
        made.incarnations.extend([Generation(3), Generation(4)]);
        assert!(ingest.made(2, Ok(made)).is_ok());
        assert!(ingest.forget(Generation(3)).is_empty(), "they hold another copy too");
        assert_eq!((ingest.forget(Generation(4)).len(), ingest.bytes()), (1, 0));
    }
}
