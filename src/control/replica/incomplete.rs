//! The file `incomplete`: a full sync has begun and not ended. Slots are copied at different moments, so the node may have
//! only a part of a transaction. Clients cannot read it meanwhile, and it is promoted only by force.
//!
//! Here None stands for the slots of a link that replicates the entire node.

use crate::common::blocking::blocking;
use haypile_base::invariant;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::util::atomic_file;
use haypile_base::util::files::{if_there, sync_dir};
use haypile_engine::scheduler::incomplete::Incomplete;
use haypile_engine::scheduler::published::Published;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::Mutex;

const NAME: &str = "incomplete";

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
    /// Links take turns at changing the file.
    turn: Mutex<()>,
}

impl IncompleteFile {
    pub(crate) fn new(data_dir: &Path, published: Arc<Published>) -> IncompleteFile {
        IncompleteFile { data_dir: data_dir.to_owned(), published, turn: Mutex::default() }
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
