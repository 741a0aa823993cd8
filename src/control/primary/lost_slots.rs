//! The file `lost-slots`: the slots whose disk was given up, for replicas that were not there to give them back.
//!
//! To such a replica, the missing keys look like records that a failover has lost, and it would drop them. So it is
//! refused. Once a replica has joined this node's history, it has nothing from before the loss any more.

use crate::common::blocking::blocking;
use haypile_base::limits::LOST_SLOTS_REPLICAS_MAX;
use haypile_base::node_id::NodeId;
use haypile_base::slot::set::{self, SlotSet};
use haypile_base::slot::{Slot, TableId};
use haypile_base::util::{atomic_file, versioned};
use haypile_engine::scheduler::messages::SlotPosition;
use haypile_replication::protocol::position::SlotName;
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use tokio::sync::Mutex;

const NAME: &str = "lost-slots";
const FORMAT: u32 = 1;

/// What a replica is told.
pub(super) fn refusal(is_sharded: bool) -> String {
    let command = if is_sharded { "PKCLUSTER SLOTSSLAVEOF" } else { "REPLICAOF" };
    format!(
        "it has lost a disk, and only this replica still has keys of it. To keep them, send {command} NO ONE here, \
         and make the primary a replica of this node. {command} with `force` drops them"
    )
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct LostFile {
    format: u32,
    slots: BTreeSet<u16>,
    /// Table, slot and index of what other replicas have given back.
    recovered: Vec<(u32, u16, u64)>,
    /// The nodes that have joined since, the oldest first.
    joined: Vec<String>,
}

impl LostFile {
    fn has_joined(&self, node: &NodeId) -> bool {
        self.joined.iter().any(|id| id.as_bytes() == node)
    }
}

fn read(file: &Path) -> Result<Option<LostFile>, String> {
    versioned::read_toml(file, FORMAT)
}

fn write(file: &Path, stored: Option<&LostFile>) -> Result<(), String> {
    let text = stored.map(|stored| toml::to_string(stored).expect("plain fields are always TOML"));
    let written = match text {
        Some(text) => atomic_file::replace(file, text.as_bytes()),
        None => fs::remove_file(file),
    };
    written.map_err(|error| format!("{}: {error}", file.display()))
}

/// Adds the slots of a disk that is being given up. No server may run.
pub fn add(data_dir: &Path, slots: &SlotSet) -> Result<(), String> {
    let file = data_dir.join(NAME);
    let mut stored = read(&file)?.unwrap_or_default();
    stored.slots.extend(slots.iter().map(|slot| slot.0));
    stored.recovered.retain(|(_, slot, _)| !slots.contains(&Slot(*slot)));
    write(&file, Some(&LostFile { format: FORMAT, joined: Vec::new(), ..stored }))
}

/// Fails if the file cannot be read. A server must not start then.
pub fn check(data_dir: &Path) -> Result<(), String> {
    read(&data_dir.join(NAME)).map(drop)
}

pub(crate) struct LostSlots {
    file: PathBuf,
    /// None if nothing is lost.
    stored: RefCell<Option<LostFile>>,
    /// Held while the file is written.
    turn: Mutex<()>,
}

impl LostSlots {
    /// In a cluster, an election finds the copy that has most.
    pub fn new(data_dir: &Path, is_in_cluster: bool) -> LostSlots {
        let file = data_dir.join(NAME);
        let stored = read(&file).expect("checked at the start").filter(|_| !is_in_cluster);
        LostSlots { file, stored: stored.into(), turn: Mutex::default() }
    }

    /// The slots of which a replica with these positions may have more than has come back. It must not drop any.
    pub fn kept_by(&self, node: &NodeId, positions: &[SlotPosition]) -> BTreeSet<SlotName> {
        let stored = self.stored.borrow();
        let Some(stored) = stored.as_ref().filter(|stored| !stored.has_joined(node)) else {
            return BTreeSet::new();
        };
        let by_slot = |(table, slot, index): &(u32, u16, u64)| ((TableId(*table), Slot(*slot)), *index);
        let recovered: BTreeMap<SlotName, u64> = stored.recovered.iter().map(by_slot).collect();
        let has_more = |at: &&SlotPosition| {
            stored.slots.contains(&at.slot.0) && at.index > *recovered.get(&(at.table, at.slot)).unwrap_or(&0)
        };
        positions.iter().filter(has_more).map(|at| (at.table, at.slot)).collect()
    }

    /// Notes the positions of the slots that were just lost, after the replicas were asked and before clients write.
    pub async fn note_recovered(&self, positions: &[SlotPosition]) {
        if let Some(stored) = &mut *self.stored.borrow_mut() {
            let slots = set::of(positions.iter().map(|at| (at.table, at.slot)));
            stored.recovered.retain(|(table, slot, _)| !set::holds(&slots, TableId(*table), Slot(*slot)));
            stored.recovered.extend(positions.iter().map(|at| (at.table.0, at.slot.0, at.index)));
        } else {
            return;
        }
        self.save().await;
    }

    /// A replica has joined this node's history.
    pub async fn note_joined(&self, node: &NodeId) {
        match &mut *self.stored.borrow_mut() {
            Some(stored) if !stored.has_joined(node) => {
                stored.joined.push(String::from_utf8_lossy(node).into_owned());
                stored.joined.drain(..stored.joined.len().saturating_sub(LOST_SLOTS_REPLICAS_MAX));
            }
            _ => return,
        }
        self.save().await;
    }

    /// Whether this node lacks nothing any more once it has all data of this primary, which did not get it from here.
    pub fn is_ended_by(&self, primary: &NodeId) -> bool {
        self.stored.borrow().as_ref().is_some_and(|stored| !stored.has_joined(primary))
    }

    pub async fn end(&self) {
        if self.stored.take().is_some() {
            self.save().await;
        }
    }

    async fn save(&self) {
        let _turn = self.turn.lock().await;
        let (file, stored) = (self.file.clone(), self.stored.borrow().clone());
        if let Err(why) = blocking(move || write(&file, stored.as_ref())).await {
            tracing::warn!(why, "after a restart, replicas may be refused although they have no lost keys");
        }
    }
}
