//! Reads the files of Pika 3, which has a RocksDB for each type, and from 3.5 on one for streams. A key may have
//! several types at once.
//!
//! The value under a key's name holds the number of its elements and their version. The RocksDB key of an element
//! begins with that name and version. Numbers are little-endian.

use super::stream::{self, StreamMeta};
use super::{Counts, Kind, Out, number, shown};
use haypile_storage::store::{Foreign, ForeignFamily, ForeignOrder};
use std::cmp::Ordering;
use std::path::Path;

/// The directories, in the order of precedence of their types.
pub const TYPES: [&str; 5] = ["strings", "hashes", "lists", "zsets", "sets"];
pub const STREAMS: &str = "streams";
const META: &str = "default";
/// The column families of elements.
const DATA: &str = "data_cf";
const MEMBERS: &str = "member_cf";
const KINDS: [Kind; 4] = [Kind::Hash, Kind::List, Kind::SortedSet, Kind::Set];

pub fn load(dir: &Path, first_type: bool, now_s: u64, out: &mut Out<'_>) -> Result<(), String> {
    let mut opened = Vec::new();
    for (at, name) in TYPES.iter().enumerate() {
        let order =
            (*name == "lists").then_some(("blackwidow.ListsDataKeyComparator", by_index as ForeignOrder));
        let data = if *name == "sets" { MEMBERS } else { DATA };
        let families: &[ForeignFamily] = &[(META, None), (data, order)];
        let families = if at == 0 { &families[..1] } else { families };
        opened.push(Foreign::open(&dir.join(name), families).map_err(|error| error.to_string())?);
    }
    opened[0].scan(META, None, &mut |name, stored| {
        let (value, ends) = stored.split_last_chunk().ok_or_else(|| malformed(name))?;
        let ends_s = u64::from(u32::from_le_bytes(*ends));
        if is_alive(ends_s, now_s) {
            out.string(name, value, ends_s * 1000)?;
        }
        Ok(true)
    })?;
    for (at, kind) in (1..).zip(KINDS) {
        let (of_kind, data) = (&opened[at], if kind == Kind::Set { MEMBERS } else { DATA });
        of_kind.scan(META, None, &mut |name, stored| {
            let Some(Meta { version, ends_s }) = Meta::of(kind, name, stored, now_s)? else {
                return Ok(true);
            };
            if is_left_out(&opened[..at], name, first_type, now_s, out.counts)? {
                return Ok(true);
            }
            let prefix = prefix(name, &version);
            // The key of a list element ends with its index, and the comparator needs one.
            let from = if kind == Kind::List { [&prefix[..], &[0; 8]].concat() } else { prefix.clone() };
            out.collection(kind, name, ends_s * 1000, |each| {
                of_kind.scan(data, Some(&from), &mut |key, value| match key.strip_prefix(&prefix[..]) {
                    Some(element) => each(element, value).map(|()| true),
                    None => Ok(false),
                })
            })?;
            Ok(true)
        })?;
    }
    let dir = dir.join(STREAMS);
    if !dir.join("CURRENT").exists() {
        return Ok(());
    }
    let streams = Foreign::open(&dir, &[(META, None), (DATA, None)]).map_err(|error| error.to_string())?;
    streams.scan(META, None, &mut |name, stored| {
        let (meta, version) = StreamMeta::of(stored).ok_or_else(|| malformed(name))?;
        if meta.count == 0 || is_left_out(&opened, name, first_type, now_s, out.counts)? {
            return Ok(true);
        }
        let prefix = prefix(name, version);
        stream::load(out, name, &meta, |each| {
            streams.scan(DATA, Some(&prefix), &mut |key, entry| match key.strip_prefix(&prefix[..]) {
                Some(id) => each(id, entry).map(|()| true),
                None => Ok(false),
            })
        })?;
        Ok(true)
    })
}

/// The prefix of the RocksDB keys of all elements of a collection.
fn prefix(name: &[u8], version: &[u8]) -> Vec<u8> {
    [&(name.len() as u32).to_le_bytes()[..], name, version].concat()
}

/// `ends_s` is in seconds since the epoch, or 0 for never. Pika 3 reads it as a signed number, so a key that is to
/// expire after 2038 has expired.
fn is_alive(ends_s: u64, now_s: u64) -> bool {
    ends_s == 0 || (now_s + 1..=i32::MAX as u64).contains(&ends_s)
}

fn malformed(name: &[u8]) -> String {
    format!("the value of key {} is malformed", shown(name))
}

struct Meta {
    version: [u8; 4],
    ends_s: u64,
}

impl Meta {
    /// None if the collection is empty or has expired.
    fn of(kind: Kind, name: &[u8], stored: &[u8], now_s: u64) -> Result<Option<Meta>, String> {
        let is_list = kind == Kind::List;
        let count = match is_list {
            true => number(stored, 0).map(u64::from_le_bytes),
            false => number(stored, 0).map(u32::from_le_bytes).map(u64::from),
        };
        let at = if is_list { 8 } else { 4 };
        let (version, ends) = (number(stored, at), number(stored, at + 4).map(u32::from_le_bytes));
        let (Some(count), Some(version), Some(ends)) = (count, version, ends) else {
            return Err(malformed(name));
        };
        let ends_s = u64::from(ends);
        Ok((count > 0 && is_alive(ends_s, now_s)).then_some(Meta { version, ends_s }))
    }
}

/// Whether this key also has a type that takes precedence.
fn is_left_out(
    earlier: &[Foreign],
    name: &[u8],
    first_type: bool,
    now_s: u64,
    counts: &mut Counts,
) -> Result<bool, String> {
    if !has_earlier_type(earlier, name, now_s)? {
        return Ok(false);
    }
    if !first_type {
        return Err(format!(
            "key {} has several types, which only Pika 3 allows: --first-type takes the first",
            shown(name)
        ));
    }
    counts.skipped += 1;
    Ok(true)
}

fn has_earlier_type(earlier: &[Foreign], name: &[u8], now_s: u64) -> Result<bool, String> {
    for (at, of) in earlier.iter().enumerate() {
        let Some(stored) = of.get(META, name).map_err(|error| error.to_string())? else { continue };
        let is_there = match at {
            0 => {
                stored.last_chunk().is_some_and(|ends| is_alive(u64::from(u32::from_le_bytes(*ends)), now_s))
            }
            _ => Meta::of(KINDS[at - 1], name, &stored, now_s)?.is_some(),
        };
        if is_there {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Orders list elements by name, and then numerically by version and index.
fn by_index(a: &[u8], b: &[u8]) -> Ordering {
    let parts = |key: &[u8]| {
        let len = number(key, 0).map_or(0, u32::from_le_bytes) as usize;
        let name = key.get(4..4 + len).unwrap_or_default().to_vec();
        let version = number(key, 4 + len).map(i32::from_le_bytes);
        (name, version, number(key, 8 + len).map(u64::from_le_bytes))
    };
    parts(a).cmp(&parts(b))
}
