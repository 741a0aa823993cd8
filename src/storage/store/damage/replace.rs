//! Replaces the damaged files of a closed store by their readable entries, and records which ranges are lost.

use super::lost::{Lost, LostRange, behind};
use super::system_copy::SystemCopy;
use super::{directories, small_files, suspects};
use crate::store::blobs::{BlobKey, referring_keys};
use crate::store::key::{Family, Generation, prefix};
use crate::store::large_indexes::BLOOM_BITS_PER_KEY;
use crate::store::lookup::uncached;
use crate::store::operand::set_merge_operator;
use crate::store::rocksdb_format::{
    DELETION, FileError, ListedFile, Manifest, Table, TableEntry, TableWriter, VALUE, verify_file,
};
use crate::store::stored::Stored;
use haypile_base::util::atomic_file;
use haypile_base::util::files::{if_there, sync_dir};
use rocksdb::{BlockBasedOptions, DB, InfoLogger, LogLevel, Options};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The memory for the tombstones of one lost range.
const TOMBSTONES_MAX_BYTES: usize = 256 << 20;
const TOMBSTONE_BYTES: usize = 100;
/// So many keys that a file has probably lost are kept with it, for the list of a salvage.
const NAMES_MAX: usize = 100_000;
pub(super) const NAMES_EXTENSION: &str = "keys";

/// By key: a sequence number, and a value or none.
type Entries = BTreeMap<Vec<u8>, (u64, Option<Vec<u8>>)>;

pub(super) fn file_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:06}.sst"))
}

/// Those of these files that are damaged. A missing file is not: whoever has moved it can bring it back.
pub(super) fn damaged_among(dir: &Path, numbers: BTreeSet<u64>) -> io::Result<Vec<u64>> {
    let mut damaged = Vec::new();
    for number in numbers {
        let path = file_path(dir, number);
        match verify_file(&path, &mut |_| Ok(())) {
            Err(FileError::Damaged { .. }) => damaged.push(number),
            Err(FileError::Unread(error)) => drop(if_there::<()>(Err(error))?),
            // The error may have come from the page cache.
            Ok(()) => {
                if let Some(file) = if_there(fs::File::open(&path))? {
                    rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?;
                }
            }
        }
    }
    Ok(damaged)
}

/// For a store that does not open: replaces the files that cause it. Returns how many were damaged.
pub fn replace_suspects(home: &Path, dir: &Path) -> io::Result<u64> {
    let mut damaged = damaged_among(dir, suspects::take(home))?;
    // RocksDB parses a file's properties before it verifies them, and then names no file. If the MANIFEST or a file cannot
    // be read here, its error says so.
    if damaged.is_empty()
        && let Ok(manifest) = Manifest::read(dir)
    {
        let is_damaged =
            |number: &u64| Table::open(&file_path(dir, *number)).is_ok_and(Table::has_damaged_end);
        damaged.extend(manifest.files.into_keys().filter(is_damaged));
    }
    if damaged.is_empty() { Ok(0) } else { replace(home, dir, damaged, None) }
}

/// Replaces files in `dir`, and returns how many. `system_rows` are read from their file unless they are given.
pub(super) fn replace(
    home: &Path,
    dir: &Path,
    mut damaged: Vec<u64>,
    system_rows: Option<SystemCopy>,
) -> io::Result<u64> {
    let (mut manifest, mut count) = (Manifest::read(dir)?, 0);
    let (system_rows, sequence) =
        system_rows.zip(Some(manifest.last_sequence)).or_else(|| SystemCopy::read(dir)).unzip();
    let are_current = sequence == Some(manifest.last_sequence);
    while let Some(number) = damaged.pop() {
        let Some(file) = manifest.files.get(&number).cloned() else { continue };
        // RocksDB may have begun files that it has not recorded.
        let next =
            (manifest.next_file + 1..).find(|next| !file_path(dir, *next).exists()).expect("one is free");
        let mut rewrite = Rewrite {
            dir,
            manifest: &manifest,
            file: &file,
            system_rows: system_rows
                .as_ref()
                .filter(|_| are_current || sequence.is_some_and(|of| file.is_as_old_as(of))),
            writer: TableWriter::create(&file_path(dir, next))?,
            lost: Vec::new(),
            names: Vec::new(),
        };
        if let Err(stopped) = rewrite.run() {
            fs::remove_file(file_path(dir, next))?;
            match stopped {
                Stopped::Below(other) => damaged.extend([number, other]),
                Stopped::Failed(error) => {
                    return Err(io::Error::other(format!("{}: {error}", file_path(home, number).display())));
                }
            }
            continue;
        }
        let Rewrite { writer, lost, names, .. } = rewrite;
        let (summary, ranges) = (writer.finish()?, lost.len());
        if ranges > 0 {
            keep(home, dir, number, &names)?;
            Lost::read(dir)?.ranges().cloned().chain(lost).collect::<Lost>().write(dir)?;
        }
        sync_dir(dir)?;
        manifest.replace(&file, next, summary)?;
        let (path, family) = (file_path(home, number), manifest.family_of(&file).name());
        tracing::error!(file = %path.display(), family, lost_ranges = ranges, "a damaged file is replaced by what can be read of it");
        count += 1;
    }
    system_rows
        .filter(|_| are_current)
        .iter()
        .try_for_each(|rows| rows.write(dir, manifest.last_sequence))?;
    Ok(count)
}

