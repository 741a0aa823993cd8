//! Runs: ranges of one collection's elements that are completely cached, in order.
//!
//! A range inside a run is read without a RocksDB iterator.

use super::heap::HeapBytes;
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_base::knobs::Knob;
use haypile_base::limits::{READ_AHEAD_BYTES, READ_AHEAD_ENTRIES, RUN_MAX_BYTES, RUN_MAX_ENTRIES};
use haypile_base::value::copied;
use haypile_storage::store::tx::{Sub, Subs, Visit};
use std::collections::BTreeMap;
use std::ops::Bound;

/// The approximate memory of one of the two trees, by its number of entries.
fn tree_bytes(entries: usize) -> usize {
    const NODE_BYTES: usize = 896;
    const NODE_MAX_ENTRIES: usize = 11;
    // Entries mostly come in order, which leaves six in each node. An empty tree may keep its root.
    if entries <= NODE_MAX_ENTRIES { NODE_BYTES } else { (entries / 6 + 2) * NODE_BYTES }
}

#[derive(Default)]
pub struct Runs {
    entries: BTreeMap<Sub, Bytes>,
    /// The runs: first sub, and end, which is not included. They neither touch nor overlap.
    known: BTreeMap<Sub, Sub>,
    /// The memory of the subs and values outside the trees.
    bytes: usize,
    /// Visits that the runs have covered, and others, since they were last emptied.
    hits: u64,
    misses: u64,
    /// Most visits had missed by then, as when a large collection is read at random.
    is_thrashing: bool,
}

/// Of the scans of such a collection, one in this many is cached. So a range that becomes hot still gets in.
const ADMITTED_ONE_IN: u64 = 16;

/// How much of a range a visit has covered.
#[derive(Debug, PartialEq)]
pub enum Reach {
    /// The range has been visited to its end, or the visitor wants no more.
    Whole,
    /// The rest of the range is not known here.
    Rest(Subs),
}

impl HeapBytes for Runs {
    fn heap_bytes(&self) -> usize {
        self.bytes()
    }
}

impl Runs {
    pub fn bytes(&self) -> usize {
        self.bytes + tree_bytes(self.entries.len()) + tree_bytes(self.known.len())
    }

    pub(super) fn note_visit(&mut self, reach: &Reach) {
        match reach {
            Reach::Whole => self.hits += 1,
            Reach::Rest(_) => self.misses += 1,
        }
    }

    /// Whether to cache the scan that the last visit has missed. That costs several times as much as the scan itself.
    pub(super) fn admits_scan(&self) -> bool {
        !self.is_thrashing || self.misses.is_multiple_of(ADMITTED_ONE_IN)
    }

    /// Makes room, and returns what is to be freed.
    pub(super) fn take(&mut self) -> Runs {
        let is_thrashing = self.hits < self.misses;
        std::mem::replace(self, Runs { is_thrashing, ..Runs::default() })
    }

    /// An element, if it is known: `Some(None)` if it is known not to be there.
    pub fn element(&self, sub: &[u8]) -> Option<Option<&Bytes>> {
        self.covers(sub).then(|| self.entries.get(sub))
    }

    fn covers(&self, sub: &[u8]) -> bool {
        self.run_before(Bound::Included(sub)).is_some_and(|(_, end)| &end[..] > sub)
    }

    fn run_before(&self, to: Bound<&[u8]>) -> Option<(&Sub, &Sub)> {
        self.known.range::<[u8], _>((Bound::Unbounded, to)).next_back()
    }

    /// Visits a range in its direction, as far as it is known without a gap from where it begins.
    pub fn visit(&self, subs: &Subs, visit: &mut Visit<'_>) -> Result<Reach, Stop> {
        if subs.from >= subs.to {
            return Ok(Reach::Whole);
        }
        let (inside, rest) = if subs.backward {
            match self.run_before(Bound::Excluded(&subs.to)).filter(|(_, end)| **end >= subs.to) {
                None => return Ok(Reach::Rest(subs.clone())),
                Some((from, _)) => (from.max(&subs.from)..&subs.to, &subs.from..from),
            }
        } else {
            match self.run_before(Bound::Included(&subs.from)).filter(|(_, end)| **end > subs.from) {
                None => return Ok(Reach::Rest(subs.clone())),
                Some((_, end)) => (&subs.from..end.min(&subs.to), end..&subs.to),
            }
        };
        let mut entries = self.entries.range::<Sub, _>(inside);
        loop {
            let next = if subs.backward { entries.next_back() } else { entries.next() };
            match next {
                Some((sub, value)) if visit(sub, value)? => {}
                Some(_) => return Ok(Reach::Whole),
                None if rest.start >= rest.end => return Ok(Reach::Whole),
                None => {
                    let (from, to) = (rest.start.clone(), rest.end.clone());
                    return Ok(Reach::Rest(Subs { from, to, backward: subs.backward }));
                }
            }
        }
    }

