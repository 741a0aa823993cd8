//! The state that a shard's log has led to: its slot table, its rows and elements in memory, and the memtables that
//! bring both into files.
//!
//! Turns and recovery use the same code. Knows no log: it is told the position of each record.

use super::garbage::Garbage;
use super::hot::{Hot, KnownRow, PreviousRow, RowNameRef};
use super::memtable_expiry::MemtableExpiry;
use super::new_keys::NewKeyEstimate;
use super::slot_table::{NONE, SlotTable, exchanged};
use super::waiters::Waiters;
use super::watches::Watches;
use bytes::Bytes;
use haypile_base::limits;
use haypile_base::slot::{ShardId, SlotHash, TableId};
use haypile_base::util::hit_rate::HitRateEstimate;
use haypile_commands::types::stream;
use haypile_io::runtime::reaper;
use haypile_storage::binlog::{Lsn, Touch};
use haypile_storage::store::effects::{Operation, Origin, SlotWide, origin};
use haypile_storage::store::row::Kind;
use haypile_storage::store::tx::{Change, Effect, KeyMigration};
use haypile_storage::store::{
    Cached, ElementWrite, ExpiryEntries, ExpiryEntry, FrozenMemtable, Generation, KeyName, NameTables,
    Reader, Row, SlotEntry, Store, SystemRows,
};

pub struct Data {
    pub store: Store,
    pub slots: SlotTable,
    pub hot: Hot,
    /// Of finding rows in RocksDB's cache.
    pub odds: HitRateEstimate,
    pub garbage: Garbage,
    /// Connections to wake when their keys are written.
    pub waiters: Waiters,
    pub watches: Watches,
    /// Readers wait for the last write of what they read: under `appendfsync always`, with `consensus-level`, and while the
    /// disk has no room for the log.
    pub reads_wait: bool,
    /// Then they also wait for this record, whatever they read: it has changed whole slots, or is of rows in files.
    pub wide: u64,
    /// The record at this LSN is a large commit that is not applied to its end: a start after a crash must replay it.
    pub applied_before: Option<u64>,
    /// The last record that may have taken a slot's history back. Until files have it, they may have elements of versions
    /// that come again.
    pub rewound: u64,
    /// The number of the last part that was applied here, by home shard.
    pub parts_applied: Vec<(ShardId, u64)>,
    /// The files may hold rows up to here, since an earlier release had RocksDB write them out without the slot table.
    pub files_upto: u64,
    /// The last record of the memtable that files have and that is still in memory.
    flushed_upto: u64,
    /// Effects that only the log has beside memory: in the memtable, and in the one before it.
    unflushed: [u64; 2],
    /// Rows, and elements side by side, that were deleted since these were more than there are keys.
    deletions: u64,
    /// The size at which the memtable is written to files.
    flush_bytes: usize,
    /// When rows of the memtable expire, and of the frozen one.
    due_soon: MemtableExpiry,
    frozen_due_soon: MemtableExpiry,
    /// Entries of the time index for the next files: of rows that come in files of their own, and those that are not
    /// needed any more.
    due: ExpiryEntries,
    due_done: ExpiryEntries,
    new_keys: NewKeyEstimate,
}

impl Data {
    /// `seal_bytes`: the size at which the memtable is written to files.
    pub fn new(store: Store, slots: SlotTable, hot: Hot, seal_bytes: usize) -> Data {
        Data {
            store,
            slots,
            hot,
            odds: HitRateEstimate::default(),
            garbage: Garbage::default(),
            waiters: Waiters::default(),
            watches: Watches::default(),
            reads_wait: false,
            wide: 0,
            applied_before: None,
            rewound: 0,
            parts_applied: Vec::new(),
            files_upto: 0,
            flushed_upto: 0,
            unflushed: [0; 2],
            deletions: 0,
            flush_bytes: seal_bytes,
            due_soon: MemtableExpiry::default(),
            frozen_due_soon: MemtableExpiry::default(),
            due: ExpiryEntries::default(),
            due_done: ExpiryEntries::default(),
            new_keys: NewKeyEstimate::default(),
        }
    }

    /// The memtables have used up their memory: writes wait until one is in files.
    pub fn is_behind(&self) -> bool {
        self.memtable_bytes() >= self.memtable_max_bytes()
    }

