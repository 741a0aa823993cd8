//! Hard links to the log segments that the archive does not fully have yet. The log never reuses a segment
//! that has several names (`src/storage/binlog/spare.rs`), however long the archive is unreachable.

use haypile_base::invariant;
use haypile_base::util::atomic_file;
use haypile_base::util::files::{if_there, remove_if_there};
use haypile_storage::binlog::reader::header_at;
use haypile_storage::binlog::segment::{SegmentHeader, list_segments, segment_path};
use haypile_storage::binlog::{Disk, LogError, Lsn, RealDisk, Segment};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The links of a shard on the disk that has it now.
#[derive(Clone, PartialEq, Eq)]
pub struct Links {
    /// The log of the server.
    log: PathBuf,
    /// Where its segments have their second names.
    dir: PathBuf,
}

impl Links {
    pub fn new(log: PathBuf, dir: PathBuf) -> Links {
        Links { log, dir }
    }

    /// Begins with the log of a backup, whose last segment is a copy.
    pub fn begin(&self, backup: &Path) -> Result<(), LogError> {
        self.clear()?;
        let all = list_segments(&RealDisk, backup)?;
        let Some((last, others)) = all.split_last() else { return Ok(()) };
        for first in others {
            link(&segment_path(backup, *first), &segment_path(&self.dir, *first))?;
        }
        link(&segment_path(&self.log, *last), &segment_path(&self.dir, *last))?;
        // The directory may be new, and so may the one that it is in.
        self.dir.ancestors().take(2).try_for_each(sync_name)
    }

    /// Links the segments that are new, if any are linked.
    pub fn add(&self) -> Result<(), LogError> {
        let (linked, log) = (list_segments(&RealDisk, &self.dir)?, list_segments(&RealDisk, &self.log)?);
        // After a power cut, the log may go on in front of segments that were linked already. Retired ones stand
        // in front of one that it still has, and may be newer than one that could not be retired.
        let shared = linked.iter().rfind(|first| log.contains(first)).or(log.first()).copied();
        let is_cut_off = |first: &Lsn| shared.is_some_and(|shared| shared < *first);
        let (cut_off, linked): (Vec<Lsn>, Vec<Lsn>) = linked.into_iter().partition(is_cut_off);
        cut_off.iter().try_for_each(|first| remove(&segment_path(&self.dir, *first)))?;
        let Some(newest) = linked.last().copied() else { return Ok(()) };
        invariant!(
            log.last().is_none_or(|last| newest <= *last),
            "no linked segment is ahead of the log: {linked:?}, {log:?}"
        );
        for first in log.into_iter().filter(|first| *first >= newest) {
            let (from, to) = (segment_path(&self.log, first), segment_path(&self.dir, first));
            // The log may retire this segment at any moment.
            let Some(live) = header(&from, first)? else { continue };
            let is_same = |found: Option<SegmentHeader>| found.is_some_and(|found| found.id == live.id);
            if is_same(header(&to, first)?) {
                continue;
            }
            // The log replaces a segment without frames by the next one, under the same name.
            remove(&to)?;
            link(&from, &to)?;
            if !is_same(header(&to, first)?) {
                remove(&to)?;
            }
        }
        Ok(())
    }

    /// The linked segments, oldest first.
    pub fn segments(&self) -> Result<Vec<Segment>, LogError> {
        let one = |first| {
            let path = segment_path(&self.dir, first);
            Ok(Segment { first, header: header(&path, first)?, path })
        };
        list_segments(&RealDisk, &self.dir)?.into_iter().map(one).collect()
    }

    /// The time of the last frames in front of the log's newest segment, if that can be read.
    pub fn logged_ms(&self) -> Option<u64> {
        let first = list_segments(&RealDisk, &self.log).ok()?.pop()?;
        header(&segment_path(&self.log, first), first).ok()?.map(|header| header.time_ms)
    }

    /// Gives up the log from here on.
    pub fn clear(&self) -> Result<(), LogError> {
        list_segments(&RealDisk, &self.dir)?
            .iter()
            .try_for_each(|first| remove(&segment_path(&self.dir, *first)))
    }

