//! Finds the values that a path matches, with a bound on the work.

use super::compare::{self, Numbers};
use super::path::{Comparison, Filter, Segment, Selector, Term};
use super::regex::Regexes;
use super::text::{self, Child, Type};
use haypile_base::error::{ClientError, Stop};
use haypile_base::limits::{self, JSON_MATCHES_MAX};
use haypile_storage::store::tx::Tx;
use rustc_hash::FxHashMap;
use std::cell::Cell;
use std::cmp::Ordering;
use std::rc::Rc;

/// Passing over so many bytes of a document is a step of a turn.
pub const BYTES_PER_STEP: usize = 512;
/// Looking at a value costs as much as passing over so many bytes.
pub(super) const VALUE_BYTES: usize = 32;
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
    let (regexes, from_root) = (None, FxHashMap::default());
    Search { tx, text, budget, regexes, from_root, from_root_count: 0, nesting: 0 }.all(ROOT, segments)
}

/// A value whose end is not known yet.
#[derive(Clone, Copy)]
struct Node {
    child: Child,
    depth: usize,
}

const ROOT: Node = Node { child: Child { name_start: 0, start: 0 }, depth: 0 };

/// The values on one side of a comparison.
enum Operand<'a> {
    One(&'a [u8]),
    Several(Vec<&'a [u8]>),
    /// In the order of `compare::for_lookup`.
    Sorted(Rc<[&'a [u8]]>),
}

impl<'a> Operand<'a> {
    fn values(&self) -> &[&'a [u8]] {
        match self {
            Operand::One(value) => std::slice::from_ref(value),
            Operand::Several(values) => values,
            Operand::Sorted(values) => values,
        }
    }
}

struct Search<'a, 's> {
    tx: &'a mut Tx<'s>,
    text: &'a [u8],
    budget: &'a Budget,
    regexes: Option<Regexes>,
    /// The values of the terms that begin with `$`, by the address of their segments. They are the same for all
    /// that a filter looks at, and finding them each time would take time quadratic in the document's size.
    from_root: FxHashMap<*const Segment, Rc<[&'a [u8]]>>,
    from_root_count: usize,
    /// How many calls of `walk` are on the stack.
    nesting: usize,
}

impl<'a> Search<'a, '_> {
    fn spend(&mut self, bytes: usize) -> Result<(), Stop> {
        self.budget.spend(self.tx, bytes.saturating_add(VALUE_BYTES))
    }

    fn all(&mut self, from: Node, segments: &'a [Segment]) -> Result<Vec<Match>, Stop> {
        let mut matches = Vec::new();
        self.walk(from, segments, &mut matches)?;
        Ok(matches)
    }

    fn walk(&mut self, node: Node, segments: &'a [Segment], matches: &mut Vec<Match>) -> Result<(), Stop> {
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
        selector: &'a Selector,
        rest: &'a [Segment],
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
            (Selector::Index(index), Type::Array) => {
                let at = self.position(node, *index)?;
                (at, at + 1, 1)
            }
            (Selector::Slice { start, end, step }, Type::Array) => (
                self.position(node, start.unwrap_or(0))?,
                self.position(node, end.unwrap_or(i64::MAX))?,
                *step,
            ),
            _ => return Ok(()),
        };
        self.each_child(node, end, |search, index, child| {
            let is_selected = index.checked_sub(start).is_some_and(|distance| distance % step == 0);
            if is_selected { search.walk(child, rest, matches) } else { Ok(()) }
        })
    }

    /// An index that may count from the end of an array. As in Redis, one before the beginning means the first.
    fn position(&mut self, array: Node, index: i64) -> Result<usize, Stop> {
        let mut len = 0;
        if index < 0 {
            self.each_child(array, usize::MAX, |_, _, _| {
                len += 1;
                Ok(())
            })?;
        }
        Ok(usize::try_from(len + index).unwrap_or(0))
    }

    fn holds(&mut self, filter: &'a Filter, node: Node) -> Result<bool, Stop> {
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
            Filter::Exists(term) => !self.operand(term, node)?.values().is_empty(),
            Filter::Compare(left, comparison, right) => {
                let is_literal = matches!(right, Term::Literal(_));
                let (left, right) = (self.operand(left, node)?, self.operand(right, node)?);
                let ordered = |wanted: fn(Ordering) -> bool| {
                    move |_: &mut Self, left: &[u8], right: &[u8]| {
                        Ok(compare::order(left, right).is_some_and(wanted))
                    }
                };
                match comparison {
                    Comparison::Equal => self.have_equal(&left, &right)?,
                    Comparison::NotEqual => !self.have_equal(&left, &right)?,
                    Comparison::AtMost => self.any_pair(&left, &right, ordered(Ordering::is_le))?,
                    Comparison::AtLeast => self.any_pair(&left, &right, ordered(Ordering::is_ge))?,
                    Comparison::Less => self.any_pair(&left, &right, ordered(Ordering::is_lt))?,
                    Comparison::Greater => self.any_pair(&left, &right, ordered(Ordering::is_gt))?,
                    Comparison::Matches => self.any_pair(&left, &right, |search, string, pattern| {
                        search.is_match(string, pattern, is_literal)
                    })?,
                }
            }
        })
    }

    fn values(&mut self, from: Node, segments: &'a [Segment]) -> Result<Vec<&'a [u8]>, Stop> {
        Ok(self.all(from, segments)?.iter().map(|found| &self.text[found.start..found.end]).collect())
    }

    fn operand(&mut self, term: &'a Term, node: Node) -> Result<Operand<'a>, Stop> {
        let segments = match term {
            Term::Literal(literal) => return Ok(Operand::One(literal)),
            Term::Current(segments) => return self.values(node, segments).map(Operand::Several),
            Term::Root(segments) => segments,
        };
        if let Some(known) = self.from_root.get(&segments.as_ptr()) {
            return Ok(Operand::Sorted(known.clone()));
        }
        let mut values = self.values(ROOT, segments)?;
        self.from_root_count += values.len();
        if self.from_root_count > JSON_MATCHES_MAX {
            return Err(TOO_MUCH.into());
        }
        values.iter().try_for_each(|value| self.spend(lookup_bytes(value, values.len())))?;
        values.sort_unstable_by(|one, other| compare::for_lookup(one, other));
        Ok(Operand::Sorted(self.from_root.entry(segments.as_ptr()).or_insert(values.into()).clone()))
    }

    /// Whether the test holds for a value on the left and one on the right.
    fn any_pair(
        &mut self,
        left: &Operand<'a>,
        right: &Operand<'a>,
        test: impl Fn(&mut Self, &[u8], &[u8]) -> Result<bool, Stop>,
    ) -> Result<bool, Stop> {
        if right.values().is_empty() {
            return Ok(false);
        }
        for left in left.values() {
            for right in right.values() {
                self.spend(left.len() + right.len())?;
                if test(self, left, right)? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Whether a value on the left equals one on the right.
    fn have_equal(&mut self, left: &Operand<'a>, right: &Operand<'a>) -> Result<bool, Stop> {
        let (others, sorted) = match (left, right) {
            (others, Operand::Sorted(sorted)) | (Operand::Sorted(sorted), others) => (others, sorted),
            _ => return self.any_pair(left, right, Self::are_equal),
        };
        for value in others.values() {
            self.spend(lookup_bytes(value, sorted.len()))?;
            let first = sorted.partition_point(|known| compare::for_lookup(known, value).is_lt());
            for known in sorted[first..].iter().take_while(|known| compare::for_lookup(known, value).is_eq())
            {
                if self.are_equal(value, known)? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    fn are_equal(&mut self, left: &[u8], right: &[u8]) -> Result<bool, Stop> {
        if matches!(Type::of(left), Type::Array | Type::Object) && Type::of(left) == Type::of(right) {
            self.spend((left.len() + right.len()) * text::depth(left))?;
        }
        Ok(compare::are_equal(left, right, Numbers::ByValue))
    }

    /// A malformed pattern is an error if it is a literal of the path. One from the document matches nothing.
    fn is_match(&mut self, string: &[u8], pattern: &[u8], is_literal: bool) -> Result<bool, Stop> {
        if Type::of(string) != Type::String || Type::of(pattern) != Type::String {
            return Ok(false);
        }
        let mut spend = |bytes| self.budget.spend(self.tx, bytes);
        match self.regexes.get_or_insert_default().compiled(&text::unquoted(pattern), &mut spend)? {
            Some(regex) => regex.is_match(&text::unquoted(string), &mut spend),
            None if is_literal => {
                Err(ClientError::fixed("ERR JSON Path error: malformed regular expression").into())
            }
            None => Ok(false),
        }
    }
}

/// What it costs to find the place of a value among so many sorted ones.
fn lookup_bytes(value: &[u8], count: usize) -> usize {
    (value.len() + VALUE_BYTES / 4) * (1 + count.max(1).ilog2() as usize)
}
