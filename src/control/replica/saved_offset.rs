//! The file `replica-offset`: how far this node has replicated its primary. A replica that starts while its
//! primary is gone reports this offset, by which a sentinel chooses the next primary. The data directory's
//! `FORMAT.md` describes the file.
//!
//! It is written before the offset is acknowledged, so a crash of the process loses nothing that WAIT has
//! counted. It is synced only now and then. So each offset comes with the ends of this node's logs, and
//! counts only if a start finds the logs that long.

use crate::redis::from_redis::SavedResume;
use haypile_base::clock::steady_ms;
use haypile_base::node_id::NodeId;
use haypile_base::util::files::{if_there, remove_if_there};
use haypile_replication::protocol::status::SharedStatus;
use haypile_storage::binlog::Lsn;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::task::{JoinHandle, spawn_blocking};

const NAME: &str = "replica-offset";
const FORMAT: u32 = 1;
const SYNC_EVERY_MS: u64 = 1_000;

#[derive(Serialize, Deserialize)]
struct Saved {
    format: u32,
    host: String,
    port: u16,
    /// The id of the primary: offsets count its records, and mean nothing beside those of another node. Empty: a Redis.
    node: String,
    newest: Point,
    /// An earlier point, up to which the logs are on disk.
    durable: Point,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Point {
    offset: u64,
    /// By shard of this node: its log has everything of the offset up to this LSN.
    ends: Vec<u64>,
}

impl Point {
    fn is_within(&self, logs: &[Lsn]) -> bool {
        self.ends.len() <= logs.len() && self.ends.iter().zip(logs).all(|(end, log)| *end <= log.0)
    }
}

impl Saved {
    fn line(&self) -> String {
        let text = serde_json::to_string(self).expect("plain fields are always JSON");
        format!("{:08x} {text}\n", crc32fast::hash(text.as_bytes()))
    }

    /// None: there is no file, or it says nothing that counts.
    fn read(data_dir: &Path) -> Option<Saved> {
        let read = if_there(fs::read(data_dir.join(NAME)));
        let bytes = read.inspect_err(|error| tracing::warn!(%error, "{NAME} cannot be read")).ok()??;
        let (sum, text) = str::from_utf8(bytes.split(|byte| *byte == b'\n').next()?).ok()?.split_once(' ')?;
        let is_intact = u32::from_str_radix(sum, 16) == Ok(crc32fast::hash(text.as_bytes()));
        serde_json::from_str(text).ok().filter(|saved: &Saved| is_intact && saved.format == FORMAT)
    }
}

/// The offset that this node has reached at the primary with this address. 0: none is known.
pub fn offset_at(data_dir: &Path, host: &str, port: u16) -> u64 {
    let saved = Saved::read(data_dir).filter(|saved| saved.host == host && saved.port == port);
    saved.map_or(0, |saved| saved.newest.offset)
}

/// At a start, before any log grows or any client is answered: shows the offset. `logs`: by shard, the last LSN.
pub fn show_at_start(data_dir: &Path, logs: &[Lsn], status: &SharedStatus) -> io::Result<()> {
    let Some(mut link) = status.snapshot().following else { return discard(data_dir) };
    recover(data_dir, logs)?;
    link.offset = offset_at(data_dir, &link.host, link.port);
    status.change(|status| status.following = Some(link));
    Ok(())
}

/// Reduces the file to what these logs support. A replica of a Redis saved its offset in another file when it
/// stopped.
fn recover(data_dir: &Path, logs: &[Lsn]) -> io::Result<()> {
    let resume = SavedResume::read(&data_dir.join("redis-stream")).ok().flatten();
    let resume = resume.filter(|resume| resume.ends.iter().eq(logs.iter().map(|end| &end.0)));
    let of_redis = resume.map(|SavedResume { host, port, resume, ends }| {
        let newest = Point { offset: resume.position.offset, ends };
        Saved { format: FORMAT, host, port, node: String::new(), newest, durable: Point::default() }
    });
    let Some(mut saved) = of_redis.or_else(|| Saved::read(data_dir)) else { return Ok(()) };
    let reached = [&saved.newest, &saved.durable].into_iter().find(|point| point.is_within(logs));
    let reached = reached.cloned().unwrap_or_default();
    (saved.newest, saved.durable) = (reached.clone(), reached);
    let written = open(data_dir).and_then(|file| {
        file.write_all_at(saved.line().as_bytes(), 0)?;
        file.sync_all()
    });
    written.or_else(|error| {
        tracing::warn!(%error, "{NAME} cannot be written: the offset is 0 until the primary answers");
        discard(data_dir)
    })
}

/// Removes the file, because this node accepts writes of its own from now on.
pub fn discard(data_dir: &Path) -> io::Result<()> {
    remove_if_there(data_dir.join(NAME))
}

fn open(data_dir: &Path) -> io::Result<File> {
    File::options().write(true).create(true).truncate(false).open(data_dir.join(NAME))
}

/// The file, as the link to a primary keeps it.
#[derive(Default)]
pub struct SavedOffset {
    data_dir: PathBuf,
    host: String,
    port: u16,
    file: Option<Arc<File>>,
    saved: Option<Saved>,
    /// It becomes `durable` when the logs are on disk up to there.
    awaited: Option<Point>,
    syncing: Option<JoinHandle<()>>,
    synced_ms: u64,
    has_failed: bool,
}

impl SavedOffset {
    pub fn new(data_dir: &Path, host: String, port: u16) -> SavedOffset {
        SavedOffset {
            data_dir: data_dir.to_owned(),
            host,
            port,
            saved: Saved::read(data_dir),
            ..SavedOffset::default()
        }
    }

