//! Temporary directories of the commands that read an archive. They are removed when the command ends, even
//! by a signal. One left by `kill -9` is removed when the next one is made beside it.

use haypile_base::util::files::{if_there, stop_creating_dirs};
use haypile_base::util::locked;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

/// An empty file that tells a temporary directory from one that somebody has given such a name.
pub const MARK: &str = "haypile.temporary";

/// How often a directory is emptied while other threads still make files in it.
const REMOVALS_MAX: usize = 100;

/// The temporary directories of this process.
static ALL: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

pub struct Scratch {
    pub path: PathBuf,
    /// The lock shows that it is used, also to a process in another container.
    _locked: File,
}

impl Scratch {
    /// Makes `PREFIX-PID` in the directory `within`, or takes a higher number if that name is taken.
    pub fn new(within: &Path, prefix: &str) -> Result<Scratch, String> {
        let failed = |error: io::Error| format!("{}: {error}", within.display());
        fs::create_dir_all(within).and_then(|()| remove_abandoned(within, prefix)).map_err(failed)?;
        let mut all = locked(&ALL);
        let mut names = (std::process::id()..).map(|number| within.join(format!("{prefix}-{number}")));
        let path = names.find(|path| path.symlink_metadata().is_err()).expect("there are enough numbers");
        let dir = fs::DirBuilder::new().mode(0o700).create(&path).and_then(|()| File::open(&path));
        let dir = dir.map_err(failed)?;
        // Where directories cannot be locked, none is taken for abandoned either.
        let _unlocked = dir.try_lock();
        all.push(path.clone());
        File::create(path.join(MARK)).map_err(failed)?;
        Ok(Scratch { path, _locked: dir })
    }

    pub fn remove(self) -> Result<(), String> {
        let mut all = locked(&ALL);
        all.retain(|path| *path != self.path);
        remove(&self.path).map_err(|error| format!("{}: {error}", self.path.display()))
    }
}

/// From now on, signals that end the process remove its temporary directories first.
pub fn remove_on_signals() -> Result<(), String> {
    let mut signals =
        Signals::new([SIGINT, SIGTERM, SIGHUP].into_iter().filter(|signal| !is_ignored(*signal)))
            .map_err(|error| format!("watching for signals: {error}"))?;
    std::thread::spawn(move || {
        let Some(signal) = signals.forever().next() else { return };
        let all = locked(&ALL);
        stop_creating_dirs();
        for path in all.iter() {
            if (1..REMOVALS_MAX).all(|_| remove(path).is_err())
                && let Err(error) = remove(path)
            {
                eprintln!("haypile: {}: {error}", path.display());
            }
        }
        let _failed = signal_hook::low_level::emulate_default_handler(signal);
        std::process::exit(128 + signal);
    });
    Ok(())
}

/// As SIGHUP is under `nohup`.
fn is_ignored(signal: i32) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << (signal - 1)) != 0)
}

pub(super) fn remove_abandoned(within: &Path, prefix: &str) -> io::Result<()> {
    // In a directory that may only be written, nothing can be found.
    for entry in fs::read_dir(within).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let pid =
            name.to_str().and_then(|name| name.strip_prefix(prefix)?.strip_prefix('-')?.parse::<u32>().ok());
        let Some(pid) = pid else { continue };
        let has_ended = pid == std::process::id() || !Path::new(&format!("/proc/{pid}")).exists();
        let is_ours =
            entry.metadata().is_ok_and(|of| of.is_dir() && of.uid() == rustix::process::geteuid().as_raw());
        let is_abandoned = has_ended && is_ours && entry.path().join(MARK).is_file();
        if is_abandoned && File::open(entry.path()).is_ok_and(|dir| dir.try_lock().is_ok()) {
            remove(&entry.path())?;
        }
    }
    Ok(())
}

fn remove(path: &Path) -> io::Result<()> {
    if_there(fs::remove_dir_all(path)).map(drop)
}
