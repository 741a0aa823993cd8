//! How far a store's files rely on the log to complete them. They do in the middle of a flush or of a large commit, and
//! after a range was healed. Recovery need not know that, unless the log has lost records.

use super::system_copy::SystemCopy;
use super::{directories, small_files};
use crate::store::key::{Generation, row_key, system};
use std::io;
use std::path::Path;

const FILE: &str = "NEEDED";

/// A flush goes on without it, as on a full disk.
pub(super) fn write(dir: &Path, lsn: u64) {
    if let Err(error) = small_files::overwrite(&dir.join(FILE), [&lsn.to_be_bytes()[..]].into_iter()) {
        tracing::warn!(dir = %dir.display(), %error, "how much of the log the files need is not recorded");
    }
}

/// The last LSN that the store in `home` may need; 0 if it has never said.
pub fn needed_lsn(home: &Path) -> io::Result<u64> {
    let texts = small_files::read(&directories::current(home)?.join(FILE))?;
    Ok(texts.first().and_then(|text| text.first_chunk()).map_or(0, |lsn| u64::from_be_bytes(*lsn)))
}

/// Internal: false if the files in `home` certainly have all of each record or nothing of it. It does not open them.
#[doc(hidden)]
pub fn may_need_log(home: &Path) -> bool {
    let persisted = || {
        let (rows, _) = SystemCopy::read(&directories::current(home).ok()?)?;
        let lsn = rows.0.get(&row_key(Generation::SYSTEM, &system::PERSISTED_LSN))?;
        lsn.first_chunk().map(|lsn| u64::from_be_bytes(*lsn))
    };
    needed_lsn(home).is_ok_and(|needed| needed > persisted().unwrap_or(0))
}
