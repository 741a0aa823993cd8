//! Moves a shard with its log to another disk, while it is in use.
//!
//! 1. Its files are copied, again and again until little is new.
//! 2. Flushes stop. The last SST files are copied, and RocksDB is opened on the copy.
//! 3. Writes wait. The end of the log is copied, and replacing `disks.toml` commits the move.
//! 4. The shard goes on with the copy.
//!
//! A start uses the files that `disks.toml` names, and removes the others. LSNs do not change, so replicas, captures and
//! the archive go on where they are.

use crate::common::blocking::{blocking, close};
use crate::common::cores::Cores;
use crate::hub::Hub;
use haypile_base::invariant;
use haypile_base::slot::ShardId;
use haypile_engine::scheduler::messages::{CopiedShard, Relocate, Replicate, Replicated};
use haypile_engine::scheduler::recovery::{self, Opening};
use haypile_storage::binlog::{Disk, LogFiles, RealDisk};
use haypile_storage::disks::{DataDisk, ShardCopy};
use haypile_storage::store::{Closing, LiveFiles};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// The passes end with one that has copied less than this, or after so many.
const LAST_PASS_BYTES: u64 = 8 << 20;
const PASSES_MAX: usize = 8;
/// How long a flush may take to end, and how long a job of the log, for which writes wait.
const FLUSH_WAIT: Duration = Duration::from_secs(30);
const LOG_WAIT: Duration = Duration::from_secs(1);
const POLL_EVERY: Duration = Duration::from_millis(1);
const READERS_POLL_EVERY: Duration = Duration::from_millis(20);

/// What a pass copies.
enum Pass {
    /// While everything changes. It respects `copy-bytes-per-second`.
    Early(LiveFiles, LogFiles),
    /// While flushes wait.
    Store(LiveFiles, LogFiles),
    /// While writes wait.
    Log(LogFiles),
}

/// Moves the shard. The files that are no longer needed, on either disk, are left to `Disks::tidy`.
///
/// # Errors
/// Why the shard is where it was.
pub async fn run(hub: &Hub, shard: ShardId, to: &DataDisk) -> Result<(), String> {
    let cores = &*hub.cores;
    let (from, path) = (cores.published.disks.path_of(shard), to.path.clone());
    assert_ne!(from, path, "a shard is never copied over itself");
    tracing::info!(shard = shard.0, from = %from.display(), to = %path.display(), "moving a shard");
    let mut copy = blocking(move || ShardCopy::begin(shard, &from, &path)).await?;
    for _ in 0..PASSES_MAX {
        let (store, log) = files(cores, shard, || Relocate::Files, Duration::ZERO).await?;
        let bytes;
        (copy, bytes) = pass(cores, copy, Pass::Early(store, log)).await?;
        if bytes < LAST_PASS_BYTES {
            break;
        }
    }
    let no_backup = hub.shard_files.lock().await;
    let switched = switch(cores, shard, copy, to).await;
    // Only an error resumes it: a shard that the list has on the new disk must never write to the old one.
    let old = switched.inspect_err(|_| cores.ask(0, shard, Replicate::Relocate(Relocate::Resume)))?;
    drop(no_backup);
    if old.is_in_use() {
        cores
            .published
            .disks
            .note_activity(&format!("waiting: the old files of shard {} are being read", shard.0));
    }
    while old.is_in_use() {
        sleep(READERS_POLL_EVERY).await;
    }
    close(old).await
}

