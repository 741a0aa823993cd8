//! The JSON commands. This file has their specifications, and what their handlers share.
//!
//! With a path that begins with `$`, most commands answer with an array that has an entry for each match: nil if
//! it has the wrong type. With a legacy path they answer for one match, or fail if there is none.

mod arrays;
mod formats;
mod read;
mod scalars;
mod write;

use super::{Group, Handler, KeyCommand, Keys, Spec, flag, key_after_subcommand};
use crate::types::json::edits::Edits;
use crate::types::json::path::Path;
use crate::types::json::rounds::Order;
use crate::types::json::search::Match;
use crate::types::json::text::{Number, Type};
use crate::types::json::{self, Document, parse};
use haypile_base::error::{ClientError, Stop};
use haypile_base::keyevent::Classes;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_storage::store::tx::Tx;

const READS: u32 = flag::READONLY;
const WRITES: u32 = flag::WRITE;
const ADDS: u32 = flag::WRITE | flag::DENYOOM;
const ONE_KEY: Spec = Spec {
    group: Group::Json,
    since: "8.0.0",
    complexity: "O(N) in the size of the document",
    ..super::ONE_KEY
};

const fn row(name: &'static str, arity: i32, flags: u32, summary: &'static str, run: Handler) -> KeyCommand {
    Spec::of(ONE_KEY, name, arity, flags).summary(summary).run(run)
}

#[rustfmt::skip]
pub const COMMANDS: &[KeyCommand] = &[
    row("json.set", -4, ADDS, "Sets the values at a path", write::set),
    row("json.mset", -4, ADDS | flag::ANY_VALUES, "Sets values in several documents", write::mset)
        .with_keys(Keys::Span { first: 1, last: -1, step: 3 }),
    row("json.merge", 4, ADDS, "Applies a merge patch to the values at a path", write::merge),
    row("json.del", -2, WRITES, "Deletes the values at a path", write::delete),
    row("json.forget", -2, WRITES, "Deletes the values at a path", write::delete),
    row("json.clear", -2, WRITES, "Empties arrays and objects, and sets numbers to 0", write::clear),
    row("json.get", -2, READS, "The values at some paths, as JSON", read::get),
    row("json.mget", -3, READS | flag::ANY_VALUES, "The values at a path in several documents", read::mget)
        .with_keys(Keys::Span { first: 1, last: -2, step: 1 }),
    row("json.type", -2, READS, "The types of the values at a path", read::kind),
    row("json.resp", -2, READS, "The values at a path, as nested replies", read::resp),
    row("json.objkeys", -2, READS, "The names in the objects at a path", read::objkeys),
    row("json.objlen", -2, READS, "The sizes of the objects at a path", read::objlen),
    row("json.strlen", -2, READS, "The lengths of the strings at a path", read::strlen),
    row("json.arrlen", -2, READS, "The lengths of the arrays at a path", read::arrlen),
    row("json.arrindex", -4, READS, "Where a value first is in the arrays at a path", arrays::index),
    row("json.arrappend", -4, ADDS, "Appends values to the arrays at a path", arrays::append),
    row("json.arrinsert", -5, ADDS, "Inserts values into the arrays at a path", arrays::insert),
    row("json.arrpop", -2, WRITES, "Removes and returns an element of the arrays at a path", arrays::pop),
    row("json.arrtrim", 5, WRITES, "Keeps only a range of the arrays at a path", arrays::trim),
    row("json.strappend", -3, ADDS, "Appends to the strings at a path", scalars::strappend),
    row("json.toggle", -2, WRITES, "Negates the booleans at a path", scalars::toggle),
    row("json.numincrby", 4, WRITES, "Adds to the numbers at a path", scalars::numincrby),
    row("json.nummultby", 4, WRITES, "Multiplies the numbers at a path", scalars::nummultby),
    row("json.numpowby", 4, WRITES, "Raises the numbers at a path to a power", scalars::numpowby),
    DEBUG.keys(Keys::Find(key_after_subcommand)).subcommands(DEBUG_SUBCOMMANDS).run(read::debug),
];

