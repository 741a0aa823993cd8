//! Physical keys: the bytes under which RocksDB stores rows, elements and time index entries. FORMAT.md has
//! the layout.
//!
//! These are pure functions on bytes. They know nothing of RocksDB, of the contents of rows, or of which slot
//! a generation belongs to.

use super::row::Version;
use super::tx::Subs;
use haypile_base::slot::{ShardId, Slot, TableId};
use smallvec::SmallVec;

/// Identifies one generation of a slot's data, and is the prefix of all its keys. Emptying a slot, or
/// replacing its data, gives the slot a new generation. Generations are local to the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Generation(pub u32);

impl Generation {
    /// Holds the store's metadata, never a user's keys.
    pub const SYSTEM: Generation = Generation(0);
    /// The first one that may be given to a slot.
    pub const FIRST: Generation = Generation(1);

    /// The next generation. Numbers are never reused: a shard that has used four billion of them must be
    /// rebuilt by copying.
    pub fn next(self) -> Generation {
        // The last number stays free, so that there is a prefix above every generation.
        assert!(self.0 < u32::MAX - 1, "generations of this shard are used up");
        Generation(self.0 + 1)
    }
}

/// Longest name of a key, field, member, group or consumer, in bytes.
pub use haypile_base::limits::KEY_NAME_MAX_BYTES as NAME_MAX_BYTES;

const KEY_STACK_BYTES: usize = 96;
/// A physical key; most fit on the stack.
pub type Key = SmallVec<[u8; KEY_STACK_BYTES]>;

/// The column families. Their names are stored on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    /// Metadata rows and the store's own metadata.
    Row,
    /// Pieces of long strings and elements of collections.
    Element,
    /// The time index: names by expiry time.
    Time,
    /// Pieces of long strings that were written since this family was created. Not every store has it.
    Piece,
    /// Large entries of the others, by the flush that wrote them. Not every store has it.
    Blob,
}

impl Family {
    pub const ALL: [Family; 5] = [Family::Row, Family::Element, Family::Time, Family::Piece, Family::Blob];
    /// Those that a store gets when it needs them.
    pub(super) const OPTIONAL: [Family; 2] = [Family::Piece, Family::Blob];
    /// Those whose keys begin with a generation, rows first.
    pub const OF_SLOTS: [Family; 3] = [Family::Row, Family::Element, Family::Piece];
    pub const OF_ELEMENTS: [Family; 2] = [Family::Element, Family::Piece];

    pub(super) fn named(name: &[u8]) -> Option<Family> {
        Family::ALL.into_iter().find(|family| family.name().as_bytes() == name)
    }

    pub fn name(self) -> &'static str {
        match self {
            Family::Row => "default",
            Family::Element => "element",
            Family::Time => "time",
            Family::Piece => "piece",
            Family::Blob => "blob",
        }
    }
}

/// What was not in memory and has to be read from the files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted(pub(super) Vec<Want>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Want {
    Key(Family, Key),
    /// An element that the files were found not to have. It needs no read, and the next run no lookup.
    Absent(Key),
    /// The first elements of a range in its direction, until either bound is reached.
    Elements {
        range: Box<ElementRange>,
        elements_max: usize,
        bytes_max: usize,
    },
}

impl Wanted {
    pub fn row(generation: Generation, name: &[u8]) -> Wanted {
        Wanted(vec![Want::Key(Family::Row, row_key(generation, name))])
    }

    pub fn element(key: &ElementKey) -> Wanted {
        Wanted(vec![Want::Key(Family::Element, Key::from_slice(&key.0))])
    }

    /// The beginning of a range, up to the element that reaches either bound.
    pub fn elements_up_to(range: &ElementRange, elements_max: usize, bytes_max: usize) -> Wanted {
        Wanted(vec![Want::Elements { range: Box::new(range.clone()), elements_max, bytes_max }])
    }

    /// Adds to `all` what it does not want yet. Ranges may be large, so all but a few are left to the next run.
    pub fn add_to(self, all: &mut Option<Wanted>) {
        const RANGES_MAX: usize = 8;
        let Some(Wanted(all)) = all else { return *all = Some(self) };
        let is_range = |want: &&Want| matches!(want, Want::Elements { .. });
        for want in self.0 {
            let has_room = !is_range(&&want) || all.iter().filter(is_range).count() < RANGES_MAX;
            if has_room && !all.contains(&want) {
                all.push(want);
            }
        }
    }

