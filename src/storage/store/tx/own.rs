//! The elements that a running command has written, ordered by the index of their collection in
//! `OwnChanges::lives`, and then by sub.

use super::Sub;
use super::gaps::{ElementId, Gaps};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// Most commands write at most this many elements, for which a tree would cost more than it saves.
const FEW: usize = 8;

/// The last change of an element.
#[derive(Clone)]
pub struct OwnElement {
    /// None: it is deleted.
    pub value: Option<Bytes>,
    /// There was none before the command.
    pub is_new: bool,
}

#[derive(Clone, Default)]
pub struct OwnElements {
    few: Vec<(ElementId, OwnElement)>,
    /// All of them, once they are more than a few.
    many: Option<BTreeMap<ElementId, OwnElement>>,
    /// Only with `many`.
    pub(super) gaps: Gaps,
}

impl OwnElements {
    pub fn get(&self, life: usize, sub: &[u8]) -> Option<&OwnElement> {
        match self.find(life, sub) {
            Ok(at) => Some(&self.few[at].1),
            Err(_) => self.many.as_ref()?.get(&(life, Sub::from_slice(sub))),
        }
    }

    /// `is_new` counts only for the first change of an element, since one that the command itself has deleted
    /// may still be stored.
    pub fn put(&mut self, life: usize, sub: &[u8], value: Option<Bytes>, is_new: bool) {
        if let Some(many) = &mut self.many {
            if value.is_some() {
                self.gaps.fill(life, sub);
            }
            match many.entry((life, Sub::from_slice(sub))) {
                Entry::Occupied(own) => own.into_mut().value = value,
                Entry::Vacant(id) => {
                    id.insert(OwnElement { value, is_new });
                }
            }
            return;
        }
        match self.find(life, sub) {
            Ok(at) => self.few[at].1.value = value,
            Err(at) => self.insert(at, (life, Sub::from_slice(sub)), OwnElement { value, is_new }),
        }
    }

    /// Restores an element to its state at a savepoint.
    pub fn restore(&mut self, id: ElementId, before: Option<OwnElement>) {
        self.gaps.fill(id.0, &id.1);
        match (&mut self.many, before) {
            (Some(many), Some(own)) => drop(many.insert(id, own)),
            (Some(many), None) => drop(many.remove(&id)),
            (None, before) => match (self.find(id.0, &id.1), before) {
                (Ok(at), Some(own)) => self.few[at].1 = own,
                (Ok(at), None) => drop(self.few.remove(at)),
                (Err(at), Some(own)) => self.insert(at, id, own),
                (Err(_), None) => {}
            },
        }
    }

    /// Forgets the elements of all collections from this index on.
    pub fn truncate(&mut self, lives: usize) {
        let at = self.find(lives, &[]).unwrap_or_else(|at| at);
        self.few.truncate(at);
        if let Some(many) = &mut self.many {
            drop(many.split_off(&(lives, Sub::new())));
            self.gaps.truncate(lives);
        }
    }

    fn insert(&mut self, at: usize, id: ElementId, own: OwnElement) {
        self.few.insert(at, (id, own));
        if self.few.len() > FEW {
            self.many = Some(self.few.drain(..).collect());
        }
    }

    /// The elements of one collection from the sub `from` up to but excluding `to`, which must be greater.
    pub fn range(
        &self,
        life: usize,
        from: &Sub,
        to: &Sub,
    ) -> impl DoubleEndedIterator<Item = (&[u8], Option<&[u8]>)> {
        let [low, high] = [from, to].map(|sub| self.find(life, sub).unwrap_or_else(|at| at));
        let few = self.few[low..high].iter().map(|(id, own)| (id, own));
        let many = self.many.as_ref().map(|many| many.range((life, from.clone())..(life, to.clone())));
        few.chain(many.into_iter().flatten()).map(|((_, sub), own)| (&sub[..], own.value.as_deref()))
    }

    pub fn are_few(&self) -> bool {
        self.many.is_none()
    }

    pub fn is_empty(&self) -> bool {
        self.few.is_empty() && self.many.is_none()
    }

    pub fn take_all(&mut self, mut take: impl FnMut(ElementId, OwnElement)) {
        self.few.drain(..).for_each(|(id, own)| take(id, own));
        if let Some(many) = self.many.take() {
            self.gaps = Gaps::default();
            many.into_iter().for_each(|(id, own)| take(id, own));
        }
    }

    fn find(&self, life: usize, sub: &[u8]) -> Result<usize, usize> {
        self.few.binary_search_by(|((of, own), _)| (*of, &own[..]).cmp(&(life, sub)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_and_many_are_found_alike() {
        let mut random = fastrand::Rng::with_seed(4);
        for writes in [3, FEW, FEW + 1, 200] {
            let (mut own, mut model) = (OwnElements::default(), BTreeMap::new());
            for _ in 0..writes {
                let (life, sub, is_new) = (random.usize(..3), [random.u8(..)], random.bool());
                let value = random.bool().then(|| Bytes::copy_from_slice(&[random.u8(..)]));
                own.put(life, &sub, value.clone(), is_new);
                let first = model.get(&(life, sub)).map_or(is_new, |(_, first)| *first);
                model.insert((life, sub), (value, first));
            }
            for _ in 0..50 {
                let (life, a, b) = (random.usize(..3), random.u8(..), random.u8(..));
                let [from, to] = [[a.min(b)], [a.max(b)]];
                assert_eq!(
                    own.get(life, &from).map(|own| &own.value),
                    model.get(&(life, from)).map(|of| &of.0)
                );
                let subs = [from, to].map(|sub| Sub::from_slice(&sub));
                let found = own.range(life, &subs[0], &subs[1]);
                let right = model.range((life, from)..(life, to));
                assert!(found.eq(right.map(|((_, sub), (value, _))| (&sub[..], value.as_deref()))));
            }
            let before: Vec<_> = (0..=255).map(|at| (at, own.get(1, &[at]).cloned())).collect();
            for at in 0..=255 {
                own.put(1, &[at], None, false);
                own.put(3, &[at], None, false);
            }
            own.truncate(3);
            before.into_iter().for_each(|(at, before)| own.restore((1, Sub::from_slice(&[at])), before));
            let mut all = BTreeMap::new();
            own.take_all(|(life, sub), own| {
                let before = all.insert((life, [sub[0]]), (own.value, own.is_new));
                assert!(before.is_none());
            });
            assert!(own.is_empty() && all == model);
        }
    }
}
