//! Reads RocksDB's MANIFEST, and adds a record that replaces one file by another. The store must not be open.

use super::block::KEY_END_BYTES;
use super::coding::{put_numbers, put_text, take_number, take_text, unknown};
use super::log;
use crate::store::key::Family;
use haypile_base::util::atomic_file;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The tags of a version edit.
const COMPARATOR: u64 = 1;
const NEXT_FILE: u64 = 3;
const LAST_SEQUENCE: u64 = 4;
const DELETED_FILE: u64 = 6;
const NEW_FILE: u64 = 103;
const FAMILY: u64 = 200;
const ADD_FAMILY: u64 = 201;
/// Those of write-ahead logs, and of the highest family.
const OTHER_NUMBERS: [u64; 4] = [2, 9, 10, 203];
const MAY_BE_IGNORED: u64 = 1 << 13;

/// The tags of a new file's further fields.
const END: u64 = 1;
const NEEDS_COMPACTION: u64 = 2;
const EPOCH: u64 = 13;
/// Its two times, and its place among the files of level 0.
const INHERITED: [u64; 3] = [5, 6, EPOCH];

/// What the MANIFEST says of a file's content.
#[derive(Clone, Default)]
pub struct FileSummary {
    pub bytes: u64,
    /// Internal keys.
    pub smallest: Vec<u8>,
    pub largest: Vec<u8>,
    /// The lowest and the highest.
    pub sequences: (u64, u64),
}

#[derive(Clone)]
pub struct ListedFile {
    pub number: u64,
    family: u64,
    level: u64,
    summary: FileSummary,
    fields: BTreeMap<u64, Vec<u8>>,
}

impl ListedFile {
    fn take(rest: &mut &[u8]) -> Option<ListedFile> {
        let (level, number, bytes) = (take_number(rest)?, take_number(rest)?, take_number(rest)?);
        let mut key = || take_text(rest).filter(|key| key.len() >= KEY_END_BYTES).map(<[u8]>::to_vec);
        let (smallest, largest) = (key()?, key()?);
        let summary =
            FileSummary { bytes, smallest, largest, sequences: (take_number(rest)?, take_number(rest)?) };
        let mut fields = BTreeMap::new();
        loop {
            match take_number(rest)? {
                END => return Some(ListedFile { number, family: 0, level, summary, fields }),
                tag => fields.insert(tag, take_text(rest)?.to_vec()),
            };
        }
    }

    /// The smallest and the largest user key.
    pub fn keys(&self) -> [&[u8]; 2] {
        [&self.summary.smallest, &self.summary.largest].map(|key| &key[..key.len() - KEY_END_BYTES])
    }

    /// The sequence number of an entry. Those of an ingested file are stored as 0.
    pub fn sequence(&self, stored: u64) -> u64 {
        stored.max(self.summary.sequences.0)
    }

    /// Whether all its entries are known to be this old. Compactions set old sequence numbers to 0.
    pub fn is_as_old_as(&self, sequence: u64) -> bool {
        self.summary.sequences.0 > 0 && self.summary.sequences.1 <= sequence
    }

    /// Whether the entries of the other file hide this one's.
    pub fn is_below(&self, other: &ListedFile) -> bool {
        let epoch =
            |file: &ListedFile| file.fields.get(&EPOCH).and_then(|field| take_number(&mut &field[..]));
        self.family == other.family
            && (self.level > other.level || other.level == 0 && epoch(self) < epoch(other))
    }
}

#[derive(Default)]
pub struct Manifest {
    path: PathBuf,
    /// Without a torn tail.
    bytes: Vec<u8>,
    families: BTreeMap<u64, Family>,
    pub files: BTreeMap<u64, ListedFile>,
    pub next_file: u64,
    pub last_sequence: u64,
}

impl Manifest {
    pub fn read(dir: &Path) -> io::Result<Manifest> {
        let path = log::manifest_path(dir)?;
        let mut bytes = fs::read(&path)?;
        let mut manifest = Manifest { families: [(0, Family::Row)].into(), ..Manifest::default() };
        let failed = || unknown(&path.to_string_lossy());
        let (records, whole) = log::records(&bytes).ok_or_else(failed)?;
        records.iter().try_for_each(|record| manifest.apply(record)).ok_or_else(failed)?;
        bytes.truncate(whole);
        Ok(Manifest { path, bytes, ..manifest })
    }

    fn apply(&mut self, mut record: &[u8]) -> Option<()> {
        let (rest, mut family, mut added) = (&mut record, 0, Vec::new());
        while !rest.is_empty() {
            match take_number(rest)? {
                NEXT_FILE => self.next_file = take_number(rest)?,
                LAST_SEQUENCE => self.last_sequence = self.last_sequence.max(take_number(rest)?),
                DELETED_FILE => drop(self.files.remove(&take_number(rest).and(take_number(rest))?)),
                NEW_FILE => added.push(ListedFile::take(rest)?),
                FAMILY => family = take_number(rest)?,
                ADD_FAMILY => drop(self.families.insert(family, Family::named(take_text(rest)?)?)),
                tag if OTHER_NUMBERS.contains(&tag) => drop(take_number(rest)?),
                tag if tag == COMPARATOR || tag & MAY_BE_IGNORED != 0 => drop(take_text(rest)?),
                _ => return None,
            }
        }
        self.files.extend(added.into_iter().map(|file| (file.number, ListedFile { family, ..file })));
        self.families.contains_key(&family).then_some(())
    }

    pub fn has(&self, family: Family) -> bool {
        self.families.values().any(|own| *own == family)
    }

    pub fn family_of(&self, file: &ListedFile) -> Family {
        self.families[&file.family]
    }

    /// Durably removes a file, and puts one with this number and content in its place.
    pub fn replace(&mut self, old: &ListedFile, number: u64, new: Option<FileSummary>) -> io::Result<()> {
        let (mut record, last) = (Vec::new(), new.as_ref().map_or(0, |new| new.sequences.1));
        put_numbers(&mut record, &[NEXT_FILE, number + 1, LAST_SEQUENCE, last.max(self.last_sequence)]);
        put_numbers(&mut record, &[FAMILY, old.family, DELETED_FILE, old.level, old.number]);
        if let Some(FileSummary { bytes, smallest, largest, sequences }) = new {
            put_numbers(&mut record, &[NEW_FILE, old.level, number, bytes]);
            [smallest, largest].iter().for_each(|key| put_text(&mut record, key));
            put_numbers(&mut record, &[sequences.0, sequences.1]);
            let inherited = old.fields.iter().filter(|(tag, _)| INHERITED.contains(tag));
            for (tag, field) in inherited.chain([(&NEEDS_COMPACTION, &vec![1])]) {
                put_numbers(&mut record, &[*tag]);
                put_text(&mut record, field);
            }
            put_numbers(&mut record, &[END]);
        }
        self.apply(&record).expect("it has only known tags");
        log::append(&mut self.bytes, &record);
        atomic_file::replace(&self.path, &self.bytes)
    }
}
