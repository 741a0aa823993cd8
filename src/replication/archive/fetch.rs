//! Restores a node's files from an archive, as of a chosen moment.

use super::bases::{self, Base, LogStart};
use super::downloads::{Downloads, Object, Wanted};
use super::location::Location;
use super::names::{self, PieceName};
use super::owner::Owner;
use super::scratch::Scratch;
use super::settings::Settings;
use super::{Until, logs};
use haypile_base::slot::{ShardId, Slot};
use haypile_base::util::atomic_file;
use haypile_base::util::progress::Progress;
use haypile_engine::routing::files::{placement_path, read_placement};
use haypile_storage::binlog::extract::{self, Found};
use haypile_storage::binlog::segment::segment_path;
use haypile_storage::binlog::{LogError, Lsn, Record};
use haypile_storage::checkpoint::manifest::Manifest;
use haypile_storage::disks::shard_name;
use haypile_storage::store::Inspected;
use serde::de::IgnoredAny;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, SystemTime};

const SHARDS_ADDED: &str = "shards were added before that moment: choose one before, or after the next base";

/// More than a node makes between two regular bases.
const BASES_COMPARED_MAX: usize = 32;

/// How many segments before and after a record are searched for the participant records that enclose it.
const SHARE_SEGMENTS_MAX: usize = 4;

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

/// What a moment needs of a shard's log.
struct Log {
    /// Each with its first LSN.
    segments: Vec<(u64, Wanted)>,
    /// The LSN that the log must reach, unless it has records that are later than the moment.
    least: Lsn,
}

/// An archive that can be restored from.
pub struct Archive {
    location: Location,
    owner: Owner,
    until: Until,
}

/// A moment of an archive, and the base that it begins with.
pub struct RestorePoint {
    archive: Archive,
    base: Base,
    /// The moment of the next one, if there is one.
    next_base: Option<u64>,
    time_ms: u64,
    before: Option<(ShardId, Lsn)>,
    /// The shard of the record that `Moment::Before` names, and a slot that it has changed.
    named: Option<(ShardId, Slot)>,
}

impl Archive {
    pub async fn open(location: Location) -> Result<Archive, String> {
        let owner = Owner::read(&location).await?;
        let until =
            Until::read(&location).await?.ok_or_else(|| format!("{location}: nothing was archived yet"))?;
        Ok(Archive { location, owner, until })
    }

    pub async fn choose(self, moment: Moment) -> Result<RestorePoint, String> {
        let (time_ms, before, named) = match moment {
            Moment::Last => (self.until.time_ms, None, None),
            Moment::At(time) => (time, None, None),
            Moment::Before(shard, lsn) => {
                let (found, slot) = self.find(shard, lsn).await?;
                // A participant record has no effect without its commit record, so stop before that one.
                (found.time_ms, Some(found.part_of.unwrap_or((shard, lsn))), Some(shard).zip(slot))
            }
        };
        if time_ms > self.until.time_ms {
            return Err(format!("{} reaches to {}", self.location, shown(self.until.time_ms)));
        }
        let times = bases::times(&self.location).await?;
        // The record that is not wanted may be in a base of its own millisecond.
        let latest = time_ms - u64::from(before.is_some());
        let base = times.iter().rfind(|base| **base <= latest).ok_or_else(|| match times.first() {
            Some(first) => format!("{} begins at {}", self.location, shown(*first)),
            None => format!("{} has no base yet", self.location),
        })?;
        let earlier = &times[..times.partition_point(|time| time < base)];
        let base = self.furthest(Base::read(&self.location, *base).await?, earlier, before).await?;
        let next_base = times.iter().find(|next| **next > base.backup.time_ms).copied();
        if base.backup.node != self.owner.node {
            let (location, owner, other) = (&self.location, &self.owner.node, &base.backup.node);
            return Err(format!(
                "{location} is the archive of node {owner}, but that moment is of node {other}: both have used it"
            ));
        }
        Ok(RestorePoint { archive: self, base, next_base, time_ms, before, named })
    }

