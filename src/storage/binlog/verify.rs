//! Verifies the segments of a log that is in use. It reads them from the disk: the page cache may still have what the
//! disk has lost, and is needed for other things.

use super::reader::header_at;
use super::segment::{Begun, Cursor, HeaderRead, SegmentHeader, Step, list_segments, segment_path};
use super::{DiskFile, LogError, Lsn, RealDisk, io_error, read_error};
use crate::sectors::Sectors;
use haypile_base::util::locked;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::{Arc, Mutex};

const PACE_EVERY_BYTES: u64 = 256 << 10;

type Pace<'p> = dyn FnMut(u64) -> io::Result<()> + 'p;

/// Verifies the frames up to `durable` in the segment that begins with `first`, unless that is retired. Calls `pace` now
/// and then with the bytes that it has read since. Blocks.
pub fn verify_segment(dir: &Path, first: Lsn, durable: Lsn, pace: &mut Pace<'_>) -> Result<(), LogError> {
    let verified = if first <= durable { verify(dir, first, durable, pace) } else { Ok(()) };
    // A segment loses its name before its file is used again.
    if matches!(segment_path(dir, first).try_exists(), Ok(false)) { Ok(()) } else { verified }
}

fn verify(dir: &Path, first: Lsn, durable: Lsn, pace: &mut Pace<'_>) -> Result<(), LogError> {
    let path = segment_path(dir, first);
    // Opening reads the first pages.
    let sectors = Sectors::open(&path).map_err(|error| match error.raw_os_error() {
        Some(libc::EIO) => read_error(&path)(error),
        _ => io_error("opening", &path)(error),
    });
    let file = Arc::new(Mutex::new(sectors?));
    let HeaderRead::Intact(header) = SegmentHeader::read(&*file, &path)? else {
        return Err(LogError::Damage { path, offset: 0, why: "the segment's header cannot be read".into() });
    };
    let (mut last, mut end) = (durable, u64::MAX);
    if let Some(next) = list_segments(&RealDisk, dir)?.into_iter().find(|next| *next > first) {
        last = last.min(next.before());
        match header_at(&RealDisk, &segment_path(dir, next), next)? {
            // Those in between are retired, and this one is about to be.
            Some(next) if next.previous != header.id => return Ok(()),
            Some(next) if next.begun == Begun::Ahead => end = next.previous_end,
            _ => {}
        }
    }
    let (mut cursor, mut paced) = (Cursor::new(file, path.clone(), &header), 0);
    while cursor.next <= last && cursor.offset < end {
        if !matches!(cursor.step()?, Step::Frame(_)) {
            let why = format!("LSN {} cannot be read", cursor.next.0);
            return Err(LogError::Damage { path, offset: cursor.offset, why });
        }
        if cursor.offset >= paced + PACE_EVERY_BYTES {
            pace(cursor.offset - paced).map_err(io_error("verifying", &path))?;
            paced = cursor.offset;
        }
    }
    Ok(())
}

impl DiskFile for Mutex<Sectors> {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let mut sectors = locked(self);
        let read = sectors.read(offset, buffer.len() as u64)?;
        buffer[..read.len()].copy_from_slice(read);
        Ok(read.len())
    }

    fn size(&self) -> io::Result<u64> {
        Ok(locked(self).len)
    }

    fn has_other_names(&self) -> io::Result<bool> {
        Err(ErrorKind::Unsupported.into())
    }

    fn write_at(&self, _: u64, _: &[u8]) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    fn sync_data(&self) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    fn allocate(&self, _: u64) -> io::Result<bool> {
        Err(ErrorKind::Unsupported.into())
    }
}
