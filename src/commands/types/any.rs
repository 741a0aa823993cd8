//! Operations on a value of any type: copying, export and import for DUMP, encoding, size.

use super::bloom::{self, Bloom};
use super::dump::{HashField, Value};
use super::hash::{self, FieldExpiry, Hash};
use super::json::{self, Document};
use super::list::{self, End, List};
use super::packed::{Packed, damaged};
use super::set::{self, Set};
use super::stream::{self, Stream};
use super::string;
use super::zset::{self, SortedSet, Window};
use bytes::Bytes;
use haypile_base::error::{ClientError, Stop};
use haypile_storage::store::row::{Body, Extra, Kind, PAGE_TAG, Row};
use haypile_storage::store::tx::{KeyRef, NewValue, Subs, Tx};

/// The subs of every element of a version, whatever its tag.
const ALL_TAGS: (&[u8], &[u8]) = (&[0], &[128]);

/// The row for a copy of `row` under another name. Elements are copied under a new version.
pub fn copy(tx: &mut Tx<'_>, from: KeyRef<'_>, row: &Row, to: KeyRef<'_>) -> Result<Row, Stop> {
    let Body::Elements { version, count, extra } = &row.body else {
        return string::copy(tx, from, row, to);
    };
    if row.has_pages() {
        return SortedSet::copy(tx, from, row, to);
    }
    if row.kind == Kind::Bloom {
        bloom::fits_in_memory(bloom::pieces_bytes(*count))?;
    }
    let mut copy = NewValue::new(tx, to);
    tx.scan(from, *version, &Subs::new(ALL_TAGS.0, ALL_TAGS.1), &mut |sub, value| {
        copy.put(sub, Bytes::copy_from_slice(value)).map(|()| true)
    })?;
    let own = copy.finish(tx)?;
    Ok(Row { body: Body::Elements { version: own, count: *count, extra: extra.clone() }, ..row.clone() })
}

/// A value in the form that DUMP encodes.
pub fn export(tx: &mut Tx<'_>, key: KeyRef<'_>, row: &Row) -> Result<Value, Stop> {
    let vecs = |texts: Vec<Bytes>| texts.into_iter().map(|text| text.to_vec()).collect();
    Ok(match row.kind {
        Kind::String => Value::String(string::read(tx, key, row)?.to_vec()),
        Kind::Hash => {
            let fields = Hash::load(tx, key)?.ok_or_else(damaged)?.all(tx)?;
            let field = |(field, value, expire_ms): (Bytes, Bytes, Option<u64>)| HashField {
                field: field.to_vec(),
                value: value.to_vec(),
                expire_ms,
            };
            Value::Hash(fields.into_iter().map(field).collect())
        }
        Kind::List => {
            let list = List::load(tx, key)?.ok_or_else(damaged)?;
            let len = list.len();
            Value::List(vecs(list.range(tx, 0..len)?))
        }
        Kind::Set => Value::Set(vecs(Set::load(tx, key)?.ok_or_else(damaged)?.members(tx)?)),
        Kind::SortedSet => {
            let members = SortedSet::load(tx, key)?.ok_or_else(damaged)?.list(tx, &Window::whole())?;
            Value::SortedSet(members.into_iter().map(|(member, score)| (member.to_vec(), score)).collect())
        }
        Kind::Stream => Value::Stream(Stream::load(tx, key)?.ok_or_else(damaged)?.export(tx)?),
        Kind::Json => Value::Json(Document::of(tx, key, row.clone())?.text().to_vec()),
        Kind::Bloom => Value::Bloom(Bloom::of(key, row)?.export(tx)?),
    })
}

/// Replaces whatever a key holds, and its expiry, by an exported value. Expired fields of a hash are left out. The
/// caller has checked the length of names.
pub fn import(tx: &mut Tx<'_>, key: KeyRef<'_>, value: &Value) -> Result<(), Stop> {
    let existed = tx.row(key)?.is_some();
    match value {
        Value::String(value) => {
            let row = string::create(tx, key, value)?;
            tx.put(key, row, Some(existed));
        }
        Value::Hash(fields) => {
            let hash = Hash::replacing(tx, key)?;
            set_fields(tx, hash, fields)?;
        }
        Value::List(items) => drop(List::replace(tx, key, items.iter().map(|item| &item[..]))?),
        Value::Set(members) => {
            let members = members.iter().map(|member| Bytes::copy_from_slice(member));
            Set::replace(tx, key, members, false)?;
        }
        Value::SortedSet(members) => SortedSet::replace(tx, key, members)?,
        Value::Stream(stream) => {
            let row = Stream::import(tx, key, stream)?;
            tx.put(key, row, Some(existed));
        }
        Value::Json(text) => {
            let row = json::create(tx, key, text)?;
            tx.put(key, row, Some(existed));
        }
        Value::Bloom(exported) => {
            let mut bloom = Bloom::new(tx, key, exported.header.clone())?;
            bloom.write(tx, 0, &exported.bits)?;
            bloom.save(tx, existed);
        }
    }
    Ok(())
}

