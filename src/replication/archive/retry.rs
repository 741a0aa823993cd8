//! Retries a request to a store, with growing pauses, while its failure may be transient.

use super::failure::{Failure, Kind};
use haypile_base::util::locked;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// How long a request that makes no progress is retried.
pub const RETRY_TIMEOUT: Duration = Duration::from_secs(300);
/// The same while the store has never been reached: most likely its address is wrong, or credentials are missing.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(5);
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Failures that end sooner are only counted: every store has them.
const REPORT_AFTER: Duration = Duration::from_secs(3);

/// What the observer of a store learns while requests are retried.
pub enum Retrying {
    /// A request has failed, and will be sent again.
    Again,
    /// It has been failing for a while, for this reason.
    Stuck(String),
    /// A request has succeeded, and none is stuck.
    Works,
}

/// What the requests to one store share.
pub struct Retries {
    observer: Box<dyn Fn(Retrying) + Send + Sync>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    was_reached: bool,
    /// Requests that are stuck.
    stuck: usize,
    succeeded: Option<Instant>,
}

/// The attempts at one request.
pub struct Attempts<'r> {
    of: &'r Retries,
    /// What it is for, in messages.
    what: &'r str,
    first_failure: Option<Instant>,
    pause: Duration,
    is_stuck: bool,
}

impl Retries {
    pub fn new(observer: impl Fn(Retrying) + Send + Sync + 'static) -> Retries {
        Retries { observer: Box::new(observer), state: Mutex::default() }
    }

    pub fn attempts<'r>(&'r self, what: &'r str) -> Attempts<'r> {
        Attempts { of: self, what, first_failure: None, pause: FIRST_PAUSE, is_stuck: false }
    }

    /// When a request has last succeeded.
    pub fn succeeded(&self) -> Option<Instant> {
        locked(&self.state).succeeded
    }
}

impl Attempts<'_> {
    /// The request has succeeded or made progress, which restarts its timeout.
    pub fn succeeded(&mut self) {
        self.leave();
        (self.first_failure, self.pause) = (None, FIRST_PAUSE);
        let mut state = locked(&self.of.state);
        (state.was_reached, state.succeeded) = (true, Some(Instant::now()));
        if state.stuck == 0 {
            (self.of.observer)(Retrying::Works);
        }
    }

    /// Returns when it is time for the next attempt, or fails if there is to be none.
    pub async fn failed(&mut self, failure: Failure) -> Result<(), Failure> {
        let failing = self.first_failure.get_or_insert_with(Instant::now).elapsed();
        locked(&self.of.state).was_reached |= failure.kind != Kind::Unreachable;
        match failure.kind {
            Kind::Missing | Kind::Exists => {
                self.succeeded();
                return Err(failure);
            }
            Kind::Unsupported | Kind::Refused => return Err(failure),
            _ if !locked(&self.of.state).was_reached && failing > FIRST_CONTACT_TIMEOUT => {
                return Err(failure);
            }
            _ if failing > RETRY_TIMEOUT => {
                let minutes = RETRY_TIMEOUT.as_secs() / 60;
                return Err(Failure::new(failure.kind, format!("{failure}; tried for {minutes} minutes")));
            }
            Kind::Unreachable | Kind::Silent | Kind::Transient => {}
        }
        (self.of.observer)(Retrying::Again);
        let was_reached = locked(&self.of.state).was_reached;
        if !self.is_stuck && was_reached && (failing > REPORT_AFTER || failure.kind == Kind::Silent) {
            self.is_stuck = true;
            let mut state = locked(&self.of.state);
            state.stuck += 1;
            if state.stuck == 1 {
                (self.of.observer)(Retrying::Stuck(format!("{}: {failure}; trying again", self.what)));
            }
        }
        // Jitter keeps nodes that the store refused together from retrying together.
        tokio::time::sleep(self.pause.mul_f64(0.5 + fastrand::f64() / 2.0)).await;
        self.pause = (2 * self.pause).min(if was_reached { PAUSE_MAX } else { FIRST_CONTACT_TIMEOUT / 5 });
        Ok(())
    }

    fn leave(&mut self) {
        if std::mem::take(&mut self.is_stuck) {
            locked(&self.of.state).stuck -= 1;
        }
    }
}

impl Drop for Attempts<'_> {
    fn drop(&mut self) {
        self.leave();
    }
}
