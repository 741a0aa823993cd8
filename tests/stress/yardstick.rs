//! Measures the search: how soon does it find the past faults that the patches in `yardstick/` put back?
//!
//! Seeds run with all faults that are not found yet. A case that fails is run again with fewer, to name the one that it needs.

use crate::case::Case;
use crate::run::{Report, run};
use crate::search::Search;
use crate::variables::{in_parallel, is_wanted, number, put_back, variable};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// These change the course of most cases of their setups, as by one system call less. `blame` needs a binary search to
/// get past each, unless they come first.
const DETOURS: &str =
    "c9a7f326 cb800f92 6537c9b3 2f23b439 6f1d843f da213de7 aa745a82 3e390e5d prepare-not-copied";

/// The index of the last fault that a failure needs, given that it comes with all of them. A fault that does nothing in a case
/// leaves its course as it is, so a binary search finds that.
fn last_needed(faults: &[String], mut fails: impl FnMut(&[String]) -> bool) -> usize {
    (1..faults.len()).collect::<Vec<_>>().partition_point(|count| !fails(&faults[..*count]))
}

/// The fault whose patch changes the file in which a node has panicked.
fn suspect<'f>(faults: &'f [String], kind: &str) -> Option<&'f String> {
    let file = kind.split_once("panicked at ")?.1.split(':').next()?;
    let patch =
        |fault: &String| haypile_tests::repository().join(format!("tests/stress/yardstick/{fault}.patch"));
    faults.iter().find(|fault| std::fs::read_to_string(patch(fault)).is_ok_and(|text| text.contains(file)))
}

/// What makes a case fail.
enum Blamed {
    /// It fails without past faults.
    Server,
    /// It fails with this one alone.
    Alone(String),
    /// It needs this one, which is the `suspect`, or does nothing in the course without past faults. Others lead there.
    Needed(String),
    /// It needs all of these, and each changes the course, as by one more system call.
    Several(Vec<String>),
}

