//! Blocking jobs that run on other threads: syncing the log, preparing spare segments and retiring old ones.
//!
//! A spare segment is a file of full size whose blocks are allocated, so a full disk is noticed before
//! anything is appended.

use super::disk::{Disk, DiskFile};
use super::{LogError, LogOptions, Lsn, io_error, read_error};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

pub(crate) static ZEROES: [u8; 1 << 18] = [0; 1 << 18];

/// A prepared segment file, named `spare-N`. Its content means nothing.
pub(crate) struct Spare {
    pub file: Arc<dyn DiskFile>,
    pub path: PathBuf,
    pub bytes: u64,
    /// All its blocks have been written at some time.
    pub written: bool,
}

/// Makes the log durable up to an LSN. `run` blocks.
pub struct SyncJob {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) dir: PathBuf,
    /// Oldest first: no frame is durable before all those before it are.
    pub(crate) files: Vec<(Arc<dyn DiskFile>, PathBuf)>,
    pub(crate) sync_dir: bool,
    pub(crate) upto: Lsn,
    /// The last LSN written to the newest file so far. If the job had to wait for a thread, this is beyond
    /// `upto`, and becomes durable too.
    pub(crate) in_file: Arc<AtomicU64>,
    /// Wait for more frames before syncing: see `GROUP_COMMIT_WAIT`.
    pub(crate) waits: bool,
}

/// How long a sync of few frames waits for others to join it. Short against the sync itself, even on a fast device.
const GROUP_COMMIT_WAIT: Duration = Duration::from_micros(100);

/// The result of a `SyncJob`: everything up to an LSN is durable.
#[derive(Debug)]
pub struct SyncDone {
    pub(crate) upto: Lsn,
    pub took: Duration,
}

impl SyncJob {
    /// An error is fatal: a second fdatasync could succeed although the data is lost.
    pub fn run(self) -> Result<SyncDone, LogError> {
        if self.waits {
            std::thread::sleep(GROUP_COMMIT_WAIT);
        }
        let began = Instant::now();
        // Read before the sync begins: frames that are written during it may not be covered.
        let upto = self.upto.max(Lsn(self.in_file.load(Ordering::Acquire)));
        for (file, path) in &self.files {
            file.sync_data().map_err(io_error("syncing", path))?;
        }
        if self.sync_dir {
            self.disk.sync_dir(&self.dir).map_err(io_error("syncing", &self.dir))?;
        }
        Ok(SyncDone { upto, took: began.elapsed() })
    }
}

/// Retires old segments and prepares spare ones. `run` blocks.
pub struct ReserveJob {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) options: LogOptions,
    /// Old segments that are no longer needed. They become spares or are removed.
    pub(crate) retired: Vec<PathBuf>,
    /// A segment whose end will never be written, with the offset at which that begins.
    pub(crate) shortened: Option<(Arc<dyn DiskFile>, PathBuf, u64)>,
    /// The number of spares to make.
    pub(crate) wanted: usize,
    /// Spares are named with the numbers after this one.
    pub(crate) number: u64,
}

/// The result of a `ReserveJob`.
#[derive(Default)]
pub struct ReserveDone {
    pub(crate) spares: Vec<Spare>,
    /// Old segments that it could not retire.
    pub(crate) left: Vec<PathBuf>,
    /// The first thing that has failed.
    pub(crate) error: Option<LogError>,
}

