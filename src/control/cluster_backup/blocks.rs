//! The compressed and checksummed blocks of which pieces and manifests consist, and in which items travel to a standby.

use bytes::{Buf, Bytes, BytesMut};

const HEAD_BYTES: usize = 8;

/// `place` is the run and the offset in it, so that a block is valid nowhere else.
fn checksum(place: (u64, u64), packed: &[u8]) -> u32 {
    let mut sum = crc32fast::Hasher::new();
    [&place.0.to_be_bytes(), &place.1.to_be_bytes(), packed].iter().for_each(|part| sum.update(part));
    sum.finalize()
}

pub fn pack(place: (u64, u64), plain: &[u8]) -> Vec<u8> {
    let packed = lz4_flex::block::compress_prepend_size(plain);
    let len = u32::try_from(packed.len()).expect("no reply of a node is so long");
    [&len.to_be_bytes(), &checksum(place, &packed).to_be_bytes(), &packed[..]].concat()
}

/// Takes the first block. None if it is not complete.
pub fn unpack(place: (u64, u64), rest: &mut BytesMut) -> Result<Option<Bytes>, &'static str> {
    let Some(mut head) = rest.get(..HEAD_BYTES) else { return Ok(None) };
    let (len, sum) = (head.get_u32() as usize, head.get_u32());
    let Some(packed) = rest.get(HEAD_BYTES..HEAD_BYTES + len) else { return Ok(None) };
    if checksum(place, packed) != sum {
        return Err("a checksum is wrong");
    }
    let plain =
        lz4_flex::block::decompress_size_prepended(packed).map_err(|_| "a block cannot be decompressed")?;
    rest.advance(HEAD_BYTES + len);
    Ok(Some(plain.into()))
}
