//! Programs: several commands that run as one. A program is either a block, which EXEC makes of the queued
//! commands, or a script. The engine sees a program as a single command on keys, whose arguments encode what
//! it is to run. The crate's documentation walks through both kinds.

pub mod block;
pub mod caller;
pub mod host;
pub mod reads;
pub mod registry;
pub mod script;
mod server;
pub mod server_queries;
mod tables;

use crate::command::{self, Group, KeyCommand, Spec};
use haypile_base::resp::args::{Args, Span};
use rustc_hash::FxHashMap;
use std::sync::{LazyLock, OnceLock};

/// The first byte of argument 1 of every program: it uses keys that it does not name, so it runs over all tables.
pub const BEYOND: u8 = 1;
/// As `BEYOND`, but if it needs a key of another node, it stops with `Again::Undeclared` instead of failing.
pub const BEYOND_OR_AGAIN: u8 = 2;
/// It runs as a distributed transaction, which latches keys when they are used.
pub const DISTRIBUTED: u8 = 3;

/// Whether a program may use keys that it does not name.
pub fn is_beyond(args: &Args<'_>) -> bool {
    args.get(1)[0] != 0
}

/// Whether the next run of a program would be a distributed transaction.
pub fn may_distribute(args: &Args<'_>) -> bool {
    args.get(1)[0] == BEYOND_OR_AGAIN
}

/// Whether a command may stop with `Stop::Again` and be run in another way: it is a script, or contains one.
pub fn may_run_again(args: &Args<'_>, command: &KeyCommand) -> bool {
    match command.spec.group {
        Group::Scripting => true,
        Group::Transactions => block::has_scripts(args),
        _ => false,
    }
}

/// Whether a command about the server runs a script or function, unlike others of its group.
pub fn runs_script(spec: &Spec) -> bool {
    script::PROGRAMS.iter().any(|program| program.spec.name == spec.name)
}

/// The arguments of a call that the slow log shows, and their number. A program's internal arguments are left
/// out: a script shows its hash, keys and arguments, and EXEC only its name.
pub fn shown<'a>(command: &KeyCommand, args: &Args<'a>) -> (usize, impl Fn(usize) -> &'a [u8] + use<'a>) {
    let (args, own) = (*args, if command.spec.group == Group::Scripting { script::HEAD - 2 } else { 0 });
    let count = if command.spec.group == Group::Transactions { 1 } else { args.len() - own };
    (count, move |at| match at {
        0 => args.get(0),
        1 if own > 0 => args.get(2),
        at => args.get(at + own),
    })
}

/// Arguments that are being put together.
#[derive(Default)]
pub struct OwnArgs {
    pub bytes: Vec<u8>,
    pub spans: Vec<Span>,
}

impl OwnArgs {
    /// With capacity for `args`, and for `more` arguments of `bytes` bytes in total.
    fn for_copy_of(args: &Args<'_>, more: usize, bytes: usize) -> OwnArgs {
        let text: usize = args.iter(0).map(<[u8]>::len).sum();
        OwnArgs { bytes: Vec::with_capacity(text + bytes), spans: Vec::with_capacity(args.len() + more) }
    }

    /// A copy of the arguments of a call.
    pub fn of(args: &Args<'_>) -> OwnArgs {
        let mut own = OwnArgs::for_copy_of(args, 0, 0);
        args.iter(0).for_each(|arg| own.push(&[arg]));
        own
    }

    pub fn of_words<'w>(words: impl Iterator<Item = &'w [u8]>) -> OwnArgs {
        let mut own = OwnArgs::default();
        words.for_each(|word| own.push(&[word]));
        own
    }

    /// Adds one argument, made of these parts.
    fn push(&mut self, parts: &[&[u8]]) {
        let start = self.bytes.len();
        parts.iter().for_each(|part| self.bytes.extend_from_slice(part));
        self.spans.push(Span { start: start as u32, len: (self.bytes.len() - start) as u32 });
    }

    pub fn args(&self) -> Args<'_> {
        Args::new(&self.bytes, &self.spans)
    }
}

/// All commands that a block or a script may contain. Their indexes stay the same for the life of the
/// process.
static NUMBERED: LazyLock<Vec<&'static KeyCommand>> =
    LazyLock::new(|| command::all().chain(script::PROGRAMS).chain(inside()).collect());

/// The commands that are not on keys.
#[derive(Default)]
struct Others {
    by_name: FxHashMap<&'static str, &'static Spec>,
    /// Those among them that programs may contain.
    inside: Vec<KeyCommand>,
}

static OTHERS: OnceLock<Others> = OnceLock::new();

/// Registers the commands that are not on keys. Must be called before the first program is made.
pub fn know_others(specs: impl Iterator<Item = &'static Spec>) {
    OTHERS.get_or_init(|| {
        let mut others = Others::default();
        for spec in specs {
            others.by_name.insert(spec.name, spec);
            others.inside.extend(server::inside(spec));
        }
        others
    });
}

/// The commands about the server that programs may contain.
fn inside() -> impl Iterator<Item = &'static KeyCommand> {
    OTHERS.get().into_iter().flat_map(|others| &others.inside)
}

static BY_NAME: LazyLock<FxHashMap<&'static [u8], &'static KeyCommand>> = LazyLock::new(|| {
    command::all().chain(inside()).map(|command| (command.spec.name.as_bytes(), command)).collect()
});

/// How a command about the server runs within a block, if it may.
pub fn within(name: &str) -> Option<&'static KeyCommand> {
    inside().find(|command| command.spec.name == name)
}

/// By address, since scripts that write and those that do not have one name.
static NUMBERS: LazyLock<FxHashMap<usize, u32>> =
    LazyLock::new(|| NUMBERED.iter().zip(0..).map(|(command, number)| (address(command), number)).collect());

fn address(command: &'static KeyCommand) -> usize {
    std::ptr::from_ref(command).addr()
}

/// The specification of a command that is not on keys.
fn other(name: &[u8]) -> Option<&'static Spec> {
    let name = String::from_utf8_lossy(name).to_ascii_lowercase();
    OTHERS.get()?.by_name.get(&name[..]).copied()
}

/// Longest name that is looked up; a longer one is unknown.
const NAME_MAX_BYTES: usize = 32;

/// The command that a call names.
fn named(args: &Args<'_>) -> Option<&'static KeyCommand> {
    let mut lower = [0; NAME_MAX_BYTES];
    let mut end = 0;
    let mut add = |word: &[u8]| {
        let to = lower.get_mut(end..end + word.len())?;
        to.copy_from_slice(word);
        to.make_ascii_lowercase();
        end += word.len();
        BY_NAME.get(&lower[..end]).copied()
    };
    // A subcommand that has a key, unlike its siblings, is a command of its own (MEMORY USAGE).
    add(args.get(0)).or_else(|| if args.len() > 1 { add(b"|").or_else(|| add(args.get(1))) } else { None })
}
