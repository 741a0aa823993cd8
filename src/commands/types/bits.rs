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

    /// The bits of this byte of the value that lie within the run.
    fn inside(&self, at: u64) -> u8 {
        let before = |bit: u64| !(0xff_u16 >> bit.saturating_sub(at * 8).min(8)) as u8;
        before(self.0.end) & !before(self.0.start)
    }

    /// Calls `visit` like `string::visit_range`, until it returns `Some`.
    fn search<T>(
        &self,
        tx: &mut Tx<'_>,
        key: KeyRef<'_>,
        row: &Row,
        mut block_bytes: u64,
        mut visit: impl FnMut(Range<u64>, &[u8]) -> Option<T>,
    ) -> Result<Option<T>, Stop> {
        let (Range { mut start, end }, mut found) = (self.bytes(), None);
        while start < end && found.is_none() {
            let upto = end.min(start + block_bytes);
            string::visit_range(tx, key, row, start..upto, |part, stored| {
                found = found.take().or_else(|| visit(part, stored));
            })?;
            (start, block_bytes) = (upto, BLOCK_BYTES.min(32 * block_bytes));
        }
        Ok(found)
    }

    /// Number of set bits.
    pub fn count(&self, tx: &mut Tx<'_>, key: KeyRef<'_>, row: &Row) -> Result<u64, Stop> {
        let mut count = 0;
        let add = |part: Range<u64>, stored: &[u8]| {
            let ones = |at: usize| u64::from((stored[at] & self.inside(part.start + at as u64)).count_ones());
            count += match stored {
                [] => 0,
                [_] => ones(0),
                [_, middle @ .., _] => ones(0) + count_ones(middle) + ones(stored.len() - 1),
            };
            None::<()>
        };
        self.search(tx, key, row, BLOCK_BYTES, add)?;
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
        let find = |part: Range<u64>, stored: &[u8]| {
            let in_byte = |at: usize| {
                let (byte, at) = (stored.get(at).copied().unwrap_or(0), part.start + at as u64);
                let wanted = (byte ^ dull) & self.inside(at);
                (at < part.end && wanted != 0).then(|| at * 8 + u64::from(wanted.leading_zeros()))
            };
            // Behind the first byte, only the last one can have bits outside the run.
            in_byte(0).or_else(|| in_byte(1 + count_leading(stored.get(1..).unwrap_or_default(), dull)))
        };
        self.search(tx, key, row, FIRST_BLOCK_BYTES, find)
    }
}

fn count_ones(bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks();
    let words = words.iter().map(|word| u64::from_ne_bytes(*word).count_ones());
    words.chain(rest.iter().map(|byte| byte.count_ones())).map(u64::from).sum()
}

/// How many of the first bytes equal this one.
fn count_leading(bytes: &[u8], byte: u8) -> usize {
    const AT_ONCE: usize = 32;
    let whole = bytes.as_chunks().0.iter().take_while(|chunk| **chunk == [byte; AT_ONCE]).count() * AT_ONCE;
    whole + bytes[whole..].iter().take_while(|other| **other == byte).count()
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

    #[test]
    fn the_first_zero_may_be_behind_the_stored_bytes_of_a_piece() {
        let mut memory = Memory::default();
        let write = |tx: &mut Tx<'_>| {
            let key = tx.key(b"k");
            let row = string::write_range(tx, key, None, 0, &[0xff; 100])?;
            let row = string::write_range(tx, key, Some(row), 1 << 20, &[0xff])?;
            tx.put(key, row, None);
            Ok(())
        };
        memory.run(scope(), write).0.unwrap();
        for (run, expected) in
            [(3..9_000, Some(800)), (3..800, None), (3..801, Some(800)), (803..805, Some(803))]
        {
            let find = |tx: &mut Tx<'_>| {
                let row = tx.row(tx.key(b"k"))?.expect("it was put");
                Run(run.clone()).position(tx, tx.key(b"k"), &row, false)
            };
            assert_eq!(memory.run(scope(), find).0.unwrap(), expected, "{run:?}");
        }
    }

    proptest! {
        #[test]
        fn edits_of_any_value_do_what_they_do_to_plain_bytes(
            length in prop_oneof![0..40_usize, STRING_INLINE_MAX_BYTES - 9..STRING_INLINE_MAX_BYTES + 9],
            edits in prop::collection::vec((0..(STRING_PIECE_BYTES as u64) * 48, 1..=64_u32, any::<u64>()), 1..6),
            start_at: prop::sample::Index,
            run_bits in prop_oneof![1..20_u64, 1..u64::from(u32::MAX)],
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
            let from = start_at.index(total as usize) as u64;
            let to = total.min(from + run_bits);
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
