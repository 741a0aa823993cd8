//! How far each shard's log is *stable*: neither a power cut nor the recovery after one can lose it.
//!
//! Being durable (synced) is not enough. Recovery cuts a log before the first record that depends on something another
//! shard's log has lost. A participant record depends on its commit record, a commit record on what its participants'
//! logs held when they were latched, and every record on those before it. This module does not read logs: the caller
//! says how far its own log is durable, and the other shards publish their stable LSNs.

use haypile_base::invariant;
use haypile_base::slot::ShardId;
use haypile_storage::binlog::Lsn;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The stable LSN of every shard, shared by all cores.
pub struct StableLsns {
    upto: Box<[AtomicU64]>,
    /// The LSN that another shard waits for.
    wanted: Box<[AtomicU64]>,
    /// Its disk has failed, and recovery will cut no other log for what this one has lost.
    given_up: Box<[AtomicBool]>,
}

impl StableLsns {
    pub fn new(shards: u16) -> StableLsns {
        let zeros = || (0..shards).map(|_| AtomicU64::new(0)).collect();
        StableLsns { upto: zeros(), wanted: zeros(), given_up: (0..shards).map(|_| false.into()).collect() }
    }

    /// Lets other shards stop waiting for one whose disk has failed. That must be on disk: see `Disks::mark_failed`.
    pub fn give_up(&self, shard: ShardId) {
        self.given_up[usize::from(shard.0)].store(true, Ordering::Release);
    }

    /// Asks a shard to sync its log up to this LSN. Its core sees that in its next turn.
    pub fn want(&self, shard: ShardId, lsn: Lsn) {
        self.wanted[usize::from(shard.0)].fetch_max(lsn.0, Ordering::AcqRel);
    }

    /// The last stable LSN of a shard.
    pub fn upto(&self, shard: ShardId) -> Lsn {
        Lsn(self.upto[usize::from(shard.0)].load(Ordering::Acquire))
    }
}

/// The record at `lsn` is lost if the other shard loses the one at `other_lsn`.
struct Dependency {
    lsn: Lsn,
    other: ShardId,
    other_lsn: Lsn,
    /// By the monotonic clock.
    since_ms: u64,
}

/// The stable LSN of one shard, and what keeps it from being the durable one.
pub struct StableLsn {
    shard: ShardId,
    all: Arc<StableLsns>,
    /// Dependencies on records that are not stable yet, oldest first. They span at most a second, because replies wait
    /// after that.
    open: VecDeque<Dependency>,
    upto: Lsn,
}

impl StableLsn {
    /// For a log that has just been recovered: all of it, up to `upto`, is stable.
    pub fn new(shard: ShardId, all: Arc<StableLsns>, upto: Lsn) -> StableLsn {
        all.upto[usize::from(shard.0)].store(upto.0, Ordering::Release);
        StableLsn { shard, all, open: VecDeque::new(), upto }
    }

    /// The record at `lsn` must be cut if another shard loses the one at `other_lsn`.
    pub fn depends(&mut self, lsn: Lsn, other: ShardId, other_lsn: Lsn, monotonic_ms: u64) {
        // A log loses no record without all later ones.
        if other != self.shard && !self.is_stable(other, other_lsn) {
            invariant!(
                lsn > self.upto && self.open.back().is_none_or(|last| last.lsn <= lsn),
                "dependencies are noted in the order of the log, before {lsn:?} is stable"
            );
            self.open.push_back(Dependency { lsn, other, other_lsn, since_ms: monotonic_ms });
        }
    }

    /// Updates the stable LSN from how far this log is durable and how far the others are stable.
    pub fn advance(&mut self, durable: Lsn) {
        while let Some(open) = self.open.front()
            && self.is_stable(open.other, open.other_lsn)
        {
            self.open.pop_front();
        }
        let upto = self.open.front().map_or(durable, |open| durable.min(open.lsn.before()));
        if upto > self.upto {
            self.upto = upto;
            self.all.upto[usize::from(self.shard.0)].store(upto.0, Ordering::Release);
        }
    }

    /// The last stable LSN.
    pub fn upto(&self) -> Lsn {
        self.upto
    }

    /// Since when the oldest dependency is open.
    pub fn open_since_ms(&self) -> Option<u64> {
        self.open.front().map(|open| open.since_ms)
    }

    /// Has the log synced up to this LSN without delay, and those that it depends on.
    pub fn want(&self, lsn: Lsn) {
        self.all.want(self.shard, lsn);
        self.request_sync();
    }

    /// Asks the shards that this one depends on to sync now. Their cores see it within a tick.
    pub fn request_sync(&self) {
        for open in &self.open {
            self.all.want(open.other, open.other_lsn);
        }
    }

    /// Another shard waits for this one.
    pub fn is_wanted(&self) -> bool {
        self.all.wanted[usize::from(self.shard.0)].load(Ordering::Acquire) > self.upto.0
    }

    fn is_stable(&self, shard: ShardId, lsn: Lsn) -> bool {
        self.all.upto(shard) >= lsn || self.all.given_up[usize::from(shard.0)].load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_after_a_participant_record_are_stable_only_with_all_they_depend_on() {
        let all = Arc::new(StableLsns::new(3));
        let mut logs: Vec<_> =
            (0..3).map(|shard| StableLsn::new(ShardId(shard), all.clone(), Lsn(10))).collect();
        logs[1].depends(Lsn(11), ShardId(0), Lsn(11), 5);
        logs[2].depends(Lsn(11), ShardId(1), Lsn(12), 6);
        logs[1].advance(Lsn(20));
        logs[2].advance(Lsn(20));
        assert_eq!((logs[1].upto(), logs[2].upto()), (Lsn(10), Lsn(10)));
        assert_eq!(logs[2].open_since_ms(), Some(6));
        logs[2].request_sync();
        assert!(logs[1].is_wanted() && !logs[0].is_wanted());
        logs[0].advance(Lsn(11));
        logs[2].advance(Lsn(20));
        assert_eq!(logs[2].upto(), Lsn(10), "its coordinator has not looked yet");
        logs[1].advance(Lsn(20));
        logs[2].advance(Lsn(20));
        assert_eq!((logs[1].upto(), logs[2].upto()), (Lsn(20), Lsn(20)));
        assert!(!logs[1].is_wanted());
    }
}
