//! Verifies the files that errors have named, and switches their shards to stores without the damaged ones.

use super::shard::{self, on_store};
use crate::common::blocking::close;
use crate::hub::Hub;
use haypile_base::slot::ShardId;
use haypile_engine::scheduler::messages::{Repair, Replicate, Replicated};
use haypile_storage::store::{Closing, errors_without_file, has_suspects};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::time::sleep;

const CHECK_EVERY: Duration = Duration::from_millis(100);
/// The pause after a failure.
const PAUSE: Duration = Duration::from_secs(2);

/// What is left to do after a repair.
#[derive(Default)]
enum Stage {
    #[default]
    Done,
    /// Readers still use the instance from before.
    Closing(Closing),
    /// Its files are to be removed.
    Closed,
    /// The store is to be brought back to its own directory.
    Aside,
}

#[derive(Default)]
struct Containment {
    /// The numbers of the files that are known to be damaged.
    damaged: BTreeSet<u64>,
    stage: Stage,
    paused_until: Option<Instant>,
    error: Option<String>,
    /// `errors_without_file` when the ends of the files were last read.
    errors_seen: u64,
}

pub async fn run(hub: Rc<Hub>) {
    let (cores, report) = (&hub.cores, &hub.cores.published.damage);
    // The start has replaced the files behind earlier errors.
    let errors_seen = errors_without_file();
    let mut all: Vec<_> =
        cores.shards().map(|_| Containment { errors_seen, ..Containment::default() }).collect();
    for shard in shard::working(cores) {
        let replaced = shard::look(cores, shard).await.files.replaced();
        if replaced > 0 {
            report.lock().damaged_files += replaced;
            all[usize::from(shard.0)].stage = Stage::Closed;
        }
    }
    loop {
        let turn = hub.containing.lock().await;
        for shard in shard::working(cores) {
            all[usize::from(shard.0)].advance(&hub, shard).await;
        }
        let left = || {
            shard::working(cores).map(|shard| &all[usize::from(shard.0)]).filter(|of| !of.damaged.is_empty())
        };
        let why = left().find_map(|of| of.error.clone()).unwrap_or_default();
        report.lock().unreplaced_files = left().map(|of| of.damaged.len() as u64).sum();
        report.lock().why_unreplaced = why;
        drop(turn);
        hub.moves.changes.retry_unrecovered();
        sleep(CHECK_EVERY).await;
    }
}

/// Waits until every file that is a suspect now has been verified, and the node's report says what was found.
pub async fn settled(hub: &Hub) {
    let (disks, began) = (&hub.cores.published.disks, Instant::now());
    // Clients keep naming a file that cannot be replaced.
    while began.elapsed() < 2 * PAUSE
        && shard::working(&hub.cores).any(|shard| has_suspects(&disks.shard_dir(shard)))
    {
        sleep(CHECK_EVERY).await;
    }
    drop(hub.containing.lock().await);
}

impl Containment {
    async fn advance(&mut self, hub: &Hub, shard: ShardId) {
        if self.paused_until.is_some_and(|until| Instant::now() < until) {
            return;
        }
        let error = self.step(hub, shard).await.err();
        if let Some(why) = &error {
            self.paused_until = Some(Instant::now() + PAUSE);
            if error != self.error {
                tracing::error!(
                    shard = shard.0,
                    why,
                    "the repair of damaged files has failed, and is tried again"
                );
            }
        }
        self.error = error;
    }

    async fn step(&mut self, hub: &Hub, shard: ShardId) -> Result<(), String> {
        let cores = &hub.cores;
        let errors = errors_without_file();
        if errors > self.errors_seen && self.damaged.is_empty() {
            let files = shard::look(cores, shard).await.files;
            on_store(move || files.suspect_damaged_ends()).await?;
        }
        self.errors_seen = errors;
        if has_suspects(&cores.published.disks.shard_dir(shard)) {
            let files = shard::look(cores, shard).await.files;
            let found = on_store(move || files.take_damaged()).await?;
            let new = found.into_iter().filter(|number| self.damaged.insert(*number)).count();
            cores.published.damage.lock().note_found(new as u64);
        }
        match std::mem::take(&mut self.stage) {
            Stage::Closing(old) if old.is_in_use() => {
                self.stage = Stage::Closing(old);
                Ok(())
            }
            Stage::Closing(old) => {
                self.stage = Stage::Closed;
                close(old).await
            }
            Stage::Closed => {
                self.stage = Stage::Closed;
                let files = shard::look(cores, shard).await.files;
                let next = if files.are_aside() { Stage::Aside } else { Stage::Done };
                if on_store(move || files.remove_previous()).await? {
                    self.stage = next;
                }
                Ok(())
            }
            Stage::Done if self.damaged.is_empty() => Ok(()),
            stage @ (Stage::Done | Stage::Aside) => {
                self.stage = stage;
                self.stage = Stage::Closing(switch(hub, shard, Vec::from_iter(self.damaged.clone())).await?);
                self.damaged.clear();
                shard::publish(cores).await;
                hub.has_lost_ranges.notify_one();
                Ok(())
            }
        }
    }
}

/// Returns the instance from before.
async fn switch(hub: &Hub, shard: ShardId, damaged: Vec<u64>) -> Result<Closing, String> {
    shard::with_files_kept(hub, shard, async |state| {
        let store = on_store(move || state.files.repair(damaged)).await?;
        match hub.cores.ask_one(shard, Replicate::Repair(Repair::Switch(Box::new(store)))).await {
            Replicated::Switched(old) => Ok(old),
            _ => unreachable!("a shard answers what it is asked"),
        }
    })
    .await
}
