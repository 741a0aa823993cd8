//! Reads slots of a shard from one snapshot, in a thread of its own, and passes them on in chunks. The thread
//! waits for slow consumers.

use super::shared_copy::{Producer, SharedCopy};
use crate::common::log_reader::differing_keys;
use bytes::Bytes;
use haypile_base::invariant;
use haypile_base::limits;
use haypile_base::slot::set::{self, TableSlots};
use haypile_engine::scheduler::messages::{ReplicationSnapshot, SlotPosition};
use haypile_io::runtime::executor::release_thread;
use haypile_io::runtime::priority::give_way;
use haypile_replication::protocol::encode::RowsBuilder;
use haypile_replication::protocol::position::SlotName;
use haypile_replication::protocol::rewind_keys::DifferingKeys;
use haypile_replication::protocol::wire::Rows;
use haypile_storage::binlog::Lsn;
use haypile_storage::store::{Entry, Generation, Row, StoreError, View};
use rustc_hash::FxHashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A piece of a copy.
#[derive(Clone)]
pub enum Chunk {
    /// Only these slots may be sent by their keys. A copy with rewinds begins with this.
    Rewindable(TableSlots),
    /// Only these keys of the slot follow.
    Keys { slot: SlotPosition, keys: Vec<Bytes> },
    /// Entries of a slot, in order.
    Entries { slot: SlotPosition, rows: Rows },
    /// The slot is complete. `whole` says that all of it was copied, not only some keys.
    Done { whole: bool },
    /// Reading failed, and the copy ends here.
    Failed(String),
}

/// Starts to read the slots that the members of `shared` want. For the slots of `rewinds` it is enough to
/// send the keys that differ, if they are few; there may then be only one member. Those keys are found in the
/// shard's `log`. `may_compress` says that the chunks leave this node.
pub fn begin(
    shared: Arc<SharedCopy<Chunk>>,
    snapshot: ReplicationSnapshot,
    rewinds: Option<DifferingKeys>,
    log: PathBuf,
    may_compress: bool,
) -> io::Result<()> {
    let producer = Producer(shared);
    let read = move || {
        give_way(limits::COPY_NICE);
        // Run on any CPU. The few CPUs that have no core must also do cold reads for clients, and send what
        // is read here.
        if let Err(error) = release_thread() {
            tracing::warn!(%error, "a copy is read only on the CPUs that no core has");
        }
        let ReplicationSnapshot { reader, slots: with_data, reading, upto, .. } = snapshot;
        let _reading = reading;
        reader.with_snapshot(|view| {
            let mut has_rewinds = rewinds.is_some();
            let mut keys = differing(&log, Lsn(upto), rewinds);
            while let Some(slot) = producer.next_slot() {
                if std::mem::take(&mut has_rewinds) {
                    producer.give(&Chunk::Rewindable(set::of(keys.keys().copied())));
                }
                let data = with_data.iter().find(|(at, _)| (at.table, at.slot) == (slot.table, slot.slot));
                invariant!(data.is_none_or(|(at, _)| *at == slot), "the snapshot has the announced {slot:?}");
                let here = data.map(|(_, generation)| *generation);
                let keys = keys.remove(&(slot.table, slot.slot)).filter(|_| slot.index > 0);
                match (Slots { view, producer: &producer, may_compress }).read(slot, here, keys) {
                    // Other members may want the next slot.
                    Ok(()) | Err(Ended::Unwanted) => {}
                    Err(Ended::Failed(error)) => {
                        return producer.fail(&Chunk::Failed(format!("reading a slot failed: {error}")));
                    }
                }
            }
        });
    };
    std::thread::Builder::new().name("copy-out".into()).spawn(read).map(drop)
}

/// Whether a copy from this snapshot would send each of `slots` by its keys, and could read them all. Blocks.
pub(crate) fn can_send_by_keys(
    snapshot: &ReplicationSnapshot,
    rewinds: DifferingKeys,
    log: &Path,
    slots: &[SlotName],
) -> bool {
    let keys = differing(log, Lsn(snapshot.upto), Some(rewinds));
    snapshot.reader.with_snapshot(|view| {
        slots.iter().all(|slot| {
            let data = snapshot.slots.iter().find(|(at, _)| (at.table, at.slot) == *slot);
            let read = |keys: &Vec<Bytes>| by_keys(view, data.map(|(_, generation)| *generation), keys);
            matches!(keys.get(slot).map(read), Some(Ok(Some(_))))
        })
    })
}

