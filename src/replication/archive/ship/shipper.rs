//! The settings of the archive's thread, and its state on the node's own disk: links to log segments, and the
//! markers that say that a base is needed.

use crate::archive::bases;
use crate::archive::links::Links;
use crate::archive::scratch::remove_abandoned;
use crate::archive::shard_copy::HEALING;
use crate::archive::status::ArchiveStatus;
use haypile_base::slot::ShardId;
use haypile_base::util::atomic_file;
use haypile_engine::scheduler::published::Published;
use haypile_engine::shard::stable::StableLsns;
use haypile_storage::checkpoint::manifest::NodeIdentity;
use haypile_storage::checkpoint::{is_of_backup, remove_backups};
use haypile_storage::disks::shard_name;
use haypile_storage::own_files::{self, is_of_shard};
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// How often new segments are linked. The log keeps every segment until then, even one that it no longer needs.
pub(super) const LINK_EVERY: Duration = Duration::from_secs(1);
/// The pause before a failed step is retried.
pub(super) const AFTER_FAILURE: Duration = Duration::from_secs(10);

/// The file that says where the archive was last.
pub(super) const PLACE: &str = "place";

/// What the thread asks of the node.
pub enum ArchiveRequest {
    /// Make a backup, and respond with its directory.
    Backup(oneshot::Sender<Result<PathBuf, String>>),
    /// The log of this shard is damaged: it is to go on in another segment, and a backup must not need this one.
    LeaveSegment(ShardId),
}
pub type ArchiveRequests = mpsc::Receiver<ArchiveRequest>;

/// What the thread is started with.
pub struct Shipper {
    /// The location: a directory, or `s3://BUCKET/PREFIX`.
    pub place: String,
    /// How often the log is sent.
    pub every: Duration,
    pub base_every: Duration,
    /// For how many days back every moment is kept; 0: for ever.
    pub days: u32,
    /// How much of the log is kept for the archive while its location is unreachable.
    pub backlog_bytes: u64,
    pub data_dir: PathBuf,
    pub node: NodeIdentity,
    pub published: Arc<Published>,
    pub stable_lsns: Arc<StableLsns>,
    pub status: Arc<ArchiveStatus>,
    /// Where the thread sends its requests to the node.
    pub node_asks: mpsc::Sender<ArchiveRequest>,
}

impl Shipper {
    /// How much of the log is kept for the archive. INFO shows it from now on.
    pub(super) fn waiting_bytes(&self) -> Result<u64, String> {
        let sizes: Result<Vec<u64>, _> = self.links().map(|links| links.bytes()).collect();
        let bytes = sizes.map_err(|error| error.to_string())?.into_iter().sum();
        self.status.lock().waiting_bytes = bytes;
        Ok(bytes)
    }

    /// Removes the backups that were made to become bases, and the copy of a shard that a crash has left.
    pub(super) fn tidy(&self) -> Result<(), String> {
        let (staging, sending) = (bases::staging(&self.data_dir), bases::sending(&self.data_dir));
        // Earlier versions made them a level higher, where an operator may keep backups by now.
        if !sending.exists() && staging.join(PLACE).exists() {
            remove_backups(&staging, &self.node.id)?;
        }
        fs::create_dir_all(&sending).map_err(|error| format!("{}: {error}", sending.display()))?;
        let is_own =
            |path: &str| path.split_once('/').is_some_and(|(_, path)| path.is_empty() || is_of_backup(path));
        own_files::empty(&sending, &is_own).map_err(|error| format!("{}: {error}", sending.display()))?;
        for dir in self.published.disks.places().into_iter().map(|disk| disk.join(bases::BASE_ON_DISK)) {
            own_files::remove(&dir, &is_of_shard).map_err(|error| format!("{}: {error}", dir.display()))?;
        }
        for dir in self.published.disks.places().iter().map(|disk| bases::staging(disk)) {
            remove_abandoned(&dir, HEALING).map_err(|error| format!("{}: {error}", dir.display()))?;
        }
        Ok(())
    }

    /// Marker files that say that the archive needs a new base, even after a crash. The second means that the
    /// base is being made. A base that is merely due has no marker, because the log still continues from the
    /// last one.
    pub(super) fn base_files(&self) -> [PathBuf; 2] {
        ["base-wanted", "base-wanted.begun"].map(|name| bases::staging(&self.data_dir).join(name))
    }

    pub(super) fn needs_base(&self) -> bool {
        self.base_files().iter().any(|path| path.exists())
    }

    /// Durable when it returns: once the log that needs the base is sent, nothing reads it again.
    pub(super) fn want_base(&self) -> Result<(), String> {
        let [path, _] = self.base_files();
        atomic_file::replace(&path, b"").map_err(|error| format!("{}: {error}", path.display()))
    }

    pub(super) fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..self.node.shards).map(ShardId)
    }

    /// Links new segments, and lets the logs retire them. After an error the later shards get no links,
    /// because nothing would be sent or let go. `awaits_backup`: links may have to begin where a backup ends.
    pub(super) fn link_new(&self, awaits_backup: bool) -> Result<(), String> {
        for shard in self.working_shards() {
            let upto = self.published.upto(shard);
            self.links_of(shard).add().map_err(|error| error.to_string())?;
            if !awaits_backup {
                self.published.note_linked(shard, upto);
            }
        }
        Ok(())
    }

    fn working_shards(&self) -> impl Iterator<Item = ShardId> {
        self.shards().filter(|shard| !self.published.disks.has_failed(*shard))
    }

    /// The links of all shards whose disks work.
    pub(super) fn links(&self) -> impl Iterator<Item = Links> {
        self.working_shards().map(|shard| self.links_of(shard))
    }

    pub(super) fn links_of(&self, shard: ShardId) -> Links {
        let disks = &self.published.disks;
        let disk = if disks.are_listed() { disks.path_of(shard) } else { self.data_dir.clone() };
        let name = shard_name(shard);
        Links::new(disk.join(&name).join("log"), bases::staging(&disk).join(name))
    }
}
