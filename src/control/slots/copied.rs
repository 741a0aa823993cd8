//! The file `copied`: in sharding mode without a cluster, the slots whose full sync has ended here, by the id of their
//! primary. After a restart, that primary may recover records from them before this node has reached it.

use crate::common::blocking::blocking_io;
use haypile_base::node_id::NodeId;
use haypile_base::slot::set::{self, SlotSet, TableSlots};
use haypile_base::util::atomic_file;
use haypile_base::util::files::{if_there, remove_if_there};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use tokio::sync::Mutex;

type ByPrimary = BTreeMap<NodeId, TableSlots>;

pub(super) struct Copied {
    /// Locked while the file is written.
    file: Mutex<PathBuf>,
    all: RefCell<ByPrimary>,
}

impl Copied {
    pub fn read(data_dir: &Path) -> Copied {
        let file = data_dir.join("copied");
        let text = if_there(fs::read_to_string(&file)).map_err(|error| error.to_string());
        let all = text.and_then(|text| parse(&text.unwrap_or_default()).ok_or("it is not understood".into()));
        let all = all.unwrap_or_else(|why| {
            tracing::warn!(file = %file.display(), why, "no primary can recover from this node until it has been reached");
            ByPrimary::new()
        });
        Copied { file: Mutex::new(file), all: RefCell::new(all) }
    }

    pub fn of(&self, primary: &NodeId) -> TableSlots {
        self.all.borrow().get(primary).cloned().unwrap_or_default()
    }

    /// `synced` is asked once no other change is under way, so that it brings back no slots that were removed meanwhile.
    pub async fn add(&self, synced: impl FnOnce() -> Vec<(NodeId, TableSlots)>) {
        self.change(|all| {
            for (primary, slots) in synced() {
                remove(all, &slots);
                let known = all.entry(primary).or_default();
                *known = set::union(known, &slots);
            }
        })
        .await;
    }

    /// Must precede emptying these slots.
    pub async fn remove(&self, slots: &TableSlots) {
        self.change(|all| remove(all, slots)).await;
    }

    async fn change(&self, change: impl FnOnce(&mut ByPrimary)) {
        let file = self.file.lock().await;
        let mut all = self.all.borrow().clone();
        change(&mut all);
        all.retain(|_, slots| !slots.is_empty());
        if self.all.replace(all.clone()) == all {
            return;
        }
        let (path, text) = (file.clone(), shown(&all));
        // On a full disk, a file that names too much must still go.
        let write = move || {
            atomic_file::replace(&path, text.as_bytes())
                .or_else(|error| fs::remove_file(&path).and(Err(error)))
        };
        if let Err(why) = blocking_io(write).await {
            tracing::warn!(file = %file.display(), why, "after a restart, no primary can recover from this node until it has been reached");
        }
    }
}

/// Internal: must precede having these slots begin empty, in all tables. A transaction may span all slots of a primary, so
/// one that had any of them recovers nothing from here. No server may run.
#[doc(hidden)]
pub fn forget_copies(data_dir: &Path, lost: &SlotSet) -> io::Result<()> {
    let file = data_dir.join("copied");
    // A file that is not understood names nothing, as at a start.
    let bytes = if_there(fs::read(&file))?.unwrap_or_default();
    let mut all = parse(&String::from_utf8_lossy(&bytes)).unwrap_or_default();
    all.retain(|_, tables| tables.values().all(|slots| slots.is_disjoint(lost)));
    if all.is_empty() { remove_if_there(&file) } else { atomic_file::replace(&file, shown(&all).as_bytes()) }
}

fn shown(all: &ByPrimary) -> String {
    let line = |(primary, slots): (&NodeId, &TableSlots)| {
        format!("{} {}\n", String::from_utf8_lossy(primary), set::shown_all(slots))
    };
    all.iter().map(line).collect()
}

fn remove(all: &mut ByPrimary, slots: &TableSlots) {
    all.values_mut().for_each(|known| *known = set::without(known, slots));
}

fn parse(text: &str) -> Option<ByPrimary> {
    let line = |line: &str| {
        let (primary, slots) = line.split_once(' ')?;
        Some((primary.as_bytes().try_into().ok()?, set::parse_all(slots).ok()?))
    };
    text.lines().map(line).collect()
}
