//! A selector: a set of allowed commands, keys, channels and databases. A user may make a call if a single
//! one of its selectors allows all of it.

use super::commands::{self, Access, Command};
use super::databases::Databases;
use crate::command::flag;
use crate::command::{KeyArgs, Keys};
use bytes::Bytes;
use haypile_base::resp::args::Args;
use haypile_base::resp::glob;
use haypile_base::slot::TableId;
use std::cell::OnceCell;

/// A pattern of keys, and what may be done with them.
#[derive(Clone, Debug)]
pub struct KeyPattern {
    pub access: Access,
    pub pattern: Bytes,
}

impl KeyPattern {
    /// As in a rule.
    pub fn describe(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(match self.access {
            Access { reads: true, writes: true } => b"~",
            Access { reads: true, .. } => b"%R~",
            _ => b"%W~",
        });
        out.extend_from_slice(&self.pattern);
    }
}

/// Why a selector does not allow a call. If selectors refuse for different reasons, the later variant is
/// reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Denied {
    Command,
    /// The argument that is the number of a database; 0: it is named otherwise, or is that of the connection.
    Database(usize),
    /// The argument that is a key.
    Key(usize),
    Channel(usize),
    /// The argument by which it uses keys that it does not name; 0: it always does.
    Unnamed(usize),
}

/// What a user was refused.
pub struct Refused {
    pub user: Bytes,
    /// With its subcommand.
    pub command: &'static str,
    pub denied: Denied,
}

/// A call that is checked: its keys are looked for once, and only if that matters.
pub struct Checked<'c, 'a> {
    command: &'static Command,
    args: &'c Args<'a>,
    keys: OnceCell<KeyArgs>,
    /// Where it runs. None: it may be any database.
    pub table: Option<TableId>,
}

impl<'c, 'a> Checked<'c, 'a> {
    pub fn new(command: &'static Command, args: &'c Args<'a>) -> Checked<'c, 'a> {
        Checked { command, args, keys: OnceCell::new(), table: None }
    }

    fn keys(&self) -> &KeyArgs {
        self.keys.get_or_init(|| self.command.keys(self.args))
    }
}

/// The pattern of SORT that names keys.
fn pattern_at(args: &Args<'_>) -> usize {
    let names = |at: &usize| args.is(at - 1, "get") || args.is(at - 1, "by") && args.get(*at).contains(&b'*');
    (3..args.len()).find(names).unwrap_or(0)
}

#[derive(Clone, Debug, Default)]
pub struct Selector {
    /// `+@all` came later than `-@all`.
    from_all: bool,
    /// A bit for each command for which it is the other way round.
    except: Vec<u64>,
    /// Commands that are allowed with this first argument only.
    first_words: Vec<(usize, String)>,
    /// The rules since the last one about all commands, as they are shown.
    rules: Vec<String>,
    pub all_keys: bool,
    pub keys: Vec<KeyPattern>,
    pub all_channels: bool,
    pub channels: Vec<Bytes>,
    /// None: all.
    pub databases: Option<Databases>,
}

impl Selector {
    /// A selector that allows nothing, except perhaps all channels.
    pub fn new(open_channels: bool) -> Selector {
        Selector { all_channels: open_channels, ..Selector::default() }
    }

    /// `+@all` or `-@all`.
    pub fn set_all(&mut self, allow: bool) {
        self.from_all = allow;
        self.except.clear();
        self.first_words.clear();
        self.rules.clear();
    }

    /// Allows or forbids a command with its subcommands.
    pub fn set(&mut self, command: &Command, allow: bool) {
        for number in std::iter::once(command.number).chain(command.subcommands.clone()) {
            let (word, bit) = (number / 64, 1 << (number % 64));
            if self.except.len() <= word {
                self.except.resize(word + 1, 0);
            }
            match allow == self.from_all {
                true => self.except[word] &= !bit,
                false => self.except[word] |= bit,
            }
        }
        self.first_words.retain(|(number, _)| *number != command.number);
    }

    pub fn set_category(&mut self, category: u32, allow: bool) {
        for command in commands::all().iter().filter(|command| command.categories & category != 0) {
            self.set(command, allow);
        }
    }

    pub fn add_first_word(&mut self, command: &Command, word: &str) {
        if !self.first_words.iter().any(|(number, known)| (*number, &known[..]) == (command.number, word)) {
            self.first_words.push((command.number, word.to_owned()));
        }
    }

    /// Keeps a rule about commands for `describe_commands`, in place of those that it makes void.
    pub fn note(&mut self, rule: &str, allow: bool) {
        let about =
            |old: &str| old.strip_prefix(rule).is_some_and(|rest| rest.is_empty() || rest.starts_with('|'));
        self.rules.retain(|old| !about(&old[1..]));
        self.rules.push(format!("{}{rule}", if allow { '+' } else { '-' }));
    }

