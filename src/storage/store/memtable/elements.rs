//! The written elements of one version of a value, ordered by sub, in a copy-on-write B-tree. Another thread
//! gets a snapshot by cloning one pointer. A write while a snapshot exists copies the few nodes on its path.
//!
//! A node keeps all its entries in one block of memory, because a lookup in a large tree spends most of its
//! time on cache misses. Nodes are not merged when they shrink, only dropped when they are empty.
//!
//! A few elements need no tree, and are kept in an array (`few.rs`).

mod few;

use super::{heap, prefetch};
use crate::store::tx::Sub;
use arrayvec::ArrayVec;
use bytes::Bytes;
use few::Few;
use haypile_base::value::copied;
use std::cmp::Ordering;
use std::mem::offset_of;
use std::ops::Range;
use triomphe::Arc;

/// Most elements of a leaf.
const LEAF_WIDTH: usize = 30;
/// An inner node is split when it has this many children.
const INNER_WIDTH: usize = 96;

/// The size of a node, which is a size class of the allocator. With a power of two, the heads of all nodes
/// would compete for the same few cache sets of the CPU.
pub const LEAF_BYTES: usize = 1792;
const _: () = assert!(size_of::<Node>() + size_of::<usize>() <= LEAF_BYTES, "with its reference count");
/// The memory of a node and of its entry in its parent's `from`, which is about two thirds full.
const NODE_BYTES: usize = LEAF_BYTES + size_of::<Sub>() * 3 / 2;

/// Both variants begin with the fields that a search reads first, so these can be prefetched without reading
/// the node.
#[derive(Clone)]
#[repr(u8)]
enum Node {
    Leaf(Leaf),
    Inner(Inner),
}

/// A node with elements. Most searches compare only `heads`, the first bytes of the subs.
#[derive(Clone, Default)]
#[repr(C)]
struct Leaf {
    /// In order.
    heads: [u64; LEAF_WIDTH],
    /// For each entry of `heads`, the index of its element in `elements`.
    places: [u8; LEAF_WIDTH],
    /// The number of elements that are deletions.
    deleted: u8,
    /// In order of arrival, so that an insertion moves no element.
    elements: ArrayVec<Element, LEAF_WIDTH>,
}

/// Other nodes, in order.
#[derive(Clone, Default)]
#[repr(C)]
struct Inner {
    heads: ArrayVec<u64, INNER_WIDTH>,
    nodes: ArrayVec<Arc<Node>, INNER_WIDTH>,
    /// The lowest sub of each child. A child covers the subs up to the next child's lowest. That of the first
    /// child must never be compared: the node takes over lower subs when the one before it is dropped.
    from: Vec<Sub>,
}

/// The last write of an element.
#[derive(Clone)]
pub struct Element(Content);

/// Longest sub and value that are stored together in an entry.
const SHORT_BYTES: usize = 44;
/// The `value_len` of a short element that is deleted.
const DELETED: u8 = u8::MAX;

/// `is_new` means that no older memtable or file has the element, so deleting it needs no tombstone.
#[derive(Clone)]
enum Content {
    Short { is_new: bool, sub_len: u8, value_len: u8, bytes: [u8; SHORT_BYTES] },
    Long(Box<Long>),
}

#[derive(Clone)]
struct Long {
    is_new: bool,
    sub: Sub,
    value: Option<Bytes>,
}

#[derive(Clone, Default)]
pub struct Elements {
    layout: Layout,
    count: usize,
    bytes: usize,
}

#[derive(Clone)]
enum Layout {
    Few(Few),
    /// `depth` is the number of inner nodes on the path to each leaf.
    Tree {
        root: Arc<Node>,
        depth: usize,
    },
}

impl Default for Layout {
    fn default() -> Layout {
        Layout::Few(Few::default())
    }
}

