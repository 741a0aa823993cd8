//! The time for one core. It is read at the start of a turn, and before the messages of other cores are handled.
//!
//! The wall clock gives the date and time, and an operator or NTP may set it. The monotonic clock cannot be
//! set, and is used for intervals and deadlines.
//!
//! Code gets the time as an argument, so that tests can control it.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

fn since_epoch() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is past 1970")
}

/// The monotonic clock, the same for all threads of the process. It began with the time since the epoch, so that it is
/// never 0.
#[inline]
fn steady() -> Duration {
    static START: OnceLock<(Duration, Instant)> = OnceLock::new();
    let (begun, at) = START.get_or_init(|| (since_epoch(), Instant::now()));
    *begun + at.elapsed()
}

/// Milliseconds of the monotonic clock, for threads that have no `Clock`.
pub fn steady_ms() -> u64 {
    steady().as_millis() as u64
}

/// The deadline, on the scale of `steady_ms`, of a wait of `ms` that begins now.
pub fn steady_after(ms: u64) -> u64 {
    deadline_ms(steady().as_micros() as u64, ms)
}

/// When a wait of `ms` that begins at `now_us` is over. It rounds up: as in Redis, no wait ends early.
fn deadline_ms(now_us: u64, ms: u64) -> u64 {
    now_us.div_ceil(1000).saturating_add(ms)
}

/// Milliseconds since the machine booted, including time in suspend. Used for leases and other promises to
/// other machines.
pub fn boot_ms() -> u64 {
    let since = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    since.tv_sec as u64 * 1000 + since.tv_nsec as u64 / 1_000_000
}

/// The CPU time that this thread has used. It costs a system call.
pub(crate) fn thread_cpu_nanos() -> u64 {
    let used = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    used.tv_sec as u64 * 1_000_000_000 + used.tv_nsec as u64
}

/// Milliseconds since the epoch, for threads that have no `Clock`.
pub fn now_ms() -> u64 {
    since_epoch().as_millis() as u64
}

/// The number of nodes in the cluster in the high half, and this node's rank among them in the low half.
static SHARE: AtomicU64 = AtomicU64::new(1 << u32::BITS);

/// Internal: makes `distinct_us` differ from that of the other nodes, whatever their clocks say. Each node gives only the
/// microseconds that leave its rank as the remainder.
#[doc(hidden)]
pub fn share_microseconds(rank: u32, nodes: u32) {
    assert!(rank < nodes, "a node is one of the nodes");
    SHARE.store(u64::from(nodes) << u32::BITS | u64::from(rank), Ordering::Relaxed);
}

/// Internal: microseconds since the epoch. It returns when the next one that this node may give is due, so whatever
/// happens afterwards gets another one, on any thread.
#[doc(hidden)]
pub fn distinct_us() -> u64 {
    let share = SHARE.load(Ordering::Relaxed);
    let (nodes, rank) = (share >> u32::BITS, u64::from(share as u32));
    let period = || since_epoch().as_micros() as u64 / nodes;
    let now = period();
    while period() == now {
        std::hint::spin_loop();
    }
    now * nodes + rank
}

/// A reading of the monotonic clock as one number. It is cheaper than `Instant`, for measurements taken with
/// every command.
#[derive(Clone, Copy, Debug)]
pub struct Moment(u64);

impl Moment {
    #[inline]
    pub fn now() -> Moment {
        let since = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
        Moment(since.tv_sec as u64 * 1_000_000_000 + since.tv_nsec as u64)
    }

    #[inline]
    pub(crate) fn nanos(self) -> u64 {
        self.0
    }

    /// Nanoseconds from an earlier moment to this one.
    #[inline]
    pub fn since(self, earlier: Moment) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    #[inline]
    pub fn elapsed(self) -> u64 {
        Moment::now().since(self)
    }
}

/// Wall clock and monotonic clock of a core as of the last `tick`.
#[derive(Clone, Debug)]
pub struct Clock {
    wall_us: u64,
    monotonic_us: u64,
    /// It changes only when told to.
    is_manual: bool,
}

impl Clock {
    /// A clock that follows the system time.
    pub fn system() -> Clock {
        let mut clock = Clock { wall_us: 0, monotonic_us: 0, is_manual: false };
        clock.tick();
        clock
    }

