//! Patches in the files, as RocksDB's merge operands. A read applies them to their base, and so does the compaction that
//! meets both. "Merge operands" in FORMAT.md has the layout.
//!
//! An operand names its base and its result by their hashes, so whatever it is applied to, it gives the entry that was
//! flushed or none. It lacks its base only if that was garbage, or damage has taken it. A merge must not fail even then,
//! because that would stop all compactions. It gives a *void* entry instead, which every reader takes for a tombstone.

use super::stored::{Reference, Stored, is_plain, is_void};
use super::{patch, varint};
use haypile_base::limits::patches::FLUSHED_PATCH_MIN_BYTES;
use rocksdb::{DBRawIterator, Options};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// An operand may cost each later read another block, so it must be this many times shorter than its value.
const SAVING_MIN: usize = 4;

static HAS_STORED: AtomicBool = AtomicBool::new(false);

/// Earlier releases cannot read operands, so the stores get a format that they refuse.
pub(super) fn note_stored() {
    HAS_STORED.store(true, Relaxed);
}

pub(super) fn has_stored() -> bool {
    HAS_STORED.load(Relaxed)
}

pub(super) fn key_behind_voids<'i>(iter: &'i mut DBRawIterator<'_>) -> Option<&'i [u8]> {
    while iter.value().is_some_and(is_void) {
        iter.next();
    }
    iter.key()
}

/// An entry is a head, which only rows have, and a value. Only the value is patched.
struct Operand<'o> {
    value_hash: u64,
    base_len: usize,
    head: &'o [u8],
    patch: &'o [u8],
}

impl<'o> Operand<'o> {
    fn decode(bytes: &'o [u8]) -> Option<Operand<'o>> {
        let (hash, mut rest) = bytes.split_first_chunk()?;
        let mut number = || usize::try_from(varint::take(&mut rest).ok()?).ok();
        let (base_len, head_len) = (number()?, number()?);
        let (head, patch) = rest.split_at_checked(head_len)?;
        Some(Operand { value_hash: u64::from_be_bytes(*hash), base_len, head, patch })
    }

    fn encode(&self) -> Vec<u8> {
        let mut lengths = Vec::new();
        [self.base_len, self.head.len()].into_iter().for_each(|len| varint::put(&mut lengths, len as u64));
        [&self.value_hash.to_be_bytes(), &lengths[..], self.head, self.patch].concat()
    }
}

/// The operand that gives `entry`, which ends with `value`, if that is worth it.
pub(super) fn between(base: &[u8], entry: &[u8], value: &[u8]) -> Option<Vec<u8>> {
    let len = value.len().max(FLUSHED_PATCH_MIN_BYTES);
    // No survey sees the garbage in a base that has shrunk.
    let head = entry.strip_suffix(value).filter(|_| base.len() <= 2 * len)?;
    let patch = &patch::between(base, value, len / SAVING_MIN)?;
    Some(Operand { value_hash: patch::hash(value), base_len: base.len(), head, patch }.encode())
}

/// The entry that an operand makes of an older one. None if that is not its base.
pub(super) fn apply(older: &[u8], operand: &[u8]) -> Option<Vec<u8>> {
    let Operand { base_len, head, patch, .. } = Operand::decode(operand)?;
    patch::apply_after(head, older.get(older.len().checked_sub(base_len)?..)?, patch)
}

/// One operand that does what both do. None if the newer one has another base.
fn join(older: &[u8], newer: &[u8]) -> Option<Vec<u8>> {
    let (older, newer) = (Operand::decode(older)?, Operand::decode(newer)?);
    patch::base_hash(newer.patch).filter(|hash| *hash == older.value_hash)?;
    let patch = &patch::join(older.patch, newer.patch)?;
    Some(Operand { base_len: older.base_len, patch, ..newer }.encode())
}

/// `operands` are oldest first.
fn join_all<'o>(operands: impl IntoIterator<Item = &'o [u8]>) -> Vec<u8> {
    let next = |older: Vec<u8>, newer: &[u8]| join(&older, newer).unwrap_or_else(|| newer.to_vec());
    operands.into_iter().fold(Vec::new(), next)
}

/// A reference keeps the operands, since applying them would rewrite its blob.
fn merge<'o>(older: Option<&'o [u8]>, operands: impl IntoIterator<Item = &'o [u8]>) -> Vec<u8> {
    match older.map_or(Stored::Void, Stored::decode) {
        Stored::Entry(older) => match apply(older, &join_all(operands)) {
            Some(entry) if is_plain(&entry) => entry,
            entry => entry.as_deref().map_or(Stored::Void, Stored::Entry).encode().into_owned(),
        },
        Stored::Reference(Reference { flush, operand }) => {
            let operand = &join_all([operand].into_iter().chain(operands));
            Stored::Reference(Reference { flush, operand }).encode().into_owned()
        }
        Stored::Void => Stored::Void.encode().into_owned(),
    }
}

/// Every RocksDB that reads the files of a store needs this.
pub(super) fn set_merge_operator(options: &mut Options) {
    options.set_merge_operator(
        c"haypile.patches",
        |_, older, operands| Some(merge(older, operands)),
        |_, _, operands| Some(join_all(operands)),
    );
}

#[cfg(test)]
mod tests;
