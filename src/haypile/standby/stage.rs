//! Reads the source's records up to a cut, and writes them into the hidden rows of their slots.

use super::rows::{Head, Held, STAGED, Staged};
use super::site::Site;
use super::slots::{Nodes, Own, Slot, Writer};
use crate::cluster_backup::cut::{Cut, NodeAtCut, RETRY_AFTER};
use crate::cluster_backup::nodes::{Failure, in_parallel};
use crate::cluster_backup::records::Path;
use bytes::Bytes;
use haypile_base::limits::cluster_backup::STALL_MAX;
use haypile_base::limits::standby::{BATCH_BYTES, FLUSHED_SLOT_MAX_BYTES};
use haypile_base::slot::set::{self, TableSlots};
use haypile_control::cluster_backup::blocks;
use haypile_control::cluster_backup::items::{Item, Record};
use haypile_control::cluster_backup::messages::StandbyRequest;
use haypile_frontend::conn::{prepared_operations, prepared_slots};
use haypile_replication::protocol::position::{Position, SlotName};
use haypile_storage::store::effects::{BodyReader, Operation, Origin, SlotWide, encode};
use haypile_storage::store::row::STRING_INLINE_MAX_BYTES;
use haypile_storage::store::transaction_records::{
    DECISION, is_marker, is_of_transaction, is_record, parse_name,
};
use haypile_storage::store::tx::{Change, Effect};
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::Instant;

/// A round that has staged so much waits for a node of the source that fails, instead of beginning again.
const WORTH_WAITING_BYTES: u64 = 16 << 20;
const UNREADABLE: &str = "a prepare record of the source cannot be read";

pub struct Round<'r> {
    pub number: u64,
    /// The id of the standby.
    pub standby: &'r str,
    pub source: &'r Site,
    pub cut: &'r Cut,
    /// Where the source's logs ended at the last round.
    pub before: &'r BTreeMap<String, NodeAtCut>,
}

/// A slot on its way to the cut.
struct Staging<'s> {
    slot: &'s mut Slot,
    path: Path,
    target: Position,
    /// What it will hold, once that differs.
    held: Option<Held>,
    /// Records that are not written yet.
    items: Vec<u8>,
    is_flushed: bool,
}

/// Some slots, which one thread stages.
struct Part<'s> {
    slots: FxHashMap<SlotName, Staging<'s>>,
    unwritten_bytes: usize,
}

/// Returns the slots that the logs do not bring to the cut. Those that are `missing` already are left out.
pub fn run(own: &mut Own, round: &Round<'_>, missing: &TableSlots) -> Result<TableSlots, String> {
    let (nodes, cut) = (&own.nodes, round.cut);
    let targets: FxHashMap<SlotName, Position> =
        cut.settings.slots().zip(cut.positions.iter().copied()).collect();
    let mut all = Part { slots: FxHashMap::default(), unwritten_bytes: 0 };
    for slot in own.slots.values_mut() {
        let (name, from) = (slot.name, slot.head.unwrap_or_default().at);
        let is_left_out = slot.head.is_none() && set::holds(missing, name.0, name.1);
        if let Some(&target) = targets.get(&name).filter(|_| !is_left_out) {
            let staging = Staging {
                slot,
                path: Path::new(from),
                target,
                held: None,
                items: Vec::new(),
                is_flushed: false,
            };
            all.slots.insert(name, staging);
        }
    }
    // The primaries come first, because their logs are the least likely to have records that were dropped.
    let parts = Vec::from_iter(cut.nodes.iter().map(|(id, at)| {
        let slots =
            all.slots.extract_if(|(table, slot), _| set::holds(&at.served.0, *table, *slot)).collect();
        (id, Part { slots, unwritten_bytes: 0 })
    }));
    for (part, read) in in_parallel(parts, |(id, mut part)| {
        let read = part.read(nodes, round, id);
        (part, read)
    }) {
        all.slots.extend(part.slots);
        all.unwritten_bytes += part.unwritten_bytes;
        if let Err(Failure::Other(why)) = read {
            return Err(why);
        }
    }
    all.read_others(nodes, round)?;
    let (mut writer, mut lacking) = (nodes.writer(), Vec::new());
    for (name, staging) in all.slots {
        lacking.extend((!staging.finish(&mut writer, round)?).then_some(name));
    }
    writer.finish().map(|()| set::of(lacking))
}