    /// A clock that changes only when told to. `now_ms` is in milliseconds since the epoch.
    pub fn manual(now_ms: u64) -> Clock {
        Clock { wall_us: now_ms * 1000, monotonic_us: 0, is_manual: true }
    }

    /// Reads the system's clocks. Does nothing on a manual clock.
    pub fn tick(&mut self) {
        if !self.is_manual {
            self.wall_us = since_epoch().as_micros() as u64;
            self.monotonic_us = steady().as_micros() as u64;
        }
    }

    /// Milliseconds since the epoch. May step back when the system time is changed.
    pub fn now_ms(&self) -> u64 {
        self.wall_us / 1000
    }

    /// Microseconds since the epoch, as for TIME.
    pub fn now_us(&self) -> u64 {
        self.wall_us
    }

    /// Microseconds of the monotonic clock, which never steps back. For intervals and latencies.
    pub fn monotonic_us(&self) -> u64 {
        self.monotonic_us
    }

    /// Milliseconds of the monotonic clock: comparable between cores, and with `steady_ms`.
    pub fn monotonic_ms(&self) -> u64 {
        self.monotonic_us / 1000
    }

    /// The deadline, on the scale of `monotonic_ms`, of a wait of `ms` that begins now.
    pub fn monotonic_after(&self, ms: u64) -> u64 {
        deadline_ms(self.monotonic_us, ms)
    }

    /// The value of `monotonic_ms` at which the wall clock will be past `wall_ms`, unless it is set
    /// meanwhile. The milliseconds of the two clocks are not aligned.
    pub fn monotonic_past(&self, wall_ms: u64) -> u64 {
        let left_us = wall_ms.saturating_add(1).saturating_mul(1000).saturating_sub(self.wall_us);
        self.monotonic_us.saturating_add(left_us).div_ceil(1000)
    }

    /// Advances both clocks of a manual clock.
    pub fn advance_ms(&mut self, ms: u64) {
        assert!(self.is_manual, "the machine's clock is not ours to move");
        self.wall_us += ms * 1000;
        self.monotonic_us += ms * 1000;
    }

    /// Sets the wall clock of a manual clock, possibly backwards; the monotonic clock is not changed.
    pub fn set_ms(&mut self, now_ms: u64) {
        assert!(self.is_manual, "the machine's clock is not ours to set");
        self.wall_us = now_ms * 1000;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn time_stands_still_within_a_turn_and_moves_with_a_tick() {
        let mut clock = Clock::system();
        let (wall, monotonic) = (clock.now_us(), clock.monotonic_us());
        std::thread::sleep(Duration::from_millis(3));
        assert_eq!((clock.now_us(), clock.monotonic_us()), (wall, monotonic));
        clock.tick();
        assert!(clock.monotonic_us() >= monotonic + 3000);
        assert!(clock.now_ms() > 1_700_000_000_000, "{} is no date of ours", clock.now_ms());
        assert!(steady_ms() >= clock.monotonic_ms() && clock.monotonic_ms().abs_diff(clock.now_ms()) < 1_000);
    }

    #[test]
    fn a_manual_clock_obeys() {
        let mut clock = Clock::manual(5_000);
        clock.tick();
        assert_eq!((clock.now_ms(), clock.monotonic_ms()), (5_000, 0));
        clock.advance_ms(250);
        assert_eq!((clock.now_ms(), clock.monotonic_ms()), (5_250, 250));
        clock.set_ms(1_000);
        assert_eq!((clock.now_us(), clock.monotonic_ms()), (1_000_000, 250));
        assert_eq!((clock.monotonic_past(1_100), clock.monotonic_past(900)), (351, 250));
    }

    #[test]
    fn no_wait_ends_early_wherever_in_a_millisecond_it_begins() {
        for (wall_us, monotonic_us) in [(7_000, 3_000), (7_999, 3_000), (7_000, 3_999), (7_999, 3_999)] {
            let clock = Clock { wall_us, monotonic_us, is_manual: true };
            for until_ms in [clock.monotonic_after(5), clock.monotonic_past(clock.now_ms() + 5)] {
                assert!((5_000..7_000).contains(&(until_ms * 1000 - monotonic_us)), "{clock:?}: {until_ms}");
            }
        }
    }
}
