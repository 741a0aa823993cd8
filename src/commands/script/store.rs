//! The scripts that clients can call by their hash.

use super::{Script, Sha};
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

/// A bounded set of scripts. When it is full, the oldest ones are forgotten: clients that call such a script get
/// NOSCRIPT, and send it again.
#[derive(Debug)]
pub struct Scripts {
    by_sha: HashMap<Sha, Arc<Script>>,
    /// In the order in which they were added.
    order: VecDeque<Sha>,
    bytes: usize,
    bytes_max: usize,
}

impl Scripts {
    pub fn new(bytes_max: usize) -> Scripts {
        Scripts { by_sha: HashMap::new(), order: VecDeque::new(), bytes: 0, bytes_max }
    }

    pub fn get(&self, sha: &Sha) -> Option<&Arc<Script>> {
        self.by_sha.get(sha)
    }

    /// Whether there is a script of this name, which need not even be a hash.
    pub fn has(&self, name: &[u8]) -> bool {
        Sha::parse(name).is_some_and(|sha| self.by_sha.contains_key(&sha))
    }

    /// Adds a script unless it is there. One that is larger than the whole store is not kept.
    pub fn insert(&mut self, script: Arc<Script>) {
        let size = Scripts::size(&script);
        if size > self.bytes_max || self.by_sha.contains_key(&script.sha) {
            return;
        }
        while self.bytes + size > self.bytes_max {
            let oldest = self.order.pop_front().and_then(|sha| self.by_sha.remove(&sha));
            self.bytes -= Scripts::size(&oldest.expect("what takes memory is in both"));
        }
        self.bytes += size;
        self.order.push_back(script.sha);
        self.by_sha.insert(script.sha, script);
    }

    pub fn flush(&mut self) {
        *self = Scripts::new(self.bytes_max);
    }

    pub fn len(&self) -> usize {
        self.by_sha.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_sha.is_empty()
    }

    /// Memory of all scripts.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    fn size(script: &Script) -> usize {
        /// Beside its text, in both collections.
        const ENTRY_BYTES: usize = 200;
        script.text.len() + ENTRY_BYTES
    }
}
