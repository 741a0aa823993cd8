//! Bloom filters. The bits of a small one are in its row. A larger one has them in pieces, of which a command reads
//! and writes only those that it touches; a missing piece is all zeros. Layout: store/FORMAT.md, "Bloom filters".

pub mod header;

use super::packed::{Packed, damaged};
use bytes::Bytes;
use haypile_base::error::{ClientError, Stop};
use haypile_base::limits::BLOOM_HELD_MAX_BYTES;
use haypile_base::value::Blob;
use haypile_storage::store::effects::{BodyWriter, Origin, append_body};
use haypile_storage::store::row::{Body, Extra, Kind, Row, Version};
use haypile_storage::store::tx::{Change, Effect, KeyRef, Sub, Subs, Tx};
use header::{Hashes, Header, SubFilter};
use rustc_hash::{FxHashMap, FxHashSet};
use std::collections::hash_map::Entry;
use std::ops::Range;

/// Each bit of an item lies in another piece, so these are small.
const PIECE_BYTES: usize = 512;
/// Up to this size with its header, reading a whole filter costs less than a read for each bit of an item.
const INLINE_MAX_BYTES: u64 = 32 * 1024;
const TAG_PIECE: u8 = 1;
/// So many bits of an item are read one by one, before the rest are read together. Each one rules out at
/// least half of the items that are not there.
const BITS_READ_ALONE: usize = 2;
/// Testing so many bits in memory is a step of a turn.
const BITS_PER_STEP: u32 = 16;
/// The most that BF.SCANDUMP returns at once. A node with the least memory budget takes it as an argument.
const CHUNK_MAX_BYTES: u64 = 1 << 20;
/// Beyond so many changed pieces, a command that can encode the others itself only notes their bits until it ends.
const CHANGED_MAX: usize = 4096;
/// What a noted bit takes in its set, and in the list that is sorted at the end.
const DEFERRED_BIT_BYTES: u64 = 24;
const ENCODED_TOGETHER: usize = 256;

const TOO_MUCH: ClientError = ClientError::fixed("ERR too much of the filter for one command");

/// A whole filter, as DUMP encodes it.
#[derive(Clone, Debug, PartialEq)]
pub struct Exported {
    pub header: Header,
    pub bits: Vec<u8>,
}

pub struct Bloom<'k> {
    key: KeyRef<'k>,
    pub header: Header,
    expire_ms: Option<u64>,
    bits: Bits,
}

enum Bits {
    Inline(Vec<u8>),
    Pieces(Pieces),
}

struct Pieces {
    version: Version,
    /// How many are stored.
    count: u64,
    /// Those that this command has changed, by their number.
    changed: FxHashMap<u32, Vec<u8>>,
    /// The bits that it has set in other pieces. None unless `Bloom::defer_bits` allows that.
    deferred: Option<FxHashSet<u64>>,
}

fn sub(number: u32) -> [u8; 5] {
    let mut sub = [TAG_PIECE; 5];
    sub[1..].copy_from_slice(&number.to_be_bytes());
    sub
}

/// The number of the piece with this byte, and the byte's place in it.
fn place(byte: u64) -> (u32, usize) {
    ((byte / PIECE_BYTES as u64) as u32, byte as usize % PIECE_BYTES)
}

impl Pieces {
    fn new(version: Version, count: u64) -> Pieces {
        Pieces { version, count, changed: FxHashMap::default(), deferred: None }
    }

    fn set(&mut self, tx: &mut Tx<'_>, key: KeyRef<'_>, bit: u64) -> Result<(), Stop> {
        let (number, at) = place(bit / 8);
        match &mut self.deferred {
            Some(bits) if self.changed.len() >= CHANGED_MAX && !self.changed.contains_key(&number) => {
                fits_in_memory((bits.len() * size_of::<u64>()) as u64)?;
                bits.insert(bit);
            }
            _ => self.change(tx, key, number)?[at] |= 1 << (bit % 8),
        }
        Ok(())
    }

