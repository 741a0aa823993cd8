//! The slots of a standby as their one writer knows them, and how it reads and writes their rows.

use super::rows::{HEAD, HELD, Head, Held, STAGED};
use super::site::{Positions, Site};
use crate::cluster_backup::nodes::{Login, in_parallel};
use bytes::Bytes;
use haypile_base::limits::cluster_backup::{CHUNK_BYTES, STALL_MAX};
use haypile_base::limits::standby::BATCH_BYTES;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::slot::{SlotHash, TableId};
use haypile_base::util::locked;
use haypile_cluster::map::Map;
use haypile_cluster::standby::store::Known;
use haypile_cluster::standby::{Progress, Standby};
use haypile_control::cluster_backup::items::{Item, Record, put_entry};
use haypile_control::cluster_backup::messages::{Response, StandbyRequest};
use haypile_replication::protocol::position::{Position, SlotName};
use haypile_storage::store::effects::{Operation, Origin, encode};
use haypile_storage::store::row::{Body, Row, STRING_INLINE_MAX_BYTES};
use haypile_storage::store::transaction_records::{RecordNames, STANDBY};
use haypile_storage::store::tx::{Change, Effect};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex};
use xxhash_rust::xxh3::xxh3_64;

/// The term of whoever has begun a round is in its upper bits.
pub const TERM_SHIFT: u32 = 32;
pub const ROWS_AT_ONCE: u64 = (BATCH_BYTES / STRING_INLINE_MAX_BYTES) as u64;
pub const REPLACED: &str = "another process writes the standby's slots now";
pub const MOVED: &str = "slots of the standby have changed their primary";

/// After any failure these are out of date, and must be loaded again.
pub struct Own {
    pub nodes: Nodes,
    /// Those of the tables that are followed.
    pub slots: BTreeMap<SlotName, Slot>,
    /// The positions that most copies are known to have.
    confirmed: Positions,
}

pub struct Nodes {
    pub site: Site,
    pub map: Map,
    slot_hash: String,
    names: Mutex<RecordNames>,
    /// The slots in which what is staged can never be applied.
    pub unfit: Mutex<TableSlots>,
}

pub struct Slot {
    pub name: SlotName,
    pub primary: Arc<str>,
    /// Of its last record here.
    pub own: Position,
    /// None if it has nothing of the source, or nothing that records could continue.
    pub head: Option<Head>,
    /// As it will be when all that is staged is applied.
    pub held: Held,
    head_name: Bytes,
}

/// A slot's position, and the values of some of its hidden rows.
type RowValues = (Position, Vec<Bytes>);

impl Nodes {
    fn row_name(&self, (table, slot): SlotName, id: u64) -> Bytes {
        locked(&self.names).name(
            SlotHash::named(&self.slot_hash, self.map.slots_in(table)),
            slot,
            id,
            STANDBY,
        )
    }

    /// Reads the rows with these ids that exist.
    pub fn read_rows(
        &self,
        node: &str,
        wanted: impl IntoIterator<Item = (SlotName, Range<u64>)>,
    ) -> Result<BTreeMap<SlotName, RowValues>, String> {
        let (mut payload, mut all) = (Vec::new(), Vec::<(SlotName, RowValues)>::new());
        for (slot, ids) in wanted {
            Item::Slot(slot, Position::default()).put(&mut payload);
            ids.for_each(|id| put_entry(&mut payload, false, &self.row_name(slot, id), None));
        }
        let mut read = self.site.read(node, StandbyRequest::ReadKeys, &payload)?;
        while let Some(item) = read.next_item()? {
            match (item, all.last_mut()) {
                (Item::Slot(slot, at), _) => all.push((slot, (at, Vec::new()))),
                (Item::Entry(_, Some(row)), Some((_, (_, values)))) => {
                    match Row::decode(&row).map(|row| row.body) {
                        Ok(Body::Inline(value)) => values.push(value.to_vec().into()),
                        _ => return Err(read.unexpected()),
                    }
                }
                _ => return Err(read.unexpected()),
            }
        }
        Ok(all.into_iter().collect())
    }

