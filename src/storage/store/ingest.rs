//! Turns data copied from another node into SST files, which RocksDB ingests. The copy bypasses the log and
//! the memtables.
//!
//! The data always belongs to generations that are not in use yet. So the new files overlap no live data, and
//! if a crash interrupts the copy, the next start finds the leftovers and treats them as garbage.

use super::copy::{Entry, EntryParts};
use super::damage::suspects;
use super::expiries::ExpiryEntry;
use super::key::{Family, Generation, is_piece, prefix};
use super::memtable::KeyName;
use super::open_db::OpenDb;
use super::sst::discard;
use haypile_base::util::entropy;
use rocksdb::IngestExternalFileOptions;
use std::path::PathBuf;
use std::sync::Arc;

/// Entries of one generation, in key order; their keys are greater than those of earlier pieces.
pub struct Piece {
    /// The generation of the slot.
    pub incarnation: Generation,
    pub entries: Vec<Entry>,
}

/// Writes pieces to SST files, on the pool.
pub struct PrepareIngestJob {
    pub(super) open: Arc<OpenDb>,
    /// Part of the file names. It must be unique while the store is open.
    pub(super) number: u64,
    pub(super) pieces: Vec<Piece>,
    /// As it was when the job was made: each entry must go to exactly one file.
    pub(super) has_piece_family: bool,
}

/// A slot with at least this many bytes gets files of its own. Such files overlap no others, so they go
/// straight to the lowest level and can stay there. An overlapping file would be merged with everything in
/// its key range.
pub const OWN_FILE_BYTES: usize = 1 << 20;

/// SST files that RocksDB has not ingested yet.
#[derive(Debug, Default)]
pub struct CopiedFiles {
    /// Files that hold one slot each.
    own: Vec<(Family, PathBuf)>,
    /// Files that hold several slots.
    shared: Vec<(Family, PathBuf)>,
    /// The generations whose data the files hold.
    pub incarnations: Vec<Generation>,
    /// Expiry times of the rows and their fields: the caller must add them to the time index.
    pub due: Vec<ExpiryEntry>,
}

/// Files that could not be built, or that RocksDB did not ingest.
#[derive(Debug)]
pub struct NotIngested {
    pub incarnations: Vec<Generation>,
    pub why: String,
}

impl PrepareIngestJob {
    /// # Errors
    /// The disk is full, or an entry is malformed. No file is left behind.
    pub fn run(mut self) -> Result<CopiedFiles, NotIngested> {
        self.pieces.sort_by_key(|piece| piece.incarnation);
        let mut generations: Vec<_> = self.pieces.iter().map(|piece| piece.incarnation).collect();
        generations.dedup();
        let mut files = CopiedFiles { incarnations: generations, ..CopiedFiles::default() };
        match self.write(&mut files) {
            Ok(()) => Ok(files),
            Err(why) => {
                let generations = std::mem::take(&mut files.incarnations);
                files.discard();
                Err(NotIngested { incarnations: generations, why })
            }
        }
    }

    fn write(&self, files: &mut CopiedFiles) -> Result<(), String> {
        let bytes = |entry: &Entry| entry.key.len() + entry.value.len();
        let is_large = |of: &&[Piece]| {
            of.iter().flat_map(|piece| &piece.entries).map(bytes).sum::<usize>() >= OWN_FILE_BYTES
        };
        let slots = self.pieces.chunk_by(|one, next| one.incarnation == next.incarnation);
        let (large, small): (Vec<_>, Vec<_>) = slots.partition(is_large);
        let parts = large.chunks(1).map(|slot| (true, slot)).chain([(false, &*small)]);
        for (part, (is_own, slots)) in parts.enumerate() {
            for family in Family::OF_SLOTS {
                let (name, mut made) = (format!("{}-{part}.{}", self.number, family.name()), None);
                let pieces = slots.iter().copied().flatten();
                let written = self.write_file(family, pieces, name, &mut made, &mut files.due);
                let list = if is_own { &mut files.own } else { &mut files.shared };
                list.extend(made.map(|path| (family, path)));
                written?;
            }
        }
        Ok(())
    }

    fn family_of(&self, entry: &Entry) -> Family {
        let is_piece = || Entry::element_of(&entry.key).is_some_and(|(_, sub)| is_piece(sub));
        match entry.element {
            false => Family::Row,
            true if self.has_piece_family && is_piece() => Family::Piece,
            true => Family::Element,
        }
    }

