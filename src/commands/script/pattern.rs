//! Lua's patterns, for `string.find` and the related functions.
//!
//! Lua's own code for them cannot be interrupted, takes exponential time for some patterns, and overflows the stack for
//! others.

use super::args::Args;
use super::raised::at_call;
use super::state::RunState;
use haypile_base::util::until_zero;
use mlua::{Lua, LuaString, MultiValue, Result, Table, Value};
use std::rc::Rc;

const CAPTURES_MAX: usize = 32;
/// Matching calls itself for what can be repeated and for captures.
const DEPTH_MAX: usize = 200;

/// The functions that need no call of Lua code, and `match_from` for those that do.
pub fn functions(lua: &Lua, state: &Rc<RunState>) -> Result<Table> {
    let functions = lua.create_table()?;
    let own = state.clone();
    let find = move |lua: &Lua, args: MultiValue| search(&own, &Args::new(lua, &args), true);
    functions.raw_set("find", lua.create_function(find)?)?;
    let own = state.clone();
    let first = move |lua: &Lua, args: MultiValue| search(&own, &Args::new(lua, &args), false);
    functions.raw_set("match", lua.create_function(first)?)?;
    let own = state.clone();
    let gsub = move |lua: &Lua, args: MultiValue| substitute(&own, &Args::new(lua, &args));
    functions.raw_set("gsub", lua.create_function(gsub)?)?;
    let own = state.clone();
    // The place of the next match and its captures, or only the first of them.
    let from = move |lua: &Lua, args: (LuaString, LuaString, usize, bool, bool)| {
        let (text, pattern, from, anchored, only_first) = args;
        let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
        let mut matcher = Matcher::new(lua, &own, &text, &pattern);
        let Some((start, end)) = matcher.first(from - 1, anchored)? else { return Ok(MultiValue::new()) };
        let mut values = vec![Value::Number((start + 1) as f64), Value::Number(end as f64)];
        match only_first {
            true => values.push(matcher.capture(0, start, end)?),
            false => matcher.push_captures(start, end, true, &mut values)?,
        }
        Ok(MultiValue::from_vec(values))
    };
    functions.raw_set("match_from", lua.create_function(from)?)?;
    let own = state.clone();
    let repeat = move |lua: &Lua, args: MultiValue| repeat(&own, &Args::new(lua, &args));
    functions.raw_set("rep", lua.create_function(repeat)?)?;
    Ok(functions)
}

fn repeat(state: &RunState, args: &Args<'_>) -> Result<LuaString> {
    let text = args.string(1)?;
    let count = usize::try_from(args.integer(2)?).unwrap_or(0);
    let text = text.as_bytes();
    state.made(text.len().saturating_mul(count))?;
    args.lua.create_string(if text.is_empty() { Vec::new() } else { text.repeat(count) })
}

/// `find` and `match`.
fn search(state: &RunState, args: &Args<'_>, find: bool) -> Result<MultiValue> {
    let (text, pattern) = (args.string(1)?, args.string(2)?);
    let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
    let start = if args.given(3).is_some() { args.integer(3)? } else { 1 };
    let start = match usize::try_from(start) {
        Ok(start) => start.saturating_sub(1).min(text.len()),
        // From the end.
        Err(_) => text.len().saturating_sub(usize::try_from(start.unsigned_abs()).unwrap_or(usize::MAX)),
    };
    let is_plain = |byte: &u8| !b"^$*+?.([%-".contains(byte);
    let wants_plain = !matches!(args.get(4), None | Some(Value::Nil | Value::Boolean(false)));
    let mut values = Vec::new();
    if find && (wants_plain || until_zero(&pattern).iter().all(is_plain)) {
        if let Some(at) = memchr::memmem::find(&text[start..], &pattern) {
            let first = start + at;
            values.extend([first + 1, first + pattern.len()].map(|place| Value::Number(place as f64)));
        }
    } else {
        let (anchored, pattern) = anchor(&pattern);
        let mut matcher = Matcher::new(args.lua, state, &text, pattern);
        if let Some((first, end)) = matcher.first(start, anchored)? {
            if find {
                values.extend([first + 1, end].map(|place| Value::Number(place as f64)));
            }
            matcher.push_captures(first, end, !find, &mut values)?;
        }
    }
    if values.is_empty() {
        values.push(Value::Nil);
    }
    Ok(MultiValue::from_vec(values))
}

