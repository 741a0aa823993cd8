//! Adds the table of a database that a client uses for the first time.
//!
//! It gets the settings and the replica groups of the first table. So a key has the same primary in both, as
//! MOVE and SELECT in a script like it, and no copy goes to a node that is being drained.

use crate::change::{Event, next_epoch, write};
use crate::entries::{TABLE, Table, entries, from_json, silent};
use crate::map::{AddedTable, Map, UnknownFields};
use crate::registry::{Found, Registry};
use haypile_base::clock::now_ms;
use haypile_base::slot::TableId;
use std::collections::BTreeMap;

/// Why a table was not added.
#[derive(Debug, PartialEq, Eq)]
pub enum NotAdded {
    /// An operator has to change something first.
    Refused(String),
    /// Another attempt may succeed.
    NotNow(String),
}

/// Replaces `map`, which lacks the table `number`, by one that has it, and those of `others` that can be added,
/// too. `by` is this node's address.
pub async fn add_tables(
    registry: &dyn Registry,
    map: &Map,
    (number, others): (TableId, &[TableId]),
    by: String,
) -> Result<Map, NotAdded> {
    let found = registry.read().await.map_err(|error| NotAdded::NotNow(error.to_string()))?;
    let mut tables = BTreeMap::from([(number, settings(&found, map, number)?)]);
    // Whoever waits for one of the others learns by an attempt of its own why it cannot be added.
    let others = others.iter().filter(|other| map.tables().all(|table| table != **other));
    tables.extend(others.filter_map(|other| Some((*other, settings(&found, map, *other).ok()?))));
    let shown = |added: &AddedTable| format!("database {} as {}", added.number.0, added.name);
    let shown = tables.values().map(shown).collect::<Vec<_>>().join(", ");
    let event = Event::new(by, format!("clients have begun to use {shown}"));
    let (epoch, before) = next_epoch(registry, map).await.map_err(NotAdded::NotNow)?;
    let with = |map: Map, added| map.with_table_like_first(epoch, added, now_ms());
    let next = tables.into_values().fold(map.clone(), with);
    write(registry, before, &next, Some(event)).await.map_err(NotAdded::NotNow)?;
    Ok(next)
}

fn settings(found: &BTreeMap<String, Found>, map: &Map, number: TableId) -> Result<AddedTable, NotAdded> {
    if map.standby().is_some() {
        return Err(NotAdded::Refused("a standby has only the tables of its source".into()));
    }
    // Silent nodes count, too, because they may come back.
    for (_, node) in entries(found).map_err(NotAdded::Refused)? {
        let address = node.address;
        if node.tables == 0 {
            return Err(NotAdded::Refused(format!(
                "{address} has an earlier version, which knows only one table"
            )));
        }
        if node.tables <= number.0 {
            return Err(NotAdded::Refused(format!("{address} has only {} `databases`", node.tables)));
        }
        if node.holds.contains(&number) {
            return Err(NotAdded::NotNow(describe_blocked(&address, number)));
        }
    }
    let first = found.get(TABLE).ok_or_else(|| NotAdded::NotNow("the registry has no table".into()))?;
    let Table { copies, consistency, .. } =
        from_json("the table", &first.value).map_err(NotAdded::Refused)?;
    let mut name = format!("table{}", number.0);
    while map.added().any(|added| added.name == name) {
        name.push('_');
    }
    Ok(AddedTable { number, name, copies, consistency, password: None, others: UnknownFields::default() })
}

/// Why no table can get this number yet. A drained node counts, too: it may have stopped before it deleted its copies.
pub(crate) fn describe_blocked(address: &str, TableId(number): TableId) -> String {
    format!(
        "{address} has yet to delete the data of a removed table, which blocks the number {number}: if it is down, \
         start it or run `haypile cluster replace {address}`"
    )
}

/// A line for each number of a removed table that a silent node blocks.
pub(crate) fn blocked_numbers(found: &BTreeMap<String, Found>, map: &Map) -> Result<Vec<String>, String> {
    let (silent, mut lines) = (silent(found)?, Vec::new());
    for (_, node) in entries(found)?.iter().filter(|(id, _)| silent.contains_key(id)) {
        let removed = node.holds.iter().filter(|held| !map.has_table(**held));
        lines.extend(removed.map(|number| describe_blocked(&node.address, *number)));
    }
    Ok(lines)
}
