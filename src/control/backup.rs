//! Makes a backup of the running node: chooses its moment, and lets other threads link and finish the files.
//!
//! All cores hold new writes for as long as it takes to ask each for the ends of its logs. So whatever a
//! client did after it had seen a write is in the backup only if that write is. A command that was under way
//! may be in it partially, as after a crash, and recovery completes or cuts it.

use crate::common::blocking::blocking;
use crate::common::cores::Cores;
use crate::common::latches::{self, Latches};
use crate::hub::Hub;
use haypile_base::clock::now_ms;
use haypile_base::error::ClientError;
use haypile_base::limits;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{CoreId, SlotHash};
use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse, Message, Replicate, Replicated};
use haypile_replication::archive::BASE_ON_DISK;
use haypile_replication::archive::ship::{ArchiveRequest, ArchiveRequests};
use haypile_storage::binlog::Lsn;
use haypile_storage::checkpoint::manifest::NodeIdentity;
use haypile_storage::checkpoint::{self, BackupDir, Stage};
use haypile_storage::store::LiveFiles;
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
        made = make(&hub, dumps(&hub), None) => made,
        () = stops(&hub) => Err(STOPS.to_owned()),
    };
    hub.saves.end(&made, now_ms() / 1000);
    match made {
        Ok(path) => {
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
        let dir = haypile_replication::archive::sending(&hub.cores.node.data_dir);
        let made = tokio::select! {
            made = make(&hub, BackupDir { dir, prefix: String::new(), expire_days: 0 }, Some(BASE_ON_DISK)) => made,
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

/// `kept`: see `finish_in_place`. None: all files are gathered in `dir`.
async fn make(hub: &Rc<Hub>, dir: BackupDir, kept: Option<&'static str>) -> Result<PathBuf, String> {
    let shared = hub.cores.shared.clone();
    let stops = move || shared.stopping.load(Ordering::Acquire);
    let _shards_stay = hub.shard_files.lock().await;
    let (stage, time_ms) = tokio::select! {
        biased;
        why = hub.cores.disk_failure() => return Err(why),
        staged = stage(hub, stops.clone()) => staged?,
    };
    let (node, saves) = (settled(hub), hub.saves.clone());
    let has_disks = hub.cores.published.disks.are_listed();
    let copied = move |done, total| {
        saves.lock().copied = (done, total);
        !stops()
    };
    blocking(move || match kept.filter(|_| has_disks) {
        Some(kept) => checkpoint::finish_in_place(stage, &dir, &node, time_ms, Path::new(kept)),
        None => checkpoint::finish(stage, &dir, &node, time_ms, &copied),
    })
    .await
}

/// Chooses the moment, and links the files as of it.
async fn stage(hub: &Rc<Hub>, stops: impl Fn() -> bool + Send + 'static) -> Result<(Stage, u64), String> {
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
    hub.saves.lock().moment_lsns = ends.iter().map(|end| end.0).sum();
    drop(latches);
    let written = timeout(limits::BACKUP_LOG_WAIT, on_disk(&hub.cores, &ends)).await;
    written.map_err(|_| "the logs could not be written to the disk in time")?;
    let disks = hub.cores.published.disks.clone();
    let shards = files.into_iter().zip(ends).collect();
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
async fn moment(hub: &Rc<Hub>) -> (Vec<Lsn>, u64) {
    let (_held, began) = (HeldWrites(&hub.cores), Instant::now());
    hub.cores.ask_cores(CoreRequest::HoldForBackup(true)).await;
    let mut ends = Vec::new();
    for response in hub.cores.ask_cores(CoreRequest::LogEnds).await {
        let CoreResponse::LogEnds(of_core) = response else {
            unreachable!("cores answer what they are asked")
        };
        ends.extend(of_core.into_iter().map(|end| (end.shard, Lsn(end.lsn))));
    }
    ends.sort_unstable();
    tracing::debug!(held_us = began.elapsed().as_micros(), "the moment of a backup");
    (ends.into_iter().map(|(_, end)| end).collect(), now_ms())
}

/// Waits until the logs are on disk up to these ends. It must not ask the shards as `Cores::sync_logs` does,
/// because they may respond only after a flush, and flushes are stopped.
async fn on_disk(cores: &Cores, ends: &[Lsn]) {
    while cores.shards().zip(ends).any(|(shard, end)| cores.stable_lsns.upto(shard) < *end) {
        cores.shards().zip(ends).for_each(|(shard, end)| cores.stable_lsns.want(shard, *end));
        // Gives every core a turn.
        cores.ask_cores(CoreRequest::LogEnds).await;
        sleep(POLL_EVERY).await;
    }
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
