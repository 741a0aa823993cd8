//! A list of expiry times for the time index. It grows in blocks, so that no turn of a core has to reallocate
//! all of it.

use super::key::Generation;
use super::memtable::KeyName;
use smallvec::SmallVec;

/// An entry of the time index: the time at which a row or one of its fields expires, and the row's generation
/// and name.
pub type ExpiryEntry = (u64, Generation, KeyName);

const BLOCK: usize = 4096;

#[derive(Default)]
pub struct ExpiryEntries(SmallVec<[Vec<ExpiryEntry>; 1]>);

impl ExpiryEntries {
    pub fn push(&mut self, entry: ExpiryEntry) {
        match self.0.last_mut() {
            Some(block) if block.len() < BLOCK => block.push(entry),
            _ => self.0.push(vec![entry]),
        }
    }

    /// Removes and returns up to `most` of the newest entries.
    pub fn take_last(&mut self, most: usize) -> Vec<ExpiryEntry> {
        let mut taken = Vec::new();
        while taken.len() < most
            && let Some(block) = self.0.last_mut()
        {
            taken.extend(block.drain(block.len().saturating_sub(most - taken.len())..));
            if block.is_empty() {
                self.0.pop();
            }
        }
        taken
    }

    #[inline]
    pub fn len(&self) -> usize {
        // All blocks but the last are full.
        self.0.len().saturating_sub(1) * BLOCK + self.0.last().map_or(0, Vec::len)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = &ExpiryEntry> {
        self.0.iter().flatten()
    }
}

impl Extend<ExpiryEntry> for ExpiryEntries {
    fn extend<I: IntoIterator<Item = ExpiryEntry>>(&mut self, entries: I) {
        entries.into_iter().for_each(|entry| self.push(entry));
    }
}
