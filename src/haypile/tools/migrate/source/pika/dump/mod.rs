//! Loads the RocksDB files of a Pika into a node: a dump, or the data directory of a Pika that has stopped.
//!
//! `blackwidow` reads the files of Pika 3, and `floyd` those of Pika 4.

mod blackwidow;
mod floyd;
mod stream;

use crate::tools::migrate::counts::Counts;
use crate::tools::migrate::target::loader::Loader;
use haypile_base::clock::now_ms;
use haypile_base::resp::encode;
use haypile_storage::store::Foreign;
use std::fs;
use std::path::{Path, PathBuf};

/// How many levels below the given directory are searched for databases.
const DEPTH_MAX: usize = 4;
const ARGS_MAX: usize = 1000;
/// An upper bound for the time until a queued command reaches the node.
const SOON_MS: u64 = 600_000;

enum Layout {
    Blackwidow,
    Floyd,
}

/// A directory with data, and the number of its database.
pub struct Database {
    dir: PathBuf,
    db: u32,
    layout: Layout,
}

/// The result of a search for databases.
#[derive(Default)]
struct Found {
    databases: Vec<Database>,
    /// These are errors only if the directory turns out to belong to a Pika.
    flaws: Vec<String>,
}

/// The databases below a directory. Empty if the directory does not belong to a Pika.
pub fn databases(dir: &Path) -> Result<Vec<Database>, String> {
    let failed = |why: &str| format!("{}: {why}", dir.display());
    let number = |dir: &Path| number_of(database_dir_of(dir));
    let (db, mut found) = (number(dir).or_else(|| number(&dir.canonicalize().ok()?)), Found::default());
    search(dir, db.unwrap_or(0), 0, &mut found).map_err(|why| failed(&why))?;
    let mut roots = found.databases.iter().map(|of| root_of(&of.dir));
    let Some(root) = roots.next() else { return Ok(Vec::new()) };
    // Otherwise an old dump would overwrite the current data of the Pika beside it.
    if let Some(other) = roots.find(|other| *other != root) {
        let (root, other) = (root.display(), other.display());
        return Err(failed(&format!("both {root} and {other} have databases: name one of them")));
    }
    found.flaws.first().map_or(Ok(found.databases), |flaw| Err(failed(flaw)))
}

/// The number of a part of a database: of a RocksDB instance in Pika 4, or of a slot in sharding mode.
fn part_of(dir: &Path) -> Option<usize> {
    dir.file_name()?.to_str()?.parse().ok()
}

/// The directory of the database to which a part belongs.
fn database_dir_of(dir: &Path) -> &Path {
    dir.parent().filter(|_| part_of(dir).is_some()).unwrap_or(dir)
}

/// The directory with all databases of one Pika, or of one dump.
fn root_of(dir: &Path) -> &Path {
    let database = database_dir_of(dir);
    database.parent().filter(|_| number_of(database).is_some()).unwrap_or(database)
}

/// Whether a failed dump has left this directory behind, such as `db3_FAILED` or `db0/3_FAILED`.
fn is_left_over(dir: &Path) -> bool {
    let split = dir.file_name().and_then(|name| name.to_str()?.split_once('_'));
    split.is_some_and(|(name, _)| number_of(database_dir_of(&dir.with_file_name(name))).is_some())
}

/// `db3` is database 3.
fn number_of(dir: &Path) -> Option<u32> {
    dir.file_name()?.to_str()?.strip_prefix("db")?.parse().ok()
}

fn search(dir: &Path, db: u32, depth: usize, found: &mut Found) -> Result<(), String> {
    let (there, missing): (Vec<&str>, Vec<&str>) =
        blackwidow::TYPES.into_iter().partition(|of| dir.join(of).join("CURRENT").exists());
    let streams = dir.join(blackwidow::STREAMS);
    if missing.is_empty() && streams.exists() && !streams.join("CURRENT").exists() {
        return Err(format!("{} is not whole: it lacks CURRENT", streams.display()));
    }
    if missing.is_empty() {
        found.databases.push(Database { dir: dir.into(), db, layout: Layout::Blackwidow });
        return Ok(());
    }
    if !there.is_empty() {
        return Err(format!("{} is not whole: it lacks {}", dir.display(), missing.join(", ")));
    }
    if dir.join("CURRENT").exists() {
        let families = Foreign::families(dir).map_err(|error| error.to_string())?;
        if families.iter().any(|family| family == floyd::HASHES) {
            found.databases.push(Database { dir: dir.into(), db, layout: Layout::Floyd });
        }
        return Ok(());
    }
    let below = fs::read_dir(dir).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let mut below: Vec<PathBuf> =
        below.map_err(|error| error.to_string())?.iter().map(fs::DirEntry::path).collect();
    below.sort();
    let mut names = below.iter().filter_map(|path| path.file_name());
    if names.any(|name| name.as_encoded_bytes().starts_with(b"MANIFEST-")) {
        return Err(format!("{} is not whole: it lacks CURRENT", dir.display()));
    }
    below.retain(|path| path.is_dir() && depth < DEPTH_MAX);
    for path in &below {
        match is_left_over(path) {
            true => found
                .flaws
                .push(format!("{} is what a Pika has failed to finish: move it away", path.display())),
            false => search(path, number_of(path).unwrap_or(db), depth + 1, found)?,
        }
    }
    if let Some(part) = number_of(dir).and_then(|_| lacking_part(dir, &below, &found.databases)) {
        found.flaws.push(format!("{} is not whole: it lacks the files of {part}", dir.display()));
    }
    Ok(())
}

