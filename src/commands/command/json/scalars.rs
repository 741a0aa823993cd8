//! The JSON commands that change strings, booleans and numbers.

use super::{Change, at_most, count, number_reply, only_path, path_at, value, wrong_type};
use crate::types::json::path::Path;
use crate::types::json::rounds::Order;
use crate::types::json::text::{self, Number, Type};
use haypile_base::error::{ClientError, Stop};
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_storage::store::tx::Tx;

fn change<'a>(args: &Args<'a>, path: Path, kind: Type, event: &'static str) -> Change<'a> {
    Change { key: args.get(1), path, kind, order: Order::OuterFirst, event }
}

pub fn strappend(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    at_most(args, 4)?;
    let path = Path::parse(if args.len() == 4 { args.get(2) } else { b"." })?;
    let string = value(tx, args.get(args.len() - 1))?;
    if Type::of(&string) != Type::String {
        return Err(wrong_type(Type::String).into());
    }
    let added = text::unquoted(&string).len();
    change(args, path, Type::String, "json.strappend").answer(tx, |edits, found, old| {
        edits.replace(found.end - 1..found.end - 1, &[&string[1..string.len() - 1]])?;
        Ok(count(text::unquoted(old).len() + added))
    })
}

pub fn toggle(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let change = change(args, only_path(args)?, Type::Boolean, "json.toggle");
    change.answer(tx, |edits, found, old| {
        let new = if old == b"true" { "false" } else { "true" };
        edits.replace(found.start..found.end, &[new.as_bytes()])?;
        Ok(if change.path.is_legacy { Reply::text(new) } else { Reply::Int((new == "true").into()) })
    })
}

pub fn numincrby(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    calculate(tx, args, "json.numincrby", i128::checked_add, |old, by| old + by)
}

pub fn nummultby(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    calculate(tx, args, "json.nummultby", i128::checked_mul, |old, by| old * by)
}

pub fn numpowby(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    calculate(tx, args, "json.numpowby", |old, by| old.checked_pow(by.try_into().ok()?), f64::powf)
}

/// The result is an integer if both operands are. As in Redis, only the elements of arrays count as integers
/// beyond `i64`.
fn calculate(
    tx: &mut Tx<'_>,
    args: &Args<'_>,
    event: &'static str,
    on_integers: fn(i128, i128) -> Option<i128>,
    on_floats: fn(f64, f64) -> f64,
) -> Result<Reply, Stop> {
    const NOT_A_NUMBER: ClientError = ClientError::fixed("ERR result is not a number");
    let change = change(args, path_at(args, 2)?, Type::Number, event);
    let by = Number::of(&value(tx, args.get(3))?).ok_or(ClientError::fixed("ERR bad input number"))?;
    let (results, last) = change.run(tx, |edits, found, old| {
        let is_element = found.depth > 0 && found.name_start == found.start;
        let integers = i128::from(i64::MIN)..=if is_element { u64::MAX.into() } else { i64::MAX.into() };
        let new = match (Number::of(old).ok_or(NOT_A_NUMBER)?, by) {
            (Number::Integer(old), Number::Integer(by)) if integers.contains(&old.max(by)) => {
                let new = on_integers(old, by).filter(|new| integers.contains(new));
                Number::Integer(new.ok_or(ClientError::fixed("ERR numeric overflow"))?)
            }
            (old, by) => {
                let new = Some(on_floats(old.to_f64(), by.to_f64())).filter(|new| new.is_finite());
                Number::Float(new.ok_or(NOT_A_NUMBER)?)
            }
        };
        edits.replace(found.start..found.end, &[&text_of(Some(new))])?;
        Ok(new)
    })?;
    let text = match change.path.is_legacy {
        true => text_of(results[last]),
        false => {
            [b"[", &results.iter().copied().map(text_of).collect::<Vec<_>>().join(&b',')[..], b"]"].concat()
        }
    };
    let numbers = results.into_iter().map(|new| new.map_or(Reply::Nil, number_reply));
    Ok(Reply::by_protocol(Reply::bulk(text), Reply::Array(numbers.collect())))
}

fn text_of(number: Option<Number>) -> Vec<u8> {
    let mut text = Vec::new();
    match number {
        Some(number) => number.put(&mut text),
        None => text.extend_from_slice(b"null"),
    }
    text
}
