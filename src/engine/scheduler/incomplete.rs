//! Which data is incomplete because a full sync has begun and not ended: the whole node, or some slots. Such data may
//! hold only a part of a transaction.
//!
//! The replication thread writes it. A core asks before every command, so it keeps a copy of the slots until they
//! change.

use crate::routing::topology::SlotMap;
use crate::shard::latch::LatchTarget;
use haypile_base::slot::assignment::Role;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::slot::{SlotHash, TableId};
use haypile_base::util::latest::{Latest, LatestCopy};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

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

    /// Whether a client may not read these keys. Slots of which this node is the primary are served as they are.
    pub(super) fn hides(&self, names: &LatchTarget, map: &SlotMap, hash: SlotHash) -> bool {
        let Incomplete::Slots(slots) = self else { return self.is_node() };
        let hides = |(table, name): (TableId, &[u8])| {
            let slot = map.hash_of(table, hash).slot_of(name);
            set::holds(slots, table, slot) && matches!(map.role(table, slot), Role::Follows(_))
        };
        match names {
            LatchTarget::Keys(keys) => keys.iter().any(|(table, name)| hides((*table, name))),
            LatchTarget::Set(set) => set.keys().any(hides),
            LatchTarget::Table(_) | LatchTarget::Shard => false,
        }
    }

    pub fn is_node(&self) -> bool {
        *self == Incomplete::Node
    }

    pub fn slots(&self) -> Option<&Arc<TableSlots>> {
        if let Incomplete::Slots(slots) = self { Some(slots) } else { None }
    }
}

/// Internal: slots that the replication thread names to the cores.
#[doc(hidden)]
pub type SharedSlots = Latest<Arc<TableSlots>>;

/// Shared by all cores and the replication thread.
#[derive(Default)]
pub struct SharedIncomplete {
    is_node: AtomicBool,
    is_any: AtomicBool,
    latest: Latest<Incomplete>,
}

impl SharedIncomplete {
    pub fn set(&self, incomplete: Incomplete) {
        self.is_node.store(incomplete.is_node(), Ordering::Release);
        self.is_any.store(incomplete != Incomplete::Nothing, Ordering::Release);
        self.latest.set(incomplete);
    }

    /// Takes a lock. Commands use `is_node` or `get_through`.
    pub fn get(&self) -> Incomplete {
        self.latest.get()
    }

    #[inline]
    pub fn get_through(&self, copy: &LatestCopy<Incomplete>) -> Incomplete {
        copy.get(&self.latest, |incomplete| incomplete)
    }

    #[inline]
    pub fn is_node(&self) -> bool {
        self.is_node.load(Ordering::Acquire)
    }

    #[inline]
    pub(super) fn is_any(&self) -> bool {
        self.is_any.load(Ordering::Acquire)
    }
}
