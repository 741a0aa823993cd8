//! Saves the records that this node has and its new primary lacks, before they are dropped.
//!
//! Each time they go into a new directory below `dropped` in the data directory, whose `FORMAT.md` describes
//! the format. Every function here may block.

use super::patched_values::{PatchedValues, Snapshots};
use crate::common::log_reader::walk;
use bytes::Bytes;
use haypile_base::invariant;
use haypile_base::limits::{DROPPED_KEPT_MAX, DROPPED_KEPT_MAX_BYTES, REPLICA_READ_BYTES};
use haypile_base::slot::ShardId;
use haypile_base::slot::set::SlotSet;
use haypile_base::util::locked;
use haypile_replication::protocol::encode::Encoder;
use haypile_replication::protocol::history::{Diverged, DroppedTail, DroppedTails};
use haypile_replication::protocol::openings::Openings;
use haypile_replication::protocol::position::{Position, SlotName};
use haypile_replication::protocol::rewind_keys::{ChangedKeys, Rewind};
use haypile_replication::protocol::wire::{Message, Record};
use haypile_storage::binlog::{Lsn, Touch, Txn};
use haypile_storage::own_files::{self, is_number};
use haypile_storage::store::effects::{BodyReader, Operation, Origin, origin};
use haypile_storage::store::transaction_records::is_record;
use serde::Serialize;
use smallvec::SmallVec;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// The file with the records: `HEAD`, and then record messages, framed as on a replication link
/// (`protocol::encode`).
pub const RECORDS: &str = "records";
pub const HEAD: &[u8] = b"haypile dropped 2\n";
const REPORT: &str = "report.toml";

/// The saved records, and counters since the start.
pub struct Dropped {
    dir: PathBuf,
    /// One `save` runs at a time, since each removes the incomplete directories that a crash has left.
    turn: Mutex<()>,
    tails: AtomicU64,
    records: AtomicU64,
    rewound_slots: AtomicU64,
    rewound_keys: AtomicU64,
}

/// The log of a local shard.
pub struct Log {
    pub shard: ShardId,
    pub dir: PathBuf,
    /// LSN of its last record.
    pub end: Lsn,
    /// The diverged slots that are on this shard. Records of other slots in this log are from before those
    /// moved, or from an abandoned move.
    pub slots: SlotSet,
}

impl Log {
    fn has(&self, (_, slot): SlotName) -> bool {
        self.slots.contains(&slot)
    }

    fn touches(&self, all: &[Touch]) -> SmallVec<[Touch; 2]> {
        all.iter().filter(|touch| self.slots.contains(&touch.slot)).copied().collect()
    }
}

/// The result of `Dropped::save`.
pub struct SavedTails {
    /// The directory. None if there was nothing to save.
    pub path: Option<PathBuf>,
    /// The same records had been saved before.
    pub again: bool,
    pub tails: Vec<DroppedTail>,
    /// Slots for which all keys changed by dropped records are known.
    pub rewinds: Vec<Rewind>,
    pub records: u64,
    /// Older directories that were removed to stay within the limits.
    pub removed: Vec<PathBuf>,
}

#[derive(Serialize)]
struct Report<'a> {
    format: u32,
    primary: &'a str,
    records: u64,
    slots: Vec<SlotReport>,
}

#[derive(Serialize)]
struct SlotReport {
    table: u32,
    slot: u16,
    had: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    fork: Option<String>,
    records: u64,
    incomplete: bool,
}

impl Dropped {
    pub fn new(data_dir: &Path) -> Dropped {
        let [tails, records, rewound_slots, rewound_keys] = [0; 4].map(AtomicU64::new);
        let (dir, turn) = (data_dir.join("dropped"), Mutex::new(()));
        Dropped { dir, turn, tails, records, rewound_slots, rewound_keys }
    }

    /// Since the start: how often records were saved, and how many records.
    pub fn counts(&self) -> (u64, u64) {
        (self.tails.load(Ordering::Relaxed), self.records.load(Ordering::Relaxed))
    }

    /// Counts a slot that was rewound by replacing so many keys.
    pub fn note_rewound(&self, keys: u64) {
        self.rewound_slots.fetch_add(1, Ordering::Relaxed);
        self.rewound_keys.fetch_add(keys, Ordering::Relaxed);
    }

    /// Since the start: the slots that were rewound, and the number of keys replaced.
    pub fn rewound(&self) -> (u64, u64) {
        (self.rewound_slots.load(Ordering::Relaxed), self.rewound_keys.load(Ordering::Relaxed))
    }