    /// Notes in `all` that the files lack an element, unless searching `all` would then cost as much as a lookup.
    pub fn note_absent(all: &mut Option<Wanted>, key: ElementKey) {
        const NOTED_MAX: usize = 256;
        let Wanted(all) = all.get_or_insert(Wanted(Vec::new()));
        if all.len() < NOTED_MAX {
            all.push(Want::Absent(key.0));
        }
    }

    pub fn needs_read(&self) -> bool {
        self.0.iter().any(|want| !matches!(want, Want::Absent(_)))
    }

    /// Each row, element and range by itself.
    pub fn split(mut self) -> impl Iterator<Item = Wanted> {
        std::iter::from_fn(move || match self.0.len() {
            0 => None,
            1 => Some(Wanted(std::mem::take(&mut self.0))),
            len => Some(Wanted(self.0.split_off(len - 1))),
        })
    }
}

/// An element's physical key in its parts.
#[derive(Clone, Copy)]
pub struct ElementParts<'k> {
    /// The generation of the slot.
    pub incarnation: Generation,
    pub name: &'k [u8],
    pub version: Version,
    pub sub: &'k [u8],
}

impl ElementParts<'_> {
    pub fn key(self) -> ElementKey {
        ElementKey::new(self.incarnation, self.name, self.version, self.sub)
    }
}

/// An element's physical key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ElementKey(pub(super) Key);

impl ElementKey {
    pub fn new(generation: Generation, name: &[u8], version: Version, sub: &[u8]) -> ElementKey {
        ElementKey(element_key(generation, name, version, sub))
    }

    pub fn parts(&self) -> ElementParts<'_> {
        let parts = split_element_key(&self.0).expect("it was put together here");
        let (generation, name, version, sub) = parts;
        ElementParts { incarnation: generation, name, version, sub }
    }

    /// The generation and the name of the row that the element belongs to.
    pub fn row(&self) -> (Generation, &[u8]) {
        let (prefix, rest) = self.split().0.split_first_chunk::<4>().expect("a key begins with its prefix");
        (Generation(u32::from_be_bytes(*prefix)), &rest[2..rest.len() - 8])
    }

    /// The key up to and including the version, and the sub.
    pub fn split(&self) -> (&[u8], &[u8]) {
        let [.., high, low] = *self.0.first_chunk::<6>().expect("a key begins with its prefix and a length");
        self.0.split_at(4 + 2 + usize::from(u16::from_be_bytes([high, low])) + 8)
    }

    /// The sub, given the length of what precedes it.
    pub fn sub(&self, head_bytes: usize) -> &[u8] {
        &self.0[head_bytes..]
    }

    #[expect(clippy::len_without_is_empty, reason = "a key has at least its prefix")]
    pub fn len(&self) -> usize {
        self.0.len()
    }
}

/// A range of one key's elements of one version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ElementRange {
    pub from: ElementKey,
    /// Exclusive.
    pub to: ElementKey,
    pub backward: bool,
    /// Length of each key up to its sub, in bytes.
    pub head_bytes: usize,
}

impl ElementRange {
    /// Another range of the same key and version.
    pub fn with_subs(&self, subs: &Subs) -> ElementRange {
        ElementRange::below(self.head(), subs)
    }

    /// A range of the element keys that begin with `head`.
    pub fn below(head: &[u8], subs: &Subs) -> ElementRange {
        let key = |sub: &[u8]| ElementKey(joined(&[], head, &[], sub));
        let (from, to) = (key(&subs.from), key(&subs.to));
        ElementRange { from, to, backward: subs.backward, head_bytes: head.len() }
    }

    /// The first sub, and the one at which the range ends.
    pub fn subs(&self) -> (&[u8], &[u8]) {
        (self.from.sub(self.head_bytes), self.to.sub(self.head_bytes))
    }

    /// What all keys of the range begin with; the sub follows.
    pub fn head(&self) -> &[u8] {
        &self.from.0[..self.head_bytes]
    }

