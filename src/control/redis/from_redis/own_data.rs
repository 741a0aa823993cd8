//! Finds out whether this node has data that did not come from a Redis. Replicating from a Redis would
//! destroy such data, since its full sync replaces everything.
//!
//! Every record has a term, and a file lists the terms in which this node replicated from a Redis. Whatever a
//! client writes after a promotion or a restart has a newer term, so nothing needs to be noted then. If in
//! doubt, data counts as this node's own.

use crate::common::cores::Cores;
use haypile_base::slot::ShardId;
use haypile_base::util::atomic_file;
use haypile_base::util::files::if_there;
use haypile_storage::binlog::segment::Begun;
use haypile_storage::binlog::{LogError, Lsn, Reader, RealDisk, Segment, Txn, segments};
use haypile_storage::store::effects::{Origin, origin};
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const TITLE: &str = "haypile redis-terms 1";

/// Terms of records.
type Terms = BTreeSet<u64>;

/// Whether a copy from a Redis would destroy anything. `if_redis` tells whether there is a Redis at all; it is
/// only asked, and keys and logs are only read, if something here may not have come from one.
pub async fn has_own_data(cores: &Cores, if_redis: impl Future<Output = bool>) -> bool {
    let path = redis_terms(cores);
    let of_redis = read(&path).unwrap_or_else(|error| {
        tracing::warn!(%error, path = %path.display(), "it is not known what came from a Redis");
        Terms::new()
    });
    let (mut suspects, mut tables) = (Vec::new(), BTreeSet::new());
    for (shard, positions, upto) in cores.all_states().await {
        tables.extend(positions.iter().map(|at| at.table));
        if positions.iter().any(|at| !of_redis.contains(&at.term)) {
            suspects.push((shard, cores.node.log_dir(shard), upto));
        }
    }
    if suspects.is_empty() || !if_redis.await || !cores.has_keys(tables).await {
        return false;
    }
    let read = tokio::task::spawn_blocking(move || suspects.iter().any(|of| was_written(of, &of_redis)));
    read.await.unwrap_or_else(|error| {
        tracing::error!(%error, "reading the logs has failed");
        true
    })
}

/// Keeps the file up to date while this node replicates from a Redis.
pub struct RedisTerms<'c> {
    cores: &'c Cores,
    /// The terms that were begun for this Redis. They may have no records yet.
    begun: Vec<u64>,
    /// The shards that have had no record since, and where their logs end.
    unchanged: Vec<(ShardId, Lsn)>,
}

