//! Logs in which recovery meets damage. A node whose data has other copies replaces such a log at its start, and then
//! counts as having lost records, as after the failure of a disk. Any other node needs `haypile salvage`.

use super::datadir::DataDir;
use haypile_base::config::Config;
use haypile_base::error::Fault;
use haypile_base::slot::ShardId;
use haypile_base::slot::assignment::Role;
use haypile_base::slot::set::TableSlots;
use haypile_base::sometimes;
use haypile_base::util::files::remove_if_there;
use haypile_control::replica::{incomplete, saved_offset};
use haypile_control::{forget_copies, slots_without_other_copy};
use haypile_engine::routing::files;
use haypile_engine::scheduler::recovery::salvage::{Keep, Outcome, sift};
use haypile_engine::scheduler::recovery::{self, LogTransactions, read_transactions};
use haypile_storage::binlog::salvage::{NewLog, finish_install};
use haypile_storage::binlog::{LogError, LogOptions, Lsn, RealDisk, Resume};
use haypile_storage::store::{Inspected, StoreError, StoreHead};
use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::path::PathBuf;

/// Of a new log. They are small, since the disk must hold both logs.
const SEGMENT_BYTES: u64 = 4 << 20;

/// A shard's log, with what RocksDB's files say of it.
pub(crate) struct ShardLog {
    pub log: LogOptions,
    pub head: StoreHead,
}

impl ShardLog {
    pub fn open(data: &DataDir, shard: ShardId) -> Result<ShardLog, StoreError> {
        let dir = data.shard(shard.0);
        let head = Inspected::open(&dir.join("db"))?.head(data.identity.shards)?;
        let log = LogOptions { segment_bytes: SEGMENT_BYTES, ..LogOptions::new(dir.join("log"), shard) };
        Ok(ShardLog { log, head })
    }

    /// Reads it as a start does.
    pub fn read(&self) -> Result<(), LogError> {
        self.transactions().map(drop)
    }

    pub(super) fn transactions(&self) -> Result<LogTransactions, LogError> {
        let (after, persisted) = (Lsn(self.head.complete_lsn), Lsn(self.head.persisted_lsn));
        let resume = Resume { after, persisted, skips_ends: false };
        read_transactions(&RealDisk, &self.log, resume, self.head.whole_floor)
    }

    /// Replaces it by a log with the records that stay. Returns where the damaged one is kept.
    pub fn replace(&self, data: &DataDir, rule: Keep) -> Result<PathBuf, Box<dyn Error>> {
        let mut new = NewLog::begin(&self.log, Lsn(self.head.persisted_lsn))?;
        sift((&self.log, &self.head), rule, |record| new.append(record))?;
        forget_offsets(data, self.log.shard)?;
        data.disks.mark_log_replaced(self.log.shard)?;
        Ok(new.install()?)
    }

    /// What `replace` would keep and lose. `all` are the logs of the node.
    pub fn outcome(&self, data: &DataDir, rule: Keep, all: &[ShardLog]) -> Result<Outcome, LogError> {
        let ShardLog { log, head } = self;
        let (mut outcome, slots) = (sift((log, head), rule, |_| Ok(()))?, data.placement.slots_of(log.shard));
        for other in all.iter().filter(|other| other.log.shard != log.shard) {
            outcome.note_transactions((log.shard, head), &other.log, |slot| slots.contains(&slot))?;
        }
        Ok(outcome)
    }

    /// Whether RocksDB's files have all that it had, and all that the other logs count on.
    fn is_flushed(&self, data: &DataDir, all: &[ShardLog]) -> Result<bool, LogError> {
        let outcome = self.outcome(data, Keep::BeforeDamage, all)?;
        Ok(outcome.loses_nothing() && outcome.kept == 0 && self.head.whole_floor == 0)
    }
}

