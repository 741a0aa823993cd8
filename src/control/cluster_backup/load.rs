//! Replaces the data of slots that are being restored, on their primary. It arrives as on a replica during a full sync,
//! so each slot has all of it or none. Replicas copy a slot when they meet the record of its adoption.

use super::items::{EntryKey, Item, Items};
use crate::cluster::{Cluster, saved};
use crate::common::cores::{Answer, Cores};
use bytes::Bytes;
use haypile_base::invariant;
use haypile_base::limits::REPLICA_TICK;
use haypile_base::limits::cluster_backup::IDLE_MAX;
use haypile_base::slot::ShardId;
use haypile_base::slot::set::{self, TableSlots};
use haypile_engine::routing::placement::Placement;
use haypile_engine::scheduler::messages::{Replicate, Replicated, SlotPosition};
use haypile_replication::protocol::position::SlotName;
use haypile_storage::store::Entry;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::task::spawn_local;
use tokio::time::timeout;

const ENDED: &str = "its slots have changed, or another restore has begun";

pub enum Step {
    Copy(Bytes),
    Adopt,
}

type Order = (Step, oneshot::Sender<Result<(), String>>);

#[derive(Default)]
pub struct Loads {
    newest: RefCell<Option<(u64, mpsc::Sender<Order>)>>,
    /// A shard keeps one copy for each slot, so a load waits until the one before it has been abandoned.
    turn: Rc<Mutex<()>>,
}

impl Loads {
    pub fn begin(&self, index: u64, cluster: &Rc<Cluster>) -> Result<u64, String> {
        let place = Place::now(index, cluster);
        if place.slots.is_empty() {
            return Err("it is the primary of no slot that is being restored".into());
        }
        let ((ticket, answers), (sender, orders), turn) =
            (cluster.cores.route(), mpsc::channel(1), self.turn.clone());
        let (cores, cluster) = (cluster.cores.clone(), cluster.clone());
        let (loaded, last) = Default::default();
        let mut load = Load { cores, cluster, index, place, ticket, answers, loaded, last };
        spawn_local(async move {
            let _turn = turn.lock().await;
            let (cores, cluster, place) = (load.cores.clone(), load.cluster.clone(), load.place.clone());
            let mut slot_changes = cores.slot_changes();
            // The copy from a new primary must not be mixed with what was loaded.
            let moved = async {
                while place == Place::now(index, &cluster) && slot_changes.changed().await.is_ok() {}
            };
            tokio::select! {
                biased;
                () = moved => {}
                () = load.serve(orders) => {}
            }
            cores.shards().for_each(|shard| cores.ask(ticket, shard, Replicate::Abandon));
            cores.end_route(ticket);
        });
        self.newest.replace(Some((ticket, sender)));
        Ok(ticket)
    }

    pub async fn step(&self, id: u64, step: Step) -> Result<(), String> {
        let (_, orders) = self.newest.borrow().clone().filter(|(newest, _)| *newest == id).ok_or(ENDED)?;
        let (done, is_done) = oneshot::channel();
        orders.send((step, done)).await.map_err(|_| ENDED)?;
        drop(orders);
        is_done.await.map_err(|_| ENDED)?
    }
}

/// The slots that may be loaded, and their shards.
#[derive(Clone, PartialEq)]
struct Place {
    slots: TableSlots,
    placement: Placement,
}

impl Place {
    fn now(index: u64, cluster: &Cluster) -> Place {
        let (map, tables) = (cluster.cores.node.map(), saved::tables_restored_to(cluster, index));
        let mut slots = map.assigned().map(|roles| roles.own()).unwrap_or_default();
        slots.retain(|table, _| tables.contains(table));
        Place { slots, placement: map.placement().clone() }
    }
}

struct Load {
    cores: Rc<Cores>,
    cluster: Rc<Cluster>,
    /// The index that restored slots get.
    index: u64,
    place: Place,
    ticket: u64,
    answers: mpsc::UnboundedReceiver<Answer>,
    loaded: BTreeSet<SlotName>,
    /// The slot whose entries are arriving, and the last of them.
    last: Option<(SlotName, Option<EntryKey>)>,
}

impl Load {
    /// Ends after the first failure.
    async fn serve(&mut self, mut orders: mpsc::Receiver<Order>) {
        while let Ok(Some((step, done))) = timeout(IDLE_MAX, orders.recv()).await {
            let result = match step {
                Step::Copy(items) => self.copy(items).await,
                Step::Adopt => self.adopt().await,
            };
            if done.send(result.clone()).is_err() || result.is_err() {
                return;
            }
        }
    }

    async fn copy(&mut self, items: Bytes) -> Result<(), String> {
        let mut pieces: Vec<(SlotName, Vec<Entry>)> = Vec::new();
        for item in Items(items) {
            match (item?, &mut self.last) {
                (Item::Slot(slot, _), _) if !set::holds(&self.place.slots, slot.0, slot.1) => {
                    return Err(ENDED.into());
                }
                (Item::Slot(slot, _), last) if self.loaded.insert(slot) => *last = Some((slot, None)),
                (Item::Entry(key, Some(value)), Some((slot, last))) if last.as_ref() < Some(&key) => {
                    let entry = Entry { element: key.0, key: key.1.clone(), value };
                    entry.parts()?;
                    *last = Some(key);
                    match pieces.last_mut().filter(|(of, _)| of == slot) {
                        Some((_, entries)) => entries.push(entry),
                        None => pieces.push((*slot, vec![entry])),
                    }
                }
                _ => return Err("the slots or their entries are out of order".into()),
            }
        }
        let copy = |((table, slot), entries)| {
            (self.place.placement.shard_of(slot), Replicate::Copy { table, slot, entries })
        };
        self.ask(pieces.into_iter().map(copy).collect()).await
    }

    async fn adopt(&mut self) -> Result<(), String> {
        let change = self.cluster.moves.changes.begin().await.ok_or("other slots are changing hands")?;
        let (mut loaded, served) = (std::mem::take(&mut self.loaded), self.cluster.moves.changes.served());
        self.last = None;
        if self.place != Place::now(self.index, &self.cluster) || set::meet(&served, &self.place.slots) {
            return Err(ENDED.into());
        }
        let mut by_shard: BTreeMap<ShardId, Vec<SlotPosition>> = BTreeMap::new();
        for at in self.cores.positions().await {
            if at.index < self.index && loaded.remove(&(at.table, at.slot)) {
                by_shard
                    .entry(self.place.placement.shard_of(at.slot))
                    .or_default()
                    .push(SlotPosition { index: self.index, ..at });
            }
        }
        if !loaded.is_empty() {
            return Err(ENDED.into());
        }
        self.ask(by_shard.into_iter().map(|(shard, slots)| (shard, Replicate::Adopt(slots))).collect())
            .await?;
        drop(change);
        self.cores.sync_logs().await;
        Ok(())
    }

    async fn ask(&mut self, requests: Vec<(ShardId, Replicate)>) -> Result<(), String> {
        invariant!(self.answers.is_empty(), "no earlier answer of a shard counts for these requests");
        let mut left = requests.len();
        requests.into_iter().for_each(|(shard, request)| self.cores.ask(self.ticket, shard, request));
        while left > 0 {
            match timeout(REPLICA_TICK, self.answers.recv()).await {
                Ok(Some((shard, Replicated::Refused(why)))) => {
                    return Err(format!("shard {}: {why}", shard.0));
                }
                Ok(_) => left -= 1,
                Err(_) if self.cores.published.any_full() => {
                    return Err("its disk is full, or at max_disk_bytes".into());
                }
                Err(_) => {}
            }
        }
        Ok(())
    }
}
