//! Finds out whether this node can serve: see `haypile_cluster::health`.

use super::Cluster;
use crate::common::cores::Cores;
use haypile_base::clock::boot_ms;
use haypile_base::config::Fsync;
use haypile_base::slot::set;
use haypile_cluster::health::{Health, Impairment};
use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse, LogEnd};
use haypile_engine::shard::state::AcceptedWrites;
use haypile_frontend::admin::process;
use haypile_storage::binlog::Lsn;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// A fixed interval could always miss stalls of the same period.
const CHECK_EVERY_MS: Range<u64> = 150..250;
/// The cores and the logs are asked this often, and at every check after a stall.
const PROBE_EVERY_MS: Range<u64> = 400..1_400;
/// The CPU time of a core is measured once its answer is this late.
const SLOW_MS: u64 = 100;
const SYNC_POLL_EVERY: Duration = Duration::from_millis(25);
/// A disk that takes longer counts again in the next probe.
const SYNC_WAIT_MAX_MS: u64 = 3_000;
/// With `everysec`, replies wait for a sync only after this time.
const UNSYNCED_MAX_MS: u64 = 1_000;

/// Notes the stalls of this process, of its cores and of its disks. Runs until it ends.
pub async fn run(cluster: Rc<Cluster>) {
    let mut probe_at_ms = 0;
    loop {
        let pause_ms = fastrand::u64(CHECK_EVERY_MS);
        let mut due_ms = boot_ms() + pause_ms;
        sleep(Duration::from_millis(pause_ms)).await;
        if due_ms >= probe_at_ms || cluster.stalls.borrow().total_ms() > 0 {
            let (ends, worked_ms) = ask_cores(&cluster.cores).await;
            cluster.overload.borrow_mut().note_probe(boot_ms().saturating_sub(due_ms), boot_ms());
            due_ms += worked_ms + await_syncs(&cluster.cores, &ends).await;
            probe_at_ms = due_ms + fastrand::u64(PROBE_EVERY_MS);
        }
        let now_ms = boot_ms();
        cluster.stalls.borrow_mut().note(now_ms.saturating_sub(due_ms), now_ms);
    }
}

/// Returns where the logs end, and for how many milliseconds the slowest core has worked before it answered. That time
/// is no stall, though it can be an overload.
async fn ask_cores(cores: &Cores) -> (Vec<LogEnd>, u64) {
    let mut asked = pin!(cores.ask_cores(CoreRequest::LogEnds));
    let (responses, before) = match timeout(Duration::from_millis(SLOW_MS), &mut asked).await {
        Ok(responses) => (responses, None),
        Err(_) => {
            let before = process::threads();
            (asked.await, Some(before))
        }
    };
    let of_core = |response| match response {
        CoreResponse::LogEnds(ends) => ends,
        _ => unreachable!("cores answer what they are asked"),
    };
    let ends: Vec<LogEnd> = responses.into_iter().flat_map(of_core).collect();
    let worked_s = before.zip(ends.last()).map_or(0.0, |(before, last)| {
        let slowest = format!("core-{}", cores.node.map().owner(last.shard).0);
        let cpu_s = |threads: Vec<(String, f64)>| {
            threads.into_iter().filter(|(name, _)| *name == slowest).map(|(_, seconds)| seconds).sum::<f64>()
        };
        SLOW_MS as f64 / 1000.0 + cpu_s(process::threads()) - cpu_s(before)
    });
    (ends, (worked_s * 1000.0) as u64)
}

/// Waits until the logs are synced up to these ends. Returns the part of that time in which no reply has waited.
async fn await_syncs(cores: &Cores, ends: &[LogEnd]) -> u64 {
    let unnoticed_ms = match cores.config().appendfsync {
        Fsync::Always => 0,
        Fsync::Everysec => UNSYNCED_MAX_MS,
        Fsync::No => return 0,
    };
    let began_ms = boot_ms();
    // A full disk is a reason of its own, and one that ends at once.
    while ends.iter().any(|end| cores.awaits_sync(end.shard, Lsn(end.lsn)))
        && !cores.published.any_full()
        && boot_ms() < began_ms + SYNC_WAIT_MAX_MS
    {
        sleep(SYNC_POLL_EVERY).await;
    }
    unnoticed_ms.min(boot_ms() - began_ms)
}

pub fn stalls(cluster: &Cluster) -> bool {
    cluster.stalls.borrow().are_frequent(boot_ms()) || cluster.overload.borrow().is_on(boot_ms())
}

pub fn impairment(cluster: &Cluster) -> Option<Impairment> {
    let full = cluster.cores.published.any_full().then_some(Impairment::FullDisk);
    full.or_else(|| stalls(cluster).then_some(Impairment::Stalls))
}

pub fn now(cluster: &Cluster) -> Health {
    let (cores, placed) = (&cluster.cores, cluster.cores.node.map());
    let lacks_quorum = cores.published.lacks_quorum(cores.consensus_level());
    let own = cores.without_failed(cluster.roles.assigned().own());
    let writable = set::each(&own).filter(|(table, slot)| {
        (!lacks_quorum || cluster.is_async(*table))
            && cores.published.accepted_writes(placed.shard_of(*slot)) == AcceptedWrites::Everything
    });
    let has_lease = !cores.published.is_lease_over();
    let (writable, stalled_ms) =
        (set::of(writable.filter(|_| has_lease)), cluster.stalls.borrow().total_ms());
    Health {
        writable,
        impairment: impairment(cluster),
        stalled_ms,
        delay_ms: cluster.overload.borrow().delay_ms(),
    }
}
