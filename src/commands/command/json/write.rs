//! The JSON commands that set, merge and delete values of any type.

use super::{NO_KEY, count, only_path, value};
use crate::types::json::edits::{Edits, fits_at, outermost};
use crate::types::json::floats::Format;
use crate::types::json::path::Path;
use crate::types::json::rounds::Order;
use crate::types::json::search::{self, Budget, Match};
use crate::types::json::text::{self, Number, Type};
use crate::types::json::{self, Document};
use haypile_base::error::{ClientError, Stop};
use haypile_base::keyevent::Classes;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_storage::store::row::{Kind, Row};
use haypile_storage::store::tx::{KeyRef, Tx};
use std::collections::HashMap;

const NOT_AT_ROOT: ClientError = ClientError::fixed("ERR new objects must be created at the root");
const NOT_STATIC: ClientError = ClientError::fixed("ERR wrong static path");

fn ok_if(is_done: bool) -> Reply {
    if is_done { Reply::Ok } else { Reply::Nil }
}

pub fn set(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let (mut must_exist, mut format, mut words) = (None, None, args.iter(4));
    while let Some(word) = words.next() {
        let is = |option: &str| word.eq_ignore_ascii_case(option.as_bytes());
        if (is("nx") || is("xx")) && must_exist.is_none() {
            must_exist = Some(is("xx"));
        } else if is("fpha") {
            let name = words.next().ok_or_else(|| ClientError::wrong_arity("json.set"))?;
            format = Some(Format::named(name).ok_or(ClientError::fixed("ERR invalid FPHA type"))?);
        } else {
            return Err(ClientError::SYNTAX.into());
        }
    }
    let (key, path, mut value) = (tx.key(args.get(1)), Path::parse(args.get(2))?, value(tx, args.get(3))?);
    if let Some(format) = format {
        /// Finding the digits of numbers is so many times slower than searching.
        const SLOWER: usize = 128;
        json::spend(tx, SLOWER * value.len())?;
        value = format.round_arrays(&value)?;
    }
    put(tx, key, &path, &value, must_exist, "json.set").map(ok_if)
}

pub fn mset(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    if args.len() % 3 != 1 {
        return Err(ClientError::wrong_arity("json.mset").into());
    }
    let (mut by_key, mut places) = (Vec::<Vec<usize>>::new(), HashMap::new());
    for at in (1..args.len()).step_by(3) {
        let place = *places.entry(args.get(at)).or_insert(by_key.len());
        by_key.resize(by_key.len().max(place + 1), Vec::new());
        by_key[place].push(at);
    }
    tx.for_each_together(by_key.iter(), |tx, all| {
        let key = tx.key(args.get(all[0]));
        let before = if all.len() > 1 { Document::load(tx, key)? } else { None };
        for at in all {
            let (path, value) = (Path::parse(args.get(at + 1))?, value(tx, args.get(at + 2))?);
            match before.as_ref().filter(|_| *at != all[0] && !path.is_root()) {
                Some(before) => put_later(tx, key, before.text(), &path, &value)?,
                None => put(tx, key, &path, &value, None, "json.mset")?,
            };
        }
        Ok(())
    })?;
    Ok(Reply::Ok)
}

/// As `put`, in a document that JSON.MSET has changed already. As in Redis, the path means the values that it has
/// matched in the text `before` the command, as far as they are still there.
fn put_later(
    tx: &mut Tx<'_>,
    key: KeyRef<'_>,
    before: &[u8],
    path: &Path,
    value: &[u8],
) -> Result<bool, Stop> {
    let matches = outermost(search::find(tx, before, &Budget::for_document(before.len()), &path.segments)?);
    if !matches.is_empty() {
        let document = Document::load(tx, key)?.ok_or(NO_KEY)?;
        let numbered: Vec<_> = matches.into_iter().enumerate().collect();
        let found = document.find_again(tx, before, document.text(), &numbered)?;
        // Redis would answer OK without a member that an earlier path has taken away. It is added again instead.
        if !found.is_empty() || !path.is_static() || path.last_name().is_none() {
            let (matches, mut edits) = (found.into_iter().map(|(_, one)| one), document.edits(tx));
            replace(tx, &mut edits, &matches.collect::<Vec<_>>(), value)?;
            return save(tx, key, &document, edits, "json.mset");
        }
    }
    put(tx, key, path, value, None, "json.mset")
}

fn replace(tx: &mut Tx<'_>, edits: &mut Edits<'_>, matches: &[Match], value: &[u8]) -> Result<(), Stop> {
    fits_at(deepest(matches), value)?;
    json::spend(tx, matches.len() * value.len())?;
    Ok(matches.iter().try_for_each(|found| edits.replace(found.start..found.end, &[value]))?)
}