/// Takes the steps 2 to 4. Returns the store on the old disk.
async fn switch(cores: &Cores, shard: ShardId, copy: ShardCopy, to: &DataDisk) -> Result<Closing, String> {
    let (store, log) = files(cores, shard, || Relocate::HoldFiles, FLUSH_WAIT).await?;
    let copied_segment = log.current.clone();
    let (copy, _) = pass(cores, copy, Pass::Store(store, log)).await?;
    let opened = open(cores, shard, &copy).await?;
    let began = Instant::now();
    let (_, log) = files(cores, shard, || Relocate::HoldLog, LOG_WAIT).await?;
    invariant!(log.current >= copied_segment, "a log only grows while it is copied");
    let (disks, id, current) =
        (cores.published.disks.clone(), to.id.clone(), opened.log_dir.join(&log.current));
    pass(cores, copy, Pass::Log(log)).await?;
    let commit = move || {
        let segment = RealDisk.open(&current).map_err(|error| format!("{}: {error}", current.display()))?;
        disks.commit_move(shard, &id).map(|()| segment)
    };
    let segment = blocking(commit).await?;
    invariant!(
        opened.log_dir.starts_with(cores.published.disks.shard_dir(shard)),
        "a shard writes the log that the next start would read"
    );
    cores.node.logs[usize::from(shard.0)].set(opened.log_dir.clone());
    match ask(cores, shard, Relocate::Switch(Box::new(opened), segment)).await? {
        Replicated::Switched(old) => {
            tracing::info!(
                shard = shard.0,
                writes_waited_ms = began.elapsed().as_millis(),
                "a shard has moved"
            );
            Ok(old)
        }
        _ => unreachable!("a shard answers what it is asked"),
    }
}

/// Fails if the shard's disk has failed.
async fn ask(cores: &Cores, shard: ShardId, step: Relocate) -> Result<Replicated, String> {
    match cores.ask_one(shard, Replicate::Relocate(step)).await {
        Replicated::Refused(why) => Err(format!("shard {}: {why}", shard.0)),
        answer => Ok(answer),
    }
}

/// Repeats a step until the shard names its files.
async fn files(
    cores: &Cores,
    shard: ShardId,
    step: fn() -> Relocate,
    wait: Duration,
) -> Result<(LiveFiles, LogFiles), String> {
    let began = Instant::now();
    loop {
        match ask(cores, shard, step()).await? {
            Replicated::ShardFiles(Some(files)) => return Ok(*files),
            _ if began.elapsed() > wait => {
                return Err(format!("the files of shard {} keep changing", shard.0));
            }
            _ => sleep(POLL_EVERY).await,
        }
    }
}

/// Returns the copy, and how many bytes were added to it.
async fn pass(cores: &Cores, mut copy: ShardCopy, pass: Pass) -> Result<(ShardCopy, u64), String> {
    let per_second = if matches!(pass, Pass::Early(..)) { cores.config().copy_bytes_per_second } else { 0 };
    let (shared, began) = (cores.shared.clone(), Instant::now());
    blocking(move || {
        let mut all = 0;
        let copied = &mut |bytes: u64| {
            all += bytes;
            while !shared.stopping.load(Ordering::Acquire) {
                if per_second == 0 || began.elapsed().as_secs_f64() * per_second as f64 >= all as f64 {
                    return Ok(());
                }
                std::thread::sleep(READERS_POLL_EVERY);
            }
            Err("the server stops".to_owned())
        };
        match pass {
            Pass::Early(store, log) | Pass::Store(store, log) => {
                copy.store(&store, copied).and_then(|()| copy.log(&log, false, copied))?;
            }
            Pass::Log(log) => copy.log(&log, true, copied)?,
        }
        Ok((copy, all))
    })
    .await
}

async fn open(cores: &Cores, shard: ShardId, copy: &ShardCopy) -> Result<CopiedShard, String> {
    let (memory, budget) = cores.node.stores.clone().expect("a node with disks has stores");
    let (config, map, dir) = (cores.config(), cores.node.map(), copy.dir().to_owned());
    blocking(move || {
        let (disk, placement) = (Arc::new(RealDisk), map.placement());
        let opening = Opening { disk, ledger: &budget, memory: &memory, config: &config, placement };
        recovery::open_copy(&opening, shard, dir).map_err(|fault| fault.to_string())
    })
    .await
}
