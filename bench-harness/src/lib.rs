//! haypile's load generator, `haypile bench`. It knows only Redis's protocol and nothing of haypile, so that it
//! measures any server in the same way.
//!
//! `options` is the command line; `workload`, `template` and `keys` define what is sent; `run`, `worker` and
//! `connection` send it; `measure` and `outcome` hold the results; `show` and `report` present them; `compare`
//! runs several servers.

mod compare;
mod connection;
mod keys;
mod measure;
mod options;
mod outcome;
mod process;
mod reply;
mod report;
mod run;
mod server;
mod show;
mod template;
mod worker;
mod workload;

pub use options::Options;

use clap::Parser;
use options::{Action, Compare};
use outcome::{Outcome, Results};
use std::ffi::OsString;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::process::ExitCode;

/// Runs `haypile bench`. `args` begins with the program's name.
pub fn main(args: impl Iterator<Item = OsString>) -> ExitCode {
    let args: Vec<OsString> = args.collect();
    let command = args.iter().map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ");
    let options = Options::parse_from(args);
    let ended = match options.action {
        None => load(&options, command),
        Some(Action::Compare(ref compare)) => compare_servers(compare, command),
        Some(Action::Report { ref json, ref html }) => report(json, html).map(|()| true),
    };
    match ended {
        Ok(true) => ExitCode::SUCCESS,
        // The printed tables show the errors.
        Ok(false) => ExitCode::from(2),
        Err(why) => {
            eprintln!("haypile bench: {why}");
            ExitCode::FAILURE
        }
    }
}

fn load(options: &Options, command: String) -> Result<bool, String> {
    let Options { target, load, output, command: own, .. } = options;
    if load.list {
        println!("{}", workload::names());
        return Ok(true);
    }
    let works: Vec<workload::Workload> = if own.is_empty() {
        load.tests
            .iter()
            .map(|name| workload::named(name, load.digits(), load.write_percent))
            .collect::<Result<_, _>>()?
    } else {
        vec![workload::own(own, load.digits())?]
    };
    check_output(output)?;
    let target = &target.server()?;
    println!("{}", show::head());
    let mut runs = Vec::new();
    for work in works {
        let measured = run::run(work, target, load, !output.quiet, || ())?;
        println!("{}", show::lines(&measured.outcome));
        runs.push((measured.outcome.test.clone(), measured));
    }
    write_hdr_log(output, &runs)?;
    let outcomes: Vec<Outcome> = runs.into_iter().map(|(_, run)| run.outcome).collect();
    let right = outcomes.iter().all(Outcome::is_right);
    if let Some(path) = &output.json {
        write_json(path, &Results::Run { command, outcomes })?;
    }
    Ok(right)
}

fn compare_servers(options: &Compare, command: String) -> Result<bool, String> {
    if options.load.list {
        println!("{}", workload::names());
        return Ok(true);
    }
    check_output(&options.output)?;
    let (tests, runs) = compare::compare(options, |test| print!("{}", show::comparison(test)))?;
    let right = tests
        .iter()
        .flat_map(|test| &test.sides)
        .flat_map(|side| &side.turns)
        .all(|turn| turn.outcome.is_right());
    write_hdr_log(&options.output, &runs)?;
    if let Some(path) = &options.output.json {
        write_json(path, &Results::Comparison { command, tests })?;
    }
    Ok(right)
}

/// To be called before the load, whose results would otherwise be lost.
fn check_output(output: &options::Output) -> Result<(), String> {
    let json = ["{\n  \"run\": {\n    \"command\"", "{\n  \"comparison\": {\n    \"command\""];
    output.json.iter().try_for_each(|path| refuse_other_file(path, &json))?;
    output.hdr_log.iter().try_for_each(|path| refuse_other_file(path, &["#latencies in microseconds"]))
}

/// Fails if there is a file with content that has none of these beginnings, since it is then no earlier output.
fn refuse_other_file(path: &Path, beginnings: &[&str]) -> Result<(), String> {
    if !path.metadata().is_ok_and(|found| found.is_file() && found.len() > 0) {
        return Ok(());
    }
    let (mut start, bytes) = (Vec::new(), beginnings.iter().map(|text| text.len() as u64).max().unwrap_or(0));
    let read = File::open(path).and_then(|file| file.take(bytes).read_to_end(&mut start));
    read.map_err(|error| format!("{}: {error}", path.display()))?;
    match beginnings.iter().any(|text| start.starts_with(text.as_bytes())) {
        true => Ok(()),
        false => Err(format!(
            "{} is no earlier output of this kind: remove it, or choose another name",
            path.display()
        )),
    }
}

fn write_hdr_log(output: &options::Output, runs: &[run::NamedRun]) -> Result<(), String> {
    let Some(path) = &output.hdr_log else { return Ok(()) };
    show::write_hdr_log(path, runs).map_err(|error| format!("{}: {error}", path.display()))
}

fn write_json(path: &Path, results: &Results) -> Result<(), String> {
    show::write_json(path, results).map_err(|error| format!("{}: {error}", path.display()))
}

fn report(json: &Path, html: &Path) -> Result<(), String> {
    let text = std::fs::read_to_string(json).map_err(|error| format!("{}: {error}", json.display()))?;
    let results = serde_json::from_str(&text)
        .map_err(|error| format!("{} is not what --json writes: {error}", json.display()))?;
    let (start, page) = match html.extension().is_some_and(|of| of == "svg") {
        true => (report::PICTURE_START.to_owned(), report::picture(&results)),
        false => (format!("{}haypile bench", report::START), report::page(&results)),
    };
    refuse_other_file(html, &[&start])?;
    let page = page.map_err(|error| format!("no plot: {error}"))?;
    std::fs::write(html, page).map_err(|error| format!("{}: {error}", html.display()))
}
