//! The `Source` of a distributed transaction. The handler is the same as on one node, and what it reads comes from the
//! primaries of its keys: their rows, and only those elements that it touches.
//!
//! It first runs on the core, with the rows of the declared keys. If it needs more, it runs again on a thread of its
//! own, which waits for each read.

use super::reads::ENTRY_BYTES;
use super::unprepared;
use crate::conn::transactions::messages::{
    Answer, Failure, Found, GARBLED, Key, Name, Request, Response, too_large,
};
use crate::conn::transactions::wire::Trailing;
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_base::limits::KEY_NAME_MAX_BYTES;
use haypile_base::limits::distributed::BYTES_MAX;
use haypile_base::slot::{Slot, TableId};
use haypile_storage::store::row::{Row, RowHead, Version};
use haypile_storage::store::tx::{
    Effect, KeyRef, LastChange, ReadSource, Source, Subs, UnpreparedLog, Visit, VisitRow,
};
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

/// A scan first asks for this many elements, since most end soon, and then for ever more.
const FIRST_PAGE_ELEMENTS: u64 = 64;
/// After every so many reads from one value, a page of its elements is read ahead: see `read_ahead`.
const READS_BEFORE_READING_AHEAD: u64 = 16;

/// What the handler lacks.
pub(super) enum Question {
    /// Answered by `Answer::Rows`.
    Latch(Key),
    /// For the primary of this slot.
    Read(TableId, Slot, Request),
    /// Unprepared effects on one key, and whether to wait for their copies.
    Write(Vec<Effect>, bool),
    /// Answered by `Answer::Count`, for all nodes together.
    Count(TableId),
}

/// The handler's side of its way to the coordinator's task.
pub(super) struct Asker {
    /// Sends a question and blocks until the answer.
    pub ask: Box<dyn Fn(Question) -> Response + Send + Sync>,
    /// The handler works on a value that is larger than it holds. Then it may read and take as much as it needs.
    pub is_large: AtomicBool,
    pub data_dir: PathBuf,
}

impl Asker {
    pub fn is_large(&self) -> bool {
        self.is_large.load(Ordering::Relaxed)
    }
}

pub(super) struct RemoteLog(pub Arc<Asker>);

impl UnpreparedLog for RemoteLog {
    fn write(&self, effects: Vec<Effect>, awaits_copies: bool) -> Result<(), Stop> {
        self.0.is_large.store(true, Ordering::Relaxed);
        // After a failure the attempt has been given up, and the handler only has to stop.
        (self.0.ask)(Question::Write(effects, awaits_copies)).map(drop).map_err(|_| Stop::Long)
    }

    fn read(&self, _: KeyRef<'_>, own: &mut dyn Source, read: &mut ReadSource<'_>) -> Result<(), Stop> {
        read(own)
    }

    fn temporary_file(&self) -> io::Result<File> {
        self.0.is_large.store(true, Ordering::Relaxed);
        unprepared::temporary_file(&self.0.data_dir)
    }
}

/// The elements of one value that have been read.
#[derive(Default)]
struct Value {
    elements: BTreeMap<Bytes, Option<Bytes>>,
    /// `elements` has all elements whose sub is below this, so a lower sub that it lacks does not exist.
    complete_below: Bytes,
    reads: u64,
}

/// Above all subs.
const END: &[u8] = &[u8::MAX];

pub(super) struct RemoteSource {
    rows: FxHashMap<Key, Found>,
    next_index: FxHashMap<(TableId, Slot), u64>,
    values: FxHashMap<(Key, Version), Value>,
    /// For each slot: the last prefix that was asked for, and the names that came.
    names: FxHashMap<(TableId, Slot), (Bytes, Vec<Name>)>,
    bytes: usize,
    deadline: Instant,
    /// None while the handler runs on the core, which must not block.
    pub asker: Option<Arc<Asker>>,
    /// Why the handler's run must be discarded. On the core, `Failure::Busy` means that it needed a remote read.
    pub failure: Option<Failure>,
}

fn owned(key: KeyRef<'_>) -> Key {
    (key.table, Bytes::copy_from_slice(key.name))
}

/// The lowest sub above this one.
fn behind(sub: &[u8]) -> Bytes {
    [sub, &[0]].concat().into()
}

fn visit_names<'n>(slot: Slot, mut names: impl Iterator<Item = &'n Name>, visit: &mut VisitRow<'_>) {
    names.all(|(name, (kind, expire_ms))| visit(slot, name, RowHead { kind: *kind, expire_ms: *expire_ms }));
}

impl RemoteSource {
    pub fn new(deadline: Instant) -> RemoteSource {
        let (rows, next_index, values, names) = Default::default();
        RemoteSource { rows, next_index, values, names, bytes: 0, deadline, asker: None, failure: None }
    }

