//! An archive: copies of a node's files and logs in another location, from which any moment can be restored.
//! FORMAT.md describes its objects, and `names` makes their names.
//!
//! `ship` adds to the archive while the server runs: new log records (`links`, `logs`), the settings files
//! (`settings`), and base backups (`bases`, `data_files`). `fetch` and `downloads` make a data directory from it.
//! `shard_copy` and `ranges` get back what damage has taken from a running node, unless `salvaged` forbids it.
//! `location` reads and writes objects, and `owner` checks which node they belong to. `bucket`, `http`,
//! `trust`, `failure` and `retry` talk to an S3-compatible store. This module does not know how a node makes a backup.
//!
//! A location may hold other people's files too. Only objects with exactly the names of `names` are listed, and where
//! such a name could be a coincidence, the content must fit too before the object is removed.

mod bases;
mod bucket;
mod data_files;
mod downloads;
mod failure;
pub mod fetch;
mod http;
mod links;
pub mod location;
mod logs;
mod names;
mod owner;
mod ranges;
mod retry;
pub mod salvaged;
#[doc(hidden)]
pub mod schedule;
pub mod scratch;
mod settings;
mod shard_copy;
pub mod ship;
pub mod status;
mod trust;

pub use bases::{BASE_ON_DISK, sending, staging};
pub use downloads::{Downloads, UNFINISHED, is_download, remove_downloads};
pub use ranges::Ranges;
pub use shard_copy::{ArchivedShard, ShardCopy};

use serde::{Deserialize, Serialize};

const FORMAT: u32 = 1;

/// How far the archive reaches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Until {
    /// Everything that was written up to then is there, milliseconds since the epoch.
    time_ms: u64,
    /// By shard: the LSN up to which its log is there, at least.
    ends: Vec<u64>,
}

impl Until {
    /// None: nothing was archived yet.
    async fn read(location: &location::Location) -> Result<Option<Until>, String> {
        location.get_json(names::UNTIL).await
    }
}
