//! Values that are too large to be held until their command commits. As with RocksDB's WriteUnprepared, their elements are
//! logged before, in records of a bounded size.
//!
//! Nobody finds these elements, because no row refers to their version. The command commits by writing that row, so it stays
//! atomic, and nothing has to be undone if it fails. Until then a *marker* keeps compaction from removing them. It is a
//! hidden row in the same slot, so replicas, copies and backups have it too. It has expired from the start, and expiry
//! deletes it once the key's latch is free: after the commit, a failure, a crash or a failover alike.

use super::{Change, Effect, KeyRef, Source, Sub, Subs, Tx, Visit};
use crate::store::row::Version;
use crate::store::transaction_records::{Marker, marker_of};
use bytes::Bytes;
use haypile_base::error::{Again, ClientError, Stop};
use haypile_base::knobs::Knob;
use haypile_base::limits::large_values::{ELEMENT_BYTES, HELD_MAX_BYTES, RECORD_BYTES, RECORDS_AHEAD_MAX};
use haypile_base::slot::{Slot, SlotHash, TableId};
use haypile_base::sometimes;
use haypile_base::util::locked;
use haypile_base::value::Blob;
use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

/// Internal: a read of elements.
pub type ReadSource<'r> = dyn FnMut(&mut dyn Source) -> Result<(), Stop> + 'r;

/// Internal: the way from a command's thread to the logs. All calls wait.
pub trait UnpreparedLog: Send + Sync {
    /// Logs and applies effects on one slot. With `awaits_copies`, no failure can lose them or earlier ones afterwards.
    fn write(&self, effects: Vec<Effect>, awaits_copies: bool) -> Result<(), Stop>;

    /// Runs `read` on a source that has what was written of a key. `own` is the command's.
    fn read(&self, key: KeyRef<'_>, own: &mut dyn Source, read: &mut ReadSource<'_>) -> Result<(), Stop>;

    /// A file without a name, for a sort.
    fn temporary_file(&self) -> io::Result<File>;
}

/// Internal: the unprepared values of one command.
pub struct Unprepared {
    log: Box<dyn UnpreparedLog>,
    /// No rollback takes these back, so no version is used twice.
    written: Mutex<Vec<(TableId, Blob, Version)>>,
    refusal: OnceLock<ClientError>,
    /// Of all large values that had to be held, as `NewValue::held_bytes` counts.
    held_bytes: AtomicU64,
}

impl Unprepared {
    pub fn new(log: impl UnpreparedLog + 'static) -> Arc<Unprepared> {
        let (written, refusal, held_bytes) = Default::default();
        Arc::new(Unprepared { log: Box::new(log), written, refusal, held_bytes })
    }

    /// None if the command's thread must not wait.
    pub fn of(tx: &Tx<'_>) -> Option<Arc<Unprepared>> {
        tx.changes.unprepared.clone()
    }

    pub(in crate::store) fn has_written(&self) -> bool {
        !locked(&self.written).is_empty()
    }

    /// Makes an error that of the whole transaction or script. Redis has no such errors, so later commands would rely on
    /// the value, as in `COPY a b`, `DEL a`.
    pub fn refuse(&self, stop: Stop) -> Stop {
        if let Stop::Client(error) = &stop {
            self.refusal.get_or_init(|| error.clone());
        }
        stop
    }

    #[inline]
    pub fn refusal<'t>(tx: &'t Tx<'_>) -> Option<&'t ClientError> {
        tx.changes.unprepared.as_ref()?.refusal.get()
    }

    pub fn temporary_file(&self) -> io::Result<File> {
        self.log.temporary_file()
    }

    #[cold]
    pub(super) fn element(
        &self,
        source: &mut dyn Source,
        key: KeyRef<'_>,
        version: Version,
        sub: &[u8],
    ) -> Result<Option<Bytes>, Stop> {
        let mut found = None;
        self.read(source, key, version, &mut |source| {
            source.element(key, version, sub).map(|value| found = value)
        })?;
        Ok(found)
    }

    #[cold]
    pub(super) fn scan(
        &self,
        source: &mut dyn Source,
        key: KeyRef<'_>,
        version: Version,
        subs: &Subs,
        visit: &mut Visit<'_>,
    ) -> Result<(), Stop> {
        self.read(source, key, version, &mut |source| source.scan(key, version, subs, visit))
    }

    /// A later command of a program may read a value that is newer than the program's snapshot.
    fn read(
        &self,
        source: &mut dyn Source,
        key: KeyRef<'_>,
        version: Version,
        read: &mut ReadSource<'_>,
    ) -> Result<(), Stop> {
        let is_it = |of: &(TableId, Blob, Version)| (of.0, &of.1[..], of.2) == (key.table, key.name, version);
        let is_own = locked(&self.written).iter().any(is_it);
        if is_own { self.log.read(key, source, read) } else { read(source) }
    }
}

/// What becomes of a new value that outgrows `HELD_MAX_BYTES`.
enum Overflow {
    /// Its elements are logged under the table that has the key's data until the commit, which may swap tables.
    Log { all: Arc<Unprepared>, table: TableId, version: Version },
    /// The transaction has emptied the key's table, whose new generation begins only with the commit. So the value is held,
    /// and all such values together may take as much memory as the longest string.
    Refuse { all: Arc<Unprepared>, max_bytes: u64 },
    /// The program lacks keys, so it may have no latch on this one, and nothing of this run will be kept.
    RunAgain(Again),
    /// The command cannot log before its commit.
    Hold,
}

