//! Computes digests of slots at one moment, to be compared with those of another node or shard.

use crate::common::cores::Cores;
use haypile_base::limits;
use haypile_base::slot::ShardId;
use haypile_base::slot::set::{self, TableSlots};
use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse, ReplicationSnapshot};
use haypile_io::runtime::priority::give_way;
use haypile_storage::store::{Digest, StoreError};
use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::{Sender, channel};
use tokio::sync::oneshot;
use tokio::time::timeout;

/// How often it is checked whether the client that waits for a digest is still there.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// A digest that is being computed, by one thread for each shard. They end soon when this is dropped.
pub struct Digesting(Vec<oneshot::Receiver<Result<Digest, StoreError>>>);

impl Digesting {
    /// Waits for the result, as text that can be compared.
    pub async fn done(self) -> Result<String, String> {
        let mut all = Digest::default();
        for shard in self.0 {
            let of_shard = shard.await.map_err(|error| error.to_string())?;
            all += of_shard.map_err(|error| error.to_string())?;
        }
        let Digest { sum, rows, elements } = all;
        Ok(format!("{sum:016x} {rows} {elements}"))
    }

    /// Like `done`, but gives up when this client disconnects.
    pub async fn done_for(self, client: u64, cores: &Cores) -> Result<String, String> {
        let mut done = pin!(self.done());
        loop {
            if let Ok(done) = timeout(CHECK_EVERY, &mut done).await {
                return done;
            }
            // This request pins the connection to its core, which costs nothing.
            let found = cores.ask_cores(CoreRequest::FindToTell(client)).await;
            if !found.iter().any(|sender| matches!(sender, CoreResponse::Found(Some(_)))) {
                return Err("its client has disconnected".into());
            }
        }
    }
}

pub struct Digests {
    cores: Rc<Cores>,
    /// Digests that will be asked for later, by number.
    begun: RefCell<VecDeque<(u64, Digesting)>>,
}

impl Digests {
    pub fn new(cores: Rc<Cores>) -> Digests {
        Digests { cores, begun: RefCell::default() }
    }

    pub fn take(&self, number: u64) -> Option<Digesting> {
        let mut begun = self.begun.borrow_mut();
        let at = begun.iter().position(|(of, _)| *of == number)?;
        begun.remove(at).map(|(_, digesting)| digesting)
    }

    /// Takes a snapshot of these slots. Writes after this returns are not in it. The snapshots of several
    /// shards are consistent only if no client writes to the slots meanwhile.
    pub async fn begin(&self, slots: TableSlots) -> Digesting {
        self.begin_of(&self.cores.shards_of(slots.values().flatten()), false, slots).await
    }

    /// Like `begin`, for some shards. With `hidden`, it reads the slots that are hidden there because they
    /// belong to another shard.
    pub async fn begin_of(&self, shards: &BTreeSet<ShardId>, hidden: bool, slots: TableSlots) -> Digesting {
        let snapshot = self.cores.snapshots(shards, hidden).await;
        let slots = Arc::new(slots);
        let (take, mut taken) = channel(snapshot.len().max(1));
        let begin = |snapshot| {
            let (slots, take, (sender, receiver)) = (slots.clone(), take.clone(), oneshot::channel());
            let read = move || {
                give_way(limits::COPY_NICE);
                let digest = of_shard(snapshot, &slots, &take, || !sender.is_closed());
                // The receiver may have given up.
                let _ = sender.send(digest);
            };
            if let Err(error) = std::thread::Builder::new().name("digest".into()).spawn(read) {
                tracing::error!(%error, "starting a thread for a digest");
            }
            receiver
        };
        let threads: Vec<_> = snapshot.into_iter().map(begin).collect();
        drop(take);
        for _ in &threads {
            // None if a thread has failed, which `done` reports.
            taken.recv().await;
        }
        Digesting(threads)
    }

    /// Like `begin`, but kept until it is asked for by the returned number.
    pub async fn begin_and_keep(&self, slots: TableSlots) -> u64 {
        let digesting = self.begin(slots).await;
        let number = self.cores.next_ticket();
        let mut begun = self.begun.borrow_mut();
        begun.push_back((number, digesting));
        if begun.len() > limits::SLOT_DIGESTS_MAX {
            begun.pop_front();
        }
        number
    }
}

/// Ends early if the result is no longer wanted, because no deleted slot can be erased while the snapshot
/// lives.
fn of_shard(
    snapshot: ReplicationSnapshot,
    slots: &TableSlots,
    taken: &Sender<()>,
    is_wanted: impl Fn() -> bool,
) -> Result<Digest, StoreError> {
    let ReplicationSnapshot { reader, slots: with_data, positions, reading: _reading, .. } = snapshot;
    let mut all = Digest::default();
    for at in positions.iter().filter(|at| set::holds(slots, at.table, at.slot)) {
        let name = [&at.table.0.to_be_bytes()[..], &at.slot.0.to_be_bytes()].concat();
        all.add(&name, &[at.index.to_be_bytes(), at.term.to_be_bytes()].concat());
    }
    reader.with_snapshot(|view| {
        // The receiver may have given up.
        let _ = taken.try_send(());
        let asked = with_data.iter().filter(|(at, _)| set::holds(slots, at.table, at.slot));
        for (at, generation) in asked.take_while(|_| is_wanted()) {
            let Digest { sum, rows, elements } = view.digest(*generation)?;
            // A slot whose keys were all deleted has a generation, but its copy has none.
            if rows == 0 {
                continue;
            }
            all += Digest { sum: 0, rows, elements };
            // The slot is part of the digest, so that data in a wrong slot is noticed.
            all.add(&at.slot.0.to_be_bytes(), &sum.to_be_bytes());
        }
        Ok(all)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use haypile_base::slot::set::SlotSet;
    use haypile_base::slot::{Slot, TableId};
    use haypile_engine::scheduler::messages::SlotPosition;
    use haypile_engine::shard::snapshot::ReaderGuard;
    use haypile_storage::store::testing::TestStore;
    use haypile_storage::store::{Generation, Row};
    use std::cell::Cell;

    #[test]
    fn slots_are_read_only_while_the_digest_is_wanted() {
        let dir = tempfile::tempdir().expect("a directory");
        let (mut filled, table) = (TestStore::open(dir.path()), TableId(0));
        let slots: Vec<Slot> = (0..4).map(Slot).collect();
        let generation = |slot: &Slot| Generation(u32::from(slot.0) + 1);
        slots.iter().for_each(|slot| filled.put(generation(slot), b"k", Row::string(Bytes::new())));
        let position = |slot: &Slot| SlotPosition { table, slot: *slot, index: 1, term: 1 };
        let rows = |wanted: usize| {
            let snapshot = ReplicationSnapshot {
                reader: filled.reader(),
                slots: slots.iter().map(|slot| (position(slot), generation(slot))).collect(),
                positions: Vec::new(),
                upto: 0,
                reading: ReaderGuard::begin(&Arc::default()),
            };
            let (all, checks) =
                (TableSlots::from([(table, SlotSet::from_iter(slots.clone()))]), Cell::new(0));
            let is_wanted = || checks.replace(checks.get() + 1) < wanted;
            of_shard(snapshot, &all, &channel(1).0, is_wanted).expect("the disk works").rows
        };
        assert_eq!([rows(9), rows(2), rows(0)], [4, 2, 0]);
    }
}