    /// The operations that give these values to the rows from this id on.
    pub fn put_rows<'v>(
        &self,
        slot: SlotName,
        first: u64,
        values: impl Iterator<Item = &'v [u8]>,
    ) -> Vec<Operation> {
        let row = |(id, value): (u64, &[u8])| effect(slot, self.row_name(slot, id), put(value.to_vec()));
        (first..).zip(values).map(row).collect()
    }

    pub fn delete_rows(&self, slot: SlotName, ids: Range<u64>) -> Vec<Operation> {
        ids.map(|id| effect(slot, self.row_name(slot, id), Change::Delete)).collect()
    }

    /// The operations that replace what a slot holds.
    pub fn replace_held(&self, slot: SlotName, before: &Held, next: &Held) -> Vec<Operation> {
        let rows = |encoded: &[u8]| HELD + encoded.len().div_ceil(STRING_INLINE_MAX_BYTES) as u64;
        let (before, next) = (before.encode(), next.encode());
        let puts = self.put_rows(slot, HELD, next.chunks(STRING_INLINE_MAX_BYTES));
        [puts, self.delete_rows(slot, rows(&next)..rows(&before))].concat()
    }

    /// Reads the positions, the heads and what is held.
    fn load(&self, node: &str, slots: Vec<&mut Slot>, unfit: &TableSlots) -> Result<(), String> {
        let count = |(table, slot): SlotName| u64::from(!set::holds(unfit, table, slot));
        let first_rows =
            |id: u64| self.read_rows(node, slots.iter().map(|slot| (slot.name, id..id + count(slot.name))));
        let (mut heads, mut helds) = (first_rows(HEAD)?, first_rows(HELD)?);
        for slot in slots {
            let ((own, head), (own_later, mut held)) =
                heads.remove(&slot.name).zip(helds.remove(&slot.name)).ok_or(MOVED)?;
            while held.last().is_some_and(|row| row.len() == STRING_INLINE_MAX_BYTES) {
                let next = HELD + held.len() as u64;
                let row = self
                    .read_rows(node, [(slot.name, next..next + 1)])?
                    .remove(&slot.name)
                    .ok_or(MOVED)?
                    .1
                    .pop();
                held.push(row.unwrap_or_default());
            }
            if own != own_later {
                return Err(MOVED.into());
            }
            let damaged = || {
                format!(
                    "the standby's rows in slot {} of table {} cannot be read",
                    slot.name.1.0, slot.name.0.0
                )
            };
            slot.head = head.first().map(|head| Head::decode(head).ok_or_else(damaged)).transpose()?;
            (slot.own, slot.held) = (own, Held::decode(held.concat().into()).ok_or_else(damaged)?);
        }
        Ok(())
    }

    fn has_lost_rows(&self, slot: &mut Slot) -> bool {
        let (node, name) = (slot.primary.clone(), slot.name);
        let read = |ids: Range<u64>| self.read_rows(&node, [(name, ids)]).map(drop);
        let all = self.load(&node, vec![slot], &TableSlots::new()).and_then(|()| {
            let end = STAGED + slot.head.and_then(|head| head.staged).map_or(0, |staged| staged.rows);
            (STAGED..end)
                .step_by(ROWS_AT_ONCE as usize)
                .try_for_each(|id| read(id..end.min(id + ROWS_AT_ONCE)))
        });
        // A primary that does not answer says nothing of the rows.
        all.is_err() && read(0..0).is_ok()
    }

    pub fn note_unfit(&self, (table, slot): SlotName) {
        locked(&self.unfit).entry(table).or_default().insert(slot);
    }

    pub fn writer(&self) -> Writer<'_> {
        Writer { nodes: self, unsent: BTreeMap::new() }
    }
}

fn put(value: Vec<u8>) -> Change {
    Change::Put(Row::string(value))
}

fn effect((table, slot): SlotName, name: Bytes, change: Change) -> Operation {
    Operation::Effect(Effect { table, slot, name: name.into(), change, existed: None })
}

pub fn by_primary<'s>(
    slots: impl IntoIterator<Item = &'s mut Slot>,
) -> BTreeMap<Arc<str>, Vec<&'s mut Slot>> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    slots.into_iter().for_each(|slot| all.entry(slot.primary.clone()).or_default().push(slot));
    all
}

/// For each table's number, a sum over its slots with these positions.
pub fn digests(positions: impl IntoIterator<Item = (SlotName, Position)>) -> BTreeMap<u32, u64> {
    let mut all = BTreeMap::<u32, u64>::new();
    for ((table, slot), at) in positions {
        let sum = all.entry(table.0).or_default();
        *sum = sum
            .wrapping_add(xxh3_64([slot.0.into(), at.index, at.term].map(u64::to_le_bytes).as_flattened()));
    }
    all
}

