//! The record with which a slot gets data that its log does not have.

use crate::shard::state::Shard;
use haypile_base::slot::{Slot, TableId};
use haypile_storage::binlog::{FrameMeta, Touch};
use haypile_storage::store::effects::{Adopted, BodyWriter, Operation, Origin, SlotWide};

/// Logs that a slot has adopted a state, and makes that visible.
pub(super) fn adopt(shard: &mut Shard, (table, slot): (TableId, Slot), adopted: Adopted, now_ms: u64) {
    let mut body = Vec::new();
    let wide = SlotWide::Adopt { table, slot, adopted };
    BodyWriter::new(&mut body, Origin::COPY).slot_wide(&wide);
    let touches = [Touch { table, slot, index: adopted.index, term: adopted.term }];
    let lsn = shard.log.append(&FrameMeta { touches: &touches, txn: None }, now_ms, &[&body]).0;
    shard.data.show_operation(&Operation::SlotWide(wide), &touches, lsn, now_ms);
}