/// A part of the database in `dir` whose files were not found. Instances are numbered without gaps.
fn lacking_part(dir: &Path, below: &[PathBuf], found: &[Database]) -> Option<usize> {
    let is_instance = |of: &&Database| matches!(of.layout, Layout::Floyd) && of.dir.parent() == Some(dir);
    let last = found.iter().filter(is_instance).filter_map(|of| part_of(&of.dir)).max().unwrap_or(0);
    let is_found = |path: PathBuf| found.iter().any(|of| of.dir.starts_with(&path));
    let mut parts = below.iter().filter_map(|path| part_of(path)).chain(0..last);
    parts.find(|part| !is_found(dir.join(part.to_string())))
}

impl Database {
    pub fn number(&self) -> u32 {
        self.db
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The size of the database's files.
    pub fn bytes(&self) -> u64 {
        let types = blackwidow::TYPES.iter().chain(&[blackwidow::STREAMS]).map(|of| self.dir.join(of));
        let dirs = [self.dir.clone()].into_iter().chain(types);
        let files = dirs.filter_map(|dir| fs::read_dir(dir).ok()).flatten().flatten();
        files.filter_map(|file| file.metadata().ok()).filter(fs::Metadata::is_file).map(|of| of.len()).sum()
    }

    /// `first_type`: a key with several types gets the first of them, instead of being an error. `at_ms`: the time at
    /// which expiry is judged; the default is now.
    pub fn load(
        &self,
        first_type: bool,
        loader: &mut Loader,
        counts: &mut Counts,
        at_ms: Option<u64>,
    ) -> Result<(), String> {
        let now_ms = at_ms.unwrap_or_else(now_ms);
        let mut out = Out { db: self.db, loader, counts, at_ms };
        let done = match self.layout {
            Layout::Blackwidow => blackwidow::load(&self.dir, first_type, now_ms / 1000, &mut out),
            Layout::Floyd => floyd::load(&self.dir, now_ms, &mut out),
        };
        done.map_err(|why| format!("{}: {why}", self.dir.display()))
    }
}

/// The type of a value that is neither a string nor a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Hash,
    List,
    Set,
    SortedSet,
}

/// Sends the keys of one database to the node.
struct Out<'o> {
    db: u32,
    loader: &'o mut Loader,
    counts: &'o mut Counts,
    at_ms: Option<u64>,
}

impl Out<'_> {
    /// `ends_ms` is the expiry time, or 0 for none.
    fn string(&mut self, name: &[u8], value: &[u8], ends_ms: u64) -> Result<(), String> {
        self.counts.keys += 1;
        let (at, ends) = (Loader::connection_for(name), ends_ms.to_string());
        match ends_ms {
            0 => self.loader.command(at, self.db, &[b"SET", name, value]),
            _ => self.ending(at, ends_ms, &[b"SET", name, value, b"PXAT", ends.as_bytes()]),
        }
    }

    /// Sends a command that sets a key's expiry time. The key must be stored even if that time has passed, because
    /// later writes from the binlog may still apply to it.
    fn ending(&mut self, at: usize, ends_ms: u64, words: &[&[u8]]) -> Result<(), String> {
        let Some(at_ms) = self.at_ms.filter(|_| ends_ms < now_ms() + SOON_MS) else {
            return self.loader.command(at, self.db, words);
        };
        self.loader.send_at(at_ms, at, self.db, |out| encode::command(words.iter().copied(), out))
    }

    /// Sends a collection, whose elements `visit` passes to its argument. It must not be empty.
    fn collection(
        &mut self,
        kind: Kind,
        name: &[u8],
        ends_ms: u64,
        visit: impl FnOnce(&mut dyn FnMut(&[u8], &[u8]) -> Result<(), String>) -> Result<(), String>,
    ) -> Result<(), String> {
        let (at, db) = (Loader::connection_for(name), self.db);
        let verb: &[u8] = match kind {
            Kind::Hash => b"HSET",
            Kind::List => b"RPUSH",
            Kind::Set => b"SADD",
            Kind::SortedSet => b"ZADD",
        };
        self.loader.command(at, db, &[b"UNLINK", name])?;
        let (mut args, mut any) = (Vec::new(), false);
        let loader = &mut *self.loader;
        let mut flush = |args: &mut Vec<Vec<u8>>| {
            let words: Vec<&[u8]> = [verb, name].into_iter().chain(args.iter().map(Vec::as_slice)).collect();
            let sent = loader.command(at, db, &words);
            args.clear();
            sent
        };
        visit(&mut |element, value| {
            any = true;
            match kind {
                Kind::Hash => args.extend([element.to_vec(), value.to_vec()]),
                Kind::List => args.push(value.to_vec()),
                Kind::Set => args.push(element.to_vec()),
                Kind::SortedSet => {
                    let score = value.first_chunk().map(|score| f64::from_le_bytes(*score));
                    let score =
                        score.ok_or_else(|| format!("the score of a member of {} is cut", shown(name)))?;
                    args.extend([encode::double(score).into_bytes(), element.to_vec()]);
                }
            }
            if args.len() >= ARGS_MAX { flush(&mut args) } else { Ok(()) }
        })?;
        if !args.is_empty() {
            flush(&mut args)?;
        }
        if !any {
            return Err(format!("key {} has lost its elements", shown(name)));
        }
        if ends_ms > 0 {
            self.ending(at, ends_ms, &[b"PEXPIREAT", name, ends_ms.to_string().as_bytes()])?;
        }
        self.counts.keys += 1;
        Ok(())
    }
}

fn shown(name: &[u8]) -> String {
    format!("\"{}\"", haypile_replication::from_redis::rdb::readable(name))
}

/// The bytes of a number at an offset of a value.
fn number<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..at + N)?.try_into().ok()
}
