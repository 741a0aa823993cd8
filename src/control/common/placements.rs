//! Tells links when slots have moved between the shards of this node.
//!
//! A link decides when it begins which shard's log has the records of a slot. So it must not begin while a
//! move is being committed, and must end after one.

use haypile_base::invariant;
use std::cell::Cell;
use tokio::sync::watch;

#[derive(Default)]
pub struct Placements {
    count: Cell<u64>,
    /// A new placement is being written, or sent to the cores.
    changing: watch::Sender<bool>,
}

impl Placements {
    /// How often slots have moved between shards since the start.
    pub fn count(&self) -> u64 {
        self.count.get()
    }

    /// Counts a new placement, as soon as it is on disk.
    pub fn note_committed(&self) {
        invariant!(*self.changing.borrow(), "no link begins while a placement is committed");
        self.count.update(|count| count + 1);
    }

    pub fn set_changing(&self, changing: bool) {
        let was_changing = self.changing.send_replace(changing);
        invariant!(was_changing != changing, "one placement is committed at a time");
    }

    /// Waits until this thread and all cores agree on which shard has each slot.
    pub async fn wait_until_settled(&self) {
        let mut changing = self.changing.subscribe();
        changing.wait_for(|changing| !changing).await.expect("the sender is borrowed meanwhile");
    }
}
