//! Compares this node's slots with their replicas, as the last step of a scrub. It changes no data.
//!
//! Two copies with the same position must have the same data. For a batch of slots of one shard:
//!
//! 1. The primary takes a snapshot, and holds all later records of the shard back from the replicas (`Hold`).
//! 2. Each replica takes a snapshot when it has reached those positions, and the hold ends. Commands are not paused, but
//!    a write that needs replicas waits for that long.
//! 3. All read their snapshots, and the primary compares the digests. Both sides remember what differs.
//!
//! The result does not depend on the hold, which may end early: a slot counts only if both snapshots have the same index
//! and term for it. The others are tried again, and in the end counted as not compared.

mod messages;
mod other_copy;
mod reader;
mod replica;
mod results;

use crate::common::blocking::blocking;
use crate::common::cores::Cores;
use crate::common::join::join_all;
use crate::primary::hold::Hold;
use crate::primary::replicas::Replicas;
use haypile_base::invariant;
use haypile_base::limits;
use haypile_base::limits::compare::{
    BATCH_BYTES, CATCH_UP_WAIT, HEAL_PAUSE, HOLDS_MS, PAUSE_FACTOR, READ_ATTEMPTS,
};
use haypile_base::slot::ShardId;
use haypile_base::slot::set::{self, TableSlots};
use haypile_engine::scheduler::messages::ReplicationSnapshot;
use haypile_storage::binlog::Lsn;
use messages::{Request, Response};
use other_copy::{OtherCopy, UNEXPECTED};
use reader::{Reading, SlotDigest};
use results::Results;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

pub use replica::answer;

pub struct Comparer {
    cores: Rc<Cores>,
    replicas: Rc<Replicas>,
    results: Results,
    /// What this node reads for its primaries, by number, with the time at which they last asked for it.
    readings: RefCell<BTreeMap<u64, (Reading, Instant)>>,
}

/// The slots of a batch that have not turned out equal on some replica.
#[derive(Default)]
struct Outcome {
    differing: TableSlots,
    uncompared: TableSlots,
    error: Option<String>,
}

impl Outcome {
    fn leave_out(&mut self, slots: &TableSlots, why: String) {
        slots.iter().for_each(|(table, slots)| set::add(&mut self.uncompared, *table, slots));
        self.error = Some(why.replace(['\r', '\n'], " "));
    }
}

impl Comparer {
    pub fn new(cores: Rc<Cores>, replicas: Rc<Replicas>) -> Comparer {
        let results = Results::recall(cores.clone());
        Comparer { cores, replicas, results, readings: RefCell::default() }
    }

    /// Compares all slots that have replicas, and publishes the result. It ends early if another scrub is wanted.
    pub async fn run(&self) {
        let (cores, damage) = (&self.cores, &self.cores.published.damage);
        damage.change_copies(|now| {
            (now.compared, now.uncompared, now.bytes) = (0, 0, 0);
            (now.error, now.is_under_way) = (String::new(), true);
        });
        let here = set::of(cores.positions().await.iter().map(|at| (at.table, at.slot)));
        self.results.forget(&set::without(&damage.get().copies.differing_slots(), &here), |_| true);
        // Links begin anew after a start, and whenever roles change.
        let began = Instant::now();
        while began.elapsed() < CATCH_UP_WAIT && !self.are_attached(&here) {
            sleep(limits::REPLICA_TICK).await;
        }
        let copied = open_slots(&other_copy::of(cores, &self.replicas, &here));
        // These have no copy left from which they could differ. One that comes back still reports it.
        self.results.forget(&self.own(set::without(&here, &copied)), |_| true);
        let mut left = copied;
        while !damage.get().scrub.is_wanted
            && let Some((shard, slots, bytes)) = self.next_batch(&left).await
        {
            invariant!(set::meet(&left, &slots), "each batch brings a comparison closer to its end");
            left = set::without(&left, &slots);
            let Outcome { differing, uncompared, error } = self.compare(shard, &slots).await;
            invariant!(
                set::count(&set::without(&uncompared, &slots)) == 0,
                "a slot is counted only in its batch"
            );
            let compared = set::without(&slots, &uncompared);
            self.results.forget(&self.own(set::without(&compared, &differing)), |_| true);
            damage.change_copies(|now| {
                now.bytes += bytes;
                now.compared += set::count(&compared) as u64;
                now.uncompared += set::count(&uncompared) as u64;
                error.into_iter().for_each(|why| now.error = why);
            });
            self.results.store().await;
        }
        self.results.store().await;
        damage.change_copies(|now| now.is_under_way = false);
        let now = damage.get().copies;
        if now.uncompared > 0 {
            tracing::warn!(
                slots = now.uncompared,
                why = now.error,
                "slots were not compared with all replicas"
            );
        }
    }