/// The damage that only the other shards reveal: see `recovery::lost_ends`.
pub(crate) fn lost_ends(data: &DataDir, all: &[ShardLog]) -> BTreeMap<ShardId, LogError> {
    let read = |shard: ShardId| {
        let log = all.iter().find(|log| log.log.shard == shard);
        log.and_then(|log| Some((log.transactions().ok()?, Lsn(log.head.persisted_lsn)))).unwrap_or_else(
            || {
                // Nothing is cut for a log that cannot be read.
                let mut endless = LogTransactions::default();
                endless.end = Lsn(u64::MAX);
                (endless, Lsn::ZERO)
            },
        )
    };
    let (logs, persisted): (Vec<_>, Vec<_>) = data.placement.shards().map(read).unzip();
    let lost = recovery::lost_ends(&logs, &recovery::cut_on_disks(&logs, &data.disks), &persisted);
    let damage =
        |shard: ShardId, why| LogError::Damage { path: data.shard(shard.0).join("log"), offset: 0, why };
    lost.into_iter().map(|(shard, why)| (shard, damage(shard, why))).collect()
}

/// Must precede dropping records of a shard. These files would claim that the node has more of its primary's writes than it has.
pub(super) fn forget_offsets(data: &DataDir, shard: ShardId) -> io::Result<()> {
    saved_offset::discard(&data.path)?;
    forget_copies(&data.path, &data.placement.slots_of(shard))?;
    remove_if_there(data.path.join("redis-stream"))
}

/// Must precede any use of the logs.
pub(crate) fn finish_replacing(data: &DataDir) -> Result<(), Fault> {
    let finished =
        (0..data.identity.shards).try_for_each(|shard| finish_install(&data.shard(shard).join("log")));
    finished.map_err(|error| Fault::new("replacing a damaged log", error))
}

/// Called when recovery has failed. Returns whether it has replaced damaged logs, so that recovery can be tried again.
pub(super) fn replace(config: &Config, data: &DataDir) -> Result<bool, Fault> {
    // Recovery reports whatever else is wrong.
    let all: Vec<_> = data.placement.shards().filter_map(|shard| ShardLog::open(data, shard).ok()).collect();
    let damage = |log: &ShardLog| log.read().err().filter(|error| matches!(error, LogError::Damage { .. }));
    let mut lost = lost_ends(data, &all);
    let damaged: Vec<_> = all
        .iter()
        .filter_map(|log| Some((lost.remove(&log.log.shard).or_else(|| damage(log))?, log)))
        .collect();
    for (damage, log) in &damaged {
        let shard = log.log.shard.0;
        let kept = replace_if_copied(config, data, log, &all).map_err(|why| {
            Fault::new(format!("reading the log of shard {shard}"), format!("{damage}. {why}"))
        })?;
        sometimes!(DamagedLogReplaced);
        tracing::error!(shard, %damage, kept = %kept.display(), "a damaged log is replaced: the data files or other copies have what it has lost");
    }
    Ok(!damaged.is_empty())
}

fn replace_if_copied(
    config: &Config,
    data: &DataDir,
    log: &ShardLog,
    all: &[ShardLog],
) -> Result<PathBuf, Box<dyn Error>> {
    let of_shard = data.placement.slots_of(log.log.shard);
    let is_elsewhere = |slots: &TableSlots| slots.values().all(|slots| slots.is_disjoint(&of_shard));
    match files::read(&files::path(&data.path))? {
        _ if log.is_flushed(data, all)? => {}
        Some(_) if !config.cluster.is_empty() => {
            if !slots_without_other_copy(&data.path, &data.identity.id)?
                .is_some_and(|only| is_elsewhere(&only))
            {
                return Err(way_out(data).into());
            }
        }
        Some(roles)
            if is_elsewhere(&roles.with(|role| role.is_here() && !matches!(role, Role::Follows(_)))) =>
        {
            incomplete::note(&data.path, Some(&roles.with(|role| matches!(role, Role::Follows(_)))))?;
        }
        None if config.primary()?.is_some() => incomplete::note(&data.path, None)?,
        _ => return Err(way_out(data).into()),
    }
    log.replace(data, Keep::BeforeDamage)
}

fn way_out(data: &DataDir) -> String {
    format!(
        "Promote a replica or restore a backup, or else keep what can be read with `haypile salvage {}`",
        data.path.display()
    )
}
