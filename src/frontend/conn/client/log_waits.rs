//! The connections whose next reply waits for a shard's log. Only those whose log has advanced far enough are
//! visited, however many others wait.

use super::pending::LogWait;
use haypile_base::slot::ShardId;
use haypile_storage::binlog::Lsn;
use rustc_hash::FxHashMap;
use std::cmp::Reverse;
use std::collections::BinaryHeap;

#[derive(Default)]
pub struct LogWaits {
    /// By shard: the LSN that a connection waits for, and its id. The lowest is at the top.
    by_shard: FxHashMap<ShardId, BinaryHeap<Reverse<(Lsn, u64)>>>,
}

impl LogWaits {
    pub fn is_empty(&self) -> bool {
        self.by_shard.values().all(BinaryHeap::is_empty)
    }

    pub fn add(&mut self, LogWait { shard, lsn }: LogWait, conn: u64) {
        self.by_shard.entry(shard).or_default().push(Reverse((lsn, conn)));
    }

    /// Removes and returns the waits whose logs have advanced far enough.
    pub fn ended(&mut self, acknowledgeable: impl Fn(ShardId) -> Lsn) -> Vec<(LogWait, u64)> {
        let mut ended = Vec::new();
        for (&shard, waiting) in self.by_shard.iter_mut().filter(|(_, waiting)| !waiting.is_empty()) {
            let upto = acknowledgeable(shard);
            while let Some(Reverse((lsn, conn))) = waiting.peek().copied()
                && lsn <= upto
            {
                waiting.pop();
                ended.push((LogWait { shard, lsn }, conn));
            }
        }
        ended
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_waits_whose_log_has_advanced_far_enough_end() {
        let (mut waits, a, b) = (LogWaits::default(), ShardId(0), ShardId(1));
        for (shard, lsn, conn) in [(a, 7, 1), (b, 2, 2), (a, 5, 3), (a, 9, 4)] {
            waits.add(LogWait { shard, lsn: Lsn(lsn) }, conn);
        }
        let mut ended = |upto: [u64; 2]| {
            let mut ended = waits.ended(|shard| Lsn(upto[usize::from(shard.0)]));
            ended.sort_unstable_by_key(|(_, conn)| *conn);
            (ended.into_iter().map(|(_, conn)| conn).collect::<Vec<_>>(), waits.is_empty())
        };
        assert_eq!(ended([4, 1]), (vec![], false));
        assert_eq!(ended([7, 1]), (vec![1, 3], false));
        assert_eq!(ended([9, 2]), (vec![2, 4], true));
    }
}
