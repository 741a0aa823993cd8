//! Copies the slots that no log continues, and fetches the keys that a former source has written after the fork.

use super::rows::{Head, Held};
use super::site::{Read, Site};
use super::slots::{Nodes, Own, Slot, by_primary};
use crate::cluster_backup::cut::Cut;
use crate::cluster_backup::nodes::in_parallel;
use bytes::Bytes;
use haypile_base::limits::cluster_backup::CHUNK_BYTES;
use haypile_base::limits::standby::{ANSWER_WAIT, DIFFERING_MAX_BYTES};
use haypile_base::slot::set::{self, TableSlots};
use haypile_control::cluster_backup::items::{EntryKey, Item, put_entry};
use haypile_control::cluster_backup::messages::{Request, StandbyRequest};
use haypile_replication::protocol::position::{Position, SlotName};
use haypile_storage::store::effects::{Operation, Origin};
use haypile_storage::store::row::Row;
use haypile_storage::store::transaction_records::{DECISION, is_marker, is_record, parse_name};
use haypile_storage::store::tx::{Change, Effect};
use haypile_storage::store::{Entry, EntryParts};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// No slot is begun after so long, so that the next round reads the logs before they grow too long.
const COPY_FOR: Duration = Duration::from_secs(20);
/// About so much is sent again after an interruption, for each node.
const ADOPT_BYTES: usize = 128 << 20;
/// A node may have to flush before it answers.
const LOAD_WAIT: Duration = Duration::from_secs(120);
/// More than the records that begin terms meanwhile.
const INDEX_MARGIN: u64 = 1 << 10;
/// The keys of so many slots are fetched in one request.
const SLOTS_AT_ONCE: usize = 64;

type Entries = BTreeMap<EntryKey, Bytes>;

/// Works on the missing slots for a while. The map must be in force that keeps clients from their tables.
pub fn run(own: &mut Own, source: &Site, cut: &Cut, missing: &TableSlots) -> Result<(), String> {
    let index = own.slots.values().map(|slot| slot.own.index).max().unwrap_or(0) + INDEX_MARGIN;
    let (nodes, until) = (&own.nodes, Instant::now() + COPY_FOR);
    let slots = own.slots.values_mut().filter(|slot| set::holds(missing, slot.name.0, slot.name.1));
    let all = in_parallel(by_primary(slots), |(node, mut slots)| {
        let mut load = Load {
            nodes,
            node: &node,
            index,
            id: None,
            items: Vec::new(),
            sent_bytes: 0,
            loaded: Vec::new(),
        };
        for (from, at) in &cut.nodes {
            let served = slots.extract_if(.., |slot| set::holds(&at.served.0, slot.name.0, slot.name.1));
            let (mut differing, whole): (Vec<_>, Vec<_>) = served.partition(|slot| slot.head.is_some());
            while !differing.is_empty() && Instant::now() < until {
                load.fetch_keys(
                    (source, from),
                    differing.split_off(differing.len().saturating_sub(SLOTS_AT_ONCE)),
                )?;
            }
            if !whole.is_empty() && Instant::now() < until {
                load.copy((source, from), whole, until)?;
            }
        }
        load.adopt()
    });
    all.into_iter().collect()
}

/// Replaces the data of slots on one primary.
struct Load<'l, 's> {
    nodes: &'l Nodes,
    node: &'l str,
    /// The index that they get.
    index: u64,
    id: Option<u64>,
    items: Vec<u8>,
    sent_bytes: usize,
    /// Each with the position and the `held` that its new data has.
    loaded: Vec<(&'s mut Slot, Position, Held)>,
}

impl<'s> Load<'_, 's> {
    fn ask(&mut self, request: fn(u64) -> Request) -> Result<(), String> {
        let items = std::mem::take(&mut self.items);
        self.sent_bytes += items.len();
        let (site, begin) = (&self.nodes.site, Request::BeginLoad { index: self.index });
        let id = self.id.map_or_else(|| site.with((self.node, ANSWER_WAIT), |node| node.open(&begin)), Ok)?;
        self.id = Some(id);
        site.ask_patiently((self.node, LOAD_WAIT), &request(id), &items).map(drop)
    }

