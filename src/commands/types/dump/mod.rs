//! Redis's serialisation of values, as DUMP returns and RESTORE accepts it. Knows bytes only, no keys.
//!
//! A payload is a value as in an RDB file (type, then content), the RDB version in two bytes, and a CRC-64 of
//! everything before it in eight, both little-endian. Decodes what Redis 2.6 to 8.10 and Valkey up to 9.1 write.
//! Encodes a value in the oldest form that holds all of it. Source: rdb.c, rdb.h and cluster.c of Redis 7.0 and 7.4, and
//! what later servers write.

mod collection;
pub mod extent;
pub mod foreign;
mod intset;
mod item;
mod libraries;
mod listpack;
pub mod module;
mod reader;
mod rest;
mod stream;
mod template;
#[cfg(test)]
mod tests;
mod ziplist;

pub use libraries::{decode_libraries, encode_libraries};
pub use reader::{HashForm, Reader};
pub use rest::Source;
pub use stream::{
    Consumer, Fields, Form as StreamForm, Group, Pending, Stream, count_nodes, put_nodes, put_rest,
};
pub use template::Templates;

use crc::{Crc, Table};
use haypile_storage::store::row::Kind;

/// The newest RDB version that can be decoded: that of Redis 8.10.
pub const VERSION_READ_MAX: u16 = 15;
/// The RDB version of Valkey 9. It has the types of version 11, and its own ones from 22 on.
pub const VERSION_VALKEY: u16 = 80;
/// Behind the content of a payload: version and checksum.
pub const FOOTER_BYTES: usize = 10;

/// The checksum of RDB files and of payloads. It takes 16 bytes at once.
pub static CRC64: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&crc::CRC_64_REDIS);
pub type Crc64Digest = crc::Digest<'static, u64, Table<16>>;

/// RDB's type numbers: first those that are written, then those that are only read.
pub mod kind {
    pub const STRING: u8 = 0;
    pub const LIST: u8 = 1;
    pub const SET: u8 = 2;
    pub const HASH: u8 = 4;
    /// With binary scores.
    pub const SORTED_SET: u8 = 5;
    pub const STREAM_2: u8 = 19;
    /// With expiries of fields, from Redis 7.4 on.
    pub const HASH_EXPIRING: u8 = 24;
    pub const HASH_EXPIRING_VALKEY: u8 = 22;
    pub const STREAM_5: u8 = 27;

    /// With scores as text.
    pub const SORTED_SET_TEXT: u8 = 3;
    pub const HASH_ZIPMAP: u8 = 9;
    pub const LIST_ZIPLIST: u8 = 10;
    pub const SET_INTSET: u8 = 11;
    pub const SORTED_SET_ZIPLIST: u8 = 12;
    pub const HASH_ZIPLIST: u8 = 13;
    pub const QUICKLIST_ZIPLISTS: u8 = 14;
    pub const STREAM_1: u8 = 15;
    pub const HASH_LISTPACK: u8 = 16;
    pub const SORTED_SET_LISTPACK: u8 = 17;
    pub const QUICKLIST_LISTPACKS: u8 = 18;
    pub const SET_LISTPACK: u8 = 20;
    pub const STREAM_3: u8 = 21;
    /// As written by the release candidates of 7.4.
    pub const HASH_EXPIRING_RC: u8 = 22;
    pub const HASH_EXPIRING_LISTPACK_RC: u8 = 23;
    pub const HASH_EXPIRING_LISTPACK: u8 = 25;
    pub const STREAM_4: u8 = 26;
    /// Hashes with their own template, in payloads.
    pub const HASH_TEMPLATE_LISTPACK: u8 = 29;
    pub const HASH_TEMPLATE: u8 = 31;
    /// Hashes that refer to a template, in files.
    pub const HASH_REFERRING_LISTPACK: u8 = 30;
    pub const HASH_REFERRING: u8 = 32;

