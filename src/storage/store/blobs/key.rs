//! The key of a blob: the number of its flush, and the key of its entry with a tag behind the generation.

use crate::store::key::{Family, Generation, Key, prefix, split_row_key};

const ROW: u8 = 0;
const ELEMENT: u8 = 1;

fn tag(family: Family) -> u8 {
    if family == Family::Row { ROW } else { ELEMENT }
}

pub(in crate::store) struct BlobKey<'k> {
    pub flush: u64,
    generation: Generation,
    tag: u8,
    rest: &'k [u8],
}

impl<'k> BlobKey<'k> {
    pub fn encode(flush: u64, family: Family, key: &[u8]) -> Vec<u8> {
        let (generation, rest) = key.split_at(size_of::<Generation>());
        [&flush.to_be_bytes(), generation, &[tag(family)], rest].concat()
    }

    pub fn decode(bytes: &'k [u8]) -> Option<BlobKey<'k>> {
        let (flush, rest) = bytes.split_first_chunk()?;
        let (generation, rest) = split_row_key(rest)?;
        let (tag, rest) = rest.split_first()?;
        Some(BlobKey { flush: u64::from_be_bytes(*flush), generation, tag: *tag, rest })
    }

    /// `Row` or `Element`, and the key of the entry.
    pub fn entry(&self) -> (Family, Key) {
        let mut key = prefix(self.generation);
        key.extend_from_slice(self.rest);
        (if self.tag == ROW { Family::Row } else { Family::Element }, key)
    }

    /// The first key of a family whose blob in this flush is not below this one.
    fn place_in(&self, family: Family) -> Key {
        match self.tag.cmp(&tag(family)) {
            std::cmp::Ordering::Less => prefix(self.generation),
            std::cmp::Ordering::Equal => self.entry().1,
            std::cmp::Ordering::Greater => prefix(self.generation.next()),
        }
    }
}

/// The range of a family's keys that may refer to a range of blobs. None: all of them.
pub(in crate::store) fn referring_keys(family: Family, from: &[u8], to: &[u8]) -> Option<(Key, Key)> {
    let (from, to) = (BlobKey::decode(from)?, BlobKey::decode(to)?);
    (from.flush == to.flush).then(|| (from.place_in(family), to.place_in(family)))
}