    fn put(&mut self, (element, key): &EntryKey, value: &[u8]) -> Result<(), String> {
        put_entry(&mut self.items, *element, key, Some(value));
        if self.items.len() >= CHUNK_BYTES { self.ask(Request::Load) } else { Ok(()) }
    }

    fn end_slot(&mut self, slot: &'s mut Slot, at: Position, held: Held) -> Result<(), String> {
        self.loaded.push((slot, at, held));
        if self.sent_bytes >= ADOPT_BYTES { self.adopt() } else { Ok(()) }
    }

    /// A slot that gets no head behind its data is copied again.
    fn adopt(&mut self) -> Result<(), String> {
        if self.loaded.is_empty() {
            return Ok(());
        }
        self.ask(Request::Load)?;
        self.ask(Request::Adopt)?;
        self.sent_bytes = 0;
        let mut writer = self.nodes.writer();
        for (slot, at, held) in self.loaded.drain(..) {
            let rows = self.nodes.replace_held(slot.name, &Held::default(), &held);
            (slot.own.index, slot.held) = (self.index, held);
            writer.write(slot, rows, Some(Head::at(at)))?;
        }
        writer.finish()
    }

    fn copy(
        &mut self,
        (source, from): (&Site, &str),
        slots: Vec<&'s mut Slot>,
        until: Instant,
    ) -> Result<(), String> {
        let mut slots: BTreeMap<SlotName, &mut Slot> =
            slots.into_iter().map(|slot| (slot.name, slot)).collect();
        let mut read = source.read(from, StandbyRequest::ReadSlots(set::of(slots.keys().copied())), &[])?;
        let mut item = read.next_item()?;
        tracing::info!(slots = slots.len(), "the standby copies slots in full");
        while let Some(first) = item.take() {
            let Item::Slot(name, at) = first else { return Err(read.unexpected()) };
            let (slot, mut held) = (slots.remove(&name).ok_or_else(|| read.unexpected())?, Held::default());
            Item::Slot(name, Position::default()).put(&mut self.items);
            item =
                each_entry(&mut read, |key, value| match parse_name(&key.1).filter(|_| is_hidden(&key)) {
                    None => self.put(&key, &value),
                    Some((_, DECISION..)) => Ok(()),
                    Some(_) => {
                        let row = Row::decode(&value.to_vec().into()).map_err(|error| error.0)?;
                        held.prepared.insert(key.1.to_vec().into(), row);
                        Ok(())
                    }
                })?;
            self.end_slot(slot, at, held)?;
            item.take_if(|_| Instant::now() >= until);
        }
        Ok(())
    }

    fn fetch_keys(&mut self, (source, from): (&Site, &str), slots: Vec<&'s mut Slot>) -> Result<(), String> {
        let payload = keys_of(slots.iter().map(|slot| &**slot));
        let mut slots: BTreeMap<SlotName, &mut Slot> =
            slots.into_iter().map(|slot| (slot.name, slot)).collect();
        let mut read = source.read(from, StandbyRequest::ReadKeys, &payload)?;
        let (mut item, mut writer) = (read.next_item()?, self.nodes.writer());
        while let Some(first) = item {
            let Item::Slot(name, at) = first else { return Err(read.unexpected()) };
            let (slot, mut entries, mut bytes) =
                (slots.remove(&name).ok_or_else(|| read.unexpected())?, Entries::new(), 0);
            item = each_entry(&mut read, |key, value| {
                bytes += key.1.len() + value.len();
                entries.extend((bytes <= DIFFERING_MAX_BYTES).then_some((key, value)));
                Ok(())
            })?;
            let held = Held { fetched_at: Some(at), ..slot.held.clone() };
            if bytes > DIFFERING_MAX_BYTES {
                writer.forget(slot, Origin::SERVER)?;
            } else if let Some(effects) = self.as_effects(slot, &entries)? {
                let (head, rows) = (slot.head, self.nodes.replace_held(name, &slot.held, &held));
                slot.held = held;
                writer.write(slot, [effects, rows].concat(), head)?;
            } else {
                self.merge(slot, entries, held)?;
            }
        }
        writer.finish()
    }

