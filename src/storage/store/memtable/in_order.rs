//! Iterates over the names of a memtable's keys in order, by merging its chunks. Each chunk sorts its own
//! names once.

use super::{KeyName, Keys};
use std::collections::BinaryHeap;
use std::ops::Bound;

/// Merges the names of all chunks.
pub(super) struct InOrder<'m> {
    /// What is left of each chunk.
    rest: Vec<&'m [KeyName]>,
    next: BinaryHeap<Next<'m>>,
    backward: bool,
}

/// The next name of one chunk.
#[derive(PartialEq, Eq)]
struct Next<'m> {
    name: &'m KeyName,
    chunk: usize,
    backward: bool,
}

impl Ord for Next<'_> {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        let order = self.name.cmp(other.name);
        if self.backward { order } else { order.reverse() }
    }
}

impl PartialOrd for Next<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl<'m> InOrder<'m> {
    pub fn new(keys: &'m Keys, low: Bound<&[u8]>, high: Bound<&[u8]>, backward: bool) -> InOrder<'m> {
        let inside = |names: &'m [KeyName]| {
            let from = match low {
                Bound::Unbounded => 0,
                Bound::Included(low) => names.partition_point(|name| name[..] < *low),
                Bound::Excluded(low) => names.partition_point(|name| name[..] <= *low),
            };
            let to = match high {
                Bound::Unbounded => names.len(),
                Bound::Included(high) => names.partition_point(|name| name[..] <= *high),
                Bound::Excluded(high) => names.partition_point(|name| name[..] < *high),
            };
            &names[from..to.max(from)]
        };
        let rest: Vec<_> = keys.chunks.iter().map(|chunk| inside(chunk.names())).collect();
        let mut all = InOrder { next: BinaryHeap::with_capacity(rest.len()), rest, backward };
        (0..all.rest.len()).for_each(|chunk| all.advance(chunk));
        all
    }

    fn advance(&mut self, chunk: usize) {
        let rest = self.rest[chunk];
        let next = if self.backward { rest.split_last() } else { rest.split_first() };
        if let Some((name, rest)) = next {
            self.rest[chunk] = rest;
            self.next.push(Next { name, chunk, backward: self.backward });
        }
    }
}

impl<'m> Iterator for InOrder<'m> {
    type Item = &'m KeyName;

    fn next(&mut self) -> Option<&'m KeyName> {
        let Next { name, chunk, .. } = self.next.pop()?;
        self.advance(chunk);
        Some(name)
    }
}