impl ReserveJob {
    /// An error does not affect the data in the log. The caller runs another job later.
    pub fn run(mut self) -> ReserveDone {
        let mut done = ReserveDone::default();
        if let Some((file, path, end)) = self.shortened.take() {
            done.error = file.deallocate_from(end).map_err(io_error("shortening", &path)).err();
        }
        let retired = std::mem::take(&mut self.retired);
        let renames = !retired.is_empty();
        for old in retired {
            match self.retire(&old, done.spares.len() < self.wanted) {
                Ok(spare) => done.spares.extend(spare),
                Err(error) => {
                    done.left.push(old);
                    done.error.get_or_insert(error);
                }
            }
        }
        let dir = &self.options.dir;
        // The renames must be durable first. Otherwise, after a crash, a reused file could reappear under its
        // old name and be mistaken for the old segment.
        if renames && let Err(error) = self.disk.sync_dir(dir).map_err(io_error("syncing", dir)) {
            done.left.extend(done.spares.drain(..).map(|spare| spare.path));
            done.error.get_or_insert(error);
            return done;
        }
        while done.spares.len() < self.wanted {
            let path = self.next_path();
            match prepare(&*self.disk, &self.options, &path) {
                Ok(spare) => done.spares.push(spare),
                // The spares made so far are used; the next job makes the rest.
                Err(error) => {
                    done.error.get_or_insert(error);
                    break;
                }
            }
        }
        done
    }

    /// Makes a spare of an old segment if one is wanted, or removes it.
    fn retire(&mut self, old: &Path, is_wanted: bool) -> Result<Option<Spare>, LogError> {
        let file = match self.disk.open(old) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            file => file.map_err(io_error("opening", old))?,
        };
        let is_full_size = file.size().map_err(read_error(old))? == self.options.segment_bytes;
        // A file with other hard links also belongs to a backup, so it must not change.
        let own = !file.has_other_names().map_err(read_error(old))?;
        if !(is_full_size && own && is_wanted) {
            return self.disk.remove(old).map(|()| None).map_err(io_error("removing", old));
        }
        let path = self.next_path();
        self.disk.rename(old, &path).map_err(io_error("renaming", old))?;
        Ok(Some(Spare { file, path, bytes: self.options.segment_bytes, written: true }))
    }

    fn next_path(&mut self) -> PathBuf {
        self.number += 1;
        spare_path(&self.options.dir, self.number)
    }
}

pub(crate) fn spare_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("spare-{number}"))
}

/// Creates a spare. Neither its name nor its size need be durable: the first sync of its frames makes them so.
pub(crate) fn prepare(disk: &dyn Disk, options: &LogOptions, path: &Path) -> Result<Spare, LogError> {
    let file = disk.create(path).map_err(io_error("creating", path))?;
    let bytes = options.segment_bytes;
    let prepared = file.allocate(bytes).and_then(|allocated| match allocated {
        true => Ok(false),
        false => zero(&*file, bytes).map(|()| true),
    });
    match prepared {
        Ok(written) => Ok(Spare { file, path: path.to_path_buf(), bytes, written }),
        Err(error) => {
            // A half-written file would keep the disk full.
            disk.remove(path).map_err(io_error("removing the unfinished segment", path))?;
            Err(io_error("preparing", path)(error))
        }
    }
}

fn zero(file: &dyn DiskFile, bytes: u64) -> std::io::Result<()> {
    for at in (0..bytes).step_by(ZEROES.len()) {
        let n = (bytes - at).min(ZEROES.len() as u64);
        file.write_at(at, &ZEROES[..n as usize])?;
    }
    file.sync_data()
}

/// The spares that an earlier process has left, and the highest number among them.
pub(crate) fn adopt(disk: &dyn Disk, options: &LogOptions) -> Result<(Vec<Spare>, u64), LogError> {
    let dir = &options.dir;
    let (mut spares, mut last) = (Vec::new(), 0);
    for name in disk.list(dir).map_err(io_error("listing", dir))? {
        let Some(number) = name.strip_prefix("spare-").and_then(|digits| digits.parse::<u64>().ok()) else {
            continue;
        };
        last = last.max(number);
        let path = dir.join(&name);
        let file = disk.open(&path).map_err(io_error("opening", &path))?;
        if file.size().map_err(read_error(&path))? == options.segment_bytes {
            // The earlier process may have ended before its blocks were on the disk.
            file.sync_data().map_err(io_error("syncing", &path))?;
            spares.push(Spare { file, path, bytes: options.segment_bytes, written: false });
        } else {
            disk.remove(&path).map_err(io_error("removing", &path))?;
        }
    }
    Ok((spares, last))
}
