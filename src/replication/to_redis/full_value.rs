//! Commands that replace a key with its full value, which is read from a snapshot a part at a time.

use super::changes::OwnedKey;
use super::command_buffer::CommandBuffer;
use super::field_expiry::FieldExpiries;
use super::rdb_value::{in_parts, string_parts};
use super::rdb_writer::WriteChunk;
use super::source::{OneKey, reading};
use super::streams::{make_group, make_idempotency};
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_base::slot::SlotHash;
use haypile_commands::types::bloom::Bloom;
use haypile_commands::types::dump::Reader;
use haypile_commands::types::hash::Hash;
use haypile_commands::types::json::Document;
use haypile_commands::types::list::List;
use haypile_commands::types::packed::damaged;
use haypile_commands::types::set::Set;
use haypile_commands::types::stream::Stream;
use haypile_commands::types::string;
use haypile_commands::types::zset::{SortedSet, Window};
use haypile_storage::store::row::{Kind, Row, StreamId};
use haypile_storage::store::tx::{OwnChanges, Tx};
use haypile_storage::store::{Generation, View};

/// Elements that are sent with one command.
const ELEMENTS: usize = 500;

/// Writes the commands for a key that has this row, or none. They run as one.
pub fn write(
    view: &View<'_>,
    generation: Generation,
    key: &OwnedKey,
    row: Option<Row>,
    hash: SlotHash,
    reader: Reader,
    output: &mut WriteChunk<'_>,
) -> Result<(), Stop> {
    let send = |name: &[u8], output: &mut WriteChunk<'_>| {
        let mut words = CommandBuffer::default();
        words.command(key.table, &[name]);
        pass(&mut words, output)
    };
    send(b"MULTI", output)?;
    write_in_multi(view, generation, key, row, hash, reader, output)?;
    send(b"EXEC", output)
}

/// Internal: as `write`, for a caller that sends MULTI and EXEC itself.
#[doc(hidden)]
pub fn write_in_multi(
    view: &View<'_>,
    generation: Generation,
    key: &OwnedKey,
    row: Option<Row>,
    hash: SlotHash,
    reader: Reader,
    output: &mut WriteChunk<'_>,
) -> Result<(), Stop> {
    let mut out = ValueWriter {
        key,
        reader,
        expiries: FieldExpiries::new(reader),
        words: CommandBuffer::default(),
        output,
    };
    out.words.command(key.table, &[b"UNLINK", &key.name]);
    if let Some(row) = row {
        let mut source = OneKey { view, incarnation: generation, row: row.clone() };
        let mut changes = OwnChanges::default();
        // At time 0 nothing counts as expired. The replica is sent a deletion when a key expires.
        value(&mut Tx::new(reading(key.table, hash, 0), &mut source, &mut changes), &row, &mut out)?;
        if let Some(at) = row.expire_ms {
            out.words.command(key.table, &[b"PEXPIREAT", &key.name, at.to_string().as_bytes()]);
        }
    }
    out.pass()
}

/// As `write`, for a key whose slot is empty.
pub fn write_gone(key: &OwnedKey, mut output: impl FnMut(Vec<u8>) -> bool) -> Result<(), String> {
    let mut words = CommandBuffer::default();
    words.command(key.table, &[b"UNLINK", &key.name]);
    if output(words.bytes) { Ok(()) } else { Err("the receiver has gone".into()) }
}

fn pass(words: &mut CommandBuffer, output: &mut WriteChunk<'_>) -> Result<(), Stop> {
    let bytes = std::mem::take(&mut words.bytes);
    if output(bytes) { Ok(()) } else { Err(Stop::Fault("the receiver has gone".into())) }
}

struct ValueWriter<'o, 'g> {
    key: &'o OwnedKey,
    reader: Reader,
    /// Of the fields that are not sent yet.
    expiries: FieldExpiries,
    words: CommandBuffer,
    output: &'o mut WriteChunk<'g>,
}

impl ValueWriter<'_, '_> {
    fn pass(&mut self) -> Result<(), Stop> {
        pass(&mut self.words, self.output)
    }

    /// Sends elements, if there are enough of them.
    fn add(&mut self, verb: &[u8], args: &mut Vec<Bytes>, each: usize, at_least: usize) -> Result<(), Stop> {
        if args.len() < at_least * each || args.is_empty() {
            return Ok(());
        }
        self.words.with_all(self.key.table, &[verb, &self.key.name], args, each);
        self.expiries.send(self.key, &mut self.words);
        args.clear();
        self.pass()
    }
}