/// A stepwise descent to an element. Each step prefetches what the next one reads.
pub struct ElementTrace<'m> {
    /// None: there is no tree, and the elements are in `few`.
    node: Option<&'m Node>,
    few: &'m [Element],
    /// The number of inner nodes left on the path.
    depth: usize,
    sub: Sub,
}

impl<'m> ElementTrace<'m> {
    /// Goes down one level. False: it is at the leaf already.
    pub fn descend(&mut self) -> bool {
        /// The size of a node's tag and of the length that follows its heads.
        const FRAME_BYTES: usize = 2 * size_of::<usize>();
        let Some(Node::Inner(inner)) = self.node.filter(|_| self.depth > 0) else { return false };
        let node: &'m Node = &inner.nodes[inner.child(&self.sub)];
        self.node = Some(node);
        self.depth -= 1;
        match self.depth {
            0 => prefetch(node, FRAME_BYTES + offset_of!(Leaf, elements)),
            1 => prefetch(node, FRAME_BYTES + offset_of!(Inner, nodes)),
            // Higher nodes are few and lie on every path, so they are cached anyway.
            _ => {}
        }
        true
    }

    /// At the leaf: the element, if it is probably there.
    pub fn guess(&self) -> Option<&'m Element> {
        let Some(Node::Leaf(leaf)) = self.node else {
            return self.few.get(few::find(self.few, &self.sub).ok()?);
        };
        // An insertion writes after the last element, and a removal moves the last element into the gap.
        prefetch(leaf.elements.last()?, usize::MAX);
        let head = head_of_sub(&self.sub);
        let at = leaf.heads[..leaf.len()].partition_point(|of| *of < head);
        let element = (at < leaf.len() && leaf.heads[at] == head).then(|| leaf.get(at))?;
        prefetch(element, usize::MAX);
        Some(element)
    }
}

/// What an element was before it was written.
#[derive(Debug, PartialEq, Eq)]
pub enum Was {
    Unwritten,
    /// The length of its value.
    Written(usize),
    /// It was new, and now nothing is left of it.
    Gone(usize),
}

/// The result of writing an element.
pub struct Done {
    pub was: Was,
    /// Nearly all of its neighbours are deletions, if it has any.
    pub is_among_deleted: bool,
}

/// The write of an element, on its way down.
struct Write<'w> {
    sub: &'w [u8],
    value: Option<&'w Bytes>,
    is_new: bool,
    /// Set by the leaf.
    done: Done,
    /// `Elements::bytes`, which each step keeps up to date.
    bytes: usize,
}

impl Write<'_> {
    /// Notes how many elements lie beside the one that is written, and how many of them are deletions.
    fn note_neighbours(&mut self, count: usize, deleted: u8) {
        self.done.is_among_deleted = count - usize::from(deleted) <= count / 8;
    }

    fn new_element(&mut self) -> Element {
        let element = Element::new(self.sub, self.value, self.is_new);
        self.bytes += element.heap_bytes();
        element
    }

    /// Overwrites an element. False: nothing is to be left of it, and the caller removes it.
    #[inline]
    fn overwrite(&mut self, element: &mut Element) -> bool {
        let (before, is_new) = (element.value().map_or(0, <[u8]>::len), element.is_new());
        self.bytes -= element.heap_bytes();
        if self.value.is_none() && is_new {
            self.done.was = Was::Gone(before);
            return false;
        }
        element.replace(self.sub, self.value, is_new);
        self.bytes += element.heap_bytes();
        self.done.was = Was::Written(before);
        true
    }
}

/// What happens to a node after a write. It is small, so that it is returned in registers.
enum Then {
    Stays,
    /// Its upper half is a new one, which begins with this sub.
    Split(Box<(Sub, Arc<Node>)>),
    IsEmpty,
}

impl Then {
    fn split(from: Sub, upper: Node) -> Then {
        Then::Split(Box::new((from, Arc::new(upper))))
    }
}