/// Why reading a slot ends early.
enum Ended {
    Failed(StoreError),
    /// No member wants it any more.
    Unwanted,
}

impl From<StoreError> for Ended {
    fn from(error: StoreError) -> Ended {
        Ended::Failed(error)
    }
}

struct Slots<'a> {
    view: &'a View<'a>,
    producer: &'a Producer<Chunk>,
    may_compress: bool,
}

impl Slots<'_> {
    fn give(&self, chunk: Chunk) -> Result<(), Ended> {
        if self.producer.give(&chunk) { Ok(()) } else { Err(Ended::Unwanted) }
    }

    /// Passes on the buffered rows, if there are any.
    fn give_rows(&self, slot: SlotPosition, buffered: &mut RowsBuilder) -> Result<(), Ended> {
        if buffered.is_empty() {
            return Ok(());
        }
        self.give(Chunk::Entries { slot, rows: std::mem::take(buffered).finish(self.may_compress) })
    }

    /// Reads one slot: only `keys` if they are few, and otherwise all of it. `here` is the generation of its
    /// data, if it has any.
    fn read(
        &self,
        slot: SlotPosition,
        here: Option<Generation>,
        keys: Option<Vec<Bytes>>,
    ) -> Result<(), Ended> {
        let (mut buffered, mut given) = (RowsBuilder::default(), Ok(()));
        let mut visit = |element: bool, key: &[u8], value: &[u8]| {
            buffered.push(element, key, value);
            if buffered.is_full() {
                given = self.give_rows(slot, &mut buffered);
            }
            given.is_ok()
        };
        let mut whole = slot.index > 0;
        if let Some(keys) = keys
            && let Some(entries) = by_keys(self.view, here, &keys)?
        {
            whole = false;
            self.give(Chunk::Keys { slot, keys })?;
            for Entry { element, key, value } in &entries {
                if !visit(*element, key, value) {
                    break;
                }
            }
        } else if let Some(generation) = here {
            self.view.entries(generation, &mut visit)?;
        }
        given?;
        self.give_rows(slot, &mut buffered)?;
        self.give(Chunk::Done { whole })
    }
}

/// The keys in which the slots differ. A slot is missing if they are not known.
fn differing(log: &Path, upto: Lsn, rewinds: Option<DifferingKeys>) -> FxHashMap<SlotName, Vec<Bytes>> {
    let Some(rewinds) = rewinds else { return FxHashMap::default() };
    differing_keys(log, upto, rewinds).unwrap_or_else(|why| {
        tracing::warn!(why, "searching the log for a replica failed: it gets full copies of its slots");
        FxHashMap::default()
    })
}

/// The entries of these keys. None if they are too large to be held in memory.
fn by_keys(
    view: &View<'_>,
    here: Option<Generation>,
    keys: &[Bytes],
) -> Result<Option<Vec<Entry>>, StoreError> {
    let (mut entries, mut bytes) = (Vec::new(), 0);
    let Some(generation) = here else { return Ok(Some(entries)) };
    for name in keys {
        let mut version = None;
        let mut visit = |element: bool, key: &[u8], value: &[u8]| {
            let (key, value) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
            if !element {
                version = Row::decode(&value).ok().and_then(|row| row.version());
            } else if version.is_none() || Entry::element_of(&key).map(|(of, _)| of) != version {
                // An element of a deleted collection, which compaction has not removed yet.
                return true;
            }
            bytes += key.len() + value.len();
            entries.push(Entry { element, key, value });
            bytes <= limits::REWIND_SLOT_MAX_BYTES && entries.len() <= limits::REWIND_ENTRIES_MAX
        };
        view.key_entries(generation, name, &mut visit)?;
        if bytes > limits::REWIND_SLOT_MAX_BYTES || entries.len() > limits::REWIND_ENTRIES_MAX {
            return Ok(None);
        }
    }
    Ok(Some(entries))
}