fn value(tx: &mut Tx<'_>, row: &Row, out: &mut ValueWriter<'_, '_>) -> Result<(), Stop> {
    let key = out.key.to_ref();
    let mut args: Vec<Bytes> = Vec::new();
    let (verb, each): (&[u8], _) = match row.kind {
        Kind::String => return long_string(tx, row, out),
        Kind::Stream => return stream(tx, out),
        Kind::Json => {
            let document = Document::of(tx, key, row.clone())?;
            out.words.command(key.table, &[b"JSON.SET", key.name, b"$", document.text()]);
            return Ok(());
        }
        Kind::Bloom => return bloom(tx, row, out),
        Kind::List => {
            let list = List::load(tx, key)?.ok_or_else(damaged)?;
            list.visit(tx, 0, false, &mut |tx, item| {
                args.push(item.read(tx)?);
                out.add(b"RPUSH", &mut args, 1, ELEMENTS)?;
                Ok(true)
            })?;
            (b"RPUSH", 1)
        }
        Kind::Hash => {
            Hash::load(tx, key)?.ok_or_else(damaged)?.visit_with_expiry(tx, |field, value, expire_ms| {
                let field = Bytes::copy_from_slice(field);
                out.expiries.add(&field, expire_ms);
                args.extend([field, value]);
                out.add(b"HSET", &mut args, 2, ELEMENTS)?;
                Ok(true)
            })?;
            (b"HSET", 2)
        }
        Kind::Set => {
            Set::load(tx, key)?.ok_or_else(damaged)?.visit(tx, &mut |member| {
                args.push(Bytes::copy_from_slice(member));
                out.add(b"SADD", &mut args, 1, ELEMENTS)?;
                Ok(true)
            })?;
            (b"SADD", 1)
        }
        Kind::SortedSet => {
            let set = SortedSet::load(tx, key)?.ok_or_else(damaged)?;
            set.visit(tx, &Window::whole(), &mut |member, score| {
                args.extend([
                    haypile_base::resp::encode::double(score).into(),
                    Bytes::copy_from_slice(member),
                ]);
                out.add(b"ZADD", &mut args, 2, ELEMENTS)?;
                Ok(true)
            })?;
            (b"ZADD", 2)
        }
    };
    out.add(verb, &mut args, each, 0)
}

fn long_string(tx: &mut Tx<'_>, row: &Row, out: &mut ValueWriter<'_, '_>) -> Result<(), Stop> {
    out.words.command(out.key.table, &[b"SET", &out.key.name, b""]);
    for range in string_parts(row) {
        let part = string::read_range(tx, out.key.to_ref(), row, range)?;
        out.words.command(out.key.table, &[b"APPEND", &out.key.name, &part]);
        out.pass()?;
    }
    Ok(())
}

fn bloom(tx: &mut Tx<'_>, row: &Row, out: &mut ValueWriter<'_, '_>) -> Result<(), Stop> {
    let key = out.key.to_ref();
    let (bloom, mut offset) = (Bloom::of(key, row)?, 0);
    out.words.command(key.table, &[b"BF.LOADCHUNK", key.name, b"1", &bloom.header.encode()]);
    while let Some(range) = bloom.chunk_at(offset) {
        offset = range.end;
        let (iterator, bits) = ((offset + 1).to_string(), bloom.read(tx, range)?);
        out.words.command(key.table, &[b"BF.LOADCHUNK", key.name, iterator.as_bytes(), &bits]);
        out.pass()?;
    }
    Ok(())
}

fn stream(tx: &mut Tx<'_>, out: &mut ValueWriter<'_, '_>) -> Result<(), Stop> {
    let (table, name) = (out.key.table, out.key.name.clone());
    let stream = Stream::load(tx, out.key.to_ref())?.ok_or_else(damaged)?;
    in_parts(tx, &stream, ELEMENTS as u64, |entries| {
        for (id, fields) in entries {
            let id = id.to_string();
            let texts = fields.iter().flat_map(|(field, value)| [&field[..], &value[..]]);
            let words: Vec<_> = [&b"XADD"[..], &name, id.as_bytes()].into_iter().chain(texts).collect();
            out.words.command(table, &words);
        }
        out.pass()
    })?;
    let rest = stream.export_rest(tx)?;
    if rest.length == 0 && rest.groups.is_empty() {
        let id = rest.last_id.max(StreamId { ms: 0, seq: 1 }).to_string();
        out.words.command(table, &[b"XADD", &name, b"MAXLEN", b"0", id.as_bytes(), b"x", b"y"]);
    }
    rest.groups.iter().for_each(|group| make_group(out.key, group, out.reader, &mut out.words));
    make_idempotency(out.key, &rest, out.reader, &mut out.words);
    out.words.command(table, &[b"XSETID", &name, rest.last_id.to_string().as_bytes()]);
    out.pass()
}