/// In RocksDB's word, by which a start knows that the shard must come from another copy.
fn beyond_repair(why: &str) -> io::Error {
    io::Error::other(format!("Corruption: {why}"))
}

fn keep(home: &Path, dir: &Path, number: u64, names: &[Vec<u8>]) -> io::Result<()> {
    let place = directories::damaged(home);
    let kept = file_path(&place, number);
    fs::create_dir_all(&place)?;
    if !kept.try_exists()? {
        fs::hard_link(file_path(dir, number), &kept)?;
    }
    let names = small_files::encode(names.iter().map(Vec::as_slice));
    atomic_file::replace(&kept.with_extension(NAMES_EXTENSION), &names)?;
    sync_dir(atomic_file::directory(&place))
}

enum Stopped {
    /// This file, which is below or has the references, is damaged in the same range, and must be replaced first.
    Below(u64),
    Failed(io::Error),
}

impl From<io::Error> for Stopped {
    fn from(error: io::Error) -> Stopped {
        Stopped::Failed(error)
    }
}

struct Rewrite<'r> {
    dir: &'r Path,
    manifest: &'r Manifest,
    file: &'r ListedFile,
    system_rows: Option<&'r SystemCopy>,
    writer: TableWriter,
    lost: Vec<LostRange>,
    names: Vec<Vec<u8>>,
}

