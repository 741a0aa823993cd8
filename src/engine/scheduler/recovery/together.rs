//! Does a step of the recovery for many shards at once.

use haypile_base::error::Fault;
use haypile_base::limits::cores::OPENING_THREADS_MAX;
use haypile_base::util::locked;
use haypile_io::runtime::executor;
use std::sync::Mutex;
use std::thread;

/// Returns the results in the order of the items, or the first error. The threads may use all CPUs, since no core runs yet.
pub(super) fn together<T: Send, R: Send>(
    items: Vec<T>,
    work: impl Fn(T) -> Result<R, Fault> + Sync,
) -> Result<Vec<R>, Fault> {
    let (threads, results) = (items.len().min(OPENING_THREADS_MAX), Mutex::new(Vec::new()));
    let items = Mutex::new(items.into_iter().enumerate());
    let next = || locked(&items).next();
    let work_on = || {
        while let Some((at, item)) = next() {
            let result = work(item);
            locked(&results).push((at, result));
        }
    };
    let beside = || {
        if let Err(error) = executor::release_thread() {
            tracing::warn!(%error, "shards are opened on few CPUs");
        }
        work_on();
    };
    thread::scope(|scope| {
        for _ in 1..threads {
            if let Err(error) = thread::Builder::new().name("opening".into()).spawn_scoped(scope, beside) {
                tracing::warn!(%error, "fewer shards are opened at once");
                break;
            }
        }
        work_on();
    });
    let mut results = std::mem::take(&mut *locked(&results));
    results.sort_by_key(|(at, _)| *at);
    results.into_iter().map(|(_, result)| result).collect()
}
