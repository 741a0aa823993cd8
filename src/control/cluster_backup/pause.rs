//! Stops the writes of all shards for a moment, so that all nodes of a cluster can say where they stand at one instant.
//!
//! Shards take no new commits meanwhile, but they finish those that another shard has logged. The result does not rely
//! on that: the positions are read again at the end, and count only if they are the same.

use super::messages::{Paused, Response};
use super::{Outcome, items};
use crate::cluster::{Cluster, saved};
use crate::common::cores::Cores;
use crate::primary::committed;
use crate::slots::change::Changes;
use haypile_base::clock::now_ms;
use haypile_base::invariant;
use haypile_base::slot::set::{self, TableSlots};
use haypile_engine::scheduler::messages::{Replicate, Replicated, SlotPosition};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{Instant, sleep, timeout, timeout_at};

const TOO_LONG: &str = "its writes would have waited for longer than cluster_backup_pause_ms";
/// How long a node whose writes have gone on waits for the end of the cut, which still counts if it has had none.
const LATE_WAIT: Duration = Duration::from_secs(1);
const WRITTEN_WAIT: Duration = Duration::from_secs(2);

struct Pause {
    id: u64,
    resume: oneshot::Sender<()>,
    task: JoinHandle<Outcome>,
}

/// There is one pause at a time.
#[derive(Default)]
pub struct Pauses(RefCell<Option<Pause>>);

impl Pauses {
    pub async fn begin(&self, id: u64, cluster: &Rc<Cluster>) -> Result<(), String> {
        if self.0.borrow().as_ref().is_some_and(|pause| !pause.task.is_finished()) {
            return Err("it is paused for another cut".into());
        }
        let ((still, is_still), (resume, resumed)) = (oneshot::channel(), oneshot::channel());
        let task = spawn_local(run(cluster.clone(), still, resumed));
        self.0.replace(Some(Pause { id, resume, task }));
        is_still.await.map_err(|_| TOO_LONG.into())
    }

    pub async fn end(&self, id: u64) -> Outcome {
        let Pause { resume, task, .. } =
            self.0.borrow_mut().take_if(|pause| pause.id == id).ok_or(TOO_LONG)?;
        drop(resume);
        task.await.map_err(|error| error.to_string())?
    }
}

struct State {
    served: TableSlots,
    positions: Vec<SlotPosition>,
    ends: Vec<u64>,
    is_logging: bool,
    /// Each commit record has all its participant records.
    is_whole: bool,
}

impl State {
    async fn read(cores: &Cores, changes: &Changes, pauses: bool) -> State {
        let (mut positions, mut ends, mut all, mut is_logging) = (Vec::new(), Vec::new(), Vec::new(), false);
        for (shard, answer) in cores.shards().zip(cores.ask_each(|_| Replicate::Pause(pauses)).await) {
            let Replicated::Paused(paused) = answer else { unreachable!("a shard answers what it is asked") };
            let works = !cores.published.disks.has_failed(shard);
            positions.extend(paused.positions.into_iter().filter(|_| works));
            ends.push(if works { paused.numbers.upto.0 } else { 0 });
            is_logging |= works && paused.is_logging;
            all.push(paused.numbers);
        }
        let served = if cores.published.is_lease_over() { TableSlots::new() } else { changes.served() };
        State {
            served: cores.without_failed(served),
            positions,
            ends,
            is_logging,
            is_whole: committed::has_all(cores, &all, &all),
        }
    }

    /// Replicas go on applying the records that were on their way.
    fn serves_same(&self, other: &State) -> bool {
        let is_served = |at: &&SlotPosition| set::holds(&self.served, at.table, at.slot);
        let own = self.positions.iter().filter(is_served);
        self.served == other.served
            && (self.ends == other.ends || own.eq(other.positions.iter().filter(is_served)))
    }
}

async fn stand_still(cores: &Cores, changes: &Changes) -> State {
    let mut before = State::read(cores, changes, true).await;
    // Shards that go on applying the transactions of other primaries may never be whole at once.
    while before.is_logging || !before.is_whole {
        // Every transaction of which `before` has a part is whole after this.
        committed::ends(cores).await;
        let now = State::read(cores, changes, true).await;
        before = State { is_whole: now.is_whole || now.serves_same(&before), ..now };
    }
    before
}

async fn run(
    cluster: Rc<Cluster>,
    still: oneshot::Sender<()>,
    mut resumed: oneshot::Receiver<()>,
) -> Outcome {
    let (cores, changes) = (&cluster.cores, &cluster.moves.changes);
    let until = Instant::now() + Duration::from_millis(cores.config().cluster_backup_pause_ms.into());
    let began_ms = Some(now_ms());
    let state = timeout_at(until, stand_still(cores, changes)).await;
    // Dropping the other end of `resumed` is how the pause is ended.
    let is_in_time = state.is_ok() && still.send(()).is_ok() && timeout_at(until, &mut resumed).await.is_ok();
    let (mut after, state) = (State::read(cores, changes, false).await, state.map_err(|_| TOO_LONG)?);
    if !is_in_time {
        let _ended = timeout(LATE_WAIT, resumed).await.map_err(|_| TOO_LONG)?;
        after = State::read(cores, changes, false).await;
    }
    // The log of a failed disk counts as ending at 0.
    invariant!(
        state.ends.iter().zip(&after.ends).all(|(cut, now)| now >= cut || *now == 0),
        "no LSN of a cut is used again: {:?}, {:?}",
        state.ends,
        after.ends
    );
    if !state.serves_same(&after) {
        return Err(if is_in_time { "its slots have changed during the cut" } else { TOO_LONG }.into());
    }
    let (began, clock_ms) = (Instant::now(), now_ms());
    let (State { served, positions, ends, .. }, (boot_id, epoch, version)) =
        (state, saved::versions(&cluster));
    // After a crash, another record could get the position of one that was not written.
    while cores.shards().zip(&ends).any(|(shard, end)| cores.published_upto(shard).0 < *end) {
        if began.elapsed() > WRITTEN_WAIT {
            return Err("its log is not written in time".into());
        }
        sleep(Duration::from_millis(1)).await;
    }
    Ok((
        Response::Paused(Paused { served, ends, boot_id, epoch, version, clock_ms, began_ms }),
        items::of_positions(positions),
    ))
}
