//! Tells when a connection has lasted through a network partition, and should be replaced.
//!
//! TCP doubles the pause between retransmissions, so after a partition such a connection can stay silent for
//! as long again. Writes that need this replica would wait for that. A cluster's heartbeats use new
//! connections, and so tell at once that the partition is over.

use haypile_base::clock::steady_ms;
use haypile_replication::protocol::status::{Link, PrimaryLinkStatus, SharedStatus};

/// After a shorter silence, TCP recovers soon enough by itself.
const PARTITION_MIN_MS: u64 = 3_000;

#[derive(Default)]
pub(super) struct Partition {
    /// Both the connection and the primary's heartbeats have been silent.
    has_begun: bool,
}

impl Partition {
    /// Call it at each tick. It is true once for each partition.
    pub(super) fn has_ended(&mut self, primary: &PrimaryLinkStatus, status: &SharedStatus) -> bool {
        if primary.link != Link::Connected {
            // To repeat a full sync costs more than to wait.
            self.has_begun = false;
        } else if status.is_silent(&primary.host, primary.port) {
            // A busy primary may miss heartbeats while the connection works.
            self.has_begun |= steady_ms() >= primary.last_heard_ms + PARTITION_MIN_MS;
            return false;
        }
        std::mem::take(&mut self.has_begun)
    }
}
