//! A library of functions as plain data: its source with the metadata in the first line, and the functions that it
//! registers.

use super::source::{Flags, Sha, words};
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::util::quoted;

/// The source of a library, with the metadata in its first line.
#[derive(Clone, Debug)]
pub struct Source {
    pub name: String,
    pub code: Bytes,
    pub(super) sha: Sha,
    /// Where the text for Lua begins: at the end of the first line, so that lines are counted as in `code`.
    pub(super) lua_from: usize,
}

impl Source {
    /// # Errors
    /// The first line is not as Redis wants it.
    pub fn new(code: Bytes) -> Result<Source, ClientError> {
        let invalid = || ClientError::fixed("ERR Invalid library metadata");
        if !code.starts_with(b"#!") {
            return Err(ClientError::fixed("ERR Missing library metadata"));
        }
        let lua_from = memchr::memchr(b'\n', &code).ok_or_else(invalid)?;
        let words = words(&code[..lua_from]).ok_or_else(invalid)?;
        let mut name = None;
        for word in &words[1..] {
            let given = word.get(..5).filter(|key| key.eq_ignore_ascii_case(b"name=")).map(|_| &word[5..]);
            match given {
                None => return Err(quoting("Invalid metadata value given: ", word, "")),
                Some(_) if name.is_some() => {
                    let text = "ERR Invalid metadata value, name argument was given multiple times";
                    return Err(ClientError::fixed(text));
                }
                given => name = given,
            }
        }
        let name = name.ok_or(ClientError::fixed("ERR Library name was not given"))?;
        let engine = &words[0][2..];
        if !is_name(name) {
            return Err(ClientError::new(format!("ERR {BAD_NAME}")));
        }
        if !engine.eq_ignore_ascii_case(b"lua") {
            return Err(quoting("Engine '", engine, "' not found"));
        }
        let name = String::from_utf8_lossy(name).into_owned();
        Ok(Source { name, sha: Sha::of(&code), code, lua_from })
    }
}

/// For names of libraries, and of functions.
pub(super) const BAD_NAME: &str = "Library names can only contain letters, numbers, or underscores(_) and must be at least one character long";

fn is_name(name: &[u8]) -> bool {
    !name.is_empty() && name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_')
}

pub(super) fn quoting(before: &str, text: &[u8], after: &str) -> ClientError {
    ClientError::new(format!("ERR {before}{}{after}", quoted(text)))
}

/// A function as its library has registered it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Function {
    pub name: String,
    pub description: Option<Bytes>,
    pub flags: Flags,
}

#[derive(Clone, Debug)]
pub struct Library {
    pub source: Source,
    pub functions: Vec<Function>,
}
