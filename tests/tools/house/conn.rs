//! The rules for `frontend/conn`: its modules use each other in one direction, and few functions take the whole `Core`.

use super::imports::Imports;
use super::source::Source;
use super::{check_sources, found_in};
use std::collections::BTreeSet;

const CONN: [&str; 2] = ["frontend", "conn"];

/// Methods and the wrappers in `deprecated.rs` do not count. This number only falls.
const TAKE_CORE_MAX: usize = 30;

/// The module of `conn` that has this file or item.
fn module_of(path: &[String]) -> Option<&str> {
    path.get(CONN.len()).filter(|_| path[..CONN.len()] == CONN).map(String::as_str)
}

/// What stands between the bracket at the start of `tokens` and the one that closes it.
fn group(tokens: &[String]) -> &[String] {
    let mut depth = 0;
    let end = tokens.iter().position(|token| {
        depth += i32::from(token == "{" || token == "(") - i32::from(token == "}" || token == ")");
        depth == 0
    });
    &tokens[1..end.expect("brackets are closed")]
}

fn impls_of_core(tokens: &[String]) -> impl Iterator<Item = &[String]> {
    let starts = tokens.windows(3).enumerate().filter(|(_, head)| *head == ["impl", "Core", "{"]);
    starts.map(|(at, _)| group(&tokens[at + 2..]))
}

fn methods_called<'t>(tokens: &'t [String], on: &'t str) -> impl Iterator<Item = &'t String> {
    tokens.windows(4).filter(move |call| call[..2] == [on, "."] && call[3] == "(").map(|call| &call[2])
}

/// Which module uses which, and in which file. A call of a method of `Core` needs no import, but uses the module that
/// has the method.
fn dependencies(sources: &[Source]) -> BTreeSet<(String, String, String)> {
    let mut all = BTreeSet::new();
    let mut add = |file: &[String], used: &[String]| {
        if let Some((from, to)) = module_of(file).zip(module_of(used)) {
            all.insert((from.to_owned(), to.to_owned(), file.join("::")));
        }
    };
    Imports::of(sources).uses().for_each(|(file, used)| add(file, used));
    let files = sources.iter().filter(|source| source.is_checked() && module_of(&source.module).is_some());
    let files: Vec<_> = files.map(|source| (&source.module, source.tokens())).collect();
    for (definer, tokens) in &files {
        let heads = impls_of_core(tokens).flat_map(|block| block.windows(2));
        let methods: BTreeSet<_> = heads.filter(|head| head[0] == "fn").map(|head| &head[1]).collect();
        for (file, tokens) in files.iter().filter(|_| !methods.is_empty()) {
            let own = impls_of_core(tokens).flat_map(|block| methods_called(block, "self"));
            if own.chain(methods_called(tokens, "core")).any(|name| methods.contains(name)) {
                add(file, definer);
            }
        }
    }
    all
}

/// The order is that of the table in `conn/mod.rs`.
fn backward_dependencies(sources: &[Source]) -> Vec<String> {
    let table = &sources.iter().find(|source| source.module == CONN).expect("conn has a mod.rs").text;
    let order: Vec<&str> =
        table.lines().filter_map(|line| line.strip_prefix("//! | `")?.split('`').next()).collect();
    let rank = |module: &str| order.iter().position(|listed| *listed == module);
    let modules: BTreeSet<&str> = sources.iter().filter_map(|source| module_of(&source.module)).collect();
    let unlisted = modules.into_iter().filter(|module| rank(module).is_none());
    let backward = dependencies(sources).into_iter().filter(|(from, to, _)| rank(from) < rank(to));
    let unlisted = unlisted.map(|module| format!("{module} is not in the table"));
    unlisted.chain(backward.map(|(_, to, file)| format!("{file} uses {to}"))).collect()
}

/// The functions with a parameter that is a `Core`, or a reference to one.
fn taking_core(sources: &[Source]) -> Vec<String> {
    let mut found = Vec::new();
    for source in sources.iter().filter(|source| source.is_checked() && source.module[0] == CONN[0]) {
        let tokens = source.tokens();
        for (at, head) in tokens.windows(2).enumerate().filter(|(_, head)| head[0] == "fn" && head[1] != "(")
        {
            let mut angles = 0;
            let begin = (at..tokens.len()).find(|at| {
                angles +=
                    i32::from(tokens[*at] == "<") - i32::from(tokens[*at] == ">" && tokens[at - 1] != "-");
                angles == 0 && tokens[*at] == "("
            });
            let parameters = group(&tokens[begin.expect("a function has parameters")..]);
            let mut types = parameters.split(|token| token == ":").skip(1);
            let is_core = |of: &[String]| {
                let mut words = of.iter().take_while(|token| !["(", ","].contains(&token.as_str()));
                words.any(|token| token == "Core")
            };
            if types.any(is_core) {
                found.push(format!("{}: {}", source.path, head[1]));
            }
        }
    }
    found
}

#[test]
fn no_dependency_in_conn_runs_backwards() {
    check_sources(backward_dependencies);
}

#[test]
fn few_functions_take_the_whole_core() {
    check_sources(|sources| {
        Some(taking_core(sources)).filter(|all| all.len() > TAKE_CORE_MAX).unwrap_or_default()
    });
}

#[test]
fn a_backward_dependency_is_seen() {
    let backward = |low| {
        let table = ("conn/mod.rs", "//! | `low` | |\n//! | `high` | |\n");
        let high = ("conn/high/b.rs", "use crate::conn::low::a::X; impl Core { fn answer(&self) {} }");
        found_in("frontend", backward_dependencies, &[table, ("conn/low/a.rs", low), high])
    };
    assert!(backward("impl Other { fn f(&self) { self.answer() } }").is_empty());
    for low in [
        "use crate::conn::high::b::Y;",
        "fn f() { with_core(|core| core.answer()) }",
        "impl Core { fn f(&self) { self.answer() } }",
    ] {
        assert_eq!(backward(low), ["frontend::conn::low::a uses high"]);
    }
    let files = [("conn/mod.rs", ""), ("conn/new.rs", "")];
    assert_eq!(found_in("frontend", backward_dependencies, &files), ["new is not in the table"]);
}

#[test]
fn a_function_that_takes_the_core_is_seen() {
    let text =
        "fn a(x: u8, core: &Core) {} fn b<'c, F: Fn() -> u8>(f: F, own: &'c mut Core) {} fn c(core: Core) {}
        fn d(core: CoreId, then: impl FnOnce(&mut Core)) -> Core {} impl Core { fn e(&self) {} }";
    let found = found_in("frontend", taking_core, &[("x.rs", text), ("deprecated.rs", text)]);
    assert_eq!(found, ["frontend/x.rs: a", "frontend/x.rs: b", "frontend/x.rs: c"]);
}
