//! Takes threads that have long been waiting out of the real kernel's list of calls, which it searches twice for each call.
//! With the idle threads of six nodes in that list, the search takes more time than the nodes do.
//!
//! Such a thread is stopped by ptrace, and makes the same call again when it is to get its answer. It runs no code of its own
//! in between, so the course of a simulation is the same.

use super::state::{Kernel, RESTART};
use super::sys::{self, Call};

/// A thread is parked if it has made no call between two looks, which are so many steps apart.
pub const LOOK_EVERY: u64 = 4_000;

/// Where a thread is in the real kernel.
#[derive(Clone, Copy, PartialEq)]
pub enum Place {
    /// Its call is answered. The parent of a `vfork` stays here for some steps.
    Running,
    Calling,
    /// As `Calling`, since before the last look.
    Idle,
    Parked,
}

impl Kernel {
    pub fn park_idle_threads(&mut self) -> Result<(), String> {
        // The first thread of a process takes its signals, and only its parent may wait for its end.
        let of_nodes = self
            .threads
            .iter_mut()
            .filter(|(id, of)| **id != of.process && self.processes[&of.process].machine > 0);
        for (&id, thread) in of_nodes {
            match thread.place {
                Place::Calling => thread.place = Place::Idle,
                // Where ptrace is forbidden or a debugger has the thread, the simulation is only slower.
                Place::Idle if sys::interrupt(id).is_ok() => {
                    let stopped =
                        self.listener.answer(&thread.call, Some(-RESTART)).and_then(|()| sys::await_stop(id));
                    stopped.map_err(|error| format!("parking thread {id}: {error}"))?;
                    thread.place = Place::Parked;
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// The thread's call, as the real kernel knows it now.
    pub fn unpark(&mut self, id: i32) -> Call {
        if self.thread(id).place == Place::Parked {
            sys::detach(id).expect("it is stopped");
            let again =
                std::iter::repeat_with(|| self.listener.receive()).flatten().next().expect("that never ends");
            let thread = self.thread(id);
            assert_eq!((again.thread, again.number, again.args), (id, thread.call.number, thread.call.args));
            (thread.call, thread.place) = (again, Place::Calling);
        }
        self.thread(id).call
    }

    /// A process has not ended until its tracer has waited for its parked threads.
    pub fn has_ended(&mut self, process: i32, wait_ms: i32) -> bool {
        let parked = self.threads.iter().filter(|(_, of)| of.process == process && of.place == Place::Parked);
        parked.for_each(|(id, _)| sys::reap(*id));
        self.process(process).handle.has_ended(wait_ms)
    }
}
