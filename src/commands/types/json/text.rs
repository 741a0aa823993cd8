//! Finds values in the stored text of a document, without building a tree.
//!
//! The text is what `parse` writes: valid JSON without blanks or repeated names, in which each string and each
//! number has only one spelling. So equal scalars have equal bytes.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::io::Write;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Type {
    Null,
    Boolean,
    Number,
    String,
    Array,
    Object,
}

impl Type {
    /// The type of the value with which `text` begins.
    pub fn of(text: &[u8]) -> Type {
        match text.first() {
            Some(b'{') => Type::Object,
            Some(b'[') => Type::Array,
            Some(b'"') => Type::String,
            Some(b't' | b'f') => Type::Boolean,
            Some(b'n') | None => Type::Null,
            Some(_) => Type::Number,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Type::Null => "null",
            Type::Boolean => "boolean",
            Type::Number => "number",
            Type::String => "string",
            Type::Array => "array",
            Type::Object => "object",
        }
    }
}

/// Redis's name for the type of a value. It tells integers from other numbers.
pub fn type_name(value: &[u8]) -> &'static str {
    match Number::of(value) {
        Some(Number::Integer(_)) => "integer",
        _ => Type::of(value).name(),
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Number {
    /// An `i64` or a `u64`.
    Integer(i128),
    /// Always finite.
    Float(f64),
}

impl Number {
    pub fn of(value: &[u8]) -> Option<Number> {
        let digits = str::from_utf8((Type::of(value) == Type::Number).then_some(value)?).ok()?;
        digits.parse().map(Number::Integer).or_else(|_| digits.parse().map(Number::Float)).ok()
    }

    pub fn to_f64(self) -> f64 {
        match self {
            Number::Integer(integer) => integer as f64,
            Number::Float(float) => float,
        }
    }

    /// Exact, also where an integer has more digits than a float.
    pub fn compare(self, other: Number) -> Ordering {
        let whole = |number| match number {
            Number::Integer(integer) => integer,
            Number::Float(float) => float as i128,
        };
        let roughly = self.to_f64().partial_cmp(&other.to_f64()).expect("numbers are finite");
        roughly.then_with(|| whole(self).cmp(&whole(other)))
    }

    /// Appends it as Redis does: a float has the fewest digits that identify it, and a point or an exponent.
    pub fn put(self, out: &mut Vec<u8>) {
        let written = match self {
            Number::Integer(integer) => write!(out, "{integer}"),
            // Only here would Rust use an exponent and Redis none.
            Number::Float(float) if (1e-5..1e-4).contains(&float.abs()) => write!(out, "{float}"),
            Number::Float(float) => write!(out, "{float:?}"),
        };
        written.expect("a vector takes everything");
    }
}

/// Where the value that begins at `start` ends.
pub fn end_of(text: &[u8], start: usize) -> usize {
    let (mut at, mut depth) = (start, 0_usize);
    while let Some(byte) = text.get(at) {
        at += 1;
        match byte {
            b'"' => at = string_end(text, at - 1),
            b'[' | b'{' => depth += 1,
            b']' | b'}' | b',' if depth == 0 => return at - 1,
            b']' | b'}' => depth -= 1,
            _ => continue,
        }
        if depth == 0 {
            return at;
        }
    }
    text.len()
}

fn string_end(text: &[u8], start: usize) -> usize {
    let mut at = start + 1;
    while let Some(found) = text.get(at..).and_then(|rest| memchr::memchr2(b'"', b'\\', rest)) {
        at += found + 1;
        if text[at - 1] == b'"' {
            return at;
        }
        at += 1;
    }
    text.len()
}

/// An element of an array, or a member of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Child {
    /// Where the member's name begins. For an element, that is `start`.
    pub name_start: usize,
    /// Where the value begins.
    pub start: usize,
}

impl Child {
    /// The member's name with its quotes; empty for an element.
    pub fn name<'t>(&self, text: &'t [u8]) -> &'t [u8] {
        text.get(self.name_start..self.start.saturating_sub(1)).unwrap_or_default()
    }

    pub fn value<'t>(&self, text: &'t [u8]) -> &'t [u8] {
        &text[self.start..end_of(text, self.start)]
    }
}

