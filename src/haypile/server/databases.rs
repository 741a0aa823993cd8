//! Finds keys in databases beyond the configured number. No client would see them, and FLUSHALL would leave them.

use haypile_base::slot::TableId;
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::scan::key_search::{self, ScanSource};
use haypile_engine::shard::data::Data;
use haypile_storage::store::StoreError;

/// The number of databases that the keys of a shard need, if that exceeds `databases`; otherwise 0. Reads from the
/// disk.
pub fn needed(data: &Data, map: &SlotMap, databases: u32, now_ms: u64) -> Result<u32, StoreError> {
    // In sharding mode, tables exist whatever their numbers are.
    let is_missing = |table: &TableId| table.0 >= databases && !map.has_table(*table, databases);
    for table in data.slots.tables().into_iter().rev().filter(is_missing) {
        if key_search::any(&[ScanSource::of_table(data, table, |_| true)], now_ms)? {
            return Ok(table.0 + 1);
        }
    }
    Ok(0)
}
