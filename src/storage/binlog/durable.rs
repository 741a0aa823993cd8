//! Makes the log of an earlier process durable. Recovery does this before it relies on anything that it reads
//! there.
//!
//! A sync alone may do nothing: after a failed sync, Linux marks pages as clean that are only in its cache.
//! So everything that no successful sync is known to have covered is written again first. That is little,
//! because headers and frames record how far syncs had got.

use super::disk::{Disk, DiskFile};
use super::reader::{Segment, segments};
use super::segment::{Cursor, Step, footer_bytes};
use super::{LogError, LogOptions, Lsn, io_error};
use std::io;
use std::ops::Range;
use std::sync::Arc;

const CHUNK_BYTES: usize = 1 << 20;

/// Makes all that can be read of a log durable, and the names of its segments.
pub fn make_durable(disk: &dyn Disk, options: &LogOptions) -> Result<(), LogError> {
    // Go from the newest segment to the oldest, since frames record the durability of earlier ones. `next` is
    // the first LSN of the following segment.
    let (mut synced, mut next) = (Lsn::ZERO, Lsn(u64::MAX));
    for segment in segments(disk, &options.dir)?.iter().rev() {
        let file = disk.open(&segment.path).map_err(io_error("opening", &segment.path))?;
        // A sync that covered the first frame of the next segment also covered all of this one, including its
        // footer.
        let part = if synced < next { unsynced(&file, segment, &mut synced)? } else { 0..0 };
        let write = || write_again(&*file, part.clone()).and_then(|()| file.sync_data());
        // The first sync may only report a failure of the previous process that has not been reported yet.
        write().or_else(|_| write()).map_err(io_error("syncing", &segment.path))?;
        next = segment.first;
    }
    disk.sync_dir(&options.dir).map_err(io_error("syncing", &options.dir))
}

/// The part of a segment that no sync is known to have covered. `synced` is the last LSN that later segments
/// record as durable, and is raised to what this segment records.
fn unsynced(file: &Arc<dyn DiskFile>, segment: &Segment, synced: &mut Lsn) -> Result<Range<u64>, LogError> {
    let Some(header) = &segment.header else { return Ok(0..0) };
    let mut cursor = Cursor::new(file.clone(), segment.path.clone(), header);
    *synced = header.durable.max(*synced);
    let mut starts = vec![cursor.offset];
    while let Step::Frame(frame) = cursor.step()? {
        *synced = frame.header.durable.max(*synced);
        starts.push(cursor.offset);
    }
    let frames_end = cursor.offset;
    let footer = cursor.footer_at(frames_end)?.map_or(0, |footer| footer_bytes(footer.lines.len()));
    let covered = synced.next().0.saturating_sub(header.first.0) as usize;
    let from = match covered {
        // Not even the header.
        0 => 0,
        _ => starts.get(covered).copied().unwrap_or(frames_end),
    };
    Ok(from..frames_end + footer as u64)
}

/// Rewrites this part of a file, so that the next sync writes it even if Linux considers it clean.
fn write_again(file: &dyn DiskFile, part: Range<u64>) -> io::Result<()> {
    let mut bytes = vec![0; CHUNK_BYTES];
    for at in part.clone().step_by(CHUNK_BYTES) {
        let wanted = CHUNK_BYTES.min((part.end - at) as usize);
        let read = file.read_at(at, &mut bytes[..wanted])?;
        file.write_at(at, &bytes[..read])?;
    }
    Ok(())
}