impl Own {
    fn unloaded(login: Login, known: Known, standby: &Standby) -> Own {
        let Known { map, slot_hash, addresses, .. } = known;
        let (site, mut slots) = (Site::new(login, addresses), BTreeMap::new());
        let nodes = Nodes { site, map, slot_hash, names: Mutex::default(), unfit: Mutex::default() };
        for (group, of) in nodes.map.groups().filter(|(group, _)| standby.follows(group.table)) {
            let primary: Arc<str> = group.primary.as_str().into();
            for name in of.iter().map(|slot| (group.table, *slot)) {
                let (own, held, head_name) =
                    (Position::default(), Held::default(), nodes.row_name(name, HEAD));
                slots.insert(name, Slot { name, primary: primary.clone(), own, head: None, held, head_name });
            }
        }
        Own { nodes, slots, confirmed: Positions::new() }
    }

    /// `term` is the one that the caller has begun. The slots that are `unfit` get no head, since it may be unreadable.
    pub fn load(
        login: Login,
        known: Known,
        standby: &Standby,
        term: u32,
        unfit: &TableSlots,
    ) -> Result<Own, String> {
        let mut own = Own::unloaded(login, known, standby);
        let loaded = in_parallel(by_primary(own.slots.values_mut()), |(node, slots)| {
            own.nodes.load(&node, slots, unfit)
        });
        loaded.into_iter().collect::<Result<(), String>>()?;
        let mut rounds = own.slots.values().filter_map(|slot| slot.head?.staged).map(|staged| staged.round);
        if rounds.any(|round| round >> TERM_SHIFT > term.into()) {
            return Err(REPLACED.into());
        }
        Ok(own)
    }

    /// The damaged slots whose hidden rows are lost. Any other slot can still reach the decided round.
    pub fn unreadable(login: Login, known: Known, standby: &Standby) -> TableSlots {
        let Own { nodes, mut slots, .. } = Own::unloaded(login, known, standby);
        let is_lost = |name: &SlotName| slots.get_mut(name).is_some_and(|slot| nodes.has_lost_rows(slot));
        set::of(set::each(&nodes.site.damaged()).filter(is_lost))
    }

    /// Goes on with a newer map, unless it has other tables or primaries.
    pub fn take_map(&mut self, map: Map) -> Result<(), String> {
        let primaries = |map: &Map| {
            let mut all = BTreeMap::<String, TableSlots>::new();
            map.groups().for_each(|(group, slots)| {
                set::add(all.entry(group.primary.clone()).or_default(), group.table, slots)
            });
            all
        };
        let has_new_node =
            || map.groups().any(|(of, _)| of.copies().any(|id| !self.nodes.site.addresses.contains_key(id)));
        if map.epoch() != self.nodes.map.epoch()
            && (primaries(&map) != primaries(&self.nodes.map) || has_new_node())
        {
            return Err(MOVED.into());
        }
        self.nodes.map = map;
        Ok(())
    }