/// Adds the elements of an exported value to the collection under a key, which need not exist. As `import` in
/// all else.
pub fn extend(tx: &mut Tx<'_>, key: KeyRef<'_>, value: &Value) -> Result<(), Stop> {
    match value {
        Value::String(_) | Value::Json(_) | Value::Bloom(_) => return Err(ClientError::WRONG_TYPE.into()),
        Value::Hash(fields) => {
            let hash = Hash::open(tx, key)?;
            set_fields(tx, hash, fields)?;
        }
        Value::List(items) => {
            let mut list = List::load_or_new(tx, key)?;
            list.push(tx, End::Tail, &items.iter().map(|item| &item[..]).collect::<Vec<_>>())?;
            list.save(tx);
        }
        Value::Set(members) => {
            let mut set = Set::open(tx, key)?;
            for member in members {
                set.insert(tx, member)?;
            }
            set.save(tx)?;
        }
        Value::SortedSet(members) => {
            let mut set = SortedSet::open(tx, key)?;
            for (member, score) in members {
                let old = set.score(tx, member)?;
                set.put(tx, member, old, *score)?;
            }
            set.save(tx)?;
        }
        Value::Stream(part) => {
            let mut stream = match Stream::load(tx, key)? {
                Some(stream) => stream,
                None => Stream::new(tx, key)?,
            };
            stream.extend(tx, part)?;
            stream.save(tx);
        }
    }
    Ok(())
}

fn set_fields(tx: &mut Tx<'_>, mut hash: Hash<'_>, fields: &[HashField]) -> Result<(), Stop> {
    for HashField { field, value, expire_ms } in fields {
        if expire_ms.is_none_or(|at| !tx.is_expired(at)) {
            hash.set(tx, field, value, expire_ms.map_or(FieldExpiry::Never, FieldExpiry::At))?;
        }
    }
    hash.save(tx)
}

/// The number of elements of a collection; 0 if there is none.
pub fn len(tx: &mut Tx<'_>, key: KeyRef<'_>) -> Result<u64, Stop> {
    Ok(match tx.row(key)?.map(|row| row.kind) {
        None | Some(Kind::String | Kind::Stream | Kind::Json | Kind::Bloom) => 0,
        Some(Kind::Hash) => Hash::open(tx, key)?.len(tx)?,
        Some(Kind::List) => List::load_or_new(tx, key)?.len(),
        Some(Kind::Set) => Set::open(tx, key)?.len()?,
        Some(Kind::SortedSet) => SortedSet::open(tx, key)?.len()?,
    })
}

/// Length of the longest name in a value (field, member, group or consumer), bytes.
pub fn longest_name(value: &Value) -> usize {
    let longest = |names: &mut dyn Iterator<Item = usize>| names.max().unwrap_or(0);
    match value {
        Value::String(_) | Value::List(_) | Value::Json(_) | Value::Bloom(_) => 0,
        Value::Hash(fields) => longest(&mut fields.iter().map(|field| field.field.len())),
        Value::Set(members) => longest(&mut members.iter().map(Vec::len)),
        Value::SortedSet(members) => longest(&mut members.iter().map(|(member, _)| member.len())),
        Value::Stream(stream) => longest(&mut stream.groups.iter().flat_map(|group| {
            let consumers = group.consumers.iter().map(|consumer| consumer.name.len());
            consumers.chain(std::iter::once(group.name.len()))
        })),
    }
}

/// What OBJECT ENCODING of Redis returns after the same history, as far as the row records it.
pub fn encoding(row: &Row) -> &'static str {
    match row.kind {
        Kind::String => string::Encoding::of(row).name(),
        Kind::Hash if row.field_expire_ms.is_some() && hash::encoding(row) == "listpack" => "listpackex",
        Kind::Hash => hash::encoding(row),
        Kind::Set => set::encoding(row),
        Kind::List => list::encoding(row),
        Kind::SortedSet => zset::encoding(row),
        Kind::Stream => stream::encoding(row),
        Kind::Json | Kind::Bloom => "raw",
    }
}

/// Size of a value, bytes. Reads at least `samples` fields, members, items or entries (0: all) and
/// extrapolates. Missing pieces of a string count as if they were stored.
pub fn size_bytes(tx: &mut Tx<'_>, key: KeyRef<'_>, row: &Row, samples: u64) -> Result<u64, Stop> {
    /// What RocksDB stores beside an element's key and value, roughly.
    const ELEMENT_OVERHEAD_BYTES: u64 = 16;
    let (version, count) = match &row.body {
        Body::Inline(value) => return Ok(value.len() as u64),
        Body::Pieces { len, .. } => return Ok(*len),
        Body::Elements { count, .. } if row.kind == Kind::Bloom => {
            return Ok(row.weight() as u64 + bloom::pieces_bytes(*count));
        }
        Body::Elements { version, .. } if row.has_pages() => {
            let mut bytes = row.weight() as u64;
            tx.scan(key, *version, &Subs::of(&[PAGE_TAG]), &mut |sub, page| {
                bytes += (key.name.len() + sub.len() + page.len()) as u64 + ELEMENT_OVERHEAD_BYTES;
                Ok(true)
            })?;
            return Ok(bytes);
        }
        Body::Elements { extra: Extra::Header(len), .. } => return Packed(len).u64(),
        Body::Elements { version, count, .. } => (*version, *count),
    };
    // Elements with tag 1 are the fields, members, items or entries themselves.
    let (mut bytes, mut seen) = (0_u64, 0);
    tx.scan(key, version, &Subs::of(&[1]), &mut |sub, value| {
        bytes += (key.name.len() + sub.len() + value.len()) as u64 + ELEMENT_OVERHEAD_BYTES;
        seen += if row.kind == Kind::List { list::items_in(value)? } else { 1 };
        Ok(samples == 0 || seen < samples)
    })?;
    if samples == 0 || seen < samples {
        return Ok(bytes);
    }
    Ok((u128::from(bytes) * u128::from(count) / u128::from(seen)) as u64)
}
