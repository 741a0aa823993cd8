//! Reads the files of Pika 4, which has a few RocksDBs for each database, with a column family for the elements of each
//! type.
//!
//! In a name, the byte 0 is written as 0 1, and 0 0 ends the name. Numbers are little-endian.

use super::stream::{self, StreamMeta};
use super::{Kind, Out, number, shown};
use haypile_storage::store::{Foreign, ForeignFamily, ForeignOrder};
use std::cmp::Ordering;
use std::path::Path;

pub const HASHES: &str = "hash_data_cf";
const META: &str = "default";
const LISTS: &str = "list_data_cf";
const STREAMS: &str = "stream_data_cf";
/// Reserved bytes before names, and after keys and values.
const BEFORE: usize = 8;
const BEHIND: usize = 16;
/// A value is followed by reserved bytes and its creation time. The value under a name then also has its expiry time.
const VALUE_END: usize = BEHIND + 8;
const STRING: u8 = 0;
const STREAM: u8 = 5;

/// Type number, type, column family of the elements.
const TYPES: [(u8, Kind, &str); 4] = [
    (1, Kind::Hash, HASHES),
    (2, Kind::Set, "set_data_cf"),
    (3, Kind::List, LISTS),
    (4, Kind::SortedSet, "zset_data_cf"),
];

pub fn load(dir: &Path, now_ms: u64, out: &mut Out<'_>) -> Result<(), String> {
    let order =
        |family| (family == LISTS).then_some(("floyd.ListsDataKeyComparator", by_index as ForeignOrder));
    let families = TYPES.iter().map(|(.., family)| (*family, order(*family)));
    let families: Vec<ForeignFamily> = [(META, None), (STREAMS, None)].into_iter().chain(families).collect();
    let files = Foreign::open(dir, &families).map_err(|error| error.to_string())?;
    files.scan(META, None, &mut |key, stored| {
        let (name, end) = name_of(key).ok_or("a name has no end")?;
        let malformed = || format!("the value of key {} is malformed", shown(&name));
        let (kind, value) = stored.split_first().ok_or_else(malformed)?;
        if *kind == STREAM {
            let (meta, version) = StreamMeta::of(value).ok_or_else(malformed)?;
            let prefix = [&key[..end], version].concat();
            return load_stream(&files, &name, &meta, &prefix, out).map(|()| true);
        }
        let (value, ends) = value.split_last_chunk().ok_or_else(malformed)?;
        let ends_ms = milliseconds(u64::from_le_bytes(*ends));
        if ends_ms > 0 && ends_ms <= now_ms {
            return Ok(true);
        }
        let value = value.len().checked_sub(VALUE_END).map(|end| &value[..end]).ok_or_else(malformed)?;
        if *kind == STRING {
            return out.string(&name, value, ends_ms).map(|()| true);
        }
        let Some((_, kind, family)) = TYPES.iter().find(|(of, ..)| of == kind) else {
            return Err(format!("key {} has the unknown type {kind}", shown(&name)));
        };
        let is_list = *kind == Kind::List;
        let (count, at) = match is_list {
            true => (number(value, 0).map(u64::from_le_bytes), 8),
            false => (number(value, 0).map(u32::from_le_bytes).map(u64::from), 4),
        };
        let version: [u8; 8] = number(value, at).ok_or_else(malformed)?;
        if count.ok_or_else(malformed)? == 0 {
            return Ok(true);
        }
        let prefix = [&key[..end], &version].concat();
        let from = if is_list { [&prefix[..], &[0; 8 + BEHIND]].concat() } else { prefix.clone() };
        out.collection(*kind, &name, ends_ms, |each| {
            files.scan(family, Some(&from), &mut |key, value| {
                let Some(element) = key.strip_prefix(&prefix[..]) else { return Ok(false) };
                let cut = |bytes: &'_ [u8], end| bytes.len().checked_sub(end);
                let (Some(element_end), Some(value_end)) = (cut(element, BEHIND), cut(value, VALUE_END))
                else {
                    return Err(malformed());
                };
                each(&element[..element_end], &value[..value_end]).map(|()| true)
            })
        })?;
        Ok(true)
    })
}

fn load_stream(
    files: &Foreign,
    name: &[u8],
    meta: &StreamMeta,
    prefix: &[u8],
    out: &mut Out<'_>,
) -> Result<(), String> {
    if meta.count == 0 {
        return Ok(());
    }
    stream::load(out, name, meta, |each| {
        files.scan(STREAMS, Some(prefix), &mut |key, entry| match key.strip_prefix(prefix) {
            Some(id) => each(&id[..id.len().saturating_sub(BEHIND)], entry).map(|()| true),
            None => Ok(false),
        })
    })
}

/// Earlier versions wrote seconds. The highest bit marks milliseconds.
fn milliseconds(time: u64) -> u64 {
    const IS_MS: u64 = 1 << 63;
    if time & IS_MS != 0 { time & !IS_MS } else { time.saturating_mul(1000) }
}

/// The name in a RocksDB key, and the offset at which it ends.
fn name_of(key: &[u8]) -> Option<(Vec<u8>, usize)> {
    let (mut name, mut at) = (Vec::new(), BEFORE);
    loop {
        match (key.get(at)?, key.get(at + 1)) {
            (0, Some(0)) => return Some((name, at + 2)),
            (0, Some(1)) => {
                name.push(0);
                at += 2;
            }
            (byte, _) => {
                name.push(*byte);
                at += 1;
            }
        }
    }
}

/// Orders list elements by name, and then numerically by version and index.
fn by_index(a: &[u8], b: &[u8]) -> Ordering {
    let parts = |key: &[u8]| {
        let end = name_of(key).map_or(key.len(), |(_, end)| end);
        (
            key[..end].to_vec(),
            number(key, end).map(u64::from_le_bytes),
            number(key, end + 8).map(u64::from_le_bytes),
        )
    };
    parts(a).cmp(&parts(b))
}
