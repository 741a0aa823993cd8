//! Commands on hashes, except for those on the expiry of fields (`hash_expire`).

use super::answer::{Answer, scan};
use super::draws::draw;
use super::options::int;
use super::{Group, KeyCommand, Spec, flag, name_fits};
use crate::types::hash::{FieldExpiry, Hash};
use bytes::Bytes;
use haypile_base::error::{ClientError, Stop};
use haypile_base::keyevent::Classes;
use haypile_base::resp::args::Args;
use haypile_base::resp::number::{self, LongDouble};
use haypile_base::resp::reply::{Reply, Shape};
use haypile_storage::store::tx::Tx;
use std::borrow::Cow;

pub const COMMANDS: &[KeyCommand] = &[
    Spec::of(ONE_KEY, "hset", -4, WRITE_FAST)
        .complexity("O(N) in the fields given")
        .summary("Sets fields")
        .run(|tx, args| set_fields(tx, args, "hset").map(Reply::Int)),
    Spec::of(ONE_KEY, "hmset", -4, WRITE_FAST)
        .complexity("O(N) in the fields given")
        .summary("The old name of HSET")
        .run(|tx, args| set_fields(tx, args, "hmset").map(|_| Reply::Ok)),
    Spec::of(ONE_KEY, "hsetnx", 4, WRITE_FAST).summary("Sets a field unless it exists").run(hsetnx),
    Spec::of(ONE_KEY, "hget", 3, READ_FAST).summary("Value of a field").run(hget),
    Spec::of(ONE_KEY, "hmget", -3, READ_FAST)
        .complexity("O(N) in the fields asked for")
        .summary("Values of fields")
        .run(hmget),
    Spec::of(ONE_KEY, "hdel", -3, DELETE_FAST)
        .complexity("O(N) in the fields given")
        .summary("Removes fields")
        .run(hdel),
    Spec::of(ONE_KEY, "hlen", 2, READ_FAST).summary("Number of fields").run(hlen),
    Spec::of(ONE_KEY, "hstrlen", 3, READ_FAST)
        .since("3.2.0")
        .summary("Length of a field's value")
        .run(hstrlen),
    Spec::of(ONE_KEY, "hexists", 3, READ_FAST).summary("Tells whether a field exists").run(hexists),
    Spec::of(ONE_KEY, "hkeys", 2, READ | flag::LONG_REPLY)
        .complexity("O(N) in the size of the hash")
        .summary("All fields")
        .run(hkeys),
    Spec::of(ONE_KEY, "hvals", 2, READ | flag::LONG_REPLY)
        .complexity("O(N) in the size of the hash")
        .summary("All values")
        .run(hvals),
    Spec::of(ONE_KEY, "hgetall", 2, READ | flag::LONG_REPLY)
        .complexity("O(N) in the size of the hash")
        .summary("All fields and values")
        .run(hgetall),
    Spec::of(ONE_KEY, "hincrby", 4, WRITE_FAST).summary("Adds to the integer of a field").run(hincrby),
    Spec::of(ONE_KEY, "hincrbyfloat", 4, WRITE_FAST)
        .since("2.6.0")
        .summary("Adds to the number of a field")
        .run(hincrbyfloat),
    Spec::of(ONE_KEY, "hrandfield", -2, READ | flag::LONG_REPLY)
        .since("6.2.0")
        .complexity("O(N) in the fields answered")
        .summary("Returns random fields")
        .run(hrandfield),
    Spec::of(ONE_KEY, "hscan", -3, READ)
        .since("2.8.0")
        .complexity("O(1) for every call")
        .summary("Iterates over the fields")
        .run(hscan),
];

const ONE_KEY: Spec = Spec { group: Group::Hash, since: "2.0.0", ..super::ONE_KEY };
const READ: u32 = flag::READONLY;
const READ_FAST: u32 = flag::READONLY | flag::FAST;
const WRITE_FAST: u32 = flag::WRITE | flag::DENYOOM | flag::FAST;
const DELETE_FAST: u32 = flag::WRITE | flag::FAST;

/// Sets fields; returns how many of them are new.
fn set_fields(tx: &mut Tx<'_>, args: &Args<'_>, command: &str) -> Result<i64, Stop> {
    if !args.len().is_multiple_of(2) {
        return Err(ClientError::wrong_arity(command).into());
    }
    let mut hash = Hash::open(tx, tx.key(args.get(1)))?;
    let fields_from =
        |first: usize| (first..args.len() / 2).map(move |pair| (args.get(2 * pair), args.get(2 * pair + 1)));
    let appended = if args.len() > 4 { hash.append(tx, fields_from(1))? } else { 0 };
    let mut new = appended as i64;
    tx.for_each_together(fields_from(1 + appended), |tx, (field, value)| {
        new += i64::from(hash.set(tx, name_fits(field)?, value, FieldExpiry::Never)?);
        Ok(())
    })?;
    hash.save(tx)?;
    tx.notify(Classes::HASH, "hset", tx.key(args.get(1)));
    Ok(new)
}