    /// Has one writer for each primary work on these of its slots.
    pub fn write_each(
        &mut self,
        is_meant: impl Fn(&Slot) -> bool,
        work: impl Fn(&mut Writer<'_>, &mut Slot) -> Result<(), String> + Sync,
    ) -> Result<(), String> {
        let all =
            in_parallel(by_primary(self.slots.values_mut().filter(|slot| is_meant(slot))), |(_, slots)| {
                let mut writer = self.nodes.writer();
                slots.into_iter().try_for_each(|slot| work(&mut writer, slot))?;
                writer.finish()
            });
        all.into_iter().collect()
    }

    /// Deletes the heads of these slots, so that no records continue them.
    pub fn forget(&mut self, slots: &TableSlots) -> Result<(), String> {
        let is_meant = |slot: &Slot| set::holds(slots, slot.name.0, slot.name.1);
        self.write_each(is_meant, |writer, slot| writer.forget(slot, Origin::SERVER))
    }

    /// Waits until most copies of each slot have synced all its records.
    pub fn confirm(&mut self) -> Result<(), String> {
        if self.slots.values().map(|slot| (&slot.name, &slot.own)).eq(&self.confirmed) {
            return Ok(());
        }
        let wanted = self.slots.values().map(|slot| (slot.name, slot.own)).collect();
        let copies = self.nodes.site.await_copies(&self.nodes.map, &wanted, STALL_MAX / 6, true);
        (!copies.have_moved_on).ok_or(MOVED)?;
        copies.have_majority.ok_or("most copies of some slots of the standby lag")?;
        self.confirmed = wanted;
        Ok(())
    }

    /// Lets clients read all slots, which must be at one moment. Fails if a primary has changed or restarted.
    pub fn release(&self) -> Result<(), String> {
        let Nodes { site, map, .. } = &self.nodes;
        let mut known: BTreeMap<&str, Vec<u8>> =
            map.groups().map(|(group, _)| (&*group.primary, Vec::new())).collect();
        self.slots
            .values()
            .for_each(|slot| Item::Slot(slot.name, slot.own).put(known.entry(&slot.primary).or_default()));
        let request =
            StandbyRequest::Release { tables: self.slots.keys().map(|(table, _)| *table).collect() };
        in_parallel(known, |(node, known)| site.ask(node, request.clone(), &known).map(drop))
            .into_iter()
            .collect()
    }

    /// The positions of the source that the slots have reached. One without a head counts as empty.
    pub fn reached(&self) -> impl Iterator<Item = (SlotName, Position)> {
        self.slots.values().map(|slot| (slot.name, slot.head.unwrap_or_default().at))
    }

    /// The tables that a decided round has brought to its moment, and that are not there.
    pub fn differing(&self, progress: &Progress) -> BTreeSet<TableId> {
        let reached = digests(self.reached());
        let differs = |(table, digest): &(&u32, &u64)| reached.get(table).is_some_and(|own| own != *digest);
        progress.digests.iter().filter(differs).map(|(table, _)| TableId(*table)).collect()
    }

    /// The slots that must be copied, in whole or in part, if these tables are being copied.
    pub fn missing(&self, is_copying: impl Fn(TableId) -> bool) -> TableSlots {
        let is_missing =
            |slot: &&Slot| slot.held.must_fetch() || slot.head.is_none() && is_copying(slot.name.0);
        set::of(self.slots.values().filter(is_missing).map(|slot| slot.name))
    }
}

/// Sends records to the primaries of their slots, many at a time.
pub struct Writer<'n> {
    pub nodes: &'n Nodes,
    unsent: BTreeMap<Arc<str>, Vec<u8>>,
}

impl Writer<'_> {
    /// Logs a body, with further operations behind its own, and gives the slot this head in the same record.
    pub fn append(
        &mut self,
        slot: &mut Slot,
        body: &[u8],
        mut more: Vec<Operation>,
        head: Option<Head>,
    ) -> Result<(), String> {
        const ORIGIN_BYTES: usize = 2;
        more.push(effect(
            slot.name,
            slot.head_name.clone(),
            head.map_or(Change::Delete, |head| put(head.encode())),
        ));
        (slot.own.index, slot.head) = (slot.own.index + 1, head);
        let body = [body, &encode(Origin::SERVER, &more)[ORIGIN_BYTES..]].concat().into();
        let unsent = self.unsent.entry(slot.primary.clone()).or_default();
        Item::Record(Record { slot: slot.name, at: slot.own, time_ms: 0, cut_ms: 0, body }).put(unsent);
        if unsent.len() >= CHUNK_BYTES { self.send(&slot.primary) } else { Ok(()) }
    }

    /// The same without a body of the source.
    pub fn write(
        &mut self,
        slot: &mut Slot,
        operations: Vec<Operation>,
        head: Option<Head>,
    ) -> Result<(), String> {
        self.append(slot, &encode(Origin::SERVER, &[]), operations, head)
    }

    /// The operations that delete all that a slot has staged.
    pub fn unstage(&self, slot: &Slot) -> Vec<Operation> {
        let rows = slot.head.and_then(|head| head.staged).map_or(0, |staged| staged.rows);
        self.nodes.delete_rows(slot.name, STAGED..STAGED + rows)
    }

    /// Deletes all hidden rows of a slot, in a record with this origin.
    pub fn forget(&mut self, slot: &mut Slot, origin: Origin) -> Result<(), String> {
        let held = std::mem::take(&mut slot.held);
        let deletions =
            [self.unstage(slot), self.nodes.replace_held(slot.name, &held, &Held::default())].concat();
        self.append(slot, &encode(origin, &[]), deletions, None)
    }

    fn send(&mut self, node: &str) -> Result<(), String> {
        let Some(records) = self.unsent.remove(node) else { return Ok(()) };
        match self.nodes.site.ask(node, StandbyRequest::Write, &records)?.0 {
            Response::NeedsCopy(table, slot) => {
                self.nodes.note_unfit((table, slot));
                Err(format!("slot {} of table {} lacks a value that its source has changed", slot.0, table.0))
            }
            _ => Ok(()),
        }
    }

    pub fn finish(mut self) -> Result<(), String> {
        Vec::from_iter(self.unsent.keys().cloned()).iter().try_for_each(|node| self.send(node))
    }
}
