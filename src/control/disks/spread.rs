//! Adds and empties disks as `data_dirs` says, and moves shards and slots until each disk has its share
//! (`routing::spread` in the engine). Nothing here is remembered: after a crash it goes on from what the files say.

use super::relocate;
use crate::cluster;
use crate::common::blocking::blocking;
use crate::common::cores::Cores;
use crate::hub::Hub;
use crate::slots::to_shard;
use haypile_base::clock::now_ms;
use haypile_base::config::DataDirs;
use haypile_base::invariant;
use haypile_base::metrics::shard::ShardStats;
use haypile_base::slot::ShardId;
use haypile_base::slot::set::SlotSet;
use haypile_engine::routing::spread::{DiskMove, DiskSpread};
use haypile_storage::disks::{DataDisk, Space};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The longest delay after moves that have failed.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// About this much moves at a time between shards. It is copied in vain if the move is cancelled.
const MOVE_MAX_BYTES: u64 = 256 << 20;
/// With `max_disk_bytes`, at most one part in so many of it moves at a time, since that is on the disks twice.
const MOVE_PARTS_OF_BOUND: u64 = 32;
/// How long a shard takes to measure its files, after slots have left it.
const MEASURE_WAIT: Duration = Duration::from_millis(1200);
/// The size of a disk divided by this stays free when data moves to it.
const RESERVE_DIVISOR: u64 = 20;

/// How a step has ended, unless it has failed.
enum Step {
    Moved,
    /// Why nothing moves now. Empty: nothing has to.
    Waits(&'static str),
}

struct Spreader<'h> {
    hub: &'h Hub,
    /// The value of `data_dirs` that the disks follow. None: that of the start, or a newer one.
    followed: Option<DataDirs>,
    /// A move may have left files behind.
    is_untidy: bool,
    /// When slots have last moved.
    moved_ms: u64,
}

/// Runs until the process stops.
pub async fn run(hub: &Hub) {
    let disks = &hub.cores.published.disks;
    let mut spreader = Spreader { hub, followed: None, is_untidy: false, moved_ms: 0 };
    let mut after_failure = CHECK_EVERY;
    while !hub.cores.shared.stopping.load(Ordering::Acquire) {
        let pause = match spreader.step().await {
            Ok(Step::Moved) => {
                after_failure = CHECK_EVERY;
                continue;
            }
            Ok(Step::Waits(why)) => {
                disks.note_activity(why);
                CHECK_EVERY
            }
            Err(why) => {
                disks.note_activity(&format!("waiting: {why}"));
                tracing::warn!(why, "data is not moved between the disks for now");
                let next = (2 * after_failure).min(PAUSE_MAX);
                std::mem::replace(&mut after_failure, next)
            }
        };
        let _is_over = timeout(pause, hub.configured.notified()).await;
    }
}

