//! A passing run must mean something.
//!
//! Looks for: a test that leaves something out and passes under `.ci/run`, is missing from the list of `make test`, or
//! says so in words of its own, which nobody sees.

use haypile_tests::left_out::COMPLETE;
use haypile_tests::old::succeeds;
use haypile_tests::repository;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::{Command, Output};

/// Runs a test that needs promtool, as `make test` does, on a machine that has only what `.ci/tests` needs.
fn without_promtool(variables: &[(&str, &str)]) -> (Output, String) {
    let programs = tempfile::tempdir().expect("a directory");
    for name in ["mktemp", "rm", "sort", "sed"] {
        let path = succeeds(Command::new("sh").args(["-c", "command -v \"$0\"", name]));
        symlink(path.trim(), programs.path().join(name)).expect("the directory is writable");
    }
    let mut command = Command::new(repository().join(".ci/tests"));
    command.arg(std::env::current_exe().expect("Linux tells it")).args(["--exact", NEEDS_PROMTOOL]);
    command.env("PATH", programs.path()).env_remove(COMPLETE).envs(variables.iter().copied());
    let output = command.output().expect("it runs");
    let said = String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned();
    (output, said)
}

const NEEDS_PROMTOOL: &str = "admin::alerts_see_what_was_counted_before_the_first_scrape";

#[test]
fn what_is_left_out_is_listed_last() {
    let (output, said) = without_promtool(&[]);
    assert!(output.status.success() && said.contains("1 passed"), "{said}");
    assert!(said.ends_with(&format!("\n    promtool is not installed: {NEEDS_PROMTOOL}\n")), "{said}");
}

#[test]
fn under_ci_run_it_fails() {
    // A `make` that tells what it gets.
    let programs = tempfile::tempdir().expect("a directory");
    let make = programs.path().join("make");
    fs::write(&make, "#!/bin/sh\nenv\n").expect("the directory is writable");
    fs::set_permissions(&make, fs::Permissions::from_mode(0o755)).expect("it is ours");
    let path = format!("{}:/usr/bin:/bin", programs.path().display());
    let mut run = Command::new(repository().join(".ci/run"));
    let given = succeeds(run.env_clear().env("PATH", path).env("ONLY", "one").env("UPDATE_EXPECT", "1"));
    assert!(!given.contains("ONLY=") && !given.contains("UPDATE_EXPECT="), "{given}");

    let variables = given.lines().filter_map(|line| line.split_once('='));
    let variables: Vec<_> = variables.filter(|(name, _)| name.starts_with("HAYPILE_")).collect();
    let (output, said) = without_promtool(&variables);
    assert!(!output.status.success() && said.contains("1 failed"), "{said}");
    assert!(said.contains("promtool is not installed"), "{said}");
}

#[test]
fn no_test_says_it_in_words_of_its_own() {
    let mut git = Command::new("git");
    git.arg("-C").arg(repository()).args(["grep", "--untracked", "-inE"]);
    let words = "print(ln)?!?\\(.*(not installed|skipped:|skipping|this user may not)";
    let found = git
        .args([words, "--", "*.rs", "tests/clients", ":!tests/tools/left_out.rs"])
        .output()
        .expect("git is installed");
    let said = String::from_utf8_lossy(&[found.stdout, found.stderr].concat()).into_owned();
    assert!(found.status.code() == Some(1), "call `left_out` instead:\n{said}");
}
