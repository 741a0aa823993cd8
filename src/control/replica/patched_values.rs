//! Adds the last values of patched rows and elements to the records that are dropped. The bases of their patches are older
//! than those records, and the rollback overwrites the results.

use bytes::Bytes;
use haypile_base::slot::set::SlotSet;
use haypile_base::slot::{ShardId, TableId};
use haypile_engine::scheduler::messages::ReplicationSnapshot;
use haypile_replication::protocol::wire::Record;
use haypile_storage::binlog::Touch;
use haypile_storage::store::effects::{BodyReader, Operation, Origin, SlotWide, encode, has_patches};
use haypile_storage::store::row::Version;
use haypile_storage::store::tx::{Change, Effect};
use haypile_storage::store::{Cached, ElementKey, Generation, StoreError, View};
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// With so many, the values are saved before the end of the log. Some of them are then saved again.
const PLACES_MAX: usize = 50_000;

/// A key, and the version and the sub of an element.
type Place = (TableId, Vec<u8>, Option<(Version, Vec<u8>)>);

/// The rows and elements of one shard, each with its last patch and the record of that.
#[derive(Default)]
pub(super) struct PatchedValues(BTreeMap<Place, (Effect, Record)>);

/// What the shards hold before the rollback.
pub(super) type Snapshots = BTreeMap<ShardId, Result<ReplicationSnapshot, String>>;

impl PatchedValues {
    pub fn note(&mut self, record: &Record) -> Result<(), String> {
        if self.0.is_empty() && !has_patches(&record.body) {
            return Ok(());
        }
        let mut swapped = None;
        for operation in BodyReader::new(record.body.clone()).map_err(|error| error.to_string())? {
            match operation.map_err(|error| error.to_string())? {
                Operation::Patch(effect) => self.insert(effect, record),
                // A commit record repeats a swap for each shard.
                Operation::SlotWide(SlotWide::SwapTables { a, b, .. })
                    if swapped.replace((a, b)) != Some((a, b)) =>
                {
                    self.swap((a, b), record);
                }
                Operation::Effect(_) | Operation::SlotWide(_) => {}
            }
        }
        Ok(())
    }

    fn insert(&mut self, effect: Effect, record: &Record) {
        let is_own = |touch: &&Touch| (touch.table, touch.slot) == (effect.table, effect.slot);
        let touches = record.touches.iter().filter(is_own).copied().collect();
        let record = Record { touches, body: Bytes::new(), parts: SmallVec::new(), ..*record };
        let element = match &effect.change {
            Change::Element { version, sub, .. } => Some((*version, sub.to_vec())),
            Change::Put(_) | Change::Delete => None,
        };
        if !record.touches.is_empty() {
            self.0.insert((effect.table, effect.name.to_vec(), element), (effect, record));
        }
    }

    fn swap(&mut self, (a, b): (TableId, TableId), record: &Record) {
        let slots: SlotSet = record.touches.iter().map(|touch| touch.slot).collect();
        let is_swapped = |effect: &Effect| [a, b].contains(&effect.table) && slots.contains(&effect.slot);
        let moved: Vec<_> = self.0.extract_if(.., |_, (effect, _)| is_swapped(effect)).collect();
        for (_, (effect, _)) in moved {
            self.insert(Effect { table: if effect.table == a { b } else { a }, ..effect }, record);
        }
    }

    pub fn is_full(&self) -> bool {
        self.0.len() >= PLACES_MAX
    }

    /// Gives `save` a record for each value that still exists, at the position of its last patch. May block.
    pub fn drain(
        &mut self,
        snapshots: &Snapshots,
        mut save: impl FnMut(Record) -> Result<(), String>,
    ) -> Result<(), String> {
        let mut unreadable = None;
        while let Some((_, (effect, record))) = self.0.pop_first() {
            let snapshot = snapshots.get(&record.stream).ok_or("a shard has given no snapshot")?.as_ref()?;
            let slot =
                snapshot.slots.iter().find(|(at, _)| (at.table, at.slot) == (effect.table, effect.slot));
            let Some((_, generation)) = slot else { continue };
            match snapshot.reader.with_snapshot(|view| stored(view, *generation, &effect)) {
                Ok(Some(change)) => {
                    let body = encode(
                        Origin::COPY,
                        &[Operation::Effect(Effect { change, existed: None, ..effect })],
                    );
                    save(Record { body: body.into(), exact: true, ..record })?;
                }
                Ok(None) => {}
                // The rollback is what replaces such a value, so it must not wait for it.
                Err(error) => unreadable = Some(error),
            }
        }
        if let Some(error) = unreadable {
            tracing::warn!(%error, "of some dropped writes only the patches are saved");
        }
        Ok(())
    }
}

fn stored(view: &View<'_>, generation: Generation, effect: &Effect) -> Result<Option<Change>, StoreError> {
    Ok(if let Change::Element { version, sub, .. } = &effect.change {
        let found = view.element(&ElementKey::new(generation, &effect.name, *version, sub))?;
        let Cached::Found(value) = found else { return Ok(None) };
        Some(Change::Element { version: *version, sub: sub.clone(), value: Some(value) })
    } else {
        let Cached::Found(row) = view.row(generation, &effect.name)? else { return Ok(None) };
        Some(Change::Put(row))
    })
}
