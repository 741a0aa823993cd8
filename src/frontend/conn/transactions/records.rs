//! The values of prepare records and decisions. `src/storage/store/FORMAT.md` has their layout.

use super::messages::TableSlot;
use super::wire::{Wire, wire_struct};
use bytes::Bytes;
use haypile_base::slot::{Slot, TableId};
use haypile_engine::scheduler::messages::ShardWork;
use haypile_storage::store::effects::Operation;
use haypile_storage::store::row::{Body, Row, STRING_INLINE_MAX_BYTES};
use haypile_storage::store::transaction_records::{DECISION, is_of_transaction, parse_name};
use haypile_storage::store::tx::{Change, Effect};
use std::collections::BTreeMap;

const FORMAT: u64 = 1;

/// What a transaction will do to one slot, if its home slot has a decision.
#[derive(Debug, PartialEq)]
pub(crate) struct PrepareRecord {
    pub home: TableSlot,
    /// A patch is stored without its effect. So once it is decoded, it needs its base: see `patches::resolve`.
    pub work: ShardWork,
}

wire_struct!(PrepareRecord { home, work });

/// A prepare record that is stored.
#[derive(Debug, PartialEq)]
pub(crate) struct Prepared {
    pub at: TableSlot,
    pub record: PrepareRecord,
    /// The names of the hidden rows that store the record.
    pub names: Vec<Bytes>,
}

/// A transaction has committed. Its decision is needed while one of the slots in `prepared` has a prepare record of it.
#[derive(Debug, PartialEq)]
pub(crate) struct Decision {
    pub id: u64,
    pub home: TableSlot,
    pub prepared: Vec<TableSlot>,
    /// The names of the hidden rows that store the decision.
    pub names: Vec<Bytes>,
}

/// The effects that store a value in a slot, and the names of their rows. `name` gets the index of a row.
pub(crate) fn store(
    (table, slot): TableSlot,
    value: &impl Wire,
    mut name: impl FnMut(u16) -> Bytes,
) -> (Vec<Effect>, Vec<Bytes>) {
    let mut encoded = Vec::new();
    FORMAT.put(&mut encoded);
    value.put(&mut encoded);
    let row = |(part, value): (u16, &[u8])| {
        let (name, change) = (name(part), Change::Put(Row::string(Bytes::copy_from_slice(value))));
        (Effect { table, slot, name: name.clone().into(), change, existed: Some(false) }, name)
    };
    (0..).zip(encoded.chunks(STRING_INLINE_MAX_BYTES)).map(row).unzip()
}

/// The effects that delete a record.
pub(crate) fn delete((table, slot): TableSlot, names: &[Bytes]) -> impl Iterator<Item = Effect> {
    let change = Change::Delete;
    names.iter().map(move |name| Effect {
        table,
        slot,
        name: name.clone().into(),
        change: change.clone(),
        existed: Some(true),
    })
}

/// The records of some slots.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Stored {
    /// By the id of the transaction.
    pub prepared: BTreeMap<u64, Vec<Prepared>>,
    pub decisions: Vec<Decision>,
}

/// Puts records together from their rows, which are in the order of their names within each slot. None if one cannot be
/// decoded.
pub(crate) fn decode(rows: Vec<(TableId, Slot, Bytes, Row)>) -> Option<Stored> {
    let mut values: BTreeMap<_, (Vec<u8>, Vec<Bytes>)> = BTreeMap::new();
    for (table, slot, name, row) in rows.into_iter().filter(|(.., name, _)| is_of_transaction(name)) {
        let ((id, part), Body::Inline(bytes)) = (parse_name(&name)?, &row.body) else { return None };
        let (value, names) = values.entry(((table, slot), id, part >= DECISION)).or_default();
        value.extend_from_slice(bytes);
        names.push(name);
    }
    let mut stored = Stored::default();
    for ((at, id, is_decision), (value, names)) in values {
        let value = &mut Bytes::from(value);
        u64::take(value).filter(|format| *format == FORMAT)?;
        match is_decision {
            true => stored.decisions.push(Decision { id, home: at, prepared: Wire::take(value)?, names }),
            false => stored.prepared.entry(id).or_default().push(Prepared {
                at,
                record: Wire::take(value)?,
                names,
            }),
        }
    }
    Some(stored)
}

/// The effects that are prepared and decided, given the records of all slots of a cluster at one instant. See `decode`.
/// Also None if one is stored as a patch, which needs the data.
pub fn committed_effects(rows: Vec<(TableId, Slot, Bytes, Row)>) -> Option<Vec<Effect>> {
    let whole = |operation| if let Operation::Effect(effect) = operation { Some(effect) } else { None };
    committed_operations(rows)?.into_iter().map(whole).collect()
}

