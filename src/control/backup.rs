//! Makes a backup of the running node, for SAVE and BGSAVE, and as a base for the archive.
//!
//! 1. All shards stop adding files to RocksDB (`KeepFiles`), so no file is newer than the backup's moment.
//! 2. All cores hold new writes. When all have confirmed that, each reports where its logs end. That is the
//!    moment of the backup, and writes go on. So whatever a client did after it had seen a write is in the
//!    backup only if that write is. A command that was under way may be in it partially, as after a crash, and
//!    recovery completes or cuts it.
//! 3. Once the logs are synced, `checkpoint` in `haypile-storage` links and finishes the files on other threads.
//!
//! A replica does not hold its primary's writes, so there the moment is chosen between two multi-shard commands
//! (`latch_between_records`).

use crate::common::blocking::blocking;
use crate::common::cores::Cores;
use crate::common::latches::{self, Latches};
use crate::damage;
use crate::hub::Hub;
use haypile_base::clock::now_ms;
use haypile_base::error::ClientError;
use haypile_base::invariant;
use haypile_base::limits;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{CoreId, ShardId, SlotHash, set};
use haypile_base::sometimes;
use haypile_engine::scheduler::messages::{CoreRequest, Message, Replicate, Replicated};
use haypile_replication::archive::BASE_ON_DISK;
use haypile_replication::archive::ship::{ArchiveRequest, ArchiveRequests};
use haypile_storage::binlog::Lsn;
use haypile_storage::checkpoint::manifest::NodeIdentity;
use haypile_storage::checkpoint::{self, BackupDir, Gathered, Stage, Verified};
use haypile_storage::store::{LiveFiles, has_suspects};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

const UNDER_WAY: ClientError = ClientError::fixed("ERR Background save already in progress");
const STOPS: &str = "the server stops";
/// Pause before asking again whether RocksDB has taken the files that it was just given.
const POLL_EVERY: Duration = Duration::from_millis(2);
/// How often it is checked whether the process is stopping.
const STOP_POLL_EVERY: Duration = Duration::from_millis(20);

