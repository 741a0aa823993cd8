//! Arguments of library functions, checked with the errors of Lua's C interface.

use super::convert::{number_of, truncated};
use super::raised;
use mlua::{Lua, LuaString, MultiValue, Result, Value};

/// Arguments are counted from 1, as in the errors.
pub struct Args<'a> {
    pub lua: &'a Lua,
    pub values: &'a MultiValue,
}

impl<'a> Args<'a> {
    pub fn new(lua: &'a Lua, values: &'a MultiValue) -> Args<'a> {
        Args { lua, values }
    }

    pub fn count(&self) -> usize {
        self.values.len()
    }

    pub fn get(&self, number: usize) -> Option<&'a Value> {
        self.values.get(number - 1)
    }

    /// Argument `number` unless it is missing or nil.
    pub fn given(&self, number: usize) -> Option<&'a Value> {
        self.get(number).filter(|value| !value.is_nil())
    }

    pub fn number(&self, number: usize) -> Result<f64> {
        let given = self.get(number);
        let found = given.and_then(|value| match value {
            Value::String(_) => self.lua.coerce_number(value.clone()).ok().flatten(),
            value => number_of(value),
        });
        found.ok_or_else(|| raised::wrong_type(self.lua, number, "number", given))
    }

    pub fn integer(&self, number: usize) -> Result<i64> {
        self.number(number).map(truncated)
    }

    /// A string, or a number as text.
    pub fn string(&self, number: usize) -> Result<LuaString> {
        let given = self.get(number);
        let found = given.and_then(|value| match value {
            Value::String(text) => Some(text.clone()),
            value => number_of(value).and_then(|_| self.lua.coerce_string(value.clone()).ok().flatten()),
        });
        found.ok_or_else(|| raised::wrong_type(self.lua, number, "string", given))
    }

    /// The error that argument `number` is wrong.
    pub fn wrong(&self, number: usize, what: &str) -> mlua::Error {
        raised::argument(self.lua, number, what)
    }
}