    /// Adds a run from one sub to another, which is not included. `entries`: all elements between them.
    pub fn add(&mut self, mut from: Sub, mut to: Sub, entries: impl IntoIterator<Item = (Sub, Bytes)>) {
        if from >= to {
            return;
        }
        for (sub, value) in entries {
            self.put(sub, value);
        }
        // Runs that overlap it or touch it are merged with it.
        while let Some((start, end)) = self.run_before(Bound::Included(&to)).filter(|(_, end)| **end >= from)
        {
            let (start, end) = (start.clone(), end.clone());
            self.known.remove(&start);
            self.bytes -= start.heap_bytes() + end.heap_bytes();
            from = from.min(start);
            to = to.max(end);
        }
        self.bytes += from.heap_bytes() + to.heap_bytes();
        self.known.insert(from, to);
    }

    /// Updates an element after a write, if a run covers it.
    pub fn write(&mut self, sub: &[u8], value: Option<&Bytes>) {
        if !self.covers(sub) {
            return;
        }
        match value {
            Some(value) => self.put(Sub::from_slice(sub), value.clone()),
            None => {
                if let Some((sub, before)) = self.entries.remove_entry(sub) {
                    self.bytes -= sub.heap_bytes() + before.heap_bytes();
                }
            }
        }
    }

    fn put(&mut self, sub: Sub, value: Bytes) {
        let sub_bytes = sub.heap_bytes();
        self.bytes += value.heap_bytes();
        match self.entries.insert(sub, value) {
            Some(before) => self.bytes -= before.heap_bytes(),
            None => self.bytes += sub_bytes,
        }
    }
}

/// Records what a scan reads, so that it can be cached as a run.
pub struct Recorder {
    entries: Vec<(Sub, Bytes)>,
    bytes: usize,
    full: bool,
}

impl Recorder {
    pub fn new() -> Recorder {
        Recorder { entries: Vec::with_capacity(READ_AHEAD_ENTRIES), bytes: 0, full: false }
    }

    pub fn note(&mut self, sub: &[u8], value: &[u8]) {
        self.bytes += sub.len() + value.len();
        self.full |=
            self.entries.len() >= Knob::RunEntries.lower(RUN_MAX_ENTRIES) || self.bytes > RUN_MAX_BYTES;
        if !self.full {
            self.entries.push((Sub::from_slice(sub), copied(value)));
        }
    }

    /// Whether the scan should read ahead: it has read so little that reading more costs next to nothing.
    pub fn reads_ahead(&self) -> bool {
        !self.full && self.entries.len() < READ_AHEAD_ENTRIES && self.bytes < READ_AHEAD_BYTES
    }

    /// The size of the subs and values that were read.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the scan has read more than is worth caching.
    pub fn is_full(&self) -> bool {
        self.full
    }

