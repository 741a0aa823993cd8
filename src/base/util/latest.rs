//! A value that one thread sets now and then, and that others read for every command. Each reader keeps a copy, and
//! takes the lock only when the value has changed.

use super::locked;
use std::cell::RefCell;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

#[derive(Default)]
pub struct Latest<T> {
    version: AtomicU64,
    value: Mutex<T>,
}

impl<T: Clone + PartialEq> Latest<T> {
    pub fn set(&self, value: T) {
        let mut latest = locked(&self.value);
        if *latest != value || self.version() == 0 {
            *latest = value;
            self.version.fetch_add(1, Ordering::Release);
        }
    }

    /// Changes with the value. 0: `set` has not been called yet.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Takes the lock. Commands use a `LatestCopy`.
    pub fn get(&self) -> T {
        locked(&self.value).clone()
    }
}

/// One thread's copy, with its version. `T` may wrap the value in an `Arc` that no other thread counts up and down.
#[derive(Default)]
pub struct LatestCopy<T>(RefCell<(u64, T)>);

impl<T: Clone> LatestCopy<T> {
    #[inline]
    pub fn get<V: Clone + PartialEq>(&self, latest: &Latest<V>, wrap: impl FnOnce(V) -> T) -> T {
        let (mut copy, version) = (self.0.borrow_mut(), latest.version());
        if copy.0 != version {
            *copy = (version, wrap(latest.get()));
        }
        copy.1.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_follows_changes_and_takes_no_lock_between_them() {
        let (latest, copy) = (Latest::default(), LatestCopy::default());
        for value in [0, 7, 7, 0] {
            latest.set(value);
            assert_eq!(copy.get(&latest, Some), Some(value));
            let _held = locked(&latest.value);
            assert_eq!(copy.get(&latest, Some), Some(value));
        }
    }
}
