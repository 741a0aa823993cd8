//! Parses paths in Redis's dialect of JSONPath, and its legacy paths, which have no `$`.
//!
//! Beyond Redis 8.8 it takes only what has one meaning: `!`, names that are not ASCII, unions of different
//! selectors, exponents, tabs and line breaks as in RFC 9535, and single backslashes in regular expressions.
//! All else is an error, so that no function or operator of another dialect is taken for a name.

use super::{parse, text};
use haypile_base::error::ClientError;
use haypile_base::limits::{JSON_FILTER_DEPTH_MAX, JSON_PATH_MAX_BYTES, JSON_PATH_SEGMENTS_MAX};

#[derive(Debug)]
pub struct Path {
    /// A command answers for one value, instead of with an array for all that match.
    pub is_legacy: bool,
    pub segments: Vec<Segment>,
}

#[derive(Debug)]
pub enum Segment {
    /// `..`: a value, and all values within it.
    Descendants,
    /// What each of these selects, one after the other.
    Children(Vec<Selector>),
}

#[derive(Debug)]
pub enum Selector {
    /// As it is stored, with its quotes.
    Name(Vec<u8>),
    Index(i64),
    Slice {
        start: Option<i64>,
        end: Option<i64>,
        step: usize,
    },
    All,
    Filter(Filter),
}

#[derive(Debug)]
pub enum Filter {
    Any(Vec<Filter>),
    All(Vec<Filter>),
    Not(Box<Filter>),
    Exists(Term),
    Compare(Term, Comparison, Term),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    Equal,
    NotEqual,
    AtMost,
    AtLeast,
    Less,
    Greater,
    Matches,
}

const COMPARISONS: [(&str, Comparison); 7] = [
    ("==", Comparison::Equal),
    ("!=", Comparison::NotEqual),
    ("<=", Comparison::AtMost),
    (">=", Comparison::AtLeast),
    ("<", Comparison::Less),
    (">", Comparison::Greater),
    ("=~", Comparison::Matches),
];

#[derive(Debug)]
pub enum Term {
    /// In its stored form.
    Literal(Vec<u8>),
    /// `@`
    Current(Vec<Segment>),
    /// `$`
    Root(Vec<Segment>),
}

impl Path {
    pub fn parse(given: &[u8]) -> Result<Path, ClientError> {
        let too_long = ClientError::fixed("ERR JSON Path error: the path is too long");
        if given.len() > JSON_PATH_MAX_BYTES {
            return Err(too_long);
        }
        let is_legacy = Path::is_legacy(given);
        let rest = if is_legacy { given } else { &given[1..] };
        let mut parser = Parser { rest, depth: 0, is_too_long: false };
        let segments = match given {
            b"." => return Ok(Path { is_legacy, segments: Vec::new() }),
            [b'.', ..] => parser.segments(Vec::new()),
            _ if is_legacy => parser.after_dot().and_then(|first| parser.segments(vec![first])),
            _ => parser.segments(Vec::new()),
        };
        parser.pass_spaces();
        match segments {
            _ if parser.is_too_long => Err(too_long),
            Some(segments) if parser.rest.is_empty() && str::from_utf8(given).is_ok() => {
                Ok(Path { is_legacy, segments })
            }
            _ => {
                let position = given.len() - parser.rest.len() + 1;
                Err(ClientError::new(format!("ERR JSON Path error: syntax error at position {position}")))
            }
        }
    }

    pub fn is_legacy(given: &[u8]) -> bool {
        !matches!(given, [b'$'] | [b'$', b'.' | b'[', ..])
    }

    pub fn is_root(&self) -> bool {
        self.segments.is_empty()
    }

    /// Whether it has only single names and indexes, so that it says where a missing value would be.
    pub fn is_static(&self) -> bool {
        self.segments.iter().all(Segment::is_static)
    }

    /// The stored form of the name with which it ends.
    pub fn last_name(&self) -> Option<&[u8]> {
        self.segments.last()?.name()
    }
}

impl Segment {
    pub(crate) fn is_static(&self) -> bool {
        matches!(self, Segment::Children(one) if matches!(one[..], [Selector::Name(_) | Selector::Index(_)]))
    }

    pub(crate) fn name(&self) -> Option<&[u8]> {
        let Segment::Children(selectors) = self else { return None };
        if let [Selector::Name(name)] = &selectors[..] { Some(name) } else { None }
    }
}

/// Whether a name that is not in quotes may have this byte.
fn is_of_name(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || !byte.is_ascii() || b"-_`~+#%$^/:".contains(byte)
}

/// What becomes of a backslash in a string, unless it escapes the string's quote or another backslash.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OtherEscapes {
    Refused,
    /// For a regular expression, which has its own.
    Kept,
}

/// Each method returns None if the path is malformed.
struct Parser<'a> {
    rest: &'a [u8],
    /// The number of filters and parentheses that are open.
    depth: usize,
    is_too_long: bool,
}

impl<'a> Parser<'a> {
    fn pass(&mut self, word: &str) -> bool {
        self.rest.starts_with(word.as_bytes()) && self.rest.split_off(..word.len()).is_some()
    }

    /// As `pass`, after any blanks.
    fn token(&mut self, word: &str) -> bool {
        self.rest = self.rest.trim_ascii_start();
        self.pass(word)
    }

