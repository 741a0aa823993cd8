//! Uploads the log of one shard to the archive, piece by piece.

use super::links::{self, Links};
use super::location::Location;
use super::names::{self, PieceName};
use haypile_base::clock::now_ms;
use haypile_base::{invariant, sometimes};
use haypile_storage::binlog::growing::GrowingSegment;
use haypile_storage::binlog::segment::{Begun, SegmentHeader};
use haypile_storage::binlog::{LogError, Lsn, Segment};
use haypile_storage::store::effects::Origin;
use std::path::Path;
use std::time::{Duration, Instant};

/// A piece is about as large as can be sent in this time, between these sizes: a cut connection loses all of one.
const PIECE_TIME: Duration = Duration::from_secs(2);
const PIECE_BYTES_MIN: u64 = 1 << 20;
const PIECE_BYTES_MAX: u64 = 16 << 20;
/// A clock that is set back by less only moves some moments.
pub(super) const CLOCK_STEP_MS: u64 = 1_000;

pub struct LogCopy {
    links: Links,
    /// The segment of which the archive has a part.
    open: Option<GrowingSegment>,
    /// The length of that part, as far as the store has confirmed it.
    stored_bytes: u64,
    /// The bytes sent since the last call of `take_sent_bytes`.
    sent_bytes: u64,
    /// Why the rest of a segment cannot be sent.
    damage: Option<LogError>,
    /// The size of the next piece, about.
    piece_bytes: u64,
}

/// Whether this record says that files of another node or shard are part of the data from here on: the log does not have
/// what is in them.
pub fn adopts_files(body: &[u8]) -> bool {
    body.get(1) == Some(&Origin::COPY.0)
}

/// None: it cannot be read. Then `damage` says why.
fn readable<T>(read: Result<T, LogError>, damage: &mut Option<LogError>) -> Result<Option<T>, String> {
    match read {
        Err(error) if error.unreadable().is_some() => {
            *damage = Some(error);
            Ok(None)
        }
        read => read.map(Some).map_err(|error| error.to_string()),
    }
}

/// The pieces need not begin at 0: those of an old segment may be being removed.
fn join_up_to(mut pieces: Vec<PieceName>, end: u64) -> bool {
    pieces.sort_unstable();
    let join =
        |upto: u64, piece: &PieceName| (piece.offset <= upto).then(|| upto.max(piece.offset + piece.bytes));
    pieces.first().is_none_or(|first| pieces.iter().try_fold(first.offset, join) >= Some(end))
}

impl LogCopy {
    pub fn new(links: Links) -> LogCopy {
        LogCopy {
            links,
            open: None,
            stored_bytes: 0,
            sent_bytes: 0,
            damage: None,
            piece_bytes: PIECE_BYTES_MIN,
        }
    }

    /// Goes on with these links, which are others if the shard has moved to another disk.
    pub fn follow(&mut self, links: Links) {
        if links != self.links {
            (self.links, self.open) = (links, None);
        }
    }

