//! Logs the records that a decided round has staged, while no client can read their keys.

use super::rows::{Head, STAGED, Staged};
use super::slots::{MOVED, Nodes, Own, ROWS_AT_ONCE, Slot, Writer, by_primary};
use crate::cluster_backup::nodes::in_parallel;
use bytes::{Bytes, BytesMut};
use haypile_base::knobs::Knob;
use haypile_base::limits::standby::LATCHED_BY_KEY_MAX_BYTES;
use haypile_base::slot::assignment::Peer;
use haypile_base::sometimes;
use haypile_control::cluster_backup::blocks;
use haypile_control::cluster_backup::items::{Item, Items, put_entry};
use haypile_control::cluster_backup::messages::StandbyRequest;
use haypile_replication::protocol::position::{Position, SlotName};
use haypile_storage::store::effects::{BodyReader, Operation, Origin, encode, outline};
use haypile_storage::store::transaction_records::is_record;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

/// The records that one slot has staged.
struct Records<'s> {
    slot: &'s mut Slot,
    staged: Staged,
    bodies: VecDeque<Bytes>,
    /// The rows up to this number are read, and this is the incomplete block at their end.
    read_rows: u64,
    rest: BytesMut,
}

/// The slots of one primary.
struct OfNode<'s> {
    id: Arc<str>,
    slots: Vec<Records<'s>>,
    /// The payload of the request for latches. None: all shards.
    keys: Option<Vec<u8>>,
}

/// Applies the round that is decided, and discards what other rounds have staged. The latches stay until `Own::release`,
/// since only the caller knows whether all slots are at one moment now.
pub fn run(own: &mut Own, round: u64) -> Result<(), String> {
    let staged = |slot: &Slot| slot.head.and_then(|head| head.staged);
    own.write_each(
        |slot| staged(slot).is_some_and(|of| of.round != round),
        |writer, slot| writer.write(slot, writer.unstage(slot), slot.head.map(|head| Head::at(head.at))),
    )?;
    let (nodes, slots) = (&own.nodes, own.slots.values_mut().filter(|slot| staged(slot).is_some()));
    let all = in_parallel(by_primary(slots), |(id, slots)| OfNode::read(nodes, id, slots));
    let mut all = all.into_iter().collect::<Result<Vec<_>, _>>()?;
    // Distributed transactions wait for latches in this order too, so there is no deadlock.
    all.sort_by_cached_key(|of| nodes.site.addresses.get(&*of.id).and_then(|address| Peer::parse(address)));
    for OfNode { id, keys, .. } in
        all.iter().filter(|of| of.keys.as_ref().is_none_or(|keys| !keys.is_empty()))
    {
        let request = StandbyRequest::Latch { round, shards: keys.is_none() };
        nodes.site.ask(id, request, keys.as_deref().unwrap_or_default())?;
    }
    let applied = in_parallel(all, |of| {
        let mut writer = nodes.writer();
        of.slots.into_iter().try_for_each(|records| records.apply(&mut writer))?;
        writer.finish()
    });
    applied.into_iter().collect()
}

impl<'s> OfNode<'s> {
    /// Reads all records at once, if they are few.
    fn read(nodes: &Nodes, id: Arc<str>, slots: Vec<&'s mut Slot>) -> Result<OfNode<'s>, String> {
        let records = |slot: &'s mut Slot| {
            let staged = slot.head.and_then(|head| head.staged).expect("only such slots are applied");
            Records { slot, staged, bodies: VecDeque::new(), read_rows: 0, rest: BytesMut::new() }
        };
        let mut slots: Vec<Records<'s>> = slots.into_iter().map(records).collect();
        let bytes: u64 = slots.iter().map(|of| of.staged.bytes).sum();
        if bytes > Knob::StandbyLatchedBytes.lower(LATCHED_BY_KEY_MAX_BYTES as usize) as u64 {
            return Ok(OfNode { id, slots, keys: None });
        }
        let wanted = slots
            .iter()
            .filter(|of| of.staged.rows > 0)
            .map(|of| (of.slot.name, STAGED..STAGED + of.staged.rows));
        let (mut rows, mut keys) = (nodes.read_rows(&id, wanted)?, Vec::new());
        for of in &mut slots {
            let own =
                if of.staged.rows > 0 { rows.remove(&of.slot.name).ok_or(MOVED)?.1 } else { Vec::new() };
            of.take(nodes, own, of.staged.rows)?;
            if !put_keys(of.slot.name, &of.bodies, &mut keys)? {
                return Ok(OfNode { id, slots, keys: None });
            }
        }
        Ok(OfNode { id, slots, keys: Some(keys) })
    }
}

