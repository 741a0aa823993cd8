//! Keys of types that haypile does not have, and the commands that write them: how they are named in
//! messages, and what runs instead when they are skipped.
//!
//! The substitutes need no list of skipped keys, which could be larger than memory. A primary sends only commands that
//! had an effect, so if such a command does not find its key here, the key was skipped.

use haypile_base::resp::args::Args;
use haypile_base::resp::encode;
use haypile_base::resp::parse::{ParseLimits, Parser};
use haypile_commands::types::dump::foreign::{self, Type};
use std::collections::HashSet;
use std::fmt;
use std::hash::{BuildHasher, RandomState};

/// So many keys are remembered, so that each is listed once.
const LISTED_MAX: usize = 200_000;

const ARRAY_COMMANDS: [&str; 7] = ["ardel", "ardelrange", "arinsert", "armset", "arring", "arseek", "arset"];
const VECTOR_SET_COMMANDS: [&str; 3] = ["vadd", "vrem", "vsetattr"];
/// The types of modules whose commands have a key as their first argument, by what stands before the dot.
const MODULE_TYPES: [(&str, &str); 5] = [
    ("cf", "MBbloomCF"),
    ("cms", "CMSk-TYPE"),
    ("topk", "TopK-TYPE"),
    ("tdigest", "TDIS-TYPE"),
    ("ts", "TSDB-TYPE"),
];

/// RENAME and COPY with REPLACE, where the source may have been left out: then the destination has to go.
const RENAME: &str = "if redis.call('EXISTS', KEYS[1]) == 0 then return redis.call('UNLINK', KEYS[2]) end \
                      return redis.call('RENAME', KEYS[1], KEYS[2])";
const COPY: &str = "if redis.call('COPY', KEYS[1], KEYS[2], 'DB', ARGV[1], 'REPLACE') == 0 then \
                    redis.call('SELECT', ARGV[1]) redis.call('UNLINK', KEYS[2]) end";

/// Something that a Redis has and haypile cannot have.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Unsupported {
    Key {
        db: u32,
        key: Vec<u8>,
        kind: Type,
    },
    /// What a module keeps beside its values, such as the definitions of indexes.
    ModuleData(String),
    /// A command of a module whose keys are not known.
    Command(String),
}

impl fmt::Display for Unsupported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Unsupported::Key { db: 0, key, kind } => write!(f, "key \"{}\" of type {kind}", readable(key)),
            Unsupported::Key { db, key, kind } => {
                write!(f, "key \"{}\" of type {kind} in database {db}", readable(key))
            }
            Unsupported::ModuleData(name) => write!(f, "data of module {name}"),
            Unsupported::Command(name) => write!(f, "command {} of a module", readable(name.as_bytes())),
        }
    }
}

impl Unsupported {
    /// The error, with the name of the option that would leave it out.
    pub fn refusal(&self, option: &str) -> String {
        format!("haypile does not support {self}: {option} leaves it out")
    }

    /// What a command writes, if haypile cannot have it. `name`: its first word, in any case.
    pub fn of(name: &str, command: &[u8], db: u32) -> Option<Unsupported> {
        let is = |other: &&str| name.eq_ignore_ascii_case(other);
        let key = |args: &Args<'_>, kind| {
            (args.len() > 1).then(|| Unsupported::Key { db, key: args.get(1).to_vec(), kind })
        };
        if is(&"restore") {
            return parsed(command, |args| key(args, foreign::type_of(args.iter(1).nth(2)?)?));
        }
        let kind = match name.split_once('.') {
            Some((module, _)) if ["json", "bf"].iter().any(|own| module.eq_ignore_ascii_case(own)) => {
                return None;
            }
            Some((module, _)) => match MODULE_TYPES.iter().find(|(of, _)| module.eq_ignore_ascii_case(of)) {
                Some((_, kind)) => Type::Module((*kind).into()),
                None => return Some(Unsupported::Command(name.to_ascii_uppercase())),
            },
            None if ARRAY_COMMANDS.iter().any(is) => Type::Array,
            None if VECTOR_SET_COMMANDS.iter().any(is) => Type::Module("vectorset".into()),
            None => return None,
        };
        parsed(command, |args| key(args, kind))
    }
}