    pub fn add_row(&mut self, key: Key, slot: Slot, found: Found) -> Result<(), Failure> {
        let next_index = self.next_index.entry((key.0, slot)).or_default();
        *next_index = found.next_index.max(*next_index);
        let bytes = key.1.len() + found.row.as_ref().map_or(0, Row::weight);
        self.rows.insert(key, found);
        self.count(bytes)
    }

    pub fn is_latched(&self, key: &Key) -> bool {
        self.rows.contains_key(key)
    }

    pub fn into_keys(self) -> impl Iterator<Item = Key> {
        self.rows.into_keys()
    }

    fn count(&mut self, bytes: usize) -> Result<(), Failure> {
        self.bytes += bytes;
        if self.bytes > BYTES_MAX { Err(too_large().into()) } else { Ok(()) }
    }

    /// Stops the handler for good.
    fn fail(&mut self, failure: Failure) -> Stop {
        self.failure.get_or_insert(failure);
        Stop::Long
    }

    fn ask(&mut self, question: Question) -> Result<Answer, Stop> {
        let asker = self.asker.as_ref().filter(|_| self.failure.is_none());
        asker.map_or(Err(Failure::Busy), |asker| (asker.ask)(question)).map_err(|failure| self.fail(failure))
    }

    /// Then elements are neither kept nor counted.
    fn is_large(&self) -> bool {
        self.asker.as_ref().is_some_and(|asker| asker.is_large())
    }

    fn found(&mut self, key: KeyRef<'_>) -> Result<&Found, Stop> {
        let name = owned(key);
        if !self.rows.contains_key(&name) {
            let found = match self.ask(Question::Latch(name.clone()))? {
                Answer::Rows { mut rows } => rows.pop(),
                _ => None,
            };
            let added =
                found.ok_or(GARBLED.into()).and_then(|found| self.add_row(name.clone(), key.slot, found));
            added.map_err(|failure| self.fail(failure))?;
        }
        Ok(&self.rows[&name])
    }

    fn read(&mut self, key: KeyRef<'_>, request: Request) -> Result<(Vec<(Bytes, Bytes)>, bool), Stop> {
        let asked_bytes = match &request {
            Request::Element { sub, .. } => sub.len(),
            Request::Range { from, to, .. } => from.len() + to.len(),
            _ => 0,
        };
        if asked_bytes > BYTES_MAX {
            return Err(self.fail(too_large().into()));
        }
        let Answer::Elements { elements, is_end } = self.ask(Question::Read(key.table, key.slot, request))?
        else {
            return Err(self.fail(GARBLED.into()));
        };
        let bytes = elements.iter().map(|(sub, value)| ENTRY_BYTES + sub.len() + value.len()).sum::<usize>();
        if !self.is_large() {
            self.count(ENTRY_BYTES + bytes).map_err(|failure| self.fail(failure))?;
        }
        let is_end = is_end || elements.is_empty();
        Ok((elements, is_end))
    }

    fn value(&mut self, key: KeyRef<'_>, version: Version) -> &mut Value {
        self.values.entry((owned(key), version)).or_default()
    }

    /// The names in a slot that have this prefix, and perhaps others.
    fn names(&mut self, table: TableId, slot: Slot, prefix: &[u8]) -> Result<&[Name], Stop> {
        if !self.names.get(&(table, slot)).is_some_and(|(known, _)| prefix.starts_with(known)) {
            let prefix = Bytes::copy_from_slice(prefix);
            let request = Request::Names { from: (table, slot), prefix: Trailing(prefix.clone()) };
            let slots = match self.ask(Question::Read(table, slot, request))? {
                Answer::Names { slots } if slots.iter().any(|(of, _)| *of == slot) => slots,
                _ => return Err(self.fail(GARBLED.into())),
            };
            let bytes = |names: &[Name]| names.iter().map(|(name, _)| ENTRY_BYTES + name.len()).sum();
            for (slot, names) in slots {
                self.bytes -= self.names.remove(&(table, slot)).map_or(0, |(_, before)| bytes(&before));
                self.count(bytes(&names)).map_err(|failure| self.fail(failure))?;
                self.names.insert((table, slot), (prefix.clone(), names));
            }
        }
        Ok(&self.names[&(table, slot)].1)
    }

    /// Counts a read from a value, and now and then fetches the next page of its elements, from the beginning on.
    /// Otherwise a command that looks up one element after the other, like SINTER, would need a round trip for each.
    fn read_ahead(&mut self, key: KeyRef<'_>, version: Version) -> Result<(), Stop> {
        let has_room = self.bytes < BYTES_MAX / 2 && !self.is_large();
        let value = self.value(key, version);
        value.reads += 1;
        if !has_room || !value.reads.is_multiple_of(READS_BEFORE_READING_AHEAD) {
            return Ok(());
        }
        let from = if value.complete_below.is_empty() { behind(&[]) } else { value.complete_below.clone() };
        let (to, count) = (Bytes::from_static(END), FIRST_PAGE_ELEMENTS * value.reads);
        let (elements, is_end) =
            self.read(key, Request::Range { key: owned(key), version, from, to, backward: false, count })?;
        let value = self.value(key, version);
        value.complete_below = elements.last().filter(|_| !is_end).map_or(END.into(), |(sub, _)| behind(sub));
        value.elements.extend(elements.into_iter().map(|(sub, value)| (sub, Some(value))));
        Ok(())
    }
}

