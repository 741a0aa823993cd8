//! The library `struct`: numbers and strings in binary formats (inf.puc-rio.br/~roberto/struct).

use super::args::Args;
use super::convert::{self, number_of, truncated};
use super::raised;
use mlua::{Lua, MultiValue, Result, Table, Value};

/// Largest size of an integer, in bytes.
const INTEGER_MAX: usize = 32;
/// Alignment of `!` without a number: that of a double.
const NATIVE_ALIGNMENT: usize = 8;

pub fn library(lua: &Lua) -> Result<Table> {
    let library = lua.create_table()?;
    library.raw_set("pack", lua.create_function(|lua, args: MultiValue| pack(&Args::new(lua, &args)))?)?;
    library
        .raw_set("unpack", lua.create_function(|lua, args: MultiValue| unpack(&Args::new(lua, &args)))?)?;
    library.raw_set("size", lua.create_function(|lua, args: MultiValue| size(&Args::new(lua, &args)))?)?;
    Ok(library)
}

/// A format, read option by option.
struct Format<'a> {
    lua: &'a Lua,
    rest: &'a [u8],
    big_endian: bool,
    /// Values are aligned to their own size, but at most to this.
    alignment: usize,
}

/// One option, with the size of its value.
struct Item {
    option: u8,
    size: usize,
}

impl<'a> Format<'a> {
    fn new(lua: &'a Lua, text: &'a [u8]) -> Format<'a> {
        Format { lua, rest: text, big_endian: false, alignment: 1 }
    }

    fn next(&mut self) -> Result<Option<Item>> {
        let Some((option, rest)) = self.rest.split_first() else { return Ok(None) };
        self.rest = rest;
        let size = match option {
            b'B' | b'b' | b'x' => 1,
            b'H' | b'h' => 2,
            b'L' | b'l' | b'T' | b'd' => 8,
            b'f' => 4,
            b'c' => self.number(1)?,
            b'I' | b'i' => self.number(4)?,
            _ => 0,
        };
        if matches!(option, b'I' | b'i') && size > INTEGER_MAX {
            let text = format!("integral size {size} is larger than limit of {INTEGER_MAX}");
            return Err(raised::at_call(self.lua, text));
        }
        Ok(Some(Item { option: *option, size }))
    }

    /// The number that follows, or `otherwise`.
    fn number(&mut self, otherwise: usize) -> Result<usize> {
        let digits = self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let (number, rest) = self.rest.split_at(digits);
        self.rest = rest;
        if number.is_empty() {
            return Ok(otherwise);
        }
        let number = std::str::from_utf8(number).ok().and_then(|number| number.parse::<i32>().ok());
        number
            .map(|number| number as usize)
            .ok_or_else(|| raised::at_call(self.lua, "integral size overflow"))
    }

    /// Options that set the order of bytes or the alignment.
    fn control(&mut self, option: u8) -> Result<()> {
        match option {
            b' ' => {}
            b'>' => self.big_endian = true,
            b'<' => self.big_endian = false,
            b'!' => {
                self.alignment = self.number(NATIVE_ALIGNMENT)?;
                if !self.alignment.is_power_of_two() {
                    let text = format!("alignment {} is not a power of 2", self.alignment);
                    return Err(raised::at_call(self.lua, text));
                }
            }
            _ => {
                let text = format!("invalid format option '{}'", char::from(option));
                return Err(raised::argument(self.lua, 1, &text));
            }
        }
        Ok(())
    }

    /// Bytes to skip before a value at `position`.
    fn padding(&self, position: usize, item: &Item) -> usize {
        let size = item.size.min(self.alignment);
        match item.option {
            b'c' => 0,
            _ if size <= 1 => 0,
            _ => (size - (position & (size - 1))) & (size - 1),
        }
    }
}

fn pack(args: &Args<'_>) -> Result<Value> {
    let format = args.string(1)?;
    let format = format.as_bytes();
    let mut format = Format::new(args.lua, &format);
    let mut packed = Vec::new();
    let mut number = 2;
    while let Some(item) = format.next()? {
        packed.resize(packed.len() + format.padding(packed.len(), &item), 0);
        match item.option {
            b'b' | b'B' | b'h' | b'H' | b'l' | b'L' | b'T' | b'i' | b'I' => {
                put(&mut packed, &integer_bytes(double(args, number)?, item.size), format.big_endian);
                number += 1;
            }
            b'x' => packed.push(0),
            b'f' => {
                put(&mut packed, &(double(args, number)? as f32).to_le_bytes(), format.big_endian);
                number += 1;
            }
            b'd' => {
                put(&mut packed, &double(args, number)?.to_le_bytes(), format.big_endian);
                number += 1;
            }
            b'c' | b's' => {
                let text = match args.get(number) {
                    None => return Err(raised::wrong_type(args.lua, number, "string", Some(&Value::Nil))),
                    Some(_) => args.string(number)?,
                };
                number += 1;
                let size = if item.size == 0 { text.as_bytes().len() } else { item.size };
                let text = text.as_bytes();
                packed.extend_from_slice(
                    text.get(..size).ok_or_else(|| args.wrong(number, "string too short"))?,
                );
                if item.option == b's' {
                    packed.push(0);
                }
            }
            option => format.control(option)?,
        }
    }
    args.lua.create_string(packed).map(Value::String)
}