/// False if a record concerns the whole slot.
fn put_keys(slot: SlotName, bodies: &VecDeque<Bytes>, out: &mut Vec<u8>) -> Result<bool, String> {
    let mut last = None;
    for body in bodies {
        for operation in BodyReader::new(body.clone()).map_err(|error| error.to_string())? {
            let (Operation::Effect(effect) | Operation::Patch(effect)) =
                operation.map_err(|error| error.to_string())?
            else {
                return Ok(false);
            };
            if !is_record(&effect.name) && last.as_ref() != Some(&effect.name) {
                if last.is_none() {
                    Item::Slot(slot, Position::default()).put(out);
                }
                put_entry(out, false, &effect.name, None);
                last = Some(effect.name);
            }
        }
    }
    Ok(true)
}

impl Records<'_> {
    fn damaged(&self, nodes: &Nodes) -> String {
        nodes.note_unfit(self.slot.name);
        format!("what slot {} of table {} has staged cannot be read", self.slot.name.1.0, self.slot.name.0.0)
    }

    /// Takes the next rows, of which there must be so many.
    fn take(&mut self, nodes: &Nodes, rows: Vec<Bytes>, count: u64) -> Result<(), String> {
        if rows.len() as u64 != count {
            return Err(self.damaged(nodes));
        }
        self.read_rows += count;
        rows.iter().for_each(|row| self.rest.extend_from_slice(row));
        while let Some(items) = blocks::unpack((0, 0), &mut self.rest)? {
            for item in Items(items) {
                let Item::Record(record) = item? else { return Err(self.damaged(nodes)) };
                self.bodies.push_back(record.body);
            }
        }
        Ok(())
    }

    fn rows(&self, nodes: &Nodes, numbers: Range<u64>) -> Result<Vec<Bytes>, String> {
        let wanted = [(self.slot.name, STAGED + numbers.start..STAGED + numbers.end)];
        Ok(nodes.read_rows(&self.slot.primary, wanted)?.remove(&self.slot.name).ok_or(MOVED)?.1)
    }

    fn next(&mut self, nodes: &Nodes) -> Result<Option<Bytes>, String> {
        while self.bodies.is_empty() && self.read_rows < self.staged.rows {
            let count = ROWS_AT_ONCE.min(self.staged.rows - self.read_rows);
            self.take(nodes, self.rows(nodes, self.read_rows..self.read_rows + count)?, count)?;
        }
        if self.bodies.is_empty() && !self.rest.is_empty() {
            Err(self.damaged(nodes))
        } else {
            Ok(self.bodies.pop_front())
        }
    }

    fn apply(mut self, writer: &mut Writer<'_>) -> Result<(), String> {
        let (nodes, head, mut staged) = (writer.nodes, self.slot.head.unwrap_or_default(), self.staged);
        sometimes!(StandbyRoundResumed, staged.applied > 0);
        for _ in 0..staged.applied {
            self.next(nodes)?.ok_or_else(|| self.damaged(nodes))?;
        }
        let mut body = self.next(nodes)?.unwrap_or_else(|| encode(Origin::SERVER, &[]).into());
        while let Some(next) = self.next(nodes)? {
            // Emptying the slot deletes its hidden rows too.
            let is_flush = outline(&body).map_err(|error| error.to_string())?.slot_wide;
            let rows = if is_flush { self.rows(nodes, 0..staged.rows)? } else { Vec::new() };
            let kept = nodes.put_rows(self.slot.name, STAGED, rows.iter().map(|row| &row[..]));
            staged.applied += 1;
            writer.append(self.slot, &body, kept, Some(Head { staged: Some(staged), ..head }))?;
            body = next;
        }
        writer.append(self.slot, &body, writer.unstage(self.slot), Some(Head::at(staged.to)))
    }
}
