//! The file of the registry's log, which needs no free block of the disk.
//!
//! It is allocated ahead, and so is a spare one. When it is full, a shorter text is written into the spare, and the two
//! exchange their names. So a full disk does not stop the registry, and the registry takes nothing of the room that is
//! kept for others. Must not know what the text says; zeros follow it.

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
    /// Of the text.
    length: usize,
}

impl LogFile {
    /// `text`: what counts of the file.
    pub fn open(path: &Path, text: &[u8]) -> io::Result<LogFile> {
        let file = File::options().write(true).open(path)?;
        // The disk may lack some of it, and a sync alone not notice that: see `binlog::make_durable`.
        let write = || overwrite(&file, text, CAPACITY_MIN_BYTES);
        write().or_else(|_| write())?;
        let opened = LogFile { path: path.to_owned(), file, length: text.len() };
        opened.prepare_spare(CAPACITY_MIN_BYTES);
        Ok(opened)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Bytes that can be appended to a file that has just been opened, without more of the disk.
    pub fn free_bytes(&self) -> usize {
        let size = self.file.metadata().map_or(0, |file| file.len() as usize);
        size.saturating_sub(self.length)
    }

    /// On disk when this returns. After an error it must be called again with the same bytes.
    pub fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, self.length as u64)?;
        self.file.sync_data()?;
        self.length += bytes.len();
        Ok(())
    }

    /// Replaces the text atomically. Otherwise as `append`.
    pub fn replace(&mut self, text: &[u8]) -> io::Result<()> {
        let sync_names = || File::open(atomic_file::directory(&self.path))?.sync_all();
        // If an earlier attempt has failed at its end, the disk may still take the spare for the log.
        sync_names()?;
        let (file, size) = (self.open_spare()?, capacity(text.len()));
        if file.metadata()?.len() > size as u64 {
            file.set_len(size as u64)?;
        }
        overwrite(&file, text, size)?;
        match renameat_with(CWD, self.spare(), CWD, &self.path, RenameFlags::EXCHANGE) {
            // Some file systems cannot do that. The next spare then gets the blocks of the old file, unless others are quicker.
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
        // It is to take the place of the log, which has hashes of passwords.
        spare.set_permissions(self.file.metadata()?.permissions())?;
        Ok(spare)
    }

    fn prepare_spare(&self, size: usize) {
        if let Err(error) = self.open_spare().and_then(|spare| allocate(&spare, size)) {
            tracing::warn!(%error, "no room is kept for the registry: on a full disk, this node's part of it may wait");
        }
    }
}

fn allocate(file: &File, size: usize) -> io::Result<()> {
    Ok(fallocate(file, FallocateFlags::empty(), 0, size as u64)?)
}

/// Leaves the text and zeros in a file, without giving a block away. It grows to `size` if the disk has room.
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