    fn write_file<'p>(
        &self,
        family: Family,
        pieces: impl Iterator<Item = &'p Piece> + Clone,
        name: String,
        made: &mut Option<PathBuf>,
        due: &mut Vec<ExpiryEntry>,
    ) -> Result<(), String> {
        let entries = entries(pieces).filter(|(_, entry)| self.family_of(entry) == family);
        // Trying to compress incompressible values takes as long as the rest of the job.
        let compresses = entropy::compresses(entries.clone().map(|(_, entry)| &*entry.value));
        let options = self
            .open
            .large_indexes
            .applied_to(family, self.open.sst_builder.lasting(family, compresses).clone())?;
        let mut file = self.open.sst_builder.writer(&options, family, name, made);
        for (generation, entry) in entries {
            if let EntryParts::Row { name, row } = entry.parts()? {
                let expiries = row.expire_ms.into_iter().chain(row.field_expire_ms);
                due.extend(expiries.map(|expire_ms| (expire_ms, generation, KeyName::from_slice(name))));
            }
            let mut key = prefix(generation);
            key.extend_from_slice(&entry.key);
            file.put(&key, &entry.value)?;
        }
        file.finish()
    }
}

fn entries<'p>(
    pieces: impl Iterator<Item = &'p Piece> + Clone,
) -> impl Iterator<Item = (Generation, &'p Entry)> + Clone {
    pieces.flat_map(|piece| piece.entries.iter().map(|entry| (piece.incarnation, entry)))
}

impl CopiedFiles {
    /// Deletes the files.
    pub fn discard(self) {
        self.own.iter().chain(&self.shared).for_each(|(_, path)| discard(path));
    }
}

/// Has RocksDB ingest the files. Rows go before elements, because compaction would remove elements without a
/// row. The files are durable when this returns. It waits for writes in progress and blocks new ones.
pub(super) fn ingest(open: &OpenDb, files: Vec<CopiedFiles>) -> Result<(), NotIngested> {
    let taken = ingest_all(open, &files);
    let Err(error) = taken else { return Ok(()) };
    suspects::note(error.as_ref());
    let generations = files.iter().flat_map(|files| files.incarnations.clone()).collect();
    files.into_iter().for_each(CopiedFiles::discard);
    Err(NotIngested { incarnations: generations, why: error.into_string() })
}

