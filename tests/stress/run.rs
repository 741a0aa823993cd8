//! Runs a case, in real time or in the simulator, and reports how it went.

use crate::age;
use crate::case::{Case, Event, Fault, Setup};
use crate::logs::{Logs, Reached};
use crate::machines::{is_simulated, machine_of};
use crate::model::Model;
use crate::service::Service;
use haypile_tests::harness::{Options, Server};
use haypile_tests::simulator::simulator;
use serde_json::{Value, json};
use std::io::{Seek, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::{Instant, SystemTime};

/// Of each node, in a report.
const LOG_BYTES: usize = 60_000;

#[derive(Default)]
pub struct Report {
    /// The first line names the kind of failure, and is the same in each run that shows it.
    pub failure: Option<String>,
    /// How many events had begun.
    pub events: usize,
    /// When the faults came, and the ends of the nodes' logs.
    pub logs: String,
    pub reached: Reached,
    /// See `Logs::comparisons`.
    pub comparisons: usize,
    /// How many transfers of `bank.rs` have happened in a simulation.
    pub transfers: usize,
    /// The simulator's last line.
    pub trace: String,
}

impl Report {
    pub fn kind(&self) -> Option<&str> {
        self.failure.as_ref()?.lines().next()
    }

    /// The trace without the real time.
    pub fn course(&self) -> &str {
        self.trace.split(", simulated in").next().unwrap()
    }

    /// The simulated ones, rounded up.
    pub fn seconds(&self) -> Option<u64> {
        self.course()
            .split_once(" calls and ")?
            .1
            .split('.')
            .next()?
            .parse::<u64>()
            .ok()
            .map(|whole| whole + 1)
    }

    /// Saves a case that has failed, and the logs beside it.
    pub fn save(&self, name: &str, case: &Case) -> PathBuf {
        let file = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}.txt"));
        let comment: String =
            self.failure.iter().flat_map(|text| text.lines()).map(|line| format!("# {line}\n")).collect();
        std::fs::write(&file, format!("{comment}{case}")).unwrap();
        std::fs::write(file.with_extension("log"), &self.logs).unwrap();
        file
    }
}

/// The nodes and clients of a case. Whatever is wrong, or does not end in time, panics.
pub trait World {
    fn begin(&mut self);
    /// One event, or the commands of one pipeline.
    fn play(&mut self, events: &[Event]);
    fn end(&mut self);
    fn nodes(&mut self) -> Vec<&mut Server>;
}

pub fn run(case: &Case) -> Report {
    match case.schedule {
        Some(seed) if !is_simulated() => simulate(case, seed),
        _ if case.setup == Setup::Model => run_here(case, &mut Model::new(case, Options::redis_8().unwrap())),
        _ => run_here(case, &mut Service::new(case)),
    }
}

fn run_here(case: &Case, world: &mut dyn World) -> Report {
    let (mut report, began) = (Report::default(), Instant::now());
    let is_same_pipeline = |one: &Event, next: &Event| matches!((one, next), (Event::Piped(one), Event::Piped(next)) if one.connection == next.connection);
    let mut logs = Logs::default();
    logs.second_site = case.sites()[1].clone();
    // Returns whether the case goes on.
    let read_logs = |logs: &mut Logs, world: &mut dyn World, event: usize| {
        world.nodes().iter().for_each(|node| logs.read(&node.log_path(), machine_of(node) - 1, event));
        logs.failure.is_none()
    };
    let played = catch_unwind(AssertUnwindSafe(|| {
        world.begin();
        read_logs(&mut logs, world, case.events.len());
        // A new table may have been copied.
        logs.copied = None;
        for together in case.events.chunk_by(is_same_pipeline) {
            report.events += together.len();
            if let Event::Fault(_) = together[0] {
                let (time, since) =
                    (humantime::format_rfc3339_micros(SystemTime::now()), began.elapsed().as_secs_f64());
                report.logs += &format!("{time} ({since:.6} s) {}\n", together[0]);
            }
            world.play(together);
            if matches!(together[0], Event::Fault(_)) && !read_logs(&mut logs, world, report.events - 1) {
                return;
            }
            if let Event::Fault(Fault::GoBack(node)) = together[0] {
                logs.forget_votes(node);
            }
        }
        world.end();
    }));
    read_logs(&mut logs, world, case.events.len());
    (report.reached, report.comparisons) = (logs.reached, logs.comparisons);
    report.failure = logs.failure.or(played.err().map(|panic| {
        let text = panic.downcast_ref::<&str>().map(ToString::to_string);
        text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_default()
    }));
    report.failure = report.failure.or_else(|| logs.acknowledged.check(case));
    let change_of_roles =
        |event: &Event| matches!(event, Event::Fault(Fault::Promote | Fault::Switchover(_)));
    let at_first_source =
        logs.copied.filter(|(event, _)| !case.events.iter().take(event + 1).any(change_of_roles));
    for copied in [at_first_source, logs.copied_by_standby] {
        report.failure = age::check_copies(case, copied, logs.set_aside).or(report.failure);
    }
    report.failure = crate::damage::check_bases(case, logs.lacks_base).or(report.failure);
    for node in world.nodes().iter().filter(|_| report.failure.is_some()) {
        report.logs += &format!("--- the node at port {}:\n{}", node.port(), node.log_tail_of(LOG_BYTES));
    }
    report
}

