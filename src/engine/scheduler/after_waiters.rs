//! Work that must wait until the blocked clients of ready keys are served: replies to the writers of those keys, and
//! requests about all keys. Keys that become ready later do not count, so the wait ends under any load.

use super::local::LocalShards;
use super::messages::{CoreRequest, Requester};
use crate::shard::call::ClientId;
use crate::shard::latch::LatchTarget;
use std::time::Instant;

pub enum Then {
    /// Allow the reply to this command of a client.
    Answer(ClientId, u64),
    Ask(Requester, CoreRequest),
}

struct Delayed {
    names: LatchTarget,
    /// Only keys that became ready between these two times count.
    from: Option<Instant>,
    until: Instant,
    then: Then,
}

#[derive(Default)]
pub struct AfterWaiters(Vec<Delayed>);

impl AfterWaiters {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Keys that were ready before `from` do not count.
    pub fn add(&mut self, names: LatchTarget, from: Option<Instant>, then: Then) {
        self.0.push(Delayed { names, from, until: Instant::now(), then });
    }

    pub fn take_due(&mut self, local: &LocalShards) -> Vec<Then> {
        let is_due = |Delayed { names, from, until, .. }: &mut Delayed| {
            let is_meant = |since: Instant| *from <= Some(since) && since <= *until;
            !local.shards().any(|shard| shard.data.waiters.is_serving(names, is_meant))
        };
        self.0.extract_if(.., is_due).map(|delayed| delayed.then).collect()
    }
}
