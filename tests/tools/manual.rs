//! Manual pages and completions tell what `--help` tells.

use haypile_tests::harness::{haypile_binary, installed};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use tempfile::TempDir;

fn run(program: &Path, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output().expect("it can be run");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && said.is_empty(), "{program:?} {arguments:?}: {said}");
    String::from_utf8(output.stdout).expect("text")
}

/// The subcommands that a help text lists: indented by two, in a block of their own.
fn subcommands(help: &str) -> Vec<&str> {
    let block = help.lines().skip_while(|line| !line.starts_with("Commands:")).skip(1);
    let named = block.take_while(|line| line.starts_with("  "));
    let names =
        named.filter(|line| !line.starts_with("   ")).filter_map(|line| line.split_whitespace().next());
    names.filter(|name| *name != "help").collect()
}

/// The long options that a help text explains, each in a line that begins with it or its letter.
fn options(help: &str) -> BTreeSet<&str> {
    let lines = help.lines().map(str::trim_start).filter(|line| line.starts_with('-'));
    let words = lines.filter_map(|line| line.split([' ', ',', '[', '=']).find(|word| word.starts_with("--")));
    words.filter(|word| word.len() > 2).collect()
}

/// Compares a subcommand and those below it with their pages. Returns how many options there are.
fn compare(pages: &Path, words: &[&str]) -> usize {
    let help = run(&haypile_binary(), &[words, &["--help"]].concat());
    let path = pages.join(format!("haypile-{}.1", words.join("-")));
    let page = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let page = page.replace("\\-", "-");
    let listed = options(&help);
    assert!(listed.contains("--help"), "{words:?}: {help}");
    for option in &listed {
        // In bold, and not as the beginning of a longer one.
        assert!(page.contains(&format!("{option}\\fR")), "{}: no {option}", path.display());
    }
    let below = subcommands(&help).into_iter().map(|name| compare(pages, &[words, &[name]].concat()));
    listed.len() + below.sum::<usize>()
}

#[test]
fn each_option_stands_in_the_page_of_its_subcommand() {
    let dir = TempDir::new().expect("the temporary directory is writable");
    let pages = dir.path().join("man1");
    run(&haypile_binary(), &["man", pages.to_str().expect("a plain path")]);
    let help = run(&haypile_binary(), &["help"]);
    let list = help.lines().filter_map(|line| line.strip_prefix("  "));
    let names: Vec<&str> = list.filter_map(|line| line.split_whitespace().next()).collect();
    assert!(names.contains(&"server") && names.contains(&"man"), "{help}");
    let count: usize = names.iter().map(|name| compare(&pages, &[name])).sum();
    assert!(count > 150, "{count} options in all");

    if !installed("groff") {
        return;
    }
    for page in fs::read_dir(&pages).expect("it was made") {
        let page = page.expect("readable").path();
        let name = page.file_stem().expect("each has a name").to_string_lossy().into_owned();
        let shown = run(
            Path::new("groff"),
            &["-man", "-Kutf8", "-Tutf8", "-P-cbou", "-wmac", page.to_str().expect("plain")],
        );
        let shown = shown.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(
            shown.contains(&format!("NAME {name} - ")),
            "man's index needs the name and a phrase: {shown}"
        );
    }
}

#[test]
fn bash_completes_subcommands_and_options() {
    let script = run(&haypile_binary(), &["completions", "bash"]);
    for (line, at, expected) in [
        ("haypile chec", 1, "check"),
        ("haypile check --rep", 2, "--repair"),
        ("haypile server --memory-b", 2, "--memory-budget"),
    ] {
        let words: Vec<&str> = line.split(' ').collect();
        let asked = format!(
            "{script}\nCOMP_WORDS=({line}); COMP_CWORD={at}; _haypile haypile {} {}; echo \"${{COMPREPLY[*]}}\"",
            words[at],
            words[at - 1]
        );
        assert_eq!(run(Path::new("bash"), &["-c", &asked]).trim(), expected, "{line}");
    }
    for shell in ["fish", "zsh"] {
        assert!(run(&haypile_binary(), &["completions", shell]).contains("memory-budget"), "{shell}");
    }
}
