//! Write batches: consecutive commands that change the same large collection or short string share one log record. They
//! may come from one pipeline, or from several clients in the same turn. Until the record is appended, only the next
//! command of the batch sees the changes.
//!
//! Without a batch, each command would write the collection's row again, and each push to a list the same chunk.
//! Nothing else is overwritten within a batch, so a reader of the log still sees every value that a string or an
//! element has had.

use super::call::Call;
use super::hot_elements::INDEX_TAG;
use bytes::Bytes;
use haypile_base::knobs;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{Slot, TableId};
use haypile_base::util::fast_paths::FastPath;
use haypile_commands::command::list::at_end;
use haypile_commands::types::list::{self, Edge, End, ITEM_HEAD_BYTES};
use haypile_storage::binlog::{Lsn, Writer};
use haypile_storage::store::effects::Origin;
use haypile_storage::store::row::{Body, Kind, PAGE_TAG, Row, Version};
use haypile_storage::store::tx::{Change, Effect, KeyRef, Sub, Subs};
use haypile_storage::store::{find_sub, head_of_sub};
use std::cell::RefCell;

/// The bounds of one record. They are small because each command of the batch searches it for elements.
const EFFECTS_MAX: usize = 64;
const _: () = assert!(EFFECTS_MAX <= u8::MAX as usize + 1, "`order` stores their indexes as bytes");
const BYTES_MAX: usize = 32 * 1024;
/// An upper bound for the size of an effect in the log, including a row but excluding the key's name and the element.
const EFFECT_BYTES: usize = 160;

#[derive(Default)]
pub struct WriteBatch {
    /// All effects are on one key: the elements in order of arrival and the row, or every row that a string has had.
    effects: Vec<Effect>,
    /// The indexes of the elements in `effects`, sorted by sub, and the first bytes of each sub.
    order: Vec<u8>,
    heads: Vec<u64>,
    /// The index of the row in `effects`, if it was written.
    row: Option<usize>,
    /// An upper bound for the size of the effects in the log, excluding the key's name.
    bytes: usize,
    open: Option<OpenBatch>,
    /// The list chunk that was read last, if the batch has not written it. Each pop reads it again.
    read: RefCell<Option<(Sub, Bytes)>>,
    /// The end of a list at which the last command pushed or popped one item, and the index of its chunk in `effects`
    /// if it was written. The batch must not be read before `settle`.
    edge: Option<(Edge, Option<usize>)>,
    /// The slot of the last string that was written. A batch begins only if the next string is in the same slot,
    /// because for a single write it costs more than it saves.
    last_slot: Option<Slot>,
    enabled: Enabled,
    /// While `knobs::are_on`: the effects of the commands since the last one that ran without its handler.
    pub(super) written: Vec<Effect>,
}

/// The fast paths that are on. Only tests turn one off.
struct Enabled {
    /// Without it no batch opens, and each command has its own record.
    batches: bool,
    /// Without it every push and pop runs its handler.
    list_ends: bool,
}

impl Default for Enabled {
    fn default() -> Enabled {
        Enabled { batches: FastPath::WriteBatch.is_on(), list_ends: FastPath::ListEnds.is_on() }
    }
}

/// What a write batch changes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Value {
    /// A short string, which is stored in its row.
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

/// The effects of a write batch, to be logged.
pub struct EndedBatch {
    pub effects: Vec<Effect>,
    value: Value,
    pub origin: Origin,
    pub lsn: Lsn,
    pub now_ms: u64,
}

impl EndedBatch {
    /// The effects that readers see once the batch is logged. For a string that is its last value, which replaces what
    /// was there before the first.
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

    /// The LSN that the record of the open batch will have.
    pub fn lsn(&self) -> Option<Lsn> {
        self.open.map(|about| about.lsn)
    }

    /// Whether this command may join the open batch.
    pub fn continues_with(&self, call: &Call<'_>) -> bool {
        self.open.is_some_and(|about| about.origin == call.command.origin())
            && call.command.spec.changes_one_key()
            && self.is_of(call.table, call.args.get(1))
    }

    #[inline]
    fn is_of(&self, table: TableId, name: &[u8]) -> bool {
        self.effects.first().is_some_and(|first| first.table == table && first.name == *name)
    }

    /// Runs the next command of the batch without its handler, if it pushes or pops one item and touches only one chunk
    /// of the list, as most do. Returns None if the command must run the ordinary way. The caller ensures that keyspace
    /// events are off and that the disk has space. `written` finds an element that existed before the batch.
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
            self.written.clear();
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
        if !self.enabled.list_ends {
            return None;
        }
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

