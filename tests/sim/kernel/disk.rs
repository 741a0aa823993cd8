//! What a machine's disk may lose. The real files are its page cache; this remembers how to undo what is not synced.
//!
//! Contents are lost by sectors, in any order. A name is durable once its directory is synced, and the others are lost
//! from some moment on. A sync can fail as on Linux: what it should have written can still be read, and no later sync
//! writes it.

use super::sys;
use fastrand::Rng;
use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

const SECTOR: usize = 512;
const PAGE: u64 = 4096;

#[derive(Default)]
pub struct Disk {
    /// In bytes. `None`: enough.
    pub room: Option<u64>,
    /// Overwriting takes room too, as on btrfs.
    pub copies_on_write: bool,
    /// By inode.
    unsynced: BTreeMap<u64, Unsynced>,
    names: Vec<NameChange>,
}

struct Unsynced {
    file: File,
    durable_len: u64,
    /// By offset.
    pages: BTreeMap<u64, Page>,
}

struct Page {
    /// Zeros follow.
    durable: Vec<u8>,
    /// False after a failed sync.
    is_dirty: bool,
}

pub enum Harm {
    /// This bit of a byte.
    Flip(u8),
    /// A page.
    Zero,
}

pub enum NameChange {
    Created(PathBuf),
    /// With the file; `None` for a directory.
    Removed(PathBuf, Option<File>),
    /// With the file that had the new name.
    Renamed(PathBuf, PathBuf, Option<File>),
}

impl NameChange {
    fn paths(&self) -> [&Path; 2] {
        match self {
            NameChange::Created(path) | NameChange::Removed(path, _) => [path, path],
            NameChange::Renamed(from, to, _) => [from, to],
        }
    }

    fn undo(self) -> io::Result<()> {
        let bring_back = |mut file: File, path: &Path| {
            // `io::copy` would fail when a signal interrupts it, such as that of a killed child.
            let mut bytes = Vec::new();
            sys::link(&file, path).or_else(|_| {
                io::Read::read_to_end(&mut file, &mut bytes).and_then(|_| fs::write(path, bytes))
            })
        };
        match self {
            NameChange::Created(path) if fs::symlink_metadata(&path)?.is_dir() => fs::remove_dir_all(path),
            NameChange::Created(path) => fs::remove_file(path),
            NameChange::Removed(path, None) => fs::create_dir(path),
            NameChange::Removed(path, Some(file)) => bring_back(file, &path),
            NameChange::Renamed(from, to, replaced) => {
                fs::rename(&to, from)?;
                replaced.map_or(Ok(()), |file| bring_back(file, &to))
            }
        }
    }
}

/// As `Path::starts_with`, which is far slower, for canonical paths.
fn is_within(path: &Path, top: &Path) -> bool {
    let rest = path.as_os_str().as_encoded_bytes().strip_prefix(top.as_os_str().as_encoded_bytes());
    matches!(rest, Some([] | [b'/', ..]))
}

pub fn allocated(file: &Metadata) -> u64 {
    file.blocks() * SECTOR as u64
}

/// Copies a directory. Runs of zeros become holes, since most of a new log is that.
pub fn snapshot(from: &Path, to: &Path) -> io::Result<()> {
    const RUN: u64 = 16 * PAGE;
    if from.is_dir() {
        fs::create_dir(to)?;
        let mut names =
            fs::read_dir(from)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
        names.sort();
        return names.iter().try_for_each(|name| snapshot(&from.join(name), &to.join(name)));
    }
    let (file, copy) = (File::open(from)?, File::create(to)?);
    let (len, zeros, mut bytes) = (file.metadata()?.len(), vec![0; RUN as usize], vec![0; RUN as usize]);
    for offset in (0..len).step_by(RUN as usize) {
        let run = &mut bytes[..RUN.min(len - offset) as usize];
        file.read_exact_at(run, offset)?;
        if *run != zeros[..run.len()] {
            copy.write_all_at(run, offset)?;
        }
    }
    copy.set_len(len)
}

impl Disk {
    /// Takes what a file needs to have room up to `end`. If that is too much, returns how far it can get.
    pub fn allocate(&mut self, file: &Metadata, end: u64) -> u64 {
        let Some(room) = &mut self.room else { return end };
        let taken = end.next_multiple_of(PAGE).saturating_sub(allocated(file)).min(*room / PAGE * PAGE);
        *room -= taken;
        end.min(allocated(file) + taken)
    }

    /// Returns how many of the bytes fit.
    pub fn allocate_write(&mut self, file: &Metadata, from: u64, len: u64) -> u64 {
        match &mut self.room {
            Some(room) if self.copies_on_write => {
                let fitting = len.min(*room);
                *room -= fitting;
                fitting
            }
            _ => self.allocate(file, from + len).saturating_sub(from),
        }
    }

