//! The stream of commands to one Redis replica. It is made from the logs only as fast as the Redis takes it,
//! so a slow replica costs no memory.
//!
//! The most recent part is kept as a backlog, in case the Redis reconnects.

use super::full_value::{self, Needed, Snapshots};
use super::merge::{Lost, Merge, Merged};
use crate::common::cores::Cores;
use haypile_base::invariant;
use haypile_base::keyevent::Publication;
use haypile_base::slot::{ShardId, TableId};
use haypile_base::value::Blob;
use haypile_commands::program::registry;
use haypile_commands::script::Libraries;
use haypile_commands::types::dump::Reader;
use haypile_engine::scheduler::messages::ReplicationSnapshot;
use haypile_replication::to_redis::changes::OwnedKey;
use haypile_replication::to_redis::command_buffer::CommandBuffer;
use haypile_replication::to_redis::commands::{Record, TranslateError, Translator};
use haypile_replication::to_redis::lists::Lists;
use haypile_storage::binlog::Lsn;
use haypile_storage::store::Row;
use haypile_storage::store::effects::{BodyReader, Operation, Origin, SlotWide};
use haypile_storage::store::row::Version;
use haypile_storage::store::transaction_records::is_record;
use haypile_storage::store::tx::Change;
use rustc_hash::{FxHashMap, FxHashSet};
use std::collections::VecDeque;
use std::sync::Arc;

/// This much is made ahead of what the socket has taken.
const AHEAD_BYTES: u64 = 1 << 20;
/// This much of what was sent is kept.
const RECENT_BYTES: usize = 8 << 20;
const MARKS_MAX: usize = 4096;
/// A Redis holds the commands of a MULTI in memory. It is this far behind only after a long full sync, which another one
/// would not mend.
const MULTI_MAX_BYTES: u64 = 1 << 30;

/// A MULTI that a record with full values has begun: see `full_value`.
struct Multi {
    /// By shard, the last records that belong to it. Empty if there are no further ones.
    ends: Vec<Lsn>,
    /// The snapshots at `ends`, unless they are in use or were given up.
    snapshots: Option<Snapshots>,
    /// `record_bytes` when it began.
    begun_at: u64,
}

pub struct Stream {
    /// The replication id, which the Redis names when it reconnects.
    pub id: String,
    /// Bytes made since the beginning.
    pub offset: u64,
    pub placed: u64,
    /// The last bytes.
    recent: VecDeque<u8>,
    merge: Merge,
    feed: Translator,
    selected: Option<TableId>,
    /// Keys whose full value was sent, as it was at this LSN of their shard.
    sent_in_full: FxHashMap<(TableId, Blob), (ShardId, Lsn)>,
    multi: Option<Multi>,
    /// Stream offsets, each with the LSNs by shard that the stream covers up to there.
    marks: VecDeque<(u64, Vec<Lsn>)>,
    libraries: Arc<Libraries>,
    /// Records that were made into commands, and how many bytes these had.
    records: u64,
    record_bytes: u64,
}

impl Stream {
    /// Begins where a copy of these snapshots ends. `placed` is `Placements::count` at that time.
    pub fn new(
        cores: &Cores,
        id: String,
        from: &[ReplicationSnapshot],
        placed: u64,
        reader: Reader,
    ) -> Stream {
        let ends: Vec<Lsn> = from.iter().map(|snapshot| Lsn(snapshot.upto)).collect();
        let positions = from.iter().flat_map(|snapshot| &snapshot.positions);
        let positions = positions.map(|at| ((at.table, at.slot), at.index)).collect();
        let is_sharded = cores.node.assigned().is_some();
        Stream {
            id,
            offset: 0,
            placed,
            recent: VecDeque::new(),
            merge: Merge::new(&cores.node.logs, &ends),
            feed: Translator::new(reader, cores.node.hash, is_sharded, positions, Lists::default()),
            selected: None,
            sent_in_full: FxHashMap::default(),
            multi: None,
            marks: VecDeque::from([(0, ends)]),
            libraries: registry::libraries(),
            records: 0,
            record_bytes: 0,
        }
    }

    /// Takes the long lists of the copy, before any command is made.
    pub fn with_lists(mut self, lists: Lists) -> Stream {
        self.feed.lists = lists;
        self
    }

