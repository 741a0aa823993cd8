//! `backup.toml` lists the contents of a backup. It is written last, so a backup that has it is complete.

use crate::own_files::at;
use haypile_base::util::atomic_file;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

pub const NAME: &str = "backup.toml";
const FORMAT: u32 = 1;
/// In front of the checksum of the text, on the last line.
const SUM: &str = "# crc32 ";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    pub format: u32,
    /// The backup's point in time, in milliseconds since the epoch.
    pub time_ms: u64,
    /// The version of the program that made it.
    pub version: String,
    /// The node's id, from `haypile.id`.
    pub node: String,
    pub shards: u16,
    pub slot_hash: String,
    pub slots: u16,
    /// By shard: the last LSN of its log.
    pub ends: Vec<u64>,
    pub file: Vec<Entry>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Entry {
    /// Below the directory of the backup.
    pub path: PathBuf,
    pub bytes: u64,
    /// None for RocksDB's files of data, of which every block has a checksum.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub crc32: Option<u32>,
}

#[derive(Deserialize)]
struct Head {
    format: u32,
}

impl Manifest {
    /// The size of all files.
    pub fn bytes(&self) -> u64 {
        self.file.iter().map(|entry| entry.bytes).sum()
    }

    /// Reads the manifest of the backup in `dir`.
    pub fn read(dir: &Path) -> Result<Manifest, String> {
        let path = dir.join(NAME);
        let text = fs::read_to_string(&path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => {
                format!("{}: there is no {NAME}: not a complete backup", dir.display())
            }
            _ => at(&path)(error),
        })?;
        Manifest::parse(&text).map_err(|why| format!("{}: {why}", path.display()))
    }

    pub(super) fn parse(text: &str) -> Result<Manifest, String> {
        let head: Head = toml::from_str(text).map_err(|error| error.to_string())?;
        if head.format > FORMAT {
            return Err(format!(
                "format {}, and this program knows up to {FORMAT}: use a newer one",
                head.format
            ));
        }
        let (body, sum) = text.rsplit_once(SUM).ok_or("its last line is missing")?;
        if sum.trim_end() != format!("{:08x}", crc32fast::hash(body.as_bytes())) {
            return Err("it was changed: its checksum is wrong".into());
        }
        toml::from_str(text).map_err(|error| error.to_string())
    }

    pub fn write(&self, dir: &Path) -> Result<(), String> {
        let mut text = toml::to_string(self).expect("plain fields are always TOML");
        let sum = crc32fast::hash(text.as_bytes());
        text.push_str(&format!("{SUM}{sum:08x}\n"));
        let path = dir.join(NAME);
        atomic_file::replace(&path, text.as_bytes()).map_err(at(&path))
    }

    pub fn new(node: &NodeIdentity, time_ms: u64, ends: Vec<u64>, file: Vec<Entry>) -> Manifest {
        let NodeIdentity { id, shards, slot_hash, slots } = node.clone();
        let version = env!("CARGO_PKG_VERSION").to_owned();
        Manifest { format: FORMAT, time_ms, version, node: id, shards, slot_hash, slots, ends, file }
    }
}

/// The properties that were fixed when the node's data directory was created.
#[derive(Clone, Debug)]
pub struct NodeIdentity {
    pub id: String,
    pub shards: u16,
    pub slot_hash: String,
    pub slots: u16,
}

impl Entry {
    /// Describes a file as it is now.
    pub fn of(dir: &Path, path: PathBuf) -> Result<Entry, String> {
        let file = dir.join(&path);
        let bytes = fs::metadata(&file).map_err(at(&file))?.len();
        let has_own_sums = path.extension().is_some_and(|extension| extension == "sst");
        let crc32 = if has_own_sums { None } else { Some(sum(&file).map_err(at(&file))?) };
        Ok(Entry { path, bytes, crc32 })
    }

    /// Whether the file is still the same, as far as its size and checksum tell.
    pub fn check(&self, dir: &Path) -> Result<(), String> {
        let now = Entry::of(dir, self.path.clone())?;
        let why = match now == *self {
            true => return Ok(()),
            false if now.bytes != self.bytes => format!("{} bytes, not {}", now.bytes, self.bytes),
            false => "it was changed: its checksum is wrong".into(),
        };
        Err(format!("{}: {why}", dir.join(&self.path).display()))
    }
}

fn sum(path: &Path) -> io::Result<u32> {
    let (mut file, mut buffer) = (File::open(path)?, vec![0; 1 << 20]);
    let mut sum = crc32fast::Hasher::new();
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(sum.finalize()),
            count => sum.update(&buffer[..count]),
        }
    }
}

/// All files below `dir`, sorted, each with its path below it.
pub fn files_below(dir: &Path) -> Result<Vec<PathBuf>, String> {
    let (mut found, mut left) = (Vec::new(), vec![PathBuf::new()]);
    while let Some(below) = left.pop() {
        let path = dir.join(&below);
        for entry in fs::read_dir(&path).map_err(at(&path))? {
            let entry = entry.map_err(at(&path))?;
            let is_dir = entry.file_type().map_err(at(&path))?.is_dir();
            if is_dir { &mut left } else { &mut found }.push(below.join(entry.file_name()));
        }
    }
    found.sort();
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_manifest_and_changed_files_are_noticed() {
        let dir = tempfile::tempdir().expect("there is a temporary directory");
        let dir = dir.path();
        fs::create_dir(dir.join("db")).expect("it is ours");
        fs::write(dir.join("db/MANIFEST"), "files").expect("it is ours");
        fs::write(dir.join("db/1.sst"), "data").expect("it is ours");
        let paths = files_below(dir).expect("it can be read");
        assert_eq!(paths, [PathBuf::from("db/1.sst"), PathBuf::from("db/MANIFEST")]);
        let entries: Vec<Entry> =
            paths.into_iter().map(|path| Entry::of(dir, path).expect("it is there")).collect();
        assert_eq!(entries.iter().map(|entry| entry.crc32.is_some()).collect::<Vec<_>>(), [false, true]);
        let node = NodeIdentity { id: "a".repeat(40), shards: 1, slot_hash: "crc32".into(), slots: 1024 };
        let manifest = Manifest::new(&node, 1, vec![7], entries.clone());
        manifest.write(dir).expect("it is ours");
        assert_eq!(Manifest::read(dir).as_ref(), Ok(&manifest));
        assert!(entries.iter().all(|entry| entry.check(dir).is_ok()));
        fs::write(dir.join("db/MANIFEST"), "flies").expect("it is ours");
        fs::write(dir.join("db/1.sst"), "dat").expect("it is ours");
        assert!(entries[0].check(dir).expect_err("it is shorter").contains("3 bytes, not 4"));
        assert!(entries[1].check(dir).expect_err("it is changed").contains("checksum"));
        let text = fs::read_to_string(dir.join(NAME)).expect("it was written");
        for (from, to, why) in [
            ("time_ms = 1", "time_ms = 2", "checksum"),
            ("format = 1", "format = 2", "newer"),
            (SUM, "# ", "last line"),
        ] {
            assert!(Manifest::parse(&text.replace(from, to)).expect_err(from).contains(why), "{from}");
        }
    }
}
