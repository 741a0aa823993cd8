//! Which file of a crate uses which.

use super::source::Source;
use std::collections::{BTreeMap, BTreeSet};

/// The crate's folder, and then a path in that crate.
type Path = Vec<String>;

#[derive(Default)]
pub struct Imports {
    /// By file: the paths into its own crate that it uses.
    used: BTreeMap<Path, Vec<Path>>,
    /// The paths that `pub use` makes, and what each stands for.
    re_exports: BTreeMap<Path, Path>,
    /// A file, and the name of a struct for which it has an `impl` block.
    impls: BTreeSet<(Path, String)>,
}

impl Imports {
    pub fn of(sources: &[Source]) -> Imports {
        let sources = sources.iter().filter(|source| source.is_checked());
        let used = sources.clone().map(|source| (source.module.clone(), Vec::new())).collect();
        let mut imports = Imports { used, ..Imports::default() };
        for source in sources {
            let tokens = source.tokens();
            imports.add(&source.module, &tokens.iter().map(String::as_str).collect::<Vec<_>>());
        }
        imports
    }

    fn add(&mut self, file: &[String], tokens: &[&str]) {
        let inside = |name: &str| [file, &[name.to_owned()]].concat();
        let mut rest = tokens;
        while let [first, after @ ..] = rest {
            let before = &tokens[..tokens.len() - rest.len()];
            if *first == "impl" && matches!(before, [] | [.., "}" | ";" | ")"]) {
                self.impls.extend(implemented(after).map(|name| (file.to_vec(), name.to_owned())));
            }
            let is_ours =
                || ["crate", "self", "super"].contains(first) || self.used.contains_key(&inside(first));
            if after.first() != Some(&"::") || before.last() == Some(&"::") || !is_ours() {
                rest = after;
                continue;
            }
            let is_re_export = matches!(before, [.., "pub", "use"] | [.., "pub", "(", _, ")", "use"]);
            for path in expand(&mut rest, file.to_vec()) {
                let name = path.last().expect("a path begins with its crate");
                if is_re_export {
                    self.re_exports.insert(inside(name), path.clone());
                }
                if !is_re_export || tokens.iter().filter(|token| *token == name).count() > 1 {
                    self.used.entry(file.to_vec()).or_default().push(path);
                }
            }
        }
    }

    /// The file that defines what a path names.
    fn definer<'a>(&'a self, path: &'a [String]) -> Option<&'a [String]> {
        let len = (1..=path.len()).rev().find(|len| self.used.contains_key(&path[..*len]))?;
        match path.get(..=len).and_then(|item| self.re_exports.get(item)) {
            Some(original) if original != path => self.definer(original),
            _ => Some(&path[..len]),
        }
    }

    /// Each file, with each file that it uses.
    pub fn uses(&self) -> impl Iterator<Item = (&[String], &[String])> {
        let paths = self.used.iter().flat_map(|(file, paths)| paths.iter().map(move |path| (file, path)));
        paths.filter_map(|(file, path)| Some((&file[..], self.definer(path)?)))
    }

    /// The groups of modules that reach each other, after their paths are cut to this length. A module may use those
    /// inside it: they are its parts, and may in turn use what they have in common. So only a circle that needs both
    /// of these kinds of use is allowed.
    pub fn circles(&self, depth: usize) -> Vec<String> {
        let mut circles = self.circles_without(depth, |from, to| to.starts_with(from));
        circles.extend(self.circles_without(depth, |from, to| from.starts_with(to)));
        circles.into_iter().collect()
    }

    fn circles_without(
        &self,
        depth: usize,
        is_left_out: fn(&[String], &[String]) -> bool,
    ) -> BTreeSet<String> {
        let mut edges: BTreeMap<&[String], BTreeSet<&[String]>> = BTreeMap::new();
        for (file, paths) in &self.used {
            let from = &file[..depth.min(file.len())];
            let used =
                paths.iter().filter_map(|path| self.definer(path)).map(|to| &to[..depth.min(to.len())]);
            edges.entry(from).or_default().extend(used.filter(|to| !is_left_out(from, to)));
        }
        let mut reached: BTreeMap<&[String], BTreeSet<&[String]>> = BTreeMap::new();
        for &module in edges.keys() {
            let (all, mut open) = (reached.entry(module).or_default(), vec![module]);
            while let Some(next) = open.pop() {
                open.extend(edges[next].iter().filter(|next| all.insert(**next)));
            }
        }
        let circles = reached.iter().filter(|(module, all)| all.contains(*module)).map(|(module, all)| {
            let back = all.iter().filter(|other| reached[**other].contains(module));
            back.map(|other| other.join("::")).collect::<Vec<_>>().join(" ")
        });
        circles.collect()
    }

    /// By struct: how many files have `impl` blocks of it.
    pub fn impl_files(&self) -> BTreeMap<String, usize> {
        let mut counts = BTreeMap::new();
        for (file, name) in &self.impls {
            let imported = self.used[file].iter().find(|path| path.last() == Some(name));
            let definer = imported.and_then(|path| self.definer(path)).unwrap_or(file);
            *counts.entry(format!("{}::{name}", definer.join("::"))).or_default() += 1;
        }
        counts
    }
}

/// Takes a path off `rest`, relative to `path`. `a::{b, c::d}` gives `a::b` and `a::c::d`.
fn expand(rest: &mut &[&str], mut path: Path) -> Vec<Path> {
    loop {
        match rest.split_off_first().copied() {
            Some("{") => {
                let mut paths = Vec::new();
                while rest[0] != "}" {
                    paths.extend(expand(rest, path.clone()));
                    let end =
                        rest.iter().position(|token| [",", "}"].contains(token)).expect("braces are closed");
                    *rest = &rest[end + usize::from(rest[end] == ",")..];
                }
                *rest = &rest[1..];
                return paths;
            }
            Some("crate") => path.truncate(1),
            Some("super") => path.truncate((path.len() - 1).max(1)),
            Some("self") | None => {}
            Some(name) => path.push(name.to_owned()),
        }
        match rest.strip_prefix(&["::"]) {
            Some(after) => *rest = after,
            None => return vec![path],
        }
    }
}

/// The struct of `impl<…> Name<…> {`, given what follows `impl`. `None` if a trait is implemented.
fn implemented<'t>(tokens: &[&'t str]) -> Option<&'t str> {
    let head = tokens.split(|token| ["{", "where"].contains(token)).next()?;
    let mut depth = 0;
    let outside_generics = |token: &&str| {
        depth += i32::from(*token == "<") - i32::from(*token == ">");
        depth == 0 && *token != ">"
    };
    head.iter().copied().find(outside_generics).filter(|_| !head.contains(&"for"))
}
