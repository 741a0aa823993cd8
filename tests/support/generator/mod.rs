//! Random commands for the differential test: every option of every type's commands, valid and invalid. There
//! are few keys and few members, so that commands affect each other, and collections grow and shrink.
//!
//! Expiry times are either far in the future, so that the clock makes no difference, or so short that a pause
//! follows.

mod dump;
mod geo;
pub mod grammar;
mod hash;
mod hyperloglog;
mod keyspace;
mod list;
mod program;
pub mod rules;
mod set;
mod sort;
mod stream;
mod string;
mod words;
pub mod xinfo;
mod zset;

pub use dump::{OURS, THEIRS};
use grammar::Line;
use rand::RngExt;
use rand::distr::weighted::WeightedIndex;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rules::Rule;
use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::time::Duration;

/// A command on one of the connections; `*SLEEP ms` waits instead.
#[derive(Clone, Debug)]
pub struct Step {
    pub connection: usize,
    pub args: Vec<Vec<u8>>,
}

impl Step {
    pub fn new(connection: usize, args: Vec<Vec<u8>>) -> Step {
        Step { connection, args }
    }

    pub fn sleep(connection: usize, ms: u64) -> Step {
        Step::new(connection, vec![b"*SLEEP".to_vec(), ms.to_string().into_bytes()])
    }

    pub fn pause(&self) -> Option<Duration> {
        let [name, ms] = self.args.as_slice() else { return None };
        if name != b"*SLEEP" {
            return None;
        }
        let ms = std::str::from_utf8(ms).ok().and_then(|text| text.parse().ok());
        Some(Duration::from_millis(ms.expect("made by Step::sleep")))
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{}]", self.connection)?;
        for arg in &self.args {
            write!(f, " {}", short(arg))?;
        }
        Ok(())
    }
}

/// Bytes in readable form; long ones are abbreviated to their length and their ends.
pub fn short(bytes: &[u8]) -> String {
    match bytes.len() {
        0..=120 if bytes.is_empty() || bytes.contains(&b' ') => format!("\"{}\"", bytes.escape_ascii()),
        0..=120 => bytes.escape_ascii().to_string(),
        len => {
            format!("{}...<{len} bytes>...{}", bytes[..30].escape_ascii(), bytes[len - 30..].escape_ascii())
        }
    }
}

type Words = Vec<Vec<u8>>;
type Make = fn(&mut Generator) -> Words;

