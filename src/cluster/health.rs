//! Whether a node that answers can also serve. Pure.

use crate::map::all_as_text;
use haypile_base::slot::set::TableSlots;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::fmt;

/// What a node answers until it knows which data it has.
pub const STARTING: &str = dial::refusal::STARTING;

/// A shorter delay of the process is no stall.
const STALL_MIN_MS: u64 = 250;
/// A node stalls if it has stood still so often, and for so long in all, within the window. One stall is over when the
/// node notices it, so nothing would be gained by handing over.
const STALLS_MIN: usize = 3;
const STALLED_MIN_MS: u64 = 3_000;
const WINDOW_MS: u64 = 10_000;

/// Why a node makes a bad primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Impairment {
    FullDisk,
    Stalls,
}

impl fmt::Display for Impairment {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Impairment::FullDisk => "has a full disk",
            Impairment::Stalls => "keeps stalling",
        })
    }
}

/// What a node says of itself at this moment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// The slots to which a write would succeed there.
    #[serde(with = "all_as_text")]
    pub writable: TableSlots,
    pub impairment: Option<Impairment>,
    /// For how long it has lately stood still.
    pub stalled_ms: u64,
    /// How long a command usually waits until a core takes it.
    #[serde(default)]
    pub delay_ms: u64,
}

/// The times for which a process, one of its cores or its disk has lately stood still.
#[derive(Debug, Default)]
pub struct Stalls {
    /// When each has ended, and its length.
    recent: VecDeque<(u64, u64)>,
    /// The node counts as stalling until then.
    until_ms: u64,
}

impl Stalls {
    /// A timer, a core or a sync was `late_ms` too late.
    pub fn note(&mut self, late_ms: u64, now_ms: u64) {
        self.recent.retain(|(ended_ms, _)| now_ms < ended_ms + WINDOW_MS);
        if late_ms >= STALL_MIN_MS {
            self.recent.push_back((now_ms, late_ms));
        }
        if self.recent.len() >= STALLS_MIN && self.total_ms() >= STALLED_MIN_MS {
            self.until_ms = now_ms + WINDOW_MS;
        }
    }

    pub fn total_ms(&self) -> u64 {
        self.recent.iter().map(|(_, length_ms)| length_ms).sum()
    }

    pub fn are_frequent(&self, now_ms: u64) -> bool {
        now_ms < self.until_ms
    }
}

/// Whether the node with the first total clearly stalls more than the other. Nodes that suffer alike cross the threshold
/// at different moments, and must not pass their slots around.
pub fn stalls_more(total_ms: u64, other_total_ms: u64) -> bool {
    total_ms > 2 * other_total_ms
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After `count` stalls of this length, one in each period.
    fn after(count: u64, length_ms: u64, period_ms: u64) -> (Stalls, u64) {
        let mut stalls = Stalls::default();
        (1..=count).for_each(|n| stalls.note(length_ms, n * period_ms));
        (stalls, count * period_ms)
    }

    #[test]
    fn only_a_node_that_often_stands_still_for_long_is_stalling() {
        let is_stalling = |(stalls, now_ms): (Stalls, u64)| stalls.are_frequent(now_ms);
        assert!(is_stalling(after(3, 2_000, 2_200)) && is_stalling(after(10, 300, 600)));
        assert!(!is_stalling(after(1, 60_000, 60_000)), "it was suspended once");
        assert!(!is_stalling(after(100, 2_000, 6_000)) && !is_stalling(after(100, 300, 2_000)));
        assert!(!is_stalling(after(1_000, 100, 200)), "a busy machine delays timers a little");
    }

    #[test]
    fn a_node_has_recovered_only_after_a_quiet_time() {
        let (mut stalls, now_ms) = after(3, 2_000, 2_200);
        assert!(stalls_more(stalls.total_ms(), 0));
        assert!(!stalls_more(stalls.total_ms(), 4_000), "the other has had two such stalls");
        stalls.note(0, now_ms + WINDOW_MS - 1);
        assert!(stalls.are_frequent(now_ms + WINDOW_MS - 1));
        stalls.note(0, now_ms + WINDOW_MS);
        assert!(!stalls.are_frequent(now_ms + WINDOW_MS) && stalls.total_ms() == 0);
    }
}
