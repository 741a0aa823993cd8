//! The search for faults: random commands and failures, on nodes whose thresholds are small, in real time or in the
//! simulator. `docs/testing.md` describes it.

mod acknowledged;
mod age;
mod backups;
mod bad_nodes;
mod bank;
mod case;
mod clients;
mod commands;
mod copies;
mod damage;
mod history;
mod logs;
mod machines;
#[path = "../sim/message.rs"]
mod message;
mod model;
mod nodes;
mod plan;
mod promises;
mod route;
mod run;
mod search;
mod service;
mod shrink;
mod standby;
mod variables;
mod yardstick;

use case::{Case, Event, Fault};
use haypile_tests::harness::Options;
use haypile_tests::repository;
use plan::{Catalog, bank_case_of, case_of};
use rand::SeedableRng;
use rand::rngs::StdRng;
use run::{Report, run};
use search::Search;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};
use variables::{in_parallel, is_wanted, number, put_back, variable};

/// A simulated run of this length must reach every `sometimes!`.
const LONG_RUN: Duration = Duration::from_secs(7200);
/// How often a smaller case is run before it is taken not to fail, unless the case has failed each time.
const TRIES: u64 = 4;
/// One of so many seeds is simulated twice.
const REPEATED: u64 = 21;

/// If not, the test is left out.
fn can_simulate() -> bool {
    haypile_tests::simulator::try_simulator().map_err(haypile_tests::left_out).is_ok()
        && Options::redis_8().is_some()
}

fn must_pass(name: &str, case: &Case) -> Report {
    let report = run(case);
    if let Some(failure) = &report.failure {
        panic!("{}\n{name}, event {}: {failure}", report.logs, report.events);
    }
    report
}

fn read(file: &Path) -> Case {
    let text = fs::read_to_string(file).map_err(|error| error.to_string());
    text.and_then(|text| text.parse()).unwrap_or_else(|why| panic!("{}: {why}", file.display()))
}

/// Shrinks a case for at most this long, and saves it with its failure.
fn save(name: &str, mut case: Case, mut report: Report, lasts: Duration) -> PathBuf {
    println!("{name} ({:?}): {}", case.setup, report.failure.as_ref().unwrap());
    let (until, kind) = (Instant::now() + lasts, report.kind().map(str::to_owned));
    let mut fails = |case: &mut Case, attempt: u64| {
        case.schedule = case.schedule.map(|seed| seed + attempt.min(1));
        let again = (Instant::now() < until).then(|| run(case));
        again.filter(|again| again.kind() == kind.as_deref()).map(|again| report = again).is_some()
    };
    let mut other = case.clone();
    let mut failing = Vec::new();
    for attempt in 1..=TRIES {
        if fails(&mut other, attempt) {
            failing.push(other.clone());
        }
    }
    let tries = if failing.len() as u64 == TRIES { 1 } else { TRIES };
    case = shrink::shrink(failing.last().cloned().unwrap_or(case), |case| {
        (0..tries).any(|attempt| fails(case, attempt))
    });
    let file = report.save(name, &case);
    println!("{name} is saved in {}", file.display());
    file
}

fn faults_of(case: &Case) -> usize {
    let is_fault = |event: &&Event| match event {
        Event::Command(_) | Event::Piped(_) | Event::Lost(_) => false,
        Event::Fault(
            Fault::Wait(_)
            | Fault::Await(..)
            | Fault::Start(_)
            | Fault::Snapshot(_)
            | Fault::Transfers
            | Fault::Without(_)
            | Fault::Compare,
        ) => false,
        Event::Fault(_) | Event::KillDuring(..) => true,
    };
    case.events.iter().filter(is_fault).count()
}

#[derive(Default)]
struct Progress {
    seeds: u64,
    /// Without those of other setups than the one that is wanted.
    ran: u64,
    faults: usize,
    /// Of the seeds that were simulated twice, those with two traces.
    unsteady: Vec<u64>,
    saved: Vec<PathBuf>,
}

