//! A checksum of a slot's data, which is equal on two nodes that hold the same keys with the same values.
//!
//! Elements that no row refers to are left out, because each node removes them at a different time.

use super::StoreError;
use super::key::{Generation, split_element_key};
use super::lookup::Cached;
use super::row::Version;
use super::scan::View;
use bytes::Bytes;
use crc::{CRC_64_XZ, Crc, Table};

static CRC64: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_XZ);

/// A sum over entries, independent of their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digest {
    pub sum: u64,
    pub rows: u64,
    pub elements: u64,
}

impl Digest {
    /// Adds an entry.
    pub fn add(&mut self, name: &[u8], value: &[u8]) {
        let mut digest = CRC64.digest();
        digest.update(&(name.len() as u64).to_be_bytes());
        digest.update(name);
        digest.update(value);
        self.sum = self.sum.wrapping_add(digest.finalize());
    }
}

impl std::ops::AddAssign for Digest {
    fn add_assign(&mut self, other: Digest) {
        self.sum = self.sum.wrapping_add(other.sum);
        self.rows += other.rows;
        self.elements += other.elements;
    }
}

impl View<'_> {
    /// Reads all data of a generation, so it must run on a thread that may block.
    pub fn digest(&self, generation: Generation) -> Result<Digest, StoreError> {
        Ok(self.digest_while(generation, &mut |_| true)?.expect("nothing has ended it"))
    }

    /// Like `digest`. `goes_on` gets the size of each entry, and the result is None once it has returned false.
    pub fn digest_while(
        &self,
        generation: Generation,
        goes_on: &mut dyn FnMut(usize) -> bool,
    ) -> Result<Option<Digest>, StoreError> {
        let mut all = Digest::default();
        let mut ended = None;
        // The version that the row of the last element's key names. Elements of one key are adjacent.
        let mut last: Option<(Bytes, Option<Version>)> = None;
        let mut full_key = generation.0.to_be_bytes().to_vec();
        self.entries(generation, &mut |element, key, value| {
            if !goes_on(key.len() + value.len()) {
                ended = Some(Ok(None));
                return false;
            }
            if !element {
                all.rows += 1;
                all.add(key, value);
                return true;
            }
            full_key.truncate(size_of::<u32>());
            full_key.extend_from_slice(key);
            let Some((_, name, version, _)) = split_element_key(&full_key) else { return true };
            if last.as_ref().is_none_or(|(of, _)| *of != name) {
                let named = match self.row(generation, name) {
                    Ok(Cached::Found(row)) => row.version(),
                    Ok(_) => None,
                    Err(error) => {
                        ended = Some(Err(error));
                        return false;
                    }
                };
                last = Some((Bytes::copy_from_slice(name), named));
            }
            if last.as_ref().is_some_and(|(_, named)| *named == Some(version)) {
                all.elements += 1;
                all.add(key, value);
            }
            true
        })?;
        ended.unwrap_or(Ok(Some(all)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn order_does_not_count_and_everything_else_does() {
        let of = |entries: &[(&str, &str)]| {
            let mut digest = Digest::default();
            entries.iter().for_each(|(name, value)| digest.add(name.as_bytes(), value.as_bytes()));
            digest.sum
        };
        assert_eq!(of(&[("a", "1"), ("b", "2")]), of(&[("b", "2"), ("a", "1")]));
        for other in [&[("a", "2"), ("b", "1")][..], &[("a1", ""), ("b", "2")], &[("a", "1")], &[]] {
            assert_ne!(of(&[("a", "1"), ("b", "2")]), of(other), "{other:?}");
        }
        assert_ne!(of(&[("a", "1"), ("a", "1")]), of(&[]), "two of the same do not cancel out");
    }
}