    /// See `module` and `foreign`. Values of the first form of modules cannot even be passed over.
    pub const MODULE: u8 = 6;
    pub const MODULE_2: u8 = 7;
    pub const ARRAY: u8 = 28;
    /// No type, but it may stand before one.
    pub const KEY_METADATA: u8 = 243;
}

/// The first bytes of an RDB file.
pub fn header(version: u16) -> String {
    if version >= VERSION_VALKEY { format!("VALKEY{version:03}") } else { format!("REDIS{version:04}") }
}

/// The type number of values that are written element by element. `streams`: not the third or fourth form, which are only read.
pub fn plain_kind(kind: Kind, streams: StreamForm) -> u8 {
    match kind {
        Kind::String => kind::STRING,
        Kind::Hash => kind::HASH,
        Kind::List => kind::LIST,
        Kind::Set => kind::SET,
        Kind::SortedSet => kind::SORTED_SET,
        Kind::Stream if streams == StreamForm::First => kind::STREAM_1,
        Kind::Stream if streams == StreamForm::Fifth => kind::STREAM_5,
        Kind::Stream => kind::STREAM_2,
        Kind::Json | Kind::Bloom => kind::MODULE_2,
    }
}

/// The latest expiry time that Redis allows for a hash's field, milliseconds since the epoch.
pub const FIELD_EXPIRE_MAX_MS: u64 = (1 << 48) - 1;

/// A value of any type. Members and fields are unique. Only streams may be empty.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    String(Vec<u8>),
    List(Vec<Vec<u8>>),
    /// In any order.
    Set(Vec<Vec<u8>>),
    /// In any order. Scores may be infinite, never NaN.
    SortedSet(Vec<(Vec<u8>, f64)>),
    /// In any order.
    Hash(Vec<HashField>),
    Stream(Stream),
    /// The text of a document, in the form that is stored.
    Json(Vec<u8>),
    Bloom(super::bloom::Exported),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HashField {
    pub field: Vec<u8>,
    pub value: Vec<u8>,
    /// Expiry time, milliseconds since the epoch: from 1 to `FIELD_EXPIRE_MAX_MS`, possibly in the past.
    pub expire_ms: Option<u64>,
}

/// Why a payload is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused {
    /// Its RDB version or checksum.
    Footer,
    /// Its content is malformed, or has a type that Redis itself does not have.
    Content,
    /// A string in it, or the decoded value, is too long.
    TooLong,
}

/// Encodes a value. Redis 7.0 can read the payload, except that hashes with expiring fields need 7.4, and streams with
/// what only Redis 8.8 knows need that.
///
/// Each string, and each entry of a stream, must be shorter than 4 GiB.
pub fn encode(value: &Value) -> Vec<u8> {
    encode_for(Reader::Redis88, value)
}

/// As `encode`, without what this reader does not know.
pub fn encode_for(reader: Reader, value: &Value) -> Vec<u8> {
    let mut payload = Vec::new();
    // The RDB version that introduced the type.
    let version: u16 = match value {
        Value::String(text) => {
            payload.reserve(text.len() + 10 + FOOTER_BYTES);
            payload.push(kind::STRING);
            put_text(&mut payload, text);
            6
        }
        Value::List(elements) => {
            put_texts(&mut payload, kind::LIST, elements);
            6
        }
        Value::Set(members) => {
            put_texts(&mut payload, kind::SET, members);
            6
        }
        Value::SortedSet(members) => {
            payload.push(kind::SORTED_SET);
            put_length(&mut payload, members.len() as u64);
            for (member, score) in members {
                put_text(&mut payload, member);
                payload.extend_from_slice(&score.to_le_bytes());
            }
            8
        }
        Value::Json(text) => {
            payload.push(kind::MODULE_2);
            module::put_json(&mut payload, text);
            8
        }
        Value::Bloom(bloom) => {
            payload.push(kind::MODULE_2);
            module::put_bloom(&mut payload, bloom);
            8
        }
        Value::Hash(fields) => put_hash(&mut payload, reader, fields),
        Value::Stream(stream) => {
            let form = stream.form().min(reader.stream_form());
            payload.push(plain_kind(Kind::Stream, form));
            stream::put(&mut payload, stream, form);
            match form {
                StreamForm::First => 9,
                StreamForm::Fifth => 14,
                _ => 10,
            }
        }
    };
    let footer = footer(&[&payload], version);
    payload.extend_from_slice(&footer);
    payload
}

