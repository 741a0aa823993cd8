//! Hashes with templates, from RDB 15 on: the names of the fields stand apart from their values.
//!
//! A payload has the names before the values. A file has each list of names once, and its hashes refer to it by a number.

use super::collection::{Texts, owned_texts};
use super::rest::Source;
use super::{HashField, Refused, collection, kind, listpack};
use std::borrow::Cow;
use std::collections::HashMap;

/// How the names stand in a payload.
const NAMES_IN_LISTPACK: u64 = 0;
const NAMES_ONE_BY_ONE: u64 = 1;
/// Memory that a name takes beside its bytes.
const NAME_BYTES: u64 = 48;

/// Reads a hash that has its own template.
pub fn read(kind: u8, source: &mut Source<'_>) -> Result<Vec<HashField>, Refused> {
    let names = match source.length()? {
        NAMES_IN_LISTPACK => {
            let blob = source.text()?;
            owned_texts(source, listpack::open(&blob)?)?
        }
        NAMES_ONE_BY_ONE => collection::texts(source)?,
        _ => return Err(Refused::Content),
    };
    let values = match kind {
        kind::HASH_TEMPLATE_LISTPACK => packed_values(source)?.1,
        _ => values(source, names.len())?,
    };
    fields(source, &names, values)
}

/// The templates of a file.
#[derive(Debug, Default)]
pub struct Templates {
    names: HashMap<u64, Texts>,
    bytes: u64,
}

impl Templates {
    /// Reads a template: its number and its names. All together may take `max_bytes` of memory.
    pub fn add(&mut self, source: &mut Source<'_>, max_bytes: u64) -> Result<(), Refused> {
        let (number, names) = (source.length()?, collection::texts(source)?);
        self.bytes += names.iter().map(|name| name.len() as u64 + NAME_BYTES).sum::<u64>();
        if self.bytes > max_bytes {
            return Err(Refused::TooLong);
        }
        self.names.insert(number, names).map_or(Ok(()), |_| Err(Refused::Content))
    }

    pub fn names(&self, number: u64) -> Result<&[Vec<u8>], Refused> {
        self.names.get(&number).map(Vec::as_slice).ok_or(Refused::Content)
    }

    /// Reads a hash that refers to one of them.
    pub fn read(&self, kind: u8, source: &mut Source<'_>) -> Result<Vec<HashField>, Refused> {
        let (number, values) = match kind {
            kind::HASH_REFERRING_LISTPACK => packed_values(source)?,
            _ => {
                let number = source.length()?;
                (number, values(source, self.names(number)?.len())?)
            }
        };
        fields(source, self.names(number)?, values)
    }
}

/// A listpack with the number of a template, and then the values.
fn packed_values(source: &mut Source<'_>) -> Result<(u64, Texts), Refused> {
    let blob = source.text()?;
    let mut items = listpack::open(&blob)?;
    let number = items.next().ok_or(Refused::Content)??.int()?;
    Ok((number.cast_unsigned(), owned_texts(source, items)?))
}

fn values(source: &mut Source<'_>, count: usize) -> Result<Texts, Refused> {
    (0..count).map(|_| source.element()).collect()
}

fn fields(source: &mut Source<'_>, names: &[Vec<u8>], values: Texts) -> Result<Vec<HashField>, Refused> {
    if names.len() != values.len() {
        return Err(Refused::Content);
    }
    let fields = names.iter().zip(values).map(|(name, value)| {
        Ok(HashField { field: source.keep(Cow::Borrowed(name))?, value, expire_ms: None })
    });
    fields.collect::<Result<_, _>>().and_then(collection::differing_fields)
}
