//! Commands that change one large collection or one short string one after the other become one record of the log: those
//! of a pipeline, or of several clients in one turn. Until it is appended, only the next command of the series sees what they
//! have changed.
//!
//! Each of them would write the collection's row once more, and a list's pushes the same chunk. Nothing else is written
//! over within a series, so whoever reads the log misses no value that a string or an element has had.

use super::call::Call;
use super::hot_elements::INDEX_TAG;
use bytes::Bytes;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{Slot, TableId};
use haypile_commands::command::list::at_end;
use haypile_commands::types::list::{self, Edge, End, ITEM_HEAD_BYTES};
use haypile_storage::binlog::{Lsn, Writer};
use haypile_storage::store::effects::Origin;
use haypile_storage::store::row::{Body, Kind, Row, Version};
use haypile_storage::store::tx::{Change, Effect, KeyRef, Sub, Subs};
use haypile_storage::store::{find_sub, head_of_sub};
use std::cell::RefCell;

/// Bounds of one record. The next command looks for elements in it.
const EFFECTS_MAX: usize = 64;
const _: () = assert!(EFFECTS_MAX <= u8::MAX as usize + 1, "`places` has them");
const BYTES_MAX: usize = 32 * 1024;
/// More than an effect takes in the log beside its key's name and the element, a row included.
const EFFECT_BYTES: usize = 160;

#[derive(Default)]
pub struct WriteBatch {
    /// Elements as they have come, and the row; or all rows that a string has had. All of one key.
    effects: Vec<Effect>,
    /// Where the elements are there, in the order of their subs; and how these begin.
    order: Vec<u8>,
    heads: Vec<u64>,
    /// Where the row is, if it was written.
    row: Option<usize>,
    /// At least the size of the effects in the log, beside the key's name.
    bytes: usize,
    open: Option<OpenBatch>,
    /// The chunk of a list that was read last and is not written: each pop reads it once more.
    read: RefCell<Option<(Sub, Bytes)>>,
    /// The end of a list where the last command has pushed or popped one item, and where its chunk is in `effects`, if it
    /// was written. Nobody else reads the series before `settle`.
    edge: Option<(Edge, Option<usize>)>,
    /// Of the string that was written last. Only where the next one is there too, a series begins: for single writes it would
    /// cost more than it saves.
    last_slot: Option<Slot>,
}

/// What a series changes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Value {
    /// It stands in the row.
    String,
    Large(Version),
}

#[derive(Clone, Copy)]
struct OpenBatch {
    value: Value,
    origin: Origin,
    /// The record's number.
    lsn: Lsn,
    now_ms: u64,
}

/// The effects of a series, to be logged.
pub struct EndedBatch {
    pub effects: Vec<Effect>,
    value: Value,
    pub origin: Origin,
    pub lsn: Lsn,
    pub now_ms: u64,
}

impl EndedBatch {
    /// What readers see of it, once it is logged: of a string the last value, in place of what there was before the first.
    pub fn visible(&mut self) -> &[Effect] {
        if self.value != Value::String {
            return &self.effects;
        }
        let last = self.effects.len() - 1;
        self.effects[last].existed = self.effects[0].existed;
        &self.effects[last..]
    }
}

impl WriteBatch {
    pub fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// The number that the record of an open series will have.
    pub fn lsn(&self) -> Option<Lsn> {
        self.open.map(|about| about.lsn)
    }

    /// Whether the next command may be one of the series.
    pub fn continues_with(&self, call: &Call<'_>) -> bool {
        self.open.is_some_and(|about| about.origin == call.command.origin())
            && call.command.spec.changes_one_key()
            && self.is_of(call.table, call.args.get(1))
    }

    fn is_of(&self, table: TableId, name: &[u8]) -> bool {
        self.effects.first().is_some_and(|first| first.table == table && first.name == *name)
    }

