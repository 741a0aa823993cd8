//! Switches for the fast paths, so that tests can compare results with and without each of them.
//!
//! `HAYPILE_WITHOUT=write-batch,name-tables` turns these two off for the whole process.

use std::sync::LazyLock;

const VARIABLE: &str = "HAYPILE_WITHOUT";

/// A shortcut that must never change a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FastPath {
    /// Consecutive commands on one key share a log record.
    WriteBatch,
    /// Within a write batch, pushes and pops of one item run without their handler.
    ListEnds,
    /// Commands with one key share the checks of admission with their neighbours in a pipeline.
    PlainCommands,
    /// Fields and members of flushed collections stay in memory, packed.
    NameTables,
    /// Cold reads decode RocksDB's blocks themselves.
    DirectReads,
    /// Long strings get a column family of their own. Turning this off does not remove one that exists.
    PieceFamily,
    /// A pipeline that takes long lets the commands of other clients pass.
    TimeSlices,
    /// Internal: large values get a column family that is not compacted. Those that are there stay without it.
    #[doc(hidden)]
    BlobFamily,
    /// Internal: a busy core checks its timers every few milliseconds, not only as often as an idle one.
    #[doc(hidden)]
    FrequentTicks,
    /// Internal: ranges of a collection that were read stay in memory.
    #[doc(hidden)]
    RangeCache,
    /// Internal: whole sorted sets of up to 4,096 members stay in memory, packed.
    #[doc(hidden)]
    SortedSetCache,
}

const NAMES: [(&str, FastPath); 11] = [
    ("write-batch", FastPath::WriteBatch),
    ("list-ends", FastPath::ListEnds),
    ("plain-commands", FastPath::PlainCommands),
    ("name-tables", FastPath::NameTables),
    ("direct-reads", FastPath::DirectReads),
    ("piece-family", FastPath::PieceFamily),
    ("time-slices", FastPath::TimeSlices),
    ("blob-family", FastPath::BlobFamily),
    ("frequent-ticks", FastPath::FrequentTicks),
    ("range-cache", FastPath::RangeCache),
    ("sorted-set-cache", FastPath::SortedSetCache),
];

static OFF: LazyLock<Result<Vec<FastPath>, String>> =
    LazyLock::new(|| parse(&std::env::var_os(VARIABLE).unwrap_or_default().to_string_lossy()));

impl FastPath {
    /// The answer never changes. Keep it in a field instead of asking for each command.
    pub fn is_on(self) -> bool {
        !OFF.as_ref().is_ok_and(|off| off.contains(&self))
    }
}

/// Fails if the variable names no fast path: a test with a misspelt name would compare nothing.
pub fn check() -> Result<(), String> {
    OFF.as_ref().map(drop).map_err(String::clone)
}

fn parse(list: &str) -> Result<Vec<FastPath>, String> {
    let find = |name: &str| {
        let found = NAMES.iter().find(|(known, _)| *known == name).map(|(_, path)| *path);
        found.ok_or_else(|| {
            format!("{VARIABLE}: {name:?} is not one of {}", NAMES.map(|(known, _)| known).join(", "))
        })
    };
    list.split(',').filter(|name| !name.is_empty()).map(find).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_names_are_accepted() {
        assert_eq!(parse(""), Ok(Vec::new()));
        assert_eq!(parse("list-ends,name-tables"), Ok(vec![FastPath::ListEnds, FastPath::NameTables]));
        assert!(parse("list-end").unwrap_err().contains("\"list-end\" is not one of write-batch, "));
    }
}