    /// If the clock was set back, a base with an earlier time may be further on in the logs than `newest`, and `newest`
    /// may have the record that is not wanted.
    async fn furthest(
        &self,
        newest: Base,
        earlier: &[u64],
        before: Option<(ShardId, Lsn)>,
    ) -> Result<Base, String> {
        let has = |base: &Base, (shard, lsn): (ShardId, Lsn)| {
            base.backup.ends.get(usize::from(shard.0)) >= Some(&lsn.0)
        };
        let records = |base: &Base| {
            let has_unwanted = before.is_some_and(|record| has(base, record));
            (!has_unwanted).then(|| base.backup.ends.iter().sum::<u64>())
        };
        let mut best = newest;
        for time in earlier.iter().rev().take(BASES_COMPARED_MAX) {
            match Base::read(&self.location, *time).await {
                Ok(base) if base.backup.node == best.backup.node && records(&base) > records(&best) => {
                    best = base
                }
                Ok(_) => {}
                Err(why) => tracing::warn!(why, "an earlier base cannot be read"),
            }
        }
        records(&best)
            .map(|_| best)
            .ok_or_else(|| format!("{} has no base from before that record", self.location))
    }

    /// The pieces of a shard's log, by segment, from this one on.
    pub(super) async fn segments(
        &self,
        shard: ShardId,
        from: Option<LogStart>,
    ) -> Result<Vec<Vec<PieceName>>, String> {
        let mut pieces = PieceName::among(&self.location.list(&names::logs(shard)).await?);
        pieces.retain(|piece| from.is_none_or(|from| piece.first >= from.first));
        pieces.sort();
        let mut segments: Vec<_> = pieces.chunk_by(|a, b| a.id == b.id).map(<[PieceName]>::to_vec).collect();
        // One without a frame may have been replaced by another that begins with the same LSN.
        segments.sort_by_key(|pieces| {
            let is_named =
                from.is_some_and(|from| from.id == pieces[0].id) && pieces.iter().any(PieceName::has_frames);
            (pieces[0].first, Reverse((is_named, pieces.len(), pieces[0].bytes, pieces[0].time_ms)))
        });
        segments.dedup_by_key(|pieces| pieces[0].first);
        Ok(segments)
    }

    /// The segments that have records of `time_ms` or before, and those that the base needs. `end`: where the base ends.
    async fn log(&self, shard: ShardId, (start, end): (LogStart, u64), time_ms: u64) -> Result<Log, String> {
        let all = self.segments(shard, Some(start)).await?;
        if all.first().is_none_or(|segment| segment[0].first != start.first) {
            return Err(format!("the log is missing from LSN {} on", start.first));
        }
        // Segments that the base needs are fetched whatever their times say, because the clock may have been
        // set back.
        let is_of_base = |at: usize| at == 0 || all[at][0].first <= end;
        let count = (0..all.len()).take_while(|at| is_of_base(*at) || begun_ms(&all[*at]) <= time_ms).count();
        let mut segments = Vec::new();
        for (at, segment) in all[..count].iter().enumerate() {
            let until_ms = if is_of_base(at) { u64::MAX } else { time_ms };
            segments.push((segment[0].first, self.segment(shard, segment, until_ms)?));
        }
        let is_before = |segment: &[PieceName]| segment.iter().all(|piece| piece.time_ms <= time_ms);
        // If the moment is behind all these records, the LSN with which the log goes on.
        let next = all.get(count).filter(|_| is_before(&all[count - 1])).map(|segment| segment[0].first);
        let least = match all.iter().all(|segment| is_before(segment)) {
            true => self.until.ends.get(usize::from(shard.0)).copied().unwrap_or(0),
            false => next.map_or(0, |next| next - 1),
        };
        Ok(Log { segments, least: Lsn(least) })
    }

