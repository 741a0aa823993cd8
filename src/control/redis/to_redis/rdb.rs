//! Writes an RDB file of all data as of one moment, in a thread of its own that waits for slow readers.
//!
//! No write is under way while the shards' snapshots are taken, so the file has all of each command or
//! nothing.

use super::full_value::remembered;
use crate::common::cores::Cores;
use crate::common::latches;
use crate::primary::failed_disk::REFUSAL;
use haypile_base::clock::now_ms;
use haypile_base::limits;
use haypile_base::slot::TableId;
use haypile_base::util::files::remove_if_there;
use haypile_base::util::locked;
use haypile_base::value::Blob;
use haypile_commands::program::registry;
use haypile_commands::types::dump::Reader;
use haypile_engine::scheduler::messages::ReplicationSnapshot;
use haypile_io::runtime::priority::give_way;
use haypile_replication::to_redis::lists::Lists;
use haypile_replication::to_redis::rdb_file::{NoteLarge, RdbContents};
use haypile_storage::store::Row;
use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Seek, Write};
use std::path::Path;
use std::rc::Rc;
use std::sync::Mutex;
use tokio::sync::mpsc::{Receiver, Sender, channel};

/// How many pieces the thread may be ahead of the consumer.
const PIECES_AHEAD: usize = 8;
const READ_BYTES: usize = 256 << 10;
/// The temporary file for a copy whose length must be known before it is sent. It is unlinked as soon as it
/// is created.
const FILE: &str = "copy-for-redis";

/// A part of the copy.
pub enum Part {
    /// The length of the copy. It comes first, and only if it was asked for.
    Length(u64),
    Bytes(Vec<u8>),
    /// With the long lists, if a stream follows.
    End(Lists),
    Failed(String),
}

/// Takes snapshots of all shards at one moment. Writes wait meanwhile.
pub async fn moment(cores: &Rc<Cores>) -> Result<Vec<ReplicationSnapshot>, String> {
    let latches = latches::latch_all(cores).await;
    let _latches = latches.ok_or("commands that write have taken too long to end")?;
    let snapshots = cores.snapshots(&cores.shards().collect(), false).await;
    if !cores.failed_slots().is_empty() {
        return Err(REFUSAL.into());
    }
    Ok(snapshots)
}

/// The options of a copy.
#[derive(Clone, Copy)]
pub struct Wanted {
    pub reader: Reader,
    /// The length must be known in advance, so the copy is written to a file first.
    pub length_first: bool,
    /// A stream follows. Expired keys are then included, because it will either delete them or extend their life.
    pub has_stream: bool,
}

/// Begins to write a copy.
pub fn begin(cores: &Cores, shards: Vec<ReplicationSnapshot>, wanted: Wanted) -> io::Result<Receiver<Part>> {
    let libraries = registry::libraries();
    let functions = if libraries.iter().next().is_some() { libraries.dump() } else { Vec::new() };
    let (hash, reader) = (cores.node.hash, wanted.reader);
    let now_ms = if wanted.has_stream { 0 } else { now_ms() };
    let contents = RdbContents { shards, hash, now_ms, functions, reader };
    let dir = wanted.length_first.then(|| cores.node.data_dir.clone());
    let (give, take) = channel(PIECES_AHEAD);
    let write = move || {
        give_way(limits::COPY_NICE);
        let mut lists = Lists::default();
        let mut note = |table: TableId, name: &[u8], row: &Row| {
            if wanted.has_stream
                && let Some(list) = remembered(row)
            {
                lists.note(table, Blob::copied(name), list);
            }
        };
        let written = match dir {
            None => contents.write(&mut note, &mut |piece| give.blocking_send(Part::Bytes(piece)).is_ok()),
            Some(dir) => through_file(&dir, &contents, &mut note, &give),
        };
        // The receiver may have given up.
        let _ = give.blocking_send(written.map_or_else(Part::Failed, |()| Part::End(lists)));
    };
    std::thread::Builder::new().name("copy-to-redis".into()).spawn(write)?;
    Ok(take)
}

fn through_file(
    dir: &Path,
    contents: &RdbContents,
    note: &mut NoteLarge<'_>,
    give: &Sender<Part>,
) -> Result<(), String> {
    let said = |error: io::Error| format!("writing the copy to a file: {error}");
    let mut file = nameless(dir).map_err(said)?;
    let mut out = BufWriter::new(&mut file);
    let mut failed = None;
    let written = contents.write(note, &mut |piece| {
        failed = out.write_all(&piece).err();
        failed.is_none() && !give.is_closed()
    });
    let written = written.and_then(|()| out.flush().map_err(said));
    drop(out);
    written.map_err(|why| failed.map_or(why, said))?;
    let len = file.stream_position().and_then(|len| file.rewind().map(|()| len)).map_err(said)?;
    let mut gone = give.blocking_send(Part::Length(len)).is_err();
    let mut left = len;
    while left > 0 && !gone {
        let mut piece = vec![0; READ_BYTES.min(left as usize)];
        file.read_exact(&mut piece).map_err(said)?;
        left -= piece.len() as u64;
        gone = give.blocking_send(Part::Bytes(piece)).is_err();
    }
    Ok(())
}

fn nameless(dir: &Path) -> io::Result<File> {
    /// The copies of all replicas use the same name for a moment.
    static NAME: Mutex<()> = Mutex::new(());
    let _alone = locked(&NAME);
    let path = dir.join(FILE);
    // Remove what a crash between the next two steps may have left.
    remove_if_there(&path)?;
    let file = File::options().read(true).write(true).create_new(true).open(&path)?;
    fs::remove_file(&path)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    #[test]
    fn copies_that_begin_together_each_get_a_file() {
        let dir = tempfile::tempdir().unwrap();
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| (0..500).for_each(|_| drop(super::nameless(dir.path()).unwrap())));
            }
        });
    }
}
