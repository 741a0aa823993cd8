//! The state that results from a shard's log: its slot table, the rows and elements in memory, and the memtables that
//! carry both into SST files.
//!
//! Turns and recovery use the same code. This module does not read the log: the caller passes the LSN of each record.

use super::files_in_memory::{ElementOdds, FilesInMemory, known};
use super::freed::Freed;
use super::garbage::Garbage;
use super::hot::{Hot, KnownRow, PreviousRow, RowNameRef};
use super::key_counts::{Doubt, KeyCounts};
use super::key_uses::{Counted, KeyUses};
use super::memtable_expiry::MemtableExpiry;
use super::resident_limit::ResidentLimit;
use super::slot_table::{NONE, SlotTable, exchanged};
use super::unflushed::Unflushed;
use super::waiters::Waiters;
use super::watches::Watches;
use bytes::Bytes;
use haypile_base::invariant;
use haypile_base::knobs::{self, Knob};
use haypile_base::limits;
use haypile_base::slot::{ShardId, SlotHash, TableId};
use haypile_base::util::heap::resident_bytes;
use haypile_base::util::hit_rate::HitRateEstimate;
use haypile_commands::types::stream;
use haypile_io::runtime::reaper;
use haypile_storage::binlog::{Lsn, Touch};
use haypile_storage::store::effects::{Operation, Origin, SlotWide, origin};
use haypile_storage::store::row::{Kind, LOG_ONLY_TAG};
use haypile_storage::store::transaction_records::{is_marker, is_of_standby, is_record};
use haypile_storage::store::tx::{Change, Effect, KeyMigration};
use haypile_storage::store::{
    Cached, ElementWrite, ExpiryEntries, ExpiryEntry, FetchedValue, FrozenMemtable, Generation, KeyName,
    NameTables, Reader, Row, SlotEntry, Store, StoreError, SystemRows,
};

pub struct Data {
    pub store: Store,
    pub slots: SlotTable,
    pub hot: Hot,
    /// Estimates the hit rate of row lookups in RocksDB's block cache.
    pub odds: HitRateEstimate,
    pub element_odds: ElementOdds,
    pub garbage: Garbage,
    /// Kept only while the node or a table has a bound on the disk.
    pub(crate) freed: Option<Box<Freed>>,
    pub(crate) bounded_tables: Unflushed,
    /// Connections to wake when their keys are written.
    pub waiters: Waiters,
    pub watches: Watches,
    /// Whether a read must wait until the last write of its key is acknowledgeable. That is the case under `appendfsync
    /// always`, with `consensus-level`, and while the disk has no space for the log.
    pub reads_wait: bool,
    /// With `reads_wait`, every read also waits for this record, whatever key it reads: the record changed entire
    /// slots, or wrote rows that are now only in files.
    pub wide: u64,
    /// The LSN of a large commit that is not fully applied yet. Recovery after a crash must replay it.
    pub applied_before: Option<u64>,
    /// The last record that may have rewound a slot. Until it is flushed, the files may hold stale elements under
    /// versions that are being reused.
    pub rewound: u64,
    /// For each coordinator shard, the number of its last participant record that was applied here.
    pub parts_applied: Vec<(ShardId, u64)>,
    /// The files may hold rows up to here, since an earlier release had RocksDB write them out without the slot table.
    pub files_upto: u64,
    /// A prepare record or a decision of a distributed transaction was stored in this turn.
    pub(crate) has_new_record: bool,
    /// The last record of the flushed memtable that is still kept in memory as a cache.
    flushed_upto: u64,
    /// The number of effects that are not flushed yet: in the current memtable, and in the frozen one.
    unflushed: [u64; 2],
    /// The number of deleted rows and runs of adjacent elements. A flush resets it once it exceeds the number of keys.
    deletions: u64,
    /// The size at which the memtable is flushed.
    pub(crate) flush_bytes: usize,
    /// The expiry times of the rows in the current memtable, and of those in the frozen one.
    due_soon: MemtableExpiry,
    frozen_due_soon: MemtableExpiry,
    /// The earliest expiry time in each of these two, and in the memtables that were flushed since it was last taken.
    earliest_expiry_ms: [u64; 3],
    /// Time index entries for the next flush to add (for rows that were ingested in files of their own), and to delete.
    due: ExpiryEntries,
    due_done: ExpiryEntries,
    pub(crate) key_counts: KeyCounts,
    /// The shard's share of the line of the memory budget for the caches of `hot`.
    cache_line_bytes: u64,
    pub(crate) resident_limit: Option<ResidentLimit>,
}

