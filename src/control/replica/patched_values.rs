//! Adds the last values of patched rows and elements to the records that are dropped. The bases of their patches are older
//! than those records, and the rollback overwrites the results.

use haypile_base::slot::{ShardId, TableId};
use haypile_engine::scheduler::messages::ReplicationSnapshot;
use haypile_replication::protocol::wire::Record;
use haypile_storage::store::effects::{BodyReader, Operation, Origin, encode, has_patches};
use haypile_storage::store::row::Version;
use haypile_storage::store::tx::{Change, Effect};
use haypile_storage::store::{Cached, ElementKey, Generation, StoreError, View};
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
        if !has_patches(&record.body) {
            return Ok(());
        }
        for operation in BodyReader::new(record.body.clone()).map_err(|error| error.to_string())? {
            let Operation::Patch(effect) = operation.map_err(|error| error.to_string())? else { continue };
            let mut record = record.clone();
            record.touches.retain(|touch| (touch.table, touch.slot) == (effect.table, effect.slot));
            let element = match &effect.change {
                Change::Element { version, sub, .. } => Some((*version, sub.to_vec())),
                Change::Put(_) | Change::Delete => None,
            };
            if !record.touches.is_empty() {
                self.0.insert((effect.table, effect.name.to_vec(), element), (effect, record));
            }
        }
        Ok(())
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
                Ok(None) | Err(StoreError::Lost) => {}
                Err(error) => return Err(error.to_string()),
            }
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
