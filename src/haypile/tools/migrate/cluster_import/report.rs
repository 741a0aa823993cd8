//! Prints the progress and the problems of an import.

use super::shared::{Phase, Shared, SourceState};
use crate::tools::operator::Problem;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// When the first progress line is due. The interval then doubles, up to a limit.
const FIRST: Duration = Duration::from_secs(10);
const EVERY_MAX: Duration = Duration::from_secs(120);

#[derive(Default)]
struct Reported {
    address: String,
    /// How many keys the source had at the start.
    keys: u64,
    phase: Phase,
    copies: u64,
    problem: Problem,
    remarks: BTreeSet<String>,
}

pub struct Reporter {
    sources: Vec<Reported>,
    problem: Problem,
    due: Instant,
    every: Duration,
}

impl Reporter {
    /// `sources` has the address and the number of keys of each source.
    pub fn new(sources: Vec<(String, u64)>) -> Reporter {
        let told = |(address, keys)| Reported { address, keys, ..Reported::default() };
        let sources = sources.into_iter().map(told).collect();
        Reporter { sources, problem: Problem::default(), due: Instant::now() + FIRST, every: FIRST }
    }

    /// Prints a problem of the cluster, unless it is the same as last time.
    pub fn report_problem(&mut self, why: &str) {
        self.problem.report("the cluster", why);
    }

    pub fn report(&mut self, shared: &Shared) {
        let is_due = Instant::now() > self.due;
        if is_due {
            self.every = (2 * self.every).min(EVERY_MAX);
            self.due = Instant::now() + self.every;
        }
        for (told, state) in self.sources.iter_mut().zip(shared.all()) {
            told.report(&state, is_due);
        }
    }
}

impl Reported {
    fn report(&mut self, state: &SourceState, is_due: bool) {
        let address = &self.address;
        self.problem.report(address, &state.problem);
        for remark in &state.remarks {
            if self.remarks.insert(remark.clone()) {
                eprintln!("haypile: {address}: {remark}");
            }
        }
        let (before, copies) = (self.phase, self.copies);
        (self.phase, self.copies) = (state.phase, state.copies);
        if copies != state.copies {
            println!("{address}: copying about {} keys", self.keys);
        }
        match state.phase {
            Phase::Copying if is_due => println!("{address}: {} of about {} keys", state.keys, self.keys),
            Phase::Streaming if before != Phase::Streaming || copies != state.copies => {
                println!("{address}: {} keys are copied; now what was written since", state.keys);
            }
            Phase::Streaming if is_due && !state.is_caught_up() => {
                let behind = state.behind.unwrap_or_default().as_secs();
                println!("{address}: {behind} seconds behind");
            }
            _ => {}
        }
    }
}