    /// Writes the pieces of the deferred bits straight into the body of the log record, so that each is in memory once.
    fn encode_deferred(&mut self, tx: &mut Tx<'_>, key: KeyRef<'_>) -> Result<(), Stop> {
        /// With what a piece's operation has beside it, and for the row.
        const OPERATION_BYTES: usize = PIECE_BYTES + 32;
        const ROW_BYTES: usize = 1 << 20;
        let mut bits: Vec<u64> = self.deferred.take().into_iter().flatten().collect();
        bits.sort_unstable();
        let of_pieces = || bits.chunk_by(|one, other| place(one / 8).0 == place(other / 8).0);
        let count = of_pieces().count();
        if count == 0 {
            return Ok(());
        }
        fits_in_memory(pieces_bytes((count + self.changed.len()) as u64))?;
        let names_bytes = count.div_ceil(ENCODED_TOGETHER) * key.name.len();
        let mut body = Vec::with_capacity(count * OPERATION_BYTES + names_bytes + ROW_BYTES);
        let (mut effects, name) = (Vec::new(), Blob::copied(key.name));
        for (done, bits) in of_pieces().enumerate() {
            let number = place(bits[0] / 8).0;
            let stored = self.stored(tx, key, number)?;
            self.count += u64::from(stored.is_none());
            let mut piece = stored.map_or_else(|| vec![0; PIECE_BYTES], |piece| piece.to_vec());
            bits.iter().for_each(|bit| piece[place(bit / 8).1] |= 1 << (bit % 8));
            let (sub, value) = (Sub::from_slice(&sub(number)), Some(piece.into()));
            let change = Change::Element { version: self.version, sub, value };
            effects.push(Effect {
                table: key.table,
                slot: key.slot,
                name: name.clone(),
                change,
                existed: None,
            });
            if effects.len() == ENCODED_TOGETHER || done + 1 == count {
                let mut part = Vec::new();
                BodyWriter::new(&mut part, Origin::BLOOM).effects(&effects);
                append_body(&mut body, &part);
                effects.clear();
            }
        }
        let encoded = tx.encoded_elements().expect("bits are deferred only where they can be encoded");
        (encoded.body, encoded.count) = (body, count);
        Ok(())
    }

    fn stored(&self, tx: &mut Tx<'_>, key: KeyRef<'_>, number: u32) -> Result<Option<Bytes>, Stop> {
        let piece = tx.element(key, self.version, &sub(number))?;
        if piece.as_ref().is_some_and(|piece| piece.len() != PIECE_BYTES) {
            Err(damaged())
        } else {
            Ok(piece)
        }
    }

    fn change(&mut self, tx: &mut Tx<'_>, key: KeyRef<'_>, number: u32) -> Result<&mut [u8], Stop> {
        let stored = if self.changed.contains_key(&number) { None } else { self.stored(tx, key, number)? };
        if (self.changed.len() * PIECE_BYTES) as u64 > BLOOM_HELD_MAX_BYTES {
            return Err(TOO_MUCH.into());
        }
        Ok(match self.changed.entry(number) {
            Entry::Occupied(piece) => piece.into_mut(),
            Entry::Vacant(place) => {
                self.count += u64::from(stored.is_none());
                place.insert(stored.map_or_else(|| vec![0; PIECE_BYTES], |piece| piece.to_vec()))
            }
        })
    }
}