/// `make stress` and `make sim`.
#[test]
#[ignore = "it runs for as long as it is told to"]
fn fresh_seeds() {
    Options::redis_8().expect("Redis 8.8 is the model");
    if let Some(file) = variable("HAYPILE_CASE") {
        let report = must_pass(&file, &Case { put_back: put_back(), ..read(&repository().join(&file)) });
        return println!("reached: {:?}\n{}", report.reached.keys(), report.trace);
    }
    let is_simulated = variable("HAYPILE_SIMULATED").is_some();
    let first =
        number("HAYPILE_SEED").unwrap_or_else(|| plan::DAMAGE_FROM + u64::from(rand::random::<u32>()));
    let lasts = Duration::from_secs(number("HAYPILE_SECONDS").unwrap_or(600));
    let shrinking = Duration::from_secs(number("HAYPILE_SHRINK_SECONDS").unwrap_or(120));
    let most_failures = number("HAYPILE_FAILURES").unwrap_or(20) as usize;
    let (search, began, progress) =
        (Search::new(is_simulated), Instant::now(), Mutex::new(Progress::default()));
    let next_seed = || {
        let mut progress = progress.lock().unwrap();
        let goes_on = progress.seeds == 0 || began.elapsed() < lasts && progress.saved.len() < most_failures;
        progress.seeds += u64::from(goes_on);
        goes_on.then(|| first + progress.seeds - 1)
    };
    let try_seed = |seed: u64| {
        let case = Case { put_back: put_back(), ..search.case(seed) };
        if !is_wanted(&case) {
            return;
        }
        let report = run(&case);
        if variable("HAYPILE_VERBOSE").is_some() {
            println!("seed {seed} ({:?}): {}", case.setup, report.trace);
        }
        let is_unsteady =
            is_simulated && seed.is_multiple_of(REPEATED) && run(&case).course() != report.course();
        let faults = faults_of(&case);
        if report.failure.is_none() {
            search.learn(case.clone(), report.reached.clone());
        }
        let saved = report.failure.is_some().then(|| save(&format!("seed-{seed}"), case, report, shrinking));
        let mut progress = progress.lock().unwrap();
        progress.ran += 1;
        progress.faults += faults;
        progress.unsteady.extend(is_unsteady.then_some(seed));
        progress.saved.extend(saved);
    };
    in_parallel(is_simulated, || std::iter::from_fn(next_seed).for_each(try_seed));
    let Progress { seeds, ran, faults, unsteady, saved } = progress.into_inner().unwrap();
    let missed = search.missed();
    println!(
        "{ran} of {seeds} seeds from {first} on, with {faults} faults, in {:.0} s: {} have failed",
        began.elapsed().as_secs_f64(),
        saved.len()
    );
    println!("not reached: {missed:?}");
    assert!(saved.is_empty(), "replay these with make stress CASE=FILE: {saved:?}");
    assert!(unsteady.is_empty(), "these seeds have given two traces: {unsteady:?}");
    assert!(!is_simulated || lasts < LONG_RUN || missed.is_empty());
}

#[test]
fn saved_cases() {
    let (Some(_), simulates) = (Options::redis_8(), can_simulate()) else { return };
    let files =
        fs::read_dir(repository().join("tests/stress/cases")).unwrap().map(|entry| entry.unwrap().path());
    let cases: Vec<_> = files.map(|file| (read(&file), file)).collect();
    assert!(!cases.is_empty());
    for (case, file) in cases.iter().filter(|(case, _)| simulates || case.schedule.is_none()) {
        must_pass(&file.display().to_string(), case);
    }
}

fn pass_seeds(seeds: std::ops::RangeInclusive<u64>, is_simulated: bool) {
    let catalog = Catalog::read();
    for seed in seeds {
        let case = case_of(seed, is_simulated, &catalog);
        let saved: Case = case.to_string().parse().unwrap();
        assert_eq!(format!("{saved:?}"), format!("{case:?}"));
        must_pass(&format!("seed {seed}"), &case);
    }
}

#[test]
fn some_seeds_in_real_time() {
    if Options::redis_8().is_some() {
        pass_seeds(1..=6, false);
    }
}

#[test]
fn some_simulated_seeds() {
    if can_simulate() {
        pass_seeds(1..=6, true);
    }
}

/// A test of its own, so that neither takes long.
#[test]
fn more_simulated_seeds() {
    if can_simulate() {
        pass_seeds(7..=13, true);
    }
}