    pub fn take_sent_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.sent_bytes)
    }

    /// The damage that the last `send` has met. The next one goes on behind it, if the log has another segment then.
    pub fn take_damage(&mut self) -> Option<LogError> {
        self.damage.take()
    }

    /// Sends what is new, up to this LSN. `wants_base` is called first wherever a restore from an older base
    /// could not replay past this point.
    pub async fn send(
        &mut self,
        location: &Location,
        upto: Lsn,
        wants_base: &dyn Fn() -> Result<(), String>,
    ) -> Result<(), String> {
        let all = self.links.segments().map_err(|error| error.to_string())?;
        for (at, Segment { path, header, .. }) in all.iter().enumerate() {
            let next = all.get(at + 1);
            let id = header.as_ref().map(|header| header.id);
            // After a torn header, earlier versions did not write where the segment before has ended.
            let continued = next
                .and_then(|next| next.header.as_ref())
                .filter(|next| Some(next.previous) == id && next.previous_end > 0);
            let upto = next.map_or(upto, |next| upto.min(next.first.before()));
            let sent = match header {
                Some(header) => self.send_segment(location, path, header, continued, upto, wants_base).await,
                None => {
                    let why = "the segment's header cannot be read".into();
                    self.damage = Some(LogError::Damage { path: path.clone(), offset: 0, why });
                    Ok(false)
                }
            };
            let is_whole = match sent {
                Ok(is_whole) => is_whole,
                Err(why) => {
                    // The next attempt asks the store how much of the last piece has arrived.
                    self.open = None;
                    // The log was given up meanwhile: the archive goes on from the next base.
                    return if path.exists() { Err(why) } else { Ok(()) };
                }
            };
            if next.is_none() {
                break;
            }
            let is_gap = continued.is_none_or(|next| next.begun == Begun::Ahead) || self.damage.is_some();
            if is_gap {
                wants_base()?;
            }
            if !is_whole && !is_gap {
                invariant!(
                    next.is_some_and(|next| upto < next.first.before()),
                    "the archive gets past {path:?} once all its records are stable"
                );
                break;
            }
            if let (Some(header), Some(next), false) = (header, continued, is_gap) {
                sometimes!(ArchiveAtCutSegment, next.begun == Begun::Cut);
                invariant!(
                    join_up_to(
                        PieceName::among(&location.list(&names::segment(header)).await?),
                        next.previous_end
                    ),
                    "a segment is let go only when its pieces in the archive join without a gap: {path:?}"
                );
            }
            self.open = None;
            links::remove(path).map_err(|error| error.to_string())?;
            if self.damage.is_some() {
                break;
            }
        }
        Ok(())
    }

    /// Returns whether the archive has all of it, and there will be no more.
    async fn send_segment(
        &mut self,
        location: &Location,
        path: &Path,
        header: &SegmentHeader,
        next: Option<&SegmentHeader>,
        upto: Lsn,
        wants_base: &dyn Fn() -> Result<(), String>,
    ) -> Result<bool, String> {
        let segment = names::segment(header);
        if self.open.as_ref().is_none_or(|open| open.header.id != header.id) {
            let pieces = PieceName::among(&location.list(&segment).await?);
            location.sync(&segment).await?;
            let copied = pieces.iter().map(|piece| piece.offset + piece.bytes).max().unwrap_or(0);
            if next.is_some_and(|next| copied > next.previous_end) {
                return Ok(true);
            }
            sometimes!(ArchiveResumedInSegment, copied > 0);
            let opened = GrowingSegment::open(path, header.clone(), copied);
            let Some(open) = readable(opened, &mut self.damage)? else { return Ok(false) };
            (self.open, self.stored_bytes) = (Some(open), copied);
        }
        let Some(open) = &mut self.open else { return Ok(false) };
        loop {
            let mut has_files = false;
            let piece = open.piece(upto, next, self.piece_bytes, &mut |body| has_files |= adopts_files(body));
            let Some(Some(piece)) = readable(piece, &mut self.damage)? else { return Ok(false) };
            invariant!(
                piece.offset == self.stored_bytes,
                "a piece of {segment} begins at {}, where the last one has ended",
                self.stored_bytes
            );
            invariant!(piece.is_last || !piece.bytes.is_empty(), "each piece of {segment} makes progress");
            // The clock may have jumped ahead and back between two looks at it.
            if has_files || open.take_latest_ms() > now_ms() + CLOCK_STEP_MS {
                wants_base()?;
            }
            if !piece.bytes.is_empty() {
                let (bytes, began) = (piece.bytes.len() as u64, Instant::now());
                // One that was given up may still arrive. It must not replace a longer one of the same name.
                self.piece_bytes = bytes.min(PIECE_BYTES_MIN);
                sometimes!(ArchivePieceUnderWay, piece.offset > 0);
                location.put(&names::piece(&segment, piece.offset, piece.time_ms), piece.bytes).await?;
                self.sent_bytes += bytes;
                self.stored_bytes += bytes;
                let fitting = bytes as f64 * PIECE_TIME.div_duration_f64(began.elapsed());
                self.piece_bytes = (fitting as u64).min(4 * bytes).clamp(PIECE_BYTES_MIN, PIECE_BYTES_MAX);
            }
            if piece.is_last {
                return Ok(true);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_base::slot::ShardId;
    use haypile_storage::binlog::segment::segment_path;
    use haypile_storage::binlog::{FrameMeta, LogOptions, RealDisk, Writer, open};
    use rustix::fs::{CWD, Mode, mkfifoat};
    use std::cell::Cell;
    use std::fs::{self, File};
    use std::os::unix::fs::FileExt;
    use std::sync::Arc;

    /// Each call begins a segment. Of three frames the second begins before the last page, which the next
    /// call would repair.
    fn write(writer: &mut Writer, frames: usize) {
        for _ in 0..frames {
            writer.append(&FrameMeta::default(), 1, &[b"body", &[0; 2 << 10]]);
        }
        writer.write().expect("the disk has space");
        writer.begin_term(writer.term() + 1);
    }

    /// A log of three frames, which is linked, and an empty archive.
    fn begin(dir: &Path) -> (Writer, Links, Location) {
        let (log, linked) = (dir.join("log"), dir.join("links"));
        let small = LogOptions { segment_bytes: 1 << 18, ..LogOptions::new(&log, ShardId(0)) };
        let options = LogOptions { piece_bytes: 1 << 12, ..small };
        let opened = open(Arc::new(RealDisk), options, Lsn::ZERO, None, &mut |_| Ok(()));
        let mut writer = opened.expect("it is new").writer;
        write(&mut writer, 3);
        let links = Links::new(log.clone(), linked);
        links.begin(&log).expect("it can be linked");
        let location = dir.join("archive");
        let location = Location::parse(location.to_str().expect("it is text"), true).expect("it can be made");
        (writer, links, location)
    }

    /// How much the archive has of the segment that begins with this LSN.
    async fn sent(location: &Location, first: u64) -> u64 {
        let pieces = PieceName::among(&location.list("logs").await.expect("it is there"));
        pieces.iter().filter(|piece| piece.first == first).map(|piece| piece.bytes).sum()
    }

    fn overwrite(path: &Path, at: u64, bytes: &[u8]) {
        let file = File::options().write(true).open(path).expect("it is there");
        file.write_all_at(bytes, at).expect("it is ours");
    }

    /// Damages the second frame. Returns where.
    fn damage_second(path: &Path) -> u64 {
        let bytes = fs::read(path).expect("it is there");
        let bodies = bytes.windows(4).enumerate().filter(|(_, window)| window == b"body");
        let second = bodies.map(|(at, _)| at as u64).nth(1).expect("there are three");
        overwrite(path, second, b"B");
        second
    }

    /// Simulates an unreadable disk: reading a pipe at an offset always fails.
    fn make_unreadable(path: &Path) {
        fs::remove_file(path).expect("it is ours");
        mkfifoat(CWD, path, Mode::RUSR | Mode::WUSR).expect("it is ours");
    }

    #[tokio::test]
    async fn a_segment_is_left_if_what_the_archive_has_of_it_cannot_be_read_any_more() {
        for damaged in ["frame", "header", "disk"] {
            let dir = tempfile::tempdir().expect("a directory");
            let (mut writer, links, location) = begin(dir.path());
            let wanted = Cell::new(false);
            let wants_base = || {
                wanted.set(true);
                Ok(())
            };
            LogCopy::new(links.clone()).send(&location, Lsn(3), &wants_base).await.expect("it can be sent");
            let Segment { path, first, .. } = links.segments().expect("they can be read").remove(0);
            match damaged {
                "frame" => assert!(damage_second(&path) > 4096),
                "header" => overwrite(&path, 0, &[0; 4096]),
                _ => {
                    make_unreadable(&path);
                    make_unreadable(&segment_path(&dir.path().join("log"), first));
                }
            }
            // As after a failure, it asks how much the archive has.
            let mut copy = LogCopy::new(links.clone());
            copy.send(&location, Lsn(3), &wants_base).await.expect("it is no failure");
            assert!(copy.take_damage().is_some() && !wanted.get(), "{damaged}");
            write(&mut writer, 1);
            links.add().expect("it can be linked");
            copy.send(&location, Lsn(4), &wants_base).await.expect("it can be left");
            assert!(copy.take_damage().is_some() && wanted.get(), "{damaged}");
            copy.send(&location, Lsn(4), &wants_base).await.expect("the next is whole");
            assert!(copy.take_damage().is_none() && sent(&location, 4).await > 4096, "{damaged}");
        }
    }

    #[tokio::test]
    async fn a_segment_is_sent_up_to_a_damage_and_left_when_there_is_another() {
        let dir = tempfile::tempdir().expect("a directory");
        let (mut writer, links, location) = begin(dir.path());
        let second = damage_second(&links.segments().expect("they can be read")[0].path);
        let wanted = Cell::new(false);
        let wants_base = || {
            wanted.set(true);
            Ok(())
        };
        let mut copy = LogCopy::new(links.clone());
        for _ in 0..2 {
            copy.send(&location, Lsn(3), &wants_base).await.expect("what is whole can be sent");
            let damage = copy.take_damage().expect("it is told as long as it is there").to_string();
            assert!(damage.contains("LSN 2 cannot be read") && !wanted.get(), "{damage}");
        }
        let whole = sent(&location, 1).await;
        assert!(whole > 4096 && whole < second, "{whole} in front of {second}");
        write(&mut writer, 1);
        links.add().expect("it can be linked");
        copy.send(&location, Lsn(4), &wants_base).await.expect("it can be left");
        assert!(copy.take_damage().is_some() && wanted.get());
        copy.send(&location, Lsn(4), &wants_base).await.expect("the next is whole");
        assert!(copy.take_damage().is_none() && sent(&location, 4).await > 4096);
        assert_eq!(sent(&location, 1).await, whole);
    }

    #[tokio::test]
    async fn a_segment_that_does_not_say_where_the_one_before_has_ended_leaves_no_hole() {
        let dir = tempfile::tempdir().expect("a directory");
        let (mut writer, links, location) = begin(dir.path());
        let wanted = Cell::new(false);
        let wants_base = || {
            wanted.set(true);
            Ok(())
        };
        LogCopy::new(links.clone()).send(&location, Lsn(1), &wants_base).await.expect("it can be sent");
        assert!(!wanted.get());
        write(&mut writer, 1);
        links.add().expect("it can be linked");
        let Segment { path, header, .. } = links.segments().expect("they can be read").remove(1);
        let header = header.expect("it is whole");
        let end = header.previous_end;
        overwrite(&path, 0, &SegmentHeader { previous_end: 0, ..header }.encode());
        LogCopy::new(links).send(&location, Lsn(4), &wants_base).await.expect("it can be sent");
        let sent = sent(&location, 1).await;
        assert!(wanted.get() && sent == end, "{sent} of {end}");
    }
}
