//! Heals lost ranges from the node's archive, when no other node can. That may take hours, so it is a task of its own,
//! and holds flushes only for the last records of the log.

use super::shard;
use super::window::{self, LAG_POLL, LAG_WAIT, includes};
use crate::common::blocking::blocking;
use crate::hub::Hub;
use haypile_base::invariant;
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_engine::scheduler::messages::SlotPosition;
use haypile_replication::archive::{ArchivedShard, Ranges, ShardCopy, salvaged};
use haypile_storage::store::{EntryRange, RangeCopy};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::sleep;

/// The pause after a failure doubles, since every attempt downloads anew.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(3600);
/// How many passes over the log may fail in a row, before the download is given up.
const FAILED_PASSES_MAX: usize = 3;
/// How often the log is read to its end before flushes are held. Each time takes what was written during the one before.
const CATCH_UPS: usize = 3;
const HOLD_MAX: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct FromArchive {
    /// One shard at a time.
    task: Option<JoinHandle<()>>,
    failures: Rc<RefCell<BTreeMap<ShardId, Failure>>>,
    /// `heal` was called for a shard for which it has not failed.
    pub may_heal: bool,
}

struct Failure {
    why: String,
    at: Instant,
    pause: Duration,
    /// How many damaged files the node had found by then. New damage does not wait.
    damaged_files: u64,
}

impl FromArchive {
    /// Begins to heal a shard, if it is time. `why`: other nodes have not; it is returned with the archive's reason.
    pub fn heal(&mut self, hub: &Rc<Hub>, shard: ShardId, why: String) -> String {
        let archived = hub.cores.node.archive.lock().clone();
        if !archived.is_on {
            return why;
        }
        if archived.base_ms == 0 {
            return format!("{why}; the archive: it is not open, or has no base");
        }
        let (mut failures, damaged_files) =
            (self.failures.borrow_mut(), hub.cores.published.damage.lock().damaged_files);
        failures.retain(|_, failure| failure.damaged_files == damaged_files);
        let last = failures.get(&shard);
        self.may_heal |= last.is_none();
        if last.is_none_or(|last| last.at.elapsed() > last.pause)
            && self.task.as_ref().is_none_or(JoinHandle::is_finished)
        {
            let (hub, failures, pause) =
                (hub.clone(), self.failures.clone(), last.map_or(PAUSE_MIN, |last| 2 * last.pause));
            self.task = Some(spawn_local(async move {
                match attempt(&hub, shard).await {
                    Ok(()) => failures.borrow_mut().remove(&shard),
                    Err(why) => {
                        let failure =
                            Failure { why, at: Instant::now(), pause: pause.min(PAUSE_MAX), damaged_files };
                        failures.borrow_mut().insert(shard, failure)
                    }
                };
                hub.has_lost_ranges.notify_one();
            }));
        }
        format!("{why}; the archive: {}", last.map_or("it is being read", |last| &last.why))
    }
}

/// Call it before lost ranges are given up.
pub async fn note_salvage(hub: &Hub) -> Result<(), String> {
    let data_dir = hub.cores.node.data_dir.clone();
    blocking(move || salvaged::mark(&data_dir)).await
}

/// The moment of the last base, if that and the log make up the node's data.
async fn usable_base(hub: &Hub) -> Result<u64, String> {
    let data_dir = hub.cores.node.data_dir.clone();
    match blocking(move || salvaged::read(&data_dir)).await? {
        Some(_) => Err("keys were given up since its last base, and would come back".into()),
        None => Ok(hub.cores.node.archive.lock().base_ms),
    }
}

/// Whether the server stops, or nothing is left to heal.
fn stops(hub: &Hub) -> impl Fn() -> bool + Clone + Send + use<> {
    let (shared, published) = (hub.cores.shared.clone(), hub.cores.published.clone());
    move || shared.stopping.load(Ordering::Acquire) || published.damage.lock().slots.is_empty()
}

