//! `haypile restore`: creates a data directory from a backup, or from an archive at a point in time.
//!
//! The node that starts there is a new one. It has an id of its own, so that no other node mistakes it for the one that
//! was backed up.

use crate::cluster_backup::repository::OWNER;
use crate::server::datadir::{DataDir, Wanted};
use clap::{Args, Parser};
use haypile_base::config::DataDirs;
use haypile_base::slot::{ShardId, SlotHash};
use haypile_base::util::files::{at_path, sync_dir};
use haypile_base::util::progress::Progress;
use haypile_engine::routing::files;
use haypile_replication::archive::fetch::{self, Archive, Moment};
use haypile_replication::archive::location::{self, Location, Retrying};
use haypile_replication::archive::{Downloads, UNFINISHED, scratch};
use haypile_storage::binlog::Lsn;
use haypile_storage::checkpoint::manifest::{Manifest, files_below};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::SystemTime;

/// Creates the data directory of a new node from a backup or an archive, which stay unchanged.
#[derive(Parser)]
#[command(bin_name = "haypile restore")]
pub struct Options {
    /// The directory of a backup, or an archive: its directory, or s3://BUCKET/PREFIX.
    from: String,
    /// The new data directory. It must be empty or not exist. A restore that has failed there is resumed.
    dir: PathBuf,
    /// Spread the shards over these empty directories, one for each disk, separated by spaces or commas.
    #[arg(long, value_name = "DIRS", value_parser = DataDirs::parse)]
    data_dirs: Option<DataDirs>,
    #[command(flatten)]
    moment: MomentOptions,
}

/// The point in time to restore from an archive. The default is the latest.
#[derive(Args)]
pub struct MomentOptions {
    /// The state at this time, such as 2026-12-19T21:04:00Z.
    #[arg(long, value_name = "TIME", conflicts_with = "before", value_parser = humantime::parse_rfc3339_weak)]
    at: Option<SystemTime>,
    /// The state before this record: the shard, and the LSN that `haypile binlog` shows.
    #[arg(long, value_name = "SHARD:LSN", value_parser = record)]
    before: Option<(ShardId, Lsn)>,
}

fn record(text: &str) -> Result<(ShardId, Lsn), String> {
    let parts = text.split_once(':').and_then(|(shard, lsn)| Some((shard.parse().ok()?, lsn.parse().ok()?)));
    parts.map(|(shard, lsn)| (ShardId(shard), Lsn(lsn))).ok_or_else(|| "two numbers, such as 0:1234".into())
}

impl MomentOptions {
    fn moment(&self) -> Moment {
        match (self.at, self.before) {
            (Some(time), _) => Moment::At(millis(time)),
            (None, Some((shard, lsn))) => Moment::Before(shard, lsn),
            (None, None) => Moment::Last,
        }
    }

    /// For the backups of a cluster.
    pub(super) fn time_ms(&self) -> Result<Option<u64>, String> {
        match self.before {
            Some(_) => Err(
                "a cluster has no shards of its own: give --at the `restore_at` that `haypile binlog` shows"
                    .into(),
            ),
            None => Ok(self.at.map(millis)),
        }
    }

    /// Fails if a point in time is given, because `backup` is not an archive.
    pub fn refuse_for(&self, backup: &str) -> Result<(), String> {
        match self.moment() {
            Moment::Last => Ok(()),
            _ => Err(format!("{backup}: a backup is of one moment only, an archive has others")),
        }
    }
}

fn millis(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |time| time.as_millis() as u64)
}

/// Runs `haypile restore` with these arguments.
pub fn main(args: impl Iterator<Item = OsString>) -> ExitCode {
    let Options { from, dir, data_dirs, moment } = Options::parse_from(args);
    let disks = data_dirs.unwrap_or_default().0;
    let restored = match is_archive(&from) {
        true => {
            let restored =
                scratch::remove_on_signals().and_then(|()| from_archive_on(&from, &moment, &dir, &disks));
            restored.map(|(made, time_ms)| (made, Some(time_ms)))
        }
        false => {
            let restored = moment.refuse_for(&from).and_then(|()| restore(Path::new(&from), &dir, &disks));
            restored.map(|made| (made, None))
        }
    };
    match restored {
        Ok((flags, time_ms)) => {
            let of = time_ms.map(|time| format!(" as of {}", fetch::shown(time))).unwrap_or_default();
            println!("restored{of}; start it with: haypile server --data-dir {}{flags}", dir.display());
            ExitCode::SUCCESS
        }
        Err(why) => {
            eprintln!("haypile: {why}");
            let kept = dir.join(UNFINISHED);
            if kept.exists() {
                eprintln!(
                    "haypile: what was fetched stays in {}: the same restore goes on with it",
                    kept.display()
                );
            }
            ExitCode::FAILURE
        }
    }
}

pub fn is_archive(from: &str) -> bool {
    location::is_remote(from)
        || ["archive.json", OWNER].iter().any(|name| Path::new(from).join(name).exists())
}

/// Returns the flags that the new node must be started with, and the point in time that was restored.
pub fn from_archive(from: &str, moment: &MomentOptions, dir: &Path) -> Result<(String, u64), String> {
    from_archive_on(from, moment, dir, &[])
}

