//! The file `sent-N` of the data directory: the last keys of database N that were sent to another node. After
//! a crash, those that are still here may have stale copies there.
//!
//! A name is synced to the file before its copy is sent. It may stay in the file after the key has moved,
//! because it only counts if the next start finds the key here.

use bytes::Bytes;
use haypile_base::limits;
use haypile_base::resp::encode;
use haypile_base::slot::TableId;
use haypile_base::slot::assignment::Peer;
use haypile_base::util::atomic_file;
use haypile_base::util::files::{remove_if_there, sync_dir};
use haypile_base::util::locked;
use haypile_engine::scheduler::published::WAS_REPLICA_FILE;
use haypile_io::peer::client::{Client, Value};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Cursor};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

const NAME: &str = "sent-";

fn path(data_dir: &Path, table: TableId) -> PathBuf {
    data_dir.join(format!("{NAME}{}", table.0))
}

/// Internal: the databases that have a file.
#[doc(hidden)]
pub fn find_tables(data_dir: &Path) -> io::Result<Vec<TableId>> {
    let files = fs::read_dir(data_dir)?.collect::<io::Result<Vec<_>>>()?;
    let table = |file: &fs::DirEntry| file.file_name().to_str()?.strip_prefix(NAME)?.parse().ok();
    Ok(files.iter().filter_map(table).map(TableId).collect())
}

#[deprecated(note = "it takes a directory that cannot be read for an empty one")]
pub fn tables(data_dir: &Path) -> Vec<TableId> {
    find_tables(data_dir).unwrap_or_default()
}

/// Adds the names of keys that are about to be sent. `afresh` says that no other key has a copy there, so the
/// file is truncated first.
pub async fn note(data_dir: &Path, table: TableId, to: &Peer, names: &[Bytes], afresh: bool) {
    let path = path(data_dir, table);
    let mut entry = Vec::new();
    encode::array_header(1 + names.len(), &mut entry);
    encode::bulk(to.to_string().as_bytes(), &mut entry);
    names.iter().for_each(|name| encode::bulk(name, &mut entry));
    let written = tokio::task::spawn_blocking(move || write(&path, &entry, afresh)).await;
    if let Err(error) = written.map_err(io::Error::other).flatten() {
        // Go on regardless: it must be possible to move keys off a full disk.
        tracing::warn!(%error, "after a crash now, keys that are deleted then may come back when their slot moves");
    }
}

fn write(path: &Path, entry: &[u8], afresh: bool) -> io::Result<()> {
    /// A move that was ended may still be writing.
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _alone = locked(&ONE_AT_A_TIME);
    let before = fs::metadata(path).map(|file| file.len());
    let end = before.as_ref().map_or(0, |bytes| if afresh { 0 } else { *bytes });
    atomic_file::with_reserve(entry.len(), || {
        let file = File::options().create(true).write(true).truncate(false).open(path)?;
        file.set_len(end)?;
        let written = file.write_all_at(entry, end).and_then(|()| file.sync_data());
        // Remove a partial entry, because nothing after it could be read.
        written.or_else(|error| file.set_len(end).and(Err(error)))
    })?;
    if before.is_err() { sync_dir(atomic_file::directory(path)) } else { Ok(()) }
}

/// The keys in the file, whichever node they were sent to, since a replica may have replaced that node.
pub async fn read(data_dir: &Path, table: TableId) -> io::Result<BTreeSet<Bytes>> {
    let mut entries =
        Client::new(Cursor::new(fs::read(path(data_dir, table))?), limits::CODIS_REPLY_MAX_BYTES);
    let mut sent = BTreeSet::new();
    // A crash may have cut off the last entry, whose keys had not been sent.
    while let Ok(Value::Array(words)) = entries.read().await {
        let names = words.into_iter().skip(1).filter_map(|word| match word {
            Value::Text(word) => Some(Bytes::from(word)),
            _ => None,
        });
        sent.extend(names);
    }
    Ok(sent)
}

/// This node is becoming a replica, so its primary now knows where the keys are. If this node is promoted
/// later, it does not know which keys were sent. A marker file keeps a later start from assuming that none
/// were.
pub fn note_replicating(data_dir: &Path) {
    match find_tables(data_dir) {
        Ok(tables) => tables.into_iter().for_each(|table| remove(data_dir, table)),
        Err(error) => tracing::warn!(%error, "old lists of keys that were sent to another node stay"),
    }
    let path = data_dir.join(WAS_REPLICA_FILE);
    tokio::task::spawn_blocking(move || {
        if !path.exists()
            && let Err(error) = atomic_file::replace(&path, b"")
        {
            tracing::warn!(%error, "under Codis, keys that are deleted after a failover may come back");
        }
    });
}

/// Removes the file, once no key has a copy elsewhere that matters.
pub fn remove(data_dir: &Path, table: TableId) {
    if let Err(error) = remove_if_there(path(data_dir, table)) {
        tracing::warn!(%error, "an old list of keys that were sent to another node stays");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn keys_that_were_sent_are_found_after_a_crash() {
        let dir = tempfile::tempdir().expect("the temporary directory is writable");
        let (table, names) = (TableId(3), |names: &[&'static [u8]]| -> Vec<Bytes> {
            names.iter().map(|name| Bytes::from_static(name)).collect()
        });
        let at = |port| Peer { host: "10.0.0.1".into(), port };
        assert!(find_tables(dir.path()).unwrap().is_empty());
        note(dir.path(), table, &at(1), &names(&[b"old"]), true).await;
        note(dir.path(), table, &at(2), &names(&[b"a\r\n", b""]), true).await;
        note(dir.path(), table, &at(3), &names(&[b"c"]), false).await;
        let file = path(dir.path(), table);
        let slot_move = fs::read(&file).expect("it is there");
        fs::write(&file, [&slot_move[..], b"*2\r\n$10\r\n10.0"].concat()).expect("it is writable");
        assert_eq!(find_tables(dir.path()).unwrap(), [table]);
        assert!(find_tables(&file).is_err(), "what cannot be listed is not empty");
        let sent = read(dir.path(), table).await.expect("it is there");
        assert_eq!(sent, BTreeSet::from_iter(names(&[b"a\r\n", b"", b"c"])));
        note_replicating(dir.path());
        assert!(find_tables(dir.path()).unwrap().is_empty());
    }
}
