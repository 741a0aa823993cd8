//! The library `cmsgpack`: MessagePack as lua-cmsgpack 0.4 reads and writes it, without the later types for binary
//! data and extensions.

use super::args::Args;
use super::convert::{list_extent, number_of, truncated};
use super::raised::at_call;
use super::state::RunState;
use mlua::{Error, Lua, MultiValue, Result, Table, Value};
use std::rc::Rc;

/// Tables below this many others are written as nil.
const PACKED_DEPTH: usize = 16;
/// Reading calls itself.
const UNPACKED_DEPTH: usize = 1_000;

pub fn library(lua: &Lua, state: &Rc<RunState>) -> Result<Table> {
    let library = lua.create_table()?;
    let own = state.clone();
    let pack = move |lua: &Lua, args: MultiValue| {
        if args.is_empty() {
            return Err(Args::new(lua, &args).wrong(0, "MessagePack pack needs input."));
        }
        let mut out = Vec::new();
        args.iter().try_for_each(|value| put(&own, value, PACKED_DEPTH, &mut out))?;
        lua.create_string(out)
    };
    library.raw_set("pack", lua.create_function(pack)?)?;
    let own = state.clone();
    let unpack = move |lua: &Lua, args: MultiValue| read(&own, &Args::new(lua, &args), 0, 0);
    library.raw_set("unpack", lua.create_function(unpack)?)?;
    let own = state.clone();
    let unpack_one = move |lua: &Lua, args: MultiValue| {
        let args = Args::new(lua, &args);
        read(&own, &args, 1, offset(&args, 2)?)
    };
    library.raw_set("unpack_one", lua.create_function(unpack_one)?)?;
    let own = state.clone();
    let unpack_limit = move |lua: &Lua, args: MultiValue| {
        let args = Args::new(lua, &args);
        read(&own, &args, args.integer(2)?, offset(&args, 3)?)
    };
    library.raw_set("unpack_limit", lua.create_function(unpack_limit)?)?;
    library.raw_set("_NAME", "cmsgpack")?;
    library.raw_set("_VERSION", "lua-cmsgpack 0.4.0")?;
    library.raw_set("_COPYRIGHT", "Copyright (C) 2012, Salvatore Sanfilippo")?;
    library.raw_set("_DESCRIPTION", "MessagePack C implementation for Lua")?;
    Ok(library)
}

fn offset(args: &Args<'_>, number: usize) -> Result<i64> {
    if args.given(number).is_some() { args.integer(number) } else { Ok(0) }
}

fn put(state: &RunState, value: &Value, depth: usize, out: &mut Vec<u8>) -> Result<()> {
    state.made(out.len())?;
    match value {
        Value::String(text) => {
            let text = text.as_bytes();
            put_length(out, text.len(), (0xa0, 32), &[0xd9, 0xda, 0xdb]);
            out.extend_from_slice(&text);
        }
        Value::Boolean(truth) => out.push(if *truth { 0xc3 } else { 0xc2 }),
        Value::Integer(_) | Value::Number(_) => put_number(number_of(value).unwrap_or_default(), out),
        Value::Table(table) if depth > 0 => match array_length(table)? {
            Some(length) => {
                put_length(out, length, (0x90, 16), &[0xdc, 0xdd]);
                for index in 1..=length {
                    put(state, &table.raw_get(index)?, depth - 1, out)?;
                }
            }
            None => {
                let count = table.pairs::<Value, Value>().count();
                put_length(out, count, (0x80, 16), &[0xde, 0xdf]);
                for pair in table.pairs::<Value, Value>() {
                    let (key, value) = pair?;
                    put(state, &key, depth - 1, out)?;
                    put(state, &value, depth - 1, out)?;
                }
            }
        },
        _ => out.push(0xc0),
    }
    Ok(())
}

/// A length: in the byte `small` if it is below its limit, else behind one of `kinds`, whose last two have lengths of two
/// and four bytes.
fn put_length(out: &mut Vec<u8>, length: usize, (small, limit): (u8, usize), kinds: &[u8]) {
    let (four, two) = (kinds[kinds.len() - 1], kinds[kinds.len() - 2]);
    match length {
        length if length < limit => out.push(small | length as u8),
        0..=0xff if kinds.len() == 3 => out.extend_from_slice(&[kinds[0], length as u8]),
        0..=0xffff => {
            out.push(two);
            out.extend_from_slice(&(length as u16).to_be_bytes());
        }
        length => {
            out.push(four);
            out.extend_from_slice(&(length as u32).to_be_bytes());
        }
    }
}

fn put_number(number: f64, out: &mut Vec<u8>) {
    let whole = truncated(number);
    if whole as f64 != number || whole == i64::MAX {
        let short = number as f32;
        if f64::from(short) == number {
            out.push(0xca);
            out.extend_from_slice(&short.to_be_bytes());
        } else {
            out.push(0xcb);
            out.extend_from_slice(&number.to_be_bytes());
        }
        return;
    }
    // The shortest form that holds the number: its kind, and how many of the lowest bytes follow.
    let (kind, bytes) = match whole {
        -32..=127 => (None, 1),
        128..=0xff => (Some(0xcc), 1),
        0x100..=0xffff => (Some(0xcd), 2),
        0x1_0000..=0xffff_ffff => (Some(0xce), 4),
        0x1_0000_0000.. => (Some(0xcf), 8),
        -0x80..-32 => (Some(0xd0), 1),
        -0x8000..-0x80 => (Some(0xd1), 2),
        -0x8000_0000..-0x8000 => (Some(0xd2), 4),
        _ => (Some(0xd3), 8),
    };
    out.extend(kind);
    out.extend_from_slice(&whole.to_be_bytes()[8 - bytes..]);
}