    /// None if a value has elements. Their version may be one that this slot has dropped, which no record can bring back.
    fn as_effects(&self, slot: &Slot, entries: &Entries) -> Result<Option<Vec<Operation>>, String> {
        let mut rows = BTreeMap::new();
        for ((element, key), value) in entries {
            match (Entry { element: *element, key: key.clone(), value: value.clone() }).parts()? {
                EntryParts::Row { row, .. } if row.version().is_none() => rows.insert(key, row),
                _ => return Ok(None),
            };
        }
        let (mut read, mut here) =
            (self.nodes.site.read(self.node, StandbyRequest::ReadKeys, &keys_of([slot]))?, BTreeSet::new());
        read.next_item()?;
        each_entry(&mut read, |(element, key), _| {
            here.extend((!element).then(|| key.to_vec()));
            Ok(())
        })?;
        let effect = |name: &Bytes| {
            let ((table, slot), existed) = (slot.name, here.contains(&name[..]));
            let change = rows.remove(name).map(Change::Put).or(existed.then_some(Change::Delete))?;
            Some(Operation::Effect(Effect {
                table,
                slot,
                name: name.clone().into(),
                change,
                existed: Some(existed),
            }))
        };
        Ok(Some(slot.held.differing.iter().filter_map(effect).collect()))
    }

    /// Loads the slot's own entries again, with these in place of those of the keys that differ.
    fn merge(&mut self, slot: &'s mut Slot, mut fetched: Entries, held: Held) -> Result<(), String> {
        let (nodes, node) = (self.nodes, self.node);
        let mut read = nodes.site.read(node, StandbyRequest::ReadSlots(set::of([slot.name])), &[])?;
        if read.next_item()? != Some(Item::Slot(slot.name, slot.own)) {
            return Err(read.unexpected());
        }
        Item::Slot(slot.name, Position::default()).put(&mut self.items);
        each_entry(&mut read, |key, value| {
            while let Some(before) = fetched.first_entry().filter(|first| *first.key() < key) {
                self.put(before.key(), before.get())?;
                before.remove();
            }
            let entry = Entry { element: key.0, key: key.1.clone(), value };
            let (EntryParts::Row { name, .. } | EntryParts::Element { name, .. }) = entry.parts()?;
            if is_hidden(&key) || held.differing.contains(name) {
                Ok(())
            } else {
                self.put(&key, &entry.value)
            }
        })?;
        fetched.iter().try_for_each(|(key, value)| self.put(key, value))?;
        let at = slot.head.unwrap_or_default().at;
        self.end_slot(slot, at, held)
    }
}

/// Markers are copied like keys, since they keep elements from compaction.
fn is_hidden((element, key): &EntryKey) -> bool {
    !element && is_record(key) && !is_marker(key)
}

fn keys_of<'s>(slots: impl IntoIterator<Item = &'s Slot>) -> Vec<u8> {
    let mut payload = Vec::new();
    for slot in slots {
        Item::Slot(slot.name, Position::default()).put(&mut payload);
        slot.held.differing.iter().for_each(|key| put_entry(&mut payload, false, key, None));
    }
    payload
}

/// Visits the entries of one slot, and returns the item behind them.
fn each_entry(
    read: &mut Read<'_>,
    mut visit: impl FnMut(EntryKey, Bytes) -> Result<(), String>,
) -> Result<Option<Item>, String> {
    loop {
        match read.next_item()? {
            Some(Item::Entry(key, Some(value))) => visit(key, value)?,
            Some(Item::Damaged) => return Err("a slot that must be copied is damaged on its primary".into()),
            other => return Ok(other),
        }
    }
}
