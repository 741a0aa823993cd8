//! Writes one key in the format of an RDB file. Only a small part of a large value is in memory at a time.

use super::rdb_writer::RdbWriter;
use haypile_base::error::Stop;
use haypile_commands::types::bloom::Bloom;
use haypile_commands::types::dump::{self, Reader, StreamForm};
use haypile_commands::types::hash::Hash;
use haypile_commands::types::json::Document;
use haypile_commands::types::list::List;
use haypile_commands::types::packed::damaged;
use haypile_commands::types::set::Set;
use haypile_commands::types::stream::Stream;
use haypile_commands::types::string;
use haypile_commands::types::zset::{SortedSet, Window};
use haypile_storage::store::row::{Body, Kind, Row, StreamId};
use haypile_storage::store::tx::{KeyRef, Tx};
use std::ops::Range;

/// So much of a long string is read at once.
const STRING_PART_BYTES: u64 = 1 << 20;
/// So many entries of a stream are read at once.
const ENTRIES_AT_ONCE: u64 = 1000;
const EXPIRE_MS: u8 = 252;

/// Writes a key with its value and expiry time. A hash whose fields have all expired is left out.
pub fn put_key(
    tx: &mut Tx<'_>,
    key: KeyRef<'_>,
    row: &Row,
    reader: Reader,
    out: &mut RdbWriter<'_>,
) -> Result<(), Stop> {
    let begin = |out: &mut RdbWriter<'_>, count: u64| {
        head(key.name, row, dump::plain_kind(row.kind, StreamForm::First), out);
        dump::put_length(out.buffer(), count);
    };
    match row.kind {
        Kind::String => put_string(tx, key, row, out),
        Kind::Hash => put_hash(tx, key, row, reader, out),
        Kind::List => {
            let list = List::load(tx, key)?.ok_or_else(damaged)?;
            let mut left = list.len();
            begin(out, left);
            list.visit(tx, 0, false, &mut |tx, item| {
                left = left.wrapping_sub(1);
                out.text(&item.read(tx)?)?;
                Ok(true)
            })?;
            all_came(left)
        }
        Kind::Set => {
            let set = Set::load(tx, key)?.ok_or_else(damaged)?;
            let mut left = set.len()?;
            begin(out, left);
            set.visit(tx, &mut |member| {
                left = left.wrapping_sub(1);
                out.text(member)?;
                Ok(true)
            })?;
            all_came(left)
        }
        Kind::SortedSet => {
            let set = SortedSet::load(tx, key)?.ok_or_else(damaged)?;
            let mut left = set.len()?;
            begin(out, left);
            set.visit(tx, &Window::whole(), &mut |member, score| {
                left = left.wrapping_sub(1);
                out.text(member)?;
                out.buffer().extend_from_slice(&score.to_le_bytes());
                Ok(true)
            })?;
            all_came(left)
        }
        Kind::Stream => put_stream(tx, key, row, reader.stream_form(), out),
        Kind::Json => {
            let document = Document::of(tx, key, row.clone())?;
            head(key.name, row, dump::kind::MODULE_2, out);
            dump::module::put_json(out.buffer(), document.text());
            out.pass()
        }
        Kind::Bloom => put_bloom(tx, key, row, out),
    }
}

fn put_hash(
    tx: &mut Tx<'_>,
    key: KeyRef<'_>,
    row: &Row,
    reader: Reader,
    out: &mut RdbWriter<'_>,
) -> Result<(), Stop> {
    let hash = Hash::load(tx, key)?.ok_or_else(damaged)?;
    let (mut left, form) = (hash.len(tx)?, reader.hash_form(row.field_expire_ms));
    if left == 0 {
        return Ok(());
    }
    head(key.name, row, form.kind(), out);
    form.put_head(out.buffer(), left);
    hash.visit_with_expiry(tx, |field, value, expire_ms| {
        if expire_ms.is_some_and(|at| row.field_expire_ms.is_none_or(|first| at < first)) {
            return Err(damaged());
        }
        left = left.wrapping_sub(1);
        form.put_field(out.buffer(), field, &value, expire_ms);
        out.pass().map(|()| true)
    })?;
    all_came(left)
}