/// Returns whether a value was set. `must_exist`: true for XX, false for NX.
fn put(
    tx: &mut Tx<'_>,
    key: KeyRef<'_>,
    path: &Path,
    value: &[u8],
    must_exist: Option<bool>,
    event: &'static str,
) -> Result<bool, Stop> {
    let document = match tx.row_of(key, Kind::Json)? {
        Some(row) if !path.is_root() => Document::of(tx, key, row)?,
        old if must_exist == Some(old.is_none()) => return Ok(false),
        None if !path.is_root() => return Err(NOT_AT_ROOT.into()),
        old => {
            let expire_ms = old.as_ref().and_then(|old| old.expire_ms);
            let row = Row { expire_ms, ..json::create(tx, key, value)? };
            tx.put(key, row, Some(old.is_some()));
            tx.notify(Classes::MODULE, event, key);
            return Ok(true);
        }
    };
    let (matches, mut edits) = (outermost(document.find(tx, &path.segments)?), document.edits(tx));
    if must_exist == Some(false) && !path.is_static() {
        return Err(NOT_STATIC.into());
    } else if must_exist == Some(matches.is_empty()) {
        return Ok(false);
    } else if matches.is_empty() {
        add_member(tx, &document, &mut edits, path, value)?;
    } else {
        replace(tx, &mut edits, &matches, value)?;
    }
    save(tx, key, &document, edits, event)
}

fn deepest(matches: &[Match]) -> usize {
    matches.iter().map(|found| found.depth).max().unwrap_or(0)
}

/// Returns whether there was something to save.
fn save(
    tx: &mut Tx<'_>,
    key: KeyRef<'_>,
    document: &Document<'_>,
    edits: Edits<'_>,
    event: &'static str,
) -> Result<bool, Stop> {
    if edits.is_empty() {
        return Ok(false);
    }
    document.save(tx, edits)?;
    tx.notify(Classes::MODULE, event, key);
    Ok(true)
}

/// Adds the member that a path without a match names, if its object exists.
fn add_member(
    tx: &mut Tx<'_>,
    document: &Document<'_>,
    edits: &mut Edits<'_>,
    path: &Path,
    value: &[u8],
) -> Result<(), Stop> {
    if !path.is_static() {
        return Err(NOT_STATIC.into());
    }
    let name = path.last_name().ok_or(ClientError::fixed("ERR array index out of range"))?;
    let parents = document.find(tx, &path.segments[..path.segments.len() - 1])?;
    if let Some(object) = parents.first().filter(|parent| Type::of(document.value(parent)) == Type::Object) {
        fits_at(object.depth + 1, value)?;
        edits.append(object, &[name, b":", value].concat())?;
    }
    Ok(())
}

pub fn merge(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let (key, path, patch) = (tx.key(args.get(1)), Path::parse(args.get(2))?, value(tx, args.get(3))?);
    let Some(document) = Document::load(tx, key)? else {
        return put(tx, key, &path, &patch, None, "json.merge").map(ok_if);
    };
    let matches = document.find(tx, &path.segments)?;
    if matches.is_empty() {
        let mut edits = document.edits(tx);
        add_member(tx, &document, &mut edits, &path, &patch)?;
        return save(tx, key, &document, edits, "json.merge").map(ok_if);
    }
    fits_at(deepest(&matches), &patch)?;
    // Each level of the patch passes over what lies below it.
    let levels = 1 + text::depth(&patch);
    json::spend(tx, levels * (document.text().len() + patch.len()))?;
    document.budget.spend(tx, matches.len().saturating_sub(1) * levels * patch.len())?;
    let numbered = matches.into_iter().enumerate().collect();
    let edits = document.change(tx, numbered, Order::OuterFirst, |edits, (_, found), _| {
        edits.merge(found.start..found.end, &patch)
    })?;
    save(tx, key, &document, edits, "json.merge")?;
    Ok(Reply::Ok)
}

pub fn delete(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let (key, path) = (tx.key(args.get(1)), only_path(args)?);
    let Some(row) = tx.row_of(key, Kind::Json)? else { return Ok(Reply::Int(0)) };
    let mut deleted = 1;
    if !path.is_root() {
        let document = Document::of(tx, key, row)?;
        let (matches, mut edits) = (outermost(document.find(tx, &path.segments)?), document.edits(tx));
        deleted = matches.len();
        // As in Redis 8, the key goes if nothing would be left but the brackets of the root.
        let bytes_with_commas: usize = matches.iter().map(|found| found.end - found.name_start + 1).sum();
        if deleted == 0 || bytes_with_commas + 1 < document.text().len() {
            matches.iter().for_each(|found| edits.remove(found.name_start..found.end));
            save(tx, key, &document, edits, "json.del")?;
            return Ok(count(deleted));
        }
    }
    tx.delete(key);
    tx.notify(Classes::MODULE, "json.del", key);
    Ok(count(deleted))
}

pub fn clear(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let (key, path) = (tx.key(args.get(1)), only_path(args)?);
    let document = Document::load(tx, key)?.ok_or(NO_KEY)?;
    let (mut cleared, mut edits) = (0, document.edits(tx));
    for found in outermost(document.find(tx, &path.segments)?) {
        let value = document.value(&found);
        match Type::of(value) {
            Type::Array | Type::Object if value.len() > 2 => edits.remove(found.start + 1..found.end - 1),
            _ if Number::of(value).is_some_and(|number| number.to_f64() != 0.0) => {
                edits.replace(found.start..found.end, &[b"0"])?;
            }
            _ => continue,
        }
        cleared += 1;
    }
    save(tx, key, &document, edits, "json.clear")?;
    Ok(count(cleared))
}