/// Internal: like `committed_effects`, with patches in place of some effects.
#[doc(hidden)]
pub fn committed_operations(rows: Vec<(TableId, Slot, Bytes, Row)>) -> Option<Vec<Operation>> {
    let Stored { mut prepared, decisions } = decode(rows)?;
    let decided = decisions.iter().filter_map(|decision| prepared.remove(&decision.id));
    Some(decided.flatten().flat_map(|prepared| prepared.record.work.operations).collect())
}

/// Internal: the operations of the prepare records among these rows.
#[doc(hidden)]
pub fn prepared_operations(rows: Vec<(TableId, Slot, Bytes, Row)>) -> Option<Vec<Operation>> {
    let prepared = decode(rows)?.prepared.into_values().flatten();
    Some(prepared.flat_map(|prepared| prepared.record.work.operations).collect())
}

/// Internal: for each prepare record among these rows, its slot and the one that would have its decision.
#[doc(hidden)]
pub fn prepared_slots(rows: Vec<(TableId, Slot, Bytes, Row)>) -> Option<Vec<[(TableId, Slot); 2]>> {
    let prepared = decode(rows)?.prepared.into_values().flatten();
    Some(prepared.map(|prepared| [prepared.at, prepared.record.home]).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_base::slot::SlotHash;
    use haypile_storage::store::effects::Origin;
    use haypile_storage::store::transaction_records::{PREPARE, RecordNames};

    const HASH: SlotHash = SlotHash::Crc32 { slots: 8 };
    const AT: TableSlot = (TableId(2), Slot(5));

    fn decoded(effects: Vec<Effect>) -> Option<Stored> {
        let row = |effect: Effect| match effect.change {
            Change::Put(row) => (effect.table, effect.slot, effect.name.to_bytes(), row),
            _ => unreachable!("records are rows"),
        };
        decode(effects.into_iter().map(row).collect())
    }

    fn record(home: Slot, operations: Vec<Operation>) -> PrepareRecord {
        PrepareRecord { home: (TableId(0), home), work: ShardWork { origin: Origin::SCRIPT, operations } }
    }

    fn put(value: Vec<u8>) -> Effect {
        let change = Change::Put(Row::string(value));
        Effect { table: AT.0, slot: AT.1, name: "k".into(), change, existed: None }
    }

    #[test]
    fn a_patch_is_stored_in_place_of_its_effect() {
        let (mut names, patch) = (RecordNames::default(), Operation::Patch(put(vec![1; 20])));
        let both = record(Slot(1), vec![Operation::Effect(put(vec![7; 60_000])), patch.clone()]);
        let (rows, _) = store(AT, &both, |part| names.name(HASH, AT.1, 9, PREPARE + part));
        assert_eq!(decoded(rows).unwrap().prepared[&9][0].record, record(Slot(1), vec![patch]));
    }

    #[test]
    fn records_that_are_longer_than_a_row_come_back_whole() {
        let mut names = RecordNames::default();
        let record = record(Slot(1), vec![Operation::Effect(put(vec![7; 60_000])); 3]);
        let slots = vec![(TableId(300), Slot(1000)); 20_000];
        let (mut rows, of_prepare) = store(AT, &record, |part| names.name(HASH, AT.1, 9, PREPARE + part));
        let (more, of_decision) = store(AT, &slots, |part| names.name(HASH, AT.1, 9, DECISION + part));
        assert_eq!((rows.len(), more.len()), (3, 2));
        assert_eq!(decoded(rows[..2].to_vec()), None);
        rows.extend(more);
        let prepared = [(9, vec![Prepared { at: AT, record, names: of_prepare }])].into();
        let decisions = vec![Decision { id: 9, home: AT, prepared: slots, names: of_decision }];
        assert_eq!(decoded(rows), Some(Stored { prepared, decisions }));
    }

    #[test]
    fn the_format_never_changes() {
        let effect =
            Effect { table: AT.0, slot: AT.1, name: "k".into(), change: Change::Delete, existed: None };
        let record = record(Slot(300), vec![Operation::Effect(effect)]);
        let value = |rows: Vec<Effect>| rows[0].change.clone();
        let stored = |bytes: &[u8]| Change::Put(Row::string(bytes.to_vec()));
        let prepare = b"\x01\x00\xac\x02\x06\x07\x01\x05\x02\x02\x05\x01k";
        assert_eq!(value(store(AT, &record, |_| Bytes::new()).0), stored(prepare));
        assert_eq!(value(store(AT, &vec![AT], |_| Bytes::new()).0), stored(b"\x01\x01\x02\x05"));
    }
}