    fn are_attached(&self, slots: &TableSlots) -> bool {
        let node = &self.cores.node;
        (node.cluster.is_none() || node.overview.look().is_some())
            && other_copy::of(&self.cores, &self.replicas, slots)
                .iter()
                .all(|of| of.is_attached(&self.replicas))
    }

    /// Those of the slots of which this node is the primary.
    fn own(&self, slots: TableSlots) -> TableSlots {
        match self.cores.node.assigned() {
            Some(assigned) => set::common(&slots, &assigned.own()),
            None if self.cores.published.is_replica() => TableSlots::new(),
            None => slots,
        }
    }

    /// At least one of the slots, and only such as lie on one shard now, with their size.
    async fn next_batch(&self, left: &TableSlots) -> Option<(ShardId, TableSlots, u64)> {
        let map = self.cores.node.map();
        let shard = map.shard_of(set::each(left).next()?.1);
        let snapshot = self.snapshot(shard).await;
        let measure = move || {
            let bytes =
                snapshot.reader.bytes_of_each(snapshot.slots.iter().map(|(_, generation)| *generation));
            Ok(snapshot.slots.iter().map(|(at, _)| (at.table, at.slot)).zip(bytes).collect())
        };
        // Without the sizes, the batch is only larger.
        let (sizes, mut bytes): (BTreeMap<_, u64>, u64) = (blocking(measure).await.unwrap_or_default(), 0);
        let batch = set::each(left).filter(|(_, slot)| map.shard_of(*slot) == shard).take_while(|name| {
            let has_room = bytes < BATCH_BYTES;
            bytes += sizes.get(name).filter(|_| has_room).unwrap_or(&0);
            has_room
        });
        Some((shard, set::of(batch), bytes))
    }

    async fn snapshot(&self, shard: ShardId) -> ReplicationSnapshot {
        self.cores.snapshots(&[shard].into(), false).await.pop().expect("one shard was asked")
    }

    async fn compare(&self, shard: ShardId, slots: &TableSlots) -> Outcome {
        let (mut others, mut outcome) =
            (other_copy::of(&self.cores, &self.replicas, slots), Outcome::default());
        if self.cores.published.disks.has_failed(shard) {
            outcome.leave_out(slots, "a disk has failed".into());
            return outcome;
        }
        let alone = set::without(slots, &open_slots(&others));
        if !alone.is_empty() {
            outcome.leave_out(&alone, "they have lost their replicas, or got another primary".into());
        }
        let attached = others.iter_mut().filter(|other| other.is_attached(&self.replicas));
        join_all(attached.map(|other| other.connect(&self.cores))).await;
        let (mut pause, mut failed_reads) = (Duration::ZERO, 0);
        for hold in HOLDS_MS.map(Duration::from_millis) {
            let is_due = |other: &&mut OtherCopy| other.connection.is_ok() && !other.open.is_empty();
            let mut due: Vec<_> = others.iter_mut().filter(is_due).collect();
            if due.iter().any(|other| other.read_error.is_some()) {
                (pause, failed_reads) = (pause.max(HEAL_PAUSE), failed_reads + 1);
            }
            if due.is_empty() || failed_reads == READ_ATTEMPTS {
                break;
            }
            sleep(std::mem::replace(&mut pause, hold * PAUSE_FACTOR)).await;
            if let Err(why) = self.attempt(shard, hold, &mut due, &mut outcome).await {
                due.into_iter().for_each(|other| other.connection = Err(why.clone()));
            }
        }
        for other in others.into_iter().filter(|other| !other.open.is_empty()) {
            let why = other
                .connection
                .err()
                .or(other.read_error)
                .unwrap_or_else(|| "it was never at the same position".into());
            outcome.leave_out(&other.open, format!("{}: {why}", other.address));
        }
        outcome
    }

