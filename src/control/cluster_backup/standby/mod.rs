//! A node's side of a standby cluster, at either site. The module `standby` of the crate `haypile` sends these requests,
//! and describes how they fit together.

mod dropped;
mod logs;
mod quiet;
mod write;

use super::items::{Item, Items};
use super::messages::{Response, SourceRequest, StandbyRequest, Transactions};
use super::streams::{Output, Streams};
use super::{Outcome, read};
use crate::cluster::{Cluster, saved};
use crate::common::cores::Cores;
use crate::replica::dropped::Dropped;
use bytes::Bytes;
use haypile_base::limits::COPY_NICE;
use haypile_base::limits::standby::BATCH_BYTES;
use haypile_base::slot::set::{self, TableSlots};
use haypile_engine::scheduler::messages::{Replicate, Replicated};
use haypile_io::runtime::priority::give_way;
use haypile_replication::protocol::position::{Position, SlotName};
use haypile_storage::store::transaction_records::{DECISION, parse_name};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, OnceLock};
use tokio::sync::oneshot;

/// A request, and where its answer goes.
pub type SourceCall = (SourceRequest, oneshot::Sender<Result<Vec<u8>, String>>);

/// The thread that answers standbys for the whole cluster. It is a client of all nodes, which this crate is not.
pub static SOURCE: OnceLock<SyncSender<SourceCall>> = OnceLock::new();

pub(super) struct Standbys {
    cluster: Rc<Cluster>,
    dropped: Arc<Dropped>,
    streams: Streams,
    readers: logs::Readers,
    latches: write::HeldLatches,
    quiet: quiet::Quiet,
}

impl Standbys {
    pub fn new(cluster: Rc<Cluster>, dropped: Arc<Dropped>) -> Standbys {
        let (readers, latches, quiet) = Default::default();
        Standbys { cluster, dropped, streams: Streams::for_standbys(), readers, latches, quiet }
    }

    pub async fn respond(&self, request: StandbyRequest, payload: Bytes) -> Outcome {
        let (cores, changes) = (&self.cluster.cores, &self.cluster.moves.changes);
        let (mut response, mut sent) = (Response::Done, Vec::new());
        match request {
            StandbyRequest::OfCluster { cluster, .. } if cluster != saved::id(&self.cluster) => {
                return Err("it is in another cluster than the source".into());
            }
            StandbyRequest::OfCluster { request, .. } => sent = ask_source(request).await?,
            StandbyRequest::Transactions => response = Response::Transactions(self.transactions().await),
            StandbyRequest::ReadLogs { standby, after, upto } => {
                let has = slots_with_keys(payload)?.into_iter().map(|(slot, (at, _))| (slot, at)).collect();
                return self.begin(self.readers.logs(cores, standby, (&after, &upto), has).await?).await;
            }
            StandbyRequest::ReadSlots(slots) => {
                let read = read::slots(cores, slots).await?;
                let politely = |out: &mut Output| {
                    give_way(COPY_NICE);
                    read(out)
                };
                return self.begin(politely).await;
            }
            StandbyRequest::ReadKeys => {
                let keys =
                    slots_with_keys(payload)?.into_iter().map(|(slot, (_, keys))| (slot, keys)).collect();
                return self.begin(read::keys(cores, keys).await?).await;
            }
            StandbyRequest::Next { id, bytes } => {
                return self.streams.next_batch(id, bytes.min(BATCH_BYTES)).await;
            }
            StandbyRequest::Close(id) => self.streams.close(id),
            StandbyRequest::AwaitMap(epoch) => {
                saved::await_map(&self.cluster, epoch).await?;
                // So the next cut can be the last one of a switchover.
                self.quiet_since();
            }
            StandbyRequest::Release { tables } => {
                self.latches.release();
                write::serve_gained(cores, changes, &tables, &slots_with_keys(payload)?).await?;
            }
            _ if !cores.published.is_standby() => return Err("its cluster is no standby".into()),
            StandbyRequest::Latch { round, shards } => {
                let keys = if shards { None } else { Some(slots_with_keys(payload)?) };
                self.latches.acquire((cores, changes), round, keys).await?;
            }
            StandbyRequest::Write => {
                self.latches.renew();
                response = write::records(cores, changes, payload).await?;
            }
            StandbyRequest::Damaged => response = Response::Damaged(unhealed(cores)),
            StandbyRequest::SaveDropped { source } => {
                let forks = slots_with_keys(payload)?.into_iter().map(|(slot, (at, _))| (slot, at)).collect();
                sent = dropped::save(cores, self.dropped.clone(), source, forks).await?;
            }
        }
        Ok((response, sent))
    }

    /// The answer has the first items, so that a short read takes one round trip.
    async fn begin(&self, read: impl FnOnce(&mut Output) -> Result<(), String> + Send + 'static) -> Outcome {
        const FIRST_BYTES: usize = BATCH_BYTES / 8;
        self.streams.next_batch(self.streams.begin(&self.cluster.cores, read)?, FIRST_BYTES).await
    }

    fn quiet_since(&self) -> Option<u64> {
        self.quiet.since(&self.cluster.cores, saved::refuses_writes_since(&self.cluster)?)
    }

    /// Only of the slots that this node serves: a replica may have a decision that a failover has dropped.
    async fn transactions(&self) -> Transactions {
        let quiet_since = self.quiet_since();
        let (served, mut all) =
            (self.cluster.moves.changes.served(), Transactions { quiet_since, ..Transactions::default() });
        for answer in self.cluster.cores.ask_each(|_| Replicate::RecordNames).await {
            let Replicated::RecordNames(names) = answer else {
                unreachable!("a shard answers what it is asked")
            };
            let own = names.iter().filter(|(table, slot, _)| set::holds(&served, *table, *slot));
            for (id, part) in own.filter_map(|(.., name)| parse_name(name)) {
                if part < DECISION { &mut all.prepared } else { &mut all.decided }.insert(id);
            }
        }
        all
    }
}

fn unhealed(cores: &Cores) -> TableSlots {
    let (report, roles) = (cores.published.damage.get(), cores.node.assigned());
    let led = roles.filter(|_| !report.why_unhealed.is_empty()).map(|roles| roles.own());
    set::common(&report.slots, &led.unwrap_or_default())
}

async fn ask_source(request: SourceRequest) -> Result<Vec<u8>, String> {
    let (source, (answer, answered)) = (SOURCE.get().ok_or("it is starting")?, oneshot::channel());
    source.try_send((request, answer)).map_err(|_| "too many standbys are waiting for it")?;
    answered.await.map_err(|_| "it is stopping")?
}

/// For each slot its position, and the names of the rows that follow it.
type SlotsWithKeys = BTreeMap<SlotName, (Position, Vec<Bytes>)>;

fn slots_with_keys(payload: Bytes) -> Result<SlotsWithKeys, String> {
    let mut all: Vec<(SlotName, (Position, Vec<Bytes>))> = Vec::new();
    for item in Items(payload) {
        match (item?, all.last_mut()) {
            (Item::Slot(slot, at), _) => all.push((slot, (at, Vec::new()))),
            (Item::Entry((false, name), None), Some((_, (_, keys)))) => keys.push(name),
            _ => return Err("the request has something else than slots and their keys".into()),
        }
    }
    Ok(all.into_iter().collect())
}
