//! Reads all that is left of a damaged log, and puts a new log in its place. No server may use the log meanwhile.
//!
//! The LSNs of the new log come after all of the old one, so that neither the archive nor another shard's log can take a
//! record of one for a record of the other.

use super::assemble::Assembler;
use super::frame::{CHECKSUM_BYTES, HEADER_BYTES};
use super::recover::{self, Candidate, candidates, is_anew};
use super::segment::{Step, list_segments, segment_path};
use super::{Disk, FrameMeta, LogError, LogOptions, Lsn, RealDisk, Record, Writer, io_error, read_error};
use crate::own_files::{self, is_spare};
use haypile_base::util::atomic_file;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A part of a damaged log.
pub enum Found<'a> {
    Record(Record<'a>),
    /// Records are missing here. `touches`: how many they had together, if that is known.
    Gap {
        touches: Option<u16>,
    },
}

type Visit<'v> = dyn FnMut(Found<'_>) -> Result<(), LogError> + 'v;

/// Visits the records and the gaps behind `after`, in their order. A torn tail counts as a gap.
pub fn read(options: &LogOptions, after: Lsn, visit: &mut Visit<'_>) -> Result<(), LogError> {
    let (mut all, mut newest) = (candidates(&RealDisk, options)?, 0);
    // The others are left over from a cut.
    all.retain(|segment| {
        let term = segment.any().map_or(newest, |header| header.term);
        newest = newest.max(term);
        term == newest
    });
    let next = all.first().and_then(Candidate::any).filter(|of| is_anew(of)).map_or(Lsn(1), |of| of.first);
    let mut walk = Walk { after, next, records: Assembler::new(after.next()), visit };
    for (at, segment) in all.iter().enumerate() {
        walk.segment(segment, all.get(at + 1).map(|next| next.first))?;
    }
    Ok(())
}

struct Walk<'w, 'v> {
    after: Lsn,
    /// The LSN behind the last frame or gap.
    next: Lsn,
    records: Assembler,
    visit: &'w mut Visit<'v>,
}

impl Walk<'_, '_> {
    /// `limit`: the first LSN of the next segment.
    fn segment(&mut self, segment: &Candidate, limit: Option<Lsn>) -> Result<(), LogError> {
        self.skip_to(segment.first, None)?;
        segment.any().into_iter().for_each(|header| self.records.begin_segment(header));
        let (mut cursor, end) = (segment.cursor()?, limit.unwrap_or(Lsn(u64::MAX)));
        let mut ends_in_damage = cursor.is_none();
        while let Some(cursor) = cursor.as_mut().filter(|cursor| cursor.next < end) {
            match cursor.step()? {
                Step::Frame(frame) => {
                    let lsn = frame.header.lsn;
                    (self.next, ends_in_damage) = (lsn.next(), false);
                    match self.records.feed(frame) {
                        Ok(true) if lsn > self.after => (self.visit)(Found::Record(self.records.record()))?,
                        Ok(_) => {}
                        Err(_begun_before_a_gap) => (self.visit)(Found::Gap { touches: None })?,
                    }
                }
                Step::Footer { .. } => break,
                Step::End => {
                    let damaged = cursor.frame_header()?;
                    if !cursor.skip_damage()? {
                        ends_in_damage |= cursor.remains()?.found;
                        break;
                    }
                    let alone = damaged.filter(|header| header.lsn.next() == cursor.next);
                    self.skip_to(cursor.next.min(end), alone.map(|header| header.touches))?;
                }
            }
        }
        if ends_in_damage && limit.is_none() { (self.visit)(Found::Gap { touches: None }) } else { Ok(()) }
    }

    fn skip_to(&mut self, lsn: Lsn, touches: Option<u16>) -> Result<(), LogError> {
        if std::mem::replace(&mut self.next, lsn) >= lsn {
            return Ok(());
        }
        // A group has touches in several of its frames.
        let had_groups = self.records.abandon_groups();
        match lsn > self.after.next() {
            true => (self.visit)(Found::Gap { touches: touches.filter(|_| !had_groups) }),
            false => Ok(()),
        }
    }
}

/// A log that is written beside a damaged one.
pub struct NewLog {
    writer: Writer,
    old: PathBuf,
}

fn beside(log: &Path) -> PathBuf {
    log.with_extension("new")
}

impl NewLog {
    /// `old`: the damaged log. `persisted`: how far RocksDB's files reach.
    pub fn begin(old: &LogOptions, persisted: Lsn) -> Result<NewLog, LogError> {
        let all = candidates(&RealDisk, old)?;
        let newest = all.last().ok_or_else(|| LogError::Emptied { dir: old.dir.clone(), lsn: persisted })?;
        let bytes = newest.file.size().map_err(read_error(&newest.path))?;
        let behind = persisted.max(Lsn(newest.first.0 + bytes / (HEADER_BYTES + CHECKSUM_BYTES) as u64));
        let term = all.iter().filter_map(Candidate::any).map(|header| header.term).max().unwrap_or(0);
        let dir = beside(&old.dir);
        own_files::empty(&old.dir, &is_spare).map_err(io_error("tidying", &old.dir))?;
        own_files::empty(&dir, &|name| is_spare(name) || own_files::is_segment(name))
            .map_err(io_error("emptying", &dir))?;
        let writer =
            recover::begin_behind(Arc::new(RealDisk), LogOptions { dir, ..old.clone() }, behind, term)?;
        Ok(NewLog { writer, old: old.dir.clone() })
    }

    pub fn append(&mut self, record: &Record<'_>) -> Result<(), LogError> {
        let meta = FrameMeta { touches: record.touches, txn: record.txn };
        self.writer.append(&meta, record.time_ms, &[record.body]);
        self.writer.write()?;
        match self.writer.is_held_up() {
            true => Err(io_error("writing", &beside(&self.old))(std::io::ErrorKind::StorageFull.into())),
            false => Ok(()),
        }
    }

    /// Puts it in the place of the damaged log. Returns where that is kept.
    pub fn install(mut self) -> Result<PathBuf, LogError> {
        self.writer.sync_job().map(|job| job.run()).transpose()?;
        let damaged = self.old.with_file_name("damaged");
        let kept = segment_path(&damaged, self.writer.first_kept()).with_extension("logs");
        fs::create_dir_all(&damaged).map_err(io_error("making", &damaged))?;
        sync_name(&damaged)?;
        rename(&self.old, &kept)?;
        rename(&beside(&self.old), &self.old).map(|()| kept)
    }
}

/// Completes an `install` that a crash has interrupted. Must precede any other use of the log in `dir`.
pub fn finish_install(dir: &Path) -> Result<(), LogError> {
    let is_between = beside(dir).exists() && list_segments(&RealDisk, dir)?.is_empty();
    if is_between { rename(&beside(dir), dir) } else { Ok(()) }
}

fn rename(from: &Path, to: &Path) -> Result<(), LogError> {
    fs::rename(from, to).map_err(io_error("renaming", from))?;
    sync_name(to)
}

fn sync_name(path: &Path) -> Result<(), LogError> {
    let dir = atomic_file::directory(path);
    RealDisk.sync_dir(dir).map_err(io_error("syncing", dir))
}