impl Overflow {
    fn of(tx: &mut Tx<'_>, key: KeyRef<'_>) -> Overflow {
        let Some(all) = tx.changes.unprepared.clone() else { return Overflow::Hold };
        if let Err(Stop::Again(again)) = tx.check_latches() {
            return Overflow::RunAgain(again);
        }
        let Some(KeyRef { table, .. }) = tx.stored(key) else {
            return Overflow::Refuse { all, max_bytes: tx.scope.value_max_bytes };
        };
        let number = locked(&all.written).len() as u64;
        if number >= Version::UNPREPARED {
            return Overflow::Hold;
        }
        let index = tx.source.next_index(table, key.slot);
        Overflow::Log { all, table, version: Version(index << u16::BITS | Version::UNPREPARED | number) }
    }
}

fn too_large_after_flush(max_bytes: u64) -> Stop {
    Stop::Client(ClientError::new(format!(
        "ERR after FLUSHDB, the large values that a transaction or script stores in that database must fit into {} MiB of memory: nothing was changed",
        max_bytes >> 20
    )))
}

/// Internal: the elements of a new value of a key. Each is put once. It does not borrow the `Tx`, so that it can be filled
/// from a scan, but the next one must not be made before this one has ended.
pub struct NewValue {
    table: TableId,
    slot: Slot,
    name: Blob,
    overflow: Overflow,
    /// For the marker.
    hash: SlotHash,
    now_ms: u64,
    held: Vec<(Sub, Bytes)>,
    held_bytes: usize,
    records: u32,
}

impl NewValue {
    pub fn new(tx: &mut Tx<'_>, key: KeyRef<'_>) -> NewValue {
        NewValue {
            table: key.table,
            slot: key.slot,
            name: Blob::copied(key.name),
            overflow: Overflow::of(tx, key),
            hash: tx.scope.hash,
            now_ms: tx.now_ms(),
            held: Vec::new(),
            held_bytes: 0,
            records: 0,
        }
    }

    pub fn put(&mut self, sub: &[u8], value: Bytes) -> Result<(), Stop> {
        let most = if self.records == 0 { HELD_MAX_BYTES } else { RECORD_BYTES };
        if self.held_bytes >= Knob::UnpreparedBytes.lower(most) {
            match &self.overflow {
                Overflow::Log { .. } => {
                    self.write(self.records % RECORDS_AHEAD_MAX == RECORDS_AHEAD_MAX - 1)?
                }
                Overflow::Refuse { all, max_bytes }
                    if all.held_bytes.load(Ordering::Relaxed) + self.held_bytes as u64 > *max_bytes =>
                {
                    return Err(all.refuse(too_large_after_flush(*max_bytes)));
                }
                Overflow::RunAgain(again) => return Err(Stop::Again(again.clone())),
                Overflow::Refuse { .. } | Overflow::Hold => {}
            }
        }
        self.held_bytes += ELEMENT_BYTES + sub.len() + value.len();
        self.held.push((Sub::from_slice(sub), value));
        Ok(())
    }

    /// Returns the version, for the row that the caller puts.
    pub fn finish(mut self, tx: &mut Tx<'_>) -> Result<Version, Stop> {
        if let Overflow::Log { version, .. } = self.overflow
            && self.records > 0
        {
            // The commit record may be in the log of another shard, and must not outlast the elements.
            return self.write(true).map(|()| version);
        }
        if let Overflow::Refuse { all, .. } = &self.overflow
            && self.held_bytes >= HELD_MAX_BYTES
        {
            all.held_bytes.fetch_add(self.held_bytes as u64, Ordering::Relaxed);
        }
        let key = KeyRef { table: self.table, slot: self.slot, name: &self.name };
        let version = tx.new_version(key)?;
        self.held.into_iter().for_each(|(sub, value)| tx.put_element(key, version, &sub, Some(value)));
        Ok(version)
    }

    fn write(&mut self, awaits_copies: bool) -> Result<(), Stop> {
        let Overflow::Log { ref all, table, version } = self.overflow else {
            unreachable!("only then elements are written")
        };
        let effect = |name, change| Effect { table, slot: self.slot, name, change, existed: None };
        let mut effects = Vec::with_capacity(self.held.len() + 1);
        if self.records == 0 {
            locked(&all.written).push((table, self.name.clone(), version));
            let marker = Marker { index: version.index(), key: &self.name }.row(self.now_ms);
            effects.push(effect(marker_of(self.hash, self.slot, &self.name).into(), Change::Put(marker)));
        }
        let element = |(sub, value)| Change::Element { version, sub, value: Some(value) };
        effects.extend(self.held.drain(..).map(|held| effect(self.name.clone(), element(held))));
        (self.held_bytes, self.records) = (0, self.records + 1);
        all.log.write(effects, awaits_copies).map_err(|stop| all.refuse(stop))?;
        sometimes!(ValueUnprepared);
        Ok(())
    }
}
