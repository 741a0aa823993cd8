//! Lets the tools wait for several nodes at once.

use haypile_base::limits::cluster_backup::NODES_AT_ONCE;
use haypile_base::util::locked;
use std::panic::resume_unwind;
use std::sync::Mutex;
use std::thread;

/// Gives each job a thread. The results are in no order.
pub fn at_once<T: Send, R: Send>(all: impl IntoIterator<Item = T>, work: impl Fn(T) -> R + Sync) -> Vec<R> {
    on_threads(usize::MAX, all, work)
}

/// Like `at_once`, with a bound on the threads.
pub fn in_parallel<T: Send, R: Send>(
    all: impl IntoIterator<Item = T>,
    work: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    on_threads(NODES_AT_ONCE, all, work)
}

fn on_threads<T: Send, R: Send>(
    most: usize,
    all: impl IntoIterator<Item = T>,
    work: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    let all: Vec<T> = all.into_iter().collect();
    let (threads, left) = (all.len().min(most), Mutex::new(all));
    let next = || locked(&left).pop();
    let run = || std::iter::from_fn(next).map(&work).collect::<Vec<R>>();
    thread::scope(|scope| {
        // This thread does what those do not that cannot be started.
        let others: Vec<_> =
            (1..threads).filter_map(|_| thread::Builder::new().spawn_scoped(scope, run).ok()).collect();
        let mut results = run();
        results.extend(
            others.into_iter().flat_map(|other| other.join().unwrap_or_else(|panic| resume_unwind(panic))),
        );
        results
    })
}
