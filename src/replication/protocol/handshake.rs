//! The last argument of HAYPILE-FOLLOW, which says what kind of subscriber is connecting: a replica or a
//! change capture.
//!
//! It is an argument and not a message, so that an older node that does not know captures refuses one instead
//! of treating it as a replica. This file does not know the messages that come after it.

use haypile_base::resp::number;
use haypile_commands::types::dump::Reader;

/// Internal: the last option word of a primary that asks for records which it has lost. In sharding mode it is admitted
/// also by a node that is loading.
#[doc(hidden)]
pub const RECOVERS: &str = "recovers";

/// Internal: with this option word a capture says that it will not come back for the records that it misses.
#[doc(hidden)]
pub const TEMPORARY: &str = "temporary";

/// What subscribes to a primary's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subscriber {
    /// A node that stores the data. It serves clients on this port.
    Node { port: u16 },
    /// A change capture. It stores nothing, so it does not count as a replica, and no write waits for it.
    Capture(CaptureMode),
}

/// What a capture is sent for slots that have records which the capture lacks and the log no longer holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CaptureMode {
    /// Only the positions of the slots.
    Positions,
    /// Only positions, and also those of slots that the capture does not name: for a capture that starts with
    /// the next write.
    PositionsOfAll,
    /// The whole content of the slots, as a node gets it.
    Rows,
}

/// Internal: with this option word a replica says that its compaction keeps unprepared elements.
#[doc(hidden)]
pub const KEEPS_UNPREPARED: &str = "unprepared";

/// The optional messages that a replica accepts besides records and copies. Older versions accept none of
/// them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Extras {
    /// Side messages: function libraries and pub/sub messages.
    pub news: bool,
    /// Records that are to become visible at once, and marks.
    pub together: bool,
    /// Sorted sets in pages.
    pub pages: bool,
    /// Internal: records with patches.
    #[doc(hidden)]
    pub patches: bool,
    /// Internal: see `TEMPORARY`.
    #[doc(hidden)]
    pub is_temporary: bool,
    /// Internal: runs of records.
    #[doc(hidden)]
    pub runs: bool,
}

/// A Redis replica, or a program that acts as one, as it describes itself with REPLCONF, SYNC and PSYNC.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RedisPeer {
    /// Where it serves clients.
    pub port: u16,
    /// It accepts a full copy of unknown length that ends with a delimiter (`capa eof`).
    pub takes_mark: bool,
    /// It wants the copy, and no stream behind it.
    pub only_copy: bool,
    /// It wants only the function libraries of the copy.
    pub only_functions: bool,
    /// It accepts a copy of only the slots that this node has.
    pub takes_part: bool,
    /// The oldest server version that it may be.
    pub reader: Reader,
    /// `reader` is exact, because the replica has named its version, as Valkey does.
    pub names_version: bool,
    /// It sent PSYNC, so it gets the replication id before the copy.
    pub knows_streams: bool,
    /// The replication id that it had before, and the offset of the first byte that it lacks.
    pub resumes: Option<(String, u64)>,
}

impl Extras {
    /// Records one of the option words after the address. Unknown words are ignored, because a later version
    /// may accept messages that this one does not send.
    pub fn note(&mut self, word: &[u8]) {
        match word {
            b"news" => self.news = true,
            b"together" => self.together = true,
            b"pages" => self.pages = true,
            b"patches" => self.patches = true,
            b"runs" => self.runs = true,
            word => self.is_temporary |= word == TEMPORARY.as_bytes(),
        }
    }
}

impl Subscriber {
    /// None if the argument is invalid.
    pub fn parse(word: &[u8]) -> Option<Subscriber> {
        match word {
            b"capture" => Some(Subscriber::Capture(CaptureMode::Positions)),
            b"capture-now" => Some(Subscriber::Capture(CaptureMode::PositionsOfAll)),
            b"capture-rows" => Some(Subscriber::Capture(CaptureMode::Rows)),
            port => {
                let port = number::parse_i64(port).and_then(|port| u16::try_from(port).ok())?;
                Some(Subscriber::Node { port })
            }
        }
    }

    pub fn word(self) -> String {
        match self {
            Subscriber::Node { port } => port.to_string(),
            Subscriber::Capture(CaptureMode::Positions) => "capture".into(),
            Subscriber::Capture(CaptureMode::PositionsOfAll) => "capture-now".into(),
            Subscriber::Capture(CaptureMode::Rows) => "capture-rows".into(),
        }
    }

    /// Whether a copy of slots consists of their positions only.
    pub fn positions_only(self) -> bool {
        matches!(self, Subscriber::Capture(CaptureMode::Positions | CaptureMode::PositionsOfAll))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_word_says_who_it_is_and_no_port_is_a_capture() {
        let captures =
            [CaptureMode::Positions, CaptureMode::PositionsOfAll, CaptureMode::Rows].map(Subscriber::Capture);
        for peer in captures.into_iter().chain([0, 9221, u16::MAX].map(|port| Subscriber::Node { port })) {
            assert_eq!(Subscriber::parse(peer.word().as_bytes()), Some(peer));
        }
        for word in ["", "-1", "65536", "Capture", "capture ", "capture-", "now"] {
            assert_eq!(Subscriber::parse(word.as_bytes()), None, "{word}");
        }
    }
}
