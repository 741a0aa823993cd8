//! What a full sync concerns that has begun and not ended. There the node may have only a part of a transaction.
//!
//! The replication thread writes it. A core asks before every command, so it keeps a copy of the slots until they change.

use haypile_base::slot::set::{self, TableSlots};
use std::cell::RefCell;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Incomplete {
    #[default]
    Nothing,
    /// Never in sharding mode.
    Node,
    /// Only in sharding mode.
    Slots(Arc<TableSlots>),
}

impl Incomplete {
    /// `slots`: None stands for the entire node.
    pub fn concerns(&self, slots: Option<&TableSlots>) -> bool {
        match self {
            Incomplete::Nothing => false,
            Incomplete::Node => true,
            Incomplete::Slots(incomplete) => slots.is_none_or(|slots| set::meet(incomplete, slots)),
        }
    }

    pub fn is_node(&self) -> bool {
        *self == Incomplete::Node
    }

    pub fn slots(&self) -> Option<&Arc<TableSlots>> {
        if let Incomplete::Slots(slots) = self { Some(slots) } else { None }
    }
}

/// Shared by all cores and the replication thread.
#[derive(Default)]
pub struct SharedIncomplete {
    is_node: AtomicBool,
    /// How often `newest` was set.
    version: AtomicU64,
    newest: Mutex<Incomplete>,
}

impl SharedIncomplete {
    pub fn set(&self, incomplete: Incomplete) {
        self.is_node.store(incomplete.is_node(), Ordering::Release);
        *self.newest.lock().unwrap_or_else(PoisonError::into_inner) = incomplete;
        self.version.fetch_add(1, Ordering::Release);
    }

    /// Takes a lock. Commands use `is_node` or an `IncompleteCopy`.
    pub fn get(&self) -> Incomplete {
        self.newest.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    #[inline]
    pub fn is_node(&self) -> bool {
        self.is_node.load(Ordering::Acquire)
    }
}

/// One thread's copy, with its version.
#[derive(Default)]
pub struct IncompleteCopy(RefCell<(u64, Incomplete)>);

impl IncompleteCopy {
    #[inline]
    pub fn get(&self, shared: &SharedIncomplete) -> Incomplete {
        let (mut copy, version) = (self.0.borrow_mut(), shared.version.load(Ordering::Acquire));
        if copy.0 != version {
            *copy = (version, shared.get());
        }
        copy.1.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_follows_changes_and_takes_no_lock_between_them() {
        let (shared, copy) = (SharedIncomplete::default(), IncompleteCopy::default());
        let slots = |text| Incomplete::Slots(set::parse_all(text).unwrap().into());
        for incomplete in [slots("0-9"), slots("3"), Incomplete::Nothing, Incomplete::Node] {
            shared.set(incomplete.clone());
            assert_eq!(copy.get(&shared), incomplete);
            let _held = shared.newest.lock().unwrap();
            assert_eq!((copy.get(&shared), shared.is_node()), (incomplete.clone(), incomplete.is_node()));
        }
    }
}
