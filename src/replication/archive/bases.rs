//! Base backups ("bases"): all files of a node as of one moment. A restore starts from a base and replays the
//! log after it.
//!
//! RocksDB's files never change, so a file that the archive already has is not sent again.

use super::FORMAT;
use super::data_files::DataFiles;
use super::location::Location;
use super::names::{self, PieceName};
use haypile_base::slot::ShardId;
use haypile_storage::binlog::{RealDisk, segments};
use haypile_storage::checkpoint::is_settings_file;
use haypile_storage::checkpoint::manifest::{Entry, Manifest};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How much of a file's end identifies it: RocksDB records there when and by which process the file was made.
const TAIL_BYTES: u64 = 64 << 10;
/// A larger object is not read to find out whether it is a manifest or settings.
const JSON_BYTES_MAX: u64 = 256 << 20;
const LOG_PROGRESS_EVERY: Duration = Duration::from_secs(10);

/// The manifest of a base. It is written last, so a base that has one is complete.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Base {
    format: u32,
    /// The backup's manifest, without the log files.
    pub backup: Manifest,
    /// By file: the object that has it.
    pub objects: Vec<String>,
    /// By shard: the first segment of the log that a start needs.
    pub logs: Vec<LogStart>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LogStart {
    pub first: u64,
    pub id: u64,
}

impl Base {
    pub async fn read(location: &Location, time_ms: u64) -> Result<Base, String> {
        let name = names::base(time_ms);
        let base: Base =
            location.get_json(&name).await?.ok_or_else(|| format!("{location}/{name} is missing"))?;
        match base.format == FORMAT && base.objects.len() == base.backup.file.len() {
            true => Ok(base),
            false => {
                Err(format!("{location}/{name}: format {}, and this program knows {FORMAT}", base.format))
            }
        }
    }
}

/// The moments of all bases, oldest first.
pub async fn times(location: &Location) -> Result<Vec<u64>, String> {
    let all = location.list(names::BASES).await?;
    let with_files: HashSet<u64> = all.iter().filter_map(|(name, _)| names::base_of(name)).collect();
    let mut times = Vec::new();
    for (name, bytes) in &all {
        let Some(time) = names::time_of(name) else { continue };
        // Without the files of a base beside it, the object may have its name by chance.
        if with_files.contains(&time) || read_json::<Base>(location, name, *bytes).await?.is_some() {
            times.push(time);
        }
    }
    Ok(times)
}

/// None: the object is missing, or something else. `bytes`: its size.
async fn read_json<T: DeserializeOwned>(
    location: &Location,
    name: &str,
    bytes: u64,
) -> Result<Option<T>, String> {
    let found = if bytes <= JSON_BYTES_MAX { location.get(name).await? } else { None };
    Ok(found.and_then(|text| serde_json::from_slice(&text).ok()))
}

/// Whether the end of an object has the checksum that its name says. If so, a node has written it.
async fn is_shared_file(location: &Location, name: &str, bytes: u64) -> Result<bool, String> {
    let (from, mut tail) = (bytes.saturating_sub(TAIL_BYTES), Vec::new());
    let mut keep = |at: u64, more: &[u8]| {
        tail.truncate(at.saturating_sub(from) as usize);
        tail.extend_from_slice(more.get(from.saturating_sub(at) as usize..).unwrap_or_default());
        Ok(())
    };
    let size = location.read(name, from, &mut keep).await?;
    Ok(size == Some(bytes) && names::sum_of(name) == Some(crc32fast::hash(&tail)))
}