/// The children of the value that begins at `start`; none for a scalar. A child is passed over only when the
/// next one is asked for.
pub fn children(text: &[u8], start: usize) -> impl Iterator<Item = Child> + '_ {
    let kind = Type::of(&text[start..]);
    let has_some =
        matches!(kind, Type::Array | Type::Object) && !matches!(text.get(start + 1), Some(b']' | b'}'));
    let mut last: Option<Child> = None;
    std::iter::from_fn(move || {
        let name_start = match last {
            None => has_some.then_some(start + 1)?,
            Some(last) => Some(end_of(text, last.start)).filter(|end| text.get(*end) == Some(&b','))? + 1,
        };
        let start = if kind == Type::Object { string_end(text, name_start) + 1 } else { name_start };
        last = Some(Child { name_start, start });
        last
    })
}

/// How deep arrays and objects nest in a value; 0 for a scalar.
pub fn depth(value: &[u8]) -> usize {
    let (mut depth, mut deepest) = (0_usize, 0);
    for token in tokens(value) {
        match token {
            b"[" | b"{" => depth += 1,
            b"]" | b"}" => depth = depth.saturating_sub(1),
            _ => {}
        }
        deepest = deepest.max(depth);
    }
    deepest
}

/// The brackets, commas, colons and scalars of a value.
pub fn tokens(mut rest: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let len = if b"[]{},:".contains(rest.first()?) { 1 } else { end_of(rest, 0) };
        rest.split_off(..len)
    })
}

const ESCAPES: [(u8, u8); 7] =
    [(b'"', b'"'), (b'\\', b'\\'), (8, b'b'), (12, b'f'), (b'\n', b'n'), (b'\r', b'r'), (b'\t', b't')];

/// The byte that a backslash and this letter stand for.
pub fn unescaped(letter: u8) -> Option<u8> {
    ESCAPES.iter().find(|(_, known)| *known == letter).map(|(byte, _)| *byte)
}

/// Appends characters of a string, without quotes.
pub fn put_escaped(characters: &[u8], out: &mut Vec<u8>) {
    for &byte in characters {
        match ESCAPES.iter().find(|(known, _)| *known == byte) {
            Some((_, letter)) => out.extend_from_slice(&[b'\\', *letter]),
            None if byte < b' ' => out.extend_from_slice(format!("\\u{byte:04x}").as_bytes()),
            None => out.push(byte),
        }
    }
}

pub fn quoted(characters: &[u8]) -> Vec<u8> {
    let mut out = vec![b'"'];
    put_escaped(characters, &mut out);
    out.push(b'"');
    out
}

/// The characters of a string, which is given with its quotes.
pub fn unquoted(string: &[u8]) -> Cow<'_, [u8]> {
    let inside = string.get(1..string.len().saturating_sub(1)).unwrap_or_default();
    if !inside.contains(&b'\\') {
        return Cow::Borrowed(inside);
    }
    let (mut out, mut bytes) = (Vec::with_capacity(inside.len()), inside.iter().copied());
    while let Some(byte) = bytes.next() {
        out.push(match byte {
            b'\\' => bytes.next().and_then(unescaped).unwrap_or_else(|| {
                // Only control characters are stored as `\u` and four digits.
                let digits = bytes.by_ref().take(4).filter_map(|digit| char::from(digit).to_digit(16));
                digits.fold(0, |code, digit| code << 4 | digit) as u8
            }),
            byte => byte,
        });
    }
    Cow::Owned(out)
}

/// What JSON.GET puts between the tokens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Layout<'a> {
    pub indent: &'a [u8],
    pub newline: &'a [u8],
    pub space: &'a [u8],
}

impl Layout<'_> {
    pub fn bytes(&self) -> usize {
        self.indent.len() + self.newline.len() + self.space.len()
    }

    /// None if the result would be longer than `max_bytes`.
    pub fn apply(&self, value: &[u8], max_bytes: usize) -> Option<Vec<u8>> {
        let (mut out, mut depth, mut last) = (Vec::new(), 0_usize, &b""[..]);
        for token in tokens(value) {
            let (was_opened, closes) = (matches!(last, b"[" | b"{"), matches!(token, b"]" | b"}"));
            depth = (depth + usize::from(was_opened)).saturating_sub(usize::from(closes));
            if last == b"," || was_opened != closes {
                if out.len() + depth * self.indent.len() > max_bytes {
                    return None;
                }
                out.extend_from_slice(self.newline);
                (0..depth).for_each(|_| out.extend_from_slice(self.indent));
            } else if last == b":" {
                out.extend_from_slice(self.space);
            }
            out.extend_from_slice(token);
            last = token;
        }
        (out.len() <= max_bytes).then_some(out)
    }
}
