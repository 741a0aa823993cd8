//! Asks the cores about this node's keys, for moves under Codis.

use super::state::Tags;
use super::target::MoveError;
use crate::hub::Hub;
use bytes::Bytes;
use haypile_base::slot::{Slot, TableId};
use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse};

/// Sends a request to all cores, and collects the keys that they return.
pub async fn names(hub: &Hub, ask: CoreRequest) -> Result<Vec<Bytes>, MoveError> {
    let mut all = Vec::new();
    for tell in hub.cores.ask_cores(ask).await {
        match tell {
            CoreResponse::Keys(names) => all.extend(names),
            CoreResponse::Failed(why) => return Err(MoveError::Here(why)),
            _ => unreachable!("cores answer what they are asked"),
        }
    }
    Ok(all)
}

/// The keys of a slot with this tag, and those with other tags as far as they fit the limit.
pub async fn tagged(hub: &Hub, table: TableId, slot: Slot, tag: &[u8]) -> Result<Tags, MoveError> {
    let ask = CoreRequest::KeysWithTags { table, slot, tag: Bytes::copy_from_slice(tag) };
    Ok(Tags::new(slot, tag, names(hub, ask).await?))
}

/// The number of keys in a slot. 0 only if there is none.
pub async fn size_of(hub: &Hub, table: TableId, slot: Slot) -> Result<u64, MoveError> {
    let mut keys = 0;
    for tell in hub.cores.ask_cores(CoreRequest::SlotSizes { table, from: slot, last: slot }).await {
        match tell {
            CoreResponse::SlotSizes(sizes) => keys += sizes.iter().map(|(_, keys)| keys).sum::<u64>(),
            CoreResponse::Failed(why) => return Err(MoveError::Here(why)),
            _ => unreachable!("cores answer what they are asked"),
        }
    }
    Ok(keys)
}
