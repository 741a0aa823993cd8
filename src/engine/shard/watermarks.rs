//! The watermarks of a shard's log, and the order that always holds between them. Every promise about acknowledged
//! writes rests on that order.

use haypile_storage::binlog::Lsn;

/// Each mark is the last LSN for which its condition is true. At the end of a turn, none is higher than the next one:
///
/// - A flush waits until the log is stable up to the last record that its files hold. So `persisted <= stable`.
/// - `StableLsn::advance` takes what is durable, or less. So `stable <= durable`.
/// - A sync covers only what was written when it began. So `durable <= written`.
///
/// After recovery, all marks but `persisted` are at the end of the log: recovery syncs the log, and continues it beyond
/// what the files hold. Replicas may receive the log up to either `stable` or `written` (`Shard::replicable`), and no
/// more than that is ever acknowledged to clients (`Shard::acknowledgeable`).
#[derive(Clone, Copy, Debug)]
pub struct Watermarks {
    /// RocksDB's files have everything.
    pub persisted: Lsn,
    /// Neither a crash of this node nor the recovery after it can lose it.
    pub stable: Lsn,
    /// Synced.
    pub durable: Lsn,
    /// Given to the operating system.
    pub written: Lsn,
}

impl Watermarks {
    pub fn check(&self) {
        let Watermarks { persisted, stable, durable, written } = *self;
        assert!(persisted <= stable && stable <= durable && durable <= written, "{self:?}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_that_are_ahead_of_the_log_are_seen() {
        let marks = Watermarks { persisted: Lsn(4), stable: Lsn(4), durable: Lsn(5), written: Lsn(9) };
        marks.check();
        for wrong in [
            Watermarks { persisted: Lsn(5), ..marks },
            Watermarks { stable: Lsn(6), ..marks },
            Watermarks { written: Lsn(4), ..marks },
        ] {
            assert!(std::panic::catch_unwind(|| wrong.check()).is_err(), "{wrong:?}");
        }
    }
}
