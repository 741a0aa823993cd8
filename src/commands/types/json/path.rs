//! Parses paths in Redis's dialect of JSONPath, and its legacy paths, which have no `$`.

use super::{parse, text};
use haypile_base::error::ClientError;
use haypile_base::limits::{JSON_FILTER_DEPTH_MAX, JSON_PATH_MAX_BYTES, JSON_PATH_SEGMENTS_MAX};

#[derive(Debug)]
pub struct Path<'a> {
    given: &'a [u8],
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

impl<'a> Path<'a> {
    pub fn parse(given: &'a [u8]) -> Result<Path<'a>, ClientError> {
        let too_long = ClientError::fixed("ERR JSON Path error: the path is too long");
        if given.len() > JSON_PATH_MAX_BYTES {
            return Err(too_long);
        }
        let is_legacy = Path::is_legacy(given);
        let rest = if is_legacy { given } else { &given[1..] };
        let mut parser = Parser { rest, depth: 0, segment_count: 0 };
        let segments = match given {
            b"." => return Ok(Path { given, is_legacy, segments: Vec::new() }),
            [b'.' | b'[', ..] => parser.segments(Vec::new()),
            _ if is_legacy => parser.after_dot().and_then(|first| parser.segments(vec![first])),
            _ => parser.segments(Vec::new()),
        };
        match segments {
            _ if parser.segment_count > JSON_PATH_SEGMENTS_MAX || parser.depth > JSON_FILTER_DEPTH_MAX => {
                Err(too_long)
            }
            Some(segments) if parser.rest.is_empty() && str::from_utf8(given).is_ok() => {
                Ok(Path { given, is_legacy, segments })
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
        self.segments.iter().all(|segment| {
            matches!(segment, Segment::Children(one) if matches!(one[..], [Selector::Name(_) | Selector::Index(_)]))
        })
    }

    /// The stored form of the name with which it ends.
    pub fn last_name(&self) -> Option<&[u8]> {
        let Segment::Children(selectors) = self.segments.last()? else { return None };
        if let [Selector::Name(name)] = &selectors[..] { Some(name) } else { None }
    }
}

/// As Redis names it in errors: always with `$`.
impl std::fmt::Display for Path<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let before = match self.given {
            b"." => return write!(f, "$"),
            _ if !self.is_legacy => "",
            [b'.', ..] => "$",
            _ => "$.",
        };
        write!(f, "{before}{}", String::from_utf8_lossy(self.given))
    }
}

/// Each method returns None if the path is malformed.
struct Parser<'a> {
    rest: &'a [u8],
    /// The number of filters and parentheses that are open.
    depth: usize,
    segment_count: usize,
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

    fn segments(&mut self, mut segments: Vec<Segment>) -> Option<Vec<Segment>> {
        while self.segment_count <= JSON_PATH_SEGMENTS_MAX {
            if self.pass("..") {
                segments.push(Segment::Descendants);
            } else if !self.pass(".") && !self.rest.starts_with(b"[") {
                return Some(segments);
            }
            segments.push(self.after_dot()?);
        }
        None
    }

    fn after_dot(&mut self) -> Option<Segment> {
        self.segment_count += 1;
        let selectors = if self.pass("[") {
            let selectors = self.separated(",", Parser::selector)?;
            self.token("]").then_some(selectors)?
        } else if self.pass("*") {
            vec![Selector::All]
        } else {
            let ends: &[u8] = if self.depth == 0 { b".[]" } else { b".[]()<>=!&|, \t\r\n" };
            let name = Some(self.take_while(|byte| !ends.contains(byte))).filter(|name| !name.is_empty())?;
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
            return self.string().map(Selector::Name);
        }
        let start = self.integer()?;
        if !self.token(":") {
            return start.map(Selector::Index);
        }
        let end = self.integer()?;
        let step = if self.token(":") { self.integer()?.unwrap_or(1) } else { 1 };
        Some(Selector::Slice { start, end, step: usize::try_from(step).ok().filter(|step| *step > 0)? })
    }

    /// `Some(None)` if it is left out.
    fn integer(&mut self) -> Option<Option<i64>> {
        self.rest = self.rest.trim_ascii_start();
        match self.take_while(|byte| byte.is_ascii_digit() || *byte == b'-') {
            [] => Some(None),
            digits => str::from_utf8(digits).ok()?.parse().ok().map(Some),
        }
    }

    /// A string in either kind of quotes, in its stored form. A backslash escapes only quotes and itself, so
    /// that regular expressions can have theirs.
    fn string(&mut self) -> Option<Vec<u8>> {
        let (quote, mut characters) = (*self.rest.split_off_first()?, Vec::new());
        loop {
            match *self.rest.split_off_first()? {
                byte if byte == quote => return Some(text::quoted(&characters)),
                b'\\' if matches!(self.rest.first()?, b'"' | b'\'' | b'\\') => {
                    characters.push(*self.rest.split_off_first()?);
                }
                byte => characters.push(byte),
            }
        }
    }

    fn nested(&mut self, inner: fn(&mut Self) -> Option<Filter>) -> Option<Filter> {
        self.depth += 1;
        let filter = inner((self.depth <= JSON_FILTER_DEPTH_MAX).then_some(&mut *self)?)?;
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
        let left = self.term()?;
        Some(match COMPARISONS.iter().find(|(sign, _)| self.token(sign)) {
            Some((_, comparison)) => Filter::Compare(left, *comparison, self.term()?),
            None => Filter::Exists(left),
        })
    }

    fn term(&mut self) -> Option<Term> {
        if self.token("@") {
            self.segments(Vec::new()).map(Term::Current)
        } else if self.pass("$") {
            self.segments(Vec::new()).map(Term::Root)
        } else if matches!(self.rest.first()?, b'"' | b'\'') {
            self.string().map(Term::Literal)
        } else {
            let word = self.take_while(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(byte));
            parse::parse(word).ok().map(Term::Literal)
        }
    }
}