impl Element {
    fn new(sub: &[u8], value: Option<&Bytes>, is_new: bool) -> Element {
        let len = sub.len() + value.map_or(0, Bytes::len);
        Element(if len <= SHORT_BYTES {
            let mut bytes = [0; SHORT_BYTES];
            bytes[..sub.len()].copy_from_slice(sub);
            bytes[sub.len()..len].copy_from_slice(value.map_or(&[], |value| value));
            let value_len = value.map_or(DELETED, |value| value.len() as u8);
            Content::Short { is_new, sub_len: sub.len() as u8, value_len, bytes }
        } else {
            Content::Long(Box::new(Long { is_new, sub: Sub::from_slice(sub), value: value.cloned() }))
        })
    }

    /// Overwrites the element. A long element keeps its allocation.
    fn replace(&mut self, sub: &[u8], value: Option<&Bytes>, is_new: bool) {
        match &mut self.0 {
            Content::Long(long) if sub.len() + value.map_or(0, Bytes::len) > SHORT_BYTES => {
                (long.is_new, long.value) = (is_new, value.cloned());
            }
            _ => *self = Element::new(sub, value, is_new),
        }
    }

    /// The memory that the element points to.
    #[inline]
    fn heap_bytes(&self) -> usize {
        let Content::Long(long) = &self.0 else { return 0 };
        let value_bytes = heap::of_value(long.value.as_ref().map_or(0, Bytes::len));
        heap::allocated(size_of::<Long>()) + heap::spilled(&long.sub) + value_bytes
    }

    fn is_new(&self) -> bool {
        match &self.0 {
            Content::Short { is_new, .. } => *is_new,
            Content::Long(long) => long.is_new,
        }
    }

    pub fn sub(&self) -> &[u8] {
        match &self.0 {
            Content::Short { sub_len, bytes, .. } => &bytes[..usize::from(*sub_len)],
            Content::Long(long) => &long.sub,
        }
    }

    /// None: it is deleted.
    pub fn value(&self) -> Option<&[u8]> {
        match &self.0 {
            Content::Short { value_len: DELETED, .. } => None,
            Content::Short { sub_len, value_len, bytes, .. } => {
                Some(&bytes[usize::from(*sub_len)..][..usize::from(*value_len)])
            }
            Content::Long(long) => long.value.as_deref(),
        }
    }

    /// The value as owned bytes.
    pub fn to_bytes(&self) -> Option<Bytes> {
        match &self.0 {
            Content::Short { .. } => self.value().map(copied),
            Content::Long(long) => long.value.clone(),
        }
    }
}

/// The first bytes of a sub, such that they sort as it does.
pub fn head_of_sub(sub: &[u8]) -> u64 {
    match sub.first_chunk() {
        Some(head) => u64::from_be_bytes(*head),
        None => {
            let mut head = [0; 8];
            head[..sub.len()].copy_from_slice(sub);
            u64::from_be_bytes(head)
        }
    }
}

/// A binary search for a sub. `heads` are the heads of the sorted subs, and `sub_at` returns a full sub by
/// its index.
pub fn find_sub<'s>(heads: &[u64], sub: &[u8], sub_at: impl Fn(usize) -> &'s [u8]) -> Result<usize, usize> {
    let head = head_of_sub(sub);
    let mut low = heads.partition_point(|of| *of < head);
    let mut high = low + heads[low..].iter().take_while(|of| **of == head).count();
    while low < high {
        let middle = usize::midpoint(low, high);
        match sub_at(middle).cmp(sub) {
            Ordering::Less => low = middle + 1,
            Ordering::Equal => return Ok(middle),
            Ordering::Greater => high = middle,
        }
    }
    Err(low)
}

impl Leaf {
    fn len(&self) -> usize {
        self.elements.len()
    }

    fn get(&self, at: usize) -> &Element {
        &self.elements[usize::from(self.places[at])]
    }

    fn find(&self, sub: &[u8]) -> Result<usize, usize> {
        find_sub(&self.heads[..self.len()], sub, |at| self.get(at).sub())
    }