impl Source for RemoteSource {
    fn row(&mut self, key: KeyRef<'_>) -> Result<Option<Row>, Stop> {
        Ok(self.found(key)?.row.clone())
    }

    fn element(&mut self, key: KeyRef<'_>, version: Version, sub: &[u8]) -> Result<Option<Bytes>, Stop> {
        let value = self.value(key, version);
        match value.elements.get(sub) {
            Some(known) => return Ok(known.clone()),
            None if sub < &value.complete_below[..] => return Ok(None),
            None => {}
        }
        let sub = Bytes::copy_from_slice(sub);
        let (mut elements, _) =
            self.read(key, Request::Element { key: owned(key), version, sub: sub.clone() })?;
        let found = elements.pop().map(|(_, value)| value);
        // The pieces of a string cannot be scanned.
        if sub.first() != Some(&0) {
            self.read_ahead(key, version)?;
        }
        if !self.is_large() {
            self.value(key, version).elements.insert(sub, found.clone());
        }
        Ok(found)
    }

    fn scan(
        &mut self,
        key: KeyRef<'_>,
        version: Version,
        subs: &Subs,
        visit: &mut Visit<'_>,
    ) -> Result<(), Stop> {
        let (mut from, mut to) = (Bytes::copy_from_slice(&subs.from), Bytes::copy_from_slice(&subs.to));
        let value = self.value(key, version);
        if from < to && to <= value.complete_below {
            let mut known = value.elements.range((Bound::Included(from), Bound::Excluded(to)));
            while let Some((sub, value)) = if subs.backward { known.next_back() } else { known.next() } {
                if value.as_ref().map(|value| visit(sub, value)).transpose()? == Some(false) {
                    break;
                }
            }
            return Ok(());
        }
        self.read_ahead(key, version)?;
        let (backward, mut count) = (subs.backward, FIRST_PAGE_ELEMENTS);
        loop {
            let range = Request::Range {
                key: owned(key),
                version,
                from: from.clone(),
                to: to.clone(),
                backward,
                count,
            };
            let (elements, is_end) = self.read(key, range)?;
            for (sub, value) in &elements {
                if !visit(sub, value)? {
                    return Ok(());
                }
            }
            match elements.last().filter(|_| !is_end) {
                Some((last, _)) if backward => to = last.clone(),
                Some((last, _)) => from = behind(last),
                None => return Ok(()),
            }
            count = count.saturating_mul(4);
        }
    }

    fn next_index(&mut self, table: TableId, slot: Slot) -> u64 {
        // A key that is written without having been latched makes the transaction begin again.
        self.next_index.get(&(table, slot)).copied().unwrap_or(1)
    }

    /// Latches a key that a script is about to use. The empty name stands for all keys of its slot.
    fn serves(&mut self, key: Option<KeyRef<'_>>) -> bool {
        key.is_some_and(|key| key.name.is_empty() || self.found(key).is_ok())
    }

    fn last_change(&mut self, key: KeyRef<'_>) -> Option<LastChange> {
        self.found(key).ok()?.last_change
    }

    fn rows(
        &mut self,
        table: TableId,
        slot: Slot,
        seed: Option<u64>,
        visit: &mut VisitRow<'_>,
    ) -> Result<(), Stop> {
        let names = self.names(table, slot, &[])?;
        let first = seed.and_then(|seed| seed.checked_rem(names.len() as u64)).unwrap_or(0) as usize;
        visit_names(slot, names[first..].iter().chain(&names[..first]), visit);
        Ok(())
    }

    fn rows_with_prefix(
        &mut self,
        table: TableId,
        slot: Slot,
        prefix: &[u8],
        visit: &mut VisitRow<'_>,
    ) -> Result<(), Stop> {
        // A prefix that is longer than any key matches nothing, so it can be cut to keep the request small.
        let names = self.names(table, slot, &prefix[..prefix.len().min(KEY_NAME_MAX_BYTES + 1)])?;
        visit_names(slot, names.iter(), visit);
        Ok(())
    }

    fn about_keys(&mut self, table: TableId) -> u64 {
        match self.ask(Question::Count(table)) {
            Ok(Answer::Count { keys }) => keys,
            _ => 0,
        }
    }

    fn deadline(&self) -> Option<Instant> {
        (!self.is_large()).then_some(self.deadline)
    }
}
