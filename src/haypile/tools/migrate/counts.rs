//! Counts what an import has loaded and skipped, for its summary.

use haypile_replication::from_redis::skipped_keys::SkippedKeys;
use haypile_replication::from_redis::unsupported::{Listed, Unsupported};
use std::fmt;

#[derive(Default)]
pub struct Counts {
    pub keys: u64,
    pub commands: u64,
    /// Values that haypile does not support, and the further types of a Pika key that has several.
    pub skipped: u64,
    /// Bytes after the last complete command or transaction of an append-only file.
    pub cut_off: u64,
    pub skipped_keys: SkippedKeys,
    listed: Listed,
}

impl Counts {
    /// Prints and counts something that is skipped, the first time that it occurs.
    pub fn skip(&mut self, what: &Unsupported) {
        if self.listed.is_new(what) {
            println!("left out: {what}");
            self.skipped += 1;
        }
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} keys, {} commands", self.keys, self.commands)?;
        if self.skipped > 0 {
            write!(f, "; {} were left out", self.skipped)?;
        }
        if let bytes @ 1.. = self.cut_off {
            write!(
                f,
                "; the last {bytes} bytes are not a complete command or transaction, and were left out"
            )?;
        }
        Ok(())
    }
}
