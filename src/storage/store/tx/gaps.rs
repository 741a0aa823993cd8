//! The ranges in which a running command has deleted all elements. A script that pops one member after the other would
//! otherwise step over all earlier ones each time.

use super::{Sub, Subs};
use std::collections::BTreeMap;

/// The index of the collection in `OwnChanges::lives`, and the element's sub.
pub(super) type ElementId = (usize, Sub);

/// Ranges of subs without any element, by their collection and start. Each has its exclusive end. None touches another.
#[derive(Clone, Default)]
pub(super) struct Gaps(BTreeMap<ElementId, Sub>);

impl Gaps {
    /// Notes that a range has no element.
    pub fn add(&mut self, life: usize, mut from: Sub, mut to: Sub) {
        if from >= to {
            return;
        }
        while let Some((start, end)) = self.last_before(life, &after(&to)).filter(|(_, end)| **end >= from) {
            let start = start.clone();
            (from, to) = (from.min(start.clone()), to.max(end.clone()));
            self.0.remove(&(life, start));
        }
        self.0.insert((life, from), to);
    }

    /// Notes that there may be an element with this sub.
    #[inline]
    pub fn fill(&mut self, life: usize, sub: &[u8]) {
        if !self.0.is_empty() {
            self.split(life, sub);
        }
    }

    fn split(&mut self, life: usize, sub: &[u8]) {
        let next = after(sub);
        let Some((start, end)) = self.last_before(life, &next).filter(|(_, end)| **end >= next) else {
            return;
        };
        let (start, end) = (start.clone(), end.clone());
        self.0.remove(&(life, start.clone()));
        self.add(life, start, Sub::from_slice(sub));
        self.add(life, next, end);
    }

    /// Forgets the collections from this index on.
    pub fn truncate(&mut self, lives: usize) {
        drop(self.0.split_off(&(lives, Sub::new())));
    }

    /// Returns the part of `rest` that a scan passes before it meets a gap, and leaves what follows that gap. Either may
    /// be empty.
    pub fn take_until_gap(&self, life: usize, rest: &mut Subs) -> Subs {
        let mut part = rest.clone();
        let reaches_in = |(_, end): &(&Sub, &Sub)| **end > part.from;
        let gap = match part.backward {
            true => self.last_before(life, &part.to).filter(reaches_in),
            false => self.last_before(life, &part.from).filter(reaches_in).or_else(|| {
                let mut inside = self.0.range((life, part.from.clone())..(life, part.to.clone()));
                inside.next().map(|((_, start), end)| (start, end))
            }),
        };
        match gap {
            Some((start, end)) if part.backward => (rest.to, part.from) = (start.clone(), end.clone()),
            Some((start, end)) => (part.to, rest.from) = (start.clone(), end.clone()),
            None => rest.to.clear(),
        }
        part
    }

    /// The start and end of the last gap that starts before a sub.
    fn last_before(&self, life: usize, sub: &Sub) -> Option<(&Sub, &Sub)> {
        let ((of, start), end) = self.0.range(..(life, sub.clone())).next_back()?;
        (*of == life).then_some((start, end))
    }
}

/// The first sub after this one.
pub(super) fn after(sub: &[u8]) -> Sub {
    let mut next = Sub::from_slice(sub);
    next.push(0);
    next
}
