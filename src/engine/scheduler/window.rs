//! Bounds how many commands of a kind run at once, by the length of their replies.
//!
//! That length is not known beforehand. So, like TCP's, the window starts small, grows with every short reply, and
//! shrinks when it is not used. After a long reply it shrinks to what fits the bound.

use haypile_base::limits;
use std::collections::VecDeque;

/// The length that is assumed while no reply has been seen.
const UNKNOWN_BYTES: usize = 2 << 20;
/// The window grows by half whenever no command has ended for this long: those in it may wait for a latch, or be slow.
const OPENS_MS: u64 = 100;
const SHRINKS_MS: u64 = 1000;

/// `T` identifies a command that waits.
pub struct Window<T> {
    pub(super) max_bytes: usize,
    size: usize,
    running: usize,
    /// When a command last ended, or the window last grew without that.
    changed_ms: u64,
    /// The most that have run at once since `peak_ms`.
    peak: usize,
    peak_ms: u64,
    /// The last reply was long.
    was_long: bool,
    /// With the time since which each waits.
    waiting: VecDeque<(T, u64)>,
}

impl<T> Default for Window<T> {
    fn default() -> Window<T> {
        Window::new(usize::MAX / 4)
    }
}

impl<T> Window<T> {
    /// `max_bytes` is what the replies of the commands that run at once should take.
    pub fn new(max_bytes: usize) -> Window<T> {
        let (running, changed_ms, peak, peak_ms, was_long, waiting) = Default::default();
        Window {
            max_bytes,
            size: first_size(max_bytes),
            running,
            changed_ms,
            peak,
            peak_ms,
            was_long,
            waiting,
        }
    }

    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Adds a command, which may start when `next` returns it.
    pub fn push(&mut self, id: T, now_ms: u64) {
        if now_ms >= self.peak_ms + SHRINKS_MS {
            let used = if now_ms >= self.peak_ms + 2 * SHRINKS_MS { self.running } else { self.peak };
            self.size = self.size.min(first_size(self.max_bytes).max(2 * used));
            (self.peak, self.peak_ms) = (self.running, now_ms);
        }
        self.waiting.push_back((id, now_ms));
    }

    /// The next command that may start. `end` must follow. `wait_ms`: see `Context::memory_wait_ms`.
    pub fn next(&mut self, wait_ms: u64, now_ms: u64) -> Option<T> {
        let (_, since_ms) = self.waiting.front()?;
        if self.was_long && now_ms < since_ms + wait_ms {
            return None;
        }
        if self.running >= self.size {
            if now_ms < self.changed_ms + OPENS_MS {
                return None;
            }
            self.size = self.running + self.running.div_ceil(2);
        }
        (self.running, self.changed_ms) = (self.running + 1, now_ms);
        self.peak = self.peak.max(self.running);
        self.waiting.pop_front().map(|(id, _)| id)
    }

    /// A command has ended with a reply of this length. None: it was dropped without running.
    pub fn end(&mut self, reply_bytes: Option<usize>, now_ms: u64) {
        self.running -= 1;
        if let Some(bytes) = reply_bytes {
            self.size = (self.size + 1).min(self.max_bytes / bytes.max(1)).max(1);
            (self.was_long, self.changed_ms) = (bytes >= limits::REPLY_SHARE_MIN_BYTES, now_ms);
        }
    }
}

fn first_size(max_bytes: usize) -> usize {
    (max_bytes / UNKNOWN_BYTES).max(2)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: usize = 1 << 20;

    fn started(window: &mut Window<usize>, wait_ms: u64, now_ms: u64) -> usize {
        std::iter::from_fn(|| window.next(wait_ms, now_ms)).count()
    }

    #[test]
    fn short_replies_open_the_window_and_long_ones_and_idleness_close_it() {
        let mut window = Window::new(MAX);
        (0..14).for_each(|id| window.push(id, 0));
        for expected in [2, 4, 8] {
            assert_eq!(started(&mut window, 2000, 0), expected);
            (0..expected).for_each(|_| window.end(Some(100), 0));
        }
        (0..14).for_each(|id| window.push(id, 5000));
        assert_eq!(started(&mut window, 0, 5000), 2);
        (0..2).for_each(|_| window.end(Some(10 * MAX), 5000));
        assert_eq!(started(&mut window, 2000, 5000), 0);
        assert_eq!(started(&mut window, 2000, 7000), 1);
    }

    #[test]
    fn commands_that_do_not_end_hold_up_the_others_only_briefly() {
        let mut window = Window::new(MAX);
        (0..1000).for_each(|id| window.push(id, 0));
        let all: usize = (0..17).map(|tick| started(&mut window, 0, tick * OPENS_MS)).sum();
        assert_eq!(all, 1000);
    }
}
