//! The file `compared.json`, which keeps what comparisons have found across a restart.

use crate::common::blocking::blocking_io;
use crate::common::cores::Cores;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::util::atomic_file;
use haypile_cluster::entries::{from_json, to_json};
use haypile_cluster::map::all_as_text;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::rc::Rc;
use tokio::sync::Mutex;

const NAME: &str = "compared.json";

#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct ResultsFile {
    differing: BTreeMap<String, Slots>,
    compared: u64,
    uncompared: u64,
    error: String,
}

#[derive(PartialEq, Serialize, Deserialize)]
struct Slots(#[serde(with = "all_as_text")] TableSlots);

pub struct Results {
    cores: Rc<Cores>,
    /// Locked while the file is written. None if it is not known what the file has.
    stored: Mutex<Option<ResultsFile>>,
}

impl Results {
    /// Publishes what the file has.
    pub fn recall(cores: Rc<Cores>) -> Results {
        let stored = match std::fs::read(cores.node.data_dir.join(NAME)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(ResultsFile::default()),
            Err(error) => Err(format!("{NAME}: {error}")),
            Ok(text) => from_json(NAME, &text),
        };
        cores.published.damage.change_copies(|now| match &stored {
            Ok(ResultsFile { differing, compared, uncompared, error }) => {
                now.differing =
                    differing.iter().map(|(node, slots)| (node.clone(), slots.0.clone())).collect();
                (now.compared, now.uncompared, now.error) = (*compared, *uncompared, error.clone());
            }
            Err(why) => now.error.clone_from(why),
        });
        if let Err(why) = &stored {
            tracing::error!(why, "it is not known whether copies differ, until the next scrub");
        }
        Results { cores, stored: Mutex::new(stored.ok()) }
    }

    /// Forgets that these slots differed from the nodes that `is_meant` selects.
    pub fn forget(&self, slots: &TableSlots, is_meant: impl Fn(&str) -> bool) {
        self.cores.published.damage.change_copies(|now| {
            let meant = now.differing.iter_mut().filter(|(node, _)| is_meant(node));
            meant.for_each(|(_, known)| *known = set::without(known, slots));
            now.differing.retain(|_, known| !known.is_empty());
        });
    }

    pub fn note_differing(&self, node: &str, slots: &TableSlots) {
        if slots.is_empty() {
            return;
        }
        let shown = set::shown_all(slots);
        tracing::error!(
            slots = shown,
            node,
            "copies differ at the same position: an operator must choose one"
        );
        self.cores.published.damage.change_copies(|now| {
            let known = now.differing.entry(node.to_owned()).or_default();
            *known = set::union(known, slots);
        });
    }

    /// Writes what is published, if it has changed.
    pub async fn store(&self) {
        let mut stored = self.stored.lock().await;
        let now = self.cores.published.damage.get().copies;
        let differing = now.differing.into_iter().map(|(node, slots)| (node, Slots(slots))).collect();
        let next =
            ResultsFile { differing, compared: now.compared, uncompared: now.uncompared, error: now.error };
        if stored.as_ref() == Some(&next) {
            return;
        }
        let (path, text) = (self.cores.node.data_dir.join(NAME), to_json(&next));
        let written = blocking_io(move || atomic_file::replace(&path, text.as_bytes())).await;
        if let Err(why) = &written {
            tracing::error!(why, "a restart will forget what the comparison of copies has found");
        }
        *stored = written.ok().map(|()| next);
    }
}