/// If the files of one call overlapped, RocksDB would assign sequence numbers to all of them, and later
/// rewrite the files of the lowest level to remove these numbers.
fn ingest_all(open: &OpenDb, files: &[CopiedFiles]) -> Result<(), rocksdb::Error> {
    let mut options = IngestExternalFileOptions::default();
    options.set_move_files(true);
    // No reader uses these generations yet. With snapshot consistency, RocksDB would assign sequence numbers
    // whenever a snapshot exists.
    options.set_snapshot_consistency(false);
    for family in Family::OF_SLOTS {
        let take = |paths: Vec<_>| open.db.ingest_external_file_cf_opts(open.family(family), &options, paths);
        let of = |(of, path): &'_ (Family, PathBuf)| (*of == family).then(|| path.clone());
        let own: Vec<_> = files.iter().flat_map(|files| &files.own).filter_map(of).collect();
        if !own.is_empty() {
            take(own)?;
        }
        let mut shared = files.iter().flat_map(|files| &files.shared).filter_map(of);
        shared.try_for_each(|path| take(vec![path]))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::row::Version;
    use crate::store::testing::{TestStore, done, frozen};
    use crate::store::{ElementKey, Ingested, Memtable, Row, Store, SystemRows};
    use bytes::Bytes;
    use std::path::Path;

    fn open(dir: &Path) -> Store {
        TestStore::open(dir).store
    }

    /// Ingests the files together with those of an empty memtable.
    fn take(store: &Store, files: Vec<CopiedFiles>) -> Option<NotIngested> {
        let empty = frozen(Memtable::default(), SystemRows::new(1, 1));
        let written = store.flush_job(0, empty).run().expect("the disk works");
        match store.ingest_job(written, files).run().expect("the disk works") {
            Ingested::All { not_taken, .. } => not_taken,
            Ingested::Later { .. } => panic!("there is space"),
        }
    }

    fn row(name: &str, expire_ms: Option<u64>) -> Entry {
        let row = Row { expire_ms, ..Row::string(Bytes::copy_from_slice(name.as_bytes())) };
        let mut value = Vec::new();
        row.encode_into(&mut value);
        Entry { element: false, key: Bytes::copy_from_slice(name.as_bytes()), value: value.into() }
    }

    fn element(name: &str, sub: &[u8]) -> Entry {
        let key = ElementKey::new(Generation(1), name.as_bytes(), Version(7), sub);
        Entry { element: true, key: Bytes::copy_from_slice(&key.0[4..]), value: Bytes::from_static(b"value") }
    }

    fn piece(generation: u32, entries: Vec<Entry>) -> Piece {
        Piece { incarnation: Generation(generation), entries }
    }

    fn entries(store: &Store, generation: u32) -> Vec<Entry> {
        let mut found = Vec::new();
        let mut visit = |element: bool, key: &[u8], value: &[u8]| {
            let (key, value) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
            found.push(Entry { element, key, value });
            true
        };
        store.reader().view().entries(Generation(generation), &mut visit).expect("it can be read");
        found
    }

    fn left(dir: &Path) -> usize {
        std::fs::read_dir(dir.join("copies")).expect("it is made at the start").count()
    }

    #[test]
    fn copied_data_is_visible_only_after_a_flush() {
        let dir = tempfile::tempdir().expect("a directory");
        let store = open(dir.path());
        // Two slots arrive at the same time, one of them in two pieces.
        let pieces = vec![
            piece(6, vec![row("a", None), row("b", Some(5))]),
            piece(5, vec![row("z", Some(9)), element("z", b"1")]),
            piece(6, vec![row("c", None), element("a", b"1"), element("a", b"2")]),
        ];
        let files = store.prepare_ingest_job(1, pieces).run().expect("the disk works");
        assert_eq!(files.incarnations, [Generation(5), Generation(6)]);
        assert_eq!(files.due, [done(9, Generation(5), b"z"), done(5, Generation(6), b"b")]);
        assert_eq!((entries(&store, 6).len(), left(dir.path())), (0, 2));
        assert!(take(&store, vec![files]).is_none());
        assert_eq!(entries(&store, 5), [row("z", Some(9)), element("z", b"1")]);
        let six = [row("a", None), row("b", Some(5)), row("c", None), element("a", b"1"), element("a", b"2")];
        assert_eq!(entries(&store, 6), six);
        assert_eq!((left(dir.path()), store.beyond_files().expect("it can be read")), (0, Generation(7)));
        drop(store);
        // No further flush is needed: the data is in files already.
        assert_eq!(entries(&open(dir.path()), 6), six);
    }

    #[test]
    fn large_slots_go_to_the_lowest_level_though_they_come_together() {
        let dir = tempfile::tempdir().expect("a directory");
        let store = open(dir.path());
        let rows = |names: std::ops::Range<u32>| names.map(|n| row(&format!("{n:0>100}"), None)).collect();
        let half = |number, names: std::ops::Range<u32>| {
            let pieces = vec![piece(5, rows(names.clone())), piece(6, rows(names))];
            store.prepare_ingest_job(number, pieces).run().expect("the disk works")
        };
        assert!(take(&store, vec![half(1, 0..9_000), half(2, 9_000..18_000)]).is_none());
        let files = store.reader().open.db.live_files().expect("it can be read");
        let levels: Vec<_> =
            files.iter().filter(|file| file.num_entries == 9_000).map(|of| of.level).collect();
        assert_eq!(levels, [6; 4]);
        assert_eq!(entries(&store, 6).len(), 18_000);
    }

    #[test]
    fn what_no_node_sends_leaves_no_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let store = open(dir.path());
        let broken = Entry { value: Bytes::from_static(b"?"), ..row("b", None) };
        let short = Entry { key: Bytes::from_static(b"k"), ..element("a", b"1") };
        for (number, wrong) in [
            vec![row("b", None), row("a", None)],
            vec![row("a", None), row("a", None)],
            vec![row("a", None), broken],
            vec![row("a", None), element("a", b"2"), element("a", b"1")],
            vec![row("a", None), short],
        ]
        .into_iter()
        .enumerate()
        {
            let pieces = vec![piece(2, vec![row("a", None)]), piece(3, wrong)];
            let not_taken = store.prepare_ingest_job(number as u64, pieces).run().expect_err("it is wrong");
            assert_eq!(not_taken.incarnations, [Generation(2), Generation(3)]);
            assert_eq!(left(dir.path()), 0, "{}", not_taken.why);
        }
        assert_eq!(entries(&store, 2), []);
    }

    #[test]
    fn files_that_were_never_ingested_are_removed_at_the_next_start() {
        let dir = tempfile::tempdir().expect("a directory");
        let store = open(dir.path());
        store.prepare_ingest_job(1, vec![piece(9, vec![row("a", None)])]).run().expect("the disk works");
        assert_eq!(left(dir.path()), 1);
        drop(store);
        let store = open(dir.path());
        assert_eq!((left(dir.path()), store.beyond_files().expect("it can be read")), (0, Generation(1)));
    }

    #[test]
    fn files_that_have_gone_are_not_taken_and_the_store_goes_on() {
        let dir = tempfile::tempdir().expect("a directory");
        let store = open(dir.path());
        let files =
            store.prepare_ingest_job(1, vec![piece(4, vec![row("a", None)])]).run().expect("the disk works");
        std::fs::remove_file(&files.shared[0].1).expect("it is there");
        assert_eq!(take(&store, vec![files]).expect("it is said").incarnations, [Generation(4)]);
        let files =
            store.prepare_ingest_job(2, vec![piece(4, vec![row("a", None)])]).run().expect("the disk works");
        assert!(take(&store, vec![files]).is_none());
        assert_eq!(entries(&store, 4), [row("a", None)]);
    }
}
