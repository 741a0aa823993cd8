//! Slots that are copied into a shard: their entries are gathered, the pool makes SST files of them, and a seal hands
//! these to RocksDB.
//!
//! A seal waits until no files are being made: the incarnations that it counts as garbage must not be in files that
//! come later. Knows no log and no slot: each copy has an incarnation that no reader uses yet.

use haypile_storage::store::{CopiedFiles, ExpiryEntry, Generation, NotIngested, OWN_FILE_BYTES, Piece};
use rustc_hash::FxHashSet;
use std::collections::BTreeMap;

#[derive(Default)]
pub struct Ingest {
    /// Entries that are in no file yet.
    buffered: Vec<Buffered>,
    buffered_bytes: usize,
    making: Vec<Making>,
    /// Files that wait for a seal.
    ready: Vec<CopiedFiles>,
    ready_bytes: usize,
    /// Bytes of the files that the seal under way has.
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
    /// Somebody waits for its files.
    is_awaited: bool,
}

/// Entries of which the pool makes files now.
struct Making {
    number: u64,
    bytes: usize,
}

/// While the disk takes the files of one job, the next one can be made.
const MAKING_MAX: usize = 2;
/// Files of so many times what is gathered at once wait for a seal, unless somebody wants them sooner. They take no memory,
/// and seals should be rare: each interrupts the making of files.
const READY_MAX: usize = 8;

impl Ingest {
    /// More entries may be taken. `file_bytes`: how much is gathered before files are made.
    pub fn has_capacity(&self, file_bytes: usize) -> bool {
        self.buffered_bytes < file_bytes
    }

    /// Takes entries. `bytes`: what they take in memory.
    pub fn take(&mut self, piece: Piece, bytes: usize) {
        self.buffered.push(Buffered { piece, bytes, is_awaited: false });
        self.buffered_bytes += bytes;
    }

    /// Has files made next of all that has come of these incarnations. Returns the number of the last job with any of it.
    pub fn hurry(&mut self, of: &FxHashSet<Generation>) -> u64 {
        let gathered = self.buffered.iter_mut().filter(|gathered| of.contains(&gathered.piece.incarnation));
        let hurried = gathered.map(|gathered| gathered.is_awaited = true).count();
        self.numbers + u64::from(hurried > 0)
    }

    /// A seal that begins now hands over the files of all jobs up to this one.
    pub fn has_made(&self, number: u64) -> bool {
        number <= self.numbers
            && self.due.is_empty()
            && self.making.iter().all(|making| making.number > number)
    }

    /// Begins to make files, if enough has gathered or somebody waits for some: the number of the job, and its entries.
    pub fn begin(&mut self, file_bytes: usize) -> Option<(u64, Vec<Piece>)> {
        let is_awaited = self.buffered.iter().any(|gathered| gathered.is_awaited);
        if self.making.len() == MAKING_MAX || self.has_capacity(file_bytes) && !is_awaited {
            return None;
        }
        let alone = self.largest();
        let is_taken = |of: &mut Buffered| match is_awaited {
            true => of.is_awaited,
            false => alone.is_none_or(|slot| of.piece.incarnation == slot),
        };
        let taken: Vec<_> = self.buffered.extract_if(.., is_taken).collect();
        let bytes = taken.iter().map(|gathered| gathered.bytes).sum();
        self.buffered_bytes -= bytes;
        self.numbers += 1;
        self.making.push(Making { number: self.numbers, bytes });
        Some((self.numbers, taken.into_iter().map(|gathered| gathered.piece).collect()))
    }

