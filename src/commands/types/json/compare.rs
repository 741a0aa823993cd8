//! Compares values in their stored form.

use super::text::{self, Number, Type};
use std::cmp::Ordering;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Numbers {
    /// 1 differs from 1.0, as for JSON.ARRINDEX.
    BySpelling,
    /// 1 equals 1.0, as in a filter.
    ByValue,
}

/// Whether two values are equal. The order of members does not count.
pub fn are_equal(one: &[u8], other: &[u8], numbers: Numbers) -> bool {
    fn sorted(value: &[u8]) -> Vec<(&[u8], &[u8])> {
        let mut all: Vec<_> =
            text::children(value, 0).map(|child| (child.name(value), child.value(value))).collect();
        all.sort_by_key(|(name, _)| *name);
        all
    }
    match Type::of(one) {
        _ if one == other => true,
        kind if kind != Type::of(other) => false,
        _ if numbers == Numbers::BySpelling && one.len() != other.len() => false,
        Type::Number if numbers == Numbers::ByValue => order(one, other) == Some(Ordering::Equal),
        Type::Array | Type::Object => {
            let (ones, others) = (sorted(one), sorted(other));
            let mut pairs = ones.iter().zip(&others);
            ones.len() == others.len()
                && pairs.all(|(one, other)| one.0 == other.0 && are_equal(one.1, other.1, numbers))
        }
        _ => false,
    }
}

/// The order that `<` in a filter asks for. Only scalars of one type have one.
pub fn order(one: &[u8], other: &[u8]) -> Option<Ordering> {
    match Some(Type::of(one)).filter(|kind| *kind == Type::of(other))? {
        Type::Number => Some(Number::of(one)?.compare(Number::of(other)?)),
        Type::String => Some(text::unquoted(one).cmp(&text::unquoted(other))),
        // `false` comes before `true` in the alphabet too.
        Type::Null | Type::Boolean => Some(one.cmp(other)),
        Type::Array | Type::Object => None,
    }
}

/// A total order in which values are next to those that a filter takes for equal. It does not tell one array or
/// object from another.
pub fn for_lookup(one: &[u8], other: &[u8]) -> Ordering {
    Type::of(one).cmp(&Type::of(other)).then_with(|| match Type::of(one) {
        Type::String => one.cmp(other),
        _ => order(one, other).unwrap_or(Ordering::Equal),
    })
}