/// Whether a pattern holds only at the start, and the rest of it.
fn anchor(pattern: &[u8]) -> (bool, &[u8]) {
    pattern.strip_prefix(b"^").map_or((false, pattern), |rest| (true, rest))
}

/// `gsub` with a text as replacement.
fn substitute(state: &RunState, args: &Args<'_>) -> Result<(LuaString, usize)> {
    let (text, pattern) = (args.string(1)?, args.string(2)?);
    let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
    let new = args.string(3).map_err(|_| args.wrong(3, "string/function/table expected"))?;
    let new = new.as_bytes();
    let most = if args.given(4).is_some() { args.integer(4)? } else { i64::MAX };
    let (anchored, pattern) = anchor(&pattern);
    let mut matcher = Matcher::new(args.lua, state, &text, pattern);
    let (mut out, mut at, mut count) = (Vec::new(), 0, 0);
    while (count as i64) < most {
        let end = matcher.at(at)?;
        if let Some(end) = end {
            count += 1;
            matcher.expand(&new, at, end, &mut out)?;
        }
        match end {
            Some(end) if end > at => at = end,
            _ if at < text.len() => {
                out.push(text[at]);
                at += 1;
            }
            _ => break,
        }
        state.made(out.len())?;
        if anchored {
            break;
        }
    }
    out.extend_from_slice(&text[at..]);
    Ok((args.lua.create_string(out)?, count))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Open,
    At(usize),
    /// The capture is a position.
    Position,
}

struct Matcher<'a> {
    lua: &'a Lua,
    state: &'a RunState,
    text: &'a [u8],
    pattern: &'a [u8],
    /// Start and end of each capture.
    captures: Vec<(usize, End)>,
    depth: usize,
}

