//! Finds keys in databases that a start would not have: nobody would see them, and FLUSHALL would leave them.

use haypile_base::slot::TableId;
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::scan::key_search::{self, ScanSource};
use haypile_engine::shard::data::Data;
use haypile_storage::store::StoreError;

/// As many databases as the keys of a shard need, if that is more than `databases`; else 0. Waits for the disk.
pub fn needed(data: &Data, map: &SlotMap, databases: u32, now_ms: u64) -> Result<u32, StoreError> {
    // Tables of a node that shares slots are there whatever their numbers.
    let is_missing = |table: &TableId| table.0 >= databases && !map.has_table(*table, databases);
    for table in data.slots.tables().into_iter().rev().filter(is_missing) {
        if key_search::any(&[ScanSource::of_table(data, table, |_| true)], now_ms)? {
            return Ok(table.0 + 1);
        }
    }
    Ok(0)
}
