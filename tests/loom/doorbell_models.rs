//! A core that goes to sleep while other threads bring it work. The eventfd is the real one; a model never blocks on it.

use crate::doorbell::Doorbell;
use loom::sync::atomic::AtomicU64;
use loom::thread::{self, JoinHandle};
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::time::Duration;

pub const ALL: &[(&str, fn())] = &[
    ("a core sees the work of each thread, or is woken once", sees_work_or_is_woken),
    ("a ring that is late for one sleep does not cost the next its wake-up", late_ring),
];

/// Returns a lane, as the number of its messages, and a thread that sends so many.
fn sender(bell: &Doorbell, messages: u64) -> (Arc<AtomicU64>, JoinHandle<()>) {
    let lane = Arc::new(AtomicU64::new(0));
    let (bell, own) = (bell.clone(), lane.clone());
    let thread = thread::spawn(move || {
        for sent in 1..=messages {
            own.store(sent, Release);
            bell.ring();
        }
    });
    (lane, thread)
}

/// The writes to the eventfd since it was last read.
pub fn wake_ups(bell: &Doorbell) -> u64 {
    let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", bell.raw_fd())).expect("it is open");
    let count = info.lines().find_map(|line| line.strip_prefix("eventfd-count:")).expect("it is an eventfd");
    u64::from_str_radix(count.trim(), 16).expect("it is a number")
}

fn sees_work_or_is_woken() {
    let bell = Doorbell::new().expect("an eventfd");
    let senders = [sender(&bell, 1), sender(&bell, 1)];
    bell.prepare_sleep();
    let seen: u64 = senders.iter().map(|(lane, _)| lane.load(Acquire)).sum();
    senders.into_iter().for_each(|(_, thread)| thread.join().expect("it has rung"));
    assert!(seen == 2 || wake_ups(&bell) > 0, "the core sleeps on, and has not seen all work");
    assert!(wake_ups(&bell) <= 1, "one sleep has cost several system calls");
}

fn late_ring() {
    let bell = Doorbell::new().expect("an eventfd");
    let (lane, thread) = sender(&bell, 2);
    let mut taken = 0;
    // Each round takes a message or a wake-up, so this ends.
    loop {
        bell.prepare_sleep();
        let sent = lane.load(Acquire);
        if sent == taken && wake_ups(&bell) == 0 {
            break;
        }
        if sent == taken {
            bell.wait(Duration::ZERO).expect("it has been rung");
        }
        bell.wake();
        taken = sent;
    }
    thread.join().expect("it has rung");
    assert!(taken == 2 || wake_ups(&bell) > 0, "the core sleeps on, and has not seen all work");
}