    fn take_while(&mut self, wanted: impl Fn(&u8) -> bool) -> &'a [u8] {
        let (taken, rest) = self.rest.split_at(self.rest.iter().take_while(|byte| wanted(byte)).count());
        self.rest = rest;
        taken
    }

    fn pass_spaces(&mut self) {
        self.take_while(|byte| *byte == b' ');
    }

    fn segments(&mut self, mut segments: Vec<Segment>) -> Option<Vec<Segment>> {
        for _ in segments.len()..=JSON_PATH_SEGMENTS_MAX {
            if !matches!(self.rest.trim_ascii_start(), [b'.' | b'[', ..]) {
                return Some(segments);
            } else if self.token("..") {
                segments.push(Segment::Descendants);
            } else {
                self.pass(".");
            }
            segments.push(self.after_dot()?);
        }
        self.is_too_long = true;
        None
    }

    fn after_dot(&mut self) -> Option<Segment> {
        self.pass_spaces();
        let selectors = if self.pass("[") {
            let selectors = self.separated(",", Parser::selector)?;
            self.token("]").then_some(selectors)?
        } else if self.pass("*") {
            vec![Selector::All]
        } else {
            let name = Some(self.take_while(is_of_name)).filter(|name| !name.is_empty())?;
            vec![Selector::Name(text::quoted(name))]
        };
        Some(Segment::Children(selectors))
    }

    fn separated<T>(&mut self, by: &str, one: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let mut all = vec![one(self)?];
        while self.token(by) {
            all.push(one(self)?);
        }
        Some(all)
    }

    fn selector(&mut self) -> Option<Selector> {
        if self.token("*") {
            return Some(Selector::All);
        } else if self.pass("?") {
            return self.nested(Parser::any).map(Selector::Filter);
        } else if matches!(self.rest.first()?, b'"' | b'\'') {
            return self.string(OtherEscapes::Refused).map(Selector::Name);
        }
        let start = self.integer()?;
        if !self.token(":") {
            return start.map(Selector::Index);
        }
        let end = self.integer()?;
        let step = if self.token(":") { self.integer()?.unwrap_or(1) } else { 1 };
        Some(Selector::Slice { start, end, step: usize::try_from(step).ok().filter(|step| *step > 0)? })
    }

    /// `Some(None)` if it is left out. One that is too large lies beyond every array, like the largest.
    fn integer(&mut self) -> Option<Option<i64>> {
        let is_negative = self.token("-");
        let size = match self.take_while(u8::is_ascii_digit) {
            [] if !is_negative => return Some(None),
            [] | [b'0', _, ..] => return None,
            digits => str::from_utf8(digits).ok()?.parse().unwrap_or(i64::MAX),
        };
        Some(Some(if is_negative { -size } else { size }))
    }

    /// A string in either kind of quotes, in its stored form.
    fn string(&mut self, others: OtherEscapes) -> Option<Vec<u8>> {
        let (quote, mut characters) = (*self.rest.split_off_first()?, Vec::new());
        loop {
            match *self.rest.split_off_first()? {
                byte if byte == quote => return Some(text::quoted(&characters)),
                b'\\' if [quote, b'\\'].contains(self.rest.first()?) => {
                    characters.push(*self.rest.split_off_first()?);
                }
                b'\\' if others == OtherEscapes::Refused => return None,
                byte => characters.push(byte),
            }
        }
    }

    fn nested(&mut self, inner: fn(&mut Self) -> Option<Filter>) -> Option<Filter> {
        if self.depth == JSON_FILTER_DEPTH_MAX {
            self.is_too_long = true;
            return None;
        }
        self.depth += 1;
        let filter = inner(self)?;
        self.depth -= 1;
        Some(filter)
    }

    fn any(&mut self) -> Option<Filter> {
        self.separated("||", |parser| parser.separated("&&", Parser::condition).map(Filter::All))
            .map(Filter::Any)
    }

    fn condition(&mut self) -> Option<Filter> {
        if self.token("!") {
            return self.nested(Parser::condition).map(|filter| Filter::Not(Box::new(filter)));
        } else if self.pass("(") {
            return self.nested(Parser::any).filter(|_| self.token(")"));
        }
        let left = self.term(OtherEscapes::Refused)?;
        let Some((_, comparison)) = COMPARISONS.iter().find(|(sign, _)| self.token(sign)) else {
            // In Redis every literal holds, even `false`. A JSON.DEL meant to delete nothing would delete all.
            return (!matches!(&left, Term::Literal(word) if word == b"false"))
                .then_some(Filter::Exists(left));
        };
        let others =
            if *comparison == Comparison::Matches { OtherEscapes::Kept } else { OtherEscapes::Refused };
        Some(Filter::Compare(left, *comparison, self.term(others)?))
    }

    fn term(&mut self, others: OtherEscapes) -> Option<Term> {
        if self.token("@") {
            self.after_sign().map(Term::Current)
        } else if self.pass("$") {
            self.after_sign().map(Term::Root)
        } else if matches!(self.rest.first()?, b'"' | b'\'') {
            self.string(others).map(Term::Literal)
        } else {
            let word = self.take_while(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(byte));
            parse::parse(word).ok().map(Term::Literal)
        }
    }

    /// The segments after the `@` or `$` of a term. The first needs no dot.
    fn after_sign(&mut self) -> Option<Vec<Segment>> {
        let lacks_dot = self.rest.first().is_some_and(|byte| *byte == b'*' || is_of_name(byte));
        let first = if lacks_dot { vec![self.after_dot()?] } else { Vec::new() };
        self.segments(first)
    }
}
