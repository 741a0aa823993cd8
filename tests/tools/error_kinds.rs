//! The fault looked for: code that decides by the wording of an error, and so breaks when that is improved. An error has
//! a kind, and only `dial::refusal` reads the texts of replies.

use haypile_tests::repository;
use std::fs;
use std::path::Path;

/// The files that may read the wording of errors, and whose these are.
const READERS: [(&str, &str); 9] = [
    ("dial/refusal.rs", "replies"),
    ("base/resp/reply.rs", "Redis's code BUSY, in a crate that does not depend on dial"),
    ("base/config/toml_file.rs", "the TOML parser's"),
    ("cluster/registry/etcd.rs", "etcd's"),
    ("haypile/server/damaged_stores.rs", "RocksDB's"),
    ("storage/store/damage/suspects.rs", "RocksDB's"),
    ("storage/store/db.rs", "RocksDB's"),
    ("storage/store/flush.rs", "RocksDB's"),
    ("storage/store/full_disk.rs", "RocksDB's"),
];

/// How the names of errors end.
const NAMES: [&str; 6] = ["why", "error", "cause", "reason", "failure", "refusal"];
const SEARCHES: [&str; 3] = [".contains(", ".starts_with(", ".ends_with("];
const COMPARISONS: [&str; 2] = [" == ", " != "];
/// With which Redis's error replies begin.
const CODES: [&str; 9] =
    ["ERR ", "ASK ", "BUSY", "EXECABORT", "LOADING", "MOVED", "NOAUTH", "NOPERM", "WRONG"];

fn decides_by_wording(line: &str) -> bool {
    let is_error = |before: &str| {
        let name = before.trim_end_matches(".to_string()").trim_end_matches(".0");
        NAMES.iter().any(|end| name.ends_with(end))
    };
    let has_code = |after: &str| {
        let text = after.trim_start_matches('b').strip_prefix('"');
        text.is_some_and(|text| CODES.iter().any(|code| text.trim_start_matches('-').starts_with(code)))
    };
    let is_text = |after: &str| {
        let constant = after.split([' ', ')', ';']).next().unwrap_or_default();
        let is_constant =
            constant.len() > 1 && constant.chars().all(|of| of.is_ascii_uppercase() || of == '_');
        after.starts_with('"') || is_constant
    };
    let around = |operator: &'static str| {
        line.match_indices(operator).map(move |(at, _)| (&line[..at], &line[at + operator.len()..]))
    };
    SEARCHES.into_iter().flat_map(around).any(|(before, after)| is_error(before) || has_code(after))
        || (COMPARISONS.into_iter().flat_map(around))
            .any(|(before, after)| has_code(after) || before.ends_with("why") && is_text(after))
}

/// `path` is below `src`. Tests may read any wording.
fn search(src: &Path, path: &str, found: &mut Vec<String>) {
    if path.contains("test") || READERS.iter().any(|(reader, _)| *reader == path) {
        return;
    }
    if path.ends_with(".rs") {
        let text = fs::read_to_string(src.join(path)).unwrap();
        let shipped = text.lines().take_while(|line| !line.ends_with("mod tests {"));
        found.extend(shipped.filter(|line| decides_by_wording(line)).map(|line| format!("{path}: {line}")));
    } else if src.join(path).is_dir() {
        for entry in fs::read_dir(src.join(path)).unwrap() {
            search(src, Path::new(path).join(entry.unwrap().file_name()).to_str().unwrap(), found);
        }
    }
}

#[test]
fn no_decision_depends_on_the_wording_of_an_error() {
    let mut found = Vec::new();
    search(&repository().join("src"), "", &mut found);
    assert!(found.is_empty(), "use an enum, or `dial::refusal` for a reply:\n{}", found.join("\n"));
}

#[test]
fn a_decision_by_wording_is_seen() {
    for line in [
        "Err(why) if why.contains(STARTING) => {}",
        "if error.to_string().ends_with(\"quorum\") {",
        "let is_moved = error.0.starts_with(code);",
        "if bytes.starts_with(b\"-MOVED \") {",
        "if said == \"ERR syntax error\" {",
        "if why != NO_ANSWER {",
    ] {
        assert!(decides_by_wording(line), "{line}");
    }
    for line in ["if why != reported {", "if error == ClientError::OOM {", "if url.starts_with(\"s3:\") {"] {
        assert!(!decides_by_wording(line), "{line}");
    }
}
