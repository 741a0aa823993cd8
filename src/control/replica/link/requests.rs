//! A link's requests to the shards of this node. Each shard gets them in order, and a rewind first waits for
//! its records to be made.
//!
//! If some of the pending records belong together, they are applied as one transaction of this node. So a crash or a full
//! disk leaves all of them or none, and this node's own replicas get them at once. The shards first log what came before
//! and preallocate their logs, and a task latches the keys. Up to there the link may end. Then the lowest shard logs the
//! commit record, and nothing stops the shards from applying their shares.

use super::{Awaits, PrimaryLink, TaskResult};
use crate::common::cores::Cores;
use crate::common::latches::{self, MultiShardRecords};
use crate::common::workers::Workers;
use crate::replica::rewind;
use haypile_base::clock::steady_ms;
use haypile_base::invariant;
use haypile_base::slot::ShardId;
use haypile_base::sometimes;
use haypile_engine::scheduler::messages::replication::{ReplicatedCommit, Share};
use haypile_engine::scheduler::messages::{LinkId, Replicate, Replicated, ReplicationSnapshot, ShardBatch};
use haypile_engine::scheduler::replicated_body;
use haypile_replication::protocol::incoming::Rewound;
use haypile_replication::protocol::position::SlotName;
use haypile_replication::protocol::replica::Event;
use haypile_storage::binlog::Lsn;
use std::collections::VecDeque;
use std::rc::Rc;
use tokio::sync::oneshot;

type Refusal = Option<(ShardId, String)>;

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

/// Records made for a rewind. `keys` is the number of keys in each slot.
pub(super) struct RewindRecords {
    shard: ShardId,
    keys: Vec<u64>,
    made: Result<Vec<ShardBatch>, (SlotName, String)>,
}

impl PrimaryLink {
    pub(super) fn check_requests(&self) {
        match self.awaits {
            Awaits::Positions(_) => invariant!(
                self.shared_records.is_idle() && self.pending.is_empty(),
                "no record is applied behind the request for positions"
            ),
            _ => invariant!(self.abandoned.is_idle(), "the latches of an earlier connection are released"),
        }
        for of in &self.requests {
            invariant!(of.queued.is_empty() || of.making.is_some(), "requests wait only for a rewind");
            invariant!(!of.unanswered.contains(&0), "each rewind that was sent will be answered");
        }
    }

    /// Sends the pending batches to the shards. If records concern several shards, their keys are latched
    /// first, so that no reader sees half of one, and later batches wait. All batches wait for a rewind: if
    /// the link ends, the rewinding shard must not lack what the others were sent.
    pub(super) fn pass_batches(&mut self) {
        let rewinds = self.requests.iter().any(|of| of.making.is_some());
        if rewinds || !self.shared_records.is_idle() || self.pending.is_empty() {
            return;
        }
        // Latching now would make readers of multi-shard records' keys wait for disk space, too.
        let published = &self.cores.published;
        if published.any_full() && self.pending.batches.iter().flatten().any(ShardBatch::needs_latches) {
            let needed = published.needed_though_full.get();
            let is_needed =
                !needed.is_empty() && self.pending.batches.iter().flatten().all(|of| of.is_within(&needed));
            if self.is_out_of_space || !is_needed {
                return;
            }
            self.unhindered_ms = steady_ms();
        }
        self.send_runs();
        if self.pending.batches.iter().flatten().filter(|batch| batch.shared).nth(1).is_some() {
            return self.prepare();
        }
        let names = latches::names(&self.pending.batches);
        let batches = self.pending.batches.iter_mut().map(std::mem::take).collect();
        if names.is_empty() {
            return self.send_batches(batches);
        }
        let (cores, number) = (self.cores.clone(), self.cores.next_ticket());
        self.shared_records = MultiShardRecords::Latching { number, batches };
        self.spawn(async move { TaskResult::Latched(latches::latch(0, cores, number, names, true).await) });
    }

    fn send_runs(&mut self) {
        for (shard, runs) in (0..).map(ShardId).zip(&mut self.pending.runs) {
            for run in runs.drain(..) {
                sometimes!(RunApplied);
                self.cores.ask(self.ticket, shard, Replicate::AppendRun(run.into()));
            }
        }
    }

    fn prepare(&mut self) {
        let link = LinkId { core: self.cores.lane(), ticket: self.ticket };
        let (mut before, mut shares) =
            (self.pending.batches.iter_mut().map(std::mem::take).collect::<Vec<_>>(), Vec::new());
        for (shard, batches) in (0..).map(ShardId).zip(&mut before) {
            if let Some(first) = batches.iter().position(ShardBatch::needs_latches) {
                let batches = batches.split_off(first).into();
                shares.push(Share { shard, after: Lsn::ZERO, batches, link, driver: link });
            }
        }
        self.send_batches(before);
        let sizes: Vec<u64> =
            shares.iter().map(|share| replicated_body::size_bytes(&share.batches)).collect();
        for (at, share) in shares.iter().enumerate() {
            let bytes = sizes[at] + if at == 0 { sizes.iter().sum() } else { 0 };
            self.cores.ask(self.ticket, share.shard, Replicate::Prepare { bytes });
        }
        let unprepared = shares.iter().map(|share| share.shard).collect();
        self.shared_records = MultiShardRecords::Preparing { shares, unprepared };
    }