    /// Takes a command's effects if they fit the batch. Otherwise returns None, and the caller must end the batch
    /// before it logs them. The batch will be the next record of `log`, and must fit a single frame.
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
        let fits = self.effects.len() + effects.len() <= EFFECTS_MAX
            && bytes <= BYTES_MAX.min(log.frame_max_bytes());
        if !fits || self.is_open() && !effects.iter().all(|effect| self.may_add(effect)) {
            return None;
        }
        match self.open {
            Some(about) if about.value != value => return None,
            Some(_) => {}
            None if !self.enabled.batches => return None,
            None => {
                let (origin, lsn) = (call.command.origin(), log.written_or_pending().next());
                self.open = Some(OpenBatch { value, origin, lsn, now_ms });
            }
        }
        if knobs::are_on() {
            self.written.extend_from_slice(effects);
        }
        effects.drain(..).for_each(|effect| self.add(effect));
        self.lsn()
    }

    /// Whether this effect may overwrite what the batch has written, without the log missing a value.
    fn may_add(&self, effect: &Effect) -> bool {
        let ends = |row: &Row| (row.expire_ms, row.field_expire_ms);
        match &effect.change {
            Change::Put(row) if row.version().is_none() => true,
            Change::Put(row) => self.last_row().is_none_or(|before| ends(before) == ends(row)),
            Change::Element { sub, .. } => self.find(sub).map_or(true, |at| self.may_replace(at, effect)),
            Change::Delete => false,
        }
    }

    /// A list chunk that grows still has its earlier items, except popped ones. Index counts can be derived from the
    /// elements, and the members of pages have effects of their own.
    fn may_replace(&self, at: usize, effect: &Effect) -> bool {
        let before = &self.effects[self.index_at(at)];
        let (sub, value) = element(before);
        let is_complete = |chunk: &[u8]| self.last_row().is_some_and(|row| list::is_whole(row, sub, chunk));
        sub.first() == Some(&PAGE_TAG)
            || (sub.first() == Some(&INDEX_TAG) || self.is_of_list() && value.is_none_or(is_complete))
                && bytes_of(effect) >= bytes_of(before)
    }

    fn add(&mut self, effect: Effect) {
        let Change::Element { sub, .. } = &effect.change else {
            match self.row {
                // `existed` stays that of the first write.
                Some(at) if self.is_large() => {
                    self.bytes = self.bytes + bytes_of(&effect) - bytes_of(&self.effects[at]);
                    self.effects[at].change = effect.change;
                }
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
                let index = self.index_at(at);
                self.bytes -= bytes_of(&self.effects[index]);
                self.effects[index].change = effect.change;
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

    /// The position of an element in `order`, or where it would be inserted.
    fn find(&self, sub: &[u8]) -> Result<usize, usize> {
        find_sub(&self.heads, sub, |at| element(&self.effects[self.index_at(at)]).0)
    }

    fn last_row(&self) -> Option<&Row> {
        match &self.effects[self.row?].change {
            Change::Put(row) => Some(row),
            _ => None,
        }
    }

    /// The row, if the write batch has written this key's.
    pub fn row(&self, key: KeyRef<'_>) -> Option<&Row> {
        self.last_row().filter(|_| self.is_of(key.table, key.name))
    }

    /// What the write batch knows of an element: `Some(None)` if it is deleted.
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

    /// Caches an element that the batch has not written. No other command can write it before the batch ends.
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

    /// The elements of a range that the write batch has written, in order.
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
        self.order[inside].iter().map(|index| element(&self.effects[usize::from(*index)]))
    }

    fn has(&self, key: KeyRef<'_>, version: Version) -> bool {
        self.open.is_some_and(|about| about.value == Value::Large(version)) && self.is_of(key.table, key.name)
    }

    /// Ends an open write batch. Its memory may be given back to `reuse`.
    pub fn end(&mut self) -> Option<EndedBatch> {
        self.settle();
        let OpenBatch { value, origin, lsn, now_ms } = self.open.take()?;
        let mut effects = std::mem::take(&mut self.effects);
        if let Some(at) = self.row.take() {
            // Elements come before the row that refers to them.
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
        Change::Put(row) => EFFECT_BYTES + row.weight(),
        Change::Delete => EFFECT_BYTES,
    }
}

/// The value that a command has changed, if it changed nothing else and the value can be batched.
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
        let (mut memory, mut batch) =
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
            assert_eq!(effects.iter().all(|effect| batch.may_add(effect)), goes_on, "{items:?}");
            effects.into_iter().for_each(|effect| batch.add(effect));
        }
    }
}
