//! When rows expire, as a list that grows in blocks: no turn of a core moves all of it.

use super::key::Generation;
use super::memtable::KeyName;
use smallvec::SmallVec;

/// When a row or one of its fields expires: an entry of the time index.
pub type ExpiryEntry = (u64, Generation, KeyName);

const BLOCK: usize = 4096;

#[derive(Default)]
pub struct ExpiryEntries(SmallVec<[Vec<ExpiryEntry>; 1]>);

impl ExpiryEntries {
    pub fn push(&mut self, moment: ExpiryEntry) {
        match self.0.last_mut() {
            Some(block) if block.len() < BLOCK => block.push(moment),
            _ => self.0.push(vec![moment]),
        }
    }

    /// Takes up to `most` of those that came last.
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
    fn extend<I: IntoIterator<Item = ExpiryEntry>>(&mut self, moments: I) {
        moments.into_iter().for_each(|moment| self.push(moment));
    }
}