/// The footer of a payload: version and checksum. The content is given in pieces.
pub fn footer(content: &[&[u8]], version: u16) -> [u8; FOOTER_BYTES] {
    let mut digest = CRC64.digest();
    let version = version.to_le_bytes();
    content.iter().for_each(|piece| digest.update(piece));
    digest.update(&version);
    let mut footer = [0; FOOTER_BYTES];
    footer[..2].copy_from_slice(&version);
    footer[2..].copy_from_slice(&digest.finalize().to_le_bytes());
    footer
}

fn put_texts(payload: &mut Vec<u8>, kind: u8, texts: &[Vec<u8>]) {
    payload.push(kind);
    put_length(payload, texts.len() as u64);
    texts.iter().for_each(|text| put_text(payload, text));
}

/// Appends a hash with its type, and returns the RDB version that it needs.
fn put_hash(payload: &mut Vec<u8>, reader: Reader, fields: &[HashField]) -> u16 {
    let form = reader.hash_form(fields.iter().filter_map(|field| field.expire_ms).min());
    payload.push(form.kind());
    form.put_head(payload, fields.len() as u64);
    for HashField { field, value, expire_ms } in fields {
        form.put_field(payload, field, value, *expire_ms);
    }
    form.version()
}

/// Appends a length, which may also stand for a number.
pub fn put_length(payload: &mut Vec<u8>, length: u64) {
    match length {
        0..0x40 => payload.push(length as u8),
        0x40..0x4000 => payload.extend_from_slice(&(0x4000 | length as u16).to_be_bytes()),
        0x4000..0x1_0000_0000 => {
            payload.push(0x80);
            payload.extend_from_slice(&(length as u32).to_be_bytes());
        }
        _ => {
            payload.push(0x81);
            payload.extend_from_slice(&length.to_be_bytes());
        }
    }
}

/// Appends a byte string.
pub fn put_text(payload: &mut Vec<u8>, text: &[u8]) {
    put_length(payload, text.len() as u64);
    payload.extend_from_slice(text);
}

/// Decodes a payload whose strings are at most `max_bytes` long.
///
/// The decoded value takes at most a few times `max_bytes` plus 64 times the payload in memory. Without this
/// limit, compressed strings, and streams whose entries share long field names, could expand to much more.
///
/// # Errors
/// The payload is damaged or too new, holds no value that Redis could hold, or expands to too much.
pub fn decode(payload: &[u8], max_bytes: u64) -> Result<Value, Refused> {
    match decode_part(payload, max_bytes)? {
        Value::List(items) if items.is_empty() => Err(Refused::Content),
        Value::Stream(stream) if !stream.is_whole() => Err(Refused::Content),
        value => Ok(value),
    }
}

/// As `decode`, for a part of a collection: a list may be empty, and a stream may lack entries or groups.
pub fn decode_part(payload: &[u8], max_bytes: u64) -> Result<Value, Refused> {
    let (content, version) = content(payload)?;
    let (content, true) = foreign::behind_metadata(content, version)? else { return Err(Refused::Content) };
    let mut source = Source::new(content, max_bytes);
    let value = match source.rest.byte()? {
        kind::HASH_EXPIRING_VALKEY if version == VERSION_VALKEY => {
            Value::Hash(collection::hash_expiring_valkey(&mut source)?)
        }
        kind::HASH_EXPIRING_VALKEY.. if version == VERSION_VALKEY => return Err(Refused::Content),
        kind => value(kind, &mut source)?,
    };
    if source.rest.0.is_empty() { Ok(value) } else { Err(Refused::Content) }
}

