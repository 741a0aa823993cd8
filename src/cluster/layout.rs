//! Tables with the layout `single`, all of whose slots have one primary. Pure.

use crate::entries::Entry;
use crate::map::Map;
use haypile_base::config::Layout;
use haypile_base::slot::TableId;

/// The layout of a new cluster's first table.
///
/// # Errors
/// The nodes do not agree. The text names two of them.
pub fn of_first_table<'e>(nodes: impl Iterator<Item = &'e Entry>) -> Result<Layout, String> {
    let is_single = |entry: &&Entry| entry.layout.as_deref() == Some(Layout::Single.word());
    let (single, spread): (Vec<&Entry>, Vec<&Entry>) = nodes.partition(is_single);
    let Some(single) = single.first() else { return Ok(Layout::Spread) };
    let Some(other) = spread.first() else { return Ok(Layout::Single) };
    let has =
        if other.is_earlier_version() { "an earlier version, which knows no layouts" } else { "spread" };
    Err(format!(
        "{} has cluster_layout single, and {} has {has}: the cluster begins when they agree",
        single.address, other.address
    ))
}

/// The layout of a table, as operators see it.
pub(crate) fn shown(map: &Map, table: TableId) -> &'static str {
    match map.layout(table) {
        Layout::Single if !map.is_single(table) => "becoming single",
        layout => layout.word(),
    }
}