type SettingsFiles = Vec<(&'static str, Vec<u8>)>;

/// SAVE, or BGSAVE if `wait` is false.
pub async fn run(hub: Rc<Hub>, wait: bool) -> Reply {
    if !hub.saves.begin() {
        return Reply::Error(UNDER_WAY);
    }
    let made = tokio::task::spawn_local(save(hub));
    if !wait {
        return Reply::Simple("Background saving started");
    }
    match made.await {
        Ok(Ok(())) => Reply::Ok,
        Ok(Err(why)) => Reply::Error(ClientError::new(format!("ERR {why}"))),
        Err(ended) => Reply::Error(ClientError::new(format!("ERR {ended}"))),
    }
}

/// Makes a backup, and notes how it went.
async fn save(hub: Rc<Hub>) -> Result<(), String> {
    // Cores that have ended do not answer any more.
    let made = tokio::select! {
        made = make(&hub) => made,
        () = stops(&hub) => Err(STOPS.to_owned()),
    };
    hub.saves.end(&made, now_ms() / 1000);
    match made {
        Ok(path) => {
            hub.cores.published.damage.note_backup(now_ms());
            tracing::info!(path = %path.display(), "a backup was made");
            Ok(())
        }
        Err(why) => {
            tracing::error!(why, "a backup could not be made");
            Err(why)
        }
    }
}

async fn stops(hub: &Hub) {
    while !hub.cores.shared.stopping.load(Ordering::Acquire) {
        sleep(STOP_POLL_EVERY).await;
    }
}

/// Serves the archive's requests: makes backups, and starts a new log segment when the archive cannot read
/// the current one.
pub async fn for_archive(hub: Rc<Hub>, mut asked: ArchiveRequests) {
    while let Some(ask) = asked.recv().await {
        let answer = match ask {
            ArchiveRequest::Backup(answer) => answer,
            ArchiveRequest::LeaveSegment(shard) => {
                hub.cores.ask(0, shard, Replicate::BeginSegment);
                continue;
            }
        };
        while !hub.saves.begin() {
            sleep(STOP_POLL_EVERY).await;
        }
        let made = tokio::select! {
            made = make_base(&hub) => made,
            () = stops(&hub) => Err(STOPS.to_owned()),
        };
        hub.saves.end_unseen();
        // This fails only if the archive's thread has ended.
        let _unwanted = answer.send(made);
    }
}

fn dumps(hub: &Hub) -> BackupDir {
    let config = hub.cores.config();
    BackupDir {
        dir: config.dumps(),
        prefix: config.dump_prefix.as_str().to_owned(),
        expire_days: config.dump_expire_days,
    }
}

/// Finds the last backup from before the start.
pub async fn recall(hub: Rc<Hub>) {
    let (dir, node) = (dumps(&hub), settled(&hub).id);
    match blocking(move || dir.newest(&node)).await {
        Ok(Some((path, time_ms))) => {
            hub.cores.published.damage.note_backup(time_ms);
            let mut last = hub.saves.lock();
            if last.path.is_none() {
                (last.path, last.saved_s) = (Some(path), time_ms / 1000);
            }
        }
        Ok(None) => {}
        Err(why) => tracing::warn!(why, "the time of the last backup is unknown"),
    }
}

async fn make(hub: &Rc<Hub>) -> Result<PathBuf, String> {
    let (dir, node, shared, saves) = (dumps(hub), settled(hub), hub.cores.shared.clone(), hub.saves.clone());
    let goes_on = move |done, total| {
        saves.lock().copied = (done, total);
        !shared.stopping.load(Ordering::Acquire)
    };
    let (copied, disks) = (goes_on.clone(), hub.cores.published.disks.clone());
    let damaged_before = hub.cores.published.damage.lock().damaged_files;
    let gathered =
        with_stage(hub, move |stage, time_ms| Gathered::new(stage, &dir, (&node, time_ms), &copied)).await?;
    if hub.cores.shards().any(|shard| has_suspects(&disks.shard_dir(shard)))
        || hub.cores.published.damage.lock().damaged_files != damaged_before
    {
        hub.verified.set(Verified::default());
    }
    // This may take hours, during which shards flush, move and are repaired.
    let verified = hub.verified.take();
    let (path, verified) = blocking(move || gathered.finish(&disks, verified, &goes_on)).await?;
    hub.verified.set(verified);
    Ok(path)
}

/// The archive verifies the files as it sends them.
async fn make_base(hub: &Rc<Hub>) -> Result<PathBuf, String> {
    let dir = haypile_replication::archive::sending(&hub.cores.node.data_dir);
    let (dir, node) = (BackupDir { dir, prefix: String::new(), expire_days: 0 }, settled(hub));
    with_stage(hub, move |stage, time_ms| {
        checkpoint::finish_in_place(stage, &dir, &node, time_ms, Path::new(BASE_ON_DISK))
    })
    .await
}

/// Calls `take` on another thread, with the linked files and their moment.
async fn with_stage<T: Send + 'static>(
    hub: &Rc<Hub>,
    take: impl FnOnce(Stage, u64) -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    let shared = hub.cores.shared.clone();
    let _shards_stay = hub.shard_files.lock().await;
    let (stage, time_ms) = tokio::select! {
        biased;
        why = hub.cores.disk_failure() => return Err(why),
        staged = stage(hub, move || shared.stopping.load(Ordering::Acquire)) => staged?,
    };
    blocking(move || take(stage, time_ms)).await
}

/// Asks the shards, since the node's report lags. They lose no range while `shard_files` is locked.
async fn refuse_damage(cores: &Cores) -> Result<(), String> {
    let has_unreplaced = cores.published.damage.lock().unreplaced_files > 0;
    let (slots, shards) = damage::damaged(cores).await;
    if !slots.is_empty() {
        let slots = set::shown_all(&slots);
        return Err(format!(
            "the slots {slots} are damaged: no backup is made until they are healed or salvaged"
        ));
    }
    if has_unreplaced || !shards.is_empty() {
        Err("a file is damaged: no backup is made until it is repaired".into())
    } else {
        Ok(())
    }
}

