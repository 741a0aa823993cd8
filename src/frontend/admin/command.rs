//! COMMAND: the table of commands in Redis's reply formats.

use super::words::fields;
use super::{Sub, docs, help, row, run_subcommand, spec, tips};
use crate::admin::command_table::specs;
use crate::request::{Answer, Ctx, FrontCommand};
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_base::resp::glob;
use haypile_base::resp::reply::Reply;
use haypile_commands::acl::{self, key_use};
use haypile_commands::command::flag::{
    ADMIN, ALLOW_BUSY, BLOCKING, DENYOOM, FAST, LOADING, NO_AUTH, NO_MULTI, NOSCRIPT, PUBSUB, READONLY,
    SKIP_MONITOR, STALE, WRITE,
};
use haypile_commands::command::{Group, Keys, Spec};

const ANY_TIME: u32 = LOADING | STALE;
const PER_COMMAND: &str = "O(N) where N is the number of commands";
const PER_ARGUMENT: &str = "O(N) where N is the number of arguments";

pub const COMMANDS: &[FrontCommand] = &[row(Group::Server, "command", -1, ANY_TIME, command)
    .with_subcommands(SUBCOMMANDS)
    .docs("2.8.13", PER_COMMAND, "Answers facts about all commands")];

const SUBCOMMANDS: &[Spec] = &[
    own("count", 2, "2.8.13", "O(1)", "Counts the commands"),
    own("list", -2, "7.0.0", PER_COMMAND, "Lists the commands' names"),
    own("info", -2, "2.8.13", PER_COMMAND, "Answers facts about commands, all if none is named"),
    own("docs", -2, "7.0.0", PER_COMMAND, "Answers what commands are for, all if none is named"),
    own("getkeys", -4, "2.8.13", PER_ARGUMENT, "Finds the keys in a command"),
    own("getkeysandflags", -4, "7.0.0", PER_ARGUMENT, "Finds the keys in a command, and their use"),
    own("help", 2, "5.0.0", "O(1)", "Prints this help"),
];

const fn own(
    name: &'static str,
    arity: i32,
    since: &'static str,
    complexity: &'static str,
    summary: &'static str,
) -> Spec {
    spec(Group::Server, name, arity, ANY_TIME, since, complexity, summary)
}

pub(super) const SUBS: &[Sub] = &[
    ("count", count),
    ("list", list),
    ("info", info),
    ("docs", describe),
    ("getkeys", getkeys),
    ("getkeysandflags", getkeysandflags),
    ("help", help),
];

fn command(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    match args.len() {
        1 => info(ctx, args),
        _ => run_subcommand(SUBS, ctx, args),
    }
}

/// A command's `Spec` with its full name, such as `config|get`.
struct Named {
    name: String,
    spec: &'static Spec,
}

impl Named {
    fn top(spec: &'static Spec) -> Named {
        Named { name: spec.name.to_string(), spec }
    }

    fn subcommands(&self) -> impl Iterator<Item = Named> {
        self.spec.subcommands.iter().map(|spec| Named { name: format!("{}|{}", self.name, spec.name), spec })
    }

    /// Finds a command by its full name, in any case.
    fn find(name: &[u8]) -> Option<Named> {
        let name = str::from_utf8(name).ok()?.to_ascii_lowercase();
        let (top, sub) = match name.split_once('|') {
            Some((top, sub)) => (top, Some(sub)),
            None => (name.as_str(), None),
        };
        let top = Named::top(specs().into_iter().find(|spec| spec.name == top)?);
        match sub {
            None => Some(top),
            Some(sub) => top.subcommands().find(|named| named.spec.name == sub),
        }
    }

    /// The command that a call names: the subcommand, where there is one.
    fn of_call(args: &Args<'_>) -> Option<Named> {
        let top = Named::find(args.get(0)).filter(|named| !named.name.contains('|'))?;
        if top.spec.subcommands.is_empty() || args.len() < 2 {
            return Some(top);
        }
        top.subcommands().find(|named| args.is(1, named.spec.name))
    }
}

fn count(_: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    Ok(Reply::Int(specs().len() as i64).into())
}