    /// The number of elements before a sub.
    fn before(&self, sub: &[u8]) -> usize {
        self.find(sub).unwrap_or_else(|at| at)
    }

    fn write(&mut self, write: &mut Write<'_>, is_last: bool) -> Then {
        write.note_neighbours(self.len(), self.deleted);
        let at = match self.find(write.sub) {
            Ok(at) => at,
            Err(at) => return self.add(at, write.new_element(), is_last),
        };
        let element = &mut self.elements[usize::from(self.places[at])];
        let was_deleted = element.value().is_none();
        if !write.overwrite(element) {
            self.remove(at);
            return if self.len() == 0 { Then::IsEmpty } else { Then::Stays };
        }
        self.deleted = self.deleted - u8::from(was_deleted) + u8::from(write.value.is_none());
        Then::Stays
    }

    fn add(&mut self, at: usize, element: Element, is_last: bool) -> Then {
        const HALF: usize = LEAF_WIDTH / 2;
        if self.len() < LEAF_WIDTH {
            self.insert(at, element);
            return Then::Stays;
        }
        let mut upper = Leaf::default();
        if is_last && at == LEAF_WIDTH {
            // When all elements are appended, as in streams, this keeps leaves full.
            upper.insert(0, element);
            return upper.split_off();
        }
        let full = std::mem::take(self);
        let mut elements: Vec<_> = full.elements.into_iter().map(Some).collect();
        for (at, place) in full.places.into_iter().enumerate() {
            let element = elements[usize::from(place)].take().expect("each has a place of its own");
            let half = if at < HALF { &mut *self } else { &mut upper };
            half.insert(half.len(), element);
        }
        if at <= HALF {
            self.insert(at, element)
        } else {
            upper.insert(at - HALF, element)
        }
        upper.split_off()
    }

    fn split_off(self) -> Then {
        Then::split(Sub::from_slice(self.get(0).sub()), Node::Leaf(self))
    }

    fn insert(&mut self, at: usize, element: Element) {
        let len = self.len();
        self.heads.copy_within(at..len, at + 1);
        self.places.copy_within(at..len, at + 1);
        (self.heads[at], self.places[at]) = (head_of_sub(element.sub()), len as u8);
        self.deleted += u8::from(element.value().is_none());
        self.elements.push(element);
    }

    fn remove(&mut self, at: usize) {
        let (gone, last) = (self.places[at], self.len() - 1);
        self.heads.copy_within(at + 1.., at);
        self.places.copy_within(at + 1.., at);
        // The last element takes the place of this one.
        if let Some(moved) = self.places[..last].iter_mut().find(|place| usize::from(**place) == last) {
            *moved = gone;
        }
        self.elements.swap_remove(usize::from(gone));
    }
}

impl Inner {
    /// Searches the borders between the children.
    fn find(&self, sub: &[u8]) -> Result<usize, usize> {
        find_sub(&self.heads[1..], sub, |at| &self.from[at + 1])
    }

    /// The last child that may have lower subs.
    fn child_below(&self, sub: &[u8]) -> usize {
        self.find(sub).unwrap_or_else(|at| at)
    }

    /// The child that has a sub, if any has it.
    fn child(&self, sub: &[u8]) -> usize {
        self.find(sub).map_or_else(|at| at, |at| at + 1)
    }

    fn write(&mut self, write: &mut Write<'_>, is_last: bool) -> Then {
        let at = self.child(write.sub);
        let is_last = is_last && at + 1 == self.nodes.len();
        match Arc::make_mut(&mut self.nodes[at]).write(write, is_last) {
            Then::Stays => Then::Stays,
            Then::Split(upper) => {
                write.bytes += child_bytes(&upper.0);
                self.add(at + 1, *upper)
            }
            Then::IsEmpty => self.drop_child(at, write),
        }
    }