fn hsetnx(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let mut hash = Hash::open(tx, tx.key(args.get(1)))?;
    let field = name_fits(args.get(2))?;
    if hash.inspect(tx, field)?.is_some() {
        return Ok(Reply::Int(0));
    }
    hash.set(tx, field, args.get(3), FieldExpiry::Never)?;
    hash.save(tx)?;
    tx.notify(Classes::HASH, "hset", tx.key(args.get(1)));
    Ok(Reply::Int(1))
}

fn hget(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let Some(hash) = Hash::load(tx, tx.key(args.get(1)))? else { return Ok(Reply::Nil) };
    Ok(hash.get(tx, args.get(2))?.map_or(Reply::Nil, Reply::bulk))
}

fn hmget(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let Some(hash) = Hash::load(tx, tx.key(args.get(1)))? else {
        return Ok(Reply::Array(vec![Reply::Nil; args.len() - 2]));
    };
    let values =
        tx.map_together(args.iter(2), |tx, field| Ok(hash.get(tx, field)?.map_or(Reply::Nil, Reply::bulk)))?;
    Ok(Reply::Array(values))
}

fn hdel(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let Some(mut hash) = Hash::load(tx, tx.key(args.get(1)))? else { return Ok(Reply::Int(0)) };
    let mut removed = 0;
    tx.for_each_together(args.iter(2), |tx, field| {
        removed += i64::from(hash.remove(tx, field)?);
        Ok(())
    })?;
    hash.save(tx)?;
    if removed > 0 {
        tx.notify(Classes::HASH, "hdel", tx.key(args.get(1)));
    }
    Ok(Reply::Int(removed))
}

fn hlen(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    match Hash::load(tx, tx.key(args.get(1)))? {
        Some(hash) => Ok(Reply::count(hash.len(tx)?)),
        None => Ok(Reply::Int(0)),
    }
}

fn hstrlen(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let Some(hash) = Hash::load(tx, tx.key(args.get(1)))? else { return Ok(Reply::Int(0)) };
    Ok(Reply::count(hash.inspect(tx, args.get(2))?.map_or(0, |(len, _)| len)))
}

fn hexists(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let Some(hash) = Hash::load(tx, tx.key(args.get(1)))? else { return Ok(Reply::Int(0)) };
    Ok(Reply::Int(i64::from(hash.inspect(tx, args.get(2))?.is_some())))
}

fn hkeys(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    all_fields(tx, args, Shape::Array, |answer, field, _| answer.push_copied(field))
}

fn hvals(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    all_fields(tx, args, Shape::Array, |answer, _, value| push_value(answer, value))
}

fn hgetall(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    all_fields(tx, args, Shape::Map, |answer, field, value| {
        answer.push_copied(field)?;
        push_value(answer, value)
    })
}

fn push_value(answer: &mut Answer, value: Cow<'_, [u8]>) -> Result<(), Stop> {
    match value {
        Cow::Borrowed(value) => answer.push_copied(value),
        Cow::Owned(value) => answer.push(Reply::bulk(value)),
    }
}

