//! Whether a node is overloaded: its commands usually wait long, and those of other nodes do not. Pure.
//!
//! The cause may be other processes, a CPU quota, or clients. It may also be the work of the node's slots, which would
//! follow them to any other node. Only a hand-over can tell, so slots that have overloaded two nodes stay where they are.

use crate::health::Health;
use std::collections::VecDeque;

/// A node is slow if most probes of the window have waited this long.
const SLOW_MS: u64 = 25;
const PROBES_MIN: usize = 7;
const WINDOW_MS: u64 = 10_000;
/// Another node does better if it waits at most 1/N as long.
const BETTER_PARTS: u64 = 4;
/// By then the probes show what new slots cost.
const NEW_FOR_MS: u64 = 15_000;
/// A node may seem well only because it has no slots. So each overload that follows another within `RELAPSE_MS` counts
/// twice as long after its end, up to this time.
const HOLD_MAX_MS: u64 = 640_000;
const RELAPSE_MS: u64 = 3_600_000;

#[derive(Debug, Default)]
pub struct Overload {
    /// When each probe has ended, and how long it had waited.
    probes: VecDeque<(u64, u64)>,
    /// The node counts as overloaded until then. None: it never has.
    until_ms: Option<u64>,
    hold_ms: u64,
    gained_slots_ms: u64,
    /// Its slots may have overloaded their last primary, and this node has not yet been well with them.
    suspects_slots: bool,
}

impl Overload {
    pub fn note_probe(&mut self, delay_ms: u64, now_ms: u64) {
        self.probes.push_back((now_ms, delay_ms));
        // The longer probes wait, the fewer end within the window.
        while self.probes.len() > PROBES_MIN && self.probes[0].0 + WINDOW_MS <= now_ms {
            self.probes.pop_front();
        }
    }

    /// The median of the recent probes.
    pub fn delay_ms(&self) -> u64 {
        let mut delays: Vec<u64> = self.probes.iter().map(|(_, delay_ms)| *delay_ms).collect();
        delays.sort_unstable();
        delays.get(delays.len() / 2).copied().unwrap_or(0)
    }

    pub fn is_slow(&self) -> bool {
        self.probes.len() >= PROBES_MIN && self.delay_ms() >= SLOW_MS
    }

    /// Must be called about once a second.
    pub fn note_slots(&mut self, has_gained: bool, another_stalls: bool, now_ms: u64) {
        if has_gained {
            self.gained_slots_ms = now_ms;
        }
        if now_ms < self.gained_slots_ms + NEW_FOR_MS {
            self.suspects_slots |= another_stalls || has_gained && self.was_recent(now_ms);
        } else {
            self.suspects_slots &= self.is_slow();
        }
    }

    /// Compares a node that `is_slow` with the others. `cores_work`: a core has had most of a CPU.
    pub fn compare(&mut self, own: &Health, others: &[Health], cores_work: bool, now_ms: u64) {
        let better = others.iter().filter(|other| does_better(other, own)).count();
        if 2 * better <= others.len() {
            return;
        }
        if !self.is_on(now_ms) {
            // With several nodes out, the rest would be overloaded next.
            if others.iter().any(|other| other.impairment.is_some()) || cores_work && self.suspects_slots {
                return;
            }
            self.hold_ms =
                if self.was_recent(now_ms) { HOLD_MAX_MS.min(2 * self.hold_ms) } else { WINDOW_MS };
        }
        self.until_ms = Some(now_ms + self.hold_ms);
    }

    pub fn is_on(&self, now_ms: u64) -> bool {
        self.until_ms.is_some_and(|until_ms| now_ms < until_ms)
    }

    fn was_recent(&self, now_ms: u64) -> bool {
        self.until_ms.is_some_and(|until_ms| now_ms < until_ms + RELAPSE_MS)
    }
}