    fn add(&mut self, at: usize, (from, node): (Sub, Arc<Node>)) -> Then {
        const HALF: usize = INNER_WIDTH / 2;
        self.heads.insert(at, head_of_sub(&from));
        self.from.insert(at, from);
        self.nodes.insert(at, node);
        if self.nodes.len() < INNER_WIDTH {
            return Then::Stays;
        }
        let (heads, nodes) = (self.heads.drain(HALF..).collect(), self.nodes.drain(HALF..).collect());
        let from = self.from.split_off(HALF);
        Then::split(from[0].clone(), Node::Inner(Inner { heads, nodes, from }))
    }

    fn drop_child(&mut self, at: usize, write: &mut Write<'_>) -> Then {
        self.nodes.remove(at);
        if self.nodes.is_empty() {
            write.bytes -= child_bytes(&self.from[0]);
            return Then::IsEmpty;
        }
        // The previous child takes over the range of subs. If the first child was dropped, the next one does.
        let at = at.max(1);
        self.heads.remove(at);
        write.bytes -= child_bytes(&self.from.remove(at));
        Then::Stays
    }
}

/// The memory of a node whose parent has this lowest sub for it.
fn child_bytes(from: &Sub) -> usize {
    NODE_BYTES + heap::spilled(from)
}

impl Node {
    /// `is_last`: no node comes after this one.
    fn write(&mut self, write: &mut Write<'_>, is_last: bool) -> Then {
        match self {
            Node::Leaf(leaf) => leaf.write(write, is_last),
            Node::Inner(inner) => inner.write(write, is_last),
        }
    }
}

impl Elements {
    /// The number of elements, including deleted ones.
    pub fn count(&self) -> usize {
        self.count
    }

    /// The heap memory of the elements and their values, including what is shared with a snapshot.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn get(&self, sub: &[u8]) -> Option<&Element> {
        let mut node: &Node = match &self.layout {
            Layout::Few(few) => return few.elements().get(few::find(few.elements(), sub).ok()?),
            Layout::Tree { root, .. } => root,
        };
        loop {
            match node {
                Node::Leaf(leaf) => return leaf.find(sub).ok().map(|at| leaf.get(at)),
                Node::Inner(inner) => node = &inner.nodes[inner.child(sub)],
            }
        }
    }

    pub fn trace(&self, sub: Sub) -> ElementTrace<'_> {
        match &self.layout {
            Layout::Few(few) => {
                prefetch(few.elements(), usize::MAX);
                ElementTrace { node: None, few: few.elements(), depth: 0, sub }
            }
            Layout::Tree { root, depth } => {
                ElementTrace { node: Some(&**root), few: &[], depth: *depth, sub }
            }
        }
    }

    /// Writes an element, or deletes it if `value` is None. `is_new` means that it exists nowhere else, so
    /// that deleting it later needs no tombstone.
    pub fn write(&mut self, sub: &[u8], value: Option<&Bytes>, is_new: bool) -> Done {
        let done = Done { was: Was::Unwritten, is_among_deleted: false };
        let mut write = Write { sub, value, is_new: is_new && value.is_some(), done, bytes: self.bytes };
        if let Layout::Few(few) = &mut self.layout
            && !few.has_room_for(sub)
        {
            write.bytes = write.bytes - few.bytes() + NODE_BYTES;
            self.layout = Layout::tree_of(few);
        }
        match &mut self.layout {
            Layout::Few(few) => few.write(&mut write),
            Layout::Tree { root, depth } => {
                if let Then::Split(upper) = Arc::make_mut(root).write(&mut write, true) {
                    write.bytes += NODE_BYTES + child_bytes(&upper.0);
                    let mut above = Inner::default();
                    above.add(0, (Sub::new(), Arc::clone(root)));
                    above.add(1, *upper);
                    *root = Arc::new(Node::Inner(above));
                    *depth += 1;
                }
            }
        }
        self.bytes = write.bytes;
        match write.done.was {
            Was::Unwritten => self.count += 1,
            Was::Written(_) => {}
            // An empty root must not stay: an inner node needs a child.
            Was::Gone(_) if self.count == 1 => *self = Elements::default(),
            Was::Gone(_) => self.count -= 1,
        }
        write.done
    }

    pub fn iter(&self) -> InRange<'_> {
        self.range(&[], None, false)
    }

    /// The elements from the sub `from` up to but excluding `to`, or up to the end if `to` is None.
    pub fn range<'m>(&'m self, from: &'m [u8], to: Option<&'m [u8]>, backward: bool) -> InRange<'m> {
        let empty = InRange { root: None, few: &[], from, to, backward, leaf: None, inside: 0..0 };
        match &self.layout {
            Layout::Few(few) => {
                let few = few.elements();
                let before = |sub: &[u8]| few::find(few, sub).unwrap_or_else(|at| at);
                InRange { few, inside: before(from)..to.map_or(few.len(), before), ..empty }
            }
            Layout::Tree { root, .. } => InRange { root: Some(&**root), ..empty },
        }
    }
}

