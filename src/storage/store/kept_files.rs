//! Keeps a store whole when the sync of its MANIFEST fails during an ingestion.
//!
//! RocksDB then deletes the new files. But the record that names them may still be read, or reach the disk, and without them
//! the store would never open again. So they get a second name first, and their own back before the next opening. If
//! the record is lost after all, RocksDB deletes them then.

use haypile_base::util::files::{if_there, sync_dir};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const KEPT: &str = "kept";

/// A file that is being ingested still has the name under which it was written, too.
pub(super) fn keep(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|kind| kind == "sst")
            && path.metadata().is_ok_and(|file| file.nlink() > 1)
        {
            match fs::hard_link(&path, path.with_extension(KEPT)) {
                Err(error) if ![ErrorKind::AlreadyExists, ErrorKind::NotFound].contains(&error.kind()) => {
                    return Err(error);
                }
                _ => {}
            }
        }
    }
    Ok(())
}

pub(super) fn bring_back(dir: &Path) -> io::Result<()> {
    for entry in if_there(fs::read_dir(dir))?.into_iter().flatten() {
        let kept = entry?.path();
        if kept.extension().is_some_and(|kind| kind == KEPT) {
            let own = kept.with_extension("sst");
            if own.try_exists()? { fs::remove_file(&kept) } else { fs::rename(&kept, own) }?;
            // The next MANIFEST names the file, and is synced.
            sync_dir(dir)?;
        }
    }
    Ok(())
}