/// For a location without `archive.json`: an object that this node would overwrite, or remove as its own, although it may
/// be another node's or program's.
pub async fn find_obstacle(location: &Location, node: &str) -> Result<Option<String>, String> {
    let bases = location.list(names::BASES).await?;
    let mut has_own = false;
    for (name, bytes) in bases.iter().filter(|(name, _)| names::time_of(name).is_some()) {
        match read_json::<Base>(location, name, *bytes).await? {
            Some(base) if base.backup.node != node => return Ok(Some(name.clone())),
            base => has_own |= base.is_some(),
        }
    }
    if has_own {
        return Ok(None);
    }
    if location.read(names::UNTIL, 0, &mut |_, _| Ok(())).await?.is_some() {
        return Ok(Some(names::UNTIL.into()));
    }
    for (name, bytes) in location.list(names::FILES).await? {
        if is_shared_file(location, &name, bytes).await? {
            return Ok(Some(name));
        }
    }
    let of_bases = bases.into_iter().filter(|(name, _)| names::base_of(name).is_some());
    Ok(of_bases.chain(location.list(names::LOGS).await?).map(|(name, _)| name).next())
}

/// Makes a base of the backup in `dir`. `outdated`: the times of settings that are older than the base, but seem newer.
pub async fn send(
    location: &Location,
    dir: &Path,
    outdated: &BTreeSet<u64>,
    data_files: &DataFiles,
) -> Result<Base, String> {
    let mut backup = Manifest::read(dir)?;
    let time_ms = backup.time_ms;
    let mut logs = Vec::new();
    for shard in 0..backup.shards {
        let all = segments(&RealDisk, &dir.join(format!("shard-{shard:03}/log")));
        let all = all.map_err(|error| error.to_string())?;
        let first = all.first().and_then(|segment| segment.header.as_ref());
        let first = first.ok_or_else(|| format!("{}: shard {shard} has no log", dir.display()))?;
        logs.push(LogStart { first: first.first.0, id: first.id });
    }
    backup.file.retain(|entry| !entry.path.parent().is_some_and(|parent| parent.ends_with("log")));
    let there: HashSet<(String, u64)> = location.list(names::FILES).await?.into_iter().collect();
    location.sync(names::FILES).await?;
    let (all, mut sent) = (backup.bytes(), 0);
    let objects =
        backup.file.iter().map(|entry| object(dir, entry, time_ms)).collect::<Result<Vec<_>, _>>()?;
    data_files.trust_only(&objects);
    let mut told = Instant::now();
    for (entry, object) in backup.file.iter().zip(&objects) {
        if entry.crc32.is_some() {
            location.upload(&dir.join(&entry.path), object).await?;
        } else if there.contains(&(object.clone(), entry.bytes)) {
            data_files.reuse(location, dir, &entry.path, object).await?;
        } else {
            data_files.send(location, dir, &entry.path, object).await?;
        }
        sent += entry.bytes;
        if told.elapsed() > LOG_PROGRESS_EVERY {
            told = Instant::now();
            tracing::info!(mib = sent >> 20, of_mib = all >> 20, "sending a base to the archive");
        }
    }
    if !outdated.is_empty() {
        let text = serde_json::to_vec(outdated).map_err(|error| error.to_string())?;
        location.put(&names::outdated_settings(time_ms), text).await?;
    }
    let base = Base { format: FORMAT, backup, objects, logs };
    let text = serde_json::to_vec(&base).map_err(|error| error.to_string())?;
    location.put(&names::base(time_ms), text).await?;
    Ok(base)
}

/// The name of the object for a file of the backup in `dir`.
pub fn object(dir: &Path, entry: &Entry, time_ms: u64) -> Result<String, String> {
    if entry.crc32.is_some() {
        return Ok(names::of_base(time_ms, &entry.path));
    }
    let path = dir.join(&entry.path);
    let tail = tail(&path, entry.bytes).map_err(|error| format!("{}: {error}", path.display()))?;
    let name = entry.path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    Ok(names::shared(crc32fast::hash(&tail), &name))
}

fn tail(path: &Path, bytes: u64) -> io::Result<Vec<u8>> {
    let (mut file, mut tail) = (File::open(path)?, Vec::new());
    file.seek(SeekFrom::Start(bytes.saturating_sub(TAIL_BYTES)))?;
    file.read_to_end(&mut tail)?;
    Ok(tail)
}