/// What a payload holds before its footer, which must be right, and its RDB version.
fn content(payload: &[u8]) -> Result<(&[u8], u16), Refused> {
    let end = payload.len().checked_sub(FOOTER_BYTES).ok_or(Refused::Footer)?;
    let (checked, checksum) = payload.split_at(end + 2);
    let version = u16::from_le_bytes([checked[end], checked[end + 1]]);
    let is_known = version <= VERSION_READ_MAX || version == VERSION_VALKEY;
    // Redis 8 leaves the checksum out of some payloads that it sends to its replicas.
    let is_right = checksum == [0; 8] || CRC64.checksum(checked).to_le_bytes() == checksum;
    if is_known && is_right { Ok((&payload[..end], version)) } else { Err(Refused::Footer) }
}

fn value(kind: u8, source: &mut Source<'_>) -> Result<Value, Refused> {
    Ok(match kind {
        kind::STRING => Value::String(source.element()?),
        kind::LIST => Value::List(collection::texts(source)?),
        kind::LIST_ZIPLIST => Value::List(collection::list_ziplist(source)?),
        kind::QUICKLIST_ZIPLISTS => Value::List(collection::quicklist_ziplists(source)?),
        kind::QUICKLIST_LISTPACKS => Value::List(collection::quicklist_listpacks(source)?),
        kind::SET => Value::Set(collection::set(source)?),
        kind::SET_INTSET => Value::Set(collection::set_intset(source)?),
        kind::SET_LISTPACK => Value::Set(collection::set_listpack(source)?),
        kind::SORTED_SET => Value::SortedSet(collection::sorted_set(source)?),
        kind::SORTED_SET_TEXT => Value::SortedSet(collection::sorted_set_text(source)?),
        kind::SORTED_SET_ZIPLIST => Value::SortedSet(collection::sorted_set_ziplist(source)?),
        kind::SORTED_SET_LISTPACK => Value::SortedSet(collection::sorted_set_listpack(source)?),
        kind::HASH => Value::Hash(collection::hash(source)?),
        kind::HASH_ZIPMAP => Value::Hash(collection::hash_zipmap(source)?),
        kind::HASH_ZIPLIST => Value::Hash(collection::hash_ziplist(source)?),
        kind::HASH_LISTPACK => Value::Hash(collection::hash_listpack(source)?),
        kind::HASH_EXPIRING => {
            let first_ms = u64::from_le_bytes(source.rest.array()?);
            Value::Hash(collection::hash_expiring(source, Some(first_ms))?)
        }
        kind::HASH_EXPIRING_RC => Value::Hash(collection::hash_expiring(source, None)?),
        kind::HASH_EXPIRING_LISTPACK => {
            // The earliest expiry time, which the listpack contains too.
            source.rest.take(8)?;
            Value::Hash(collection::hash_expiring_listpack(source)?)
        }
        kind::HASH_EXPIRING_LISTPACK_RC => Value::Hash(collection::hash_expiring_listpack(source)?),
        kind::STREAM_1 => Value::Stream(stream::read(source, stream::Form::First)?),
        kind::STREAM_2 => Value::Stream(stream::read(source, stream::Form::Second)?),
        kind::STREAM_3 => Value::Stream(stream::read(source, stream::Form::Third)?),
        kind::STREAM_4 => Value::Stream(stream::read(source, stream::Form::Fourth)?),
        kind::STREAM_5 => Value::Stream(stream::read(source, stream::Form::Fifth)?),
        kind::MODULE_2 => module::read(source)?,
        kind::HASH_TEMPLATE_LISTPACK | kind::HASH_TEMPLATE => Value::Hash(template::read(kind, source)?),
        _ => return Err(Refused::Content),
    })
}
