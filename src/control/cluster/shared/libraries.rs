//! The functions of the shared state, as libraries.

use haypile_base::error::ClientError;
use haypile_base::util::atomic_file;
use haypile_cluster::shared::state::State;
use haypile_commands::program::registry;
use haypile_commands::program::script::libraries_in;
use haypile_commands::script::{Libraries, Sha};
use std::path::Path;

/// Runs the Lua code of the libraries that this node does not have.
pub fn of(state: &State) -> Result<Libraries, String> {
    let Some(dump) = state.functions()? else { return Ok(Libraries::default()) };
    libraries_in(&dump, &registry::libraries())
        .map_err(|ClientError(why)| format!("the cluster's functions cannot be loaded: {why}"))
}

pub fn are_in_force(state: &State) -> Result<bool, String> {
    Ok(state.functions()?.unwrap_or_else(|| Libraries::default().dump()) == registry::libraries().dump())
}

/// The SHA-1 of this node's libraries.
pub fn digest() -> String {
    Sha::of(&registry::libraries().dump()).to_string()
}

pub fn install(state: &State) -> Result<(), String> {
    if are_in_force(state)? {
        return Ok(());
    }
    let shared = of(state)?;
    let replace = |own: &mut Libraries| {
        *own = shared;
        Ok(())
    };
    registry::change_libraries(replace).map_err(|ClientError(why)| why.into_owned())
}

/// What becomes of the cluster's functions when a node adds its own.
pub struct Merged {
    /// None if nothing is added.
    pub dump: Option<Vec<u8>>,
    /// The node's libraries whose name, or the name of one of whose functions, the cluster uses for other code.
    pub conflicts: Vec<String>,
}

pub fn merge(state: &State) -> Result<Merged, String> {
    let (mut all, mut conflicts, mut has_grown) = (of(state)?, Vec::new(), false);
    for own in registry::libraries().iter() {
        let shared = all.iter().find(|shared| shared.source.name == own.source.name);
        match shared.map(|shared| shared.source.code == own.source.code) {
            Some(true) => {}
            None if all.insert(own.clone()).is_ok() => has_grown = true,
            _ => conflicts.push(own.source.name.clone()),
        }
    }
    Ok(Merged { dump: has_grown.then(|| all.dump()), conflicts })
}

/// Saves this node's libraries before the cluster's replace some of them.
pub fn save_own(data_dir: &Path, round: u64, conflicts: &[String]) -> Result<(), String> {
    let file = data_dir.join(format!("functions-{round:016x}.dump"));
    let written = atomic_file::replace(&file, &registry::libraries().dump());
    written.map_err(|error| format!("writing {} failed: {error}", file.display()))?;
    tracing::warn!(
        libraries = conflicts.join(" "),
        file = %file.display(),
        "another node had other code under the same names, which the cluster now uses. This node's libraries \
         are saved, for FUNCTION RESTORE"
    );
    Ok(())
}