    /// The file of those pieces of a segment that were written until `time_ms`.
    pub(super) fn segment(
        &self,
        shard: ShardId,
        pieces: &[PieceName],
        time_ms: u64,
    ) -> Result<Wanted, String> {
        let name = pieces[0].name.rsplit_once('/').map_or("", |(segment, _)| segment).to_owned();
        let (mut objects, mut end) = (Vec::new(), 0);
        for piece in pieces {
            if piece.offset > end {
                return Err(format!("{}/{}: what stands before it is missing", self.location, piece.name));
            }
            if piece.offset > 0 && piece.time_ms > time_ms {
                break;
            }
            objects.push(Object { name: piece.name.clone(), offset: piece.offset, bytes: piece.bytes });
            end = end.max(piece.offset + piece.bytes);
        }
        Ok(Wanted { name, shard: Some(shard.0), objects })
    }

    /// A record, and a slot that it has changed.
    async fn find(&self, shard: ShardId, lsn: Lsn) -> Result<(Found, Option<Slot>), String> {
        let missing = || format!("{} has no record {} of shard {}", self.location, lsn.0, shard.0);
        let all = self.segments(shard, None).await?;
        let at = all.iter().rposition(|segment| segment[0].first <= lsn.0).ok_or_else(missing)?;
        let look = |dir: &Path| {
            Ok((
                extract::find(dir, lsn)?,
                extract::touched_slot(dir, lsn)?,
                extract::participant_before(dir, lsn)?,
            ))
        };
        let (found, slot, mut before) = self.search(shard, &all[at], look).await?;
        let found = found.ok_or_else(missing)?;
        if found.part_of.is_some() {
            return Ok((found, slot));
        }
        // A replica encloses its primary's records of one transaction in two empty participant records.
        let mut earlier = all[..at].iter().rev().take(SHARE_SEGMENTS_MAX);
        while before.is_none()
            && let Some(segment) = earlier.next()
        {
            before = self.search(shard, segment, |dir| extract::participant_before(dir, lsn)).await?;
        }
        let Some(before) = before.filter(|before| before.is_empty) else { return Ok((found, slot)) };
        for segment in all[at..].iter().take(1 + SHARE_SEGMENTS_MAX) {
            if let Some(after) =
                self.search(shard, segment, |dir| extract::participant_after(dir, lsn)).await?
            {
                return Ok((Found { part_of: (after == before).then_some(before.of), ..found }, slot));
            }
        }
        Ok((found, slot))
    }

    /// The most shards that the node has had.
    pub fn shards(&self) -> u16 {
        self.until.ends.len() as u16
    }

    /// Shows at least the records of a shard from an LSN on that were written in a period, until `each` returns false.
    /// Returns the first LSN of each gap.
    pub async fn each_record(
        &self,
        (shard, from): (ShardId, Lsn),
        period_ms: Range<u64>,
        each: &mut dyn FnMut(&Record<'_>) -> bool,
    ) -> Result<Vec<Lsn>, String> {
        let all = self.segments(shard, None).await?;
        let earlier = all.iter().take_while(|segment| {
            segment[0].first <= from.0
                || begun_ms(segment) < period_ms.start
                    && segment.iter().all(|piece| piece.time_ms < period_ms.start)
        });
        let end =
            all.iter().rposition(|segment| begun_ms(segment) < period_ms.end).map_or(0, |last| last + 1);
        let (mut records, mut next, mut gaps, mut goes_on) =
            (extract::BySegment::default(), None, Vec::new(), true);
        // The last of the earlier segments may reach into the period, with a record that begins in the one before.
        for segment in all[..end].iter().skip(earlier.count().saturating_sub(2)) {
            if let Some(gap) = next.filter(|next| *next != Lsn(segment[0].first)) {
                gaps.push(gap);
                records = extract::BySegment::default();
            }
            let mut show = |record: &Record<'_>| {
                goes_on = each(record);
                goes_on
            };
            next = Some(self.search(shard, segment, |dir| records.read(dir, &mut show)).await?.next());
            if !goes_on {
                break;
            }
        }
        Ok(gaps)
    }

