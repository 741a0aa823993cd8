//! An archive: copies of a node's files and of its log in another place, from which any moment can be restored.
//!
//! `ship` adds to it while the server runs: `logs` what the log has grown by, `settings` the files beside those of the
//! shards, `bases` all files as of one moment. `fetch` makes a data directory of it. `place` is where it is, `names` says
//! how its objects are called: see FORMAT.md. Must not know how a node makes a backup of itself.

mod bases;
pub mod fetch;
mod links;
mod logs;
mod names;
pub mod place;
mod settings;
pub mod ship;
pub mod status;

pub use bases::staging;

use crate::checkpoint::manifest::Settled;
use serde::{Deserialize, Serialize};

const FORMAT: u32 = 1;

/// Whose archive it is. It never changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Owner {
    format: u32,
    node: String,
}

impl Owner {
    fn new(node: &Settled) -> Owner {
        Owner { format: FORMAT, node: node.id.clone() }
    }

    async fn read(place: &place::Place) -> Result<Owner, String> {
        let found = place.get(names::OWNER).await?;
        let found = found.ok_or_else(|| format!("{place}: there is no {}: not an archive", names::OWNER))?;
        let owner: Owner =
            serde_json::from_slice(&found).map_err(|error| format!("{place}/{}: {error}", names::OWNER))?;
        match owner.format {
            FORMAT => Ok(owner),
            other => {
                Err(format!("{place}: format {other}, and this program knows {FORMAT}: use a newer one"))
            }
        }
    }
}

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
    async fn read(place: &place::Place) -> Result<Option<Until>, String> {
        let Some(found) = place.get(names::UNTIL).await? else { return Ok(None) };
        let until = serde_json::from_slice(&found);
        until.map(Some).map_err(|error| format!("{place}/{}: {error}", names::UNTIL))
    }
}
