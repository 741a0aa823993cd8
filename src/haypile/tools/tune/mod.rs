//! `haypile tune`: checks the settings of this host, and says what each should be, why, and how to change it.
//!
//! Reads /proc and /sys. Changes settings only with `--apply`, and only those that one write to a file changes
//! until the next boot. Must not know how a server runs.

mod cpu;
mod device;
mod kernel;
mod limit;

use crate::failure::failed;
use crate::server::fit_cores;
use clap::Parser;
use haypile_base::config::{Config, DataDirs};
use haypile_storage::disks;
use std::ffi::OsString;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// Checks the settings of this host: shows what each is, what it should be, why, and how to change it.
#[derive(Parser)]
#[command(bin_name = "haypile tune", after_help = "Exit code: 0 if everything is as it should be, else 1.")]
pub struct Options {
    /// The data directory, which need not exist yet.
    #[arg(long, default_value = "./haypile-data")]
    data_dir: PathBuf,
    /// The directories on other disks, separated by spaces or commas. By default, those that the data directory has.
    #[arg(long, value_name = "DIRS", value_parser = DataDirs::parse)]
    data_dirs: Option<DataDirs>,
    /// Change all settings that can be changed at once, until the next boot. Needs root.
    #[arg(long)]
    apply: bool,
}

/// Assessment of a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Good,
    /// Makes the server slower or its latency less steady.
    Worse,
    /// Prevents the server from starting, or endangers data.
    Wrong,
    /// Could not be determined.
    Unknown,
}

/// The result for one setting.
#[derive(Debug)]
pub struct Finding {
    pub name: &'static str,
    pub state: State,
    pub found: String,
    /// What it should be.
    pub wanted: &'static str,
    pub why: &'static str,
    /// How to change it; empty if nothing on this host can.
    pub command: String,
    /// The file to write and the value, for `--apply`.
    pub apply: Option<(PathBuf, &'static str)>,
}

impl Finding {
    fn new(name: &'static str, wanted: &'static str, why: &'static str) -> Finding {
        let (found, command) = (String::new(), String::new());
        Finding { name, state: State::Unknown, found, wanted, why, command, apply: None }
    }

    fn is(mut self, good: bool, worse: State, found: impl Into<String>) -> Finding {
        self.state = if good { State::Good } else { worse };
        self.found = found.into();
        self
    }

    fn unknown(mut self, found: impl Into<String>) -> Finding {
        self.found = found.into();
        self
    }

    fn command(mut self, command: impl Into<String>) -> Finding {
        self.command = command.into();
        self
    }

    fn writes(mut self, file: impl Into<PathBuf>, value: &'static str) -> Finding {
        let file = file.into();
        self.command = format!("echo {value} > {}", file.display());
        self.apply = Some((file, value));
        self
    }
}

/// Runs `haypile tune`. `args` begins with the subcommand.
pub fn main(args: impl Iterator<Item = OsString>) -> ExitCode {
    let options = Options::parse_from(args);
    match check_all(&mut io::stdout().lock(), options) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => ExitCode::SUCCESS,
        Err(error) => failed(error),
    }
}

/// Checks the host with the disk of the data directory, and then each other disk. Returns whether all is good.
fn check_all(out: &mut dyn Write, Options { data_dir, data_dirs, apply }: Options) -> io::Result<bool> {
    let dirs =
        data_dirs.map_or_else(|| disks::listed(&data_dir), |dirs| Ok(dirs.0)).map_err(io::Error::other)?;
    let mut all_good = show(out, &inspect(&data_dir), apply)?;
    for dir in dirs.iter().filter(|dir| !disks::is_same(dir, &data_dir)) {
        writeln!(out, "\nThe disk of {}:", dir.display())?;
        all_good &= show(out, &device::inspect(dir), apply)?;
    }
    Ok(all_good)
}

fn inspect(data_dir: &Path) -> Vec<Finding> {
    let config = default_config(data_dir);
    let mut findings = kernel::inspect();
    findings.extend(limit::inspect(&config));
    findings.extend(cpu::inspect(&config));
    findings.extend(device::inspect(data_dir));
    findings
}

/// What `haypile server` would run with if it were given only the data directory.
fn default_config(data_dir: &Path) -> Result<Config, String> {
    let loaded = Config::load(["--data-dir".into(), data_dir.into()].into_iter());
    let mut config = loaded.map_err(|error| error.to_string())?.config;
    fit_cores(&mut config).map(|()| config)
}

/// Prints the findings and applies changes. Returns whether everything is good in the end.
fn show(out: &mut dyn Write, findings: &[Finding], apply: bool) -> io::Result<bool> {
    let mut all_good = true;
    for finding in findings {
        let mark = match finding.state {
            State::Good => "good   ",
            State::Worse => "worse  ",
            State::Wrong => "WRONG  ",
            State::Unknown => "unknown",
        };
        writeln!(out, "{mark} {}: {}", finding.name, finding.found)?;
        if finding.state == State::Good {
            continue;
        }
        writeln!(out, "        should be {}: {}", finding.wanted, finding.why)?;
        let mut is_good = finding.state == State::Unknown;
        match (&finding.apply, apply && finding.state != State::Unknown) {
            (Some((file, value)), true) => match fs::write(file, value) {
                Ok(()) => {
                    is_good = true;
                    writeln!(out, "        done: {}", finding.command)?;
                }
                Err(error) => writeln!(out, "        failed: {}: {error}", finding.command)?,
            },
            _ if !finding.command.is_empty() => writeln!(out, "        {}", finding.command)?,
            _ => {}
        }
        all_good &= is_good;
    }
    Ok(all_good)
}

/// A file's text without surrounding blanks; `None` if it cannot be read.
fn read(path: impl AsRef<Path>) -> Option<String> {
    fs::read_to_string(path).ok().map(|text| text.trim().to_owned())
}

/// The selected value in a list like `always [madvise] never`.
fn chosen(text: &str) -> &str {
    text.split_once('[').and_then(|(_, rest)| rest.split_once(']')).map_or(text, |(chosen, _)| chosen)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_chosen_one_stands_in_brackets() {
        assert_eq!(chosen("always [madvise] never"), "madvise");
        assert_eq!(chosen("[none] mq-deadline"), "none");
        assert_eq!(chosen("none"), "none");
    }

    #[test]
    fn what_is_bad_is_explained_and_only_apply_changes_it() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), "old").unwrap();
        let finding = |state| {
            let finding = Finding::new("a thing", "new", "because").writes(file.path(), "new");
            finding.is(state == State::Good, state, "old")
        };
        let shown = |finding: Finding, apply| {
            let mut out = Vec::new();
            let good = show(&mut out, &[finding], apply).unwrap();
            (good, String::from_utf8(out).unwrap())
        };
        assert_eq!(shown(finding(State::Good), true), (true, "good    a thing: old\n".to_owned()));
        let (good, text) = shown(finding(State::Worse), false);
        assert!(!good && text.contains("should be new: because") && text.contains("echo new >"), "{text}");
        assert_eq!(fs::read_to_string(file.path()).unwrap(), "old");
        let (good, text) = shown(finding(State::Wrong), true);
        assert!(good && text.contains("done: echo new >"), "{text}");
        assert_eq!(fs::read_to_string(file.path()).unwrap(), "new");
    }

    #[test]
    fn every_finding_of_this_host_says_what_it_found() {
        let dir = tempfile::tempdir().unwrap();
        for finding in inspect(dir.path()) {
            assert!(
                !finding.found.is_empty() && !finding.wanted.is_empty() && !finding.why.is_empty(),
                "{finding:?}"
            );
        }
    }
}
