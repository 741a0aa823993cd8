//! Sequences of numbers and texts: the encoding of small collections in their row, and of chunks. Layout:
//! store/FORMAT.md. Knows bytes only.

use haypile_base::error::Stop;
use haypile_storage::store::varint;
pub use haypile_storage::store::varint::{encoded as encoded_number, put as put_number};

/// The bytes that have not been read yet.
#[derive(Clone, Copy)]
pub struct Packed<'b>(pub &'b [u8]);

impl<'b> Packed<'b> {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// LEB128, at most ten bytes.
    #[inline]
    pub fn number(&mut self) -> Result<u64, Stop> {
        let [short @ ..0x80, rest @ ..] = self.0 else { return self.long_number() };
        self.0 = rest;
        Ok(u64::from(*short))
    }

    fn long_number(&mut self) -> Result<u64, Stop> {
        let mut bytes = self.0.iter();
        let number = varint::read(|| bytes.next().copied()).map_err(|_| damaged())?;
        self.0 = bytes.as_slice();
        Ok(number)
    }

    /// A text with its length before it.
    #[inline]
    pub fn text(&mut self) -> Result<&'b [u8], Stop> {
        let len = usize::try_from(self.number()?).map_err(|_| damaged())?;
        let (text, rest) = self.0.split_at_checked(len).ok_or_else(damaged)?;
        self.0 = rest;
        Ok(text)
    }

    pub fn skip_texts(&mut self, count: u64) -> Result<(), Stop> {
        let (mut at, mut left) = (0, count);
        while left > 0 {
            match self.0.get(at) {
                // Pops skip many texts, and most are as long as the one before. Guessing that length saves
                // the CPU from waiting for each length to be loaded.
                Some(len @ ..0x80) => {
                    let step = 1 + usize::from(*len);
                    while left > 0 && self.0.get(at) == Some(len) {
                        (at, left) = (at + step, left - 1);
                    }
                }
                _ => {
                    self.0 = self.0.get(at..).ok_or_else(damaged)?;
                    self.text()?;
                    (at, left) = (0, left - 1);
                }
            }
        }
        self.0 = self.0.get(at..).ok_or_else(damaged)?;
        Ok(())
    }

    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], Stop> {
        let (array, rest) = self.0.split_first_chunk::<N>().ok_or_else(damaged)?;
        self.0 = rest;
        Ok(*array)
    }

    /// Eight bytes, big-endian.
    pub fn u64(&mut self) -> Result<u64, Stop> {
        self.array().map(u64::from_be_bytes)
    }
}

/// The error for stored bytes that do not keep to the format: undetected damage, or a bug.
#[cold]
pub fn damaged() -> Stop {
    Stop::Fault("a collection's stored bytes cannot be understood".into())
}

#[inline]
pub fn put_text(out: &mut Vec<u8>, text: &[u8]) {
    put_number(out, text.len() as u64);
    out.extend_from_slice(text);
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn what_is_put_comes_back(number: u64, text: Vec<u8>) {
            let mut out = Vec::new();
            put_number(&mut out, number);
            put_text(&mut out, &text);
            let mut packed = Packed(&out);
            prop_assert_eq!(packed.number().unwrap(), number);
            let mut skipped = packed;
            skipped.skip_texts(1).unwrap();
            prop_assert_eq!(packed.text().unwrap(), &text[..]);
            prop_assert!(packed.is_empty() && skipped.is_empty());
        }

        #[test]
        fn as_many_are_skipped_as_are_read(lens in proptest::collection::vec(0..4usize, 0..40), count: u64, long: bool) {
            let mut out = Vec::new();
            for len in &lens {
                put_text(&mut out, &vec![7; if long && *len == 3 { 200 } else { *len }]);
            }
            let count = count % (lens.len() as u64 + 1);
            let (mut skipped, mut read) = (Packed(&out), Packed(&out));
            skipped.skip_texts(count).unwrap();
            for _ in 0..count {
                read.text().unwrap();
            }
            prop_assert_eq!(skipped.0, read.0);
            prop_assert!(Packed(&out).skip_texts(lens.len() as u64 + 1).is_err());
        }

        #[test]
        fn any_bytes_end(bytes: Vec<u8>) {
            let mut packed = Packed(&bytes);
            while packed.text().is_ok() {}
        }
    }
}
