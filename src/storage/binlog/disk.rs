//! The file system behind a trait, so that tests can simulate a power failure (`sim.rs`). All calls block.

use rustix::fs::{FallocateFlags, IFlags, fallocate, ioctl_getflags, ioctl_setflags};
use rustix::io::{Errno, pwritev, retry_on_intr};
use std::fs::{self, File, OpenOptions};
use std::hash::{BuildHasher, Hasher, RandomState};
use std::io::{self, IoSlice};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;

/// A directory tree. Changes of names are durable only after `sync_dir`.
pub trait Disk: Send + Sync {
    /// A new empty file; an old one of that name is emptied.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;
    /// Replaces `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// The names of the files in a directory, which is created if it does not exist.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// A random number, unique over all machines.
    fn random(&self) -> u64;
}

/// An open file. Writes are durable only after `sync_data`.
pub trait DiskFile: Send + Sync {
    /// Writes all of it.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// The same for pieces that follow each other, in one write.
    fn write_pieces_at(&self, offset: u64, pieces: [&[u8]; 3]) -> io::Result<()> {
        self.write_at(offset, &pieces.concat())
    }
    /// Fills the buffer as far as the file goes. Returns the number of bytes read.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize>;
    fn sync_data(&self) -> io::Result<()>;
    /// Extends an empty file to this length and allocates its blocks, so that writes within it need no more
    /// space. Returns false, and leaves the file unchanged, if the file system cannot do that.
    fn allocate(&self, bytes: u64) -> io::Result<bool>;
    /// Gives back the blocks from this offset on, if the file system can. The length stays, and they read as zeroes.
    fn deallocate_from(&self, _offset: u64) -> io::Result<()> {
        Ok(())
    }
    fn size(&self) -> io::Result<u64>;
    /// Whether it has hard links beside its name.
    fn has_other_names(&self) -> io::Result<bool>;
}

/// The machine's own file system.
pub struct RealDisk;

impl Disk for RealDisk {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(path)?;
        // By default, btrfs allocates new space for each overwrite. Other file systems refuse the flag and do
        // not need it.
        if let Ok(flags) = ioctl_getflags(&file) {
            let _elsewhere = ioctl_setflags(&file, flags | IFlags::NOCOW);
        }
        Ok(Arc::new(file))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(OpenOptions::new().read(true).write(true).open(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        haypile_base::util::files::create_dirs(dir)?;
        let names = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        names.collect()
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        haypile_base::util::files::sync_dir(dir)
    }

    fn random(&self) -> u64 {
        // Each thread's first RandomState gets its keys from the system's random source, and every next one other
        // keys.
        let mut hasher = RandomState::new().build_hasher();
        hasher.write_u32(std::process::id());
        hasher.finish()
    }
}

impl DiskFile for File {
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn write_pieces_at(&self, offset: u64, pieces: [&[u8]; 3]) -> io::Result<()> {
        let done = retry_on_intr(|| pwritev(self, &pieces.map(IoSlice::new), offset))?;
        if done < pieces.iter().map(|piece| piece.len()).sum() {
            // A short write does not report its cause. Writing the rest either succeeds or returns the error.
            self.write_all_at(&pieces.concat()[done..], offset + done as u64)?;
        }
        Ok(())
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let mut filled = 0;
        while filled < buffer.len() {
            match FileExt::read_at(self, &mut buffer[filled..], offset + filled as u64) {
                Ok(0) => break,
                Ok(n) => filled += n,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }
        Ok(filled)
    }

    fn sync_data(&self) -> io::Result<()> {
        File::sync_data(self)
    }

    fn allocate(&self, bytes: u64) -> io::Result<bool> {
        match fallocate(self, FallocateFlags::empty(), 0, bytes) {
            Ok(()) => Ok(true),
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    fn deallocate_from(&self, offset: u64) -> io::Result<()> {
        let (hole, bytes) = (FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, self.size()? - offset);
        match fallocate(self, hole, offset, bytes) {
            Ok(()) | Err(Errno::OPNOTSUPP) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn has_other_names(&self) -> io::Result<bool> {
        Ok(self.metadata()?.nlink() > 1)
    }
}