    /// Adds what was read as a run. `subs` is the range that was scanned, and `ended` means that the scan reached its
    /// end.
    pub fn end(self, subs: &Subs, ended: bool, runs: &mut Runs) {
        assert!(!self.full, "what was left out would be taken for absent");
        let (mut from, mut to) = (subs.from.clone(), subs.to.clone());
        match self.entries.last() {
            _ if ended => {}
            None => return,
            Some((last, _)) if subs.backward => from = last.clone(),
            Some((last, _)) => {
                // The end is not included: the smallest sub behind the last one.
                to = last.clone();
                to.push(0);
            }
        }
        runs.add(from, to, self.entries);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn sub(number: u8) -> Sub {
        Sub::from_slice(&[number])
    }

    fn read(runs: &Runs, subs: &Subs, most: usize) -> (Vec<u8>, Reach) {
        let mut seen = Vec::new();
        let reach = runs.visit(subs, &mut |sub, _| {
            seen.push(sub[0]);
            Ok(seen.len() < most)
        });
        (seen, reach.expect("the visitor never fails"))
    }

    #[test]
    fn a_range_is_read_as_far_as_it_is_known() {
        let mut runs = Runs::default();
        runs.add(sub(10), sub(20), [11, 15].map(|at| (sub(at), Bytes::new())));
        let (seen, reach) = read(&runs, &Subs::new(&[12], &[30]), 9);
        assert_eq!((seen, reach == Reach::Rest(Subs::new(&[20], &[30]))), (vec![15], true));
        let (seen, reach) = read(&runs, &Subs::new(&[5], &[20]).backward(), 9);
        assert_eq!((seen, reach == Reach::Rest(Subs::new(&[5], &[10]).backward())), (vec![15, 11], true));
        assert_eq!(read(&runs, &Subs::new(&[10], &[20]), 1), (vec![11], Reach::Whole));
        assert_eq!(read(&runs, &Subs::new(&[9], &[20]), 9).0, Vec::<u8>::new());
    }

    #[derive(Clone, Debug)]
    enum Step {
        Scan { from: u8, to: u8, backward: bool, most: usize },
        Write { at: u8, bytes: Option<usize> },
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let scan = (any::<u8>(), any::<u8>(), any::<bool>(), 1..200usize)
            .prop_map(|(from, to, backward, most)| Step::Scan { from, to, backward, most });
        let bytes = prop_oneof![9 => Just(3), 1 => Just(RUN_MAX_BYTES / 3), 1 => Just(2 * RUN_MAX_BYTES)];
        let write =
            (any::<u8>(), proptest::option::of(bytes)).prop_map(|(at, bytes)| Step::Write { at, bytes });
        proptest::collection::vec(prop_oneof![scan, write], 1..200)
    }

    proptest! {
        /// Reads through runs and a store as `TurnView::scan` does. Whatever is read and written, the results must
        /// equal the store's.
        #[test]
        fn runs_show_what_the_store_has(steps in steps()) {
            let mut store: BTreeMap<u8, Bytes> = BTreeMap::new();
            let mut runs = Runs::default();
            for (number, step) in steps.into_iter().enumerate() {
                match step {
                    Step::Write { at, bytes } => {
                        let value = bytes.map(|bytes| Bytes::from(vec![number as u8; bytes]));
                        match &value {
                            Some(value) => drop(store.insert(at, value.clone())),
                            None => drop(store.remove(&at)),
                        }
                        runs.write(&[at], value.as_ref());
                    }
                    Step::Scan { from, to, backward, most } => {
                        let subs = Subs { backward, ..Subs::new(&[from], &[to]) };
                        let mut seen = Vec::new();
                        let mut see = |sub: &[u8], value: &[u8]| {
                            seen.push((sub[0], value.to_vec()));
                            Ok(seen.len() < most)
                        };
                        if let Reach::Rest(rest) = runs.visit(&subs, &mut see).unwrap() {
                            let mut recorder = Recorder::new();
                            let (mut wanted, mut ended) = (true, true);
                            let inside = store.iter().filter(|(at, _)| (rest.from[0]..=255).contains(at));
                            let mut inside: Vec<_> = inside.filter(|(at, _)| Sub::from_slice(&[**at]) < rest.to
                                && Sub::from_slice(&[**at]) >= rest.from).collect();
                            if backward {
                                inside.reverse();
                            }
                            for (at, value) in inside {
                                recorder.note(&[*at], value);
                                wanted = wanted && see(&[*at], value).unwrap();
                                if !wanted && !recorder.reads_ahead() {
                                    ended = false;
                                    break;
                                }
                            }
                            if !recorder.is_full() {
                                recorder.end(&rest, ended, &mut runs);
                            }
                        }
                        let range = from..to.max(from);
                        let mut right: Vec<_> = store.range(range).map(|(at, value)| (*at, value.to_vec())).collect();
                        if backward {
                            right.reverse();
                        }
                        right.truncate(most);
                        prop_assert_eq!(seen, right);
                    }
                }
                for (at, known) in (0..=255u8).map(|at| (at, runs.element(&[at]))) {
                    if let Some(known) = known {
                        prop_assert_eq!(known, store.get(&at));
                    }
                }
                let bytes: usize = runs.entries.iter().map(|(sub, value)| sub.heap_bytes() + value.heap_bytes()).sum();
                prop_assert_eq!(bytes, runs.bytes);
            }
        }
    }
}