impl Spreader<'_> {
    async fn step(&mut self) -> Result<Step, String> {
        self.follow().await?;
        let Hub { cores, .. } = self.hub;
        let (map, disks) = (cores.node.map(), cores.published.disks.all());
        if cores.published.disks.failed_count() > 0 {
            return Ok(Step::Waits("waiting: a disk has failed"));
        }
        if cores.published.is_loading() {
            return Ok(Step::Waits("waiting: replicas are asked for what was lost here"));
        }
        let spread = DiskSpread::new(&map, &disks);
        if spread.is_even() {
            return Ok(Step::Waits(""));
        }
        let stats = stats(cores).await;
        let of = |shard: ShardId| &stats[usize::from(shard.0)];
        let slot_bytes = |shard: ShardId| {
            let bytes = of(shard).files.live_bytes + of(shard).files.memtable_bytes;
            bytes / map.placement().slots_of(shard).len().max(1) as u64 + 1
        };
        let most_bytes = match cores.config().max_disk_bytes {
            0 => MOVE_MAX_BYTES,
            bound => MOVE_MAX_BYTES.min(bound / MOVE_PARTS_OF_BOUND),
        };
        match spread
            .shard_move()
            .or_else(|| spread.slot_move(|shard| (most_bytes / slot_bytes(shard)) as usize))
        {
            None => Ok(Step::Waits("")),
            Some(DiskMove::Shard { shard, to }) => {
                let to = &disks[to];
                invariant!(to.takes_data(), "no shard moves to a disk that is being emptied");
                has_space(to, of(shard).files.live_bytes + of(shard).log_file_bytes).await?;
                cores.published.disks.note_activity(&format!(
                    "moving shard {} to {}",
                    shard.0,
                    to.path.display()
                ));
                self.is_untidy = true;
                relocate::run(self.hub, shard, to).await.map(|()| Step::Moved)
            }
            Some(DiskMove::Slots { slots, from, to }) => {
                let disk =
                    disks.iter().find(|disk| disk.shards.contains(&to)).expect("every shard is on a disk");
                invariant!(
                    disk.takes_data() && !disk.shards.contains(&from),
                    "slots move to another disk in use"
                );
                invariant!(
                    !slots.is_empty() && slots.iter().all(|slot| map.shard_of(*slot) == from),
                    "a move takes slots from {from:?}, whose disk has too many"
                );
                has_space(disk, 2 * slot_bytes(from) * slots.len() as u64).await?;
                self.move_slots(&slots, to, disk).await
            }
        }
    }

    /// Takes a new value of `data_dirs`, and removes what is no longer needed.
    async fn follow(&mut self) -> Result<(), String> {
        let cores = &self.hub.cores;
        let (dirs, shards) = (cores.config().data_dirs.clone(), cores.shards().count() as u16);
        let is_new = self.followed.as_ref() != Some(&dirs);
        if !is_new && !self.is_untidy {
            return Ok(());
        }
        let _no_backup = self.hub.shard_files.lock().await;
        let (disks, wanted) = (cores.published.disks.clone(), dirs.0.clone());
        blocking(move || {
            if is_new { disks.follow(&wanted, shards) } else { Ok(()) }.and_then(|()| disks.tidy())
        })
        .await?;
        (self.followed, self.is_untidy) = (Some(dirs), false);
        Ok(())
    }

    async fn move_slots(&mut self, slots: &SlotSet, to: ShardId, disk: &DataDisk) -> Result<Step, String> {
        let Hub { cores, moves, roles, upstream, failover, .. } = self.hub;
        if cores.published.is_replica() || upstream.is_replica() {
            return Ok(Step::Waits("uneven: a replica moves only whole shards"));
        }
        // An archive needs a new base after each move. Without this wait it could restore no moment until all have ended.
        let archived = cores.node.archive.lock().clone();
        if archived.is_on && archived.until_ms < self.moved_ms {
            return Ok(Step::Waits("waiting: the archive is sent a new base"));
        }
        let is_calm = self.hub.cluster.as_ref().is_none_or(|cluster| cluster::is_calm(cluster));
        let is_free = is_calm && !moves.progress.is_running() && !failover.is_under_way();
        let Some(change) = is_free.then(|| moves.changes.begin_if_free()).flatten() else {
            return Ok(Step::Waits("waiting: slots are changing hands, or a replica is behind"));
        };
        cores.published.disks.note_activity(&format!(
            "moving {} slots to {}",
            slots.len(),
            disk.path.display()
        ));
        let disk_use = &cores.published.disk_use;
        disk_use.set_receiving(Some(to));
        let moved = to_shard::run_giving_way(moves, &change, roles.as_deref(), slots, to).await;
        drop(change);
        self.moved_ms = now_ms();
        if disk_use.node().usage.is_some() {
            sleep(MEASURE_WAIT).await;
        }
        disk_use.set_receiving(None);
        moved.map(|()| Step::Moved)
    }
}

/// By shard.
async fn stats(cores: &Cores) -> Vec<ShardStats> {
    let mut total = cores.stats().await;
    total.shards.sort_by_key(|shard| shard.shard);
    total.shards
}

/// Fails if these bytes would fill the disk, which would then refuse the writes of clients.
async fn has_space(disk: &DataDisk, bytes: u64) -> Result<(), String> {
    let path = disk.path.clone();
    let space =
        blocking(move || Space::of(&path).map_err(|error| format!("{}: {error}", path.display()))).await?;
    match space.free_bytes >= bytes + space.size_bytes / RESERVE_DIVISOR {
        true => Ok(()),
        false => {
            Err(format!("{} has no space for {} MiB more", disk.path.display(), bytes.div_ceil(1 << 20)))
        }
    }
}
