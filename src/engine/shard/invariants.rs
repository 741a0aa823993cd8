//! Compares what a shard's fast paths yield with what the plain ones would. Called only while `knobs::are_on`.
//!
//! The files are read only as far as RocksDB's cache has them, so that the checks turn no cold read into a warm one.

use super::data::Data;
use super::files_in_memory::known;
use super::hot::{Hot, RowNameRef};
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_storage::store::effects::{BodyReader, Operation};
use haypile_storage::store::tx::{Change, Effect, Visit};
use haypile_storage::store::{ElementParts, ElementRange, Row, Step, Store, element_head};
use rustc_hash::FxHashSet;

const STALE: &str = "caches and name tables have what the memtables and the files have";

/// A shard's memtables and files, without its caches and name tables.
#[derive(Clone, Copy)]
pub struct Uncached<'s> {
    pub hot: &'s Hot,
    pub store: &'s Store,
}

impl Uncached<'_> {
    /// None if only the disk can tell.
    pub fn row(self, name: RowNameRef<'_>) -> Option<Option<Row>> {
        self.hot.written(name).cloned().or_else(|| known(self.store.row_cached(name.incarnation, name.name)))
    }

    #[cold]
    pub fn check_row(self, name: RowNameRef<'_>, read: &Row) {
        if let Some(stored) = self.row(name) {
            assert_eq!(Some(read), stored.as_ref(), "{STALE}: the row of {}", name.name.escape_ascii());
        }
    }

    #[cold]
    pub(super) fn check_element(self, at: ElementParts<'_>, read: &Option<Bytes>) {
        let in_files = || known(self.store.element_cached(&at.key()));
        if let Some(stored) = self.hot.written_element(at).or_else(in_files) {
            assert_eq!(*read, stored, "{STALE}: the element {:?} of {}", at.sub, at.name.escape_ascii());
        }
    }

    /// `read` are the first elements of the range, and with `is_all` there are no others.
    pub(super) fn check_range(self, range: &ElementRange, read: &[(Vec<u8>, Vec<u8>)], is_all: bool) {
        let (mut stored, mut is_missed) = (Vec::new(), false);
        let below = |visit: &mut Visit<'_>| -> Result<(), Stop> {
            is_missed = self.store.view_cached().elements(range, visit)? == Step::Miss;
            Ok(())
        };
        let scanned = self.hot.overlay(range, below, &mut |sub, value| {
            stored.push((sub.to_vec(), value.to_vec()));
            Ok(stored.len() < read.len() + usize::from(is_all))
        });
        if scanned.is_ok() && !is_missed {
            let same = read.iter().zip(&stored).take_while(|(read, stored)| read == stored).count();
            let (head, subs) = (range.head().escape_ascii(), range.subs());
            assert_eq!(read.get(same), stored.get(same), "{STALE}: element {same} in {subs:?} of {head}");
        }
    }
}

/// Whether to make a check that takes this many steps. On average, a check then costs no more than a small one.
pub fn is_sampled(steps: usize) -> bool {
    const ALWAYS_STEPS: usize = 32;
    steps <= ALWAYS_STEPS || fastrand::usize(..steps) < ALWAYS_STEPS
}

fn logged_effects(body: &[u8]) -> Vec<Effect> {
    let effect = |operation: Result<_, _>| match operation {
        Ok(Operation::Effect(effect)) => effect,
        other => panic!("the record of a command has only effects that can be read: {other:?}"),
    };
    BodyReader::new(Bytes::copy_from_slice(body))
        .expect("a record begins with its format")
        .map(effect)
        .collect()
}

/// Compares the record at `lsn` with the effects that it was made of, and with what readers now see of its keys.
#[cold]
pub(super) fn check_record(data: &Data, body: &[u8], effects: &[Effect], lsn: u64) {
    data.slots.check_written(effects.iter().map(|effect| (effect.table, effect.slot)));
    let (logged, hot, mut later) = (logged_effects(body), &data.hot, FxHashSet::default());
    assert_eq!(logged.len(), effects.len(), "a record has all effects of its command");
    for (Effect { table, slot, name, change, .. }, effect) in logged.iter().zip(effects).rev() {
        assert_eq!(
            (*table, *slot, &name[..], change),
            (effect.table, effect.slot, &effect.name[..], &effect.change),
            "a record replays to the effects that were applied"
        );
        let row = match change {
            Change::Put(row) => Some(row),
            Change::Delete => None,
            Change::Element { .. } => continue,
        };
        if !later.insert((*table, *slot, &name[..])) {
            continue;
        }
        let key = RowNameRef { incarnation: data.slots.get(*table, *slot).incarnation, name };
        let shown = name.escape_ascii();
        assert_eq!(hot.written(key).and_then(Option::as_ref), row, "readers see the logged row of {shown}");
        assert!(row.is_none() || hot.lsn(key) == lsn, "readers of {shown} wait for its record {lsn}");
        assert!(hot.cached(key).is_none(), "no row is both cached and in a memtable: {shown}");
        let complete = row.and_then(Row::version).filter(|of| hot.complete_version(key, *of).is_some());
        assert!(
            complete.is_none_or(|of| !hot.elements.has_ranges(&element_head(key.incarnation, name, of))),
            "no range is cached of a collection whose writes bypass the caches: {shown}"
        );
    }
}

/// `body` is the record of a write batch, and `written` the effects of its commands, in order.
#[cold]
pub(super) fn check_batch(body: &[u8], written: &[Effect]) {
    let logged = logged_effects(body);
    for effect in written {
        assert_eq!(
            last_change(logged.iter(), effect),
            last_change(written.iter(), effect),
            "the record of a write batch replays to what its commands wrote"
        );
    }
}

/// The last of the changes to the row or the element that `of` changes.
fn last_change<'e>(effects: impl Iterator<Item = &'e Effect>, of: &'e Effect) -> Option<&'e Change> {
    let place = |effect: &'e Effect| match &effect.change {
        Change::Element { version, sub, .. } => (effect.table, &effect.name[..], Some((*version, &sub[..]))),
        Change::Put(_) | Change::Delete => (effect.table, &effect.name[..], None),
    };
    effects.filter(|effect| place(effect) == place(of)).last().map(|effect| &effect.change)
}