    /// Saves the records that are going to be dropped. They are on disk when this returns.
    pub fn save(
        &self,
        primary: &str,
        tails: DroppedTails,
        logs: &[Log],
        now_ms: u64,
    ) -> Result<SavedTails, String> {
        self.save_with(primary, tails, (logs, &Snapshots::new()), now_ms)
    }

    /// As `save`, also for records with patches.
    pub(crate) fn save_with(
        &self,
        primary: &str,
        mut tails: DroppedTails,
        logs: (&[Log], &Snapshots),
        now_ms: u64,
    ) -> Result<SavedTails, String> {
        let _turn = locked(&self.turn);
        let failed = |error: io::Error| format!("{}: {error}", self.dir.display());
        let new = self.begin(now_ms).map_err(failed)?;
        let mut keys = ChangedKeys::of(tails.slots());
        let (records, has_changes) = write_records(&new.join(RECORDS), &mut tails, &mut keys, logs)?;
        let mut rewinds: Vec<Rewind> = Rewind::to_later_terms(&tails).collect();
        let tails = tails.tails();
        rewinds.extend(tails.iter().filter_map(|tail| rewind(tail, &mut keys)));
        let mut saved = SavedTails { path: None, again: false, tails, rewinds, records, removed: Vec::new() };
        invariant!(saved.tails.iter().all(|tail| tail.records <= records), "each dropped record is saved");
        // Records that only begin a term or tidy up after a transaction lose nothing, and must raise no alarm.
        if !has_changes {
            remove(&new).map_err(failed)?;
            return Ok(SavedTails { records: 0, ..saved });
        }
        self.finish(&new, primary, &mut saved).map_err(failed)?;
        invariant!(
            saved.path.as_ref().is_some_and(|path| !saved.removed.contains(path)),
            "records are on disk when they are dropped"
        );
        Ok(saved)
    }

    fn begin(&self, now_ms: u64) -> io::Result<PathBuf> {
        fs::create_dir_all(&self.dir)?;
        for left in list(&self.dir, |name| name.strip_suffix(".new").is_some_and(|time| is_number(time, 1)))?
        {
            remove(&left)?;
        }
        let free =
            |name: &u64| ["", ".new"].iter().all(|end| !self.dir.join(format!("{name}{end}")).exists());
        // The lowest names are removed first, so names must rise even if the clock was set back.
        let newest = self.saved_dirs()?.last().and_then(|dir| moment(dir));
        let name = (now_ms.max(newest.unwrap_or(0))..).find(free).expect("there are enough numbers");
        let new = self.dir.join(format!("{name}.new"));
        fs::create_dir(&new)?;
        Ok(new)
    }

    fn finish(&self, new: &Path, primary: &str, saved: &mut SavedTails) -> io::Result<()> {
        let text = report(primary, saved);
        let same = |dir: &PathBuf| fs::read(dir.join(REPORT)).is_ok_and(|known| known == text.as_bytes());
        if let Some(known) = self.saved_dirs()?.into_iter().find(same) {
            remove(new)?;
            (saved.path, saved.again) = (Some(known), true);
            return Ok(());
        }
        let mut file = File::create(new.join(REPORT))?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        File::open(new)?.sync_all()?;
        let path = new.with_extension("");
        fs::rename(new, &path)?;
        File::open(&self.dir)?.sync_all()?;
        File::open(self.dir.parent().expect("the directory is below the data directory"))?.sync_all()?;
        self.tails.fetch_add(1, Ordering::Relaxed);
        self.records.fetch_add(saved.records, Ordering::Relaxed);
        saved.path = Some(path);
        saved.removed = self.remove_oldest()?;
        Ok(())
    }

    /// The complete directories, oldest first.
    fn saved_dirs(&self) -> io::Result<Vec<PathBuf>> {
        let mut saved = list(&self.dir, |name| name.parse::<u64>().is_ok())?;
        saved.retain(|dir| dir.join(RECORDS).is_file());
        saved.sort_unstable_by_key(|dir| moment(dir));
        Ok(saved)
    }