    /// Calls `look` with a directory that has this segment.
    async fn search<T>(
        &self,
        shard: ShardId,
        segment: &[PieceName],
        look: impl FnOnce(&Path) -> Result<T, LogError>,
    ) -> Result<T, String> {
        let wanted = self.segment(shard, segment, u64::MAX)?;
        let scratch = Scratch::new(&std::env::temp_dir(), "haypile-archive")?;
        let path = segment_path(&scratch.path, Lsn(segment[0].first));
        let progress = Progress::new("looking for the record", Some(wanted.bytes()));
        let fetched = wanted.fetch(&self.location, &path, &progress).await;
        let found = fetched.and_then(|()| look(&scratch.path).map_err(|error| error.to_string()));
        scratch.remove()?;
        found
    }
}

/// From when on a segment is needed. Its header has the time of the frames before it: the clock may have been set back since.
fn begun_ms(pieces: &[PieceName]) -> u64 {
    let with_frames = pieces.iter().find(|piece| piece.has_frames()).unwrap_or(&pieces[0]);
    with_frames.time_ms.min(pieces[0].time_ms)
}

impl RestorePoint {
    /// The manifest of the base, from which the restored node takes its identity.
    pub fn backup(&self) -> &Manifest {
        &self.base.backup
    }

    pub fn time_ms(&self) -> u64 {
        self.time_ms
    }

    /// Fills `dir`, which is empty but for what an earlier call has fetched. That stays beside the files, also after a
    /// failure, unless the log proves unusable.
    pub async fn fetch(&self, dir: &Path) -> Result<(), String> {
        let RestorePoint { archive, base, time_ms, .. } = self;
        let location = &archive.location;
        let added = archive.segments(ShardId(base.backup.shards), None).await?;
        if added.iter().flatten().any(|piece| piece.has_frames() && piece.time_ms <= *time_ms) {
            return Err(SHARDS_ADDED.into());
        }
        let (files, settings, mut logs) = (self.files(), self.settings().await?, Vec::new());
        for (number, (start, end)) in base.logs.iter().zip(&base.backup.ends).enumerate() {
            logs.push(archive.log(ShardId(number as u16), (*start, *end), *time_ms).await?);
        }
        let segments: Vec<&Wanted> =
            logs.iter().flat_map(|log| &log.segments).map(|(_, file)| file).collect();
        let downloads = Downloads::open(dir, &location.to_string(), &archive.owner.node)?;
        downloads.keep(files.iter().chain(segments.iter().copied()))?;
        downloads.fetch(location, "copying files", &files.iter().collect::<Vec<_>>()).await?;
        downloads.fetch(location, "copying the log", &segments).await?;
        for ((entry, object), file) in base.backup.file.iter().zip(&base.objects).zip(&files) {
            downloads.install(file, &dir.join(&entry.path))?;
            if let Err(why) = entry.check(dir) {
                downloads.forget(file)?;
                return Err(format!("{location}/{object}: {why}"));
            }
        }
        for (name, content) in settings.0 {
            let path = dir.join(name);
            atomic_file::replace(&path, &content).map_err(|error| format!("{}: {error}", path.display()))?;
        }
        self.refuse_repeated_record(dir)?;
        self.install_logs(downloads, &logs, dir)
    }

    /// While a slot moves, its next shard logs each write again, and later. The state before that record has the write.
    fn refuse_repeated_record(&self, dir: &Path) -> Result<(), String> {
        let Manifest { slots, shards, .. } = self.base.backup;
        let Some((shard, slot)) = self.named.filter(|(_, slot)| slot.0 < slots) else { return Ok(()) };
        let placement =
            read_placement(&placement_path(dir), slots, shards).map_err(|fault| fault.to_string())?;
        match placement.shard_of(slot) {
            owner if owner == shard => Ok(()),
            ShardId(owner) => Err(format!(
                "a move of slot {} has written that record: name the one of shard {owner} with the same index",
                slot.0
            )),
        }
    }