    /// Runs the next command of the series if it pushes or pops one item, and that concerns only one chunk of the list.
    /// Most do, and need no handler for it. None: it has to run as any other. Only where nobody wants keyspace events,
    /// and the disk has room. `written`: finds an element that was there before the series.
    pub fn run_at_end(
        &mut self,
        call: &Call<'_>,
        log: &Writer,
        written: impl FnOnce(Slot, Version, &[u8]) -> Option<Bytes>,
    ) -> Option<(Reply, Lsn)> {
        let lsn = self.lsn().filter(|_| self.is_of_list())?;
        let (end, item) = at_end(call.command.spec.name, &call.args)?;
        if self.edge.as_ref().is_none_or(|(edge, _)| edge.end != end) {
            self.settle();
            self.edge = self.edge_at(end, written);
        }
        let (edge, chunk) = self.edge.as_mut()?;
        let Change::Put(row) = &mut self.effects[self.row?].change else { return None };
        let Some(item) = item else { return Some((Reply::bulk(edge.pop(row)?), lsn)) };
        let bytes = self.bytes + item.len() + ITEM_HEAD_BYTES;
        if chunk.is_none() || bytes + call.args.get(1).len() > BYTES_MAX.min(log.frame_max_bytes()) {
            return None;
        }
        let len = edge.push(row, item)?;
        self.bytes = bytes;
        Some((Reply::count(len), lsn))
    }

    fn edge_at(
        &self,
        end: End,
        written: impl FnOnce(Slot, Version, &[u8]) -> Option<Bytes>,
    ) -> Option<(Edge, Option<usize>)> {
        let Value::Large(version) = self.open?.value else { return None };
        let (slot, mut chunk) = (self.effects.first()?.slot, None);
        let row = self.last_row().filter(|row| row.expire_ms.is_none())?;
        let edge = Edge::new(row, end, |sub| {
            chunk = self.find(sub).ok().map(|at| self.index_at(at));
            self.known(sub).unwrap_or_else(|| written(slot, version, sub))
        });
        Some((edge?, chunk))
    }

    /// Writes the chunk to which `run_at_end` has pushed items.
    pub fn settle(&mut self) {
        let Some((edge, chunk)) = &self.edge else { return };
        if let (Some(chunk), Some(grown)) = (*chunk, edge.grown())
            && let Change::Element { value, .. } = &mut self.effects[chunk].change
        {
            *value = Some(grown);
        }
        self.edge = None;
    }

    /// Takes what a command has changed, if it belongs here; else the series has to end before these effects are logged.
    /// `log`: where the record will be the next one, of a single frame.
    pub fn take(
        &mut self,
        effects: &mut Vec<Effect>,
        call: &Call<'_>,
        log: &Writer,
        now_ms: u64,
    ) -> Option<Lsn> {
        let value = changed_by(effects, call)?;
        if value == Value::String && !self.is_open() {
            let slot = Some(effects[0].slot);
            if std::mem::replace(&mut self.last_slot, slot) != slot {
                return None;
            }
        }
        let bytes = self.bytes + call.args.get(1).len() + effects.iter().map(bytes_of).sum::<usize>();
        let has_room = self.effects.len() + effects.len() <= EFFECTS_MAX
            && bytes <= BYTES_MAX.min(log.frame_max_bytes());
        if !has_room || self.is_open() && !effects.iter().all(|effect| self.may_add(effect)) {
            return None;
        }
        match self.open {
            Some(about) if about.value != value => return None,
            Some(_) => {}
            None => {
                let (origin, lsn) = (call.command.origin(), log.written_or_pending().next());
                self.open = Some(OpenBatch { value, origin, lsn, now_ms });
            }
        }
        effects.drain(..).for_each(|effect| self.add(effect));
        self.lsn()
    }

    /// Whether the log misses nothing if this is written over what the series has written before.
    fn may_add(&self, effect: &Effect) -> bool {
        let ends = |row: &Row| (row.expire_ms, row.field_expire_ms);
        match &effect.change {
            Change::Put(row) if row.version().is_none() => true,
            Change::Put(row) => self.last_row().is_none_or(|before| ends(before) == ends(row)),
            Change::Element { sub, .. } => self.find(sub).map_or(true, |at| self.may_replace(at, effect)),
            Change::Delete => false,
        }
    }

