//! Chooses the thread that runs, and moves the time. All other threads stand in a call that is not answered yet.

use super::machine::Starving;
use super::parking::{LOOK_EVERY, Place};
use super::state::{Caller, Kernel, MICROSECOND, MILLISECOND, Outcome, SECOND, Thread, Timer, Wait};
use super::sys::{Call, Memory};
use std::time::{Duration, Instant};

/// Every run ends, also one whose programs wait for ever.
const TIME_MAX: u64 = 3_600 * SECOND;
const REAL_TIME_MAX: Duration = Duration::from_secs(280);
/// How long a thread may compute without a call.
const COMPUTING_MAX: Duration = Duration::from_secs(60);

impl Kernel {
    /// Returns the exit code of the first process.
    pub fn run(&mut self) -> Result<u8, String> {
        let (began, mut steps) = (Instant::now(), 0);
        let seconds = std::env::var("SIM_SECONDS").ok().and_then(|text| text.parse::<u64>().ok());
        self.await_calls(self.first_process, 1, |_, call| Thread::new(call.thread, call, 0))?;
        loop {
            if let Some(code) = self.exit_code {
                return Ok(code);
            }
            while let Some(next) = self.timers.first_entry().filter(|next| next.key().0 <= self.now) {
                match next.remove() {
                    Timer::Wake(thread) => self.wake(thread),
                    Timer::Deliver(socket) => self.deliver(socket),
                    Timer::KeepAlive if self.now > TIME_MAX || began.elapsed() > REAL_TIME_MAX => {
                        return Err("the program does not end".into());
                    }
                    Timer::KeepAlive if seconds.is_some_and(|seconds| self.now >= seconds * SECOND) => {
                        return Ok(0);
                    }
                    Timer::KeepAlive => self.keep_alive(),
                }
            }
            if self.runnable.is_empty() {
                self.now = self.timers.keys().next().expect("`KeepAlive` is always set").0;
                continue;
            }
            // The thread that has run last, or was woken last, is at the end.
            let switches = self.rng.u32(..self.chances.switch) == 0;
            let at = if switches { self.rng.usize(..self.runnable.len()) } else { self.runnable.len() - 1 };
            let thread = self.runnable.remove(at);
            self.step(thread)?;
            steps += 1;
            if steps % LOOK_EVERY == 0 {
                self.park_idle_threads()?;
            }
        }
    }

    fn step(&mut self, id: i32) -> Result<(), String> {
        let Thread { process, call, began, phase, .. } = *self.thread(id);
        let machine = self.process(process).machine;
        let has_waited = std::mem::take(&mut self.thread(id).has_waited);
        let starving = self.machines[machine].starving.filter(|of| of.threads >> (id % 64) & 1 == 1);
        if let Some(Starving { longest, .. }) = starving.filter(|_| has_waited) {
            let until = self.now + self.between(longest / 30, longest);
            self.block(id, None, Some(until));
            return Ok(());
        }
        let caller = Caller { call, args: call.args, memory: Memory(id), process, machine, began, phase };
        let outcome = match self.machines[machine].is_paused {
            true => Outcome::Block(Some(Wait::Resume(machine)), None),
            false => self.handle(&caller)?,
        };
        let result = match outcome {
            Outcome::Return(result) => Some(result),
            Outcome::Native => None,
            Outcome::Block(wait, until) => {
                self.block(id, wait, until);
                self.thread(id).has_waited = true;
                return Ok(());
            }
            Outcome::Handled => return Ok(()),
        };
        self.now += MICROSECOND + self.rng.u64(..4 * MICROSECOND);
        // The reading after these is a call, so threads also switch in the middle of their work.
        let (readings, clock) = (self.rng.u64(..128), &self.machines[machine].clock);
        self.clock_page.allow(readings, clock.read(self.now, false), clock.read(self.now, true));
        self.answer(&call, result)?;
        self.await_known(process, 1)
    }

    pub fn answer(&mut self, call: &Call, result: Option<i64>) -> Result<(), String> {
        self.trace.add_call(self.now, call, result);
        let call = self.unpark(call.thread);
        self.thread(call.thread).place = Place::Running;
        self.listener.answer(&call, result).map_err(|error| format!("answering {call:?}: {error}"))
    }

    pub fn await_known(&mut self, process: i32, count: usize) -> Result<(), String> {
        self.await_calls(process, count, |_, call| panic!("nobody has started the thread of {call:?}"))
    }

    /// Waits until so many threads that run stand in their next calls, or the process has crashed.
    pub fn await_calls(
        &mut self,
        process: i32,
        count: usize,
        mut new_thread: impl FnMut(&mut Kernel, Call) -> Thread,
    ) -> Result<(), String> {
        let (mut calls, mut since) = (Vec::with_capacity(count), None);
        while calls.len() < count {
            match self.listener.receive() {
                Some(call) => calls.push(call),
                None if self.has_ended(process, 0) => {
                    return self.forget_process(process, 124);
                }
                None if since.get_or_insert_with(Instant::now).elapsed() > COMPUTING_MAX => {
                    return Err(format!("a thread of process {process} makes no system call any more"));
                }
                None => {}
            }
        }
        self.now += self.clock_page.take_back();
        calls.sort_by_key(|call| call.thread);
        for call in calls {
            if !self.threads.contains_key(&call.thread) {
                let thread = new_thread(self, call);
                self.threads.insert(call.thread, thread);
            }
            let stalls = self.process(process).machine > 0 && self.rng.u32(..self.chances.stall) == 0;
            let stall = if stalls { self.between(10 * MICROSECOND, 100 * MILLISECOND) } else { 0 };
            let began = self.now + stall;
            let thread = self.thread(call.thread);
            (thread.call, thread.began, thread.phase, thread.place) = (call, began, 0, Place::Calling);
            match stalls {
                true => self.block(call.thread, None, Some(began)),
                false => self.runnable.push(call.thread),
            }
        }
        Ok(())
    }
}
