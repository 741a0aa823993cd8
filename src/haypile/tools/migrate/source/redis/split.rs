//! Splits a command of a Redis's replication stream by its keys, which may be on different nodes.
//!
//! The source has already run each of these commands. So a command on several keys can be split if each part contains
//! all the data that it needs. Otherwise the key's new value must be fetched from the source.

use crate::tools::migrate::source::command;
use crate::tools::migrate::target::by_key::{DbKey, Needs, Step};
use haypile_base::resp::args::Args;
use haypile_base::resp::parse::Parser;
use haypile_commands::types::stream::content_id;
use haypile_frontend::admin::command_table::CommandTable;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The command itself, or a part of it.
    Step(Step),
    /// The key has changed, and its value must be fetched.
    Changed(DbKey),
    /// Databases were emptied or swapped.
    Emptied,
    /// It is unknown which keys the command has changed.
    Unclear(String),
}

/// Whether the command shows that clients still write. Deletions do not count, because they may be of expired keys. Nor
/// do published messages, which a sentinel sends all the time.
pub fn is_write(name: &str, effects: &[Effect]) -> bool {
    !is_one_of(name, &["del", "unlink"]) && !effects.is_empty()
}

/// Whether the command may have changed keys that it does not name, as a script may.
pub fn is_unclear(name: &str, effects: &[Effect]) -> bool {
    is_one_of(name, &SCRIPTS) || effects.iter().any(|effect| matches!(effect, Effect::Unclear(_)))
}

const SCRIPTS: [&str; 3] = ["eval", "evalsha", "fcall"];

fn is_one_of(name: &str, names: &[&str]) -> bool {
    names.iter().any(|one| name.eq_ignore_ascii_case(one))
}

#[derive(Default)]
pub struct Splitter {
    table: CommandTable,
    parser: Parser,
    /// Whether the source has sent hash fields that expire.
    pub fields_expire: bool,
}

impl Splitter {
    /// `command` must be one complete command.
    pub fn read(&mut self, command: &[u8], db: u32) -> Vec<Effect> {
        let found = match self.parser.parse(command, &command::limits()) {
            Ok(Some(_)) => {
                let args = self.parser.args(command);
                self.fields_expire |= ["hpexpireat", "restore"].iter().any(|name| args.is(0, name))
                    || args.is(0, "hsetex") && args.iter(2).any(|word| word.eq_ignore_ascii_case(b"pxat"));
                let check = self.fields_expire.then(|| field_check(&args, db)).flatten();
                check.into_iter().chain(effects(&self.table, &args, command, db)).collect()
            }
            _ => vec![Effect::Unclear("a malformed command".into())],
        };
        self.parser.advance();
        found
    }
}

fn effects(table: &CommandTable, args: &Args<'_>, command: &[u8], db: u32) -> Vec<Effect> {
    let name = String::from_utf8_lossy(args.get(0)).to_ascii_lowercase();
    let named = |at: usize| DbKey { db, key: args.get(at).to_vec() };
    let step = |needs, words: &[&[u8]]| Effect::Step(Step::new(db, needs, words));
    let as_it_is = |needs, at| vec![Effect::Step(Step { name: named(at), needs, command: command.to_vec() })];
    let is_expiry = |at| ["ex", "px", "exat", "pxat"].iter().any(|word| args.is(at, word));
    match (&*name, args.len()) {
        ("flushall" | "flushdb" | "swapdb", _) => vec![Effect::Emptied],
        // Messages to subscribers, and state of the server rather than of keys.
        ("publish" | "spublish" | "script" | "function", _) => Vec::new(),
        ("del" | "unlink", 2..) => {
            command::deletions(args).iter().map(|del| step(Needs::Nothing, del)).collect()
        }
        ("mset" | "msetnx", 3..) => command::sets(args).iter().map(|set| step(Needs::Nothing, set)).collect(),
        // What MIGRATE sends in a Redis Cluster.
        ("restore-asking", 2..) => vec![Effect::Changed(named(1))],
        ("set", 3) | ("setex" | "psetex", 4) => as_it_is(Needs::Nothing, 1),
        ("set", 5) if is_expiry(3) => as_it_is(Needs::Nothing, 1),
        ("lmove" | "blmove" | "rpoplpush" | "brpoplpush", 3..) if args.get(1) != args.get(2) => {
            let from_left = name.ends_with("move") && args.len() > 3 && args.is(3, "left");
            let pop: &[u8] = if from_left { b"LPOP" } else { b"RPOP" };
            vec![step(Needs::Value, &[pop, args.get(1)]), Effect::Changed(named(2))]
        }
        ("smove", 4) if args.get(1) != args.get(2) => {
            let part = |name: &[u8], at| step(Needs::Value, &[name, args.get(at), args.get(3)]);
            vec![part(b"SREM", 1), part(b"SADD", 2)]
        }
        ("xadd" | "xtrim", 4..) => stream_steps(args, db),
        _ => by_keys(table, &name, args, command, db),
    }
}