    pub(super) fn check(&self, sent: u64) {
        invariant!(self.resumes_at(sent + 1).is_some(), "the backlog has all bytes after {sent}");
        let (offset, ends) = self.marks.back().expect("the last mark stays");
        invariant!(
            *offset <= self.offset && ends.iter().zip(self.merge.taken()).all(|(end, taken)| *end <= taken),
            "an offset stands only for records that are in the stream: {offset}, {ends:?}"
        );
    }

    pub fn reader(&self) -> Reader {
        self.feed.reader
    }

    /// Whether the Redis has taken most of the stream, so that more may be made.
    pub fn has_capacity(&self, sent: u64) -> bool {
        self.offset - sent < AHEAD_BYTES
    }

    /// Makes more commands, if there is capacity. Returns the keys whose full values must be sent before
    /// anything else. They belong to the MULTI of their record, which a later call ends.
    pub fn make(&mut self, cores: &Cores, sent: u64) -> Result<Vec<Needed>, String> {
        invariant!(
            self.placed == cores.placements.count(),
            "the slots lie where they did when the stream began"
        );
        self.send_functions();
        let mut unclear = Vec::new();
        while unclear.is_empty() {
            self.end_multi();
            if !self.has_capacity(sent) {
                break;
            }
            let next = match &self.multi {
                Some(multi) => self.merge.next_towards(&multi.ends),
                None => self.merge.next(),
            };
            let Some(merged) = next else {
                let has_read = self.merge.read(|shard| cores.published_upto(shard));
                if let Err(Lost::Log(shard, error)) = &has_read {
                    cores.leave_segment(*shard, error);
                }
                if has_read.map_err(|lost| lost.to_string())? { continue } else { break }
            };
            if is_hidden(cores, &merged) {
                continue;
            }
            unclear = self.convert(cores, merged).map_err(|broken| broken.to_string())?;
            self.records += 1;
        }
        // The records of a MULTI are covered only after its last byte.
        if self.multi.is_none() {
            self.mark();
        }
        Ok(unclear)
    }

    /// Ends the open MULTI if it has all its records, or too many.
    fn end_multi(&mut self) {
        let (merge, record_bytes) = (&self.merge, self.record_bytes);
        let has_ended = |multi: &mut Multi| {
            merge.behind(&multi.ends).next().is_none() || record_bytes - multi.begun_at > MULTI_MAX_BYTES
        };
        if self.multi.take_if(has_ended).is_some() {
            self.command(&[b"EXEC"]);
            self.send_functions();
            self.mark();
        }
    }

    /// Not within a MULTI: a Redis that does not know the command would discard all of that.
    fn send_functions(&mut self) {
        let libraries = registry::libraries();
        if self.multi.is_none() && !Arc::ptr_eq(&self.libraries, &libraries) {
            self.command(&[b"FUNCTION", b"RESTORE", &libraries.dump(), b"FLUSH"]);
            self.libraries = libraries;
        }
    }

    pub fn is_in_multi(&self) -> bool {
        self.multi.is_some()
    }

    /// Keeps the MULTI open until the stream has reached these snapshots.
    pub fn extend_multi(&mut self, snapshots: Snapshots) {
        let multi = self.multi.as_mut().expect("full values are sent in a MULTI");
        multi.ends = snapshots.values().map(|snapshot| Lsn(snapshot.upto)).collect();
        multi.snapshots = Some(snapshots);
    }

    /// The snapshots of the MULTI, if they have all records of these keys that were taken. A multi-shard command can lead
    /// beyond them.
    pub fn lend_snapshots(&mut self, cores: &Cores, keys: &[Needed]) -> Option<Snapshots> {
        let (map, taken) = (cores.node.map(), self.merge.taken());
        let mut shards = keys.iter().map(|(key, _)| map.shard_of(key.slot));
        let have_all = |all: &mut Snapshots| shards.all(|of| taken[usize::from(of.0)].0 <= all[&of].upto);
        self.multi.as_mut()?.snapshots.take_if(have_all)
    }

    /// A stream that waits for its Redis to reconnect must not keep old data from being removed.
    pub fn without_snapshots(mut self) -> Stream {
        self.multi.iter_mut().for_each(|multi| multi.snapshots = None);
        self
    }

