//! A link's requests to the shards of this node. Each shard gets them in order, and a rewind first waits for
//! its records to be made.

use super::PrimaryLink;
use crate::common::latches::{self, MultiShardRecords};
use crate::replica::rewind;
use haypile_base::slot::ShardId;
use haypile_engine::scheduler::messages::{Replicate, ReplicationSnapshot, ShardBatch};
use haypile_replication::protocol::incoming::Rewound;
use haypile_replication::protocol::position::SlotName;
use haypile_replication::protocol::replica::Event;
use std::collections::VecDeque;

/// Requests to one shard, in order. A rewind needs records that a thread makes first; later requests wait for
/// it.
#[derive(Default)]
pub(super) struct ShardRequests {
    pub(super) queued: VecDeque<Queued>,
    /// The slots for which records are being made.
    pub(super) making: Option<Vec<Rewound>>,
    /// For each rewind that was sent, the number of its records that the shard has not confirmed.
    pub(super) unanswered: VecDeque<usize>,
    /// Where the shard's log ended before this connection. All dropped records lie before this LSN.
    pub(super) end_before: u64,
}

pub(super) enum Queued {
    Request(Replicate),
    Rewind(Vec<Rewound>),
}

/// Records made for a rewind. `ticket` is that of the connection for which they were made, and `keys` is the
/// number of keys in each slot.
pub(super) struct RewindRecords {
    ticket: u64,
    shard: ShardId,
    keys: Vec<u64>,
    made: Result<Vec<ShardBatch>, (SlotName, String)>,
}

impl PrimaryLink {
    /// Sends the pending batches to the shards. If records concern several shards, their keys are latched
    /// first, so that no reader sees half of one, and later batches wait. All batches wait for a rewind: if
    /// the link ends, the rewinding shard must not lack what the others were sent.
    pub(super) fn pass_batches(&mut self) {
        let rewinds = self.requests.iter().any(|of| of.making.is_some());
        if rewinds || !self.shared_records.is_idle() || self.batches.iter().all(Vec::is_empty) {
            return;
        }
        // Latching now would make readers of multi-shard records' keys wait for disk space, too.
        if self.cores.published.any_full() && self.batches.iter().flatten().any(|batch| batch.shared) {
            return;
        }
        let names = latches::names(&self.batches);
        let batches = self.batches.iter_mut().map(std::mem::take).collect();
        if names.is_empty() {
            return self.send_batches(batches);
        }
        let (cores, latches, number) = (self.cores.clone(), self.latches.clone(), self.cores.next_ticket());
        self.shared_records = MultiShardRecords::Latching { number, batches };
        tokio::task::spawn_local(async move {
            // If the link has ended, dropping the message releases the latches.
            let _ = latches.send(latches::latch(cores, number, names, true).await);
        });
    }

    /// These batches do not queue behind a rewind that was requested later, since they are for other slots.
    pub(super) fn send_batches(&mut self, batches: Vec<Vec<ShardBatch>>) {
        for (shard, batches) in (0..).map(ShardId).zip(batches).filter(|(_, batches)| !batches.is_empty()) {
            self.cores.ask(self.ticket, shard, Replicate::Append(batches.into()));
        }
    }

    /// Sends a request to a shard, after all earlier ones.
    pub(super) fn request(&mut self, shard: ShardId, what: Replicate) {
        self.requests[usize::from(shard.0)].queued.push_back(Queued::Request(what));
        self.send_queued(shard);
    }

    pub(super) fn send_queued(&mut self, shard: ShardId) {
        let of = &mut self.requests[usize::from(shard.0)];
        while of.making.is_none()
            && let Some(queued) = of.queued.pop_front()
        {
            match queued {
                Queued::Request(what) => self.cores.ask(self.ticket, shard, what),
                Queued::Rewind(slots) => {
                    of.making = Some(slots);
                    // A rewind deletes the elements that it sees. Replaying the dropped records could bring
                    // back others, which the memtable has discarded. So these records must be flushed first,
                    // and no start will replay them.
                    self.cores.ask(self.ticket, shard, Replicate::LendFiled { upto: of.end_before });
                }
            }
        }
    }

    /// The shard's snapshot has arrived, and a thread now makes the records of the rewind.
    pub(super) fn rewind(&mut self, shard: ShardId, snapshot: ReplicationSnapshot) {
        let making = self.requests[usize::from(shard.0)].making.as_mut();
        let slots = std::mem::take(making.expect("the snapshot was requested for a rewind"));
        let keys: Vec<u64> = slots.iter().map(|rewound| rewound.keys.len() as u64).collect();
        let (records, ticket) = (self.records.clone(), self.ticket);
        tokio::task::spawn_local(async move {
            let made = tokio::task::spawn_blocking(move || rewind::records(snapshot, slots)).await;
            let Ok(made) = made else {
                return tracing::error!(shard = shard.0, "making the records of a rewind failed");
            };
            // The link may have ended.
            let _ = records.send(RewindRecords { ticket, shard, keys, made });
        });
    }

    pub(super) fn rewind_made(&mut self, records: RewindRecords) {
        let RewindRecords { ticket, shard, keys, made } = records;
        if ticket != self.ticket {
            // The records were made for an earlier connection.
            return;
        }
        match made {
            Ok(batches) => {
                let of = &mut self.requests[usize::from(shard.0)];
                of.making = None;
                of.unanswered.push_back(batches.len());
                keys.into_iter().for_each(|keys| self.dropped.note_rewound(keys));
                for batch in batches {
                    self.cores.ask(self.ticket, shard, Replicate::Rewind(batch));
                }
                self.send_queued(shard);
            }
            Err((slot, why)) => self.handle(Event::NotRewound { slot, why }),
        }
    }
}
