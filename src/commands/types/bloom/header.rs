//! The description of a Bloom filter, and Redis's arithmetic on it: sizes, growth and the bits of an item.
//!
//! A filter consists of sub-filters. Items go to the newest one; when that is full, a larger one with half
//! the error rate is added. Their bit arrays lie one after the other.

use crate::types::murmur;
use haypile_base::error::ClientError;
use haypile_base::limits::{BLOOM_FILTERS_MAX, BLOOM_MAX_BYTES};
use std::f64::consts::LN_2;

/// Options of every filter since RedisBloom 2.2: sizes are not rounded to powers of two, and hashes have 64 bits.
const USUAL: u32 = 1 | 4;
const NOT_SCALING: u32 = 8;
/// (ln 2)², with the digits that Redis uses, so that sizes agree to the last bit.
const LN_2_SQUARED: f64 = 0.480_453_013_918_201;
/// What the least error rate that a double can hold needs.
const HASHES_MAX: u32 = 1075;
const HEAD_BYTES: usize = 20;
const SUB_FILTER_BYTES: usize = 53;

pub const TOO_LARGE: ClientError = ClientError::fixed("ERR filter exceeds maximum allowed size");

#[derive(Clone, Debug, PartialEq)]
pub struct Header {
    pub items: u64,
    pub options: u32,
    /// How many times more items each sub-filter takes than the one before.
    pub expansion: u32,
    /// From the oldest; at least one.
    pub filters: Vec<SubFilter>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct SubFilter {
    pub bits: u64,
    pub items: u64,
    pub error_rate: f64,
    pub bits_per_item: f64,
    pub hashes: u32,
    pub capacity: u64,
}

/// The two hashes from which all bits of an item follow.
#[derive(Clone, Copy)]
pub struct Hashes(u64, u64);

impl Hashes {
    pub fn of(item: &[u8]) -> Hashes {
        let first = murmur::hash(item, 0xc6a4_a793_5bd1_e995);
        Hashes(first, murmur::hash(item, first))
    }
}

impl SubFilter {
    fn new(capacity: u64, error_rate: f64) -> Result<SubFilter, ClientError> {
        let bits_per_item = -(error_rate.ln() / LN_2_SQUARED);
        let bits = ((capacity as f64 * bits_per_item) as u64).max(1).checked_next_multiple_of(64);
        let hashes = (LN_2 * bits_per_item).ceil() as u32;
        Ok(SubFilter { bits: bits.ok_or(TOO_LARGE)?, items: 0, error_rate, bits_per_item, hashes, capacity })
    }

    pub fn bytes(&self) -> u64 {
        self.bits / 8
    }

    /// The bits of an item, counted from the beginning of the whole filter. This sub-filter begins at byte `offset`.
    pub fn bits_of(&self, offset: u64, Hashes(first, second): Hashes) -> impl Iterator<Item = u64> + use<> {
        let bits = self.bits;
        (0..u64::from(self.hashes))
            .map(move |at| offset * 8 + first.wrapping_add(at.wrapping_mul(second)) % bits)
    }

    fn is_valid(&self) -> bool {
        (1..=BLOOM_MAX_BYTES * 8).contains(&self.bits)
            && self.bits.is_multiple_of(8)
            && (1..=HASHES_MAX).contains(&self.hashes)
            && self.error_rate > 0.0
            && self.error_rate < 1.0
            && self.bits_per_item.is_finite()
            && (1..=BLOOM_MAX_BYTES * 64).contains(&self.capacity)
            && self.items <= self.capacity
    }
}

impl Header {
    pub fn new(capacity: u64, error_rate: f64, expansion: u32, scales: bool) -> Result<Header, ClientError> {
        // The rates of all sub-filters add up to the one that was asked for.
        let first = SubFilter::new(capacity, if scales { error_rate / 2.0 } else { error_rate })?;
        let options = if scales { USUAL } else { USUAL | NOT_SCALING };
        Some(Header { items: 0, options, expansion, filters: vec![first] })
            .filter(Header::is_valid)
            .ok_or(TOO_LARGE)
    }

    pub fn scales(&self) -> bool {
        self.options & NOT_SCALING == 0
    }

    /// The size of all bit arrays.
    pub fn bytes(&self) -> u64 {
        self.filters.iter().map(SubFilter::bytes).sum()
    }

    /// Where the bit array with this byte ends.
    pub fn filter_end(&self, offset: u64) -> Option<u64> {
        let mut end = 0;
        self.filters.iter().find_map(|filter| {
            end += filter.bytes();
            (offset < end).then_some(end)
        })
    }

    pub fn newest(&self) -> &SubFilter {
        self.filters.last().expect("a filter has a sub-filter")
    }

    /// Counts an item for the newest sub-filter, after adding one if that is full.
    pub fn count_item(&mut self) -> Result<(), ClientError> {
        let newest = *self.newest();
        if newest.items >= newest.capacity {
            if !self.scales() {
                return Err(ClientError::fixed("ERR non scaling filter is full"));
            }
            let capacity = newest.capacity.saturating_mul(self.expansion.into());
            self.filters.push(SubFilter::new(capacity, newest.error_rate / 2.0)?);
            if !self.is_valid() {
                self.filters.pop();
                return Err(TOO_LARGE);
            }
        }
        self.filters.last_mut().expect("a filter has a sub-filter").items += 1;
        self.items += 1;
        Ok(())
    }

    pub fn is_valid(&self) -> bool {
        self.options & !NOT_SCALING == USUAL
            && (self.expansion > 0 || !self.scales())
            && self.items >> 62 == 0
            && (1..=BLOOM_FILTERS_MAX).contains(&self.filters.len())
            && self.filters.iter().all(SubFilter::is_valid)
            && self.bytes() <= BLOOM_MAX_BYTES
    }

    pub fn encoded_len(&self) -> usize {
        HEAD_BYTES + SUB_FILTER_BYTES * self.filters.len()
    }

    /// As the first chunk of BF.SCANDUMP has it.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.encoded_len());
        out.extend(self.items.to_le_bytes());
        out.extend(
            [self.filters.len() as u32, self.options, self.expansion].map(u32::to_le_bytes).as_flattened(),
        );
        for filter in &self.filters {
            let SubFilter { bits, items, error_rate, bits_per_item, hashes, capacity } = *filter;
            let numbers = [filter.bytes(), bits, items, error_rate.to_bits(), bits_per_item.to_bits()];
            out.extend(numbers.map(u64::to_le_bytes).as_flattened());
            out.extend(hashes.to_le_bytes());
            out.extend(capacity.to_le_bytes());
            // Only for sizes that are rounded to a power of two.
            out.push(0);
        }
        out
    }

    /// The header with which the bytes begin, if it is valid.
    pub fn decode(mut bytes: &[u8]) -> Option<Header> {
        let mut number = |len: usize| {
            Some(bytes.split_off(..len)?.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
        };
        let (items, count, options, expansion) =
            (number(8)?, number(4)?, number(4)? as u32, number(4)? as u32);
        let filters = (0..count).map(|_| {
            let len = number(8)?;
            let filter = SubFilter {
                bits: number(8)?,
                items: number(8)?,
                error_rate: f64::from_bits(number(8)?),
                bits_per_item: f64::from_bits(number(8)?),
                hashes: number(4)? as u32,
                capacity: number(8)?,
            };
            (number(1)? == 0 && len == filter.bytes()).then_some(filter)
        });
        Some(Header { items, options, expansion, filters: filters.collect::<Option<_>>()? })
            .filter(Header::is_valid)
    }
}