/// The source of a family's commands.
enum Source {
    Lines(&'static [Line]),
    Code(Make),
}

/// Commands that replace whole keys or tables, and so must reach every cache, with their families.
const REPLACING: [(Make, &str); 5] = [
    (Generator::any_type, "DEL"),
    (Generator::two_keys, "RENAME"),
    (Generator::two_keys, "COPY"),
    (Generator::whole_database, "SWAPDB"),
    (Generator::whole_database, "FLUSHDB"),
];

/// Relative frequency of each family.
const FAMILIES: &[(u32, Source)] = &[
    (16, Source::Code(Generator::single_string)),
    (3, Source::Code(Generator::many_keys)),
    (2, Source::Code(Generator::compare_strings)),
    (5, Source::Code(Generator::any_type)),
    (3, Source::Code(Generator::two_keys)),
    (2, Source::Code(Generator::whole_database)),
    (13, Source::Lines(hash::COMMANDS)),
    (14, Source::Lines(list::COMMANDS)),
    (14, Source::Lines(set::COMMANDS)),
    (20, Source::Lines(zset::COMMANDS)),
    (5, Source::Lines(geo::COMMANDS)),
    (4, Source::Lines(hyperloglog::COMMANDS)),
    (18, Source::Lines(stream::COMMANDS)),
    (3, Source::Lines(string::INCREX)),
    (3, Source::Lines(sort::COMMANDS)),
    (3, Source::Lines(dump::COMMANDS)),
    (6, Source::Code(Generator::script)),
    (3, Source::Code(Generator::garbage)),
];

/// Command names for `garbage`, in addition to those in the grammars.
const NAMES: &[&str] = &[
    "APPEND",
    "DECR",
    "DECRBY",
    "GET",
    "GETDEL",
    "GETEX",
    "GETRANGE",
    "GETSET",
    "INCR",
    "INCRBY",
    "INCRBYFLOAT",
    "LCS",
    "MGET",
    "MSET",
    "MSETNX",
    "PSETEX",
    "SET",
    "SETEX",
    "SETNX",
    "SETRANGE",
    "STRLEN",
    "SUBSTR",
    "BITCOUNT",
    "BITFIELD",
    "BITFIELD_RO",
    "BITOP",
    "BITPOS",
    "GETBIT",
    "SETBIT",
    "COPY",
    "DEL",
    "EXISTS",
    "EXPIRE",
    "EXPIREAT",
    "EXPIRETIME",
    "KEYS",
    "MOVE",
    "OBJECT",
    "PERSIST",
    "PEXPIRE",
    "PEXPIREAT",
    "PEXPIRETIME",
    "PTTL",
    "RENAME",
    "RENAMENX",
    "TOUCH",
    "TTL",
    "TYPE",
    "UNLINK",
    "ECHO",
    "SELECT",
    "SWAPDB",
    "nosuchcommand",
];

pub struct Generator {
    pub rng: StdRng,
    /// Steps that must follow the previous one.
    queued: VecDeque<Step>,
    /// The connection of the command that is being generated.
    connection: usize,
    /// Milliseconds of the id of the last entry added to a stream.
    newest_ms: u64,
    /// The relative frequency of each of `FAMILIES`.
    weights: Vec<u32>,
    /// How many of 1,000 steps begin a transaction.
    transactions: u32,
    /// Most commands use only so many keys of a type.
    keys_max: usize,
    /// Names of commands, with their families.
    favourites: Vec<(usize, Vec<u8>)>,
    /// One of `REPLACING`, which comes often between the others.
    replacing: Option<(Make, &'static str)>,
}

impl Generator {
    pub fn new(rng: StdRng) -> Generator {
        let weights = FAMILIES.iter().map(|(weight, _)| *weight).collect();
        Generator {
            rng,
            queued: VecDeque::new(),
            connection: 0,
            newest_ms: 0,
            weights,
            favourites: Vec::new(),
            replacing: None,
            keys_max: usize::MAX,
            transactions: 20,
        }
    }

    /// Lets a few families, and a few commands of these, have most commands, so that these go deep into the states of their keys.
    pub fn favour_some(&mut self) {
        for _ in 0..self.rng.random_range(1..4) {
            let family = self.rng.random_range(0..FAMILIES.len());
            self.weights[family] += 300;
            // Rare commands are as likely to be chosen as frequent ones.
            let names: BTreeSet<_> = (0..200).map(|_| self.of_family(family).remove(0)).collect();
            let share = *[0.0, 0.2, 0.4].choose(&mut self.rng).expect("not empty");
            // A script is made of other commands, which must not mostly be scripts.
            let chosen =
                names.into_iter().filter(|name| self.rng.random_bool(share) && !name.starts_with(b"EVAL"));
            self.favourites.extend(chosen.map(|name| (family, name)));
        }
        self.replacing = REPLACING.choose(&mut self.rng).copied().filter(|_| self.rng.random_bool(0.6));
        self.keys_max = *[1, 2, usize::MAX].choose(&mut self.rng).expect("not empty");
        self.transactions = *[20, 20, 200].choose(&mut self.rng).expect("not empty");
    }

    /// Whether the next steps are already determined.
    pub fn busy(&self) -> bool {
        !self.queued.is_empty()
    }

