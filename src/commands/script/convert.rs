//! Replies as values of Lua, and values of Lua as replies, by Redis's rules.

use super::state::RunState;
use haypile_base::resp::encode;
use haypile_base::resp::number::parse_i64;
use haypile_base::util::until_zero;
use mlua::{Error, Lua, LuaString, Result, Table, Value};

/// Nested tables beyond this are an error in the reply: this code calls itself, and tables can contain themselves.
const DEPTH_MAX: usize = 1_000;

/// The value of a complete reply.
pub fn to_lua(lua: &Lua, mut reply: &[u8]) -> Result<Value> {
    value(lua, &mut reply, DEPTH_MAX)
}

/// The highest index and the number of items of a table all of whose keys are positive integers.
pub fn list_extent(table: &Table) -> Result<Option<(i64, i64)>> {
    let (mut length, mut items) = (0, 0);
    for pair in table.pairs::<Value, Value>() {
        match pair?.0 {
            Value::Integer(key @ 1..) => length = length.max(key),
            _ => return Ok(None),
        }
        items += 1;
    }
    Ok(Some((length, items)))
}

fn broken() -> Error {
    Error::runtime("the server's reply is broken")
}

fn value(lua: &Lua, rest: &mut &[u8], depth: usize) -> Result<Value> {
    let depth = depth.checked_sub(1).ok_or_else(broken)?;
    let (kind, line) = take_line(rest).ok_or_else(broken)?;
    let count = || parse_i64(line).ok_or_else(broken);
    Ok(match kind {
        b'+' => named(lua, "ok", text(lua, line)?)?,
        b'-' => named(lua, "err", text(lua, line)?)?,
        b':' => Value::Number(count()? as f64),
        b'$' | b'*' if count()? < 0 => Value::Boolean(false),
        b'$' => text(lua, take_text(rest, count()?).ok_or_else(broken)?)?,
        b'*' | b'>' => {
            let count = count()?;
            let items = lua.create_table_with_capacity(rest.len().min(count as usize), 0)?;
            for index in 1..=count {
                items.raw_set(index, value(lua, rest, depth)?)?;
            }
            Value::Table(items)
        }
        b'_' => Value::Nil,
        b'#' => Value::Boolean(line == b"t"),
        b',' => named(lua, "double", Value::Number(number(line).ok_or_else(broken)?))?,
        b'(' => named(lua, "big_number", text(lua, line)?)?,
        b'=' => {
            let whole = take_text(rest, count()?).ok_or_else(broken)?;
            let (format, content) = whole.split_at_checked(4).ok_or_else(broken)?;
            let verbatim = lua.create_table()?;
            verbatim.raw_set("format", lua.create_string(&format[..3])?)?;
            verbatim.raw_set("string", lua.create_string(content)?)?;
            named(lua, "verbatim_string", Value::Table(verbatim))?
        }
        b'%' | b'~' => {
            let items = lua.create_table()?;
            for _ in 0..count()? {
                let key = value(lua, rest, depth)?;
                let item = if kind == b'%' { value(lua, rest, depth)? } else { Value::Boolean(true) };
                items.raw_set(key, item)?;
            }
            named(lua, if kind == b'%' { "map" } else { "set" }, Value::Table(items))?
        }
        _ => return Err(broken()),
    })
}

pub fn text(lua: &Lua, bytes: &[u8]) -> Result<Value> {
    lua.create_string(bytes).map(Value::String)
}

fn named(lua: &Lua, name: &str, value: Value) -> Result<Value> {
    let table = lua.create_table_with_capacity(0, 1)?;
    table.raw_set(name, value)?;
    Ok(Value::Table(table))
}

fn number(line: &[u8]) -> Option<f64> {
    std::str::from_utf8(line).ok()?.parse().ok()
}

fn take_line<'a>(rest: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let end = memchr::memchr(b'\r', rest)?;
    let (kind, line) = rest[..end].split_first()?;
    *rest = rest.get(end + 2..)?;
    Some((*kind, line))
}

