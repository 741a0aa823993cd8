//! The JSON form of records and copied slots.
//!
//! The same whether a record comes from a data directory or a running node; FORMAT.md describes it. Pure
//! functions. Must not know where records come from.

use bytes::Bytes;
use haypile_base::slot::ShardId;
use haypile_commands::types::zset::{elements_of_page, pending_page, row_without_pages, without_pages};
use haypile_engine::scheduler::messages::SlotPosition;
use haypile_engine::scheduler::replicated_body::NO_SLOT;
use haypile_replication::archive::fetch;
use haypile_replication::protocol::position::SlotName;
use haypile_storage::binlog::{Lsn, Touch, Txn};
use haypile_storage::store::effects::{BodyError, BodyReader, Operation, SlotWide};
use haypile_storage::store::row::{Body, Extra, PAGE_TAG, Row};
use haypile_storage::store::transaction_records::is_record;
use haypile_storage::store::tx::{Change, Effect};
use haypile_storage::store::{Entry, EntryParts, patch};
use serde_json::{Map, Value, json};

const BAD_PAGE: &str = "a page of a sorted set cannot be read";

/// A record to be printed.
pub struct Shown<'r> {
    /// The log that holds the record, and its LSN there.
    pub shard: ShardId,
    pub lsn: Lsn,
    /// Milliseconds since the epoch.
    pub time_ms: u64,
    pub touches: &'r [Touch],
    pub body: Bytes,
    /// Facts that only the log itself has; None for a record received from a node.
    pub frame: Option<Frame<'r>>,
}

/// How a record is stored in its log.
pub struct Frame<'r> {
    pub term: u64,
    /// LSN of its first frame, if it consists of several.
    pub first: Lsn,
    pub txn: Option<&'r Txn>,
}

/// A record as JSON. At most `value_bytes` bytes of each value are shown.
///
/// # Errors
/// The body cannot be read.
pub fn record(shown: &Shown<'_>, value_bytes: usize) -> Result<Value, BodyError> {
    let body = BodyReader::new(shown.body.clone())?;
    let from = body.origin();
    let all = without_pages(from, body.collect::<Result<_, _>>()?).map_err(|_| BodyError(BAD_PAGE))?;
    let mut operations = Vec::new();
    for operation in all {
        match operation {
            // A replica's copy of a record that its log has as well.
            Operation::Effect(effect) if effect.slot == NO_SLOT => {}
            Operation::Effect(effect) if is_record(&effect.name) => {}
            operation => operations.push(operation_json(&operation, value_bytes)),
        }
    }
    let touches = shown.touches.iter().map(|touch| {
        json!({"table": touch.table.0, "slot": touch.slot.0, "index": touch.index, "term": touch.term})
    });
    let mut line = json!({
        "shard": shown.shard.0,
        "lsn": shown.lsn.0,
        "time": fetch::shown(shown.time_ms),
        "time_ms": shown.time_ms,
        "from": origin(from.0),
        "touches": touches.collect::<Vec<_>>(),
        "operations": operations,
    });
    if let Some(frame) = &shown.frame {
        frame_json(&mut line, shown.lsn, frame);
    }
    Ok(line)
}

fn frame_json(line: &mut Value, lsn: Lsn, frame: &Frame<'_>) {
    line["term"] = json!(frame.term);
    if frame.first != lsn {
        line["first_lsn"] = json!(frame.first.0);
    }
    match frame.txn {
        Some(Txn::Whole { participants }) => {
            let shards = participants.iter().map(|of| json!({"shard": of.shard.0, "part": of.number}));
            line["whole"] = shards.collect();
        }
        Some(Txn::Part { home, home_lsn, number }) => {
            line["part"] = json!({"home": home.0, "home_lsn": home_lsn.0, "number": number});
        }
        None => {}
    }
}

/// The copy of a slot begins, and replaces everything printed about the slot before.
pub fn copy_begin((table, slot): SlotName) -> Value {
    json!({"copy": "begin", "table": table.0, "slot": slot.0})
}

/// The copy of a slot is complete.
pub fn copy_end(at: &SlotPosition) -> Value {
    json!({"copy": "end", "table": at.table.0, "slot": at.slot.0, "index": at.index, "term": at.term})
}

/// The lines for an entry of a copied slot: one, or for a page those of its members. Pending ones follow their row.
pub(super) fn copy_lines(
    slot: SlotName,
    entry: &Entry,
    value_bytes: usize,
) -> Result<Vec<Value>, &'static str> {
    let line = || entry.parts().map(|parts| copy_line(slot, parts, &entry.value, value_bytes));
    let (mut lines, name, page) = match entry.parts()? {
        EntryParts::Element { name, version, sub: [PAGE_TAG, ..] } => {
            (Vec::new(), name, Some((version, entry.value.clone())))
        }
        EntryParts::Element { name, .. } => (vec![line()?], name, None),
        EntryParts::Row { name, row } => (vec![line()?], name, pending_page(&row).map_err(|_| BAD_PAGE)?),
    };
    if let Some((version, page)) = page {
        for (sub, value) in elements_of_page(&page).map_err(|_| BAD_PAGE)? {
            lines.push(copy_line(
                slot,
                EntryParts::Element { name, version, sub: &sub },
                &value,
                value_bytes,
            ));
        }
    }
    Ok(lines)
}

