//! Source files, and their code as a list of tokens.

use haypile_tests::repository;
use proc_macro2::{Delimiter, Spacing, TokenStream, TokenTree};
use std::fs;

pub struct Source {
    /// Below `src`.
    pub path: String,
    /// The crate's folder, and then the path of the module.
    pub module: Vec<String>,
    pub text: String,
}

impl Source {
    pub fn new(path: &str, text: &str) -> Source {
        let mut module: Vec<String> = path.trim_end_matches(".rs").split('/').map(str::to_owned).collect();
        module.pop_if(|name| ["mod", "lib", "main"].contains(&name.as_str()));
        Source { path: path.to_owned(), module, text: text.to_owned() }
    }

    pub fn read_crate(folder: &str) -> Vec<Source> {
        let (src, mut open, mut found) = (repository().join("src"), vec![folder.to_owned()], Vec::new());
        while let Some(path) = open.pop() {
            if path.ends_with(".rs") {
                found.push(Source::new(
                    &path,
                    &fs::read_to_string(src.join(&path)).expect("sources are UTF-8"),
                ));
            } else if src.join(&path).is_dir() {
                let entries = fs::read_dir(src.join(&path)).expect("it is part of the repository");
                open.extend(
                    entries.map(|entry| format!("{path}/{}", entry.expect("readable").file_name().display())),
                );
            }
        }
        assert!(!found.is_empty(), "src/{folder} has no sources");
        found
    }

    /// Tests, and the aliases for earlier names, are exempt from the rules on length, circles and spread.
    pub fn is_checked(&self) -> bool {
        !self.module.iter().any(|name| ["tests", "compat", "deprecated"].contains(&name.as_str()))
    }

    /// The names of the functions, types and constants that are declared `pub`.
    pub fn public_items(&self) -> impl Iterator<Item = &str> {
        const KEYWORDS: [&str; 9] =
            ["async", "unsafe", "const", "static", "fn", "struct", "enum", "trait", "type"];
        let declared = self.text.lines().filter_map(|line| line.trim_start().strip_prefix("pub "));
        let items = declared.filter(|rest| words(rest).next().is_some_and(|word| KEYWORDS.contains(&word)));
        items.filter_map(|rest| words(rest).find(|word| !KEYWORDS.contains(word)))
    }

    /// Names, braces, `::` and other punctuation. Comments, literals and items under `#[cfg(test)]` are left out.
    pub fn tokens(&self) -> Vec<String> {
        let mut tokens = Vec::new();
        flatten(self.text.parse().unwrap_or_else(|error| panic!("{}: {error}", self.path)), &mut tokens);
        tokens
    }
}

pub fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|char: char| !char.is_ascii_alphanumeric() && char != '_').filter(|word| !word.is_empty())
}

fn flatten(stream: TokenStream, out: &mut Vec<String>) {
    let mut trees = stream.into_iter();
    while let Some(tree) = trees.next() {
        match tree {
            TokenTree::Group(group) if is_test_attribute(&group) => {
                out.pop();
                trees.find(ends_item);
            }
            TokenTree::Group(group) => {
                let [open, close] =
                    if group.delimiter() == Delimiter::Brace { ["{", "}"] } else { ["(", ")"] };
                out.push(open.to_owned());
                flatten(group.stream(), out);
                out.push(close.to_owned());
            }
            TokenTree::Punct(punct) if punct.as_char() == ':' && punct.spacing() == Spacing::Joint => {
                trees.next();
                out.push("::".to_owned());
            }
            TokenTree::Literal(_) => {}
            other => out.push(other.to_string()),
        }
    }
}

fn is_test_attribute(group: &proc_macro2::Group) -> bool {
    group.delimiter() == Delimiter::Bracket && group.to_string().replace(' ', "") == "[cfg(test)]"
}

fn ends_item(tree: &TokenTree) -> bool {
    match tree {
        TokenTree::Group(group) => group.delimiter() == Delimiter::Brace,
        TokenTree::Punct(punct) => punct.as_char() == ';',
        _ => false,
    }
}