    /// Removes the oldest directories while they exceed the limits. The newest one always stays.
    fn remove_oldest(&self) -> io::Result<Vec<PathBuf>> {
        let mut saved = self.saved_dirs()?;
        let sizes = saved.iter().map(|dir| Ok(fs::metadata(dir.join(RECORDS))?.len()));
        let sizes: Vec<u64> = sizes.collect::<io::Result<_>>()?;
        let fits = |from: &usize| {
            saved.len() - from <= DROPPED_KEPT_MAX
                && sizes[*from..].iter().sum::<u64>() <= DROPPED_KEPT_MAX_BYTES
        };
        let last = saved.len().saturating_sub(1);
        let from = (0..last).find(fits).unwrap_or(last);
        saved.truncate(from);
        saved.iter().try_for_each(|dir| remove(dir))?;
        Ok(saved)
    }
}

/// Finds the records of these slots that the primary does not have.
pub fn find(slots: Vec<Diverged>, logs: &[Log]) -> Result<DroppedTails, String> {
    find_with(slots, logs, &Openings::default())
}

/// As `find`, also in terms that have left the logs.
pub(crate) fn find_with(
    slots: Vec<Diverged>,
    logs: &[Log],
    openings: &Openings,
) -> Result<DroppedTails, String> {
    let mut tails = DroppedTails::new(slots);
    for log in logs {
        walk(&log.dir, log.end, |record| {
            match record {
                Some(record) => {
                    tails.note_record(record.lsn, &log.touches(record.touches), is_copy(record.body))
                }
                None => tails.note_gap(|slot| log.has(slot)),
            }
            Ok(())
        })?;
    }
    tails.find_forks_with(openings);
    Ok(tails)
}

pub(crate) fn log_saved(saved: &SavedTails) {
    let (records, slots) = (saved.records, saved.tails.len());
    let incomplete = saved.tails.iter().filter(|tail| tail.incomplete).count();
    match &saved.path {
        Some(path) if saved.again => {
            tracing::info!(path = %path.display(), records, "dropped records that had been saved before");
        }
        Some(path) => tracing::warn!(
            path = %path.display(),
            records,
            slots,
            "this node had records that are not in its primary's history: they are dropped, and saved here"
        ),
        None => {}
    }
    if incomplete > 0 {
        tracing::warn!(
            slots = incomplete,
            "the logs do not hold all records of some slots that are copied anew: more may be dropped than was saved"
        );
    }
    for path in &saved.removed {
        tracing::warn!(path = %path.display(), "removed older dropped records, to stay within the limits");
    }
}

fn moment(saved: &Path) -> Option<u64> {
    saved.file_name()?.to_str()?.parse().ok()
}

fn list(dir: &Path, wanted: impl Fn(&str) -> bool) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(&wanted) {
            found.push(entry.path());
        }
    }
    Ok(found)
}

fn remove(saved: &Path) -> io::Result<()> {
    own_files::remove(saved, &|path| [RECORDS, REPORT].contains(&path))
}

fn is_copy(body: &[u8]) -> bool {
    origin(body) == Some(Origin::COPY)
}

fn changes_data(body: &Bytes) -> bool {
    let tidies = |operation| matches!(operation, Ok(Operation::Effect(of)) if of.change.deletes() && is_record(&of.name));
    !BodyReader::new(body.clone()).is_ok_and(|mut operations| operations.all(tidies))
}

/// Writes the dropped records. Returns their number, and whether any has changed data.
fn write_records(
    path: &Path,
    tails: &mut DroppedTails,
    keys: &mut ChangedKeys,
    (logs, snapshots): (&[Log], &Snapshots),
) -> Result<(u64, bool), String> {
    let failed = |error: io::Error| format!("{}: {error}", path.display());
    let mut out = BufWriter::new(File::create(path).map_err(failed)?);
    out.write_all(HEAD).map_err(failed)?;
    let (mut encoder, mut records, mut has_changes) = (Encoder::default(), 0, false);
    let mut write = |encoder: &mut Encoder| -> Result<(), String> {
        encoder.take().iter().try_for_each(|piece| out.write_all(piece)).map_err(failed)
    };
    let mut save = |record: Record| {
        encoder.push(&Message::Record(record));
        if encoder.len() < REPLICA_READ_BYTES { Ok(()) } else { write(&mut encoder) }
    };
    let mut patched = PatchedValues::default();
    for log in logs {
        walk(&log.dir, log.end, |record| {
            let Some(record) = record else {
                tails.note_gap_again(|slot| log.has(slot));
                return Ok(());
            };
            let own = |term: u64| term == record.term;
            let touches = tails.dropped(record.lsn, &log.touches(record.touches), is_copy(record.body), own);
            if touches.is_empty() {
                return Ok(());
            }
            let is_commit_record = matches!(record.txn, Some(Txn::Whole { .. }));
            records += 1;
            let body = Bytes::copy_from_slice(record.body);
            has_changes = has_changes || changes_data(&body);
            keys.note(&touches, &body);
            let record = Record {
                stream: log.shard,
                lsn: record.lsn,
                parts: SmallVec::new(),
                time_ms: record.time_ms,
                exact: touches.len() == record.touches.len() && !is_commit_record,
                touches,
                body,
            };
            patched.note(&record)?;
            save(record)?;
            if patched.is_full() { patched.drain(snapshots, &mut save) } else { Ok(()) }
        })?;
    }
    patched.drain(snapshots, &mut save)?;
    write(&mut encoder)?;
    let file = out.into_inner().map_err(|error| failed(error.into_error()))?;
    file.sync_all().map_err(failed)?;
    Ok((records, has_changes))
}