fn put_string(tx: &mut Tx<'_>, key: KeyRef<'_>, row: &Row, out: &mut RdbWriter<'_>) -> Result<(), Stop> {
    head(key.name, row, dump::kind::STRING, out);
    dump::put_length(out.buffer(), string::len(row));
    for range in string_parts(row) {
        out.buffer().extend_from_slice(&string::read_range(tx, key, row, range)?);
        out.pass()?;
    }
    Ok(())
}

pub(super) fn string_parts(row: &Row) -> impl Iterator<Item = Range<u64>> {
    let len = string::len(row);
    (0..len).step_by(STRING_PART_BYTES as usize).map(move |from| from..len.min(from + STRING_PART_BYTES))
}

fn put_bloom(tx: &mut Tx<'_>, key: KeyRef<'_>, row: &Row, out: &mut RdbWriter<'_>) -> Result<(), Stop> {
    let (bloom, mut offset) = (Bloom::of(key, row)?, 0);
    head(key.name, row, dump::kind::MODULE_2, out);
    for part in dump::module::around_bits(&bloom.header) {
        out.buffer().extend_from_slice(&part);
        let end = bloom.header.filter_end(offset).unwrap_or(offset);
        while let Some(range) = bloom.chunk_at(offset).filter(|_| offset < end) {
            offset = range.end;
            out.buffer().extend_from_slice(&bloom.read(tx, range)?);
            out.pass()?;
        }
    }
    Ok(())
}

fn put_stream(
    tx: &mut Tx<'_>,
    key: KeyRef<'_>,
    row: &Row,
    streams: StreamForm,
    out: &mut RdbWriter<'_>,
) -> Result<(), Stop> {
    let stream = Stream::load(tx, key)?.ok_or_else(damaged)?;
    let mut nodes = 0;
    in_parts(tx, &stream, ENTRIES_AT_ONCE, |entries| {
        nodes += dump::count_nodes(entries);
        out.stay_alive()
    })?;
    head(key.name, row, dump::plain_kind(Kind::Stream, streams), out);
    dump::put_length(out.buffer(), nodes);
    in_parts(tx, &stream, ENTRIES_AT_ONCE, |entries| {
        dump::put_nodes(out.buffer(), entries);
        out.pass()
    })?;
    dump::put_rest(out.buffer(), &stream.export_rest(tx)?, streams);
    out.pass()
}

/// Writes a string that is stored in its row, as most keys are.
pub fn put_short_string(name: &[u8], row: &Row, out: &mut RdbWriter<'_>) -> Result<(), Stop> {
    let Body::Inline(value) = &row.body else { return Err(damaged()) };
    head(name, row, dump::kind::STRING, out);
    out.text(value)
}

fn head(name: &[u8], row: &Row, kind: u8, out: &mut RdbWriter<'_>) {
    let bytes = out.buffer();
    if let Some(at) = row.expire_ms {
        bytes.push(EXPIRE_MS);
        bytes.extend_from_slice(&at.to_le_bytes());
    }
    bytes.push(kind);
    dump::put_text(bytes, name);
}

/// The number of elements was written before them. If it were wrong, the rest of the file would be misread.
fn all_came(left: u64) -> Result<(), Stop> {
    if left == 0 { Ok(()) } else { Err(damaged()) }
}

type Entries = [(StreamId, dump::Fields)];

/// Passes on a stream's entries, `count` at a time. The parts are the same in every call.
pub(super) fn in_parts(
    tx: &mut Tx<'_>,
    stream: &Stream<'_>,
    count: u64,
    mut take: impl FnMut(&Entries) -> Result<(), Stop>,
) -> Result<(), Stop> {
    let mut from = Some(StreamId::MIN);
    while let Some(first) = from {
        let entries = stream.export_entries(tx, first, count)?;
        take(&entries)?;
        let last = entries.last().filter(|_| entries.len() as u64 == count);
        from = last.and_then(|(id, _)| id.next());
    }
    Ok(())
}
