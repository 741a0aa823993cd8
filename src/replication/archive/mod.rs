//! An archive: copies of a node's files and of its log in another place, from which any moment can be restored.
//!
//! `ship` adds to it while the server runs: `logs` what the log has grown by, `settings` the files beside those of the
//! shards, `bases` all files as of one moment. `fetch` makes a data directory of it. `place` is where it is, `owner` whose
//! it is, `names` says how its objects are called: see FORMAT.md. `bucket`, `http`, `failure` and `retry` speak to a store like
//! S3. Must not know how a node makes a backup of itself.

mod bases;
mod bucket;
mod downloads;
mod failure;
pub mod fetch;
mod http;
mod links;
pub mod location;
mod logs;
mod names;
mod owner;
mod retry;
pub mod scratch;
mod settings;
pub mod ship;
pub mod status;

pub use bases::staging;
pub use downloads::{Downloads, UNFINISHED};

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
    async fn read(place: &location::Location) -> Result<Option<Until>, String> {
        let Some(found) = place.get(names::UNTIL).await? else { return Ok(None) };
        let until = serde_json::from_slice(&found);
        until.map(Some).map_err(|error| format!("{place}/{}: {error}", names::UNTIL))
    }
}