/// The step that checks the fields of a command whose effect would differ if one of them has expired in the cluster,
/// but had not at the source.
fn field_check(args: &Args<'_>, db: u32) -> Option<Effect> {
    let is_one_of = |at, words: &[&str]| words.iter().any(|word| args.is(at, word));
    let fields: Vec<&[u8]> = if args.len() == 4 && is_one_of(0, &["hincrby", "hincrbyfloat"]) {
        vec![args.get(2)]
    } else if is_one_of(0, &["hpexpireat", "hpersist", "hsetex"]) {
        let from = (2..args.len().saturating_sub(1)).find(|at| args.is(*at, "fields"))? + 2;
        let count: usize = str::from_utf8(args.get(from - 1)).ok()?.parse().ok()?;
        let each = if args.is(0, "hsetex") { 2 } else { 1 };
        let mut options = (2..from).chain(from.saturating_add(count.saturating_mul(each))..args.len());
        if each == 2 && !options.any(|at| is_one_of(at, &["keepttl", "fxx"])) {
            return None;
        }
        args.iter(from).step_by(each).take(count).collect()
    } else {
        return None;
    };
    let count = fields.len().to_string();
    let words = [&[b"HPTTL", args.get(1), b"FIELDS", count.as_bytes()][..], &fields].concat();
    Some(Effect::Step(Step::new(db, Needs::Fields, &words)))
}

/// Rewrites XADD and XTRIM into forms that a client may send. A Redis replicates LIMIT after an exact length, and IDMP
/// with an explicit id; clients may do neither.
fn stream_steps(args: &Args<'_>, db: u32) -> Vec<Effect> {
    let (mut words, mut at) = (vec![args.get(0), args.get(1)], 2);
    let mut producer = None;
    while at < args.len() {
        let (is, left) = (|word| args.is(at, word), args.len() - at);
        let (count, stays) = match () {
            () if ["nomkstream", "keepref", "delref", "acked"].into_iter().any(is) => (1, true),
            () if left > 1 && (is("maxlen") || is("minid")) => (2 + usize::from(args.is(at + 1, "=")), true),
            () if left > 1 && is("limit") => (2, false),
            () if left > 3 && (is("idmp") || is("idmpauto")) => {
                producer = Some((args.get(at + 1), is("idmp").then(|| args.get(at + 2).to_vec())));
                (2 + usize::from(is("idmp")), false)
            }
            () => break,
        };
        if stays {
            words.extend(args.iter(at).take(count));
        }
        at = args.len().min(at + count);
    }
    words.extend(args.iter(at));
    let step = |words: &[&[u8]]| Effect::Step(Step::new(db, Needs::Value, words));
    match producer.filter(|_| at < args.len()) {
        None => vec![step(&words)],
        // A duplicate, which has added nothing.
        Some(_) if args.get(at) == b"*" => Vec::new(),
        Some((producer, given)) => {
            let id = given.unwrap_or_else(|| content_id(args.iter(at + 1)).to_vec());
            vec![step(&words), step(&[b"XIDMPRECORD", args.get(1), producer, &id, args.get(at)])]
        }
    }
}

