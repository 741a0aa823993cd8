//! Backups: the files of all shards at one point in time, hard-linked while the node runs.
//!
//! `stage` links the files, `finish` turns them into a backup, `verify` reads them, and `manifest` lists them.
//! `directory` names backups and removes old ones. `src/haypile/server/FORMAT.md` has the format. Everything here
//! blocks, except `status`. The caller chooses the point in time.

mod directory;
mod finish;
pub mod manifest;
mod stage;
pub mod status;
mod verify;

pub use directory::{BackupDir, remove_backups};
pub use finish::{Gathered, finish, finish_in_place};
pub use stage::{Stage, StagedShard, is_of_backup, is_settings_file, settings_files, tidy};
pub use verify::{Verified, verify_data_file};
