//! Probes the disks, since one may fail while nothing is written to it, and lets the node go on after a failure, whoever
//! has found it.

use crate::common::blocking::blocking;
use crate::hub::Hub;
use haypile_base::slot::ShardId;
use haypile_base::util::exit;
use haypile_storage::disks::{DataDisk, Disks, Space, probe};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{sleep, timeout};

const PROBE_EVERY: Duration = Duration::from_secs(1);
/// Other shards may wait this long for one that has failed.
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// A probe that has not returned.
struct Probe {
    job: JoinHandle<()>,
    /// Rounds are counted instead of time, so that a process or a machine that was suspended does not blame its disks.
    rounds: u32,
}

/// Runs until the process ends.
pub async fn run(hub: Rc<Hub>) {
    let disks = &hub.cores.published.disks;
    // By the disk's id. A disk that hangs takes one thread, and does not keep the others from being probed.
    let mut probes: BTreeMap<String, Probe> = BTreeMap::new();
    let (mut next_probe, mut given_up) = (Instant::now(), 0);
    loop {
        if disks.are_listed() && Instant::now() >= next_probe {
            next_probe = Instant::now() + PROBE_EVERY;
            probes.retain(|_, probe| !probe.job.is_finished());
            for disk in disks.all().into_iter().filter(|disk| disk.failure.is_none()) {
                let probe = probes.entry(disk.id.clone()).or_insert_with(|| {
                    let (disks, disk) = (disks.clone(), disk.clone());
                    Probe { job: spawn_blocking(move || examine(&disks, &disk)), rounds: 0 }
                });
                if is_overdue(&hub, probe.rounds) {
                    fail(disks, &disk, &format!("a write to it has not ended in {} seconds", probe.rounds));
                    tokio::task::spawn_local(end_if_stuck(hub.clone()));
                }
                probe.rounds += 1;
            }
        }
        let failed = disks.failed_shards();
        if failed.len() > given_up {
            given_up = failed.len();
            give_up(&hub, failed).await;
        }
        sleep(CHECK_EVERY).await;
    }
}

fn examine(disks: &Disks, disk: &DataDisk) {
    match probe(&disk.path) {
        Ok(()) => Space::of(&disk.path).into_iter().for_each(|space| disks.note_space(&disk.id, space)),
        Err(why) => fail(disks, disk, &why),
    }
}

fn fail(disks: &Disks, disk: &DataDisk, why: &str) {
    if !disks.fail(&disk.path, why) {
        end(&format!("the last disk, {}, has failed: {why}", disk.path.display()));
    }
}

fn is_overdue(hub: &Hub, rounds: u32) -> bool {
    (1..rounds).contains(&hub.cores.config().disk_timeout_s)
}

/// A core that waits for a disk that hangs cannot serve its other shards either. A shard that is merely behind with
/// its primary's records must not end the process, so this does not use `Cores::sync_logs`.
async fn end_if_stuck(hub: Rc<Hub>) {
    let (mut synced, mut rounds) =
        (pin!(async { hub.cores.sync_upto(&hub.cores.log_ends().await).await }), 0);
    while timeout(PROBE_EVERY, &mut synced).await.is_err() {
        rounds += 1;
        if is_overdue(&hub, rounds) {
            end("a disk that hangs holds up the shards of the other disks");
        }
    }
}

fn end(why: &str) -> ! {
    tracing::error!("{why}: ending at once; the next start recovers from the log");
    exit::now(70.into());
}

/// Makes all that waits for these shards go on without them.
async fn give_up(hub: &Rc<Hub>, failed: BTreeSet<ShardId>) {
    let (cores, disks) = (&hub.cores, hub.cores.published.disks.clone());
    cores.ring();
    if hub.cluster.is_some() && disks.has_data_dir_failed() {
        end(
            "the disk of the data directory has failed, and this node cannot record what it promises its cluster",
        );
    }
    let shards = failed.clone();
    if let Err(why) = blocking(move || disks.mark_failed(&shards)).await {
        end(&format!("the failure of a disk cannot be recorded: {why}"));
    }
    failed.iter().for_each(|shard| cores.stable_lsns.give_up(*shard));
    cores.ring();
    hub.replicas.regroup();
    hub.replicas.check_waits();
    hub.replicas.end_links();
    let working =
        cores.shards().find(|shard| !failed.contains(shard)).expect("the process ends with the last");
    let changes = hub.moves.changes.clone();
    tokio::task::spawn_local(async move { changes.begin_some_time().await.use_for_any(working).await });
}