impl Data {
    /// `flush_bytes` is the size at which the memtable is flushed.
    pub fn new(store: Store, slots: SlotTable, hot: Hot, flush_bytes: usize) -> Data {
        Data {
            cache_line_bytes: hot.cache_max_bytes(),
            resident_limit: None,
            store,
            slots,
            hot,
            odds: HitRateEstimate::default(),
            element_odds: ElementOdds::default(),
            garbage: Garbage::default(),
            freed: None,
            bounded_tables: Unflushed::default(),
            waiters: Waiters::default(),
            watches: Watches::default(),
            reads_wait: false,
            wide: 0,
            applied_before: None,
            rewound: 0,
            parts_applied: Vec::new(),
            files_upto: 0,
            has_new_record: false,
            flushed_upto: 0,
            unflushed: [0; 2],
            deletions: 0,
            flush_bytes,
            due_soon: MemtableExpiry::default(),
            frozen_due_soon: MemtableExpiry::default(),
            earliest_expiry_ms: [u64::MAX; 3],
            due: ExpiryEntries::default(),
            due_done: ExpiryEntries::default(),
            key_counts: KeyCounts::default(),
        }
    }

    /// Gives the caches of `hot` what the block cache leaves of its line of the budget, which is twice as large as theirs.
    pub(crate) fn share_cache_memory(&mut self) {
        let block_lines = 2.0 * self.store.block_cache_share();
        let of_lines = |lines: f64| (self.cache_line_bytes as f64 * lines) as u64;
        let uses_bytes = self.hot.uses.as_ref().map_or(0, |uses| uses.bytes() as u64);
        let mut bytes = of_lines(3.0 - block_lines) - uses_bytes;
        if let Some(resident_limit) = &mut self.resident_limit {
            // Writes alone fill only the block cache, and leave the most free pages behind.
            let used_bytes = self.hot.cache_bytes() + of_lines(block_lines);
            bytes = resident_limit.allowed_bytes(bytes, used_bytes, resident_bytes);
        }
        self.hot.set_cache_max_bytes(bytes);
    }

    /// Keeps track of the uses of keys in this way, or not at all. That takes a part of the caches' memory.
    /// `round_bytes` is how much passes through the memtables while the data is replaced once.
    pub(crate) fn count_uses(&mut self, counted: Option<Counted>, round_bytes: u64) {
        const PART_OF_CACHE: u64 = 4;
        if self.hot.uses.as_ref().map(|uses| uses.counted) != counted {
            let new =
                |counted| Box::new(KeyUses::new(counted, (self.cache_line_bytes / PART_OF_CACHE) as usize));
            reaper::free(std::mem::replace(&mut self.hot.uses, counted.map(new)));
        }
        if let Some(uses) = &mut self.hot.uses {
            uses.set_keys(self.slots.all_keys());
            uses.set_round_bytes(round_bytes);
        }
    }

    /// Counts a use of keys that another thread reads, past `Hot`.
    pub(crate) fn note_reads(&mut self, keys: &[(TableId, Bytes)], hash_of: impl Fn(TableId) -> SlotHash) {
        self.note_reads_of(keys.iter().map(|(table, name)| (*table, &name[..])), hash_of);
    }

    /// Like `note_reads`. Keys of other shards are skipped, and so are those that would hold the core for too long.
    pub(crate) fn note_reads_of<'k>(
        &mut self,
        keys: impl Iterator<Item = (TableId, &'k [u8])>,
        hash_of: impl Fn(TableId) -> SlotHash,
    ) {
        const KEYS_MAX: usize = 50_000;
        let Some(uses) = &mut self.hot.uses else { return };
        for (table, name) in keys.take(KEYS_MAX) {
            let generation = self.slots.get(table, hash_of(table).slot_of(name)).incarnation;
            if generation != NONE {
                uses.note(generation, name, false);
            }
        }
    }

