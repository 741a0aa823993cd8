//! Expiry times of the fields of hashes as commands, for a Redis or Valkey that knows them.

use super::changes::OwnedKey;
use super::command_buffer::CommandBuffer;
use bytes::Bytes;
use haypile_commands::types::dump::Reader;

/// The latest time that Redis takes in a command, milliseconds since the epoch.
const REDIS_MAX_MS: u64 = (1 << 46) - 1;
/// Fields of one command.
const FIELDS_MAX: usize = 500;

/// Fields that expire. HSET clears a field's expiry time, so the times are sent after it.
pub struct FieldExpiries {
    reader: Reader,
    fields: Vec<(u64, Bytes)>,
}

impl FieldExpiries {
    pub fn new(reader: Reader) -> FieldExpiries {
        FieldExpiries { reader, fields: Vec::new() }
    }

    pub fn add(&mut self, field: &Bytes, expire_ms: Option<u64>) {
        if let Some(at) = expire_ms.filter(|_| self.reader.knows_expiring_fields()) {
            let at = if self.reader == Reader::Valkey9 { at } else { at.min(REDIS_MAX_MS) };
            self.fields.push((at, field.clone()));
        }
    }

    /// Adds the commands for what was added since the last call.
    pub fn send(&mut self, key: &OwnedKey, out: &mut CommandBuffer) {
        self.fields.sort_unstable();
        for fields in self.fields.chunk_by(|a, b| a.0 == b.0).flat_map(|alike| alike.chunks(FIELDS_MAX)) {
            let (at, count) = (fields[0].0.to_string(), fields.len().to_string());
            let mut words: Vec<&[u8]> =
                vec![b"HPEXPIREAT", &key.name, at.as_bytes(), b"FIELDS", count.as_bytes()];
            words.extend(fields.iter().map(|(_, field)| &field[..]));
            out.command(key.table, &words);
        }
        self.fields.clear();
    }
}
