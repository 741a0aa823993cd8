//! JSON as values of Lua.

use super::{ARRAY_MARK, Config, DEPTH_MAX, Invalid};
use crate::script::raised::at_call;
use crate::script::state::RunState;
use crate::types::json::text::unescaped;
use haypile_base::resp::number::parse_bound;
use mlua::{Error, Lua, Result, Table, Value};

pub fn decode(lua: &Lua, state: &RunState, config: Config, text: &[u8]) -> Result<Value> {
    if text.len() >= 2 && (text[0] == 0 || text[1] == 0) {
        return Err(at_call(lua, "JSON parser does not support UTF-16 or UTF-32"));
    }
    let mut decoder = Decoder { lua, state, config, text, at: 0, start: 0 };
    let first = decoder.next();
    let value = decoder.value(first, 0)?;
    match decoder.next() {
        Token::End => Ok(value),
        token => Err(decoder.unexpected("the end", &token)),
    }
}

enum Token {
    ObjectBegin,
    ObjectEnd,
    ArrayBegin,
    ArrayEnd,
    Text(Vec<u8>),
    Number(f64),
    Boolean(bool),
    Null,
    Colon,
    Comma,
    End,
    Wrong(&'static str),
}

impl Token {
    /// The token's name in errors.
    fn name(&self) -> &'static str {
        match self {
            Token::ObjectBegin => "T_OBJ_BEGIN",
            Token::ObjectEnd => "T_OBJ_END",
            Token::ArrayBegin => "T_ARR_BEGIN",
            Token::ArrayEnd => "T_ARR_END",
            Token::Text(_) => "T_STRING",
            Token::Number(_) => "T_NUMBER",
            Token::Boolean(_) => "T_BOOLEAN",
            Token::Null => "T_NULL",
            Token::Colon => "T_COLON",
            Token::Comma => "T_COMMA",
            Token::End => "T_END",
            Token::Wrong(why) => why,
        }
    }
}

struct Decoder<'a> {
    lua: &'a Lua,
    state: &'a RunState,
    config: Config,
    text: &'a [u8],
    at: usize,
    /// Where the last token begins, or what is wrong with it.
    start: usize,
}

impl Decoder<'_> {
    fn unexpected(&self, expected: &str, token: &Token) -> Error {
        let place = self.start + 1;
        at_call(self.lua, format!("Expected {expected} but found {} at character {place}", token.name()))
    }

    fn value(&mut self, first: Token, depth: i32) -> Result<Value> {
        self.state.made(0)?;
        Ok(match first {
            Token::Text(text) => Value::String(self.lua.create_string(text)?),
            Token::Number(number) => Value::Number(number),
            Token::Boolean(truth) => Value::Boolean(truth),
            Token::Null => Value::NULL,
            Token::ArrayBegin => Value::Table(self.array(depth + 1)?),
            Token::ObjectBegin => Value::Table(self.object(depth + 1)?),
            token => return Err(self.unexpected("value", &token)),
        })
    }

    fn check(&self, depth: i32) -> Result<()> {
        if depth <= self.config.decode_depth.min(DEPTH_MAX) {
            return Ok(());
        }
        let text = format!("Found too many nested data structures ({depth}) at character {}", self.at);
        Err(at_call(self.lua, text))
    }

    fn array(&mut self, depth: i32) -> Result<Table> {
        self.check(depth)?;
        let array = self.lua.create_table()?;
        if self.config.marks_arrays {
            array.set_metatable(Some(self.lua.create_table_from([(ARRAY_MARK, true)])?))?;
        }
        let mut token = self.next();
        if matches!(token, Token::ArrayEnd) {
            return Ok(array);
        }
        for index in 1.. {
            array.raw_set(index, self.value(token, depth)?)?;
            match self.next() {
                Token::ArrayEnd => break,
                Token::Comma => {}
                token => return Err(self.unexpected("comma or array end", &token)),
            }
            token = self.next();
        }
        Ok(array)
    }

    fn object(&mut self, depth: i32) -> Result<Table> {
        self.check(depth)?;
        let object = self.lua.create_table()?;
        let mut token = self.next();
        if matches!(token, Token::ObjectEnd) {
            return Ok(object);
        }
        loop {
            let Token::Text(key) = token else { return Err(self.unexpected("object key string", &token)) };
            match self.next() {
                Token::Colon => {}
                token => return Err(self.unexpected("colon", &token)),
            }
            let first = self.next();
            object.raw_set(self.lua.create_string(key)?, self.value(first, depth)?)?;
            match self.next() {
                Token::ObjectEnd => return Ok(object),
                Token::Comma => {}
                token => return Err(self.unexpected("comma or object end", &token)),
            }
            token = self.next();
        }
    }

    fn next(&mut self) -> Token {
        let blanks =
            self.text[self.at..].iter().take_while(|byte| matches!(byte, b' ' | b'\t' | b'\n' | b'\r'));
        self.at += blanks.count();
        self.start = self.at;
        let rest = &self.text[self.at..];
        let (token, length) = match rest {
            [] | [0, ..] => return Token::End,
            [b'{', ..] => (Token::ObjectBegin, 1),
            [b'}', ..] => (Token::ObjectEnd, 1),
            [b'[', ..] => (Token::ArrayBegin, 1),
            [b']', ..] => (Token::ArrayEnd, 1),
            [b',', ..] => (Token::Comma, 1),
            [b':', ..] => (Token::Colon, 1),
            [b'"', ..] => return self.text().map_or_else(Token::Wrong, Token::Text),
            [b't', b'r', b'u', b'e', ..] => (Token::Boolean(true), 4),
            [b'f', b'a', b'l', b's', b'e', ..] => (Token::Boolean(false), 5),
            [b'n', b'u', b'l', b'l', ..] => (Token::Null, 4),
            rest => self.number(rest),
        };
        self.at += length;
        token
    }

    /// A number, with its length.
    fn number(&self, rest: &[u8]) -> (Token, usize) {
        let usual = matches!(rest[0], b'-' | b'0'..=b'9');
        let allowed = self.config.decode_invalid == Invalid::Allow;
        match (usual, beyond_json(rest)) {
            (true, true) if !allowed => return (Token::Wrong("invalid number"), 0),
            (false, beyond) if !beyond || !allowed => return (Token::Wrong("invalid token"), 0),
            _ => {}
        }
        match number_length(rest) {
            0 => (Token::Wrong("invalid number"), 0),
            length => match &rest[..length] {
                word if word.ends_with(b"n") || word.ends_with(b"N") => (Token::Number(f64::NAN), length),
                digits => (parse_bound(digits).map_or(Token::Wrong("invalid number"), Token::Number), length),
            },
        }
    }

    fn text(&mut self) -> std::result::Result<Vec<u8>, &'static str> {
        let mut text = Vec::new();
        let begin = self.at;
        self.at += 1;
        loop {
            let rest = &self.text[self.at..];
            // The place of an error is its own, not that of the token.
            self.start = self.at;
            let taken = match rest {
                [b'"', ..] => break,
                [] | [0, ..] => return Err("unexpected end of string"),
                [b'\\', b'u', code @ ..] => {
                    let (character, length) = unicode(code).ok_or("invalid unicode escape code")?;
                    text.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
                    2 + length
                }
                [b'\\', escape, ..] => {
                    let byte = if *escape == b'/' { Some(b'/') } else { unescaped(*escape) };
                    text.push(byte.ok_or("invalid escape code")?);
                    2
                }
                [byte, ..] => {
                    text.push(*byte);
                    1
                }
            };
            self.at += taken;
        }
        self.start = begin;
        self.at += 1;
        Ok(text)
    }
}

