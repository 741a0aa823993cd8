//! JSON documents. A document is stored as its text: in its row while it is short, else in chunks that are
//! linked to each other. Layout: store/FORMAT.md, "JSON documents".
//!
//! A command reads the whole text, finds its values there (`search`), and describes its changes as ranges to
//! replace (`edits`). Only the chunks that these ranges touch are written.

pub mod cbor;
pub mod compare;
pub mod edits;
pub mod floats;
pub mod parse;
pub mod path;
mod regex;
pub mod rounds;
pub mod search;
pub mod text;

use super::packed::{Packed, damaged};
use bytes::Bytes;
use edits::{Edit, Edits, TOO_LARGE};
use haypile_base::error::Stop;
use haypile_base::value::Blob;
use haypile_storage::store::row::{Body, Extra, Kind, Row, Version};
use haypile_storage::store::tx::{KeyRef, Subs, Tx};
use path::Segment;
use search::{BYTES_PER_STEP, Budget, Match};
use std::ops::Range;

/// The most text in a row or a chunk.
const CHUNK_MAX_BYTES: usize = 8 * 1024;
/// A chunk that shrinks below this takes in the next one.
const CHUNK_MIN_BYTES: usize = CHUNK_MAX_BYTES / 8;
const TAG_CHUNK: u8 = 1;
/// The number of the first chunk. As the number of the next one, it means that there is none.
const FIRST: u64 = 0;

pub struct Document<'k> {
    key: KeyRef<'k>,
    row: Row,
    text: Blob,
    /// In the order of the text. Empty if that is in the row.
    chunks: Vec<Chunk>,
    pub budget: Budget,
}

#[derive(Clone, Copy)]
struct Chunk {
    number: u64,
    /// Where in the text it ends.
    end: usize,
}

/// Counts the steps for reading, parsing or writing so much text.
pub fn spend(tx: &mut Tx<'_>, bytes: usize) -> Result<(), Stop> {
    tx.spend(u32::try_from(bytes / BYTES_PER_STEP).unwrap_or(u32::MAX))
}

/// The row of a new document, without expiry. `text` must come from `parse`.
pub fn create(tx: &mut Tx<'_>, key: KeyRef<'_>, text: &[u8]) -> Result<Row, Stop> {
    if text.len() as u64 > tx.scope.value_max_bytes {
        return Err(TOO_LARGE.into());
    }
    if text.len() <= CHUNK_MAX_BYTES {
        return Ok(Row::new(Kind::Json, Body::Inline(Blob::copied(text))));
    }
    spend(tx, text.len())?;
    let version = tx.new_version(key)?;
    let count = Writer { key, version, unused: FIRST + 1 }.put(tx, text, FIRST, FIRST);
    Ok(Row::new(Kind::Json, body(version, count, text.len())))
}

fn body(version: Version, count: u64, len: usize) -> Body {
    Body::Elements {
        version,
        count,
        extra: Extra::Header(Bytes::copy_from_slice(&(len as u64).to_be_bytes())),
    }
}

fn sub(number: u64) -> [u8; 9] {
    let mut sub = [TAG_CHUNK; 9];
    sub[1..].copy_from_slice(&number.to_be_bytes());
    sub
}

