//! What a start must know of a disk that has failed while the node went on.
//!
//! Recovery cuts a log where it depends on a record that another log has lost. After a failure, the other shards have
//! acknowledged writes beyond such points, and these must stay. So the failed shards are marked on disk before the others
//! stop waiting for them, and the next start turns the marks into `disk-failure.toml`. A shard whose
//! damaged log is replaced has lost records too, and one whose store is set aside has lost all. Each has its own mark.

use super::files;
use super::{DataDisk, Disks};
use crate::own_files::at;
use haypile_base::slot::ShardId;
use haypile_base::util::files::{at_path, if_there};
use haypile_base::util::{atomic_file, versioned};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub const LAST_FAILURE: &str = "disk-failure.toml";
const FORMAT: u32 = 1;
/// The names of marks, in front of the shard's number.
pub(super) const FAILED: &str = "failed-shard-";
pub(super) const REPLACED: &str = "replaced-log-";
pub(super) const LOST: &str = "lost-shard-";

/// The logs as the first start after the last failure has found them.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LastFailure {
    format: u32,
    /// How many starts have followed a failure. 0: none, and the other fields are empty.
    pub count: u64,
    /// The shards that had failed.
    shards: Vec<u16>,
    /// By shard: the first LSN behind its log, or 0 if it began empty.
    ends: Vec<u64>,
    /// The shards whose damaged logs had been replaced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    replaced_logs: Vec<u16>,
}

impl LastFailure {
    /// Whether a record was in its log by then. It stays, whatever it depends on.
    pub fn covers(&self, shard: ShardId, lsn: u64) -> bool {
        self.ends.get(usize::from(shard.0)).is_some_and(|end| lsn < *end)
    }
}

pub(super) fn read_last(data_dir: &Path) -> Result<LastFailure, String> {
    let file = data_dir.join(LAST_FAILURE);
    let Some(text) = if_there(fs::read_to_string(&file)).map_err(at(&file))? else {
        return Ok(LastFailure::default());
    };
    versioned::from_toml(&text, FORMAT).map_err(at_path(&file))
}

/// Where marks are kept: in every place that works, since the data directory may be on the disk that has failed.
pub(super) fn places(data_dir: &Path, disks: &[DataDisk]) -> BTreeSet<PathBuf> {
    let working = disks.iter().filter(|disk| disk.failure.is_none()).map(|disk| disk.path.clone());
    working.chain([data_dir.to_owned()]).collect()
}

fn marked_shard(name: &str, mark: &str) -> Option<ShardId> {
    name.strip_prefix(mark)?.parse().ok().map(ShardId)
}

/// The shards that have this mark anywhere.
pub(super) fn marked(data_dir: &Path, disks: &[DataDisk], mark: &str) -> Result<BTreeSet<ShardId>, String> {
    let mut shards = BTreeSet::new();
    for place in places(data_dir, disks) {
        let names = files::names(&place)?;
        shards.extend(names.iter().filter_map(|name| marked_shard(name, mark)));
    }
    Ok(shards)
}

impl Disks {
    /// Whether a participant that lacks its record of a transaction must go without the effects: it has gone on without
    /// its failed coordinator, or it has failed itself and lost what the effects build on. The coordinator comes with the
    /// LSN of the commit record, and the participant with the end of its log at that time.
    pub fn voids(&self, (coordinator, lsn): (ShardId, u64), (participant, after): (ShardId, u64)) -> bool {
        let last = self.last_failure();
        let has_failed = |shard: ShardId| last.shards.contains(&shard.0);
        last.covers(coordinator, lsn)
            && (has_failed(coordinator) && !self.are_together(coordinator, participant)
                || has_failed(participant) && !last.covers(participant, after)
                || last.replaced_logs.contains(&participant.0))
    }

    /// Whether two shards have their logs on one disk. If that has failed, neither has gone on without the other.
    pub fn are_together(&self, one: ShardId, other: ShardId) -> bool {
        !self.is_lost(one) && !self.is_lost(other) && self.path_of(one) == self.path_of(other)
    }

    pub fn last_failure(&self) -> Arc<LastFailure> {
        self.state().last_failure.clone()
    }

    /// The shards that have failed before this start, or were given up, until `settle`.
    pub fn failed_before_start(&self) -> BTreeSet<ShardId> {
        self.state().failed_before.clone()
    }

    /// Whether a shard's disk was given up or its store set aside, so that it begins empty at this start.
    pub fn is_lost(&self, shard: ShardId) -> bool {
        self.state().lost.contains(&shard)
    }

