//! The interface of the two targets of a Pika's writes, a node and a cluster, and their common helpers.

use crate::tools::migrate::source::link::Ended;
use crate::tools::migrate::source::pika::link::BinlogWrite;
use crate::tools::migrate::source::pika::position::BinlogPositions;
use dial::refusal::Refusal;
use haypile_replication::from_redis::rdb::readable;

/// Records that a Pika logs for its own purposes, and that change no data.
pub const NO_OPS: [&str; 3] = ["padding", "dummy", "exec"];

/// A target that applies a Pika's writes, and stores their binlog positions atomically with them.
pub trait Receiver {
    /// The positions reached. None if the target has no dump yet.
    fn positions(&self) -> Option<&BinlogPositions>;

    /// Stores the positions of the dump.
    fn begin(&mut self, positions: BinlogPositions) -> Result<(), Ended>;

    /// Applies these writes. Those that the target refuses are added to `refused`, also if this fails.
    fn apply(&mut self, items: &[BinlogWrite], refused: &mut Vec<Refused>) -> Result<(), Ended>;

    /// The refused write at which an earlier run has stopped.
    fn stopped_at(&mut self) -> Result<Option<String>, String>;

    /// Stores that, or removes it. The stored positions may be behind that write.
    fn set_stopped_at(&mut self, refusal: Option<&str>) -> Result<(), String>;

    /// Lets the target delete only keys that expire up to this time, in milliseconds since the epoch: writes to the
    /// others may still be on their way. Other clients do not see these keys.
    fn expire_until(&mut self, ms: u64) -> Result<(), String>;

    /// Removes the stored positions.
    fn forget(&mut self) -> Result<(), String>;
}

/// A write that the target has refused.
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

/// The time at which to apply a write of this second. In a Pika, a key that expires in a second exists until that
/// second is over.
pub fn moment_ms(second: u32) -> u64 {
    (u64::from(second) * 1000).saturating_sub(1)
}

/// Tells errors that another attempt may overcome from those that it cannot.
pub fn ended(why: String) -> Ended {
    match Refusal::ScriptMemory.is_in(&why) || Refusal::TooLong.is_in(&why) {
        true => Ended::Failed(format!("a value is too large to be imported ({why})")),
        false => Ended::Lost(why),
    }
}
