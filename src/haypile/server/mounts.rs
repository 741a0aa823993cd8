//! Keeps a service from starting while one of its disks is not mounted, and tells its supervisor to try again.
//!
//! A bare mount point looks like a new data directory, or holds the data from before the disk was added. So each start
//! notes on which mount points its files lie, in a file on another disk.

use haypile_base::config::Config;
use haypile_base::util::atomic_file;
use haypile_base::util::files::{at_path, if_there};
use haypile_storage::disks::{DISK_FILE, listed, resolved};
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{self, Path, PathBuf};

/// The exit code while a disk is not there: EX_TEMPFAIL of sysexits.h.
pub const TRY_AGAIN: u8 = 75;

/// Names the file with the notes. The systemd unit sets it; without it, nothing here is done.
const VARIABLE: &str = "HAYPILE_MOUNTS";

/// The mount point of each configured path.
type Notes = BTreeMap<PathBuf, PathBuf>;

pub struct Mounts {
    file: PathBuf,
    data_dir: PathBuf,
    /// The data directory and the log file. Other disks have a label, without which a start is refused.
    noted: Vec<PathBuf>,
    data_dirs: Vec<PathBuf>,
}

impl Mounts {
    pub fn of_service(config: &Config) -> Option<Mounts> {
        let absolute = |path: &PathBuf| path::absolute(path).unwrap_or_else(|_| path.clone());
        let log = (!config.logfile.is_empty()).then(|| PathBuf::from(&config.logfile));
        Some(Mounts {
            file: std::env::var_os(VARIABLE).filter(|file| !file.is_empty())?.into(),
            data_dir: config.data_dir.clone(),
            noted: log.iter().chain([&config.data_dir]).map(absolute).collect(),
            data_dirs: config.data_dirs.0.iter().map(absolute).collect(),
        })
    }

    /// The error says which disk is not mounted.
    pub fn check(&self) -> Result<(), String> {
        let (notes, file) = (self.notes()?, self.file.display());
        for path in &self.noted {
            if let Some(point) = notes.get(path).filter(|point| !is_mount_point(point)) {
                return Err(format!(
                    "{} was on the disk at {}, which is not mounted. Mount it, or if it is gone for good, delete {file}",
                    path.display(),
                    point.display()
                ));
            }
        }
        // A first start has no notes.
        let (wanted, mounted) = (mount_points("/etc/fstab")?, mount_points("/proc/self/mounts")?);
        for path in self.noted.iter().chain(&self.data_dirs).filter(|path| holds_nothing(path)) {
            let real = resolved(path);
            let is_missing = |point: &PathBuf| real.starts_with(point) && !mounted.contains(point);
            if let Some(point) = wanted.iter().map(|point| resolved(point)).find(is_missing) {
                return Err(format!(
                    "{} belongs on the disk at {}, which is not mounted. Mount it, or take it out of /etc/fstab",
                    path.display(),
                    point.display()
                ));
            }
        }
        Ok(())
    }

    /// Writes the notes for the next start.
    pub fn note(&self) -> Result<(), String> {
        let with_point = |path: &PathBuf| {
            Some((path.clone(), resolved(path).ancestors().find(|dir| is_mount_point(dir))?.to_owned()))
        };
        let notes: Notes = self.noted.iter().filter_map(with_point).collect();
        if notes == self.notes()? {
            return Ok(());
        }
        let text = toml::to_string(&notes).map_err(at_path(&self.file))?;
        atomic_file::replace(&self.file, text.as_bytes()).map_err(at_path(&self.file))
    }

    /// Whether one of the node's other disks is missing or empty, which explains a refused start.
    pub fn lacks_a_disk(&self) -> bool {
        let is_absent = |disk: &PathBuf| matches!(disk.join(DISK_FILE).try_exists(), Ok(false));
        listed(&self.data_dir).is_ok_and(|disks| disks.iter().any(is_absent))
    }

    fn notes(&self) -> Result<Notes, String> {
        toml::from_str(&read_if_there(&self.file).map_err(at_path(&self.file))?).map_err(at_path(&self.file))
    }
}

fn read_if_there(file: &Path) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&if_there(fs::read(file))?.unwrap_or_default()).into_owned())
}

/// Goes by the device, because `ReadWritePaths=` in a unit makes even a bare directory a mount of its own.
fn is_mount_point(dir: &Path) -> bool {
    let device = |dir: &Path| fs::metadata(dir).ok().filter(fs::Metadata::is_dir).map(|found| found.dev());
    device(dir).is_some_and(|own| dir.parent().and_then(device).is_some_and(|above| above != own))
}

/// The mount points in a file of the format of fstab(5), but for the root.
fn mount_points(file: &str) -> Result<Vec<PathBuf>, String> {
    let text = read_if_there(Path::new(file)).map_err(|error| format!("{file}: {error}"))?;
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    let points = lines.filter_map(|line| line.split_whitespace().nth(1));
    let points = points.map(|point| PathBuf::from(point.replace("\\040", " ")));
    Ok(points.filter(|point| point.is_absolute() && point.parent().is_some()).collect())
}

fn holds_nothing(path: &Path) -> bool {
    !path.exists() || fs::read_dir(path).is_ok_and(|mut names| names.next().is_none())
}
