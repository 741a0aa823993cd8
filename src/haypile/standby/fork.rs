//! Where two clusters stood when one was promoted. Its registry keeps that for the other one.

use super::site::Positions;
use crate::cluster_backup::cut::NodeAtCut;
use bytes::BytesMut;
use haypile_base::slot::TableId;
use haypile_cluster::shared::state::{decode, encode};
use haypile_cluster::standby::store::Store;
use haypile_control::cluster_backup::blocks;
use haypile_control::cluster_backup::items::{Item, Items};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

const FORK: &str = "~standby/fork";

/// Whose positions a key of the registry has.
#[derive(Clone, Copy)]
pub enum Side {
    OldSource,
    Promoted,
}

impl Side {
    /// Each table has its own, since an entry of the registry is limited to about a megabyte.
    fn key(self, table: TableId) -> String {
        format!("{FORK}/{}/{}", if matches!(self, Side::OldSource) { "old" } else { "new" }, table.0)
    }

    pub fn write(self, store: &Store, positions: &Positions) -> Result<(), String> {
        let mut tables = BTreeMap::<TableId, Vec<u8>>::new();
        positions.iter().for_each(|(slot, at)| Item::Slot(*slot, *at).put(tables.entry(slot.0).or_default()));
        tables.iter().try_for_each(|(table, items)| {
            store.put(&self.key(*table), &encode(&blocks::pack((0, 0), items)))
        })
    }
}

#[derive(Serialize, Deserialize)]
pub struct Fork {
    /// The id of the old source, and its last moment that the other cluster has.
    pub old_source: String,
    pub moment_ms: u64,
    /// At which the promoted slots go on. A later promotion of either cluster has a higher one.
    pub index: u64,
    pub tables: BTreeSet<TableId>,
    /// Of the promoted cluster, before its first write.
    pub nodes: BTreeMap<String, NodeAtCut>,
    /// Only on the way to the old source: for each table, the entries of both sides.
    #[serde(default)]
    pub positions: Vec<[String; 2]>,
}

impl Fork {
    /// The positions of both sides must be written.
    pub fn write(&self, store: &Store) -> Result<(), String> {
        store.put(FORK, self)
    }

    pub fn remove(store: &Store) -> Result<(), String> {
        store.remove(FORK)
    }

    /// None unless this cluster was last promoted in place of that one, and that one has not followed it since.
    pub fn of(store: &Store, old_source: &str) -> Result<Option<Fork>, String> {
        Ok(store.get::<Fork>(FORK)?.filter(|fork| fork.old_source == old_source))
    }

    /// The same with the positions.
    pub fn read(store: &Store, old_source: &str) -> Result<Option<Fork>, String> {
        let Some(mut fork) = Fork::of(store, old_source)? else { return Ok(None) };
        for table in &fork.tables {
            let entry = |side: Side| {
                store.get(&side.key(*table))?.ok_or_else(|| "its registry lacks the fork".to_owned())
            };
            fork.positions.push([entry(Side::OldSource)?, entry(Side::Promoted)?]);
        }
        Ok(Some(fork))
    }

    pub fn positions_of(&self, side: Side) -> Result<Positions, String> {
        const DAMAGED: &str = "the fork cannot be read";
        let mut positions = Positions::new();
        for entries in &self.positions {
            let mut block = BytesMut::from(&decode(&entries[side as usize])?[..]);
            for item in Items(blocks::unpack((0, 0), &mut block)?.ok_or(DAMAGED)?) {
                let Item::Slot(slot, at) = item? else { return Err(DAMAGED.into()) };
                positions.insert(slot, at);
            }
        }
        Ok(positions)
    }
}
