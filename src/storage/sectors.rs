//! Reads a file from its disk, past the page cache where the file system allows that: the cache may have a good copy of
//! a bad sector, and clients need it for other things.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

const PAGE_BYTES: usize = 4096;
pub const WINDOW_BYTES: usize = 256 << 10;
/// With more unreadable pages in a row, the disk has failed rather than some of its sectors.
const BAD_PAGES_MAX: usize = 32;
const TRIES: usize = 3;

pub struct Sectors {
    file: File,
    pub len: u64,
    buffer: Vec<u8>,
    /// The offsets in the file of what the buffer has.
    window: std::ops::Range<u64>,
}

impl Sectors {
    pub fn open(path: &Path) -> io::Result<Sectors> {
        let open = |flags| {
            let file = File::options().read(true).custom_flags(flags).open(path)?;
            let mut sectors = Sectors { len: file.metadata()?.len(), file, buffer: Vec::new(), window: 0..0 };
            sectors.read(0, 1)?;
            Ok::<_, io::Error>(sectors)
        };
        match open(libc::O_DIRECT) {
            Err(error) if error.kind() == ErrorKind::InvalidInput => open(0),
            opened => opened,
        }
    }

    /// Returns fewer bytes at the end of the file. A page that the disk cannot read has zeros, which no checksum accepts.
    pub fn read(&mut self, offset: u64, len: u64) -> io::Result<&[u8]> {
        let (offset, end) = (offset.min(self.len), offset.saturating_add(len).min(self.len));
        if offset == end {
            return Ok(&[]);
        }
        if offset < self.window.start || end > self.window.end {
            let start = offset - offset % PAGE_BYTES as u64;
            let end = end.max(start + WINDOW_BYTES as u64).min(self.len);
            self.window = 0..0;
            self.load(start, ((end - start) as usize).next_multiple_of(PAGE_BYTES))?;
            self.window = start..end;
        }
        let from = self.buffer.as_ptr().align_offset(PAGE_BYTES) + (offset - self.window.start) as usize;
        Ok(&self.buffer[from..from + (end - offset) as usize])
    }

    fn load(&mut self, start: u64, len: usize) -> io::Result<()> {
        if self.buffer.len() < len + PAGE_BYTES {
            self.buffer = vec![0; len + PAGE_BYTES];
        }
        let aligned = self.buffer.as_ptr().align_offset(PAGE_BYTES);
        let pages = &mut self.buffer[aligned..aligned + len];
        let is_read = |pages: &mut [u8], at: u64| match self.file.read_at(pages, at) {
            Ok(read) => Ok(read == pages.len() || at + read as u64 >= self.len),
            Err(error) if error.raw_os_error() == Some(libc::EIO) => Ok(false),
            Err(error) => Err(error),
        };
        if is_read(pages, start)? {
            return Ok(());
        }
        let mut bad_pages = 0;
        'pages: for (page, at) in pages.chunks_mut(PAGE_BYTES).zip((start..).step_by(PAGE_BYTES)) {
            for _ in 0..TRIES {
                if is_read(page, at)? {
                    bad_pages = 0;
                    continue 'pages;
                }
            }
            page.fill(0);
            bad_pages += 1;
            if bad_pages > BAD_PAGES_MAX || (bad_pages * PAGE_BYTES) as u64 >= self.len {
                return Err(io::Error::from_raw_os_error(libc::EIO));
            }
        }
        Ok(())
    }
}