    pub fn new(generation: Generation, name: &[u8], version: Version, subs: &Subs) -> ElementRange {
        ElementRange::below(&element_head(generation, name, version), subs)
    }
}

pub(super) fn row_key(generation: Generation, name: &[u8]) -> Key {
    check_name(name);
    let mut key = prefix(generation);
    key.extend_from_slice(name);
    key
}

pub(super) fn element_key(generation: Generation, name: &[u8], version: Version, sub: &[u8]) -> Key {
    check_name(name);
    let (mut head, mut middle) = ([0; 6], [0; 8]);
    head[..4].copy_from_slice(&generation.0.to_be_bytes());
    head[4..].copy_from_slice(&(name.len() as u16).to_be_bytes());
    middle.copy_from_slice(&version.0.to_be_bytes());
    joined(&head, name, &middle, sub)
}

/// What the keys of all elements of one version of a key begin with; the sub follows.
pub fn element_head(generation: Generation, name: &[u8], version: Version) -> Key {
    element_key(generation, name, version, &[])
}

/// Concatenates the parts of a key. Keys are built several times for each element that a command touches, so
/// parts of a known length are arrays: copying them is one store, not a call of memcpy.
fn joined<const H: usize, const M: usize>(head: &[u8; H], name: &[u8], middle: &[u8; M], sub: &[u8]) -> Key {
    let (name_end, sub_at) = (H + name.len(), H + name.len() + M);
    let len = sub_at + sub.len();
    if len > KEY_STACK_BYTES {
        return Key::from_vec([head, name, middle, sub].concat());
    }
    let mut key = [0; KEY_STACK_BYTES];
    key[..H].copy_from_slice(head);
    key[H..name_end].copy_from_slice(name);
    key[name_end..sub_at].copy_from_slice(middle);
    key[sub_at..len].copy_from_slice(sub);
    Key::from_buf_and_len(key, len)
}

pub(super) fn time_key(expire_ms: u64, generation: Generation, name: &[u8]) -> Key {
    check_name(name);
    let mut key = Key::from_slice(&expire_ms.to_be_bytes());
    key.extend_from_slice(&generation.0.to_be_bytes());
    key.extend_from_slice(name);
    key
}

fn check_name(name: &[u8]) {
    assert!(name.len() <= NAME_MAX_BYTES, "names are checked where commands are read");
}

pub(super) fn prefix(generation: Generation) -> Key {
    Key::from_slice(&generation.0.to_be_bytes())
}

/// A key above all keys of a generation and below all keys of the next one.
///
/// The next generation's prefix cannot be used where RocksDB treats the end of a range as inclusive, because
/// that prefix is also the key of the row with the empty name.
pub(super) fn last_key(generation: Generation) -> Vec<u8> {
    const LONGEST_KEY_BYTES: usize = 4 + 2 + NAME_MAX_BYTES + 8 + (8 + NAME_MAX_BYTES) + 16;
    let mut key = vec![0xff; LONGEST_KEY_BYTES + 1];
    key[..4].copy_from_slice(&generation.0.to_be_bytes());
    key
}

pub(super) fn split_row_key(key: &[u8]) -> Option<(Generation, &[u8])> {
    let (head, name) = key.split_first_chunk::<4>()?;
    Some((Generation(u32::from_be_bytes(*head)), name))
}

pub(super) fn split_element_key(key: &[u8]) -> Option<(Generation, &[u8], Version, &[u8])> {
    let (generation, rest) = split_row_key(key)?;
    let (name, version, sub) = split_element_tail(rest)?;
    Some((generation, name, version, sub))
}

/// Decodes an element's key without its generation: name, version and sub.
pub(super) fn split_element_tail(key: &[u8]) -> Option<(&[u8], Version, &[u8])> {
    let (name_len, rest) = key.split_first_chunk::<2>()?;
    let (name, rest) = rest.split_at_checked(usize::from(u16::from_be_bytes(*name_len)))?;
    let (version, sub) = rest.split_first_chunk::<8>()?;
    Some((name, Version(u64::from_be_bytes(*version)), sub))
}