/// A row or an element of a copied slot.
fn copy_line((table, slot): SlotName, parts: EntryParts<'_>, value: &[u8], value_bytes: usize) -> Value {
    let is_element = matches!(parts, EntryParts::Element { .. });
    let mut json = Map::new();
    json.insert("copy".into(), json!(if is_element { "element" } else { "row" }));
    json.insert("table".into(), json!(table.0));
    json.insert("slot".into(), json!(slot.0));
    match parts {
        EntryParts::Row { name, row } => {
            bytes_json(&mut json, "key", name, usize::MAX);
            row_json(&mut json, &row_without_pages(row), value_bytes);
        }
        EntryParts::Element { name, version, sub } => {
            bytes_json(&mut json, "key", name, usize::MAX);
            json.insert("version".into(), json!(version.0));
            bytes_json(&mut json, "element", sub, usize::MAX);
            bytes_json(&mut json, "value", value, value_bytes);
        }
    }
    Value::Object(json)
}

/// The name of a number in `store::effects::Origin`. A number without a name was written by a later version.
fn origin(number: u8) -> Value {
    const NAMES: [&str; 17] = [
        "string",
        "generic",
        "server",
        "expiry",
        "transaction",
        "script",
        "hash",
        "list",
        "set",
        "zset",
        "stream",
        "copy",
        "eviction",
        "json",
        "bloom",
        "unprepared",
        "large_value",
    ];
    NAMES.get(usize::from(number).wrapping_sub(1)).map_or(json!(number), |name| json!(name))
}

fn operation_json(operation: &Operation, value_bytes: usize) -> Value {
    match operation {
        Operation::Effect(effect) => {
            let mut json = Map::new();
            let what = match &effect.change {
                Change::Put(_) => "put",
                Change::Delete => "delete",
                Change::Element { value: Some(_), .. } => "put_element",
                Change::Element { value: None, .. } => "delete_element",
            };
            json.insert("op".into(), json!(what));
            json.insert("table".into(), json!(effect.table.0));
            json.insert("slot".into(), json!(effect.slot.0));
            bytes_json(&mut json, "key", &effect.name, usize::MAX);
            match &effect.change {
                Change::Put(row) => row_json(&mut json, row, value_bytes),
                Change::Delete => {}
                Change::Element { version, sub, value } => {
                    json.insert("version".into(), json!(version.0));
                    bytes_json(&mut json, "element", sub, usize::MAX);
                    if let Some(value) = value {
                        bytes_json(&mut json, "value", value, value_bytes);
                    }
                }
            }
            Value::Object(json)
        }
        Operation::Patch(effect) => patch_json(effect, value_bytes),
        Operation::SlotWide(SlotWide::Flush { table, slots }) => {
            let slots = slots.iter().map(|range| json!([range.first.0, range.last.0]));
            json!({"op": "flush", "table": table.0, "slots": slots.collect::<Vec<_>>()})
        }
        Operation::SlotWide(SlotWide::SwapTables { a, b, slots }) => {
            let slots = slots.iter().map(|range| json!([range.first.0, range.last.0]));
            json!({"op": "swap_tables", "a": a.0, "b": b.0, "slots": slots.collect::<Vec<_>>()})
        }
        Operation::SlotWide(SlotWide::Adopt { table, slot, adopted }) => json!({
            "op": "adopt", "table": table.0, "slot": slot.0, "index": adopted.index, "term": adopted.term,
        }),
    }
}

/// Whether the line of a record lacks a value.
pub fn has_patches(line: &Value) -> bool {
    line["operations"].as_array().is_some_and(|all| all.iter().any(|of| of.get("steps").is_some()))
}

/// A patch whose base was not seen: the fields of its effect, with steps in place of the value.
fn patch_json(effect: &Effect, value_bytes: usize) -> Value {
    let steps =
        patch::value(effect).and_then(patch::steps).expect("a body with a malformed patch is refused");
    let step_json = |patch::Step { inserted, copied }| {
        let mut json = Map::from_iter([("copy".into(), json!([copied.start, copied.end]))]);
        bytes_json(&mut json, "insert", inserted, value_bytes);
        Value::Object(json)
    };
    let mut json = operation_json(&Operation::Effect(patch::with_value(effect, Bytes::new())), value_bytes);
    json["op"] = json!(if matches!(effect.change, Change::Put(_)) { "patch" } else { "patch_element" });
    json["steps"] = steps.into_iter().map(step_json).collect();
    json.as_object_mut()
        .into_iter()
        .for_each(|fields| fields.retain(|name, _| name != "value" && name != "header"));
    json
}

