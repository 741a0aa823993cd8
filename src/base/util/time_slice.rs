//! Bounds how long a core works for one client while others wait.
//!
//! A slice is counted in steps, and any pause is only one step. So a core that has merely lost its CPU for a while does
//! not break off a short pipeline.

use super::fast_paths::FastPath;
use crate::clock::Moment;
use crate::limits::pacing::{SLICE_STEP_NANOS, SLICE_STEPS};

#[derive(Default)]
pub struct TimeSlice {
    /// When the current step ends. 0 before the slice has begun.
    until_nanos: u64,
    steps: u8,
    polls: u32,
}

impl TimeSlice {
    #[inline]
    pub fn begin(now: Moment) -> TimeSlice {
        TimeSlice { until_nanos: now.nanos() + SLICE_STEP_NANOS, steps: 1, polls: 0 }
    }

    #[inline]
    pub fn is_over(&mut self, now: Moment) -> bool {
        now.nanos() >= self.until_nanos && self.end_step(now)
    }

    /// Like `is_over`, for callers that do not know the time. While commands are quick, the clock is read only for
    /// some.
    #[inline]
    pub fn poll(&mut self) -> bool {
        self.polls += 1;
        (self.polls % 4 == 2 || self.steps > 1) && self.is_over(Moment::now())
    }

    #[cold]
    fn end_step(&mut self, now: Moment) -> bool {
        if !FastPath::TimeSlices.is_on() {
            self.until_nanos = u64::MAX;
        } else if self.steps == SLICE_STEPS {
            return true;
        } else {
            (self.until_nanos, self.steps) = (now.nanos() + SLICE_STEP_NANOS, self.steps + 1);
        }
        false
    }
}
