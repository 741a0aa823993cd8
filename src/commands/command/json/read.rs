//! The JSON commands that only read.

use super::formats::{self, Format, SLOWER, WRONG_FORMAT, nested};
use super::{
    Look, NO_KEY, NO_PATH, NilFor, REPLY_TOO_LARGE, at_most, count, each, no_path_to, only_path, path_at,
    reply_max_bytes, wrong_type,
};
use crate::types::json::path::Path;
use crate::types::json::search::Match;
use crate::types::json::text::{self, Layout, Type};
use crate::types::json::{self, Document};
use haypile_base::error::{ClientError, Stop};
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_base::value::Blob;
use haypile_storage::store::row::Kind;
use haypile_storage::store::tx::Tx;
use std::collections::HashSet;

/// The text for one path: its first match, if there is one, or else an array of all.
fn text_at(tx: &mut Tx<'_>, document: &Document<'_>, path: &Path, first: bool) -> Result<Option<Blob>, Stop> {
    let matches = document.find(tx, &path.segments)?;
    if first {
        // A part is copied, so that a short reply does not keep the whole document in memory.
        let text = |found: &Match| match found.depth {
            0 => document.text().clone(),
            _ => Blob::copied(document.value(found)),
        };
        return Ok(matches.first().map(text));
    }
    let values: Vec<_> = matches.iter().map(|found| document.value(found)).collect();
    let len = values.iter().map(|value| value.len() + 1).sum::<usize>() + 2;
    if len > reply_max_bytes(tx) {
        return Err(REPLY_TOO_LARGE.into());
    }
    let mut array = Vec::with_capacity(len);
    array.push(b'[');
    for value in values {
        array.extend((array.len() > 1).then_some(b','));
        array.extend_from_slice(value);
    }
    array.push(b']');
    Ok(Some(array.into()))
}

/// The options of JSON.GET, and its paths.
fn get_arguments<'a>(args: &Args<'a>) -> Result<(Layout<'a>, Format, Vec<&'a [u8]>), ClientError> {
    let (mut layout, mut paths, mut words) = (Layout::default(), Vec::new(), args.iter(2));
    let mut format = Format::String;
    while let Some(word) = words.next() {
        let is = |option: &str| word.eq_ignore_ascii_case(option.as_bytes());
        let mut value = || words.next().ok_or_else(|| ClientError::wrong_arity("json.get"));
        match () {
            () if is("indent") => layout.indent = value()?,
            () if is("newline") => layout.newline = value()?,
            () if is("space") => layout.space = value()?,
            // Redis ignores it too.
            () if is("noescape") => {}
            () if is("format") => format = Format::named(value()?)?,
            () => paths.push(word),
        }
    }
    if paths.is_empty() {
        paths.push(b".");
    }
    if format == Format::Strings { Err(WRONG_FORMAT) } else { Ok((layout, format, paths)) }
}

/// An object with a member for each path.
fn text_at_all(tx: &mut Tx<'_>, document: &Document<'_>, given: &[&[u8]]) -> Result<Blob, Stop> {
    let are_legacy = given.iter().all(|path| Path::is_legacy(path));
    let (mut object, mut seen) = (Vec::new(), HashSet::new());
    for name in given.iter().filter(|path| seen.insert(**path)) {
        let path = Path::parse(name)?;
        let value = text_at(tx, document, &path, are_legacy)?.ok_or(NO_PATH)?;
        object.push(if object.is_empty() { b'{' } else { b',' });
        object.extend_from_slice(&[&text::quoted(name)[..], b":", &value].concat());
        if object.len() > reply_max_bytes(tx) {
            return Err(REPLY_TOO_LARGE.into());
        }
    }
    object.push(b'}');
    Ok(object.into())
}

