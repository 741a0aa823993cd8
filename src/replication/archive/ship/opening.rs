//! Opens the archive's location when the server starts, and checks that the node's logs can continue there.

use super::shipper::{AFTER_FAILURE, LINK_EVERY, PLACE, Shipper};
use crate::archive::location::{Location, Retrying};
use crate::archive::owner::Owner;
use crate::archive::status::Activity;
use crate::archive::{Until, bases, names};
use haypile_base::util::atomic_file;
use haypile_base::util::files::{at_path, if_there};
use haypile_storage::binlog::Lsn;
use std::convert::Infallible;
use std::fs;
use std::path::Path;
use tokio::time::sleep;

const CLOSED: &str = "closed";

/// Keeps a node from using its archive any more, because some of its logs begin again. The archive would get other
/// records with the same LSNs, and it may be all that is left of those shards.
pub fn close(data_dir: &Path) -> Result<(), String> {
    let staging = bases::staging(data_dir);
    let (place, closed) = (read_if_there(&staging.join(PLACE))?, staging.join(CLOSED));
    if place.is_empty() {
        return Ok(());
    }
    write(&closed, &format!("{}{place}\n", read_if_there(&closed)?))
}

fn read_if_there(file: &Path) -> Result<String, String> {
    Ok(if_there(fs::read_to_string(file)).map_err(at_path(file))?.unwrap_or_default())
}

fn write(file: &Path, text: &str) -> Result<(), String> {
    atomic_file::replace(file, text.as_bytes()).map_err(|error| format!("{}: {error}", file.display()))
}

impl Shipper {
    /// Retries until the location can be used. `recovered`: where the logs ended when the server started.
    pub(super) async fn open(&self, recovered: &[u64]) -> (Location, Until) {
        let mut pause = LINK_EVERY;
        loop {
            match self.try_open(recovered).await {
                Ok(opened) => {
                    self.status.note(Activity::Log, Ok(()));
                    return opened;
                }
                Err(why) => self.status.note(Activity::Log, Err(why)),
            }
            sleep(pause).await;
            pause = (pause + LINK_EVERY).min(AFTER_FAILURE);
        }
    }

    /// Keeps linking segments while the location cannot be opened.
    pub(super) async fn keep_linking(&self) -> Infallible {
        loop {
            sleep(LINK_EVERY).await;
            self.status.note(Activity::Links, self.link_some());
        }
    }

    /// Links new segments, unless the backlog is already over its limit.
    fn link_some(&self) -> Result<(), String> {
        if self.waiting_bytes()? <= self.backlog_bytes {
            return self.link_new(false);
        }
        self.shards().for_each(|shard| self.published.note_linked(shard, self.published.upto(shard)));
        Ok(())
    }

    async fn try_open(&self, recovered: &[u64]) -> Result<(Location, Until), String> {
        self.tidy()?;
        self.check_failures()?;
        // An archive that has disappeared is not started again: its disk is probably not mounted, and the new
        // archive would end up on this node's own disk.
        let known = bases::staging(&self.data_dir).join(PLACE);
        let is_known = fs::read_to_string(&known).is_ok_and(|location| location == self.place);
        let location = if is_known { self.open_known(&known).await? } else { self.begin().await? };
        let until = Until::read(&location).await?.unwrap_or_default();
        if until.ends.iter().zip(recovered).any(|(archived, here)| archived > here) {
            return Err(format!(
                "{location} has records that this node has lost: its data directory is an older copy. Choose another place"
            ));
        }
        if !is_known {
            self.change_location(&until)?;
            write(&known, &self.place)?;
        }
        if let Err(why) = location.remove_temporary_files(names::ALL).await {
            tracing::warn!(why, "temporary files may stay in the archive");
        }
        Ok((location, until))
    }

    /// Refuses a closed place, and requests a base after a disk has failed: only a new one knows which records stay
    /// although the failed shards have lost what they depend on.
    fn check_failures(&self) -> Result<(), String> {
        let staging = bases::staging(&self.data_dir);
        if read_if_there(&staging.join(CLOSED))?.lines().any(|place| place == self.place) {
            return Err(format!("{} ends where a disk was given up. Choose another place", self.place));
        }
        let (file, count) = (staging.join("failures"), self.published.disks.last_failure().count);
        if count > 0 && read_if_there(&file)? != count.to_string() {
            self.want_base()?;
            write(&file, &count.to_string())?;
        }
        Ok(())
    }

    /// Prepares for a new location, which lacks what was sent to the old one. `until`: how far the new one
    /// reaches.
    fn change_location(&self, until: &Until) -> Result<(), String> {
        self.want_base()?;
        let mut goes_on = true;
        for shard in self.shards() {
            let linked = self.links_of(shard).segments().map_err(|error| error.to_string())?;
            let both = linked.first().zip(until.ends.get(usize::from(shard.0)));
            goes_on &= both.is_some_and(|(oldest, end)| oldest.first <= Lsn(*end).next());
        }
        match goes_on {
            // It may be the same archive under another name: what waits for it is not given up.
            true => Ok(()),
            // The base may need segments that are not linked any more. It brings them.
            false => self.links().try_for_each(|links| links.clear()).map_err(|error| error.to_string()),
        }
    }

    async fn open_location(&self, creates: bool) -> Result<Location, String> {
        let text = self.place.clone();
        let location = tokio::task::spawn_blocking(move || Location::parse(&text, creates)).await;
        let (location, status) = (location.map_err(|error| error.to_string())??, self.status.clone());
        Ok(location.noting_uploads_in(bases::staging(&self.data_dir)).on_retry(
            move |retrying| match retrying {
                Retrying::Again => status.lock().retries += 1,
                Retrying::Stuck(why) => status.note(Activity::Store, Err(why)),
                Retrying::Works => status.note(Activity::Store, Ok(())),
            },
        ))
    }

    /// `known`: the file which says that this node has had its archive there.
    async fn open_known(&self, known: &Path) -> Result<Location, String> {
        let gone = |why| format!("{why}. To begin another archive there, remove {}", known.display());
        let location = self.open_location(false).await.map_err(gone)?;
        // A store that does not answer is no reason for that.
        let found = Owner::find(&location).await?;
        Owner::new(&self.node).is(found, &location).map_err(gone)?;
        Ok(location)
    }

    async fn begin(&self) -> Result<Location, String> {
        let location = self.open_location(true).await?;
        Owner::new(&self.node).begin(&location).await.map(|()| location)
    }
}
