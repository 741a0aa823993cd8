//! Caches the slot of a command's key argument, so that it is not computed twice.

use super::Scope;
use haypile_base::slot::Slot;

/// Where an argument is, and its slot.
#[derive(Clone, Copy, Debug)]
pub struct Located {
    start: usize,
    len: usize,
    slot: Slot,
}

impl Located {
    pub fn new(name: &[u8], slot: Slot) -> Located {
        Located { start: name.as_ptr().addr(), len: name.len(), slot }
    }
}

/// The slot of a name. The cached slot is used only if `name` is the very same argument, not just an equal
/// one.
#[inline]
pub(super) fn slot_of(scope: &Scope, name: &[u8]) -> Slot {
    match scope.key {
        Some(key) if (name.as_ptr().addr(), name.len()) == (key.start, key.len) => key.slot,
        _ => scope.hash.slot_of(name),
    }
}