/// Runs cases with so many faults each. HAYPILE_SEED sets the first seed.
fn move_money(cases: u64, faults: usize) {
    if !can_simulate() {
        return;
    }
    let (catalog, first) = (Catalog::read(), number("HAYPILE_SEED").unwrap_or(1));
    let (seeds, saved) = (Mutex::new(first..first + cases), Mutex::new(Vec::new()));
    let try_seed = |seed: u64| {
        let case = Case { put_back: put_back(), ..bank_case_of(seed, faults, &catalog) };
        let report = run(&case);
        println!("seed {seed} {:?}: {} transfers, {}", case.settings, report.transfers, report.trace);
        assert!(report.failure.is_some() || report.transfers > faults, "seed {seed} has hardly moved money");
        if report.failure.is_some() {
            saved.lock().unwrap().push(save(&format!("bank-{seed}"), case, report, Duration::ZERO));
        }
    };
    in_parallel(true, || std::iter::from_fn(|| seeds.lock().unwrap().next()).for_each(try_seed));
    let saved = saved.into_inner().unwrap();
    assert!(saved.is_empty(), "replay these with make sim CASE=FILE: {saved:?}");
}

#[test]
fn a_cluster_is_backed_up_and_archived_through_faults() {
    if can_simulate() {
        let mut case = bank_case_of(number("HAYPILE_SEED").unwrap_or(2), 8, &Catalog::read());
        plan::add_backups(&mut case);
        must_pass("backups", &case);
    }
}

#[test]
fn a_cluster_with_a_cache_is_archived_through_faults() {
    if can_simulate() {
        let mut case = bank_case_of(number("HAYPILE_SEED").unwrap_or(4), 6, &Catalog::read());
        plan::add_backups(&mut case);
        case.settings.push("cache".into());
        must_pass("cache", &case);
    }
}

#[test]
fn an_aged_cluster_gets_over_bad_nodes_through_faults() {
    if can_simulate() {
        let seed = number("HAYPILE_SEED").unwrap_or(6);
        let (mut case, rng) = (bank_case_of(seed, 0, &Catalog::read()), &mut StdRng::seed_from_u64(seed));
        case.nodes.truncate(3);
        bad_nodes::KINDS.iter().rev().for_each(|kind| bad_nodes::add(&mut case, kind, rng));
        age::add(&mut case, rng);
        must_pass("bad nodes", &case.to_string().parse().unwrap());
    }
}

#[test]
fn money_moves_between_nodes_through_some_faults() {
    move_money(2, 10);
}

#[test]
#[ignore = "minutes"]
fn money_moves_between_nodes_through_a_thousand_faults() {
    move_money(25, 40);
}

#[test]
fn the_registry_changes_its_voters_through_faults() {
    if can_simulate() {
        let report = must_pass("voters", &plan::voters_case_of(1, 1, &Catalog::read()));
        assert!(report.reached.contains_key("sometimes: voters-changed"), "{:?}", report.reached);
        // Without the lines of `agreed!`, every case would pass their comparison.
        assert!(report.comparisons > 0, "no two nodes have logged the same subject");
    }
}

#[test]
fn a_standby_follows_and_takes_over_through_faults() {
    if can_simulate() {
        let mut case = standby::case_of(number("HAYPILE_SEED").unwrap_or(1), &Catalog::read());
        // Without faults, both must succeed.
        let calm = [Fault::Compare, Fault::Switchover(0), Fault::Compare, Fault::Promote, Fault::Compare];
        case.events.splice(..0, calm.map(Event::Fault));
        let report = must_pass("standby", &case.to_string().parse().unwrap());
        assert!(report.reached.keys().any(|line| line.contains("has promoted")), "{:?}", report.reached);
    }
}

#[test]
fn a_seed_has_one_trace() {
    let catalog = Catalog::read();
    for setup in [case::Setup::Model, case::Setup::Cluster].into_iter().filter(|_| can_simulate()) {
        let mut case =
            (1..).map(|seed| case_of(seed, true, &catalog)).find(|case| case.setup == setup).unwrap();
        case.events.truncate(if setup == case::Setup::Model { 400 } else { 10 });
        let other = Case { schedule: Some(0), ..case.clone() };
        let [first, second, other] = [&case, &case, &other].map(run);
        assert_eq!(first.course(), second.course());
        assert_ne!(first.course(), other.course());
    }
}
