//! A backup: the files of all shards as of one moment, made by hard links while the node runs.
//!
//! `stage` links the files, `finish` makes a backup of them, `manifest` says what one consists of. `server/FORMAT.md` has
//! the format. Everything here but `status` blocks. Must not know how the moment is chosen.

mod finish;
pub mod manifest;
mod stage;
pub mod status;

pub use finish::{BackupDir, finish};
pub use stage::{Stage, StagedShard, is_settings_file, settings_files, tidy};

use std::io;
use std::path::Path;

/// The error of an operation on a file, as it is shown.
fn at(path: &Path) -> impl Fn(io::Error) -> String {
    move |error| format!("{}: {error}", path.display())
}