/// Chooses the moment, and links the files as of it.
async fn stage(hub: &Rc<Hub>, stops: impl Fn() -> bool + Send + 'static) -> Result<(Stage, u64), String> {
    invariant!(hub.shard_files.try_lock().is_err(), "no shard moves or is repaired while a backup links it");
    refuse_damage(&hub.cores).await?;
    let latches = latch_between_records(hub).await?;
    // What RocksDB is given from here on may be newer than the moment.
    let _frozen = FrozenFiles(&hub.cores);
    let files = freeze_files(hub).await;
    let mut settings = settings_files(hub).await?;
    let (ends, time_ms) = loop {
        let moment = moment(hub).await;
        let after = settings_files(hub).await?;
        // The settings files are valid for the moment only if they are the same before and after it.
        if std::mem::replace(&mut settings, after.clone()) == after {
            break moment;
        }
    };
    hub.saves.lock().moment_lsns = ends.iter().map(|(_, end)| end.0).sum();
    drop(latches);
    sometimes!(BackupBeforeSync);
    let written = timeout(limits::BACKUP_LOG_WAIT, hub.cores.sync_upto(&ends)).await;
    if !written.map_err(|_| "the logs could not be written to the disk in time")? {
        return Err(hub.cores.disk_failure().await);
    }
    let disks = hub.cores.published.disks.clone();
    let shards = files.into_iter().zip(ends.into_iter().map(|(_, end)| end)).collect();
    let stage = blocking(move || Stage::link_on(&disks, shards, &settings, &stops)).await?;
    Ok((stage, time_ms))
}

/// While it lives, RocksDB is given no files.
struct FrozenFiles<'h>(&'h Cores);

impl Drop for FrozenFiles<'_> {
    fn drop(&mut self) {
        self.0.shards().for_each(|shard| self.0.ask(0, shard, Replicate::KeepFiles(false)));
    }
}

/// Stops flushes from adding files to RocksDB. Returns the current files, by shard.
async fn freeze_files(hub: &Hub) -> Vec<LiveFiles> {
    loop {
        let answers = hub.cores.ask_each(|_| Replicate::KeepFiles(true)).await;
        let files = answers.into_iter().map(|answer| match answer {
            Replicated::Files(files) => files,
            _ => unreachable!("the shard was asked for its files"),
        });
        if let Some(files) = files.collect() {
            return files;
        }
        sleep(POLL_EVERY).await;
    }
}

/// While it lives, no write begins.
struct HeldWrites<'h>(&'h Cores);

impl Drop for HeldWrites<'_> {
    fn drop(&mut self) {
        let cores = self.0;
        for core in (0..cores.node.cores).map(CoreId) {
            let ask = CoreRequest::HoldForBackup(false);
            cores.send(core, Message::Ask { from: cores.lane(), ticket: cores.next_ticket(), ask });
        }
    }
}

/// The ends of the logs at one moment, by shard, and when that was.
async fn moment(hub: &Rc<Hub>) -> (Vec<(ShardId, Lsn)>, u64) {
    let (_held, began) = (HeldWrites(&hub.cores), Instant::now());
    hub.cores.ask_cores(CoreRequest::HoldForBackup(true)).await;
    let ends = hub.cores.log_ends().await;
    tracing::debug!(held_us = began.elapsed().as_micros(), "the moment of a backup");
    (ends, now_ms())
}

/// On a replica, waits until no record is applied on only some of its shards, and keeps the next one from
/// beginning.
async fn latch_between_records(hub: &Rc<Hub>) -> Result<Option<Latches>, String> {
    let is_replica = hub.upstream.is_replica() || hub.roles.as_ref().is_some_and(|roles| roles.is_replica());
    if !is_replica {
        return Ok(None);
    }
    let latches = latches::latch_all(&hub.cores).await;
    latches.map(Some).ok_or_else(|| "a record of the primary takes too long to be applied".into())
}

async fn settings_files(hub: &Hub) -> Result<SettingsFiles, String> {
    let data_dir = hub.cores.node.data_dir.clone();
    blocking(move || checkpoint::settings_files(&data_dir)).await
}

fn settled(hub: &Hub) -> NodeIdentity {
    let (slot_hash, slots) = match hub.cores.node.hash {
        SlotHash::Crc16 => ("crc16", hub.cores.node.hash.slots()),
        SlotHash::Crc32 { slots } => ("crc32", slots),
    };
    let shards = hub.cores.shards().count() as u16;
    NodeIdentity { id: hub.cores.node.run_id.clone(), shards, slot_hash: slot_hash.into(), slots }
}