fn row_json(json: &mut Map<String, Value>, row: &Row, value_bytes: usize) {
    json.insert("type".into(), json!(row.kind.name()));
    if let Some(expire_ms) = row.expire_ms {
        json.insert("expire_ms".into(), json!(expire_ms));
    }
    match &row.body {
        Body::Inline(value) => bytes_json(json, "value", value, value_bytes),
        Body::Pieces { version, len } => {
            json.insert("version".into(), json!(version.0));
            json.insert("length".into(), json!(len));
        }
        Body::Elements { version, count, extra } => {
            if let Extra::Header(header) = extra {
                bytes_json(json, "header", header, value_bytes);
            }
            json.insert("version".into(), json!(version.0));
            json.insert("count".into(), json!(count));
        }
    }
}

/// Adds bytes as text if they are UTF-8, else in hexadecimal as `<name>_hex`. If they are cut, also adds
/// their length.
fn bytes_json(json: &mut Map<String, Value>, name: &str, bytes: &[u8], most: usize) {
    let shown = &bytes[..bytes.len().min(most)];
    match std::str::from_utf8(shown) {
        Ok(text) => json.insert(name.into(), json!(text)),
        Err(_) => {
            let hex: String = shown.iter().map(|byte| format!("{byte:02x}")).collect();
            json.insert(format!("{name}_hex"), json!(hex))
        }
    };
    if shown.len() < bytes.len() {
        json.insert(format!("{name}_bytes"), json!(bytes.len()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_base::slot::{Slot, TableId};
    use haypile_storage::store::effects::{BodyWriter, Origin};
    use haypile_storage::store::row::Version;
    use haypile_storage::store::tx::Effect;

    fn copy_entry(slot: SlotName, entry: &Entry, value_bytes: usize) -> Result<Value, &'static str> {
        Ok(copy_line(slot, entry.parts()?, &entry.value, value_bytes))
    }

    fn put(name: &'static [u8], value: &'static [u8]) -> Effect {
        let change = Change::Put(Row::string(Bytes::from_static(value)));
        let (table, slot, name) = (TableId(3), Slot(7), Bytes::from_static(name));
        Effect { table, slot, name: name.into(), change, existed: None }
    }

    fn shown<'r>(touches: &'r [Touch], frame: Option<Frame<'r>>) -> Shown<'r> {
        let mut body = Vec::new();
        let effects = [put(b"name", b"value"), put(b"\xff", b"a long value")];
        BodyWriter::new(&mut body, Origin::STRING).effects(&effects);
        Shown { shard: ShardId(1), lsn: Lsn(9), time_ms: 1_000, touches, body: body.into(), frame }
    }

    #[test]
    fn a_record_looks_the_same_wherever_it_was_read() {
        let touches = [Touch { table: TableId(3), slot: Slot(7), index: 4, term: 1 << 50 }];
        let live = record(&shown(&touches, None), 6).expect("it is valid");
        let touch = json!({"table": 3, "slot": 7, "index": 4, "term": 1u64 << 50});
        let put =
            |key: &str, text: &str| json!({"op": "put", "table": 3, "slot": 7, key: text, "type": "string"});
        let (mut first, mut second) = (put("key", "name"), put("key_hex", "ff"));
        first["value"] = json!("value");
        (second["value"], second["value_bytes"]) = (json!("a long"), json!(12));
        let expected = json!({
            "shard": 1, "lsn": 9, "time": "1970-01-01T00:00:01.000Z", "time_ms": 1000, "from": "string",
            "touches": [touch], "operations": [first, second],
        });
        assert_eq!(live, expected);
        let frame = Frame { term: 2, first: Lsn(8), txn: None };
        let mut stored = record(&shown(&touches, Some(frame)), 6).expect("it is valid");
        let more = stored.as_object_mut().expect("a line is an object");
        assert_eq!((more.remove("term"), more.remove("first_lsn")), (Some(json!(2)), Some(json!(8))));
        assert_eq!(stored, live);
    }

    #[test]
    fn a_damaged_body_and_a_damaged_entry_are_told() {
        let mut damaged = shown(&[], None);
        damaged.body.truncate(damaged.body.len() - 1);
        assert!(record(&damaged, 9).is_err());
        let slot = (TableId(0), Slot(1));
        for element in [false, true] {
            let entry = Entry { element, key: Bytes::from_static(b"k"), value: Bytes::from_static(&[255]) };
            assert!(copy_entry(slot, &entry, 9).is_err());
        }
    }

    #[test]
    fn what_is_copied_is_named_as_in_a_record() {
        let slot = (TableId(0), Slot(1));
        let mut value = Vec::new();
        Row::string(Bytes::from_static(b"v")).encode_into(&mut value);
        let row = Entry { element: false, key: Bytes::from_static(b"name"), value: value.into() };
        let expected =
            json!({"copy": "row", "table": 0, "slot": 1, "key": "name", "type": "string", "value": "v"});
        assert_eq!(copy_entry(slot, &row, 9), Ok(expected));
        let key = [&[0, 1, b'n'][..], &Version(5).0.to_be_bytes(), b"sub"].concat();
        let element = Entry { element: true, key: key.into(), value: Bytes::from_static(b"v") };
        let expected = json!({
            "copy": "element", "table": 0, "slot": 1, "key": "n", "version": 5, "element": "sub", "value": "v",
        });
        assert_eq!(copy_entry(slot, &element, 9), Ok(expected));
    }
}