/// Whether commands would wait far less on the other node than on one that is slow.
pub fn does_better(other: &Health, own: &Health) -> bool {
    own.delay_ms >= SLOW_MS
        && BETTER_PARTS * other.delay_ms <= own.delay_ms
        && BETTER_PARTS * other.stalled_ms <= own.stalled_ms
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::Impairment;

    struct Node {
        overload: Overload,
        now_ms: u64,
    }

    fn waits(delay_ms: u64) -> Health {
        Health { delay_ms, ..Health::default() }
    }

    impl Node {
        fn new() -> Node {
            Node { overload: Overload::default(), now_ms: 1_000_000 }
        }

        /// Returns whether it is overloaded at the end.
        fn runs(&mut self, seconds: u64, delay_ms: u64, others: &[Health], cores_work: bool) -> bool {
            for _ in 0..seconds {
                self.now_ms += 1_000;
                self.overload.note_probe(delay_ms, self.now_ms);
                self.overload.note_slots(false, false, self.now_ms);
                if self.overload.is_slow() {
                    self.overload.compare(&waits(self.overload.delay_ms()), others, cores_work, self.now_ms);
                }
            }
            self.overload.is_on(self.now_ms)
        }
    }

    #[test]
    fn only_a_node_that_is_far_slower_than_most_others_is_overloaded() {
        let is_overloaded =
            |seconds, delay_ms, others: [Health; 2]| Node::new().runs(seconds, delay_ms, &others, false);
        assert!(is_overloaded(10, 40, [waits(1), waits(10)]));
        assert!(!is_overloaded(3, 40, [waits(1), waits(1)]), "it is too early to tell");
        assert!(!is_overloaded(60, 20, [waits(0), waits(0)]));
        assert!(!is_overloaded(60, 40, [waits(1), waits(20)]));
        assert!(!is_overloaded(60, 40, [waits(1), Health { stalled_ms: 2_000, ..waits(1) }]));
        let impaired = Health { impairment: Some(Impairment::Stalls), ..waits(1) };
        assert!(!is_overloaded(60, 40, [waits(1), impaired]), "one node at a time hands over");
    }

    #[test]
    fn a_node_is_slow_however_few_probes_it_answers() {
        let mut overload = Overload::default();
        (1..=10).for_each(|n| overload.note_probe(2_000, n * 3_000));
        assert!(overload.is_slow());
    }

    #[test]
    fn slots_that_overload_their_next_primary_too_stay_there() {
        let (mut node, others) = (Node::new(), [waits(1), waits(1)]);
        node.overload.note_slots(true, true, node.now_ms);
        assert!(!node.runs(600, 40, &others, true));
        assert!(node.runs(10, 40, &others, false), "a core that gets no CPU is another matter");

        let mut node = Node::new();
        node.overload.note_slots(true, true, node.now_ms);
        assert!(!node.runs(20, 1, &others, true));
        assert!(node.runs(10, 40, &others, true), "it has been well with them");
        assert!(!node.runs(30, 1, &others, false));
        node.overload.note_slots(true, false, node.now_ms);
        assert!(!node.runs(600, 40, &others, true), "the rebalancing has brought them back");
    }

    #[test]
    fn a_node_that_is_slow_even_without_slots_stays_overloaded() {
        let mut node = Node::new();
        node.overload.note_slots(true, false, node.now_ms);
        assert!(node.runs(600, 40, &[waits(1), waits(1)], true));
    }

    #[test]
    fn each_relapse_keeps_a_node_out_for_twice_as_long() {
        let (mut node, others) = (Node::new(), [waits(1), waits(1)]);
        let seconds_out = |node: &mut Node| {
            assert!(node.runs(20, 40, &others, false));
            (1..).find(|_| !node.runs(1, 1, &others, false)).unwrap()
        };
        let all = [(); 8].map(|()| seconds_out(&mut node));
        assert_eq!(all.map(|seconds: u64| seconds - 5), [10, 20, 40, 80, 160, 320, 640, 640]);
        node.runs(4_000, 1, &others, false);
        assert_eq!(seconds_out(&mut node), 15);
    }
}