    /// A list's chunk that grows has what it had, but for what was popped. Counts are made from the elements.
    fn may_replace(&self, at: usize, effect: &Effect) -> bool {
        let before = &self.effects[self.index_at(at)];
        let (sub, value) = element(before);
        let is_whole = |chunk: &[u8]| self.last_row().is_some_and(|row| list::is_whole(row, sub, chunk));
        (sub.first() == Some(&INDEX_TAG) || self.is_of_list() && value.is_none_or(is_whole))
            && bytes_of(effect) >= bytes_of(before)
    }

    fn add(&mut self, effect: Effect) {
        let Change::Element { sub, .. } = &effect.change else {
            match self.row {
                // What was there before the first of them counts.
                Some(at) if self.is_large() => self.effects[at].change = effect.change,
                _ => {
                    self.bytes += bytes_of(&effect);
                    self.row = Some(self.effects.len());
                    self.effects.push(effect);
                }
            }
            return;
        };
        self.bytes += bytes_of(&effect);
        match self.find(sub) {
            Ok(at) => {
                let place = self.index_at(at);
                self.bytes -= bytes_of(&self.effects[place]);
                self.effects[place].change = effect.change;
            }
            Err(at) => {
                self.heads.insert(at, head_of_sub(sub));
                self.order.insert(at, self.effects.len() as u8);
                self.effects.push(effect);
            }
        }
    }

    fn index_at(&self, at: usize) -> usize {
        usize::from(self.order[at])
    }

    /// Where an element is in `places`, or would come.
    fn find(&self, sub: &[u8]) -> Result<usize, usize> {
        find_sub(&self.heads, sub, |at| element(&self.effects[self.index_at(at)]).0)
    }

    fn last_row(&self) -> Option<&Row> {
        match &self.effects[self.row?].change {
            Change::Put(row) => Some(row),
            _ => None,
        }
    }

    /// The row, if the series has written this key's.
    pub fn row(&self, key: KeyRef<'_>) -> Option<&Row> {
        self.last_row().filter(|_| self.is_of(key.table, key.name))
    }

    /// What the series knows of an element: `Some(None)` if it is deleted.
    pub fn element(&self, key: KeyRef<'_>, version: Version, sub: &[u8]) -> Option<Option<Bytes>> {
        if self.has(key, version) { self.known(sub) } else { None }
    }

    fn known(&self, sub: &[u8]) -> Option<Option<Bytes>> {
        match self.find(sub) {
            Ok(at) => match &self.effects[self.index_at(at)].change {
                Change::Element { value, .. } => Some(value.clone()),
                _ => None,
            },
            Err(_) => match &*self.read.borrow() {
                Some((of, value)) if of[..] == *sub => Some(Some(value.clone())),
                _ => None,
            },
        }
    }

    /// Notes an element that the series has not written. Until it ends, nobody else does.
    pub fn note_read(&self, key: KeyRef<'_>, version: Version, sub: &[u8], value: &Bytes) {
        if self.is_of_list() && self.has(key, version) {
            *self.read.borrow_mut() = Some((Sub::from_slice(sub), value.clone()));
        }
    }

    fn is_large(&self) -> bool {
        self.open.is_some_and(|about| about.value != Value::String)
    }

    fn is_of_list(&self) -> bool {
        self.open.is_some_and(|about| about.origin == Origin::LIST)
    }

    /// The elements of a range that the series has written, in order.
    pub fn range(
        &self,
        key: KeyRef<'_>,
        version: Version,
        subs: &Subs,
    ) -> impl DoubleEndedIterator<Item = (&[u8], Option<&[u8]>)> + ExactSizeIterator {
        let inside = match self.has(key, version) {
            true => {
                let [from, to] = [&subs.from, &subs.to].map(|sub| self.find(sub).unwrap_or_else(|at| at));
                from..to.max(from)
            }
            false => 0..0,
        };
        self.order[inside].iter().map(|place| element(&self.effects[usize::from(*place)]))
    }