    /// `end`: the last LSN of the shard's log.
    pub(super) fn prepared(&mut self, shard: ShardId, end: Lsn) {
        let MultiShardRecords::Preparing { shares, unprepared } = &mut self.shared_records else { return };
        shares.iter_mut().filter(|share| share.shard == shard).for_each(|share| share.after = end);
        invariant!(unprepared.contains(&shard), "{shard:?} is prepared once for each transaction");
        unprepared.retain(|of| *of != shard);
        if unprepared.is_empty() {
            let (wanted, unwanted) = oneshot::channel();
            let task = tokio::task::spawn_local(commit(
                self.cores.clone(),
                self.workers.clone(),
                std::mem::take(shares),
                unwanted,
            ));
            self.shared_records = MultiShardRecords::Committing { task, wanted: Some(wanted) };
        }
    }

    pub(super) fn committed(&mut self, refusal: Refusal) {
        self.shared_records = MultiShardRecords::Idle;
        if let Some((shard, why)) = refusal {
            // Later records build on the refused ones.
            self.pending.clear();
            self.refused(shard, why);
        }
    }

    /// Must precede asking for the shards' positions, which could otherwise overtake a share.
    pub(super) async fn end_commit(&mut self) {
        if let MultiShardRecords::Committing { wanted, .. } = &mut self.shared_records {
            // A client may hold the latches for as long as it waits for a replica that is gone.
            *wanted = None;
            let refusal = commit_ended(&mut self.shared_records).await;
            self.committed(refusal);
        }
    }

    /// These batches do not queue behind a rewind that was requested later, since they are for other slots.
    pub(super) fn send_batches(&mut self, batches: Vec<Vec<ShardBatch>>) {
        invariant!(
            batches.iter().flatten().filter(|batch| batch.shared).count() < 2,
            "batches that belong together are applied as a transaction"
        );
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
        invariant!(
            snapshot.upto >= self.requests[usize::from(shard.0)].end_before
                || self.cores.published.disks.has_failed(shard),
            "a rewind of {shard:?} sees all dropped records"
        );
        let making = self.requests[usize::from(shard.0)].making.as_mut();
        let slots = std::mem::take(making.expect("the snapshot was requested for a rewind"));
        let keys: Vec<u64> = slots.iter().map(|rewound| rewound.keys.len() as u64).collect();
        let first = (slots[0].at.table, slots[0].at.slot);
        self.spawn(async move {
            let made = tokio::task::spawn_blocking(move || rewind::records(snapshot, slots)).await;
            let made = made.unwrap_or_else(|error| Err((first, error.to_string())));
            TaskResult::Rewind(RewindRecords { shard, keys, made })
        });
    }

    pub(super) fn rewind_made(&mut self, RewindRecords { shard, keys, made }: RewindRecords) {
        match made {
            Ok(batches) => {
                let of = &mut self.requests[usize::from(shard.0)];
                of.making = None;
                of.unanswered.push_back(batches.len());
                keys.into_iter().for_each(|keys| self.dropped.note_rewound(keys));
                for batch in batches {
                    self.cores.ask(self.ticket, shard, Replicate::Rewind(batch));
                }
                sometimes!(RewindSent);
                self.send_queued(shard);
            }
            Err((slot, why)) => self.handle(Event::NotRewound { slot, why }),
        }
    }
}

/// Never ready while no transaction is being committed. `committed` must follow.
pub(super) async fn commit_ended(records: &mut MultiShardRecords) -> Refusal {
    match records {
        MultiShardRecords::Committing { task, .. } => task.await.expect("the task is never aborted"),
        _ => std::future::pending().await,
    }
}

async fn commit(
    cores: Rc<Cores>,
    workers: Workers,
    mut shares: Vec<Share>,
    unwanted: oneshot::Receiver<()>,
) -> Refusal {
    invariant!(shares.is_sorted_by(|a, b| a.shard < b.shard), "the lowest shard logs the commit record");
    let (ticket, mut answers) = cores.route();
    shares.iter_mut().for_each(|share| share.driver.ticket = ticket);
    let (coordinator, count) = (shares[0].shard, shares.len());
    let bytes: u64 = shares.iter().map(|share| replicated_body::size_bytes(&share.batches)).sum();
    let encode = move || {
        let names = shares.iter().map(|share| (share.shard, latches::names_of(&share.batches))).collect();
        (replicated_body::encode(&shares), names, shares)
    };
    let (body, names, shares) = workers.run(bytes as usize, encode).await;
    let latches = tokio::select! {
        biased;
        latches = latches::request(cores.clone(), ticket, names, true) => latches.ok(),
        _ = unwanted => None,
    };
    let Some(latches) = latches else {
        cores.end_route(ticket);
        return Some((coordinator, "the link has ended".into()));
    };
    let commit = ReplicatedCommit { id: latches.id(), body, shares };
    cores.ask(ticket, coordinator, Replicate::Commit(commit.into()));
    sometimes!(ReplicaCommitBegun, count > 1);
    let mut refusal = None;
    for _ in 0..count {
        if let (shard, Replicated::Refused(why)) =
            answers.recv().await.expect("the route is still registered")
        {
            refusal.get_or_insert((shard, why));
        }
    }
    cores.end_route(ticket);
    refusal
}