    async fn attempt(
        &self,
        shard: ShardId,
        hold: Duration,
        others: &mut [&mut OtherCopy],
        outcome: &mut Outcome,
    ) -> Result<(), String> {
        let (snapshot, begun) = self.take_snapshots(shard, hold, others).await;
        let slots = set::of(begun.iter().flatten().flat_map(|(_, slots)| set::each(slots)));
        let mut reading = Reading::begin(self.cores.clone(), vec![snapshot], slots);
        let theirs = others.iter_mut().zip(begun).map(async |(other, begun)| other.digests(begun?.0).await);
        let theirs = join_all(theirs).await;
        let own = loop {
            if let Some(own) = reading.poll().await? {
                break own;
            }
        };
        for (other, theirs) in others.iter_mut().zip(theirs) {
            self.judge(other, &own, &theirs.unwrap_or_default(), outcome).await;
        }
        Ok(())
    }

    /// Returns this node's snapshot, and the content of each replica's `Begun`.
    async fn take_snapshots(
        &self,
        shard: ShardId,
        hold_max: Duration,
        others: &mut [&mut OtherCopy],
    ) -> (ReplicationSnapshot, Vec<Option<(u64, TableSlots)>>) {
        let hold = RefCell::new(Some(Hold::begin(&self.replicas, shard, self.cores.published_upto(shard))));
        let mut taking = pin!(async {
            let snapshot = self.snapshot(shard).await;
            hold.borrow().iter().for_each(|hold| hold.allow_upto(Lsn(snapshot.upto)));
            let begun = join_all(others.iter_mut().map(|other| begin(other, &snapshot))).await;
            (snapshot, begun)
        });
        let in_time = timeout(hold_max, &mut taking).await;
        drop(hold.take());
        match in_time {
            Ok(taken) => taken,
            Err(_) => taking.await,
        }
    }

    async fn judge(
        &self,
        other: &mut OtherCopy,
        own: &[SlotDigest],
        theirs: &[SlotDigest],
        outcome: &mut Outcome,
    ) {
        let own: BTreeMap<_, _> = own.iter().map(|of| (of.name(), &of.digest)).collect();
        let (mut equal, mut differing) = (Vec::new(), Vec::new());
        other.read_error = None;
        for there in theirs {
            match (own.get(&there.name()), &there.digest) {
                (None, _) => {}
                (Some(Ok(own)), Ok(digest)) if own == digest => equal.push(there.name()),
                (Some(Ok(_)), Ok(_)) => differing.push(there.name()),
                (Some(Err(why)), _) => other.read_error = Some(format!("on its primary: {why}")),
                (_, Err(why)) => other.read_error = Some(why.clone()),
            }
        }
        let (equal, differing) = (set::of(equal), set::of(differing));
        other.open = set::without(&other.open, &set::union(&equal, &differing));
        self.results.forget(&equal, |node| node == other.address);
        self.results.note_differing(&other.address, &differing);
        outcome.differing = set::union(&outcome.differing, &differing);
        let note = Request::Note { node: self.cores.node.run_id.clone(), equal, differing };
        if !theirs.is_empty() && other.ask(&note).await.is_none() {
            let why = other.connection.as_ref().err();
            tracing::warn!(replica = other.address, why, "a replica was not told the result of a comparison");
        }
    }
}

async fn begin(other: &mut OtherCopy, snapshot: &ReplicationSnapshot) -> Option<(u64, TableSlots)> {
    let open = snapshot.positions.iter().filter(|at| set::holds(&other.open, at.table, at.slot));
    let request = Request::Begin(open.map(|at| (at.table, at.slot.0, at.index, at.term)).collect());
    let Response::Begun(number, slots) = other.ask(&request).await? else {
        other.connection = Err(UNEXPECTED.into());
        return None;
    };
    Some((number, slots))
}

fn open_slots(others: &[OtherCopy]) -> TableSlots {
    set::of(others.iter().flat_map(|other| set::each(&other.open)))
}
