//! LEB128: integers in as few bytes as they need, at most ten.

use bytes::Buf;

/// Why a number could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bad {
    /// The bytes end within the number.
    Short,
    /// The number has more than 64 bits.
    TooLarge,
}

#[inline]
pub fn put(out: &mut Vec<u8>, number: u64) {
    match number {
        ..0x80 => out.push(number as u8),
        _ => {
            let (bytes, len) = encoded(number);
            out.extend_from_slice(&bytes[..len]);
        }
    }
}

/// The encoding of a number, in the first of these bytes, and its length.
pub fn encoded(mut number: u64) -> ([u8; 10], usize) {
    let (mut bytes, mut len) = ([0; 10], 0);
    while number >= 0x80 {
        bytes[len] = number as u8 | 0x80;
        number >>= 7;
        len += 1;
    }
    bytes[len] = number as u8;
    (bytes, len + 1)
}

/// Decodes a number; `byte` returns the next byte, if there is one.
pub fn read(mut byte: impl FnMut() -> Option<u8>) -> Result<u64, Bad> {
    let mut number = 0;
    for at in 0..10 {
        let byte = byte().ok_or(Bad::Short)?;
        let bits = u64::from(byte & 0x7f);
        if at == 9 && bits > 1 {
            break;
        }
        number |= bits << (7 * at);
        if byte & 0x80 == 0 {
            return Ok(number);
        }
    }
    Err(Bad::TooLarge)
}

/// Decodes a number at the front of `rest`, which must be contiguous.
pub fn take(rest: &mut impl Buf) -> Result<u64, Bad> {
    let mut left = rest.chunk().iter();
    let number = read(|| left.next().copied())?;
    let taken = rest.chunk().len() - left.len();
    rest.advance(taken);
    Ok(number)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn read_all(bytes: &[u8]) -> Result<u64, Bad> {
        let mut bytes = bytes.iter().copied();
        read(|| bytes.next())
    }

    proptest! {
        #[test]
        fn numbers_come_back_and_their_beginnings_are_short(number: u64) {
            let mut bytes = Vec::new();
            put(&mut bytes, number);
            prop_assert_eq!(read_all(&bytes), Ok(number));
            for end in 0..bytes.len() {
                prop_assert_eq!(read_all(&bytes[..end]), Err(Bad::Short));
            }
        }
    }

    #[test]
    fn more_than_64_bits_are_refused() {
        assert_eq!(read_all(&[0xff; 10]), Err(Bad::TooLarge));
        assert_eq!(read_all(&[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 2]), Err(Bad::TooLarge));
    }
}
