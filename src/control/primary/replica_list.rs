//! The file `followers` of the data directory: the replicas that may have records which this node has not
//! synced. At its next start this node recovers those records from them (`failover::recovery`).
//!
//! A replica is listed before any client learns that it has a write, and stays listed until this node has
//! synced everything that the replica has. It is not listed while it has records of another history.

use crate::common::blocking::blocking_io;
use haypile_base::slot::ShardId;
use haypile_base::slot::assignment::Peer;
use haypile_base::util::atomic_file;
use haypile_base::util::files::{if_there, remove_if_there, sync_dir};
use haypile_replication::protocol::status::ReplicaStatus;
use haypile_storage::binlog::Lsn;
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use tokio::sync::Mutex;

#[doc(hidden)]
pub use crate::failover::asking::Asker;
pub use haypile_base::config::unsynced::boot_id;

const FORMAT: u32 = 1;

/// The content of the file.
#[derive(Serialize, Deserialize)]
struct ListFile {
    format: u32,
    /// The boot id of the machine when the file was written.
    boot: String,
    followers: Vec<String>,
    /// The node has shut down cleanly.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    stopped: bool,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    lost: BTreeSet<u16>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    unserved_terms: BTreeSet<u64>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    set_aside: bool,
}

impl ListFile {
    fn write(&self, file: &Path) -> io::Result<()> {
        atomic_file::replace(file, toml::to_string(self).expect("plain fields are always TOML").as_bytes())
    }
}

/// What a start finds in the file.
#[derive(Default)]
pub struct Left {
    pub followers: Vec<Peer>,
    /// The machine has rebooted since. Otherwise no write can have been lost, unless the volume itself has
    /// lost it.
    pub rebooted: bool,
    /// The shards whose disk was given up. Whatever a replica has of their slots is to be taken.
    pub lost: BTreeSet<ShardId>,
    /// The terms of earlier starts that ended before they served clients. Their records are participant records that
    /// were logged again, so the node has not gone on without what it had lost.
    pub unserved_terms: BTreeSet<u64>,
    /// Internal: the node has shut down cleanly. It lacks records only if its files have lost them since, or are an older
    /// copy.
    #[doc(hidden)]
    pub stopped: bool,
    /// Internal: no operator has given up the shards in `lost`, so they must come back from some replica.
    #[doc(hidden)]
    pub set_aside: bool,
}

/// The listed replicas, as the file has them.
pub struct ReplicaList {
    file: PathBuf,
    replicas: Mutex<BTreeSet<Peer>>,
    /// The ends of the logs when the last replica left, until they are on disk.
    left: RefCell<Option<Vec<(ShardId, Lsn)>>>,
    /// What the start has found beside the replicas, until they were asked.
    found: RefCell<Left>,
}

fn read_file(data_dir: &Path) -> io::Result<Option<ListFile>> {
    let Some(text) = if_there(fs::read_to_string(path(data_dir)))? else { return Ok(None) };
    match toml::from_str::<ListFile>(&text) {
        Ok(stored) if stored.format == FORMAT => Ok(Some(stored)),
        _ => Err(io::Error::other("not understood")),
    }
}

/// Reads the list that the last process left.
pub fn read(data_dir: &Path) -> Left {
    let stored = read_file(data_dir).unwrap_or_else(|error| {
        let file = path(data_dir);
        tracing::error!(file = %file.display(), %error, "replicas are not asked for what may be lost here");
        None
    });
    stored.map_or_else(Left::default, |stored| Left {
        followers: stored.followers.iter().filter_map(|peer| Peer::parse(peer)).collect(),
        rebooted: !stored.stopped && stored.boot != boot_id(),
        stopped: stored.stopped,
        set_aside: stored.set_aside && !stored.lost.is_empty(),
        lost: stored.lost.into_iter().map(ShardId).collect(),
        unserved_terms: stored.unserved_terms,
    })
}

/// Has the next start ask the replicas for these shards, whose disk is being given up. No server may run.
pub fn note_lost(data_dir: &Path, shards: &BTreeSet<ShardId>) -> io::Result<()> {
    let Some(mut stored) = read_file(data_dir)? else { return Ok(()) };
    stored.lost.extend(shards.iter().map(|shard| shard.0));
    ListFile { stopped: false, ..stored }.write(&path(data_dir))
}

/// Internal: must precede `note_lost` for shards that are set aside.
#[doc(hidden)]
pub fn note_set_aside(data_dir: &Path) -> io::Result<()> {
    read_file(data_dir)?
        .map_or(Ok(()), |stored| ListFile { set_aside: true, ..stored }.write(&path(data_dir)))
}