/// Removes the bases that no moment from `oldest` on needs (0: removes none), and all objects that no base
/// needs, including the remains of a base that failed. No base may be uploading meanwhile. `newest`: the time
/// of the newest base, which the store may not list yet; 0 if there is none.
pub async fn clean_up(location: &Location, node: &str, oldest: u64, newest: u64) -> Result<(), String> {
    let mut times = times(location).await?;
    location.sync(names::BASES).await?;
    if newest != 0 && !times.contains(&newest) {
        times.insert(times.partition_point(|time| *time < newest), newest);
    }
    // The newest may not have the latest time, if the clock was set back.
    let is_old = |time: &u64| *time <= oldest && (newest == 0 || *time <= newest);
    let (old, kept) = times.split_at(times.partition_point(is_old).saturating_sub(1));
    let (mut needed, mut released, mut manifests) = (HashSet::new(), HashSet::new(), Vec::new());
    for name in old.iter().map(|time| names::base(*time)) {
        match read_json::<Base>(location, &name, 0).await? {
            Some(base) if base.backup.node != node => needed.extend(base.objects),
            base => {
                released.extend(base.into_iter().flat_map(|base| base.objects));
                manifests.push(name);
            }
        }
    }
    // Remove the manifests first: a base without one is never used, whatever fails later.
    location.remove(manifests).await?;
    let mut firsts = None::<Vec<u64>>;
    for time in kept {
        let base = Base::read(location, *time).await?;
        // The log of a shard that the oldest base lacks tells when the shard was added.
        let firsts = firsts.get_or_insert_with(|| vec![u64::MAX; base.logs.len()]);
        firsts.iter_mut().zip(&base.logs).for_each(|(first, log)| *first = log.first.min(*first));
        needed.extend(base.objects);
    }
    let mut gone = unfinished(location).await?;
    gone.retain(|name| !needed.contains(name));
    for (name, bytes) in location.list(names::FILES).await? {
        if !needed.contains(&name)
            && (released.contains(&name) || is_shared_file(location, &name, bytes).await?)
        {
            gone.push(name);
        }
    }
    for (shard, first) in firsts.into_iter().flatten().enumerate() {
        let pieces = PieceName::among(&location.list(&names::logs(ShardId(shard as u16))).await?);
        gone.extend(pieces.into_iter().filter(|piece| piece.first < first).map(|piece| piece.name));
    }
    gone.extend(settings_before(location, kept.first().copied().unwrap_or(0)).await?);
    location.remove(gone).await
}

/// Whether the content of an object shows that a node has written it as its settings. An empty one does not.
pub fn are_settings(files: &BTreeMap<String, Vec<u8>>) -> bool {
    files.keys().any(|file| is_settings_file(Path::new(file)))
}

async fn settings_before(location: &Location, time_ms: u64) -> Result<Vec<String>, String> {
    let mut found = Vec::new();
    for (name, bytes) in location.list(names::SETTINGS).await? {
        if names::time_of(&name).is_some_and(|time| time < time_ms)
            && let Some(files) = read_json(location, &name, bytes).await?
            && are_settings(&files)
        {
            found.push(name);
        }
    }
    Ok(found)
}

/// The objects that belong to a single base which is incomplete or has been removed.
pub async fn unfinished(location: &Location) -> Result<Vec<String>, String> {
    let all: Vec<String> = location.list(names::BASES).await?.into_iter().map(|(name, _)| name).collect();
    let whole: HashSet<u64> = all.iter().filter_map(|name| names::time_of(name)).collect();
    Ok(all
        .into_iter()
        .filter(|name| names::base_of(name).is_some_and(|time| !whole.contains(&time)))
        .collect())
}

/// Where the node keeps what is on its way to the archive, below its data directory.
pub fn staging(data_dir: &Path) -> PathBuf {
    data_dir.join("archive")
}

/// Where the node makes the backups that become bases.
pub fn sending(data_dir: &Path) -> PathBuf {
    staging(data_dir).join("sending")
}

/// Where each of the other disks keeps its shards of a base until that is sent.
pub const BASE_ON_DISK: &str = "archive/base";
