//! The file `split-records`: the last record of each slot that a move between shards has parted from the rest of its command.
//!
//! A move logs the moved slots' share of a command as a record of its own on the new shard, and nothing there leads to the
//! other shares. A replica that took such a record from the log would show the command in part, so it copies the slot.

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
}

impl SplitRecords {
    pub(crate) fn read(data_dir: &Path) -> Result<SplitRecords, String> {
        let file = data_dir.join(NAME);
        let stored = versioned::read_toml::<SplitFile>(&file, FORMAT).map_err(|why| {
            format!("{why}. Delete the file, and give each replica that lags a full sync with REPLICAOF host port force")
        })?;
        let last = stored.into_iter().flat_map(|stored| stored.last);
        let last = last.map(|(table, slot, index)| ((table, Slot(slot)), index)).collect();
        Ok(SplitRecords { file, last: RefCell::new(Arc::new(last)) })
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
        let last = next.iter().map(|((table, slot), index)| (*table, slot.0, *index)).collect();
        let text = toml::to_string(&SplitFile { format: FORMAT, last }).expect("numbers can be written");
        let file = self.file.clone();
        blocking(move || atomic_file::replace(&file, text.as_bytes()).map_err(at_path(&file))).await?;
        self.last.replace(Arc::new(next));
        Ok(())
    }
}
