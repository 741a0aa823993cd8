//! The written elements of one version of a value, ordered by sub, in a copy-on-write B-tree. Another thread
//! gets a snapshot by cloning one pointer. A write while a snapshot exists copies the few nodes on its path.
//!
//! A node keeps all its entries in one block of memory, because a lookup in a large tree spends most of its
//! time on cache misses. Nodes are not merged when they shrink, only dropped when they are empty.

use super::prefetch;
use crate::store::tx::Sub;
use arrayvec::ArrayVec;
use bytes::Bytes;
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

/// Both variants begin with the fields that a search reads first, so these can be prefetched without reading
/// the node.
#[derive(Clone)]
#[repr(u8)]
enum Node {
    Leaf(Leaf),
    Inner(Inner),
}

/// A node with elements. Most searches compare only `heads`, the first bytes of the subs.
#[derive(Clone)]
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
    /// The lowest sub of each child. A child covers the subs up to the next child's lowest.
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
    root: Arc<Node>,
    /// The number of inner nodes on the path to each leaf.
    depth: usize,
    count: usize,
}

/// A stepwise descent to an element. Each step prefetches what the next one reads.
pub struct ElementTrace<'m> {
    node: &'m Node,
    /// The number of inner nodes left on the path.
    depth: usize,
    sub: Sub,
}

impl<'m> ElementTrace<'m> {
    /// Goes down one level. False: it is at the leaf already.
    pub fn descend(&mut self) -> bool {
        /// The size of a node's tag and of the length that follows its heads.
        const FRAME_BYTES: usize = 2 * size_of::<usize>();
        let Some(depth) = self.depth.checked_sub(1) else { return false };
        if let Node::Inner(inner) = self.node {
            self.node = &inner.nodes[inner.child(&self.sub)];
        }
        self.depth = depth;
        match depth {
            0 => prefetch(self.node, FRAME_BYTES + offset_of!(Leaf, elements)),
            1 => prefetch(self.node, FRAME_BYTES + offset_of!(Inner, nodes)),
            // Higher nodes are few and lie on every path, so they are cached anyway.
            _ => {}
        }
        true
    }

    /// At the leaf: the element, if it is probably there.
    pub fn guess(&self) -> Option<&'m Element> {
        let Node::Leaf(leaf) = self.node else { return None };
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

impl Default for Leaf {
    fn default() -> Leaf {
        Leaf { heads: [0; LEAF_WIDTH], places: [0; LEAF_WIDTH], deleted: 0, elements: ArrayVec::new() }
    }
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
        let Write { sub, value, is_new, .. } = *write;
        write.done.is_among_deleted = self.len() - usize::from(self.deleted) <= self.len() / 8;
        let at = match self.find(sub) {
            Ok(at) => at,
            Err(at) => return self.add(at, Element::new(sub, value, is_new), is_last),
        };
        let element = &mut self.elements[usize::from(self.places[at])];
        let (before, is_new) = (element.value().map_or(0, <[u8]>::len), element.is_new());
        if value.is_none() && is_new {
            self.remove(at);
            write.done.was = Was::Gone(before);
            return if self.len() == 0 { Then::IsEmpty } else { Then::Stays };
        }
        self.deleted = self.deleted - u8::from(element.value().is_none()) + u8::from(value.is_none());
        element.replace(sub, value, is_new);
        write.done.was = Was::Written(before);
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
    /// The number of children before a sub.
    fn before(&self, sub: &[u8]) -> usize {
        find_sub(&self.heads, sub, |at| &self.from[at]).unwrap_or_else(|at| at)
    }

    /// The child that has a sub, if any has it.
    fn child(&self, sub: &[u8]) -> usize {
        find_sub(&self.heads, sub, |at| &self.from[at]).unwrap_or_else(|behind| behind.saturating_sub(1))
    }