const DEBUG: Spec = Spec::of(ONE_KEY, "json.debug", -2, READS).summary("Facts about documents");
const DEBUG_SUBCOMMANDS: &[Spec] = &[
    Spec { name: "help", arity: 2, keys: Keys::None, summary: "Lists the subcommands", ..DEBUG },
    Spec::of(DEBUG, "memory", -3, READS)
        .keys(Keys::Span { first: 2, last: 2, step: 1 })
        .summary("The sizes of the values at a path"),
];

const NO_KEY: ClientError =
    ClientError::fixed("ERR could not perform this operation on a key that doesn't exist");

const NO_PATH: ClientError = ClientError::fixed("ERR Path does not exist");

/// The error of most commands if a legacy path has no match of their type.
fn no_path_to(kind: Type) -> ClientError {
    let or = match kind {
        Type::Array => "not an array",
        Type::Object => "not an object",
        Type::Boolean => "not a bool",
        Type::String => "not a string",
        Type::Number | Type::Null => "does not contains a number",
    };
    ClientError::new(format!("{} or {or}", NO_PATH.0))
}

fn wrong_type(expected: Type) -> ClientError {
    ClientError::new(format!("WRONGTYPE wrong type of path value - expected {}", expected.name()))
}

/// Checks the number of arguments of a command whose last ones are optional.
fn at_most(args: &Args<'_>, count: usize) -> Result<(), ClientError> {
    let name = || String::from_utf8_lossy(args.get(0)).to_lowercase();
    if args.len() <= count { Ok(()) } else { Err(ClientError::wrong_arity(&name())) }
}

/// The path in an argument, or the legacy path of the root if there are fewer.
fn path_at(args: &Args<'_>, at: usize) -> Result<Path, ClientError> {
    Path::parse(if at < args.len() { args.get(at) } else { b"." })
}

/// The path of a command that has only a key and perhaps a path.
fn only_path(args: &Args<'_>) -> Result<Path, ClientError> {
    at_most(args, 3).and_then(|()| path_at(args, 2))
}

/// An argument that is JSON, in its stored form.
fn value(tx: &mut Tx<'_>, arg: &[u8]) -> Result<Vec<u8>, Stop> {
    /// Parsing is so many times slower than searching.
    const SLOWER: usize = 4;
    json::spend(tx, SLOWER * arg.len())?;
    Ok(parse::parse(arg)?)
}

/// A command that changes the values of one type at a path.
struct Change<'a> {
    key: &'a [u8],
    path: Path,
    kind: Type,
    order: Order,
    event: &'static str,
}

impl Change<'_> {
    /// Calls `change` for each match of the right type, and stores the document. Returns the results, with None
    /// for the other matches, and the place of the result that a legacy path answers with: that of the last change.
    fn run<T: Clone>(
        &self,
        tx: &mut Tx<'_>,
        mut change: impl FnMut(&mut Edits<'_>, &Match, &[u8]) -> Result<T, ClientError>,
    ) -> Result<(Vec<Option<T>>, usize), Stop> {
        let key = tx.key(self.key);
        let document = Document::load(tx, key)?.ok_or(NO_KEY)?;
        let matches = document.find(tx, &self.path.segments)?;
        let mut results = vec![None; matches.len()];
        let is_of_type = |(_, found): &(usize, Match)| Type::of(document.value(found)) == self.kind;
        let matches: Vec<_> = matches.into_iter().enumerate().filter(is_of_type).collect();
        let last = match self.order {
            _ if !self.path.is_legacy => Some(0),
            Order::OuterFirst => matches.last().map(|(at, _)| *at),
            Order::InnerFirst => document.last_of_inner_first(&matches),
        };
        let last = last.ok_or_else(|| no_path_to(self.kind))?;
        let edits = document.change(tx, matches, self.order, |edits, (at, found), value| {
            change(edits, found, value).map(|result| results[*at] = Some(result))
        })?;
        if !edits.is_empty() {
            document.save(tx, edits)?;
            tx.notify(Classes::MODULE, self.event, key);
        }
        Ok((results, last))
    }

    /// As `run`, with the usual reply.
    fn answer(
        &self,
        tx: &mut Tx<'_>,
        change: impl FnMut(&mut Edits<'_>, &Match, &[u8]) -> Result<Reply, ClientError>,
    ) -> Result<Reply, Stop> {
        let (results, last) = self.run(tx, change)?;
        let mut replies = results.into_iter().map(|result| result.unwrap_or(Reply::Nil));
        Ok(match self.path.is_legacy {
            true => replies.nth(last).unwrap_or(Reply::Nil),
            false => Reply::Array(replies.collect()),
        })
    }
}

/// What a reading command with a legacy path answers with nil, instead of an error.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NilFor {
    Nothing,
    MissingKey,
    MissingKeyOrPath,
}