impl Layout {
    /// A tree of one leaf, which takes over these elements. It is not inlined, so that other writes need no
    /// stack for a leaf.
    #[inline(never)]
    fn tree_of(few: &mut Few) -> Layout {
        let mut leaf = Leaf::default();
        for element in few.take_elements() {
            leaf.insert(leaf.len(), element);
        }
        Layout::Tree { root: Arc::new(Node::Leaf(leaf)), depth: 0 }
    }
}

/// An iterator over a range of elements, forwards or backwards. It descends from the root again for each
/// leaf.
pub struct InRange<'m> {
    /// None: no further leaf is to be visited.
    root: Option<&'m Node>,
    /// The elements, if there is no tree.
    few: &'m [Element],
    /// The part of the range that is still to be visited.
    from: &'m [u8],
    to: Option<&'m [u8]>,
    backward: bool,
    leaf: Option<&'m Leaf>,
    /// What is left to visit of `leaf`, or of `few`.
    inside: Range<usize>,
}

impl<'m> InRange<'m> {
    fn next_leaf(&mut self, root: &'m Node) {
        let (mut node, mut border, mut next) = (root, None, None);
        let leaf = loop {
            match node {
                Node::Leaf(leaf) => break leaf,
                Node::Inner(inner) => {
                    let at = match self.to {
                        _ if !self.backward => inner.child(self.from),
                        Some(to) => inner.child_below(to),
                        None => inner.nodes.len() - 1,
                    };
                    let other_side = if self.backward { at } else { at + 1 };
                    if (1..inner.nodes.len()).contains(&other_side) {
                        border = Some(&inner.from[other_side][..]);
                    }
                    node = &inner.nodes[at];
                    next = inner.nodes.get(other_side);
                }
            }
        };
        if let Some(next) = next.filter(|_| self.to.is_none() && !self.backward) {
            // A scan without an upper bound is going to read the next leaf.
            prefetch(&**next, usize::MAX);
        }
        let border = border.filter(|at| *at > self.from && self.to.is_none_or(|to| *at < to));
        // If the range continues beyond the leaf's border, it includes everything up to that border.
        let low = if self.backward && border.is_some() { 0 } else { leaf.before(self.from) };
        let high = match self.to {
            Some(to) if self.backward || border.is_none() => leaf.before(to),
            _ => leaf.len(),
        };
        (self.inside, self.leaf) = (low..high, Some(leaf));
        match border {
            Some(border) if self.backward => self.to = Some(border),
            Some(border) => self.from = border,
            None => self.root = None,
        }
    }
}

impl<'m> Iterator for InRange<'m> {
    type Item = &'m Element;

    fn next(&mut self) -> Option<&'m Element> {
        loop {
            let at = if self.backward { self.inside.next_back() } else { self.inside.next() };
            match (at, self.leaf) {
                (Some(at), Some(leaf)) => return Some(leaf.get(at)),
                (Some(at), None) => return self.few.get(at),
                (None, _) => self.next_leaf(self.root?),
            }
        }
    }
}

#[cfg(test)]
mod tests;
