//! Judges what clients have seen of one key: whether there is an order of the operations, each at one moment between its
//! begin and its end, that gives every one its result.
//!
//! The search is Wing and Gong's, with a memory of what was tried. Must not know how the operations came about.

use std::collections::HashSet;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Set(i64),
    /// Answered with the sum.
    Add(i64),
    Get,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// What it was answered. A `Set` is answered nothing.
    Answered(Option<i64>),
    /// It took place at any time after its begin, or never.
    Unknown,
}

#[derive(Clone, Debug)]
pub struct Operation {
    pub action: Action,
    pub outcome: Outcome,
    /// By one clock for all operations.
    pub begin: u64,
    pub end: u64,
}

impl Operation {
    fn is_answered(&self) -> bool {
        self.outcome != Outcome::Unknown
    }

    /// The value after it, if its outcome fits the value before it.
    fn apply(&self, before: Option<i64>) -> Option<Option<i64>> {
        let (after, said) = match self.action {
            Action::Set(value) => (Some(value), None),
            Action::Add(more) => {
                let sum = before.unwrap_or(0) + more;
                (Some(sum), Some(sum))
            }
            Action::Get => (before, before),
        };
        let fits = self.outcome == Outcome::Unknown || self.outcome == Outcome::Answered(said);
        fits.then_some(after)
    }
}

/// How far an order has come: which operations it has, by their numbers, and the value then.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Tried {
    done: Vec<u64>,
    value: Option<i64>,
}

impl Tried {
    fn has(&self, at: usize) -> bool {
        self.done[at / 64] >> (at % 64) & 1 == 1
    }

    fn with(&self, at: usize, value: Option<i64>) -> Tried {
        let mut done = self.done.clone();
        done[at / 64] |= 1 << (at % 64);
        Tried { done, value }
    }
}

/// More steps than any history of the tests needs: a test that needs more must make its histories shorter.
const STEPS_MAX: usize = 3_000_000;

/// Searches an order for the operations on one key, which begins without a value.
///
/// # Errors
/// There is none: how far the best attempt has come, and what could not follow.
pub fn check(history: &[Operation]) -> Result<(), String> {
    // What was not answered and changes nothing says nothing.
    let says = |of: &&Operation| of.is_answered() || of.action != Action::Get;
    let mut all: Vec<&Operation> = history.iter().filter(says).collect();
    all.sort_by_key(|of| of.begin);
    let answered = all.iter().filter(|of| of.is_answered()).count();
    let count = |tried: &Tried| (0..all.len()).filter(|at| tried.has(*at) && all[*at].is_answered()).count();
    let first = Tried { done: vec![0; all.len().div_ceil(64)], value: None };
    let (mut open, mut seen, mut best) = (vec![first.clone()], HashSet::new(), (0, first));
    while let Some(tried) = open.pop() {
        let done = count(&tried);
        if done == answered {
            return Ok(());
        }
        if done > best.0 {
            best = (done, tried.clone());
        }
        for next in successors(&all, &tried) {
            if seen.insert(next.clone()) {
                open.push(next);
            }
        }
        assert!(seen.len() < STEPS_MAX, "this history is too long to be judged: {} operations", all.len());
    }
    Err(told(&all, &best.1))
}

/// What may come next: operations that have begun before any of the missing ones has ended.
fn successors(all: &[&Operation], tried: &Tried) -> Vec<Tried> {
    let mut next = Vec::new();
    for at in candidates(all, tried) {
        let Some(value) = all[at].apply(tried.value) else { continue };
        if all[at].action == Action::Get {
            // It changes nothing, so it may as well be the next.
            return vec![tried.with(at, value)];
        }
        next.push(tried.with(at, value));
    }
    // The last one is tried first: what was answered, and of that what has begun first.
    next.reverse();
    next
}

fn candidates(all: &[&Operation], tried: &Tried) -> Vec<usize> {
    let (mut first_end, mut found) = (u64::MAX, Vec::new());
    for (at, operation) in all.iter().enumerate() {
        if operation.begin > first_end {
            break;
        }
        if !tried.has(at) {
            found.push(at);
            if operation.is_answered() {
                first_end = first_end.min(operation.end);
            }
        }
    }
    found.retain(|at| all[*at].begin <= first_end);
    found.sort_by_key(|at| !all[*at].is_answered());
    found
}

