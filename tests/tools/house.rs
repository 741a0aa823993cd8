//! Rules for the source code that neither the compiler nor clippy checks: which crate may depend on which, how long
//! files are, that files use each other one way, and that new items are private.

mod conn;
mod imports;
mod source;

use haypile_tests::repository;
use imports::Imports;
use serde_json::Value;
use source::Source;
use std::collections::BTreeSet;
use std::process::Command;

/// The folders of `src`. A crate may depend only on those before it.
const LAYERS: [&str; 10] = [
    "base",
    "io",
    "storage",
    "commands",
    "engine",
    "cluster",
    "replication",
    "frontend",
    "control",
    "haypile",
];

/// The only layers that `cluster` depends on, so that it builds without RocksDB.
const BELOW_CLUSTER: [&str; 2] = ["base", "io"];

/// Libraries that only one layer may depend on.
const CONFINED: [(&str, &str); 5] = [
    ("rocksdb", "storage"),
    ("librocksdb-sys", "storage"),
    ("glommio", "io"),
    ("io-uring", "io"),
    ("openraft", "cluster"),
];

const FILE_LINES_MAX: usize = 700;

/// How many files may have `impl` blocks of one struct, not counting those of traits.
const IMPL_FILES_MAX: usize = 3;

/// Structs that are spread over more files, with the most that each may have. This list only becomes shorter.
const SPREAD: [(&str, usize); 2] =
    [("frontend::conn::core::Core", 7), ("replication::protocol::primary::Primary", 4)];

/// How many public items no other crate names. Those that were released must stay public, but a new one is `pub(crate)`
/// until another crate needs it. This number only falls.
const NEEDLESSLY_PUBLIC_MAX: usize = 560;

fn layer(package: &str) -> Option<usize> {
    LAYERS.iter().position(|layer| *layer == package.strip_prefix("haypile-").unwrap_or(package))
}

fn goes_down(package: &str, dependency: &str) -> bool {
    let (Some(own), Some(used)) = (layer(package), layer(dependency)) else {
        return layer(dependency).is_none();
    };
    used < own && (LAYERS[own] != "cluster" || BELOW_CLUSTER.contains(&LAYERS[used]))
}

fn stays_confined(package: &str, dependency: &str) -> bool {
    CONFINED.iter().all(|(library, owner)| *library != dependency || layer(package) == layer(owner))
}

/// Checks each dependency of each package of the workspace, other than those of its tests.
fn check_dependencies(is_allowed: fn(&str, &str) -> bool) {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["metadata", "--no-deps", "--offline", "--format-version", "1"]).current_dir(repository());
    let output = cargo.output().expect("cargo has built this test");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let workspace: Value = serde_json::from_slice(&output.stdout).expect("it prints JSON");
    let name = |of: &Value| of["name"].as_str().expect("it has a name").to_owned();
    let packages = workspace["packages"].as_array().expect("a list");
    assert_eq!(packages.iter().filter_map(|package| layer(&name(package))).count(), LAYERS.len());
    for package in packages {
        let all = package["dependencies"].as_array().expect("a list");
        for dependency in all.iter().filter(|dependency| dependency["kind"] != "dev").map(name) {
            assert!(is_allowed(&name(package), &dependency), "{} depends on {dependency}", name(package));
        }
    }
}

fn without_header(sources: &[Source]) -> Vec<String> {
    sources
        .iter()
        .filter(|source| !source.text.starts_with("//! "))
        .map(|source| source.path.clone())
        .collect()
}

fn too_long(sources: &[Source]) -> Vec<String> {
    let is_long = |source: &&Source| source.is_checked() && source.text.lines().count() > FILE_LINES_MAX;
    sources.iter().filter(is_long).map(|source| source.path.clone()).collect()
}

fn undeclared(sources: &[Source]) -> Vec<String> {
    let is_declared = |source: &Source| {
        let (name, parent) = source.module.split_last().expect("it is in a crate");
        let declares = |of: &Source| of.module == parent && of.text.contains(&format!("mod {name};"));
        parent.is_empty() || sources.iter().any(declares)
    };
    sources.iter().filter(|source| !is_declared(source)).map(|source| source.path.clone()).collect()
}

fn file_circles(sources: &[Source]) -> Vec<String> {
    Imports::of(sources).circles(usize::MAX)
}

/// Each module of a crate's root counts as one, with all the files inside it.
fn module_circles(sources: &[Source]) -> Vec<String> {
    Imports::of(sources).circles(2)
}