    pub(super) fn offset(&self) -> Option<u64> {
        self.saved.as_ref().map(|saved| saved.newest.offset)
    }

    /// Whether the file has an offset of another primary than `node`.
    pub fn is_of_other(&self, node: &NodeId) -> bool {
        self.saved.as_ref().is_some_and(|saved| saved.node.as_bytes() != node)
    }

    /// Notes that this node has `offset` records of its primary, in logs that are written up to `ends`.
    pub fn note(&mut self, node: &NodeId, offset: u64, ends: &[Lsn]) {
        let is_same = |saved: &Saved| {
            saved.node.as_bytes() == node && saved.host == self.host && saved.port == self.port
        };
        let known = self.saved.as_mut().filter(|saved| is_same(saved));
        if known.as_ref().is_some_and(|saved| saved.newest.offset == offset) {
            return;
        }
        let newest = Point { offset, ends: ends.iter().map(|end| end.0).collect() };
        match known {
            Some(saved) => saved.newest = newest,
            None => {
                let (host, port, node) =
                    (self.host.clone(), self.port, String::from_utf8_lossy(node).into_owned());
                self.saved =
                    Some(Saved { format: FORMAT, host, port, node, newest, durable: Point::default() });
                self.awaited = None;
            }
        }
        self.write();
    }

    /// To be called often. `durable`: how far the logs are on disk.
    pub fn tick(&mut self, durable: &[Lsn]) {
        let is_syncing = self.syncing.as_ref().is_some_and(|sync| !sync.is_finished());
        let Some(saved) = self.saved.as_mut().filter(|saved| saved.newest.offset != saved.durable.offset)
        else {
            return;
        };
        let awaited = self.awaited.get_or_insert_with(|| saved.newest.clone());
        if is_syncing || steady_ms() < self.synced_ms + SYNC_EVERY_MS || !awaited.is_within(durable) {
            return;
        }
        saved.durable = awaited.clone();
        self.awaited = None;
        self.write();
        self.sync();
    }

    /// Must be called before data that the offset counts is dropped or replaced.
    pub fn forget(&mut self) {
        self.awaited = None;
        if self.saved.take().is_some() {
            self.write();
            self.sync();
        }
    }

    /// Overwrites the file in place and without a sync, so that it needs no space on a full disk.
    fn write(&mut self) {
        let line = self.saved.as_ref().map_or_else(|| "\n".to_owned(), Saved::line);
        let file = self.file.take().map_or_else(|| open(&self.data_dir).map(Arc::new), Ok);
        match file.and_then(|file| file.write_all_at(line.as_bytes(), 0).map(|()| file)) {
            Ok(file) => (self.file, self.has_failed) = (Some(file), false),
            Err(error) => {
                // The content of the file may no longer be true.
                let removed = discard(&self.data_dir);
                if !std::mem::replace(&mut self.has_failed, true) {
                    tracing::warn!(%error, ?removed, "{NAME} cannot be written: a start would show the offset 0");
                }
            }
        }
    }

    fn sync(&mut self) {
        let Some(file) = self.file.clone() else { return };
        self.synced_ms = steady_ms();
        self.syncing = Some(spawn_blocking(move || {
            if let Err(error) = file.sync_data() {
                tracing::warn!(%error, "{NAME} could not be synced");
            }
        }));
    }
}