/// A reply with an entry for each field.
fn all_fields(
    tx: &mut Tx<'_>,
    args: &Args<'_>,
    shape: Shape,
    each: impl Fn(&mut Answer, &[u8], Cow<'_, [u8]>) -> Result<(), Stop>,
) -> Result<Reply, Stop> {
    let Some(hash) = Hash::load(tx, tx.key(args.get(1)))? else { return Ok(shape.reply(Vec::new())) };
    let len = hash.len(tx)?;
    let mut answer = Answer::new(tx, shape, len)?;
    hash.visit_borrowed(tx, |field, value, _| each(&mut answer, field, value).map(|()| true))?;
    answer.finish()
}

fn hincrby(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let increment = int(args.get(3))?;
    let mut hash = Hash::open(tx, tx.key(args.get(1)))?;
    let field = name_fits(args.get(2))?;
    let value = match hash.get(tx, field)? {
        Some(value) => {
            number::parse_i64(&value).ok_or(ClientError::fixed("ERR hash value is not an integer"))?
        }
        None => 0,
    };
    let sum = value.checked_add(increment).ok_or(ClientError::OVERFLOW)?;
    hash.set(tx, field, &number::format_i64(sum), FieldExpiry::Keep)?;
    hash.save(tx)?;
    tx.notify(Classes::HASH, "hincrby", tx.key(args.get(1)));
    Ok(Reply::Int(sum))
}

fn hincrbyfloat(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let increment = args.get(3);
    let LongDouble::Finite(_) = LongDouble::parse(increment).ok_or(ClientError::NOT_FLOAT)? else {
        return Err(ClientError::fixed("ERR value is NaN or Infinity").into());
    };
    let mut hash = Hash::open(tx, tx.key(args.get(1)))?;
    let field = name_fits(args.get(2))?;
    let value = hash.get(tx, field)?.unwrap_or_else(|| Bytes::from_static(b"0"));
    let sum = number::add_float(&value, increment).map_err(|error| match LongDouble::parse(&value) {
        None => ClientError::fixed("ERR hash value is not a float"),
        Some(_) => error,
    })?;
    hash.set(tx, field, &sum, FieldExpiry::Keep)?;
    hash.save(tx)?;
    tx.notify(Classes::HASH, "hincrbyfloat", tx.key(args.get(1)));
    Ok(Reply::bulk(sum))
}

fn hrandfield(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    if args.len() == 2 {
        let Some(hash) = Hash::load(tx, tx.key(args.get(1)))? else { return Ok(Reply::Nil) };
        let field = hash.sample(tx, 1)?.pop();
        return Ok(field.map_or(Reply::Nil, |(field, _)| Reply::bulk(field)));
    }
    let count = super::options::random_count(args.get(2))?;
    let with_values = match args.len() {
        3 => false,
        4 if args.is(3, "WITHVALUES") => true,
        _ => return Err(ClientError::SYNTAX.into()),
    };
    if with_values && count.unsigned_abs() > i64::MAX as u64 / 2 {
        return Err(ClientError::fixed("ERR value is out of range").into());
    }
    let Some(hash) = Hash::load(tx, tx.key(args.get(1)))? else { return Ok(Reply::Array(Vec::new())) };
    let shape = if with_values { Shape::Pairs } else { Shape::Array };
    // Distinct fields are sampled before they are counted, since there may be fewer than `count`. With
    // repetition there are always `count`.
    let different = match u64::try_from(count) {
        Ok(count) => Some(hash.sample(tx, count)?),
        // All of its fields have expired.
        Err(_) if hash.len(tx)? == 0 => Some(Vec::new()),
        Err(_) => None,
    };
    let count = different.as_ref().map_or(count.unsigned_abs(), |fields| fields.len() as u64);
    let mut answer = Answer::new(tx, shape, count)?;
    let push = |(field, value): &(Bytes, Bytes)| {
        answer.push(Reply::bulk(field.clone()))?;
        if with_values { answer.push(Reply::bulk(value.clone())) } else { Ok(()) }
    };
    match different {
        Some(fields) => fields.iter().try_for_each(push)?,
        None => {
            let len = hash.len(tx)?;
            draw(
                tx,
                len,
                count,
                |tx, count| hash.sample(tx, count),
                |(field, value)| field.len() + value.len(),
                push,
            )?;
        }
    }
    answer.finish()
}

fn hscan(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    scan(tx, args, true, Hash::load, |tx, hash, cursor, options, found| {
        let (next, fields) = hash.scan(tx, cursor, options.count)?;
        for (field, value) in fields {
            if options.wants(&field) {
                found.push(Reply::bulk(field));
                found.extend((!options.no_values).then_some(Reply::bulk(value)));
            }
        }
        Ok(next)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::tests::Server;
    use std::collections::BTreeMap;

    #[test]
    fn a_hash_is_what_a_map_in_memory_is_in_its_row_and_out_of_it() {
        let mut random = fastrand::Rng::with_seed(9);
        let (mut server, mut model) = (Server::default(), BTreeMap::new());
        for (rounds, range) in [(300, 50), (1500, 300), (1500, 30), (300, 2)] {
            for _ in 0..rounds {
                let field = format!("f{}", random.u32(..range));
                if random.bool() {
                    let value = "v".repeat(random.usize(1..90));
                    let new = model.insert(field.clone(), value.clone()).is_none();
                    server.int(&format!("HSET h {field} {value}"), i64::from(new));
                } else {
                    let was = model.remove(&field).is_some();
                    server.int(&format!("HDEL h {field}"), i64::from(was));
                }
            }
            server.int("HLEN h", model.len() as i64);
            let Reply::Map(pairs) = server.run("HGETALL h") else { panic!("a map") };
            let text = |reply: &Reply| match reply {
                Reply::Bulk(text) => String::from_utf8(text.to_vec()).unwrap(),
                other => panic!("{other:?}"),
            };
            let found: BTreeMap<_, _> = pairs.iter().map(|(f, v)| (text(f), text(v))).collect();
            assert_eq!(found, model);
        }
        for field in model.keys() {
            server.int(&format!("HDEL h {field}"), 1);
        }
        assert!(server.memory.rows.is_empty() && server.memory.elements.is_empty());
    }

    #[test]
    fn long_values_lie_in_pieces_and_leave_nothing_behind() {
        let mut server = Server::default();
        let long = "x".repeat(200_000);
        server.int(&format!("HSET h a {long} b 1"), 2);
        server.int("HSTRLEN h a", 200_000);
        assert_eq!(server.run("HGET h a"), Reply::text(&long));
        server.int("HSET h a short", 0);
        assert_eq!(server.memory.elements.len(), 2, "two fields");
        server.int(&format!("HSET h b {long}"), 0);
        server.int("HDEL h a b", 2);
        assert!(server.memory.rows.is_empty() && server.memory.elements.is_empty());
    }

    #[test]
    fn one_field_costs_one_read() {
        let mut server = Server::default();
        for at in 0..1000 {
            server.int(&format!("HSET h field:{at} {at}"), 1);
        }
        let before = server.memory.element_reads;
        assert_eq!(server.run("HGET h field:500"), Reply::text("500"));
        assert_eq!(server.memory.element_reads, before + 1);
    }
}
