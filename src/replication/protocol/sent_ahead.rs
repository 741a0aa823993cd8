//! The participant records of one stream that were sent out of order.
//!
//! The replica does not see them on this stream, so its acknowledgement here counts only once it has acknowledged their
//! commit records. A busy node has many thousands that are not durable yet, and only the first of them matters.

use haypile_base::slot::ShardId;
use haypile_storage::binlog::Lsn;
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// The LSN of each record, then the stream and LSN of its commit record. The lowest is on top.
type Records = BinaryHeap<Reverse<(Lsn, ShardId, Lsn)>>;

#[derive(Default)]
pub(super) struct SentAhead {
    not_applied: Records,
    not_durable: Records,
}

impl SentAhead {
    pub fn add(&mut self, lsn: Lsn, coordinator: ShardId, commit_lsn: Lsn) {
        self.not_applied.push(Reverse((lsn, coordinator, commit_lsn)));
        self.not_durable.push(Reverse((lsn, coordinator, commit_lsn)));
    }

    /// The first record whose commit record is not durable.
    pub fn first(&self) -> Option<Lsn> {
        self.not_durable.peek().map(|Reverse((lsn, ..))| *lsn)
    }

    /// How much counts of what the replica has acknowledged as applied and as durable. `all` has the same by stream.
    pub fn count(&mut self, (applied, durable): (Lsn, Lsn), all: &[(Lsn, Lsn)]) -> (Lsn, Lsn) {
        let of = |stream: ShardId| all[usize::from(stream.0)];
        let applied = limit(&mut self.not_applied, applied, |stream| of(stream).0);
        (applied, limit(&mut self.not_durable, durable, |stream| of(stream).1))
    }
}

fn limit(records: &mut Records, upto: Lsn, acknowledged: impl Fn(ShardId) -> Lsn) -> Lsn {
    while let Some(&Reverse((lsn, coordinator, commit_lsn))) = records.peek() {
        if acknowledged(coordinator) < commit_lsn {
            return upto.min(lsn.before());
        }
        records.pop();
    }
    upto
}