    /// Several slots come at a time. The others wait until they have more, so that files get larger.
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
        let at = self.making.iter().position(|making| making.number == number).expect("it was begun");
        let bytes = self.making.swap_remove(at).bytes;
        let mut files = made?;
        self.due.extend(std::mem::take(&mut files.due));
        self.ready.push(files);
        self.ready_bytes += bytes;
        Ok(())
    }

    /// Enough files wait for RocksDB. `file_bytes`: as for `has_room`.
    pub fn wants_flush(&self, file_bytes: usize) -> bool {
        self.ready_bytes >= READY_MAX * file_bytes
    }

    pub fn is_making(&self) -> bool {
        !self.making.is_empty()
    }

    /// Gives the files to the seal that begins.
    pub fn hand_over(&mut self) -> Vec<CopiedFiles> {
        assert!(!self.is_making(), "a seal waits until no files are being made");
        self.flushing_bytes = std::mem::take(&mut self.ready_bytes);
        std::mem::take(&mut self.ready)
    }

    /// RocksDB has taken or refused them.
    pub fn handed_over(&mut self) {
        self.flushing_bytes = 0;
    }

    /// Bytes of all entries that RocksDB does not have yet.
    pub fn bytes(&self) -> usize {
        let making: usize = self.making.iter().map(|making| making.bytes).sum();
        self.buffered_bytes + making + self.ready_bytes + self.flushing_bytes
    }

    pub fn take_due(&mut self) -> impl Iterator<Item = ExpiryEntry> {
        self.due.drain(..)
    }

    /// Drops the entries of an abandoned copy. Returns the files that nobody needs any more.
    pub fn forget(&mut self, incarnation: Generation) -> Vec<CopiedFiles> {
        self.buffered.retain(|gathered| gathered.piece.incarnation != incarnation);
        self.buffered_bytes = self.buffered.iter().map(|gathered| gathered.bytes).sum();
        self.due.retain(|(_, of, _)| *of != incarnation);
        self.ready.iter_mut().for_each(|files| files.incarnations.retain(|of| *of != incarnation));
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

    fn piece(incarnation: u32) -> Piece {
        Piece { incarnation: Generation(incarnation), entries: Vec::new() }
    }

    fn files(due: usize) -> CopiedFiles {
        let mut files = CopiedFiles::default();
        files
            .due
            .extend((0..due as u64).map(|at| (at, Generation(1), haypile_storage::store::KeyName::new())));
        files
    }

    fn hurry(intake: &mut Ingest, of: &[u32]) -> u64 {
        intake.hurry(&of.iter().copied().map(Generation).collect())
    }

    #[test]
    fn enough_is_made_into_files_and_all_of_it_for_who_waits() {
        let mut intake = Ingest::default();
        intake.take(piece(1), 60);
        assert!(intake.begin(FILE_BYTES).is_none());
        intake.take(piece(1), 60);
        assert!(!intake.has_capacity(FILE_BYTES));
        let (number, pieces) = intake.begin(FILE_BYTES).expect("it is enough");
        assert_eq!((number, pieces.len()), (1, 2));
        assert_eq!(hurry(&mut intake, &[1]), 1, "all of it is in a job");
        intake.take(piece(2), 10);
        intake.take(piece(3), 10);
        assert_eq!(hurry(&mut intake, &[2]), 2);
        assert!(!intake.has_made(1) && !intake.has_made(2));
        assert_eq!(intake.begin(FILE_BYTES).map(|(number, pieces)| (number, pieces.len())), Some((2, 1)));
        assert_eq!(hurry(&mut intake, &[2, 3]), 3);
        assert!(intake.begin(FILE_BYTES).is_none(), "two at a time");
        assert!(intake.made(1, Ok(files(3))).is_ok());
        assert!(!intake.has_made(1), "moments are to be noted");
        assert_eq!(intake.take_due().count(), 3);
        assert!(intake.has_made(1) && !intake.has_made(2) && intake.is_making());
        assert!(intake.made(2, Ok(files(0))).is_ok());
        assert!(intake.has_made(2) && !intake.has_made(3));
        assert_eq!(intake.bytes(), 140);
        let handed = intake.hand_over();
        assert_eq!((handed.len(), intake.bytes()), (2, 140));
        intake.handed_over();
        assert_eq!(intake.bytes(), 10);
    }

    #[test]
    fn files_that_pile_up_want_a_seal() {
        let mut intake = Ingest::default();
        for _ in 0..READY_MAX {
            assert!(!intake.wants_flush(FILE_BYTES));
            intake.take(piece(1), FILE_BYTES);
            let (number, _) = intake.begin(FILE_BYTES).expect("it is enough");
            assert!(intake.made(number, Ok(files(0))).is_ok());
        }
        assert!(intake.wants_flush(FILE_BYTES));
        intake.hand_over();
        assert!(!intake.wants_flush(FILE_BYTES));
    }

    #[test]
    fn a_large_slot_gets_a_file_while_others_gather() {
        let mut intake = Ingest::default();
        for (slot, bytes) in [(1, OWN_FILE_BYTES), (2, OWN_FILE_BYTES), (1, 9), (3, 9)] {
            intake.take(piece(slot), bytes);
        }
        let taken = |intake: &mut Ingest| {
            let (number, pieces) = intake.begin(FILE_BYTES).expect("it is enough");
            assert!(intake.made(number, Ok(files(0))).is_ok());
            (pieces.iter().map(|piece| piece.incarnation.0).collect::<Vec<_>>(), intake.buffered_bytes)
        };
        assert_eq!(taken(&mut intake), (vec![1, 1], OWN_FILE_BYTES + 9));
        hurry(&mut intake, &[2, 3]);
        assert_eq!(taken(&mut intake), (vec![2, 3], 0));
    }

    #[test]
    fn a_copy_that_comes_to_nothing_is_forgotten() {
        let mut intake = Ingest::default();
        intake.take(piece(1), 60);
        intake.take(piece(2), 60);
        assert!(intake.forget(Generation(1)).is_empty());
        assert_eq!(intake.bytes(), 60);
        hurry(&mut intake, &[1, 2]);
        let (_, pieces) = intake.begin(FILE_BYTES).expect("one is left");
        assert_eq!(pieces.len(), 1);
        let not_taken = NotIngested { incarnations: vec![Generation(2)], why: "full".into() };
        assert!(intake.made(1, Err(not_taken)).is_err());
        assert_eq!(intake.bytes(), 0);
        intake.take(piece(3), 60);
        hurry(&mut intake, &[3]);
        assert!(intake.begin(FILE_BYTES).is_some());
        let mut made = files(0);
        made.incarnations.extend([Generation(3), Generation(4)]);
        assert!(intake.made(2, Ok(made)).is_ok());
        assert!(intake.forget(Generation(3)).is_empty(), "they hold another copy too");
        assert_eq!((intake.forget(Generation(4)).len(), intake.bytes()), (1, 0));
    }
}