/// Has this program run `inside_the_simulator`.
fn simulate(case: &Case, seed: u64) -> Report {
    let mut input = tempfile::tempfile().unwrap();
    input.write_all(case.to_string().as_bytes()).and_then(|()| input.rewind()).unwrap();
    let mut command = simulator();
    command.arg(seed.to_string()).arg(std::env::current_exe().unwrap());
    command.args(["--exact", "run::inside_the_simulator", "--ignored", "--nocapture"]).env_clear();
    // The other variables would make a seed depend on how it was started.
    let kept = ["HAYPILE_BIN", "HAYPILE_OLD", "RUST_BACKTRACE", "SIM_TRACE"];
    command.envs(std::env::vars().filter(|(name, _)| kept.contains(&name.as_str())));
    // With one length, a past fault changes the course only where its code does.
    command.env("HAYPILE_FAULT", format!("{:,<512}", case.put_back.join(",")));
    command.envs(case.seconds_max.map(|seconds| ("SIM_SECONDS", seconds.to_string())));
    command.env("PATH", "/usr/bin:/bin").env("HAYPILE_REDIS", Options::redis_8().unwrap().binary.unwrap());
    let output = command.stdin(input).output().expect("haypile-sim is built");
    let [said, errors] =
        [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text).into_owned());
    let last =
        |start: &str| errors.lines().rfind(|line| line.starts_with(start)).unwrap_or_default().to_owned();
    let trace = last("trace ");
    let Some(told) = said
        .split_once("report: ")
        .and_then(|(_, rest)| serde_json::from_str::<Value>(rest.lines().next()?).ok())
    else {
        if case.seconds_max.is_some() && output.status.success() {
            return Report { trace, ..Report::default() };
        }
        let failure = format!(
            "the simulation has failed\n{}",
            errors.lines().rfind(|line| *line != trace).unwrap_or_default()
        );
        return Report {
            failure: Some(failure),
            events: case.events.len(),
            logs: errors,
            trace,
            ..Report::default()
        };
    };
    let text = |value: &Value| value.as_str().map(str::to_owned);
    Report {
        failure: text(&told["failure"]),
        events: told["events"].as_u64().unwrap() as usize,
        logs: text(&told["logs"]).unwrap(),
        reached: serde_json::from_value(told["reached"].clone()).unwrap(),
        comparisons: told["comparisons"].as_u64().unwrap() as usize,
        transfers: last("transfers: ").split(' ').nth(1).map_or(0, |count| count.parse().unwrap()),
        trace,
    }
}

#[test]
#[ignore = "`simulate` runs it"]
fn inside_the_simulator() {
    assert!(is_simulated(), "only the simulator can run this");
    let Report { failure, events, logs, reached, comparisons, .. } =
        run(&std::io::read_to_string(std::io::stdin()).unwrap().parse().unwrap());
    let told = json!({"failure": failure, "events": events, "logs": logs, "reached": reached, "comparisons": comparisons});
    println!("report: {told}");
}
