//! Finds where the logs end once they have all records of the transactions that are committed by now.
//!
//! A replica's copies, made at different moments, may have only some of those records. Its data is whole when it has
//! applied the logs up to there.

use crate::common::cores::Cores;
use haypile_base::clock::steady_ms;
use haypile_base::invariant;
use haypile_base::limits;
use haypile_base::slot::ShardId;
use haypile_engine::scheduler::messages::replication::TransactionNumbers;
use haypile_engine::scheduler::messages::{Replicate, Replicated};
use haypile_replication::protocol::wire::Message;
use haypile_storage::binlog::Lsn;
use std::time::Duration;
use tokio::time::sleep;

/// The first pause before asking again whether participant records are logged. It doubles up to a tick of the link.
const FIRST_PAUSE: Duration = Duration::from_millis(2);

/// The first heartbeat after all streams have begun, which tells a replica from where on its data is whole.
#[derive(PartialEq, Eq)]
pub enum FirstBeat {
    NotDue,
    /// It waits for `ends`.
    Awaited,
    Sent,
}

impl FirstBeat {
    /// All streams have begun. True only once: then `ends` is to be asked, and `with_ends` follows.
    pub fn becomes_due(&mut self) -> bool {
        let is_new = *self == FirstBeat::NotDue;
        if is_new {
            *self = FirstBeat::Awaited;
        }
        is_new
    }

    /// What is sent for a message of the state machine, whose heartbeats must not be taken for the first one.
    pub fn instead_of(&self, message: Message) -> Message {
        match message {
            Message::Beat { published, .. } if *self == FirstBeat::Awaited => {
                Message::EarlyBeat { published }
            }
            message => message,
        }
    }

    pub fn with_ends(&mut self, published: Vec<Lsn>) -> Message {
        invariant!(*self == FirstBeat::Awaited, "a replica is told once from where on its data is whole");
        *self = FirstBeat::Sent;
        Message::Beat { published, time_ms: steady_ms() }
    }
}

/// By shard. While a participant record waits for disk space, this lasts until the link ends. It does not end the link
/// itself, because the deletions that would free the space may need the replica.
pub async fn ends(cores: &Cores) -> Vec<Lsn> {
    let has_failed = |shard| cores.published.disks.has_failed(shard);
    let first = numbers(cores).await;
    let mut now = first.clone();
    let mut pause = FIRST_PAUSE;
    while !has_all(cores, &first, &now) {
        sleep(pause).await;
        pause = limits::REPLICA_TICK.min(2 * pause);
        now = numbers(cores).await;
    }
    let end = |(shard, of): (ShardId, TransactionNumbers)| {
        if has_failed(shard) { cores.published_upto(shard) } else { of.upto }
    };
    cores.shards().zip(now).map(end).collect()
}

/// Whether the participant records that were numbered at `first` are logged `now`. Both are by shard.
pub fn has_all(cores: &Cores, first: &[TransactionNumbers], now: &[TransactionNumbers]) -> bool {
    let has_failed = |shard| cores.published.disks.has_failed(shard);
    cores.shards().zip(first).filter(|(coordinator, _)| !has_failed(*coordinator)).all(|(coordinator, of)| {
        let is_logged = |(shard, number): &(ShardId, u64)| {
            has_failed(*shard) || now[usize::from(shard.0)].has_logged(coordinator, *number)
        };
        of.made.iter().all(is_logged)
    })
}

async fn numbers(cores: &Cores) -> Vec<TransactionNumbers> {
    let numbers = |answer| match answer {
        Replicated::Numbers(numbers) => numbers,
        _ => unreachable!("a shard answers what it is asked"),
    };
    cores.ask_each(|_| Replicate::Numbers).await.into_iter().map(numbers).collect()
}
