//! Finds the values that a path matches, with a bound on the work.

use super::path::{Comparison, Filter, Segment, Selector, Term};
use super::text::{self, Child, Number, Type};
use haypile_base::error::{ClientError, Stop};
use haypile_base::limits::{self, JSON_MATCHES_MAX, JSON_REGEX_MAX_BYTES};
use haypile_storage::store::tx::Tx;
use regex_lite::{Regex, RegexBuilder};
use std::cell::Cell;
use std::cmp::Ordering;

/// Passing over so many bytes of a document is a step of a turn.
pub const BYTES_PER_STEP: usize = 512;
/// Looking at a value costs as much as passing over so many bytes.
const VALUE_BYTES: usize = 32;
/// Bounds the stack: each filter may begin at the root again.
const NESTING_MAX: usize = 3 * limits::JSON_DEPTH_MAX;
const TOO_MUCH: ClientError = ClientError::fixed("ERR JSON Path error: the path needs too much work");

/// A value that a path has matched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Match {
    /// Where its name begins, if it is a member of an object; else `start`.
    pub name_start: usize,
    pub start: usize,
    pub end: usize,
    /// The number of arrays and objects around it.
    pub depth: usize,
}

/// How many bytes a command may still pass over in a document.
pub struct Budget(Cell<u64>);

impl Budget {
    pub fn for_document(len: usize) -> Budget {
        let bytes = limits::JSON_SEARCH_BYTES + limits::JSON_SEARCH_PER_BYTE * len as u64;
        Budget(Cell::new(bytes.min(limits::JSON_SEARCH_MAX_BYTES)))
    }

    pub fn spend(&self, tx: &mut Tx<'_>, bytes: usize) -> Result<(), Stop> {
        let before = self.0.get();
        self.0.set(before.checked_sub(bytes as u64).ok_or(TOO_MUCH)?);
        tx.spend((before / BYTES_PER_STEP as u64 - self.0.get() / BYTES_PER_STEP as u64) as u32)
    }
}

/// The matches of a path, in Redis's order.
pub fn find(tx: &mut Tx<'_>, text: &[u8], budget: &Budget, segments: &[Segment]) -> Result<Vec<Match>, Stop> {
    Search { tx, text, budget, regex: None, nesting: 0 }.all(ROOT, segments)
}

/// A value whose end is not known yet.
#[derive(Clone, Copy)]
struct Node {
    child: Child,
    depth: usize,
}

const ROOT: Node = Node { child: Child { name_start: 0, start: 0 }, depth: 0 };

struct Search<'a, 's> {
    tx: &'a mut Tx<'s>,
    text: &'a [u8],
    budget: &'a Budget,
    /// The last pattern, and what it has compiled to.
    regex: Option<(Vec<u8>, Regex)>,
    /// How many calls of `walk` are on the stack.
    nesting: usize,
}

