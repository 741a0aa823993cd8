//! Splits a Pika's write by the slots of a cluster, which may be on different nodes.

use crate::tools::migrate::source::command;
use haypile_base::resp::args::Args;
use haypile_base::resp::encode;
use haypile_base::slot::SlotHash;
use haypile_frontend::admin::command_table::CommandTable;

/// Lua's `unpack` takes at most 8,000 values.
const ARGS_MAX: usize = 7_000;

/// A command on keys of one slot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Part {
    pub keys: Vec<Vec<u8>>,
    /// The number of its words, and the words as bulk strings.
    pub count: usize,
    pub words: Vec<u8>,
}

impl Part {
    pub fn new<'w>(keys: &[&[u8]], words: impl IntoIterator<Item = &'w [u8]>) -> Part {
        let keys = keys.iter().map(|key| key.to_vec()).collect();
        let mut part = Part { keys, ..Part::default() };
        for word in words {
            encode::bulk(word, &mut part.words);
            part.count += 1;
        }
        part
    }

    /// A command whose only key is `words[1]`.
    pub fn of_key(words: &[&[u8]]) -> Part {
        Part::new(&[words[1]], words.iter().copied())
    }
}

#[derive(Debug, PartialEq, Eq)]
pub enum Split {
    /// The command is equivalent to these parts, in this order.
    Parts(Vec<Part>),
    /// RPOPLPUSH with keys in different slots.
    Popped { from: Vec<u8>, to: Vec<u8> },
    /// SMOVE with keys in different slots.
    Moved { from: Vec<u8>, to: Vec<u8>, member: Vec<u8> },
    /// The command stores in `to` what it computes from other keys. `from` has those in other slots. `keys` has the
    /// indexes of all key arguments, including the destination.
    Stored { to: Vec<u8>, from: Vec<Vec<u8>>, keys: Vec<usize> },
    /// The command empties a database.
    Emptied,
    /// The command cannot be applied to a cluster, for this reason.
    Unfit(&'static str),
}

/// `name` is in lower case.
pub fn split(table: &CommandTable, hash: SlotHash, name: &str, args: &Args<'_>) -> Split {
    let Some(found) = command::keys(table, name, args) else {
        return Split::Unfit("unknown here, or not in this form");
    };
    let keys: Vec<usize> = found.iter().map(|key| key.index).collect();
    let key = |at: usize| args.get(keys[at]).to_vec();
    let slot = |arg: usize| hash.slot_of(args.get(arg));
    match (name, &keys[..]) {
        ("flushdb" | "flushall", _) => Split::Emptied,
        (_, []) => Split::Unfit("it names no key"),
        ("del" | "unlink", _) => {
            Split::Parts(command::deletions(args).iter().map(|del| Part::of_key(del)).collect())
        }
        ("mset", _) => Split::Parts(command::sets(args).iter().map(|set| Part::of_key(set)).collect()),
        (_, [first, others @ ..]) if others.iter().all(|other| slot(*other) == slot(*first)) => {
            let keys: Vec<&[u8]> = keys.iter().map(|arg| args.get(*arg)).collect();
            pieces(name, args).map_or(Split::Unfit("it has too many arguments"), |pieces| {
                Split::Parts(pieces.iter().map(|words| Part::new(&keys, words.iter().copied())).collect())
            })
        }
        ("rpoplpush", [_, _]) => Split::Popped { from: key(0), to: key(1) },
        ("smove", [_, _]) => Split::Moved { from: key(0), to: key(1), member: args.get(3).to_vec() },
        (_, [_, _, ..]) if found[1].is_read_only => {
            let from = keys.iter().filter(|arg| slot(**arg) != slot(keys[0]));
            Split::Stored { to: key(0), from: from.map(|arg| args.get(*arg).to_vec()).collect(), keys }
        }
        _ => Split::Unfit("its keys are in several slots of the cluster"),
    }
}

/// The command itself, or several shorter ones if it has too many arguments for Lua. None if it cannot be divided.
fn pieces<'a>(name: &str, args: &Args<'a>) -> Option<Vec<Vec<&'a [u8]>>> {
    if args.len() <= ARGS_MAX {
        return Some(vec![args.iter(0).collect()]);
    }
    // `ARGS_MAX` is even, so pairs of arguments stay together.
    if !["hdel", "hmset", "hset", "lpush", "pfadd", "rpush", "sadd", "srem", "zadd", "zrem"].contains(&name) {
        return None;
    }
    let rest: Vec<&[u8]> = args.iter(2).collect();
    let piece = |part: &[&'a [u8]]| [&[args.get(0), args.get(1)], part].concat();
    Some(rest.chunks(ARGS_MAX).map(piece).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_base::resp::parse::{ParseLimits, Parser};

    const HASH: SlotHash = SlotHash::Crc32 { slots: 1024 };

    fn read(line: &str) -> Split {
        let (mut bytes, mut parser) = (Vec::new(), Parser::new());
        let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        encode::command(words.into_iter(), &mut bytes);
        parser.parse(&bytes, &ParseLimits::default()).expect("it is a command");
        let name = line.split(' ').next().expect("it has a name");
        split(&CommandTable::default(), HASH, name, &parser.args(&bytes))
    }

    fn part(keys: &[&str], line: &str) -> Part {
        let keys: Vec<&[u8]> = keys.iter().map(|key| key.as_bytes()).collect();
        Part::new(&keys, line.split(' ').map(str::as_bytes))
    }

    #[test]
    fn commands_are_divided_by_slot() {
        let parts = |parts: &[(&str, &str)]| {
            Split::Parts(parts.iter().map(|(key, line)| part(&[key], line)).collect())
        };
        assert_eq!(read("incr a"), parts(&[("a", "incr a")]));
        assert_eq!(read("pksetexat a 77 x"), parts(&[("a", "pksetexat a 77 x")]));
        assert_eq!(read("del a b"), parts(&[("a", "DEL a"), ("b", "DEL b")]));
        assert_eq!(read("mset a 1 b 2"), parts(&[("a", "SET a 1"), ("b", "SET b 2")]));
        let together = "sunionstore {x}a {x}b {x}c";
        assert_eq!(read(together), Split::Parts(vec![part(&["{x}a", "{x}b", "{x}c"], together)]));
        let [a, b] = ["a", "b"].map(|key| key.as_bytes().to_vec());
        assert_eq!(read("rpoplpush a b"), Split::Popped { from: a.clone(), to: b.clone() });
        assert_eq!(read("smove a b m"), Split::Moved { from: a.clone(), to: b, member: b"m".to_vec() });
        for (line, from, keys) in [
            ("sunionstore a b c", "b c", &[1, 2, 3][..]),
            ("zinterstore a 2 b c", "b c", &[1, 3, 4]),
            ("bitop or a a b", "b", &[2, 3, 4]),
            ("pfmerge a b", "b", &[1, 2]),
        ] {
            let from = from.split(' ').map(|key| key.as_bytes().to_vec()).collect();
            assert_eq!(read(line), Split::Stored { to: a.clone(), from, keys: keys.to_vec() }, "{line}");
        }
        assert_eq!(read("flushdb"), Split::Emptied);
        for line in ["fromthefuture a", "incr a b", "ping", "msetnx a 1 b 2"] {
            assert!(matches!(read(line), Split::Unfit(_)), "{line}");
        }
    }

    #[test]
    fn long_commands_are_divided() {
        let long = |name: &str, count: usize| {
            let words: Vec<String> = (0..count).map(|at| at.to_string()).collect();
            read(&format!("{name} a {}", words.join(" ")))
        };
        for name in ["rpush", "zadd"] {
            let Split::Parts(parts) = long(name, 20_000) else { panic!("{name} can be divided") };
            assert_eq!(parts.iter().map(|part| part.count - 2).sum::<usize>(), 20_000);
            assert!(parts.iter().all(|part| part.count <= ARGS_MAX + 2 && part.count % 2 == 0));
        }
        assert!(matches!(long("xadd", 20_000), Split::Unfit(_)));
    }
}
