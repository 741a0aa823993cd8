//! The file `openings` of a node of a cluster: see `haypile_replication::protocol::openings`.
//!
//! Losing it only costs copies, so it is not synced, and never takes the space that is reserved for small files. A replica
//! is sent an opening record only once, so it writes the file before it applies the record, and a primary before it logs it.

use super::blocking::blocking;
use haypile_base::slot::{Slot, TableId};
use haypile_base::util::files::{at_path, if_there, remove_if_there};
use haypile_cluster::entries::{from_json, to_json};
use haypile_replication::protocol::openings::{Opening, Openings};
use haypile_replication::protocol::position::{Position, SlotName};
use serde::{Deserialize, Serialize};
use std::cell::{Cell, RefCell};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

const NAME: &str = "openings";
const FORMAT: u32 = 1;
/// A change of primary does not wait longer for a slow disk.
const WRITE_WAIT: Duration = Duration::from_millis(100);
const RETRY: Duration = Duration::from_secs(10);

#[derive(Serialize, Deserialize)]
struct Stored {
    format: u32,
    /// Table, slot, the index and the term before the opening record, and its own term.
    openings: Vec<(TableId, u16, u64, u64, u64)>,
}

pub(crate) struct OpeningsFile {
    path: PathBuf,
    all: RefCell<Arc<Openings>>,
    changed: Notify,
    /// How many openings were added.
    added: Cell<u64>,
    /// How many of them the file has. None while it is not written: outside a cluster, or after a failure.
    written: watch::Sender<Option<u64>>,
}

impl OpeningsFile {
    pub(crate) fn open(data_dir: &Path) -> OpeningsFile {
        let path = data_dir.join(NAME);
        let all = read(&path).unwrap_or_else(|why| {
            tracing::warn!(why, "replicas that have missed a change of primary may copy slots in full");
            Openings::default()
        });
        let (all, added, written) = (RefCell::new(Arc::new(all)), Cell::new(0), watch::Sender::new(None));
        OpeningsFile { path, all, changed: Notify::new(), added, written }
    }

    pub(crate) fn get(&self) -> Arc<Openings> {
        self.all.borrow().clone()
    }

    pub(crate) fn add(&self, more: impl IntoIterator<Item = (SlotName, Opening)>) {
        for (slot, opening) in more {
            Arc::make_mut(&mut self.all.borrow_mut()).add(slot, opening);
            self.added.update(|added| added + 1);
            self.changed.notify_one();
        }
    }

    /// Like `add`, and waits until the file has them.
    pub(crate) async fn save(&self, more: Vec<(SlotName, Opening)>) {
        if more.is_empty() {
            return;
        }
        self.add(more);
        let (added, mut written) = (self.added.get(), self.written.subscribe());
        let has_them = written.wait_for(|written| written.is_none_or(|written| written >= added));
        if timeout(WRITE_WAIT, has_them).await.is_err() {
            tracing::debug!("opening records are applied before their file is written");
        }
    }

    /// Writes the file after each change. Runs until the process ends.
    pub(crate) async fn keep(&self) {
        self.written.send_replace(Some(0));
        loop {
            self.changed.notified().await;
            let (path, all, added) = (self.path.clone(), self.get(), self.added.get());
            let written = blocking(move || write(&path, &all)).await;
            self.written.send_replace(written.is_ok().then_some(added));
            if let Err(why) = written {
                tracing::warn!(why, "after a restart of this node, its replicas may copy slots in full");
                self.changed.notify_one();
                sleep(RETRY).await;
            }
        }
    }
}

fn read(path: &Path) -> Result<Openings, String> {
    let mut all = Openings::default();
    let Some(text) = if_there(fs::read(path)).map_err(at_path(path))? else { return Ok(all) };
    let stored: Stored = from_json(&path.display().to_string(), &text)?;
    if stored.format != FORMAT {
        return Err(format!("{} has format {}; this program knows {FORMAT}", path.display(), stored.format));
    }
    for (table, slot, index, previous_term, term) in stored.openings {
        let (previous, at) =
            (Position { index, term: previous_term }, Position { index: index.wrapping_add(1), term });
        let opening =
            Opening::between(previous, at).ok_or_else(|| format!("{} is damaged", path.display()))?;
        all.add((table, Slot(slot)), opening);
    }
    Ok(all)
}

fn write(path: &Path, all: &Openings) -> Result<(), String> {
    let entry = |((table, slot), Opening { term, previous }): (SlotName, Opening)| {
        (table, slot.0, previous.index, previous.term, term)
    };
    let text = to_json(&Stored { format: FORMAT, openings: all.iter().map(entry).collect() });
    let new = path.with_extension("haypile-new");
    let written = fs::write(&new, text).and_then(|()| fs::rename(&new, path));
    written.or_else(|error| remove_if_there(&new).and(Err(error))).map_err(at_path(path))
}
