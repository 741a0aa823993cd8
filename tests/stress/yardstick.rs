//! Measures the search: how soon does it find the past faults that the patches in `yardstick/` put back?
//!
//! Seeds run with all faults that are not found yet. A fault counts as found when a case that has failed also fails with
//! that fault alone, and passes without it.

use crate::case::Case;
use crate::plan::{Catalog, case_of};
use crate::run::run;
use crate::variables::{in_parallel, number, put_back};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Without the other faults a case takes another course, so it gets several chances.
const SCHEDULES: u64 = 3;

/// Halves the faults of a case that fails, until one is left.
fn blame(case: Case) -> Option<Case> {
    if case.put_back.len() == 1 {
        return Some(case);
    }
    let (first, second) = case.put_back.split_at(case.put_back.len() / 2);
    let halves = (0..SCHEDULES).flat_map(|more| [(first, more), (second, more)]);
    let mut cases = halves.map(|(half, more)| Case {
        put_back: half.into(),
        schedule: case.schedule.map(|seed| seed + more),
        ..case.clone()
    });
    cases.find(|case| run(case).failure.is_some()).and_then(blame)
}

struct Progress {
    hidden: Vec<String>,
    next_seed: u64,
    /// The time of all seeds so far, without that of `blame`.
    searched: Duration,
}

/// `make yardstick`.
#[test]
#[ignore = "it needs a build with the patches"]
fn past_faults() {
    let (catalog, faults) = (Catalog::read(), put_back());
    assert!(!faults.is_empty(), "HAYPILE_FAULT names no fault: run `make yardstick`");
    let lasts = Duration::from_secs(number("HAYPILE_SECONDS").unwrap_or(1200));
    let next_seed = number("HAYPILE_SEED").unwrap_or(1);
    let progress = Mutex::new(Progress { hidden: faults.clone(), next_seed, searched: Duration::ZERO });
    let next_case = || {
        let mut progress = progress.lock().unwrap();
        let (seed, put_back) = (progress.next_seed, progress.hidden.clone());
        progress.next_seed += 1;
        let goes_on = progress.searched < lasts && !put_back.is_empty();
        drop(progress);
        goes_on.then(|| (seed, Case { put_back, ..case_of(seed, true, &catalog) }))
    };
    let try_case = |(seed, case): (u64, Case)| {
        let began = Instant::now();
        let report = run(&case);
        progress.lock().unwrap().searched += began.elapsed();
        let (Some(kind), seconds) = (report.kind(), progress.lock().unwrap().searched.as_secs()) else {
            return;
        };
        let passes_without =
            |case: &Case| run(&Case { put_back: Vec::new(), ..case.clone() }).failure.is_none();
        if !passes_without(&case) {
            return println!("seed {seed} ({:?}) fails without past faults, too: {kind}", case.setup);
        }
        let blamed =
            blame(case.clone()).filter(|alone| alone.schedule == case.schedule || passes_without(alone));
        let fault = blamed.as_ref().map_or("no single fault", |alone| &alone.put_back[0]);
        println!("{fault}: after {seconds} s, with seed {seed} ({:?}): {kind}", case.setup);
        progress.lock().unwrap().hidden.retain(|hidden| hidden != fault);
    };
    in_parallel(true, || std::iter::from_fn(next_case).for_each(try_case));
    let Progress { hidden, next_seed, .. } = progress.into_inner().unwrap();
    println!(
        "{} of {} are found before seed {next_seed}; not found: {}",
        faults.len() - hidden.len(),
        faults.len(),
        hidden.join(",")
    );
    assert!(hidden.len() < faults.len(), "the search has found nothing");
}

/// Who changes the code around a past fault must move its patch too.
#[test]
fn the_patches_apply() {
    let files = std::fs::read_dir(haypile_tests::repository().join("tests/stress/yardstick")).unwrap();
    let patches: Vec<_> =
        files.map(|file| file.unwrap().path()).filter(|file| !file.ends_with("run")).collect();
    assert!(patches.len() > 25);
    for file in patches {
        let mut patch = std::process::Command::new("patch");
        patch.args(["--dry-run", "--batch", "--fuzz=0", "--strip=1", "--input"]).arg(&file);
        let output = patch.current_dir(haypile_tests::repository()).output().expect("patch is installed");
        assert!(output.status.success(), "{}: {}", file.display(), String::from_utf8_lossy(&output.stdout));
    }
}
