//! Asks the cores about this node's keys, and picks those that move together.

use super::state::{MoveState, TableMoves, Tags};
use super::target::MoveError;
use bytes::Bytes;
use haypile_base::slot::{Slot, tag_of};
use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse};
use rustc_hash::{FxHashMap, FxHashSet};

/// Sends a request to all cores, and collects the keys that they return.
pub async fn names(of: &TableMoves, ask: CoreRequest) -> Result<Vec<Bytes>, MoveError> {
    let mut all = Vec::new();
    for response in of.cores.ask_cores(ask).await {
        match response {
            CoreResponse::Keys(names) => all.extend(names),
            CoreResponse::Failed(why) => return Err(MoveError::Here(why)),
            _ => unreachable!("cores answer what they are asked"),
        }
    }
    Ok(all)
}

/// The keys of a slot with this tag, and those with other tags as far as they fit the limit.
pub async fn tagged(of: &TableMoves, slot: Slot, tag: &[u8]) -> Result<Tags, MoveError> {
    let ask = CoreRequest::KeysWithTags { table: of.table, slot, tag: Bytes::copy_from_slice(tag) };
    Ok(Tags::new(slot, tag, names(of, ask).await?))
}

/// The number of keys in a slot. 0 only if there is none.
pub async fn size_of(of: &TableMoves, slot: Slot) -> Result<u64, MoveError> {
    let mut keys = 0;
    let ask = CoreRequest::SlotSizes { table: of.table, from: slot, last: slot };
    for response in of.cores.ask_cores(ask).await {
        match response {
            CoreResponse::SlotSizes(sizes) => keys += sizes.iter().map(|(_, keys)| keys).sum::<u64>(),
            CoreResponse::Failed(why) => return Err(MoveError::Here(why)),
            _ => unreachable!("cores answer what they are asked"),
        }
    }
    Ok(keys)
}

/// Picks some keys of a slot: first those that a client waits for, and those that have copies on the
/// target although they may be gone here.
pub async fn some_of_slot(
    of: &TableMoves,
    state: &mut MoveState,
    slot: Slot,
    count: usize,
    with_tags: bool,
) -> Result<Vec<Bytes>, MoveError> {
    let mut all = if with_tags { note_tags(of, state, slot).await? } else { Vec::new() };
    all.extend(state.unsettled.iter().filter(|name| of.cores.node.hash.slot_of(name) == slot).cloned());
    all.extend(names(of, CoreRequest::KeysInSlot { table: of.table, slot, count }).await?);
    let mut seen = FxHashSet::default();
    all.retain(|name| seen.insert(name.clone()));
    Ok(all)
}

/// Groups of keys with the same tag.
pub async fn with_siblings(
    of: &TableMoves,
    state: &mut MoveState,
    names: &[Bytes],
    enough: usize,
) -> Result<Vec<Vec<Bytes>>, MoveError> {
    let (mut groups, mut seen, mut count, mut at) = (Vec::new(), FxHashSet::default(), 0, None);
    // Keys that have been deleted here still belong to their tags while they have copies.
    let mut copies: FxHashMap<Bytes, Vec<Bytes>> = FxHashMap::default();
    for (tag, name) in state.unsettled.iter().filter_map(|name| Some((tag_of(name)?, name))) {
        copies.entry(name.slice_ref(tag)).or_default().push(name.clone());
    }
    for name in names {
        if count >= enough {
            break;
        }
        let slot = of.cores.node.hash.slot_of(name);
        if let Some(tag) = tag_of(name) {
            if !seen.insert(Bytes::copy_from_slice(tag)) {
                continue;
            }
            if at != Some(slot) {
                note_tags(of, state, slot).await?;
                at = Some(slot);
            }
            if !state.tags.as_ref().is_some_and(|tags| tags.slot == slot && tags.knows(tag)) {
                let found = tagged(of, slot, tag).await?;
                state.tags = Some(found.with(state.tags.take()));
            }
            if let Some((tags, copies)) = state.tags.as_mut().zip(copies.remove(tag)) {
                tags.add(copies);
            }
        }
        let group = match &state.tags {
            Some(tags) if tags.slot == slot => tags.group_of(name),
            _ => vec![name.clone()],
        };
        count += group.len();
        groups.push(group);
    }
    Ok(groups)
}

/// Updates what is known about a slot's tagged keys. Returns those that were written lately, or that a
/// client waits for.
async fn note_tags(of: &TableMoves, state: &mut MoveState, slot: Slot) -> Result<Vec<Bytes>, MoveError> {
    let (mut noted, mut all_known) = (Vec::new(), true);
    for response in of.cores.ask_cores(CoreRequest::TaggedKeys { table: of.table, slot }).await {
        match response {
            CoreResponse::Keys(names) => noted.extend(names),
            _ => all_known = false,
        }
    }
    match &mut state.tags {
        Some(tags) if tags.slot == slot && all_known => tags.add(noted.clone()),
        _ => state.tags = None,
    }
    Ok(noted)
}
