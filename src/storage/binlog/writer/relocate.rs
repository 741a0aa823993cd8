//! Lets a log go on in a copy of its directory, on another disk.

use super::Writer;
use crate::binlog::DiskFile;
use crate::binlog::segment::segment_path;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The segments of a log at one moment, by their names.
#[derive(Clone, Debug)]
pub struct LogFiles {
    /// These no longer change, until they are retired.
    pub sealed: Vec<String>,
    /// The one that is being written, and how much of it no longer changes.
    pub current: String,
    pub written_bytes: u64,
}

/// How far a log has come to rest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hold {
    Nothing,
    /// It has no capacity and starts no jobs, but still writes what was appended.
    Appends,
    /// Its files do not change. What is appended nevertheless stays in the buffer.
    Files,
}

fn name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

pub fn files(log: &Writer) -> LogFiles {
    // A segment may be sealed in the buffer only.
    let sealed = log.sealed.iter().filter(|sealed| sealed.path < log.path);
    LogFiles {
        sealed: sealed.map(|sealed| name(&sealed.path)).collect(),
        current: name(&log.path),
        written_bytes: log.chunks.first().map_or(log.used, |chunk| chunk.offset),
    }
}

/// Brings a log to rest, and returns its files once they no longer change. It must be called until then, with whether a
/// job of the log is under way.
pub fn hold(log: &mut Writer, has_job: bool) -> Option<LogFiles> {
    log.hold = if has_job || log.has_pending() { Hold::Appends } else { Hold::Files };
    (log.hold == Hold::Files).then(|| files(log))
}

pub fn resume(log: &mut Writer) {
    log.hold = Hold::Nothing;
}

/// Resumes a log that `hold` has brought to rest in `dir`, which has durable copies of its files. `current` is the copy of
/// the segment that is being written. Returns what is left of the old files: closing them may block.
pub fn resume_in(log: &mut Writer, dir: PathBuf, current: Arc<dyn DiskFile>) -> impl Send + use<> {
    assert_eq!(log.hold, Hold::Files, "the copy is of files that do not change");
    let moved = |path: &Path| dir.join(name(path));
    let mut spares: Vec<_> = log.spares.drain(..).collect();
    for (path, spare) in log.chunks.iter_mut().filter_map(|chunk| chunk.begins.as_mut()) {
        *path = moved(path);
        spares.extend(spare.take());
    }
    log.sealed.iter_mut().for_each(|sealed| sealed.path = segment_path(&dir, sealed.first));
    log.path = moved(&log.path);
    log.retired.clear();
    log.spare_capacity = 0;
    let unsynced = std::mem::replace(&mut log.unsynced, vec![(current.clone(), log.path.clone())]);
    let file = std::mem::replace(&mut log.file, current);
    log.options.dir = dir;
    resume(log);
    (file, unsynced, spares)
}
