//! Values as replies: the FORMAT of JSON.GET and JSON.ARRPOP, and JSON.RESP.

use super::{REPLY_TOO_LARGE, number_reply};
use crate::types::json::text::{self, Layout, Number};
use haypile_base::error::ClientError;
use haypile_base::resp::reply::Reply;

/// Making replies is so many times slower than searching.
pub const SLOWER: usize = 16;
pub const WRONG_FORMAT: ClientError = ClientError::fixed("ERR wrong reply format");

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// One text for all matches.
    String,
    /// A text for each match.
    Strings,
    /// Numbers, booleans and null have their types of RESP3; all else is text.
    Expand1,
    /// All values have their types of RESP3.
    Expand,
}

impl Format {
    pub fn named(name: &[u8]) -> Result<Format, ClientError> {
        match &name.to_ascii_uppercase()[..] {
            b"STRING" => Ok(Format::String),
            b"STRINGS" => Ok(Format::Strings),
            b"EXPAND1" => Ok(Format::Expand1),
            b"EXPAND" => Ok(Format::Expand),
            _ => Err(WRONG_FORMAT),
        }
    }

    /// The reply for a value. Its size is taken from `bytes_left`.
    pub fn reply(
        self,
        value: &[u8],
        layout: &Layout<'_>,
        bytes_left: &mut usize,
    ) -> Result<Reply, ClientError> {
        let reply = match self {
            Format::Expand => {
                check_nested(value, *bytes_left).map(|()| expanded(&mut text::tokens(value)))?
            }
            Format::Expand1 if !matches!(value, [b'"' | b'[' | b'{', ..]) => {
                expanded(&mut text::tokens(value))
            }
            _ if *layout == Layout::default() => Some(Reply::copied(value)),
            _ => layout.apply(value, *bytes_left).map(Reply::bulk),
        };
        let reply = reply.ok_or(REPLY_TOO_LARGE)?;
        *bytes_left = bytes_left.checked_sub(reply.about_bytes()).ok_or(REPLY_TOO_LARGE)?;
        Ok(reply)
    }
}

/// A reply takes far more memory than the two bytes that a number may have in an array.
pub fn check_nested(value: &[u8], max_bytes: usize) -> Result<(), ClientError> {
    let fits = text::tokens(value).count() / 2 <= max_bytes / Reply::Nil.about_bytes();
    if fits { Ok(()) } else { Err(REPLY_TOO_LARGE) }
}

/// The first token of the next value or name. None at the end of an array or object.
fn next_value<'v>(tokens: &mut impl Iterator<Item = &'v [u8]>) -> Option<&'v [u8]> {
    tokens.find(|token| !matches!(*token, b"," | b":")).filter(|token| !matches!(*token, b"]" | b"}"))
}

fn scalar(token: &[u8]) -> Reply {
    match token {
        b"null" => Reply::Nil,
        b"true" | b"false" => Reply::Bool(token == b"true"),
        _ => Number::of(token).map_or_else(|| Reply::copied(&text::unquoted(token)), number_reply),
    }
}

fn expanded<'v>(tokens: &mut impl Iterator<Item = &'v [u8]>) -> Option<Reply> {
    Some(match next_value(tokens)? {
        b"[" => Reply::Array(std::iter::from_fn(|| expanded(tokens)).collect()),
        b"{" => Reply::Map(std::iter::from_fn(|| Some((expanded(tokens)?, expanded(tokens)?))).collect()),
        token => scalar(token),
    })
}

/// The next value as JSON.RESP has it.
pub fn nested<'v>(tokens: &mut impl Iterator<Item = &'v [u8]>) -> Option<Reply> {
    Some(match next_value(tokens)? {
        token @ (b"[" | b"{") => {
            let bracket = Reply::Simple(if token == b"[" { "[" } else { "{" });
            Reply::Array([bracket].into_iter().chain(std::iter::from_fn(|| nested(tokens))).collect())
        }
        b"true" => Reply::Simple("true"),
        b"false" => Reply::Simple("false"),
        token => scalar(token),
    })
}