fn take_text<'a>(rest: &mut &'a [u8], len: i64) -> Option<&'a [u8]> {
    let len = usize::try_from(len).ok()?;
    let text = rest.get(..len)?;
    *rest = rest.get(len.checked_add(2)?..)?;
    Some(text)
}

/// The fields that make a table a reply of another kind, in the order in which they are looked for.
pub struct Names([LuaString; 7]);

impl Names {
    pub fn new(lua: &Lua) -> Result<Names> {
        let name = |name| lua.create_string(name);
        Ok(Names([
            name("err")?,
            name("ok")?,
            name("double")?,
            name("big_number")?,
            name("verbatim_string")?,
            name("map")?,
            name("set")?,
        ]))
    }
}

/// How a script's result becomes a reply.
#[derive(Clone, Copy)]
pub struct Protocols<'a> {
    pub state: &'a RunState,
    pub names: &'a Names,
    /// The script has chosen RESP3: its booleans are booleans.
    pub script_resp3: bool,
    pub client_resp3: bool,
}

impl Protocols<'_> {
    /// Appends `value` as a reply.
    pub fn encode(self, value: &Value, out: &mut Vec<u8>) -> Result<()> {
        self.encode_within(value, out, DEPTH_MAX)
    }

    fn encode_within(self, value: &Value, out: &mut Vec<u8>, depth: usize) -> Result<()> {
        self.state.made(out.len())?;
        match value {
            Value::String(text) => encode::bulk(&text.as_bytes(), out),
            Value::Integer(number) => integer(*number, out),
            Value::Number(number) => integer(truncated(*number), out),
            Value::Boolean(truth) => self.boolean(*truth, out),
            Value::Table(table) => match depth.checked_sub(1) {
                Some(depth) => self.table(table, out, depth)?,
                None => error(b"ERR reached lua stack limit", out),
            },
            _ => self.null(out),
        }
        Ok(())
    }

    fn null(self, out: &mut Vec<u8>) {
        out.extend_from_slice(if self.client_resp3 { b"_\r\n" } else { b"$-1\r\n" });
    }

    fn boolean(self, truth: bool, out: &mut Vec<u8>) {
        match (self.script_resp3, self.client_resp3, truth) {
            (true, true, _) => out.extend_from_slice(if truth { b"#t\r\n" } else { b"#f\r\n" }),
            (false, _, false) => self.null(out),
            (true, false, _) | (false, _, true) => integer(i64::from(truth), out),
        }
    }

    fn table(self, table: &Table, out: &mut Vec<u8>, depth: usize) -> Result<()> {
        let [err, ok, double, big_number, verbatim_string, map, set] = &self.names.0;
        if let Value::String(text) = table.raw_get(err)? {
            error(&text.as_bytes(), out);
        } else if let Value::String(text) = table.raw_get(ok)? {
            line(b'+', &text.as_bytes(), out);
        } else if let Some(number) = number_of(&table.raw_get(double)?) {
            self.own_kind(b',', encode::double(number).as_bytes(), out);
        } else if let Value::String(text) = table.raw_get(big_number)? {
            self.own_kind(b'(', &one_line(&text.as_bytes()), out);
        } else if let Some((format, text)) = verbatim(&table.raw_get(verbatim_string)?)? {
            self.verbatim(&format, &text, out);
        } else if let Value::Table(items) = table.raw_get(map)? {
            self.pairs(b'%', &items, out, depth)?;
        } else if let Value::Table(items) = table.raw_get(set)? {
            self.pairs(b'~', &items, out, depth)?;
        } else {
            self.array(table, out, depth)?;
        }
        Ok(())
    }

    /// What has a kind of its own in RESP3 only.
    fn own_kind(self, kind: u8, text: &[u8], out: &mut Vec<u8>) {
        if !self.client_resp3 {
            return encode::bulk(text, out);
        }
        out.push(kind);
        out.extend_from_slice(text);
        out.extend_from_slice(b"\r\n");
    }

    fn verbatim(self, format: &[u8], text: &[u8], out: &mut Vec<u8>) {
        if !self.client_resp3 {
            return encode::bulk(text, out);
        }
        line(b'=', itoa::Buffer::new().format(text.len() + 4).as_bytes(), out);
        out.extend((0..3).map(|at| format.get(at).copied().unwrap_or(b' ')));
        out.push(b':');
        out.extend_from_slice(text);
        out.extend_from_slice(b"\r\n");
    }

    /// The items up to the first hole.
    fn array(self, table: &Table, out: &mut Vec<u8>, depth: usize) -> Result<()> {
        let start = out.len();
        let mut count = 0;
        loop {
            let item: Value = table.raw_get(count + 1)?;
            if item.is_nil() {
                break;
            }
            self.encode_within(&item, out, depth)?;
            count += 1;
        }
        insert_header(b'*', count, start, out);
        Ok(())
    }

    /// A map, or of a set only the keys.
    fn pairs(self, kind: u8, table: &Table, out: &mut Vec<u8>, depth: usize) -> Result<()> {
        let start = out.len();
        let mut count = 0;
        for pair in table.pairs::<Value, Value>() {
            let (key, value) = pair?;
            self.encode_within(&key, out, depth)?;
            if kind == b'%' {
                self.encode_within(&value, out, depth)?;
            }
            count += 1;
        }
        match (kind, self.client_resp3) {
            (kind, true) => insert_header(kind, count, start, out),
            (b'%', false) => insert_header(b'*', 2 * count, start, out),
            (_, false) => insert_header(b'*', count, start, out),
        }
        Ok(())
    }
}