/// A command that looks at the values of one type. In Redis, no two of them fail in the same way.
struct Look {
    kind: Type,
    nil_for: NilFor,
    no_key: fn(Type) -> ClientError,
    /// For a legacy path whose first match has another type.
    other_type: fn(Type) -> ClientError,
}

impl Look {
    /// With a legacy path, the reply is that for the first match.
    fn answer(
        &self,
        tx: &mut Tx<'_>,
        (key, path): (&[u8], &Path),
        answer: impl Fn(&[u8]) -> Reply,
    ) -> Result<Reply, Stop> {
        let Look { kind, nil_for, no_key, other_type } = *self;
        let Some(document) = Document::load(tx, tx.key(key))? else {
            let is_nil = path.is_legacy && nil_for != NilFor::Nothing;
            return if is_nil { Ok(Reply::Nil) } else { Err(no_key(kind).into()) };
        };
        let matches = document.find(tx, &path.segments)?;
        let mut values = matches.iter().map(|found| document.value(found));
        if !path.is_legacy {
            return each(
                tx,
                values,
                |value| if Type::of(value) == kind { answer(value) } else { Reply::Nil },
            );
        }
        match values.next() {
            Some(value) if Type::of(value) == kind => Ok(answer(value)),
            Some(_) => Err(other_type(kind).into()),
            None if nil_for == NilFor::MissingKeyOrPath => Ok(Reply::Nil),
            None => Err(NO_PATH.into()),
        }
    }
}

const REPLY_TOO_LARGE: ClientError = ClientError::fixed("ERR the reply would be too large");

/// Matches may lie within each other, so without a bound a reply could be many times as large as its document.
fn reply_max_bytes(tx: &Tx<'_>) -> usize {
    usize::try_from(tx.scope.value_max_bytes).unwrap_or(usize::MAX).saturating_mul(2)
}

/// An array with a reply for each value.
fn each<'v>(
    tx: &Tx<'_>,
    values: impl Iterator<Item = &'v [u8]>,
    answer: impl Fn(&[u8]) -> Reply,
) -> Result<Reply, Stop> {
    let mut bytes_left = reply_max_bytes(tx);
    let within_bound = |value| {
        let reply = answer(value);
        bytes_left = bytes_left.checked_sub(reply.about_bytes()).ok_or(REPLY_TOO_LARGE)?;
        Ok(reply)
    };
    values.map(within_bound).collect::<Result<_, Stop>>().map(Reply::Array)
}

fn count(count: usize) -> Reply {
    Reply::count(count as u64)
}

fn number_reply(number: Number) -> Reply {
    match number {
        Number::Integer(integer) => i64::try_from(integer).map_or(Reply::Double(number.to_f64()), Reply::Int),
        Number::Float(float) => Reply::Double(float),
    }
}