fn list(_: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let filtered = args.len() == 5 && args.is(2, "FILTERBY");
    let keep: Box<dyn Fn(&Named) -> bool> = match args.len() {
        2 => Box::new(|_| true),
        5 if filtered && args.is(3, "MODULE") => {
            let module = super::module::MODULES.into_iter().find(|(name, _)| name.as_bytes() == args.get(4));
            Box::new(move |named| module.is_some_and(|(_, group)| named.spec.group == group))
        }
        5 if filtered && args.is(3, "ACLCAT") => {
            let wanted = String::from_utf8_lossy(args.get(4)).to_ascii_lowercase();
            Box::new(move |named| categories(named).iter().any(|category| category[1..] == wanted))
        }
        5 if filtered && args.is(3, "PATTERN") => {
            let pattern = args.get(4).to_vec();
            Box::new(move |named| glob::matches(&pattern, named.name.as_bytes(), true))
        }
        _ => return Err(ClientError::SYNTAX),
    };
    let names = specs().into_iter().map(Named::top).flat_map(|top| {
        let subcommands: Vec<_> = top.subcommands().collect();
        [top].into_iter().chain(subcommands)
    });
    Ok(Reply::Array(names.filter(|named| keep(named)).map(|named| Reply::bulk(named.name)).collect()).into())
}

fn info(_: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let entries = match args.len() {
        ..=2 => specs().into_iter().map(|spec| entry(&Named::top(spec))).collect(),
        _ => args.iter(2).map(|name| Named::find(name).map_or(Reply::Nil, |named| entry(&named))).collect(),
    };
    Ok(Reply::Array(entries).into())
}

fn describe(_: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let named: Vec<_> = match args.len() {
        2 => specs().into_iter().map(Named::top).collect(),
        _ => args.iter(2).filter_map(Named::find).collect(),
    };
    Ok(Reply::Map(named.iter().map(described).collect()).into())
}

fn described(named: &Named) -> (Reply, Reply) {
    let spec = named.spec;
    let mut facts = vec![
        ("summary", Reply::text(spec.summary)),
        ("since", Reply::text(spec.since)),
        ("group", Reply::text(group(spec.group))),
        ("complexity", Reply::text(spec.complexity)),
    ];
    let arguments = docs::arguments(&named.name);
    if !arguments.is_empty() {
        facts.push(("arguments", Reply::Array(arguments)));
    }
    if !spec.subcommands.is_empty() {
        let subcommands = named.subcommands().map(|sub| described(&sub)).collect();
        facts.push(("subcommands", Reply::Map(subcommands)));
    }
    (Reply::text(&named.name), fields(facts))
}

fn group(group: Group) -> &'static str {
    match group {
        Group::String => "string",
        Group::Bitmap => "bitmap",
        Group::HyperLogLog => "hyperloglog",
        Group::Hash => "hash",
        Group::List => "list",
        Group::Set => "set",
        Group::SortedSet => "sorted-set",
        Group::Geo => "geo",
        Group::Stream => "stream",
        Group::Json => "json",
        Group::Bloom => "bf",
        Group::Generic => "generic",
        Group::Transactions => "transactions",
        Group::Scripting => "scripting",
        Group::Connection => "connection",
        Group::Server => "server",
        Group::Cluster => "cluster",
        Group::PubSub => "pubsub",
    }
}

/// A command in the format of COMMAND INFO: name, arity, flags, first and last key and step, categories,
/// tips, key specifications, subcommands.
fn entry(named: &Named) -> Reply {
    let spec = named.spec;
    let ([first, last, step], _) = key_positions(named);
    Reply::Array(vec![
        Reply::text(&named.name),
        Reply::Int(i64::from(spec.arity)),
        words(flags(named)),
        Reply::Int(first),
        Reply::Int(last),
        Reply::Int(step),
        words(categories(named)),
        Reply::Set(tips::of(&named.name).map(Reply::text).collect()),
        Reply::Set(key_specifications(named)),
        match spec.subcommands {
            [] => Reply::Set(Vec::new()),
            _ => Reply::Array(named.subcommands().map(|sub| entry(&sub)).collect()),
        },
    ])
}

fn words(words: Vec<&'static str>) -> Reply {
    Reply::Set(words.into_iter().map(Reply::Simple).collect())
}

/// First key, last key and step, and whether there may be keys elsewhere.
fn key_positions(named: &Named) -> ([i64; 3], bool) {
    match (named.spec.keys, &named.name[..]) {
        (Keys::Span { first, last, step }, _) => ([first as i64, i64::from(last), step as i64], false),
        _ if !named.spec.subcommands.is_empty() => ([0; 3], false),
        // Names of shard channels are no keys, but clients of a cluster choose the node by them.
        (_, "ssubscribe" | "sunsubscribe") => ([1, -1, 1], false),
        (_, "spublish") => ([1; 3], false),
        (Keys::None, _) => ([0; 3], false),
        (_, "copy") => ([1, 2, 1], false),
        (_, "move") => ([1, 1, 1], false),
        (_, "georadius" | "georadiusbymember" | "sort" | "sort_ro") => ([1; 3], true),
        (_, "zdiffstore" | "zinterstore" | "zunionstore") => ([1; 3], true),
        _ => ([0; 3], true),
    }
}

