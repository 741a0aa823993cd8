//! All commands and subcommands as the ACL sees them: each has a number, categories, and a way of using keys.

use super::key_use;
use crate::command::flag::{ADMIN, BLOCKING, DANGEROUS, FAST, PUBSUB, READONLY, WRITE};
use crate::command::{Group, KeyArgs, Spec};
use haypile_base::metrics::commands::command_of;
use haypile_base::resp::args::Args;
use rustc_hash::FxHashMap;
use std::ops::Range;
use std::sync::OnceLock;

/// Redis's categories, in its order.
pub const CATEGORIES: [&str; 24] = [
    "@keyspace",
    "@read",
    "@write",
    "@set",
    "@sortedset",
    "@list",
    "@hash",
    "@string",
    "@array",
    "@bitmap",
    "@hyperloglog",
    "@geo",
    "@stream",
    "@pubsub",
    "@admin",
    "@fast",
    "@slow",
    "@blocking",
    "@dangerous",
    "@connection",
    "@transaction",
    "@scripting",
    "@json",
    "@bloom",
];

/// What a command does with a key, as far as rights distinguish it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Access {
    pub reads: bool,
    pub writes: bool,
}

impl Access {
    pub const READS: Access = Access { reads: true, writes: false };

    /// From the words of a key specification.
    fn of(words: &str) -> Access {
        let says = |known: &[&str]| words.split(' ').any(|word| known.contains(&word));
        Access { reads: says(&["access"]), writes: says(&["insert", "update", "delete"]) }
    }
}

/// A command or subcommand.
pub struct Command {
    pub number: usize,
    /// With its command, such as `config|get`.
    pub name: String,
    pub spec: &'static Spec,
    /// A bit for each of `CATEGORIES`.
    pub categories: u32,
    /// Its use of the first key, and of the others.
    access: [Access; 2],
    /// The numbers of its subcommands.
    pub subcommands: Range<usize>,
}

impl Command {
    fn new(number: usize, name: String, spec: &'static Spec) -> Command {
        let (access, categories) = (key_use::of(&name, spec).map(Access::of), categories(&name, spec));
        Command { number, name, spec, categories, access, subcommands: 0..0 }
    }

    pub fn is_subcommand(&self) -> bool {
        self.name.contains('|')
    }

    /// The keys of a call, with what it does with each. None if they cannot be found or the number of arguments is wrong:
    /// then the command uses none, and answers why.
    pub fn keys(&self, args: &Args<'_>) -> KeyArgs {
        match self.spec.arity_allows(args.len()) {
            true => self.spec.keys.of(args).unwrap_or_default(),
            false => KeyArgs::new(),
        }
    }

    /// What a call does with its key number `at`.
    pub fn access(&self, args: &Args<'_>, at: usize) -> Access {
        let others = usize::from(at > 0);
        match key_use::by_options(&self.name, args) {
            Some(uses) => Access::of(uses[others]),
            None => self.access[others],
        }
    }

    /// The channels that a call names, and whether these are patterns.
    pub fn channels(&self, args: &Args<'_>) -> (Range<usize>, bool) {
        match (self.spec.group, &self.name[..]) {
            _ if !self.spec.arity_allows(args.len()) => (0..0, false),
            (Group::PubSub, "subscribe" | "ssubscribe") => (1..args.len(), false),
            (Group::PubSub, "psubscribe") => (1..args.len(), true),
            (Group::PubSub, "publish" | "spublish") => (1..2, false),
            _ => (0..0, false),
        }
    }
}

struct Commands {
    all: Vec<Command>,
    by_name: FxHashMap<String, usize>,
}

static COMMANDS: OnceLock<Commands> = OnceLock::new();

/// Registers all commands, each with the subcommands in its specification. Must be called before the first
/// user is created.
pub fn know(specs: impl Iterator<Item = &'static Spec>) {
    COMMANDS.get_or_init(|| {
        let mut all: Vec<Command> = Vec::new();
        for spec in specs {
            let number = all.len();
            all.push(Command::new(number, spec.name.to_owned(), spec));
            for sub in spec.subcommands {
                all.push(Command::new(all.len(), format!("{}|{}", spec.name, sub.name), sub));
            }
            all[number].subcommands = number + 1..all.len();
        }
        let by_name = all.iter().map(|command| (command.name.clone(), command.number)).collect();
        Commands { all, by_name }
    });
}