impl<'k> Bloom<'k> {
    pub fn load(tx: &mut Tx<'_>, key: KeyRef<'k>) -> Result<Option<Bloom<'k>>, Stop> {
        tx.row_of(key, Kind::Bloom)?.map(|row| Bloom::of(key, &row)).transpose()
    }

    pub fn of(key: KeyRef<'k>, row: &Row) -> Result<Bloom<'k>, Stop> {
        let (header, bits) = match &row.body {
            Body::Inline(bytes) => {
                let header = Header::decode(bytes).ok_or_else(damaged)?;
                let bits =
                    Some(&bytes[header.encoded_len()..]).filter(|bits| bits.len() as u64 == header.bytes());
                (header, Bits::Inline(bits.ok_or_else(damaged)?.to_vec()))
            }
            Body::Elements { version, count, extra: Extra::Header(header) } => {
                let pieces = Pieces::new(*version, *count);
                (Header::decode(header).ok_or_else(damaged)?, Bits::Pieces(pieces))
            }
            _ => return Err(damaged()),
        };
        Ok(Bloom { key, header, expire_ms: row.expire_ms, bits })
    }

    /// A filter with no bit set.
    pub fn new(tx: &mut Tx<'_>, key: KeyRef<'k>, header: Header) -> Result<Bloom<'k>, Stop> {
        let mut bloom = Bloom { key, header, expire_ms: None, bits: Bits::Inline(Vec::new()) };
        bloom.make_room(tx)?;
        Ok(bloom)
    }

    /// Gives the bits the size that the header says.
    fn make_room(&mut self, tx: &mut Tx<'_>) -> Result<(), Stop> {
        let Bits::Inline(bits) = &mut self.bits else { return Ok(()) };
        if self.header.encoded_len() as u64 + self.header.bytes() <= INLINE_MAX_BYTES {
            bits.resize(self.header.bytes() as usize, 0);
            return Ok(());
        }
        let (version, bits) = (tx.new_version(self.key)?, std::mem::take(bits));
        self.bits = Bits::Pieces(Pieces::new(version, 0));
        self.write(tx, 0, &bits)
    }

    fn is_set(&self, tx: &mut Tx<'_>, bit: u64) -> Result<bool, Stop> {
        let (number, at) = place(bit / 8);
        let byte = match &self.bits {
            Bits::Inline(bits) => bits[bit as usize / 8],
            Bits::Pieces(pieces) => match pieces.changed.get(&number) {
                Some(piece) => piece[at],
                None if pieces.deferred.as_ref().is_some_and(|bits| bits.contains(&bit)) => return Ok(true),
                None => pieces.stored(tx, self.key, number)?.map_or(0, |piece| piece[at]),
            },
        };
        Ok(byte >> (bit % 8) & 1 != 0)
    }

    fn is_in(&self, tx: &mut Tx<'_>, filter: &SubFilter, offset: u64, item: Hashes) -> Result<bool, Stop> {
        tx.spend(1 + filter.hashes / BITS_PER_STEP)?;
        let mut bits = filter.bits_of(offset, item);
        for bit in bits.by_ref().take(BITS_READ_ALONE) {
            if !self.is_set(tx, bit)? {
                return Ok(false);
            }
        }
        let mut are_set = true;
        tx.for_each_together(bits, |tx, bit| {
            are_set = are_set && self.is_set(tx, bit)?;
            Ok(())
        })?;
        Ok(are_set)
    }

    pub fn contains(&self, tx: &mut Tx<'_>, item: Hashes) -> Result<bool, Stop> {
        let (mut offset, mut is_found) = (self.header.bytes(), false);
        tx.for_each_together(self.header.filters.iter().rev(), |tx, filter| {
            offset -= filter.bytes();
            is_found = is_found || self.is_in(tx, filter, offset, item)?;
            Ok(())
        })?;
        Ok(is_found)
    }

    /// Adds an item, and returns whether it is new. The inner error says that the filter can take no more; the
    /// items before it stay.
    pub fn add(&mut self, tx: &mut Tx<'_>, item: Hashes) -> Result<Result<bool, ClientError>, Stop> {
        let bits = |header: &Header| header.newest().bits_of(header.bytes() - header.newest().bytes(), item);
        // These pieces are needed whether the item is there or not.
        tx.for_each_together(bits(&self.header), |tx, bit| self.is_set(tx, bit).map(drop))?;
        if self.contains(tx, item)? {
            return Ok(Ok(false));
        }
        if let Err(full) = self.header.count_item() {
            return Ok(Err(full));
        }
        self.make_room(tx)?;
        tx.for_each_together(bits(&self.header), |tx, bit| {
            if !self.is_set(tx, bit)? {
                match &mut self.bits {
                    Bits::Inline(bits) => bits[bit as usize / 8] |= 1 << (bit % 8),
                    Bits::Pieces(pieces) => pieces.set(tx, self.key, bit)?,
                }
            }
            Ok(())
        })?;
        Ok(Ok(true))
    }

    /// Lets `add` note bits instead of changing their pieces, where the caller of the command allows that, and the bits
    /// of so many items take less memory than further copies of the filter. `encode_deferred` must come before `save`.
    pub(crate) fn defer_bits(&mut self, tx: &mut Tx<'_>, items: usize) {
        let bits = items as u64 * u64::from(self.header.newest().hashes);
        if bits * DEFERRED_BIT_BYTES > 2 * self.header.bytes() {
            return;
        }
        if let (Bits::Pieces(pieces), Some(_)) = (&mut self.bits, tx.encoded_elements()) {
            pieces.deferred.get_or_insert_default();
        }
    }

    pub(crate) fn encode_deferred(&mut self, tx: &mut Tx<'_>) -> Result<(), Stop> {
        match &mut self.bits {
            Bits::Pieces(pieces) => pieces.encode_deferred(tx, self.key),
            Bits::Inline(_) => Ok(()),
        }
    }

    /// The range of the chunk of BF.SCANDUMP that begins at this byte. As in Redis, none spans two sub-filters.
    pub fn chunk_at(&self, offset: u64) -> Option<Range<u64>> {
        self.header.filter_end(offset).map(|end| offset..end.min(offset + CHUNK_MAX_BYTES))
    }

    /// A range of the stored bit arrays, which must lie within them.
    pub fn read(&self, tx: &mut Tx<'_>, range: Range<u64>) -> Result<Vec<u8>, Stop> {
        let version = match &self.bits {
            Bits::Inline(bits) => return Ok(bits[range.start as usize..range.end as usize].to_vec()),
            Bits::Pieces(pieces) => pieces.version,
        };
        let ((first, skipped), (last, _)) = (place(range.start), place(range.end));
        tx.spend(last - first)?;
        let mut bits = vec![0; (last + 1 - first) as usize * PIECE_BYTES];
        tx.scan(self.key, version, &Subs::new(&sub(first), &sub(last + 1)), &mut |sub, piece| {
            let number = u32::from_be_bytes(Packed(&sub[1..]).array()?);
            let piece: &[u8; PIECE_BYTES] = piece.try_into().map_err(|_| damaged())?;
            bits[(number - first) as usize * PIECE_BYTES..][..PIECE_BYTES].copy_from_slice(piece);
            Ok(true)
        })?;
        bits.truncate(skipped + (range.end - range.start) as usize);
        bits.drain(..skipped);
        Ok(bits)
    }

    /// Overwrites a range of the bit arrays, which must lie within them.
    pub fn write(&mut self, tx: &mut Tx<'_>, offset: u64, data: &[u8]) -> Result<(), Stop> {
        let pieces = match &mut self.bits {
            Bits::Pieces(pieces) => pieces,
            Bits::Inline(bits) => {
                bits[offset as usize..][..data.len()].copy_from_slice(data);
                return Ok(());
            }
        };
        tx.spend(u32::try_from(data.len() / PIECE_BYTES).unwrap_or(u32::MAX))?;
        let (first, skipped) = place(offset);
        let (head, rest) = data.split_at(data.len().min(PIECE_BYTES - skipped));
        let parts = [(skipped, head)].into_iter().chain(rest.chunks(PIECE_BYTES).map(|part| (0, part)));
        tx.for_each_together((first..).zip(parts), |tx, (number, (at, part))| {
            let is_needed = part.iter().any(|byte| *byte != 0)
                || pieces.changed.contains_key(&number)
                || pieces.stored(tx, self.key, number)?.is_some();
            if is_needed {
                pieces.change(tx, self.key, number)?[at..][..part.len()].copy_from_slice(part);
            }
            Ok(())
        })
    }

    /// `existed`: whether the key had a value before.
    pub fn save(self, tx: &mut Tx<'_>, existed: bool) {
        let mut header = self.header.encode();
        let body = match self.bits {
            Bits::Inline(bits) => {
                header.extend_from_slice(&bits);
                Body::Inline(header.into())
            }
            Bits::Pieces(Pieces { version, count, changed, deferred }) => {
                assert!(deferred.is_none_or(|bits| bits.is_empty()), "deferred bits are encoded first");
                for (number, piece) in changed {
                    tx.put_element(self.key, version, &sub(number), Some(piece.into()));
                }
                Body::Elements { version, count, extra: Extra::Header(header.into()) }
            }
        };
        tx.put(self.key, Row { expire_ms: self.expire_ms, ..Row::new(Kind::Bloom, body) }, Some(existed));
    }

    pub fn export(self, tx: &mut Tx<'_>) -> Result<Exported, Stop> {
        fits_in_memory(self.header.bytes())?;
        Ok(Exported { bits: self.read(tx, 0..self.header.bytes())?, header: self.header })
    }
}

/// Refuses a command that would hold so much of a filter.
pub fn fits_in_memory(bytes: u64) -> Result<(), ClientError> {
    if bytes <= BLOOM_HELD_MAX_BYTES { Ok(()) } else { Err(TOO_MUCH) }
}

/// The size of so many stored pieces.
pub fn pieces_bytes(count: u64) -> u64 {
    count * PIECE_BYTES as u64
}
