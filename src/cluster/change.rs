//! Writes a new map to the registry.
//!
//! Each write is a compare-and-swap against the map that the new one was derived from, and uses an epoch that
//! is given out only once. The same transaction appends an event that tells operators what has changed.

use crate::clients::shortened;
use crate::entries::{EPOCH, EVENTS, MAP, TABLE, Table, from_json, to_json, value_of};
use crate::invariants::{check_next_map, groups_by_slot};
use crate::map::{ChangedGroups, Map};
use crate::registry::{Found, NEW, Registry};
use haypile_base::clock::now_ms;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::{invariant, sometimes};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The registry keeps this many events, and drops older ones.
const EVENTS_MAX: usize = 200;
/// The longest text of an event, in characters.
const EVENT_LENGTH_MAX: usize = 300;
/// How often writing a map is tried when the only conflict is a new event.
const TRIES: usize = 5;

/// An entry of the cluster's change log, for operators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Milliseconds since 1970.
    pub at_ms: u64,
    /// The address of the node that made the change, or the operator who gave the order.
    pub by: String,
    pub what: String,
}

impl Event {
    /// An event that happens now.
    pub fn new(by: impl Into<String>, what: impl Into<String>) -> Event {
        let what: String = what.into();
        Event { at_ms: now_ms(), by: by.into(), what: shortened(&what, EVENT_LENGTH_MAX) }
    }
}

/// The latest events, oldest first. `found` is the whole content of the registry.
pub fn events(found: &BTreeMap<String, Found>) -> Result<Vec<Event>, String> {
    Ok(value_of(found, EVENTS, "the events")?.unwrap_or_default())
}

/// The events in the registry, and their revision there.
pub struct EventLog(Vec<Event>, u64);

impl EventLog {
    pub fn read(found: &BTreeMap<String, Found>) -> EventLog {
        let known = events(found).unwrap_or_else(|why| {
            // Events are only informational, so damaged ones must not block changes of the map.
            tracing::warn!(why, "the cluster's events begin anew");
            Vec::new()
        });
        EventLog(known, found.get(EVENTS).map_or(NEW, |there| there.revision))
    }

    pub fn revision(&self) -> u64 {
        self.1
    }

    /// The JSON of the log with `new` appended.
    pub fn with(&self, new: &[Event]) -> String {
        let all: Vec<&Event> = self.0.iter().chain(new).collect();
        to_json(&&all[all.len().saturating_sub(EVENTS_MAX)..])
    }
}

/// The registry state that a new map must replace; `write` fails if the map has changed since.
pub struct MapRevision {
    /// The revision of the map's key.
    revision: u64,
    events: EventLog,
    table: Option<Found>,
    replaced: Map,
    /// The epoch that is reserved for the next map.
    epoch: u32,
}

/// Reserves the next epoch in the registry, and returns it with the revision that `write` needs.
///
/// # Errors
/// The registry no longer holds `map`, or another process is reserving an epoch at the same time.
pub async fn next_epoch(registry: &dyn Registry, map: &Map) -> Result<(u32, MapRevision), String> {
    let found = registry.read().await.map_err(|error| error.to_string())?;
    let there = found.get(MAP).ok_or("the registry has no map")?;
    if from_json::<Map>("the map", &there.value)? != *map {
        return Err("another process has changed the map".into());
    }
    let (revision, events, table) = (there.revision, EventLog::read(&found), found.get(TABLE).cloned());
    let there = found.get(EPOCH).ok_or("the registry has no epoch")?;
    let last: u32 = from_json("the epoch", &there.value)?;
    let next = last.max(map.epoch()).checked_add(1).ok_or("the cluster has used up its epochs")?;
    let text = next.to_string();
    let taken = registry.swap(&[(EPOCH, there.revision)], &[(EPOCH, &*text)], None).await;
    match taken.map_err(|error| error.to_string())? {
        true => Ok((next, MapRevision { revision, events, table, replaced: map.clone(), epoch: next })),
        false => Err("another process is changing the map".into()),
    }
}

/// Replaces the map that `next_epoch` has checked. `event` is None if operators need not know of the change.
///
/// # Errors
/// The map was not written, or the outcome is unknown.
pub async fn write(
    registry: &dyn Registry,
    MapRevision { revision, events: mut noted, table, replaced, epoch }: MapRevision,
    map: &Map,
    event: Option<Event>,
) -> Result<(), String> {
    let (text, table) = (to_json(map), Table::rewritten(table.as_ref(), map)?);
    invariant!(map.epoch() == epoch, "map {} has the reserved epoch {epoch}", map.epoch());
    invariant!(
        from_json::<Map>("the map", text.as_bytes()).as_ref() == Ok(map),
        "every node reads a map as it was written: {text}"
    );
    check_next_map(&replaced, map);
    for _ in 0..TRIES {
        let with = event.as_ref().map(|event| noted.with(std::slice::from_ref(event)));
        let (mut unchanged, mut entries) = (vec![(MAP, revision)], vec![(MAP, &*text)]);
        entries.extend(table.as_deref().map(|table| (TABLE, table)));
        if let Some(with) = &with {
            unchanged.push((EVENTS, noted.revision()));
            entries.push((EVENTS, &**with));
        }
        let written = registry.swap(&unchanged, &entries, None).await;
        if !matches!(written, Ok(true)) {
            // The write may have succeeded although its response was lost.
            let found = registry.read().await.map_err(|error| error.to_string())?;
            let there = found.get(MAP);
            if there.is_none_or(|there| there.value != text.as_bytes()) {
                if written.is_ok() && there.is_some_and(|there| there.revision == revision) {
                    // The map is unchanged: the conflict was a new event.
                    noted = EventLog::read(&found);
                    continue;
                }
                return Err("another process has changed the map".into());
            }
        }
        tracing::info!(epoch = map.epoch(), "the cluster has a new map");
        sometimes!(MapWritten);
        return Ok(());
    }
    Err("others write to the registry all the time".into())
}

/// Describes for operators how `changed` differs from the replica groups of `map`.
pub fn describe(map: &Map, changed: &ChangedGroups, address: impl Fn(&str) -> String) -> String {
    let mut lines: BTreeMap<String, TableSlots> = BTreeMap::new();
    let names = |nodes: &[String]| nodes.iter().map(|node| address(node)).collect::<Vec<_>>().join(" ");
    let groups = groups_by_slot(map);
    for (slot, next) in changed {
        let Some(before) = groups.get(slot) else { continue };
        let mut line = String::new();
        if before.primary != next.primary {
            line = format!("{} is their primary after {}", address(&next.primary), address(&before.primary));
        }
        if before.members != next.members {
            let between = if line.is_empty() { "" } else { ", " };
            line = format!("{line}{between}copies at {}", names(&next.members));
        }
        if !line.is_empty() {
            set::add(lines.entry(line).or_default(), slot.0, &[slot.1].into());
        }
    }
    let lines = lines.into_iter().map(|(line, slots)| format!("slots {}: {line}", set::shown_all(&slots)));
    lines.collect::<Vec<_>>().join("; ")
}
