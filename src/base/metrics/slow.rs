//! The slow log of one core: slow commands, with their arguments and the stage in which they spent the time.

pub use crate::resp::logged::{LoggedArgs, request_bytes};
use bytes::Bytes;
use std::collections::VecDeque;

/// The logs of COMMANDLOG.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandLog {
    Slow,
    LargeRequest,
    LargeReply,
}

/// Where a slow command was processed or had to wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// It ran at once on its connection's core.
    Run,
    /// It waited on its connection's core: for the disk or latches, or because it was long.
    Wait,
    /// Another core owns its key.
    Hop,
    /// It ran as a multi-shard transaction.
    Gather,
    /// It was a large command, processed on the pool.
    Giant,
    /// It sent a request to every core.
    Ask,
    /// `Wait` and `Hop`, where the owner of the keys has said why it took long.
    WaitFor(Cause),
    HopFor(Cause),
}

/// What a command has waited for at the owner of its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    Disk,
    Keys,
    WriteStall,
    LongCommand,
    Replies,
    EarlierCommand,
}

impl Cause {
    pub const COUNT: usize = Cause::EarlierCommand as usize + 1;

    pub fn name(self) -> &'static str {
        match self {
            Cause::Disk => "disk",
            Cause::Keys => "keys",
            Cause::WriteStall => "stall",
            Cause::LongCommand => "pool",
            Cause::Replies => "output",
            Cause::EarlierCommand => "order",
        }
    }
}

impl Stage {
    #[must_use]
    pub fn because_of(self, cause: Cause) -> Stage {
        match self {
            Stage::Wait | Stage::WaitFor(_) => Stage::WaitFor(cause),
            Stage::Hop | Stage::HopFor(_) => Stage::HopFor(cause),
            other => other,
        }
    }

    pub fn cause(self) -> Option<Cause> {
        if let Stage::WaitFor(cause) | Stage::HopFor(cause) = self { Some(cause) } else { None }
    }

    pub fn name(self) -> &'static str {
        match self {
            Stage::Run => "run",
            Stage::Wait | Stage::WaitFor(_) => "wait",
            Stage::Hop | Stage::HopFor(_) => "hop",
            Stage::Gather => "gather",
            Stage::Giant => "giant",
            Stage::Ask => "ask",
        }
    }
}

/// One slow command.
#[derive(Clone, Debug)]
pub struct SlowEntry {
    /// Unique on this node, growing with time.
    pub id: u64,
    /// When the command was answered, in seconds since the epoch.
    pub at_s: u64,
    /// In the logs of large requests and replies, these are bytes.
    pub micros: u64,
    pub words: LoggedArgs,
    /// Address and name of the client.
    pub addr: String,
    pub name: Bytes,
    pub stage: Stage,
}

/// The last slow commands of one core, oldest first.
#[derive(Debug, Default)]
pub struct SlowLog {
    entries: VecDeque<SlowEntry>,
}

impl SlowLog {
    /// Adds an entry, dropping the oldest ones beyond `len_max`.
    pub fn push(&mut self, entry: SlowEntry, len_max: usize) {
        self.entries.push_back(entry);
        while self.entries.len() > len_max {
            self.entries.pop_front();
        }
    }

    /// The newest entries, at most `count`.
    pub fn newest(&self, count: usize) -> Vec<SlowEntry> {
        self.entries.iter().rev().take(count).cloned().collect()
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn clear(&mut self) {
        self.entries.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(words: &LoggedArgs) -> Vec<String> {
        words.iter().map(|word| String::from_utf8_lossy(word).into_owned()).collect()
    }

    #[test]
    fn words_are_cut_as_redis_cuts_them() {
        let long = vec![b'x'; 130];
        let words = LoggedArgs::of(2, |at| if at == 0 { b"GET" } else { &long });
        assert_eq!(texts(&words), ["GET".to_owned(), "x".repeat(128) + "... (2 more bytes)"]);
        let many = LoggedArgs::of(40, |_| b"k");
        assert_eq!(many.iter().count(), 32);
        assert_eq!(texts(&many)[31], "... (9 more arguments)");
        assert_eq!(LoggedArgs::of(32, |_| b"k").iter().last(), Some(&b"k"[..]));
    }

    #[test]
    fn the_oldest_give_way() {
        let mut log = SlowLog::default();
        for id in 0..5 {
            let entry = SlowEntry {
                id,
                at_s: 0,
                micros: 1,
                words: LoggedArgs::default(),
                addr: String::new(),
                name: Bytes::new(),
                stage: Stage::Run,
            };
            log.push(entry, 3);
        }
        assert_eq!(log.newest(2).iter().map(|entry| entry.id).collect::<Vec<_>>(), [4, 3]);
        assert_eq!(log.newest(9).len(), 3);
    }
}