impl Part<'_> {
    fn behind(&self) -> impl Iterator<Item = (SlotName, Position)> {
        let behind = self.slots.iter().filter(|(_, of)| of.path.end().index < of.target.index);
        behind.map(|(name, of)| (*name, of.path.end()))
    }

    /// A slot that has moved has its records in several logs. Fails if a node that may have some does not answer.
    fn read_others(&mut self, nodes: &Nodes, round: &Round<'_>) -> Result<(), String> {
        let mut failing_since = None;
        while self.behind().next().is_some() {
            let (before, mut failure) = (Vec::from_iter(self.behind()), None);
            for id in round.cut.nodes.keys() {
                match self.read(nodes, round, id) {
                    Ok(()) => {}
                    Err(Failure::Node(why)) => failure = Some(why),
                    Err(Failure::Other(why)) => return Err(why),
                }
            }
            if self.behind().eq(before) {
                let Some(why) = failure else { break };
                let staged: u64 =
                    self.slots.values().filter_map(|of| Some(of.slot.head?.staged?.bytes)).sum();
                if staged < WORTH_WAITING_BYTES
                    || failing_since.get_or_insert_with(Instant::now).elapsed() > STALL_MAX
                {
                    return Err(format!("the source: {why}"));
                }
                sleep(RETRY_AFTER);
            }
        }
        Ok(())
    }

    /// Reads from one node's logs what the slots still lack.
    fn read(&mut self, nodes: &Nodes, round: &Round<'_>, id: &str) -> Result<(), Failure> {
        let mut payload = Vec::new();
        self.behind().for_each(|(slot, at)| Item::Slot(slot, at).put(&mut payload));
        if payload.is_empty() {
            return Ok(());
        }
        let before = round.before.get(id).map(|at| &at.logs);
        let known = before.into_iter().flat_map(|logs| &logs.terms);
        let mut terms: FxHashMap<SlotName, u64> =
            known.flat_map(|(term, of)| set::each(&of.0).map(|name| (name, *term))).collect();
        let (after, upto) =
            (before.map(|logs| logs.ends.clone()).unwrap_or_default(), round.cut.nodes[id].logs.ends.clone());
        let request = StandbyRequest::ReadLogs { standby: round.standby.into(), after, upto };
        let mut read = round.source.read(id, request, &payload).map_err(Failure::Node)?;
        while let Some(item) = read.next_item().map_err(Failure::Node)? {
            match item {
                Item::Record(record) => {
                    let term_before = terms.insert(record.slot, record.at.term);
                    if let Some(staging) = self.slots.get_mut(&record.slot) {
                        self.unwritten_bytes += staging.take(record, term_before)?;
                    }
                }
                Item::Copied(slot, at) => drop(terms.insert(slot, at.term)),
                Item::Gap => terms.clear(),
                Item::Entry(..) | Item::Slot(..) | Item::Damaged => {
                    return Err(Failure::Node(read.unexpected()));
                }
            }
            if self.unwritten_bytes >= BATCH_BYTES {
                let (mut writer, unwritten) = (nodes.writer(), self.slots.values_mut());
                unwritten
                    .filter(|of| !of.items.is_empty())
                    .try_for_each(|of| of.write(&mut writer, round.number))?;
                writer.finish()?;
                self.unwritten_bytes = 0;
            }
        }
        Ok(())
    }
}

