//! Finds out when a former source has ended the last write of a client.

use crate::common::cores::Cores;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep};

/// Scripts that only read count as writes too, and would never all have ended if new ones were not held for a moment.
const HOLD_MAX: Duration = Duration::from_millis(100);
const POLL_EVERY: Duration = Duration::from_millis(2);

#[derive(Clone, Copy, Default, PartialEq)]
enum State {
    #[default]
    Unknown,
    Waiting,
    /// For the standby with this `since_ms`.
    Quiet(u64),
}

#[derive(Default)]
pub struct Quiet(Rc<Cell<State>>);

impl Quiet {
    /// Returns `since_ms` if it is known that all writes have ended. Otherwise it starts to find out, without making the cut
    /// wait. The cores must refuse writes already.
    pub fn since(&self, cores: &Rc<Cores>, since_ms: u64) -> Option<u64> {
        if self.0.get() == State::Quiet(since_ms) {
            return Some(since_ms);
        }
        if self.0.replace(State::Waiting) != State::Waiting {
            let (state, cores) = (self.0.clone(), cores.clone());
            spawn_local(async move {
                let is_quiet = cores.quiet_ends().await.is_some() || ends_while_held(&cores).await;
                state.set(if is_quiet { State::Quiet(since_ms) } else { State::Unknown });
            });
        }
        None
    }
}

async fn ends_while_held(cores: &Cores) -> bool {
    cores.hold_writes(true).await;
    let (until, mut is_quiet) = (Instant::now() + HOLD_MAX, false);
    while !is_quiet && Instant::now() < until {
        sleep(POLL_EVERY).await;
        is_quiet = cores.quiet_ends().await.is_some();
    }
    cores.hold_writes(false).await;
    is_quiet
}
