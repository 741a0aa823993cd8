//! The threads that sync the logs. A thread that sleeps on although a job waits is a deadlock to loom.

use crate::doorbell::Doorbell;
use crate::doorbell_models::wake_ups;
use crate::pool::{Job, Pool, PoolHandle};
use loom::sync::{Condvar, Mutex};
use std::collections::VecDeque;
use std::sync::Arc;

pub const ALL: &[(&str, fn())] = &[
    ("the syncs of one turn overlap", || syncs_overlap(&[2])),
    ("a sync does not wait for that of an earlier turn", || syncs_overlap(&[1, 1])),
    ("a core sees that a sync has ended, or is woken", sees_result_or_is_woken),
];

fn pool(threads: usize, bell: &Doorbell) -> (Pool<()>, PoolHandle<()>) {
    let mut pool = Pool::start("flush", threads, threads, None, 0).expect("loom has threads");
    let handle = pool.handle(bell.clone(), threads);
    (pool, handle)
}

/// Submits so many jobs in each turn. None ends before all have begun, and neither does the core.
fn syncs_overlap(turns: &[usize]) {
    let count = turns.iter().sum();
    let (pool, mut handle) = pool(count, &Doorbell::new().expect("an eventfd"));
    let begun = Arc::new((Mutex::new(0), Condvar::new()));
    let await_all = move |(begun, changed): &(Mutex<usize>, Condvar), more: usize| {
        let mut begun = begun.lock().expect("nothing panics");
        *begun += more;
        changed.notify_all();
        while *begun < count {
            begun = changed.wait(begun).expect("nothing panics");
        }
    };
    for jobs in turns {
        let job = |_| -> Job<()> {
            let begun = begun.clone();
            Box::new(move || await_all(&begun, 1))
        };
        handle.submit(false, &mut (0..*jobs).map(job).collect());
    }
    // The end of the pool would wake all threads.
    await_all(&begun, 0);
    drop(handle);
    pool.join();
}

fn sees_result_or_is_woken() {
    let bell = Doorbell::new().expect("an eventfd");
    let (pool, mut handle) = pool(1, &bell);
    handle.submit(false, &mut VecDeque::from([Box::new(|| ()) as Job<()>]));
    bell.prepare_sleep();
    let has_seen = handle.waiting();
    drop(handle);
    pool.join();
    assert!(has_seen || wake_ups(&bell) > 0, "the core sleeps on, and its clients wait for the sync");
}
