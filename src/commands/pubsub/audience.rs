//! Which channels have subscribers on which cores. All cores of the node share it.
//!
//! Publishers read counters without a lock. The exact names are behind locks, which only subscribing,
//! unsubscribing, PUBSUB and INFO take.

use super::Space;
use super::other_nodes::OtherNodes;
use bytes::Bytes;
use foldhash::fast::RandomState;
use haypile_base::keyevent::Publication;
use haypile_base::resp::glob;
use haypile_base::slot::CoreId;
use std::collections::HashMap;
use std::hash::BuildHasher;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Channels are hashed to this many rows of counters. After a collision, a message may go to a core that has
/// no subscriber for it.
const ROWS: usize = 4096;

/// The cores that a message has to reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    Nobody,
    /// Only the core that asks.
    Here,
    Elsewhere,
}

type Subscribers = HashMap<Bytes, usize, RandomState>;

pub struct Audience {
    cores: usize,
    /// For each row and core: how many subscriptions to the row's channels the core has.
    channels: Box<[AtomicU32]>,
    /// For each core: how many subscriptions to patterns it has.
    patterns: Box<[AtomicU32]>,
    /// The sum of all these.
    all: AtomicU32,
    hasher: RandomState,
    /// By kind: the number of subscribers of each name.
    subscribers: [Mutex<Subscribers>; 3],
    other_nodes: OtherNodes,
}

impl Audience {
    pub fn new(cores: u16) -> Audience {
        let cores = usize::from(cores);
        let zeros = |count| (0..count).map(|_| AtomicU32::new(0)).collect();
        Audience {
            cores,
            channels: zeros(ROWS * cores),
            patterns: zeros(cores),
            all: AtomicU32::new(0),
            hasher: RandomState::default(),
            subscribers: Default::default(),
            other_nodes: OtherNodes::new(cores),
        }
    }

    /// In a cluster: the subscribers at the other nodes, which no other function here counts.
    pub fn other_nodes(&self) -> &OtherNodes {
        &self.other_nodes
    }

    fn row(&self, channel: &[u8]) -> &[AtomicU32] {
        let row = self.hasher.hash_one(channel) as usize % ROWS;
        &self.channels[row * self.cores..][..self.cores]
    }

    /// The cores' counters for a name.
    fn counters(&self, space: Space, name: &[u8]) -> &[AtomicU32] {
        if space == Space::Patterns { &self.patterns } else { self.row(name) }
    }

    /// A connection of `core` has subscribed to one more name. Must be called before the connection gets its
    /// confirmation.
    pub fn add(&self, core: CoreId, space: Space, name: &Bytes) {
        *self.names(space).entry(name.clone()).or_default() += 1;
        self.counters(space, name)[usize::from(core.0)].fetch_add(1, Ordering::Release);
        self.all.fetch_add(1, Ordering::Release);
    }

    pub fn is_empty(&self) -> bool {
        self.all.load(Ordering::Acquire) == 0
    }

    pub fn remove(&self, core: CoreId, space: Space, name: &Bytes) {
        self.counters(space, name)[usize::from(core.0)].fetch_sub(1, Ordering::Release);
        self.all.fetch_sub(1, Ordering::Release);
        let mut names = self.names(space);
        if let Some(count) = names.get_mut(name) {
            *count -= 1;
            if *count == 0 {
                names.remove(name);
            }
        }
    }

    /// Which cores have to see a message of `core`.
    pub fn reach(&self, core: CoreId, message: &Publication) -> Reach {
        let mut reach = Reach::Nobody;
        for of in self.listening(message) {
            if of != core {
                return Reach::Elsewhere;
            }
            reach = Reach::Here;
        }
        reach
    }

    /// The cores that may have subscribers of a message.
    pub fn listening(&self, message: &Publication) -> impl Iterator<Item = CoreId> {
        let (row, sharded) = (self.row(&message.channel), message.sharded);
        let some = |counter: &AtomicU32| counter.load(Ordering::Acquire) > 0;
        let listens = move |core: &usize| some(&row[*core]) || (!sharded && some(&self.patterns[*core]));
        (0..self.cores).filter(listens).map(|core| CoreId(core as u16))
    }

    /// How many subscriptions a message would meet now.
    pub fn receivers(&self, message: &Publication) -> usize {
        if self.listening(message).next().is_none() {
            return 0;
        }
        let matching = |(pattern, count): (&Bytes, &usize)| {
            if glob::matches(pattern, &message.channel, false) { *count } else { 0 }
        };
        let by_pattern = match message.sharded {
            true => 0,
            false => self.names(Space::Patterns).iter().map(matching).sum(),
        };
        self.subscribers(message.space(), &message.channel) + by_pattern
    }

    /// The number of distinct names that have a subscriber.
    pub fn count(&self, space: Space) -> usize {
        self.names(space).len()
    }

    pub fn all_names(&self, space: Space) -> Vec<Bytes> {
        self.names(space).keys().cloned().collect()
    }

    pub fn subscribers(&self, space: Space, name: &[u8]) -> usize {
        self.names(space).get(name).copied().unwrap_or(0)
    }

    /// A panic cannot leave the names half changed, so poisoning is ignored.
    fn names(&self, space: Space) -> MutexGuard<'_, Subscribers> {
        self.subscribers[space as usize].lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Of a node with one core.
impl Default for Audience {
    fn default() -> Audience {
        Audience::new(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_publisher_knows_which_cores_matter() {
        let (audience, a, b) = (Audience::new(2), CoreId(0), CoreId(1));
        let message = |sharded| Publication { sharded, channel: "c".into(), payload: Bytes::new() };
        let reach = |sharded| [a, b].map(|core| audience.reach(core, &message(sharded)));
        assert_eq!(reach(false), [Reach::Nobody, Reach::Nobody]);
        audience.add(a, Space::Channels, &"c".into());
        assert_eq!(reach(false), [Reach::Here, Reach::Elsewhere]);
        audience.add(b, Space::Patterns, &"x".into());
        assert_eq!(reach(false), [Reach::Elsewhere, Reach::Elsewhere]);
        assert_eq!(reach(true), [Reach::Here, Reach::Elsewhere], "patterns are for channels only");
        audience.add(a, Space::Patterns, &"c*".into());
        assert_eq!([false, true].map(|sharded| audience.receivers(&message(sharded))), [2, 0]);
        audience.remove(a, Space::Patterns, &"c*".into());
        audience.remove(a, Space::Channels, &"c".into());
        audience.remove(b, Space::Patterns, &"x".into());
        assert_eq!(reach(false), [Reach::Nobody, Reach::Nobody]);
    }

    #[test]
    fn names_are_counted_once_on_all_cores() {
        let audience = Audience::new(2);
        for core in [0, 1] {
            audience.add(CoreId(core), Space::Channels, &"c".into());
        }
        assert_eq!((audience.count(Space::Channels), audience.subscribers(Space::Channels, b"c")), (1, 2));
        assert_eq!((audience.count(Space::ShardChannels), audience.count(Space::Patterns)), (0, 0));
        audience.remove(CoreId(0), Space::Channels, &"c".into());
        assert_eq!(audience.all_names(Space::Channels), ["c"]);
        audience.remove(CoreId(1), Space::Channels, &"c".into());
        assert!(audience.all_names(Space::Channels).is_empty());
    }
}
