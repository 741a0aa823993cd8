//! What commands tell subscribers: keyspace events, of the classes that `notify-keyspace-events` selects, and messages.

use crate::slot::TableId;
use bytes::Bytes;

/// A set of classes of events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Classes(u16);

impl Classes {
    pub const NONE: Classes = Classes(0);
    /// Events are published on a channel for each key.
    pub const BY_KEY: Classes = Classes(1);
    /// Events are published on a channel for each name of an event.
    pub const BY_NAME: Classes = Classes(1 << 1);
    pub const GENERIC: Classes = Classes(1 << 2);
    pub const STRING: Classes = Classes(1 << 3);
    pub const LIST: Classes = Classes(1 << 4);
    pub const SET: Classes = Classes(1 << 5);
    pub const HASH: Classes = Classes(1 << 6);
    pub const SORTED_SET: Classes = Classes(1 << 7);
    pub const EXPIRED: Classes = Classes(1 << 8);
    pub const EVICTED: Classes = Classes(1 << 9);
    pub const STREAM: Classes = Classes(1 << 10);
    /// JSON documents and Bloom filters, which are modules in Redis.
    pub const MODULE: Classes = Classes(1 << 11);
    /// A key that was not there is written.
    pub const NEW: Classes = Classes(1 << 12);
    /// A command has looked for a key that is not there.
    pub const MISSED: Classes = Classes(1 << 13);

    pub fn with(self, other: Classes) -> Classes {
        Classes(self.0 | other.0)
    }

    pub fn without(self, other: Classes) -> Classes {
        Classes(self.0 & !other.0)
    }

    /// Whether one of these classes is in the set.
    pub fn has(self, classes: Classes) -> bool {
        self.0 & classes.0 != 0
    }

    /// The classes that commands have to note: none if no channel is chosen.
    pub fn noted(self) -> Classes {
        if self.has(Classes::BY_KEY.with(Classes::BY_NAME)) { self } else { Classes::NONE }
    }

    /// Parses the letters of Redis's parameter. Returns None for an unknown letter.
    pub fn parse(letters: &str) -> Option<Classes> {
        letters.chars().try_fold(Classes::NONE, |classes, letter| {
            let (_, class) = LETTERS.iter().find(|(known, _)| *known == letter)?;
            Some(classes.with(*class))
        })
    }

    /// The letters in Redis's order.
    pub fn letters(self) -> String {
        let mut left = self;
        let mut letters = String::new();
        for (letter, class) in LETTERS {
            if left.0 & class.0 == class.0 {
                left = left.without(class);
                letters.push(letter);
            }
        }
        letters
    }
}

/// `A` is first, since it stands for several classes.
const LETTERS: [(char, Classes); 15] = [
    ('A', Classes(0b1111_1111_1100)),
    ('g', Classes::GENERIC),
    ('$', Classes::STRING),
    ('l', Classes::LIST),
    ('s', Classes::SET),
    ('h', Classes::HASH),
    ('z', Classes::SORTED_SET),
    ('x', Classes::EXPIRED),
    ('e', Classes::EVICTED),
    ('t', Classes::STREAM),
    ('d', Classes::MODULE),
    ('n', Classes::NEW),
    ('K', Classes::BY_KEY),
    ('E', Classes::BY_NAME),
    ('m', Classes::MISSED),
];

/// Something that has happened to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub name: &'static str,
    pub table: TableId,
    pub key: Bytes,
}

/// A message for the subscribers of a channel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Publication {
    /// Published with SPUBLISH.
    pub sharded: bool,
    pub channel: Bytes,
    pub payload: Bytes,
}

/// A notification for subscribers, which is published once the command's effects are accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Note {
    Event(Event),
    Message(Publication),
}

/// The kinds of names that can be subscribed to. Equal names of two kinds have nothing to do with each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Space {
    Channels,
    Patterns,
    ShardChannels,
}

impl Publication {
    pub fn space(&self) -> Space {
        if self.sharded { Space::ShardChannels } else { Space::Channels }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn letters_are_those_of_redis() {
        for (given, shown) in [
            ("", ""),
            ("KEA", "AKE"),
            ("KEg$", "g$KE"),
            ("nmE", "nEm"),
            ("g$lshzxetdK", "AK"),
            ("g$lshzxet", "g$lshzxet"),
            ("A", "A"),
            ("KEAmn", "AnKEm"),
        ] {
            assert_eq!(Classes::parse(given).map(Classes::letters).as_deref(), Some(shown), "{given}");
        }
        assert_eq!(Classes::parse("KEA m"), None);
        assert_eq!(Classes::parse("Kq"), None);
    }

    #[test]
    fn without_a_channel_nothing_is_noted() {
        let noted = |letters| Classes::parse(letters).expect("they are known").noted();
        assert_eq!(noted("A"), Classes::NONE);
        assert!(noted("Ex").has(Classes::EXPIRED) && !noted("Ex").has(Classes::GENERIC));
    }
}
