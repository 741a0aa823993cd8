//! The JSON commands on arrays.

use super::formats::{Format, WRONG_FORMAT};
use super::{Change, Look, NO_PATH, NilFor, at_most, count, path_at, value, wrong_type};
use crate::command::options::int;
use crate::types::json::compare::{Numbers, are_equal};
use crate::types::json::edits::fits_within;
use crate::types::json::rounds::Order;
use crate::types::json::text::{self, Layout, Type};
use haypile_base::error::{ClientError, Stop};
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_storage::store::tx::Tx;
use std::ops::Range;

/// `at`: the argument with the path.
fn change<'a>(args: &Args<'a>, at: usize, event: &'static str) -> Result<Change<'a>, ClientError> {
    let path = path_at(args, at)?;
    Ok(Change { key: args.get(1), path, kind: Type::Array, order: Order::InnerFirst, event })
}

fn int_or(args: &Args<'_>, at: usize, default: i64) -> Result<i64, ClientError> {
    if at < args.len() { int(args.get(at)) } else { Ok(default) }
}

fn len(array: &[u8]) -> usize {
    text::children(array, 0).count()
}

/// Where in an array's text these elements are, with the commas between them. The range must not be empty.
fn span(array: &[u8], elements: Range<usize>) -> Range<usize> {
    let mut starts = text::children(array, 0).map(|child| child.start).skip(elements.start);
    let start = starts.next().unwrap_or(array.len() - 1);
    start..starts.nth(elements.len() - 1).unwrap_or(array.len()) - 1
}

/// An index that may count from the end, moved to the nearest element.
fn nearest(index: i64, len: usize) -> usize {
    let from_start = if index < 0 { index + len as i64 } else { index };
    from_start.min(len as i64 - 1).max(0) as usize
}

pub fn index(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    at_most(args, 6)?;
    let (path, wanted) = (path_at(args, 2)?, value(tx, args.get(3))?);
    let (start, stop) = (int_or(args, 4, 0)?, int_or(args, 5, 0)?);
    let look =
        Look { kind: Type::Array, nil_for: NilFor::Nothing, no_key: |_| NO_PATH, other_type: wrong_type };
    look.answer(tx, (args.get(1), &path), |array| {
        let len = len(array);
        let stop = if stop <= 0 { (len as i64 + stop).max(0) } else { stop };
        let mut elements = text::children(array, 0).enumerate().take(stop as usize).skip(nearest(start, len));
        let found =
            elements.find(|(_, element)| are_equal(element.value(array), &wanted, Numbers::BySpelling));
        found.map_or(Reply::Int(-1), |(at, _)| count(at))
    })
}

pub fn append(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    add(tx, args, None, "json.arrappend")
}

pub fn insert(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    add(tx, args, Some(int(args.get(3))?), "json.arrinsert")
}

/// Adds the last arguments before an index, or at the end.
fn add(tx: &mut Tx<'_>, args: &Args<'_>, index: Option<i64>, event: &'static str) -> Result<Reply, Stop> {
    let values = args.iter(3 + usize::from(index.is_some())).map(|arg| value(tx, arg));
    let values = values.collect::<Result<Vec<_>, _>>()?;
    let joined = values.join(&b',');
    let depth = text::depth(&joined);
    let order = if index.is_some() { Order::InnerFirst } else { Order::OuterFirst };
    Change { order, ..change(args, 2, event)? }.answer(tx, |edits, found, array| {
        fits_within(found.depth + 1 + depth)?;
        let len = len(array);
        let at = index.map_or(len as i64, |index| if index < 0 { index + len as i64 } else { index });
        match usize::try_from(at) {
            Ok(at) if at == len => edits.append(found, &joined)?,
            Ok(at) if at < len => {
                let start = found.start + span(array, at..at + 1).start;
                edits.replace(start..start, &[&joined, b","])?;
            }
            _ => return Err(ClientError::fixed("ERR index out of bounds")),
        }
        Ok(count(len + values.len()))
    })
}

pub fn pop(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let has_format = args.len() > 3 && args.is(2, "format");
    let (format, at) = if has_format { (Format::named(args.get(3))?, 4) } else { (Format::Strings, 2) };
    at_most(args, at + 2)?;
    let change = change(args, at, "json.arrpop")?;
    if format == Format::String {
        return Err(WRONG_FORMAT.into());
    } else if format != Format::Strings && change.path.is_legacy {
        return Err(ClientError::fixed("ERR Legacy paths are supported only with FORMAT STRINGS").into());
    }
    let (index, mut bytes_left) = (int_or(args, at + 1, -1)?, super::reply_max_bytes(tx));
    change.answer(tx, |edits, found, array| {
        if array == b"[]" {
            return Ok(Reply::Nil);
        }
        let at = nearest(index, len(array));
        let element = span(array, at..at + 1);
        edits.remove(found.start + element.start..found.start + element.end);
        format.reply(&array[element], &Layout::default(), &mut bytes_left)
    })
}

pub fn trim(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let (start, stop) = (int(args.get(3))?, int(args.get(4))?);
    change(args, 2, "json.arrtrim")?.answer(tx, |edits, found, array| {
        let len = len(array);
        let kept = Some(nearest(start, len)..nearest(stop, len) + 1);
        let kept = kept.filter(|kept| len > 0 && start < len as i64 && !kept.is_empty()).unwrap_or(0..0);
        for removed in [0..kept.start, kept.end..len].into_iter().filter(|removed| !removed.is_empty()) {
            let removed = span(array, removed);
            edits.remove(found.start + removed.start..found.start + removed.end);
        }
        Ok(count(kept.len()))
    })
}
