//! The file `shared.json`: the last shared state that this node knew. The data directory's `FORMAT.md`
//! describes it.

use crate::cluster::state_file;
use haypile_base::util::atomic_file;
use haypile_base::util::files::{at_path, if_there};
use haypile_cluster::entries::{from_json, to_json};
use haypile_cluster::shared::state::State;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::fs;
use std::path::Path;

const NAME: &str = "shared.json";
const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Content<'s> {
    format: u32,
    cluster: String,
    merged: u64,
    #[serde(default)]
    functions: String,
    state: Cow<'s, State>,
}

#[derive(Default)]
pub struct Stored {
    pub state: State,
    /// See `SharedState::merged`.
    pub merged: u64,
    /// The digest of the node's functions when the file was written, before it took those of `state`.
    pub functions: String,
}

pub fn read(data_dir: &Path) -> Result<Stored, String> {
    let file = data_dir.join(NAME);
    let name = file.display().to_string();
    let Some(text) = if_there(fs::read(&file)).map_err(at_path(&file))? else { return Ok(Stored::default()) };
    let content: Content = from_json(&name, &text)?;
    if content.format != FORMAT {
        return Err(format!("{name} has format {}; this program knows {FORMAT}", content.format));
    }
    // The state of an earlier cluster must not be taken for a newer version of this one's.
    if content.cluster != state_file::read(&state_file::path(data_dir))?.cluster {
        return Ok(Stored::default());
    }
    Ok(Stored { state: content.state.into_owned(), merged: content.merged, functions: content.functions })
}

/// The file is on disk when this returns.
pub fn write(
    data_dir: &Path,
    cluster: String,
    state: &State,
    merged: u64,
    functions: String,
) -> Result<(), String> {
    let text = to_json(&Content { format: FORMAT, cluster, merged, functions, state: Cow::Borrowed(state) });
    let written = atomic_file::replace(&data_dir.join(NAME), text.as_bytes());
    written.map_err(|error| format!("writing {NAME} failed: {error}"))
}