fn by_keys(table: &CommandTable, name: &str, args: &Args<'_>, command: &[u8], db: u32) -> Vec<Effect> {
    let keys = command::keys(table, name, args).unwrap_or_default();
    let is_script = SCRIPTS.contains(&name);
    let mut names: Vec<(DbKey, bool)> = Vec::new();
    for key in keys {
        let name = DbKey { db: key.db.unwrap_or(db), key: args.get(key.index).to_vec() };
        let is_changed = !key.is_read_only;
        match names.iter_mut().find(|(known, _)| *known == name) {
            Some((_, changes)) => *changes |= is_changed,
            None => names.push((name, is_changed)),
        }
    }
    match &names[..] {
        [] => vec![Effect::Unclear(name.to_owned())],
        [(name, _)] if !is_script && name.db == db => {
            vec![Effect::Step(Step { name: name.clone(), needs: Needs::Value, command: command.to_vec() })]
        }
        _ => {
            let changed = names.into_iter().filter(|(_, is_changed)| *is_changed);
            changed.map(|(name, _)| Effect::Changed(name)).collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_base::resp::encode;

    /// The effects of a command in database 2, as text: `=` for the command itself, and `?KEY` for a value that must be
    /// fetched.
    fn read(line: &str) -> String {
        let (mut command, words) = (Vec::new(), line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        encode::command(words.iter().copied(), &mut command);
        let shown = |effect: &Effect| match effect {
            Effect::Step(step) => {
                let needs = if step.needs == Needs::Value { "!" } else { "" };
                assert_eq!(step.name.db, 2);
                match step.command == command {
                    true => format!("={needs}{}", step.name.key.escape_ascii()),
                    false => {
                        let text = String::from_utf8_lossy(&step.command).into_owned();
                        let words: Vec<_> = text.split("\r\n").skip(2).step_by(2).collect();
                        format!("{needs}{}", words.join(" "))
                    }
                }
            }
            Effect::Changed(name) => format!("?{}@{}", name.key.escape_ascii(), name.db),
            Effect::Emptied => "emptied".into(),
            Effect::Unclear(name) => format!("unclear {name}"),
        };
        let effects = Splitter::default().read(&command, 2);
        effects.iter().map(shown).collect::<Vec<_>>().join(", ")
    }

    fn effects_of(line: &str) -> (&str, Vec<Effect>) {
        let (mut command, words) = (Vec::new(), line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        encode::command(words.into_iter(), &mut command);
        (line.split(' ').next().unwrap_or_default(), Splitter::default().read(&command, 0))
    }

    #[test]
    fn scripts_may_change_what_they_do_not_name() {
        for (line, expected) in [
            ("EVAL x 1 a", true),
            ("evalsha x 0", true),
            ("CF.ADD a 1", true),
            ("JSON.SET a $ 1", false),
            ("RENAME a b", false),
            ("PUBLISH a b", false),
        ] {
            let (name, effects) = effects_of(line);
            assert_eq!(is_unclear(name, &effects), expected, "{line}");
        }
    }

    #[test]
    fn messages_and_deletions_are_no_writes_of_clients() {
        for (line, expected) in [
            ("SET a 1", true),
            ("Incr a", true),
            ("EVAL x 0", true),
            ("DEL a", false),
            ("unlink a b", false),
            ("PUBLISH __sentinel__:hello x", false),
            ("SCRIPT LOAD x", false),
        ] {
            let (name, effects) = effects_of(line);
            assert_eq!(is_write(name, &effects), expected, "{line}");
        }
    }

    #[test]
    fn commands_are_taken_apart_by_key() {
        for (line, effect) in [
            ("SET a 1", "=a"),
            ("SET a 1 PXAT 77", "=a"),
            ("SET a 1 KEEPTTL", "=!a"),
            ("set a 1 NX PX 5", "=!a"),
            ("SETEX a 5 b", "=a"),
            ("INCR a", "=!a"),
            ("XGROUP CREATE a g 0", "=!a"),
            ("XADD a MAXLEN = 9 LIMIT 5 1-1 f v", "!XADD a MAXLEN = 9 1-1 f v"),
            ("XADD a MAXLEN = 9 1-1 limit 5", "=!a"),
            ("XADD a DELREF MAXLEN = 9 LIMIT 5 1-1 f v", "!XADD a DELREF MAXLEN = 9 1-1 f v"),
            ("XTRIM a MAXLEN = 0 LIMIT 5 ACKED", "!XTRIM a MAXLEN = 0 ACKED"),
            ("XADD a IDMP p i 1-1 f v", "!XADD a 1-1 f v, !XIDMPRECORD a p i 1-1"),
            ("XADD a IDMP p i * f v", ""),
            ("HPEXPIREAT a 9 FIELDS 2 f g GT", "HPTTL a FIELDS 2 f g, =!a"),
            ("HSETEX a FIELDS 1 f keepttl PXAT 9", "=!a"),
            ("HSETEX a FIELDS 1 f v FXX PXAT 9", "HPTTL a FIELDS 1 f, =!a"),
            ("HINCRBY a f 1", "=!a"),
            ("PEXPIREAT a 99", "=!a"),
            ("DEL a b", "DEL a, DEL b"),
            ("UNLINK a", "DEL a"),
            ("MSET a 1 b 2", "SET a 1, SET b 2"),
            ("RPOPLPUSH a b", "!RPOP a, ?b@2"),
            ("LMOVE a b LEFT RIGHT", "!LPOP a, ?b@2"),
            ("LMOVE a a LEFT RIGHT", "=!a"),
            ("SMOVE a b m", "!SREM a m, !SADD b m"),
            ("RENAME a b", "?a@2, ?b@2"),
            ("COPY a b REPLACE", "?b@2"),
            ("COPY a a DB 3", "?a@3"),
            ("MOVE a 3", "?a@2, ?a@3"),
            ("SUNIONSTORE a b c", "?a@2"),
            ("ZUNIONSTORE a 2 b c", "?a@2"),
            ("BITOP OR a b c", "?a@2"),
            ("SORT a ALPHA STORE b", "?b@2"),
            ("PFMERGE a b", "?a@2"),
            ("GEOSEARCHSTORE a b FROMMEMBER m BYRADIUS 5 m", "?a@2"),
            ("EVAL x 2 a b", "?a@2, ?b@2"),
            ("EVAL x 1 a", "?a@2"),
            ("EVAL x 0", "unclear eval"),
            ("CF.ADD a 1", "unclear cf.add"),
            ("PUBLISH a b", ""),
            ("FLUSHDB", "emptied"),
            ("SWAPDB 0 1", "emptied"),
        ] {
            assert_eq!(read(line), effect, "{line}");
        }
    }
}