    pub fn is_empty(&self) -> Result<bool, LogError> {
        list_segments(&RealDisk, &self.dir).map(|all| all.is_empty())
    }

    /// The disk space of the linked segments, without the newest, which the server still uses.
    pub fn bytes(&self) -> Result<u64, LogError> {
        let mut all = list_segments(&RealDisk, &self.dir)?;
        all.pop();
        let sizes = all.into_iter().map(|first| {
            let path = segment_path(&self.dir, first);
            let found = if_there(fs::metadata(&path)).map_err(|error| at("reading", &path, error))?;
            Ok(found.map_or(0, |of| of.blocks() * 512))
        });
        sizes.sum()
    }
}

/// What is not there any more needs no link. A link that a power cut takes would leave a gap in the archive.
fn link(from: &Path, to: &Path) -> Result<(), LogError> {
    if_there(fs::hard_link(from, to)).map_err(|error| at("linking", from, error))?;
    sync_name(to)
}

fn sync_name(path: &Path) -> Result<(), LogError> {
    let dir = atomic_file::directory(path);
    RealDisk.sync_dir(dir).map_err(|error| at("syncing", dir, error))
}

/// Removes a link, if it is there.
pub fn remove(path: &Path) -> Result<(), LogError> {
    remove_if_there(path).map_err(|error| at("removing", path, error))
}

/// None: it is not there, or cannot be read.
fn header(path: &Path, first: Lsn) -> Result<Option<SegmentHeader>, LogError> {
    match header_at(&RealDisk, path, first) {
        Err(LogError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) if error.unreadable().is_some() => Ok(None),
        header => header,
    }
}

fn at(doing: &'static str, path: &Path, source: io::Error) -> LogError {
    LogError::Io { doing, path: path.to_path_buf(), source }
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_base::slot::ShardId;
    use haypile_storage::binlog::{FrameMeta, LogOptions, open, segments};
    use std::sync::Arc;

    #[test]
    fn only_segments_that_a_start_has_cut_off_are_replaced_by_those_with_which_the_log_goes_on() {
        let dir = tempfile::tempdir().expect("a directory");
        let links = Links::new(dir.path().join("log"), dir.path().join("links"));
        let open_before = |cut| {
            let small = LogOptions { segment_bytes: 1 << 18, ..LogOptions::new(&links.log, ShardId(0)) };
            let options = LogOptions { piece_bytes: 1 << 12, ..small };
            let opened = open(Arc::new(RealDisk), options, Lsn::ZERO, cut, &mut |_| Ok(()));
            opened.expect("it can be read").writer
        };
        let mut writer = open_before(None);
        for _ in 0..3 {
            // Each term begins a segment.
            writer.begin_term(writer.term() + 1);
            for _ in 0..3 {
                writer.append(&FrameMeta::default(), 1, &[b"body"]);
            }
            writer.write().expect("the disk has space");
        }
        links.begin(&links.log).expect("they can be linked");
        let linked = || {
            let all = links.segments().expect("they can be read").into_iter();
            all.filter_map(|segment| segment.header).collect::<Vec<_>>()
        };
        let of_log = || {
            let all = segments(&RealDisk, &links.log).expect("they can be read").into_iter();
            all.filter_map(|segment| segment.header).collect::<Vec<_>>()
        };
        assert_eq!((linked(), linked().len()), (of_log(), 3));
        let (second, aside) = (segment_path(&links.log, of_log()[1].first), dir.path().join("aside"));
        fs::rename(&second, &aside).expect("it is there");
        links.add().expect("they can be linked");
        assert_eq!(linked().len(), 3, "it is retired, and the first could not be");
        fs::rename(&aside, &second).expect("it is there");
        drop(writer);
        // As after a power cut that has taken the last record of the first segment, but not the others.
        drop(open_before(Some(Lsn(3))));
        links.add().expect("they can be linked");
        assert_eq!((linked(), linked().len()), (of_log(), 2));
    }
}