/// For each path, an array with a reply for each match.
fn expanded_at_all(
    tx: &mut Tx<'_>,
    document: &Document<'_>,
    (layout, format): (Layout<'_>, Format),
    paths: &[&[u8]],
) -> Result<Reply, Stop> {
    let (mut all, mut bytes_left) = (Vec::new(), reply_max_bytes(tx));
    for path in paths {
        let mut replies = Vec::new();
        for found in document.find(tx, &Path::parse(path)?.segments)? {
            let value = document.value(&found);
            json::spend(tx, value.len() * (SLOWER + layout.bytes()))?;
            replies.push(format.reply(value, &layout, &mut bytes_left)?);
        }
        all.push(Reply::Array(replies));
    }
    let refused = Reply::Error(ClientError::fixed("ERR FORMAT argument is not supported on RESP2"));
    Ok(Reply::by_protocol(refused, Reply::Array(all)))
}

pub fn get(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let (layout, format, paths) = get_arguments(args)?;
    let Some(document) = Document::load(tx, tx.key(args.get(1)))? else { return Ok(Reply::Nil) };
    if format != Format::String {
        return expanded_at_all(tx, &document, (layout, format), &paths);
    }
    let text = match paths[..] {
        [path] => {
            let path = Path::parse(path)?;
            text_at(tx, &document, &path, path.is_legacy)?.ok_or(NO_PATH)?
        }
        _ => text_at_all(tx, &document, &paths)?,
    };
    if layout == Layout::default() {
        return Ok(Reply::Bulk(text));
    }
    json::spend(tx, text.len() * (4 + layout.bytes()))?;
    Ok(Reply::bulk(layout.apply(&text, reply_max_bytes(tx)).ok_or(REPLY_TOO_LARGE)?))
}

pub fn mget(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let path = Path::parse(args.get(args.len() - 1))?;
    let replies = tx.map_together(1..args.len() - 1, |tx, at| {
        let key = tx.key(args.get(at));
        let Some(row) = tx.row(key)?.filter(|row| row.kind == Kind::Json) else { return Ok(Reply::Nil) };
        let document = Document::of(tx, key, row)?;
        Ok(text_at(tx, &document, &path, path.is_legacy)?.map_or(Reply::Nil, Reply::Bulk))
    })?;
    Ok(Reply::Array(replies))
}

/// The reply of a command on values of any type. None if a legacy path has no match.
fn of_any(
    tx: &mut Tx<'_>,
    document: &Document<'_>,
    path: &Path,
    answer: impl Fn(&[u8]) -> Reply,
) -> Result<Option<Reply>, Stop> {
    let matches = document.find(tx, &path.segments)?;
    let mut values = matches.iter().map(|found| document.value(found));
    if path.is_legacy { Ok(values.next().map(answer)) } else { each(tx, values, answer).map(Some) }
}

pub fn kind(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let path = only_path(args)?;
    let reply = match Document::load(tx, tx.key(args.get(1)))? {
        Some(document) => of_any(tx, &document, &path, |value| Reply::text(text::type_name(value)))?,
        None => None,
    };
    let reply = reply.unwrap_or(Reply::Nil);
    Ok(Reply::by_protocol(reply.clone(), Reply::Array(vec![reply])))
}

pub fn resp(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let path = only_path(args)?;
    let Some(document) = Document::load(tx, tx.key(args.get(1)))? else { return Ok(Reply::Nil) };
    for found in document.find(tx, &path.segments)?.iter().take(if path.is_legacy { 1 } else { usize::MAX }) {
        json::spend(tx, SLOWER * document.value(found).len())?;
        formats::check_nested(document.value(found), reply_max_bytes(tx))?;
    }
    let reply = of_any(tx, &document, &path, |value| nested(&mut text::tokens(value)).unwrap_or(Reply::Nil))?;
    Ok(reply.ok_or(NO_PATH)?)
}

pub fn debug(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    const HELP: [&str; 2] =
        ["MEMORY <key> [path] - the length of a value's text, in bytes", "HELP                - this text"];
    if args.is(1, "help") {
        return Ok(Reply::Array(HELP.map(Reply::text).into()));
    } else if !args.is(1, "memory") || args.len() < 3 {
        return Err(ClientError::fixed("ERR unknown subcommand - try `JSON.DEBUG HELP`").into());
    }
    at_most(args, 4)?;
    let path = path_at(args, 3)?;
    let Some(document) = Document::load(tx, tx.key(args.get(2)))? else {
        return Ok(if path.is_legacy { Reply::Int(0) } else { Reply::Array(Vec::new()) });
    };
    Ok(of_any(tx, &document, &path, |value| count(value.len()))?.ok_or(NO_PATH)?)
}

fn children(value: &[u8]) -> Reply {
    count(text::children(value, 0).count())
}

pub fn objkeys(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let look = Look {
        kind: Type::Object,
        nil_for: NilFor::MissingKeyOrPath,
        no_key: |_| NO_KEY,
        other_type: no_path_to,
    };
    look.answer(tx, (args.get(1), &only_path(args)?), |object| {
        let names = text::children(object, 0).map(|child| Reply::copied(&text::unquoted(child.name(object))));
        Reply::Array(names.collect())
    })
}

pub fn objlen(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let look = Look {
        kind: Type::Object,
        nil_for: NilFor::MissingKeyOrPath,
        no_key: no_path_to,
        other_type: wrong_type,
    };
    look.answer(tx, (args.get(1), &only_path(args)?), children)
}

pub fn arrlen(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let look =
        Look { kind: Type::Array, nil_for: NilFor::MissingKey, no_key: |_| NO_KEY, other_type: no_path_to };
    look.answer(tx, (args.get(1), &only_path(args)?), children)
}

pub fn strlen(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let look =
        Look { kind: Type::String, nil_for: NilFor::MissingKey, no_key: |_| NO_KEY, other_type: wrong_type };
    look.answer(tx, (args.get(1), &only_path(args)?), |string| count(text::unquoted(string).len()))
}
