//! The elements of a version while they are few: a sorted, copy-on-write array that grows with them. Most
//! collections get only a few writes between two flushes, and a leaf for each would fill the memtable.

use super::{Element, LEAF_BYTES, LEAF_WIDTH, Write};
use crate::store::memtable::heap::allocated;
use std::sync::Arc;

/// The most elements. They take half the memory of a leaf.
pub(super) const FEW_MAX: usize = 18;
/// The lengths that the array grows through. Each nearly fills a size class of the allocator.
const CAPACITIES: [usize; 6] = [1, 3, 6, 9, 13, FEW_MAX];
const _: () = assert!(FEW_MAX < LEAF_WIDTH && block_bytes(FEW_MAX) < LEAF_BYTES, "a leaf comes next");

#[derive(Clone, Default)]
pub(super) struct Few {
    /// The first `len` are the elements, in order. The others are `unused`.
    slots: Option<Arc<[Element]>>,
    len: u8,
    /// The number of elements that are deletions.
    deleted: u8,
}

/// The memory of an array with its two reference counts.
const fn block_bytes(capacity: usize) -> usize {
    allocated(2 * size_of::<usize>() + capacity * size_of::<Element>())
}

fn unused() -> Element {
    Element::new(&[], None, false)
}

/// A binary search for a sub.
pub(super) fn find(elements: &[Element], sub: &[u8]) -> Result<usize, usize> {
    elements.binary_search_by(|element| element.sub().cmp(sub))
}

impl Few {
    pub(super) fn elements(&self) -> &[Element] {
        &self.slots.as_deref().unwrap_or_default()[..usize::from(self.len)]
    }

    /// The memory of the array, without what long elements point to.
    pub(super) fn bytes(&self) -> usize {
        self.slots.as_ref().map_or(0, |slots| block_bytes(slots.len()))
    }

    pub(super) fn has_room_for(&self, sub: &[u8]) -> bool {
        usize::from(self.len) < FEW_MAX || find(self.elements(), sub).is_ok()
    }

    /// The caller has checked `has_room_for`.
    pub(super) fn write(&mut self, write: &mut Write<'_>) {
        let len = usize::from(self.len);
        write.note_neighbours(len, self.deleted);
        match find(self.elements(), write.sub) {
            Ok(at) => {
                let slots = self.slots_mut();
                let was_deleted = slots[at].value().is_none();
                if write.overwrite(&mut slots[at]) {
                    self.deleted = self.deleted - u8::from(was_deleted) + u8::from(write.value.is_none());
                } else {
                    slots[at] = unused();
                    slots[at..len].rotate_left(1);
                    self.len -= 1;
                }
            }
            Err(at) => {
                if self.slots.as_ref().is_none_or(|slots| slots.len() == len) {
                    write.bytes -= self.bytes();
                    self.grow();
                    write.bytes += self.bytes();
                }
                let slots = self.slots_mut();
                slots[len] = write.new_element();
                slots[at..=len].rotate_right(1);
                self.len += 1;
                self.deleted += u8::from(write.value.is_none());
            }
        }
    }

    /// Moves the elements out, in order. The caller replaces the array afterwards.
    pub(super) fn take_elements(&mut self) -> impl Iterator<Item = Element> {
        let len = usize::from(self.len);
        self.slots_mut()[..len].iter_mut().map(|slot| std::mem::replace(slot, unused()))
    }

    fn grow(&mut self) {
        let len = usize::from(self.len);
        let capacity = CAPACITIES.into_iter().find(|capacity| *capacity > len).unwrap_or(FEW_MAX);
        let slots: Arc<[Element]> = {
            let mut elements = self.take_elements();
            // A mapped range has a known length, so it is collected with one allocation.
            (0..capacity).map(|_| elements.next().unwrap_or_else(unused)).collect()
        };
        self.slots = Some(slots);
    }

    fn slots_mut(&mut self) -> &mut [Element] {
        match &mut self.slots {
            Some(slots) => Arc::make_mut(slots),
            None => &mut [],
        }
    }
}