impl<'k> Document<'k> {
    pub fn load(tx: &mut Tx<'_>, key: KeyRef<'k>) -> Result<Option<Document<'k>>, Stop> {
        tx.row_of(key, Kind::Json)?.map(|row| Document::of(tx, key, row)).transpose()
    }

    pub fn of(tx: &mut Tx<'_>, key: KeyRef<'k>, row: Row) -> Result<Document<'k>, Stop> {
        let (text, chunks) = match &row.body {
            Body::Inline(text) => (text.clone(), Vec::new()),
            Body::Elements { version, extra: Extra::Header(len), .. } => {
                read_chunks(tx, key, *version, Packed(len).u64()? as usize)?
            }
            _ => return Err(damaged()),
        };
        Ok(Document { key, row, budget: Budget::for_document(text.len()), text, chunks })
    }

    pub fn text(&self) -> &Blob {
        &self.text
    }

    pub fn value(&self, found: &Match) -> &[u8] {
        &self.text[found.start..found.end]
    }

    pub fn find(&self, tx: &mut Tx<'_>, segments: &[Segment]) -> Result<Vec<Match>, Stop> {
        search::find(tx, &self.text, &self.budget, segments)
    }

    pub fn edits(&self, tx: &Tx<'_>) -> Edits<'_> {
        Edits::new(&self.text, tx.scope.value_max_bytes)
    }

    /// Stores the changed document. This one is out of date afterwards.
    pub fn save(&self, tx: &mut Tx<'_>, edits: Edits<'_>) -> Result<(), Stop> {
        let edits = edits.sorted();
        let (added, removed) = edits.iter().fold((0, 0), |(added, removed), Edit { range, text }| {
            (added + text.len(), removed + range.len())
        });
        let len = self.text.len() + added - removed;
        if len as u64 > tx.scope.value_max_bytes {
            return Err(TOO_LARGE.into());
        }
        spend(tx, added)?;
        let body = match self.row.body {
            Body::Elements { version, .. } if len > CHUNK_MAX_BYTES => {
                body(version, self.write_chunks(tx, version, &edits), len)
            }
            _ => create(tx, self.key, &edited(&self.text, 0..self.text.len(), &edits))?.body,
        };
        tx.put(self.key, Row { body, ..self.row.clone() }, Some(true));
        Ok(())
    }

    /// Replaces each run of chunks that the edits touch. Returns the new number of chunks.
    fn write_chunks(&self, tx: &mut Tx<'_>, version: Version, mut edits: &[Edit]) -> u64 {
        let chunks = &self.chunks;
        let unused = chunks.iter().map(|chunk| chunk.number + 1).max().unwrap_or(FIRST);
        let (mut writer, mut count) = (Writer { key: self.key, version, unused }, chunks.len() as u64);
        while let Some(edit) = edits.first() {
            let first = chunks.partition_point(|chunk| chunk.end <= edit.range.start);
            let start = first.checked_sub(1).map_or(0, |before| chunks[before].end);
            let (mut last, mut taken, mut added, mut removed) = (first, 0, 0, 0);
            loop {
                if let Some(edit) = edits.get(taken).filter(|edit| edit.range.start < chunks[last].end) {
                    last = last.max(chunks.partition_point(|chunk| chunk.end < edit.range.end));
                    (taken, added, removed) =
                        (taken + 1, added + edit.text.len(), removed + edit.range.len());
                } else if chunks[last].end - start + added - removed < CHUNK_MIN_BYTES
                    && last + 1 < chunks.len()
                {
                    last += 1;
                } else {
                    break;
                }
            }
            // The first keeps its number, so the chunk before it need not be written.
            for chunk in &chunks[first + 1..=last] {
                tx.put_element(self.key, version, &sub(chunk.number), None);
            }
            let text = edited(&self.text, start..chunks[last].end, &edits[..taken]);
            let next = chunks.get(last + 1).map_or(FIRST, |next| next.number);
            count = count + writer.put(tx, &text, chunks[first].number, next) - (last + 1 - first) as u64;
            edits = &edits[taken..];
        }
        count
    }
}

/// A range of a text, with these edits, which all lie within it.
fn edited(old: &[u8], range: Range<usize>, edits: &[Edit]) -> Vec<u8> {
    let (mut out, mut at) = (Vec::with_capacity(range.len() + 64), range.start);
    for Edit { range, text } in edits {
        out.extend_from_slice(&old[at..range.start]);
        out.extend_from_slice(text);
        at = range.end;
    }
    out.extend_from_slice(&old[at..range.end]);
    out
}

fn read_chunks(
    tx: &mut Tx<'_>,
    key: KeyRef<'_>,
    version: Version,
    len: usize,
) -> Result<(Blob, Vec<Chunk>), Stop> {
    // Copying is several times quicker than searching.
    spend(tx, len / 4)?;
    let (mut stored, mut links) = (Vec::with_capacity(len), Vec::new());
    tx.scan(key, version, &Subs::of(&[TAG_CHUNK]), &mut |sub, value| {
        let (number, mut value, start) = (Packed(&sub[1..]).u64()?, Packed(value), stored.len());
        let next = value.u64()?;
        stored.extend_from_slice(value.0);
        links.push((number, next, start..stored.len()));
        Ok(true)
    })?;
    let (mut text, mut chunks, mut number) = (Vec::with_capacity(len), Vec::new(), FIRST);
    for _ in 0..links.len() {
        let at = links.binary_search_by_key(&number, |(number, ..)| *number).map_err(|_| damaged())?;
        let (_, next, range) = &links[at];
        text.extend_from_slice(&stored[range.clone()]);
        chunks.push(Chunk { number, end: text.len() });
        number = *next;
    }
    if number == FIRST && text.len() == len { Ok((text.into(), chunks)) } else { Err(damaged()) }
}

struct Writer<'k> {
    key: KeyRef<'k>,
    version: Version,
    /// No chunk has this number, or a higher one.
    unused: u64,
}

impl Writer<'_> {
    /// Stores text in chunks of about equal length, at least one: the first under `number`, and the last with a
    /// link to `next`. Returns how many they are.
    fn put(&mut self, tx: &mut Tx<'_>, text: &[u8], mut number: u64, next: u64) -> u64 {
        let count = text.len().div_ceil(CHUNK_MAX_BYTES).max(1);
        for at in 0..count {
            let link = if at + 1 == count { next } else { self.unused };
            self.unused += u64::from(at + 1 < count);
            let part = &text[text.len() * at / count..text.len() * (at + 1) / count];
            let chunk = [&link.to_be_bytes(), part].concat();
            tx.put_element(self.key, self.version, &sub(number), Some(chunk.into()));
            number = link;
        }
        count as u64
    }
}
