//! Checks a client's JSON, and writes it in the form that is stored (see `text`).

use super::text::{self, Number};
use haypile_base::error::ClientError;
use haypile_base::limits::JSON_DEPTH_MAX;
use std::collections::HashMap;
use std::ops::Range;

/// Up to so many members, comparing all names is quicker than hashing them.
const FEW_MEMBERS: usize = 16;
const ENDS_EARLY: &str = "EOF while parsing a value";

type Parsed<T = ()> = Result<T, &'static str>;

/// The stored form of a JSON text. Of members with one name, the last value stays, in the place of the first.
pub fn parse(input: &[u8]) -> Result<Vec<u8>, ClientError> {
    let mut parser = Parser { input, at: 0, out: Vec::with_capacity(input.len()), members: Vec::new() };
    let parsed = match str::from_utf8(input) {
        Ok(_) => parser.value(0).and_then(|()| parser.token().map_or(Ok(()), |_| Err("trailing characters"))),
        Err(error) => {
            parser.at = error.valid_up_to() + 1;
            Err("invalid unicode code point")
        }
    };
    parsed.map_err(|why| {
        let before = &input[..parser.at.min(input.len())];
        let line = memchr::memchr_iter(b'\n', before).count() + 1;
        let column = before.len() - memchr::memrchr(b'\n', before).map_or(0, |at| at + 1);
        ClientError::new(format!("ERR {why} at line {line} column {column}"))
    })?;
    Ok(parser.out)
}

struct Parser<'i> {
    input: &'i [u8],
    at: usize,
    out: Vec<u8>,
    /// Where in `out` the names and values of the open objects are.
    members: Vec<(Range<usize>, Range<usize>)>,
}

