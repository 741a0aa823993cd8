//! The file `followers` of the data directory: the nodes that may have more of this node's last records than its
//! own disk has. After a power failure they are asked for them (`take_back`).
//!
//! A follower is listed before anybody is told that it has a write, and stays until this node's disk has all that
//! it has. Must not know what a follower is asked.

use haypile_base::slot::ShardId;
use haypile_base::slot::assignment::Peer;
use haypile_base::util::atomic_file;
use haypile_replication::protocol::status::ReplicaStatus;
use haypile_storage::binlog::Lsn;
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use tokio::sync::Mutex;

const FORMAT: u32 = 1;

/// The content of the file.
#[derive(Serialize, Deserialize)]
struct ListFile {
    format: u32,
    /// What the kernel calls the time since the machine was started.
    boot: String,
    followers: Vec<String>,
}

/// What a start finds in the file.
#[derive(Default)]
pub struct Left {
    pub followers: Vec<Peer>,
    /// The machine was started again since. Otherwise all that was written has been found, unless the volume itself
    /// has lost it.
    pub rebooted: bool,
}

/// The listed followers, as the file has them.
pub struct ReplicaList {
    file: PathBuf,
    followers: Mutex<BTreeSet<Peer>>,
    /// The ends of the logs when the last follower left, until they are on disk.
    left: RefCell<Option<Vec<(ShardId, Lsn)>>>,
}

/// Reads whom the node had listed when it ended. Nobody if it was stopped in order.
pub fn read(data_dir: &Path) -> Left {
    let file = path(data_dir);
    let text = match fs::read_to_string(&file) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Left::default(),
        Err(error) => {
            tracing::error!(file = %file.display(), %error, "followers are not asked for what may be lost here");
            return Left::default();
        }
    };
    match toml::from_str::<ListFile>(&text) {
        Ok(kept) if kept.format == FORMAT => Left {
            followers: kept.followers.iter().filter_map(|peer| Peer::parse(peer)).collect(),
            rebooted: kept.boot != boot_id(),
        },
        _ => {
            tracing::error!(file = %file.display(), "not understood: followers are not asked for what may be lost here");
            Left::default()
        }
    }
}

/// The node is stopped in order: its disk has everything.
pub fn remove(data_dir: &Path) {
    if let Err(error) = fs::remove_file(path(data_dir))
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(%error, "the list of followers stays: the next start asks them in vain");
    }
}

fn path(data_dir: &Path) -> PathBuf {
    data_dir.join("followers")
}

/// What the kernel calls the time since the machine was started. Empty if it does not tell.
pub fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

impl ReplicaList {
    pub fn new(data_dir: &Path) -> ReplicaList {
        let followers = Mutex::new(read(data_dir).followers.into_iter().collect());
        ReplicaList { file: path(data_dir), followers, left: RefCell::default() }
    }

    async fn write(&self, followers: &BTreeSet<Peer>) {
        let kept = ListFile {
            format: FORMAT,
            boot: boot_id(),
            followers: followers.iter().map(ToString::to_string).collect(),
        };
        let text = toml::to_string(&kept).expect("plain fields are always TOML");
        let file = self.file.clone();
        let written = tokio::task::spawn_blocking(move || atomic_file::replace(&file, text.as_bytes())).await;
        if let Err(error) = written.map_err(io::Error::other).flatten() {
            tracing::warn!(%error, "writing the list of followers failed: after a power failure, they may not be asked");
        }
    }
}

impl ReplicaList {
    /// Lists a follower. To be waited for before it counts.
    pub async fn add(&self, follower: Peer) {
        let mut listed = self.followers.lock().await;
        if listed.insert(follower) {
            self.write(&listed).await;
        }
    }

    /// Nothing is to be taken from this follower any more.
    pub async fn remove(&self, follower: &Peer) {
        let mut listed = self.followers.lock().await;
        if listed.remove(follower) {
            self.write(&listed).await;
        }
    }

    /// A follower has left. It stays listed until this node's disk has all that it can have: the logs up to `ends`.
    pub fn note_left(&self, ends: Vec<(ShardId, Lsn)>) {
        *self.left.borrow_mut() = Some(ends);
    }

    /// Whether the disk has by now all that the followers that have left can have. True once.
    pub fn may_tidy(&self, is_durable: impl Fn(ShardId, Lsn) -> bool) -> bool {
        let has_all =
            |ends: &mut Vec<(ShardId, Lsn)>| ends.iter().all(|(shard, end)| is_durable(*shard, *end));
        self.left.borrow_mut().take_if(has_all).is_some()
    }

    /// Takes followers that have left off the list. `attached`: those that are there now.
    pub async fn tidy(&self, attached: impl Fn() -> BTreeSet<Peer>) {
        let mut listed = self.followers.lock().await;
        if self.left.borrow().is_some() {
            // Another one has left since, with more.
            return;
        }
        let (attached, before) = (attached(), listed.len());
        listed.retain(|follower| attached.contains(follower));
        if listed.len() < before {
            self.write(&listed).await;
        }
    }
}

/// The address at which a follower serves clients.
pub fn peer(follower: &ReplicaStatus) -> Peer {
    Peer { host: follower.ip.trim_matches(['[', ']']).to_owned(), port: follower.port }
}
