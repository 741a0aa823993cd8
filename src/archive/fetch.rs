//! Makes the files of a node of an archive, as of a moment.

use super::bases::{self, Base, LogStart};
use super::names::{self, PieceName};
use super::place::Place;
use super::settings::Settings;
use super::{Owner, Until, logs};
use crate::binlog::extract::{self, Found};
use crate::binlog::{LogError, Lsn};
use crate::checkpoint::manifest::Manifest;
use crate::progress::Progress;
use crate::slot::ShardId;
use crate::store::Inspected;
use crate::whole_file;
use std::cmp::Reverse;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

const SHARDS_ADDED: &str = "shards were added before that moment: choose one before, or after the next base";

/// Which moment is wanted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Moment {
    /// The last that the archive has.
    #[default]
    Last,
    /// Milliseconds since the epoch.
    At(u64),
    /// The one before this record of a shard's log.
    Before(ShardId, Lsn),
}

/// What an archive has of a shard's log.
struct Fetched {
    /// There is nothing later.
    is_all: bool,
    /// The moment is behind all records that were brought: the LSN with which the log goes on.
    next: Option<u64>,
}

/// An archive that can be restored from.
pub struct Archive {
    place: Place,
    until: Until,
}

/// A moment of an archive, and the base that it begins with.
pub struct Chosen {
    archive: Archive,
    base: Base,
    /// The moment of the next one, if there is one.
    next_base: Option<u64>,
    time_ms: u64,
    before: Option<(ShardId, Lsn)>,
}

impl Archive {
    pub async fn open(place: Place) -> Result<Archive, String> {
        Owner::read(&place).await?;
        let until = Until::read(&place).await?.ok_or_else(|| format!("{place}: nothing was archived yet"))?;
        Ok(Archive { place, until })
    }

    pub async fn choose(self, moment: Moment) -> Result<Chosen, String> {
        let (time_ms, before) = match moment {
            Moment::Last => (self.until.time_ms, None),
            Moment::At(time) => (time, None),
            Moment::Before(shard, lsn) => {
                let found = self.find(shard, lsn).await?;
                // Without the record that it is a part of, it counts for nothing.
                (found.time_ms, Some(found.part_of.unwrap_or((shard, lsn))))
            }
        };
        if time_ms > self.until.time_ms {
            return Err(format!("{} reaches to {}", self.place, shown(self.until.time_ms)));
        }
        let times = bases::times(&self.place).await?;
        // The record that is not wanted may be in a base of its own millisecond.
        let latest = time_ms - u64::from(before.is_some());
        let base = times.iter().rfind(|base| **base <= latest).ok_or_else(|| match times.first() {
            Some(first) => format!("{} begins at {}", self.place, shown(*first)),
            None => format!("{} has no base yet", self.place),
        })?;
        let next_base = times.iter().find(|next| *next > base).copied();
        let base = Base::read(&self.place, *base).await?;
        Ok(Chosen { archive: self, base, next_base, time_ms, before })
    }

    /// The pieces of a shard's log, by segment, from this one on.
    async fn segments(&self, shard: ShardId, from: u64) -> Result<Vec<Vec<PieceName>>, String> {
        let mut pieces = PieceName::among(&self.place.list(&names::logs(shard)).await?);
        pieces.retain(|piece| piece.first >= from);
        pieces.sort();
        let mut segments: Vec<_> = pieces.chunk_by(|a, b| a.id == b.id).map(<[PieceName]>::to_vec).collect();
        // One without a frame may have been replaced by another that begins with the same LSN.
        segments.sort_by_key(|pieces| {
            (pieces[0].first, Reverse((pieces.len(), pieces[0].bytes, pieces[0].time_ms)))
        });
        segments.dedup_by_key(|pieces| pieces[0].first);
        Ok(segments)
    }

