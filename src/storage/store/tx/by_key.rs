//! An ordered list of a command's items, with an index by key. A script may look up hundreds of thousands of
//! them.

use haypile_base::slot::TableId;
use haypile_base::value::Blob;
use rustc_hash::FxHashMap;
use std::ops::Deref;

/// Up to this many items are searched linearly.
const FEW: usize = 16;

/// An item that belongs to one key.
pub trait OfKey {
    fn key(&self) -> (TableId, &Blob);
}

#[derive(Clone)]
pub struct ByKey<T> {
    all: Vec<T>,
    /// Built once there are more than `FEW` items: the index of each key's last item, and for each item the
    /// index of the key's previous one.
    last: FxHashMap<(TableId, Blob), usize>,
    before: Vec<Option<usize>>,
}

impl<T> Default for ByKey<T> {
    fn default() -> ByKey<T> {
        ByKey { all: Vec::new(), last: FxHashMap::default(), before: Vec::new() }
    }
}

impl<T> Deref for ByKey<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.all
    }
}

impl<T: OfKey> ByKey<T> {
    /// The index of a key's last item.
    #[inline]
    pub fn last_of(&self, table: TableId, name: &[u8]) -> Option<usize> {
        let is_it = |item: &T| item.key().0 == table && item.key().1 == name;
        match self.all.len() {
            len if len <= FEW => self.all.iter().rposition(is_it),
            // Most commands continue with the last key, which needs no hashing.
            len if is_it(&self.all[len - 1]) => Some(len - 1),
            _ => self.last.get(&(table, Blob::copied(name))).copied(),
        }
    }

    /// The indexes of a key's items, last one first.
    pub fn of_key(&self, table: TableId, name: &[u8]) -> impl Iterator<Item = usize> {
        std::iter::successors(self.last_of(table, name), move |at| self.before(*at))
    }

    #[inline]
    fn before(&self, at: usize) -> Option<usize> {
        match self.before.get(at) {
            Some(before) => *before,
            None => self.all[..at].iter().rposition(|item| item.key() == self.all[at].key()),
        }
    }

    pub fn push(&mut self, item: T) {
        self.all.push(item);
        self.index();
    }

    fn index(&mut self) {
        if self.all.len() > FEW {
            for at in self.before.len()..self.all.len() {
                let (table, name) = self.all[at].key();
                self.before.push(self.last.insert((table, name.clone()), at));
            }
        }
    }

    /// The caller must not change the item's key.
    pub fn at_mut(&mut self, at: usize) -> &mut T {
        &mut self.all[at]
    }

    /// Drops all items after the first `len`. Takes time in proportion to their number.
    pub fn truncate(&mut self, len: usize) {
        for at in (len..self.before.len()).rev() {
            let (table, name) = self.all[at].key();
            let key = (table, name.clone());
            match self.before[at] {
                Some(before) => self.last.insert(key, before),
                None => self.last.remove(&key),
            };
        }
        self.before.truncate(len);
        self.all.truncate(len);
    }

    /// Lets the caller change any items, including their keys, and rebuilds the index.
    pub fn change(&mut self, change: impl FnOnce(&mut Vec<T>)) {
        change(&mut self.all);
        self.clear_index();
        self.index();
    }

    #[inline]
    fn clear_index(&mut self) {
        if !self.before.is_empty() {
            (self.last, self.before) = Default::default();
        }
    }

    pub fn clear(&mut self) {
        self.all.clear();
        self.clear_index();
    }

    /// Takes all items, and continues with the given allocation.
    pub fn take(&mut self, spare: Vec<T>) -> Vec<T> {
        self.clear_index();
        std::mem::replace(&mut self.all, spare)
    }

    /// Moves all items to the end of `others`.
    pub fn append_to(&mut self, others: &mut Vec<T>) {
        self.clear_index();
        others.append(&mut self.all);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl OfKey for (TableId, Blob) {
        fn key(&self) -> (TableId, &Blob) {
            (self.0, &self.1)
        }
    }

    #[test]
    fn what_is_noted_is_found_by_its_key() {
        let mut random = fastrand::Rng::with_seed(6);
        for most in [5, FEW, FEW + 1, 60] {
            let (mut noted, mut model) = (ByKey::default(), Vec::new());
            for _ in 0..300 {
                match random.u8(0..20) {
                    0 => {
                        let len = random.usize(..=model.len());
                        noted.truncate(len);
                        model.truncate(len);
                    }
                    1 => {
                        let keep = |(table, _): &(TableId, Blob)| *table != TableId(2);
                        noted.change(|all| all.retain(keep));
                        model.retain(keep);
                    }
                    _ if model.len() < most => {
                        let key = (TableId(random.u32(..3)), Blob::copied(&[random.u8(..3)]));
                        noted.push(key.clone());
                        model.push(key);
                    }
                    _ => {}
                }
                assert!(noted[..] == model[..]);
                for (table, name) in (0..9).map(|key| (TableId(key / 3), [(key % 3) as u8])) {
                    let is_it = |at: &usize| model[*at].0 == table && model[*at].1 == name;
                    assert!(noted.of_key(table, &name).eq((0..model.len()).rev().filter(is_it)));
                }
            }
        }
    }
}
