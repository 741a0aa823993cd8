//! Finds moves of slots that wait for each other. A node takes over slots only when its own move has ended, so nodes
//! that move slots in a cycle would wait for ever.

use dial::refusal::busy_target;
use haypile_base::config::Config;
use haypile_base::limits;
use haypile_base::slot::assignment::Peer;
use haypile_io::peer::PeerNode;
use std::collections::BTreeSet;
use std::io;

/// Whether `target` waits for this node, directly or through others, and this node is the one to give up: that with the
/// greatest id.
pub async fn must_give_up(config: &Config, own_id: &[u8], mut target: Peer) -> io::Result<bool> {
    let mut seen = BTreeSet::new();
    loop {
        let mut there = PeerNode::connect(config, &target.host, target.port).await?;
        let id = there.node_id().await?;
        if id[..] >= *own_id || !seen.insert(id) {
            return Ok(id == own_id);
        }
        let info = there.ask_within(limits::SLOT_PEER_WAIT, &["PKCLUSTER", "INFO", "migration"]).await?;
        let info = info.map_err(io::Error::other)?;
        let awaited = info.lines().find_map(|line| busy_target(line.strip_prefix("migration_error:")?));
        match awaited.and_then(Peer::parse) {
            Some(next) => target = next,
            None => return Ok(false),
        }
    }
}
