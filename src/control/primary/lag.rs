//! Finds out from the logs in which slots a replica lags behind.

use super::attached::AttachedReplica;
use crate::common::cores::Cores;
use crate::common::log_reader::{LogCursor, ReadEnd};
use haypile_base::slot::{ShardId, set};
use haypile_replication::protocol::position::SlotName;
use haypile_replication::protocol::primary::LogRecord;
use rustc_hash::FxHashMap;
use std::collections::BTreeSet;

/// One replica, and for each slot the bytes of records that it has not acknowledged.
pub struct ReplicaLag {
    pub replica: AttachedReplica,
    pub bytes: FxHashMap<SlotName, u64>,
}

/// How many bytes of a shard's log are read at most.
const READ_BYTES: usize = 8 << 20;

impl ReplicaLag {
    /// Measures the slots of these shards. What a replica lacks during a full sync is not counted.
    pub fn of(cores: &Cores, replica: AttachedReplica, shards: &BTreeSet<ShardId>) -> ReplicaLag {
        let mut bytes: FxHashMap<SlotName, u64> = FxHashMap::default();
        let online = shards.iter().filter(|_| replica.facts.online);
        for (shard, dir) in online.map(|shard| usize::from(shard.0)).map(|at| (at, &cores.node.logs[at])) {
            let (from, upto) = (replica.applied[shard].next(), cores.published_upto(ShardId(shard as u16)));
            if from > upto {
                continue;
            }
            let mut note = |record: LogRecord| {
                for touch in &record.touches {
                    *bytes.entry((touch.table, touch.slot)).or_default() += record.body.len() as u64 + 1;
                }
            };
            let read = LogCursor::new(dir.clone()).read(from, READ_BYTES, upto, &mut note);
            // If not everything was read, every slot of the shard counts as behind.
            let is_complete = matches!(read, Ok(ReadEnd::UpTo(lsn)) if lsn >= upto);
            if !is_complete {
                let unknown = replica.facts.behind.max(1);
                let all = replica.slots.as_deref().into_iter().flat_map(set::each);
                let map = cores.node.map();
                for name in all.filter(|(_, slot)| map.shard_of(*slot).0 == shard as u16) {
                    *bytes.entry(name).or_default() += unknown;
                }
            }
        }
        ReplicaLag { replica, bytes }
    }
}
