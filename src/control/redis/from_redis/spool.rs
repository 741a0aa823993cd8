//! A byte queue that spills to disk. It holds what a Redis sends while this server cannot take it.
//!
//! The Redis would otherwise buffer that in memory, and close the connection when its limit is reached. The
//! files are unlinked, so their space is freed as soon as they have been read, and after a crash.

use haypile_base::invariant;
use rustix::fs::fstatvfs;
use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::task::{JoinHandle, spawn_blocking};

/// This much is written or read at once. A shorter queue stays in memory.
const PIECE_BYTES: usize = 2 << 20;
/// The length of one file. A longer one would free its space later.
const FILE_BYTES: u64 = 1 << 30;
const FILES_MAX: usize = 256;

/// The queue. No more than a few pieces of it are in memory.
#[derive(Default)]
pub struct Spool {
    /// Where the files are made.
    dir: PathBuf,
    /// The oldest bytes, and how many of them have been taken.
    front: Vec<u8>,
    taken: usize,
    files: VecDeque<SpoolFile>,
    /// The newest bytes.
    back: Vec<u8>,
    /// A piece that is being written or read: one at a time.
    job: Option<JoinHandle<Done>>,
    /// There was no space for the last piece. Nothing more is written until something has been read.
    full: bool,
}

struct SpoolFile {
    file: Arc<File>,
    written: u64,
    read: u64,
}

enum Done {
    Read(io::Result<Vec<u8>>),
    /// The piece, and the file that it was written to.
    Written(Vec<u8>, io::Result<Arc<File>>),
}

impl Spool {
    pub fn new(dir: &Path) -> Spool {
        Spool { dir: dir.to_path_buf(), ..Spool::default() }
    }

    pub(super) fn check(&self) {
        for (at, SpoolFile { read, written, .. }) in self.files.iter().enumerate() {
            invariant!(read < written && (at == 0 || *read == 0), "files are read in order, and then freed");
        }
    }

    /// Whether it takes more bytes now.
    pub fn has_capacity(&self) -> bool {
        self.back.len() < PIECE_BYTES
    }

    pub fn is_empty(&self) -> bool {
        self.taken == self.front.len() && self.back.is_empty() && self.files.is_empty() && self.job.is_none()
    }

    /// Bytes on disk.
    pub fn stored_bytes(&self) -> u64 {
        self.files.iter().map(|of| of.written - of.read).sum()
    }

    pub fn push(&mut self, bytes: &[u8]) {
        self.back.extend_from_slice(bytes);
    }

    /// Takes the oldest bytes, at most so many. Empty if they are not in memory yet.
    pub fn take(&mut self, bytes_max: usize) -> &[u8] {
        if self.taken == self.front.len() && self.files.is_empty() && self.job.is_none() {
            self.front.clear();
            std::mem::swap(&mut self.front, &mut self.back);
            (self.taken, self.full) = (0, false);
        }
        let from = self.taken;
        self.taken = self.front.len().min(from + bytes_max);
        &self.front[from..self.taken]
    }

    /// Moves pieces to and from the disk. True if there was any progress.
    ///
    /// # Errors
    /// Bytes on disk cannot be read: the queue is of no use any more.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        let mut progress = false;
        loop {
            if self.job.is_none() {
                self.job = self.next_job();
            }
            let Some(job) = &mut self.job else { return Ok(progress) };
            let Poll::Ready(done) = Pin::new(job).poll(cx) else { return Ok(progress) };
            self.job = None;
            self.finish(done.map_err(io::Error::other)?)?;
            progress = true;
        }
    }

    fn next_job(&mut self) -> Option<JoinHandle<Done>> {
        if self.taken == self.front.len()
            && let Some(oldest) = self.files.front()
        {
            let (file, from, upto) = (oldest.file.clone(), oldest.read, oldest.written);
            return Some(spawn_blocking(move || Done::Read(read_piece(&file, from, upto))));
        }
        if self.full || self.back.len() < PIECE_BYTES {
            return None;
        }
        let piece = std::mem::replace(&mut self.back, Vec::with_capacity(PIECE_BYTES));
        let newest = self.files.back().filter(|newest| newest.written < FILE_BYTES);
        let newest = newest.map(|newest| (newest.file.clone(), newest.written));
        let (dir, stored, more) = (self.dir.clone(), self.stored_bytes(), self.files.len() < FILES_MAX);
        Some(spawn_blocking(move || {
            let file = match newest {
                None if !more => Err(io::ErrorKind::QuotaExceeded.into()),
                None => create(&dir).map(|file| (Arc::new(file), 0)),
                Some(newest) => Ok(newest),
            };
            let written = file.and_then(|(file, at)| write_piece(&file, &piece, at, stored).map(|()| file));
            Done::Written(piece, written)
        }))
    }

    fn finish(&mut self, done: Done) -> io::Result<()> {
        match done {
            Done::Read(piece) => {
                (self.front, self.taken, self.full) = (piece?, 0, false);
                let oldest = self.files.front_mut().expect("it was read from");
                oldest.read += self.front.len() as u64;
                if oldest.read == oldest.written {
                    self.files.pop_front();
                }
            }
            Done::Written(piece, Ok(file)) => {
                let bytes = piece.len() as u64;
                match self.files.back_mut().filter(|newest| Arc::ptr_eq(&newest.file, &file)) {
                    Some(newest) => newest.written += bytes,
                    None => self.files.push_back(SpoolFile { file, written: bytes, read: 0 }),
                }
            }
            Done::Written(mut piece, Err(error)) => {
                tracing::warn!(%error, stored_bytes = self.stored_bytes(), "no disk space for what the Redis sends: it has to wait");
                piece.append(&mut self.back);
                (self.back, self.full) = (piece, true);
            }
        }
        Ok(())
    }
}