fn spread_structs(sources: &[Source]) -> Vec<String> {
    let most =
        |name: &str| SPREAD.iter().find(|(known, _)| *known == name).map_or(IMPL_FILES_MAX, |known| known.1);
    let counts = Imports::of(sources).impl_files().into_iter();
    counts
        .filter(|(name, files)| *files > most(name))
        .map(|(name, files)| format!("{name}: {files}"))
        .collect()
}

/// The items that are `pub` in a public module, and whose name occurs in no other crate.
fn needlessly_public(sources: &[Source]) -> Vec<String> {
    let is_exported = |module: &[String]| {
        let (name, parent) = module.split_last().expect("it is in a crate");
        sources.iter().any(|of| of.module == parent && of.text.contains(&format!("pub mod {name};")))
    };
    let mut found = Vec::new();
    for layer in LAYERS {
        let (own, others): (Vec<_>, Vec<_>) = sources.iter().partition(|source| source.module[0] == layer);
        let named: BTreeSet<&str> = others.iter().flat_map(|source| source::words(&source.text)).collect();
        for source in own {
            if (2..=source.module.len()).all(|depth| is_exported(&source.module[..depth])) {
                let unnamed = source.public_items().filter(|name| !named.contains(name));
                found.extend(unnamed.map(|name| format!("{}: {name}", source.path)));
            }
        }
    }
    found
}

type Rule = fn(&[Source]) -> Vec<String>;

#[track_caller]
fn check_sources(rule: Rule) {
    let found = rule(&LAYERS.into_iter().flat_map(Source::read_crate).collect::<Vec<_>>());
    assert!(found.is_empty(), "these break the rule:\n{}", found.join("\n"));
}

#[test]
fn crates_depend_only_on_those_below_them() {
    check_dependencies(goes_down);
}

#[test]
fn rocksdb_io_uring_and_raft_stay_in_their_crates() {
    check_dependencies(stays_confined);
}