/// A command that runs in the place of another one.
pub struct Substitute {
    pub name: &'static str,
    pub bytes: Vec<u8>,
}

impl Substitute {
    pub(super) fn new<'a>(name: &'static str, args: impl IntoIterator<Item = &'a [u8]>) -> Substitute {
        let (words, mut bytes): (Vec<&[u8]>, _) =
            ([name.as_bytes()].into_iter().chain(args).collect(), Vec::new());
        encode::command(words.into_iter(), &mut bytes);
        Substitute { name, bytes }
    }

    /// For a command that writes something unsupported.
    pub fn of_unsupported(name: &str, what: &Unsupported) -> Substitute {
        match what {
            // It may replace a value of another type.
            Unsupported::Key { key, .. } if name.eq_ignore_ascii_case("restore") => {
                Substitute::new("unlink", [&key[..]])
            }
            _ => Substitute::new("ping", []),
        }
    }

    /// For a command that would do something else if one of its keys was left out.
    pub fn of_any_type(name: &str, command: &[u8], db: u32) -> Option<Substitute> {
        let names = ["rename", "renamenx", "copy", "set", "msetex"];
        let name = names.into_iter().find(|known| name.eq_ignore_ascii_case(known))?;
        parsed(command, |args| {
            let option = |from: usize, word| (from..args.len()).find(|at| args.is(*at, word));
            let without =
                |at: usize| Substitute::new(name, args.iter(1).take(at - 1).chain(args.iter(at + 1)));
            let script = |script: &str, arg: &[u8]| {
                Substitute::new("eval", [script.as_bytes(), b"2", args.get(1), args.get(2), arg])
            };
            match name {
                _ if args.len() < 3 => None,
                // A condition on the old value has no XX, and that value may be the word.
                "set" if ["ifeq", "ifne"].iter().any(|word| option(3, word).is_some()) => None,
                "set" => option(3, "xx").map(without),
                "msetex" => {
                    let keys: usize = str::from_utf8(args.get(1)).ok()?.parse().ok()?;
                    option(keys.checked_add(1)?.checked_mul(2)?, "xx").map(without)
                }
                "copy" => {
                    let (own, other) = (db.to_string(), option(3, "db").filter(|at| at + 1 < args.len()));
                    option(3, "replace")
                        .map(|_| script(COPY, other.map_or(own.as_bytes(), |at| args.get(at + 1))))
                }
                _ => Some(script(RENAME, b"")),
            }
        })
    }
}

pub(super) fn parsed<R>(command: &[u8], read: impl FnOnce(&Args<'_>) -> Option<R>) -> Option<R> {
    let (mut parser, limits) =
        (Parser::new(), ParseLimits { bulk_max_bytes: u64::MAX, ..ParseLimits::default() });
    parser.parse(command, &limits).ok()??;
    read(&parser.args(command))
}

/// What was listed as left out. After very many keys, some are listed again.
#[derive(Default)]
pub struct Listed {
    hasher: RandomState,
    hashes: HashSet<u64>,
}

impl Listed {
    /// Whether this has to be listed now.
    pub fn is_new(&mut self, what: &Unsupported) -> bool {
        if self.hashes.len() >= LISTED_MAX {
            self.hashes.clear();
        }
        self.hashes.insert(self.hasher.hash_one(what))
    }
}

/// The beginning of a byte string, escaped for error messages.
pub fn readable(bytes: &[u8]) -> String {
    const SHOWN: usize = 100;
    let dots = if bytes.len() > SHOWN { "..." } else { "" };
    format!("{}{dots}", bytes[..bytes.len().min(SHOWN)].escape_ascii())
}
