//! The scrub of log segments. A damaged one is simply given up, since the memtables have what the files lack.

use super::pace;
use crate::common::blocking::blocking;
use crate::common::cores::Cores;
use haypile_base::slot::ShardId;
use haypile_storage::binlog::segment::{list_segments, segment_path};
use haypile_storage::binlog::{self, Lsn, RealDisk};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// A scrub numbers a segment by its first LSN plus this, and so comes to it after the shard's data files.
pub const FIRST_NUMBER: u64 = 1 << 62;
/// How long a scrub waits for the flushes after which a damaged segment is retired. A full disk holds them up.
const RETIRE_WAIT: Duration = Duration::from_secs(30);
const FLUSH_EVERY: Duration = Duration::from_secs(2);
const POLL_EVERY: Duration = Duration::from_millis(50);

/// The number, the path and the size of each segment, the oldest first.
pub async fn list(cores: &Cores, shard: ShardId) -> Result<Vec<(u64, (PathBuf, u64))>, String> {
    let dir = cores.node.log_dir(shard);
    blocking(move || {
        let numbered = |first: Lsn| {
            let path = segment_path(&dir, first);
            // It may just have been retired.
            let bytes = path.metadata().map_or(0, |file| file.len());
            (FIRST_NUMBER + first.0, (path, bytes))
        };
        Ok(list_segments(&RealDisk, &dir)
            .map_err(|error| error.to_string())?
            .into_iter()
            .map(numbered)
            .collect())
    })
    .await
}

/// Verifies the segment with this number, and has it retired if it is damaged. Fails while a start would still need it.
pub async fn verify(cores: &Cores, shard: ShardId, number: u64) -> Result<(), String> {
    if cores.published.disks.has_failed(shard) {
        return Ok(());
    }
    let (dir, first, durable) =
        (cores.node.log_dir(shard), Lsn(number - FIRST_NUMBER), cores.stable_lsns.upto(shard));
    match pace::run(cores, move |pace| binlog::verify_segment(&dir, first, durable, pace)).await? {
        Err(error) if error.unreadable().is_some() => cores.leave_segment(shard, &error),
        verified => return verified.map_err(|error| error.to_string()),
    }
    let (began, mut flushed) = (Instant::now(), Instant::now());
    while list(cores, shard).await?.iter().any(|(listed, _)| *listed == number) {
        if began.elapsed() > RETIRE_WAIT {
            return Err(format!(
                "a damaged segment in the log of shard {} is needed until the next flush",
                shard.0
            ));
        }
        // A participant may get its record only after its flush, and would not flush again for a minute.
        if flushed.elapsed() > FLUSH_EVERY {
            flushed = Instant::now();
            cores.retire_segment(shard, first);
        }
        sleep(POLL_EVERY).await;
    }
    Ok(())
}
