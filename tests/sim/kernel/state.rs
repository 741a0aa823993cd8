//! All that the simulated kernel knows, and how threads wait in it.

use super::descriptors::{Descriptor, Object};
use super::logs::Logs;
use super::machine::Machine;
use super::parking::Place;
use super::sys::{Call, Handle, Listener, Memory};
use super::vdso::ClockPage;
use fastrand::Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, BufWriter, Write};

/// Times are in nanoseconds.
pub const MICROSECOND: u64 = 1_000;
pub const MILLISECOND: u64 = 1_000_000;
pub const SECOND: u64 = 1_000_000_000;

pub struct Kernel {
    pub listener: Listener,
    pub clock_page: ClockPage,
    pub rng: Rng,
    pub now: u64,
    pub trace: Trace,
    pub first_process: i32,
    /// Set when the first process ends.
    pub exit_code: Option<u8>,
    pub processes: BTreeMap<i32, Process>,
    /// Processes that have ended, with their parents, until those have waited for them.
    pub zombies: BTreeMap<i32, i32>,
    pub threads: BTreeMap<i32, Thread>,
    pub runnable: Vec<i32>,
    waiters: BTreeMap<Wait, Vec<i32>>,
    /// By time and by a number that keeps their order.
    pub timers: BTreeMap<(u64, u64), Timer>,
    pub objects: BTreeMap<u64, Object>,
    pub machines: Vec<Machine>,
    pub chances: Chances,
    pub logs: Logs,
    last_number: u64,
}

/// What differs from seed to seed, beyond single decisions.
pub struct Chances {
    /// At one of so many calls, another thread goes on.
    pub switch: u32,
    /// At one of so many calls, the thread stands still for a while.
    pub stall: u32,
    /// One of so many packets is split, and as many are late, as are as many syncs.
    pub split: u32,
    /// The usual time of a packet between nodes.
    pub latency: u64,
    /// The usual time of a sync.
    pub sync: u64,
}

pub struct Process {
    pub handle: Handle,
    pub parent: i32,
    pub machine: usize,
    /// Only the simulated ones.
    pub descriptors: BTreeMap<i32, Descriptor>,
    /// The thread that has made this process by `vfork`, and goes on when it executes a program or ends.
    pub suspended: Option<i32>,
    /// For `vdso::use_page`, until that is called.
    pub clock_flag: Option<u64>,
    /// The descriptors of the files that it has written to.
    pub written: BTreeSet<u64>,
}

impl Process {
    pub fn new(handle: Handle, parent: i32, machine: usize) -> Process {
        let (descriptors, written) = Default::default();
        Process { handle, parent, machine, descriptors, suspended: None, clock_flag: None, written }
    }
}

/// The error with which Linux has a call made again after a signal.
pub const RESTART: i64 = 512;

pub struct Thread {
    pub process: i32,
    pub call: Call,
    /// When the call was made.
    pub began: u64,
    /// How far a call that waits has got. It begins at 0.
    pub phase: u8,
    /// The futex that is woken when the thread ends.
    pub exit_futex: u64,
    /// Its call has waited since it was last tried.
    pub has_waited: bool,
    pub place: Place,
    wait: Option<Wait>,
    timer: Option<(u64, u64)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Wait {
    /// A process and an address.
    Futex(i32, u64),
    /// Any change to the objects of this machine.
    Objects(usize),
    /// The end of this machine's pause.
    Resume(usize),
    ProcessEnd,
}

#[derive(Clone, Copy)]
pub enum Timer {
    Wake(i32),
    /// The next packet of this socket arrives.
    Deliver(u64),
    KeepAlive,
}

/// What becomes of a call.
pub enum Outcome {
    Return(i64),
    /// The real kernel runs it.
    Native,
    /// It is tried again after this event or at this time, whichever is first.
    Block(Option<Wait>, Option<u64>),
    /// The handler has answered it, or its process has ended.
    Handled,
}

pub fn error(number: i32) -> Outcome {
    Outcome::Return(-i64::from(number))
}

/// A call, with what every handler needs to know of its thread.
#[derive(Clone, Copy)]
pub struct Caller {
    pub call: Call,
    pub args: [u64; 6],
    pub memory: Memory,
    pub process: i32,
    pub machine: usize,
    pub began: u64,
    pub phase: u8,
}

pub struct Trace {
    hasher: DefaultHasher,
    calls: u64,
    file: Option<BufWriter<File>>,
}

impl Trace {
    pub fn add_call(&mut self, now: u64, call: &Call, result: Option<i64>) {
        (now, call.thread, call.number, result).hash(&mut self.hasher);
        self.calls += 1;
        if let Some(file) = &mut self.file {
            let (hash, Call { thread, number, args, .. }) = (self.hasher.finish(), call);
            writeln!(file, "{now} {thread} {number}({:x}) = {result:?} {hash:x}", args[0])
                .expect("the trace has room");
        }
    }

