//! Rules for the size of files and functions, for imports between the files of a room, and for structs whose
//! methods are spread over many files.

use super::{Source, check_all, complaints, is_word, item_end, read_all, word_at};
use std::collections::{BTreeMap, BTreeSet};

const FILE_LINES_MAX: usize = 700;
const FUNCTION_LINES_MAX: usize = 70;

/// How many files may have `impl` blocks of one struct, those of traits not counted.
const IMPL_FILES_MAX: usize = 3;

/// Structs that are spread over more files, with the number of these. This list only becomes shorter.
const SPREAD: &[(&str, usize)] = &[("conn/core Core", 7), ("replica/primary Primary", 4)];

/// By room: files that import each other in a circle. This list only becomes shorter.
const CIRCLES: &[(&str, &str)] = &[
    ("config", "edit file foreign toml_file"),
    ("conn", "coordinate core exec scripts waiting"),
    ("front", "admin/info/replication admin/info/sections"),
    ("front", "gather giant"),
    ("replica", "plan primary stream"),
    ("replica", "redis/commands redis/stream"),
    ("resp", "encode reply stream"),
    ("script", "engine library"),
    ("store", "copy db erase filter full_disk intake options outdated pins reader scan sst write_out"),
    ("types", "hash map"),
];

type Path = Vec<String>;

fn check_lengths(source: &Source) -> Vec<String> {
    if source.is_test() {
        return Vec::new();
    }
    let mut complaints = Vec::new();
    let lines = source.text.lines().count();
    if lines > FILE_LINES_MAX {
        complaints.push(source.complain(0, format!("{lines} lines, more than {FILE_LINES_MAX}")));
    }
    for (at, _) in source.code.match_indices("fn ").filter(|(at, _)| word_at(&source.code, *at).is_some()) {
        let lines = source.code[at..item_end(&source.code, at)].lines().count();
        if lines > FUNCTION_LINES_MAX {
            let line = source.code[..at].matches('\n').count();
            let what = format!("a function of {lines} lines, more than {FUNCTION_LINES_MAX}");
            complaints.push(source.complain(line, what));
        }
    }
    complaints
}

/// What a file names of the crate: full paths, and whether they are only passed on with `pub use`.
fn paths_named(source: &Source, modules: &BTreeSet<Path>) -> Vec<(Path, bool)> {
    let own = source.modules();
    let mut found = Vec::new();
    for (at, word) in
        source.code.char_indices().filter_map(|(at, _)| word_at(&source.code, at).map(|word| (at, word)))
    {
        let before = &source.code[..at];
        if before.ends_with("::") || !source.code[at + word.len()..].starts_with("::") {
            continue;
        }
        let mut rest = &source.code[at + word.len() + 2..];
        let mut base = own.clone();
        match word {
            "crate" => base.clear(),
            "self" => {}
            "super" => {
                base.pop();
                while let Some(after) = rest.strip_prefix("super::") {
                    base.pop();
                    rest = after;
                }
            }
            child => {
                base.push(child.to_string());
                if !modules.contains(&base) {
                    continue;
                }
            }
        }
        let statement = before.rsplit([';', '}']).next().unwrap_or_default().trim();
        let passed_on = statement.ends_with("use") && statement.contains("pub");
        let mut paths = Vec::new();
        expand(&mut rest, base, &mut paths);
        found.extend(paths.into_iter().map(|path| (path, passed_on)));
    }
    found
}

/// `a::{b, c::d}` is `a::b` and `a::c::d`. Leaves in `rest` what follows.
fn expand(rest: &mut &str, mut path: Path, found: &mut Vec<Path>) {
    loop {
        *rest = rest.trim_start();
        if let Some(group) = rest.strip_prefix('{') {
            *rest = group.trim_start();
            while !rest.is_empty() && !rest.starts_with('}') {
                expand(rest, path.clone(), found);
                let end = rest.find([',', '}']).unwrap_or(rest.len());
                *rest = rest[end..].trim_start_matches(',').trim_start();
            }
            *rest = rest.strip_prefix('}').unwrap_or(rest);
            return;
        }
        let len = rest.find(|c| !is_word(c)).unwrap_or(rest.len());
        path.push(rest[..len].to_string());
        *rest = &rest[len..];
        match rest.strip_prefix("::") {
            Some(after) => *rest = after,
            None => break,
        }
    }
    found.push(path);
}