impl<'a> Matcher<'a> {
    fn new(lua: &'a Lua, state: &'a RunState, text: &'a [u8], pattern: &'a [u8]) -> Matcher<'a> {
        Matcher { lua, state, text, pattern: until_zero(pattern), captures: Vec::new(), depth: 0 }
    }

    fn refuse<T>(&self, why: &str) -> Result<T> {
        Err(at_call(self.lua, why))
    }

    /// The first match from `from` on.
    fn first(&mut self, from: usize, anchored: bool) -> Result<Option<(usize, usize)>> {
        for start in from..=self.text.len() {
            if let Some(end) = self.at(start)? {
                return Ok(Some((start, end)));
            }
            if anchored {
                break;
            }
        }
        Ok(None)
    }

    /// The end of a match that begins at `start`.
    fn at(&mut self, start: usize) -> Result<Option<usize>> {
        self.captures.clear();
        self.depth = 0;
        self.run(start, 0)
    }

    /// Matches the pattern from `p` on with the text from `s` on.
    fn run(&mut self, s: usize, p: usize) -> Result<Option<usize>> {
        if self.depth == DEPTH_MAX {
            return self.refuse("pattern too complex");
        }
        self.depth += 1;
        let end = self.items(s, p);
        self.depth -= 1;
        end
    }

    fn items(&mut self, mut s: usize, mut p: usize) -> Result<Option<usize>> {
        loop {
            self.state.made(0)?;
            let rest = &self.pattern[p..];
            match rest {
                [] => return Ok(Some(s)),
                [b'(', b')', ..] => return self.open(s, p + 2, End::Position),
                [b'(', ..] => return self.open(s, p + 1, End::Open),
                [b')', ..] => return self.close(s, p + 1),
                [b'$'] => return Ok(Some(s).filter(|s| *s == self.text.len())),
                [b'%', b'b', ..] => match self.balanced(s, p + 2)? {
                    Some(end) => (s, p) = (end, p + 4),
                    None => return Ok(None),
                },
                [b'%', b'f', ..] => match self.frontier(s, p + 2)? {
                    Some(next) => p = next,
                    None => return Ok(None),
                },
                [b'%', digit @ b'0'..=b'9', ..] => {
                    let Some(end) = self.again(s, *digit)? else { return Ok(None) };
                    (s, p) = (end, p + 2);
                }
                _ => {
                    let next = self.item_end(p)?;
                    let fits = self.fits(s, p, next);
                    match self.pattern.get(next) {
                        Some(b'?') => {
                            if fits && let Some(end) = self.run(s + 1, next + 1)? {
                                return Ok(Some(end));
                            }
                            p = next + 1;
                        }
                        Some(b'*') => return self.longest(s, p, next),
                        Some(b'+') if fits => return self.longest(s + 1, p, next),
                        Some(b'-') => return self.shortest(s, p, next),
                        Some(b'+') => return Ok(None),
                        _ if fits => (s, p) = (s + 1, next),
                        _ => return Ok(None),
                    }
                }
            }
        }
    }

    fn longest(&mut self, s: usize, p: usize, next: usize) -> Result<Option<usize>> {
        let mut count = 0;
        while self.fits(s + count, p, next) {
            count += 1;
        }
        for count in (0..=count).rev() {
            if let Some(end) = self.run(s + count, next + 1)? {
                return Ok(Some(end));
            }
        }
        Ok(None)
    }

    fn shortest(&mut self, mut s: usize, p: usize, next: usize) -> Result<Option<usize>> {
        loop {
            if let Some(end) = self.run(s, next + 1)? {
                return Ok(Some(end));
            }
            if !self.fits(s, p, next) {
                return Ok(None);
            }
            s += 1;
        }
    }

    fn open(&mut self, s: usize, p: usize, end: End) -> Result<Option<usize>> {
        if self.captures.len() == CAPTURES_MAX {
            return self.refuse("too many captures");
        }
        self.captures.push((s, end));
        let result = self.run(s, p)?;
        if result.is_none() {
            self.captures.pop();
        }
        Ok(result)
    }

    fn close(&mut self, s: usize, p: usize) -> Result<Option<usize>> {
        let Some(open) = self.captures.iter().rposition(|(_, end)| *end == End::Open) else {
            return self.refuse("invalid pattern capture");
        };
        self.captures[open].1 = End::At(s);
        let result = self.run(s, p)?;
        if result.is_none() {
            self.captures[open].1 = End::Open;
        }
        Ok(result)
    }

    /// `%bxy`: the text from an `x` to the `y` that closes it.
    fn balanced(&self, s: usize, p: usize) -> Result<Option<usize>> {
        let [open, close, ..] = self.pattern[p..] else { return self.refuse("unbalanced pattern") };
        if self.text.get(s) != Some(&open) {
            return Ok(None);
        }
        let mut depth = 1;
        for (at, byte) in self.text.iter().enumerate().skip(s + 1) {
            if *byte == close {
                depth -= 1;
                if depth == 0 {
                    return Ok(Some(at + 1));
                }
            } else if *byte == open {
                depth += 1;
            }
        }
        Ok(None)
    }

    /// `%f[set]`: the place where the set begins. Returns where the pattern goes on.
    fn frontier(&self, s: usize, p: usize) -> Result<Option<usize>> {
        if self.pattern.get(p) != Some(&b'[') {
            return self.refuse("missing '[' after '%f' in pattern");
        }
        let next = self.item_end(p)?;
        let set = &self.pattern[p + 1..next - 1];
        let before = s.checked_sub(1).map_or(0, |before| self.text[before]);
        let here = self.text.get(s).copied().unwrap_or(0);
        Ok((!in_set(before, set) && in_set(here, set)).then_some(next))
    }

    /// `%1` and so on: the same text as that of the capture.
    fn again(&self, s: usize, digit: u8) -> Result<Option<usize>> {
        let capture =
            usize::from(digit).checked_sub(usize::from(b'1')).and_then(|index| self.captures.get(index));
        let earlier = match capture {
            Some((start, End::At(end))) => &self.text[*start..*end],
            Some((_, End::Position)) => return Ok(None),
            _ => return self.refuse("invalid capture index"),
        };
        Ok(self.text[s..].starts_with(earlier).then_some(s + earlier.len()))
    }

    /// The end of the item for one character that begins at `p`.
    fn item_end(&self, p: usize) -> Result<usize> {
        match self.pattern[p..] {
            [b'%'] => self.refuse("malformed pattern (ends with '%')"),
            [b'%', ..] => Ok(p + 2),
            [b'[', ..] => {
                let mut at = p + 1 + usize::from(self.pattern.get(p + 1) == Some(&b'^'));
                // A bracket that comes first is a member.
                loop {
                    at += match self.pattern.get(at..) {
                        None | Some([]) => return self.refuse("malformed pattern (missing ']')"),
                        Some([b'%', _, ..]) => 2,
                        Some(_) => 1,
                    };
                    if self.pattern.get(at) == Some(&b']') {
                        return Ok(at + 1);
                    }
                }
            }
            _ => Ok(p + 1),
        }
    }

    /// Whether the character at `s` fits the item from `p` to `next`.
    fn fits(&self, s: usize, p: usize, next: usize) -> bool {
        let Some(byte) = self.text.get(s) else { return false };
        match self.pattern[p..next] {
            [b'.'] => true,
            [b'%', class] => in_class(*byte, class),
            [b'[', ref set @ .., b']'] => in_set(*byte, set),
            [own] => own == *byte,
            _ => false,
        }
    }

    /// A capture, or the whole match if there is none and `index` is 0.
    fn capture(&self, index: usize, start: usize, end: usize) -> Result<Value> {
        let text = match self.captures.get(index) {
            Some((start, End::At(end))) => &self.text[*start..*end],
            Some((start, End::Position)) => return Ok(Value::Number((start + 1) as f64)),
            Some((_, End::Open)) => return self.refuse("unfinished capture"),
            None if index == 0 => &self.text[start..end],
            None => return self.refuse("invalid capture index"),
        };
        self.lua.create_string(text).map(Value::String)
    }

    /// Appends all captures; if there are none and `whole` is set, the match.
    fn push_captures(&self, start: usize, end: usize, whole: bool, values: &mut Vec<Value>) -> Result<()> {
        let count = self.captures.len().max(usize::from(whole));
        for index in 0..count {
            values.push(self.capture(index, start, end)?);
        }
        Ok(())
    }

    /// Appends a replacement, in which `%1` stands for a capture and `%0` for the match.
    fn expand(&self, new: &[u8], start: usize, end: usize, out: &mut Vec<u8>) -> Result<()> {
        let mut bytes = new.iter();
        while let Some(byte) = bytes.next() {
            if *byte != b'%' {
                out.push(*byte);
                continue;
            }
            match bytes.next() {
                Some(b'0') => out.extend_from_slice(&self.text[start..end]),
                Some(digit @ b'1'..=b'9') => match self.capture(usize::from(digit - b'1'), start, end)? {
                    Value::String(text) => out.extend_from_slice(&text.as_bytes()),
                    position => out.extend_from_slice(position.to_string()?.as_bytes()),
                },
                Some(other) => out.push(*other),
                None => out.push(0),
            }
        }
        Ok(())
    }
}

/// Whether a character is of the class `%a`, `%d` and so on; in upper case, whether it is not.
fn in_class(byte: u8, class: u8) -> bool {
    let is_member = match class.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return byte == class,
    };
    is_member != class.is_ascii_uppercase()
}

/// Whether a character is in a set, which is given without its brackets.
fn in_set(byte: u8, set: &[u8]) -> bool {
    let (mut rest, negated) = set.strip_prefix(b"^").map_or((set, false), |rest| (rest, true));
    loop {
        let (is_member, after) = match rest {
            [] => return negated,
            [b'%', class, after @ ..] => (in_class(byte, *class), after),
            [from, b'-', to, after @ ..] => ((*from..=*to).contains(&byte), after),
            [own, after @ ..] => (*own == byte, after),
        };
        if is_member {
            return !negated;
        }
        rest = after;
    }
}