    /// The files of the base.
    fn files(&self) -> Vec<Wanted> {
        let all = self.base.backup.file.iter().zip(&self.base.objects);
        let wanted = all.map(|(entry, object)| Wanted {
            name: format!("{}@{object}", entry.path.display()),
            shard: (0..self.base.backup.shards)
                .find(|shard| entry.path.starts_with(shard_name(ShardId(*shard)))),
            objects: vec![Object { name: object.clone(), offset: 0, bytes: entry.bytes }],
        });
        wanted.collect()
    }

    /// The files beside those of the shards may have changed since the base.
    async fn settings(&self) -> Result<Settings, String> {
        let (location, after_ms) = (&self.archive.location, self.base.backup.time_ms);
        let all = location.list(names::SETTINGS).await?;
        let list = names::outdated_settings(after_ms);
        let outdated: Vec<u64> = location.get_json(&list).await?.unwrap_or_default();
        let is_it = |name: &&String| {
            names::time_of(name)
                .is_some_and(|time| (after_ms..=self.time_ms).contains(&time) && !outdated.contains(&time))
        };
        for name in all.iter().map(|(name, _)| name).filter(is_it).rev() {
            let found = location.get(name).await?.ok_or_else(|| format!("{location}/{name} is missing"))?;
            // Other JSON is somebody else's. What is no JSON may be damaged settings, which must not be skipped.
            let json = serde_json::from_slice::<IgnoredAny>(&found);
            json.map_err(|error| format!("{location}/{name}: {error}"))?;
            if let Some(files) = serde_json::from_slice(&found).ok().filter(bases::are_settings) {
                return Ok(Settings(files));
            }
        }
        Ok(Settings(BTreeMap::new()))
    }

    fn install_logs(&self, downloads: Downloads, logs: &[Log], dir: &Path) -> Result<(), String> {
        for (number, (log, end)) in logs.iter().zip(&self.base.backup.ends).enumerate() {
            let dir = dir.join(format!("shard-{number:03}/log"));
            for (first, segment) in &log.segments {
                downloads.install(segment, &segment_path(&dir, Lsn(*first)))?;
            }
            let before = self.before.filter(|(of, _)| usize::from(of.0) == number).map(|(_, lsn)| lsn);
            match self.end_of_log(&dir, Lsn(*end), log.least, before) {
                // This replaces the last segment with a copy, so the downloaded file stays unchanged.
                Ok(last) => extract::end_at(&dir, last).map_err(|error| error.to_string())?,
                Err(why) => {
                    // With these files another attempt would fail here again, even after the archive has been
                    // repaired.
                    let stays =
                        downloads.discard().err().map(|why| format!("; and {why}")).unwrap_or_default();
                    return Err(format!("{}, shard {number}: {why}{stays}", self.archive.location));
                }
            }
        }
        Ok(())
    }

    /// Where a log ends at the moment. `after`: where the base ends. `least`: it must reach so far, unless it has later records.
    fn end_of_log(&self, dir: &Path, after: Lsn, least: Lsn, before: Option<Lsn>) -> Result<Lsn, String> {
        let (mut files_at, mut reached_ms) = (None, self.base.backup.time_ms);
        let mut note = |body: &[u8], written_ms| {
            reached_ms = written_ms;
            if logs::adopts_files(body) {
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
        // The participant record in the new shard may be a little later than the commit record.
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
        Ok(last)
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

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_storage::binlog::segment::HEADER_BYTES;

    #[test]
    fn a_segment_is_needed_from_its_first_frames_on_though_the_clock_was_set_back() {
        let header = HEADER_BYTES as u64;
        let piece = |offset, bytes, time_ms| PieceName {
            first: 1,
            id: 1,
            offset,
            time_ms,
            bytes,
            name: String::new(),
        };
        assert_eq!(begun_ms(&[piece(0, header, 500), piece(header, 100, 200)]), 200);
        assert_eq!(begun_ms(&[piece(0, header, 500), piece(header, 100, 900)]), 500);
        assert_eq!(begun_ms(&[piece(0, header, 500)]), 500);
    }
}