    /// Whether the memtables have used up their memory. Writes then wait until a flush has finished.
    #[inline]
    pub fn is_behind(&self) -> bool {
        self.memtable_bytes() >= self.memtable_max_bytes()
    }

    /// How full the current memtable is, from 0 to 1. At 1, writes wait for a flush.
    pub fn fill(&self) -> f64 {
        self.memtable_bytes() as f64 / self.memtable_max_bytes() as f64
    }

    fn memtable_max_bytes(&self) -> usize {
        if self.hot.is_frozen() { self.flush_bytes } else { 2 * self.flush_bytes }
    }

    /// The approximate memory use of the current memtable.
    #[inline]
    pub fn memtable_bytes(&self) -> usize {
        let entries = self.due.len() + self.due_done.len() + self.due_soon.count();
        self.hot.memtable_bytes() + entries * size_of::<ExpiryEntry>()
    }

    /// The number of effects that recovery would have to replay.
    pub fn unflushed_effects(&self) -> u64 {
        self.unflushed.iter().sum()
    }

    /// Counts effects that are in the log but never become visible, because later effects of the same record overwrite
    /// them.
    pub fn note_unseen(&mut self, effects: usize) {
        self.unflushed[0] += effects as u64;
    }

    /// Whether there were more deletions than there are keys. Scans step over every tombstone in the memtable, so it
    /// should be flushed: a flush drops the tombstones of keys that no file has, and many others trigger a compaction.
    pub fn is_mostly_deletions(&self) -> bool {
        self.deletions >= Knob::DeletionsToFlush.lower(limits::DELETIONS_TO_FLUSH)
            && self.deletions >= self.slots.all_keys()
    }

    /// A reader for another thread. It sees the current state of these generations.
    pub fn reader(&self, of: impl IntoIterator<Item = Generation>) -> Reader {
        let mut read = Vec::new();
        let memtables =
            self.hot.share(of.into_iter().inspect(|of| read.extend(knobs::are_on().then_some(*of))));
        self.store.reader_with(memtables).of_generations(read)
    }

