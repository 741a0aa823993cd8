//! Threads for blocking work: for several nodes at once, and for what must be repeated.

use haypile_base::limits::cluster_backup::NODES_AT_ONCE;
use haypile_base::util::locked;
use std::panic::resume_unwind;
use std::sync::Mutex;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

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

/// Repeats an attempt after each `pause` while its failure `may_pass`, for at most `longest`.
pub fn retry<T, E>(
    longest: Duration,
    pause: Duration,
    mut attempt: impl FnMut() -> Result<T, E>,
    may_pass: impl Fn(&E) -> bool,
) -> Result<T, E> {
    let began = Instant::now();
    loop {
        match attempt() {
            Err(why) if may_pass(&why) && began.elapsed() < longest => thread::sleep(pause),
            done => return done,
        }
    }
}

/// Calls `again` on another thread until `work` is done: after `pause`, and then after the pause that it returns, if any.
pub fn repeat_during<R, E: From<String>>(
    pause: Duration,
    mut again: impl FnMut() -> Option<Duration> + Send,
    work: impl FnOnce() -> Result<R, E>,
) -> Result<R, E> {
    let ((goes_on, ended), mut next) = (channel::<()>(), Some(pause));
    let repeat = move || {
        while next.is_some_and(|pause| ended.recv_timeout(pause) == Err(RecvTimeoutError::Timeout)) {
            next = again();
        }
    };
    thread::scope(|scope| {
        let _goes_on = goes_on;
        thread::Builder::new()
            .spawn_scoped(scope, repeat)
            .map_err(|error| format!("starting a thread: {error}"))?;
        work()
    })
}