    /// How much of the memory for what is written while an older memtable goes into files is in use; 1: all.
    pub fn fill(&self) -> f64 {
        self.memtable_bytes() as f64 / self.memtable_max_bytes() as f64
    }

    fn memtable_max_bytes(&self) -> usize {
        if self.hot.is_frozen() { self.flush_bytes } else { 2 * self.flush_bytes }
    }

    /// About the memory that the current memtable takes.
    pub fn memtable_bytes(&self) -> usize {
        let moments = self.due.len() + self.due_done.len() + self.due_soon.count();
        self.hot.memtable_bytes() + moments * size_of::<ExpiryEntry>()
    }

    /// How many effects a start would replay.
    pub fn unflushed_effects(&self) -> u64 {
        self.unflushed.iter().sum()
    }

    /// The log has so many effects that nobody sees here, since others of the same record are written over them.
    pub fn note_unseen(&mut self, effects: usize) {
        self.unflushed[0] += effects as u64;
    }

    /// There were more deletions than there are keys. Who looks for keys steps over all of them, until they are in files:
    /// these do not get those of keys that they do not have, and are compacted after many others.
    pub fn is_mostly_deletions(&self) -> bool {
        self.deletions >= limits::DELETIONS_TO_FLUSH && self.deletions >= self.slots.all_keys()
    }

    /// A reader for another thread: it sees the state of this moment, of these incarnations.
    pub fn reader(&self, of: impl IntoIterator<Item = Generation>) -> Reader {
        self.store.reader_with(self.hot.share(of))
    }

