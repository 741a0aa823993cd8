//! Verifies all files of the node from time to time, shard after shard and in the order of their numbers. A file that is
//! compacted before its turn has been read by that compaction.

use super::compare::Comparer;
use super::shard::{self, on_store};
use super::{contain, logs, pace};
use crate::common::blocking::{blocking, blocking_io};
use crate::common::cores::Cores;
use crate::hub::Hub;
use haypile_base::clock::now_ms;
use haypile_base::invariant;
use haypile_base::slot::ShardId;
use haypile_base::util::atomic_file;
use haypile_base::util::files::if_there;
use haypile_storage::store::{FileError, verify_file};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::time::sleep;

const FILE: &str = "scrub.toml";
const CHECK_EVERY: Duration = Duration::from_millis(250);
const SAVE_EVERY: Duration = Duration::from_secs(2);
const AFTER_FAILURE: Duration = Duration::from_secs(10);
const HOUR_MS: u64 = 3_600_000;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Saved {
    /// When the last scrub began. Before the first: when the node first looked.
    begun_ms: u64,
    ended_ms: u64,
    /// While one runs: a shard, and the lowest number of a file there that is not verified yet.
    next: Option<(u16, u64)>,
}

pub async fn run(hub: Rc<Hub>, comparer: Rc<Comparer>) {
    let (cores, report) = (&hub.cores, &hub.cores.published.damage);
    let mut saved = recall(cores).await;
    report.lock().scrub.ended_ms = saved.ended_ms;
    loop {
        let every_ms = u64::from(cores.config().scrub_hours) * HOUR_MS;
        let is_due = every_ms > 0 && saved.next.is_none() && now_ms().abs_diff(saved.begun_ms) >= every_ms;
        if report.lock().scrub.is_wanted || is_due {
            // In one step, or INFO could show that it has ended.
            let scrub = &mut report.lock().scrub;
            (scrub.is_wanted, scrub.progress, scrub.error) = (false, Some((0, 0)), String::new());
            saved = Saved { begun_ms: now_ms(), next: Some((0, 0)), ..saved };
        }
        if saved.next.is_none() {
            sleep(CHECK_EVERY).await;
            continue;
        }
        report.lock().scrub.progress = Some((0, 0));
        save(cores, &saved).await;
        let why = scrub(&hub, &comparer, &mut saved).await.err().unwrap_or_default();
        if std::mem::replace(&mut report.lock().scrub.error, why.clone()) != why && !why.is_empty() {
            tracing::warn!(why, "the scrub cannot go on, and is tried again");
        }
        if !why.is_empty() {
            sleep(AFTER_FAILURE).await;
        }
    }
}

async fn recall(cores: &Cores) -> Saved {
    let path = cores.node.data_dir.join(FILE);
    let read = blocking(move || {
        let text = if_there(fs::read_to_string(path)).map_err(|error| error.to_string())?;
        text.map(|text| toml::from_str(&text).map_err(|why| why.to_string())).transpose()
    });
    match read.await {
        Ok(Some(saved)) => saved,
        Ok(None) => {
            let first = Saved { begun_ms: now_ms(), ..Saved::default() };
            save(cores, &first).await;
            first
        }
        Err(why) => {
            tracing::warn!(why, "{FILE} cannot be read: a scrub is due");
            Saved::default()
        }
    }
}

/// A scrub goes on without, as on a full disk.
async fn save(cores: &Cores, saved: &Saved) {
    let (path, text) =
        (cores.node.data_dir.join(FILE), toml::to_string(saved).expect("numbers are always TOML"));
    if let Err(why) = blocking_io(move || atomic_file::replace(&path, text.as_bytes())).await {
        tracing::warn!(why, "{FILE} cannot be written: a restart forgets how far the scrub is");
    }
}

async fn list(cores: &Cores, shard: ShardId) -> Result<BTreeMap<u64, (PathBuf, u64)>, String> {
    let files = shard::look(cores, shard).await.files;
    on_store(move || files.list()).await
}

/// Goes on until the scrub has ended, or another is wanted.
async fn scrub(hub: &Hub, comparer: &Comparer, saved: &mut Saved) -> Result<(), String> {
    let (cores, report) = (&hub.cores, &hub.cores.published.damage);
    let mut all = Vec::new();
    for shard in shard::working(cores) {
        let files = list(cores, shard).await?.into_iter().chain(logs::list(cores, shard).await?);
        all.extend(files.map(|(number, file)| ((shard.0, number), file)));
    }
    let bytes = |files: &[(_, (PathBuf, u64))]| files.iter().map(|(_, (_, bytes))| bytes).sum::<u64>();
    invariant!(all.is_sorted_by_key(|(file, _)| *file), "a scrub that is resumed skips no file");
    let (done, left) = all.split_at(all.partition_point(|(file, _)| Some(*file) < saved.next));
    let (mut done_bytes, all_bytes, mut saved_at) = (bytes(done), bytes(&all), Instant::now());
    tracing::info!(
        mib = (all_bytes - done_bytes) >> 20,
        of_mib = all_bytes >> 20,
        "a scrub verifies the files"
    );
    for ((shard, number), (path, bytes)) in left {
        report.lock().scrub.progress = Some((done_bytes, all_bytes));
        verify(hub, ShardId(*shard), *number, path.clone()).await?;
        (done_bytes, saved.next) = (done_bytes + bytes, Some((*shard, number + 1)));
        report.lock().scrub.error.clear();
        if report.lock().scrub.is_wanted {
            return Ok(());
        }
        if saved_at.elapsed() >= SAVE_EVERY {
            saved_at = Instant::now();
            save(cores, saved).await;
        }
    }
    save(cores, saved).await;
    comparer.run().await;
    if report.lock().scrub.is_wanted {
        return Ok(());
    }
    (saved.ended_ms, saved.next) = (now_ms(), None);
    save(cores, saved).await;
    tracing::info!("the scrub has ended");
    let scrub = &mut report.lock().scrub;
    (scrub.ended_ms, scrub.progress) = (saved.ended_ms, None);
    Ok(())
}

async fn verify(hub: &Hub, shard: ShardId, number: u64, mut path: PathBuf) -> Result<(), String> {
    let cores = &hub.cores;
    if number >= logs::FIRST_NUMBER {
        return logs::verify(cores, shard, number).await;
    }
    while !cores.published.disks.has_failed(shard) {
        let file = path.clone();
        match pace::run(cores, move |pace| verify_file(&file, pace)).await? {
            Ok(()) => break,
            Err(FileError::Damaged { offset }) => {
                tracing::error!(file = %path.display(), offset, "the scrub has found a damaged block");
                shard::look(cores, shard).await.files.suspect(number);
                contain::settled(hub).await;
                break;
            }
            // The file may have been compacted, or its shard moved.
            Err(FileError::Unread(error)) => match list(cores, shard).await?.remove(&number) {
                Some((now, _)) if now == path => return Err(format!("{}: {error}", path.display())),
                Some((now, _)) => path = now,
                None => break,
            },
        }
    }
    Ok(())
}