fn flags(named: &Named) -> Vec<&'static str> {
    const NAMES: [(u32, &str); 14] = [
        (WRITE, "write"),
        (READONLY, "readonly"),
        (DENYOOM, "denyoom"),
        (ADMIN, "admin"),
        (PUBSUB, "pubsub"),
        (NOSCRIPT, "noscript"),
        (BLOCKING, "blocking"),
        (LOADING, "loading"),
        (STALE, "stale"),
        (SKIP_MONITOR, "skip_monitor"),
        (FAST, "fast"),
        (NO_AUTH, "no_auth"),
        (NO_MULTI, "no_multi"),
        (ALLOW_BUSY, "allow_busy"),
    ];
    let mut flags: Vec<_> =
        NAMES.iter().filter(|(flag, _)| named.spec.has(*flag)).map(|(_, name)| *name).collect();
    if key_positions(named).1 {
        flags.push("movablekeys");
    }
    flags
}

/// Redis's ACL categories, in its order.
fn categories(named: &Named) -> Vec<&'static str> {
    let row = acl::commands::named(named.name.as_bytes());
    row.into_iter().flat_map(acl::commands::Command::category_names).collect()
}

/// Positions and uses of the keys, for commands whose keys are at fixed positions.
fn key_specifications(named: &Named) -> Vec<Reply> {
    let ([first @ (1..), last, step], false) = key_positions(named) else { return Vec::new() };
    let [first_use, use_of_others] = key_use::of(&named.name, named.spec);
    if first_use == use_of_others {
        return vec![key_specification(first_use, first, last, step)];
    }
    let others = key_specification(use_of_others, first + step, last, step);
    vec![key_specification(first_use, first, first, 1), others]
}

fn key_specification(key_use: &'static str, first: i64, last: i64, step: i64) -> Reply {
    // Relative to the first key, unless counted from the end.
    let last = if last < 0 { last } else { last - first };
    let search = |kind: &str, numbers: &[(&str, i64)]| {
        let numbers = numbers.iter().map(|(name, number)| (*name, Reply::Int(*number)));
        fields([("type", Reply::text(kind)), ("spec", fields(numbers))])
    };
    let range = [("lastkey", last), ("keystep", step), ("limit", 0)];
    fields([
        ("flags", words(key_use.split(' ').collect())),
        ("begin_search", search("index", &[("index", first)])),
        ("find_keys", search("range", &range)),
    ])
}

fn getkeys(_: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let keys = keys_of_call(args)?.into_iter().map(|(key, _)| Reply::bulk(key));
    Ok(Reply::Array(keys.collect()).into())
}

fn getkeysandflags(_: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let pair = |(key, key_use): (_, &'static str)| {
        Reply::Array(vec![Reply::bulk(key), words(key_use.split(' ').collect())])
    };
    Ok(Reply::Array(keys_of_call(args)?.into_iter().map(pair).collect()).into())
}