    /// Marks shards as failed, durably. Blocks, and fails only if no place takes the marks.
    pub fn mark_failed(&self, shards: &BTreeSet<ShardId>) -> Result<(), String> {
        let mark = |place: &PathBuf| {
            for file in shards.iter().map(|shard| place.join(format!("{FAILED}{}", shard.0))) {
                File::create(&file).and_then(|file| file.sync_all()).map_err(at(&file))?;
            }
            files::sync_dir(place)
        };
        let mut places = self.places();
        // It may hang.
        places.retain(|place| *place != self.data_dir || !self.has_data_dir_failed());
        let results: Vec<_> = places.iter().map(mark).collect();
        results.into_iter().reduce(Result::or).expect("the last disk is never given up")
    }

    /// Before a start: marks a shard whose damaged log is about to be replaced, durably. Blocks.
    pub fn mark_log_replaced(&self, shard: ShardId) -> Result<(), String> {
        let file = self.data_dir.join(format!("{REPLACED}{}", shard.0));
        atomic_file::replace(&file, &[]).map_err(at(&file))?;
        self.state().replaced_logs.insert(shard);
        Ok(())
    }

    /// Internal: before a start, has a shard begin empty, like one whose disk was given up. Returns where its files are
    /// kept. Blocks. After a crash it must be called again for the shards of `being_set_aside`.
    #[doc(hidden)]
    pub fn set_aside(&self, shard: ShardId) -> Result<PathBuf, String> {
        let mark = self.data_dir.join(format!("{LOST}{}", shard.0));
        atomic_file::replace(&mark, &[]).map_err(at(&mark))?;
        self.state().lost.insert(shard);
        self.state().failed_before.insert(shard);
        let dir = self.shard_dir(shard);
        let kept = dir.join(format!("set-aside-{}", self.last_failure().count + 1));
        fs::create_dir_all(&kept).map_err(at(&kept))?;
        for name in ["log.new", "log", "db"] {
            let (from, to) = (dir.join(name), kept.join(name));
            // Beside one that is kept already there is only what an interrupted start has begun.
            if !to.try_exists().map_err(at(&to))? {
                if_there(fs::rename(&from, to)).map_err(at(&from))?;
            }
        }
        files::sync_dir(&kept).and_then(|()| files::sync_dir(&dir)).map(|()| kept)
    }

    /// Internal: the shards for which no start has settled `set_aside` yet.
    #[doc(hidden)]
    pub fn being_set_aside(&self) -> Result<BTreeSet<ShardId>, String> {
        marked(&self.data_dir, &[], LOST)
    }

    /// Whether this start must call `settle`.
    pub fn is_unsettled(&self) -> bool {
        let state = self.state();
        !state.failed_before.is_empty() || !state.replaced_logs.is_empty()
    }

    /// At a start after a failure, before any log grows: records where the logs end, and removes the marks. Blocks.
    pub fn settle(&self, ends: impl Iterator<Item = u64>) -> Result<(), String> {
        let end = |(shard, end)| if self.is_lost(ShardId(shard)) { 0 } else { end };
        let replaced_logs = self.state().replaced_logs.iter().map(|shard| shard.0).collect();
        let last = LastFailure {
            format: FORMAT,
            count: self.last_failure().count + 1,
            shards: self.failed_before_start().iter().map(|shard| shard.0).collect(),
            ends: (0..=u16::MAX).zip(ends).map(end).collect(),
            replaced_logs,
        };
        let (file, text) = (self.data_dir.join(LAST_FAILURE), toml::to_string(&last));
        atomic_file::replace(&file, text.expect("plain fields are always TOML").as_bytes())
            .map_err(at(&file))?;
        let has_lost = {
            let mut state = self.state();
            state.last_failure = last.into();
            state.failed_before.clear();
            state.replaced_logs.clear();
            !std::mem::take(&mut state.lost).is_empty()
        };
        if has_lost && self.are_listed() {
            self.change(|_| Ok(()))?;
        }
        for place in self.places() {
            let is_mark = |name: &String| {
                [FAILED, REPLACED, LOST].iter().any(|mark| marked_shard(name, mark).is_some())
            };
            let marks = files::names(&place)?.into_iter().filter(is_mark);
            marks.map(|name| place.join(name)).try_for_each(|mark| files::remove(&mark))?;
            files::sync_dir(&place)?;
        }
        Ok(())
    }
}
