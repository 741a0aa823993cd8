//! Uploads the node's settings files, such as `slots.toml`, to the archive.
//!
//! Each version is recorded when it is written, and waits on the node's disk until it is sent. No version may
//! be skipped: a restore with an older one would lose the slots that it does not name.

use super::bases::{are_settings, staging};
use super::location::Location;
use super::names;
use haypile_base::clock::now_ms;
use haypile_base::util::files::remove_if_there;
use haypile_base::util::{atomic_file, locked};
use haypile_storage::checkpoint::{is_settings_file, settings_files};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

/// Begins the names of the files in which versions wait.
const WAITING: &str = "settings-";

/// The settings files, as of one moment.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings(pub BTreeMap<String, Vec<u8>>);

/// The versions that the archive does not have yet.
pub struct Versions {
    data_dir: PathBuf,
    noted: Mutex<Noted>,
}

#[derive(Default)]
struct Noted {
    last: Option<Settings>,
    last_ms: u64,
    /// By time: those that the disk has not taken.
    unwritten: BTreeMap<u64, Vec<u8>>,
}

impl Versions {
    /// Notes the files as they are, and from now on whenever this process replaces one.
    pub fn watch(data_dir: PathBuf) -> Arc<Versions> {
        let versions = Arc::new(Versions { data_dir, noted: Mutex::default() });
        let watching = versions.clone();
        atomic_file::watch(move |path| {
            if is_settings_file(path) {
                watching.note_or_warn();
            }
        });
        versions.note_or_warn();
        versions
    }

    fn note_or_warn(&self) {
        if let Err(why) = self.note() {
            tracing::warn!(why, "the archive gets these settings only with the next log that is sent");
        }
    }

    /// Notes the files, if they have changed.
    fn note(&self) -> Result<(), String> {
        let mut noted = locked(&self.noted);
        let files = settings_files(&self.data_dir)?;
        let settings = Settings(files.into_iter().map(|(name, bytes)| (name.to_owned(), bytes)).collect());
        if noted.last.as_ref() == Some(&settings) {
            return Ok(());
        }
        let text = serde_json::to_vec(&settings).map_err(|error| error.to_string())?;
        // Its time is its name, which no other may have.
        if noted.last_ms == now_ms() {
            std::thread::sleep(Duration::from_millis(1));
        }
        let now_ms = now_ms();
        // The files found at startup may have been written while no watcher was running.
        let since_ms = self.written_ms(&settings).filter(|ms| noted.last.is_none() && *ms < now_ms);
        for time_ms in since_ms.into_iter().chain([now_ms]) {
            if self.write(time_ms, &text).is_err() {
                noted.unwritten.insert(time_ms, text.clone());
            }
        }
        (noted.last, noted.last_ms) = (Some(settings), now_ms);
        Ok(())
    }

    /// When the newest of these files was written.
    fn written_ms(&self, Settings(files): &Settings) -> Option<u64> {
        let written = |name: &String| fs::metadata(self.data_dir.join(name)).and_then(|of| of.modified());
        let newest = files.keys().filter_map(|name| written(name).ok()).max()?;
        newest.duration_since(UNIX_EPOCH).ok().map(|since| since.as_millis() as u64)
    }

    /// Does not use `atomic_file`: on a full disk that would use up the space reserved for the settings
    /// themselves.
    fn write(&self, time_ms: u64, text: &[u8]) -> io::Result<()> {
        fs::create_dir_all(staging(&self.data_dir))?;
        let mut file = File::create(self.path(time_ms))?;
        file.write_all(text)?;
        file.sync_all()
    }

    /// Sends all versions up to now.
    pub async fn send(&self, location: &Location) -> Result<(), String> {
        self.note()?;
        let dir = staging(&self.data_dir);
        for time_ms in self.waiting().map_err(|error| format!("{}: {error}", dir.display()))? {
            let path = self.path(time_ms);
            let failed = |error: io::Error| format!("{}: {error}", path.display());
            let unwritten = locked(&self.noted).unwritten.get(&time_ms).cloned();
            let text = unwritten.map_or_else(|| fs::read(&path), Ok).map_err(failed)?;
            // A crash may have left a part of one. The start behind it has noted that version again. One without
            // files adds nothing to a base.
            if serde_json::from_slice(&text).is_ok_and(|Settings(files)| are_settings(&files)) {
                location.put(&names::settings(time_ms), text).await?;
            }
            remove_if_there(&path).map_err(failed)?;
            locked(&self.noted).unwritten.remove(&time_ms);
        }
        Ok(())
    }

    /// The times of the versions that lie in the future, because the clock was set back.
    pub async fn ahead_of_clock(&self, location: &Location) -> Result<BTreeSet<u64>, String> {
        let mut times =
            self.waiting().map_err(|error| format!("{}: {error}", staging(&self.data_dir).display()))?;
        times.extend(
            location.list(names::SETTINGS).await?.iter().filter_map(|(name, _)| names::time_of(name)),
        );
        Ok(times.split_off(&(now_ms() + 1)))
    }

    /// The times of the versions that wait.
    fn waiting(&self) -> io::Result<BTreeSet<u64>> {
        // None is half written meanwhile.
        let noted = locked(&self.noted);
        let mut times: BTreeSet<u64> = noted.unwritten.keys().copied().collect();
        for entry in fs::read_dir(staging(&self.data_dir))? {
            let name = entry?.file_name();
            times.extend(name.to_str().and_then(|name| name.strip_prefix(WAITING)?.parse::<u64>().ok()));
        }
        Ok(times)
    }

    fn path(&self, time_ms: u64) -> PathBuf {
        staging(&self.data_dir).join(format!("{WAITING}{time_ms}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn versions_that_the_disk_has_not_taken_are_sent_and_a_torn_one_is_not() {
        let dir = tempfile::tempdir().expect("a directory");
        let versions = Versions { data_dir: dir.path().to_owned(), noted: Mutex::default() };
        versions.note().expect("there is nothing to read");
        let torn = versions.waiting().expect("it can be listed").pop_first().expect("one waits");
        fs::write(versions.path(torn), "{\"slots").expect("it is ours");
        // Nothing can be made below a file.
        let (staging, aside) = (staging(dir.path()), dir.path().join("aside"));
        fs::rename(&staging, &aside).and_then(|()| fs::write(&staging, "")).expect("it is ours");
        for text in ["1", "2", "2", "3"] {
            fs::write(dir.path().join("slots.toml"), text).expect("it is ours");
            versions.note().expect("it can be read");
        }
        fs::remove_file(&staging).and_then(|()| fs::rename(&aside, &staging)).expect("it is ours");
        let location = dir.path().join("place");
        let location = Location::parse(location.to_str().expect("it is text"), true).expect("it can be made");
        versions.send(&location).await.expect("they can be sent");
        let mut sent = Vec::new();
        for (name, _) in location.list(names::SETTINGS).await.expect("it is there") {
            let text = location.get(&name).await.expect("it can be read").expect("it is there");
            let Settings(files) = serde_json::from_slice(&text).expect("it is whole");
            sent.extend_from_slice(&files["slots.toml"]);
        }
        assert_eq!(sent, b"123");
        assert!(versions.waiting().expect("it can be listed").is_empty());
    }
}