/// The keys of the command given to COMMAND GETKEYS, and what it does with them.
fn keys_of_call(args: &Args<'_>) -> Result<Vec<(Bytes, &'static str)>, ClientError> {
    let call = args.part(2, args.len() - 2);
    let Named { name, spec } =
        Named::of_call(&call).ok_or(ClientError::fixed("ERR Invalid command specified"))?;
    if matches!(spec.keys, Keys::None) {
        return Err(ClientError::fixed("ERR The command has no key arguments"));
    }
    if !spec.arity_allows(call.len()) {
        return Err(ClientError::fixed("ERR Invalid number of arguments specified for command"));
    }
    let mut keys =
        spec.keys.of(&call).map_err(|_| ClientError::fixed("ERR Invalid arguments specified for command"))?;
    // MOVE names one key in two databases.
    keys.dedup_by_key(|key| key.arg);
    let [first_use, use_of_others] = key_use::of_call(&name, spec, &call);
    let uses = std::iter::once(first_use).chain(std::iter::repeat(use_of_others));
    Ok(keys.iter().map(|key| Bytes::copy_from_slice(call.get(key.arg))).zip(uses).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;

    #[test]
    fn texts_are_those_of_redis() {
        let mut bench = Bench::new();
        for (call, reply) in [
            ("COMMAND DOCS nosuch", "{}"),
            ("COMMAND INFO nosuch", "[nil]"),
            ("COMMAND GETKEYS get", "-ERR wrong number of arguments for 'command|getkeys' command"),
            ("COMMAND GETKEYS get a", "[a]"),
            ("COMMAND GETKEYS ping x", "-ERR The command has no key arguments"),
            ("COMMAND GETKEYS config get x", "-ERR The command has no key arguments"),
            ("COMMAND GETKEYS nosuch x", "-ERR Invalid command specified"),
            ("COMMAND GETKEYS get a b", "-ERR Invalid number of arguments specified for command"),
            ("COMMAND GETKEYS mset a b c d", "[a, c]"),
            ("COMMAND GETKEYSANDFLAGS get x", "[[x, ~[+RO, +access]]]"),
            ("COMMAND GETKEYSANDFLAGS bitfield x get u8 0", "[[x, ~[+RO, +access]]]"),
            ("COMMAND GETKEYSANDFLAGS restore x 0 y", "[[x, ~[+OW, +update]]]"),
            ("COMMAND GETKEYSANDFLAGS smove x y z", "[[x, ~[+RW, +access, +delete]], [y, ~[+RW, +insert]]]"),
            ("COMMAND GETKEYS move x 1", "[x]"),
            ("COMMAND GETKEYSANDFLAGS ping x", "-ERR The command has no key arguments"),
            ("COMMAND LIST FILTERBY", "-ERR syntax error"),
            ("COMMAND LIST FILTERBY MODULE", "-ERR syntax error"),
            ("COMMAND LIST FILTERBY MODULE foo", "[]"),
            ("COMMAND LIST FILTERBY FOO bar", "-ERR syntax error"),
            ("COMMAND LIST FILTERBY ACLCAT foo", "[]"),
            ("COMMAND LIST FILTERBY PATTERN CLIENT|L*", "[client|list]"),
            ("COMMAND LIST foo", "-ERR syntax error"),
            ("COMMAND FOO", "-ERR unknown subcommand 'FOO'. Try COMMAND HELP."),
        ] {
            assert_eq!(bench.run(call), reply, "{call}");
        }
    }

    #[test]
    fn entries_have_the_shape_of_redis() {
        let mut bench = Bench::new();
        assert_eq!(
            bench.run("COMMAND INFO Get ECHO"),
            "[[get, :2, ~[+readonly, +fast], :1, :1, :1, ~[+@read, +@string, +@fast], ~[], \
             ~[{flags: ~[+RO, +access], begin_search: {type: index, spec: {index: :1}}, \
             find_keys: {type: range, spec: {lastkey: :0, keystep: :1, limit: :0}}}], ~[]], \
             [echo, :2, ~[+loading, +stale, +fast], :0, :0, :0, ~[+@fast, +@connection], ~[], ~[], ~[]]]"
        );
        let client = bench.run("COMMAND INFO client|list");
        assert!(
            client.starts_with("[[client|list, :-2, ~[+admin, +noscript, +loading, +stale], :0"),
            "{client}"
        );
        assert!(bench.run("COMMAND INFO client").contains("~[], [[client|"), "subcommands in order");
        let stored = bench.run("COMMAND INFO sinterstore");
        assert!(
            stored.contains("{flags: ~[+OW, +update], begin_search: {type: index, spec: {index: :1}}"),
            "{stored}"
        );
        assert!(
            stored.contains("{flags: ~[+RO, +access], begin_search: {type: index, spec: {index: :2}}"),
            "{stored}"
        );
        let count = bench.run("COMMAND COUNT");
        assert_eq!(count, format!(":{}", specs().len()));
    }

    #[test]
    fn docs_show_what_specs_say() {
        let mut bench = Bench::new();
        assert_eq!(
            bench.run("COMMAND DOCS lastsave"),
            "{lastsave: {summary: Answers when the last backup was made, or else when the server started, \
             since: 1.0.0, group: server, complexity: O(1)}}"
        );
        let config = bench.run("COMMAND DOCS config");
        assert!(config.contains("subcommands: {config|get: {summary: "), "{config}");
        assert!(bench.run("COMMAND DOCS").contains("cluster|slots: {"));
    }

    #[test]
    fn names_are_listed_with_subcommands() {
        let mut bench = Bench::new();
        let all = bench.run("COMMAND LIST");
        for name in ["get", "client", "client|list", "command|docs"] {
            assert!(all.contains(&format!(" {name},")), "{name} in {all}");
        }
        let admin = bench.run("COMMAND LIST FILTERBY ACLCAT Admin");
        assert!(admin.contains("shutdown") && !admin.contains("ping"), "{admin}");
    }
}