    /// Brings the segments that have records of `time_ms` or before, and those that the base needs. `end`: where the base ends.
    async fn fetch_log(
        &self,
        shard: ShardId,
        (start, end): (LogStart, u64),
        time_ms: u64,
        dir: &Path,
    ) -> Result<Fetched, String> {
        let all = self.segments(shard, start.first).await?;
        if all.first().is_none_or(|segment| segment[0].first != start.first) {
            return Err(format!("the log is missing from LSN {} on", start.first));
        }
        let bytes = |segment: &Vec<PieceName>| segment.iter().map(|piece| piece.bytes).sum::<u64>();
        let wanted = all.iter().filter(|segment| begun_ms(segment) <= time_ms);
        let progress = Progress::new("copying the log", Some(wanted.map(bytes).sum()));
        // What a start needs of the base comes whenever it was written: the clock may have been set back since.
        let is_of_base = |at: usize| at == 0 || all[at][0].first <= end;
        let count = (0..all.len()).take_while(|at| is_of_base(*at) || begun_ms(&all[*at]) <= time_ms).count();
        for (at, segment) in all[..count].iter().enumerate() {
            let path = dir.join(format!("{:020}.log", segment[0].first));
            let until_ms = if is_of_base(at) { u64::MAX } else { time_ms };
            fetch_segment(&self.place, segment, until_ms, &path).await?;
            progress.add(bytes(segment));
        }
        let is_before = |segment: &[PieceName]| segment.iter().all(|piece| piece.time_ms <= time_ms);
        let next = all.get(count).filter(|_| is_before(&all[count - 1])).map(|segment| segment[0].first);
        Ok(Fetched { is_all: all.iter().all(|segment| is_before(segment)), next })
    }

