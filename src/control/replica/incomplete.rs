//! The file `incomplete`: a full sync has begun and not ended. Slots are copied at different moments, so the node may have
//! only a part of a transaction. Clients cannot read it meanwhile, and it is promoted only by force.
//!
//! The file `accepted` lasts as long, if the full sync replaces slots that the primary never had. A restart forgets why
//! that was allowed, and the node would refuse the only primary that can make its data whole again.
//!
//! Here None stands for the slots of a link that replicates the entire node.

use crate::common::blocking::blocking;
use haypile_base::invariant;
use haypile_base::node_id::NodeId;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::util::atomic_file;
use haypile_base::util::files::{at_path, if_there, remove_if_there, sync_dir};
use haypile_engine::scheduler::incomplete::Incomplete;
use haypile_engine::scheduler::published::Published;
use std::cell::Cell;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::Mutex;

const NAME: &str = "incomplete";
const ACCEPTED: &str = "accepted";

/// A primary that may replace so many slots here although it never had their data.
#[derive(Clone, Copy)]
pub(super) struct Accepted {
    pub primary: NodeId,
    pub slots: usize,
}

impl Accepted {
    /// A file that cannot be read accepts nothing, which is the cautious side.
    fn read(data_dir: &Path) -> Option<Accepted> {
        let text = fs::read_to_string(data_dir.join(ACCEPTED)).ok()?;
        let (primary, slots) = text.trim().split_once(' ')?;
        Some(Accepted { primary: primary.as_bytes().try_into().ok()?, slots: slots.parse().ok()? })
    }
}

/// A file that stays is removed by the next start that finds the data whole.
fn remove_accepted(data_dir: &Path) {
    if let Err(error) = remove_if_there(data_dir.join(ACCEPTED)) {
        tracing::warn!(%error, "the file `{ACCEPTED}` cannot be removed");
    }
}

/// At a start, before any client is answered.
pub fn recall(data_dir: &Path, published: &Published, is_sharded: bool) -> io::Result<()> {
    let Some(text) = if_there(fs::read_to_string(data_dir.join(NAME)))? else { return Ok(()) };
    let slots = set::parse_all(text.trim()).map_err(|_| io::Error::other("it is no list of slots"))?;
    let accepts = if is_sharded { "PKCLUSTER SLOTSSLAVEOF NO ONE" } else { "REPLICAOF NO ONE FORCE" };
    tracing::warn!(
        "a full sync has not ended: the keys that it concerns cannot be read until it has, or until {accepts} accepts the data as it is"
    );
    published.incomplete.set(if is_sharded { Incomplete::Slots(slots.into()) } else { Incomplete::Node });
    Ok(())
}

/// Before `recall`: the node has lost records of what it replicates, which are these slots.
pub fn note(data_dir: &Path, slots: Option<&TableSlots>) -> io::Result<()> {
    atomic_file::replace(&data_dir.join(NAME), slots.map(set::shown_all).unwrap_or_default().as_bytes())
}

/// Keeps the file and `Published::incomplete` equal.
pub struct IncompleteFile {
    data_dir: PathBuf,
    published: Arc<Published>,
    accepted: Cell<Option<Accepted>>,
    /// Links take turns at changing the file.
    turn: Mutex<()>,
}

impl IncompleteFile {
    pub(crate) fn new(data_dir: &Path, published: Arc<Published>) -> IncompleteFile {
        let mut accepted = Accepted::read(data_dir);
        if !published.incomplete.is_node() && accepted.take().is_some() {
            remove_accepted(data_dir);
        }
        let accepted = Cell::new(accepted);
        IncompleteFile { data_dir: data_dir.to_owned(), published, accepted, turn: Mutex::default() }
    }

    /// How many slots this primary may replace although it never had their data.
    pub(super) fn accepted_of(&self, primary: NodeId) -> usize {
        self.accepted
            .get()
            .filter(|accepted| accepted.primary == primary)
            .map_or(0, |accepted| accepted.slots)
    }

    /// Must precede the full sync of the entire node, and holds until that ends.
    pub(super) async fn accept(&self, accepted: Accepted) -> Result<(), String> {
        let _turn = self.turn.lock().await;
        let text = format!("{} {}\n", String::from_utf8_lossy(&accepted.primary), accepted.slots);
        let path = self.data_dir.join(ACCEPTED);
        blocking(move || atomic_file::replace(&path, text.as_bytes()).map_err(at_path(&path))).await?;
        self.accepted.set(Some(accepted));
        Ok(())
    }

    /// The slots are incomplete, also after a crash, unless this fails.
    pub(crate) async fn add(&self, slots: Option<&TableSlots>) -> Result<(), String> {
        let _turn = self.turn.lock().await;
        let known = self.published.incomplete.get();
        let all = match (slots, known.slots()) {
            (None, _) => Incomplete::Node,
            (Some(slots), None) => Incomplete::Slots(slots.clone().into()),
            (Some(slots), Some(known)) => Incomplete::Slots(set::union(known, slots).into()),
        };
        if all != known {
            self.write(&all).await?;
            self.published.incomplete.set(all);
        }
        invariant!(
            self.data_dir.join(NAME).try_exists().unwrap_or(true),
            "a start would know of the full sync"
        );
        Ok(())
    }

    pub(crate) async fn remove(&self, slots: Option<&TableSlots>) {
        self.reduce(|known| slots.map(|slots| set::without(known, slots)).unwrap_or_default()).await;
    }

    /// In sharding mode: forgets the slots that this node no longer replicates.
    pub(crate) async fn retain(&self, replicated: &TableSlots) {
        self.reduce(|known| set::common(known, replicated)).await;
    }

    async fn reduce(&self, rest: impl FnOnce(&TableSlots) -> TableSlots) {
        let _turn = self.turn.lock().await;
        if self.accepted.take().is_some() {
            let dir = self.data_dir.clone();
            drop(tokio::task::spawn_blocking(move || remove_accepted(&dir)).await);
        }
        let known = self.published.incomplete.get();
        let rest = known.slots().map(|known| rest(known)).filter(|rest| set::count(rest) > 0);
        let rest = rest.map_or(Incomplete::Nothing, |rest| Incomplete::Slots(rest.into()));
        if rest == known {
            return;
        }
        if let Err(why) = self.write(&rest).await {
            tracing::warn!(why, "the next start will take a full sync for unfinished");
        }
        self.published.incomplete.set(rest);
    }

    async fn write(&self, incomplete: &Incomplete) -> Result<(), String> {
        let text = match incomplete {
            Incomplete::Nothing => None,
            Incomplete::Node => Some(String::new()),
            Incomplete::Slots(slots) => Some(set::shown_all(slots)),
        };
        let dir = self.data_dir.clone();
        blocking(move || {
            let path = dir.join(NAME);
            let written = match text {
                Some(text) => atomic_file::replace(&path, text.as_bytes()),
                None => fs::remove_file(&path).and_then(|()| sync_dir(&dir)),
            };
            written.map_err(|error| format!("{}: {error}", path.display()))
        })
        .await
    }
}