/// The length of a table whose keys are 1, 2 and so on.
fn array_length(table: &Table) -> Result<Option<usize>> {
    let extent = list_extent(table)?;
    Ok(extent.filter(|(length, items)| length == items).map(|(length, _)| length as usize))
}

/// Reads `limit` values, or with neither limit nor offset all of them. Unless it is all, the offset behind the last one
/// comes first, or -1 at the end.
fn read(state: &RunState, args: &Args<'_>, limit: i64, offset: i64) -> Result<MultiValue> {
    let text = args.string(1)?;
    let text = text.as_bytes();
    let length = text.len();
    if offset < 0 || limit < 0 {
        let error = format!("Invalid request to unpack with offset of {offset} and limit of {length}.");
        return Err(at_call(args.lua, error));
    }
    let Some(rest) = text.get(offset as usize..) else {
        let error = format!("Start offset {offset} greater than input length {length}.");
        return Err(at_call(args.lua, error));
    };
    let all = limit == 0 && offset == 0;
    let mut reader = Reader { lua: args.lua, state, rest };
    let mut values = Vec::new();
    while !reader.rest.is_empty() && (all || (values.len() as i64) < limit) {
        values.push(reader.value(UNPACKED_DEPTH)?);
    }
    if !all {
        let end = if reader.rest.is_empty() { -1.0 } else { (length - reader.rest.len()) as f64 };
        values.insert(0, Value::Number(end));
    }
    Ok(MultiValue::from_vec(values))
}

struct Reader<'a> {
    lua: &'a Lua,
    state: &'a RunState,
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    fn take(&mut self, count: usize) -> Result<&'a [u8]> {
        let missing = || at_call(self.lua, "Missing bytes in input.");
        let (taken, rest) = self.rest.split_at_checked(count).ok_or_else(missing)?;
        self.rest = rest;
        Ok(taken)
    }

    fn unsigned(&mut self, bytes: usize) -> Result<u64> {
        Ok(self.take(bytes)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    fn signed(&mut self, bytes: usize) -> Result<f64> {
        let unused = 64 - 8 * bytes as u32;
        Ok(((self.unsigned(bytes)? << unused) as i64 >> unused) as f64)
    }

    fn value(&mut self, depth: usize) -> Result<Value> {
        self.state.made(0)?;
        let bad = || -> Error { at_call(self.lua, "Bad data format in input.") };
        let depth = depth.checked_sub(1).ok_or_else(bad)?;
        let kind = self.take(1)?[0];
        Ok(match kind {
            0..0x80 => Value::Number(f64::from(kind)),
            0xe0.. => Value::Number(f64::from(kind as i8)),
            0x80..0x90 => self.map(usize::from(kind & 0xf), depth)?,
            0x90..0xa0 => self.array(usize::from(kind & 0xf), depth)?,
            0xa0..0xc0 => self.text(usize::from(kind & 0x1f))?,
            0xc0 => Value::Nil,
            0xc2 | 0xc3 => Value::Boolean(kind == 0xc3),
            0xca => Value::Number(f64::from(f32::from_bits(self.unsigned(4)? as u32))),
            0xcb => Value::Number(f64::from_bits(self.unsigned(8)?)),
            0xcc..=0xcf => Value::Number(self.unsigned(1 << (kind - 0xcc))? as f64),
            0xd0..=0xd3 => Value::Number(self.signed(1 << (kind - 0xd0))?),
            0xd9..=0xdb => {
                let length = self.unsigned(1 << (kind - 0xd9))?;
                self.text(length as usize)?
            }
            0xdc | 0xdd => {
                let length = self.unsigned(if kind == 0xdc { 2 } else { 4 })?;
                self.array(length as usize, depth)?
            }
            0xde | 0xdf => {
                let length = self.unsigned(if kind == 0xde { 2 } else { 4 })?;
                self.map(length as usize, depth)?
            }
            _ => return Err(at_call(self.lua, "Bad data format in input.")),
        })
    }

    fn text(&mut self, length: usize) -> Result<Value> {
        self.lua.create_string(self.take(length)?).map(Value::String)
    }

    fn array(&mut self, length: usize, depth: usize) -> Result<Value> {
        let table = self.lua.create_table()?;
        for index in 1..=length {
            table.raw_set(index, self.value(depth)?)?;
        }
        Ok(Value::Table(table))
    }

    fn map(&mut self, length: usize, depth: usize) -> Result<Value> {
        let table = self.lua.create_table()?;
        for _ in 0..length {
            let key = self.value(depth)?;
            table.raw_set(key, self.value(depth)?)?;
        }
        Ok(Value::Table(table))
    }
}