/// Puts the number of items before them, when it is known.
fn insert_header(kind: u8, count: usize, start: usize, out: &mut Vec<u8>) {
    let mut header = Vec::new();
    line(kind, itoa::Buffer::new().format(count).as_bytes(), &mut header);
    out.splice(start..start, header);
}

/// Format and text of a verbatim string.
fn verbatim(value: &Value) -> Result<Option<(Vec<u8>, Vec<u8>)>> {
    let Value::Table(parts) = value else { return Ok(None) };
    Ok(match (parts.raw_get("format")?, parts.raw_get("string")?) {
        (Value::String(format), Value::String(text)) => {
            Some((format.as_bytes().to_vec(), text.as_bytes().to_vec()))
        }
        _ => None,
    })
}

/// A number of Lua, which mlua may have made an integer.
pub fn number_of(value: &Value) -> Option<f64> {
    match value {
        Value::Integer(number) => Some(*number as f64),
        Value::Number(number) => Some(*number),
        _ => None,
    }
}

/// A double as C converts it to `long long`.
pub fn truncated(number: f64) -> i64 {
    const BEYOND: f64 = 9_223_372_036_854_775_808.0;
    if (-BEYOND..BEYOND).contains(&number) { number as i64 } else { i64::MIN }
}

/// A number as the argument of a command: the shortest text that is exact, and no sign before a zero.
pub fn digits(number: f64) -> String {
    match number {
        0.0 => "0".to_owned(),
        _ if number.is_nan() && number.is_sign_negative() => "-nan".to_owned(),
        _ => encode::double(number),
    }
}

fn integer(number: i64, out: &mut Vec<u8>) {
    line(b':', itoa::Buffer::new().format(number).as_bytes(), out);
}

/// Appends an error.
pub fn error(text: &[u8], out: &mut Vec<u8>) {
    line(b'-', text, out);
}

/// Like Redis, which takes these texts for C strings, ends at a zero byte.
fn line(kind: u8, text: &[u8], out: &mut Vec<u8>) {
    let text = until_zero(text);
    out.push(kind);
    out.extend_from_slice(&one_line(text));
    out.extend_from_slice(b"\r\n");
}

fn one_line(text: &[u8]) -> Vec<u8> {
    text.iter().map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { *byte }).collect()
}
