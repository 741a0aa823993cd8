//! A machine: its clocks, its disk, and the faults that it has or awaits.

use super::disk::Disk;
use super::state::{MICROSECOND, SECOND};

/// No timer of a program keeps in step with it.
const WOBBLE_SPAN: u64 = 137 * MICROSECOND;

#[derive(Default)]
pub struct Machine {
    pub clock: Clock,
    pub disk: Disk,
    /// How often its power was cut.
    pub boots: u64,
    /// From a power cut until a program is started on it.
    pub is_off: bool,
    pub is_paused: bool,
    /// A bit for each machine that its packets do not reach.
    pub unreached: u32,
    /// Until it is healed.
    pub flaky: Option<Flaky>,
    /// What each sync takes beyond the usual time.
    pub slowness: u64,
    pub starving: Option<Starving>,
    pub aim: Option<Aim>,
    /// The kill or power cut of `aim` comes before its next call.
    pub is_doomed: bool,
}

/// Connections to another machine fail just when they are used, which a fault at one moment seldom meets.
#[derive(Clone, Copy)]
pub struct Flaky {
    pub to: usize,
    /// One of so many packets meets the fault.
    pub packets: u32,
    /// Otherwise the connection is held.
    pub resets: bool,
}

/// Some threads get no CPU for a while whenever they have waited.
#[derive(Clone, Copy)]
pub struct Starving {
    /// A bit for each thread id, modulo 64.
    pub threads: u64,
    pub longest: u64,
}

/// A fault that comes with one of the next calls of some kind.
#[derive(Clone, Copy)]
pub struct Aim {
    pub target: Target,
    /// How many such calls pass before.
    pub passing: u64,
    pub effect: Effect,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Target {
    Read,
    Write,
    Sync,
    /// A file is created, renamed or removed.
    Name,
    Send,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Effect {
    Kill,
    PowerCut,
    /// The call fails with EIO.
    Error,
}

impl Machine {
    pub const COUNT: usize = 32;

    /// Counts a call, and returns whether it is to fail.
    pub fn meets(&mut self, target: Target) -> bool {
        let Some(aim) = self.aim.as_mut().filter(|aim| aim.target == target) else { return false };
        let is_hit = aim.passing == 0;
        aim.passing = aim.passing.wrapping_sub(1);
        self.is_doomed |= is_hit && aim.effect != Effect::Error;
        is_hit && aim.effect == Effect::Error
    }
}

pub struct Clock {
    /// The simulated time at which it showed `monotonic` and `wall`.
    since: u64,
    pub monotonic: u64,
    pub wall: u64,
    /// How many millionths it is fast.
    pub drift: i64,
    /// The wall clock is behind by so much in every other span of `WOBBLE_SPAN`.
    pub wobble: u64,
}

impl Default for Clock {
    fn default() -> Clock {
        // The beginning of 2027.
        Clock { since: 0, monotonic: 100 * SECOND, wall: 1_798_761_600 * SECOND, drift: 0, wobble: 0 }
    }
}

impl Clock {
    pub fn read(&self, now: u64, is_wall: bool) -> u64 {
        self.steady(now, is_wall) - if is_wall { now / WOBBLE_SPAN % 2 * self.wobble } else { 0 }
    }

    fn steady(&self, now: u64, is_wall: bool) -> u64 {
        let passed = (now - self.since) as i128;
        (passed + passed * i128::from(self.drift) / 1_000_000) as u64
            + if is_wall { self.wall } else { self.monotonic }
    }

    /// The same clock, whose fields can now be changed without changing the past.
    pub fn at(&mut self, now: u64) -> &mut Clock {
        (self.monotonic, self.wall, self.since) = (self.steady(now, false), self.steady(now, true), now);
        self
    }
}