async fn attempt(hub: &Hub, shard: ShardId) -> Result<(), String> {
    let (cores, base_ms, stops) = (&hub.cores, usable_base(hub).await?, stops(hub));
    let (place, node, disk) =
        (cores.config().archive.clone(), cores.node.run_id.clone(), cores.published.disks.path_of(shard));
    let of = ArchivedShard { place, node, base_ms, shard, disk };
    let copy = Arc::new(blocking(move || ShardCopy::new(of, &stops)).await?);
    let healed = Healing { hub, shard, base_ms, copy: &copy }.run().await;
    let copy = Arc::into_inner(copy).expect("the threads that have used it have ended");
    healed.and(blocking(|| copy.remove()).await)
}

struct Healing<'h> {
    hub: &'h Hub,
    shard: ShardId,
    base_ms: u64,
    copy: &'h Arc<ShardCopy>,
}

impl Healing<'_> {
    async fn run(&self) -> Result<(), String> {
        let (copy, stops, mut failed) = (self.copy.clone(), stops(self.hub), 0);
        blocking(move || copy.fetch_store(&stops)).await?;
        loop {
            let wanted = self.lost_ranges().await;
            if wanted.is_empty() {
                return Ok(());
            }
            let ranges = self.catch_up(wanted).await?;
            match window::heal(self.hub, self.shard, async |wanted| self.rest(ranges, wanted).await).await {
                Ok(()) => {
                    tracing::info!(shard = self.shard.0, "lost ranges were healed from the archive");
                    failed = 0;
                }
                Err(why) if failed + 1 == FAILED_PASSES_MAX => return Err(why),
                Err(_) => failed += 1,
            }
        }
    }

    async fn lost_ranges(&self) -> Vec<(TableId, Slot, EntryRange)> {
        let state = shard::look(&self.hub.cores, self.shard).await;
        let lost = state.files.lost();
        let slots = state.damaged.iter();
        slots
            .flat_map(|(table, slot, of)| lost.of(*of).map(|range| (*table, *slot, range.entries())))
            .collect()
    }

    async fn catch_up(&self, wanted: Vec<(TableId, Slot, EntryRange)>) -> Result<Ranges, String> {
        let (copy, stops) = (self.copy.clone(), stops(self.hub));
        let (published, shard) = (self.hub.cores.published.clone(), self.shard);
        blocking(move || {
            let mut ranges = copy.ranges(wanted)?;
            for _ in 0..CATCH_UPS {
                let upto = published.upto(shard);
                copy.fetch_log(&stops)?;
                ranges.advance(upto, &stops)?;
            }
            match ranges.copies().is_empty() {
                true => Err("the damaged slots were copied or moved here after its last base".into()),
                false => Ok(ranges),
            }
        })
        .await
    }

    /// Applies the log up to the wanted positions, while flushes wait.
    async fn rest(
        &self,
        mut ranges: Ranges,
        wanted: Vec<(SlotPosition, EntryRange)>,
    ) -> Result<Vec<(SlotPosition, RangeCopy)>, String> {
        invariant!(
            self.hub.shard_files.try_lock().is_err(),
            "the shard stays on its disk while its log is linked"
        );
        if usable_base(self.hub).await? != self.base_ms {
            return Err("it has a newer base by now".into());
        }
        let least = BTreeMap::from_iter(wanted.into_iter().map(|(at, _)| ((at.table, at.slot), at)));
        let is_reached =
            |at: &SlotPosition| least.get(&(at.table, at.slot)).is_none_or(|least| includes(at, least));
        let began = Instant::now();
        loop {
            let (copy, upto) = (self.copy.clone(), self.hub.cores.published_upto(self.shard));
            let advanced = blocking(move || {
                copy.link_log()?;
                ranges.advance(upto, &|| began.elapsed() > HOLD_MAX)?;
                Ok((ranges.copies(), ranges))
            });
            let (copies, advanced) = advanced.await?;
            if copies.iter().all(|(at, _)| is_reached(at)) || began.elapsed() > LAG_WAIT {
                return Ok(copies);
            }
            ranges = advanced;
            sleep(LAG_POLL).await;
        }
    }
}
