//! Ready keys, as Redis calls them: keys that have received what blocked clients wait for. Until those clients are
//! served, other commands on these keys wait here in order of arrival. The blocked clients themselves are in
//! `waiters.rs`.

use super::latch::{LatchHolder, LatchTarget, covers};
use bytes::Bytes;
use haypile_base::slot::TableId;
use rustc_hash::FxHashMap;
use std::collections::VecDeque;
use std::time::Instant;

pub type Key = (TableId, Bytes);

/// What a command has to wait for.
#[derive(Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// Until this key is not ready any more.
    Ready(Key),
    /// The command belongs to a blocked client, and waits until a client that blocked earlier has tried this key.
    Earlier(Key),
}

struct Ready {
    since: Instant,
    /// When a blocked client last tried the key.
    progress: Instant,
    /// The number of queues of blocked clients that are still being served.
    queues: usize,
}

#[derive(Default)]
pub struct ReadyKeys {
    keys: FxHashMap<Key, Ready>,
    /// Commands that wait for `Obstacle::Ready`, and those of their keys that are no longer ready.
    behind: FxHashMap<Key, VecDeque<LatchHolder>>,
    served: VecDeque<Key>,
    /// Commands that wait for `Obstacle::Earlier`, and those that may retry now.
    later: FxHashMap<Key, Vec<LatchHolder>>,
    passing: VecDeque<LatchHolder>,
}

impl ReadyKeys {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    pub fn has(&self, key: &Key) -> bool {
        self.keys.contains_key(key)
    }

    /// One more queue of blocked clients is to be served at this key.
    pub fn begin(&mut self, key: &Key) {
        let new = || {
            let now = Instant::now();
            Ready { since: now, progress: now, queues: 0 }
        };
        self.keys.entry(key.clone()).or_insert_with(new).queues += 1;
    }

    /// Notes that a blocked client has tried a ready key.
    pub fn advance(&mut self, key: &Key) {
        self.keys.get_mut(key).expect("it is ready until its queues have ended").progress = Instant::now();
        self.passing.extend(self.later.remove(key).into_iter().flatten());
    }

    /// Notes that one queue at this key has been served.
    pub fn end(&mut self, key: &Key) {
        self.advance(key);
        let ready = self.keys.get_mut(key).expect("it is ready until its queues have ended");
        ready.queues -= 1;
        if ready.queues == 0 {
            self.keys.remove(key);
            self.served.extend(self.behind.contains_key(key).then(|| key.clone()));
        }
    }

    pub fn since(&self, key: &Key) -> Option<Instant> {
        self.keys.get(key).map(|ready| ready.since)
    }

    /// The ready keys among these, each with the time at which it became ready.
    pub fn among<'a>(&'a self, names: &'a LatchTarget) -> impl Iterator<Item = (&'a Key, Instant)> {
        let (named, all) = match names {
            LatchTarget::Keys(keys) => (&keys[..], None),
            _ => (&[][..], Some(self.keys.iter().filter(|(key, _)| covers(names, key)))),
        };
        let named = named.iter().filter_map(|key| self.keys.get_key_value(key));
        named.chain(all.into_iter().flatten()).map(|(key, ready)| (key, ready.since))
    }

    /// The keys that no blocked client has tried since then.
    pub fn stuck(&self, since: Instant) -> Vec<Key> {
        let stuck = self.keys.iter().filter(|(_, ready)| ready.progress <= since);
        stuck.map(|(key, _)| key.clone()).collect()
    }

    /// Keeps a command until `next_to_pass` returns it.
    pub fn wait(&mut self, command: LatchHolder, obstacle: Obstacle) {
        match obstacle {
            Obstacle::Ready(key) => self.behind.entry(key).or_default().push_back(command),
            Obstacle::Earlier(key) => self.later.entry(key).or_default().push(command),
        }
    }

    pub fn may_have_passing(&self) -> bool {
        !self.passing.is_empty() || !self.served.is_empty()
    }

    /// The next command to retry. They come one at a time, because each may make its key ready again.
    pub fn next_to_pass(&mut self) -> Option<LatchHolder> {
        if let Some(command) = self.passing.pop_front() {
            return Some(command);
        }
        while let Some(key) = self.served.front() {
            if !self.keys.contains_key(key) {
                if let Some(command) = self.behind.get_mut(key).and_then(VecDeque::pop_front) {
                    return Some(command);
                }
                self.behind.remove(key);
            }
            self.served.pop_front();
        }
        None
    }
}