/// Takes the place of `remove` on a primary outside a cluster, and on a node with several disks.
pub fn note_stopped(data_dir: &Path) {
    let stopped = |stored| ListFile { stopped: true, ..stored }.write(&path(data_dir));
    if let Err(error) = read_file(data_dir).and_then(|stored| stored.map_or(Ok(()), stopped)) {
        tracing::warn!(%error, "the list of replicas stays as it is: the next start asks them in vain");
    }
}

/// Removes the file at a clean shutdown, when everything is on disk.
pub fn remove(data_dir: &Path) {
    if let Err(error) = remove_if_there(path(data_dir)) {
        tracing::warn!(%error, "the list of replicas stays: the next start asks them in vain");
    }
}

/// Internal: has the next start ask no replica, also not for shards that were set aside. No server may run.
#[doc(hidden)]
pub fn forget(data_dir: &Path) -> io::Result<()> {
    remove_if_there(path(data_dir))?;
    sync_dir(data_dir)
}

fn path(data_dir: &Path) -> PathBuf {
    data_dir.join("followers")
}

impl ReplicaList {
    pub fn new(data_dir: &Path) -> ReplicaList {
        let mut found = read(data_dir);
        let replicas = Mutex::new(std::mem::take(&mut found.followers).into_iter().collect());
        ReplicaList { file: path(data_dir), replicas, left: RefCell::default(), found: RefCell::new(found) }
    }

    fn stored(&self, replicas: &BTreeSet<Peer>) -> ListFile {
        let found = self.found.borrow();
        ListFile {
            format: FORMAT,
            // Until the replicas were asked, the next start must wait for them as this one does.
            boot: if found.rebooted { "earlier".into() } else { boot_id() },
            followers: replicas.iter().map(ToString::to_string).collect(),
            stopped: false,
            set_aside: found.set_aside,
            lost: found.lost.iter().map(|shard| shard.0).collect(),
            unserved_terms: found.unserved_terms.clone(),
        }
    }

    async fn write(&self, replicas: &BTreeSet<Peer>) {
        let (file, stored) = (self.file.clone(), self.stored(replicas));
        if let Err(error) = blocking_io(move || stored.write(&file)).await {
            tracing::warn!(%error, "writing the list of replicas failed: after a power failure, they may not be asked");
        }
    }

    /// Lists a replica. Its acknowledgements must not count before this returns.
    pub async fn add(&self, replica: Peer) {
        let mut listed = self.replicas.lock().await;
        if listed.insert(replica) {
            self.write(&listed).await;
        }
    }

    pub async fn note_unserved(&self, terms: &BTreeSet<u64>) {
        let listed = self.replicas.lock().await;
        let before = std::mem::replace(&mut self.found.borrow_mut().unserved_terms, terms.clone());
        if before != *terms {
            self.write(&listed).await;
        }
    }

    /// From now on the node's own records count, also in the shards that were lost.
    pub async fn note_asked(&self) {
        let listed = self.replicas.lock().await;
        let found = self.found.take();
        if found.stopped || !found.lost.is_empty() || !found.unserved_terms.is_empty() {
            self.write(&listed).await;
        }
    }

    /// Removes a replica from which nothing may be recovered any more.
    pub async fn remove(&self, replica: &Peer) {
        let mut listed = self.replicas.lock().await;
        if listed.remove(replica) {
            self.write(&listed).await;
        }
    }

    /// A replica has left. It stays listed until the logs are synced up to `ends`, which is all that it can
    /// have.
    pub fn note_left(&self, ends: Vec<(ShardId, Lsn)>) {
        *self.left.borrow_mut() = Some(ends);
    }

    /// Whether everything that the departed replicas can have is on disk by now. Returns true only once.
    pub fn may_tidy(&self, is_durable: impl Fn(ShardId, Lsn) -> bool) -> bool {
        let has_all =
            |ends: &mut Vec<(ShardId, Lsn)>| ends.iter().all(|(shard, end)| is_durable(*shard, *end));
        self.left.borrow_mut().take_if(has_all).is_some()
    }

    /// Takes replicas that have left off the list. `attached` returns the current ones.
    pub async fn tidy(&self, attached: impl Fn() -> BTreeSet<Peer>) {
        let mut listed = self.replicas.lock().await;
        if self.left.borrow().is_some() {
            // Another replica has left since, with newer records.
            return;
        }
        let (attached, before) = (attached(), listed.len());
        listed.retain(|replica| attached.contains(replica));
        if listed.len() < before {
            self.write(&listed).await;
        }
    }
}

/// The address at which a replica serves clients.
pub fn peer(replica: &ReplicaStatus) -> Peer {
    Peer { host: replica.ip.trim_matches(['[', ']']).to_owned(), port: replica.port }
}
