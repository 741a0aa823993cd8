//! Makes the records that bring slots to the primary's state by replacing only the keys that differ, one
//! record for each slot.
//!
//! All existing elements of these keys are deleted, whatever their version, because the same version number
//! can mean different elements in the two histories. The functions here may block.

use bytes::Bytes;
use haypile_base::limits::REWIND_ENTRIES_MAX;
use haypile_base::slot::ShardId;
use haypile_commands::types::zset;
use haypile_engine::scheduler::messages::{ReplicationSnapshot, ShardBatch};
use haypile_replication::protocol::incoming::Rewound;
use haypile_replication::protocol::position::SlotName;
use haypile_storage::binlog::Touch;
use haypile_storage::store::effects::{BodyWriter, Origin};
use haypile_storage::store::row::{PAGE_TAG, Row, Version};
use haypile_storage::store::tx::{Change, Effect};
use haypile_storage::store::{Entry, EntryParts, Generation, NAME_MAX_BYTES, View};
use smallvec::{SmallVec, smallvec};
use std::collections::{BTreeMap, BTreeSet};

/// Marks these records among those of the primary's streams. The real streams are numbered from 0 and are
/// fewer.
pub const REWIND_STREAM: ShardId = ShardId(u16::MAX);

/// The new content of one key.
#[derive(Default)]
struct Becomes {
    row: Option<Row>,
    elements: Vec<(Version, Bytes, Bytes)>,
}

/// The records for slots of a shard.
///
/// # Errors
/// A slot that needs a full copy, and why.
pub fn records(
    snapshot: ReplicationSnapshot,
    slots: Vec<Rewound>,
) -> Result<Vec<ShardBatch>, (SlotName, String)> {
    let ReplicationSnapshot { reader, slots: with_data, reading, .. } = snapshot;
    let _reading = reading;
    let one = |view: &View<'_>, rewound: Rewound| {
        let slot = (rewound.at.table, rewound.at.slot);
        let here = with_data.iter().find(|(at, _)| (at.table, at.slot) == slot);
        record(view, here.map(|(_, generation)| *generation), rewound).map_err(|why| (slot, why))
    };
    reader.with_snapshot(|view| slots.into_iter().map(|rewound| one(view, rewound)).collect())
}

fn record(view: &View<'_>, here: Option<Generation>, rewound: Rewound) -> Result<ShardBatch, String> {
    let Rewound { at, keys, entries } = rewound;
    if keys.iter().any(|key| key.len() > NAME_MAX_BYTES) {
        return Err("a name is too long".into());
    }
    let mut becomes: BTreeMap<Bytes, Becomes> =
        keys.into_iter().map(|key| (key, Becomes::default())).collect();
    for entry in &entries {
        let parts = entry.parts()?;
        let (EntryParts::Row { name, .. } | EntryParts::Element { name, .. }) = &parts;
        let key =
            becomes.get_mut(*name).ok_or("the primary has sent an entry of a key that it had not named")?;
        match parts {
            EntryParts::Row { row, .. } => key.row = Some(row),
            EntryParts::Element { version, sub, .. } => {
                key.elements.push((version, entry.key.slice_ref(sub), entry.value.clone()));
            }
        }
    }
    let mut effects = Vec::new();
    for (name, key) in becomes {
        let effect = |change, existed| {
            let (table, slot, name) = (at.table, at.slot, name.clone());
            Effect { table, slot, name: name.into(), change, existed }
        };
        let (existed, gone) = match here {
            Some(generation) => leftover(view, generation, &name, &key)?,
            None => (false, Vec::new()),
        };
        if effects.len() + gone.len() > 2 * REWIND_ENTRIES_MAX {
            return Err("it has too many elements".into());
        }
        let element =
            |version, sub: &[u8], value| Change::Element { version, sub: SmallVec::from_slice(sub), value };
        effects.extend(gone.iter().map(|(version, sub)| effect(element(*version, sub, None), None)));
        let new = key.elements.iter();
        effects.extend(
            new.map(|(version, sub, value)| effect(element(*version, sub, Some(value.clone())), None)),
        );
        match key.row {
            Some(row) => effects.push(effect(Change::Put(row), Some(existed))),
            None if existed => effects.push(effect(Change::Delete, Some(true))),
            None => {}
        }
    }
    let mut body = Vec::new();
    BodyWriter::new(&mut body, Origin::COPY).effects(&effects);
    let elements = effects.iter().any(|effect| matches!(effect.change, Change::Element { .. }));
    let touches = smallvec![Touch { table: at.table, slot: at.slot, index: at.index, term: at.term }];
    let (stream, operations) = (REWIND_STREAM, effects.len());
    Ok(ShardBatch { stream, lsn: 0, touches, body: body.into(), operations, elements, shared: false })
}

/// Whether the key exists on this node, and its elements that must be deleted.
fn leftover(
    view: &View<'_>,
    generation: Generation,
    name: &[u8],
    becomes: &Becomes,
) -> Result<(bool, Vec<(Version, Bytes)>), String> {
    let stays: BTreeSet<(u64, &[u8])> =
        becomes.elements.iter().map(|(version, sub, _)| (version.0, &sub[..])).collect();
    let (mut existed, mut gone, mut bad) = (false, Vec::new(), None);
    let mut visit = |is_element: bool, key: &[u8], value: &[u8]| {
        existed |= !is_element;
        match members_of_pages(is_element.then_some(key), value) {
            Some(members) => gone.extend(members),
            None => bad = Some("a row or a page cannot be read".to_owned()),
        }
        if is_element {
            match Entry::element_of(key) {
                Some((version, sub)) if !stays.contains(&(version.0, sub)) => {
                    gone.push((version, Bytes::copy_from_slice(sub)));
                }
                Some(_) => {}
                None => bad = Some("an element's key is too short".to_owned()),
            }
        }
        gone.len() <= REWIND_ENTRIES_MAX && bad.is_none()
    };
    view.key_entries(generation, name, &mut visit).map_err(|error| error.to_string())?;
    match bad {
        Some(why) => Err(why),
        None if gone.len() > REWIND_ENTRIES_MAX => Err("it has too many elements".into()),
        None => Ok((existed, gone)),
    }
}

/// Readers of the log see the members of pages, and not the pages. These are their subs, for an element with this key or
/// for a row. None if it is damaged.
fn members_of_pages(element: Option<&[u8]>, value: &[u8]) -> Option<Vec<(Version, Bytes)>> {
    let page = match element.map(Entry::element_of) {
        Some(Some((version, [PAGE_TAG, ..]))) => Some((version, Bytes::copy_from_slice(value))),
        Some(_) => None,
        None => zset::pending_page(&Row::decode(&Bytes::copy_from_slice(value)).ok()?).ok()?,
    };
    let Some((version, page)) = page else { return Some(Vec::new()) };
    Some(zset::log_only_subs(&page).ok()?.iter().map(|sub| (version, Bytes::copy_from_slice(sub))).collect())
}