/// Otherwise the tests compile the server once more after `cargo build`, and test another program.
#[test]
fn tests_turn_on_no_feature_of_what_the_program_uses() {
    let features = |arguments: &[&str]| -> BTreeSet<String> {
        let mut tree = Command::new("cargo");
        tree.args(["tree", "--frozen", "--prefix=none", "--format={p} {f}"]).args(arguments);
        let output = tree.current_dir(repository()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap().lines().map(|line| line.replace(" (*)", "")).collect()
    };
    let built = features(&["--edges=normal,no-proc-macro"]);
    let tested = features(&["--edges=normal,dev,no-proc-macro", "--workspace"]);
    assert_eq!(&built - &tested, BTreeSet::new());
}

#[test]
fn files_say_what_they_are_for() {
    check_sources(without_header);
}

#[test]
fn files_are_short() {
    check_sources(too_long);
}

#[test]
fn every_file_is_part_of_the_program() {
    check_sources(undeclared);
}

#[test]
fn no_file_joins_a_circle() {
    check_sources(file_circles);
}

#[test]
fn no_module_joins_a_circle() {
    check_sources(module_circles);
}

#[test]
fn no_struct_is_spread_over_many_files() {
    check_sources(spread_structs);
}

#[test]
fn new_items_are_private_unless_another_crate_needs_them() {
    let found = needlessly_public(&LAYERS.into_iter().flat_map(Source::read_crate).collect::<Vec<_>>());
    let (count, all) = (found.len(), found.join("\n"));
    assert!(
        count <= NEEDLESSLY_PUBLIC_MAX,
        "{all}\nno other crate names these {count}: make the new ones `pub(crate)`"
    );
}

/// What a rule finds in these files, which are given by their paths in a crate.
fn found_in(layer: &str, rule: Rule, files: &[(&str, &str)]) -> Vec<String> {
    rule(&files.iter().map(|(path, text)| Source::new(&format!("{layer}/{path}"), text)).collect::<Vec<_>>())
}

fn found(rule: Rule, files: &[(&str, &str)]) -> Vec<String> {
    found_in("io", rule, files)
}

#[test]
fn a_dependency_that_goes_up_is_seen() {
    assert!(goes_down("haypile-engine", "haypile-base") && goes_down("haypile-base", "dial"));
    assert!(!goes_down("haypile-base", "haypile-io") && !goes_down("haypile-control", "haypile"));
    assert!(goes_down("haypile-cluster", "haypile-io") && !goes_down("haypile-cluster", "haypile-storage"));
    assert!(!goes_down("haypile-tests", "haypile"));
}

#[test]
fn a_library_outside_its_crate_is_seen() {
    assert!(stays_confined("haypile-storage", "rocksdb") && stays_confined("haypile-engine", "bytes"));
    assert!(!stays_confined("haypile", "rocksdb") && !stays_confined("haypile-storage", "io-uring"));
}

#[test]
fn a_missing_header_is_seen() {
    assert_eq!(found(without_header, &[("a.rs", "//! A."), ("b.rs", "// B.")]), ["io/b.rs"]);
}

#[test]
fn a_long_file_is_seen() {
    let (fits, long) = ("\n".repeat(FILE_LINES_MAX), "\n".repeat(FILE_LINES_MAX + 1));
    let files = [("a.rs", &*fits), ("b.rs", &long), ("b/tests.rs", &long), ("deprecated.rs", &long)];
    assert_eq!(found(too_long, &files), ["io/b.rs"]);
}

#[test]
fn an_undeclared_file_is_seen() {
    let files = [("lib.rs", "mod a;"), ("a/mod.rs", "pub mod b;"), ("a/b.rs", ""), ("b.rs", "")];
    assert_eq!(found(undeclared, &files), ["io/b.rs"]);
}

#[test]
fn a_needlessly_public_item_is_seen() {
    let sources = [
        ("io/lib.rs", "pub mod a; mod b;"),
        ("io/a.rs", "pub fn used() {}\npub(crate) fn own() {}\npub const fn idle() {}\npub field: u8,"),
        ("io/b.rs", "pub fn unreachable() {}"),
        ("engine/lib.rs", "use haypile_io::a::used;"),
    ];
    assert_eq!(needlessly_public(&sources.map(|(path, text)| Source::new(path, text))), ["io/a.rs: idle"]);
}

#[test]
fn a_circle_is_seen() {
    let circles = |text| found(file_circles, &[("a/b.rs", "use super::c::X;"), ("a/c.rs", text)]);
    assert_eq!(circles("use crate::a::{d, b::{self, Y}};"), ["io::a::b io::a::c"]);
    assert_eq!(circles("fn f() { g!(super::super::a::b::h()) }"), ["io::a::b io::a::c"]);
    assert!(circles("fn f() {}").is_empty());
    // What is inside a module may use it.
    assert!(found(file_circles, &[("a.rs", "mod b; use b::X;"), ("a/b.rs", "use super::Y;")]).is_empty());
}

#[test]
fn a_circle_through_a_part_of_a_module_is_seen() {
    let files = [("a.rs", "mod b; use b::X;"), ("a/b.rs", "use crate::c::Y;"), ("c.rs", "use crate::a::Z;")];
    assert_eq!(found(file_circles, &files), ["io::a io::a::b io::c"]);
}

#[test]
fn comments_strings_and_tests_make_no_circle() {
    let circles = |text| found(file_circles, &[("a.rs", "use crate::b::X;"), ("b.rs", text)]);
    assert!(circles("// crate::a::Y\nconst S: &str = \"crate::a::Y\";").is_empty());
    assert!(circles("#[cfg(test)] mod tests { use crate::a::Y; }").is_empty());
    assert_eq!(circles("#[cfg(test)] mod tests {} use crate::a::Y;"), ["io::a io::b"]);
}

#[test]
fn a_circle_through_a_re_export_is_seen() {
    let root = ("lib.rs", "mod a; mod b; pub use a::Y; pub(crate) use b::X;");
    let circles = |text| found(file_circles, &[root, ("a.rs", "use super::X;"), ("b.rs", text)]);
    assert_eq!(circles("use super::Y;"), ["io::a io::b"]);
    assert!(circles("").is_empty());
}

#[test]
fn a_circle_of_modules_is_seen() {
    let files = [("a/x.rs", "use crate::b::X;"), ("a/y.rs", ""), ("b.rs", "use crate::a::y::Y;")];
    assert!(found(file_circles, &files).is_empty());
    assert_eq!(found(module_circles, &files), ["io::a io::b"]);
}

#[test]
fn spread_structs_are_seen() {
    let part = "use super::a::X; impl<T: Into<u8>> X<T> {}";
    let spread = |text| {
        found(
            spread_structs,
            &[("a.rs", "struct X; impl X {}"), ("b.rs", part), ("c.rs", part), ("d.rs", text)],
        )
    };
    assert_eq!(spread(part), ["io::a::X: 4"]);
    assert!(spread("struct X; impl X {}").is_empty());
    assert!(spread("use super::a::X; impl Drop for X {}").is_empty());
}