/// The source files by module, and where the names are from that they use.
struct Imports {
    modules: BTreeSet<Path>,
    /// Module and name of what is passed on, and where it comes from.
    passed_on: BTreeMap<(Path, String), Path>,
    named: BTreeMap<Path, Vec<Path>>,
}

impl Imports {
    fn of(sources: &[Source]) -> Imports {
        let sources: Vec<&Source> = sources.iter().filter(|source| !source.is_test()).collect();
        let modules: BTreeSet<Path> = sources.iter().map(|source| source.modules()).collect();
        let (mut passed_on, mut named) = (BTreeMap::new(), BTreeMap::new());
        for source in &sources {
            let mut own: Vec<Path> = Vec::new();
            for (path, passes) in paths_named(source, &modules) {
                let name = path.last().expect("never empty").clone();
                let is_used = || source.code.split(|c| !is_word(c)).filter(|word| *word == name).count() > 1;
                if passes {
                    passed_on.insert((source.modules(), name.clone()), path.clone());
                }
                if !passes || is_used() {
                    own.push(path);
                }
            }
            named.insert(source.modules(), own);
        }
        Imports { modules, passed_on, named }
    }

    /// The file that has what a path names.
    fn home<'a>(&'a self, path: &'a [String]) -> Option<&'a [String]> {
        let len = (1..=path.len()).rev().find(|len| self.modules.contains(&path[..*len]))?;
        let (module, rest) = path.split_at(len);
        let from = rest.first().and_then(|name| self.passed_on.get(&(module.to_vec(), name.clone())));
        from.map_or(Some(module), |path| self.home(path))
    }

    /// By file: the files of the same room that it imports. That a module uses those inside it does not count: they are
    /// parts of it, and may use what they have in common.
    fn imported(&self) -> BTreeMap<&[String], BTreeSet<&[String]>> {
        let mut imported: BTreeMap<&[String], BTreeSet<&[String]>> = BTreeMap::new();
        for (module, paths) in &self.named {
            let homes = paths.iter().filter_map(|path| self.home(path));
            let own = homes.filter(|home| home[0] == module[0] && !home.starts_with(module));
            imported.insert(module, own.collect());
        }
        imported
    }

    /// Rooms, and files of them that reach each other.
    fn circles(&self) -> BTreeSet<(String, String)> {
        let imported = self.imported();
        let mut reached: BTreeMap<&[String], BTreeSet<&[String]>> = BTreeMap::new();
        for &module in imported.keys() {
            let (all, mut open) = (reached.entry(module).or_default(), vec![module]);
            while let Some(next) = open.pop() {
                open.extend(imported[next].iter().filter(|next| all.insert(**next)));
            }
        }
        let in_circle = reached.iter().filter(|(module, reached)| reached.contains(*module));
        let circle = in_circle.map(|(module, all)| {
            let back = all.iter().filter(|other| reached[**other].contains(module));
            let names: Vec<String> = back.map(|other| other[1..].join("/")).collect();
            (module[0].clone(), names.join(" "))
        });
        circle.collect()
    }
}

/// For each struct that has more than its own file: the files with its `impl` blocks.
fn impl_files(sources: &[Source]) -> BTreeMap<String, BTreeSet<Path>> {
    let imports = Imports::of(sources);
    let mut files: BTreeMap<String, BTreeSet<Path>> = BTreeMap::new();
    for source in sources.iter().filter(|source| !source.is_test()) {
        for name in source.code.lines().filter_map(implemented) {
            let own = source.modules();
            let imported =
                imports.named[&own].iter().find(|path| path.last().is_some_and(|last| last == name));
            let home = imported.and_then(|path| imports.home(path)).unwrap_or(&own).join("/");
            files.entry(format!("{home} {name}")).or_default().insert(own);
        }
    }
    files
}