fn create(dir: &Path) -> io::Result<File> {
    let path = dir.join("redis-spool");
    let file = File::options().read(true).write(true).create(true).truncate(true).open(&path)?;
    fs::remove_file(&path)?;
    Ok(file)
}

/// `stored`: bytes of the queue that are on disk. Twice as much must stay free, because this server is going to store
/// them again, in its logs and in RocksDB.
fn write_piece(file: &File, piece: &[u8], at: u64, stored: u64) -> io::Result<()> {
    let disk = fstatvfs(file)?;
    if disk.f_bavail.saturating_mul(disk.f_frsize) < 2 * (stored + piece.len() as u64) {
        return Err(io::ErrorKind::StorageFull.into());
    }
    file.write_all_at(piece, at)
}

fn read_piece(file: &File, from: u64, upto: u64) -> io::Result<Vec<u8>> {
    let mut piece = vec![0; (upto - from).min(PIECE_BYTES as u64) as usize];
    file.read_exact_at(&mut piece, from)?;
    Ok(piece)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;

    /// Passes so many bytes through a queue, of which at most `ahead` are in it at a time. Returns the most that was on
    /// disk.
    async fn pass(spool: &mut Spool, count: usize, ahead: usize) -> u64 {
        let byte = |at: usize| (at * 31 % 251) as u8;
        let (mut pushed, mut taken, mut stored) = (0, 0, 0);
        while taken < count {
            while pushed < count.min(taken + ahead) && spool.has_capacity() {
                let more = (count - pushed).min(70_001);
                spool.push(&(pushed..pushed + more).map(byte).collect::<Vec<_>>());
                pushed += more;
            }
            poll_fn(|cx| spool.poll(cx).map(Poll::Ready).unwrap_or_else(|error| panic!("{error}"))).await;
            stored = stored.max(spool.stored_bytes());
            if pushed == count || pushed >= taken + ahead || spool.full {
                let bytes = spool.take(50_000);
                assert!(
                    bytes.iter().enumerate().all(|(at, came)| *came == byte(taken + at)),
                    "behind {taken}"
                );
                taken += bytes.len();
            }
            tokio::task::yield_now().await;
        }
        assert!(spool.is_empty() && spool.stored_bytes() == 0);
        stored
    }

    fn run(test: impl AsyncFnOnce(Spool, &Path)) {
        let dir = tempfile::tempdir().expect("a directory");
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        runtime.block_on(test(Spool::new(dir.path()), dir.path()));
    }

    #[test]
    fn what_goes_in_comes_out_and_leaves_no_file() {
        run(async |mut spool, dir| {
            assert_eq!(pass(&mut spool, 3 * PIECE_BYTES, PIECE_BYTES / 2).await, 0, "it fits into memory");
            assert!(pass(&mut spool, 10 * PIECE_BYTES, 10 * PIECE_BYTES).await > 6 * PIECE_BYTES as u64);
            assert_eq!(fs::read_dir(dir).expect("it is there").count(), 0);
        });
    }

    #[test]
    fn nothing_is_lost_when_the_disk_is_full() {
        run(async |mut spool, dir| {
            spool.dir = dir.join("missing");
            assert_eq!(pass(&mut spool, 6 * PIECE_BYTES, 6 * PIECE_BYTES).await, 0);
        });
    }
}
