//! Errors that functions of the library raise in a script.
//!
//! Rust can raise only `mlua::Error`, which Lua code would see as an object of its own. So `environment.lua` lets
//! `landed` turn it into the value that Redis raises, wherever a script can catch an error.

use mlua::debug::Debug;
use mlua::{Error, Lua, LuaString, Value};

#[derive(Clone, Debug, thiserror::Error)]
pub enum Raised {
    #[error("a text")]
    Text(Vec<u8>),
    /// A table with the text in `err`, as `redis.call` raises it.
    #[error("a table")]
    Table { text: Vec<u8>, from_command: bool },
    /// No value: the script ends.
    #[error("the end of the script")]
    End,
}

impl From<Raised> for Error {
    fn from(raised: Raised) -> Error {
        Error::external(raised)
    }
}

/// An error of the kind that `redis.*` functions raise.
pub fn table(text: &str) -> Error {
    Raised::Table { text: text.as_bytes().to_vec(), from_command: false }.into()
}

/// An error text that begins with the source location of the call, as `luaL_error` raises it.
pub fn at_call(lua: &Lua, text: impl AsRef<[u8]>) -> Error {
    let place = |level| {
        let place = lua.inspect_stack(level, |frame| {
            let source = frame.source();
            Some(format!("{}:{}: ", source.short_src?, frame.current_line()?))
        });
        place.flatten().unwrap_or_default()
    };
    let mut place_of_call = place(1);
    if place_of_call.starts_with("environment:") {
        place_of_call = place(2);
    }
    let mut message = place_of_call.into_bytes();
    message.extend_from_slice(text.as_ref());
    Raised::Text(message).into()
}

/// The error for a wrong argument, as `luaL_argerror` raises it.
pub fn argument(lua: &Lua, number: usize, what: &str) -> Error {
    let name = lua.inspect_stack(0, |frame| frame.names().name.map(|name| name.into_owned()));
    let name = name.flatten().unwrap_or_else(|| "?".to_owned());
    at_call(lua, format!("bad argument #{number} to '{name}' ({what})"))
}

/// The same for an argument of the wrong type.
pub fn wrong_type(lua: &Lua, number: usize, expected: &str, given: Option<&Value>) -> Error {
    let given = given.map_or("no value", type_name);
    argument(lua, number, &format!("{expected} expected, got {given}"))
}

pub fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Integer(_) => "number",
        Value::LightUserData(_) | Value::Error(_) => "userdata",
        value => value.type_name(),
    }
}

/// The value that an error is in Lua.
pub fn landed(lua: &Lua, error: &Error) -> mlua::Result<Value> {
    match error.downcast_ref::<Raised>() {
        Some(Raised::Text(text)) => lua.create_string(text).map(Value::String),
        Some(Raised::Table { text, from_command }) => {
            let table = lua.create_table()?;
            table.raw_set("err", lua.create_string(text)?)?;
            if *from_command {
                table.raw_set("ignore_error_stats_update", true)?;
            }
            Ok(Value::Table(table))
        }
        Some(Raised::End) => Err(Raised::End.into()),
        None => lua.create_string(plain(error)).map(Value::String),
    }
}

/// Removes the source location from a Lua error that was raised in `environment.lua`, such as a stack
/// overflow.
pub fn without_location(lua: &Lua, text: LuaString) -> mlua::Result<Value> {
    let bytes = text.as_bytes();
    let place = bytes.strip_prefix(b"environment:").and_then(|rest| memchr::memmem::find(rest, b": "));
    match place {
        Some(length) => lua.create_string(&bytes[b"environment:".len() + length + 2..]).map(Value::String),
        None => Ok(Value::String(text.clone())),
    }
}

/// The text of an error that Lua itself or mlua has made.
pub fn plain(error: &Error) -> String {
    match error {
        Error::CallbackError { cause, .. } | Error::BadArgument { cause, .. } => plain(cause),
        Error::MemoryError(_) => "not enough memory".to_owned(),
        // mlua adds where it happened.
        Error::RuntimeError(text) => text.split("\nstack traceback:").next().unwrap_or_default().to_owned(),
        error => error.to_string(),
    }
}

/// Source and line of the code of a script.
pub type SourceLine = (String, i64);

/// Where the script is.
pub fn running_at(lua: &Lua) -> Option<SourceLine> {
    let place = |frame: &Debug<'_>| {
        let source = frame.source();
        let is_script = source.what != "C" && source.source.as_deref() != Some("=environment");
        let line = frame.current_line()?;
        is_script.then_some((source.source?.into_owned(), line as i64))
    };
    (0..).map_while(|level| lua.inspect_stack(level, place)).flatten().next()
}

/// Source and line of what has raised the error that is being handled: a function of Lua, or the caller of one of C.
pub fn raised_at(lua: &Lua) -> (Option<String>, i64) {
    // Below this function and its caller in `environment.lua`.
    let mut level = 2;
    let (mut native, mut ours) = (false, false);
    loop {
        let frame = lua.inspect_stack(level, |frame| {
            let (source, line) = (frame.source(), frame.current_line());
            (source.source.map(|source| source.into_owned()), source.what == "C", line)
        });
        let Some((source, is_native, line)) = frame else { return (None, -1) };
        let is_ours = source.as_deref() == Some("=environment");
        // The frame of the caller is gone, or there is none: the engine has called the function.
        if source.as_deref() == Some("=(tail call)") || (ours && is_native) {
            return (None, -1);
        }
        if !is_ours && (native || !is_native) {
            return (source, line.map_or(-1, |line| line as i64));
        }
        native |= is_native;
        ours |= is_ours;
        level += 1;
    }
}