    /// As `reader`, of these keys alone.
    pub fn reader_of_keys<'k>(&self, of: impl Iterator<Item = (Generation, &'k [u8])> + Clone) -> Reader {
        self.store.reader_with(self.hot.share_keys(of))
    }

    /// Notes a part of a transaction that is in this shard's log. Parts of one home come in the order of their
    /// numbers, but a start may replay one that the files know of.
    pub fn note_participant_record(&mut self, home: ShardId, number: u64) {
        match self.parts_applied.iter_mut().find(|(of, _)| *of == home) {
            Some((_, last)) => *last = number.max(*last),
            None => self.parts_applied.push((home, number)),
        }
    }

    /// Deletes an entry of the time index.
    pub fn forget_due(&mut self, expire_ms: u64, incarnation: Generation, name: &[u8]) {
        self.due_done.push((expire_ms, incarnation, KeyName::from_slice(name)));
    }

    /// Notes when rows expire that come in files of their own.
    pub fn note_due(&mut self, due: impl Iterator<Item = ExpiryEntry>) {
        self.due.extend(due);
    }

    /// Gives up the memtable that files have. Followers may still lack some of it: from now on nobody knows which rows.
    pub fn forget_flushed(&mut self) {
        if self.hot.forget_flushed() {
            self.wide = self.wide.max(self.flushed_upto);
        }
    }

    /// The record at `lsn` takes a slot's history back, so versions come again with other elements. Empties all caches of
    /// elements. Also drops the memtable that is in files already: it may hold elements that these have dropped.
    pub fn note_rewind(&mut self, lsn: u64) {
        self.rewound = lsn;
        self.forget_flushed();
        self.hot.forget_elements();
    }

    /// A start replays the record at `lsn`, which has this body.
    pub fn note_replayed(&mut self, body: &[u8], lsn: u64) {
        if origin(body) == Some(Origin::COPY) {
            self.rewound = lsn;
        }
    }

    /// Takes rows of memtables whose time has come.
    pub fn take_due(&mut self, now_ms: u64, most: usize) -> Vec<ExpiryEntry> {
        let mut due = self.frozen_due_soon.take(now_ms, most);
        due.extend(self.due_soon.take(now_ms, most - due.len()));
        due
    }

    /// Gives back a row that could not be deleted yet. It comes again at `again_ms`.
    pub fn still_due(&mut self, moment: ExpiryEntry, again_ms: u64) {
        self.due_soon.note_for(again_ms, moment);
    }

    /// Makes an operation of the record at `lsn` visible to readers: when it is appended, and at recovery. `touches`:
    /// those of the record.
    pub fn show_operation(&mut self, operation: &Operation, touches: &[Touch], lsn: u64, now_ms: u64) {
        match operation {
            Operation::Effect(effect) => self.show(effect, lsn, now_ms),
            Operation::SlotWide(wide) => {
                let garbage = self.slots.garbage().len();
                self.watches.changed_wholly();
                match wide {
                    SlotWide::Flush { table, slots } => {
                        self.slots.flush(*table, slots);
                        self.waiters.replaced(&[*table]);
                        self.watches.emptied(*table, lsn);
                    }
                    SlotWide::SwapTables { a, b, slots } => {
                        self.note_swap([*a, *b], lsn, now_ms);
                        self.slots.swap(*a, *b, exchanged(touches, *a, *b, slots));
                        self.waiters.replaced(&[*a, *b]);
                        [*a, *b].into_iter().for_each(|table| self.watches.tagged.replaced(table));
                    }
                    SlotWide::Adopt { table, slot, adopted } => {
                        self.slots.adopt(*table, *slot, *adopted);
                        self.watches.replaced(*table, lsn);
                        self.waiters.adopted(*table);
                    }
                }
                self.hot.forget(&self.slots.garbage()[garbage..]);
                self.wide = lsn;
            }
        }
    }

    /// Two tables are about to be swapped. That changes the watched keys that one of them has.
    fn note_swap(&mut self, tables: [TableId; 2], lsn: u64, now_ms: u64) {
        for (table, name, slot) in self.watches.of_tables(tables) {
            let incarnations = tables.map(|table| self.slots.get(table, slot).incarnation);
            let rows = incarnations.map(|of| self.peek_row(of, &name));
            if rows.iter().any(|row| !matches!(row, Some(None))) {
                // What only the disk knows may exist.
                let is_gone = |row: &Option<Row>| row.as_ref().is_none_or(|row| row.expired(now_ms));
                let expired = rows.iter().all(|row| row.as_ref().is_some_and(is_gone));
                self.watches.changed(table, &name, lsn, expired);
            }
        }
    }

    pub fn show(&mut self, effect: &Effect, lsn: u64, now_ms: u64) {
        self.show_key(std::slice::from_ref(effect), lsn, now_ms);
    }

    /// As `show`, for all effects of a record: elements and the row behind them are written together.
    pub fn show_all(&mut self, mut effects: &[Effect], lsn: u64, now_ms: u64) {
        while let Some(first) = effects.first() {
            let is_of_key = |effect: &Effect| effect.table == first.table && effect.name == first.name;
            let is_element = |effect: &&Effect| written_element(effect).is_some() && is_of_key(effect);
            let elements = effects.iter().take_while(is_element).count();
            let row = usize::from(elements == 0 || effects.get(elements).is_some_and(is_of_key));
            let (of_key, others) = effects.split_at(elements + row);
            self.show_key(of_key, lsn, now_ms);
            effects = others;
        }
    }

    /// `effects`: elements of one key, its row, or the one and then the other.
    fn show_key(&mut self, effects: &[Effect], lsn: u64, now_ms: u64) {
        self.unflushed[0] += effects.len() as u64;
        let (last, before) = effects.split_last().expect("somebody has an effect to show");
        let (elements, row) = match &last.change {
            Change::Element { .. } => (effects, None),
            Change::Put(row) => (before, Some(Some(row))),
            Change::Delete => (before, Some(None)),
        };
        let incarnation = match row {
            Some(None) if elements.is_empty() => self.slots.get(last.table, last.slot).incarnation,
            _ => self.slots.for_write(last.table, last.slot).incarnation,
        };
        if incarnation == NONE {
            return;
        }
        let name = RowNameRef { incarnation, name: &last.name };
        let written = elements.iter().filter_map(written_element);
        let Some(row) = row else {
            self.deletions += self.hot.write_elements(name, written, lsn);
            if self.watches.has(last.table, &last.name) {
                let row = self.peek_row(incarnation, &last.name.to_bytes()).flatten();
                self.note_change(effects, row.as_ref(), lsn, false);
            }
            return;
        };
        let before = self.hot.write_row(name, written, row, lsn, (now_ms / 1000) as u32);
        self.deletions += before.deletions;
        if self.watches.has(last.table, &last.name) {
            let known = if let KnownRow::Row(row) = &before.row { Some(row) } else { None };
            let had_ended = row.is_none() && known.is_some_and(|row| row.expired(now_ms));
            self.note_change(effects, known, lsn, had_ended && elements.is_empty());
        }
        match row {
            Some(row) => self.row_stored(last, row, name, &before, lsn, now_ms),
            None => {
                self.waiters.written(last.table, &last.name, None);
                self.slots.for_write(last.table, last.slot).keys -= 1;
                self.deletions += 1;
            }
        }
        self.note_replaced(last, incarnation, before, lsn);
    }

    /// Notes that a key has changed of which somebody wants to know that. As in Redis, what commands do to the groups of a
    /// stream, or to its last id, is no change of it, unless it is on its way to another node. `before`: its row, if memory
    /// knows it. `expired`: it is only deleted now, and had ended before.
    fn note_change(&mut self, effects: &[Effect], before: Option<&Row>, lsn: u64, expired: bool) {
        let stays = |before: &Row, effect: &Effect| match &effect.change {
            Change::Element { sub, .. } => !stream::is_entry(sub),
            Change::Put(row) => (row.version(), row.expire_ms) == (before.version(), before.expire_ms),
            Change::Delete => false,
        };
        let last = || self.watches.last_change(effects[0].table, &effects[0].name).unwrap_or_default();
        let stream = before.filter(|row| row.kind == Kind::Stream && last().moves != KeyMigration::Now);
        if !stream.is_some_and(|before| effects.iter().all(|effect| stays(before, effect))) {
            self.watches.changed(effects[0].table, &effects[0].name, lsn, expired);
        }
    }

    /// Notes what a row that was stored means for others than its readers.
    fn row_stored(
        &mut self,
        effect: &Effect,
        row: &Row,
        name: RowNameRef<'_>,
        before: &PreviousRow,
        lsn: u64,
        now_ms: u64,
    ) {
        self.waiters.written(effect.table, &effect.name, Some(row.kind));
        self.watches.tagged.note(effect.table, effect.slot, &effect.name);
        if let Some(version) = row.version()
            && before.begins(version, effect.existed)
        {
            self.hot.begin(name, version, lsn);
        }
        for moment in moments(row) {
            self.due_soon.note((moment, name.incarnation, KeyName::from_slice(&effect.name)));
        }
        let look = || matches!(self.store.row_cached(name.incarnation, &effect.name), Ok(Cached::Absent));
        let is_new = match (effect.existed, &before.row) {
            (Some(existed), _) => !existed,
            (None, KnownRow::Row(_)) => false,
            (None, KnownRow::Absent) => true,
            (None, KnownRow::Unknown) => self.new_keys.is_new(now_ms, look),
        };
        if is_new {
            self.slots.for_write(effect.table, effect.slot).keys += 1;
        }
    }

    /// Notes what the row that this effect deletes or replaces leaves behind: the elements of a large collection, and
    /// its entries in the time index. `before`: what memory knew of the row. A command that has read it finds it in
    /// RocksDB's memory; one that has not (SET) does not pay for a look-up: then the elements' space comes back later, and
    /// the entries stay until compaction drops them or they are due.
    fn note_replaced(&mut self, effect: &Effect, incarnation: Generation, before: PreviousRow, lsn: u64) {
        let after = match &effect.change {
            Change::Put(row) => Some(row),
            _ => None,
        };
        let unfiled = before.unfiled;
        let before = match before.row {
            KnownRow::Row(row) => Some(row),
            _ if effect.existed == Some(true) => match self.store.row_cached(incarnation, &effect.name) {
                Ok(Cached::Found(row)) => Some(row),
                // An error is reported by whatever needs the row.
                Ok(Cached::Absent | Cached::Miss) | Err(_) => None,
            },
            _ => None,
        };
        let Some(before) = before else { return };
        for moment in moments(&before).filter(|_| !unfiled) {
            if !after.is_some_and(|row| moments(row).any(|of| of == moment)) {
                self.forget_due(moment, incarnation, &effect.name);
            }
        }
        if let Some(version) = before.large_version()
            && after.and_then(Row::version) != Some(version)
        {
            self.garbage.note(lsn, incarnation, &effect.name, version);
        }
    }

    /// The last record that readers of these keys must wait for. `hash_of`: the hash that maps a table's keys to slots.
    pub fn awaited(&self, keys: &[(TableId, Bytes)], hash_of: impl Fn(TableId) -> SlotHash) -> Lsn {
        let of_key = |(table, name): &(TableId, Bytes)| {
            let incarnation = self.slots.get(*table, hash_of(*table).slot_of(name)).incarnation;
            self.wide.max(self.hot.lsn(RowNameRef { incarnation, name }))
        };
        Lsn(if self.reads_wait { keys.iter().map(of_key).max().unwrap_or(0) } else { 0 })
    }

    /// Sets slots to the positions that a record of the log gives them.
    pub fn set_positions(&mut self, touches: &[Touch]) {
        for touch in touches {
            self.slots.set_position(touch.table, touch.slot, touch.index, touch.term);
        }
    }

    /// Begins a new memtable, and returns the old one for files, with the LSN up to which these will be complete.
    /// `position`: the last LSN that is written to the log.
    pub fn freeze(&mut self, position: u64) -> (u64, FrozenMemtable) {
        if self.is_mostly_deletions() {
            self.deletions = 0;
        }
        self.forget_flushed();
        // An unfinished large commit does not count.
        let upto = self.applied_before.map_or(position, |unfinished| position.min(unfinished - 1));
        let mut own_rows = SystemRows::new(upto.max(self.files_upto), upto);
        self.slots.take_changed(|table, slot, state| {
            own_rows.slot(&SlotEntry {
                table,
                slot,
                incarnation: state.incarnation,
                next_index: state.next_index,
                term: state.term,
                keys_estimate: state.keys.max(0) as u64,
            });
        });
        own_rows.next_generation(self.slots.next_generation());
        self.parts_applied
            .iter()
            .for_each(|(home, number)| own_rows.participant_record_applied(*home, *number));
        let (unfiled, is_unfinished) = (self.unflushed_effects(), self.applied_before.is_some());
        self.unflushed = if is_unfinished { [unfiled, 0] } else { [0, unfiled] };
        self.frozen_due_soon = std::mem::take(&mut self.due_soon);
        let (due, due_done) = (std::mem::take(&mut self.due), std::mem::take(&mut self.due_done));
        let readers = self.store.readers_before();
        // What the memtable has left of its memory is for the old tables and the new ones.
        let name_tables =
            self.hot.next_tables(self.flush_bytes.saturating_sub(self.hot.memtable_bytes()) / 2);
        (upto, FrozenMemtable { memtable: self.hot.freeze(), own_rows, due, due_done, readers, name_tables })
    }

    /// Files have what was frozen. `written`: its last record.
    pub fn note_flushed(&mut self, written: u64, name_tables: NameTables) {
        self.flushed_upto = written;
        self.unflushed[1] = 0;
        self.hot.note_flushed(name_tables);
        reaper::free(std::mem::take(&mut self.frozen_due_soon));
    }

    /// The row, if memory can tell: `Some(None)` if there is none, None if only the disk can say.
    pub fn peek_row(&mut self, incarnation: Generation, name: &Bytes) -> Option<Option<Row>> {
        let known = self.hot.peek(RowNameRef { incarnation, name });
        self.row_of(known, incarnation, name)
    }

    /// As `peek_row`, and counts as a use.
    pub fn use_row(&mut self, incarnation: Generation, name: &Bytes, now_s: u32) -> Option<Option<Row>> {
        let known = self.hot.row(RowNameRef { incarnation, name }, now_s);
        self.row_of(known, incarnation, name)
    }

    fn row_of(&self, known: KnownRow, incarnation: Generation, name: &Bytes) -> Option<Option<Row>> {
        if incarnation == NONE {
            return Some(None);
        }
        match known {
            KnownRow::Row(row) => Some(Some(row)),
            KnownRow::Absent => Some(None),
            KnownRow::Unknown => match self.store.row_cached(incarnation, name) {
                Ok(Cached::Found(row)) => Some(Some(row)),
                Ok(Cached::Absent) => Some(None),
                Ok(Cached::Miss) | Err(_) => None,
            },
        }
    }
}

/// The element that an effect writes, if it is about one.
fn written_element(effect: &Effect) -> Option<ElementWrite<'_>> {
    let Change::Element { version, sub, value } = &effect.change else { return None };
    let is_new = effect.existed == Some(false);
    Some(ElementWrite { version: *version, sub, value: value.as_ref(), is_new })
}

/// When a row and its fields expire.
fn moments(row: &Row) -> impl Iterator<Item = u64> + use<> {
    row.expire_ms.into_iter().chain(row.field_expire_ms)
}