impl<'a> Search<'a, '_> {
    fn spend(&mut self, bytes: usize) -> Result<(), Stop> {
        self.budget.spend(self.tx, bytes.saturating_add(VALUE_BYTES))
    }

    fn all(&mut self, from: Node, segments: &[Segment]) -> Result<Vec<Match>, Stop> {
        let mut matches = Vec::new();
        self.walk(from, segments, &mut matches)?;
        Ok(matches)
    }

    fn walk(&mut self, node: Node, segments: &[Segment], matches: &mut Vec<Match>) -> Result<(), Stop> {
        let Node { child: Child { name_start, start }, depth } = node;
        self.nesting += 1;
        let walked = match segments {
            _ if self.nesting > NESTING_MAX => Err(TOO_MUCH.into()),
            [] if matches.len() == JSON_MATCHES_MAX => Err(TOO_MUCH.into()),
            [] => {
                let end = if depth == 0 { self.text.len() } else { text::end_of(self.text, start) };
                matches.push(Match { name_start, start, end, depth });
                self.spend(end - start)
            }
            [Segment::Descendants, rest @ ..] => {
                self.walk(node, rest, matches)?;
                self.each_child(node, usize::MAX, |search, _, child| search.walk(child, segments, matches))
            }
            [Segment::Children(selectors), rest @ ..] => {
                selectors.iter().try_for_each(|selector| self.select(node, selector, rest, matches))
            }
        };
        self.nesting -= 1;
        walked
    }

    /// Visits the first `count` children, with their indexes.
    fn each_child(
        &mut self,
        node: Node,
        count: usize,
        mut visit: impl FnMut(&mut Self, usize, Node) -> Result<(), Stop>,
    ) -> Result<(), Stop> {
        let (mut children, mut passed) = (text::children(self.text, node.child.start), node.child.start);
        for index in 0..count {
            let Some(child) = children.next() else { return self.passed_last(node, passed) };
            self.spend(child.start - passed)?;
            passed = child.start;
            visit(self, index, Node { child, depth: node.depth + 1 })?;
        }
        Ok(())
    }

    /// Counts the work of passing over the last child, which begins at `start`, unless there was none.
    fn passed_last(&mut self, node: Node, start: usize) -> Result<(), Stop> {
        self.spend(if start == node.child.start { 0 } else { text::end_of(self.text, start) - start })
    }

    fn select(
        &mut self,
        node: Node,
        selector: &Selector,
        rest: &[Segment],
        matches: &mut Vec<Match>,
    ) -> Result<(), Stop> {
        self.spend(0)?;
        let (start, end, step) = match (selector, Type::of(&self.text[node.child.start..])) {
            (Selector::Name(name), Type::Object) => {
                let mut passed = node.child.start;
                for child in text::children(self.text, node.child.start) {
                    self.spend(child.start - std::mem::replace(&mut passed, child.start))?;
                    if child.name(self.text) == name {
                        return self.walk(Node { child, depth: node.depth + 1 }, rest, matches);
                    }
                }
                return self.passed_last(node, passed);
            }
            (Selector::Filter(filter), _) => {
                return self.each_child(node, usize::MAX, |search, _, child| {
                    if search.holds(filter, child)? { search.walk(child, rest, matches) } else { Ok(()) }
                });
            }
            (Selector::All, _) => (0, usize::MAX, 1),
            (Selector::Index(index), Type::Array) => match self.position(node, *index)? {
                Some(at) => (at, at + 1, 1),
                None => return Ok(()),
            },
            (Selector::Slice { start, end, step }, Type::Array) => {
                let start = self.position(node, start.unwrap_or(0))?;
                (start.unwrap_or(0), self.position(node, end.unwrap_or(i64::MAX))?.unwrap_or(0), *step)
            }
            _ => return Ok(()),
        };
        self.each_child(node, end, |search, index, child| {
            let is_selected = index.checked_sub(start).is_some_and(|distance| distance % step == 0);
            if is_selected { search.walk(child, rest, matches) } else { Ok(()) }
        })
    }

    /// An index that may count from the end of an array. None if it lies before the beginning.
    fn position(&mut self, array: Node, index: i64) -> Result<Option<usize>, Stop> {
        let mut len = 0;
        if index < 0 {
            self.each_child(array, usize::MAX, |_, _, _| {
                len += 1;
                Ok(())
            })?;
        }
        Ok(usize::try_from(len + index).ok())
    }

    fn holds(&mut self, filter: &Filter, node: Node) -> Result<bool, Stop> {
        self.spend(0)?;
        Ok(match filter {
            Filter::Any(filters) | Filter::All(filters) => {
                let decisive = matches!(filter, Filter::Any(_));
                for filter in filters {
                    if self.holds(filter, node)? == decisive {
                        return Ok(decisive);
                    }
                }
                !decisive
            }
            Filter::Not(filter) => !self.holds(filter, node)?,
            Filter::Exists(Term::Literal(literal)) => literal != b"false",
            Filter::Exists(term) => !self.values(term, node)?.is_empty(),
            Filter::Compare(left, comparison, right) => {
                match (&self.values(left, node)?[..], &self.values(right, node)?[..]) {
                    ([left], [right]) => self.compare(left, *comparison, right)?,
                    _ => *comparison == Comparison::NotEqual,
                }
            }
        })
    }

    fn values<'v>(&mut self, term: &'v Term, node: Node) -> Result<Vec<&'v [u8]>, Stop>
    where
        'a: 'v,
    {
        let matches = match term {
            Term::Literal(literal) => return self.spend(literal.len()).map(|()| vec![&literal[..]]),
            Term::Current(segments) => self.all(node, segments)?,
            Term::Root(segments) => self.all(ROOT, segments)?,
        };
        Ok(matches.iter().map(|found| &self.text[found.start..found.end]).collect())
    }

    fn compare(&mut self, left: &[u8], comparison: Comparison, right: &[u8]) -> Result<bool, Stop> {
        let are_strings = Type::of(left) == Type::String && Type::of(right) == Type::String;
        let order = match (Number::of(left), Number::of(right)) {
            _ if comparison == Comparison::Matches => {
                return Ok(are_strings && self.is_match(&text::unquoted(left), &text::unquoted(right))?);
            }
            (Some(Number::Integer(left)), Some(Number::Integer(right))) => Some(left.cmp(&right)),
            (Some(left), Some(right)) => left.to_f64().partial_cmp(&right.to_f64()),
            _ if are_strings => Some(text::unquoted(left).cmp(&text::unquoted(right))),
            _ => {
                self.spend(if left.len() == right.len() { left.len() * text::depth(left) } else { 0 })?;
                text::are_equal(left, right).then_some(Ordering::Equal)
            }
        };
        Ok(match comparison {
            Comparison::NotEqual => order != Some(Ordering::Equal),
            Comparison::AtMost => order.is_some_and(Ordering::is_le),
            Comparison::AtLeast => order.is_some_and(Ordering::is_ge),
            Comparison::Less => order == Some(Ordering::Less),
            Comparison::Greater => order == Some(Ordering::Greater),
            Comparison::Equal | Comparison::Matches => order == Some(Ordering::Equal),
        })
    }

    fn is_match(&mut self, string: &[u8], pattern: &[u8]) -> Result<bool, Stop> {
        /// What a byte of the string may cost for each byte of the pattern.
        const STATE_BYTES: usize = 4;
        const STATES_MAX: usize = JSON_REGEX_MAX_BYTES / 32;
        // It is parsed whole before its size is checked, and that takes many times its length.
        if pattern.len() > JSON_REGEX_MAX_BYTES {
            return Err(ClientError::fixed("ERR JSON Path error: the regular expression is too long").into());
        }
        let states = pattern.len().saturating_mul(repetitions(pattern)).min(STATES_MAX).max(pattern.len());
        self.spend(string.len().saturating_mul(states * STATE_BYTES))?;
        let known = match self.regex.take().filter(|(known, _)| known == pattern) {
            Some(known) => known,
            None => {
                self.spend(states * VALUE_BYTES)?;
                let regex = RegexBuilder::new(&String::from_utf8_lossy(pattern))
                    .size_limit(JSON_REGEX_MAX_BYTES)
                    .build()
                    .map_err(|why| ClientError::new(format!("ERR JSON Path error: {why}")))?;
                (pattern.to_vec(), regex)
            }
        };
        Ok(self.regex.insert(known).1.is_match(&String::from_utf8_lossy(string)))
    }
}

/// At most how often counted repetitions repeat a part of a regular expression: the product of all numbers in braces.
fn repetitions(pattern: &[u8]) -> usize {
    let in_braces = pattern
        .split(|byte| *byte == b'{')
        .skip(1)
        .filter_map(|rest| rest.split(|byte| *byte == b'}').next());
    let number = |digits: &[u8]| {
        digits
            .iter()
            .fold(0_usize, |all, digit| all.saturating_mul(10).saturating_add(usize::from(digit - b'0')))
    };
    let numbers = in_braces.flat_map(|counts| counts.split(|byte| !byte.is_ascii_digit())).map(number);
    numbers.fold(1, |all, count| all.saturating_mul(count.max(1)))
}
