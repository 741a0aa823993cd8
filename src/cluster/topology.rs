//! Whether the nodes of a cluster describe it in CLUSTER INFO, NODES, SHARDS and SLOTS.
//!
//! Many clients take any answer to those for a Redis Cluster, and some then give their keys other names. So the
//! setting belongs to the data: it is in the map, and each node has a copy in a file that backups include. A
//! cluster that is restored from backups begins with the setting under which its keys were written.

use haypile_base::util::atomic_file;
use haypile_base::util::files::{at_path, if_there};
use serde::{Deserialize, Serialize};
use std::fs;
use std::path::Path;

/// In the data directory.
const FILE: &str = "topology";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Topology {
    /// The commands are refused, as by a single Redis.
    Hidden,
    /// The commands name the nodes and their slots, as in all earlier versions.
    #[default]
    Shown,
}

impl Topology {
    pub fn word(self) -> &'static str {
        match self {
            Topology::Hidden => "hidden",
            Topology::Shown => "shown",
        }
    }

    pub(crate) fn is_shown(&self) -> bool {
        *self == Topology::Shown
    }

    /// For the first map, from what the entries of the nodes say. One node is enough to show it: one of an
    /// earlier version, or one with data from a cluster that showed it.
    pub fn of_first_map(nodes: impl IntoIterator<Item = Option<Topology>>) -> Topology {
        let all_hide = nodes.into_iter().all(|node| node == Some(Topology::Hidden));
        if all_hide { Topology::Hidden } else { Topology::Shown }
    }

    /// The setting under which the data in this directory was written. Earlier versions wrote no file.
    pub fn read(data_dir: &Path) -> Result<Topology, String> {
        let file = data_dir.join(FILE);
        let Some(text) = if_there(fs::read_to_string(&file)).map_err(at_path(&file))? else {
            return Ok(Topology::Shown);
        };
        let named = [Topology::Hidden, Topology::Shown].into_iter().find(|one| one.word() == text.trim());
        named.ok_or_else(|| format!("{} says neither hidden nor shown", file.display()))
    }

    /// The file is on disk when this returns.
    pub fn write(self, data_dir: &Path) -> Result<(), String> {
        let file = data_dir.join(FILE);
        let written = atomic_file::replace(&file, format!("{}\n", self.word()).as_bytes());
        written.map_err(|error| format!("writing {} failed: {error}", file.display()))
    }
}
