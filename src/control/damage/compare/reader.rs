//! Reads slots from snapshots and computes a digest of each, at the scrub's rate.

use crate::common::cores::Cores;
use crate::damage::pace;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::slot::{Slot, TableId};
use haypile_engine::scheduler::messages::ReplicationSnapshot;
use haypile_storage::store::{Digest, View};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// The rate is checked after so many bytes.
const STEP_BYTES: u64 = 64 << 10;
const POLL_WAIT: Duration = Duration::from_millis(500);

#[derive(Clone, Serialize, Deserialize)]
pub struct SlotDigest {
    table: TableId,
    slot: u16,
    /// The sum and the numbers of rows and elements, or why the slot cannot be read.
    pub digest: Result<[u64; 3], String>,
}

impl SlotDigest {
    pub fn name(&self) -> (TableId, Slot) {
        (self.table, Slot(self.slot))
    }
}

/// Digests that are being computed. The thread ends soon after the last clone is dropped.
#[derive(Clone)]
pub struct Reading(watch::Receiver<Option<Result<Vec<SlotDigest>, String>>>);

impl Reading {
    pub fn begin(cores: Rc<Cores>, snapshots: Vec<ReplicationSnapshot>, slots: TableSlots) -> Reading {
        let ((sender, receiver), published) = (watch::channel(None), cores.published.clone());
        let damaged_files = published.damage.lock().damaged_files;
        let read = move |pace: &mut dyn FnMut(u64) -> io::Result<()>| {
            let (mut unpaced, mut is_wanted) = (0, true);
            let mut goes_on = |bytes: usize| {
                unpaced += bytes as u64;
                if is_wanted && unpaced >= STEP_BYTES {
                    // A snapshot keeps a damaged store open, which holds up the next repair.
                    is_wanted = pace(std::mem::take(&mut unpaced)).is_ok()
                        && published.damage.lock().damaged_files == damaged_files;
                }
                is_wanted
            };
            snapshots.into_iter().flat_map(|snapshot| of_shard(&snapshot, &slots, &mut goes_on)).collect()
        };
        tokio::task::spawn_local(async move {
            tokio::select! {
                digests = pace::run(&cores, read) => drop(sender.send_replace(Some(digests))),
                () = sender.closed() => {}
            }
        });
        Reading(receiver)
    }

    /// Waits for a moment. None if the digests are not complete by then.
    pub async fn poll(&mut self) -> Result<Option<Vec<SlotDigest>>, String> {
        match timeout(POLL_WAIT, self.0.wait_for(Option::is_some)).await {
            Ok(done) => done.map_err(|error| error.to_string())?.clone().transpose(),
            Err(_) => Ok(None),
        }
    }
}

fn of_shard(
    snapshot: &ReplicationSnapshot,
    slots: &TableSlots,
    goes_on: &mut dyn FnMut(usize) -> bool,
) -> Vec<SlotDigest> {
    let generations: BTreeMap<_, _> =
        snapshot.slots.iter().map(|(at, of)| ((at.table, at.slot), *of)).collect();
    let mut digest = |view: &View<'_>, name| {
        // A slot whose keys were all deleted has a generation, but its copy may have none.
        let Some(generation) = generations.get(&name) else { return Ok([0; 3]) };
        let digest = view.digest_while(*generation, goes_on).map_err(|error| error.to_string())?;
        let Digest { sum, rows, elements } = digest.ok_or("reading was given up for the repair of a file")?;
        Ok([sum, rows, elements])
    };
    let asked = snapshot.positions.iter().filter(|at| set::holds(slots, at.table, at.slot));
    snapshot.reader.with_snapshot(|view| {
        let view = view.uncached();
        asked
            .map(|at| SlotDigest {
                table: at.table,
                slot: at.slot.0,
                digest: digest(&view, (at.table, at.slot)),
            })
            .collect()
    })
}