    fn write(&mut self, write: &mut Write<'_>, is_last: bool) -> Then {
        let at = self.child(write.sub);
        let is_last = is_last && at + 1 == self.nodes.len();
        match Arc::make_mut(&mut self.nodes[at]).write(write, is_last) {
            Then::Stays => Then::Stays,
            Then::Split(upper) => self.add(at + 1, *upper),
            Then::IsEmpty => self.drop_child(at),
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

    fn drop_child(&mut self, at: usize) -> Then {
        self.nodes.remove(at);
        if self.nodes.is_empty() {
            return Then::IsEmpty;
        }
        // The previous child takes over the range of subs. If the first child was dropped, the next one does.
        let at = at.max(1);
        self.heads.remove(at);
        self.from.remove(at);
        Then::Stays
    }
}

impl Default for Node {
    fn default() -> Node {
        Node::Leaf(Leaf::default())
    }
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

    pub fn get(&self, sub: &[u8]) -> Option<&Element> {
        let mut node = &*self.root;
        loop {
            match node {
                Node::Leaf(leaf) => return leaf.find(sub).ok().map(|at| leaf.get(at)),
                Node::Inner(inner) => node = &inner.nodes[inner.child(sub)],
            }
        }
    }

    pub fn trace(&self, sub: Sub) -> ElementTrace<'_> {
        ElementTrace { node: &self.root, depth: self.depth, sub }
    }

    /// Writes an element, or deletes it if `value` is None. `is_new` means that it exists nowhere else, so
    /// that deleting it later needs no tombstone.
    pub fn write(&mut self, sub: &[u8], value: Option<&Bytes>, is_new: bool) -> Done {
        let done = Done { was: Was::Unwritten, is_among_deleted: false };
        let mut write = Write { sub, value, is_new: is_new && value.is_some(), done };
        match Arc::make_mut(&mut self.root).write(&mut write, true) {
            Then::Stays => {}
            Then::Split(upper) => {
                let mut root = Inner::default();
                root.add(0, (Sub::new(), std::mem::take(&mut self.root)));
                root.add(1, *upper);
                self.root = Arc::new(Node::Inner(root));
                self.depth += 1;
            }
            Then::IsEmpty => (self.root, self.depth) = Default::default(),
        }
        match write.done.was {
            Was::Unwritten => self.count += 1,
            Was::Written(_) => {}
            Was::Gone(_) => self.count -= 1,
        }
        write.done
    }

    pub fn iter(&self) -> InRange<'_> {
        self.range(&[], None, false)
    }

    /// The elements from the sub `from` up to but excluding `to`, or up to the end if `to` is None.
    pub fn range<'m>(&'m self, from: &'m [u8], to: Option<&'m [u8]>, backward: bool) -> InRange<'m> {
        InRange { root: &self.root, from, to, backward, leaf: None, inside: 0..0, ends: false }
    }
}

/// An iterator over a range of elements, forwards or backwards. It descends from the root again for each
/// leaf.
pub struct InRange<'m> {
    root: &'m Node,
    /// The part of the range that is still to be visited.
    from: &'m [u8],
    to: Option<&'m [u8]>,
    backward: bool,
    leaf: Option<&'m Leaf>,
    inside: Range<usize>,
    /// No leaf comes after this one.
    ends: bool,
}