/// A slot needs no full copy if all of its dropped records are known.
fn rewind(tail: &DroppedTail, keys: &mut ChangedKeys) -> Option<Rewind> {
    let fork = tail.fork.at.filter(|_| !tail.incomplete)?;
    Some(Rewind { slot: tail.slot, fork, keys: keys.take(tail.slot)? })
}

fn report(primary: &str, saved: &SavedTails) -> String {
    let text = |at: Position| format!("{}.{}", at.term, at.index);
    let slot = |tail: &DroppedTail| SlotReport {
        table: tail.slot.0.0,
        slot: tail.slot.1.0,
        had: text(tail.has),
        fork: tail.fork.at.map(text),
        records: tail.records,
        incomplete: tail.incomplete,
    };
    let slots = saved.tails.iter().map(slot).collect();
    let report = Report { format: 1, primary, records: saved.records, slots };
    toml::to_string(&report).expect("numbers and strings can always be written as TOML")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::testing::{new_log, write_out};
    use haypile_base::slot::{Slot, TableId};
    use haypile_base::term::TERM_CHANCE_BITS;
    use haypile_replication::protocol::history::History;
    use haypile_storage::binlog::{FrameMeta, RealDisk, segments};

    const TERM: u64 = 5 << TERM_CHANCE_BITS;

    fn at(index: u64) -> Position {
        Position { index, term: TERM }
    }

    /// A log with so many deletions in slot 1, each in a segment of its own.
    fn log(dir: &Path, records: u64) -> Log {
        log_of(dir, records, &[1, 1, 2, 0, 1, 1, b'k'])
    }

    fn log_of(dir: &Path, records: u64, body: &[u8]) -> Log {
        let (shard, dir) = (ShardId(0), dir.join("log"));
        let mut writer = new_log(&dir);
        for index in 1..=records {
            let touches = [Touch { table: TableId(0), slot: Slot(1), index, term: TERM }];
            write_out(&mut writer);
            if index > 1 {
                writer.begin_segment();
            }
            writer.append(&FrameMeta { touches: &touches, txn: None }, 7, &[body]);
        }
        writer.write().expect("there is space");
        Log { shard, dir, end: Lsn(records), slots: [Slot(1)].into() }
    }

    /// The primary has the slot up to this index.
    fn diverged(index: u64) -> Vec<Diverged> {
        let primarys = History { whole: true, ends: vec![at(index), Position { index: 90, term: TERM + 1 }] };
        vec![Diverged { slot: (TableId(0), Slot(1)), has: at(5), primarys }]
    }

    #[test]
    fn records_are_saved_once_and_leftovers_of_a_crash_are_removed() {
        let dir = tempfile::tempdir().expect("a directory");
        let logs = [log(dir.path(), 5)];
        let left = dir.path().join("dropped/3.new");
        fs::create_dir_all(&left).expect("it is writable");
        let foreign = ["dropped/notes.new/records", "dropped/4.new/photo", "dropped/2025/photo"];
        for file in foreign.map(|file| dir.path().join(file)) {
            fs::create_dir(file.with_file_name(""))
                .and_then(|()| fs::write(file, ""))
                .expect("it is writable");
        }
        let dropped = Dropped::new(dir.path());
        let keep = |index, now_ms| {
            let tails = find(diverged(index), &logs).expect("it can be read");
            dropped.save("host:1", tails, &logs, now_ms).expect("there is space")
        };
        let first = keep(3, 1000);
        assert_eq!((first.records, first.again), (2, false));
        assert_eq!(first.path, Some(dir.path().join("dropped/1000")));
        assert!(!left.exists() && foreign.iter().all(|file| dir.path().join(file).exists()));
        let again = keep(3, 2000);
        assert_eq!((again.path, again.again), (first.path, true));
        assert_eq!(dropped.counts(), (1, 2));
        assert_eq!(keep(2, 1000).path, Some(dir.path().join("dropped/1001")), "another at the same moment");
        assert_eq!(keep(5, 3000).path, None, "it is only behind");
        assert_eq!(dropped.saved_dirs().expect("it is there").len(), 2);
        assert_eq!(dropped.counts(), (2, 5));
    }

    #[test]
    fn records_without_operations_are_neither_saved_nor_counted() {
        let dir = tempfile::tempdir().expect("a directory");
        let (logs, dropped) = ([log_of(dir.path(), 5, &[1, 1])], Dropped::new(dir.path()));
        let tails = find(diverged(3), &logs).expect("it can be read");
        let saved = dropped.save("host:1", tails, &logs, 1).expect("there is space");
        assert_eq!((saved.path, saved.records, dropped.counts()), (None, 0, (0, 0)));
    }

    #[test]
    fn the_oldest_are_removed_and_the_newest_stays_whatever_its_size() {
        let dir = tempfile::tempdir().expect("a directory");
        let dropped = Dropped::new(dir.path());
        let add = |name: u64, bytes: u64| {
            let saved = dir.path().join(format!("dropped/{name}"));
            fs::create_dir_all(&saved).expect("it is writable");
            File::create(saved.join(RECORDS))
                .expect("it is new")
                .set_len(bytes)
                .expect("holes take no space");
        };
        (1..=DROPPED_KEPT_MAX as u64 + 2).for_each(|name| add(name, 10));
        let names = |paths: Vec<PathBuf>| -> Vec<String> {
            paths
                .iter()
                .map(|path| path.file_name().expect("a name").to_string_lossy().into_owned())
                .collect()
        };
        assert_eq!(names(dropped.remove_oldest().expect("it is done")), ["1", "2"]);
        assert_eq!(dropped.remove_oldest().expect("it is done"), Vec::<PathBuf>::new());
        add(100, DROPPED_KEPT_MAX_BYTES + 1);
        assert_eq!(dropped.remove_oldest().expect("it is done").len(), DROPPED_KEPT_MAX);
        assert_eq!(names(dropped.saved_dirs().expect("it is there")), ["100"]);
    }

    #[test]
    fn records_that_are_saved_after_the_clock_was_set_back_are_not_removed_as_the_oldest() {
        let dir = tempfile::tempdir().expect("a directory");
        let (logs, dropped) = ([log(dir.path(), 5)], Dropped::new(dir.path()));
        for now_ms in (0..=DROPPED_KEPT_MAX as u64).rev() {
            let tails = find(diverged(3), &logs).expect("it can be read");
            let saved =
                dropped.save(&format!("host:{now_ms}"), tails, &logs, now_ms).expect("there is space");
            assert!(saved.path.is_some_and(|path| path.exists()));
        }
    }

    #[test]
    fn a_log_that_begins_later_is_not_called_complete() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut logs = [log(dir.path(), 5)];
        logs[0].dir = dir.path().join("empty");
        let tails = find(diverged(3), &logs).expect("there is nothing to read");
        let saved = Dropped::new(dir.path()).save("host:1", tails, &logs, 1).expect("there is space");
        assert!(saved.path.is_none() && saved.tails[0].incomplete);
    }

    #[test]
    fn a_tail_is_incomplete_if_some_of_it_has_left_the_log_since_it_was_found() {
        for (gone, records, incomplete) in [(3, 2, false), (4, 1, true), (5, 0, true)] {
            let dir = tempfile::tempdir().expect("a directory");
            let logs = [log(dir.path(), 5)];
            let tails = find(diverged(3), &logs).expect("it can be read");
            for segment in &segments(&RealDisk, &logs[0].dir).expect("they are there")[..gone] {
                fs::remove_file(&segment.path).expect("it is writable");
            }
            let saved = Dropped::new(dir.path()).save("host:1", tails, &logs, 1).expect("there is space");
            assert_eq!((saved.records, saved.tails[0].incomplete), (records, incomplete), "{gone}");
        }
    }
}
