//! What RDB can hold and haypile cannot: arrays, and the values and data of most modules. Names them, and passes over them
//! without holding them in memory.

use super::extent::{self, Step};
use super::module::{self, CHARACTERS};
use super::rest::Source;
use super::{FOOTER_BYTES, Refused, VERSION_VALKEY, kind};
use std::fmt;

/// The longest beginning of a string: a byte and two lengths.
const HEAD_MAX_BYTES: usize = 19;
/// The flag of a class of metadata that a server without its module may drop.
const MAY_BE_DROPPED: u32 = 1;

/// A type of value that haypile does not have.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Type {
    Array,
    /// With the name that TYPE answers.
    Module(String),
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Type::Array => write!(f, "array"),
            Type::Module(name) => write!(f, "{name} (of a module)"),
        }
    }
}

/// The type of the value in a payload, if haypile does not have it. Does not check the rest of the payload.
pub fn type_of(payload: &[u8]) -> Option<Type> {
    let (content, footer) = payload.split_at_checked(payload.len().checked_sub(FOOTER_BYTES)?)?;
    let version = u16::from_le_bytes([footer[0], footer[1]]);
    let (&kind, value) = behind_metadata(content, version).ok()?.0.split_first()?;
    match kind {
        kind::ARRAY if (14..VERSION_VALKEY).contains(&version) => Some(Type::Array),
        kind::MODULE | kind::MODULE_2 => {
            let id = Source::new(value, 0).length().ok().filter(|id| *id > u64::from(u32::MAX))?;
            (kind == kind::MODULE || !module::is_known(id)).then(|| Type::Module(module_name(id)))
        }
        _ => None,
    }
}

/// The content of a payload without the metadata that modules have attached to its key, and whether they all allow
/// that it is dropped.
pub fn behind_metadata(content: &[u8], version: u16) -> Result<(&[u8], bool), Refused> {
    if content.first() != Some(&kind::KEY_METADATA) || !(13..VERSION_VALKEY).contains(&version) {
        return Ok((content, true));
    }
    let (mut source, mut may_be_dropped) = (Source::new(&content[1..], 0), true);
    for _ in 0..source.length()? {
        may_be_dropped &= required_class(source.rest.array()?).is_none();
        let mut skip = Skip::module();
        let passed = skip.pass(source.rest.0)?;
        if !skip.is_done() {
            return Err(Refused::Content);
        }
        source.rest.take(passed as u64)?;
    }
    Ok((source.rest.0, may_be_dropped))
}

/// The name of a class of metadata, unless a server without its module may drop it. Four characters stand above five
/// bits of version and three of flags.
pub fn required_class(bytes: [u8; 4]) -> Option<String> {
    let class = u32::from_le_bytes(bytes);
    (class & MAY_BE_DROPPED == 0).then(|| name(u64::from(class >> 8), 4))
}

/// The name of a module's type: nine characters above ten bits of version.
pub fn module_name(id: u64) -> String {
    name(id >> 10, 9)
}

fn name(bits: u64, characters: u32) -> String {
    (0..characters).rev().map(|at| char::from(CHARACTERS[(bits >> (6 * at) & 63) as usize])).collect()
}

/// Passes over a value while it is being received.
#[derive(Debug)]
pub struct Skip {
    next: Next,
    /// Bytes to be passed before `next`.
    bytes_left: u64,
    /// Elements of an array that have not begun.
    elements_left: u64,
    /// How many fields of a module were other than the number 0.
    filled_fields: u64,
}

#[derive(Clone, Copy, Debug)]
enum Next {
    /// The type of a module's next field, or 0 at the end.
    Opcode,
    Field(Step),
    Length,
    HasInsertIndex,
    InsertIndex,
    Index,
    Tag,
    Element(Step),
    End,
}

impl Skip {
    /// For what stands behind the id of a module, or behind a class of metadata.
    pub fn module() -> Skip {
        Skip { next: Next::Opcode, bytes_left: 0, elements_left: 0, filled_fields: 0 }
    }

    pub fn array() -> Skip {
        Skip { next: Next::Length, ..Skip::module() }
    }

    pub fn is_done(&self) -> bool {
        matches!(self.next, Next::End) && self.bytes_left == 0
    }

    /// Internal: whether a module's auxiliary record had anything but counts of 0. Its first field is Redis's own, and says
    /// when it is loaded.
    #[doc(hidden)]
    pub fn has_passed_content(&self) -> bool {
        self.filled_fields > 1
    }

    /// Returns how many of these bytes it has passed. The others must be given again.
    pub fn pass(&mut self, bytes: &[u8]) -> Result<usize, Refused> {
        let mut at = 0;
        loop {
            let passed = self.bytes_left.min((bytes.len() - at) as u64);
            self.bytes_left -= passed;
            at += passed as usize;
            let step = match self.next {
                _ if self.bytes_left > 0 => return Ok(at),
                Next::End => return Ok(at),
                Next::Field(step) | Next::Element(step) => step,
                _ => Step::Number,
            };
            let rest = &bytes[at..];
            let size = extent::size(step, rest)?;
            if size > rest.len() as u64 && rest.len() < HEAD_MAX_BYTES {
                return Ok(at);
            }
            self.next = self.following(rest)?;
            self.bytes_left = size;
        }
    }

    /// What follows the part with which `rest` begins.
    fn following(&mut self, rest: &[u8]) -> Result<Next, Refused> {
        let number = || Source::new(rest, 0).length();
        Ok(match self.next {
            Next::Opcode => match number()? {
                0 => Next::End,
                1 | 2 => Next::Field(Step::Number),
                3 => Next::Field(Step::Bytes(4)),
                4 => Next::Field(Step::Bytes(8)),
                5 => Next::Field(Step::Text),
                _ => return Err(Refused::Content),
            },
            Next::Field(step) => {
                self.filled_fields += u64::from(!matches!(step, Step::Number) || number()? != 0);
                Next::Opcode
            }
            Next::Length => {
                self.elements_left = number()?;
                Next::HasInsertIndex
            }
            Next::HasInsertIndex => match number()? {
                0 => self.element(),
                1 => Next::InsertIndex,
                _ => return Err(Refused::Content),
            },
            Next::InsertIndex | Next::Element(_) => self.element(),
            Next::Index => Next::Tag,
            // Long and short strings; integers and doubles.
            Next::Tag => match number()? {
                0 | 3 => Next::Element(Step::Text),
                1 | 2 => Next::Element(Step::Bytes(8)),
                _ => return Err(Refused::Content),
            },
            Next::End => Next::End,
        })
    }

    fn element(&mut self) -> Next {
        let Some(left) = self.elements_left.checked_sub(1) else { return Next::End };
        self.elements_left = left;
        Next::Index
    }
}