    fn has(&self, key: KeyRef<'_>, version: Version) -> bool {
        self.open.is_some_and(|about| about.value == Value::Large(version)) && self.is_of(key.table, key.name)
    }

    /// Ends an open series. Its memory may be given back to `reuse`.
    pub fn end(&mut self) -> Option<EndedBatch> {
        self.settle();
        let OpenBatch { value, origin, lsn, now_ms } = self.open.take()?;
        let mut effects = std::mem::take(&mut self.effects);
        if let Some(at) = self.row.take() {
            // What a row names comes before it.
            let last = effects.len() - 1;
            effects.swap(at, last);
        }
        self.bytes = 0;
        self.order.clear();
        self.heads.clear();
        self.read.take();
        Some(EndedBatch { effects, value, origin, lsn, now_ms })
    }

    pub fn reuse(&mut self, mut effects: Vec<Effect>) {
        effects.clear();
        self.effects = effects;
    }
}

fn element(effect: &Effect) -> (&[u8], Option<&[u8]>) {
    match &effect.change {
        Change::Element { sub, value, .. } => (sub, value.as_deref()),
        Change::Put(_) | Change::Delete => (&[], None),
    }
}

fn bytes_of(effect: &Effect) -> usize {
    match &effect.change {
        Change::Element { sub, value, .. } => EFFECT_BYTES + sub.len() + value.as_ref().map_or(0, Bytes::len),
        Change::Put(Row { body: Body::Inline(value), .. }) => EFFECT_BYTES + value.len(),
        Change::Put(_) | Change::Delete => EFFECT_BYTES,
    }
}

/// The value that a command has changed, if it has done nothing else and a series may be about it.
fn changed_by(effects: &[Effect], call: &Call<'_>) -> Option<Value> {
    let name = call.command.spec.changes_one_key().then(|| call.args.get(1))?;
    let (last, elements) = effects.split_last()?;
    let version = match &last.change {
        Change::Put(Row { kind: Kind::String, body: Body::Inline(_), .. }) => {
            return elements.is_empty().then_some(Value::String);
        }
        Change::Put(row) => row.version()?,
        Change::Element { version, .. } => *version,
        Change::Delete => return None,
    };
    let belongs = |effect: &Effect| {
        matches!(&effect.change, Change::Element { version: of, .. } if *of == version)
            && effect.name == *name
            && effect.table == call.table
    };
    let is_alone = last.name == *name && last.table == call.table && elements.iter().all(belongs);
    is_alone.then_some(Value::Large(version))
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_commands::types::list::List;
    use haypile_storage::store::tx::Tx;
    use haypile_storage::store::tx::testing::{Memory, scope};

    #[test]
    fn an_item_that_was_popped_is_logged_before_its_chunk_is_written_again() {
        let about =
            OpenBatch { value: Value::Large(Version(0)), origin: Origin::LIST, lsn: Lsn(1), now_ms: 0 };
        let (mut memory, mut series) =
            (Memory::default(), WriteBatch { open: Some(about), ..WriteBatch::default() });
        // No item: one is popped.
        let commands: [(&[&[u8]], bool); 5] =
            [(&[&b"old"[..]; 200], true), (&[b"a"], true), (&[b"b"], true), (&[], true), (&[b"long"], false)];
        for (items, goes_on) in commands {
            let work = |tx: &mut Tx<'_>| {
                let mut list = List::load_or_new(tx, tx.key(b"k"))?;
                match items {
                    [] => drop(list.pop(tx, End::Head, 1)?),
                    _ => list.push(tx, End::Head, items)?,
                }
                list.save(tx);
                Ok(())
            };
            let (done, effects) = memory.run(scope(), work);
            done.expect("nothing is wrong");
            assert_eq!(effects.iter().all(|effect| series.may_add(effect)), goes_on, "{items:?}");
            effects.into_iter().for_each(|effect| series.add(effect));
        }
    }
}