fn known() -> &'static Commands {
    COMMANDS.get().expect("the commands are told before users are made")
}

pub fn all() -> &'static [Command] {
    &known().all
}

/// The command or subcommand with this full name, in any case.
pub fn named(name: &[u8]) -> Option<&'static Command> {
    let name = str::from_utf8(name).ok()?.to_ascii_lowercase();
    known().by_name.get(&name).map(|number| &all()[*number])
}

/// What a call runs: the subcommand, where there is one.
pub fn called(args: &Args<'_>) -> Option<&'static Command> {
    let command = named(args.get(0)).filter(|command| !command.is_subcommand())?;
    let subcommands = &all()[command.subcommands.clone()];
    if args.len() < 2 || subcommands.is_empty() {
        return Some(command);
    }
    subcommands.iter().find(|sub| args.is(1, sub.spec.name))
}

impl Command {
    /// The names of its categories.
    pub fn category_names(&self) -> impl Iterator<Item = &'static str> {
        let all = CATEGORIES.into_iter().enumerate();
        all.filter(|(at, _)| self.categories >> at & 1 != 0).map(|(_, name)| name)
    }
}

/// The bit of a category, by its name in any case and without the `@`.
pub fn category(name: &[u8]) -> Option<u32> {
    let at = CATEGORIES.iter().position(|known| name.eq_ignore_ascii_case(&known.as_bytes()[1..]));
    at.map(|at| 1 << at)
}

fn categories(name: &str, spec: &Spec) -> u32 {
    // Rules of Redis must allow the same commands here, also where these work in another way.
    let is_fast = spec.has(FAST) || ["dbsize", "swapdb"].contains(&name);
    let only_has_subcommands = ["xgroup", "xinfo"].contains(&name);
    let by_flag = [
        (!only_has_subcommands && spec.has(READONLY) && spec.group != Group::Scripting, "read"),
        (!only_has_subcommands && spec.has(WRITE), "write"),
        (spec.has(ADMIN), "admin"),
        (spec.has(PUBSUB), "pubsub"),
        (is_fast, "fast"),
        (!is_fast, "slow"),
        (spec.has(BLOCKING) || ["wait", "waitaof"].contains(&name), "blocking"),
        (spec.has(ADMIN) || spec.has(DANGEROUS), "dangerous"),
    ];
    let by_flag = by_flag.into_iter().filter(|(holds, _)| *holds).map(|(_, name)| name);
    let all = subjects(name, spec).iter().copied().chain(by_flag);
    all.filter_map(|name| category(name.as_bytes())).fold(0, |all, bit| all | bit)
}

/// The categories that do not follow from flags: mostly the command's group.
fn subjects(name: &str, spec: &Spec) -> &'static [&'static str] {
    match (spec.group, command_of(name)) {
        (_, "asking" | "command" | "readonly" | "readwrite" | "wait" | "waitaof") => &["connection"],
        (_, "dbsize" | "flushall" | "flushdb" | "swapdb") => &["keyspace"],
        (_, "lastsave" | "role") => &["admin"],
        (_, "sort" | "sort_ro") => &["set", "sortedset", "list", "dangerous"],
        (Group::Json, _) => &["json"],
        _ if !spec.subcommands.is_empty() => &[],
        (Group::String, _) => &["string"],
        (Group::Bitmap, _) => &["bitmap"],
        (Group::HyperLogLog, _) => &["hyperloglog"],
        (Group::Hash, _) => &["hash"],
        (Group::List, _) => &["list"],
        (Group::Set, _) => &["set"],
        (Group::SortedSet, _) => &["sortedset"],
        (Group::Geo, _) => &["geo"],
        (Group::Stream, _) => &["stream"],
        (Group::Bloom, _) => &["bloom"],
        (Group::Generic, _) => &["keyspace"],
        (Group::Connection, _) => &["connection"],
        (Group::Transactions, _) => &["transaction"],
        (Group::Scripting, _) => &["scripting"],
        (Group::Server | Group::Cluster | Group::PubSub, _) => &[],
    }
}
