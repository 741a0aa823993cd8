//! The marks that were sent to a replica. A mark says how far all logs were published at one moment.
//!
//! Shards are replicated independently, so a replica may lack a record and still have more records in total
//! than another replica that has it. Marks make replicas comparable: each has everything up to the last mark
//! that it has reached. This file does not know the streams.

use haypile_base::invariant;
use haypile_base::limits::REPLICA_MARKS_MAX;
use haypile_base::slot::ShardId;
use haypile_storage::binlog::Lsn;
use std::collections::VecDeque;

#[derive(Default)]
pub(super) struct Marks {
    /// The marks that the replica has not reached, oldest first.
    open: VecDeque<Vec<Lsn>>,
    /// How many it has reached, and the last of them.
    count: u64,
    reached: Vec<Lsn>,
}

impl Marks {
    /// False if there are too many, or this one is not new.
    pub fn add(&mut self, published: &[Lsn]) -> bool {
        let last = self.open.back().unwrap_or(&self.reached);
        let is_new = published.iter().enumerate().any(|(at, lsn)| last.get(at).unwrap_or(&Lsn::ZERO) != lsn);
        let adds = is_new && self.open.len() < REPLICA_MARKS_MAX;
        if adds {
            self.open.push_back(published.to_vec());
        }
        adds
    }

    /// The replica reports that it has reached `count` marks. False if it was not sent that many.
    pub fn reach(&mut self, count: u64) -> bool {
        while self.count < count
            && let Some(mark) = self.open.pop_front()
        {
            (self.count, self.reached) = (self.count + 1, mark);
        }
        self.count == count
    }

    pub fn check(&self, shard: ShardId, published: Lsn) {
        let open = self.open.iter().map(|mark| mark[usize::from(shard.0)]);
        let all = [self.reached(shard)].into_iter().chain(open).chain([published]);
        invariant!(all.is_sorted(), "the marks of {shard:?} rise, and stay within {published:?}");
    }

    pub fn reached(&self, shard: ShardId) -> Lsn {
        self.reached.get(usize::from(shard.0)).copied().unwrap_or(Lsn::ZERO)
    }
}