impl Rewrite<'_> {
    fn run(&mut self) -> Result<(), Stopped> {
        let [smallest, largest] = self.file.keys();
        let mut table = Table::open(&file_path(self.dir, self.file.number))?;
        let index = table.data_blocks(largest)?;
        // Every key below `next` is dealt with.
        let (mut next, mut is_behind_damage) = (smallest.to_vec(), false);
        for (_, handle) in index.blocks {
            let Some(entries) = table.entries(handle, self.file)? else {
                let family = self.manifest.family_of(self.file);
                table.guess_keys(handle)?.iter().for_each(|key| self.note_name(family, key));
                // The base of the last operand may have been in this block.
                let cut = self.writer.last_operand().filter(|_| index.splits_keys && !is_behind_damage);
                self.lost.extend(cut.map(|key| LostRange { family, from: key.to_vec(), to: behind(key) }));
                is_behind_damage = true;
                continue;
            };
            for TableEntry { key, sequence, kind, value } in entries {
                if std::mem::take(&mut is_behind_damage) {
                    let to = if index.splits_keys { behind(&key) } else { key.clone() };
                    self.lose(std::mem::replace(&mut next, to.clone()), to)?;
                }
                if key >= next || self.writer.last_operand() == Some(&key) {
                    self.writer.add(&key, sequence, kind, &value)?;
                    next = behind(&key);
                }
            }
        }
        if is_behind_damage { self.lose(next, behind(largest)) } else { Ok(()) }
    }

    fn note_name(&mut self, family: Family, key: &[u8]) {
        if family == Family::Row && self.names.len() < NAMES_MAX {
            self.names.push(key.to_vec());
        }
    }

    /// Writes what stands in for the unreadable keys of a range.
    fn lose(&mut self, from: Vec<u8>, to: Vec<u8>) -> Result<(), Stopped> {
        let range = LostRange { family: self.manifest.family_of(self.file), from, to };
        if range.family == Family::Time {
            // An entry too many does no harm there.
            self.lost.extend(range.within(&[], &range.to));
            return Ok(());
        }
        if range.family == Family::Blob {
            let mut families = Family::OF_SLOTS.into_iter().filter(|family| self.manifest.has(*family));
            return families.try_for_each(|family| self.lose_references(family, &range));
        }
        let (db, first) = (self.open_damaged(range.family)?, prefix(Generation::FIRST));
        let family = db.cf_handle(range.family.name()).expect("it was opened");
        // Otherwise a newer file has the key, or the filter of the damaged one says that this has not.
        let is_unreadable = |key: &[u8]| db.get_pinned_cf(family, key).is_err();
        let mut entries = self.tombstones(&range, is_unreadable)?;
        if range.within(&[], &first).is_some() {
            let why = "its system rows are damaged, and their copy is out of date";
            let rows = self.system_rows.ok_or_else(|| beyond_repair(why))?;
            for (key, value) in rows.0.iter().filter(|(key, _)| range.has(key) && is_unreadable(key)) {
                entries.entry(key.to_vec()).or_default().1 = Some(value.clone());
            }
        }
        for (key, (sequence, value)) in entries {
            self.note_name(range.family, &key);
            let kind = if value.is_some() { VALUE } else { DELETION };
            self.writer.add(&key, sequence, kind, &value.unwrap_or_default())?;
        }
        self.lost.extend(range.within(&first, &range.to));
        Ok(())
    }

    /// The keys of a family that refer to lost blobs are lost. Their references stay, and count as tombstones.
    fn lose_references(&mut self, family: Family, blobs: &LostRange) -> Result<(), Stopped> {
        let (db, mut read) = (self.open_damaged(family)?, uncached());
        if let Some((from, to)) = referring_keys(family, &blobs.from, &blobs.to) {
            read.set_iterate_range(from.to_vec()..to.to_vec());
        }
        let mut entries = db.raw_iterator_cf_opt(db.cf_handle(family.name()).expect("it was opened"), read);
        entries.seek_to_first();
        while let Some((key, bytes)) = entries.item() {
            if let Stored::Reference(reference) = Stored::decode(bytes)
                && blobs.has(&BlobKey::encode(reference.flush, family, key))
            {
                self.note_name(family, key);
                self.lost.push(LostRange { family, from: key.to_vec(), to: behind(key) });
            }
            entries.next();
        }
        entries.status().map_err(|error| match suspects::named_by(error.as_ref()) {
            Some((_, number)) if self.manifest.files.contains_key(&number) => Stopped::Below(number),
            _ => io::Error::other(error).into(),
        })
    }

    /// Hides the values in the files below, which the unreadable entries may have replaced.
    fn tombstones(
        &self,
        range: &LostRange,
        is_unreadable: impl Fn(&[u8]) -> bool,
    ) -> Result<Entries, Stopped> {
        let (mut all, mut bytes) = (Entries::new(), 0);
        for file in self.manifest.files.values().filter(|file| file.is_below(self.file)) {
            let [smallest, largest] = file.keys();
            if range.within(smallest, &behind(largest)).is_none() {
                continue;
            }
            let mut table = Table::open(&file_path(self.dir, file.number))?;
            let blocks = table.data_blocks(largest)?.blocks;
            let [first, last] =
                [&range.from, &range.to].map(|key| blocks.partition_point(|(end, _)| end < key));
            for (_, handle) in blocks.iter().take(last + 1).skip(first) {
                let entries = table.entries(*handle, file)?.ok_or(Stopped::Below(file.number))?;
                for TableEntry { key, sequence, .. } in entries {
                    if range.has(&key) && is_unreadable(&key) {
                        bytes += key.len() + TOMBSTONE_BYTES;
                        // A newer value may have the same number. RocksDB then prefers it to the tombstone.
                        let (above, _) = all.entry(key).or_default();
                        *above = (sequence + 1).max(*above);
                    }
                }
                if bytes > TOMBSTONES_MAX_BYTES {
                    return Err(beyond_repair("too much of it is damaged").into());
                }
            }
        }
        Ok(all)
    }

    /// Opens the store for reading. With a limit on open files, one that does not open fails only its own lookups.
    fn open_damaged(&self, family: Family) -> io::Result<DB> {
        const OPEN_FILES_MAX: i32 = 64;
        let (mut options, mut table) = (Options::default(), BlockBasedOptions::default());
        table.set_bloom_filter(BLOOM_BITS_PER_KEY, false);
        options.set_block_based_table_factory(&table);
        set_merge_operator(&mut options);
        options.set_max_open_files(OPEN_FILES_MAX);
        options.set_table_cache_num_shard_bits(0);
        options.set_paranoid_checks(false);
        options.set_skip_stats_update_on_db_open(true);
        options.set_info_logger(InfoLogger::new_callback_logger(LogLevel::Fatal, |_, _| {}));
        let families = [(family.name(), options.clone())];
        DB::open_cf_with_opts_for_read_only(&options, self.dir, families, false).map_err(io::Error::other)
    }
}
