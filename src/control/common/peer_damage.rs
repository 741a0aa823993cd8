//! Asks another node which of its slots are damaged.

use haypile_base::config::Config;
use haypile_base::slot::set::{self, TableSlots};
use haypile_io::peer::{CONNECT_WAIT, PeerNode};

/// A node of an earlier version knows of none.
pub async fn damaged_slots(config: &Config, host: &str, port: u16) -> Result<TableSlots, String> {
    let failed = |error: std::io::Error| error.to_string();
    let mut there = PeerNode::connect(config, host, port).await.map_err(failed)?;
    let info = there.ask_within(CONNECT_WAIT, &["INFO", "damage"]).await.map_err(failed)??;
    if info
        .lines()
        .any(|line| line.strip_prefix("damaged_files_unreplaced:").is_some_and(|count| count != "0"))
    {
        return Err("it has damaged files, and does not know yet which slots they concern".into());
    }
    let slots = info.lines().find_map(|line| line.strip_prefix("damaged_slot_list:"));
    set::parse_all(slots.unwrap_or_default())
        .map_err(|_| "its list of damaged slots is not understood".into())
}