    pub fn free(&mut self, bytes: u64) {
        self.room = self.room.map(|room| room + bytes);
    }

    /// Before these bytes are written or cut off, or the length changes.
    pub fn will_change(&mut self, file: &File, from: u64, to: u64) -> io::Result<()> {
        let status = file.metadata()?;
        let unsynced = match self.unsynced.entry(status.ino()) {
            std::collections::btree_map::Entry::Occupied(known) => known.into_mut(),
            std::collections::btree_map::Entry::Vacant(new) => {
                let file = File::options()
                    .read(true)
                    .write(true)
                    .open(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
                new.insert(Unsynced { file, durable_len: status.len(), pages: BTreeMap::new() })
            }
        };
        for offset in (from / PAGE * PAGE..to).step_by(PAGE as usize).filter(|_| from < to) {
            if let Some(page) = unsynced.pages.get_mut(&offset) {
                page.is_dirty = true;
                continue;
            }
            let mut durable =
                vec![0; unsynced.durable_len.min(status.len()).saturating_sub(offset).min(PAGE) as usize];
            unsynced.file.read_exact_at(&mut durable, offset)?;
            unsynced.pages.insert(offset, Page { durable, is_dirty: true });
        }
        Ok(())
    }

    pub fn sync_file(&mut self, file: &Metadata, fails: bool) {
        let Some(unsynced) = self.unsynced.get_mut(&file.ino()) else { return };
        if fails {
            return unsynced.pages.values_mut().for_each(|page| page.is_dirty = false);
        }
        unsynced.durable_len = file.len();
        unsynced.pages.retain(|offset, page| !page.is_dirty && *offset < file.len());
        if unsynced.pages.is_empty() {
            self.unsynced.remove(&file.ino());
        }
    }

    pub fn sync_all(&mut self) {
        self.unsynced.clear();
        self.names.clear();
    }

    /// Changes what is on the disk, and in the cache too. Does nothing where the file has no synced page.
    pub fn damage(&self, path: &Path, offset: u64, harm: Harm) -> io::Result<()> {
        let file = match File::options().read(true).write(true).open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            file => file?,
        };
        let (status, start) = (file.metadata()?, offset / PAGE * PAGE);
        if offset >= status.len()
            || self.unsynced.get(&status.ino()).is_some_and(|of| of.pages.contains_key(&start))
        {
            return Ok(());
        }
        let mut page = vec![0; (status.len() - start).min(PAGE) as usize];
        if let Harm::Flip(bit) = harm {
            file.read_exact_at(&mut page, start)?;
            page[(offset - start) as usize] ^= 1 << bit;
        }
        file.write_all_at(&page, start)
    }

    pub fn change_name(&mut self, change: NameChange) {
        self.names.push(change);
    }

    /// Also makes the earlier changes durable without which those in the directory would make no sense.
    pub fn sync_directory(&mut self, directory: &Path) {
        let mut durable: Vec<PathBuf> = Vec::new();
        for at in (0..self.names.len()).rev() {
            let is_needed = |path: &&Path| {
                path.parent() == Some(directory)
                    || durable.iter().any(|later| is_within(later, path) || is_within(path, later))
            };
            if self.names[at].paths().iter().any(is_needed) {
                durable.extend(self.names.remove(at).paths().map(Path::to_owned));
            }
        }
    }

    pub fn cut_power(&mut self, rng: &mut Rng) -> io::Result<()> {
        // Inode numbers could differ between two runs, but not their order.
        std::mem::take(&mut self.unsynced).into_values().try_for_each(|unsynced| unsynced.lose_some(rng))?;
        let kept = if rng.bool() { 0 } else { rng.usize(..=self.names.len()) };
        for change in std::mem::take(&mut self.names).into_iter().skip(kept).rev() {
            match change.undo() {
                // Another machine has removed it.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                undone => undone?,
            }
        }
        Ok(())
    }
}

impl Unsynced {
    fn lose_some(self, rng: &mut Rng) -> io::Result<()> {
        let (cached_len, lost_share) =
            (self.file.metadata()?.len(), [1.0, 1.0, 0.5, 0.1, 0.0][rng.usize(..5)]);
        let len = match rng.f64() < lost_share {
            true if cached_len > self.durable_len && rng.bool() => rng.u64(self.durable_len..cached_len),
            true => self.durable_len,
            false => cached_len,
        };
        for (offset, Page { mut durable, is_dirty }) in self.pages {
            durable.resize(PAGE as usize, 0);
            for (offset, sector) in (offset..len).step_by(SECTOR).zip(durable.chunks(SECTOR)) {
                let was_cut_off = len > cached_len && offset + SECTOR as u64 > cached_len;
                if !is_dirty || was_cut_off || rng.f64() < lost_share {
                    self.file.write_all_at(sector, offset)?;
                }
            }
        }
        self.file.set_len(len)
    }
}
