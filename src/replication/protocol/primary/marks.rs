//! The marks that a follower was sent: how far all logs were published at one moment.
//!
//! Shards are replicated independently. So a follower may lack a record and still have more records than another one that
//! has it. By marks followers can be compared: each has everything up to the last one that it has reached. Must not know
//! the streams.

use haypile_base::limits::REPLICA_MARKS_MAX;
use haypile_base::slot::ShardId;
use haypile_storage::binlog::Lsn;
use std::collections::VecDeque;

#[derive(Default)]
pub(super) struct Marks {
    /// Those that the follower has not reached, oldest first.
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

    /// The follower says that it has reached so many. False if it was not sent them.
    pub fn reach(&mut self, count: u64) -> bool {
        while self.count < count
            && let Some(mark) = self.open.pop_front()
        {
            (self.count, self.reached) = (self.count + 1, mark);
        }
        self.count == count
    }

    pub fn reached(&self, shard: ShardId) -> Lsn {
        self.reached.get(usize::from(shard.0)).copied().unwrap_or(Lsn::ZERO)
    }
}
