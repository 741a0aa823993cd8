//! How far a shard's log has got, and what always holds between these marks: every promise about acknowledged writes
//! rests on it.

use haypile_storage::binlog::Lsn;

/// Each mark is the last LSN for which it is true. At the end of a turn, none is higher than the next one:
///
/// - A seal waits until the log is stable up to the last record that its files hold. So `persisted <= stable`.
/// - `StableLsn::advance` takes what is durable, or less. So `stable <= durable`.
/// - A sync covers only what was written when it began. So `durable <= written`.
///
/// After a start all but `persisted` are the end of the log, which a start syncs, and lets continue behind what the
/// files hold. What followers may have is either `stable` or `written` (`Shard::released`), and clients are never told of
/// more (`Shard::answerable`).
#[derive(Clone, Copy, Debug)]
pub struct Watermarks {
    /// RocksDB's files have everything.
    pub persisted: Lsn,
    /// No crash of this node can lose it, nor the start after one.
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