fn from_archive_on(
    from: &str,
    moment: &MomentOptions,
    dir: &Path,
    disks: &[PathBuf],
) -> Result<(String, u64), String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| error.to_string())?;
    let chosen = runtime.block_on(async {
        let place = Location::parse(from, false)?.on_retry(|retrying| {
            if let Retrying::Stuck(why) = retrying {
                eprintln!("haypile: {why}");
            }
        });
        let archive = match Archive::open(place.clone()).await {
            Err(_)
                if place.succeeded().is_some() && matches!(place.get(OWNER).await, Ok(Some(_)))
                    || Path::new(from).join(OWNER).exists() =>
            {
                return Err(format!("{from} is of a whole cluster: use `haypile cluster restore`"));
            }
            archive => archive?,
        };
        archive.choose(moment.moment()).await
    })?;
    let fill = || runtime.block_on(chosen.fetch(dir));
    make(chosen.backup(), dir, disks, fill).map(|flags| (flags, chosen.time_ms()))
}

/// Returns the flags that the new node must be started with.
fn restore(backup: &Path, dir: &Path, disks: &[PathBuf]) -> Result<String, String> {
    let manifest = Manifest::read(backup)?;
    check_files(&manifest, backup).into_iter().next().map_or(Ok(()), Err)?;
    make(&manifest, dir, disks, || {
        // The directory stays empty. If the process is killed, it shows that the other files belong to a restore.
        let mark = Downloads::open(dir, &backup.to_string_lossy(), &manifest.node)?;
        fill(backup, &manifest, dir).or_else(|why| mark.discard().and(Err(why)))
    })
}

/// What is wrong with the files of a backup.
pub fn check_files(manifest: &Manifest, backup: &Path) -> Vec<String> {
    let summed = manifest.file.iter().filter(|entry| entry.crc32.is_some());
    let progress = Progress::new("checking sums", Some(summed.map(|entry| entry.bytes).sum()));
    let wrong = manifest.file.iter().filter_map(|entry| {
        let wrong = entry.check(backup).err();
        progress.add(entry.crc32.map_or(0, |_| entry.bytes));
        wrong
    });
    wrong.collect()
}

fn make(
    manifest: &Manifest,
    dir: &Path,
    disks: &[PathBuf],
    fill: impl FnOnce() -> Result<(), String>,
) -> Result<String, String> {
    let hash = match &*manifest.slot_hash {
        "crc16" => SlotHash::Crc16,
        "crc32" => SlotHash::Crc32 { slots: manifest.slots },
        other => return Err(format!("slot_hash = {other:?} is not known")),
    };
    let of = Wanted { shards: Some(manifest.shards), shards_if_new: manifest.shards, hash };
    let made = DataDir::restore_on(dir, of, disks, || {
        fill().and_then(|()| forget_primaries(dir)).and_then(|()| sync_names(dir))
    })
    .map_err(|fault| fault.to_string())?;
    let mut flags = match hash {
        SlotHash::Crc16 => " --slot-hash crc16".to_owned(),
        SlotHash::Crc32 { slots: 1024 } => String::new(),
        SlotHash::Crc32 { slots } => format!(" --default-slot-num {slots}"),
    };
    if made.path.join("slots.toml").exists() {
        flags.push_str(" --instance-mode sharding");
    }
    Ok(flags)
}

/// In sharding mode, the backed-up node may have been a replica of nodes that still run. The new node must not contact
/// them.
fn forget_primaries(dir: &Path) -> Result<(), String> {
    let file = files::path(dir);
    match files::read(&file).map_err(|fault| fault.to_string())? {
        Some(roles) => files::write(&file, Some(&roles), &roles.alone()).map_err(|error| error.to_string()),
        None => Ok(()),
    }
}

fn fill(backup: &Path, manifest: &Manifest, dir: &Path) -> Result<(), String> {
    let progress = Progress::new("copying files", Some(manifest.bytes()));
    for entry in &manifest.file {
        let (from, to) = (backup.join(&entry.path), dir.join(&entry.path));
        let taken = fs::create_dir_all(to.parent().unwrap_or(dir)).and_then(|()| link_or_copy(&from, &to));
        taken.map_err(|error| format!("{}: {error}", entry.path.display()))?;
        progress.add(entry.bytes);
    }
    Ok(())
}

/// Syncs `dir` and all directories below it.
fn sync_names(dir: &Path) -> Result<(), String> {
    let files = files_below(dir)?;
    let made = files.iter().flat_map(|file| file.ancestors().skip(1)).filter(|path| *path != Path::new(""));
    for made in made.collect::<BTreeSet<_>>() {
        sync_dir(dir.join(made)).map_err(at_path(made))?;
    }
    Ok(())
}

/// Hard-links the files that a server never changes. Copies the others, and those that cannot be linked.
fn link_or_copy(from: &Path, to: &Path) -> io::Result<()> {
    let is_segment = from.parent().is_some_and(|dir| dir.ends_with("log"));
    let is_final = is_segment || from.extension().is_some_and(|extension| extension == "sst");
    if is_final && fs::hard_link(from, to).is_ok() {
        return Ok(());
    }
    fs::copy(from, to)?;
    File::open(to)?.sync_data()
}