impl Parser<'_> {
    fn byte(&mut self) -> Option<u8> {
        let byte = *self.input.get(self.at)?;
        self.at += 1;
        Some(byte)
    }

    fn pass(&mut self, wanted: impl Fn(&u8) -> bool) -> usize {
        let count = self.input[self.at..].iter().take_while(|byte| wanted(byte)).count();
        self.at += count;
        count
    }

    fn pass_one(&mut self, of: &[u8]) -> bool {
        let is_there = self.input.get(self.at).is_some_and(|byte| of.contains(byte));
        self.at += usize::from(is_there);
        is_there
    }

    fn pass_blanks(&mut self) {
        self.pass(|byte| matches!(byte, b' ' | b'\t' | b'\n' | b'\r'));
    }

    /// The next byte that is no blank.
    fn token(&mut self) -> Option<u8> {
        self.pass_blanks();
        self.byte()
    }

    fn value(&mut self, depth: usize) -> Parsed {
        match self.token().ok_or(ENDS_EARLY)? {
            b'[' | b'{' if depth == JSON_DEPTH_MAX => Err("recursion limit exceeded"),
            b'[' => self.list(*b"[]", "expected `,` or `]`", |parser| parser.value(depth + 1)),
            b'{' => self.object(depth + 1),
            b'"' => self.string(),
            b't' => self.word(b"true"),
            b'f' => self.word(b"false"),
            b'n' => self.word(b"null"),
            b'-' | b'0'..=b'9' => self.number(),
            _ => Err("expected value"),
        }
    }

    fn word(&mut self, word: &[u8]) -> Parsed {
        for letter in &word[1..] {
            if self.byte().ok_or(ENDS_EARLY)? != *letter {
                return Err("expected ident");
            }
        }
        self.out.extend_from_slice(word);
        Ok(())
    }

    /// What stands between two brackets, the first of which has been passed.
    fn list(
        &mut self,
        [open, close]: [u8; 2],
        expected: &'static str,
        mut child: impl FnMut(&mut Self) -> Parsed,
    ) -> Parsed {
        self.out.push(open);
        self.pass_blanks();
        if !self.pass_one(&[close]) {
            loop {
                child(self)?;
                match self.token().ok_or(ENDS_EARLY)? {
                    b',' => self.out.push(b','),
                    byte if byte == close => break,
                    _ => return Err(expected),
                }
            }
        }
        self.out.push(close);
        Ok(())
    }

    fn object(&mut self, depth: usize) -> Parsed {
        let (start, first) = (self.out.len(), self.members.len());
        self.list(*b"{}", "expected `,` or `}`", |parser| {
            let name_start = parser.out.len();
            if parser.token().ok_or(ENDS_EARLY)? != b'"' {
                return Err("key must be a string");
            }
            parser.string()?;
            if parser.token().ok_or(ENDS_EARLY)? != b':' {
                return Err("expected `:`");
            }
            parser.out.push(b':');
            let start = parser.out.len();
            parser.value(depth)?;
            parser.members.push((name_start..start, start..parser.out.len()));
            Ok(())
        })?;
        if let Some(object) = without_repeated_names(&self.out, &self.members[first..]) {
            self.out.truncate(start);
            self.out.extend_from_slice(&object);
        }
        self.members.truncate(first);
        Ok(())
    }

    fn string(&mut self) -> Parsed {
        self.out.push(b'"');
        loop {
            let plain = self.pass(|byte| !matches!(byte, b'"' | b'\\' | ..b' '));
            self.out.extend_from_slice(&self.input[self.at - plain..self.at]);
            match self.byte().ok_or("EOF while parsing a string")? {
                b'"' => break,
                b'\\' => {
                    let character = self.escape()?;
                    text::put_escaped(character.encode_utf8(&mut [0; 4]).as_bytes(), &mut self.out);
                }
                _ => return Err("control character (\\u0000-\\u001F) found while parsing a string"),
            }
        }
        self.out.push(b'"');
        Ok(())
    }

    fn escape(&mut self) -> Parsed<char> {
        const LONE: &str = "lone leading surrogate in hex escape";
        match self.byte().ok_or("EOF while parsing a string")? {
            b'/' => Ok('/'),
            b'u' => {
                let first = self.code_unit()?;
                let is_pair =
                    (0xd800..0xdc00).contains(&first) && self.pass_one(b"\\") && self.pass_one(b"u");
                let second = if is_pair { Some(self.code_unit()?) } else { None };
                char::decode_utf16([first].into_iter().chain(second)).next().and_then(Result::ok).ok_or(LONE)
            }
            letter => text::unescaped(letter).map(char::from).ok_or("invalid escape"),
        }
    }

    fn code_unit(&mut self) -> Parsed<u16> {
        (0..4).try_fold(0, |unit, _| {
            let digit = self.byte().and_then(|digit| char::from(digit).to_digit(16));
            Ok(unit << 4 | digit.ok_or("invalid escape")? as u16)
        })
    }

    fn digits(&mut self) -> Parsed<usize> {
        Some(self.pass(u8::is_ascii_digit)).filter(|count| *count > 0).ok_or("invalid number")
    }

    fn number(&mut self) -> Parsed {
        self.at -= 1;
        let start = self.at;
        self.pass_one(b"-");
        let whole = self.digits()?;
        if whole > 1 && self.input[self.at - whole] == b'0' {
            return Err("invalid number");
        }
        if self.pass_one(b".") {
            self.digits()?;
        }
        if self.pass_one(b"eE") {
            self.pass_one(b"+-");
            self.digits()?;
        }
        let digits = str::from_utf8(&self.input[start..self.at]).map_err(|_| "invalid number")?;
        if digits != "-0" && (digits.parse::<i64>().is_ok() || digits.parse::<u64>().is_ok()) {
            self.out.extend_from_slice(digits.as_bytes());
        } else {
            let float = digits.parse().ok().filter(|float: &f64| float.is_finite());
            Number::Float(float.ok_or("number out of range")?).put(&mut self.out);
        }
        Ok(())
    }
}

/// The object of these members, or None if no name is repeated.
fn without_repeated_names(text: &[u8], members: &[(Range<usize>, Range<usize>)]) -> Option<Vec<u8>> {
    let name = |at: usize| &text[members[at].0.clone()];
    let is_new = |at: usize| (0..at).all(|before| name(before) != name(at));
    if members.len() <= FEW_MEMBERS && (1..members.len()).all(is_new) {
        return None;
    }
    let mut last: HashMap<_, _> = (0..members.len()).map(|at| (name(at), at)).collect();
    if last.len() == members.len() {
        return None;
    }
    let mut object = Vec::new();
    for at in (0..members.len()).filter_map(|at| last.remove(name(at))) {
        object.push(if object.is_empty() { b'{' } else { b',' });
        object.extend_from_slice(&text[members[at].0.start..members[at].1.end]);
    }
    object.push(b'}');
    Some(object)
}