    /// How many rules about commands are kept.
    pub fn rules(&self) -> usize {
        self.rules.len()
    }

    fn allows(&self, number: usize) -> bool {
        let is_exception = self.except.get(number / 64).is_some_and(|word| word >> (number % 64) & 1 != 0);
        self.from_all != is_exception
    }

    pub fn allows_everything(&self) -> bool {
        let all_commands = self.from_all && self.except.iter().all(|word| *word == 0);
        all_commands && self.all_keys && self.all_channels && self.databases.is_none()
    }

    /// Whether it allows a call.
    pub fn check(&self, call: &Checked<'_, '_>) -> Result<(), Denied> {
        let Checked { command, args, .. } = call;
        if !self.allows(command.number) && !command.spec.has(flag::NO_AUTH) {
            let fits = |(number, word): &(usize, String)| *number == command.number && args.is(1, word);
            if args.len() < 2 || !self.first_words.iter().any(fits) {
                return Err(Denied::Command);
            }
        }
        if let Some(databases) = &self.databases {
            databases.check(command, args, call.keys(), call.table).map_err(Denied::Database)?;
        }
        if !self.all_keys && !matches!(command.spec.keys, Keys::None) {
            for (at, key) in call.keys().iter().enumerate() {
                if !self.allows_key(args.get(key.arg), command.access(args, at)) {
                    return Err(Denied::Key(key.arg));
                }
            }
        }
        if !self.all_channels {
            let (channels, are_patterns) = command.channels(args);
            for at in channels {
                if !self.allows_channel(args.get(at), are_patterns) {
                    return Err(Denied::Channel(at));
                }
            }
        }
        match () {
            () if command.spec.has(flag::ANY_KEY) && !self.all_keys => Err(Denied::Unnamed(0)),
            () if !self.reads_all_keys() && command.spec.keys.go_beyond(args) => {
                Err(Denied::Unnamed(pattern_at(args)))
            }
            () => Ok(()),
        }
    }

    fn allows_key(&self, name: &[u8], access: Access) -> bool {
        let covers = |of: &Access| (of.reads || !access.reads) && (of.writes || !access.writes);
        self.keys.iter().any(|key| covers(&key.access) && glob::matches(&key.pattern, name, false))
    }

    pub(super) fn may_read(&self, table: TableId, key: Option<&[u8]>) -> bool {
        let allows = |key| self.allows_key(key, Access { reads: true, writes: false });
        self.databases.as_ref().is_none_or(|of| of.0.contains(&table.0))
            && (self.reads_all_keys() || key.is_some_and(allows))
    }

    /// Whether every key may be read, whatever its name.
    fn reads_all_keys(&self) -> bool {
        self.all_keys || self.keys.iter().any(|key| key.access.reads && key.pattern == "*")
    }

    /// A pattern is allowed only if it is one of ours to the letter.
    pub fn allows_channel(&self, name: &[u8], is_pattern: bool) -> bool {
        let fits = |channel: &Bytes| match is_pattern {
            true => channel == name,
            false => glob::matches(channel, name, false),
        };
        self.all_channels || self.channels.iter().any(fits)
    }

    pub fn describe_commands(&self) -> String {
        let all = if self.from_all { "+@all" } else { "-@all" };
        std::iter::once(all).chain(self.rules.iter().map(String::as_str)).collect::<Vec<_>>().join(" ")
    }

    pub fn describe_keys(&self) -> Vec<u8> {
        if self.all_keys {
            return b"~*".to_vec();
        }
        let describe = |key: &KeyPattern| {
            let mut out = Vec::new();
            key.describe(&mut out);
            out
        };
        self.keys.iter().map(describe).collect::<Vec<_>>().join(&b' ')
    }

    pub fn describe_channels(&self) -> Vec<u8> {
        if self.all_channels {
            return b"&*".to_vec();
        }
        self.channels.iter().map(|channel| [b"&", &channel[..]].concat()).collect::<Vec<_>>().join(&b' ')
    }

    /// Rules that make the same selector.
    pub fn describe(&self) -> Vec<u8> {
        let reset: &[u8] = if self.all_channels { b"" } else { b"resetchannels" };
        let (keys, channels, commands) =
            (self.describe_keys(), self.describe_channels(), self.describe_commands());
        // Nothing where all are allowed, so that Redis reads it too.
        let databases = self.databases.as_ref().map(Databases::describe).unwrap_or_default();
        let parts = [&keys, reset, &channels, databases.as_bytes(), commands.as_bytes()];
        parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(&b' ')
    }
}
