//! The order `await`. A program logs when its state changes, so a fault that comes with a line of its log meets a moment
//! that chance would hardly find.

use super::state::{Caller, Kernel, MICROSECOND, MILLISECOND, Outcome};
use std::collections::BTreeMap;

#[derive(Default)]
pub struct Logs {
    /// How often each message was logged.
    counts: BTreeMap<String, u32>,
    /// By the thread that has given the order.
    awaited: BTreeMap<i32, Awaited>,
}

struct Awaited {
    /// 0 for all.
    machine: usize,
    messages: Vec<String>,
    /// Any rare message will do too.
    takes_rare: bool,
}

impl Kernel {
    /// The `write` of the order returns when the wait is over.
    pub fn await_log(&mut self, caller: &Caller, machine: usize, millis: u64, message: String) -> Outcome {
        if caller.phase > 0 {
            self.logs.awaited.remove(&caller.call.thread);
            return Outcome::Return(caller.args[2] as i64);
        }
        let takes_rare = message.is_empty();
        // A state that comes again and again, but lasts only a moment, deserves faults too.
        let is_chosen = |_: &&String| takes_rare && machine > 0 && self.rng.u8(..4) == 0;
        let messages = self.logs.counts.keys().filter(is_chosen).cloned().chain([message]).collect();
        self.logs.awaited.insert(caller.call.thread, Awaited { machine, messages, takes_rare });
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
        let is_it = |_: &i32, awaited: &mut Awaited| {
            [0, caller.machine].contains(&awaited.machine)
                && (awaited.messages.contains(&message) || awaited.takes_rare && self.rng.u32(..=count) == 0)
        };
        let ended: Vec<_> = self.logs.awaited.extract_if(.., is_it).collect();
        if ended.is_empty() {
            return Outcome::Native;
        }
        ended.iter().for_each(|(thread, _)| self.wake(*thread));
        // Some faults take a while, such as a clean stop.
        let time = match ended.iter().any(|(_, awaited)| awaited.machine > 0) && self.rng.bool() {
            true => self.between(100 * MILLISECOND, 900 * MILLISECOND),
            false => self.between(100 * MICROSECOND, 100 * MILLISECOND),
        };
        self.delay(caller, time)
    }
}
