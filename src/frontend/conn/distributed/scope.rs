//! Lends the `Core` to its tasks while they are polled, and has what most of them need of it: time, the pool, the
//! other cores and the other nodes.

use super::links::Remote;
use super::messages::Key;
use super::tasks::{self, Mailbox, unless};
use crate::conn::core::Core;
use crossbeam_channel::bounded;
use haypile_base::slot::assignment::Peer;
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::jobs::JobResult;
use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse};
use scoped_tls_hkt::scoped_thread_local;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

scoped_thread_local!(static mut CORE: Core);

/// Only for tasks. Calls must not be nested.
pub(super) fn with_core<T>(work: impl FnOnce(&mut Core) -> T) -> T {
    CORE.with(work)
}

/// Polls the next task that has been woken. Returns whether there was one.
pub(super) fn poll_next(core: &mut Core) -> bool {
    let Some((number, mut task, waker)) = core.distributed.tasks.next_woken() else { return false };
    let poll = CORE.set(core, || task.as_mut().poll(&mut Context::from_waker(&waker)));
    core.distributed.tasks.polled(number, poll.is_pending().then_some(task));
    true
}

/// The time of the turn, by the monotonic clock.
pub(super) fn now_ms() -> u64 {
    with_core(|core| core.owner.context.clock.monotonic_ms())
}

async fn sleep_until(at_ms: u64) {
    poll_fn(|_| {
        if now_ms() >= at_ms {
            return Poll::Ready(());
        }
        with_core(|core| core.distributed.tasks.wake_at(at_ms));
        Poll::Pending
    })
    .await;
}

pub(super) async fn sleep(ms: u64) {
    sleep_until(now_ms() + ms).await;
}

/// The result of `work`, or None if it has not ended at this time.
pub(super) async fn until<T>(at_ms: u64, work: impl Future<Output = T>) -> Option<T> {
    unless(sleep_until(at_ms), work).await
}

/// Runs a short job that reads from the disk.
pub(super) async fn on_pool<T: Send + 'static>(job: impl FnOnce() -> T + Send + 'static) -> T {
    let ((sender, receiver), waker) = (bounded(1), tasks::waker().await);
    let job = move || {
        // The task may have stopped waiting.
        if sender.send(job()).is_ok() {
            waker.wake();
        }
        JobResult::Nothing
    };
    with_core(|core| core.owner.context.jobs.read(false, job));
    poll_fn(|_| receiver.try_recv().map_or(Poll::Pending, Poll::Ready)).await
}

/// Sends a request to every core of this node, and returns their responses.
pub(super) async fn ask_cores(request: CoreRequest) -> Vec<CoreResponse> {
    let responses = Mailbox::default();
    let sender = responses.clone();
    with_core(|core| core.request_in_background(request, Box::new(move |_, _, all| sender.send(all))));
    responses.receive().await.expect("it is never closed")
}

pub(super) fn new_id() -> u64 {
    with_core(|core| core.distributed.new_id())
}

/// Opens a session on a node, which may be this one.
pub(super) fn open(peer: &Arc<Peer>, id: u64) -> Remote {
    with_core(|core| core.distributed.open(peer, id, &core.owner.context, &mut core.post))
}

/// Groups keys by the nodes that this one takes for their primaries, in the order in which all nodes latch.
pub(super) fn by_node(map: &SlotMap, keys: impl IntoIterator<Item = Key>) -> BTreeMap<Arc<Peer>, Vec<Key>> {
    let (usual, mut all) = (with_core(|core| core.node.hash), BTreeMap::<_, Vec<Key>>::new());
    for (table, name) in keys {
        all.entry(map.node_of(table, map.hash_of(table, usual).slot_of(&name)))
            .or_default()
            .push((table, name));
    }
    all
}

pub(super) fn map() -> SlotMap {
    with_core(|core| core.node.map.clone())
}
