//! The order `await`. A program logs when its state changes, so a fault that comes with a line of its log meets a moment
//! that chance would hardly find.

use super::state::{Caller, Kernel, MICROSECOND, MILLISECOND, Outcome};
use std::collections::BTreeMap;

#[derive(Default)]
pub struct Logs {
    /// How often each message was logged.
    counts: BTreeMap<String, u32>,
    awaited: Option<Awaited>,
}

struct Awaited {
    /// The thread that has given the order.
    thread: i32,
    machine: usize,
    /// Empty for any rare message.
    message: String,
}

impl Kernel {
    /// The `write` of the order returns when the wait is over.
    pub fn await_log(&mut self, caller: &Caller, machine: usize, millis: u64, message: String) -> Outcome {
        if caller.phase > 0 {
            self.logs.awaited = None;
            return Outcome::Return(caller.args[2] as i64);
        }
        self.logs.awaited = Some(Awaited { thread: caller.call.thread, machine, message });
        self.delay(caller, millis * MILLISECOND)
    }

    /// A `write` to the log. If the line is awaited, its thread stands still, so that the next order finds it there.
    pub fn write_log(&mut self, caller: &Caller) -> Outcome {
        if caller.phase > 0 {
            return Outcome::Native;
        }
        let line = caller.memory.read(caller.args[1], caller.args[2] as usize);
        let Some(message) = crate::message::of(&String::from_utf8_lossy(&line)) else {
            return Outcome::Native;
        };
        let count = *self.logs.counts.entry(message.clone()).and_modify(|count| *count += 1).or_insert(1);
        let is_it = |awaited: &mut Awaited| {
            awaited.machine == caller.machine
                && (awaited.message == message || awaited.message.is_empty() && self.rng.u32(..=count) == 0)
        };
        let Some(awaited) = self.logs.awaited.take_if(is_it) else { return Outcome::Native };
        self.wake(awaited.thread);
        let time = self.between(100 * MICROSECOND, 100 * MILLISECOND);
        self.delay(caller, time)
    }
}