impl Staging<'_> {
    fn held(&self) -> &Held {
        self.held.as_ref().unwrap_or(&self.slot.held)
    }

    fn held_mut(&mut self) -> &mut Held {
        self.held.get_or_insert_with(|| self.slot.held.clone())
    }

    /// Returns how many bytes it has added.
    fn take(&mut self, Record { at, body, .. }: Record, term_before: Option<u64>) -> Result<usize, String> {
        if at.is_after(self.target) || !self.path.extend(at, term_before) {
            return Ok(0);
        }
        let reader = BodyReader::new(body.clone()).map_err(|error| error.to_string())?;
        let (origin, mut operations) = (reader.origin(), Vec::new());
        let (mut count, mut is_finished_already) = (0, false);
        for operation in reader {
            count += 1;
            match operation.map_err(|error| error.to_string())? {
                Operation::Effect(effect) if is_record(&effect.name) && !is_marker(&effect.name) => {
                    is_finished_already |= self.take_hidden(effect);
                }
                Operation::Effect(effect) | Operation::Patch(effect)
                    if self.held().skips(&effect.name, at) => {}
                operation => {
                    if matches!(operation, Operation::SlotWide(SlotWide::Flush { .. })) {
                        (self.held, self.is_flushed) = (Some(Held::default()), true);
                    }
                    operations.push(operation);
                }
            }
        }
        if is_finished_already {
            operations.retain(|operation| matches!(operation, Operation::Effect(of) if is_marker(&of.name)));
        }
        Ok(match operations.len() {
            0 => 0,
            kept if kept == count => self.add(body),
            _ => self.add(encode(origin, &operations).into()),
        })
    }

    /// Returns whether it ends a transaction that an earlier round has finished.
    fn take_hidden(&mut self, Effect { name, change, .. }: Effect) -> bool {
        if !is_of_transaction(&name) || parse_name(&name).is_some_and(|(_, part)| part >= DECISION) {
            return false;
        }
        match change {
            Change::Put(row) => drop(self.held_mut().prepared.insert(Bytes::copy_from_slice(&name), row)),
            _ => return self.held_mut().prepared.remove(&name[..]).is_none(),
        }
        false
    }

    fn add(&mut self, body: Bytes) -> usize {
        let before = self.items.len();
        let (slot, at) = (self.slot.name, Position::default());
        Item::Record(Record { slot, at, time_ms: 0, cut_ms: 0, body }).put(&mut self.items);
        self.items.len() - before
    }

    fn write(&mut self, writer: &mut Writer<'_>, round: u64) -> Result<(), String> {
        let (head, items) = (self.slot.head.unwrap_or_default(), std::mem::take(&mut self.items));
        let before = head.staged.unwrap_or_default();
        let block = if items.is_empty() { Vec::new() } else { blocks::pack((0, 0), &items) };
        let rows = writer.nodes.put_rows(
            self.slot.name,
            STAGED + before.rows,
            block.chunks(STRING_INLINE_MAX_BYTES),
        );
        let (all_rows, bytes) = (before.rows + rows.len() as u64, before.bytes + items.len() as u64);
        let staged = Staged { round, to: self.path.end(), rows: all_rows, bytes, applied: 0 };
        writer.write(self.slot, rows, Some(Head { staged: Some(staged), ..head }))
    }

    /// Adds the effects of the prepare records that are decided at the cut, so that no reader sees half a transaction.
    fn finish_transactions(&mut self, cut: &Cut) -> Result<(), String> {
        let (table, slot) = self.slot.name;
        let rows = |held: &Held| {
            held.prepared.iter().map(|(name, row)| (table, slot, name.clone(), row.clone())).collect()
        };
        let (committed, open): (Vec<_>, Vec<_>) =
            Vec::into_iter(rows(self.held())).partition(|(_, _, name, _)| {
                parse_name(name).is_some_and(|(id, _)| cut.transactions.committed.contains(&id))
            });
        if prepared_slots(open)
            .ok_or(UNREADABLE)?
            .iter()
            .any(|[_, home]| set::holds(&cut.missing.0, home.0, home.1))
        {
            return Err("the source does not serve a slot in which a transaction is decided".into());
        }
        // Each has a record of its own, which bounds the patches in it.
        for rows in
            committed.chunk_by(|a, b| parse_name(&a.2).map(|of| of.0) == parse_name(&b.2).map(|of| of.0))
        {
            self.add(
                encode(Origin::TRANSACTION, &prepared_operations(rows.to_vec()).ok_or(UNREADABLE)?).into(),
            );
            rows.iter().for_each(|(_, _, name, _)| drop(self.held_mut().prepared.remove(name)));
        }
        Ok(())
    }

    /// Writes the rest. False if the slot must be copied instead.
    fn finish(mut self, writer: &mut Writer<'_>, round: &Round<'_>) -> Result<bool, String> {
        let head = self.slot.head.unwrap_or_default();
        let bytes = head.staged.map_or(0, |staged| staged.bytes) + self.items.len() as u64;
        let has_other_history = self.held().fetched_at.is_some_and(|at| !self.path.has(at));
        if self.path.end() != self.target
            || has_other_history
            || self.is_flushed && bytes > FLUSHED_SLOT_MAX_BYTES
        {
            return Ok(false);
        }
        if self.held().fetched_at.is_some() {
            let held = self.held_mut();
            (held.differing, held.fetched_at) = Default::default();
        }
        if !self.held().prepared.is_empty() && !self.held().must_fetch() {
            self.finish_transactions(round.cut)?;
        }
        if let Some(held) = self.held.take().filter(|held| *held != self.slot.held) {
            self.add(
                encode(Origin::SERVER, &writer.nodes.replace_held(self.slot.name, &self.slot.held, &held))
                    .into(),
            );
            self.slot.held = held;
        }
        if self.target != head.at || !self.items.is_empty() {
            self.write(writer, round.number)?;
        }
        Ok(true)
    }
}
