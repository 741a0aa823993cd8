//! What a client program needs in order to write to a cluster: its nodes, the primary of each slot, and
//! whether roles have changed.

use crate::cli::{ClusterArgs, server_of, wait_for};
use crate::entries::{TABLE, Table, entries, from_json, map_of};
use crate::map::Map;
use crate::registry::{AnyRegistry, Found};
use dial::access::{Access, Server};
use haypile_base::slot::{Slot, SlotHash, TableId};
use std::collections::{BTreeMap, HashMap};

pub struct View {
    registry: AnyRegistry,
    access: Access,
}

impl View {
    pub fn open(of: &ClusterArgs) -> Result<View, String> {
        Ok(View { registry: of.open()?, access: of.access.clone() })
    }

    pub fn now(&self) -> Result<Now, String> {
        let found = self.read()?;
        let map = map_of(&found)?;
        let nodes = entries(&found)?;
        let nodes = nodes.iter().map(|(_, entry)| server_of(entry, &self.access));
        let tables = map.all().keys().map(|table| table.0).collect();
        Ok(Now { nodes: nodes.collect::<Result<_, String>>()?, tables, epoch: map.epoch() })
    }

    /// How each table turns a key into a slot.
    pub fn hashes(&self) -> Result<HashMap<TableId, SlotHash>, String> {
        let found = self.read()?;
        let (map, first) = (map_of(&found)?, first_table(&found)?);
        let hash = |table| (table, SlotHash::named(&first.slot_hash, map.slots_in(table)));
        Ok(map.all().into_keys().map(hash).collect())
    }

    /// Which node serves which keys.
    pub fn placed(&self) -> Result<Placed, String> {
        let found = self.read()?;
        let map = map_of(&found)?;
        let table = first_table(&found)?;
        let (mut nodes, mut numbers) = (Vec::new(), HashMap::new());
        for (id, entry) in entries(&found)? {
            numbers.insert(id, nodes.len());
            nodes.push(server_of(&entry, &self.access)?);
        }
        let mut primaries = HashMap::new();
        for (group, slots) in map.groups() {
            if let Some(node) = numbers.get(&group.primary) {
                primaries.extend(slots.iter().map(|slot| ((group.table, *slot), *node)));
            }
        }
        Ok(Placed { hash: table.hash(), nodes, primaries })
    }

    /// Internal: for a program that must know all copies of the slots.
    #[doc(hidden)]
    pub fn map(&self) -> Result<Map, String> {
        map_of(&self.read()?)
    }

    fn read(&self) -> Result<BTreeMap<String, Found>, String> {
        wait_for(self.registry.read())?.map_err(|error| error.to_string())
    }
}

fn first_table(found: &BTreeMap<String, Found>) -> Result<Table, String> {
    let table = found.get(TABLE).ok_or("there is no such cluster")?;
    from_json("what its tables are like", &table.value)
}

pub struct Placed {
    /// The hash of the first table. `View::hashes` has those of all.
    pub hash: SlotHash,
    pub nodes: Vec<Server>,
    /// The primary of each slot, as an index into `nodes`. Slots whose primary has left the registry are
    /// missing.
    pub primaries: HashMap<(TableId, Slot), usize>,
}

pub struct Now {
    pub nodes: Vec<Server>,
    pub tables: Vec<u32>,
    /// It changes with every new map, and so after each election.
    pub epoch: u32,
}