    pub fn add_bytes(&mut self, bytes: &[u8]) {
        self.hasher.write(bytes);
        if let Some(file) = &mut self.file {
            writeln!(file, "  {}", bytes.escape_ascii()).expect("the trace has room");
        }
    }

    /// The hash, and the number of calls.
    pub fn end(self) -> (u64, u64) {
        self.file.into_iter().for_each(|mut file| file.flush().expect("the trace has room"));
        (self.hasher.finish(), self.calls)
    }
}

impl Thread {
    pub fn new(process: i32, call: Call, exit_futex: u64) -> Thread {
        Thread {
            process,
            call,
            began: 0,
            phase: 0,
            exit_futex,
            has_waited: false,
            place: Place::Calling,
            wait: None,
            timer: None,
        }
    }
}

impl Kernel {
    pub fn new(seed: u64, first_process: i32, clock_page: ClockPage) -> io::Result<Kernel> {
        let (handle, mut rng) = (Handle::of(first_process)?, Rng::with_seed(seed));
        let listener = Listener::of(&handle)?;
        let mut one_of = |values: &[u64]| values[rng.usize(..values.len())];
        let chances = Chances {
            switch: one_of(&[2, 5, 30, 300]) as u32,
            stall: one_of(&[300, 3_000, 30_000]) as u32,
            split: one_of(&[10, 100, 1_000]) as u32,
            latency: one_of(&[20, 200, 2_000]) * MICROSECOND,
            sync: one_of(&[50, 500, 5_000]) * MICROSECOND,
        };
        let file = std::env::var_os("SIM_TRACE").map(File::create).transpose()?.map(BufWriter::new);
        Ok(Kernel {
            listener,
            clock_page,
            rng,
            now: 0,
            trace: Trace { hasher: DefaultHasher::new(), calls: 0, file },
            first_process,
            exit_code: None,
            processes: [(first_process, Process::new(handle, 0, 0))].into(),
            zombies: BTreeMap::new(),
            threads: BTreeMap::new(),
            runnable: Vec::new(),
            waiters: BTreeMap::new(),
            timers: [((SECOND, 0), Timer::KeepAlive)].into(),
            objects: BTreeMap::new(),
            machines: (0..Machine::COUNT).map(|_| Machine::default()).collect(),
            chances,
            logs: Logs::default(),
            last_number: 0,
        })
    }

    pub fn new_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Each order of magnitude between the two is as likely as the next.
    pub fn between(&mut self, least: u64, most: u64) -> u64 {
        (least as f64 * (most as f64 / least as f64).powf(self.rng.f64())) as u64
    }

    pub fn set_timer(&mut self, at: u64, timer: Timer) -> (u64, u64) {
        let key = (at, self.new_number());
        self.timers.insert(key, timer);
        key
    }

    pub fn thread(&mut self, id: i32) -> &mut Thread {
        self.threads.get_mut(&id).expect("threads that have ended are forgotten everywhere")
    }

    pub fn process(&mut self, id: i32) -> &mut Process {
        self.processes.get_mut(&id).expect("a process outlives its threads")
    }

    pub fn block(&mut self, id: i32, wait: Option<Wait>, until: Option<u64>) {
        let timer = until.map(|at| self.set_timer(at, Timer::Wake(id)));
        wait.into_iter().for_each(|wait| self.waiters.entry(wait).or_default().push(id));
        let thread = self.thread(id);
        (thread.wait, thread.timer) = (wait, timer);
    }

    /// The thread is then neither runnable nor waiting.
    pub fn unlist(&mut self, id: i32) {
        let thread = self.thread(id);
        let (wait, timer) = (thread.wait.take(), thread.timer.take());
        timer.map(|timer| self.timers.remove(&timer));
        if let Some(waiters) = wait.and_then(|wait| self.waiters.get_mut(&wait)) {
            waiters.retain(|waiter| *waiter != id);
        }
        self.runnable.retain(|other| *other != id);
    }

    pub fn wake(&mut self, id: i32) {
        self.unlist(id);
        self.runnable.push(id);
    }

    /// Wakes at most so many threads, and returns them.
    pub fn wake_some(&mut self, wait: Wait, most: usize) -> Vec<i32> {
        let mut woken = self.waiters.remove(&wait).unwrap_or_default();
        if woken.len() > most {
            self.waiters.insert(wait, woken.split_off(most));
        }
        woken.iter().for_each(|id| self.wake(*id));
        woken
    }

    pub fn wake_all(&mut self, wait: Wait) {
        self.wake_some(wait, usize::MAX);
    }

    /// Has the call wait until then, and go on in its next phase.
    pub fn delay(&mut self, caller: &Caller, time: u64) -> Outcome {
        self.thread(caller.call.thread).phase += 1;
        Outcome::Block(None, Some(self.now + time))
    }
}
