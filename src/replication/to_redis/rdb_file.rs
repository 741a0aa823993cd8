//! Writes an RDB file from snapshots of all shards that were taken at one moment.
//!
//! Strings are not compressed. Collections are written element by element, in the types that every Redis
//! since 2.6 reads, unless the reader is known to be newer. Source of the format: rdb.c and rdb.h of Redis
//! 5.0 and 7.0.

use super::rdb_value::{put_key, put_short_string};
use super::rdb_writer::{AUX, RdbWriter, WriteChunk};
use super::source::{OneKey, reading};
use haypile_base::error::Stop;
use haypile_base::slot::{SlotHash, TableId};
use haypile_commands::types::dump::{self, Reader};
use haypile_engine::scheduler::messages::{ReplicationSnapshot, SlotPosition};
use haypile_storage::store::row::{Body, Kind, Row};
use haypile_storage::store::tx::{KeyRef, OwnChanges, Tx};
use haypile_storage::store::{Generation, Step, View};
use std::collections::BTreeSet;

const SELECT_DB: u8 = 254;
/// The name of the last AUX field of a file that lacks the expiry times of hash fields.
pub const NOTE_WITHOUT_TIMES: &[u8] = b"haypile-without-field-expiry";

/// What an RDB file is made of.
pub struct RdbContents {
    pub shards: Vec<ReplicationSnapshot>,
    pub hash: SlotHash,
    /// When the snapshots were taken.
    pub now_ms: u64,
    /// The libraries of functions, as FUNCTION DUMP has them; empty if there are none.
    pub functions: Vec<u8>,
    pub reader: Reader,
}

/// Called with the name and row of each collection that is not in its row.
pub type NoteLarge<'n> = dyn FnMut(TableId, &[u8], &Row) + 'n;

impl RdbContents {
    /// Writes the whole file. Reads from the disk for as long as that takes.
    ///
    /// # Errors
    /// A shard cannot be read, or the receiver of the file has gone.
    pub fn write<'g>(&self, note: &mut NoteLarge<'_>, output: &'g mut WriteChunk<'g>) -> Result<(), String> {
        self.write_to(note, RdbWriter::new(output)).map_err(|stop| match stop {
            Stop::Fault(why) => why,
            other => format!("{other:?}"),
        })
    }

    fn write_to(&self, note: &mut NoteLarge<'_>, mut out: RdbWriter<'_>) -> Result<(), Stop> {
        let version =
            self.reader.version().max(if self.functions.is_empty() { 0 } else { Reader::Redis7.version() });
        out.buffer().extend_from_slice(dump::header(version).as_bytes());
        let created_s = (self.now_ms / 1000).to_string();
        for (name, value) in [("redis-ver", "7.0.0"), ("redis-bits", "64"), ("ctime", &created_s)] {
            out.buffer().push(AUX);
            dump::put_text(out.buffer(), name.as_bytes());
            dump::put_text(out.buffer(), value.as_bytes());
        }
        let functions = self.functions.len().saturating_sub(dump::FOOTER_BYTES);
        out.buffer().extend_from_slice(&self.functions[..functions]);
        let with_data = self.shards.iter().flat_map(|snapshot| &snapshot.slots);
        let tables: BTreeSet<TableId> = with_data.map(|(at, _)| at.table).collect();
        let mut expiring = 0;
        for table in tables {
            let mut selected = false;
            for snapshot in &self.shards {
                snapshot.reader.with_snapshot(|view| {
                    for slot in snapshot.slots.iter().filter(|(at, _)| at.table == table) {
                        expiring += self.put_slot(view, slot, &mut selected, note, &mut out)?;
                    }
                    Ok::<(), Stop>(())
                })?;
            }
        }
        if expiring > 0 && !self.reader.knows_expiring_fields() {
            tracing::warn!(
                hashes = expiring,
                "a copy for a Redis before 7.4 lacks the expiry times of fields"
            );
            out.buffer().push(AUX);
            dump::put_text(out.buffer(), NOTE_WITHOUT_TIMES);
            dump::put_text(out.buffer(), b"");
        }
        out.end()
    }

    /// Returns the number of hashes whose fields may expire.
    fn put_slot(
        &self,
        view: &View<'_>,
        &(SlotPosition { table, slot, .. }, generation): &(SlotPosition, Generation),
        selected: &mut bool,
        note: &mut NoteLarge<'_>,
        out: &mut RdbWriter<'_>,
    ) -> Result<u64, Stop> {
        let mut rows = view.rows(generation, None);
        let scope = reading(table, self.hash, self.now_ms);
        let (mut changes, mut expiring) = (OwnChanges::default(), 0);
        while let Step::Item(item) = rows.next()? {
            let row = item.row()?;
            if row.expired(self.now_ms) {
                out.stay_alive()?;
                continue;
            }
            if !std::mem::replace(selected, true) {
                out.buffer().push(SELECT_DB);
                dump::put_length(out.buffer(), u64::from(table.0));
            }
            if matches!((row.kind, &row.body), (Kind::String, Body::Inline(_))) {
                put_short_string(item.name, &row, out)?;
                continue;
            }
            if matches!(row.body, Body::Elements { .. }) {
                note(table, item.name, &row);
            }
            let key = KeyRef { table, slot, name: item.name };
            let mut source = OneKey { view, incarnation: generation, row: row.clone() };
            put_key(&mut Tx::new(scope, &mut source, &mut changes), key, &row, self.reader, out)?;
            changes.clear();
            expiring += u64::from(row.field_expire_ms.is_some());
        }
        Ok(expiring)
    }
}
