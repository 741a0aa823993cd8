//! The names of the objects in an archive: FORMAT.md lists them. A name counts as one of them only if it is exactly as a
//! node writes it, because other objects in the location are not haypile's.

use haypile_base::slot::ShardId;
use haypile_storage::binlog::segment::{HEADER_BYTES, SegmentHeader};
use haypile_storage::checkpoint::is_of_backup;
use haypile_storage::own_files::is_number;
use std::path::Path;

pub const OWNER: &str = "archive.json";
pub const UNTIL: &str = "until.json";
pub const BASES: &str = "bases";
pub const FILES: &str = "files";
pub const SETTINGS: &str = "settings";
pub const LOGS: &str = "logs";
pub const CLAIMS: &str = "claims";
/// What the names of the objects in a directory begin with.
pub const ALL: &[&str] = &[OWNER, UNTIL, BASES, FILES, SETTINGS, LOGS];
const OUTDATED_SETTINGS: &str = "outdated-settings";

pub fn claim(node: &str) -> String {
    format!("{CLAIMS}/{node}")
}

pub fn base(time_ms: u64) -> String {
    format!("{BASES}/{time_ms:013}.json")
}

pub fn outdated_settings(base_ms: u64) -> String {
    of_base(base_ms, Path::new(OUTDATED_SETTINGS))
}

/// A file that only this base has. `path`: below the directory of the backup.
pub fn of_base(time_ms: u64, path: &Path) -> String {
    format!("{BASES}/{time_ms:013}/{}", path.display())
}

pub fn settings(time_ms: u64) -> String {
    format!("{SETTINGS}/{time_ms:013}.json")
}

/// The time in the name of a base or of settings.
pub fn time_of(name: &str) -> Option<u64> {
    let (BASES | SETTINGS, last) = name.split_once('/')? else { return None };
    padded(last.strip_suffix(".json")?, 13)
}

/// The time of the base that alone has this object.
pub fn base_of(name: &str) -> Option<u64> {
    let (time, path) = name.strip_prefix(BASES)?.strip_prefix('/')?.split_once('/')?;
    padded(time, 13).filter(|_| path == OUTDATED_SETTINGS || is_of_backup(path))
}

/// A file that bases share. `sum`: of its end.
pub fn shared(sum: u32, file_name: &str) -> String {
    format!("{FILES}/{sum:08x}-{file_name}")
}

/// The checksum in the name of a file that bases share.
pub fn sum_of(name: &str) -> Option<u32> {
    let (sum, file_name) = name.strip_prefix(FILES)?.strip_prefix('/')?.split_once('-')?;
    let is_data = is_hex(sum, 8) && is_number(file_name.strip_suffix(".sst")?, 1);
    u32::from_str_radix(sum, 16).ok().filter(|_| is_data)
}

/// The node in the name of a claim.
pub fn claimant(name: &str) -> Option<&str> {
    name.strip_prefix(CLAIMS)?.strip_prefix('/').filter(|node| is_hex(node, 40))
}

/// Whether a node gives this name to an object.
pub fn is_own(name: &str) -> bool {
    [OWNER, UNTIL].contains(&name)
        || time_of(name).or_else(|| base_of(name)).is_some()
        || sum_of(name).is_some()
        || claimant(name).is_some()
        || PieceName::parse(name, 0).is_some()
}

/// Whether a node has objects below this name.
pub fn is_own_directory(name: &str) -> bool {
    match name.split('/').collect::<Vec<_>>()[..] {
        [BASES | FILES | SETTINGS | LOGS | CLAIMS] => true,
        [BASES, time] => padded(time, 13).is_some(),
        [LOGS, shard] => padded(shard, 3).is_some(),
        _ => is_segment(name) || base_of(&format!("{name}/")).is_some(),
    }
}

pub fn is_segment(name: &str) -> bool {
    parse_segment(name).is_some()
}

/// The first LSN and the id.
fn parse_segment(name: &str) -> Option<(u64, u64)> {
    let (shard, segment) = name.strip_prefix(LOGS)?.strip_prefix('/')?.split_once('/')?;
    let (first, id) = segment.split_once('-').filter(|(_, id)| is_hex(id, 16))?;
    padded(shard, 3).and(padded(first, 20)).zip(u64::from_str_radix(id, 16).ok())
}

/// The number, if it is written with zeros up to so many digits, and in no other way.
fn padded(text: &str, digits: usize) -> Option<u64> {
    text.parse().ok().filter(|number| format!("{number:0digits$}") == text)
}

pub fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

pub fn logs(shard: ShardId) -> String {
    format!("{LOGS}/{:03}", shard.0)
}

pub fn segment(header: &SegmentHeader) -> String {
    format!("{}/{:020}-{:016x}", logs(header.shard), header.first.0, header.id)
}

/// `time_ms`: when its first frame was written.
pub fn piece(segment: &str, offset: u64, time_ms: u64) -> String {
    format!("{segment}/{offset:010}-{time_ms:013}")
}

/// A piece of a segment's file, as its name tells.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PieceName {
    /// The first LSN of the segment.
    pub first: u64,
    pub id: u64,
    pub offset: u64,
    pub time_ms: u64,
    pub bytes: u64,
    pub name: String,
}

impl PieceName {
    /// The pieces among these objects, of which the names and sizes are known.
    pub fn among(objects: &[(String, u64)]) -> Vec<PieceName> {
        objects.iter().filter_map(|(name, bytes)| PieceName::parse(name, *bytes)).collect()
    }

    /// False: it is a header alone, and its time does not say when the segment was begun.
    pub fn has_frames(&self) -> bool {
        self.offset + self.bytes > HEADER_BYTES as u64
    }

    fn parse(name: &str, bytes: u64) -> Option<PieceName> {
        let (segment, piece) = name.rsplit_once('/')?;
        let ((first, id), (offset, time)) = (parse_segment(segment)?, piece.split_once('-')?);
        let (offset, time_ms) = (padded(offset, 10)?, padded(time, 13)?);
        Some(PieceName { first, id, offset, time_ms, bytes, name: name.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_storage::binlog::Lsn;
    use haypile_storage::binlog::segment::Begun;

    #[test]
    fn names_tell_what_they_were_made_of() {
        let header = SegmentHeader {
            shard: ShardId(2),
            begun: Begun::Rolled,
            id: 0xfedc_ba98_7654_3210,
            first: Lsn(77),
            term: 1,
            previous: 0,
            previous_end: 0,
            durable: Lsn(0),
            open_from: Lsn(77),
            time_ms: 5,
        };
        let name = piece(&segment(&header), 4096, 1_797_800_672_999);
        assert_eq!(name, "logs/002/00000000000000000077-fedcba9876543210/0000004096-1797800672999");
        let parsed = PieceName::parse(&name, 9).expect("it is one");
        assert_eq!((parsed.first, parsed.id, parsed.offset), (77, header.id, 4096));
        assert_eq!((parsed.time_ms, parsed.bytes), (1_797_800_672_999, 9));
        assert_eq!(PieceName::parse("logs/002/readme", 9), None);
        assert_eq!(time_of(&base(12)), Some(12));
        assert_eq!(time_of(&of_base(12, Path::new("db/CURRENT"))), None);
    }
}