/// The struct of `impl<…> Name<…> {`; none for a trait.
fn implemented(line: &str) -> Option<&str> {
    let mut rest = line.strip_prefix("impl")?;
    if rest.starts_with('<') {
        rest = &rest[rest.find("> ")? + 1..];
    }
    let name = rest.trim_start();
    let len = name.find(|c| !is_word(c)).unwrap_or(name.len());
    (!line.contains(" for ")).then_some(&name[..len])
}

#[test]
fn files_and_functions_are_short() {
    check_all(check_lengths);
}

#[test]
fn no_file_joins_a_circle() {
    let found = Imports::of(&read_all()).circles();
    let known = CIRCLES.iter().map(|(room, files)| (room.to_string(), files.to_string())).collect();
    let new: Vec<_> = found.difference(&known).collect();
    let gone: Vec<_> = known.difference(&found).collect();
    assert!(
        new.is_empty() && gone.is_empty(),
        "Files that import each other in a circle: {new:#?}\nno longer so, and to be taken off the list: {gone:#?}"
    );
}

#[test]
fn no_struct_is_spread_over_many_files() {
    let mut found = impl_files(&read_all());
    found.retain(|_, files| files.len() > IMPL_FILES_MAX);
    let found: BTreeMap<&str, usize> = found.iter().map(|(name, files)| (&name[..], files.len())).collect();
    let known: BTreeMap<&str, usize> = SPREAD.iter().copied().collect();
    assert_eq!(
        found, known,
        "left: files with `impl` blocks of a struct; right: the list, which only shrinks"
    );
}

#[test]
fn a_long_function_is_seen() {
    let function = |lines| format!("fn f() {{\n{}}}\n", "    g();\n".repeat(lines));
    assert_eq!(complaints(check_lengths, "slot.rs", &function(FUNCTION_LINES_MAX - 2)), 0);
    assert_eq!(complaints(check_lengths, "slot.rs", &function(FUNCTION_LINES_MAX - 1)), 1);
    assert_eq!(complaints(check_lengths, "slot.rs", &"\n".repeat(FILE_LINES_MAX + 1)), 1);
    assert_eq!(complaints(check_lengths, "slot/tests.rs", &"\n".repeat(FILE_LINES_MAX + 1)), 0);
}

#[test]
fn a_circle_is_seen() {
    let circles = |files: &[(&str, &str)]| {
        let sources: Vec<Source> = files.iter().map(|(path, text)| Source::new(path, text)).collect();
        Imports::of(&sources).circles().into_iter().collect::<Vec<_>>()
    };
    let pair = vec![("a".to_string(), "b c".to_string())];
    assert_eq!(
        circles(&[("a/b.rs", "use super::c::X;"), ("a/c.rs", "use crate::a::{d, b::{self, Y}};")]),
        pair
    );
    assert!(circles(&[("a/b.rs", "use super::c::X;"), ("a/c.rs", "fn f() {}")]).is_empty());
    assert!(circles(&[("a/b.rs", "use crate::d::c::X;"), ("d/c.rs", "use crate::a::b::Y;")]).is_empty());
    // What a third file passes on counts for the file that has it.
    let passes = ("a/mod.rs", "mod b;\nmod c;\npub use b::Y;\npub use c::X;");
    assert_eq!(circles(&[passes, ("a/b.rs", "use super::X;"), ("a/c.rs", "use super::Y;")]), pair);
    assert!(circles(&[passes, ("a/b.rs", "use super::X;"), ("a/c.rs", "")]).is_empty());
    // What is inside a module may use it.
    assert!(circles(&[("a/b.rs", "mod c;\nuse c::X;\nstruct Y;"), ("a/b/c.rs", "use super::Y;")]).is_empty());
}

#[test]
fn spread_structs_are_seen() {
    let files =
        [("a/b.rs", "pub struct X;\nimpl X {\n}"), ("a/c.rs", "use super::b::X;\nimpl<'a> X<'a> {\n}")];
    let other = [("a/d.rs", "struct X;\nimpl X {\n}"), ("a/e.rs", "use super::b::X;\nimpl Drop for X {\n}")];
    let sources: Vec<Source> =
        files.iter().chain(&other).map(|(path, text)| Source::new(path, text)).collect();
    let found = impl_files(&sources);
    assert_eq!(found["a/b X"].len(), 2);
    assert_eq!(found["a/d X"].len(), 1);
}
