//! Values of Lua as JSON.

use super::{ARRAY_MARK, Config, DEPTH_MAX, Invalid};
use crate::script::convert::{list_extent, number_of};
use crate::script::raised::{at_call, type_name};
use crate::script::state::RunState;
use haypile_base::resp::encode::general;
use mlua::{Error, Lua, LuaString, Result, Table, Value};

pub fn encode(lua: &Lua, state: &RunState, config: Config, value: &Value) -> Result<LuaString> {
    let mut encoder = Encoder { lua, state, config, out: Vec::new() };
    encoder.value(value, 0)?;
    lua.create_string(encoder.out)
}

struct Encoder<'a> {
    lua: &'a Lua,
    state: &'a RunState,
    config: Config,
    out: Vec<u8>,
}

impl Encoder<'_> {
    fn refuse(&self, value: &Value, why: &str) -> Error {
        at_call(self.lua, format!("Cannot serialise {}: {why}", type_name(value)))
    }

    fn value(&mut self, value: &Value, depth: i32) -> Result<()> {
        self.state.made(self.out.len())?;
        match value {
            Value::Nil => self.out.extend_from_slice(b"null"),
            value if *value == Value::NULL => self.out.extend_from_slice(b"null"),
            Value::Boolean(truth) => self.out.extend_from_slice(if *truth { b"true" } else { b"false" }),
            Value::String(text) => self.text(&text.as_bytes()),
            Value::Integer(_) | Value::Number(_) => self.number(value)?,
            Value::Table(table) => self.table(table, depth + 1)?,
            value => return Err(self.refuse(value, "type not supported")),
        }
        Ok(())
    }

    fn number(&mut self, value: &Value) -> Result<()> {
        let number = number_of(value).unwrap_or_default();
        let text = match (number.is_finite(), self.config.encode_invalid) {
            (true, _) | (false, Invalid::Allow) => general(number, self.config.precision),
            (false, Invalid::Null) => "null".to_owned(),
            (false, Invalid::Refuse) => return Err(self.refuse(value, "must not be NaN or Inf")),
        };
        self.out.extend_from_slice(text.as_bytes());
        Ok(())
    }

    fn text(&mut self, text: &[u8]) {
        self.out.push(b'"');
        for byte in text {
            match byte {
                b'"' => self.out.extend_from_slice(b"\\\""),
                b'\\' => self.out.extend_from_slice(b"\\\\"),
                b'/' => self.out.extend_from_slice(b"\\/"),
                0x08 => self.out.extend_from_slice(b"\\b"),
                0x0c => self.out.extend_from_slice(b"\\f"),
                b'\n' => self.out.extend_from_slice(b"\\n"),
                b'\r' => self.out.extend_from_slice(b"\\r"),
                b'\t' => self.out.extend_from_slice(b"\\t"),
                0..0x20 | 0x7f => self.out.extend_from_slice(format!("\\u{byte:04x}").as_bytes()),
                byte => self.out.push(*byte),
            }
        }
        self.out.push(b'"');
    }

    fn table(&mut self, table: &Table, depth: i32) -> Result<()> {
        if depth > self.config.encode_depth.min(DEPTH_MAX) {
            return Err(at_call(self.lua, format!("Cannot serialise, excessive nesting ({depth})")));
        }
        if table.metatable().map_or(Ok(false), |metatable| metatable.raw_get(ARRAY_MARK))? {
            return self.array(table, table.raw_len() as i64, depth);
        }
        match self.array_length(table)? {
            Some(length) => self.array(table, length, depth),
            None => self.object(table, depth),
        }
    }

    /// The length of a table that can be written as an array: all keys are positive integers, and few are missing.
    fn array_length(&self, table: &Table) -> Result<Option<i64>> {
        let Some((length, items)) = list_extent(table)? else { return Ok(None) };
        let ratio = i64::from(self.config.sparse_ratio);
        if ratio > 0 && length > items * ratio && length > i64::from(self.config.sparse_safe) {
            if !self.config.sparse_convert {
                return Err(self.refuse(&Value::Table(table.clone()), "excessively sparse array"));
            }
            return Ok(None);
        }
        Ok(Some(length).filter(|length| *length > 0))
    }

    fn array(&mut self, table: &Table, length: i64, depth: i32) -> Result<()> {
        self.out.push(b'[');
        for index in 1..=length {
            if index > 1 {
                self.out.push(b',');
            }
            self.value(&table.raw_get(index)?, depth)?;
        }
        self.out.push(b']');
        Ok(())
    }

    fn object(&mut self, table: &Table, depth: i32) -> Result<()> {
        self.out.push(b'{');
        for (index, pair) in table.pairs::<Value, Value>().enumerate() {
            let (key, value) = pair?;
            if index > 0 {
                self.out.push(b',');
            }
            match &key {
                Value::String(key) => self.text(&key.as_bytes()),
                Value::Integer(_) | Value::Number(_) => {
                    self.out.push(b'"');
                    self.number(&key)?;
                    self.out.push(b'"');
                }
                key => return Err(self.refuse(key, "table key must be a number or string")),
            }
            self.out.push(b':');
            self.value(&value, depth)?;
        }
        self.out.push(b'}');
        Ok(())
    }
}
