//! The file `split-records`: the last record of each slot that a move between shards has parted from the rest of its command.
//!
//! A move logs the moved slots' share of a command as a record of its own on the new shard, and nothing there leads to the
//! other shares. A replica that took such a record from the log would show the command in part, so it copies the slot.
//!
//! An index that is too high only costs a copy. So a damaged file is replaced by the last record of every slot.

use super::blocking::blocking;
use haypile_base::slot::{Slot, TableId};
use haypile_base::util::files::at_path;
use haypile_base::util::{atomic_file, versioned};
use haypile_replication::protocol::position::SlotName;
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::Mutex;

const NAME: &str = "split-records";
const FORMAT: u32 = 1;

/// The index of a record, by slot.
pub(crate) type Indexes = BTreeMap<SlotName, u64>;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SplitFile {
    format: u32,
    last: Vec<(TableId, u16, u64)>,
}

pub(crate) struct SplitRecords {
    file: PathBuf,
    last: RefCell<Arc<Indexes>>,
    /// Held during the repair.
    is_damaged: Mutex<bool>,
}

impl SplitRecords {
    pub(crate) fn open(data_dir: &Path) -> SplitRecords {
        let file = data_dir.join(NAME);
        let stored = versioned::read_toml::<SplitFile>(&file, FORMAT).inspect_err(|why| {
            tracing::warn!(why, "a damaged file is replaced: replicas that lag now will copy slots in full");
        });
        let is_damaged = Mutex::new(stored.is_err());
        let last = stored.ok().flatten().into_iter().flat_map(|stored| stored.last);
        let last = last.map(|(table, slot, index)| ((table, Slot(slot)), index)).collect();
        SplitRecords { file, last: RefCell::new(Arc::new(last)), is_damaged }
    }

    /// Replaces what a damaged file has lost. `positions` returns those of all slots, and whether they are durable.
    pub(super) async fn repair(&self, positions: impl AsyncFnOnce() -> (Indexes, bool)) {
        let mut is_damaged = self.is_damaged.lock().await;
        if !*is_damaged {
            return;
        }
        let (last, are_durable) = positions().await;
        // An index beyond a slot's position is ignored, so a power failure must not take the slot back. A failed disk
        // may hide positions: the file then stays damaged, and the next start tries again.
        if are_durable && let Err(why) = self.write(&last).await {
            tracing::warn!(why, "after the next start too, replicas that lag will copy slots in full");
        }
        self.last.replace(Arc::new(last));
        *is_damaged = false;
    }

    pub(crate) fn last(&self) -> Arc<Indexes> {
        self.last.borrow().clone()
    }

    /// Must return before the move that has split these records is committed.
    pub(crate) async fn add(&self, more: &Indexes) -> Result<(), String> {
        if more.is_empty() {
            return Ok(());
        }
        let mut next = Indexes::clone(&self.last());
        next.extend(more);
        self.write(&next).await?;
        self.last.replace(Arc::new(next));
        Ok(())
    }

    async fn write(&self, last: &Indexes) -> Result<(), String> {
        let last = last.iter().map(|((table, slot), index)| (*table, slot.0, *index)).collect();
        let text = toml::to_string(&SplitFile { format: FORMAT, last }).expect("numbers can be written");
        let file = self.file.clone();
        blocking(move || atomic_file::replace(&file, text.as_bytes()).map_err(at_path(&file))).await
    }
}
