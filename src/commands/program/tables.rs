//! Commands about all keys and whole tables, as programs run them: they see what the program has changed.

use crate::command::options::{self, KeyScanOptions, ScanOptions};
use bytes::Bytes;
use haypile_base::error::{ClientError, Stop};
use haypile_base::limits;
use haypile_base::resp::args::Args;
use haypile_base::resp::glob;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::Slot;
use haypile_storage::store::tx::{Tx, WholeTables};

/// Keys that RANDOMKEY chooses among.
const RANDOM_WINDOW: usize = 256;

/// The beginning of a pattern up to the end of a hash tag, if it has no wildcard. Then all keys that match have its slot.
pub fn tagged_prefix(pattern: &[u8]) -> Option<&[u8]> {
    let plain = pattern.split(|byte| matches!(byte, b'*' | b'?' | b'[' | b'\\')).next()?;
    let open = memchr::memchr(b'{', plain)?;
    let close = open + memchr::memchr(b'}', &plain[open..])?;
    (close > open + 1).then(|| &plain[..=close])
}

pub fn keys(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let pattern = Some(args.get(1)).filter(|pattern| *pattern != b"*");
    let (mut found, mut bytes) = (Vec::new(), 0);
    let only = pattern.and_then(tagged_prefix).map(|prefix| tx.key(prefix).slot);
    let prefix = glob::literal_prefix(args.get(1));
    tx.visit_with_prefix(tx.scope.table, only.unwrap_or(Slot(0)), &prefix, &mut |slot, name, _| {
        if only.is_some_and(|only| only != slot) {
            return false;
        }
        if glob::allows(pattern, name) {
            found.push(Bytes::copy_from_slice(name));
            bytes += name.len();
        }
        bytes <= limits::KEYS_REPLY_MAX_BYTES
    })?;
    if bytes > limits::KEYS_REPLY_MAX_BYTES {
        Err(ClientError::TOO_MANY_KEYS.into())
    } else {
        Ok(Reply::bulks(found))
    }
}

/// Visits whole slots. So the cursor is the number of the next one, which clients can go on with, and programs with theirs.
pub fn scan(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let from = ScanOptions::cursor(args.get(1))? as u16;
    let options = KeyScanOptions::parse(args)?;
    let (mut found, mut seen, mut last, mut next) = (Vec::new(), 0, Slot(from), None);
    let prefix = options.pattern.as_deref().map_or_else(Vec::new, glob::literal_prefix);
    tx.visit_with_prefix(tx.scope.table, Slot(from), &prefix, &mut |slot, name, head| {
        if slot != last && seen >= options.count {
            next = Some(slot);
            return false;
        }
        (last, seen) = (slot, seen + 1);
        if glob::allows(options.pattern.as_deref(), name)
            && options.kind.as_ref().is_none_or(|kind| head.kind.is_named(kind))
        {
            found.push(Reply::copied(name));
        }
        true
    })?;
    Ok(Reply::scanned(next.map_or(0, |slot| u64::from(slot.0)), found))
}

/// As for clients: counted if there are few, else estimated.
pub fn dbsize(tx: &mut Tx<'_>, _: &Args<'_>) -> Result<Reply, Stop> {
    let table = tx.scope.table;
    let mut keys = tx.about_keys(table);
    if keys < limits::COUNT_KEYS_EXACTLY_BELOW {
        keys = 0;
        tx.visit_table(table, Slot(0), &mut |_, _, _| {
            keys += 1;
            true
        })?;
    }
    Ok(Reply::count(keys))
}

pub fn randomkey(tx: &mut Tx<'_>, _: &Args<'_>) -> Result<Reply, Stop> {
    let slots = tx.scope.hash.slots();
    let first = Slot(tx.random().u16(..slots));
    let mut names = Vec::new();
    for from in [first, Slot(0)] {
        tx.visit_from_any(tx.scope.table, from, &mut |_, name, _| {
            names.push(Bytes::copy_from_slice(name));
            names.len() < RANDOM_WINDOW
        })?;
        if !names.is_empty() {
            let chosen = tx.random().usize(..names.len());
            return Ok(Reply::bulk(names.swap_remove(chosen)));
        }
    }
    Ok(Reply::Nil)
}

pub fn flushdb(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    options::flush_option(args)?;
    tx.change_tables(WholeTables::Flush { table: Some(tx.scope.table) });
    Ok(Reply::Ok)
}

pub fn flushall(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    options::flush_option(args)?;
    tx.change_tables(WholeTables::Flush { table: None });
    Ok(Reply::Ok)
}

pub fn swapdb(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let [a, b] = options::swapped(args, tx.scope.tables)?;
    if a != b {
        tx.change_tables(WholeTables::Swap { a, b });
    }
    Ok(Reply::Ok)
}