    /// A random command on a random connection.
    pub fn any(&mut self, connections: usize) -> Step {
        if let Some(step) = self.queued.pop_front() {
            return step;
        }
        self.connection = self.rng.random_range(0..connections);
        let args = match self.rng.random_range(0..1_000) {
            0..8 => self.vanishing(),
            8..9 => self.growing_stream(),
            29..31 => self.subscribed(connections),
            chance if chance < 9 + self.transactions => self.transaction(connections),
            _ => {
                let args = self.family();
                self.shaken(args)
            }
        };
        Step::new(self.connection, args)
    }

    /// A command for a pipeline: it must be possible to compare the replies without further commands.
    pub fn pipelined(&mut self, connection: usize) -> Step {
        loop {
            let args = self.family();
            if Rule::of(&args).suits_pipeline() {
                return Step::new(connection, self.in_any_case(args));
            }
        }
    }

    fn family(&mut self) -> Words {
        if let Some((make, name)) = self.replacing.filter(|_| self.rng.random_bool(0.04))
            && let Some(args) = (0..100).map(|_| make(self)).find(|args| args[0] == name.as_bytes())
        {
            return args;
        }
        if !self.favourites.is_empty() && self.rng.random_bool(0.7) {
            let (family, name) = self.favourites.choose(&mut self.rng).expect("not empty").clone();
            if let Some(args) = (0..100).map(|_| self.of_family(family)).find(|args| args[0] == name) {
                return args;
            }
        }
        let family = self.rng.sample(WeightedIndex::new(&self.weights).expect("weights are positive"));
        self.of_family(family)
    }

    fn of_family(&mut self, family: usize) -> Words {
        match &FAMILIES[family].1 {
            Source::Lines(lines) => self.one_of(lines),
            Source::Code(make) => make(self),
        }
    }

    /// A known or unknown command name with random arguments.
    fn garbage(&mut self) -> Words {
        let mut args = vec![self.any_name()];
        for _ in 0..self.rng.random_range(0..7) {
            // Only plain words, so that no expiry times or options of LCS occur by accident.
            args.push(
                self.word(&["a", "b", "1", "-1", "x", "c", "7", "key:1", "zz", "h:1", "l:1", "s:1", "z:1"]),
            );
        }
        let takes_a_life = [b"EXPIRE".as_slice(), b"PEXPIRE", b"SETEX", b"PSETEX"];
        if args[0] == b"SELECT" || takes_a_life.iter().any(|name| args[0].starts_with(name)) {
            args.truncate(self.rng.random_range(1..=2));
        }
        if args[0] == b"PFCOUNT" && args.len() < 4 {
            // With one key, also after `shaken`, Redis would change the value: see `hyperloglog`.
            args.extend([b"a".to_vec(), b"b".to_vec(), b"c".to_vec()]);
        }
        args
    }

    /// The name of a command that does not block.
    fn any_name(&mut self) -> Vec<u8> {
        let source = FAMILIES.choose(&mut self.rng).expect("not empty");
        let (_, Source::Lines(lines)) = source else { return self.word(NAMES) };
        let (_, line) = lines.choose(&mut self.rng).expect("not empty");
        let names: Vec<&str> = line.split(' ').next().expect("split gives at least one").split('|').collect();
        // Cursors of an unfinished iteration are different on each server.
        let unfit =
            |name: &str| ["BL", "BR", "BZ"].iter().any(|b| name.starts_with(b)) || name.ends_with("SCAN");
        let fitting: Vec<&str> = names.into_iter().filter(|name| !unfit(name)).collect();
        fitting.choose(&mut self.rng).unwrap_or(&"GET").as_bytes().to_vec()
    }

    /// Sometimes removes or adds an argument.
    fn shaken(&mut self, mut args: Words) -> Words {
        if self.rng.random_bool(0.01) {
            args.push(b"extra".to_vec());
        } else if self.rng.random_bool(0.01) && args.len() > 1 {
            args.pop();
        }
        self.in_any_case(args)
    }

    fn in_any_case(&mut self, mut args: Words) -> Words {
        if self.rng.random_bool(0.2) {
            args[0].make_ascii_lowercase();
        }
        args
    }
}
