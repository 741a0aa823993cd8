//! What the functions of the library know of the current run, and how it is ended from outside.

use super::raised::{Raised, SourceLine, running_at};
use haypile_base::limits;
use mlua::{Error, Lua, Result, VmState};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

/// Values between two checks of `Kill` while a result is built.
const STEPS_PER_CHECK: u32 = 1_000;

/// Up to this size, what is made for a script does not count against its memory.
const SMALL_BYTES: usize = 4096;

/// How a running script can be ended from outside.
#[derive(Clone, Debug, Default)]
pub struct Kill {
    pub requested: Arc<AtomicBool>,
    pub deadline: Option<Instant>,
}

/// Why a script must not go on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    Stopped,
    Killed,
    TimedOut,
}

#[derive(Default)]
pub struct RunState {
    /// The script has chosen RESP3 for replies.
    pub resp3: Cell<bool>,
    pub ended: Cell<Option<Ended>>,
    /// Where the script was when it was ended.
    pub ended_at: RefCell<Option<SourceLine>>,
    kill: RefCell<Kill>,
    /// The limit of Lua's memory, and of one result outside of it.
    bytes_max: usize,
    steps: Cell<u32>,
}

impl RunState {
    pub fn new(bytes_max: usize) -> Rc<RunState> {
        Rc::new(RunState { bytes_max, ..RunState::default() })
    }

    pub fn begin(&self, kill: &Kill) {
        self.resp3.set(false);
        self.ended.set(None);
        self.ended_at.take();
        self.kill.borrow_mut().clone_from(kill);
    }

    /// Gives the run a deadline, since untrue replies may make it loop for ever (`Host::is_trial`).
    pub(super) fn limit_trial(&self) {
        self.kill.borrow_mut().deadline.get_or_insert_with(|| Instant::now() + limits::SCRIPT_KEY_SEARCH_MAX);
    }

    /// To be called for each value of a result that grows in Rust: a small table can contain itself many times over.
    ///
    /// # Errors
    /// The result is too large, or the script must not go on.
    pub fn made(&self, bytes: usize) -> Result<()> {
        if bytes > self.bytes_max {
            return Err(Error::MemoryError(String::new()));
        }
        self.steps.set(self.steps.get().wrapping_add(1));
        if self.steps.get().is_multiple_of(STEPS_PER_CHECK) { self.check_limits() } else { Ok(()) }
    }

    /// Has values made in Lua's memory of this many bytes of text. Where a limit may stop that, mlua makes each of them in
    /// a call of its own, which costs more than the value.
    pub fn make<T>(&self, lua: &Lua, bytes: usize, make: impl FnOnce() -> Result<T>) -> Result<T> {
        if bytes > SMALL_BYTES {
            return make();
        }
        lua.set_memory_limit(0)?;
        let made = make();
        lua.set_memory_limit(self.bytes_max)?;
        made
    }

    /// For Lua to call now and then.
    pub fn hook(&self, lua: &Lua) -> Result<VmState> {
        let looked = self.check_limits();
        if looked.is_err() && self.ended_at.borrow().is_none() {
            self.ended_at.replace(running_at(lua));
        }
        looked.map(|()| VmState::Continue)
    }

    fn check_limits(&self) -> Result<()> {
        let kill = self.kill.borrow();
        if self.ended.get().is_none() {
            if kill.requested.load(Ordering::Relaxed) {
                self.ended.set(Some(Ended::Killed));
            } else if kill.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                self.ended.set(Some(Ended::TimedOut));
            }
        }
        if self.ended.get().is_some() { Err(Raised::End.into()) } else { Ok(()) }
    }
}
