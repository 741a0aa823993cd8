//! The subscribers of one core, by name and by connection.

use super::Space;
use super::other_nodes::Subscribers;
use bytes::Bytes;
use foldhash::fast::RandomState;
use haypile_base::keyevent::Publication;
use haypile_base::resp::glob;
use rustc_hash::FxHashMap;
use std::collections::{HashMap, HashSet};

type Names = HashSet<Bytes, RandomState>;

/// How many names of each kind a connection is subscribed to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub channels: usize,
    pub patterns: usize,
    pub shard_channels: usize,
}

impl Counts {
    pub fn any(self) -> bool {
        self != Counts::default()
    }

    /// The count that a subscribe or unsubscribe confirmation of this kind reports.
    pub fn reported(self, space: Space) -> usize {
        match space {
            Space::Channels | Space::Patterns => self.channels + self.patterns,
            Space::ShardChannels => self.shard_channels,
        }
    }

    pub fn total(self) -> usize {
        self.channels + self.patterns + self.shard_channels
    }
}

#[derive(Default)]
pub struct Subscriptions {
    /// By kind: the ids of the connections that are subscribed to a name, ascending.
    subscribers: [HashMap<Bytes, Vec<u64>, RandomState>; 3],
    /// By connection: its names of each kind. Only connections that have any.
    names: FxHashMap<u64, [Names; 3]>,
}

impl Subscriptions {
    /// Returns false if the connection is subscribed to this name already.
    pub fn add(&mut self, conn: u64, space: Space, name: &Bytes) -> bool {
        if !self.names.entry(conn).or_default()[space as usize].insert(name.clone()) {
            return false;
        }
        let subscribers = self.subscribers[space as usize].entry(name.clone()).or_default();
        if let Err(at) = subscribers.binary_search(&conn) {
            subscribers.insert(at, conn);
        }
        true
    }

    /// Returns false if the connection was not subscribed to this name.
    pub fn remove(&mut self, conn: u64, space: Space, name: &Bytes) -> bool {
        let Some(names) = self.names.get_mut(&conn) else { return false };
        if !names[space as usize].remove(name) {
            return false;
        }
        if names.iter().all(Names::is_empty) {
            self.names.remove(&conn);
        }
        let by_name = &mut self.subscribers[space as usize];
        if let Some(subscribers) = by_name.get_mut(name) {
            if let Ok(at) = subscribers.binary_search(&conn) {
                subscribers.remove(at);
            }
            if subscribers.is_empty() {
                by_name.remove(name);
            }
        }
        true
    }

    pub fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    /// The connections that are subscribed to a name.
    pub fn of(&self, space: Space, name: &[u8]) -> &[u64] {
        self.subscribers[space as usize].get(name).map_or(&[], Vec::as_slice)
    }

    pub fn count_of(&self, space: Space, name: Bytes) -> Subscribers {
        Subscribers { space, count: self.of(space, &name).len() as u32, name }
    }

    /// Every name that has subscribers, with their number.
    pub fn all(&self) -> Vec<Subscribers> {
        let names_in = |space: Space| {
            self.subscribers[space as usize].keys().map(move |name| self.count_of(space, name.clone()))
        };
        [Space::Channels, Space::Patterns, Space::ShardChannels].into_iter().flat_map(names_in).collect()
    }

    pub fn names_of(&self, conn: u64, space: Space) -> Vec<Bytes> {
        self.names.get(&conn).map_or_else(Vec::new, |names| names[space as usize].iter().cloned().collect())
    }

    pub fn counts(&self, conn: u64) -> Counts {
        let count = |space: Space| self.names.get(&conn).map_or(0, |names| names[space as usize].len());
        Counts {
            channels: count(Space::Channels),
            patterns: count(Space::Patterns),
            shard_channels: count(Space::ShardChannels),
        }
    }

    /// Calls `receive` with every connection that gets a message: the subscribers of its channel, then those
    /// of each pattern that matches.
    pub fn receivers(&self, message: &Publication, mut receive: impl FnMut(Option<&Bytes>, &[u64])) {
        if let Some(subscribers) = self.subscribers[message.space() as usize].get(&message.channel) {
            receive(None, subscribers);
        }
        if message.sharded {
            return;
        }
        for (pattern, subscribers) in &self.subscribers[Space::Patterns as usize] {
            if glob::matches(pattern, &message.channel, false) {
                receive(Some(pattern), subscribers);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn received(
        subscriptions: &Subscriptions,
        channel: &'static str,
        sharded: bool,
    ) -> Vec<(String, Vec<u64>)> {
        let message = Publication { sharded, channel: channel.into(), payload: Bytes::new() };
        let mut all = Vec::new();
        subscriptions.receivers(&message, |pattern, conns| {
            let by =
                pattern.map_or_else(String::new, |pattern| String::from_utf8_lossy(pattern).into_owned());
            all.push((by, conns.to_vec()));
        });
        all
    }

    #[test]
    fn messages_reach_channels_patterns_and_shard_channels_apart() {
        let mut all = Subscriptions::default();
        for (conn, space, name) in [
            (7, Space::Channels, "news"),
            (3, Space::Channels, "news"),
            (3, Space::Patterns, "n*"),
            (4, Space::Patterns, "x*"),
            (5, Space::ShardChannels, "news"),
        ] {
            assert!(all.add(conn, space, &name.into()));
            assert!(!all.add(conn, space, &name.into()), "only once");
        }
        assert_eq!(received(&all, "news", false), [(String::new(), vec![3, 7]), ("n*".into(), vec![3])]);
        assert_eq!(received(&all, "news", true), [(String::new(), vec![5])]);
        assert_eq!(received(&all, "other", false), []);
        let counts = all.counts(3);
        assert_eq!((counts.reported(Space::Patterns), counts.reported(Space::ShardChannels)), (2, 0));
    }

    #[test]
    fn nothing_is_left_of_those_who_have_gone() {
        let mut all = Subscriptions::default();
        for space in [Space::Channels, Space::Patterns, Space::ShardChannels] {
            for name in ["a", "b"] {
                all.add(1, space, &name.into());
                all.add(2, space, &name.into());
            }
        }
        assert!(!all.remove(3, Space::Channels, &"a".into()));
        assert!(!all.remove(1, Space::Channels, &"c".into()));
        for conn in [1, 2] {
            for space in [Space::Channels, Space::Patterns, Space::ShardChannels] {
                let names = all.names_of(conn, space);
                assert_eq!(names.len(), 2);
                assert!(names.iter().all(|name| all.remove(conn, space, name)));
            }
            assert!(!all.counts(conn).any());
        }
        assert!(all.names.is_empty() && all.subscribers.iter().all(HashMap::is_empty));
    }
}
