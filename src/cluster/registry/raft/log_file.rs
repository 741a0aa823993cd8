//! The file of the registry's Raft log, which can be written on a full disk.
//!
//! The file is allocated in advance, and so is a spare. When the file is full, a compacted log is written
//! into the spare, and the two swap names. So a full disk does not stop the registry, and the registry does
//! not use the reserve that is kept for other files. The content is opaque here, and is followed by zeros.

use haypile_base::util::atomic_file;
use rustix::fs::{CWD, FallocateFlags, RenameFlags, fallocate, renameat_with};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const CAPACITY_MIN_BYTES: usize = 1 << 20;

/// The size of a file that begins with a text of this length.
pub fn capacity(length: usize) -> usize {
    CAPACITY_MIN_BYTES.max((2 * length).next_power_of_two())
}

pub struct LogFile {
    path: PathBuf,
    file: File,
    /// The length of the content.
    length: usize,
}

impl LogFile {
    /// `text` is the valid part of the file's content.
    pub fn open(path: &Path, text: &[u8]) -> io::Result<LogFile> {
        let file = File::options().write(true).open(path)?;
        // After a failed sync the disk may lack data that the page cache has, so write it again (see
        // `binlog::make_durable`).
        let write = || overwrite(&file, text, CAPACITY_MIN_BYTES);
        write().or_else(|_| write())?;
        let opened = LogFile { path: path.to_owned(), file, length: text.len() };
        opened.prepare_spare(CAPACITY_MIN_BYTES);
        Ok(opened)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// How many bytes can be appended to a newly opened file without allocating disk space.
    pub fn free_bytes(&self) -> usize {
        let size = self.file.metadata().map_or(0, |file| file.len() as usize);
        size.saturating_sub(self.length)
    }

    /// Appends and syncs. After an error it must be called again with the same bytes.
    pub fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, self.length as u64)?;
        self.file.sync_data()?;
        self.length += bytes.len();
        Ok(())
    }

    /// Replaces the content atomically, with the same guarantees as `append`.
    pub fn replace(&mut self, text: &[u8]) -> io::Result<()> {
        let sync_names = || File::open(atomic_file::directory(&self.path))?.sync_all();
        // If an earlier attempt failed at its last step, the directory on disk may still name the spare as
        // the log.
        sync_names()?;
        let (file, size) = (self.open_spare()?, capacity(text.len()));
        if file.metadata()?.len() > size as u64 {
            file.set_len(size as u64)?;
        }
        overwrite(&file, text, size)?;
        match renameat_with(CWD, self.spare(), CWD, &self.path, RenameFlags::EXCHANGE) {
            // Some file systems cannot exchange names. The next spare then gets the blocks of the old file,
            // unless another file takes them first.
            Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => fs::rename(self.spare(), &self.path)?,
            exchanged => exchanged?,
        }
        sync_names()?;
        (self.file, self.length) = (file, text.len());
        self.prepare_spare(size);
        Ok(())
    }

    fn spare(&self) -> PathBuf {
        self.path.with_extension("spare")
    }

    fn open_spare(&self) -> io::Result<File> {
        let spare = File::options().write(true).create(true).truncate(false).open(self.spare())?;
        // The spare will become the log, which contains password hashes.
        spare.set_permissions(self.file.metadata()?.permissions())?;
        Ok(spare)
    }

    fn prepare_spare(&self, size: usize) {
        if let Err(error) = self.open_spare().and_then(|spare| allocate(&spare, size)) {
            tracing::warn!(%error, "no disk space is reserved for the registry: on a full disk, this node's part of it may wait");
        }
    }
}

fn allocate(file: &File, size: usize) -> io::Result<()> {
    Ok(fallocate(file, FallocateFlags::empty(), 0, size as u64)?)
}

/// Overwrites a file with the text and zeros, without freeing any block. The file grows to `size` if the disk
/// has space.
fn overwrite(file: &File, text: &[u8], size: usize) -> io::Result<()> {
    let rest = (file.metadata()?.len() as usize).saturating_sub(text.len());
    file.write_all_at(text, 0)?;
    match file.write_all_at(&vec![0; rest], text.len() as u64) {
        // In a copy of the directory, the zeros may be a hole.
        Err(error) if atomic_file::is_full(&error) => file.set_len(text.len() as u64)?,
        zeroed => zeroed?,
    }
    if let Err(error) = allocate(file, size) {
        tracing::debug!(%error, "the registry's log is not allocated ahead: it grows as it is written");
    }
    file.sync_all()
}
