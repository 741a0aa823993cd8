//! Strings as arrays of bits; bit 0 is the highest bit of the first byte. Reads and changes only the bytes that
//! it must. Knows no command and no reply.

use super::string;
use haypile_base::error::Stop;
use haypile_storage::store::row::Row;
use haypile_storage::store::tx::{KeyRef, Tx};
use std::collections::BTreeMap;
use std::ops::Range;

/// Values are read in blocks of this size.
const BLOCK_BYTES: u64 = 1 << 20;
/// A search for a bit often ends early, so it begins with a smaller block.
const FIRST_BLOCK_BYTES: u64 = 1 << 10;

/// A range of bits within a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run(pub Range<u64>);

impl Run {
    fn bytes(&self) -> Range<u64> {
        self.0.start / 8..self.0.end.div_ceil(8)
    }

    /// Sets the bits of `block` that lie outside the run to `filler`. The block begins at byte `from` of the
    /// value.
    fn mask(&self, from: u64, block: &mut [u8], filler: bool) {
        let mut fill = |at: u64, outside: u8| {
            if let Some(byte) = at.checked_sub(from).and_then(|at| block.get_mut(at as usize)) {
                *byte = if filler { *byte | outside } else { *byte & !outside };
            }
        };
        let (head, tail) = (self.0.start % 8, self.0.end % 8);
        if head != 0 {
            fill(self.0.start / 8, !(0xff >> head));
        }
        if tail != 0 {
            fill(self.0.end / 8, 0xff >> tail);
        }
    }

    /// Calls `visit` with each block, with the bits outside the run set to `filler`, until it returns `Some`.
    fn search<T>(
        &self,
        tx: &mut Tx<'_>,
        key: KeyRef<'_>,
        row: &Row,
        filler: bool,
        mut block_bytes: u64,
        mut visit: impl FnMut(u64, &[u8]) -> Option<T>,
    ) -> Result<Option<T>, Stop> {
        let Range { mut start, end } = self.bytes();
        while start < end {
            let upto = end.min(start + block_bytes);
            let mut block = string::read_range(tx, key, row, start..upto)?.to_vec();
            self.mask(start, &mut block, filler);
            if let Some(found) = visit(start, &block) {
                return Ok(Some(found));
            }
            (start, block_bytes) = (upto, BLOCK_BYTES.min(32 * block_bytes));
        }
        Ok(None)
    }

    /// Number of set bits.
    pub fn count(&self, tx: &mut Tx<'_>, key: KeyRef<'_>, row: &Row) -> Result<u64, Stop> {
        let mut count = 0;
        let add = |_, block: &[u8]| {
            let (words, rest) = block.as_chunks();
            count += words.iter().map(|word| u64::from(u64::from_ne_bytes(*word).count_ones())).sum::<u64>();
            count += rest.iter().map(|byte| u64::from(byte.count_ones())).sum::<u64>();
            None::<()>
        };
        self.search(tx, key, row, false, BLOCK_BYTES, add)?;
        Ok(count)
    }

    /// Position of the first bit that equals `bit`.
    pub fn position(
        &self,
        tx: &mut Tx<'_>,
        key: KeyRef<'_>,
        row: &Row,
        bit: bool,
    ) -> Result<Option<u64>, Stop> {
        let dull = if bit { 0 } else { 0xff };
        let find = |from: u64, block: &[u8]| {
            let at = block.iter().position(|byte| *byte != dull)?;
            let within = (block[at] ^ dull).leading_zeros();
            Some((from + at as u64) * 8 + u64::from(within))
        };
        self.search(tx, key, row, !bit, FIRST_BLOCK_BYTES, find)
    }
}

/// Edits of a value's bits. They are collected and written by `finish`.
pub struct Edit<'k> {
    key: KeyRef<'k>,
    row: Option<Row>,
    /// New values of changed and appended bytes, by offset.
    changed: BTreeMap<u64, u8>,
    /// A bit has got another value.
    differs: bool,
}