impl<'c> RedisTerms<'c> {
    /// Begins new terms, and adds them to the file before they have any records.
    pub async fn begin(cores: &'c Cores) -> RedisTerms<'c> {
        let begun = cores.begin_term().await;
        let (path, new) = (redis_terms(cores), begun.clone());
        update(move || write(&path, &read(&path)?.into_iter().chain(new).collect())).await;
        let unchanged = cores.all_states().await.map(|(shard, _, upto)| (shard, upto)).collect();
        RedisTerms { cores, begun, unchanged }
    }

    /// Once a shard has a new record, its previous data is gone. This then notes that all data comes from the
    /// Redis.
    pub async fn note_progress(&mut self) {
        let (cores, before) = (self.cores, self.unchanged.len());
        self.unchanged.retain(|(shard, end)| cores.published_upto(*shard) <= *end);
        if self.unchanged.len() < before {
            let positions = cores.positions().await;
            let terms: Terms = positions.iter().map(|at| at.term).chain(self.begun.iter().copied()).collect();
            let path = redis_terms(cores);
            update(move || write(&path, &terms)).await;
        }
    }

    /// This node is about to get another primary, or to be promoted.
    pub async fn end(mut self) {
        self.note_progress().await;
        // What another node sends must not look as if it had come from this Redis.
        self.cores.begin_term().await;
    }
}

/// Changes the file on a thread that may block. A failure only makes data count as this node's own.
async fn update(change: impl FnOnce() -> io::Result<()> + Send + 'static) {
    if let Err(error) = tokio::task::spawn_blocking(change).await.map_err(io::Error::other).flatten() {
        tracing::warn!(%error, "it could not be noted what comes from the Redis: after a crash the copy needs `force`");
    }
}

fn redis_terms(cores: &Cores) -> PathBuf {
    cores.node.data_dir.join("redis-terms")
}

/// Whether clients have written since this node stopped replicating from a Redis. Expired keys do not count.
fn was_written((shard, log, upto): &(ShardId, PathBuf, Lsn), of_redis: &Terms) -> bool {
    has_commands(log, *upto, of_redis).unwrap_or_else(|error| {
        tracing::info!(%error, shard = shard.0, "the log does not tell whether clients have written");
        true
    })
}

fn has_commands(log: &Path, upto: Lsn, of_redis: &Terms) -> Result<bool, LogError> {
    let segments = segments(&RealDisk, log)?;
    let from_redis = |of: &Segment| of.header.as_ref().is_some_and(|header| of_redis.contains(&header.term));
    let Some(last) = segments.iter().rposition(from_redis) else { return Ok(true) };
    let later = &segments[last + 1..];
    let has_gap = |of: &Segment| of.header.as_ref().is_none_or(|header| header.begun == Begun::Ahead);
    if later.iter().any(has_gap) {
        return Ok(true);
    }
    let Some(first) = later.first() else { return Ok(false) };
    let mut reader = Reader::open(Arc::new(RealDisk), log, first.first)?;
    while let Some(record) = reader.next(upto)? {
        // Recovery after a crash adds missing participant records. The log with their commit record says who
        // wrote them.
        let is_part = matches!(record.txn, Some(Txn::Part { .. }));
        if !is_part && origin(record.body) != Some(Origin::EXPIRY) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Empty if there is no such file, or its format is unknown.
fn read(path: &Path) -> io::Result<Terms> {
    Ok(if_there(fs::read_to_string(path))?.and_then(|text| parse(&text)).unwrap_or_default())
}

fn parse(text: &str) -> Option<Terms> {
    let mut lines = text.lines();
    (lines.next() == Some(TITLE)).then_some(())?;
    lines.map(|line| line.parse().ok()).collect()
}

fn write(path: &Path, terms: &Terms) -> io::Result<()> {
    let lines: String = terms.iter().map(|term| format!("{term}\n")).collect();
    atomic_file::replace(path, format!("{TITLE}\n{lines}").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::testing::{new_log, write_out};
    use haypile_base::slot::{Slot, TableId};
    use haypile_storage::binlog::{FrameMeta, Touch, Writer};

    fn write_record(writer: &mut Writer, origin: Origin) {
        let (index, term) = (writer.written_or_pending().next().0, writer.term());
        let touches = [Touch { table: TableId(0), slot: Slot(1), index, term }];
        writer.append(&FrameMeta { touches: &touches, txn: None }, 7, &[&[1, origin.0]]);
        write_out(writer);
    }

    #[test]
    fn keys_that_expire_after_a_promotion_are_no_data_of_this_node() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut writer = new_log(dir.path());
        write_record(&mut writer, Origin::STRING);
        writer.begin_term(writer.term() + 1);
        let of_redis = Terms::from([writer.term()]);
        write_record(&mut writer, Origin::STRING);
        let was_written = |upto, of_redis: &Terms| {
            let of = (ShardId(0), dir.path().to_owned(), Lsn(upto));
            super::was_written(&of, of_redis)
        };
        assert!(!was_written(2, &of_redis));
        assert!(was_written(2, &Terms::new()), "it has never replicated from a Redis");
        writer.begin_term(writer.term() + 1);
        write_record(&mut writer, Origin::EXPIRY);
        assert!(!was_written(3, &of_redis));
        let part = Txn::Part { home: ShardId(1), home_lsn: Lsn(9), number: 1 };
        writer.append(&FrameMeta { touches: &[], txn: Some(&part) }, 7, &[&[1, Origin::LIST.0]]);
        write_out(&mut writer);
        assert!(!was_written(4, &of_redis), "recovery has added a participant record");
        write_record(&mut writer, Origin::LIST);
        assert!(!was_written(4, &of_redis) && was_written(5, &of_redis));
    }

    #[test]
    fn terms_are_read_back_and_an_unknown_format_tells_nothing() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("redis-terms");
        assert_eq!(read(&path).expect("no file is no error"), Terms::new());
        let terms = Terms::from([5, u64::MAX]);
        write(&path, &terms).expect("the directory is writable");
        assert_eq!(read(&path).expect("it is there"), terms);
        for text in ["haypile redis-terms 2\n5\n", "haypile redis-terms 1\nfive\n", ""] {
            fs::write(&path, text).expect("the directory is writable");
            assert_eq!(read(&path).expect("it is there"), Terms::new(), "{text}");
        }
    }
}
