//! Positions in the binlogs of a Pika, which has one binlog for each database.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::path::Path;

/// A position between two records of a binlog.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct BinlogPosition {
    pub file: u32,
    pub offset: u64,
}

impl fmt::Display for BinlogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.file, self.offset)
    }
}

impl BinlogPosition {
    /// Reads what `Display` writes.
    pub fn parse(text: &str) -> Option<BinlogPosition> {
        let (file, offset) = text.split_once(' ')?;
        Some(BinlogPosition { file: file.parse().ok()?, offset: offset.parse().ok()? })
    }
}

/// A position for each database.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BinlogPositions(pub BTreeMap<u32, BinlogPosition>);

impl fmt::Display for BinlogPositions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (db, position)) in self.0.iter().enumerate() {
            let comma = if at > 0 { ", " } else { "" };
            write!(f, "{comma}db{db} {position}")?;
        }
        Ok(())
    }
}

impl BinlogPositions {
    /// Reads what `Display` writes. None if it is something else.
    pub fn parse(text: &str) -> Option<BinlogPositions> {
        let position = |text: &str| {
            let (db, position) = text.split_once(' ')?;
            Some((db.strip_prefix("db")?.parse().ok()?, BinlogPosition::parse(position)?))
        };
        text.split(", ").map(position).collect::<Option<_>>().map(BinlogPositions)
    }

    /// The positions at which a dump was made, from the file `info` in the directory of each database.
    pub fn of_dump<'d>(databases: impl Iterator<Item = (u32, &'d Path)>) -> Result<BinlogPositions, String> {
        let mut positions = BinlogPositions::default();
        for (db, dir) in databases {
            // Pika 4 has several directories for a database, and keeps the file beside them.
            let files = [dir.join("info"), dir.join("../info")];
            let text = files.iter().find_map(|file| fs::read_to_string(file).ok()).ok_or_else(|| {
                format!("{}: it has no file \"info\", so it is not what BGSAVE has made", dir.display())
            })?;
            let position = position_in(&text)
                .ok_or_else(|| format!("{}: its file \"info\" is malformed", dir.display()))?;
            if positions.0.insert(db, position).is_some_and(|other| other != position) {
                return Err(format!(
                    "{}: the writes of a Pika in sharding mode cannot be replicated",
                    dir.display()
                ));
            }
        }
        Ok(positions)
    }
}

/// The lines of the file are the dump's duration, host, port, binlog file number and offset.
fn position_in(info: &str) -> Option<BinlogPosition> {
    let mut lines = info.lines().skip(3);
    Some(BinlogPosition { file: lines.next()?.parse().ok()?, offset: lines.next()?.parse().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_are_read_back() {
        let positions = BinlogPositions(
            [(0, BinlogPosition { file: 3, offset: 77 }), (5, BinlogPosition::default())].into(),
        );
        assert_eq!(positions.to_string(), "db0 3 77, db5 0 0");
        assert_eq!(BinlogPositions::parse(&positions.to_string()), Some(positions));
        for wrong in ["", "db0", "db0 1", "db0 1 2 3", "0 1 2", "db0 1 x"] {
            assert_eq!(BinlogPositions::parse(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn a_dump_says_where_it_ends() {
        assert_eq!(
            position_in("2s\n10.0.0.5\n9221\n12\n3456\n"),
            Some(BinlogPosition { file: 12, offset: 3456 })
        );
        assert_eq!(
            position_in("2s\n10.0.0.5\n9221\n12\n3456\n1\n99\n"),
            Some(BinlogPosition { file: 12, offset: 3456 })
        );
        assert_eq!(position_in("2s\n10.0.0.5\n9221\n"), None);
    }
}