/// A missing number is nil to this library.
fn double(args: &Args<'_>, number: usize) -> Result<f64> {
    match args.get(number) {
        None => Err(raised::wrong_type(args.lua, number, "number", Some(&Value::Nil))),
        Some(_) => args.number(number),
    }
}

fn put(packed: &mut Vec<u8>, little: &[u8], big_endian: bool) {
    match big_endian {
        true => packed.extend(little.iter().rev()),
        false => packed.extend_from_slice(little),
    }
}

/// The lower bytes of an integer, beginning with the lowest.
fn integer_bytes(number: f64, size: usize) -> Vec<u8> {
    const BEYOND: f64 = 18_446_744_073_709_551_616.0;
    let whole = match number {
        number if number >= BEYOND => 0,
        number if number >= 0.0 => number as u64,
        number => truncated(number) as u64,
    };
    let mut bytes = whole.to_le_bytes().to_vec();
    bytes.resize(size, 0);
    bytes
}

fn unpack(args: &Args<'_>) -> Result<MultiValue> {
    let (format, data) = (args.string(1)?, args.string(2)?);
    let (format, data) = (format.as_bytes(), data.as_bytes());
    let mut format = Format::new(args.lua, &format);
    let start = if args.given(3).is_some() { args.integer(3)? } else { 1 };
    if start == 0 {
        return Err(args.wrong(3, "offset must be 1 or greater"));
    }
    let mut at = usize::try_from(start - 1).unwrap_or(usize::MAX);
    let mut values: Vec<Value> = Vec::new();
    while let Some(mut item) = format.next()? {
        at = at.saturating_add(format.padding(at, &item));
        let take = |size: usize| data.get(at..at.checked_add(size)?);
        let too_short = || args.wrong(2, "data string too short");
        let bytes = take(item.size).ok_or_else(too_short)?;
        match item.option {
            b'b' | b'B' | b'h' | b'H' | b'l' | b'L' | b'T' | b'i' | b'I' => {
                let signed = item.option.is_ascii_lowercase();
                values.push(Value::Number(integer_of(&ordered(bytes, format.big_endian), signed)));
            }
            b'x' => {}
            b'f' | b'd' => values.push(Value::Number(float_of(&ordered(bytes, format.big_endian)))),
            b'c' => {
                if item.size == 0 {
                    let size = values.pop().and_then(|value| number_of(&value));
                    let missing = || raised::at_call(args.lua, "format 'c0' needs a previous size");
                    item.size = truncated(size.ok_or_else(missing)?) as usize;
                }
                values.push(convert::text(args.lua, take(item.size).ok_or_else(too_short)?)?);
            }
            b's' => {
                let end = memchr::memchr(0, &data[at..]);
                let end = end.ok_or_else(|| raised::at_call(args.lua, "unfinished string in data"))?;
                values.push(convert::text(args.lua, &data[at..at + end])?);
                item.size = end + 1;
            }
            option => format.control(option)?,
        }
        at += item.size;
    }
    values.push(Value::Number((at + 1) as f64));
    Ok(MultiValue::from_vec(values))
}

/// The bytes with the lowest first.
fn ordered(bytes: &[u8], big_endian: bool) -> Vec<u8> {
    match big_endian {
        true => bytes.iter().rev().copied().collect(),
        false => bytes.to_vec(),
    }
}

/// Of more than eight bytes only the lowest eight count.
fn integer_of(little: &[u8], signed: bool) -> f64 {
    let mut whole = [0; 8];
    let size = little.len().min(8);
    whole[..size].copy_from_slice(&little[..size]);
    let whole = u64::from_le_bytes(whole);
    if !signed || size == 0 {
        return whole as f64;
    }
    let unused = 64 - 8 * size as u32;
    ((whole << unused) as i64 >> unused) as f64
}

fn float_of(little: &[u8]) -> f64 {
    match <[u8; 4]>::try_from(little) {
        Ok(bytes) => f64::from(f32::from_le_bytes(bytes)),
        Err(_) => f64::from_le_bytes(little.try_into().expect("a float has four or eight bytes")),
    }
}

fn size(args: &Args<'_>) -> Result<f64> {
    let format = args.string(1)?;
    let format = format.as_bytes();
    let mut format = Format::new(args.lua, &format);
    let mut total = 0;
    while let Some(item) = format.next()? {
        total += format.padding(total, &item) + item.size;
        match item.option {
            b's' => return Err(args.wrong(1, "option 's' has no fixed size")),
            b'c' if item.size == 0 => return Err(args.wrong(1, "option 'c0' has no fixed size")),
            option if !option.is_ascii_alphanumeric() => format.control(option)?,
            _ => {}
        }
    }
    Ok(total as f64)
}