    /// Like `reader`, but only for these keys.
    pub fn reader_of_keys<'k>(&self, of: impl Iterator<Item = (Generation, &'k [u8])> + Clone) -> Reader {
        let read = if knobs::are_on() { of.clone().map(|(of, _)| of).collect() } else { Vec::new() };
        self.store.reader_with(self.hot.share_keys(of)).of_generations(read)
    }

    /// Notes that this shard's log has a participant record. The records of one coordinator shard arrive in the order
    /// of their numbers, but recovery may replay one that the files already know.
    pub fn note_participant_record(&mut self, coordinator: ShardId, number: u64) {
        match self.parts_applied.iter_mut().find(|(of, _)| *of == coordinator) {
            Some((_, last)) => *last = number.max(*last),
            None => self.parts_applied.push((coordinator, number)),
        }
    }

    /// The same for a record that is logged now, and not replayed.
    pub(crate) fn note_new_participant_record(&mut self, coordinator: ShardId, number: u64) {
        let is_newest = || self.parts_applied.iter().all(|(of, last)| *of != coordinator || *last < number);
        invariant!(is_newest(), "the numbers of a coordinator's participant records rise");
        self.note_participant_record(coordinator, number);
    }

    /// Deletes an entry of the time index.
    pub fn forget_due(&mut self, expire_ms: u64, generation: Generation, name: &[u8]) {
        self.due_done.push((expire_ms, generation, KeyName::from_slice(name)));
    }

    /// Notes the expiry times of rows that are ingested in files of their own.
    pub fn note_due(&mut self, due: impl Iterator<Item = ExpiryEntry>) {
        self.due.extend(due);
    }

    /// Drops the flushed memtable. Replicas may still lack some of its writes, and it is no longer known which rows
    /// those are, so all reads wait for its last record.
    pub fn forget_flushed(&mut self) {
        if self.hot.forget_flushed() {
            self.wide = self.wide.max(self.flushed_upto);
        }
    }

    /// Notes that the record at `lsn` rewinds a slot, so that versions will be reused with other elements. Empties all
    /// element caches, and drops the flushed memtable, which may hold elements that compaction has removed from the
    /// files.
    pub fn note_rewind(&mut self, lsn: u64) {
        self.rewound = lsn;
        self.forget_flushed();
        self.hot.forget_elements();
    }

    /// Calls `note_rewind` if the record at `lsn`, which has this body, may rewind a slot.
    pub(crate) fn note_if_rewind(&mut self, body: &[u8], lsn: u64) {
        if may_rewind(body) {
            self.note_rewind(lsn);
        }
    }

    /// Notes that recovery replays the record at `lsn`, which has this body.
    pub fn note_replayed(&mut self, body: &[u8], lsn: u64) {
        if may_rewind(body) {
            self.rewound = lsn;
        }
    }

    /// Takes the expiry entries of memtable rows that are due.
    pub fn take_due(&mut self, now_ms: u64, most: usize) -> Vec<ExpiryEntry> {
        let mut due = self.frozen_due_soon.take(now_ms, most);
        due.extend(self.due_soon.take(now_ms, most - due.len()));
        due
    }

    /// No entry that flushes have added to the time index since the last call is earlier, except those of copied slots.
    pub(crate) fn take_earliest_flushed_expiry(&mut self) -> u64 {
        std::mem::replace(&mut self.earliest_expiry_ms[2], u64::MAX)
    }

    /// Puts back the entry of a row that could not be deleted yet. It becomes due again at `again_ms`.
    pub fn still_due(&mut self, entry: ExpiryEntry, again_ms: u64) {
        self.due_soon.note_for(again_ms, entry);
    }

    /// Makes an operation of the record at `lsn` visible to readers, either when it is appended or during recovery.
    /// `touches` are the slots that the record touches.
    pub fn show_operation(&mut self, operation: &Operation, touches: &[Touch], lsn: u64, now_ms: u64) {
        match operation {
            Operation::Effect(effect) => self.show(effect, lsn, now_ms),
            // Its base is lost or is in the past: see `patches.rs`.
            Operation::Patch(_) => {}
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
                        self.key_counts.doubt.set(Doubt::Drifted);
                        self.watches.replaced(*table, lsn);
                        self.waiters.adopted(*table);
                    }
                }
                invariant!(
                    self.slots.has_positions_after(wide, touches),
                    "all nodes continue from the same indexes after {wide:?}"
                );
                let emptied = &self.slots.garbage()[garbage..];
                self.hot.forget(emptied);
                self.freed.iter_mut().for_each(|freed| freed.generations.extend(emptied));
                self.wide = lsn;
            }
        }
    }

    /// Called before two tables are swapped. The swap changes every watched key that exists in either table.
    fn note_swap(&mut self, tables: [TableId; 2], lsn: u64, now_ms: u64) {
        for (table, name, slot) in self.watches.of_tables(tables) {
            let generations = tables.map(|table| self.slots.get(table, slot).incarnation);
            let rows = generations.map(|of| self.peek_row(of, &name));
            if rows.iter().any(|row| !matches!(row, Some(None))) {
                // A row that is not in memory may exist.
                let is_gone = |row: &Option<Row>| row.as_ref().is_none_or(|row| row.expired(now_ms));
                let expired = rows.iter().all(|row| row.as_ref().is_some_and(is_gone));
                self.watches.changed(table, &name, lsn, expired);
            }
        }
    }

    pub fn show(&mut self, effect: &Effect, lsn: u64, now_ms: u64) {
        self.has_new_record |= is_record(&effect.name) && !effect.change.deletes();
        self.show_key(std::slice::from_ref(effect), lsn, now_ms);
    }

    /// Like `show`, for all effects of a record. Elements and the row that follows them are written together.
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

    /// `effects` belong to one key: its elements, its row, or elements followed by the row.
    #[inline]
    fn show_key(&mut self, effects: &[Effect], lsn: u64, now_ms: u64) {
        let before = self.hot.memtable_bytes();
        self.write_key(effects, lsn, now_ms);
        if self.freed.is_some() {
            self.note_growth(&effects[0], self.hot.memtable_bytes() as i64 - before as i64);
        }
    }

    /// Under a bound on the disk: notes by how much a write has made the memtable grow.
    #[inline(never)]
    fn note_growth(&mut self, effect: &Effect, bytes: i64) {
        self.bounded_tables.note(effect.table, effect.slot, bytes);
        self.hot.uses.iter_mut().for_each(|uses| uses.note_growth(bytes.max(0) as u64));
    }

    fn write_key(&mut self, effects: &[Effect], lsn: u64, now_ms: u64) {
        self.unflushed[0] += effects.len() as u64;
        let (last, before) = effects.split_last().expect("the callers pass at least one effect");
        let (elements, row) = match &last.change {
            Change::Element { .. } => (effects, None),
            Change::Put(row) => (before, Some(Some(row))),
            Change::Delete => (before, Some(None)),
        };
        let generation = match row {
            Some(None) if elements.is_empty() => self.slots.get(last.table, last.slot).incarnation,
            _ => self.slots.for_write(last.table, last.slot).incarnation,
        };
        if generation == NONE {
            return;
        }
        let name = RowNameRef { incarnation: generation, name: &last.name };
        let written =
            elements.iter().filter_map(written_element).filter(|of| of.sub.first() != Some(&LOG_ONLY_TAG));
        // Healing would bring back an element that has come and gone without a tombstone.
        let is_whole = elements.is_empty() || !self.store.lost().meets(generation);
        let written = written.map(|of| ElementWrite { is_new: of.is_new && is_whole, ..of });
        let Some(row) = row else {
            self.deletions += self.hot.write_elements(name, written, lsn);
            if self.watches.has(last.table, &last.name) && !self.watches.is_unprepared(last) {
                let row = self.peek_row(generation, &last.name.to_bytes()).flatten();
                self.note_change(effects, row.as_ref(), lsn, false);
            }
            return;
        };
        let before = self.hot.write_row(name, written, row, lsn, (now_ms / 1000) as u32);
        self.deletions += before.deletions;
        self.slots.note_row(generation, &last.name, row.is_some());
        if self.watches.has(last.table, &last.name) {
            let known = if let KnownRow::Row(row) = &before.row { Some(row) } else { None };
            let had_ended = row.is_none() && known.is_some_and(|row| row.expired(now_ms));
            self.note_change(effects, known, lsn, had_ended && elements.is_empty());
        }
        match row {
            Some(row) => self.row_stored(last, row, name, &before, lsn),
            None => {
                self.waiters.written(last.table, &last.name, None);
                self.deletions += 1;
            }
        }
        self.note_replaced(last, generation, before, lsn, now_ms);
    }

    /// Notes the change of a key that is watched or tracked. As in Redis, changing the groups or the last id of a
    /// stream does not count, unless the key is being moved to another node. `before` is its row, if that is in memory.
    /// `expired` means that the key had already expired and is only being deleted now.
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

    /// Handles the side effects of storing a row: blocked clients and expiry.
    fn row_stored(
        &mut self,
        effect: &Effect,
        row: &Row,
        name: RowNameRef<'_>,
        before: &PreviousRow,
        lsn: u64,
    ) {
        self.waiters.written(effect.table, &effect.name, Some(row.kind));
        self.watches.tagged.note(effect.table, effect.slot, &effect.name);
        if let Some(version) = row.version()
            && before.begins(version, effect.existed)
        {
            self.hot.begin(name, version, lsn);
        }
        for expire_ms in expiry_times(row) {
            self.earliest_expiry_ms[0] = expire_ms.min(self.earliest_expiry_ms[0]);
            self.due_soon.note((expire_ms, name.incarnation, KeyName::from_slice(&effect.name)));
        }
    }

    /// Counts the key, and notes what its old row leaves behind: the elements of a large collection, and entries in the time
    /// index. `before` is what memory knew of the row. If the command has read the row, it is in RocksDB's cache. A
    /// command that has not (SET) does not pay for a lookup: the space of the elements is then reclaimed later, and the
    /// index entries stay until compaction drops them or they are due.
    fn note_replaced(
        &mut self,
        effect: &Effect,
        generation: Generation,
        mut before: PreviousRow,
        lsn: u64,
        now_ms: u64,
    ) {
        let after = match &effect.change {
            Change::Put(row) => Some(row),
            _ => None,
        };
        let unflushed = before.unfiled;
        // The next command that needs the row reports an error.
        if effect.existed == Some(true)
            && !matches!(before.row, KnownRow::Row(_))
            && let Ok(Cached::Found(row)) = self.store.row_cached(generation, &effect.name)
        {
            before.row = KnownRow::Row(row);
        }
        let is_new = if is_marker(&effect.name) {
            self.watches.note_marker(effect);
            false
        } else {
            !is_of_standby(&effect.name)
                && self.key_counts.note(effect, &before.row, &mut self.slots, &self.store, now_ms)
        };
        let is_unread = !is_new && matches!((effect.existed, &before.row), (None, KnownRow::Unknown));
        let before = if let KnownRow::Row(row) = &before.row { Some(row) } else { None };
        if let Some(freed) = &mut self.freed {
            if let Some(row) = after.filter(|_| is_unread && freed.guesses) {
                freed.note_unread(generation, &effect.name, row);
            }
            freed.note((generation, &effect.name), before, !unflushed, after);
        }
        let Some(before) = before else { return };
        for expire_ms in expiry_times(before).filter(|_| !unflushed) {
            if !after.is_some_and(|row| expiry_times(row).any(|of| of == expire_ms)) {
                self.forget_due(expire_ms, generation, &effect.name);
            }
        }
        let Some(version) = before.version().filter(|of| after.and_then(Row::version) != Some(*of)) else {
            return;
        };
        if before.large_version().is_some() {
            self.garbage.note(lsn, generation, &effect.name, version);
        } else if before.kind != Kind::String {
            self.garbage.note_unmeasured(generation, &effect.name, version);
        }
    }

    /// The last record that readers of these keys must wait for. `hash_of`: the hash that maps a table's keys to slots.
    pub fn awaited(&self, keys: &[(TableId, Bytes)], hash_of: impl Fn(TableId) -> SlotHash) -> Lsn {
        let of_key = |(table, name): &(TableId, Bytes)| {
            let generation = self.slots.get(*table, hash_of(*table).slot_of(name)).incarnation;
            self.wide.max(self.hot.lsn(RowNameRef { incarnation: generation, name }))
        };
        Lsn(if self.reads_wait { keys.iter().map(of_key).max().unwrap_or(0) } else { 0 })
    }

    /// Whether the files have all writes to these slots.
    pub(crate) fn has_flushed(&self, touches: &[Touch]) -> bool {
        touches.iter().all(|touch| self.hot.is_flushed(self.slots.get(touch.table, touch.slot).incarnation))
    }

    /// Sets slots to the positions that a record of the log gives them.
    pub fn set_positions(&mut self, touches: &[Touch]) {
        for touch in touches {
            self.slots.set_position(touch.table, touch.slot, touch.index, touch.term);
        }
    }

    /// Begins a new memtable. Returns the LSN up to which the files will be complete after the flush, and the old
    /// memtable. `position` is the last LSN that is written to the log.
    pub fn freeze(&mut self, position: u64) -> (u64, FrozenMemtable) {
        if self.is_mostly_deletions() {
            self.deletions = 0;
        }
        self.forget_flushed();
        if knobs::are_on() {
            self.slots.check_generations();
        }
        // An unfinished large commit does not count.
        let upto = self.applied_before.map_or(position, |unfinished| position.min(unfinished - 1));
        let mut own_rows = SystemRows::new(upto.max(self.files_upto), upto);
        self.slots.take_changed(|table, slot, state| {
            let entry = SlotEntry {
                table,
                slot,
                incarnation: state.incarnation,
                next_index: state.next_index,
                term: state.term,
                keys_estimate: state.keys.max(0) as u64,
            };
            own_rows.slot(&entry);
            own_rows.slot_counts(&entry, state.counts);
        });
        own_rows.next_generation(self.slots.next_generation());
        self.parts_applied
            .iter()
            .for_each(|(coordinator, number)| own_rows.participant_record_applied(*coordinator, *number));
        let (unflushed, is_unfinished) = (self.unflushed_effects(), self.applied_before.is_some());
        self.unflushed = if is_unfinished { [unflushed, 0] } else { [0, unflushed] };
        self.bounded_tables.freeze();
        self.frozen_due_soon = std::mem::take(&mut self.due_soon);
        self.earliest_expiry_ms[1] = std::mem::replace(&mut self.earliest_expiry_ms[0], u64::MAX);
        let (due, due_done) = (std::mem::take(&mut self.due), std::mem::take(&mut self.due_done));
        self.key_counts.frozen = self.key_counts.take_check(&self.store);
        let readers = self.store.readers_before();
        // The memory that the memtable has left unused is shared by the old name tables and the new ones.
        let name_tables =
            self.hot.next_tables(self.flush_bytes.saturating_sub(self.hot.memtable_bytes()) / 2);
        (upto, FrozenMemtable { memtable: self.hot.freeze(), own_rows, due, due_done, readers, name_tables })
    }

    /// Notes that the frozen memtable is flushed. `written` is its last record.
    pub fn note_flushed(&mut self, written: u64, name_tables: NameTables) {
        assert!(written >= self.flushed_upto, "memtables are flushed in the order of the log");
        self.flushed_upto = written;
        self.unflushed[1] = 0;
        self.earliest_expiry_ms[2] = self.earliest_expiry_ms[2].min(self.earliest_expiry_ms[1]);
        self.bounded_tables.note_flushed();
        self.hot.note_flushed(name_tables);
        reaper::free(std::mem::take(&mut self.frozen_due_soon));
    }

    /// The row, if memory can tell: `Some(None)` if there is none, None if only the disk can say.
    pub fn peek_row(&mut self, generation: Generation, name: &Bytes) -> Option<Option<Row>> {
        if generation == NONE {
            return Some(None);
        }
        match self.hot.peek(RowNameRef { incarnation: generation, name }) {
            KnownRow::Row(row) => Some(Some(row)),
            KnownRow::Absent => Some(None),
            KnownRow::Unknown => known(self.store.row_cached(generation, name)),
        }
    }

    /// As `peek_row`, also among what was `fetched`. A row that is due is cached, for the deletion to find it.
    pub(crate) fn peek_due_row(
        &mut self,
        generation: Generation,
        name: &Bytes,
        fetched: Option<&FetchedValue>,
        now_ms: u64,
    ) -> Option<Option<Row>> {
        let key = RowNameRef { incarnation: generation, name };
        if !matches!(self.hot.peek(key), KnownRow::Unknown) {
            return self.peek_row(generation, name);
        }
        let row = known(FilesInMemory { store: &self.store, fetched }.peek_row(&mut self.odds, key))?;
        if let Some(due) = row.as_ref().filter(|row| expiry_times(row).any(|at_ms| at_ms <= now_ms)) {
            self.hot.fill(generation, name, due, (now_ms / 1000) as u32);
        }
        Some(row)
    }

    /// Uses a row, which may be among what was `fetched` from the disk. A row of the files is cached.
    pub(crate) fn read_row(
        &mut self,
        generation: Generation,
        name: &[u8],
        fetched: Option<&FetchedValue>,
        now_s: u32,
    ) -> Result<Cached<Row>, StoreError> {
        if generation == NONE {
            return Ok(Cached::Absent);
        }
        let name = RowNameRef { incarnation: generation, name };
        match self.hot.row(name, now_s) {
            KnownRow::Row(row) => Ok(Cached::Found(row)),
            KnownRow::Absent => Ok(Cached::Absent),
            KnownRow::Unknown => {
                FilesInMemory { store: &self.store, fetched }.row(&mut self.odds, &mut self.hot, name, now_s)
            }
        }
    }
}

/// Whether a record comes from copying or rewinding a slot, and not from a command.
fn may_rewind(body: &[u8]) -> bool {
    origin(body) == Some(Origin::COPY)
}

/// The element that an effect writes, if it is about one.
fn written_element(effect: &Effect) -> Option<ElementWrite<'_>> {
    let Change::Element { version, sub, value } = &effect.change else { return None };
    let is_new = effect.existed == Some(false);
    Some(ElementWrite { version: *version, sub, value: value.as_ref(), is_new })
}

/// The expiry times of a row and of its fields.
fn expiry_times(row: &Row) -> impl Iterator<Item = u64> + use<> {
    row.expire_ms.into_iter().chain(row.field_expire_ms)
}
