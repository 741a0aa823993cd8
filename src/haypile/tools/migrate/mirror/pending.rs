//! The keys that have to be copied, each once however often it has changed, in the order in which they are due.

use crate::tools::migrate::target::by_key::DbKey;
use std::collections::{BTreeMap, HashMap};
use std::time::Instant;

/// With more than this, no further changes are read.
const BYTES_MAX: usize = 256 << 20;
/// What an entry costs besides its name.
const ENTRY_BYTES: usize = 200;

#[derive(Default)]
pub struct Pending {
    /// Keys are numbered as they are added. Those that are taken and not done are here too.
    numbers: HashMap<DbKey, u64>,
    queue: BTreeMap<(Instant, u64), DbKey>,
    next: u64,
    bytes: usize,
    /// `next` at the last `mark`, and how many keys from before it are left.
    marked: u64,
    before_mark: usize,
}

impl Pending {
    pub fn add(&mut self, name: DbKey, due: Instant) {
        if !self.numbers.contains_key(&name) {
            self.bytes += cost(&name);
            self.numbers.insert(name.clone(), self.next);
            self.queue.insert((due, self.next), name);
            self.next += 1;
        }
    }

    /// Takes keys that are due at this time. Each must be passed to `done` or `retry` before anything is added.
    pub fn take(&mut self, count: usize, time: Instant) -> Vec<DbKey> {
        let next = || Some(self.queue.first_entry().filter(|first| first.key().0 <= time)?.remove());
        std::iter::from_fn(next).take(count).collect()
    }

    pub fn done(&mut self, name: &DbKey) {
        let number = self.numbers.remove(name).expect("it was taken");
        self.before_mark -= usize::from(number < self.marked);
        self.bytes -= cost(name);
    }

    pub fn retry(&mut self, name: DbKey, due: Instant) {
        self.queue.insert((due, self.numbers[&name]), name);
    }

    /// Makes all keys due at once.
    pub fn hurry(&mut self) {
        let (now, all) = (Instant::now(), std::mem::take(&mut self.queue));
        self.queue = all.into_iter().map(|((_, number), name)| ((now, number), name)).collect();
    }

    pub fn mark(&mut self) {
        (self.marked, self.before_mark) = (self.next, self.numbers.len());
    }

    /// Whether all keys are done that were pending at the last `mark`.
    pub fn has_passed_mark(&self) -> bool {
        self.before_mark == 0
    }

    pub fn has(&self, name: &DbKey) -> bool {
        self.numbers.contains_key(name)
    }

    pub fn is_full(&self) -> bool {
        self.bytes > BYTES_MAX
    }
}

fn cost(name: &DbKey) -> usize {
    ENTRY_BYTES + 2 * name.key.len()
}