    fn mark(&mut self) {
        let taken = self.merge.taken();
        if self.marks.back().is_some_and(|(offset, _)| *offset == self.offset)
            || self.marks.len() >= MARKS_MAX
        {
            self.marks.pop_back();
        }
        self.marks.push_back((self.offset, taken));
    }

    fn convert(&mut self, cores: &Cores, merged: Merged) -> Result<Vec<Needed>, TranslateError> {
        let reader =
            BodyReader::new(merged.body).map_err(|error| TranslateError::Record(error.to_string()))?;
        let origin = reader.origin();
        if origin == Origin::COPY {
            // A copy from another primary builds on what this node had, not on what the Redis has.
            return Err(TranslateError::Slots);
        }
        let mut operations: Vec<Operation> =
            reader.collect::<Result<_, _>>().map_err(|error| TranslateError::Record(error.to_string()))?;
        let indexes: FxHashMap<_, _> =
            merged.touches.iter().map(|touch| ((touch.table, touch.slot), touch.index)).collect();
        operations.retain(|operation| match operation {
            Operation::Effect(effect) | Operation::Patch(effect) => {
                indexes.contains_key(&(effect.table, effect.slot))
                    && !is_record(&effect.name)
                    && !self.is_known(cores, effect, &merged.at)
            }
            Operation::SlotWide(_) => true,
        });
        let again = self.overtaken(&operations, &merged.at, cores);
        let (mut words, versions) = (CommandBuffer::after(self.selected), written_versions(&operations));
        let record = Record { origin, operations, indexes, is_whole: merged.has_all_shards };
        let mut unclear = self.feed.record(record, &mut words)?;
        unclear.extend(again);
        self.selected = words.selected;
        if !unclear.is_empty() && self.multi.is_none() {
            self.command(&[b"MULTI"]);
            self.multi = Some(Multi { ends: Vec::new(), snapshots: None, begun_at: self.record_bytes });
        }
        let bytes = if self.multi.is_some() { words.bytes } else { words.together() };
        self.record_bytes += bytes.len() as u64;
        self.push(&bytes);
        let needed = |key: OwnedKey| {
            let version = versions.get(&(key.table, key.name.clone())).copied();
            (key, version)
        };
        Ok(unclear.into_iter().map(needed).collect())
    }

    /// Finds keys whose full value was sent from after a FLUSHDB or SWAPDB that the Redis only gets now. It
    /// would apply that command to the newer values, so they must be sent again.
    fn overtaken(
        &mut self,
        operations: &[Operation],
        at: &[(ShardId, Lsn)],
        cores: &Cores,
    ) -> FxHashSet<OwnedKey> {
        let mut again = FxHashSet::default();
        for operation in operations {
            let tables = match operation {
                Operation::SlotWide(SlotWide::Flush { table, .. }) => [*table; 2],
                Operation::SlotWide(SlotWide::SwapTables { a, b, .. }) => [*a, *b],
                _ => continue,
            };
            self.sent_in_full.retain(|(table, name), (shard, upto)| {
                let is_later = at.iter().any(|(of, lsn)| *of == *shard && *lsn <= *upto);
                if !tables.contains(table) || !is_later {
                    return true;
                }
                let slot = cores.node.hash.slot_of(name);
                again.extend(tables.map(|table| OwnedKey { table, slot, name: name.clone() }));
                false
            });
        }
        again
    }

    /// Whether the key's full value was sent with this change already in it.
    fn is_known(
        &self,
        cores: &Cores,
        effect: &haypile_storage::store::tx::Effect,
        at: &[(ShardId, Lsn)],
    ) -> bool {
        if self.sent_in_full.is_empty() {
            return false;
        }
        let Some((_, upto)) = self.sent_in_full.get(&(effect.table, effect.name.clone())) else {
            return false;
        };
        let shard = cores.node.map.borrow().shard_of(effect.slot);
        at.iter().any(|(of, lsn)| *of == shard && lsn <= upto)
    }