/// The character of an escape after its `\u`, which may need a second one, and their length.
fn unicode(rest: &[u8]) -> Option<(char, usize)> {
    let unit = |digits: &[u8]| {
        let digit = |value, byte: &u8| Some(value << 4 | char::from(*byte).to_digit(16)?);
        digits.get(..4)?.iter().try_fold(0u32, digit)
    };
    let first = unit(rest)?;
    if !(0xd800..0xdc00).contains(&first) {
        return char::from_u32(first).map(|character| (character, 4));
    }
    let second = unit(rest[4..].strip_prefix(b"\\u")?)?;
    let low = second.checked_sub(0xdc00).filter(|low| *low < 0x400)?;
    char::from_u32(0x10000 + ((first - 0xd800) << 10) + low).map(|character| (character, 10))
}

/// Whether a number is one that C can read but JSON does not have: hexadecimal, infinite, with a plus sign or needless
/// zeros.
fn beyond_json(rest: &[u8]) -> bool {
    let unsigned = rest.strip_prefix(b"-").unwrap_or(rest);
    match unsigned {
        _ if rest[0] == b'+' => true,
        [b'0', b'x' | b'X' | b'0'..=b'9', ..] => true,
        _ => word_length(unsigned) > 0,
    }
}

/// The length of an infinity or NaN.
fn word_length(rest: &[u8]) -> usize {
    let begins =
        |word: &str| rest.get(..word.len()).is_some_and(|text| text.eq_ignore_ascii_case(word.as_bytes()));
    ["infinity", "inf", "nan"].into_iter().find(|word| begins(word)).map_or(0, str::len)
}

/// How much C's `strtod` would read.
fn number_length(rest: &[u8]) -> usize {
    let sign = usize::from(matches!(rest.first(), Some(b'-' | b'+')));
    let unsigned = &rest[sign..];
    let word = word_length(unsigned);
    if word > 0 {
        return sign + word;
    }
    let prefix = unsigned.get(..2).filter(|prefix| prefix.eq_ignore_ascii_case(b"0x"));
    if prefix.is_some() {
        let length = digits_length(&unsigned[2..], u8::is_ascii_hexdigit, b'p');
        // Without digits only the zero is read.
        return sign + if length > 0 { 2 + length } else { 1 };
    }
    match digits_length(unsigned, u8::is_ascii_digit, b'e') {
        0 => 0,
        length => sign + length,
    }
}

/// The length of digits with a fraction and an exponent, or zero without any digit.
fn digits_length(rest: &[u8], is_digit: fn(&u8) -> bool, exponent: u8) -> usize {
    let count = |rest: &[u8]| rest.iter().take_while(|byte| is_digit(byte)).count();
    let whole = count(rest);
    let fraction = if rest.get(whole) == Some(&b'.') { 1 + count(&rest[whole + 1..]) } else { 0 };
    if whole == 0 && fraction <= 1 {
        return 0;
    }
    let mantissa = whole + fraction;
    let Some((_, after)) =
        rest[mantissa..].split_first().filter(|(mark, _)| mark.to_ascii_lowercase() == exponent)
    else {
        return mantissa;
    };
    let sign = usize::from(matches!(after.first(), Some(b'-' | b'+')));
    match after[sign..].iter().take_while(|byte| byte.is_ascii_digit()).count() {
        0 => mantissa,
        digits => mantissa + 1 + sign + digits,
    }
}