impl<'k> Edit<'k> {
    /// `row` is the current row under `key`, if there is one.
    pub fn new(key: KeyRef<'k>, row: Option<Row>) -> Edit<'k> {
        Edit { key, row, changed: BTreeMap::new(), differs: false }
    }

    fn byte(&self, tx: &mut Tx<'_>, at: u64) -> Result<u8, Stop> {
        if let Some(byte) = self.changed.get(&at) {
            return Ok(*byte);
        }
        let Some(row) = self.row.as_ref().filter(|row| at < string::len(row)) else { return Ok(0) };
        Ok(string::read_range(tx, self.key, row, at..at + 1)?[0])
    }

    /// Reads `bits` (at most 64) bits from `offset` on as an unsigned number; bits after the end are zero.
    pub fn get(&self, tx: &mut Tx<'_>, offset: u64, bits: u32) -> Result<u64, Stop> {
        let (first, last) = (offset / 8, (offset + u64::from(bits) - 1) / 8);
        let mut number = 0_u128;
        for at in first..=last {
            number = number << 8 | u128::from(self.byte(tx, at)?);
        }
        let behind = (last + 1) * 8 - offset - u64::from(bits);
        Ok((number >> behind) as u64 & mask(bits))
    }

    /// Writes the lowest `bits` bits of a number at `offset`.
    pub fn set(&mut self, tx: &mut Tx<'_>, offset: u64, bits: u32, number: u64) -> Result<(), Stop> {
        let (first, last) = (offset / 8, (offset + u64::from(bits) - 1) / 8);
        let behind = (last + 1) * 8 - offset - u64::from(bits);
        let (place, value) = (u128::from(mask(bits)) << behind, u128::from(number & mask(bits)) << behind);
        for (step, at) in (first..=last).rev().enumerate() {
            let (place, value) = ((place >> (8 * step)) as u8, (value >> (8 * step)) as u8);
            let before = self.byte(tx, at)?;
            let byte = before & !place | value;
            self.differs |= byte != before;
            self.changed.insert(at, byte);
        }
        Ok(())
    }

    /// Extends the value, if necessary, so that it includes this bit.
    pub fn reach(&mut self, tx: &mut Tx<'_>, bit: u64) -> Result<(), Stop> {
        let last = bit / 8;
        if self.row.as_ref().is_none_or(|row| string::len(row) <= last) {
            let byte = self.byte(tx, last)?;
            self.changed.insert(last, byte);
        }
        Ok(())
    }

    /// Stores the changes. The key's expiry stays. Returns whether the value is another one now.
    pub fn finish(self, tx: &mut Tx<'_>) -> Result<bool, Stop> {
        let before = self.row.as_ref().map(string::len);
        let row = string::write_bytes(tx, self.key, self.row, &self.changed)?;
        let differs = self.differs || before != Some(string::len(&row));
        tx.put(self.key, row, Some(before.is_some()));
        Ok(differs)
    }
}

fn mask(bits: u32) -> u64 {
    u64::MAX >> (64 - bits)
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_storage::store::row::{STRING_INLINE_MAX_BYTES, STRING_PIECE_BYTES};
    use haypile_storage::store::tx::testing::{Memory, scope};
    use proptest::prelude::*;

    /// The same edits on a plain vector.
    fn model_set(value: &mut Vec<u8>, offset: u64, bits: u32, number: u64) {
        for bit in 0..bits {
            let at = offset + u64::from(bit);
            let (byte, place) = ((at / 8) as usize, 7 - at % 8);
            if value.len() <= byte {
                value.resize(byte + 1, 0);
            }
            let set = number >> (bits - 1 - bit) & 1;
            value[byte] = value[byte] & !(1 << place) | (set as u8) << place;
        }
    }

    #[test]
    fn far_apart_changes_touch_their_pieces_alone() {
        let mut memory = Memory::default();
        let far = 400 << 23;
        let work = |tx: &mut Tx<'_>| {
            let mut edit = Edit::new(tx.key(b"k"), None);
            edit.set(tx, far, 8, 0xff)?;
            edit.set(tx, 3, 2, 3)?;
            edit.finish(tx)
        };
        let (result, effects) = memory.run(scope(), work);
        result.unwrap();
        assert_eq!(effects.len(), 3, "two pieces and the row");
        assert_eq!(memory.element_reads, 0);
    }

    proptest! {
        #[test]
        fn edits_of_any_value_do_what_they_do_to_plain_bytes(
            length in prop_oneof![0..40_usize, STRING_INLINE_MAX_BYTES - 9..STRING_INLINE_MAX_BYTES + 9],
            edits in prop::collection::vec((0..(STRING_PIECE_BYTES as u64) * 48, 1..=64_u32, any::<u64>()), 1..6),
        ) {
            let mut memory = Memory::default();
            let mut model: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
            let start = model.clone();
            let prepare = |tx: &mut Tx<'_>| {
                let row = string::create(tx, tx.key(b"k"), &start)?;
                tx.put(tx.key(b"k"), row, None);
                Ok(())
            };
            memory.run(scope(), prepare).0.unwrap();
            let edit = |tx: &mut Tx<'_>| {
                let row = tx.row(tx.key(b"k"))?;
                let mut edit = Edit::new(tx.key(b"k"), row);
                let mut seen = Vec::new();
                for &(offset, bits, number) in &edits {
                    edit.set(tx, offset, bits, number)?;
                    seen.push(edit.get(tx, offset, bits)?);
                }
                edit.finish(tx)?;
                Ok(seen)
            };
            let seen = memory.run(scope(), edit).0.unwrap();
            for (&(offset, bits, number), seen) in edits.iter().zip(seen) {
                model_set(&mut model, offset, bits, number);
                prop_assert_eq!(seen, number & mask(bits));
            }
            let total = model.len() as u64 * 8;
            let (from, to) = (total / 7, total - total / 9);
            let read = |tx: &mut Tx<'_>| {
                let key = tx.key(b"k");
                let row = tx.row(key)?.expect("it was put");
                let run = Run(from..to);
                let both = (run.position(tx, key, &row, true)?, run.position(tx, key, &row, false)?);
                Ok((string::read(tx, key, &row)?, run.count(tx, key, &row)?, both))
            };
            let (value, count, (one, zero)) = memory.run(scope(), read).0.unwrap();
            prop_assert_eq!(&value[..], &model[..]);
            let bit = |at: u64| model[(at / 8) as usize] >> (7 - at % 8) & 1 == 1;
            prop_assert_eq!(count, (from..to).filter(|at| bit(*at)).count() as u64);
            prop_assert_eq!(one, (from..to).find(|at| bit(*at)));
            prop_assert_eq!(zero, (from..to).find(|at| !bit(*at)));
        }
    }
}
