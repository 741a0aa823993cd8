//! JSON documents and Bloom filters in RDB, where they are values of modules: an id, and then fields, each after
//! its opcode.

use super::rest::Source;
use super::{Refused, Value, put_length, put_text};
use crate::types::bloom::Exported;
use crate::types::bloom::header::{Header, SubFilter};
use crate::types::json::{cbor, parse};
use haypile_base::limits::BLOOM_FILTERS_MAX;
use std::borrow::Cow;

/// The characters of the name in an id, by their six bits.
pub(super) const CHARACTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

/// JSON as text. Every RedisJSON since 2.0 reads it, and so does valkey-json.
const JSON_TEXT: u64 = id(b"ReJSON-RL", 3);
const JSON_CBOR: u64 = id(b"ReJSON-RL", 4);
const BLOOM: u64 = id(b"MBbloom--", 4);

const END: u8 = 0;
const UNSIGNED: u8 = 2;
const DOUBLE: u8 = 4;
const STRING: u8 = 5;

const fn id(name: &[u8; 9], version: u64) -> u64 {
    let (mut id, mut at) = (0, 0);
    while at < name.len() {
        let mut bits = 0;
        while CHARACTERS[bits] != name[at] {
            bits += 1;
        }
        (id, at) = (id << 6 | bits as u64, at + 1);
    }
    id << 10 | version
}

/// Whether values with this id can be read.
pub fn is_known(id: u64) -> bool {
    matches!(id, JSON_TEXT | JSON_CBOR | BLOOM)
}

/// Appends a document, without its type.
pub fn put_json(out: &mut Vec<u8>, text: &[u8]) {
    put_length(out, JSON_TEXT);
    out.push(STRING);
    put_text(out, text);
    out.push(END);
}

/// What stands before, between and behind the bit arrays of a Bloom filter, without its type.
pub fn around_bits(header: &Header) -> Vec<Vec<u8>> {
    let unsigned = |out: &mut Vec<u8>, numbers: &[u64]| {
        for number in numbers {
            out.push(UNSIGNED);
            put_length(out, *number);
        }
    };
    let double =
        |out: &mut Vec<u8>, number: f64| out.extend([DOUBLE].into_iter().chain(number.to_le_bytes()));
    let (mut parts, mut out) = (Vec::new(), Vec::new());
    put_length(&mut out, BLOOM);
    let Header { items, options, expansion, filters } = header;
    unsigned(&mut out, &[*items, filters.len() as u64, (*options).into(), (*expansion).into()]);
    for filter in filters {
        unsigned(&mut out, &[filter.capacity]);
        double(&mut out, filter.error_rate);
        unsigned(&mut out, &[filter.hashes.into()]);
        double(&mut out, filter.bits_per_item);
        unsigned(&mut out, &[filter.bits, 0]);
        out.push(STRING);
        put_length(&mut out, filter.bytes());
        parts.push(std::mem::take(&mut out));
        unsigned(&mut out, &[filter.items]);
    }
    out.push(END);
    parts.push(out);
    parts
}

pub(super) fn put_bloom(out: &mut Vec<u8>, Exported { header, bits }: &Exported) {
    let (mut lens, mut bits) = (header.filters.iter().map(|filter| filter.bytes() as usize), &bits[..]);
    for part in around_bits(header) {
        out.extend_from_slice(&part);
        out.extend_from_slice(lens.next().and_then(|len| bits.split_off(..len)).unwrap_or_default());
    }
}

pub(super) fn read(source: &mut Source<'_>) -> Result<Value, Refused> {
    let json = |text: &[u8]| parse::parse(text).map(Value::Json).map_err(|_| Refused::Content);
    let value = match source.length()? {
        JSON_TEXT => json(&string(source)?)?,
        JSON_CBOR => json(&cbor::to_json(&string(source)?, source.max_bytes).ok_or(Refused::Content)?)?,
        BLOOM => Value::Bloom(bloom(source)?),
        _ => return Err(Refused::Content),
    };
    opcode(source, END).map(|()| value)
}

fn bloom(source: &mut Source<'_>) -> Result<Exported, Refused> {
    let (items, count): (u64, usize) = (unsigned(source)?, unsigned(source)?);
    let (options, expansion) = (unsigned(source)?, unsigned(source)?);
    let (mut filters, mut all_bits) = (Vec::new(), Vec::new());
    for _ in 0..count.min(BLOOM_FILTERS_MAX + 1) {
        let (capacity, error_rate) = (unsigned(source)?, double(source)?);
        let (hashes, bits_per_item) = (unsigned(source)?, double(source)?);
        let (bits, power_of_two): (u64, u64) = (unsigned(source)?, unsigned(source)?);
        let array = string(source)?;
        if power_of_two != 0 || array.len() as u64 != bits / 8 {
            return Err(Refused::Content);
        }
        source.spend(array.len() as u64)?;
        all_bits.extend_from_slice(&array);
        filters.push(SubFilter {
            bits,
            items: unsigned(source)?,
            error_rate,
            bits_per_item,
            hashes,
            capacity,
        });
    }
    let header = Header { items, options, expansion, filters };
    if header.is_valid() { Ok(Exported { header, bits: all_bits }) } else { Err(Refused::Content) }
}

fn opcode(source: &mut Source<'_>, expected: u8) -> Result<(), Refused> {
    if source.length()? == u64::from(expected) { Ok(()) } else { Err(Refused::Content) }
}

fn unsigned<T: TryFrom<u64>>(source: &mut Source<'_>) -> Result<T, Refused> {
    opcode(source, UNSIGNED)?;
    T::try_from(source.length()?).map_err(|_| Refused::Content)
}

fn double(source: &mut Source<'_>) -> Result<f64, Refused> {
    opcode(source, DOUBLE)?;
    source.rest.array().map(f64::from_le_bytes)
}

fn string<'p>(source: &mut Source<'p>) -> Result<Cow<'p, [u8]>, Refused> {
    opcode(source, STRING)?;
    source.text()
}