impl<'m> InRange<'m> {
    fn next_leaf(&mut self) {
        let (mut node, mut border, mut next) = (self.root, None, None);
        let leaf = loop {
            match node {
                Node::Leaf(leaf) => break leaf,
                Node::Inner(inner) => {
                    let at = match self.to {
                        _ if !self.backward => inner.child(self.from),
                        Some(to) => inner.before(to).saturating_sub(1),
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
            None => self.ends = true,
        }
    }
}

impl<'m> Iterator for InRange<'m> {
    type Item = &'m Element;

    fn next(&mut self) -> Option<&'m Element> {
        loop {
            let at = if self.backward { self.inside.next_back() } else { self.inside.next() };
            if let (Some(at), Some(leaf)) = (at, self.leaf) {
                return Some(leaf.get(at));
            }
            if self.ends {
                return None;
            }
            self.next_leaf();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    type Model = BTreeMap<Vec<u8>, Option<Bytes>>;

    fn check(elements: &Elements, model: &Model, random: &mut fastrand::Rng, sub: impl Fn(u32) -> Vec<u8>) {
        assert_eq!(elements.count(), model.len());
        let same = |found: InRange<'_>, right: &mut dyn Iterator<Item = (&Vec<u8>, &Option<Bytes>)>| {
            let right = right.map(|(sub, value)| (&sub[..], value.as_deref()));
            assert!(found.map(|element| (element.sub(), element.value())).eq(right));
        };
        same(elements.iter(), &mut model.iter());
        for _ in 0..20 {
            let [a, b] = [(); 2].map(|()| sub(random.u32(..)));
            let (from, to) = (a.clone().min(b.clone()), a.max(b));
            assert_eq!(elements.get(&from).map(Element::to_bytes).as_ref(), model.get(&from));
            same(elements.range(&from, Some(&to), false), &mut model.range(from.clone()..to.clone()));
            same(elements.range(&from, Some(&to), true), &mut model.range(from.clone()..to.clone()).rev());
        }
    }

    /// Uses subs of all lengths, many with a common prefix, and subs that come and go like those of a queue.
    #[test]
    fn elements_are_in_order_and_a_share_stays_as_it_was() {
        for (seed, kinds) in [(1, 20_000), (2, 300), (3, 5_000)] {
            let mut random = fastrand::Rng::with_seed(seed);
            let sub = |number: u32| {
                let text = format!("{:x}", (number % kinds).wrapping_mul(0x9e37_79b1));
                [&b"same-start"[..usize::from((number % kinds).is_multiple_of(3)) * 10], text.as_bytes()]
                    .concat()
            };
            let (mut elements, mut model) = (Elements::default(), Model::new());
            let (mut older, mut shares) = (Model::new(), Vec::new());
            for step in 0..40_000u32 {
                let name = sub(random.u32(..));
                // They grow, shrink until little is left, and grow again.
                let puts = random.u32(..10) < if step / 8_000 % 2 == 0 { 8 } else { 1 };
                let value = puts.then(|| Bytes::from(vec![step as u8; random.usize(..60)]));
                if step == 20_000 {
                    older = model.clone();
                    (elements, model) = Default::default();
                }
                let before = model.get(&name).cloned();
                let is_new = before.as_ref().or(older.get(&name)).is_none_or(Option::is_none);
                let len = before.map(|before| before.map_or(0, |before| before.len()));
                match elements.write(&name, value.as_ref(), is_new).was {
                    Was::Unwritten => assert_eq!(len, None),
                    Was::Written(was) | Was::Gone(was) => assert_eq!(len, Some(was)),
                }
                match elements.get(&name) {
                    None => drop(model.remove(&name)),
                    Some(written) => {
                        assert_eq!(written.to_bytes(), value);
                        model.insert(name.clone(), value);
                    }
                }
                // Overlaid on the older data, the written elements must give the current state.
                let written = elements.get(&name).map(Element::to_bytes);
                assert_eq!(written.or(older.get(&name).cloned()).flatten().is_some(), puts);
                if random.u32(..4_000) == 0 {
                    shares.push((elements.clone(), model.clone()));
                }
            }
            shares.push((elements, model));
            assert!(shares.len() > 3);
            shares.iter().for_each(|(elements, model)| check(elements, model, &mut random, sub));
        }
    }

    #[test]
    fn a_trace_ends_at_its_element() {
        let sub = |number: u64| Sub::from_slice(&number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes());
        let mut elements = Elements::default();
        for number in 0..20_000 {
            elements.write(&sub(number), Some(&Bytes::new()), true);
        }
        assert!(elements.depth > 1);
        for number in (0..40_000).step_by(7) {
            let mut trace = elements.trace(sub(number));
            while trace.descend() {}
            let is_there = number < 20_000;
            assert_eq!(trace.guess().map(Element::sub), is_there.then_some(&sub(number)[..]));
        }
    }

    #[test]
    fn deletions_side_by_side_are_told_from_those_among_as_many_writes() {
        let mut random = fastrand::Rng::with_seed(4);
        let (mut moved, mut trimmed, mut counts) = (Elements::default(), Elements::default(), [0, 0]);
        for at in 0..50_000u64 {
            let [from, to] = [(); 2].map(|()| random.u64(..).to_be_bytes());
            counts[0] += usize::from(moved.write(&from, None, false).is_among_deleted);
            moved.write(&to, Some(&Bytes::new()), true);
            counts[1] += usize::from(trimmed.write(&at.to_be_bytes(), None, false).is_among_deleted);
            trimmed.write(&(at + 1_000_000).to_be_bytes(), Some(&Bytes::new()), true);
        }
        assert!(counts[0] < 100 && counts[1] > 49_900, "{counts:?}");
    }

    #[test]
    fn a_queue_leaves_nothing_behind() {
        let mut elements = Elements::default();
        for at in 0..50_000u64 {
            elements.write(&at.to_be_bytes(), Some(&Bytes::new()), true);
            if at >= 1_000 {
                elements.write(&(at - 1_000).to_be_bytes(), None, false);
            }
        }
        assert_eq!((elements.count(), elements.iter().count()), (1_000, 1_000));
        for at in 49_000..50_000u64 {
            elements.write(&at.to_be_bytes(), None, false);
        }
        assert!(elements.count() == 0 && matches!(&*elements.root, Node::Leaf(leaf) if leaf.len() == 0));
    }
}