    async fn find(&self, shard: ShardId, lsn: Lsn) -> Result<Found, String> {
        let missing = || format!("{} has no record {} of shard {}", self.place, lsn.0, shard.0);
        let all = self.segments(shard, 0).await?;
        let holding = all.iter().rfind(|segment| segment[0].first <= lsn.0).ok_or_else(missing)?;
        let dir = std::env::temp_dir().join(format!("haypile-archive-{}", std::process::id()));
        fs::create_dir_all(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        let path = dir.join(format!("{:020}.log", holding[0].first));
        let found = match fetch_segment(&self.place, holding, u64::MAX, &path).await {
            Ok(()) => extract::find(&dir, lsn).map_err(|error| error.to_string()),
            Err(why) => Err(why),
        };
        fs::remove_dir_all(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        found?.ok_or_else(missing)
    }
}

/// From when on a segment is needed. Its header has the time of the frames before it: the clock may have been set back since.
fn begun_ms(pieces: &[PieceName]) -> u64 {
    let with_frames = pieces.iter().find(|piece| piece.has_frames()).unwrap_or(&pieces[0]);
    with_frames.time_ms.min(pieces[0].time_ms)
}

/// Puts the pieces of a segment that were written until `time_ms` into a file.
async fn fetch_segment(place: &Place, pieces: &[PieceName], time_ms: u64, path: &Path) -> Result<(), String> {
    let unwritten = |error: io::Error| format!("{}: {error}", path.display());
    let file = File::create(path).map_err(unwritten)?;
    let mut end = 0;
    for piece in pieces {
        if piece.offset > end {
            return Err(format!("{place}/{}: what stands before it is missing", piece.name));
        }
        if piece.offset > 0 && piece.time_ms > time_ms {
            break;
        }
        let bytes = place.get(&piece.name).await?;
        let bytes = bytes.ok_or_else(|| format!("{place}/{} is missing", piece.name))?;
        file.write_all_at(&bytes, piece.offset).map_err(unwritten)?;
        end = piece.offset + piece.bytes;
    }
    Ok(())
}

impl Chosen {
    /// What a node of this moment is made with.
    pub fn backup(&self) -> &Manifest {
        &self.base.backup
    }

    pub fn time_ms(&self) -> u64 {
        self.time_ms
    }

    /// Fills `dir`.
    pub async fn fetch(&self, dir: &Path) -> Result<(), String> {
        let Chosen { archive, base, time_ms, before, .. } = self;
        let added = archive.segments(ShardId(base.backup.shards), 0).await?;
        if added.iter().flatten().any(|piece| piece.has_frames() && piece.time_ms <= *time_ms) {
            return Err(SHARDS_ADDED.into());
        }
        bases::fetch(&archive.place, base, dir).await?;
        self.fetch_settings(dir).await?;
        for (number, (start, end)) in base.logs.iter().zip(&base.backup.ends).enumerate() {
            let shard = ShardId(number as u16);
            let log = dir.join(format!("shard-{number:03}/log"));
            fs::create_dir_all(&log).map_err(|error| format!("{}: {error}", log.display()))?;
            let fetched = archive.fetch_log(shard, (*start, *end), *time_ms, &log).await?;
            let least = match fetched {
                Fetched { is_all: true, .. } => archive.until.ends.get(number).copied().unwrap_or(0),
                Fetched { next, .. } => next.map_or(0, |next| next - 1),
            };
            let before = before.filter(|(of, _)| *of == shard).map(|(_, lsn)| lsn);
            let ended = self.end_log(&log, Lsn(*end), Lsn(least), before);
            ended.map_err(|why| format!("{}, shard {number}: {why}", archive.place))?;
        }
        Ok(())
    }

    /// The files beside those of the shards may have changed since the base.
    async fn fetch_settings(&self, dir: &Path) -> Result<(), String> {
        let (place, after_ms) = (&self.archive.place, self.base.backup.time_ms);
        let all = place.list(names::SETTINGS).await?;
        let is_it = |name: &&String| {
            names::time_of(name).is_some_and(|time| time >= after_ms && time <= self.time_ms)
        };
        let Some(name) = all.iter().map(|(name, _)| name).rfind(is_it) else { return Ok(()) };
        let found = place.get(name).await?.unwrap_or_default();
        let settings: Settings =
            serde_json::from_slice(&found).map_err(|error| format!("{place}/{name}: {error}"))?;
        for (name, content) in settings.0 {
            let path = dir.join(name);
            whole_file::replace(&path, &content).map_err(|error| format!("{}: {error}", path.display()))?;
        }
        Ok(())
    }

    /// Ends a log at the moment. `after`: where the base ends. `least`: it must reach so far, unless it has later records.
    fn end_log(&self, dir: &Path, after: Lsn, least: Lsn, before: Option<Lsn>) -> Result<(), String> {
        let (mut files_at, mut reached_ms) = (None, self.base.backup.time_ms);
        let mut note = |body: &[u8], written_ms| {
            reached_ms = written_ms;
            if logs::brings_files(body) {
                files_at.get_or_insert(written_ms);
            }
        };
        let ended = extract::last_before(dir, after, self.time_ms, &mut note);
        let missing = |why: String| {
            let next = self.next_base.map_or("the next base".into(), shown);
            format!("{why}. Moments from {} to {next} cannot be restored", shown(reached_ms))
        };
        let ended = match ended {
            Err(damage @ LogError::Damage { .. }) => return Err(missing(damage.to_string())),
            ended => ended.map_err(|error| error.to_string())?,
        };
        // Its part in the new shard may be a little later.
        if ended.participant_max.0 >= self.base.backup.shards {
            return Err(SHARDS_ADDED.into());
        }
        // The files of a base have only a part of what was written until its moment.
        if ended.read < after && persisted(&dir.with_file_name("db"))? < after {
            return Err(missing(format!(
                "the log ends at LSN {}, and the base at {}: the rest is missing",
                ended.read.0, after.0
            )));
        }
        let mut last = ended.last;
        if !ended.has_later && last < least {
            return Err(missing(format!(
                "the log ends at LSN {}, and went on to {} by then: the rest is missing",
                last.0, least.0
            )));
        }
        if let Some(before) = before {
            last = last.min(before.before());
        }
        if let Some(copied_ms) = files_at {
            return Err(format!(
                "data was copied to this node at {}: choose a moment before it, or one after the next base",
                shown(copied_ms)
            ));
        }
        extract::end_at(dir, last).map_err(|error| error.to_string())
    }
}

/// How far the files of a shard's store reach.
fn persisted(db: &Path) -> Result<Lsn, String> {
    let head = Inspected::open(db).and_then(|store| store.head(0));
    head.map(|head| Lsn(head.persisted_lsn)).map_err(|error| error.to_string())
}

pub fn shown(time_ms: u64) -> String {
    humantime::format_rfc3339_millis(SystemTime::UNIX_EPOCH + Duration::from_millis(time_ms)).to_string()
}
