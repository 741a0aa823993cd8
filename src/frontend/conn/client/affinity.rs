//! Counts which core a connection's commands go to, and limits how often connections move to that core.

use haypile_base::limits;
use haypile_base::slot::CoreId;

/// Commands that are counted before a connection may move. Each move doubles the window, so that a connection
/// with changing interests soon stays where it is.
const WINDOW_COMMANDS: u32 = 256;
const WINDOW_DOUBLINGS_MAX: u32 = 12;
/// Share of a window's commands that must go to one core.
const TOWARD_PERCENT: u32 = 90;

/// Counts to which core a connection's commands go.
#[derive(Default)]
pub struct CoreAffinity {
    /// The core of the window's first command; only this one is counted. If the first command is an outlier,
    /// one window is wasted.
    core: Option<CoreId>,
    seen: u32,
    toward: u32,
    moves: u32,
}

impl CoreAffinity {
    /// Counts a command that ran on `core` (`None`: on several cores). At the end of a window, returns the
    /// core that got nearly all commands, if there is one.
    pub fn note(&mut self, core: Option<CoreId>) -> Option<CoreId> {
        if self.seen == 0 {
            self.core = core;
        }
        self.seen += 1;
        self.toward += u32::from(core == self.core);
        if self.seen < WINDOW_COMMANDS << self.moves {
            return None;
        }
        let settled = self
            .core
            .filter(|_| u64::from(self.toward) * 100 >= u64::from(self.seen) * u64::from(TOWARD_PERCENT));
        (self.seen, self.toward) = (0, 0);
        settled
    }

    pub fn moved(&mut self) {
        self.moves = (self.moves + 1).min(WINDOW_DOUBLINGS_MAX);
        (self.seen, self.toward) = (0, 0);
    }
}

/// Limits how many moves a core starts per second.
#[derive(Default)]
pub struct MoveBudget {
    second: u64,
    started: u32,
}

impl MoveBudget {
    pub fn take(&mut self, monotonic_ms: u64) -> bool {
        let second = monotonic_ms / 1000;
        if second != self.second {
            (self.second, self.started) = (second, 0);
        }
        self.started += 1;
        self.started <= limits::MOVES_PER_SECOND_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Option<CoreId> = Some(CoreId(1));
    const B: Option<CoreId> = Some(CoreId(2));

    /// What the windows return for commands on these cores, one after the other.
    fn verdicts(affinity: &mut CoreAffinity, cores: impl Iterator<Item = Option<CoreId>>) -> Vec<CoreId> {
        cores.filter_map(|core| affinity.note(core)).collect()
    }

    #[test]
    fn nearly_all_of_a_window_must_go_to_one_core() {
        let mixed = |every: usize| (0..256).map(move |at| if at % every == every - 1 { B } else { A });
        assert_eq!(verdicts(&mut CoreAffinity::default(), mixed(11)), [CoreId(1)]);
        assert_eq!(verdicts(&mut CoreAffinity::default(), mixed(9)), []);
        assert_eq!(
            verdicts(&mut CoreAffinity::default(), (0..256).map(|_| None)),
            [],
            "commands on several cores"
        );
        assert_eq!(verdicts(&mut CoreAffinity::default(), (0..255).map(|_| A)), [], "no window is full");
    }

    #[test]
    fn a_window_forgets_the_one_before() {
        let mut affinity = CoreAffinity::default();
        let cores = [A; 256].into_iter().chain([B; 256]);
        assert_eq!(verdicts(&mut affinity, cores), [CoreId(1), CoreId(2)]);
    }

    #[test]
    fn each_move_makes_the_next_dearer() {
        let mut affinity = CoreAffinity::default();
        affinity.moved();
        assert_eq!(verdicts(&mut affinity, [A; 511].into_iter()), []);
        assert_eq!(verdicts(&mut affinity, [A; 1].into_iter()), [CoreId(1)]);
        for _ in 0..100 {
            affinity.moved();
        }
        assert_eq!(
            verdicts(&mut affinity, std::iter::repeat_n(A, 1 << 20)),
            [CoreId(1)],
            "but there is an end to it"
        );
    }

    #[test]
    fn moves_of_a_second_are_counted() {
        let mut allowance = MoveBudget::default();
        let started = (0..10 * limits::MOVES_PER_SECOND_MAX).filter(|_| allowance.take(5_000)).count();
        assert_eq!(started as u32, limits::MOVES_PER_SECOND_MAX);
        assert!(allowance.take(6_000));
    }
}
