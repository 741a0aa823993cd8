//! Who gets the writes of a Pika: a node or a cluster. And what both have in common.

use crate::tools::migrate::source::pika::link::{BinlogWrite, Ended};
use crate::tools::migrate::source::pika::position::BinlogPositions;
use haypile_base::resp::encode;
use haypile_replication::from_redis::rdb::readable;

/// What a Pika writes for itself, and stands for nothing.
pub const NO_OPS: [&str; 3] = ["padding", "dummy", "exec"];

/// Who gets the writes of a Pika, and notes with them how far they go.
pub trait Receiver {
    /// None: no Pika was followed.
    fn places(&self) -> Option<&BinlogPositions>;

    /// Notes where to begin.
    fn begin(&mut self, places: BinlogPositions) -> Result<(), Ended>;

    /// Does what these say. Returns what was not accepted.
    fn apply(&mut self, items: &[BinlogWrite]) -> Result<Vec<Refused>, Ended>;

    /// Has it delete nothing whose time comes later than this, milliseconds since the epoch: what the Pika has still written
    /// to such keys may be on its way. Nobody else sees them.
    fn expire_until(&mut self, ms: u64) -> Result<(), String>;

    /// Removes what it has noted.
    fn forget(&mut self) -> Result<(), String>;
}

/// A write that was not accepted.
pub struct Refused {
    pub command: String,
    pub why: String,
}

impl Refused {
    pub fn new(item: &BinlogWrite, why: &str) -> Refused {
        let lines = item.command.split(|byte| *byte == b'\n').skip(2).step_by(2).take(2);
        let words: Vec<_> = lines.map(|word| readable(word.trim_ascii_end())).collect();
        Refused { command: words.join(" "), why: why.to_owned() }
    }
}

/// To a Pika, a key that ends in a second is there until this second is over.
pub fn moment_ms(second: u32) -> u64 {
    (u64::from(second) * 1000).saturating_sub(1)
}

pub fn command(words: &[&str], out: &mut Vec<u8>) {
    encode::command(words.iter().map(|word| word.as_bytes()), out);
}
