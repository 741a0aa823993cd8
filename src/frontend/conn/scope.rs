//! Lends the `Core` to its tasks while they are polled, and has what they wait for: time, the pool and other cores.

use super::core::Core;
use super::tasks::{self, Tasks, unless};
use crate::request::cores::Request;
use crossbeam_channel::bounded;
use haypile_base::error::ClientError;
use haypile_base::resp::reply::Reply;
use haypile_commands::change::SharedRequest;
use haypile_engine::scheduler::jobs::JobResult;
use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse, ReplicationRequest};
use scoped_tls_hkt::scoped_thread_local;
use std::future::poll_fn;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

scoped_thread_local!(static mut CORE: Core);

/// Only for tasks. Calls must not be nested.
pub(crate) fn with_core<T>(work: impl FnOnce(&mut Core) -> T) -> T {
    CORE.with(work)
}

/// Polls the next task that has been woken. Returns whether there was one.
pub(crate) fn poll_next(core: &mut Core) -> bool {
    let Some((number, mut task, waker)) = core.tasks.next_woken() else { return false };
    let poll = CORE.set(core, || task.as_mut().poll(&mut Context::from_waker(&waker)));
    core.tasks.polled(number, poll.is_pending().then_some(task));
    true
}

/// The time of the turn, by the monotonic clock.
pub(crate) fn now_ms() -> u64 {
    with_core(|core| core.owner.context.clock.monotonic_ms())
}

async fn sleep_until(at_ms: u64) {
    poll_fn(|_| {
        if now_ms() >= at_ms {
            return Poll::Ready(());
        }
        with_core(|core| core.tasks.wake_at(at_ms));
        Poll::Pending
    })
    .await;
}

pub(crate) async fn sleep(ms: u64) {
    sleep_until(now_ms() + ms).await;
}

/// The result of `work`, or None if it has not ended at this time.
pub(crate) async fn until<T>(at_ms: u64, work: impl Future<Output = T>) -> Option<T> {
    unless(sleep_until(at_ms), work).await
}

/// Runs a short job that reads from the disk.
pub(crate) async fn on_pool<T: Send + 'static>(job: impl FnOnce() -> T + Send + 'static) -> T {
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

/// Polls all tasks that have been woken. Must not be called by a task.
pub(crate) fn poll_woken(core: &mut Core) {
    core.owner.end_batches();
    while poll_next(core) {}
}

/// Calls `next` with the result of `awaited`, in a task.
pub(crate) fn after<T>(
    tasks: &mut Tasks,
    awaited: impl Future<Output = T> + 'static,
    next: impl FnOnce(&mut Core, T) + 'static,
) {
    tasks.spawn(async move {
        let result = awaited.await;
        with_core(|core| next(core, result));
    });
}

/// As `sleep_until`, but ends at once when the process is stopping.
pub(crate) async fn sleep_unless_stopping(at_ms: u64) {
    let is_stopping = || with_core(|core| core.shared.stopping.load(Ordering::Acquire));
    until(at_ms, poll_fn(|_| if is_stopping() { Poll::Ready(()) } else { Poll::Pending })).await;
}

/// Sends a request to every core of this node, and returns their responses.
pub(crate) async fn on_cores<T: 'static>(request: Request<T>) -> Result<Vec<T>, ClientError> {
    let (request, read) = request.into_parts();
    read(with_core(|core| core.ask(None, request)).only_item().await)
}

/// Sends the replication thread a request about what the nodes share.
pub(crate) async fn ask_shared(request: SharedRequest) -> Result<(), ClientError> {
    let request = CoreRequest::Replication(ReplicationRequest::Shared(request));
    match with_core(|core| core.ask(Some(core.node.replication_lane()), request)).only_item().await.pop() {
        Some(CoreResponse::Replication(Reply::Error(error))) => Err(error),
        _ => Ok(()),
    }
}