    /// Notes that a key's full value was sent, as it was at this LSN of its shard, with this row.
    pub fn note_full_value(&mut self, key: OwnedKey, (shard, upto): (ShardId, Lsn), row: Option<&Row>) {
        let taken = self.merge.taken();
        invariant!(
            upto >= taken[usize::from(shard.0)],
            "a full value is not older than the commands before it"
        );
        self.sent_in_full.retain(|_, (shard, upto)| taken[usize::from(shard.0)] < *upto);
        if let Some(list) = row.and_then(full_value::remembered) {
            self.feed.lists.note(key.table, key.name.clone(), list);
        }
        if let Some(version) = row.and_then(Row::version) {
            self.feed.note_begun(&key, version);
        }
        self.selected = Some(key.table);
        self.sent_in_full.insert((key.table, key.name), (shard, upto));
    }

    pub fn push(&mut self, bytes: &[u8]) {
        self.recent.extend(bytes);
        self.offset += bytes.len() as u64;
    }

    /// Appends a command that needs no database.
    pub fn command(&mut self, words: &[&[u8]]) {
        let mut bytes = Vec::new();
        haypile_base::resp::encode::command(words.iter().copied(), &mut bytes);
        self.push(&bytes);
    }

    /// Messages on sharded channels are left out, because not every version knows SPUBLISH.
    pub fn publish(&mut self, message: &Publication) {
        if !message.sharded {
            self.command(&[b"PUBLISH", &message.channel, &message.payload]);
        }
    }

    /// Some of the bytes after this offset.
    pub fn unsent(&self, sent: u64) -> &[u8] {
        let from = self.recent.len() - (self.offset - sent) as usize;
        let (older, newer) = self.recent.as_slices();
        if from < older.len() { &older[from..] } else { &newer[from - older.len()..] }
    }

    /// Notes that everything before this offset is sent, and trims the backlog.
    pub fn note_sent(&mut self, sent: u64) {
        let kept = RECENT_BYTES.max((self.offset - sent) as usize);
        // Trim in large steps.
        if self.recent.len() > kept + RECENT_BYTES / 8 {
            self.recent.drain(..self.recent.len() - kept);
        }
    }

    /// Where to resume for a Redis that next needs the byte with this number, counted from 1. None if that
    /// byte is no longer kept.
    pub fn resumes_at(&self, number: u64) -> Option<u64> {
        let has = number.checked_sub(1)?;
        (self.offset - self.recent.len() as u64..=self.offset).contains(&has).then_some(has)
    }

    /// The Redis has applied everything before this offset. Returns the corresponding LSNs of the shards.
    pub fn applied(&mut self, offset: u64) -> Vec<Lsn> {
        while self.marks.get(1).is_some_and(|(next, _)| *next <= offset) {
            self.marks.pop_front();
        }
        self.marks[0].1.clone()
    }

    /// The first LSNs that are still needed.
    pub fn needs(&self) -> Vec<Option<Lsn>> {
        self.merge.taken().into_iter().map(|lsn| Some(lsn.next())).collect()
    }

    /// Records that are not made into commands yet, and about how many bytes these will be.
    pub fn behind(&self, cores: &Cores) -> (u64, u64) {
        let taken = self.merge.taken();
        let lacks = |(shard, taken): (ShardId, &Lsn)| cores.published_upto(shard).0.saturating_sub(taken.0);
        let records: u64 = cores.shards().zip(&taken).map(lacks).sum();
        (records, records.saturating_mul(self.record_bytes / self.records.max(1)))
    }
}

/// The last version that a record writes of each key with elements.
fn written_versions(operations: &[Operation]) -> FxHashMap<(TableId, Blob), Version> {
    let written = |operation: &Operation| {
        let (Operation::Effect(effect) | Operation::Patch(effect)) = operation else { return None };
        let version = match &effect.change {
            Change::Put(row) => row.version()?,
            Change::Element { version, .. } => *version,
            Change::Delete => return None,
        };
        Some(((effect.table, effect.name.clone()), version))
    };
    operations.iter().filter_map(written).collect()
}

/// Whether a record is about slots that lie on another shard. While slots move, their next shard logs each of their
/// writes a second time.
fn is_hidden(cores: &Cores, merged: &Merged) -> bool {
    let ([(shard, _)], [touch, ..]) = (&merged.at[..], &merged.touches[..]) else { return false };
    cores.node.map.borrow().shard_of(touch.slot) != *shard
}
