//! Reads streams, which Pika 3.5 and 4 store alike. They have no consumer groups.
//!
//! An entry's RocksDB key ends with its id, big-endian. Its value holds fields and values, each preceded by its length.
//! Other numbers are little-endian.

use super::{Loader, Out, number, shown};

/// The value under a stream's name.
pub struct StreamMeta {
    pub count: u32,
    /// How many entries were ever added.
    added: u64,
    /// The last id. New entries must have a higher one.
    last: Id,
    /// The highest id that was deleted.
    deleted: Id,
}

type Id = (u64, u64);

impl StreamMeta {
    /// Also returns the version, which is part of the entries' keys.
    pub fn of(stored: &[u8]) -> Option<(StreamMeta, &[u8])> {
        let at = |at| number(stored, at).map(u64::from_le_bytes);
        let id = |from| Some((at(from)?, at(from + 8)?));
        let (last, deleted) = (id(28)?, id(44)?);
        let count = number(stored, 60).map(u32::from_le_bytes)?;
        // Pika lowers the last id when the last entry is deleted, while Redis does not.
        let meta = StreamMeta { count, added: at(4)?, last: last.max(deleted), deleted };
        Some((meta, stored.get(64..)?))
    }
}

/// Sends a stream, whose entries `visit` passes to its argument.
pub fn load(
    out: &mut Out<'_>,
    name: &[u8],
    meta: &StreamMeta,
    visit: impl FnOnce(&mut dyn FnMut(&[u8], &[u8]) -> Result<(), String>) -> Result<(), String>,
) -> Result<(), String> {
    let (at, db, mut top) = (Loader::connection_for(name), out.db, None);
    out.loader.command(at, db, &[b"UNLINK", name])?;
    visit(&mut |id, entry| {
        let malformed = || format!("an entry of stream {} is malformed", shown(name));
        let half = |from| number(id, from).map(u64::from_be_bytes).ok_or_else(malformed);
        let id = (half(0)?, half(8)?);
        top = Some(id);
        let id = text(id);
        let mut words: Vec<&[u8]> = vec![b"XADD", name, id.as_bytes()];
        let mut rest = entry;
        while let Some((length, behind)) = rest.split_first_chunk() {
            let word = behind.split_at_checked(u32::from_le_bytes(*length) as usize);
            let (word, behind) = word.ok_or_else(malformed)?;
            words.push(word);
            rest = behind;
        }
        out.loader.command(at, db, &words)
    })?;
    // The stream has no entries, whatever its count says.
    let Some(top) = top else { return Ok(()) };
    let (last, added, deleted) = (text(meta.last.max(top)), meta.added.to_string(), text(meta.deleted));
    let words = ["ENTRIESADDED", &added, "MAXDELETEDID", &deleted].map(str::as_bytes);
    out.loader.command(at, db, &[&[b"XSETID", name, last.as_bytes()], &words[..]].concat())?;
    out.counts.keys += 1;
    Ok(())
}

fn text((ms, sequence): Id) -> String {
    format!("{ms}-{sequence}")
}