/// `detours` gets the faults that have only changed the course.
fn blame(case: &Case, kind: &str, detours: &mut Vec<String>) -> Blamed {
    let mut reports: Vec<(Vec<String>, Report)> = Vec::new();
    let mut with = |put_back: &[String]| {
        let at = reports.iter().position(|(known, _)| known == put_back).unwrap_or_else(|| {
            reports.push((put_back.into(), run(&Case { put_back: put_back.into(), ..case.clone() })));
            reports.len() - 1
        });
        (reports[at].1.failure.is_some(), reports[at].1.course().to_owned())
    };
    let (fails, plain) = with(&[]);
    if fails {
        return Blamed::Server;
    }
    let suspect = suspect(&case.put_back, kind);
    if let Some(fault) = suspect.filter(|fault| with(std::slice::from_ref(fault)).0) {
        return Blamed::Alone(fault.clone());
    }
    let mut faults = &case.put_back[..];
    loop {
        let last = last_needed(faults, |first| with(&[first, detours].concat()).0);
        match with(&faults[last..=last]) {
            (true, _) => return Blamed::Alone(faults[last].clone()),
            (false, course)
                if course == plain && !DETOURS.contains(&faults[last]) || suspect == Some(&faults[last]) =>
            {
                return Blamed::Needed(faults[last].clone());
            }
            _ => detours.push(faults[last].clone()),
        }
        faults = &faults[..last];
        if faults.is_empty() || with(detours).0 {
            break;
        }
    }
    // A fault that is easy to find also fails alone with another schedule.
    let fails_alone = |fault: &&String| {
        let other = Case { schedule: case.schedule.map(|seed| seed + 1), ..case.clone() };
        let fails = |put_back| run(&Case { put_back, ..other.clone() }).kind() == Some(kind);
        fails(vec![(*fault).clone()]) && !fails(Vec::new())
    };
    detours
        .iter()
        .find(fails_alone)
        .map_or(Blamed::Several(detours.clone()), |fault| Blamed::Alone(fault.clone()))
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
    let (search, mut faults) = (Search::new(true), put_back());
    faults.sort_by_key(|fault| DETOURS.find(fault.as_str()).unwrap_or(usize::MAX));
    assert!(!faults.is_empty(), "HAYPILE_FAULT names no fault: run `make yardstick`");
    let lasts = Duration::from_secs(number("HAYPILE_SECONDS").unwrap_or(1200));
    let next_seed = number("HAYPILE_SEED").unwrap_or(1);
    let progress = Mutex::new(Progress { hidden: faults.clone(), next_seed, searched: Duration::ZERO });
    let hidden = || progress.lock().unwrap().hidden.clone();
    let next_seed = || {
        let mut progress = progress.lock().unwrap();
        progress.next_seed += 1;
        (progress.searched < lasts && !progress.hidden.is_empty()).then_some(progress.next_seed - 1)
    };
    let try_seed = |seed: u64| {
        let began = Instant::now();
        let case = Case { put_back: hidden(), ..search.case(seed) };
        let report = is_wanted(&case).then(|| run(&case));
        // Skipped seeds count too, or a setup that no case has would never end.
        progress.lock().unwrap().searched += began.elapsed();
        let Some(report) = report else { return };
        let name = format!("seed {seed} ({:?})", case.setup);
        if variable("HAYPILE_VERBOSE").is_some() {
            println!("{name}: {:.1?}, {}", began.elapsed(), report.trace);
        }
        let (Some(kind), seconds) = (report.kind(), progress.lock().unwrap().searched.as_secs()) else {
            return search.learn(case, report.reached);
        };
        let (file, blaming) = (report.save(&format!("yardstick-{seed}"), &case), Instant::now());
        // Another CPU may have found its fault meanwhile.
        let now = Case { put_back: hidden(), seconds_max: report.seconds(), ..case.clone() };
        if now.put_back.len() < case.put_back.len() && run(&now).failure.is_none() {
            return println!("{name} needs a fault that is found already: {kind}");
        }
        let mut detours = Vec::new();
        let (found, said) = match blame(&now, kind, &mut detours) {
            Blamed::Server => (None, format!("it fails without past faults too, see {}", file.display())),
            Blamed::Several(faults) => (None, format!("all of {faults:?}")),
            Blamed::Alone(fault) => (Some(fault.clone()), fault),
            Blamed::Needed(fault) => (Some(fault.clone()), format!("{fault} beside others")),
        };
        println!("{said}: after {seconds} s, with {name}, named in {:.0?}: {kind}", blaming.elapsed());
        let hidden = &mut progress.lock().unwrap().hidden;
        hidden.retain(|fault| Some(fault) != found.as_ref());
        // The next binary search need not get past them.
        hidden.sort_by_key(|fault| !detours.contains(fault));
    };
    in_parallel(true, || std::iter::from_fn(next_seed).for_each(try_seed));
    let hidden = hidden();
    println!(
        "{} of {} are found; not found: {}",
        faults.len() - hidden.len(),
        faults.len(),
        hidden.join(",")
    );
    assert!(hidden.len() < faults.len(), "the search has found nothing");
}

#[test]
fn the_last_fault_that_a_failure_needs_is_named() {
    let all: Vec<String> = ('a'..='k').map(String::from).collect();
    for needed in [&[0][..], &[10], &[2, 7]] {
        let last = last_needed(&all, |faults| needed.iter().all(|at| faults.contains(&all[*at])));
        assert_eq!(Some(&last), needed.last());
    }
}

/// Who changes the code around a past fault must move its patch too.
#[test]
fn the_patches_apply() {
    let files = std::fs::read_dir(haypile_tests::repository().join("tests/stress/yardstick")).unwrap();
    let patches: Vec<_> =
        files.map(|file| file.unwrap().path()).filter(|file| !file.ends_with("run")).collect();
    assert!(patches.len() > 30);
    for file in patches {
        let mut patch = std::process::Command::new("patch");
        patch.args(["--dry-run", "--batch", "--fuzz=0", "--strip=1", "--input"]).arg(&file);
        let output = patch.current_dir(haypile_tests::repository()).output().expect("patch is installed");
        assert!(output.status.success(), "{}: {}", file.display(), String::from_utf8_lossy(&output.stdout));
    }
}
