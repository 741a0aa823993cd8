//! The `Source` for a shard that has sent the whole values of a transaction's keys, so that its files need not be read.

use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_base::slot::{Slot, TableId};
use haypile_engine::shard::snapshot::SlotSnapshot;
use haypile_storage::store::row::{Row, Version};
use haypile_storage::store::tx::{KeyRef, LastChange, Source, Subs, Visit};

/// No row has elements. Those of a version that the command begins are all in its `Tx`.
pub(super) struct SentRows<'f> {
    pub rows: &'f [(TableId, Bytes, Option<Row>)],
    pub slots: &'f SlotSnapshot,
}

impl Source for SentRows<'_> {
    fn row(&mut self, key: KeyRef<'_>) -> Result<Option<Row>, Stop> {
        let found = self.rows.iter().find(|(table, name, _)| *table == key.table && name == key.name);
        found.map(|(.., row)| row.clone()).ok_or_else(|| Stop::Fault("a key that is not latched".into()))
    }

    fn element(&mut self, _: KeyRef<'_>, _: Version, _: &[u8]) -> Result<Option<Bytes>, Stop> {
        Ok(None)
    }

    fn scan(&mut self, _: KeyRef<'_>, _: Version, _: &Subs, _: &mut Visit<'_>) -> Result<(), Stop> {
        Ok(())
    }

    fn next_index(&mut self, table: TableId, slot: Slot) -> u64 {
        self.slots.get(table, slot).1
    }

    fn last_change(&mut self, key: KeyRef<'_>) -> Option<LastChange> {
        self.slots.changes.get(&(key.table, Bytes::copy_from_slice(key.name))).copied()
    }
}