/// Whether this is the sub of a piece of a string, which is its number. No tag of a collection is 0.
pub(super) fn is_piece(sub: &[u8]) -> bool {
    matches!(sub, [0, _, _, _])
}

pub(super) fn split_time_key(key: &[u8]) -> Option<(u64, Generation, &[u8])> {
    let (expire_ms, rest) = key.split_first_chunk::<8>()?;
    let (generation, name) = split_row_key(rest)?;
    Some((u64::from_be_bytes(*expire_ms), generation, name))
}

/// Names of the store's own metadata rows, under `Generation::SYSTEM`.
pub(super) mod system {
    use super::*;

    pub const FORMAT: [u8; 1] = [1];
    pub const PERSISTED_LSN: [u8; 1] = [2];
    pub const SLOT: [u8; 1] = [3];
    pub const NEXT_GENERATION: [u8; 1] = [4];
    pub const PARTICIPANT: [u8; 1] = [5];
    pub const COMMIT_RECORD_FLOOR: [u8; 1] = [6];
    pub const SLOTS_LSN: [u8; 1] = [8];
    const SLOT_COUNTS: u8 = 9;

    pub fn participant_name(coordinator: ShardId) -> [u8; 3] {
        let [h0, h1] = coordinator.0.to_be_bytes();
        [PARTICIPANT[0], h0, h1]
    }

    pub fn slot_name(table: TableId, slot: Slot) -> [u8; 7] {
        let [t0, t1, t2, t3] = table.0.to_be_bytes();
        let [s0, s1] = slot.0.to_be_bytes();
        [SLOT[0], t0, t1, t2, t3, s0, s1]
    }

    pub fn slot_counts_name(table: TableId, slot: Slot) -> [u8; 7] {
        let mut name = slot_name(table, slot);
        name[0] = SLOT_COUNTS;
        name
    }

    pub fn split_slot_name(name: &[u8]) -> Option<(TableId, Slot)> {
        let [tag, t0, t1, t2, t3, s0, s1] = *name.first_chunk::<7>()?;
        let table = TableId(u32::from_be_bytes([t0, t1, t2, t3]));
        (name.len() == 7 && tag == SLOT[0]).then_some((table, Slot(u16::from_be_bytes([s0, s1]))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn bytes(max: usize) -> impl Strategy<Value = Vec<u8>> {
        proptest::collection::vec(any::<u8>(), 0..max)
    }

    proptest! {
        #[test]
        fn keys_come_apart_as_they_were_put_together(
            inc in 1..u32::MAX, name in bytes(300), version: u64, sub in bytes(40), at: u64,
        ) {
            let inc = Generation(inc);
            let row = row_key(inc, &name);
            prop_assert_eq!(split_row_key(&row), Some((inc, &name[..])));
            let element = element_key(inc, &name, Version(version), &sub);
            prop_assert_eq!(split_element_key(&element), Some((inc, &name[..], Version(version), &sub[..])));
            let time = time_key(at, inc, &name);
            prop_assert_eq!(split_time_key(&time), Some((at, inc, &name[..])));
        }

        #[test]
        fn rows_sort_by_name_and_stay_inside_their_generation(
            inc in 1..u32::MAX - 1, a in bytes(20), b in bytes(20),
        ) {
            let (inc, next) = (Generation(inc), Generation(inc + 1));
            prop_assert_eq!(row_key(inc, &a).cmp(&row_key(inc, &b)), a.cmp(&b));
            prop_assert!(row_key(inc, &a)[..] < last_key(inc)[..]);
            prop_assert!(last_key(inc)[..] < row_key(next, b"")[..]);
        }

        #[test]
        fn splitting_never_panics(key in bytes(40)) {
            let _ = (split_row_key(&key), split_element_key(&key), split_time_key(&key));
            let _ = system::split_slot_name(&key);
        }
    }

    #[test]
    fn the_longest_element_stays_below_the_last_key() {
        let name = vec![0xff; NAME_MAX_BYTES];
        let mut sub = vec![0xff; 8];
        sub.extend_from_slice(&name);
        let longest = element_key(Generation(7), &name, Version(u64::MAX), &sub);
        assert!(longest[..] < last_key(Generation(7))[..]);
    }
}