fn told(all: &[&Operation], best: &Tried) -> String {
    let missing: Vec<String> = candidates(all, best).into_iter().map(|at| format!("{:?}", all[at])).collect();
    let before = (0..all.len()).filter(|at| best.has(*at)).rev().take(12).collect::<Vec<_>>();
    let before: Vec<String> = before.into_iter().rev().map(|at| format!("{:?}", all[at])).collect();
    let (value, before, missing) = (best.value, before.join("\n  "), missing.join("\n  "));
    format!("after\n  {before}\nthe value is {value:?}, and none of these can follow:\n  {missing}")
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNKNOWN: Outcome = Outcome::Unknown;

    fn said(value: i64) -> Outcome {
        Outcome::Answered(Some(value))
    }

    fn holds(history: &[(Action, Outcome, u64, u64)]) -> bool {
        let of = |(action, outcome, begin, end): &_| Operation {
            action: *action,
            outcome: *outcome,
            begin: *begin,
            end: *end,
        };
        check(&history.iter().map(of).collect::<Vec<_>>()).is_ok()
    }

    #[test]
    fn right_histories_have_an_order() {
        use Action::*;
        let done = Outcome::Answered(None);
        assert!(holds(&[]));
        assert!(holds(&[
            (Get, done, 0, 1),
            (Set(5), done, 2, 3),
            (Add(2), said(7), 4, 5),
            (Get, said(7), 6, 7)
        ]));
        // Two writes at once: readers may see them in either order, and the first before it is answered.
        for last in [1, 2] {
            let first = 3 - last;
            assert!(holds(&[
                (Set(1), done, 0, 10),
                (Set(2), done, 0, 10),
                (Get, said(first), 1, 2),
                (Get, said(last), 3, 4),
                (Get, said(last), 11, 12),
            ]));
        }
        // A write of which nobody knows whether it took place may do that much later, or never.
        assert!(holds(&[
            (Set(1), done, 0, 1),
            (Set(2), UNKNOWN, 2, 3),
            (Get, said(1), 9, 10),
            (Get, said(2), 11, 12)
        ]));
        assert!(holds(&[(Add(1), UNKNOWN, 0, 1), (Add(1), UNKNOWN, 0, 1), (Add(1), said(2), 2, 3)]));
    }

    #[test]
    fn wrong_histories_have_none() {
        use Action::*;
        let done = Outcome::Answered(None);
        let lost = [(Set(1), done, 0, 1), (Get, done, 2, 3)];
        let stale = [(Set(1), done, 0, 1), (Set(2), done, 2, 3), (Get, said(1), 4, 5)];
        let back = [(Set(1), done, 0, 1), (Set(2), done, 2, 9), (Get, said(2), 3, 4), (Get, said(1), 5, 6)];
        let doubled = [(Add(1), said(1), 0, 1), (Add(1), UNKNOWN, 2, 3), (Get, said(3), 4, 5)];
        let two_primaries = [(Add(1), said(1), 0, 5), (Add(1), said(1), 1, 6)];
        let early = [(Get, said(1), 0, 1), (Set(1), UNKNOWN, 2, 3)];
        for wrong in [&lost[..], &stale, &back, &doubled, &two_primaries, &early] {
            assert!(!holds(wrong), "{wrong:?}");
        }
    }

    /// Histories of a real register, and the same with one answer changed.
    #[test]
    fn one_wrong_answer_among_many_is_found() {
        let mut random = fastrand::Rng::with_seed(5);
        for _ in 0..50 {
            let (mut value, mut history, mut unknown) = (None, Vec::new(), 0);
            for moment in 0..300 {
                let action = match random.u8(0..4) {
                    0 => Action::Set(random.i64(1000..1_000_000)),
                    1 => Action::Add(1),
                    _ => Action::Get,
                };
                // It takes place at ten times the moment. Others begin and end around that.
                let (begin, end) =
                    (moment * 10 - random.u64(0..40).min(moment * 10), moment * 10 + random.u64(0..40));
                let is_unknown = unknown < 8 && random.u8(0..30) == 0;
                unknown += u8::from(is_unknown);
                let open = Operation { action, outcome: UNKNOWN, begin, end };
                if is_unknown && random.bool() {
                    history.push(open);
                    continue;
                }
                value = open.apply(value).expect("anything fits it");
                let told = if matches!(action, Action::Set(_)) { None } else { value };
                let outcome = if is_unknown { UNKNOWN } else { Outcome::Answered(told) };
                history.push(Operation { outcome, ..open });
            }
            check(&history).expect("it is right");
            let reads: Vec<usize> =
                (0..300).filter(|at| matches!(history[*at].outcome, Outcome::Answered(Some(_)))).collect();
            let wrong = reads[random.usize(0..reads.len())];
            history[wrong].outcome = said(-1);
            let why = check(&history).expect_err("nobody wrote that");
            assert!(why.contains("Answered(Some(-1))"), "{why}");
        }
    }
}
